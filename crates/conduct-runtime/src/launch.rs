//! Starts instances. [`prepare`] unpacks a bundle into its run folder. [`Launcher`] allocates
//! ports, writes the start scripts and starts the shim.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Permissions};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use conduct_bundle::archive::{self, Archive, extract};
use conduct_bundle::conf::{ConfTexts, extra_privilege};
use conduct_model::{
    BindProtocol, BundleId, Component, ComponentName, Descriptor, Digest, EnvName, FileSystemType,
    InstanceId, Part, Restart, Span, Time, VolumeName, Word,
};
use conduct_node::runtime::{Ports, Seed, StartInstance};
use nix::unistd::setsid;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::cgroup::{Cgroups, NodeGroups};
use crate::config::{RuntimeConfig, Service};
use crate::container::{CREATE_MAX, ContainerRoot, plan_container, prepare_containers};
use crate::disk::change_owner;
use crate::disk_limit::DiskLimit;
use crate::docker::{DockerRun, image_name};
use crate::error::RuntimeError;
use crate::expansion::{SCRIPT_END, SCRIPT_START};
use crate::folder::{Record, RunFolder, Stage, boot_id, read_json, write_json};
use crate::health::{CheckKind, Subject, plan_checks};
use crate::ids::process_user;
use crate::isolation::{Access, IsolationSpec, USER_NAME};
use crate::network::{
    INSTANCE_IP, NAME_FILES, NODE_IP, NetworkSpec, choose_uplink, is_private, write_name_files,
};
use crate::port_guard::guard_ports;
use crate::processes::{INSTANCE_VARIABLE, signal_number};
use crate::protocol::{ComponentSpec, ContainerSpec, Engine, ProberSpec, ShimSpec, ShimStart};
use crate::secrets::{
    Reader, SECRETS_VARIABLE, copy_secrets, export_secrets, remove_secrets, secrets_folder,
    write_secrets,
};
use crate::volumes::{Attached, attach};

/// Time limit for a shim to start its components. It is for a shim that hangs: one that works obeys the
/// stop that the node orders at the bundle's `start-timeout`.
const SHIM_START_TIMEOUT: Duration = Duration::from_secs(120);

/// Additional time for each container: two commands of runc.
const CONTAINER_START_TIMEOUT: Duration = CREATE_MAX.saturating_mul(2);

/// Time limit for a shim to end after a failed start.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for the other components to end after the main component has ended.
const GRACE_DEFAULT: Span = Span::secs(10);

/// A started instance.
pub(crate) struct Launched {
    pub(crate) pid: u32,
    pub(crate) ports: BTreeMap<String, Ports>,
    /// The caller must wait for this process.
    pub(crate) shim: Child,
}

pub(crate) struct Launcher<'a> {
    pub(crate) config: &'a RuntimeConfig,
    pub(crate) pool: &'a PortPool,
    pub(crate) groups: &'a NodeGroups,
    /// Standard input of the shim.
    pub(crate) input: OwnedFd,
}

impl Launcher<'_> {
    /// Starts an instance. After an error none of its processes runs, and its ports are free.
    pub(crate) async fn launch(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
    ) -> Result<Launched, RuntimeError> {
        let descriptor = &prepared.descriptor;
        let uplink = choose_uplink(self.config, descriptor).await?;
        write_name_files(folder, descriptor, uplink.is_some())?;
        let ports = self.allocate_ports(prepared, uplink.is_some())?;
        let network =
            uplink.map(|it| NetworkSpec::new(self.config, start.instance, descriptor, &ports, it));
        let launched = self.launch_with(folder, prepared, start, &ports, network).await;
        match launched {
            Ok((pid, shim)) => Ok(Launched { pid, ports, shim }),
            Err(why) => {
                release_ports(self.pool, &ports);
                remove_secrets(folder);
                Err(why)
            }
        }
    }

    async fn launch_with(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
        ports: &BTreeMap<String, Ports>,
        network: Option<NetworkSpec>,
    ) -> Result<(u32, Child), RuntimeError> {
        if !prepared.descriptor.secrets.is_empty() {
            let values = (self.config.secrets)(start.bundle).await.map_err(RuntimeError::Secret)?;
            let user = prepared.user(self.config)?;
            write_secrets(folder, &values, user.map_or(Reader::Daemon, Reader::User))?;
        }
        let limits = self.config.limits.of(&prepared.descriptor);
        let groups = self.groups.create(&start.instance.to_string(), &limits);
        let groups = groups.map_err(RuntimeError::Limits)?;
        let spec = self
            .spec(folder, prepared, start, ports, network, &groups)
            .inspect_err(|_| groups.remove())?;
        write_json(&folder.shim_spec(), &spec)?;
        let stage = Stage::Started { ports: ports.clone(), has_lease: start.lease.is_some() };
        // From here on a crash can leave processes. The record tells the next daemon to look for
        // them.
        Record { instance: start.instance, bundle: start.bundle, boot: boot_id(), stage }
            .write(folder)?;
        match self.start_shim(folder, &spec).await {
            Ok(started) => Ok(started),
            Err(why) => {
                groups.kill();
                groups.remove();
                Err(why)
            }
        }
    }

    fn spec(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
        ports: &BTreeMap<String, Ports>,
        network: Option<NetworkSpec>,
        groups: &Cgroups,
    ) -> Result<ShimSpec, RuntimeError> {
        let descriptor = &prepared.descriptor;
        let has_own_network = network.is_some();
        let instance = Instance {
            bundle: start.bundle,
            descriptor,
            ports,
            has_own_network,
            seeds: &start.seeds,
        };
        let mut environment = environment(self.config, &instance);
        environment.insert(INSTANCE_VARIABLE.to_owned(), start.instance.to_string());
        if let Some(files) = secrets_folder(folder) {
            environment.insert(SECRETS_VARIABLE.to_owned(), files.display().to_string());
        }
        let path = environment.get("PATH").cloned().unwrap_or_default();
        environment.insert("PATH".to_owned(), format!("{}:{path}", folder.bin().display()));
        let is_isolated = prepared.is_isolated;
        let user = prepared.user(self.config)?;
        if is_isolated && !has_own_network {
            guard_ports(self.config, &groups.paths, ports, start.descriptor.is_scoped)?;
        }
        let isolation =
            is_isolated.then(|| self.isolation(folder, prepared, user, has_own_network));
        if let Some(isolation) = &isolation {
            environment.remove("TMPDIR");
            environment.insert("HOME".to_owned(), isolation.home.display().to_string());
            environment.insert("USER".to_owned(), USER_NAME.to_owned());
        }
        let ip = if has_own_network { INSTANCE_IP.into() } else { self.config.host_ip };
        let mut components = Vec::new();
        for (name, component) in &descriptor.components {
            let container = plan_container(self.config, folder, prepared, start, groups, name)?;
            if let Some(ContainerSpec { id, engine: Engine::Docker(docker) }) = &container {
                let run = DockerRun {
                    docker: docker.clone(),
                    container: id.clone(),
                    image: image_name(&start.bundle.to_string(), name),
                    ports: self.published_ports(component, ports),
                    volumes: prepared.mounted_volumes(name).collect(),
                    limits: self.config.limits.of(descriptor),
                    environment: prepared.variables(name),
                    is_isolated,
                    daemon_ports: self.config.daemon_ports.clone(),
                    secrets: copy_secrets(folder, name.as_str(), Reader::Any)?,
                };
                write_json(&folder.container_plan(name.as_str()), &run)?;
            }
            components.push(self.component(folder, prepared, name, container, ip, ports)?);
        }
        Ok(ShimSpec {
            components,
            environment,
            isolation,
            network,
            volume_locks: prepared.volumes.values().map(|it| it.lock.clone()).collect(),
            cgroups: groups.paths.clone(),
            cgroups_aside: groups.runc_paths.clone(),
            memory_limit_bytes: groups.enforced(self.config.limits.of(descriptor)).memory_bytes,
            is_ready_without_signal: is_ready_without_signal(descriptor),
            lease_millis: start.lease.map(Time::as_millis),
            grace_millis: descriptor.stop_grace.unwrap_or(GRACE_DEFAULT).as_millis(),
        })
    }

    /// Writes the scripts of a component and of its health checks, which reach it at `ip`.
    fn component(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        name: &ComponentName,
        container: Option<ContainerSpec>,
        ip: IpAddr,
        ports: &BTreeMap<String, Ports>,
    ) -> Result<ComponentSpec, RuntimeError> {
        let (descriptor, component) = (&prepared.descriptor, &prepared.descriptor.components[name]);
        let image: ContainerRoot =
            read_json(&folder.container_root(name.as_str()))?.unwrap_or_default();
        let endpoints = component.endpoints.iter().map(|(name, endpoint)| {
            let Ports { bind, host } = ports[name.as_str()];
            let is_docker = component.file_system_type == FileSystemType::Docker;
            (endpoint.bind_protocol, bind, if is_docker { host } else { bind })
        });
        let mut checks = plan_checks(&Subject {
            component,
            exec_prefix: container.iter().flat_map(ContainerSpec::exec_prefix).collect(),
            of_image: &image.healthcheck,
            is_job: descriptor.restart == Restart::Never,
            ip,
            ports: endpoints.collect(),
        });
        checks.retain(|it| it.kind == CheckKind::Liveness || is_ready_without_signal(descriptor));
        let program = shell_quoted(&self.config.program.display().to_string());
        let mut probers = Vec::new();
        for probing in checks {
            let text = match (probing.runs_command(), &container) {
                (true, Some(_)) => None,
                // The command gets the variables of its component, whose scripts get no input.
                (true, None) => Some(format!(
                    "exec 9<&0 </dev/null\n{}",
                    prepared.script(name, &format!("{program} probe <&9 9<&-"))
                )),
                (false, _) => Some(format!("exec {program} probe\n")),
            };
            let path = folder.bin().join(format!("{name}.{}.sh", probing.kind.as_str()));
            let script = text.map(|text| write_script(path, &text)).transpose()?;
            probers.push(ProberSpec { script, probing });
        }
        let stop_signal = match component.stop_signal.map_or(&*image.stop_signal, |it| it.as_str())
        {
            "" => None,
            text => Some(signal_number(text).ok_or_else(|| RuntimeError::Component {
                component: name.to_string(),
                why: format!("its image has the unknown stop signal {text:?}; set stop-signal"),
            })?),
        };
        if container.is_none() {
            // The scripts of the bundle get neither the arguments nor the input and output.
            let script = prepared.script(name, r#""${conduct_command[@]}" <&8 >&9 8<&- 9>&-"#);
            let start = r#"conduct_command=("$@"); set --; exec 8<&0 9>&1 </dev/null >&2"#;
            write_script(folder.exec_script(name.as_str()), &format!("{start}\n{script}"))?;
        }
        let text = prepared.script(name, &shell_words(&start_command(component)?));
        Ok(ComponentSpec {
            name: name.to_string(),
            script: write_script(folder.script(name.as_str()), &text)?,
            main: component.check.is_none(),
            container,
            stop_signal,
            probers,
        })
    }

    fn isolation(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        user: Option<u32>,
        has_own_network: bool,
    ) -> IsolationSpec {
        let (descriptor, policy) = (&prepared.descriptor, &self.config.isolation);
        let (read, write) = (|path| (path, Access::Read), |path| (path, Access::Write));
        let java = std::env::var_os("JAVA_HOME").map(PathBuf::from);
        let java = java.filter(|path| path.is_absolute() && path.is_dir());
        let read_only = policy.read_only_paths.iter().cloned().chain(java).map(read);
        let mut shared: Vec<_> =
            read_only.chain(policy.writable_paths.iter().cloned().map(write)).collect();
        // A folder would cover what was mounted below it before.
        shared.sort();
        let scripts = descriptor.components.keys().map(|name| folder.script(name.as_str()));
        let programs = scripts.chain([folder.bin(), self.config.program.clone()]).map(read);
        let processes = descriptor.components.iter();
        let processes =
            processes.filter(|(_, it)| it.file_system_type == FileSystemType::Universal);
        let volumes = processes.clone().flat_map(|(_, it)| it.volumes.keys());
        let volumes: BTreeSet<_> =
            volumes.map(|name| prepared.volumes[name].data.clone()).collect();
        let folders = folder.writable().into_iter().filter(|path| path.exists());
        let folders = folders.chain(volumes).map(write);
        let name_files = NAME_FILES.iter().filter(|_| has_own_network);
        IsolationSpec {
            user,
            temporary: Some(folder.temporary()),
            shared,
            hidden: Some(self.config.state.clone()),
            own: programs.chain(folders).chain(secrets_folder(folder).map(read)).collect(),
            volumes: processes.flat_map(|(name, _)| prepared.mounted_volumes(name)).collect(),
            home: folder.home(),
            replaced: name_files.map(|file| (file.into(), folder.name_file(file))).collect(),
        }
    }

    /// The port mappings of a Docker component.
    fn published_ports(
        &self,
        component: &Component,
        ports: &BTreeMap<String, Ports>,
    ) -> Vec<String> {
        let mappings = component.endpoints.iter().map(|(name, endpoint)| {
            let Ports { bind, host } = ports[name.as_str()];
            let protocol = match endpoint.bind_protocol {
                BindProtocol::Udp => "udp",
                BindProtocol::Http | BindProtocol::Tcp => "tcp",
            };
            format!("{}:{bind}/{protocol}", SocketAddr::new(self.config.host_ip, host))
        });
        mappings.collect()
    }

    /// Starts the shim in a new session, so that signals to the daemon's process group do not reach
    /// it.
    async fn start_shim(
        &self,
        folder: &RunFolder,
        spec: &ShimSpec,
    ) -> Result<(u32, Child), RuntimeError> {
        let log = File::create(folder.shim_log())
            .map_err(RuntimeError::file("write", folder.shim_log()))?;
        let input = self.input.try_clone().map_err(|it| RuntimeError::Shim(it.to_string()))?;
        let mut command = std::process::Command::new(&self.config.program);
        command
            .arg("shim")
            .arg(folder.path())
            .current_dir("/")
            // With this variable of systemd, runc waits for a container to report itself as ready.
            .env_remove("NOTIFY_SOCKET")
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(log);
        #[expect(unsafe_code, reason = "only setsid is called between fork and exec")]
        // SAFETY: setsid is async-signal-safe and touches no memory of this process.
        unsafe {
            command.pre_exec(|| setsid().map(drop).map_err(io::Error::from));
        }
        let mut child = Command::from(command)
            .spawn()
            .map_err(RuntimeError::file("start", &self.config.program))?;
        let containers = spec.components.iter().filter_map(|one| one.container.as_ref());
        let limit = SHIM_START_TIMEOUT + CONTAINER_START_TIMEOUT * containers.count() as u32;
        match timeout(limit, read_start_message(&mut child)).await {
            Ok(Ok(ShimStart::Ready { pid })) => Ok((pid, child)),
            Ok(Ok(ShimStart::Failed(why))) => {
                // The shim stops what it has started.
                let _ = timeout(SHIM_EXIT_TIMEOUT, child.wait()).await;
                Err(RuntimeError::Shim(why))
            }
            Ok(Err(error)) => Err(RuntimeError::Shim(error.to_string())),
            Err(_) => {
                // The shim has reported nothing, so nothing relies on the instance yet.
                let _ = child.start_kill();
                let why = format!("its supervisor process did not report within {limit:?}");
                Err(RuntimeError::Shim(why))
            }
        }
    }

    fn allocate_ports(
        &self,
        prepared: &Prepared,
        has_own_network: bool,
    ) -> Result<BTreeMap<String, Ports>, RuntimeError> {
        let mut ports: BTreeMap<String, Ports> = BTreeMap::new();
        let components = prepared.descriptor.components.values();
        let endpoints = components.flat_map(|component| {
            let kind = component.file_system_type;
            let endpoints = component.endpoints.iter();
            endpoints.map(move |(name, endpoint)| (kind, name, endpoint))
        });
        for (kind, name, endpoint) in endpoints {
            let bind = endpoint.bind_port;
            let host = match (kind, bind) {
                _ if has_own_network && is_private(endpoint) => Ok(0),
                _ if has_own_network => self.pool.allocate(),
                // A Docker container has its own network, so it can bind any port.
                (_, 0) | (FileSystemType::Docker, _) => self.pool.allocate(),
                (_, port) if self.config.daemon_ports.contains(&port) => {
                    Err(RuntimeError::DaemonPort { port, endpoint: name.to_string() })
                }
                // Endpoints of one instance may share a port: TCP and UDP, or the port of an image
                // and an endpoint that an option adds for it.
                (_, fixed) if ports.values().any(|it| (it.bind, it.host) == (fixed, fixed)) => {
                    self.pool.probe(fixed, endpoint.bind_protocol, name.as_str()).map(|()| fixed)
                }
                (_, fixed) => {
                    self.pool.reserve(fixed, endpoint.bind_protocol, name.as_str()).map(|()| fixed)
                }
            };
            match host {
                Ok(host) => {
                    let bind = if bind == 0 { host } else { bind };
                    ports.insert(name.to_string(), Ports { bind, host })
                }
                Err(why) => {
                    release_ports(self.pool, &ports);
                    return Err(why);
                }
            };
        }
        Ok(ports)
    }
}

/// A `check` component decides about the start, if there is one. Jobs signal no start.
fn is_ready_without_signal(descriptor: &Descriptor) -> bool {
    let components = || descriptor.components.values();
    components().all(|it| it.check.is_none())
        && (descriptor.restart == Restart::Never || components().any(|it| it.health.is_some()))
}

fn write_script(path: PathBuf, text: &str) -> Result<PathBuf, RuntimeError> {
    std::fs::write(&path, text).map_err(RuntimeError::file("write", &path))?;
    make_readable(&path)?;
    Ok(path)
}

/// Lets the instance's user read a file or folder, whatever the daemon's umask is.
fn make_readable(path: &Path) -> Result<(), RuntimeError> {
    std::fs::set_permissions(path, Permissions::from_mode(0o755))
        .map_err(RuntimeError::file("change", path))
}

/// The start command of a component. Liveness settings of a `check` are added as its options.
fn start_command(component: &Component) -> Result<Vec<Word>, RuntimeError> {
    let mut words = component.start_command.clone();
    if let Some(liveness) = component.check.as_ref().and_then(|check| check.liveness.as_ref()) {
        let seconds =
            |span: Span| format!("{}.{:03}", span.as_millis() / 1000, span.as_millis() % 1000);
        let options = [
            "--liveness-interval".to_owned(),
            seconds(liveness.interval),
            "--liveness-timeout".to_owned(),
            seconds(liveness.timeout),
            "--liveness-failures".to_owned(),
            liveness.failures.to_string(),
        ];
        let wrong =
            |text: &String| RuntimeError::Descriptor(format!("{text:?} is not a valid word"));
        for (index, text) in options.iter().enumerate() {
            words.insert(1 + index, text.parse().map_err(|_| wrong(text))?);
        }
    }
    Ok(words)
}

pub(crate) fn release_ports(pool: &PortPool, ports: &BTreeMap<String, Ports>) {
    for port in ports.values() {
        pool.release(port.host);
    }
}

async fn read_start_message(child: &mut Child) -> io::Result<ShimStart> {
    let output = child
        .stdout
        .take()
        .ok_or_else(|| io::Error::other("the supervisor process has no output"))?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line).await?;
    serde_json::from_str(&line)
        .map_err(|_| io::Error::other("the supervisor process ended at once"))
}

/// An unpacked bundle.
pub(crate) struct Prepared {
    pub(crate) descriptor: Descriptor,
    /// Folder with `bundle.conf`, and working folder of all components.
    pub(crate) root: PathBuf,
    /// Scripts that are sourced before the start command, in this order.
    pub(crate) runtime_configs: Vec<PathBuf>,
    /// Top folder of the configuration.
    pub(crate) configuration: Option<PathBuf>,
    /// Empty until [`Prepared::with_volumes`].
    volumes: BTreeMap<VolumeName, Attached>,
    pub(crate) is_isolated: bool,
}

impl Prepared {
    /// The last step before the launch. It blocks, and fails if the volumes hold too much.
    pub(crate) fn with_volumes(
        self,
        config: &RuntimeConfig,
        folder: &RunFolder,
        start: &StartInstance,
    ) -> Result<Prepared, RuntimeError> {
        let volumes = attach(config, folder, &self, start)?;
        let measured: Vec<_> = volumes.values().filter_map(|it| it.measured.clone()).collect();
        if !measured.is_empty()
            && let Some(limit) = read_json(&folder.disk_limit())?
        {
            store_disk_limit(folder, &DiskLimit { volumes: measured, ..limit })?;
        }
        Ok(Prepared { volumes, ..self })
    }

    /// The user of its processes. `None`: that of the daemon.
    pub(crate) fn user(&self, config: &RuntimeConfig) -> Result<Option<u32>, RuntimeError> {
        match self.is_isolated {
            true => process_user(&config.state, &self.descriptor.system.name),
            false => Ok(None),
        }
    }

    /// The paths of a component's volumes, each with its folder on the node.
    pub(crate) fn mounted_volumes(
        &self,
        name: &ComponentName,
    ) -> impl Iterator<Item = (PathBuf, PathBuf)> {
        self.descriptor.components[name].volumes.iter().filter_map(|(name, volume)| {
            Some((volume.path.as_ref()?.as_str().into(), self.volumes[name].data.clone()))
        })
    }

    /// The variables that say where a component finds its volumes.
    fn volume_variables(&self, name: &ComponentName) -> impl Iterator<Item = (String, String)> {
        let component = &self.descriptor.components[name];
        let has_mounts =
            self.is_isolated || component.file_system_type != FileSystemType::Universal;
        component.volumes.iter().map(move |(name, volume)| {
            let on_node = || self.volumes[name].data.display().to_string();
            let path = volume.path.as_ref().filter(|_| has_mounts);
            (name.variable(), path.map_or_else(on_node, ToString::to_string))
        })
    }

    /// The `environment` of a component, without the variables that it cannot replace.
    pub(crate) fn variables(&self, name: &ComponentName) -> BTreeMap<String, String> {
        let component = &self.descriptor.components[name];
        let mut all = component.environment.clone();
        let secrets =
            self.descriptor.secrets.iter().filter_map(|it| Some(it.env.as_ref()?.as_str()));
        // `check` is found in the `PATH`.
        for name in
            secrets.chain([INSTANCE_VARIABLE]).chain(component.check.as_ref().map(|_| "PATH"))
        {
            all.remove(name);
        }
        all.extend(self.volume_variables(name));
        all
    }

    /// A script that runs `words` as this component. They are quoted for the shell.
    fn script(&self, name: &ComponentName, words: &str) -> String {
        let configs: Vec<_> = self.runtime_configs.iter().map(AsRef::as_ref).collect();
        let kind = self.descriptor.components[name].file_system_type;
        let text = script(&self.root, &configs, kind, &self.variables(name), words);
        // The scripts of the bundle, which come before its other variables, need these too.
        let export = |(name, path)| format!("export {}\n", shell_quoted(&format!("{name}={path}")));
        let volumes: String = self.volume_variables(name).map(export).collect();
        export_secrets(&self.descriptor.secrets) + &volumes + &text
    }
}

/// Unpacks the archives of a bundle into its run folder, and prepares its containers. The record is
/// written last, so a folder without one is incomplete.
pub(crate) fn prepare(
    config: &RuntimeConfig,
    folder: &RunFolder,
    instance: InstanceId,
    bundle: BundleId,
    admitted: &conduct_node::Descriptor,
) -> Result<Prepared, RuntimeError> {
    // An earlier attempt may have left an incomplete folder, or an earlier run its files.
    folder.create()?;
    folder.remove_all_but_logs()?;
    let prepared = unpack(config, folder, bundle, admitted)?;
    for path in [folder.bin(), folder.temporary(), folder.home()] {
        std::fs::create_dir(&path).map_err(RuntimeError::file("create", &path))?;
        make_readable(&path)?;
    }
    let check = folder.bin().join("check");
    symlink(&config.program, &check).map_err(RuntimeError::file("link", &check))?;
    prepare_containers(config, folder, bundle, &prepared)?;
    if let Some(user) = prepared.user(config)? {
        for path in folder.writable() {
            change_owner(&path, (user, user)).map_err(RuntimeError::file("give away", &path))?;
        }
    }
    DiskLimit::begin(&config.limits, folder, &prepared.descriptor)?;
    Record { instance, bundle, boot: boot_id(), stage: Stage::Prepared }.write(folder)?;
    Ok(prepared)
}

fn store_disk_limit(folder: &RunFolder, limit: &DiskLimit) -> Result<(), RuntimeError> {
    match limit.violation(folder, &[]).map_err(RuntimeError::file("measure", folder.path()))? {
        Some(why) => Err(RuntimeError::DiskSpace(why)),
        None => write_json(&folder.disk_limit(), limit),
    }
}

/// The descriptor comes from the archives, never from the files that the instance will own.
fn unpack(
    config: &RuntimeConfig,
    folder: &RunFolder,
    bundle: BundleId,
    admitted: &conduct_node::Descriptor,
) -> Result<Prepared, RuntimeError> {
    let open = |digest: Digest| {
        let path =
            (config.archive)(digest).ok_or_else(|| RuntimeError::NoArchive(digest.short()))?;
        let file = File::open(&path).map_err(RuntimeError::file("open", &path))?;
        Archive::open(file, archive::Limits::default()).map_err(RuntimeError::Unpack)
    };
    let (archive, overlay) = (open(bundle.bundle)?, bundle.configuration.map(open).transpose()?);
    let texts = ConfTexts::of_archives(&archive, overlay.as_ref()).map_err(RuntimeError::Unpack)?;
    let descriptor = read_admitted(&texts, admitted).map_err(RuntimeError::Descriptor)?;
    let root_in = |archive, target: PathBuf| {
        extract(archive, &target).map(|it| it.root).map_err(RuntimeError::Unpack)
    };
    let root = root_in(&archive, folder.bundle())?;
    let configuration =
        overlay.as_ref().map(|it| root_in(it, folder.configuration())).transpose()?;
    let scripts =
        std::iter::once(&root).chain(&configuration).map(|it| it.join(archive::SCRIPT_NAME));
    let trusted_name = admitted.is_trusted.then_some(descriptor.name.as_str());
    Ok(Prepared {
        runtime_configs: scripts.filter(|path| path.is_file()).collect(),
        is_isolated: config.isolation.applies_to(bundle, trusted_name),
        descriptor,
        root,
        configuration,
        volumes: BTreeMap::new(),
    })
}

/// Reads a descriptor, unless it differs from the one that the cluster has admitted.
fn read_admitted(
    texts: &ConfTexts,
    admitted: &conduct_node::Descriptor,
) -> Result<Descriptor, String> {
    let differs =
        |what: &str| Err(format!("{what} is not what the cluster has admitted; load it again"));
    if admitted.conf_digest != Some(texts.digest()) {
        return differs("its bundle.conf");
    }
    let (descriptor, _) = texts.read().into_result().map_err(|wrong| {
        wrong.first().map(|diagnostic| diagnostic.message().to_owned()).unwrap_or_default()
    })?;
    // A node of another version has admitted these texts, and may have read them differently.
    if descriptor.name.as_str() != admitted.name || descriptor.system != admitted.system {
        return differs("its name or system");
    }
    match descriptor.components.values().find_map(|it| extra_privilege(&it.container)) {
        Some(privilege) if !admitted.is_trusted => differs(&privilege),
        _ => Ok(descriptor),
    }
}

/// Variables that instances inherit from the daemon. They inherit no others.
const INHERITED: &[&str] = &["HOME", "LANG", "LC_ALL", "PATH", "TMPDIR", "TZ", "USER", "JAVA_HOME"];

/// `PATH` if the daemon has none.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(crate) struct Instance<'a> {
    pub(crate) bundle: BundleId,
    pub(crate) descriptor: &'a Descriptor,
    pub(crate) ports: &'a BTreeMap<String, Ports>,
    pub(crate) has_own_network: bool,
    pub(crate) seeds: &'a [Seed],
}

/// The environment variables of an instance.
pub(crate) fn environment(
    config: &RuntimeConfig,
    instance: &Instance<'_>,
) -> BTreeMap<String, String> {
    let mut all: BTreeMap<String, String> = BTreeMap::new();
    let mut set = |name: &str, value: String| {
        all.insert(name.to_owned(), value);
    };
    let descriptor = instance.descriptor;
    set("BUNDLE_ID", instance.bundle.to_string());
    set("BUNDLE_NAME", descriptor.name.to_string());
    set("BUNDLE_COMPATIBILITY_VERSION", descriptor.compatibility_version.to_string());
    set("BUNDLE_SYSTEM", descriptor.system.name.to_string());
    set("BUNDLE_SYSTEM_VERSION", descriptor.system.version.to_string());
    let tags: Vec<String> = descriptor.tags.iter().map(ToString::to_string).collect();
    set("BUNDLE_TAGS", tags.join(","));
    set("BUNDLE_HOST_IP", config.host_ip.to_string());
    set_service(&mut set, "CONDUCTR_CONTROL", config.control, "");
    let reachable = |service: Service| match instance.has_own_network {
        true => Service { ip: NODE_IP.into(), ..service },
        false => service,
    };
    set_service(&mut set, "CONDUCTR_STATUS", reachable(config.status), "");
    set_service(&mut set, "SERVICE_LOCATOR", reachable(config.locator), "/services");
    set("SERVICE_PROXY_IP", config.host_ip.to_string());
    let endpoints = descriptor.components.values().flat_map(|component| {
        let kind = component.file_system_type;
        let endpoints = component.endpoints.iter();
        endpoints.map(move |(name, endpoint)| (kind, name, endpoint))
    });
    for (kind, name, endpoint) in endpoints {
        // The node's address does not exist in another network.
        let bind_ip = match instance.has_own_network || kind == FileSystemType::Docker {
            true => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            false => config.host_ip,
        };
        let prefix = name.env_prefix();
        let ports = instance.ports.get(name.as_str()).copied();
        let ports = ports.unwrap_or(Ports { bind: 0, host: 0 });
        let protocol = endpoint.bind_protocol.as_str();
        set(&format!("{prefix}_PROTOCOL"), protocol.to_owned());
        let host = match ports.host {
            0 => SocketAddr::from((INSTANCE_IP, ports.bind)),
            port => SocketAddr::new(config.host_ip, port),
        };
        set(&format!("{prefix}_HOST"), format!("{protocol}://{host}"));
        set(&format!("{prefix}_HOST_PORT"), host.port().to_string());
        set(&format!("{prefix}_BIND_IP"), bind_ip.to_string());
        set(&format!("{prefix}_BIND_PORT"), ports.bind.to_string());
        set_others(&mut set, &prefix, name.as_str(), instance.seeds);
    }
    // Containers get all variables of the instance, but not those of the host.
    let names: Vec<&str> = all.keys().map(String::as_str).collect();
    let container = names.join(":");
    all.insert("CONTAINER_ENV".to_owned(), container);
    for name in INHERITED {
        if let Ok(value) = std::env::var(name) {
            all.entry((*name).to_owned()).or_insert(value);
        }
    }
    all.entry("PATH".to_owned()).or_insert_with(|| PATH_DEFAULT.to_owned());
    all
}

fn set_service(set: &mut impl FnMut(&str, String), name: &str, service: Service, suffix: &str) {
    set(name, format!("http://{}{suffix}", SocketAddr::new(service.ip, service.port)));
    set(&format!("{name}_PROTOCOL"), "http".to_owned());
    set(&format!("{name}_IP"), service.ip.to_string());
    set(&format!("{name}_PORT"), service.port.to_string());
}

/// Addresses of the same endpoint at other instances of the system. If there are none, this
/// instance is the first.
fn set_others(set: &mut impl FnMut(&str, String), prefix: &str, endpoint: &str, seeds: &[Seed]) {
    let found: Vec<_> =
        seeds.iter().filter_map(|seed| Some((seed.host, seed.endpoints.get(endpoint)?))).collect();
    let list =
        |part: &dyn Fn(usize) -> String| (0..found.len()).map(part).collect::<Vec<_>>().join(":");
    set(&format!("{prefix}_OTHER_PROTOCOLS"), list(&|at| found[at].1.protocol.clone()));
    set(&format!("{prefix}_OTHER_IPS"), list(&|at| found[at].0.to_string()));
    set(&format!("{prefix}_OTHER_PORTS"), list(&|at| found[at].1.port.to_string()));
}

/// Bash refuses to set these variables, or changes them.
const SHELL_VARIABLES: &[&str] =
    &["EUID", "GROUPS", "LINENO", "PPID", "RANDOM", "SECONDS", "SHELLOPTS", "SHLVL", "UID"];

/// The start script of a component. That of a container only prints its expanded command.
pub(crate) fn script(
    root: &Path,
    runtime_configs: &[&Path],
    kind: FileSystemType,
    variables: &BTreeMap<String, String>,
    words: &str,
) -> String {
    let mut text = format!("cd {} || exit\n", shell_quoted(&root.display().to_string()));
    for config in runtime_configs {
        let config = shell_quoted(&config.display().to_string());
        text.push_str(&format!(". {config} || exit\n"));
    }
    // Containers get their variables from their plan. The script needs them only to expand words.
    let is_needed = kind == FileSystemType::Universal || words.contains('$');
    let mut by_env = String::new();
    for (name, value) in variables.iter().filter(|_| is_needed) {
        let variable = shell_quoted(&format!("{name}={value}"));
        if name.parse::<EnvName>().is_ok() && !SHELL_VARIABLES.contains(&name.as_str()) {
            text.push_str(&format!("export {variable}\n"));
        } else {
            by_env.push_str(&format!(" {variable}"));
        }
    }
    match kind {
        FileSystemType::Universal if by_env.is_empty() => format!("{text}exec {words}\n"),
        FileSystemType::Universal => format!("{text}exec /usr/bin/env --{by_env} {words}\n"),
        _ => format!("{SCRIPT_START}{text}set -- {words}\n{SCRIPT_END}"),
    }
}

/// Quotes a text so that the shell does not change it.
fn shell_quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn shell_words(words: &[Word]) -> String {
    words.iter().map(shell_word).collect::<Vec<_>>().join(" ")
}

/// Writes a word for the shell. Variables and commands are in double quotes, so that their values
/// are not split.
fn shell_word(word: &Word) -> String {
    let pieces = word.parts().map(|part| match part {
        Part::Text(text) => shell_quoted(text),
        Part::Variable(name) => format!("\"${{{name}}}\""),
        Part::Command(command) => format!("\"$({command})\""),
    });
    let joined: String = pieces.collect();
    if joined.is_empty() { shell_quoted("") } else { joined }
}

#[derive(Debug)]
pub(crate) struct PortPool {
    ip: IpAddr,
    range: RangeInclusive<u16>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    next: u16,
    used: BTreeSet<u16>,
}

impl PortPool {
    pub(crate) fn new(ip: IpAddr, range: RangeInclusive<u16>) -> PortPool {
        let state = Mutex::new(State { next: *range.start(), used: BTreeSet::new() });
        PortPool { ip, range, state }
    }

    /// Returns the next free port.
    pub(crate) fn allocate(&self) -> Result<u16, RuntimeError> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in self.range.clone() {
            let port = state.next;
            state.next = if port == *self.range.end() { *self.range.start() } else { port + 1 };
            if !state.used.contains(&port) && self.is_free(port) {
                state.used.insert(port);
                return Ok(port);
            }
        }
        let (first, last) = (*self.range.start(), *self.range.end());
        Err(RuntimeError::NoPort { first, last, ip: self.ip })
    }

    /// Reserves a port that the bundle prescribes.
    pub(crate) fn reserve(
        &self,
        port: u16,
        protocol: BindProtocol,
        endpoint: &str,
    ) -> Result<(), RuntimeError> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.used.contains(&port) {
            return Err(RuntimeError::PortTaken { port, endpoint: endpoint.to_owned() });
        }
        self.probe(port, protocol, endpoint)?;
        state.used.insert(port);
        Ok(())
    }

    /// Checks that a port can be opened for this protocol.
    fn probe(&self, port: u16, protocol: BindProtocol, endpoint: &str) -> Result<(), RuntimeError> {
        let (address, endpoint) = (SocketAddr::new(self.ip, port), endpoint.to_owned());
        let bound = match protocol {
            BindProtocol::Udp => UdpSocket::bind(address).map(drop),
            // Without listening: a copy of the socket in a process that starts now blocks nobody.
            BindProtocol::Http | BindProtocol::Tcp => bind_without_listening(address),
        };
        bound.map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => RuntimeError::PortTaken { port, endpoint },
            _ => RuntimeError::PortClosed { port, endpoint, source },
        })
    }

    /// Marks the port of an adopted instance as used.
    pub(crate) fn mark_used(&self, port: u16) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).used.insert(port);
    }

    pub(crate) fn release(&self, port: u16) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).used.remove(&port);
    }

    fn is_free(&self, port: u16) -> bool {
        TcpListener::bind((self.ip, port)).is_ok() && UdpSocket::bind((self.ip, port)).is_ok()
    }
}

fn bind_without_listening(address: SocketAddr) -> io::Result<()> {
    let socket = match address {
        SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
        SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use conduct_tests::eventually;
    use std::process::Command;

    fn word(text: &str) -> Word {
        text.parse().expect("a word")
    }

    /// Expands words with a shell, one per line.
    fn run(words: &[&str]) -> Vec<String> {
        let print = ["printf", "%s\\n"].iter().chain(words).map(|word| self::word(word));
        let text = script(
            Path::new("/"),
            &[],
            FileSystemType::Universal,
            &BTreeMap::new(),
            &shell_words(&print.collect::<Vec<_>>()),
        );
        let ran = Command::new("bash").args(["-c", &text]).env("PORT", "8080").output();
        let output = ran.expect("bash runs").stdout;
        String::from_utf8_lossy(&output).lines().map(ToOwned::to_owned).collect()
    }

    #[test]
    fn the_shell_expands_variables_and_commands_only() {
        assert_eq!(run(&["-p", "$PORT"]), ["-p", "8080"]);
        assert_eq!(run(&["a b;  c", "*", "~", "x && y"]), ["a b;  c", "*", "~", "x && y"]);
        assert_eq!(run(&["$(echo \"one  two\")"]), ["one  two"]);
        assert_eq!(run(&["it's \"so\" `so` \\n"]), ["it's \"so\" `so` \\n"]);
        assert_eq!(run(&["", "${PORT}0"]), ["", "80800"]);
    }

    #[test]
    fn a_failing_runtime_config_fails_the_start() {
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("it's.sh");
        std::fs::write(&config, "export WHO=world\nfalse\n").unwrap();
        let text = script(
            Path::new("/"),
            &[&config],
            FileSystemType::Universal,
            &BTreeMap::new(),
            &shell_words(&["echo", "hello $WHO"].map(word)),
        );
        let ran = Command::new("bash").args(["-c", &text]).output().unwrap();
        assert!(!ran.status.success() && ran.stdout.is_empty());
        std::fs::write(&config, "export WHO=world\n").unwrap();
        let ran = Command::new("bash").args(["-c", &text]).output().unwrap();
        assert_eq!(ran.stdout, b"hello world\n");
    }

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 88, 0, 1));

    #[test]
    fn ports_are_allocated_in_turn_and_only_once() {
        let pool = PortPool::new(LOOPBACK, 20000..=20002);
        let first = pool.allocate().unwrap();
        pool.release(first);
        let second = pool.allocate().unwrap();
        let third = pool.allocate().unwrap();
        assert_eq!((first, second, third), (20000, 20001, 20002));
        let again = eventually("a port is free", || pool.allocate().map_err(|it| it.to_string()));
        assert_eq!(again, 20000);
        let why = pool.allocate().unwrap_err().to_string();
        assert_eq!(why, "no port from 20000 to 20002 is free on 127.88.0.1");
    }

    #[test]
    fn ports_of_other_programs_are_skipped_or_refused() {
        let other_program = TcpListener::bind((LOOPBACK, 20010)).unwrap();
        let pool = PortPool::new(LOOPBACK, 20010..=20011);
        assert_eq!(pool.allocate().unwrap(), 20011);
        let why = pool.reserve(20010, BindProtocol::Tcp, "web").unwrap_err().to_string();
        assert!(
            why.starts_with("port 20010 for endpoint web is taken by another program"),
            "{why}"
        );
        pool.probe(20010, BindProtocol::Udp, "dns").unwrap();
        let elsewhere = PortPool::new(Ipv4Addr::new(192, 0, 2, 1).into(), 1..=1);
        let why = elsewhere.reserve(20010, BindProtocol::Tcp, "web").unwrap_err().to_string();
        assert_eq!(why, "could not open port 20010 for endpoint web");
        drop(other_program);
        // A process that another test starts has a copy of the socket until its `exec`.
        eventually("the port is free", || {
            pool.reserve(20010, BindProtocol::Tcp, "web").map_err(|it| it.to_string())
        });
    }
}
