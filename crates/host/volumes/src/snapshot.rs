//! Temporary copy-on-write snapshots, from which backups read while the volumes stay in use. A
//! snapshot contains what a power failure at that instant would have left on disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conduct_io::tasks::blocking;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::block::{BlockDevice, activate_snapshots, lock_devices};
use crate::directory::{CopyDir, reserve};
use crate::disk::available_bytes;

/// Smallest useful store for overwritten blocks. It must at least hold the replayed journal.
const STORE_BYTES_MIN: u64 = 16 << 20;

/// A snapshot of a volume. Writes to the volume are slower until it is dropped.
pub struct VolumeSnapshot {
    pause: Duration,
    /// All snapshots use the same mount point, because restic recognizes unchanged files by path.
    mount_point: Arc<Mutex<()>>,
    device: Option<SnapshotDevice>,
}

struct SnapshotDevice {
    dir: CopyDir,
    device: BlockDevice,
    mount_point: Option<OwnedMutexGuard<()>>,
}

impl VolumeSnapshot {
    /// Captures all volumes at one instant. This call blocks.
    pub(crate) fn take(volumes: Vec<(CopyDir, Arc<Mutex<()>>)>) -> io::Result<Vec<VolumeSnapshot>> {
        let offline = || io::Error::other("the volume went offline on this node");
        let mut image_bytes = 0;
        for (dir, _) in &volumes {
            // Include files that were never synced. Unlike a freeze, this does not block writers.
            dir.sync_file_system()?;
            image_bytes += dir.image().metadata()?.len();
        }
        let Some((first, _)) = volumes.first() else { return Ok(Vec::new()) };
        // The rest is left for the backup, and for volumes that grow meanwhile.
        let share = ((available_bytes(first.path())? / 4) as f64 / image_bytes as f64).min(1.0);

        let mut locks = Vec::new();
        let mut origins = Vec::new();
        let mut devices = Vec::new();
        for (dir, _) in &volumes {
            locks.push(lock_devices(&dir.image())?);
            let origin = BlockDevice::find_origin(&dir.image())?.ok_or_else(offline)?;
            devices.push(prepare(dir, &origin, share)?);
            origins.push(origin);
        }

        let pause = activate_snapshots(&origins, &devices)?;
        drop(locks);

        let mut snapshots = Vec::new();
        for (((dir, mount_point), device), origin) in volumes.into_iter().zip(devices).zip(origins)
        {
            // A disk that DRBD has detached or is resyncing holds no consistent file system.
            if !dir.is_mounted()? || dir.is_replicated() && !origin.has_holder()? {
                return Err(offline());
            }
            let device = Some(SnapshotDevice { dir, device, mount_point: None });
            snapshots.push(VolumeSnapshot { pause, mount_point, device });
        }
        Ok(snapshots)
    }

    /// Mounts the snapshot once no other one of the volume is mounted, and returns the directory with
    /// its files. Concurrent callers must mount volumes in the same order.
    pub async fn mount(&mut self) -> io::Result<PathBuf> {
        let guard = Arc::clone(&self.mount_point).lock_owned().await;
        let mut own = self.device.take().expect("a snapshot is mounted before its release");
        own.mount_point = Some(guard);
        let mount = move || Ok((own.dir.mount_snapshot(own.device.path())?, own));
        let (data, own) = blocking(mount).await?;
        self.device = Some(own);
        Ok(data)
    }

    /// Returns how long the volume's disk I/O was suspended.
    pub const fn pause(&self) -> Duration {
        self.pause
    }

    /// Removes the snapshot. If this fails, the data read from it may be incomplete.
    pub async fn release(mut self) -> io::Result<()> {
        let own = self.device.take().expect("a snapshot is released only once");
        if blocking(move || own.is_valid()).await? {
            Ok(())
        } else {
            Err(io::Error::other(
                "the node's disk could not hold the blocks that changed during the snapshot; free \
                 some disk space",
            ))
        }
    }
}

impl Drop for VolumeSnapshot {
    fn drop(&mut self) {
        // Unmounting can block.
        if let Some(own) = self.device.take() {
            std::thread::spawn(move || drop(own));
        }
    }
}

impl SnapshotDevice {
    fn is_valid(&self) -> io::Result<bool> {
        self.device.is_valid_snapshot()
    }
}

impl Drop for SnapshotDevice {
    fn drop(&mut self) {
        if self.mount_point.is_some()
            && let Err(error) = self.dir.unmount_snapshot()
        {
            tracing::warn!(dir = %self.dir.path().display(), %error, "could not unmount a snapshot");
        }
    }
}

/// Prepares a snapshot that lasts until `share` of the volume has been overwritten.
fn prepare(dir: &CopyDir, origin: &BlockDevice, share: f64) -> io::Result<BlockDevice> {
    let bytes = (dir.image().metadata()?.len() as f64 * share) as u64;
    let path = dir.snapshot_store();
    let store = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    let device = reserve(&store, (bytes + 1).next_multiple_of(STORE_BYTES_MIN))
        .and_then(|()| origin.prepare_snapshot(&path));

    // The space is freed when the kernel removes the snapshot.
    fs::remove_file(path)?;
    device
}
