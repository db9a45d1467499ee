//! Unpacks an archive into a new folder. It unpacks everything or nothing, and changes no other
//! file.

use std::cell::Cell;
use std::fs;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode as Bits, mkdirat};

use crate::archive::error::{ArchiveError, Meter};
use crate::archive::format::{Entry, Mode};
use crate::archive::path::EntryPath;
use crate::archive::reader::{Archive, BUFFER_BYTES};

/// An unpacked archive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Extracted {
    /// The folder that contains `bundle.conf`.
    pub root: PathBuf,
    pub files: u64,
    /// Total size of the files.
    pub bytes: u64,
}

/// Unpacks an archive into the folder `target`, which must not exist.
///
/// Files are written to `<target>.part`, which is renamed at the end and removed after an error.
/// The next call removes what a crash has left, so only one caller can unpack to a target at a
/// time. Nothing is synced to disk.
pub fn extract<R: Read + Seek>(
    archive: &Archive<R>,
    target: &Path,
) -> Result<Extracted, ArchiveError> {
    if target.symlink_metadata().is_ok() {
        let exists = io::ErrorKind::AlreadyExists.into();
        return Err(ArchiveError::file("create", target)(exists));
    }
    let part = part_path(target);
    match fs::remove_dir_all(&part) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(ArchiveError::file("remove", part)(error));
        }
        _ => {}
    }
    let filled = fill(archive, &part).and_then(|total| {
        fs::rename(&part, target).map_err(ArchiveError::file("create", target))?;
        Ok(total)
    });
    if filled.is_err() {
        // The first error matters. The next call removes what is left.
        let _ = fs::remove_dir_all(&part);
    }
    let (files, total) = filled?;
    Ok(Extracted { root: target.join(archive.root()), files, bytes: total.unpacked })
}

fn part_path(target: &Path) -> PathBuf {
    let mut name = target.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

fn fill<R: Read + Seek>(archive: &Archive<R>, part: &Path) -> Result<(u64, Meter), ArchiveError> {
    let target = SafeFolder::create(part).map_err(ArchiveError::file("create", part))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut total = Meter::default();
    let mut files = 0;
    for entry in archive.entries() {
        if entry.is_folder {
            target
                .folder(&entry.path, entry.mode)
                .map_err(ArchiveError::file("create", part.join(entry.path.as_str())))?;
        } else {
            total = unpack(archive, entry, &target, part, total, &mut buffer)?;
            files += 1;
        }
    }
    Ok((files, total))
}

/// Unpacks one file. Returns the total including this file.
fn unpack<R: Read + Seek>(
    archive: &Archive<R>,
    entry: &Entry,
    target: &SafeFolder,
    part: &Path,
    before: Meter,
    buffer: &mut [u8],
) -> Result<Meter, ArchiveError> {
    let mut reader = archive.open_entry(entry)?;
    let path = part.join(entry.path.as_str());
    let mut file =
        target.file(&entry.path, entry.mode).map_err(ArchiveError::file("create", &path))?;
    loop {
        let count = reader.next_bytes(buffer)?;
        let own = reader.meter();
        let total =
            Meter { packed: before.packed + own.packed, unpacked: before.unpacked + own.unpacked };
        if count == 0 {
            return Ok(total);
        }
        total
            .check(archive.limits())
            .map_err(|rule| ArchiveError::entry(entry.path.as_str().as_bytes(), rule))?;
        file.write_all(&buffer[..count]).map_err(ArchiveError::file("write", &path))?;
    }
}

const FOLDER: OFlag =
    OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);
const NEW_FILE: OFlag = OFlag::O_WRONLY
    .union(OFlag::O_CREAT)
    .union(OFlag::O_EXCL)
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_CLOEXEC);

/// A folder in which files are created safely.
///
/// The names have been checked, but somebody could replace a folder by a link during unpacking. So
/// every path is opened relative to the folder, and links are refused.
pub(crate) struct SafeFolder {
    root: OwnedFd,
    /// Set if the kernel lacks `openat2` or a sandbox forbids it.
    part_by_part: Cell<bool>,
}

impl SafeFolder {
    /// Creates the folder `path`, which must not exist. Only this user can enter it.
    pub(crate) fn create(path: &Path) -> io::Result<SafeFolder> {
        DirBuilder::new().mode(0o700).create(path)?;
        let root = open(path, FOLDER, Bits::empty())?;
        Ok(SafeFolder { root, part_by_part: Cell::new(!cfg!(target_os = "linux")) })
    }

    /// Creates a folder and its parents unless they exist.
    pub(crate) fn folder(&self, path: &EntryPath, mode: Mode) -> io::Result<()> {
        let folder = self.ensure_folder(path.as_str())?;
        // This user must be able to fill and to remove it.
        File::from(folder).set_permissions(Permissions::from_mode(mode.bits() | 0o700))
    }

    /// Creates a new file and its parent folders.
    pub(crate) fn file(&self, path: &EntryPath, mode: Mode) -> io::Result<File> {
        let file = match self.open_below(path.as_str(), NEW_FILE) {
            Err(Errno::ENOENT) => {
                self.ensure_folder(path.folder().unwrap_or_default())?;
                self.open_below(path.as_str(), NEW_FILE)
            }
            opened => opened,
        };
        let file = File::from(file?);
        // Set separately, because the umask would change the mode of the call.
        file.set_permissions(Permissions::from_mode(mode.bits()))?;
        Ok(file)
    }

    fn ensure_folder(&self, path: &str) -> io::Result<OwnedFd> {
        match self.open_below(path, FOLDER) {
            Err(Errno::ENOENT) => {}
            opened => return Ok(opened?),
        }
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let parent = self.ensure_folder(parent)?;
        match mkdirat(&parent, name, Bits::S_IRWXU) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let folder = openat(&parent, name, FOLDER, Bits::empty())?;
        let file = File::from(folder);
        file.set_permissions(Permissions::from_mode(Mode::PROGRAM.bits()))?;
        Ok(file.into())
    }

    fn open_below(&self, path: &str, flags: OFlag) -> nix::Result<OwnedFd> {
        if !self.part_by_part.get() {
            match open_at_once(self.root.as_fd(), path, flags) {
                Err(Errno::ENOSYS | Errno::EPERM) => self.part_by_part.set(true),
                opened => return opened,
            }
        }
        self.open_part_by_part(path, flags)
    }

    fn open_part_by_part(&self, path: &str, flags: OFlag) -> nix::Result<OwnedFd> {
        let (folders, name) = match path.rsplit_once('/') {
            Some((folders, name)) => (folders.split('/').collect(), name),
            None => (Vec::new(), path),
        };
        let mut folder: Option<OwnedFd> = None;
        for part in folders {
            let inside = folder.as_ref().unwrap_or(&self.root);
            folder = Some(openat(inside, part, FOLDER, Bits::empty())?);
        }
        let inside = folder.as_ref().unwrap_or(&self.root);
        let name = if name.is_empty() { "." } else { name };
        openat(inside, name, flags, Bits::S_IRUSR | Bits::S_IWUSR)
    }
}

#[cfg(target_os = "linux")]
fn open_at_once(root: BorrowedFd<'_>, path: &str, flags: OFlag) -> nix::Result<OwnedFd> {
    use nix::fcntl::{OpenHow, ResolveFlag, openat2};
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let mut how = OpenHow::new().flags(flags).resolve(resolve);
    // A mode without O_CREAT is an error.
    if flags.contains(OFlag::O_CREAT) {
        how = how.mode(Bits::S_IRUSR | Bits::S_IWUSR);
    }
    openat2(root, if path.is_empty() { "." } else { path }, how)
}

#[cfg(not(target_os = "linux"))]
fn open_at_once(_root: BorrowedFd<'_>, _path: &str, _flags: OFlag) -> nix::Result<OwnedFd> {
    Err(Errno::ENOSYS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::symlink;

    fn path(text: &str) -> EntryPath {
        text.parse().unwrap()
    }

    /// Runs `test` with and without `openat2`.
    fn both_ways(test: impl Fn(&Path, SafeFolder)) {
        for part_by_part in [false, true] {
            let home = tempfile::tempdir().unwrap();
            let root = home.path().join("root");
            let target = SafeFolder::create(&root).unwrap();
            target.part_by_part.set(part_by_part);
            test(&root, target);
        }
    }

    #[test]
    fn files_and_folders_get_their_modes_whatever_the_umask() {
        both_ways(|root, target| {
            let mut file = target.file(&path("a/b/run"), Mode::from_unix(0o775)).unwrap();
            file.write_all(b"x").unwrap();
            target.folder(&path("a/empty"), Mode::from_unix(0o550)).unwrap();
            target.file(&path("top"), Mode::FILE).unwrap();
            let mode = |name: &str| fs::metadata(root.join(name)).unwrap().permissions().mode();
            assert_eq!(mode("a/b/run") & 0o7777, 0o775);
            assert_eq!(mode("a/b") & 0o7777, 0o755);
            assert_eq!(mode("a/empty") & 0o7777, 0o750);
            assert_eq!(fs::read(root.join("a/b/run")).unwrap(), b"x");
        });
    }

    #[test]
    fn a_link_that_replaces_a_folder_is_not_followed() {
        both_ways(|root, target| {
            let outside = tempfile::tempdir().unwrap();
            target.file(&path("a/first"), Mode::FILE).unwrap();
            fs::rename(root.join("a"), root.join("old")).unwrap();
            symlink(outside.path(), root.join("a")).unwrap();
            symlink(outside.path().join("made"), root.join("link")).unwrap();

            assert!(target.file(&path("a/second"), Mode::FILE).is_err());
            assert!(target.file(&path("a/deep/er"), Mode::FILE).is_err());
            assert!(target.folder(&path("a"), Mode::PROGRAM).is_err());
            assert!(target.folder(&path("a/new"), Mode::PROGRAM).is_err());
            assert!(target.file(&path("link"), Mode::FILE).is_err());
            assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
        });
    }

    #[test]
    fn an_existing_file_is_not_changed() {
        both_ways(|root, target| {
            fs::write(root.join("there"), b"mine").unwrap();
            let error = target.file(&path("there"), Mode::FILE).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
            assert_eq!(fs::read(root.join("there")).unwrap(), b"mine");
        });
    }
}
