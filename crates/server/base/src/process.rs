//! The program as a process: output, signals, the watchdog, the service manager.

use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, setrlimit};
use nix::sys::socket::{UnixAddr, connect};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The command cannot work until a person changes something: service managers do not try again.
pub const EXIT_CONFIG: u8 = 78;

/// Keeps keys and secrets out of core dumps. Shims and instances inherit this.
pub fn forbid_core_dumps() -> io::Result<()> {
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    // The limit does not stop dumps that the kernel sends to a program. These get no memory.
    match std::fs::write("/proc/self/coredump_filter", "0") {
        // This kernel cannot write core dumps.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// Standard output, for results. A reader that closes it early, as `head` does, is no error.
pub fn stdout() -> impl Write {
    Output(io::stdout())
}

struct Output<W>(W);

impl<W: Write> Write for Output<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            written => written,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            flushed => flushed,
        }
    }
}

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A loop without a heartbeat in so many intervals is stuck.
const SILENT_INTERVALS_MAX: u32 = 5;
/// An interval that lasts so long means that the whole process was paused.
const PAUSED_INTERVAL: Duration = Duration::from_secs(2);
/// How long systemd waits for a sign of life while programs stop, are copied and start in an upgrade.
const UPGRADE_SILENCE_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// SIGTERM or SIGINT.
    Stop,
    /// The program on the disk takes over.
    Upgrade,
}

/// The signals that end the daemon.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub fn listen() -> io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    pub async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Counts the turns of the node's loop.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat(Arc<AtomicU64>);

impl Heartbeat {
    pub(crate) fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Starts a thread that aborts the process when the loop is stuck, so that the service manager starts
/// it again. Instances go on meanwhile. The thread ends when the loop has dropped its heartbeat.
pub fn start_watchdog(heartbeat: Heartbeat) -> io::Result<()> {
    let watch = move || {
        let mut watchdog = Watchdog::default();
        loop {
            let before = Instant::now();
            std::thread::sleep(WATCH_INTERVAL);
            if Arc::strong_count(&heartbeat.0) == 1 {
                return;
            }
            if watchdog.is_stuck(heartbeat.0.load(Ordering::Relaxed), before.elapsed()) {
                let limit = SILENT_INTERVALS_MAX * WATCH_INTERVAL;
                tracing::error!("node loop stuck for {limit:?}, the watchdog aborts the daemon");
                crate::log::flush();
                std::process::abort();
            }
            notify_service_manager("WATCHDOG=1");
        }
    };
    let thread = std::thread::Builder::new().name("watchdog".to_owned());
    thread.spawn(watch).map(drop)
}

#[derive(Default)]
struct Watchdog {
    last_count: u64,
    silent_intervals: u32,
}

impl Watchdog {
    fn is_stuck(&mut self, count: u64, interval: Duration) -> bool {
        let is_alive = count != self.last_count || interval > PAUSED_INTERVAL;
        self.last_count = count;
        self.silent_intervals = match is_alive {
            true => 0,
            false => self.silent_intervals + 1,
        };
        self.silent_intervals >= SILENT_INTERVALS_MAX
    }
}

/// Tells systemd that the daemon runs. Its watchdog has the limit of the unit again.
pub fn notify_ready() {
    notify_service_manager("READY=1");
    if let Ok(limit) = std::env::var("WATCHDOG_USEC") {
        notify_service_manager(&format!("WATCHDOG_USEC={limit}"));
    }
}

/// Tells systemd that an upgrade begins. Nothing feeds its watchdog between two programs, which takes
/// long on a slow machine.
pub fn notify_upgrade() {
    if std::env::var_os("WATCHDOG_USEC").is_some() {
        notify_service_manager(&format!("WATCHDOG_USEC={}", UPGRADE_SILENCE_MAX.as_micros()));
    }
    notify_service_manager("RELOADING=1");
}

/// Tells systemd a state such as `READY=1`, if it has started this process.
pub fn notify_service_manager(state: &str) {
    if let Some(path) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = notify(state, None, path.as_encoded_bytes())
    {
        tracing::debug!(%error, state, "service manager not notified");
    }
}

/// Gives systemd a socket for the next start. It closes the socket if the service stays stopped.
pub(crate) fn store_socket(name: &str, socket: BorrowedFd<'_>) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |path| {
        notify(&format!("FDSTORE=1\nFDNAME={name}"), Some(socket), path.as_encoded_bytes())
    })
}

/// The sockets that the daemon before has given to systemd. From now on only this process has them.
pub(crate) fn take_stored_sockets() -> Vec<(String, RawFd)> {
    const FIRST_DESCRIPTOR: RawFd = 3;
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("LISTEN_PID") != std::process::id().to_string() {
        return Vec::new();
    }
    let names = variable("LISTEN_FDNAMES");
    let names = names.split(':').take(variable("LISTEN_FDS").parse().unwrap_or(0));
    let sockets: Vec<_> = names.map(str::to_owned).zip(FIRST_DESCRIPTOR..).collect();
    for (name, _) in &sockets {
        notify_service_manager(&format!("FDSTOREREMOVE=1\nFDNAME={name}"));
    }
    sockets
}

fn notify(state: &str, file: Option<BorrowedFd<'_>>, path: &[u8]) -> io::Result<()> {
    let address = match path.strip_prefix(b"@") {
        Some(name) => UnixAddr::new_abstract(name)?,
        None => UnixAddr::new(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    connect(socket.as_raw_fd(), &address)?;
    conduct_helper::socket::send(socket.as_fd(), state.as_bytes(), file).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    use super::*;

    #[test]
    fn output_that_nobody_reads_is_no_error() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let mut out = Output(writer);
        writeln!(out, "a line").unwrap();
        out.flush().unwrap();
    }

    #[test]
    fn a_loop_is_stuck_after_five_silent_seconds_unless_the_process_was_paused() {
        let mut watchdog = Watchdog::default();
        for count in 0..50 {
            assert!(!watchdog.is_stuck(count / 4, WATCH_INTERVAL));
        }
        assert!(!watchdog.is_stuck(50, WATCH_INTERVAL));
        for _ in 1..SILENT_INTERVALS_MAX {
            assert!(!watchdog.is_stuck(50, WATCH_INTERVAL));
        }
        assert!(!watchdog.is_stuck(50, Duration::from_secs(30)));
        for _ in 1..SILENT_INTERVALS_MAX {
            assert!(!watchdog.is_stuck(50, WATCH_INTERVAL));
        }
        assert!(watchdog.is_stuck(50, WATCH_INTERVAL));
    }

    #[test]
    fn the_service_manager_is_reached_by_path_and_by_abstract_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let name = format!("conduct-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name).unwrap();
        for (manager, address) in [
            (UnixDatagram::bind(&path), path.display().to_string()),
            (UnixDatagram::bind_addr(&abstract_address), format!("@{name}")),
        ] {
            notify("READY=1", None, address.as_bytes()).unwrap();
            let mut received = [0; 16];
            let length = manager.unwrap().recv(&mut received).unwrap();
            assert_eq!(&received[..length], b"READY=1");
        }
    }
}
