//! Controls DRBD 8.4, the version in mainline kernels. A [`Resource`] sits between the file system
//! and the disk image of one volume copy. DRBD's metadata is stored in a separate file, so
//! replication can be enabled and disabled without modifying the image. No configuration in `/etc`
//! is used.
//!
//! Every write is on stable storage when it completes, so the device needs no flushes. DRBD 8.4 handles
//! them unsafely: it does not wait for the replica's, and never completes one that overlaps a suspension.
//!
//! This module only provides the individual DRBD operations. `replication.rs` calls them to carry
//! out the cluster's decisions.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conduct_io::errors::if_found;
use conduct_io::tasks::lock;
use conduct_model::runtime::{Device, Disk, Peer};
use conduct_model::{SortedMap, VolumeCopy};
use conduct_network::ReplicaEndpoint;
use nix::fcntl::OFlag;

use crate::block::{BlockDevice, loop_devices, set_synchronous};
use crate::command::{require_binaries, run};
use crate::directory::{check_volume_size_support, reserve, sync};

const STATUS: &str = "/proc/drbd";
/// How long callers that poll share a reading of [`STATUS`].
const STATUS_AGE_MAX: Duration = Duration::from_millis(100);
const SUPPORTED_VERSION: &str = "8.4";
const NAME_PREFIX: &str = "conduct-";

/// Kernel module parameter that sets DRBD's fence-peer helper to `/bin/true`. This keeps writes
/// suspended when the peer is lost. DRBD runs the helper and resumes writes only if the exit status
/// says that the peer was fenced, which status 0 does not.
const HELPER: (&str, &str) = ("/sys/module/drbd/parameters/usermode_helper", "/bin/true");

/// Range of DRBD minor numbers. Starts high to avoid manually configured devices, which usually
/// count from 0.
const MINORS: std::ops::Range<u32> = 1000..5000;

/// DRBD disk options. A resync accelerates until its requests queue for 100 ms. The rates include
/// blocks that are only compared. After a crash of the primary, DRBD compares the most recently
/// written extents of 4 MiB.
const DISK_OPTIONS: &str = "--on-io-error=detach --resync-rate=4M --c-plan-ahead=5 \
                            --c-fill-target=0 --c-delay-target=1 --c-max-rate=800M \
                            --disk-flushes=no --al-extents=919";

/// DRBD fencing policy that makes a volume's primary suspend all writes when it loses its replica.
const FENCING: &str = "--fencing=resource-and-stonith";

const METADATA_OPTIONS: &str = "--peer-max-bio-size 1048576";

/// DRBD network options. A peer is considered lost after 3 s without a response, or when a write to
/// its disk takes 9 s.
///
/// A resync transfers only blocks whose checksums differ, so a new, zeroed replica does not receive
/// blocks that were never written. It requests at most half of `max-buffers` pages per 100 ms.
const NET_OPTIONS: &str = "--protocol=C --ping-int=1 --ping-timeout=20 --timeout=30 --ko-count=3 \
                           --connect-int=1 --socket-check-timeout=2 --max-buffers=40000 \
                           --verify-alg=blake2b-256 --csums-alg=blake2b-256 \
                           --cram-hmac-alg=sha256";

/// Maximum amount of out-of-sync data for a DRBD resync to count as short. Short resyncs take a few
/// seconds and are exempt from the limit on concurrent resyncs.
const SHORT_RESYNC_KIB_MAX: u64 = 256 << 10;

/// Size of the largest disk image whose checksums DRBD compares within seconds.
const SHORT_COMPARISON_BYTES_MAX: u64 = image_bytes(4 << 30);

/// Maximum number of large DRBD resyncs that write to a machine's disks concurrently. Further ones
/// are queued.
const RESYNCS_MAX: usize = 2;

/// Amount of data covered by one bit, and by one 64-bit word, of DRBD's sync bitmap.
const BLOCK_BYTES: u64 = 4096;
const WORD_BYTES: u64 = 64 * BLOCK_BYTES;

/// Loads DRBD, and checks that this node can host replicated volumes. The error describes the missing prerequisite.
pub fn check_replication_support() -> Result<(), String> {
    check_volume_size_support()?;
    require_binaries(&[("drbdsetup", "drbd-utils"), ("drbdmeta", "drbd-utils")])?;

    // Outside a container, PID 2 is kthreadd.
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    if !fs::read("/proc/2/comm").is_ok_and(|name| name == b"kthreadd\n")
        || network("2") != network("self")
    {
        return Err("DRBD does not work in a container".to_owned());
    }

    // When running as a systemd service, the daemon is not allowed to load modules itself.
    if !Path::new(STATUS).exists()
        && run("modprobe", "drbd", &[]).is_err()
        && run("modinfo", "drbd", &[]).is_ok()
    {
        run("systemctl", "start modprobe@drbd.service", &[])
            .map_err(|error| format!("the drbd kernel module cannot be loaded: {error}"))?;
    }

    match loaded_version().map_err(|error| format!("{STATUS}: {error}"))? {
        Some(version) if version.starts_with(SUPPORTED_VERSION) => Ok(()),
        Some(version) => Err(format!(
            "the drbd kernel module is version {version}, but only the kernel's own 8.4 is supported; \
             remove the package that provides it, such as drbd-dkms"
        )),
        None if run("modinfo", "drbd", &[]).is_ok() => {
            Err("the drbd kernel module does not load; check /etc/modprobe.d and dmesg".to_owned())
        }
        None => Err("the drbd kernel module is missing; on Ubuntu, run conduct's installer again"
            .to_owned()),
    }
}

/// Returns the version of the kernel module, if it is loaded.
fn loaded_version() -> io::Result<Option<String>> {
    let status = if_found(fs::read_to_string(STATUS))?.unwrap_or_default();
    Ok(status.split_whitespace().nth(1).map(str::to_owned))
}

fn configure_module() -> io::Result<()> {
    // A kernel update can remove or replace the module under existing volumes.
    check_replication_support().map_err(io::Error::other)?;

    if fs::read_to_string(HELPER.0)?.trim() == HELPER.1 {
        return Ok(());
    }
    let all = run("drbdsetup", "show all", &[])?;
    let mut names = all.lines().filter_map(|line| line.strip_prefix("resource "));
    if names.all(|name| name.trim_start_matches('"').starts_with(NAME_PREFIX)) {
        fs::write(HELPER.0, HELPER.1)
    } else {
        Err(io::Error::other("another application is using DRBD on this machine"))
    }
}

/// Creates or atomically replaces a volume's DRBD metadata, and pads its disk image to the size
/// that DRBD needs. DRBD then considers the copy inconsistent. The image must not be in use.
pub(crate) fn create_metadata(image: &Path, metadata: &Path) -> io::Result<()> {
    let image = File::options().read(true).write(true).open(image)?;
    let bytes = image_bytes(image.metadata()?.len());
    reserve(&image, bytes)?;
    image.sync_all()?;

    let new = metadata.with_extension("new");
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    reserve(&file, metadata_bytes(bytes))?;
    drbdmeta(&new, &format!("create-md {METADATA_OPTIONS}"))?;

    file.sync_all()?;
    fs::rename(new, metadata)?;
    metadata.parent().map_or(Ok(()), sync)
}

/// Returns the disk image size for a file system of `size_bytes`. Adds one block of padding if the
/// size would exactly fill the last word of DRBD's sync bitmap. Because of a bug, DRBD would clear
/// that word on loading the bitmap, and never resync the blocks that it covers.
pub(crate) const fn image_bytes(size_bytes: u64) -> u64 {
    let bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
    if bytes.is_multiple_of(WORD_BYTES) { bytes + BLOCK_BYTES } else { bytes }
}

/// Returns the disk options that depend on the size of the disk image.
///
/// A large resync is throttled while the service uses the disk. A new volume is exempt, because
/// comparing its unused space at that rate would leave it without a replica for minutes.
const fn size_options(image_bytes: u64) -> &'static str {
    if image_bytes <= SHORT_COMPARISON_BYTES_MAX { "--c-min-rate=0" } else { "--c-min-rate=20M" }
}

pub(crate) const fn metadata_bytes(image_bytes: u64) -> u64 {
    (image_bytes / (8 * 4096) + (1 << 20)).next_multiple_of(4096)
}

/// Whether even a full resync of a volume takes only seconds, because it is small and nearly empty.
pub(crate) const fn is_full_resync_short(image_bytes: u64, used_bytes: u64) -> bool {
    image_bytes <= SHORT_COMPARISON_BYTES_MAX && used_bytes >> 10 <= SHORT_RESYNC_KIB_MAX
}

/// The generation identifiers of a volume copy, as printed by DRBD's `get-gi` command.
#[derive(Clone, Copy)]
pub(crate) struct Generation {
    /// DRBD's bitmap UUID. If this replica has continued without its peer, it identifies the last
    /// version of the data that both had. Otherwise it is 0. The lowest bit is set if this replica
    /// was the primary.
    bitmap_uuid: u64,
    is_consistent: bool,
    was_up_to_date: bool,
    is_peer_outdated: bool,
}

impl Generation {
    /// Parses four UUIDs and seven flags. DRBD's `show-gi` command explains them.
    fn parse(text: &str) -> io::Result<Generation> {
        let fields = text.trim().split(':').map(|field| u64::from_str_radix(field, 16).ok());
        let Some(&[_, bitmap_uuid, _, _, consistent, up_to_date, _, _, _, outdated, _]) =
            fields.collect::<Option<Vec<_>>>().as_deref()
        else {
            return Err(io::Error::other(format!("unexpected output of get-gi: {text:?}")));
        };

        Ok(Generation {
            bitmap_uuid,
            is_consistent: consistent == 1,
            was_up_to_date: up_to_date == 1,
            is_peer_outdated: outdated == 1,
        })
    }

    /// Returns the DRBD disk state of this volume replica according to its own metadata, without
    /// consulting its peer.
    pub(crate) const fn disk(&self) -> Disk {
        if !self.is_consistent {
            Disk::Incomplete
        } else if !self.was_up_to_date {
            Disk::Stale
        } else if self.is_peer_outdated || self.bitmap_uuid != 0 {
            Disk::Whole
        } else {
            Disk::Unverified
        }
    }

    /// Whether this secondary replica has newer data than its peer, according to DRBD's generation
    /// UUIDs. This happens if the primary lost its disk, or if this replica was promoted while
    /// disconnected.
    pub(crate) fn has_newer_data(&self) -> bool {
        self.disk() == Disk::Whole && self.bitmap_uuid != 0 && self.bitmap_uuid & 1 == 0
    }
}

/// Caches a copy's [`Generation`] until its metadata changes, so that polling spawns no processes.
/// The device status cannot tell, because an entire resync may happen between two polls.
#[derive(Default)]
pub(crate) struct GenerationCache(Mutex<Option<(Fingerprint, Generation)>>);

/// The first block of a metadata file. It is only compared, never interpreted.
type Fingerprint = [u8; BLOCK_BYTES as usize];

impl GenerationCache {
    /// Asks the kernel if the copy is `attached`. Otherwise, the kernel module is not needed.
    pub(crate) fn get(
        &self,
        metadata: &Path,
        attached: Option<&Resource>,
    ) -> io::Result<Generation> {
        self.get_or_query(metadata, || match attached {
            Some(resource) => run("drbdsetup", &format!("get-gi {}", resource.minor), &[]),
            None => drbdmeta(metadata, "get-gi"),
        })
    }

    fn get_or_query(
        &self,
        metadata: &Path,
        query: impl FnOnce() -> io::Result<String>,
    ) -> io::Result<Generation> {
        let current = read_fingerprint(metadata)?;
        if let Some((fingerprint, generation)) = &*lock(&self.0)
            && *fingerprint == current
        {
            return Ok(*generation);
        }

        let generation = Generation::parse(&query()?)?;
        *lock(&self.0) = Some((current, generation));
        Ok(generation)
    }
}

pub(crate) fn read_fingerprint(metadata: &Path) -> io::Result<Fingerprint> {
    // Updating the access time would block on a hung disk.
    let file = File::options().read(true).custom_flags(OFlag::O_NOATIME.bits()).open(metadata)?;
    let mut block = [0; BLOCK_BYTES as usize];
    file.read_exact_at(&mut block, 0)?;
    Ok(block)
}

/// Detaches the loop devices backed by `files`. The kernel defers their removal until DRBD releases
/// them.
pub(crate) fn detach_loop_devices(files: [&Path; 2]) -> io::Result<()> {
    for device in [loop_devices(files[0])?, loop_devices(files[1])?].concat() {
        run("losetup", "--detach", &[&device])?;
    }
    Ok(())
}

pub(crate) struct Resource {
    name: String,
    endpoint: ReplicaEndpoint,
    minor: u32,
}

/// Status of a DRBD device, parsed from `/proc/drbd`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Status {
    /// State of the DRBD device. Fields that the kernel does not report have their default values.
    pub(crate) device: Device,
    /// Whether the DRBD device is connected to its replication peer or is trying to connect.
    pub(crate) is_linked: bool,
    /// Whether the connection has broken, but DRBD's receiver thread has not cleaned up yet.
    pub(crate) is_closing: bool,
    /// Whether this device is running a verification that it has started. Its peer cannot stop it.
    pub(crate) is_verifying: bool,
    /// Whether DRBD reports a transient disk state (attaching or negotiating).
    pub(crate) is_transient: bool,
    pub(crate) is_resync_paused: bool,
    /// Whether this volume's DRBD resync must wait until smaller resyncs on the same machine have
    /// finished.
    pub(crate) is_resync_queued: bool,
    /// Total KiB that DRBD has read from and written to the local disk, or `None` if no I/O is
    /// pending. If the value stops increasing while I/O is pending, the disk is hung.
    pub(crate) progress_kib: Option<u64>,
}

impl Resource {
    /// Looks up the DRBD resource of a volume copy. Also returns the ID of its connection to the
    /// other replica, if one is configured. Both replicas use the same ID.
    pub(crate) fn find(copy: &VolumeCopy) -> io::Result<Option<(Resource, Option<u64>)>> {
        if !loaded_version()?.is_some_and(|version| version.starts_with(SUPPORTED_VERSION)) {
            return Ok(None);
        }

        let endpoint = ReplicaEndpoint::of(copy);
        let config = run("drbdsetup", "show all", &[])?;
        let name = resource_name(endpoint);
        let mut resources = config.split("resource ");
        let Some(section) =
            resources.find(|resource| resource.trim_start_matches('"').starts_with(&name))
        else {
            return Ok(None);
        };

        let value_after = |key: &str| {
            let mut words = section.split_whitespace().skip_while(|word| *word != key);
            words.nth(1)?.trim_matches([';', '"']).parse::<u64>().ok()
        };
        let found =
            value_after("minor").map(|minor| Resource { name, endpoint, minor: minor as u32 });
        Ok(found.map(|resource| (resource, value_after("shared-secret"))))
    }

    /// Creates the DRBD resource for `copy` without attaching a disk, or returns the existing one.
    pub(crate) fn create(copy: &VolumeCopy) -> io::Result<Resource> {
        configure_module()?;
        if let Some((found, _)) = Resource::find(copy)? {
            return Ok(found);
        }

        let endpoint = ReplicaEndpoint::of(copy);
        let name = resource_name(endpoint);
        // The fencing policy is a disk option, so a primary loses it with its disk. It would then
        // acknowledge pending writes that never reached the peer.
        drbdsetup(&format!("new-resource {name} --on-no-data-accessible=suspend-io"))?;
        let is_taken = |minor: u32| Path::new(&format!("/sys/block/drbd{minor}")).exists();
        for minor in MINORS.filter(|minor| !is_taken(*minor)) {
            match drbdsetup(&format!("new-minor {name} {minor} 0")) {
                Err(_) if is_taken(minor) => {}
                created => return created.map(|()| Resource { name, endpoint, minor }),
            }
        }
        Err(io::Error::other("the machine has too many replicated volumes"))
    }

    pub(crate) fn device_file(&self) -> PathBuf {
        format!("/dev/drbd{}", self.minor).into()
    }

    pub(crate) fn attach(&self, image: &Path, metadata: &Path) -> io::Result<()> {
        // Reuse the file's existing loop device, which can only have one writer at a time.
        let open = |file| run("losetup", "--find --nooverlap --show", &[file]);
        let attach = || {
            let options =
                format!("{DISK_OPTIONS} {FENCING} {}", size_options(image.metadata()?.len()));
            set_synchronous(image, true)?;
            let disk = BlockDevice::open(image)?;
            let image = disk.path().display();
            let metadata = open(metadata)?;
            let minor = self.minor;
            // After a crash, the blocks that were in use may differ from those of the peer.
            run("drbdmeta", &format!("- v08 {metadata} flex-external apply-al"), &[])?;
            drbdsetup(&format!("attach {minor} {image} {metadata} flexible {options}"))
        };

        let attached = attach();
        detach_loop_devices([image, metadata])?;
        attached
    }

    /// Returns the DRBD device's status, or `None` if the device is unconfigured: it has no disk or
    /// connection, and is not primary.
    pub(crate) fn status(&self) -> io::Result<Option<Status>> {
        read_status(self.minor, Duration::ZERO)
    }

    /// Like [`Resource::status`], but cheap enough for many volumes to poll, and slightly older.
    pub(crate) fn recent_status(&self) -> io::Result<Option<Status>> {
        read_status(self.minor, STATUS_AGE_MAX)
    }

    /// Connects the DRBD device to its replication peer. `link` serves as DRBD's shared secret, so
    /// only replicas with the same value accept each other.
    pub(crate) fn connect(&self, link: u64, discard_local_data: bool) -> io::Result<()> {
        restrict_ports()?;
        self.run_command("disk-options", FENCING)?;
        let discard = if discard_local_data { "--discard-my-data=yes" } else { "" };
        let name = &self.name;
        let addresses = self.addresses();
        drbdsetup(&format!(
            "connect {name} {addresses} {NET_OPTIONS} --shared-secret={link} {discard}"
        ))
    }

    /// Forcibly disconnects the DRBD device, so that its peer sees a connection failure. A graceful
    /// disconnect is unsafe, because the peer would then keep accepting writes without replicating
    /// them.
    pub(crate) fn disconnect(&self) -> io::Result<()> {
        drbdsetup(&format!("disconnect {} --force=yes", self.addresses()))
    }

    /// Lets the device write without its peer until the next [`connect`](Self::connect).
    pub(crate) fn disable_fencing(&self) -> io::Result<()> {
        self.run_command("disk-options", "--fencing=dont-care")
    }

    fn addresses(&self) -> String {
        format!("ipv4:{} ipv4:{}", self.endpoint.device(), self.endpoint.relay())
    }

    /// Promotes this volume replica to DRBD primary. Set `is_peer_fenced` if the cluster has fenced
    /// the other replica. The DRBD connection to that replica must then already be closed. DRBD
    /// never promotes a replica that it knows to be outdated or inconsistent.
    pub(crate) fn promote(&self, is_peer_fenced: bool) -> io::Result<()> {
        if is_peer_fenced {
            self.disable_fencing()?;
        }
        self.run_command("primary", "")
    }

    /// Promotes a copy with new metadata, which makes it the source of the initial sync. This is the
    /// only forced promotion. The copy must never have been connected.
    pub(crate) fn promote_initial_source(&self) -> io::Result<()> {
        self.disable_fencing()?;
        self.run_command("primary", "--force=yes")
    }

    /// Makes the kernel drop the flushes of tools such as `e2fsck`. Since Linux 6.11, this lasts only
    /// until the next connection or resize, so the file system is also mounted without barriers.
    pub(crate) fn disable_flushes(&self) -> io::Result<()> {
        fs::write(format!("/sys/block/drbd{}/queue/write_cache", self.minor), "write through")
    }

    /// Keeps a file system that is mounted afterward from modifying pages while they are being
    /// written, which would leave different data in the two copies. Not all kernels do so by default.
    pub(crate) fn require_stable_writes(&self) -> io::Result<()> {
        let setting = format!("/sys/block/drbd{}/queue/stable_writes", self.minor);
        match fs::read_to_string(&setting) {
            Ok(value) if value.trim() == "0" => fs::write(setting, "1"),
            // Linux 5.10 added the setting.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            value => value.map(drop),
        }
    }

    /// Detaches the disk, as DRBD does after an I/O error.
    pub(crate) fn fail_disk(&self) -> io::Result<()> {
        self.run_command("detach", "--force=yes")
    }

    pub(crate) fn demote(&self) -> io::Result<()> {
        self.run_command("secondary", "")
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        self.run_command("resume-io", "")
    }

    /// Pauses or resumes the resync. New writes on the primary are still replicated while it is
    /// paused.
    pub(crate) fn set_resync_paused(&self, is_paused: bool) -> io::Result<()> {
        self.run_command(if is_paused { "pause-sync" } else { "resume-sync" }, "")
    }

    /// Starts a DRBD online verification, which compares this replica's data with its peer's. Call
    /// this only on the replica. A primary would wait for pending writes, and hang if DRBD suspended them.
    pub(crate) fn verify(&self) -> io::Result<()> {
        self.run_command("verify", "")
    }

    /// Applies the [`size_options`] for a new size. Must be called before the disk image grows.
    pub(crate) fn adjust_to_size(&self, image_bytes: u64) -> io::Result<()> {
        self.run_command("disk-options", size_options(image_bytes))
    }

    /// Grows the DRBD device to fill the smaller of the two nodes' disk images. The added region
    /// needs no sync, because it contains only zeros on both nodes.
    pub(crate) fn grow(&self) -> io::Result<()> {
        self.run_command("resize", "--assume-clean=yes")
    }

    /// Grows a disconnected DRBD device. Its peer can connect again once it has as much space.
    pub(crate) fn grow_alone(&self) -> io::Result<()> {
        // DRBD rejects `--assume-clean` unless its last connection attempt reached the peer.
        self.run_command("resize", "--assume-peer-has-space=yes")
    }

    /// Ends an online verification that this device has started. Call this only on the replica.
    pub(crate) fn stop_verification(&self) -> io::Result<()> {
        self.run_command("verify", "--stop=0")
    }

    pub(crate) fn device_bytes(&self) -> io::Result<u64> {
        block_device_bytes(format!("/sys/block/drbd{}", self.minor).as_ref())
    }

    /// Returns the size of the backing device, if one is attached.
    pub(crate) fn disk_bytes(&self) -> io::Result<Option<u64>> {
        let mut largest = None;
        // The smaller device holds the metadata.
        for entry in fs::read_dir(format!("/sys/block/drbd{}/slaves", self.minor))? {
            largest = largest.max(Some(block_device_bytes(&entry?.path())?));
        }
        Ok(largest)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        drbdsetup(&format!("down {}", self.name))
    }

    fn run_command(&self, command: &str, options: &str) -> io::Result<()> {
        drbdsetup(&format!("{command} {} {options}", self.minor))
    }
}

/// Restores the firewall rule for DRBD's ports, but only once for volumes that connect together.
fn restrict_ports() -> io::Result<()> {
    const INTERVAL: Duration = Duration::from_secs(10);
    static RESTORED_AT: Mutex<Option<Instant>> = Mutex::new(None);

    let mut restored_at = lock(&RESTORED_AT);
    if restored_at.is_none_or(|at| at.elapsed() > INTERVAL) {
        ReplicaEndpoint::restrict_to_root()?;
        *restored_at = Some(Instant::now());
    }
    Ok(())
}

pub(crate) fn is_suspended(minor: u32) -> io::Result<bool> {
    Ok(read_status(minor, STATUS_AGE_MAX)?.is_some_and(|status| status.device.is_suspended))
}

/// Returns a device's status as it was at most `age_max` before this call. The kernel reports all
/// devices at once, so their callers share a reading.
fn read_status(minor: u32, age_max: Duration) -> io::Result<Option<Status>> {
    static LAST: Mutex<Option<(Instant, SortedMap<u32, Status>)>> = Mutex::new(None);

    let called_at = Instant::now();
    let mut last = lock(&LAST);
    if last.as_ref().is_none_or(|(read_at, _)| *read_at + age_max <= called_at) {
        let read_at = Instant::now();
        let text = if_found(fs::read_to_string(STATUS))?.unwrap_or_default();
        let devices = split_status(&text);
        let all = devices.keys().filter_map(|&minor| Some((minor, parse_device(&devices, minor)?)));
        *last = Some((read_at, all.collect()));
    }
    Ok(last.as_ref().and_then(|(_, all)| all.get(&minor).copied()))
}

fn block_device_bytes(sysfs_dir: &Path) -> io::Result<u64> {
    let sectors = fs::read_to_string(sysfs_dir.join("size"))?;
    Ok(sectors.trim().parse::<u64>().map_err(io::Error::other)? * 512)
}

fn resource_name(endpoint: ReplicaEndpoint) -> String {
    format!("{NAME_PREFIX}{:016x}", endpoint.id())
}

fn drbdsetup(args: &str) -> io::Result<()> {
    run("drbdsetup", args, &[]).map(drop)
}

/// Runs a `drbdmeta` command on a metadata file. `--force` permits a regular file instead of a block
/// device, and skips prompts.
fn drbdmeta(metadata: &Path, command: &str) -> io::Result<String> {
    require_binaries(&[("drbdmeta", "drbd-utils")]).map_err(io::Error::other)?;
    let mut args = vec![metadata, Path::new("flex-external")];
    args.extend(command.split_whitespace().map(Path::new));
    run("drbdmeta", "--force - v08", &args)
}

/// Splits `/proc/drbd` into whitespace-separated tokens, grouped by device minor number.
fn split_status(text: &str) -> SortedMap<u32, Vec<&str>> {
    let mut devices = SortedMap::<_, Vec<_>>::new();
    let mut minor = None;
    for word in text.split_whitespace() {
        match word.strip_suffix(':').and_then(|number| number.parse().ok()) {
            None => {
                minor.into_iter().for_each(|minor| devices.entry(minor).or_default().push(word));
            }
            head => minor = head,
        }
    }
    devices
}

fn value_of<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    words.iter().find_map(|word| word.strip_prefix(key))
}

/// Returns the KiB left to sync if the DRBD device is receiving a large resync, or `None`
/// otherwise.
fn long_resync_kib(words: &[&str]) -> Option<u64> {
    value_of(words, "cs:").filter(|state| ["SyncTarget", "PausedSyncT"].contains(state))?;
    value_of(words, "oos:")?.parse().ok().filter(|kib| *kib > SHORT_RESYNC_KIB_MAX)
}

fn parse_device(devices: &SortedMap<u32, Vec<&str>>, minor: u32) -> Option<Status> {
    let words = devices.get(&minor)?;
    let value = |key: &str| value_of(words, key);
    let link = value("cs:")?;
    let roles = value("ro:")?.split_once('/')?;
    let disks = value("ds:")?.split_once('/')?;

    let percent = words.iter().find_map(|word| {
        word.trim_start_matches("sync'ed:").strip_suffix('%')?.parse::<f32>().ok()
    });
    let peer = match disks {
        ("UpToDate", "UpToDate") if link == "Connected" || link.starts_with("Verify") => {
            Peer::InSync
        }
        _ if link.contains("Sync") || link.starts_with("WFBitMap") => {
            Peer::Resyncing { percent: percent.unwrap_or(0.0) as u8 }
        }
        _ => Peer::Disconnected,
    };

    let number = |key| value(key)?.parse::<u64>().ok();
    let out_of_sync_kib = number("oos:")?;
    let flags = words.iter().find(|word| word.len() == 6 && word.starts_with(['r', 's']))?;
    let device = Device {
        disk: match disks.0 {
            "UpToDate" => Disk::Whole,
            "Consistent" => Disk::Unverified,
            "Outdated" => Disk::Stale,
            "Diskless" | "Failed" => Disk::Failed,
            _ => Disk::Incomplete,
        },
        is_primary: roles.0 == "Primary",
        is_suspended: flags.starts_with('s'),
        peer,
        is_peer_primary: roles.1 == "Primary",
        is_far_ahead: out_of_sync_kib > SHORT_RESYNC_KIB_MAX,
        differs: peer == Peer::InSync && out_of_sync_kib > 0,
        ..Device::default()
    };

    let resyncs =
        devices.iter().filter_map(|(minor, tokens)| Some((long_resync_kib(tokens)?, *minor)));
    let shorter_resyncs =
        long_resync_kib(words).map(|kib| resyncs.filter(|other| *other < (kib, minor)).count());
    // A request that is pending for neither the disk nor the peer will never complete.
    let has_lost_request = !device.is_suspended && number("ap:")? > 0 && number("pe:")? == 0;
    let is_closing =
        matches!(link, "Timeout" | "BrokenPipe" | "NetworkFailure" | "ProtocolError" | "TearDown");
    // `lo` counts all references to the disk, not only requests. A resize holds one until the
    // application's writes have completed, however long they wait for the peer.
    let waits_for_peer =
        number("ap:")? > 0 && (number("pe:")? > 0 || is_closing && device.is_suspended);
    let is_waiting = number("lo:")? > u64::from(waits_for_peer) || has_lost_request;

    Some(Status {
        device,
        is_linked: link != "StandAlone",
        is_closing,
        is_verifying: link == "VerifyS",
        is_transient: matches!(disks.0, "Attaching" | "Negotiating"),
        is_resync_paused: flags.contains('u'),
        is_resync_queued: shorter_resyncs >= Some(RESYNCS_MAX),
        progress_kib: is_waiting.then_some(number("dw:")? + number("dr:")?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_status(text: &str, minor: u32) -> Option<Status> {
        parse_device(&split_status(text), minor)
    }

    const PROC_DRBD: &str = "version: 8.4.11 (api:1/proto:86-101)
srcversion: 96ED19D4C144624490A9AB1

1000: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s---d-
    ns:0 nr:0 dw:8 dr:2128 al:1 bm:0 lo:0 pe:0 ua:0 ap:2 ep:1 wo:f oos:0
1001: cs:SyncTarget ro:Secondary/Primary ds:Inconsistent/UpToDate C r-----
    ns:0 nr:9 dw:9 dr:0 al:8 bm:0 lo:0 pe:2 ua:0 ap:0 ep:1 wo:f oos:749568
\t[====>...............] sync'ed: 28.6% (749568/1048576)K
\tfinish: 0:00:12 speed: 59,800 (59,800) want: 61,440 K/sec
1002: cs:Unconfigured
1003: cs:VerifyS ro:Primary/Secondary ds:UpToDate/UpToDate C r-----
    ns:0 nr:0 dw:0 dr:77 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:4
\t[>....................] verified:  4.7% (999424/1048576)K
1004: cs:Connected ro:Primary/Secondary ds:UpToDate/Diskless C r-----
    ns:0 nr:0 dw:0 dr:77 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:12
";

    #[test]
    fn the_status_of_each_device_is_read_from_its_own_lines() {
        let device = |minor| parse_status(PROC_DRBD, minor).map(|status| status.device);
        let primary = Device { disk: Disk::Whole, is_primary: true, ..Device::default() };
        assert_eq!(device(1000), Some(Device { is_suspended: true, ..primary }));
        let peer = Peer::Resyncing { percent: 28 };
        let is_peer_primary = true;
        let target = Device { peer, is_peer_primary, is_far_ahead: true, ..Device::default() };
        assert_eq!(device(1001), Some(target));
        assert_eq!((device(1002), device(100)), (None, None));
        assert_eq!(device(1003), Some(Device { peer: Peer::InSync, differs: true, ..primary }));
        assert_eq!(device(1004), Some(primary));
    }

    #[test]
    fn a_copy_is_not_trusted_after_a_reboot() {
        let disk = |from, to| parse_status(&PROC_DRBD.replace(from, to), 1000).unwrap().device.disk;
        assert_eq!(disk("ds:UpToDate", "ds:Consistent"), Disk::Unverified);
    }

    #[test]
    fn a_request_that_stays_pending_after_a_suspension_counts_toward_a_stall() {
        let progress = |text: &str| parse_status(text, 1000).unwrap().progress_kib;
        let resumed = PROC_DRBD.replace("s---d-", "r-----");

        assert_eq!(progress(PROC_DRBD), None);
        assert_eq!(progress(&resumed), Some(2136));
        assert_eq!(progress(&resumed.replace("pe:0", "pe:1")), None);
    }

    #[test]
    fn a_resize_that_waits_for_the_peer_does_not_count_toward_a_stall() {
        let is_waiting = |link, flags, counters| {
            let text = PROC_DRBD.replace("WFConnection", link).replace("s---d-", flags);
            parse_status(&text.replace("lo:0 pe:0", counters), 1000).unwrap().progress_kib.is_some()
        };

        assert!(!is_waiting("Connected", "r-----", "lo:1 pe:2"));
        assert!(!is_waiting("NetworkFailure", "s-----", "lo:1 pe:0"));
        assert!(is_waiting("Connected", "r-----", "lo:2 pe:2"));
        assert!(is_waiting("Connected", "r-----", "lo:1 pe:0"));
    }

    #[test]
    fn no_image_fills_the_last_word_of_its_bitmap() {
        for size in [32 << 20, (32 << 20) - 1, (32 << 20) + 1, 1_000_000_000] {
            let bytes = image_bytes(size);
            assert!(bytes >= size && !bytes.div_ceil(BLOCK_BYTES).is_multiple_of(64), "{size}");
            assert_eq!(image_bytes(bytes), bytes);
        }
    }

    #[test]
    fn only_long_resyncs_queue_behind_two_shorter_ones() {
        let status_line = |(minor, (state, flags, kib))| {
            format!(
                "{minor}: cs:{state} ro:Secondary/Primary ds:Inconsistent/UpToDate C {flags} \
                 dw:0 dr:0 lo:0 pe:0 ap:0 wo:f oos:{kib}\n"
            )
        };
        let resyncs = [
            ("SyncSource", "r-----", 300_000),
            ("SyncTarget", "r-----", 900_000),
            ("PausedSyncT", "r--u--", 800_000),
            ("SyncTarget", "r-----", 900),
            ("SyncTarget", "r-----", 800_000),
        ];
        let text: String = resyncs.into_iter().enumerate().map(status_line).collect();

        let all = (0..5).map(|minor| parse_status(&text, minor).unwrap());
        let (paused, queued): (Vec<_>, Vec<_>) =
            all.map(|status| (status.is_resync_paused, status.is_resync_queued)).unzip();

        assert_eq!(paused, [false, false, true, false, false]);
        assert_eq!(queued, [false, true, false, false, false]);
    }

    #[test]
    fn generation_identifiers_tell_whether_a_copy_is_usable_or_newer() {
        for (bitmap, flags, disk, is_newer) in [
            ("0000000000000000", "0:0:0:0:0:0:0", Disk::Incomplete, false),
            ("0000000000000000", "1:0:0:0:0:0:0", Disk::Stale, false),
            ("0000000000000000", "1:1:1:1:0:0:1", Disk::Unverified, false),
            ("0000000000000000", "1:1:0:0:0:1:0", Disk::Whole, false),
            ("7C434D0917D1214B", "1:1:1:0:0:0:0", Disk::Whole, false),
            ("7C434D0917D1214A", "1:1:0:0:0:0:0", Disk::Whole, true),
        ] {
            let text =
                format!("65051E5262CD459C:{bitmap}:F3A9B0F2DFCF8B48:0000000000000004:{flags}\n");
            let generation = Generation::parse(&text).unwrap();
            assert_eq!(
                (generation.disk(), generation.has_newer_data()),
                (disk, is_newer),
                "{text}"
            );
        }

        for text in ["", "Device has no disk", "4:0:0:0:1:1:0:0:0:0:0:0:0:0:0:0"] {
            assert!(Generation::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_generation_is_queried_again_only_after_the_metadata_changes() {
        let metadata = tempfile::NamedTempFile::new().unwrap();
        metadata.as_file().set_len(BLOCK_BYTES).unwrap();
        let cache = GenerationCache::default();
        let bitmap = |reported: u64| {
            let query = || Ok(format!("4:{reported}:0:0:1:1:0:0:0:0:0"));
            cache.get_or_query(metadata.path(), query).unwrap().bitmap_uuid
        };

        assert_eq!([bitmap(1), bitmap(2)], [1, 1]);
        metadata.as_file().write_all_at(b"x", 24).unwrap();
        assert_eq!(bitmap(3), 3);
    }
}
