//! The nftables table that closes a node's cluster ports and host ports to non-members.
//!
//! The rules name each port that they close, and pass all other packets, so they cannot lock out SSH
//! or interfere with another firewall. They need no connection tracking, which a flood could fill.

use std::io;
use std::net::IpAddr;

use conduct_model::{Cidr, SortedSet};
use nix::libc::NFPROTO_INET;

use crate::namespace::nft;
use crate::rules::anonymous_set;
use crate::ruleset::has_rules_in;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Firewall {
    /// Names the table, so that daemons on one machine do not share it.
    pub cluster_port: u16,
    pub tcp_ports: SortedSet<u16>,
    pub udp_ports: SortedSet<u16>,
    pub members: SortedSet<IpAddr>,
    /// Removed nodes, which may still ask the cluster port and so learn that they were removed.
    pub former_members: SortedSet<IpAddr>,
    pub allowed: Vec<Cidr>,
}

impl Firewall {
    /// Replaces the table atomically.
    pub fn load(&self) -> io::Result<()> {
        let family = |is_ipv4| if is_ipv4 { "ip" } else { "ip6" };
        let cluster_port = format!("udp dport {}", self.cluster_port);
        let mut rules = String::new();
        for is_ipv4 in [true, false] {
            for (ips, port) in [(&self.members, ""), (&self.former_members, &cluster_port)] {
                let ips = anonymous_set(ips.iter().filter(|ip| ip.is_ipv4() == is_ipv4));
                rules.extend(
                    ips.map(|ips| format!("{} saddr {ips} {port} accept\n", family(is_ipv4))),
                );
            }
        }
        for range in &self.allowed {
            rules += &format!("{} saddr {range} accept\n", family(range.is_ipv4()));
        }
        let tcp = anonymous_set(&self.tcp_ports)
            .map(|ports| format!("tcp flags & (syn | ack) == syn tcp dport {ports} goto own"));
        let udp = anonymous_set(&self.udp_ports).map(|ports| format!("udp dport {ports} goto own"));

        // The hook precedes the address translation that Docker uses for its host ports.
        let commands = format!(
            r#"{}table inet {} {{
                chain own {{
                    fib daddr type != local accept
                    iifname {{ "lo", "docker0" }} accept
                    iifname "conduct*" accept
                    {rules}drop
                }}
                chain ports {{
                    type filter hook prerouting priority -310
                    {}
                    {}
                }}
            }}
            "#,
            deletion(self.cluster_port),
            table(self.cluster_port),
            tcp.unwrap_or_default(),
            udp.unwrap_or_default(),
        );
        nft(&commands).map(drop)
    }

    /// Returns whether the table is still there. `nft flush ruleset` removes it.
    pub fn is_loaded(&self) -> io::Result<bool> {
        has_rules_in(NFPROTO_INET as u8, &table(self.cluster_port), "own")
    }

    pub fn remove(cluster_port: u16) -> io::Result<()> {
        nft(&deletion(cluster_port)).map(drop)
    }
}

fn table(cluster_port: u16) -> String {
    format!("conduct_{cluster_port}")
}

/// Returns the commands that delete the table, whether or not it exists.
fn deletion(cluster_port: u16) -> String {
    format!("table inet {0}\ndelete table inet {0}\n", table(cluster_port))
}
