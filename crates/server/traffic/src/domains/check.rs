//! Finds out whether an authority would reach the cluster at a name. It allows only a few failed orders an hour.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use conduct_api::AcmeSettings;
use conduct_base::app::App;
use conduct_base::members::floating_addresses;
use conduct_base::node::random_id;
use conduct_model::{HostPattern, SortedSet};
use conduct_node::{Duty, View};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::domains::dns::addresses_of;
use crate::domains::store::thumbprint;

const PROBE_TIME_MAX: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 16;
const ANSWER_BYTES_MAX: u64 = 4096;
const DNS_ADVICE: &str = "let the cluster write DNS records: conduct domain acme --help";

/// How the cluster proves that it has the name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Proof {
    Http,
    Dns,
}

enum Probe {
    Ours,
    /// With the first line of its answer.
    Other(String),
    Failed(io::Error),
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || ip.to_bits() >> 22 == 0x191
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// The error says what a person has to do.
pub(super) async fn choose_proof(
    app: &App,
    view: &View,
    settings: &AcmeSettings,
    name: &HostPattern,
) -> Result<Proof, String> {
    let by_dns = settings.dns.is_some().then_some(Proof::Dns);
    if name.suffix().is_some() {
        return by_dns
            .ok_or_else(|| format!("a wildcard needs a record in DNS as its proof; {DNS_ADVICE}"));
    } else if settings.skips_check {
        return Ok(by_dns.unwrap_or(Proof::Http));
    }
    let cores = view.members.values().filter(|it| it.duty.is_some_and(Duty::is_core));
    let nodes: SortedSet<IpAddr> = cores.filter_map(|it| it.address).map(|it| it.ip()).collect();
    let floating: SortedSet<IpAddr> = floating_addresses(view).map(|(ip, _)| ip).collect();
    let advice =
        records_to_create(name, if floating.is_empty() { &nodes } else { &floating }, settings);
    let mut found =
        addresses_of(name.as_str(), settings.resolver).await.map_err(|it| format!("{it:#}"))?;
    found.truncate(ADDRESSES_MAX);
    let listed = found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if found.is_empty() {
        return Err(format!("DNS has no address for it; {advice}"));
    } else if settings.directory.is_none() && found.iter().all(|it| is_private(*it)) {
        return by_dns.ok_or_else(|| {
            format!(
                "it leads to {listed}, which Let's Encrypt cannot reach; {advice}; or {DNS_ADVICE}"
            )
        });
    }
    let (ports, thumbprint) = (http_ports(app), thumbprint(view).unwrap_or_default());
    let probes =
        join_all(found.iter().map(|ip| probe_ports(*ip, &ports, (name, &thumbprint)))).await;
    let is_own = |ip: &IpAddr| nodes.contains(ip) || floating.contains(ip);
    let mut problem = None;
    for (ip, probe) in found.iter().zip(&probes) {
        let advice = if is_own(ip) {
            "stop the program that has port 80 there, and switch on the ingress"
        } else {
            &advice
        };
        match probe {
            Probe::Other(line) => {
                let why =
                    format!("it leads to {ip}, where another server answers ({line}); {advice}");
                return by_dns.filter(|_| found.iter().all(is_own)).ok_or(why);
            }
            // A node that is away must not keep the others from a renewal.
            Probe::Failed(error) if is_own(ip) && error.kind() == ErrorKind::ConnectionRefused => {
                problem = Some(format!(
                    "it leads to {ip}, where port 80 is closed; set conduct.ingress.public-ip there"
                ));
            }
            Probe::Failed(error) => {
                let advice = if is_own(ip) { "open port 80 in its firewall" } else { advice };
                let hint =
                    "if only the nodes cannot reach that address: conduct domain acme --skip-check";
                problem.get_or_insert(format!(
                    "it leads to {ip}, where port 80 does not answer ({error}); {advice}; {hint}"
                ));
            }
            Probe::Ours => {}
        }
    }
    match problem.filter(|_| !probes.iter().any(|it| matches!(it, Probe::Ours))) {
        Some(why) => by_dns.filter(|_| found.iter().all(is_own)).ok_or(why),
        None => Ok(Proof::Http),
    }
}

fn records_to_create(
    name: &HostPattern,
    addresses: &SortedSet<IpAddr>,
    settings: &AcmeSettings,
) -> String {
    let usable = addresses.iter().filter(|it| settings.directory.is_some() || !is_private(**it));
    let records = usable
        .take(ADDRESSES_MAX)
        .map(|ip| format!("{name} {} {ip}", if ip.is_ipv4() { "A" } else { "AAAA" }));
    match records.collect::<Vec<_>>().as_slice() {
        [] => format!("create a record {name} A with the public address of each node"),
        [record] => format!("create the record {record}"),
        records => format!("create the records {}", records.join(", ")),
    }
}

/// An authority calls port 80. One for tests calls the port that the nodes have in its place.
fn http_ports(app: &App) -> Vec<u16> {
    let own = app.settings.ingress.as_ref().map(|it| match it.public_ip {
        Some(_) if it.public_port != 0 => it.public_port,
        _ => it.port,
    });
    own.filter(|it| *it != 80).into_iter().chain([80]).collect()
}

async fn probe_ports(ip: IpAddr, ports: &[u16], expected: (&HostPattern, &str)) -> Probe {
    let mut last = Probe::Failed(ErrorKind::NotConnected.into());
    for port in ports {
        let probed = timeout(PROBE_TIME_MAX, probe((ip, *port).into(), expected)).await;
        match probed.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
            Ok(answered) => return answered,
            Err(error) => last = Probe::Failed(error),
        }
    }
    last
}

/// Asks as an authority does.
async fn probe(address: SocketAddr, (name, thumbprint): (&HostPattern, &str)) -> io::Result<Probe> {
    let (token, mut socket, mut answer) =
        (random_id(), TcpStream::connect(address).await?, Vec::new());
    let request = format!(
        "GET /.well-known/acme-challenge/{token} HTTP/1.1\r\nhost: {name}\r\nconnection: close\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    socket.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    if answer.lines().any(|it| it == format!("{token}.{thumbprint}")) {
        return Ok(Probe::Ours);
    }
    // The name may lead anywhere, so only the status is repeated.
    let status = answer.strip_prefix("HTTP/1.").and_then(|it| it.get(2..5)?.parse::<u16>().ok());
    Ok(Probe::Other(status.map_or("no HTTP".to_owned(), |it| format!("status {it}"))))
}
