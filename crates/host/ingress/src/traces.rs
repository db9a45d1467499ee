//! Traces of requests, as in W3C Trace Context: a span for the request, and one for each instance that
//! is tried. Without a log target for traces, the header `traceparent` passes unchanged.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use crate::head::Head;

const TRACEPARENT: &str = "traceparent";

/// Spans that a slow target may be behind. It loses older ones.
const SPANS_MAX: usize = 4096;
const PATH_BYTES_MAX: usize = 200;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TraceSpan {
    pub trace: u128,
    pub id: u64,
    pub parent: Option<u64>,
    pub kind: SpanKind,
    pub name: String,
    /// Empty for a request without a route.
    pub bundle: String,
    pub start: SystemTime,
    pub end: SystemTime,
    pub is_error: bool,
    /// With the names of OpenTelemetry's conventions.
    pub attributes: Vec<(Cow<'static, str>, serde_json::Value)>,
}

/// With the numbers of OTLP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

/// Hands finished spans to all log targets that want them.
#[derive(Debug)]
pub struct Tracer {
    spans: broadcast::Sender<Arc<TraceSpan>>,
}

impl Default for Tracer {
    fn default() -> Tracer {
        Tracer { spans: broadcast::Sender::new(SPANS_MAX) }
    }
}

impl Tracer {
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<TraceSpan>> {
        self.spans.subscribe()
    }

    pub fn record(&self, span: TraceSpan) {
        // It fails when no target wants spans.
        let _ = self.spans.send(Arc::new(span));
    }

    /// `percent` is the share of new traces that is recorded. A caller decides for its own.
    pub(crate) fn begin(&self, request: &Head, percent: u8) -> Box<RequestTrace<'_>> {
        let (trace, parent, is_sampled) = match request.get(TRACEPARENT).and_then(parse) {
            Some((trace, parent, is_sampled)) => (trace, Some(parent), is_sampled),
            None => (rand::random_range(1..=u128::MAX), None, rand::random_range(0..100) < percent),
        };
        let (method, path) = (request.method(), request.path());
        let path = &path[..path.floor_char_boundary(PATH_BYTES_MAX)];
        let span = TraceSpan {
            trace,
            id: new_id(),
            parent,
            kind: SpanKind::Server,
            name: method.to_owned(),
            bundle: String::new(),
            start: SystemTime::now(),
            end: SystemTime::UNIX_EPOCH,
            is_error: false,
            attributes: vec![
                ("http.request.method".into(), method.into()),
                ("url.path".into(), path.into()),
            ],
        };
        Box::new(RequestTrace { tracer: self, is_sampled, span, attempt: None, attempts: 0 })
    }
}

pub(crate) struct RequestTrace<'t> {
    tracer: &'t Tracer,
    is_sampled: bool,
    span: TraceSpan,
    attempt: Option<TraceSpan>,
    attempts: u32,
}

impl RequestTrace<'_> {
    pub(crate) fn route_to(&mut self, bundle: &str) {
        self.span.name = format!("{} {bundle}", self.span.name);
        bundle.clone_into(&mut self.span.bundle);
    }

    /// The attempt before has failed, if there was one.
    pub(crate) fn try_instance(&mut self, address: SocketAddr, request: &mut Head) {
        if let Some(failed) = self.attempt.take() {
            self.finish(failed, None);
        }
        let mut attempt = TraceSpan {
            id: new_id(),
            parent: Some(self.span.id),
            kind: SpanKind::Client,
            start: SystemTime::now(),
            ..self.span.clone()
        };
        attempt.attributes.extend([
            ("server.address".into(), address.ip().to_string().into()),
            ("server.port".into(), address.port().into()),
        ]);
        attempt.attributes.extend(
            (self.attempts > 0).then(|| ("http.request.resend_count".into(), self.attempts.into())),
        );
        let header = format!(
            "00-{:032x}-{:016x}-{:02x}",
            attempt.trace,
            attempt.id,
            u8::from(self.is_sampled)
        );
        request.set(TRACEPARENT, &header);
        (self.attempt, self.attempts) = (Some(attempt), self.attempts + 1);
    }

    pub(crate) fn end(mut self, status: u16) {
        for span in self.attempt.take().into_iter().chain([self.span.clone()]) {
            self.finish(span, Some(status));
        }
    }

    fn finish(&self, mut span: TraceSpan, status: Option<u16>) {
        if self.is_sampled {
            (span.end, span.is_error) = (SystemTime::now(), status.is_none_or(|it| it >= 500));
            span.attributes
                .extend(status.map(|it| ("http.response.status_code".into(), it.into())));
            self.tracer.record(span);
        }
    }
}

fn new_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// The trace, the span of the caller, and whether the caller records them.
pub(crate) fn parse(header: &str) -> Option<(u128, u64, bool)> {
    let mut parts = header.split('-');
    let mut number = |digits| {
        let is_hex = |it: &&str| {
            it.len() == digits && it.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        u128::from_str_radix(parts.next().filter(is_hex)?, 16).ok()
    };
    let (version, trace, parent, flags) = (number(2)?, number(32)?, number(16)?, number(2)?);
    // Later versions may add fields.
    let is_valid =
        version != 0xff && trace != 0 && parent != 0 && (version > 0 || parts.next().is_none());
    is_valid.then_some((trace, parent as u64, flags & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "00-0000000000000000000000000000000a-000000000000000b-01";

    #[test]
    fn only_a_valid_header_is_continued() {
        assert_eq!(parse(HEADER), Some((10, 11, true)));
        for (old, new) in [("a", "0"), ("b", "B"), ("-01", "-1"), ("-01", "-01-00")] {
            assert_eq!(parse(&HEADER.replace(old, new)), None, "{new}");
        }
    }

    #[test]
    fn a_retry_is_a_span_of_its_own() {
        let (tracer, mut request) = (Tracer::default(), Head::default());
        request.add(TRACEPARENT, HEADER.as_bytes());
        let (mut spans, mut trace) = (tracer.subscribe(), tracer.begin(&request, 0));
        for port in [1, 2] {
            trace.try_instance(([10, 0, 0, 1], port).into(), &mut request);
        }
        trace.end(200);
        let [first, second, whole] = [(); 3].map(|()| spans.try_recv().unwrap());
        assert_eq!([first.is_error, second.is_error, whole.is_error], [true, false, false]);
        assert_eq!(
            [first.parent, second.parent, whole.parent],
            [Some(whole.id), Some(whole.id), Some(11)]
        );
        assert_eq!(request.get(TRACEPARENT).and_then(parse), Some((10, second.id, true)));

        tracer.begin(&Head::default(), 0).end(200);
        assert!(spans.try_recv().is_err());
    }
}
