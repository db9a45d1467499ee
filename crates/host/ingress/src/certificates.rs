//! TLS with callers, who get the certificate for the name that they ask for, and with instances.

use std::sync::{Arc, LazyLock, Mutex};

use conduct_io::tasks::lock;
use conduct_io::tls::{certified_key, provider};
use conduct_model::SortedMap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme};

pub(crate) const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// By name or wildcard, each with the text that it was read from.
type Loaded = SortedMap<String, (String, Arc<CertifiedKey>)>;

#[derive(Default)]
pub(crate) struct Certificates(Mutex<Arc<Loaded>>);

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Certificates")
    }
}

impl Certificates {
    /// A name whose new text cannot be used keeps its certificate.
    pub(crate) fn replace(&self, texts: SortedMap<String, String>) {
        let before = Arc::clone(&lock(&self.0));
        let load = |(name, text): (String, String)| {
            let known = before.get(&name).cloned();
            if known.as_ref().is_some_and(|(known, _)| *known == text) {
                return Some((name, known?));
            }
            let key = certified_key(&text)
                .inspect_err(|error| tracing::warn!(name, %error, "could not use a certificate"));
            Some((name, key.ok().map(|key| (text, Arc::new(key))).or(known)?))
        };
        let loaded = texts.into_iter().filter_map(load).collect();
        *lock(&self.0) = Arc::new(loaded);
    }

    pub(crate) fn server_config(self: &Arc<Certificates>) -> Result<Arc<ServerConfig>, Error> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(self) as _);
        config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
        // With tickets, a returning caller costs no signature and no memory.
        config.ticketer = Ticketer::new()?;
        Ok(Arc::new(config))
    }
}

impl ResolvesServerCert for Certificates {
    /// Load balancers often ask for no name, and check none. They get the first certificate.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let all = Arc::clone(&lock(&self.0));
        let by_wildcard = |name: &str| all.get(&format!("*.{}", name.split_once('.')?.1));
        let named =
            hello.server_name().and_then(|name| all.get(name).or_else(|| by_wildcard(name)));
        named.or_else(|| all.values().next()).map(|(_, key)| Arc::clone(key))
    }
}

/// For connections to instances.
pub(crate) fn client_config(is_http2: bool) -> Arc<ClientConfig> {
    static CONFIGS: LazyLock<[Arc<ClientConfig>; 2]> = LazyLock::new(|| {
        [HTTP1, HTTP2].map(|protocol| {
            let mut config = ClientConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .expect("the provider supports the default versions")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider())))
                .with_no_client_auth();
            config.alpn_protocols = vec![protocol.to_vec()];
            Arc::new(config)
        })
    });
    Arc::clone(&CONFIGS[usize::from(is_http2)])
}

/// Programs that speak only HTTPS make their own certificates. The network of the cluster has already
/// proven who has an address.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    /// A signature by an unknown key proves nothing, and old certificates could not be read for it.
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
