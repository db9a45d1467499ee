//! Kernel WireGuard backend. The interface lives in the router's namespace, while its UDP socket
//! stays in the host namespace, where the interface was created.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;

use conduct_model::{SortedMap, Subnet};
use nix::libc;
use tokio::process::{Child, Command};

use crate::links::Link;
use crate::namespace::{ip, tool};
use crate::netlink::{Netlink, attribute, find_attribute, nested};
use crate::plan::Peer;

/// Netlink command and attribute types from `linux/wireguard.h`, for devices, peers and allowed
/// IPs.
const SET_DEVICE: u8 = 1;
const NAME: u16 = 2;
const PRIVATE_KEY: u16 = 3;
const PORT: u16 = 6;
const PEERS: u16 = 8;
const PUBLIC_KEY: u16 = 1;
const FLAGS: u16 = 3;
const REMOVE: u32 = 1;
const ENDPOINT: u16 = 4;
const ALLOWED: u16 = 9;
const FAMILY: u16 = 1;
const ADDRESS: u16 = 2;
const PREFIX_BITS: u16 = 3;

pub(super) struct KernelTunnel {
    netlink: Netlink,
    family: u16,
    peers: Vec<Peer>,
    /// Public key of the next-hop peer for each subnet.
    next_hops: SortedMap<Subnet, [u8; 32]>,
    _cleanup: Child,
}

impl KernelTunnel {
    /// Creates `wg0` in the router's namespace. Must be called from the host network namespace.
    /// Requires root and kernel WireGuard support.
    pub(super) fn create_interface() -> io::Result<()> {
        ip(&format!("link add wg0 netns {} type wireguard\n", std::process::id())).map(drop)
    }

    pub(super) fn open(key: [u8; 32], port: u16) -> io::Result<KernelTunnel> {
        let cleanup = spawn_cleanup()?;
        let netlink = Netlink::open(libc::NETLINK_GENERIC)?;
        let mut family = None;
        let header = [libc::CTRL_CMD_GETFAMILY as u8, 1, 0, 0];
        netlink.request(
            libc::GENL_ID_CTRL as u16,
            0,
            header,
            &attribute(libc::CTRL_ATTR_FAMILY_NAME as u16, b"wireguard\0"),
            |attributes| {
                family = find_attribute(attributes, &[libc::CTRL_ATTR_FAMILY_ID as u16])
                    .and_then(<[u8]>::first_chunk)
                    .copied();
            },
        )?;
        let family = u16::from_ne_bytes(family.ok_or(io::ErrorKind::InvalidData)?);

        let tunnel = KernelTunnel {
            netlink,
            family,
            peers: Vec::new(),
            next_hops: SortedMap::new(),
            _cleanup: cleanup,
        };
        tunnel
            .set(&[attribute(PRIVATE_KEY, &key), attribute(PORT, &port.to_ne_bytes())].concat())?;
        Ok(tunnel)
    }

    fn set(&self, attributes: &[u8]) -> io::Result<()> {
        let attributes = [&attribute(NAME, b"wg0\0"), attributes].concat();
        self.netlink.request(self.family, 0, [SET_DEVICE, 1, 0, 0], &attributes, |_| {})
    }

    fn set_peer(&self, key: &[u8; 32], attributes: &[u8]) -> io::Result<()> {
        self.set(&nested(PEERS, &nested(0, &[&attribute(PUBLIC_KEY, key), attributes].concat())))
    }

    pub(super) fn sync_peers(&mut self, peers: &[Peer], links: &[Link]) -> io::Result<()> {
        for old in self.peers.iter().filter(|peer| !peers.contains(peer)) {
            self.set_peer(&old.public_key, &attribute(FLAGS, &REMOVE.to_ne_bytes()))?;
            self.next_hops.retain(|_, key| *key != old.public_key);
        }
        for new in peers.iter().filter(|peer| !self.peers.contains(peer)) {
            let endpoint = attribute(ENDPOINT, &socket_address(new.endpoint));
            self.set_peer(
                &new.public_key,
                &[endpoint, allowed_ip(new.subnet.probe(), 32)].concat(),
            )?;
        }
        peers.clone_into(&mut self.peers);

        for link in links {
            let Some(next_hop) =
                peers.iter().find(|peer| peer.subnet == link.via.unwrap_or(link.to))
            else {
                continue;
            };
            if self.next_hops.get(&link.to) != Some(&next_hop.public_key) {
                // The kernel removes the subnet from the previous peer's allowed IPs.
                self.set_peer(
                    &next_hop.public_key,
                    &allowed_ip(link.to.gateway(), Subnet::PREFIX_BITS),
                )?;
                self.next_hops.insert(link.to, next_hop.public_key);
            }
        }
        Ok(())
    }
}

/// Starts a process that deletes `wg0` when the result is dropped or the router exits. Open sockets
/// can keep the router's namespace alive for minutes, and the interface would keep the next router
/// from binding its UDP port.
fn spawn_cleanup() -> io::Result<Child> {
    const SCRIPT: &str = r#"trap '' HUP INT TERM; read _; exec "$0" link delete wg0"#;
    let mut command = Command::new("/bin/sh");
    command.arg0("conduct-tunnel-cleanup").args(["-c", SCRIPT]);
    command.arg(tool("ip", "iproute2")?.get_program());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
}

fn allowed_ip(address: Ipv4Addr, prefix_bits: u8) -> Vec<u8> {
    let family = attribute(FAMILY, &(libc::AF_INET as u16).to_ne_bytes());
    let network =
        [family, attribute(ADDRESS, &address.octets()), attribute(PREFIX_BITS, &[prefix_bits])];
    nested(ALLOWED, &nested(0, &network.concat()))
}

/// Encodes an address as `sockaddr_in` or `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let (family, rest) = match address {
        SocketAddr::V4(v4) => (libc::AF_INET, [&v4.ip().octets()[..], &[0; 8]].concat()),
        SocketAddr::V6(v6) => (libc::AF_INET6, [&[0; 4], &v6.ip().octets()[..], &[0; 4]].concat()),
    };
    [&(family as u16).to_ne_bytes()[..], &address.port().to_be_bytes(), &rest].concat()
}
