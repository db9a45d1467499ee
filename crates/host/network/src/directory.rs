//! Who is where in the network, as one router sees it: the plan of the daemon, corrected by the instances
//! that really run on this node. It decides what names mean and where ports lead, and has no effects.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use conduct_model::{Digest, PortScope, SortedMap, SortedSet, Subnet, Transport};

use crate::forward::Port;
use crate::instance::NetworkSpec;
use crate::plan::{DOMAIN, MIRROR_PORT, Plan, PlannedInstance, Readiness, Release, Setup};

/// By name: `SYSTEM/HOSTNAME` or `SERVICE.conduct`.
pub(crate) type ServiceAddresses = SortedMap<String, Ipv4Addr>;

/// Names with the same hash that get an address.
const COLLISIONS_MAX: u32 = 1024;

pub(crate) struct Directory {
    pub(crate) setup: Setup,
    pub(crate) plan: Plan,
    pub(crate) services: ServiceAddresses,
    pub(crate) public_targets: SortedSet<(Ipv4Addr, Transport, u16)>,
    /// The instances on this node, by their addresses.
    attached: SortedMap<Ipv4Addr, NetworkSpec>,
}

/// What a name means.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Meaning {
    /// The address stays.
    Service(Ipv4Addr),
    Instances(Vec<Ipv4Addr>),
}

impl Directory {
    /// A service keeps the address that it had in `known`.
    pub(crate) fn new(
        setup: Setup,
        mut plan: Plan,
        attached: SortedMap<Ipv4Addr, NetworkSpec>,
        known: &ServiceAddresses,
    ) -> Directory {
        for release in &mut plan.releases {
            // The plan can be old: the daemon may be away, or has not seen a start or an end yet.
            release.instances.retain(|it| {
                let is_here = it.has_own_network() && Subnet::of(it.address) == setup.subnet;
                !is_here || attached.get(&it.address).is_some_and(|it| it.bundle == release.id)
            });
        }
        for (address, spec) in &attached {
            let release = plan.releases.iter_mut().find(|it| it.id == spec.bundle);
            let Some(Release { instances, .. }) = release else { continue };
            if instances.iter().all(|it| it.address != *address) {
                instances.push(PlannedInstance {
                    host_name: spec.host_name.clone(),
                    address: *address,
                    node_ip: setup.host_ip,
                    readiness: if spec.is_held {
                        Readiness::Withdrawn
                    } else {
                        Readiness::Starting
                    },
                    passed_names: 0,
                    ports: spec.ports.iter().map(|(name, (_, it))| (name.clone(), *it)).collect(),
                });
            }
        }
        let names: SortedSet<String> = plan.releases.iter().flat_map(service_keys).collect();
        let mut services = known.clone();
        services.retain(|name, ip| names.contains(name) && setup.range.contains(*ip));
        let mut taken: SortedSet<Ipv4Addr> = services.values().copied().collect();
        for name in names {
            if services.contains_key(&name) {
                continue;
            }
            // With a hash, all nodes nearly always show the same address.
            let digest = Digest::of(name.as_bytes());
            let hash = digest.as_bytes()[..3].iter().fold(0, |all, it| all << 8 | u32::from(*it));
            let mut places =
                (hash..hash + COLLISIONS_MAX).map(|it| setup.range.service_address(it));
            services.extend(places.find(|it| taken.insert(*it)).map(|it| (name, it)));
        }
        let directory =
            Directory { setup, plan, services, public_targets: SortedSet::new(), attached };
        Directory { public_targets: directory.find_public_targets(), ..directory }
    }

    pub(crate) fn is_local(&self, instance: &PlannedInstance) -> bool {
        Subnet::of(instance.address) == self.setup.subnet
    }

    pub(crate) fn attached(&self, address: Ipv4Addr) -> Option<&NetworkSpec> {
        self.attached.get(&address)
    }

    pub(crate) fn release_at(&self, address: Ipv4Addr) -> Option<&Release> {
        let bundle = self.attached.get(&address)?.bundle;
        self.plan.releases.iter().find(|it| it.id == bundle)
    }

    fn neighbours<'a>(&'a self, caller: &'a Release) -> impl Iterator<Item = &'a Release> {
        self.plan.releases.iter().filter(|it| !it.networks.is_disjoint(&caller.networks))
    }

    /// `name` is in lower case. `None` leaves it to the name servers outside.
    pub(crate) fn resolve(&self, caller: &Release, name: &str) -> Option<Meaning> {
        let service = |key: &str| self.services.get(key).copied().map(Meaning::Service);
        if let Some(first) = self.hosts(caller, name).first() {
            return service(&format!("{}/{name}", first.system));
        }
        if let Some(name) = name.strip_prefix("tasks.")
            && let hosts @ [_, ..] = &self.hosts(caller, name)[..]
        {
            let instances = serving(hosts, name).into_iter().filter(|(_, it)| it.has_own_network());
            return Some(Meaning::Instances(instances.map(|(_, it)| it.address).collect()));
        }
        let mut instances = self.neighbours(caller).flat_map(|it| &it.instances);
        if let Some(it) = instances.find(|it| it.host_name == name && it.has_own_network()) {
            return Some(Meaning::Instances(vec![it.address]));
        }
        if name == "host.docker.internal" {
            return Some(Meaning::Instances(
                self.plan.machine_ips.iter().copied().take(1).collect(),
            ));
        }
        if name.ends_with(DOMAIN) {
            return service(name);
        }
        // Without these limits any bundle could be `example.com` for all, or the `db` of a system that has
        // not loaded its own at the moment.
        let is_meant = |it: &Release| {
            (caller.hostnames.is_empty() || it.system == caller.system)
                && it.endpoints.values().any(|it| it.service_name.as_deref() == Some(name))
        };
        let is_known = !name.contains('.') && self.plan.releases.iter().any(is_meant);
        service(&format!("{name}{DOMAIN}")).filter(|_| is_known)
    }

    /// The releases of one system with this host name. The caller's own system comes first.
    fn hosts<'a>(&'a self, caller: &'a Release, name: &str) -> Vec<&'a Release> {
        let mut hosts: Vec<_> =
            self.neighbours(caller).filter(|it| it.names().any(|it| it == name)).collect();
        let system = hosts.iter().map(|it| &it.system).min_by_key(|it| **it != caller.system);
        hosts.retain(|it| Some(&it.system) == system);
        hosts
    }

    pub(crate) fn host_name(&self, caller: &Release, address: Ipv4Addr) -> Option<String> {
        let mut instances = self.neighbours(caller).flat_map(|it| &it.instances);
        let found = instances.find(|it| it.address == address && it.has_own_network());
        found.map(|it| it.host_name.clone())
    }

    /// The ports of instances on this node that other nodes lead outside callers to.
    fn find_public_targets(&self) -> SortedSet<(Ipv4Addr, Transport, u16)> {
        let mut targets = SortedSet::new();
        for release in &self.plan.releases {
            for instance in
                release.instances.iter().filter(|it| self.is_local(it) && it.has_own_network())
            {
                let exposed = release.endpoints.iter().filter(|(_, it)| it.is_exposed);
                let exposed =
                    exposed.filter_map(|(name, it)| Some((it.transport, instance.port(name)?)));
                let published = release
                    .published
                    .iter()
                    .filter(|it| it.scope != PortScope::Node)
                    .map(|it| (it.transport, it.target));
                targets.extend(
                    exposed.chain(published).map(|(by, port)| (instance.address, by, port)),
                );
            }
        }
        targets
    }

    /// The ports that the router holds open, with their targets and whether people must know of a failure.
    pub(crate) fn ports(&self) -> SortedMap<Port, (Vec<SocketAddr>, bool)> {
        let (Setup { subnet, host_ip, .. }, mut ports) = (&self.setup, SortedMap::new());
        let mut add = |is_outside, transport, address: (IpAddr, u16), targets, is_needed| {
            let port = Port { is_outside, transport, address: address.into(), mirror: None };
            ports.entry(port).or_insert((targets, is_needed));
        };
        for service in self.setup.node_services {
            add(
                false,
                Transport::Tcp,
                (subnet.gateway().into(), service.port()),
                vec![service],
                true,
            );
        }
        for (transport, port, target) in self.attached.values().flat_map(NetworkSpec::host_ports) {
            add(true, transport, (*host_ip, port), vec![target], true);
        }
        let mut published: SortedMap<_, (&str, PortScope, Vec<SocketAddr>)> = SortedMap::new();
        for release in &self.plan.releases {
            for instance in release.instances.iter().filter(|it| it.address == subnet.host()) {
                for (name, endpoint) in &release.endpoints {
                    let Some(port) = instance.port(name) else { continue };
                    let target = vec![SocketAddr::new(*host_ip, port)];
                    add(false, endpoint.transport, (subnet.host().into(), port), target, true);
                }
            }
            for port in &release.published {
                let instances = release.instances.iter().filter(|it| {
                    it.has_own_network() && (port.scope != PortScope::Node || self.is_local(it))
                });
                if instances.clone().next().is_none() {
                    continue;
                }
                let first = (release.system.as_str(), port.scope, Vec::new());
                let (system, _, targets) =
                    published.entry((port.transport, port.published)).or_insert(first);
                let ready = instances
                    .filter(|it| it.readiness == Readiness::Ready && *system == release.system);
                targets.extend(ready.map(|it| SocketAddr::from((it.address, port.target))));
            }
        }
        // The nodes of a sandbox share 127.0.0.1. One of them gets it.
        let loopback = Some(*host_ip).filter(IpAddr::is_loopback).into_iter();
        let loopback: Vec<_> = loopback
            .chain([Ipv4Addr::LOCALHOST.into(), std::net::Ipv6Addr::LOCALHOST.into()])
            .collect();
        for ((transport, port), (_, scope, targets)) in published {
            let ips = if scope == PortScope::Loopback { &loopback } else { &self.plan.public_ips };
            // The ingress has these ports at the addresses of IPv4.
            let is_shared = (transport, scope) == (Transport::Tcp, PortScope::Cluster);
            for (number, ip) in ips.iter().enumerate().filter(|(_, ip)| ip.is_ipv6() || !is_shared)
            {
                add(true, transport, (*ip, port), targets.clone(), number == 0);
            }
        }
        for path in self.plan.mirrors.iter().filter(|it| it.own < it.other) {
            let (transport, address, mirror) = (Transport::Tcp, path.own.relay(), Some(path.other));
            let target = (path.other_subnet.gateway(), MIRROR_PORT).into();
            ports.insert(
                Port { is_outside: true, transport, address, mirror },
                (vec![target], true),
            );
        }
        ports
    }

    /// The addresses of the names that have a check.
    pub(crate) fn checked_addresses(&self) -> SortedSet<Ipv4Addr> {
        let keys = self.plan.releases.iter().flat_map(|release| {
            release.checked_names.iter().map(|name| format!("{}/{name}", release.system))
        });
        keys.filter_map(|key| self.services.get(&key).copied()).collect()
    }
}

/// The keys of a release in [`ServiceAddresses`].
pub(crate) fn service_keys(release: &Release) -> impl Iterator<Item = String> {
    let hosts = release.names().map(|it| format!("{}/{it}", release.system));
    let services = release.endpoints.values().filter_map(|it| it.service_name.as_ref());
    hosts.chain(services.map(|it| format!("{it}{DOMAIN}")))
}

/// The instances behind a host name. Some programs become ready only after they, or a job of their
/// system, have called them. So those that are starting count while none is ready.
pub(crate) fn serving<'a>(
    releases: &[&'a Release],
    name: &str,
) -> Vec<(&'a Release, &'a PlannedInstance)> {
    let with = |readiness| {
        let all = releases.iter().flat_map(|release| release.behind(name).map(|it| (*release, it)));
        all.filter(|(_, it)| it.readiness == readiness).collect::<Vec<_>>()
    };
    let mut choices =
        [Readiness::Ready, Readiness::Starting, Readiness::Orphaned].into_iter().map(with);
    choices.find(|it| !it.is_empty()).unwrap_or_default()
}
