//! What each key of a Compose service means in terms of `bundle.conf`. Values are checked here only if
//! they have to be converted; the reader of `bundle.conf` checks the others.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use conduct_bundle::conf::is_ipc_sysctl;
use conduct_hocon::{Kind, Object, Value};
use conduct_model::{Constraint, SECRET_BYTES_MAX, SortedMap, SortedSet};

use crate::build::Build;
use crate::document::{Reader, pairs};
use crate::folder::Entry;
use crate::networking::{self, Ports};
use crate::syntax::{Environment, bytes, millis, words};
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
    "gpus",
    "group_add",
    "healthcheck",
    "hostname",
    "image",
    "init",
    "ipc",
    "labels",
    "links",
    "mem_limit",
    "mem_reservation",
    "memswap_limit",
    "network_mode",
    "networks",
    "pid",
    "pids_limit",
    "platform",
    "ports",
    "post_start",
    "pre_stop",
    "privileged",
    "profiles",
    "pull_policy",
    "read_only",
    "restart",
    "runtime",
    "scale",
    "secrets",
    "security_opt",
    "shm_size",
    "stop_grace_period",
    "stop_signal",
    "sysctls",
    "tmpfs",
    "ulimits",
    "use_api_socket",
    "user",
    "userns_mode",
    "volumes",
    "volumes_from",
    "working_dir",
    "x-conduct",
];
/// A service runs without them.
const IGNORED: &[&str] = &[
    "attach",
    "blkio_config",
    "cgroup",
    "cgroup_parent",
    "cpu_count",
    "cpu_percent",
    "cpu_period",
    "cpu_quota",
    "cpu_rt_period",
    "cpu_rt_runtime",
    "cpu_shares",
    "cpuset",
    "develop",
    "device_cgroup_rules",
    "dns_opt",
    "domainname",
    "external_links",
    "isolation",
    "label_file",
    "logging",
    "mac_address",
    "mem_swappiness",
    "oom_kill_disable",
    "oom_score_adj",
    "stdin_open",
    "storage_opt",
    "tty",
    "uts",
];
/// Each of their items is read on its own, so that all mistakes are found.
const LISTS: &[&str] = &[
    "configs",
    "devices",
    "expose",
    "gpus",
    "ports",
    "post_start",
    "pre_stop",
    "secrets",
    "security_opt",
    "tmpfs",
];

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

/// When a registry is asked what the name of an image means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    #[default]
    Always,
    Missing,
    Never,
}

impl FromStr for PullPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PullPolicy, &'static str> {
        match text {
            "always" | "build" | "daily" | "refresh" | "weekly" => Ok(PullPolicy::Always),
            _ if text.starts_with("every_") => Ok(PullPolicy::Always),
            "if_not_present" | "missing" => Ok(PullPolicy::Missing),
            "never" => Ok(PullPolicy::Never),
            _ => Err("always, missing or never"),
        }
    }
}

#[derive(Clone)]
pub struct TrackedVolume {
    /// It has to exist before `apply`.
    pub is_external: bool,
    pub first_files: Option<FirstFiles>,
    /// The volume has no files. It keeps its services on the node that has this folder.
    pub host_folder: Option<String>,
    pub size_bytes: Option<u64>,
    /// Whether the files say that replicas may use it together.
    pub(crate) allows_replicas: bool,
    pub(crate) place: Value,
}

/// What a new volume is filled with.
#[derive(Clone)]
pub struct FirstFiles {
    /// As a path from the project.
    pub source: String,
    pub path: PathBuf,
    pub left_out: SortedSet<PathBuf>,
}

impl FirstFiles {
    /// The name that a single file has in its volume.
    pub const FILE_NAME: &str = "file";
}

pub struct Service {
    pub name: String,
    pub replicas: u32,
    /// The services that must be ready before it starts.
    pub depends_on: SortedSet<String>,
    /// Another service waits until this one has ended.
    pub is_job: bool,
    pub origin: Origin,
    pub platform: Option<Value>,
    pub pull_policy: PullPolicy,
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
    pub volumes: SortedMap<String, TrackedVolume>,
    /// The folders and devices that its node should have, and whether it cannot start without them.
    pub node_paths: SortedMap<String, bool>,
    /// The sources of copies, by the volume that each would be if it held data.
    pub copies: SortedMap<String, String>,
    /// External secrets have no value here.
    pub secrets: SortedMap<String, Option<Vec<u8>>>,
    pub files: SortedMap<String, Entry>,
    pub update: Update,
    /// The services that share its network. Its dependencies, volumes, secrets and files include theirs.
    pub sidecars: Vec<Service>,
}

/// The names under which other services reach a service.
fn hostnames(name: &str, definition: &Value) -> Vec<Value> {
    let aliases = entries(definition.get("networks")).flat_map(|(_, it)| items(it.get("aliases")));
    let others =
        ["container_name", "hostname"].into_iter().filter_map(|key| field(definition, key));
    let all =
        others.chain(aliases).chain(family(definition)).cloned().chain([derived(definition, name)]);
    all.map(|it| (it.to_line(), it)).collect::<SortedMap<_, _>>().into_values().collect()
}

/// The name of a sidecar's component. It sorts after that of the host, which stays the first one.
pub fn sidecar_component(service: &str) -> String {
    format!("sidecar-{service}")
}

/// The numbered service of which this one is a replica.
pub(crate) fn family(definition: &Value) -> Option<&Value> {
    let conf = definition.at("x-conduct.conf")?;
    conf.get("apart-group").filter(|_| flag(conf, "numbered").is_ok_and(|it| it == Some(true)))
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
        let origin = origin(definition, document, reader);
        let mut service = Service {
            name: name.to_owned(),
            replicas: 1,
            depends_on: SortedSet::new(),
            is_job: false,
            origin: reader.problems.keep(origin)?,
            platform: None,
            pull_policy: PullPolicy::default(),
            node_paths: SortedMap::new(),
            definition: definition.clone(),
            declarations: Value::object(),
            conf: mapping(definition, [("hostnames", hostnames(name, definition).into())]),
            component: mapping(definition, []),
            ports: Ports::default(),
            constraints: Vec::new(),
            apart_from: Vec::new(),
            volumes: SortedMap::new(),
            copies: SortedMap::new(),
            secrets: SortedMap::new(),
            files: SortedMap::new(),
            update: Update { parallelism: 1, ..Update::default() },
            sidecars: Vec::new(),
        };
        // `deploy` comes last, because it wins over the older keys with the same meaning.
        let mut keys: Vec<_> = entries(Some(definition)).filter(|it| !it.1.is_null()).collect();
        keys.sort_by_key(|(key, _)| *key == "deploy");
        for (key, value) in keys {
            let is_list = LISTS.contains(&key);
            for value in if is_list { items(Some(value)) } else { std::slice::from_ref(value) } {
                let result = service.read_key(key, value, document, reader);
                reader.problems.keep(result);
            }
        }
        service.ports.write(definition, &mut service.conf);
        let results = (&mut service.conf, &mut service.declarations);
        networking::read_networks((name, definition), document, results, &mut reader.problems);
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
                let help = "if the application allows that, add x-conduct: {shared: true} to the top-level \
                            volume; for a volume for each replica, add x-conduct: {numbered: true} to the service";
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
    pub(crate) fn mounted_path(&self, target: &str) -> String {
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
        if matches!(key, "group_add" | "user") {
            let is_high = |id: &str| id.parse::<u64>().is_ok_and(|it| it > u16::MAX.into());
            if items(Some(value))
                .iter()
                .any(|it| it.as_str().is_ok_and(|it| it.split(':').any(is_high)))
            {
                return Err(Mistake::at(value, "users and groups end at 65535")
                    .help("choose a lower number"));
            }
        }
        let mut container = |it: Value| {
            self.component.set(&["container", &key.replace('_', "-")], derived(value, it));
        };
        match key {
            "hostname" | "init" | "privileged" | "read_only" | "ulimits" | "user"
            | "working_dir" => {
                container(value.clone());
            }
            "command" | "entrypoint" => container(words(value)?),
            "group_add" => container(Value::list(items(Some(value)).iter().cloned())),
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
            "memswap_limit" => {
                let limit = self
                    .definition
                    .at("deploy.resources.limits.memory")
                    .or(field(&self.definition, "mem_limit"));
                if bytes(value).ok() != limit.map(bytes).transpose()? {
                    reader.problems.warn(value, "memswap_limit has no effect here: a service with a memory limit gets no swap");
                }
            }
            "pids_limit" => self.read_pids(value)?,
            "post_start" | "pre_stop" => self.read_hook(key, value, reader)?,
            "pull_policy" => {
                self.pull_policy = value.as_str()?.parse().map_err(|it| value.not(it))?;
            }
            "scale" => self.replicas = replicas(value)?,
            "platform" => self.platform = Some(value.clone()),
            "network_mode" => match value.as_str()? {
                "host" => self.conf.set(&["network"], derived(value, "host")),
                "bridge" | "default" | "none" => {}
                other if other.starts_with("service:") => {}
                other if other.starts_with("container:") => {
                    return Err(Mistake::at(value, "this container is no service of the project")
                        .help("move it into this project; services of two projects cannot share a network"));
                }
                _ => return Err(value.not("bridge, host, none or service:NAME").into()),
            },
            "devices" | "gpus" | "ipc" | "pid" | "runtime" | "security_opt" | "userns_mode" => {
                self.read_kernel_key(key, value, &mut reader.problems)?;
            }
            "dns" | "dns_search" => {
                networking::read_setting(key, value, &self.definition, &mut self.conf)?;
            }
            "sysctls" => {
                let mut of_network = value.clone();
                for (name, setting) in entries(Some(value)).filter(|(name, _)| is_ipc_sysctl(name))
                {
                    self.component.set(&["container", key, name], setting.clone());
                    of_network.remove(&[name]);
                }
                networking::read_setting(key, &of_network, &self.definition, &mut self.conf)?;
            }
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
                let size = size.map(|it| bytes(&derived(value, it))).transpose()?;
                self.mount_memory(target, size, value);
            }
            "restart" => self.read_restart(value, reader)?,
            "ports" | "expose" => {
                self.ports.read(value, key == "ports", &self.definition, &mut reader.problems)?;
            }
            "secrets" => self.read_secret(value, document, reader)?,
            "configs" => self.read_config(value, document, reader)?,
            "healthcheck" => self.read_healthcheck(value, reader)?,
            "deploy" => self.read_deploy(value, reader)?,
            "x-conduct" => {
                let known = [
                    "apart-from",
                    "bundle",
                    "component",
                    "conf",
                    "domains",
                    "names",
                    "numbered",
                    "routes",
                ];
                reader.problems.check_keys(value, &known, &[]);
                field(value, "names")
                    .map(Value::as_object)
                    .transpose()
                    .map_err(|it| it.named("names"))?;
                for (name, check) in entries(value.get("names")) {
                    self.component.set(&["health", "names", name], name_check(check, reader)?);
                }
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

    fn read_hook(&mut self, key: &str, hook: &Value, reader: &mut Reader) -> Parsed<()> {
        reader.problems.check_keys(
            hook,
            &["command", "environment", "user", "working_dir"],
            &["privileged"],
        );
        let mut environment = Environment::new();
        reader.assign(
            field(hook, "environment").map(|it| pairs(it, &['='])).transpose()?.as_ref(),
            &mut environment,
        )?;
        let optional = |key| field(hook, key).cloned().unwrap_or_else(Value::null);
        let fields = [
            ("command", words(required(hook, "command")?)?),
            ("environment", Object::from_iter(environment).into()),
            ("user", optional("user")),
            ("working-dir", optional("working_dir")),
        ];
        self.add_to_list(&key.replace('_', "-"), mapping(hook, fields));
        Ok(())
    }

    /// Without a limit, that of the node counts.
    fn read_pids(&mut self, value: &Value) -> Parsed<()> {
        if !matches!(value.as_str()?, "0" | "-1") {
            self.component.set(&["container", "pids-limit"], value.clone());
        }
        Ok(())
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
    pub(crate) fn declaration<'d>(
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

    pub(crate) fn mount(&mut self, target: &str, mount: Value) {
        let target = target.strip_suffix('/').unwrap_or(target);
        self.component.set(&["container", "mounts", target], mount);
    }

    pub(crate) fn mount_source(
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

    pub(crate) fn mount_memory(&mut self, target: &str, size: Option<u64>, place: &Value) {
        let size = size.map_or_else(Value::null, Value::from);
        self.mount(target, mapping(place, [("type", "tmpfs".into()), ("size", size)]));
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
            Some(name) => Some(reader.variable(name)?.into_bytes()),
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
            (None, Some(name)) => reader.variable(name)?,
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
        let mut liveness = probe(check)?;
        let has_test = liveness.get("type").is_some();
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
            if has_test || field(check, key).is_some() {
                liveness.set(&[key], derived(check, value));
            }
        }
        let mut start = liveness.clone();
        // Without retries, the node tries until `start-timeout`.
        start.remove(&["retries"]);
        if let Some(interval) = span("start_interval")? {
            start.set(&["interval"], derived(check, duration(interval)));
        }
        self.component.set(&["health", "start"], derived(check, start));
        self.component.set(&["health", "liveness"], derived(check, liveness));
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
            let amounts =
                block(&resources, key, &["cpus", "devices", "memory", "pids"], &[], reader);
            field(&amounts, "pids").map_or(Ok(()), |it| self.read_pids(it))?;
            for request in items(amounts.get("devices")) {
                self.read_gpus(request, &mut reader.problems)?;
            }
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
        // All nodes run Linux.
        let constraints = constraints
            .filter(|it| it.to_line().replace([' ', '"'], "") != "node.platform.os==linux");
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

/// What the `test` of a check means. Without one, it has no type.
fn probe(check: &Value) -> Parsed<Value> {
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
    Ok(match test.as_slice() {
        [] => mapping(check, []),
        ["NONE", ..] => mapping(check, [("type", "none".into())]),
        ["CMD", words @ ..] => command(words),
        ["CMD-SHELL", words @ ..] => command(&[&["/bin/sh", "-c"], words].concat()),
        _ => return Err(Mistake::at(check, "a test begins with CMD, CMD-SHELL or NONE")),
    })
}

/// An entry of `x-conduct.names`: a request over HTTP, or a `test` as in `healthcheck`.
fn name_check(check: &Value, reader: &mut Reader) -> Parsed<Value> {
    let keys = ["interval", "path", "port", "retries", "test", "timeout"];
    reader.problems.check_keys(check, &keys, &[]);
    let mut probe = match (field(check, "test"), field(check, "port"), field(check, "path")) {
        (Some(_), None, None) => probe(check)?,
        (None, Some(port), Some(path)) => mapping(
            check,
            [("type", "http".into()), ("port", port.clone()), ("path", path.clone())],
        ),
        _ => {
            let mistake = Mistake::at(check, "a name needs either a port and a path, or a test");
            return Err(mistake.help("as in db-primary: {port: 8008, path: /primary}"));
        }
    };
    for key in ["interval", "timeout"] {
        if let Some(span) = field(check, key) {
            probe.set(&[key], derived(span, duration(millis(span)?)));
        }
    }
    if let Some(retries) = field(check, "retries") {
        probe.set(&["retries"], retries.clone());
    }
    Ok(probe)
}

fn origin(definition: &Value, document: &Value, reader: &mut Reader) -> Parsed<Origin> {
    let bundle = definition.get("x-conduct").and_then(|it| field(it, "bundle"));
    let image = text(definition, "image")?;
    // Another service may build the image that this one names.
    let builders = entries(document.get("services")).filter(|(_, it)| {
        let full = |name: &str| name.strip_suffix(":latest").unwrap_or(name).to_owned();
        image.is_some() && text(it, "image").ok().flatten().map(full) == image.map(full)
    });
    let build = std::iter::once(definition)
        .chain(builders.map(|it| it.1))
        .find_map(|it| field(it, "build"));
    match (bundle, build, image) {
        (Some(bundle), ..) => match bundle.as_str()?.split_once("://") {
            Some((scheme, _)) if scheme != "file" && !scheme.contains('/') => {
                Ok(Origin::RemoteBundle(bundle.as_str()?.to_owned()))
            }
            _ => {
                // Packing follows links, so all of them are checked first.
                reader.folder.collect(bundle, FILES, &mut SortedMap::new())?;
                let path = reader.folder.resolve(bundle)?;
                if reader.folder.secrets.iter().any(|secret| secret.starts_with(&path)) {
                    let mistake =
                        Mistake::at(bundle, "this bundle would contain the file of a secret");
                    return Err(mistake.help("move that file out of the bundle's folder"));
                }
                Ok(Origin::LocalBundle(path))
            }
        },
        (None, Some(build), _) => Build::read(build, document, reader).map(Origin::Build),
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
pub(crate) fn block(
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

fn absolute(folder: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") }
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
