//! Prepares the containers of a bundle. [`prepare_containers`] unpacks or builds their images,
//! [`plan_container`] writes the settings of one container just before its start.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use conduct_image::unpack::{IdRange, ImageRequest, Owner, unpack_image};
use conduct_model::{
    Annotation, BundleId, Component, ComponentName, Descriptor, FileSystemType, InstanceId,
    MountPoint, VolumeName,
};

use crate::cgroup::Cgroups;
use crate::config::RuntimeConfig;
use crate::container::config::{FOLDERS, HOST_FILES, read_runtime_bundle, variables};
use crate::container::plan::{ContainerRoot, Plan, Volume, container_ids};
use crate::container::runc::{Runc, find_program};
use crate::disk::change_owner;
use crate::docker::{build, image_name};
use crate::error::{ImageFailure, RuntimeError};
use crate::folder::{RunFolder, read_json, write_json};
use crate::launch::Prepared;
use crate::processes::INSTANCE_VARIABLE;
use crate::protocol::{ContainerSpec, Engine};
use crate::secrets::{CONTAINER_SECRETS, Reader, copy_secrets};

/// The annotation that names the image's tag, for each component.
const TAGS: &[&str] = &["com", "lightbend", "conductr", "oci-image-tags"];

/// Mode of the folders above volumes: only the daemon may enter them.
const VOLUME_PARENT_MODE: u32 = 0o700;

/// Unpacks or builds the images of all containers. This can take long, so it happens before the
/// start gate opens.
pub(crate) fn prepare_containers(
    config: &RuntimeConfig,
    folder: &RunFolder,
    bundle: BundleId,
    prepared: &Prepared,
) -> Result<(), RuntimeError> {
    let descriptor = &prepared.descriptor;
    let ids = container_ids(&descriptor.name, &descriptor.compatibility_version);
    for (name, component) in &descriptor.components {
        let component_folder = prepared.root.join(name.as_str());
        let root = match component.file_system_type {
            FileSystemType::Universal => continue,
            FileSystemType::OciImage => {
                prepare_image(config, descriptor, name, component, &component_folder, ids)?
            }
            FileSystemType::OciBundle => {
                prepare_runtime_bundle(folder, name, component, &component_folder, ids)?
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
                continue;
            }
        };
        write_json(&folder.container_root(name.as_str()), &root)?;
    }
    Ok(())
}

fn prepare_image(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    name: &ComponentName,
    component: &Component,
    layout: &Path,
    ids: IdRange,
) -> Result<ContainerRoot, RuntimeError> {
    let path: Vec<&str> = TAGS.iter().copied().chain([name.as_str()]).collect();
    let tag = Annotation::find(&descriptor.annotations, &path).and_then(Annotation::as_text);
    let request =
        ImageRequest { layout, tag, ids, folders: &mount_points(component), files: HOST_FILES };
    let image = unpack_image(&config.images, &request).map_err(|why| failed(name)(why.into()))?;
    let settings = image.config;
    Ok(ContainerRoot {
        rootfs: image.rootfs,
        args: [settings.entrypoint, settings.cmd].concat(),
        environment: variables(&settings.env),
        working_folder: settings.working_dir,
        account: image.account,
        labels: settings.labels,
        owners: image.owners,
    })
}

/// Prepares a root file system that the bundle contains. It lies in the run folder, so its files
/// can be changed.
fn prepare_runtime_bundle(
    run_folder: &RunFolder,
    name: &ComponentName,
    component: &Component,
    component_folder: &Path,
    ids: IdRange,
) -> Result<ContainerRoot, RuntimeError> {
    let mut root = read_runtime_bundle(component_folder).map_err(failed(name))?;
    // Scripts can write in the bundle's folder. There they could replace the root by a link to any
    // folder of the node.
    let moved = run_folder.container_rootfs(name.as_str());
    std::fs::rename(&root.rootfs, &moved).map_err(RuntimeError::file("move", &root.rootfs))?;
    root.rootfs = moved;
    for folder in mount_points(component) {
        let path = root.rootfs.join(folder.trim_start_matches('/'));
        std::fs::create_dir_all(&path).map_err(RuntimeError::file("create", &path))?;
        root.owners.push(Owner { user: ids.first, group: ids.first, mode: 0o755 });
    }
    for file in HOST_FILES {
        let path = root.rootfs.join(file.trim_start_matches('/'));
        touch(&path).map_err(RuntimeError::file("create", &path))?;
    }
    if ids.count > 1 {
        // Archives store no owners, so all files belong to root in the container.
        change_owner(&root.rootfs, ids.first)
            .map_err(RuntimeError::file("give away", &root.rootfs))?;
    }
    Ok(root)
}

fn failed(name: &ComponentName) -> impl FnOnce(ImageFailure) -> RuntimeError {
    move |source| RuntimeError::Image { component: name.to_string(), source }
}

/// Mount points: first those that every container needs, then the component's volumes.
fn mount_points(component: &Component) -> Vec<String> {
    let always = FOLDERS.iter().map(ToString::to_string);
    let volumes = component.volumes.values().map(MountPoint::to_string);
    always.chain(volumes).collect()
}

fn touch(path: &Path) -> std::io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    std::fs::write(path, "")
}

/// Writes the plan of a component's container. Returns `None` for a component without a container.
pub(crate) fn plan_container(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    instance: InstanceId,
    groups: &Cgroups,
    name: &ComponentName,
) -> Result<Option<ContainerSpec>, RuntimeError> {
    let descriptor = &prepared.descriptor;
    let Some(component) = descriptor.components.get(name) else {
        return Ok(None);
    };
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
    let group = Cgroups::container_path(&config.name, &instance, name.as_str());
    let ids = container_ids(&descriptor.name, &descriptor.compatibility_version);
    let reader = match root.account.user {
        user if ids.count > 1 && user < ids.count => Reader::User(ids.first + user),
        _ => Reader::Daemon,
    };
    let plan = Plan {
        runc: program,
        id: id.clone(),
        ids,
        secrets: copy_secrets(folder, name.as_str(), reader)?,
        volumes: volumes(config, descriptor, component, &root)?,
        root,
        name_files: HOST_FILES.iter().map(|it| (it.to_string(), folder.name_file(it))).collect(),
        group: (!groups.paths.is_empty()).then_some(group),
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

fn volumes(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    component: &Component,
    root: &ContainerRoot,
) -> Result<Vec<Volume>, RuntimeError> {
    let owners = root.owners.iter().skip(FOLDERS.len());
    component
        .volumes
        .iter()
        .zip(owners)
        .map(|((name, target), owner)| {
            Ok(Volume {
                source: create_volume(config, descriptor, name, *owner)?,
                target: target.to_string(),
            })
        })
        .collect()
}

/// The folders of a bundle's volumes. They may not exist yet.
pub(crate) fn volume_folders(config: &RuntimeConfig, descriptor: &Descriptor) -> BTreeSet<PathBuf> {
    let names = descriptor.components.values().flat_map(|component| component.volumes.keys());
    names.map(|name| volume_parent(config, descriptor).join(file_name(name.as_str()))).collect()
}

fn volume_parent(config: &RuntimeConfig, descriptor: &Descriptor) -> PathBuf {
    let of_bundle = config.volumes.join(file_name(descriptor.name.as_str()));
    of_bundle.join(file_name(descriptor.compatibility_version.as_str()))
}

/// Returns the folder of a volume. A new folder gets the owner from the image. An existing one is
/// not changed, since it holds data.
fn create_volume(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    name: &VolumeName,
    owner: Owner,
) -> Result<PathBuf, RuntimeError> {
    let parent = volume_parent(config, descriptor);
    let mut builder = std::fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(VOLUME_PARENT_MODE)
        .create(&parent)
        .map_err(RuntimeError::file("create", &parent))?;
    let volume = parent.join(file_name(name.as_str()));
    match std::fs::create_dir(&volume) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Ok(volume),
        made => made.map_err(RuntimeError::file("create", &volume))?,
    }
    if nix::unistd::geteuid().is_root() {
        chown(&volume, Some(owner.user), Some(owner.group))
            .map_err(RuntimeError::file("give away", &volume))?;
    }
    std::fs::set_permissions(&volume, Permissions::from_mode(owner.mode & 0o1777))
        .map_err(RuntimeError::file("change", &volume))?;
    Ok(volume)
}

/// Turns a name into a folder name. Characters that could lead elsewhere are written as `%` and
/// their code.
fn file_name(name: &str) -> String {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let mut text = String::new();
    for c in name.chars() {
        if fits(c) || (c == '.' && !text.is_empty()) {
            text.push(c);
        } else {
            text.push_str(&format!("%{:x}", u32::from(c)));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_names_give_different_folder_names() {
        assert_eq!(file_name("shop-1.2_x"), "shop-1.2_x");
        assert_eq!(file_name("../etc"), "%2e.%2fetc");
        assert_eq!(file_name(".."), "%2e.");
        assert_ne!(file_name("a/b"), file_name("a-b"));
        assert_ne!(file_name("%2e"), file_name("."));
    }
}
