//! [`Prepared`]: a bundle in its run folder, ready to be launched.

use std::path::{Path, PathBuf};

use conduct_bundle::conf::{bind_mounts, host_volume_name, needs_node_users};
use conduct_model::{
    Blob, BundleId, ComponentName, Descriptor, FileSystemType, SortedMap, VolumeName,
};
use conduct_volumes::VolumeLock;
use conduct_volumes::ids::process_user;

use crate::config::RuntimeConfig;
use crate::disk_limit::MeasuredVolume;
use crate::error::RuntimeError;
use crate::launch::script::{script, shell_quoted};
use crate::processes::INSTANCE_VARIABLE;
use crate::secrets::export_secrets;

/// An unpacked bundle.
pub(crate) struct Prepared {
    pub(crate) bundle: BundleId,
    pub(crate) descriptor: Descriptor,
    /// The layers of the node that it may use.
    pub(crate) layers: Vec<Blob>,
    /// An administrator has loaded it.
    pub(crate) is_trusted: bool,
    /// Folder with `bundle.conf`, and working folder of all components.
    pub(crate) root: PathBuf,
    /// Scripts that are sourced before the start command, in this order.
    pub(crate) runtime_configs: Vec<PathBuf>,
    /// Top folder of the configuration.
    pub(crate) configuration: Option<PathBuf>,
    /// Empty until [`Prepared::with_volumes`].
    pub(crate) volumes: SortedMap<VolumeName, Attached>,
    pub(crate) is_isolated: bool,
}

impl Prepared {
    /// The locks of its volumes, and of the bind mounts that allow only declared writers.
    pub(crate) fn volume_locks(&self, state: &Path) -> Result<Vec<VolumeLock>, RuntimeError> {
        let mut locks: Vec<_> = self.volumes.values().map(|volume| volume.lock.clone()).collect();
        let volumes = self.descriptor.components.values().flat_map(|component| &component.volumes);
        for (name, _) in volumes.filter(|(_, volume)| !volume.access.allows_replicas()) {
            for mount in bind_mounts(&self.descriptor).filter(|mount| !mount.read_only) {
                let path = Path::new(&mount.path);
                if path.ancestors().any(|directory| host_volume_name(directory) == name.as_str()) {
                    let volume = self.volumes[name].lock.volume.clone();
                    let lock = VolumeLock::for_bind_mount(state, volume, path);
                    locks.push(lock.map_err(RuntimeError::file("lock", path))?);
                }
            }
        }
        Ok(locks)
    }

    /// The user of its processes. `None`: that of the daemon.
    pub(crate) fn user(&self, config: &RuntimeConfig) -> Result<Option<u32>, RuntimeError> {
        match self.is_isolated {
            true => Ok(process_user(&config.state, &self.descriptor.system.name)?),
            false => Ok(None),
        }
    }

    pub(crate) fn needs_node_users(&self, name: &ComponentName) -> bool {
        needs_node_users(&self.descriptor, &self.descriptor.components[name], self.is_trusted)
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
    pub(crate) fn volume_variables(
        &self,
        name: &ComponentName,
    ) -> impl Iterator<Item = (String, String)> {
        let component = &self.descriptor.components[name];
        let is_process = component.file_system_type == FileSystemType::Universal;
        let has_mounts = self.is_isolated || !is_process;
        let with_path =
            component.volumes.iter().filter(move |it| is_process || it.1.path.is_some());
        with_path.map(move |(name, volume)| {
            let on_node = || self.volumes[name].data.display().to_string();
            let path = volume.path.as_ref().filter(|_| has_mounts);
            (name.variable(), path.map_or_else(on_node, ToString::to_string))
        })
    }

    /// The `environment` of a component, without the variables that it cannot replace.
    pub(crate) fn variables(&self, name: &ComponentName) -> SortedMap<String, String> {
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
    pub(crate) fn script(&self, name: &ComponentName, words: &str) -> String {
        let configs: Vec<_> = self.runtime_configs.iter().map(AsRef::as_ref).collect();
        let kind = self.descriptor.components[name].file_system_type;
        let text = script(&self.root, &configs, kind, &self.variables(name), words);
        // The scripts of the bundle, which come before its other variables, need these too.
        let export = |(name, path)| format!("export {}\n", shell_quoted(&format!("{name}={path}")));
        let volumes: String = self.volume_variables(name).map(export).collect();
        export_secrets(&self.descriptor.secrets) + &volumes + &text
    }
}

/// A volume that is ready for an instance.
pub(crate) struct Attached {
    /// What the instance sees.
    pub(crate) data: PathBuf,
    pub(crate) lock: VolumeLock,
    /// `None` if a file system of its own limits it.
    pub(crate) measured: Option<MeasuredVolume>,
}
