//! What `conduct backup` and `conduct restore` share: where a backup is, and what decrypts it.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _};
use std::path::{Path, PathBuf};

use conduct_api::{SavedObject, SavedState};
use conduct_client::backup::{Backup, BackupError, Passphrase};
use conduct_client::{ByteCounter, S3Object, download, public_url, upload};
use tempfile::NamedTempFile;

use crate::errors::transfer_failure;
use crate::progress::with_progress;
use crate::sources::scheme;
use crate::{Exit, Failure, OrFail as _, Output, count, plain};

#[derive(Debug, clap::Args)]
pub(crate) struct DecryptOptions {
    /// File with the passphrase [env: CONDUCT_BACKUP_PASSPHRASE has the passphrase itself]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// File of age-keygen with the private key of a recipient; repeatable
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

pub(crate) enum Place<'a> {
    /// Standard input or output.
    Pipe,
    File(&'a Path),
    Web(&'a str),
    S3(&'a str, S3Object),
}

impl<'a> Place<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Place<'a>, Failure> {
        Ok(match scheme(text) {
            None if text == "-" => Place::Pipe,
            None | Some("file") => Place::File(text.trim_start_matches("file://").as_ref()),
            Some("http" | "https") => Place::Web(text),
            Some("s3") => {
                Place::S3(text, S3Object::new(text).map_err(|it| transfer_failure("use S3", it))?)
            }
            Some(other) => {
                return Err(Failure::new(Exit::Usage, format!("{other}:// is not supported"))
                    .hint("Use a file, http(s)://, s3://, or - for a pipe."));
            }
        })
    }

    /// As messages call it.
    pub(crate) fn name(&self) -> String {
        plain(&match self {
            Place::Pipe => "the backup".to_owned(),
            Place::File(path) => path.display().to_string(),
            Place::Web(url) | Place::S3(url, _) => public_url(url),
        })
    }

    /// Sends a file to a URL.
    pub(crate) async fn upload(&self, path: &Path, output: &mut Output) -> Result<(), Failure> {
        let counter = ByteCounter::default();
        let work = async {
            match self {
                Place::S3(_, object) => object.upload(path, &counter).await,
                Place::Web(url) => upload(url, path, &counter).await,
                Place::Pipe | Place::File(_) => unreachable!("only URLs are uploaded to"),
            }
        };
        let sent = with_progress(work, &counter, output.progress("uploading", None)).await;
        sent.map_err(|error| transfer_failure(format_args!("upload to {}", self.name()), error))
    }

    async fn fetch(&self, output: &mut Output) -> Result<File, Failure> {
        let name = self.name();
        if let Place::File(path) = self {
            let exit = if path.exists() { Exit::Failed } else { Exit::NotFound };
            return File::open(path).or_fail(exit, format_args!("could not read {name}"));
        }
        let (file, counter) = (temporary_file()?, ByteCounter::default());
        let work = async {
            match self {
                Place::S3(_, object) => object.download(file.path(), &counter).await,
                Place::Web(url) => download(url, file.path(), &counter).await,
                Place::Pipe | Place::File(_) => Ok(0),
            }
        };
        let fetched = with_progress(work, &counter, output.progress("downloading", None)).await;
        fetched.map_err(|error| transfer_failure(format_args!("download {name}"), error))?;
        let mut file = file.into_file();
        if let Place::Pipe = self {
            if io::stdin().is_terminal() {
                let failure =
                    Failure::new(Exit::Usage, "no backup is given, and stdin is a terminal");
                return Err(failure.hint("Name a file or URL, or pipe a backup in."));
            }
            let copied = io::copy(&mut io::stdin().lock(), &mut file).and_then(|_| file.rewind());
            copied.or_fail(Exit::Failed, "could not read stdin")?;
        }
        Ok(file)
    }

    /// Opens the backup and verifies all of it. Also returns the number of its audit entries.
    pub(crate) async fn read(
        &self,
        keys: &DecryptOptions,
        output: &mut Output,
    ) -> Result<(Backup, usize), Failure> {
        let (name, file) = (self.name(), self.fetch(output).await?);
        let passphrase = || match Passphrase::find(keys.passphrase_file.as_deref())? {
            None if io::stdin().is_terminal() && io::stderr().is_terminal() => {
                let typed = output.ask_secret("Passphrase: ");
                Ok(Some(typed.map_err(|failure| io::Error::other(failure.message))?.into()))
            }
            found => Ok(found),
        };
        let opened = Backup::open(file, &keys.identity, passphrase);
        output.status(format_args!("verifying {name}"));
        let read = opened.and_then(|backup| backup.verify().map(|entries| (backup, entries)));
        let exit = match read {
            Err(BackupError::NoPassphrase | BackupError::NoIdentity) => Exit::Usage,
            _ => Exit::Failed,
        };
        read.or_fail(exit, format_args!("could not use {name}"))
    }
}

pub(crate) fn temporary_file() -> Result<NamedTempFile, Failure> {
    NamedTempFile::new().or_fail(Exit::Failed, "could not make a temporary file")
}

/// `2 bundles, 1 token, 3 secrets, the authority, 40 audit entries`
pub(crate) fn describe(
    state: &SavedState,
    has_secrets: bool,
    has_authority: bool,
    audit_entries: usize,
) -> String {
    let tokens = state.objects.iter().filter(|it| it.kind == SavedObject::TOKEN_KIND).count();
    let some = |number, one, many| (number > 0).then(|| count(number, one, many));
    let parts = [
        Some(count(state.bundles.len(), "bundle", "bundles")),
        some(tokens, "token", "tokens"),
        some(state.secrets.len(), "secret", "secrets").filter(|_| has_secrets),
        has_authority.then(|| "the authority".to_owned()),
        some(audit_entries, "audit entry", "audit entries"),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
