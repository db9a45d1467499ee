//! On-disk layout of one volume copy, accessed through [`CopyDir`].
//!
//! ```text
//! volumes/<project>/<name>/<epoch>/
//!   copy.json    identity and size of the copy
//!   lock         locked while an instance uses the copy
//!   guests       the same for instances of other projects
//!   data/        the volume's contents, unless it has a dedicated file system
//!   disk.ext4    image of the dedicated file system
//!   mount/       mount point of the image, containing data/, lost+found and the balloon
//!   snapshot/    mount point of a temporary snapshot of the image
//!   mirror.drbd  DRBD metadata. If it exists, only DRBD may open disk.ext4
//!   source       marks the copy that holds the data, until it first connects to a replica
//!   compared     on a replica: its mtime records the last verification
//!   failed       marks a copy that DRBD could not read or write
//!   incoming     how much data the volume will hold after a copy that is about to start
//! ```
//!
//! The directory is named `<epoch>.incomplete` until it is fully persisted, and again while it is
//! being deleted. A per-node volume uses `per-node` instead of the epoch.

use std::fs::{self, File, Permissions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conduct_helper::isolation::with_context;
use conduct_io::errors::if_found;
use conduct_io::tasks::lock;
use conduct_model::previews::is_preview;
use conduct_model::runtime::Holes;
use conduct_model::{Digest, ProjectName, Volume, VolumeAccess, VolumeCopy, VolumeEpoch, VolumeId};
use nix::mount::{MntFlags, umount2};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, FsType, statfs};
use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};
use nix::unistd::{geteuid, syncfs};
use serde::{Deserialize, Serialize};

use crate::balloon::{self, Balloon};
use crate::block::{self, BlockDevice};
use crate::command::{require_binaries, run};
use crate::disk::{available_on, ignore_missing, mebibytes, remove_tree, require_preview_space};
use crate::error::VolumeError;
use crate::fsck::check_file_system;
use crate::handle::Handle;

/// Permissions of the directories above the volume data, which only the daemon may access.
const DIR_MODE: u32 = 0o700;
const INCOMPLETE: &str = "incomplete";

/// Inode density of a growing volume. It is twice the default, for trees of small files.
pub(crate) const BYTES_PER_INODE: u64 = 8192;

/// The features are listed, because a replica's node may have an older kernel than mkfs assumes.
pub(crate) const MKFS_OPTIONS: &str = "-q -m 0 -I 256 -E nodiscard,lazy_itable_init=1,lazy_journal_init=1 -O \
    none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
    large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub struct CopyDir(PathBuf);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    /// Identifies which copy of a cluster-managed volume this directory holds. `None` for a volume
    /// that exists independently on each node.
    pub(crate) copy: Option<VolumeCopy>,
    /// The size limit. Without one, a dedicated file system grows automatically.
    pub size_bytes: Option<u64>,
    /// Size of the dedicated file system, or `None` for a plain directory.
    pub(crate) capacity_bytes: Option<u64>,
    /// The parts of the image that are not allocated.
    #[serde(default)]
    pub(crate) holes: Holes,
}

impl CopyRecord {
    /// Describes a copy that has a dedicated file system only if that is needed to enforce a limit.
    pub(crate) fn new(copy: Option<VolumeCopy>, size_bytes: Option<u64>) -> CopyRecord {
        let capacity_bytes = if size_bytes.is_some() && check_volume_size_support().is_ok() {
            size_bytes
        } else {
            None
        };
        CopyRecord { copy, size_bytes, capacity_bytes, holes: Holes::NONE }
    }
}

impl CopyDir {
    pub(crate) fn of(root: &Path, copy: &VolumeCopy) -> CopyDir {
        CopyDir(volume_dir(root, &copy.volume).join(copy.epoch.to_string()))
    }

    pub(crate) fn per_node(root: &Path, volume: &VolumeId) -> CopyDir {
        CopyDir(volume_dir(root, volume).join("per-node"))
    }

    /// Returns the copy with the given [data directory](Self::data), if it has a dedicated file system.
    pub(crate) fn with_data(data: &Path) -> Option<CopyDir> {
        let dir = CopyDir(data.parent()?.parent()?.to_owned());
        (data == dir.mount_point().join("data") && dir.has_file_system()).then_some(dir)
    }

    /// Lists the directories of all volume copies under `root`, including partially created ones.
    pub(crate) fn all(root: &Path) -> io::Result<Vec<CopyDir>> {
        let mut level: Vec<PathBuf> =
            root.try_exists()?.then(|| root.to_owned()).into_iter().collect();
        for _ in ["system", "name", "epoch"] {
            for dir in std::mem::take(&mut level) {
                // Empty directories can be removed at any time.
                let Some(entries) = if_found(fs::read_dir(dir))? else { continue };
                for entry in entries {
                    level.extend(Some(entry?.path()).filter(|path| path.is_dir()));
                }
            }
        }
        Ok(level.into_iter().map(CopyDir).collect())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn exists(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    pub(crate) fn incomplete(&self) -> CopyDir {
        CopyDir(self.0.with_extension(INCOMPLETE))
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.0.extension().is_some_and(|extension| extension == INCOMPLETE)
    }

    /// Renames the directory of a partially created volume copy, so that it cannot conflict with a
    /// new attempt.
    pub(crate) fn set_aside(&self, number: u128) -> io::Result<CopyDir> {
        let aside = CopyDir(self.0.with_file_name(format!("{number:x}"))).incomplete();
        fs::rename(&self.0, &aside.0).map(|()| aside)
    }

    pub fn record(&self) -> io::Result<CopyRecord> {
        Ok(serde_json::from_slice(&fs::read(self.0.join("copy.json"))?)?)
    }

    pub fn lock_file(&self) -> PathBuf {
        self.0.join("lock")
    }

    /// Returns the file that instances of other projects lock. It is separate, so that they cannot
    /// lock out the volume's own project.
    pub fn external_lock_file(&self) -> io::Result<PathBuf> {
        let path = self.0.join("guests");
        // An eviction needs the file even if the disk is full or read-only.
        if !path.try_exists()? {
            File::create(&path)?;
        }
        Ok(path)
    }

    /// Takes an exclusive lock on this node's copy of the volume, which keeps instances from using
    /// it.
    pub(crate) fn lock(&self, timeout: Duration) -> io::Result<CopyLock> {
        let lock = CopyLock::acquire(&self.lock_file(), false, timeout)?;
        lock.ok_or_else(|| io::Error::other("an instance still uses the volume"))
    }

    pub(crate) fn image(&self) -> PathBuf {
        self.0.join("disk.ext4")
    }

    pub(crate) fn drbd_metadata(&self) -> PathBuf {
        self.0.join("mirror.drbd")
    }

    pub(crate) fn verification_marker(&self) -> PathBuf {
        self.0.join("compared")
    }

    pub(crate) fn source_marker(&self) -> PathBuf {
        self.0.join("source")
    }

    pub(crate) fn failure_marker(&self) -> PathBuf {
        self.0.join("failed")
    }

    pub(crate) fn incoming_file(&self) -> PathBuf {
        self.0.join("incoming")
    }

    pub(crate) fn is_replicated(&self) -> bool {
        self.drbd_metadata().exists()
    }

    fn snapshot_mount_point(&self) -> PathBuf {
        self.0.join("snapshot")
    }

    pub(crate) fn snapshot_store(&self) -> PathBuf {
        self.0.join("snapshot.cow")
    }

    pub(crate) fn mount_point(&self) -> PathBuf {
        self.0.join("mount")
    }

    pub fn has_file_system(&self) -> bool {
        self.image().exists()
    }

    /// Returns the volume's data directory, which is mounted into instances. If the volume has a
    /// dedicated file system, mounts that first.
    pub fn data(&self) -> io::Result<PathBuf> {
        if !self.image().try_exists()? {
            return Ok(self.0.join("data"));
        }

        if !self.is_mounted()? {
            let _lock = block::lock_devices(&self.image())?;
            if self.drbd_metadata().try_exists()? {
                return Err(io::Error::other("the copy on this node is not the primary"));
            } else if !self.is_mounted()? {
                self.mount(self.open_disk()?.path())?;
            }
        }
        data_in(&self.mount_point())
    }

    pub(crate) fn open_disk(&self) -> io::Result<BlockDevice> {
        BlockDevice::open(&self.image())
    }

    /// Extends the disk image and its block devices, but not the file system. Fills all holes of the
    /// image except those in `kept`.
    pub(crate) fn grow_disk(&self, bytes: u64, kept: &Holes) -> io::Result<()> {
        let image = File::options().write(true).open(self.image())?;
        self.reserve_image(&image, bytes, self.record()?.holes.intersection(kept))?;
        image.sync_all()?;
        block::refresh_size(&self.image())
    }

    pub(crate) fn mount(&self, device: &Path) -> io::Result<()> {
        check_file_system(device)?;

        // The inode tables are already zeroed, and on a bare loop device, zeroing them again punches
        // holes into the image. But with `noinit_itable`, each growth waits until the new ones are written.
        let has_origin = BlockDevice::find_origin(&self.image())?.is_some();
        let tables = if has_origin { "init_itable=1000" } else { "noinit_itable" };
        // Each write to a replicated volume is durable when it completes.
        let barriers = if self.is_replicated() { "nobarrier" } else { "barrier" };
        mount(device, &self.mount_point(), &format!("{tables},{barriers}"))?;
        self.confirm_holes(device).or_else(|error| detach(&self.mount_point()).and(Err(error)))
    }

    /// Fills the holes that are not in the balloon, which another node or `e2fsck` may have changed.
    fn confirm_holes(&self, device: &Path) -> io::Result<()> {
        let holes = match Balloon::find(&self.mount_point(), device)? {
            Some(balloon) => balloon.confirm(&self.record()?.holes)?,
            None => Holes::NONE,
        };
        self.reserve_image(&File::options().write(true).open(self.image())?, 0, holes)
    }

    /// Frees the disk space of `holes`, which must be in the balloon, but at most `bytes_max` more.
    pub(crate) fn shrink_disk(&self, holes: &Holes, bytes_max: u64) -> io::Result<()> {
        let image = File::options().read(true).write(true).open(self.image())?;
        let existing = self.record()?.holes;
        let mut added = Vec::new();
        let mut bytes = 0;
        for slice in holes.slices().filter(|slice| !existing.contains(slice)) {
            // A slice that is partly a hole already must be part of the new record.
            if bytes < bytes_max || !existing.gaps(slice.clone()).contains(&slice) {
                balloon::require_zeros(&image, &slice)?;
                bytes += slice.end - slice.start;
                added.push(slice);
            }
        }

        // A hole that is not recorded would never be filled again.
        let all = Holes::within(existing.slices().chain(added.clone()), holes.device_bytes());
        self.update_record(|record| record.holes = all)?;
        added.into_iter().try_for_each(|slice| balloon::punch(&image, slice))
    }

    /// Returns the disk space that the image takes, or 0 if there is none.
    pub(crate) fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(if_found(self.image().metadata())?.as_ref().map_or(0, allocated_bytes))
    }

    /// Measures the mounted file system, without its balloon.
    pub(crate) fn stats(&self) -> io::Result<FileSystemStats> {
        // Only a mounted file system has this directory.
        let data = Handle::open(&self.mount_point().join("data"))?;
        let mut stats = FileSystemStats::of(&data.path())?;
        stats.used_bytes = stats.used_bytes.saturating_sub(balloon::bytes(&self.mount_point())?);
        Ok(stats)
    }

    pub(crate) fn has_snapshot(&self) -> io::Result<bool> {
        block::has_snapshot(&self.image())
    }

    /// Mounts a snapshot of the image, which replays its journal, and returns its data directory.
    pub(crate) fn mount_snapshot(&self, device: &Path) -> io::Result<PathBuf> {
        self.unmount_snapshot()?;
        // Writable, because a backup sets the ctime of the files that restic must reread.
        mount(device, &self.snapshot_mount_point(), "rw,noatime,noexec")?;
        data_in(&self.snapshot_mount_point())
    }

    pub(crate) fn unmount_snapshot(&self) -> io::Result<()> {
        remove_mount_point(&self.snapshot_mount_point())
    }

    /// Removes what a killed daemon has left behind, such as a snapshot.
    pub(crate) fn recover(&self) -> io::Result<()> {
        ignore_missing(fs::remove_file(self.incoming_file()))?;
        if self.has_file_system() {
            block::recover(&self.image())?;
            self.unmount_snapshot()?;
        }

        let store = self.snapshot_store();
        if store.try_exists()? {
            block::loop_devices(&store)?
                .iter()
                .try_for_each(|device| block::detach_when_unused(device))?;
            fs::remove_file(store)?;
        }
        Ok(())
    }

    pub(crate) fn is_mounted(&self) -> io::Result<bool> {
        is_mount_point(&self.mount_point())
    }

    pub(crate) fn sync_file_system(&self) -> io::Result<()> {
        Ok(syncfs(File::open(self.mount_point())?)?)
    }

    pub(crate) fn unmount(&self) -> io::Result<()> {
        self.unmount_snapshot()?;
        detach(&self.mount_point())
    }

    pub(crate) fn unmount_everywhere(&self) -> io::Result<()> {
        remove_mount_point(&self.mount_point())
    }

    pub(crate) fn while_unmounted(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _lock = block::lock_devices(&self.image())?;
        self.unmount_everywhere().and_then(|()| work())
    }

    /// Creates a staging directory for a new volume copy, and returns the empty data directory
    /// inside it.
    pub(crate) fn create_incomplete(&self, record: &CopyRecord) -> io::Result<PathBuf> {
        let new = self.create_unformatted(record)?;
        if let Some(bytes) = record.capacity_bytes {
            // The defaults for a small file system would be slow once it has grown.
            let journal_mib = ((bytes >> 20) / 16).clamp(32, 128);
            let layout = match record.size_bytes {
                None => format!("-b 4096 -i {BYTES_PER_INODE} -J size={journal_mib}"),
                Some(_) => String::new(),
            };
            run("mkfs.ext4", &format!("{MKFS_OPTIONS} {layout}"), &[&new.image()])?;
        }
        let data = new.data()?;
        create_data_dir(&data)?;
        Ok(data)
    }

    /// Creates a staging directory for a new volume copy. If the volume uses a disk image, the
    /// image is zeroed and not formatted.
    pub(crate) fn create_unformatted(&self, record: &CopyRecord) -> io::Result<CopyDir> {
        let new = self.incomplete();
        new.remove()?;
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(&new.0)?;
        fs::write(new.0.join("copy.json"), serde_json::to_vec(record)?)?;
        fs::write(new.lock_file(), "")?;
        new.external_lock_file()?;
        if let Some(bytes) = record.capacity_bytes {
            let image =
                File::options().write(true).create_new(true).mode(0o600).open(new.image())?;
            new.reserve_image(&image, bytes, record.holes)?;
        }
        Ok(new)
    }

    pub(crate) fn is_of_preview(&self) -> io::Result<bool> {
        Ok(self.record()?.copy.is_some_and(|copy| is_preview(copy.volume.project.as_str())))
    }

    /// Extends `image` to at least `bytes`, and allocates everything but `holes`.
    fn reserve_image(&self, image: &File, bytes: u64, holes: Holes) -> io::Result<()> {
        let length = image.metadata()?.len();
        let recorded = self.record()?.holes;
        let filled = Vec::from_iter(recorded.slices().filter(|slice| !holes.contains(slice)));
        let added = holes.gaps(length..bytes);
        let missing = filled.iter().chain(&added).map(|range| range.end - range.start).sum();
        if missing == 0 && bytes <= length {
            return self.update_record(|record| record.holes = holes);
        }

        let _guard = lock(&ALLOCATION);
        if self.is_of_preview()? {
            require_preview_space(&self.0, missing)?;
        }
        require_space(image, missing)?;
        if !filled.is_empty() {
            filled.into_iter().try_for_each(|range| allocate(image, range))?;
            image.sync_all()?;
        }
        // The replica must learn of the new size only together with the holes that remain.
        self.update_record(|record| record.holes = holes)?;
        added.into_iter().try_for_each(|range| allocate(image, range))?;
        image.set_len(bytes.max(length))
    }

    pub(crate) fn capacity_bytes(&self) -> io::Result<u64> {
        Ok(self.record()?.capacity_bytes.unwrap_or(0))
    }

    pub(crate) fn grow_file_system(&self, device: &Path, bytes: u64) -> io::Result<()> {
        // Before version 1.47.1, it can read the superblock of a busy file system in mid-update.
        let resize = || run("resize2fs", "", &[device, format!("{}K", bytes >> 10).as_ref()]);
        resize().or_else(|_| resize())?;
        if let Some(balloon) = Balloon::find(&self.mount_point(), device)? {
            balloon.deflate(&self.record()?.holes)?;
            self.confirm_holes(device)?;
        }
        self.update_record(|record| record.capacity_bytes = Some(bytes))
    }

    pub(crate) fn update_record(&self, change: impl FnOnce(&mut CopyRecord)) -> io::Result<()> {
        static LOCK: Mutex<()> = Mutex::new(());

        let _guard = lock(&LOCK);
        let before = self.record()?;
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }

        let new = self.0.join("copy.new");
        fs::write(&new, serde_json::to_vec(&record)?)?;
        sync(&new)?;
        fs::rename(new, self.0.join("copy.json"))?;
        sync(&self.0)
    }

    /// Finishes creating a volume copy by syncing its staging directory to disk and renaming it
    /// into place. With `is_empty`, skips the expensive `syncfs`.
    pub(crate) fn complete(&self, is_empty: bool) -> io::Result<()> {
        let data = File::open(self.incomplete().data()?)?;
        if is_empty { data.sync_all() } else { Ok(syncfs(&data)?) }?;
        self.publish()
    }

    /// Fsyncs a volume copy's staging directory and its top-level entries, then renames the
    /// directory into place. Does not sync the files in the volume.
    pub(crate) fn publish(&self) -> io::Result<()> {
        let new = self.incomplete();
        for entry in fs::read_dir(&new.0)? {
            // The record is replaced whenever the volume grows.
            ignore_missing(sync(&entry?.path()))?;
        }
        sync(&new.0)?;
        fs::rename(&new.0, &self.0)?;
        // Sync all ancestors up to the state directory, since any of them may be new.
        self.0.ancestors().skip(1).take(4).try_for_each(sync)
    }

    /// Deletes this node's copy of a volume, including any staging directory. The caller must hold
    /// the volume's lock.
    pub(crate) fn delete(&self) -> io::Result<()> {
        let old = self.incomplete();
        old.remove()?;
        if self.exists()? {
            // Rename first, so that a partially deleted copy does not look complete after a crash.
            fs::rename(&self.0, &old.0)?;
            self.0.parent().map_or(Ok(()), sync)?;
            old.remove()?;
        }
        Ok(())
    }

    /// Unmounts and removes the staging directory of a partially created volume copy. Panics if
    /// called on a finished copy.
    pub(crate) fn remove(&self) -> io::Result<()> {
        assert!(self.is_incomplete(), "complete copies are deleted with `delete`");
        self.unmount()?;
        remove_tree(&self.0)
    }
}

/// Returns whether `root` is readable and holds a copy of a replicated volume.
pub fn has_replicated_copies(root: &Path) -> bool {
    CopyDir::all(root).is_ok_and(|all| all.iter().any(CopyDir::is_replicated))
}

pub(crate) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let Some(found) = if_found(path.metadata())? else { return Ok(false) };
    Ok(found.dev() != path.parent().unwrap_or(path).metadata()?.dev())
}

pub(crate) fn detach(path: &Path) -> io::Result<()> {
    if is_mount_point(path)? {
        with_context("unmount a volume", umount2(path, MntFlags::MNT_DETACH))?;
    }
    Ok(())
}

/// Unmounts a file system and removes its mount point. The removal also detaches it from all other
/// mount namespaces.
fn remove_mount_point(path: &Path) -> io::Result<()> {
    detach(path)?;
    ignore_missing(fs::remove_dir(path))
}

pub(crate) fn mount(device: &Path, target: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let options = format!("--no-canonicalize -t ext4 -o {options},nosuid,nodev");
    run("mount", &options, &[device, target]).map(drop)
}

pub(crate) fn create_data_dir(data: &Path) -> io::Result<()> {
    fs::create_dir(data)?;
    fs::set_permissions(data, Permissions::from_mode(0o755))
}

fn data_in(mount_point: &Path) -> io::Result<PathBuf> {
    // A replicated file system may have been written by the peer node, so it is untrusted.
    let data = mount_point.join("data");
    if data.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
        Err(io::Error::other("its data directory has been replaced by a symlink or a file"))
    } else {
        Ok(data)
    }
}

fn volume_dir(root: &Path, volume: &VolumeId) -> PathBuf {
    root.join(file_name(volume.project.as_str())).join(file_name(volume.name.as_str()))
}

/// Removes the directories of the projects that `is_unused` accepts and that have no volume copy.
pub fn remove_empty_projects(
    root: &Path,
    is_unused: impl Fn(&ProjectName) -> bool,
) -> io::Result<()> {
    if !root.try_exists()? {
        return Ok(());
    }
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        // No other character of a project's name is encoded.
        let name = entry.file_name().to_string_lossy().replace(&file_name("~"), "~");
        if entry.file_type()?.is_dir()
            && name.parse::<ProjectName>().is_ok_and(|project| is_unused(&project))
        {
            remove_empty_project(root, &name)?;
        }
    }
    Ok(())
}

/// Removes a project's directory unless it has a volume copy. Returns whether it is gone.
pub(crate) fn remove_empty_project(root: &Path, project: &str) -> io::Result<bool> {
    let dir = root.join(file_name(project));
    if !dir.try_exists()? {
        return Ok(true);
    }
    let emptied = fs::read_dir(&dir)?.try_for_each(|volume| fs::remove_dir(volume?.path()));
    match emptied.and_then(|()| fs::remove_dir(&dir)) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
        result => result.map(|()| true),
    }
}

/// Percent-encodes `name` so that it is safe to use as a single path component.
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

/// Keeps concurrent allocations from counting the same free space.
static ALLOCATION: Mutex<()> = Mutex::new(());

/// Extends a file to `bytes` and preallocates its disk space. Fails if that would leave the node
/// with too little free space.
pub(crate) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let _guard = lock(&ALLOCATION);
    let current_bytes = file.metadata()?.len();
    if bytes <= current_bytes {
        return Ok(());
    }
    require_space(file, bytes - current_bytes)?;
    allocate(file, current_bytes..bytes)
}

fn require_space(file: &File, more_bytes: u64) -> io::Result<()> {
    let available = available_on(fstatvfs(file)?);
    if more_bytes <= available {
        return Ok(());
    }
    let allocated = allocated_bytes(&file.metadata()?);
    Err(io::Error::other(format!(
        "it needs {}, but the node's disk has only {} free",
        mebibytes(allocated.saturating_add(more_bytes)),
        mebibytes(allocated + available)
    )))
}

fn allocate(file: &File, range: Range<u64>) -> io::Result<()> {
    let offset = range.start.try_into().map_err(io::Error::other)?;
    let length = (range.end - range.start).try_into().map_err(io::Error::other)?;
    with_context("reserve its disk space", nix::fcntl::posix_fallocate(file, offset, length))
}

fn allocated_bytes(file: &fs::Metadata) -> u64 {
    (file.blocks() * 512).min(file.len())
}

/// Usage statistics of a file system, as reported by `df`.
pub(crate) struct FileSystemStats {
    pub(crate) used_bytes: u64,
    pub(crate) free_bytes: u64,
    /// Total number of inodes, or 0 if the file system has no limit. Small files exhaust inodes
    /// long before disk space.
    pub(crate) inodes: u64,
    pub(crate) free_inodes: u64,
}

impl FileSystemStats {
    pub(crate) fn of(path: &Path) -> io::Result<FileSystemStats> {
        Ok(statvfs(path)?.into())
    }
}

impl From<Statvfs> for FileSystemStats {
    fn from(stats: Statvfs) -> FileSystemStats {
        FileSystemStats {
            used_bytes: stats.blocks().saturating_sub(stats.blocks_free()) * stats.fragment_size(),
            free_bytes: stats.blocks_available() * stats.fragment_size(),
            inodes: stats.files(),
            free_inodes: stats.files_free(),
        }
    }
}

/// File lock on a volume copy, released on drop.
pub struct CopyLock(File);

impl CopyLock {
    /// Acquires a shared or exclusive lock on `file`. Returns `None` if it is still unavailable
    /// after `timeout`.
    pub fn acquire(
        file: &Path,
        is_shared: bool,
        timeout: Duration,
    ) -> io::Result<Option<CopyLock>> {
        let open = File::open(file)?;
        let started_at = Instant::now();
        loop {
            match if is_shared { open.try_lock_shared() } else { open.try_lock() } {
                // The last holder may have deleted the copy.
                Ok(()) => return file.metadata().map(|_| Some(CopyLock(open))),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(TryLockError::WouldBlock) if started_at.elapsed() >= timeout => {
                    return Ok(None);
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
            }
        }
    }
}

impl Drop for CopyLock {
    fn drop(&mut self) {
        // Unlock explicitly, because a child between fork and exec shares the descriptor. On
        // failure, the lock is released at its exec.
        let _ = self.0.unlock();
    }
}

pub(crate) fn random_number() -> u128 {
    let random = || u128::from(RandomState::new().hash_one(()));
    random() << 64 | random()
}

/// Checks that this node can enforce volume size limits by giving each volume a dedicated file
/// system. The error describes the missing prerequisite.
pub fn check_volume_size_support() -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("the daemon does not run as root".to_owned());
    }
    let control = File::options().write(true).open("/dev/loop-control");
    control.map_err(|error| format!("/dev/loop-control cannot be opened: {error}"))?;
    require_binaries(&[
        ("mkfs.ext4", "e2fsprogs"),
        ("resize2fs", "e2fsprogs"),
        ("e2fsck", "e2fsprogs"),
        ("filefrag", "e2fsprogs"),
        ("mount", "mount"),
        ("losetup", "mount"),
    ])
}

/// Checks that volumes under `root` can grow automatically and have copy-on-write snapshots. The
/// error describes the missing prerequisite.
pub fn check_copy_on_write_support(root: &Path) -> Result<(), String> {
    const XFS_SUPER_MAGIC: FsType = FsType(0x5846_5342);

    check_volume_size_support()?;
    block::check_device_mapper()?;
    // On Btrfs and ZFS, a write to preallocated space can still fail when the disk is full.
    match root.ancestors().find_map(|path| statfs(path).ok()).map(|disk| disk.filesystem_type()) {
        Some(EXT4_SUPER_MAGIC | XFS_SUPER_MAGIC) => Ok(()),
        _ => Err(format!("{} is not on ext4 or XFS", root.display())),
    }
}

/// Node-local lock that prevents a second writer to a volume, regardless of the cluster state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeLock {
    pub volume: VolumeId,
    pub file: PathBuf,
    pub is_shared: bool,
    /// The host path, if this lock is for a bind mount. All bind mounts on a node keep their lock
    /// files in one directory, which is scanned to find other writers to overlapping paths.
    #[serde(default)]
    pub host_path: Option<PathBuf>,
}

impl VolumeLock {
    pub fn acquire(&self) -> Result<CopyLock, VolumeError> {
        let in_use = "another instance uses it, or it is being moved or removed; only instances \
                      with shared = true can use a volume together";
        CopyLock::acquire(&self.file, self.is_shared, LOCK_TIMEOUT)
            .and_then(|lock| lock.ok_or_else(|| io::Error::other(in_use)))
            .and_then(|lock| self.check_other_writers().map(|()| lock))
            .map_err(|error| VolumeError::unusable(&self.volume, error))
    }

    /// Creates a node-local lock for a writable bind mount. The scheduler cannot prevent concurrent
    /// writers on its own: it only knows the mount by the ID `volume`, and the same directory may
    /// also be mounted by another project or through a symlink.
    pub fn for_bind_mount(state: &Path, volume: VolumeId, path: &Path) -> io::Result<VolumeLock> {
        let path = if_found(path.canonicalize())?.unwrap_or_else(|| path.to_owned());
        let directory = state.join("bind-locks");
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(&directory)?;

        let owner = serde_json::to_vec(&(&volume, &path))?;
        let file = directory.join(Digest::of(&owner).to_string());
        // Another shim may be reading the file, so it is never truncated.
        File::options().write(true).create(true).truncate(false).open(&file)?.write_all(&owner)?;
        Ok(VolumeLock { volume, file, is_shared: true, host_path: Some(path) })
    }

    /// Returns the directory of the locked copy, or `None` for a bind mount.
    pub(crate) fn copy_dir(&self) -> Option<CopyDir> {
        if self.host_path.is_some() {
            return None;
        }
        self.file.parent().map(|dir| CopyDir(dir.to_owned()))
    }

    fn check_other_writers(&self) -> io::Result<()> {
        let (Some(path), Some(directory)) = (&self.host_path, self.file.parent()) else {
            return Ok(());
        };

        for entry in fs::read_dir(directory)? {
            let file = entry?.path();
            // A partially written file can be skipped: its owner has not locked it yet.
            let Ok((other, other_path)) =
                serde_json::from_slice::<(VolumeId, PathBuf)>(&fs::read(&file)?)
            else {
                continue;
            };
            let overlaps = if other.project == self.volume.project {
                // The project itself declares who may write to nested paths.
                other != self.volume && other_path == *path
            } else {
                other_path.starts_with(path) || path.starts_with(&other_path)
            };
            if overlaps && CopyLock::acquire(&file, false, LOCK_TIMEOUT)?.is_none() {
                return Err(io::Error::other(format!(
                    "project {} already writes to {}; stop it, or set x-conduct: {{shared: true}} on this mount",
                    other.project,
                    other_path.display()
                )));
            }
        }
        Ok(())
    }
}

/// How long to wait for the processes of a killed instance to exit and release their volume lock.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Serializes the creation of per-node volumes, since a project's instances can start concurrently.
static CREATE_LOCK: Mutex<()> = Mutex::new(());

/// Finds the directory under `root` that holds a volume for a starting instance. A per-node volume
/// is created on first use.
pub fn find_copy(
    root: &Path,
    id: &VolumeId,
    volume: &Volume,
    epoch: Option<VolumeEpoch>,
) -> Result<CopyDir, VolumeError> {
    if volume.access == VolumeAccess::PerNode {
        let dir = CopyDir::per_node(root, id);
        let _guard = lock(&CREATE_LOCK);
        if !dir.exists().map_err(|error| VolumeError::unusable(id, error))? {
            let record = CopyRecord::new(None, volume.size_bytes);
            let created = dir.create_incomplete(&record).and_then(|_| dir.complete(true));
            created.map_err(|error| VolumeError::unusable(id, error))?;
        }
        return Ok(dir);
    }

    let epoch = epoch
        .ok_or_else(|| VolumeError::unusable(id, "the cluster has not placed it on this node"))?;
    let copy = VolumeCopy { volume: id.clone(), epoch };
    let dir = CopyDir::of(root, &copy);
    if dir.exists().map_err(|error| VolumeError::unusable(id, error))? {
        Ok(dir)
    } else {
        Err(VolumeError::Missing(copy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_names_give_different_directory_names() {
        assert_eq!(file_name("shop-1.2_x"), "shop-1.2_x");
        assert_eq!(file_name("../etc"), "%2e.%2fetc");
        assert_eq!(file_name(".."), "%2e.");
        assert_ne!(file_name("@a"), file_name("\u{40a}"));
        assert_ne!(file_name("%2e"), file_name("."));
    }
}
