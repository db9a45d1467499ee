//! Removes what instances leave behind. [`Cleanup`] removes old run folders in the background,
//! [`stop_all`] stops all instances of a node without a daemon.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use conduct_helper::channel::Connection;
use conduct_helper::process;
use conduct_io::tasks::{lock, spawn_blocking};
use conduct_model::{BundleId, Digest, InstanceId, SortedSet};
use conduct_network::end_router;
use conduct_volumes::disk::tree_bytes;
use conduct_volumes::{Evictor, unmount_all};
use nix::sys::signal::Signal;
use serde::de::IgnoredAny;

use crate::cgroup::{Cgroups, NodeGroups};
use crate::config::RuntimeConfig;
use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, read_json};
use crate::processes::{processes_of, reap_orphans, shim_of, shims_of, signal, supervised};
use crate::protocol::{CONNECT_TIMEOUT, ContainerSpec, ShimSpec, ToShim};
use crate::secrets::remove_secrets;

/// Number of run folders of a bundle that are kept after their instances have ended.
const FOLDERS_KEPT_MAX: usize = 2;

/// The same for all configurations of a bundle together. Each job has a configuration of its own.
const FOLDERS_PER_ARCHIVE_MAX: usize = 16;

/// Total size of all run folders above which old ones of any bundle are removed.
const STORAGE_BYTES_MAX: u64 = 4 << 30;

/// Minimum age of the folders that are removed because of the total size.
const AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Time between two checks of all folders.
const FULL_RUN_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Time limit for killed processes to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Cleanup {
    last_full_run: Mutex<Option<Instant>>,
    /// The archives that may have too many folders. Starts of others need not read all folders.
    ended: Mutex<SortedSet<Digest>>,
}

impl Cleanup {
    pub(crate) fn note_ended(&self, bundle: BundleId) {
        lock(&self.ended).insert(bundle.bundle);
    }

    /// Removes old folders in the background: those of `bundle` at each call, all others once an hour.
    pub(crate) fn remove_in_background(
        self: &Arc<Cleanup>,
        config: &Arc<RuntimeConfig>,
        bundle: BundleId,
    ) {
        let (cleanup, config) = (Arc::clone(self), Arc::clone(config));
        spawn_blocking(move || {
            let (runs, is_due) = (&config.runs, cleanup.is_due());
            let remove = || {
                if is_due {
                    ended_runs(runs)?.iter().for_each(|run| cleanup.note_ended(run.bundle));
                }
                if lock(&cleanup.ended).remove(&bundle.bundle) {
                    remove_old_runs(runs, bundle, FOLDERS_KEPT_MAX)?;
                }
                if is_due { limit_total_size(runs, STORAGE_BYTES_MAX, AGE_MAX) } else { Ok(()) }
            };
            if let Err(why) = remove() {
                tracing::warn!(why = why.with_causes(), "could not remove old run directories");
            }
        });
    }

    fn is_due(&self) -> bool {
        let mut last_full_run = lock(&self.last_full_run);
        let is_due = last_full_run.is_none_or(|at| at.elapsed() >= FULL_RUN_INTERVAL);
        if is_due {
            *last_full_run = Some(Instant::now());
        }
        is_due
    }
}

/// A run folder whose instance has ended.
struct EndedRun {
    bundle: BundleId,
    since: SystemTime,
    folder: RunFolder,
}

/// Newest first.
fn ended_runs(runs: &Path) -> Result<Vec<EndedRun>, RuntimeError> {
    let mut all = Vec::new();
    for (_, folder) in RunFolder::all(runs)? {
        let done = folder.path().join("done.json");
        let record: Option<Record> = read_json(&done)?;
        if let Some(record) = record {
            let since = std::fs::metadata(&done).and_then(|file| file.modified());
            all.push(EndedRun {
                bundle: record.bundle,
                since: since.unwrap_or(SystemTime::UNIX_EPOCH),
                folder,
            });
        }
    }
    all.sort_by_key(|run| std::cmp::Reverse(run.since));
    Ok(all)
}

/// Removes the folders of a bundle's ended instances, except for the newest `keep`.
fn remove_old_runs(runs: &Path, bundle: BundleId, keep: usize) -> Result<(), RuntimeError> {
    let of_bundle = ended_runs(runs)?.into_iter().filter(|run| run.bundle == bundle);
    of_bundle.skip(keep).try_for_each(|run| run.folder.remove())?;
    let of_archive = ended_runs(runs)?.into_iter().filter(|run| run.bundle.bundle == bundle.bundle);
    of_archive.skip(FOLDERS_PER_ARCHIVE_MAX).try_for_each(|run| run.folder.remove())
}

/// Removes folders older than `age_max`, oldest first, until all together are below `bytes_max`.
/// Logs a warning if that is not enough.
fn limit_total_size(runs: &Path, bytes_max: u64, age_max: Duration) -> Result<(), RuntimeError> {
    let mut bytes = bytes_on_disk(runs)?;
    if bytes <= bytes_max {
        return Ok(());
    }
    let now = SystemTime::now();
    for run in ended_runs(runs)?.into_iter().rev() {
        let age = now.duration_since(run.since).unwrap_or_default();
        if bytes > bytes_max && age > age_max {
            bytes = bytes.saturating_sub(bytes_on_disk(run.folder.path())?);
            run.folder.remove()?;
        }
    }
    if bytes > bytes_max {
        let (mebibytes, allowed) = (bytes >> 20, bytes_max >> 20);
        tracing::warn!(mebibytes, allowed, "run folders exceed their size limit");
    }
    Ok(())
}

fn bytes_on_disk(path: &Path) -> Result<u64, RuntimeError> {
    tree_bytes(path).map_err(RuntimeError::file("measure", path))
}

/// Time that a shim needs after the grace period to kill the rest and to write the exit record.
const SHIM_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stops all instances below `runs`: SIGTERM, then SIGKILL after `grace`; without one, only SIGKILL.
/// Removes the control groups of the node called `name`. Blocks until it is done.
///
/// No daemon may use `runs` meanwhile: it would restart the instances.
pub fn stop_all(runs: &Path, name: &str, grace: Duration) -> Result<(), RuntimeError> {
    if runs.is_dir() {
        let all = RunFolder::all(runs)?;
        let stop = ToShim::Stop(grace.as_millis() as u64);
        let stopping = all.iter().filter(|(_, folder)| !grace.is_zero() && send(folder, &stop));
        let stopping: Vec<_> = stopping.collect();
        let deadline = Instant::now() + grace + SHIM_TIMEOUT;
        for (_, folder) in stopping {
            while shim_of(folder).is_some() && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        // Each search for what is left reads all processes of the machine.
        let has_ended = |it: &RunFolder| it.exit().exists() && shim_of(it).is_none();
        for (instance, folder) in all.iter().filter(|(_, folder)| !has_ended(folder)) {
            kill_rest(folder, *instance);
        }
    }
    let node = NodeGroups::find(name);
    // These groups have no run folder, because a daemon died before it wrote the record.
    for (instance, groups) in node.existing() {
        kill_all(&groups, &instance, Vec::new);
        groups.remove();
    }
    node.remove();
    end_ingress(runs).and_then(|()| end_router(runs)).map_err(RuntimeError::Network)
}

/// Gives each instance its own stop signal and grace period. Returns when all have ended.
pub(crate) fn shut_down_instances(runs: &Path) -> Result<(), RuntimeError> {
    let mut all = RunFolder::all(runs)?;
    all.retain(|(_, folder)| send(folder, &ToShim::Shutdown));
    while all.iter().any(|(_, folder)| shim_of(folder).is_some()) {
        std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns `false` if no shim is running.
fn send(folder: &RunFolder, message: &ToShim) -> bool {
    let send = || -> io::Result<()> {
        let shim = Connection::connect(&folder.socket(), CONNECT_TIMEOUT)?;
        // The shim sends its status before it reads.
        shim.receive::<IgnoredAny>()?;
        shim.send(message, None)
    };
    send().is_ok()
}

/// Kills a shim that did not stop in time, and all that is left of its instance.
pub(crate) fn kill_rest(folder: &RunFolder, instance: InstanceId) {
    for pid in shims_of(folder.path()) {
        signal(pid, Signal::SIGKILL);
    }
    remove_leftovers(folder, instance);
    // No process listens on this socket any more.
    let _ = std::fs::remove_file(folder.socket());
}

/// Kills the remaining processes of an instance without a shim, and removes its containers and
/// control groups. Blocks until the processes have ended.
pub(crate) fn remove_leftovers(folder: &RunFolder, instance: InstanceId) {
    let spec: Option<ShimSpec> = read_json(&folder.shim_spec()).ok().flatten();
    let (groups, containers) = spec.map(groups_and_containers).unwrap_or_default();
    kill_all(&groups, &instance.to_string(), || processes_of(instance));
    containers.iter().for_each(ContainerSpec::delete);
    reap_orphans();
    groups.remove();
    remove_secrets(folder);
}

/// Sends SIGKILL to the instances that use the volume with this lock, and to their shims. It does not wait:
/// a process ends only when its write has returned, but it runs no further.
fn kill_users(runs: &Path, lock: &Path) -> io::Result<()> {
    for (instance, folder) in RunFolder::all(runs).map_err(io::Error::other)? {
        let spec: Option<ShimSpec> = read_json(&folder.shim_spec()).ok().flatten();
        let is_user = |it: &ShimSpec| it.volume_locks.iter().any(|it| it.file == lock);
        let Some((groups, _)) = spec.filter(is_user).map(groups_and_containers) else { continue };
        // A look at the memory of a process can wait for its write, until it is killed.
        let known = [supervised(&folder), Vec::from_iter(shim_of(&folder)), groups.pids()].concat();
        groups.kill();
        let (mut killed, mut found) = (SortedSet::new(), known);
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

/// Kills all processes in the groups, and those that `others` returns, until none is left.
pub(crate) fn kill_all(groups: &Cgroups, instance: &str, others: impl Fn() -> Vec<u32>) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        groups.kill();
        let mut left = groups.pids();
        left.extend(others());
        if left.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            tracing::error!(instance, ?left, "could not kill processes");
            return;
        }
        for pid in left {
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

/// Where the supervisor of the ingress listens, on the node with this folder of runs.
pub fn ingress_socket(runs: &Path) -> PathBuf {
    runs.with_file_name("ingress").join("supervisor.sock")
}

pub fn end_ingress(runs: &Path) -> io::Result<()> {
    process::stop(&ingress_socket(runs))
}

/// Unmounts the volumes of a node and detaches its DRBD devices. The data is kept. No daemon may be using
/// the state directory.
pub fn unmount_volumes(state: &Path) -> io::Result<()> {
    unmount_all(&state.join("volumes"), &volume_evictor(state.join("runs")))
}

pub(crate) fn volume_evictor(runs: PathBuf) -> Evictor {
    Arc::new(move |lock| kill_users(&runs, lock))
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::folder::write_json;
    use crate::folder::{Stage, boot_id};
    use conduct_model::{Digest, InstanceId};

    /// A run folder whose instance ended `age_secs` ago.
    fn folder(runs: &Path, number: u128, bundle: BundleId, age_secs: u64) -> RunFolder {
        let instance = InstanceId::from_u128(number);
        let folder = RunFolder::for_instance(runs, instance);
        folder.create().unwrap();
        let record = Record { instance, bundle, boot: boot_id(), stage: Stage::Prepared };
        let done = folder.path().join("done.json");
        write_json(&done, &record).unwrap();
        std::fs::write(folder.path().join("content"), [0; 1000]).unwrap();
        let at = SystemTime::now() - Duration::from_secs(age_secs);
        let file = File::options().write(true).open(done).unwrap();
        file.set_modified(at).unwrap();
        folder
    }

    #[test]
    fn the_newest_folders_of_a_bundle_and_all_of_other_bundles_are_kept() {
        let runs = tempfile::tempdir().unwrap();
        let bundle = |text: &str| BundleId::plain(Digest::of(text.as_bytes()));
        let own: Vec<RunFolder> =
            (0..4).map(|age| folder(runs.path(), age, bundle("own"), age as u64)).collect();
        let other = folder(runs.path(), 9, bundle("other"), 100);
        remove_old_runs(runs.path(), bundle("own"), 2).unwrap();
        let kept: Vec<bool> = own.iter().map(|folder| folder.path().exists()).collect();
        assert_eq!(kept, [true, true, false, false]);
        assert!(other.path().exists());
    }

    #[test]
    fn over_the_size_limit_only_old_folders_are_removed_oldest_first() {
        let runs = tempfile::tempdir().unwrap();
        let bundle = BundleId::plain(Digest::of(b"own"));
        let all: Vec<RunFolder> = [100, 90, 80, 1]
            .into_iter()
            .zip(1..)
            .map(|(age, number)| folder(runs.path(), number, bundle, age))
            .collect();
        let whole = bytes_on_disk(runs.path()).unwrap();
        let kept = || -> Vec<bool> { all.iter().map(|folder| folder.path().exists()).collect() };
        limit_total_size(runs.path(), whole, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [true; 4]);
        limit_total_size(runs.path(), whole - 1, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [false, true, true, true]);
        limit_total_size(runs.path(), 0, Duration::from_secs(10)).unwrap();
        assert_eq!(kept(), [false, false, false, true]);
    }
}
