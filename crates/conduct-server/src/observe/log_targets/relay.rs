//! Agents send their records through a core node, so that they never get the URL or the password of a
//! log target. The core node writes the requests itself: an agent can add records, and nothing else.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use conduct_model::{Digest, NodeKey, RequestId};
use conduct_net::{Net, PeerStream};
use conduct_node::View;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use super::connection::{Connection, Rejected};
use super::formats::Record;
use super::{access_of, lock, secret_version};
use crate::base::app::host_of;
use crate::base::peers::{StreamRequest, open_stream};
use crate::base::secrets_key::SecretsKey;
use crate::observe::log_targets::routes::LogTarget;

const BATCH_BYTES_MAX: u64 = 16 << 20;
/// Longer than a target may take, which is the better reason to give.
const BATCH_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub(super) enum Batch {
    Records(Vec<Record>),
    /// The JSON of OTLP.
    Spans(String),
}

type Outcome = Result<Option<Rejected>, String>;

/// On an agent: returns when the target has the batch.
pub(super) async fn send(
    (net, view): (&Net, &View),
    target: &str,
    batch: &Batch,
) -> anyhow::Result<Option<Rejected>> {
    let request = StreamRequest::LogBatch { target: target.to_owned() };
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
pub(crate) struct LogRelay {
    key: SecretsKey,
    views: watch::Receiver<Arc<View>>,
    connections: Mutex<BTreeMap<String, (Versions, Arc<Connection>)>>,
}

impl LogRelay {
    pub(crate) fn new(key: SecretsKey, views: watch::Receiver<Arc<View>>) -> LogRelay {
        LogRelay { key, views, connections: Mutex::default() }
    }

    pub(crate) async fn serve(
        &self,
        agent: NodeKey,
        target: &str,
        mut stream: PeerStream,
    ) -> anyhow::Result<()> {
        let passed_on = async {
            let batch = serde_json::from_slice(&read_all(&mut stream).await?)?;
            self.pass_on(agent, target, batch).await
        };
        let outcome: Outcome =
            timeout(BATCH_TIME_MAX, passed_on).await?.map_err(|error| format!("{error:#}"));
        stream.write_all(&serde_json::to_vec(&outcome)?).await?;
        Ok(stream.shutdown().await?)
    }

    async fn pass_on(
        &self,
        agent: NodeKey,
        target: &str,
        batch: Batch,
    ) -> anyhow::Result<Option<Rejected>> {
        let view = Arc::clone(&self.views.borrow());
        let connection = self.connect(&view, target)?;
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

    fn connect(&self, view: &View, name: &str) -> anyhow::Result<Arc<Connection>> {
        let versions =
            |name: &str| [view.objects.version::<LogTarget>(name), secret_version(view, name)];
        let mut connections = lock(&self.connections);
        connections.retain(|name, (known, _)| *known == versions(name));
        if let Some((_, connection)) = connections.get(name) {
            return Ok(Arc::clone(connection));
        }
        let target: LogTarget = view.objects.get(name).context("the target is not known yet")?;
        let access = access_of(view, &self.key, name)?;
        let connection = Arc::new(Connection::new(target.settings.protocol, access)?);
        connections.insert(name.to_owned(), (versions(name), Arc::clone(&connection)));
        Ok(connection)
    }
}
