//! How a container differs from its image, and how the health of a component is checked.

use std::net::IpAddr;
use std::num::{NonZeroU16, NonZeroU32};

use crate::choices::{Capability, Confinement, Namespace, Propagation, Ulimit};
use crate::names::{Hostname, MountPoint, SecretName, VolumeName};
use crate::{SortedMap, SortedSet, Span};

/// The default runs an image as Docker does. No text here is expanded.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Container {
    /// Replaces the entrypoint of the image, and drops its command.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the command of the image.
    pub command: Option<Vec<String>>,
    /// `USER[:GROUP]`, as names or numbers.
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub hostname: Option<Hostname>,
    /// There is no writable layer.
    pub read_only: bool,
    /// A small first process forwards signals and collects ended processes.
    pub init: bool,
    pub privileged: bool,
    pub cap_add: SortedSet<Capability>,
    pub cap_drop: SortedSet<Capability>,
    pub shm_bytes: Option<u64>,
    pub ulimits: SortedMap<Ulimit, LimitPair>,
    pub mounts: SortedMap<MountPoint, Mount>,
    /// More lines for `/etc/hosts`.
    pub extra_hosts: SortedMap<Hostname, IpAddr>,
    /// More groups of its user, as names or numbers.
    pub group_add: Vec<String>,
    pub devices: Vec<Device>,
    pub host_namespaces: SortedSet<Namespace>,
    pub unconfined: SortedSet<Confinement>,
    /// Processes and threads. `None`: the default of the node.
    pub pids_limit: Option<NonZeroU32>,
    /// Those for shared memory, semaphores and message queues.
    pub sysctls: SortedMap<String, String>,
    /// They run after the program has started. If one fails, the start has failed.
    pub post_start: Vec<Hook>,
    /// They run before the stop signal, within the time for the stop.
    pub pre_stop: Vec<Hook>,
}

impl Container {
    /// `namespace` is one of [`Namespace::WORDS`].
    pub fn shares(&self, namespace: &str) -> bool {
        self.host_namespaces.iter().any(|it| it.as_str() == namespace)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Device {
    /// A device of the node, or a folder with devices.
    Path {
        source: MountPoint,
        target: MountPoint,
        /// Letters of `rwm`.
        access: String,
    },
    /// `VENDOR/CLASS=NAME`, as a file of the Container Device Interface on the node describes it.
    Named(String),
}

/// A command that runs in a container.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Hook {
    pub command: Vec<String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub environment: SortedMap<String, String>,
}

/// `u64::MAX` is unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitPair {
    pub soft: u64,
    pub hard: u64,
}

/// What a container sees at a path, in place of its image.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mount {
    Tmpfs {
        bytes: Option<u64>,
    },
    /// A file or folder of the configuration's archive. Changes end with the instance.
    Configuration {
        /// Relative, and without `..`.
        path: String,
        read_only: bool,
    },
    /// The file of one of the bundle's secrets.
    Secret(SecretName),
    Host(HostMount),
    /// One of the component's volumes, in another way than at its `path`.
    Volume {
        name: VolumeName,
        /// A folder in it: relative, and without `..`.
        subpath: Option<String>,
        read_only: bool,
        /// An empty volume gets nothing from the image.
        no_copy: bool,
    },
    /// A folder that begins as that of the image, and ends with the instance.
    Private,
    Remote(RemoteMount),
}

/// A folder of a file server.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct RemoteMount {
    /// `nfs`, `nfs4` or `cifs`.
    pub file_system: String,
    pub source: String,
    /// As for `mount -o`.
    pub options: String,
    /// A folder in it: relative, and without `..`.
    pub subpath: Option<String>,
    pub read_only: bool,
    /// Only one project can have an exclusive mount of the same directory.
    pub is_exclusive: bool,
}

impl RemoteMount {
    /// The mounted directory as `SERVER:/PATH`, whichever syntax declares it.
    pub fn location(&self) -> String {
        let parts = match self.source.strip_prefix("//") {
            Some(share) => share.split_once('/'),
            None => self.source.split_once(":/"),
        };
        let (server, export) = parts.unwrap_or((&self.source, ""));
        let mut options = self.options.split(',');
        let server = options.find_map(|option| option.strip_prefix("addr=")).unwrap_or(server);

        let path = export.split('/').chain(self.subpath.as_deref());
        let path: Vec<_> = path.filter(|part| !part.is_empty()).collect();
        format!("{}:/{}", server.to_ascii_lowercase(), path.join("/"))
    }
}

/// A file or folder of the node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostMount {
    /// Absolute, and without `..`.
    pub path: String,
    pub read_only: bool,
    pub propagation: Option<Propagation>,
    /// Otherwise a folder is created if nothing is there.
    pub must_exist: bool,
}

/// Checks for a component that does not signal its start by itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HealthChecks {
    /// The component is ready when this passes.
    pub start: Probe,
    /// Runs from then on. The instance is replaced when it fails too often.
    pub liveness: Probe,
    /// Each name leads to the instance only while its check passes.
    pub names: SortedMap<Hostname, Probe>,
}

impl HealthChecks {
    /// For all components of a bundle. Nodes report them as the bits of a byte.
    pub const NAMES_MAX: usize = 8;
}

/// What is not set here comes from the image's `HEALTHCHECK`, or is the node's default.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Probe {
    pub test: ProbeTest,
    pub interval: Option<Span>,
    pub timeout: Option<Span>,
    /// Failed tries in a row after which the check has failed.
    pub retries: Option<NonZeroU32>,
}

/// Without a port, a test uses the endpoints of its component.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum ProbeTest {
    /// The image's `HEALTHCHECK`. Without one, the start waits for any of the TCP ports.
    #[default]
    Auto,
    /// Always passes.
    None,
    Tcp {
        port: Option<NonZeroU16>,
    },
    Http {
        port: Option<NonZeroU16>,
        path: String,
        /// If it is empty, 2xx and 3xx pass.
        statuses: Vec<u16>,
    },
    /// The health protocol of gRPC. An empty service means the whole server.
    Grpc {
        port: Option<NonZeroU16>,
        service: String,
    },
    /// Runs inside the component, and passes with exit status 0.
    Command(Vec<String>),
}
