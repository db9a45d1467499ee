//! Properties of the daemon's parsers that hold for any input, used by fuzz targets.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use conduct_access::claims::Grant;
use conduct_io::listener::dns::Transport;
use conduct_model::Wall;
use conduct_node::View;
use conduct_storage::images::registry::is_its_path;
use conduct_traffic::services::locator::{Locator, Lookup};
use conduct_workloads::automation::schedules::Times;
use conduct_workloads::bundles::multipart::{Form, PartHead};

/// The parts of a form must not depend on the pieces in which it arrives.
pub async fn multipart(content_type: &str, body: &[u8]) {
    const PIECE_BYTES: usize = 7;
    let whole = read_form(content_type, body, usize::MAX).await;
    // The limits for heads apply only while the rest is missing, so one of the two can fail alone.
    if let Some((whole, cut)) = whole.zip(read_form(content_type, body, PIECE_BYTES).await) {
        assert_eq!(whole, cut);
    }
}

async fn read_form(
    content_type: &str,
    body: &[u8],
    piece_bytes: usize,
) -> Option<Vec<(PartHead, Vec<u8>)>> {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_str(content_type).ok()?);
    let pieces: Vec<std::io::Result<Vec<u8>>> =
        body.chunks(piece_bytes).map(|it| Ok(it.to_vec())).collect();
    let body = Body::from_stream(futures_util::stream::iter(pieces));
    let (mut form, mut parts) = (Form::new(&headers, body, u64::MAX).ok()?, Vec::new());
    while let Some(head) = form.next_part().await.ok()? {
        let mut content = Vec::new();
        while let Some(bytes) = form.bytes().await.ok()? {
            content.extend_from_slice(&bytes);
        }
        parts.push((head, content));
    }
    Some(parts)
}

/// Reads a message as a query to this node, and as the answer of another server.
pub async fn dns(view: &Arc<View>, message: &[u8]) {
    let _ = conduct_traffic::services::external::parse(message);
    let locator = Locator::default();
    let response =
        conduct_traffic::services::dns::answer(&locator, view, message, Transport::Udp).await;
    assert!(response.is_none_or(|it| it[..2] == message[..2]), "a response has another id");
}

/// Reads a text as a path of the registry and of the locator, and as the scope of a token.
pub fn path_or_scope(text: &str) {
    let _ = (is_its_path(text), Lookup::parse(text), Grant::parse(text));
}

/// The latest time of a schedule must not be after the present, and the next one not before it.
pub fn schedule(cron: &str, time_zone: &str) {
    let Ok(times) = Times::parse(cron, time_zone) else { return };
    let now = Wall::from_millis(1_790_000_000_000);
    assert!(times.latest(now).is_none_or(|it| it <= now));
    assert!(times.next(now).is_none_or(|it| it > now));
}
