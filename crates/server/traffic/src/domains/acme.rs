//! One order from an authority of ACME. The order and its key are on a quorum before it is completed, so the
//! next node goes on with it if this one dies.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use conduct_access::keys::Rotations;
use conduct_api::{AcmeSettings, CertificateSource as Source, DnsProvider};
use conduct_base::app::App;
use conduct_base::first_voter::change;
use conduct_base::unprivileged::home_for;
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

use crate::domains::check::Proof;
use crate::domains::dns;
use crate::domains::store::{
    Certificate, Thumbprint, delete_secret, read_secret, secret_about, thumbprint, write_secret,
};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 48 * 1024;
/// For the authority to check a proof, and likewise to sign.
const STEP_TIME_MAX: Duration = Duration::from_secs(5 * 60);
const POLL_PAUSE: Duration = Duration::from_millis(200);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(5);
const DNS_WAIT_MILLIS: u64 = 3_000;

pub(super) fn settings_id() -> SecretId {
    SecretId::of_cluster("acme-settings")
}

pub(super) fn settings_of(app: &App, view: &View) -> AcmeSettings {
    read_secret(app, view, &settings_id()).unwrap_or_default()
}

pub(super) fn directory(settings: &AcmeSettings) -> &str {
    settings.directory.as_deref().unwrap_or(LETS_ENCRYPT)
}

/// Authorities hand out either alphabet of Base64.
pub(super) fn decode_key(key: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD
        .decode(key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_"))
        .ok()
}

pub(super) fn http_client(settings: &AcmeSettings) -> anyhow::Result<reqwest::Client> {
    // Fails if the process has one already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder =
        reqwest::Client::builder().user_agent(concat!("conductd/", env!("CARGO_PKG_VERSION")));
    if let Some(root) = &settings.root {
        let roots =
            reqwest::Certificate::from_pem_bundle(root.as_bytes()).ok().filter(|it| !it.is_empty());
        builder = builder.tls_certs_only(roots.context("the root has no certificate as PEM")?);
    }
    Ok(builder.timeout(REQUEST_TIME_MAX).build()?)
}

/// Why an order has failed, for the time of the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Setback {
    /// Nothing was counted against the limits of the authority.
    Unreachable,
    Refused,
    /// With the time that the authority has named.
    RateLimited(Option<Duration>),
}

/// The account of the cluster, with what it was made for.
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

pub(super) fn pending_id(name: &HostPattern) -> SecretId {
    secret_about("acme-order", name)
}

/// Remembers how long the authority last asked to wait.
#[derive(Clone)]
struct Http(reqwest::Client, Arc<Mutex<Option<Duration>>>);

impl HttpClient for Http {
    fn request(
        &self,
        request: hyper::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let Http(client, wait) = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap_or_else(|never| match never {}).to_bytes();
            let request =
                client.request(head.method, head.uri.to_string()).headers(head.headers).body(body);
            let response =
                hyper::Response::from(request.send().await.map_err(|it| Error::Other(it.into()))?);
            let seconds =
                response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
            *wait.lock().unwrap_or_else(PoisonError::into_inner) = seconds.map(Duration::from_secs);
            Ok(response.map(|it| Limited::new(it, RESPONSE_BYTES_MAX)).into())
        })
    }
}

pub(super) struct Client<'a> {
    app: &'a App,
    settings: &'a AcmeSettings,
    http: Http,
}

impl<'a> Client<'a> {
    pub(super) fn new(app: &'a App, settings: &'a AcmeSettings) -> anyhow::Result<Client<'a>> {
        Ok(Client { app, settings, http: Http(http_client(settings)?, Arc::default()) })
    }

    pub(super) fn setback(&self, error: &anyhow::Error) -> Setback {
        match error.downcast_ref() {
            Some(Error::Api(problem)) if is_kind(problem, "rateLimited") => {
                Setback::RateLimited(*self.http.1.lock().unwrap_or_else(PoisonError::into_inner))
            }
            Some(Error::Api(problem))
                if problem.status >= Some(500) || is_kind(problem, "badNonce") =>
            {
                Setback::Unreachable
            }
            Some(Error::Other(_) | Error::Json(_)) => Setback::Unreachable,
            _ => Setback::Refused,
        }
    }

    /// Creates the account if there is none. Returns whether the ingresses have only now learned its thumbprint.
    /// Call it for one order at a time.
    pub(super) async fn account(&self) -> anyhow::Result<(Account, bool)> {
        let (AcmeSettings { email, external_account, .. }, id) =
            (self.settings, SecretId::of_cluster("acme-account"));
        let (view, builder) =
            (self.app.node.view().await?, Account::builder_with_http(Box::new(self.http.clone())));
        let (directory, external_id) = (
            directory(self.settings).to_owned(),
            external_account.as_ref().map(|it| it.id.clone()),
        );
        let contact = email.as_ref().map(|it| format!("mailto:{it}"));
        let contact = Vec::from_iter(contact.as_deref());
        let (rotation, known) =
            (rotation(&view), read_secret::<StoredAccount>(self.app, &view, &id));
        let known =
            known.filter(|it| (&it.directory, &it.external_id) == (&directory, &external_id));
        let outdated =
            known.as_ref().filter(|it| it.rotation != rotation).map(|it| it.credentials.clone());
        let account = match known.filter(|_| outdated.is_none()) {
            Some(known) => {
                let account = builder
                    .from_credentials(serde_json::from_value(known.credentials.clone())?)
                    .await?;
                if known.email != *email {
                    account.update_contacts(&contact).await?;
                    write_secret(self.app, &id, &StoredAccount { email: email.clone(), ..known })
                        .await?;
                }
                account
            }
            None => {
                let key = |it: &conduct_api::ExternalAccount| {
                    Some(ExternalAccountKey::new(it.id.clone(), &decode_key(&it.key)?))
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
                    tracing::warn!(
                        "could not close the earlier account at the authority: {error:#}"
                    );
                }
                account
            }
        };
        let is_new = thumbprint(&view).as_deref() != Some(account.key_thumbprint());
        if is_new {
            change(
                &self.app.node,
                Command::set(Thumbprint::NAME, &Thumbprint(account.key_thumbprint().to_owned())),
            )
            .await?;
        }
        Ok((account, is_new))
    }

    /// An authority remembers for weeks which names an account has proven.
    async fn deactivate(&self, credentials: Value) -> anyhow::Result<()> {
        let builder = Account::builder_with_http(Box::new(self.http.clone()));
        Ok(builder
            .from_credentials(serde_json::from_value(credentials)?)
            .await?
            .deactivate()
            .await?)
    }

    /// Stores the certificate, and returns it.
    pub(super) async fn order(
        &self,
        account: &Account,
        name: &HostPattern,
        proof: Proof,
    ) -> anyhow::Result<Certificate> {
        let rotation = rotation(&*self.app.node.view().await?);
        let ordered = match (&self.settings.dns, proof) {
            (Some(DnsProvider::Lego { provider, environment }), Proof::Dns) => {
                self.order_by_lego(account, name, (provider, environment)).await
            }
            (provider, _) => {
                self.order_itself(account, name, provider.as_ref().filter(|_| proof == Proof::Dns))
                    .await
            }
        };
        if let Err(error) = &ordered
            && let Some(Error::Api(problem)) = error.downcast_ref()
            && (is_kind(problem, "accountDoesNotExist") || is_kind(problem, "unauthorized"))
        {
            delete_secret(self.app, &SecretId::of_cluster("acme-account")).await?;
        }
        let certificate = ordered.and_then(|pem| Certificate::read(name, Source::Acme, pem));
        let certificate = certificate.map(|it| Certificate {
            directory: Some(directory(self.settings).to_owned()),
            rotation,
            ..it
        });
        if let Ok(certificate) = &certificate {
            write_secret(self.app, &certificate.id(), certificate).await?;
        }
        if certificate.as_ref().err().is_none_or(|it| self.setback(it) == Setback::Refused) {
            delete_secret(self.app, &pending_id(name)).await?;
        }
        certificate
    }

    async fn order_itself(
        &self,
        account: &Account,
        name: &HostPattern,
        dns: Option<&DnsProvider>,
    ) -> anyhow::Result<String> {
        let pending =
            read_secret::<PendingOrder>(self.app, &*self.app.node.view().await?, &pending_id(name));
        let mut resumed = None;
        if let Some(PendingOrder { url, key, .. }) = pending.filter(|it| it.account == account.id())
        {
            resumed = match account.order(url).await {
                Ok(mut order) => (order.state().status != OrderStatus::Invalid)
                    .then_some((order, KeyPair::from_pem(&key)?)),
                // The authority has forgotten it.
                Err(Error::Api(problem)) if problem.status < Some(500) => None,
                Err(error) => return Err(error.into()),
            };
        }
        let (mut order, key) = match resumed {
            Some(resumed) => resumed,
            None => {
                let (order, key) = (
                    account.new_order(&NewOrder::new(&[Identifier::Dns(name.to_string())])).await?,
                    KeyPair::generate()?,
                );
                tracing::info!(domain = %name, "certificate ordered");
                let pending = PendingOrder {
                    account: account.id().to_owned(),
                    url: order.url().to_owned(),
                    key: key.serialize_pem(),
                };
                write_secret(self.app, &pending_id(name), &pending).await?;
                (order, key)
            }
        };
        let (record, mut values) =
            (format!("_acme-challenge.{}", name.as_str().trim_start_matches("*.")), Vec::new());
        let proven = self.prove(&mut order, dns, (&record, &mut values)).await;
        for value in &values {
            if let Some(provider) = dns
                && let Err(error) =
                    dns::change_record(&self.app.settings, provider, (&record, value), false).await
            {
                tracing::warn!(record, "could not remove the record of a challenge: {error:#}");
            }
        }
        proven?;
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(signing_request(name, &key)?.der()).await?;
        }
        wait_while(&mut order, OrderStatus::Processing).await?;
        let chain = order.certificate().await?.context("the authority has not signed in time")?;
        Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
    }

    /// Any ingress answers a challenge over HTTP by itself. `values` gets those that are written to DNS.
    async fn prove(
        &self,
        order: &mut Order,
        dns: Option<&DnsProvider>,
        (record, values): (&str, &mut Vec<String>),
    ) -> anyhow::Result<()> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let kind = if dns.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 };
            let mut challenge = authorization
                .challenge(kind.clone())
                .with_context(|| format!("the authority offers no challenge {kind:?}"))?;
            if let Some(provider) = dns {
                let value = challenge.key_authorization().dns_value();
                dns::change_record(&self.app.settings, provider, (record, &value), true).await?;
                values.push(value);
                sleep(Duration::from_millis(self.settings.dns_wait_ms.unwrap_or(DNS_WAIT_MILLIS)))
                    .await;
            }
            // A node before this one may have come further.
            if challenge.status == instant_acme::ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
        wait_while(order, OrderStatus::Pending).await?;
        if order.state().status != OrderStatus::Invalid {
            return Ok(());
        }
        // The challenge says what the authority has seen.
        let (general, mut authorizations) = (order.state().error.clone(), order.authorizations());
        let mut problem = None;
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            problem = problem.or(authorization
                .refresh()
                .await?
                .challenges
                .iter()
                .find_map(|it| it.error.clone()));
        }
        let detail = problem.or(general).and_then(|it| it.detail);
        anyhow::bail!("the authority did not accept the proof: {}", detail.unwrap_or_default())
    }

    /// `lego` gets the account and a request, and never sees the key of the certificate.
    async fn order_by_lego(
        &self,
        account: &Account,
        name: &HostPattern,
        (provider, environment): (&str, &SortedMap<String, String>),
    ) -> anyhow::Result<String> {
        const USER: &str = "cluster";
        let stored: Option<StoredAccount> = read_secret(
            self.app,
            &*self.app.node.view().await?,
            &SecretId::of_cluster("acme-account"),
        );
        let account_key =
            stored.and_then(|it| sec1_key(&decode_key(it.credentials["key_pkcs8"].as_str()?)?));
        let (key, url) = (KeyPair::generate()?, directory(self.settings));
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
                account_key.context("the key of the account is unreadable")?,
            ),
            ("request.pem".to_owned(), signing_request(name, &key)?.pem()?),
            ("root.pem".to_owned(), self.settings.root.clone().unwrap_or_default()),
        ];
        let folder =
            home_for(dns::PROGRAM_ID, files.map(|(path, text)| (path.into(), text)).into())?;
        let (mut lego, mut environment) =
            (tokio::process::Command::new("lego"), environment.clone());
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
        lego.arg("--path").arg(folder.path()).arg("--csr").arg(folder.path().join("request.pem"));
        if let Some(resolver) = self.settings.resolver {
            lego.args(["--dns.resolvers", &resolver.to_string(), "--dns.disable-cp"]);
        }
        if self.settings.root.is_some() {
            environment.insert(
                "LEGO_CA_CERTIFICATES".to_owned(),
                folder.path().join("root.pem").display().to_string(),
            );
        }
        if self.settings.external_account.is_some() {
            // It insists on these, and does not read them for an account that exists.
            lego.args(["--eab", "--kid", "unused", "--hmac", "unused"]);
        }
        lego.arg("run");
        tracing::info!(domain = %name, "certificate ordered");
        dns::run(lego, &environment)
            .await
            .context("lego has failed (all core nodes need the package lego)")?;
        let (mut chain, flags) = (String::new(), nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK);
        let path = folder.path().join("certificates/new.crt");
        let file = File::options().read(true).custom_flags(flags).open(path)?;
        file.take(RESPONSE_BYTES_MAX as u64).read_to_string(&mut chain)?;
        Ok(format!("{}\n{}", chain.trim_end(), key.serialize_pem()))
    }
}

/// The last finished rotation of the cluster's keys. A removed node may know the account and the keys of
/// certificates from before it, so the cluster replaces them.
pub(super) fn rotation(view: &View) -> u64 {
    Rotations::of(&view.objects).finished().map_or(0, |it| it.number)
}

fn is_kind(problem: &instant_acme::Problem, kind: &str) -> bool {
    problem.r#type.as_deref().and_then(|it| it.rsplit(':').next()) == Some(kind)
}

fn signing_request(
    name: &HostPattern,
    key: &KeyPair,
) -> anyhow::Result<rcgen::CertificateSigningRequest> {
    /// The limit of X.509 for a common name.
    const COMMON_NAME_BYTES_MAX: usize = 64;
    let mut params = CertificateParams::new([name.to_string()])?;
    params.distinguished_name = DistinguishedName::new();
    if name.as_str().len() <= COMMON_NAME_BYTES_MAX {
        params.distinguished_name.push(rcgen::DnType::CommonName, name.as_str());
    }
    Ok(params.serialize_request(key)?)
}

/// A key of P-256 in the form that `lego` reads. PKCS #8 has its number at a fixed place.
fn sec1_key(pkcs8: &[u8]) -> Option<String> {
    const CURVE: [u8; 12] = [0xa0, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    let number = pkcs8.get(31..68).filter(|it| it.starts_with(&[2, 1, 1, 4, 32]))?;
    Some(pem::encode(&pem::Pem::new("EC PRIVATE KEY", [&[0x30, 49], number, &CURVE].concat())))
}

async fn wait_while(order: &mut Order, status: OrderStatus) -> anyhow::Result<()> {
    let (deadline, mut pause) = (Instant::now() + STEP_TIME_MAX, POLL_PAUSE);
    while order.state().status == status {
        anyhow::ensure!(
            Instant::now() < deadline,
            "the order was still {status:?} after {STEP_TIME_MAX:?}"
        );
        sleep(pause).await;
        pause = POLL_PAUSE_MAX.min(pause * 3 / 2);
        order.refresh().await?;
    }
    Ok(())
}
