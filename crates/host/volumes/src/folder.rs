//! The files of one copy of a volume, [`CopyFolder`].
//!
//! ```text
//! volumes/<system>/<name>/<epoch>/
//!   copy.json    which copy this is, and its size
//!   lock         locked while an instance uses the copy
//!   data/        what instances see, or with a file system of its own:
//!   disk.ext4    the file system, which is mounted at
//!   mount/       and holds data/ beside lost+found
//!   mirror.drbd  with a mirror: the data of DRBD. Only DRBD may open disk.ext4 then
//!   compared     has the time of the last comparison with the mirror
//!   failed       DRBD could not read or write the copy
//!   flushed      on a replica: identifies the last resync whose blocks are all on the disk
//! ```
//!
//! A folder has the name `<epoch>.incomplete` until all of it is on the disk, and again while it is
//! deleted. A per-node volume has `per-node` in place of the epoch.

use std::fs::{self, File, Permissions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conduct_helper::isolation::step;
use conduct_helper::programs::{find_program, memory_file, wait};
use conduct_io::tasks::lock;
use conduct_model::runtime::StartInstance;
use conduct_model::{Digest, Volume, VolumeAccess, VolumeCopy, VolumeId};
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};
use nix::unistd::{geteuid, syncfs};
use serde::{Deserialize, Serialize};

use crate::disk::{mebibytes, remove_tree};
use crate::error::VolumeError;

/// Only the daemon may enter the folders above the data.
const FOLDER_MODE: u32 = 0o700;
const INCOMPLETE: &str = "incomplete";

/// A file system of its own must leave this much of the disk to the node.
const NODE_RESERVE_BYTES: u64 = 64 << 20;

/// Time limit for `mkfs.ext4` and for `mount`, which replays the journal after a power failure.
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(300);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Two threads must not both find a file system unmounted.
static MOUNTING: Mutex<()> = Mutex::new(());

#[derive(Clone, Debug)]
pub struct CopyFolder(PathBuf);

#[derive(Serialize, Deserialize)]
pub struct CopyRecord {
    /// `None` for a per-node volume.
    pub(crate) copy: Option<VolumeCopy>,
    pub size_bytes: Option<u64>,
}

impl CopyFolder {
    pub(crate) fn of(top: &Path, copy: &VolumeCopy) -> CopyFolder {
        CopyFolder(volume_folder(top, &copy.volume).join(copy.epoch.to_string()))
    }

    pub(crate) fn per_node(top: &Path, volume: &VolumeId) -> CopyFolder {
        CopyFolder(volume_folder(top, volume).join("per-node"))
    }

    /// Complete and incomplete ones.
    pub(crate) fn all(top: &Path) -> io::Result<Vec<CopyFolder>> {
        let mut level: Vec<PathBuf> =
            top.try_exists()?.then(|| top.to_owned()).into_iter().collect();
        for _ in ["system", "name", "epoch"] {
            for folder in std::mem::take(&mut level) {
                for entry in fs::read_dir(folder)? {
                    level.extend(Some(entry?.path()).filter(|path| path.is_dir()));
                }
            }
        }
        Ok(level.into_iter().map(CopyFolder).collect())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn exists(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    pub(crate) fn incomplete(&self) -> CopyFolder {
        CopyFolder(self.0.with_extension(INCOMPLETE))
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.0.extension().is_some_and(|it| it == INCOMPLETE)
    }

    /// Gives an incomplete folder a name that no new copy needs.
    pub(crate) fn set_aside(&self, number: u128) -> io::Result<CopyFolder> {
        let aside = CopyFolder(self.0.with_file_name(format!("{number:x}"))).incomplete();
        fs::rename(&self.0, &aside.0).map(|()| aside)
    }

    pub fn record(&self) -> io::Result<CopyRecord> {
        Ok(serde_json::from_slice(&fs::read(self.0.join("copy.json"))?)?)
    }

    pub fn lock_file(&self) -> PathBuf {
        self.0.join("lock")
    }

    /// Keeps all instances out.
    pub(crate) fn lock(&self, time_max: Duration) -> io::Result<CopyLock> {
        let lock = CopyLock::take(&self.lock_file(), false, time_max)?;
        lock.ok_or_else(|| io::Error::other("an instance still uses the volume"))
    }

    pub(crate) fn image(&self) -> PathBuf {
        self.0.join("disk.ext4")
    }

    pub(crate) fn mirror_metadata(&self) -> PathBuf {
        self.0.join("mirror.drbd")
    }

    pub(crate) fn comparison_mark(&self) -> PathBuf {
        self.0.join("compared")
    }

    pub(crate) fn failure_mark(&self) -> PathBuf {
        self.0.join("failed")
    }

    pub(crate) fn flush_mark(&self) -> PathBuf {
        self.0.join("flushed")
    }

    pub(crate) fn is_mirrored(&self) -> bool {
        self.mirror_metadata().exists()
    }

    fn mount_point(&self) -> PathBuf {
        self.0.join("mount")
    }

    pub fn has_file_system(&self) -> bool {
        self.image().exists()
    }

    /// The folder that instances see. Mounts the file system first, if the copy has one.
    pub fn data(&self) -> io::Result<PathBuf> {
        if !self.image().try_exists()? {
            return Ok(self.0.join("data"));
        }
        if !self.is_mounted()? {
            let _only_one = lock(&MOUNTING);
            if self.mirror_metadata().try_exists()? {
                return Err(io::Error::other("the copy on this node is not the primary"));
            } else if !self.is_mounted()? {
                // `mount` reuses the loop device of an earlier daemon in another mount namespace. A
                // second device would corrupt the file system.
                self.mount(&self.image(), "loop,")?;
            }
        }
        // The other node of a mirror has written this file system.
        let data = self.mount_point().join("data");
        match data.is_symlink() {
            true => Err(io::Error::other("its file system has a link in place of its files")),
            false => Ok(data),
        }
    }

    pub(crate) fn mount(&self, device: &Path, options: &str) -> io::Result<()> {
        fs::create_dir_all(self.mount_point())?;
        // Zeroing the tables of inodes in the background would punch holes into the image, which is all
        // zeros there anyway.
        let options = format!("-t ext4 -o {options}nosuid,nodev,noinit_itable");
        run("mount", &options, &[device, &self.mount_point()]).map(drop)
    }

    pub(crate) fn is_mounted(&self) -> io::Result<bool> {
        match self.mount_point().metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => Ok(found?.dev() != self.0.metadata()?.dev()),
        }
    }

    pub(crate) fn sync_file_system(&self) -> io::Result<()> {
        Ok(syncfs(File::open(self.mount_point())?)?)
    }

    pub(crate) fn unmount(&self) -> io::Result<()> {
        if self.is_mounted()? {
            step("unmount a volume", umount2(&self.mount_point(), MntFlags::MNT_DETACH))?;
        }
        Ok(())
    }

    /// Other mount namespaces lose a mount together with its mount point.
    pub(crate) fn unmount_everywhere(&self) -> io::Result<()> {
        self.unmount()?;
        match fs::remove_dir(self.mount_point()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    pub(crate) fn keep_unmounted(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _only_one = lock(&MOUNTING);
        self.unmount_everywhere().and_then(|()| work())
    }

    /// Makes a new incomplete folder for this copy, and returns its empty data folder.
    pub(crate) fn begin(&self, record: &CopyRecord) -> io::Result<PathBuf> {
        let new = self.begin_blank(record)?;
        if new.has_file_system() {
            let options = "-q -m 0 -E nodiscard,lazy_itable_init=1,lazy_journal_init=1";
            run("mkfs.ext4", options, &[&new.image()])?;
        }
        let data = new.data()?;
        fs::create_dir(&data)?;
        fs::set_permissions(&data, Permissions::from_mode(0o755))?;
        Ok(data)
    }

    /// Returns the new incomplete folder. Its image, if it has one, is all zeros.
    pub(crate) fn begin_blank(&self, record: &CopyRecord) -> io::Result<CopyFolder> {
        let new = self.incomplete();
        new.remove()?;
        fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&new.0)?;
        fs::write(new.0.join("copy.json"), serde_json::to_vec(record)?)?;
        fs::write(new.lock_file(), "")?;
        if let Some(bytes) = record.size_bytes.filter(|_| test_volume_sizes().is_ok()) {
            let image =
                File::options().write(true).create_new(true).mode(0o600).open(new.image())?;
            reserve(&image, bytes)?;
        }
        Ok(new)
    }

    pub(crate) fn record_size(&self, bytes: u64) -> io::Result<()> {
        let (record, new) = (self.record()?, self.0.join("copy.new"));
        fs::write(&new, serde_json::to_vec(&CopyRecord { size_bytes: Some(bytes), ..record })?)?;
        sync(&new)?;
        fs::rename(new, self.0.join("copy.json"))
    }

    /// Makes the incomplete folder the complete one. `is_empty` spares a sync of the whole disk.
    pub(crate) fn complete(&self, is_empty: bool) -> io::Result<()> {
        let data = File::open(self.incomplete().data()?)?;
        if is_empty { data.sync_all() } else { Ok(syncfs(&data)?) }?;
        self.publish()
    }

    /// The same for a folder without data.
    pub(crate) fn publish(&self) -> io::Result<()> {
        let new = self.incomplete();
        for entry in fs::read_dir(&new.0)? {
            sync(&entry?.path())?;
        }
        sync(&new.0)?;
        fs::rename(&new.0, &self.0)?;
        // Up to the state folder, since all folders between can be new.
        self.0.ancestors().skip(1).take(4).try_for_each(sync)
    }

    /// Deletes the complete and the incomplete folder. The caller must hold the lock.
    pub(crate) fn delete(&self) -> io::Result<()> {
        let old = self.incomplete();
        old.remove()?;
        if self.exists()? {
            // After a crash, half a copy must not count as complete.
            fs::rename(&self.0, &old.0)?;
            self.0.parent().map_or(Ok(()), sync)?;
            old.remove()?;
        }
        Ok(())
    }

    /// Only for an incomplete folder.
    pub(crate) fn remove(&self) -> io::Result<()> {
        assert!(self.is_incomplete(), "complete copies are deleted with `delete`");
        self.unmount()?;
        remove_tree(&self.0)
    }
}

fn volume_folder(top: &Path, volume: &VolumeId) -> PathBuf {
    top.join(file_name(volume.system.as_str())).join(file_name(volume.name.as_str()))
}

/// Bytes that could lead elsewhere are written as `%` and their code.
fn file_name(name: &str) -> String {
    let mut text = String::new();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_".contains(&byte) || byte == b'.' && !text.is_empty()
        {
            text.push(byte.into());
        } else {
            text.push_str(&format!("%{byte:02x}"));
        }
    }
    text
}

pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes a file so long, and takes the room for all of it from the disk.
pub(crate) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let before = file.metadata()?.len();
    let free = Space::from(fstatvfs(file)?).free_bytes;
    let available = before + free.saturating_sub(NODE_RESERVE_BYTES);
    if available < bytes {
        return Err(io::Error::other(format!(
            "its size is {}, but the disk of the node has only {} free",
            mebibytes(bytes),
            mebibytes(available)
        )));
    }
    let length = bytes.try_into().map_err(io::Error::other)?;
    step("reserve its disk space", nix::fcntl::posix_fallocate(file, 0, length))
}

/// The numbers of a file system, as `df` shows them.
pub(crate) struct Space {
    pub(crate) used_bytes: u64,
    pub(crate) free_bytes: u64,
    /// Small files use up the inodes long before the bytes. Some file systems have no limit, and say 0.
    pub(crate) inodes: u64,
    pub(crate) free_inodes: u64,
}

impl Space {
    pub(crate) fn of(path: &Path) -> io::Result<Space> {
        Ok(statvfs(path)?.into())
    }
}

impl From<Statvfs> for Space {
    fn from(found: Statvfs) -> Space {
        Space {
            used_bytes: found.blocks().saturating_sub(found.blocks_free()) * found.fragment_size(),
            free_bytes: found.blocks_available() * found.fragment_size(),
            inodes: found.files(),
            free_inodes: found.files_free(),
        }
    }
}

/// The lock of a copy, until it is dropped.
pub struct CopyLock(File);

impl CopyLock {
    /// Returns `None` if others still hold the lock after `time_max`.
    pub fn take(file: &Path, is_shared: bool, time_max: Duration) -> io::Result<Option<CopyLock>> {
        let (open, started_at) = (File::open(file)?, Instant::now());
        loop {
            match if is_shared { open.try_lock_shared() } else { open.try_lock() } {
                // The last holder may have deleted the copy.
                Ok(()) => return file.metadata().map(|_| Some(CopyLock(open))),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(TryLockError::WouldBlock) if started_at.elapsed() >= time_max => {
                    return Ok(None);
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
            }
        }
    }
}

impl Drop for CopyLock {
    fn drop(&mut self) {
        // A child between fork and exec has the file open too. At worst the lock ends with that.
        let _ = self.0.unlock();
    }
}

/// `PATH` of services often lacks the folders for administrators.
fn program(name: &str) -> Option<PathBuf> {
    ["", "/usr/sbin", "/sbin"].iter().find_map(|folder| find_program(&Path::new(folder).join(name)))
}

/// Returns the output. `words` are separated by spaces, and come before the `paths`.
pub(crate) fn run(name: &str, words: &str, paths: &[&Path]) -> io::Result<String> {
    let failed = |why: &str| {
        let words: Vec<_> = why.split_whitespace().collect();
        io::Error::other(format!("{name} failed: {}", words.join(" ")))
    };
    let mut command = Command::new(program(name).ok_or_else(|| failed("it is not installed"))?);
    let (output, errors) = (memory_file(&[])?, memory_file(&[])?);
    command.args(words.split_whitespace()).args(paths).stdin(Stdio::null());
    let mut child = command.stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn()?;
    let read = |mut file: File| file.rewind().and_then(|()| io::read_to_string(file));
    match wait(&mut child, PROGRAM_TIME_MAX)? {
        Some(status) if status.success() => read(output),
        Some(_) => Err(failed(&read(errors)?)),
        None => Err(failed(&format!("it took longer than {} s", PROGRAM_TIME_MAX.as_secs()))),
    }
}

pub(crate) fn random_number() -> u128 {
    let random = || u128::from(RandomState::new().hash_one(()));
    random() << 64 | random()
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    conduct_io::tasks::spawn_blocking(work).await?
}

/// Whether a volume with a size gets a file system of its own. The error says what is missing.
pub fn test_volume_sizes() -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("the daemon does not run as root".to_owned());
    }
    let control = File::options().write(true).open("/dev/loop-control");
    control.map_err(|error| format!("/dev/loop-control cannot be opened: {error}"))?;
    need_programs(&[("mkfs.ext4", "e2fsprogs"), ("mount", "mount")])
}

/// Each with its package.
pub(crate) fn need_programs(needed: &[(&str, &str)]) -> Result<(), String> {
    match needed.iter().find(|(name, _)| program(name).is_none()) {
        Some((name, package)) => Err(format!("{name} is missing; install the package {package}")),
        None => Ok(()),
    }
}

/// Keeps a second writer out, whatever the cluster believes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeLock {
    pub volume: VolumeId,
    pub file: PathBuf,
    pub is_shared: bool,
    /// The host path, if this locks a bind mount. The files beside `file` then belong to the other bind mounts
    /// on this node.
    #[serde(default)]
    pub host_path: Option<PathBuf>,
}

impl VolumeLock {
    pub fn take(&self) -> Result<CopyLock, VolumeError> {
        let in_use = "another instance uses it, or it is being moved or removed; only instances \
                      with shared = true can use a volume together";
        CopyLock::take(&self.file, self.is_shared, LOCK_TIME_MAX)
            .and_then(|lock| lock.ok_or_else(|| io::Error::other(in_use)))
            .and_then(|lock| self.check_other_writers().map(|()| lock))
            .map_err(|error| VolumeError::unusable(&self.volume, error))
    }

    /// The lock of a writable bind mount. The scheduler tracks it as `volume`, and cannot see that another
    /// project or a symlink names the same directory.
    pub fn for_bind_mount(state: &Path, volume: VolumeId, path: &Path) -> io::Result<VolumeLock> {
        let path = match path.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => path.to_owned(),
            resolved => resolved?,
        };
        let directory = state.join("bind-locks");
        fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&directory)?;

        let owner = serde_json::to_vec(&(&volume, &path))?;
        let file = directory.join(Digest::of(&owner).to_string());
        // Another shim may be reading the file, so it is never truncated.
        File::options().write(true).create(true).truncate(false).open(&file)?.write_all(&owner)?;
        Ok(VolumeLock { volume, file, is_shared: true, host_path: Some(path) })
    }

    fn check_other_writers(&self) -> io::Result<()> {
        let (Some(path), Some(directory)) = (&self.host_path, self.file.parent()) else {
            return Ok(());
        };
        for entry in fs::read_dir(directory)? {
            let file = entry?.path();
            // A file is complete before its owner locks it.
            let Ok((other, other_path)) =
                serde_json::from_slice::<(VolumeId, PathBuf)>(&fs::read(&file)?)
            else {
                continue;
            };
            let overlaps = if other.system == self.volume.system {
                // The project itself declares who may write to nested paths.
                other != self.volume && other_path == *path
            } else {
                other_path.starts_with(path) || path.starts_with(&other_path)
            };
            if overlaps && CopyLock::take(&file, false, LOCK_TIME_MAX)?.is_none() {
                return Err(io::Error::other(format!(
                    "project {} already writes to {}; stop it, or set x-conduct: {{shared: true}} on this mount",
                    other.system,
                    other_path.display()
                )));
            }
        }
        Ok(())
    }
}

/// Time for the processes of a killed instance to end, and so to give up their lock.
pub(crate) const LOCK_TIME_MAX: Duration = Duration::from_secs(2);

/// Instances of one project can start at the same time. Only one may create a per-node volume.
static CREATING: Mutex<()> = Mutex::new(());

/// Finds the copy below `top` that a starting instance uses. Creates a per-node volume on first use.
pub fn find_copy(
    top: &Path,
    id: &VolumeId,
    volume: &Volume,
    start: &StartInstance,
) -> Result<CopyFolder, VolumeError> {
    if volume.access == VolumeAccess::PerNode {
        let folder = CopyFolder::per_node(top, id);
        let _only_one = lock(&CREATING);
        if !folder.exists().map_err(|error| VolumeError::unusable(id, error))? {
            let record = CopyRecord { copy: None, size_bytes: volume.size_bytes };
            let created = folder.begin(&record).and_then(|_| folder.complete(true));
            created.map_err(|error| VolumeError::unusable(id, error))?;
        }
        return Ok(folder);
    }
    let epoch = start.volumes.get(&id.name);
    let epoch = *epoch
        .ok_or_else(|| VolumeError::unusable(id, "the cluster has not placed it on this node"))?;
    let copy = VolumeCopy { volume: id.clone(), epoch };
    let folder = CopyFolder::of(top, &copy);
    match folder.exists().map_err(|error| VolumeError::unusable(id, error))? {
        true => Ok(folder),
        false => Err(VolumeError::Missing(copy)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_names_give_different_folder_names() {
        assert_eq!(file_name("shop-1.2_x"), "shop-1.2_x");
        assert_eq!(file_name("../etc"), "%2e.%2fetc");
        assert_eq!(file_name(".."), "%2e.");
        assert_ne!(file_name("@a"), file_name("\u{40a}"));
        assert_ne!(file_name("%2e"), file_name("."));
    }
}
