//! Runs a daemon on its own thread and Tokio runtime. Dropping the runtime kills the daemon.

use std::fs::{self, File};
use std::net::{SocketAddr, SocketAddrV4};
use std::ops::ControlFlow::{Break, Continue};
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use conduct_daemon::{LoopExit, Settings, run_embedded_node};
use conduct_tests::backend::EmbeddedDaemon;
use conduct_tests::{binary, eventually, holds};
use conductd::settings::Sources;
use nix::sys::socket::{SockaddrIn, getsockname};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::cli::STACK_BYTES;
use super::clock;
use super::instances::Instances;
use super::machine::SimulatedMachine;

/// Settings that disable all features that depend on the host or need privileges.
const OVERRIDES: [&str; 4] = [
    "conduct.network.mode=host",
    "conduct.isolation.mode=off",
    "conduct.runc=/nonexistent",
    "conduct.restic=/nonexistent",
];
/// Hides the Docker engine of the host. A test can configure a fake one instead.
const NO_DOCKER: &str = "conduct.docker=/nonexistent";

#[derive(Debug, Default)]
pub(super) struct Daemon {
    instances: Instances,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    /// Delivers simulated signals. Closing the channel kills the daemon.
    signals: mpsc::UnboundedSender<Signal>,
    /// The daemon's thread. Its result is `None` if the daemon was killed.
    thread: JoinHandle<Option<LoopExit>>,
}

enum Signal {
    Terminate,
    Freeze,
    Resume,
}

impl EmbeddedDaemon for Daemon {
    fn start(&mut self, settings: &[String], log: File) {
        assert!(self.running.is_none(), "the daemon is already running");
        let overrides =
            [&[NO_DOCKER.to_owned()][..], settings, &OVERRIDES.map(String::from)].concat();
        let sources = Sources { overrides, ..Sources::default() };
        let settings = sources.read().unwrap().settings().unwrap();
        assert!(settings.ingress.is_none(), "tests of the ingress belong in tests/system");

        let (signals, received) = mpsc::unbounded_channel();
        let instances = self.instances.clone();
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let logger = tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(log));
            let _logger = tracing::subscriber::set_default(logger.finish());
            let outcome = run(&settings, instances, received);
            close_leaked_socket(settings.cluster_address());
            outcome
        });
        self.running = Some(Running { signals, thread: thread.unwrap() });
    }

    fn signal(&self, name: &str) {
        let signal = match name {
            "TERM" => Signal::Terminate,
            "STOP" => Signal::Freeze,
            "CONT" => Signal::Resume,
            _ => panic!("an embedded daemon does not support SIG{name}"),
        };
        self.running.as_ref().expect("the daemon is running").signals.send(signal).unwrap();
    }

    fn wait_stopped(&mut self) {
        let running = self.running.take().expect("the daemon is running");
        eventually("the daemon exits", || holds(running.thread.is_finished(), "it is running"));
        assert_eq!(running.thread.join().unwrap(), Some(LoopExit::Stopped));
    }

    fn kill(&mut self) {
        if let Some(Running { signals, thread }) = self.running.take() {
            drop(signals);
            let has_panicked = matches!(thread.join(), Err(_) | Ok(Some(LoopExit::Panicked)));
            assert!(!has_panicked || thread::panicking(), "the daemon panicked");
        }
    }

    fn kill_instances(&mut self) {
        self.instances.clear();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}

fn run(
    settings: &Settings,
    instances: Instances,
    mut signals: mpsc::UnboundedReceiver<Signal>,
) -> Option<LoopExit> {
    let conductd = binary("conductd");
    let runtime = clock::runtime();
    let _entered = runtime.enter();
    let stop = CancellationToken::new();
    let connect = Box::new(move |events| instances.connect(events));
    let machine = Arc::new(SimulatedMachine(settings.state_dir.clone()));
    let mut node = Box::pin(run_embedded_node(settings, &conductd, connect, machine, stop.clone()));

    loop {
        let next = runtime.block_on(async {
            tokio::select! {
                outcome = &mut node => Break(outcome.expect("the daemon starts")),
                signal = signals.recv() => Continue(signal),
            }
        });
        match next {
            Break(outcome) => return Some(outcome),
            Continue(None) => return None,
            Continue(Some(Signal::Terminate)) => stop.cancel(),
            // Outside of `block_on`, no task runs.
            Continue(Some(Signal::Freeze)) => {
                assert!(matches!(signals.blocking_recv()?, Signal::Resume), "the daemon is frozen");
            }
            Continue(Some(Signal::Resume)) => {}
        }
    }
}

/// Closes the socket on the cluster port, as a process exit would. Dropping the async runtime is
/// not enough, because a reference cycle between the network layer and its request handlers keeps
/// the socket open.
fn close_leaked_socket(address: SocketAddr) {
    let null = File::open("/dev/null").unwrap();
    let entries = fs::read_dir("/proc/self/fd").unwrap().flatten();
    for descriptor in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok())
    {
        let bound = getsockname::<SockaddrIn>(descriptor).map(SocketAddrV4::from);
        if bound.map(SocketAddr::V4) == Ok(address) {
            #[expect(unsafe_code, reason = "the owner of the descriptor is unreachable")]
            // SAFETY: all tasks that used the socket are gone, and the descriptor remains open.
            let result =
                unsafe { nix::libc::dup3(null.as_raw_fd(), descriptor, nix::libc::O_CLOEXEC) };
            assert_eq!(result, descriptor);
        }
    }
}
