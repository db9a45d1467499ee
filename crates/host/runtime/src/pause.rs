//! Pauses an instance, so that its files stand still. [`Pause`] is the daemon's side, [`Paused`] the
//! shim's.
//!
//! The shim ends a pause at its time limit, when the instance is stopped, and when a daemon closes a
//! connection. So no instance stays paused after its daemon was killed or frozen. SIGSTOP does the
//! work, because the freezer of control groups needs root.

use std::time::Duration;
use std::{fs, io};

use conduct_helper::channel::Channel;
use conduct_model::SortedSet;
use nix::sys::signal::Signal;
use tokio::time::timeout;

use crate::folder::RunFolder;
use crate::instance::connect_to_shim;
use crate::processes::signal;
use crate::protocol::{CONNECT_TIMEOUT, FromShim, ToShim};

/// Time between two checks whether all processes have stopped.
const CHECK_MILLIS: u64 = 5;
/// A thread that waits in the kernel for so long counts as stopped: it runs no more code of its own.
/// After `vfork` it waits for its stopped child for ever.
const KERNEL_WAIT_MILLIS_MAX: u64 = 1000;

/// The instance continues when this is dropped.
pub struct Pause {
    /// Inodes of the files that its processes can change without a system call.
    pub mapped_files: SortedSet<u64>,
    _connection: Channel,
}

impl Pause {
    /// `None` if the instance has no processes.
    pub(crate) async fn begin(folder: &RunFolder, limit: Duration) -> io::Result<Option<Pause>> {
        let Some((_, channel)) = connect_to_shim(folder, CONNECT_TIMEOUT).await else {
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
        let late = |_| io::Error::other("the processes of the instance did not stop");
        if !timeout(limit, confirmed).await.map_err(late)?? {
            return Ok(None);
        }
        let mapped_files = crate::processes::supervised(folder).into_iter().flat_map(mapped_files);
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

/// The processes continue when this is dropped. Times are milliseconds since boot.
pub(crate) struct Paused {
    since: u64,
    pub(crate) until: u64,
    stopped: SortedSet<u32>,
    pub(crate) is_complete: bool,
}

impl Paused {
    pub(crate) fn new(now: u64, millis: u64) -> Paused {
        let until = now.saturating_add(millis);
        Paused { since: now, until, stopped: SortedSet::new(), is_complete: false }
    }

    pub(crate) fn due(&self, now: u64) -> u64 {
        if self.is_complete { self.until } else { now + CHECK_MILLIS }
    }

    /// Stops the processes that still run. Only a list that was made while all of them stood still is
    /// complete, so it takes one more call after the last has stopped.
    pub(crate) fn advance(&mut self, processes: impl Fn() -> SortedSet<u32>, now: u64) {
        let is_patient = now < self.since + KERNEL_WAIT_MILLIS_MAX;
        let stood_still = self.stopped.iter().all(|pid| stands_still(*pid, is_patient));
        let mut has_new = false;
        for pid in processes() {
            has_new |= self.stopped.insert(pid);
            signal(pid, Signal::SIGSTOP);
        }
        self.is_complete = stood_still && !has_new;
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        // Children first: a shell takes a stopped child for a job that its user has suspended.
        self.stopped.iter().rev().for_each(|pid| signal(*pid, Signal::SIGCONT));
    }
}

fn stands_still(pid: u32, is_patient: bool) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.all(|thread| {
        let stat = fs::read(thread.path().join("stat")).unwrap_or_default();
        // The name can contain anything, so the last bracket ends it.
        let state = stat.iter().rposition(|byte| *byte == b')').and_then(|at| stat.get(at + 2));
        match state {
            None | Some(b'T' | b't' | b'Z' | b'X') => true,
            Some(state) => *state == b'D' && !is_patient,
        }
    })
}
