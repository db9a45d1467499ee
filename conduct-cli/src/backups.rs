//! Backup locations and decryption options, shared by `conduct backup` and `conduct restore`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _};
use std::path::{Path, PathBuf};

use conduct_api::{BackupDestination, SavedState};
use conduct_client::backup::{Backup, BackupError, Passphrase};
use conduct_client::{ByteCounter, S3Object, download, env_var, redact_url, upload};
use conduct_model::{SortedSet, object_kinds, split_display_name};

use crate::errors::transfer_failure;
use crate::progress::with_progress;
use crate::sources::scheme;
use crate::{Exit, Failure, OrFail as _, Output, pluralize, sanitize, temporary};

#[derive(Debug, clap::Args)]
pub(crate) struct DecryptOptions {
    /// Read the passphrase from a file (or set CONDUCT_BACKUP_PASSPHRASE to the passphrase)
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Identity file from age-keygen that holds a recipient's private key; repeatable
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

/// Parses the destination of an off-site backup. The S3 settings come from the environment.
pub(crate) fn parse_destination(text: &str) -> Result<BackupDestination, Failure> {
    if text.starts_with('/') {
        return Ok(BackupDestination::Directory { path: text.to_owned() });
    }
    let path = text.strip_prefix("s3://").ok_or_else(|| {
        Failure::new(Exit::Usage, "the destination must be /DIR or s3://BUCKET/PREFIX")
    })?;

    let key = |name| {
        env_var(name).ok_or_else(|| {
            Failure::new(Exit::Usage, format_args!("S3 requires the environment variable {name}"))
        })
    };
    let endpoint =
        env_var("AWS_ENDPOINT_URL").unwrap_or_else(|| "https://s3.amazonaws.com".to_owned());
    Ok(BackupDestination::S3 {
        url: format!("{}/{path}", endpoint.trim_end_matches('/')),
        region: env_var("AWS_REGION"),
        access_key_id: key("AWS_ACCESS_KEY_ID")?,
        secret_access_key: key("AWS_SECRET_ACCESS_KEY")?,
    })
}

pub(crate) enum BackupLocation<'a> {
    /// The backup is read from stdin or written to stdout.
    Pipe,
    File(&'a Path),
    Web(&'a str),
    S3(&'a str, S3Object),
}

impl<'a> BackupLocation<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<BackupLocation<'a>, Failure> {
        Ok(match scheme(text) {
            None if text == "-" => BackupLocation::Pipe,
            None | Some("file") => {
                BackupLocation::File(text.trim_start_matches("file://").as_ref())
            }
            Some("http" | "https") => BackupLocation::Web(text),
            Some("s3") => BackupLocation::S3(
                text,
                S3Object::new(text).map_err(|error| transfer_failure("use S3", error))?,
            ),
            Some(other) => {
                return Err(Failure::new(Exit::Usage, format!("{other}:// is not supported"))
                    .hint("Use a file, http(s)://, s3://, or - for a pipe."));
            }
        })
    }

    /// Returns the backup's path or URL for use in messages, with credentials removed.
    pub(crate) fn name(&self) -> String {
        sanitize(&match self {
            BackupLocation::Pipe => "the backup".to_owned(),
            BackupLocation::File(path) => path.display().to_string(),
            BackupLocation::Web(url) | BackupLocation::S3(url, _) => redact_url(url),
        })
    }

    /// Uploads the file at `path` to this backup location, which must be an HTTP or S3 URL.
    pub(crate) async fn upload(&self, path: &Path, output: &mut Output) -> Result<(), Failure> {
        let counter = ByteCounter::default();
        let transfer = async {
            match self {
                BackupLocation::S3(_, object) => object.upload(path, &counter).await,
                BackupLocation::Web(url) => upload(url, path, &counter).await,
                BackupLocation::Pipe | BackupLocation::File(_) => {
                    unreachable!("uploads require a URL")
                }
            }
        };
        let sent = with_progress(transfer, &counter, output.progress("uploading", None)).await;
        sent.map_err(|error| transfer_failure(format_args!("upload to {}", self.name()), error))
    }

    async fn fetch(&self, output: &mut Output) -> Result<File, Failure> {
        let name = self.name();
        if let BackupLocation::File(path) = self {
            let exit = if path.exists() { Exit::Failed } else { Exit::NotFound };
            return File::open(path).or_fail(exit, format_args!("could not read {name}"));
        }

        let file = temporary::file()?;
        let counter = ByteCounter::default();
        let transfer = async {
            match self {
                BackupLocation::S3(_, object) => object.download(file.path(), &counter).await,
                BackupLocation::Web(url) => download(url, file.path(), &counter).await,
                BackupLocation::Pipe | BackupLocation::File(_) => Ok(0),
            }
        };
        let fetched = with_progress(transfer, &counter, output.progress("downloading", None)).await;
        fetched.map_err(|error| transfer_failure(format_args!("download {name}"), error))?;

        let mut file = file.into_file();
        if let BackupLocation::Pipe = self {
            if io::stdin().is_terminal() {
                let failure =
                    Failure::new(Exit::Usage, "no backup specified, and stdin is a terminal");
                return Err(failure.hint("Specify a file or URL, or pipe a backup to stdin."));
            }
            let copied = io::copy(&mut io::stdin().lock(), &mut file).and_then(|_| file.rewind());
            copied.or_fail(Exit::Failed, "could not read stdin")?;
        }
        Ok(file)
    }

    /// Opens and fully verifies a backup. Returns the backup and the number of audit log entries in
    /// it.
    pub(crate) async fn read(
        &self,
        keys: &DecryptOptions,
        output: &mut Output,
    ) -> Result<(Backup, usize), Failure> {
        let name = self.name();
        let file = self.fetch(output).await?;
        let passphrase = || match Passphrase::find(keys.passphrase_file.as_deref())? {
            None if io::stdin().is_terminal() && io::stderr().is_terminal() => {
                let typed = output.prompt_secret("Passphrase: ");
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

/// Counts the services, regardless of how many releases each has, and the plain bundles if any.
pub(crate) fn count_services(state: &SavedState) -> String {
    let names = state.bundles.iter().map(|bundle| bundle.name.as_str());
    let (services, bundles): (Vec<_>, Vec<_>) =
        names.partition(|name| split_display_name(name).is_some());
    let services = SortedSet::from_iter(services);
    let parts = [
        (!services.is_empty() || bundles.is_empty())
            .then(|| pluralize(services.len(), "service", "services")),
        (!bundles.is_empty()).then(|| pluralize(bundles.len(), "bundle", "bundles")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Summarizes a backup's contents, such as `2 services, 1 token, 3 secrets, the CA, 40 audit
/// entries`.
pub(crate) fn describe(
    state: &SavedState,
    has_secrets: bool,
    has_ca: bool,
    audit_entries: usize,
) -> String {
    let tokens = state.objects.iter().filter(|object| object.kind == object_kinds::TOKEN).count();
    let nonzero = |number, one, many| (number > 0).then(|| pluralize(number, one, many));
    let parts = [
        Some(count_services(state)),
        nonzero(tokens, "token", "tokens"),
        nonzero(state.secrets.len(), "secret", "secrets").filter(|_| has_secrets),
        has_ca.then(|| "the CA".to_owned()),
        nonzero(audit_entries, "audit entry", "audit entries"),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
