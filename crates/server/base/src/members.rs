//! Helpers for looking up the names, states and addresses of cluster members.

use std::net::IpAddr;

use conduct_api::{UniqueAddress, quoted};
use conduct_model::{NodeKey, object_kinds};
use conduct_node::{MemberView, Object, Status, View};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

/// Finds a cluster member by `ip:port`, URI, IP address, node key or node key prefix.
pub fn find(view: &View, name: &str) -> Result<NodeKey, ApiError> {
    const KEY_CHARS_MIN: usize = 7;
    let wanted = UniqueAddress::authority(name);
    let prefix = wanted.to_ascii_lowercase();
    let is_match = |(key, member): &(&NodeKey, &MemberView)| {
        authority(member) == wanted
            || member.address.is_some_and(|address| address.ip().to_string() == wanted)
            || (prefix.len() >= KEY_CHARS_MIN && key.to_string().starts_with(&prefix))
    };

    let name = quoted(name);
    match view.members.iter().filter(is_match).collect::<Vec<_>>().as_slice() {
        [] => Err(ApiError::not_found(format!("no member was found for {name}"))),
        [(key, _)] => Ok(**key),
        // A machine that has rejoined shares its address with its former node.
        several => {
            let lines = several
                .iter()
                .map(|(key, member)| format!("{key}  {}", status_name(member.status)));
            let count = several.len();
            let lines = lines.collect::<Vec<_>>().join("\n");
            Err(ApiError::not_found(format!(
                "{name} matches {count} nodes; specify a node key\n{lines}"
            )))
        }
    }
}

/// Returns the address of a node, or the placeholder `0.0.0.0:0` if it is unknown.
pub fn unique_address(view: &View, node: NodeKey) -> UniqueAddress {
    match view.member_or_removed(node) {
        Some(member) => UniqueAddress::new(&authority(member), uid(member)),
        None => UniqueAddress::new("0.0.0.0:0", 0),
    }
}

/// Returns the member's UID, truncated to the signed 32 bits that clients expect.
pub fn uid(member: &MemberView) -> i32 {
    member.uid.as_u64() as i32
}

pub fn authority(member: &MemberView) -> String {
    let address = member.address.map(|address| address.to_string());
    address.unwrap_or_else(|| "0.0.0.0:0".to_owned())
}

pub fn is_gone(member: &MemberView) -> bool {
    matches!(member.status, Status::Down | Status::Left)
}

/// Returns whether a node is down, has left or is unknown.
pub fn is_down(view: &View, node: NodeKey) -> bool {
    view.members.get(&node).is_none_or(is_gone)
}

pub const fn status_name(status: Status) -> &'static str {
    match status {
        Status::Alive => "reachable",
        Status::Unreachable => "unreachable",
        Status::Restarting => "restarting",
        Status::Down => "down",
        Status::Left => "left",
    }
}

/// Configuration of a floating IP. It is stored with the IP address as its key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FloatingIpConfig {
    pub interface: Option<String>,
    pub hook: Option<String>,
}

impl Object for FloatingIpConfig {
    const KIND: &'static str = object_kinds::FLOATING_IP;
}

pub fn floating_ips(view: &View) -> impl Iterator<Item = (IpAddr, FloatingIpConfig)> {
    view.objects.iter().filter_map(|(name, floating_ip)| Some((name.parse().ok()?, floating_ip)))
}
