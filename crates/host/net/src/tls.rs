//! The configurations of QUIC and TLS.

use std::sync::Arc;
use std::time::Duration;

use conduct_io::tls::{provider, roots};
use conduct_model::Digest;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::congestion::Congestion;
use crate::error::NetError;
use crate::identity::{Identity, unusable};

/// Protocols, as the client names them in the handshake.
pub(crate) const NODE: &[u8] = b"conduct-node/1";
pub(crate) const ARCHIVE: &[u8] = b"conduct-archive/1";
pub(crate) const STREAM: &[u8] = b"conduct-stream/1";
/// The only one that needs no certificate.
pub(crate) const JOIN: &[u8] = b"conduct-join/1";

const IDLE_TIME_MAX: Duration = Duration::from_secs(20);

/// Keeps a connection open when probes come seldom. Only the client sends them: one end is enough.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(8);

/// The round trip that is assumed before the first was measured. A lost first packet is repeated
/// after three times this, so that a peer that is back is connected soon.
const FIRST_ROUND_TRIP: Duration = Duration::from_millis(100);

const PEER_STREAMS_MAX: u32 = 8;

/// Unread bytes that a peer may make this node keep on one stream, and on one connection.
const STREAM_WINDOW_BYTES_MAX: u32 = 512 * 1024;
const WINDOW_BYTES_MAX: u32 = 1024 * 1024;

/// Unsent datagrams beyond this make room for newer ones.
const DATAGRAM_BUFFER_BYTES_MAX: usize = 64 * 1024;

/// What every path has to carry.
const MTU_BYTES: u16 = 1280;

/// The largest packet that is tried. On one machine, and where paths carry more than 1500 bytes,
/// archives cost a fraction. Ten packets are sent at once, which UDP takes as one of 64 KiB.
pub(crate) const MTU_BYTES_MAX: u16 = 6500;

fn transport(keep_alive: Option<Duration>) -> Arc<TransportConfig> {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(MTU_BYTES_MAX);
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIME_MAX).ok())
        .keep_alive_interval(keep_alive)
        .initial_rtt(FIRST_ROUND_TRIP)
        .congestion_controller_factory(Arc::new(Congestion))
        .max_concurrent_bidi_streams(VarInt::from_u32(PEER_STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(PEER_STREAMS_MAX))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES_MAX))
        .receive_window(VarInt::from_u32(WINDOW_BYTES_MAX))
        .send_window(u64::from(WINDOW_BYTES_MAX))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES_MAX))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES_MAX)
        .initial_mtu(MTU_BYTES)
        .mtu_discovery_config(Some(discovery))
        .min_mtu(1200);
    Arc::new(transport)
}

/// Clients without a certificate pass the handshake, because joiners have none. Every other protocol
/// is closed to them right after it.
pub(crate) fn server(identity: &Identity) -> Result<ServerConfig, NetError> {
    let mut tls = member_server(identity, ClientCertVerifierBuilder::allow_unauthenticated)?;
    tls.alpn_protocols = vec![NODE.to_vec(), ARCHIVE.to_vec(), STREAM.to_vec(), JOIN.to_vec()];
    let quic = QuicServerConfig::try_from(tls).map_err(unusable)?;
    let mut config = ServerConfig::with_crypto(Arc::new(quic));
    config.transport_config(transport(None));
    Ok(config)
}

fn member_server(
    identity: &Identity,
    adapt: fn(ClientCertVerifierBuilder) -> ClientCertVerifierBuilder,
) -> Result<rustls::ServerConfig, NetError> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots(identity.roots())?, provider());
    Ok(rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(adapt(clients).build().map_err(unusable)?)
        .with_single_cert(identity.chain(), identity.private_key())?)
}

fn member_client(identity: &Identity) -> Result<rustls::ClientConfig, NetError> {
    Ok(rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots(identity.roots())?)
        .with_client_auth_cert(identity.chain(), identity.private_key())?)
}

/// Both ends of byte streams.
#[derive(Clone)]
pub(crate) struct StreamTls {
    pub(crate) client: TlsConnector,
    pub(crate) server: TlsAcceptor,
}

impl StreamTls {
    pub(crate) fn new(identity: &Identity) -> Result<StreamTls, NetError> {
        let (mut client, mut server) =
            (member_client(identity)?, member_server(identity, |it| it)?);
        client.alpn_protocols = vec![STREAM.to_vec()];
        server.alpn_protocols = vec![STREAM.to_vec()];
        // A resumed session would outlive the certificate that it began with.
        server.send_tls13_tickets = 0;
        Ok(StreamTls { client: Arc::new(client).into(), server: Arc::new(server).into() })
    }
}

/// How a member connects to other members.
pub(crate) struct Clients {
    pub(crate) node: ClientConfig,
    /// For connections that stay open without traffic.
    pub(crate) kept: ClientConfig,
    pub(crate) archive: ClientConfig,
    pub(crate) stream: ClientConfig,
    /// Shows no certificate, because it may have expired.
    pub(crate) renewal: ClientConfig,
}

impl Clients {
    pub(crate) fn new(identity: &Identity) -> Result<Clients, NetError> {
        let client =
            |protocol, keep_alive| quic_client(member_client(identity)?, protocol, keep_alive);
        let anonymous = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots(identity.roots())?)
            .with_no_client_auth();
        Ok(Clients {
            renewal: quic_client(anonymous, JOIN, None)?,
            node: client(NODE, None)?,
            kept: client(NODE, Some(KEEP_ALIVE_INTERVAL))?,
            archive: client(ARCHIVE, None)?,
            stream: client(STREAM, Some(KEEP_ALIVE_INTERVAL))?,
        })
    }
}

/// How a machine without certificate connects to a member of the cluster with this authority.
pub(crate) fn joiner(authority: Digest) -> Result<ClientConfig, NetError> {
    quic_client(conduct_io::tls::client_config(authority)?, JOIN, None)
}

fn quic_client(
    mut tls: rustls::ClientConfig,
    protocol: &[u8],
    keep_alive: Option<Duration>,
) -> Result<ClientConfig, NetError> {
    tls.alpn_protocols = vec![protocol.to_vec()];
    let quic = QuicClientConfig::try_from(tls).map_err(unusable)?;
    let mut config = ClientConfig::new(Arc::new(quic));
    config.transport_config(transport(keep_alive));
    Ok(config)
}
