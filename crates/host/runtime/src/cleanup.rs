//! Cleanup after instances. [`Cleanup`] prunes old run directories in the background, and
//! [`stop_all`] stops a node's instances when its daemon is not running.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use conduct_helper::channel::Connection;
use conduct_helper::process;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::{BundleId, Digest, InstanceId, SortedSet};
use conduct_network::stop_router;
use conduct_volumes::disk::tree_bytes;
use conduct_volumes::{Evictor, unmount_all};
use nix::sys::signal::Signal;
use serde::de::IgnoredAny;

use crate::cgroup::{Cgroups, NodeCgroups};
use crate::config::RuntimeConfig;
use crate::error::RuntimeError;
use crate::processes::{processes_of, reap_orphans, shim_of, shims_of, signal, supervised_pids};
use crate::protocol::{CONNECT_TIMEOUT, ContainerSpec, ShimSpec, ToShim};
use crate::run_directory::{Record, RunDir, read_json};
use crate::secrets::remove_secrets;

/// Maximum number of exited instances per bundle whose run directories (files and logs) are kept.
const RUNS_PER_BUNDLE_MAX: usize = 2;

/// Maximum number of run directories kept for exited instances of one bundle archive, across all
/// configurations. Every job has its own configuration, so a per-configuration limit alone would
/// let job directories pile up.
const RUNS_PER_ARCHIVE_MAX: usize = 16;

/// Total size limit for the run directories of all instances. Above it, old directories of exited
/// instances are deleted.
const STORAGE_BYTES_MAX: u64 = 4 << 30;

/// Minimum age at which an exited instance's run directory may be deleted to meet the total size
/// limit.
const AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Interval between garbage collection scans of all instances' run directories.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// How long to wait for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Garbage collector for the run directories of exited instances.
#[derive(Default)]
pub(crate) struct Cleanup {
    last_full_scan: Mutex<Option<Instant>>,
    /// Digests of the bundles whose exited instances may have left run directories behind. When a
    /// bundle starts, its old directories are scanned only if it is listed here.
    archives_to_prune: Mutex<SortedSet<Digest>>,
}

impl Cleanup {
    pub(crate) fn record_exit(&self, bundle: BundleId) {
        lock(&self.archives_to_prune).insert(bundle.bundle);
    }

    /// Deletes old run directories of exited instances in the background. Checks the directories of
    /// `bundle` on every call, and those of all bundles at most once an hour.
    pub(crate) fn prune_in_background(
        self: &Arc<Cleanup>,
        config: &Arc<RuntimeConfig>,
        bundle: BundleId,
    ) {
        let cleanup = Arc::clone(self);
        let config = Arc::clone(config);
        spawn_blocking(move || {
            let runs = &config.runs;
            let is_due = cleanup.is_due();
            let remove = || {
                if is_due {
                    finished_runs(runs)?.iter().for_each(|run| cleanup.record_exit(run.bundle));
                }
                if lock(&cleanup.archives_to_prune).remove(&bundle.bundle) {
                    remove_old_runs(runs, bundle, RUNS_PER_BUNDLE_MAX)?;
                }
                if is_due { limit_total_size(runs, STORAGE_BYTES_MAX, AGE_MAX) } else { Ok(()) }
            };

            if let Err(error) = remove() {
                tracing::warn!(error = error.with_causes(), "could not remove old run directories");
            }
        });
    }

    fn is_due(&self) -> bool {
        let mut last_full_scan = lock(&self.last_full_scan);
        let is_due = last_full_scan.is_none_or(|at| at.elapsed() >= FULL_SCAN_INTERVAL);
        if is_due {
            *last_full_scan = Some(Instant::now());
        }
        is_due
    }
}

/// The run directory of an instance that has exited.
struct FinishedRun {
    bundle: BundleId,
    finished_at: SystemTime,
    dir: RunDir,
}

/// Returns the run directories of exited instances, newest first.
fn finished_runs(runs: &Path) -> Result<Vec<FinishedRun>, RuntimeError> {
    let mut all = Vec::new();
    for (_, dir) in RunDir::all(runs)? {
        let done = dir.path().join("done.json");
        let record: Option<Record> = read_json(&done)?;
        if let Some(record) = record {
            let modified = std::fs::metadata(&done).and_then(|file| file.modified());
            all.push(FinishedRun {
                bundle: record.bundle,
                finished_at: modified.unwrap_or(SystemTime::UNIX_EPOCH),
                dir,
            });
        }
    }

    all.sort_by_key(|run| std::cmp::Reverse(run.finished_at));
    Ok(all)
}

/// Removes the run directories of a bundle's exited instances, except for the newest `keep`.
fn remove_old_runs(runs: &Path, bundle: BundleId, keep: usize) -> Result<(), RuntimeError> {
    let bundle_runs = finished_runs(runs)?.into_iter().filter(|run| run.bundle == bundle);
    bundle_runs.skip(keep).try_for_each(|run| run.dir.remove())?;
    let archive_runs =
        finished_runs(runs)?.into_iter().filter(|run| run.bundle.bundle == bundle.bundle);
    archive_runs.skip(RUNS_PER_ARCHIVE_MAX).try_for_each(|run| run.dir.remove())
}

/// Removes run directories older than `age_max`, oldest first, until the total size is within
/// `bytes_max`. Logs a warning if that is not enough.
fn limit_total_size(runs: &Path, bytes_max: u64, age_max: Duration) -> Result<(), RuntimeError> {
    let mut bytes = bytes_on_disk(runs)?;
    if bytes <= bytes_max {
        return Ok(());
    }

    let now = SystemTime::now();
    for run in finished_runs(runs)?.into_iter().rev() {
        let age = now.duration_since(run.finished_at).unwrap_or_default();
        if bytes > bytes_max && age > age_max {
            bytes = bytes.saturating_sub(bytes_on_disk(run.dir.path())?);
            run.dir.remove()?;
        }
    }

    if bytes > bytes_max {
        let mebibytes = bytes >> 20;
        let allowed = bytes_max >> 20;
        tracing::warn!(mebibytes, allowed, "run directories exceed their size limit");
    }
    Ok(())
}

fn bytes_on_disk(path: &Path) -> Result<u64, RuntimeError> {
    tree_bytes(path).map_err(RuntimeError::file("measure", path))
}

/// Extra time after the stop grace period for an instance's shim to kill the remaining processes
/// and save the exit status.
const SHIM_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stops all instances in `runs` and removes the cgroups of the node `name`. Sends SIGTERM, then
/// SIGKILL after `grace`, or only SIGKILL if `grace` is zero. Blocks until done.
///
/// No daemon may be using `runs`, because it would restart the instances.
pub fn stop_all(runs: &Path, name: &str, grace: Duration) -> Result<(), RuntimeError> {
    if runs.is_dir() {
        let all = RunDir::all(runs)?;
        let stop = ToShim::Stop(grace.as_millis() as u64);
        let stopping = all.iter().filter(|(_, dir)| !grace.is_zero() && send(dir, &stop));
        let stopping: Vec<_> = stopping.collect();

        let deadline = Instant::now() + grace + SHIM_TIMEOUT;
        for (_, dir) in stopping {
            while shim_of(dir).is_some() && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
        }

        // Skip exited instances, because each search for leftovers scans all processes on the
        // machine.
        let has_exited = |run: &RunDir| run.exit().exists() && shim_of(run).is_none();
        for (instance, dir) in all.iter().filter(|(_, dir)| !has_exited(dir)) {
            kill_instance(dir, *instance);
        }
    }

    let node = NodeCgroups::find(name);
    // These cgroups have no run directory, because the daemon died before writing the record.
    for (instance, groups) in node.existing() {
        kill_all(&groups, &instance, Vec::new);
        groups.remove();
    }
    node.remove();

    stop_ingress(runs).and_then(|()| stop_router(runs)).map_err(RuntimeError::Network)
}

/// Stops every instance with its configured stop signal and grace period, and waits until all have
/// exited.
pub(crate) fn shut_down_instances(runs: &Path) -> Result<(), RuntimeError> {
    let mut all = RunDir::all(runs)?;
    all.retain(|(_, dir)| send(dir, &ToShim::Shutdown));
    while all.iter().any(|(_, dir)| shim_of(dir).is_some()) {
        std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
    }
    Ok(())
}

/// Sends a message to an instance's shim. Returns `false` if the shim is not running.
fn send(dir: &RunDir, message: &ToShim) -> bool {
    let send = || -> io::Result<()> {
        let shim = Connection::connect(&dir.socket(), CONNECT_TIMEOUT)?;
        // The shim sends its status before it reads.
        shim.receive::<IgnoredAny>()?;
        shim.send(message, None)
    };
    send().is_ok()
}

/// Kills a shim that did not stop in time, along with the remaining processes of its instance.
pub(crate) fn kill_instance(dir: &RunDir, instance: InstanceId) {
    for pid in shims_of(dir.path()) {
        signal(pid, Signal::SIGKILL);
    }
    remove_leftovers(dir, instance);
    dir.remove_sockets();
}

/// Kills the remaining processes of an instance whose shim is gone, and removes its containers and
/// cgroups. Blocks until the processes have exited.
pub(crate) fn remove_leftovers(dir: &RunDir, instance: InstanceId) {
    let spec: Option<ShimSpec> = read_json(&dir.shim_spec()).ok().flatten();
    let (groups, containers) = spec.map(groups_and_containers).unwrap_or_default();
    kill_all(&groups, &instance.to_string(), || processes_of(instance));
    containers.iter().for_each(ContainerSpec::delete);
    reap_orphans();
    groups.remove();
    remove_secrets(dir);
}

/// Sends SIGKILL to the instances that hold the volume lock `lock`, and to their shims. Does not
/// wait for them to exit. A killed process may stay blocked in a disk write, but it can run no more
/// application code.
fn kill_volume_users(runs: &Path, lock: &Path) -> io::Result<()> {
    for (instance, dir) in RunDir::all(runs).map_err(io::Error::other)? {
        let spec: Option<ShimSpec> = read_json(&dir.shim_spec()).ok().flatten();
        let uses_volume =
            |spec: &ShimSpec| spec.volume_locks.iter().any(|volume_lock| volume_lock.file == lock);
        let Some((groups, _)) = spec.filter(uses_volume).map(groups_and_containers) else {
            continue;
        };

        // Kill the known processes first: until then, reading a process's memory can block on its
        // pending write.
        let known = [supervised_pids(&dir), Vec::from_iter(shim_of(&dir)), groups.pids()].concat();
        groups.kill();
        let mut killed = SortedSet::new();
        let mut found = known;
        loop {
            found.iter().for_each(|pid| signal(*pid, Signal::SIGKILL));
            killed.extend(found);
            found = [groups.pids(), processes_of(instance)].concat();
            found.retain(|pid| !killed.contains(pid));
            if found.is_empty() {
                break;
            }
        }
    }
    Ok(())
}

/// Kills all processes in the cgroups, and those returned by `others`, until none remain.
pub(crate) fn kill_all(groups: &Cgroups, instance: &str, others: impl Fn() -> Vec<u32>) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        groups.kill();
        let mut remaining = groups.pids();
        remaining.extend(others());
        if remaining.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            tracing::error!(instance, ?remaining, "could not kill processes");
            return;
        }

        for pid in remaining {
            signal(pid, Signal::SIGKILL);
        }
        std::thread::yield_now();
    }
}

fn groups_and_containers(spec: ShimSpec) -> (Cgroups, Vec<ContainerSpec>) {
    let containers = spec.components.into_iter();
    let containers = containers.filter_map(|component| component.container);
    (Cgroups::from_paths(spec.cgroups, spec.cgroups_aside), containers.collect())
}

/// Returns the socket path of a node's ingress supervisor process. The node is identified by its
/// `runs` directory.
pub fn ingress_socket(runs: &Path) -> PathBuf {
    runs.with_file_name("ingress").join("supervisor.sock")
}

pub fn stop_ingress(runs: &Path) -> io::Result<()> {
    process::stop(&ingress_socket(runs))
}

/// Unmounts the volumes of a node and detaches its DRBD devices. The data is kept. No daemon may be using
/// the state directory.
pub fn unmount_volumes(state: &Path) -> io::Result<()> {
    unmount_all(&state.join("volumes"), &volume_evictor(state.join("runs")))
}

pub(crate) fn volume_evictor(runs: PathBuf) -> Evictor {
    Arc::new(move |lock| kill_volume_users(&runs, lock))
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::run_directory::write_json;
    use crate::run_directory::{Stage, boot_id};
    use conduct_model::{Digest, InstanceId};

    /// Creates the run directory of an instance that exited `age_secs` ago.
    fn create_finished_run(runs: &Path, number: u128, bundle: BundleId, age_secs: u64) -> RunDir {
        let instance = InstanceId::from_u128(number);
        let dir = RunDir::for_instance(runs, instance);
        dir.create().unwrap();
        let record =
            Record { instance, bundle, boot: boot_id(), stage: Stage::Prepared, replica: None };
        let done = dir.path().join("done.json");
        write_json(&done, &record).unwrap();
        std::fs::write(dir.path().join("content"), [0; 1000]).unwrap();
        let at = SystemTime::now() - Duration::from_secs(age_secs);
        let file = File::options().write(true).open(done).unwrap();
        file.set_modified(at).unwrap();
        dir
    }

    #[test]
    fn the_newest_directories_of_a_bundle_and_all_of_other_bundles_are_kept() {
        let runs = tempfile::tempdir().unwrap();
        let bundle = |text: &str| BundleId::plain(Digest::of(text.as_bytes()));
        let own: Vec<RunDir> = (0..4)
            .map(|age| create_finished_run(runs.path(), age, bundle("own"), age as u64))
            .collect();
        let other = create_finished_run(runs.path(), 9, bundle("other"), 100);

        remove_old_runs(runs.path(), bundle("own"), 2).unwrap();

        let kept: Vec<bool> = own.iter().map(|dir| dir.path().exists()).collect();
        assert_eq!(kept, [true, true, false, false]);
        assert!(other.path().exists());
    }

    #[test]
    fn over_the_size_limit_only_old_directories_are_removed_oldest_first() {
        let runs = tempfile::tempdir().unwrap();
        let bundle = BundleId::plain(Digest::of(b"own"));
        let all: Vec<RunDir> = [100, 90, 80, 1]
            .into_iter()
            .zip(1..)
            .map(|(age, number)| create_finished_run(runs.path(), number, bundle, age))
            .collect();
        let total_bytes = bytes_on_disk(runs.path()).unwrap();
        let kept = || -> Vec<bool> { all.iter().map(|dir| dir.path().exists()).collect() };

        limit_total_size(runs.path(), total_bytes, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [true; 4]);
        limit_total_size(runs.path(), total_bytes - 1, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [false, true, true, true]);
        limit_total_size(runs.path(), 0, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [false, false, false, true]);
    }
}
