//! Running instances: their runtime, start signals, logs, usage and sessions.

pub(crate) mod history;
pub(crate) mod logs;
pub(crate) mod runtime;
pub(crate) mod start_signal;
pub(crate) mod usage;
