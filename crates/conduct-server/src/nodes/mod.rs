//! The nodes of the cluster: members, joining, keys, drains and recovery.

pub(crate) mod admin;
pub(crate) mod identity;
pub(crate) mod join_tokens;
pub(crate) mod joining;
pub(crate) mod key_rotation;
pub(crate) mod keys;
pub(crate) mod losses;
pub(crate) mod members;
pub(crate) mod recovery;
pub(crate) mod shutdown;
