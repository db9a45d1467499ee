//! Keys and certificates: the authority of a cluster, and the nodes that it has signed.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use conduct_model::{Digest, NodeKey, Span, Wall};
use conduct_tls::{CORE_NAME, NODE_NAME, provider, verifier};
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName,
    UnixTime,
};
use rustls::server::ParsedCertificate;
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::error::NetError;

/// The control API uses the same certificates, and browsers accept no Ed25519.
static KEY_KIND: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;

const DAY: Span = Span::secs(24 * 60 * 60);
const AUTHORITY_LIFE: Span = DAY.times(3650);
const NODE_LIFE: Span = DAY.times(30);

/// Certificates are dated back so far, for clocks that lag.
const CLOCK_LAG_MAX: Span = DAY;

fn failed(action: &'static str) -> impl Fn(rcgen::Error) -> NetError {
    move |source| NetError::Certificate { action, source }
}

/// The cluster's certificate authority. A node is a member if its certificate was signed by it.
pub struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    node_life: Span,
}

impl Authority {
    pub fn create() -> Result<Authority, NetError> {
        let failed = failed("create an authority");
        let key = KeyPair::generate_for(KEY_KIND).map_err(&failed)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "conduct cluster authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = from_now(AUTHORITY_LIFE);
        let certificate = params.self_signed(&key).map_err(&failed)?.der().clone();
        Ok(Authority { certificate, issuer: Issuer::new(params, key), node_life: NODE_LIFE })
    }

    pub fn from_pem(certificate: &str, key: &str) -> Result<Authority, NetError> {
        let failed = failed("read the authority");
        let certificate = certificate_from_pem(certificate, "the authority's certificate")?;
        let key = KeyPair::from_pem(key).map_err(&failed)?;
        Ok(Authority {
            issuer: Issuer::from_ca_cert_der(&certificate, key).map_err(&failed)?,
            certificate,
            node_life: NODE_LIFE,
        })
    }

    /// Sets how long the certificates hold that are signed from now on.
    #[must_use]
    pub fn with_node_life(mut self, life: Span) -> Authority {
        self.node_life = life;
        self
    }

    pub fn certificate_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate)
    }

    /// Whoever has this key can let others into the cluster.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    pub fn certificate_der(&self) -> &[u8] {
        &self.certificate
    }

    /// Names the cluster in join tokens.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.certificate)
    }

    /// Signs a [`CertificateRequest`] for its key and its names. All else is always the same.
    pub fn sign(&self, request: &[u8]) -> Result<Vec<u8>, NetError> {
        let failed = failed("sign a node's certificate");
        let request = CertificateSigningRequestDer::from(request);
        let mut request = CertificateSigningRequestParams::from_der(&request).map_err(&failed)?;
        let names = std::mem::take(&mut request.params.subject_alt_names);
        request.params = node_params(self.node_life, names).map_err(&failed)?;
        let certificate = request.signed_by(&self.issuer).map_err(&failed)?;
        Ok(certificate.der().to_vec())
    }

    /// Signs the request of a node that has a certificate, and only for the key that it has.
    pub fn renew(&self, node: NodeKey, request: &[u8]) -> Result<Vec<u8>, NetError> {
        let certificate = self.sign(request)?;
        if node_of(&CertificateDer::from(certificate.as_slice()))? != node {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        Ok(certificate)
    }

    /// As [`Authority::renew`], for another node, which shows its `present` certificate. An agent
    /// gets no names beyond those that it has, or it could pose as another node.
    pub fn renew_peer(
        &self,
        node: NodeKey,
        present: &[u8],
        request: &[u8],
    ) -> Result<Vec<u8>, NetError> {
        let present = CertificateDer::from(present);
        // It may have expired while the connection stayed open.
        let signed = Validity::of(&present)?.signed.as_millis();
        let signed = UnixTime::since_unix_epoch(std::time::Duration::from_millis(signed));
        let name = ServerName::try_from(NODE_NAME).map_err(unusable)?;
        verifier(&self.certificate)?.verify_server_cert(&present, &[], &name, &[], signed)?;
        if node_of(&present)? != node {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        let renewed = self.renew(node, request)?;
        let known = names_of(&present);
        match is_core(&present) || names_of(&renewed).iter().all(|name| known.contains(name)) {
            true => Ok(renewed),
            false => Err(NetError::Protocol("an agent asks for names that it did not join with")),
        }
    }

    /// Creates a core node of this cluster.
    pub fn create_node(&self) -> Result<Identity, NetError> {
        self.create_node_named(&[CORE_NAME.to_owned()])
    }

    pub fn create_node_named(&self, names: &[String]) -> Result<Identity, NetError> {
        let request = CertificateRequest::new(names)?;
        let certificate = self.sign(request.der())?;
        request.complete(certificate, self.certificate.to_vec())
    }
}

/// `names` are those of the node's control API.
fn node_params(life: Span, names: Vec<SanType>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(vec![NODE_NAME.to_owned()])?;
    let others = names.into_iter().filter(|name| !params.subject_alt_names.contains(name));
    let others: Vec<SanType> = others.collect();
    params.subject_alt_names.extend(others);
    params.distinguished_name.push(DnType::CommonName, "conduct node");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    (params.not_before, params.not_after) = from_now(life);
    Ok(params)
}

fn from_now(life: Span) -> (OffsetDateTime, OffsetDateTime) {
    let length =
        |span: Span| Duration::milliseconds(i64::try_from(span.as_millis()).unwrap_or(i64::MAX));
    let now = OffsetDateTime::now_utc();
    (now - length(CLOCK_LAG_MAX), now + length(life))
}

/// A key that waits for its certificate: a new one, or the key of a node whose certificate ends.
pub struct CertificateRequest {
    key: KeyPair,
    der: Vec<u8>,
    /// Of the cluster that the node belongs to already.
    authority: Option<CertificateDer<'static>>,
}

impl CertificateRequest {
    /// Creates the key of a new node. With [`CORE_NAME`] among its `names` it is a core node.
    pub fn new(names: &[String]) -> Result<CertificateRequest, NetError> {
        let key = KeyPair::generate_for(KEY_KIND).map_err(failed("create a node key"))?;
        CertificateRequest::for_key(key, None, names)
    }

    fn for_key(
        key: KeyPair,
        authority: Option<CertificateDer<'static>>,
        names: &[String],
    ) -> Result<CertificateRequest, NetError> {
        let failed = failed("request a certificate");
        let names = names.iter().filter(|name| ServerName::try_from(name.as_str()).is_ok());
        let names = CertificateParams::new(names.cloned().collect::<Vec<_>>()).map_err(&failed)?;
        // How long the certificate holds is decided by the authority.
        let params = node_params(NODE_LIFE, names.subject_alt_names).map_err(&failed)?;
        let der = params.serialize_request(&key).map_err(&failed)?;
        Ok(CertificateRequest { der: der.der().to_vec(), key, authority })
    }

    /// What [`Authority::sign`] takes: the public key, and a proof that its owner has the secret one.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Refuses a certificate that is for another key, of another cluster, or that peers would not
    /// accept.
    pub fn complete(self, certificate: Vec<u8>, authority: Vec<u8>) -> Result<Identity, NetError> {
        let certificate = CertificateDer::from(certificate);
        let authority = CertificateDer::from(authority);
        let node = NodeKey::from_digest(Digest::of(&self.key.subject_public_key_info()));
        if node_of(&certificate)? != node {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        if self.authority.is_some_and(|known| known != authority) {
            return Err(NetError::Protocol("a certificate is of another cluster"));
        }
        let name = ServerName::try_from(NODE_NAME).map_err(unusable)?;
        verify(&certificate, &authority, &name)?;
        Ok(Identity {
            node,
            validity: Validity::of(&certificate)?,
            certificate,
            authority,
            key: Arc::new(PrivatePkcs8KeyDer::from(self.key.serialize_der())),
        })
    }
}

/// Who a node is: its key, the certificate for it, and the certificate of the authority.
#[derive(Clone)]
pub struct Identity {
    node: NodeKey,
    validity: Validity,
    certificate: CertificateDer<'static>,
    authority: CertificateDer<'static>,
    key: Arc<PrivatePkcs8KeyDer<'static>>,
}

impl Identity {
    /// Reads [`Identity::certificates_pem`] and [`Identity::key_pem`].
    pub fn from_pem(certificates: &str, key: &str) -> Result<Identity, NetError> {
        let own_end = certificates.find(PEM_END).map_or(0, |at| at + PEM_END.len());
        let (own, authority) = certificates.split_at(own_end);
        let certificate = certificate_from_pem(own, "the node's certificate")?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| NetError::Pem { subject: "the node's key" })?;
        Ok(Identity {
            node: node_of(&certificate)?,
            validity: Validity::of(&certificate)?,
            certificate,
            authority: certificate_from_pem(authority, "the authority's certificate")?,
            key: Arc::new(key),
        })
    }

    /// The node's certificate, then the authority's.
    pub fn certificates_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate) + &pem("CERTIFICATE", &self.authority)
    }

    /// Whoever has this key is this node.
    pub fn key_pem(&self) -> String {
        pem("PRIVATE KEY", self.key.secret_pkcs8_der())
    }

    pub fn node(&self) -> NodeKey {
        self.node
    }

    /// Names the cluster that the node belongs to, as [`Authority::digest`] does.
    pub fn cluster(&self) -> Digest {
        Digest::of(&self.authority)
    }

    pub fn certificate_der(&self) -> &[u8] {
        &self.certificate
    }

    /// The host names and addresses in the certificate.
    pub fn names(&self) -> Vec<String> {
        names_of(&self.certificate)
    }

    pub fn is_core(&self) -> bool {
        is_core(&self.certificate)
    }

    pub fn validity(&self) -> Validity {
        self.validity
    }

    pub fn authority_validity(&self) -> Result<Validity, NetError> {
        Validity::of(&self.authority)
    }

    /// `names` are the host names and addresses by which clients reach the node's control API.
    pub fn request_renewal(&self, names: &[String]) -> Result<CertificateRequest, NetError> {
        let key = KeyPair::from_der_and_sign_algo(&self.private_key(), KEY_KIND);
        let key = key.map_err(failed("read the node's key"))?;
        CertificateRequest::for_key(key, Some(self.authority.clone()), names)
    }

    /// The same node with another certificate of its authority.
    pub fn with_certificate(&self, certificate: Vec<u8>) -> Result<Identity, NetError> {
        let request = self.request_renewal(&[])?;
        request.complete(certificate, self.authority.to_vec())
    }

    /// Whether clients that use these host names and addresses accept the certificate now. What cannot
    /// be in a certificate does not count.
    pub fn is_valid_for(&self, names: &[String]) -> bool {
        let mut names = names.iter().filter_map(|name| ServerName::try_from(name.as_str()).ok());
        names.all(|name| verify(&self.certificate, &self.authority, &name).is_ok())
    }

    /// For an HTTPS server on this node.
    pub fn server_config(&self) -> Result<Arc<rustls::ServerConfig>, NetError> {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(self.chain(), self.private_key())?;
        Ok(Arc::new(config))
    }

    pub fn authority_pem(&self) -> String {
        pem("CERTIFICATE", &self.authority)
    }

    pub(crate) fn authority(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.certificate.clone(), self.authority.clone()]
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.clone_key())
    }
}

/// The node that a certificate belongs to.
pub(crate) fn node_of(certificate: &CertificateDer<'_>) -> Result<NodeKey, NetError> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    let key = Digest::of(&parsed.subject_public_key_info());
    Ok(NodeKey::from_digest(key))
}

/// Whether a certificate is that of a core node.
pub fn is_core(certificate: &[u8]) -> bool {
    names_of(certificate).iter().any(|name| name == CORE_NAME)
}

/// The host names and addresses in a certificate. An unreadable one is valid for none.
fn names_of(certificate: &[u8]) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            ip.ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    let names = parsed.subject_alternative_name().ok().flatten();
    names.iter().flat_map(|it| &it.value.general_names).filter_map(text).collect()
}

// What makes a certificate valid.

pub(crate) fn unusable(error: impl Display) -> rustls::Error {
    rustls::Error::General(error.to_string())
}

/// Whether clients of the server with this name would accept the certificate now. Peers use
/// [`NODE_NAME`] for all nodes.
fn verify(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), rustls::Error> {
    let now = UnixTime::now();
    verifier(authority)?.verify_server_cert(certificate, &[], name, &[], now)?;
    Ok(())
}

const PEM_END: &str = "-----END CERTIFICATE-----";

fn certificate_from_pem(
    text: &str,
    subject: &'static str,
) -> Result<CertificateDer<'static>, NetError> {
    CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| NetError::Pem { subject })
}

fn pem(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(label, der), config)
}

/// From when until when a certificate holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    signed: Wall,
    end: Wall,
}

impl Validity {
    fn of(certificate: &CertificateDer<'_>) -> Result<Validity, NetError> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|_| NetError::Protocol("a certificate cannot be read"))?;
        let millis = |seconds: i64| u64::try_from(seconds).unwrap_or_default() * 1000;
        let validity = parsed.validity();
        let begin = millis(validity.not_before.timestamp());
        Ok(Validity {
            signed: Wall::from_millis(begin + CLOCK_LAG_MAX.as_millis()),
            // It holds to the end of its last second.
            end: Wall::from_millis(millis(validity.not_after.timestamp() + 1)),
        })
    }

    pub fn end(self) -> Wall {
        self.end
    }

    /// When it is to be renewed: after two thirds of its life, so that there is time for more tries.
    pub fn renewal(self) -> Wall {
        self.before_end(self.life() / 3)
    }

    /// When people have to be warned that it was not renewed: with a quarter of its life left.
    pub fn overdue(self) -> Wall {
        self.before_end(self.life() / 4)
    }

    fn life(self) -> u64 {
        self.end.as_millis().saturating_sub(self.signed.as_millis())
    }

    fn before_end(self, millis: u64) -> Wall {
        Wall::from_millis(self.end.as_millis() - millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_and_a_node_are_the_same_after_they_were_written_and_read() {
        let authority = Authority::create().unwrap();
        let authority =
            Authority::from_pem(&authority.certificate_pem(), &authority.key_pem()).unwrap();
        let node = authority.create_node().unwrap();
        let read = Identity::from_pem(&node.certificates_pem(), &node.key_pem()).unwrap();
        assert_eq!(read.node(), node.node());
        assert_eq!(read.cluster(), authority.digest());
    }

    #[test]
    fn a_certificate_is_renewed_only_for_the_key_and_the_cluster_that_it_had() {
        let authority = Authority::create().unwrap();
        let node = authority.create_node().unwrap();
        let other = authority.create_node().unwrap();
        let request = node.request_renewal(&[]).unwrap();
        assert!(authority.renew(other.node(), request.der()).is_err());
        let others = authority.sign(other.request_renewal(&[]).unwrap().der());
        assert!(node.with_certificate(others.unwrap()).is_err());
        let foreign = Authority::create().unwrap().sign(request.der()).unwrap();
        assert!(node.with_certificate(foreign).is_err());

        let longer = authority.with_node_life(NODE_LIFE.times(2));
        let renewed = longer.renew(node.node(), request.der()).unwrap();
        let renewed = node.with_certificate(renewed).unwrap();
        assert_eq!(renewed.node(), node.node());
        assert!(renewed.validity().end() > node.validity().end());
        assert!(longer.sign(b"no request").is_err());
    }

    #[test]
    fn a_certificate_has_the_names_and_addresses_that_its_node_asks_for() {
        let authority = Authority::create().unwrap();
        let node = authority.create_node().unwrap();
        let names = ["10.0.0.1", "::1", "node1.example", "no name"].map(str::to_owned);
        assert!(!node.is_valid_for(&names));
        let request = node.request_renewal(&names).unwrap();
        let renewed = authority.renew(node.node(), request.der()).unwrap();
        let renewed = node.with_certificate(renewed).unwrap();
        assert!(renewed.is_valid_for(&names));
        assert!(!renewed.is_valid_for(&["10.0.0.2".to_owned()]));
    }

    #[test]
    fn an_agent_gets_no_certificate_of_a_core_node_or_for_another_address() {
        let authority = Authority::create().unwrap();
        let agent = authority.create_node_named(&["10.0.0.2".to_owned()]).unwrap();
        let core = authority.create_node().unwrap();
        let request =
            |node: &Identity, name: &str| node.request_renewal(&[name.to_owned()]).unwrap();
        let gets = |node: &Identity, shown: &[u8], name: &str| {
            authority.renew_peer(node.node(), shown, request(node, name).der()).is_ok()
        };
        assert!(gets(&core, core.certificate_der(), "10.0.0.1"));
        assert!(gets(&agent, agent.certificate_der(), "10.0.0.2"));
        let forged = Authority::create().unwrap().sign(request(&agent, CORE_NAME).der()).unwrap();
        for shown in [agent.certificate_der(), core.certificate_der(), &forged] {
            for name in [CORE_NAME, "10.0.0.1", "::2", "node1.example"] {
                assert!(!gets(&agent, shown, name), "{name}");
            }
        }
    }

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_of_its_life() {
        let at = |seconds: u64| Wall::from_millis(seconds * 1000);
        let (signed, end) = (at(1000), at(1012));
        let validity = Validity { signed, end };
        assert_eq!(validity.renewal(), at(1008));
        assert_eq!(validity.overdue(), at(1009));
        let never_valid = Validity { signed: end, end: signed };
        assert_eq!(never_valid.renewal(), signed);
    }
}
