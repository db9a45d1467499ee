//! Prepares the containers of a bundle. [`prepare_containers`] unpacks or builds their images,
//! [`plan_container`] writes the settings of one container just before its start.

use std::path::{Path, PathBuf};

use conduct_bundle::conf::{capabilities, extra_privilege};
use conduct_image::unpack::{IdRange, ImageRequest, find_account, unpack_image};
use conduct_model::{
    Annotation, BundleId, ComponentName, Container, Descriptor, FileSystemType, Mount,
};
use conduct_node::runtime::StartInstance;

use crate::cgroup::Cgroups;
use crate::config::RuntimeConfig;
use crate::container::config::{read_runtime_bundle, variables};
use crate::container::mounts::{plan_mounts, prepare_mounts};
use crate::container::plan::{ContainerRoot, Options, Plan};
use crate::container::runc::Runc;
use crate::disk::change_owner;
use crate::disk_limit::CopyBudget;
use crate::docker::{build, image_name};
use crate::error::{ImageFailure, RuntimeError};
use crate::folder::{RunFolder, read_json, write_json};
use crate::ids::container_ids;
use crate::launch::prepared::Prepared;
use crate::network::{NAME_FILES, NetworkSpec};
use crate::processes::INSTANCE_VARIABLE;
use crate::programs::find_program;
use crate::protocol::{ContainerSpec, Engine};
use crate::secrets::{CONTAINER_SECRETS, Reader, copy_secrets};

/// The annotation that names the image's tag, for each component.
const TAGS: &[&str] = &["com", "lightbend", "conductr", "oci-image-tags"];

/// Unpacks or builds the images of all containers. This can take long, so it happens before the
/// start gate opens.
pub(crate) fn prepare_containers(
    config: &RuntimeConfig,
    folder: &RunFolder,
    bundle: BundleId,
    prepared: &Prepared,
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
                let ids = container_ids(&config.state, &descriptor.system.name)?;
                let container = &component.container;
                let root = match kind {
                    FileSystemType::OciImage => {
                        prepare_image(config, descriptor, name, &component_folder, ids)
                    }
                    _ => prepare_runtime_bundle(folder, name, container, &component_folder, ids),
                };
                let root =
                    root.and_then(|it| with_settings(it, container, ids)).map_err(failed(name))?;
                prepare_mounts(folder, prepared, name, (&root, ids), &mut budget)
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
                let image = image_name(&bundle.to_string(), name);
                build(&program(&config.docker)?, folder, name, &component_folder, &image)?;
            }
        }
    }
    Ok(())
}

fn prepare_image(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    name: &ComponentName,
    layout: &Path,
    ids: IdRange,
) -> Result<ContainerRoot, ImageFailure> {
    let path: Vec<&str> = TAGS.iter().copied().chain([name.as_str()]).collect();
    let tag = Annotation::find(&descriptor.annotations, &path).and_then(Annotation::as_text);
    let image = unpack_image(&config.images, &ImageRequest { layout, tag, ids })?;
    let (settings, container) = (image.config, &descriptor.components[name].container);
    Ok(ContainerRoot {
        account: find_account(&image.rootfs, container.user.as_ref().unwrap_or(&settings.user))?,
        rootfs: image.rootfs,
        args: arguments(container, settings.entrypoint, settings.cmd),
        environment: variables(&settings.env),
        working_folder: settings.working_dir,
        labels: settings.labels,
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
    let mut root = read_runtime_bundle(component_folder)?;
    // Scripts can write in the bundle's folder. There they could replace the root by a link to any
    // folder of the node.
    let moved = run_folder.container_rootfs(name.as_str());
    std::fs::rename(&root.rootfs, &moved).map_err(RuntimeError::file("move", &root.rootfs))?;
    root.rootfs = moved;
    if ids.count > 1 {
        // Archives store no owners, so all files belong to root in the container.
        change_owner(&root.rootfs, (ids.first, ids.first))
            .map_err(RuntimeError::file("give away", &root.rootfs))?;
    }
    if let Some(user) = &container.user {
        root.account = find_account(&root.rootfs, user)?;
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

/// Sets the working folder, and checks the user.
fn with_settings(
    root: ContainerRoot,
    container: &Container,
    ids: IdRange,
) -> Result<ContainerRoot, ImageFailure> {
    let highest = root.account.user.max(root.account.group);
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
    let program = program(&config.runc)?;
    let runc = Runc { program: program.clone(), states: folder.container_states() };
    let instance = instance.to_string();
    let ids = container_ids(&config.state, &descriptor.system.name)?;
    let container = &component.container;
    let refused = |why| RuntimeError::Component { component: name.to_string(), why };
    let is_isolated = prepared.is_isolated;
    let capabilities = capabilities(container);
    if is_isolated && capabilities.contains(&"SYS_ADMIN") {
        let why = "privileged and SYS_ADMIN weaken the isolation; remove them, or ask the operator \
                   to add the service to conduct.isolation.exempt";
        return Err(refused(why.to_owned()));
    }
    // Images that expect a mounted secret often read it after they have changed their user.
    let reader = if container.mounts.values().any(|mount| matches!(mount, Mount::Secret(_))) {
        Reader::Any
    } else if ids.count > 1 {
        Reader::User(ids.first + root.account.user)
    } else {
        Reader::Daemon
    };
    let secrets = copy_secrets(folder, descriptor, name, reader)?;
    let mounts = plan_mounts(config, folder, prepared, name, secrets.as_deref(), is_isolated);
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
        owns_network: network.is_some_and(|it| it.owner.is_some()),
        is_privileged: container.privileged,
        needs_admin: extra_privilege(container).is_some(),
        is_read_only: container.read_only,
        has_init: container.init,
        shm_bytes: container.shm_bytes,
        ulimits: ulimits.map(|(name, it)| (name.as_str().to_owned(), (it.soft, it.hard))).collect(),
        limits: groups.enforced(config.limits.of(descriptor)),
    };
    let plan = Plan {
        runc: program,
        id: id.clone(),
        ids,
        mounts: mounts.map_err(|why| refused(why.to_string()))?,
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
