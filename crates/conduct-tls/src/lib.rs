//! TLS for servers and clients of a cluster.
//!
//! `files` has the certificate of a server, which is read again when its files change. `authority` has
//! clients that trust a cluster by the fingerprint of its authority, so that nobody has to copy a
//! certificate or confirm a warning.

mod authority;
mod files;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

pub use authority::{CORE_NAME, NODE_NAME, client_config, roots, verifier};
pub use files::{TlsError, TlsFiles, watch};
pub use rustls::ServerConfig;

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The certificate that a server uses now.
#[derive(Clone, Debug)]
pub struct Tls(pub watch::Receiver<Arc<ServerConfig>>);

impl Tls {
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.borrow()))
    }
}

/// The type of a record that begins a handshake. No HTTP request begins with this byte.
const HANDSHAKE: u8 = 22;

/// Waits for the first byte of a connection. Returns whether the caller speaks TLS.
pub async fn speaks_tls(socket: &TcpStream) -> std::io::Result<bool> {
    let mut first = [0];
    Ok(socket.peek(&mut first).await? == 1 && first[0] == HANDSHAKE)
}
