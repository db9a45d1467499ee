//! API routes that list and stream cluster events. The history is persisted by `event_store.rs`.

use std::sync::Arc;

use axum::extract::{Path, Query, RawQuery};
use axum::http::HeaderMap;
use axum::response::Response;
use conduct_admin::nodes::members::agent_changes;
use conduct_api::{EventLine, EventQuery, Frame, Timestamp, paths};
use conduct_base::app::{App, host_of};
use conduct_base::audit::log::Audit;
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::{
    Change, ChangeDetector, HEARTBEAT, compare_specs, event_stream, json_frame,
};
use conduct_base::openapi::List;
use conduct_base::peers::{PeerRequest, query_nodes, reachable, unreachable_nodes_header};
use conduct_base::route::{COUNT_MAX, Route, count, query_values};
use conduct_io::pool::Permit;
use conduct_model::{SortedSet, SpecId, TimeSpan, WallTime, split_display_name};
use conduct_net::Sender;
use conduct_node::{Event, EventKind, NodeType, View};
use conduct_traffic::services::locator::host_changes;
use conduct_workloads::bundles::describe::error_of;
use futures_util::stream::{self, Stream, StreamExt as _};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::event_store::{EventRequest, EventStore};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::EVENTS,
            list,
            "Lists the most recent events from all nodes, oldest first.",
        )
        .error(400, "The count is not between 1 and 100, or another parameter is invalid"),
        Route::get(
            Role::View,
            paths::BUNDLE_EVENTS,
            list_for_bundle,
            "Lists a bundle's most recent events from all nodes, oldest first.",
        )
        .error(400, "The count is not between 1 and 100, or another parameter is invalid"),
        Route::get(
            Role::View,
            paths::EVENT_STREAM,
            stream,
            "Streams events as named server-sent events, with `data` in the same format as in \
             `/v2/events`. A core node streams the events of the whole cluster, but with more \
             than 16 core nodes, only the voters do. To resume a \
             stream, even after the node restarts, send `Last-Event-ID`. You can also resume on a \
             different core node. That node starts 5 seconds before the given event, so you may \
             receive duplicates.",
        )
        .event_stream(),
        Route::get(
            Role::View,
            paths::BUNDLE_CHANGES,
            bundle_stream,
            "Streams an event whenever a bundle changes, with the bundle ID in `data`. If the \
             client has missed events, the server sends a `lagged` event and continues with new ones.",
        )
        .event_stream()
        .raw_query::<BundleEvents>(),
    ]
}

async fn list(
    app: App,
    client: Client,
    Query(query): Query<EventQuery>,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let view = app.view().await?;
    list_recent(&app, &client, &view, None, &query).await
}

async fn list_for_bundle(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<EventQuery>,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let (view, spec) = app.resolve_spec(&client, &name).await?;
    list_recent(&app, &client, &view, Some(spec), &query).await
}

async fn list_recent(
    app: &App,
    client: &Client,
    view: &View,
    spec: Option<SpecId>,
    query: &EventQuery,
) -> Result<(HeaderMap, List<EventLine>), ApiError> {
    let subject = spec.map_or_else(|| "the cluster".to_owned(), |id| id.to_string());
    let count = count(query.count, "events", &subject)?;
    let request = EventRequest {
        spec,
        // Fetch extra events, because some may be filtered out by the token's scope.
        count: if client.is_unscoped() { count } else { COUNT_MAX as usize },
        since: query.since.map(|since| since.0),
    };

    let mut events = app
        .extension::<EventStore>()
        .newest(request.clone(), |_| true)
        .await
        .map_err(ApiError::internal)?;

    let others = reachable(view, |key, _| *key != view.node);
    let responses = query_nodes(others, |node| app.call(node, request.clone())).await;
    events.extend(responses.iter().flat_map(|(_, response)| response).flatten().cloned());

    events.retain(|event| may_see(client, view, event));
    events.sort_by_key(|event| (event.at, event.node, event.sequence));
    events.dedup();
    events.drain(..events.len().saturating_sub(count));

    let name = spec.and_then(|id| view.display_name_of(id));
    let is_plain_bundle = name.is_some_and(|name| split_display_name(&name).is_none());
    let to_line = if is_plain_bundle { conductr_event_line } else { event_line };
    let lines: Vec<EventLine> = events.iter().map(|event| to_line(view, event)).collect();
    Ok((unreachable_nodes_header(view, &responses), List(lines)))
}

/// Like [`event_line`], but uses ConductR's name for the event if it has one.
fn conductr_event_line(view: &View, event: &Event) -> EventLine {
    let mut line = event_line(view, event);
    if let Some((_, name)) = bundle_events(&event.kind).iter().find(|(kind, _)| *kind != "config") {
        line.event = format!("conductr.{}.{name}", component(&event.kind));
    }
    line
}

/// Returns whether the client may see `event`. Events of an unloaded spec require an unrestricted
/// token, because the spec's name is no longer known.
fn may_see(client: &Client, view: &View, event: &Event) -> bool {
    let Some(spec) = event.spec else {
        // Apart from node events, these can reveal tokens, secrets, projects and archives.
        let is_about_nodes = match event.kind {
            EventKind::Quarantined { .. }
            | EventKind::QuarantineLifted
            | EventKind::Draining { .. } => true,
            _ => component(&event.kind) == "cluster",
        };
        return is_about_nodes || client.is_unscoped();
    };

    match (&event.kind, view.specs.get(&spec)) {
        (_, Some(spec)) => client.can_see_spec(spec),
        (EventKind::SpecAdded { name }, None) => client.can_see(name),
        (_, None) => client.is_unscoped(),
    }
}

/// Returns whether every node emits this kind of event independently when it observes the change.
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
        spec_id: event.spec.map(|spec| spec.to_string()),
        service: event.spec.and_then(|spec| view.display_name_of(spec)),
        instance: event.instance.map(|instance| instance.to_string()),
    }
}

/// Returns the component that emits an event kind, which is the second segment of the event name.
fn component(kind: &EventKind) -> &'static str {
    use EventKind as K;
    match kind {
        K::SpecAdded { .. }
        | K::SpecRemoved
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
        K::Requested { .. } | K::Rejected { .. } | K::Written { .. } => "requests",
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

async fn stream(app: App, client: Client, headers: HeaderMap) -> Result<Response, ApiError> {
    let mut follower = Follower::new(&app, &client)?;
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let can_resume = match last.filter(|id| !id.is_empty()) {
        Some(id) => follower.rewind(id).await?,
        None => true,
    };

    let first = if can_resume { Frame::heartbeat } else { Frame::lagged };
    let first = first(follower.id(follower.position)).text();
    Ok(event_stream(stream::iter([first]).chain(follower.frames())))
}

/// Returns a server-sent event stream of all future events, interleaved with heartbeats.
pub(crate) fn subscribe(
    app: &App,
    client: &Client,
) -> Result<impl Stream<Item = String> + use<>, ApiError> {
    Follower::new(app, client).map(Follower::frames)
}

/// How far back an event stream restarts when a client resumes it on another node. The overlap
/// covers replication delay and clock skew.
const RESUME_OVERLAP: TimeSpan = TimeSpan::secs(5);
const CHUNK_EVENTS_MAX: usize = 64;

/// A client's cursor into the event store. Nothing is buffered per client, so a slow one neither
/// consumes memory nor misses events.
struct Follower {
    app: App,
    client: Client,
    /// This node's short ID, which prefixes every event ID in the stream.
    node_id: String,
    position: u64,
    /// The last position that the cursor had while this node had a quorum. Another node resumes
    /// from there, because the later events of a quarantined node omit those of the majority.
    synced_position: u64,
    positions: watch::Receiver<u64>,
    _slot: Permit,
}

impl Follower {
    /// Creates a cursor after the newest event.
    fn new(app: &App, client: &Client) -> Result<Follower, ApiError> {
        let _slot = app.feed.reserve_stream(client)?;
        let positions = app.extension::<EventStore>().positions();
        let node_id = app.node.views().borrow().node.short();
        let position = *positions.borrow();
        Ok(Follower {
            app: app.clone(),
            client: client.clone(),
            node_id,
            position,
            synced_position: position,
            positions,
            _slot,
        })
    }

    /// Returns the ID with which a client resumes after `position`.
    fn id(&mut self, position: u64) -> String {
        if self.app.node.latest_view().quarantine.is_none() {
            self.synced_position = position;
        }
        format!("{}-{position}-{}", self.node_id, position.saturating_sub(self.synced_position))
    }

    /// Moves the cursor back to the event `id`. Returns `false`, and leaves the cursor alone, if
    /// this node lacks events after that one.
    async fn rewind(&mut self, id: &str) -> Result<bool, ApiError> {
        let [node, position, unsynced] = id.split('-').collect::<Vec<_>>()[..] else {
            return Ok(false);
        };
        let (Ok(mut position), Ok(unsynced)) = (position.parse::<u64>(), unsynced.parse()) else {
            return Ok(false);
        };
        let synced_position = position.saturating_sub(unsynced);

        let is_complete = if node == self.node_id {
            let store = self.app.extension::<EventStore>();
            store.has_history_since(position).await.map_err(ApiError::internal)?
        } else {
            let time = EventStore::time_of(synced_position).as_millis();
            let time = time.saturating_sub(RESUME_OVERLAP.as_millis());
            position = EventStore::position_at(WallTime::from_millis(time));
            // An agent has only its own events.
            let view = self.app.view().await?;
            let node_type = view.members.get(&view.node).and_then(|member| member.node_type);
            node_type.is_none_or(NodeType::is_core)
        };
        if is_complete {
            self.position = self.position.min(position);
            self.synced_position = self.position.min(synced_position);
        }
        Ok(is_complete)
    }

    fn frames(self) -> impl Stream<Item = String> {
        stream::unfold(self, |mut follower| async move {
            follower.next().await.map(|text| (text, follower))
        })
    }

    /// Waits for the next server-sent events to send to the client. Returns `None` at the end of
    /// the stream.
    async fn next(&mut self) -> Option<String> {
        let heartbeat = tokio::time::Instant::now() + HEARTBEAT;
        loop {
            self.positions.mark_unchanged();
            let events = self
                .app
                .extension::<EventStore>()
                .read_after(self.position, CHUNK_EVENTS_MAX)
                .await;
            let events =
                events.inspect_err(|error| tracing::warn!(%error, "could not read events")).ok()?;

            let view = self.app.node.latest_view();
            let mut text = String::new();
            for stored in &events {
                if !may_see(&self.client, &view, &stored.event) {
                    continue;
                }
                let frame = json_frame(stored.event.kind.name(), &event_line(&view, &stored.event));
                text += &Frame { id: Some(self.id(stored.position)), ..frame }.text();
            }

            match events.last() {
                Some(last) => self.position = last.position,
                None => tokio::select! {
                    biased;
                    () = self.app.feed.stopped() => return None,
                    () = tokio::time::sleep_until(heartbeat) => return Some(Frame::heartbeat(self.id(self.position)).text()),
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
#[expect(
    dead_code,
    reason = "only documents the query, whose repeatable parameter is parsed manually"
)]
struct BundleEvents {
    /// Filter by event kind: config, error, execution, info, installation
    events: Option<Vec<String>>,
}

async fn bundle_stream(
    app: App,
    client: Client,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let wanted: SortedSet<String> =
        query_values(query.as_deref(), "events").map(|kind| kind.to_ascii_lowercase()).collect();
    let views = app.node.views();

    app.feed.subscribe(&client.clone(), &headers, move |change| {
        let (spec, events) = match change {
            Change::Event(event) => (event.spec, bundle_events(&event.kind)),
            Change::ErrorRaised(id) => (Some(*id), &[("error", "bundleErrorOccurred")][..]),
            Change::ErrorCleared(id) => (Some(*id), &[("error", "bundleErrorCleared")][..]),
            _ => return Vec::new(),
        };
        let Some(spec) = spec else {
            return Vec::new();
        };

        // An unknown spec has no name to authorize against, but the stream only reveals its ID.
        let view = views.borrow();
        if view.specs.get(&spec).is_some_and(|known| !client.can_see_spec(known)) {
            return Vec::new();
        }

        let events = events.iter().filter(|(kind, _)| wanted.is_empty() || wanted.contains(*kind));
        let frame = |(_, name): &(&str, &str)| Frame::event(*name, spec.to_string());
        events.map(frame).collect()
    })
}

/// Returns a detector that reports every change of a spec's `hasError` flag in this node's cluster
/// view, whatever caused the change.
fn error_changes() -> ChangeDetector {
    let failing = |view: &View, id| Vec::from_iter(error_of(&view.specs[&id]).map(|_| id));
    compare_specs(failing, Change::ErrorRaised, Change::ErrorCleared)
}

/// Translates a cluster event into the equivalent ConductR bundle events. Each is a pair of the
/// kind that clients filter by and the event name. A spec's configuration is added and removed
/// together with the spec.
fn bundle_events(kind: &EventKind) -> &'static [(&'static str, &'static str)] {
    use EventKind as K;
    match kind {
        K::SpecAdded { .. } => &[("info", "bundleInfoAdded"), ("config", "bundleConfigAdded")],
        K::SpecRemoved => &[("config", "bundleConfigRemoved"), ("info", "bundleInfoRemoved")],
        K::InstallationAdded { .. } => &[("installation", "bundleInstallationAdded")],
        K::InstallationRemoved { .. } => &[("installation", "bundleInstallationRemoved")],
        K::InstanceAdded { .. } => &[("execution", "bundleExecutionAdded")],
        K::InstanceChanged { .. } => &[("execution", "bundleExecutionChanged")],
        K::InstanceRemoved { .. } => &[("execution", "bundleExecutionRemoved")],
        _ => &[],
    }
}

/// Returns whether an event is about a record that the cluster writes for itself, such as the
/// delivery status of a notifier. No API client has requested that, and its name means nothing to
/// users.
fn is_bookkeeping(event: &Event, audit: &Audit) -> bool {
    matches!(event.kind, EventKind::Requested { .. } | EventKind::Written { .. })
        && event.spec.is_none()
        && event.request.is_some_and(|request| audit.author(request).is_none())
}

/// Adds the requester from the audit log to a `Requested` event, because the node's state machine
/// does not know about API clients.
fn with_author(mut event: Arc<Event>, audit: &Audit) -> Arc<Event> {
    if let EventKind::Requested { what } = &event.kind
        && let Some(author) = event.request.and_then(|request| audit.author(request))
    {
        let what = format!("{what}, by {} from {}", author.by, author.from);
        Arc::make_mut(&mut event).kind = EventKind::Requested { what };
    }
    event
}

/// Publishes node events and cluster view changes to live subscribers, and appends the events to
/// the event store. Runs until the daemon stops.
pub(crate) async fn fill_feed(app: App, mut events: broadcast::Receiver<Arc<Event>>) {
    let feed = &app.feed;
    let store = app.extension::<EventStore>();
    let mut finders = [agent_changes(), host_changes(), error_changes()];
    let mut views = app.node.views();
    let view = views.borrow_and_update().clone();
    let mut routing = view.routing_version;
    // Discard the initial changes: stream clients fetch the initial state separately.
    finders.iter_mut().for_each(|find| drop(find(&view)));

    loop {
        tokio::select! {
            event = events.recv() => match event {
                Ok(event) if is_bookkeeping(&event, app.audit()) => {}
                Ok(event) => {
                    let event = with_author(event, app.audit());
                    store.add(Arc::clone(&event));
                    feed.push(Change::Event(event));
                }
                Err(RecvError::Lagged(missed)) => {
                    tracing::warn!(missed, "dropped events because the event store could not keep up");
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

/// Responds with the node's most recent events, oldest first, excluding those that every node emits
/// independently.
impl PeerRequest for EventRequest {
    const NAME: &'static str = "events";
    type Response = Vec<Arc<Event>>;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        const COUNT_MAX: usize = 1_000;
        let request = EventRequest { count: self.count.min(COUNT_MAX), ..self };
        Ok(app
            .extension::<EventStore>()
            .newest(request, |event| !is_reported_by_all(event))
            .await?)
    }
}
