use std::io;
use std::path::PathBuf;

use conduct_bundle::archive::ArchiveError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("it is encrypted, and no passphrase is given")]
    NoPassphrase,
    #[error("the passphrase is wrong, or the beginning of the file is damaged")]
    WrongPassphrase,
    #[error("a passphrase has at least {chars_min} characters")]
    ShortPassphrase { chars_min: usize },
    #[error("could not read the passphrase in {}", path.display())]
    PassphraseFile { path: PathBuf, source: io::Error },
    #[error("it is no backup: it has no bundles.json")]
    NoBackup,
    #[error("it is damaged or incomplete: {0}")]
    Damaged(String),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
