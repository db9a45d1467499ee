//! Events: lists from all nodes, and streams. `event_store.rs` keeps their history.

use std::sync::Arc;

use axum::extract::{Path, Query, RawQuery};
use axum::http::HeaderMap;
use axum::response::Response;
use conduct_admin::nodes::members::agent_changes;
use conduct_api::{EventLine, EventQuery, Frame, Timestamp, paths};
use conduct_base::app::{App, host_of};
use conduct_base::audit::log::Audit;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::{
    Change, FindChanges, HEARTBEAT, compare_bundles, event_stream, json_frame,
};
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable, silent_nodes};
use conduct_base::route::{COUNT_MAX, Route, count, query_values};
use conduct_model::{BundleId, SortedSet, Span, Wall};
use conduct_net::Sender;
use conduct_node::{Duty, Event, EventKind, View};
use conduct_traffic::services::locator::host_changes;
use conduct_workloads::bundles::describe::error_of;
use futures_util::stream::{self, Stream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{OwnedSemaphorePermit, broadcast, watch};

use crate::event_store::{EventRequest, EventStore};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::EVENTS,
            list,
            "Lists the newest events of all nodes, oldest first.",
        )
        .error(400, "The count is not from 1 to 100, or another value is invalid"),
        Route::get(
            Role::View,
            paths::BUNDLE_EVENTS,
            list_of_bundle,
            "Lists the newest events of a bundle from all nodes, oldest first.",
        )
        .error(400, "The count is not from 1 to 100, or another value is invalid"),
        Route::get(
            Role::View,
            paths::EVENT_STREAM,
            stream,
            "Reports every event by its name; `data` is the same as in `/v2/events`. A core node has the \
             events of all nodes. `Last-Event-ID` also works after a restart, and on another node; there \
             the events of the last 5 seconds come again.",
        )
        .event_stream(),
        Route::get(
            Role::View,
            paths::BUNDLE_CHANGES,
            bundle_stream,
            "Reports changes of bundles; `data` is the id of the bundle. `lagged` means that some \
             events are missing, and ends the stream.",
        )
        .event_stream()
        .raw_query::<BundleEvents>(),
    ]
}

async fn list(
    app: App,
    caller: Caller,
    Query(query): Query<EventQuery>,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let view = app.view().await?;
    newest(&app, &caller, &view, None, &query).await
}

async fn list_of_bundle(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<EventQuery>,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    newest(&app, &caller, &view, Some(bundle), &query).await
}

async fn newest(
    app: &App,
    caller: &Caller,
    view: &View,
    bundle: Option<BundleId>,
    query: &EventQuery,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let subject = bundle.map_or_else(|| "the cluster".to_owned(), |it| it.to_string());
    let count = count(query.count, "events", &subject)?;
    let request = EventRequest {
        bundle,
        // Some of them may be of bundles that the caller does not see.
        count: if caller.sees_all() { count } else { COUNT_MAX as usize },
        since: query.since.map(|since| since.0),
    };
    let mut events = app
        .part::<EventStore>()
        .newest(request.clone(), |_| true)
        .await
        .map_err(ApiError::internal)?;
    let others = reachable(view, |key, _| *key != view.node);
    let answers = ask_nodes(others, |node| app.call(node, request.clone())).await;
    events.extend(answers.iter().flat_map(|(_, answer)| answer).flatten().cloned());
    events.retain(|event| may_see(caller, view, event));
    events.sort_by_key(|event| (event.at, event.node, event.sequence));
    events.dedup();
    events.drain(..events.len().saturating_sub(count));
    let lines: Vec<EventLine> = events.iter().map(|event| event_line(view, event)).collect();
    Ok((silent_nodes(view, &answers), List(lines)))
}

/// Only who sees all bundles sees what happened to one that was unloaded since: its name is not known
/// any more.
fn may_see(caller: &Caller, view: &View, event: &Event) -> bool {
    let Some(bundle) = event.bundle else {
        // The others can name tokens, secrets, systems and archives.
        let is_about_nodes = match event.kind {
            EventKind::Quarantined { .. } | EventKind::Released | EventKind::Draining { .. } => {
                true
            }
            _ => component(&event.kind) == "cluster",
        };
        return is_about_nodes || caller.sees_all();
    };
    match (&event.kind, view.bundles.get(&bundle)) {
        (_, Some(bundle)) => caller.sees_bundle(bundle),
        (EventKind::BundleAdded { name }, None) => caller.sees(name),
        (_, None) => caller.sees_all(),
    }
}

/// Whether every node reports an event like this one by itself, when it learns of a change.
pub(crate) fn is_reported_by_all(event: &Event) -> bool {
    matches!(component(&event.kind), "state" | "cluster")
}

pub(crate) fn event_line(view: &View, event: &Event) -> EventLine {
    EventLine {
        id: format!("{}-{}-{}", event.node.short(), event.at.as_millis(), event.sequence),
        timestamp: Timestamp(event.at),
        event: format!("conductr.{}.{}", component(&event.kind), event.kind.name()),
        description: event.describe(&|node| host_of(view, node)),
        node: event.node.to_string(),
        host: host_of(view, event.node),
        request_id: event.request.map(|request| request.to_string()),
        bundle_id: event.bundle.map(|bundle| bundle.to_string()),
        instance: event.instance.map(|instance| instance.to_string()),
    }
}

/// The part of a node that reports an event: the second word of the event's name.
fn component(kind: &EventKind) -> &'static str {
    use EventKind as K;
    match kind {
        K::BundleAdded { .. }
        | K::BundleRemoved
        | K::InstallationAdded { .. }
        | K::InstallationRemoved { .. }
        | K::InstanceAdded { .. }
        | K::InstanceChanged { .. }
        | K::InstanceRemoved { .. } => "state",
        K::MemberJoined { .. }
        | K::MemberReachable { .. }
        | K::MemberUnreachable { .. }
        | K::MemberRestarting { .. }
        | K::MemberDown { .. }
        | K::MemberLeft { .. }
        | K::VotersChanged { .. } => "cluster",
        K::Requested { .. } | K::Rejected { .. } | K::Written { .. } | K::Superseded { .. } => {
            "requests"
        }
        K::ReplicationStarted { .. }
        | K::ArchiveVerified { .. }
        | K::ReplicationFailed { .. }
        | K::ArchiveLost { .. }
        | K::ArchiveDeleted { .. } => "replicator",
        K::Scheduling(_) | K::Draining { .. } | K::VolumeFull { .. } => "scaleScheduler",
        K::Starting { .. }
        | K::Launched { .. }
        | K::Stopping { .. }
        | K::Exited { .. }
        | K::ChildOutOfMemory => "executor",
        K::SnapshotTaken { .. } | K::SnapshotFailed { .. } => "snapshots",
        _ => "node",
    }
}

async fn stream(app: App, caller: Caller, headers: HeaderMap) -> Result<Response, ApiError> {
    let _slot = app.feed.reserve_stream()?;
    let (mut positions, own) =
        (app.part::<EventStore>().positions(), app.node.views().borrow().node.short());
    let newest = *positions.borrow_and_update();
    let last =
        headers.get("last-event-id").and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    let position = match last
        .map(|id| id.split_once('-').and_then(|(node, it)| Some((node, it.parse().ok()?))))
    {
        None => Some(newest),
        Some(None) => None,
        Some(Some((node, position))) if node == own => {
            let is_complete = app
                .part::<EventStore>()
                .reaches_back_to(position)
                .await
                .map_err(ApiError::internal)?;
            is_complete.then_some(position.min(newest))
        }
        Some(Some((_, position))) => {
            let time =
                EventStore::time_of(position).as_millis().saturating_sub(OVERLAP.as_millis());
            // An agent has only its own events.
            let view = app.view().await?;
            let is_core =
                view.members.get(&view.node).and_then(|it| it.duty).is_none_or(Duty::is_core);
            is_core.then_some(EventStore::position_at(Wall::from_millis(time)).min(newest))
        }
    };
    let Some(position) = position else {
        return Ok(event_stream(stream::iter([Frame::event("lagged", "").text()])));
    };
    let follower = Follower { app, caller, own, position, positions, _slot };
    Ok(event_stream(follower.frames()))
}

/// The frames of all later events, and heartbeats.
pub(crate) fn from_now(
    app: &App,
    caller: &Caller,
) -> Result<impl Stream<Item = String> + use<>, ApiError> {
    let (_slot, positions) = (app.feed.reserve_stream()?, app.part::<EventStore>().positions());
    let (own, position) = (app.node.views().borrow().node.short(), *positions.borrow());
    Ok(Follower { app: app.clone(), caller: caller.clone(), own, position, positions, _slot }
        .frames())
}

/// An event reaches two nodes within this time, by their clocks.
const OVERLAP: Span = Span::secs(5);
const CHUNK_EVENTS_MAX: usize = 64;

/// It remembers only its position, so a slow client costs no memory and misses nothing.
struct Follower {
    app: App,
    caller: Caller,
    /// The beginning of all ids.
    own: String,
    position: u64,
    positions: watch::Receiver<u64>,
    _slot: OwnedSemaphorePermit,
}

impl Follower {
    fn frames(self) -> impl Stream<Item = String> {
        stream::unfold(self, |mut it| async move { it.next().await.map(|text| (text, it)) })
    }

    /// The next frames; nothing at the end of the stream.
    async fn next(&mut self) -> Option<String> {
        let heartbeat = tokio::time::Instant::now() + HEARTBEAT;
        loop {
            self.positions.mark_unchanged();
            let events = self.app.part::<EventStore>().after(self.position, CHUNK_EVENTS_MAX).await;
            let events =
                events.inspect_err(|error| tracing::warn!(%error, "could not read events")).ok()?;
            let (view, mut text) = (self.app.node.latest_view(), String::new());
            for stored in events.iter().filter(|it| may_see(&self.caller, &view, &it.event)) {
                let frame = json_frame(stored.event.kind.name(), &event_line(&view, &stored.event));
                text += &Frame { id: Some(format!("{}-{}", self.own, stored.position)), ..frame }
                    .text();
            }
            match events.last() {
                Some(last) => self.position = last.position,
                None => tokio::select! {
                    biased;
                    () = self.app.feed.stopped() => return None,
                    () = tokio::time::sleep_until(heartbeat) => return Some(Frame::HEARTBEAT.to_owned()),
                    changed = self.positions.changed() => changed.ok()?,
                },
            }
            if !text.is_empty() {
                return Some(text);
            }
        }
    }
}

#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "it only describes the query, in which the name may be repeated")]
struct BundleEvents {
    /// Only these kinds: config, error, execution, info, installation
    events: Option<Vec<String>>,
}

async fn bundle_stream(
    app: App,
    caller: Caller,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let wanted: SortedSet<String> =
        query_values(query.as_deref(), "events").map(|kind| kind.to_ascii_lowercase()).collect();
    let views = app.node.views();
    app.feed.follow(&headers, move |change| {
        let (bundle, events) = match change {
            Change::Event(event) => (event.bundle, bundle_events(&event.kind)),
            Change::ErrorRaised(id) => (Some(*id), &[("error", "bundleErrorOccurred")][..]),
            Change::ErrorCleared(id) => (Some(*id), &[("error", "bundleErrorCleared")][..]),
            _ => return Vec::new(),
        };
        let Some(bundle) = bundle else {
            return Vec::new();
        };
        // A bundle that is not known yet or any more has no name. The stream tells only its id.
        let view = views.borrow();
        if view.bundles.get(&bundle).is_some_and(|it| !caller.sees_bundle(it)) {
            return Vec::new();
        }
        let events = events.iter().filter(|(kind, _)| wanted.is_empty() || wanted.contains(*kind));
        let frame = |(_, name): &(&str, &str)| Frame::event(*name, bundle.to_string());
        events.map(frame).collect()
    })
}

/// Each node reports `hasError` as its own view has it, whatever the cause is.
fn error_changes() -> FindChanges {
    let failing = |view: &View, id| Vec::from_iter(error_of(&view.bundles[&id]).map(|_| id));
    compare_bundles(failing, Change::ErrorRaised, Change::ErrorCleared)
}

/// The events that old clients know for a change, each with the kind by which they filter. The
/// configuration of a bundle is known as soon as the bundle is.
fn bundle_events(kind: &EventKind) -> &'static [(&'static str, &'static str)] {
    use EventKind as K;
    match kind {
        K::BundleAdded { .. } => &[("info", "bundleInfoAdded"), ("config", "bundleConfigAdded")],
        K::BundleRemoved => &[("config", "bundleConfigRemoved"), ("info", "bundleInfoRemoved")],
        K::InstallationAdded { .. } => &[("installation", "bundleInstallationAdded")],
        K::InstallationRemoved { .. } => &[("installation", "bundleInstallationRemoved")],
        K::InstanceAdded { .. } => &[("execution", "bundleExecutionAdded")],
        K::InstanceChanged { .. } => &[("execution", "bundleExecutionChanged")],
        K::InstanceRemoved { .. } => &[("execution", "bundleExecutionRemoved")],
        _ => &[],
    }
}

/// Adds who requested a change. The node itself does not know callers.
fn with_author(mut event: Arc<Event>, audit: &Audit) -> Arc<Event> {
    if let EventKind::Requested { what } = &event.kind
        && let Some(author) = event.request.and_then(|request| audit.author(request))
    {
        let what = format!("{what}, by {} from {}", author.by, author.from);
        Arc::make_mut(&mut event).kind = EventKind::Requested { what };
    }
    event
}

/// Fills the feed and the store of events until the daemon stops.
pub(crate) async fn fill_feed(app: App, mut events: broadcast::Receiver<Arc<Event>>) {
    let (feed, store) = (&app.feed, app.part::<EventStore>());
    let mut finders = [agent_changes(), host_changes(), error_changes()];
    let mut views = app.node.views();
    let view = views.borrow_and_update().clone();
    let mut routing = view.routing_version;
    // Clients of a stream know the first view from their own requests.
    finders.iter_mut().for_each(|find| drop(find(&view)));
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Ok(event) => {
                    let event = with_author(event, app.audit());
                    store.add(Arc::clone(&event));
                    feed.push(Change::Event(event));
                }
                Err(RecvError::Lagged(missed)) => {
                    tracing::warn!(missed, "events came faster than they could be kept");
                    feed.push(Change::Gap);
                }
                Err(RecvError::Closed) => return,
            },
            changed = views.changed() => {
                if changed.is_err() {
                    return;
                }
                let view = views.borrow_and_update().clone();
                let changes = finders.iter_mut().flat_map(|find| find(&view));
                changes.for_each(|change| feed.push(change));
                if view.routing_version != routing {
                    routing = view.routing_version;
                    feed.push(Change::Routing(routing));
                }
            }
            () = feed.stopped() => return,
        }
    }
}

/// The newest events of a node, oldest first, without those that every node has itself.
impl PeerRequest for EventRequest {
    const NAME: &'static str = "events";
    type Response = Vec<Arc<Event>>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        const COUNT_MAX: usize = 1_000;
        let request = EventRequest { count: self.count.min(COUNT_MAX), ..self };
        Ok(app.part::<EventStore>().newest(request, |it| !is_reported_by_all(it)).await?)
    }
}
