//! Event streams, and waiting for a change with their help.

use std::collections::VecDeque;
use std::time::Duration;

use conduct_api::{Bundle, Frame, FrameReader};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::{Answer, Client, Request};
use crate::error::ClientError;

const EVENT_STREAM: &str = "text/event-stream";

#[derive(Debug)]
pub struct EventStream {
    answer: Answer,
    reader: FrameReader,
    frames: VecDeque<Frame>,
    last_id: Option<String>,
}

impl Client {
    /// Opens a stream that continues after the event with the id `last`.
    pub(crate) async fn stream(
        &self,
        request: Request,
        last: Option<&str>,
    ) -> Result<EventStream, ClientError> {
        let mut request =
            request.header("Accept", EVENT_STREAM).header("Cache-Control", "no-cache");
        if let Some(last) = last {
            request = request.header("Last-Event-ID", last);
        }
        let answer = self.send(&request).await?;
        let found = answer.content_type();
        if found != EVENT_STREAM {
            return Err(ClientError::ContentType {
                url: answer.url,
                expected: EVENT_STREAM,
                found,
            });
        }
        Ok(EventStream {
            answer,
            reader: FrameReader::default(),
            frames: VecDeque::new(),
            last_id: None,
        })
    }
}

impl EventStream {
    /// The next event that is no heartbeat; `None` when the stream has ended. When this future is
    /// dropped, no event is lost.
    pub async fn next(&mut self) -> Result<Option<Frame>, ClientError> {
        loop {
            while let Some(frame) = self.frames.pop_front() {
                if let Some(id) = &frame.id {
                    self.last_id = Some(id.clone());
                }
                if frame.event.is_some() {
                    return Ok(Some(frame));
                }
            }
            let Some(piece) = self.answer.piece(self.answer.limits.stream).await? else {
                return Ok(None);
            };
            let mut frames = Vec::new();
            self.reader.push(&piece, &mut frames);
            self.frames.extend(frames);
        }
    }

    /// The id of the last event, to continue after it.
    pub fn last_id(&self) -> Option<&str> {
        self.last_id.as_deref()
    }
}

/// With a stream, the list is still read every few seconds: a changed scale causes no event.
const READ_AGAIN: Duration = Duration::from_secs(3);
const READ_AGAIN_WITHOUT_STREAM: Duration = Duration::from_secs(1);
/// Events often come in groups. One reading after this pause sees all of them.
const PAUSE: Duration = Duration::from_millis(50);
/// One bundle costs little to read.
const PAUSE_FOR_ONE: Duration = Duration::from_millis(4);
/// A node that is being upgraded is away for a moment.
const OUTAGE_MAX: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_millis(250);

/// Reads the list of bundles again whenever it may have changed.
#[derive(Debug)]
pub struct Watch<'a> {
    client: &'a Client,
    /// The id of the only bundle that matters.
    only: Option<&'a str>,
    stream: Option<EventStream>,
    reopen_at: Instant,
    may_have_changed: bool,
    read_at: Option<Instant>,
    /// Of the last list.
    length: usize,
    failing_since: Option<Instant>,
}

impl Client {
    pub fn watch(&self) -> Watch<'_> {
        Watch {
            client: self,
            only: None,
            stream: None,
            reopen_at: Instant::now(),
            may_have_changed: true,
            read_at: None,
            length: 0,
            failing_since: None,
        }
    }
}

impl<'a> Watch<'a> {
    /// The lists may lack all other bundles.
    #[must_use]
    pub fn only(self, id: &'a str) -> Watch<'a> {
        Watch { only: Some(id), ..self }
    }

    /// The list of bundles as soon as it may have changed; `None` if that is not before `until`.
    pub async fn next(&mut self, until: Instant) -> Result<Option<Vec<Bundle>>, ClientError> {
        loop {
            // The stream is opened first, so that no change between the two is missed.
            if self.stream.is_none() && self.reopen_at <= Instant::now() {
                self.reopen_at = Instant::now() + READ_AGAIN_WITHOUT_STREAM;
                // Without a stream the list is read more often.
                if let Ok(stream) = self.client.bundle_changes().await {
                    self.stream = Some(stream);
                    self.may_have_changed = true;
                }
            }
            if !self.may_have_changed {
                if !self.wait(until).await {
                    return Ok(None);
                }
                continue;
            }
            if let Some(read_at) = self.read_at {
                let is_short = self.only.is_some() && self.length <= 1;
                let pause = if is_short { PAUSE_FOR_ONE } else { PAUSE };
                sleep_until((read_at + pause).min(until)).await;
            }
            if let Some(bundles) = self.read().await? {
                return Ok(Some(bundles));
            }
            let again = Instant::now() + RETRY;
            sleep_until(again.min(until)).await;
            if again >= until {
                return Ok(None);
            }
        }
    }

    /// `None` while a node that does not answer may come back.
    async fn read(&mut self) -> Result<Option<Vec<Bundle>>, ClientError> {
        let bundles = match self.only {
            Some(id) => self.client.bundles_with(id).await,
            None => self.client.known_bundles().await,
        };
        match bundles {
            Ok(bundles) => {
                self.length = bundles.len();
                self.may_have_changed = false;
                self.failing_since = None;
                self.read_at = Some(Instant::now());
                Ok(Some(bundles))
            }
            Err(error) if error.is_connection() => {
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                match since.elapsed() < OUTAGE_MAX {
                    true => Ok(None),
                    false => Err(error),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Waits until the list may have changed; returns whether that was before `until`.
    async fn wait(&mut self, until: Instant) -> bool {
        let read_at = self.read_at.unwrap_or_else(Instant::now);
        let due = match &mut self.stream {
            None => {
                let due = read_at + READ_AGAIN_WITHOUT_STREAM;
                sleep_until(due.min(until)).await;
                due
            }
            Some(stream) => {
                let due = read_at + READ_AGAIN;
                while let Ok(next) = timeout_at(due.min(until), stream.next()).await {
                    match next {
                        Ok(Some(event)) if self.only.is_some_and(|id| event.data != id) => continue,
                        Ok(Some(_)) => {}
                        Ok(None) | Err(_) => self.stream = None,
                    }
                    self.may_have_changed = true;
                    return true;
                }
                due
            }
        };
        self.may_have_changed = due <= until;
        self.may_have_changed
    }
}
