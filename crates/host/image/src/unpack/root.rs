//! The root folder of an unpacked image, and safe access to the files below it.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use conduct_model::{SortedMap, SortedSet};
use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat2, readlinkat};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, fstatat, futimens, mkdirat};
use nix::sys::statvfs::fstatvfs;
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchown, unlinkat};
use serde::{Deserialize, Serialize};

use crate::ImageError;

/// Links that are followed on the way to a folder that must be created.
pub(super) const LINKS_MAX: usize = 40;

/// Attempts to open a path while anything on the machine is renamed or mounted.
const TRIES_MAX: usize = 128;

const FOLDER: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_CLOEXEC);

#[derive(Debug)]
pub(super) struct Root {
    fd: OwnedFd,
    ids: IdRange,
    depth_max: usize,
    new_directories: u64,
    /// Mode and time of folders, set at the end: until then folders must be writable, and each new
    /// file changes their time.
    folders: SortedMap<Vec<OsString>, (u32, i64)>,
}

/// An open folder below the root.
#[derive(Debug)]
pub(super) struct Folder {
    pub(super) fd: OwnedFd,
    /// Identifies the folder, whatever links led to it.
    pub(super) inode: u64,
}

impl Root {
    pub(super) fn open(path: &Path, ids: IdRange, depth_max: usize) -> Result<Root, ImageError> {
        let failed = |source| ImageError::Write { path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(failed)?;
        let fd = open(path, FOLDER, Mode::empty()).map_err(|errno| failed(errno.into()))?;
        let root = Root { fd, ids, depth_max, new_directories: 0, folders: SortedMap::new() };
        root.set_default_attributes(&root.fd).map_err(write_error(&[]))?;
        Ok(root)
    }

    /// A folder that no layer lists belongs to root in the container, and every user can enter it,
    /// whatever the umask is.
    fn set_default_attributes(&self, folder: &OwnedFd) -> Result<(), Errno> {
        if self.ids.count > 1 {
            fchown(folder, Some(self.ids.first.into()), Some(self.ids.first.into()))?;
        }
        fchmod(folder, Mode::from_bits_truncate(0o755))
    }

    /// Opens a folder. `None` if it is missing or not a folder.
    pub(super) fn folder(&self, parts: &[OsString]) -> Result<Option<Folder>, ImageError> {
        let opened = open_below(&self.fd, parts, FOLDER).and_then(Folder::new);
        match opened {
            Ok(folder) => Ok(Some(folder)),
            Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
            Err(errno) => Err(write_error(parts)(errno)),
        }
    }

    /// Opens a folder. Creates it and its parents if they are missing, since layers need not list
    /// them.
    pub(super) fn create_folder(&mut self, parts: &[OsString]) -> Result<Folder, ImageError> {
        if let Some(directory) = self.folder(parts)? {
            return Ok(directory);
        }
        let root = open_below(&self.fd, &[], FOLDER).and_then(Folder::new);
        let mut current = root.map_err(write_error(&[]))?;
        let mut ancestors = Vec::new();
        let mut remaining = Vec::from_iter(parts.iter().rev().cloned());
        let mut links = 0;
        while let Some(name) = remaining.pop() {
            match name.as_bytes() {
                b"." => {}
                b".." => current = ancestors.pop().unwrap_or(current),
                b"/" => current = ancestors.drain(..).next().unwrap_or(current),
                _ => match readlinkat(&current.fd, name.as_os_str()) {
                    Ok(_) if links == LINKS_MAX => return Err(write_error(parts)(Errno::ELOOP)),
                    Ok(target) => {
                        links += 1;
                        remaining.extend(Path::new(&target).iter().rev().map(OsStr::to_owned));
                    }
                    // Symlinks can nest directories deeper than the entry's name shows.
                    Err(_) if ancestors.len() == self.depth_max => {
                        let entry = PathBuf::from_iter(parts).display().to_string();
                        return Err(ImageError::Refused { entry, why: too_deep(self.depth_max) });
                    }
                    Err(_) => {
                        let child = self.open_or_create(&current, &name);
                        let child = child.map_err(write_error(parts))?;
                        ancestors.push(std::mem::replace(&mut current, child));
                    }
                },
            }
        }
        Ok(current)
    }

    fn open_or_create(&mut self, parent: &Folder, name: &OsStr) -> Result<Folder, Errno> {
        match parent.inner(name) {
            Err(Errno::ENOENT) => mkdirat(&parent.fd, name, Mode::S_IRWXU)?,
            opened => return opened,
        }
        self.new_directories += 1;
        let directory = parent.inner(name)?;
        self.set_default_attributes(&directory.fd)?;
        Ok(directory)
    }

    /// Returns how many directories were created since the last call.
    pub(super) fn take_new_directories(&mut self) -> u64 {
        std::mem::take(&mut self.new_directories)
    }

    /// Sets mode and time of a folder at the end.
    pub(super) fn remember_attributes(&mut self, parts: Vec<OsString>, mode: u32, modified: i64) {
        self.folders.insert(parts, (mode, modified));
    }

    /// Sets mode and time of all folders, the deepest first.
    pub(super) fn set_folder_attributes(&mut self) -> Result<(), ImageError> {
        for (parts, (mode, modified)) in std::mem::take(&mut self.folders).into_iter().rev() {
            let flags = FOLDER | OFlag::O_NOFOLLOW;
            let folder = match open_below(&self.fd, &parts, flags) {
                Ok(folder) => folder,
                // A later layer removed or replaced it.
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => continue,
                Err(errno) => return Err(write_error(&parts)(errno)),
            };
            let time = TimeSpec::new(modified, 0);
            fchmod(&folder, Mode::from_bits_truncate(mode))
                .and_then(|()| futimens(&folder, &time, &time))
                .map_err(write_error(&parts))?;
        }
        Ok(())
    }

    /// A disk that is running out of inodes counts as full to the same degree.
    pub(super) fn free_bytes(&self) -> Result<u64, ImageError> {
        let disk = fstatvfs(&self.fd).map_err(write_error(&[]))?;
        let mut blocks = disk.blocks_available();
        // File systems without a fixed number of inodes report 0.
        if disk.files() > 0 {
            let blocks_per_inode = disk.blocks().div_ceil(disk.files());
            blocks = blocks.min(disk.files_available().saturating_mul(blocks_per_inode));
        }
        Ok(blocks.saturating_mul(disk.fragment_size()))
    }
}

/// Creates the error for a path in the image.
pub(super) fn write_error<E: Into<io::Error>>(parts: &[OsString]) -> impl FnOnce(E) -> ImageError {
    move |error| {
        let path = Path::new("/").join(PathBuf::from_iter(parts));
        ImageError::Write { path, source: error.into() }
    }
}

impl Folder {
    fn new(fd: OwnedFd) -> Result<Folder, Errno> {
        let inode = fstat(&fd)?.st_ino;
        Ok(Folder { fd, inode })
    }

    /// Opens a folder in this one. Does not follow links.
    pub(super) fn inner(&self, name: &OsStr) -> Result<Folder, Errno> {
        nix::fcntl::openat(&self.fd, name, FOLDER | OFlag::O_NOFOLLOW, Mode::empty())
            .and_then(Folder::new)
    }
}

/// The only place where names of an image become a path for the kernel.
fn open_below(root: &OwnedFd, parts: &[OsString], flags: OFlag) -> Result<OwnedFd, Errno> {
    let path: PathBuf =
        std::iter::once(OsStr::new(".")).chain(parts.iter().map(AsRef::as_ref)).collect();
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut tries = 0;
    loop {
        match openat2(root, &path, how) {
            Err(Errno::EAGAIN | Errno::EINTR) if tries < TRIES_MAX => tries += 1,
            result => return result,
        }
    }
}

fn too_deep(depth_max: usize) -> String {
    format!("it is nested deeper than {depth_max} directories")
}

/// The longest path that the kernel accepts.
const PATH_BYTES_MAX: usize = 4095;

/// Splits a path into names. A leading slash means the root of the image. Refuses `..`.
pub(super) fn split_path(name: &[u8], depth_max: usize) -> Result<Vec<OsString>, ImageError> {
    let refuse = |why: &str| {
        let entry = String::from_utf8_lossy(&name[..name.len().min(200)]).into_owned();
        Err(ImageError::Refused { entry, why: why.to_owned() })
    };
    if name.contains(&0) {
        return refuse("its path contains a zero byte");
    }
    if name.len() > PATH_BYTES_MAX {
        return refuse("its path is too long");
    }
    let parts = name.split(|&byte| byte == b'/').filter(|part| !matches!(part, [] | [b'.']));
    let parts: Vec<OsString> = parts.map(|part| OsString::from_vec(part.to_vec())).collect();
    if parts.iter().any(|part| part == "..") {
        return refuse("its path contains ..");
    }
    if parts.len() > depth_max {
        return refuse(&too_deep(depth_max));
    }
    Ok(parts)
}

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
const AUFS_PREFIX: &[u8] = b".wh..wh.";

/// The last part of an entry's path, which can be a whiteout.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EntryName<'a> {
    /// The name of a file, folder or link.
    Plain,
    /// Hides this name of lower layers.
    Whiteout(&'a OsStr),
    /// Hides everything that lower layers have in this folder.
    OpaqueFolder,
    /// Internal data of the union file system AUFS.
    Internal,
    /// A whiteout for a name that cannot exist.
    Invalid,
}

impl EntryName<'_> {
    pub(super) fn parse(name: &OsStr) -> EntryName<'_> {
        let bytes = name.as_bytes();
        match bytes.strip_prefix(WHITEOUT_PREFIX) {
            None => EntryName::Plain,
            Some(_) if bytes == OPAQUE_WHITEOUT => EntryName::OpaqueFolder,
            Some(_) if bytes.starts_with(AUFS_PREFIX) => EntryName::Internal,
            Some(b"" | b"." | b"..") => EntryName::Invalid,
            Some(hidden) => EntryName::Whiteout(OsStr::from_bytes(hidden)),
        }
    }
}

/// Names that the current layer has written, each with the inode of its folder. Paths would not
/// identify them, since links give a folder several paths.
#[derive(Debug, Default)]
pub(super) struct Written(SortedSet<(u64, OsString)>);

impl Written {
    pub(super) fn insert(&mut self, folder: &Folder, name: &OsStr) {
        self.0.insert((folder.inode, name.to_owned()));
    }

    fn contains(&self, folder: &Folder, name: &OsStr) -> bool {
        self.0.contains(&(folder.inode, name.to_owned()))
    }

    /// Call this for a removed folder: a new folder can get the same inode.
    fn forget(&mut self, inode: u64) {
        let from = (inode, OsString::new());
        let gone: Vec<_> =
            self.0.range(from..).take_while(|(folder, _)| *folder == inode).cloned().collect();
        for name in gone {
            self.0.remove(&name);
        }
    }
}

/// What [`remove`] keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// Everything that the current layer has written.
    Written,
    /// Nothing, since another entry replaces it.
    Nothing,
}

/// Removes `name` and everything below it. Returns whether something was kept.
pub(super) fn remove(
    folder: &Folder,
    name: &OsStr,
    written: &mut Written,
    keep: Keep,
) -> Result<bool, Errno> {
    let kind = match fstatat(&folder.fd, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Err(Errno::ENOENT) => return Ok(false),
        stat => SFlag::from_bits_truncate(stat?.st_mode) & SFlag::S_IFMT,
    };
    let kept = keep == Keep::Written && written.contains(folder, name);
    if kind != SFlag::S_IFDIR {
        if !kept {
            unlinkat(&folder.fd, name, UnlinkatFlags::NoRemoveDir)?;
        }
        return Ok(kept);
    }
    let inner = folder.inner(name)?;
    let kept_any = remove_content(&inner, written, keep)? || kept;
    if !kept_any {
        unlinkat(&folder.fd, name, UnlinkatFlags::RemoveDir)?;
        written.forget(inner.inode);
    }
    Ok(kept_any)
}

/// Removes the content of `folder`. Returns whether something was kept.
pub(super) fn remove_content(
    folder: &Folder,
    written: &mut Written,
    keep: Keep,
) -> Result<bool, Errno> {
    let mut kept_any = false;
    for name in names(folder)? {
        kept_any |= remove(folder, &name, written, keep)?;
    }
    Ok(kept_any)
}

fn names(folder: &Folder) -> Result<Vec<OsString>, Errno> {
    let flags = OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let mut listing = Dir::openat(&folder.fd, ".", flags, Mode::empty())?;
    let mut names = Vec::new();
    for entry in listing.iter() {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            names.push(OsStr::from_bytes(name).to_owned());
        }
    }
    Ok(names)
}

/// User and group ids of the host that the users of a container are mapped to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdRange {
    /// Host id of user 0 in the container.
    pub first: u32,
    /// 1 without root: then all files belong to the user who unpacks them.
    pub count: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_leaves_the_root_or_is_too_long_is_refused() {
        let plain = |name: &str| split_path(name.as_bytes(), 4).map(|parts| parts.len());
        assert_eq!(plain("etc/passwd").ok(), Some(2));
        assert_eq!(plain("/etc//./passwd/").ok(), Some(2));
        assert_eq!(plain("./").ok(), Some(0));
        for name in ["../etc", "a/../../b", "a/..", "a\0b", "a/b/c/d/e", &"x".repeat(5000)] {
            assert!(plain(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_whiteout_cannot_hide_its_own_folder_or_the_parent() {
        let parsed = |name: &'static str| EntryName::parse(OsStr::new(name));
        assert_eq!(parsed("passwd"), EntryName::Plain);
        assert_eq!(parsed(".wh.passwd"), EntryName::Whiteout(OsStr::new("passwd")));
        assert_eq!(parsed(".wh..hidden"), EntryName::Whiteout(OsStr::new(".hidden")));
        assert_eq!(parsed(".wh..wh..opq"), EntryName::OpaqueFolder);
        assert_eq!(parsed(".wh..wh.plnk"), EntryName::Internal);
        for name in [".wh.", ".wh..", ".wh..."] {
            assert_eq!(parsed(name), EntryName::Invalid, "{name}");
        }
    }
}
