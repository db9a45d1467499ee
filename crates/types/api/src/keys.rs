//! Join tokens, and the rotation of the cluster's keys.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use conduct_model::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// In the responses of a cluster that has rotated its keys: the fingerprint that logins should have,
/// then those that it replaces, separated by spaces.
pub const AUTHORITIES_HEADER: &str = "conduct-authorities";

/// The most that a node can become with a join token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum JoinDuty {
    Core,
    Agent,
}

impl JoinDuty {
    pub const fn as_str(self) -> &'static str {
        match self {
            JoinDuty::Core => "core",
            JoinDuty::Agent => "agent",
        }
    }
}

impl FromStr for JoinDuty {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<JoinDuty, &'static str> {
        match text {
            "core" | "both" => Ok(JoinDuty::Core),
            "agent" => Ok(JoinDuty::Agent),
            _ => Err("write core or agent"),
        }
    }
}

/// Asks for a new join token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenRequest {
    pub duty: JoinDuty,
    /// How many nodes can join with it, at most 100.
    pub nodes: u8,
    /// How long it is valid, at most 60.
    pub minutes: u8,
    /// Host names and addresses that the certificate of an agent may have, besides the address from
    /// which the agent joins.
    #[serde(default)]
    pub names: Vec<String>,
}

impl JoinTokenRequest {
    pub const NODES_MAX: u8 = 100;
    pub const MINUTES_MAX: u8 = 60;
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NewJoinToken {
    pub id: String,
    /// What `conductd join` takes. It is shown only here.
    pub token: String,
    pub expires_at: Timestamp,
}

/// A join token that can still be used, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenInfo {
    pub id: String,
    pub duty: JoinDuty,
    /// How many more nodes can join with it.
    pub nodes_left: u32,
    pub names: Vec<String>,
    pub created_by: String,
    pub expires_at: Timestamp,
}

/// Lets machines into one cluster, written as `TOKEN@NODE,NODE`. It has no `Debug`, so that no log line
/// can show it.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The digest of the cluster's authority. The joiner tells the secret to no other cluster.
    pub cluster: Digest,
    pub secret: Digest,
    /// Tells the joiner. What counts is the duty that the cluster has stored.
    pub duty: JoinDuty,
    /// Some core nodes. All others accept the token too.
    pub nodes: Vec<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    #[error("a join token begins with {start:?}", start = JoinToken::START)]
    Start,
    #[error("this join token is damaged; was all of it copied?")]
    Damaged,
}

impl JoinToken {
    const START: &'static str = "conduct-join-";
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<JoinToken, JoinTokenError> {
        let text = text.trim();
        let rest = text.strip_prefix(JoinToken::START).ok_or(JoinTokenError::Start)?;
        let read = || {
            let (rest, nodes) = rest.split_once('@').unwrap_or((rest, ""));
            let (duty, digits) = rest.split_once('-')?;
            let nodes = nodes.split_terminator(',').map(|it| it.parse().ok());
            Some(JoinToken {
                cluster: digits.get(..64)?.parse().ok()?,
                secret: digits.get(64..128)?.parse().ok()?,
                duty: duty.parse().ok()?,
                nodes: nodes.collect::<Option<_>>()?,
            })
        };
        read().filter(|token| token.to_string() == text).ok_or(JoinTokenError::Damaged)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = format!("{}-{}{}", self.duty.as_str(), self.cluster, self.secret);
        write!(f, "{}{body}{}", JoinToken::START, Digest::of(body.as_bytes()).short())?;
        let mut nodes = self.nodes.iter().enumerate();
        nodes.try_for_each(|(at, node)| write!(f, "{}{node}", if at == 0 { '@' } else { ',' }))
    }
}

/// How far a rotation of the keys is. The phases follow each other in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum RotationPhase {
    Requested,
    Distributing,
    Switching,
    Encrypting,
    Done,
}

/// The keys of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyStatus {
    /// The fingerprint that logins should have.
    pub authority: String,
    /// A removed core node has the keys.
    pub is_exposed: bool,
    /// The number of the latest rotation; 0 before the first.
    pub rotation: u64,
    pub phase: RotationPhase,
    /// The nodes that a rotation gives new keys or certificates.
    pub nodes: Vec<KeyedNode>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyedNode {
    pub key: String,
    pub host: String,
    pub duty: JoinDuty,
    /// No rotation waits for it. It catches up when it returns.
    pub is_down: bool,
    /// The present phase waits for it.
    pub is_awaited: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_reads_back_and_a_damaged_one_is_called_so() {
        let bare = JoinToken {
            cluster: Digest::of(b"authority"),
            secret: Digest::from_bytes([7; 32]),
            duty: JoinDuty::Agent,
            nodes: Vec::new(),
        };
        let nodes = ["10.0.0.1:9004", "[::1]:9004"].map(|it| it.parse().unwrap()).to_vec();
        for token in [JoinToken { nodes, ..bare.clone() }, bare.clone()] {
            assert!(format!(" {token}\n").parse() == Ok(token));
        }
        let text = bare.to_string();
        let shorter = text[..text.len() - 1].to_owned();
        for damaged in [shorter, text.replacen("0707", "7007", 1), text.replace("agent", "core")] {
            assert_eq!(damaged.parse::<JoinToken>().err(), Some(JoinTokenError::Damaged));
        }
        assert_eq!("hello".parse::<JoinToken>().err(), Some(JoinTokenError::Start));
    }
}
