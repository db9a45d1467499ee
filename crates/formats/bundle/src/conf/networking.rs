//! Parses the `networking` block of `bundle.conf`.

use std::net::IpAddr;

use conduct_hocon::Value;
use conduct_model::{NetworkKind, Networking, PortScope, PublishedPort, Transport};

use crate::conf::container::{read_block, read_each, read_map, read_set};
use crate::conf::values::{Fields, Reader, ValueError, text, value_error};

const NETWORKING_KEYS: &[&str] =
    &["addresses", "dns", "dns-search", "host-gateways", "networks", "ports", "sysctls"];
const PORT_KEYS: &[&str] = &["protocol", "published", "scope", "target"];

/// Reads the `networking` block. Invalid entries are reported and skipped.
pub(crate) fn read(reader: &mut Reader<'_>, top: Fields<'_>) -> Networking {
    let Some(fields) = read_block(reader, top, "networking", NETWORKING_KEYS) else {
        return Networking::default();
    };

    Networking {
        networks: read_map(reader, fields, "networks", |reader, value| {
            reader.ok_or_report(parse_network(value))
        }),
        ports: read_each(reader, fields, "ports", read_port),
        dns: read_each(reader, fields, "dns", |reader, value| {
            reader.ok_or_report(text::<IpAddr>(value)).map(|address| address.to_canonical())
        }),
        dns_search: read_each(reader, fields, "dns-search", read_host_name),
        sysctls: read_map(reader, fields, "sysctls", |reader, value| {
            let help = "write the name in quotes: \"net.core.somaxconn\" = 1024";
            reader.ok_or_report(text(value).map_err(|error| Box::new(error.help(help))))
        }),
        host_gateways: read_each(reader, fields, "host-gateways", read_host_name)
            .into_iter()
            .collect(),
        addresses: read_set(reader, fields, "addresses"),
        ..Networking::default()
    }
}

fn read_host_name(reader: &mut Reader<'_>, value: &Value) -> Option<String> {
    let name: String = reader.ok_or_report(text(value))?;
    Some(name.strip_suffix('.').unwrap_or(&name).to_owned())
}

fn parse_network(value: &Value) -> Result<NetworkKind, ValueError> {
    match value.as_str() {
        Ok("normal") => Ok(NetworkKind::Normal),
        Ok("internal") => Ok(NetworkKind::Internal),
        Ok("external") => Ok(NetworkKind::External),
        _ => Err(value_error(value.type_error("normal, internal or external"))),
    }
}

fn read_port(reader: &mut Reader<'_>, value: &Value) -> Option<PublishedPort> {
    let fields = reader.fields("an item of ports", value, PORT_KEYS)?;
    let number = |value: &Value| Ok(value.as_i64_in(1..=65_535).map_err(value_error)? as u16);
    let transport = reader.required(fields, "protocol", |value| match value.as_str() {
        Ok("tcp") => Ok(Transport::Tcp),
        Ok("udp") => Ok(Transport::Udp),
        _ => Err(value_error(value.type_error("tcp or udp"))),
    });
    let published = reader.required(fields, "published", number);
    let target = reader.optional(fields, "target", number);
    let scope = match fields.object.get("scope").filter(|value| !value.is_null()) {
        None => Some(PortScope::Cluster),
        Some(_) => reader.optional(fields, "scope", |value| match value.as_str() {
            Ok("cluster") => Ok(PortScope::Cluster),
            Ok("node") => Ok(PortScope::Node),
            Ok("loopback") => Ok(PortScope::Loopback),
            _ => Err(value_error(value.type_error("cluster, node or loopback"))),
        }),
    };

    let transport = transport?;
    let published = published?;
    let scope = scope?;
    Some(PublishedPort { transport, published, target: target.unwrap_or(published), scope })
}
