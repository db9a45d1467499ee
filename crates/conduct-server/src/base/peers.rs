//! Requests between daemons, and the logs and events that people see of other nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conduct_api::{
    Forwarding, InstanceChecks, Knowledge, LogPage, LogRequest, NodeUsage, NodeVersion,
    SessionFrame, SessionRequest, SnapshotReason, SupportFile, Upgrade, UpgradeRequest,
};
use conduct_model::{Digest, InstanceId, NodeKey, RequestId, SecretId, VolumeCopy, VolumeId, Wall};
use conduct_net::{Net, NetError, PeerStream};
use conduct_node::{Event, View};
use conduct_runtime::{Destination, Runtime, other_listener, read_checks, read_logs};
use conduct_tasks::spawn_once;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::audit::files::{Chunk, FileName};
use crate::base::node::{InstanceAccess, Journal, Programs, SessionStream, SourceError};
use crate::instances::history::{History, HistoryRequest, Sample};
use crate::observe::alert_log::AlertLog;
use crate::observe::diagnostics::Diagnostics;
use crate::observe::event_store::{EventRequest, StoredEvent};
use crate::observe::log_targets::Progress;
use crate::upgrades;
use crate::upgrades::Upgrades;
use crate::volumes::snapshots::ReplicaRequest;
use crate::volumes::snapshots::status::SnapshotStatus;

/// How long a node may take to unpack, check and install a program.
const UPGRADE_ANSWER_TIME_MAX: Duration = Duration::from_secs(600);

/// Each is answered with the JSON of a `Result<_, String>`. `peer_access.rs` says who may ask.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PeerRequest {
    Logs(LogRequest),
    Checks(Vec<InstanceId>),
    Events(EventRequest),
    /// Keep events of the sender, which follow the position `after`, and say how far they have arrived.
    StoreEvents {
        after: u64,
        events: Vec<StoredEvent>,
    },
    /// Record the alerts of the sender, which is an agent.
    RecordAlerts(AlertLog),
    Forwarding,
    /// Drain the sender, which is an agent. It cannot end a drain: an administrator may have begun it.
    Drain,
    Diagnostics,
    /// Add lines of the sender to the audit log, and say how much of their file is on disk.
    StoreAudit(Chunk),
    ListAudit,
    Usage,
    History(HistoryRequest),
    Knowledge,
    Version,
    /// Say which of these ports of the ingress other programs hold.
    HeldPorts(Vec<u16>),
    ReadAudit {
        file: FileName,
        offset: u64,
    },
    /// Say which authorities the receiver has and uses.
    KeyReport,
    /// Give an admitted core node the keys of the cluster.
    ClusterKeys,
    /// Decrypt a secret for an instance of the sender.
    Secret {
        id: SecretId,
        version: RequestId,
    },
    /// Give an agent the password for the snapshots of its volume, and their destination.
    SnapshotCredentials {
        volume: VolumeId,
        will_write: bool,
    },
    /// Record the snapshots of a volume of the sender, which is an agent.
    RecordSnapshots {
        volume: VolumeId,
        status: SnapshotStatus,
    },
    /// Fetch an archive that is arriving at the sender.
    TakeArchive {
        digest: Digest,
    },
}

/// What a byte stream between two daemons is for.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum StreamRequest {
    /// Connect an instance of the sender with one of the receiver. One byte confirms that.
    Service { caller: InstanceId, destination: Destination, target: InstanceId },
    /// Exchange the frames of a session with an instance of the receiver.
    Session(SessionRequest),
    /// Take a snapshot of a volume of the receiver, and report its progress.
    Snapshot { volume: VolumeId, reason: SnapshotReason },
    /// Read or change the snapshots that the receiver keeps.
    Replica { volume: VolumeId, request: ReplicaRequest },
    /// The same for the snapshots in S3, whose access key agents do not get.
    Bucket { volume: VolumeId, request: ReplicaRequest },
    /// Pass the records that follow on to a log target.
    LogBatch { target: String },
    /// Copy a volume of the sender to the receiver, as this copy.
    Volume(VolumeCopy),
    /// Replace the program of the receiver. The file follows, and the receiver answers as to a
    /// [`PeerRequest`].
    Upgrade(UpgradeRequest),
    /// The daemon of the sender is being upgraded: do not vote it down yet.
    AwaitRestart { voters_epoch: u64 },
}

pub(crate) async fn open_stream(
    net: &Net,
    peer: NodeKey,
    request: &StreamRequest,
) -> Result<PeerStream, NetError> {
    net.open_stream(peer, serde_json::to_vec(request).expect("requests are JSON").into()).await
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("the response is not understood")]
    Response(#[from] serde_json::Error),
    #[error("{0}")]
    Refused(String),
}

pub(crate) async fn ask<T: DeserializeOwned>(
    net: &Net,
    peer: NodeKey,
    request: &PeerRequest,
) -> Result<T, PeerError> {
    let request = serde_json::to_vec(request).expect("requests are JSON");
    let response = net.request(peer, Bytes::from(request)).await?;
    let response: Result<T, String> = serde_json::from_slice(&response)?;
    response.map_err(PeerError::Refused)
}

/// Asks one core node after the other, until one answers with a value.
pub(crate) async fn ask_core_nodes<T: DeserializeOwned>(
    net: &Net,
    view: &View,
    request: &PeerRequest,
) -> Result<T, String> {
    let mut why = "no core node answers".to_owned();
    for core in view.alive_cores() {
        match ask(net, core, request).await {
            Ok(value) => return Ok(value),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

/// What the instances of this node have written.
pub(crate) async fn read_own_logs(runs: &Path, request: LogRequest) -> anyhow::Result<LogPage> {
    let runs = runs.to_owned();
    Ok(spawn_blocking(move || read_logs(&runs, &request)).await??)
}

pub(crate) async fn read_own_checks(
    runs: &Path,
    instances: Vec<InstanceId>,
) -> anyhow::Result<Vec<InstanceChecks>> {
    let runs = runs.to_owned();
    Ok(spawn_blocking(move || read_checks(&runs, &instances)).await??)
}

/// `ingress_ip` is `None` on a node without an ingress.
pub(crate) async fn own_held_ports(
    ingress_ip: Option<IpAddr>,
    ports: Vec<u16>,
) -> anyhow::Result<Vec<(u16, String)>> {
    /// Each costs a read of the kernel's table of sockets.
    const PORTS_MAX: usize = 64;
    let holder = move |port| Some((port, other_listener((ingress_ip?, port).into())?));
    Ok(spawn_blocking(move || ports.into_iter().take(PORTS_MAX).filter_map(holder).collect())
        .await?)
}

pub(crate) async fn read_own_usage(runtime: Runtime) -> anyhow::Result<NodeUsage> {
    Ok(spawn_blocking(move || runtime.usage()).await??)
}

/// Logs, events and instances of any node, for the control API.
pub(crate) struct AnyNode {
    pub(crate) history: Arc<History>,
    pub(crate) own: NodeKey,
    pub(crate) net: Net,
    pub(crate) runtime: Runtime,
    pub(crate) ingress_ip: Option<IpAddr>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) views: watch::Receiver<Arc<View>>,
}

impl Programs for AnyNode {
    fn version(&self, node: NodeKey) -> BoxFuture<'_, Result<NodeVersion, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                return self.ask(node, PeerRequest::Version).await;
            }
            let view = Arc::clone(&self.views.borrow());
            self.upgrades.version(&view).await.map_err(|error| SourceError::Failed(error.into()))
        })
    }

    fn upgrade(
        &self,
        node: NodeKey,
        request: UpgradeRequest,
        file: Box<dyn AsyncRead + Unpin + Send>,
    ) -> BoxFuture<'_, Result<Result<Option<Upgrade>, String>, String>> {
        let (upgrades, net, is_own) =
            (Arc::clone(&self.upgrades), self.net.clone(), node == self.own);
        let send = async move {
            if is_own {
                let answer = upgrades.receive(&request, file).await;
                // The daemon answers its callers before it stops.
                upgrades.start();
                return Ok(answer);
            }
            let mut file = file.take(request.file_bytes());
            let mut stream = open_stream(&net, node, &StreamRequest::Upgrade(request)).await?;
            upgrades::copy(&mut file, &mut stream).await?;
            let (mut answer, mut stream) =
                (Vec::new(), stream.take(UpgradeRequest::LINE_BYTES_MAX));
            tokio::time::timeout(UPGRADE_ANSWER_TIME_MAX, stream.read_to_end(&mut answer))
                .await
                .map_err(|_| {
                anyhow::anyhow!(
                    "the node did not check the program within {UPGRADE_ANSWER_TIME_MAX:?}"
                )
            })??;
            anyhow::Ok(serde_json::from_slice(&answer)?)
        };
        // A caller that goes away must not leave an upgrade half prepared.
        Box::pin(async move {
            let sent = spawn_once("upgrade", send).await.map_err(|error| error.to_string())?;
            sent.map_err(|error| format!("{error:#}"))
        })
    }
}

impl Journal for AnyNode {
    fn logs(
        &self,
        node: NodeKey,
        request: LogRequest,
    ) -> BoxFuture<'_, Result<LogPage, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                return self.ask(node, PeerRequest::Logs(request)).await;
            }
            let read = read_own_logs(self.runtime.runs(), request).await;
            read.map_err(|error| SourceError::Failed(error.into()))
        })
    }

    fn checks(
        &self,
        node: NodeKey,
        instances: Vec<InstanceId>,
    ) -> BoxFuture<'_, Result<Vec<InstanceChecks>, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                return self.ask(node, PeerRequest::Checks(instances)).await;
            }
            let read = read_own_checks(self.runtime.runs(), instances).await;
            read.map_err(|error| SourceError::Failed(error.into()))
        })
    }

    fn events(
        &self,
        node: NodeKey,
        request: EventRequest,
    ) -> BoxFuture<'_, Result<Vec<Arc<Event>>, SourceError>> {
        Box::pin(self.ask(node, PeerRequest::Events(request)))
    }

    fn forwarding(
        &self,
        node: NodeKey,
    ) -> BoxFuture<'_, Result<BTreeMap<String, Forwarding>, SourceError>> {
        Box::pin(async move {
            if node == self.own {
                Ok(self.progress.all())
            } else {
                self.ask(node, PeerRequest::Forwarding).await
            }
        })
    }

    fn diagnostics(&self, node: NodeKey) -> BoxFuture<'_, Result<Vec<SupportFile>, SourceError>> {
        Box::pin(async move {
            if node == self.own {
                Ok(self.diagnostics.files().await)
            } else {
                self.ask(node, PeerRequest::Diagnostics).await
            }
        })
    }

    fn record_alerts(
        &self,
        voter: NodeKey,
        log: AlertLog,
    ) -> BoxFuture<'_, Result<(), SourceError>> {
        Box::pin(self.ask(voter, PeerRequest::RecordAlerts(log)))
    }

    fn knowledge(&self, node: NodeKey) -> BoxFuture<'_, Result<Knowledge, SourceError>> {
        Box::pin(self.ask(node, PeerRequest::Knowledge))
    }

    fn held_ports(
        &self,
        node: NodeKey,
        ports: Vec<u16>,
    ) -> BoxFuture<'_, Result<Vec<(u16, String)>, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                return self.ask(node, PeerRequest::HeldPorts(ports)).await;
            }
            own_held_ports(self.ingress_ip, ports)
                .await
                .map_err(|error| SourceError::Failed(error.into()))
        })
    }
}

impl InstanceAccess for AnyNode {
    fn usage(&self, node: NodeKey) -> BoxFuture<'_, Result<NodeUsage, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                return self.ask(node, PeerRequest::Usage).await;
            }
            read_own_usage(self.runtime.clone())
                .await
                .map_err(|error| SourceError::Failed(error.into()))
        })
    }

    fn history(
        &self,
        node: NodeKey,
        request: HistoryRequest,
    ) -> BoxFuture<'_, Result<Vec<(Wall, Sample)>, SourceError>> {
        Box::pin(async move {
            match node == self.own {
                true => Ok(self.history.read(request)),
                false => self.ask(node, PeerRequest::History(request)).await,
            }
        })
    }

    fn disk_use(&self) -> BoxFuture<'_, Result<BTreeMap<InstanceId, u64>, SourceError>> {
        let runtime = self.runtime.clone();
        Box::pin(async move {
            let read = async { anyhow::Ok(spawn_blocking(move || runtime.disk_use()).await??) };
            read.await.map_err(|error| SourceError::Failed(error.into()))
        })
    }

    fn open_session(
        &self,
        node: NodeKey,
        request: SessionRequest,
    ) -> BoxFuture<'_, Result<Box<dyn SessionStream>, SourceError>> {
        Box::pin(async move {
            if node != self.own {
                let stream = open_stream(&self.net, node, &StreamRequest::Session(request)).await;
                return Ok(
                    Box::new(stream.map_err(|error| SourceError::Failed(error.into()))?) as _
                );
            }
            let (near, far) = tokio::io::duplex(SessionFrame::CONTENT_BYTES_MAX);
            let runtime = self.runtime.clone();
            spawn_once("session", async move { runtime.serve_session(&request, far).await });
            Ok(Box::new(near) as _)
        })
    }
}

impl AnyNode {
    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeKey,
        request: PeerRequest,
    ) -> Result<T, SourceError> {
        ask(&self.net, node, &request).await.map_err(|error| match error {
            PeerError::Net(error) => {
                tracing::info!(peer = %node.short(), %error, "node does not answer");
                SourceError::Silent(node)
            }
            error => SourceError::Failed(Box::new(error)),
        })
    }
}
