//! Start and end of an instance: the start signal to the node, and the termination signal from the
//! node.

use std::io;
use std::time::Duration;

use hyper::{Method, StatusCode};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::environment::Environment;
use crate::http;

/// Exit code of a program that could not signal its start.
pub const EXIT_NOT_SIGNALLED: i32 = 70;

/// Twice the time in which a node restarts.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(16);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signalled {
    Sent,
    /// No node has started this program.
    Unmanaged,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignalError {
    /// The environment contains a bundle id but no status service.
    #[error("could not signal the start of bundle {bundle}: CONDUCTR_STATUS is not set")]
    NoStatusService { bundle: String },
    /// The node refused. Further requests would fail too.
    #[error("could not signal the start of bundle {bundle}: {url} responded with {status}")]
    Refused { bundle: String, url: String, status: u16 },
    /// All requests failed.
    #[error("could not signal the start of bundle {bundle} at {url} in {seconds} s: {last}")]
    GaveUp {
        bundle: String,
        url: String,
        /// Time since the first request.
        seconds: u64,
        /// The last error.
        last: String,
    },
}

/// Signals that this instance is ready: the node sends it requests, and starts the next instance of
/// the system. Call it when everything works.
///
/// Repeats the signal for up to 16 s, since the node could be restarting.
///
/// # Errors
/// If no signal succeeded. Then the program should exit; see [`started_or_exit`].
pub async fn started(environment: &Environment) -> Result<Signalled, SignalError> {
    started_within(environment, SIGNAL_TIMEOUT).await
}

/// Like [`started`], with another time limit.
///
/// # Errors
/// If no signal succeeded.
pub async fn started_within(
    environment: &Environment,
    limit: Duration,
) -> Result<Signalled, SignalError> {
    let Some(bundle) = environment.bundle_id() else {
        return Ok(Signalled::Unmanaged);
    };
    let status = environment.variable("CONDUCTR_STATUS");
    let status =
        status.ok_or_else(|| SignalError::NoStatusService { bundle: bundle.to_owned() })?;
    let status = status.trim_end_matches('/');
    let url = format!("{status}/bundles/{bundle}?isStarted=true");
    let begun = Instant::now();
    loop {
        let last = match http::request(Method::PUT, &url, REQUEST_TIMEOUT).await {
            Ok(response) if response.status.is_success() => return Ok(Signalled::Sent),
            Ok(response) if is_final(response.status) => {
                return Err(SignalError::Refused {
                    bundle: bundle.to_owned(),
                    url,
                    status: response.status.as_u16(),
                });
            }
            Ok(response) => format!("the node responded with {}", response.status.as_u16()),
            Err(why) => why,
        };
        if begun.elapsed() + RETRY_PAUSE >= limit {
            return Err(SignalError::GaveUp {
                bundle: bundle.to_owned(),
                url,
                seconds: limit.as_secs(),
                last,
            });
        }
        tracing::debug!("the start is not signalled yet: {last}");
        sleep(RETRY_PAUSE).await;
    }
}

/// Like [`started`], but if no signal succeeded, writes a line to stderr and exits with
/// [`EXIT_NOT_SIGNALLED`].
pub async fn started_or_exit(environment: &Environment) -> Signalled {
    match started(environment).await {
        Ok(signalled) => signalled,
        #[expect(clippy::print_stderr, reason = "the process may have no log yet")]
        Err(error) => {
            eprintln!("error: {error}");
            std::process::exit(EXIT_NOT_SIGNALLED)
        }
    }
}

/// Whether a further request would fail too. "Not found" can change: a restarted node takes over
/// its instances one by one.
fn is_final(status: StatusCode) -> bool {
    !status.is_server_error()
        && status != StatusCode::NOT_FOUND
        && status != StatusCode::REQUEST_TIMEOUT
        && status != StatusCode::TOO_MANY_REQUESTS
}

/// Waits for SIGTERM or SIGINT. While it exists, the first of these signals does not kill the
/// process.
#[derive(Debug)]
pub struct Termination {
    terminate: Signal,
    interrupt: Signal,
}

/// Handles SIGTERM, which a node sends, and Ctrl-C.
///
/// A node first removes the instance from the service locator and the proxy, then sends SIGTERM,
/// and after 8 s (or the `stop-grace` of the bundle) SIGKILL. Finish running requests in this time
/// and exit with 0.
///
/// ```no_run
/// # async fn serve_until(_: impl Future<Output = &'static str>) {}
/// # async fn example() -> std::io::Result<()> {
/// let termination = conduct_bundle_lib::termination()?;
/// serve_until(termination.wait()).await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// If this process cannot handle signals.
pub fn termination() -> io::Result<Termination> {
    Ok(Termination {
        terminate: signal(SignalKind::terminate())?,
        interrupt: signal(SignalKind::interrupt())?,
    })
}

impl Termination {
    /// Returns the name of the signal.
    pub async fn wait(mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
