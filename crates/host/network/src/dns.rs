//! The name server of instances. It answers for the names of the cluster, and passes on all others.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conduct_io::listener::bind;
use conduct_io::listener::dns::{self, Transport};
use conduct_io::tasks::lock;
use conduct_model::SortedMap;
use hickory_proto::op::{Message, MessageType, Metadata, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, Record};
use socket2::Type;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::directory::{Directory, Meaning};
use crate::forward::Forwarder;
use crate::instance::{RESOLV_CONF, read_node_file};
use crate::plan::{DOMAIN, Release};

const SERVICE_TTL_SECONDS: u32 = 600;
const INSTANCE_TTL_SECONDS: u32 = 1;
/// As in the C library.
const NAME_SERVERS_MAX: usize = 3;
const NAME_SERVER_TIME_MAX: Duration = Duration::from_secs(2);
/// Queries that wait for the outside. More fail, so that the names of the cluster still get answers, and
/// so do other systems.
const QUERIES_MAX: usize = 192;
const QUERIES_PER_SYSTEM_MAX: usize = 96;

struct NameServer {
    directory: watch::Receiver<Arc<Directory>>,
    forwarder: Arc<Forwarder>,
    queries: Semaphore,
    shares: Mutex<SortedMap<String, Arc<Semaphore>>>,
}

pub(crate) fn start(
    directory: watch::Receiver<Arc<Directory>>,
    forwarder: Arc<Forwarder>,
) -> io::Result<()> {
    let address = SocketAddr::from((directory.borrow().setup.subnet.gateway(), 53));
    let udp = std::net::UdpSocket::bind(address)?;
    udp.set_nonblocking(true)?;
    let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(bind(address)?)?);
    let server = Arc::new(NameServer {
        directory,
        forwarder,
        queries: Semaphore::new(QUERIES_MAX),
        shares: Mutex::default(),
    });
    tokio::spawn(dns::serve(udp, tcp, move |query, by, caller| {
        Arc::clone(&server).answer(query, by, caller)
    }));
    Ok(())
}

impl NameServer {
    async fn answer(
        self: Arc<Self>,
        bytes: Vec<u8>,
        transport: Transport,
        caller: IpAddr,
    ) -> Option<Vec<u8>> {
        let query = Message::from_vec(&bytes)
            .ok()
            .filter(|it| it.metadata.message_type == MessageType::Query)?;
        let (IpAddr::V4(caller), [question]) = (caller, query.queries.as_slice()) else {
            return None;
        };
        let directory = Arc::clone(&self.directory.borrow());
        let name = question.name.to_ascii().trim_end_matches('.').to_ascii_lowercase();
        let found = match directory.release_at(caller) {
            None => Err(ResponseCode::ServFail),
            Some(release) => match records(&directory, release, &name) {
                Some(found) => found,
                // A query is a way to send data.
                None if !release.has_outside => Err(ResponseCode::NXDomain),
                None => match self.forward(release, &bytes, transport).await {
                    Some(response) => return Some(response),
                    None => Err(ResponseCode::ServFail),
                },
            },
        };
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        response.metadata = Metadata::response_from_request(&query.metadata);
        response.metadata.recursion_available = true;
        response.metadata.response_code =
            found.as_ref().err().copied().unwrap_or(ResponseCode::NoError);
        let (ttl, records) = found.unwrap_or_default();
        let records = records.into_iter().filter(|it| it.record_type() == question.query_type);
        response
            .answers
            .extend(records.map(|it| Record::from_rdata(question.name.clone(), ttl, it)));
        response.add_query(question.clone());
        let bytes = response.to_vec().ok()?;
        match transport == Transport::Udp && bytes.len() > query.max_payload().into() {
            true => response.truncate().to_vec().ok(),
            false => Some(bytes),
        }
    }

    /// Asks from the node's network, so the node's name servers may be on its loopback.
    async fn forward(
        &self,
        release: &Release,
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let share = {
            let mut shares = lock(&self.shares);
            shares.retain(|_, it| Arc::strong_count(it) > 1);
            let new = || Arc::new(Semaphore::new(QUERIES_PER_SYSTEM_MAX));
            Arc::clone(shares.entry(release.system.clone()).or_insert_with(new))
        };
        let _permits = (share.try_acquire().ok()?, self.queries.try_acquire().ok()?);
        let servers = match release.name_servers.is_empty() {
            true => name_servers(&read_node_file(RESOLV_CONF).ok()?),
            false => release.name_servers.clone(),
        };
        for server in servers {
            let asked = self.ask((server, 53).into(), query, transport);
            if let Ok(Ok(response)) = timeout(NAME_SERVER_TIME_MAX, asked).await {
                return Some(response);
            }
        }
        None
    }

    async fn ask(
        &self,
        server: SocketAddr,
        query: &[u8],
        transport: Transport,
    ) -> io::Result<Vec<u8>> {
        if transport == Transport::Tcp {
            let mut socket = self.forwarder.connect_outside(server).await?;
            dns::write_message(&mut socket, query).await?;
            return dns::read_message(&mut socket).await;
        }
        let socket =
            UdpSocket::from_std(self.forwarder.socket(true, server, Type::DGRAM).await?.into())?;
        socket.connect(server).await?;
        socket.send(query).await?;
        let mut response = Vec::with_capacity(dns::DATAGRAM_BYTES_MAX);
        socket.recv_buf(&mut response).await?;
        Ok(response)
    }
}

/// The records of a name with the seconds that they may be cached. `None` for a name of the outside.
fn records(
    directory: &Directory,
    caller: &Release,
    name: &str,
) -> Option<Result<(u32, Vec<RData>), ResponseCode>> {
    let reversed = name.strip_suffix(".in-addr.arpa").and_then(|it| it.parse::<Ipv4Addr>().ok());
    let address = reversed.map(|it| Ipv4Addr::from_bits(it.to_bits().swap_bytes()));
    if let Some(address) = address.filter(|it| directory.setup.range.contains(*it)) {
        let host =
            directory.host_name(caller, address).and_then(|it| Name::from_ascii(it + ".").ok());
        let records = host.map(|it| (INSTANCE_TTL_SECONDS, vec![RData::PTR(PTR(it))]));
        return Some(records.ok_or(ResponseCode::NXDomain));
    }
    let (ttl, addresses) = match directory.resolve(caller, name) {
        Some(Meaning::Service(address)) => (SERVICE_TTL_SECONDS, vec![address]),
        Some(Meaning::Instances(addresses)) => (INSTANCE_TTL_SECONDS, addresses),
        None => return name.ends_with(DOMAIN).then_some(Err(ResponseCode::NXDomain)),
    };
    Some(Ok((ttl, addresses.into_iter().map(|it| RData::A(it.into())).collect())))
}

/// The servers in a `resolv.conf`. Without any, the C library asks the machine itself.
fn name_servers(conf: &str) -> Vec<IpAddr> {
    let server =
        |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    let servers: Vec<IpAddr> = conf.lines().filter_map(server).take(NAME_SERVERS_MAX).collect();
    if servers.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { servers }
}
