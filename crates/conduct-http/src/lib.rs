//! The HTTP interfaces of a node: the control API, the status service, the service locator.
//!
//! [`serve`] listens. `routes` has the table of all routes; each resource has one file with its part
//! of the table, its handlers, and the way its data is shown. `access` admits each request before its
//! handler runs. What else the daemon provides is behind the traits in `daemon`.

mod access;
mod app;
mod audit;
mod backups;
mod bundles;
mod claims;
mod daemon;
mod deployments;
mod error;
mod events;
mod external;
mod feed;
mod instances;
mod logs;
mod members;
mod metrics;
mod multipart;
mod policies;
mod proxies;
mod recovery;
mod rollouts;
mod route;
mod routes;
mod schedules;
mod secrets;
mod server;
mod services;
mod snapshots;
mod status;
mod tokens;
mod uploads;
mod volumes;
mod webhooks;

pub use app::host_of;
pub use backups::saved_state;
pub use daemon::{
    ArchiveSource, AuditEntries, AuditLog, Author, Authority, ChangeError, EventRequest,
    InstanceAccess, Journal, LoopEnds, LoopRequest, NodeGone, NodeHandle, OpenArchive, ReadSeek,
    SecretCipher, Services, SessionStream, Settings, Signals, SnapshotStore, SourceError,
    StateSnapshots, Upload, UploadError, UploadStore, random_id,
};
pub use external::{ExternalAddress, ExternalError};
pub use proxies::exposed_endpoints;
pub use recovery::knowledge;
pub use server::{AdminSocket, Listeners, Server, serve};
pub use services::{Locator, service_endpoints};
pub use tokens::{TOKEN_LIFE, new_token};
pub use webhooks::{
    Notifier, NotifierSecret, NotifierStatus, TagPattern, Trigger, TriggerCall, TriggerSecret,
    TriggerStatus, WithSecret, signature,
};
