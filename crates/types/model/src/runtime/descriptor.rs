//! The replicated part of a bundle's descriptor.
//!
//! Other versions decode it by field position, so new fields go at the end. See "Versions" in
//! `docs/protocol.md`.

use std::fmt;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::{
    Blob, Constraint, Digest, Networking, OnQuarantine, Resources, Restart, Roles, SecretUse,
    SnapshotPolicy, SortedMap, SortedSet, Span, Spread, System, VolumeName, VolumeUse,
};

/// The descriptor of a bundle, merged with its configuration: the parts that nodes use or show. The
/// node that loads the bundle makes it from the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Descriptor {
    pub name: String,
    /// Bundles with equal values may replace each other.
    pub compatibility_version: String,
    /// Instances of one system start one after the other.
    pub system: System,
    /// The resources of one instance.
    pub needs: Resources,
    /// The roles that the bundle asks for. Nodes must offer them only if the setting `match-roles`
    /// says so.
    pub roles: Roles,
    pub tags: Vec<String>,
    /// JSON.
    pub annotations: String,
    /// The kinds of its components. Only nodes that can run all of them get instances.
    pub kinds: SortedSet<ComponentKind>,
    /// By name.
    pub endpoints: SortedMap<String, Endpoint>,
    /// There are never more instances than desired, not even across a cut: a replacement starts
    /// only after the lease of the lost instance has ended.
    pub exclusive: bool,
    pub on_quarantine: OnQuarantine,
    pub max_per_node: u32,
    /// From the start of an instance to its start signal.
    pub start_timeout: Option<Span>,
    /// From SIGTERM to SIGKILL.
    pub stop_grace: Option<Span>,
    pub secrets: Vec<SecretUse>,
    pub restart: Restart,
    pub constraints: Vec<Constraint>,
    /// Instances of the same system reach its endpoints by these names.
    pub hostnames: Vec<String>,
    /// Without those that each node has for itself.
    pub volumes: Vec<VolumeUse>,
    /// NFS and CIFS volumes whose writers the scheduler limits. They tie no instance to a node.
    pub remote_volumes: Vec<VolumeUse>,
    pub snapshots: SortedMap<VolumeName, SnapshotPolicy>,
    /// Whether a new instance may start while the one that it replaces still runs.
    pub can_overlap: bool,
    /// Of the texts of `bundle.conf` that were checked. Nodes start nothing that has other texts.
    pub conf_digest: Option<Digest>,
    /// An administrator has loaded it. Only then can it have a `privilege` or unrestricted bind
    /// mounts, or be exempt from isolation by its name.
    pub is_trusted: bool,
    /// The services of its project that it calls, by the version of their system. At a shutdown they
    /// stop after it.
    pub depends_on: Vec<String>,
    /// What an instance may use beyond `needs`.
    pub burst: Resources,
    /// Only tokens with a scope have loaded it. It listens on no other ports of its node than those of
    /// its endpoints.
    pub is_scoped: bool,
    pub spread: Spread,
    /// The service names, paths and ports of its endpoints.
    pub names: Vec<ClaimedName>,
    pub networking: Networking,
    /// Each instance has an address of its own. Otherwise it uses the network of its node.
    pub has_own_network: bool,
    /// The layers of its images that are not in its archive. Nodes store each like an archive, once for
    /// all bundles.
    pub layers: Vec<Blob>,
    /// Those of `depends_on` that need not be ready before it starts.
    pub starts_after: Vec<String>,
    /// Host names that lead only to the instances which pass a check for that name.
    pub checked_names: Vec<String>,
    /// Describes a setting that requires the role admin, if it has one.
    pub privilege: Option<String>,
    /// Host paths that its containers mount.
    pub bind_mounts: Vec<String>,
    pub per_node_volumes: Vec<VolumeName>,
}

impl Descriptor {
    /// A bundle of one plain process without an endpoint, which needs a tenth of a processor and 64
    /// MiB: the default in simulations and tests.
    pub fn plain(name: &str, system: System) -> Descriptor {
        Descriptor {
            name: name.to_owned(),
            compatibility_version: "1".to_owned(),
            system,
            needs: Resources { cpu_millis: 100, memory_bytes: 64 << 20, disk_bytes: 64 << 20 },
            roles: Roles::new(),
            tags: Vec::new(),
            annotations: String::new(),
            kinds: SortedSet::from([ComponentKind::Universal]),
            endpoints: SortedMap::new(),
            exclusive: false,
            on_quarantine: OnQuarantine::Stop,
            max_per_node: 1,
            start_timeout: None,
            stop_grace: None,
            secrets: Vec::new(),
            restart: Restart::default(),
            constraints: Vec::new(),
            hostnames: Vec::new(),
            snapshots: SortedMap::new(),
            volumes: Vec::new(),
            remote_volumes: Vec::new(),
            can_overlap: true,
            conf_digest: None,
            is_trusted: false,
            is_scoped: false,
            depends_on: Vec::new(),
            burst: Resources::default(),
            spread: Spread::default(),
            names: Vec::new(),
            networking: Networking::default(),
            has_own_network: false,
            layers: Vec::new(),
            starts_after: Vec::new(),
            checked_names: Vec::new(),
            privilege: None,
            bind_mounts: Vec::new(),
            per_node_volumes: Vec::new(),
        }
    }

    /// Its name in its project, if it is named as the services of a project are.
    pub fn service(&self) -> Option<&str> {
        self.system.service_of(&self.name)
    }

    /// An instance on a lost node must have ended before its volume is restored elsewhere.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive || !self.volumes.is_empty()
    }

    /// Whether its instances go on without a quorum. On a mirrored volume they cannot, because another
    /// node takes over.
    pub fn keeps_running(&self) -> bool {
        self.on_quarantine == OnQuarantine::Keep && !self.is_mirrored()
    }

    /// A volume that limits the bundle to one instance.
    pub fn single_writer_volume(&self) -> Option<&VolumeName> {
        let mut volumes = self.volumes.iter().chain(&self.remote_volumes);
        volumes.find(|volume| !volume.access.allows_replicas()).map(|volume| &volume.name)
    }

    pub fn is_mirrored(&self) -> bool {
        self.volumes.iter().any(|it| it.is_mirrored)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Endpoint {
    /// `http`, `tcp` or `udp`.
    pub protocol: String,
    /// The port that the program binds; 0 lets the node choose.
    pub bind_port: u16,
    /// The name of the endpoint in the service locator.
    pub service_name: Option<String>,
    /// The access rules of the endpoint, as the JSON of the descriptor's `acls`.
    pub acls: String,
}

/// What only one system can have.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ClaimedName {
    Service(String),
    Requests(String),
    Port(NonZeroU16),
    /// Write access to an NFS or CIFS directory, as `SERVER:/PATH`.
    Share(String),
}

impl ClaimedName {
    /// DNS ignores case, so `DB` must not belong to another system than `db`.
    pub fn of_service(name: &str) -> ClaimedName {
        ClaimedName::Service(name.to_ascii_lowercase())
    }
}

impl fmt::Display for ClaimedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClaimedName::Service(name) => write!(f, "the service name {name}"),
            ClaimedName::Requests(pattern) => write!(f, "the path {pattern}"),
            ClaimedName::Port(port) => write!(f, "the port {port}"),
            ClaimedName::Share(share) => write!(f, "exclusive write access to {share}"),
        }
    }
}

/// What a node needs for a bundle: a way to run its components, or to keep its volumes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ComponentKind {
    /// A plain process.
    Universal,
    /// A container from an image's layers, by runc.
    OciImage,
    /// A container from an unpacked root, by runc.
    OciBundle,
    /// A container of a Docker engine.
    Docker,
    /// A copy of a mirrored volume, by DRBD.
    Mirror,
}

impl ComponentKind {
    pub const ALL: [ComponentKind; 5] = [
        ComponentKind::Universal,
        ComponentKind::OciImage,
        ComponentKind::OciBundle,
        ComponentKind::Docker,
        ComponentKind::Mirror,
    ];

    /// What a node lacks that cannot run this kind.
    pub const fn tool(self) -> &'static str {
        match self {
            ComponentKind::Universal => "processes of its own",
            ComponentKind::OciImage | ComponentKind::OciBundle => "runc",
            ComponentKind::Docker => "Docker engine",
            ComponentKind::Mirror => "DRBD (it needs root and the package drbd-utils)",
        }
    }
}
