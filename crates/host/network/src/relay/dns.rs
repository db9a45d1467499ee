//! DNS server for instances. Resolves cluster names and forwards all other queries upstream.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use conduct_io::listener::dns::{self, Transport};
use conduct_io::pool::{Pool, PoolLimits, Source};
use conduct_io::tasks::{lock, spawn_once};
use hickory_proto::op::{Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use socket2::Socket;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::directory::{Directory, Resolution};
use crate::namespace::new_socket;
use crate::plan::{DOMAIN, SpecPlan};
use crate::relay::context::Context;
use crate::tcp::connect_as;

const SERVICE_TTL_SECONDS: u32 = 600;
const INSTANCE_TTL_SECONDS: u32 = 1;
/// Maximum number of upstream name servers, the same limit as in libc.
const NAME_SERVERS_MAX: usize = 3;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits of concurrent queries to upstream DNS servers. Further upstream queries fail, so that they
/// cannot pile up and block lookups of cluster-internal names.
const QUERIES: PoolLimits = PoolLimits { slots: 224, share: 96, reserve: 32 };
/// Maximum number of entries in all sections of a query. A lookup needs three at most: the
/// question, EDNS options and a signature.
const QUERY_RECORDS_MAX: usize = 8;

struct NameServer {
    context: Arc<Context>,
    queries: Pool,
}

pub(crate) fn serve(context: Arc<Context>, [udp, tcp]: [Socket; 2]) -> io::Result<JoinHandle<()>> {
    let udp = UdpSocket::from_std(udp.into())?;
    let tcp = TcpListener::from_std(tcp.into())?;

    let server = Arc::new(NameServer { context, queries: Pool::new(QUERIES) });
    let handler = move |query, transport, client| {
        let response = Arc::clone(&server).handle_query(query, transport, client);
        server.context.tasks.track_future(response)
    };
    Ok(spawn_once("dns", dns::serve(udp, tcp, handler)))
}

impl NameServer {
    async fn handle_query(
        self: Arc<Self>,
        bytes: Vec<u8>,
        transport: Transport,
        client: IpAddr,
    ) -> Option<Vec<u8>> {
        let query = parse_query(&bytes)?;
        let (IpAddr::V4(client), [question]) = (client, query.queries.as_slice()) else {
            return None;
        };

        let directory = self.context.directory();
        let name = question.name.to_ascii().trim_end_matches('.').to_ascii_lowercase();
        let record = |code: u8| {
            if let Some(spec) = directory.spec_at(client)
                && matches!(question.query_type, RecordType::A | RecordType::AAAA)
            {
                lock(&self.context.failed_lookups).record(spec.id, &name, code == 0);
            }
        };
        let found = match directory.spec_at(client) {
            _ if !is_lookup(&query) => Err(ResponseCode::Refused),
            None => Err(ResponseCode::ServFail),
            Some(spec) => match records(&directory, spec, &name) {
                Some(found) => found,
                // DNS queries could be used to exfiltrate data.
                None if !spec.has_outside => Err(ResponseCode::NXDomain),
                None => match self.forward(spec, &bytes, transport).await {
                    Some(response) => {
                        record(response.get(3)? & 0xf);
                        return Some(response);
                    }
                    None => Err(ResponseCode::ServFail),
                },
            },
        };

        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        response.metadata = Metadata::response_from_request(&query.metadata);
        response.metadata.recursion_available = true;
        response.metadata.response_code =
            found.as_ref().err().copied().unwrap_or(ResponseCode::NoError);
        record(response.metadata.response_code.low());
        let (ttl, records) = found.unwrap_or_default();
        let records = records.into_iter().filter(|data| data.record_type() == question.query_type);
        response
            .answers
            .extend(records.map(|data| Record::from_rdata(question.name.clone(), ttl, data)));
        response.add_query(question.clone());

        let bytes = response.to_vec().ok()?;
        if transport == Transport::Udp && bytes.len() > query.max_payload().into() {
            response.truncate().to_vec().ok()
        } else {
            Some(bytes)
        }
    }

    /// Forwards a DNS query to the upstream name servers. Except for containers, they are reached
    /// from the host network namespace, so name servers on the node's loopback interface work too.
    async fn forward(
        &self,
        spec: &SpecPlan,
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let _permit = self.queries.try_acquire(&Source::project(&spec.project))?;

        let servers = if spec.name_servers.is_empty() {
            name_servers(&self.context.resolv_conf().await.ok()?)
        } else {
            spec.name_servers.clone()
        };
        for server in servers {
            let instance = self.context.directory().static_target(spec, server);
            let server = (instance.unwrap_or(server), 53).into();
            let lookup = self.query_upstream(server, instance.is_none(), query, transport);
            if let Ok(Ok(response)) = timeout(UPSTREAM_TIMEOUT, lookup).await {
                return Some(response);
            }
        }
        None
    }

    async fn query_upstream(
        &self,
        server: SocketAddr,
        is_external: bool,
        query: &[u8],
        transport: Transport,
    ) -> io::Result<Vec<u8>> {
        let kind = match transport {
            Transport::Tcp => conduct_model::Transport::Tcp,
            Transport::Udp => conduct_model::Transport::Udp,
        };
        let socket = if is_external {
            new_socket(kind, server)?
        } else {
            self.context.container_socket(kind, None).await?
        };

        if transport == Transport::Tcp {
            let mut socket = connect_as(socket, server, None).await?;
            dns::write_message(&mut socket, query).await?;
            return dns::read_message(&mut socket).await;
        }

        let socket = UdpSocket::from_std(socket.into())?;
        socket.connect(server).await?;
        socket.send(query).await?;
        let mut response = Vec::with_capacity(dns::DATAGRAM_BYTES_MAX);
        socket.recv_buf(&mut response).await?;
        Ok(response)
    }
}

/// Parses a query, unless it is oversized. With name compression, a message with thousands of
/// records costs far more CPU time and memory to parse than to send.
fn parse_query(bytes: &[u8]) -> Option<Message> {
    let header = bytes.first_chunk::<12>()?;
    let count_at = |at: usize| usize::from(u16::from_be_bytes([header[at], header[at + 1]]));
    let record_count: usize = [4, 6, 8, 10].into_iter().map(count_at).sum();
    if bytes.len() > dns::DATAGRAM_BYTES_MAX || record_count > QUERY_RECORDS_MAX {
        return None;
    }

    Message::from_vec(bytes)
        .ok()
        .filter(|message| message.metadata.message_type == MessageType::Query)
}

/// Returns whether a query is an ordinary lookup. Dynamic updates and zone transfers must not be
/// forwarded, because a name server on the node may allow them from localhost.
fn is_lookup(query: &Message) -> bool {
    let mut types = query.queries.iter().map(|question| question.query_type);
    query.metadata.op_code == OpCode::Query
        && !types.any(|kind| matches!(kind, RecordType::AXFR | RecordType::IXFR))
}

/// Returns the TTL in seconds and the DNS records for `name`, or `None` if the name is external to
/// the cluster.
fn records(
    directory: &Directory,
    client: &SpecPlan,
    name: &str,
) -> Option<Result<(u32, Vec<RData>), ResponseCode>> {
    let reversed =
        name.strip_suffix(".in-addr.arpa").and_then(|octets| octets.parse::<Ipv4Addr>().ok());
    let address = reversed.map(|ip| Ipv4Addr::from_bits(ip.to_bits().swap_bytes()));
    if let Some(address) = address.filter(|ip| directory.setup.range.contains(*ip)) {
        let host =
            directory.host_name(client, address).and_then(|host| Name::from_ascii(host + ".").ok());
        let records = host.map(|host| (INSTANCE_TTL_SECONDS, vec![RData::PTR(PTR(host))]));
        return Some(records.ok_or(ResponseCode::NXDomain));
    }

    let (ttl, addresses) = match directory.resolve(client, name) {
        Some(Resolution::Service(address)) => (SERVICE_TTL_SECONDS, vec![address]),
        Some(Resolution::Instances(addresses)) => (INSTANCE_TTL_SECONDS, addresses),
        None => return name.ends_with(DOMAIN).then_some(Err(ResponseCode::NXDomain)),
    };
    Some(Ok((ttl, addresses.into_iter().map(|address| RData::A(address.into())).collect())))
}

/// Parses the name servers in a `resolv.conf`. Like libc, falls back to localhost if there are
/// none.
pub fn name_servers(conf: &str) -> Vec<IpAddr> {
    let server =
        |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    let servers: Vec<IpAddr> = conf.lines().filter_map(server).take(NAME_SERVERS_MAX).collect();
    if servers.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { servers }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a query for `a.` with `extra` additional A records.
    fn encode_query(op_code: u8, query_type: u8, extra: u8) -> Vec<u8> {
        let mut bytes = vec![0, 1, op_code << 3, 0, 0, 1, 0, 0, 0, 0, 0, extra];
        bytes.extend_from_slice(&[1, b'a', 0, 0, query_type, 0, 1]);
        for _ in 0..extra {
            bytes.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1]);
        }
        bytes
    }

    #[test]
    fn oversized_queries_are_not_parsed() {
        let mut bytes = encode_query(0, 1, 2);
        assert!(parse_query(&bytes).is_some());
        bytes.resize(dns::DATAGRAM_BYTES_MAX + 1, 0);
        assert!(parse_query(&bytes).is_none());
        assert!(parse_query(&encode_query(0, 1, 200)).is_none());
    }

    #[test]
    fn updates_and_zone_transfers_are_not_lookups() {
        for (name, op_code, query_type, expected) in [
            ("SOA", 0, 6, true),
            ("UPDATE", 5, 6, false),
            ("IXFR", 0, 251, false),
            ("AXFR", 0, 252, false),
        ] {
            let query = parse_query(&encode_query(op_code, query_type, 0)).unwrap();
            assert_eq!(is_lookup(&query), expected, "{name}");
        }
    }
}
