//! What the cluster does without a person: triggers and their webhooks, notifiers, schedules and
//! autoscaling.

pub(crate) mod autoscaling;
pub(crate) mod notifiers;
pub(crate) mod policies;
pub(crate) mod schedules;
pub(crate) mod triggers;
pub(crate) mod webhooks;
