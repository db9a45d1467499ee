//! Control groups of instances, version 1 or 2: limits, counters, and killing all processes.
//! [`NodeGroups`] has the place for the groups of a node and creates them, [`Cgroups`] are the groups of
//! one instance.
//!
//! An instance has one group in each hierarchy with a controller that we use. The limits are set on
//! this group. Its processes are in groups below: `run` for those that the shim starts, and one per
//! container. Where a machine lacks a controller or the permission, instances still run, and
//! [`NodeGroups::gap`] names the limits that do not hold. Any other error fails the start.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, FromRawFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use conduct_helper::isolation::step;
use conduct_model::{SortedMap, SortedSet};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::libc::{EFD_CLOEXEC, EFD_NONBLOCK, eventfd};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{AccessFlags, faccessat};
use serde::{Deserialize, Serialize};

use crate::delegation::{Delegation, LEAF_GROUP, Stopper};

/// Group of all nodes on a machine whose service manager delegates nothing to them.
const ROOT_GROUP: &str = "conduct";

/// Group of the processes that the shim starts itself, below the instance's group.
const PROCESS_GROUP: &str = "run";

/// Other nodes can remove an empty parent group, and new processes can appear in a group.
const GROUP_ATTEMPTS_MAX: usize = 5;

/// The controllers that we use, and what they limit.
const CONTROLLERS: [(&str, &str); 3] =
    [(MEMORY, "memory"), (CPU, "processor shares, cpu-limit"), (PIDS, "processes")];
const MEMORY: &str = "memory";
const CPU: &str = "cpu";
const PIDS: &str = "pids";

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
        // The kernel refuses less than a millisecond.
        self.cpu_limit_millis
            .map(|millis| millis.saturating_mul(CPU_PERIOD_MICROS / 1000).max(1000))
    }
}

/// Mount points of the machine's cgroup hierarchies.
#[derive(Debug, Default)]
struct Mounts {
    /// Version 2. It can exist beside version 1.
    unified: Option<PathBuf>,
    /// Version 1 has one hierarchy per controller.
    separate: SortedMap<&'static str, PathBuf>,
    /// All hierarchies, including those that only runc uses.
    all: SortedSet<PathBuf>,
}

impl Mounts {
    fn find() -> Mounts {
        let mut mounts = Mounts::default();
        for line in fs::read_to_string("/proc/self/mounts").unwrap_or_default().lines() {
            let [_, path, kind @ ("cgroup" | "cgroup2"), options, ..] =
                line.split(' ').collect::<Vec<_>>()[..]
            else {
                continue;
            };
            mounts.all.insert(path.into());
            if kind == "cgroup2" {
                mounts.unified = Some(path.into());
            }
            for (controller, _) in CONTROLLERS {
                if options.split(',').any(|option| option == controller) {
                    mounts.separate.insert(controller, path.into());
                }
            }
        }
        mounts
    }
}

/// The group that holds the groups of a node's instances, in each hierarchy.
#[derive(Debug)]
pub(crate) struct NodeGroups {
    mounts: Mounts,
    delegation: Option<Delegation>,
    /// The highest group that the node may change, relative to each hierarchy.
    top: PathBuf,
    /// The node's own group below it, relative to each hierarchy.
    place: PathBuf,
    /// The hierarchies in which the node has its group.
    trees: SortedSet<PathBuf>,
    /// The hierarchy of each controller that works.
    controllers: SortedMap<&'static str, PathBuf>,
    /// Why others do not work.
    problem: Option<String>,
    /// Memory limit of all instances together.
    memory_cap_bytes: Option<u64>,
    /// Two threads must not write sums of different age.
    reserving: Mutex<()>,
}

/// The groups of one instance.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Cgroups {
    /// Groups that hold the instance's processes.
    pub(crate) paths: Vec<PathBuf>,
    /// Groups in the other hierarchies. Only runc creates them.
    pub(crate) runc_paths: Vec<PathBuf>,
    /// The same, relative to each hierarchy.
    place: PathBuf,
    /// The controllers that enforce its limits.
    controllers: Vec<&'static str>,
}

/// The limits that `conductd doctor` tries to set.
pub(crate) const DOCTOR_LIMITS: Limits = Limits {
    memory_bytes: Some(1 << 30),
    memory_reserved_bytes: 0,
    cpu_millis: 1000,
    cpu_limit_millis: Some(1000),
    processes: 1024,
};

/// Creates and removes the groups of an instance. The error names the limits that this machine does not
/// enforce, and why.
pub fn test_limits() -> Result<(), String> {
    let node = NodeGroups::open_for_doctor();
    let created = node.create("once", &DOCTOR_LIMITS).map(|groups| groups.remove());
    node.remove();
    created.map_err(|error| format!("instances cannot start: {error}"))?;
    node.gap().map_or(Ok(()), Err)
}

impl NodeGroups {
    /// The groups that a node called `name` has without delegation. Changes nothing.
    pub(crate) fn find(name: &str) -> NodeGroups {
        NodeGroups {
            mounts: Mounts::find(),
            delegation: None,
            top: PathBuf::new(),
            place: Path::new(ROOT_GROUP).join(name),
            trees: SortedSet::new(),
            controllers: SortedMap::new(),
            problem: None,
            memory_cap_bytes: None,
            reserving: Mutex::new(()),
        }
    }

    /// Asks systemd for a subtree where it manages the groups, and creates the node's group.
    pub(crate) fn open(name: &str, stopper: Option<Stopper<'_>>) -> NodeGroups {
        let mut node = NodeGroups::find(name);
        if let Some(tree) = node.mounts.unified.as_ref().filter(|_| node.mounts.all.len() == 1) {
            match Delegation::request(tree, stopper, cpu_weight(machine_cpu_millis())) {
                Ok(None) => {}
                Ok(Some(delegation)) => {
                    node.top = delegation.group().to_owned();
                    node.place = node.top.join(name);
                    node.delegation = Some(delegation);
                }
                Err(why) => {
                    tracing::warn!(%why, "systemd has not delegated a control group");
                    node.problem = Some(why.to_string());
                }
            }
        }
        let trees = node.mounts.unified.iter().chain(node.mounts.separate.values());
        for tree in trees.cloned().collect::<SortedSet<_>>() {
            match node.create_own_group(&tree) {
                Ok(()) => node.trees.extend([tree]),
                Err(why) => _ = node.problem.get_or_insert(why.to_string()),
            }
        }
        for (controller, _) in CONTROLLERS {
            let tree = node.mounts.separate.get(controller).or(node.mounts.unified.as_ref());
            let Some(tree) = tree.filter(|tree| node.trees.contains(*tree)).cloned() else {
                continue;
            };
            match node.enable(controller, &tree) {
                Ok(()) => node.controllers.extend([(controller, tree)]),
                Err(why) => _ = node.problem.get_or_insert(why.to_string()),
            }
        }
        node
    }

    /// Limits the memory of all instances together, so that they run out of it before the host does.
    pub(crate) fn with_memory_cap(mut self, bytes: Option<u64>) -> NodeGroups {
        self.memory_cap_bytes = bytes;
        // cgroup v1 rejects a limit below the current usage. The daemon must still adopt its instances.
        if let Err(error) = self.write_memory_cap() {
            tracing::warn!(%error, "could not limit the total memory of instances");
        }
        self
    }

    fn write_memory_cap(&self) -> io::Result<()> {
        let Some((tree, bytes)) = self.controllers.get(MEMORY).zip(self.memory_cap_bytes) else {
            return Ok(());
        };
        let file = if self.is_unified(tree) { "memory.max" } else { "memory.limit_in_bytes" };
        write(&tree.join(&self.place), file, bytes)
    }

    /// Cgroups for `conductd doctor`, separate from those of a running daemon.
    pub(crate) fn open_for_doctor() -> NodeGroups {
        NodeGroups::open(&format!("test-{}", std::process::id()), None)
    }

    /// Names the limits that do not hold on this machine, and why.
    pub(crate) fn gap(&self) -> Option<String> {
        let missing = CONTROLLERS.iter().filter(|(name, _)| !self.controllers.contains_key(name));
        let missing = missing.map(|(_, limits)| *limits).collect::<Vec<_>>().join(", ");
        let why = self.problem.as_deref().unwrap_or("no control groups are mounted for them");
        (!missing.is_empty()).then(|| format!("instances are not limited in {missing}: {why}"))
    }

    fn create_own_group(&self, tree: &Path) -> io::Result<()> {
        let group = tree.join(&self.place);
        step(&format!("create {}", group.display()), retry(|| fs::create_dir_all(&group)))?;
        // A node of another user, such as an earlier sandbox of root, can have left the group.
        let access = faccessat(AT_FDCWD, &group, AccessFlags::W_OK, AtFlags::AT_EACCESS);
        step(&format!("write to {}", group.display()), access.map_err(io::Error::from))
    }

    /// The groups that the node has created above its instances, from the lowest to the highest.
    fn own_groups(&self, tree: &Path) -> impl Iterator<Item = PathBuf> {
        self.place.ancestors().take_while(|it| *it != self.top).map(move |it| tree.join(it))
    }

    /// Makes a controller available to the groups of instances.
    fn enable(&self, controller: &str, tree: &Path) -> io::Result<()> {
        if self.is_unified(tree) {
            let top = tree.join(&self.top);
            if !read(&top, "cgroup.controllers")?.split_whitespace().any(|it| it == controller) {
                let why = format!("{} does not have the controller {controller}", top.display());
                return Err(io::Error::other(why));
            }
            let groups: Vec<_> = self.own_groups(tree).chain([top]).collect();
            for group in groups.iter().rev() {
                retry(|| {
                    move_processes_to_leaf(group)?;
                    write(group, "cgroup.subtree_control", format_args!("+{controller}"))
                })?;
            }
        }
        if controller == CPU {
            // By default all instances together would get what one process of the host gets.
            for group in self.own_groups(tree) {
                self.set_cpu_weight(&group, machine_cpu_millis())?;
            }
        }
        Ok(())
    }

    fn is_unified(&self, group: &Path) -> bool {
        let is_below = |tree: &PathBuf| group.starts_with(tree);
        self.mounts.unified.iter().any(is_below) && !self.mounts.separate.values().any(is_below)
    }

    fn set_cpu_weight(&self, group: &Path, cpu_millis: u64) -> io::Result<()> {
        match self.is_unified(group) {
            true => write(group, "cpu.weight", cpu_weight(cpu_millis)),
            false => write(group, "cpu.shares", (cpu_millis.saturating_mul(1024) / 1000).max(2)),
        }
    }

    /// Creates the groups of an instance and sets the limits that the machine supports.
    pub(crate) fn create(&self, instance: &str, limits: &Limits) -> io::Result<Cgroups> {
        // An operator can stop the unit that holds the node's group.
        if self.trees.iter().any(|tree| !tree.join(&self.place).exists()) {
            self.delegation.iter().try_for_each(Delegation::renew)?;
            self.trees.iter().try_for_each(|tree| self.create_own_group(tree))?;
            self.controllers.iter().try_for_each(|(name, tree)| self.enable(name, tree))?;
            self.write_memory_cap()?;
        }
        let place = self.place.join(instance);
        let groups = Cgroups {
            paths: self.trees.iter().map(|tree| tree.join(&place)).collect(),
            runc_paths: self.mounts.all.difference(&self.trees).map(|it| it.join(&place)).collect(),
            controllers: self.controllers.keys().copied().collect(),
            place,
        };
        let create = || {
            for group in &groups.paths {
                let created = fs::create_dir_all(group.join(PROCESS_GROUP));
                step(&format!("create {}", group.display()), created)?;
            }
            let mut controllers = self.controllers.iter();
            controllers
                .try_for_each(|(name, tree)| self.limit(name, &tree.join(&groups.place), limits))
        };
        create().inspect_err(|_| groups.remove())?;
        Ok(groups)
    }

    fn limit(&self, controller: &str, group: &Path, limits: &Limits) -> io::Result<()> {
        let is_unified = self.is_unified(group);
        let file = |new, old| if is_unified { new } else { old };
        match controller {
            MEMORY => {
                if let Some(bytes) = limits.memory_bytes {
                    write(group, file("memory.max", "memory.limit_in_bytes"), bytes)?;
                    // Without swap, an instance above its limit is killed at once. A kernel that
                    // does not count swap lacks the file.
                    let swap = file("memory.swap.max", "memory.memsw.limit_in_bytes");
                    if group.join(swap).exists() {
                        write(group, swap, if is_unified { 0 } else { bytes })?;
                    }
                }
                let bytes = limits.memory_reserved_bytes;
                write(group, file("memory.low", "memory.soft_limit_in_bytes"), bytes)?;
                if is_unified {
                    write(group, "cgroup.subtree_control", "+memory")?;
                    write(&group.join(PROCESS_GROUP), "memory.low", bytes)?;
                }
                Ok(())
            }
            CPU => {
                if let Some(quota) = limits.cpu_quota_micros() {
                    write(group, file("cpu.max", "cpu.cfs_quota_us"), quota)?;
                }
                self.set_cpu_weight(group, limits.cpu_millis)
            }
            _ => write(group, "pids.max", limits.processes),
        }
    }

    /// Gives each group above the instances the sum of their reservations: the kernel protects a group
    /// only as far as its parents are protected. Call it when an instance has started or ended. Blocks.
    pub(crate) fn update_reservations(&self) {
        let Some(tree) = self.controllers.get(MEMORY).filter(|tree| self.is_unified(tree)) else {
            return;
        };
        let _only_one = self.reserving.lock().unwrap_or_else(PoisonError::into_inner);
        let reserved = |group: &Path| read(group, "memory.low").ok()?.trim().parse::<u64>().ok();
        let sum = |group: &Path| {
            children(group).filter_map(|it| reserved(&it)).fold(0, u64::saturating_add)
        };
        let update = || {
            for group in self.own_groups(tree) {
                write(&group, "memory.low", sum(&group))?;
            }
            let top = tree.join(&self.top);
            match (&self.delegation, sum(&top)) {
                (Some(unit), bytes) if reserved(&top) != Some(bytes) => unit.reserve_memory(bytes),
                _ => Ok(()),
            }
        };
        // The group is gone when the unit that holds it has stopped.
        if let Err(error) = update()
            && tree.join(&self.place).exists()
        {
            tracing::warn!(%error, "could not reserve memory for instances");
        }
    }

    /// Removes the groups that all instances of the node share. Groups that are still in use stay.
    pub(crate) fn remove(&self) {
        for group in self.mounts.all.iter().flat_map(|tree| self.own_groups(tree)) {
            // Removing a group fails while it has processes or groups of other nodes, as it should.
            let _ = fs::remove_dir(group);
        }
    }

    /// The existing groups of the node's instances.
    pub(crate) fn existing(&self) -> SortedMap<String, Cgroups> {
        let mut found: SortedMap<String, Cgroups> = SortedMap::new();
        for group in self.mounts.all.iter().flat_map(|tree| children(&tree.join(&self.place))) {
            let instance = group.file_name().unwrap_or_default().to_string_lossy().into_owned();
            found.entry(instance).or_default().paths.push(group);
        }
        found
    }
}

/// Only the root of the machine may have both processes and controllers for the groups below. The root
/// that a container sees is an ordinary group, and so is a delegated one.
fn move_processes_to_leaf(group: &Path) -> io::Result<()> {
    if !group.join("cgroup.type").exists() {
        return Ok(());
    }
    let leaf = group.join(LEAF_GROUP);
    for pid in read(group, "cgroup.procs")?.lines() {
        step(&format!("create {}", leaf.display()), fs::create_dir_all(&leaf))?;
        match fs::write(leaf.join("cgroup.procs"), pid) {
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {}
            moved => step(&format!("move process {pid} to {}", leaf.display()), moved)?,
        }
    }
    Ok(())
}

fn retry(attempt: impl Fn() -> io::Result<()>) -> io::Result<()> {
    (1..GROUP_ATTEMPTS_MAX).fold(attempt(), |result, _| result.or_else(|_| attempt()))
}

fn read(group: &Path, file: &str) -> io::Result<String> {
    let path = group.join(file);
    step(&format!("read {}", path.display()), fs::read_to_string(&path))
}

fn write(group: &Path, file: &str, value: impl std::fmt::Display) -> io::Result<()> {
    let (path, value) = (group.join(file), value.to_string());
    step(&format!("write {value} to {}", path.display()), fs::write(&path, &value))
}

fn machine_cpu_millis() -> u64 {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u64 * 1000
}

/// One processor has the default weight, 100.
fn cpu_weight(cpu_millis: u64) -> u64 {
    (cpu_millis / 10).clamp(1, 10_000)
}

impl Cgroups {
    pub(crate) fn from_paths(paths: Vec<PathBuf>, runc_paths: Vec<PathBuf>) -> Cgroups {
        Cgroups { paths, runc_paths, ..Cgroups::default() }
    }

    /// Removes the limits of memory and processor time that this machine does not enforce.
    pub(crate) fn enforced(&self, limits: Limits) -> Limits {
        let has = |controller| self.controllers.contains(&controller);
        Limits {
            memory_bytes: limits.memory_bytes.filter(|_| has(MEMORY)),
            memory_reserved_bytes: if has(MEMORY) { limits.memory_reserved_bytes } else { 0 },
            cpu_limit_millis: limits.cpu_limit_millis.filter(|_| has(CPU)),
            ..limits
        }
    }

    /// The group that runc creates for a component, relative to each hierarchy. `None` without groups.
    pub(crate) fn container_path(&self, component: &str) -> Option<String> {
        let place = self.place.display();
        (!self.paths.is_empty()).then(|| format!("/{place}/{component}.container"))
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

    /// `None` if the kernel offers none.
    pub(crate) fn memory_alarm(&self) -> Option<MemoryAlarm> {
        self.paths.iter().find_map(|group| {
            let of_version_2 = File::open(group.join("memory.events")).map(MemoryAlarm::Events);
            let alarm = of_version_2.or_else(|_| MemoryAlarm::of_version_1(group)).ok()?;
            alarm.reset();
            Some(alarm)
        })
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

/// Wakes a `poll` when the groups of an instance may have run out of memory.
pub(crate) enum MemoryAlarm {
    /// The file `memory.events` of version 2.
    Events(File),
    /// Version 1 counts on an event file descriptor.
    Counter(File),
}

impl MemoryAlarm {
    #[expect(unsafe_code, reason = "nix has eventfd only with a further feature")]
    fn of_version_1(group: &Path) -> io::Result<MemoryAlarm> {
        let control = File::open(group.join("memory.oom_control"))?;
        // SAFETY: the call takes only numbers.
        let counter = Errno::result(unsafe { eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK) })?;
        // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
        let file = unsafe { File::from_raw_fd(counter) };
        write(group, "cgroup.event_control", format_args!("{counter} {}", control.as_raw_fd()))?;
        Ok(MemoryAlarm::Counter(file))
    }

    pub(crate) fn poll_fd(&self) -> PollFd<'_> {
        match self {
            MemoryAlarm::Events(file) => PollFd::new(file.as_fd(), PollFlags::POLLPRI),
            MemoryAlarm::Counter(file) => PollFd::new(file.as_fd(), PollFlags::POLLIN),
        }
    }

    /// Returns whether there was an alarm. A failure leaves it on, which only costs more checks.
    pub(crate) fn reset(&self) -> bool {
        let was_on = poll(&mut [self.poll_fd()], PollTimeout::ZERO) != Ok(0);
        let _ = match self {
            MemoryAlarm::Events(file) => file.read_at(&mut [0; 256], 0),
            MemoryAlarm::Counter(file) => (&*file).read(&mut [0; 8]),
        };
        was_on
    }
}

fn children(group: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|it| it.path())
}

/// A group and all groups below it, parents first.
fn with_descendants(group: &Path) -> Vec<PathBuf> {
    let mut found = vec![group.to_owned()];
    let mut next = 0;
    while next < found.len() {
        found.extend(children(&found[next]));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use nix::unistd::{Uid, setfsuid};

    use super::*;

    const LIMITS: Limits = Limits {
        memory_bytes: Some(64 << 20),
        memory_reserved_bytes: 1 << 20,
        cpu_millis: 100,
        cpu_limit_millis: None,
        processes: 1024,
    };

    #[test]
    fn a_limit_that_the_kernel_refuses_is_an_error_and_leaves_no_group() {
        let node = NodeGroups::open(&format!("refused-{}", std::process::id()), None);
        let created = node.create("one", &Limits { processes: u64::MAX, ..LIMITS });
        match node.gap().filter(|gap| gap.contains("processes")) {
            Some(_) => created.unwrap().remove(),
            None => assert!(created.unwrap_err().to_string().contains("one/pids.max")),
        }
        assert!(node.existing().is_empty());
        node.remove();
    }

    #[test]
    fn a_group_that_another_user_has_left_is_not_used() {
        let (tree, node) = (tempfile::tempdir().unwrap(), NodeGroups::find("left"));
        let group = tree.path().join(&node.place);
        node.create_own_group(tree.path()).unwrap();
        for folder in group.ancestors().take(3) {
            let mode = if folder == group { 0o555 } else { 0o755 };
            fs::set_permissions(folder, PermissionsExt::from_mode(mode)).unwrap();
        }
        // Root may write everywhere, so this thread becomes somebody else.
        let user = setfsuid(Uid::from_raw(65_534));
        let refused = node.create_own_group(tree.path());
        setfsuid(user);
        assert!(refused.unwrap_err().to_string().contains("write to"));
    }
}
