//! The `bundle.conf` of a service's configuration, which is laid over that of its image or bundle.

use conduct_bundle::conf::{Conf, Rules};
use conduct_hocon::{Diagnostic, Value};
use conduct_model::{BundleName, Check, ImageName, SortedMap};

use crate::document::Problems;
use crate::service::{
    IMAGE_COMPONENT, Origin, REPLICAS_MAX, START_MILLIS_MIN, Service, UNLIMITED_BYTES, duration,
};
use crate::sidecars::add_settings;
use crate::yaml::{Mistake, Parsed, canonical, derived, entries, field, items, mapping};

const RESERVED_MEMORY_BYTES: u64 = 64 << 20;
const RESERVED_DISK_BYTES: u64 = 256 << 20;
const RESERVED_CPUS: &str = "0.05";

/// What the service runs.
#[derive(Clone, Copy)]
pub enum Base<'c> {
    Image(&'c Value),
    /// It keeps its resources, endpoints and start signal.
    Bundle(&'c Value),
    /// Nothing was fetched yet. The result serves only to find mistakes early.
    Unknown,
}

pub fn overlay(project: &str, service: &Service, base: Base<'_>, problems: &mut Problems) -> Value {
    let place = &service.definition;
    let mut merged = match base {
        Base::Image(conf) | Base::Bundle(conf) => conf.clone(),
        Base::Unknown => Value::object(),
    };
    let main = entries(merged.get("components"))
        .map(|(name, _)| name)
        .find(|it| *it != Check::COMPONENT)
        .unwrap_or(IMAGE_COMPONENT)
        .to_owned();
    let original = |name: &str| {
        let component = merged.get("components").and_then(|it| it.get(name));
        component.cloned().unwrap_or_else(Value::object)
    };
    let settings = |service: &Service, name: &str, problems: &mut Problems| {
        let place = &service.definition;
        let mut conf = mapping(place, [("max-per-node", REPLICAS_MAX.into())]);
        let mut component = mapping(place, []);
        if let Base::Image(_) = base {
            set_image_defaults(service, &original(name), &mut conf, &mut component, problems);
        }
        conf.overlay(service.conf.clone());
        component.overlay(service.component.clone());
        // A limit below the reservation that nobody asked for lowers that reservation.
        let size = |conf: &Value, key| conf.get(key)?.as_bytes().ok();
        if let (None, Some(limit)) = (size(&service.conf, "memory"), size(&conf, "memory-limit")) {
            let reserved = size(&conf, "memory").or(size(&merged, "memory")).unwrap_or(limit);
            conf.set(&["memory"], reserved.min(limit));
        }
        problems.keep(set_endpoints(service, base, &original(name), &mut component));
        if matches!(base, Base::Image(_)) && needs_low_port_of_node(service, &original(name)) {
            let mut shared = items(component.at("container.host-namespaces")).to_vec();
            shared.push("user".into());
            component.set(&["container", "host-namespaces"], derived(place, shared));
        }
        component.overlay(extension(service, "component", problems));
        (conf, component)
    };

    let (mut conf, component) = settings(service, &main, problems);
    conf.set(&["components", &main], component);
    for sidecar in &service.sidecars {
        let name = sidecar.component_name();
        let (own, component) = settings(sidecar, &name, problems);
        conf.set(&["components", &name], component);
        add_settings(&mut conf, service, sidecar, &own);
    }
    if service.is_job {
        conf.set(&["restart"], "never");
        conf.set(&["on-quarantine"], "stop");
    }
    if !service.apart_from.is_empty() {
        let names = service.apart_from.iter().map(|it| format!("{project}-{it}").into());
        conf.set(&["apart-from"], Value::list(names));
    }
    // Such services are usually the members of one database.
    if let Some(image) = image_name(service).filter(|_| !service.volumes.is_empty()) {
        conf.set(&["apart-group"], image);
    }
    if !service.constraints.is_empty() {
        conf.set(
            &["constraints"],
            Value::list(service.constraints.iter().map(|it| it.to_string().into())),
        );
    }

    let own = extension(service, "conf", problems);
    let name = format!("{project}-{}", service.name);
    for (key, value) in [("name", &*name), ("system", project), ("system-version", &service.name)] {
        conf.set(&[key], derived(place, value));
        if let Some(value) = own.get(key) {
            let message = format!(
                "{key} cannot be set: it comes from the names of the project and the service"
            );
            problems.add(Diagnostic::error(value.span(), message));
        }
    }
    conf.set(
        &["annotations", "com", "lightbend", "conductr", "application-ids"],
        Value::list([project.into()]),
    );
    conf.overlay(own);

    merged.overlay(conf.clone());
    let rules = Rules {
        allow_missing: matches!(base, Base::Unknown),
        has_all_volumes: matches!(service.origin, Origin::Image(_) | Origin::Build(_)),
        ..Rules::default()
    };
    for problem in Conf::from_value(merged).read(&rules).diagnostics {
        let span = if problem.span().source().is_some() { problem.span() } else { place.span() };
        problems.add(match problem.severity() {
            conduct_hocon::Severity::Error => Diagnostic::error(span, problem.message()),
            _ if rules.allow_missing => continue,
            _ => Diagnostic::warning(span, problem.message()),
        });
    }
    canonical(&conf)
}

/// Only root of the node can listen there below port 1024.
fn needs_low_port_of_node(service: &Service, image: &Value) -> bool {
    let exposed =
        entries(image.get("endpoints")).filter_map(|(_, it)| it.get("bind-port")?.as_u64().ok());
    let mut ports = exposed.chain(service.ports.tcp.keys().map(|it| u64::from(*it)));
    service.conf.get("network") == Some(&"host".into()) && ports.any(|it| (1..1024).contains(&it))
}

/// The same for all tags of an image, so that members stay apart while they are updated.
fn image_name(service: &Service) -> Option<String> {
    let Origin::Image(image) = &service.origin else { return None };
    let name = image.parse::<ImageName>().ok()?.repository.replace('/', ".");
    name.parse::<BundleName>().is_ok().then_some(name)
}

/// A mapping below `x-conduct`, with current spellings of its keys.
fn extension(service: &Service, key: &str, problems: &mut Problems) -> Value {
    let found = service.definition.get("x-conduct").and_then(|it| field(it, key));
    match found.filter(|it| problems.keep(it.as_object().map_err(Mistake::from)).is_some()) {
        Some(found) => Conf::from_value(found.clone()).value().clone(),
        None => mapping(&service.definition, []),
    }
}

/// A domain is a route for all paths of a host, with HTTPS.
fn routes(service: &Service) -> Vec<Value> {
    let as_route = |domain: &Value| {
        let mut route = match domain.as_object() {
            Ok(_) => domain.clone(),
            Err(_) => mapping(domain, [("host", domain.clone())]),
        };
        if let Some(host) = route.get("host").cloned()
            && let Ok(name) = host.as_str()
        {
            route.set(&["host"], derived(&host, name.to_ascii_lowercase()));
        }
        if ["path", "path-beg", "path-regex"].iter().all(|key| field(&route, key).is_none()) {
            route.set(&["path-beg"], derived(domain, "/"));
        }
        if field(&route, "https").is_none() {
            route.set(&["https"], derived(domain, true));
        }
        route
    };
    let domains = items(service.definition.at("x-conduct.domains")).iter().map(as_route);
    items(service.definition.at("x-conduct.routes")).iter().cloned().chain(domains).collect()
}

fn set_image_defaults(
    service: &Service,
    image: &Value,
    conf: &mut Value,
    component: &mut Value,
    problems: &mut Problems,
) {
    conf.set(&["nr-of-cpus"], Value::number(RESERVED_CPUS).expect("this is a number"));
    conf.set(&["memory"], RESERVED_MEMORY_BYTES);
    conf.set(&["memory-limit"], UNLIMITED_BYTES);
    conf.set(&["disk-space"], RESERVED_DISK_BYTES);
    conf.set(&["disk-limit"], UNLIMITED_BYTES);
    conf.set(&["start-timeout"], duration(START_MILLIS_MIN));

    // A worker often runs the image of a server with another command, and never opens its ports.
    let has = |key| field(&service.definition, key).is_some();
    let is_worker = (has("command") || has("entrypoint"))
        && service.ports.tcp.is_empty()
        && routes(service).is_empty();
    let test = if (service.is_job || is_worker) && !has("healthcheck") { "none" } else { "auto" };
    for check in ["start", "liveness"] {
        component.set(&["health", check, "type"], test);
    }

    // All services and replicas on a node would share the volumes of images, which have equal names.
    let mounts = entries(service.component.at("container.mounts")).map(|(target, _)| target);
    let volumes = entries(service.component.get("volumes"))
        .filter_map(|(_, it)| it.get("path")?.as_str().ok());
    let targets: Vec<&str> = mounts.chain(volumes).collect();
    let is_read_only = service
        .component
        .at("container.read-only")
        .is_some_and(|it| it.as_bool().is_ok_and(|it| it));
    for (name, path) in entries(image.get("volumes")) {
        component.set(&["volumes", name], Value::null());
        let path = path.as_str().unwrap_or_default().trim_end_matches('/');
        if targets.iter().any(|target| std::path::Path::new(path).starts_with(target)) {
            continue;
        }
        if is_read_only {
            component.set(&["container", "mounts", path, "type"], "tmpfs");
        }
        if !service.is_job {
            let message = format!(
                "the data of {} in {path} ends with each instance; mount a volume there to keep it",
                service.name
            );
            problems.warn(&service.definition, message);
        }
    }
}

fn set_endpoints(
    service: &Service,
    base: Base<'_>,
    original: &Value,
    component: &mut Value,
) -> Parsed<()> {
    let mut names: SortedMap<u16, &str> = SortedMap::new();
    let has_only_udp = service.ports.has_only_udp() && routes(service).is_empty();
    for (name, endpoint) in entries(original.get("endpoints")) {
        if let Base::Image(_) = base {
            // The start check would wait for a TCP port of the image, which may never open.
            if has_only_udp && endpoint.get("bind-protocol") != Some(&"udp".into()) {
                component.set(&["endpoints", name], Value::null());
                continue;
            }
            // Service names are cluster-wide, and two projects may run the same image.
            component.set(&["endpoints", name, "service-name"], Value::null());
        }
        if let Some(port) = field(endpoint, "bind-port")
            && endpoint.get("bind-protocol") != Some(&"udp".into())
        {
            names.entry(port.as_whole(0..=65_535)? as u16).or_insert(name);
        }
    }
    let acl = |family, requests: Value| {
        mapping(&requests, [(family, mapping(&requests, [("requests", requests.clone())]))])
    };
    let mut acls: SortedMap<u16, Vec<Value>> = SortedMap::new();
    for (port, public) in &service.ports.tcp {
        let requests = Value::list(public.iter().map(|it| u32::from(*it).into()));
        acls.entry(*port).or_default().extend((!public.is_empty()).then(|| acl("tcp", requests)));
    }
    let candidates: Vec<u16> = match acls.is_empty() {
        true => names.keys().copied().collect(),
        false => acls.keys().copied().collect(),
    };
    for mut rule in routes(service) {
        // Images of web servers often name a second port, for their own HTTPS.
        let is_plain = field(&rule, "protocol").is_none();
        let port = match (rule.remove(&["port"]), candidates.as_slice(), base) {
            (Some(port), ..) => port.as_whole(1..=65_535)? as u16,
            (None, [only], _) => *only,
            (None, several, _) if is_plain && several.contains(&80) => 80,
            (None, [8080, 8443], _) if is_plain => 8080,
            (None, [], Base::Unknown) => 0,
            _ => {
                let message = "this route needs a port: the service does not have exactly one";
                let help = "name the port at which the program listens, as in {host: shop.example.com, port: 3000}";
                return Err(Mistake::at(&rule, message).help(help));
            }
        };
        acls.entry(port).or_default().push(acl("http", Value::list([rule])));
    }
    for (port, acls) in acls {
        let name = names
            .get(&port)
            .map_or_else(|| format!("{IMAGE_COMPONENT}-tcp-{port}"), |it| (*it).to_owned());
        let mut set = |key, value: Value| component.set(&["endpoints", &name, key], value);
        if !names.contains_key(&port) {
            set("bind-protocol", "tcp".into());
            set("bind-port", u32::from(port).into());
        }
        if acls.iter().any(|it| it.get("http").is_some()) {
            set("bind-protocol", "http".into());
        }
        if !acls.is_empty() {
            set("acls", acls.into());
        }
    }
    Ok(())
}
