//! Repositories that core nodes keep for all nodes, in `snapshots/SYSTEM/NAME/ID` of their state folders.
//!
//! Each replica is a whole repository that plain restic can read. Its files never change and are named
//! by their digests, so replicas that missed something are repaired by copying what they lack. A volume
//! gets a second repository, with another id, if no node with the first one answers.

use std::io::{self, ErrorKind, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use conduct_base::app::{App, host_of};
use conduct_base::peer_access::Need;
use conduct_base::peers::{ByteStream, StreamRequest, encode};
use conduct_base::state_dir::free_bytes;
use conduct_io::tasks::{spawn_blocking, spawn_once};
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet, VolumeId};
use conduct_net::{Net, Sender};
use conduct_node::{Status, View};
use futures_util::future::{join_all, try_join_all};
use futures_util::{Stream, StreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// In the state folder.
pub(super) const FOLDER: &str = "snapshots";
const REPLICAS: usize = 2;
/// For a file, and for a list of files.
const MESSAGE_BYTES_MAX: u64 = 256 << 20;
pub(super) const REQUEST_TIME_MAX: Duration = Duration::from_secs(120);
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
/// Snapshots of other nodes leave this much for the volumes and records of this one.
const FREE_BYTES_MIN: u64 = 512 << 20;
const PIECE_BYTES: usize = 128 << 10;

/// The kinds of files in a repository.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Kind {
    Keys,
    Config,
    Data,
    Index,
    Snapshots,
    Locks,
}

impl Kind {
    /// Each refers only to kinds before it, so a copy in this order can be interrupted.
    const COPIED: [Kind; 5] = [Kind::Keys, Kind::Config, Kind::Data, Kind::Index, Kind::Snapshots];

    pub(super) fn named(name: &str) -> Option<Kind> {
        Kind::COPIED.into_iter().chain([Kind::Locks]).find(|kind| kind.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Keys => "keys",
            Kind::Config => "config",
            Kind::Data => "data",
            Kind::Index => "index",
            Kind::Snapshots => "snapshots",
            Kind::Locks => "locks",
        }
    }
}

/// Only the one file of the kind `Config` has no digest.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FileName(pub(super) Kind, pub(super) Option<Digest>);

impl FileName {
    pub(super) fn path(self, repository: &Path) -> io::Result<PathBuf> {
        let folder = repository.join(self.0.name());
        match (self.0, self.1.map(|digest| digest.to_string())) {
            (Kind::Config, None) => Ok(folder),
            (Kind::Config, Some(_)) | (_, None) => Err(io::Error::other("the name is not valid")),
            (Kind::Data, Some(digest)) => Ok(folder.join(&digest[..2]).join(digest)),
            (_, Some(digest)) => Ok(folder.join(digest)),
        }
    }
}

/// Each is answered with a length and the JSON of a `Result<_, String>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReplicaRequest {
    /// The ids of the volume's repositories.
    Find,
    /// Digests and sizes.
    List(u64, Kind),
    /// The size of the file, if it exists. The bytes of the range follow.
    Read(u64, FileName, Range<u64>),
    /// So many bytes follow the request.
    Write(u64, FileName, u64),
    Delete(u64, FileName),
    DeleteAll(u64),
}

/// The name under which a [`UseReplica`] is meant for S3: `bucket.rs`.
pub(super) const BUCKET: &str = "bucket";

/// Reads or changes the snapshots that the receiver keeps.
#[derive(Serialize, Deserialize)]
pub struct UseReplica {
    pub(super) volume: VolumeId,
    pub(super) request: ReplicaRequest,
}

impl StreamRequest for UseReplica {
    const NAME: &'static str = "replica";

    fn need(&self) -> Need<'_> {
        match self.request {
            ReplicaRequest::Find | ReplicaRequest::List(..) | ReplicaRequest::Read(..) => {
                Need::Volume(&self.volume)
            }
            ReplicaRequest::Write(..)
            | ReplicaRequest::Delete(..)
            | ReplicaRequest::DeleteAll(_) => Need::PresentVolume(&self.volume),
        }
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        let folder = app.settings.state_dir.join(FOLDER);
        Ok(serve(&folder, &self.volume, self.request, stream).await?)
    }
}

type Listing = Vec<(Option<Digest>, u64)>;

/// Answers a request for the replicas in `folder`.
pub(super) async fn serve(
    folder: &Path,
    volume: &VolumeId,
    request: ReplicaRequest,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let folder = folder.join(volume_path(volume));
    let repository = |id: u64| folder.join(format!("{id:016x}"));
    let serving = async {
        match request {
            ReplicaRequest::Find => {
                let folder = folder.clone();
                respond(&mut stream, spawn_blocking(move || find_own(&folder)).await?).await?;
            }
            ReplicaRequest::List(id, kind) => {
                let path = repository(id).join(kind.name());
                respond(&mut stream, spawn_blocking(move || list_own(&path)).await?).await?;
            }
            ReplicaRequest::Read(id, name, range) => {
                let file = if_exists(fs::File::open(name.path(&repository(id))?).await);
                let Ok(Some(mut file)) = file else {
                    return respond(&mut stream, file.map(|_| None::<u64>)).await;
                };
                respond(&mut stream, Ok(Some(file.metadata().await?.len()))).await?;
                file.seek(SeekFrom::Start(range.start)).await?;
                let part = file.take(range.end.saturating_sub(range.start));
                let mut part = tokio::io::BufReader::with_capacity(PIECE_BYTES, part);
                tokio::io::copy_buf(&mut part, &mut stream).await?;
            }
            ReplicaRequest::Write(id, name, bytes) => {
                let mut content = (&mut stream).take(bytes.min(MESSAGE_BYTES_MAX));
                let written = write_own(&repository(id), name, &mut content).await;
                // The sender reads the response only after it has sent everything.
                tokio::io::copy(&mut content, &mut tokio::io::sink()).await?;
                respond(&mut stream, written).await?;
            }
            ReplicaRequest::Delete(id, name) => {
                let deleted = if_exists(fs::remove_file(name.path(&repository(id))?).await);
                respond(&mut stream, deleted.map(drop)).await?;
            }
            ReplicaRequest::DeleteAll(id) => {
                // What an interruption leaves must not look like a repository.
                let config = if_exists(fs::remove_file(repository(id).join("config")).await);
                let deleted = match config {
                    Ok(_) => if_exists(fs::remove_dir_all(repository(id)).await),
                    failed => failed,
                };
                respond(&mut stream, deleted.map(drop)).await?;
            }
        }
        stream.shutdown().await
    };
    timeout(REQUEST_TIME_MAX, Box::pin(serving)).await?
}

pub(super) async fn respond<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    result: io::Result<T>,
) -> io::Result<()> {
    let json = serde_json::to_vec(&result.map_err(|error| error.to_string()))?;
    stream.write_all(&[&(json.len() as u64).to_be_bytes(), &json[..]].concat()).await?;
    stream.flush().await
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = if_exists(std::fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.path())).collect()
}

fn find_own(folder: &Path) -> io::Result<Vec<u64>> {
    let repositories = entries(folder)?.into_iter().filter(|it| it.join("config").exists());
    let id = |path: PathBuf| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok();
    Ok(repositories.filter_map(id).collect())
}

fn list_own(path: &Path) -> io::Result<Listing> {
    let digest = path.file_name().and_then(|name| name.to_str()?.parse().ok());
    match if_exists(path.metadata())? {
        Some(found) if found.is_dir() => {
            let inner = entries(path)?.into_iter().map(|path| list_own(&path));
            Ok(inner.collect::<io::Result<Vec<_>>>()?.concat())
        }
        Some(found) if digest.is_some() || path.ends_with("config") => {
            Ok(vec![(digest, found.len())])
        }
        _ => Ok(Vec::new()),
    }
}

async fn write_own(
    repository: &Path,
    name: FileName,
    content: &mut tokio::io::Take<impl AsyncRead + Unpin>,
) -> io::Result<()> {
    let path = name.path(repository)?;
    let folder = path.parent().unwrap_or(repository).to_owned();
    let (unfinished, is_new) = (repository.join("tmp"), !folder.exists());
    fs::create_dir_all(&unfinished).await?;
    fs::create_dir_all(&folder).await?;
    // Small files must still get through: restic writes them to make room.
    let is_large = name.0 == Kind::Data && content.limit() > 1 << 20;
    let free_bytes_min = if is_large { FREE_BYTES_MIN } else { FREE_BYTES_MIN / 4 };
    if free_bytes(repository).map_err(io::Error::other)? < free_bytes_min {
        let text = format!("its disk has less than {} MiB free", free_bytes_min >> 20);
        return Err(io::Error::other(text));
    }
    let (file, temporary) = tempfile::NamedTempFile::new_in(unfinished)?.into_parts();
    let (mut file, mut hasher) = (fs::File::from_std(file), Sha256::new());
    let mut piece = vec![0; PIECE_BYTES];
    while content.limit() > 0 {
        let piece = &mut piece[..content.limit().min(PIECE_BYTES as u64) as usize];
        content.read_exact(piece).await?;
        hasher.update(&*piece);
        file.write_all(piece).await?;
    }
    if name.1.is_some_and(|digest| digest.as_bytes()[..] != hasher.finalize()[..]) {
        return Err(io::Error::other(format!("the content of {} is damaged", path.display())));
    }
    file.flush().await?;
    file.sync_all().await?;
    temporary.persist(&path)?;
    // Up to the folder of all replicas, if folders were created.
    for folder in folder.ancestors().take(if is_new { 6 } else { 1 }) {
        fs::File::open(folder).await?.sync_all().await?;
    }
    Ok(())
}

/// Reaches the replicas of one volume on any node.
#[derive(Clone)]
pub struct Nodes {
    pub volume: VolumeId,
    pub view: std::sync::Arc<View>,
    pub net: Net,
    /// Of this node's replicas.
    pub folder: PathBuf,
    /// The nodes pass all requests on to S3.
    pub(super) is_bucket: bool,
}

/// What the nodes have of a volume.
pub struct Found {
    /// With the nodes that have a replica.
    pub(super) repositories: SortedMap<u64, Vec<NodeKey>>,
    answered: SortedSet<NodeKey>,
    pub unreachable: Vec<String>,
}

impl Nodes {
    pub async fn find(&self) -> Found {
        let ask = async |(node, status)| {
            ensure!(status == Status::Alive || node == self.view.node);
            timeout(SEARCH_TIME_MAX, self.ask::<Vec<u64>>(node, ReplicaRequest::Find)).await?
        };
        // An agent could withhold a replica, or make one up.
        let members = self.view.members.iter().filter(|(node, _)| !self.view.is_agent(**node));
        let members = members.map(|(node, member)| (*node, member.status));
        let members: Vec<_> = members.filter(|(_, status)| *status != Status::Left).collect();
        let answers = join_all(members.iter().copied().map(ask)).await;
        let mut found = Found {
            repositories: SortedMap::new(),
            answered: SortedSet::new(),
            unreachable: Vec::new(),
        };
        for ((node, _), answer) in members.into_iter().zip(answers) {
            let Ok(ids) = answer else {
                found.unreachable.push(host_of(&self.view, node));
                continue;
            };
            found.answered.insert(node);
            ids.into_iter().for_each(|id| found.repositories.entry(id).or_default().push(node));
        }
        found
    }

    async fn open(&self, node: NodeKey, request: ReplicaRequest) -> anyhow::Result<ByteStream> {
        let volume = self.volume.clone();
        if node != self.view.node {
            let request = UseReplica { volume, request };
            let name = if self.is_bucket { BUCKET } else { UseReplica::NAME };
            return Ok(Box::new(self.net.open_stream(node, encode(name, &request)).await?));
        }
        let ((near, far), folder) = (tokio::io::duplex(PIECE_BYTES), self.folder.clone());
        spawn_once("snapshot-replica", async move {
            if let Err(error) = serve(&folder, &volume, request, far).await {
                tracing::debug!(%volume, %error, "request for a replica ended early");
            }
        });
        Ok(Box::new(near))
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeKey,
        request: ReplicaRequest,
    ) -> anyhow::Result<T> {
        self.on(node, async { receive(&mut self.open(node, request).await?).await }).await
    }

    /// Limits the time of `work`, and names the node in its error.
    async fn on<T>(
        &self,
        node: NodeKey,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let done = timeout(REQUEST_TIME_MAX, Box::pin(work))
            .await
            .with_context(|| format!("it does not answer within {REQUEST_TIME_MAX:?}"));
        done.flatten().with_context(|| {
            format!("could not use the snapshots on {}", host_of(&self.view, node))
        })
    }
}

async fn receive<T: DeserializeOwned>(connection: &mut ByteStream) -> anyhow::Result<T> {
    let bytes = connection.read_u64().await?;
    let response =
        serde_json::from_slice::<Result<T, String>>(&read_bytes(connection, bytes).await?)?;
    response.map_err(anyhow::Error::msg)
}

async fn read_bytes(connection: &mut ByteStream, count: u64) -> anyhow::Result<Vec<u8>> {
    ensure!(count <= MESSAGE_BYTES_MAX, "the response has more than {MESSAGE_BYTES_MAX} bytes");
    let mut bytes = vec![0; count as usize];
    connection.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Chooses the nodes that get new snapshots: other nodes, and first those that have the repository.
/// The volume's own node serves only if it is alone, or has a replica that no other node can take.
fn choose(
    volume: &VolumeId,
    own: NodeKey,
    answered: &SortedSet<NodeKey>,
    present: &[NodeKey],
    is_alone: bool,
) -> Vec<NodeKey> {
    let mut nodes: Vec<NodeKey> = answered.iter().copied().filter(|node| *node != own).collect();
    // The digest spreads the volumes over the nodes.
    nodes.sort_by_key(|node| {
        (!present.contains(node), Digest::of(format!("{volume} {node}").as_bytes()))
    });
    if is_alone || !nodes.is_empty() && present.contains(&own) {
        nodes.push(own);
    }
    nodes.truncate(REPLICAS);
    nodes
}

/// One repository, on these nodes.
#[derive(Clone)]
pub(super) struct Replicas {
    pub(super) nodes: Nodes,
    pub(super) id: u64,
    pub(super) on: Vec<NodeKey>,
}

impl Replicas {
    /// The repository for a new snapshot, with equal replicas on the chosen nodes. Also returns whether
    /// it exists.
    pub(super) async fn prepare(nodes: Nodes) -> anyhow::Result<(Replicas, bool)> {
        let found = nodes.find().await;
        let best = found.repositories.into_iter().max_by_key(|(id, on)| (on.len(), *id));
        let (id, on) =
            best.unwrap_or_else(|| (conduct_base::node::random_id().as_u128() as u64, Vec::new()));
        let is_alone = found.answered.iter().eq([&nodes.view.node]) && found.unreachable.is_empty();
        let chosen = choose(&nodes.volume, nodes.view.node, &found.answered, &on, is_alone);
        if chosen.is_empty() {
            bail!("no other node can keep it: {} not reachable", found.unreachable.join(", "));
        }
        let present = Replicas { nodes, id, on };
        present.copy_to(&chosen).await?;
        let surplus = present.on.iter().copied().filter(|node| !chosen.contains(node)).collect();
        Replicas { on: surplus, ..present.clone() }.delete_all().await?;
        let exists = !present.on.is_empty();
        Ok((Replicas { on: chosen, ..present }, exists))
    }

    async fn copy_to(&self, targets: &[NodeKey]) -> anyhow::Result<()> {
        for kind in Kind::COPIED {
            let all = self.list(kind).await?;
            for node in targets {
                let target = Replicas { on: vec![*node], ..self.clone() };
                let present = target.list(kind).await?;
                for digest in all.keys().filter(|digest| !present.contains_key(digest)) {
                    let name = FileName(kind, *digest);
                    let read = self.read(name, 0..u64::MAX, 0).await?;
                    let (bytes, content) =
                        read.context("a file was deleted while it was copied")?;
                    target.write(name, bytes, stream::iter([Ok(content)])).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        let hosts: SortedSet<_> =
            self.on.iter().map(|node| host_of(&self.nodes.view, *node)).collect();
        hosts.into_iter().collect()
    }

    async fn ask_all<T: DeserializeOwned>(
        &self,
        request: ReplicaRequest,
    ) -> anyhow::Result<Vec<T>> {
        try_join_all(self.on.iter().map(|node| self.nodes.ask(*node, request.clone()))).await
    }

    /// The files that any replica has, with their sizes.
    pub(super) async fn list(&self, kind: Kind) -> anyhow::Result<SortedMap<Option<Digest>, u64>> {
        let lists = self.ask_all::<Listing>(ReplicaRequest::List(self.id, kind)).await?;
        Ok(lists.into_iter().flatten().collect())
    }

    /// The size of a file, and a part of it. `turn` says which replica is tried first.
    pub(super) async fn read(
        &self,
        name: FileName,
        range: Range<u64>,
        turn: usize,
    ) -> anyhow::Result<Option<(u64, Bytes)>> {
        let mut outcome = Ok(None);
        for at in 0..self.on.len() {
            let node = self.on[(turn + at) % self.on.len()];
            let reading = async {
                let request = ReplicaRequest::Read(self.id, name, range.clone());
                let mut connection = self.nodes.open(node, request).await?;
                let Some(size) = receive::<Option<u64>>(&mut connection).await? else {
                    return Ok(None);
                };
                let count = range.end.min(size).saturating_sub(range.start);
                Ok(Some((size, read_bytes(&mut connection, count).await?.into())))
            };
            match self.nodes.on(node, reading).await {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                failed => outcome = failed,
            }
        }
        outcome
    }

    /// Returns when all replicas have the file on their disks.
    pub(super) async fn write(
        &self,
        name: FileName,
        bytes: u64,
        content: impl Stream<Item = anyhow::Result<Bytes>>,
    ) -> anyhow::Result<()> {
        let mut connections = Vec::new();
        for node in &self.on {
            let opening = self.nodes.open(*node, ReplicaRequest::Write(self.id, name, bytes));
            connections.push((*node, self.nodes.on(*node, opening).await?));
        }
        let mut content = pin!(content);
        while let Some(piece) = content.next().await {
            let piece = piece?;
            for (node, connection) in &mut connections {
                let sending = async {
                    connection.write_all(&piece).await?;
                    Ok(connection.flush().await?)
                };
                self.nodes.on(*node, sending).await?;
            }
        }
        for (node, connection) in &mut connections {
            self.nodes.on(*node, receive::<()>(connection)).await?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, name: FileName) -> anyhow::Result<()> {
        self.ask_all::<()>(ReplicaRequest::Delete(self.id, name)).await.map(drop)
    }

    pub(super) async fn delete_all(&self) -> anyhow::Result<()> {
        self.ask_all::<()>(ReplicaRequest::DeleteAll(self.id)).await.map(drop)
    }
}

/// Where the repository of a volume is below a destination. A system may be called `..`.
pub(crate) fn volume_path(volume: &VolumeId) -> String {
    let path = volume.to_string();
    path.strip_prefix('.').map_or_else(|| path.clone(), |rest| format!("={rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_go_to_other_nodes_and_first_to_those_that_have_the_earlier_ones() {
        let node = |number: u8| NodeKey::from_digest(Digest::of(&[number]));
        let chosen = |answered: &[u8], present: &[u8], is_alone| {
            let answered = answered.iter().copied().map(node).collect();
            let present: Vec<_> = present.iter().copied().map(node).collect();
            let chosen = choose(&"a/b".parse().unwrap(), node(0), &answered, &present, is_alone);
            (0..9).filter(|it| chosen.contains(&node(*it))).collect::<Vec<u8>>()
        };
        assert_eq!(chosen(&[0, 1, 2], &[], false), [1, 2]);
        assert_eq!(chosen(&[0, 1, 2, 3, 4], &[2, 4], false), [2, 4]);
        assert_eq!(chosen(&[0, 1, 2], &[0, 1], false), [1, 2], "the volume has moved");
        assert_eq!(chosen(&[0, 1], &[0, 1], false), [0, 1]);
        assert_eq!(chosen(&[0, 1], &[], false), [1]);
        assert_eq!(chosen(&[0], &[], true), [0]);
        assert_eq!(chosen(&[0], &[0], false), [0; 0], "the others do not answer");
    }

    #[tokio::test]
    async fn responses_have_their_golden_bytes() {
        let (folder, volume) = (tempfile::tempdir().unwrap(), "a/b".parse().unwrap());
        let repository = folder.path().join(volume_path(&volume)).join("0000000000000007");
        std::fs::create_dir_all(&repository).unwrap();
        std::fs::write(repository.join("config"), "text").unwrap();
        let config = FileName(Kind::Config, None);
        for (request, length, response) in [
            (ReplicaRequest::Find, 10, r#"{"Ok":[7]}"#),
            (ReplicaRequest::List(7, Kind::Config), 17, r#"{"Ok":[[null,4]]}"#),
            (ReplicaRequest::Read(7, config, 1..3), 8, r#"{"Ok":4}ex"#),
            (ReplicaRequest::Delete(7, config), 11, r#"{"Ok":null}"#),
        ] {
            let mut sent = Vec::<u8>::new();
            let stream = tokio::io::join(tokio::io::empty(), &mut sent);
            serve(folder.path(), &volume, request, stream).await.unwrap();
            assert_eq!(sent, [&[0, 0, 0, 0, 0, 0, 0, length][..], response.as_bytes()].concat());
        }
    }
}
