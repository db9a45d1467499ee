//! Detects changes to the files of a volume. restic only rereads files whose ctime has changed
//! since the previous snapshot, but some writes leave the ctime unchanged. This module bumps the
//! ctime of the files that may be affected.

use std::cell::Cell;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use conduct_model::SortedSet;
use nix::fcntl::AT_FDCWD;
use nix::libc::{O_DIRECTORY, O_NOFOLLOW};
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

/// Maximum directory nesting depth. Each level uses two file descriptors.
const DEPTH_MAX: usize = 128;

/// Returns the most recent ctime in a directory tree.
pub(super) fn newest_change(dir: &Path) -> io::Result<SystemTime> {
    walk(dir, 0, &|_, _| Ok(false))
}

/// Returns whether no file in a tree can have changed since `since`. `mapped` holds the inodes that
/// can be written through mmap.
pub(super) fn is_unchanged(
    dir: &Path,
    since: SystemTime,
    mapped: &SortedSet<u64>,
) -> io::Result<bool> {
    let has_mapped = Cell::new(false);
    let newest = walk(dir, 0, &|_, file| {
        has_mapped.set(has_mapped.get() || mapped.contains(&file.ino()));
        Ok(false)
    })?;
    Ok(newest < since && !has_mapped.get())
}

/// Updates the ctime of files whose changes restic might otherwise miss. Returns the most recent
/// ctime afterward, as [`newest_change`] does.
///
/// restic skips files whose metadata is unchanged, but a write does not always change the ctime.
/// Two writes within one kernel clock tick get the same ctime, and writes through mmap may not
/// update it at all.
pub(super) fn mark_uncertain(
    dir: &Path,
    changed_since: SystemTime,
    mapped: &SortedSet<u64>,
) -> io::Result<SystemTime> {
    walk(dir, 0, &|path, file| {
        if !file.is_file() || change_time(file) < changed_since && !mapped.contains(&file.ino()) {
            return Ok(false);
        }
        let mtime = TimeSpec::new(file.mtime(), file.mtime_nsec());
        utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &mtime, UtimensatFlags::NoFollowSymlink)?;
        Ok(true)
    })
}

/// Walks a tree and returns its most recent ctime. `visit` returns whether it modified the file.
/// Entries are accessed through their open parent directory, so swapping a directory for a symlink
/// cannot escape the volume.
fn walk(
    dir: &Path,
    depth: usize,
    visit: &dyn Fn(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<SystemTime> {
    if depth == DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep")));
    }

    let dir = File::options().read(true).custom_flags(O_DIRECTORY | O_NOFOLLOW).open(dir)?;
    let mut newest = change_time(&dir.metadata()?);
    for entry in fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()))? {
        let path = entry?.path();
        let changed = path.symlink_metadata().and_then(|file| {
            if file.is_dir() {
                walk(&path, depth + 1, visit)
            } else if visit(&path, &file)? {
                Ok(change_time(&path.symlink_metadata()?))
            } else {
                Ok(change_time(&file))
            }
        });
        newest = newest.max(match changed {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                SystemTime::now()
            }
            changed => changed?,
        });
    }
    Ok(newest)
}

fn change_time(file: &Metadata) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::new(file.ctime().max(0) as u64, file.ctime_nsec() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_files_get_a_new_ctime_and_symlinks_are_not_followed() {
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let files = [volume.path().join("a"), volume.path().join("b"), outside.path().join("c")];
        files.iter().for_each(|file| fs::write(file, "x").unwrap());
        std::os::unix::fs::symlink(outside.path(), volume.path().join("link")).unwrap();
        let read = || files.each_ref().map(|file| file.metadata().unwrap());
        let before = read();
        let written = newest_change(volume.path()).unwrap();
        let mapped = SortedSet::from([before[0].ino(), before[2].ino()]);
        let never = SystemTime::now() + Duration::from_secs(60);
        assert!(is_unchanged(volume.path(), never, &SortedSet::new()).unwrap());
        assert!(!is_unchanged(volume.path(), written, &SortedSet::new()).unwrap());
        assert!(!is_unchanged(volume.path(), never, &mapped).unwrap());

        // The kernel's clock for file timestamps only ticks every few milliseconds.
        let mut marks =
            (0..100_000).map(|_| mark_uncertain(volume.path(), never, &mapped).unwrap());
        let marked = marks.find(|time| *time > written).unwrap();

        assert_eq!(newest_change(volume.path()).unwrap(), marked);
        let after = read();
        let has_changed = [0, 1, 2].map(|at| change_time(&after[at]) != change_time(&before[at]));
        assert_eq!(has_changed, [true, false, false]);
        assert_eq!(after[0].modified().unwrap(), before[0].modified().unwrap());
    }
}
