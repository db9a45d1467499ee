//! Gives an instance its volumes. [`attach`] finds their folders just before the start, and fills
//! the empty ones; the shim locks them with [`VolumeLock`].

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::time::Duration;

use conduct_image::unpack::Found;
use conduct_model::runtime::StartInstance;
use conduct_model::{
    ComponentName, FileSystemType, Mount, SortedMap, Volume, VolumeAccess, VolumeId, VolumeName,
};
use conduct_volumes::disk::{change_owner, copy_attributes, remove_tree, sync_tree};
use conduct_volumes::ids::{CONTAINER_IDS, container_ids};
use conduct_volumes::{CopyFolder, CopyLock, VolumeError, VolumeLock, find_copy, sync};
use nix::unistd::geteuid;

use crate::config::RuntimeConfig;
use crate::container::ContainerRoot;
use crate::disk_limit::{CopyBudget, MeasuredVolume};
use crate::error::{ImageFailure, RuntimeError};
use crate::folder::{RunFolder, read_json};
use crate::launch::prepared::{Attached, Prepared};
use crate::unpacker::{ImageDirectory, Unpacker};

/// Never creates a copy that the cluster keeps track of: a database must not start empty because its
/// folder is gone.
pub(crate) fn attach(
    config: &RuntimeConfig,
    folder: &RunFolder,
    prepared: &Prepared,
    start: &StartInstance,
) -> Result<SortedMap<VolumeName, Attached>, RuntimeError> {
    let (descriptor, mut all) = (&prepared.descriptor, SortedMap::new());
    let mut budget = CopyBudget::new(&config.limits, descriptor);
    for (component, declared) in &descriptor.components {
        for (name, volume) in &declared.volumes {
            let id = VolumeId { system: descriptor.system.name.clone(), name: name.clone() };
            let copy = find_copy(&config.volumes, &id, volume, start)?;
            let first_use = FirstUse::of(config, folder, prepared, component, (name, volume));
            let first_use = first_use.map_err(|error| VolumeError::unusable(&id, error))?;
            let mut ready = || {
                let data = copy.data()?;
                first_use.apply(config, &copy, &data, &mut budget)?;
                let size_bytes = match volume.access {
                    VolumeAccess::PerNode => volume.size_bytes,
                    _ => copy.record()?.size_bytes,
                };
                let measured =
                    MeasuredVolume { name: name.clone(), data: data.clone(), size_bytes };
                let is_shared = volume.access != VolumeAccess::Exclusive;
                io::Result::Ok(Attached {
                    data,
                    lock: VolumeLock {
                        volume: id.clone(),
                        file: copy.lock_file(),
                        is_shared,
                        host_path: None,
                    },
                    measured: (!copy.has_file_system()).then_some(measured),
                })
            };
            all.insert(name.clone(), ready().map_err(|error| VolumeError::unusable(&id, error))?);
        }
    }
    Ok(all)
}

/// What an empty volume gets from a component. Users and groups are those of the node.
#[derive(Default)]
struct FirstUse {
    /// The image's directory at the path of the volume.
    content: Option<(ImageDirectory, Found)>,
    /// Who runs the component.
    user: Option<(u32, u32)>,
    owner: Option<(u32, u32)>,
    mode: Option<u32>,
}

impl FirstUse {
    fn of(
        config: &RuntimeConfig,
        folder: &RunFolder,
        prepared: &Prepared,
        component: &ComponentName,
        (name, volume): (&VolumeName, &Volume),
    ) -> Result<FirstUse, ImageFailure> {
        let descriptor = &prepared.descriptor;
        let system = &descriptor.system.name;
        let mut first = FirstUse { mode: volume.mode, ..FirstUse::default() };
        match descriptor.components[component].file_system_type {
            FileSystemType::Universal => first.user = prepared.user(config)?.map(|id| (id, id)),
            FileSystemType::Docker => first.owner = volume.owner.filter(|_| geteuid().is_root()),
            FileSystemType::OciImage | FileSystemType::OciBundle => {
                let root: ContainerRoot = read_json(&folder.container_root(component.as_str()))?
                    .ok_or("the image is not prepared")?;
                let ids = container_ids(&config.state, system)?;
                let on_node = |owner: Option<(u32, u32)>| {
                    let owner = owner.filter(|_| ids.count > 1);
                    owner.map(|(user, group)| (ids.first + user, ids.first + group))
                };
                first.user = on_node(Some((root.account.user, root.account.group)));
                first.owner = on_node(volume.owner);
                let mut mounts = descriptor.components[component].container.mounts.iter();
                let mounted = mounts.find(|(_, mount)| {
                    matches!(mount, Mount::Volume { name: own, subpath: None, no_copy: false, .. } if own == name)
                });
                if let Some(path) = volume.path.as_ref().or(mounted.map(|(path, _)| path)) {
                    let found = root.layers.find(path.as_str())?.filter(|it| it.metadata.is_dir());
                    first.content = found.map(|found| (root.directory(path, ids), found));
                }
            }
        }
        Ok(first)
    }

    /// The files of a volume with data are never changed.
    fn apply(
        &self,
        config: &RuntimeConfig,
        copy: &CopyFolder,
        data: &Path,
        budget: &mut CopyBudget,
    ) -> io::Result<()> {
        // A mirrored volume can hold this read. The starts of others must not wait for that.
        if !is_empty(data)? && (self.user.is_none() || data.metadata()?.uid() != 0) {
            return Ok(());
        }
        // Only one instance fills a volume. That can take long, so other volumes must not wait for it.
        let directory = fs::File::open(copy.path())?;
        directory.lock()?;
        let is_unused = data.metadata()?.uid() == 0;
        if let Some((user, group)) = self.user.filter(|_| is_unused) {
            lchown(data, Some(user), Some(group))?;
        }
        if !is_empty(data)? {
            return Ok(());
        }
        let Some((source, content)) = &self.content else {
            return self.set_owner_and_mode(data);
        };
        // An empty folder of root must not take the volume from a user who is about to write there.
        let is_of_root = content.metadata.uid().is_multiple_of(CONTAINER_IDS);
        if !is_unused && is_of_root && content.clone().children().next().transpose()?.is_none() {
            return self.set_owner_and_mode(data);
        }
        // No instance sees this folder, and after a crash half a copy does not count as data.
        let filled = data.with_file_name("first-use");
        remove_tree(&filled)?;
        Unpacker::new(config)
            .copy_from_image(source.clone(), &filled, budget)
            .map_err(io::Error::other)?;
        self.owner.map_or(Ok(()), |owner| change_owner(&filled, owner))?;
        self.set_owner_and_mode(&filled)?;
        sync_tree(&filled)?;
        let lock = CopyLock::take(&copy.lock_file(), false, Duration::ZERO)?;
        // An instance that runs may have written during the copy.
        if !is_empty(data)? {
            return remove_tree(&filled);
        }
        if lock.is_some() {
            fs::rename(&filled, data)?;
            return data.parent().map_or(Ok(()), sync);
        }
        // Another instance has the folder mounted, so it must stay. `rename` follows no link in it.
        let entries = fs::read_dir(&filled)?.collect::<io::Result<Vec<_>>>()?;
        entries.iter().try_for_each(|it| fs::rename(it.path(), data.join(it.file_name())))?;
        copy_attributes(&filled.metadata()?, data)?;
        fs::remove_dir(filled)
    }

    fn set_owner_and_mode(&self, folder: &Path) -> io::Result<()> {
        self.owner.map_or(Ok(()), |(user, group)| lchown(folder, Some(user), Some(group)))?;
        self.mode.map_or(Ok(()), |mode| fs::set_permissions(folder, Permissions::from_mode(mode)))
    }
}

fn is_empty(folder: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(folder)?.next().is_none())
}
