//! DNS as a client: the addresses of a name, and the records of DNS-01, by RFC 2136 or through a hook.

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
use conduct_model::SortedMap;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use ring::hmac;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::process::Command;
use tokio::time::timeout;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(20 * 60);
const RECORD_SECONDS: u32 = 30;
/// How far the clocks of the node and of the DNS server may differ.
const FUDGE_SECONDS: u16 = 300;
const CLASS_IN: u16 = 1;
const CLASS_NONE: u16 = 254;
const CLASS_ANY: u16 = 255;

/// Empty if the name has none.
pub(super) async fn addresses_of(
    name: &str,
    resolver: Option<SocketAddr>,
) -> anyhow::Result<Vec<IpAddr>> {
    let mut found = Vec::new();
    match resolver {
        // The C library does not tell a missing name from a failed search.
        None => found.extend(
            lookup_host((format!("{name}."), 0)).await.into_iter().flatten().map(|it| it.ip()),
        ),
        Some(resolver) => {
            for kind in [RecordType::A, RecordType::AAAA] {
                let answer = ask(&resolver.to_string(), name, kind).await?;
                found.extend(answer.answers.iter().filter_map(|it| it.data.ip_addr()));
            }
        }
    }
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

async fn ask(server: &str, name: &str, kind: RecordType) -> anyhow::Result<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}."))?, kind));
    Ok(Message::from_vec(&exchange(server, &message.to_vec()?).await?)?)
}

async fn exchange(server: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let exchange = async {
        let mut socket = TcpStream::connect(server).await?;
        socket.write_all(&[&(request.len() as u16).to_be_bytes(), request].concat()).await?;
        let mut response = vec![0; socket.read_u16().await?.into()];
        socket.read_exact(&mut response).await.map(|_| response)
    };
    let response = timeout(ANSWER_TIME_MAX, exchange)
        .await
        .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    response.with_context(|| format!("the DNS server {server} does not answer over TCP"))
}

pub(super) fn algorithm(name: &str) -> Option<hmac::Algorithm> {
    let known = [
        ("hmac-sha256", hmac::HMAC_SHA256),
        ("hmac-sha384", hmac::HMAC_SHA384),
        ("hmac-sha512", hmac::HMAC_SHA512),
    ];
    known.into_iter().find(|it| it.0 == name).map(|it| it.1)
}

/// Adds or removes one value of a TXT record. Other values stay: a name and its wildcard share the record.
pub(super) async fn change_record(
    settings: &Settings,
    provider: &DnsProvider,
    (record, value): (&str, &str),
    is_added: bool,
) -> anyhow::Result<()> {
    match provider {
        DnsProvider::Rfc2136 { server, key_name, algorithm: name, secret } => {
            let answer = ask(server, record, RecordType::SOA).await?;
            let mut records = answer.answers.iter().chain(&answer.authorities);
            let zone = records.find(|it| matches!(it.data, RData::SOA(_))).map(|it| &it.name);
            let zone =
                zone.with_context(|| format!("the DNS server {server} has no zone for {record}"))?;
            let key = hmac::Key::new(
                algorithm(name).context("the algorithm is unknown")?,
                &BASE64_STANDARD.decode(secret)?,
            );
            let request = sign(update(zone, (record, value), is_added)?, (key_name, name, &key))?;
            let response = exchange(server, &request).await?;
            let code = ResponseCode::from(
                0,
                response.get(3).context("the DNS server says nothing")? & 0xf,
            );
            anyhow::ensure!(
                code == ResponseCode::NoError,
                "the DNS server {server} refuses to change {record} with the key {key_name} ({code}); check the key, and \
                 the update-policy of the zone"
            );
            Ok(())
        }
        DnsProvider::Hook { program, environment } => {
            let mut command = hooks::command(settings, program)?;
            command.args([
                if is_added { "present" } else { "cleanup" },
                &format!("{record}."),
                value,
            ]);
            run(command, environment)
                .await
                .with_context(|| format!("the hook {program} has failed"))
        }
        DnsProvider::Lego { .. } => anyhow::bail!("lego makes its orders itself"),
    }
}

fn wire_name(name: &str) -> anyhow::Result<Vec<u8>> {
    Ok(Name::from_ascii(format!("{}.", name.trim_end_matches('.').to_ascii_lowercase()))?
        .to_bytes()?)
}

fn numbers<const N: usize>(numbers: [u16; N]) -> Vec<u8> {
    numbers.map(u16::to_be_bytes).concat()
}

fn update(zone: &Name, (record, value): (&str, &str), is_added: bool) -> anyhow::Result<Vec<u8>> {
    const UPDATE: u16 = 5 << 11;
    let (class, seconds) = if is_added { (CLASS_IN, RECORD_SECONDS) } else { (CLASS_NONE, 0) };
    Ok([
        numbers([random_id().as_u128() as u16, UPDATE, 1, 0, 1, 0]),
        zone.to_bytes()?,
        numbers([RecordType::SOA.into(), CLASS_IN]),
        wire_name(record)?,
        numbers([RecordType::TXT.into(), class]),
        seconds.to_be_bytes().to_vec(),
        numbers([value.len() as u16 + 1]),
        [&[value.len() as u8], value.as_bytes()].concat(),
    ]
    .concat())
}

/// Appends a signature as in RFC 8945. A forged answer could only make an order fail, so that is not checked.
fn sign(
    mut message: Vec<u8>,
    (key_name, algorithm, key): (&str, &str, &hmac::Key),
) -> anyhow::Result<Vec<u8>> {
    let (key_name, class_and_ttl) = (wire_name(key_name)?, numbers([CLASS_ANY, 0, 0]));
    let time = [
        wire_name(algorithm)?,
        (wall().as_millis() / 1000).to_be_bytes()[2..].to_vec(),
        numbers([FUDGE_SECONDS]),
    ]
    .concat();
    let no_error = numbers([0, 0]);
    let signature =
        hmac::sign(key, &[&message[..], &key_name, &class_and_ttl, &time, &no_error].concat());
    let signature = signature.as_ref();
    let data = [&time[..], &numbers([signature.len() as u16]), signature, &message[..2], &no_error]
        .concat();
    // The number of additional records.
    message[11] = 1;
    Ok([
        message,
        key_name,
        numbers([RecordType::TSIG.into()]),
        class_and_ttl,
        numbers([data.len() as u16]),
        data,
    ]
    .concat())
}

/// The user and group of programs for DNS, if the daemon is root. They have the keys of a zone, so no other
/// helper has this id.
pub(super) const PROGRAM_ID: u32 = 65_530;

/// Runs a program without the daemon's rights. An error has its last words, without the values of its variables.
pub(super) async fn run(
    mut command: Command,
    environment: &SortedMap<String, String>,
) -> anyhow::Result<()> {
    let inherited = ["PATH", "https_proxy", "no_proxy"]
        .into_iter()
        .filter_map(|it| Some((it, std::env::var_os(it)?)));
    command
        .env_clear()
        .envs(inherited)
        .envs(environment)
        .current_dir("/")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    if nix::unistd::geteuid().is_root() {
        command.uid(PROGRAM_ID).gid(PROGRAM_ID);
    }
    let output = timeout(PROGRAM_TIME_MAX, command.output()).await.context("it did not end")??;
    let said = String::from_utf8_lossy(&output.stderr);
    let mut last_words = said.trim().lines().next_back().unwrap_or_default().trim().to_owned();
    for value in environment.values().filter(|it| it.len() >= 8) {
        last_words = last_words.replace(value, "…");
    }
    anyhow::ensure!(output.status.success(), "{}: {last_words:.500}", output.status);
    Ok(())
}
