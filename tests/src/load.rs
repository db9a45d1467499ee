//! Sends requests at a constant rate while a test changes the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::http::{Connection, Response};

/// Parallel connections. Each waits for a response before it sends the next request.
const CONNECTIONS: u32 = 20;
/// [`Load::end`] waits for the next request of each connection, so a low rate uses fewer of them.
const PAUSE_SECONDS_MAX: u32 = 3;
/// Failures whose text is stored.
const FAILURES_MAX: usize = 10;

/// Sends requests until [`Load::end`].
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    callers: Vec<JoinHandle<Tally>>,
    started_at: Instant,
}

/// Whether a connection is used for several requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reuse {
    Persistent,
    NewConnection,
}

/// Count and times of a response text. Times are relative to the start of the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub count: u64,
    pub first: Duration,
    pub last: Duration,
}

/// The results of all requests.
#[derive(Debug, Default)]
pub struct Tally {
    /// Successful requests.
    pub succeeded: u64,
    /// The first failures, with their times since the start of the load.
    pub failures: Vec<(Duration, String)>,
    /// Number of all failures.
    pub failed: u64,
    /// All response texts.
    pub texts: BTreeMap<String, Seen>,
    /// Durations of successful requests, sorted.
    pub times: Vec<Duration>,
}

impl Load {
    /// Sends `rate` requests per second over persistent connections.
    pub fn start(to: SocketAddr, path: &str, rate: u32) -> Load {
        Load::with(to, path, rate, Reuse::Persistent)
    }

    /// Like [`Load::start`], with a new connection for each request.
    pub fn with_new_connections(to: SocketAddr, path: &str, rate: u32) -> Load {
        Load::with(to, path, rate, Reuse::NewConnection)
    }

    fn with(to: SocketAddr, path: &str, rate: u32, reuse: Reuse) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let started_at = Instant::now();
        let connections = CONNECTIONS.min(rate * PAUSE_SECONDS_MAX);
        let pause = Duration::from_secs(1) * connections / rate;
        let callers = (0..connections).map(|number| {
            let (stop, path) = (Arc::clone(&stop), path.to_owned());
            let first = started_at + pause * number / connections;
            thread::spawn(move || {
                let target = (to, path.as_str(), reuse);
                call(target, started_at, first, pause, &stop)
            })
        });
        Load { callers: callers.collect(), stop, started_at }
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Stops and returns the results.
    pub fn end(self) -> Tally {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Tally::default();
        for caller in self.callers {
            all.add(caller.join().expect("a caller ends"));
        }
        all.failures.sort();
        all.failures.truncate(FAILURES_MAX);
        all.times.sort_unstable();
        all
    }
}

impl Tally {
    /// The duration that this share of the requests did not exceed.
    pub fn percentile(&self, share: f64) -> Duration {
        let place = (self.times.len() as f64 * share) as usize;
        let last = self.times.len().saturating_sub(1);
        self.times.get(place.min(last)).copied().unwrap_or_default()
    }

    /// A summary in one line.
    pub fn line(&self) -> String {
        format!(
            "{} successful, {} failed, p50 {:?}, p99 {:?}, longest {:?}",
            self.succeeded,
            self.failed,
            self.percentile(0.5),
            self.percentile(0.99),
            self.percentile(1.0)
        )
    }

    fn add(&mut self, other: Tally) {
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.times.extend(other.times);
        for (text, seen) in other.texts {
            self.saw(text, seen);
        }
    }
}

fn call(
    (to, path, reuse): (SocketAddr, &str, Reuse),
    started_at: Instant,
    first: Instant,
    pause: Duration,
    stop: &AtomicBool,
) -> Tally {
    let mut tally = Tally::default();
    let mut connection = None;
    let mut next = first;
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(next.saturating_duration_since(Instant::now()));
        // After a slow response, the next request follows at once, but missed ones are not
        // repeated.
        next = (next + pause).max(Instant::now());
        let asked = Instant::now();
        if reuse == Reuse::NewConnection {
            connection = None;
        }
        match once(to, path, &mut connection) {
            // The locator responds with redirects.
            Ok(response) if matches!(response.status, 200..=399) => {
                tally.succeeded += 1;
                tally.times.push(asked.elapsed());
                let at = started_at.elapsed();
                let seen = Seen { count: 1, first: at, last: at };
                tally.saw(response.text(), seen);
            }
            Ok(response) => {
                let what = format!("{}: {}", response.status, response.text());
                tally.fail(started_at.elapsed(), what);
            }
            Err(error) => tally.fail(started_at.elapsed(), error),
        }
    }
    tally
}

impl Tally {
    fn saw(&mut self, text: String, seen: Seen) {
        let known = self.texts.entry(text).or_insert(Seen { count: 0, ..seen });
        known.count += seen.count;
        known.first = known.first.min(seen.first);
        known.last = known.last.max(seen.last);
    }

    fn fail(&mut self, at: Duration, what: String) {
        self.failed += 1;
        if self.failures.len() < FAILURES_MAX {
            self.failures.push((at, what));
        }
    }
}

/// Sends one request. A server can close an idle connection at any time, so the request is repeated
/// once over a new connection, as by any HTTP client.
fn once(to: SocketAddr, path: &str, kept: &mut Option<Connection>) -> Result<Response, String> {
    let was_kept = kept.is_some();
    match over(to, path, kept) {
        Err(Broken::BeforeAnswer(_)) if was_kept => over(to, path, kept),
        outcome => outcome,
    }
    .map_err(|(Broken::BeforeAnswer(error) | Broken::Within(error))| error)
}

/// Why a request failed.
enum Broken {
    BeforeAnswer(String),
    Within(String),
}

fn over(to: SocketAddr, path: &str, kept: &mut Option<Connection>) -> Result<Response, Broken> {
    let before =
        |what: &str, error: std::io::Error| Broken::BeforeAnswer(format!("{what}: {error}"));
    let mut connection = match kept.take() {
        Some(connection) => connection,
        None => Connection::open(to).map_err(|error| before("connecting", error))?,
    };
    connection.request("GET", path, &[], b"").map_err(|error| before("asking", error))?;
    if !connection.has_response().map_err(|error| before("waiting", error))? {
        return Err(Broken::BeforeAnswer("closed without a response".to_owned()));
    }
    let response =
        connection.response().map_err(|error| Broken::Within(format!("answering: {error}")))?;
    if response.header("connection") != Some("close") {
        *kept = Some(connection);
    }
    Ok(response)
}
