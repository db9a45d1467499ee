//! Allocates the user IDs of each project on this node. IDs are never shared between projects, and
//! never change because they own the files in volumes.
//!
//! Each allocation is a symlink in the state directory: `ids/<first id>` → project name. Creating a
//! symlink is atomic, so no lock is needed. The search for a free ID starts at a hash of the name,
//! so a project usually has the same IDs on all nodes.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::Path;

use conduct_helper::isolation::with_context;
use conduct_image::unpack::IdRange;
use conduct_model::{Digest, SystemName};
use nix::unistd::geteuid;

use crate::disk::{map_owners, walk};
use crate::error::VolumeError;
use crate::xattrs::map_acls;

/// First host UID allocated to workloads that run as plain processes instead of containers. Neither
/// Linux distributions nor systemd assign UIDs in this range.
pub const FIRST_USER: u32 = 0x7000_0000;

const PROCESS_POOL: Pool =
    Pool { first: FIRST_USER, ids_per_project: 1, projects_max: 0x0ffe_0000 };

/// Number of user IDs mapped into a container. The host ID of the container's root user is a
/// multiple of this value.
pub const CONTAINER_IDS: u32 = 0x1_0000;

/// Pool of host UIDs for container user namespaces. It lies within the range that systemd reserves
/// for containers.
const CONTAINER_POOL: Pool =
    Pool { first: 0x8_0000, ids_per_project: CONTAINER_IDS, projects_max: 28_000 };

/// Returns the user and group ID for a project's processes, or `None` if the daemon is not running
/// as root.
pub fn process_user(state: &Path, system: &SystemName) -> Result<Option<u32>, VolumeError> {
    geteuid().is_root().then(|| PROCESS_POOL.allocate(state, system)).transpose()
}

/// Returns the range of host UIDs for a project's containers. For a rootless daemon, the range only
/// contains the daemon's own UID.
pub fn container_ids(state: &Path, system: &SystemName) -> Result<IdRange, VolumeError> {
    if !geteuid().is_root() {
        return Ok(IdRange { first: geteuid().as_raw(), count: 1 });
    }
    Ok(IdRange { first: CONTAINER_POOL.allocate(state, system)?, count: CONTAINER_IDS })
}

/// Returns the UID range to use for files that are imported into a volume. Every node recognizes
/// this range and maps it to the project's local UIDs.
pub fn portable_ids() -> IdRange {
    IdRange {
        first: CONTAINER_POOL.first,
        count: if geteuid().is_root() { CONTAINER_IDS } else { 1 },
    }
}

/// Maps the user IDs that a project has on any other node to its IDs on this node.
pub struct OwnerMap(pub(crate) Option<(u32, IdRange)>);

impl OwnerMap {
    pub fn of(state: &Path, system: &SystemName) -> Result<OwnerMap, VolumeError> {
        let containers = container_ids(state, system)?;
        Ok(OwnerMap(process_user(state, system)?.map(|user| (user, containers))))
    }

    /// Translates a file owner's ID from another node to this node. Returns `None` if the daemon is
    /// rootless. IDs outside the ranges that conduct allocates are unchanged, because Docker and
    /// unsandboxed bundles use ordinary host IDs.
    pub fn map(&self, id: u32) -> Option<u32> {
        self.0.map(|(user, containers)| match id {
            _ if PROCESS_POOL.contains(id) => user,
            _ if CONTAINER_POOL.contains(id) => containers.first + id % CONTAINER_IDS,
            _ => id,
        })
    }

    /// Translates the owners and ACLs of all files in `dir`, which no workload may be using.
    pub fn apply(&self, dir: &Path) -> io::Result<()> {
        let map_id = |id| self.map(id);
        walk(dir, |path, file| if file.is_symlink() { Ok(()) } else { map_acls(path, map_id) })?;
        map_owners(dir, map_id)
    }
}

struct Pool {
    first: u32,
    ids_per_project: u32,
    projects_max: u32,
}

impl Pool {
    fn contains(&self, id: u32) -> bool {
        (self.first..self.first + self.projects_max * self.ids_per_project).contains(&id)
    }

    fn allocate(&self, state: &Path, system: &SystemName) -> Result<u32, VolumeError> {
        let dir = state.join("ids");
        let name = system.to_string();
        let [a, b, c, d, ..] = *Digest::of(name.as_bytes()).as_bytes();
        let start = u32::from_be_bytes([a, b, c, d]) % self.projects_max;

        let search = || {
            fs::create_dir_all(&dir)?;
            for step in 0..self.projects_max {
                let id = self.first + (start + step) % self.projects_max * self.ids_per_project;
                let link = dir.join(id.to_string());
                match symlink(&name, &link) {
                    Ok(()) => return File::open(&dir)?.sync_all().map(|()| id),
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                    Err(_) if fs::read_link(&link)?.as_os_str() == name.as_str() => return Ok(id),
                    Err(_) => {}
                }
            }
            Err(io::Error::other("all user IDs on this node are allocated to other projects"))
        };

        with_context(&format!("allocate user IDs in {}", dir.display()), search())
            .map_err(VolumeError::UserIds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_ids_are_stable_and_unique_even_if_hashes_collide() {
        let state = tempfile::tempdir().unwrap();
        let pool = Pool { first: 100, ids_per_project: 10, projects_max: 6 };
        let allocate = |name: &str| pool.allocate(state.path(), &name.parse().unwrap());
        let all = || ["a", "b", "c", "d", "e", "f"].map(|name| allocate(name).unwrap());

        let mut ids = all();
        assert_eq!(ids, all());
        ids.sort_unstable();
        assert_eq!(ids, [100, 110, 120, 130, 140, 150]);
        assert!(allocate("g").unwrap_err().to_string().contains("are allocated to other projects"));
    }
}
