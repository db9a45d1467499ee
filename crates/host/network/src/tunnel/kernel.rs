//! The kernel's WireGuard. Its interface is in the router's namespace, and its socket stays in the one in
//! which the interface was created: that of the node.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use conduct_model::{SortedMap, Subnet};
use nix::libc;

use crate::links::Link;
use crate::namespace::ip;
use crate::netlink::{Netlink, attribute, find, nested};
use crate::plan::Peer;

/// The command and the attributes of `linux/wireguard.h`: of a device, a peer, and an allowed network.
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
    /// The key of the peer that carries the packets of each subnet.
    carriers: SortedMap<Subnet, [u8; 32]>,
}

impl KernelTunnel {
    /// Call it in the node's network. Fails without root, and if the kernel has no WireGuard.
    pub(super) fn create_interface() -> io::Result<()> {
        ip(&format!("link add wg0 netns {} type wireguard\n", std::process::id())).map(drop)
    }

    pub(super) fn open(key: [u8; 32], port: u16) -> io::Result<KernelTunnel> {
        let (netlink, mut family) = (Netlink::open(libc::NETLINK_GENERIC)?, None);
        let question = (libc::GENL_ID_CTRL as u16, 0, [libc::CTRL_CMD_GETFAMILY as u8, 1, 0, 0]);
        netlink.ask(
            question,
            &attribute(libc::CTRL_ATTR_FAMILY_NAME as u16, b"wireguard\0"),
            |it| {
                family = find(it, &[libc::CTRL_ATTR_FAMILY_ID as u16])
                    .and_then(<[u8]>::first_chunk)
                    .copied();
            },
        )?;
        let family = u16::from_ne_bytes(family.ok_or(io::ErrorKind::InvalidData)?);
        let tunnel =
            KernelTunnel { netlink, family, peers: Vec::new(), carriers: SortedMap::new() };
        tunnel
            .set(&[attribute(PRIVATE_KEY, &key), attribute(PORT, &port.to_ne_bytes())].concat())?;
        Ok(tunnel)
    }

    fn set(&self, attributes: &[u8]) -> io::Result<()> {
        let attributes = [&attribute(NAME, b"wg0\0"), attributes].concat();
        self.netlink.ask((self.family, 0, [SET_DEVICE, 1, 0, 0]), &attributes, |_| {})
    }

    fn set_peer(&self, key: &[u8; 32], attributes: &[u8]) -> io::Result<()> {
        self.set(&nested(PEERS, &nested(0, &[&attribute(PUBLIC_KEY, key), attributes].concat())))
    }

    pub(super) fn follow(&mut self, peers: &[Peer], links: &[Link]) -> io::Result<()> {
        for old in self.peers.iter().filter(|it| !peers.contains(it)) {
            self.set_peer(&old.public_key, &attribute(FLAGS, &REMOVE.to_ne_bytes()))?;
            self.carriers.retain(|_, key| *key != old.public_key);
        }
        for new in peers.iter().filter(|it| !self.peers.contains(it)) {
            let endpoint = attribute(ENDPOINT, &socket_address(new.endpoint));
            self.set_peer(&new.public_key, &[endpoint, allowed(new.subnet.probe(), 32)].concat())?;
        }
        peers.clone_into(&mut self.peers);
        for link in links {
            let Some(carrier) = peers.iter().find(|it| it.subnet == link.via.unwrap_or(link.to))
            else {
                continue;
            };
            if self.carriers.get(&link.to) != Some(&carrier.public_key) {
                // The kernel takes the network away from the peer that had it.
                self.set_peer(
                    &carrier.public_key,
                    &allowed(link.to.gateway(), Subnet::PREFIX_BITS),
                )?;
                self.carriers.insert(link.to, carrier.public_key);
            }
        }
        Ok(())
    }
}

fn allowed(address: Ipv4Addr, prefix_bits: u8) -> Vec<u8> {
    let family = attribute(FAMILY, &(libc::AF_INET as u16).to_ne_bytes());
    let network =
        [family, attribute(ADDRESS, &address.octets()), attribute(PREFIX_BITS, &[prefix_bits])];
    nested(ALLOWED, &nested(0, &network.concat()))
}

/// `sockaddr_in` or `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let (family, rest) = match address {
        SocketAddr::V4(it) => (libc::AF_INET, [&it.ip().octets()[..], &[0; 8]].concat()),
        SocketAddr::V6(it) => (libc::AF_INET6, [&[0; 4], &it.ip().octets()[..], &[0; 4]].concat()),
    };
    [&(family as u16).to_ne_bytes()[..], &address.port().to_be_bytes(), &rest].concat()
}
