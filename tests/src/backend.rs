//! Where daemons and commands run, and which clock tests wait on.
//!
//! The default is real processes and real time. `tests/in-process` installs a [`Backend`], so that both
//! test levels share one API although this crate does not link the daemon.

use std::fmt::Debug;
use std::fs::File;
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::{Ran, run_process};

static BACKEND: OnceLock<Backend> = OnceLock::new();

#[derive(Debug)]
pub struct Backend {
    pub create_daemon: fn() -> Box<dyn EmbeddedDaemon>,
    /// Returns `None` if the command needs its own process.
    pub run: fn(&Command) -> Option<Ran>,
    pub now: fn() -> Instant,
    pub sleep: fn(Duration),
}

/// The daemon of a node, inside the test process. Dropping it kills it.
pub trait EmbeddedDaemon: Debug + Send + Sync {
    fn start(&mut self, settings: &[String], log: File);
    /// Supports `TERM`, `STOP` and `CONT`.
    fn signal(&self, name: &str);
    /// Waits for the daemon to exit, and panics unless it stopped cleanly.
    fn wait_stopped(&mut self);
    fn kill(&mut self);
    fn kill_instances(&mut self);
}

/// Sets the backend of all tests in this process.
pub fn install(backend: Backend) {
    BACKEND.set(backend).expect("only one backend is installed");
}

pub(crate) fn create_daemon() -> Option<Box<dyn EmbeddedDaemon>> {
    BACKEND.get().map(|backend| (backend.create_daemon)())
}

/// Runs a command without input and waits for it to exit.
#[track_caller]
pub fn run(command: &mut Command) -> Ran {
    match BACKEND.get().and_then(|backend| (backend.run)(command)) {
        Some(ran) => ran,
        None => run_process(command),
    }
}

pub(crate) fn now() -> Instant {
    BACKEND.get().map_or_else(Instant::now, |backend| (backend.now)())
}

pub(crate) fn sleep(duration: Duration) {
    match BACKEND.get() {
        Some(backend) => (backend.sleep)(duration),
        None => std::thread::sleep(duration),
    }
}
