//! Prepares the containers of a bundle. [`prepare_containers`] unpacks or builds their images,
//! [`plan_container`] writes the settings of one container just before its start.

use std::path::{Path, PathBuf};

use conduct_bundle::archive::LAYERS_NAME;
use conduct_bundle::conf::{bind_mounts, capabilities, extra_privilege};
use conduct_helper::programs::find_program;
use conduct_image::unpack::{IdRange, Stack, find_account, find_group};
use conduct_model::runtime::StartInstance;
use conduct_model::{Annotation, Capability, ComponentName, Container, FileSystemType, Mount};
use conduct_network::NetworkSpec;
use conduct_volumes::disk::change_owner;
use conduct_volumes::ids::container_ids;

use crate::cgroup::Cgroups;
use crate::config::RuntimeConfig;
use crate::container::config::{read_runtime_bundle, variables};
use crate::container::devices::Devices;
use crate::container::layers::{LayerStore, Pins};
use crate::container::mounts::{plan_mounts, prepare_mounts};
use crate::container::plan::{ContainerRoot, Options, Plan};
use crate::container::runc::{Runc, find_runtime};
use crate::disk_limit::CopyBudget;
use crate::docker::{build, image_name};
use crate::error::{ImageFailure, RuntimeError};
use crate::folder::{RunFolder, read_json, write_json};
use crate::instance_network::NAME_FILES;
use crate::launch::prepared::Prepared;
use crate::processes::INSTANCE_VARIABLE;
use crate::protocol::{ContainerSpec, Engine};
use crate::secrets::{CONTAINER_SECRETS, Reader, copy_secrets};
use crate::unpacker::Unpacker;

/// The annotation that names the image's tag, for each component.
const TAGS: &[&str] = &["com", "lightbend", "conductr", "oci-image-tags"];

/// A VPN creates its interface with this device.
const TUN: &str = "/dev/net/tun";

/// Unpacks or builds the images of all containers. This can take long, so it happens before the
/// start gate opens.
pub(crate) fn prepare_containers(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    pins: &mut Pins,
) -> Result<(), RuntimeError> {
    let descriptor = &prepared.descriptor;
    let mut budget = CopyBudget::new(&config.limits, descriptor);
    if let Some(files) = &prepared.configuration {
        budget.allow(files).map_err(RuntimeError::file("measure", files))?;
    }
    for (name, component) in &descriptor.components {
        let component_folder = prepared.root.join(name.as_str());
        match component.file_system_type {
            FileSystemType::Universal => {}
            kind @ (FileSystemType::OciImage | FileSystemType::OciBundle) => {
                let (has_node_users, ids) = users_of(config, prepared, name)?;
                let container = &component.container;
                let root = match kind {
                    FileSystemType::OciImage => prepare_image(config, prepared, name, ids, pins),
                    _ => prepare_runtime_bundle(folder, name, container, &component_folder, ids),
                };
                let root = root.and_then(|it| with_settings(it, container, ids));
                let root = ContainerRoot { has_node_users, ..root.map_err(failed(name))? };
                prepare_mounts(config, folder, prepared, name, (&root, ids), &mut budget)
                    .map_err(failed(name))?;
                write_json(&folder.container_root(name.as_str()), &root)?;
            }
            FileSystemType::Docker => {
                if let Some(secret) = descriptor.secrets.iter().find(|it| it.env.is_some()) {
                    return Err(RuntimeError::Secret(format!(
                        "the secret {} cannot be a variable, because Docker writes variables to its \
                         disk; remove env and read {CONTAINER_SECRETS}/{}",
                        secret.id, secret.file
                    )));
                }
                let image = image_name(&prepared.bundle.to_string(), name);
                build(&program(&config.docker)?, folder, name, &component_folder, &image)?;
            }
        }
    }
    Ok(())
}

/// Unpacks the images of a bundle, so that its first instance need not wait for that.
pub(crate) fn unpack_images(
    config: &RuntimeConfig,
    prepared: &Prepared,
    pins: &mut Pins,
) -> Result<(), RuntimeError> {
    for (name, component) in &prepared.descriptor.components {
        if component.file_system_type == FileSystemType::OciImage {
            let (_, ids) = users_of(config, prepared, name)?;
            let root = prepare_image(config, prepared, name, ids, pins);
            root.and_then(|it| with_settings(it, &component.container, ids))
                .map_err(failed(name))?;
        }
    }
    Ok(())
}

/// Whether a container has the users of the node, and the ids of its users there.
fn users_of(
    config: &RuntimeConfig,
    prepared: &Prepared,
    name: &ComponentName,
) -> Result<(bool, IdRange), RuntimeError> {
    let ids = container_ids(&config.state, &prepared.descriptor.system.name)?;
    let has_node_users = ids.count > 1 && prepared.needs_node_users(name);
    Ok((has_node_users, ContainerRoot { has_node_users, ..ContainerRoot::default() }.ids(ids)))
}

fn prepare_image(
    config: &RuntimeConfig,
    prepared: &Prepared,
    name: &ComponentName,
    ids: IdRange,
    pins: &mut Pins,
) -> Result<ContainerRoot, ImageFailure> {
    let descriptor = &prepared.descriptor;
    let layout = prepared.root.join(name.as_str());
    let path: Vec<&str> = TAGS.iter().copied().chain([name.as_str()]).collect();
    let tag = Annotation::find(&descriptor.annotations, &path).and_then(Annotation::as_text);
    let image = Unpacker::new(config).read_image(&layout, tag)?;

    let store = if layout.join(LAYERS_NAME).is_file() {
        // The cluster has checked that whoever loaded the bundle may use the listed layers.
        if let Some(blob) = image.layers.iter().find(|blob| !prepared.layers.contains(blob)) {
            return Err(format!("{LAYERS_NAME} does not name its layer {}", blob.digest).into());
        }
        LayerStore { directory: config.archives.clone(), bundle: None }
    } else {
        LayerStore { directory: layout.join("blobs/sha256"), bundle: Some(prepared.bundle.bundle) }
    };
    let (layers, first_id) = pins.unpack(&store, &image.layers, ids)?;

    let settings = image.config;
    let container = &descriptor.components[name].container;
    Ok(ContainerRoot {
        account: find_account(&layers, container.user.as_ref().unwrap_or(&settings.user))?,
        layers,
        first_id,
        has_node_users: false,
        args: arguments(container, settings.entrypoint, settings.cmd),
        environment: variables(&settings.env),
        working_folder: settings.working_dir,
        stop_signal: settings.stop_signal,
        healthcheck: settings.healthcheck,
    })
}

/// Prepares a root file system that the bundle contains.
fn prepare_runtime_bundle(
    run_folder: &RunFolder,
    name: &ComponentName,
    container: &Container,
    component_folder: &Path,
    ids: IdRange,
) -> Result<ContainerRoot, ImageFailure> {
    let (mut root, rootfs) = read_runtime_bundle(component_folder)?;
    // Scripts can write in the bundle's folder. There they could replace the root by a link to any
    // folder of the node.
    let moved = run_folder.container_rootfs(name.as_str());
    std::fs::rename(&rootfs, &moved).map_err(RuntimeError::file("move", &rootfs))?;
    if ids.count > 1 {
        // Archives store no owners, so all files belong to root in the container.
        change_owner(&moved, (ids.first, ids.first))
            .map_err(RuntimeError::file("give away", &moved))?;
    }
    (root.layers, root.first_id) = (Stack::new(std::iter::once(moved)), ids.first);
    if let Some(user) = &container.user {
        root.account = find_account(&root.layers, user)?;
    }
    root.args = arguments(container, Vec::new(), root.args);
    Ok(root)
}

/// The program and its arguments. `entrypoint` and `command` are those of the image.
fn arguments(container: &Container, entrypoint: Vec<String>, command: Vec<String>) -> Vec<String> {
    let (mut words, command) = match &container.entrypoint {
        Some(own) if *own == [""] => (Vec::new(), Vec::new()),
        Some(own) => (own.clone(), Vec::new()),
        None => (entrypoint, command),
    };
    words.extend(container.command.clone().unwrap_or(command));
    words
}

/// Sets the working folder and further groups, and checks the user.
fn with_settings(
    mut root: ContainerRoot,
    container: &Container,
    ids: IdRange,
) -> Result<ContainerRoot, ImageFailure> {
    let mut highest = root.account.user.max(root.account.group);
    for group in &container.group_add {
        let group = find_group(&root.layers, group)?;
        root.account.groups.push(group);
        highest = highest.max(group);
    }
    if ids.count > 1 && highest >= ids.count {
        return Err(
            format!("its user or group is {highest}; choose one below {}", ids.count).into()
        );
    }
    let working_folder = container.working_dir.clone().unwrap_or(root.working_folder);
    Ok(ContainerRoot { working_folder, ..root })
}

fn failed(name: &ComponentName) -> impl FnOnce(ImageFailure) -> RuntimeError {
    move |source| RuntimeError::Image { component: name.to_string(), source }
}

/// Writes the plan of a component's container. Returns `None` for a component without a container.
pub(crate) fn plan_container(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    start: &StartInstance,
    groups: &Cgroups,
    (name, network): (&ComponentName, Option<&NetworkSpec>),
) -> Result<Option<ContainerSpec>, RuntimeError> {
    let descriptor = &prepared.descriptor;
    let Some(component) = descriptor.components.get(name) else {
        return Ok(None);
    };
    let instance = start.instance;
    let id = format!("{instance}-{name}");
    match component.file_system_type {
        FileSystemType::Universal => return Ok(None),
        FileSystemType::Docker => {
            let engine = Engine::Docker(program(&config.docker)?);
            return Ok(Some(ContainerSpec { id, engine }));
        }
        FileSystemType::OciImage | FileSystemType::OciBundle => {}
    }
    let root: Option<ContainerRoot> = read_json(&folder.container_root(name.as_str()))?;
    let root = root.ok_or(RuntimeError::Kind(component.file_system_type.as_str()))?;
    let program = find_runtime(&config.runc).map_err(RuntimeError::file("find", &config.runc))?;
    let runc = Runc { program: program.clone(), states: folder.container_states() };
    let instance = instance.to_string();
    let system_ids = container_ids(&config.state, &descriptor.system.name)?;
    let (ids, container) = (root.ids(system_ids), &component.container);
    let refused = |why: std::io::Error| RuntimeError::Component {
        component: name.to_string(),
        why: why.to_string(),
    };
    let mut capabilities = capabilities(container);
    if root.has_node_users {
        let held = held_capabilities().map_err(refused)?;
        capabilities.retain(|it| held.contains(it));
    }
    let mut devices = Devices::find(&container.devices).map_err(refused)?;
    if container.privileged && root.has_node_users {
        devices.add("/dev", "/dev", "rwm").map_err(refused)?;
    }
    let owns_network = network.is_some_and(|it| it.owner.is_some());
    if owns_network && capabilities.contains(&"NET_ADMIN") && Path::new(TUN).exists() {
        devices.add_for(ids.first, TUN, &folder.container_tun(name.as_str())).map_err(refused)?;
    }
    let is_unconfined =
        |what| container.privileged || container.unconfined.iter().any(|it| it.as_str() == what);
    // Images that expect a mounted secret often read it after they have changed their user.
    let reader = if container.mounts.values().any(|mount| matches!(mount, Mount::Secret(_))) {
        Reader::Any
    } else if ids.count > 1 {
        Reader::User(ids.first + root.account.user)
    } else {
        Reader::Daemon
    };
    let secrets = copy_secrets(folder, descriptor, name, reader)?;
    let mounts = plan_mounts(config, folder, prepared, name, secrets.as_deref(), &root);
    let ulimits = container.ulimits.iter();
    let options = Options {
        environment: prepared.variables(name),
        hostname: container
            .hostname
            .as_ref()
            .map(conduct_model::Hostname::as_str)
            .or(network.map(|it| it.host_name.as_str()))
            .map(str::to_owned),
        capabilities: capabilities.into_iter().map(str::to_owned).collect(),
        owns_network: owns_network && !root.has_node_users,
        is_privileged: container.privileged,
        has_node_processes: container.shares("pid"),
        has_node_ipc: container.shares("ipc"),
        lacks_seccomp: is_unconfined("seccomp"),
        sees_system_paths: is_unconfined("system-paths"),
        sysctls: container.sysctls.clone(),
        post_start: container.post_start.clone(),
        pre_stop: container.pre_stop.clone(),
        needs_admin: root.has_node_users
            || extra_privilege(container).is_some()
            || prepared.is_trusted && bind_mounts(descriptor).next().is_some(),
        is_read_only: container.read_only,
        has_init: container.init,
        pids_limit: container.pids_limit.map(u32::from),
        shm_bytes: container.shm_bytes,
        ulimits: ulimits.map(|(name, it)| (name.as_str().to_owned(), (it.soft, it.hard))).collect(),
        limits: groups.enforced(config.limits.of(descriptor)),
    };
    let plan = Plan {
        runc: program,
        id: id.clone(),
        ids,
        system_ids,
        devices,
        mounts: mounts.map_err(refused)?,
        options,
        secrets,
        root,
        name_files: NAME_FILES.iter().map(|it| (it.to_string(), folder.name_file(it))).collect(),
        group: groups.container_path(name.as_str()),
        mark: (INSTANCE_VARIABLE.to_owned(), instance),
    };
    write_json(&folder.container_plan(name.as_str()), &plan)?;
    let engine = Engine::Runc(runc);
    Ok(Some(ContainerSpec { id, engine }))
}

fn program(name: &Path) -> Result<PathBuf, RuntimeError> {
    let missing = || RuntimeError::file("find", name)(std::io::ErrorKind::NotFound.into());
    find_program(name).ok_or_else(missing)
}

/// Outside of a user namespace, a container can have only those of the daemon.
fn held_capabilities() -> std::io::Result<Vec<&'static str>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let bits = status
        .lines()
        .find_map(|it| u64::from_str_radix(it.strip_prefix("CapBnd:")?.trim(), 16).ok());
    let bits = bits.ok_or_else(|| std::io::Error::other("the kernel names no capabilities"))?;
    // After `ALL`, the words have the order of the kernel.
    let all = Capability::WORDS[1..].iter().zip(0..);
    Ok(all.filter(|(_, bit)| bits >> bit & 1 == 1).map(|(name, _)| *name).collect())
}
