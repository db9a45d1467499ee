//! Resets the TCP connections between local instances and failed machines. A failed machine cannot
//! close its connections, so a database would otherwise hold the locks of its dead clients for
//! hours.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use conduct_io::errors::if_found;
use nix::libc;

use crate::netlink::Netlink;

/// Message types from `linux/sock_diag.h`.
const LIST: u16 = 20;
const DESTROY: u16 = 21;
/// Size of `struct inet_diag_sockid`, and the offset of the peer address within it.
const ID_BYTES: usize = 48;
const PEER_OFFSET: usize = 20;
/// Bitmask of the TCP states in which a process may be waiting for its peer: established and
/// half-closed.
const OPEN_STATES: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8;

/// Resets the TCP connections in the current thread's network namespace whose peer address matches
/// `is_gone`.
pub(crate) fn reset_connections(is_gone: impl Fn(Ipv4Addr) -> bool) -> io::Result<()> {
    let netlink = Netlink::open(libc::NETLINK_SOCK_DIAG)?;
    let request = |id: &[u8; ID_BYTES]| [&OPEN_STATES.to_ne_bytes()[..], id].concat();

    // An IPv6 socket can also accept IPv4 clients.
    for family in [libc::AF_INET, libc::AF_INET6] {
        let header = [family as u8, libc::IPPROTO_TCP as u8, 0, 0];
        let mut ids = Vec::new();
        netlink.request(LIST, libc::NLM_F_DUMP, header, &request(&[0; ID_BYTES]), |socket| {
            let id = socket.first_chunk::<ID_BYTES>().copied();
            ids.extend(id.filter(|id| peer(family, id).is_some_and(&is_gone)));
        })?;

        for id in &ids {
            if_found(netlink.request(DESTROY, 0, header, &request(id), |_| {}))?;
        }
    }
    Ok(())
}

fn peer(family: i32, id: &[u8; ID_BYTES]) -> Option<Ipv4Addr> {
    let address = &id[PEER_OFFSET..];
    match family {
        libc::AF_INET => address.first_chunk::<4>().copied().map(Ipv4Addr::from),
        _ => Ipv6Addr::from(*address.first_chunk::<16>()?).to_ipv4_mapped(),
    }
}
