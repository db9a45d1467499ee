//! Syncs an instance's replicated volumes every second. A failover discards the primary's page cache,
//! where the kernel would keep up to 30 s of writes that a single server would not have lost.
//!
//! This is a separate process because a sync blocks while DRBD suspends writes. That must keep neither
//! the shim from releasing its locks, nor the daemon from restarting.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::AsFd;
use std::process::{Command, ExitCode, Stdio};

use nix::poll::{PollFd, PollFlags, poll};
use nix::unistd::{daemon, syncfs};

use crate::directory::{CopyDir, VolumeLock};

const INTERVAL_MILLIS: u16 = 800;

/// Starts to sync the replicated volumes among `locks`, if any. Dropping the result syncs them once
/// more. The process does not remain a child of the caller, unless that is a subreaper.
pub fn start<'a>(locks: impl Iterator<Item = &'a VolumeLock>) -> io::Result<Option<PipeWriter>> {
    let replicated = locks.filter_map(VolumeLock::copy_dir).filter(CopyDir::is_replicated);
    let mount_points = Vec::from_iter(replicated.map(|dir| dir.mount_point()));
    if mount_points.is_empty() {
        return Ok(None);
    }

    let (reader, writer) = io::pipe()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg("writeback").args(mount_points).env_clear().stdin(reader).stdout(Stdio::null());
    let status = command.status()?;
    if status.success() { Ok(Some(writer)) } else { Err(io::Error::other(status.to_string())) }
}

/// Entry point of the process, which exits when its standard input is closed.
pub fn main(mount_points: &[OsString]) -> ExitCode {
    if nix::sys::prctl::set_name(c"conduct-sync").and_then(|()| daemon(false, true)).is_err() {
        return ExitCode::FAILURE;
    }

    let input = io::stdin();
    loop {
        let closed = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], INTERVAL_MILLIS);
        for path in mount_points {
            // This fails if the volume was unmounted, or on an I/O error, which DRBD reports.
            let _ = File::open(path).map(syncfs);
        }
        if closed == Ok(1) {
            return ExitCode::SUCCESS;
        }
    }
}
