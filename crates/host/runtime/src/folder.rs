//! The run folder of an instance, [`RunFolder`], and the record in it that the next daemon reads,
//! [`Record`].
//!
//! ```text
//! runs/<instance>/
//!   record.json    instance, bundle and stage, written before each step
//!   bundle/ configuration/    unpacked archives
//!   bin/           the built-in command check, and the scripts of health checks
//!   tmp/ home/     the instance's /tmp and $HOME
//!   disk.json      what counts towards disk-space
//!   given.json <component>.given.json  files of the bundle and of a copied image, which do not
//!   <component>.sh start script
//!   <component>.root.json      root file system of a container, and settings of its image
//!   <component>.rootfs/        root file system of an oci-bundle component
//!   <component>.plan.json      settings of the container
//!   <component>.tun            its own file for /dev/net/tun
//!   <component>.oci/           config.json for runc, and runc's log
//!   <component>.pid <component>.why    id of the container's first process, or the error
//!   layers/<component>/        what a container has written, and files that it mounts
//!   runc/          the OCI runtime's state; with secrets, a link to a directory in memory
//!   shim.json shim.process shim.sock shim.log init.process
//!   hosts resolv.conf                  the instance's network
//!   secrets        link to a folder in memory
//!   checks.json    the health checks that do not pass
//!   log/           output of the instance
//!   exit.json      exit status
//! ```

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use conduct_model::runtime::Ports;
use conduct_model::{BundleId, InstanceId, SortedMap};
use conduct_volumes::disk::remove_tree;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::RuntimeError;

/// Others may enter the folder but not list it.
const FOLDER_MODE: u32 = 0o711;

#[derive(Clone, Debug)]
pub(crate) struct RunFolder(PathBuf);

impl RunFolder {
    pub(crate) fn for_instance(runs: &Path, instance: InstanceId) -> RunFolder {
        RunFolder(runs.join(format!("{:032x}", instance.as_u128())))
    }

    pub(crate) fn at(path: PathBuf) -> RunFolder {
        RunFolder(path)
    }

    pub(crate) fn all(runs: &Path) -> Result<Vec<(InstanceId, RunFolder)>, RuntimeError> {
        let failed = || RuntimeError::file("list", runs);
        let mut found = Vec::new();
        for entry in fs::read_dir(runs).map_err(failed())? {
            let entry = entry.map_err(|error| failed()(error))?;
            let path = entry.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if let Ok(number) = u128::from_str_radix(name, 16)
                && entry.file_type().is_ok_and(|it| it.is_dir())
            {
                found.push((InstanceId::from_u128(number), RunFolder(path)));
            }
        }
        found.sort_by_key(|(instance, _)| *instance);
        Ok(found)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn create(&self) -> Result<(), RuntimeError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(FOLDER_MODE)
            .create(&self.0)
            .map_err(RuntimeError::file("create", &self.0))
    }

    pub(crate) fn remove(&self) -> Result<(), RuntimeError> {
        remove_tree(&self.0).map_err(RuntimeError::file("remove", &self.0))
    }

    /// The record goes first, so that the next daemon sees an incomplete folder.
    pub(crate) fn remove_all_but_logs(&self) -> Result<(), RuntimeError> {
        let remove = || {
            let paths = fs::read_dir(&self.0)?.map(|entry| Ok(entry?.path()));
            let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
            paths.retain(|path| *path != self.logs());
            paths.sort_by_key(|path| *path != self.record());
            paths.iter().try_for_each(|path| match fs::symlink_metadata(path)?.is_dir() {
                true => remove_tree(path),
                false => fs::remove_file(path),
            })
        };
        remove().map_err(RuntimeError::file("empty", &self.0))
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.0.join("record.json")
    }

    pub(crate) fn bundle(&self) -> PathBuf {
        self.0.join("bundle")
    }

    pub(crate) fn configuration(&self) -> PathBuf {
        self.0.join("configuration")
    }

    pub(crate) fn temporary(&self) -> PathBuf {
        self.0.join("tmp")
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.0.join("home")
    }

    /// The folders that belong to the instance. Once it has started, their content cannot be trusted.
    pub(crate) fn writable(&self) -> [PathBuf; 4] {
        [self.bundle(), self.configuration(), self.temporary(), self.home()]
    }

    pub(crate) fn disk_limit(&self) -> PathBuf {
        self.0.join("disk.json")
    }

    pub(crate) fn secrets(&self) -> PathBuf {
        self.0.join("secrets")
    }

    pub(crate) fn bin(&self) -> PathBuf {
        self.0.join("bin")
    }

    pub(crate) fn script(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.sh"))
    }

    pub(crate) fn container_root(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.root.json"))
    }

    pub(crate) fn container_roots(&self) -> Vec<PathBuf> {
        self.files_ending_with(".root.json")
    }

    pub(crate) fn given_files(&self, component: Option<&str>) -> PathBuf {
        self.0.join(component.map_or("given.json".to_owned(), |it| format!("{it}.given.json")))
    }

    pub(crate) fn given_file_lists(&self) -> Vec<PathBuf> {
        self.files_ending_with("given.json")
    }

    fn files_ending_with(&self, ending: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let found = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(ending));
        found.map(|entry| entry.path()).collect()
    }

    pub(crate) fn container_rootfs(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.rootfs"))
    }

    /// What containers can write. Scripts do not see it.
    pub(crate) fn layers(&self) -> PathBuf {
        self.0.join("layers")
    }

    pub(crate) fn container_plan(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.plan.json"))
    }

    pub(crate) fn container_tun(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.tun"))
    }

    pub(crate) fn container_bundle(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.oci"))
    }

    pub(crate) fn container_pid(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.pid"))
    }

    /// Error message of a container that could not be created.
    pub(crate) fn container_failure(&self, component: &str) -> PathBuf {
        self.0.join(format!("{component}.why"))
    }

    pub(crate) fn container_states(&self) -> PathBuf {
        self.0.join("runc")
    }

    pub(crate) fn shim_spec(&self) -> PathBuf {
        self.0.join("shim.json")
    }

    pub(crate) fn shim_pid(&self) -> PathBuf {
        self.0.join("shim.process")
    }

    pub(crate) fn init_pid(&self) -> PathBuf {
        self.0.join("init.process")
    }

    /// Runs its arguments with the variables of a process component.
    pub(crate) fn exec_script(&self, component: &str) -> PathBuf {
        self.bin().join(format!("{component}.exec.sh"))
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.0.join("shim.sock")
    }

    /// The instance's version of a file in `/etc`.
    pub(crate) fn name_file(&self, file: &str) -> PathBuf {
        self.0.join(file.trim_start_matches("/etc/"))
    }

    pub(crate) fn shim_log(&self) -> PathBuf {
        self.0.join("shim.log")
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.0.join("log")
    }

    pub(crate) fn failing_checks(&self) -> PathBuf {
        self.0.join("checks.json")
    }

    pub(crate) fn exit(&self) -> PathBuf {
        self.0.join("exit.json")
    }
}

/// Replaces a file atomically: readers see the old or the new content. Nothing is synced to disk,
/// because the folder is useless after a reboot and a start should not wait for disks.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), RuntimeError> {
    let failed = || RuntimeError::file("write", path);
    let text = serde_json::to_vec(value).map_err(|error| failed()(error.into()))?;
    let part = path.with_extension("part");
    fs::write(&part, text).map_err(failed())?;
    fs::rename(&part, path).map_err(failed())
}

/// Returns `None` if the file does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, RuntimeError> {
    let failed = || RuntimeError::file("read", path);
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed()(error)),
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed()(error.into())),
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) instance: InstanceId,
    pub(crate) bundle: BundleId,
    /// Boot of the machine in which the record was written. After a reboot the instance does not
    /// run, and files can be incomplete.
    pub(crate) boot: String,
    pub(crate) stage: Stage,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Stage {
    /// The folder is complete. No program of the instance was started yet, but its shim may wait.
    Prepared,
    /// The shim was started, or was about to be.
    Started {
        ports: SortedMap<String, Ports>,
        address: Option<std::net::Ipv4Addr>,
        has_lease: bool,
    },
}

impl Record {
    pub(crate) fn write(&self, folder: &RunFolder) -> Result<(), RuntimeError> {
        write_json(&folder.record(), self)
    }

    /// Returns `None` for an incomplete folder.
    pub(crate) fn read(folder: &RunFolder) -> Result<Option<Record>, RuntimeError> {
        read_json(&folder.record())
    }
}

pub(crate) fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    id.trim().to_owned()
}
