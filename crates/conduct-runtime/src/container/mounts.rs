//! Volumes and mounts of a container. [`prepare_mounts`] copies the files of mounts, and
//! [`plan_mounts`] lists all and decides which paths of the node a bundle may see.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use conduct_image::unpack::IdRange;
use conduct_model::{ComponentName, Mount};

use crate::config::RuntimeConfig;
use crate::container::plan::{CONTAINER_INIT, ContainerRoot, MountSource};
use crate::disk::change_owner;
use crate::disk_limit::CopyBudget;
use crate::error::ImageFailure;
use crate::folder::RunFolder;
use crate::isolation::{SYSTEM_PATHS, step};
use crate::launch::prepared::Prepared;
use crate::programs::find_program;
use crate::secrets::CONTAINER_SECRETS;

/// Static programs that can be the first process of a container.
const INIT_PROGRAMS: &[&str] = &["tini-static", "catatonit", "docker-init"];

fn configuration_copy(folder: &RunFolder, component: &ComponentName, index: usize) -> PathBuf {
    folder.layers().join(component.as_str()).join(format!("mount-{index}"))
}

/// Copies the files that a component mounts from its configuration.
/// Scripts can write there, and could replace such a file by a link to any file of the node.
pub(super) fn prepare_mounts(
    folder: &RunFolder,
    prepared: &Prepared,
    name: &ComponentName,
    (root, ids): (&ContainerRoot, IdRange),
    budget: &mut CopyBudget,
) -> Result<(), ImageFailure> {
    let owner = (ids.count > 1).then(|| ids.first + root.account.user);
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
        owner.map_or(Ok(()), |user| change_owner(&copy, (user, user)))?;
    }
    Ok(())
}

/// What a component mounts, by path in its container. `secrets` is the folder with its secrets.
pub(super) fn plan_mounts(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    name: &ComponentName,
    secrets: Option<&Path>,
    is_isolated: bool,
) -> io::Result<BTreeMap<PathBuf, MountSource>> {
    let own = |path, read_only| MountSource::Own { path, read_only };
    let (descriptor, volumes) = (&prepared.descriptor, prepared.mounted_volumes(name));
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
