//! Processes, recognised by when they started: the kernel uses their ids again.

use std::fs;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// The kernel tells only parents when a process ends.
const POLL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Process {
    pub pid: u32,
    /// In the kernel's ticks since the boot.
    start_ticks: u64,
    boot: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    /// By a signal.
    Stopped,
    Gone,
}

impl Process {
    /// The process that has this id now.
    pub(crate) fn of(pid: u32) -> Option<Process> {
        let (_, start_ticks) = stat(pid)?;
        Some(Process { pid, start_ticks, boot: boot() })
    }

    pub(crate) fn state(&self) -> State {
        match stat(self.pid) {
            Some((state, ticks)) if ticks == self.start_ticks && self.boot == boot() => state,
            _ => State::Gone,
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.state() != State::Gone
    }

    /// Signals it, unless it has ended.
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Errno> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid as i32), signal) {
            Err(Errno::ESRCH) => Ok(()),
            done => done,
        }
    }

    /// Waits until it is in this state; returns whether that was within `limit`.
    pub(crate) async fn reaches(&self, state: State, limit: Duration) -> bool {
        let reached = async {
            while self.state() != state {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::time::timeout(limit, reached).await.is_ok()
    }
}

/// Every process with this word in its command line.
pub(crate) fn started_with(word: &str) -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let has_word = |pid: &u32| {
        let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|one| one == word.as_bytes())
    };
    pids.filter(has_word).filter_map(Process::of).collect()
}

/// State and start. A zombie has ended once its other threads have: they keep its ports open.
fn stat(pid: u32) -> Option<(State, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the program comes before the last bracket, and may hold anything.
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    let state = match *fields.first()? {
        "Z" | "X" if matches!(*fields.get(17)?, "0" | "1") => return None,
        "T" | "t" => State::Stopped,
        _ => State::Running,
    };
    // Field 22 of the file; the first here is field 3.
    Some((state, fields.get(19)?.parse().ok()?))
}

fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_not_taken_for_another_with_the_same_id() {
        let own = Process::of(std::process::id()).expect("this process runs");
        assert_eq!(own.state(), State::Running);
        let earlier = Process { start_ticks: own.start_ticks - 1, ..own.clone() };
        let before_boot = Process { boot: "another".to_owned(), ..own };
        assert!(!earlier.is_alive() && !before_boot.is_alive());
    }

    #[tokio::test]
    async fn a_child_is_seen_to_stop_and_to_end() {
        let mark = format!("sandbox-test-{}", std::process::id());
        let mut child = std::process::Command::new("sh")
            .args(["-c", "read line", &mark])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .expect("there is a shell");
        let process = Process::of(child.id()).expect("it runs");
        process.signal(Signal::SIGSTOP).expect("it is ours");
        assert!(process.reaches(State::Stopped, Duration::from_secs(10)).await);
        assert_eq!(started_with(&mark), std::slice::from_ref(&process));
        process.signal(Signal::SIGKILL).expect("it is ours");
        // A zombie until it is waited for.
        assert!(process.reaches(State::Gone, Duration::from_secs(10)).await);
        child.wait().expect("it ended");
    }
}
