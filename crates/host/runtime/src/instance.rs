//! The task of one instance, [`InstanceTask`]: it prepares, starts and stops the instance, and
//! reads the messages of its shim. [`adopt_instances`] finds the instances of an earlier daemon.

use std::collections::VecDeque;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use conduct_helper::channel::Channel;
use conduct_helper::socket::SocketKind;
use conduct_io::tasks::{lock, next_tick, spawn_blocking};
use conduct_model::runtime::{
    Adopted, Descriptor, Exit, ExitStatus, Ports, RuntimeEvent, StartInstance, StopStage,
};
use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Time, Wall};
use conduct_network::Network;
use conduct_volumes::disk::remove_tree;
use conduct_volumes::{VolumeError, Volumes};
use futures_util::future::OptionFuture;
use tokio::process::Child;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cgroup::NodeGroups;
use crate::cleanup::{Cleanup, kill_all, kill_rest, remove_leftovers};
use crate::config::RuntimeConfig;
use crate::container::UnpackedLayers;
use crate::disk_limit::{DISK_CHECK_INTERVAL, DiskLimit};
use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, Stage, boot_id, read_json};
use crate::launch::ports::{PortPool, release_ports};
use crate::launch::prepared::Prepared;
use crate::launch::unpack::prepare;
use crate::launch::{Launch, Launcher, hold_of};
use crate::lease::Stamps;
use crate::logs::bundle_of;
use crate::processes::supervised;
use crate::protocol::{CONNECT_TIMEOUT, ExitRecord, FromShim, Hold, ShimSpec, ToShim};
use crate::secrets::{Rotation, SecretValue, remove_secrets, rotate_secrets};
use crate::usage::{Activity, UsageReader};

/// Maximum number of waiting commands per instance. An instance gets only a handful in all.
pub(crate) const COMMANDS_MAX: usize = 256;

/// Commands to the task of an instance.
pub(crate) enum Command {
    Prepare(BundleId, Arc<Descriptor>),
    Start(Box<StartInstance>),
    Stop { grace_millis: u64 },
    StartSignalled,
    Secrets(Vec<SecretValue>),
    Forget,
}

pub(crate) struct Shared {
    pub(crate) config: Arc<RuntimeConfig>,
    pub(crate) pool: PortPool,
    pub(crate) network: Network,
    pub(crate) groups: NodeGroups,
    /// The last contact with a quorum, in milliseconds since boot, for shims that start and for all others.
    pub(crate) lease: watch::Sender<u64>,
    pub(crate) stamps: Stamps,
    /// The turns of each bundle's instances to be set up ahead of their start.
    pub(crate) setups: Mutex<SortedMap<BundleId, Weak<Semaphore>>>,
    pub(crate) measurements: Semaphore,
    pub(crate) usage: UsageReader,
    pub(crate) cleanup: Arc<Cleanup>,
    pub(crate) layers: Arc<UnpackedLayers>,
    pub(crate) volumes: Volumes,
    pub(crate) events: mpsc::Sender<RuntimeEvent>,
}

/// So many instances of one bundle are set up at a time. More would only delay the one that starts.
const SETUPS_MAX: usize = 2;

/// An instance that waits longer for its turn is set up when it starts.
const SETUP_WAIT_MAX: Duration = Duration::from_secs(60);

/// The disk space of so many instances is measured at a time.
pub(crate) const MEASUREMENTS_MAX: usize = 4;

/// Time limit for a shim that has reported its start to accept a connection.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for sending a message to a shim.
const SHIM_TIMEOUT: Duration = Duration::from_secs(1);

/// A killed instance that takes longer to exit is stuck in the kernel, usually on a hanging disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) enum State {
    New,
    Prepared(Box<Prepared>),
    Held(Box<Starting>),
    Running(Box<Running>),
    Ended(Exit),
}

/// An instance whose shim has not started its programs yet.
pub(crate) struct Starting {
    prepared: Prepared,
    launch: Launch,
    /// A held shim ends when this is closed.
    to_shim: Channel,
}

/// A started instance with a connection to its shim.
pub(crate) struct Running {
    pub(crate) ports: SortedMap<String, Ports>,
    pub(crate) shim: Option<Child>,
    pub(crate) channel: Channel,
}

pub(crate) struct InstanceTask {
    shared: Arc<Shared>,
    instance: InstanceId,
    folder: RunFolder,
    state: State,
    /// Commands that came during the start.
    delayed: VecDeque<Command>,
    /// When the instance counts as stuck, once it has been killed.
    exit_deadline: Option<Instant>,
}

impl InstanceTask {
    pub(crate) fn new(shared: Arc<Shared>, instance: InstanceId, state: State) -> InstanceTask {
        let folder = RunFolder::for_instance(&shared.config.runs, instance);
        InstanceTask {
            shared,
            instance,
            folder,
            state,
            delayed: VecDeque::new(),
            exit_deadline: None,
        }
    }

    /// Runs until the instance is forgotten.
    pub(crate) async fn run(&mut self, commands: &mut mpsc::Receiver<Command>) {
        let mut disk_watch = pin!(watch_disk(Arc::clone(&self.shared), self.folder.clone()));
        loop {
            let command = match &mut self.state {
                _ if !self.delayed.is_empty() => self.delayed.pop_front(),
                State::Running(running) => tokio::select! {
                    biased;
                    command = commands.recv() => command,
                    why = &mut disk_watch => {
                        disk_watch.set(watch_disk(Arc::clone(&self.shared), self.folder.clone()));
                        self.send(ToShim::OutOfDisk(why)).await;
                        continue;
                    }
                    message = running.channel.receive_known() => {
                        self.handle_message(message.ok().map(|(message, _)| message)).await;
                        continue;
                    }
                    Some(()) = OptionFuture::from(self.exit_deadline.map(sleep_until)) => {
                        self.exit_deadline = None;
                        self.reset_connections().await;
                        continue;
                    }
                },
                State::Held(held) => tokio::select! {
                    biased;
                    // Nothing has run, so the start can begin anew.
                    _ = held.launch.shim.wait() => {
                        self.abandon_hold().await;
                        continue;
                    }
                    command = commands.recv() => command,
                },
                _ => commands.recv().await,
            };
            match command {
                None => return,
                // It is stuck. The node repeats the order when the instance finally exits.
                Some(Command::Forget) if matches!(self.state, State::Running(_)) => {}
                Some(Command::Forget) => {
                    self.forget().await;
                    return;
                }
                Some(command) => self.handle(command, commands).await,
            }
        }
    }

    async fn handle(&mut self, command: Command, commands: &mut mpsc::Receiver<Command>) {
        match command {
            // An instance spends its life outside of these, and they are large.
            Command::Prepare(bundle, admitted) => {
                Box::pin(self.prepare(bundle, admitted, commands)).await;
            }
            Command::Start(start) => Box::pin(self.start(*start, commands)).await,
            Command::Stop { grace_millis } => self.stop(grace_millis).await,
            Command::StartSignalled => self.send(ToShim::Started).await,
            Command::Secrets(values) => self.update_secrets(&values).await,
            Command::Forget => {}
        }
    }

    async fn report(&self, event: RuntimeEvent) {
        // The receiver is gone when the daemon ends. The next daemon asks the shims.
        let _ = self.shared.events.send(event).await;
    }

    async fn fail(&mut self, why: &RuntimeError) {
        self.state = State::New;
        self.shared.network.release(self.instance);
        let why = why.with_causes();
        self.report(RuntimeEvent::Failed { instance: self.instance, why }).await;
    }

    async fn prepare(
        &mut self,
        bundle: BundleId,
        admitted: Arc<Descriptor>,
        commands: &mut mpsc::Receiver<Command>,
    ) {
        if matches!(self.state, State::New | State::Ended(_)) {
            match self.set_up(bundle, admitted, commands).await {
                Ok(state) => self.state = state,
                Err(why) => return self.fail(&why).await,
            }
        }
        if matches!(self.state, State::Prepared(_) | State::Held(_)) {
            self.report(RuntimeEvent::Prepared { instance: self.instance }).await;
        }
    }

    /// Does all that needs no start gate.
    async fn set_up(
        &mut self,
        bundle: BundleId,
        descriptor: Arc<Descriptor>,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<State, RuntimeError> {
        let prepared = self.unpack(bundle, Arc::clone(&descriptor)).await?;
        let Some(hold) = hold_of(&prepared).filter(|_| self.delayed.is_empty()) else {
            return Ok(State::Prepared(Box::new(prepared)));
        };
        let turns = self.turns_of(bundle);
        let _turn = tokio::select! {
            biased;
            command = commands.recv() => {
                self.delayed.extend(command);
                return Ok(State::Prepared(Box::new(prepared)));
            }
            turn = turns.acquire() => turn,
            () = sleep(SETUP_WAIT_MAX) => return Ok(State::Prepared(Box::new(prepared))),
        };
        let (instance, seeds, volumes) = (self.instance, Vec::new(), SortedMap::new());
        let start = StartInstance { instance, bundle, descriptor, seeds, lease: None, volumes };
        let starting = self.launch(prepared, &start, Some(hold)).await?;
        let (held, _) = self.follow(starting, None, commands).await?;
        if let Some(address) = held.launch.address()
            && let Err(why) = self.shared.network.refresh_for_start(address).await
        {
            self.abandon(held).await;
            return Err(RuntimeError::Network(why));
        }
        Ok(State::Held(Box::new(held)))
    }

    fn turns_of(&self, bundle: BundleId) -> Arc<Semaphore> {
        let mut setups = lock(&self.shared.setups);
        setups.retain(|_, turns| turns.strong_count() > 0);
        let turns = setups.get(&bundle).and_then(Weak::upgrade);
        let turns = turns.unwrap_or_else(|| Arc::new(Semaphore::new(SETUPS_MAX)));
        setups.insert(bundle, Arc::downgrade(&turns));
        turns
    }

    async fn unpack(
        &self,
        bundle: BundleId,
        admitted: Arc<Descriptor>,
    ) -> Result<Prepared, RuntimeError> {
        let (shared, folder, instance) =
            (Arc::clone(&self.shared), self.folder.clone(), self.instance);
        let done = spawn_blocking(move || {
            prepare((&shared.config, &shared.layers), &folder, instance, bundle, &admitted)
        })
        .await;
        done.map_err(|error| RuntimeError::Descriptor(error.to_string()))?
    }

    async fn start(&mut self, start: StartInstance, commands: &mut mpsc::Receiver<Command>) {
        let lease = self.shared.lease.subscribe();
        if let State::Held(held) = &mut self.state
            && !matches!(held.launch.shim.try_wait(), Ok(None))
        {
            self.abandon_hold().await;
        }
        let starting = match std::mem::replace(&mut self.state, State::New) {
            State::New => match self.unpack(start.bundle, Arc::clone(&start.descriptor)).await {
                Ok(prepared) => self.launch(prepared, &start, None).await,
                Err(why) => Err(why),
            },
            State::Prepared(prepared) => self.launch(*prepared, &start, None).await,
            State::Held(held) => self.end_hold(*held, &start).await,
            started => return self.state = started,
        };
        let started = match starting {
            Ok(starting) => self.follow(starting, Some(lease), commands).await,
            Err(why) => Err(why),
        };
        let (Starting { launch, to_shim, .. }, pid) = match started {
            Ok((starting, pid)) => (starting, pid.unwrap_or_default()),
            Err(why) => return self.fail(&why).await,
        };
        let lease = Some(self.shared.lease.subscribe());
        let connection = tokio::select! {
            connection = connect_to_shim(&self.folder, FIRST_CONNECT_TIMEOUT) => connection,
            never = feed_shim(&to_shim, lease, commands, &mut self.delayed) => match never {},
        };
        let (instance, address, Launch { shim, ports, .. }) =
            (self.instance, launch.address(), launch);
        if let Some((_, channel)) = &connection {
            share_stamps(&self.shared, channel);
        }
        self.report(RuntimeEvent::Launched { instance, pid, ports: ports.clone(), address }).await;
        match connection {
            Some((status, channel)) => {
                if status.started {
                    self.report(RuntimeEvent::Started { instance }).await;
                }
                let shim = Some(shim);
                self.state = State::Running(Box::new(Running { ports, shim, channel }));
            }
            // The instance may have ended already. None of its processes may run without a shim.
            None => {
                release_ports(&self.shared.pool, &ports);
                let exit = self.clean_up(Some(shim)).await;
                self.end(exit).await;
            }
        }
        self.shared.cleanup.remove_in_background(&self.shared.config, start.bundle);
    }

    async fn launch(
        &self,
        prepared: Prepared,
        start: &StartInstance,
        hold: Option<Hold>,
    ) -> Result<Starting, RuntimeError> {
        let Shared { config, pool, network, groups, volumes, .. } = &*self.shared;
        let (settings, folder, order) = (Arc::clone(config), self.folder.clone(), start.clone());
        let attached = spawn_blocking(move || prepared.with_volumes(&settings, &folder, &order));
        let prepared = attached.await.map_err(|error| RuntimeError::Shim(error.to_string()))?;
        if let Err(RuntimeError::Volume(VolumeError::Missing(copy))) = &prepared {
            volumes.report_missing(copy.clone()).await;
        }
        let prepared = prepared?;
        let (to_shim, input) = Channel::pair(SocketKind::Stream)
            .map_err(|error| RuntimeError::Shim(error.to_string()))?;
        let launcher = Launcher { config, pool, network, groups, input, hold };
        let launch = launcher.launch(&self.folder, &prepared, start).await?;
        self.update_reservations();
        Ok(Starting { prepared, launch, to_shim })
    }

    async fn end_hold(
        &self,
        mut held: Starting,
        start: &StartInstance,
    ) -> Result<Starting, RuntimeError> {
        if let Err(why) = held.launch.end_hold(&self.folder, &held.prepared, start) {
            self.abandon(held).await;
            return Err(why);
        }
        // Fails only if the shim has ended, which its next report shows.
        let _ = held.to_shim.send(&ToShim::Start, None).await;
        Ok(held)
    }

    /// Waits for the next report of the shim. After an error nothing of the instance runs.
    async fn follow(
        &mut self,
        mut starting: Starting,
        lease: Option<watch::Receiver<u64>>,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<(Starting, Option<u32>), RuntimeError> {
        let Starting { launch, to_shim, .. } = &mut starting;
        let report = tokio::select! {
            report = launch.next_report() => report,
            never = feed_shim(to_shim, lease, commands, &mut self.delayed) => match never {},
        };
        match report {
            Ok(pid) => Ok((starting, pid)),
            Err(why) => {
                self.abandon(starting).await;
                Err(why)
            }
        }
    }

    async fn abandon(&self, Starting { launch, to_shim, .. }: Starting) {
        drop(to_shim);
        launch.abandon(&self.folder, self.instance, &self.shared.pool).await;
    }

    async fn abandon_hold(&mut self) {
        match std::mem::replace(&mut self.state, State::New) {
            State::Held(held) => {
                self.abandon(*held).await;
                self.shared.network.release(self.instance);
            }
            other => self.state = other,
        }
    }

    fn update_reservations(&self) {
        let shared = Arc::clone(&self.shared);
        spawn_blocking(move || shared.groups.update_reservations());
    }

    async fn stop(&mut self, grace_millis: u64) {
        match &self.state {
            State::Running(_) => {
                // The shim may hang on the same disk and never report the kill.
                if grace_millis == 0 {
                    self.exit_deadline.get_or_insert(Instant::now() + KILL_TIMEOUT);
                }
                self.send(ToShim::Stop(grace_millis)).await;
            }
            State::Ended(exit) => {
                let (instance, exit) = (self.instance, *exit);
                self.report(RuntimeEvent::Ended { instance, exit }).await;
            }
            State::New | State::Prepared(_) | State::Held(_) => {
                self.abandon_hold().await;
                let exit = Exit::seen(ExitStatus::Unknown, wall_clock());
                self.end(exit).await;
            }
        }
    }

    /// The kernel keeps the connections of a stuck process open, so its clients would wait forever.
    async fn reset_connections(&self) {
        let instance = self.instance.short();
        tracing::warn!(%instance, "killed instance has not exited; resetting its connections");
        if let Err(error) = self.shared.network.reset_connections(self.instance).await {
            tracing::warn!(%instance, %error, "could not reset the connections of an instance");
        }
    }

    async fn update_secrets(&mut self, values: &[SecretValue]) {
        let (instance, State::Running(_)) = (self.instance, &self.state) else {
            return;
        };
        let rotation = rotate_secrets(&self.folder, values).unwrap_or_else(|error| {
            tracing::warn!(instance = %instance.short(), %error, "could not update secrets; the instance restarts");
            Rotation { needs_restart: true, ..Rotation::default() }
        });
        for signal in rotation.signals {
            self.send(ToShim::Reload(signal)).await;
        }
        self.report(RuntimeEvent::Outdated { instance, is_outdated: rotation.needs_restart }).await;
    }

    async fn send(&mut self, message: ToShim) {
        let State::Running(running) = &mut self.state else {
            return;
        };
        // If the shim has ended, the reader notices it.
        let _ = timeout(SHIM_TIMEOUT, running.channel.send(&message, None)).await;
    }

    /// Handles a message of the shim. `None` means that the shim has ended.
    async fn handle_message(&mut self, message: Option<FromShim>) {
        let instance = self.instance;
        let Some(message) = message else {
            let State::Running(running) = std::mem::replace(&mut self.state, State::New) else {
                return;
            };
            release_ports(&self.shared.pool, &running.ports);
            let exit = self.clean_up(running.shim).await;
            self.end(exit).await;
            return;
        };
        match message {
            FromShim::Stopping(stage) => {
                if stage == StopStage::Killing {
                    self.exit_deadline.get_or_insert(Instant::now() + KILL_TIMEOUT);
                }
                self.report(RuntimeEvent::Stopping { instance, stage }).await;
            }
            FromShim::ChildOutOfMemory => {
                self.report(RuntimeEvent::ChildOutOfMemory { instance }).await;
            }
            FromShim::Started => self.report(RuntimeEvent::Started { instance }).await,
            FromShim::Health(health) => {
                self.report(RuntimeEvent::Health { instance, health }).await;
            }
            FromShim::Names(passed) => {
                self.report(RuntimeEvent::Names { instance, passed }).await;
            }
            FromShim::Status { .. } | FromShim::Paused => {}
        }
    }

    async fn end(&mut self, exit: Exit) {
        self.state = State::Ended(exit);
        self.exit_deadline = None;
        self.shared.network.release(self.instance);
        self.update_reservations();
        self.report(RuntimeEvent::Ended { instance: self.instance, exit }).await;
    }

    /// Returns how the instance ended. If its shim left no exit record, the remaining processes are
    /// killed.
    async fn clean_up(&self, shim: Option<Child>) -> Exit {
        if let Some(mut shim) = shim {
            // The shim has closed its socket, so it is ending or was killed.
            let _ = timeout(SHIM_TIMEOUT, shim.wait()).await;
        }
        let (folder, instance) = (self.folder.clone(), self.instance);
        let read = spawn_blocking(move || {
            let exit: Option<ExitRecord> = read_json(&folder.exit()).ok().flatten();
            if exit.is_none() {
                tracing::warn!(instance = %instance.short(), "the shim ended without an exit record; killing the instance");
                remove_leftovers(&folder, instance);
            }
            // Run folders are kept for a while, which would keep the disk full.
            if exit.as_ref().is_some_and(|exit| exit.out_of_disk)
                && let Err(error) = folder
                    .writable()
                    .iter()
                    .chain([&folder.layers()])
                    .try_for_each(|it| remove_tree(it))
            {
                tracing::warn!(instance = %instance.short(), %error, "could not remove the files of an instance");
            }
            exit
        });
        let record = read.await.ok().flatten();
        if record.as_ref().is_some_and(|record| record.was_ready) {
            self.report(RuntimeEvent::Started { instance }).await;
        }
        exit_from(record, false)
    }

    /// Marks the run folder as done, so that the cleanup can remove it.
    async fn forget(&mut self) {
        self.abandon_hold().await;
        // A daemon that died during the start has left them.
        remove_secrets(&self.folder);
        let (record, done) = (self.folder.record(), self.folder.path().join("done.json"));
        if let Err(error) = tokio::fs::rename(&record, &done).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(record = %record.display(), %error, "could not mark the run folder of an ended instance");
        }
        if let Ok(Some(bundle)) = bundle_of(&self.folder) {
            self.shared.cleanup.note_ended(bundle);
        }
    }
}

/// A start can take minutes. Meanwhile the shim has to get the renewals of its lease, and a stop. All
/// commands are also added to `delayed`.
async fn feed_shim(
    shim: &Channel,
    mut lease: Option<watch::Receiver<u64>>,
    commands: &mut mpsc::Receiver<Command>,
    delayed: &mut VecDeque<Command>,
) -> std::convert::Infallible {
    loop {
        let renewal = async {
            let lease = lease.as_mut()?;
            lease.changed().await.ok().map(|()| *lease.borrow())
        };
        let message = tokio::select! {
            Some(stamp) = renewal => ToShim::Lease(stamp),
            Some(command) = commands.recv(), if delayed.len() < COMMANDS_MAX => {
                delayed.push_back(command);
                match delayed.back() {
                    Some(Command::Stop { grace_millis }) => ToShim::Stop(*grace_millis),
                    _ => continue,
                }
            }
            else => std::future::pending().await,
        };
        // Fails only if the shim has ended, which the launch notices.
        let _ = shim.send(&message, None).await;
    }
}

/// Returns the reason when a running instance exceeds its `disk-space`. The daemon measures, because
/// this can take seconds, and the shim must never be late for a lease.
async fn watch_disk(shared: Arc<Shared>, folder: RunFolder) -> String {
    let mut last: Option<Activity> = None;
    loop {
        next_tick(DISK_CHECK_INTERVAL).await;
        if last.as_ref().is_some_and(Activity::is_unchanged) {
            continue;
        }
        let (folder, _turn) = (folder.clone(), shared.measurements.acquire().await);
        let measured = spawn_blocking(move || {
            // Others can write to its volumes.
            let spec = read_json::<ShimSpec>(&folder.shim_spec())?;
            let spec = spec.filter(|it| it.volume_locks.is_empty());
            let activity = spec.as_ref().and_then(Activity::of);
            let Some(limit) = read_json::<DiskLimit>(&folder.disk_limit())? else {
                return Ok((None, activity));
            };
            let violation = limit.violation(&folder, &supervised(&folder));
            Ok((violation.map_err(RuntimeError::file("measure", folder.path()))?, activity))
        });
        match measured.await {
            Ok(Ok((Some(why), _))) => return why,
            Ok(Ok((None, activity))) => last = activity,
            Ok(Err::<_, RuntimeError>(why)) => {
                tracing::warn!(why = why.with_causes(), "could not check disk-space");
            }
            Err(why) => tracing::warn!(%why, "could not check disk-space"),
        }
    }
}

fn share_stamps(shared: &Shared, shim: &Channel) {
    // If the shim has ended, the reader notices it.
    if let Err(error) = shim.try_send(&ToShim::Stamps, Some(shared.stamps.0.as_fd()))
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        tracing::error!(%error, "an instance gets no renewals of its lease");
    }
}

/// The exit status is unknown if the shim left no record.
fn exit_from(record: Option<ExitRecord>, while_away: bool) -> Exit {
    match record {
        Some(record) => Exit {
            status: record.status,
            out_of_memory: record.out_of_memory,
            out_of_disk: record.out_of_disk,
            at: Wall::from_millis(record.at_millis),
            while_away,
            by_lease: record.by_lease,
            by_shutdown: record.by_shutdown,
        },
        None => Exit { while_away, ..Exit::seen(ExitStatus::Unknown, wall_clock()) },
    }
}

fn wall_clock() -> Wall {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Wall::from_millis(since.unwrap_or_default().as_millis() as u64)
}

pub(crate) type FoundInstance = (InstanceId, Adopted, State);

/// Finds all instances in the folder of runs, and connects to the shims that still run.
pub(crate) async fn adopt_instances(
    shared: &Arc<Shared>,
) -> Result<Vec<FoundInstance>, RuntimeError> {
    let mut lookups = JoinSet::new();
    for (instance, folder) in RunFolder::all(&shared.config.runs)? {
        match Record::read(&folder) {
            // The instance was never started, and after a crash of the machine its files can be
            // incomplete.
            Ok(Some(record)) if record.stage == Stage::Prepared && record.boot != boot_id() => {
                folder.remove()?;
            }
            Ok(Some(record)) => {
                lookups.spawn(adopt_instance(Arc::clone(shared), instance, folder, record));
            }
            Ok(None) if folder.path().join("done.json").exists() => {}
            Ok(None) => folder.remove()?,
            Err(why) => {
                tracing::warn!(instance = %instance.short(), why = why.with_causes(), "removing an instance with an unreadable record");
                let cleared = folder.clone();
                let clear = spawn_blocking(move || remove_leftovers(&cleared, instance)).await;
                if clear.is_ok() {
                    folder.remove()?;
                }
            }
        }
    }
    let mut found = lookups.join_all().await;
    found.sort_by_key(|(instance, ..)| *instance);
    kill_strays(shared, &found).await;
    Ok(found)
}

/// Kills processes in control groups that belong to no running instance. They exist if a daemon
/// died before it wrote a record.
async fn kill_strays(shared: &Arc<Shared>, found: &[FoundInstance]) {
    let alive: SortedSet<String> = found
        .iter()
        .filter(|(_, adopted, _)| matches!(adopted, Adopted::Alive { .. }))
        .map(|(instance, ..)| instance.to_string())
        .collect();
    let mut groups = shared.groups.existing();
    groups.retain(|instance, _| !alive.contains(instance));
    let cleared = spawn_blocking(move || {
        for (instance, groups) in groups {
            tracing::warn!(
                instance,
                "killing processes in control groups without a running instance"
            );
            kill_all(&groups, &instance, Vec::new);
            groups.remove();
        }
    });
    if let Err(error) = cleared.await {
        tracing::error!(%error, "could not remove stray control groups");
    }
}

async fn adopt_instance(
    shared: Arc<Shared>,
    instance: InstanceId,
    folder: RunFolder,
    record: Record,
) -> FoundInstance {
    let Stage::Started { ports, address, .. } = record.stage else {
        // A held shim ends with its daemon, but may not be done yet.
        if folder.shim_spec().exists()
            && let Err(error) = spawn_blocking(move || kill_rest(&folder, instance)).await
        {
            tracing::error!(instance = %instance.short(), %error, "could not end a waiting shim");
        }
        // Its start unpacks it again: the descriptor is read only from the archives.
        return (instance, Adopted::Prepared, State::New);
    };
    if record.boot == boot_id()
        && let Some((status, channel)) = connect_to_shim(&folder, CONNECT_TIMEOUT).await
    {
        for port in ports.values() {
            shared.pool.mark_used(port.host);
        }
        shared.network.mark_used(instance, address);
        share_stamps(&shared, &channel);
        let running = Running { ports: ports.clone(), shim: None, channel };
        let adopted = Adopted::Alive { pid: status.pid, ports, address, started: status.started };
        return (instance, adopted, State::Running(Box::new(running)));
    }
    let exit_record = spawn_blocking(move || {
        let exit: Option<ExitRecord> = read_json(&folder.exit()).ok().flatten();
        if exit.is_none() {
            remove_leftovers(&folder, instance);
        }
        exit
    });
    let exit = exit_from(exit_record.await.ok().flatten(), true);
    (instance, Adopted::Ended(exit), State::Ended(exit))
}

/// Renews the leases of all instances below `runs`, from a process that is not their daemon. `stamp` is
/// the time of a contact with a quorum.
pub async fn renew_leases(runs: &Path, stamp: Time) -> Result<(), RuntimeError> {
    let mut renewals = JoinSet::new();
    for (_, folder) in RunFolder::all(runs)? {
        let renewal = ToShim::Lease(stamp.as_millis());
        renewals.spawn(async move {
            // An instance that has ended needs no lease, and a slow shim gets the next stamp.
            if let Some((_, channel)) = connect_to_shim(&folder, CONNECT_TIMEOUT).await {
                let _ = timeout(SHIM_TIMEOUT, channel.send(&renewal, None)).await;
            }
        });
    }
    renewals.join_all().await;
    Ok(())
}

/// The first message of a shim.
pub(crate) struct Status {
    pub(crate) pid: u32,
    pub(crate) started: bool,
}

/// Returns `None` if no shim listens, or if it does not answer within `limit`.
pub(crate) async fn connect_to_shim(
    folder: &RunFolder,
    limit: Duration,
) -> Option<(Status, Channel)> {
    let asking = async {
        let channel = Channel::connect(&folder.socket(), SocketKind::Stream).ok()?;
        let (message, _) = channel.receive().await.ok()?;
        match message {
            FromShim::Status { pid, started } => Some((Status { pid, started }, channel)),
            _ => None,
        }
    };
    timeout(limit, asking).await.unwrap_or_else(|_| {
        let (folder, limit_s) = (folder.path().display(), limit.as_secs());
        tracing::warn!(%folder, limit_s, "the shim of an instance did not answer in time");
        None
    })
}
