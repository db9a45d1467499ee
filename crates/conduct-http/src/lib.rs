//! The HTTP interfaces of a node: the control API, the status service, the service locator.
//!
//! [`serve`] listens. `routes` has the table of all routes; each resource has one file with its part
//! of the table, its handlers, and the way its data is shown. `access` admits each request before its
//! handler runs. What else the daemon provides is behind the traits in `daemon`.

mod access;
mod alert_log;
mod alerts;
mod app;
mod audit;
mod backups;
mod bundles;
mod claims;
mod clock;
mod console;
mod daemon;
mod deployments;
mod error;
mod event_store;
mod events;
mod external;
mod feed;
mod history;
mod instances;
mod join_tokens;
mod keys;
mod log_targets;
mod logs;
mod members;
mod metrics;
mod multipart;
mod node_losses;
mod overview;
mod policies;
mod proxies;
mod quotas;
mod recovery;
mod rollouts;
mod route;
mod routes;
mod schedules;
mod secrets;
mod series;
mod server;
mod services;
mod sessions;
mod snapshot_status;
mod snapshots;
mod statsd;
mod status;
mod support;
mod tokens;
mod upgrades;
mod uploads;
mod volumes;
mod webhooks;

pub use alert_log::AlertLog;
pub use alerts::no_quorum;
pub use app::host_of;
pub use backups::saved_state;
pub use claims::LOG_STORE_SERVICE;
pub use daemon::{
    ArchiveSource, AuditEntries, AuditLog, Author, Authority, ChangeError, ComposeRunner,
    InstanceAccess, Journal, KeyStore, LoopEnds, LoopRequest, NodeGone, NodeHandle, NodeKeys,
    OpenArchive, Programs, ReadSeek, SecretCipher, Services, SessionStream, Settings, Signals,
    SnapshotStore, SourceError, StateSnapshots, Upload, UploadError, UploadStore, random_id,
};
pub use event_store::{EventRequest, EventStore, StoredEvent};
pub use events::{event_line, is_reported_by_all};
pub use external::{ExternalAddress, ExternalError};
pub use history::{History, HistoryRequest, Sample};
pub use join_tokens::{JoinTokenUse, KnownJoinToken};
pub use keys::{Admission, Rotation, RotationStep, Rotations, ask_participants};
pub use log_targets::LogTarget;
pub use proxies::exposed_endpoints;
pub use recovery::knowledge;
pub use server::{AdminSocket, Listeners, Server, serve};
pub use services::{Locator, service_endpoints};
pub use snapshot_status::{NewestSnapshot, SnapshotStatus, snapshot_policy, volume_users};
pub use tokens::{TOKEN_LIFE, new_token};
pub use webhooks::{
    Notifier, NotifierSecret, NotifierStatus, TagPattern, Trigger, TriggerCall, TriggerSecret,
    TriggerStatus, WithSecret, signature,
};
