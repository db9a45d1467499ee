//! What all handlers and tasks share: the node, its peers, its instances, and what people call nodes
//! and bundles.

use std::convert::Infallible;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Extensions, StatusCode};
use conduct_api::{Named, Unresolved, quoted, resolve};
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, NodeKey, RequestId, Wall};
use conduct_net::Net;
use conduct_node::{BundleView, Command, Quarantined, Reply, Schedule, View};
use conduct_runtime::Runtime;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::feed::Feed;
use crate::node::{NodeHandle, random_id};
use crate::peer_access::PeerAccess;
use crate::secrets_key::SecretsKey;
use crate::settings::Settings;

/// A handler gets it by naming it as an argument.
#[derive(Clone)]
pub struct App(pub(super) Arc<Shared>);

impl Deref for App {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl FromRequestParts<App> for App {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, app: &App) -> Result<App, Infallible> {
        Ok(app.clone())
    }
}

/// State that belongs to one feature is not a field here, but a [part](Shared::part).
pub struct Shared {
    /// The key of this node.
    pub own: NodeKey,
    pub node: NodeHandle,
    pub net: Net,
    pub peer_access: PeerAccess,
    pub runtime: Runtime,
    /// Only core nodes have it.
    pub secrets_key: Option<SecretsKey>,
    pub settings: Settings,
    /// The metrics that `/metrics` reports.
    pub registry: Registry,
    pub feed: Arc<Feed>,
    /// Cancelled once the node has [settled](NodeHandle::settled).
    pub settled: CancellationToken,
    /// Cancelled when the servers stop. The node ends after them.
    pub stopping: CancellationToken,
    pub parts: Extensions,
}

impl Shared {
    /// The state of this type that a feature has given to `Setup::keep`.
    pub fn part<T: Send + Sync + 'static>(&self) -> &Arc<T> {
        let part = self.parts.get();
        part.unwrap_or_else(|| panic!("no feature keeps a {}", std::any::type_name::<T>()))
    }

    /// What the node knows now. It includes every command that was answered before.
    pub async fn view(&self) -> Result<Arc<View>, ApiError> {
        Ok(self.node.view().await?)
    }

    /// The bundle that a caller names, and the view in which it was found. Bundles that the caller may
    /// not see are not found.
    pub async fn bundle(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<(Arc<View>, BundleId), ApiError> {
        let view = self.view_for(caller, name).await?;
        let bundle = find_bundle(&view, caller, name)?;
        Ok((view, bundle))
    }

    /// A view in which to look for a bundle. Unless that is known by its id, a name could mean another
    /// bundle here than at the node where the caller has loaded it a moment ago.
    pub async fn view_for(&self, caller: &Caller, name: &str) -> Result<Arc<View>, ApiError> {
        let view = self.view().await?;
        match find_bundle(&view, caller, name).is_ok_and(|id| id.to_string() == name) {
            true => Ok(view),
            false => self.caught_up_view().await,
        }
    }

    /// A view with the changes that other nodes have acknowledged, if a quorum answers soon.
    pub async fn caught_up_view(&self) -> Result<Arc<View>, ApiError> {
        static CATCH_UPS: Semaphore = Semaphore::const_new(CATCH_UPS_MAX);
        let Ok(turn) = CATCH_UPS.try_acquire() else { return self.view().await };
        let node = self.node.clone();
        let read = conduct_io::tasks::spawn_once("catch-up", async move {
            drop((node.command(random_id(), Command::ReadQuorum).await, turn));
        });
        drop(tokio::time::timeout(CATCH_UP_TIME_MAX, read).await);
        self.view().await
    }

    /// Sends a command that is no change of a caller, and so has no entry in the audit log.
    pub async fn send(&self, command: Command) -> Result<u32, ApiError> {
        let request = random_id();
        self.outcome(request, self.node.command(request, command).await?)
    }

    /// The number of disks that have a change, or the error for the caller.
    pub fn outcome(&self, request: RequestId, reply: Reply) -> Result<u32, ApiError> {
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
    pub fn check_quorum(&self, view: &View) -> Result<(), ApiError> {
        match &view.quarantine {
            Some(quarantined) => Err(self.quarantined(quarantined)),
            None => Ok(()),
        }
    }

    fn quarantined(&self, quarantined: &Quarantined) -> ApiError {
        let Quarantined { reason, reached, voters, ask } = quarantined;
        let view = self.node.latest_view();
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
pub fn host_of(view: &View, node: NodeKey) -> String {
    let address = view.member_or_removed(node).and_then(|member| member.address);
    address.map_or_else(|| node.short(), |address| address.ip().to_string())
}

/// How long a node waits for the others before it looks a name up.
const CATCH_UP_TIME_MAX: std::time::Duration = std::time::Duration::from_millis(500);
/// Claims and changes of the voters need quorum reads too.
const CATCH_UPS_MAX: usize = 32;

/// Stands for the name of a bundle whose record this node cannot read.
pub const UNREADABLE: &str = "unreadable";

pub fn name_of(bundle: &BundleView) -> &str {
    bundle.descriptor.as_deref().map_or(UNREADABLE, |it| &it.name)
}

/// The one bundle that a caller means.
pub fn find_bundle(view: &View, caller: &Caller, name: &str) -> Result<BundleId, Unresolved> {
    let mut by_id = view.bundles_shown_as(name).filter(|it| caller.sees_bundle(&view.bundles[it]));
    if let (Some(id), None) = (by_id.next(), by_id.next()) {
        return Ok(id);
    }
    let spare = view.spare_releases();
    let seen = view.bundles.iter().filter(|(_, it)| caller.sees_bundle(it));
    let named = seen.map(|(id, bundle)| {
        let tags = bundle.descriptor.as_deref().map_or(&[][..], |it| &it.tags);
        Named { id: *id, name: name_of(bundle), tags, is_spare: spare.contains(id) }
    });
    resolve(name, named)
}

/// The name of the schedule that runs a bundle.
pub fn schedule_of(view: &View, job: BundleId) -> Option<&str> {
    view.objects.by_system::<Schedule>().find(|(.., it)| it.job == job).map(|(_, name, _)| name)
}

/// When the bundle was loaded first.
pub fn loaded_at(bundle: &BundleView) -> Option<Wall> {
    bundle.loads.iter().map(|(_, at)| *at).min()
}

/// A value that is computed from a view, once for each view.
#[derive(Debug)]
pub struct PerView<T>(Mutex<Option<(Arc<View>, Arc<T>)>>);

impl<T> Default for PerView<T> {
    fn default() -> PerView<T> {
        PerView(Mutex::new(None))
    }
}

impl<T> PerView<T> {
    /// While one caller computes the value, the others wait for it.
    pub fn get(&self, view: &Arc<View>, compute: impl FnOnce(&View) -> T) -> Arc<T> {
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

/// The releases of a service, a running one first.
pub fn find_service<'v>(
    view: &'v View,
    caller: &Caller,
    name: &str,
) -> Result<&'v Descriptor, ApiError> {
    caller.check_bundle(name)?;
    let releases = view.bundles.values().filter(|it| name_of(it) == name);
    let descriptor = releases.max_by_key(|it| it.scale()).and_then(|it| it.descriptor.as_deref());
    let descriptor = descriptor.ok_or_else(|| {
        ApiError::not_found(format_args!(
            "no service is called {}\nsee all: conduct info",
            quoted(name)
        ))
    })?;
    caller.check_system(descriptor.system.name.as_str())?;
    Ok(descriptor)
}

/// A view with all that other nodes have acknowledged, such as a load a moment ago.
pub async fn current_view(app: &App) -> Result<Arc<View>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    app.view().await
}

pub fn no_key() -> ApiError {
    let text = "this node has no key for secrets: use a core node";
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no-key", text)
}
