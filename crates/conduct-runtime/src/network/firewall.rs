//! Detects nftables rules that another process has removed, as `nft flush ruleset` and
//! `systemctl restart nftables` do. The checks use netlink, so they are cheap enough to poll.

use std::io;

use nix::libc;

use crate::network::netlink::{Netlink, attribute};

const GET_TABLE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETTABLE) as u16;
const GET_RULE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETRULE) as u16;
const IPV4_HEADER: [u8; 4] = [libc::NFPROTO_IPV4 as u8, 0, 0, 0];
const TABLE_ATTRIBUTE: u16 = 1;
const CHAIN_ATTRIBUTE: u16 = 2;
const TABLE_NAME: &[u8] = b"conduct\0";

/// Whether the table `ip conduct` exists in the network namespace of this thread.
pub(super) fn has_table() -> io::Result<bool> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let name = attribute(TABLE_ATTRIBUTE, TABLE_NAME);
    match netlink.ask((GET_TABLE, 0, IPV4_HEADER), &name, |_| {}) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

/// Whether a chain of that table exists and has any rules.
pub(super) fn has_rules(chain: &str) -> io::Result<bool> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let mut filter = attribute(TABLE_ATTRIBUTE, TABLE_NAME);
    filter.extend(attribute(CHAIN_ATTRIBUTE, format!("{chain}\0").as_bytes()));

    let mut is_found = false;
    netlink.ask((GET_RULE, libc::NLM_F_DUMP, IPV4_HEADER), &filter, |_| is_found = true)?;
    Ok(is_found)
}
