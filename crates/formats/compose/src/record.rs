//! Each release carries the part of the Compose file that it was made from.

use conduct_model::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::service::Service;
use crate::yaml::{Parsed, canonical, entries, map_texts};

/// The annotation that has the [`Record`] as JSON.
pub const ANNOTATION: &str = "conduct-compose";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Without the number of replicas: changing it must not make another bundle.
    definition: Value,
    declarations: Value,
    /// A digest of the mounted files, by the target of the mount.
    files: SortedMap<String, String>,
    /// Their definitions, by their names.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    sidecars: SortedMap<String, Value>,
    /// Only if sidecars make it differ from that of the definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    depends_on: Option<SortedSet<String>>,
}

fn definition_of(service: &Service) -> Value {
    let mut definition = service.definition.clone();
    for path in [&["scale"][..], &["profiles"], &["deploy", "replicas"]] {
        definition.remove(path);
    }
    if entries(definition.get("deploy")).next().is_none() {
        definition.remove(&["deploy"]);
    }
    for (name, _) in entries(service.definition.get("depends_on")).filter(|it| it.1.is_null()) {
        definition.set(&["depends_on", name, "condition"], "service_started");
    }
    canonical(&definition).to_json()
}

impl Record {
    pub fn new(service: &Service, files: SortedMap<String, String>) -> Record {
        let written =
            entries(service.definition.get("depends_on")).map(|(name, _)| name.to_owned());
        let written: SortedSet<String> = written.collect();
        Record {
            definition: definition_of(service),
            declarations: canonical(&service.declarations).to_json(),
            files,
            sidecars: service
                .sidecars
                .iter()
                .map(|it| (it.name.clone(), definition_of(it)))
                .collect(),
            depends_on: Some(service.depends_on.clone()).filter(|it| *it != written),
        }
    }

    pub fn depends_on(&self) -> Vec<String> {
        let written =
            self.definition["depends_on"].as_object().into_iter().flat_map(|it| it.keys());
        match &self.depends_on {
            Some(names) => names.iter().cloned().collect(),
            None => written.cloned().collect(),
        }
    }

    /// Those of [`Record::depends_on`] that nothing in the service wants more of than their start.
    pub fn starts_after(&self) -> Vec<String> {
        let definitions = || std::iter::once(&self.definition).chain(self.sidecars.values());
        let only_start = |name: &String| {
            let mut conditions =
                definitions().filter_map(|it| it["depends_on"].get(name)).peekable();
            conditions.peek().is_some()
                && conditions
                    .all(|it| it["condition"].as_str().is_none_or(|it| it == "service_started"))
        };
        self.depends_on().into_iter().filter(only_start).collect()
    }

    /// As the file names it.
    pub fn image(&self) -> Option<&str> {
        self.definition["image"].as_str().filter(|_| self.definition["build"].is_null())
    }

    /// A line for each key that differs.
    pub fn differences(&self, new: &Record) -> Vec<String> {
        let mut lines = Vec::new();
        compare("", &self.definition, &new.definition, &mut lines);
        compare("", &self.declarations, &new.declarations, &mut lines);
        compare("sidecar", &json!(self.sidecars), &json!(new.sidecars), &mut lines);
        for (target, digest) in &new.files {
            if self.files.get(target).is_some_and(|old| old != digest) {
                lines.push(format!("content of {target}: changed"));
            }
        }
        lines
    }
}

/// A Compose file that gives the same releases. Each service has its name, and its number of replicas
/// unless it is global.
pub fn export(project: &str, services: &[(&str, &Record, Option<u32>)]) -> Parsed<Value> {
    let mut file = conduct_hocon::Value::from(json!({"name": project, "services": {}}));
    for (name, record, replicas) in services {
        let mut definition = conduct_hocon::Value::from(record.definition.clone());
        if let Some(replicas) = replicas.filter(|it| *it != 1) {
            definition.set(&["deploy", "replicas"], replicas);
        }
        file.set(&["services", name], canonical(&definition));
        for (name, definition) in &record.sidecars {
            file.set(&["services", name], conduct_hocon::Value::from(definition.clone()));
        }
        file.overlay(record.declarations.clone().into());
    }
    Ok(map_texts(&file, &mut |text, _| Ok(text.replace('$', "$$")))?.to_json())
}

fn compare(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    /// Other keys, such as `environment` and `command`, often have passwords, and the output of `diff`
    /// ends up in the logs of build servers.
    const SHOWN: [&str; 9] =
        ["cpus", "deploy", "expose", "image", "mem_", "ports", "restart", "stop_", "user"];
    let keys: SortedSet<&String> =
        [old, new].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys()).collect();
    for key in &keys {
        compare(format!("{path}.{key}").trim_start_matches('.'), &old[key], &new[key], lines);
    }
    if old == new || !keys.is_empty() {
        return;
    }
    let show = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    lines.push(match (old, new) {
        _ if SHOWN.iter().any(|it| path.starts_with(it)) => {
            format!("{path}: {} → {}", show(old), show(new))
        }
        (Value::Null, _) => format!("{path}: added"),
        (_, Value::Null) => format!("{path}: removed"),
        _ => format!("{path}: changed"),
    });
}
