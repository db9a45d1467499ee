//! Unpacks a bundle into its run folder, and attaches its volumes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;

use conduct_bundle::archive;
use conduct_bundle::conf::{ConfTexts, bind_mounts, extra_privilege};
use conduct_model::runtime::StartInstance;
use conduct_model::{BundleId, Descriptor, Digest, InstanceId, SortedMap};
use conduct_volumes::disk::change_owner;

use crate::config::RuntimeConfig;
use crate::container::{Pins, UnpackedLayers, prepare_containers, unpack_images};
use crate::disk_limit::DiskLimit;
use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, Stage, boot_id, read_json, write_json};
use crate::launch::attach::attach;
use crate::launch::prepared::Prepared;
use crate::launch::script::make_readable;
use crate::unpacker::{BundleArchives, Unpacker};

/// Unpacks the archives of a bundle into its run folder, and prepares its containers. The record is
/// written last, so a folder without one is incomplete.
pub(crate) fn prepare(
    (config, layers): (&RuntimeConfig, &Arc<UnpackedLayers>),
    folder: &RunFolder,
    instance: InstanceId,
    bundle: BundleId,
    admitted: &conduct_model::runtime::Descriptor,
) -> Result<Prepared, RuntimeError> {
    // An earlier attempt may have left an incomplete folder, or an earlier run its files.
    folder.create()?;
    folder.remove_all_but_logs()?;
    let prepared = unpack(config, folder, bundle, admitted)?;
    for path in [folder.bin(), folder.temporary(), folder.home()] {
        fs::create_dir(&path).map_err(RuntimeError::file("create", &path))?;
        make_readable(&path)?;
    }
    let check = folder.bin().join("check");
    symlink(&config.program, &check).map_err(RuntimeError::file("link", &check))?;
    let mut pins = Pins::new(layers);
    prepare_containers(config, folder, &prepared, &mut pins)?;
    if let Some(user) = prepared.user(config)? {
        for path in folder.writable() {
            change_owner(&path, (user, user)).map_err(RuntimeError::file("give away", &path))?;
        }
    }
    DiskLimit::begin(&config.limits, folder, &prepared.descriptor)?;
    Record { instance, bundle, boot: boot_id(), stage: Stage::Prepared }.write(folder)?;
    Ok(prepared)
}

/// Unpacks only the images of a bundle, before it has an instance.
pub(crate) fn unpack_ahead(
    (config, layers): (&RuntimeConfig, &Arc<UnpackedLayers>),
    bundle: BundleId,
    admitted: &conduct_model::runtime::Descriptor,
) -> Result<(), RuntimeError> {
    let mut pins = Pins::new(layers);
    let folder = RunFolder::at(pins.scratch()?);
    unpack_images(config, &unpack(config, &folder, bundle, admitted)?, &mut pins)?;
    folder.remove()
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
    admitted: &conduct_model::runtime::Descriptor,
) -> Result<Prepared, RuntimeError> {
    let find = |digest: Digest| {
        (config.archive)(digest).ok_or_else(|| RuntimeError::NoArchive(digest.short()))
    };
    let archives = BundleArchives {
        bundle: find(bundle.bundle)?,
        configuration: bundle.configuration.map(find).transpose()?,
    };
    // The helper gets no access to the rest of the run directory.
    let staging = folder.path().join("staging");
    let contents = Unpacker::new(config).extract_bundle(archives, &staging);
    let contents = contents.map_err(|error| RuntimeError::Unpack(error.into()))?;
    let descriptor =
        read_admitted(&contents.texts(), admitted).map_err(RuntimeError::Descriptor)?;
    if config.isolation.denies_host_access {
        reject_host_access(&descriptor)?;
    }

    let install = |name: &str, target: PathBuf, root: PathBuf| {
        let moved = fs::rename(staging.join(name), &target);
        moved.map(|()| target.join(root)).map_err(RuntimeError::file("create", &target))
    };
    let root = install("bundle", folder.bundle(), contents.bundle_root)?;
    let configuration = contents
        .configuration_root
        .map(|root| install("configuration", folder.configuration(), root))
        .transpose()?;
    fs::remove_dir(&staging).map_err(RuntimeError::file("remove", &staging))?;

    let scripts =
        std::iter::once(&root).chain(&configuration).map(|it| it.join(archive::SCRIPT_NAME));
    let trusted_name = admitted.is_trusted.then_some(descriptor.name.as_str());
    Ok(Prepared {
        runtime_configs: scripts.filter(|path| path.is_file()).collect(),
        is_isolated: config.isolation.applies_to(bundle, trusted_name),
        bundle,
        descriptor,
        layers: admitted.layers.clone(),
        is_trusted: admitted.is_trusted,
        root,
        configuration,
        volumes: SortedMap::new(),
    })
}

/// Reads a descriptor, unless it differs from the one that the cluster has admitted.
fn read_admitted(
    texts: &ConfTexts,
    admitted: &conduct_model::runtime::Descriptor,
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
    if !admitted.is_trusted
        && let Some(mount) =
            bind_mounts(&descriptor).find(|mount| !admitted.bind_mounts.contains(&mount.path))
    {
        return differs(&format!("the bind mount {}", mount.path));
    }
    match descriptor.components.values().find_map(|it| extra_privilege(&it.container)) {
        Some(privilege) if !admitted.is_trusted => differs(&privilege),
        _ => Ok(descriptor),
    }
}

fn reject_host_access(descriptor: &Descriptor) -> Result<(), RuntimeError> {
    let mounts = bind_mounts(descriptor).map(|mount| format!("the bind mount {}", mount.path));
    let components = descriptor.components.values();
    let privileges = components.filter_map(|component| extra_privilege(&component.container));
    privileges.chain(mounts).next().map_or(Ok(()), |setting| Err(RuntimeError::HostAccess(setting)))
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
}
