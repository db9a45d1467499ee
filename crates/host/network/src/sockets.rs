//! Ends the connections of instances whose other end is gone with its machine. Nobody else closes them, and
//! a database would keep their locks for hours.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use nix::libc;

use crate::netlink::Netlink;

/// Messages of `linux/sock_diag.h`.
const LIST: u16 = 20;
const DESTROY: u16 = 21;
/// `struct inet_diag_sockid`, and the place of the peer's address in it.
const ID_BYTES: usize = 48;
const PEER_OFFSET: usize = 20;
/// The states of TCP in which a program waits for its peer: established, and closed in one direction.
const OPEN: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8;

/// Works in the network of this thread.
pub(crate) fn end_connections(is_gone: impl Fn(Ipv4Addr) -> bool) -> io::Result<()> {
    let netlink = Netlink::open(libc::NETLINK_SOCK_DIAG)?;
    let request = |id: &[u8; ID_BYTES]| [&OPEN.to_ne_bytes()[..], id].concat();
    // A socket of IPv6 also takes callers of IPv4.
    for family in [libc::AF_INET, libc::AF_INET6] {
        let (header, mut ids) = ([family as u8, libc::IPPROTO_TCP as u8, 0, 0], Vec::new());
        netlink.ask((LIST, libc::NLM_F_DUMP, header), &request(&[0; ID_BYTES]), |socket| {
            let id = socket.first_chunk::<ID_BYTES>().copied();
            ids.extend(id.filter(|it| peer(family, it).is_some_and(&is_gone)));
        })?;
        for id in &ids {
            match netlink.ask((DESTROY, 0, header), &request(id), |_| {}) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                destroyed => destroyed?,
            }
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
