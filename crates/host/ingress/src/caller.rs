//! The connection of a caller, and the way back to it.

use std::future::{pending, poll_fn};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use conduct_io::listener::proxy_protocol::Ends;
use h2::server::SendResponse;
use tokio_util::sync::CancellationToken;

use crate::clients::Admitted;
use crate::content::{Broken, Sink};
use crate::head::{Head, Length};
use crate::memory::charged_copy;
use crate::ports::Purpose;
use crate::stream::Writer;

pub(crate) struct Caller {
    /// As a load balancer in front reports them, if there is one.
    pub(crate) ends: Ends,
    /// The address of this machine that it has connected to.
    pub(crate) local_ip: IpAddr,
    pub(crate) purpose: Purpose,
    /// The caller's address and the port that it has called, as headers have them.
    pub(crate) ip_text: String,
    pub(crate) port_text: String,
    pub(crate) admitted: Arc<Admitted>,
    /// The connection should end after its present request.
    pub(crate) closing: CancellationToken,
}

impl Caller {
    pub(crate) fn new(
        ends: Ends,
        (local, purpose): (SocketAddr, Purpose),
        admitted: Arc<Admitted>,
        closing: CancellationToken,
    ) -> Caller {
        Caller {
            ends,
            local_ip: local.ip().to_canonical(),
            purpose,
            ip_text: ends.source.ip().to_canonical().to_string(),
            port_text: ends.destination.port().to_string(),
            admitted,
            closing,
        }
    }

    pub(crate) fn has_tls(&self) -> bool {
        matches!(self.purpose, Purpose::Https { .. })
    }
}

/// Sends the response to one request.
pub(crate) enum Responder<'c> {
    Http1 { writer: &'c mut Writer, is_http10: bool, is_last: bool },
    Http2 { stream: SendResponse<Bytes> },
}

impl Responder<'_> {
    /// Returns when a caller has reset its stream of HTTP/2.
    pub(crate) async fn reset(&mut self) {
        match self {
            Responder::Http1 { .. } => pending().await,
            Responder::Http2 { stream } => _ = poll_fn(|cx| stream.poll_reset(cx)).await,
        }
    }

    /// No request follows on a connection of HTTP/1.
    pub(crate) fn close(&mut self) {
        if let Responder::Http1 { is_last, .. } = self {
            *is_last = true;
        }
    }

    pub(crate) async fn ask_for_content(&mut self) -> Result<(), Broken> {
        match self {
            Responder::Http1 { writer, .. } => {
                writer.waiting.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
                writer.flush().await.map_err(|_| Broken::Unread)
            }
            Responder::Http2 { stream } => {
                let mut head = http::Response::new(());
                *head.status_mut() = http::StatusCode::CONTINUE;
                stream.send_informational(head).map_err(|_| Broken::Unread)
            }
        }
    }

    /// The head goes out with the first piece of the content.
    pub(crate) fn begin(&mut self, response: &Head) -> Result<Sink<'_>, Broken> {
        match self {
            Responder::Http1 { writer, is_http10, is_last } => {
                let length = match response.length {
                    Length::Exact(_) => response.length,
                    _ if *is_http10 => Length::UntilClose,
                    _ => Length::Chunked,
                };
                *is_last |= length == Length::UntilClose;
                let connection =
                    if *is_last { Some("close") } else { is_http10.then_some("keep-alive") };
                response.write_response(length, connection, &mut writer.waiting);
                Ok(Sink::Http1 { writer, length, has_trailers: true })
            }
            Responder::Http2 { stream } => {
                let mut head = http::Response::new(());
                *head.status_mut() = response.status.try_into().map_err(|_| Broken::Malformed)?;
                *head.headers_mut() =
                    response.header_map(charged_copy).map_err(|_| Broken::Malformed)?;
                let is_empty = response.length == Length::Exact(0);
                let stream = stream.send_response(head, is_empty).map_err(|_| Broken::Unread)?;
                Ok(if is_empty { Sink::Closed } else { Sink::Http2 { stream, copy: charged_copy } })
            }
        }
    }
}
