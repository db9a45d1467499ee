//! Starts instances. [`prepare`](unpack::prepare) unpacks a bundle into its run folder. [`Launcher`]
//! allocates ports, writes the start scripts and starts the shim.
//!
//! Only one instance of a service starts at a time, so all that can is done before its turn: the shim
//! starts early, and waits at its [`Hold`].

mod attach;
pub(crate) mod environment;
pub(crate) mod ports;
pub(crate) mod prepared;
pub(crate) mod script;
pub(crate) mod unpack;

use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use conduct_helper::channel::Channel;
use conduct_helper::isolation::{Access, IsolationSpec, USER_NAME};
use conduct_helper::process;
use conduct_model::runtime::{Ports, StartInstance};
use conduct_model::{
    Annotation, BindProtocol, Component, ComponentName, Descriptor, FileSystemType, InstanceId,
    Mount, Part, Restart, SortedMap, SortedSet, Span, Time, Word,
};
use conduct_network::{Network, NetworkSpec};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::cgroup::{Cgroups, NodeGroups};
use crate::config::RuntimeConfig;
use crate::container::{CREATE_MAX, ContainerRoot, plan_container};
use crate::docker::{DockerRun, image_name};
use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, Stage, boot_id, read_json, write_json};
use crate::health::{CheckKind, Subject, plan_checks};
use crate::instance_network::{NAME_FILES, choose_uplink, namespace_owner, write_name_files};
use crate::launch::environment::{Instance, environment, has_seeds, set_seeds};
use crate::launch::ports::{PortPool, release_ports};
use crate::launch::prepared::Prepared;
use crate::launch::script::{shell_quoted, shell_words, write_script};
use crate::port_guard::guard_ports;
use crate::processes::{INSTANCE_VARIABLE, signal_number};
use crate::protocol::{
    ComponentSpec, ContainerSpec, Engine, Hold, ProberSpec, ShimSpec, ShimStart,
};
use crate::secrets::{
    Reader, SECRETS_VARIABLE, copy_secrets, remove_secrets, secrets_folder, write_secrets,
};

/// Time limit for a shim to start its components. It is for a shim that hangs: one that works obeys the
/// stop that the node orders at the bundle's `start-timeout`.
const SHIM_START_TIMEOUT: Duration = Duration::from_secs(120);

/// Additional time for each container: two commands of runc.
const CONTAINER_START_TIMEOUT: Duration = CREATE_MAX.saturating_mul(2);

/// Time limit for a shim to end after a failed start.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for the other components to end after the main component has ended.
const GRACE_DEFAULT: Span = Span::secs(10);

/// The annotation that names the components for which a component waits, with spaces between them.
const START_AFTER: &str = "conduct-start-after";

/// An instance that has a shim.
pub(crate) struct Launch {
    /// The caller must wait for this process.
    pub(crate) shim: Child,
    pub(crate) ports: SortedMap<String, Ports>,
    reports: Channel,
    spec: ShimSpec,
    groups: Cgroups,
}

/// How far an instance can be set up without the start gate. Not at all if it needs what another
/// instance may still have or change: volumes, ports and files of the node, values of secrets.
pub(crate) fn hold_of(prepared: &Prepared) -> Option<Hold> {
    let descriptor = &prepared.descriptor;
    let needs_node = |it: &Component| {
        let is_shared = |it: &Mount| matches!(it, Mount::Host(_) | Mount::Remote(_));
        it.file_system_type == FileSystemType::Docker
            || it.container.mounts.values().any(is_shared)
            || !it.container.devices.is_empty()
    };
    let components = || descriptor.components.values();
    if !descriptor.can_overlap() || !descriptor.secrets.is_empty() || components().any(needs_node) {
        return None;
    }
    let is_final = components().all(|it| fixed_command(prepared, it).is_some());
    Some(match is_final && !has_seeds(descriptor) {
        true => Hold::AfterCreation,
        false => Hold::BeforeComponents,
    })
}

/// The start command of a container, unless a script has to expand it or to set its variables.
fn fixed_command(prepared: &Prepared, component: &Component) -> Option<Vec<String>> {
    let text = |part| if let Part::Text(text) = part { Some(text) } else { None };
    let is_container =
        matches!(component.file_system_type, FileSystemType::OciImage | FileSystemType::OciBundle);
    let is_fixed = prepared.runtime_configs.is_empty()
        && prepared.descriptor.secrets.iter().all(|it| it.env.is_none());
    let words = component.start_command.iter().map(|word| word.parts().map(text).collect());
    if is_container && is_fixed { words.collect() } else { None }
}

impl Launch {
    pub(crate) fn address(&self) -> Option<Ipv4Addr> {
        self.spec.network.as_ref().map(|it| it.address)
    }

    /// Writes what a shim reads at the end of its hold.
    pub(crate) fn end_hold(
        &mut self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
    ) -> Result<(), RuntimeError> {
        set_seeds(&mut self.spec.environment, &prepared.descriptor, &start.seeds);
        (self.spec.hold, self.spec.lease_millis) = (None, start.lease.map(Time::as_millis));
        write_spec(folder, &self.spec, start, &self.ports)
    }

    /// Waits until the shim has reached its hold, or else has started the components. Then it returns the
    /// process of the first one.
    pub(crate) async fn next_report(&mut self) -> Result<Option<u32>, RuntimeError> {
        let containers = self.spec.components.iter().filter_map(|one| one.container.as_ref());
        let limit = SHIM_START_TIMEOUT + CONTAINER_START_TIMEOUT * containers.count() as u32;
        let why = match timeout(limit, self.reports.receive()).await {
            Ok(Ok((ShimStart::Held, _))) => return Ok(None),
            Ok(Ok((ShimStart::Ready { pid }, _))) => return Ok(Some(pid)),
            Ok(Ok((ShimStart::Failed(why), _))) => why,
            Ok(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {
                "the supervisor process ended at once".to_owned()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                // The shim has reported nothing, so nothing relies on the instance yet.
                let _ = self.shim.start_kill();
                format!("its supervisor process did not report within {limit:?}")
            }
        };
        Err(RuntimeError::Shim(why))
    }

    /// After a failure, or when a held shim has lost its input. The shim stops what it has started.
    pub(crate) async fn abandon(
        mut self,
        folder: &RunFolder,
        instance: InstanceId,
        pool: &PortPool,
    ) {
        let ended = timeout(SHIM_EXIT_TIMEOUT, self.shim.wait()).await;
        if !ended.is_ok_and(|it| it.is_ok_and(|status| status.code().is_some())) {
            let folder = folder.clone();
            // Fails only when the daemon ends.
            let _ = conduct_io::tasks::spawn_blocking(move || {
                crate::cleanup::kill_rest(&folder, instance);
            })
            .await;
        }
        self.groups.kill();
        self.groups.remove();
        release_ports(pool, &self.ports);
        remove_secrets(folder);
    }
}

/// Without a hold, a crash can leave programs of the instance from here on. The record tells the next
/// daemon to look for them.
fn write_spec(
    folder: &RunFolder,
    spec: &ShimSpec,
    start: &StartInstance,
    ports: &SortedMap<String, Ports>,
) -> Result<(), RuntimeError> {
    write_json(&folder.shim_spec(), spec)?;
    if spec.hold.is_some() {
        return Ok(());
    }
    let address = spec.network.as_ref().map(|it| it.address);
    let stage = Stage::Started { ports: ports.clone(), address, has_lease: start.lease.is_some() };
    Record { instance: start.instance, bundle: start.bundle, boot: boot_id(), stage }.write(folder)
}

pub(crate) struct Launcher<'a> {
    pub(crate) config: &'a RuntimeConfig,
    pub(crate) pool: &'a PortPool,
    pub(crate) network: &'a Network,
    pub(crate) groups: &'a NodeGroups,
    /// Standard input of the shim.
    pub(crate) input: OwnedFd,
    pub(crate) hold: Option<Hold>,
}

impl Launcher<'_> {
    /// Starts the shim of an instance. After an error none of its processes runs, and its ports are free.
    pub(crate) async fn launch(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
    ) -> Result<Launch, RuntimeError> {
        let descriptor = &prepared.descriptor;
        let uplink = choose_uplink(self.config, descriptor, start.descriptor.is_scoped).await?;
        let ports = self.allocate_ports(prepared, uplink.is_some())?;
        let launch = async {
            let mut network = None;
            if let Some(uplink) = uplink {
                let owner =
                    namespace_owner(self.config, descriptor).map_err(RuntimeError::Network)?;
                let is_held = self.hold.is_some();
                let spec = self.network.prepare(start, descriptor, &ports, uplink, is_held, owner);
                network = Some(spec.await.map_err(RuntimeError::Network)?);
            }
            write_name_files(folder, descriptor, network.as_ref())?;
            self.launch_with(folder, prepared, start, &ports, network).await
        };
        launch.await.inspect_err(|_| {
            release_ports(self.pool, &ports);
            remove_secrets(folder);
        })
    }

    async fn launch_with(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
        ports: &SortedMap<String, Ports>,
        network: Option<NetworkSpec>,
    ) -> Result<Launch, RuntimeError> {
        if !prepared.descriptor.secrets.is_empty() {
            let values = (self.config.secrets)(start.bundle).await.map_err(RuntimeError::Secret)?;
            let user = prepared.user(self.config)?;
            write_secrets(folder, &values, user.map_or(Reader::Daemon, Reader::User))?;
        }
        let limits = self.config.limits.of(&prepared.descriptor);
        let groups = self.groups.create(&start.instance.to_string(), &limits);
        let groups = groups.map_err(RuntimeError::Limits)?;
        let launch = || {
            let spec = self.spec(folder, prepared, start, ports, network, &groups)?;
            write_spec(folder, &spec, start, ports)?;
            let (shim, reports) = self.start_shim(folder)?;
            Ok(Launch { shim, ports: ports.clone(), reports, spec, groups: groups.clone() })
        };
        launch().inspect_err(|_| groups.remove())
    }

    fn spec(
        &self,
        folder: &RunFolder,
        prepared: &Prepared,
        start: &StartInstance,
        ports: &SortedMap<String, Ports>,
        network: Option<NetworkSpec>,
        groups: &Cgroups,
    ) -> Result<ShimSpec, RuntimeError> {
        let descriptor = &prepared.descriptor;
        let has_own_network = network.is_some();
        let instance = Instance {
            bundle: start.bundle,
            descriptor,
            ports,
            network: network.as_ref(),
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
        let ip = network.as_ref().map_or(self.config.host_ip, |it| it.address.into());
        let mut components = Vec::new();
        for (name, component) in &descriptor.components {
            let container = plan_container(
                self.config,
                folder,
                prepared,
                start,
                groups,
                (name, network.as_ref()),
            )?;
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
                    secrets: copy_secrets(folder, descriptor, name, Reader::Any)?,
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
            volume_locks: prepared.volume_locks(&self.config.state)?,
            cgroups: groups.paths.clone(),
            cgroups_aside: groups.runc_paths.clone(),
            memory_limit_bytes: groups.enforced(self.config.limits.of(descriptor)).memory_bytes,
            is_ready_without_signal: is_ready_without_signal(descriptor),
            lease_millis: start.lease.map(Time::as_millis),
            grace_millis: descriptor.stop_grace.unwrap_or(GRACE_DEFAULT).as_millis(),
            hold: self.hold,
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
        ports: &SortedMap<String, Ports>,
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
            checked_names: descriptor.checked_names(),
            exec_prefix: container.iter().flat_map(ContainerSpec::exec_prefix).collect(),
            of_image: &image.healthcheck,
            is_job: descriptor.restart == Restart::Never,
            ip,
            ports: endpoints.collect(),
        });
        checks.retain(|it| it.kind != CheckKind::Start || is_ready_without_signal(descriptor));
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
            let path = folder.bin().join(format!("{name}.{}.sh", probing.kind.word()));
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
        let after = Annotation::find(&descriptor.annotations, &[START_AFTER, name.as_str()]);
        let after =
            after.and_then(Annotation::as_text).filter(|_| is_ready_without_signal(descriptor));
        Ok(ComponentSpec {
            after: after.unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
            name: name.to_string(),
            script: write_script(folder.script(name.as_str()), &text)?,
            fixed_command: fixed_command(prepared, component),
            main: component.check.is_none(),
            container,
            stop_signal,
            has_pre_stop: !component.container.pre_stop.is_empty(),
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
        let volumes: SortedSet<_> =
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
        ports: &SortedMap<String, Ports>,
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

    /// Nothing runs between fork and exec, so the kernel need not copy the memory of the daemon.
    fn start_shim(&self, folder: &RunFolder) -> Result<(Child, Channel), RuntimeError> {
        let log = File::create(folder.shim_log())
            .map_err(RuntimeError::file("write", folder.shim_log()))?;
        let input = self.input.try_clone().map_err(|it| RuntimeError::Shim(it.to_string()))?;
        let mut command = Command::new(&self.config.program);
        command.arg("shim").arg(folder.path()).stdin(input).stderr(log);
        process::spawn(command).map_err(RuntimeError::file("start", &self.config.program))
    }

    fn allocate_ports(
        &self,
        prepared: &Prepared,
        has_own_network: bool,
    ) -> Result<SortedMap<String, Ports>, RuntimeError> {
        let mut ports: SortedMap<String, Ports> = SortedMap::new();
        let components = prepared.descriptor.components.values();
        let endpoints = components.flat_map(|component| {
            let kind = component.file_system_type;
            let endpoints = component.endpoints.iter();
            endpoints.map(move |(name, endpoint)| (kind, name, endpoint))
        });
        for (kind, name, endpoint) in endpoints {
            let bind = endpoint.bind_port;
            // Only the locator and proxies in the node's network hand out host ports.
            let is_proxied = !endpoint.acls.is_empty() && !self.config.has_ingress;
            let needs_host_port = bind == 0 || endpoint.service_name.is_some() || is_proxied;
            let host = match (kind, bind) {
                _ if has_own_network && !needs_host_port => Ok(0),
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
