//! Properties of HTTP/1 that hold for any input, used by fuzz targets.

use std::io::Cursor;
use std::time::Duration;

use crate::content::{Pump, Sink, Source};
use crate::head::{Head, Length};
use crate::options::credentials;
use crate::stream::Connection;
use crate::traces;

/// An instance must find the same request, with the same length, as the ingress.
pub async fn request(bytes: &[u8]) {
    let (mut head, mut again, mut sent) = (Head::default(), Head::default(), Vec::new());
    let Ok(Some(head_bytes)) = head.parse_request(bytes) else { return };
    let _ = (head.cookie("a"), head.header_map(bytes::Bytes::copy_from_slice), credentials(&head));
    let _ = head.get("traceparent").and_then(traces::parse);
    head.write_request((head.path(), head.authority()), &mut sent);
    // The added host can be one field too many.
    if let Ok(used) = again.parse_request(&sent) {
        assert_eq!((used, again.length), (Some(sent.len()), head.length));
        assert_eq!((again.method(), again.path()), (head.method(), head.path()));
    }
    content(&bytes[head_bytes..], head.length, true).await;
}

/// A caller must find the same response, with the same length, as the ingress.
pub async fn response(bytes: &[u8]) {
    let (mut head, mut again, mut sent) = (Head::default(), Head::default(), Vec::new());
    let Ok(Some(head_bytes)) = head.parse_response(bytes, "GET") else { return };
    head.write_response(head.length, None, &mut sent);
    if let Ok(used) = again.parse_response(&sent, "GET") {
        assert_eq!(used, Some(sent.len()));
        assert_eq!((again.status, again.length), (head.status, head.length));
    }
    content(&bytes[head_bytes..], head.length, false).await;
}

async fn content(bytes: &[u8], length: Length, is_request: bool) {
    // Memory never stalls.
    const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
    let stream = tokio::io::join(Cursor::new(bytes.to_vec()), tokio::io::sink());
    let mut connection = Connection::new(Box::new(stream));
    let mut source = Source::http1(&mut connection.reader, length, is_request);
    let mut pump = Pump::new(IDLE_TIME_MAX);
    let passed = pump.run(&mut source, &mut Sink::Closed).await;
    assert!(pump.bytes <= bytes.len() as u64);
    if let (Ok(()), Length::Exact(expected)) = (passed, length) {
        assert_eq!(pump.bytes, expected);
    }
}
