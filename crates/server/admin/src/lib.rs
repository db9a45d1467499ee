//! Cluster administration: membership, key rotation, recovery, backups and upgrades.

pub mod backups;
pub mod nodes;
pub mod upgrades;
