//! Relays an agent's log records through a core node, so that agents never learn a log target's URL
//! or credentials. The core node builds the requests itself, so an agent can only append records.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use conduct_base::app::{App, host_of};
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{ByteStream, StreamRequest, open_stream};
use conduct_base::secrets_key::SecretsKey;
use conduct_model::{Digest, NodeKey, RequestId, SortedMap};
use conduct_net::{Net, Sender};
use conduct_node::View;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::connection::{Connection, Rejected};
use super::formats::Record;
use super::routes::{access_of, secret_version};
use crate::log_targets::routes::LogTarget;

const BATCH_BYTES_MAX: u64 = 16 << 20;
/// Timeout for relaying one batch of log records through a core node. It is longer than the core
/// node's own timeout for the log target. That timeout therefore expires first, and its more
/// specific error is reported.
const RELAY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub enum Batch {
    Records(Vec<Record>),
    /// Trace spans encoded as OTLP JSON.
    Spans(String),
}

pub type Outcome = Result<Option<Rejected>, String>;

/// Sends an agent's batch of log records or spans through a core node, and waits until the log
/// target has acknowledged it.
pub(super) async fn send(
    net: &Net,
    view: &View,
    target: &str,
    batch: &Batch,
) -> anyhow::Result<Option<Rejected>> {
    let request = LogBatch { target: target.to_owned() };
    let mut cores = view.alive_cores();
    // Rendezvous hashing spreads the agents across the core nodes.
    cores.sort_by_key(|core| Digest::of(format!("{core} {}", view.node).as_bytes()));

    for core in cores {
        let Ok(mut stream) = open_stream(net, core, &request).await else { continue };
        let exchange = async {
            stream.write_all(&serde_json::to_vec(batch)?).await?;
            stream.shutdown().await?;
            anyhow::Ok(serde_json::from_slice::<Outcome>(&read_all(stream).await?)?)
        };
        let outcome = timeout(RELAY_TIMEOUT, exchange)
            .await
            .with_context(|| format!("no response within {RELAY_TIMEOUT:?}"));
        let failed = || format!("could not send records through {}", host_of(view, core));
        return outcome.flatten().with_context(failed)?.map_err(anyhow::Error::msg);
    }

    anyhow::bail!("no core node is reachable to relay this agent's records")
}

async fn read_all(stream: impl AsyncRead + Unpin) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(BATCH_BYTES_MAX + 1).read_to_end(&mut bytes).await?;
    ensure!(bytes.len() as u64 <= BATCH_BYTES_MAX, "the message exceeds {BATCH_BYTES_MAX} bytes");
    Ok(bytes)
}

/// The versions of a log target and its secret, used to invalidate a cached connection.
type Versions = [Option<RequestId>; 2];

/// Forwards agents' logs from a core node to the log targets. Caches one connection per target.
#[derive(Default)]
pub(crate) struct LogRelay {
    connections: Mutex<SortedMap<String, (Versions, Arc<Connection>)>>,
}

impl LogRelay {
    async fn forward(
        &self,
        app: &App,
        key: &SecretsKey,
        agent: NodeKey,
        target: &str,
        batch: Batch,
    ) -> anyhow::Result<Option<Rejected>> {
        let view = app.node.latest_view();
        let connection = self.connect(&view, key, target)?;
        match batch {
            Batch::Records(mut records) => {
                let host = host_of(&view, agent);
                for record in &mut records {
                    Arc::make_mut(&mut record.origin).host.clone_from(&host);
                }
                connection.send(&records).await
            }
            Batch::Spans(json) => connection.send_spans(json).await.map(|()| None),
        }
    }

    fn connect(
        &self,
        view: &View,
        key: &SecretsKey,
        name: &str,
    ) -> anyhow::Result<Arc<Connection>> {
        let versions =
            |name: &str| [view.objects.version::<LogTarget>(name), secret_version(view, name)];
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.retain(|name, (known, _)| *known == versions(name));
        if let Some((_, connection)) = connections.get(name) {
            return Ok(Arc::clone(connection));
        }

        let target: LogTarget = view.objects.get(name).context("the target is not known yet")?;
        let access = access_of(view, key, name)?;
        let connection = Arc::new(Connection::new(target.settings.protocol, access)?);
        connections.insert(name.to_owned(), (versions(name), Arc::clone(&connection)));
        Ok(connection)
    }
}

/// Stream request that asks a core node to forward the following [`Batch`] to a log target.
#[derive(Serialize, Deserialize)]
pub struct LogBatch {
    target: String,
}

impl StreamRequest for LogBatch {
    const NAME: &'static str = "logBatch";

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::Membership
    }

    async fn serve(self, app: &App, from: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let key = app.secrets_key.as_ref().context("the node has no secrets key")?;
        let _permit = app.peer_access.acquire_relay_permit(from.key).await?;

        let forwarding = async {
            let batch = serde_json::from_slice(&read_all(&mut stream).await?)?;
            app.extension::<LogRelay>().forward(app, key, from.key, &self.target, batch).await
        };
        let outcome: Outcome =
            timeout(RELAY_TIMEOUT, forwarding).await?.map_err(|error| format!("{error:#}"));

        stream.write_all(&serde_json::to_vec(&outcome)?).await?;
        Ok(stream.shutdown().await?)
    }
}
