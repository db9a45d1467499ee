//! Reads the top level of a `bundle.conf`, and its components.

use std::error::Error;
use std::str::FromStr;

use conduct_hocon::{Diagnostic, Entry, Source, Value};
use conduct_model::{
    BundleName, Check, CompatibilityVersion, Component, ComponentName, Container, Descriptor,
    EndpointName, EnvName, FileSystemType, HealthChecks, Liveness, Network, OnChange, OnQuarantine,
    ReloadSignal, Resources, Restart, Role, SecretId, SecretName, SecretUse, SortedMap, SortedSet,
    Span as Duration, Spread, StopSignal, System, SystemName, Tag, Target, VolumeAccess, Word,
};

use crate::conf::endpoints::{self, Names};
use crate::conf::values::{
    COMPONENT, ConfKind, Fields, LIVENESS, Reader, Reading, Rules, SECRET_KEYS, TOP, annotations,
    bytes, choice, count, cpu_millis, duration, list, name, prose, refusal, text, words, wrong,
};
use crate::conf::{container, docker, networking, volumes};

const STOP_GRACE_MAX: Duration = Duration::secs(3600);
/// A program with volumes is often a database, which needs time to write its data.
const STOP_GRACE_WITH_VOLUMES: Duration = Duration::secs(60);
const START_TIMEOUT_MAX: Duration = Duration::secs(24 * 3600);
const PER_NODE_MAX: u32 = 1000;
/// Each component gets a copy of the variables of the top level. This limits all copies together.
const SHARED_VARIABLE_BYTES_MAX: usize = 1 << 20;
const SECRETS_MAX: usize = 64;
/// For constraints and for host names, which all nodes keep in memory.
const LIST_ITEMS_MAX: usize = 32;

pub(crate) fn read(value: &Value, rules: Rules, overlay: Option<&Source>) -> Reading {
    let mut reader = Reader::new(rules, overlay);
    let fields = reader.fields("bundle.conf", value, TOP);
    let descriptor = fields.and_then(|fields| descriptor(&mut reader, fields));
    reader.finish(descriptor.filter(|_| rules.kind == ConfKind::Bundle))
}

/// Reads all fields before it fails, to report all mistakes.
fn descriptor(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<Descriptor> {
    let version = reader.required(fields, "version", text);
    let name = reader.required::<BundleName>(fields, "name", text);
    let compatibility_version =
        reader.required::<CompatibilityVersion>(fields, "compatibility-version", text);
    let system = system(reader, fields);
    let resources = resources(reader, fields);
    let roles = reader.required(fields, "roles", |value| list::<Role>("roles", value));
    let tags = reader.optional(fields, "tags", |value| list::<Tag>("tags", value));
    let annotations = reader.optional(fields, "annotations", annotations);
    let components = read_components(reader, fields);
    let policy = policy(reader, fields);
    let remote_volumes = volumes::read_remote(reader, fields);
    let secrets = secrets(reader, fields, system.as_ref());
    let restart = reader.optional(fields, "restart", |it| choice("restart", Restart::WORDS, it));
    let network = reader.optional(fields, "network", |it| choice("network", Network::WORDS, it));
    let networking = networking::read(reader, fields);
    if network == Some(Network::Host) {
        networking::refuse_own_settings(reader, fields, "network is host");
    }
    let constraints = short_list(reader, fields, "constraints");
    let spread = spread(reader, fields);
    let hostnames = short_list(reader, fields, "hostnames");
    let cpu_limit_millis = reader.optional(fields, "cpu-limit", |value| {
        let limit = Some(cpu_millis(value)?).filter(|millis| *millis >= 10);
        limit.ok_or_else(|| refusal(value.not("at least 0.01")))
    });
    let memory_limit_bytes = reader.optional(fields, "memory-limit", |value| {
        let reserved = resources.map_or(0, |it| it.memory_bytes);
        let limit = Some(bytes(value)?).filter(|bytes| *bytes >= reserved);
        limit.ok_or_else(|| refusal(value.not("at least as much as memory")))
    });
    let disk_limit_bytes = reader.optional(fields, "disk-limit", |value| {
        let reserved = resources.map_or(0, |it| it.disk_bytes);
        let limit = Some(bytes(value)?).filter(|bytes| *bytes >= reserved);
        limit.ok_or_else(|| refusal(value.not("at least as much as disk-space")))
    });
    let environment = container::environment(reader, fields);

    let mut components = components?;
    let variable_bytes: usize = environment.iter().map(|(name, it)| name.len() + it.len()).sum();
    if variable_bytes.saturating_mul(components.len()) > SHARED_VARIABLE_BYTES_MAX {
        reader.error(fields.span, "environment is too large for so many components");
        return None;
    }
    for (name, component) in &mut components {
        component.environment.extend(environment.clone());
        container::check_references(reader, fields, name, component, &secrets);
    }
    let names = components.values().flat_map(|it| &it.health).flat_map(|it| it.names.keys());
    if names.clone().count() != names.clone().collect::<SortedSet<_>>().len() {
        reader.error(fields.span, "two components have a check for the same name");
    } else if names.count() > HealthChecks::NAMES_MAX {
        let message =
            format!("a bundle has at most {} names with a check", HealthChecks::NAMES_MAX);
        reader.error(fields.span, message);
    }
    let has_volumes = components.values().any(|component| !component.volumes.is_empty());
    let mut volumes = components.values().flat_map(|it| &it.volumes);
    if let Some((name, _)) = volumes.find(|(_, it)| it.access != VolumeAccess::PerNode)
        && spread.is_global
    {
        let place = fields.object.get("global").map_or(fields.span, Value::span);
        let message =
            format!("a global service runs on all nodes, and the volume {name} is on one");
        let help = "for a folder on each node, declare the volume with per-node";
        reader.report(Diagnostic::error(place, message).help(help));
    }
    warn_of_unset_variables(reader, fields, &components);
    let mut seen = SortedSet::new();
    let tags = tags.unwrap_or_default().into_iter().filter(|tag| seen.insert(tag.clone()));
    let descriptor = Descriptor {
        version: version?,
        name: name?,
        compatibility_version: compatibility_version?,
        system: system?,
        resources: resources?,
        roles: roles?.into_iter().collect(),
        tags: tags.collect(),
        annotations: annotations.unwrap_or_default(),
        components,
        exclusive: policy.exclusive,
        remote_volumes,
        on_quarantine: policy.on_quarantine,
        max_per_node: policy.max_per_node,
        stop_grace: policy.stop_grace.or(has_volumes.then_some(STOP_GRACE_WITH_VOLUMES)),
        start_timeout: policy.start_timeout,
        secrets,
        restart: restart.unwrap_or_default(),
        constraints,
        spread,
        cpu_limit_millis,
        memory_limit_bytes,
        disk_limit_bytes,
        network,
        hostnames,
        networking,
    };
    if network != Some(Network::Host) && !container::wants_own_network(&descriptor) {
        let reason = "a process gets one only with network = own, and a docker component never";
        networking::refuse_own_settings(reader, fields, reason);
    }
    Some(descriptor)
}

fn short_list<T: FromStr<Err: Error>>(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    key: &str,
) -> Vec<T> {
    let read = |value: &Value| {
        let items = Some(list(key, value)?).filter(|items| items.len() <= LIST_ITEMS_MAX);
        items.ok_or_else(|| refusal(value.not(format!("a list of at most {LIST_ITEMS_MAX} items"))))
    };
    reader.optional(fields, key, read).unwrap_or_default()
}

fn spread(reader: &mut Reader<'_>, fields: Fields<'_>) -> Spread {
    let is_global = reader.optional(fields, "global", |value| value.as_bool().map_err(refusal));
    let labels = reader.optional(fields, "spread", |value| {
        let most = Spread::LABELS_MAX;
        let labels = Some(list::<Role>("spread", value)?).filter(|it| it.len() <= most);
        labels.ok_or_else(|| refusal(value.not(format!("a list of at most {most} labels"))))
    });
    let apart_from = short_list::<BundleName>(reader, fields, "apart-from");
    let group = reader.optional::<BundleName>(fields, "apart-group", text);
    Spread {
        is_global: is_global.unwrap_or(false),
        labels: labels.iter().flatten().map(ToString::to_string).collect(),
        apart_from: apart_from.iter().map(ToString::to_string).collect(),
        group: group.map(|it| it.to_string()),
        is_numbered: container::flag(reader, fields, "numbered"),
    }
}

fn system(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<System> {
    let name = reader.required::<SystemName>(fields, "system", text);
    let version = reader.required::<SystemName>(fields, "system-version", text);
    Some(System { name: name?, version: version? })
}

fn resources(reader: &mut Reader<'_>, fields: Fields<'_>) -> Option<Resources> {
    let cpu_millis = reader.required(fields, "nr-of-cpus", cpu_millis);
    let memory_bytes = reader.required(fields, "memory", bytes);
    let disk_bytes = reader.required(fields, "disk-space", bytes);
    Some(Resources {
        cpu_millis: cpu_millis?,
        memory_bytes: memory_bytes?,
        disk_bytes: disk_bytes?,
    })
}

struct Policy {
    exclusive: bool,
    on_quarantine: OnQuarantine,
    max_per_node: std::num::NonZeroU32,
    stop_grace: Option<Duration>,
    start_timeout: Option<Duration>,
}

fn policy(reader: &mut Reader<'_>, fields: Fields<'_>) -> Policy {
    let exclusive = reader.optional(fields, "exclusive", |value| value.as_bool().map_err(refusal));
    let on_quarantine = reader.optional(fields, "on-quarantine", |value| match value.as_str() {
        // For images: a configuration can still make them exclusive.
        Ok("auto") if exclusive == Some(true) => Ok(OnQuarantine::Stop),
        Ok("auto") => Ok(OnQuarantine::Keep),
        _ => choice::<OnQuarantine>("on-quarantine", OnQuarantine::WORDS, value),
    });
    if (exclusive, on_quarantine) == (Some(true), Some(OnQuarantine::Keep)) {
        let place = fields.object.get("on-quarantine").map_or(fields.span, Value::span);
        let message = "on-quarantine = keep cannot go with exclusive = true: a cut-off instance \
                       would run beside its replacement";
        reader.report(Diagnostic::error(place, message).help("leave one of the two out"));
    }
    let per_node = reader.optional(fields, "max-per-node", |value| count(PER_NODE_MAX, value));
    Policy {
        exclusive: exclusive.unwrap_or(false),
        on_quarantine: on_quarantine.unwrap_or_default(),
        max_per_node: per_node.unwrap_or(Descriptor::MAX_PER_NODE_DEFAULT),
        stop_grace: reader.optional(fields, "stop-grace", |value| {
            duration(Duration::ZERO, STOP_GRACE_MAX, value)
        }),
        start_timeout: reader.optional(fields, "start-timeout", |value| {
            duration(Duration::secs(1), START_TIMEOUT_MAX, value)
        }),
    }
}

fn secrets(reader: &mut Reader<'_>, fields: Fields<'_>, system: Option<&System>) -> Vec<SecretUse> {
    let value = fields.object.get("secrets").filter(|value| !value.is_null());
    let object = value.and_then(|value| {
        reader.kept(value.as_object().map_err(|error| refusal(error.named("secrets"))))
    });
    let mut all: Vec<SecretUse> = Vec::new();
    for entry in object.iter().flat_map(|it| it.entries()).filter(|it| !it.value.is_null()) {
        if all.len() == SECRETS_MAX {
            reader.error(entry.key_span, format!("a bundle has at most {SECRETS_MAX} secrets"));
            break;
        }
        let Some(new) = secret(reader, entry, system) else {
            continue;
        };
        let clashes =
            |it: &&SecretUse| it.file == new.file || it.env.is_some() && it.env == new.env;
        if let Some(other) = all.iter().find(clashes) {
            let (one, other) = (&other.id.name, &new.id.name);
            reader
                .error(entry.key_span, format!("{one} and {other} have the same file or variable"));
        }
        all.push(new);
    }
    all
}

fn secret(reader: &mut Reader<'_>, entry: Entry<'_>, system: Option<&System>) -> Option<SecretUse> {
    let name = name::<SecretName>(reader, entry)?;
    let fields = reader.fields(entry.key, entry.value, SECRET_KEYS)?;
    let file = reader.optional(fields, "file", |value| {
        let help = "write a name without a folder: the file is in $CONDUCT_SECRETS";
        text::<SecretName>(value).map_err(|refusal| Box::new(refusal.help(help)))
    });
    let env = reader.optional::<EnvName>(fields, "env", text);
    let signal = reader.optional(fields, "signal", |it| choice("signal", ReloadSignal::WORDS, it));
    let on_change =
        reader.optional(fields, "on-change", |it| choice("on-change", OnChange::WORDS, it));
    let on_change = on_change.unwrap_or_default();
    if signal.is_some() && on_change != OnChange::Signal {
        reader.warn(entry.key_span, "signal has no effect without on-change = signal");
    }
    if env.is_some() && on_change == OnChange::Signal {
        reader.warn(entry.key_span, "a variable changes only with a restart, not with a signal");
    }
    Some(SecretUse {
        file: file.unwrap_or_else(|| name.clone()),
        id: SecretId { system: system?.name.clone(), name },
        env,
        on_change,
        signal: signal.unwrap_or_default(),
    })
}

/// A check of an unset variable fails at every start. It is only a warning, because the script of a
/// configuration can set the variable.
fn warn_of_unset_variables(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    components: &SortedMap<ComponentName, Component>,
) {
    let prefixes: Vec<String> = components
        .values()
        .flat_map(|component| component.endpoints.keys())
        .map(EndpointName::env_prefix)
        .collect();
    let is_set = |variable: &str| {
        let of_endpoint = prefixes.iter().any(|prefix| {
            variable.strip_prefix(prefix.as_str()).is_some_and(|rest| rest.starts_with('_'))
        });
        of_endpoint || !variable.ends_with("_HOST")
    };
    for (name, check) in checks(components) {
        for address in &check.addresses {
            let Target::Variable(variable) = &address.target else {
                continue;
            };
            if !is_set(variable.as_str()) {
                let value = fields.object.get("components").and_then(|it| it.get(name.as_str()));
                let command = value.and_then(|it| it.get("start-command"));
                let place = command.map_or(fields.span, Value::span).clone();
                reader.warn(&place, format!("no endpoint of this bundle sets {variable}"));
            }
        }
    }
}

fn checks(
    components: &SortedMap<ComponentName, Component>,
) -> impl Iterator<Item = (&ComponentName, &Check)> {
    components.iter().filter_map(|(name, component)| Some((name, component.check.as_ref()?)))
}

const LIVENESS_MAX: Duration = Duration::secs(3600);
const FAILURES_MAX: u32 = 1000;

/// Reads all components. `None` if one of them is wrong.
fn read_components(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
) -> Option<SortedMap<ComponentName, Component>> {
    reader.demand(fields, "components");
    let value = fields.object.get("components").filter(|value| !value.is_null())?;
    let object = match value.as_object() {
        Ok(object) => object,
        Err(error) => {
            reader.report(error.named("components").into());
            return None;
        }
    };
    if object.is_empty() && reader.rules.kind == ConfKind::Bundle {
        reader.error(value.span(), "components is empty, but a bundle needs at least one");
        return None;
    }
    let mut all = Some(SortedMap::new());
    let (mut names, mut declared) = (Names::default(), SortedMap::new());
    for entry in object.entries().filter(|entry| !entry.value.is_null()) {
        let name = name::<ComponentName>(reader, entry);
        let component = component(reader, entry, &mut names, &mut declared);
        match (name, component, &mut all) {
            (Some(name), Some(component), Some(all)) => {
                all.insert(name, component);
            }
            _ => all = None,
        }
    }
    if all.is_some() || reader.rules.has_all_volumes {
        volumes::check_agreement(reader, fields, &declared);
    }
    all
}

fn component(
    reader: &mut Reader<'_>,
    entry: Entry<'_>,
    names: &mut Names,
    declared: &mut volumes::OfComponents,
) -> Option<Component> {
    let fields = reader.fields(entry.key, entry.value, COMPONENT)?;
    let description = reader.required(fields, "description", prose);
    let kind = reader.required(fields, "file-system-type", |value| {
        choice("file-system-type", FileSystemType::WORDS, value)
    });
    let command = reader.required(fields, "start-command", |value| words("start-command", value));
    let endpoints = endpoints::read(reader, fields, names);
    let environment = container::environment(reader, fields);
    let health = container::health(reader, fields);
    let container = container::container(reader, fields);
    let volumes = volumes::read(reader, fields, kind, &container);
    declared.insert(entry.key.to_owned(), (kind, volumes.clone()));
    let stop_signal =
        reader.optional(fields, "stop-signal", |it| choice("stop-signal", StopSignal::WORDS, it));
    if matches!(kind, Some(FileSystemType::Universal | FileSystemType::Docker))
        && container != Container::default()
    {
        let place = fields.object.get("container").map_or(fields.span, Value::span);
        reader.error(place, "container needs the file-system-type oci-image or oci-bundle");
    }

    let command = command?;
    let kind = kind?;
    check_command(reader, fields, kind, &command);
    let check = check(reader, fields, kind, &command)?;
    Some(Component {
        description: description?,
        file_system_type: kind,
        start_command: command,
        endpoints: endpoints?,
        volumes,
        check,
        environment,
        stop_signal,
        health,
        container,
    })
}

fn check_command(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    kind: FileSystemType,
    command: &[Word],
) {
    let Some(value) = fields.object.get("start-command") else {
        return;
    };
    let is_process = kind == FileSystemType::Universal;
    if is_process && command.first().is_none_or(|word| word.as_str().is_empty()) {
        let message = "start-command is empty, but only images have a default command";
        reader.error(value.span(), message);
    }
    docker::check_options(reader, value, kind, command);
}

/// Reads the check of a component that runs `check`. The outer `None` means that it is wrong.
fn check(
    reader: &mut Reader<'_>,
    fields: Fields<'_>,
    kind: FileSystemType,
    command: &[Word],
) -> Option<Option<Check>> {
    let settings = fields.object.get("liveness").filter(|value| !value.is_null());
    let is_check = kind == FileSystemType::Universal
        && command.first().is_some_and(|word| word.as_str() == Check::COMMAND);
    if !is_check {
        if let Some(settings) = settings {
            let message = "liveness needs a start-command that runs check";
            reader.error(settings.span(), message);
        }
        return Some(None);
    }
    let place = fields.object.get("start-command")?;
    let words = command.iter().skip(1).map(Word::as_str);
    let parsed = Check::parse(words).map_err(|error| wrong(place, &error));
    let mut check = reader.kept(parsed)?;
    if let Some(settings) = settings {
        let defaults = check.liveness.unwrap_or_default();
        check.liveness = Some(liveness(reader, settings, defaults)?);
    }
    Some(Some(check))
}

fn liveness(reader: &mut Reader<'_>, value: &Value, defaults: Liveness) -> Option<Liveness> {
    let fields = reader.fields("liveness", value, LIVENESS)?;
    let some_time = |value: &Value| duration(Duration::millis(100), LIVENESS_MAX, value);
    let interval = reader.optional(fields, "interval", some_time);
    let timeout = reader.optional(fields, "timeout", some_time);
    let failures = reader.optional(fields, "failures", |value| count(FAILURES_MAX, value));
    Some(Liveness {
        interval: interval.unwrap_or(defaults.interval),
        timeout: timeout.unwrap_or(defaults.timeout),
        failures: failures.map_or(defaults.failures, std::num::NonZeroU32::get),
    })
}
