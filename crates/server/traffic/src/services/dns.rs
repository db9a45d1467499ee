//! DNS for programs outside own networks: `NAME.conduct` has the hosts and ports of a service's ready
//! instances. No other names are resolved.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use conduct_base::node::NodeHandle;
use conduct_io::listener::dns::{self, Transport};
use conduct_io::tasks::spawn_once;
use conduct_network::DOMAIN;
use conduct_node::View;
use hickory_proto::op::{Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::net::{TcpListener, UdpSocket};

use crate::services::locator::Locator;

/// No cache may keep an instance that has ended.
const TTL_SECONDS: u32 = 0;
/// Longer responses need TCP, so that forged queries cause little traffic.
const UDP_BYTES_MAX: usize = 512;
const INSTANCES_MAX: usize = 256;
/// SRV records name their hosts as in `10-0-0-7.addr.conduct`.
const HOSTS: &str = ".addr";

pub(super) fn start(address: SocketAddr, node: NodeHandle) -> std::io::Result<()> {
    let udp = std::net::UdpSocket::bind(address)?;
    udp.set_nonblocking(true)?;
    let udp = UdpSocket::from_std(udp)?;
    let tcp = TcpListener::from_std(conduct_io::listener::bind(address)?)?;
    let locator = Arc::new(Locator::default());
    // The server supervises its own loops.
    spawn_once("dns", async move {
        node.settled().await;
        let answer = move |query: Vec<u8>, transport, _| {
            let (locator, view) = (Arc::clone(&locator), node.latest_view());
            async move { answer(&locator, &view, &query, transport).await }
        };
        dns::serve(udp, tcp, answer).await;
    });
    Ok(())
}

pub async fn answer(
    locator: &Locator,
    view: &Arc<View>,
    query: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    let query = Message::from_vec(query)
        .ok()
        .filter(|it| it.metadata.message_type == MessageType::Query)?;
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata = Metadata::response_from_request(&query.metadata);
    let found = match (query.metadata.op_code, query.queries.as_slice()) {
        (OpCode::Query, [question]) => {
            response.add_query(question.clone());
            add_records(locator, view, question, &mut response).await
        }
        _ => Err(ResponseCode::NotImp),
    };
    response.metadata.response_code = found.err().unwrap_or(ResponseCode::NoError);
    let bytes = response.to_vec().ok()?;
    match transport == Transport::Udp && bytes.len() > UDP_BYTES_MAX {
        true => response.truncate().to_vec().ok(),
        false => Some(bytes),
    }
}

async fn add_records(
    locator: &Locator,
    view: &Arc<View>,
    question: &Query,
    response: &mut Message,
) -> Result<(), ResponseCode> {
    let name = question.name.to_ascii().to_ascii_lowercase();
    let name = name.trim_end_matches('.').strip_suffix(DOMAIN).ok_or(ResponseCode::Refused)?;
    response.metadata.authoritative = true;
    let mut add = |data: RData| {
        let record = Record::from_rdata(question.name.clone(), TTL_SECONDS, data);
        if record.record_type() == question.query_type && !response.answers.contains(&record) {
            response.answers.push(record);
        }
    };
    if let Some(ip) = name.strip_suffix(HOSTS).and_then(host_ip) {
        add(ip.into());
        return Ok(());
    }
    // RFC 2782 writes a service as `_web._tcp`.
    let service = ["._tcp", "._udp"].iter().find_map(|it| name.strip_prefix('_')?.strip_suffix(it));
    let instances =
        locator.addresses(view, service.unwrap_or(name)).await.ok_or(ResponseCode::NXDomain)?;
    for instance in instances.into_iter().take(INSTANCES_MAX) {
        let host = Name::from_ascii(format!("{}{HOSTS}{DOMAIN}.", host_label(instance.ip())));
        let host = host.map_err(|_| ResponseCode::ServFail)?;
        add(instance.ip().into());
        add(RData::SRV(SRV::new(1, 1, instance.port(), host.clone())));
        let address = Record::from_rdata(host, TTL_SECONDS, instance.ip().into());
        if question.query_type == RecordType::SRV && !response.additionals.contains(&address) {
            response.additionals.push(address);
        }
    }
    Ok(())
}

fn host_label(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.octets().map(|it| it.to_string()).join("-"),
        IpAddr::V6(ip) => ip.segments().map(|it| format!("{it:x}")).join("-"),
    }
}

fn host_ip(label: &str) -> Option<IpAddr> {
    [".", ":"].iter().find_map(|separator| label.replace('-', separator).parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_of_an_address_leads_back_to_it() {
        for ip in ["10.0.0.7", "::1", "fd00::2:a"].map(|it| it.parse().unwrap()) {
            assert!(Name::from_ascii(host_label(ip)).is_ok());
            assert_eq!(host_ip(&host_label(ip)), Some(ip));
        }
    }
}
