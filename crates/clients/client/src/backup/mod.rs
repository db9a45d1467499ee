//! Backup files, written by `conduct backup` and read by `conduct restore` and `conductd init`.

mod encryption;
mod error;
mod file;

pub use encryption::{Encryption, Passphrase};
pub use error::BackupError;
pub(crate) use file::TOTAL_BYTES_MAX;
pub use file::{Backup, BackupDir, Contents};
