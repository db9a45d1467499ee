//! `conduct domain`: manages domains and TLS certificates.

mod acme;

use std::net::{AddrParseError, IpAddr};
use std::path::PathBuf;
use std::time::Duration;

use conduct_api::{
    CertificateSource, CustomCertificate, DnsFailover, Domain, DomainCa, Done, paths,
};
use conduct_model::AccessRole;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::acme::read_text;
use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::{Exit, Failure, Table, sanitize, times};

/// How long to wait for certificates to be issued. Most take a few seconds; a DNS-01 challenge can
/// take minutes and continues in the background.
const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Manage domains and TLS certificates
///
/// Assign a domain to a service in the Compose file with
/// `x-conduct: {domains: [shop.example.com]}`. The cluster then obtains a certificate from Let's
/// Encrypt and renews it automatically.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct domain list")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List domains with their services, certificates and most recent errors
    #[command(needs = AccessRole::View)]
    List,
    /// Install a custom certificate for a domain or wildcard on all nodes
    ///
    /// Custom certificates are not renewed automatically. An alert fires when a quarter of the
    /// lifetime remains, at most 30 days before expiry.
    Set {
        /// Domain name, such as shop.example.com or '*.example.com'
        name: String,
        /// PEM file with the certificate and its chain
        #[arg(long, value_name = "FILE")]
        certificate: PathBuf,
        /// PEM file with the private key [default: the certificate file]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
    },
    /// Remove a custom certificate and return to automatic certificates
    Remove {
        /// Domain name
        name: String,
    },
    /// Retry a failed certificate request now, skipping the backoff
    Retry {
        /// Domain name
        name: String,
    },
    /// Print the root CA certificate for local domains such as shop.localhost and shop.internal
    #[command(needs = AccessRole::View)]
    Ca,
    Acme(Box<acme::Args>),
    /// Keep only the nodes that are serving in a domain's DNS records
    ///
    /// Uses the DNS server or the hook that you have set with conduct domain acme.
    Failover {
        /// Domain name [default: list the domains that have failover]
        #[arg(requires = "change")]
        name: Option<String>,
        /// A node's address, and its public address if that differs
        #[arg(value_name = "NODE[=PUBLIC]", value_parser = parse_record, group = "change")]
        records: Vec<(IpAddr, IpAddr)>,
        /// Stop changing the records
        #[arg(long, group = "change", requires = "name")]
        off: bool,
    },
    /// Share the TLS private keys of all domains with an agent, so that its ingress can serve those
    /// domains
    AllowAgent {
        /// Node address or ID
        node: String,
    },
    /// Stop sharing the domains' TLS private keys with an agent
    DenyAgent {
        /// Node address or ID
        node: String,
    },
}

/// Returns the public address, and that of the node.
fn parse_record(text: &str) -> Result<(IpAddr, IpAddr), AddrParseError> {
    let (node, public) = text.split_once('=').unwrap_or((text, text));
    Ok((public.parse()?, node.parse()?))
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::List => list(session).await?,
        Action::Set { name, certificate, key } => {
            let key = key.as_deref().map(read_text).transpose()?.unwrap_or_default();
            let custom = CustomCertificate { certificate: read_text(certificate)?, key };
            let _: Done = session.request_checked(client.put(paths::DOMAIN, name, &custom)).await?;
            session.report_done(
                name,
                format_args!("All nodes are serving your certificate for {name}."),
            )?;
        }
        Action::Remove { name } => {
            session.request(client.delete(paths::DOMAIN, name)).await?;
            session.report_done(name, format_args!("Removed your certificate for {name}."))?;
        }
        Action::Retry { name } => {
            let _: Done = session.request(client.post(paths::DOMAIN_RETRY, name, &())).await?;
            session.report_done(name, format_args!("Requesting a certificate for {name}."))?;
        }
        Action::Ca => {
            let root: DomainCa = session.request(client.get(paths::DOMAIN_CA)).await?;
            let lines = root.certificate.lines().map(|line| line.to_owned() + "\n");
            session.show(&lines.collect::<String>(), &json!(root))?;
        }
        Action::Acme(args) => acme::run(args, session).await?,
        Action::Failover { name: None, .. } => {
            let all: Vec<DnsFailover> = client.get(paths::DNS_FAILOVERS).await?;
            let mut table = Table::new(&["DOMAIN", "NODE", "PUBLIC ADDRESS"]);
            for DnsFailover { name, addresses } in &all {
                for (public, node) in addresses {
                    table.row([name.clone(), node.to_string(), public.to_string()]);
                }
            }
            session.show(&table.text(), &json!(all))?;
        }
        Action::Failover { name: Some(name), off: true, .. } => {
            session.request(client.delete(paths::DNS_FAILOVER, name)).await?;
            session.report_done(name, format_args!("DNS failover is disabled for {name}."))?;
        }
        Action::Failover { name: Some(name), records, .. } => {
            let body =
                DnsFailover { name: name.clone(), addresses: records.iter().copied().collect() };
            if body.addresses.len() < records.len() {
                let message = "each public address can belong to only one node";
                return Err(Failure::new(Exit::Usage, message).into());
            }
            let _: Done =
                session.request_checked(client.put(paths::DNS_FAILOVER, name, &body)).await?;
            session.report_done(name, format_args!("DNS failover is enabled for {name}."))?;
        }
        Action::AllowAgent { node } => {
            let _: Done = session.request(client.put(paths::DOMAIN_AGENT, node, &())).await?;
            session
                .report_done(node, format_args!("{node} now receives the keys of all domains."))?;
        }
        Action::DenyAgent { node } => {
            session.request(client.delete(paths::DOMAIN_AGENT, node)).await?;
            session.report_done(node, format_args!("{node} no longer receives domain keys."))?;
        }
    }
    Ok(Exit::Done)
}

async fn list(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let domains: Vec<Domain> = session.request(client.list(paths::DOMAINS)).await?;

    let mut table = Table::new(&["DOMAIN", "SERVICES", "STATE", "ISSUER", "EXPIRES"]);
    for domain in &domains {
        let state = match (domain.is_ready, &domain.problem, domain.source) {
            (true, None, Some(CertificateSource::Own)) => "custom",
            (true, None, _) => "ready",
            (true, Some(_), _) => "not renewed",
            (false, None, _) => "pending",
            (false, Some(_), _) => "not trusted",
        };
        let expires = domain.expires_at.map_or_default(|time| times::date(&time.to_string()));
        let issuer = domain.issuer.as_deref().unwrap_or_default();
        table.row([domain.id.as_str(), &domain.services.join(", "), state, issuer, &expires]);
    }

    let problems = domains
        .iter()
        .filter_map(|domain| Some(format!("{}: {}\n", domain.id, describe_problem(domain)?)));
    let problems: String = problems.collect();
    let separator = if problems.is_empty() { "" } else { "\n" };
    Ok(session.show(&format!("{}{separator}{problems}", table.text()), &json!(domains))?)
}

fn describe_problem(domain: &Domain) -> Option<String> {
    let next = domain.retry_at.map(|time| times::full(&time.to_string(), false));
    let next = next.map_or_default(|time| format!("; next attempt: {time}"));
    Some(sanitize(domain.problem.as_ref()?) + &next)
}

/// Waits up to [`ISSUANCE_TIMEOUT`] for the given domains to get TLS certificates, then warns about
/// each domain that still has none.
pub(super) async fn wait_for_certificates(
    names: &[&str],
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let deadline = Instant::now() + ISSUANCE_TIMEOUT;
    let domains = loop {
        let mut all: Vec<Domain> = retry(|| client.list(paths::DOMAINS)).await?;
        all.retain(|domain| names.contains(&domain.id.as_str()));
        match all.iter().find(|domain| !domain.is_ready && domain.problem.is_none()) {
            Some(domain) if Instant::now() < deadline => {
                session.output.status(format_args!("{}: requesting a certificate", domain.id));
                sleep(POLL_INTERVAL).await;
            }
            _ => break all,
        }
    };

    for domain in domains.iter().filter(|domain| !domain.is_ready) {
        let name = &domain.id;
        let list = session.command("domain list");
        let reason =
            describe_problem(domain).unwrap_or_else(|| "the request is still pending".to_owned());
        session.output.warning(format_args!("{name} has no trusted certificate yet: {reason}"));
        session.hint(format_args!("The cluster will keep retrying. Check the status: {list}"));
    }
    Ok(())
}
