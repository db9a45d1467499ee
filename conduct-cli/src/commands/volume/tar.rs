//! `conduct volume import` and `export`, which stream a volume's files as tar archives. The local
//! `tar` reads and writes directories.

use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conduct_api::{SessionFrame, Volume, VolumeAction, VolumeChange, VolumeLocation, paths};
use conduct_client::SessionReceiver;
use conduct_model::VolumeId;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::change::{ChangeOutcome, POLL_INTERVAL, follow_change};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, decimal_size, sanitize};

/// Passed in `TAR_OPTIONS`, which only GNU tar reads. The tar of macOS does all this by default.
pub(crate) const GNU_OPTIONS: &str =
    "--numeric-owner --xattrs --xattrs-include=* --xattrs-exclude=security.selinux";
pub(crate) const GNU_CREATE_OPTIONS: &str = "--format=posix --sparse --warning=no-file-ignored";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node takes at most to give up on the client of an earlier import.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, clap::Args)]
pub(super) struct ImportArgs {
    #[arg(value_name = "PROJECT/NAME")]
    volume: String,
    /// Directory, tar archive (plain, gzip or zstd), or - for an archive on standard input
    source: PathBuf,
    /// Address or key of the node that will store the volume [default: its current node, or one
    /// with enough free space]
    #[arg(long)]
    node: Option<String>,
    /// Do not prompt before replacing the data of an existing volume
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct ExportArgs {
    #[arg(value_name = "PROJECT/NAME")]
    volume: String,
    /// New or empty directory, new file whose name ends in .tar, or - for standard output
    target: PathBuf,
}

/// Returns the imported volume, and the copy that it has replaced.
pub(super) async fn import(
    args: &ImportArgs,
    session: &mut Session<'_>,
) -> Result<(ChangeOutcome, Option<VolumeLocation>), Error> {
    let id = session.resolve_name::<VolumeId>(&args.volume)?.to_string();
    let source = args.source.clone();
    let is_stdin = source == Path::new("-");
    if !is_stdin {
        source
            .metadata()
            .or_fail(Exit::NotFound, format_args!("could not read {}", source.display()))?;
    }

    let replaced = find_settled(&id, session).await?;
    if replaced.is_some() {
        let loss = format!("All data in {id} will be replaced, and its instances will restart.");
        session.confirm(args.yes, &loss)?;
    }

    let mut import = Import::start(&id, replaced.is_some(), args.node.clone(), session).await?;
    let write = move |archive: &mut dyn Write| {
        if source.is_dir() {
            let mut tar = Command::new("tar");
            tar.env("TAR_OPTIONS", format!("{GNU_OPTIONS} {GNU_CREATE_OPTIONS}"));
            return copy_output(tar.args(["-c", "-f", "-", "-C"]).arg(source).arg("."), archive);
        }
        let file: Box<dyn io::Read> =
            if is_stdin { Box::new(io::stdin()) } else { Box::new(File::open(source)?) };
        io::copy(&mut conduct_image::decode(file)?, archive).map(drop)
    };
    import.send(write, session).await?;
    Ok((import.commit(session).await?.with_summary("Imported", "on"), replaced))
}

/// Returns a volume's current copy, once an import whose client has just died has been discarded.
pub(crate) async fn find_settled(
    id: &str,
    session: &mut Session<'_>,
) -> Result<Option<VolumeLocation>, Error> {
    let client = session.client()?;
    let started_at = Instant::now();
    loop {
        let volume =
            client.volumes().await?.into_iter().find(|volume| volume.id == id).unwrap_or_default();
        if volume.state != "restoring" || started_at.elapsed() > ABANDONED_TIMEOUT {
            return Ok(volume.copy);
        }
        session.output.status(format_args!("{id}: waiting for another import or restore"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a command and copies its output to `archive`. Fails if the command does.
pub(crate) fn copy_output(command: &mut Command, archive: &mut dyn Write) -> io::Result<()> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let copied = io::copy(&mut child.stdout.take().expect("stdout is piped"), archive);
    let status = child.wait()?;
    copied?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("tar failed ({status})"))) }
}

/// An import in progress. If it is dropped before [`Import::commit`], the volume stays as it was.
pub(crate) struct Import {
    volume: Volume,
    frames: mpsc::Sender<SessionFrame>,
    responses: SessionReceiver,
}

impl Import {
    pub(crate) async fn start(
        id: &str,
        replaces: bool,
        node: Option<String>,
        session: &mut Session<'_>,
    ) -> Result<Import, Error> {
        let client = session.client()?;
        let action = if replaces { VolumeAction::Replace } else { VolumeAction::Import };
        let volume =
            client.change_volume(id, &VolumeChange { node, ..VolumeChange::new(action) }).await?;
        let (mut sender, responses) = client.open_volume_session(paths::VOLUME_IMPORT, id).await?;

        let (frames, mut queue) = mpsc::channel(4);
        tokio::spawn(async move {
            let heartbeat = || Some(SessionFrame::Heartbeat);
            while let Some(frame) =
                timeout(HEARTBEAT_INTERVAL, queue.recv()).await.unwrap_or_else(|_| heartbeat())
                && sender.send(&frame).await
            {}
        });
        Ok(Import { volume, frames, responses })
    }

    /// Sends the archive that `write` produces, waits until the node has extracted it, and
    /// returns its size.
    pub(crate) async fn send(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
        session: &mut Session<'_>,
    ) -> Result<u64, Error> {
        let context = format!("could not import {}", self.volume.id);
        let sent = Arc::new(AtomicU64::new(0));
        let writer = FrameWriter { frames: self.frames.clone(), sent: Arc::clone(&sent) };
        let (failed, mut failure) = oneshot::channel();
        // A read from standard input cannot be canceled, so it must not delay the exit.
        std::thread::spawn(move || {
            let mut archive = BufWriter::with_capacity(SessionFrame::CONTENT_BYTES_MAX, writer);
            let written = write(&mut archive).and_then(|()| archive.flush());
            match written.and_then(|()| archive.get_ref().send(&[])) {
                // The response says why the session has closed.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => drop(failed.send(error)),
                _ => {}
            }
        });

        let mut progress = session.output.progress(&self.volume.id, None);
        let mut warnings = Vec::new();
        let mut response =
            Box::pin(receive(&mut self.responses, &context, &mut warnings, |_| Ok(())));
        while timeout(POLL_INTERVAL, &mut response).await.ok().transpose()?.is_none() {
            if let Ok(error) = failure.try_recv() {
                return Err(error).or_fail(Exit::Failed, &context)?;
            }
            progress.set(sent.load(Ordering::Relaxed), None);
        }
        drop((response, progress));
        warnings.iter().for_each(|warning| session.output.warning(warning));
        Ok(sent.load(Ordering::Relaxed))
    }

    /// Makes the imported data the volume's contents.
    pub(crate) async fn commit(self, session: &mut Session<'_>) -> Result<ChangeOutcome, Error> {
        // If the session has closed, the volume reports the reason.
        let _ = self.frames.send(SessionFrame::Exit(0)).await;
        let target = self.volume.next_copy.clone().unwrap_or_default();
        follow_change(session, self.volume, &target).await
    }
}

struct FrameWriter {
    frames: mpsc::Sender<SessionFrame>,
    sent: Arc<AtomicU64>,
}

impl FrameWriter {
    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.sent.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let sent = self.frames.blocking_send(SessionFrame::Data(bytes.to_vec()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(SessionFrame::CONTENT_BYTES_MAX);
        if count > 0 {
            self.send(&bytes[..count])?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes the node's data to `write` and collects its warnings, until the node reports a result.
async fn receive(
    responses: &mut SessionReceiver,
    context: &str,
    warnings: &mut Vec<String>,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), Error> {
    loop {
        match responses.next().await? {
            SessionFrame::Data(bytes) => write(&bytes).or_fail(Exit::Failed, context)?,
            SessionFrame::Stderr(text) => {
                warnings.extend(String::from_utf8_lossy(&text).lines().map(sanitize));
            }
            SessionFrame::Exit(_) => return Ok(()),
            SessionFrame::Failed(reason) => {
                return Err(Failure::new(Exit::Failed, format_args!("{context}: {reason}")).into());
            }
            SessionFrame::Heartbeat | SessionFrame::Resize(_) => {}
        }
    }
}

pub(super) async fn export(args: &ExportArgs, session: &mut Session<'_>) -> Result<Exit, Error> {
    let id = session.resolve_name::<VolumeId>(&args.volume)?.to_string();
    let target = &args.target;
    if target == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(
                Failure::new(Exit::Usage, "an archive cannot be written to a terminal").into()
            );
        }
        return download(&id, &mut io::stdout(), session).await.map(|_| Exit::Done);
    }

    let context = format!("could not write {}", target.display());
    let is_archive = target.extension().is_some_and(|extension| extension == "tar");
    if target.exists()
        && (is_archive || !fs::read_dir(target).is_ok_and(|mut entries| entries.next().is_none()))
    {
        let failure =
            Failure::new(Exit::Rejected, format_args!("{} already exists", target.display()));
        return Err(failure.hint("Remove it, or choose another name.").into());
    }

    let bytes = if is_archive {
        let dir = std::path::absolute(target).or_fail(Exit::Failed, &context)?.with_file_name("");
        let mut file = tempfile::NamedTempFile::new_in(dir).or_fail(Exit::Failed, &context)?;
        let bytes = download(&id, &mut file, session).await?;
        file.as_file().sync_all().or_fail(Exit::Failed, &context)?;
        file.persist_noclobber(target).or_fail(Exit::Failed, &context)?;
        bytes
    } else {
        fs::create_dir_all(target).or_fail(Exit::Failed, &context)?;
        let mut tar = Command::new("tar");
        tar.env("TAR_OPTIONS", GNU_OPTIONS).args(["-x", "-p", "-f", "-", "-C"]).arg(target);
        let mut tar =
            tar.stdin(Stdio::piped()).spawn().or_fail(Exit::Failed, "could not run tar")?;
        let downloaded =
            download(&id, &mut tar.stdin.take().expect("stdin is piped"), session).await;
        let status = tar.wait().or_fail(Exit::Failed, &context)?;
        let bytes = downloaded?;
        if !status.success() {
            return Err(Failure::new(Exit::Failed, context).into());
        }
        #[cfg(unix)]
        if !nix::unistd::geteuid().is_root() {
            session.output.warning(
                "the files belong to you; to keep their owners, use sudo or export a .tar file",
            );
        }
        bytes
    };
    let text = format!("Exported {id} to {} ({}).\n", target.display(), decimal_size(bytes));
    session.report(&text, &json!({"volume": id, "bytes": bytes}))?;
    Ok(Exit::Done)
}

/// Writes a volume's archive, and returns its size.
async fn download(
    id: &str,
    archive: &mut (impl Write + Send),
    session: &mut Session<'_>,
) -> Result<u64, Error> {
    let (_sender, mut responses) =
        session.client()?.open_volume_session(paths::VOLUME_EXPORT, id).await?;
    let context = format!("could not export {id}");
    let mut progress = session.output.progress(id, None);
    let mut warnings = Vec::new();
    let mut total = 0;
    let write = |bytes: &[u8]| {
        total += bytes.len() as u64;
        progress.set(total, None);
        archive.write_all(bytes)
    };
    receive(&mut responses, &context, &mut warnings, write).await?;
    drop(progress);
    warnings.iter().for_each(|warning| session.output.warning(warning));
    archive.flush().or_fail(Exit::Failed, context)?;
    Ok(total)
}
