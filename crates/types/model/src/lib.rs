//! Domain types shared by all other crates.
//!
//! Constructors validate their input, so every value is known to be valid. This crate contains no
//! decision logic and has no side effects.

mod acl;
mod backoff;
mod check;
mod choices;
mod collections;
mod container;
mod descriptor;
pub mod errors;
pub mod extensible;
mod files;
mod hash;
mod ids;
mod images;
mod logs;
mod names;
mod network;
pub mod object_kinds;
mod plan;
pub mod previews;
mod rates;
mod resources;
mod rollouts;
mod route_options;
pub mod runtime;
mod secrets;
mod snapshots;
mod time;
mod trace;
mod uri;
mod volumes;
mod voters;

pub use acl::{
    Acl, GroupError, HostPattern, HostPatternError, HttpRule, Method, PathMatch, PathRegex,
    PathRegexError, Rewrite, RewritePart, RuleError,
};
pub use backoff::Backoff;
pub use check::{Address, AddressError, Check, CheckError, CheckMode, Liveness, Target};
pub use choices::{
    AccessRole, BindProtocol, Capability, ChoiceError, Confinement, FileSystemType, Namespace,
    Network, OnChange, OnQuarantine, Propagation, ReloadSignal, Restart, StopSignal, Ulimit,
};
pub use collections::{SortedMap, SortedSet};
pub use container::{
    Container, Device, HealthChecks, Hook, HostMount, LimitPair, Mount, Probe, ProbeTest,
    RemoteMount, Replica, SeccompProfile, SeccompRule,
};
pub use descriptor::{
    Annotation, Annotations, CommandWordError, Component, Endpoint, METRICS_ENDPOINT, OneOff, Part,
    ReplicaSlot, ServiceInfo, ServiceSpec, Word, display_name, service_spec_name,
    split_display_name, to_bundle_name,
};
pub use files::{FileAttributes, FileEntry, FileIndex, FileKind, SyncRecord};
pub use hash::mix;
pub use ids::{
    Digest, DigestError, Generation, InstanceId, NodeKey, NodeKeyError, RequestId, RequestIdError,
    SpecId, SpecIdError, Uid, VersionedProject,
};
pub use images::{Blob, DOCKER_HUB, ImageName, ImageNameError, is_tag, registry_name};
pub use logs::LogRetention;
pub use names::{
    CompatibilityVersion, ComponentName, EndpointName, EnvName, FormatVersion, Hostname,
    MountPoint, MountPointError, ProjectName, Role, SecretName, ServiceName, SpecName, Tag,
    VolumeName, WordError,
};
pub use network::{
    AddressRange, AddressRangeError, NetworkKind, Networking, PortScope, PublishedPort, Subnet,
    Transport, TunnelEndpoint,
};
pub use plan::{
    DataUse, DeployedService, ReplicaCount, ServiceChange, TargetService, may_migrate_data, plan,
};
pub use rates::{Rate, RateError, RateLimit};
pub use resources::{
    Constraint, ConstraintError, PlacementRules, Resources, Roles, Spread, ZONE, label,
};
pub use rollouts::{Ejection, RequestCounts, RolloutPlan, Strategy, Traffic};
pub use route_options::{
    BasicAuthUser, Cidr, FieldName, FieldValue, ForwardAuth, RedirectTarget, RouteOptionError,
    RouteOptions, RouteProtocol,
};
pub use secrets::{SECRET_BYTES_MAX, SecretId, SecretIdError, SecretUse};
pub use snapshots::SnapshotPolicy;
pub use time::{Now, Time, TimeSpan, WallTime};
pub use trace::{TraceEvent, TraceLine, TraceResponse};
pub use uri::{UriError, UriPath, UriQuery};
pub use volumes::{
    CopyCount, Volume, VolumeAccess, VolumeCopy, VolumeEpoch, VolumeId, VolumeIdError, VolumeUse,
};
pub use voters::Voters;
