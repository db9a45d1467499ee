//! `conduct backup`: creates and verifies cluster backups.

mod offsite;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use clap::ValueEnum as _;
use conduct_api::{AuditQuery, BackupRequest, BackupResponse, SavedBundle};
use conduct_client::backup::{BackupError, Contents, Encryption, Passphrase};
use conduct_client::{ByteCounter, Client};
use conduct_model::SortedMap;
use serde_json::json;

use crate::backups::{BackupLocation, DecryptOptions, describe};
use crate::errors::Error;
use crate::progress::with_progress;
use crate::session::{Format, Session};
use crate::{Exit, Failure, OrFail as _, Output, decimal_size, pluralize, temporary, times};

/// Set up off-site backups, or export the cluster state to a file
///
/// `conduct backup enable` backs up volumes and the cluster state on a schedule.
///
/// Without a subcommand, exports projects, tokens and the audit log, but not volume data. With a
/// passphrase or a recipient, the file is encrypted with age and includes secrets. An encrypted file
/// written locally on a core node, without logging in, also includes the cluster CA.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct backup enable s3://backups/production",
    args_conflicts_with_subcommands = true
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Destination file, http(s) URL or s3 URL [default: stdout]. If --file is given or this value
    /// has no dot or slash, the value instead names a single service to back up
    #[arg(value_name = "FILE|URL|SERVICE")]
    target: Option<String>,
    /// Destination file or URL, or - for stdout; -o FILE is also accepted
    #[arg(long, value_name = "FILE|URL")]
    file: Option<String>,
    /// Encrypt to this age public key; repeatable
    #[arg(short, long, value_name = "KEY", conflicts_with_all = ["passphrase_file", "ask_passphrase"])]
    recipient: Vec<String>,
    /// Encrypt to the age public keys in this file, one per line; repeatable
    #[arg(short = 'R', long, value_name = "FILE",
          conflicts_with_all = ["passphrase_file", "ask_passphrase"])]
    recipients_file: Vec<PathBuf>,
    /// Encrypt with the passphrase in this file; alternatively, set CONDUCT_BACKUP_PASSPHRASE to
    /// the passphrase
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Prompt for the passphrase
    #[arg(long, conflicts_with = "passphrase_file")]
    ask_passphrase: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    #[command(flatten)]
    Offsite(offsite::Action),
    /// Verify the integrity of a backup file; requires no cluster
    Verify {
        /// File, http(s) or s3 URL, or - for stdin
        #[arg(value_name = "FILE|URL")]
        backup: String,
        #[command(flatten)]
        keys: DecryptOptions,
    },
}

/// Rewrites `backup -o FILE` to `backup --file FILE`. The ConductR CLI uses `-o` for the backup
/// file, whereas `conduct` uses it for the output format.
pub(crate) fn rename_output_option(
    conduct: &clap::Command,
    mut arguments: Vec<OsString>,
) -> Vec<OsString> {
    let command = arguments.iter().skip(1).find_map(|word| conduct.find_subcommand(word));
    if command.is_some_and(|command| command.get_name() == "backup") {
        for index in 1..arguments.len() - 1 {
            let is_format =
                Format::from_str(&arguments[index + 1].to_string_lossy(), false).is_ok();
            if ["-o", "-output", "--output"].iter().any(|flag| arguments[index] == *flag)
                && !is_format
            {
                arguments[index] = "--file".into();
            }
        }
    }
    arguments
}

/// Returns whether `text` is a file or URL, as opposed to a bundle reference such as `shop` or
/// `shop:1.4`.
fn is_location(text: &str) -> bool {
    text == "-"
        || text.contains(['/', '\\'])
        || text.rsplit_once('.').is_some_and(|(_, extension)| {
            !text.contains(':') || ["zip", "backup"].contains(&extension)
        })
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match &args.action {
        Some(Action::Offsite(action)) => return offsite::run(action, session).await,
        Some(Action::Verify { backup, keys }) => return verify(backup, keys, session).await,
        None => {}
    }

    let (location, bundle) = match (args.file.as_deref(), args.target.as_deref()) {
        (None, Some(target)) if is_location(target) => (target, None),
        (file, bundle) => (file.unwrap_or("-"), bundle),
    };
    let location = BackupLocation::parse(location)?;
    let bundle = match bundle {
        None => None,
        Some(name) => Some(session.bundle(name).await.map_err(|error| {
            let failure = session.explain(error);
            if failure.exit == Exit::NotFound && args.file.is_none() {
                failure.hint(format_args!("If you meant a file, use ./{name}"))
            } else {
                failure
            }
        })?),
    };

    if matches!(location, BackupLocation::Pipe) && io::stdout().is_terminal() {
        let failure = Failure::new(Exit::Usage, "no file was specified, and stdout is a terminal");
        return Err(failure.hint("Specify a file: conduct backup cluster.backup").into());
    }

    let encryption = choose_encryption(args, session.output)?;
    let bundle = bundle.map(|bundle| bundle.bundle_id);
    // Handle Ctrl-C by returning, so that destructors remove the temporary files.
    tokio::select! {
        result = back_up(&location, bundle, encryption, session) => result,
        _ = tokio::signal::ctrl_c() => {
            Err(Failure::new(Exit::Failed, "interrupted: no backup was written").into())
        }
    }
}

fn choose_encryption(args: &Args, output: &mut Output) -> Result<Option<Encryption>, Failure> {
    let encryption = if !args.recipient.is_empty() || !args.recipients_file.is_empty() {
        Encryption::to_recipients(&args.recipient, &args.recipients_file).map(Some)
    } else if args.ask_passphrase {
        Encryption::with_passphrase(prompt_passphrase(output)?).map(Some)
    } else {
        let found = Passphrase::find(args.passphrase_file.as_deref());
        found.and_then(|passphrase| passphrase.map(Encryption::with_passphrase).transpose())
    };
    encryption.or_fail(Exit::Usage, "could not encrypt the backup")
}

fn prompt_passphrase(output: &mut Output) -> Result<Passphrase, Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let failure = Failure::new(Exit::Usage, "--ask-passphrase requires a terminal");
        return Err(failure.hint("Use --passphrase-file FILE."));
    }
    let passphrase = output.prompt_secret("Passphrase: ")?;
    if passphrase == output.prompt_secret("Confirm passphrase: ")? {
        Ok(passphrase.into())
    } else {
        Err(Failure::new(Exit::Usage, "the passphrases do not match"))
    }
}

async fn back_up(
    location: &BackupLocation<'_>,
    bundle: Option<String>,
    encryption: Option<Encryption>,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let is_encrypted = encryption.is_some();
    let request = BackupRequest { bundle, with_secrets: is_encrypted };
    let BackupResponse { state, secrets, has_ca, is_current } = client.backup(&request).await?;

    let mut bundles = client.bundles().await?;
    bundles.retain(|bundle| {
        state.bundles.iter().any(|saved| saved.id.to_string() == bundle.bundle_id)
    });
    let documents = vec![
        ("bundles.json", json!(bundles).to_string()),
        ("members.json", json!(client.members().await?).to_string()),
        ("agents.json", json!(client.agents().await?).to_string()),
    ];

    let dir = temporary::directory()?;
    let archives = state.bundles.iter().flat_map(SavedBundle::archives);
    let archives: SortedMap<_, _> =
        archives.map(|digest| (digest, dir.path().join(digest.to_string()))).collect();
    let counter = ByteCounter::default();
    let downloads = async {
        for (digest, path) in &archives {
            client.archive(*digest, path, &counter).await?;
        }
        Ok(())
    };
    with_progress(downloads, &counter, session.output.progress("downloading", None)).await?;

    let is_full_backup = request.bundle.is_none();
    let audit = is_full_backup.then(|| dir.path().join("audit"));
    let (entries, has_all_entries) = match &audit {
        Some(path) => save_audit(&client, path).await?,
        None => (0, true),
    };

    let contents = Contents { state, secrets, archives, audit, documents };
    session.output.status("writing");
    let bytes = write_backup(&contents, encryption, location, session.output).await?;

    let state = &contents.state;
    let name = location.name();
    let summary = describe(state, is_encrypted, has_ca, entries);
    let size = decimal_size(bytes) + if is_encrypted { ", encrypted" } else { "" };
    if matches!(location, BackupLocation::Pipe) {
        session.output.note(format_args!("Saved {summary} ({size})."));
    } else {
        let text = format!("Saved {summary} to {name} ({size}).\n");
        let document = json!({
            "id": name,
            "takenAt": state.taken_at,
            "releases": state.bundles.len(),
            "sizeBytes": bytes,
            "isEncrypted": is_encrypted,
            "hasCa": has_ca,
        });
        session.report(&text, &document)?;
    }

    if !is_current || !has_all_entries {
        session
            .output
            .warning("the node has not caught up with a quorum: the latest changes may be missing");
    }
    if !is_encrypted && !state.secrets.is_empty() {
        let secrets = pluralize(state.secrets.len(), "secret is", "secrets are");
        session.output.warning(format_args!(
            "{secrets} not in the backup, because it is not encrypted; add --passphrase-file FILE or --recipient KEY"
        ));
    }
    if is_encrypted && is_full_backup && !has_ca {
        session.hint(
            "This backup does not include the cluster CA, so users will need new credentials \
             after a restore to new machines. To include it, run the backup as root on a core \
             node.",
        );
    }
    if !state.volumes.is_empty() && !session.output.quiet {
        let status = session.command("backup status");
        session.output.warning(format_args!(
            "the file has no volume data; check the off-site backup: {status}"
        ));
    }
    Ok(Exit::Done)
}

/// Writes the audit log to `path`. Returns the number of entries and whether the node's log is
/// complete.
async fn save_audit(client: &Client, path: &Path) -> Result<(usize, bool), Error> {
    const FAILED: &str = "could not write a temporary file";
    let mut file = BufWriter::new(File::create(path).or_fail(Exit::Failed, FAILED)?);
    let mut entries = client.audit(&AuditQuery::default()).await?;
    let mut count = 0;
    while let Some(entry) = entries.next().await? {
        writeln!(file, "{}", json!(entry)).or_fail(Exit::Failed, FAILED)?;
        count += 1;
    }
    file.flush().or_fail(Exit::Failed, FAILED)?;
    Ok((count, entries.is_complete()))
}

async fn write_backup(
    contents: &Contents,
    encryption: Option<Encryption>,
    location: &BackupLocation<'_>,
    output: &mut Output,
) -> Result<u64, Failure> {
    let write_to = |out: &mut dyn Write| {
        let mut out = BufWriter::new(out);
        let bytes = contents.write(encryption, &mut out)?;
        out.flush()?;
        Ok::<_, BackupError>(bytes)
    };

    let context = format!("could not write {}", location.name());
    match location {
        BackupLocation::Pipe => write_to(&mut io::stdout().lock()).or_fail(Exit::Failed, context),
        BackupLocation::File(path) => write_file(path, write_to).or_fail(Exit::Failed, context),
        BackupLocation::Web(_) | BackupLocation::S3(..) => {
            let mut file = temporary::file()?;
            let bytes = write_to(&mut file).or_fail(Exit::Failed, context)?;
            location.upload(file.path(), output).await.map(|()| bytes)
        }
    }
}

/// Writes a file atomically and durably, readable only by its owner. Returns the number of bytes
/// written.
fn write_file(
    path: &Path,
    write_to: impl FnOnce(&mut dyn Write) -> Result<u64, BackupError>,
) -> Result<u64, BackupError> {
    // A device or a named pipe must not be replaced.
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return write_to(&mut File::options().write(true).open(path)?);
    }

    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let dir = path.parent().unwrap_or(&path);
    let file = tempfile::Builder::new().prefix(".backup-").tempfile_in(dir);
    let mut file = file.map_err(|error| io::Error::from(error.kind()))?;
    let bytes = write_to(file.as_file_mut())?;

    file.as_file().sync_all()?;
    file.persist(&path).map_err(io::Error::from)?;
    #[cfg(unix)]
    File::open(dir)?.sync_all()?;
    Ok(bytes)
}

async fn verify(
    backup: &str,
    keys: &DecryptOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let location = BackupLocation::parse(backup)?;
    let (backup, entries) = location.read(keys, session.output).await?;

    let has_secrets = backup.secrets.is_some();
    let has_ca = backup.secrets.as_ref().is_some_and(|secrets| secrets.ca.is_some());
    let name = location.name();
    let state = &backup.state;
    let summary = describe(state, has_secrets, has_ca, entries);
    let age = times::age(&state.taken_at.to_string());
    let document = json!({
        "id": name,
        "takenAt": state.taken_at,
        "releases": state.bundles.len(),
        "isEncrypted": backup.is_encrypted,
        "hasCa": has_ca,
    });
    let text = format!("{name} is intact and {age} old: {summary}.\n");
    session.report(&text, &document)?;

    if !has_secrets && !state.secrets.is_empty() {
        let secrets = pluralize(state.secrets.len(), "secret is", "secrets are");
        session
            .output
            .warning(format_args!("{secrets} not in the backup, because it is not encrypted"));
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_urls_are_distinguished_from_bundles() {
        for location in ["-", "a.zip", "./shop", "s3://b/k", "cluster.backup", "10:00.zip", "a.b"] {
            assert!(is_location(location), "{location}");
        }
        for bundle in ["shop", "shop:1.4", "01dd0af-9f31c2e"] {
            assert!(!is_location(bundle), "{bundle}");
        }
    }
}
