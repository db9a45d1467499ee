//! Folders whose content a bundle controls: [`DiskLimit`] compares new files with `disk-space`,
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
use crate::error::RuntimeError;
use crate::folder::{RunFolder, read_json, write_json};

/// Time between two measurements of a running instance.
pub(crate) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The unit of `st_blocks`. Also the least that a file counts, since empty files use up inodes.
const BLOCK_BYTES: u64 = 512;

/// Folders with longer paths are moved up before they are removed. The kernel's limit is 4,096.
const PATH_BYTES_MAX: usize = 2048;

/// What counts towards the `disk-space` of an instance: the files that it has created or changed. Logs
/// and images have their own limits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DiskLimit {
    pub(crate) bytes_max: u64,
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

/// Device, inode, size, and time of the last write. `chmod` and `mv` change none of them. A forged time
/// hides only bytes that take the place of as many others in the same file.
type FileVersion = (u64, u64, u64, i64, i64);

fn version(file: &Metadata) -> FileVersion {
    (file.dev(), file.ino(), file.size(), file.mtime(), file.mtime_nsec())
}

/// Notes the files that an instance gets from its bundle or image, before it can change them. A sum of
/// their sizes would not do: an instance could delete them and write as much instead.
pub(crate) fn list_given_files(folders: &[PathBuf], list: &Path) -> Result<(), RuntimeError> {
    let mut all = Vec::new();
    for folder in folders {
        let listed = walk(folder, |path, file| {
            all.push(version(file));
            Ok(path)
        });
        listed.map_err(RuntimeError::file("measure", folder))?;
    }
    write_json(list, &all)
}

fn measured_folders(run: &RunFolder) -> Vec<PathBuf> {
    run.writable().into_iter().chain([run.layers()]).collect()
}

/// What an instance has written, without its volumes.
pub(crate) fn written_bytes(run: &RunFolder) -> io::Result<u64> {
    Ok(Usage::of_instance(run)?.bytes)
}

impl DiskLimit {
    /// Stores the limit of an instance whose folder is complete.
    pub(crate) fn begin(
        limits: &LimitPolicy,
        run: &RunFolder,
        bundle: &Descriptor,
    ) -> Result<(), RuntimeError> {
        let Some(bytes_max) = bytes_max(limits, bundle) else { return Ok(()) };
        list_given_files(&measured_folders(run), &run.given_files(None))?;
        write_json(&run.disk_limit(), &DiskLimit { bytes_max, volumes: Vec::new() })
    }

    /// Says why the instance must not run, if so. `pids` are its processes: files that they have
    /// deleted but keep open count too.
    pub(crate) fn violation(&self, run: &RunFolder, pids: &[u32]) -> io::Result<Option<String>> {
        match self.measure(run, pids) {
            // Otherwise an instance could hide any amount of data.
            Err(error) if is_hidden(&error) => Ok(Some(format!(
                "the instance has a folder whose size cannot be measured for its disk-space: {error}"
            ))),
            measured => measured,
        }
    }

    fn measure(&self, run: &RunFolder, pids: &[u32]) -> io::Result<Option<String>> {
        let mut usage = Usage::of_instance(run)?;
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
        let bytes = usage.bytes;
        Ok((bytes > self.bytes_max).then(|| {
            format!(
                "the instance's new files and volumes take {}, but its disk-space is {}; raise \
                 disk-space in bundle.conf",
                mebibytes(bytes),
                mebibytes(self.bytes_max)
            )
        }))
    }
}

fn bytes_max(limits: &LimitPolicy, bundle: &Descriptor) -> Option<u64> {
    limits.is_disk_limited.then(|| bundle.disk_limit_bytes.unwrap_or(bundle.resources.disk_bytes))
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
    given: BTreeSet<FileVersion>,
}

impl Usage {
    fn of_instance(run: &RunFolder) -> io::Result<Usage> {
        let mut usage = Usage::default();
        for list in run.given_file_lists() {
            let given: Option<Vec<FileVersion>> = read_json(&list).map_err(io::Error::other)?;
            usage.given.extend(given.into_iter().flatten());
        }
        measured_folders(run).iter().try_for_each(|folder| usage.add_tree(folder))?;
        Ok(usage)
    }

    fn add(&mut self, file: &Metadata) {
        if file.is_dir() || file.nlink() == 1 || self.counted.insert((file.dev(), file.ino())) {
            // `fallocate` can add blocks behind the end of a file, and leave its size as it is.
            let given = match self.given.contains(&version(file)) {
                true => file.size().max(1).next_multiple_of(file.blksize().max(BLOCK_BYTES)),
                false => 0,
            };
            self.bytes += (file.blocks().max(1) * BLOCK_BYTES).saturating_sub(given);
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
        CopyBudget(bytes_max(limits, bundle).unwrap_or(u64::MAX))
    }

    /// Makes room for one copy of a folder.
    pub(crate) fn allow(&mut self, folder: &Path) -> io::Result<()> {
        self.0 = self.0.saturating_add(tree_bytes(folder)?);
        Ok(())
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

    const LIMIT: DiskLimit = DiskLimit { bytes_max: 3 << 20, volumes: Vec::new() };

    fn run_folder() -> (tempfile::TempDir, RunFolder) {
        let folder = tempfile::tempdir().unwrap();
        let run = RunFolder::at(folder.path().to_owned());
        fs::create_dir(run.bundle()).unwrap();
        (folder, run)
    }

    #[test]
    fn only_writes_count_and_the_files_of_the_bundle_hide_none() {
        for (script, expected_mib) in [
            ("true", 0),
            ("chmod +x big && mv big moved && ln moved again && ln -s /usr system", 0),
            ("head -c 2M big > new && ln new same", 2),
            ("rm big && head -c 8M /dev/urandom > new", 8),
            ("head -c 8M /dev/urandom > big", 8),
            ("cp -p big new && mv new big", 8),
            ("touch -r big time && rm other && head -c 4M big >> big && touch -r time big", 12),
            ("touch -r big time && fallocate -n -l 12M big && touch -r time big", 4),
        ] {
            let (_folder, run) = run_folder();
            let shell = |script: &str| {
                let mut shell = std::process::Command::new("sh");
                let status = shell.args(["-c", script]).current_dir(run.bundle()).status();
                assert!(status.unwrap().success(), "{script}");
            };
            shell("head -c 8M /dev/urandom > big && cp big other && touch -d 1980-01-02 big");
            list_given_files(&measured_folders(&run), &run.given_files(None)).unwrap();
            shell(script);
            assert_eq!(written_bytes(&run).unwrap() >> 20, expected_mib, "{script}");
            assert_eq!(LIMIT.violation(&run, &[]).unwrap().is_some(), expected_mib > 3, "{script}");
        }
    }

    #[test]
    fn a_volume_counts_towards_its_own_size_or_else_towards_disk_space() {
        let ((_folder, run), data) = (run_folder(), tempfile::tempdir().unwrap());
        fs::write(data.path().join("file"), vec![1; 4 << 20]).unwrap();
        let violation = |size_bytes| {
            let (name, data) = ("data".parse().unwrap(), data.path().to_owned());
            let volumes = vec![MeasuredVolume { name, data, size_bytes }];
            DiskLimit { volumes, ..LIMIT }.violation(&run, &[]).unwrap()
        };
        assert!(violation(None).unwrap().contains("its disk-space is 3.0 MiB"));
        assert_eq!(violation(Some(5 << 20)), None);
        assert!(
            violation(Some(2 << 20)).unwrap().contains("data holds 4.0 MiB, but its size is 2.0")
        );
    }

    #[test]
    fn folders_too_deep_to_measure_are_a_violation_and_can_be_removed() {
        let (_folder, run) = run_folder();
        let (top, next) = (run.bundle(), run.path().join("next"));
        for _ in 0..100 {
            fs::create_dir(&next).unwrap();
            fs::rename(&top, next.join("d".repeat(100))).unwrap();
            fs::rename(&next, &top).unwrap();
        }
        let why = LIMIT.violation(&run, &[]).unwrap().unwrap();
        assert!(why.contains("cannot be measured"), "{why}");
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }
}
