//! What the ports, networks, name servers and sysctls of a service mean in terms of `bundle.conf`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use conduct_bundle::conf::check_network_name;
use conduct_hocon::{Object, Value};
use conduct_model::{Networking, PortScope, PublishedPort, SortedMap, SortedSet, Transport};

use crate::document::Problems;
use crate::syntax::port_range;
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, mapping, required, text};

const PORTS_MAX: usize = 256;

/// The keys `ports` and `expose` of a service.
#[derive(Default)]
pub(crate) struct Ports {
    /// Its TCP ports, and for each the ports of the ingress that lead to it.
    pub(crate) tcp: SortedMap<u16, SortedSet<u16>>,
    udp: SortedSet<u16>,
    /// The published ports that the ingress does not serve.
    direct: SortedSet<PublishedPort>,
}

impl Ports {
    pub(crate) fn has_only_udp(&self) -> bool {
        self.tcp.is_empty() && !self.udp.is_empty()
    }

    pub(crate) fn published(&self) -> impl Iterator<Item = (Transport, u16)> {
        let of_ingress = self.tcp.values().flatten().map(|it| (Transport::Tcp, *it));
        of_ingress.chain(self.direct.iter().map(|it| (it.transport, it.published)))
    }

    pub(crate) fn read(
        &mut self,
        port: &Value,
        is_public: bool,
        definition: &Value,
        problems: &mut Problems,
    ) -> Parsed<()> {
        if port.as_object().is_ok() {
            let supported =
                ["app_protocol", "host_ip", "mode", "name", "protocol", "published", "target"];
            problems.check_keys(port, &supported, &[]);
        }
        let [target, published, address, protocol] = split_port(port)?;
        let target = target.ok_or_else(|| Mistake::at(port, "target is missing"))?;
        let transport = match protocol.map(str::to_ascii_lowercase).as_deref() {
            None | Some("tcp") => Transport::Tcp,
            Some("udp") => Transport::Udp,
            Some(other) => return Err(Mistake::unsupported(port, other).help("use tcp or udp")),
        };
        let targets = port_range(target, port)?;
        if self.tcp.len() + self.udp.len() + targets.len() > PORTS_MAX {
            return Err(Mistake::at(port, format_args!("a service has at most {PORTS_MAX} ports")));
        }
        for target in targets.clone() {
            match transport {
                Transport::Tcp => _ = self.tcp.entry(target).or_default(),
                Transport::Udp => _ = self.udp.insert(target),
            }
        }
        let address = address.map(|it| it.trim_matches(['[', ']'])).filter(|it| !it.is_empty());
        let address = address.map(str::parse::<IpAddr>).transpose();
        let address =
            address.map_err(|it| Mistake::at(port, it))?.filter(|it| !it.is_unspecified());
        if !is_public {
            return Ok(());
        }
        let is_on_host = uses_host_network(definition);
        if is_on_host && transport == Transport::Udp {
            let message = format!("port {target}/udp has no effect with network_mode: host");
            problems.warn(port, message);
            return Ok(());
        }
        let scope = scope(port, address, is_on_host, problems)?;
        let Some((published, scope)) = published.filter(|it| !matches!(*it, "" | "0")).zip(scope)
        else {
            let message = match transport {
                Transport::Tcp => {
                    format!("port {target} stays private; reach it with conduct port-forward")
                }
                Transport::Udp => format!("port {target}/udp stays private"),
            };
            problems.warn(port, message);
            return Ok(());
        };
        let published = port_range(published, port)?;
        if targets.len() > 1 && published.len() != targets.len() {
            return Err(Mistake::at(port, "the two ranges have different lengths"));
        }
        for (target, published) in targets.zip(published) {
            if (transport, scope) == (Transport::Tcp, PortScope::Cluster) {
                self.tcp.entry(target).or_default().insert(published);
            } else {
                self.direct.insert(PublishedPort { transport, published, target, scope });
            }
        }
        Ok(())
    }

    /// Sets `networking.ports`. Defaults are left out, because the text of a configuration has a limit.
    pub(crate) fn write(&self, definition: &Value, conf: &mut Value) {
        let Some(place) = field(definition, "ports").filter(|_| !self.direct.is_empty()) else {
            return;
        };
        let item = |port: &PublishedPort| {
            let (protocol, published) = (port.transport.to_string(), u32::from(port.published));
            let mut item =
                mapping(place, [("protocol", protocol.into()), ("published", published.into())]);
            if port.target != port.published {
                item.set(&["target"], u32::from(port.target));
            }
            match port.scope {
                PortScope::Cluster => {}
                PortScope::Node => item.set(&["scope"], "node"),
                PortScope::Loopback => item.set(&["scope"], "loopback"),
            }
            item
        };
        let ports = Value::list(self.direct.iter().map(item));
        conf.set(&["networking", "ports"], derived(place, ports));
    }
}

/// The target, published port, address and protocol of `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, or of a mapping.
pub(crate) fn split_port(port: &Value) -> Parsed<[Option<&str>; 4]> {
    if port.as_object().is_ok() {
        return Ok([
            text(port, "target")?,
            text(port, "published")?,
            text(port, "host_ip")?,
            text(port, "protocol")?,
        ]);
    }
    let (numbers, protocol) = port.as_str()?.split_once('/').unzip();
    let mut parts = numbers.unwrap_or(port.as_str()?).rsplitn(3, ':');
    Ok([parts.next(), parts.next(), parts.next(), protocol])
}

/// `None` if the port cannot be opened as it is meant.
fn scope(
    port: &Value,
    address: Option<IpAddr>,
    is_on_host: bool,
    problems: &mut Problems,
) -> Parsed<Option<PortScope>> {
    let scope = match text(port, "mode")? {
        None | Some("ingress") => PortScope::Cluster,
        Some("host") if is_on_host => {
            problems.warn(required(port, "mode")?, "mode has no effect with network_mode: host");
            PortScope::Cluster
        }
        Some("host") => PortScope::Node,
        Some(_) => return Err(required(port, "mode")?.not("ingress or host").into()),
    };
    match address {
        None => Ok(Some(scope)),
        Some(it) if it.is_loopback() => {
            let is_localhost = it == Ipv4Addr::LOCALHOST || it == Ipv6Addr::LOCALHOST;
            Ok((is_localhost && !is_on_host).then_some(PortScope::Loopback))
        }
        Some(_) => {
            let mistake = Mistake::unsupported(port, "a port on a single address");
            Err(mistake.help("leave the address out, or use 127.0.0.1"))
        }
    }
}

fn uses_host_network(definition: &Value) -> bool {
    let mode = definition.at("x-conduct.conf.network").or(definition.get("network_mode"));
    mode.is_some_and(|it| it.as_str().is_ok_and(|it| it == "host"))
}

/// Reads `dns`, `dns_search` or `sysctls`.
pub(crate) fn read_setting(
    key: &str,
    value: &Value,
    definition: &Value,
    conf: &mut Value,
) -> Parsed<()> {
    let setting = if key == "sysctls" {
        for (name, value) in entries(Some(value)) {
            if !name.starts_with("net.") {
                let help = "it counts for the whole node; set it on the nodes, in /etc/sysctl.d";
                return Err(Mistake::unsupported(value, &format!("the sysctl {name}")).help(help));
            } else if value.is_null() {
                return Err(Mistake::at(value, format_args!("the sysctl {name} needs a value")));
            }
        }
        value.clone()
    } else {
        // `dns_search: .` means that there is no domain.
        let is_set = |it: &&Value| !matches!(it.as_str(), Ok("" | "."));
        derived(value, Value::list(items(Some(value)).iter().filter(is_set).cloned()))
    };
    if items(Some(&setting)).is_empty() || setting.as_object().is_ok_and(Object::is_empty) {
        return Ok(());
    }
    if key != "dns_search" && uses_host_network(definition) {
        let mistake = Mistake::unsupported(value, &format!("{key} with network_mode: host"));
        return Err(mistake.help("remove one of the two; the settings of the node apply"));
    }
    conf.set(&["networking", &key.replace('_', "-")], setting);
    Ok(())
}

/// Sets `networking.networks`, and adds the top-level networks that the service uses to `declarations`.
pub(crate) fn read_networks(
    (service, definition): (&str, &Value),
    document: &Value,
    (conf, declarations): (&mut Value, &mut Value),
    problems: &mut Problems,
) {
    const DEFAULT: &str = Networking::DEFAULT_NETWORK;
    if text(definition, "network_mode").is_ok_and(|it| it == Some("none")) {
        return conf.set(&["networking", "networks", &format!("none-{service}")], "internal");
    }
    let declared = |key: &str| document.get("networks").and_then(|it| it.get(key));
    let (unnamed, empty) = (derived(definition, Value::null()), mapping(definition, []));
    let mut used: Vec<(&str, &Value)> = entries(definition.get("networks")).collect();
    if used.is_empty() && entries(declared(DEFAULT)).next().is_some() {
        used.push((DEFAULT, &unnamed));
    }
    let (mut kinds, mut addresses) = (SortedMap::new(), Vec::new());
    for (key, usage) in used {
        let ignored = [
            "driver_opts",
            "gw_priority",
            "interface_name",
            "ipv6_address",
            "link_local_ips",
            "mac_address",
            "priority",
        ];
        problems.check_keys(usage, &["aliases", "ipv4_address"], &ignored);
        addresses.extend(field(usage, "ipv4_address").filter(|it| **it != "".into()).cloned());
        if key != DEFAULT && declared(key).is_none() {
            let message = format!("{key} is not declared in the top-level networks");
            problems.add(*Mistake::at(usage, message).0);
            continue;
        }
        let network = declared(key).filter(|it| !it.is_null()).unwrap_or(&empty);
        declarations.set(&["networks", key], network.clone());
        let read = read_declaration(key, network, problems);
        let Some((name, kind)) = problems.keep(read) else { continue };
        if kinds.insert(name, kind).is_some_and(|other| other != kind) {
            let message = format!("{name} is both an external network and one of the project");
            problems.add(*Mistake::at(usage, message).help("rename that of the project").0);
        }
    }
    if let Some(first) = addresses.first() {
        conf.set(&["networking", "addresses"], derived(first, addresses.clone()));
    }
    if kinds != SortedMap::from([(DEFAULT, "normal")]) {
        for (name, kind) in kinds {
            conf.set(&["networking", "networks", name], kind);
        }
    }
}

/// The name and the kind of a top-level network in `bundle.conf`.
fn read_declaration<'d>(
    key: &'d str,
    network: &'d Value,
    problems: &mut Problems,
) -> Parsed<(&'d str, &'static str)> {
    problems.check_keys(
        network,
        &["attachable", "driver", "external", "internal", "ipam", "labels", "name"],
        &["driver_opts", "enable_ipv4", "enable_ipv6"],
    );
    if let Some(ipam) = field(network, "ipam").filter(|it| entries(Some(it)).next().is_some()) {
        problems.warn(ipam, "ipam has no effect here");
    }
    if let Some(driver) = text(network, "driver")?.filter(|it| !matches!(*it, "bridge" | "overlay"))
    {
        let place = required(network, "driver")?;
        let mistake = Mistake::unsupported(place, &format!("the driver {driver}"));
        return Err(
            mistake.help("leave it out; for the network of the node use network_mode: host")
        );
    }
    // Older files write `external: {name: NAME}`.
    let old_form = field(network, "external").filter(|it| it.as_object().is_ok());
    let is_external = old_form.is_some() || flag(network, "external")? == Some(true);
    let (name, kind) = match (is_external, flag(network, "internal")? == Some(true)) {
        (false, false) => (key, "normal"),
        (false, true) => (key, "internal"),
        (true, false) => (text(old_form.unwrap_or(network), "name")?.unwrap_or(key), "external"),
        (true, true) => {
            let mistake = Mistake::at(network, "internal cannot go with external");
            return Err(
                mistake.help("an administrator decides it: conduct network create --internal")
            );
        }
    };
    check_network_name(name).map_err(|it| Mistake::at(network, it))?;
    Ok((name, kind))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{Base, Project, Reader, Record, overlay};

    /// The configuration and the record of the service `a`, and all errors and warnings.
    fn read(text: &str) -> (Value, Value, Vec<String>) {
        let image = json!({"components": {"main": {"endpoints": {
            "web": {"bind-protocol": "tcp", "bind-port": 80},
        }}}});
        let mut reader = Reader::default();
        let files = [reader.parse("test", text).unwrap()];
        let project = Project::read("p".to_owned(), &files, (&[], &[]), &mut reader).unwrap();
        let service = project.services.iter().find(|it| it.name == "a");
        let base = image.into();
        let conf = service.map(|it| overlay("p", it, Base::Image(&base), &mut Default::default()));
        let record = service.map(|it| Record::new(it, Default::default()));
        let (warnings, errors, _) = reader.problems.into_lists();
        let problems = errors.iter().chain(&warnings).map(|it| it.message().to_owned()).collect();
        (json!(conf.map(|it| it.to_json())), json!(record), problems)
    }

    fn conf(text: &str) -> Value {
        let (conf, _, problems) = read(text);
        assert_eq!(problems, [""; 0]);
        conf
    }

    #[test]
    fn only_tcp_ports_for_everybody_go_through_the_ingress() {
        let conf = conf(
            "services: {a: {image: a, expose: [9/udp], ports: [':443:443', '53-54:53-54/udp',
            '127.0.0.1:81:80', '[::1]:81:80', {target: 25, published: 25, mode: host}]}}",
        );
        let expected = json!([
            {"protocol": "tcp", "published": 25, "scope": "node"},
            {"protocol": "tcp", "published": 81, "target": 80, "scope": "loopback"},
            {"protocol": "udp", "published": 53},
            {"protocol": "udp", "published": 54},
        ]);
        assert_eq!(conf["networking"], json!({"ports": expected}));
        let endpoints = &conf["components"]["main"]["endpoints"];
        assert_eq!(endpoints["main-tcp-443"]["acls"], json!([{"tcp": {"requests": [443]}}]));
        assert_eq!(endpoints["main-tcp-25"], json!({"bind-protocol": "tcp", "bind-port": 25}));
    }

    #[test]
    fn a_service_with_only_udp_ports_has_no_tcp_endpoint_to_wait_for() {
        let conf = conf("services: {a: {image: a, ports: ['53:53/udp']}}");
        assert_eq!(conf["components"]["main"]["endpoints"], json!({"web": null}));
    }

    #[test]
    fn a_service_is_in_the_networks_that_it_names_or_else_in_the_default_one() {
        let named = conf(
            "services: {a: {image: a, networks: [x, y, z]}, b: {image: b, links: ['a:c']}}\n\
             networks: {x: , y: {internal: true, name: n}, z: {external: true, name: proxy}}",
        );
        let expected = json!({"x": "normal", "y": "internal", "proxy": "external"});
        assert_eq!(named["networking"]["networks"], expected);
        assert_eq!(named["hostnames"], json!(["a", "c"]));

        let with =
            |it| read(&format!("services: {{a: {{image: a}}}}\nnetworks: {{default: {it}}}"));
        assert_eq!(with("{}").0["networking"], Value::Null);
        let internal = with("{internal: true}");
        assert_eq!(internal.0["networking"]["networks"], json!({"default": "internal"}));
        assert_ne!(internal.1, with("{}").1);
    }

    #[test]
    fn name_servers_sysctls_and_gateways_are_passed_on() {
        let conf = conf(
            "services: {a: {image: a, dns: 1.1.1.1, dns_search: [example.com],
            sysctls: [net.core.somaxconn=9], extra_hosts: ['x:host-gateway', 'y:host-gateway']}}",
        );
        let expected = json!({
            "dns": ["1.1.1.1"], "dns-search": ["example.com"], "host-gateways": ["x", "y"],
            "sysctls": {"net.core.somaxconn": "9"},
        });
        assert_eq!(conf["networking"], expected);
    }

    #[test]
    fn what_cannot_work_is_named() {
        for (keys, expected) in [
            ("networks: [x]", "x is not declared in the top-level networks"),
            ("ports: ['7:7/udp']", "a already publishes port 7/udp"),
            ("ports: ['127.0.0.1:8:8']", "a already publishes port 8"),
            ("ports: ['1:1/sctp']", "sctp is not supported"),
            ("sysctls: {vm.swappiness: 1}", "the sysctl vm.swappiness is not supported"),
            ("network_mode: host, dns: 1.1.1.1", "dns with network_mode: host is not supported"),
            (
                "network_mode: host, ports: ['7:7/udp']",
                "port 7/udp has no effect with network_mode: host",
            ),
        ] {
            let text = format!(
                "services: {{a: {{image: a, ports: ['7:7/udp', '8:8']}}, b: {{image: b, {keys}}}}}"
            );
            assert_eq!(read(&text).2, [expected]);
        }
    }
}
