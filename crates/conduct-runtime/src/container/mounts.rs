//! Volumes and mounts of a container. [`prepare_mounts`] creates their files, and [`plan_mounts`]
//! lists them and decides which paths of the node a bundle may see.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use conduct_image::unpack::{IdRange, find_folder};
use conduct_model::{ComponentName, Descriptor, Mount, VolumeName};

use crate::config::RuntimeConfig;
use crate::container::plan::{CONTAINER_INIT, ContainerRoot, MountSource};
use crate::container::runc::find_program;
use crate::disk::{change_owner, copy_attributes, copy_tree, remove_tree, sync_tree, tree_bytes};
use crate::error::ImageFailure;
use crate::folder::RunFolder;
use crate::ids::CONTAINER_IDS;
use crate::isolation::{SYSTEM_PATHS, step};
use crate::launch::Prepared;
use crate::secrets::CONTAINER_SECRETS;

/// Mode of the folders above volumes: only the daemon may enter them.
const VOLUME_PARENT_MODE: u32 = 0o700;

/// Static programs that can be the first process of a container.
const INIT_PROGRAMS: &[&str] = &["tini-static", "catatonit", "docker-init"];

/// Instances of one system can be prepared at the same time. Only one may fill a volume.
static FILLING_VOLUME: Mutex<()> = Mutex::new(());

/// The folders of a bundle's volumes. They may not exist yet.
pub(crate) fn volume_folders(config: &RuntimeConfig, descriptor: &Descriptor) -> BTreeSet<PathBuf> {
    let names = descriptor.components.values().flat_map(|component| component.volumes.keys());
    names.map(|name| volume_folder(config, descriptor, name)).collect()
}

fn volume_folder(config: &RuntimeConfig, descriptor: &Descriptor, name: &VolumeName) -> PathBuf {
    config.volumes.join(file_name(descriptor.system.name.as_str())).join(file_name(name.as_str()))
}

/// The volumes that a component mounts, by their path in the container.
fn volumes(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
    name: &ComponentName,
) -> BTreeMap<PathBuf, PathBuf> {
    let all = descriptor.components[name].volumes.iter();
    let all = all.filter_map(|(name, volume)| Some((name, volume.path.as_ref()?)));
    all.map(|(name, at)| (at.as_str().into(), volume_folder(config, descriptor, name))).collect()
}

fn configuration_copy(folder: &RunFolder, component: &ComponentName, index: usize) -> PathBuf {
    folder.layers().join(component.as_str()).join(format!("mount-{index}"))
}

/// Creates the volumes of a component and copies the files that it mounts from its configuration.
/// Scripts can write there, and could replace such a file by a link to any file of the node.
pub(super) fn prepare_mounts(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    name: &ComponentName,
    (root, ids): (&ContainerRoot, IdRange),
    budget: &mut CopyBudget,
) -> Result<(), ImageFailure> {
    let account = &root.account;
    let owner = (ids.count > 1).then(|| (ids.first + account.user, ids.first + account.group));
    for (target, volume) in volumes(config, &prepared.descriptor, name) {
        let content = find_folder(&root.rootfs, &target.to_string_lossy())?;
        let created = create_volume(&volume, content.as_deref(), owner, budget);
        step(&format!("create the volume for {}", target.display()), created)?;
    }
    fs::create_dir_all(folder.layers().join(name.as_str()))?;
    for (index, mount) in prepared.descriptor.components[name].container.mounts.values().enumerate()
    {
        let Mount::Configuration { path, .. } = mount else { continue };
        let top = prepared.configuration.as_deref().map(Path::canonicalize).transpose()?;
        let is_real = |source: &PathBuf| source.canonicalize().is_ok_and(|real| real == *source);
        let source = top.map(|top| top.join(path)).filter(is_real);
        let source =
            source.ok_or_else(|| format!("the configuration has no file {path} to mount"))?;
        let copy = configuration_copy(folder, name, index);
        step(&format!("copy {path}"), budget.copy(&source, &copy))?;
        owner.map_or(Ok(()), |(user, _)| change_owner(&copy, user))?;
    }
    Ok(())
}

/// Bytes that may still be copied for an instance. A bundle can mount one folder many times.
pub(super) struct CopyBudget(pub(super) u64);

impl CopyBudget {
    fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let left = self.0.checked_sub(tree_bytes(from)?);
        self.0 = left.ok_or_else(|| io::Error::other("it is too large; raise disk-space"))?;
        copy_tree(from, to)
    }
}

/// A new or empty volume gets the files, owner and mode of the image's folder `content`. Without
/// such a folder, a new volume belongs to `owner`. A volume with data is never changed.
fn create_volume(
    volume: &Path,
    content: Option<&Path>,
    owner: Option<(u32, u32)>,
    budget: &mut CopyBudget,
) -> io::Result<()> {
    let _only_one = FILLING_VOLUME.lock().unwrap_or_else(PoisonError::into_inner);
    let exists = volume.try_exists()?;
    if exists && (content.is_none() || fs::read_dir(volume)?.next().is_some()) {
        return Ok(());
    }
    let parent = volume.parent().expect("a volume lies in the folder of its system");
    fs::DirBuilder::new().recursive(true).mode(VOLUME_PARENT_MODE).create(parent)?;
    // No container sees this folder, and after a crash half a copy does not count as data.
    let copy = parent.join(".incomplete");
    remove_tree(&copy)?;
    match content {
        Some(content) => budget.copy(content, &copy)?,
        None => {
            fs::create_dir(&copy)?;
            fs::set_permissions(&copy, Permissions::from_mode(0o755))?;
            chown(&copy, owner.map(|it| it.0), owner.map(|it| it.1))?;
        }
    }
    sync_tree(&copy)?;
    if !exists {
        fs::rename(&copy, volume)?;
        return File::open(parent)?.sync_all();
    }
    // A container that runs may have written during the copy.
    if fs::read_dir(volume)?.next().is_some() {
        return remove_tree(&copy);
    }
    // Another container can have the folder mounted, so it must stay. `rename` follows no link in it.
    let entries = fs::read_dir(&copy)?.collect::<io::Result<Vec<_>>>()?;
    entries.iter().try_for_each(|it| fs::rename(it.path(), volume.join(it.file_name())))?;
    // An empty folder of root must not take the volume from a user who is about to write there.
    if !entries.is_empty() || !is_root_in_container(&copy)? {
        copy_attributes(&copy.metadata()?, volume)?;
    }
    fs::remove_dir(copy)
}

fn is_root_in_container(path: &Path) -> io::Result<bool> {
    Ok(path.metadata()?.uid().is_multiple_of(CONTAINER_IDS))
}

/// What a component mounts, by path in its container. `secrets` is the folder with its secrets.
pub(super) fn plan_mounts(
    config: &RuntimeConfig,
    folder: &RunFolder,
    descriptor: &Descriptor,
    name: &ComponentName,
    secrets: Option<&Path>,
    is_isolated: bool,
) -> io::Result<BTreeMap<PathBuf, MountSource>> {
    let own = |path, read_only| MountSource::Own { path, read_only };
    let volumes = volumes(config, descriptor, name).into_iter();
    let mut all: BTreeMap<_, _> = volumes.map(|(at, path)| (at, own(path, false))).collect();
    all.extend(secrets.map(|files| (CONTAINER_SECRETS.into(), own(files.to_owned(), true))));
    let container = &descriptor.components[name].container;
    for (index, (target, mount)) in container.mounts.iter().enumerate() {
        let target = PathBuf::from(target.as_str());
        let source = match mount {
            Mount::Tmpfs { bytes } => MountSource::Memory { bytes: *bytes },
            Mount::Configuration { read_only, .. } => {
                own(configuration_copy(folder, name, index), *read_only)
            }
            &Mount::Host { ref path, read_only } => {
                let path =
                    step(&format!("find {path} on the node"), fs::canonicalize(path.as_str()))?;
                if is_isolated {
                    check_host_path(config, &path, read_only)?;
                }
                MountSource::Host { path, read_only }
            }
            Mount::Secret(wanted) => {
                let secret = descriptor.secrets.iter().find(|it| it.id.name == *wanted);
                let (files, secret) = secrets.zip(secret).expect("bundle.conf was checked");
                own(files.join(secret.file.as_str()), true)
            }
        };
        // The folder of secrets is read-only when runc would create a mount point in it.
        if let (Some(files), Ok(inner)) = (secrets, target.strip_prefix(CONTAINER_SECRETS)) {
            create_mount_point(files, inner, &source)?;
        }
        all.insert(target, source);
    }
    if container.init {
        let program = INIT_PROGRAMS.iter().find_map(|name| find_program(name.as_ref()));
        let why = "init needs a program that the node lacks; install the package tini or catatonit";
        all.insert(CONTAINER_INIT.into(), own(program.ok_or_else(|| io::Error::other(why))?, true));
    }
    Ok(all)
}

fn create_mount_point(top: &Path, inner: &Path, source: &MountSource) -> io::Result<()> {
    let mut path = top.to_owned();
    for part in inner {
        path.push(part);
        if path.exists() {
            continue;
        }
        match source.path().is_some_and(|it| !it.is_dir()) && path == top.join(inner) {
            true => fs::write(&path, "")?,
            false => fs::create_dir(&path)?,
        }
        fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// A container can mount what an isolated process can see. `path` has no links.
fn check_host_path(config: &RuntimeConfig, path: &Path, read_only: bool) -> io::Result<()> {
    let (policy, state) = (&config.isolation, config.state.canonicalize()?);
    let readable = SYSTEM_PATHS.iter().map(PathBuf::from).chain(policy.read_only_paths.clone());
    let mut shared = readable.filter(|_| read_only).chain(policy.writable_paths.clone());
    let why = if path.starts_with(&state) || state.starts_with(path) {
        "it would show the state of the node"
    } else if shared.any(|it| it.canonicalize().is_ok_and(|real| path.starts_with(real))) {
        return Ok(());
    } else if read_only {
        "ask the operator to add it to conduct.isolation.read-only-paths"
    } else {
        "ask the operator to add it to conduct.isolation.writable-paths"
    };
    Err(io::Error::other(format!("the node does not share {}: {why}", path.display())))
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
