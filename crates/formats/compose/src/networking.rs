//! Reads a service's ports, networks, DNS settings and sysctls.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use conduct_bundle::rules::check_network_name;
use conduct_hocon::Value;
use conduct_model::{
    Cidr, Hostname, NetworkKind, Networking, PortScope, PublishedPort, SortedMap, SortedSet,
    Transport,
};

use crate::document::Problems;
use crate::syntax::{RANGE_PORTS_MAX, parse_port_range};
use crate::yaml::{
    ComposeError, ComposeResult, entries, field, flag, items, mapping, parse_as, required, spanned,
    text,
};

const PORTS_MAX: usize = 256;

/// The parsed `ports` and `expose` keys of a service.
#[derive(Default)]
pub(crate) struct Ports {
    /// Maps each TCP container port to the ingress ports that forward to it.
    pub(crate) tcp: SortedMap<u16, SortedSet<u16>>,
    udp: SortedSet<u16>,
    /// Published ports that bypass the ingress.
    pub(crate) direct: SortedSet<PublishedPort>,
}

impl Ports {
    pub(crate) fn has_only_udp(&self) -> bool {
        self.tcp.is_empty() && !self.udp.is_empty()
    }

    pub(crate) fn published(&self) -> impl Iterator<Item = (Transport, u16)> {
        let ingress_ports = self.tcp.values().flatten().map(|port| (Transport::Tcp, *port));
        ingress_ports.chain(self.direct.iter().map(|port| (port.transport, port.published)))
    }

    pub(crate) fn read(
        &mut self,
        port: &Value,
        is_public: bool,
        definition: &Value,
        problems: &mut Problems,
    ) -> ComposeResult<()> {
        if port.as_object().is_ok() {
            let supported =
                ["app_protocol", "host_ip", "mode", "name", "protocol", "published", "target"];
            problems.check_keys(port, &supported, &[]);
        }

        let [target, published, address, protocol] = split_port(port)?;
        let target = target.ok_or_else(|| ComposeError::at(port, "target is missing"))?;
        let transport = match protocol.map(str::to_ascii_lowercase).as_deref() {
            None | Some("tcp") => Transport::Tcp,
            Some("udp") => Transport::Udp,
            Some(other) => {
                return Err(ComposeError::unsupported(port, other).help("use tcp or udp"));
            }
        };

        // Other containers reach all ports anyway, and a large range says nothing about readiness.
        if !is_public
            && let Some((first, last)) = target.split_once('-')
            && let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>())
            && (first..=last).len() > RANGE_PORTS_MAX
        {
            return Ok(());
        }

        let targets = parse_port_range(target, port)?;
        if self.tcp.len() + self.udp.len() + targets.len() > PORTS_MAX {
            return Err(ComposeError::at(
                port,
                format_args!("a service can have at most {PORTS_MAX} ports"),
            ));
        }
        for target in targets.clone() {
            match transport {
                Transport::Tcp => _ = self.tcp.entry(target).or_default(),
                Transport::Udp => _ = self.udp.insert(target),
            }
        }

        let address = address
            .map(|address| address.trim_matches(['[', ']']))
            .filter(|address| !address.is_empty());
        let range = address.map(str::parse::<Cidr>).transpose();
        let range = range.map_err(|error| ComposeError::at(port, error))?;
        if !is_public {
            return Ok(());
        }

        let is_on_host = uses_host_network(definition);
        if is_on_host && transport == Transport::Udp {
            let message = format!("port {target}/udp has no effect with network_mode: host");
            problems.warn(port, message);
            return Ok(());
        }

        let scope = port_scope(port, address.zip(range), is_on_host, problems)?;
        let Some((published, scope)) =
            published.filter(|ports| !matches!(*ports, "" | "0")).zip(scope)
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

        let published = parse_port_range(published, port)?;
        if targets.len() > 1 && published.len() != targets.len() {
            return Err(ComposeError::at(port, "the two ranges have different lengths"));
        }
        if published.len() > targets.len() {
            problems.warn(port, "each port in the range leads to all replicas, not to just one");
        }
        for (target, published) in targets.cycle().zip(published) {
            if (transport, scope) == (Transport::Tcp, PortScope::Cluster) {
                self.tcp.entry(target).or_default().insert(published);
            } else {
                let with_scope = |scope| PublishedPort { transport, published, target, scope };
                self.direct.insert(with_scope(scope));
                if self.direct.contains(&with_scope(PortScope::Loopback)) {
                    self.direct.remove(&with_scope(PortScope::LoopbackIpv6));
                }
            }
        }
        Ok(())
    }
}

/// Splits a port definition into target port, published port, address and protocol. Accepts a
/// mapping or `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
pub(crate) fn split_port(port: &Value) -> ComposeResult<[Option<&str>; 4]> {
    if port.as_object().is_ok() {
        return Ok([
            text(port, "target")?,
            text(port, "published")?,
            text(port, "host_ip")?,
            text(port, "protocol")?,
        ]);
    }
    // The address can be a range, which has a slash too.
    let suffix = port.as_str()?.rsplit_once('/').filter(|(_, protocol)| !protocol.contains(':'));
    let (numbers, protocol) = suffix.unzip();
    let mut parts = numbers.unwrap_or(port.as_str()?).rsplitn(3, ':');
    Ok([parts.next(), parts.next(), parts.next(), protocol])
}

/// Determines whether a port is published on the whole cluster, on the instance's node, or only on
/// loopback. Returns `None` if it cannot be published on the requested address.
fn port_scope(
    port: &Value,
    address: Option<(&str, Cidr)>,
    is_on_host: bool,
    problems: &mut Problems,
) -> ComposeResult<Option<PortScope>> {
    let scope = match text(port, "mode")? {
        None | Some("ingress") => PortScope::Cluster,
        Some("host") if is_on_host => {
            problems.warn(required(port, "mode")?, "mode has no effect with network_mode: host");
            PortScope::Cluster
        }
        Some("host") => PortScope::Node,
        Some(_) => return Err(required(port, "mode")?.type_error("ingress or host").into()),
    };

    let Some((address, range)) = address else { return Ok(Some(scope)) };
    match address.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Ok(Some(scope)),
        Ok(ip) if ip.is_loopback() => {
            let is_localhost = ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
            let scope = if ip.is_ipv4() { PortScope::Loopback } else { PortScope::LoopbackIpv6 };
            Ok((is_localhost && !is_on_host).then_some(scope))
        }
        _ if range.is_ipv4() && scope == PortScope::Cluster && !is_on_host => {
            Ok(Some(PortScope::Range(range)))
        }
        _ => {
            let error =
                ComposeError::unsupported(port, "publishing this port on a specific address");
            Err(error
                .help("use an IPv4 address or range, without mode: host or network_mode: host"))
        }
    }
}

fn uses_host_network(definition: &Value) -> bool {
    let mode = definition.at("x-conduct.conf.network").or(definition.get("network_mode"));
    mode.is_some_and(|mode| mode.as_str().is_ok_and(|mode| mode == "host"))
}

/// Returns the service's `network_mode` if Docker has no service discovery in that mode.
pub(crate) fn mode_without_names(definition: &Value) -> Option<&str> {
    definition.get("network_mode")?.as_str().ok().filter(|mode| matches!(*mode, "bridge" | "none"))
}

/// Translates a service's `dns`, `dns_search` or `sysctls` key into the `networking` block.
pub(crate) fn read_setting(
    key: &str,
    value: &Value,
    definition: &Value,
    networking: &mut Networking,
) -> ComposeResult<()> {
    let is_set = if key == "sysctls" {
        for (name, value) in entries(Some(value)) {
            if !name.starts_with("net.") {
                let help = "it applies to the whole node; set it in /etc/sysctl.d on the nodes";
                return Err(
                    ComposeError::unsupported(value, &format!("the sysctl {name}")).help(help)
                );
            } else if value.is_null() {
                return Err(ComposeError::at(
                    value,
                    format_args!("the sysctl {name} needs a value"),
                ));
            }
            networking.sysctls.insert(name.to_owned(), parse_as(value)?);
        }
        !networking.sysctls.is_empty()
    } else {
        // 127.0.0.11 is the default server.
        for entry in items(Some(value))
            .iter()
            .filter(|entry| !matches!(entry.as_str(), Ok("" | "127.0.0.11")))
        {
            if key == "dns" {
                networking.dns.push(parse_as::<IpAddr>(entry)?.to_canonical());
            } else {
                networking.dns_search.push(entry.as_str()?.trim_end_matches('.').to_owned());
            }
        }
        key == "dns" && !networking.dns.is_empty()
    };

    if is_set && uses_host_network(definition) {
        // Keeps the rules for the finished spec from reporting this a second time.
        networking.dns.clear();
        networking.sysctls.clear();
        let error = ComposeError::unsupported(value, &format!("{key} with network_mode: host"));
        return Err(error.help("remove one of the two; host networking uses the node's settings"));
    }
    Ok(())
}

/// Writes the networks that a service joins to `networking.networks`, and copies their top-level
/// Compose definitions to `declarations`.
pub(crate) fn read_networks(
    service: &str,
    definition: &Value,
    document: &Value,
    networking: &mut Networking,
    declarations: &mut Value,
    problems: &mut Problems,
) {
    const DEFAULT: &str = Networking::DEFAULT_NETWORK;
    if let Some(mode) = mode_without_names(definition) {
        networking.networks.extend([match mode {
            "none" => (format!("none-{service}"), NetworkKind::Internal),
            _ => ("default-bridge".to_owned(), NetworkKind::Normal),
        }]);
        return;
    }

    let declared = |key: &str| document.get("networks").and_then(|networks| networks.get(key));
    let unnamed = spanned(definition, Value::null());
    let empty = mapping(definition, []);
    let mut used: Vec<(&str, &Value)> = entries(definition.get("networks")).collect();
    let is_implicit = used.is_empty() && entries(declared(DEFAULT)).next().is_none();
    if used.is_empty() {
        used.push((DEFAULT, &unnamed));
    }

    let mut kinds = SortedMap::new();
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
        if let Some(address) = field(usage, "ipv4_address").filter(|address| **address != "".into())
        {
            networking.addresses.extend(problems.ok_or_report(parse_as::<Ipv4Addr>(address)));
        }
        if key != DEFAULT && declared(key).is_none() {
            let message = format!("{key} is not declared in the top-level networks");
            problems.add(*ComposeError::at(usage, message).0);
            continue;
        }

        let network = declared(key).filter(|network| !network.is_null()).unwrap_or(&empty);
        if !is_implicit {
            declarations.set(&["networks", key], network.clone());
        }
        let read = read_declaration(key, network, problems);
        let Some((name, kind)) = problems.ok_or_report(read) else { continue };
        if let Ok(Some(explicit)) = text(network, "name")
            && kind != NetworkKind::External
            && !explicit.is_empty()
        {
            networking.network_names.insert(name.to_owned(), explicit.to_owned());
        }
        // Services on different networks may have the same hostname, so it counts as an alias.
        let hostname =
            field(definition, "hostname").and_then(|name| parse_as::<Hostname>(name).ok());
        let aliases = items(usage.get("aliases")).iter();
        let aliases =
            aliases.filter_map(|alias| problems.ok_or_report(parse_as::<Hostname>(alias)));
        networking.aliases.entry(name.to_owned()).or_default().extend(aliases.chain(hostname));

        if kinds.insert(name, kind).is_some_and(|other| other != kind) {
            let message = format!("{name} is both an external network and a project network");
            problems.add(*ComposeError::at(usage, message).help("rename the project network").0);
        }
    }

    if kinds != SortedMap::from([(DEFAULT, NetworkKind::Normal)]) {
        for (name, kind) in kinds {
            networking.networks.insert(name.to_owned(), kind);
        }
    }
}

/// Translates an entry of the Compose file's top-level `networks` section into a network name and
/// type.
fn read_declaration<'d>(
    key: &'d str,
    network: &'d Value,
    problems: &mut Problems,
) -> ComposeResult<(&'d str, NetworkKind)> {
    problems.check_keys(
        network,
        &["attachable", "driver", "external", "internal", "ipam", "labels", "name"],
        &["driver_opts", "enable_ipv4", "enable_ipv6"],
    );
    if let Some(ipam) = field(network, "ipam").filter(|ipam| entries(Some(ipam)).next().is_some()) {
        problems.warn(ipam, "ipam is ignored: containers connect from the cluster's address range");
    }
    if let Some(driver) =
        text(network, "driver")?.filter(|driver| !matches!(*driver, "bridge" | "overlay"))
    {
        let location = required(network, "driver")?;
        let error = ComposeError::unsupported(location, &format!("the driver {driver}"));
        return Err(error.help("remove the driver; for host networking, use network_mode: host"));
    }

    // Older Compose files use `external: {name: NAME}`.
    let legacy_form = field(network, "external").filter(|external| external.as_object().is_ok());
    let is_external = legacy_form.is_some() || flag(network, "external")? == Some(true);
    let (name, kind) = match (is_external, flag(network, "internal")? == Some(true)) {
        (false, false) => (key, NetworkKind::Normal),
        (false, true) => (key, NetworkKind::Internal),
        (true, false) => {
            (text(legacy_form.unwrap_or(network), "name")?.unwrap_or(key), NetworkKind::External)
        }
        (true, true) => {
            let error = ComposeError::at(network, "internal cannot be combined with external");
            return Err(
                error.help("an administrator sets this with conduct network create --internal")
            );
        }
    };

    check_network_name(name).map_err(|message| ComposeError::at(network, message))?;
    Ok((name, kind))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::spec::tests::image;
    use crate::{Project, Reader, Record, build_spec};

    /// Loads a Compose file. Returns the generated configuration and the recorded Compose
    /// definition of service `a`, plus all errors and warnings.
    fn read(text: &str) -> (Value, Value, Vec<String>) {
        let mut reader = Reader::default();
        let files = [reader.parse("test", text).unwrap()];
        let project = Project::read("p".to_owned(), &files, &[], &[], &mut reader).unwrap();

        let service = project.services.iter().find(|service| service.name == "a");
        let conf = service
            .map(|service| build_spec("p", service, &image("1", 80), &mut Default::default()));
        let record = service.map(|service| Record::new(service, Default::default()));
        let (warnings, errors, _) = reader.problems.into_lists();
        let problems = errors
            .iter()
            .chain(&warnings)
            .map(|diagnostic| diagnostic.message().to_owned())
            .collect();
        (
            json!(conf.map(|spec| conduct_bundle::spec::encode(&spec).parse::<Value>().unwrap())),
            json!(record),
            problems,
        )
    }

    fn conf(text: &str) -> Value {
        let (conf, _, problems) = read(text);
        assert_eq!(problems, [""; 0]);
        conf
    }

    #[test]
    fn differences_from_docker_are_reported() {
        for (keys, expected) in [
            ("environment: {A: 2020-01-31, B: '2020-01-31'}", "unquoted date"),
            ("volumes_from: ['b:ro']", "enforces this :ro"),
        ] {
            let (.., problems) =
                read(&format!("services: {{a: {{image: a, {keys}}}, b: {{image: a}}}}"));
            assert!(matches!(&problems[..], [only] if only.contains(expected)), "{problems:?}");
        }
        assert_eq!(
            conf("services: {a: {image: a, dns_search: .}}")["networking"]["dns_search"],
            json!([""])
        );
    }

    #[test]
    fn only_cluster_wide_tcp_ports_go_through_the_ingress() {
        let conf = conf(
            "services: {a: {image: a, expose: [9/udp, 1000-2000], ports: [':443:443', '53-54:53-54/udp',
            '127.0.0.1:81:80', '[::1]:81:80', '[::1]:82:80', {target: 25, published: 25, mode: host}]}}",
        );

        let expected = json!([
            {"transport": "Tcp", "published": 25, "target": 25, "scope": "Node"},
            {"transport": "Tcp", "published": 81, "target": 80, "scope": "Loopback"},
            {"transport": "Tcp", "published": 82, "target": 80, "scope": "LoopbackIpv6"},
            {"transport": "Udp", "published": 53, "target": 53, "scope": "Cluster"},
            {"transport": "Udp", "published": 54, "target": 54, "scope": "Cluster"},
        ]);
        assert_eq!(conf["networking"], json!({"ports": expected}));
        let endpoints = &conf["components"]["main"]["endpoints"];
        assert_eq!(
            endpoints["main-tcp-443"]["acls"],
            json!([{"http": [], "tcp": [443], "udp": []}])
        );
        assert_eq!(endpoints["main-tcp-25"]["acls"], json!([]));
    }

    #[test]
    fn a_range_with_one_target_publishes_every_port() {
        let (conf, _, problems) = read("services: {a: {image: a, ports: ['8400-8402:80']}}");
        let acls = &conf["components"]["main"]["endpoints"]["web"]["acls"];
        assert_eq!((&acls[0]["tcp"], problems.len()), (&json!([8400, 8401, 8402]), 1));
    }

    #[test]
    fn a_service_with_only_udp_ports_has_no_tcp_endpoint_to_wait_for() {
        let conf = conf("services: {a: {image: a, ports: ['53:53/udp']}}");
        assert_eq!(conf["components"]["main"]["endpoints"], Value::Null);
    }

    #[test]
    fn services_join_their_listed_networks_or_the_default_network() {
        let named = conf(
            "services: {a: {image: a, networks: [x, y, z], links: ['b:c']}, b: {image: b}}\n\
             networks: {x: , y: {internal: true, name: n}, z: {external: true, name: proxy}}",
        );
        let expected = json!({"x": "Normal", "y": "Internal", "proxy": "External"});
        assert_eq!(named["networking"]["networks"], expected);
        assert_eq!(named["hostnames"], json!(["a"]));
        assert_eq!(named["networking"]["links"], json!({"c": "b"}));
        assert_eq!(named["networking"]["network_names"], json!({"y": "n"}));

        let with = |network| {
            read(&format!("services: {{a: {{image: a}}}}\nnetworks: {{default: {network}}}"))
        };
        assert_eq!(with("{}").0["networking"], Value::Null);
        let internal = with("{internal: true}");
        assert_eq!(internal.0["networking"]["networks"], json!({"default": "Internal"}));
        assert_ne!(internal.1, with("{}").1);
    }

    #[test]
    fn dns_sysctls_and_host_gateways_are_passed_through() {
        let conf = conf(
            "services: {a: {image: a, dns: 1.1.1.1, dns_search: [example.com],
            sysctls: [net.core.somaxconn=9], extra_hosts: ['x:host-gateway', 'y:host-gateway']}}",
        );
        let expected = json!({
            "dns": ["1.1.1.1"], "dns_search": ["example.com"], "host_gateways": ["x", "y"],
            "sysctls": {"net.core.somaxconn": "9"},
        });
        assert_eq!(conf["networking"], expected);
    }

    #[test]
    fn invalid_networking_settings_are_reported() {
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
