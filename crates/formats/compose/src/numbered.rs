//! `x-conduct: {numbered: true}`: the replicas of `db` become the services `db-0`, `db-1` and so on, each with
//! volumes of its own. So they have names, and releases, rollbacks and volumes need no other rules for them.

use conduct_hocon::Value;
use conduct_model::SortedMap;

use crate::mounts::is_on_one_node;
use crate::service::joined_service;
use crate::yaml::{
    Budget, Mistake, Parsed, derived, entries, field, flag, items, map_texts, mapping, text,
};

/// Stands for the number of a replica in all texts of its service.
const PLACEHOLDERS: [&str; 2] = ["{{number}}", "{{ number }}"];
const REPLICAS_MAX: i64 = 50;

/// The names of the replicas of each numbered service.
#[derive(Default)]
pub(crate) struct Numbered(SortedMap<String, Vec<String>>);

impl Numbered {
    /// Replaces the numbered services of a document by their replicas.
    pub(crate) fn expand(
        project: &str,
        document: &mut Value,
        budget: &mut Budget,
    ) -> Parsed<Numbered> {
        let (original, mut numbered) = (document.clone(), Numbered::default());
        let mut own_volumes = SortedMap::new();
        for (name, definition) in entries(original.get("services")) {
            let own = field(definition, "x-conduct").map(|it| flag(it, "numbered")).transpose()?;
            if own.flatten() != Some(true) {
                continue;
            }
            let names: Vec<_> = (0..count(definition)?).map(|it| format!("{name}-{it}")).collect();
            for (number, own) in names.iter().enumerate() {
                budget.spend_on(definition, 2, definition.span())?;
                let mut replica = replica((name, own), number, definition)?;
                for key in number_volumes(&mut replica, (project, number), &original, document)? {
                    own_volumes.insert(key, name);
                }
                insert(document, &original, ("services", own), replica)?;
            }
            document.remove(&["services", name]);
            numbered.0.insert(name.to_owned(), names);
        }
        for (name, definition) in entries(document.clone().get("services")) {
            for mount in items(definition.get("volumes")) {
                if let Some((key, of)) =
                    volume_key(mount).and_then(|it| own_volumes.get_key_value(it))
                {
                    let message = format!("each replica of {of} has a volume {key} of its own");
                    return Err(
                        Mistake::at(mount, message).help(format!("name one, as in {key}-0"))
                    );
                }
            }
            document.set(&["services", name], numbered.with_replicas(definition)?);
        }
        Ok(numbered)
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// With the replicas in place of each numbered service.
    pub(crate) fn resolve(&self, names: &[String]) -> Vec<String> {
        let resolve =
            |name: &String| self.0.get(name).cloned().unwrap_or_else(|| vec![name.clone()]);
        names.iter().flat_map(resolve).collect()
    }

    /// Whether a numbered service or a replica has this name, or would with a higher scale.
    pub(crate) fn has_name_for(&self, name: &str) -> bool {
        let parts = name.rsplit_once('-');
        self.0.contains_key(name)
            || parts.is_some_and(|(of, number)| {
                self.0.contains_key(of) && number.parse::<u32>().is_ok()
            })
    }

    /// A service that names a numbered one means all its replicas.
    fn with_replicas(&self, definition: &Value) -> Parsed<Value> {
        let mut result = definition.clone();
        if let Some(host) = joined_service(definition).filter(|it| self.0.contains_key(*it)) {
            let mistake = Mistake::at(definition, format_args!("{host} is numbered"));
            return Err(mistake.help(format!("share the network of one replica, as in {host}-0")));
        }
        for (name, dependency) in entries(definition.get("depends_on")) {
            let Some(replicas) = self.0.get(name) else { continue };
            result.remove(&["depends_on", name]);
            replicas.iter().for_each(|it| result.set(&["depends_on", it], dependency.clone()));
        }
        if let Some(others) = definition.at("x-conduct.apart-from").filter(|_| !self.0.is_empty()) {
            let names: Vec<_> = others.as_strings()?.into_iter().map(str::to_owned).collect();
            let names = Value::list(self.resolve(&names).into_iter().map(Value::from));
            result.set(&["x-conduct", "apart-from"], derived(others, names));
        }
        Ok(result)
    }
}

fn count(definition: &Value) -> Parsed<i64> {
    if definition.at("deploy.mode").is_some_and(|it| *it != "replicated".into())
        || joined_service(definition).is_some()
    {
        let message = "a global service, a job or a sidecar cannot be numbered";
        return Err(Mistake::at(definition, message));
    }
    let replicas = definition.at("deploy.replicas").or(field(definition, "scale"));
    Ok(replicas.map(|it| it.as_whole(0..=REPLICAS_MAX)).transpose()?.unwrap_or(1))
}

fn replica((name, own): (&str, &str), number: usize, definition: &Value) -> Parsed<Value> {
    let number = number.to_string();
    let mut replica = map_texts(definition, &mut |text, _| {
        Ok(PLACEHOLDERS.iter().fold(text.to_owned(), |text, it| text.replace(it, &number)))
    })?;
    for path in [&["scale"][..], &["deploy", "replicas"], &["x-conduct", "numbered"]] {
        replica.remove(path);
    }
    if field(&replica, "hostname").is_none() {
        replica.set(&["hostname"], derived(definition, own));
    }
    replica.set(&["x-conduct", "conf", "numbered"], derived(definition, true));
    replica.set(&["x-conduct", "conf", "apart-group"], derived(definition, name));
    Ok(replica)
}

/// Gives a replica volumes of its own, and declares them. Returns the keys that they are made from.
fn number_volumes(
    replica: &mut Value,
    (project, number): (&str, usize),
    original: &Value,
    document: &mut Value,
) -> Parsed<Vec<String>> {
    let (mut mounts, mut keys) = (items(replica.get("volumes")).to_vec(), Vec::new());
    for mount in &mut mounts {
        let Some(key) = volume_key(mount).map(str::to_owned) else { continue };
        let declared = original.get("volumes").and_then(|it| it.get(&key));
        let Some(declared) = declared.filter(|it| is_on_one_node(it)) else { continue };
        let mut own = if declared.is_null() { mapping(declared, []) } else { declared.clone() };
        // Docker writes this name into the files that it has merged.
        own.remove(&["name"]);
        if let Some(name) = text(declared, "name")?.filter(|it| *it != format!("{project}_{key}")) {
            own.set(&["name"], derived(declared, format!("{name}-{number}")));
        }
        let own_key = format!("{key}-{number}");
        insert(document, original, ("volumes", &own_key), own)?;
        let source = derived(mount, own_key);
        mount.set(&["source"], source);
        keys.push(key);
    }
    if !keys.is_empty() {
        replica.set(&["volumes"], mounts);
    }
    Ok(keys)
}

fn volume_key(mount: &Value) -> Option<&str> {
    mount.get("source")?.as_str().ok().filter(|_| mount.get("type") == Some(&"volume".into()))
}

fn insert(
    document: &mut Value,
    original: &Value,
    (section, key): (&str, &str),
    value: Value,
) -> Parsed<()> {
    if let Some(taken) = original.get(section).and_then(|it| it.get(key)) {
        let mistake = Mistake::at(taken, format_args!("a numbered replica needs the name {key}"));
        return Err(mistake.help("remove or rename this entry"));
    }
    document.set(&[section, key], value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Project, Reader};

    const FILE: &str = "
services:
  db:
    image: postgres
    command: run {{number}}
    ports: ['5432:5432']
    volumes: [data:/data, nas:/nas, cache:/cache]
    scale: 2
    x-conduct: {numbered: true}
  app: {image: app, depends_on: [db], volumes: [db-files:/files]}
volumes:
  data:
  db-files: {driver_opts: {type: nfs, device: 'nas:/files'}}
  nas: {driver_opts: {type: nfs, device: 'nas:/archive'}}
  cache: {x-conduct: {per-node: true}}
";

    fn read(text: &str) -> Result<Project, String> {
        let mut reader = Reader::default();
        let files = [reader.parse("test", text).unwrap()];
        let project = Project::read("p".to_owned(), &files, (&[], &[]), &mut reader);
        let project = project.map_err(|it| it.0.message().to_owned())?;
        reader
            .problems
            .into_lists()
            .1
            .first()
            .map_or(Ok(project), |it| Err(it.message().to_owned()))
    }

    #[test]
    fn each_replica_is_a_service_with_its_own_names_and_volumes() {
        let project = read(FILE).unwrap();
        let [_, second, app] = &project.services[..] else { panic!("three services") };
        assert_eq!(Vec::from_iter(second.volumes.keys()), ["data-1"]);
        assert_eq!(second.conf.get("hostnames").unwrap().as_strings().unwrap(), ["db", "db-1"]);
        assert_eq!(
            second.component.at("container.command").unwrap().as_strings().unwrap(),
            ["run", "1"]
        );
        assert_eq!(Vec::from_iter(&app.depends_on), ["db-0", "db-1"]);
        assert!(project.is_numbered("db-2") && !project.is_numbered("db-x"));
        // Only a single writer to a file server has to be alone.
        assert_eq!([second, app].map(|it| it.conf.get("exclusive").is_some()), [false, true]);
    }

    #[test]
    fn volumes_with_different_numbers_of_copies_are_refused_without_the_image() {
        let file = FILE.replace("{per-node: true}", "{copies: 2, size: 1g}");
        let said = read(&file).err().unwrap_or_default();
        assert!(said.contains("cache-0 has two copies, but data-0 has one"), "{said}");
    }

    #[test]
    fn what_would_join_replicas_is_refused() {
        for (old, new, expected) in [
            ("db-files:/files", "data:/files", "each replica of db has a volume data"),
            ("data:/data", "/srv/db:/data", "cannot share this folder"),
            ("  app:", "  db-1:", "needs the name db-1"),
            ("scale: 2", "deploy: {mode: global}", "cannot be numbered"),
        ] {
            let said = read(&FILE.replace(old, new)).err().unwrap_or_default();
            assert!(said.contains(expected), "{said}");
        }
    }
}
