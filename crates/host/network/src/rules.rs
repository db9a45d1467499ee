//! The nftables rules of a router: where service addresses lead, and who may reach whom.
//!
//! The node of a caller checks each new connection by the caller's address, which is tied to its
//! interface. The node of the target checks again if the caller's node is an agent.
//!
//! Interfaces: `i…` lead to instances, `wg0` to other nodes, `eth0` to the outside.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use conduct_model::{Digest, SortedMap, SortedSet, Subnet, Transport};

use crate::directory::{Directory, service_keys, serving};
use crate::instance::NODE_AT_LOCALHOST;
use crate::plan::{DOMAIN, ENTRY_PORT, MIRROR_PORT, PROBE_PORT, Readiness, Release, Uplink};
use crate::ruleset::{Ruleset, Set};

/// Packets with this mark go to a socket of the router, whatever their address is.
pub(crate) const LOCAL_MARK: u32 = 1;

/// Link-local and multicast addresses, and the other addresses at which clouds tell a machine its credentials.
const NEVER_OUTSIDE: &str = "127.0.0.0/8, 169.254.0.0/16, 168.63.129.16, 100.100.100.200, 192.0.0.192, 198.19.0.0/16, 224.0.0.0/3";

/// For the DNS queries of one instance, and its connections for them.
const QUERY_RATE_MAX: &str = "2000/second burst 200 packets";
const STREAM_RATE_MAX: &str = "20/second burst 50 packets";

const TARGET: &str = "ip daddr . meta l4proto . th dport";
const TARGET_TYPE: &str = "ipv4_addr . inet_proto . inet_service";

/// Each service address with each instance that it leads to.
pub(crate) type Routes = SortedSet<(Ipv4Addr, Ipv4Addr)>;

pub(crate) fn rules(directory: &Directory) -> (Ruleset, Routes) {
    let releases = directory.plan.releases.iter();
    let local: Vec<_> =
        releases.filter(|it| it.instances.iter().any(|it| directory.is_local(it))).collect();
    let names: SortedSet<&String> = local.iter().flat_map(|it| &it.networks).collect();
    let networks = names.into_iter().map(|it| (it, hash(it))).collect();
    let mut table =
        Table { directory, local, networks, rules: Ruleset::default(), routes: Routes::new() };
    table.add_hooks();
    table.add_networks();
    table.add_callers();
    table.add_services();
    table.add_host_ports();
    (table.rules, table.routes)
}

struct Table<'a> {
    directory: &'a Directory,
    /// The releases with instances on this node. Only what concerns them becomes a rule.
    local: Vec<&'a Release>,
    /// Their networks. Rules name them by hashes, so no name that a user has chosen gets into a rule.
    networks: SortedMap<&'a String, String>,
    rules: Ruleset,
    routes: Routes,
}

impl<'a> Table<'a> {
    fn chain(&mut self, name: &str, rules: String) {
        self.rules.chains.insert(name.to_owned(), rules);
    }

    fn set(&mut self, name: &str, kind: &'static str, keys: impl IntoIterator<Item: Display>) {
        self.map(name, kind, keys.into_iter().map(|it| (it.to_string(), String::new())).collect());
    }

    fn map(&mut self, name: &str, kind: &'static str, elements: SortedMap<String, String>) {
        self.rules.sets.insert(name.to_owned(), Set { kind, elements });
    }

    fn is_neighbour(&self, release: &Release) -> bool {
        release.networks.iter().any(|it| self.networks.contains_key(it))
    }

    fn add_hooks(&mut self) {
        let Directory { setup, plan, .. } = self.directory;
        let (range, subnet) = (setup.range, setup.subnet);
        let (gateway, probe, host) = (subnet.gateway(), subnet.probe(), subnet.host());
        let [status, locator] = setup.node_services.map(|it| it.port());
        let (machine, from_gateway) = (plan.machine_ips.iter(), from_gateway());
        // Pasta binds the source port of a datagram on the node, where it could be that of the daemon.
        let pasta_ports = match setup.uplink {
            Uplink::Pasta => "oifname eth0 meta l4proto udp masquerade to :61000-65095",
            Uplink::Veth | Uplink::None => "",
        };
        self.set("nodes", "ipv4_addr", plan.node_ips.iter().chain(machine));
        self.set(
            "public",
            "inet_proto . inet_service",
            plan.public_ports.iter().map(|(by, port)| format!("{by} . {port}")),
        );
        let own =
            self.local.iter().flat_map(|it| &it.instances).filter(|it| self.directory.is_local(it));
        let selves: Vec<_> = own.map(|it| format!("{0} . {0}", it.address)).collect();
        self.set("selves", "ipv4_addr . ipv4_addr", selves);
        self.rules.hooks = format!(
            r#"set queries {{ type ipv4_addr; size 4096; flags dynamic, timeout; timeout 1m; }}
            set streams {{ type ipv4_addr; size 4096; flags dynamic, timeout; timeout 1m; }}
            chain refuse {{
                meta l4proto tcp reject with tcp reset
                reject
            }}
            chain from_instances {{
                ip saddr vmap @callers
                drop
            }}
            chain services {{
                ip daddr vmap @services
            }}
            chain fixed_addresses {{
                ip saddr . ip daddr vmap @fixed_addresses
            }}
            chain host_ports {{
                ip daddr != @nodes ip daddr != 127.0.0.0/8 accept
                meta l4proto {{ tcp, udp }} dnat ip addr . port to {TARGET} map @host_ports
            }}
            chain forged {{
                type filter hook prerouting priority -300
                iifname "i*" fib saddr . iif oif missing drop
            }}
            chain responses {{
                type filter hook prerouting priority -150
                ct mark {LOCAL_MARK} meta mark set {LOCAL_MARK}
            }}
            chain destinations {{
                type nat hook prerouting priority -100
                iifname "i*" ip daddr {range} goto services
                iifname "i*" jump fixed_addresses
                iifname "i*" goto host_ports
            }}
            chain sources {{
                type nat hook postrouting priority 100
                {pasta_ports}
                oifname "eth0" masquerade
                ip saddr . ip daddr @selves oifname "i*" snat to {gateway}
            }}
            chain forward {{
                type filter hook forward priority 0; policy drop
                tcp flags syn tcp option maxseg size set rt mtu
                # Anybody can write an ICMP error about the connection of others.
                iifname "i*" meta l4proto icmp ct state related goto from_instances
                ct state established,related accept
                ct state invalid drop
                oifname "lo" goto refuse
                iifname "i*" goto from_instances
                iifname "wg0" goto from_nodes
            }}
            chain input {{
                type filter hook input priority 0; policy drop
                iifname "i*" ct state related drop
                iifname "i*" ip daddr {gateway} udp dport 53 update @queries {{ ip saddr limit rate over {QUERY_RATE_MAX} }} drop
                iifname "i*" ip daddr {gateway} tcp dport 53 ct state new update @streams {{ ip saddr limit rate over {STREAM_RATE_MAX} }} drop
                ct state established,related accept
                iifname "lo" accept
                iifname "eth0" drop
                icmp type echo-request accept
                iifname "i*" ip daddr {gateway} udp dport 53 accept
                iifname "i*" ip daddr {gateway} tcp dport {{ 53, {status}, {locator} }} accept
                iifname "i*" ip daddr {host} goto from_instances
                iifname "wg0" ip daddr {{ {gateway}, {probe} }} udp dport {PROBE_PORT} accept
                iifname "wg0" ip daddr {gateway} {from_gateway} tcp dport {{ {ENTRY_PORT}, {MIRROR_PORT} }} accept
                iifname "wg0" ip daddr {host} goto from_nodes
                goto refuse
            }}
            chain output {{
                type filter hook output priority 0
                ct state != new accept
                oifname "i*" ip saddr != {range} ct mark set {LOCAL_MARK}
                oifname "lo" ip daddr != {{ {gateway}, {probe}, {host} }} goto refuse
            }}
            chain outside {{
                ip daddr {{ {NEVER_OUTSIDE} }} goto refuse
                ip daddr != @nodes accept
                meta l4proto . th dport @public accept
                icmp type echo-request accept
                goto refuse
            }}
            "#
        );
    }

    /// The members of each network, and what other nodes may reach.
    fn add_networks(&mut self) {
        let Directory { plan, .. } = self.directory;
        let agents: SortedSet<_> =
            plan.peers.iter().filter(|it| !it.is_core).map(|it| it.subnet).collect();
        let cores = list(plan.peers.iter().filter(|it| it.is_core).map(|it| it.subnet));
        let mut members: SortedMap<String, (Vec<_>, Vec<_>, SortedSet<Subnet>)> = SortedMap::new();
        let mut open = Vec::new();
        for release in &plan.releases {
            let endpoints = || {
                let all = release
                    .instances
                    .iter()
                    .flat_map(|it| release.endpoints.iter().map(move |end| (it, end)));
                all.filter_map(|(it, (name, end))| {
                    Some((
                        it,
                        end,
                        format!("{} . {} . {}", it.address, end.transport, it.port(name)?),
                    ))
                })
            };
            open.extend(endpoints().filter(|(_, it, _)| it.service_name.is_some()).map(|it| it.2));
            for id in release.networks.iter().filter_map(|it| self.networks.get(it)) {
                let (addresses, ports, subnets) = members.entry(id.clone()).or_default();
                addresses.extend(
                    release.instances.iter().filter(|it| it.has_own_network()).map(|it| it.address),
                );
                ports.extend(endpoints().filter(|(it, ..)| !it.has_own_network()).map(|it| it.2));
                subnets.extend(release.subnets.intersection(&agents));
            }
        }
        self.set("open", TARGET_TYPE, open);
        let exposed = self.directory.public_targets.iter();
        self.set(
            "exposed",
            TARGET_TYPE,
            exposed.map(|(ip, by, port)| format!("{ip} . {by} . {port}")),
        );
        let relay = if plan.is_core { "accept" } else { "drop" };
        let mut rules = format!("oifname \"wg0\" {relay}\noifname \"eth0\" drop\n");
        rules.extend(cores.map(|it| format!("ip saddr {it} accept\n")));
        rules += &format!("{TARGET} @open accept\n{} {TARGET} @exposed accept\n", from_gateway());
        for (id, (addresses, ports, subnets)) in members {
            self.set(&format!("members_{id}"), "ipv4_addr", addresses);
            self.set(&format!("ports_{id}"), TARGET_TYPE, ports);
            let allowed = format!("ip daddr @members_{id} accept\n{TARGET} @ports_{id} accept");
            self.chain(&format!("network_{id}"), allowed);
            rules.extend(list(subnets).map(|it| format!("ip saddr {it} jump network_{id}\n")));
        }
        self.chain("from_nodes", rules + "goto refuse");
    }

    /// What the instances on this node may reach. Releases with the same rights share a chain.
    fn add_callers(&mut self) {
        let Directory { setup, plan, .. } = self.directory;
        let mut callers = SortedMap::new();
        for release in &self.local {
            let mut rules: String = release
                .networks
                .iter()
                .map(|it| format!("jump network_{}\n", self.networks[it]))
                .collect();
            if release.has_outside {
                rules += &format!("{TARGET} @open accept\n");
            }
            // The address may be that of a new instance. Its caller tries again, and then it is known.
            rules += &format!("ip daddr {} drop\n", setup.range);
            if let Some(machine) = list(&plan.machine_ips).filter(|_| release.reaches_node) {
                let (first, last) = (setup.host_ports.start(), setup.host_ports.end());
                rules += &format!("ip daddr {machine} th dport != {first}-{last} accept\n");
            }
            rules += if release.has_outside { "goto outside" } else { "goto refuse" };
            let name = format!("caller_{}", hash(&rules));
            let own = release
                .instances
                .iter()
                .filter(|it| self.directory.is_local(it) && it.has_own_network());
            callers.extend(own.map(|it| (it.address.to_string(), format!(" : goto {name}"))));
            self.rules.chains.insert(name, rules);
        }
        self.map("callers", "ipv4_addr : verdict", callers);
    }

    fn add_services(&mut self) {
        let mut services: SortedMap<String, Vec<&'a Release>> = SortedMap::new();
        for release in self.directory.plan.releases.iter().filter(|_| !self.local.is_empty()) {
            let is_neighbour = self.is_neighbour(release);
            let keys: SortedSet<_> = service_keys(release).collect();
            for key in keys.into_iter().filter(|it| is_neighbour || !it.contains('/')) {
                services.entry(key).or_default().push(release);
            }
        }
        let mut addresses = SortedMap::new();
        for (key, releases) in services {
            let Some(address) = self.directory.services.get(&key).copied() else { continue };
            let mut rules = String::new();
            for (ports, targets) in targets_by_port(&releases, &key).into_iter().rev() {
                self.routes.extend(targets.iter().map(|(ip, _)| (address, *ip)));
                let matcher = match ports {
                    None => String::new(),
                    Some((transport, 0)) => format!("meta l4proto {transport}"),
                    Some((transport, port)) => format!("{transport} dport {port}"),
                };
                rules += &format!("{matcher} {}\n", take_turns(&targets));
            }
            if !rules.is_empty() {
                addresses.insert(address.to_string(), format!(" : goto service_{address}"));
                self.chain(&format!("service_{address}"), rules);
            }
        }
        self.add_fixed_addresses(&addresses);
        self.map("services", "ipv4_addr : verdict", addresses);
    }

    /// Several systems may have chosen the same address, so it counts only for callers of the same one.
    fn add_fixed_addresses(&mut self, services: &SortedMap<String, String>) {
        let (directory, mut fixed) = (self.directory, SortedMap::new());
        for release in directory.plan.releases.iter().filter(|it| !it.addresses.is_empty()) {
            let address = service_keys(release).find_map(|key| directory.services.get(&key));
            let Some(verdict) = address.and_then(|it| services.get(&it.to_string())) else {
                continue;
            };
            let callers = self.local.iter().filter(|it| it.system == release.system);
            for caller in callers.flat_map(|it| &it.instances).filter(|it| directory.is_local(it)) {
                let keys = release.addresses.iter().map(|it| format!("{} . {it}", caller.address));
                fixed.extend(keys.map(|key| (key, verdict.clone())));
            }
        }
        self.map("fixed_addresses", "ipv4_addr . ipv4_addr : verdict", fixed);
    }

    /// The locator and the variables of an instance name host ports. Calls to them stay in the network.
    fn add_host_ports(&mut self) {
        let mut targets = SortedMap::new();
        for release in self.directory.plan.releases.iter().filter(|_| !self.local.is_empty()) {
            let is_neighbour = self.is_neighbour(release);
            let endpoints = release
                .endpoints
                .iter()
                .filter(|(_, it)| is_neighbour || it.service_name.is_some());
            for (name, endpoint) in endpoints {
                for instance in &release.instances {
                    let (IpAddr::V4(node), Some(ports)) =
                        (instance.node_ip, instance.ports.get(name))
                    else {
                        continue;
                    };
                    let node = if node == Ipv4Addr::LOCALHOST { NODE_AT_LOCALHOST } else { node };
                    let (transport, host, ip) = (endpoint.transport, ports.host, instance.address);
                    if let Some(port) = instance.port(name).filter(|_| host != 0) {
                        let called = format!("{node} . {transport} . {host}");
                        targets.entry(called).or_insert(format!(" : {ip} . {port}"));
                    }
                }
            }
        }
        let kind = "ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service";
        self.map("host_ports", kind, targets);
    }
}

/// Matches packets that a router itself has sent.
fn from_gateway() -> String {
    let in_subnet = Ipv4Addr::from_bits(u32::MAX >> Subnet::PREFIX_BITS);
    format!("ip saddr & {in_subnet} == {}", Subnet::of(Ipv4Addr::UNSPECIFIED).gateway())
}

/// Leads each new connection to the next target. Either all targets have a port, or none has.
fn take_turns(targets: &[(Ipv4Addr, Option<u16>)]) -> String {
    let form = match targets {
        [(ip, None)] => return format!("dnat to {ip}"),
        [(ip, Some(port))] => return format!("dnat to {ip}:{port}"),
        [(_, Some(_)), ..] => "dnat ip addr . port",
        _ => "dnat",
    };
    let turns = targets.iter().enumerate().map(|(turn, target)| match target {
        (ip, Some(port)) => format!("{turn} : {ip} . {port}"),
        (ip, None) => format!("{turn} : {ip}"),
    });
    let turns = Vec::from_iter(turns).join(", ");
    format!("{form} to numgen inc mod {} map {{ {turns} }}", targets.len())
}

/// `None` stands for all protocols, and port 0 for all ports. A target without a port keeps the one called.
type TargetsByPort = SortedMap<Option<(Transport, u16)>, Vec<(Ipv4Addr, Option<u16>)>>;

/// Where a service name leads, or a host name of these releases. `key` is one of their `service_keys`.
fn targets_by_port(releases: &[&Release], key: &str) -> TargetsByPort {
    let host = key.rsplit_once('/').map(|(_, name)| name);
    let service = key.strip_suffix(DOMAIN).filter(|_| host.is_none());
    let mut targets = TargetsByPort::new();
    for (release, instance) in serving(releases, host.unwrap_or_default()) {
        if service.is_none() && instance.has_own_network() {
            targets.entry(None).or_default().push((instance.address, None));
            continue;
        }
        for (name, endpoint) in &release.endpoints {
            let is_named = endpoint.service_name.as_deref() == service
                && instance.readiness == Readiness::Ready;
            if let Some(port) = instance.port(name).filter(|_| service.is_none() || is_named) {
                let called =
                    if service.is_none() { instance.ports[name].bind } else { endpoint.bind_port };
                targets
                    .entry(Some((endpoint.transport, called)))
                    .or_default()
                    .push((instance.address, Some(port)));
            }
        }
    }
    targets
}

/// `None` without elements, because nftables has no way to write that.
fn list<T: Display>(elements: impl IntoIterator<Item = T>) -> Option<String> {
    let elements: SortedSet<String> = elements.into_iter().map(|it| it.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", Vec::from_iter(elements).join(", ")))
}

/// A part of a name. It is so long that nobody finds two texts with the same one.
fn hash(text: &str) -> String {
    Digest::of(text.as_bytes()).as_bytes()[..20].iter().map(|it| format!("{it:02x}")).collect()
}
