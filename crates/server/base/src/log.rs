//! The log of the daemon. Lines wait in a queue for the one thread that writes to standard error, so a
//! reader that stalls, such as journald on a slow disk, stalls nothing else.
//!
//! A full queue drops new lines. The log says how many, and `conduct_daemon_log_dropped_total` counts
//! them. Errors have more room than other lines, and lines of the audit log have the most.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use conduct_model::Wall;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::clock;
use crate::settings::{LogFormat, Settings};
use crate::state_dir::open_file;

/// A line is dropped if so much waits already.
const QUEUE_BYTES_MAX: usize = 256 * 1024;
const ERROR_QUEUE_BYTES_MAX: usize = 1024 * 1024;
const AUDIT_QUEUE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How long a program that ends waits for the reader of its last lines.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(1);
/// In the state folder: the last lines of the last program whose reader took longer.
const UNWRITTEN_FILE: &str = "unwritten.log";

static QUEUE: LazyLock<Mutex<Queue>> = LazyLock::new(Mutex::default);
static CHANGED: Condvar = Condvar::new();

#[derive(Default)]
struct Queue {
    /// The first line stays here while it is written.
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped: Counter,
    unwritten_file: PathBuf,
}

fn queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls [`flush`] when it is dropped, also by a panic.
pub struct Log;

impl Drop for Log {
    fn drop(&mut self) {
        flush();
    }
}

/// The log targets to which the configured level applies.
const TARGETS: &[&str] = &[
    "cluster",
    "conductd",
    "conduct_access",
    "conduct_admin",
    "conduct_base",
    "conduct_daemon",
    "conduct_net",
    "conduct_network",
    "conduct_node",
    "conduct_observe",
    "conduct_runtime",
    "conduct_storage",
    "conduct_traffic",
    "conduct_volumes",
    "conduct_workloads",
];

pub fn start_log(settings: &Settings) -> io::Result<Log> {
    queue().unwritten_file = settings.state_dir.join(UNWRITTEN_FILE);
    std::thread::Builder::new().name("log".to_owned()).spawn(write_lines)?;
    let level = settings.log_level;
    // Dependencies log warnings only. The target `audit` says who changed what, at any level.
    let ours: Vec<_> = TARGETS.iter().map(|target| format!("{target}={level}")).collect();
    let filter = EnvFilter::new(format!("warn,{},audit=info", ours.join(",")));
    let is_terminal = io::stderr().is_terminal();
    let is_human = settings.log_format == LogFormat::Human
        || settings.log_format == LogFormat::Auto && is_terminal;
    let human = tracing_subscriber::fmt::layer()
        .with_ansi(is_terminal)
        .with_target(false)
        .with_writer(Queued(QUEUE_BYTES_MAX));
    let json = tracing_subscriber::fmt::layer()
        .json()
        .flatten_event(true)
        .with_current_span(false)
        .with_ansi(false);
    let writers = Queued(QUEUE_BYTES_MAX).with_filter(move |_| !is_human).and(|| DaemonLog);
    tracing_subscriber::registry()
        .with(filter)
        .with(is_human.then_some(human))
        .with(json.with_writer(writers))
        .init();
    conduct_io::tasks::log_panics();
    Ok(Log)
}

pub fn register(registry: &mut Registry) {
    let help = "Lines of the daemon's own log that its standard error did not take in time";
    registry.register("conduct_daemon_log_dropped", help, queue().dropped.clone());
}

/// Since the start of the daemon.
pub fn dropped_lines() -> u64 {
    queue().dropped.get()
}

/// Writes why the daemon ends, in the form that all commands use.
pub fn write_last_error(error: &anyhow::Error) {
    Queued(usize::MAX).push(format!("error: {error:#}\n").as_bytes());
}

/// Call this before the program ends or is replaced. Lines that the reader does not take in time go to
/// the state folder.
pub fn flush() {
    let waited = CHANGED.wait_timeout_while(queue(), FLUSH_TIME_MAX, |it| !it.lines.is_empty());
    let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
    let (text, path) = (queue.lines.make_contiguous().concat(), queue.unwritten_file.clone());
    drop(queue);
    if !text.is_empty()
        && let Ok(mut file) = open_file(&path)
    {
        // Nobody is left who could be told.
        let _ = file.set_len(0).and_then(|()| file.write_all(&text));
    }
}

fn write_lines() {
    let mut reported = 0;
    loop {
        let waited = CHANGED.wait_while(queue(), |it| it.lines.is_empty());
        let line = waited.unwrap_or_else(PoisonError::into_inner).lines[0].clone();
        let is_written = io::stderr().write_all(&line).is_ok();
        let mut queue = queue();
        queue.lines.pop_front();
        queue.bytes -= line.len();
        queue.dropped.inc_by(u64::from(!is_written));
        let (dropped, is_empty) = (queue.dropped.get(), queue.lines.is_empty());
        let has_room = queue.bytes < QUEUE_BYTES_MAX / 2;
        drop(queue);
        if is_written && has_room && dropped > reported {
            let lines = dropped - std::mem::replace(&mut reported, dropped);
            tracing::error!(lines, "log lines dropped, because standard error did not take them");
        } else if is_empty {
            CHANGED.notify_all();
        }
    }
}

/// Adds each write as one line to the queue, unless the queue has this many bytes.
#[derive(Clone, Copy)]
struct Queued(usize);

impl Queued {
    fn push(self, line: &[u8]) {
        let mut queue = queue();
        if queue.bytes >= self.0 {
            queue.dropped.inc();
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line.to_vec());
        CHANGED.notify_all();
    }
}

impl MakeWriter<'_> for Queued {
    type Writer = Queued;

    fn make_writer(&self) -> Queued {
        *self
    }

    fn make_writer_for(&self, line: &Metadata<'_>) -> Queued {
        match (line.target(), *line.level()) {
            ("audit", _) => Queued(AUDIT_QUEUE_BYTES_MAX),
            (_, Level::ERROR) => Queued(ERROR_QUEUE_BYTES_MAX),
            _ => *self,
        }
    }
}

impl Write for Queued {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const LINES_MAX: usize = 2_000;
const BYTES_MAX: usize = 512 * 1024;
const LINE_BYTES_MAX: usize = 4 * 1024;

#[derive(Clone, Debug)]
pub struct DaemonLine {
    /// Counts from 1 since the start of the daemon.
    pub number: u64,
    pub at: Wall,
    /// JSON.
    pub text: String,
}

/// The newest lines of the daemon's own log. Each write is one line.
#[derive(Clone, Copy, Debug)]
pub struct DaemonLog;

impl DaemonLog {
    /// With the sum of their lengths.
    fn lines() -> MutexGuard<'static, (VecDeque<DaemonLine>, usize)> {
        static LINES: Mutex<(VecDeque<DaemonLine>, usize)> = Mutex::new((VecDeque::new(), 0));
        LINES.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn after(number: u64) -> Vec<DaemonLine> {
        let (lines, _) = &*DaemonLog::lines();
        lines.range(lines.partition_point(|it| it.number <= number)..).cloned().collect()
    }
}

impl Write for DaemonLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text =
            String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]).trim_end().to_owned();
        let (lines, bytes) = &mut *DaemonLog::lines();
        *bytes += text.len();
        lines.push_back(DaemonLine {
            number: lines.back().map_or(1, |it| it.number + 1),
            at: clock::wall(),
            text,
        });
        while lines.len() > LINES_MAX || *bytes > BYTES_MAX {
            *bytes -= lines.pop_front().map_or(0, |it| it.text.len());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
