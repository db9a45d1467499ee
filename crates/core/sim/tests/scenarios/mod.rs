//! Scenario tests for the failures that a cluster must survive. The checkers run throughout every
//! scenario.

mod agents;
mod clocks;
mod commands;
mod data_rollbacks;
mod disks;
mod ejections;
mod failover;
mod floating_ips;
mod instances;
mod joining;
mod membership;
mod monitoring;
mod overload;
mod packets;
mod partitions;
mod pauses;
pub(crate) mod policies;
pub(crate) mod projects;
mod recovery;
mod redundancy;
pub(crate) mod replication;
mod rollouts;
mod sequences;
mod shutdowns;
mod spread;
mod subnets;
mod volumes;
mod voters;
mod without_quorum;
