//! DNS client: resolves names, and changes records through RFC 2136 or a hook.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::DnsProvider;
use conduct_base::clock::wall;
use conduct_base::hooks;
use conduct_base::node::random_id;
use conduct_base::settings::Settings;
use conduct_io::listener::dns::{read_message, write_message};
use conduct_model::SortedMap;
use conduct_model::errors::shorten;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use ring::hmac;
use tokio::net::{TcpStream, lookup_host};
use tokio::process::Command;
use tokio::time::timeout;

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const HELPER_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const RECORD_TTL_SECONDS: u32 = 30;
/// Clock skew allowed between this node and the DNS server in TSIG signatures.
const FUDGE_SECONDS: u16 = 300;
const CLASS_IN: u16 = 1;
const CLASS_NONE: u16 = 254;
const CLASS_ANY: u16 = 255;

/// Resolves `name` to its IPv4 and IPv6 addresses. Returns an empty list if it has none.
pub(super) async fn resolve_host(
    name: &str,
    resolver: Option<SocketAddr>,
) -> anyhow::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    match resolver {
        // The system resolver does not distinguish a missing name from a failed lookup.
        None => addresses.extend(
            lookup_host((format!("{name}."), 0))
                .await
                .into_iter()
                .flatten()
                .map(|address| address.ip()),
        ),
        Some(resolver) => {
            for kind in [RecordType::A, RecordType::AAAA] {
                let response = query(&resolver.to_string(), name, kind).await?;
                addresses
                    .extend(response.answers.iter().filter_map(|record| record.data.ip_addr()));
            }
        }
    }

    addresses.sort_unstable();
    addresses.dedup();
    Ok(addresses)
}

async fn query(server: &str, name: &str, kind: RecordType) -> anyhow::Result<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}."))?, kind));
    Ok(Message::from_vec(&exchange(server, &message.to_vec()?).await?)?)
}

async fn exchange(server: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let exchange = async {
        let mut socket = TcpStream::connect(server).await?;
        write_message(&mut socket, request).await?;
        read_message(&mut socket).await
    };
    let response =
        timeout(QUERY_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    response.with_context(|| format!("DNS server {server} does not respond over TCP"))
}

pub(super) fn tsig_algorithm(name: &str) -> Option<hmac::Algorithm> {
    let known = [
        ("hmac-sha256", hmac::HMAC_SHA256),
        ("hmac-sha384", hmac::HMAC_SHA384),
        ("hmac-sha512", hmac::HMAC_SHA512),
    ];
    known.into_iter().find(|entry| entry.0 == name).map(|entry| entry.1)
}

/// A change to one value of a DNS record. An IP address belongs to an A or AAAA record, and any other
/// value to a TXT record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Add(String),
    Remove(String),
}

/// Applies changes in order, or atomically with RFC 2136. Other values are preserved, because the
/// DNS-01 challenges for a domain and its wildcard use the same record.
pub(super) async fn change_record(
    settings: &Settings,
    provider: &DnsProvider,
    record: &str,
    changes: &[Change],
) -> anyhow::Result<()> {
    match provider {
        DnsProvider::Rfc2136 { server, key_name, algorithm: name, secret } => {
            let soa_response = query(server, record, RecordType::SOA).await?;
            let mut records = soa_response.answers.iter().chain(&soa_response.authorities);
            let zone =
                records.find(|entry| matches!(entry.data, RData::SOA(_))).map(|entry| &entry.name);
            let zone =
                zone.with_context(|| format!("the DNS server {server} has no zone for {record}"))?;

            let key = hmac::Key::new(
                tsig_algorithm(name).context("unknown TSIG algorithm")?,
                &BASE64_STANDARD.decode(secret)?,
            );
            let request = sign(encode_update(zone, record, changes)?, key_name, name, &key)?;
            let response = exchange(server, &request).await?;

            let code = ResponseCode::from(
                0,
                response.get(3).context("the DNS server sent a truncated response")? & 0xf,
            );
            anyhow::ensure!(
                code != ResponseCode::YXRRSet,
                "{record} is a CNAME, which cannot have other records"
            );
            anyhow::ensure!(
                code == ResponseCode::NoError,
                "DNS server {server} rejected the update of {record} with key {key_name} \
                 ({code}); check the key and the zone's update-policy"
            );
            Ok(())
        }
        DnsProvider::Hook { program, environment } => {
            for change in changes {
                let (verb, value) = match change {
                    Change::Add(value) => ("present", value),
                    Change::Remove(value) => ("cleanup", value),
                };
                let mut command = hooks::command(settings, program)?;
                command.args([verb, &format!("{record}."), value]);
                let result = run_helper(command, environment).await;
                result.with_context(|| format!("hook {program} failed"))?;
            }
            Ok(())
        }
        DnsProvider::Lego { .. } => anyhow::bail!("lego manages its own DNS records"),
    }
}

fn wire_name(name: &str) -> anyhow::Result<Vec<u8>> {
    Ok(Name::from_ascii(format!("{}.", name.trim_end_matches('.').to_ascii_lowercase()))?
        .to_bytes()?)
}

fn encode_u16s<const N: usize>(numbers: [u16; N]) -> Vec<u8> {
    numbers.map(u16::to_be_bytes).concat()
}

fn encode_update(zone: &Name, record: &str, changes: &[Change]) -> anyhow::Result<Vec<u8>> {
    const UPDATE: u16 = 5 << 11;
    let mut parts = vec![
        encode_u16s([random_id().as_u128() as u16, UPDATE, 1, 1, changes.len() as u16, 0]),
        zone.to_bytes()?,
        encode_u16s([RecordType::SOA.into(), CLASS_IN]),
        // A prerequisite that the name is not an alias, because the server would ignore the changes.
        wire_name(record)?,
        encode_u16s([RecordType::CNAME.into(), CLASS_NONE, 0, 0, 0]),
    ];
    for change in changes {
        let (value, class, seconds) = match change {
            Change::Add(value) => (value, CLASS_IN, RECORD_TTL_SECONDS),
            Change::Remove(value) => (value, CLASS_NONE, 0),
        };
        let (kind, data) = match value.parse() {
            Ok(IpAddr::V4(ip)) => (RecordType::A, ip.octets().to_vec()),
            Ok(IpAddr::V6(ip)) => (RecordType::AAAA, ip.octets().to_vec()),
            Err(_) => (RecordType::TXT, [&[value.len() as u8], value.as_bytes()].concat()),
        };
        parts.extend([
            wire_name(record)?,
            encode_u16s([kind.into(), class]),
            seconds.to_be_bytes().to_vec(),
            encode_u16s([data.len() as u16]),
            data,
        ]);
    }
    Ok(parts.concat())
}

/// Appends a TSIG signature (RFC 8945). The response signature is not verified, since a forged
/// response could only hide a failure.
fn sign(
    mut message: Vec<u8>,
    key_name: &str,
    algorithm: &str,
    key: &hmac::Key,
) -> anyhow::Result<Vec<u8>> {
    let key_name = wire_name(key_name)?;
    let class_and_ttl = encode_u16s([CLASS_ANY, 0, 0]);
    let time = [
        wire_name(algorithm)?,
        (wall().as_millis() / 1000).to_be_bytes()[2..].to_vec(),
        encode_u16s([FUDGE_SECONDS]),
    ]
    .concat();
    let no_error = encode_u16s([0, 0]);

    let signature =
        hmac::sign(key, &[&message[..], &key_name, &class_and_ttl, &time, &no_error].concat());
    let signature = signature.as_ref();
    let data =
        [&time[..], &encode_u16s([signature.len() as u16]), signature, &message[..2], &no_error]
            .concat();

    // The number of additional records.
    message[11] = 1;
    Ok([
        message,
        key_name,
        encode_u16s([RecordType::TSIG.into()]),
        class_and_ttl,
        encode_u16s([data.len() as u16]),
        data,
    ]
    .concat())
}

/// UID and GID of DNS helper processes when the daemon runs as root. No other helper shares this
/// ID, because these processes hold DNS credentials.
pub(super) const HELPER_UID: u32 = 65_530;

/// Runs a DNS helper without root privileges. An error includes the last line of stderr, with the
/// values of `environment` redacted.
pub(super) async fn run_helper(
    mut command: Command,
    environment: &SortedMap<String, String>,
) -> anyhow::Result<()> {
    let inherited = ["PATH", "https_proxy", "no_proxy"]
        .into_iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)));
    command
        .env_clear()
        .envs(inherited)
        .envs(environment)
        .current_dir("/")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    if nix::unistd::geteuid().is_root() {
        command.uid(HELPER_UID).gid(HELPER_UID);
    }

    let output = timeout(HELPER_TIMEOUT, command.output()).await.context("timed out")??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let mut last_line = stderr.trim().lines().next_back().unwrap_or_default().trim().to_owned();
    for value in environment.values().filter(|value| value.len() >= 8) {
        last_line = last_line.replace(value, "…");
    }
    anyhow::ensure!(output.status.success(), "{}: {}", output.status, shorten(&last_line, 500));
    Ok(())
}
