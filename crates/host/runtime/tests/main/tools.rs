//! Test helpers for detecting available tools and inspecting processes and cgroups.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;

pub(crate) use conduct_tests::host_pid;
pub(crate) use conduct_tests::tools::{have, have_root, have_that};

/// Timeout for every wait in these tests. Generous, because test machines are often under load.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Whether `runc` and a static busybox are installed.
pub(crate) fn have_containers() -> bool {
    have("runc", "runc") && have("busybox", "busybox-static")
}

/// Returns whether the test can create cgroups with memory limits.
pub(crate) fn have_cgroups() -> bool {
    let mounts =
        std::fs::read_to_string("/proc/self/mounts").expect("failed to read /proc/self/mounts");
    let unified = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let has_memory = unified.contains("memory")
        || mounts.lines().any(|line| line.contains(" cgroup") && line.contains("memory"));
    have_root() && have_that(has_memory, "it needs the memory controller")
}

pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

pub(crate) fn kill(pid: u32, signal: &str) {
    try_kill(pid, signal).expect("the process exists");
}

/// Sends a signal, which is written as for the `kill` command. Minimal systems lack that command.
pub(crate) fn try_kill(pid: u32, signal: &str) -> nix::Result<()> {
    let name = signal.trim_start_matches('-');
    let signal =
        name.parse::<i32>().map_or_else(|_| format!("SIG{name}").parse(), Signal::try_from)?;
    nix::sys::signal::kill(Pid::from_raw(pid as i32), signal)
}

pub(crate) fn parent_of(pid: u32) -> u32 {
    let stat =
        std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process has exited");
    let parent = stat.rsplit_once(") ").expect("malformed stat file").1.split(' ').nth(1);
    parent.and_then(|parent| parent.parse().ok()).expect("invalid parent PID")
}

pub(crate) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::yield_now();
    }
}

/// Waits for a condition without blocking other tasks.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the other processes whose command line or initial environment contains `needle`.
pub(crate) fn processes_matching(needle: &str) -> Vec<u32> {
    let own_pid = std::process::id();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("failed to list /proc").flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let has_needle = |file: &str| {
            let text = std::fs::read(entry.path().join(file)).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(needle)
        };
        if pid != own_pid && is_alive(pid) && (has_needle("cmdline") || has_needle("environ")) {
            found.push(pid);
        }
    }
    found
}

/// Returns the path of a node's cgroup in each hierarchy.
pub(crate) fn node_cgroups(node: &str) -> Vec<PathBuf> {
    let text =
        std::fs::read_to_string("/proc/self/mounts").expect("failed to read /proc/self/mounts");
    let trees = text.lines().filter_map(|line| {
        let mut parts = line.split(' ').skip(1);
        let path = parts.next()?;
        let kind = parts.next()?;
        kind.starts_with("cgroup").then_some(path)
    });
    trees.map(|tree| Path::new(tree).join("conduct").join(node)).collect()
}

/// Returns the cgroups of a node's instances in all hierarchies.
pub(crate) fn instance_cgroups(node: &str) -> Vec<PathBuf> {
    node_cgroups(node)
        .into_iter()
        .flat_map(|parent| std::fs::read_dir(parent).into_iter().flatten().flatten())
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}
