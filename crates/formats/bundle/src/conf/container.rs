//! Reads the blocks `container`, `environment` and `health` of a component.

use std::error::Error;
use std::num::NonZeroU16;
use std::str::FromStr;

use conduct_hocon::{Diagnostic, Value};
use conduct_model::{
    BindProtocol, Capability, Component, ComponentName, Container, Descriptor, Device,
    FileSystemType, HealthChecks, Hook, HostMount, LimitPair, Mount, Network, OnChange, Probe,
    ProbeTest, RemoteMount, SecretUse, SortedMap, SortedSet, Span,
};

use crate::conf::values::{
    ConfKind, Fields, Reader, Refusal, bytes, count, duration, items, list, name, refusal, text,
};

const CONTAINER: &[&str] = &[
    "cap-add",
    "cap-drop",
    "command",
    "devices",
    "entrypoint",
    "extra-hosts",
    "group-add",
    "host-namespaces",
    "hostname",
    "init",
    "mounts",
    "pids-limit",
    "post-start",
    "pre-stop",
    "privileged",
    "read-only",
    "shm-size",
    "sysctls",
    "ulimits",
    "unconfined",
    "user",
    "working-dir",
];
const MOUNT: &[&str] = &[
    "exclusive",
    "must-exist",
    "no-copy",
    "options",
    "propagation",
    "read-only",
    "size",
    "source",
    "subpath",
    "type",
];
const HOOK: &[&str] = &["command", "environment", "user", "working-dir"];
const PROBE: &[&str] =
    &["command", "interval", "path", "port", "retries", "service", "status", "timeout", "type"];

const PROBE_SPAN_MAX: Span = Span::secs(24 * 3600);
const RETRIES_MAX: u32 = 10_000;

/// The most that Linux allows.
const PIDS_MAX: u32 = 1 << 22;
/// With more processes, one container could use up those of a small node.
const UNPRIVILEGED_PIDS_MAX: u32 = 4096;

/// The settings of the kernel that a container has for itself, besides those of its network.
const IPC_SYSCTLS: &[&str] = &[
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

pub fn is_ipc_sysctl(name: &str) -> bool {
    let is_word = |it: &str| it.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    IPC_SYSCTLS.contains(&name) || name.strip_prefix("fs.mqueue.").is_some_and(is_word)
}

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

/// Whether a mount only reads the node's time zone, which every container may do.
pub fn is_time_zone_mount(mount: &HostMount) -> bool {
    mount.read_only && matches!(mount.path.as_str(), "/etc/localtime" | "/etc/timezone")
}

/// The bind mounts of a bundle that count as host access.
pub fn bind_mounts(bundle: &Descriptor) -> impl Iterator<Item = &HostMount> {
    let containers = bundle.components.values().map(|component| &component.container);
    containers.flat_map(|container| container.mounts.values()).filter_map(|mount| match mount {
        Mount::Host(mount) if !is_time_zone_mount(mount) => Some(mount),
        _ => None,
    })
}

/// Names a setting that requires the admin role, if there is one. That is everything beyond Docker's
/// defaults except for plain [`bind_mounts`], which a scope can grant.
pub fn extra_privilege(container: &Container) -> Option<String> {
    if container.privileged {
        return Some("privileged".to_owned());
    }
    let mounted = container.mounts.values().find_map(|mount| match mount {
        Mount::Host(HostMount { path, propagation: Some(_), .. }) => {
            Some(format!("mount propagation for {path}"))
        }
        // The server trusts the address of the node, and the kernel trusts the server.
        Mount::Remote(it) => Some(format!("the {} mount {}", it.file_system, it.source)),
        _ => None,
    });
    let device = container.devices.first().map(|device| match device {
        Device::Path { source, .. } => format!("the device {source}"),
        Device::Named(name) => format!("the device {name}"),
    });
    let added = capabilities(container).into_iter().find(|it| !DEFAULT_CAPABILITIES.contains(it));
    let shared = container.host_namespaces.first().map(|it| it.as_str());
    let unconfined = container.unconfined.first().map(|it| it.as_str());
    let pids = container.pids_limit.filter(|it| it.get() > UNPRIVILEGED_PIDS_MAX);
    mounted
        .or(device)
        .or(added.map(|name| format!("the capability {name}")))
        .or(shared.map(|name| format!("the {name} namespace of the node")))
        .or(unconfined.map(|name| format!("unconfined {name}")))
        .or(pids.map(|_| format!("more than {UNPRIVILEGED_PIDS_MAX} processes")))
}

/// Whether root in a container has to be root of the node, as under Docker. The kernel gives the users
/// of a user namespace no say over the node's devices, processes, mounts, clock and network, and cannot
/// map them for the files of a server. Each reason
/// here is also an [`extra_privilege`], so that a team cannot write one that an administrator later loads.
pub fn needs_node_users(bundle: &Descriptor, component: &Component, is_trusted: bool) -> bool {
    const OVER_NODE: &[&str] =
        &["BPF", "PERFMON", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "SYS_TIME"];
    let (container, capabilities) = (&component.container, capabilities(&component.container));
    let has_added = capabilities.iter().any(|it| !DEFAULT_CAPABILITIES.contains(it));
    let rules_network = !wants_own_network(bundle) && has_added;
    is_trusted
        && (rules_network
            || !container.devices.is_empty()
            || container.mounts.values().any(|it| matches!(it, Mount::Remote(_)))
            || !container.host_namespaces.is_empty()
            || capabilities.iter().any(|it| OVER_NODE.contains(it)))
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
        if let Mount::Volume { name, .. } = mount
            && !component.volumes.contains_key(name)
        {
            let message = format!("the volume {name} at {target} is not in volumes");
            reader.error(place("container"), message);
        }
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
    let probes = component.health.iter();
    let mut probes =
        probes.flat_map(|it| [&it.start, &it.liveness].into_iter().chain(it.names.values()));
    if probes.any(lacks_port)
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
    let sysctls: SortedMap<String, String> =
        map(reader, fields, "sysctls", |reader, value| reader.kept(literal(value)));
    for name in sysctls.keys().filter(|name| !is_ipc_sysctl(name)) {
        let message = format!("{name} is no sysctl for shared memory, semaphores or messages");
        reader.error(fields.span, message);
    }
    Container {
        cap_add: choices(reader, fields, "cap-add"),
        cap_drop: choices(reader, fields, "cap-drop"),
        host_namespaces: choices(reader, fields, "host-namespaces"),
        unconfined: choices(reader, fields, "unconfined"),
        group_add: reader.optional(fields, "group-add", literals).unwrap_or_default(),
        devices: each(reader, fields, "devices", |reader, value| reader.kept(device(value))),
        pids_limit: reader.optional(fields, "pids-limit", |value| count(PIDS_MAX, value)),
        sysctls,
        post_start: each(reader, fields, "post-start", hook),
        pre_stop: each(reader, fields, "pre-stop", hook),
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

fn choices<T: FromStr<Err: Error> + Ord>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
) -> SortedSet<T> {
    reader.optional(fields, key, |value| list(key, value)).into_iter().flatten().collect()
}

fn each<T>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
    read: fn(&mut Reader<'_>, &Value) -> Option<T>,
) -> Vec<T> {
    let value = fields.object.get(key).filter(|value| !value.is_null());
    let all = value.and_then(|it| items(reader, key, it)).unwrap_or_default();
    all.into_iter().filter_map(|it| read(reader, it)).collect()
}

/// `SOURCE[:TARGET][:ACCESS]`, or `VENDOR/CLASS=NAME`.
fn device(value: &Value) -> Result<Device, Refusal> {
    let text = literal(value)?;
    let wrong = || refusal(value.not("a device such as /dev/dri or nvidia.com/gpu=all"));
    if !text.starts_with('/') {
        let is_name = text.split_once('=').is_some_and(|(kind, _)| kind.contains('/'));
        return is_name.then_some(Device::Named(text)).ok_or_else(wrong);
    }
    let mut parts: Vec<&str> = text.split(':').collect();
    let is_access = |it: &mut &str| !it.is_empty() && it.chars().all(|c| "rwm".contains(c));
    let access = parts.pop_if(is_access).unwrap_or("rwm").to_owned();
    let ([source] | [source, _]) = parts[..] else { return Err(wrong()) };
    let path = |text: &str| text.parse().map_err(|_| wrong());
    Ok(Device::Path { source: path(source)?, target: path(parts[parts.len() - 1])?, access })
}

fn hook(reader: &mut Reader<'_>, value: &Value) -> Option<Hook> {
    let fields = reader.fields("a hook", value, HOOK)?;
    Some(Hook {
        user: reader.optional(fields, "user", literal),
        working_dir: reader.optional(fields, "working-dir", absolute_path),
        environment: environment(reader, fields),
        command: reader.required(fields, "command", program)?,
    })
}

fn program(value: &Value) -> Result<Vec<String>, Refusal> {
    let words = Some(literals(value)?).filter(|words| !words.is_empty());
    words.ok_or_else(|| refusal(value.not("a program and its arguments")))
}

/// Names such as `discovery.type` are common in images, although no shell can set them.
pub(crate) fn environment(
    reader: &mut Reader<'_>,
    component: Fields<'_>,
) -> SortedMap<String, String> {
    let all: SortedMap<String, String> =
        map(reader, component, "environment", |reader, value| reader.kept(literal(value)));
    for name in all.keys().filter(|name| name.is_empty() || name.contains(['=', '\0'])) {
        reader.error(component.span, format!("{name:?} cannot be the name of a variable"));
    }
    all
}

pub(crate) fn health(reader: &mut Reader<'_>, component: Fields<'_>) -> Option<HealthChecks> {
    let fields = block(reader, component, "health", &["liveness", "names", "start"])?;
    let mut named = |key| block(reader, fields, key, PROBE).and_then(|it| probe(reader, it));
    Some(HealthChecks {
        start: named("start").unwrap_or_default(),
        liveness: named("liveness").unwrap_or_default(),
        names: map(reader, fields, "names", |reader, value| {
            let fields = reader.fields("the check of a name", value, PROBE)?;
            let probe = probe(reader, fields)?;
            if matches!(probe.test, ProbeTest::Auto | ProbeTest::None) {
                reader.error(value.span(), "a name needs a check: tcp, http, grpc or command");
            }
            Some(probe)
        }),
    })
}

fn probe(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<Probe> {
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
        Some("command") => ProbeTest::Command(reader.required(fields, "command", program)?),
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
        "host" => Mount::Host(HostMount {
            read_only,
            propagation: reader.optional(fields, "propagation", text),
            must_exist: flag(reader, fields, "must-exist"),
            path: reader.required(fields, "source", |value| {
                let path = Some(absolute_path(value)?);
                let path = path.filter(|it| it.split('/').all(|part| part != ".."));
                path.ok_or_else(|| refusal(value.not("a path without ..")))
            })?,
        }),
        "volume" => Mount::Volume {
            subpath: reader.optional(fields, "subpath", inner_path),
            read_only,
            no_copy: flag(reader, fields, "no-copy"),
            name: reader.required(fields, "source", text)?,
        },
        "private" => Mount::Private,
        kind @ ("cifs" | "nfs" | "nfs4") => Mount::Remote(RemoteMount {
            file_system: kind.to_owned(),
            is_exclusive: flag(reader, fields, "exclusive"),
            options: reader.optional(fields, "options", literal).unwrap_or_default(),
            subpath: reader.optional(fields, "subpath", inner_path),
            read_only,
            source: reader.required(fields, "source", |value| {
                let (sign, example) = match kind {
                    "cifs" => ("//", "a share such as //nas.example/files"),
                    _ => (":/", "an export such as :/files or nas.example:/files"),
                };
                let source = Some(literal(value)?).filter(|it| it.contains(sign));
                source.ok_or_else(|| refusal(value.not(example)))
            })?,
        }),
        _ => {
            let known = "tmpfs, configuration, secret, host, volume, private, nfs or cifs";
            return unknown_type(reader, fields, known);
        }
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
) -> SortedMap<K, V> {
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
    path.ok_or_else(|| refusal(value.not("a path inside its source, such as conf/app.ini")))
}
