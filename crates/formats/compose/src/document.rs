//! Makes one document of several Compose files: replaces variables, rewrites short forms as long ones,
//! follows `include` and `extends`, and merges.

use std::path::Path;

use conduct_hocon::{Diagnostic, Kind, Object, Severity, Value, nearest_name};

use crate::folder::Folder;
use crate::syntax::{Environment, Variables};
use crate::yaml::{
    self, Budget, DISCARD, Mistake, Parsed, derived, entries, field, flag, items, mapping,
    required, text,
};

/// For `extends`, and for `include`.
const DEPTH_MAX: usize = 16;
/// For errors, and for warnings.
const SHOWN_PROBLEMS_MAX: usize = 200;

/// Errors and warnings. Reading goes on after an error, to show all of them at once.
#[derive(Debug, Default)]
pub struct Problems {
    errors: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
}

impl Problems {
    pub(crate) fn add(&mut self, problem: Diagnostic) {
        let list = match problem.severity() {
            Severity::Error => &mut self.errors,
            Severity::Warning => &mut self.warnings,
        };
        // With anchors, several services have the same line.
        if list.len() < SHOWN_PROBLEMS_MAX
            && !list.iter().any(|it| it.to_string() == problem.to_string())
        {
            list.push(problem);
        }
    }

    pub(crate) fn warn(&mut self, place: &Value, message: impl Into<String>) {
        self.add(Diagnostic::warning(place.span(), message));
    }

    /// Returns the value or records the mistake.
    pub fn keep<T>(&mut self, result: Parsed<T>) -> Option<T> {
        result.map_err(|mistake| self.add(*mistake.0)).ok()
    }

    /// Warns of `ignored` keys, and refuses all that are neither these, nor `supported`, nor extensions.
    pub(crate) fn check_keys(&mut self, value: &Value, supported: &[&str], ignored: &[&str]) {
        if !value.is_null() {
            self.keep(value.as_object().map_err(Mistake::from));
        }
        for (key, value) in entries(Some(value)).filter(|(key, _)| !supported.contains(key)) {
            if ignored.contains(&key) {
                self.warn(value, format!("{key} has no effect here"));
            } else if !key.starts_with("x-") || key == "x-conduct" {
                let mistake = Diagnostic::error(value.span(), format!("{key} is not supported"));
                self.add(match nearest_name(key, supported.iter().copied()) {
                    Some(near) => mistake.help(format!("did you mean {near}?")),
                    None => mistake,
                });
            }
        }
    }

    /// The warnings and the errors, each in the order of the files, and whether there may be more errors.
    pub fn into_lists(mut self) -> (Vec<Diagnostic>, Vec<Diagnostic>, bool) {
        for list in [&mut self.warnings, &mut self.errors] {
            list.sort_by_key(|it| {
                (it.span().source().map(|it| it.name().to_owned()), it.span().start())
            });
        }
        let is_cut = self.errors.len() == SHOWN_PROBLEMS_MAX;
        (self.warnings, self.errors, is_cut)
    }
}

/// What all steps of reading share.
#[derive(Debug, Default)]
pub struct Reader {
    pub folder: Folder,
    pub variables: Variables,
    pub problems: Problems,
    /// Services get volumes in place of the folders of nodes that they write to.
    pub folders_as_volumes: bool,
    pub(crate) budget: Budget,
}

impl Reader {
    pub fn parse(&mut self, name: &str, text: &str) -> Parsed<Value> {
        let file = yaml::parse(name, text, &mut self.budget)?;
        file.as_object().map_err(|it| it.named("a Compose file"))?;
        self.budget.spend(text.len(), file.span())?;
        Ok(file)
    }

    /// Later files override earlier ones.
    pub(crate) fn merge_files(&mut self, files: &[Value]) -> Parsed<Value> {
        self.merge_in(Path::new(""), files, 0)
    }

    /// Paths in the files begin at `folder`, which is relative to the project.
    fn merge_in(&mut self, folder: &Path, files: &[Value], depth: usize) -> Parsed<Value> {
        let mut document = Value::null();
        for file in files {
            let file = self.interpolate(file)?;
            let mut extended = file.clone();
            for entry in items(extended.remove(&["include"]).as_ref()) {
                merge(&mut document, &self.include(&wrap(entry, "path"), folder, depth)?, "");
            }
            for (name, service) in
                entries(file.get("services")).filter(|it| !it.0.starts_with(DISCARD))
            {
                extended.set(&["services", name], self.extend(service, &file, folder, 0)?);
            }
            for section in ["configs", "secrets"] {
                for (name, declared) in entries(file.get(section)) {
                    extended.set(&[section, name], rebase(declared.clone(), "file", folder)?);
                }
            }
            merge(&mut document, &extended, "");
        }
        Ok(yaml::canonical(&document))
    }

    /// Another project, with its own folder and its own defaults for variables.
    fn include(&mut self, entry: &Value, folder: &Path, depth: usize) -> Parsed<Value> {
        if depth == DEPTH_MAX {
            return Err(Mistake::at(
                entry,
                format_args!("include forms a circle, or has more than {depth} steps"),
            ));
        }
        self.problems.check_keys(entry, &["env_file", "path", "project_directory"], &[]);
        let at = |path: &Value| {
            Parsed::Ok(derived(path, folder.join(path.as_str()?).display().to_string()))
        };
        let all = |key| items(entry.get(key)).iter().map(at).collect::<Parsed<Vec<_>>>();
        let (paths, mut env_files) = (all("path")?, all("env_file")?);
        let first = paths.first().ok_or_else(|| Mistake::at(entry, "path is missing"))?.as_str()?;
        let own = match field(entry, "project_directory") {
            Some(path) => folder.join(path.as_str()?),
            None => Path::new(first).parent().unwrap_or(folder).to_owned(),
        };
        let default = derived(entry, own.join(".env").display().to_string());
        if env_files.is_empty()
            && self.folder.find(&default)?.is_some_and(|it| self.folder.is_file(&it))
        {
            env_files.push(default);
        }
        let (outer, mut inner) = (self.variables.values.clone(), Environment::new());
        env_files.iter().try_for_each(|it| self.read_variables(it, false, &mut inner))?;
        inner.extend(outer.clone());
        self.variables.values = inner;
        let files = paths.iter().map(|it| self.parse(it.as_str()?, &self.folder.read_text(it)?));
        let files = files.collect::<Parsed<Vec<_>>>()?;
        let mut document = self.merge_in(&own, &files, depth + 1)?;
        for (name, service) in entries(document.clone().get("services")) {
            for (variable, _) in entries(service.get("environment")).filter(|it| it.1.is_null()) {
                if let Some(value) = self.variables.values.get(variable) {
                    document.set(&["services", name, "environment", variable], value.as_str());
                }
            }
        }
        self.variables.values = outer;
        document.remove(&["name"]);
        Ok(document)
    }

    fn read_variables(&mut self, path: &Value, is_raw: bool, all: &mut Environment) -> Parsed<()> {
        let (name, content) = (path.as_str()?, self.folder.read_text(path)?);
        self.budget.spend(content.len(), path.span())?;
        let read = self.variables.read_file(&content, is_raw, all);
        read.map_err(|error| Mistake::at(path, format_args!("{name}:{error}")))?;
        self.warn_of_missing_variables(path);
        Ok(())
    }

    pub fn interpolate(&mut self, value: &Value) -> Parsed<Value> {
        yaml::map_texts(value, &mut |text, place| {
            let text = self.variables.interpolate(text).map_err(|why| Mistake::at(place, why))?;
            self.warn_of_missing_variables(place);
            self.budget.spend(text.len(), place.span())?;
            Ok(text)
        })
    }

    pub(crate) fn variable(&self, name: &Value) -> Parsed<String> {
        let text = name.as_str()?;
        let value = self.variables.values.get(text).cloned();
        value.ok_or_else(|| Mistake::at(name, format_args!("the variable {text} is not set")))
    }

    pub fn warn_of_missing_variables(&mut self, place: &Value) {
        for name in std::mem::take(&mut self.variables.missing) {
            self.problems.warn(place, format!("the variable {name} is not set, so it is empty"));
        }
    }

    /// A service with all that it inherits. `folder` is that of `file`, relative to the project.
    fn extend(
        &mut self,
        service: &Value,
        file: &Value,
        folder: &Path,
        depth: usize,
    ) -> Parsed<Value> {
        self.budget.spend_on(service, 0, service.span())?;
        let mut service = long_form(service, folder, &mut self.problems)?;
        let Some(extends) = service.remove(&["extends"]) else {
            return Ok(service);
        };
        if depth == DEPTH_MAX {
            let message = format!("extends forms a circle, or has more than {depth} steps");
            return Err(Mistake::at(&extends, message));
        }
        self.problems.check_keys(&extends, &["file", "service"], &[]);
        let other;
        let (file, folder) = match field(&extends, "file") {
            None => (file, folder),
            Some(path) => {
                let parsed = self.parse(path.as_str()?, &self.folder.read_text(path)?)?;
                other = self.interpolate(&parsed)?;
                (&other, Path::new(path.as_str()?).parent().unwrap_or(folder))
            }
        };
        let name = required(&extends, "service")?.as_str()?;
        let base = file.get("services").and_then(|it| it.get(name));
        let base =
            base.ok_or_else(|| Mistake::at(&extends, format!("there is no service {name}")))?;
        let mut base = self.extend(base, file, folder, depth + 1)?;
        merge(&mut base, &service, "");
        Ok(base)
    }

    /// Replaces `env_file`, and names without a value, by plain entries of `environment`.
    pub(crate) fn resolve_environment(&mut self, service: &mut Value) -> Parsed<()> {
        let mut all = Environment::new();
        for file in items(service.remove(&["env_file"]).as_ref()) {
            self.problems.check_keys(file, &["format", "path", "required"], &[]);
            let path = required(file, "path")?;
            if flag(file, "required")? == Some(false) && self.folder.find(path)?.is_none() {
                continue;
            }
            self.read_variables(path, text(file, "format")? == Some("raw"), &mut all)?;
        }
        let own = service.remove(&["environment"]);
        self.assign(own.as_ref(), &mut all)?;
        if !all.is_empty() {
            let all = derived(own.as_ref().unwrap_or(service), Object::from_iter(all));
            self.budget.spend_on(&all, 0, all.span())?;
            service.set(&["environment"], all);
        }
        Ok(())
    }

    /// Adds the entries of a mapping. A name without a value takes that of the variable.
    pub(crate) fn assign(&self, mapping: Option<&Value>, all: &mut Environment) -> Parsed<()> {
        for (name, value) in entries(mapping) {
            match (value.is_null(), self.variables.values.get(name)) {
                (false, _) => all.insert(name.to_owned(), value.as_str()?.to_owned()),
                (true, Some(value)) => all.insert(name.to_owned(), value.clone()),
                (true, None) => all.remove(name),
            };
        }
        Ok(())
    }
}

/// Mappings are merged, lists are joined, and other values are replaced. `key` names the two values.
fn merge(base: &mut Value, over: &Value, key: &str) {
    match (base.kind(), over.kind()) {
        (Kind::Object(_), Kind::Object(fields)) => {
            for key in fields.keys().filter_map(|key| key.strip_prefix(DISCARD)) {
                base.remove(&[key]);
            }
            for (key, value) in entries(Some(over)) {
                match base.get_mut(key) {
                    Some(earlier) => merge(earlier, value, key),
                    None => base.set(&[key], value.clone()),
                }
            }
        }
        _ if matches!(key, "command" | "entrypoint" | "test") && base.as_object().is_err() => {
            *base = over.clone();
        }
        (Kind::List(earlier), Kind::List(later)) => {
            let identity = |item: &Value| match key {
                "volumes" | "secrets" | "configs" => {
                    item.get("target").or(item.get("source")).unwrap_or(item).to_line()
                }
                _ => item.to_line(),
            };
            let unique: Object =
                earlier.iter().chain(later).map(|it| (identity(it), it.clone())).collect();
            *base = derived(over, Value::list(unique.entries().map(|it| it.value.clone())));
        }
        (Kind::Object(_) | Kind::List(_), Kind::Null) => {}
        _ => *base = over.clone(),
    }
}

/// Gives each key one form, so that files which use different forms can be merged. Paths become
/// relative to the project.
fn long_form(service: &Value, folder: &Path, problems: &mut Problems) -> Parsed<Value> {
    let mut long = derived(service, Value::object());
    if !service.is_null() {
        service.as_object().map_err(|it| it.named("a service"))?;
    }
    let with_path = |value: &Value, key| rebase(wrap(value, key), key, folder);
    for (key, value) in entries(Some(service)) {
        let each = |change: &mut dyn FnMut(&Value) -> Parsed<Value>| {
            items(Some(value)).iter().map(change).collect::<Parsed<Vec<_>>>().map(Value::from)
        };
        let changed = match key {
            _ if value.is_null() => value.clone(),
            "environment" | "labels" | "annotations" | "depends_on" | "networks" | "sysctls" => {
                pairs(value, &['='])?
            }
            "extra_hosts" => pairs(value, &['=', ':'])?,
            "extends" => rebase(wrap(value, "service"), "file", folder)?,
            "env_file" => each(&mut |it| with_path(it, "path"))?,
            "secrets" | "configs" => each(&mut |it| Ok(wrap(it, "source")))?,
            "dns" | "dns_search" | "tmpfs" => each(&mut |it| Ok(it.clone()))?,
            "volumes" => each(&mut |it| long_volume(it, folder, problems))?,
            "x-conduct" if text(value, "bundle")?.is_some_and(|it| it.starts_with('.')) => {
                with_path(value, "bundle")?
            }
            "build" => {
                let mut build = wrap(value, "context");
                if field(&build, "context").is_none() && folder != Path::new("") {
                    build.set(&["context"], derived(value, "."));
                }
                for key in ["additional_contexts", "args", "extra_hosts", "labels", "ssh"] {
                    let separators = if key == "extra_hosts" { &['=', ':'][..] } else { &['='] };
                    if let Some(value) = field(value, key) {
                        build.set(&[key], pairs(value, separators)?);
                    }
                }
                rebase(build, "context", folder)?
            }
            _ => value.clone(),
        };
        long.set(&[key], derived(value, changed));
    }
    Ok(long)
}

/// A text becomes a mapping with this one key.
fn wrap(value: &Value, key: &str) -> Value {
    match value.kind() {
        Kind::Object(_) => value.clone(),
        _ => mapping(value, [(key, value.clone())]),
    }
}

fn rebase(mut value: Value, key: &str, folder: &Path) -> Parsed<Value> {
    if let Some(path) = value.get_mut(key).filter(|_| folder != Path::new(""))
        && !path.as_str()?.starts_with('~')
    {
        *path =
            derived(path, Path::new(".").join(folder).join(path.as_str()?).display().to_string());
    }
    Ok(value)
}

/// A list of `NAME=VALUE` and `NAME` becomes a mapping.
pub(crate) fn pairs(value: &Value, separators: &[char]) -> Parsed<Value> {
    let Kind::List(items) = value.kind() else {
        return Ok(derived(value, value.as_object()?.clone()));
    };
    let mut pairs = Object::default();
    for item in items {
        let (name, value) = item.as_str()?.split_once(separators).unzip();
        pairs.insert(
            name.unwrap_or(item.as_str()?),
            derived(item, value.map_or_else(Value::null, Value::from)),
        );
    }
    Ok(derived(value, pairs))
}

/// `[SOURCE:]TARGET[:OPTIONS]`
fn long_volume(volume: &Value, folder: &Path, problems: &mut Problems) -> Parsed<Value> {
    let mut long = volume.clone();
    if let Kind::String(short) = volume.kind() {
        let mut parts = short.splitn(3, ':');
        let (source, Some(target)) = (parts.next().unwrap_or_default(), parts.next()) else {
            return Ok(mapping(
                volume,
                [("type", "volume".into()), ("target", long), ("volume", Value::object())],
            ));
        };
        let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
        long = mapping(
            volume,
            [
                ("type", kind.into()),
                ("source", source.into()),
                ("target", target.into()),
                (kind, Value::object()),
            ],
        );
        for option in parts.flat_map(|options| options.split(',')) {
            match option {
                "ro" => long.set(&["read_only"], derived(volume, true)),
                "nocopy" => long.set(&["volume", option], derived(volume, true)),
                "z" | "Z" => long.set(&["bind", "selinux"], derived(volume, option)),
                "private" | "rprivate" | "rshared" | "rslave" | "shared" | "slave" => {
                    long.set(&["bind", "propagation"], derived(volume, option));
                }
                "" | "cached" | "consistent" | "delegated" | "rw" => {}
                _ => problems
                    .warn(volume, format!("the option {option} has no effect, as in Docker")),
            }
        }
    }
    if text(&long, "type")? == Some("bind") { rebase(long, "source", folder) } else { Ok(long) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn merged_service(texts: &[&str]) -> serde_json::Value {
        let mut reader = Reader::default();
        let files: Vec<Value> = texts.iter().map(|it| reader.parse("test", it).unwrap()).collect();
        reader.merge_files(&files).unwrap().to_json()["services"]["a"].clone()
    }

    #[test]
    fn a_later_file_is_merged_as_the_specification_says() {
        let first = "services: {a: {command: [x], environment: [A=1, B=2], expose: [1, 2], user: u,
            ports: [1], volumes: ['v:/data']}}";
        let second = "services: {a: {command: [y], environment: {B: 1.10}, expose: [2, 3],
            user: !reset null, ports: !override [2], volumes: ['./d:/data:ro']}}";
        let expected = json!({
            "command": ["y"], "environment": {"A": "1", "B": "1.10"}, "expose": [1, 2, 3], "ports": [2],
            "volumes": [{"type": "bind", "source": "./d", "target": "/data", "read_only": true, "bind": {}}],
        });
        assert_eq!(merged_service(&[first, second]), expected);
    }

    #[test]
    fn own_keys_win_over_merge_keys_and_those_over_extends() {
        let text = "x-1: &one {user: one, image: one}\nx-2: &two {user: two, init: true}\nservices:
            a: {image: own, <<: [*one, *two], extends: b}
            b: {user: b, hostname: b}";
        let expected = json!({"image": "own", "user": "one", "init": true, "hostname": "b"});
        assert_eq!(merged_service(&[text]), expected);
    }
}
