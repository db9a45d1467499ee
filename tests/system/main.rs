//! Tests of the whole system: real daemons, instances, clients and guides.
//!
//! Each file covers one subject. Most tests wait more than they compute, so run more of them in
//! parallel than there are cores: `--test-threads 8`.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "helper functions of tests"
)]

mod access;
mod agents;
mod applications;
mod architecture;
mod archive_copies;
mod audit;
mod automation;
mod backups;
mod chirper;
mod claims;
mod cli;
mod compose;
mod compose_keys;
mod connection_limits;
mod console;
mod containers;
mod crash_points;
mod daemon_health;
mod daemon_restarts;
mod data_safety;
mod databases;
mod disk_failures;
mod domains;
mod event_streams;
mod guides;
mod haproxy;
mod host_access;
mod hostile_images;
mod http_security;
mod images;
mod ingress;
mod install;
mod instances;
mod isolation;
mod joining;
mod keeps_running;
mod key_rotation;
mod layers;
mod leaving;
mod networks;
mod node_failures;
mod node_keys;
mod observability;
mod oci_runtimes;
mod original_client;
mod packages;
mod projects;
mod registry;
mod replicas;
mod rollouts;
mod samples;
mod secrets;
mod service_locator;
mod sessions;
mod snapshots;
mod speed;
mod state_folder;
mod teams;
mod upgrades;
mod uploads;
mod versions;
mod volume_copies;
mod volumes;
