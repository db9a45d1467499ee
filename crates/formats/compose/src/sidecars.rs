//! Merges sidecar services into their hosts.
//!
//! A service with `network_mode: service:NAME` is a *sidecar*, and `NAME` is its *host*. The
//! sidecar becomes an extra component of the host's bundle, so each instance runs both containers
//! in one network namespace. `ipc: service:NAME` and `pid: service:NAME` have the same effect.

use conduct_hocon::Value;
use conduct_model::{ComponentName, Namespace, SortedMap};

use crate::document::Problems;
use crate::service::{Origin, Service, joins};
use crate::yaml::{ComposeError, ComposeResult, entries, field, parse_at, required};

/// Compose keys that a sidecar cannot set, because they apply to the shared network namespace or
/// the whole instance.
const HOST_ONLY_KEYS: &[&str] = &[
    "deploy.placement",
    "deploy.update_config",
    "dns",
    "dns_opt",
    "dns_search",
    "expose",
    "extra_hosts",
    "hostname",
    "networks",
    "ports",
    "sysctls",
    "x-conduct.apart-from",
    "x-conduct.autoscale",
    "x-conduct.conf",
    "x-conduct.domains",
    "x-conduct.expose_in_preview",
    "x-conduct.rate_limit",
    "x-conduct.rollout",
    "x-conduct.routes",
];

/// Maps each sidecar to the main service whose network namespace it shares. Chains of sidecars are
/// followed to the main service.
pub(crate) fn find_hosts(
    definitions: &SortedMap<String, Value>,
) -> ComposeResult<SortedMap<String, String>> {
    let mut hosts = SortedMap::new();
    for (name, mut definition) in definitions {
        let mut chain = vec![name.as_str()];
        while let Some((key, next)) = joins(definition).next() {
            let location = required(definition, key)?;
            if chain.contains(&next) {
                let message = format!("{key} forms a cycle among {}", chain.join(", "));
                return Err(ComposeError::at(location, message).help("remove it from one of them"));
            }
            definition = definitions.get(next).ok_or_else(|| {
                ComposeError::at(
                    location,
                    format_args!("there is no service {next} in the active profiles"),
                )
                .help("specify the service whose network this one shares")
            })?;
            chain.push(next);
            hosts.insert(name.clone(), next.to_owned());
        }
    }
    Ok(hosts)
}

/// Nests each sidecar in the main service that it is attached to. Dependencies to and from a
/// sidecar are transferred to that service.
pub(crate) fn move_into_hosts(
    services: &mut Vec<Service>,
    hosts: &SortedMap<String, String>,
    problems: &mut Problems,
) {
    let sidecars: Vec<_> =
        services.extract_if(.., |service| hosts.contains_key(&service.name)).collect();
    for sidecar in sidecars {
        // If the host failed to parse, an error has already been reported.
        let Some(host) = services.iter_mut().find(|service| service.name == hosts[&sidecar.name])
        else {
            continue;
        };
        problems.ok_or_report(check_sidecar(host, &sidecar));

        warn_about_lone_limits(host, &sidecar, problems);
        warn_about_lone_limits(&sidecar, host, problems);

        if let Some((key @ ("ipc" | "pid"), _)) = joins(&sidecar.definition).next()
            && let Some(location) = sidecar.definition.get(key)
        {
            let message = format!(
                "{} becomes a sidecar of {}, and also shares its network",
                sidecar.name, host.name
            );
            problems.warn(location, message);
            host.settings.hostnames.extend(sidecar.settings.hostnames.clone());
        }

        host.depends_on.extend(sidecar.depends_on.clone());
        host.declarations.overlay(sidecar.declarations.clone());
        host.volumes.extend(sidecar.volumes.clone());
        host.node_paths.extend(sidecar.node_paths.clone());
        host.copied_sources.extend(sidecar.copied_sources.clone());
        host.secrets.extend(sidecar.secrets.clone());
        host.secret_sources.extend(sidecar.secret_sources.clone());
        host.files.extend(sidecar.files.clone());
        host.sidecars.push(sidecar);
    }

    for service in services {
        let all = service.depends_on.iter().map(|name| hosts.get(name).unwrap_or(name));
        service.depends_on = all.filter(|name| **name != service.name).cloned().collect();
    }
}

fn check_sidecar(host: &Service, sidecar: &Service) -> ComposeResult<()> {
    let host_name = &host.name;
    let sidecar_name = &sidecar.name;
    let definition = &sidecar.definition;
    let key = joins(definition).next().map_or("network_mode", |(key, _)| key);
    let mode = required(definition, key)?;
    let at = |key: &&str| definition.at(key).filter(|value| !value.is_null());
    let mut keys = HOST_ONLY_KEYS.to_vec();
    if key != "network_mode" {
        keys.push("network_mode");
        keys.retain(|key| definition.at(key) != host.definition.at(key));
    }
    if let Some((key, location)) = keys.iter().find_map(|key| Some((key, at(key)?))) {
        let message =
            format!("{sidecar_name} shares the network of {host_name}, so it cannot have {key}");
        return Err(ComposeError::at(location, message).help(format!("move it to {host_name}")));
    }

    if [host, sidecar]
        .iter()
        .any(|service| !matches!(service.origin, Origin::Image(_) | Origin::Build(_)))
    {
        return Err(ComposeError::at(
            mode,
            "only services with image or build can share a network",
        )
        .help("add a component to the bundle instead"));
    }
    if let Some(job) = [sidecar, host].iter().find(|service| service.is_job) {
        let message =
            format!("{} cannot be a job: {sidecar_name} and {host_name} stop together", job.name);
        return Err(ComposeError::at(mode, message)
            .help(format!("remove {key} and let the services reach each other by name")));
    }

    let count = |service: &Service| (service.replicas, service.is_global());
    if let Some(location) = ["deploy.replicas", "scale", "deploy.mode"].iter().find_map(at)
        && count(host) != count(sidecar)
    {
        let message = format!("{sidecar_name} runs once in each instance of {host_name}");
        return Err(ComposeError::at(location, message)
            .help(format!("set the replicas only in {host_name}")));
    }
    Ok(())
}

fn warn_about_lone_limits(limited: &Service, other: &Service, problems: &mut Problems) {
    let [own, others] = [limited, other].map(|service| service.settings.limits);
    for (resource, limits, paths) in [
        (
            "memory",
            (own.memory_bytes, others.memory_bytes),
            ["deploy.resources.limits.memory", "mem_limit"],
        ),
        ("CPUs", (own.cpu_millis, others.cpu_millis), ["deploy.resources.limits.cpus", "cpus"]),
    ] {
        if let (Some(_), None) = limits
            && let Some(location) = paths.iter().find_map(|path| limited.definition.at(path))
        {
            let message = format!(
                "this limit has no effect: services in one network share their {resource}; give {} a limit too",
                other.name
            );
            problems.warn(location, message);
        }
    }
}

/// Returns the components of `host` whose `ipc` and `pid` namespaces `sidecar` joins.
pub(crate) fn joined_namespaces(
    host: &Service,
    sidecar: &Service,
) -> ComposeResult<SortedMap<Namespace, ComponentName>> {
    let mut joined = SortedMap::new();
    for (key, name) in joins(&sidecar.definition).filter(|(key, _)| *key != "network_mode") {
        let location = required(&sidecar.definition, key)?;
        let other = host.with_sidecars().find(|other| other.name == name).ok_or_else(|| {
            ComposeError::at(location, format!("{name} does not run together with {}", host.name))
                .help("name the same service in network_mode, ipc and pid")
        })?;
        joined.insert(parse_at(location, key)?, parse_at(location, &other.component_name())?);
    }
    Ok(joined)
}

/// Returns the components of `host` that must be healthy before `sidecar` starts.
pub(crate) fn awaited_components(
    host: &Service,
    sidecar: &Service,
) -> ComposeResult<Vec<ComponentName>> {
    // Only wait for `service_healthy`. Waiting in other cases would deadlock if the host becomes
    // ready only once its sidecar is listening.
    entries(sidecar.definition.get("depends_on"))
        .filter(|(_, dependency)| field(dependency, "condition") == Some(&"service_healthy".into()))
        .filter_map(|(name, _)| host.with_sidecars().find(|service| service.name == name))
        .map(|service| parse_at(&service.definition, &service.component_name()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::spec::tests::image;
    use crate::{Project, Reader, Record, build_spec, export};

    fn read(services: &str) -> (Project, Vec<String>) {
        let mut reader = Reader::default();
        let text = format!("volumes: {{v: }}\nservices: {{{services}}}");
        let files = [reader.parse("test", &text).unwrap()];
        let project = Project::read("p".to_owned(), &files, &[], &[], &mut reader).unwrap();
        let errors = reader.problems.into_lists().1;
        (project, errors.iter().map(|error| error.message().to_owned()).collect())
    }

    #[test]
    fn a_sidecar_is_a_component_of_its_host_and_adds_its_resources_and_dependencies() {
        let (project, errors) = read(
            "a: {image: a, depends_on: [app]}, z: {image: z},
             vpn: {image: vpn, scale: 2, ports: ['80:80'], mem_limit: 100m, cpus: 1},
             app: {image: app, network_mode: 'service:vpn', user: www, restart: 'no', mem_limit: 200m,
                   depends_on: {z: , vpn: {condition: service_healthy}}}",
        );
        assert_eq!(errors, [""; 0]);
        let names: Vec<_> = project.services.iter().map(|service| service.name.as_str()).collect();
        assert_eq!(names, ["z", "vpn", "a"]);

        let vpn = &project.services[1];
        let mut base = image("1", 9);
        base.add_sidecar(&vpn.sidecars[0], image("1", 9)).unwrap();
        let spec = build_spec("p", vpn, &base, &mut Default::default());
        let sidecar = &spec.components["sidecar-app"];
        assert!(sidecar.endpoints.is_empty());
        assert_eq!(sidecar.container.user.as_deref(), Some("www"));
        assert_eq!(
            (spec.resources.memory_bytes, spec.memory_limit_bytes),
            (128 << 20, Some(300 << 20))
        );
        assert_eq!((spec.resources.cpu_millis, spec.cpu_limit_millis), (100, None));
        assert_eq!(spec.restart.as_str(), "on-failure");
        assert_eq!(sidecar.sidecar_restart, Some(conduct_model::Restart::Never));
        assert_eq!(json!(sidecar.starts_after), json!(["main"]));
        assert_eq!(
            json!([spec.depends_on, project.services[2].depends_on]),
            json!([["z"], ["vpn"]])
        );

        let record = Record::new(vpn, [].into());
        let exported = export("p", &[("vpn", &record, Some(2))]).unwrap();
        assert_eq!(exported["services"]["app"]["network_mode"], "service:vpn");
    }

    #[test]
    fn invalid_sidecar_settings_are_reported() {
        for (joined, keys, expected) in [
            ("a", "ports: ['1:1']", "b shares the network of a, so it cannot have ports"),
            ("a", "networks: [default]", "b shares the network of a, so it cannot have networks"),
            ("a", "scale: 3", "b runs once in each instance of a"),
            ("a", "deploy: {mode: replicated-job}", "b cannot be a job: b and a stop together"),
            ("a", "volumes: ['v:/v']", "2 replicas would write to the volume v"),
            ("j", "", "j cannot be a job: b and j stop together"),
            ("x", "", "there is no service x in the active profiles"),
            ("c", "", "network_mode forms a cycle among b, c"),
        ] {
            let other = if joined == "c" { "b" } else { "a" };
            let (_, errors) = read(&format!(
                "a: {{image: a, scale: 2}}, j: {{image: j, deploy: {{mode: replicated-job}}}},
                 c: {{image: c, network_mode: 'service:{other}'}},
                 b: {{image: b, network_mode: 'service:{joined}', {keys}}}"
            ));
            assert_eq!(errors, [expected]);
        }
    }
}
