//! Detects nftables rules that another process has removed, as `nft flush ruleset` and
//! `systemctl restart nftables` do. The checks use netlink, so they are cheap enough to poll.

use std::io;

use nix::libc;

use crate::network::netlink::{Netlink, attribute};

const GET_RULE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETRULE) as u16;
const IPV4_HEADER: [u8; 4] = [libc::NFPROTO_IPV4 as u8, 0, 0, 0];
const TABLE_ATTRIBUTE: u16 = 1;
const CHAIN_ATTRIBUTE: u16 = 2;
const TABLE_NAME: &[u8] = b"conduct\0";

/// Whether a chain of the table `ip conduct` exists and has any rules.
pub(super) fn has_rules(chain: &str) -> io::Result<bool> {
    let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
    let mut filter = attribute(TABLE_ATTRIBUTE, TABLE_NAME);
    filter.extend(attribute(CHAIN_ATTRIBUTE, format!("{chain}\0").as_bytes()));

    let mut is_found = false;
    netlink.ask((GET_RULE, libc::NLM_F_DUMP, IPV4_HEADER), &filter, |_| is_found = true)?;
    Ok(is_found)
}
