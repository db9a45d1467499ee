//! Finds out whether files of a volume have changed. restic reads a file again only if its change time
//! differs from that in the snapshot before, and that time can miss writes.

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

/// Each level takes two file descriptors.
const DEPTH_MAX: usize = 128;

/// The latest change time of a folder and all that is in it.
pub(super) fn newest_change(folder: &Path) -> io::Result<SystemTime> {
    walk(folder, 0, &|_, _| Ok(false))
}

/// Gives a new change time to the files whose time proves nothing: two writes in one tick of the
/// kernel's clock have the same, and writes to a mapped file may have none. Returns the
/// [`newest_change`] after that.
pub(super) fn mark_uncertain(
    folder: &Path,
    changed_since: SystemTime,
    mapped: &SortedSet<u64>,
) -> io::Result<SystemTime> {
    walk(folder, 0, &|path, file| {
        if !file.is_file() || change_time(file) < changed_since && !mapped.contains(&file.ino()) {
            return Ok(false);
        }
        let same = TimeSpec::new(file.mtime(), file.mtime_nsec());
        utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &same, UtimensatFlags::NoFollowSymlink)?;
        Ok(true)
    })
}

/// `visit` returns whether it has changed the file. Every entry is reached through its open folder, so
/// a folder that is swapped for a link does not lead out of the volume.
fn walk(
    folder: &Path,
    depth: usize,
    visit: &dyn Fn(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<SystemTime> {
    if depth == DEPTH_MAX {
        return Err(io::Error::other(format!("folders are nested more than {DEPTH_MAX} deep")));
    }
    let folder = File::options().read(true).custom_flags(O_DIRECTORY | O_NOFOLLOW).open(folder)?;
    let mut newest = change_time(&folder.metadata()?);
    for entry in fs::read_dir(format!("/proc/self/fd/{}", folder.as_raw_fd()))? {
        let path = entry?.path();
        let changed = path.symlink_metadata().and_then(|file| match file.is_dir() {
            true => walk(&path, depth + 1, visit),
            false if visit(&path, &file)? => Ok(change_time(&path.symlink_metadata()?)),
            false => Ok(change_time(&file)),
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
    fn a_mapped_file_gets_a_new_change_time_and_a_link_to_it_leads_nowhere() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let files = [volume.path().join("a"), volume.path().join("b"), outside.path().join("c")];
        files.iter().for_each(|file| fs::write(file, "x").unwrap());
        std::os::unix::fs::symlink(outside.path(), volume.path().join("link")).unwrap();
        let read = || files.each_ref().map(|file| file.metadata().unwrap());
        let (before, written) = (read(), newest_change(volume.path()).unwrap());
        let mapped = SortedSet::from([before[0].ino(), before[2].ino()]);
        let never = SystemTime::now() + Duration::from_secs(60);
        // The kernel's clock for files ticks every few milliseconds.
        let mut marks =
            (0..100_000).map(|_| mark_uncertain(volume.path(), never, &mapped).unwrap());
        let marked = marks.find(|it| *it > written).unwrap();
        assert_eq!(newest_change(volume.path()).unwrap(), marked);
        let after = read();
        let has_changed = [0, 1, 2].map(|at| change_time(&after[at]) != change_time(&before[at]));
        assert_eq!(has_changed, [true, false, false]);
        assert_eq!(after[0].modified().unwrap(), before[0].modified().unwrap());
    }
}
