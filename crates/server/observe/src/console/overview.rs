//! The one stream from which the console gets the state of the cluster, its changes, and its events.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::response::Response;
use conduct_admin::nodes::members::resources;
use conduct_api::{Bundle, ClusterSummary, NodeSummary, Overview};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::{event_stream, json_frame};
use conduct_base::members::verdict_name;
use conduct_base::route::Route;
use conduct_base::settings::IngressSettings;
use conduct_model::SortedMap;
use conduct_node::{Duty, View};
use conduct_storage::volumes::routes::visible_volumes;
use conduct_workloads::bundles::describe::describe_bundle;
use conduct_workloads::{projects, rollouts};
use futures_util::stream::{self, StreamExt as _};

use crate::{alerts, events};

/// Changes within this time are sent together.
const PAUSE: Duration = Duration::from_millis(150);

/// Each stream keeps a copy of the state.
const STREAMS_MAX: usize = 128;
const STREAMS_PER_TOKEN_MAX: usize = 32;

/// The names of the callers of all open streams.
#[derive(Debug, Default)]
pub(crate) struct OverviewSlots(Mutex<Vec<Weak<str>>>);

impl OverviewSlots {
    /// The slot is free again when the result is dropped.
    fn reserve(&self, caller: &Caller) -> Result<Arc<str>, ApiError> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|it| it.strong_count() > 0);
        let name: Arc<str> = caller.person.name.as_str().into();
        let own = open.iter().filter_map(Weak::upgrade).filter(|it| *it == name).count();
        if open.len() >= STREAMS_MAX || own >= STREAMS_PER_TOKEN_MAX {
            return Err(ApiError::too_many(
                "streams-busy",
                "too many consoles are open on this node",
            ));
        }
        open.push(Arc::downgrade(&name));
        Ok(name)
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            "/v2/overview",
            follow,
            "Reports `overview`: first the nodes, projects, bundles, rollouts and volumes, then those that \
             have changed. Between them come the events of `/v2/events/stream`.",
        )
        .events::<Overview>()
        .error(429, "Too many streams are open"),
    ]
}

async fn follow(app: App, caller: Caller) -> Result<Response, ApiError> {
    let slot = app.part::<OverviewSlots>().reserve(&caller)?;
    let events = events::from_now(&app, &caller)?;
    let stopped = app.clone();
    let state = (app.node.views(), None::<Overview>, slot);
    let changes = stream::unfold(state, move |(mut views, mut sent, slot)| {
        let (app, caller) = (app.clone(), caller.clone());
        async move {
            loop {
                if sent.is_some() {
                    tokio::time::sleep(PAUSE).await;
                    views.changed().await.ok()?;
                }
                let view = views.borrow_and_update().clone();
                let now = overview(&app, &caller, &view);
                let changes =
                    sent.as_ref().map_or_else(|| Some(now.clone()), |it| difference(it, &now));
                sent = Some(now);
                if let Some(changes) = changes {
                    return Some((json_frame("overview", &changes).text(), (views, sent, slot)));
                }
            }
        }
    });
    let frames = stream::select(changes, events);
    Ok(event_stream(frames.take_until(async move { stopped.feed.stopped().await })))
}

fn overview(app: &App, caller: &Caller, view: &View) -> Overview {
    let nodes = view.members.iter().map(|(key, member)| NodeSummary {
        key: key.to_string(),
        host: host_of(view, *key),
        verdict: verdict_name(member.status).to_owned(),
        is_core: member.counts_as_core(),
        is_voter: view.voters.contains(key),
        is_draining: member.draining,
        runs_instances: member.duty.is_some_and(Duty::runs_instances),
        roles: member.roles.iter().map(ToString::to_string).collect(),
        version: member.build.clone(),
        capacity: resources(&member.capacity),
        free: resources(&member.free),
    });
    let spare = view.spare_releases();
    let bundles =
        view.bundles.iter().filter(|(_, it)| caller.sees_bundle(it)).map(|(id, it)| Bundle {
            is_spare: spare.contains(id),
            bundle_installations: Vec::new(),
            ..describe_bundle(view, *id, it, &app.settings.archive_folder())
        });
    Overview {
        cluster: ClusterSummary {
            node: view.node.to_string(),
            quarantine: app
                .check_quorum(view)
                .err()
                .and_then(|it| Some(it.text.lines().next()?.to_owned())),
            ingress_port: app.settings.ingress.as_ref().map(|it| it.port),
            ingress_https_port: app.settings.ingress.as_ref().map(IngressSettings::domain_port),
            alerts: alerts::visible(view, caller),
        },
        nodes: nodes.map(|it| (it.key.clone(), it)).collect(),
        projects: projects::describe::visible(view, caller)
            .into_iter()
            .map(|it| (it.name.clone(), it))
            .collect(),
        bundles: bundles.map(|it| (it.bundle_id.clone(), it)).collect(),
        rollouts: rollouts::visible(view, caller)
            .into_iter()
            .map(|it| (it.id.clone(), it))
            .collect(),
        volumes: visible_volumes(view, caller).into_iter().map(|it| (it.id.clone(), it)).collect(),
        removed: Vec::new(),
    }
}

/// What a client that has `before` needs to get `now`.
fn difference(before: &Overview, now: &Overview) -> Option<Overview> {
    fn changed<T: Clone + PartialEq>(
        before: &SortedMap<String, T>,
        now: &SortedMap<String, T>,
        removed: &mut Vec<String>,
    ) -> SortedMap<String, T> {
        removed.extend(before.keys().filter(|key| !now.contains_key(*key)).cloned());
        let changed = now.iter().filter(|(key, value)| before.get(*key) != Some(value));
        changed.map(|(key, value)| (key.clone(), value.clone())).collect()
    }
    let mut removed = Vec::new();
    (before != now).then(|| Overview {
        cluster: now.cluster.clone(),
        nodes: changed(&before.nodes, &now.nodes, &mut removed),
        projects: changed(&before.projects, &now.projects, &mut removed),
        bundles: changed(&before.bundles, &now.bundles, &mut removed),
        rollouts: changed(&before.rollouts, &now.rollouts, &mut removed),
        volumes: changed(&before.volumes, &now.volumes, &mut removed),
        removed,
    })
}
