//! DRBD 8.4, the module of stock kernels, for one copy of a volume: [`Resource`]. It lies between the file
//! system and the image of the copy, and keeps its own data in a second file. So a volume gets a mirror, and
//! loses it, without a change to its image.
//!
//! No file in `/etc` is used. `mirror.rs` takes these steps in the order that the cluster decides.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use conduct_model::runtime::{Device, Disk, Peer};
use conduct_model::{SortedMap, VolumeCopy};
use conduct_network::MirrorEnd;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::{Whence, lseek};

use crate::folder::{need_programs, random_number, reserve, run, sync, test_volume_sizes};

const STATUS: &str = "/proc/drbd";
const NAME_START: &str = "conduct-";

/// DRBD asks this program whether it may write without its peer. The answer of `true` is none that it knows,
/// so it goes on holding the writes.
const HELPER: (&str, &str) = ("/sys/module/drbd/parameters/usermode_helper", "/bin/true");

/// People who set up DRBD by hand count from 0.
const MINORS: std::ops::Range<u32> = 1000..5000;

/// A rebuild takes at most 200 MiB/s, and steps back to 10 MiB/s while the service uses the disk.
const DISK_OPTIONS: &str = "--on-io-error=detach --c-plan-ahead=20 --c-fill-target=1M \
                            --c-max-rate=200M --c-min-rate=10M";

/// A primary holds all writes when it loses its peer.
const FENCING: &str = "--fencing=resource-and-stonith";

/// What DRBD's activity log covers by default: 1,237 extents of 4 MiB.
const ACTIVITY_LOG_BYTES: u64 = 1237 * (4 << 20);

/// A peer is lost after 3 s of silence, or when its disk has taken 9 s for a write.
const NET_OPTIONS: &str = "--protocol=C --ping-int=1 --ping-timeout=20 --timeout=30 --ko-count=3 \
                           --connect-int=1 --socket-check-timeout=2 --max-buffers=8000 \
                           --verify-alg=sha256 --csums-alg=sha256 --csums-after-crash-only=yes \
                           --cram-hmac-alg=sha256";

/// What a rebuild brings over in a few seconds.
const NEAR_KIB_MAX: u64 = 256 << 10;

/// So many longer rebuilds write to the disks of a machine at once. The others wait for their turn.
const REBUILDS_MAX: usize = 2;

/// What one bit of the bitmap stands for, and one word.
const BLOCK_BYTES: u64 = 4096;
const WORD_BYTES: u64 = 64 * BLOCK_BYTES;

/// Flags in the metadata.
const CONSISTENT: u32 = 0x01;
const WAS_UP_TO_DATE: u32 = 0x10;
const PEER_OUTDATED: u32 = 0x20;

/// The generation of a copy that has never had data.
const JUST_CREATED: u64 = 4;

/// Whether this node can keep a copy of a mirrored volume. The error says what is missing.
pub fn test_mirrors() -> Result<(), String> {
    test_volume_sizes()?;
    need_programs(&[
        ("drbdsetup", "drbd-utils"),
        ("resize2fs", "e2fsprogs"),
        ("losetup", "mount"),
    ])?;
    // The process 2 starts the threads of the kernel.
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    if !fs::read("/proc/2/comm").is_ok_and(|it| it == b"kthreadd\n")
        || network("2") != network("self")
    {
        return Err("DRBD does not work in a container".to_owned());
    }
    let version = match fs::read_to_string(STATUS) {
        Ok(status) => status.split_whitespace().nth(1).unwrap_or_default().to_owned(),
        Err(_) => run("modinfo", "-F version drbd", &[]).map_err(
            |_| "the kernel has no module drbd; on Ubuntu, install the package linux-modules-extra",
        )?,
    };
    match version.starts_with("8.4") {
        true => Ok(()),
        false => Err(format!("the module drbd has the version {}, and not 8.4", version.trim())),
    }
}

fn load_module() -> io::Result<()> {
    // As a service, the daemon may load no module itself.
    if !Path::new(STATUS).exists()
        && let Err(why) = run("modprobe", "drbd", &[])
    {
        run("systemctl", "start modprobe@drbd.service", &[]).map_err(|_| why)?;
    }
    if fs::read_to_string(HELPER.0)?.trim() == HELPER.1 {
        return Ok(());
    }
    let all = run("drbdsetup", "show all", &[])?;
    let mut names = all.lines().filter_map(|it| it.strip_prefix("resource "));
    match names.all(|it| it.trim_start_matches('"').starts_with(NAME_START)) {
        true => fs::write(HELPER.0, HELPER.1),
        false => Err(io::Error::other("another program uses DRBD on this machine")),
    }
}

/// How the metadata of a copy begins.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// Its image is the volume. A blank copy with the same seed lacks only the blocks that have data.
    Whole { seed: Option<u64> },
    /// With a seed, its image is all zeros. Without one, it gets a full resync.
    Blank { seed: Option<u64> },
}

/// Creates or atomically replaces the metadata, and pads the image. Nothing may write to the image meanwhile.
pub(crate) fn write_metadata(image: &Path, metadata: &Path, origin: Origin) -> io::Result<()> {
    let image = File::options().read(true).write(true).open(image)?;
    let bytes = image_bytes(image.metadata()?.len());
    reserve(&image, bytes)?;
    image.sync_all()?;

    // The lowest bit says whether a copy is the primary, and small numbers have meanings.
    let generation = |number: u64| number & !1 | 1 << 63;
    let (current, of_bitmap, flags, lacking) = match origin {
        Origin::Whole { seed } => (
            generation(random_number() as u64),
            seed.map_or(0, generation),
            CONSISTENT | WAS_UP_TO_DATE | PEER_OUTDATED,
            seed.map(|_| written_words(&image)).transpose()?.unwrap_or_default(),
        ),
        Origin::Blank { seed } => (seed.map_or(JUST_CREATED, generation), 0, 0, Vec::new()),
    };
    let text = format!(
        "version \"v08\";\nuuid {{\n{current:#018X}; {of_bitmap:#018X}; {0:#018X}; {0:#018X};\n\
         flags {flags:#010X};\n}}\nla-size-sect {1};\nbm-byte-per-bit 4096;\n\
         device-uuid {0:#018X};\nla-peer-max-bio-size 1048576;\nal-stripes 1;\n\
         al-stripe-size-4k 8;\nbm {{\n{2}}}\n",
        0,
        bytes / 512,
        bitmap(&lacking, bytes.div_ceil(WORD_BYTES)),
    );
    let dump = metadata.with_extension("dump");
    let new = metadata.with_extension("new");
    fs::write(&dump, text)?;
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    reserve(&file, metadata_bytes(bytes))?;
    let words = ["--force", "-", "v08"].map(Path::new);
    let rest = [new.as_path(), "flex-external".as_ref(), "restore-md".as_ref(), &dump];
    run("drbdmeta", "", &[&words[..], &rest].concat())?;
    fs::remove_file(dump)?;
    file.sync_all()?;
    fs::rename(new, metadata)?;
    metadata.parent().map_or(Ok(()), sync)
}

/// The length of the image for a file system of this size. Each time the kernel reads a bitmap whose last word
/// is full, it clears that word, and never resyncs those blocks. One unused block keeps the word from being full.
pub(crate) const fn image_bytes(size_bytes: u64) -> u64 {
    let bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
    if bytes.is_multiple_of(WORD_BYTES) { bytes + BLOCK_BYTES } else { bytes }
}

/// DRBD drops an extent from its activity log without flushing the image, so a crash could leave a difference
/// that it does not know of. Without the log, it compares the whole volume after a crash of the primary.
const fn activity_log_option(image_bytes: u64) -> &'static str {
    if image_bytes <= ACTIVITY_LOG_BYTES { "--al-updates=yes" } else { "--al-updates=no" }
}

pub(crate) const fn metadata_bytes(image_bytes: u64) -> u64 {
    (image_bytes / (8 * 4096) + (1 << 20)).next_multiple_of(4096)
}

/// The ranges of words of the bitmap in which a file has data.
fn written_words(file: &File) -> io::Result<Vec<(u64, u64)>> {
    let (mut ranges, mut offset) = (Vec::new(), 0);
    loop {
        let start = match lseek(file, offset as i64, Whence::SeekData) {
            Err(Errno::ENXIO) => return Ok(ranges),
            found => found?,
        };
        let end = (lseek(file, start, Whence::SeekHole)? as u64).div_ceil(WORD_BYTES);
        ranges.push((start as u64 / WORD_BYTES, end));
        offset = end * WORD_BYTES;
    }
}

fn bitmap(set: &[(u64, u64)], words: u64) -> String {
    let (mut text, mut next) = (String::new(), 0);
    for (start, end) in set.iter().copied().chain([(words, words)]) {
        for (until, word) in [(start.min(words), 0), (end.min(words), u64::MAX)] {
            if until > next {
                writeln!(text, "{} times {word:#018X};", until - next).expect("it is a string");
                next = until;
            }
        }
    }
    text
}

/// DRBD's generation identifiers and flags, from the metadata of a copy.
pub(crate) struct Generation {
    /// The last generation shared with the peer, if this copy has continued without it. Otherwise 0. Its lowest
    /// bit says that the copy was the primary.
    bitmap_uuid: u64,
    /// Changes at the end of each resync.
    pub(crate) history_uuid: u64,
    flags: u32,
}

impl Generation {
    pub(crate) fn read(metadata: &Path) -> io::Result<Generation> {
        // Updating the access time would wait for a disk that hangs.
        let file =
            File::options().read(true).custom_flags(OFlag::O_NOATIME.bits()).open(metadata)?;
        let mut words = [[0; 8]; 8];
        file.read_exact_at(words.as_flattened_mut(), 0)?;
        let [_size, _current, bitmap_uuid, history_uuid, .., flags_and_magic] =
            words.map(u64::from_be_bytes);
        Ok(Generation { bitmap_uuid, history_uuid, flags: (flags_and_magic >> 32) as u32 })
    }

    /// The state of the copy when it is attached without a peer.
    pub(crate) const fn disk(&self) -> Disk {
        if self.flags & CONSISTENT == 0 {
            Disk::Incomplete
        } else if self.flags & WAS_UP_TO_DATE == 0 {
            Disk::Stale
        } else if self.flags & PEER_OUTDATED != 0 || self.bitmap_uuid != 0 {
            Disk::Whole
        } else {
            Disk::Unverified
        }
    }

    /// Whether it began a generation as a secondary: its primary had lost its disk, or it was promoted alone.
    pub(crate) fn has_newer_data(&self) -> bool {
        self.disk() == Disk::Whole && self.bitmap_uuid != 0 && self.bitmap_uuid & 1 == 0
    }
}

/// The loop devices that have a file open.
pub(crate) fn loop_devices(file: &Path) -> io::Result<Vec<PathBuf>> {
    let listed = run("losetup", "--noheadings --output NAME --associated", &[file])?;
    Ok(listed.lines().map(|it| it.trim().into()).collect())
}

/// The kernel removes them when DRBD has let go of them.
pub(crate) fn detach_loop_devices(files: [&Path; 2]) -> io::Result<()> {
    for device in [loop_devices(files[0])?, loop_devices(files[1])?].concat() {
        run("losetup", "--detach", &[&device])?;
    }
    Ok(())
}

pub(crate) struct Resource {
    name: String,
    end: MirrorEnd,
    minor: u32,
}

/// What the kernel says of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Status {
    /// Without what the kernel does not know.
    pub(crate) device: Device,
    /// It has a connection, or tries to make one.
    pub(crate) is_linked: bool,
    pub(crate) is_comparing: bool,
    /// Its disk is between two states, for a moment.
    pub(crate) is_changing: bool,
    pub(crate) is_rebuild_paused: bool,
    /// Shorter rebuilds come first.
    pub(crate) is_rebuild_queued: bool,
    /// While requests wait for its disk: how much that disk has read and written so far.
    pub(crate) progress_kib: Option<u64>,
}

impl Resource {
    /// The one that the kernel has for this copy, and its link.
    pub(crate) fn find(copy: &VolumeCopy) -> io::Result<Option<(Resource, Option<u64>)>> {
        if !Path::new(STATUS).exists() {
            return Ok(None);
        }
        let (end, all) = (MirrorEnd::of(copy), run("drbdsetup", "show all", &[])?);
        let name = name_of(end);
        let mut resources = all.split("resource ");
        let Some(own) = resources.find(|it| it.trim_start_matches('"').starts_with(&name)) else {
            return Ok(None);
        };
        let after = |key: &str| {
            let mut words = own.split_whitespace().skip_while(|it| *it != key);
            words.nth(1)?.trim_matches([';', '"']).parse::<u64>().ok()
        };
        let found = after("minor").map(|minor| Resource { name, end, minor: minor as u32 });
        Ok(found.map(|it| (it, after("shared-secret"))))
    }

    /// It has no disk yet.
    pub(crate) fn create(copy: &VolumeCopy) -> io::Result<Resource> {
        load_module()?;
        if let Some((found, _)) = Resource::find(copy)? {
            return Ok(found);
        }
        let end = MirrorEnd::of(copy);
        let name = name_of(end);
        drbdsetup(&format!("new-resource {name}"))?;
        let is_taken = |minor: u32| Path::new(&format!("/sys/block/drbd{minor}")).exists();
        for minor in MINORS.filter(|it| !is_taken(*it)) {
            match drbdsetup(&format!("new-minor {name} {minor} 0")) {
                Err(_) if is_taken(minor) => {}
                created => return created.map(|()| Resource { name, end, minor }),
            }
        }
        Err(io::Error::other("the machine has too many mirrored volumes"))
    }

    pub(crate) fn device_file(&self) -> PathBuf {
        format!("/dev/drbd{}", self.minor).into()
    }

    pub(crate) fn attach(&self, image: &Path, metadata: &Path) -> io::Result<()> {
        // A file keeps its loop device, which only one user can have open for writing.
        let open = |file| run("losetup", "--find --nooverlap --show", &[file]);
        let attach = || {
            let options = format!(
                "{DISK_OPTIONS} {FENCING} {}",
                activity_log_option(image.metadata()?.len())
            );
            let (image, metadata, minor) = (open(image)?, open(metadata)?, self.minor);
            // After a crash, the blocks that were in use may differ from those of the peer.
            run("drbdmeta", &format!("- v08 {metadata} flex-external apply-al"), &[])?;
            drbdsetup(&format!("attach {minor} {image} {metadata} flexible {options}"))
        };
        let attached = attach();
        detach_loop_devices([image, metadata])?;
        attached
    }

    /// `None` if it has no disk, no link, and is not the primary.
    pub(crate) fn status(&self) -> io::Result<Option<Status>> {
        match fs::read_to_string(STATUS) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => Ok(parse_status(&text?, self.minor)),
        }
    }

    /// Only copies with the same `link` accept each other.
    pub(crate) fn connect(&self, link: u64, gives_up_own: bool) -> io::Result<()> {
        MirrorEnd::keep_users_out()?;
        self.order("disk-options", FENCING)?;
        let discard = if gives_up_own { "--discard-my-data=yes" } else { "" };
        let (name, ends) = (&self.name, self.addresses());
        drbdsetup(&format!("connect {name} {ends} {NET_OPTIONS} --shared-secret={link} {discard}"))
    }

    /// To the peer this is a lost connection. After a polite end, it would write on alone.
    pub(crate) fn disconnect(&self) -> io::Result<()> {
        drbdsetup(&format!("disconnect {} --force=yes", self.addresses()))
    }

    fn addresses(&self) -> String {
        format!("ipv4:{} ipv4:{}", self.end.device(), self.end.relay())
    }

    /// With `is_alone`, the cluster has fenced the peer, and the resource must be disconnected. DRBD still rejects
    /// a copy that it knows to be outdated or inconsistent.
    pub(crate) fn promote(&self, is_alone: bool) -> io::Result<()> {
        if is_alone {
            self.order("disk-options", "--fencing=dont-care")?;
        }
        self.order("primary", "")
    }

    pub(crate) fn demote(&self) -> io::Result<()> {
        self.order("secondary", "")
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        self.order("resume-io", "")
    }

    /// The writes of the primary reach a copy also while its rebuild is paused.
    pub(crate) fn pause_rebuild(&self, is_paused: bool) -> io::Result<()> {
        self.order(if is_paused { "pause-sync" } else { "resume-sync" }, "")
    }

    /// Begins a comparison with the peer.
    pub(crate) fn compare(&self) -> io::Result<()> {
        self.order("verify", "")
    }

    /// Call it before the image grows.
    pub(crate) fn adjust_activity_log(&self, image_bytes: u64) -> io::Result<()> {
        self.order("disk-options", activity_log_option(image_bytes))
    }

    /// Takes what both images have. The new part is zeros in both.
    pub(crate) fn grow(&self) -> io::Result<()> {
        self.order("resize", "--assume-clean=yes")
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        drbdsetup(&format!("down {}", self.name))
    }

    fn order(&self, command: &str, options: &str) -> io::Result<()> {
        drbdsetup(&format!("{command} {} {options}", self.minor))
    }
}

fn name_of(end: MirrorEnd) -> String {
    format!("{NAME_START}{:016x}", end.id())
}

fn drbdsetup(words: &str) -> io::Result<()> {
    run("drbdsetup", words, &[]).map(drop)
}

/// The words about each device, by its minor.
fn split_status(text: &str) -> SortedMap<u32, Vec<&str>> {
    let (mut all, mut minor) = (SortedMap::<_, Vec<_>>::new(), None);
    for word in text.split_whitespace() {
        match word.strip_suffix(':').and_then(|it| it.parse().ok()) {
            None => minor.into_iter().for_each(|it| all.entry(it).or_default().push(word)),
            head => minor = head,
        }
    }
    all
}

fn value_of<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    words.iter().find_map(|it| it.strip_prefix(key))
}

/// What a device still has to take over, if that is much.
fn long_rebuild_kib(words: &[&str]) -> Option<u64> {
    value_of(words, "cs:").filter(|it| ["SyncTarget", "PausedSyncT"].contains(it))?;
    value_of(words, "oos:")?.parse().ok().filter(|it| *it > NEAR_KIB_MAX)
}

fn parse_status(text: &str, minor: u32) -> Option<Status> {
    let all = split_status(text);
    let words = all.get(&minor)?;
    let value = |key: &str| value_of(words, key);
    let (link, roles, disks) =
        (value("cs:")?, value("ro:")?.split_once('/')?, value("ds:")?.split_once('/')?);
    let is_comparing = link.starts_with("Verify");
    let percent = words
        .iter()
        .find_map(|it| it.trim_start_matches("sync'ed:").strip_suffix('%')?.parse::<f32>().ok());
    let peer = match disks {
        ("UpToDate", "UpToDate") if link == "Connected" || is_comparing => Peer::InSync,
        _ if link.contains("Sync") || link.starts_with("WFBitMap") => {
            Peer::Copying { percent: percent.unwrap_or(0.0) as u8 }
        }
        _ => Peer::Apart,
    };
    let number = |key| value(key)?.parse::<u64>().ok();
    let differing_kib = number("oos:")?;
    let flags = words.iter().find(|it| it.len() == 6 && it.starts_with(['r', 's']))?;
    let device = Device {
        disk: match disks.0 {
            // After a flush has failed, DRBD only stops flushing. The unflushed writes are lost.
            _ if value("wo:") != Some("f") => Disk::Failed,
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
        is_far_ahead: differing_kib > NEAR_KIB_MAX,
        differs: peer == Peer::InSync && differing_kib > 0,
        ..Device::default()
    };
    let rebuilds = all.iter().filter_map(|(minor, it)| Some((long_rebuild_kib(it)?, *minor)));
    let shorter_rebuilds =
        long_rebuild_kib(words).map(|kib| rebuilds.filter(|it| *it < (kib, minor)).count());
    // DRBD 8.4 never completes a flush that its disk finished during a suspension. Such a request is pending
    // for the application, but neither for the disk nor for the peer.
    let has_lost_request = !device.is_suspended && number("ap:")? > 0 && number("pe:")? == 0;
    let is_waiting = number("lo:")? > 0 || has_lost_request;
    Some(Status {
        device,
        is_linked: link != "StandAlone",
        is_comparing,
        is_changing: matches!(disks.0, "Attaching" | "Negotiating"),
        is_rebuild_paused: flags.contains('u'),
        is_rebuild_queued: shorter_rebuilds >= Some(REBUILDS_MAX),
        progress_kib: is_waiting.then_some(number("dw:")? + number("dr:")?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let device = |minor| parse_status(PROC_DRBD, minor).map(|it| it.device);
        let primary = Device { disk: Disk::Whole, is_primary: true, ..Device::default() };
        assert_eq!(device(1000), Some(Device { is_suspended: true, ..primary }));
        let (peer, is_peer_primary) = (Peer::Copying { percent: 28 }, true);
        let target = Device { peer, is_peer_primary, is_far_ahead: true, ..Device::default() };
        assert_eq!(device(1001), Some(target));
        assert_eq!((device(1002), device(100)), (None, None));
        assert_eq!(device(1003), Some(Device { peer: Peer::InSync, differs: true, ..primary }));
        assert_eq!(device(1004), Some(primary));
    }

    #[test]
    fn a_copy_is_not_trusted_after_a_reboot_or_a_failed_flush() {
        let disk = |from, to| parse_status(&PROC_DRBD.replace(from, to), 1000).unwrap().device.disk;
        assert_eq!(disk("ds:UpToDate", "ds:Consistent"), Disk::Unverified);
        assert_eq!(disk("wo:f", "wo:d"), Disk::Failed);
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
    fn no_image_fills_the_last_word_of_its_bitmap() {
        for size in [32 << 20, (32 << 20) - 1, (32 << 20) + 1, 1_000_000_000] {
            let bytes = image_bytes(size);
            assert!(bytes >= size && !bytes.div_ceil(BLOCK_BYTES).is_multiple_of(64), "{size}");
            assert_eq!(image_bytes(bytes), bytes);
        }
    }

    #[test]
    fn a_long_rebuild_waits_for_two_shorter_ones_and_a_short_one_for_none() {
        let rebuild = |(minor, (state, flags, kib))| {
            format!(
                "{minor}: cs:{state} ro:Secondary/Primary ds:Inconsistent/UpToDate C {flags} \
                 dw:0 dr:0 lo:0 pe:0 ap:0 wo:f oos:{kib}\n"
            )
        };
        let rebuilds = [
            ("SyncSource", "r-----", 300_000),
            ("SyncTarget", "r-----", 900_000),
            ("PausedSyncT", "r--u--", 800_000),
            ("SyncTarget", "r-----", 900),
            ("SyncTarget", "r-----", 800_000),
        ];
        let text: String = rebuilds.into_iter().enumerate().map(rebuild).collect();
        let all = (0..5).map(|minor| parse_status(&text, minor).unwrap());
        let (paused, queued): (Vec<_>, Vec<_>) =
            all.map(|it| (it.is_rebuild_paused, it.is_rebuild_queued)).unzip();
        assert_eq!(paused, [false, false, true, false, false]);
        assert_eq!(queued, [false, true, false, false, false]);
    }

    #[test]
    fn a_first_mirror_lacks_every_block_that_has_data() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(10 * WORD_BYTES).unwrap();
        for offset in [0, 4 * WORD_BYTES - 1, 10 * WORD_BYTES - 2] {
            file.write_all_at(b"xy", offset).unwrap();
        }
        let runs = bitmap(&written_words(&file).unwrap(), 10);
        let words = runs.lines().map(|it| {
            let count = it.split(' ').next().unwrap().parse().unwrap();
            if it.ends_with("F;") { "1" } else { "0" }.repeat(count)
        });
        assert_eq!(words.collect::<String>(), "1001100001");
    }
}
