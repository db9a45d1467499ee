//! The nftables rules of a router: where service addresses lead, and who may reach whom.
//!
//! The node of a caller checks each new connection by the caller's address, which is tied to its
//! interface. The node of the target checks again if the caller's node is an agent.
//!
//! Interfaces: `i…` lead to instances, `wg0` to other nodes, `eth0` to the outside.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use conduct_model::{Subnet, Transport};

use crate::network::directory::{Directory, service_keys, serving};
use crate::network::instance::NODE_AT_LOCALHOST;
use crate::network::plan::{DOMAIN, ENTRY_PORT, PROBE_PORT, Readiness, Release, Uplink};

/// Packets with this mark go to a socket of the router, whatever their address is.
pub(super) const LOCAL_MARK: u32 = 1;

/// For a router that is still connecting the instances of the one before.
pub(super) const CLOSED: &str = "table ip conduct {
    chain forward { type filter hook forward priority 0; policy drop; }
    chain input { type filter hook input priority 0; policy drop; }
}\n";

/// Link-local and multicast addresses, and the other addresses at which clouds tell a machine its credentials.
const NEVER_OUTSIDE: &str = "127.0.0.0/8, 169.254.0.0/16, 168.63.129.16, 100.100.100.200, 192.0.0.192, 198.19.0.0/16, 224.0.0.0/3";

/// For the DNS queries of one instance, and its connections for them.
const QUERY_RATE_MAX: &str = "2000/second burst 200 packets";
const STREAM_RATE_MAX: &str = "20/second burst 50 packets";

const TARGET: &str = "ip daddr . meta l4proto . th dport";
const TARGET_TYPE: &str = "ipv4_addr . inet_proto . inet_service";
/// The sender is a router itself.
const FROM_GATEWAY: &str = "ip saddr & 0.0.3.255 == 0.0.0.1";

pub(super) struct Rules {
    /// One transaction that replaces all rules.
    pub(super) text: String,
    /// Each service address with each instance that it leads to.
    pub(super) routes: BTreeSet<(Ipv4Addr, Ipv4Addr)>,
}

/// New rules begin to count connections anew. With a new `turn` they begin with another instance.
pub(super) fn rules(directory: &Directory, turn: usize) -> Rules {
    let releases = directory.plan.releases.iter();
    let local: Vec<_> =
        releases.filter(|it| it.instances.iter().any(|it| directory.is_local(it))).collect();
    let names: BTreeSet<&String> = local.iter().flat_map(|it| &it.networks).collect();
    let networks = names.into_iter().zip(0..).collect();
    let mut table =
        Table { directory, local, networks, turn, text: String::new(), routes: BTreeSet::new() };
    table.add_hooks();
    table.add_networks();
    table.add_callers();
    table.add_services();
    table.add_host_ports();
    let text = format!(
        "table ip conduct\ndelete table ip conduct\ntable ip conduct {{\n{}}}\n",
        table.text
    );
    Rules { text, routes: table.routes }
}

struct Table<'a> {
    directory: &'a Directory,
    /// The releases with instances on this node. Only what concerns them becomes a rule.
    local: Vec<&'a Release>,
    /// Their networks. Rules name them by numbers, so no name that a user has chosen gets into a rule.
    networks: BTreeMap<&'a String, usize>,
    turn: usize,
    text: String,
    routes: BTreeSet<(Ipv4Addr, Ipv4Addr)>,
}

impl<'a> Table<'a> {
    fn chain(&mut self, name: &str, rules: &str) {
        self.text += &format!("chain {name} {{\n{rules}\n}}\n");
    }

    fn set<T: Display>(&mut self, name: &str, kind: &str, elements: impl IntoIterator<Item = T>) {
        let elements = list(elements).map(|it| format!("elements = {it}")).unwrap_or_default();
        self.text += &format!("set {name} {{\ntype {kind}\n{elements}\n}}\n");
    }

    fn is_neighbour(&self, release: &Release) -> bool {
        release.networks.iter().any(|it| self.networks.contains_key(it))
    }

    fn add_hooks(&mut self) {
        let Directory { setup, plan, .. } = self.directory;
        let (range, subnet) = (setup.range, setup.subnet);
        let (gateway, probe, host) = (subnet.gateway(), subnet.probe(), subnet.host());
        let [status, locator] = setup.node_services.map(|it| it.port());
        let machine = plan.machine_ips.iter();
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
        self.text += &format!(
            r#"set queries {{ type ipv4_addr; size 4096; flags dynamic, timeout; timeout 1m; }}
            set streams {{ type ipv4_addr; size 4096; flags dynamic, timeout; timeout 1m; }}
            chain refuse {{
                meta l4proto tcp reject with tcp reset
                reject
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
                iifname "wg0" ip daddr {gateway} {FROM_GATEWAY} tcp dport {ENTRY_PORT} accept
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
        let agents: BTreeSet<_> =
            plan.peers.iter().filter(|it| !it.is_core).map(|it| it.subnet).collect();
        let cores = list(plan.peers.iter().filter(|it| it.is_core).map(|it| it.subnet));
        let mut members: BTreeMap<usize, (Vec<_>, Vec<_>, BTreeSet<Subnet>)> = BTreeMap::new();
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
            for number in release.networks.iter().filter_map(|it| self.networks.get(it)) {
                let (addresses, ports, subnets) = members.entry(*number).or_default();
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
        rules += &format!("{TARGET} @open accept\n{FROM_GATEWAY} {TARGET} @exposed accept\n");
        for (number, (addresses, ports, subnets)) in members {
            self.set(&format!("members{number}"), "ipv4_addr", addresses);
            let mut allowed = format!("ip daddr @members{number} accept\n");
            allowed.extend(list(ports).map(|it| format!("{TARGET} {it} accept\n")));
            self.chain(&format!("network{number}"), &allowed);
            rules.extend(list(subnets).map(|it| format!("ip saddr {it} jump network{number}\n")));
        }
        self.chain("from_nodes", &(rules + "goto refuse"));
    }

    /// What the instances on this node may reach. Releases with the same rights share a chain.
    fn add_callers(&mut self) {
        let Directory { setup, plan, .. } = self.directory;
        let (mut chains, mut callers) = (BTreeMap::new(), Vec::new());
        for release in &self.local {
            let mut rules: String = release
                .networks
                .iter()
                .map(|it| format!("jump network{}\n", self.networks[it]))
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
            let next = chains.len();
            let number = *chains.entry(rules).or_insert(next);
            let own = release
                .instances
                .iter()
                .filter(|it| self.directory.is_local(it) && it.has_own_network());
            callers.extend(own.map(|it| format!("{} : goto caller{number}", it.address)));
        }
        for (rules, number) in chains {
            self.chain(&format!("caller{number}"), &rules);
        }
        self.chain("from_instances", &format!("{}\ndrop", dispatch("saddr", callers)));
    }

    fn add_services(&mut self) {
        let mut services: BTreeMap<String, Vec<&'a Release>> = BTreeMap::new();
        for release in self.directory.plan.releases.iter().filter(|_| !self.local.is_empty()) {
            let is_neighbour = self.is_neighbour(release);
            let keys: BTreeSet<_> = service_keys(release).collect();
            for key in keys.into_iter().filter(|it| is_neighbour || !it.contains('/')) {
                services.entry(key).or_default().push(release);
            }
        }
        let (mut chains, mut addresses) = (BTreeMap::new(), Vec::new());
        for (key, releases) in services {
            let Some(address) = self.directory.services.get(&key).copied() else { continue };
            let service = key.strip_suffix(DOMAIN).filter(|it| !it.contains('/'));
            let mut rules = String::new();
            for (ports, mut targets) in targets_by_port(&releases, service).into_iter().rev() {
                self.routes.extend(targets.iter().map(|(ip, _)| (address, *ip)));
                let first = self.turn % targets.len();
                targets.rotate_left(first);
                let matcher = match ports {
                    None => String::new(),
                    Some((transport, 0)) => format!("meta l4proto {transport}"),
                    Some((transport, port)) => format!("{transport} dport {port}"),
                };
                // Each rule takes its share of what the rules before have left.
                for (left, (ip, port)) in (1..=targets.len()).rev().zip(targets) {
                    let share =
                        if left > 1 { format!("numgen inc mod {left} 0") } else { String::new() };
                    let port = port.map(|it| format!(":{it}")).unwrap_or_default();
                    rules += &format!("{matcher} {share} dnat to {ip}{port}\n");
                }
            }
            if !rules.is_empty() {
                let next = chains.len();
                addresses.push(format!(
                    "{address} : goto service{}",
                    chains.entry(rules).or_insert(next)
                ));
            }
        }
        for (rules, number) in chains {
            self.chain(&format!("service{number}"), &rules);
        }
        self.chain("services", &dispatch("daddr", addresses));
    }

    /// The locator and the variables of an instance name host ports. Calls to them stay in the network.
    fn add_host_ports(&mut self) {
        let mut rules = String::new();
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
                        rules += &format!(
                            "ip daddr {node} {transport} dport {host} dnat to {ip}:{port}\n"
                        );
                    }
                }
            }
        }
        self.chain(
            "host_ports",
            &format!("ip daddr != @nodes ip daddr != 127.0.0.0/8 accept\n{rules}"),
        );
    }
}

/// `None` stands for all protocols, and port 0 for all ports. A target without a port keeps the one called.
type TargetsByPort = BTreeMap<Option<(Transport, u16)>, Vec<(Ipv4Addr, Option<u16>)>>;

/// Where a service name leads, or else a host name of these releases.
fn targets_by_port(releases: &[&Release], service: Option<&str>) -> TargetsByPort {
    let mut targets = TargetsByPort::new();
    for (release, instance) in serving(releases) {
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
    let elements: BTreeSet<String> = elements.into_iter().map(|it| it.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", Vec::from_iter(elements).join(", ")))
}

fn dispatch(field: &str, verdicts: Vec<String>) -> String {
    list(verdicts).map(|it| format!("ip {field} vmap {it}")).unwrap_or_default()
}
