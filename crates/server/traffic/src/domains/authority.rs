//! The cluster's own authority for domains. It signs private names, and public ones until their real
//! certificate has come.
//!
//! It is not the authority of the nodes: a project chooses its domains, and must not get a certificate that a
//! node or a client would take for that of a node.

use std::sync::Arc;
use std::time::Duration;

use conduct_access::claims::wanted_domains;
use conduct_api::CertificateSource as Source;
use conduct_base::app::App;
use conduct_base::clock::wall;
use conduct_base::first_voter::{LOOK_INTERVAL, change};
use conduct_model::{Digest, HostPattern, SecretId};
use conduct_node::{Command, View};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PublicKeyData as _,
};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tokio::time::{sleep, timeout};

use crate::domains::store::{
    Certificate, Stored, delete_secret, read_secret, stored, write_secret,
};

const AUTHORITY_DAYS: i64 = 3650;
const CERTIFICATE_DAYS: i64 = 90;
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub struct Authority {
    name: String,
    pub(super) certificate: String,
    key: String,
}

fn secret_id() -> SecretId {
    SecretId::of_cluster("domain-authority")
}

/// It is dated back a day, for clocks that lag.
fn params(names: Vec<String>, common_name: &str, days: i64) -> anyhow::Result<CertificateParams> {
    let (mut params, now) = (CertificateParams::new(names)?, OffsetDateTime::now_utc());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) =
        (now - time::Duration::days(1), now + time::Duration::days(days));
    Ok(params)
}

impl Authority {
    pub(super) fn of(app: &App, view: &View) -> Option<Authority> {
        read_secret(app, view, &secret_id())
    }

    fn create() -> anyhow::Result<Authority> {
        let key = KeyPair::generate()?;
        let name =
            format!("conduct domains {}", Digest::of(&key.subject_public_key_info()).short());
        let mut params = params(Vec::new(), &name, AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        // Browsers that trust it must not believe it about the name of a bank.
        let names = HostPattern::PRIVATE_ENDINGS.map(|it| GeneralSubtree::DnsName(it.to_owned()));
        let ranges =
            [([10, 0], 8), ([100, 64], 10), ([127, 0], 8), ([172, 16], 12), ([192, 168], 16)];
        let ranges = ranges.map(|([a, b], bits)| CidrSubnet::from_v4_prefix([a, b, 0, 0], bits));
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: names
                .into_iter()
                .chain(ranges.map(GeneralSubtree::IpAddress))
                .collect(),
            excluded_subtrees: Vec::new(),
        });
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Authority {
            name,
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    fn sign(&self, name: &HostPattern) -> anyhow::Result<Certificate> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
        let (key, mut params) = (
            KeyPair::generate()?,
            params(vec![name.to_string()], "conduct domain", CERTIFICATE_DAYS)?,
        );
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        Certificate::read(
            name,
            Source::Cluster,
            params.signed_by(&key, &issuer)?.pem() + &key.serialize_pem(),
        )
    }
}

/// The names to sign, and the certificates that nobody needs. One from ACME stays until it ends: its project may
/// come back, and authorities limit how often they sign the same name.
fn due(app: &App, view: &View, stored: &Stored) -> (Vec<HostPattern>, Vec<SecretId>) {
    let (wanted, now) = (wanted_domains(view), wall());
    let issuer = (!wanted.is_empty()).then(|| Authority::of(app, view)).flatten().map(|it| it.name);
    let has_better = |name| stored.served(name).is_some_and(|it| it.source != Source::Cluster);
    let is_good = |it: &Certificate| now < it.renew_at() && Some(&it.issuer) == issuer.as_ref();
    let missing = wanted.keys().filter(|name| {
        !has_better(name) && !stored.get(name, Source::Cluster).is_some_and(is_good)
    });
    let is_unneeded = |it: &&Certificate| match it.source {
        Source::Own => false,
        Source::Cluster
            if stored.served(&it.name).is_some_and(|it| it.source != Source::Cluster) =>
        {
            true
        }
        Source::Cluster | Source::Acme => !wanted.contains_key(&it.name) && it.ends < now,
    };
    (missing.cloned().collect(), stored.all().filter(is_unneeded).map(Certificate::id).collect())
}

/// The first voter does this. If two do at once, one authority stays, and signs the names of the other again.
pub(super) async fn sign_missing(app: App) {
    let mut views = app.node.views();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        if view.is_first_voter()
            && due(&app, &view, &stored(&app, &view)) != Default::default()
            && let Err(error) = catch_up(&app).await
        {
            tracing::warn!("could not sign the certificate of a domain: {error:#}");
            sleep(RETRY_PAUSE).await;
            continue;
        }
        sleep(LOOK_INTERVAL).await;
        if let Ok(Err(_)) = timeout(CHECK_INTERVAL, views.changed()).await {
            return;
        }
    }
}

async fn catch_up(app: &App) -> anyhow::Result<()> {
    change(&app.node, Command::ReadQuorum).await?;
    let view = app.node.view().await?;
    let (missing, unneeded) = due(app, &view, &stored(app, &view));
    for id in unneeded {
        delete_secret(app, &id).await?;
    }
    let authority = match Authority::of(app, &view) {
        _ if missing.is_empty() => return Ok(()),
        Some(authority) => authority,
        None => {
            // People may have told their browsers to trust the one that this node cannot decrypt yet.
            let is_there =
                view.objects.version::<conduct_node::Secret>(&secret_id().to_string()).is_some();
            anyhow::ensure!(!is_there, "no key of this node opens the authority for domains");
            let authority = Authority::create()?;
            write_secret(app, &secret_id(), &authority).await?;
            authority
        }
    };
    for name in missing {
        // One name must not hold up the others.
        match authority.sign(&name) {
            Ok(certificate) => write_secret(app, &certificate.id(), &certificate).await?,
            Err(error) => {
                tracing::warn!(%name, "could not sign the certificate of a domain: {error:#}");
            }
        }
    }
    Ok(())
}
