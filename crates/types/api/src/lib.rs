//! The control API as data: what server and clients send each other.
//!
//! Clients of the original product parse these types, so field names, number formats and even the
//! number of colons in a line of an event stream are fixed. Fields that those clients do not know
//! come after theirs. When a field is missing, it is read as empty: during an upgrade, a client
//! talks to nodes of several versions.

mod audit;
mod backups;
mod bundles;
mod console;
mod domains;
mod images;
mod instances;
mod keys;
mod logs;
mod members;
mod monitoring;
mod networks;
pub mod paths;
mod policies;
mod projects;
mod quotas;
mod recovery;
mod resolve;
mod rollouts;
mod routing;
mod snapshots;
mod sse;
mod tokens;
mod upgrades;
mod values;
mod volumes;
mod webhooks;

pub use audit::{AuditEntry, AuditQuery, AuditResult, AuditVerification, INCOMPLETE_HEADER};
pub use backups::{
    BackupRequest, BackupResponse, RestoreEffect, RestoreItem, RestoreRequest, SavedAuthority,
    SavedBundle, SavedObject, SavedSecret, SavedSecrets, SavedState, SavedVolume, StateSnapshot,
};
pub use bundles::{
    Accepted, Attributes, Bundle, BundleConfig, BundleEndpoint, BundlePort, Execution,
    ExecutionPorts, Installation, InstanceFailure, LoadQuery, Scale, ScaleQuery, Why, WhyNode,
};
pub use console::{
    ClusterSummary, ComposeChange, ComposeRequest, ComposeResult, LoginState, NodeSummary,
    Overview, ProgramMessage, ReleaseTraffic, RolloutTraffic, UsagePoint, Variable,
};
pub use domains::{
    AcmeSettings, CertificateSource, DnsProvider, Domain, DomainAuthority, ExternalAccount,
    FloatingAddress, OwnCertificate,
};
pub use images::{
    ClusterImages, DiskReport, ImagePart, ImagePartRequest, ImageSource, LAYERS_MISSING,
    LayersProgress, LayersRequest, NodeDisk, ServiceImages, UPLOADED_HEADER, UnpackQuery,
    Unpacking,
};
pub use instances::{
    ExecOptions, FailingCheck, InstanceChecks, InstanceUsage, NodeUsage, SESSION_PROTOCOL,
    SessionAction, SessionFrame, SessionFrameError, SessionQuery, SessionRequest, TerminalSize,
    Usage, VolumeUsage,
};
pub use keys::{
    AUTHORITIES_HEADER, JoinDuty, JoinToken, JoinTokenError, JoinTokenInfo, JoinTokenRequest,
    KeyStatus, KeyedNode, NewJoinToken, RotationPhase,
};
pub use logs::{
    CUT_HEADER, EventLine, EventQuery, LogLevel, LogLine, LogPage, LogPart, LogPattern,
    LogPosition, LogPositions, LogQuery, LogRequest, LogStream, SILENT_HEADER,
};
pub use members::{
    Agent, AgentObserver, AgentResources, Done, DrainQuery, Member, MemberDetail, Members,
    NodeLoss, RemovalQuery, TextUid, UniqueAddress, Unreachable, VolumeLoss, Voters,
};
pub use monitoring::{
    Alert, Forwarding, LogContent, LogProtocol, LogTarget, LogTargetAccess, LogTargetRequest,
    LogTargetSettings, ScrapeQuery, ScrapeTarget, SupportFile,
};
pub use networks::{NetworkCheck, NetworkFailure, NetworkLink, SharedNetwork};
pub use policies::{
    Autoscaling, AutoscalingPolicy, AutoscalingQuery, JobRun, JobRunState, Move, RateLimit,
    Schedule, ScheduleAction, ScheduleChange, SchedulePolicy,
};
pub use projects::{
    Project, ProjectApply, ProjectRelease, ProjectRollback, ProjectService, ReleaseService,
    ReleaseState, ServiceAction, ServiceApply, ServiceProgress,
};
pub use quotas::{Quota, QuotaAmounts};
pub use recovery::{Knowledge, LateChange, Survey, SurveyedNode};
pub use resolve::{Named, Unresolved, resolve};
pub use rollouts::{
    RequestCount, Rollout, RolloutAction, RolloutChange, RolloutStart, RolloutState,
    RolloutStrategy, TrafficReport,
};
pub use routing::{
    Acl, AclError, ExposedEndpoint, HttpAcl, HttpRequest, PortAcl, Routes, ServerAddress,
    ServiceHost, Share,
};
pub use snapshots::{
    Snapshot, SnapshotDestination, SnapshotEvent, SnapshotList, SnapshotNotFound, SnapshotPassword,
    SnapshotProgress, SnapshotQuery, SnapshotReason, SnapshotReport,
};
pub use sse::{Frame, FrameReader};
pub use tokens::{Access, Login, LoginError, NewToken, SecretInfo, Token, TokenRequest};
pub use upgrades::{
    AllowedVersions, NodeVersion, Program, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource,
    UpgradeState,
};
pub use values::{Cpus, Timestamp, TimestampError, quoted};
pub use volumes::{
    MirrorStatus, NodePaths, Volume, VolumeAction, VolumeChange, VolumeLocation, VolumeMirror,
    VolumeUser,
};
pub use webhooks::{
    DELIVERY_HEADER, Notification, Notifier, NotifierRequest, RegistryLogin, SIGNATURE_HEADER,
    TIMESTAMP_HEADER, Trigger, TriggerRequest, Webhook,
};

/// The header of an error response that holds its code, for programs. The body is for people.
pub const ERROR_CODE_HEADER: &str = "conduct-error";
