//! What the instances of a bundle write, on all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Response};
use conduct_api::{
    Frame, LogLine, LogPage, LogPart, LogPattern, LogPositions, LogQuery, LogRequest, Timestamp,
    paths,
};
use conduct_model::{BundleId, NodeKey};
use conduct_net::Sender;
use conduct_node::{BundleView, Duty, View};
use conduct_runtime::read_logs;
use futures_util::stream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::{Interval, MissedTickBehavior};

use crate::base::app::{App, host_of};
use crate::base::caller::{Caller, Role};
use crate::base::clock::wall;
use crate::base::error::{ApiError, STOPPING, SourceError};
use crate::base::feed::{event_stream, json_frame};
use crate::base::openapi::List;
use crate::base::peer_access::Need;
use crate::base::peers::{Answers, PeerRequest, ask_nodes, reachable, silent_nodes};
use crate::base::route::{Route, count};

pub(crate) fn routes() -> Vec<Route> {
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
    ]
}

/// The newest lines of a bundle on all nodes.
pub(crate) async fn newest_lines(
    app: &App,
    bundle: BundleId,
    count: usize,
) -> Result<Vec<LogLine>, ApiError> {
    let request = LogRequest {
        bundle,
        instance: None,
        except: Vec::new(),
        since: None,
        stream: None,
        grep: None,
        level: None,
        part: LogPart::Newest(count),
    };
    Ok(LogReader { app: app.clone(), request, positions: BTreeMap::new(), begun_at: None }
        .read()
        .await?
        .lines)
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
        part: match query.job && query.follow {
            true => LogPart::After(LogPositions::new()),
            false => LogPart::Newest(count(query.count, "lines", &bundle.to_string())?),
        },
    };
    let mut reader =
        LogReader { app: app.clone(), request, positions: BTreeMap::new(), begun_at: None };
    if !query.follow {
        let read = reader.read().await?;
        return Ok((silent_nodes(&read.view, &read.answers), List(read.lines)).into_response());
    }
    let mut pause = tokio::time::interval(READ_EVERY);
    pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let follower = Follower {
        reader,
        pause,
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
    positions: BTreeMap<NodeKey, LogPositions>,
    /// When the first lines were read.
    begun_at: Option<Timestamp>,
}

struct Read {
    view: Arc<View>,
    lines: Vec<LogLine>,
    /// The pages, without their lines.
    answers: Answers<LogPage>,
}

impl LogReader {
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
        let ask = |node| self.app.call(node, self.request_to(&node));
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
                    let pages = || read.answers.iter().flat_map(|(_, answer)| answer);
                    self.has_more = pages().any(|page| page.has_more);
                    if pages().any(|page| page.has_gap) {
                        text += &Frame::event("lagged", "").text();
                    }
                    let lines = read.lines.iter();
                    lines.for_each(|line| text += &json_frame("line", line).text());
                    // The view is older than the pages, so they have the last lines.
                    let bundle = read.view.bundles.get(&self.reader.request.bundle);
                    let is_read = !self.has_more && read.answers.iter().all(|(_, it)| it.is_ok());
                    if self.is_job && is_read && bundle.is_none_or(is_finished) {
                        self.has_ended = true;
                        text += &Frame::event("end", "").text();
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

impl PeerRequest for LogRequest {
    const NAME: &'static str = "logs";
    type Response = LogPage;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let runs = app.runtime.runs().to_owned();
        Ok(spawn_blocking(move || read_logs(&runs, &self)).await??)
    }
}
