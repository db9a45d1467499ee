//! Settings of a container. They are stored in the run folder, because the process that creates the
//! container is not the daemon.

use std::path::{Path, PathBuf};

use conduct_image::Healthcheck;
use conduct_image::unpack::{Account, IdRange, Stack};
use conduct_model::{Hook, MountPoint, SortedMap};
use serde::{Deserialize, Serialize};

use crate::cgroup::Limits;
use crate::container::devices::Devices;
use crate::container::remote::RemoteSource;
use crate::unpacker::ImageDirectory;

/// Where a container with `init` finds that program.
pub(super) const CONTAINER_INIT: &str = "/.conduct-init";

/// An unpacked root file system, and the settings of its image as the component changes them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerRoot {
    /// Several containers use these folders, so nothing may change them.
    pub(crate) layers: Stack,
    /// The id that root of the container has in them.
    pub(crate) first_id: u32,
    /// The container has no user namespace.
    pub(crate) has_node_users: bool,
    pub(crate) args: Vec<String>,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) working_folder: String,
    pub(crate) account: Account,
    /// A name or a number. Empty if the image has none.
    pub(crate) stop_signal: String,
    pub(crate) healthcheck: Healthcheck,
}

impl ContainerRoot {
    pub(crate) fn directory(&self, path: &MountPoint, copy_ids: IdRange) -> ImageDirectory {
        ImageDirectory { image: self.layers.clone(), path: path.to_string(), copy_ids }
    }

    /// The ids that the users of the container have on the node.
    pub(super) fn ids(&self, of_system: IdRange) -> IdRange {
        if self.has_node_users { IdRange { first: 0, ..of_system } } else { of_system }
    }
}

/// What a container sees at a path in place of its image.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MountSource {
    Memory {
        bytes: Option<u64>,
    },
    /// A file or folder that no bundle can replace.
    Own {
        path: PathBuf,
        read_only: bool,
    },
    /// Its files have the ids of the system. Instances can change them.
    Volume {
        path: PathBuf,
        subpath: Option<String>,
        read_only: bool,
    },
    /// A path of the node without links. Other programs can change it.
    Host {
        path: PathBuf,
        read_only: bool,
        /// `slave` or `shared`.
        propagation: Option<String>,
        /// What the container must not see of it, relative to it.
        hidden: Option<PathBuf>,
        /// It lies in a directory that a scope grants, so devices and setuid bits have no effect.
        is_granted: bool,
    },
    /// It becomes a `Host` when it is mounted.
    Remote(RemoteSource),
}

impl MountSource {
    pub(super) fn is_read_only(&self) -> bool {
        use MountSource::{Host, Memory, Own, Remote, Volume};
        match self {
            Memory { .. } => false,
            Remote(remote) => remote.mount.read_only,
            Own { read_only, .. } | Volume { read_only, .. } | Host { read_only, .. } => *read_only,
        }
    }

    pub(super) fn path(&self) -> Option<&Path> {
        use MountSource::{Host, Memory, Own, Remote, Volume};
        match self {
            Memory { .. } | Remote(_) => None,
            Own { path, .. } | Volume { path, .. } | Host { path, .. } => Some(path),
        }
    }
}

/// All settings of a container except for its expanded start command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) runc: PathBuf,
    pub(crate) id: String,
    pub(crate) root: ContainerRoot,
    pub(crate) ids: IdRange,
    /// They differ from `ids` if the container has the users of the node.
    pub(crate) system_ids: IdRange,
    pub(crate) devices: Devices,
    /// By path in the container.
    pub(crate) mounts: SortedMap<PathBuf, MountSource>,
    pub(crate) options: Options,
    /// Folder with the container's secrets.
    pub(crate) secrets: Option<PathBuf>,
    /// Paths of the files for name resolution, in the container and on the node.
    pub(crate) name_files: Vec<(String, PathBuf)>,
    /// Control group that runc creates, relative to each hierarchy. `None` without permission to
    /// create groups.
    pub(crate) group: Option<String>,
    /// Environment variable that marks all processes of the instance.
    pub(crate) mark: (String, String),
}

/// The settings of a component that an image cannot have.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Options {
    /// Replace variables of the image and of scripts.
    pub(crate) environment: SortedMap<String, String>,
    /// `None`: that of the node.
    pub(crate) hostname: Option<String>,
    /// It joins the user namespace that owns the network of its shim.
    pub(crate) owns_network: bool,
    /// Without the prefix `CAP_`.
    pub(crate) capabilities: Vec<String>,
    pub(crate) is_privileged: bool,
    pub(crate) has_node_processes: bool,
    pub(crate) has_node_ipc: bool,
    pub(crate) lacks_seccomp: bool,
    pub(crate) sees_system_paths: bool,
    pub(crate) sysctls: SortedMap<String, String>,
    pub(crate) post_start: Vec<Hook>,
    pub(crate) pre_stop: Vec<Hook>,
    /// Whether it has access to the node that no scope can grant.
    pub(crate) needs_admin: bool,
    pub(crate) is_read_only: bool,
    pub(crate) has_init: bool,
    pub(crate) pids_limit: Option<u32>,
    pub(crate) shm_bytes: Option<u64>,
    /// Soft and hard limit, by names such as `nofile`.
    pub(crate) ulimits: SortedMap<String, (u64, u64)>,
    /// Those of the instance, as far as this machine enforces them.
    pub(crate) limits: Limits,
}
