//! One copy of a mirrored volume on this node, [`Replica`]. It looks at its device, takes the step that
//! [`MirrorOrder::next_step`] names, and reports what it sees. The device goes on while the daemon is away.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant, SystemTime};

use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::VolumeCopy;
use conduct_model::runtime::{
    Device, Disk, MirrorOrder, MirrorState, MirrorStep, Peer, RuntimeEvent, Standing, VolumeEvent,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::drbd::{
    Generation, Origin, Resource, Status, detach_loop_devices, image_bytes, loop_devices,
    metadata_bytes, write_metadata,
};
use crate::folder::{
    CopyFolder, CopyLock, CopyRecord, LOCK_TIME_MAX, blocking, reserve, run, sync,
};

/// How often the device is looked at: while something is about to happen, and otherwise.
const SHORT_PAUSE: Duration = Duration::from_millis(25);
const LONG_PAUSE: Duration = Duration::from_millis(250);
/// A step that has failed is tried again at this rate, and progress is reported at it.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the kernel may take to let go of a file system that was unmounted.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(20);

/// A disk that completes no request for so long hangs. This is longer than DRBD waits for a slow replica, so
/// a load that overwhelms both disks causes no failover.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

const COMPARISON_INTERVAL: Duration = Duration::from_hours(7 * 24);

/// What the node has last ordered for a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Wish {
    #[default]
    Unknown,
    Mirrored(MirrorOrder),
    Plain,
}

/// Kills the instances that hold the given lock file, without waiting for them to exit.
pub type Evictor = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

pub(crate) struct Replica {
    copy: VolumeCopy,
    folder: CopyFolder,
    evictor: Evictor,
    /// Makes snapshots and transfers let go of the copy.
    recall: Box<dyn Fn() + Send + Sync>,
    kernel: Mutex<Option<Kernel>>,
    /// Keeps instances out. A step that waits for held writes shares it with the one that ends the wait.
    lock: Mutex<Weak<CopyLock>>,
    /// The failure mark, which a failed disk may be unable to store.
    has_failed: AtomicBool,
}

/// What the kernel has of a copy.
#[derive(Clone)]
struct Kernel {
    resource: Option<Arc<Resource>>,
    link: Option<u64>,
    has_had_disk: bool,
}

/// A step that has failed, and when.
struct Problem {
    step: Option<MirrorStep>,
    why: Arc<str>,
    at: Instant,
}

impl Replica {
    pub(crate) fn new(
        copy: VolumeCopy,
        folder: CopyFolder,
        evictor: &Evictor,
        recall: impl Fn() + Send + Sync + 'static,
    ) -> Replica {
        let (kernel, lock, has_failed) = Default::default();
        Replica {
            copy,
            folder,
            evictor: Arc::clone(evictor),
            recall: Box::new(recall),
            kernel,
            lock,
            has_failed,
        }
    }

    /// Returns when `cancel` says so, and no step is under way.
    pub(crate) async fn follow(
        self: Arc<Self>,
        mut wishes: watch::Receiver<Wish>,
        events: mpsc::Sender<RuntimeEvent>,
        cancel: CancellationToken,
    ) {
        let mut follower =
            Follower { replica: self, slow: None, problem: None, reported: None, progress: None };
        while !cancel.is_cancelled() {
            let last = follower.reported.as_ref().map(|(state, _)| state.clone());
            if wishes.has_changed().unwrap_or(true) {
                follower.reported = None;
            }
            let wish = *wishes.borrow_and_update();
            let (event, pause) = follower.turn_or_report_stall(wish, last, &events).await;
            if let Some(event) = event
                && events.send(RuntimeEvent::Volume(event)).await.is_err()
            {
                return;
            }
            let mut next = wishes.clone();
            cancel.run_until_cancelled(timeout(pause, next.changed())).await;
        }
        if let Some((_, slow)) = follower.slow {
            // The release ends what the step waits for. The deletion tries both again, and reports.
            let _ = blocking(move || follower.replica.release()).await;
            let _ = slow.await;
        }
    }

    /// What is known of the copy without a change to it.
    pub(crate) fn state(&self, order: Option<MirrorOrder>) -> MirrorState {
        let (device, problem) = match self.look() {
            Ok((device, _)) => (device, None),
            Err(why) => (self.unusable(), Some(why.to_string().into())),
        };
        MirrorState { order, device, problem, is_full: false }
    }

    /// The device of a copy that cannot be looked at. No step may follow from it.
    fn unusable(&self) -> Device {
        let mut device = Device { disk: Disk::Unverified, ..Device::default() };
        if self.has_failed() || self.apply_metadata(&mut device, false).is_err() {
            device.disk = Disk::Failed;
        }
        device
    }

    fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed) || self.folder.failure_mark().exists()
    }

    fn mark_failed(&self) {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            // The report must not wait for this disk. Without the mark, the copy is unverified after a reboot.
            let mark = self.folder.failure_mark();
            std::thread::spawn(move || fs::write(&mark, "").and_then(|()| sync(&mark)));
        }
    }

    fn generation(&self) -> io::Result<Generation> {
        Generation::read(&self.folder.mirror_metadata())
    }

    /// Adds what the kernel's status does not tell.
    fn apply_metadata(&self, device: &mut Device, is_attached: bool) -> io::Result<()> {
        let generation = self.generation()?;
        device.has_newer_data = !device.is_primary && generation.has_newer_data();
        if !is_attached || device.disk == Disk::Unverified {
            device.disk = generation.disk();
        }
        if !is_attached && self.has_lost_resync(&generation)? {
            device.disk = Disk::Incomplete;
        } else if is_attached
            && device.disk != Disk::Incomplete
            && self.has_unflushed_resync(&generation)?
        {
            device.disk = Disk::Unflushed;
        }
        Ok(())
    }

    /// DRBD marks a resynced block as done while it is still in the page cache of the image.
    fn has_unflushed_resync(&self, generation: &Generation) -> io::Result<bool> {
        let flushed = match fs::read(self.folder.flush_mark()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            flushed => flushed?,
        };
        Ok(generation.disk() == Disk::Incomplete
            || flushed != generation.history_uuid.to_be_bytes())
    }

    /// For a copy that is not attached. Newer data is kept: the fsync that committed it flushed the whole image.
    fn has_lost_resync(&self, generation: &Generation) -> io::Result<bool> {
        Ok(self.has_unflushed_resync(generation)? && !generation.has_newer_data())
    }

    fn flush(&self) -> io::Result<()> {
        let finished = self.generation()?.history_uuid;
        // A second fsync would succeed, although the kernel has dropped the blocks.
        File::open(self.folder.image())?.sync_all().inspect_err(|_| self.mark_failed())?;

        let mark = self.folder.flush_mark();
        if mark.try_exists()? {
            // In place, which also works on a full disk.
            File::options().write(true).open(&mark)?.write_all(&finished.to_be_bytes())?;
            return sync(&mark);
        }
        let new = mark.with_extension("new");
        fs::write(&new, finished.to_be_bytes())?;
        sync(&new)?;
        fs::rename(new, mark)?;
        sync(self.folder.path())
    }

    fn remove_files(&self, files: &[PathBuf]) -> io::Result<()> {
        for file in files {
            if file.try_exists()? {
                fs::remove_file(file)?;
            }
        }
        sync(self.folder.path())
    }

    fn kernel(&self) -> io::Result<Kernel> {
        let mut known = lock(&self.kernel);
        if let Some(kernel) = &*known {
            return Ok(kernel.clone());
        }
        let (resource, link) = Resource::find(&self.copy)?.unzip();
        let kernel =
            Kernel { resource: resource.map(Arc::new), link: link.flatten(), has_had_disk: false };
        Ok(known.insert(kernel).clone())
    }

    fn change_kernel(&self, change: impl FnOnce(&mut Kernel)) {
        lock(&self.kernel).as_mut().map(change);
    }

    fn resource(&self) -> io::Result<Arc<Resource>> {
        self.kernel()?.resource.ok_or_else(|| io::Error::other("DRBD does not have the copy"))
    }

    /// The status is `None` until the kernel has the copy.
    fn look(&self) -> io::Result<(Device, Option<Status>)> {
        let (kernel, started_at) = (self.kernel()?, Instant::now());
        let status = loop {
            match kernel.resource.as_ref().map(|it| it.status()).transpose()?.flatten() {
                Some(it) if it.is_changing && started_at.elapsed() < RELEASE_TIME_MAX => {
                    std::thread::sleep(SHORT_PAUSE);
                }
                status => break status,
            }
        };
        let mut device = status.map(|it| it.device).unwrap_or_default();
        if device.disk == Disk::Failed || status.is_none() && kernel.has_had_disk {
            self.mark_failed();
        }
        if self.has_failed() {
            device.disk = Disk::Failed;
        } else {
            self.apply_metadata(&mut device, status.is_some())?;
        }
        self.change_kernel(|it| it.has_had_disk |= status.is_some());
        // No order has the link 0, so one that is not known is ended.
        device.link = status.filter(|it| it.is_linked).map(|_| kernel.link.unwrap_or(0));
        device.is_mounted = self.folder.is_mounted()?;
        if device.disk != Disk::Failed {
            device.reserved_bytes = self.folder.image().metadata()?.len();
            device.size_bytes = self.folder.record()?.size_bytes.unwrap_or(0);
        }
        Ok((device, status))
    }

    fn create_blank(&self, order: MirrorOrder) -> io::Result<()> {
        let record =
            CopyRecord { copy: Some(self.copy.clone()), size_bytes: Some(order.size_bytes) };
        let create = || {
            let new = self.folder.begin_blank(&record)?;
            write_metadata(
                &new.image(),
                &new.mirror_metadata(),
                Origin::Blank { seed: order.seed },
            )?;
            self.folder.publish()
        };
        create().or_else(|why| self.folder.incomplete().remove().and(Err(why)))
    }

    /// Makes a plain copy the primary of a new pair.
    fn convert(&self, order: MirrorOrder) -> io::Result<()> {
        if !self.folder.has_file_system() {
            return Err(io::Error::other(
                "it was created without a file system of its own; set copies: 1, run conduct volume \
                 move, and set copies: 2 again",
            ));
        }
        let _lock = self.folder.lock(LOCK_TIME_MAX)?;
        (self.recall)();
        self.folder.keep_unmounted(|| {
            let (image, metadata) = (self.folder.image(), self.folder.mirror_metadata());
            wait_until_closed(&image)?;
            write_metadata(&image, &metadata, Origin::Whole { seed: order.seed })
        })
    }

    fn attach(&self) -> io::Result<()> {
        let resource = Arc::new(Resource::create(&self.copy)?);
        self.change_kernel(|it| it.resource = Some(Arc::clone(&resource)));
        let (image, metadata) = (self.folder.image(), self.folder.mirror_metadata());
        if self.has_lost_resync(&self.generation()?)? {
            tracing::warn!(volume = %self.copy.volume, "resync was interrupted, repeating it in full");
            write_metadata(&image, &metadata, Origin::Blank { seed: None })?;
        }
        resource.attach(&image, &metadata)
    }

    fn take(&self, order: MirrorOrder, step: MirrorStep) -> io::Result<()> {
        tracing::debug!(volume = %self.copy.volume, ?step, "changing a mirrored copy");
        let resource = self.resource()?;
        match step {
            MirrorStep::Disconnect => resource.disconnect(),
            MirrorStep::Connect => {
                if !order.is_primary && !self.folder.flush_mark().try_exists()? {
                    self.flush()?;
                }
                self.change_kernel(|it| it.link = Some(order.link));
                resource.connect(order.link, !order.is_primary)
            }
            MirrorStep::Promote { is_alone } => {
                // Only a replica is the target of a resync.
                self.remove_files(&[self.folder.flush_mark()])?;
                resource.promote(is_alone)
            }
            MirrorStep::Flush => self.flush(),
            MirrorStep::Resume => resource.resume(),
            MirrorStep::Mount => self.folder.mount(&resource.device_file(), ""),
            MirrorStep::Evict => {
                let _lock = self.evict()?;
                resource.resume()?;
                self.folder.unmount_everywhere()
            }
            MirrorStep::Unmount => {
                let _lock = self.evict()?;
                // The mount is gone at once, and the owner takes that for the end of all writes.
                if let Err(error) = self.folder.sync_file_system() {
                    tracing::warn!(volume = %self.copy.volume, %error, "could not write out a volume");
                }
                self.folder.unmount_everywhere()
            }
            MirrorStep::Demote => resource.demote(),
            MirrorStep::Reserve => {
                let (image, metadata) = (self.folder.image(), self.folder.mirror_metadata());
                let size = image_bytes(order.size_bytes);
                resource.adjust_activity_log(size)?;
                for (path, bytes) in [(metadata, metadata_bytes(size)), (image, size)] {
                    let file = File::options().write(true).open(&path)?;
                    reserve(&file, bytes)?;
                    file.sync_all()?;
                    for device in loop_devices(&path)? {
                        run("losetup", "--set-capacity", &[&device])?;
                    }
                }
                Ok(())
            }
            MirrorStep::Grow => {
                resource.grow()?;
                // This fails until the other node has reserved as much.
                let size = PathBuf::from(format!("{}K", order.size_bytes >> 10));
                run("resize2fs", "", &[&resource.device_file(), &size])?;
                self.folder.record_size(order.size_bytes)
            }
        }
    }

    /// Kills all instances that use the copy. None starts while the result is kept.
    fn evict(&self) -> io::Result<Arc<CopyLock>> {
        (self.recall)();
        let (mut shared, file) = (lock(&self.lock), self.folder.lock_file());
        (self.evictor)(&file)?;
        let lock = match shared.upgrade() {
            Some(lock) => lock,
            None => Arc::new(self.folder.lock(LOCK_TIME_MAX)?),
        };
        *shared = Arc::downgrade(&lock);
        // A shim may have started a process as it was killed.
        (self.evictor)(&file)?;
        Ok(lock)
    }

    fn compare_if_due(&self) -> io::Result<()> {
        let mark = self.folder.comparison_mark();
        let Ok(last) = mark.metadata() else { return fs::write(mark, "") };
        if last.modified()?.elapsed().is_ok_and(|it| it < COMPARISON_INTERVAL) {
            return Ok(());
        }
        self.resource()?.compare()?;
        File::open(mark)?.set_modified(SystemTime::now())
    }

    /// Takes the copy from the kernel. Its files stay.
    pub(crate) fn release(&self) -> io::Result<()> {
        let (Some(resource), started_at) = (self.kernel()?.resource, Instant::now()) else {
            return Ok(());
        };
        // The peer gets all that the file system writes at its end. If the peer goes first, the unmount
        // waits until this loop has let its writes go.
        std::thread::scope(|scope| {
            let (mut unmount, mut last) = (None, Ok(()));
            loop {
                let device = self.look()?.0;
                let is_unmounting =
                    unmount.as_ref().is_some_and(|it| !ScopedJoinHandle::is_finished(it));
                let step = match MirrorOrder::RELEASE.next_step(&Device { link: None, ..device }) {
                    None | Some(MirrorStep::Evict) if device.link.is_some() => {
                        MirrorStep::Disconnect
                    }
                    None => return Ok(()),
                    Some(step) => step,
                };
                let take = move || self.take(MirrorOrder::RELEASE, step);
                match step {
                    _ if is_unmounting && step.can_block() => {}
                    _ if !is_unmounting && started_at.elapsed() > RELEASE_TIME_MAX => {
                        let ended = unmount.and_then(|it| it.join().ok()).unwrap_or(Ok(()));
                        return last.and(ended).and(Err(io::ErrorKind::TimedOut.into()));
                    }
                    MirrorStep::Unmount => unmount = Some(scope.spawn(take)),
                    _ => last = take(),
                }
                std::thread::sleep(SHORT_PAUSE);
            }
        })?;
        // A daemon can have ended in the middle of `attach`.
        detach_loop_devices([&self.folder.image(), &self.folder.mirror_metadata()])?;
        resource.remove()?;
        *lock(&self.kernel) = None;
        wait_until_closed(&self.folder.image())
    }

    fn make_plain(&self) -> io::Result<()> {
        if !self.folder.is_mirrored() {
            return Ok(());
        }
        self.release()?;
        let mut device = Device::default();
        self.apply_metadata(&mut device, false)?;
        if device.disk == Disk::Incomplete && !self.has_failed() {
            return Err(io::Error::other("the copy is incomplete"));
        }
        let folder = &self.folder;
        sync(&folder.image())?;
        self.remove_files(&[
            folder.comparison_mark(),
            folder.failure_mark(),
            folder.flush_mark(),
            folder.mirror_metadata(),
        ])?;
        self.has_failed.store(false, Ordering::Relaxed);
        Ok(())
    }
}

fn wait_until_closed(image: &Path) -> io::Result<()> {
    let started_at = Instant::now();
    while let Some(device) = loop_devices(image)?.first() {
        if started_at.elapsed() > RELEASE_TIME_MAX {
            return Err(io::Error::other(format!("a program still uses {}", device.display())));
        }
        std::thread::sleep(SHORT_PAUSE);
    }
    Ok(())
}

/// What [`Replica::follow`] remembers between its turns.
struct Follower {
    replica: Arc<Replica>,
    /// The step under way that [can block](MirrorStep::can_block).
    slow: Option<(MirrorStep, JoinHandle<io::Result<()>>)>,
    problem: Option<Problem>,
    reported: Option<(MirrorState, Instant)>,
    /// The last [`Status::progress_kib`], and since when it has not changed.
    progress: Option<(u64, Instant)>,
}

impl Follower {
    /// A disk that hangs can block the turn that would report it.
    async fn turn_or_report_stall(
        &mut self,
        wish: Wish,
        last: Option<MirrorState>,
        events: &mpsc::Sender<RuntimeEvent>,
    ) -> (Option<VolumeEvent>, Duration) {
        let copy = self.replica.copy.clone();
        let Some(mut state) = last.filter(MirrorState::is_serving) else {
            return self.turn(wish).await;
        };
        let outcome = {
            let mut turn = pin!(self.turn(wish));
            if let Ok(outcome) = timeout(STALL_TIMEOUT, &mut turn).await {
                return outcome;
            }
            state.device.is_stalled = true;
            // The receiver is gone only when the daemon exits.
            let _ = events.send(RuntimeEvent::Volume(VolumeEvent::Mirrored { copy, state })).await;
            turn.await
        };
        self.reported = None;
        outcome
    }

    fn is_stalled(&mut self, status: Option<Status>) -> bool {
        let progress = status.and_then(|status| status.progress_kib);
        if self.progress.map(|(kib, _)| kib) != progress {
            self.progress = progress.map(|kib| (kib, Instant::now()));
        }
        self.progress.is_some_and(|(_, since)| since.elapsed() >= STALL_TIMEOUT)
    }

    /// Returns what to report, and how long to wait.
    async fn turn(&mut self, wish: Wish) -> (Option<VolumeEvent>, Duration) {
        if let Some((step, done)) = self.slow.take_if(|(_, it)| it.is_finished()) {
            self.note(Some(step), done.await.map_err(Into::into).flatten());
        }
        let (copy, folder) = (self.replica.copy.clone(), self.replica.folder.clone());
        let order = match wish {
            Wish::Mirrored(order) => Some(order),
            Wish::Unknown | Wish::Plain => None,
        };
        if folder.exists().is_ok_and(|exists| !exists) {
            let Some(order) = order.filter(|it| !it.is_primary && it.standing == Standing::Blank)
            else {
                return (Some(VolumeEvent::Deleted { copy }), Duration::MAX);
            };
            if let Err(why) = self.run(move |it| it.create_blank(order)).await {
                return (Some(VolumeEvent::Failed { copy, why: why.to_string() }), Duration::MAX);
            }
        }
        if wish == Wish::Plain && self.may_try(None) {
            let done = self.run(Replica::make_plain).await;
            if self.note(None, done) {
                return (Some(VolumeEvent::Unmirrored { copy }), Duration::MAX);
            }
        }
        if !folder.is_mirrored() {
            return self.convert(order).await;
        }
        let Ok((mut device, status)) = self.run(Replica::look).await else {
            let state = self.run(move |it| Ok(it.state(order))).await.unwrap_or_default();
            return (self.news(state), RETRY_PAUSE);
        };
        device.is_stalled = self.is_stalled(status);
        let is_busy = match order {
            Some(order) => self.act(order, device, status).await,
            None => false,
        };
        let problem = self.problem.as_ref().map(|it| Arc::clone(&it.why));
        let news = self.news(MirrorState { order, device, problem, is_full: false });
        (news, if is_busy { SHORT_PAUSE } else { LONG_PAUSE })
    }

    async fn convert(&mut self, order: Option<MirrorOrder>) -> (Option<VolumeEvent>, Duration) {
        let mut state = MirrorState { order, ..MirrorState::default() };
        // As a plain copy, it may have had writes that its peer knows nothing of.
        state.device.disk = Disk::Failed;
        if let Some(order) = order.filter(MirrorOrder::may_write_alone) {
            let Err(why) = self.run(move |it| it.convert(order)).await else {
                return (None, Duration::ZERO);
            };
            (state.device.disk, state.problem) = (Disk::Whole, Some(why.to_string().into()));
        }
        (self.news(state), RETRY_PAUSE)
    }

    /// Returns whether the device is about to change.
    async fn act(&mut self, order: MirrorOrder, device: Device, status: Option<Status>) -> bool {
        if status.is_none() && device.disk != Disk::Failed {
            if self.may_try(None) {
                let attached = self.run(Replica::attach).await;
                self.note(None, attached);
            }
            return true;
        }
        let step = order.next_step(&device);
        self.problem.take_if(|it| step.is_none() || it.step != step);
        match step {
            Some(step) if !self.may_try(Some(step)) => {}
            Some(step) if step.can_block() => {
                let replica = Arc::clone(&self.replica);
                let begin = || (step, spawn_blocking(move || replica.take(order, step)));
                self.slow.get_or_insert_with(begin);
            }
            Some(step) => {
                let taken = self.run(move |it| it.take(order, step)).await;
                self.note(Some(step), taken);
            }
            None if let Some(status) =
                status.filter(|it| it.is_rebuild_paused != it.is_rebuild_queued) =>
            {
                let is_queued = status.is_rebuild_queued;
                if let Err(error) =
                    self.run(move |it| it.resource()?.pause_rebuild(is_queued)).await
                {
                    tracing::warn!(volume = %self.replica.copy.volume, %error, "could not pause or resume a rebuild");
                }
            }
            None if device.is_mounted
                && device.peer == Peer::InSync
                && status.is_some_and(|it| !it.is_comparing) =>
            {
                if let Err(error) = self.run(Replica::compare_if_due).await {
                    tracing::debug!(volume = %self.replica.copy.volume, %error, "no comparison yet");
                }
            }
            None => {}
        }
        step.is_some() || order.is_primary && !device.is_mounted
    }

    fn may_try(&self, step: Option<MirrorStep>) -> bool {
        // Whoever holds the device open is about to end, and writes wait for that.
        let pause = if step == Some(MirrorStep::Demote) { SHORT_PAUSE } else { RETRY_PAUSE };
        self.problem.as_ref().is_none_or(|it| it.step != step || it.at.elapsed() >= pause)
    }

    /// Returns whether the step has worked.
    fn note(&mut self, step: Option<MirrorStep>, result: io::Result<()>) -> bool {
        let problem =
            |why: io::Error| Problem { step, why: why.to_string().into(), at: Instant::now() };
        let before = std::mem::replace(&mut self.problem, result.err().map(problem));
        if let Some(Problem { why, .. }) = &self.problem
            && before.is_none_or(|it| it.why != *why)
        {
            let volume = &self.replica.copy.volume;
            tracing::warn!(%volume, ?step, %why, "could not change a mirrored copy yet");
        }
        self.problem.is_none()
    }

    fn news(&mut self, state: MirrorState) -> Option<VolumeEvent> {
        let without_progress = |it: &MirrorState| match it.device.peer {
            Peer::Copying { .. } => {
                let device = Device { peer: Peer::Copying { percent: 0 }, ..it.device };
                MirrorState { device, ..it.clone() }
            }
            _ => it.clone(),
        };
        if let Some((last, at)) = &self.reported
            && without_progress(last) == without_progress(&state)
            && (*last == state || at.elapsed() < RETRY_PAUSE)
        {
            return None;
        }
        self.reported = Some((state.clone(), Instant::now()));
        Some(VolumeEvent::Mirrored { copy: self.replica.copy.clone(), state })
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let replica = Arc::clone(&self.replica);
        blocking(move || work(&replica)).await
    }
}

/// Unmounts the volumes of a node, and takes the mirrored ones from the kernel. Their data stays. No daemon
/// may use the state folder.
pub fn unmount_all(top: &Path, evictor: &Evictor) -> io::Result<()> {
    let release = |folder: CopyFolder| match folder.is_mirrored() && !folder.is_incomplete() {
        true => {
            let copy = folder.record()?.copy.ok_or(io::ErrorKind::InvalidData)?;
            Replica::new(copy, folder, evictor, || ()).release()
        }
        false => folder.unmount(),
    };
    // One that fails must not keep the others.
    let results: Vec<_> = CopyFolder::all(top)?.into_iter().map(release).collect();
    results.into_iter().collect()
}
