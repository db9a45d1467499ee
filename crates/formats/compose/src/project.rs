//! What concerns several services of a project: its name, profiles, and the order of starts.

use std::path::Path;

use conduct_hocon::Value;
use conduct_model::{Networking, SortedMap, SortedSet, Transport};

use crate::document::Reader;
use crate::folder::Folder;
use crate::mounts::{Mounts, lenders, normal, service_of_container};
use crate::normal::{SECTIONS, normal_file};
use crate::numbered::Numbered;
use crate::overlay::{Base, overlay};
use crate::service::{Service, family, joined_service};
use crate::sidecars::{find_hosts, move_into_hosts};
use crate::syntax::Environment;
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, map_texts, text};

const SERVICES_MAX: usize = 200;
/// Of `PROJECT-SERVICE`.
const FULL_NAME_BYTES_MAX: usize = 128;

pub struct Project {
    pub name: String,
    /// Those of the active profiles, with sidecars inside their hosts. Each comes after those that it depends on.
    pub services: Vec<Service>,
    /// The names of the services of all profiles.
    pub declared: SortedSet<String>,
    /// The merged files, and the same as services are read from it.
    written: Value,
    document: Value,
    folder: Folder,
    variables: Environment,
    numbered: Numbered,
}

impl Project {
    pub const NAME_BYTES_MAX: usize = 63;

    /// `named` services count whatever their profiles are. The project is incomplete if the reader has
    /// errors afterwards.
    pub fn read(
        name: String,
        files: &[Value],
        (profiles, named): (&[String], &[String]),
        reader: &mut Reader,
    ) -> Parsed<Project> {
        let mut written = reader.merge_files(files)?;
        let numbered = Numbered::expand(&name, &mut written, &mut reader.budget)?;
        let document = simplified(&name, &written);
        let services =
            read_services(&name, &document, (profiles, &numbered.resolve(named)), reader);
        let services = reader.problems.keep(services).unwrap_or_default();
        let declared = entries(document.get("services")).map(|(name, _)| name.to_owned());
        let declared = declared.chain(numbered.services().cloned()).collect();
        let (folder, variables) = (reader.folder.clone(), reader.variables.values.clone());
        Ok(Project { name, services, declared, written, document, folder, variables, numbered })
    }

    /// Leaves out the services that are not named, and that no named one depends on.
    pub fn keep_only(&mut self, named: &[String], with_dependencies: bool) {
        let named = self.numbered.resolve(named);
        let is_named = |service: &&Service| service.parts().any(|it| named.contains(&it.name));
        let mut needed: SortedSet<String> =
            self.services.iter().filter(is_named).map(|it| it.name.clone()).collect();
        for service in self.services.iter().rev().filter(|_| with_dependencies) {
            if needed.contains(&service.name) {
                needed.extend(service.depends_on.iter().cloned());
            }
        }
        self.services.retain(|it| needed.contains(&it.name));
    }

    /// The services of all profiles that have instances of their own, which sidecars do not.
    pub fn with_instances(&self) -> impl Iterator<Item = &str> {
        let all = entries(self.document.get("services"));
        all.filter(|(_, it)| joined_service(it).is_none()).map(|(name, _)| name)
    }

    /// Whether this is the name of a numbered service or of a replica, also of one above the present scale.
    pub fn is_numbered(&self, name: &str) -> bool {
        self.numbered.has_name_for(name)
    }

    /// For the volume of a numbered replica, that of the first one. Any other name stays.
    pub fn of_first_replica(&self, volume: &str) -> String {
        let parts = volume.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
        let is_numbered = |name: &String| {
            self.services
                .iter()
                .any(|it| self.is_numbered(&it.name) && it.volumes.contains_key(name))
        };
        parts.map(|(key, _)| format!("{key}-0")).filter(is_numbered).unwrap_or(volume.to_owned())
    }

    /// The volumes with two copies.
    pub fn mirrored_volumes(&self) -> SortedSet<String> {
        let parts = self.services.iter().flat_map(Service::parts);
        let all = parts.flat_map(|it| entries(it.component.get("volumes")));
        let mirrored = all.filter(|(_, it)| {
            it.get("copies").is_some_and(|it| it.as_u64().is_ok_and(|it| it > 1))
        });
        mirrored.map(|(name, _)| name.to_owned()).collect()
    }

    pub fn drop_mirrors(&mut self) {
        for name in self.mirrored_volumes() {
            for Service { component, sidecars, .. } in &mut self.services {
                for it in sidecars.iter_mut().map(|it| &mut it.component).chain([component]) {
                    it.remove(&["volumes", &name, "copies"]);
                }
            }
        }
    }

    /// One Compose file with the same meaning as all files together.
    pub fn merged_file(&self) -> Parsed<serde_json::Value> {
        let services = self.services.iter().flat_map(Service::parts).map(|service| {
            let written = self.written.get("services").and_then(|it| it.get(&service.name));
            let mut written = written.cloned().unwrap_or_else(Value::object);
            written.remove(&["env_file"]);
            for (name, value) in entries(service.definition.get("environment")) {
                written.set(&["environment", name], value.clone());
            }
            for (name, _) in
                entries(service.definition.at("build.args")).filter(|it| it.1.is_null())
            {
                if let Some(value) = self.variables.get(name) {
                    written.set(&["build", "args", name], value.as_str());
                }
            }
            (service.name.as_str(), written)
        });
        let absolute = |path: &str| match path.starts_with('/') {
            true => path.to_owned(),
            false => normal(&self.folder.absolute(path).to_string_lossy()).display().to_string(),
        };
        let file = normal_file(&self.name, (&self.written, services.collect()), &absolute)?;
        Ok(map_texts(&file, &mut |text, _| Ok(text.replace('$', "$$")))?.to_json())
    }
}

pub fn is_project_name(name: &str) -> bool {
    name.len() <= Project::NAME_BYTES_MAX
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(is_in_name)
}

/// The name of a project whose files do not name it.
pub fn name_of_folder(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.replace(|c| !is_in_name(c), "").trim_start_matches(['-', '_']).to_owned()
}

fn is_in_name(c: char) -> bool {
    matches!(c, 'a'..='z' | '0'..='9' | '-' | '_')
}

/// Removes empty texts, which variables without a value leave behind, and the names that Docker gives by
/// itself. Names services in place of their containers.
fn simplified(project: &str, original: &Value) -> Value {
    let mut document = original.clone();
    for section in SECTIONS {
        for (key, entry) in entries(original.get(section)) {
            if entry.get("name") == Some(&format!("{project}_{key}").into())
                && entry.get("external").is_none()
            {
                document.remove(&[section, key, "name"]);
            }
        }
    }
    for (name, definition) in entries(original.get("services")) {
        for (key, value) in entries(Some(definition)) {
            if *value == "".into() && !matches!(key, "command" | "entrypoint") {
                document.remove(&["services", name, key]);
            }
        }
        if let Some(mode) = definition.get("network_mode")
            && let Some(container) = mode.as_str().ok().and_then(|it| it.strip_prefix("container:"))
            && let Some(host) = service_of_container(container, original)
        {
            document
                .set(&["services", name, "network_mode"], derived(mode, format!("service:{host}")));
        }
        for (lender, _, place) in lenders(definition, original) {
            if definition.get("depends_on").is_none_or(|it| it.get(lender).is_none()) {
                document
                    .set(&["services", name, "depends_on", lender], derived(place, Value::null()));
            }
        }
    }
    document
}

fn read_services(
    project: &str,
    document: &Value,
    choice: (&[String], &[String]),
    reader: &mut Reader,
) -> Parsed<Vec<Service>> {
    reader.problems.check_keys(
        document,
        &["configs", "name", "networks", "secrets", "services", "volumes"],
        &["version"],
    );
    if !(1..=SERVICES_MAX).contains(&entries(document.get("services")).count()) {
        return Err(Mistake::at(
            document,
            format_args!("a project needs 1 to {SERVICES_MAX} services"),
        ));
    }
    if let Some(networks) = field(document, "networks") {
        networks.as_object().map_err(|it| it.named("networks"))?;
    }
    // Mistakes in these paths are reported when a service uses the secret.
    let secrets = entries(document.get("secrets"))
        .filter_map(|(_, it)| reader.folder.resolve(it.get("file")?).ok());
    reader.folder.secrets = secrets.collect();

    let mut definitions = active_definitions(document, choice, reader)?;
    replace_links(&mut definitions)?;
    let mounts = Mounts::survey(project, document, reader);
    add_awaited_healthchecks(&mut definitions);
    let hosts = find_hosts(&definitions)?;
    let (mut jobs, mut pending) = (SortedSet::new(), Vec::new());
    for (name, definition) in &definitions {
        let bytes_max = FULL_NAME_BYTES_MAX.saturating_sub(project.len() + 1);
        if name.len() > bytes_max {
            let message =
                format!("the name of a service of {project} has at most {bytes_max} bytes");
            return Err(Mistake::at(definition, message));
        }
        let dependencies = dependencies(definition, &definitions, &mut jobs, reader);
        let dependencies = reader.problems.keep(dependencies).unwrap_or_default();
        let dependencies = dependencies.into_iter().chain(joined_service(definition));
        let depends_on = dependencies.map(str::to_owned).collect();
        if let Some(mut service) = Service::read(name, definition, document, reader) {
            mounts.add_to(&mut service, reader);
            pending.push(Service { depends_on, ..service });
        }
    }
    pending.iter_mut().for_each(|it| it.is_job |= jobs.contains(it.name.as_str()));
    // This finds the circles inside an instance, which the move would hide.
    let mut services = in_order(pending)?;
    move_into_hosts(&mut services, &hosts, &mut reader.problems);
    services.sort_by(|one, other| one.name.cmp(&other.name));
    let mut publishers = SortedMap::new();
    for service in &services {
        service.check_volumes(reader);
        let earlier =
            services.iter().filter(|it| it.name < service.name && are_siblings(it, service));
        let mut shared =
            earlier.flat_map(|it| it.volumes.keys()).filter_map(|it| service.volumes.get(it));
        if let Some(volume) = shared.next() {
            let mistake = Mistake::at(
                &volume.place,
                "numbered replicas are on different nodes, and cannot share this folder",
            );
            reader
                .problems
                .add(*mistake.help("use a named volume, of which each gets its own, or add :ro").0);
        }
        overlay(project, service, Base::Unknown, &mut reader.problems);
        for (transport, port) in service.ports.published() {
            if let Some(other) = publishers.insert((transport, port), service)
                && !are_siblings(service, other)
            {
                let other = &other.name;
                let suffix = if transport == Transport::Udp { "/udp" } else { "" };
                let message = format!("{other} already publishes port {port}{suffix}");
                reader.problems.add(*Mistake::at(&service.definition, message).0);
            }
        }
    }
    in_order(services)
}

fn are_siblings(one: &Service, other: &Service) -> bool {
    family(&one.definition).is_some_and(|it| Some(it) == family(&other.definition))
}

/// Each service comes after those that it depends on.
fn in_order(mut pending: Vec<Service>) -> Parsed<Vec<Service>> {
    let mut ordered = Vec::new();
    while !pending.is_empty() {
        let waiting: Vec<String> = pending.iter().map(|it| it.name.clone()).collect();
        ordered.extend(
            pending.extract_if(.., |it| !waiting.iter().any(|name| it.depends_on.contains(name))),
        );
        if pending.len() == waiting.len() {
            let message = format!("depends_on forms a circle among {}", waiting.join(", "));
            let mistake = Mistake::at(&pending[0].definition, message);
            let shares =
                |it: &Service| !it.sidecars.is_empty() || joined_service(&it.definition).is_some();
            return Err(match pending.iter().any(shares) {
                true => {
                    mistake.help("services that share a network start as one; remove a dependency")
                }
                false => mistake,
            });
        }
    }
    Ok(ordered)
}

type Definitions = SortedMap<String, Value>;

fn active_definitions(
    document: &Value,
    (profiles, named): (&[String], &[String]),
    reader: &mut Reader,
) -> Parsed<Definitions> {
    let active = match reader.variables.values.get("COMPOSE_PROFILES") {
        Some(list) if profiles.is_empty() => list.clone(),
        _ => profiles.join(","),
    };
    let mut definitions = Definitions::new();
    for (name, definition) in entries(document.get("services")) {
        let own =
            field(definition, "profiles").map(Value::as_strings).transpose()?.unwrap_or_default();
        if own.is_empty()
            || named.iter().any(|it| it == name)
            || active.split(',').any(|it| it == "*" || own.contains(&it.trim()))
        {
            let mut definition = definition.clone();
            let resolved = reader.resolve_environment(&mut definition);
            reader.problems.keep(resolved);
            definitions.insert(name.to_owned(), definition);
        }
    }
    Ok(definitions)
}

/// `links: [db:database]` is a dependency and an alias.
fn replace_links(definitions: &mut Definitions) -> Parsed<()> {
    let mut aliases: SortedMap<String, Vec<Value>> = SortedMap::new();
    for definition in definitions.values_mut() {
        for link in items(definition.remove(&["links"]).as_ref()) {
            let (target, alias) = link.as_str()?.split_once(':').unzip();
            let target = target.unwrap_or(link.as_str()?);
            if definition.get("depends_on").is_none_or(|it| it.get(target).is_none()) {
                definition.set(&["depends_on", target], derived(link, Value::null()));
            }
            if let Some(alias) = alias {
                aliases.entry(target.to_owned()).or_default().push(derived(link, alias));
            }
        }
    }
    for (name, definition) in definitions {
        if let Some(mut aliases) = aliases.remove(name) {
            // An alias counts in all networks of a service, and must not add one to them.
            let (network, usage) = entries(definition.get("networks")).next().unzip();
            aliases.extend_from_slice(items(usage.and_then(|it| it.get("aliases"))));
            let network = network.unwrap_or(Networking::DEFAULT_NETWORK).to_owned();
            definition.set(&["networks", &network, "aliases"], aliases);
        }
    }
    Ok(())
}

/// An empty `healthcheck` asks for that of the image, also if the service has its own command.
fn add_awaited_healthchecks(definitions: &mut Definitions) {
    let all = definitions.values().flat_map(|it| entries(it.get("depends_on")));
    let awaited = all.filter(|(_, it)| it.get("condition") == Some(&"service_healthy".into()));
    let awaited: SortedSet<String> = awaited.map(|(name, _)| name.to_owned()).collect();
    for (name, definition) in definitions {
        if awaited.contains(name)
            && field(definition, "healthcheck").is_none()
            && definition.at("x-conduct.bundle").is_none()
        {
            definition.set(&["healthcheck"], derived(definition, Value::object()));
        }
    }
}

/// The services that must be ready first. Those that must have ended are also added to `jobs`.
fn dependencies<'d>(
    definition: &'d Value,
    all: &Definitions,
    jobs: &mut SortedSet<&'d str>,
    reader: &mut Reader,
) -> Parsed<SortedSet<&'d str>> {
    let mut names = SortedSet::new();
    for (name, dependency) in entries(definition.get("depends_on")) {
        reader.problems.check_keys(dependency, &["condition", "required"], &["restart"]);
        if !all.contains_key(name) && flag(dependency, "required")? != Some(false) {
            return Err(Mistake::at(
                dependency,
                format_args!("there is no service {name} in the active profiles"),
            ));
        }
        match text(dependency, "condition")? {
            None | Some("service_started" | "service_healthy") => {}
            Some("service_completed_successfully") => jobs.extend([name]),
            Some(other) => {
                return Err(Mistake::at(
                    dependency,
                    format_args!("the condition {other} is not supported"),
                ));
            }
        }
        names.insert(name);
    }
    Ok(names)
}
