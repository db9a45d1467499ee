//! What the daemon tells its router.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use conduct_model::runtime::Ports;
use conduct_model::{
    AddressRange, BundleId, InstanceId, PublishedPort, SortedMap, SortedSet, Subnet, Transport,
};
use serde::{Deserialize, Serialize};

use crate::mirrors::MirrorPath;

/// Service names are host names with this ending.
pub const DOMAIN: &str = ".conduct";

/// At the gateway of each node, other nodes test their path,
pub(crate) const PROBE_PORT: u16 = 7;
/// pass on connections that keep the address of their caller,
pub(crate) const ENTRY_PORT: u16 = 9;
/// and reach its copies of mirrored volumes.
pub(crate) const MIRROR_PORT: u16 = 11;

/// How outgoing connections leave the network of containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Uplink {
    Veth,
    Pasta,
    /// Instances reach only services.
    None,
}

/// What a router is started with. It ends when the daemon wants another setup.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) range: AddressRange,
    pub(crate) subnet: Subnet,
    pub(crate) uplink: Uplink,
    pub(crate) host_ip: IpAddr,
    pub(crate) tunnel_port: u16,
    /// Host ports of all instances.
    pub(crate) host_ports: RangeInclusive<u16>,
    /// Instances reach these at the gateway, with the same ports.
    pub(crate) node_services: [SocketAddr; 2],
    pub(crate) runs: PathBuf,
}

/// The cluster, as far as the network of one node depends on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub subnet: Subnet,
    /// Only core nodes carry packets between two other nodes.
    pub is_core: bool,
    pub peers: Vec<Peer>,
    /// The peers whose daemons do not answer.
    pub silent: SortedSet<Subnet>,
    /// The daemon has just started, so the silence of a peer says nothing about its instances yet.
    pub is_early: bool,
    /// The addresses of all members, and those for broadcasts. Instances reach only `public_ports` there.
    pub node_ips: SortedSet<Ipv4Addr>,
    #[serde(default)]
    pub node_ipv6s: SortedSet<Ipv6Addr>,
    /// All addresses of this machine but loopback, the one for `host.docker.internal` first.
    pub machine_ips: Vec<Ipv4Addr>,
    /// Where this node opens published ports, the most important address first.
    pub public_ips: Vec<IpAddr>,
    pub public_ports: SortedSet<(Transport, u16)>,
    /// Of two systems that publish the same port, the first one here gets it.
    pub releases: Vec<Release>,
    #[serde(default)]
    pub mirrors: Vec<MirrorPath>,
}

impl Plan {
    /// The cluster loses sight of instances with their daemon, but they may well go on serving.
    pub(crate) fn keep_orphans(&mut self, before: &Plan) {
        for old in before.releases.iter().filter(|_| !self.silent.is_empty()) {
            let Some(release) = self.releases.iter_mut().find(|it| it.id == old.id) else {
                continue;
            };
            for instance in &old.instances {
                let subnet = Subnet::of(instance.address);
                if matches!(instance.readiness, Readiness::Ready | Readiness::Orphaned)
                    && self.silent.contains(&subnet)
                    && release.subnets.contains(&subnet)
                {
                    release.instances.retain(|it| it.host_name != instance.host_name);
                    let readiness =
                        if self.is_early { instance.readiness } else { Readiness::Orphaned };
                    release.instances.push(PlannedInstance { readiness, ..instance.clone() });
                }
            }
        }
    }

    /// A node without peers, whose instances reach nothing but the node's services.
    pub fn alone(subnet: Subnet) -> Plan {
        let (peers, silent, node_ips, machine_ips, public_ips, public_ports, releases) =
            Default::default();
        Plan {
            subnet,
            is_core: true,
            peers,
            silent,
            is_early: false,
            node_ips,
            node_ipv6s: SortedSet::new(),
            machine_ips,
            public_ips,
            public_ports,
            releases,
            mirrors: Vec::new(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Peer {
    pub public_key: [u8; 32],
    /// Where to send packets until some come from it.
    pub endpoint: SocketAddr,
    pub subnet: Subnet,
    /// A core node is trusted to keep its instances to the rules. Packets of agents are checked again.
    pub is_core: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    pub id: BundleId,
    pub system: String,
    /// Instances reach each other if they share one. The names are unique in the cluster.
    pub networks: SortedSet<String>,
    /// In lower case.
    pub hostnames: Vec<String>,
    /// More host names. Each leads only to the instances that pass its check.
    #[serde(default)]
    pub checked_names: Vec<String>,
    /// For its neighbours, these lead where its first host name does.
    #[serde(default)]
    pub addresses: SortedSet<Ipv4Addr>,
    pub has_outside: bool,
    /// It may call all programs of its own node.
    pub reaches_node: bool,
    pub name_servers: Vec<IpAddr>,
    pub endpoints: SortedMap<String, PlannedEndpoint>,
    pub published: Vec<PublishedPort>,
    /// The nodes that run its instances, or are about to.
    pub subnets: SortedSet<Subnet>,
    pub instances: Vec<PlannedInstance>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedEndpoint {
    pub transport: Transport,
    /// 0 if the node chooses it.
    pub bind_port: u16,
    /// In lower case. With a service name, all systems may call it.
    pub service_name: Option<String>,
    /// The ingress of any node may call it.
    pub is_exposed: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedInstance {
    pub host_name: String,
    /// [`Subnet::host`] if it uses the network of its node.
    pub address: Ipv4Addr,
    pub node_ip: IpAddr,
    pub readiness: Readiness,
    /// One bit for each of [`Release::checked_names`], the lowest first.
    #[serde(default)]
    pub passed_names: u8,
    pub ports: SortedMap<String, Ports>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Readiness {
    Ready,
    Starting,
    /// It was ready when the daemon of its node fell silent, and nothing replaces it.
    Orphaned,
    /// It is stopping, fails its check, or is out of reach.
    Withdrawn,
}

impl Release {
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.hostnames.iter().chain(&self.checked_names)
    }

    /// The instances that one of its names may lead to.
    pub(crate) fn behind(&self, name: &str) -> impl Iterator<Item = &PlannedInstance> + use<'_> {
        let bit = self.checked_names.iter().take(u8::BITS as usize).position(|it| it == name);
        self.instances
            .iter()
            .filter(move |it| bit.is_none_or(|bit| it.passed_names >> bit & 1 == 1))
    }
}

impl PlannedInstance {
    pub(crate) fn has_own_network(&self) -> bool {
        self.address != Subnet::of(self.address).host()
    }

    /// The port of an endpoint at [`PlannedInstance::address`].
    pub(crate) fn port(&self, endpoint: &str) -> Option<u16> {
        let ports = self.ports.get(endpoint)?;
        Some(if self.has_own_network() { ports.bind } else { ports.host }).filter(|it| *it != 0)
    }
}

/// The host name of an instance, such as `web-3fa9c01`. It is one label of DNS.
pub fn host_name(service: &str, instance: InstanceId) -> String {
    const SERVICE_CHARS_MAX: usize = 48;
    let label = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let service: String = service.chars().take(SERVICE_CHARS_MAX).map(label).collect();
    format!("{service}-{}", instance.short())
}
