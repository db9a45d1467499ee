//! Imports and exports volumes as tar archives. GNU tar runs on the volume's node, confined to the
//! volume and as root of the project's user namespace, so owners have the IDs that containers see.
//!
//! An import is a restore whose data comes from a client, so it is just as atomic. The client sends
//! each archive as `Data` frames and an empty one, and the node responds with `Exit(0)`. Later
//! archives are incremental. The client's `Exit(0)` completes the copy. Anything else discards it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use conduct_access::upgrades::{accept_raw, upgrade};
use conduct_api::{SessionFrame, paths};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_base::route::Route;
use conduct_helper::subprocess::find_binary;
use conduct_helper::tool::Tool;
use conduct_io::tasks::{blocking, lock};
use conduct_model::runtime::ComponentKind;
use conduct_model::{NodeKey, SortedMap, SortedSet, Volume, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{OperationKind, VolumeView};
use conduct_volumes::disk::clear_directory_xattrs;
use conduct_volumes::grow_for;
use conduct_volumes::ids::{container_ids, process_user};
use memchr::memmem;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, copy_bidirectional};
use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::snapshots::status::volume_users;
use crate::snapshots::store::Snapshots;
use crate::volumes::routes::{allowed_data, unknown_volume};

/// ACLs are extended attributes too. SELinux labels belong to the machine.
const OPTIONS: [&str; 6] = [
    "--file=-",
    "--numeric-owner",
    "--xattrs",
    "--xattrs-include=*",
    "--xattrs-exclude=security.selinux",
    "--warning=no-timestamp",
];
/// How long a node waits for a client to connect, send or receive.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// An archive ends with two blocks of zeros. Without that check, tar accepts a truncated one.
const TRAILER_BYTES: usize = 1024;
const MESSAGES_BYTES_MAX: u64 = 4096;
/// An import grows the volume each time that this much has arrived. Small files take up to four
/// times the space of their part of the archive, and growth must stay a step ahead.
const GROWTH_STEP_BYTES: usize = 16 << 20;
const GROWTH_FACTOR: u64 = 8;

pub fn routes() -> Vec<Route> {
    let import = Route::post(
        Role::Deploy,
        paths::VOLUME_IMPORT,
        import,
        "Opens a session that sends tar archives to a volume, after the action `import` or \
         `replace`. The protocol is described in `docs/internals/protocol.md`.",
    );
    let export = Route::post(
        Role::Deploy,
        paths::VOLUME_EXPORT,
        export,
        "Opens a session that receives a volume's files as a tar archive.",
    );
    let describe = |route: Route| {
        route
            .header("Upgrade", "`conduct-session`")
            .error(101, "The session is open")
            .error(404, "There is no such volume")
            .error(502, "The volume's node is unreachable")
    };
    [import, export].map(describe).into()
}

async fn import(
    app: App,
    client: Client,
    name: axum::extract::Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let view = current_view(&app).await?;
    let volume = allowed_data(&view, &client, &name)?;
    let decided = view.volumes.get(&volume).and_then(|volume| volume.decided.as_ref());
    let operation = decided.and_then(|record| record.operation.as_ref()).filter(|operation| {
        matches!(&operation.kind, OperationKind::Restore { snapshot } if Volume::is_import(snapshot))
    });
    let target = operation
        .ok_or_else(|| ApiError::conflict(format!("no import of {volume} is in progress")))?
        .target;
    let copy = VolumeCopy { volume, epoch: target.epoch };
    relay(app, client, request, target.node, ImportVolume(copy)).await
}

async fn export(
    app: App,
    client: Client,
    name: axum::extract::Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let view = current_view(&app).await?;
    let volume = allowed_data(&view, &client, &name)?;
    let current = view.volumes.get(&volume).and_then(VolumeView::current);
    let current = current.ok_or_else(|| unknown_volume(&volume))?;
    app.audit().record(client.author.clone(), format!("export volume {volume}")).await?;
    let copy = VolumeCopy { volume, epoch: current.epoch };
    relay(app, client, request, current.node, ExportVolume(copy)).await
}

async fn relay(
    app: App,
    client: Client,
    request: Request,
    node: NodeKey,
    stream: impl StreamRequest,
) -> Result<Response, ApiError> {
    let handshake = accept_raw(request.headers())?;
    let slot = app.feed.reserve_stream(&client)?;
    let mut to_node = app.open(node, stream).await.map_err(|error| {
        let text = format!("could not reach {}: {error}", host_of(&app.node.latest_view(), node));
        ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", text)
    })?;
    let relay = move |mut to_client: ByteStream| async move {
        copy_bidirectional(&mut to_client, &mut to_node).await.map(drop)
    };
    Ok(upgrade(app, client, request, handshake, slot, relay))
}

/// Stream request that supplies the archives for the new copy of a volume on the receiving node.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ImportVolume(VolumeCopy);

/// The streams of clients, until the volume store is ready for their data.
#[derive(Default)]
pub struct Imports {
    streams: Mutex<SortedMap<VolumeCopy, ByteStream>>,
    changed: watch::Sender<()>,
}

impl StreamRequest for ImportVolume {
    const NAME: &'static str = "importVolume";

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        let imports = app.extension::<Imports>();
        lock(&imports.streams).entry(self.0.clone()).or_insert(stream);
        imports.changed.send_replace(());
        tokio::time::sleep(IDLE_TIMEOUT).await;
        lock(&imports.streams).remove(&self.0);
        Ok(())
    }
}

/// Fills the empty directory of a new volume copy with the archives that a client sends.
pub async fn import_into(app: &App, copy: &VolumeCopy, dir: &Path) -> anyhow::Result<()> {
    let imports = app.extension::<Imports>();
    let mut changes = imports.changed.subscribe();
    let stream = loop {
        if let Some(stream) = lock(&imports.streams).remove(copy) {
            break stream;
        }
        timeout(IDLE_TIMEOUT, changes.changed())
            .await
            .context("no client has sent an archive")??;
    };

    run_session(stream, async |mut input, output| {
        let user_ids = owners_for_import(app, &copy.volume)?;
        let owner = user_ids.map(|(first, _)| first);
        std::os::unix::fs::chown(dir, owner, owner)?;
        let keeps_owners = nix::unistd::geteuid().is_root() && user_ids.is_none_or(|ids| ids.1 > 1);
        let owners = if keeps_owners { "--same-owner" } else { "--no-same-owner" };
        let args = ["--extract", "--incremental", "--ignore-zeros", "--same-permissions", owners];

        while let Some(first) = input.next_data().await? {
            // An incremental archive lists every directory. tar only adds attributes, and a new file
            // would inherit a default ACL that its original lacks.
            let top = dir.to_owned();
            blocking(move || clear_directory_xattrs(&top)).await?;

            let tar = spawn_tar(app, dir, user_ids, &args)?;
            finish_tar(tar, &output, async |tar| {
                extract(first, &mut input, &output, tar, dir).await
            })
            .await?;
            // Sync now, to keep the last pass short.
            let data = std::fs::File::open(dir)?;
            blocking(move || Ok(nix::unistd::syncfs(data)?)).await?;
            output.send(SessionFrame::Exit(0)).await?;
        }
        Ok(())
    })
    .await
}

/// Returns the host IDs that the users of a volume need its files to have. `None` leaves the IDs of
/// the archive unchanged.
fn owners_for_import(app: &App, volume: &VolumeId) -> anyhow::Result<Option<(u32, u32)>> {
    let state = &app.settings.state_dir;
    let Some(user) = process_user(state, &volume.project)? else { return Ok(None) };
    let view = app.node.latest_view();
    let users = volume_users(&view, volume).flat_map(|(_, spec)| &spec.descriptor);
    let kinds: SortedSet<_> = users.flat_map(|descriptor| &descriptor.kinds).collect();
    Ok(match Vec::from_iter(kinds)[..] {
        [ComponentKind::Universal] => Some((user, 1)),
        [ComponentKind::Docker] => None,
        _ => container_ids(state, &volume.project).map(|ids| Some((ids.first, ids.count)))?,
    })
}

/// Writes one archive to tar, starting with `bytes`.
async fn extract(
    mut bytes: Vec<u8>,
    input: &mut Frames,
    output: &mpsc::Sender<SessionFrame>,
    tar: &mut Child,
    dir: &Path,
) -> anyhow::Result<()> {
    let mut stdin = tar.stdin.take().expect("stdin is piped");
    let mut trailing_zeros = 0;
    let mut until_growth = 0;
    let mut has_text_acls = false;
    let mut has_acls = false;
    while !bytes.is_empty() {
        has_text_acls |= memmem::find(&bytes, b" SCHILY.acl.access=").is_some();
        has_acls |= memmem::find(&bytes, b" SCHILY.xattr.system.posix_acl_").is_some();
        if until_growth < bytes.len() {
            until_growth = GROWTH_STEP_BYTES;
            let dir = dir.to_owned();
            blocking(move || grow_for(&dir, GROWTH_STEP_BYTES as u64 * GROWTH_FACTOR)).await?;
        }
        until_growth -= bytes.len();

        let zeros = bytes.iter().rev().take_while(|byte| **byte == 0).count();
        trailing_zeros = if zeros == bytes.len() { trailing_zeros + zeros } else { zeros };
        if stdin.write_all(&bytes).await.is_err() {
            // The exit status of tar has the reason.
            return Ok(());
        }
        bytes = input.next_data().await?.context("the archive is incomplete")?;
    }
    ensure!(trailing_zeros >= TRAILER_BYTES, "the data is not a complete tar archive");
    // These name users, whom the node does not know.
    if has_text_acls && !has_acls {
        let warning = "ACLs from tar --acls are ignored; use tar --xattrs --xattrs-include='*'";
        output.send(SessionFrame::Stderr(warning.into())).await?;
    }
    Ok(())
}

/// Stream request for an archive of a volume copy on the receiving node.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ExportVolume(VolumeCopy);

impl StreamRequest for ExportVolume {
    const NAME: &'static str = "exportVolume";

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        run_session(stream, async |_input, output| {
            let _guards =
                app.extension::<Snapshots>().lock_all(std::slice::from_ref(&self.0)).await;
            let held = app.runtime.volumes().hold(&self.0).await?;
            tokio::select! {
                result = export_from(app, &self.0.volume, &held, &output) => result?,
                () = held.recalled() => bail!("the volume was moved, restored or removed"),
            }
            Ok(output.send(SessionFrame::Exit(0)).await?)
        })
        .await
    }
}

async fn export_from(
    app: &App,
    volume: &VolumeId,
    held: &conduct_volumes::HeldCopy,
    output: &mpsc::Sender<SessionFrame>,
) -> anyhow::Result<()> {
    let view = app.node.latest_view();
    let mut snapshot = None;
    let dir = if held.has_copy_on_write() {
        snapshot = app.runtime.volumes().snapshot(&[held]).await?.pop();
        snapshot.as_mut().expect("each volume gets a snapshot").mount().await?
    } else if let Some((_, user)) =
        volume_users(&view, volume).find(|(_, user)| !user.instances.is_empty())
    {
        bail!("it has no copy-on-write snapshots, so stop {} first", user.display_name())
    } else {
        held.dir().to_owned()
    };

    let state = &app.settings.state_dir;
    let owner = dir.metadata()?.uid();
    let containers = container_ids(state, &volume.project)?;
    let user_ids = process_user(state, &volume.project)?.and_then(|user| {
        let ranges = [(user, 1), (containers.first, containers.count)];
        ranges.into_iter().find(|&(first, count)| (first..first + count).contains(&owner))
    });

    let args = ["--create", "--format=posix", "--sparse", "--warning=no-file-ignored", "."];
    let send = async |tar: &mut Child| {
        let mut stdout = tar.stdout.take().expect("stdout is piped");
        let mut buffer = vec![0; SessionFrame::CONTENT_BYTES_MAX];
        while let count @ 1.. = stdout.read(&mut buffer).await? {
            output.send(SessionFrame::Data(buffer[..count].to_vec())).await?;
        }
        Ok(())
    };
    finish_tar(spawn_tar(app, &dir, user_ids, &args)?, output, send).await?;
    match snapshot {
        Some(snapshot) => Ok(snapshot.release().await?),
        None => Ok(()),
    }
}

fn spawn_tar(
    app: &App,
    dir: &Path,
    user_ids: Option<(u32, u32)>,
    args: &[&str],
) -> anyhow::Result<Child> {
    let host = &app.extension::<Snapshots>().restic;
    let mut tool = Tool {
        program: find_binary(Path::new("tar")).context("GNU tar is not installed on its node")?,
        is_confined: host.can_confine,
        working_dir: dir.to_owned(),
        user_ids,
        ..Tool::default()
    };
    let paths = if args.contains(&"--extract") { &mut tool.writable } else { &mut tool.readable };
    paths.push(PathBuf::from(dir));

    let mut command = tool.command(&host.daemon)?;
    command.args(OPTIONS).args(args);
    Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Runs `transfer` and waits for tar to exit. Its messages become the error, or a warning.
async fn finish_tar(
    mut tar: Child,
    output: &mpsc::Sender<SessionFrame>,
    transfer: impl AsyncFnOnce(&mut Child) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut stderr = tar.stderr.take().expect("stderr is piped");
    let mut messages = Vec::new();
    let read = async {
        (&mut stderr).take(MESSAGES_BYTES_MAX).read_to_end(&mut messages).await?;
        Ok(tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?)
    };
    let transferred = tokio::try_join!(transfer(&mut tar), read);
    if transferred.is_err() {
        // The directory is deleted next, so nothing may write to it anymore.
        tar.kill().await?;
    }
    transferred?;

    if !tar.wait().await?.success() {
        let messages = String::from_utf8_lossy(&messages);
        bail!("{}", messages.lines().next().unwrap_or("tar was killed"));
    } else if !messages.is_empty() {
        output.send(SessionFrame::Stderr(messages)).await?;
    }
    Ok(())
}

/// The frames that a client sends.
struct Frames(ReadHalf<ByteStream>, Vec<u8>);

impl Frames {
    /// Returns the next data, or `None` if the client has completed the import.
    async fn next_data(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let Frames(stream, received) = self;
        loop {
            match SessionFrame::take(received)? {
                Some(SessionFrame::Data(bytes)) => return Ok(Some(bytes)),
                Some(SessionFrame::Exit(0)) => return Ok(None),
                Some(SessionFrame::Heartbeat) => continue,
                Some(_) => bail!("the client has canceled the import"),
                None => received.reserve(SessionFrame::CONTENT_BYTES_MAX),
            }
            let read = timeout(IDLE_TIMEOUT, stream.read_buf(received)).await;
            ensure!(matches!(read, Ok(Ok(1..))), "the client has disconnected");
        }
    }
}

/// Runs `work`, and sends the client its frames, heartbeats and any error.
async fn run_session(
    stream: ByteStream,
    work: impl AsyncFnOnce(Frames, mpsc::Sender<SessionFrame>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (input, mut writer) = tokio::io::split(stream);
    let (output, mut frames) = mpsc::channel(1);
    let write = async move {
        while let Some(frame) = timeout(HEARTBEAT_INTERVAL, frames.recv())
            .await
            .unwrap_or(Some(SessionFrame::Heartbeat))
        {
            timeout(IDLE_TIMEOUT, writer.write_all(&frame.encode())).await??;
            writer.flush().await?;
        }
        writer.shutdown().await
    };
    let work = async move {
        let result = work(Frames(input, Vec::new()), output.clone()).await;
        if let Err(error) = &result {
            // The client may be gone.
            let _ = output.send(SessionFrame::Failed(format!("{error:#}"))).await;
        }
        result
    };
    // If writing fails, so does the next attempt of `work` to send.
    tokio::join!(work, write).0
}
