//! Looks up services outside the cluster, where an operator says that they are.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use conduct_api::ServiceHost;
use conduct_base::settings::ExternalAddress;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use rand::TryRng;
use tokio::net::UdpSocket;
use tokio::time::timeout;

const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);
/// Addresses and targets that one name may have.
const ADDRESSES_MAX: usize = 16;

/// Where the service is now. When its name cannot be resolved, it is nowhere.
pub(crate) async fn resolve_external(service: &ExternalAddress) -> Vec<ServiceHost> {
    let found = timeout(LOOKUP_TIME_MAX, look_up(service)).await;
    match found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(hosts) => hosts,
        Err(error) => {
            tracing::warn!(host = %service.host, %error, "an external service was not found");
            Vec::new()
        }
    }
}

async fn look_up(service: &ExternalAddress) -> io::Result<Vec<ServiceHost>> {
    if !service.is_srv {
        return addresses(service, &service.host, service.port).await;
    }
    let mut hosts = Vec::new();
    for target in query_srv(&service.host).await? {
        hosts.extend(addresses(service, &target.host, target.port).await?);
    }
    hosts.truncate(ADDRESSES_MAX);
    Ok(hosts)
}

async fn addresses(
    service: &ExternalAddress,
    name: &str,
    port: u16,
) -> io::Result<Vec<ServiceHost>> {
    if let Ok(ip) = name.parse::<IpAddr>() {
        return Ok(vec![host(service, ip, None, port)]);
    }
    let found = tokio::net::lookup_host((name, port)).await?;
    let mut ips: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    ips.sort_unstable();
    ips.dedup();
    let ips = ips.into_iter().take(ADDRESSES_MAX);
    Ok(ips.map(|ip| host(service, ip, Some(name), port)).collect())
}

fn host(service: &ExternalAddress, ip: IpAddr, name: Option<&str>, port: u16) -> ServiceHost {
    ServiceHost {
        host_name: name.map(str::to_owned),
        path: service.path.clone(),
        authorization: service.user_info.is_some().then(|| "basic".to_owned()),
        user_info: service.user_info.clone(),
        ..host_at(&service.protocol, ip, port)
    }
}

pub(crate) fn host_at(protocol: &str, ip: IpAddr, port: u16) -> ServiceHost {
    let ip = ip.to_canonical();
    ServiceHost {
        protocol: protocol.to_owned(),
        ipv4_host: ip.is_ipv4().then(|| ip.to_string()),
        ipv6_host: ip.is_ipv6().then(|| ip.to_string()),
        port,
        ..ServiceHost::default()
    }
}

/// A datagram with a DNS answer. A server cuts longer answers off, and what is there is used.
const ANSWER_BYTES_MAX: usize = 1232;
const SERVER_TIME_MAX: Duration = Duration::from_secs(2);
const SERVERS_MAX: usize = 3;
/// The target of an SRV record (RFC 2782).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    host: String,
    port: u16,
}

/// Asks the name servers of this machine for SRV records, which the resolver of the system does not
/// know. The preferred targets come first.
async fn query_srv(name: &str) -> io::Result<Vec<Target>> {
    let conf = tokio::fs::read_to_string("/etc/resolv.conf").await;
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for server in name_servers(&conf.unwrap_or_default()) {
        let answer = timeout(SERVER_TIME_MAX, ask(server, name)).await;
        match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(targets) => return Ok(targets),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn name_servers(conf: &str) -> Vec<SocketAddr> {
    let lines = conf.lines();
    let servers = lines.filter_map(|line| line.trim().strip_prefix("nameserver"));
    let ips = servers.filter_map(|ip| ip.trim().parse::<IpAddr>().ok());
    let mut servers: Vec<SocketAddr> = ips.map(|ip| (ip, 53).into()).take(SERVERS_MAX).collect();
    if servers.is_empty() {
        servers.push((Ipv4Addr::LOCALHOST, 53).into());
    }
    servers
}

async fn ask(server: SocketAddr, name: &str) -> io::Result<Vec<Target>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    let id = rand::rngs::SysRng.try_next_u32();
    let id = id.expect("the kernel has randomness as soon as programs run") as u16;
    let question = question(id, name).ok_or(io::ErrorKind::InvalidInput)?;
    socket.send(&question).await?;
    let mut answer = [0; ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Anybody can send a datagram, but only the server knows the id.
        if answer[..length].starts_with(&id.to_be_bytes()) {
            return parse(&answer[..length]).ok_or(io::ErrorKind::InvalidData.into());
        }
    }
}

fn question(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).ok()?, RecordType::SRV));
    message.to_vec().ok()
}

/// The targets in an answer; nothing when it is invalid, or says that the name does not exist.
pub fn parse(answer: &[u8]) -> Option<Vec<Target>> {
    let answer = Message::from_vec(answer).ok().filter(|it| {
        it.metadata.message_type == MessageType::Response
            && it.metadata.response_code == ResponseCode::NoError
    })?;
    let records = answer.answers.iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => Some(srv),
        _ => None,
    });
    let mut found = Vec::new();
    for srv in records.take(ADDRESSES_MAX) {
        let host = srv.target.to_ascii().trim_end_matches('.').to_owned();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if host.is_empty() || !host.chars().all(is_plain) {
            return None;
        }
        found.push((srv.priority, u16::MAX - srv.weight, host, srv.port));
    }
    found.sort();
    Some(found.into_iter().map(|(_, _, host, port)| Target { host, port }).collect())
}

#[cfg(test)]
mod tests {
    use conduct_base::settings::ExternalError;

    use super::*;

    #[tokio::test]
    async fn an_address_is_used_as_it_is_and_a_name_is_kept() {
        let hosts = async |text: &str| resolve_external(&text.parse().unwrap()).await;
        let expected = host_at("http", "10.0.0.9".parse().unwrap(), 9200);
        assert_eq!(hosts("http://10.0.0.9:9200").await, [expected]);
        let named = hosts("https://me:secret@localhost:9000/root").await;
        assert!(!named.is_empty());
        for host in named {
            assert_eq!(host.host_name.as_deref(), Some("localhost"));
            assert_eq!(host.user_info.as_deref(), Some("me:secret"));
            assert_eq!(host.authorization.as_deref(), Some("basic"));
            assert_eq!(host.location("/a"), "https://localhost:9000/root/a");
        }
    }

    #[test]
    fn http_has_usual_ports_and_other_protocols_need_one() {
        let port = |text: &str| text.parse::<ExternalAddress>().map(|address| address.port);
        assert_eq!(port("http://a"), Ok(80));
        assert_eq!(port("https://a/b"), Ok(443));
        assert_eq!(port("tcp://[::1]:7"), Ok(7));
        assert_eq!(port("tcp+srv://_port._svc._tcp.a"), Ok(0));
        for text in ["tcp://a", "http+srv://a:1", "http://a:x", "http://a:99999"] {
            assert!(matches!(port(text), Err(ExternalError::Port(_))), "{text}");
        }
        for text in ["", "a:1", "ftp://a", "http://", "http://a b", "http://a\nb"] {
            assert!(port(text).is_err(), "{text}");
        }
    }

    const HEADER_BYTES: usize = 12;
    const SRV: u16 = 33;
    const INTERNET: u16 = 1;

    /// An answer with two targets, whose names point into the question.
    fn answer() -> Vec<u8> {
        let mut bytes = question(7, "_http._tcp.example").unwrap();
        bytes[2] |= 0x80;
        bytes[7] = 2;
        for (priority, port, label) in [(20_u16, 8080_u16, "b"), (10, 80, "a")] {
            bytes.extend([0xc0, HEADER_BYTES as u8]);
            bytes.extend(SRV.to_be_bytes());
            bytes.extend(INTERNET.to_be_bytes());
            bytes.extend([0, 0, 0, 60, 0, 10]);
            bytes.extend(priority.to_be_bytes());
            bytes.extend([0, 5]);
            bytes.extend(port.to_be_bytes());
            bytes.push(1);
            bytes.extend(label.as_bytes());
            // `example`, after `_http` and `_tcp`.
            bytes.extend([0xc0, HEADER_BYTES as u8 + 11]);
        }
        bytes
    }

    #[test]
    fn srv_targets_are_read_with_the_preferred_one_first() {
        let targets = parse(&answer()).unwrap();
        let targets: Vec<_> = targets.iter().map(|it| (it.host.as_str(), it.port)).collect();
        assert_eq!(targets, [("a.example", 80), ("b.example", 8080)]);
    }

    #[test]
    fn an_endless_name_and_a_cut_answer_are_refused() {
        let mut endless = answer();
        let last = endless.len() - 1;
        endless[last] = last as u8 - 1;
        assert_eq!(parse(&endless), None);
        for length in 0..answer().len() {
            assert_eq!(parse(&answer()[..length]), None, "{length}");
        }
    }

    #[tokio::test]
    async fn only_the_name_server_is_believed() {
        let conf = "# x\nnameserver 10.0.0.1\nsearch a\nnameserver fe80::1\nnameserver nonsense\n";
        let expected: [SocketAddr; 2] =
            ["10.0.0.1:53".parse().unwrap(), "[fe80::1]:53".parse().unwrap()];
        assert_eq!(name_servers(conf), expected);

        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let asking = tokio::spawn(async move { ask(address, "_http._tcp.example").await });
        let mut asked = [0; 512];
        let (_, from) = server.recv_from(&mut asked).await.unwrap();
        server.send_to(b"nonsense", from).await.unwrap();
        let mut answer = answer();
        answer[..2].copy_from_slice(&asked[..2]);
        server.send_to(&answer, from).await.unwrap();
        assert_eq!(asking.await.unwrap().unwrap().len(), 2);
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_can_be_parsed(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..300),
            at in 0..80_usize,
            byte in proptest::num::u8::ANY,
        ) {
            let _ = parse(&bytes);
            let mut broken = answer();
            if let Some(place) = broken.get_mut(at) {
                *place = byte;
            }
            let _ = parse(&broken);
        }
    }
}
