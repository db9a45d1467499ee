//! What all handlers share: the node, what the daemon provides, and what people call nodes and bundles.

use std::sync::{Arc, Mutex, PoisonError};

use axum::http::StatusCode;
use bytes::Bytes;
use conduct_api::{Named, resolve};
use conduct_model::{BundleId, NodeKey, RequestId, Wall};
use conduct_node::{BundleView, Command, Quarantined, Reply, Schedule, View};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::access::check::Caller;
use crate::access::sessions::Sessions;
use crate::base::error::ApiError;
use crate::base::feed::Feed;
use crate::base::node::{
    ArchiveSource, AuditLog, ComposeRunner, InstanceAccess, Journal, KeyStore, NodeHandle,
    Programs, SecretCipher, Settings, Signals, SnapshotStore, StateSnapshots, UploadStore,
    random_id,
};
use crate::instances::history::History;
use crate::observe::event_store::EventStore;

/// Uploads at a time. Each needs a disk and a processor for its digest.
pub(crate) const UPLOADS_MAX: usize = 4;
/// Compose projects that are applied at a time.
pub(crate) const COMPOSE_RUNS_MAX: usize = 2;

pub(crate) type App = Arc<Shared>;

/// State that only one resource needs is in the file of that resource, and reaches its handlers as an
/// extension of the request.
pub(crate) struct Shared {
    pub(crate) node: NodeHandle,
    pub(crate) audit: Arc<dyn AuditLog>,
    pub(crate) secrets_key: Option<Arc<dyn SecretCipher>>,
    pub(crate) keys: Arc<dyn KeyStore>,
    pub(crate) state_snapshots: Arc<dyn StateSnapshots>,
    pub(crate) uploads: Arc<dyn UploadStore>,
    pub(crate) archives: Arc<dyn ArchiveSource>,
    pub(crate) instances: Arc<dyn InstanceAccess>,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    pub(crate) programs: Arc<dyn Programs>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) events: Arc<EventStore>,
    pub(crate) history: Arc<History>,
    pub(crate) compose: Arc<dyn ComposeRunner>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) signals: Arc<dyn Signals>,
    /// Cancelled once the node has [settled](NodeHandle::settled).
    pub(crate) settled: CancellationToken,
    pub(crate) settings: Settings,
    pub(crate) feed: Arc<Feed>,
    pub(crate) upload_slots: Semaphore,
    pub(crate) compose_slots: Arc<Semaphore>,
    /// The response to `GET /v2/bundles`.
    pub(crate) bundle_list: PerView<Bytes>,
}

impl Shared {
    /// What the node knows now. It includes every command that was answered before.
    pub(crate) async fn view(&self) -> Result<Arc<View>, ApiError> {
        Ok(self.node.view().await?)
    }

    /// The bundle that a caller names, and the view in which it was found. Bundles that the caller may
    /// not see are not found.
    pub(crate) async fn bundle(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<(Arc<View>, BundleId), ApiError> {
        let view = self.view().await?;
        let bundle =
            resolve(name, named(&view).filter(|it| caller.sees_bundle(&view.bundles[&it.id])))?;
        Ok((view, bundle))
    }

    /// Sends a command to the node and records it in the audit log, as `action` and `subject`: they
    /// must contain no secret. Returns the number of disks that have the change.
    pub(crate) async fn change(
        &self,
        caller: Caller,
        action: &'static str,
        subject: &str,
        command: Command,
    ) -> Result<u32, ApiError> {
        let view = self.view().await?;
        // An upload can take longer than the revocation of its token.
        caller.check_token(&view)?;
        let bundle = match &command {
            Command::Load(load) => Some(load.bundle),
            Command::Scale { bundle, .. }
            | Command::Offset { bundle, .. }
            | Command::Unload { bundle } => Some(*bundle),
            _ => None,
        };
        // People know nodes by their addresses.
        let change = match subject.parse::<NodeKey>() {
            Ok(node) => format!("{action} {} {}", host_of(&view, node), node.short()),
            Err(_) => format!("{action} {subject}"),
        };
        let reply = self.audit.change(caller.author, change, bundle, command).await;
        let outcome = reply.map_err(ApiError::from).and_then(|it| self.outcome(caller.request, it));
        outcome.map_err(|error| ApiError { is_recorded: true, ..error })
    }

    /// Sends a command that is no change of a caller, and so has no entry in the audit log.
    pub(crate) async fn send(&self, command: Command) -> Result<u32, ApiError> {
        let request = random_id();
        self.outcome(request, self.node.command(request, command).await?)
    }

    /// The number of disks that have a change, or the error for the caller.
    pub(crate) fn outcome(&self, request: RequestId, reply: Reply) -> Result<u32, ApiError> {
        match reply {
            Reply::Acknowledged { durability } => Ok(durability),
            Reply::Done => Ok(1),
            Reply::Quarantined(quarantined) => Err(self.quarantined(&quarantined)),
            Reply::Unknown { durability } => {
                let disks = if durability == 1 { "disk" } else { "disks" };
                let text = format!(
                    "the change is on {durability} {disks}, and no quorum has confirmed it in time; \
                     to repeat the request safely, send Idempotency-Key: {request}"
                );
                Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, "unknown", text))
            }
            Reply::Refused(refusal) => Err(refusal.into()),
        }
    }

    /// Fails when the node accepts no changes.
    pub(crate) fn check_quorum(&self, view: &View) -> Result<(), ApiError> {
        match &view.quarantine {
            Some(quarantined) => Err(self.quarantined(quarantined)),
            None => Ok(()),
        }
    }

    fn quarantined(&self, quarantined: &Quarantined) -> ApiError {
        let Quarantined { reason, reached, voters, ask } = quarantined;
        let view = self.node.views().borrow().clone();
        let others: Vec<String> = ask.iter().map(|node| host_of(&view, *node)).collect();
        let others = match others.as_slice() {
            [] => String::new(),
            others => format!("\ntry another node: {}", others.join(" or ")),
        };
        let text = format!(
            "{} is quarantined ({reason}): it reaches {reached} of {voters} voters and accepts no \
             changes{others}",
            host_of(&view, view.node)
        );
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "quarantined", text)
    }
}

/// The IP address of a node, or the beginning of its key while the address is not known.
pub(crate) fn host_of(view: &View, node: NodeKey) -> String {
    let address = view.member_or_removed(node).and_then(|member| member.address);
    address.map_or_else(|| node.short(), |address| address.ip().to_string())
}

/// Stands for the name of a bundle whose record this node cannot read.
pub(crate) const UNREADABLE: &str = "unreadable";

pub(crate) fn name_of(bundle: &BundleView) -> &str {
    bundle.descriptor.as_deref().map_or(UNREADABLE, |it| &it.name)
}

/// All bundles with their names, to find the one that a caller means.
fn named(view: &View) -> impl Iterator<Item = Named<'_>> {
    let spare = view.spare_releases();
    view.bundles.iter().map(move |(id, bundle)| {
        let tags = bundle.descriptor.as_deref().map_or(&[][..], |it| &it.tags);
        Named { id: *id, name: name_of(bundle), tags, is_spare: spare.contains(id) }
    })
}

/// The name of the schedule that runs a bundle.
pub(crate) fn schedule_of(view: &View, job: BundleId) -> Option<&str> {
    view.objects.by_system::<Schedule>().find(|(.., it)| it.job == job).map(|(_, name, _)| name)
}

/// When the bundle was loaded first.
pub(crate) fn loaded_at(bundle: &BundleView) -> Option<Wall> {
    bundle.loads.iter().map(|(_, at)| *at).min()
}

/// A value that is computed from a view, once for each view.
#[derive(Debug)]
pub(crate) struct PerView<T>(Mutex<Option<(Arc<View>, Arc<T>)>>);

impl<T> Default for PerView<T> {
    fn default() -> PerView<T> {
        PerView(Mutex::new(None))
    }
}

impl<T> PerView<T> {
    /// While one caller computes the value, the others wait for it.
    pub(crate) fn get(&self, view: &Arc<View>, compute: impl FnOnce(&View) -> T) -> Arc<T> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*known {
            Some((of, value)) if Arc::ptr_eq(of, view) => Arc::clone(value),
            _ => {
                let value = Arc::new(compute(view));
                *known = Some((Arc::clone(view), Arc::clone(&value)));
                value
            }
        }
    }
}
