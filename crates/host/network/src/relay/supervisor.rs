//! Starts, updates and replaces the relay. This runs in the router, and does not trust the relay.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conduct_helper::channel::{Channel, pack};
use conduct_helper::isolation::with_context;
use conduct_helper::socket::SocketKind;
use conduct_helper::subprocess::cpu_wait;
use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{AddressRange, Backoff, SortedMap, SpecId};
use futures_util::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use socket2::Socket;
use tokio::process::{Child, Command};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::directory::Directory;
use crate::instance::{RESOLV_CONF, read_node_file};
use crate::namespace::{HostThread, bind_transparent, new_socket};
use crate::protocol::log;
use crate::relay::protocol::{FileRequest, Listener, RelayRequest};
use crate::tcp::external_client_ip;

/// Time between relay starts. It doubles for as long as relays keep failing.
const RESTART_BACKOFF: Backoff = Backoff::millis(100, 5_000);
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// A relay is killed if it does not respond within this many timeouts. A single long timeout would
/// also expire if the whole machine was paused. Time spent waiting for a CPU is added.
const RESPONSE_TIMEOUTS_MAX: u32 = 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of jobs queued for a relay. Further ones wait.
const JOBS_MAX: usize = 64;

type Listeners = SortedMap<Listener, Arc<[Socket]>>;

pub(crate) struct Supervisor {
    host: HostThread,
    directory: watch::Receiver<Arc<Directory>>,
    listeners: Mutex<Listeners>,
    /// The executable for new relays. It stays usable even if it is replaced on disk.
    binary: Mutex<Arc<File>>,
    binary_changed: Notify,
    /// The current relay and those that are draining.
    relays: Mutex<Vec<RelayHandle>>,
}

#[derive(Clone)]
struct RelayHandle {
    pid: u32,
    queue: mpsc::Sender<Job>,
    /// Whether a response has been outstanding for [`RESPONSE_TIMEOUT`].
    is_stalled: watch::Receiver<bool>,
}

impl RelayHandle {
    async fn try_sync(self) -> bool {
        let RelayHandle { queue, mut is_stalled, .. } = self;
        let stall = async move { is_stalled.wait_for(|is_stalled| *is_stalled).await.is_ok() };
        tokio::select! {
            // Queue the job first, so that a relay catches up as soon as it recovers.
            biased;
            _ = run_job(&queue, Job::Sync) => true,
            true = stall => false,
        }
    }
}

enum Job {
    Sync(oneshot::Sender<()>),
    FindClient(SocketAddr, SocketAddr, oneshot::Sender<Option<IpAddr>>),
    FailedLookups(SpecId, oneshot::Sender<Vec<String>>),
    Drain,
}

impl Supervisor {
    /// Starts a relay from the router's own binary, and keeps one running from then on.
    pub(crate) async fn start(
        directory: watch::Receiver<Arc<Directory>>,
        host: HostThread,
    ) -> io::Result<Arc<Supervisor>> {
        let supervisor = Arc::new(Supervisor {
            host,
            directory,
            listeners: Mutex::default(),
            binary: Mutex::new(Arc::new(File::open("/proc/self/exe")?)),
            binary_changed: Notify::new(),
            relays: Mutex::default(),
        });
        let relay = supervisor.start_relay().await?;
        spawn_once("relay-supervisor", Arc::clone(&supervisor).replace_relays(relay));
        Ok(supervisor)
    }

    /// Replaces the relay in the background, unless it already runs `binary`.
    pub(crate) fn set_binary(&self, binary: File) -> io::Result<()> {
        let identity = |file: &File| file.metadata().map(|status| (status.dev(), status.ino()));
        let mut current = lock(&self.binary);
        if identity(&current)? != identity(&binary)? {
            *current = Arc::new(binary);
            self.binary_changed.notify_one();
        }
        Ok(())
    }

    /// Kills all relays, and blocks until they have released their ports. The router must then exit
    /// without yielding to other tasks, which would start a new relay.
    pub(crate) fn stop(&self) -> io::Result<()> {
        for relay in lock(&self.relays).drain(..) {
            let pid = Pid::from_raw(relay.pid.cast_signed());
            kill(pid, Signal::SIGKILL)?;
            waitpid(pid, None)?;
        }
        Ok(())
    }

    pub(crate) fn has_listener(&self, listener: Listener) -> bool {
        lock(&self.listeners).contains_key(&listener)
    }

    pub(crate) fn add_listener(&self, listener: Listener, sockets: impl Into<Arc<[Socket]>>) {
        lock(&self.listeners).insert(listener, sockets.into());
    }

    pub(crate) fn retain_listeners(&self, is_needed: impl Fn(&Listener) -> bool) {
        lock(&self.listeners).retain(|listener, _| is_needed(listener));
    }

    /// Sends the current directory and listeners, and waits until no relay uses older ones.
    pub(crate) async fn sync(&self) {
        self.run_on_all(Job::Sync).await;
    }

    /// Like [`Supervisor::sync`], but does not wait for stalled relays. Returns whether all relays
    /// are up to date.
    pub(crate) async fn try_sync(&self) -> bool {
        let relays = lock(&self.relays).clone();
        let results = join_all(relays.into_iter().map(RelayHandle::try_sync)).await;
        !results.contains(&false)
    }

    /// Returns the IP address of the instance behind a connection that a relay has opened.
    pub(crate) async fn find_client(
        &self,
        source: SocketAddr,
        target: SocketAddr,
    ) -> Option<IpAddr> {
        let responses = self.run_on_all(|reply| Job::FindClient(source, target, reply)).await;
        responses.into_iter().flatten().next()
    }

    pub(crate) async fn failed_lookups(&self, spec: SpecId) -> Vec<String> {
        self.run_on_all(|reply| Job::FailedLookups(spec, reply)).await.concat()
    }

    async fn run_on_all<T>(&self, job: impl Fn(oneshot::Sender<T>) -> Job) -> Vec<T> {
        let relays = lock(&self.relays).clone();
        let responses = join_all(relays.iter().map(|relay| run_job(&relay.queue, &job))).await;
        responses.into_iter().flatten().collect()
    }

    /// Starts a new relay whenever the current one exits or the binary changes.
    async fn replace_relays(self: Arc<Self>, mut current: mpsc::Sender<Job>) {
        let mut restarts = 0;
        let mut started_at = Instant::now();
        loop {
            tokio::select! {
                () = current.closed() => {}
                () = self.binary_changed.notified() => {}
            }
            if started_at.elapsed() > RESTART_BACKOFF.max {
                restarts = 0;
            }

            // The old relay keeps serving until its replacement does.
            let next = loop {
                sleep(RESTART_BACKOFF.delay(restarts).saturating_sub(started_at.elapsed())).await;
                restarts += 1;
                started_at = Instant::now();
                match self.start_relay().await {
                    Ok(relay) => break relay,
                    Err(error) => log(&error),
                }
            };
            // Sending only fails if the old relay has exited.
            let _ = current.send(Job::Drain).await;
            current = next;
        }
    }

    /// Starts a relay, and waits until it serves all listeners.
    async fn start_relay(self: &Arc<Self>) -> io::Result<mpsc::Sender<Job>> {
        let setup = self.directory.borrow().setup.clone();
        let binary = Arc::clone(&lock(&self.binary));
        let (control, stdin) = Channel::pair(SocketKind::Stream)?;
        let (files, stdout) = Channel::pair(SocketKind::Packets)?;
        let mut command = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()));
        command.arg0("conductd").arg("relay").arg(serde_json::to_string(&setup)?);
        command.env_clear().stdin(stdin).stdout(stdout);
        let child = with_context("start the relay", self.host.spawn(command).await)?;

        let relay = Relay {
            supervisor: Arc::clone(self),
            pid: child.id().expect("the child has not been awaited"),
            control,
            directory: Arc::new(Directory::empty(setup)),
            listeners: Listeners::new(),
            is_draining: false,
            is_stalled: watch::Sender::new(false),
        };
        let (queue, jobs) = mpsc::channel(JOBS_MAX);
        let is_stalled = relay.is_stalled.subscribe();
        lock(&self.relays).push(RelayHandle { pid: relay.pid, queue: queue.clone(), is_stalled });
        spawn_once("relay", relay.manage(child, files, jobs));

        let synced = run_job(&queue, Job::Sync).await;
        synced.map(|()| queue).ok_or_else(|| io::Error::other("the relay did not start"))
    }
}

/// Returns the result of a job, or `None` if the relay has exited.
async fn run_job<T>(
    relay: &mpsc::Sender<Job>,
    job: impl Fn(oneshot::Sender<T>) -> Job,
) -> Option<T> {
    let (reply, result) = oneshot::channel();
    relay.send(job(reply)).await.ok()?;
    result.await.ok()
}

/// A relay process, and the state that it has received.
struct Relay {
    supervisor: Arc<Supervisor>,
    pid: u32,
    control: Channel,
    directory: Arc<Directory>,
    listeners: Listeners,
    is_draining: bool,
    is_stalled: watch::Sender<bool>,
}

impl Relay {
    /// Serves the relay until it exits, hangs or violates the protocol.
    async fn manage(mut self, mut child: Child, files: Channel, mut jobs: mpsc::Receiver<Job>) {
        let range = self.directory.setup.range;
        let Err(error) = tokio::select! {
            result = self.run_jobs(&mut jobs) => result,
            result = serve_files(&files, range) => result,
        };

        // A drained relay closes its channels just before it exits.
        let is_drained = self.is_draining && error.kind() == ErrorKind::UnexpectedEof;
        let stop = async {
            child.start_kill()?;
            child.wait().await
        };
        match with_context("stop the relay", stop.await) {
            Ok(_) if is_drained => {}
            Ok(status) => log(&io::Error::other(format!("lost the relay: {error} ({status})"))),
            Err(error) => log(&error),
        }

        drop(jobs);
        lock(&self.supervisor.relays).retain(|relay| !relay.queue.is_closed());
    }

    async fn run_jobs(&mut self, jobs: &mut mpsc::Receiver<Job>) -> io::Result<!> {
        loop {
            // Replying only fails if the job was canceled.
            match timeout(PING_INTERVAL, jobs.recv()).await.ok().flatten() {
                Some(Job::Sync(reply)) => {
                    self.sync().await?;
                    _ = reply.send(());
                }
                Some(Job::FindClient(source, target, reply)) => {
                    _ = reply
                        .send(self.call(RelayRequest::FindClient(source, target), None).await?);
                }
                Some(Job::FailedLookups(spec, reply)) => {
                    _ = reply.send(self.call(RelayRequest::FailedLookups(spec), None).await?);
                }
                Some(Job::Drain) => {
                    self.is_draining = true;
                    self.sync().await?;
                    self.call::<()>(RelayRequest::Drain, None).await?;
                }
                None => self.call::<()>(RelayRequest::Ping, None).await?,
            }
        }
    }

    /// Sends what has changed. The directory goes first, so that a new port has its targets.
    async fn sync(&mut self) -> io::Result<()> {
        let directory = Arc::clone(&self.supervisor.directory.borrow());
        let listeners = if self.is_draining {
            Listeners::new()
        } else {
            lock(&self.supervisor.listeners).clone()
        };

        if !Arc::ptr_eq(&directory, &self.directory) {
            let delta = directory.changes_since(&self.directory);
            self.call::<()>(RelayRequest::Update(Box::new(delta)), None).await?;
            self.directory = directory;
        }

        for listener in self.listeners.keys() {
            if !listeners.contains_key(listener) {
                self.call::<()>(RelayRequest::Close(*listener), None).await?;
            }
        }
        for (listener, sockets) in &listeners {
            if !self.listeners.contains_key(listener) {
                for socket in sockets.iter() {
                    self.call::<()>(RelayRequest::Socket, Some(socket.as_fd())).await?;
                }
                self.call::<()>(RelayRequest::Open(*listener), None).await?;
            }
        }
        self.listeners = listeners;
        Ok(())
    }

    async fn call<T: serde::de::DeserializeOwned>(
        &self,
        request: RelayRequest,
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<T> {
        let mut exchange = pin!(async {
            self.control.send(&request, file).await?;
            Ok(self.control.receive().await?.0)
        });
        let waited_before = cpu_wait(self.pid);
        for count in 1.. {
            if let Ok(response) = timeout(RESPONSE_TIMEOUT, &mut exchange).await {
                self.is_stalled.send_replace(false);
                return response;
            }
            let waited = cpu_wait(self.pid).saturating_sub(waited_before);
            self.is_stalled.send_replace(RESPONSE_TIMEOUT * count >= RESPONSE_TIMEOUT + waited);
            if RESPONSE_TIMEOUT * count >= RESPONSE_TIMEOUT * RESPONSE_TIMEOUTS_MAX + waited {
                break;
            }
        }
        Err(io::Error::other("it is not responding"))
    }
}

async fn serve_files(channel: &Channel, range: AddressRange) -> io::Result<!> {
    loop {
        let file = open_file(channel.receive().await?.0, range);
        let result = file.as_ref().map(drop).map_err(ToString::to_string);
        channel.send(&result, file.as_ref().ok().map(AsFd::as_fd)).await?;
    }
}

fn open_file(request: FileRequest, range: AddressRange) -> io::Result<OwnedFd> {
    Ok(match request {
        FileRequest::Socket(_, Some(source))
            if source.ip().to_canonical().is_ipv4()
                && external_client_ip(range, source.ip()).is_none() =>
        {
            return Err(io::Error::other(format!("{source} is not an external address")));
        }
        FileRequest::Socket(transport, Some(source)) => bind_transparent(transport, source)?.into(),
        FileRequest::Socket(transport, None) => {
            new_socket(transport, (Ipv4Addr::UNSPECIFIED, 0).into())?.into()
        }
        FileRequest::ResolvConf => pack(&read_node_file(RESOLV_CONF)?)?.into(),
    })
}
