//! Checks which tools a test can use, and reads processes and control groups.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) use conduct_tests::host_pid;
pub(crate) use conduct_tests::tools::{have, have_root, have_that};

/// Time limit for all conditions. Machines that run tests are busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Whether `runc` and a static busybox are installed.
pub(crate) fn have_containers() -> bool {
    have("runc", "runc") && have("busybox", "busybox-static")
}

/// Whether the test may create control groups with limits.
pub(crate) fn have_groups() -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("there is /proc");
    let unified = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let has_memory = unified.contains("memory")
        || mounts.lines().any(|line| line.contains(" cgroup") && line.contains("memory"));
    have_root() && have_that(has_memory, "it needs the memory controller")
}

pub(crate) fn alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

pub(crate) fn kill(pid: u32, signal: &str) {
    let status = std::process::Command::new("kill").args([signal, &pid.to_string()]).status();
    assert!(status.expect("kill runs").success());
}

pub(crate) fn parent_of(pid: u32) -> u32 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it lives");
    let parent = stat.rsplit_once(") ").expect("a stat line").1.split(' ').nth(1);
    parent.and_then(|parent| parent.parse().ok()).expect("it has a parent")
}

pub(crate) fn until(what: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "never happened: {what}");
        std::thread::yield_now();
    }
}

/// Waits for a condition without blocking other tasks.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < TIMEOUT, "never happened: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Processes with this text in their command line or initial environment.
pub(crate) fn processes_that_name(mark: &str) -> Vec<u32> {
    let own = std::process::id();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("there is /proc").flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let names = |file: &str| {
            let text = std::fs::read(entry.path().join(file)).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(mark)
        };
        if pid != own && alive(pid) && (names("cmdline") || names("environ")) {
            found.push(pid);
        }
    }
    found
}

/// Folders for the control groups of a node, one for each hierarchy.
pub(crate) fn places_of(node: &str) -> Vec<PathBuf> {
    let text = std::fs::read_to_string("/proc/self/mounts").expect("there is /proc");
    let trees = text.lines().filter_map(|line| {
        let mut parts = line.split(' ').skip(1);
        let (path, kind) = (parts.next()?, parts.next()?);
        kind.starts_with("cgroup").then_some(path)
    });
    trees.map(|tree| Path::new(tree).join("conduct").join(node)).collect()
}

/// All control groups of a node in all hierarchies.
pub(crate) fn groups_of(node: &str) -> Vec<PathBuf> {
    places_of(node)
        .into_iter()
        .flat_map(|place| std::fs::read_dir(place).into_iter().flatten().flatten())
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}
