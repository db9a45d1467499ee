//! Pauses an instance so that its files stop changing. [`Pause`] is the daemon's side, and
//! [`PausedProcesses`] is the shim's.
//!
//! The shim resumes the instance when the pause times out, when the instance is stopped, or when a
//! daemon closes its connection, so a killed or frozen daemon never leaves an instance paused. Uses
//! SIGSTOP, because the cgroup freezer requires root.

use std::time::Duration;
use std::{fs, io};

use conduct_helper::channel::Channel;
use conduct_model::SortedSet;
use nix::sys::signal::Signal;
use tokio::time::timeout;

use crate::instance::connect_to_shim;
use crate::processes::signal;
use crate::protocol::{CONNECT_TIMEOUT, FromShim, ToShim};
use crate::run_directory::RunDir;

/// Poll interval while waiting for all of an instance's processes to pause after SIGSTOP.
const POLL_INTERVAL_MILLIS: u64 = 5;
/// When an instance is being paused, how long to wait for a thread that is in uninterruptible
/// sleep. After that, the thread counts as paused, since it runs no user code. Without this limit,
/// pausing could hang: a thread in `vfork` waits for its child, which may already be paused.
const KERNEL_WAIT_MILLIS_MAX: u64 = 1000;

/// Guard that keeps an instance paused until it is dropped.
pub struct Pause {
    /// Inodes of the files that the instance has memory-mapped as shared and writable. It can
    /// modify these files without a system call.
    pub mapped_files: SortedSet<u64>,
    _connection: Channel,
}

impl Pause {
    /// Pauses an instance for at most `limit`. Returns `None` if it is not running.
    pub(crate) async fn begin(dir: &RunDir, limit: Duration) -> io::Result<Option<Pause>> {
        let Some((_, channel)) = connect_to_shim(dir, CONNECT_TIMEOUT).await else {
            return Ok(None);
        };

        channel.send(&ToShim::Pause(limit.as_millis() as u64), None).await?;
        let confirmed = async {
            loop {
                match channel.receive_known().await {
                    Ok((FromShim::Paused, _)) => return Ok(true),
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
        };
        let timed_out = |_| io::Error::other("timed out pausing the instance's processes");
        if !timeout(limit, confirmed).await.map_err(timed_out)?? {
            return Ok(None);
        }

        let mapped_files =
            crate::processes::supervised_pids(dir).into_iter().flat_map(mapped_files);
        Ok(Some(Pause { mapped_files: mapped_files.collect(), _connection: channel }))
    }
}

fn mapped_files(pid: u32) -> Vec<u64> {
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let inode = |line: &str| {
        let mut columns = line.split(' ');
        columns.nth(1).filter(|access| access.contains('w') && access.ends_with('s'))?;
        columns.nth(2)?.parse().ok()
    };
    String::from_utf8_lossy(&maps).lines().filter_map(inode).collect()
}

/// Processes that the shim has paused, which resume on drop. Times are in milliseconds since boot.
pub(crate) struct PausedProcesses {
    since: u64,
    pub(crate) until: u64,
    stopped: SortedSet<u32>,
    pub(crate) is_complete: bool,
}

impl PausedProcesses {
    pub(crate) fn new(now: u64, millis: u64) -> PausedProcesses {
        let until = now.saturating_add(millis);
        PausedProcesses { since: now, until, stopped: SortedSet::new(), is_complete: false }
    }

    pub(crate) fn next_check_at(&self, now: u64) -> u64 {
        if self.is_complete { self.until } else { now + POLL_INTERVAL_MILLIS }
    }

    /// Sends SIGSTOP to all of the instance's processes. Call this repeatedly, because a running
    /// process can still fork. The pause is complete once a call finds all known processes stopped
    /// and no new ones.
    pub(crate) fn advance(&mut self, processes: impl Fn() -> SortedSet<u32>, now: u64) {
        let wait_for_kernel = now < self.since + KERNEL_WAIT_MILLIS_MAX;
        let were_stopped = self.stopped.iter().all(|pid| is_stopped(*pid, wait_for_kernel));
        let mut has_new = false;
        for pid in processes() {
            has_new |= self.stopped.insert(pid);
            signal(pid, Signal::SIGSTOP);
        }
        self.is_complete = were_stopped && !has_new;
    }

    /// Resumes the processes, or leaves that to `other`, an overlapping pause of the same instance.
    pub(crate) fn release(mut self, other: Option<&mut PausedProcesses>) {
        if let Some(other) = other {
            other.stopped.extend(std::mem::take(&mut self.stopped));
        }
    }
}

impl Drop for PausedProcesses {
    fn drop(&mut self) {
        // Resume children first, or a shell would treat its stopped child as a job suspended by the
        // user.
        self.stopped.iter().rev().for_each(|pid| signal(*pid, Signal::SIGCONT));
    }
}

fn is_stopped(pid: u32, wait_for_kernel: bool) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.all(|thread| {
        let stat = fs::read(thread.path().join("stat")).unwrap_or_default();
        // The command name may contain parentheses, so search for the last one.
        let state = stat.iter().rposition(|byte| *byte == b')').and_then(|at| stat.get(at + 2));
        match state {
            None | Some(b'T' | b't' | b'Z' | b'X') => true,
            Some(state) => *state == b'D' && !wait_for_kernel,
        }
    })
}
