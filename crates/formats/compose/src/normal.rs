//! Prints a project as `docker compose config` does: each key in its long form, with its defaults, and
//! with absolute paths. Scripts that read the one can read the other.

use std::path::Path;

use conduct_hocon::{Kind, Object, Value};

use crate::mounts::normal;
use crate::networking::split_port;
use crate::syntax::{bytes, millis, port_range, words};
use crate::yaml::{Parsed, entries, field, flag, items, mapping, text};

/// The top-level keys whose entries have a name in the cluster.
pub(crate) const SECTIONS: [&str; 4] = ["configs", "networks", "secrets", "volumes"];

/// `absolute` finds a path of the project. Entries that no service uses are left out.
pub(crate) fn normal_file(
    project: &str,
    (document, services): (&Value, Vec<(&str, Value)>),
    absolute: &dyn Fn(&str) -> String,
) -> Parsed<Value> {
    let mut file = mapping(document, [("name", project.into()), ("services", Value::object())]);
    for (name, service) in services {
        let service = normal_service(service, absolute)?;
        for section in SECTIONS {
            let all = items(service.get(section))
                .iter()
                .chain(items(service.at(&format!("build.{section}"))));
            let sources = all.filter_map(|it| it.get("source").unwrap_or(it).as_str().ok());
            let networks = entries(service.get(section)).map(|(name, _)| name);
            for key in sources.chain(networks) {
                match document.get(section).and_then(|it| it.get(key)) {
                    None if section != "networks" => {}
                    found => {
                        let name = format!("{project}_{key}");
                        file.set(
                            &[section, key],
                            normal_entry(section, (key, name), found, absolute)?,
                        );
                    }
                }
            }
        }
        file.set(&["services", name], service);
    }
    for (key, value) in entries(Some(document)).filter(|(key, _)| key.starts_with("x-")) {
        file.set(&[key], value.clone());
    }
    Ok(file)
}

fn normal_entry(
    section: &str,
    (key, name): (&str, String),
    found: Option<&Value>,
    absolute: &dyn Fn(&str) -> String,
) -> Parsed<Value> {
    let mut entry = found.filter(|it| !it.is_null()).cloned().unwrap_or_else(Value::object);
    let is_external = field(&entry, "external").is_some_and(|it| it.as_bool().ok() != Some(false));
    set_default(&mut entry, "name", if is_external { key.to_owned() } else { name });
    change(&mut entry, "file", |it| Ok(absolute(it.as_str()?).into()))?;
    if section == "networks" {
        set_default(&mut entry, "ipam", Value::object());
    }
    Ok(entry)
}

fn normal_service(mut service: Value, absolute: &dyn Fn(&str) -> String) -> Parsed<Value> {
    let own = &mut service;
    for key in ["command", "entrypoint"] {
        change(own, key, words)?;
        set_default(own, key, Value::null());
    }
    if own.get("platform") == Some(&"".into()) {
        own.remove(&["platform"]);
    }
    for link in items(own.clone().get("links")) {
        let name = link.as_str()?.split(':').next().unwrap_or_default();
        if own.get("depends_on").and_then(|it| it.get(name)).is_none() {
            own.set(&["depends_on", name, "restart"], true);
        }
    }
    if field(own, "network_mode").is_none() {
        set_default(own, "networks", Object::from_iter([("default", Value::null())]));
    }
    for (name, mut dependency) in
        entries(own.clone().get("depends_on")).map(|(name, it)| (name, it.clone()))
    {
        set_default(&mut dependency, "condition", "service_started");
        set_default(&mut dependency, "required", true);
        own.set(&["depends_on", name], dependency);
    }
    change(own, "build", |build| {
        let mut build = build.clone();
        build.set(&["context"], absolute(text(&build, "context")?.unwrap_or(".")));
        if field(&build, "dockerfile_inline").is_none() {
            set_default(&mut build, "dockerfile", "Dockerfile");
        }
        Ok(build)
    })?;
    if field(own, "deploy").is_some() {
        for key in ["placement", "resources"] {
            set_default(own.get_mut("deploy").expect("it is there"), key, Value::object());
        }
    }
    for key in ["limits", "reservations"].map(|it| format!("deploy.resources.{it}")) {
        change(own, &format!("{key}.memory"), size)?;
        change(own, &format!("{key}.cpus"), number)?;
    }
    for key in ["mem_limit", "mem_reservation", "memswap_limit", "shm_size"] {
        change(own, key, size)?;
    }
    for key in ["cpus", "deploy.replicas", "healthcheck.retries", "pids_limit", "scale"] {
        change(own, key, number)?;
    }
    let of_checks = ["interval", "start_interval", "start_period", "timeout"]
        .map(|it| format!("healthcheck.{it}"));
    let of_deploy = [
        "restart_policy.delay",
        "restart_policy.window",
        "update_config.delay",
        "update_config.monitor",
    ];
    for key in of_checks
        .into_iter()
        .chain(of_deploy.map(|it| format!("deploy.{it}")))
        .chain(["stop_grace_period".into()])
    {
        change(own, &key, duration)?;
    }
    for key in ["healthcheck.disable", "privileged", "read_only", "stdin_open", "tty"] {
        change(own, key, |it| Ok(it.as_bool()?.into()))?;
        if own.at(key) == Some(&false.into()) {
            own.remove(&Vec::from_iter(key.split('.')));
        }
    }
    change(own, "healthcheck.test", |test| match test.kind() {
        Kind::List(_) => Ok(test.clone()),
        _ => Ok(Value::list(["CMD-SHELL".into(), test.clone()])),
    })?;
    change(own, "extra_hosts", |hosts| {
        let lines =
            entries(Some(hosts)).map(|(name, it)| Ok(format!("{name}={}", it.as_str()?).into()));
        Ok(lines.collect::<Parsed<Vec<Value>>>()?.into())
    })?;
    change_items(own, "expose", |port| Ok(vec![port.as_str()?.into()]))?;
    change_items(own, "ports", normal_ports)?;
    change_items(own, "volumes", |it| Ok(vec![normal_volume(it.clone(), absolute)?]))?;
    change_items(own, "devices", |device| {
        let Ok(short) = device.as_str() else { return Ok(vec![device.clone()]) };
        let parts: Vec<&str> = short.split(':').collect();
        let (target, access) = (parts.get(1).unwrap_or(&parts[0]), parts.get(2).unwrap_or(&"rwm"));
        Ok(vec![mapping(
            device,
            [
                ("source", parts[0].into()),
                ("target", (*target).into()),
                ("permissions", (*access).into()),
            ],
        )])
    })?;
    change_items(own, "secrets", |secret| {
        let (mut secret, name) = (secret.clone(), text(secret, "source")?.unwrap_or_default());
        set_default(&mut secret, "target", format!("/run/secrets/{name}"));
        Ok(vec![secret])
    })?;
    Ok(service)
}

/// One mapping for each port of a range.
fn normal_ports(port: &Value) -> Parsed<Vec<Value>> {
    let [target, published, address, protocol] = split_port(port)?;
    let targets = port_range(target.unwrap_or_default(), port)?;
    let published = published.filter(|it| !it.is_empty());
    let mut numbers =
        published.filter(|_| targets.len() > 1).map(|it| port_range(it, port)).transpose()?;
    let one = |target: u16| {
        let mut long = if port.as_object().is_ok() { port.clone() } else { Value::object() };
        long.set(&["target"], u32::from(target));
        long.set(&["protocol"], protocol.unwrap_or("tcp").to_ascii_lowercase());
        set_default(&mut long, "mode", "ingress");
        if let Some(published) = published {
            let number = numbers.as_mut().and_then(Iterator::next);
            long.set(&["published"], number.map_or(published.to_owned(), |it| it.to_string()));
        }
        if let Some(address) = address.filter(|it| !it.is_empty()) {
            long.set(&["host_ip"], address.trim_matches(['[', ']']));
        }
        long
    };
    Ok(targets.map(one).collect())
}

fn normal_volume(mut volume: Value, absolute: &dyn Fn(&str) -> String) -> Parsed<Value> {
    change(&mut volume, "target", |it| {
        Ok(Path::new("/").join(normal(it.as_str()?)).display().to_string().into())
    })?;
    change(&mut volume, "tmpfs.size", size)?;
    if flag(&volume, "read_only")? == Some(false) {
        volume.remove(&["read_only"]);
    }
    if text(&volume, "type")? == Some("bind") {
        change(&mut volume, "source", |it| Ok(absolute(it.as_str()?).into()))?;
    }
    Ok(volume)
}

fn size(value: &Value) -> Parsed<Value> {
    Ok(bytes(value).map_or_else(|_| value.clone(), |it| it.to_string().into()))
}

fn number(value: &Value) -> Parsed<Value> {
    Ok(Value::number(value.as_str()?).unwrap_or_else(|| value.clone()))
}

/// `90s` gives `1m30s`.
fn duration(value: &Value) -> Parsed<Value> {
    let millis = millis(value)?;
    let (hours, minutes, seconds) =
        (millis / 3_600_000, millis / 60_000 % 60, (millis % 60_000) as f64 / 1000.0);
    Ok(Value::from(match millis {
        1..1000 => format!("{millis}ms"),
        0..60_000 => format!("{seconds}s"),
        60_000..3_600_000 => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }))
}

fn set_default(parent: &mut Value, key: &str, value: impl Into<Value>) {
    if field(parent, key).is_none() {
        parent.set(&[key], value);
    }
}

/// Replaces the value at a path with dots, if there is one.
fn change(parent: &mut Value, path: &str, new: impl FnOnce(&Value) -> Parsed<Value>) -> Parsed<()> {
    if let Some(new) = parent.at(path).filter(|it| !it.is_null()).map(new).transpose()? {
        parent.set(&Vec::from_iter(path.split('.')), new);
    }
    Ok(())
}

fn change_items(
    parent: &mut Value,
    key: &str,
    new: impl Fn(&Value) -> Parsed<Vec<Value>>,
) -> Parsed<()> {
    change(parent, key, |all| {
        Ok(items(Some(all)).iter().map(new).collect::<Parsed<Vec<_>>>()?.concat().into())
    })
}
