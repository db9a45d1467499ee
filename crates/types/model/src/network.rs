//! The network of containers: its addresses, and what a service asks of it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{SortedMap, SortedSet};

/// The default is one network for the whole system, with a way to the outside.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Networking {
    /// By name. If there are none, it is in [`Networking::DEFAULT_NETWORK`].
    pub networks: SortedMap<String, NetworkKind>,
    /// Those that the ingress does not serve: all but TCP ports for everybody.
    pub ports: Vec<PublishedPort>,
    /// Asked for outside names, in place of the node's name servers.
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    /// Each name begins with `net.`.
    pub sysctls: SortedMap<String, String>,
    /// Names for its node in `/etc/hosts`. With any, it may call the programs of its node.
    pub host_gateways: SortedSet<String>,
    /// Its neighbours reach it at these addresses too, as by its host name.
    pub addresses: SortedSet<Ipv4Addr>,
}

impl Networking {
    pub const DEFAULT_NETWORK: &str = "default";
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NetworkKind {
    /// Belongs to one system, and leads to the outside.
    Normal,
    /// Belongs to one system.
    Internal,
    /// An administrator has created it for several systems.
    External,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Transport {
    Tcp,
    Udp,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Transport::Tcp { "tcp" } else { "udp" })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PublishedPort {
    pub transport: Transport,
    pub published: u16,
    pub target: u16,
    pub scope: PortScope,
}

/// Where a published port is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PortScope {
    /// On every node, for everybody.
    Cluster,
    /// On the nodes with an instance, and it leads only to the instances there.
    Node,
    /// On the loopback of every node.
    Loopback,
}

/// The addresses of a cluster's containers. Three quarters are subnets of nodes, and the last quarter
/// has the addresses of services.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddressRange {
    first: Ipv4Addr,
    prefix_bits: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a range of private IPv4 addresses such as {}: its first address, and a prefix of 8 to 18 bits",
    AddressRange::DEFAULT
)]
pub struct AddressRangeError;

impl AddressRange {
    pub const DEFAULT: AddressRange =
        AddressRange { first: Ipv4Addr::new(10, 224, 0, 0), prefix_bits: 12 };

    pub fn prefix_bits(self) -> u8 {
        self.prefix_bits
    }

    fn size(self) -> u32 {
        1 << (32 - self.prefix_bits)
    }

    pub fn contains(self, ip: Ipv4Addr) -> bool {
        ip.to_bits().wrapping_sub(self.first.to_bits()) < self.size()
    }

    /// Whether it shares an address with the network of this address and prefix.
    pub fn overlaps(self, ip: Ipv4Addr, prefix_bits: u8) -> bool {
        let host_bits = 32 - u32::from(prefix_bits.min(self.prefix_bits));
        u64::from(ip.to_bits() ^ self.first.to_bits()) >> host_bits == 0
    }

    /// How many nodes can have a subnet.
    pub fn subnets(self) -> u16 {
        (self.size() / 4 * 3 / Subnet::SIZE) as u16
    }

    pub fn subnet(self, number: u16) -> Option<Subnet> {
        let first = || self.first.to_bits() + u32::from(number) * Subnet::SIZE;
        (number < self.subnets()).then(|| Subnet(Ipv4Addr::from_bits(first())))
    }

    /// Any number gives one of the addresses of services.
    pub fn service_address(self, number: u32) -> Ipv4Addr {
        // The last address of the range is the one for broadcasts.
        let count = self.size() / 4;
        Ipv4Addr::from_bits(self.first.to_bits() + count * 3 + number % (count - 1))
    }
}

impl FromStr for AddressRange {
    type Err = AddressRangeError;

    fn from_str(text: &str) -> Result<AddressRange, AddressRangeError> {
        let parse = || {
            let (first, bits) = text.split_once('/')?;
            let prefix_bits = bits.parse().ok().filter(|it| (8..=18).contains(it))?;
            let range = AddressRange { first: first.parse().ok()?, prefix_bits };
            let first = range.first.to_bits();
            let is_private = |bits| {
                let ip = Ipv4Addr::from_bits(bits);
                // Carriers use 100.64.0.0/10, which is not routed in the internet either.
                ip.is_private() || bits >> 22 == Ipv4Addr::new(100, 64, 0, 0).to_bits() >> 22
            };
            (first.is_multiple_of(range.size())
                && is_private(first)
                && is_private(first + range.size() - 1))
            .then_some(range)
        };
        parse().ok_or(AddressRangeError)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix_bits)
    }
}

/// The addresses of one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Subnet(Ipv4Addr);

impl Subnet {
    pub const PREFIX_BITS: u8 = 22;
    const SIZE: u32 = 1 << (32 - Subnet::PREFIX_BITS);

    pub fn of(ip: Ipv4Addr) -> Subnet {
        Subnet(Ipv4Addr::from_bits(ip.to_bits() / Subnet::SIZE * Subnet::SIZE))
    }

    fn at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0.to_bits() + offset)
    }

    /// Instances find DNS, the status service and the locator here. The ingress calls from here.
    pub fn gateway(self) -> Ipv4Addr {
        self.at(1)
    }

    /// Other nodes test their direct path with this address, so no third node ever carries its packets.
    pub fn probe(self) -> Ipv4Addr {
        self.at(2)
    }

    /// Stands for the instances that use the node's network.
    pub fn host(self) -> Ipv4Addr {
        self.at(3)
    }

    /// Some programs refuse addresses that end in 0 or 255, so these are left out.
    pub fn instance_addresses(self) -> impl Iterator<Item = Ipv4Addr> + Clone {
        (4..Subnet::SIZE).filter(|it| !matches!(it % 256, 0 | 255)).map(move |it| self.at(it))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, Subnet::PREFIX_BITS)
    }
}

/// How other nodes reach the containers of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TunnelEnd {
    /// Of WireGuard.
    pub public_key: [u8; 32],
    /// UDP, at the address of the node.
    pub port: u16,
    pub range: AddressRange,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_service_addresses_share_a_range_without_meeting() {
        let range: AddressRange = "172.20.0.0/16".parse().unwrap();
        let last = range.subnet(range.subnets() - 1).unwrap();
        assert_eq!(last.to_string(), "172.20.188.0/22");
        assert_eq!(range.subnet(range.subnets()), None);
        assert!(last.instance_addresses().all(|it| Subnet::of(it) == last));
        for address in [0, 16_382, 16_383, u32::MAX].map(|it| range.service_address(it)) {
            assert!(range.contains(address) && Subnet::of(address) > last, "{address}");
        }
        assert!(range.overlaps([172, 20, 7, 0].into(), 24) && range.overlaps([0; 4].into(), 0));
        assert!(!range.overlaps([172, 21, 0, 0].into(), 16));
        for wrong in ["", "10.0.0.0", "10.0.0.1/16", "10.0.0.0/24", "8.8.0.0/16", "172.0.0.0/8"] {
            assert_eq!(wrong.parse::<AddressRange>(), Err(AddressRangeError), "{wrong}");
        }
    }
}
