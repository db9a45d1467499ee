//! Events, metrics, alerts, log targets and the support bundle.

pub(crate) mod alert_log;
pub(crate) mod alerts;
pub(crate) mod diagnostics;
pub(crate) mod event_copies;
pub(crate) mod event_store;
pub(crate) mod events;
pub(crate) mod log_targets;
pub(crate) mod metrics;
pub(crate) mod series;
pub(crate) mod statsd;
pub(crate) mod support;
