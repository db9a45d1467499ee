//! Folders whose content a bundle controls: [`Usage`] measures,
//! [`copy_tree`] copies and [`remove_tree`] removes them. Nothing here follows links or recurses,
//! since such folders can be built to mislead.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use conduct_model::{SortedMap, SortedSet};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};

/// The unit of `st_blocks`. Also the least that a file counts, since empty files use up inodes.
const BLOCK_BYTES: u64 = 512;

/// Folders with longer paths are moved up before they are removed. The kernel's limit is 4,096.
const PATH_BYTES_MAX: usize = 2048;

/// How many nested directories [`walk`] keeps open. It defers deeper ones.
const OPEN_DIRECTORIES_MAX: usize = 256;
const DEFERRED_DIRECTORIES_MAX: usize = 1024;

/// How many hard-linked files [`Usage`] remembers. Further ones count once for each name.
const LINKED_FILES_MAX: usize = 250_000;

/// Device, inode, size, and time of the last write. `chmod` and `mv` change none of them. A forged time
/// hides only bytes that take the place of as many others in the same file.
pub type FileVersion = (u64, u64, u64, i64, i64);

pub fn version(file: &Metadata) -> FileVersion {
    (file.dev(), file.ino(), file.size(), file.mtime(), file.mtime_nsec())
}

pub fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Disk space of a folder, 0 if it does not exist.
pub fn tree_bytes(folder: &Path) -> io::Result<u64> {
    let mut usage = Usage::default();
    usage.add_tree(folder)?;
    Ok(usage.bytes)
}

#[derive(Default)]
pub struct Usage {
    pub bytes: u64,
    devices: SortedSet<u64>,
    /// Device and inode of files that can be found more than once.
    counted: SortedSet<(u64, u64)>,
    /// Files that do not count.
    pub given: SortedSet<FileVersion>,
}

impl Usage {
    fn add(&mut self, file: &Metadata) {
        if file.is_dir() || file.nlink() == 1 || self.is_first_name(file) {
            // `fallocate` can add blocks behind the end of a file, and leave its size as it is.
            let given = match self.given.contains(&version(file)) {
                true => file.size().max(1).next_multiple_of(file.blksize().max(BLOCK_BYTES)),
                false => 0,
            };
            self.bytes += (file.blocks().max(1) * BLOCK_BYTES).saturating_sub(given);
        }
    }

    fn is_first_name(&mut self, file: &Metadata) -> bool {
        let inode = (file.dev(), file.ino());
        if self.counted.len() < LINKED_FILES_MAX {
            self.counted.insert(inode)
        } else {
            !self.counted.contains(&inode)
        }
    }

    pub fn add_tree(&mut self, folder: &Path) -> io::Result<()> {
        walk(folder, |_, file| {
            self.devices.insert(file.dev());
            self.add(file);
            Ok(())
        })
    }

    /// A process that has ended has no files.
    pub fn add_deleted_files(&mut self, pid: u32) {
        let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for path in open.map(|entry| entry.path()) {
            // The writable layer of a container has its own device number.
            let is_in_layer =
                || statfs(&path).is_ok_and(|it| it.filesystem_type() == OVERLAYFS_SUPER_MAGIC);
            // Only a look at the link cannot wait for a file server.
            let is_deleted = |it: PathBuf| it.to_string_lossy().ends_with(" (deleted)");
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

/// Visits `top` and everything below it in bounded memory, each directory before its contents. Skips
/// files that disappear meanwhile. Fails with `ELOOP` in a tree that is both very deep and wide.
pub fn walk(
    top: &Path,
    mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut open: Vec<fs::ReadDir> = Vec::new();
    let mut deferred = vec![top.to_owned()];
    while let Some(path) = next_entry(&mut open)?.or_else(|| deferred.pop()) {
        unless_gone(path.symlink_metadata().and_then(|file| {
            if !file.is_dir() {
                visit(&path, &file)?;
            } else if open.len() < OPEN_DIRECTORIES_MAX {
                visit(&path, &file)?;
                open.push(fs::read_dir(path)?);
            } else if deferred.len() < DEFERRED_DIRECTORIES_MAX {
                deferred.push(path);
            } else {
                return Err(nix::errno::Errno::ELOOP.into());
            }
            Ok(())
        }))?;
    }
    Ok(())
}

/// Reads from the innermost directory, and closes those that have no more entries.
fn next_entry(open: &mut Vec<fs::ReadDir>) -> io::Result<Option<PathBuf>> {
    while let Some(directory) = open.last_mut() {
        match directory.next() {
            Some(Ok(entry)) => return Ok(Some(entry.path())),
            Some(Err(error)) => unless_gone(Err(error))?,
            None => {}
        }
        open.pop();
    }
    Ok(None)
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
pub fn change_owner(folder: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    walk(folder, |path, _| lchown(path, Some(user), Some(group)))
}

/// The same with a new id for each old one.
pub fn map_owners(folder: &Path, new: impl Fn(u32) -> Option<u32>) -> io::Result<()> {
    walk(folder, |path, file| {
        let changed = |id| new(id).filter(|new| *new != id);
        let (user, group) = (changed(file.uid()), changed(file.gid()));
        if user.or(group).is_some() {
            lchown(path, user, group)?;
            // A new owner clears the setuid bits.
            if !file.is_symlink() {
                fs::set_permissions(path, file.permissions())?;
            }
        }
        Ok(())
    })
}

/// Copies a file or folder with its owners, modes, times and links. `to` must not exist, and no
/// process of a bundle may be able to change either of the two.
pub fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = TreeCopy::default();
    walk(from, |path, file| {
        let to = to.iter().chain(path.iter().skip(from.iter().count())).collect();
        copy.add(path, file, to)
    })?;
    copy.finish()
}

/// Copies files one by one, each folder before its content.
#[derive(Default)]
pub struct TreeCopy {
    folders: Vec<(PathBuf, Metadata)>,
    /// The copies of files that have several names, by inode.
    linked: SortedMap<u64, PathBuf>,
}

impl TreeCopy {
    pub fn add(&mut self, from: &Path, file: &Metadata, to: PathBuf) -> io::Result<()> {
        if file.is_dir() {
            fs::create_dir_all(&to)?;
            self.folders.push((to, file.clone()));
        } else if let Some(first) = self.linked.get(&file.ino()) {
            fs::hard_link(first, to)?;
        } else {
            match file.is_symlink() {
                true => symlink(fs::read_link(from)?, &to)?,
                false => drop(fs::copy(from, &to)?),
            }
            copy_attributes(file, &to)?;
            self.linked.extend((file.nlink() > 1).then_some((file.ino(), to)));
        }
        Ok(())
    }

    /// Folders must stay writable until they are full.
    pub fn finish(self) -> io::Result<()> {
        self.folders.iter().rev().try_for_each(|(copy, folder)| copy_attributes(folder, copy))
    }
}

/// The room that images leave on the disk of a folder, for the instances that run.
pub fn reserve_bytes(folder: &Path) -> io::Result<u64> {
    const BYTES_MAX: u64 = 512 << 20;
    let disk = nix::sys::statvfs::statvfs(folder)?;
    Ok(BYTES_MAX.min(disk.blocks().saturating_mul(disk.fragment_size()) / 20))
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

/// Waits until a folder and its content are on the disk.
pub fn sync_tree(top: &Path) -> io::Result<()> {
    walk(top, |path, file| if file.is_symlink() { Ok(()) } else { File::open(path)?.sync_all() })
}

/// Lets the owner enter and change all folders.
pub fn unlock_tree(top: &Path) -> io::Result<()> {
    walk(top, unlock)
}

fn unlock(path: &Path, file: &Metadata) -> io::Result<()> {
    if file.is_dir() && file.mode() & 0o700 != 0o700 {
        fs::set_permissions(path, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

/// Removes a folder in which no process works any more, also with read-only folders in it, or so many
/// levels that the standard library would overflow the stack.
pub fn remove_tree(top: &Path) -> io::Result<()> {
    let is_deep = |path: &Path| {
        path.as_os_str().len() > PATH_BYTES_MAX || path.iter().count() >= OPEN_DIRECTORIES_MAX
    };
    let moved_path = |inode: u64| top.join(format!(".deep-{inode}"));
    let mut moved = Vec::new();
    let mut next = Some(top.to_owned());
    while let Some(directory) = next {
        walk(&directory, |path, file| {
            unlock(path, file)?;
            if file.is_dir() && is_deep(path) {
                fs::rename(path, moved_path(file.ino()))?;
                moved.push(file.ino());
            }
            Ok(())
        })?;
        next = moved.pop().map(moved_path);
    }
    unless_gone(fs::remove_dir_all(top))
}
