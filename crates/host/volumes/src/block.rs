//! Block devices on top of a volume's disk image:
//!
//! ```text
//! image ─ loop device ─┬─ device-mapper origin ─ [DRBD] ─ ext4
//!                      └─ device-mapper snapshot ─ ext4
//! ```
//!
//! Every device is marked for deferred removal as soon as it is open. The kernel then removes the
//! whole stack after its last user is gone, even if the daemon has crashed. Without device-mapper,
//! the loop device is used directly.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_helper::isolation::with_context;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::command::{find_system_binary, require_binaries, run};

const SECTOR_BYTES: u64 = 512;
/// How much data a snapshot copies when a block is first overwritten: 32 KiB.
const CHUNK_SECTORS: u64 = 64;

/// Devices are opened by their kernel names, so nothing has to wait for udev.
const DMSETUP_OPTIONS: &str = "--noudevsync --nolockfs";

/// An open block device. It exists at least until this is dropped.
pub(crate) struct BlockDevice {
    path: PathBuf,
    file: File,
}

impl BlockDevice {
    /// Opens the device that holds the file system of `image`, and creates it if necessary. An image
    /// never gets two such devices, which would corrupt it.
    pub(crate) fn open(image: &Path) -> io::Result<BlockDevice> {
        let disk = open_loop_device(image)?;
        if check_device_mapper().is_err() {
            return Ok(disk);
        }

        let name = origin_name(image)?;
        let existing = find_mapping(&name)?;
        if existing.is_none() {
            dmsetup(
                &format!("create {name} --table"),
                &[origin_table(image, &disk.path)?.as_ref()],
            )?;
        }
        open_mapping(&name)
    }

    /// Opens the device-mapper origin of `image`, if it has one.
    pub(crate) fn find_origin(image: &Path) -> io::Result<Option<BlockDevice>> {
        find_mapping(&origin_name(image)?)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn number(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.rdev())
    }

    /// Whether another block device, such as DRBD's, is stacked on this one.
    pub(crate) fn has_holder(&self) -> io::Result<bool> {
        Ok(fs::read_dir(self.attribute("holders"))?.next().is_some())
    }

    /// Prepares a snapshot of this origin, which [`activate_snapshots`] then takes. Overwritten blocks
    /// are saved in the file `store`.
    pub(crate) fn prepare_snapshot(&self, store: &Path) -> io::Result<BlockDevice> {
        let name = format!("{}-snapshot-{}", self.name()?, store.metadata()?.ino());
        let store = open_loop_device(store)?;
        let table = format!(
            "0 {} snapshot {} {} N {CHUNK_SECTORS}",
            self.read_attribute("size")?,
            self.lower_device()?.display(),
            store.path.display()
        );

        dmsetup(&format!("create {name} --notable"), &[])?;
        dmsetup(&format!("load {name} --table"), &[table.as_ref()])
            .and_then(|_| open_mapping(&name))
            .or_else(|error| remove_when_unused(&name).and(Err(error)))
    }

    /// Whether this snapshot is still readable. If its store overflows or fails, the kernel gives up
    /// the snapshot and leaves the origin unaffected.
    pub(crate) fn is_valid_snapshot(&self) -> io::Result<bool> {
        // A valid snapshot reports `USED/TOTAL` sectors.
        Ok(dmsetup(&format!("status --noflush {}", self.name()?), &[])?.contains('/'))
    }

    fn name(&self) -> io::Result<String> {
        self.read_attribute("dm/name")
    }

    fn lower_device(&self) -> io::Result<PathBuf> {
        let entry = fs::read_dir(self.attribute("slaves"))?.next().ok_or(ErrorKind::NotFound)??;
        Ok(Path::new("/dev").join(entry.file_name()))
    }

    fn attribute(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(self.path.file_name().unwrap_or_default()).join(name)
    }

    fn read_attribute(&self, name: &str) -> io::Result<String> {
        Ok(fs::read_to_string(self.attribute(name))?.trim().to_owned())
    }
}

/// Takes all prepared snapshots at one instant. Returns how long the origins' I/O was suspended.
pub(crate) fn activate_snapshots(
    origins: &[BlockDevice],
    snapshots: &[BlockDevice],
) -> io::Result<Duration> {
    let names = |devices: &[BlockDevice]| {
        devices.iter().map(BlockDevice::name).collect::<io::Result<Vec<_>>>()
    };
    let origins = names(origins)?.join(" ");
    let snapshots = names(snapshots)?.join(" ");
    let binary = find_system_binary("dmsetup").ok_or(ErrorKind::NotFound)?;

    // A separate process resumes the origins even if the daemon is killed in between.
    let dmsetup = format!("\"$0\" {DMSETUP_OPTIONS}");
    let script = format!(
        "trap '' HUP INT TERM
        {dmsetup} suspend {origins} && {dmsetup} resume {snapshots}
        status=$?
        {dmsetup} resume {origins} && exit $status"
    );
    let started_at = Instant::now();
    run("sh", "-c", &[script.as_ref(), &binary])
        .or_else(|error| resume(&origins).and(Err(error)))?;
    Ok(started_at.elapsed())
}

/// Keeps the devices of `image` from being mounted, resized or snapshotted until the result is dropped.
pub(crate) fn lock_devices(image: &Path) -> io::Result<Flock<File>> {
    Flock::lock(File::open(image)?, FlockArg::LockExclusive).map_err(|(_, error)| error.into())
}

/// Sets whether a write to `image` completes only once it is on stable storage, like `chattr +S`.
pub(crate) fn set_synchronous(image: &Path, is_synchronous: bool) -> io::Result<()> {
    let file = File::open(image)?;
    let mut flags = with_context("read the image's attributes", ioctl_getflags(&file))?;
    flags.set(IFlags::SYNC, is_synchronous);
    with_context("set the image's sync attribute", ioctl_setflags(&file, flags))?;
    file.sync_all()
}

/// Extends the devices of `image` to its current length.
pub(crate) fn refresh_size(image: &Path) -> io::Result<()> {
    let Some(origin) = BlockDevice::find_origin(image)? else {
        return loop_devices(image)?.iter().try_for_each(|device| refresh_loop_size(device));
    };

    let _lock = lock_devices(image)?;
    let disk = origin.lower_device()?;
    let name = origin.name()?;
    refresh_loop_size(&disk)?;
    dmsetup(&format!("load {name} --table"), &[origin_table(image, &disk)?.as_ref()])?;
    resume(&name)
}

fn refresh_loop_size(device: &Path) -> io::Result<()> {
    run("losetup", "--set-capacity", &[device]).map(drop)
}

pub(crate) fn has_snapshot(image: &Path) -> io::Result<bool> {
    let prefix = format!("{}-snapshot-", origin_name(image)?);
    Ok(mappings()?.iter().any(|(name, _)| name.starts_with(&prefix)))
}

/// Finishes what a killed daemon may have left half done on the devices of `image`.
pub(crate) fn recover(image: &Path) -> io::Result<()> {
    let origin = origin_name(image)?;
    for (name, _) in mappings()? {
        if (name == origin || name.starts_with(&format!("{origin}-")))
            && let Some(device) = find_mapping(&name)?
        {
            if device.read_attribute("dm/suspended")? == "1" {
                resume(&name)?;
            }
            remove_when_unused(&name)?;
        }
    }
    Ok(())
}

/// Checks that the kernel can take copy-on-write snapshots. The error describes what is missing.
pub(crate) fn check_device_mapper() -> Result<(), String> {
    static IS_AVAILABLE: AtomicBool = AtomicBool::new(false);

    require_binaries(&[("dmsetup", "dmsetup")])?;
    if IS_AVAILABLE.load(Ordering::Relaxed) {
        return Ok(());
    }

    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    if !mounts.contains(" /dev devtmpfs ") {
        return Err("device-mapper does not work in a container".to_owned());
    }
    // Both steps make the kernel load a module.
    if File::open("/dev/mapper/control").is_err()
        || dmsetup("target-version snapshot", &[]).is_err()
    {
        return Err("the dm-snapshot kernel module is missing".to_owned());
    }
    IS_AVAILABLE.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns the loop devices backed by `file`.
pub(crate) fn loop_devices(file: &Path) -> io::Result<Vec<PathBuf>> {
    let output = run("losetup", "--noheadings --output NAME --associated", &[file])?;
    Ok(output.lines().map(|line| line.trim().into()).collect())
}

pub(crate) fn open_loop_device(file: &Path) -> io::Result<BlockDevice> {
    let path = PathBuf::from(run("losetup", "--find --nooverlap --show", &[file])?.trim());
    let device = BlockDevice { file: File::open(&path)?, path };
    detach_when_unused(&device.path)?;

    // Without direct I/O, data is cached twice, and each commit waits for all of the volume's writeback.
    if ioctl_getflags(File::open(file)?).is_ok_and(|flags| flags.contains(IFlags::SYNC))
        && !syncs_direct_io(&fs::read_to_string("/proc/sys/kernel/osrelease")?)
    {
        run("losetup", "--direct-io=off", &[&device.path])?;
    } else if let Err(error) = run("losetup", "--direct-io=on", &[&device.path]) {
        tracing::debug!(%error, "the disk does not support direct I/O");
    }
    Ok(device)
}

/// Before Linux 6.0, a loop device with direct I/O ignores that its file is [synchronous](set_synchronous).
fn syncs_direct_io(kernel_release: &str) -> bool {
    kernel_release.split('.').next().and_then(|major| major.parse::<u32>().ok()) >= Some(6)
}

pub(crate) fn detach_when_unused(device: &Path) -> io::Result<()> {
    run("losetup", "--detach", &[device]).map(drop)
}

/// The name survives a rename of the image, and the loop device keeps its inode from being reused.
fn origin_name(image: &Path) -> io::Result<String> {
    let file = image.metadata()?;
    Ok(format!("conduct-{}-{}", file.dev(), file.ino()))
}

/// An origin passes no discards down, so the image stays fully allocated.
fn origin_table(image: &Path, disk: &Path) -> io::Result<String> {
    Ok(format!("0 {} snapshot-origin {}", image.metadata()?.len() / SECTOR_BYTES, disk.display()))
}

/// Lists the name and device file of each device-mapper device.
fn mappings() -> io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        if let Ok(name) = fs::read_to_string(entry.path().join("dm/name")) {
            found.push((name.trim().to_owned(), Path::new("/dev").join(entry.file_name())));
        }
    }
    Ok(found)
}

fn find_mapping(name: &str) -> io::Result<Option<BlockDevice>> {
    let Some((_, path)) = mappings()?.into_iter().find(|(other, _)| other == name) else {
        return Ok(None);
    };

    // Until it is open, the device can disappear, and another volume can get its number.
    let device = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => return Ok(None),
        file => BlockDevice { file: file?, path },
    };
    Ok((device.name()? == name).then_some(device))
}

fn open_mapping(name: &str) -> io::Result<BlockDevice> {
    let device = find_mapping(name)?;
    remove_when_unused(name)?;
    device.ok_or_else(|| io::Error::other(format!("the device {name} has no file in /dev")))
}

fn remove_when_unused(name: &str) -> io::Result<()> {
    dmsetup(&format!("remove --deferred {name}"), &[]).map(drop)
}

fn resume(names: &str) -> io::Result<()> {
    dmsetup(&format!("resume {names}"), &[]).map(drop)
}

fn dmsetup(args: &str, table: &[&Path]) -> io::Result<String> {
    run("dmsetup", &format!("{DMSETUP_OPTIONS} {args}"), table)
}
