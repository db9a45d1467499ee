//! ACME client. An order and its private key are replicated to a quorum before the order is
//! finalized, so another node can resume it if this one fails.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use conduct_access::keys::Rotations;
use conduct_api::{AcmeSettings, CertificateSource as Source, DnsProvider};
use conduct_base::app::App;
use conduct_base::first_voter::commit;
use conduct_base::unprivileged::create_temp_home;
use conduct_io::tasks::lock;
use conduct_model::{HostPattern, SecretId, SortedMap};
use conduct_node::{Command, View};
use http_body_util::{BodyExt as _, Limited};
use hyper::header::RETRY_AFTER;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error,
    ExternalAccountKey, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::domains::check::ChallengeKind;
use crate::domains::dns;
use crate::domains::store::{
    Certificate, Thumbprint, delete_secret, domain_secret_id, generate_domain_key, read_secret,
    thumbprint, write_secret,
};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RESPONSE_BYTES_MAX: usize = 48 * 1024;
/// How long to wait for the CA to validate a challenge, and again for it to issue the certificate.
const STEP_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const DNS_WAIT_MILLIS: u64 = 3_000;

pub(super) fn settings_id() -> SecretId {
    SecretId::internal("acme-settings")
}

pub(super) fn load_acme_settings(app: &App, view: &View) -> AcmeSettings {
    read_secret(app, view, &settings_id()).unwrap_or_default()
}

pub(super) fn directory_url(settings: &AcmeSettings) -> &str {
    settings.directory.as_deref().unwrap_or(LETS_ENCRYPT)
}

/// Decodes a key in standard or URL-safe Base64, since CAs use both.
pub(super) fn decode_key(key: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD
        .decode(key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_"))
        .ok()
}

pub(super) fn http_client(settings: &AcmeSettings) -> anyhow::Result<reqwest::Client> {
    conduct_io::tls::install_provider();
    let mut builder =
        reqwest::Client::builder().user_agent(concat!("conductd/", env!("CARGO_PKG_VERSION")));
    if let Some(root) = &settings.root {
        let roots = reqwest::Certificate::from_pem_bundle(root.as_bytes())
            .ok()
            .filter(|certificates| !certificates.is_empty());
        builder = builder.tls_certs_only(roots.context("the root CA contains no PEM certificate")?);
    }
    Ok(builder.timeout(REQUEST_TIMEOUT).build()?)
}

/// The kind of failure of a certificate request, which determines the backoff.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FailureKind {
    /// A network or server error, which does not count against the CA's rate limits.
    Unreachable,
    Rejected,
    /// The CA rate-limited the request. Holds the `Retry-After` duration, if any.
    RateLimited(Option<Duration>),
}

/// The cluster's ACME account and the settings that it was created with.
#[derive(Serialize, Deserialize)]
pub struct StoredAccount {
    directory: String,
    external_id: Option<String>,
    email: Option<String>,
    rotation: u64,
    credentials: Value,
}

#[derive(Serialize, Deserialize)]
pub struct PendingOrder {
    account: String,
    url: String,
    key: String,
}

pub(super) fn pending_order_id(name: &HostPattern) -> SecretId {
    domain_secret_id("acme-order", name)
}

/// An HTTP client that records the `Retry-After` header of the CA's latest response.
#[derive(Clone)]
struct Http(reqwest::Client, Arc<Mutex<Option<Duration>>>);

impl HttpClient for Http {
    fn request(
        &self,
        request: hyper::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let Http(client, retry_after) = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap_or_else(|never| match never {}).to_bytes();
            let request =
                client.request(head.method, head.uri.to_string()).headers(head.headers).body(body);
            let response = hyper::Response::from(
                request.send().await.map_err(|error| Error::Other(error.into()))?,
            );

            let seconds = response
                .headers()
                .get(RETRY_AFTER)
                .and_then(|value| value.to_str().ok()?.parse().ok());
            *lock(&retry_after) = seconds.map(Duration::from_secs);
            Ok(response.map(|body| Limited::new(body, RESPONSE_BYTES_MAX)).into())
        })
    }
}

pub(super) struct AcmeClient<'a> {
    app: &'a App,
    settings: &'a AcmeSettings,
    http: Http,
}

impl<'a> AcmeClient<'a> {
    pub(super) fn new(app: &'a App, settings: &'a AcmeSettings) -> anyhow::Result<AcmeClient<'a>> {
        Ok(AcmeClient { app, settings, http: Http(http_client(settings)?, Arc::default()) })
    }

    pub(super) fn classify_error(&self, error: &anyhow::Error) -> FailureKind {
        match error.downcast_ref() {
            Some(Error::Api(problem)) if has_problem_type(problem, "rateLimited") => {
                FailureKind::RateLimited(*lock(&self.http.1))
            }
            Some(Error::Api(problem))
                if problem.status >= Some(500) || has_problem_type(problem, "badNonce") =>
            {
                FailureKind::Unreachable
            }
            Some(Error::Other(_) | Error::Json(_)) => FailureKind::Unreachable,
            _ => FailureKind::Rejected,
        }
    }

    /// Loads the ACME account, creating it if necessary. Must not be called concurrently.
    ///
    /// The ingresses need the account's key thumbprint to respond to HTTP-01 challenges. The
    /// returned `bool` is true if this call has only just published the thumbprint.
    pub(super) async fn ensure_account(&self) -> anyhow::Result<(Account, bool)> {
        let AcmeSettings { email, external_account, .. } = self.settings;
        let id = SecretId::internal("acme-account");
        let view = self.app.node.view().await?;
        let builder = Account::builder_with_http(Box::new(self.http.clone()));
        let directory = directory_url(self.settings).to_owned();
        let external_id = external_account.as_ref().map(|account| account.id.clone());
        let contact = email.as_ref().map(|address| format!("mailto:{address}"));
        let contact = Vec::from_iter(contact.as_deref());

        let rotation = last_rotation(&view);
        let saved = read_secret::<StoredAccount>(self.app, &view, &id);
        let matching = saved.filter(|stored| {
            (&stored.directory, &stored.external_id) == (&directory, &external_id)
        });
        let outdated = matching
            .as_ref()
            .filter(|stored| stored.rotation != rotation)
            .map(|stored| stored.credentials.clone());

        let account = match matching {
            Some(existing) if outdated.is_none() => {
                let account = builder
                    .from_credentials(serde_json::from_value(existing.credentials.clone())?)
                    .await?;
                if existing.email != *email {
                    account.update_contacts(&contact).await?;
                    write_secret(
                        self.app,
                        &id,
                        &StoredAccount { email: email.clone(), ..existing },
                    )
                    .await?;
                }
                account
            }
            _ => {
                let key = |external: &conduct_api::ExternalAccount| {
                    Some(ExternalAccountKey::new(external.id.clone(), &decode_key(&external.key)?))
                };
                let new = NewAccount {
                    contact: &contact,
                    terms_of_service_agreed: true,
                    only_return_existing: false,
                };
                let (account, credentials) = builder
                    .create(
                        &new,
                        directory.clone(),
                        external_account.as_ref().and_then(key).as_ref(),
                    )
                    .await?;

                let stored = StoredAccount {
                    directory,
                    external_id,
                    email: email.clone(),
                    rotation,
                    credentials: json!(credentials),
                };
                write_secret(self.app, &id, &stored).await?;
                if let Some(old) = outdated
                    && let Err(error) = self.deactivate(old).await
                {
                    tracing::warn!("could not deactivate the previous ACME account: {error:#}");
                }
                account
            }
        };

        let is_new = thumbprint(&view).as_deref() != Some(account.key_thumbprint());
        if is_new {
            commit(
                &self.app.node,
                Command::set(Thumbprint::NAME, &Thumbprint(account.key_thumbprint().to_owned())),
            )
            .await?;
        }
        Ok((account, is_new))
    }

    /// Deactivates an old ACME account, whose domain authorizations would otherwise stay valid for
    /// weeks.
    async fn deactivate(&self, credentials: Value) -> anyhow::Result<()> {
        let builder = Account::builder_with_http(Box::new(self.http.clone()));
        Ok(builder
            .from_credentials(serde_json::from_value(credentials)?)
            .await?
            .deactivate()
            .await?)
    }

    /// Requests a certificate from the CA, then stores and returns it.
    pub(super) async fn request_certificate(
        &self,
        account: &Account,
        name: &HostPattern,
        challenge: ChallengeKind,
    ) -> anyhow::Result<Certificate> {
        let rotation = last_rotation(&*self.app.node.view().await?);
        let result = match (&self.settings.dns, challenge) {
            (Some(DnsProvider::Lego { provider, environment }), ChallengeKind::Dns) => {
                self.request_with_lego(account, name, provider, environment).await
            }
            (provider, ChallengeKind::Dns) => {
                self.request_directly(account, name, provider.as_ref()).await
            }
            (_, ChallengeKind::Http) => self.request_directly(account, name, None).await,
        };

        if let Err(error) = &result
            && let Some(Error::Api(problem)) = error.downcast_ref()
            && (has_problem_type(problem, "accountDoesNotExist")
                || has_problem_type(problem, "unauthorized"))
        {
            delete_secret(self.app, &SecretId::internal("acme-account")).await?;
        }

        let certificate = result.and_then(|pem| Certificate::from_pem(name, Source::Acme, pem));
        let certificate = certificate.map(|issued| Certificate {
            directory: Some(directory_url(self.settings).to_owned()),
            rotation,
            ..issued
        });
        if let Ok(certificate) = &certificate {
            write_secret(self.app, &certificate.id(), certificate).await?;
        }

        if certificate
            .as_ref()
            .err()
            .is_none_or(|error| self.classify_error(error) == FailureKind::Rejected)
        {
            delete_secret(self.app, &pending_order_id(name)).await?;
        }
        certificate
    }

    async fn request_directly(
        &self,
        account: &Account,
        name: &HostPattern,
        dns: Option<&DnsProvider>,
    ) -> anyhow::Result<String> {
        let pending = read_secret::<PendingOrder>(
            self.app,
            &*self.app.node.view().await?,
            &pending_order_id(name),
        );
        let mut resumed = None;
        if let Some(PendingOrder { url, key, .. }) =
            pending.filter(|order| order.account == account.id())
        {
            resumed = match account.order(url).await {
                Ok(mut order) => (order.state().status != OrderStatus::Invalid)
                    .then_some((order, KeyPair::from_pem(&key)?)),
                // The CA no longer has this order.
                Err(Error::Api(problem)) if problem.status < Some(500) => None,
                Err(error) => return Err(error.into()),
            };
        }

        let (mut order, key) = match resumed {
            Some(resumed) => resumed,
            None => {
                let order =
                    account.new_order(&NewOrder::new(&[Identifier::Dns(name.to_string())])).await?;
                let key = generate_domain_key()?;
                tracing::info!(domain = %name, "certificate requested");
                let pending = PendingOrder {
                    account: account.id().to_owned(),
                    url: order.url().to_owned(),
                    key: key.serialize_pem(),
                };
                write_secret(self.app, &pending_order_id(name), &pending).await?;
                (order, key)
            }
        };

        let record = format!("_acme-challenge.{}", name.as_str().trim_start_matches("*."));
        let mut values = Vec::new();
        let validation = self.solve_challenges(&mut order, dns, &record, &mut values).await;
        for value in &values {
            if let Some(provider) = dns
                && let Err(error) = dns::change_record(
                    &self.app.settings,
                    provider,
                    &record,
                    &[dns::Change::Remove(value.clone())],
                )
                .await
            {
                tracing::warn!(record, "could not remove the DNS-01 challenge record: {error:#}");
            }
        }
        validation?;

        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(signing_request(name, &key)?.der()).await?;
        }
        wait_while(&mut order, OrderStatus::Processing).await?;
        let chain =
            order.certificate().await?.context("the CA did not issue the certificate in time")?;
        Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
    }

    /// Completes the challenges of an ACME order. HTTP-01 needs no setup, because every ingress
    /// responds automatically. DNS-01 creates TXT records, and appends their values to `values` so
    /// that the caller can delete them later.
    async fn solve_challenges(
        &self,
        order: &mut Order,
        dns: Option<&DnsProvider>,
        record: &str,
        values: &mut Vec<String>,
    ) -> anyhow::Result<()> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let kind = if dns.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 };
            let mut challenge = authorization
                .challenge(kind.clone())
                .with_context(|| format!("the CA does not offer the {kind:?} challenge"))?;
            if let Some(provider) = dns {
                let value = challenge.key_authorization().dns_value();
                dns::change_record(
                    &self.app.settings,
                    provider,
                    record,
                    &[dns::Change::Add(value.clone())],
                )
                .await?;
                values.push(value);
                sleep(Duration::from_millis(self.settings.dns_wait_ms.unwrap_or(DNS_WAIT_MILLIS)))
                    .await;
            }
            // Another node may already have submitted this challenge.
            if challenge.status == instant_acme::ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }

        wait_while(order, OrderStatus::Pending).await?;
        if order.state().status != OrderStatus::Invalid {
            return Ok(());
        }

        // Prefer the challenge's error, which describes what the CA observed.
        let order_error = order.state().error.clone();
        let mut authorizations = order.authorizations();
        let mut problem = None;
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            problem = problem.or(authorization
                .refresh()
                .await?
                .challenges
                .iter()
                .find_map(|challenge| challenge.error.clone()));
        }
        let detail = problem.or(order_error).and_then(|problem| problem.detail);
        anyhow::bail!("the CA could not validate the challenge: {}", detail.unwrap_or_default())
    }

    /// Requests a certificate through `lego`, which receives the account and a CSR but never the
    /// certificate's private key.
    async fn request_with_lego(
        &self,
        account: &Account,
        name: &HostPattern,
        provider: &str,
        environment: &SortedMap<String, String>,
    ) -> anyhow::Result<String> {
        const USER: &str = "cluster";
        let stored: Option<StoredAccount> = read_secret(
            self.app,
            &*self.app.node.view().await?,
            &SecretId::internal("acme-account"),
        );
        let account_key = stored.and_then(|stored| {
            pkcs8_to_sec1(&decode_key(stored.credentials["key_pkcs8"].as_str()?)?)
        });

        let key = generate_domain_key()?;
        let url = directory_url(self.settings);
        let server = url
            .trim_start_matches("https://")
            .split('/')
            .next()
            .unwrap_or_default()
            .replace(':', "_");
        let home = format!("accounts/{server}/{USER}");
        let registration = json!({"email": USER, "registration": {"body": {"status": "valid"}, "uri": account.id()}});
        let files = [
            (format!("{home}/account.json"), registration.to_string()),
            (
                format!("{home}/keys/{USER}.key"),
                account_key.context("cannot read the ACME account key")?,
            ),
            ("request.pem".to_owned(), signing_request(name, &key)?.pem()?),
            ("root.pem".to_owned(), self.settings.root.clone().unwrap_or_default()),
        ];
        let dir = create_temp_home(
            dns::HELPER_UID,
            files.map(|(path, text)| (path.into(), text)).into(),
        )?;

        let mut lego = tokio::process::Command::new("lego");
        let mut environment = environment.clone();
        lego.args([
            "--accept-tos",
            "--email",
            USER,
            "--server",
            url,
            "--dns",
            provider,
            "--filename",
            "new",
        ]);
        lego.arg("--path").arg(dir.path()).arg("--csr").arg(dir.path().join("request.pem"));
        if let Some(resolver) = self.settings.resolver {
            lego.args(["--dns.resolvers", &resolver.to_string(), "--dns.disable-cp"]);
        }
        if self.settings.root.is_some() {
            environment.insert(
                "LEGO_CA_CERTIFICATES".to_owned(),
                dir.path().join("root.pem").display().to_string(),
            );
        }
        if self.settings.external_account.is_some() {
            // `lego` requires these flags but ignores them for an existing account.
            lego.args(["--eab", "--kid", "unused", "--hmac", "unused"]);
        }
        lego.arg("run");

        tracing::info!(domain = %name, "certificate requested");
        dns::run_helper(lego, &environment).await.context(
            "lego failed (every core node needs a lego build that includes your DNS provider)",
        )?;

        let mut chain = String::new();
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
        let path = dir.path().join("certificates/new.crt");
        let file = File::options().read(true).custom_flags(flags).open(path)?;
        file.take(RESPONSE_BYTES_MAX as u64).read_to_string(&mut chain)?;
        Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
    }
}

/// Returns the sequence number of the last completed rotation of the cluster's keys. ACME accounts
/// and certificates from before that rotation are replaced too, because a node that was removed
/// from the cluster may still have their private keys.
pub(super) fn last_rotation(view: &View) -> u64 {
    Rotations::from_objects(&view.objects).last_completed().map_or(0, |rotation| rotation.number)
}

fn has_problem_type(problem: &instant_acme::Problem, kind: &str) -> bool {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()) == Some(kind)
}

fn signing_request(
    name: &HostPattern,
    key: &KeyPair,
) -> anyhow::Result<rcgen::CertificateSigningRequest> {
    /// Maximum length of an X.509 common name.
    const COMMON_NAME_BYTES_MAX: usize = 64;
    let mut params = CertificateParams::new([name.to_string()])?;
    params.distinguished_name = DistinguishedName::new();
    if name.as_str().len() <= COMMON_NAME_BYTES_MAX {
        params.distinguished_name.push(rcgen::DnType::CommonName, name.as_str());
    }
    Ok(params.serialize_request(key)?)
}

/// Converts a P-256 key from PKCS #8 to the SEC1 PEM format that `lego` reads. The private scalar
/// is at a fixed offset.
fn pkcs8_to_sec1(pkcs8: &[u8]) -> Option<String> {
    const CURVE: [u8; 12] = [0xa0, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    let scalar = pkcs8.get(31..68).filter(|bytes| bytes.starts_with(&[2, 1, 1, 4, 32]))?;
    Some(pem::encode(&pem::Pem::new("EC PRIVATE KEY", [&[0x30, 49], scalar, &CURVE].concat())))
}

async fn wait_while(order: &mut Order, status: OrderStatus) -> anyhow::Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut interval = POLL_INTERVAL;
    while order.state().status == status {
        anyhow::ensure!(
            Instant::now() < deadline,
            "the ACME order was still {status:?} after {STEP_TIMEOUT:?}"
        );
        sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(interval * 3 / 2);
        order.refresh().await?;
    }
    Ok(())
}
