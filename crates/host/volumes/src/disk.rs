//! Operations on directory trees that a workload controls: [`Usage`] measures them, [`copy_tree`]
//! copies them and [`remove_tree`] removes them. Such trees may be malicious, so nothing here
//! follows symlinks or recurses without a limit.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt as _, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use conduct_io::errors::if_found;
use conduct_model::{SortedMap, SortedSet, previews};
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use nix::sys::statvfs::{Statvfs, statvfs};
use rustix::fs::Dir;

use crate::handle::Handle;

/// Unit of `st_blocks`. Every file counts as at least this size toward disk usage, since even empty
/// files consume inodes.
const BLOCK_BYTES: u64 = 512;

/// Maximum number of nested directories that [`walk`] keeps open while traversing a tree. Deeper
/// directories are visited later.
const OPEN_DIRECTORIES_MAX: usize = 256;
const DEFERRED_DIRECTORIES_MAX: usize = 1024;

/// Maximum number of hard-linked files that a disk [`Usage`] scan remembers in order to count them
/// only once. Further ones are counted once per link.
const LINKED_FILES_MAX: usize = 250_000;

/// Device, inode, size and mtime of a file, used to detect changes to its content. `chmod` and `mv`
/// change none of these. A workload could hide a change by forging the mtime, but only if the size
/// stays the same.
pub type FileVersion = (u64, u64, u64, i64, i64);

pub fn version(file: &Metadata) -> FileVersion {
    (file.dev(), file.ino(), file.size(), file.mtime(), file.mtime_nsec())
}

pub fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Rounds down by up to 32 MiB or 1/16, so that a size which all nodes learn rarely changes.
pub fn round_for_report(bytes: u64) -> u64 {
    let step: u64 = 1 << (bytes / 16).max(32 << 20).ilog2();
    bytes / step * step
}

/// Returns the disk usage of a directory tree, or 0 if it does not exist.
pub fn tree_bytes(dir: &Path) -> io::Result<u64> {
    let mut usage = Usage::default();
    usage.add_tree(dir)?;
    Ok(usage.bytes)
}

#[derive(Default)]
pub struct Usage {
    pub bytes: u64,
    devices: SortedSet<u64>,
    /// Device and inode numbers of files that were already counted. Keeps the scan from counting a
    /// file twice, for example through a hard link.
    counted: SortedSet<(u64, u64)>,
    /// Files that do not count toward the measured disk usage.
    pub excluded: SortedSet<FileVersion>,
}

impl Usage {
    fn add(&mut self, file: &Metadata) {
        if file.is_dir() || file.nlink() == 1 || self.is_first_link(file) {
            // `fallocate` can allocate blocks past the end of a file without changing its size.
            let excluded_bytes = if self.excluded.contains(&version(file)) {
                file.size().max(1).next_multiple_of(file.blksize().max(BLOCK_BYTES))
            } else {
                0
            };
            self.bytes += (file.blocks().max(1) * BLOCK_BYTES).saturating_sub(excluded_bytes);
        }
    }

    fn is_first_link(&mut self, file: &Metadata) -> bool {
        let inode = (file.dev(), file.ino());
        if self.counted.len() < LINKED_FILES_MAX {
            self.counted.insert(inode)
        } else {
            !self.counted.contains(&inode)
        }
    }

    pub fn add_tree(&mut self, dir: &Path) -> io::Result<()> {
        walk(dir, |_, file| {
            self.devices.insert(file.dev());
            self.add(file);
            Ok(())
        })
    }

    /// Counts the files that process `pid` keeps open after they were deleted, since they still use
    /// disk space. Does nothing if the process has exited.
    pub fn add_deleted_files(&mut self, pid: u32) {
        let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for path in open.map(|entry| entry.path()) {
            // The writable layer of a container has its own device number.
            let is_in_layer = || {
                statfs(&path).is_ok_and(|stats| stats.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
            };
            // Check the link target first: unlike `stat`, `readlink` cannot block on a network file
            // system.
            let is_deleted = |target: PathBuf| target.to_string_lossy().ends_with(" (deleted)");
            if fs::read_link(&path).is_ok_and(is_deleted)
                && let Ok(file) = fs::metadata(&path)
                && file.nlink() == 0
                && (self.devices.contains(&file.dev()) || is_in_layer())
            {
                self.add(&file);
            }
        }
    }
}

/// Visits `top` and everything below it, each directory before its contents. Skips files that
/// disappear during the walk. Memory use is bounded, so a tree that is both very deep and very wide
/// fails with `ELOOP`.
pub fn walk(
    top: &Path,
    mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let Some(root) = if_found(Handle::open(top))? else { return Ok(()) };
    if !root.metadata()?.is_dir() {
        return visit(top, &root.metadata()?);
    }

    let mut open: Vec<(PathBuf, Dir)> = Vec::new();
    let mut deferred = vec![PathBuf::new()];
    while let Some(relative) = next_entry(&mut open)?.or_else(|| deferred.pop()) {
        let below = Path::new(".").join(&relative);
        let path = PathBuf::from_iter(top.iter().chain(&relative));
        let entry = match root.at(&below) {
            // A workload has replaced a parent directory with a symlink.
            Err(error) if error.raw_os_error() == Some(libc::ELOOP) => continue,
            entry => entry,
        };
        ignore_missing(entry.and_then(|entry| entry.metadata()).and_then(|file| {
            if !file.is_dir() {
                visit(&path, &file)?;
            } else if open.len() < OPEN_DIRECTORIES_MAX {
                visit(&path, &file)?;
                let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                open.push((relative, Dir::new(root.open_below(&below, flags)?)?));
            } else if deferred.len() < DEFERRED_DIRECTORIES_MAX {
                deferred.push(relative);
            } else {
                return Err(nix::errno::Errno::ELOOP.into());
            }
            Ok(())
        }))?;
    }
    Ok(())
}

/// Returns the next entry of a depth-first directory walk. `open` is the stack of open directories,
/// and exhausted ones are closed.
fn next_entry(open: &mut Vec<(PathBuf, Dir)>) -> io::Result<Option<PathBuf>> {
    while let Some((path, directory)) = open.last_mut() {
        match directory.next() {
            Some(Ok(entry)) => match entry.file_name().to_bytes() {
                b"." | b".." => continue,
                name => return Ok(Some(path.join(OsStr::from_bytes(name)))),
            },
            Some(Err(error)) => ignore_missing(Err(error.into()))?,
            None => {}
        }
        open.pop();
    }
    Ok(None)
}

pub(crate) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(())
        }
        result => result,
    }
}

/// Recursively changes the owner and group of a directory. The directory must not be visible to the
/// workload yet.
pub fn change_owner(dir: &Path, user: u32, group: u32) -> io::Result<()> {
    walk(dir, |path, _| lchown(path, Some(user), Some(group)))
}

/// Removes the user attributes and ACLs of all directories in a tree. The tree must not be visible
/// to a workload.
pub fn clear_directory_xattrs(dir: &Path) -> io::Result<()> {
    walk(
        dir,
        |path, file| {
            if file.is_dir() { crate::xattrs::replace(path, Vec::new(), Some) } else { Ok(()) }
        },
    )
}

/// Recursively remaps the user and group IDs in a directory with `map_id`. The directory must not
/// be visible to a workload.
pub fn map_owners(dir: &Path, map_id: impl Fn(u32) -> Option<u32>) -> io::Result<()> {
    walk(dir, |path, file| {
        let changed = |id| map_id(id).filter(|new| *new != id);
        let user = changed(file.uid());
        let group = changed(file.gid());
        if user.or(group).is_some() {
            lchown(path, user, group)?;
            // `chown` clears the setuid and setgid bits.
            if !file.is_symlink() {
                fs::set_permissions(path, file.permissions())?;
            }
        }
        Ok(())
    })
}

/// Copies a file or directory, preserving ownership, permissions, mtimes and links. `to` must not
/// exist, and no workload may be able to modify either tree.
pub fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if to.symlink_metadata().is_ok() {
        return Err(ErrorKind::AlreadyExists.into());
    }
    let mut copy = TreeCopy::default();
    walk(from, |path, file| {
        let to = to.iter().chain(path.iter().skip(from.iter().count())).collect();
        copy.add(path, file, to)
    })?;
    copy.finish()
}

/// Copies a tree one entry at a time. Each directory must be added before its contents.
#[derive(Default)]
pub struct TreeCopy {
    dirs: Vec<(PathBuf, Metadata)>,
    /// Destination paths of hard-linked files, keyed by source inode.
    linked: SortedMap<u64, PathBuf>,
}

impl TreeCopy {
    pub fn add(&mut self, from: &Path, file: &Metadata, to: PathBuf) -> io::Result<()> {
        if file.is_dir() {
            fs::create_dir_all(&to)?;
            self.dirs.push((to, file.clone()));
        } else if let Some(first) = self.linked.get(&file.ino()) {
            fs::hard_link(first, to)?;
        } else {
            if file.is_symlink() {
                symlink(fs::read_link(from)?, &to)?;
            } else {
                fs::copy(from, &to)?;
            }
            copy_attributes(file, &to)?;
            self.linked.extend((file.nlink() > 1).then_some((file.ino(), to)));
        }
        Ok(())
    }

    /// Sets the owner, mode and mtime of the copied directories. This happens last, because
    /// directories must stay writable until they are populated.
    pub fn finish(self) -> io::Result<()> {
        self.dirs.iter().rev().try_for_each(|(copy, dir)| copy_attributes(dir, copy))
    }
}

/// Returns how much disk space is reserved for the daemon and running instances, and cannot be used
/// for images or volumes. This is 5% of the file system that holds `dir`, up to 512 MiB.
pub fn reserve_bytes(dir: &Path) -> io::Result<u64> {
    Ok(reserve_of(&statvfs(dir)?))
}

/// Returns how much of the file system that holds `dir` previews must leave to production: a
/// quarter, up to 10 GiB.
pub fn preview_reserve_bytes(dir: &Path) -> io::Result<u64> {
    const BYTES_MAX: u64 = 10 << 30;
    let disk = statvfs(dir)?;
    Ok(BYTES_MAX.min(disk.blocks().saturating_mul(disk.fragment_size()) / 4))
}

/// Fails unless a preview may take `bytes` more of the file system that holds `dir`.
pub fn require_preview_space(dir: &Path, bytes: u64) -> io::Result<()> {
    const INODES_MAX: u64 = 500_000;
    let dir = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir);
    let disk = statvfs(dir)?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    if free.saturating_sub(bytes) < preview_reserve_bytes(dir)?
        || disk.files_free() < INODES_MAX.min(disk.files() / 4)
    {
        let reason = format!("the node's remaining disk space is {}", previews::RESERVED);
        return Err(io::Error::other(reason));
    }
    Ok(())
}

/// Returns how much more disk space images and volumes may take next to `path`.
pub fn available_bytes(path: &Path) -> io::Result<u64> {
    Ok(available_on(statvfs(path)?))
}

pub(crate) fn available_on(disk: Statvfs) -> u64 {
    disk.blocks_available().saturating_mul(disk.fragment_size()).saturating_sub(reserve_of(&disk))
}

fn reserve_of(disk: &Statvfs) -> u64 {
    const BYTES_MAX: u64 = 512 << 20;
    BYTES_MAX.min(disk.blocks().saturating_mul(disk.fragment_size()) / 20)
}

pub fn copy_attributes(from: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(from.uid()), Some(from.gid()))?;
    if from.is_symlink() {
        return Ok(());
    }
    let file = File::open(to)?;
    file.set_modified(from.modified()?)?;
    file.set_permissions(from.permissions())
}

/// Fsyncs a directory and everything in it.
pub fn sync_tree(top: &Path) -> io::Result<()> {
    walk(top, |path, file| if file.is_symlink() { Ok(()) } else { File::open(path)?.sync_all() })
}

/// Gives the owner full permissions on every directory in a tree.
pub fn unlock_tree(top: &Path) -> io::Result<()> {
    walk(top, unlock)
}

fn unlock(path: &Path, file: &Metadata) -> io::Result<()> {
    if file.is_dir() && file.mode() & 0o700 != 0o700 {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

/// Removes a directory tree, even with read-only directories or nesting deep enough to overflow the
/// stack in `fs::remove_dir_all`. Replacing a directory with a symlink meanwhile cannot redirect it.
pub fn remove_tree(top: &Path) -> io::Result<()> {
    if top.is_symlink() {
        return fs::remove_file(top);
    }
    ignore_missing(open_directory(top).and_then(|(_handle, path)| {
        while remove_entries(&path, &path, 0)? {}
        fs::remove_dir(top)
    }))
}

/// Unlocks a directory. Returns a handle, and a path that leads to the directory while that is open.
fn open_directory(path: &Path) -> io::Result<(File, PathBuf)> {
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let handle = File::options().read(true).custom_flags(flags).open(path)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
    unlock(&path, &handle.metadata()?)?;
    Ok((handle, path))
}

/// Empties `directory`. Deep subdirectories are moved to `top` instead; returns whether there were any.
fn remove_entries(directory: &Path, top: &Path, depth: usize) -> io::Result<bool> {
    const DEPTH_MAX: usize = 32;

    let mut has_moved = false;
    let mut remove = |entry: fs::DirEntry| {
        if !entry.file_type()?.is_dir() {
            return fs::remove_file(entry.path());
        }
        let (handle, path) = open_directory(&entry.path())?;
        if depth == DEPTH_MAX {
            has_moved = true;
            return fs::rename(
                entry.path(),
                top.join(format!(".deep-{}", handle.metadata()?.ino())),
            );
        }
        has_moved |= remove_entries(&path, top, depth + 1)?;
        fs::remove_dir(entry.path())
    };
    fs::read_dir(directory)?.try_for_each(|entry| ignore_missing(remove(entry?)))?;
    Ok(has_moved)
}

#[cfg(test)]
mod tests {
    use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

    use super::*;

    #[test]
    fn a_directory_that_turns_into_a_symlink_does_not_redirect_a_removal() {
        let dir = tempfile::tempdir().unwrap();
        let [outside, top] = ["outside", "top"].map(|name| dir.path().join(name));
        let [inner, link] = [top.join("inner"), dir.path().join("link")];
        let names = || (0..500).map(|number| number.to_string());
        for name in names() {
            fs::create_dir_all(inner.join(&name)).unwrap();
            fs::create_dir_all(outside.join(&name)).unwrap();
            fs::set_permissions(outside.join(name), Permissions::from_mode(0o555)).unwrap();
        }
        fs::set_permissions(&inner, Permissions::from_mode(0o555)).unwrap();
        symlink(&outside, &link).unwrap();

        std::thread::scope(|scope| {
            let removal = scope.spawn(|| remove_tree(&top));
            while !removal.is_finished()
                && inner.metadata().is_ok_and(|inner| inner.permissions().readonly())
            {}
            // Fails if the removal was faster.
            let _ = renameat2(AT_FDCWD, &inner, AT_FDCWD, &link, RenameFlags::RENAME_EXCHANGE);
        });

        assert!(
            names().all(|name| outside.join(name).metadata().unwrap().permissions().readonly())
        );
    }
}
