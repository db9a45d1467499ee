//! The service addresses that one instance has looked up, and the DNS messages about them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use conduct_model::Digest;
use hickory_proto::op::{Message, Metadata, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};

use crate::network::spec::{NODE_IP, SERVICES, SERVICES_PREFIX_BITS};

const ADDRESSES: u32 = 1 << (32 - SERVICES_PREFIX_BITS);
/// Names with the same hash that get an address.
const COLLISIONS_MAX: u32 = 64;
/// A service address never changes.
const TTL_SECONDS: u32 = 600;
/// As in the C library.
const NAME_SERVERS_MAX: usize = 3;

/// An address is a hash of its name, so it is the same in all instances. Only if an instance uses two
/// names with the same hash does the second one get another address.
#[derive(Default)]
pub(super) struct Names(BTreeMap<Ipv4Addr, String>);

impl Names {
    pub(super) fn name_of(&self, address: Ipv4Addr) -> Option<String> {
        self.0.get(&address).cloned()
    }

    pub(super) fn address_of(&self, name: &str) -> Option<Ipv4Addr> {
        self.find_place(name).filter(|address| self.0.contains_key(address))
    }

    pub(super) fn add(&mut self, name: &str) -> Option<Ipv4Addr> {
        let address = self.find_place(name)?;
        self.0.insert(address, name.to_owned());
        Some(address)
    }

    fn find_place(&self, name: &str) -> Option<Ipv4Addr> {
        let digest = Digest::of(name.as_bytes());
        let bytes = digest.as_bytes();
        let hash = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
        (hash..hash + COLLISIONS_MAX)
            .map(|number| Ipv4Addr::from_bits(SERVICES.to_bits() + number % ADDRESSES))
            .find(|address| *address > NODE_IP && self.0.get(address).is_none_or(|it| it == name))
    }
}

/// The name in a query, in lower case and without the last dot.
pub(super) fn queried_name(query: &Message) -> Option<String> {
    let [question] = query.queries.as_slice() else { return None };
    Some(question.name.to_ascii().trim_end_matches('.').to_ascii_lowercase())
}

pub(super) fn response(query: Message, found: Result<Ipv4Addr, ResponseCode>) -> Option<Vec<u8>> {
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata = Metadata::response_from_request(&query.metadata);
    response.metadata.recursion_available = true;
    response.metadata.response_code = found.err().unwrap_or(ResponseCode::NoError);
    if let (Ok(address), [question]) = (found, query.queries.as_slice())
        && question.query_type == RecordType::A
    {
        response.add_answer(Record::from_rdata(
            question.name.clone(),
            TTL_SECONDS,
            RData::A(address.into()),
        ));
    }
    response.queries = query.queries;
    response.to_vec().ok()
}

/// The servers in a `resolv.conf`. Without any, the C library asks the machine itself.
pub(super) fn name_servers(conf: &str) -> Vec<IpAddr> {
    let server =
        |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    let servers: Vec<IpAddr> = conf.lines().filter_map(server).take(NAME_SERVERS_MAX).collect();
    if servers.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { servers }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_take_the_address_of_another_one() {
        let address = Names::default().add("db").unwrap();
        let mut names = Names(BTreeMap::from([(address, "same-hash".to_owned())]));
        assert_eq!(names.address_of("db"), None);
        let other = names.add("db").unwrap();
        assert_eq!(names.address_of("db"), Some(other));
        assert_eq!(names.name_of(address).unwrap(), "same-hash");
    }
}
