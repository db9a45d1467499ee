//! The join protocol, in which a machine requests a certificate from a core node. This is the only
//! exchange allowed without a valid client certificate.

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

/// Timeout for each network step of joining a cluster: the handshake, and the transfer of each
/// message.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a join response, which is sent only after a quorum has persisted the join. Must be
/// below the connection's 20 s idle timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(18);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

const REQUEST_BYTES_MAX: usize = 64 * 1024;
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// Handles certificate requests from joining nodes. The transport does not authenticate these
/// requests.
pub trait JoinHandler: Send + Sync + 'static {
    /// Returns the response to a join request. The QUIC handshake has validated the source address
    /// `from`.
    fn respond(&self, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;
}

/// Sends a cluster join request to `address` and returns the response. First verifies that the
/// server is a core node of the cluster whose CA fingerprint is `cluster`. Uses the IP of `local`
/// as the source address.
pub async fn join(
    local: SocketAddr,
    address: SocketAddr,
    cluster: Digest,
    request: &[u8],
) -> Result<Vec<u8>, NetError> {
    let bind = SocketAddr::new(local.ip(), 0);
    let endpoint = Endpoint::client(bind).map_err(|source| NetError::Bind {
        protocol: "udp",
        address: bind,
        source,
    })?;

    let connecting = endpoint.connect_with(tls::join_client(cluster)?, address, CORE_NAME);
    let response =
        async { send_request(&connect(connecting, address).await?, request).await }.await;
    // Give the endpoint time to send the close frame.
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    response
}

pub(crate) async fn connect(
    connecting: Result<Connecting, ConnectError>,
    address: SocketAddr,
) -> Result<Connection, NetError> {
    let connecting = connecting.map_err(NetError::unreachable(address))?;
    let connected = timeout(STEP_TIMEOUT, connecting).await;
    connected.map_err(|_| NetError::timed_out(address, STEP_TIMEOUT))?.map_err(
        |error| match error {
            ConnectionError::TransportError(error) if is_untrusted_certificate(error.code) => {
                NetError::OtherCluster { address }
            }
            error => NetError::unreachable(address)(error),
        },
    )
}

/// Returns whether the local TLS stack rejected the server certificate because of its issuer or its
/// names.
fn is_untrusted_certificate(code: TransportErrorCode) -> bool {
    let is_alert = |alert: AlertDescription| code == TransportErrorCode::crypto(alert.into());
    is_alert(AlertDescription::UnknownCA) || is_alert(AlertDescription::BadCertificate)
}

pub(crate) async fn send_request(
    connection: &Connection,
    request: &[u8],
) -> Result<Vec<u8>, NetError> {
    let address = connection.remote_address();
    let exchange = async {
        let (mut send, mut receive) =
            connection.open_bi().await.map_err(NetError::unreachable(address))?;
        send.write_all(request).await.map_err(NetError::unreachable(address))?;
        send.finish().map_err(NetError::unreachable(address))?;
        receive.read_to_end(RESPONSE_BYTES_MAX).await.map_err(NetError::unreachable(address))
    };

    let response = timeout(RESPONSE_TIMEOUT, exchange).await;
    connection.close(DONE, b"done");
    response.map_err(|_| NetError::timed_out(address, RESPONSE_TIMEOUT))?
}

/// Serves one join request and closes the connection.
pub(crate) async fn serve_request(connection: Connection, handler: Arc<dyn JoinHandler>) {
    let from = connection.remote_address();
    let exchange = async {
        let read = async {
            let (send, mut receive) = connection.accept_bi().await.ok()?;
            Some((send, receive.read_to_end(REQUEST_BYTES_MAX).await.ok()?))
        };
        let (mut send, request) = timeout(STEP_TIMEOUT, read).await.ok()??;
        let response = handler.respond(from, request).await;

        let write = async {
            send.write_all(&response).await.ok()?;
            send.finish().ok()?;
            // The joining node closes the connection once it has read the response.
            Some(connection.closed().await)
        };
        timeout(STEP_TIMEOUT, write).await.ok()?
    };

    if exchange.await.is_none() {
        tracing::debug!(%from, "join request did not complete");
    }
    connection.close(DONE, b"closing");
}
