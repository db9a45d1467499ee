//! Reads the resource usage of the machine and its instances from cgroups and `/proc`.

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
use crate::processes::supervised_pids;
use crate::protocol::{Engine, ShimSpec};
use crate::run_directory::{RunDir, read_json};
use crate::shim::clock::boot_millis;

/// Length of a clock tick, the unit of CPU time in `/proc`, on all supported architectures.
const TICK_MILLIS: u64 = 10;

/// Interval at which the resource usage of an idle instance is measured again. Its usage can still
/// change, because the kernel may reclaim its memory.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// A reading of an instance's CPU time, used to detect idle instances. If the CPU time is
/// unchanged, the previous usage metrics are reused. This check reads one file, whereas a full
/// measurement reads dozens.
pub(crate) struct CpuSample {
    /// The cgroup's `cpu.stat` file, kept open because opening it costs several times as much as
    /// reading it.
    counter: File,
    micros: u64,
    sampled_at: Instant,
}

impl CpuSample {
    /// Samples an instance's CPU time. Returns `None` if its cgroup does not account for all of its
    /// processes.
    pub(crate) fn take(spec: &ShimSpec) -> Option<CpuSample> {
        if has_docker(spec) {
            return None;
        }

        let mut counters =
            spec.cgroups.iter().filter_map(|cgroup| File::open(cgroup.join("cpu.stat")).ok());
        counters.find_map(|counter| {
            Some(CpuSample { micros: cpu_micros(&counter)?, counter, sampled_at: Instant::now() })
        })
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.sampled_at.elapsed() < IDLE_REFRESH_INTERVAL
            && cpu_micros(&self.counter) == Some(self.micros)
    }
}

/// Reads resource usage, caching the last result of each instance while it is idle.
#[derive(Default)]
pub(crate) struct UsageReader(Mutex<SortedMap<InstanceId, (Usage, Option<CpuSample>)>>);

impl UsageReader {
    pub(crate) fn read(
        &self,
        runs: &Path,
        volumes: Vec<VolumeUsage>,
    ) -> Result<NodeUsage, RuntimeError> {
        let mut cache = lock(&self.0);
        let mut before = std::mem::take(&mut *cache);
        cache.extend(RunDir::all(runs)?.into_iter().filter_map(|(instance, dir)| {
            let last = before.remove(&instance);
            let last =
                last.filter(|(_, sample)| sample.as_ref().is_some_and(CpuSample::is_unchanged));
            Some((instance, last.or_else(|| instance_usage(&dir))?))
        }));

        let instances = cache.iter().map(|(instance, (usage, _))| InstanceUsage {
            instance: instance.to_string(),
            usage: *usage,
        });
        let disk =
            statvfs(runs).map_err(|errno| RuntimeError::file("measure", runs)(errno.into()))?;
        Ok(NodeUsage {
            disk_bytes: disk.blocks().saturating_mul(disk.fragment_size()),
            disk_free_bytes: disk.blocks_available().saturating_mul(disk.fragment_size()),
            host: String::new(),
            requests: Default::default(),
            instances: instances.collect(),
            volumes,
            machine: machine_usage(),
            cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u32,
            uptime_ms: boot_millis(),
        })
    }
}

/// Returns the bytes that count toward each running instance's `disk-space`, excluding volumes.
pub(crate) fn read_disk_usage(runs: &Path) -> Result<SortedMap<InstanceId, u64>, RuntimeError> {
    let running = RunDir::all(runs)?.into_iter().filter(|(_, run)| run.record().exists());
    let measure = |(instance, dir): (InstanceId, RunDir)| {
        dir.disk_limit().exists().then(|| Some((instance, written_bytes(&dir).ok()?)))?
    };
    Ok(running.filter_map(measure).collect())
}

fn machine_usage() -> Option<Usage> {
    let ticks = parse_numbers(fs::read_to_string("/proc/stat").ok()?.lines().next()?);
    let [user, nice, system, _idle, _iowait, interrupts, soft_interrupts] = *ticks.first_chunk()?;
    let total = machine_memory("MemTotal:")?;
    Some(Usage {
        cpu_ms: (user + nice + system + interrupts + soft_interrupts) * TICK_MILLIS,
        memory_bytes: total.saturating_sub(machine_memory("MemAvailable:")?),
        memory_limit_bytes: Some(total),
        network_bytes: network_bytes(std::process::id()),
    })
}

pub(crate) fn machine_memory(key: &str) -> Option<u64> {
    read_field("/proc/meminfo", key).map(|kibibytes| kibibytes * 1024)
}

/// Measures an instance's resource usage. Returns `None` if it is not running, or if the Docker
/// engine runs its processes.
pub(crate) fn instance_usage(dir: &RunDir) -> Option<(Usage, Option<CpuSample>)> {
    let pids = Some(supervised_pids(dir)).filter(|pids| !pids.is_empty())?;
    let spec: ShimSpec = read_json(&dir.shim_spec()).ok()?.filter(|spec| !has_docker(spec))?;
    let activity = CpuSample::take(&spec);
    let shim = read_json(&dir.shim_pid()).ok()??;

    // Without cgroups, fall back to summing per-process values.
    let sum = |measure: fn(u32) -> Option<u64>| pids.iter().filter_map(|pid| measure(*pid)).sum();
    let groups = || spec.cgroups.iter().map(PathBuf::as_path);
    let usage = Usage {
        cpu_ms: activity
            .as_ref()
            .map_or_else(|| sum(process_cpu_millis), |sample| sample.micros / 1000),
        memory_bytes: groups().find_map(group_memory).unwrap_or_else(|| sum(process_memory)),
        // Compose services without a memory limit get a huge placeholder, which is not reported.
        memory_limit_bytes: spec
            .memory_limit_bytes
            .filter(|limit| machine_memory("MemTotal:").is_none_or(|total| *limit <= total)),
        network_bytes: spec.network.as_ref().and_then(|_| network_bytes(shim)),
    };
    Some((usage, activity))
}

fn has_docker(spec: &ShimSpec) -> bool {
    let mut containers = spec.components.iter().flat_map(|component| &component.container);
    containers.any(|container| matches!(container.engine, Engine::Docker(_)))
}

/// Reads `usage_usec` from the first line of `cpu.stat`.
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
        Some(
            read_field(group.join(file), "")?
                .saturating_sub(read_field(group.join("memory.stat"), cache)?),
        )
    })
}

/// Returns the CPU time of a process, including that of its reaped children.
fn process_cpu_millis(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    Some(times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() * TICK_MILLIS)
}

fn process_memory(pid: u32) -> Option<u64> {
    read_field(format!("/proc/{pid}/status"), "VmRSS:").map(|kibibytes| kibibytes * 1024)
}

/// Returns the bytes received and sent in a process's network namespace. Loopback traffic is
/// counted once.
fn network_bytes(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?;
    let mut interfaces = text.lines().filter_map(|line| line.trim_start().split_once(':'));
    interfaces.try_fold(0, |total, (name, line)| {
        let [received, .., sent] = *parse_numbers(line).first_chunk::<9>()?;
        Some(total + received + if name == "lo" { 0 } else { sent })
    })
}

/// Reads the number on the first line of `file` that starts with `key`.
pub(crate) fn read_field(file: impl AsRef<Path>, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    parse_numbers(text.lines().find_map(|line| line.strip_prefix(key))?).first().copied()
}

fn parse_numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}
