//! The file that `conduct backup` writes, and that `conduct restore` and `conductd init` read.

mod encryption;
mod error;
mod file;

pub use encryption::{Encryption, Passphrase};
pub use error::BackupError;
pub use file::{Backup, Contents};
