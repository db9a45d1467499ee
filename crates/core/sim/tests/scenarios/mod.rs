//! What a cluster must survive. All rules are checked in every scenario.

mod addresses;
mod agents;
mod clocks;
mod commands;
mod disks;
mod instances;
mod joining;
mod membership;
pub(crate) mod mirrors;
mod packets;
mod partitions;
mod pauses;
pub(crate) mod policies;
pub(crate) mod projects;
mod quotas;
mod recovery;
mod rollouts;
mod shutdowns;
mod spread;
mod subnets;
mod volumes;
mod voters;
mod without_quorum;
