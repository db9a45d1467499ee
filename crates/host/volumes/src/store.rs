//! [`Volumes`] stores this node's copies of the cluster's volumes. It executes volume commands and
//! monitors disk usage. It does not decide which copy of a volume is authoritative, and never
//! deletes a complete copy on its own.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use conduct_api::VolumeUsage;
use conduct_io::tasks::{blocking, lock, spawn_blocking, spawn_once, supervise};
use conduct_model::previews::is_preview;
use conduct_model::runtime::{RuntimeEvent, VolumeEvent, VolumeOrder};
use conduct_model::{NodeKey, SortedMap, Volume, VolumeCopy, VolumeEpoch};
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::block::BlockDevice;
use crate::directory::{
    CopyDir, CopyRecord, FileSystemStats, check_copy_on_write_support, check_volume_size_support,
    create_data_dir, random_number,
};
use crate::disk::{remove_tree, round_for_report, tree_bytes};
use crate::drbd::Resource;
use crate::error::VolumeError;
use crate::growth;
use crate::ids::OwnerMap;
use crate::replication::{DesiredState, Evictor, Replica};
use crate::snapshot::VolumeSnapshot;
use crate::transfer::{SentFiles, receive_tree, send_tree};
use crate::wire::{Message, PassId, VolumeStream, Wire, canceled_error, protocol_error};

/// How long to wait for a volume's instances to exit before deleting the volume or running the
/// final sync of a move. The operation fails if they are still running after this time.
const INSTANCE_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of volume transfers that a node receives concurrently. Each occupies a thread.
const RECEIVERS_MAX: usize = 64;
const LOCAL_STREAM_BYTES: usize = 1 << 20;

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the share of time spent measuring a volume's disk usage. The result of a scan is cached
/// for the scan's duration multiplied by this factor.
const SCAN_INTERVAL_FACTOR: u32 = 200;

/// Disk usage percentage at which a volume is reported as full. It counts as full until usage drops
/// below `NOT_FULL_PERCENT`.
const FULL_PERCENT: u64 = 95;
const NOT_FULL_PERCENT: u64 = 90;

type Hook<T> = BoxFuture<'static, Result<T, String>>;
type OpeningStream = Hook<Box<dyn VolumeStream>>;

pub struct VolumesConfig {
    pub node: NodeKey,
    /// The state directory, which records the user IDs of each project.
    pub state: PathBuf,
    /// The directory that holds the data of all volumes on this node.
    pub volumes: PathBuf,
    /// Whether new volumes get a dedicated file system where the node supports that.
    pub copy_on_write: bool,
    pub evictor: Evictor,
    /// Restores a snapshot into an empty directory. The future must stop writing when it is dropped.
    pub restore_snapshot: Box<dyn Fn(VolumeCopy, String, PathBuf) -> Hook<()> + Send + Sync>,
    /// Opens a stream for transferring a volume to another node. That node handles the stream with
    /// [`Volumes::receive`].
    pub open_stream: Box<dyn Fn(NodeKey, VolumeCopy) -> OpeningStream + Send + Sync>,
}

/// Handle to the node's volume store. Clones share the same state.
#[derive(Clone)]
pub struct Volumes(Arc<Store>);

struct Store {
    config: VolumesConfig,
    events: mpsc::Sender<RuntimeEvent>,
    work: Mutex<SortedMap<VolumeCopy, Weak<Work>>>,
    complete: Mutex<SortedMap<VolumeCopy, CompleteCopy>>,
    receivers: Semaphore,
}

/// The operations in progress on one local volume copy. Deleting the copy cancels these operations
/// and waits for them to finish.
#[derive(Default)]
struct Work {
    orders: Mutex<Vec<VolumeOrder>>,
    cancel: CancellationToken,
    /// Lock that makes deleting a volume copy wait for other operations on it. Deletion takes the
    /// write lock, and all other operations take read locks.
    running: Arc<RwLock<()>>,
    /// Lock that serializes creating, receiving and sending this volume copy.
    transfer: tokio::sync::Mutex<()>,
    /// Locked while a copy-on-write snapshot of the copy is mounted.
    snapshot: Arc<tokio::sync::Mutex<()>>,
    /// Token that is canceled to ask running operations, such as snapshots, to stop using this
    /// volume copy. It is then replaced with a fresh token.
    recall: Mutex<CancellationToken>,
    /// Channel that sends the desired state to the volume's replication task. Only set if the
    /// volume is or was replicated.
    desired_state: OnceLock<watch::Sender<DesiredState>>,
}

#[derive(Default)]
struct CompleteCopy {
    usage: Option<Measurement>,
    /// The files sent by the previous pass of an unfinished volume transfer. The next pass only
    /// sends what has changed since.
    sent: Option<(PassId, SentFiles)>,
}

#[derive(Clone, Copy, Default)]
struct Measurement {
    used_bytes: u64,
    allocated_bytes: u64,
    is_full: bool,
    /// Time until which `used_bytes` is reused instead of rescanning the files.
    valid_until: Option<Instant>,
}

/// Guard that prevents this node's copy of a volume from being deleted while it is in use.
pub struct HeldCopy {
    dir: PathBuf,
    copy: CopyDir,
    work: Arc<Work>,
    recall: CancellationToken,
    _running: OwnedRwLockReadGuard<()>,
}

impl HeldCopy {
    /// Returns the volume's data directory on this node. A running instance can modify its contents
    /// at any time.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether [`Volumes::snapshot`] works for this copy.
    pub fn has_copy_on_write(&self) -> bool {
        BlockDevice::find_origin(&self.copy.image()).is_ok_and(|origin| origin.is_some())
    }

    /// Waits until the caller must drop this guard, because the volume is being deleted or its
    /// replication state is changing.
    pub async fn recalled(&self) {
        self.work.cancel.run_until_cancelled(self.recall.cancelled()).await;
    }
}

impl Volumes {
    /// Opens the node's volume store. Deletes partially created volume copies, and reports the
    /// complete ones.
    pub async fn open(
        config: VolumesConfig,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> io::Result<Volumes> {
        let root = config.volumes.clone();
        let copies = blocking(move || find_copies(&root)).await?;
        let complete = copies.iter().map(|copy| (copy.clone(), CompleteCopy::default()));
        let volumes = Volumes(Arc::new(Store {
            config,
            events,
            work: Mutex::default(),
            complete: Mutex::new(complete.collect()),
            receivers: Semaphore::new(RECEIVERS_MAX),
        }));

        let (replicated, copies): (Vec<_>, _) =
            copies.into_iter().partition(|copy| volumes.dir(copy).is_replicated());
        for copy in replicated {
            let replica = volumes.replica(&copy, Weak::new());
            let state = spawn_blocking(move || replica.state(None)).await.unwrap_or_default();
            volumes.report(VolumeEvent::ReplicationChanged { copy: copy.clone(), state }).await;
            volumes.set_desired_state(&copy, DesiredState::Unknown);
        }

        volumes.report(VolumeEvent::Found { copies }).await;
        let usage = supervise("volume-usage", Arc::downgrade(&volumes.0), watch_usage);

        let root = volumes.0.config.volumes.clone();
        // The task ends with the store or with the async runtime, and the thread follows it.
        std::thread::Builder::new()
            .name("volume-growth".to_owned())
            .spawn(move || growth::watch(&root, || !usage.is_finished()))?;
        Ok(volumes)
    }

    /// Executes a volume command in the background, unless an identical one is in progress. Never
    /// blocks.
    pub fn order(&self, order: VolumeOrder) {
        match order {
            VolumeOrder::Replicate { copy, order } => {
                return self.set_desired_state(&copy, DesiredState::Replicated(order));
            }
            VolumeOrder::StopReplication { copy } => {
                return self.set_desired_state(&copy, DesiredState::Unreplicated);
            }
            _ => {}
        }

        let copy = order.copy().clone();
        let mut work = self.work(order.copy());
        if lock(&work.orders).contains(&order) {
            return;
        }

        // Later orders wait for a deletion, and are not canceled by it.
        let deletion = matches!(order, VolumeOrder::Delete { .. }).then(|| {
            let earlier = std::mem::take(&mut work);
            let deleting = Arc::clone(&work.running).try_write_owned().expect("the lock is new");
            lock(&self.0.work).insert(copy.clone(), Arc::downgrade(&work));
            earlier.cancel.cancel();
            (earlier, deleting)
        });
        lock(&work.orders).push(order.clone());

        let volumes = self.clone();
        spawn_once("volume-order", async move {
            let _running = match &deletion {
                Some((earlier, _)) => {
                    drop(earlier.running.write().await);
                    None
                }
                None => Some(work.running.read().await),
            };
            let event = volumes
                .execute(order.clone(), &work)
                .await
                .unwrap_or_else(|error| VolumeEvent::Failed { copy, reason: error.to_string() });
            lock(&work.orders).retain(|other| *other != order);
            if deletion.is_some() || !work.cancel.is_cancelled() {
                volumes.report(event).await;
            }
        });
    }

    /// Sets the desired replication state of a local volume copy. A single task per copy applies
    /// the updates, so they cannot be reordered.
    fn set_desired_state(&self, copy: &VolumeCopy, desired: DesiredState) {
        let work = self.work(copy);
        let spawn_reconciler = || {
            let sender = watch::Sender::new(desired);
            let replica = self.replica(copy, Arc::downgrade(&work));
            let state =
                (Arc::new(replica), sender.subscribe(), self.0.events.clone(), Arc::clone(&work));
            supervise("volume-mirror", state, |(replica, updates, events, work)| async move {
                let _running = work.running.read().await;
                replica.reconcile(updates, events, work.cancel.clone()).await;
            });
            sender
        };

        work.desired_state.get_or_init(spawn_reconciler).send_replace(desired);
        lock(&self.0.complete).entry(copy.clone()).or_default();
    }

    fn replica(&self, copy: &VolumeCopy, work: Weak<Work>) -> Replica {
        let recall = move || {
            work.upgrade().inspect(|work| std::mem::take(&mut *lock(&work.recall)).cancel());
        };
        Replica::new(copy.clone(), self.dir(copy), &self.0.config.evictor, recall)
    }

    async fn execute(&self, order: VolumeOrder, work: &Work) -> io::Result<VolumeEvent> {
        match order {
            VolumeOrder::Create { copy, size_bytes, snapshot } => {
                let _guard = work.transfer.lock().await;
                let created = self.create(&copy, size_bytes, snapshot, &work.cancel).await;
                self.discard_on_error(created, &copy).await?;
                Ok(VolumeEvent::Complete { copy })
            }
            VolumeOrder::Send { copy, size_bytes, from, to, is_final } => {
                self.send(&copy, size_bytes, from, to, is_final, &work.cancel).await?;
                Ok(VolumeEvent::Sent { copy })
            }
            VolumeOrder::Delete { copy } => {
                let dir = self.dir(&copy);
                let replica = self.replica(&copy, Weak::new());
                blocking(move || {
                    if dir.is_replicated() {
                        replica.release()?;
                    }
                    let _lock = dir
                        .lock_file()
                        .exists()
                        .then(|| dir.lock(INSTANCE_EXIT_TIMEOUT))
                        .transpose()?;
                    dir.delete()
                })
                .await?;
                lock(&self.0.complete).remove(&copy);
                Ok(VolumeEvent::Deleted { copy })
            }
            VolumeOrder::Replicate { .. } | VolumeOrder::StopReplication { .. } => {
                unreachable!("replication orders are handled by the reconciler")
            }
        }
    }

    async fn create(
        &self,
        copy: &VolumeCopy,
        size_bytes: Option<u64>,
        snapshot: Option<String>,
        cancel: &CancellationToken,
    ) -> io::Result<()> {
        let dir = self.dir(copy);
        if !dir.exists()? {
            let new = dir.clone();
            let volumes = self.clone();
            let id = copy.clone();
            let data =
                blocking(move || new.create_incomplete(&volumes.new_record(&id, size_bytes, 0)?))
                    .await?;
            let is_empty = snapshot.is_none();
            if let Some(snapshot) = snapshot {
                let restore = self.restore(copy, &snapshot, &data);
                cancel.run_until_cancelled(restore).await.ok_or_else(canceled_error)??;
                let owners = self.owners(copy)?;
                blocking(move || owners.apply(&data)).await?;
            }
            blocking(move || dir.complete(is_empty)).await?;
        }

        lock(&self.0.complete).entry(copy.clone()).or_default();
        Ok(())
    }

    /// Restores a snapshot into an incomplete copy. A restore can fill the volume faster than it
    /// grows, so a failed attempt is repeated as long as the volume has grown during it.
    async fn restore(&self, copy: &VolumeCopy, snapshot: &str, data: &Path) -> io::Result<()> {
        loop {
            let dir = self.dir(copy).incomplete();
            let before = dir.capacity_bytes()?;
            let data = data.to_owned();
            let restore =
                (self.0.config.restore_snapshot)(copy.clone(), snapshot.to_owned(), data.clone());
            let Err(reason) = restore.await else { return Ok(()) };
            // A client sends its archives only once.
            if Volume::is_import(snapshot) {
                return Err(io::Error::other(reason));
            }

            growth::wait_until_grown(&dir).await?;
            blocking(move || {
                if dir.capacity_bytes()? <= before {
                    return Err(io::Error::other(reason));
                }
                remove_tree(&data)?;
                create_data_dir(&data)
            })
            .await?;
        }
    }

    /// Decides how a new copy is stored. This call blocks.
    fn new_record(
        &self,
        copy: &VolumeCopy,
        size_bytes: Option<u64>,
        used_bytes: u64,
    ) -> io::Result<CopyRecord> {
        let config = &self.0.config;
        let mut record = CopyRecord::new(Some(copy.clone()), size_bytes);
        if size_bytes.is_none()
            && config.copy_on_write
            && !copy.volume.name.as_str().starts_with(Volume::HOST_PREFIX)
            && (check_copy_on_write_support(&config.volumes).is_ok()
                // In a plain directory, one `fallocate` could take the whole disk.
                || is_preview(copy.volume.project.as_str()) && check_volume_size_support().is_ok())
        {
            let disk = config.volumes.ancestors().find(|path| path.exists());
            record.capacity_bytes =
                disk.map(|disk| growth::initial_bytes(disk, used_bytes)).transpose()?;
        }
        Ok(record)
    }

    /// Deletes a partially written volume copy if `result` is an error, to free disk space. A retry
    /// starts from an empty directory anyway.
    async fn discard_on_error<T>(&self, result: io::Result<T>, copy: &VolumeCopy) -> io::Result<T> {
        let dir = self.dir(copy).incomplete();
        if result.is_err()
            && let Err(error) = blocking(move || dir.remove()).await
        {
            tracing::warn!(volume = %copy.volume, %error, "could not remove an incomplete copy");
        }
        result
    }

    async fn send(
        &self,
        copy: &VolumeCopy,
        size_bytes: Option<u64>,
        from: VolumeEpoch,
        to: NodeKey,
        is_final: bool,
        cancel: &CancellationToken,
    ) -> io::Result<()> {
        let source = VolumeCopy { volume: copy.volume.clone(), epoch: from };
        let held = self.hold(&source).await?;
        let cancel = cancel.child_token();

        let transfer = async {
            let _guard = held.work.transfer.lock().await;
            let dir = self.dir(&source);
            let _lock =
                blocking(move || is_final.then(|| dir.lock(INSTANCE_EXIT_TIMEOUT)).transpose())
                    .await?;
            let mut wire = Wire::new(self.connect(to, copy.clone()).await?, cancel.clone());
            let last =
                lock(&self.0.complete).get_mut(&source).and_then(|complete| complete.sent.take());
            let usage = lock(&self.0.complete).get(&source).and_then(|complete| complete.usage);
            let used_bytes = usage.map_or(0, |usage| usage.used_bytes);
            let (after, before) = last.unzip();
            let copy = copy.clone();
            let data = held.dir.clone();
            let pass = random_number();
            let sent = blocking(move || {
                wire.send_now(&Message::Begin {
                    copy,
                    size_bytes,
                    used_bytes,
                    is_final,
                    pass,
                    after,
                })?;
                let before = match wire.receive()? {
                    Message::Ready { continues: true } => before,
                    Message::Ready { continues: false } => None,
                    Message::Done => return Ok(SentFiles::default()),
                    _ => return Err(protocol_error()),
                };
                let sent = send_tree(&mut wire, &data, before.unwrap_or_default(), is_final)?;
                matches!(wire.receive()?, Message::Done).then_some(sent).ok_or_else(protocol_error)
            })
            .await?;
            if let Some(source) = lock(&self.0.complete).get_mut(&source) {
                source.sent = (!is_final).then_some((pass, sent));
            }
            Ok(())
        };

        let cancel_on_recall = async {
            held.recalled().await;
            cancel.cancel();
            std::future::pending().await
        };
        tokio::select! { result = transfer => result, never = cancel_on_recall => never }
    }

    async fn connect(&self, node: NodeKey, copy: VolumeCopy) -> io::Result<Box<dyn VolumeStream>> {
        if node != self.0.config.node {
            return (self.0.config.open_stream)(node, copy).await.map_err(io::Error::other);
        }
        let (sender, receiver) = tokio::io::duplex(LOCAL_STREAM_BYTES);
        let volumes = self.clone();
        spawn_once("volume-copy", async move { volumes.receive(copy, Box::new(receiver)).await });
        Ok(Box::new(sender))
    }

    /// Receives the data of the volume copy `copy` from another node over `stream`. Rejects data
    /// for any other volume copy. Failures are reported to the sender.
    pub async fn receive(&self, copy: VolumeCopy, stream: Box<dyn VolumeStream>) {
        let volumes = self.clone();
        let mut wire = Wire::new(stream, CancellationToken::new());
        let permit = self.0.receivers.try_acquire();
        let is_allowed = permit.is_ok();

        let task = blocking(move || {
            let received = if is_allowed {
                volumes.receive_pass(&copy, &mut wire)
            } else {
                Err(io::Error::other("too many incoming volume transfers"))
            };
            wire.cancel = CancellationToken::new();
            let failure_message = |error: &io::Error| {
                Message::Failed(match error.kind() {
                    io::ErrorKind::StorageFull => {
                        "the files do not fit into the new size, or onto the target node's disk"
                            .to_owned()
                    }
                    _ => format!("the target node failed: {error}"),
                })
            };
            let reply_result =
                wire.send_now(&received.as_ref().map_or_else(failure_message, |()| Message::Done));
            received.and(reply_result)
        });

        if let Err(error) = task.await {
            tracing::warn!(%error, "could not receive a volume");
        }
    }

    /// Receives one pass of an incremental volume transfer, which must be for the volume copy
    /// `expected`. This call blocks.
    fn receive_pass(&self, expected: &VolumeCopy, wire: &mut Wire) -> io::Result<()> {
        let Message::Begin { copy, size_bytes, used_bytes, is_final, pass, after } =
            wire.receive()?
        else {
            return Err(protocol_error());
        };
        if copy != *expected {
            return Err(protocol_error());
        }

        let work = self.work(&copy);
        let dir = self.dir(&copy);
        let runtime = tokio::runtime::Handle::current();
        let _running = work.running.blocking_read();
        wire.cancel = work.cancel.clone();
        if !dir.exists()? {
            let _guard = wire.while_busy(|| Ok(work.transfer.blocking_lock()))?;
            // A previous transfer may have completed the copy while this one waited for the lock.
            if !dir.exists()? {
                runtime.block_on(self.report(VolumeEvent::Receiving { copy: copy.clone() }));
                let record = self.new_record(&copy, size_bytes, used_bytes)?;
                let received = self.owners(&copy).and_then(|owners| {
                    receive_into(wire, &dir, &record, &owners, after, (!is_final).then_some(pass))
                });
                runtime.block_on(self.discard_on_error(received, &copy))?;
                if !is_final {
                    return Ok(());
                }
            }
        }

        lock(&self.0.complete).entry(copy.clone()).or_default();
        runtime.block_on(self.report(VolumeEvent::Complete { copy }));
        Ok(())
    }

    /// Returns a guard that gives access to a local volume's data and prevents its deletion. Mounts
    /// the volume's dedicated file system, if it has one.
    pub async fn hold(&self, copy: &VolumeCopy) -> io::Result<HeldCopy> {
        let work = self.work(copy);
        let dir = self.dir(copy);
        let running = Arc::clone(&work.running).read_owned().await;
        if !dir.exists()? {
            if lock(&self.0.complete).contains_key(copy) {
                self.report_missing(copy.clone()).await;
            }
            return Err(io::Error::other(VolumeError::Missing(copy.clone())));
        }

        let recall = lock(&work.recall).clone();
        let dir = blocking(move || dir.data()).await?;
        Ok(HeldCopy { dir, copy: self.dir(copy), work, recall, _running: running })
    }

    /// Takes copy-on-write snapshots of several volumes at one instant.
    pub async fn snapshot(&self, held: &[&HeldCopy]) -> io::Result<Vec<VolumeSnapshot>> {
        let volumes = held.iter().map(|held| (held.copy.clone(), Arc::clone(&held.work.snapshot)));
        let volumes = volumes.collect();
        blocking(move || VolumeSnapshot::take(volumes)).await
    }

    /// Makes a replicated copy lose its disk permanently, for a failover drill.
    pub async fn fail_disk(&self, copy: VolumeCopy) -> io::Result<()> {
        let detach = move || match Resource::find(&copy)? {
            Some((resource, _)) => resource.fail_disk(),
            None => Err(io::Error::other(format!("{} is not replicated", copy.volume))),
        };
        blocking(detach).await
    }

    /// Returns whether a copy lacks a dedicated file system, and therefore copy-on-write snapshots.
    pub fn is_plain_directory(&self, copy: &VolumeCopy) -> bool {
        !self.dir(copy).has_file_system()
    }

    /// Returns the most recently measured disk usage of each volume on this node, without accessing
    /// the disk.
    pub fn usage(&self) -> Vec<VolumeUsage> {
        let usage = |(copy, complete): (&VolumeCopy, &CompleteCopy)| {
            Some(VolumeUsage {
                volume: copy.volume.to_string(),
                epoch: copy.epoch.to_string(),
                used_bytes: complete.usage?.used_bytes,
                allocated_bytes: complete.usage?.allocated_bytes,
            })
        };
        lock(&self.0.complete).iter().filter_map(usage).collect()
    }

    async fn measure(&self, copy: VolumeCopy, last: Option<Measurement>) -> io::Result<()> {
        let dir = self.dir(&copy);
        // A replica that is being created has no directory yet.
        let has_reconciler = self.work(&copy).desired_state.get().is_some();
        if has_reconciler && !dir.exists()? {
            return Ok(());
        }
        let _held = match self.hold(&copy).await {
            // Only the primary is mounted.
            Err(_) if dir.is_replicated() => {
                let allocated_bytes = blocking(move || dir.allocated_bytes()).await?;
                let usage = Measurement { allocated_bytes, ..last.unwrap_or_default() };
                lock(&self.0.complete)
                    .entry(copy)
                    .and_modify(|complete| complete.usage = Some(usage));
                return Ok(());
            }
            held => held?,
        };

        let current = blocking(move || measure(&dir, last)).await?;
        lock(&self.0.complete).entry(copy.clone()).or_default().usage = Some(current);
        // Repeated, because the node forgets the size while the volume is replicated.
        let used_bytes = round_for_report(current.used_bytes);
        if used_bytes > 0 || last.is_some_and(|last| round_for_report(last.used_bytes) > 0) {
            self.report(VolumeEvent::Measured { copy: copy.clone(), used_bytes }).await;
        }
        if current.is_full != last.is_some_and(|last| last.is_full) {
            self.report(VolumeEvent::Full { copy, is_full: current.is_full }).await;
        }
        Ok(())
    }

    pub async fn report_missing(&self, copy: VolumeCopy) {
        if lock(&self.0.complete).remove(&copy).is_some() {
            tracing::error!(volume = %copy.volume, epoch = %copy.epoch, "volume directory is missing");
        }
        self.report(VolumeEvent::Deleted { copy }).await;
    }

    async fn report(&self, event: VolumeEvent) {
        // The receiver is only dropped when the daemon exits. The next daemon rescans the disk.
        let _ = self.0.events.send(RuntimeEvent::Volume(event)).await;
    }

    fn work(&self, copy: &VolumeCopy) -> Arc<Work> {
        let mut all = lock(&self.0.work);
        all.get(copy).and_then(Weak::upgrade).unwrap_or_else(|| {
            let work = Arc::default();
            all.retain(|_, work| work.strong_count() > 0);
            all.insert(copy.clone(), Arc::downgrade(&work));
            work
        })
    }

    fn dir(&self, copy: &VolumeCopy) -> CopyDir {
        CopyDir::of(&self.0.config.volumes, copy)
    }

    fn owners(&self, copy: &VolumeCopy) -> io::Result<OwnerMap> {
        OwnerMap::of(&self.0.config.state, &copy.volume.project).map_err(io::Error::other)
    }
}

/// Returns the complete volume copies under `root`, and deletes partially created ones in the
/// background. Unreadable directories are left untouched, so that their data can be recovered
/// manually.
fn find_copies(root: &Path) -> io::Result<Vec<VolumeCopy>> {
    let mut copies = Vec::new();
    let mut incomplete = Vec::new();
    for dir in CopyDir::all(root)? {
        if let Err(error) = dir.recover() {
            tracing::warn!(dir = %dir.path().display(), %error, "could not remove an unfinished snapshot");
        }
        let found = if dir.is_incomplete() {
            dir.set_aside(random_number()).map(|renamed| incomplete.push(renamed))
        } else {
            dir.record().map(|record| {
                let matches_path = |copy: &VolumeCopy| CopyDir::of(root, copy).path() == dir.path();
                copies.extend(record.copy.filter(matches_path));
            })
        };
        if let Err(error) = found {
            tracing::error!(dir = %dir.path().display(), %error, "ignoring an invalid volume directory");
        }
    }

    // Delete in the background: it can take minutes, and running instances are waiting for their
    // leases.
    std::thread::spawn(move || {
        for error in incomplete.iter().filter_map(|dir| dir.remove().err()) {
            tracing::warn!(%error, "could not remove an incomplete copy of a volume");
        }
    });
    copies.sort();
    Ok(copies)
}

/// Receives one pass of an incremental volume transfer into a staging directory. `pass` is `None`
/// for the final pass, after which the volume is ready for use.
fn receive_into(
    wire: &mut Wire,
    dir: &CopyDir,
    record: &CopyRecord,
    owners: &OwnerMap,
    after: Option<PassId>,
    pass: Option<PassId>,
) -> io::Result<()> {
    let new = dir.incomplete();
    let last_pass = new.path().join("pass");
    let last = std::fs::read_to_string(&last_pass).ok().and_then(|text| text.parse().ok());
    let continues =
        after.is_some() && last == after && new.record()?.size_bytes == record.size_bytes;
    let data = if continues {
        std::fs::remove_file(&last_pass).and_then(|()| new.data())?
    } else {
        wire.while_busy(|| dir.create_incomplete(record))?
    };

    wire.send_now(&Message::Ready { continues })?;
    receive_tree(wire, &data, owners)?;
    wire.while_busy(|| match pass {
        None => dir.complete(false),
        Some(pass) => {
            // Sync now to keep the final pass short.
            nix::unistd::syncfs(std::fs::File::open(&data)?)?;
            std::fs::write(&last_pass, pass.to_string())
        }
    })
}

/// Periodically measures the disk usage of all volumes on this node, until the volume store is
/// dropped.
async fn watch_usage(store: Weak<Store>) {
    let mut failing = Vec::new();
    loop {
        conduct_io::tasks::next_tick(WATCH_INTERVAL).await;
        let Some(volumes) = store.upgrade().map(Volumes) else { return };
        let last = |(copy, complete): (&VolumeCopy, &CompleteCopy)| (copy.clone(), complete.usage);
        let all: Vec<_> = lock(&volumes.0.complete).iter().map(last).collect();
        let failed_before = std::mem::take(&mut failing);
        for (copy, last) in all {
            // Skip copies that are being deleted, which can take a long time.
            if volumes.work(&copy).running.try_read().is_ok()
                && let Err(error) = volumes.measure(copy.clone(), last).await
            {
                if !failed_before.contains(&copy) {
                    tracing::warn!(volume = %copy.volume, %error, "could not measure a volume");
                }
                failing.push(copy);
            }
        }
    }
}

fn measure(dir: &CopyDir, last: Option<Measurement>) -> io::Result<Measurement> {
    let data = dir.data()?;
    let started_at = Instant::now();
    let percent =
        if last.is_some_and(|last| last.is_full) { NOT_FULL_PERCENT } else { FULL_PERCENT };
    let is_full = |used: u64, total: u64| total > 0 && used.saturating_mul(100) / total >= percent;
    let disk = if dir.has_file_system() { dir.stats() } else { FileSystemStats::of(&data) }?;
    let is_disk_full = is_full(disk.used_bytes, disk.used_bytes + disk.free_bytes)
        || is_full(disk.inodes.saturating_sub(disk.free_inodes), disk.inodes);

    let (used_bytes, valid_until) = match last {
        _ if dir.has_file_system() => (disk.used_bytes, None),
        Some(last) if Some(started_at) < last.valid_until => (last.used_bytes, last.valid_until),
        _ => (tree_bytes(&data)?, Some(started_at + started_at.elapsed() * SCAN_INTERVAL_FACTOR)),
    };
    let size_bytes = dir.record()?.size_bytes;
    let is_at_size_limit =
        size_bytes.is_some_and(|limit| !dir.has_file_system() && is_full(used_bytes, limit));
    let allocated_bytes = dir.allocated_bytes()?.max(used_bytes);
    let is_full = is_disk_full || is_at_size_limit;
    Ok(Measurement { used_bytes, allocated_bytes, is_full, valid_until })
}
