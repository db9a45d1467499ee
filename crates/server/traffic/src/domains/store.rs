//! Certificates with their keys. Each is one secret of the cluster, so it is encrypted, replaced as a whole,
//! and in backups. A name has a secret for each source, so no source can overwrite another.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::CertificateSource as Source;
use conduct_base::app::App;
use conduct_base::clock::wall;
use conduct_base::first_voter::{LOOK_INTERVAL, change};
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_core_nodes};
use conduct_model::{Digest, HostPattern, RequestId, SecretId, SortedMap, Wall};
use conduct_net::Sender;
use conduct_node::{Command, Object, Secret, View};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

/// The names of their secrets begin with this.
pub const CERTIFICATES: &str = "_cluster/tls-";
/// In one response to an agent.
const PAGE_CERTIFICATES_MAX: usize = 50;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The secret of the cluster that holds something about a domain.
pub(super) fn secret_about(kind: &str, name: &HostPattern) -> SecretId {
    SecretId::of_cluster(&format!(
        "{kind}-{:.32}",
        Digest::of(name.as_str().as_bytes()).to_string()
    ))
}

pub(super) fn certificate_id(name: &HostPattern, source: Source) -> SecretId {
    secret_about(["tls-cluster", "tls-acme", "tls-own"][source as usize], name)
}

pub(super) fn read_secret<T: DeserializeOwned>(app: &App, view: &View, id: &SecretId) -> Option<T> {
    let secret: Secret = view.objects.get(&id.to_string())?;
    serde_json::from_slice(&app.secrets_key.as_ref()?.decrypt(id, &secret.encrypted)?).ok()
}

/// The command that sets a secret.
pub(super) fn seal(
    app: &App,
    id: &SecretId,
    value: &impl Serialize,
    by: &str,
) -> anyhow::Result<Command> {
    let key =
        app.secrets_key.as_ref().context("this node has no key for secrets: use a core node")?;
    let secret = Secret {
        encrypted: key.encrypt(id, &serde_json::to_vec(value)?),
        changed_at: wall(),
        changed_by: by.to_owned(),
    };
    Ok(Command::set(&id.to_string(), &secret))
}

pub(super) async fn write_secret(
    app: &App,
    id: &SecretId,
    value: &impl Serialize,
) -> anyhow::Result<()> {
    change(&app.node, seal(app, id, value, "conductd")?).await
}

/// Does nothing if there is none.
pub(super) async fn delete_secret(app: &App, id: &SecretId) -> anyhow::Result<()> {
    match app.node.view().await?.objects.version::<Secret>(&id.to_string()) {
        Some(_) => change(&app.node, Command::delete::<Secret>(&id.to_string())).await,
        None => Ok(()),
    }
}

/// It has no `Debug`, so that no log line can show the key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Certificate {
    pub(super) name: HostPattern,
    pub(super) source: Source,
    /// The chain and the key.
    pub(super) pem: String,
    /// The directory of ACME that it came from.
    pub(super) directory: Option<String>,
    /// The last finished rotation of the cluster's keys when it was ordered.
    pub(super) rotation: u64,
    pub(super) issuer: String,
    pub(super) begins: Wall,
    pub(super) ends: Wall,
}

impl Certificate {
    /// Fails if the key belongs to another certificate, or that is not valid for the name.
    pub(super) fn read(
        name: &HostPattern,
        source: Source,
        pem: String,
    ) -> anyhow::Result<Certificate> {
        let key = conduct_io::tls::certified_key(&pem).map_err(|error| match error {
            rustls::Error::General(why) => anyhow::Error::msg(why),
            rustls::Error::InconsistentKeys(_) => {
                anyhow::anyhow!("the key does not belong to the first certificate")
            }
            error => error.into(),
        })?;
        let (_, parsed) = x509_parser::parse_x509_certificate(key.end_entity_cert()?)?;
        let example =
            rustls::pki_types::ServerName::try_from(name.as_str().replace('*', "any-name-0"))?;
        rustls::client::verify_server_name(&key.end_entity_cert()?.try_into()?, &example)
            .map_err(|_| anyhow::anyhow!("the certificate is not valid for {name}"))?;
        let issuer = parsed.issuer();
        let parts = [issuer.iter_organization().next(), issuer.iter_common_name().next()];
        let parts: Vec<&str> = parts.into_iter().filter_map(|it| it?.as_str().ok()).collect();
        let time = |it: x509_parser::time::ASN1Time| {
            Wall::from_millis(it.timestamp().max(0) as u64 * 1000)
        };
        Ok(Certificate {
            name: name.clone(),
            source,
            directory: None,
            rotation: 0,
            issuer: parts.join(" "),
            begins: time(parsed.validity().not_before),
            ends: time(parsed.validity().not_after),
            pem,
        })
    }

    pub(super) fn life(&self) -> Duration {
        Duration::from_millis(self.ends.as_millis().saturating_sub(self.begins.as_millis()))
    }

    /// When a third of its life is left.
    pub(super) fn renew_at(&self) -> Wall {
        Wall::from_millis(self.ends.as_millis() - self.life().as_millis() as u64 / 3)
    }

    pub(super) fn id(&self) -> SecretId {
        certificate_id(&self.name, self.source)
    }
}

/// The certificates that a core node has decrypted, by the name and the version of their secrets.
#[derive(Default)]
pub(crate) struct Certificates(Mutex<(Versions, Arc<Stored>)>);

type Versions = SortedMap<String, RequestId>;

#[derive(Default)]
pub(super) struct Stored(SortedMap<(HostPattern, Source), (RequestId, Arc<Certificate>)>);

fn versions(view: &View) -> Versions {
    let names = view
        .objects
        .encoded()
        .filter(|(kind, name, _)| *kind == Secret::KIND && name.starts_with(CERTIFICATES));
    names
        .filter_map(|(_, name, _)| Some((name.to_owned(), view.objects.version::<Secret>(name)?)))
        .collect()
}

/// Empty on an agent.
pub(super) fn stored(app: &App, view: &View) -> Arc<Stored> {
    let (now, mut cache) = (
        versions(view),
        app.part::<Certificates>().0.lock().unwrap_or_else(PoisonError::into_inner),
    );
    if cache.0 != now {
        let known: SortedMap<String, _> =
            cache.1.0.values().map(|it| (it.1.id().to_string(), it)).collect();
        let read = |(name, version): (&String, &RequestId)| match known.get(name) {
            Some((known, certificate)) if known == version => {
                Some((*version, Arc::clone(certificate)))
            }
            _ => Some((
                *version,
                Arc::new(read_secret::<Certificate>(app, view, &name.parse().ok()?)?),
            )),
        };
        let all: SortedMap<_, _> =
            now.iter().filter_map(read).map(|it| ((it.1.name.clone(), it.1.source), it)).collect();
        // One that no key opens yet is tried again.
        let is_complete = all.len() == now.len();
        *cache = (
            if is_complete { now } else { [(String::new(), RequestId::from_u128(0))].into() },
            Arc::new(Stored(all)),
        );
    }
    Arc::clone(&cache.1)
}

impl Stored {
    pub(super) fn all(&self) -> impl Iterator<Item = &Certificate> {
        self.0.values().map(|(_, it)| &**it)
    }

    pub(super) fn get(&self, name: &HostPattern, source: Source) -> Option<&Certificate> {
        self.0.get(&(name.clone(), source)).map(|(_, it)| &**it)
    }

    /// What callers of a name get: from the best source, for the name itself or for its wildcard.
    pub(super) fn served(&self, name: &HostPattern) -> Option<&Certificate> {
        let of = |source| self.get(name, source).or_else(|| self.get(&name.wildcard()?, source));
        [Source::Own, Source::Acme, Source::Cluster].into_iter().find_map(of)
    }

    fn for_ingress(&self) -> impl Iterator<Item = (String, String)> {
        let is_served = |it: &&Certificate| {
            self.served(&it.name).is_some_and(|served| std::ptr::eq(served, *it))
        };
        self.all().filter(is_served).map(|it| (it.name.to_string(), it.pem.clone()))
    }
}

/// Of the cluster's account with its authority. It is public: a challenge is answered with it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Thumbprint(pub(super) String);

impl Thumbprint {
    pub(super) const NAME: &str = "account";
}

impl Object for Thumbprint {
    const KIND: &'static str = "acme-thumbprint";
}

pub(crate) fn thumbprint(view: &View) -> Option<String> {
    view.objects.get::<Thumbprint>(Thumbprint::NAME).map(|it| it.0)
}

/// An agent that gets the keys of all certificates. Its name is the node's key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DomainAgent {}

impl Object for DomainAgent {
    const KIND: &'static str = "domain-agent";
}

fn may_have_keys(view: &View, agent: conduct_model::NodeKey) -> bool {
    view.objects.version::<DomainAgent>(&agent.to_string()).is_some()
}

/// Sends the certificates for the ingress of this node after each change. Until the first time, the ingress
/// keeps those that it has.
pub(crate) async fn follow_certificates(
    app: App,
    sender: watch::Sender<Option<Arc<SortedMap<String, String>>>>,
) {
    let (mut views, mut last, mut fetched) = (app.node.views(), None::<Arc<Stored>>, None);
    app.node.settled().await;
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let mut next = None;
        if app.settings.duty.is_core() {
            let now = stored(&app, &view);
            next = last
                .replace(Arc::clone(&now))
                .is_none_or(|it| !Arc::ptr_eq(&it, &now))
                .then(|| now.for_ingress().collect());
        } else if let wanted = Some(may_have_keys(&view, app.own).then(|| versions(&view)))
            && wanted != fetched
        {
            match fetch(&app, &view).await {
                Ok(all) => (next, fetched) = (Some(all), wanted),
                Err(why) => {
                    tracing::debug!(why, "could not get the certificates of domains");
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
        }
        if let Some(next) = next.map(Arc::new) {
            sender.send_if_modified(|it| it.replace(Arc::clone(&next)) != Some(next));
        }
        sleep(LOOK_INTERVAL / 2).await;
        if views.changed().await.is_err() {
            return;
        }
    }
}

async fn fetch(app: &App, view: &View) -> Result<SortedMap<String, String>, String> {
    let mut all = SortedMap::<String, String>::new();
    while may_have_keys(view, app.own) {
        let after = all.keys().next_back().cloned().unwrap_or_default();
        let page = ask_core_nodes(&app.net, view, &ShareCertificates { after }).await?;
        if page.is_empty() {
            break;
        }
        all.extend(page);
    }
    Ok(all)
}

/// Asks for the next certificates in the order of their names.
#[derive(Serialize, Deserialize)]
pub struct ShareCertificates {
    after: String,
}

impl PeerRequest for ShareCertificates {
    const NAME: &'static str = "certificates";
    type Response = Vec<(String, String)>;

    fn need(&self) -> Need<'_> {
        Need::Membership
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        anyhow::ensure!(
            may_have_keys(&app.node.latest_view(), from.key),
            "the node may not serve domains"
        );
        // The agent may know of a certificate that has not reached this node yet.
        change(&app.node, Command::ReadQuorum).await?;
        let all = stored(app, &*app.node.view().await?);
        Ok(all
            .for_ingress()
            .filter(|(name, _)| *name > self.after)
            .take(PAGE_CERTIFICATES_MAX)
            .collect())
    }
}
