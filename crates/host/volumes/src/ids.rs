//! The user ids of a system on this node. No two systems have the same, and they never change,
//! because files in volumes carry them.
//!
//! Each allocation is a link in the state folder: `ids/<first id>` → name of the system. Creating a
//! link is atomic, so no lock is needed. The search for a free id begins at a hash of the name, so a
//! system usually has the same ids on all nodes.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::Path;

use conduct_helper::isolation::step;
use conduct_image::unpack::IdRange;
use conduct_model::{Digest, SystemName};
use nix::unistd::geteuid;

use crate::error::VolumeError;

/// Neither distributions nor systemd assign ids from here on.
pub const FIRST_USER: u32 = 0x7000_0000;

const FOR_PROCESSES: Pool = Pool { first: FIRST_USER, ids_each: 1, systems_max: 0x0ffe_0000 };

/// Number of users in a container. The id of its root on the node is a multiple of it.
pub const CONTAINER_IDS: u32 = 0x1_0000;

/// The ids that systemd reserves for containers.
const FOR_CONTAINERS: Pool = Pool { first: 0x8_0000, ids_each: CONTAINER_IDS, systems_max: 28_000 };

/// The user and group id of a system's processes. `None` without root.
pub fn process_user(state: &Path, system: &SystemName) -> Result<Option<u32>, VolumeError> {
    geteuid().is_root().then(|| FOR_PROCESSES.allocate(state, system)).transpose()
}

/// The ids of a system's containers. Without root there is only the daemon's own id.
pub fn container_ids(state: &Path, system: &SystemName) -> Result<IdRange, VolumeError> {
    if !geteuid().is_root() {
        return Ok(IdRange { first: geteuid().as_raw(), count: 1 });
    }
    Ok(IdRange { first: FOR_CONTAINERS.allocate(state, system)?, count: CONTAINER_IDS })
}

/// Ids for files that arrive in a volume. The node translates them into those of the volume's system.
pub fn portable_ids() -> IdRange {
    IdRange {
        first: FOR_CONTAINERS.first,
        count: if geteuid().is_root() { CONTAINER_IDS } else { 1 },
    }
}

/// Translates the ids that a system has on any node into those that it has on this one.
pub(crate) struct OwnerMap(pub(crate) Option<(u32, IdRange)>);

impl OwnerMap {
    pub(crate) fn of(state: &Path, system: &SystemName) -> Result<OwnerMap, VolumeError> {
        let containers = container_ids(state, system)?;
        Ok(OwnerMap(process_user(state, system)?.map(|user| (user, containers))))
    }

    /// `None` without root. Other ids stay: Docker and exempt bundles use those of the node.
    pub(crate) fn map(&self, id: u32) -> Option<u32> {
        self.0.map(|(user, containers)| match id {
            _ if FOR_PROCESSES.contains(id) => user,
            _ if FOR_CONTAINERS.contains(id) => containers.first + id % CONTAINER_IDS,
            _ => id,
        })
    }
}

struct Pool {
    first: u32,
    ids_each: u32,
    systems_max: u32,
}

impl Pool {
    fn contains(&self, id: u32) -> bool {
        (self.first..self.first + self.systems_max * self.ids_each).contains(&id)
    }

    fn allocate(&self, state: &Path, system: &SystemName) -> Result<u32, VolumeError> {
        let (folder, name) = (state.join("ids"), system.to_string());
        let [a, b, c, d, ..] = *Digest::of(name.as_bytes()).as_bytes();
        let start = u32::from_be_bytes([a, b, c, d]) % self.systems_max;
        let search = || {
            fs::create_dir_all(&folder)?;
            for step in 0..self.systems_max {
                let id = self.first + (start + step) % self.systems_max * self.ids_each;
                let link = folder.join(id.to_string());
                match symlink(&name, &link) {
                    Ok(()) => return File::open(&folder)?.sync_all().map(|()| id),
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                    Err(_) if fs::read_link(&link)?.as_os_str() == name.as_str() => return Ok(id),
                    Err(_) => {}
                }
            }
            Err(io::Error::other("other systems have all ids of this node"))
        };
        step(&format!("allocate user ids in {}", folder.display()), search())
            .map_err(VolumeError::UserIds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systems_keep_their_ids_and_never_share_them_even_if_their_hashes_collide() {
        let state = tempfile::tempdir().unwrap();
        let pool = Pool { first: 100, ids_each: 10, systems_max: 6 };
        let allocate = |name: &str| pool.allocate(state.path(), &name.parse().unwrap());
        let all = || ["a", "b", "c", "d", "e", "f"].map(|name| allocate(name).unwrap());
        let mut ids = all();
        assert_eq!(ids, all());
        ids.sort_unstable();
        assert_eq!(ids, [100, 110, 120, 130, 140, 150]);
        assert!(allocate("g").unwrap_err().to_string().contains("other systems have all ids"));
    }
}
