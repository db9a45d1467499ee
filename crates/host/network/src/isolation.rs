//! Partitions a node from the rest of the cluster, for a failover drill. The rules apply only while
//! a set has elements, which the kernel expires. The partition therefore heals without the daemon.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use conduct_model::SortedSet;

use crate::namespace::nft;
use crate::rules::anonymous_set;

/// The nftables table that drops a node's cluster and tunnel traffic. Other ports stay open.
#[derive(Clone, Copy, Debug)]
pub struct Isolation {
    pub cluster_address: SocketAddr,
    /// Also names the table, because it is unique on a machine.
    pub tunnel_port: u16,
}

impl Isolation {
    /// Loads the rules, which do nothing yet. `peer_ports` are the cluster ports of other nodes.
    pub fn prepare(self, peer_ports: &SortedSet<u16>) -> io::Result<()> {
        let Isolation { cluster_address, tunnel_port } = self;
        let family = if cluster_address.is_ipv4() { "ip" } else { "ip6" };
        let chain = |hook: &str, address: &str, own_port: &str, peer_port: &str| {
            let local = format!("{family} {address} {}", cluster_address.ip());
            let outbound = anonymous_set(peer_ports)
                .map_or_default(|ports| format!("{local} tcp {peer_port} {ports} drop"));
            format!(
                "chain {hook} {{
                    type filter hook {hook} priority -10
                    meta l4proto != @protocols accept
                    udp {own_port} {tunnel_port} drop
                    {local} th {own_port} {} drop
                    {outbound}
                }}",
                cluster_address.port()
            )
        };

        let commands = format!(
            "{}table {} {{
                set protocols {{ type inet_proto; flags timeout; }}
                {}
                {}
            }}\n",
            self.deletion(),
            self.table(),
            chain("input", "daddr", "dport", "sport"),
            chain("output", "saddr", "sport", "dport"),
        );
        nft(&commands).map(drop)
    }

    pub fn start(self, duration: Duration) -> io::Result<()> {
        let timeout = format!("timeout {}s", duration.as_secs());
        let table = self.table();
        nft(&format!("add element {table} protocols {{ tcp {timeout}, udp {timeout} }}\n"))
            .map(drop)
    }

    pub fn remove(self) -> io::Result<()> {
        nft(&self.deletion()).map(drop)
    }

    fn table(self) -> String {
        format!("inet conduct_isolation_{}", self.tunnel_port)
    }

    /// Returns the commands that delete the table, whether or not it exists.
    fn deletion(self) -> String {
        format!("table {0}\ndelete table {0}\n", self.table())
    }
}
