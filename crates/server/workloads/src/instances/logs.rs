//! What the instances of a bundle or a project write, on all nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query};
use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use conduct_api::{
    CUT_HEADER, Frame, LogLevel, LogLine, LogPage, LogPart, LogPattern, LogPositions, LogQuery,
    LogRequest, Timestamp, paths,
};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::{ApiError, STOPPING, SourceError};
use conduct_base::feed::{event_stream, json_frame};
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{Answers, PeerRequest, ask_nodes, reachable, silent_nodes};
use conduct_base::route::{COUNT_MAX, Route, count};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{BundleId, NodeKey, SortedMap, SortedSet, SystemName};
use conduct_net::Sender;
use conduct_node::{BundleView, Duty, View};
use conduct_runtime::read_logs;
use futures_util::future::join_all;
use futures_util::stream;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Interval, MissedTickBehavior};
use utoipa::{IntoParams, ToSchema};

use crate::projects;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Logs,
            paths::BUNDLE_LOGS,
            list,
            "Lists the newest lines that the instances of a bundle wrote, on all nodes, oldest \
             first. With `follow` it continues with new lines as a stream of events `line`.",
        )
        .may_return::<List<LogLine>>()
        .text("text/event-stream")
        .error(400, "The count is not from 1 to 100, or another value is invalid"),
        Route::get(
            Role::Logs,
            "/v2/projects/{project}/logs",
            follow_project,
            "Reports `line`: first the newest 100 lines of each release of a project, oldest first, and \
             then new lines, also those of later releases.",
        )
        .events::<ServiceLogLine>()
        .error(404, "There is no such project")
        .error(429, "Too many streams are open"),
    ]
}

/// The newest lines of a bundle on all nodes.
pub async fn newest_lines(
    app: &App,
    bundle: BundleId,
    count: usize,
) -> Result<Vec<LogLine>, ApiError> {
    Ok(LogReader::new(app, newest_request(bundle, count)).read().await?.lines)
}

fn newest_request(bundle: BundleId, count: usize) -> LogRequest {
    LogRequest {
        bundle,
        instance: None,
        except: Vec::new(),
        since: None,
        stream: None,
        grep: None,
        level: None,
        part: LogPart::Newest(count),
    }
}

async fn list(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    query.grep.as_deref().map(str::parse::<LogPattern>).transpose().map_err(ApiError::malformed)?;
    let executions = view.bundles.get(&bundle).map(|it| &it.instances);
    let running = executions.into_iter().flatten();
    let running = running.filter(|(_, it)| query.previous && it.state.takes_room());
    let request = LogRequest {
        bundle,
        instance: query.instance,
        except: running.map(|(instance, _)| *instance).collect(),
        since: query.since,
        stream: query.stream,
        grep: query.grep,
        level: query.level,
        part: match query.tail {
            _ if query.job && query.follow => LogPart::After(LogPositions::new()),
            Some(tail @ 1..=LogQuery::TAIL_MAX) => LogPart::Newest(tail as usize),
            Some(_) => {
                let text = format!("tail is a number from 1 to {}", LogQuery::TAIL_MAX);
                return Err(ApiError::malformed(text));
            }
            None => LogPart::Newest(count(query.count, "lines", &bundle.to_string())?),
        },
    };
    let mut reader = LogReader::new(&app, request);
    if !query.follow {
        let read = reader.read().await?;
        let mut headers = silent_nodes(&read.view, &read.answers);
        if read.has_gap() {
            headers.insert(CUT_HEADER, HeaderValue::from_static("true"));
        }
        return Ok((headers, List(read.lines)).into_response());
    }
    let follower = Follower {
        reader,
        pause: read_interval(),
        is_job: query.job,
        has_ended: false,
        has_more: false,
        quiet: 0,
        _slot: app.feed.reserve_stream()?,
    };
    Ok(event_stream(stream::unfold(follower, |mut follower| async move {
        follower.next().await.map(|text| (text, follower))
    })))
}

/// Reads the newest lines of a bundle from all nodes, and after that only new ones.
struct LogReader {
    app: App,
    request: LogRequest,
    /// How far the logs of each node were read.
    positions: SortedMap<NodeKey, LogPositions>,
    /// When the first lines were read.
    begun_at: Option<Timestamp>,
}

struct Read {
    view: Arc<View>,
    lines: Vec<LogLine>,
    /// The pages, without their lines.
    answers: Answers<LogPage>,
}

impl Read {
    fn pages(&self) -> impl Iterator<Item = &LogPage> {
        self.answers.iter().flat_map(|(_, answer)| answer)
    }

    fn has_gap(&self) -> bool {
        self.pages().any(|page| page.has_gap)
    }
}

impl LogReader {
    fn new(app: &App, request: LogRequest) -> LogReader {
        LogReader { app: app.clone(), request, positions: SortedMap::new(), begun_at: None }
    }

    async fn read(&mut self) -> Result<Read, ApiError> {
        let view = self.app.view().await?;
        let bundle = view.bundles.get(&self.request.bundle);
        let runs = |node: &NodeKey| {
            bundle.is_some_and(|it| it.instances.values().any(|it| it.node == *node))
        };
        let mut nodes = reachable(&view, |key, member| {
            *key == view.node || member.duty.is_none_or(Duty::runs_instances)
        });
        nodes.sort_by_key(|node| !runs(node));
        let ask = |node| self.app.call(node, ReadLogs(self.request_to(&node)));
        let mut answers = ask_nodes(nodes, ask).await;
        if answers.iter().all(|(_, answer)| answer.is_err()) {
            let error = answers.into_iter().find_map(|(_, answer)| answer.err());
            let error = error.unwrap_or(SourceError::Absent);
            return Err(ApiError::unreadable("the log", &error));
        }
        let mut lines = Vec::new();
        for (node, answer) in &mut answers {
            let Ok(page) = answer else { continue };
            let host = host_of(&view, *node);
            for mut line in std::mem::take(&mut page.lines) {
                line.host.clone_from(&host);
                lines.push(line);
            }
            self.positions.insert(*node, std::mem::take(&mut page.positions));
        }
        // Lines of one instance stay in the order in which it wrote them.
        lines.sort_by(|a: &LogLine, b| {
            (a.timestamp, &a.host, &a.instance).cmp(&(b.timestamp, &b.host, &b.instance))
        });
        if let (None, LogPart::Newest(count)) = (self.begun_at, &self.request.part) {
            lines.drain(..lines.len().saturating_sub(*count));
            self.begun_at = Some(Timestamp(wall()));
        }
        Ok(Read { view, lines, answers })
    }

    fn request_to(&self, node: &NodeKey) -> LogRequest {
        let mut request = self.request.clone();
        if let Some(positions) = self.positions.get(node) {
            request.part = LogPart::After(positions.clone());
        } else if let Some(begun_at) = self.begun_at {
            // The node did not answer at first, or has joined since.
            request.part = LogPart::After(LogPositions::new());
            request.since = request.since.max(Some(begun_at));
        }
        request
    }
}

const READ_EVERY: Duration = Duration::from_millis(500);
/// Readings without a new line before a heartbeat.
const QUIET_MAX: u32 = 2;

fn read_interval() -> Interval {
    let mut interval = tokio::time::interval(READ_EVERY);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

struct Follower {
    reader: LogReader,
    pause: Interval,
    is_job: bool,
    has_ended: bool,
    /// A node has more lines than it sent.
    has_more: bool,
    quiet: u32,
    _slot: OwnedSemaphorePermit,
}

impl Follower {
    /// The next frames; nothing when the daemon stops, or after the end of a job.
    async fn next(&mut self) -> Option<String> {
        while !self.has_ended {
            let app = self.reader.app.clone();
            tokio::select! {
                _ = self.pause.tick(), if !self.has_more => {}
                () = app.feed.stopped() => return None,
                () = std::future::ready(()), if self.has_more => {}
            }
            self.quiet += 1;
            let mut text = String::new();
            match self.reader.read().await {
                Ok(read) => {
                    self.has_more = read.pages().any(|page| page.has_more);
                    if read.has_gap() {
                        text += &Frame::event("lagged", "").text();
                    }
                    let lines = read.lines.iter();
                    lines.for_each(|line| text += &json_frame("line", line).text());
                    // The view is older than the pages, so they have the last lines.
                    let bundle = read.view.bundles.get(&self.reader.request.bundle);
                    let is_read = !self.has_more && read.answers.iter().all(|(_, it)| it.is_ok());
                    if self.is_job && is_read && bundle.is_none_or(|it| is_finished(it)) {
                        self.has_ended = true;
                        let dropped: u64 = read.pages().map(|page| page.dropped_bytes).sum();
                        text += &json_frame("end", &dropped).text();
                    }
                }
                Err(error) if error.code == STOPPING => return None,
                // The next time a node may answer.
                Err(error) => tracing::debug!(error = error.text, "the log cannot be followed now"),
            }
            if text.is_empty() && self.quiet >= QUIET_MAX {
                text = Frame::HEARTBEAT.to_owned();
            }
            if !text.is_empty() {
                self.quiet = 0;
                return Some(text);
            }
        }
        None
    }
}

/// Whether all instances have ended, and no others will start.
fn is_finished(bundle: &BundleView) -> bool {
    bundle.desired.is_some_and(|desired| bundle.completed >= desired.scale)
}

/// Releases of a project whose logs are read at the same time.
const PARALLEL_READS_MAX: usize = 16;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ProjectLogQuery {
    /// Only lines of this service
    service: Option<String>,
    /// Only lines that match this regular expression
    grep: Option<String>,
    /// Only lines with at least this level: `debug`, `info`, `warn` or `error`
    #[param(value_type = Option<String>)]
    level: Option<LogLevel>,
}

#[derive(Serialize, ToSchema)]
struct ServiceLogLine {
    service: String,
    line: LogLine,
}

/// One stream for all services, because a browser has only six connections to a node.
async fn follow_project(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ProjectLogQuery>,
) -> Result<Response, ApiError> {
    let project = projects::routes::find(&*app.view().await?, &caller, &name)?;
    query.grep.as_deref().map(str::parse::<LogPattern>).transpose().map_err(ApiError::malformed)?;
    let follower = ProjectFollower {
        _slot: app.feed.reserve_stream()?,
        app,
        caller,
        project,
        query,
        readers: SortedMap::new(),
        ended: SortedSet::new(),
        pause: read_interval(),
    };
    Ok(event_stream(stream::unfold(follower, |mut follower| async move {
        follower.next().await.map(|text| (text, follower))
    })))
}

struct ProjectFollower {
    app: App,
    caller: Caller,
    project: SystemName,
    query: ProjectLogQuery,
    /// With the name of the service.
    readers: SortedMap<BundleId, (String, LogReader)>,
    /// Releases without instances whose last lines were read. Most releases of a project are old.
    ended: SortedSet<BundleId>,
    pause: Interval,
    _slot: OwnedSemaphorePermit,
}

impl ProjectFollower {
    /// The next frames; nothing when the daemon stops.
    async fn next(&mut self) -> Option<String> {
        tokio::select! {
            _ = self.pause.tick() => {}
            () = self.app.feed.stopped() => return None,
        }
        let view = self.app.node.latest_view();
        self.update_readers(&view);
        let readers = self.readers.iter_mut().filter(|(id, _)| !self.ended.contains(id));
        let mut readers: Vec<_> = readers.map(|(_, it)| it).collect();
        let (mut text, mut lines) = (String::new(), Vec::new());
        for readers in readers.chunks_mut(PARALLEL_READS_MAX) {
            let mut reads = Vec::new();
            for (_, reader) in readers.iter_mut() {
                reads.push(reader.read());
            }
            let reads = join_all(reads).await;
            for ((service, reader), read) in readers.iter().zip(reads) {
                let read = match read {
                    Ok(read) => read,
                    Err(error) if error.code == STOPPING => return None,
                    // The next time a node may answer.
                    Err(error) => {
                        tracing::debug!(error = error.text, "the log cannot be followed now");
                        continue;
                    }
                };
                if read.has_gap() {
                    text += &Frame::event("lagged", "").text();
                }
                if read.pages().any(|page| page.has_more) {
                    self.pause.reset_immediately();
                } else if is_stopped(&view.bundles[&reader.request.bundle]) {
                    self.ended.insert(reader.request.bundle);
                }
                let named = |line| ServiceLogLine { service: service.clone(), line };
                lines.extend(read.lines.into_iter().map(named));
            }
        }
        lines.sort_by_key(|it| it.line.timestamp);
        lines.iter().for_each(|line| text += &json_frame("line", line).text());
        Some(if text.is_empty() { Frame::HEARTBEAT.to_owned() } else { text })
    }

    fn update_readers(&mut self, view: &View) {
        let mut known = std::mem::take(&mut self.readers);
        let services = view.releases_by_service(&self.project).into_iter();
        let is_chosen = |name: &String| self.query.service.as_ref().is_none_or(|it| it == name);
        for (service, releases) in services.filter(|(name, _)| is_chosen(name)) {
            for bundle in
                releases.into_iter().filter(|it| self.caller.sees_bundle(&view.bundles[it]))
            {
                let reader = known.remove(&bundle).unwrap_or_else(|| {
                    let request = LogRequest {
                        grep: self.query.grep.clone(),
                        level: self.query.level,
                        ..newest_request(bundle, COUNT_MAX as usize)
                    };
                    (service.clone(), LogReader::new(&self.app, request))
                });
                self.readers.insert(bundle, reader);
            }
        }
        self.ended.retain(|it| view.bundles.get(it).is_some_and(|it| is_stopped(it)));
    }
}

fn is_stopped(bundle: &BundleView) -> bool {
    bundle.scale() == 0 && bundle.instances.is_empty()
}

/// Asks a node for a page of its logs.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReadLogs(LogRequest);

impl PeerRequest for ReadLogs {
    const NAME: &'static str = "logs";
    type Response = LogPage;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let runs = app.runtime.runs().to_owned();
        Ok(spawn_blocking(move || read_logs(&runs, &self.0)).await??)
    }
}
