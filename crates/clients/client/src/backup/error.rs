use std::io;
use std::path::PathBuf;

use conduct_bundle::archive::ArchiveError;

pub(crate) const PASSPHRASE_VARIABLE: &str = "CONDUCT_BACKUP_PASSPHRASE";

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("it is encrypted: add --passphrase-file FILE, or set {PASSPHRASE_VARIABLE}")]
    NoPassphrase,
    #[error("it is encrypted: add --identity FILE with the private key of a recipient")]
    NoIdentity,
    #[error("the identity is not that of a recipient, or the beginning of the file is damaged")]
    WrongIdentity,
    #[error(
        "{} is no identity file of age-keygen; for other keys use: age -d -i KEY BACKUP | conduct restore",
        path.display()
    )]
    BadIdentity { path: PathBuf },
    #[error("{place} is no public key of age-keygen (age1…); keys of SSH and plugins do not work")]
    BadRecipient { place: String },
    #[error("{} has no recipient", path.display())]
    NoRecipient { path: PathBuf },
    #[error("{0}")]
    Recipients(String),
    #[error("the passphrase is wrong, or the beginning of the file is damaged")]
    WrongPassphrase,
    #[error("a passphrase has at least {chars_min} characters")]
    ShortPassphrase { chars_min: usize },
    #[error("could not read {}", path.display())]
    KeyFile { path: PathBuf, source: io::Error },
    #[error("it is no backup: it has no bundles.json")]
    NoBackup,
    #[error("it is damaged or incomplete: {0}")]
    Damaged(String),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
