//! Proxies an agent's S3 requests through a core node, and only allows reading one volume's
//! off-site repository. This way agents never need the S3 access key, which would expose the
//! snapshots of all volumes.

use std::io;

use anyhow::{Context as _, bail, ensure};
use conduct_api::BackupDestination;
use conduct_base::app::App;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_client::S3Prefix;
use conduct_model::{Digest, VolumeId};
use conduct_net::Sender;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::snapshots::replicas::{
    BUCKET, FileName, REQUEST_TIMEOUT, ReplicaRequest, UseReplica, respond,
};
use crate::snapshots::store::{Snapshots, offsite_path};

/// Maximum size of a snapshot repository file that is proxied to S3. Each file is buffered in
/// memory. restic's pack files are 8 MiB.
const FILE_BYTES_MAX: u64 = 64 << 20;

impl Snapshots {
    async fn proxy_to_bucket(
        &self,
        volume: &VolumeId,
        request: ReplicaRequest,
        stream: &mut (impl AsyncWrite + Unpin),
    ) -> anyhow::Result<()> {
        let Some(BackupDestination::S3 { url, region, access_key_id, secret_access_key }) =
            self.destination()?
        else {
            bail!("the backup destination is no longer S3");
        };

        let url = format!("{}/{}", url.trim_end_matches('/'), offsite_path(volume));
        let dir = S3Prefix::new(&self.web, &url, region, access_key_id, secret_access_key)?;
        let key = |name: FileName| {
            anyhow::Ok(
                name.path("".as_ref())?.to_str().context("the file name must be ASCII")?.to_owned(),
            )
        };

        match request {
            ReplicaRequest::List(_, kind) => {
                let files = dir.list(kind.name()).await?.into_iter();
                let files = files.filter_map(|(key, bytes)| {
                    Some((Some(key.rsplit('/').next()?.parse::<Digest>().ok()?), bytes))
                });
                respond(stream, Ok(files.collect::<Vec<_>>())).await?;
            }
            ReplicaRequest::Read(_, name, range) => {
                let size = dir.size(&key(name)?).await?;
                let range = range.start..range.end.min(size.unwrap_or(0));
                ensure!(
                    range.end.saturating_sub(range.start) <= FILE_BYTES_MAX,
                    "the requested range is too large"
                );
                let content = dir.read(&key(name)?, range).await?;
                respond(stream, Ok(size)).await?;
                stream.write_all(&content).await?;
            }
            ReplicaRequest::Find
            | ReplicaRequest::Write(..)
            | ReplicaRequest::Delete(..)
            | ReplicaRequest::DeleteAll(_) => bail!("agents can only read the off-site backup"),
        }
        Ok(())
    }
}

/// A request to access a snapshot repository in S3. Same as [`UseReplica`], except that the
/// receiving core node uses S3 instead of its own disk.
#[derive(Serialize, Deserialize)]
pub struct UseBucket(UseReplica);

impl StreamRequest for UseBucket {
    const NAME: &'static str = BUCKET;

    fn permission(&self) -> PeerPermission<'_> {
        self.0.permission()
    }

    async fn serve(self, app: &App, from: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let _permit = app.peer_access.acquire_relay_permit(from.key).await?;
        let UseReplica { volume, request } = self.0;
        let serving = async {
            if let Err(error) =
                app.extension::<Snapshots>().proxy_to_bucket(&volume, request, &mut stream).await
            {
                respond::<()>(&mut stream, Err(io::Error::other(format!("{error:#}")))).await?;
            }
            stream.shutdown().await
        };
        Ok(timeout(REQUEST_TIMEOUT, Box::pin(serving)).await??)
    }
}
