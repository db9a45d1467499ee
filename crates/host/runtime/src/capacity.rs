//! How much memory a node offers to its instances by default. The result does not depend on current
//! usage, so it is the same after a daemon restart.

use std::fs;
use std::path::Path;

use crate::usage::machine_memory;

/// Fixed part of the memory reserved for the operating system, the daemon, the router and the
/// ingress.
const RESERVE_BASE_BYTES: u64 = 256 << 20;
const RESERVE_PERCENT: u64 = 5;
const RESERVE_BYTES_MAX: u64 = 4 << 30;

/// Returns [`total_memory`] minus the memory reserved for the system.
pub fn default_memory_capacity() -> Option<u64> {
    total_memory().map(subtract_reserve)
}

/// Returns the machine's memory in bytes, or the cgroup limit if that is lower. Returns `None` if
/// `/proc/meminfo` is unavailable.
pub fn total_memory() -> Option<u64> {
    let total = machine_memory("MemTotal:")?;
    // A kernel without cgroups lacks the file, and has no limit.
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &memberships);
    Some(limit.map_or(total, |limit| limit.min(total)))
}

fn subtract_reserve(total: u64) -> u64 {
    let reserve = RESERVE_BASE_BYTES + total * RESERVE_PERCENT / 100;
    total - reserve.min(RESERVE_BYTES_MAX).min(total / 2)
}

/// Returns the lowest memory limit among a process's cgroup and its ancestors. `memberships` has
/// the format of `/proc/self/cgroup`.
fn cgroup_limit(mount: &Path, memberships: &str) -> Option<u64> {
    let limits = memberships.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let file = match controllers {
            "" => "memory.max",
            "memory" => "memory.limit_in_bytes",
            _ => return None,
        };

        Path::new(group)
            .ancestors()
            // Instances run outside of the daemon's unit, so its limit does not apply to them.
            .filter(|group| !group.ends_with("conductd.service"))
            .filter_map(|group| {
                fs::read_to_string(mount.join(controllers).join(group).join(file)).ok()
            })
            .filter_map(|limit| limit.trim().parse::<u64>().ok())
            .min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_suits_small_and_large_machines() {
        for (total_mib, capacity_mib) in [(256, 128), (2000, 1644), (1_004_096, 1_000_000)] {
            assert_eq!(subtract_reserve(total_mib << 20), capacity_mib << 20);
        }
    }

    #[test]
    fn the_lowest_limit_that_also_covers_instances_applies() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("outer/memory.max", "2000\n"),
            ("outer/inner/memory.max", "3000\n"),
            ("outer/inner/leaf/memory.max", "max\n"),
            ("conductd.service/memory.max", "500\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }

        assert_eq!(cgroup_limit(mount.path(), "0::/outer/inner/leaf\n"), Some(2000));
        assert_eq!(cgroup_limit(mount.path(), "0::/conductd.service\n"), None);
        // With cgroup v1, a container sees its own cgroup at the mount point.
        assert_eq!(cgroup_limit(mount.path(), "4:memory:/docker/1f\n0::/\n"), Some(1000));
    }
}
