//! Log lines in the format that a node expects.
//!
//! A node treats lines on stdout as information and lines on stderr as errors, and adds time,
//! bundle and host. So each event is one line: warnings and errors on stderr, others on stdout.
//! Without a node, lines also contain the time.

use std::io::IsTerminal as _;

use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;

use crate::environment::Environment;

/// Initialises the log of this process. `RUST_LOG` sets the filter; the default is `info`. A panic
/// is logged as one line.
///
/// ```
/// use conduct_bundle_lib::{Environment, log};
///
/// log::init(&Environment::of_process());
/// tracing::info!("listening at 127.0.0.1:8080");
/// ```
pub fn init(environment: &Environment) {
    let directives = environment.variable("RUST_LOG").unwrap_or("info");
    let writer = std::io::stderr.with_max_level(Level::WARN).or_else(std::io::stdout);
    let lines = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(directives))
        .with_ansi(std::io::stdout().is_terminal() && std::io::stderr().is_terminal())
        .with_target(false)
        .with_writer(writer);
    // Fails if the process has a log already, which stays.
    let _ =
        if environment.is_managed() { lines.without_time().try_init() } else { lines.try_init() };
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string);
        let words = panic.payload_as_str().unwrap_or("no message");
        tracing::error!("panicked at {}: {}", place.unwrap_or_default(), words.replace('\n', " "));
    }));
}
