//! Volumes and mounts of a container. [`prepare_mounts`] copies the files of mounts, and
//! [`plan_mounts`] lists all and finds those of the node.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use conduct_bundle::conf::is_time_zone_mount;
use conduct_helper::isolation::step;
use conduct_helper::programs::find_program;
use conduct_image::unpack::IdRange;
use conduct_model::{ComponentName, HostMount, Mount, SortedMap};
use conduct_volumes::disk::change_owner;
use nix::unistd::geteuid;

use crate::config::RuntimeConfig;
use crate::container::granted_mounts::{is_below_granted_mount, prepare_granted_mount};
use crate::container::plan::{CONTAINER_INIT, ContainerRoot, MountSource};
use crate::container::remote::RemoteSource;
use crate::disk_limit::CopyBudget;
use crate::error::ImageFailure;
use crate::folder::RunFolder;
use crate::launch::prepared::Prepared;
use crate::secrets::CONTAINER_SECRETS;
use crate::unpacker::Unpacker;

/// Static programs that can be the first process of a container.
const INIT_PROGRAMS: &[&str] = &["tini-static", "catatonit", "docker-init"];

/// Many files mount these, and not every distribution has them. A folder in their place would do harm.
const OPTIONAL_FILES: &[&str] = &["/etc/localtime", "/etc/timezone"];

fn own_copy(folder: &RunFolder, component: &ComponentName, index: usize) -> PathBuf {
    folder.layers().join(component.as_str()).join(format!("mount-{index}"))
}

/// Copies the files that a component mounts from its image and its configuration. Scripts can write in
/// the latter, and could replace such a file by a link to any file of the node.
pub(super) fn prepare_mounts(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    name: &ComponentName,
    (root, ids): (&ContainerRoot, IdRange),
    budget: &mut CopyBudget,
) -> Result<(), ImageFailure> {
    let owner = (ids.count > 1).then(|| ids.first + root.account.user);
    fs::create_dir_all(folder.layers().join(name.as_str()))?;
    let mounts = &prepared.descriptor.components[name].container.mounts;
    for (index, (target, mount)) in mounts.iter().enumerate() {
        let copy = own_copy(folder, name, index);
        if *mount == Mount::Private {
            if root.layers.find(target.as_str())?.is_some_and(|found| found.metadata.is_dir()) {
                Unpacker::new(config).copy_from_image(
                    root.directory(target, ids),
                    &copy,
                    budget,
                )?;
            } else {
                fs::create_dir(&copy)?;
                chown(&copy, owner, owner)?;
            }
        }
        let Mount::Configuration { path, .. } = mount else { continue };
        let top = prepared.configuration.as_deref().map(Path::canonicalize).transpose()?;
        let is_real = |source: &PathBuf| source.canonicalize().is_ok_and(|real| real == *source);
        let source = top.map(|top| top.join(path)).filter(is_real);
        let source =
            source.ok_or_else(|| format!("the configuration has no file {path} to mount"))?;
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
    root: &ContainerRoot,
) -> io::Result<SortedMap<PathBuf, MountSource>> {
    let own = |path, read_only| MountSource::Own { path, read_only };
    let (descriptor, volumes) = (&prepared.descriptor, prepared.mounted_volumes(name));
    let whole = |path| MountSource::Volume { path, subpath: None, read_only: false };
    let mut all: SortedMap<_, _> = volumes.map(|(at, path)| (at, whole(path))).collect();
    all.extend(secrets.map(|files| (CONTAINER_SECRETS.into(), own(files.to_owned(), true))));
    let container = &descriptor.components[name].container;
    for (index, (target, mount)) in container.mounts.iter().enumerate() {
        let target = PathBuf::from(target.as_str());
        let source = match mount {
            Mount::Tmpfs { bytes } => MountSource::Memory { bytes: *bytes },
            Mount::Configuration { read_only, .. } => {
                own(own_copy(folder, name, index), *read_only)
            }
            Mount::Private => own(own_copy(folder, name, index), false),
            Mount::Volume { name, subpath, read_only, .. } => {
                let (path, subpath) = (prepared.volumes[name].data.clone(), subpath.clone());
                MountSource::Volume { path, subpath, read_only: *read_only }
            }
            Mount::Host(HostMount { path, .. })
                if OPTIONAL_FILES.contains(&path.as_str()) && !Path::new(path).exists() =>
            {
                continue;
            }
            Mount::Host(mount)
                if !(prepared.is_trusted || is_time_zone_mount(mount))
                    || is_below_granted_mount(&config.state, Path::new(&mount.path)) =>
            {
                prepare_granted_mount(&config.state, mount, &root.account)?
            }
            Mount::Host(mount) => find_on_node(config, mount, root)?,
            Mount::Remote(mount) => MountSource::Remote(RemoteSource::new(mount.clone())?),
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

/// Only an administrator can load a bundle with such a mount. A missing folder is created for the user
/// of the container.
fn find_on_node(
    config: &RuntimeConfig,
    mount: &HostMount,
    root: &ContainerRoot,
) -> io::Result<MountSource> {
    let (wanted, state) = (Path::new(&mount.path), config.state.canonicalize()?);
    let existing = wanted.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
    let check = |path: &Path| match path.starts_with(&state) {
        true => Err(io::Error::other(format!("{} is in the state folder of the node", mount.path))),
        false => Ok(()),
    };
    check(&existing)?;
    if !mount.must_exist && !wanted.exists() {
        step(&format!("create {} on the node", mount.path), fs::create_dir_all(wanted))?;
        if geteuid().is_root() {
            std::os::unix::fs::lchown(wanted, Some(root.account.user), Some(root.account.group))?;
        }
    }
    let path = step(&format!("find {} on the node", mount.path), wanted.canonicalize())?;
    check(&path)?;
    let hidden = state.strip_prefix(&path).ok().map(Path::to_owned);
    // What covers the state folder must not reach the node.
    let propagation =
        mount.propagation.map(|it| if hidden.is_some() { "slave" } else { it.as_str() });
    let propagation = propagation.map(str::to_owned);
    Ok(MountSource::Host {
        path,
        read_only: mount.read_only,
        propagation,
        hidden,
        is_granted: false,
    })
}
