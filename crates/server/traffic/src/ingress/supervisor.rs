//! The supervisor of the ingress. It has the daemon's rights, and reads nothing that comes from callers.
//!
//! It opens the ports, keeps the last routes and certificates, and starts a worker again when one has ended.
//! Callers wait in the kernel's queue meanwhile. A supervisor of another version, or with other settings,
//! takes over its sockets and its workers. These go on serving the connections that they have.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use conduct_helper::channel::{Channel, unpack};
use conduct_helper::process::{detach, lock_directory, mark_critical, report};
use conduct_helper::socket::{SocketKind, listen};
use conduct_ingress::{Ports, WantedPorts};
use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{Digest, SortedMap};
use conduct_network::open_router_link;
use conduct_runtime::{INGRESS_NAMES, ingress_socket};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::ingress::protocol::{Launch, Message, OpenPorts};
use crate::ingress::worker::SIGN_OF_LIFE_INTERVAL;

/// How often it looks whether it should end, and tries again to open ports.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// While a daemon attends and all ports are open, only the logs need a look.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long it waits for a daemon while no route has an instance.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// A worker that misses two signs of life so often in a row is stuck.
const SILENCES_MAX: u32 = 3;
/// Before a worker starts whose predecessor has lasted less than this.
const RESTART_PAUSE: Duration = Duration::from_millis(200);
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(10);
/// Reports that wait for the daemon. A daemon that is stuck loses further ones.
const REPORTS_MAX: usize = 256;
/// At this size a log becomes the older one of two.
const ACCESS_LOG_BYTES_MAX: u64 = 64 << 20;
const LOG_BYTES_MAX: u64 = 4 << 20;

/// What each worker should have.
#[derive(Clone, Default)]
struct Given {
    /// With whether they have instances.
    routes: Option<(Arc<File>, bool)>,
    certificates: Option<Arc<File>>,
    access_log: Option<Arc<File>>,
    ports: Ports,
    is_attended: bool,
    /// The worker of this supervisor serves, so the earlier ones retire.
    is_serving: bool,
}

struct Worker {
    channel: Arc<Channel>,
    is_retired: bool,
    applied: u64,
}

struct Supervisor {
    launch: Launch,
    given: watch::Sender<Given>,
    wanted: Mutex<WantedPorts>,
    /// By the number of their channels.
    workers: watch::Sender<SortedMap<i32, Worker>>,
    /// To the daemon that attends now.
    reports: Mutex<Option<mpsc::Sender<File>>>,
}

pub(super) fn digest_of(launch: &Launch) -> io::Result<String> {
    Ok(Digest::of(&serde_json::to_vec(launch)?).to_string())
}

/// For the messages of the supervisor and its workers.
pub(super) fn log_path(runs: &Path) -> PathBuf {
    ingress_socket(runs).with_file_name("ingress.log")
}

pub(super) fn open_log(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).mode(0o600).open(path)
}

/// Reports a successful startup once the ports are open.
pub(super) async fn run(launch: Launch) -> anyhow::Result<()> {
    let path = ingress_socket(&launch.runs);
    let started = start(launch, &path).await;
    report(&started.as_ref().map(drop).map_err(|error| format!("{error:#}")));
    let supervisor = started?;
    let (mut needed_at, mut changes) = (Instant::now(), supervisor.given.subscribe());
    let is_calm = |it: &Given| it.is_attended && it.ports.failed.is_empty();
    while path.exists() && needed_at.elapsed() < IDLE_TIME_MAX {
        let access_log = supervisor.given.borrow().access_log.clone();
        if let Err(error) = supervisor.limit_logs(access_log.as_deref()) {
            tracing::debug!(%error, "could not begin a new log");
        }
        let was_calm = is_calm(&supervisor.given.borrow());
        match was_calm {
            true => _ = timeout(LOG_CHECK_INTERVAL, changes.wait_for(|it| !is_calm(it))).await,
            false => sleep(CHECK_INTERVAL).await,
        }
        let given = supervisor.given.borrow().clone();
        if given.is_attended || given.routes.is_some_and(|(_, has_instances)| has_instances) {
            needed_at = Instant::now();
        }
        if !given.ports.failed.is_empty() {
            supervisor.open_ports();
        }
    }
    supervisor.given.send_modify(|it| it.ports = Ports::default());
    let workers: Vec<_> =
        supervisor.workers.borrow().values().map(|it| Arc::clone(&it.channel)).collect();
    for worker in workers {
        // A worker that misses this notices the end of its channel.
        let _ = timeout(CHECK_INTERVAL, worker.send(&Message::Retire, None)).await;
    }
    Ok(())
}

async fn start(launch: Launch, path: &Path) -> anyhow::Result<Arc<Supervisor>> {
    detach()?;
    mark_critical(INGRESS_NAMES[0])?;

    let (old, mut given) = (Channel::connect(path, SocketKind::Packets).ok(), Given::default());
    if let Some(old) = &old {
        let inherited = timeout(HANDOVER_TIME_MAX, inherit(old, &mut given)).await;
        inherited.context("the running ingress does not answer")??;
    }
    let inherited: SortedMap<_, _> =
        given.ports.open.iter().map(|(at, (purpose, _))| (*at, *purpose)).collect();
    let sockets = inherited.clone().into_iter().chain(launch.ports.clone()).collect();
    let wanted = WantedPorts { sockets, ..WantedPorts::default() };
    let deadline = Instant::now() + RESTART_PAUSE * 5;
    loop {
        given.ports.follow(&wanted);
        // A port that the old workers have at another address is free as soon as the daemon says so.
        let mut failed = given
            .ports
            .failed
            .iter()
            .filter(|(at, _)| inherited.keys().all(|it| it.port() != at.port()));
        match failed.next() {
            None => break,
            // The workers of a supervisor that was killed are closing their sockets.
            Some(_) if Instant::now() < deadline => sleep(RESTART_PAUSE / 10).await,
            Some((address, why)) => {
                anyhow::bail!("could not open {address} for the ingress: {why}")
            }
        }
    }
    let supervisor = Arc::new(Supervisor {
        launch,
        given: watch::Sender::new(given),
        wanted: Mutex::new(wanted),
        workers: watch::Sender::default(),
        reports: Mutex::default(),
    });
    if let Some(old) = old {
        old.send(&Message::TakeOver, None).await?;
        while let Ok((Message::Worker { is_retired }, Some(file))) =
            timeout(HANDOVER_TIME_MAX, old.receive_known()).await?
        {
            let (supervisor, channel) = (Arc::clone(&supervisor), Arc::new(Channel::new(file)?));
            spawn_once("ingress-worker", async move {
                supervisor.attend_worker(channel, Some(is_retired)).await;
            });
        }
    }
    lock_directory(path)?;
    let listener = UnixListener::from_std(listen(path, SocketKind::Packets)?)?;
    let visited = Arc::clone(&supervisor);
    spawn_once("ingress-visitors", async move {
        loop {
            match Channel::accept(&listener).await {
                Ok(channel) => {
                    _ = spawn_once("ingress-visitor", Arc::clone(&visited).serve_visitor(channel));
                }
                Err(_) => sleep(CHECK_INTERVAL).await,
            }
        }
    });
    spawn_once("ingress-workers", Arc::clone(&supervisor).keep_worker());
    Ok(supervisor)
}

/// The old supervisor goes on meanwhile.
async fn inherit(old: &Channel, given: &mut Given) -> io::Result<()> {
    old.send(&Message::Inherit, None).await?;
    loop {
        match old.receive_known().await? {
            (Message::Socket(address, purpose), Some(file)) => {
                given.ports.open.insert(address, (purpose, Arc::new(OwnedFd::from(file).into())));
            }
            (Message::Routes { has_instances }, Some(file)) => {
                given.routes = Some((Arc::new(file), has_instances));
            }
            (Message::Certificates, Some(file)) => given.certificates = Some(Arc::new(file)),
            (Message::Ports, _) => return Ok(()),
            _ => {}
        }
    }
}

impl Given {
    /// Certificates come before routes, and routes before the first caller.
    async fn send_changes(&self, before: &Given, channel: &Channel) -> io::Result<()> {
        let routes = |it: &Given| it.routes.as_ref().map(|(file, _)| Arc::clone(file));
        let has_instances = self.routes.as_ref().is_some_and(|it| it.1);
        for (message, now, before) in [
            (Message::AccessLog, &self.access_log, &before.access_log),
            (Message::Certificates, &self.certificates, &before.certificates),
            (Message::Routes { has_instances }, &routes(self), &routes(before)),
        ] {
            if let Some(file) =
                now.as_ref().filter(|now| before.as_ref().is_none_or(|it| !Arc::ptr_eq(it, now)))
            {
                channel.send(&message, Some(file.as_fd())).await?;
            }
        }
        if self.is_attended != before.is_attended {
            channel.send(&Message::Attended(self.is_attended), None).await?;
        }
        let purposes = |it: &Ports| {
            it.open.iter().map(|(at, (purpose, _))| (*at, *purpose)).collect::<SortedMap<_, _>>()
        };
        let (open, failed) = (purposes(&self.ports), self.ports.failed.clone());
        let mut has_changed = open != purposes(&before.ports) || failed != before.ports.failed;
        for (address, (purpose, socket)) in &self.ports.open {
            if before.ports.open.get(address).is_none_or(|(_, it)| !Arc::ptr_eq(it, socket)) {
                channel.send(&Message::Socket(*address, *purpose), Some(socket.as_fd())).await?;
                has_changed = true;
            }
        }
        match has_changed {
            true => channel.send_with(&Message::Ports, &OpenPorts { open, failed }).await,
            false => Ok(()),
        }
    }
}

impl Supervisor {
    fn open_ports(&self) {
        self.given.send_modify(|given| {
            let before = given.ports.failed.clone();
            given.ports.follow(&lock(&self.wanted));
            for (address, error) in
                given.ports.failed.iter().filter(|(at, _)| !before.contains_key(at))
            {
                tracing::warn!(%address, error, "could not open a port; trying again");
            }
        });
    }

    fn limit_logs(&self, access_log: Option<&File>) -> io::Result<()> {
        let own = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        if own.metadata()?.len() > LOG_BYTES_MAX {
            own.set_len(0)?;
        }
        let path = ingress_socket(&self.launch.runs).with_file_name("access.log");
        match access_log.map(File::metadata).transpose()? {
            Some(it) if it.len() < ACCESS_LOG_BYTES_MAX && path.exists() => return Ok(()),
            Some(_) if path.exists() => fs::rename(&path, path.with_extension("log.1"))?,
            None if !self.launch.settings.access_log => return Ok(()),
            _ => {}
        }
        let file = open_log(&path)?;
        self.given.send_modify(|it| it.access_log = Some(Arc::new(file)));
        Ok(())
    }

    async fn keep_worker(self: Arc<Supervisor>) {
        loop {
            let begun = Instant::now();
            let serve = async {
                let (channel, far) = Channel::pair(SocketKind::Packets)?;
                let mut child = process("ingress-worker", &self.launch)?
                    // By default mimalloc reserves 1 GiB at once, which would escape the memory limit.
                    .env("MIMALLOC_ARENA_RESERVE", "64MiB")
                    // With an arena per thread, glibc would keep the peak memory of every thread.
                    // Larger thread caches make up for the shared lock.
                    .env("GLIBC_TUNABLES", "glibc.malloc.arena_max=1:glibc.malloc.tcache_count=128")
                    .stdin(far)
                    .stdout(Stdio::null())
                    .spawn()?;
                self.attend_worker(Arc::new(channel), None).await;
                child.start_kill()?;
                child.wait().await
            };
            match serve.await {
                Ok(status) => {
                    tracing::error!(%status, "the worker of the ingress has ended, and starts again");
                }
                Err(error) => tracing::error!(%error, "could not start the worker of the ingress"),
            }
            sleep(RESTART_PAUSE.saturating_sub(begun.elapsed())).await;
        }
    }

    /// Returns when the worker has ended or is stuck. `inherited` says of an earlier one whether it has retired.
    async fn attend_worker(&self, channel: Arc<Channel>, inherited: Option<bool>) {
        use std::os::fd::AsRawFd as _;
        let (key, mut is_retired) = (channel.as_fd().as_raw_fd(), inherited == Some(true));
        let change = |change: &dyn Fn(&mut Worker)| {
            self.workers.send_modify(|all| all.get_mut(&key).into_iter().for_each(change));
        };
        self.workers.send_modify(|all| {
            _ = all.insert(key, Worker { channel: Arc::clone(&channel), is_retired, applied: 0 });
        });
        let instruct = async {
            // An earlier worker may believe either of the daemon.
            let (mut given, mut sent) =
                (self.given.subscribe(), Given { is_attended: true, ..Given::default() });
            channel.send(&Message::Attended(true), None).await?;
            loop {
                let mut now = given.borrow_and_update().clone();
                if inherited.is_some()
                    && now.is_serving
                    && !std::mem::replace(&mut is_retired, true)
                {
                    channel.send(&Message::Retire, None).await?;
                    change(&|it| it.is_retired = true);
                }
                if is_retired {
                    (now.ports, now.certificates) = (Ports::default(), None);
                }
                now.send_changes(&sent, &channel).await?;
                sent = now;
                given.changed().await.map_err(io::Error::other)?;
            }
        };
        let listen = async {
            let mut silences = 0;
            while silences < SILENCES_MAX {
                let Ok(received) =
                    timeout(2 * SIGN_OF_LIFE_INTERVAL, channel.receive_known()).await
                else {
                    silences += 1;
                    continue;
                };
                silences = 0;
                match received? {
                    (Message::Applied(version), _) => {
                        change(&|it| it.applied = version);
                        let is_serving = inherited.is_none() && version > 0;
                        self.given.send_if_modified(|it| {
                            is_serving && !std::mem::replace(&mut it.is_serving, true)
                        });
                    }
                    (Message::Report, Some(file)) => {
                        _ = lock(&self.reports).as_ref().map(|it| it.try_send(file));
                    }
                    (Message::RouterLink, _) => {
                        let link = open_router_link(&self.launch.runs).await.ok();
                        let answer =
                            channel.send(&Message::RouterLink, link.as_ref().map(|it| it.as_fd()));
                        timeout(HANDOVER_TIME_MAX, answer).await??;
                    }
                    _ => {}
                }
            }
            Err(io::Error::other("it does not answer"))
        };
        let ended: io::Result<()> = tokio::select! {
            ended = instruct => ended,
            ended = listen => ended,
        };
        tracing::debug!(?ended, "a worker is gone");
        self.workers.send_modify(|all| _ = all.remove(&key));
    }

    /// A daemon, or the next supervisor. After an error it sees the end of its channel.
    async fn serve_visitor(self: Arc<Supervisor>, channel: Channel) -> io::Result<()> {
        channel.send(&Message::Hello(digest_of(&self.launch)?), None).await?;
        loop {
            match channel.receive_known().await?.0 {
                Message::Attend => return self.serve_daemon(&channel).await,
                Message::Inherit => {
                    let given = self.given.borrow().clone();
                    given.send_changes(&Given::default(), &channel).await?;
                    if given.ports.open.is_empty() && given.ports.failed.is_empty() {
                        channel.send(&Message::Ports, None).await?;
                    }
                }
                Message::TakeOver => {
                    let workers = self
                        .workers
                        .borrow()
                        .values()
                        .map(|it| (Arc::clone(&it.channel), it.is_retired))
                        .collect::<Vec<_>>();
                    for (worker, is_retired) in workers {
                        channel.send(&Message::Worker { is_retired }, Some(worker.as_fd())).await?;
                    }
                    std::process::exit(0);
                }
                _ => {}
            }
        }
    }

    async fn serve_daemon(&self, channel: &Channel) -> io::Result<()> {
        let (sender, mut reports) = mpsc::channel(REPORTS_MAX);
        let own = sender.downgrade();
        // This ends the call for an earlier daemon.
        *lock(&self.reports) = Some(sender);
        self.given.send_modify(|it| it.is_attended = true);
        let (mut workers, mut said) = (self.workers.subscribe(), None);
        let serve = async {
            loop {
                let applied = workers.borrow_and_update().values().map(|it| it.applied).min();
                if let Some(version) =
                    applied.filter(|_| std::mem::replace(&mut said, applied) != applied)
                {
                    channel.send(&Message::Applied(version), None).await?;
                }
                tokio::select! {
                    _ = workers.changed() => {}
                    report = reports.recv() => match report {
                        Some(report) => channel.send(&Message::Report, Some(report.as_fd())).await?,
                        None => return Ok(()),
                    },
                    received = channel.receive_known() => match received? {
                        (Message::Routes { has_instances }, Some(file)) => {
                            self.given.send_modify(|it| it.routes = Some((Arc::new(file), has_instances)));
                        }
                        (Message::Certificates, Some(file)) => self.given.send_modify(|it| it.certificates = Some(Arc::new(file))),
                        (Message::WantedPorts, Some(file)) => {
                            *lock(&self.wanted) = unpack(file)?;
                            self.open_ports();
                        }
                        _ => {}
                    },
                }
            }
        };
        let served = serve.await;
        if own.upgrade().is_some() {
            *lock(&self.reports) = None;
            self.given.send_modify(|it| it.is_attended = false);
        }
        served
    }
}

/// This program in another mode, also if its file was replaced. Arguments are public, and so is the launch.
pub(super) fn process(mode: &str, launch: &Launch) -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("conductd")
        .arg(mode)
        .arg(serde_json::to_string(launch)?)
        .env_clear()
        .current_dir("/");
    Ok(command)
}
