//! What the cluster knows of a project. There is no other state: each bundle carries the part of the
//! Compose file that it was made from.

use std::collections::{BTreeMap, BTreeSet};

use conduct_api::Bundle;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::retry::retry;
use super::yaml::{canonical, map_texts};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

/// The annotation that has the [`Record`] as JSON.
pub(super) const ANNOTATION: &str = "conduct-compose";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// Without the number of replicas: changing it must not make another bundle.
    pub(super) definition: Value,
    pub(super) declarations: Value,
    /// A digest of the mounted files, by the target of the mount.
    pub(super) files: BTreeMap<String, String>,
}

/// A loaded bundle that `conduct apply` has made for a service.
#[derive(Debug)]
pub(crate) struct Release {
    pub bundle: Bundle,
    pub record: Record,
    /// Whether a successor may start while it runs.
    pub(super) can_overlap: bool,
}

impl Release {
    pub(crate) fn service(&self) -> &str {
        &self.bundle.attributes.system_version
    }

    pub(super) fn is_failing(&self) -> bool {
        let bundle = &self.bundle;
        let has_no_result = self.scale() > 0 && bundle.started() == 0 && bundle.completed == 0;
        bundle.last_failure.is_some() && (bundle.has_error || has_no_result)
    }

    pub(crate) fn scale(&self) -> u32 {
        self.bundle.scale()
    }

    /// As its file would have them. A global service counts as one.
    pub(super) fn replicas(&self) -> u32 {
        if self.bundle.is_global { self.scale().min(1) } else { self.scale() }
    }
}

/// Sorted by service. After a failed or interrupted update a service has several, and the one that
/// does most of the work comes first.
pub(super) async fn releases(
    project: &str,
    bundles: &[Bundle],
    session: &mut Session<'_>,
) -> Result<Vec<Release>, Error> {
    let client = session.client()?;
    let mut releases = Vec::new();
    for bundle in bundles {
        let attributes = &bundle.attributes;
        if attributes.system != project
            || bundle.name() != format!("{project}-{}", attributes.system_version)
        {
            continue;
        }
        let failed = format!("could not read the bundle.conf of {}", plain(bundle.name()));
        let source = retry(|| client.bundle_conf(&bundle.bundle_id)).await?;
        let conf = conduct_hocon::parse(&source).or_fail(Exit::Failed, &failed)?;
        if let Some(text) = conf.get("annotations").and_then(|it| it.get(ANNOTATION)?.as_str().ok())
        {
            let record = serde_json::from_str(text).or_fail(Exit::Failed, &failed)?;
            let descriptor = conduct_bundle::conf::read(&source, None).descriptor;
            let can_overlap = descriptor.is_some_and(|it| it.can_overlap());
            releases.push(Release { bundle: bundle.clone(), record, can_overlap });
        }
    }
    releases.sort_by_key(|it| {
        (it.service().to_owned(), std::cmp::Reverse((it.bundle.started(), it.scale())))
    });
    Ok(releases)
}

pub(crate) async fn releases_of(
    project: &str,
    session: &mut Session<'_>,
) -> Result<Vec<Release>, Error> {
    let bundles = session.bundles().await?;
    releases(project, &bundles, session).await
}

/// Each service comes before those that it depends on.
pub(crate) fn in_stop_order(mut releases: Vec<Release>) -> Vec<Release> {
    let mut ordered = Vec::new();
    while !releases.is_empty() {
        let is_needed = |name: &str| {
            releases.iter().any(|it| it.record.definition["depends_on"].get(name).is_some())
        };
        let next = releases.iter().position(|it| !is_needed(it.service()));
        ordered.push(releases.remove(next.unwrap_or(0)));
    }
    ordered
}

/// A Compose file that gives the same bundles.
pub(crate) fn export(project: &str, releases: &[Release]) -> Result<Value, Failure> {
    let mut file = conduct_hocon::Value::from(json!({"name": project, "services": {}}));
    for same_service in releases.chunk_by(|one, other| one.service() == other.service()) {
        let release = &same_service[0];
        let mut definition = conduct_hocon::Value::from(release.record.definition.clone());
        if release.replicas() != 1 && !release.bundle.is_global {
            definition.set(&["deploy", "replicas"], release.scale());
        }
        file.set(&["services", release.service()], canonical(&definition));
        file.overlay(release.record.declarations.clone().into());
    }
    Ok(map_texts(&file, &mut |text, _| Ok(text.replace('$', "$$")))?.to_json())
}

impl Record {
    /// A line for each key that differs.
    pub(super) fn differences(&self, new: &Record) -> Vec<String> {
        let mut lines = Vec::new();
        compare("", &self.definition, &new.definition, &mut lines);
        compare("", &self.declarations, &new.declarations, &mut lines);
        for (target, digest) in &new.files {
            if self.files.get(target).is_some_and(|old| old != digest) {
                lines.push(format!("content of {target}: changed"));
            }
        }
        lines
    }
}

fn compare(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    /// Other keys, such as `environment` and `command`, often have passwords, and the output of `diff`
    /// ends up in the logs of build servers.
    const SHOWN: [&str; 9] =
        ["cpus", "deploy", "expose", "image", "mem_", "ports", "restart", "stop_", "user"];
    let keys: BTreeSet<&String> =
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
