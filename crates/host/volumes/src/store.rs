//! The store of volumes on this node's disk, [`Volumes`]. It carries out the orders of the node, and
//! watches how full the copies are. Which copy counts is decided elsewhere: the store deletes a
//! complete copy only by an order.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use conduct_api::VolumeUsage;
use conduct_io::tasks::{lock, spawn_blocking, spawn_once, supervise};
use conduct_model::runtime::{RuntimeEvent, VolumeEvent, VolumeOrder};
use conduct_model::{NodeKey, SortedMap, VolumeCopy, VolumeEpoch};
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::disk::{map_owners, tree_bytes};
use crate::error::VolumeError;
use crate::folder::{CopyFolder, CopyRecord, Space, blocking, random_number};
use crate::ids::OwnerMap;
use crate::mirror::{Evictor, Replica, Wish};
use crate::transfer::{SentFiles, receive_tree, send_tree};
use crate::wire::{Message, PassId, VolumeStream, Wire, cancelled, unexpected};

/// Time for an instance to end, before a final pass or a deletion fails.
const END_TIME_MAX: Duration = Duration::from_secs(20);

/// Copies that are received at the same time. Each takes a thread.
const RECEIVERS_MAX: usize = 64;
const OWN_STREAM_BYTES: usize = 1 << 20;

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Adding up the files of a copy takes at most one part in so many of the time.
const MEASURING_SHARE: u32 = 200;

/// A copy is full from the first percentage on, until it is below the second.
const FULL_PERCENT: u64 = 95;
const ROOM_PERCENT: u64 = 90;

type Hook<T> = BoxFuture<'static, Result<T, String>>;
type OpeningStream = Hook<Box<dyn VolumeStream>>;

pub struct VolumesConfig {
    pub node: NodeKey,
    /// The state directory, which records the user IDs of each project.
    pub state: PathBuf,
    /// The directory that holds all copies.
    pub volumes: PathBuf,
    pub evictor: Evictor,
    /// Restores a snapshot into an empty directory. The future must stop writing when it is dropped.
    pub restore_snapshot: Box<dyn Fn(VolumeCopy, String, PathBuf) -> Hook<()> + Send + Sync>,
    /// Opens a stream that another node passes to [`Volumes::receive`].
    pub open_stream: Box<dyn Fn(NodeKey, VolumeCopy) -> OpeningStream + Send + Sync>,
}

/// Clones share the same state.
#[derive(Clone)]
pub struct Volumes(Arc<Store>);

struct Store {
    config: VolumesConfig,
    events: mpsc::Sender<RuntimeEvent>,
    work: Mutex<SortedMap<VolumeCopy, Weak<Work>>>,
    complete: Mutex<SortedMap<VolumeCopy, CompleteCopy>>,
    receivers: Semaphore,
}

/// All that is being done with one copy. A `Delete` cancels it, and waits for its end.
#[derive(Default)]
struct Work {
    orders: Mutex<Vec<VolumeOrder>>,
    cancel: CancellationToken,
    /// A `Delete` writes, all others read.
    running: Arc<RwLock<()>>,
    /// Held while the copy is created, received or sent.
    transfer: tokio::sync::Mutex<()>,
    /// Tells those who hold the copy to let go. It is replaced then.
    recall: Mutex<CancellationToken>,
    /// For the task that follows them, if the copy is or was mirrored.
    wishes: OnceLock<watch::Sender<Wish>>,
}

#[derive(Default)]
struct CompleteCopy {
    usage: Option<Measurement>,
    /// The last pass that was sent from it, unless that was the final one.
    sent: Option<(PassId, SentFiles)>,
}

#[derive(Clone, Copy)]
struct Measurement {
    used_bytes: u64,
    is_full: bool,
    /// Until then the files are not added up again.
    valid_until: Instant,
}

/// A complete copy that is not deleted while this exists.
pub struct HeldCopy {
    folder: PathBuf,
    work: Arc<Work>,
    recall: CancellationToken,
    _running: OwnedRwLockReadGuard<()>,
}

impl HeldCopy {
    /// What instances see. One that runs can change it at any time.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns when a deletion, or a change to a mirror, waits for this to be dropped.
    pub async fn recalled(&self) {
        self.work.cancel.run_until_cancelled(self.recall.cancelled()).await;
    }
}

impl Volumes {
    /// Deletes incomplete copies, and reports the complete ones.
    pub async fn open(
        config: VolumesConfig,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> io::Result<Volumes> {
        let top = config.volumes.clone();
        let copies = blocking(move || find_copies(&top)).await?;
        let complete = copies.iter().map(|copy| (copy.clone(), CompleteCopy::default()));
        let volumes = Volumes(Arc::new(Store {
            config,
            events,
            work: Mutex::default(),
            complete: Mutex::new(complete.collect()),
            receivers: Semaphore::new(RECEIVERS_MAX),
        }));
        let (mirrored, copies): (Vec<_>, _) =
            copies.into_iter().partition(|it| volumes.folder(it).is_mirrored());
        for copy in mirrored {
            let replica = volumes.replica(&copy, Weak::new());
            let state = spawn_blocking(move || replica.state(None)).await.unwrap_or_default();
            volumes.report(VolumeEvent::Mirrored { copy: copy.clone(), state }).await;
            volumes.wish(&copy, Wish::Unknown);
        }
        volumes.report(VolumeEvent::Found { copies }).await;
        supervise("volume-usage", Arc::downgrade(&volumes.0), watch_usage);
        Ok(volumes)
    }

    /// Never blocks.
    pub fn order(&self, order: VolumeOrder) {
        match order {
            VolumeOrder::Mirror { copy, order } => return self.wish(&copy, Wish::Mirrored(order)),
            VolumeOrder::Unmirror { copy } => return self.wish(&copy, Wish::Plain),
            _ => {}
        }
        let (copy, mut work) = (order.copy().clone(), self.work(order.copy()));
        if lock(&work.orders).contains(&order) {
            return;
        }
        // Later orders wait for a deletion, and are not cancelled by it.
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
            let answer = volumes
                .carry_out(order.clone(), &work)
                .await
                .unwrap_or_else(|error| VolumeEvent::Failed { copy, why: error.to_string() });
            lock(&work.orders).retain(|other| *other != order);
            if deletion.is_some() || !work.cancel.is_cancelled() {
                volumes.report(answer).await;
            }
        });
    }

    /// One task follows all wishes for a copy, so a later one is never overtaken.
    fn wish(&self, copy: &VolumeCopy, wish: Wish) {
        let work = self.work(copy);
        let begin = || {
            let (wishes, replica) =
                (watch::Sender::new(wish), self.replica(copy, Arc::downgrade(&work)));
            let state =
                (Arc::new(replica), wishes.subscribe(), self.0.events.clone(), Arc::clone(&work));
            supervise("volume-mirror", state, |(replica, wishes, events, work)| async move {
                let _running = work.running.read().await;
                replica.follow(wishes, events, work.cancel.clone()).await;
            });
            wishes
        };
        work.wishes.get_or_init(begin).send_replace(wish);
        lock(&self.0.complete).entry(copy.clone()).or_default();
    }

    fn replica(&self, copy: &VolumeCopy, work: Weak<Work>) -> Replica {
        let recall = move || {
            work.upgrade().inspect(|it| std::mem::take(&mut *lock(&it.recall)).cancel());
        };
        Replica::new(copy.clone(), self.folder(copy), &self.0.config.evictor, recall)
    }

    async fn carry_out(&self, order: VolumeOrder, work: &Work) -> io::Result<VolumeEvent> {
        match order {
            VolumeOrder::Create { copy, size_bytes, snapshot } => {
                let _only_one = work.transfer.lock().await;
                let created = self.create(&copy, size_bytes, snapshot, &work.cancel).await;
                self.discard_after(created, &copy).await?;
                Ok(VolumeEvent::Complete { copy })
            }
            VolumeOrder::Send { copy, size_bytes, from, to, is_final } => {
                self.send(&copy, size_bytes, (from, to), is_final, &work.cancel).await?;
                Ok(VolumeEvent::Sent { copy })
            }
            VolumeOrder::Delete { copy } => {
                let (folder, replica) = (self.folder(&copy), self.replica(&copy, Weak::new()));
                blocking(move || {
                    if folder.is_mirrored() {
                        replica.release()?;
                    }
                    let _lock = folder
                        .lock_file()
                        .exists()
                        .then(|| folder.lock(END_TIME_MAX))
                        .transpose()?;
                    folder.delete()
                })
                .await?;
                lock(&self.0.complete).remove(&copy);
                Ok(VolumeEvent::Deleted { copy })
            }
            VolumeOrder::Mirror { .. } | VolumeOrder::Unmirror { .. } => {
                unreachable!("they become wishes")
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
        let folder = self.folder(copy);
        if !folder.exists()? {
            let (new, record) =
                (folder.clone(), CopyRecord { copy: Some(copy.clone()), size_bytes });
            let data = blocking(move || new.begin(&record)).await?;
            let is_empty = snapshot.is_none();
            if let Some(snapshot) = snapshot {
                let restore =
                    (self.0.config.restore_snapshot)(copy.clone(), snapshot, data.clone());
                let restored = cancel.run_until_cancelled(restore).await.ok_or_else(cancelled)?;
                restored.map_err(io::Error::other)?;
                let owners = self.owners(copy)?;
                blocking(move || map_owners(&data, |id| owners.map(id))).await?;
            }
            blocking(move || folder.complete(is_empty)).await?;
        }
        lock(&self.0.complete).entry(copy.clone()).or_default();
        Ok(())
    }

    /// Frees the disk after a failure. Another try begins with an empty folder anyway.
    async fn discard_after<T>(&self, result: io::Result<T>, copy: &VolumeCopy) -> io::Result<T> {
        let folder = self.folder(copy).incomplete();
        if result.is_err()
            && let Err(error) = blocking(move || folder.remove()).await
        {
            tracing::warn!(volume = %copy.volume, %error, "could not remove an incomplete copy");
        }
        result
    }

    async fn send(
        &self,
        copy: &VolumeCopy,
        size_bytes: Option<u64>,
        (from, to): (VolumeEpoch, NodeKey),
        is_final: bool,
        cancel: &CancellationToken,
    ) -> io::Result<()> {
        let source = VolumeCopy { volume: copy.volume.clone(), epoch: from };
        let held = self.hold(&source).await?;
        let cancel = cancel.child_token();
        let passing = async {
            let _only_one = held.work.transfer.lock().await;
            let folder = self.folder(&source);
            let _lock =
                blocking(move || is_final.then(|| folder.lock(END_TIME_MAX)).transpose()).await?;
            let mut wire = Wire::new(self.connect(to, copy.clone()).await?, cancel.clone());
            let last = lock(&self.0.complete).get_mut(&source).and_then(|it| it.sent.take());
            let (after, before) = last.unzip();
            let (copy, data, pass) = (copy.clone(), held.folder.clone(), random_number());
            let sent = blocking(move || {
                wire.send_now(&Message::Begin { copy, size_bytes, is_final, pass, after })?;
                let before = match wire.receive()? {
                    Message::Ready { continues } => before.filter(|_| continues),
                    Message::Done => return Ok(SentFiles::default()),
                    _ => return Err(unexpected()),
                };
                let sent = send_tree(&mut wire, &data, before.unwrap_or_default(), is_final)?;
                matches!(wire.receive()?, Message::Done).then_some(sent).ok_or_else(unexpected)
            })
            .await?;
            if let Some(source) = lock(&self.0.complete).get_mut(&source) {
                source.sent = (!is_final).then_some((pass, sent));
            }
            Ok(())
        };
        let cancelling = async {
            held.recalled().await;
            cancel.cancel();
            std::future::pending().await
        };
        tokio::select! { passed = passing => passed, never = cancelling => never }
    }

    async fn connect(&self, node: NodeKey, copy: VolumeCopy) -> io::Result<Box<dyn VolumeStream>> {
        if node != self.0.config.node {
            return (self.0.config.open_stream)(node, copy).await.map_err(io::Error::other);
        }
        let ((near, far), volumes) = (tokio::io::duplex(OWN_STREAM_BYTES), self.clone());
        spawn_once("volume-copy", async move { volumes.receive(copy, Box::new(far)).await });
        Ok(Box::new(near))
    }

    /// Serves a stream that the store of another node has opened for this copy, and for no other.
    /// The sender learns of failures.
    pub async fn receive(&self, copy: VolumeCopy, stream: Box<dyn VolumeStream>) {
        let (volumes, mut wire) = (self.clone(), Wire::new(stream, CancellationToken::new()));
        let permit = self.0.receivers.try_acquire();
        let is_allowed = permit.is_ok();
        let answered = blocking(move || {
            let received = match is_allowed {
                true => volumes.receive_pass(&copy, &mut wire),
                false => Err(io::Error::other("it receives too many volumes at once")),
            };
            wire.cancel = CancellationToken::new();
            let why = |error: &io::Error| {
                Message::Failed(match error.kind() {
                    io::ErrorKind::StorageFull => {
                        "the files do not fit into the new size, or onto the disk of the target"
                            .to_owned()
                    }
                    _ => format!("the target node failed: {error}"),
                })
            };
            let answered = wire.send_now(&received.as_ref().map_or_else(why, |()| Message::Done));
            received.and(answered)
        });
        if let Err(error) = answered.await {
            tracing::warn!(%error, "could not receive a volume");
        }
    }

    /// Blocks.
    fn receive_pass(&self, expected: &VolumeCopy, wire: &mut Wire) -> io::Result<()> {
        let Message::Begin { copy, size_bytes, is_final, pass, after } = wire.receive()? else {
            return Err(unexpected());
        };
        if copy != *expected {
            return Err(unexpected());
        }
        let (work, folder) = (self.work(&copy), self.folder(&copy));
        let runtime = tokio::runtime::Handle::current();
        let _running = work.running.blocking_read();
        wire.cancel = work.cancel.clone();
        if !folder.exists()? {
            let _only_one = wire.while_busy(|| Ok(work.transfer.blocking_lock()))?;
            // The stream before this one may have completed it.
            if !folder.exists()? {
                runtime.block_on(self.report(VolumeEvent::Receiving { copy: copy.clone() }));
                let record = CopyRecord { copy: Some(copy.clone()), size_bytes };
                let received = self.owners(&copy).and_then(|owners| {
                    receive_into(
                        wire,
                        &folder,
                        &record,
                        &owners,
                        after,
                        (!is_final).then_some(pass),
                    )
                });
                runtime.block_on(self.discard_after(received, &copy))?;
                if !is_final {
                    return Ok(());
                }
            }
        }
        lock(&self.0.complete).entry(copy.clone()).or_default();
        runtime.block_on(self.report(VolumeEvent::Complete { copy }));
        Ok(())
    }

    /// The folder of a complete copy, mounted if it has a file system of its own.
    pub async fn hold(&self, copy: &VolumeCopy) -> io::Result<HeldCopy> {
        let (work, folder) = (self.work(copy), self.folder(copy));
        let running = Arc::clone(&work.running).read_owned().await;
        if !folder.exists()? {
            if lock(&self.0.complete).contains_key(copy) {
                self.report_missing(copy.clone()).await;
            }
            return Err(io::Error::other(VolumeError::Missing(copy.clone())));
        }
        let recall = lock(&work.recall).clone();
        let folder = blocking(move || folder.data()).await?;
        Ok(HeldCopy { folder, work, recall, _running: running })
    }

    /// What was measured last. It costs nothing.
    pub fn usage(&self) -> Vec<VolumeUsage> {
        let usage = |(copy, complete): (&VolumeCopy, &CompleteCopy)| {
            Some(VolumeUsage {
                volume: copy.volume.to_string(),
                epoch: copy.epoch.to_string(),
                used_bytes: complete.usage?.used_bytes,
            })
        };
        lock(&self.0.complete).iter().filter_map(usage).collect()
    }

    async fn measure(&self, copy: VolumeCopy, last: Option<Measurement>) -> io::Result<()> {
        let folder = self.folder(&copy);
        // A mirror that is being created has no folder yet.
        let is_followed = self.work(&copy).wishes.get().is_some();
        if is_followed && !folder.exists()? {
            return Ok(());
        }
        let _held = match self.hold(&copy).await {
            // Only the primary is mounted.
            Err(_) if folder.is_mirrored() => return Ok(()),
            held => held?,
        };
        let now = blocking(move || measure(&folder, last)).await?;
        lock(&self.0.complete).entry(copy.clone()).or_default().usage = Some(now);
        if now.is_full != last.is_some_and(|it| it.is_full) {
            self.report(VolumeEvent::Full { copy, is_full: now.is_full }).await;
        }
        Ok(())
    }

    pub async fn report_missing(&self, copy: VolumeCopy) {
        if lock(&self.0.complete).remove(&copy).is_some() {
            tracing::error!(volume = %copy.volume, epoch = %copy.epoch, "the folder of a volume is gone");
        }
        self.report(VolumeEvent::Deleted { copy }).await;
    }

    async fn report(&self, event: VolumeEvent) {
        // The receiver is gone when the daemon ends. The next daemon looks at the disk.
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

    fn folder(&self, copy: &VolumeCopy) -> CopyFolder {
        CopyFolder::of(&self.0.config.volumes, copy)
    }

    fn owners(&self, copy: &VolumeCopy) -> io::Result<OwnerMap> {
        OwnerMap::of(&self.0.config.state, &copy.volume.system).map_err(io::Error::other)
    }
}

/// A folder that cannot be read is left alone: a person may still save its data.
fn find_copies(top: &Path) -> io::Result<Vec<VolumeCopy>> {
    let (mut copies, mut incomplete) = (Vec::new(), Vec::new());
    for folder in CopyFolder::all(top)? {
        let found = match folder.is_incomplete() {
            true => folder.set_aside(random_number()).map(|it| incomplete.push(it)),
            false => folder.record().map(|record| {
                let is_here = |it: &VolumeCopy| CopyFolder::of(top, it).path() == folder.path();
                copies.extend(record.copy.filter(is_here));
            }),
        };
        if let Err(error) = found {
            tracing::error!(folder = %folder.path().display(), %error, "ignoring a folder among the volumes");
        }
    }
    // This can take minutes, and running instances wait for their leases.
    std::thread::spawn(move || {
        for error in incomplete.iter().filter_map(|folder| folder.remove().err()) {
            tracing::warn!(%error, "could not remove an incomplete copy of a volume");
        }
    });
    copies.sort();
    Ok(copies)
}

/// Receives one pass. `pass` is `None` for the final one, which completes the folder.
fn receive_into(
    wire: &mut Wire,
    folder: &CopyFolder,
    record: &CopyRecord,
    owners: &OwnerMap,
    after: Option<PassId>,
    pass: Option<PassId>,
) -> io::Result<()> {
    let new = folder.incomplete();
    let last_pass = new.path().join("pass");
    let last = std::fs::read_to_string(&last_pass).ok().and_then(|text| text.parse().ok());
    let continues =
        after.is_some() && last == after && new.record()?.size_bytes == record.size_bytes;
    let data = match continues {
        true => std::fs::remove_file(&last_pass).and_then(|()| new.data())?,
        false => wire.while_busy(|| folder.begin(record))?,
    };
    wire.send_now(&Message::Ready { continues })?;
    receive_tree(wire, &data, owners)?;
    wire.while_busy(|| match pass {
        None => folder.complete(false),
        Some(pass) => {
            // Otherwise the final pass would have to wait for this.
            nix::unistd::syncfs(std::fs::File::open(&data)?)?;
            std::fs::write(&last_pass, pass.to_string())
        }
    })
}

/// Runs as long as the store exists.
async fn watch_usage(store: Weak<Store>) {
    let mut failing = Vec::new();
    loop {
        conduct_io::tasks::next_tick(WATCH_INTERVAL).await;
        let Some(volumes) = store.upgrade().map(Volumes) else { return };
        let last = |(copy, it): (&VolumeCopy, &CompleteCopy)| (copy.clone(), it.usage);
        let all: Vec<_> = lock(&volumes.0.complete).iter().map(last).collect();
        let failed_before = std::mem::take(&mut failing);
        for (copy, last) in all {
            // A deletion can take long.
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

fn measure(folder: &CopyFolder, last: Option<Measurement>) -> io::Result<Measurement> {
    let (data, started_at) = (folder.data()?, Instant::now());
    let percent = if last.is_some_and(|it| it.is_full) { ROOM_PERCENT } else { FULL_PERCENT };
    let is_full = |used: u64, all: u64| all > 0 && used.saturating_mul(100) / all >= percent;
    let disk = Space::of(&data)?;
    let is_disk_full = is_full(disk.used_bytes, disk.used_bytes + disk.free_bytes)
        || is_full(disk.inodes.saturating_sub(disk.free_inodes), disk.inodes);
    let (used_bytes, valid_until) = match last {
        _ if folder.has_file_system() => (disk.used_bytes, started_at),
        Some(last) if started_at < last.valid_until => (last.used_bytes, last.valid_until),
        _ => (tree_bytes(&data)?, started_at + started_at.elapsed() * MEASURING_SHARE),
    };
    let size_bytes = folder.record()?.size_bytes.filter(|_| !folder.has_file_system());
    let is_own_size_used = size_bytes.is_some_and(|it| is_full(used_bytes, it));
    Ok(Measurement { used_bytes, is_full: is_disk_full || is_own_size_used, valid_until })
}
