//! The one exchange that a machine without a valid certificate may have with a core node: a request for
//! a certificate, and its response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use conduct_io::tls::CORE_NAME;
use conduct_model::Digest;
use quinn::{ConnectError, Connecting, Connection, ConnectionError, Endpoint, TransportErrorCode};
use rustls::AlertDescription;
use tokio::time::timeout;

use crate::error::{DONE, NetError};
use crate::{BoxFuture, tls};

/// For the handshake, and for a message to travel.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);
/// A join waits for the disks of a quorum. The connection would end after 20 s of silence.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(18);
const CLOSE_TIME_MAX: Duration = Duration::from_millis(100);

const REQUEST_BYTES_MAX: usize = 64 * 1024;
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Decides who gets a certificate. Anybody can send a request.
pub trait JoinHandler: Send + Sync + 'static {
    /// The handshake has proven that the sender gets packets at `from`.
    fn respond(&self, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;
}

/// Sends a request from the address `own`, and only to a core node of the cluster with this authority.
pub async fn join(
    own: SocketAddr,
    address: SocketAddr,
    cluster: Digest,
    request: &[u8],
) -> Result<Vec<u8>, NetError> {
    let bind = SocketAddr::new(own.ip(), 0);
    let endpoint = Endpoint::client(bind).map_err(|source| NetError::Bind {
        protocol: "udp",
        address: bind,
        source,
    })?;
    let connecting = endpoint.connect_with(tls::joiner(cluster)?, address, CORE_NAME);
    let response = async { ask(&connect(connecting, address).await?, request).await }.await;
    // Without this the close would not be sent.
    let _ = timeout(CLOSE_TIME_MAX, endpoint.wait_idle()).await;
    response
}

pub(crate) async fn connect(
    connecting: Result<Connecting, ConnectError>,
    address: SocketAddr,
) -> Result<Connection, NetError> {
    let connecting = connecting.map_err(NetError::unreachable(address))?;
    let connected = timeout(STEP_TIME_MAX, connecting).await;
    connected.map_err(|_| NetError::unreachable(address)("no answer"))?.map_err(|error| match error
    {
        ConnectionError::TransportError(error) if is_other_authority(error.code) => {
            NetError::OtherCluster { address }
        }
        error => NetError::unreachable(address)(error),
    })
}

/// Whether this side refused the member's certificate because of who has signed it, or for what.
fn is_other_authority(code: TransportErrorCode) -> bool {
    let is = |alert: AlertDescription| code == TransportErrorCode::crypto(alert.into());
    is(AlertDescription::UnknownCA) || is(AlertDescription::BadCertificate)
}

pub(crate) async fn ask(connection: &Connection, request: &[u8]) -> Result<Vec<u8>, NetError> {
    let address = connection.remote_address();
    let exchange = async {
        let (mut send, mut receive) =
            connection.open_bi().await.map_err(NetError::unreachable(address))?;
        send.write_all(request).await.map_err(NetError::unreachable(address))?;
        send.finish().map_err(NetError::unreachable(address))?;
        receive.read_to_end(RESPONSE_BYTES_MAX).await.map_err(NetError::unreachable(address))
    };
    let response = timeout(RESPONSE_TIME_MAX, exchange).await;
    connection.close(DONE, b"done");
    response.map_err(|_| NetError::unreachable(address)("no answer within 18 s"))?
}

/// The member's side of the exchange.
pub(crate) async fn answer(connection: Connection, handler: Arc<dyn JoinHandler>) {
    let from = connection.remote_address();
    let exchange = async {
        let read = async {
            let (send, mut receive) = connection.accept_bi().await.ok()?;
            Some((send, receive.read_to_end(REQUEST_BYTES_MAX).await.ok()?))
        };
        let (mut send, request) = timeout(STEP_TIME_MAX, read).await.ok()??;
        let response = handler.respond(from, request).await;
        let write = async {
            send.write_all(&response).await.ok()?;
            send.finish().ok()?;
            // The joiner closes the connection when it has read everything.
            Some(connection.closed().await)
        };
        timeout(STEP_TIME_MAX, write).await.ok()?
    };
    if exchange.await.is_none() {
        tracing::debug!(%from, "exchange with a joiner not finished");
    }
    connection.close(DONE, b"closing");
}
