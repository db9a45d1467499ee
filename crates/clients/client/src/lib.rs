//! The control API as its clients use it.
//!
//! A [`Client`] knows one or several nodes of a cluster and asks them in turn until one answers.
//! Each change has an id, so a second node that gets the same request does not repeat the change.
//! Every wait has a limit in [`Limits`], and so has the size of an answer.

pub mod backup;
pub mod registry;
pub mod terminal;

mod audit;
mod backups;
mod calls;
mod client;
mod contexts;
mod error;
#[doc(hidden)]
pub mod fake;
mod images;
mod keys;
mod plugins;
mod registry_logins;
mod s3;
mod session;
mod settings;
mod shared_folder;
mod snapshots;
mod streams;
mod target;
mod transfer;
mod upgrades;
mod web;

#[cfg(test)]
mod tests;

pub use audit::AuditStream;
pub use calls::Logs;
pub use client::{Client, Limits};
pub use contexts::{Context, Contexts, machine_socket};
pub use error::{Attempt, ClientError};
pub use plugins::resolve_with_plugin;
pub use registry_logins::RegistryLogins;
pub use s3::{S3Folder, S3Object};
pub use session::{SessionReceiver, SessionSender};
pub use settings::{Settings, SettingsError};
pub use shared_folder::{RunningSandbox, settings_folder};
pub use streams::{EventStream, Watch};
pub use target::{ApiVersion, Credentials, Scheme, Target, TargetError};
pub use transfer::{ByteCounter, Part, Upload};
pub use upgrades::{ReleaseError, ReleaseKey, file_digest};
pub use web::{PostError, Web, download, public_url, upload};
