//! Control groups of instances, version 1 or 2: limits, counters, and killing all processes.
//! [`CgroupMounts`] finds the hierarchies of the machine and creates groups, [`Cgroups`] are the
//! groups of one instance.
//!
//! An instance has one group in each hierarchy with a controller that we use. The limits are set on
//! this group. Its processes are in groups below: `run` for those that the shim starts, and one per
//! container. Without permission to create groups instances still run, and [`Cgroups::unenforced`]
//! names the limits that do not hold.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// Group of all nodes on this machine, relative to each hierarchy.
const ROOT_GROUP: &str = "conduct";

/// Group of the processes that the shim starts itself, below the instance's group.
const PROCESS_GROUP: &str = "run";

const GROUP_ATTEMPTS_MAX: usize = 3;

/// Resource limits of one instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// `None`: unlimited.
    pub(crate) memory_bytes: Option<u64>,
    /// When the node is short of memory, the kernel first takes it from instances above this.
    pub(crate) memory_reserved_bytes: u64,
    /// The weight among instances that wait for a processor.
    pub(crate) cpu_millis: u64,
    pub(crate) cpu_limit_millis: Option<u64>,
    pub(crate) processes: u64,
}

/// The kernel's default for the time in which a group can use its quota.
pub(crate) const CPU_PERIOD_MICROS: u64 = 100_000;

impl Limits {
    pub(crate) fn cpu_quota_micros(&self) -> Option<u64> {
        self.cpu_limit_millis.map(|millis| millis.saturating_mul(CPU_PERIOD_MICROS / 1000))
    }
}

/// Mount points of the machine's cgroup hierarchies.
#[derive(Clone, Debug, Default)]
pub(crate) struct CgroupMounts {
    /// Version 2. It can exist beside version 1.
    unified: Option<PathBuf>,
    /// Version 1 has one hierarchy per controller.
    memory: Option<PathBuf>,
    cpu: Option<PathBuf>,
    pids: Option<PathBuf>,
    /// All hierarchies, including those that only runc uses.
    all: BTreeSet<PathBuf>,
}

/// The groups of one instance.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Cgroups {
    /// Groups that hold the instance's processes.
    pub(crate) paths: Vec<PathBuf>,
    /// Groups in the other hierarchies. Only runc creates them.
    pub(crate) runc_paths: Vec<PathBuf>,
    /// Limits that this machine does not enforce.
    pub(crate) unenforced: Vec<&'static str>,
}

impl CgroupMounts {
    pub(crate) fn find() -> CgroupMounts {
        CgroupMounts::read(&fs::read_to_string("/proc/self/mounts").unwrap_or_default())
    }

    fn read(text: &str) -> CgroupMounts {
        let mut mounts = CgroupMounts::default();
        for line in text.lines() {
            let mut parts = line.split(' ');
            let (Some(_), Some(path), Some(kind), Some(options)) =
                (parts.next(), parts.next(), parts.next(), parts.next())
            else {
                continue;
            };
            let has = |controller| options.split(',').any(|option| option == controller);
            let path = PathBuf::from(path);
            if kind == "cgroup" || kind == "cgroup2" {
                mounts.all.insert(path.clone());
            }
            match kind {
                "cgroup2" => mounts.unified = Some(path),
                "cgroup" if has("memory") => mounts.memory = Some(path),
                "cgroup" if has("cpu") => mounts.cpu = Some(path),
                "cgroup" if has("pids") => mounts.pids = Some(path),
                _ => {}
            }
        }
        mounts
    }

    /// Creates the groups of an instance and sets the limits that the machine supports.
    pub(crate) fn create(&self, name: &str, instance: &str, limits: &Limits) -> Cgroups {
        let mut groups = Cgroups::default();
        let place = Path::new(ROOT_GROUP).join(name).join(instance);
        let created: Vec<&PathBuf> = [&self.unified, &self.memory, &self.cpu, &self.pids]
            .into_iter()
            .flatten()
            .filter(|tree| create_group(tree, &place).is_ok())
            .collect();
        for tree in &created {
            set_cpu_weight(tree, name);
        }
        let in_tree = |tree: &Option<PathBuf>| {
            let tree = tree.as_ref().filter(|tree| created.contains(tree))?;
            Some(tree.join(&place))
        };
        let unified = in_tree(&self.unified);
        // Version 2 if it has the controller, else the controller's own hierarchy.
        let set = |own: &Option<PathBuf>, new: (&str, String), old: (&str, String)| {
            let write = |group: &Option<PathBuf>, (file, value): (&str, String)| {
                let group = group.as_ref();
                group.is_some_and(|group| fs::write(group.join(file), value).is_ok())
            };
            write(&unified, new) || write(&in_tree(own), old)
        };
        let memory = limits.memory_bytes.map(|bytes| bytes.to_string());
        let new = memory.clone().unwrap_or_else(|| "max".to_owned());
        let old = memory.unwrap_or_else(|| "-1".to_owned());
        let limited =
            set(&self.memory, ("memory.max", new), ("memory.limit_in_bytes", old.clone()));
        if limited && limits.memory_bytes.is_some() {
            // Without swap, an instance above its limit is killed at once. Machines without swap do
            // not have these files.
            set(
                &self.memory,
                ("memory.swap.max", "0".to_owned()),
                ("memory.memsw.limit_in_bytes", old),
            );
        }
        let reserved = limits.memory_reserved_bytes.to_string();
        set(
            &self.memory,
            ("memory.low", reserved.clone()),
            ("memory.soft_limit_in_bytes", reserved),
        );
        let throttled = limits.cpu_quota_micros().is_none_or(|quota| {
            set(&self.cpu, ("cpu.max", quota.to_string()), ("cpu.cfs_quota_us", quota.to_string()))
        });
        let weight = (limits.cpu_millis / 10).clamp(1, 10_000);
        let shares = (limits.cpu_millis.saturating_mul(1024) / 1000).max(2);
        let shared =
            set(&self.cpu, ("cpu.weight", weight.to_string()), ("cpu.shares", shares.to_string()));
        let processes_max = limits.processes.to_string();
        let counted =
            set(&self.pids, ("pids.max", processes_max.clone()), ("pids.max", processes_max));
        groups.unenforced = [
            (limited, "memory"),
            (shared, "processor shares"),
            (throttled, "cpu-limit"),
            (counted, "processes"),
        ]
        .into_iter()
        .filter(|(is_set, _)| !is_set)
        .map(|(_, what)| what)
        .collect();
        groups.paths = created.iter().map(|tree| tree.join(&place)).collect();
        let others = self.all.iter().filter(|tree| !created.contains(tree));
        groups.runc_paths = others.map(|tree| tree.join(&place)).collect();
        groups
    }

    /// Removes the groups that all instances of a node share. Groups that are still in use stay.
    pub(crate) fn remove(&self, name: &str) {
        for tree in &self.all {
            let ours = tree.join(ROOT_GROUP);
            // Removing a group fails while it has processes or groups of other nodes, as it should.
            let _ = fs::remove_dir(ours.join(name));
            let _ = fs::remove_dir(&ours);
        }
    }
}

impl CgroupMounts {
    /// The existing groups of a node's instances.
    pub(crate) fn existing(&self, name: &str) -> BTreeMap<String, Cgroups> {
        let mut found: BTreeMap<String, Cgroups> = BTreeMap::new();
        for tree in &self.all {
            let place = tree.join(ROOT_GROUP).join(name);
            for entry in fs::read_dir(place).into_iter().flatten().flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    let instance = entry.file_name().to_string_lossy().into_owned();
                    found.entry(instance).or_default().paths.push(entry.path());
                }
            }
        }
        found
    }
}

/// Creates a group and its process group, and enables the controllers on the way down.
fn create_group(tree: &Path, place: &Path) -> io::Result<()> {
    let group = tree.join(place).join(PROCESS_GROUP);
    // Another node on this machine can remove an empty parent group at the same time.
    let created = (0..GROUP_ATTEMPTS_MAX).any(|_| fs::create_dir_all(&group).is_ok());
    if !created {
        fs::create_dir_all(&group)?;
    }
    let mut above = tree.to_owned();
    for part in place {
        // The kernel refuses controllers that the hierarchy lacks. Setting the limits shows which
        // ones.
        for controller in ["+memory", "+pids", "+cpu"] {
            let _ = fs::write(above.join("cgroup.subtree_control"), controller);
        }
        above.push(part);
    }
    Ok(())
}

/// Gives all instances together a weight that matches the number of processors. By default they
/// would share what one process of the host gets.
fn set_cpu_weight(tree: &Path, name: &str) {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u64;
    let top = tree.join(ROOT_GROUP);
    for group in [top.clone(), top.join(name)] {
        for (file, value) in [("cpu.shares", cpus * 1024), ("cpu.weight", (cpus * 100).min(10_000))]
        {
            // Version 1 has `cpu.shares`, version 2 has `cpu.weight`.
            let path = group.join(file);
            if path.exists()
                && let Err(error) = fs::write(&path, value.to_string())
            {
                tracing::debug!(path = %path.display(), %error, "could not set the CPU weight of instances");
            }
        }
    }
}

impl Cgroups {
    pub(crate) fn from_paths(paths: Vec<PathBuf>, runc_paths: Vec<PathBuf>) -> Cgroups {
        Cgroups { paths, runc_paths, unenforced: Vec::new() }
    }

    /// Removes the limits of memory and processor time that this machine does not enforce.
    pub(crate) fn enforced(&self, limits: Limits) -> Limits {
        let holds = |limit| !self.unenforced.contains(&limit);
        Limits {
            memory_bytes: limits.memory_bytes.filter(|_| holds("memory")),
            cpu_limit_millis: limits.cpu_limit_millis.filter(|_| holds("cpu-limit")),
            ..limits
        }
    }

    /// The group that runc creates for a component, relative to each hierarchy.
    pub(crate) fn container_path(name: &str, instance: &str, component: &str) -> String {
        format!("/{ROOT_GROUP}/{name}/{instance}/{component}.container")
    }

    /// Moves a process into all groups. This also runs between fork and exec, so it must not take
    /// locks or start threads.
    pub(crate) fn add_process(&self, pid: u32) -> io::Result<()> {
        for group in &self.paths {
            fs::write(group.join(PROCESS_GROUP).join("cgroup.procs"), pid.to_string())?;
        }
        Ok(())
    }

    /// Ids of all processes in the groups.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let mut pids: Vec<u32> = self
            .paths
            .iter()
            .flat_map(|group| with_descendants(group))
            .filter_map(|group| fs::read_to_string(group.join("cgroup.procs")).ok())
            .flat_map(|text| text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<_>>())
            .collect();
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Kills all processes at once. Returns `false` if the kernel does not support this.
    pub(crate) fn kill(&self) -> bool {
        self.paths.iter().any(|group| fs::write(group.join("cgroup.kill"), "1").is_ok())
    }

    /// Number of processes that the kernel killed because of the memory limit.
    pub(crate) fn out_of_memory_kills(&self) -> u64 {
        let count = |group: &Path, file: &str| {
            let text = fs::read_to_string(group.join(file)).ok()?;
            text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse::<u64>().ok())
        };
        let of = |group: &PathBuf| {
            // Version 2 includes the groups below, version 1 does not.
            count(group, "memory.events").unwrap_or_else(|| {
                let groups = with_descendants(group);
                let counts = groups.iter().filter_map(|group| count(group, "memory.oom_control"));
                counts.sum()
            })
        };
        self.paths.iter().map(of).max().unwrap_or(0)
    }

    /// The highest memory use so far, if the machine measures it.
    pub(crate) fn memory_peak_bytes(&self) -> Option<u64> {
        let files = ["memory.peak", "memory.max_usage_in_bytes"];
        self.paths
            .iter()
            .flat_map(|group| files.map(|file| group.join(file)))
            .find_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
    }

    /// Removes the groups. Groups that still have processes stay.
    pub(crate) fn remove(&self) {
        for group in self.paths.iter().chain(&self.runc_paths) {
            for group in with_descendants(group).iter().rev() {
                if let Err(error) = fs::remove_dir(group)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    tracing::debug!(group = %group.display(), %error, "could not remove a control group");
                }
            }
        }
    }
}

/// A group and all groups below it, parents first.
fn with_descendants(group: &Path) -> Vec<PathBuf> {
    let mut found = vec![group.to_owned()];
    let mut next = 0;
    while next < found.len() {
        let entries = fs::read_dir(&found[next]).into_iter().flatten().flatten();
        let inner = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let inner: Vec<PathBuf> = inner.map(|entry| entry.path()).collect();
        found.extend(inner);
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        memory_bytes: Some(64 << 20),
        memory_reserved_bytes: 1 << 20,
        cpu_millis: 100,
        cpu_limit_millis: None,
        processes: 1024,
    };

    #[test]
    fn processes_in_groups_can_be_killed_and_the_groups_removed() {
        let mounts = CgroupMounts::find();
        let name = format!("test-{}", std::process::id());
        let groups = mounts.create(&name, "one", &LIMITS);
        if groups.paths.is_empty() {
            assert_eq!(groups.unenforced, ["memory", "processor shares", "processes"]);
            return;
        }
        let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
        groups.add_process(child.id()).unwrap();
        assert_eq!(groups.pids(), [child.id()]);
        if !groups.kill() {
            child.kill().unwrap();
        }
        child.wait().unwrap();
        assert!(groups.pids().is_empty());
        groups.remove();
        assert!(groups.paths.iter().all(|group| !group.exists()));
        for group in &groups.paths {
            let _ = fs::remove_dir(group.parent().unwrap());
        }
    }

    /// Fake hierarchies: plain folders, so that the test can read what was written.
    fn fake(version_1: &[&str], version_2: bool) -> (tempfile::TempDir, CgroupMounts) {
        let folder = tempfile::tempdir().unwrap();
        let mut text = String::new();
        for controller in version_1 {
            let tree = folder.path().join(controller);
            fs::create_dir(&tree).unwrap();
            text += &format!("cgroup {} cgroup rw,{controller} 0 0\n", tree.display());
        }
        if version_2 {
            let tree = folder.path().join("unified");
            fs::create_dir(&tree).unwrap();
            text += &format!("cgroup2 {} cgroup2 rw 0 0\n", tree.display());
        }
        let mounts = CgroupMounts::read(&text);
        (folder, mounts)
    }

    fn written(folder: &tempfile::TempDir, path: &str) -> String {
        fs::read_to_string(folder.path().join(path)).unwrap_or_default()
    }

    #[test]
    fn limits_are_written_where_the_controllers_are() {
        let (folder, mounts) = fake(&["memory", "cpu", "pids", "freezer"], false);
        let groups = mounts.create("here", "one", &LIMITS);
        assert_eq!(groups.unenforced, [""; 0]);
        let place = "conduct/here/one";
        assert_eq!(written(&folder, &format!("memory/{place}/memory.limit_in_bytes")), "67108864");
        assert_eq!(written(&folder, &format!("cpu/{place}/cpu.shares")), "102");
        assert_eq!(written(&folder, &format!("pids/{place}/pids.max")), "1024");
        assert_eq!(groups.runc_paths, [folder.path().join("freezer").join(place)]);

        let (folder, mounts) = fake(&[], true);
        let groups =
            mounts.create("here", "one", &Limits { cpu_limit_millis: Some(1500), ..LIMITS });
        assert_eq!(written(&folder, "unified/conduct/here/one/cpu.max"), "150000");
        assert_eq!(written(&folder, "unified/conduct/here/one/memory.low"), "1048576");
        assert_eq!(groups.unenforced, [""; 0]);
        assert_eq!(written(&folder, "unified/conduct/here/one/memory.max"), "67108864");
        assert_eq!(written(&folder, "unified/conduct/here/one/cpu.weight"), "10");
        assert_eq!(groups.paths.len(), 1);
    }

    #[test]
    fn limits_without_a_controller_are_reported_as_unenforced() {
        let (_folder, mounts) = fake(&["cpu", "pids"], false);
        assert_eq!(mounts.create("here", "one", &LIMITS).unenforced, ["memory"]);
        let (_folder, mounts) = fake(&[], false);
        assert_eq!(
            mounts.create("here", "one", &LIMITS).unenforced,
            ["memory", "processor shares", "processes"]
        );
    }
}
