//! Detects that DRBD has suspended the writes to a volume. Works without the daemon.

use std::io;
use std::os::unix::fs::MetadataExt;

use nix::sys::stat::{major, minor};

use crate::directory::{CopyDir, VolumeLock};
use crate::drbd::is_suspended;

/// Major number of DRBD block devices.
const DRBD_MAJOR: u64 = 147;

/// The DRBD device on which a replicated volume is mounted.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReplicatedDevice {
    minor: u32,
}

impl ReplicatedDevice {
    /// Returns the device of a locked volume, or `None` if the volume is not replicated. The
    /// device cannot change while the lock is held.
    pub fn of(lock: &VolumeLock) -> io::Result<Option<ReplicatedDevice>> {
        let Some(dir) = lock.copy_dir().filter(CopyDir::is_replicated) else { return Ok(None) };
        let device = dir.mount_point().metadata()?.dev();
        if major(device) != DRBD_MAJOR {
            return Err(io::Error::other(format!("{} is not mounted on this node", lock.volume)));
        }
        Ok(Some(ReplicatedDevice { minor: minor(device) as u32 }))
    }

    /// Returns whether writes are suspended, in which case the volume may have failed over.
    pub fn is_suspended(&self) -> io::Result<bool> {
        is_suspended(self.minor)
    }
}
