//! A service with `network_mode: service:NAME` is a *sidecar*: a further component in the bundle of its
//! *host* NAME. So each instance has both containers, with one network.

use conduct_hocon::Value;
use conduct_model::SortedMap;

use crate::document::Problems;
use crate::service::{IMAGE_COMPONENT, Origin, Service, UNLIMITED_BYTES, duration, joined_service};
use crate::yaml::{Mistake, Parsed, entries, field, required};

/// The annotation that has the image of each sidecar, by the name of its service.
pub const SIDECARS_ANNOTATION: &str = "conduct-sidecars";
/// The annotation that tells a node for which other components a component waits.
const START_AFTER_ANNOTATION: &str = "conduct-start-after";
const IMAGE_TAGS: &str = "annotations.com.lightbend.conductr.oci-image-tags";

/// They concern the network or the whole instance.
const KEYS_OF_HOST: &[&str] = &[
    "deploy.placement",
    "deploy.update_config",
    "dns",
    "dns_search",
    "expose",
    "extra_hosts",
    "hostname",
    "networks",
    "ports",
    "sysctls",
    "x-conduct.apart-from",
    "x-conduct.conf",
    "x-conduct.domains",
    "x-conduct.routes",
];

/// The host of each sidecar. One that joins another sidecar has the same host.
pub(crate) fn find_hosts(
    definitions: &SortedMap<String, Value>,
) -> Parsed<SortedMap<String, String>> {
    let mut hosts = SortedMap::new();
    for (name, mut definition) in definitions {
        let mut chain = vec![name.as_str()];
        while let Some(next) = joined_service(definition) {
            let place = required(definition, "network_mode")?;
            if chain.contains(&next) {
                let message = format!("network_mode forms a circle among {}", chain.join(", "));
                return Err(Mistake::at(place, message).help("remove it from one of them"));
            }
            definition = definitions.get(next).ok_or_else(|| {
                Mistake::at(
                    place,
                    format_args!("there is no service {next} in the active profiles"),
                )
                .help("name the service whose network this one shares")
            })?;
            chain.push(next);
            hosts.insert(name.clone(), next.to_owned());
        }
    }
    Ok(hosts)
}

/// Moves the sidecars into their hosts. Dependencies on a sidecar, and its own, become those of its host.
pub(crate) fn move_into_hosts(
    services: &mut Vec<Service>,
    hosts: &SortedMap<String, String>,
    problems: &mut Problems,
) {
    let sidecars: Vec<_> = services.extract_if(.., |it| hosts.contains_key(&it.name)).collect();
    for sidecar in sidecars {
        // A host that could not be read has an error already.
        let Some(host) = services.iter_mut().find(|it| it.name == hosts[&sidecar.name]) else {
            continue;
        };
        problems.keep(check(host, &sidecar));
        for (key, what) in [("memory-limit", "memory"), ("cpu-limit", "CPUs")] {
            let (limited, other) = match (host.conf.get(key), sidecar.conf.get(key)) {
                (Some(limit), None) => (limit, &sidecar.name),
                (None, Some(limit)) => (limit, &host.name),
                _ => continue,
            };
            let message = format!(
                "this limit has no effect: services in one network share their {what}; give {other} a limit too"
            );
            problems.warn(limited, message);
        }
        let default = Value::from("on-failure");
        let of_host = host.conf.get("restart").unwrap_or(&default);
        if sidecar.conf.get("restart").is_some_and(|it| it != of_host)
            && let Some(place) =
                ["deploy.restart_policy", "restart"].iter().find_map(|it| sidecar.definition.at(it))
        {
            let (own, name) = (&sidecar.name, &host.name);
            problems
                .warn(place, format!("this has no effect: {own} restarts together with {name}"));
        }
        host.depends_on.extend(sidecar.depends_on.clone());
        host.declarations.overlay(sidecar.declarations.clone());
        host.volumes.extend(sidecar.volumes.clone());
        host.node_paths.extend(sidecar.node_paths.clone());
        host.copies.extend(sidecar.copies.clone());
        host.secrets.extend(sidecar.secrets.clone());
        host.files.extend(sidecar.files.clone());
        host.sidecars.push(sidecar);
    }
    for service in services {
        let all = service.depends_on.iter().map(|it| hosts.get(it).unwrap_or(it));
        service.depends_on = all.filter(|it| **it != service.name).cloned().collect();
    }
}

fn check(host: &Service, sidecar: &Service) -> Parsed<()> {
    let (name, own, definition) = (&host.name, &sidecar.name, &sidecar.definition);
    let mode = required(definition, "network_mode")?;
    let at = |key: &&str| definition.at(key).filter(|it| !it.is_null());
    if let Some((key, place)) = KEYS_OF_HOST.iter().find_map(|key| Some((key, at(key)?))) {
        let message = format!("{own} shares the network of {name}, so it cannot have {key}");
        return Err(Mistake::at(place, message).help(format!("move it to {name}")));
    }
    if [host, sidecar].iter().any(|it| !matches!(it.origin, Origin::Image(_) | Origin::Build(_))) {
        return Err(Mistake::at(mode, "only services with image or build can share a network")
            .help("add a component to the bundle instead"));
    }
    if let Some(job) = [sidecar, host].iter().find(|it| it.is_job) {
        let message = format!("{} cannot be a job: {own} and {name} end together", job.name);
        return Err(Mistake::at(mode, message)
            .help("remove network_mode, and let them call each other by their names"));
    }
    let count = |it: &Service| (it.replicas, it.is_global());
    if let Some(place) = ["deploy.replicas", "scale", "deploy.mode"].iter().find_map(at)
        && count(host) != count(sidecar)
    {
        let message = format!("{own} runs once in each instance of {name}");
        return Err(Mistake::at(place, message).help(format!("set the replicas only in {name}")));
    }
    Ok(())
}

/// Adds the `bundle.conf` of a sidecar's image to that of its host's image.
pub fn add_sidecar_image(conf: &mut Value, sidecar: &Service, image: &Value) {
    let name = sidecar.component_name();
    for parent in ["components", IMAGE_TAGS] {
        if let Some(value) = image.at(parent).and_then(|it| it.get(IMAGE_COMPONENT)) {
            conf.set(&Vec::from_iter(parent.split('.').chain([&*name])), value.clone());
        }
    }
    // All ports are those of the host.
    conf.set(&["components", &name, "endpoints"], Value::object());
}

/// Adds `own`, the top-level keys that a sidecar would have alone, to those of its host.
pub(crate) fn add_settings(conf: &mut Value, host: &Service, sidecar: &Service, own: &Value) {
    let both = |conf: &Value, key: &str, read: fn(&Value) -> Option<u64>| {
        [conf, own].map(|it| it.get(key).and_then(read))
    };
    let sum = |all: [Option<u64>; 2]| all.into_iter().flatten().reduce(u64::saturating_add);
    for key in ["cpu-limit", "disk-space", "memory", "memory-limit", "nr-of-cpus"] {
        let is_cpu = key.contains("cpu");
        let amounts = match is_cpu {
            true => both(conf, key, |it| it.as_decimal().ok()?.times_rounded_up(1000)),
            false => both(conf, key, |it| it.as_bytes().ok()),
        };
        match sum(amounts) {
            Some(_) if key.ends_with("-limit") && amounts.contains(&None) => {
                conf.remove(&[key]);
            }
            Some(millis) if is_cpu => {
                let cpus = Value::number(&format!("{}.{:03}", millis / 1000, millis % 1000));
                conf.set(&[key], cpus.expect("this is a number"));
            }
            Some(bytes) => conf.set(&[key], bytes.min(UNLIMITED_BYTES)),
            None => {}
        }
    }
    let [start, stop] =
        ["start-timeout", "stop-grace"].map(|key| both(conf, key, |it| it.as_duration_ms().ok()));
    for (key, millis) in [("start-timeout", sum(start)), ("stop-grace", stop[0].max(stop[1]))] {
        if let Some(millis) = millis {
            conf.set(&[key], duration(millis));
        }
    }
    for (name, usage) in entries(own.get("secrets")) {
        conf.set(&["secrets", name], usage.clone());
    }
    for (name, writers) in entries(own.get("remote-volumes")) {
        conf.set(&["remote-volumes", name], writers.clone());
    }
    if let Some(exclusive) = own.get("exclusive") {
        conf.set(&["exclusive"], exclusive.clone());
    }

    let image = if let Origin::Image(name) = &sidecar.origin { name } else { "built" };
    conf.set(&["annotations", SIDECARS_ANNOTATION, &sidecar.name], image);
    // Other conditions would never hold if the host is ready only when its sidecar listens.
    let awaited = entries(sidecar.definition.get("depends_on"))
        .filter(|(_, it)| field(it, "condition") == Some(&"service_healthy".into()))
        .filter_map(|(name, _)| host.parts().find(|it| it.name == name));
    let awaited: Vec<_> = awaited.map(Service::component_name).collect();
    if !awaited.is_empty() {
        let keys = ["annotations", START_AFTER_ANNOTATION, &sidecar.component_name()];
        conf.set(&keys, awaited.join(" "));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Base, Project, Reader, Record, add_sidecar_image, export, overlay};

    fn read(services: &str) -> (Project, Vec<String>) {
        let mut reader = Reader::default();
        let text = format!("volumes: {{v: }}\nservices: {{{services}}}");
        let files = [reader.parse("test", &text).unwrap()];
        let project = Project::read("p".to_owned(), &files, (&[], &[]), &mut reader).unwrap();
        let errors = reader.problems.into_lists().1;
        (project, errors.iter().map(|it| it.message().to_owned()).collect())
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
        let names: Vec<_> = project.services.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(names, ["z", "vpn", "a"]);

        let vpn = &project.services[1];
        let image = json!({"components": {"main": {"endpoints": {
            "main-tcp-9": {"bind-protocol": "tcp", "bind-port": 9},
        }}}});
        let mut base = image.clone().into();
        add_sidecar_image(&mut base, &vpn.sidecars[0], &image.into());
        assert_eq!(base.to_json()["components"]["sidecar-app"]["endpoints"], json!({}));
        let conf = overlay("p", vpn, Base::Image(&base), &mut Default::default()).to_json();
        assert_eq!(conf["components"]["sidecar-app"]["container"], json!({"user": "www"}));
        assert_eq!([&conf["memory"], &conf["memory-limit"]], [128 << 20, 300 << 20]);
        assert_eq!((conf["nr-of-cpus"].as_f64(), conf.get("cpu-limit")), (Some(0.1), None));
        assert_eq!(conf.get("restart"), None);
        assert_eq!(conf["annotations"]["conduct-start-after"], json!({"sidecar-app": "main"}));

        let [record, caller] = [vpn, &project.services[2]].map(|it| Record::new(it, [].into()));
        assert_eq!([record.depends_on(), caller.depends_on()], [["z"], ["vpn"]]);
        let exported = export("p", &[("vpn", &record, Some(2))]).unwrap();
        assert_eq!(exported["services"]["app"]["network_mode"], "service:vpn");
    }

    #[test]
    fn what_a_sidecar_cannot_have_is_named() {
        for (joined, keys, expected) in [
            ("a", "ports: ['1:1']", "b shares the network of a, so it cannot have ports"),
            ("a", "networks: [default]", "b shares the network of a, so it cannot have networks"),
            ("a", "scale: 3", "b runs once in each instance of a"),
            ("a", "deploy: {mode: replicated-job}", "b cannot be a job: b and a end together"),
            ("a", "volumes: ['v:/v']", "2 replicas would write to the volume v"),
            ("j", "", "j cannot be a job: b and j end together"),
            ("x", "", "there is no service x in the active profiles"),
            ("c", "", "network_mode forms a circle among b, c"),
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
