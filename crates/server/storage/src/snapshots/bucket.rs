//! A core node reads and writes S3 for an agent, within the repository of one volume. So the access
//! key, which opens the snapshots of all volumes, stays on core nodes.

use std::io;

use anyhow::{Context as _, bail, ensure};
use conduct_api::SnapshotDestination;
use conduct_base::app::App;
use conduct_base::peer_access::Need;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_client::S3Folder;
use conduct_model::{Digest, VolumeId};
use conduct_net::Sender;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::snapshots::replicas::{
    BUCKET, FileName, REQUEST_TIME_MAX, ReplicaRequest, UseReplica, respond, volume_path,
};
use crate::snapshots::store::Snapshots;

/// A file passes through memory. restic writes packs of 8 MiB.
const FILE_BYTES_MAX: u64 = 64 << 20;

impl Snapshots {
    async fn answer(
        &self,
        volume: &VolumeId,
        request: ReplicaRequest,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> anyhow::Result<()> {
        let SnapshotDestination::S3 { url, region, access_key_id, secret_access_key } =
            self.destination()?
        else {
            bail!("the destination of snapshots is not S3 any more");
        };
        let url = format!("{}/{}", url.trim_end_matches('/'), volume_path(volume));
        let folder = S3Folder::new(&self.web, &url, region, (access_key_id, secret_access_key))?;
        let key = |name: FileName| {
            anyhow::Ok(name.path("".as_ref())?.to_str().context("it is ASCII")?.to_owned())
        };
        match request {
            ReplicaRequest::List(_, kind) => {
                let files = folder.list(kind.name()).await?.into_iter();
                let files = files.filter_map(|(key, bytes)| {
                    Some((Some(key.rsplit('/').next()?.parse::<Digest>().ok()?), bytes))
                });
                respond(stream, Ok(files.collect::<Vec<_>>())).await?;
            }
            ReplicaRequest::Read(_, name, range) => {
                let size = folder.size(&key(name)?).await?;
                let range = range.start..range.end.min(size.unwrap_or(0));
                ensure!(range.end.saturating_sub(range.start) <= FILE_BYTES_MAX, "it is too large");
                let content = folder.read(&key(name)?, range).await?;
                respond(stream, Ok(size)).await?;
                stream.write_all(&content).await?;
            }
            ReplicaRequest::Write(_, name, bytes) => {
                ensure!(bytes <= FILE_BYTES_MAX, "a file has at most {FILE_BYTES_MAX} bytes");
                let mut content = vec![0; bytes as usize];
                stream.read_exact(&mut content).await?;
                ensure!(name.1.is_none_or(|it| it == Digest::of(&content)), "it is damaged");
                folder.write(&key(name)?, content).await?;
                respond(stream, Ok(())).await?;
            }
            ReplicaRequest::Delete(_, name) => {
                folder.delete(&key(name)?).await?;
                respond(stream, Ok(())).await?;
            }
            ReplicaRequest::Find | ReplicaRequest::DeleteAll(_) => bail!("only nodes answer this"),
        }
        Ok(())
    }
}

/// The receiver answers as a node with a replica does, but from S3.
#[derive(Serialize, Deserialize)]
pub struct UseBucket(UseReplica);

impl StreamRequest for UseBucket {
    const NAME: &'static str = BUCKET;

    fn need(&self) -> Need<'_> {
        self.0.need()
    }

    async fn serve(self, app: &App, from: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let _permit = app.peer_access.begin_relay(from.key).await?;
        let UseReplica { volume, request } = self.0;
        let serving = async {
            if let Err(error) = app.part::<Snapshots>().answer(&volume, request, &mut stream).await
            {
                respond::<()>(&mut stream, Err(io::Error::other(format!("{error:#}")))).await?;
            }
            stream.shutdown().await
        };
        Ok(timeout(REQUEST_TIME_MAX, Box::pin(serving)).await??)
    }
}
