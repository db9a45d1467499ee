//! `conduct backup`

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

use crate::backups::{DecryptOptions, Place, describe, temporary_file};
use crate::errors::Error;
use crate::progress::with_progress;
use crate::session::{Format, Session};
use crate::{Exit, Failure, OrFail as _, Output, count, decimal_size, times};

/// Save bundles, configurations, scales, tokens and the audit log in one file
///
/// With a passphrase or a recipient the backup is encrypted with age, and also has the secrets. On a
/// core node, without a login, it also has the authority of the cluster.
/// The data of volumes is not in it: snapshots of volumes have that.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct backup cluster.backup --passphrase-file passphrase.txt",
    args_conflicts_with_subcommands = true
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// File, http(s) or s3 URL to write to [default: stdout]. With --file, or without a dot or slash, the
    /// only bundle to save
    #[arg(value_name = "FILE|URL|BUNDLE")]
    target: Option<String>,
    /// File or URL to write to, - for stdout; also -o FILE
    #[arg(long, value_name = "FILE|URL")]
    file: Option<String>,
    /// Encrypt for this public key of age-keygen; repeatable
    #[arg(short, long, value_name = "KEY", conflicts_with_all = ["passphrase_file", "ask_passphrase"])]
    recipient: Vec<String>,
    /// Encrypt for the public keys in this file, one a line; repeatable
    #[arg(short = 'R', long, value_name = "FILE",
          conflicts_with_all = ["passphrase_file", "ask_passphrase"])]
    recipients_file: Vec<PathBuf>,
    /// Encrypt with the passphrase in this file [env: CONDUCT_BACKUP_PASSPHRASE has the passphrase itself]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Ask for the passphrase on the terminal
    #[arg(long, conflicts_with = "passphrase_file")]
    ask_passphrase: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Check that a backup is complete and intact, without a cluster
    Verify {
        /// File, http(s) or s3 URL, or - for stdin
        #[arg(value_name = "FILE|URL")]
        backup: String,
        #[command(flatten)]
        keys: DecryptOptions,
    },
}

/// ConductR's client names the file of a backup with `-o`, which here is the format of all commands.
pub(crate) fn rename_output_option(
    conduct: &clap::Command,
    mut arguments: Vec<OsString>,
) -> Vec<OsString> {
    let command = arguments.iter().skip(1).find_map(|word| conduct.find_subcommand(word));
    if command.is_some_and(|command| command.get_name() == "backup") {
        for at in 1..arguments.len() - 1 {
            let is_format = Format::from_str(&arguments[at + 1].to_string_lossy(), false).is_ok();
            if ["-o", "-output", "--output"].iter().any(|it| arguments[at] == *it) && !is_format {
                arguments[at] = "--file".into();
            }
        }
    }
    arguments
}

/// `shop` and `shop:1.4` are bundles.
fn is_place(text: &str) -> bool {
    text == "-"
        || text.contains(['/', '\\'])
        || text
            .rsplit_once('.')
            .is_some_and(|(_, ending)| !text.contains(':') || ["zip", "backup"].contains(&ending))
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    if let Some(Action::Verify { backup, keys }) = &args.action {
        return verify(backup, keys, session).await;
    }
    let (place, bundle) = match (args.file.as_deref(), args.target.as_deref()) {
        (None, Some(target)) if is_place(target) => (target, None),
        (file, bundle) => (file.unwrap_or("-"), bundle),
    };
    let place = Place::parse(place)?;
    let bundle = match bundle {
        None => None,
        Some(name) => Some(session.bundle(name).await.map_err(|error| {
            let failure = session.explain(error);
            match failure.exit == Exit::NotFound && args.file.is_none() {
                true => failure.hint(format_args!("If a file is meant, write ./{name}")),
                false => failure,
            }
        })?),
    };
    if matches!(place, Place::Pipe) && io::stdout().is_terminal() {
        let failure = Failure::new(Exit::Usage, "no file is given, and stdout is a terminal");
        return Err(failure.hint("Name one: conduct backup cluster.backup").into());
    }
    let encryption = choose_encryption(args, session.output)?;
    let bundle = bundle.map(|it| it.bundle_id);
    // Returning removes the temporary files.
    tokio::select! {
        done = back_up(&place, bundle, encryption, session) => done,
        _ = tokio::signal::ctrl_c() => {
            Err(Failure::new(Exit::Failed, "interrupted: no backup was written").into())
        }
    }
}

fn choose_encryption(args: &Args, output: &mut Output) -> Result<Option<Encryption>, Failure> {
    let encryption = if !args.recipient.is_empty() || !args.recipients_file.is_empty() {
        Encryption::to_recipients(&args.recipient, &args.recipients_file).map(Some)
    } else if args.ask_passphrase {
        Encryption::with_passphrase(ask_passphrase(output)?).map(Some)
    } else {
        let found = Passphrase::find(args.passphrase_file.as_deref());
        found.and_then(|it| it.map(Encryption::with_passphrase).transpose())
    };
    encryption.or_fail(Exit::Usage, "could not encrypt the backup")
}

fn ask_passphrase(output: &mut Output) -> Result<Passphrase, Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let failure = Failure::new(Exit::Usage, "--ask-passphrase needs a terminal");
        return Err(failure.hint("Use --passphrase-file FILE."));
    }
    let typed = output.ask_secret("Passphrase: ")?;
    match typed == output.ask_secret("The same again: ")? {
        true => Ok(typed.into()),
        false => Err(Failure::new(Exit::Usage, "the two passphrases differ")),
    }
}

async fn back_up(
    place: &Place<'_>,
    bundle: Option<String>,
    encryption: Option<Encryption>,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let is_encrypted = encryption.is_some();
    let request = BackupRequest { bundle, with_secrets: is_encrypted };
    let BackupResponse { state, secrets, has_authority, is_current } =
        client.backup(&request).await?;
    let mut listed = client.bundles().await?;
    listed.retain(|it| state.bundles.iter().any(|saved| saved.id.to_string() == it.bundle_id));
    let documents = vec![
        ("bundles.json", json!(listed).to_string()),
        ("members.json", json!(client.members().await?).to_string()),
        ("agents.json", json!(client.agents().await?).to_string()),
    ];

    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let archives = state.bundles.iter().flat_map(SavedBundle::archives);
    let archives: SortedMap<_, _> =
        archives.map(|digest| (digest, folder.path().join(digest.to_string()))).collect();
    let counter = ByteCounter::default();
    let downloads = async {
        for (digest, path) in &archives {
            client.archive(*digest, path, &counter).await?;
        }
        Ok(())
    };
    with_progress(downloads, &counter, session.output.progress("downloading", None)).await?;
    let is_whole = request.bundle.is_none();
    let audit = is_whole.then(|| folder.path().join("audit"));
    let (entries, has_all_entries) = match &audit {
        Some(path) => save_audit(&client, path).await?,
        None => (0, true),
    };

    let contents = Contents { state, secrets, archives, audit, documents };
    session.output.status("writing");
    let bytes = write(&contents, encryption, place, session.output).await?;

    let (state, name) = (&contents.state, place.name());
    let what = describe(state, is_encrypted, has_authority, entries);
    let size = decimal_size(bytes) + if is_encrypted { ", encrypted" } else { "" };
    if matches!(place, Place::Pipe) {
        session.output.note(format_args!("Saved {what} ({size})."));
    } else {
        let text = format!("Saved {what} to {name} ({size}).\n");
        let document = json!({
            "id": name,
            "takenAt": state.taken_at,
            "bundles": state.bundles.len(),
            "sizeBytes": bytes,
            "isEncrypted": is_encrypted,
            "hasAuthority": has_authority,
        });
        session.show(if session.output.quiet { "" } else { &text }, &document)?;
    }
    if !is_current || !has_all_entries {
        session
            .output
            .warning("the node has not caught up with a quorum: the latest changes may be missing");
    }
    if !is_encrypted && !state.secrets.is_empty() {
        let secrets = count(state.secrets.len(), "secret is", "secrets are");
        session.output.warning(format_args!(
            "{secrets} not in the backup, because it is not encrypted; add --passphrase-file FILE or --recipient KEY"
        ));
    }
    if is_encrypted && is_whole && !has_authority {
        session.hint(
            "After a restore onto new machines, people need new logins. To keep them, make the \
             backup as root on a core node: only that one has the authority.",
        );
    }
    if !state.volumes.is_empty() {
        session.hint("The data of volumes is not in the backup. Their snapshots have it.");
    }
    Ok(Exit::Done)
}

/// Returns the number of entries, and whether the node has all.
async fn save_audit(client: &Client, path: &Path) -> Result<(usize, bool), Error> {
    const FAILED: &str = "could not write a temporary file";
    let mut file = BufWriter::new(File::create(path).or_fail(Exit::Failed, FAILED)?);
    let (mut entries, mut count) = (client.audit(&AuditQuery::default()).await?, 0);
    while let Some(entry) = entries.next().await? {
        writeln!(file, "{}", json!(entry)).or_fail(Exit::Failed, FAILED)?;
        count += 1;
    }
    file.flush().or_fail(Exit::Failed, FAILED)?;
    Ok((count, entries.is_complete()))
}

async fn write(
    contents: &Contents,
    encryption: Option<Encryption>,
    place: &Place<'_>,
    output: &mut Output,
) -> Result<u64, Failure> {
    let write_to = |out: &mut dyn Write| {
        let mut out = BufWriter::new(out);
        let bytes = contents.write(encryption, &mut out)?;
        out.flush()?;
        Ok::<_, BackupError>(bytes)
    };
    let failed = format!("could not write {}", place.name());
    match place {
        Place::Pipe => write_to(&mut io::stdout().lock()).or_fail(Exit::Failed, failed),
        Place::File(path) => write_file(path, write_to).or_fail(Exit::Failed, failed),
        Place::Web(_) | Place::S3(..) => {
            let mut file = temporary_file()?;
            let bytes = write_to(&mut file).or_fail(Exit::Failed, failed)?;
            place.upload(file.path(), output).await.map(|()| bytes)
        }
    }
}

/// The file appears when it is complete and on disk, and only its owner can read it.
fn write_file(
    path: &Path,
    write_to: impl FnOnce(&mut dyn Write) -> Result<u64, BackupError>,
) -> Result<u64, BackupError> {
    // A device or a named pipe must not be replaced.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return write_to(&mut File::options().write(true).open(path)?);
    }
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let folder = path.parent().unwrap_or(&path);
    let file = tempfile::Builder::new().prefix(".backup-").tempfile_in(folder);
    let mut file = file.map_err(|error| io::Error::from(error.kind()))?;
    let bytes = write_to(file.as_file_mut())?;
    file.as_file().sync_all()?;
    file.persist(&path).map_err(io::Error::from)?;
    #[cfg(unix)]
    File::open(folder)?.sync_all()?;
    Ok(bytes)
}

async fn verify(
    backup: &str,
    keys: &DecryptOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let place = Place::parse(backup)?;
    let (backup, entries) = place.read(keys, session.output).await?;
    let has_secrets = backup.secrets.is_some();
    let has_authority = backup.secrets.as_ref().is_some_and(|it| it.authority.is_some());
    let (name, state) = (place.name(), &backup.state);
    let what = describe(state, has_secrets, has_authority, entries);
    let age = times::age(&state.taken_at.to_string());
    let document = json!({
        "id": name,
        "takenAt": state.taken_at,
        "bundles": state.bundles.len(),
        "isEncrypted": backup.is_encrypted,
        "hasAuthority": has_authority,
    });
    let text = format!("{name} is intact and {age} old: {what}.\n");
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    if !has_secrets && !state.secrets.is_empty() {
        let secrets = count(state.secrets.len(), "secret is", "secrets are");
        session.output.warning(format_args!("{secrets} not in it, because it is not encrypted"));
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_urls_are_told_from_bundles() {
        for place in ["-", "a.zip", "./shop", "s3://b/k", "cluster.backup", "10:00.zip", "a.b"] {
            assert!(is_place(place), "{place}");
        }
        for bundle in ["shop", "shop:1.4", "01dd0af-9f31c2e"] {
            assert!(!is_place(bundle), "{bundle}");
        }
    }
}
