//! `conduct domain acme`

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use conduct_api::{AcmeSettings, DnsProvider, ExternalAccount, paths};
use conduct_model::{SECRET_BYTES_MAX, SortedMap};
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

/// Show or change where and how certificates are ordered
///
/// What is not named stays as it is. A wildcard, and a name that the authority cannot reach, need a record
/// in DNS as their proof: choose --rfc2136, --lego or --hook to write it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct domain acme --lego cloudflare --env-file cloudflare.env")]
#[command(group = clap::ArgGroup::new("dns"), group = clap::ArgGroup::new("program"))]
pub(super) struct Args {
    /// Begin with the defaults: Let's Encrypt, and nothing else
    #[arg(long)]
    reset: bool,
    /// Directory of the authority
    #[arg(long, value_name = "URL")]
    directory: Option<String>,
    /// Address to which the authority may write
    #[arg(long)]
    email: Option<String>,
    /// Root of the directory's own certificate, as PEM, if the nodes do not know it
    #[arg(long, value_name = "FILE")]
    root: Option<PathBuf>,
    /// Id for external account binding
    #[arg(long, value_name = "ID", requires = "eab_key_file")]
    eab_id: Option<String>,
    /// Its key, as Base64
    #[arg(long, value_name = "FILE", requires = "eab_id")]
    eab_key_file: Option<PathBuf>,
    /// DNS server for the check before an order [default: that of the node]
    #[arg(long, value_name = "IP[:PORT]", value_parser = dns_server)]
    resolver: Option<SocketAddr>,
    /// Order also when the nodes cannot reach the cluster at a name
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    skip_check: Option<bool>,
    /// Send updates to this DNS server
    #[arg(long, value_name = "HOST[:PORT]", group = "dns", requires = "key_file")]
    rfc2136: Option<String>,
    /// Key for these updates, as tsig-keygen prints it
    #[arg(long, value_name = "FILE", requires = "rfc2136")]
    key_file: Option<PathBuf>,
    /// Order with the program lego and one of its DNS providers; core nodes need that package
    #[arg(long, value_name = "PROVIDER", groups = ["dns", "program"])]
    lego: Option<String>,
    /// Run this executable from /etc/conduct/hooks of the core nodes with: present|cleanup RECORD VALUE
    #[arg(long, value_name = "NAME", groups = ["dns", "program"])]
    hook: Option<String>,
    /// Variables for lego or the hook, as lines of NAME=VALUE; they are stored as a secret
    #[arg(long, value_name = "FILE", requires = "program")]
    env_file: Option<PathBuf>,
    /// Write no records in DNS
    #[arg(long, group = "dns")]
    no_dns: bool,
    /// Seconds that a new record needs to reach all servers of its zone
    #[arg(long, value_name = "SECONDS")]
    dns_wait: Option<u16>,
}

fn dns_server(text: &str) -> Result<SocketAddr, &'static str> {
    let plain_ip = || text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
    text.parse().or_else(|_| plain_ip()).map_err(|_| "write an address such as 1.1.1.1")
}

pub(super) async fn run(args: &Args, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let present: AcmeSettings = client.get(paths::ACME).await?;
    let wanted = changed(args, if args.reset { AcmeSettings::default() } else { present.clone() })?;
    let settings = if wanted == present {
        present
    } else {
        session.checked(client.replace(paths::ACME, &wanted)).await?;
        client.get(paths::ACME).await?
    };
    let text = if session.output.quiet { String::new() } else { text(&settings) };
    Ok(session.show(&text, &json!(settings))?)
}

fn changed(args: &Args, before: AcmeSettings) -> Result<AcmeSettings, Failure> {
    let environment = || args.env_file.as_deref().map_or(Ok(SortedMap::new()), read_variables);
    let dns = match (args.rfc2136.as_ref().zip(args.key_file.as_ref()), &args.lego, &args.hook) {
        (Some((server, key)), ..) => Some(read_update_key(server, key)?),
        (_, Some(it), _) => {
            Some(DnsProvider::Lego { provider: it.clone(), environment: environment()? })
        }
        (.., Some(it)) => {
            Some(DnsProvider::Hook { program: it.clone(), environment: environment()? })
        }
        _ => before.dns.filter(|_| !args.no_dns),
    };
    // The root and the account belong to the authority.
    let is_same = args.directory.is_none() || args.directory == before.directory;
    let external_account = match args.eab_id.as_ref().zip(args.eab_key_file.as_ref()) {
        Some((id, key)) => {
            Some(ExternalAccount { id: id.clone(), key: read_text(key)?.trim().into() })
        }
        None => before.external_account.filter(|_| is_same),
    };
    Ok(AcmeSettings {
        directory: args.directory.clone().or(before.directory),
        email: args.email.clone().or(before.email),
        root: args.root.as_deref().map(read_text).transpose()?.or(before.root.filter(|_| is_same)),
        external_account,
        resolver: args.resolver.or(before.resolver),
        skips_check: args.skip_check.unwrap_or(before.skips_check),
        dns,
        dns_wait_ms: args.dns_wait.map(|it| u64::from(it) * 1000).or(before.dns_wait_ms),
    })
}

pub(super) fn read_text(path: &Path) -> Result<String, Failure> {
    let (mut text, limit) = (String::new(), SECRET_BYTES_MAX as u64);
    let read = File::open(path).and_then(|it| it.take(limit + 1).read_to_string(&mut text));
    let length = read.or_fail(Exit::Usage, format_args!("could not read {}", path.display()))?;
    if length > SECRET_BYTES_MAX {
        let message = format!("{} has more than {} KiB", path.display(), limit >> 10);
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(text)
}

fn read_variables(path: &Path) -> Result<SortedMap<String, String>, Failure> {
    let text = read_text(path)?;
    let lines = text.lines().map(str::trim).zip(1..);
    let variable = |(line, number): (&str, u32)| {
        let wrong = format!("line {number} of {} is not NAME=VALUE", path.display());
        let (name, value) = line.split_once('=').ok_or_else(|| Failure::new(Exit::Usage, wrong))?;
        let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = unquoted('"').or(unquoted('\'')).unwrap_or(value);
        Ok((name.trim_start_matches("export ").trim().to_owned(), value.to_owned()))
    };
    lines.filter(|(it, _)| !it.is_empty() && !it.starts_with('#')).map(variable).collect()
}

/// Reads `key "NAME" { algorithm hmac-sha256; secret "…"; };`.
fn read_update_key(server: &str, path: &Path) -> Result<DnsProvider, Failure> {
    let text = read_text(path)?;
    let is_gap = |it: char| it.is_whitespace() || "\"{};".contains(it);
    let words: Vec<&str> = text.split(is_gap).filter(|it| !it.is_empty()).collect();
    let after = |word: &str| {
        let found = words.chunks_exact(2).find(|it| it[0] == word).map(|it| it[1].to_owned());
        let missing = Failure::new(Exit::Usage, format_args!("{} has no {word}", path.display()));
        found.ok_or_else(|| missing.hint("Make the file with: tsig-keygen NAME"))
    };
    let server = match dns_server(server) {
        Ok(address) => address.to_string(),
        Err(_) if server.contains(':') => server.to_owned(),
        Err(_) => format!("{server}:53"),
    };
    let (key_name, algorithm, secret) = (after("key")?, after("algorithm")?, after("secret")?);
    Ok(DnsProvider::Rfc2136 { server, key_name, algorithm, secret })
}

fn text(settings: &AcmeSettings) -> String {
    let dns = settings.dns.as_ref().map(|it| match it {
        DnsProvider::Rfc2136 { server, key_name, .. } => {
            format!("{server}, with the key {key_name}")
        }
        DnsProvider::Lego { provider, .. } => format!("lego, with the provider {provider}"),
        DnsProvider::Hook { program, .. } => program.clone(),
    });
    let facts = [
        ("Authority", Some(settings.directory.clone().unwrap_or("Let's Encrypt".to_owned()))),
        ("Root", settings.root.as_ref().map(|_| "your own".to_owned())),
        ("Email", settings.email.clone()),
        ("Account", settings.external_account.as_ref().map(|it| it.id.clone())),
        ("Resolver", settings.resolver.map(|it| it.to_string())),
        ("Check", settings.skips_check.then(|| "skipped".to_owned())),
        ("DNS", Some(dns.unwrap_or("none, so no wildcards".to_owned()))),
        ("DNS wait", settings.dns_wait_ms.map(|it| format!("{} s", it / 1000))),
    ];
    let line = |(name, value): (_, Option<String>)| Some(format!("{name:9}  {}\n", plain(&value?)));
    facts.into_iter().filter_map(line).collect()
}
