//! Answers the requests of other daemons.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use conduct_api::{LogPage, LogRequest};
use conduct_http::{EventRequest, EventStore, History, NodeHandle, is_reported_by_all};
use conduct_model::NodeKey;
use conduct_net::{IncomingStream, Net, RequestHandler};
use conduct_node::{Command, Duty, Event, View};
use conduct_runtime::Runtime;
use conduct_tasks::spawn_once;
use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use crate::audit::Audit;
use crate::diagnostics::Diagnostics;
use crate::first_voter;
use crate::forwarding::{Progress, access_of};
use crate::identity::Signer;
use crate::peers::{PeerRequest, StreamRequest, own_held_ports, read_own_logs, read_own_usage};
use crate::secrets::Decrypter;
use crate::service_addresses::ServiceAddresses;
use crate::snapshots::Snapshots;
use crate::transfers::Transfers;
use crate::upgrades::Upgrades;

pub(crate) struct PeerHandler {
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
    /// Only where this node has the cluster's authority.
    pub(crate) signer: Option<Signer>,
    /// Only on core nodes.
    pub(crate) decrypter: Option<Decrypter>,
    pub(crate) transfers: Transfers,
    /// Set with the runtime.
    pub(crate) snapshots: Arc<OnceLock<Arc<Snapshots>>>,
    pub(crate) upgrades: Arc<Upgrades>,
}

impl RequestHandler for PeerHandler {
    fn respond(&self, from: NodeKey, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let response = match serde_json::from_slice(&request) {
                Ok(PeerRequest::Logs(request)) => json(&self.logs(request).await),
                Ok(PeerRequest::Usage) => json(&match self.runtime.get() {
                    Some(runtime) => with_causes(read_own_usage(runtime.clone()).await),
                    None => Err("this node is starting".to_owned()),
                }),
                Ok(PeerRequest::History(request)) => json(&Ok(self.history.read(request))),
                Ok(PeerRequest::Knowledge) => {
                    json(&Ok(conduct_http::knowledge(&self.views.borrow(), self.signer.is_some())))
                }
                Ok(PeerRequest::Version) => {
                    let view = Arc::clone(&self.views.borrow());
                    json(&with_causes(self.upgrades.version(&view).await))
                }
                Ok(PeerRequest::Events(request)) => json(&self.events(request).await),
                Ok(PeerRequest::StoreEvents { after, events }) => {
                    json(&Ok(self.events.add_copies(from, after, events)))
                }
                Ok(PeerRequest::RecordAlerts(log)) => json(&with_causes(
                    first_voter::change(&self.node, Command::set(&from.to_string(), &log)).await,
                )),
                Ok(PeerRequest::Forwarding) => json(&Ok(self.progress.all())),
                Ok(PeerRequest::LogTargetAccess { name, version }) => {
                    json(&match &self.decrypter {
                        Some(decrypter) => {
                            access_of(&self.views.borrow(), &decrypter.key, &name, version)
                        }
                        None => Err("the node has no key for secrets".to_owned()),
                    })
                }
                Ok(PeerRequest::Diagnostics) => {
                    let duty = self.views.borrow().members.get(&from).and_then(|it| it.duty);
                    json(&match duty.is_some_and(Duty::is_core) {
                        true => Ok(self.diagnostics.files().await),
                        false => Err("only core nodes may read the log of a daemon".to_owned()),
                    })
                }
                Ok(PeerRequest::HeldPorts(ports)) => {
                    json(&with_causes(own_held_ports(self.ingress_ip, ports).await))
                }
                Ok(PeerRequest::StoreAudit(chunk)) => {
                    json(&with_causes(self.audit.store_for(from, chunk).await))
                }
                Ok(PeerRequest::ListAudit) => json(&with_causes(self.audit.list_for(from).await)),
                Ok(PeerRequest::ReadAudit { file, offset }) => {
                    json(&with_causes(self.audit.read_for(from, file, offset).await))
                }
                Ok(PeerRequest::RenewCertificate { present, request }) => {
                    json(&match &self.signer {
                        Some(signer) => signer.renew(from, &present, &request),
                        None => Err("this node does not have the authority".to_owned()),
                    })
                }
                Ok(PeerRequest::Secret { id, version }) => json(&match &self.decrypter {
                    Some(decrypter) => decrypter.decrypt_for(from, &id, version),
                    None => Err("the node has no key for secrets".to_owned()),
                }),
                Ok(PeerRequest::SnapshotCredentials { will_write }) => {
                    json(&match self.snapshots.get() {
                        Some(snapshots) => {
                            with_causes(snapshots.credentials_for(from, will_write).await)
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
    pub(crate) addresses: Arc<ServiceAddresses>,
    pub(crate) runtime: Runtime,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) upgrades: Arc<Upgrades>,
}

impl StreamHandler {
    pub(crate) async fn run(self, net: Net) {
        while let Some(incoming) = net.accept_stream().await {
            let (handler, peer) = (self.clone(), incoming.from);
            spawn_once("peer-stream", async move {
                if let Err(error) = handler.serve(incoming).await {
                    tracing::debug!(peer = %peer.short(), %error, "stream ended early");
                }
            });
        }
    }

    async fn serve(self, incoming: IncomingStream) -> anyhow::Result<()> {
        let IncomingStream { from, is_from_core, request, mut stream } = incoming;
        match serde_json::from_slice(&request)? {
            StreamRequest::Session(mut request) => {
                // An instance with access to its node would give a compromised agent this node too.
                request.is_admin &= is_from_core;
                self.runtime.serve_session(&request, stream).await;
                Ok(())
            }
            StreamRequest::Upgrade(request) => {
                // A compromised agent must not get further this way.
                let answer = if is_from_core {
                    self.upgrades.receive(&request, &mut stream).await
                } else {
                    let mut file = (&mut stream).take(request.file_bytes());
                    crate::upgrades::copy(&mut file, &mut tokio::io::sink()).await?;
                    Err("only a core node may send it: ask one with --host".to_owned())
                };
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
            StreamRequest::Volume => {
                self.runtime.volumes().receive(Box::new(stream)).await;
                Ok(())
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
