//! HTTPS, and certificates that change.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::client::{Answer, within};
use crate::instance::Instance;
use crate::proxy::{Embedded, embedded, settings};
use crate::samples::endpoint;

/// A certificate, and the same with its key as PEM.
pub(crate) fn certificate(name: &str) -> (CertificateDer<'static>, String) {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    (made.cert.der().clone(), made.cert.pem() + &made.signing_key.serialize_pem())
}

async fn shake(
    ingress: &Embedded,
    name: &str,
    root: &CertificateDer<'static>,
    protocols: &[&[u8]],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(conduct_io::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    let socket = TcpStream::connect(ingress.https).await.unwrap();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    within(TlsConnector::from(Arc::new(config)).connect(name, socket)).await
}

/// The text has the head too.
pub(crate) async fn get_securely(ingress: &Embedded, host: &str) -> Answer {
    let (root, pem) = certificate(host);
    ingress.ingress.set_certificates([(host.to_owned(), pem)].into());
    let mut socket = shake(ingress, host, &root, &[b"http/1.1"]).await.unwrap();
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    within(socket.read_to_string(&mut text)).await.unwrap();
    Answer { status: text[9..12].parse().unwrap(), text }
}

#[tokio::test]
async fn a_caller_gets_the_present_certificate_for_its_name() {
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings()).await;
    assert!(get_securely(&ingress, "a.example").await.says("x-forwarded-proto: https"));
    let [shop, all, next] =
        ["shop.example.com", "*.example.com", "shop.example.com"].map(certificate);
    let set = |shop: &str| {
        let all = ("*.example.com".to_owned(), all.1.clone());
        ingress
            .ingress
            .set_certificates([all, ("shop.example.com".to_owned(), shop.to_owned())].into());
    };
    set(&shop.1);
    let socket = shake(&ingress, "shop.example.com", &shop.0, &[b"h2", b"http/1.1"]).await.unwrap();
    assert_eq!(socket.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    shake(&ingress, "blog.example.com", &all.0, &[]).await.unwrap();
    set("nonsense");
    shake(&ingress, "shop.example.com", &shop.0, &[]).await.unwrap();
    set(&next.1);
    shake(&ingress, "shop.example.com", &next.0, &[]).await.unwrap();
}

#[tokio::test]
async fn a_caller_that_speaks_no_tls_and_one_that_says_nothing_disturb_nobody() {
    let ingress = embedded(&[], settings()).await;
    let _silent = TcpStream::connect(ingress.https).await.unwrap();
    let mut plain = TcpStream::connect(ingress.https).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    // It may be cut off.
    let _ = within(plain.read_to_end(&mut Vec::new())).await;
    assert_eq!(get_securely(&ingress, "a.example").await.status, 404);
}
