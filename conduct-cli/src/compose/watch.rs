//! Detects changes in the `develop.watch` paths of a project by polling.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_compose::{Origin, Service};
use serde::Deserialize;

use super::files::LoadedProject;
use crate::{Exit, Failure, OrFail as _, Output, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FILES_MAX: usize = 200_000;

#[derive(Deserialize)]
struct Rule {
    path: PathBuf,
    action: String,
    #[serde(default)]
    ignore: Vec<String>,
    #[serde(skip)]
    service: String,
    #[serde(skip)]
    fingerprint: u64,
}

pub(crate) struct Watcher(Vec<Rule>);

impl Watcher {
    pub(crate) fn new(files: &LoadedProject, output: &mut Output) -> Result<Watcher, Failure> {
        let mut all = Vec::new();
        for service in files.project.services.iter().flat_map(Service::with_sidecars) {
            let name = &service.name;
            let Some((rules, dir)) = service.definition.at("develop.watch").zip(files.dir.as_ref())
            else {
                continue;
            };
            let rules: Vec<Rule> = serde_json::from_value(rules.to_json())
                .or_fail(Exit::Usage, format_args!("invalid develop.watch in {name}"))?;
            for mut rule in rules {
                if rule.action != "rebuild" {
                    let effect = if matches!(service.origin, Origin::Build(_)) {
                        "rebuilds the image instead"
                    } else {
                        "only updates bind mounts and configs"
                    };
                    output.warning(format_args!(
                        "{name}: the action {} {effect}",
                        sanitize(&rule.action)
                    ));
                }
                rule.service.clone_from(name);
                rule.path = dir.join(&rule.path).canonicalize().or_fail(
                    Exit::NotFound,
                    sanitize(&format!("could not watch {}", rule.path.display())),
                )?;
                rule.fingerprint = rule.scan()?;
                all.push(rule);
            }
        }
        if all.is_empty() {
            return Err(Failure::new(Exit::Usage, "no service has develop.watch")
                .hint("Example: develop: {watch: [{path: ., action: rebuild}]}"));
        }
        Ok(Watcher(all))
    }

    /// Waits until files change, and a moment longer for related changes. Returns their services.
    pub(crate) async fn next_change(&mut self) -> Result<Vec<String>, Failure> {
        let mut changed = Vec::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let count = changed.len();
            for rule in &mut self.0 {
                let fingerprint = rule.scan()?;
                if std::mem::replace(&mut rule.fingerprint, fingerprint) != fingerprint
                    && !changed.contains(&rule.service)
                {
                    changed.push(rule.service.clone());
                }
            }
            if count > 0 && changed.len() == count {
                return Ok(changed);
            }
        }
    }
}

impl Rule {
    /// Hashes the names, sizes and modification times of the watched files.
    fn scan(&self) -> Result<u64, Failure> {
        let mut hasher = DefaultHasher::new();
        let mut pending = vec![self.path.clone()];
        for _ in 0..FILES_MAX {
            let Some(path) = pending.pop() else { return Ok(hasher.finish()) };
            // Files can disappear during the scan.
            let Ok(metadata) = path.symlink_metadata() else { continue };
            if metadata.is_dir() {
                let entries = path.read_dir().into_iter().flatten().flatten();
                pending.extend(
                    entries.map(|entry| entry.path()).filter(|path| !self.is_ignored(path)),
                );
            } else {
                (path, metadata.len(), metadata.modified().ok()).hash(&mut hasher);
            }
        }
        let message = sanitize(&format!("{} has more than {FILES_MAX} files", self.path.display()));
        Err(Failure::new(Exit::Usage, message).hint("Exclude directories with ignore."))
    }

    fn is_ignored(&self, path: &Path) -> bool {
        let matches = |pattern: &str| match pattern.trim_start_matches("**/").strip_prefix('*') {
            Some(suffix) => path.to_string_lossy().ends_with(suffix),
            None => pattern
                .strip_prefix("**/")
                .map_or_else(|| path == self.path.join(pattern), |name| path.ends_with(name)),
        };
        path.ends_with(".git")
            || self.ignore.iter().any(|pattern| matches(pattern.trim_end_matches("/**")))
    }
}
