//! ACME Renewal Information (RFC 9773). A CA moves the renewal window of a revoked certificate into
//! the past.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use conduct_api::{AcmeSettings, Timestamp};
use conduct_base::app::App;
use conduct_base::clock::wall;
use conduct_io::tasks::lock;
use conduct_model::{Digest, HostPattern, SortedMap, WallTime};
use serde_json::Value;
use x509_parser::extensions::ParsedExtension;

use crate::domains::acme::{RESPONSE_BYTES_MAX, directory_url, http_client, load_acme_settings};
use crate::domains::store::{Certificate, load_certificates};

/// The interval that Let's Encrypt asks for.
const POLL_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The certificates that the CA wants renewed now. Not replicated: a new lease holder asks again.
#[derive(Default)]
pub(super) struct EarlyRenewals(Mutex<SortedMap<HostPattern, Digest>>);

impl EarlyRenewals {
    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        lock(&self.0)
            .get(&certificate.name)
            .is_some_and(|digest| *digest == Digest::of(certificate.pem.as_bytes()))
    }
}

/// Polls the CA while this node holds `lease`.
pub(super) async fn poll(app: App, lease: &str) {
    let mut leases = app.node.leases();
    while leases.wait_for(|held| held.contains_key(lease)).await.is_ok() {
        let view = app.node.latest_view();
        let settings = load_acme_settings(&app, &view);
        let certificates = Vec::from_iter(load_certificates(&app, &view).all().cloned());
        drop(view);

        for Certificate { name, pem, directory, .. } in certificates {
            if directory.as_deref() != Some(directory_url(&settings)) {
                continue;
            }
            match fetch_window_start(&settings, &pem).await {
                Ok(Some(start)) if start <= wall() => {
                    tracing::info!(domain = %name, "the CA asks for a renewal");
                    lock(&app.extension::<EarlyRenewals>().0)
                        .insert(name, Digest::of(pem.as_bytes()));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(domain = %name, "could not get renewal information: {error:#}");
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns when a certificate's renewal window starts, or `None` if the CA does not support ARI.
async fn fetch_window_start(
    settings: &AcmeSettings,
    chain: &str,
) -> anyhow::Result<Option<WallTime>> {
    let client = http_client(settings)?;
    let directory = get_json(&client, directory_url(settings)).await?;
    let Some(base) = directory["renewalInfo"].as_str() else { return Ok(None) };
    let url = format!("{}/{}", base.trim_end_matches('/'), certificate_identifier(chain)?);
    let info = get_json(&client, &url).await?;
    let start = info["suggestedWindow"]["start"].as_str().context("the CA suggests no window")?;
    Ok(Some(start.parse::<Timestamp>()?.0))
}

async fn get_json(client: &reqwest::Client, url: &str) -> anyhow::Result<Value> {
    let mut response = client.get(url).send().await?.error_for_status()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        anyhow::ensure!(body.len() <= RESPONSE_BYTES_MAX, "the response is too large");
    }
    Ok(serde_json::from_slice(&body)?)
}

fn certificate_identifier(chain: &str) -> anyhow::Result<String> {
    let leaf = pem::parse(chain)?;
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf.contents())?;
    let key = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
        _ => None,
    });
    let key = key.context("the certificate does not identify its issuer's key")?;
    Ok([key.0, parsed.raw_serial()].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join("."))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use axum::routing::get;

    use super::*;

    #[tokio::test]
    async fn the_renewal_window_is_requested_by_issuer_key_and_serial_number() {
        let mut params = rcgen::CertificateParams::default();
        params.serial_number = Some(rcgen::SerialNumber::from_slice(&[0x87, 0x65, 0x43, 0x21]));
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![1, 2, 3]);
        params.use_authority_key_identifier_extension = true;
        let chain = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let directory = format!(r#"{{"renewalInfo": "{url}/ari"}}"#);
        let window = r#"{"suggestedWindow": {"start": "1970-01-01T00:00:01Z"}}"#;
        let ca = axum::Router::new()
            .route("/", get(move || ready(directory.clone())))
            .route("/ari/AQID.AIdlQyE", get(move || ready(window)));
        let settings = AcmeSettings {
            directory: Some(url),
            root: Some(chain.clone()),
            ..AcmeSettings::default()
        };
        tokio::select! {
            _ = axum::serve(listener, ca).into_future() => panic!("the CA has stopped"),
            start = fetch_window_start(&settings, &chain) => {
                assert_eq!(start.unwrap(), Some(WallTime::from_millis(1000)));
            }
        }
    }
}
