//! Folders whose content a bundle controls: [`DiskLimit`] compares their size with `disk-space`,
//! [`copy_tree`] copies and [`remove_tree`] removes them. Nothing here follows links or recurses,
//! since such folders can be built to mislead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_model::{Descriptor, VolumeName};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use serde::{Deserialize, Serialize};

use crate::config::LimitPolicy;

/// Time between two measurements of a running instance.
pub(crate) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The unit of `st_blocks`. Also the least that a file counts, since empty files use up inodes.
const BLOCK_BYTES: u64 = 512;

/// Folders with longer paths are moved up before they are removed. The kernel's limit is 4,096.
const PATH_BYTES_MAX: usize = 2048;

/// What counts towards the `disk-space` of an instance. Logs have their own limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DiskLimit {
    pub(crate) bytes_max: u64,
    /// Root file systems of containers, which do not change.
    pub(crate) image_bytes: u64,
    /// Folders in which the instance can write.
    pub(crate) folders: Vec<PathBuf>,
    #[serde(default)]
    pub(crate) volumes: Vec<MeasuredVolume>,
}

/// A volume without a file system of its own. Without a size it counts towards `disk-space`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MeasuredVolume {
    pub(crate) name: VolumeName,
    pub(crate) data: PathBuf,
    pub(crate) size_bytes: Option<u64>,
}

impl DiskLimit {
    /// Says why the instance must not run, if so. `pids` are its processes: files that they have
    /// deleted but keep open count too.
    pub(crate) fn violation(&self, pids: &[u32]) -> io::Result<Option<String>> {
        match self.measure(pids) {
            // Otherwise an instance could hide any amount of data.
            Err(error) if is_hidden(&error) => Ok(Some(format!(
                "the instance has a folder whose size cannot be measured for its disk-space: {error}"
            ))),
            measured => measured,
        }
    }

    fn measure(&self, pids: &[u32]) -> io::Result<Option<String>> {
        let mut usage = Usage::default();
        self.folders.iter().try_for_each(|folder| usage.add_tree(folder))?;
        for MeasuredVolume { name, data, size_bytes } in &self.volumes {
            let Some(size_bytes) = *size_bytes else {
                usage.add_tree(data)?;
                continue;
            };
            let bytes = tree_bytes(data)?;
            if bytes > size_bytes {
                return Ok(Some(format!(
                    "the volume {name} holds {}, but its size is {}; raise its size",
                    mebibytes(bytes),
                    mebibytes(size_bytes)
                )));
            }
        }
        pids.iter().for_each(|pid| usage.add_deleted_files(*pid));
        let bytes = usage.bytes + self.image_bytes;
        Ok((bytes > self.bytes_max).then(|| {
            format!(
                "the instance's files, images and volumes take {}, but its disk-space is {}; raise \
                 disk-space in bundle.conf",
                mebibytes(bytes),
                mebibytes(self.bytes_max)
            )
        }))
    }
}

fn is_hidden(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidFilename)
        || error.raw_os_error() == Some(nix::libc::ELOOP)
}

pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Disk space of a folder, 0 if it does not exist.
pub(crate) fn tree_bytes(folder: &Path) -> io::Result<u64> {
    let mut usage = Usage::default();
    usage.add_tree(folder)?;
    Ok(usage.bytes)
}

#[derive(Default)]
struct Usage {
    bytes: u64,
    devices: BTreeSet<u64>,
    /// Device and inode of files that can be found more than once.
    counted: BTreeSet<(u64, u64)>,
}

impl Usage {
    fn add(&mut self, file: &Metadata) {
        if file.is_dir() || file.nlink() == 1 || self.counted.insert((file.dev(), file.ino())) {
            self.bytes += file.blocks().max(1) * BLOCK_BYTES;
        }
    }

    fn add_tree(&mut self, folder: &Path) -> io::Result<()> {
        walk(folder, |path, file| {
            self.devices.insert(file.dev());
            self.add(file);
            Ok(path)
        })
    }

    /// A process that has ended has no files.
    fn add_deleted_files(&mut self, pid: u32) {
        let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for path in open.map(|entry| entry.path()) {
            // The writable layer of a container has its own device number.
            let is_in_layer =
                || statfs(&path).is_ok_and(|it| it.filesystem_type() == OVERLAYFS_SUPER_MAGIC);
            if let Ok(file) = fs::metadata(&path)
                && file.nlink() == 0
                && (self.devices.contains(&file.dev()) || is_in_layer())
            {
                self.add(&file);
            }
        }
    }
}

/// Visits `top` and everything below, each folder before its content. `visit` returns where the file
/// is afterwards. Files that disappear meanwhile are skipped.
fn walk(
    top: &Path,
    mut visit: impl FnMut(PathBuf, &Metadata) -> io::Result<PathBuf>,
) -> io::Result<()> {
    let mut visit = |path: PathBuf, folders: &mut Vec<PathBuf>| {
        unless_gone(path.symlink_metadata().and_then(|file| {
            let path = visit(path, &file)?;
            folders.extend(file.is_dir().then_some(path));
            Ok(())
        }))
    };
    let mut folders = Vec::new();
    visit(top.to_owned(), &mut folders)?;
    while let Some(folder) = folders.pop() {
        unless_gone(fs::read_dir(folder).and_then(|mut entries| {
            entries.try_for_each(|entry| visit(entry?.path(), &mut folders))
        }))?;
    }
    Ok(())
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(())
        }
        result => result,
    }
}

/// Gives a folder and its content to a user and a group. No process of the bundle may see it yet.
pub(crate) fn change_owner(folder: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    walk(folder, |path, _| lchown(&path, Some(user), Some(group)).map(|()| path))
}

/// The same with a new id for each old one.
pub(crate) fn map_owners(folder: &Path, new: impl Fn(u32) -> Option<u32>) -> io::Result<()> {
    walk(folder, |path, file| {
        let changed = |id| new(id).filter(|new| *new != id);
        let (user, group) = (changed(file.uid()), changed(file.gid()));
        if user.or(group).is_some() {
            lchown(&path, user, group)?;
            // A new owner clears the setuid bits.
            if !file.is_symlink() {
                fs::set_permissions(&path, file.permissions())?;
            }
        }
        Ok(path)
    })
}

/// Bytes that may still be copied for an instance. A bundle can mount one folder many times.
pub(crate) struct CopyBudget(u64);

impl CopyBudget {
    pub(crate) fn new(limits: &LimitPolicy, bundle: &Descriptor) -> CopyBudget {
        let bytes = bundle.disk_limit_bytes.unwrap_or(bundle.resources.disk_bytes);
        CopyBudget(if limits.is_disk_limited { bytes } else { u64::MAX })
    }

    pub(crate) fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let left = self.0.checked_sub(tree_bytes(from)?);
        self.0 = left.ok_or_else(|| io::Error::other("it is too large; raise disk-space"))?;
        copy_tree(from, to)
    }
}

/// Copies a file or folder with its owners, modes, times and links. `to` must not exist, and no
/// process of a bundle may be able to change either of the two.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut folders = Vec::new();
    let mut linked: BTreeMap<u64, PathBuf> = BTreeMap::new();
    walk(from, |path, file| {
        let copy: PathBuf = to.iter().chain(path.iter().skip(from.iter().count())).collect();
        if file.is_dir() {
            fs::create_dir(&copy)?;
            folders.push((copy, file.clone()));
        } else if let Some(first) = linked.get(&file.ino()) {
            fs::hard_link(first, copy)?;
        } else {
            match file.is_symlink() {
                true => symlink(fs::read_link(&path)?, &copy)?,
                false => drop(fs::copy(&path, &copy)?),
            }
            copy_attributes(file, &copy)?;
            linked.extend((file.nlink() > 1).then_some((file.ino(), copy)));
        }
        Ok(path)
    })?;
    // Folders must stay writable until they are full.
    folders.iter().rev().try_for_each(|(copy, folder)| copy_attributes(folder, copy))
}

pub(crate) fn copy_attributes(from: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(from.uid()), Some(from.gid()))?;
    if from.is_symlink() {
        return Ok(());
    }
    let file = File::open(to)?;
    file.set_modified(from.modified()?)?;
    file.set_permissions(from.permissions())
}

/// Waits until a folder and its content are on the disk.
pub(crate) fn sync_tree(top: &Path) -> io::Result<()> {
    walk(top, |path, file| match file.is_symlink() {
        true => Ok(path),
        false => File::open(&path)?.sync_all().map(|()| path),
    })
}

/// Lets the owner enter and change all folders.
pub(crate) fn unlock_tree(top: &Path) -> io::Result<()> {
    walk(top, |path, file| unlock(&path, file).map(|()| path))
}

fn unlock(path: &Path, file: &Metadata) -> io::Result<()> {
    if file.is_dir() && file.mode() & 0o700 != 0o700 {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

/// Removes a folder in which no process works any more, also with read-only folders in it, or so many
/// levels that the standard library would overflow the stack.
pub(crate) fn remove_tree(top: &Path) -> io::Result<()> {
    walk(top, |path, file| {
        unlock(&path, file)?;
        if !file.is_dir() || path.as_os_str().len() <= PATH_BYTES_MAX {
            return Ok(path);
        }
        let moved = top.join(format!(".deep-{}", file.ino()));
        fs::rename(path, &moved).map(|()| moved)
    })?;
    unless_gone(fs::remove_dir_all(top))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(folder: &Path) -> DiskLimit {
        DiskLimit {
            bytes_max: 3 << 20,
            image_bytes: 0,
            folders: vec![folder.to_owned()],
            volumes: Vec::new(),
        }
    }

    #[test]
    fn linked_files_count_once_and_the_targets_of_symbolic_links_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("data"), vec![1; 2 << 20]).unwrap();
        fs::hard_link(path("data"), path("same")).unwrap();
        symlink("/usr", path("system")).unwrap();
        assert_eq!(limit(folder.path()).violation(&[]).unwrap(), None);
        fs::write(path("more"), vec![1; 2 << 20]).unwrap();
        let why = limit(folder.path()).violation(&[]).unwrap().unwrap();
        assert!(why.contains("take 4.0 MiB, but its disk-space is 3.0 MiB"), "{why}");
    }

    #[test]
    fn a_volume_counts_towards_its_own_size_or_else_towards_disk_space() {
        let (own, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(data.path().join("file"), vec![1; 4 << 20]).unwrap();
        let violation = |size_bytes| {
            let (name, data) = ("data".parse().unwrap(), data.path().to_owned());
            let volumes = vec![MeasuredVolume { name, data, size_bytes }];
            DiskLimit { volumes, ..limit(own.path()) }.violation(&[]).unwrap()
        };
        assert!(violation(None).unwrap().contains("its disk-space is 3.0 MiB"));
        assert_eq!(violation(Some(5 << 20)), None);
        assert!(
            violation(Some(2 << 20)).unwrap().contains("data holds 4.0 MiB, but its size is 2.0")
        );
    }

    #[test]
    fn folders_too_deep_to_measure_are_a_violation_and_can_be_removed() {
        let folder = tempfile::tempdir().unwrap();
        let (top, next) = (folder.path().join("top"), folder.path().join("next"));
        fs::create_dir(&top).unwrap();
        for _ in 0..100 {
            fs::create_dir(&next).unwrap();
            fs::rename(&top, next.join("d".repeat(100))).unwrap();
            fs::rename(&next, &top).unwrap();
        }
        let why = limit(&top).violation(&[]).unwrap().unwrap();
        assert!(why.contains("cannot be measured"), "{why}");
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }
}
