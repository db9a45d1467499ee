//! Detects changes to the files of a volume. restic only rereads files whose ctime has changed
//! since the previous snapshot, but some writes leave the ctime unchanged. This module bumps the
//! ctime of the files that may be affected.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::cell::{Cell, RefCell};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use conduct_model::SortedSet;
use conduct_volumes::Handle;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use tokio_util::sync::CancellationToken;

/// Maximum directory nesting depth. Each level uses two file descriptors.
const DEPTH_MAX: usize = 128;

/// A directory tree to walk.
pub(super) struct Tree {
    pub(super) dir: PathBuf,
    /// Stops the walk, whose open directories keep the volume from being unmounted.
    pub(super) cancel: CancellationToken,
}

/// Returns the most recent ctime in a directory tree.
pub(super) fn newest_change(tree: &Tree) -> io::Result<SystemTime> {
    walk(&tree.dir, 0, &tree.cancel, &|_, _| Ok(false))
}

/// Returns whether no file in a tree can have changed since `since`. `mapped` holds the inodes that
/// can be written through mmap.
pub(super) fn is_unchanged(
    tree: &Tree,
    since: SystemTime,
    mapped: &SortedSet<u64>,
) -> io::Result<bool> {
    let has_mapped = Cell::new(false);
    let newest = walk(&tree.dir, 0, &tree.cancel, &|_, file| {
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
    tree: &Tree,
    changed_since: SystemTime,
    mapped: &SortedSet<u64>,
) -> io::Result<SystemTime> {
    walk(&tree.dir, 0, &tree.cancel, &|path, file| {
        if !file.is_file() || change_time(file) < changed_since && !mapped.contains(&file.ino()) {
            return Ok(false);
        }
        bump_ctime(path, file).map(|()| true)
    })
}

/// Returns the inodes of the files whose ctime is before `since`.
pub(super) fn settled_files(tree: &Tree, since: SystemTime) -> io::Result<SortedSet<u64>> {
    let inodes = RefCell::new(Vec::new());
    walk(&tree.dir, 0, &tree.cancel, &|_, file| {
        inodes.borrow_mut().extend((change_time(file) < since).then(|| file.ino()));
        Ok(false)
    })?;
    let mut inodes = inodes.into_inner();
    inodes.sort_unstable();
    Ok(inodes.into_iter().collect())
}

/// Makes restic read the files of a copy-on-write snapshot that are not `settled` in the volume,
/// both now and in the next snapshot.
///
/// A file that was written after the volume was synced can have its new data with the old ctime in
/// the snapshot, or the reverse. Writes through mmap need no special care: the sync write-protects
/// mapped pages, so the next write sets the ctime.
pub(super) fn mark_unsettled(snapshot: &Tree, settled: &SortedSet<u64>) -> io::Result<()> {
    walk(&snapshot.dir, 0, &snapshot.cancel, &|path, file| {
        if !file.is_file() || settled.contains(&file.ino()) {
            return Ok(false);
        }
        bump_ctime(path, file).map(|()| true)
    })
    .map(drop)
}

fn bump_ctime(path: &Path, file: &Metadata) -> io::Result<()> {
    let mtime = TimeSpec::new(file.mtime(), file.mtime_nsec());
    Ok(utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &mtime, UtimensatFlags::NoFollowSymlink)?)
}

/// Walks a tree and returns its most recent ctime. `visit` returns whether it modified the file.
/// Entries are accessed through their open parent directory, so swapping a directory for a symlink
/// cannot escape the volume.
fn walk(
    dir: &Path,
    depth: usize,
    cancel: &CancellationToken,
    visit: &dyn Fn(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<SystemTime> {
    if depth == DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep")));
    }

    let dir = Handle::open(dir)?;
    let mut newest = change_time(&dir.metadata()?);
    for entry in dir.entries()? {
        if cancel.is_cancelled() {
            return Err(ErrorKind::Interrupted.into());
        }
        let path = entry?.path();
        let changed = path.symlink_metadata().and_then(|file| {
            if file.is_dir() {
                walk(&path, depth + 1, cancel, visit)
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
    use std::fs;

    use super::*;

    fn tree(dir: &tempfile::TempDir) -> Tree {
        Tree { dir: dir.path().to_owned(), cancel: CancellationToken::new() }
    }

    #[test]
    fn only_files_written_after_the_sync_get_a_new_ctime() {
        let volume = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| volume.path().join(name));
        let ctime = |path: &Path| change_time(&path.metadata().unwrap());
        fs::write(&old, "x").unwrap();
        let before = ctime(&old);
        while !new.exists() || ctime(&new) == before {
            fs::write(&new, "x").unwrap();
        }

        let synced_at = ctime(&new);
        let settled = settled_files(&tree(&volume), synced_at).unwrap();
        assert!((0..100_000).any(|_| {
            mark_unsettled(&tree(&volume), &settled).unwrap();
            ctime(&new) > synced_at
        }));
        assert_eq!(ctime(&old), before);
    }

    #[test]
    fn mapped_files_get_a_new_ctime_and_symlinks_are_not_followed() {
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let files = [volume.path().join("a"), volume.path().join("b"), outside.path().join("c")];
        files.iter().for_each(|file| fs::write(file, "x").unwrap());
        std::os::unix::fs::symlink(outside.path(), volume.path().join("link")).unwrap();
        let read = || files.each_ref().map(|file| file.metadata().unwrap());
        let before = read();
        let written = newest_change(&tree(&volume)).unwrap();
        let mapped = SortedSet::from([before[0].ino(), before[2].ino()]);
        let never = SystemTime::now() + Duration::from_secs(60);
        assert!(is_unchanged(&tree(&volume), never, &SortedSet::new()).unwrap());
        assert!(!is_unchanged(&tree(&volume), written, &SortedSet::new()).unwrap());
        assert!(!is_unchanged(&tree(&volume), never, &mapped).unwrap());

        // The kernel's clock for file timestamps only ticks every few milliseconds.
        let mut marks =
            (0..100_000).map(|_| mark_uncertain(&tree(&volume), never, &mapped).unwrap());
        let marked = marks.find(|time| *time > written).unwrap();

        assert_eq!(newest_change(&tree(&volume)).unwrap(), marked);
        let after = read();
        let has_changed = [0, 1, 2].map(|at| change_time(&after[at]) != change_time(&before[at]));
        assert_eq!(has_changed, [true, false, false]);
        assert_eq!(after[0].modified().unwrap(), before[0].modified().unwrap());
    }
}
