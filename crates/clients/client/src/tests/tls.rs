//! Over TLS: only with the right authority, and only then with a password.

use std::path::Path;
use std::sync::Arc;

use conduct_model::Digest;
use rustls::ServerConfig;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{limits, run, target};
use crate::fake::Fake;
use crate::{Client, Credentials, Scheme, Target};

struct Authority {
    key: rcgen::KeyPair,
    certificate: rcgen::Certificate,
    params: rcgen::CertificateParams,
}

impl Authority {
    fn new() -> Authority {
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(Vec::new()).expect("sound");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("a certificate");
        Authority { key, certificate, params }
    }

    fn server(&self) -> Arc<ServerConfig> {
        self.server_named(&["127.0.0.1", "node.conduct", "core.conduct"])
    }

    fn server_named(&self, names: &[&str]) -> Arc<ServerConfig> {
        let key = rcgen::KeyPair::generate().expect("a key");
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let params = rcgen::CertificateParams::new(names).expect("sound");
        let issuer = rcgen::Issuer::from_params(&self.params, &self.key);
        let certificate = params.signed_by(&key, &issuer).expect("signed");
        let chain = vec![certificate.der().clone(), self.certificate.der().clone()];
        let private = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("sound")
            .with_no_client_auth()
            .with_single_cert(chain, private);
        Arc::new(config.expect("sound"))
    }

    fn file(&self) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), self.certificate.pem()).expect("written");
        file
    }
}

const SCRIPT: &str = "> GET /v2/bundles\n< 200 application/json\n[]";

fn client(fake: &Fake, credentials: Option<&Credentials>, ca_file: Option<&Path>) -> Client {
    let (credentials, ca_file) = (credentials.cloned(), ca_file.map(Path::to_owned));
    let target = Target { scheme: Scheme::Https, credentials, ca_file, ..target(fake) };
    Client::new([target], limits())
}

#[test]
fn a_password_goes_to_the_server_that_the_authority_vouches_for() {
    let (authority, other) = (Authority::new(), Authority::new());
    let fake = Fake::with_tls(SCRIPT, authority.server());
    let credentials = Credentials { username: "me".to_owned(), password: "secret".to_owned() };
    let file = authority.file();
    run(client(&fake, Some(&credentials), Some(file.path())).bundles()).expect("trusted");
    let seen = fake.seen().remove(0);
    assert_eq!(seen.headers["authorization"], "Basic bWU6c2VjcmV0");

    let file = other.file();
    for ca_file in [Some(file.path()), None] {
        let client = client(&fake, Some(&credentials), ca_file);
        let error = run(client.bundles()).expect_err("not trusted").to_string();
        assert!(error.contains("certificate"), "{error}");
    }
    assert_eq!(fake.seen().len(), 1, "nobody else came so far as to ask");
}

#[test]
fn a_fingerprint_is_enough_to_know_a_cluster() {
    let (authority, other) = (Authority::new(), Authority::new());
    let fake = Fake::with_tls(SCRIPT, authority.server());
    for (known, is_trusted) in [(&authority, true), (&other, false)] {
        let fingerprint = Digest::of(known.certificate.der());
        let target = target(&fake).with_token("me.secret", Some(fingerprint));
        let answer = run(Client::new([target], limits()).bundles());
        assert_eq!(answer.is_ok(), is_trusted, "{answer:?}");
    }
    let seen = fake.seen();
    // `me:me.secret`
    assert_eq!(seen[0].headers["authorization"], "Basic bWU6bWUuc2VjcmV0");
    assert_eq!(seen.len(), 1, "another cluster never gets the token");
}

#[test]
fn an_agent_gets_no_token() {
    let authority = Authority::new();
    let fake = Fake::with_tls(SCRIPT, authority.server_named(&["127.0.0.1", "node.conduct"]));
    let fingerprint = Digest::of(authority.certificate.der());
    let target = target(&fake).with_token("me.secret", Some(fingerprint));
    let error = run(Client::new([target], limits()).bundles()).expect_err("an agent");
    assert!(error.to_string().contains("this node is an agent"), "{error}");
    assert!(fake.seen().is_empty());
}

#[test]
fn a_file_without_certificates_is_an_error() {
    let fake = Fake::new(SCRIPT);
    let empty = tempfile::NamedTempFile::new().expect("a file");
    let error = run(client(&fake, None, Some(empty.path())).bundles()).expect_err("empty");
    assert!(error.to_string().ends_with("holds no certificates"), "{error}");
    let missing = Path::new("/nowhere/ca.pem");
    let error = run(client(&fake, None, Some(missing)).bundles()).expect_err("missing");
    assert_eq!(error.to_string(), "could not read /nowhere/ca.pem");
}
