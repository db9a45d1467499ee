//! What an own network looks like from the inside: its addresses, its firewall rules, and the files
//! for name resolution.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use conduct_model::{BindProtocol, Descriptor, Endpoint, InstanceId};
use conduct_node::runtime::Ports;
use serde::{Deserialize, Serialize};

use crate::config::{RuntimeConfig, Uplink};
use crate::error::RuntimeError;
use crate::folder::RunFolder;

/// Service names are host names with this ending.
pub const DOMAIN: &str = ".conduct";

pub(super) const GATEWAY_IP: Ipv4Addr = Ipv4Addr::new(10, 254, 254, 1);
pub(crate) const INSTANCE_IP: Ipv4Addr = Ipv4Addr::new(10, 254, 254, 2);
/// The source of relayed connections. Programs such as PostgreSQL trust callers on loopback.
pub(super) const CALLER_IP: Ipv4Addr = Ipv4Addr::new(10, 254, 254, 3);
pub(super) const PREFIX_BITS: u8 = 29;

/// Service addresses begin here.
pub(super) const SERVICES: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 0);
pub(super) const SERVICES_PREFIX_BITS: u32 = 11;
/// DNS, the status service and the service locator.
pub(crate) const NODE_IP: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 1);

/// The only ports that programs cannot bind. A listener at a service's own port would clash with a
/// program that listens on all addresses.
pub(super) const RELAY_PORT: u16 = 65_411;
pub(super) const DNS_PORT: u16 = 65_412;

const HOSTS: &str = "/etc/hosts";
pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Instances see their own version of these files: [`RunFolder::name_file`].
pub(crate) const NAME_FILES: &[&str] = &[RESOLV_CONF, HOSTS];

/// The daemon's socket for relays, in its state folder.
pub(super) const SERVICES_SOCKET: &str = "services.sock";

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NetworkSpec {
    pub(super) instance: InstanceId,
    pub(super) uplink: Uplink,
    pub(super) daemon: PathBuf,
    pub(super) host_ip: IpAddr,
    /// Host ports of all instances.
    host_ports: RangeInclusive<u16>,
    pub(super) tcp: Vec<Ports>,
    pub(super) udp: Vec<Ports>,
    /// Reached at [`NODE_IP`] with the same port.
    pub(super) node_services: Vec<SocketAddr>,
}

/// Whether an endpoint in an own network needs no host port: neither the locator nor a proxy hands out
/// its address, and its system knows its port.
pub(crate) fn is_private(endpoint: &Endpoint) -> bool {
    endpoint.bind_port != 0 && endpoint.service_name.is_none() && endpoint.acls.is_empty()
}

impl NetworkSpec {
    pub(crate) fn new(
        config: &RuntimeConfig,
        instance: InstanceId,
        descriptor: &Descriptor,
        ports: &BTreeMap<String, Ports>,
        uplink: Uplink,
    ) -> NetworkSpec {
        let ports_of = |is_udp: bool| {
            let endpoints = descriptor
                .endpoints()
                .filter(|(_, it)| (it.bind_protocol == BindProtocol::Udp) == is_udp);
            endpoints.map(|(name, _)| ports[name.as_str()]).collect()
        };
        NetworkSpec {
            instance,
            uplink,
            daemon: config.state.join(SERVICES_SOCKET),
            host_ip: config.host_ip,
            host_ports: config.ports.clone(),
            tcp: ports_of(false),
            udp: ports_of(true),
            node_services: [config.status, config.locator].map(|it| (it.ip, it.port).into()).into(),
        }
    }

    /// For `ip -batch`. Pasta configures its interface itself.
    pub(super) fn interface_commands(&self) -> String {
        let uplink = match (self.uplink, self.host_ip) {
            // Pasta drops segments when its socket is full, and BBR then stalls for seconds.
            (Uplink::Pasta, _) => format!("route replace default via {GATEWAY_IP} congctl reno\n"),
            (Uplink::Veth, _) => format!(
                "address add {INSTANCE_IP}/{PREFIX_BITS} dev eth0
                 link set eth0 arp off up
                 route add default via {GATEWAY_IP}\n"
            ),
            (Uplink::None, IpAddr::V4(host)) if !host.is_loopback() => {
                format!("address add {INSTANCE_IP} dev lo\nroute add local {host} dev lo\n")
            }
            (Uplink::None, _) => format!("address add {INSTANCE_IP} dev lo\n"),
        };
        // Where BBR is the default, its pacing would halve the throughput of relayed connections.
        let local = [
            format!("{SERVICES}/{SERVICES_PREFIX_BITS} src 127.0.0.1"),
            Ipv4Addr::LOCALHOST.to_string(),
            INSTANCE_IP.to_string(),
            CALLER_IP.to_string(),
        ];
        let local = local.map(|to| format!("route replace local {to} dev lo congctl reno\n"));
        format!("link set lo up\n{uplink}{}", local.concat())
    }

    /// For `nft`. `outside_ip` is the address under which the node routes to this network.
    pub(super) fn firewall_rules(&self, outside_ip: Option<Ipv4Addr>) -> String {
        let to_relay = format!("redirect to :{RELAY_PORT}");
        let mut output = Vec::new();
        for Ports { bind, host } in self.tcp.iter().filter(|_| self.host_ip.is_ipv4()) {
            output.push(format!("ip daddr 127.0.0.1 tcp dport {bind} accept"));
            // A check of the own host port must fail until the program listens. The relay would
            // accept it.
            if *host != 0 {
                output.push(format!(
                    "ip daddr {} tcp dport {host} dnat to {INSTANCE_IP}:{bind}",
                    self.host_ip
                ));
            }
        }
        for protocol in ["udp", "tcp"] {
            output.push(format!("ip daddr {NODE_IP} {protocol} dport 53 redirect to :{DNS_PORT}"));
        }
        output
            .push(format!("ip daddr {SERVICES}/{SERVICES_PREFIX_BITS} ip protocol tcp {to_relay}"));
        // The locator of a sandbox hands out loopback addresses, which no route leads to.
        if self.host_ip == Ipv4Addr::LOCALHOST {
            let (first, last) = (self.host_ports.start(), self.host_ports.end());
            output.push(format!(
                "ip daddr 127.0.0.1 tcp dport >= {first} tcp dport <= {last} {to_relay}"
            ));
        }
        if self.host_ip.is_loopback() {
            output.push(format!("ip daddr 127.0.0.2-127.255.255.255 ip protocol tcp {to_relay}"));
        }
        let output = output.join("\n");
        let source = outside_ip.map(|ip| format!("oifname eth0 snat to {ip};")).unwrap_or_default();
        format!(
            "table ip conduct {{
                chain output {{ type nat hook output priority -100; {output}; }}
                chain postrouting {{ type nat hook postrouting priority 100; {source} }}
                chain input {{
                    type filter hook input priority 0; iifname eth0 ct state new drop
                }}
            }}\n"
        )
    }
}

/// Writes the instance's versions of [`NAME_FILES`].
pub(crate) fn write_name_files(
    folder: &RunFolder,
    descriptor: &Descriptor,
    has_own_network: bool,
) -> Result<(), RuntimeError> {
    let read = |path| read_node_file(path).map_err(RuntimeError::file("read", path));
    let (mut hosts, mut resolver) = (String::new(), read(RESOLV_CONF)?);
    let own_ip = if has_own_network { INSTANCE_IP } else { Ipv4Addr::LOCALHOST };
    for container in descriptor.components.values().map(|component| &component.container) {
        hosts.extend(container.extra_hosts.iter().map(|(name, ip)| format!("{ip} {name}\n")));
        hosts.extend(container.hostname.iter().map(|name| format!("{own_ip} {name}\n")));
    }
    if has_own_network {
        let node = nix::unistd::gethostname().unwrap_or_default();
        let node = Some(node.to_string_lossy()).filter(|name| name != "localhost");
        hosts.extend(node.map(|name| format!("{own_ip} {name}\n")));
        hosts.insert_str(0, "127.0.0.1 localhost\n::1 ip6-localhost ip6-loopback\n");
        let search = resolver.lines().rfind(|line| line.starts_with("search")).unwrap_or_default();
        // With ndots:0, `db` is tried before `db.example.com`.
        resolver = format!("nameserver {NODE_IP}\noptions ndots:0\n{search}\n");
    } else {
        hosts = format!("{}\n{hosts}", read(HOSTS)?);
    }
    [(HOSTS, hosts), (RESOLV_CONF, resolver)].into_iter().try_for_each(|(file, text)| {
        let path = folder.name_file(file);
        fs::write(&path, text)
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o644)))
            .map_err(RuntimeError::file("write", &path))
    })
}

/// A missing file counts as empty.
pub(super) fn read_node_file(path: &str) -> io::Result<String> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}
