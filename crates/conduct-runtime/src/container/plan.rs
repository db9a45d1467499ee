//! Settings of a container. They are stored in the run folder, because the process that creates the
//! container is not the daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;

use conduct_image::unpack::{Account, IdRange, Owner};
use conduct_model::{BundleName, CompatibilityVersion, Digest};
use serde::{Deserialize, Serialize};

/// The ids that systemd reserves for containers: the first one, ids per range, and number of
/// ranges.
const FIRST_ID: u32 = 0x0008_0000;
const IDS_EACH: u32 = 0x0001_0000;
const RANGES: u32 = 28_000;

/// The ids of a bundle's containers. Compatible releases get the same ids, since they share
/// volumes. Without root there is only the daemon's own id.
pub(crate) fn container_ids(name: &BundleName, version: &CompatibilityVersion) -> IdRange {
    let own = nix::unistd::geteuid();
    if !own.is_root() {
        return IdRange { first: own.as_raw(), count: 1 };
    }
    let digest = Digest::of(format!("{name}\n{version}").as_bytes());
    let bytes = digest.as_bytes();
    let number = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    IdRange { first: FIRST_ID + number % RANGES * IDS_EACH, count: IDS_EACH }
}

/// An unpacked root file system, and the settings of its image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ContainerRoot {
    /// Several containers use this folder, so nothing may change it.
    pub(crate) rootfs: PathBuf,
    pub(crate) args: Vec<String>,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) working_folder: String,
    pub(crate) account: Account,
    pub(crate) labels: BTreeMap<String, String>,
    /// Owners of the requested mount points.
    pub(crate) owners: Vec<Owner>,
}

/// A host folder that is mounted in a container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub(crate) source: PathBuf,
    pub(crate) target: String,
}

/// All settings of a container except for its expanded start command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) runc: PathBuf,
    pub(crate) id: String,
    pub(crate) root: ContainerRoot,
    pub(crate) ids: IdRange,
    pub(crate) volumes: Vec<Volume>,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compatible_releases_share_user_ids() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let ids = |name: &str, version: &str| {
            container_ids(&name.parse().unwrap(), &version.parse().unwrap())
        };
        assert_eq!(ids("shop", "1"), ids("shop", "1"));
        assert_ne!(ids("shop", "1"), ids("shop", "2"));
        assert_ne!(ids("shop", "1"), ids("cart", "1"));
        let IdRange { first, count } = ids("shop", "1");
        assert!(first >= 0x8_0000 && first % count == 0 && first + (count - 1) <= 0x6fff_ffff);
    }
}
