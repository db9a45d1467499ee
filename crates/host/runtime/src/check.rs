//! The built-in command `check`. It waits until addresses respond, then sends the start signal for
//! components that cannot send it themselves. With liveness settings it keeps checking, and exits
//! with [`EXIT_NOT_ALIVE`] when the component stops responding.

use std::process::ExitCode;
use std::time::Duration;

use conduct_model::{Address, BindProtocol, Check, Liveness, Needed, Span, Target};
use hyper::Method;
use tokio::time::{sleep, timeout};

use crate::health::{Test, duration, request, side_by_side};

/// Exit code of a check whose component is dead. The shim then stops the whole instance.
pub(crate) const EXIT_NOT_ALIVE: u8 = 75;

const SIGNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two attempts to reach a container that is still starting.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("check must run as part of a bundle: {0} is not set")]
    MissingVariable(&'static str),
    #[error("{0}")]
    NoAnswer(String),
    #[error("could not send the start signal to the node: {0}")]
    Signal(String),
}

/// `args` are the arguments after the program's name.
pub(crate) fn check_main(args: &[String]) -> ExitCode {
    let check = match Check::parse(args.iter().map(String::as_str)) {
        Ok(check) => check,
        Err(why) => return print_error(&why.to_string(), ExitCode::from(2)),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(why) => return print_error(&why.to_string(), ExitCode::FAILURE),
    };
    match runtime.block_on(run(&check)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::BeforeStart(why)) => print_error(&why.to_string(), ExitCode::FAILURE),
        Err(Failure::NotAlive(why)) => print_error(&why, ExitCode::from(EXIT_NOT_ALIVE)),
    }
}

#[expect(clippy::print_stderr, reason = "its standard error is the instance's log")]
fn print_error(why: &str, code: ExitCode) -> ExitCode {
    eprintln!("check: {why}");
    code
}

enum Failure {
    BeforeStart(CheckError),
    NotAlive(String),
}

async fn run(check: &Check) -> Result<(), Failure> {
    wait_and_signal(check).await.map_err(Failure::BeforeStart)?;
    match &check.liveness {
        Some(liveness) => Err(Failure::NotAlive(watch_until_dead(check, liveness).await)),
        None => Ok(()),
    }
}

async fn wait_and_signal(check: &Check) -> Result<(), CheckError> {
    sleep(duration(check.initial_delay)).await;
    let waits = check.addresses.iter().map(|address| wait_until_reachable(check, address));
    side_by_side(waits, check.needed).await.map_err(CheckError::NoAnswer)?;
    signal_start().await
}

/// Tries an address until it responds, at most as often as its settings say.
async fn wait_until_reachable(check: &Check, address: &Address) -> Result<(), String> {
    let try_once = || try_address(check, address, check.connection_timeout);
    // The attempts until the container behind the address listens do not count as retries.
    let container = async {
        while try_once().await.is_err() {
            sleep(CONTAINER_POLL_INTERVAL).await;
        }
    };
    if address.after_docker && timeout(duration(address.docker_timeout), container).await.is_ok() {
        return Ok(());
    }
    for _ in 0..address.retry_count {
        if try_once().await.is_ok() {
            return Ok(());
        }
        sleep(duration(address.retry_delay)).await;
    }
    try_once().await
}

/// Checks repeatedly until too many checks in a row have failed. Returns the last error.
async fn watch_until_dead(check: &Check, liveness: &Liveness) -> String {
    let mut failed = 0;
    loop {
        sleep(duration(liveness.interval)).await;
        let tries = check.addresses.iter().map(|it| try_address(check, it, liveness.timeout));
        match side_by_side(tries, check.needed).await {
            Ok(()) => failed = 0,
            Err(why) => {
                failed += 1;
                if failed >= liveness.failures {
                    return why;
                }
            }
        }
    }
}

async fn try_address(check: &Check, address: &Address, limit: Span) -> Result<(), String> {
    let Target::Socket { protocol, host, port } = &address.target else {
        return Err(format!("cannot check {:?}: it is not an address", address.target));
    };
    let test = match protocol {
        // UDP cannot be checked. It must not pass in place of an address that can.
        BindProtocol::Udp if check.needed == Needed::Any && !check.addresses.iter().all(is_udp) => {
            return Err(format!("{host}:{port}: UDP cannot be checked"));
        }
        BindProtocol::Udp => return Ok(()),
        BindProtocol::Tcp => Test::Tcp { address: format!("{host}:{port}") },
        BindProtocol::Http => {
            let path = address.path.as_ref().map_or("/", |path| path.as_str());
            let query = address.query.as_ref().map(|query| format!("?{}", query.as_str()));
            Test::Http {
                address: format!("{host}:{port}"),
                path: format!("{path}{}", query.unwrap_or_default()),
                statuses: check.statuses.clone(),
            }
        }
    };
    test.run(duration(limit)).await
}

fn is_udp(address: &Address) -> bool {
    matches!(address.target, Target::Socket { protocol: BindProtocol::Udp, .. })
}

/// Tells the node that the instance is ready.
async fn signal_start() -> Result<(), CheckError> {
    let variable = |name| std::env::var(name).map_err(|_| CheckError::MissingVariable(name));
    let authority =
        format!("{}:{}", variable("CONDUCTR_STATUS_IP")?, variable("CONDUCTR_STATUS_PORT")?);
    let path = format!("/bundles/{}?isStarted=true", variable("BUNDLE_ID")?);
    let response = timeout(SIGNAL_TIMEOUT, request(Method::PUT, &authority, &path)).await;
    match response {
        Ok(Ok(status)) if status.is_success() => Ok(()),
        Ok(Ok(status)) => Err(CheckError::Signal(format!("{authority} responded with {status}"))),
        Ok(Err(why)) => Err(CheckError::Signal(format!("{authority}: {why}"))),
        Err(_) => Err(CheckError::Signal(format!("{authority} did not respond"))),
    }
}
