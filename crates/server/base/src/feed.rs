//! Recent changes in one order, and event streams that report them.
//!
//! All streams read from one log, and each remembers only how far it has read. So a client that
//! reads slowly costs no more than its connection. When it is further behind than the log reaches,
//! it gets the event `lagged`, and the stream ends.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use conduct_api::{Frame, ServiceHost, UniqueAddress};
use conduct_model::{BundleId, SortedSet};
use conduct_node::{Event, View};
use futures_util::stream::{self, Stream, StreamExt as _};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::error::ApiError;
use crate::node::random_id;
use crate::per_bundle::{PerBundle, Replaced};

/// Changes from which a client can continue.
const CHANGES_MAX: usize = 4096;
/// Event streams at a time, on all ports.
const STREAMS_MAX: usize = 8192;
/// What is prepared for one stream at a time.
const CHUNK_BYTES_MAX: usize = 32 * 1024;
const CHUNK_CHANGES_MAX: usize = 256;
/// Old clients count heartbeats and read the state again after every third.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Debug)]
pub enum Change {
    Event(Arc<Event>),
    /// `hasError` of a bundle has become true.
    ErrorRaised(BundleId),
    ErrorCleared(BundleId),
    AgentAdded(UniqueAddress),
    AgentRemoved(UniqueAddress),
    /// An instance of the service is ready.
    HostAdded(String, ServiceHost),
    HostRemoved(String, ServiceHost),
    /// The version of the routes for proxies.
    Routing(u64),
    /// Events came so fast that some are missing.
    Gap,
}

#[derive(Debug)]
pub struct Feed {
    /// Another one after each start and on each node, so that their event ids differ.
    run: u32,
    log: Mutex<Log>,
    /// Sequence number of the next change.
    next: watch::Sender<u64>,
    slots: Arc<Semaphore>,
    shutdown: CancellationToken,
}

#[derive(Debug, Default)]
struct Log {
    changes: VecDeque<Arc<Change>>,
    /// Sequence number of the next change.
    next: u64,
}

impl Feed {
    pub fn new(shutdown: CancellationToken) -> Feed {
        Feed {
            run: random_id().as_u128() as u32,
            log: Mutex::default(),
            next: watch::Sender::new(0),
            slots: Arc::new(Semaphore::new(STREAMS_MAX)),
            shutdown,
        }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn push(&self, change: Change) {
        let mut log = self.log();
        log.changes.push_back(Arc::new(change));
        if log.changes.len() > CHANGES_MAX {
            log.changes.pop_front();
        }
        log.next += 1;
        self.next.send_replace(log.next);
    }

    pub fn open_streams(&self) -> usize {
        STREAMS_MAX - self.slots.available_permits()
    }

    /// Reserves an event stream. It is free again when the result is dropped.
    pub fn reserve_stream(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let text = format!("{STREAMS_MAX} event streams are open, which is the most");
        slot.map_err(|_| ApiError::too_many("streams-busy", text))
    }

    pub async fn stopped(&self) {
        self.shutdown.cancelled().await;
    }

    /// Answers with a stream of what `render` makes of each change from now on, or after the one
    /// that `Last-Event-ID` names.
    pub fn follow(
        self: &Arc<Self>,
        headers: &HeaderMap,
        render: impl Fn(&Change) -> Vec<Frame> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let slot = self.reserve_stream()?;
        let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
        let position = match last.filter(|id| !id.is_empty()) {
            Some(id) => self.position_after(id).map_or(Position::Lost, Position::At),
            None => Position::At(self.log().next),
        };
        let mut heartbeat = tokio::time::interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        heartbeat.reset();
        let follower = Follower {
            feed: Arc::clone(self),
            newest: self.next.subscribe(),
            position,
            render,
            heartbeat,
            _slot: slot,
        };
        Ok(event_stream(stream::unfold(follower, |mut follower| async move {
            follower.next().await.map(|text| (text, follower))
        })))
    }

    fn id(&self, sequence: u64) -> String {
        format!("{:08x}-{sequence}", self.run)
    }

    /// The sequence number after the change with this id. Nothing when the id is of another feed, or
    /// when changes after it are not in the log any more.
    fn position_after(&self, id: &str) -> Option<u64> {
        let (_, sequence) = id.rsplit_once('-')?;
        let sequence: u64 = sequence.parse().ok()?;
        let next = sequence.checked_add(1)?;
        let log = self.log();
        let is_known = (log.first()..=log.next).contains(&next);
        (is_known && id == self.id(sequence)).then_some(next)
    }
}

impl Log {
    /// Sequence number of the oldest change.
    fn first(&self) -> u64 {
        self.next - self.changes.len() as u64
    }
}

#[derive(Clone, Copy)]
enum Position {
    /// Before the change with this sequence number.
    At(u64),
    /// Some changes are not in the log any more.
    Lost,
    /// The client knows it.
    End,
}

struct Follower<R> {
    feed: Arc<Feed>,
    newest: watch::Receiver<u64>,
    position: Position,
    render: R,
    heartbeat: Interval,
    _slot: OwnedSemaphorePermit,
}

impl<R: Fn(&Change) -> Vec<Frame>> Follower<R> {
    /// The next frames; nothing at the end of the stream.
    async fn next(&mut self) -> Option<String> {
        loop {
            match self.position {
                Position::End => return None,
                Position::Lost => {
                    self.position = Position::End;
                    return Some(Frame::event("lagged", "").text());
                }
                Position::At(from) => {
                    let text = self.read(from);
                    if !text.is_empty() {
                        return Some(text);
                    }
                    if !matches!(self.position, Position::At(_)) {
                        continue;
                    }
                }
            }
            tokio::select! {
                biased;
                () = self.feed.stopped() => return None,
                changed = self.newest.changed() => changed.ok()?,
                _ = self.heartbeat.tick() => return Some(Frame::HEARTBEAT.to_owned()),
            }
        }
    }

    fn read(&mut self, mut from: u64) -> String {
        let mut text = String::new();
        self.newest.mark_unchanged();
        loop {
            let changes: Vec<Arc<Change>> = {
                let log = self.feed.log();
                let Some(skip) = from.checked_sub(log.first()) else {
                    self.position = Position::Lost;
                    return text;
                };
                let unread = log.changes.iter().skip(skip as usize);
                unread.take(CHUNK_CHANGES_MAX).cloned().collect()
            };
            for change in &changes {
                if **change == Change::Gap {
                    self.position = Position::Lost;
                    return text;
                }
                let mut frames = (self.render)(change);
                // A client that has seen only some of the frames gets all of them again.
                if let Some(last) = frames.last_mut() {
                    last.id = Some(self.feed.id(from));
                }
                frames.iter().for_each(|frame| text += &frame.text());
                from += 1;
                self.position = Position::At(from);
                if text.len() >= CHUNK_BYTES_MAX {
                    return text;
                }
            }
            if changes.len() < CHUNK_CHANGES_MAX {
                return text;
            }
        }
    }
}

/// A frame whose data is JSON.
pub fn json_frame(event: &str, data: &impl Serialize) -> Frame {
    Frame::event(event, serde_json::to_string(data).expect("it is plain data"))
}

/// A response of frames. The first of them comes at once and says when to reconnect after a failure.
pub fn event_stream(frames: impl Stream<Item = String> + Send + 'static) -> Response {
    // Clients wait for different times, so that they do not all come back at once.
    let retry =
        Frame { retry: Some(500 + (random_id().as_u128() % 1500) as u32), ..Frame::default() };
    let frames = stream::iter([retry.text()]).chain(frames);
    let body = Body::from_stream(frames.map(|text| Ok::<_, Infallible>(Bytes::from(text))));
    let headers = [
        // Old clients do not accept this type with a character set.
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, body).into_response()
}

/// Returns what has changed since the view that it was given before, and is no event of the node.
pub type FindChanges = Box<dyn FnMut(&Arc<View>) -> Vec<Change> + Send>;

/// What was removed from a set, and then what was added.
pub fn differences<T: Clone + Ord>(
    (before, now): (&SortedSet<T>, &SortedSet<T>),
    added: fn(T) -> Change,
    removed: fn(T) -> Change,
) -> Vec<Change> {
    let all_removed = before.difference(now).cloned().map(removed);
    all_removed.chain(now.difference(before).cloned().map(added)).collect()
}

/// Finds what was added to the `items` of bundles, and what was removed.
pub fn compare_bundles<T: Clone + Ord + Send + 'static>(
    items: fn(&View, BundleId) -> Vec<T>,
    added: fn(T) -> Change,
    removed: fn(T) -> Change,
) -> FindChanges {
    let mut known = PerBundle::new(items);
    Box::new(move |view| {
        let Replaced { before, now } = known.follow(view);
        differences((&SortedSet::from_iter(before), &SortedSet::from_iter(now)), added, removed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(changes: u64) -> Arc<Feed> {
        let feed = Feed::new(CancellationToken::new());
        (0..changes).for_each(|number| feed.push(Change::Routing(number)));
        Arc::new(feed)
    }

    async fn body(feed: &Arc<Feed>, last: &str, chunks: usize) -> String {
        let headers =
            HeaderMap::from_iter([("last-event-id".parse().unwrap(), last.parse().unwrap())]);
        let response = feed.follow(&headers, |change| match change {
            Change::Routing(version) => vec![Frame::event("x", version.to_string())],
            _ => Vec::new(),
        });
        let body = response.unwrap().into_body().into_data_stream();
        let chunks: Vec<_> = body.skip(1).take(chunks).collect().await;
        let chunks = chunks.into_iter().map(|it| String::from_utf8(it.unwrap().into()).unwrap());
        chunks.collect()
    }

    #[tokio::test]
    async fn a_client_continues_after_the_last_event_that_it_has_seen() {
        let feed = filled(10);
        let id = |sequence| feed.id(sequence);
        let expected =
            format!("data:8\nevent:x\nid:{}\n\ndata:9\nevent:x\nid:{}\n\n", id(8), id(9));
        assert_eq!(body(&feed, &id(7), 1).await, expected);
    }

    #[tokio::test]
    async fn a_client_that_missed_something_is_told_and_left() {
        let feed = filled(CHANGES_MAX as u64 + 10);
        let other = filled(CHANGES_MAX as u64 + 10);
        for id in [feed.id(3), other.id(20), feed.id(99_999), feed.id(u64::MAX), "x".to_owned()] {
            // It ends after one chunk, although more are read here.
            assert_eq!(body(&feed, &id, 9).await, "data:\nevent:lagged\n\n", "{id}");
        }
    }
}
