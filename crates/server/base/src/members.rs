//! The names, states and addresses of nodes, which most features look up.

use std::net::IpAddr;

use conduct_api::{UniqueAddress, quoted};
use conduct_model::NodeKey;
use conduct_node::{MemberView, Object, Status, View};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

/// Finds the member that a caller names: by `ip:port`, URI, ip, key or the beginning of the key.
pub fn find(view: &View, name: &str) -> Result<NodeKey, ApiError> {
    const KEY_CHARS_MIN: usize = 7;
    let wanted = UniqueAddress::authority(name);
    let prefix = wanted.to_ascii_lowercase();
    let is_named = |(key, member): &(&NodeKey, &MemberView)| {
        authority(member) == wanted
            || member.address.is_some_and(|it| it.ip().to_string() == wanted)
            || (prefix.len() >= KEY_CHARS_MIN && key.to_string().starts_with(&prefix))
    };
    let name = quoted(name);
    match view.members.iter().filter(is_named).collect::<Vec<_>>().as_slice() {
        [] => Err(ApiError::not_found(format!("no member was found for {name}"))),
        [(key, _)] => Ok(**key),
        // A machine that has joined again has the address of its old node.
        several => {
            let lines =
                several.iter().map(|(key, it)| format!("{key}  {}", verdict_name(it.status)));
            let (count, lines) = (several.len(), lines.collect::<Vec<_>>().join("\n"));
            Err(ApiError::not_found(format!("{name} matches {count} nodes; give a key\n{lines}")))
        }
    }
}

/// The address of a node. One whose address is not known yet has an address that nobody has.
pub fn unique_address(view: &View, node: NodeKey) -> UniqueAddress {
    match view.member_or_removed(node) {
        Some(member) => UniqueAddress::new(&authority(member), uid(member)),
        None => UniqueAddress::new("0.0.0.0:0", 0),
    }
}

/// Clients read 32 bits with a sign.
pub fn uid(member: &MemberView) -> i32 {
    member.uid.as_u64() as i32
}

pub fn authority(member: &MemberView) -> String {
    let address = member.address.map(|it| it.to_string());
    address.unwrap_or_else(|| "0.0.0.0:0".to_owned())
}

pub fn is_gone(member: &MemberView) -> bool {
    matches!(member.status, Status::Down | Status::Left)
}

pub const fn verdict_name(verdict: Status) -> &'static str {
    match verdict {
        Status::Alive => "reachable",
        Status::Unreachable => "unreachable",
        Status::Restarting => "restarting",
        Status::Down => "down",
        Status::Left => "left",
    }
}

/// Its name is the address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FloatingAddress {
    pub interface: Option<String>,
    pub hook: Option<String>,
}

impl Object for FloatingAddress {
    const KIND: &'static str = "floating-address";
}

pub fn floating_addresses(view: &View) -> impl Iterator<Item = (IpAddr, FloatingAddress)> {
    view.objects.iter().filter_map(|(name, it)| Some((name.parse().ok()?, it)))
}
