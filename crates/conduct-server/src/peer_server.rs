//! Answers the requests of other daemons.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use conduct_api::{LogPage, LogRequest, SessionFrame, SnapshotEvent};
use conduct_net::{IncomingStream, Net, PeerStream, RequestHandler, Sender};
use conduct_node::{Command, Event, View};
use conduct_runtime::Runtime;
use conduct_tasks::spawn_once;
use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::access::secret_delivery::Decrypter;
use crate::audit::log::Audit;
use crate::base::first_voter;
use crate::base::node::NodeHandle;
use crate::base::peer_access::PeerAccess;
use crate::base::peers::{
    PeerRequest, StreamRequest, own_held_ports, read_own_checks, read_own_logs, read_own_usage,
};
use crate::bundles::transfers::Transfers;
use crate::instances::history::History;
use crate::nodes::identity::Keyring;
use crate::nodes::key_rotation::keys_for;
use crate::observe::diagnostics::Diagnostics;
use crate::observe::event_store::{EventRequest, EventStore};
use crate::observe::events::is_reported_by_all;
use crate::observe::log_targets::{LogRelay, Progress};
use crate::services::addresses::ServiceAddresses;
use crate::upgrades::Upgrades;
use crate::volumes::snapshots::Snapshots;

/// How long a stream stays open after it was refused.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(60);

pub(crate) struct PeerHandler {
    pub(crate) access: PeerAccess,
    pub(crate) node: NodeHandle,
    pub(crate) audit: Audit,
    pub(crate) views: watch::Receiver<Arc<View>>,
    /// Where the instances of this node have their logs.
    pub(crate) runs: PathBuf,
    /// Set when the instances are adopted.
    pub(crate) runtime: Arc<OnceLock<Runtime>>,
    pub(crate) ingress_ip: Option<IpAddr>,
    pub(crate) events: Arc<EventStore>,
    pub(crate) history: Arc<History>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) keyring: Arc<Keyring>,
    /// Only on core nodes.
    pub(crate) decrypter: Option<Decrypter>,
    pub(crate) transfers: Transfers,
    /// Set with the runtime.
    pub(crate) snapshots: Arc<OnceLock<Arc<Snapshots>>>,
    pub(crate) upgrades: Arc<Upgrades>,
}

impl RequestHandler for PeerHandler {
    fn respond(&self, sender: Sender, bytes: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let (from, request) = (sender.key, serde_json::from_slice::<PeerRequest>(&bytes));
            if let Ok(request) = &request
                && let Err(why) = self.access.check(sender, &request.need(), bytes.len()).await
            {
                return Bytes::from(json::<()>(&Err(why)));
            }
            let response = match request {
                Ok(PeerRequest::Logs(request)) => json(&self.logs(request).await),
                Ok(PeerRequest::Checks(instances)) => {
                    json(&with_causes(read_own_checks(&self.runs, instances).await))
                }
                Ok(PeerRequest::Usage) => json(&match self.runtime.get() {
                    Some(runtime) => with_causes(read_own_usage(runtime.clone()).await),
                    None => Err("this node is starting".to_owned()),
                }),
                Ok(PeerRequest::History(request)) => json(&Ok(self.history.read(request))),
                Ok(PeerRequest::Knowledge) => {
                    json(&Ok(crate::nodes::recovery::knowledge(&self.views.borrow())))
                }
                Ok(PeerRequest::Version) => {
                    let view = Arc::clone(&self.views.borrow());
                    json(&with_causes(self.upgrades.version(&view).await))
                }
                Ok(PeerRequest::Events(request)) => json(&self.events(request).await),
                Ok(PeerRequest::StoreEvents { after, mut events }) => {
                    // This node has seen for itself what happened to members and bundles.
                    events.retain(|it| !is_reported_by_all(&it.event));
                    json(&Ok(self.events.add_copies(from, after, events)))
                }
                Ok(PeerRequest::RecordAlerts(log)) => json(&with_causes(
                    first_voter::change(&self.node, Command::set(&from.to_string(), &log)).await,
                )),
                Ok(PeerRequest::RecordSnapshots { volume, status }) => {
                    let record = Command::set(&volume.to_string(), &status);
                    json(&with_causes(first_voter::change(&self.node, record).await))
                }
                Ok(PeerRequest::Forwarding) => json(&Ok(self.progress.all())),
                Ok(PeerRequest::Drain) => {
                    let drain = Command::Drain { node: from, is_forced: false };
                    json(&with_causes(first_voter::change(&self.node, drain).await))
                }
                Ok(PeerRequest::Diagnostics) => json(&Ok(self.diagnostics.files().await)),
                Ok(PeerRequest::HeldPorts(ports)) => {
                    json(&with_causes(own_held_ports(self.ingress_ip, ports).await))
                }
                Ok(PeerRequest::StoreAudit(chunk)) => {
                    json(&with_causes(self.audit.store_for(sender, chunk).await))
                }
                Ok(PeerRequest::ListAudit) => json(&with_causes(self.audit.list_for_peer().await)),
                Ok(PeerRequest::ReadAudit { file, offset }) => {
                    json(&with_causes(self.audit.read_for_peer(file, offset).await))
                }
                Ok(PeerRequest::KeyReport) => json(&Ok(self.keyring.report())),
                Ok(PeerRequest::ClusterKeys) => {
                    let view = Arc::clone(&self.views.borrow());
                    json(&with_causes(keys_for(&view, &self.keyring, from)))
                }
                Ok(PeerRequest::Secret { id, version }) => json(&match &self.decrypter {
                    Some(decrypter) => decrypter.decrypt_for(from, &id, version),
                    None => Err("the node has no key for secrets".to_owned()),
                }),
                Ok(PeerRequest::SnapshotCredentials { volume, will_write }) => {
                    json(&match self.snapshots.get() {
                        Some(snapshots) => {
                            with_causes(snapshots.credentials_for_agent(&volume, will_write).await)
                        }
                        None => Err("this node is starting".to_owned()),
                    })
                }
                Ok(PeerRequest::TakeArchive { digest }) => {
                    self.transfers.accept_offer(digest, from);
                    json(&Ok(()))
                }
                Err(error) => json::<()>(&Err(format!("unknown request: {error}"))),
            };
            Bytes::from(response)
        })
    }
}

fn json<T: Serialize>(response: &Result<T, String>) -> Vec<u8> {
    serde_json::to_vec(response).expect("responses are JSON")
}

fn with_causes<T>(result: anyhow::Result<T>) -> Result<T, String> {
    result.map_err(|error| format!("{error:#}"))
}

impl PeerHandler {
    async fn logs(&self, request: LogRequest) -> Result<LogPage, String> {
        with_causes(read_own_logs(&self.runs, request).await)
    }

    async fn events(&self, mut request: EventRequest) -> Result<Vec<Arc<Event>>, String> {
        const COUNT_MAX: usize = 1_000;
        request.count = request.count.min(COUNT_MAX);
        self.events.newest(request, |it| !is_reported_by_all(it)).await.map_err(|it| it.to_string())
    }
}

/// Serves the byte streams that other daemons open.
#[derive(Clone)]
pub(crate) struct StreamHandler {
    pub(crate) node: NodeHandle,
    pub(crate) access: PeerAccess,
    /// Only on core nodes.
    pub(crate) log_relay: Option<Arc<LogRelay>>,
    pub(crate) addresses: Arc<ServiceAddresses>,
    pub(crate) runtime: Runtime,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) upgrades: Arc<Upgrades>,
}

impl StreamHandler {
    pub(crate) async fn run(self, net: Net) {
        while let Some(incoming) = net.accept_stream().await {
            let (handler, peer) = (self.clone(), incoming.from.key);
            spawn_once("peer-stream", async move {
                if let Err(error) = handler.serve(incoming).await {
                    tracing::debug!(peer = %peer.short(), %error, "stream ended early");
                }
            });
        }
    }

    async fn serve(self, incoming: IncomingStream) -> anyhow::Result<()> {
        let IncomingStream { from: sender, request: bytes, mut stream } = incoming;
        let (from, request) = (sender.key, serde_json::from_slice::<StreamRequest>(&bytes)?);
        if let Err(why) = self.access.check(sender, &request.need(), bytes.len()).await {
            return timeout(REFUSAL_TIME_MAX, refuse(&request, why, stream)).await?;
        }
        match request {
            StreamRequest::Session(request) => {
                self.runtime.serve_session(&request, stream).await;
                Ok(())
            }
            StreamRequest::Upgrade(request) => {
                let answer = self.upgrades.receive(&request, &mut stream).await;
                let answered = async {
                    stream.write_all(&json(&answer)).await?;
                    stream.shutdown().await
                };
                let answered = answered.await;
                self.upgrades.start();
                Ok(answered?)
            }
            StreamRequest::AwaitRestart { voters_epoch } => {
                crate::upgrades::answer_keeper(&self.node, from, voters_epoch, stream).await
            }
            StreamRequest::Volume(copy) => {
                self.runtime.volumes().receive(copy, Box::new(stream)).await;
                Ok(())
            }
            StreamRequest::Bucket { volume, request } => {
                let _permit = self.access.begin_relay(from).await?;
                self.snapshots.serve_bucket(&volume, request, stream).await
            }
            StreamRequest::LogBatch { target } => {
                let relay = self.log_relay.context("the node has no key for secrets")?;
                let _permit = self.access.begin_relay(from).await?;
                relay.serve(from, &target, stream).await
            }
            StreamRequest::Snapshot { volume, reason } => {
                self.snapshots.serve_request(volume, reason, stream).await
            }
            StreamRequest::Replica { volume, request } => {
                Ok(self.snapshots.serve_replica(&volume, request, stream).await?)
            }
            StreamRequest::Service { caller, destination, target } => {
                self.addresses.serve_peer(from, caller, &destination, target, stream).await
            }
        }
    }
}

/// Tells the sender why, where a person waits for the answer. Other streams just end.
async fn refuse(
    request: &StreamRequest,
    why: String,
    mut stream: PeerStream,
) -> anyhow::Result<()> {
    match request {
        StreamRequest::Session(_) => stream.write_all(&SessionFrame::Failed(why).encode()).await?,
        StreamRequest::Snapshot { .. } => {
            let line = serde_json::to_string(&SnapshotEvent::Failed(why))? + "\n";
            stream.write_all(line.as_bytes()).await?;
        }
        StreamRequest::Upgrade(request) => {
            // The sender reads only after it has sent the file.
            let mut file = (&mut stream).take(request.file_bytes());
            crate::upgrades::copy(&mut file, &mut tokio::io::sink()).await?;
            stream.write_all(&json::<()>(&Err(why))).await?;
        }
        _ => return Err(anyhow::Error::msg(why)),
    }
    stream.shutdown().await?;
    // A socket that is closed with unread input drops what it has not delivered yet.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}
