//! What people see and set of domains.

use axum::Json;
use axum::extract::Path;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::claims::{domain_rules, wanted_domains};
use conduct_api::{
    AcmeSettings, CertificateSource as Source, DnsProvider, Domain, DomainAuthority, Done,
    OwnCertificate, Timestamp, paths, quoted,
};
use conduct_base::app::{App, current_view, no_key};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::hooks;
use conduct_base::members::find;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_base::settings::IngressSettings;
use conduct_model::runtime::Descriptor;
use conduct_model::{HostPattern, SECRET_BYTES_MAX, SortedSet};
use conduct_node::{Command, Secret, View};

use crate::domains::acme::{decode_key, http_client, settings_id, settings_of};
use crate::domains::authority::Authority;
use crate::domains::dns::algorithm;
use crate::domains::orders::{OrderProblem, needs_acme, problem_of};
use crate::domains::store::{CERTIFICATES, Certificate, DomainAgent, Stored, seal, stored};

const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;
/// With the rest of its record, it has to fit into a secret.
const TEXT_BYTES_MAX: usize = SECRET_BYTES_MAX * 3 / 4;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::DOMAINS, list, "Lists the domains with their services and certificates."),
        Route::put(Role::Admin, paths::DOMAIN, set, "Gives a domain or a wildcard your own certificate, on all nodes.")
            .error(400, "The certificate has ended, is for another name, or has another key"),
        Route::delete(Role::Admin, paths::DOMAIN, remove, "Removes your own certificate. The cluster gets one by itself again.")
            .error(404, "The domain has no own certificate"),
        Route::post(Role::Admin, paths::DOMAIN_RETRY, retry, "Repeats an order that has failed, without waiting.")
            .error(404, "No order of this domain has failed"),
        Route::get(Role::View, paths::DOMAIN_AUTHORITY, authority, "Returns the root of the certificates for private names.")
            .error(404, "The cluster has not had a domain yet"),
        Route::put(Role::Admin, paths::DOMAIN_AGENT, allow_agent, "Gives an agent the keys of all domains, so that its ingress serves them."),
        Route::delete(Role::Admin, paths::DOMAIN_AGENT, deny_agent, "Gives an agent no more keys of domains."),
        Route::get(Role::Admin, paths::ACME, show_acme, "Returns where and how certificates are ordered, without secrets."),
        Route::put(Role::Admin, paths::ACME, set_acme, "Replaces where and how certificates are ordered. An empty key, secret or environment stays as it is.")
            .error(400, "A setting is not valid"),
    ]
}

fn describe(
    app: &App,
    (view, stored): (&View, &Stored),
    name: &HostPattern,
    services: &SortedSet<&str>,
) -> Domain {
    let (served, needs_acme) = (stored.served(name), needs_acme(stored, name));
    let problem = problem_of(view, name).filter(|_| needs_acme);
    let has_ended = served.is_some_and(|it| it.ends <= wall());
    let port = app.settings.ingress.as_ref().map_or(443, IngressSettings::domain_port);
    Domain {
        id: name.to_string(),
        url: if port == 443 { format!("https://{name}") } else { format!("https://{name}:{port}") },
        services: services.iter().map(ToString::to_string).collect(),
        source: served.map(|it| it.source),
        issuer: served.map(|it| it.issuer.clone()),
        ends_at: served.map(|it| Timestamp(it.ends)),
        is_ready: !has_ended
            && served.is_some_and(|it| it.source != Source::Cluster || !needs_acme),
        retry_at: problem.as_ref().and_then(|it| it.retry_at).map(Timestamp),
        problem: problem
            .map(|it| it.text)
            .or_else(|| has_ended.then(|| "its certificate has ended".to_owned())),
    }
}

async fn list(app: App, caller: Caller) -> Result<List<Domain>, ApiError> {
    app.secrets_key.as_ref().ok_or_else(no_key)?;
    let view = app.view().await?;
    let (stored, mut domains) = (stored(&app, &view), wanted_domains(&view));
    domains.retain(|_, services| {
        services.retain(|it| caller.sees(it));
        !services.is_empty()
    });
    for own in stored.all().filter(|it| it.source == Source::Own && caller.sees_all()) {
        domains.entry(own.name.clone()).or_default();
    }
    Ok(List(
        domains
            .iter()
            .map(|(name, services)| describe(&app, (&view, &stored), name, services))
            .collect(),
    ))
}

/// In sentences.
pub fn problems_of(app: &App, view: &View, bundle: &Descriptor) -> Vec<String> {
    let names: SortedSet<_> = domain_rules(bundle).filter_map(|it| it.domain().cloned()).collect();
    let problem = |name: &HostPattern| {
        let Domain { is_ready, problem, .. } =
            describe(app, (view, &stored(app, view)), name, &SortedSet::new());
        let lacks = if is_ready { "gets no new certificate" } else { "has no trusted certificate" };
        Some(format!("{name} {lacks}: {}", problem?))
    };
    names.iter().filter_map(problem).collect()
}

/// A condition that is an alert once it has held for some seconds.
pub struct DomainAlert {
    pub name: &'static str,
    pub domain: String,
    pub seconds: u64,
    pub message: String,
}

/// A renewal begins when a third of the life is left, so it has been failing for a while when a quarter is.
pub fn domain_alerts(app: &App, view: &View) -> Vec<DomainAlert> {
    let (stored, now) = (stored(app, view), wall().as_millis());
    let own = stored.all().filter(|it| it.source == Source::Own).map(|it| it.name.clone());
    let alert = |name: HostPattern| {
        let why = problem_of(view, &name)
            .filter(|_| needs_acme(&stored, &name))
            .map(|it| format!(" Reason: {}", it.text));
        let (why, domain) = (why.unwrap_or_default(), name.to_string());
        let Some(served) = stored.served(&name).filter(|it| it.source != Source::Cluster) else {
            let message = format!("{name} has no trusted certificate.{why}");
            return (!name.is_private()).then_some(DomainAlert {
                name: "DomainWithoutCertificate",
                domain,
                seconds: 3600,
                message,
            });
        };
        let left = served.ends.as_millis().saturating_sub(now);
        let message = match left {
            0 => format!("The certificate of {name} has ended.{why}"),
            _ => format!("The certificate of {name} ends in {} days.{why}", left / DAY_MILLIS),
        };
        let is_soon = left < (served.life().as_millis() as u64 / 4).min(30 * DAY_MILLIS);
        is_soon.then_some(DomainAlert {
            name: "DomainCertificateEnds",
            domain,
            seconds: 0,
            message,
        })
    };
    wanted_domains(view)
        .into_keys()
        .chain(own)
        .collect::<SortedSet<_>>()
        .into_iter()
        .filter_map(alert)
        .collect()
}

/// Whether a secret of the cluster is an own certificate, or the choice of an authority.
pub fn is_set_by_people(secret: &str) -> bool {
    secret == settings_id().to_string()
        || secret.strip_prefix(CERTIFICATES).is_some_and(|it| it.starts_with("own-"))
}

fn parse(name: &str) -> Result<HostPattern, ApiError> {
    name.to_ascii_lowercase()
        .parse()
        .map_err(|why| ApiError::malformed(format!("{} is no domain: {why}", quoted(name))))
}

async fn set(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(own): Json<OwnCertificate>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let (name, pem) = (parse(&name)?, format!("{}\n{}", own.certificate.trim_end(), own.key));
    if pem.len() > TEXT_BYTES_MAX {
        return Err(ApiError::too_large(TEXT_BYTES_MAX as u64));
    }
    let certificate = Certificate::read(&name, Source::Own, pem)
        .map_err(|it| ApiError::malformed(format!("{it:#}")))?;
    if certificate.ends <= wall() || certificate.begins.as_millis() > wall().as_millis() + 60_000 {
        let (begins, ends) = (Timestamp(certificate.begins), Timestamp(certificate.ends));
        return Err(ApiError::malformed(format!(
            "the certificate is valid only from {begins} to {ends}"
        )));
    }
    let command =
        seal(&app, &certificate.id(), &certificate, &caller.person.name).map_err(|_| no_key())?;
    change(&app, caller, "set the certificate of", name.as_str(), command).await
}

async fn remove(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let (name, stored) = (parse(&name)?, stored(&app, &*current_view(&app).await?));
    let missing = || {
        ApiError::not_found(format!("{name} has no own certificate\nsee all: conduct domain list"))
    };
    let id = stored.get(&name, Source::Own).ok_or_else(missing)?.id();
    change(
        &app,
        caller,
        "remove the certificate of",
        name.as_str(),
        Command::delete::<Secret>(&id.to_string()),
    )
    .await
}

async fn retry(app: App, caller: Caller, Path(name): Path<String>) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let name = parse(&name)?;
    if problem_of(&*current_view(&app).await?, &name).is_none() {
        return Err(ApiError::not_found(format!(
            "no order for {name} has failed\nsee all: conduct domain list"
        )));
    }
    change(
        &app,
        caller,
        "order again for",
        name.as_str(),
        Command::delete::<OrderProblem>(name.as_str()),
    )
    .await
}

async fn authority(app: App) -> Result<Json<DomainAuthority>, ApiError> {
    app.secrets_key.as_ref().ok_or_else(no_key)?;
    let missing = || {
        ApiError::not_found(
            "the cluster has no authority for domains yet\nit makes one when a service has a domain",
        )
    };
    let Authority { certificate, .. } =
        Authority::of(&app, &*app.view().await?).ok_or_else(missing)?;
    Ok(Json(DomainAuthority { certificate }))
}

async fn allow_agent(
    app: App,
    caller: Caller,
    Path(node): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let node = find(&*app.view().await?, &node)?.to_string();
    change(&app, caller, "give the keys of domains to", &node, Command::set(&node, &DomainAgent {}))
        .await
}

async fn deny_agent(
    app: App,
    caller: Caller,
    Path(node): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    let node = find(&*app.view().await?, &node)?.to_string();
    change(
        &app,
        caller,
        "give no more keys of domains to",
        &node,
        Command::delete::<DomainAgent>(&node),
    )
    .await
}

async fn show_acme(app: App, caller: Caller) -> Result<Json<AcmeSettings>, ApiError> {
    caller.check_sees_all()?;
    app.secrets_key.as_ref().ok_or_else(no_key)?;
    let mut settings = settings_of(&app, &*app.view().await?);
    settings.external_account.iter_mut().for_each(|it| it.key.clear());
    match &mut settings.dns {
        Some(DnsProvider::Rfc2136 { secret, .. }) => secret.clear(),
        Some(DnsProvider::Lego { environment, .. } | DnsProvider::Hook { environment, .. }) => {
            environment.values_mut().for_each(String::clear);
        }
        None => {}
    }
    Ok(Json(settings))
}

/// Takes the secrets that a client has got without their values from the present settings.
fn keep_secrets(settings: &mut AcmeSettings, present: AcmeSettings) {
    use DnsProvider::{Hook, Lego, Rfc2136};
    let keep = |new: &mut String, old: Option<String>| {
        *new = old.filter(|_| new.is_empty()).unwrap_or_else(|| new.clone());
    };
    if let Some(account) = &mut settings.external_account {
        keep(&mut account.key, present.external_account.map(|it| it.key));
    }
    match (&mut settings.dns, present.dns) {
        (Some(Rfc2136 { secret, .. }), Some(Rfc2136 { secret: old, .. })) => {
            keep(secret, Some(old));
        }
        (Some(Lego { environment, .. }), Some(Lego { environment: mut old, .. }))
        | (Some(Hook { environment, .. }), Some(Hook { environment: mut old, .. })) => {
            environment.iter_mut().for_each(|(name, value)| keep(value, old.remove(name)));
        }
        _ => {}
    }
}

fn check(settings: &AcmeSettings) -> anyhow::Result<()> {
    use anyhow::ensure;
    let AcmeSettings { directory, email, external_account, dns, dns_wait_ms, .. } = settings;
    let is_url = |it: &String| it.starts_with("https://") && it.parse::<hyper::Uri>().is_ok();
    ensure!(
        directory.as_ref().is_none_or(is_url),
        "the directory is a URL that begins with https://"
    );
    ensure!(email.as_ref().is_none_or(|it| it.contains('@')), "an email address has an @");
    let has_key =
        |it: &conduct_api::ExternalAccount| decode_key(&it.key).is_some_and(|it| !it.is_empty());
    ensure!(
        external_account.as_ref().is_none_or(has_key),
        "the key of the external account is not Base64"
    );
    ensure!(*dns_wait_ms <= Some(3_600_000), "wait at most an hour for DNS");
    match dns {
        Some(DnsProvider::Rfc2136 { server, algorithm: name, secret, .. }) => {
            ensure!(
                server.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok()),
                "the DNS server is HOST:PORT"
            );
            ensure!(
                algorithm(name).is_some(),
                "the algorithm of the key is hmac-sha256, hmac-sha384 or hmac-sha512"
            );
            ensure!(
                BASE64_STANDARD.decode(secret).is_ok_and(|it| !it.is_empty()),
                "the secret of the key is not Base64"
            );
        }
        Some(DnsProvider::Lego { provider, .. }) => {
            let is_name = !provider.is_empty()
                && provider.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
            ensure!(is_name, "name a provider of lego, such as cloudflare; see all: lego dnshelp");
            ensure!(provider != "exec", "the provider exec is unsupported; use --hook");
        }
        Some(DnsProvider::Hook { program, .. }) => hooks::check_name(program)?,
        None => {}
    }
    ensure!(
        serde_json::to_vec(settings)?.len() <= TEXT_BYTES_MAX,
        "the settings have more than {TEXT_BYTES_MAX} bytes"
    );
    http_client(settings).map(drop)
}

async fn set_acme(
    app: App,
    caller: Caller,
    Json(mut settings): Json<AcmeSettings>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    keep_secrets(&mut settings, settings_of(&app, &*current_view(&app).await?));
    check(&settings).map_err(|it| ApiError::malformed(format!("{it:#}")))?;
    let command =
        seal(&app, &settings_id(), &settings, &caller.person.name).map_err(|_| no_key())?;
    change(
        &app,
        caller,
        "order certificates from",
        settings.directory.as_deref().unwrap_or("Let's Encrypt"),
        command,
    )
    .await
}
