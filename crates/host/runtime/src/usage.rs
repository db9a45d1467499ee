//! Reads what the machine and its instances use, from control groups and `/proc`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conduct_api::{InstanceUsage, NodeUsage, Usage, VolumeUsage};
use conduct_io::tasks::lock;
use conduct_model::{InstanceId, SortedMap};
use nix::sys::statvfs::statvfs;

use crate::disk_limit::written_bytes;
use crate::error::RuntimeError;
use crate::folder::{RunFolder, read_json};
use crate::processes::supervised;
use crate::protocol::{Engine, ShimSpec};
use crate::shim::clock::boot_millis;

/// `/proc` counts processor time in these steps on all architectures that we support.
const TICK_MILLIS: u64 = 10;

/// An idle instance is measured this often all the same: the kernel can take its memory away.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);

/// The processor time of an instance at one moment. While it stays the same, the instance does nothing,
/// and need not be measured again. That costs one read, where a measurement costs dozens.
pub(crate) struct Activity {
    /// It stays open: finding the file costs several times as much as reading it.
    counter: File,
    micros: u64,
    at: Instant,
}

impl Activity {
    /// `None` if its control group does not count all its processes.
    pub(crate) fn of(spec: &ShimSpec) -> Option<Activity> {
        let mut counters =
            spec.cgroups.iter().filter_map(|it| File::open(it.join("cpu.stat")).ok());
        let counted = counters.find_map(|counter| {
            Some(Activity { micros: cpu_micros(&counter)?, counter, at: Instant::now() })
        });
        counted.filter(|_| !has_docker(spec))
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.at.elapsed() < IDLE_TIME_MAX && cpu_micros(&self.counter) == Some(self.micros)
    }
}

/// Remembers the last usage of each instance.
#[derive(Default)]
pub(crate) struct UsageReader(Mutex<SortedMap<InstanceId, (Usage, Option<Activity>)>>);

impl UsageReader {
    pub(crate) fn read(
        &self,
        runs: &Path,
        volumes: Vec<VolumeUsage>,
    ) -> Result<NodeUsage, RuntimeError> {
        let mut known = lock(&self.0);
        let mut before = std::mem::take(&mut *known);
        known.extend(RunFolder::all(runs)?.into_iter().filter_map(|(instance, folder)| {
            let last = before.remove(&instance);
            let last = last.filter(|(_, it)| it.as_ref().is_some_and(Activity::is_unchanged));
            Some((instance, last.or_else(|| of_instance(&folder))?))
        }));
        let instances = known.iter().map(|(instance, (usage, _))| InstanceUsage {
            instance: instance.to_string(),
            usage: *usage,
        });
        let disk = statvfs(runs).map_err(|it| RuntimeError::file("measure", runs)(it.into()))?;
        Ok(NodeUsage {
            disk_bytes: disk.blocks().saturating_mul(disk.fragment_size()),
            disk_free_bytes: disk.blocks_available().saturating_mul(disk.fragment_size()),
            host: String::new(),
            instances: instances.collect(),
            volumes,
            machine: of_machine(),
            cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u32,
            uptime_ms: boot_millis(),
        })
    }
}

/// What counts towards the `disk-space` of each running instance, without its volumes.
pub(crate) fn read_disk_use(runs: &Path) -> Result<SortedMap<InstanceId, u64>, RuntimeError> {
    let running = RunFolder::all(runs)?.into_iter().filter(|(_, it)| it.record().exists());
    let measure = |(instance, folder): (InstanceId, RunFolder)| {
        folder.disk_limit().exists().then(|| Some((instance, written_bytes(&folder).ok()?)))?
    };
    Ok(running.filter_map(measure).collect())
}

fn of_machine() -> Option<Usage> {
    let ticks = numbers(fs::read_to_string("/proc/stat").ok()?.lines().next()?);
    let [user, nice, system, _idle, _waiting, interrupts, soft_interrupts] =
        *ticks.first_chunk()?;
    let total = machine_memory("MemTotal:")?;
    Some(Usage {
        cpu_ms: (user + nice + system + interrupts + soft_interrupts) * TICK_MILLIS,
        memory_bytes: total.saturating_sub(machine_memory("MemAvailable:")?),
        memory_limit_bytes: Some(total),
        network_bytes: traffic(std::process::id()),
    })
}

pub(crate) fn machine_memory(key: &str) -> Option<u64> {
    field("/proc/meminfo", key).map(|kibibytes| kibibytes * 1024)
}

/// `None` if the instance does not run, or if its processes belong to a Docker engine.
fn of_instance(folder: &RunFolder) -> Option<(Usage, Option<Activity>)> {
    let pids = Some(supervised(folder)).filter(|pids| !pids.is_empty())?;
    let spec: ShimSpec = read_json(&folder.shim_spec()).ok()?.filter(|it| !has_docker(it))?;
    let activity = Activity::of(&spec);
    let shim = read_json(&folder.shim_pid()).ok()??;
    // Without control groups, the sums over the processes have to do.
    let sum = |of: fn(u32) -> Option<u64>| pids.iter().filter_map(|pid| of(*pid)).sum();
    let groups = || spec.cgroups.iter().map(PathBuf::as_path);
    let usage = Usage {
        cpu_ms: activity.as_ref().map_or_else(|| sum(process_cpu_millis), |it| it.micros / 1000),
        memory_bytes: groups().find_map(group_memory).unwrap_or_else(|| sum(process_memory)),
        // Services of Compose files have a limit that no machine reaches, unless they set one.
        memory_limit_bytes: spec
            .memory_limit_bytes
            .filter(|limit| machine_memory("MemTotal:").is_none_or(|total| *limit <= total)),
        network_bytes: spec.network.as_ref().and_then(|_| traffic(shim)),
    };
    Some((usage, activity))
}

fn has_docker(spec: &ShimSpec) -> bool {
    let mut containers = spec.components.iter().flat_map(|it| &it.container);
    containers.any(|it| matches!(it.engine, Engine::Docker(_)))
}

/// It is in the first line.
fn cpu_micros(counter: &File) -> Option<u64> {
    let mut bytes = [0; 64];
    let length = counter.read_at(&mut bytes, 0).ok()?;
    let (line, _) = str::from_utf8(&bytes[..length]).ok()?.split_once('\n')?;
    line.strip_prefix("usage_usec ")?.parse().ok()
}

fn group_memory(group: &Path) -> Option<u64> {
    let versions =
        [("memory.current", "inactive_file "), ("memory.usage_in_bytes", "total_inactive_file ")];
    versions.into_iter().find_map(|(file, cache)| {
        Some(field(group.join(file), "")?.saturating_sub(field(group.join("memory.stat"), cache)?))
    })
}

/// With the time of children that have ended.
fn process_cpu_millis(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    Some(times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() * TICK_MILLIS)
}

fn process_memory(pid: u32) -> Option<u64> {
    field(format!("/proc/{pid}/status"), "VmRSS:").map(|kibibytes| kibibytes * 1024)
}

/// Bytes in the network of a process. Its loopback has no direction.
fn traffic(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?;
    let mut interfaces = text.lines().filter_map(|line| line.trim_start().split_once(':'));
    interfaces.try_fold(0, |all, (name, line)| {
        let [received, .., sent] = *numbers(line).first_chunk::<9>()?;
        Some(all + received + if name == "lo" { 0 } else { sent })
    })
}

/// The number in the first line that begins with `key`.
fn field(file: impl AsRef<Path>, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    numbers(text.lines().find_map(|line| line.strip_prefix(key))?).first().copied()
}

fn numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}
