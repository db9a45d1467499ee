//! Makes the kernel forget where it has led a flow. A flow of UDP has no end, and would stay with a
//! dead instance for as long as its sender goes on. So would a TCP connection that waits for its answer.

use std::io;
use std::net::Ipv4Addr;

use nix::libc;

use crate::netlink::{Netlink, find, nested};

/// Messages of `linux/netfilter/nfnetlink_conntrack.h`, with their subsystem.
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// Its attributes: of a flow, of a tuple, and of the addresses and the protocol in a tuple.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
const SOURCE: u16 = 1;
const DESTINATION: u16 = 2;
const NUMBER: u16 = 1;
const SEEN_REPLY: u32 = 1 << 1;

const IPV4: [u8; 4] = [libc::AF_INET as u8, 0, 0, 0];

/// `is_stale` gets the address that was called, and the one that the flow was led to.
pub(crate) fn forget_flows(is_stale: impl Fn(Ipv4Addr, Ipv4Addr) -> bool) -> io::Result<()> {
    let (netlink, mut stale) = (Netlink::open(libc::NETLINK_NETFILTER)?, Vec::new());
    netlink.ask((GET, libc::NLM_F_DUMP, IPV4), &[], |flow| {
        stale.extend(stale_tuple(flow, &is_stale).map(|it| nested(ORIGINAL, it)));
    })?;
    stale.iter().try_for_each(|tuple| match netlink.ask((DELETE, 0, IPV4), tuple, |_| {}) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    })
}

fn stale_tuple<'a>(
    flow: &'a [u8],
    is_stale: &impl Fn(Ipv4Addr, Ipv4Addr) -> bool,
) -> Option<&'a [u8]> {
    let number = |path: &[u16]| Some(u32::from_be_bytes(*find(flow, path)?.first_chunk()?));
    let (called, target) =
        (number(&[ORIGINAL, ADDRESSES, DESTINATION])?, number(&[REPLY, ADDRESSES, SOURCE])?);
    let is_tcp = find(flow, &[ORIGINAL, PROTOCOL, NUMBER])? == [libc::IPPROTO_TCP as u8];
    let is_connection = is_tcp && number(&[STATUS])? & SEEN_REPLY != 0;
    find(flow, &[ORIGINAL]).filter(|_| !is_connection && is_stale(called.into(), target.into()))
}
