//! Workload management: projects, bundles, rollouts, instances, schedules, triggers and
//! autoscaling.

pub mod automation;
pub mod bundles;
pub mod instances;
pub mod previews;
pub mod projects;
pub mod rollouts;
