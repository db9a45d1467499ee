//! Health checks. [`Test`] is one try, also for the command `check`. [`plan_checks`] turns a `health`
//! block into settings for probers, and [`probe_main`] is such a prober.
//!
//! A prober is a child of the shim, so it works without the daemon, and in the network of its
//! instance. Its standard input is a socket to the shim: it waits for its [`Probing`], sends a
//! [`Report`] for each try, and ends when the socket closes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};
use std::os::fd::AsFd;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use conduct_helper::channel::Channel;
use conduct_helper::isolation::step;
use conduct_helper::programs::allow_reopening;
use conduct_image::Healthcheck;
use conduct_model::{BindProtocol, Component, Hostname, Needed, Probe, ProbeTest, Span};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::{http1, http2};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::hangup::hang_up;
use crate::processes::children;

/// Defaults for a liveness check, and for the time-out of a start check, as in Docker.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const RETRIES_DEFAULT: u32 = 3;

/// A name follows its role within a second.
const NAME_INTERVAL_DEFAULT: Duration = Duration::from_millis(500);
const NAME_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);
const NAME_RETRIES_DEFAULT: u32 = 2;

/// The pause of a start check grows between these, so that fast programs are ready at once and slow
/// ones keep their processor.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const START_PAUSE_MAX: Duration = Duration::from_secs(1);

/// What is kept of a command's output, and how long it may take to arrive after the command's end.
const OUTPUT_BYTES_MAX: usize = 400;
const OUTPUT_DELAY_MAX: Duration = Duration::from_millis(100);

const NAME_CHARS_MAX: usize = 100;
const REASON_CHARS_MAX: usize = 600;
/// The settings of a check include its command line.
const PROBING_BYTES_MAX: usize = 2 << 20;
const GRPC_RESPONSE_BYTES_MAX: usize = 1024;

/// Addresses are `host:port`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Test {
    Tcp {
        address: String,
    },
    /// Without `statuses`, 2xx and 3xx pass.
    Http {
        address: String,
        path: String,
        statuses: Vec<u16>,
    },
    Grpc {
        address: String,
        service: String,
    },
    Command(Vec<String>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum CheckKind {
    Start,
    Liveness,
    /// For the name with this place in [`Descriptor::checked_names`](conduct_model::Descriptor::checked_names).
    Name(u8),
}

impl CheckKind {
    pub(crate) fn word(self) -> String {
        match self {
            CheckKind::Start => "start".to_owned(),
            CheckKind::Liveness => "liveness".to_owned(),
            CheckKind::Name(place) => format!("name-{place}"),
        }
    }
}

/// The settings of a prober.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Probing {
    pub(crate) kind: CheckKind,
    #[serde(default)]
    pub(crate) name: String,
    /// At least one.
    tests: Vec<Test>,
    needs_all: bool,
    interval: Duration,
    timeout: Duration,
    /// `None`: the check never gives up.
    retries: Option<u32>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Passed,
    /// The check has retries left.
    Failing(String),
    Failed(String),
}

/// A component as its checks see it.
pub(crate) struct Subject<'a> {
    pub(crate) component: &'a Component,
    /// Those of its whole bundle.
    pub(crate) checked_names: Vec<&'a Hostname>,
    /// Words in front of a command that run it in the container. Empty for a process.
    pub(crate) exec_prefix: Vec<String>,
    pub(crate) of_image: &'a Healthcheck,
    /// A job has another purpose than the server that its image may describe.
    pub(crate) is_job: bool,
    pub(crate) ip: IpAddr,
    /// For each endpoint: its protocol, its `bind-port`, and the port that reaches it at `ip`.
    pub(crate) ports: Vec<(BindProtocol, u16, u16)>,
}

/// The checks of a component, without those that always pass.
pub(crate) fn plan_checks(subject: &Subject<'_>) -> Vec<Probing> {
    let health = subject.component.health.iter();
    let checks =
        health.flat_map(|it| [(CheckKind::Start, &it.start), (CheckKind::Liveness, &it.liveness)]);
    let planned = checks.map(|(kind, probe)| subject.plan(kind, probe));
    let names = (0..).zip(&subject.checked_names).filter_map(|(place, name)| {
        let probe = subject.component.health.as_ref()?.names.get(*name)?;
        Some(Probing { name: name.to_string(), ..subject.plan(CheckKind::Name(place), probe) })
    });
    planned.chain(names).filter(|probing| !probing.tests.is_empty()).collect()
}

impl Subject<'_> {
    fn plan(&self, kind: CheckKind, probe: &Probe) -> Probing {
        let of_image = |nanos| (nanos > 0).then(|| Duration::from_nanos(nanos).max(PAUSE_MIN));
        let (interval, retries) = match kind {
            CheckKind::Start => (START_PAUSE_MAX, None),
            CheckKind::Liveness => (
                of_image(self.of_image.interval_nanos).unwrap_or(INTERVAL_DEFAULT),
                Some(
                    NonZeroU32::new(self.of_image.retries).map_or(RETRIES_DEFAULT, NonZeroU32::get),
                ),
            ),
            CheckKind::Name(_) => (NAME_INTERVAL_DEFAULT, Some(NAME_RETRIES_DEFAULT)),
        };
        let timeout = match kind {
            CheckKind::Name(_) => NAME_TIMEOUT_DEFAULT,
            _ => of_image(self.of_image.timeout_nanos).unwrap_or(TIMEOUT_DEFAULT),
        };
        Probing {
            kind,
            name: self.name(&probe.test),
            tests: self.tests(kind, &probe.test),
            needs_all: matches!(probe.test, ProbeTest::Tcp { .. }),
            interval: probe.interval.map_or(interval, duration),
            timeout: probe.timeout.map_or(timeout, duration),
            retries: probe.retries.map(NonZeroU32::get).or(retries),
        }
    }

    fn name(&self, test: &ProbeTest) -> String {
        match (test, self.of_image.command()) {
            (ProbeTest::Command(words), _) => program_name(words),
            (ProbeTest::Auto, Some(words)) => program_name(&words),
            (ProbeTest::Http { .. }, _) => "HTTP".to_owned(),
            (ProbeTest::Grpc { .. }, _) => "gRPC".to_owned(),
            (ProbeTest::Auto | ProbeTest::Tcp { .. } | ProbeTest::None, _) => "TCP".to_owned(),
        }
    }

    fn tests(&self, kind: CheckKind, test: &ProbeTest) -> Vec<Test> {
        match test {
            ProbeTest::None => Vec::new(),
            ProbeTest::Auto => match self.of_image.command() {
                _ if self.is_job => Vec::new(),
                Some(words) => vec![self.command(&words)],
                None if kind != CheckKind::Liveness => {
                    self.at(None, |address| Test::Tcp { address })
                }
                None => Vec::new(),
            },
            ProbeTest::Tcp { port } => self.at(*port, |address| Test::Tcp { address }),
            ProbeTest::Http { port, path, statuses } => self.at(*port, |address| Test::Http {
                address,
                path: path.clone(),
                statuses: statuses.clone(),
            }),
            ProbeTest::Grpc { port, service } => {
                self.at(*port, |address| Test::Grpc { address, service: service.clone() })
            }
            ProbeTest::Command(words) => vec![self.command(words)],
        }
    }

    /// A test for this port, or one for each endpoint.
    fn at(&self, port: Option<NonZeroU16>, test: impl Fn(String) -> Test) -> Vec<Test> {
        let mut endpoints =
            self.ports.iter().filter(|(protocol, ..)| *protocol != BindProtocol::Udp);
        let test = |port| test(SocketAddr::new(self.ip, port).to_string());
        match port.map(NonZeroU16::get) {
            Some(port) => vec![test(endpoints.find(|it| it.1 == port).map_or(port, |it| it.2))],
            None => endpoints.map(|(.., reached)| test(*reached)).collect(),
        }
    }

    fn command(&self, words: &[String]) -> Test {
        Test::Command([&self.exec_prefix, words].concat())
    }
}

/// The program of a command. For a script that begins with a program, that one instead of the shell.
fn program_name(words: &[String]) -> String {
    let is_name = |word: &&str| word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    let script = words.get(2).filter(|_| words[0].ends_with("sh") && words[1] == "-c");
    let first = script.and_then(|it| it.split_whitespace().next()).filter(is_name);
    let program = first.or(words.first().map(String::as_str)).unwrap_or_default();
    program.chars().take(NAME_CHARS_MAX).collect()
}

#[expect(clippy::print_stderr, reason = "its standard error is the instance's log")]
pub(crate) fn probe_main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(serve_shim())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("conduct: could not run a health check: {why}");
            ExitCode::FAILURE
        }
    }
}

async fn serve_shim() -> io::Result<()> {
    let shim =
        Channel::new(io::stdin().as_fd().try_clone_to_owned()?)?.with_limit(PROBING_BYTES_MAX);
    let (probing, _) = match shim.receive::<Probing>().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        received => received?,
    };
    tokio::select! {
        () = probing.repeat(&shim) => {}
        () = shim.closed() => {}
    }
    Ok(())
}

impl Probing {
    pub(crate) fn runs_command(&self) -> bool {
        matches!(self.tests[..], [Test::Command(_)])
    }

    pub(crate) fn only_waits_for_port(&self) -> bool {
        self.kind == CheckKind::Start && self.tests.iter().all(|it| matches!(it, Test::Tcp { .. }))
    }

    /// Tries and reports until the shim has closed its socket.
    async fn repeat(&self, shim: &Channel) {
        let began_at = Instant::now();
        let needed = if self.needs_all { Needed::All } else { Needed::Any };
        let mut pause = if self.kind == CheckKind::Start { Duration::ZERO } else { self.interval };
        let mut failures = 0_u32;
        loop {
            sleep(pause).await;
            let result =
                side_by_side(self.tests.iter().map(|it| it.run(self.timeout)), needed).await;
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            // A start check tries more often than its interval says. That must not shorten its time.
            let is_final = self.retries.is_some_and(|retries| {
                failures >= retries && began_at.elapsed() >= self.interval.saturating_mul(retries)
            });
            let report = match result.map_err(|why| why.chars().take(REASON_CHARS_MAX).collect()) {
                Ok(()) => Report::Passed,
                Err(why) if is_final => Report::Failed(why),
                Err(why) => Report::Failing(why),
            };
            let is_done = self.kind == CheckKind::Start && report == Report::Passed;
            if shim.send(&report, None).await.is_err() || is_done {
                return;
            }
            if self.kind == CheckKind::Start {
                pause =
                    (began_at.elapsed() / 4).min(self.interval).clamp(PAUSE_MIN, START_PAUSE_MAX);
            }
        }
    }
}

/// Runs all tries at the same time, and ends as soon as the result is certain.
pub(crate) async fn side_by_side(
    tries: impl Iterator<Item: Future<Output = Result<(), String>>>,
    needed: Needed,
) -> Result<(), String> {
    let mut running: FuturesUnordered<_> = tries.collect();
    let mut errors = Vec::new();
    while let Some(result) = running.next().await {
        if result.is_ok() == (needed == Needed::Any) {
            return result;
        }
        errors.extend(result.err());
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
}

impl Test {
    /// The error is a reason for people.
    pub(crate) async fn run(&self, limit: Duration) -> Result<(), String> {
        let attempt = async {
            match self {
                Test::Tcp { address } => connect(address).await.map(drop),
                Test::Http { address, path, statuses } => {
                    let status = request(Method::GET, address, path).await?;
                    let passes = match statuses[..] {
                        [] => status.is_success() || status.is_redirection(),
                        _ => statuses.contains(&status.as_u16()),
                    };
                    if passes { Ok(()) } else { Err(format!("it responded with {status}")) }
                }
                Test::Grpc { address, service } => check_grpc(address, service).await,
                Test::Command(words) => run_command(words).await.map_err(to_text),
            }
        };
        let result = timeout(limit, attempt).await;
        let result = result.unwrap_or_else(|_| Err(format!("no response within {limit:?}")));
        result.map_err(|why| match self {
            Test::Tcp { address } | Test::Grpc { address, .. } => format!("{address}: {why}"),
            Test::Http { address, path, .. } => format!("{address}{path}: {why}"),
            Test::Command(_) => why,
        })
    }
}

async fn connect(address: &str) -> Result<TokioIo<TcpStream>, String> {
    TcpStream::connect(address).await.map(TokioIo::new).map_err(to_text)
}

/// Sends a request without a body on a new connection.
pub(crate) async fn request(
    method: Method,
    address: &str,
    path: &str,
) -> Result<StatusCode, String> {
    let (mut sender, connection) =
        http1::handshake(connect(address).await?).await.map_err(to_text)?;
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", address)
        .header("user-agent", "conduct-check")
        .body(Empty::<Bytes>::new())
        .map_err(to_text)?;
    Ok(sender.send_request(request).await.map_err(to_text)?.status())
}

/// Calls `grpc.health.v1.Health/Check` without TLS. Request and response have one field each.
async fn check_grpc(address: &str, service: &str) -> Result<(), String> {
    const FIELD_1_TEXT: u8 = 0x0a;
    const FIELD_1_NUMBER: u8 = 0x08;
    const SERVING: u8 = 1;
    let (mut message, mut length) = (vec![FIELD_1_TEXT], service.len());
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend(service.bytes());
    // A frame begins with a flag for compression and its length.
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = Request::post(format!("http://{address}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(frame)))
        .map_err(to_text)?;
    let handshake = http2::handshake(TokioExecutor::new(), connect(address).await?);
    let (mut sender, connection) = handshake.await.map_err(to_text)?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(to_text)?.into_parts();
    let body = Limited::new(body, GRPC_RESPONSE_BYTES_MAX).collect().await.map_err(to_text)?;
    let status = body.trailers().unwrap_or(&head.headers).get("grpc-status").cloned();
    match (status.as_ref().and_then(|it| it.to_str().ok()), &body.to_bytes()[..]) {
        (Some("0"), [0, _, _, _, _, FIELD_1_NUMBER, SERVING, ..]) => Ok(()),
        (Some("0"), _) => Err("it is not serving".to_owned()),
        (Some(status), _) => Err(format!("it responded with the gRPC status {status}")),
        (None, _) => Err(format!("it responded with {}, but not in gRPC", head.status)),
    }
}

async fn run_command(words: &[String]) -> io::Result<()> {
    let (program, args) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let (reader, writer) = io::pipe()?;
    allow_reopening(&writer)?;
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let child = Command::new(program)
        .args(args)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn();
    let mut child = RunningCommand(step(&format!("run {program}"), child)?);
    let mut output = Vec::new();
    let status = tokio::select! {
        status = child.0.wait() => status?,
        () = read_end(&mut reader, &mut output) => child.0.wait().await?,
    };
    if status.success() {
        return Ok(());
    }
    // A process that the command has left can keep the pipe open.
    let _ = timeout(OUTPUT_DELAY_MAX, read_end(&mut reader, &mut output)).await;
    let end =
        status.code().map_or("was killed".to_owned(), |it| format!("exited with status {it}"));
    Err(io::Error::other(match String::from_utf8_lossy(&output).trim() {
        "" => format!("the command {end}"),
        output => format!("the command {end}: {output}"),
    }))
}

/// Reads all, and keeps the last bytes.
async fn read_end(pipe: &mut pipe::Receiver, end: &mut Vec<u8>) {
    let mut chunk = vec![0; 4096];
    while let Ok(count @ 1..) = pipe.read(&mut chunk).await {
        end.extend(&chunk[..count]);
        end.drain(..end.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

/// Kills a command that takes too long. Below `runc exec` it has a process group of its own.
struct RunningCommand(tokio::process::Child);

impl Drop for RunningCommand {
    fn drop(&mut self) {
        for pid in self.0.id().into_iter().flat_map(|pid| children(pid).into_iter().chain([pid])) {
            let process = Pid::from_raw(pid as i32);
            if Some(pid) != self.0.id() && getpgid(Some(process)) == Ok(process) {
                hang_up(pid);
            }
            // This fails for a child that is in the group of its parent.
            let _ = killpg(process, Signal::SIGKILL);
        }
    }
}

fn to_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

pub(crate) fn duration(span: Span) -> Duration {
    Duration::from_millis(span.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::body::Incoming;
    use hyper::server::conn;
    use hyper::service::service_fn;
    use hyper::{HeaderMap, Response};
    use tokio::net::TcpListener;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Runs a test against a server that responds with the status in the path, and whose only
    /// healthy gRPC service is `up`.
    async fn run(test: impl Fn(String) -> Test) -> Result<(), String> {
        let respond = service_fn(|request: Request<Incoming>| async {
            let status: u16 = request.uri().path()[1..].parse().unwrap_or(200);
            let asked = request.collect().await.unwrap().to_bytes();
            let state = if asked == b"\0\0\0\0\x04\x0a\x02up"[..] { 1 } else { 2 };
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            let body = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, state]));
            Response::builder()
                .status(status)
                .body(body.with_trailers(async { Some(Ok(trailers)) }))
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let test = test(listener.local_addr().unwrap().to_string());
        let is_grpc = matches!(test, Test::Grpc { .. });
        tokio::spawn(async move {
            let io = TokioIo::new(listener.accept().await.unwrap().0);
            match is_grpc {
                true => {
                    conn::http2::Builder::new(TokioExecutor::new())
                        .serve_connection(io, respond)
                        .await
                }
                false => conn::http1::Builder::new().serve_connection(io, respond).await,
            }
        });
        test.run(LIMIT).await
    }

    #[tokio::test]
    async fn only_2xx_and_3xx_pass_unless_other_statuses_are_named() {
        for (status, named, passes) in [
            (200, None, true),
            (302, None, true),
            (404, None, false),
            (401, Some(401), true),
            (200, Some(401), false),
        ] {
            let test = |address| Test::Http {
                address,
                path: format!("/{status}"),
                statuses: Vec::from_iter(named),
            };
            assert_eq!(run(test).await.is_ok(), passes, "{status} {named:?}");
        }
    }

    #[tokio::test]
    async fn a_grpc_service_passes_only_while_it_is_serving() {
        let test = |name: &'static str| move |address| Test::Grpc { address, service: name.into() };
        assert_eq!(run(test("up")).await, Ok(()));
        assert!(run(test("down")).await.unwrap_err().ends_with("it is not serving"));
    }

    #[tokio::test]
    async fn a_test_that_hangs_does_not_delay_the_others() {
        let shell = |script| Test::Command(["sh", "-c", script].map(str::to_owned).into());
        let run = async |script, needed| {
            let tests = [shell("sleep 1000"), shell(script)];
            timeout(LIMIT, side_by_side(tests.iter().map(|it| it.run(LIMIT * 2)), needed)).await
        };
        assert_eq!(run("true", Needed::Any).await, Ok(Ok(())));
        let why = "the command exited with status 3: full".to_owned();
        assert_eq!(run("echo full; exit 3", Needed::All).await, Ok(Err(why)));
    }
}
