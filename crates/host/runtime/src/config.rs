//! Settings of the runtime: [`RuntimeConfig`], and the limits of instances, [`LimitPolicy`].

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::pin::Pin;

use conduct_bundle::conf::MEMORY_LIMIT_BYTES_MIN;
use conduct_model::{AddressRange, BundleId, Descriptor, Digest, NodeKey, SortedSet, VolumeCopy};
use conduct_network::{NetworkMode, Plan};
use conduct_volumes::VolumeStream;

use crate::cgroup::Limits;
use crate::secrets::SecretValue;

/// Room in an instance for the threads of runc and of health checks. The group of each container has the
/// exact limit.
const HELPER_PROCESSES: u64 = 64;
/// The most that Linux allows.
const PROCESSES_MAX: u64 = 1 << 22;

/// Work that the daemon does for the runtime. The error is a reason for people.
pub type Hook<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

type OpeningStream = Hook<Box<dyn VolumeStream>>;

pub struct RuntimeConfig {
    /// The daemon's state folder, which instances do not see.
    pub state: PathBuf,
    /// Folder that holds one run folder per instance.
    pub runs: PathBuf,
    /// The daemon's own binary, which also runs as `shim`, `check` and `container`.
    pub program: PathBuf,
    /// The same, but never another version: a package upgrade replaces `program` under a running daemon.
    pub running_binary: PathBuf,
    /// Address under which instances are reachable.
    pub host_ip: IpAddr,
    /// Ports that endpoints can get.
    pub ports: RangeInclusive<u16>,
    /// No instance can bind these, at any address of the node.
    pub daemon_ports: SortedSet<u16>,
    pub network: NetworkMode,
    pub range: AddressRange,
    /// UDP, for WireGuard.
    pub tunnel_port: u16,
    /// The present plan for the router.
    pub network_plan: Box<dyn Fn() -> Hook<Plan> + Send + Sync>,
    /// The ingress reaches own networks. Other proxies need host ports.
    pub has_ingress: bool,
    /// Control API of this node.
    pub control: Service,
    /// Status service, which receives the start signals of instances.
    pub status: Service,
    /// The service locator.
    pub locator: Service,
    /// Returns the path of a verified archive.
    pub archive: Box<dyn Fn(Digest) -> Option<PathBuf> + Send + Sync>,
    /// Folder with the archives and layers of the node, named by their digests.
    pub archives: PathBuf,
    /// Called before each start of a bundle with secrets.
    pub secrets: Box<dyn Fn(BundleId) -> Hook<Vec<SecretValue>> + Send + Sync>,
    /// Name of this node's control groups. Several nodes can share a machine.
    pub name: String,
    pub node: NodeKey,
    /// Folder of the volumes.
    pub volumes: PathBuf,
    /// Writes the files of a snapshot into the empty folder of a new copy. The future is dropped when
    /// the copy is deleted, and must not write after that.
    pub restore_snapshot: Box<dyn Fn(VolumeCopy, String, PathBuf) -> Hook<()> + Send + Sync>,
    /// Opens a stream that another node passes to [`Volumes::receive`](conduct_volumes::Volumes::receive).
    pub open_volume_stream: Box<dyn Fn(NodeKey, VolumeCopy) -> OpeningStream + Send + Sync>,
    /// `runc`: a path, or a name that is searched in `PATH`.
    pub runc: PathBuf,
    /// `docker`: a path, or a name that is searched in `PATH`.
    pub docker: PathBuf,
    /// Folder of the unpacked layers.
    pub images: PathBuf,
    pub limits: LimitPolicy,
    /// Memory limit of all instances together.
    pub memory_capacity_bytes: Option<u64>,
    pub isolation: IsolationPolicy,
}

/// Exceptions from isolation. Only the operator of a node makes them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IsolationPolicy {
    pub is_off: bool,
    /// No container gets bind mounts or privileges, whoever has deployed it.
    pub denies_host_access: bool,
    /// Names or whole ids of bundles that run with the daemon's rights.
    pub exempt: Vec<String>,
    /// Paths of the node that all instances see.
    pub read_only_paths: Vec<PathBuf>,
    pub writable_paths: Vec<PathBuf>,
}

impl IsolationPolicy {
    /// Length of the id of a bundle without a configuration.
    const ID_BYTES_MIN: usize = 32;

    /// `trusted_name` is the name of the bundle if an administrator has loaded it. Others could take
    /// any name.
    pub(crate) fn applies_to(&self, bundle: BundleId, trusted_name: Option<&str>) -> bool {
        let is_meant = |entry: &String| {
            // A bundle must not become exempt by taking the id of another one as its name.
            if Self::is_id(entry) {
                *entry == bundle.to_string()
            } else {
                Some(entry.as_str()) == trusted_name
            }
        };
        !self.is_off && !self.exempt.iter().any(is_meant)
    }

    /// Whether an entry of `exempt` is an id, and not a name.
    fn is_id(entry: &str) -> bool {
        entry.len() >= Self::ID_BYTES_MIN
            && entry.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
    }
}

/// Limits that the daemon enforces where the machine allows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitPolicy {
    pub memory: MemoryLimit,
    /// Maximum number of processes and threads of one instance.
    pub processes: u64,
    /// Whether an instance is killed when it exceeds its `disk-space`.
    pub is_disk_limited: bool,
}

impl LimitPolicy {
    pub(crate) fn of(&self, bundle: &Descriptor) -> Limits {
        let needs = &bundle.resources;
        let limits = || bundle.main_components().map(|(_, it)| it.container.pids_limit);
        let of_one = |limit: Option<NonZeroU32>| limit.map_or(self.processes, |it| it.get().into());
        let processes = limits()
            .any(|it| it.is_some())
            .then(|| (limits().map(of_one).sum::<u64>() + HELPER_PROCESSES).min(PROCESSES_MAX));
        Limits {
            memory_bytes: self
                .memory
                .limit_bytes(bundle.memory_limit_bytes.unwrap_or(needs.memory_bytes)),
            memory_reserved_bytes: needs.memory_bytes,
            cpu_millis: needs.cpu_millis,
            cpu_limit_millis: bundle.cpu_limit_millis,
            processes: processes.unwrap_or(self.processes),
        }
    }
}

impl Default for LimitPolicy {
    fn default() -> LimitPolicy {
        LimitPolicy { memory: MemoryLimit::AsAsked, processes: 1024, is_disk_limited: true }
    }
}

/// What happens when an instance uses more memory than its bundle requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemoryLimit {
    /// The kernel kills it.
    AsAsked,
    /// Memory is not limited.
    None,
}

impl MemoryLimit {
    pub(crate) fn limit_bytes(self, requested_bytes: u64) -> Option<u64> {
        match self {
            MemoryLimit::AsAsked => Some(requested_bytes.max(MEMORY_LIMIT_BYTES_MIN)),
            MemoryLimit::None => None,
        }
    }
}

/// Address of a service of this node. Instances get it in environment variables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Service {
    pub ip: IpAddr,
    pub port: u16,
}
