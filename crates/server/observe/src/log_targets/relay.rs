//! Agents send their records through a core node, so that they never get the URL or the password of a
//! log target. The core node writes the requests itself: an agent can add records, and nothing else.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use conduct_base::app::{App, host_of};
use conduct_base::peer_access::Need;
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
/// Longer than a target may take, which is the better reason to give.
const BATCH_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub enum Batch {
    Records(Vec<Record>),
    /// The JSON of OTLP.
    Spans(String),
}

pub type Outcome = Result<Option<Rejected>, String>;

/// On an agent: returns when the target has the batch.
pub(super) async fn send(
    (net, view): (&Net, &View),
    target: &str,
    batch: &Batch,
) -> anyhow::Result<Option<Rejected>> {
    let request = LogBatch { target: target.to_owned() };
    let mut cores = view.alive_cores();
    // The digest spreads the agents over the core nodes.
    cores.sort_by_key(|core| Digest::of(format!("{core} {}", view.node).as_bytes()));
    for core in cores {
        let Ok(mut stream) = open_stream(net, core, &request).await else { continue };
        let exchange = async {
            stream.write_all(&serde_json::to_vec(batch)?).await?;
            stream.shutdown().await?;
            anyhow::Ok(serde_json::from_slice::<Outcome>(&read_all(stream).await?)?)
        };
        let outcome = timeout(BATCH_TIME_MAX, exchange).await.context("it does not answer");
        let failed = || format!("could not send records through {}", host_of(view, core));
        return outcome.flatten().with_context(failed)?.map_err(anyhow::Error::msg);
    }
    anyhow::bail!("no core node answers, and an agent sends its records through one")
}

async fn read_all(stream: impl AsyncRead + Unpin) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(BATCH_BYTES_MAX + 1).read_to_end(&mut bytes).await?;
    ensure!(bytes.len() as u64 <= BATCH_BYTES_MAX, "it has more than {BATCH_BYTES_MAX} bytes");
    Ok(bytes)
}

/// The versions of a target and of its secret.
type Versions = [Option<RequestId>; 2];

/// On a core node.
#[derive(Default)]
pub(crate) struct LogRelay {
    connections: Mutex<SortedMap<String, (Versions, Arc<Connection>)>>,
}

impl LogRelay {
    async fn pass_on(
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

/// Passes the records that follow on to a log target.
#[derive(Serialize, Deserialize)]
pub struct LogBatch {
    target: String,
}

impl StreamRequest for LogBatch {
    const NAME: &'static str = "logBatch";

    fn need(&self) -> Need<'_> {
        Need::Membership
    }

    async fn serve(self, app: &App, from: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let key = app.secrets_key.as_ref().context("the node has no key for secrets")?;
        let _permit = app.peer_access.begin_relay(from.key).await?;
        let passed_on = async {
            let batch = serde_json::from_slice(&read_all(&mut stream).await?)?;
            app.part::<LogRelay>().pass_on(app, key, from.key, &self.target, batch).await
        };
        let outcome: Outcome =
            timeout(BATCH_TIME_MAX, passed_on).await?.map_err(|error| format!("{error:#}"));
        stream.write_all(&serde_json::to_vec(&outcome)?).await?;
        Ok(stream.shutdown().await?)
    }
}
