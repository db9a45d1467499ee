//! API endpoints and alerts for domains, certificates and ACME settings.

use axum::Json;
use axum::extract::Path;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::claims::{domain_rules, required_domains};
use conduct_api::{
    AcmeSettings, CertificateSource as Source, CustomCertificate, DnsProvider, Domain, DomainCa,
    Done, Timestamp, paths, quoted,
};
use conduct_base::app::{App, current_view, no_secrets_key_error};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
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

use crate::domains::acme::{decode_key, http_client, load_acme_settings, settings_id};
use crate::domains::ca::{InternalCa, is_ca_outdated};
use crate::domains::dns::tsig_algorithm;
use crate::domains::failover::Updates;
use crate::domains::issuance::{IssuanceProblem, current_problem, needs_acme};
use crate::domains::store::{
    CERTIFICATE_SECRET_PREFIX, Certificate, CertificateSet, DomainAgent, load_certificates,
    seal_secret,
};

const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;
/// Maximum size of an uploaded certificate or of the ACME settings. Each is stored as a cluster
/// secret, which also needs space for metadata.
const TEXT_BYTES_MAX: usize = SECRET_BYTES_MAX * 3 / 4;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::DOMAINS,
            list,
            "Lists the domains with their services and certificates.",
        ),
        Route::put(
            Role::Admin,
            paths::DOMAIN,
            set,
            "Installs your own TLS certificate for a domain or wildcard domain. The certificate \
             applies across the cluster.",
        )
        .error(400, "The certificate has expired, or does not match the domain or the key"),
        Route::delete(
            Role::Admin,
            paths::DOMAIN,
            remove,
            "Removes a domain's custom certificate. The cluster then obtains a replacement \
             automatically.",
        )
        .error(404, "The domain has no custom certificate"),
        Route::post(
            Role::Admin,
            paths::DOMAIN_RETRY,
            retry,
            "Retries a failed certificate request now, skipping the backoff.",
        )
        .error(404, "The domain has no failed certificate request"),
        Route::get(
            Role::View,
            paths::DOMAIN_CA,
            show_ca,
            "Returns the root certificate of the built-in CA that issues certificates for private \
             domains.",
        )
        .error(404, "The cluster has no domain CA yet"),
        Route::put(
            Role::Admin,
            paths::DOMAIN_AGENT,
            allow_agent,
            "Gives an agent node the TLS private keys of all domains, so that its ingress can \
             serve those domains over HTTPS.",
        ),
        Route::delete(
            Role::Admin,
            paths::DOMAIN_AGENT,
            deny_agent,
            "Stops sharing the domains' TLS private keys with an agent node.",
        ),
        Route::get(
            Role::Admin,
            paths::ACME,
            show_acme,
            "Returns the ACME settings, without secrets.",
        ),
        Route::put(
            Role::Admin,
            paths::ACME,
            set_acme,
            "Replaces the ACME settings. To keep a stored credential, send an empty string in its \
             place. This works for the external account key, and for the DNS provider's secret and \
             environment variables.",
        )
        .error(400, "A setting is not valid"),
    ]
}

pub fn domain_url(app: &App, name: &str) -> String {
    let port = app.settings.ingress.as_ref().map_or(443, IngressSettings::domain_port);
    if port == 443 { format!("https://{name}") } else { format!("https://{name}:{port}") }
}

/// Returns the URL of a host whose routes have `https: false`.
pub fn plain_domain_url(app: &App, name: &str) -> String {
    let port = app.settings.ingress.as_ref().map_or(80, |ingress| {
        let is_public = ingress.public_ip.is_some() && ingress.public_port != 0;
        if is_public { ingress.public_port } else { ingress.port }
    });
    if port == 80 { format!("http://{name}") } else { format!("http://{name}:{port}") }
}

fn describe_domain(
    app: &App,
    view: &View,
    certificates: &CertificateSet,
    name: &HostPattern,
    services: &SortedSet<String>,
) -> Domain {
    let active = certificates.active_for(name);
    let needs_acme = needs_acme(certificates, name);
    let problem = if needs_acme { current_problem(view, name) } else { None };
    let has_expired = active.is_some_and(|certificate| certificate.expires_at <= wall());

    Domain {
        id: name.to_string(),
        url: domain_url(app, name.as_str()),
        services: services.iter().cloned().collect(),
        source: active.map(|certificate| certificate.source),
        issuer: active.map(|certificate| certificate.issuer.clone()),
        expires_at: active.map(|certificate| Timestamp(certificate.expires_at)),
        is_ready: !has_expired
            && active
                .is_some_and(|certificate| certificate.source != Source::Cluster || !needs_acme),
        retry_at: problem.as_ref().and_then(|problem| problem.retry_at).map(Timestamp),
        problem: problem
            .map(|problem| problem.text)
            .or_else(|| has_expired.then(|| "its certificate has expired".to_owned())),
    }
}

async fn list(app: App, client: Client) -> Result<List<Domain>, ApiError> {
    app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let view = app.view().await?;
    let certificates = load_certificates(&app, &view);
    let mut domains = required_domains(&view);
    domains.retain(|_, services| {
        services.retain(|service| client.can_see(service));
        !services.is_empty()
    });
    for custom in certificates
        .all()
        .filter(|certificate| certificate.source == Source::Own && client.is_unscoped())
    {
        domains.entry(custom.name.clone()).or_default();
    }

    Ok(List(
        domains
            .iter()
            .map(|(name, services)| describe_domain(&app, &view, &certificates, name, services))
            .collect(),
    ))
}

/// Returns a human-readable message for each domain of `spec` that has a certificate problem.
pub fn domain_problems(app: &App, view: &View, spec: &Descriptor) -> Vec<String> {
    let names: SortedSet<_> =
        domain_rules(spec).filter_map(|rule| rule.domain().cloned()).collect();
    let problem = |name: &HostPattern| {
        let Domain { is_ready, problem, .. } =
            describe_domain(app, view, &load_certificates(app, view), name, &SortedSet::new());
        let summary =
            if is_ready { "cannot renew its certificate" } else { "has no trusted certificate" };
        Some(format!("{name} {summary}: {}", problem?))
    };
    names.iter().filter_map(problem).collect()
}

/// A certificate alert for a domain, which fires once its condition has held for `seconds`.
pub struct DomainAlert {
    pub name: &'static str,
    pub domain: String,
    pub seconds: u64,
    pub message: String,
}

/// Returns alerts for missing and expiring certificates. Renewal starts with a third of the
/// lifetime remaining, so a certificate with less than a quarter left has been failing to renew.
pub fn domain_alerts(app: &App, view: &View) -> Vec<DomainAlert> {
    let certificates = load_certificates(app, view);
    let now = wall().as_millis();
    let custom = certificates
        .all()
        .filter(|certificate| certificate.source == Source::Own)
        .map(|certificate| certificate.name.clone());

    let alert = |name: HostPattern| {
        let reason = match current_problem(view, &name) {
            Some(problem) if needs_acme(&certificates, &name) => {
                format!(" Reason: {}", problem.text)
            }
            _ => String::new(),
        };
        let domain = name.to_string();
        let Some(active) = certificates
            .active_for(&name)
            .filter(|certificate| certificate.source != Source::Cluster)
        else {
            let message = format!("{name} has no trusted certificate.{reason}");
            return (!name.is_private()).then_some(DomainAlert {
                name: "DomainWithoutCertificate",
                domain,
                seconds: 3600,
                message,
            });
        };

        let remaining_ms = active.expires_at.as_millis().saturating_sub(now);
        let message = match remaining_ms {
            0 => format!("The certificate for {name} has expired.{reason}"),
            _ => format!(
                "The certificate for {name} expires in {} days.{reason}",
                remaining_ms / DAY_MILLIS
            ),
        };
        let expires_soon =
            remaining_ms < (active.lifetime().as_millis() as u64 / 4).min(30 * DAY_MILLIS);
        expires_soon.then_some(DomainAlert {
            name: "DomainCertificateExpiring",
            domain,
            seconds: 0,
            message,
        })
    };

    let failures = app.extension::<Updates>().failures().into_iter().map(|(domain, reason)| {
        let message = format!("The DNS records of {domain} cannot be updated: {reason}");
        DomainAlert { name: "DnsUpdateFailing", domain, seconds: 30, message }
    });
    required_domains(view)
        .into_keys()
        .chain(custom)
        .collect::<SortedSet<_>>()
        .into_iter()
        .filter_map(alert)
        .chain(failures)
        .collect()
}

/// Returns whether a cluster secret is user-provided: a custom certificate or the ACME settings.
pub fn is_user_provided(secret: &str) -> bool {
    secret == settings_id().to_string()
        || secret
            .strip_prefix(CERTIFICATE_SECRET_PREFIX)
            .is_some_and(|name| name.starts_with("own-"))
}

fn parse_domain(name: &str) -> Result<HostPattern, ApiError> {
    name.to_ascii_lowercase().parse().map_err(|reason| {
        ApiError::malformed(format!("{} is not a valid domain: {reason}", quoted(name)))
    })
}

async fn set(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<CustomCertificate>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = parse_domain(&name)?;
    let pem = format!("{}\n{}", request.certificate.trim_end(), request.key);
    if pem.len() > TEXT_BYTES_MAX {
        return Err(ApiError::too_large(TEXT_BYTES_MAX as u64));
    }

    let certificate = Certificate::from_pem(&name, Source::Own, pem)
        .map_err(|error| ApiError::malformed(format!("{error:#}")))?;
    if certificate.expires_at <= wall()
        || certificate.not_before.as_millis() > wall().as_millis() + 60_000
    {
        let not_before = Timestamp(certificate.not_before);
        let not_after = Timestamp(certificate.expires_at);
        return Err(ApiError::malformed(format!(
            "the certificate is valid only from {not_before} to {not_after}"
        )));
    }

    let command = seal_secret(&app, &certificate.id(), &certificate, &client.principal.name)
        .map_err(|_| no_secrets_key_error())?;
    change(&app, client, "set the certificate of", name.as_str(), command).await
}

async fn remove(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = parse_domain(&name)?;
    let certificates = load_certificates(&app, &*current_view(&app).await?);
    let missing = || {
        ApiError::not_found(format!(
            "{name} has no custom certificate\nsee all: conduct domain list"
        ))
    };
    let id = certificates.get(&name, Source::Own).ok_or_else(missing)?.id();

    change(
        &app,
        client,
        "remove the certificate of",
        name.as_str(),
        Command::delete::<Secret>(&id.to_string()),
    )
    .await
}

async fn retry(app: App, client: Client, Path(name): Path<String>) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let name = parse_domain(&name)?;
    if current_problem(&*current_view(&app).await?, &name).is_none() {
        return Err(ApiError::not_found(format!(
            "{name} has no failed certificate request\nsee all: conduct domain list"
        )));
    }

    change(
        &app,
        client,
        "retry the certificate request for",
        name.as_str(),
        Command::delete::<IssuanceProblem>(name.as_str()),
    )
    .await
}

async fn show_ca(app: App) -> Result<Json<DomainCa>, ApiError> {
    app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let missing = || {
        ApiError::not_found(
            "the cluster has no domain CA yet\nit is created when a service first uses a domain",
        )
    };
    let view = app.view().await?;
    if is_ca_outdated(&app, &view) {
        return Err(ApiError::conflict(
            "the domain CA is being replaced after a key rotation\ntry again in a few seconds",
        ));
    }

    let InternalCa { certificate, .. } = InternalCa::load(&app, &view).ok_or_else(missing)?;
    Ok(Json(DomainCa { certificate }))
}

async fn allow_agent(
    app: App,
    client: Client,
    Path(node): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let node = find(&*app.view().await?, &node)?.to_string();
    change(&app, client, "share domain keys with", &node, Command::set(&node, &DomainAgent {}))
        .await
}

async fn deny_agent(
    app: App,
    client: Client,
    Path(node): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let node = find(&*app.view().await?, &node)?.to_string();
    change(
        &app,
        client,
        "stop sharing domain keys with",
        &node,
        Command::delete::<DomainAgent>(&node),
    )
    .await
}

async fn show_acme(app: App, client: Client) -> Result<Json<AcmeSettings>, ApiError> {
    client.check_unscoped()?;
    app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;

    let mut settings = load_acme_settings(&app, &*app.view().await?);
    settings.external_account.iter_mut().for_each(|account| account.key.clear());
    match &mut settings.dns {
        Some(DnsProvider::Rfc2136 { secret, .. }) => secret.clear(),
        Some(DnsProvider::Lego { environment, .. } | DnsProvider::Hook { environment, .. }) => {
            environment.values_mut().for_each(String::clear);
        }
        None => {}
    }
    Ok(Json(settings))
}

/// Fills the empty secret fields of submitted ACME settings with their current values. Clients
/// cannot send these values back, because responses redact them.
fn restore_redacted_secrets(settings: &mut AcmeSettings, current: AcmeSettings) {
    use DnsProvider::{Hook, Lego, Rfc2136};
    let keep = |new: &mut String, old: Option<String>| {
        if new.is_empty()
            && let Some(old) = old
        {
            *new = old;
        }
    };

    if let Some(account) = &mut settings.external_account {
        keep(&mut account.key, current.external_account.map(|existing| existing.key));
    }
    match (&mut settings.dns, current.dns) {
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

fn validate_settings(settings: &AcmeSettings) -> anyhow::Result<()> {
    use anyhow::ensure;
    let AcmeSettings { directory, email, external_account, dns, dns_wait_ms, .. } = settings;
    let is_url = |url: &String| url.starts_with("https://") && url.parse::<hyper::Uri>().is_ok();
    ensure!(directory.as_ref().is_none_or(is_url), "the ACME directory must be an https:// URL");
    ensure!(
        email.as_ref().is_none_or(|address| address.contains('@')),
        "the email address must contain an @"
    );
    let has_key = |account: &conduct_api::ExternalAccount| {
        decode_key(&account.key).is_some_and(|key| !key.is_empty())
    };
    ensure!(
        external_account.as_ref().is_none_or(has_key),
        "the external account key is not valid Base64"
    );
    ensure!(*dns_wait_ms <= Some(3_600_000), "the DNS propagation delay must be at most one hour");

    match dns {
        Some(DnsProvider::Rfc2136 { server, algorithm: name, secret, .. }) => {
            ensure!(
                server.rsplit_once(':').is_some_and(|parts| parts.1.parse::<u16>().is_ok()),
                "the DNS server must be given as HOST:PORT"
            );
            ensure!(
                tsig_algorithm(name).is_some(),
                "the key algorithm must be hmac-sha256, hmac-sha384 or hmac-sha512"
            );
            ensure!(
                BASE64_STANDARD.decode(secret).is_ok_and(|key| !key.is_empty()),
                "the key secret is not valid Base64"
            );
        }
        Some(DnsProvider::Lego { provider, .. }) => {
            let is_name = !provider.is_empty()
                && provider.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(is_name, "specify a lego provider, such as cloudflare; see all: lego dnshelp");
            ensure!(provider != "exec", "the exec provider is unsupported; use --hook");
        }
        Some(DnsProvider::Hook { program, .. }) => hooks::check_name(program)?,
        None => {}
    }

    ensure!(
        serde_json::to_vec(settings)?.len() <= TEXT_BYTES_MAX,
        "the settings exceed {TEXT_BYTES_MAX} bytes"
    );
    http_client(settings).map(drop)
}

async fn set_acme(
    app: App,
    client: Client,
    Json(mut settings): Json<AcmeSettings>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    restore_redacted_secrets(&mut settings, load_acme_settings(&app, &*current_view(&app).await?));
    validate_settings(&settings).map_err(|error| ApiError::malformed(format!("{error:#}")))?;

    let command = seal_secret(&app, &settings_id(), &settings, &client.principal.name)
        .map_err(|_| no_secrets_key_error())?;
    change(
        &app,
        client,
        "request certificates from",
        settings.directory.as_deref().unwrap_or("Let's Encrypt"),
        command,
    )
    .await
}
