//! The built-in command `check`. It waits until addresses respond, then sends the start signal for
//! components that cannot send it themselves. With liveness settings it keeps checking, and exits
//! with [`EXIT_NOT_ALIVE`] when the component stops responding.

use std::process::ExitCode;
use std::time::Duration;

use conduct_model::{Address, BindProtocol, Check, Liveness, Needed, Span, Target};
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Exit code of a check whose component is dead. The shim then stops the whole instance.
pub(crate) const EXIT_NOT_ALIVE: u8 = 75;

const SIGNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two attempts to reach a container that is still starting.
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("check must run as part of a bundle: {0} is not set")]
    MissingVariable(&'static str),
    #[error("cannot check {0}: it is not an address")]
    NotAnAddress(String),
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
    let mut errors = Vec::new();
    for address in &check.addresses {
        match wait_until_reachable(address, check.connection_timeout).await {
            Ok(()) if check.needed == Needed::Any => return signal_start().await,
            Ok(()) => {}
            Err(why) if check.needed == Needed::All => return Err(why),
            Err(why) => errors.push(why.to_string()),
        }
    }
    if errors.is_empty() {
        return signal_start().await;
    }
    Err(CheckError::NoAnswer(errors.join("; ")))
}

/// Tries an address until it responds, at most as often as its settings say.
async fn wait_until_reachable(address: &Address, connect_timeout: Span) -> Result<(), CheckError> {
    if address.after_docker
        && wait_for_container(address, connect_timeout, address.docker_timeout).await
    {
        return Ok(());
    }
    let mut retries = 0;
    loop {
        let Err(why) = try_address(address, connect_timeout).await else {
            return Ok(());
        };
        if retries == address.retry_count {
            return Err(why);
        }
        retries += 1;
        sleep(duration(address.retry_delay)).await;
    }
}

/// Waits until the container behind the address listens. These attempts do not count as retries.
async fn wait_for_container(address: &Address, connect_timeout: Span, limit: Span) -> bool {
    let trying = async {
        while try_address(address, connect_timeout).await.is_err() {
            sleep(CONTAINER_POLL_INTERVAL).await;
        }
    };
    timeout(duration(limit), trying).await.is_ok()
}

/// Checks repeatedly until too many checks in a row have failed. Returns the last error.
async fn watch_until_dead(check: &Check, liveness: &Liveness) -> String {
    let mut failed = 0;
    loop {
        sleep(duration(liveness.interval)).await;
        match check_addresses(check, liveness.timeout).await {
            Ok(()) => failed = 0,
            Err(why) => {
                failed += 1;
                if failed >= liveness.failures {
                    return why.to_string();
                }
            }
        }
    }
}

async fn check_addresses(check: &Check, connect_timeout: Span) -> Result<(), CheckError> {
    let mut outcome = Ok(());
    for address in &check.addresses {
        let result = try_address(address, connect_timeout).await;
        match (&result, check.needed) {
            (Ok(()), Needed::Any) | (Err(_), Needed::All) => return result,
            (Ok(()), Needed::All) => {}
            (Err(_), Needed::Any) => outcome = result,
        }
    }
    outcome
}

async fn try_address(address: &Address, connect_timeout: Span) -> Result<(), CheckError> {
    let Target::Socket { protocol, host, port } = &address.target else {
        return Err(CheckError::NotAnAddress(format!("{:?}", address.target)));
    };
    let authority = format!("{host}:{port}");
    let attempt = async {
        match protocol {
            BindProtocol::Udp => Ok(()),
            BindProtocol::Tcp => TcpStream::connect(&authority).await.map(drop).map_err(to_text),
            BindProtocol::Http => {
                let path = address.path.as_ref().map_or("/", |path| path.as_str());
                let query = address.query.as_ref();
                let query = query.map(|query| format!("?{}", query.as_str())).unwrap_or_default();
                let status = request(Method::GET, &authority, &format!("{path}{query}")).await?;
                if status.is_server_error() {
                    Err(format!("it responded with {status}"))
                } else {
                    Ok(())
                }
            }
        }
    };
    let result = timeout(duration(connect_timeout), attempt).await;
    result
        .unwrap_or_else(|_| Err("no response".to_owned()))
        .map_err(|why| CheckError::NoAnswer(format!("{authority}: {why}")))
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

/// Sends a request without a body on a new connection.
async fn request(method: Method, authority: &str, path: &str) -> Result<StatusCode, String> {
    let stream = TcpStream::connect(authority).await.map_err(to_text)?;
    let io = TokioIo::new(stream);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(io).await.map_err(to_text)?;
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", authority)
        .header("user-agent", "conduct-check")
        .body(Empty::<Bytes>::new())
        .map_err(to_text)?;
    Ok(sender.send_request(request).await.map_err(to_text)?.status())
}

fn to_text(error: impl std::error::Error) -> String {
    error.to_string()
}

fn duration(span: Span) -> Duration {
    Duration::from_millis(span.as_millis())
}
