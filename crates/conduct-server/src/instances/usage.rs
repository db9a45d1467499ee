//! Running instances: what they use, their health checks, and sessions for `conduct exec`, `cp` and `port-forward`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use conduct_api::{
    FailingCheck, NodeUsage, ReleaseTraffic, RolloutTraffic, SESSION_PROTOCOL, SessionAction,
    SessionQuery, SessionRequest, Timestamp, UsagePoint, Why, paths,
};
use conduct_model::{BundleId, InstanceId, NodeKey, Span, Traffic, Wall};
use conduct_node::{InstanceState, View};
use conduct_tasks::spawn_once;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;

use crate::access::check::{Caller, Role};
use crate::base::app::{App, host_of, name_of};
use crate::base::clock::wall;
use crate::base::error::{ApiError, with_causes};
use crate::base::route::Route;
use crate::instances::history::{HistoryRequest, SLOT_MILLIS, Sample};
use crate::nodes::members;
use crate::observe::events::{ask_nodes, reachable};
use crate::rollouts;
use crate::volumes::routes::allowed_id;

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Of the description of a session in the audit log.
const ACTION_BYTES_MAX: usize = 200;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::USAGE,
            usage,
            "Lists the processor time, memory and network traffic of nodes and their instances.",
        )
        .json_list::<NodeUsage>(),
        Route::get(Role::View, "/v2/bundles/{bundle}/usage", usage_of_bundle, "Lists what the instances of a bundle have used together, every 10 seconds of the last hour.")
            .json_list::<UsagePoint>(),
        Route::get(Role::View, "/v2/members/{member}/usage", usage_of_node, "Lists what a machine has used, every 10 seconds of the last hour.")
            .json_list::<UsagePoint>()
            .error(404, "No such member"),
        Route::get(Role::View, "/v2/rollouts/{rollout}/traffic", traffic, "Counts the requests to both releases during a rollout of the last hour.")
            .json::<RolloutTraffic>()
            .error(404, "There is no such rollout"),
        Route::post(
            Role::Deploy,
            paths::SESSION,
            session,
            "Runs a command in an instance, copies files, or connects to one of its ports. The \
             connection then carries the frames of a session, which `docs/protocol.md` describes.",
        )
        .query::<SessionQuery>()
        .header("Upgrade", "`conduct-session`")
        .error(101, "The session is open")
        .error(429, "Too many streams are open")
        .error(502, "The node of the instance does not answer"),
    ]
}

async fn usage(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    let view = app.view().await?;
    let bundles = view.bundles.values().filter(|bundle| caller.sees_bundle(bundle));
    let visible: BTreeSet<String> =
        bundles.flat_map(|bundle| bundle.instances.keys()).map(ToString::to_string).collect();
    let answers = ask_nodes(reachable(&view, |_, _| true), |node| app.instances.usage(node)).await;
    let nodes = view.members.keys().map(|node| {
        let answer = answers.iter().find(|(asked, _)| asked == node);
        let mut usage = answer.and_then(|(_, it)| it.as_ref().ok()).cloned().unwrap_or_default();
        usage.instances.retain(|it| visible.contains(&it.instance));
        usage.volumes.retain(|it| allowed_id(&caller, &it.volume).is_ok());
        NodeUsage { host: host_of(&view, *node), ..usage }
    });
    Ok(Json(nodes.collect()))
}

/// Adds a sample to the history at the beginning of each slot, until the daemon stops.
pub(crate) async fn record_usage(app: App) {
    let (views, mut before) = (app.node.views(), None);
    loop {
        let view = views.borrow().clone();
        match app.instances.usage(view.node).await {
            Ok(after) => {
                let bundles = view.bundles.iter().flat_map(|(id, bundle)| {
                    let own = bundle.instances.iter().filter(|(_, it)| it.node == view.node);
                    own.map(|(instance, _)| (instance.to_string(), *id))
                });
                if let Some(before) = &before {
                    app.history.add_usage(wall(), (before, &after), &bundles.collect());
                }
                before = Some(after);
            }
            Err(error) => tracing::debug!(error = with_causes(&error), "could not read the usage"),
        }
        tokio::time::sleep(Duration::from_millis(SLOT_MILLIS - wall().as_millis() % SLOT_MILLIS))
            .await;
    }
}

/// The sums of these nodes. Nodes that do not answer are missing in them.
async fn read_history(
    app: &App,
    nodes: Vec<NodeKey>,
    request: HistoryRequest,
) -> BTreeMap<Wall, Sample> {
    let answers = ask_nodes(nodes, |node| app.instances.history(node, request)).await;
    let mut sums: BTreeMap<Wall, Sample> = BTreeMap::new();
    for (at, sample) in answers.iter().flat_map(|(_, answer)| answer).flatten() {
        sums.entry(*at).or_default().add(sample);
    }
    sums
}

async fn usage_points(
    app: &App,
    nodes: Vec<NodeKey>,
    bundle: Option<BundleId>,
) -> Json<Vec<UsagePoint>> {
    /// Until then, some nodes may not have their sample of a slot yet.
    const COMPLETE_MILLIS: u64 = 1_000;
    let sums = read_history(app, nodes, HistoryRequest { bundle, since: Wall::default() }).await;
    let complete =
        sums.into_iter().filter(|(at, _)| at.as_millis() + COMPLETE_MILLIS <= wall().as_millis());
    let points = complete.filter_map(|(at, sample)| {
        let (cpu_millis, memory_bytes) = sample.usage?;
        Some(UsagePoint { time: Timestamp(at), cpu_millis, memory_bytes })
    });
    Json(points.collect())
}

async fn usage_of_bundle(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<Vec<UsagePoint>>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    let mut nodes = reachable(&view, |_, _| true);
    nodes.sort_by_key(|node| !view.bundles[&bundle].assigned.contains(node));
    Ok(usage_points(&app, nodes, Some(bundle)).await)
}

async fn usage_of_node(
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<Json<Vec<UsagePoint>>, ApiError> {
    let view = app.view().await?;
    let node = members::find(&view, &name)?;
    Ok(usage_points(&app, reachable(&view, |key, _| *key == node), None).await)
}

async fn traffic(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<RolloutTraffic>, ApiError> {
    let view = app.view().await?;
    let rollout = rollouts::find(&view, &caller, &id)?;
    let (since, until) = (rollout.request.at, rollout.ended.as_ref().map_or_else(wall, |it| it.at));
    let count = async |bundle: Option<BundleId>| {
        let mut sum = Traffic::default();
        if bundle.is_some() {
            let nodes = reachable(&view, |_, _| true);
            let samples = read_history(&app, nodes, HistoryRequest { bundle, since }).await;
            samples.range(..=until).for_each(|(_, it)| sum.add(&it.traffic));
        }
        ReleaseTraffic {
            requests: sum.requests,
            errors: sum.errors,
            p99_ms: sum.p99().map(Span::as_millis),
        }
    };
    let (old, new) = tokio::join!(count(rollout.replaced()), count(Some(rollout.release())));
    Ok(Json(RolloutTraffic { old, new }))
}

/// Asks the nodes of the instances, so that the output of checks is in no replicated record.
pub(crate) async fn add_checks(
    app: &App,
    caller: &Caller,
    view: &View,
    bundle: BundleId,
    why: &mut Why,
) {
    // During a rollout, the name of a service means its old release.
    let new = view.rollout_of(bundle).map(|it| it.new).filter(|new| *new != bundle);
    for (release, adjective) in [(Some(bundle), ""), (new, "new ")] {
        let Some(known) = release.and_then(|it| view.bundles.get(&it)) else { continue };
        let running_on = |node: NodeKey| -> Vec<InstanceId> {
            let here = known.instances.iter().filter(|(_, it)| it.node == node);
            let running = here
                .filter(|(_, it)| it.state.has_process() && it.state != InstanceState::Stopping);
            running.map(|(id, _)| *id).collect()
        };
        let nodes = reachable(view, |node, _| !running_on(*node).is_empty());
        let answers = ask_nodes(nodes, |node| app.journal.checks(node, running_on(node))).await;
        // Of a node that does not answer, nothing can be said.
        for (node, answer) in answers {
            for checks in answer.into_iter().flatten() {
                if release == Some(bundle) {
                    why.has_check = Some(checks.has_check);
                }
                let (instance, host) = (checks.instance.short(), host_of(view, node));
                for FailingCheck { name, is_start, output } in checks.failing {
                    let state = match (is_start, &output) {
                        (_, None) => "has not finished yet",
                        (true, _) => "has not passed yet",
                        (false, _) => "fails",
                    };
                    let output = output.filter(|_| caller.person.role >= Role::Logs);
                    let output = output.map(|it| format!(": {it}")).unwrap_or_default();
                    why.failing_checks.push(format!(
                        "the health check ({name}) of the {adjective}instance {instance} on {host} \
                         {state}{output}"
                    ));
                }
            }
        }
    }
}

async fn session(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Query(query): Query<SessionQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let (view, id) = app.bundle(&caller, &name).await?;
    let bundle = &view.bundles[&id];
    // The instance has the secrets and volumes of its system.
    caller.check_system(bundle.descriptor.as_ref().map_or("", |it| it.system.name.as_str()))?;
    if request.headers().get(header::UPGRADE).is_none_or(|it| it != SESSION_PROTOCOL) {
        return Err(ApiError::malformed(format_args!(
            "send the header Upgrade: {SESSION_PROTOCOL}"
        )));
    }
    let action: SessionAction = serde_json::from_str(&query.action)
        .map_err(|error| ApiError::malformed(format_args!("the action is not valid: {error}")))?;
    let found = query.instance.parse().ok().and_then(|it| bundle.instances.get_key_value(&it));
    let (&instance, running) = found.ok_or_else(|| {
        ApiError::not_found(format_args!("{} has no such instance", name_of(bundle)))
    })?;
    let slot = app.feed.reserve_stream()?;
    let entry = format!("{} in {} {}", describe(&action), name_of(bundle), instance.short());
    app.audit.record_access(caller.author.clone(), entry).await?;

    let is_admin = caller.person.role == Role::Admin;
    let session = SessionRequest { instance, component: query.component, action, is_admin };
    let mut to_instance =
        app.instances.open_session(running.node, session).await.map_err(|error| {
            let (host, why) = (host_of(&view, running.node), with_causes(&error));
            ApiError::new(
                StatusCode::BAD_GATEWAY,
                "silent",
                format_args!("could not reach {host}: {why}"),
            )
        })?;
    let upgrade = hyper::upgrade::on(request);
    spawn_once("session", async move {
        let relay = async {
            let mut to_caller = TokioIo::new(upgrade.await.map_err(std::io::Error::other)?);
            copy_bidirectional(&mut to_caller, &mut to_instance).await
        };
        tokio::select! {
            relayed = relay => tracing::debug!(?relayed, "session ended"),
            () = token_ends(&app, &caller) => {}
            () = app.feed.stopped() => {}
        }
        drop(slot);
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, SESSION_PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

async fn token_ends(app: &App, caller: &Caller) {
    let views = app.node.views();
    while caller.check_token(&views.borrow()).is_ok() {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
}

/// Without the arguments of a command, which often contain passwords.
fn describe(action: &SessionAction) -> String {
    let mut text = match action {
        SessionAction::Exec { command, .. } => {
            format!("exec {}", command.first().map_or("", String::as_str))
        }
        SessionAction::Connect { port } => format!("connect to port {port}"),
        SessionAction::Download { path } => format!("copy from {path}"),
        SessionAction::Upload { path, .. } => format!("copy to {path}"),
    };
    text.truncate(text.floor_char_boundary(ACTION_BYTES_MAX));
    text
}
