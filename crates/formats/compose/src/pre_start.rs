//! Expands Compose's `pre_start` init containers into jobs.
//!
//! The steps of `web` become the jobs `web-pre-start-1`, `web-pre-start-2` and so on. Each depends
//! on the earlier ones, and `web` depends on all of them. The cluster reruns them when a release
//! replaces `web`.

use conduct_hocon::Value;

use crate::document::{Reader, pairs_to_mapping};
use crate::service::joined_service;
use crate::yaml::{ComposeError, ComposeResult, entries, field, flag, items, mapping, spanned};

/// Key that names the service in the definition of one of its steps.
const PARENT_KEY: &str = "x-pre-start-of";
const STEPS_MAX: usize = 16;

/// The keys that a step does not inherit, because they concern the long-running container.
const SERVICE_ONLY_KEYS: &[&str] = &[
    "command",
    "container_name",
    "deploy.replicas",
    "deploy.restart_policy",
    "deploy.update_config",
    "entrypoint",
    "expose",
    "healthcheck",
    "hostname",
    "ports",
    "post_start",
    "pre_start",
    "pre_stop",
    "restart",
    "scale",
    "x-conduct",
];

/// Returns the name of the service if `definition` is one of its steps.
pub(crate) fn parent(definition: &Value) -> Option<&str> {
    definition.get(PARENT_KEY)?.as_str().ok()
}

pub(crate) fn step_names(service: &str, definition: &Value) -> Vec<String> {
    let numbers = 1..=items(definition.get("pre_start")).len();
    numbers.map(|number| format!("{service}-pre-start-{number}")).collect()
}

/// Adds a job to `document` for each step.
pub(crate) fn expand(document: &mut Value, reader: &mut Reader) -> ComposeResult<()> {
    let services = document.get("services").cloned().unwrap_or_else(Value::null);
    for (service, definition) in entries(Some(&services)) {
        let names = step_names(service, definition);
        for (index, step) in items(definition.get("pre_start")).iter().enumerate() {
            let name = &names[index];
            if index == STEPS_MAX {
                return Err(ComposeError::at(
                    step,
                    format!("pre_start can have at most {STEPS_MAX} steps"),
                ));
            }
            if let Some(existing) = services.get(name) {
                let message = format!("a pre_start step of {service} needs the name {name}");
                return Err(ComposeError::at(existing, message).help("rename this service"));
            }

            reader.budget.spend_on(definition, 2, step.span())?;
            let mut job = job_definition(definition, step, reader)?;
            job.set(&[PARENT_KEY], spanned(step, service));
            for earlier in &names[..index] {
                let condition = [("condition", "service_completed_successfully".into())];
                job.set(&["depends_on", earlier], mapping(step, condition));
            }
            document.set(&["services", name], job);
        }
    }
    Ok(())
}

fn job_definition(service: &Value, step: &Value, reader: &mut Reader) -> ComposeResult<Value> {
    let supported =
        ["command", "environment", "image", "per_replica", "privileged", "user", "working_dir"];
    reader.problems.check_keys(step, &supported, &[]);
    for (is_used, feature) in [
        (flag(step, "per_replica")? == Some(true), "per_replica: true"),
        (service.at("x-conduct.replica").is_some(), "pre_start for numbered replicas"),
        (service.at("x-conduct.bundle").is_some(), "pre_start with x-conduct.bundle"),
        (service.at("deploy.mode") == Some(&"global".into()), "pre_start for a global service"),
        (joined_service(service).is_some(), "pre_start for a sidecar"),
    ] {
        if is_used {
            return Err(ComposeError::unsupported(step, feature)
                .help("run the command in the service's entrypoint instead"));
        }
    }
    if field(step, "command").or(field(step, "image")).is_none() {
        return Err(ComposeError::at(step, "a pre_start step needs a command or an image"));
    }

    let mut job = service.clone();
    for key in SERVICE_ONLY_KEYS {
        job.remove(&Vec::from_iter(key.split('.')));
    }
    // A step must not receive the service's traffic.
    for (network, _) in entries(service.get("networks")) {
        job.remove(&["networks", network, "aliases"]);
        job.remove(&["networks", network, "ipv4_address"]);
    }
    if field(step, "image").is_some() {
        job.remove(&["build"]);
        job.remove(&["pull_policy"]);
    }

    if let Some(conf) = service.at("x-conduct.conf") {
        job.set(&["x-conduct", "conf"], conf.clone());
    }
    job.set(&["deploy", "mode"], spanned(step, "replicated-job"));
    for key in ["command", "image", "privileged", "user", "working_dir"] {
        if let Some(value) = field(step, key) {
            job.set(&[key], value.clone());
        }
    }
    if let Some(variables) = field(step, "environment") {
        for (name, value) in entries(Some(&pairs_to_mapping(variables, &['='])?)) {
            job.set(&["environment", name], value.clone());
        }
    }
    Ok(job)
}

#[cfg(test)]
mod tests {
    use crate::{Project, Reader};

    #[test]
    fn steps_run_in_order_with_the_settings_of_their_service() {
        let text = "
volumes: {data: }
services:
  db: {image: db}
  web:
    image: web
    ports: ['80:80']
    depends_on: [db]
    volumes: ['data:/data']
    environment: {A: a, B: b}
    pre_start: [{command: migrate, environment: [B=c]}, {image: seed}]
";
        let mut reader = Reader::default();
        let files = [reader.parse("test", text).unwrap()];
        let mut project = Project::read("p".to_owned(), &files, &[], &[], &mut reader).unwrap();
        assert!(reader.problems.into_lists().1.is_empty());
        project.retain_services(&["web".to_owned()], false);

        let [first, second, web] = &project.services[..] else { panic!("expected two steps") };
        assert!(first.is_job && first.depends_on.contains("db"));
        assert!(second.depends_on.contains(&first.name) && web.depends_on.contains(&second.name));
        assert!(first.origin == web.origin && second.origin != web.origin);
        let environment = first.definition.get("environment").unwrap().to_json();
        assert_eq!(environment, serde_json::json!({"A": "a", "B": "c"}));
        for service in [first, web] {
            let volume = service.component.volumes.values().next().unwrap();
            assert_eq!(volume.access, conduct_model::VolumeAccess::Exclusive);
        }
    }
}
