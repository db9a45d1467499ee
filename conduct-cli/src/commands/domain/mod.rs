//! `conduct domain`

mod acme;

use std::path::PathBuf;
use std::time::Duration;

use conduct_api::{CertificateSource, Domain, DomainAuthority, Done, OwnCertificate, paths};
use conduct_model::AccessRole;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::acme::read_text;
use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// An order takes a few seconds. One that needs a record in DNS can take minutes, and goes on by itself.
const ORDER_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// List domains with their certificates, and choose where these come from
///
/// A service gets a domain in its Compose file, with `x-conduct: {domains: [shop.example.com]}`. The
/// cluster then orders a certificate from Let's Encrypt, and renews it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct domain list")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the domains with their services, their certificates and the last error
    #[command(needs = AccessRole::View)]
    List,
    /// Serve your own certificate for a domain or a wildcard, on all nodes
    ///
    /// The cluster does not renew it. An alert comes when a quarter of its time is left, or 30 days.
    Set {
        /// Such as shop.example.com or '*.example.com'
        name: String,
        /// The certificate with its chain, as PEM
        #[arg(long, value_name = "FILE")]
        certificate: PathBuf,
        /// Its key, as PEM [default: the file of the certificate]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
    },
    /// Remove your own certificate, so that the cluster gets one by itself again
    Remove {
        /// Name of the domain
        name: String,
    },
    /// Repeat an order that has failed, without waiting for its time
    Retry {
        /// Name of the domain
        name: String,
    },
    /// Print the root that browsers need for names such as shop.localhost and shop.internal
    #[command(needs = AccessRole::View)]
    Authority,
    Acme(Box<acme::Args>),
    /// Give an agent the keys of all domains, so that its ingress serves them too
    AllowAgent {
        /// Address or id of the node
        node: String,
    },
    /// Give an agent no more keys of domains
    DenyAgent {
        /// Address or id of the node
        node: String,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::List => list(session).await?,
        Action::Set { name, certificate, key } => {
            let key = key.as_deref().map(read_text).transpose()?.unwrap_or_default();
            let own = OwnCertificate { certificate: read_text(certificate)?, key };
            let _: Done = session.checked(client.put(paths::DOMAIN, name, &own)).await?;
            session.done(name, format_args!("All nodes serve your certificate for {name}."))?;
        }
        Action::Remove { name } => {
            session.answer(client.delete(paths::DOMAIN, name)).await?;
            session.done(name, format_args!("Removed your certificate for {name}."))?;
        }
        Action::Retry { name } => {
            let _: Done = session.answer(client.post(paths::DOMAIN_RETRY, name, &())).await?;
            session.done(name, format_args!("The cluster orders a certificate for {name}."))?;
        }
        Action::Authority => {
            let root: DomainAuthority = session.answer(client.get(paths::DOMAIN_AUTHORITY)).await?;
            let lines = root.certificate.lines().map(|it| plain(it) + "\n");
            session.show(&lines.collect::<String>(), &json!(root))?;
        }
        Action::Acme(args) => acme::run(args, session).await?,
        Action::AllowAgent { node } => {
            let _: Done = session.answer(client.put(paths::DOMAIN_AGENT, node, &())).await?;
            session.done(node, format_args!("{node} gets the keys of all domains."))?;
        }
        Action::DenyAgent { node } => {
            session.answer(client.delete(paths::DOMAIN_AGENT, node)).await?;
            session.done(node, format_args!("{node} gets no more keys of domains."))?;
        }
    }
    Ok(Exit::Done)
}

async fn list(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let all: Vec<Domain> = session.answer(client.list(paths::DOMAINS)).await?;
    let mut table = Table::new(&["DOMAIN", "SERVICES", "STATE", "ISSUER", "ENDS"]);
    for it in &all {
        let state = match (it.is_ready, &it.problem, it.source) {
            (true, None, Some(CertificateSource::Own)) => "own",
            (true, None, _) => "ready",
            (true, Some(_), _) => "not renewed",
            (false, None, _) => "ordering",
            (false, Some(_), _) => "not trusted",
        };
        let ends = it.ends_at.map(|it| times::date(&it.to_string())).unwrap_or_default();
        let issuer = it.issuer.as_deref().unwrap_or_default();
        table.row([it.id.as_str(), &it.services.join(", "), state, issuer, &ends].map(plain));
    }
    let problems =
        all.iter().filter_map(|it| Some(format!("{}: {}\n", plain(&it.id), problem(it)?)));
    let problems: String = problems.collect();
    let gap = if problems.is_empty() { "" } else { "\n" };
    Ok(session.show(&format!("{}{gap}{problems}", table.text()), &json!(all))?)
}

fn problem(domain: &Domain) -> Option<String> {
    let next = domain.retry_at.map(|it| times::full(&it.to_string(), false));
    let next = next.map(|it| format!("; next try: {it}")).unwrap_or_default();
    Some(plain(domain.problem.as_ref()?) + &next)
}

/// Waits a while for the certificates of these domains, and says what the missing ones wait for.
pub(super) async fn await_certificates(
    names: &[&str],
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (client, deadline) = (session.client()?, Instant::now() + ORDER_WAIT_MAX);
    let domains = loop {
        let mut all: Vec<Domain> = retry(|| client.list(paths::DOMAINS)).await?;
        all.retain(|it| names.contains(&it.id.as_str()));
        match all.iter().find(|it| !it.is_ready && it.problem.is_none()) {
            Some(it) if Instant::now() < deadline => {
                session.output.status(format_args!("{}: ordering a certificate", plain(&it.id)));
                sleep(POLL_INTERVAL).await;
            }
            _ => break all,
        }
    };
    for it in domains.iter().filter(|it| !it.is_ready) {
        let (name, list) = (plain(&it.id), session.command("domain list"));
        let why = problem(it).unwrap_or_else(|| "the order is not finished".to_owned());
        session.output.warning(format_args!("{name} has no trusted certificate yet: {why}"));
        session.hint(format_args!("The cluster keeps trying by itself. See how far it is: {list}"));
    }
    Ok(())
}
