//! Reads the block `networking`. A process of root writes its values to `/etc/hosts`, `resolv.conf`,
//! `/proc/sys` and the firewall, so no value may contain what would be syntax there.

use std::net::{IpAddr, Ipv4Addr};

use conduct_hocon::{Diagnostic, Entry, Object, Value};
use conduct_model::{NetworkKind, Networking, PortScope, PublishedPort, SortedMap, Transport};

use crate::conf::container::block;
use crate::conf::values::{Fields, Reader, Refusal, items, refusal};

const NETWORKING: &[&str] =
    &["addresses", "dns", "dns-search", "host-gateways", "networks", "ports", "sysctls"];
const PORT: &[&str] = &["protocol", "published", "scope", "target"];

const NETWORKS_MAX: usize = 32;
const NETWORK_NAME_BYTES_MAX: usize = 63;
const PORTS_MAX: usize = 1024;
/// The C library ignores further name servers.
const DNS_SERVERS_MAX: usize = 3;
/// For search domains, and for host gateways.
const HOST_NAMES_MAX: usize = 32;
const HOST_NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
const SYSCTLS_MAX: usize = 64;
/// For a name, and for a value.
const SYSCTL_BYTES_MAX: usize = 128;

/// The error says what a name may contain.
pub fn check_network_name(name: &str) -> Result<(), String> {
    let is_valid = name.len() <= NETWORK_NAME_BYTES_MAX && is_word(name, "_.-");
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "{name:?} cannot be the name of a network: use 1 to {NETWORK_NAME_BYTES_MAX} letters, \
             digits, _, . and -"
        )
    })
}

/// Wrong entries are reported and left out.
pub(crate) fn read(reader: &mut Reader<'_>, top: Fields<'_>) -> Networking {
    let Some(fields) = block(reader, top, "networking", NETWORKING) else {
        return Networking::default();
    };
    let host_names = |reader: &mut Reader<'_>, key| {
        list(reader, fields, key, HOST_NAMES_MAX, |reader, it| reader.kept(host_name(key, it)))
    };
    let mut published = Vec::new();
    let ports = list(reader, fields, "ports", PORTS_MAX, |reader, value| {
        let port = port(reader, value)?;
        let PublishedPort { transport, published: number, .. } = port;
        if published.contains(&(transport, number)) {
            reader.error(value.span(), format!("port {number}/{transport} is published twice"));
        }
        published.push((transport, number));
        Some(port)
    });
    Networking {
        networks: map(reader, fields, "networks", NETWORKS_MAX, network),
        ports,
        dns: list(reader, fields, "dns", DNS_SERVERS_MAX, |reader, it| reader.kept(dns_server(it))),
        dns_search: host_names(reader, "dns-search"),
        sysctls: map(reader, fields, "sysctls", SYSCTLS_MAX, sysctl),
        host_gateways: host_names(reader, "host-gateways").into_iter().collect(),
        addresses: list(reader, fields, "addresses", NETWORKS_MAX, |reader, it| {
            reader.kept(fixed_address(it))
        })
        .into_iter()
        .collect(),
    }
}

fn fixed_address(value: &Value) -> Result<Ipv4Addr, Refusal> {
    let address = value.as_str().ok().and_then(|it| it.parse::<Ipv4Addr>().ok());
    let is_plain = |it: &Ipv4Addr| {
        !(it.is_loopback() || it.is_link_local() || it.is_unspecified() || it.octets()[0] >= 224)
    };
    address.filter(is_plain).ok_or_else(|| refusal(value.not("an address such as 172.20.0.2")))
}

/// Reports the keys that cannot work for a bundle without a network of its own.
pub(crate) fn refuse_own_settings(reader: &mut Reader<'_>, top: Fields<'_>, reason: &str) {
    for key in ["addresses", "dns", "ports", "sysctls"] {
        let Some(value) = top.object.get("networking").and_then(|it| it.get(key)) else { continue };
        if value.as_list().is_ok_and(|it| !it.is_empty())
            || value.as_object().is_ok_and(|it| it.entries().any(|it| !it.value.is_null()))
        {
            let message = format!("networking.{key} needs a network of its own, but {reason}");
            reader.error(value.span(), message);
        }
    }
}

fn list<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
    items_max: usize,
    mut read: impl FnMut(&mut Reader<'_>, &Value) -> Option<T>,
) -> Vec<T> {
    let value = fields.object.get(key).filter(|value| !value.is_null());
    let all = value.and_then(|it| items(reader, key, it)).unwrap_or_default();
    if let Some(surplus) = all.get(items_max) {
        reader.error(surplus.span(), format!("{key} has at most {items_max} items"));
    }
    all.into_iter().take(items_max).filter_map(|it| read(reader, it)).collect()
}

fn map<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
    entries_max: usize,
    read: fn(Entry<'_>) -> Result<T, Refusal>,
) -> SortedMap<String, T> {
    let object = reader.optional(fields, key, |it| it.as_object().cloned().map_err(refusal));
    let entries = object.iter().flat_map(Object::entries).filter(|it| !it.value.is_null());
    let mut all = SortedMap::new();
    for entry in entries {
        if all.len() == entries_max {
            reader.error(entry.key_span, format!("{key} has at most {entries_max} entries"));
            break;
        }
        all.extend(reader.kept(read(entry)).map(|it| (entry.key.to_owned(), it)));
    }
    all
}

fn is_word(text: &str, signs: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

fn network(entry: Entry<'_>) -> Result<NetworkKind, Refusal> {
    check_network_name(entry.key).map_err(|it| Diagnostic::error(entry.key_span, it))?;
    match entry.value.as_str() {
        Ok("normal") => Ok(NetworkKind::Normal),
        Ok("internal") => Ok(NetworkKind::Internal),
        Ok("external") => Ok(NetworkKind::External),
        _ => Err(refusal(entry.value.not("normal, internal or external").named(entry.key))),
    }
}

fn port(reader: &mut Reader<'_>, value: &Value) -> Option<PublishedPort> {
    let fields = reader.fields("an item of ports", value, PORT)?;
    let number = |value: &Value| Ok(value.as_whole(1..=65_535).map_err(refusal)? as u16);
    let transport = reader.required(fields, "protocol", |value| match value.as_str() {
        Ok("tcp") => Ok(Transport::Tcp),
        Ok("udp") => Ok(Transport::Udp),
        _ => Err(refusal(value.not("tcp or udp"))),
    });
    let published = reader.required(fields, "published", number);
    let target = reader.optional(fields, "target", number);
    let scope = match fields.object.get("scope").filter(|it| !it.is_null()) {
        None => Some(PortScope::Cluster),
        Some(_) => reader.optional(fields, "scope", |value| match value.as_str() {
            Ok("cluster") => Ok(PortScope::Cluster),
            Ok("node") => Ok(PortScope::Node),
            Ok("loopback") => Ok(PortScope::Loopback),
            _ => Err(refusal(value.not("cluster, node or loopback"))),
        }),
    };
    let (transport, published, scope) = (transport?, published?, scope?);
    if (transport, scope) == (Transport::Tcp, PortScope::Cluster) {
        let message = "a TCP port for the whole cluster belongs into the acls of an endpoint";
        let help = format!(
            "write acls = [{{ tcp {{ requests = [{published}] }} }}] there, or add scope = node or \
             scope = loopback here"
        );
        reader.report(Diagnostic::error(value.span(), message).help(help));
        return None;
    }
    Some(PublishedPort { transport, published, target: target.unwrap_or(published), scope })
}

/// The node asks the server for the instance. A local address would lead to the node's own programs,
/// or to the metadata service of a cloud.
fn dns_server(value: &Value) -> Result<IpAddr, Refusal> {
    let wrong = |expected: &str| refusal(value.not(expected).named("a name server"));
    let address = value.as_str().ok().and_then(|it| it.parse::<IpAddr>().ok());
    let address = address.ok_or_else(|| wrong("an IP address"))?.to_canonical();
    let is_of_link = match address {
        IpAddr::V4(it) => it.is_link_local() || it.is_broadcast(),
        IpAddr::V6(it) => it.is_unicast_link_local(),
    };
    if is_of_link || address.is_loopback() || address.is_unspecified() || address.is_multicast() {
        return Err(wrong("the address of one machine, neither loopback nor link-local"));
    }
    Ok(address)
}

fn host_name(key: &str, value: &Value) -> Result<String, Refusal> {
    let is_label = |it: &str| {
        it.len() <= LABEL_BYTES_MAX && is_word(it, "_-") && it.trim_matches('-').len() == it.len()
    };
    let name = value.as_str().ok().map(|it| it.strip_suffix('.').unwrap_or(it));
    let name = name.filter(|it| it.len() <= HOST_NAME_BYTES_MAX && it.split('.').all(is_label));
    let wrong = || value.not("a host name such as example.com").named(&format!("an item of {key}"));
    name.map(str::to_owned).ok_or_else(|| refusal(wrong()))
}

fn sysctl(entry: Entry<'_>) -> Result<String, Refusal> {
    let Entry { key, value, .. } = entry;
    let parts = key.strip_prefix("net.").filter(|_| key.len() <= SYSCTL_BYTES_MAX);
    if !parts.is_some_and(|it| it.split('.').all(|part| is_word(part, "_-"))) {
        let message = format!("{key:?} is not the name of a sysctl of the network");
        let help = "write a name that begins with net., in quotes: \"net.core.somaxconn\" = 1024";
        return Err(Box::new(Diagnostic::error(entry.key_span, message).help(help)));
    }
    let is_line = |it: &&str| {
        (1..=SYSCTL_BYTES_MAX).contains(&it.len()) && it.bytes().all(|it| matches!(it, b' '..=b'~'))
    };
    let wanted = format!("one line of 1 to {SYSCTL_BYTES_MAX} printable ASCII characters");
    let line = value.as_str().ok().filter(is_line);
    line.map(str::to_owned).ok_or_else(|| refusal(value.not(wanted).named(key)))
}
