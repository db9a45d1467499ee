//! The values that every other crate uses.
//!
//! A constructor refuses what is wrong, so having a value is the proof that it is right. Nothing here
//! decides or has an effect.

mod acl;
mod check;
mod choices;
mod collections;
mod container;
mod descriptor;
mod ids;
mod images;
mod names;
mod network;
mod rates;
mod resources;
mod rollouts;
mod route_options;
pub mod runtime;
mod secrets;
mod snapshots;
mod time;
mod trace;
mod volumes;
mod voters;

pub use acl::{
    Acl, GroupError, HostPattern, HostPatternError, HttpRule, Method, PathMatch, PathRegex,
    PathRegexError, Rewrite, RewritePart, RuleError, UriError, UriPath, UriQuery,
};
pub use check::{Address, AddressError, Check, CheckError, Liveness, Needed, Target};
pub use choices::{
    AccessRole, BindProtocol, Capability, ChoiceError, Confinement, FileSystemType, Namespace,
    Network, OnChange, OnQuarantine, Propagation, ReloadSignal, Restart, StopSignal, Ulimit,
};
pub use collections::{SortedMap, SortedSet};
pub use container::{
    Container, Device, HealthChecks, Hook, HostMount, LimitPair, Mount, Probe, ProbeTest,
    RemoteMount,
};
pub use descriptor::{
    Annotation, Annotations, CommandWordError, Component, Descriptor, Endpoint, Part, Word,
};
pub use ids::{
    BundleId, BundleIdError, Digest, DigestError, Generation, InstanceId, NodeKey, NodeKeyError,
    RequestId, RequestIdError, System, Uid,
};
pub use images::{Blob, HUB, ImageName, ImageNameError, is_tag, registry_name};
pub use names::{
    BundleName, CompatibilityVersion, ComponentName, EndpointName, EnvName, FormatVersion,
    Hostname, MountPoint, MountPointError, Role, SecretName, ServiceName, SystemName, Tag,
    VolumeName, WordError,
};
pub use network::{
    AddressRange, AddressRangeError, NetworkKind, Networking, PortScope, PublishedPort, Subnet,
    Transport, TunnelEnd,
};
pub use rates::{Rate, RateError, RateLimit};
pub use resources::{Constraint, ConstraintError, Resources, Roles, Spread, ZONE, label};
pub use rollouts::{RolloutPlan, Strategy, Traffic};
pub use route_options::{
    Cidr, FieldName, FieldValue, Login, RedirectTarget, RouteOptionError, RouteOptions,
    RouteProtocol,
};
pub use secrets::{SECRET_BYTES_MAX, SecretId, SecretIdError, SecretUse};
pub use snapshots::SnapshotPolicy;
pub use time::{Now, Span, Time, Wall};
pub use trace::{Answer, Happening, TraceLine};
pub use volumes::{
    Volume, VolumeAccess, VolumeCopy, VolumeEpoch, VolumeId, VolumeIdError, VolumeUse,
};
pub use voters::Voters;
