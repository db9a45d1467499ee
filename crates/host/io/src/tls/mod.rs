//! TLS for servers and clients of a cluster.
//!
//! `files` has the certificate of a server, which is read again when its files change. `authority` has
//! clients that trust a cluster by the fingerprint of its authority, so that nobody has to copy a
//! certificate or confirm a warning.

mod authority;
mod files;

use std::sync::Arc;

use rustls::Error;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

pub use authority::{CORE_NAME, NODE_NAME, client_config, roots, verifier};
pub use files::{TlsError, TlsFiles, watch};
pub use rustls::ServerConfig;

pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads a certificate, its chain and its key from one text of PEM. Fails if they do not belong together.
pub fn certified_key(pem: &str) -> Result<CertifiedKey, Error> {
    let missing = |what: &str| Error::General(format!("there is no {what} as PEM"));
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let chain = chain.ok().filter(|it| !it.is_empty()).ok_or_else(|| missing("certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| missing("key without a password"))?;
    CertifiedKey::from_der(chain, key, &provider())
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
