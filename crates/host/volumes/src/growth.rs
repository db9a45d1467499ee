//! Grows volumes that have no size limit before they fill up.
//!
//! A disk image is always fully allocated, so a write that its file system accepts cannot fail for
//! lack of space on the node. When the node's disk is full, the volume stops growing, and the
//! application gets `ENOSPC`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use conduct_io::errors::if_found;
use conduct_io::tasks::blocking;
use conduct_model::SortedMap;
use conduct_model::runtime::PADDING_BYTES_MAX;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};

use crate::block::BlockDevice;
use crate::directory::{BYTES_PER_INODE, CopyDir, FileSystemStats, VolumeLock};
use crate::disk::{available_bytes, require_preview_space, reserve_bytes};
use crate::handle::Handle;

/// Bounds of the free space that a volume keeps for the writes that arrive while it grows.
const HEADROOM_BYTES_MIN: u64 = 256 << 20;
const HEADROOM_BYTES_MAX: u64 = 4 << 30;
/// Lower bound on a disk with plenty of space. Some applications check for free space before they
/// write, and so never trigger growth. MongoDB, for example, needs 500 MB to build an index.
const AMPLE_HEADROOM_BYTES_MIN: u64 = 768 << 20;
const AMPLE_SPARE_BYTES: u64 = 8 << 30;
const STEP_BYTES: u64 = 32 << 20;

const POLL_MILLIS: u16 = 100;
const IDLE_POLL_MILLIS: u16 = 10_000;
const GROWTH_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// An instance waits for growth if, at its current rate, it would fill its volume within this time.
const FILL_MILLIS_MIN: u64 = 1000;
/// How long an instance waits for growth to start, and for it to finish.
const PENDING_WAIT_MILLIS_MAX: u64 = 3000;
const WAIT_MILLIS_MAX: u64 = 60_000;

/// Returns the size of a new volume for `used_bytes` of data, on the disk that holds `path`.
pub(crate) fn initial_bytes(path: &Path, used_bytes: u64) -> io::Result<u64> {
    let spare = spare_bytes(path)?;
    let wanted = (used_bytes.min(spare) / 4 * 5 + headroom_bytes(spare)).min(spare);
    Ok(wanted.max(HEADROOM_BYTES_MIN) / STEP_BYTES * STEP_BYTES)
}

/// Returns the size to which a mounted volume should grow, or `None` if it has enough free space or
/// the node has none. Ignores the volume's size limit.
pub(crate) fn wanted_bytes(dir: &CopyDir) -> io::Result<Option<u64>> {
    let data = Handle::open(&dir.mount_point().join("data"))?;
    let mut volume = FileSystemStats::of(&data.path())?;
    let mut shortfall = 0;
    if let Some(text) = if_found(fs::read_to_string(dir.incoming_file()))? {
        let incoming = text.parse().unwrap_or(0_u64).saturating_sub(volume.used_bytes);
        shortfall = incoming.saturating_sub(volume.free_bytes);
        volume.used_bytes += incoming;
        volume.free_bytes = volume.free_bytes.saturating_sub(incoming);
    }
    let spare = spare_bytes(dir.path())?;
    let Some(missing) = missing_bytes(&volume, spare) else { return Ok(None) };

    let capacity = dir.capacity_bytes()?;
    let possible = dir.image().metadata()?.len() + spare;
    let wanted = (capacity + shortfall + missing).min(possible) / STEP_BYTES * STEP_BYTES;
    Ok((wanted > capacity).then_some(wanted))
}

/// Returns the disk space that growing volumes may take. The rest lets the node unpack a release.
fn spare_bytes(path: &Path) -> io::Result<u64> {
    Ok(available_bytes(path)?.saturating_sub(reserve_bytes(path)?))
}

/// Fails unless a volume without a size limit may take `bytes` more of the disk that holds `path`.
pub(crate) fn require_spare_bytes(path: &Path, bytes: u64) -> io::Result<()> {
    let spare = spare_bytes(path.ancestors().find(|dir| dir.exists()).unwrap_or(path))?;
    if bytes <= spare {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it needs {} MiB more, but the node's disk can spare only {} MiB",
        bytes.div_ceil(1 << 20),
        spare >> 20
    )))
}

/// Each additional volume gets less, so that many small volumes fit on a node.
fn headroom_bytes(spare_bytes: u64) -> u64 {
    let is_ample = spare_bytes >= AMPLE_SPARE_BYTES;
    let min = if is_ample { AMPLE_HEADROOM_BYTES_MIN } else { HEADROOM_BYTES_MIN };
    (spare_bytes / 32).clamp(min, HEADROOM_BYTES_MAX).next_multiple_of(STEP_BYTES)
}

fn missing_bytes(volume: &FileSystemStats, spare_bytes: u64) -> Option<u64> {
    let used_inodes = volume.inodes.saturating_sub(volume.free_inodes);
    let used = volume.used_bytes.max(used_inodes.saturating_mul(BYTES_PER_INODE));
    let free = volume.free_bytes.min(volume.free_inodes.saturating_mul(BYTES_PER_INODE));

    // Usage stays below 85%, at which applications such as Elasticsearch stop placing data.
    let headroom = headroom_bytes(spare_bytes).max(used / 4);
    (free < headroom / 4 * 3).then(|| headroom / 2 * 3 - free)
}

/// Grows the unreplicated volumes under `root` while `is_running` returns true, including those that
/// are being restored or received. This needs no quorum. Replicated volumes grow on the owner's
/// order, because both nodes need the space.
pub(crate) fn watch(root: &Path, is_running: impl Fn() -> bool) {
    while is_running() {
        if let Err(error) = watch_mounts(root, &is_running) {
            tracing::warn!(%error, "could not check the free space of volumes, will retry");
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

fn watch_mounts(root: &Path, is_running: impl Fn() -> bool) -> io::Result<()> {
    let mounts = File::open("/proc/self/mounts")?;
    let mut volumes = Vec::new();
    let mut is_stale = true;
    let mut workers = SortedMap::<PathBuf, JoinHandle<()>>::new();
    while is_running() {
        if is_stale {
            volumes = CopyDir::all(root)?;
            volumes.retain(|dir| dir.is_incomplete() || may_grow(dir));
        }

        // An incomplete directory is about to be renamed.
        is_stale = volumes.iter().any(CopyDir::is_incomplete);
        workers.retain(|_, worker| !worker.is_finished());
        for dir in &volumes {
            if !workers.contains_key(dir.path())
                && !matches!(next_bytes(dir), Ok(None))
                && may_grow(dir)
            {
                workers.insert(dir.path().to_owned(), spawn_worker(dir.clone())?);
            }
        }

        let timeout = if volumes.is_empty() { IDLE_POLL_MILLIS } else { POLL_MILLIS };
        is_stale |= match poll(&mut [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)], timeout) {
            Err(Errno::EINTR) => false,
            changes => changes? > 0,
        };
    }
    Ok(())
}

/// Whether `dir` holds a mounted, unreplicated volume without a size limit.
fn may_grow(dir: &CopyDir) -> bool {
    dir.mount_point().join("data").symlink_metadata().is_ok()
        && !dir.is_replicated()
        && !dir.record().is_ok_and(|record| record.size_bytes.is_some())
}

/// Waits until a volume has finished growing, or for [`GROWTH_TIMEOUT`].
pub(crate) async fn wait_until_grown(dir: &CopyDir) -> io::Result<()> {
    let started_at = Instant::now();
    while started_at.elapsed() < GROWTH_TIMEOUT {
        let dir = dir.clone();
        if blocking(move || Ok(!may_grow(&dir) || next_bytes(&dir)?.is_none())).await? {
            break;
        }
        tokio::time::sleep(Duration::from_millis(POLL_MILLIS.into())).await;
    }
    Ok(())
}

/// Grows the volume with the directory `data` until `bytes` more fit, because a copy can be faster than
/// growth. Blocks for up to [`GROWTH_TIMEOUT`]. If the volume cannot grow enough, the copy fails.
pub fn grow_for(data: &Path, bytes: u64) -> io::Result<()> {
    let Some(dir) = CopyDir::with_data(data) else { return Ok(()) };
    let stats = || FileSystemStats::of(&dir.mount_point());
    // Files take more space than their contents, and the file system needs some for itself.
    let bytes = bytes.saturating_add(bytes / 8);
    let missing = bytes.saturating_sub(stats()?.free_bytes);
    if missing == 0 || missing > spare_bytes(dir.path())? {
        return Ok(());
    }
    if dir.is_of_preview()? {
        require_preview_space(dir.path(), missing)?;
    }

    fs::write(dir.incoming_file(), (stats()?.used_bytes + bytes).to_string())?;
    let started_at = Instant::now();
    let wait = || {
        while stats()?.free_bytes < bytes
            && growth_state(&dir)? != Growth::Impossible
            && started_at.elapsed() < GROWTH_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(POLL_MILLIS.into()));
        }
        Ok(())
    };
    wait().and(fs::remove_file(dir.incoming_file()))
}

/// Like [`wanted_bytes`], but also continues an interrupted growth.
fn next_bytes(dir: &CopyDir) -> io::Result<Option<u64>> {
    let record = dir.record()?;
    let bytes = wanted_bytes(dir)?.max(Some(dir.image().metadata()?.len()));
    Ok(bytes.filter(|_| record.size_bytes.is_none() && bytes > record.capacity_bytes))
}

fn spawn_worker(dir: CopyDir) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().spawn(move || {
        if let Err(error) = grow(&dir) {
            tracing::warn!(dir = %dir.path().display(), %error, "could not grow a volume, will retry");
            std::thread::sleep(RETRY_DELAY);
        }
    })
}

fn grow(dir: &CopyDir) -> io::Result<()> {
    // The open directory keeps the file system in use, so DRBD cannot attach to the image meanwhile.
    let mount = File::open(dir.mount_point())?;
    let image = dir.image();
    let device = BlockDevice::find_origin(&image)?.map_or_else(|| dir.open_disk(), Ok)?;
    if mount.metadata()?.dev() != device.number()? {
        return Err(io::Error::other("the volume is no longer mounted"));
    }

    while let Some(bytes) = next_bytes(dir)? {
        dir.grow_disk(bytes)?;
        dir.grow_file_system(device.path(), bytes)?;
        tracing::info!(dir = %dir.path().display(), bytes, "volume grown");
    }
    Ok(())
}

/// Detects that an instance fills a volume faster than it grows. The page cache accepts writes at
/// the speed of memory, so no headroom is enough for every writer.
pub struct GrowthMonitor {
    dir: CopyDir,
    backpressure: Backpressure,
}

impl GrowthMonitor {
    /// Returns `None` if the volume is a plain directory.
    pub fn of(lock: &VolumeLock) -> Option<GrowthMonitor> {
        let dir = lock.copy_dir().filter(CopyDir::has_file_system)?;
        Some(GrowthMonitor { dir, backpressure: Backpressure::default() })
    }

    /// Returns whether the instance should wait for growth. Call it several times per second. An
    /// unreadable volume cannot grow, so it is no reason to wait.
    pub fn should_wait(&mut self, now_millis: u64) -> bool {
        let growth = || growth_state(&self.dir).unwrap_or(Growth::Impossible);
        FileSystemStats::of(&self.dir.mount_point())
            .is_ok_and(|stats| self.backpressure.update(now_millis, &stats, growth))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Growth {
    Impossible,
    /// The node has the space, but the daemon has not reserved it yet.
    Pending,
    Started,
}

fn growth_state(dir: &CopyDir) -> io::Result<Growth> {
    Ok(if dir.record()?.size_bytes.is_some() {
        Growth::Impossible
    } else if dir.image().metadata()?.len() > dir.capacity_bytes()? + PADDING_BYTES_MAX {
        Growth::Started
    } else if wanted_bytes(dir)?.is_some() {
        Growth::Pending
    } else {
        Growth::Impossible
    })
}

/// Makes a writer wait at most once for each size of the file system, so that a volume that cannot
/// grow does not stall it repeatedly.
#[derive(Default)]
struct Backpressure {
    measured_at_millis: u64,
    free_bytes: u64,
    last_wait: Option<Wait>,
}

struct Wait {
    since_millis: u64,
    size_bytes: u64,
    has_ended: bool,
}

impl Backpressure {
    fn update(&mut self, now: u64, stats: &FileSystemStats, growth: impl Fn() -> Growth) -> bool {
        let elapsed = now.saturating_sub(self.measured_at_millis).max(1);
        let bytes_per_milli = self.free_bytes.saturating_sub(stats.free_bytes) / elapsed;
        self.measured_at_millis = now;
        self.free_bytes = stats.free_bytes;

        let size_bytes = stats.used_bytes + stats.free_bytes;
        self.last_wait.take_if(|wait| size_bytes >= wait.size_bytes + STEP_BYTES / 2);
        if self.last_wait.is_none() && stats.free_bytes / FILL_MILLIS_MIN < bytes_per_milli {
            self.last_wait = Some(Wait { since_millis: now, size_bytes, has_ended: false });
        }

        let Some(wait) = self.last_wait.as_mut().filter(|wait| !wait.has_ended) else {
            return false;
        };
        let timeout = match growth() {
            Growth::Impossible => 0,
            Growth::Pending => PENDING_WAIT_MILLIS_MAX,
            Growth::Started => WAIT_MILLIS_MAX,
        };
        wait.has_ended = now >= wait.since_millis + timeout;
        !wait.has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn volume(used_bytes: u64, free_bytes: u64) -> FileSystemStats {
        let inodes = (used_bytes + free_bytes) / BYTES_PER_INODE;
        FileSystemStats { used_bytes, free_bytes, inodes, free_inodes: inodes }
    }

    #[test]
    fn a_volume_grows_before_it_is_85_percent_full_and_then_has_enough() {
        for used in [GIB / 2, 17 * GIB, 1700 * GIB] {
            let free = used * 15 / 85;
            let missing = missing_bytes(&volume(used, free), 32 * GIB).unwrap();
            assert_eq!(missing_bytes(&volume(used, free + missing), 32 * GIB), None);
        }
    }

    #[test]
    fn a_volume_on_a_small_server_keeps_the_free_space_that_mongodb_requires() {
        assert!(missing_bytes(&volume(GIB / 8, 500_000_000), 10 * GIB).is_some());
    }

    /// Returns whether the writer waits after each measurement of seconds, free MiB and total MiB.
    fn waits<const N: usize>(growth: Growth, measurements: [(u64, u64, u64); N]) -> [bool; N] {
        let mut backpressure = Backpressure::default();
        measurements.map(|(secs, free, total)| {
            let stats = FileSystemStats {
                used_bytes: (total - free) << 20,
                free_bytes: free << 20,
                inodes: 0,
                free_inodes: 0,
            };
            backpressure.update(secs * 1000, &stats, || growth)
        })
    }

    #[test]
    fn only_a_fast_writer_waits_and_only_if_its_volume_can_grow() {
        let fast = [(1, 200, 256), (2, 90, 256), (9, 80, 256), (10, 300, 476), (11, 90, 476)];
        assert_eq!(waits(Growth::Started, fast), [false, true, true, false, true]);
        assert_eq!(waits(Growth::Impossible, fast), [false; 5]);
        assert_eq!(waits(Growth::Started, [(1, 20, 256), (2, 19, 256)]), [false; 2]);
    }

    #[test]
    fn a_writer_waits_only_briefly_for_a_daemon_that_is_down() {
        let measurements = [(1, 200, 256), (2, 90, 256), (5, 90, 256), (6, 10, 256)];
        assert_eq!(waits(Growth::Pending, measurements), [false, true, false, false]);
    }

    #[test]
    fn a_writer_waits_once_for_a_stuck_growth_even_if_it_frees_space() {
        let measurements =
            [(1, 200, 256), (2, 90, 256), (62, 90, 256), (63, 150, 256), (64, 10, 256)];
        assert_eq!(waits(Growth::Started, measurements), [false, true, false, false, false]);
    }

    #[test]
    fn a_volume_grows_before_it_runs_out_of_inodes() {
        let empty = volume(0, GIB);
        assert_eq!(missing_bytes(&empty, 32 * GIB), None);
        let crowded = FileSystemStats { free_inodes: empty.inodes / 2, ..empty };
        assert!(missing_bytes(&crowded, 32 * GIB).is_some());
    }
}
