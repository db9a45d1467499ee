//! Trust in the nodes of one cluster, by the digest of its authority.

use std::sync::Arc;

use conduct_model::Digest;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::tls::provider;

/// The name in every node's certificate. Nodes are told apart by their keys, not by names.
pub const NODE_NAME: &str = "node.conduct";

/// The name that only the certificates of core nodes have.
pub const CORE_NAME: &str = "core.conduct";

const AGENT: &str = "this node is an agent, and gets no token; use a core node";

/// A client that accepts the core nodes of one cluster, whatever address or name leads to them, and
/// nobody else: an agent could keep the token of the client. `authority` is the digest of the
/// certificate of the cluster's authority.
pub fn client_config(authority: Digest) -> Result<ClientConfig, Error> {
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AuthorityByDigest { authority }))
        .with_no_client_auth())
}

pub fn roots(authorities: &[CertificateDer<'_>]) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone().into_owned())?;
    }
    Ok(Arc::new(roots))
}

/// Accepts servers that have a certificate of this authority.
pub fn verifier(authority: &CertificateDer<'_>) -> Result<Arc<WebPkiServerVerifier>, Error> {
    WebPkiServerVerifier::builder_with_provider(roots(std::slice::from_ref(authority))?, provider())
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

/// Accepts nodes whose chain contains the authority with this digest, and leads to it. After a
/// rotation it leads there through the new authority, which the old one has signed.
#[derive(Debug)]
struct AuthorityByDigest {
    authority: Digest,
}

impl ServerCertVerifier for AuthorityByDigest {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates.iter().find(|it| Digest::of(it) == self.authority);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?;
        let verifier = verifier(authority)?;
        let verify = |name: &ServerName<'_>| {
            verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        };
        let core = ServerName::try_from(CORE_NAME).expect("it is a valid name");
        verify(&core).map_err(|error| verify(name).map_or(error, |_| Error::General(AGENT.into())))
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is accepted".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
