//! Reads the blocks `container`, `environment` and `health` of a component.

use std::collections::BTreeMap;
use std::error::Error;
use std::num::NonZeroU16;
use std::str::FromStr;

use conduct_hocon::{Diagnostic, Value};
use conduct_model::{
    BindProtocol, Capability, Component, ComponentName, Container, Descriptor, FileSystemType,
    HealthChecks, LimitPair, Mount, Network, OnChange, Probe, ProbeTest, SecretUse, Span,
};

use crate::conf::values::{
    ConfKind, Fields, Reader, Refusal, bytes, count, duration, list, name, refusal, text,
};

const CONTAINER: &[&str] = &[
    "cap-add",
    "cap-drop",
    "command",
    "entrypoint",
    "extra-hosts",
    "hostname",
    "init",
    "mounts",
    "privileged",
    "read-only",
    "shm-size",
    "ulimits",
    "user",
    "working-dir",
];
const MOUNT: &[&str] = &["read-only", "size", "source", "type"];
const PROBE: &[&str] =
    &["command", "interval", "path", "port", "retries", "service", "status", "timeout", "type"];

const PROBE_SPAN_MAX: Span = Span::secs(24 * 3600);
const RETRIES_MAX: u32 = 10_000;

/// What Docker gives to a container.
const DEFAULT_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The capabilities that a container gets. As in Docker, `ALL` is applied before single names.
pub fn capabilities(container: &Container) -> Vec<&'static str> {
    let adds = |name: &str| container.cap_add.iter().any(|it| it.as_str() == name);
    let drops = |name: &str| container.cap_drop.iter().any(|it| it.as_str() == name);
    let has = |name: &&str| {
        let is_in_base = adds("ALL") || (!drops("ALL") && DEFAULT_CAPABILITIES.contains(name));
        container.privileged || adds(name) || (is_in_base && !drops(name))
    };
    Capability::WORDS.iter().copied().filter(|name| *name != "ALL").filter(has).collect()
}

/// No program works with less, so an instance that asks for less gets this limit.
pub const MEMORY_LIMIT_BYTES_MIN: u64 = 32 << 20;

/// Whether instances get a network of their own from their node. Docker makes that of its containers.
pub fn wants_own_network(bundle: &Descriptor) -> bool {
    let has = |kind| bundle.main_components().any(|(_, it)| it.file_system_type == kind);
    bundle.network.map_or(!has(FileSystemType::Universal), |it| it == Network::Own)
        && !has(FileSystemType::Docker)
}

/// Names a setting that gives a container more than Docker's defaults, if there is one.
pub fn extra_privilege(container: &Container) -> Option<String> {
    if container.privileged {
        return Some("privileged".to_owned());
    }
    let added = capabilities(container).into_iter().find(|it| !DEFAULT_CAPABILITIES.contains(it));
    let mounted = container.mounts.values().find_map(|mount| match mount {
        Mount::Host { path, .. } => Some(format!("the host mount {path}")),
        _ => None,
    });
    mounted.or(added.map(|name| format!("the capability {name}")))
}

/// Reports mounts and checks that need a secret or an endpoint which the bundle does not have.
pub(crate) fn check_references(
    reader: &mut Reader<'_>,
    top: Fields<'_>,
    name: &ComponentName,
    component: &Component,
    secrets: &[SecretUse],
) {
    if reader.rules.kind != ConfKind::Bundle {
        return;
    }
    let value = top.object.get("components").and_then(|all| all.get(name.as_str()));
    let place = |key| value.and_then(|it| it.get(key)).map_or(top.span, Value::span);
    for (target, mount) in &component.container.mounts {
        let Mount::Secret(wanted) = mount else { continue };
        let problem = match secrets.iter().find(|secret| secret.id.name == *wanted) {
            None => "is not in secrets",
            // The kernel mounts the file, not its name.
            Some(secret) if secret.on_change != OnChange::Restart => "needs on-change = restart",
            Some(_) => continue,
        };
        reader.error(place("container"), format!("the secret {wanted} at {target} {problem}"));
    }
    let lacks_port = |probe: &Probe| {
        use ProbeTest::{Grpc, Http, Tcp};
        matches!(probe.test, Tcp { port: None } | Http { port: None, .. } | Grpc { port: None, .. })
    };
    if component.health.as_ref().is_some_and(|it| lacks_port(&it.start) || lacks_port(&it.liveness))
        && component.endpoints.values().all(|it| it.bind_protocol == BindProtocol::Udp)
    {
        reader
            .error(place("health"), format!("the check needs a port: {name} has no TCP endpoint"));
    }
}

pub(crate) fn container(reader: &mut Reader<'_>, component: Fields<'_>) -> Container {
    let Some(fields) = block(reader, component, "container", CONTAINER) else {
        return Container::default();
    };
    let mut capabilities = |key| {
        reader.optional(fields, key, |value| list(key, value)).into_iter().flatten().collect()
    };
    Container {
        cap_add: capabilities("cap-add"),
        cap_drop: capabilities("cap-drop"),
        entrypoint: reader.optional(fields, "entrypoint", literals),
        command: reader.optional(fields, "command", literals),
        user: reader.optional(fields, "user", literal),
        working_dir: reader.optional(fields, "working-dir", absolute_path),
        hostname: reader.optional(fields, "hostname", text),
        read_only: flag(reader, fields, "read-only"),
        init: flag(reader, fields, "init"),
        privileged: flag(reader, fields, "privileged"),
        shm_bytes: reader.optional(fields, "shm-size", bytes),
        ulimits: map(reader, fields, "ulimits", limit_pair),
        mounts: map(reader, fields, "mounts", mount),
        extra_hosts: map(reader, fields, "extra-hosts", |reader, value| reader.kept(text(value))),
    }
}

/// Names such as `discovery.type` are common in images, although no shell can set them.
pub(crate) fn environment(
    reader: &mut Reader<'_>,
    component: Fields<'_>,
) -> BTreeMap<String, String> {
    let all: BTreeMap<String, String> =
        map(reader, component, "environment", |reader, value| reader.kept(literal(value)));
    for name in all.keys().filter(|name| name.is_empty() || name.contains(['=', '\0'])) {
        reader.error(component.span, format!("{name:?} cannot be the name of a variable"));
    }
    all
}

pub(crate) fn health(reader: &mut Reader<'_>, component: Fields<'_>) -> Option<HealthChecks> {
    let fields = block(reader, component, "health", &["liveness", "start"])?;
    Some(HealthChecks {
        start: probe(reader, fields, "start").unwrap_or_default(),
        liveness: probe(reader, fields, "liveness").unwrap_or_default(),
    })
}

fn probe(reader: &mut Reader<'_>, health: Fields<'_>, key: &str) -> Option<Probe> {
    let fields = block(reader, health, key, PROBE)?;
    let span = |value: &Value| duration(Span::millis(10), PROBE_SPAN_MAX, value);
    let port: Option<NonZeroU16> = reader.optional(fields, "port", |value| {
        text(value).map_err(|_| refusal(value.not("a port from 1 to 65535")))
    });
    if ["command", "path", "port", "service", "status"]
        .iter()
        .any(|it| fields.object.get(it).is_some())
    {
        reader.demand(fields, "type");
    }
    let test = match reader.optional(fields, "type", literal).as_deref() {
        None | Some("auto") => ProbeTest::Auto,
        Some("none") => ProbeTest::None,
        Some("tcp") => ProbeTest::Tcp { port },
        Some("http") => ProbeTest::Http {
            port,
            path: reader.optional(fields, "path", absolute_path).unwrap_or_else(|| "/".to_owned()),
            statuses: reader
                .optional(fields, "status", |it| list("status", it))
                .unwrap_or_default(),
        },
        Some("grpc") => ProbeTest::Grpc {
            port,
            service: reader.optional(fields, "service", literal).unwrap_or_default(),
        },
        Some("command") => ProbeTest::Command(reader.required(fields, "command", |value| {
            let words = Some(literals(value)?).filter(|words| !words.is_empty());
            words.ok_or_else(|| refusal(value.not("a program and its arguments")))
        })?),
        Some(_) => return unknown_type(reader, fields, "auto, none, tcp, http, grpc or command"),
    };
    Some(Probe {
        test,
        interval: reader.optional(fields, "interval", span),
        timeout: reader.optional(fields, "timeout", span),
        retries: reader.optional(fields, "retries", |value| count(RETRIES_MAX, value)),
    })
}

fn mount(reader: &mut Reader<'_>, value: &Value) -> Option<Mount> {
    let fields = reader.fields("a mount", value, MOUNT)?;
    let read_only = flag(reader, fields, "read-only");
    Some(match reader.required(fields, "type", literal)?.as_str() {
        "tmpfs" => Mount::Tmpfs { bytes: reader.optional(fields, "size", bytes) },
        "configuration" => {
            Mount::Configuration { path: reader.required(fields, "source", inner_path)?, read_only }
        }
        "secret" => Mount::Secret(reader.required(fields, "source", text)?),
        "host" => Mount::Host { path: reader.required(fields, "source", text)?, read_only },
        _ => return unknown_type(reader, fields, "tmpfs, configuration, secret or host"),
    })
}

fn unknown_type<T>(reader: &mut Reader<'_>, fields: Fields<'_>, known: &str) -> Option<T> {
    reader.optional(fields, "type", |value| Err(refusal(value.not(known.to_owned()))))
}

/// One number for both limits, or `{ soft = …, hard = … }`. -1 is unlimited.
fn limit_pair(reader: &mut Reader<'_>, value: &Value) -> Option<LimitPair> {
    let limit = |value: &Value| {
        let number = value.as_whole(-1..=i64::MAX).map_err(refusal)?;
        Ok(u64::try_from(number).unwrap_or(u64::MAX))
    };
    if value.as_object().is_err() {
        return reader.kept(limit(value)).map(|both| LimitPair { soft: both, hard: both });
    }
    let fields = reader.fields("a limit", value, &["hard", "soft"])?;
    let (soft, hard) =
        (reader.required(fields, "soft", limit), reader.required(fields, "hard", limit));
    if soft? > hard? {
        reader.error(value.span(), "the soft limit is above the hard limit");
    }
    Some(LimitPair { soft: soft?, hard: hard? })
}

pub(crate) fn block<'v>(
    reader: &mut Reader<'_>,
    parent: Fields<'v>,
    key: &str,
    known: &[&str],
) -> Option<Fields<'v>> {
    reader.fields(key, parent.object.get(key).filter(|value| !value.is_null())?, known)
}

/// Reads an object whose keys are names. Wrong entries are reported and left out.
pub(crate) fn map<K: FromStr<Err: Error> + Ord, V>(
    reader: &mut Reader<'_>,
    parent: Fields<'_>,
    key: &str,
    read: impl Fn(&mut Reader<'_>, &Value) -> Option<V>,
) -> BTreeMap<K, V> {
    let value = parent.object.get(key).filter(|value| !value.is_null());
    let object =
        value.and_then(|it| reader.kept(it.as_object().map_err(|error| refusal(error.named(key)))));
    let entries = object.iter().flat_map(|it| it.entries()).filter(|it| !it.value.is_null());
    entries.filter_map(|entry| name(reader, entry).zip(read(reader, entry.value))).collect()
}

pub(crate) fn flag(reader: &mut Reader<'_>, fields: Fields<'_>, key: &str) -> bool {
    reader.optional(fields, key, |value| value.as_bool().map_err(refusal)).unwrap_or(false)
}

/// Any text that a program can get as an argument.
fn literal(value: &Value) -> Result<String, Refusal> {
    let text = value.as_str().map_err(refusal)?;
    if text.contains('\0') {
        return Err(Box::new(Diagnostic::error(value.span(), "a text cannot hold a zero byte")));
    }
    Ok(text.to_owned())
}

pub(crate) fn literals(value: &Value) -> Result<Vec<String>, Refusal> {
    value.as_list().map_err(refusal)?.into_iter().map(literal).collect()
}

fn absolute_path(value: &Value) -> Result<String, Refusal> {
    let is_absolute = |path: &String| path.starts_with('/') && !path.contains(char::is_control);
    let path = Some(literal(value)?).filter(is_absolute);
    path.ok_or_else(|| refusal(value.not("a path that begins with /")))
}

fn inner_path(value: &Value) -> Result<String, Refusal> {
    let is_inner = |path: &String| path.split('/').all(|part| !matches!(part, "" | "." | ".."));
    let path = Some(literal(value)?).filter(is_inner);
    path.ok_or_else(|| refusal(value.not("a path inside the configuration, such as conf/app.ini")))
}
