//! Request and response types of the control API, shared by the server and its clients.
//!
//! ConductR clients parse these types, so field names, number formats and even the number of colons
//! in an event stream line are fixed. Fields that those clients do not know come last. Missing
//! fields deserialize to their defaults, because a client talks to nodes of different versions
//! during an upgrade.

mod audit;
mod backups;
mod bundles;
mod console;
mod domains;
mod generated_secrets;
mod images;
mod instances;
mod keys;
mod logs;
mod members;
mod monitoring;
mod networks;
mod oidc;
pub mod paths;
mod policies;
mod previews;
mod projects;
mod quotas;
mod reboots;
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

pub use audit::{AuditEntry, AuditQuery, AuditResult, INCOMPLETE_HEADER};
pub use backups::{
    BackupDestination, BackupRequest, BackupResponse, OffsiteBackup, OffsiteEvent, OffsiteItem,
    OffsiteRun, OffsiteSource, RecoveryKey, RestoreEffect, RestoreItem, RestoreRequest,
    SavedObject, SavedSecret, SavedSpec, SavedState, SavedVolume, StateSnapshot,
};
pub use bundles::{
    Accepted, Attributes, Bundle, BundleConfig, BundleEndpoint, BundlePort, Diagnosis, Execution,
    ExecutionPorts, Installation, InstanceFailure, LoadQuery, NodeDiagnosis, Scale, ScaleQuery,
};
pub use console::{
    ClusterSummary, LoginState, NodeSummary, Overview, ReleaseTraffic, RolloutTraffic, UsagePoint,
    Variable,
};
pub use domains::{
    AcmeSettings, CertificateSource, CustomCertificate, DnsFailover, DnsProvider, Domain, DomainCa,
    ExternalAccount, FloatingIpInfo,
};
pub use generated_secrets::{GenerateSecret, GeneratedSecret};
pub use images::{
    ClusterImages, DiskReport, ImagePart, ImagePartRequest, ImageSource, LAYERS_MISSING,
    LayersProgress, LayersRequest, NodeDisk, ServiceImages, UPLOADED_HEADER, UnpackQuery,
    UnpackStatus,
};
pub use instances::{
    ExecOptions, FailingCheck, InstanceChecks, InstanceRequests, InstanceUsage, NodeUsage,
    SESSION_PROTOCOL, SessionAction, SessionFrame, SessionFrameError, SessionQuery, SessionRequest,
    TerminalSize, Usage, VolumeUsage,
};
pub use keys::{
    CA_FINGERPRINTS_HEADER, JoinNodeType, JoinToken, JoinTokenError, JoinTokenInfo,
    JoinTokenRequest, KeyStatus, NewJoinToken, NodeKeyStatus, RotationPhase,
};
pub use logs::{
    EventLine, EventQuery, LogHistory, LogLevel, LogLine, LogPage, LogPart, LogPattern,
    LogPosition, LogPositions, LogQuery, LogRequest, LogStream, MISSING_HOSTS_HEADER,
    TRUNCATED_HEADER,
};
pub use members::{
    Agent, AgentObserver, AgentResources, Done, DrainQuery, Member, MemberDetail, Members,
    NodeLoss, RemovalQuery, TextUid, UniqueAddress, Unreachable, VolumeLoss, Voters,
};
pub use monitoring::{
    Alert, ForwardingStatus, LogContent, LogProtocol, LogTarget, LogTargetAccess, LogTargetRequest,
    LogTargetSettings, Problem, ScrapeQuery, ScrapeTarget, SupportFile, Symptom,
};
pub use networks::{NetworkCheck, NetworkFailure, NetworkLink, SharedNetwork};
pub use oidc::{
    CLI_REDIRECT_ADDRESS, CiLogin, NamedOidcRule, OidcAudience, OidcRule, OidcSubject, SsoAttempt,
    SsoLogin, SsoSettings, SsoStart, SsoStatus, cli_redirect_path,
};
pub use policies::{
    Autoscaling, AutoscalingPolicy, JobRun, JobRunState, RateLimit, RolloutPolicy, Schedule,
    ScheduleAction, ScheduleChange, SchedulePolicy, ServicePolicies,
};
pub use previews::{PREVIEW_REMOVING, Preview, PreviewRequest, PreviewSource, SourceVolume};
pub use projects::{
    AwaitedJob, DownQuery, MonitoringState, Project, ProjectApply, ProjectChange, ProjectRelease,
    ProjectRollback, ProjectService, ReleaseKind, ReleaseService, ReleaseSnapshot, ReleaseState,
    ServiceAction, ServiceApply, ServiceProgress, ServiceState,
};
pub use quotas::{Quota, QuotaAmounts};
pub use reboots::{RebootPhase, RebootPlan, RebootProgress, RebootRequest};
pub use recovery::{LateChange, NodeStateSummary, Survey, SurveyedNode};
pub use resolve::{ResolveSpecError, SpecCandidate, resolve};
pub use rollouts::{
    RequestCount, Rollout, RolloutAction, RolloutChange, RolloutStart, RolloutState,
    RolloutStrategy, TrafficReport,
};
pub use routing::{
    Acl, AclError, ExposedEndpoint, HttpAcl, HttpRequest, PortAcl, Routes, ServerAddress,
    ServiceHost, Share,
};
pub use snapshots::{
    Snapshot, SnapshotEvent, SnapshotList, SnapshotNotFound, SnapshotProgress, SnapshotQuery,
    SnapshotReason, SnapshotReport,
};
pub use sse::{Frame, FrameReader};
pub use tokens::{
    Access, LoginCredentials, NewToken, ParseCredentialsError, SecretInfo, Token, TokenRequest,
};
pub use upgrades::{
    AllowedVersions, BinaryInfo, NodeVersion, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource,
    UpgradeState,
};
pub use values::{Cpus, Timestamp, TimestampError, quoted};
pub use volumes::{
    Fault, FaultKind, NodePaths, ReplicaStatus, Volume, VolumeAction, VolumeChange, VolumeLocation,
    VolumeRecovery, VolumeReplica, VolumeSync, VolumeUser,
};
pub use webhooks::{
    DELIVERY_HEADER, Notification, Notifier, NotifierRequest, RegistryCredentials,
    SIGNATURE_HEADER, TIMESTAMP_HEADER, Trigger, TriggerRequest, Webhook,
};

/// Response header with a machine-readable error code. The body holds the human-readable message.
pub const ERROR_CODE_HEADER: &str = "conduct-error";
/// Precedes the hosts that a `quarantined` error suggests, which are separated by ` or `.
pub const ALTERNATIVES_PREFIX: &str = "\ntry another node: ";
