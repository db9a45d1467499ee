//! Container network types: address allocation and per-service network settings.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Hostname, SortedMap, SortedSet};

/// Network settings of a service. By default, the whole project shares one network with outbound
/// access.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Networking {
    /// The networks to join, keyed by name. If empty, the service joins
    /// [`Networking::DEFAULT_NETWORK`].
    pub networks: SortedMap<String, NetworkKind>,
    /// The service's published ports, except for cluster-wide TCP ports, which the ingress serves.
    pub ports: Vec<PublishedPort>,
    /// DNS servers for external names, used instead of the node's resolvers.
    pub dns: Vec<IpAddr>,
    /// An empty name only removes the node's search domains.
    pub dns_search: Vec<String>,
    /// Resolver options for `resolv.conf`, such as `ndots:2`.
    pub dns_options: Vec<String>,
    /// Network sysctls. Every key starts with `net.`.
    pub sysctls: SortedMap<String, String>,
    /// Names that `/etc/hosts` maps to the host. If any is set, the container may connect to
    /// services on the host.
    pub host_gateways: SortedSet<String>,
    /// Static IP addresses at which other containers can reach the service, in addition to its host
    /// name.
    pub addresses: SortedSet<Ipv4Addr>,
    /// Host names that apply on only one network, keyed like `networks`.
    pub aliases: SortedMap<String, SortedSet<Hostname>>,
    /// Explicit names of project networks, keyed like `networks`. The default is `PROJECT_KEY`.
    pub network_names: SortedMap<String, String>,
    /// Names that only this service can resolve, each with the name that it stands for.
    pub links: SortedMap<Hostname, String>,
    /// The name that reverse lookups return instead of `PROJECT-SERVICE-NUMBER`.
    pub container_name: Option<Hostname>,
}

impl Networking {
    pub const DEFAULT_NETWORK: &str = "default";
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NetworkKind {
    /// A network private to one project, with outbound access.
    Normal,
    /// A network private to one project, without outbound access.
    Internal,
    /// A network that an administrator created for several projects to share.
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

/// The nodes and interfaces on which a port is published.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PortScope {
    /// Published on every node, for all clients.
    Cluster,
    /// Published only on nodes that run an instance, and forwarded only to local instances.
    Node,
    /// Published on the loopback interface of every node.
    Loopback,
    /// Like `Loopback`, but requested as `[::1]`.
    LoopbackIpv6,
    /// Published on those IPv4 addresses of every node that are in the range.
    Range(crate::Cidr),
}

impl PortScope {
    pub fn is_loopback(self) -> bool {
        matches!(self, PortScope::Loopback | PortScope::LoopbackIpv6)
    }
}

/// The IPv4 range of the container network. The first three quarters are divided into node subnets,
/// and the last quarter holds service IPs.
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

    /// Returns whether this range overlaps the network `ip/prefix_bits`.
    pub fn overlaps(self, ip: Ipv4Addr, prefix_bits: u8) -> bool {
        let host_bits = 32 - u32::from(prefix_bits.min(self.prefix_bits));
        u64::from(ip.to_bits() ^ self.first.to_bits()) >> host_bits == 0
    }

    /// Returns the number of node subnets in the range.
    pub fn subnet_count(self) -> u16 {
        (self.size() / 4 * 3 / Subnet::SIZE) as u16
    }

    pub fn subnet(self, number: u16) -> Option<Subnet> {
        let first = || self.first.to_bits() + u32::from(number) * Subnet::SIZE;
        (number < self.subnet_count()).then(|| Subnet(Ipv4Addr::from_bits(first())))
    }

    /// Maps an arbitrary number to a service IP in this range.
    pub fn service_address(self, number: u32) -> Ipv4Addr {
        // Skip the last address, which is the broadcast address.
        let count = self.size() / 4;
        Ipv4Addr::from_bits(self.first.to_bits() + count * 3 + number % (count - 1))
    }
}

impl FromStr for AddressRange {
    type Err = AddressRangeError;

    fn from_str(text: &str) -> Result<AddressRange, AddressRangeError> {
        let parse = || {
            let (first, bits) = text.split_once('/')?;
            let prefix_bits = bits.parse().ok().filter(|length| (8..=18).contains(length))?;
            let range = AddressRange { first: first.parse().ok()?, prefix_bits };
            let first = range.first.to_bits();
            let is_private = |bits| {
                let ip = Ipv4Addr::from_bits(bits);
                // The carrier-grade NAT range 100.64.0.0/10 is not publicly routed either.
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

/// The part of the container network that is allocated to one node.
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

    /// Returns the gateway IP, where instances reach DNS, the status service and the service
    /// locator. It is also the source IP of ingress traffic.
    pub fn gateway(self) -> Ipv4Addr {
        self.at(1)
    }

    /// Returns the IP that peers probe to test direct connectivity. Packets to it are never relayed
    /// through another node.
    pub fn probe(self) -> Ipv4Addr {
        self.at(2)
    }

    /// Returns the container network IP that stands for the node's instances that use the host
    /// network.
    pub fn host(self) -> Ipv4Addr {
        self.at(3)
    }

    /// Iterates over the IPs available to instances. Skips addresses ending in 0 or 255, which some
    /// applications reject.
    pub fn instance_addresses(self) -> impl Iterator<Item = Ipv4Addr> + Clone {
        (4..Subnet::SIZE)
            .filter(|offset| !matches!(offset % 256, 0 | 255))
            .map(move |offset| self.at(offset))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, Subnet::PREFIX_BITS)
    }
}

/// The WireGuard endpoint through which peers reach a node's containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TunnelEndpoint {
    /// WireGuard public key.
    pub public_key: [u8; 32],
    /// UDP port on which WireGuard listens at the node's address.
    pub port: u16,
    pub range: AddressRange,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_service_addresses_do_not_overlap() {
        let range: AddressRange = "172.20.0.0/16".parse().unwrap();
        let last = range.subnet(range.subnet_count() - 1).unwrap();
        assert_eq!(last.to_string(), "172.20.188.0/22");
        assert_eq!(range.subnet(range.subnet_count()), None);
        assert!(last.instance_addresses().all(|ip| Subnet::of(ip) == last));
        for address in [0, 16_382, 16_383, u32::MAX].map(|number| range.service_address(number)) {
            assert!(range.contains(address) && Subnet::of(address) > last, "{address}");
        }

        assert!(range.overlaps([172, 20, 7, 0].into(), 24) && range.overlaps([0; 4].into(), 0));
        assert!(!range.overlaps([172, 21, 0, 0].into(), 16));

        for invalid in ["", "10.0.0.0", "10.0.0.1/16", "10.0.0.0/24", "8.8.0.0/16", "172.0.0.0/8"] {
            assert_eq!(invalid.parse::<AddressRange>(), Err(AddressRangeError), "{invalid}");
        }
    }
}
