//! What each key of a Compose service means in terms of `bundle.conf`. Values are checked here only if
//! they have to be converted; the reader of `bundle.conf` checks the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use conduct_bundle::conf::VOLUME_KEYS;
use conduct_hocon::{Kind, Value};
use conduct_model::{Constraint, SECRET_BYTES_MAX};

use crate::build::Build;
use crate::document::Reader;
use crate::folder::{Entry, Folder};
use crate::networking::{self, Ports};
use crate::syntax::{bytes, millis, words};
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, mapping, required, text};

const SUPPORTED: &[&str] = &[
    "annotations",
    "build",
    "cap_add",
    "cap_drop",
    "command",
    "configs",
    "container_name",
    "cpus",
    "depends_on",
    "deploy",
    "devices",
    "dns",
    "dns_search",
    "entrypoint",
    "env_file",
    "environment",
    "expose",
    "extends",
    "extra_hosts",
    "healthcheck",
    "hostname",
    "image",
    "init",
    "labels",
    "links",
    "mem_limit",
    "mem_reservation",
    "network_mode",
    "networks",
    "platform",
    "ports",
    "privileged",
    "profiles",
    "read_only",
    "restart",
    "scale",
    "secrets",
    "security_opt",
    "shm_size",
    "stop_grace_period",
    "stop_signal",
    "sysctls",
    "tmpfs",
    "ulimits",
    "user",
    "volumes",
    "working_dir",
    "x-conduct",
];
const IGNORED: &[&str] = &["attach", "develop", "logging", "pull_policy", "stdin_open", "tty"];

pub(crate) const REPLICAS_MAX: u32 = 1000;

/// Docker has no time limit for a start, and databases create their files during the first one.
pub(crate) const START_MILLIS_MIN: u64 = 120_000;

/// The folder of a configuration's archive in which mounted files have the paths of their targets.
const FILES: &str = "files";

/// The name of an image's bundle and component. It is the same for all services, so that the cluster
/// stores an image once.
pub const IMAGE_COMPONENT: &str = "main";

/// As under Docker, a service has no limits unless it asks for them. This is the largest size.
pub(crate) const UNLIMITED_BYTES: u64 = 1 << 50;

/// A container with `NET_ADMIN` gets this device.
const TUN: &str = "/dev/net/tun";

#[derive(Debug, PartialEq, Eq)]
pub enum Origin {
    Image(String),
    Build(Build),
    LocalBundle(PathBuf),
    RemoteBundle(String),
}

/// How the instances of a changed service are replaced.
#[derive(Debug, Default)]
pub struct Update {
    pub stops_first: bool,
    /// Instances per step. 0 is all.
    pub parallelism: u32,
    /// Between two steps.
    pub delay: Duration,
    /// How long new instances must run before a step counts as done.
    pub monitor: Option<Duration>,
}

#[derive(Clone)]
pub struct TrackedVolume {
    /// It has to exist before `apply`.
    pub is_external: bool,
    /// Whether the files say that replicas may use it together.
    allows_replicas: bool,
    place: Value,
}

pub struct Service {
    pub name: String,
    pub replicas: u32,
    /// The services that must be ready before it starts.
    pub depends_on: BTreeSet<String>,
    /// Another service waits until this one has ended.
    pub is_job: bool,
    pub origin: Origin,
    pub platform: Option<Value>,
    /// As in the merged files.
    pub definition: Value,
    /// The top-level volumes, secrets, configs and networks that it uses.
    pub(crate) declarations: Value,
    /// Keys for the top level of `bundle.conf`.
    pub(crate) conf: Value,
    /// Keys for the main component.
    pub(crate) component: Value,
    pub(crate) ports: Ports,
    pub constraints: Vec<Constraint>,
    /// Services of the project that should run on other nodes.
    pub(crate) apart_from: Vec<String>,
    /// The volumes that the cluster keeps track of.
    pub volumes: BTreeMap<String, TrackedVolume>,
    /// The sources of writable copies, by the volume that each would be if it were empty.
    pub copies: BTreeMap<String, String>,
    /// External secrets have no value here.
    pub secrets: BTreeMap<String, Option<Vec<u8>>>,
    pub files: BTreeMap<String, Entry>,
    pub update: Update,
    /// The services that share its network. Its dependencies, volumes, secrets and files include theirs.
    pub sidecars: Vec<Service>,
}

/// The names under which other services reach a service.
fn hostnames(name: &str, definition: &Value) -> Vec<Value> {
    let aliases = entries(definition.get("networks")).flat_map(|(_, it)| items(it.get("aliases")));
    let others =
        ["container_name", "hostname"].into_iter().filter_map(|key| field(definition, key));
    let all = others.chain(aliases).cloned().chain([derived(definition, name)]);
    all.map(|it| (it.to_line(), it)).collect::<BTreeMap<_, _>>().into_values().collect()
}

/// The name of a sidecar's component. It sorts after that of the host, which stays the first one.
pub fn sidecar_component(service: &str) -> String {
    format!("sidecar-{service}")
}

/// The NAME of `network_mode: service:NAME`.
pub(crate) fn joined_service(definition: &Value) -> Option<&str> {
    definition.get("network_mode")?.as_str().ok()?.strip_prefix("service:")
}

pub(crate) fn duration(millis: u64) -> Value {
    format!("{millis} ms").into()
}

impl Service {
    /// Records all mistakes in the reader. `None` if it is unknown what the service runs.
    pub(crate) fn read(
        name: &str,
        definition: &Value,
        document: &Value,
        reader: &mut Reader,
    ) -> Option<Service> {
        reader.problems.check_keys(definition, SUPPORTED, IGNORED);
        let origin = origin(definition, reader);
        let mut service = Service {
            name: name.to_owned(),
            replicas: 1,
            depends_on: BTreeSet::new(),
            is_job: false,
            origin: reader.problems.keep(origin)?,
            platform: None,
            definition: definition.clone(),
            declarations: Value::object(),
            conf: mapping(definition, [("hostnames", hostnames(name, definition).into())]),
            component: mapping(definition, []),
            ports: Ports::default(),
            constraints: Vec::new(),
            apart_from: Vec::new(),
            volumes: BTreeMap::new(),
            copies: BTreeMap::new(),
            secrets: BTreeMap::new(),
            files: BTreeMap::new(),
            update: Update { parallelism: 1, ..Update::default() },
            sidecars: Vec::new(),
        };
        // `deploy` comes last, because it wins over the older keys with the same meaning.
        let mut keys: Vec<_> = entries(Some(definition)).filter(|it| !it.1.is_null()).collect();
        keys.sort_by_key(|(key, _)| *key == "deploy");
        for (key, value) in keys {
            let is_list = matches!(
                key,
                "configs"
                    | "devices"
                    | "expose"
                    | "ports"
                    | "secrets"
                    | "security_opt"
                    | "tmpfs"
                    | "volumes"
            );
            for value in if is_list { items(Some(value)) } else { std::slice::from_ref(value) } {
                let result = service.read_key(key, value, document, reader);
                reader.problems.keep(result);
            }
        }
        service.ports.write(definition, &mut service.conf);
        let results = (&mut service.conf, &mut service.declarations);
        networking::read_networks(definition, document, results, &mut reader.problems);
        Some(service)
    }

    pub(crate) fn check_volumes(&self, reader: &mut Reader) {
        for (name, volume) in &self.volumes {
            if self.is_global() {
                let message =
                    format!("a global service runs on all nodes, and the volume {name} is on one");
                let help = "for a folder on each node, add x-conduct: {per-node: true} to the top-level volume";
                reader.problems.add(*Mistake::at(&volume.place, message).help(help).0);
            } else if self.replicas > 1 && !volume.allows_replicas {
                let message =
                    format!("{} replicas would write to the volume {name}", self.replicas);
                let help = "if the program allows that, add x-conduct: {shared: true} to the top-level \
                            volume; for a folder on each node, add x-conduct: {per-node: true}";
                reader.problems.add(*Mistake::at(&volume.place, message).help(help).0);
            }
        }
    }

    /// The service itself, and then its sidecars.
    pub fn parts(&self) -> impl Iterator<Item = &Service> {
        std::iter::once(self).chain(&self.sidecars)
    }

    /// The name of the component that runs its image.
    pub fn component_name(&self) -> String {
        let is_sidecar = joined_service(&self.definition).is_some();
        if is_sidecar { sidecar_component(&self.name) } else { IMAGE_COMPONENT.to_owned() }
    }

    /// The path in the configuration's archive of the files that it mounts at `target`.
    fn mounted_path(&self, target: &str) -> String {
        match joined_service(&self.definition) {
            Some(_) => format!("{}{target}", self.component_name()),
            None => format!("{FILES}{target}"),
        }
    }

    /// The mounts whose files are copied from the project: each target, with its path in `files`.
    pub fn copied_mounts(&self) -> impl Iterator<Item = (&str, String)> {
        let mounts = entries(self.component.at("container.mounts"));
        let paths = mounts.map(|(target, _)| (target, self.mounted_path(target)));
        paths.filter(|(_, path)| self.files.contains_key(path))
    }

    /// It has one instance on each node that can run it.
    pub fn is_global(&self) -> bool {
        self.conf.get("global").is_some()
    }

    /// For a key with a list, `value` is one item.
    fn read_key(
        &mut self,
        key: &str,
        value: &Value,
        document: &Value,
        reader: &mut Reader,
    ) -> Parsed<()> {
        let mut container = |it: Value| {
            self.component.set(&["container", &key.replace('_', "-")], derived(value, it));
        };
        match key {
            "hostname" | "init" | "privileged" | "read_only" | "ulimits" | "user"
            | "working_dir" => {
                container(value.clone());
            }
            "command" | "entrypoint" => container(words(value)?),
            "shm_size" => container(bytes(value)?.into()),
            "cap_add" | "cap_drop" => {
                let short =
                    |name: &str| derived(value, name.to_uppercase().trim_start_matches("CAP_"));
                container(Value::list(value.as_strings()?.into_iter().map(short)));
            }
            "extra_hosts" => {
                let mut gateways = Vec::new();
                for (host, address) in entries(Some(value)) {
                    match address.as_str()?.trim_matches(['[', ']']) {
                        "host-gateway" => gateways.push(derived(address, host)),
                        text => {
                            let keys = ["container", "extra-hosts", host];
                            self.component.set(&keys, derived(address, text));
                        }
                    }
                }
                if !gateways.is_empty() {
                    self.conf.set(&["networking", "host-gateways"], derived(value, gateways));
                }
            }
            "environment" => self.component.set(&[key], value.clone()),
            "stop_signal" => {
                let name =
                    format!("SIG{}", value.as_str()?.to_uppercase().trim_start_matches("SIG"));
                self.component.set(&["stop-signal"], derived(value, name));
            }
            "stop_grace_period" => {
                self.conf.set(&["stop-grace"], derived(value, duration(millis(value)?)));
            }
            "labels" | "annotations" => self.conf.set(&["annotations", key], value.clone()),
            "cpus" => self.read_cpus("cpu-limit", value)?,
            "mem_limit" => self.read_memory("memory-limit", value)?,
            "mem_reservation" => self.read_memory("memory", value)?,
            "scale" => self.replicas = replicas(value)?,
            "platform" => self.platform = Some(value.clone()),
            "network_mode" => match value.as_str()? {
                "host" => self.conf.set(&["network"], derived(value, "host")),
                "bridge" => {}
                other if other.starts_with("service:") => {}
                other => return Err(Mistake::unsupported(value, &format!("network_mode {other}"))),
            },
            "devices" => self.check_device(value)?,
            "dns" | "dns_search" | "sysctls" => {
                networking::read_setting(key, value, &self.definition, &mut self.conf)?;
            }
            "security_opt" => match value.as_str()?.replace('=', ":").as_str() {
                // All containers run so.
                "no-new-privileges" | "no-new-privileges:true" => {}
                "label:disable" => {
                    reader.problems.warn(value, "security_opt has no effect here");
                }
                other => return Err(Mistake::unsupported(value, &format!("security_opt {other}"))),
            },
            "tmpfs" => {
                let (target, options) =
                    value.as_str()?.split_once(':').unwrap_or((value.as_str()?, ""));
                let size = options.split(',').find_map(|it| it.strip_prefix("size="));
                if options.split(',').any(|it| !matches!(it, "" | "rw") && !it.starts_with("size="))
                {
                    reader
                        .problems
                        .warn(value, "options of tmpfs other than size have no effect here");
                }
                self.mount_tmpfs(target, size.map(|it| derived(value, it)).as_ref(), value)?;
            }
            "restart" => self.read_restart(value, reader)?,
            "ports" | "expose" => {
                self.ports.read(value, key == "ports", &self.definition, &mut reader.problems)?;
            }
            "volumes" => self.read_volume(value, document, reader)?,
            "secrets" => self.read_secret(value, document, reader)?,
            "configs" => self.read_config(value, document, reader)?,
            "healthcheck" => self.read_healthcheck(value, reader)?,
            "deploy" => self.read_deploy(value, reader)?,
            "x-conduct" => {
                let known = ["apart-from", "bundle", "component", "conf", "routes"];
                reader.problems.check_keys(value, &known, &[]);
                let others = field(value, "apart-from").map(Value::as_strings).transpose()?;
                for other in others.unwrap_or_default() {
                    if document.get("services").is_none_or(|it| it.get(other).is_none()) {
                        let place = required(value, "apart-from")?;
                        return Err(Mistake::at(
                            place,
                            format_args!("there is no service {other}"),
                        ));
                    }
                    self.apart_from.push(other.to_owned());
                }
            }
            // The project reads the keys that concern several services.
            _ => {}
        }
        Ok(())
    }

    fn check_device(&self, device: &Value) -> Parsed<()> {
        let is_tun = device.as_str().is_ok_and(|it| it.split(':').take(2).all(|path| path == TUN));
        if !is_tun {
            return Err(Mistake::unsupported(device, "this device")
                .help(format!("a container can have only {TUN}")));
        }
        let added = field(&self.definition, "cap_add").map(Value::as_strings).transpose()?;
        let is_enough = |name: &&str| {
            matches!(name.to_uppercase().trim_start_matches("CAP_"), "ALL" | "NET_ADMIN")
        };
        if added.iter().flatten().any(is_enough)
            || flag(&self.definition, "privileged")? == Some(true)
        {
            return Ok(());
        }
        Err(Mistake::at(device, format_args!("{TUN} needs the capability NET_ADMIN"))
            .help("add cap_add: [NET_ADMIN]"))
    }

    /// In Compose, 0 means that there is no limit.
    fn read_cpus(&mut self, key: &str, value: &Value) -> Parsed<()> {
        if value.as_decimal()?.whole() != Some(0) {
            self.conf.set(&[key], value.clone());
        }
        Ok(())
    }

    fn read_memory(&mut self, key: &str, value: &Value) -> Parsed<()> {
        if let bytes @ 1.. = bytes(value)? {
            self.conf.set(&[key], derived(value, bytes));
        }
        Ok(())
    }

    fn read_restart(&mut self, value: &Value, reader: &mut Reader) -> Parsed<()> {
        let policy = match value.as_str()? {
            "no" | "none" | "false" => "never",
            "always" | "unless-stopped" | "any" => "always",
            "on-failure" => "on-failure",
            limited if limited.starts_with("on-failure:") => {
                reader.problems.warn(value, "the number of restarts has no effect here");
                "on-failure"
            }
            _ => return Err(value.not("no, always, on-failure or unless-stopped").into()),
        };
        self.conf.set(&["restart"], policy);
        Ok(())
    }

    /// The top-level entry that the `source` of `usage` names.
    fn declaration<'d>(
        &mut self,
        section: &str,
        usage: &'d Value,
        document: &'d Value,
    ) -> Parsed<(&'d str, &'d Value)> {
        let name = required(usage, "source")?.as_str()?;
        let Some(found) = document.get(section).and_then(|it| it.get(name)) else {
            return Err(Mistake::at(
                usage,
                format_args!("{name} is not declared in the top-level {section}"),
            ));
        };
        self.declarations.set(&[section, name], found.clone());
        Ok((name, found))
    }

    fn mount(&mut self, target: &str, mount: Value) {
        let target = target.strip_suffix('/').unwrap_or(target);
        self.component.set(&["container", "mounts", target], mount);
    }

    fn mount_source(
        &mut self,
        target: &str,
        kind: &str,
        source: &str,
        is_read_only: bool,
        place: &Value,
    ) {
        let fields =
            [("type", kind.into()), ("source", source.into()), ("read-only", is_read_only.into())];
        self.mount(target, mapping(place, fields));
    }

    fn mount_tmpfs(&mut self, target: &str, size: Option<&Value>, place: &Value) -> Parsed<()> {
        let size = size.map(bytes).transpose()?.map_or_else(Value::null, Value::from);
        self.mount(target, mapping(place, [("type", "tmpfs".into()), ("size", size)]));
        Ok(())
    }

    /// `keys` are those of a volume in `bundle.conf`.
    fn mount_volume(
        &mut self,
        name: &str,
        target: &str,
        mut keys: Value,
        place: &Value,
    ) -> Parsed<()> {
        if self.component.get("volumes").is_some_and(|it| it.get(name).is_some()) {
            return Err(Mistake::unsupported(place, "mounting a volume twice in one service"));
        }
        keys.set(&["path"], derived(place, target));
        self.component.set(&["volumes", name], keys);
        Ok(())
    }

    fn read_volume(&mut self, volume: &Value, document: &Value, reader: &mut Reader) -> Parsed<()> {
        let supported = ["bind", "read_only", "source", "target", "tmpfs", "type", "volume"];
        reader.problems.check_keys(volume, &supported, &["consistency"]);
        block(volume, "bind", &[], &["create_host_path", "selinux"], reader);
        block(volume, "volume", &[], &["labels"], reader);
        let tmpfs = block(volume, "tmpfs", &["size"], &["mode"], reader);
        let target = required(volume, "target")?.as_str()?.trim_end_matches('/');
        let is_read_only = flag(volume, "read_only")? == Some(true);
        let (mut keys, mut is_external) = (mapping(volume, []), false);
        let name = match (required(volume, "type")?.as_str()?, text(volume, "source")?) {
            ("tmpfs", _) => return self.mount_tmpfs(target, field(&tmpfs, "size"), volume),
            ("volume", None) => {
                keys.set(&["per-node"], true);
                let message = format!(
                    "{target} is empty on each new node and has no snapshots; to keep its data, give the volume a name"
                );
                reader.problems.warn(volume, message);
                return self.mount_volume(&volume_name(&self.name, target), target, keys, volume);
            }
            ("volume", Some(_)) => {
                let (name, declared) = self.declaration("volumes", volume, document)?;
                keys.overlay(volume_keys(declared, reader)?);
                is_external = flag(declared, "external")? == Some(true);
                text(declared, "name")?.unwrap_or(name).to_owned()
            }
            ("bind", Some(source)) if source.ends_with("/docker.sock") => {
                return Err(Mistake::unsupported(volume, "the socket of Docker")
                    .help("Docker does not run these containers"));
            }
            ("bind", Some("/")) => {
                return Err(Mistake::unsupported(volume, "mounting the root folder of a node"));
            }
            ("bind", _) => {
                let path = required(volume, "source")?;
                let source = path.as_str()?;
                let Some(name) = folder_volume(source, &reader.folder) else {
                    self.mount_source(target, "host", source, is_read_only, volume);
                    return Ok(());
                };
                if !reader.folder.is_empty(path)?
                    || is_read_only && !has_writer(&name, document, &reader.folder)
                {
                    if !is_read_only {
                        self.copies.insert(name, source.to_owned());
                        let message = format!(
                            "each instance gets a copy of {source}, and its changes end with the instance; add :ro, or use a volume for data"
                        );
                        reader.problems.warn(volume, message);
                    }
                    let name = self.mounted_path(target);
                    self.mount_source(target, "configuration", &name, is_read_only, volume);
                    return reader.folder.collect(path, &name, &mut self.files);
                }
                // Such a folder is meant for data, as in `./data:/var/lib/mysql`.
                reader.problems.warn(
                    volume,
                    format!("{source} is missing or empty, so the volume {name} takes its place"),
                );
                name
            }
            (other, _) => return Err(Mistake::unsupported(volume, &format!("the type {other}"))),
        };
        if is_read_only {
            let message =
                format!("the volume {name} is writable: volumes cannot be read-only here");
            reader.problems.warn(volume, message);
        }
        let shared = flag(&keys, "shared")?;
        if flag(&keys, "per-node")? != Some(true) {
            if shared.is_none() && count_users(&name, document, &reader.folder) > 1 {
                keys.set(&["shared"], true);
            }
            let (allows_replicas, place) = (shared == Some(true), volume.clone());
            self.volumes
                .insert(name.clone(), TrackedVolume { is_external, allows_replicas, place });
        }
        self.mount_volume(&name, target, keys, volume)
    }

    fn read_secret(&mut self, usage: &Value, document: &Value, reader: &mut Reader) -> Parsed<()> {
        reader.problems.check_keys(usage, &["source", "target"], &["gid", "mode", "uid"]);
        let (key, declared) = self.declaration("secrets", usage, document)?;
        reader.problems.check_keys(
            declared,
            &["environment", "external", "file", "name"],
            &["labels"],
        );
        let value = match field(declared, "environment") {
            _ if flag(declared, "external")? == Some(true) => None,
            Some(name) => Some(variable(name, reader)?.into_bytes()),
            None => Some(reader.folder.read(required(declared, "file")?, SECRET_BYTES_MAX)?),
        };
        if value.as_ref().is_some_and(Vec::is_empty) {
            return Err(Mistake::at(declared, format_args!("the secret {key} is empty")));
        }
        reader.budget.spend(value.as_ref().map_or(0, Vec::len), usage.span())?;
        let name = text(declared, "name")?.unwrap_or(key);
        self.secrets.insert(name.to_owned(), value);
        self.conf.set(&["secrets", name], mapping(usage, []));
        // A bundle finds the file in `$CONDUCT_SECRETS`, and may have no container.
        if matches!(self.origin, Origin::Image(_) | Origin::Build(_))
            || usage.get("target").is_some()
        {
            let target = absolute("/run/secrets", text(usage, "target")?.unwrap_or(key));
            self.mount_source(&target, "secret", name, true, usage);
        }
        Ok(())
    }

    fn read_config(&mut self, usage: &Value, document: &Value, reader: &mut Reader) -> Parsed<()> {
        reader.problems.check_keys(usage, &["source", "target"], &["gid", "mode", "uid"]);
        let (key, declared) = self.declaration("configs", usage, document)?;
        reader.problems.check_keys(
            declared,
            &["content", "environment", "file"],
            &["labels", "name"],
        );
        let target = absolute("", text(usage, "target")?.unwrap_or(key));
        let name = self.mounted_path(&target);
        self.mount_source(&target, "configuration", &name, true, usage);
        let content = match (text(declared, "content")?, field(declared, "environment")) {
            (Some(content), _) => content.to_owned(),
            (None, Some(name)) => variable(name, reader)?,
            (None, None) => {
                return reader.folder.collect(required(declared, "file")?, &name, &mut self.files);
            }
        };
        reader.budget.spend(content.len(), usage.span())?;
        self.files.insert(name, Entry::Text(content));
        Ok(())
    }

    fn read_healthcheck(&mut self, check: &Value, reader: &mut Reader) -> Parsed<()> {
        let supported =
            ["disable", "interval", "retries", "start_interval", "start_period", "test", "timeout"];
        reader.problems.check_keys(check, &supported, &[]);
        let test = match field(check, "test") {
            _ if flag(check, "disable")? == Some(true) => vec!["NONE"],
            Some(test) if matches!(test.kind(), Kind::List(_)) => test.as_strings()?,
            Some(line) => vec!["CMD-SHELL", line.as_str()?],
            None => Vec::new(),
        };
        let command = |words: &[&str]| {
            let words = Value::list(words.iter().map(|it| Value::from(*it)));
            mapping(check, [("type", "command".into()), ("command", words)])
        };
        let mut liveness = match test.as_slice() {
            [] => mapping(check, []),
            ["NONE", ..] => mapping(check, [("type", "none".into())]),
            ["CMD", words @ ..] => command(words),
            ["CMD-SHELL", words @ ..] => command(&[&["/bin/sh", "-c"], words].concat()),
            _ => return Err(Mistake::at(check, "a test begins with CMD, CMD-SHELL or NONE")),
        };
        let span =
            |key| Parsed::Ok(field(check, key).map(millis).transpose()?.filter(|it| *it > 0));
        let retries = field(check, "retries").map(Value::as_u64).transpose()?.filter(|it| *it > 0);
        // The defaults are those of Docker. Without a test, those of the image's test stay.
        let (interval, tries) = (span("interval")?.unwrap_or(30_000), retries.unwrap_or(3));
        let timeout = span("timeout")?.unwrap_or(30_000);
        for (key, value) in [
            ("interval", duration(interval)),
            ("timeout", duration(timeout)),
            ("retries", tries.into()),
        ] {
            if !test.is_empty() || field(check, key).is_some() {
                liveness.set(&[key], derived(check, value));
            }
        }
        let mut start = liveness.clone();
        // Without retries, the node tries until `start-timeout`.
        start.remove(&["retries"]);
        if let Some(interval) = span("start_interval")? {
            start.set(&["interval"], derived(check, duration(interval)));
        }
        self.component.set(&["health"], mapping(check, [("start", start), ("liveness", liveness)]));
        let limit =
            interval.saturating_mul(tries).saturating_add(span("start_period")?.unwrap_or(0));
        self.conf.set(&["start-timeout"], derived(check, duration(limit.max(START_MILLIS_MIN))));
        Ok(())
    }

    fn read_deploy(&mut self, deploy: &Value, reader: &mut Reader) -> Parsed<()> {
        reader.problems.check_keys(
            deploy,
            &["mode", "placement", "replicas", "resources", "restart_policy", "update_config"],
            &["endpoint_mode", "labels", "rollback_config"],
        );
        self.replicas = field(deploy, "replicas").map_or(Ok(self.replicas), replicas)?;

        let resources = block(deploy, "resources", &["limits", "reservations"], &[], reader);
        for (key, cpus, memory) in
            [("limits", "cpu-limit", "memory-limit"), ("reservations", "nr-of-cpus", "memory")]
        {
            let amounts = block(&resources, key, &["cpus", "memory"], &[], reader);
            field(&amounts, "cpus").map_or(Ok(()), |it| self.read_cpus(cpus, it))?;
            field(&amounts, "memory").map_or(Ok(()), |it| self.read_memory(memory, it))?;
        }

        let policy = block(
            deploy,
            "restart_policy",
            &["condition"],
            &["delay", "max_attempts", "window"],
            reader,
        );
        field(&policy, "condition").map_or(Ok(()), |it| self.read_restart(it, reader))?;

        let placement = block(
            deploy,
            "placement",
            &["constraints", "max_replicas_per_node", "preferences"],
            &[],
            reader,
        );
        let constraints = items(placement.get("constraints")).iter();
        self.constraints =
            constraints.filter_map(|it| reader.problems.keep(constraint(it))).collect();
        if let Some(preferences) = field(&placement, "preferences") {
            let labels = items(Some(preferences)).iter().map(spread_label);
            let labels = Value::list(labels.collect::<Parsed<Vec<_>>>()?);
            self.conf.set(&["spread"], derived(preferences, labels));
        }
        if let Some(limit) = field(&placement, "max_replicas_per_node") {
            self.conf.set(&["max-per-node"], limit.clone());
        }

        let supported = ["delay", "failure_action", "monitor", "order", "parallelism"];
        let update = block(deploy, "update_config", &supported, &["max_failure_ratio"], reader);
        for (key, value) in entries(Some(&update)) {
            match (key, value.as_str()?) {
                ("delay", _) => self.update.delay = Duration::from_millis(millis(value)?),
                ("monitor", _) => self.update.monitor = Some(Duration::from_millis(millis(value)?)),
                ("parallelism", _) => self.update.parallelism = replicas(value)?,
                ("order", order @ ("start-first" | "stop-first")) => {
                    self.update.stops_first = order == "stop-first";
                }
                ("order", _) => return Err(value.not("start-first or stop-first").into()),
                ("failure_action", action) if action != "rollback" => {
                    reader.problems.warn(
                        value,
                        "failure_action has no effect here: a failed update is rolled back",
                    );
                }
                _ => {}
            }
        }

        match text(deploy, "mode")? {
            None | Some("replicated") => {}
            Some("replicated-job") => self.is_job = true,
            Some("global") => {
                if let Some(replicas) =
                    field(deploy, "replicas").or(field(&self.definition, "scale"))
                {
                    let mistake =
                        Mistake::at(replicas, "a global service has one instance on each node");
                    return Err(mistake.help("leave out the number of replicas"));
                }
                self.conf.set(&["global"], derived(required(deploy, "mode")?, true));
            }
            Some(other) => {
                let mistake =
                    Mistake::unsupported(required(deploy, "mode")?, &format!("the mode {other}"));
                return Err(mistake.help("use replicated, global or replicated-job"));
            }
        }
        Ok(())
    }
}

fn origin(definition: &Value, reader: &mut Reader) -> Parsed<Origin> {
    let bundle = definition.get("x-conduct").and_then(|it| field(it, "bundle"));
    match (bundle, field(definition, "build"), text(definition, "image")?) {
        (Some(bundle), ..) => match bundle.as_str()?.split_once("://") {
            Some((scheme, _)) if scheme != "file" && !scheme.contains('/') => {
                Ok(Origin::RemoteBundle(bundle.as_str()?.to_owned()))
            }
            _ => {
                // Packing follows links, so all of them are checked first.
                reader.folder.collect(bundle, FILES, &mut BTreeMap::new())?;
                let path = reader.folder.resolve(bundle)?;
                if reader.folder.secrets.iter().any(|secret| secret.starts_with(&path)) {
                    let mistake =
                        Mistake::at(bundle, "this bundle would contain the file of a secret");
                    return Err(mistake.help("move that file out of the bundle's folder"));
                }
                Ok(Origin::LocalBundle(path))
            }
        },
        (None, Some(build), _) => {
            Build::read(build, text(definition, "platform")?, reader).map(Origin::Build)
        }
        (None, None, Some(image)) => match image.parse::<conduct_model::ImageName>() {
            Ok(_) => Ok(Origin::Image(image.to_owned())),
            Err(_) => Err(required(definition, "image")?.not("an image such as nginx:1.27").into()),
        },
        (None, None, None) => {
            Err(Mistake::at(definition, "a service needs image, build or x-conduct.bundle"))
        }
    }
}

/// A mapping whose keys are checked. Null if it is missing.
fn block(
    parent: &Value,
    key: &str,
    supported: &[&str],
    ignored: &[&str],
    reader: &mut Reader,
) -> Value {
    let block = parent.get(key).cloned().unwrap_or_else(Value::null);
    reader.problems.check_keys(&block, supported, ignored);
    block
}

fn replicas(value: &Value) -> Parsed<u32> {
    Ok(value.as_whole(0..=REPLICAS_MAX.into())? as u32)
}

fn variable(name: &Value, reader: &Reader) -> Parsed<String> {
    let text = name.as_str()?;
    let value = reader.variables.values.get(text).cloned();
    value.ok_or_else(|| Mistake::at(name, format_args!("the variable {text} is not set")))
}

fn absolute(folder: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") }
}

/// `folder` and `./db/data` give `folder.db.data`.
fn volume_name(prefix: &str, path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.fold(prefix.to_owned(), |name, part| format!("{name}.{part}"))
}

/// The volume that takes the place of an empty folder. `None` for a path of the node.
fn folder_volume(source: &str, folder: &Folder) -> Option<String> {
    folder.relative(source).map(|path| volume_name("folder", path))
}

/// What a top-level volume says in terms of `bundle.conf`, whose reader checks `x-conduct`.
fn volume_keys(declared: &Value, reader: &mut Reader) -> Parsed<Value> {
    let supported = ["driver", "driver_opts", "external", "name", "x-conduct"];
    reader.problems.check_keys(declared, &supported, &["labels"]);
    if let Some(driver) = text(declared, "driver")?.filter(|it| *it != "local") {
        return Err(Mistake::unsupported(declared, &format!("the driver {driver}")));
    }
    let mut keys = mapping(declared, []);
    if let Some(size) = field(&block(declared, "driver_opts", &["size"], &[], reader), "size") {
        keys.set(&["size"], derived(size, bytes(size)?));
    }
    let known: Vec<&str> = VOLUME_KEYS.iter().copied().filter(|key| *key != "path").collect();
    for (key, value) in entries(Some(&block(declared, "x-conduct", &known, &[], reader))) {
        if known.contains(&key) {
            keys.set(&[key], value.clone());
        }
    }
    Ok(keys)
}

/// The number of services that mount a volume, in all profiles.
fn count_users(volume: &str, document: &Value, folder: &Folder) -> usize {
    let name = |mount: &Value| {
        let source = text(mount, "source").ok()??;
        match text(mount, "type").ok()?? {
            "bind" => folder_volume(source, folder),
            _ => {
                let declared = document.get("volumes")?.get(source)?;
                Some(text(declared, "name").ok()?.unwrap_or(source).to_owned())
            }
        }
    };
    let mounts_it = |service: &Value| {
        items(service.get("volumes")).iter().filter_map(name).any(|it| it == volume)
    };
    entries(document.get("services")).filter(|(_, service)| mounts_it(service)).count()
}

/// Whether any service mounts the folder of this volume without `:ro`.
fn has_writer(volume: &str, document: &Value, folder: &Folder) -> bool {
    entries(document.get("services"))
        .flat_map(|(_, service)| items(service.get("volumes")))
        .filter(|it| matches!(text(it, "type"), Ok(Some("bind"))))
        .filter(|it| !matches!(flag(it, "read_only"), Ok(Some(true))))
        .filter_map(|it| folder_volume(it.get("source")?.as_str().ok()?, folder))
        .any(|name| name == volume)
}

fn constraint(value: &Value) -> Parsed<Constraint> {
    let text = value.as_str()?;
    text.parse().map_err(|_| {
        Mistake::unsupported(value, &format!("the constraint {text}"))
            .help("use node.role, node.labels.NAME or node.ip")
    })
}

/// `spread: node.labels.rack` gives `rack`.
fn spread_label(preference: &Value) -> Parsed<Value> {
    let value = required(preference, "spread")?;
    let label = value.as_str()?.strip_prefix("node.labels.");
    let label = label.ok_or_else(|| value.not("a label such as node.labels.zone"))?;
    Ok(derived(value, label))
}
