//! Keys and certificates: the authority of a cluster, and the nodes that it has signed.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use conduct_io::tls::{CORE_NAME, NODE_NAME, provider, verifier};
use conduct_model::{Digest, NodeKey, Span, Wall};
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SignatureAlgorithm,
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

/// A cluster remembers so many of the authorities that it has replaced. Older logins need a new
/// fingerprint.
const PREDECESSORS_MAX: usize = 4;

/// The certificate of an authority, and the way to it from those that it has replaced.
#[derive(Clone)]
struct Lineage {
    /// Self-signed, the newest first. There is at least one.
    roots: Vec<CertificateDer<'static>>,
    /// For each root but the oldest: its key, signed by its predecessor.
    links: Vec<CertificateDer<'static>>,
}

impl Lineage {
    /// The links come first: OpenSSL follows the first issuer that it finds, and a root that it does
    /// not trust would end its search.
    fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.links.iter().chain(&self.roots)
    }

    fn read(mut certificates: Vec<CertificateDer<'static>>) -> Result<Lineage, NetError> {
        if certificates.len().is_multiple_of(2) {
            return Err(NetError::Pem { subject: "the authority's certificate" });
        }
        let roots = certificates.split_off(certificates.len() / 2);
        Ok(Lineage { roots, links: certificates })
    }

    fn pem(&self) -> String {
        self.certificates().map(|it| pem("CERTIFICATE", it)).collect()
    }

    fn contains(&self, authority: Digest) -> bool {
        self.roots.iter().any(|root| Digest::of(root) == authority)
    }
}

/// The cluster's certificate authority.
pub struct Authority {
    lineage: Lineage,
    issuer: Issuer<'static, KeyPair>,
    node_life: Span,
}

impl Authority {
    pub fn create() -> Result<Authority, NetError> {
        Authority::create_after(None)
    }

    /// A new authority. Clients and nodes that know only this one accept its certificates, too.
    pub fn create_successor(&self) -> Result<Authority, NetError> {
        Authority::create_after(Some(self))
    }

    fn create_after(predecessor: Option<&Authority>) -> Result<Authority, NetError> {
        let failed = failed("create an authority");
        let key = KeyPair::generate_for(KEY_KIND).map_err(&failed)?;
        let mut params = CertificateParams::default();
        // Verifiers find an issuer by its name, so each has another.
        let id = Digest::of(&key.subject_public_key_info()).short();
        let name = format!("conduct cluster authority {id}");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = from_now(AUTHORITY_LIFE);
        let root = params.self_signed(&key).map_err(&failed)?.der().clone();
        let mut lineage = Lineage { roots: vec![root], links: Vec::new() };
        if let Some(Authority { lineage: older, issuer, .. }) = predecessor {
            lineage.links.push(params.signed_by(&key, issuer).map_err(&failed)?.der().clone());
            lineage.links.extend(older.links.iter().take(PREDECESSORS_MAX - 1).cloned());
            lineage.roots.extend(older.roots.iter().take(PREDECESSORS_MAX).cloned());
        }
        Ok(Authority { lineage, issuer: Issuer::new(params, key), node_life: NODE_LIFE })
    }

    pub fn from_pem(certificates: &str, key: &str) -> Result<Authority, NetError> {
        let failed = failed("read the authority");
        let lineage = Lineage::read(certificates_from_pem(certificates)?)?;
        let key = KeyPair::from_pem(key).map_err(&failed)?;
        let (_, root) = X509Certificate::from_der(&lineage.roots[0]).map_err(unusable)?;
        if root.public_key().raw != key.subject_public_key_info() {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        Ok(Authority {
            issuer: Issuer::from_ca_cert_der(&lineage.roots[0], key).map_err(&failed)?,
            lineage,
            node_life: NODE_LIFE,
        })
    }

    /// Sets how long the certificates hold that are signed from now on.
    #[must_use]
    pub fn with_node_life(mut self, life: Span) -> Authority {
        self.node_life = life;
        self
    }

    /// With the certificates of its predecessors.
    pub fn certificate_pem(&self) -> String {
        self.lineage.pem()
    }

    /// Whoever has this key can let others into the cluster.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The fingerprint in logins and join tokens.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.lineage.roots[0])
    }

    /// Whether it is this authority, or one of its successors.
    pub fn descends_from(&self, authority: Digest) -> bool {
        self.lineage.contains(authority)
    }

    /// Signs the key of a [`CertificateRequest`] for these names; nothing else of the request counts.
    /// With [`CORE_NAME`] among them the node is a core node. Returns [`Identity::certificates_pem`].
    pub fn sign(&self, request: &[u8], names: &[String]) -> Result<String, NetError> {
        let failed = failed("sign a node's certificate");
        let mut request = read_request(request)?;
        request.params = node_params(self.node_life, names).map_err(&failed)?;
        let certificate = request.signed_by(&self.issuer).map_err(&failed)?;
        Ok(pem("CERTIFICATE", certificate.der()) + &self.lineage.pem())
    }

    /// The same node with a new certificate.
    pub fn renew(&self, node: &Identity, names: &[String]) -> Result<Identity, NetError> {
        let request = node.request_renewal()?;
        let certificates = self.sign(request.der(), names)?;
        request.complete(&certificates)
    }

    /// The names in a certificate that this authority has signed for this node. It may have expired.
    pub fn names_signed_for(
        &self,
        node: NodeKey,
        certificate: &[u8],
    ) -> Result<Vec<String>, NetError> {
        let certificate = CertificateDer::from(certificate);
        let signed = Validity::of(&certificate)?.signed.as_millis();
        let signed = UnixTime::since_unix_epoch(std::time::Duration::from_millis(signed));
        let name = ServerName::try_from(NODE_NAME).map_err(unusable)?;
        let verifier = verifier(&self.lineage.roots[0])?;
        verifier.verify_server_cert(&certificate, &[], &name, &[], signed)?;
        if node_of(&certificate)? != node {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        Ok(names_of(&certificate))
    }

    /// Creates a core node of this cluster.
    pub fn create_node(&self) -> Result<Identity, NetError> {
        self.create_node_named(&[CORE_NAME.to_owned()])
    }

    pub fn create_node_named(&self, names: &[String]) -> Result<Identity, NetError> {
        let request = CertificateRequest::new()?;
        let certificates = self.sign(request.der(), names)?;
        request.complete(&certificates)
    }
}

fn read_request(request: &[u8]) -> Result<CertificateSigningRequestParams, NetError> {
    CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
        .map_err(failed("read a certificate request"))
}

/// The node that has signed a [`CertificateRequest`].
pub fn requesting_node(request: &[u8]) -> Result<NodeKey, NetError> {
    let key = read_request(request)?.public_key.subject_public_key_info();
    Ok(NodeKey::from_digest(Digest::of(&key)))
}

/// `names` are those of the node's control API. What cannot be in a certificate is left out, and so
/// are wildcards.
fn node_params(life: Span, names: &[String]) -> Result<CertificateParams, rcgen::Error> {
    let is_usable =
        |name: &&String| *name != NODE_NAME && ServerName::try_from(name.as_str()).is_ok();
    let names = names.iter().filter(is_usable).cloned();
    let names: Vec<String> = std::iter::once(NODE_NAME.to_owned()).chain(names).collect();
    let mut params = CertificateParams::new(names)?;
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
    lineage: Option<Lineage>,
}

impl CertificateRequest {
    /// Creates the key of a new node.
    pub fn new() -> Result<CertificateRequest, NetError> {
        let key = KeyPair::generate_for(KEY_KIND).map_err(failed("create a node key"))?;
        CertificateRequest::for_key(key, None)
    }

    fn for_key(key: KeyPair, lineage: Option<Lineage>) -> Result<CertificateRequest, NetError> {
        let der = CertificateParams::default().serialize_request(&key);
        let der = der.map_err(failed("request a certificate"))?;
        Ok(CertificateRequest { der: der.der().to_vec(), key, lineage })
    }

    /// What [`Authority::sign`] takes: the public key, and a proof that its owner has the secret one.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Refuses a certificate that is for another key, of another cluster, or that peers would not
    /// accept.
    pub fn complete(&self, certificates: &str) -> Result<Identity, NetError> {
        let identity = Identity::from_pem(certificates, &self.key.serialize_pem())?;
        if *identity.node.digest() != Digest::of(&self.key.subject_public_key_info()) {
            return Err(NetError::Protocol("a certificate is for another key"));
        }
        let is_related =
            |known: &Lineage| known.roots.iter().any(|it| identity.roots().contains(it));
        if !self.lineage.as_ref().is_none_or(is_related) {
            return Err(NetError::Protocol("a certificate is of another cluster"));
        }
        let name = ServerName::try_from(NODE_NAME).map_err(unusable)?;
        verify(&identity.certificate, &[], identity.authority(), &name)?;
        Ok(identity)
    }
}

/// Who a node is: its key, the certificate for it, and the certificates of the authority.
#[derive(Clone)]
pub struct Identity {
    node: NodeKey,
    validity: Validity,
    certificate: CertificateDer<'static>,
    lineage: Lineage,
    key: Arc<PrivatePkcs8KeyDer<'static>>,
}

impl Identity {
    /// Reads [`Identity::certificates_pem`] and [`Identity::key_pem`].
    pub fn from_pem(certificates: &str, key: &str) -> Result<Identity, NetError> {
        let mut certificates = certificates_from_pem(certificates)?.into_iter();
        let certificate =
            certificates.next().ok_or(NetError::Pem { subject: "the node's certificate" })?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| NetError::Pem { subject: "the node's key" })?;
        Ok(Identity {
            node: node_of(&certificate)?,
            validity: Validity::of(&certificate)?,
            certificate,
            lineage: Lineage::read(certificates.collect())?,
            key: Arc::new(key),
        })
    }

    /// The node's certificate, then those of the authority.
    pub fn certificates_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate) + &self.lineage.pem()
    }

    /// Whoever has this key is this node.
    pub fn key_pem(&self) -> String {
        pem("PRIVATE KEY", self.key.secret_pkcs8_der())
    }

    pub fn node(&self) -> NodeKey {
        self.node
    }

    /// The [`Authority::digest`] of the authority that has signed the certificate.
    pub fn cluster(&self) -> Digest {
        Digest::of(self.authority())
    }

    /// Whether the certificate is of this authority, or of one of its successors.
    pub fn descends_from(&self, authority: Digest) -> bool {
        self.lineage.contains(authority)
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
        Validity::of(self.authority())
    }

    pub fn request_renewal(&self) -> Result<CertificateRequest, NetError> {
        let key = KeyPair::from_der_and_sign_algo(&self.private_key(), KEY_KIND);
        let key = key.map_err(failed("read the node's key"))?;
        CertificateRequest::for_key(key, Some(self.lineage.clone()))
    }

    /// Whether clients that use these host names and addresses accept the certificate now. What cannot
    /// be in a certificate does not count.
    pub fn is_valid_for(&self, names: &[String]) -> bool {
        let mut names = names.iter().filter_map(|name| ServerName::try_from(name.as_str()).ok());
        names.all(|name| verify(&self.certificate, &[], self.authority(), &name).is_ok())
    }

    /// For an HTTPS server on this node.
    pub fn server_config(&self) -> Result<Arc<rustls::ServerConfig>, NetError> {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(self.chain(), self.private_key())?;
        Ok(Arc::new(config))
    }

    /// The digest and the PEM of the authority, then of those that it has replaced.
    pub fn authorities(&self) -> impl Iterator<Item = (Digest, String)> {
        self.roots().iter().map(|root| (Digest::of(root), pem("CERTIFICATE", root)))
    }

    pub(crate) fn authority(&self) -> &CertificateDer<'static> {
        &self.lineage.roots[0]
    }

    pub(crate) fn roots(&self) -> &[CertificateDer<'static>] {
        &self.lineage.roots
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        std::iter::once(&self.certificate).chain(self.lineage.certificates()).cloned().collect()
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
pub(crate) fn verify(
    certificate: &CertificateDer<'_>,
    links: &[CertificateDer<'_>],
    authority: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), rustls::Error> {
    verifier(authority)?.verify_server_cert(certificate, links, name, &[], UnixTime::now())?;
    Ok(())
}

fn certificates_from_pem(text: &str) -> Result<Vec<CertificateDer<'static>>, NetError> {
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
    certificates.collect::<Result<_, _>>().map_err(|_| NetError::Pem { subject: "a certificate" })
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
        let (authority, foreign) = (Authority::create().unwrap(), Authority::create().unwrap());
        let (node, other) = (authority.create_node().unwrap(), authority.create_node().unwrap());
        let request = node.request_renewal().unwrap();
        assert_eq!(requesting_node(request.der()).unwrap(), node.node());
        assert!(request.complete(&other.certificates_pem()).is_err());
        assert!(foreign.renew(&node, &[]).is_err());
        assert!(authority.names_signed_for(node.node(), node.certificate_der()).is_ok());
        assert!(authority.names_signed_for(node.node(), other.certificate_der()).is_err());
        assert!(foreign.names_signed_for(node.node(), node.certificate_der()).is_err());

        let longer = authority.with_node_life(NODE_LIFE.times(2));
        let names = ["10.0.0.1", "::1", "node1.example", "no name"].map(str::to_owned);
        let renewed = longer.renew(&node, &names).unwrap();
        assert_eq!(renewed.node(), node.node());
        assert!(renewed.validity().end() > node.validity().end());
        assert!(renewed.is_valid_for(&names) && !node.is_valid_for(&names));
        assert!(!renewed.is_valid_for(&["10.0.0.2".to_owned()]));
        assert!(longer.sign(b"no request", &[]).is_err());
    }

    #[test]
    fn the_last_predecessors_accept_the_nodes_of_an_authority_and_it_accepts_none_of_theirs() {
        let mut all = vec![Authority::create().unwrap()];
        for number in 0..=PREDECESSORS_MAX {
            let next = all[number].create_successor().unwrap();
            all.push(Authority::from_pem(&next.certificate_pem(), &next.key_pem()).unwrap());
        }
        let accepts = |known: usize, signer: usize| {
            let chain = all[signer].create_node().unwrap().chain();
            let name = ServerName::try_from(CORE_NAME).unwrap();
            verify(&chain[0], &chain[1..], &all[known].lineage.roots[0], &name).is_ok()
        };
        let newest = all.len() - 1;
        assert!((1..=newest).all(|known| accepts(known, newest)));
        assert!((0..newest).all(|signer| !accepts(newest, signer)));
        assert!(!accepts(0, newest));
        assert!(Authority::from_pem(&all[1].certificate_pem(), &all[0].key_pem()).is_err());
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
