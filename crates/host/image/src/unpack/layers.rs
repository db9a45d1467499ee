//! Extracts image layers to disk, handling whiteouts and enforcing resource limits.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, futimens, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchown, fchownat, linkat, symlinkat};
use rustix::fs::{XattrFlags, fsetxattr};
use tar::{Entry, EntryType};

use crate::streams::{HeaderLimit, ReadBudget};
use crate::unpack::root::{
    Directory, EntryName, IdRange, Keep, Root, WrittenEntries, remove, remove_content, split_path,
    write_error,
};
use crate::unpack::stack::make_opaque;
use crate::{ImageError, Layer, decode};

/// Resource limits enforced while unpacking untrusted layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Minimum free disk space. Unpacking fails if less is left.
    pub free_bytes_min: u64,
    /// Maximum number of entries per layer, which bounds the memory used to track their names.
    pub entries_max: u64,
    /// Maximum number of components in a path.
    pub depth_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { free_bytes_min: 0, entries_max: 4_000_000, depth_max: 128 }
    }
}

/// Unpacks `layers` into the directory `rootfs`, base layer first. On error, the directory is left
/// partially populated.
pub fn unpack_layers(
    layers: &[Layer],
    rootfs: &Path,
    ids: IdRange,
    limits: Limits,
) -> Result<(), ImageError> {
    let mut root = Root::open(rootfs, ids, limits.depth_max)?;
    for layer in layers {
        LayerWriter::new(layer, &mut root, ids, limits)?.run()?;
    }
    root.apply_deferred_attributes()
}

/// Unpacks one layer into its own directory, converting whiteouts to the overlayfs format.
pub fn unpack_for_overlay(
    layer: &Layer,
    dir: &Path,
    ids: IdRange,
    limits: Limits,
) -> Result<(), ImageError> {
    let mut root = Root::open(dir, ids, limits.depth_max)?;
    LayerWriter { whiteouts: Some(Vec::new()), ..LayerWriter::new(layer, &mut root, ids, limits)? }
        .run()?;
    root.apply_deferred_attributes()
}

const BUFFER_BYTES: usize = 128 << 10;
const BLOCK_BYTES: u64 = 512;

/// Number of bytes written between two checks of the free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 8 << 20;

/// Estimated disk overhead of each unpacked file or directory, in addition to its content.
const INODE_BYTES: u64 = 4096;

/// Base allowance for a layer's unpacked size. A layer may expand to this many bytes plus
/// [`EXPANSION_RATIO_MAX`] times its compressed size.
const EXPANSION_BASE_BYTES: u64 = 1 << 30;

/// Maximum ratio of a layer's unpacked size to its compressed size, to stop decompression bombs.
/// gzip always stays slightly below this ratio, but zstd, sparse files and implicitly created
/// directories can exceed it.
const EXPANSION_RATIO_MAX: u64 = 1100;

/// Maximum total size of the data attached to a layer's non-file tar entries, such as directories
/// and links. Legitimate layers have almost no such data.
const SKIPPED_BYTES_MAX: u64 = 64 << 20;

/// The kernel's overflow ID, assigned to files whose UID or GID is outside the container's range.
const NOBODY: u32 = 65_534;

/// An overlayfs whiteout (deletion marker) that has not been written yet. Holds a directory path
/// and the file name to hide. Without a name, it hides the directory's entire contents in lower
/// layers.
struct Whiteout {
    parent: Vec<OsString>,
    name: Option<OsString>,
}

/// Extracts the tar entries of one image layer into the destination directory, a [`Root`].
struct LayerWriter<'a> {
    root: &'a mut Root,
    ids: IdRange,
    limits: Limits,
    written: WrittenEntries,
    layer: &'a Layer,
    /// Overlayfs whiteouts (deletion markers) that have not been written yet. They are written last
    /// so that they cannot hide files of their own layer. `None` if all layers are unpacked into
    /// one directory, in which case files are deleted immediately.
    whiteouts: Option<Vec<Whiteout>>,
    unchecked_bytes: u64,
    expanded_bytes: u64,
    expanded_bytes_max: u64,
    buffer: Vec<u8>,
}

/// The destination of a tar entry: its open parent directory and its file name.
struct Target {
    dir: Directory,
    name: OsString,
    path: Vec<OsString>,
}

impl<'a> LayerWriter<'a> {
    fn new(
        layer: &'a Layer,
        root: &'a mut Root,
        ids: IdRange,
        limits: Limits,
    ) -> Result<LayerWriter<'a>, ImageError> {
        Ok(LayerWriter {
            root,
            ids,
            limits,
            written: WrittenEntries::default(),
            layer,
            whiteouts: None,
            unchecked_bytes: 0,
            expanded_bytes: 0,
            expanded_bytes_max: EXPANSION_BASE_BYTES + layer.stored_bytes()? * EXPANSION_RATIO_MAX,
            buffer: vec![0; BUFFER_BYTES],
        })
    }

    fn run(mut self) -> Result<(), ImageError> {
        let mut blob = self.layer.open()?;
        let unpacked = self.unpack(&mut blob);
        if !matches!(unpacked, Err(ImageError::NoSpace)) {
            // A corrupt blob causes follow-on errors, so report the digest mismatch first.
            blob.finish().map_err(ImageError::read(self.layer.name()))?;
        }
        unpacked?;

        self.whiteouts
            .take()
            .into_iter()
            .flatten()
            .try_for_each(|whiteout| self.write_whiteout(&whiteout))
    }

    fn unpack(&mut self, blob: impl Read) -> Result<(), ImageError> {
        let layer = self.layer;
        let read = || ImageError::read(layer.name());
        let at_eof = Cell::new(false);
        let tar = PaddingReader { inner: decode(blob).map_err(read())?, bytes: 0, at_eof: &at_eof };
        let (reader, budget) = HeaderLimit::new(tar);
        let mut archive = tar::Archive::new(reader);

        let mut skip_budget = SKIPPED_BYTES_MAX;
        let too_large = |max: String| ImageError::TooLarge { what: "a layer".to_owned(), max };
        for (count, entry) in (1..).zip(archive.entries().map_err(read())?) {
            let mut entry = entry.map_err(read())?;
            if count > self.limits.entries_max {
                return Err(too_large(format!("{} entries", self.limits.entries_max)));
            }

            self.unpack_entry(&mut entry, &budget)?;
            self.count_inodes()?;

            // Drain the entry, so that its content is not charged to the next entry's header limit.
            budget.lift_limit();
            let skipped = io::copy(&mut (&mut entry).take(skip_budget + 1), &mut io::sink());
            skip_budget = skip_budget
                .checked_sub(skipped.map_err(read())?)
                .ok_or_else(|| too_large(format!("{SKIPPED_BYTES_MAX} bytes outside of files")))?;
            budget.limit_to_headers();

            if at_eof.get() {
                return reject(&entry, "it is truncated");
            }
        }
        Ok(())
    }

    /// Counts a tar entry's inode overhead toward the limits on layer size and free disk space. The
    /// entry costs one inode for each directory that it created, and at least one.
    fn count_inodes(&mut self) -> Result<(), ImageError> {
        let bytes = self.root.take_new_directories().max(1) * INODE_BYTES;
        self.count_expansion(bytes)?;
        self.count_written(bytes)
    }

    fn count_expansion(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.expanded_bytes = self.expanded_bytes.saturating_add(bytes);
        if self.expanded_bytes > self.expanded_bytes_max {
            return Err(ImageError::DecompressionBomb { mebibytes: self.expanded_bytes_max >> 20 });
        }
        Ok(())
    }

    fn count_written(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= SPACE_CHECK_INTERVAL_BYTES {
            self.unchecked_bytes = 0;
            if self.root.free_bytes()? < self.limits.free_bytes_min {
                return Err(ImageError::NoSpace);
            }
        }
        Ok(())
    }

    fn write_whiteout(&mut self, whiteout: &Whiteout) -> Result<(), ImageError> {
        let Whiteout { parent, name } = whiteout;
        let dir = self.root.create_dir(parent)?;
        let result = match name.as_deref() {
            None => make_opaque(&dir.fd),
            Some(name) => match mknodat(&dir.fd, name, SFlag::S_IFCHR, Mode::empty(), 0) {
                // An existing directory becomes opaque. Any other file already shadows the lower
                // layers.
                Err(Errno::EEXIST) => {
                    dir.open_child(name).map_or(Ok(()), |child| make_opaque(child.fd))
                }
                created => created,
            },
        };
        result.map_err(write_error(parent))?;
        self.count_inodes()
    }

    fn unpack_entry<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        budget: &ReadBudget,
    ) -> Result<(), ImageError> {
        let kind = entry.header().entry_type();
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }

        let path = split_path(&entry.path_bytes(), self.limits.depth_max)?;
        let Some((name, parent)) = path.split_last() else {
            return self.unpack_root(entry);
        };
        match EntryName::parse(name) {
            EntryName::Plain => {}
            EntryName::Internal => return Ok(()),
            EntryName::Invalid => return reject(entry, "it is a whiteout for an invalid name"),
            EntryName::Whiteout(hidden) => return self.apply_whiteout(parent, Some(hidden)),
            EntryName::OpaqueDir => return self.apply_whiteout(parent, None),
        }

        let dir = match kind {
            EntryType::Regular
            | EntryType::Continuous
            | EntryType::GNUSparse
            | EntryType::Directory
            | EntryType::Symlink
            | EntryType::Link => self.root.create_dir(parent)?,
            // The runtime creates the few devices that a container needs.
            _ => return Ok(()),
        };

        let target = Target { dir, name: name.clone(), path };
        match kind {
            EntryType::Directory => self.unpack_dir(entry, &target)?,
            EntryType::Symlink => self.unpack_symlink(entry, &target)?,
            EntryType::Link => self.unpack_hard_link(entry, &target)?,
            _ => {
                budget.lift_limit();
                self.unpack_file(entry, &target)?;
            }
        }

        // These names are only needed when whiteouts are applied immediately.
        if self.whiteouts.is_none() {
            self.written.insert(&target.dir, &target.name);
        }
        Ok(())
    }

    fn unpack_root<R: Read>(&mut self, entry: &Entry<'_, R>) -> Result<(), ImageError> {
        if entry.header().entry_type() != EntryType::Directory {
            return reject(entry, "it replaces the root with a non-directory");
        }

        // As in Docker, an overlay layer cannot change the permissions of the container's root
        // directory.
        if self.whiteouts.is_none() {
            let dir = self.root.create_dir(&[])?;
            self.change_owner(entry, &Target { dir, name: ".".into(), path: Vec::new() })?;
            let (mode, modified) = self.mode_and_time(entry)?;
            self.root.defer_attributes(Vec::new(), mode, modified);
        }
        Ok(())
    }

    /// Applies or queues a whiteout (deletion marker), which hides `parent/name` in lower image
    /// layers. If `name` is `None`, it hides everything that lower layers have in `parent`.
    fn apply_whiteout(
        &mut self,
        parent: &[OsString],
        name: Option<&OsStr>,
    ) -> Result<(), ImageError> {
        if let Some(whiteouts) = &mut self.whiteouts {
            whiteouts.push(Whiteout { parent: parent.to_vec(), name: name.map(OsStr::to_owned) });
            return Ok(());
        }

        let Some(dir) = self.root.open_dir(parent)? else {
            return Ok(());
        };
        let removed = match name {
            Some(name) => remove(&dir, name, &mut self.written, Keep::Written),
            None => remove_content(&dir, &mut self.written, Keep::Written),
        };
        removed.map(drop).map_err(write_error(parent))
    }

    fn unpack_dir<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        // A directory merges with an existing directory and replaces anything else.
        if target.dir.open_child(&target.name).is_err() {
            self.remove_existing(target)?;
            self.root.create_dir(&target.path)?;
        }

        self.change_owner(entry, target)?;
        let (mode, modified) = self.mode_and_time(entry)?;
        self.root.defer_attributes(target.path.clone(), mode, modified);
        Ok(())
    }

    fn unpack_symlink<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let link = entry.link_name_bytes().unwrap_or_default();
        if link.is_empty() || link.contains(&0) {
            return reject(entry, "it is a symlink without a valid target");
        }

        self.remove_existing(target)?;
        symlinkat(&*link, &target.dir.fd, target.name.as_os_str())
            .map_err(write_error(&target.path))?;
        self.change_owner(entry, target)?;

        let (_, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::new(modified, 0);
        let dir = &target.dir.fd;
        let name = target.name.as_os_str();
        utimensat(dir, name, &time, &time, UtimensatFlags::NoFollowSymlink)
            .map_err(write_error(&target.path))
    }

    fn unpack_hard_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let link = entry.link_name_bytes().unwrap_or_default();
        let path = split_path(&link, self.limits.depth_max)?;
        let Some((name, parent)) = path.split_last() else {
            return reject(entry, "it is a hard link to the root");
        };
        let missing =
            || ImageError::MissingLinkTarget(String::from_utf8_lossy(&entry.path_bytes()).into());
        let Some(dir) = self.root.open_dir(parent)? else {
            return Err(missing());
        };
        if (dir.inode, name) == (target.dir.inode, &target.name) {
            return Ok(());
        }

        self.remove_existing(target)?;
        let old = name.as_os_str();
        let new = target.name.as_os_str();
        match linkat(&dir.fd, old, &target.dir.fd, new, AtFlags::empty()) {
            Ok(()) => Ok(()),
            Err(Errno::ENOENT) => Err(missing()),
            Err(Errno::EPERM) => reject(entry, "it is a hard link to a directory"),
            Err(errno) => Err(write_error(&target.path)(errno)),
        }
    }

    fn unpack_file<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        self.count_expansion(entry.size())?;
        self.remove_existing(target)?;

        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let created = openat(&target.dir.fd, target.name.as_os_str(), flags, Mode::S_IRUSR);
        let mut file = File::from(created.map_err(write_error(&target.path))?);
        self.copy_content(entry, &mut file, target)?;

        let (mode, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::new(modified, 0);
        let owner = self.owner(entry)?;
        // In rootless mode, a setuid file would belong to the daemon's user.
        let mode = if owner.is_some() { mode } else { mode & 0o777 };
        owner
            .map_or(Ok(()), |(user, group)| fchown(&file, Some(user), Some(group)))
            .and_then(|()| fchmod(&file, Mode::from_bits_truncate(mode)))
            .and_then(|()| futimens(&file, &time, &time))
            .map_err(write_error(&target.path))?;

        let Some(value) = owner.and_then(|_| file_capabilities(entry)) else { return Ok(()) };
        let result = fsetxattr(&file, "security.capability", &value, XattrFlags::empty());
        match result.map_err(|errno| Errno::from_raw(errno.raw_os_error())) {
            // As in Docker, an image still runs on a node that cannot store capabilities.
            Err(Errno::EOPNOTSUPP | Errno::EPERM) => Ok(()),
            result => result.map_err(write_error(&target.path)),
        }
    }

    fn copy_content<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        file: &mut File,
        target: &Target,
    ) -> Result<(), ImageError> {
        loop {
            let count =
                entry.read(&mut self.buffer).map_err(ImageError::read(self.layer.name()))?;
            if count == 0 {
                return Ok(());
            }
            self.count_written(count as u64)?;
            file.write_all(&self.buffer[..count]).map_err(write_error(&target.path))?;
        }
    }

    /// Removes any existing file or directory at `target`.
    fn remove_existing(&mut self, target: &Target) -> Result<(), ImageError> {
        remove(&target.dir, &target.name, &mut self.written, Keep::Nothing)
            .map(drop)
            .map_err(write_error(&target.path))
    }

    /// Sets the owner of a directory or symlink from its tar entry.
    fn change_owner<R: Read>(
        &self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let Some((user, group)) = self.owner(entry)? else {
            return Ok(());
        };
        let dir = &target.dir.fd;
        let name = target.name.as_os_str();
        fchownat(dir, name, Some(user), Some(group), AtFlags::AT_SYMLINK_NOFOLLOW)
            .map_err(write_error(&target.path))
    }

    /// Maps the entry's owner to a host UID and GID. Returns `None` in rootless mode, where all
    /// files belong to the current user.
    fn owner<R: Read>(&self, entry: &Entry<'_, R>) -> Result<Option<(Uid, Gid)>, ImageError> {
        if self.ids.count == 1 {
            return Ok(None);
        }

        let header = entry.header();
        let IdRange { first, count } = self.ids;
        let on_host = |id: u64| match u32::try_from(id) {
            Ok(id) if id < count => first + id,
            _ => first + NOBODY.min(count - 1),
        };
        let user = on_host(self.numeric_field(&header.as_old().uid, header.uid())?);
        let group = on_host(self.numeric_field(&header.as_old().gid, header.gid())?);
        Ok(Some((Uid::from_raw(user), Gid::from_raw(group))))
    }

    fn mode_and_time<R: Read>(&self, entry: &Entry<'_, R>) -> Result<(u32, i64), ImageError> {
        let header = entry.header();
        let modified = self.numeric_field(&header.as_old().mtime, header.mtime())?;
        let mode = self.numeric_field(&header.as_old().mode, header.mode())?;
        Ok((mode & 0o7777, i64::try_from(modified).unwrap_or(i64::MAX)))
    }

    /// Returns the value of a numeric header field. Some tools leave fields blank, which is treated
    /// as 0.
    fn numeric_field<T: Default>(
        &self,
        field: &[u8],
        parsed: io::Result<T>,
    ) -> Result<T, ImageError> {
        if field.iter().all(|byte| matches!(byte, 0 | b' ')) {
            Ok(T::default())
        } else {
            parsed.map_err(ImageError::read(self.layer.name()))
        }
    }
}

/// Returns an entry's file capabilities in revision 2 of the kernel's format. Revision 3 appends
/// the root user of the namespace that built the image, which means nothing on this node.
fn file_capabilities<R: Read>(entry: &mut Entry<'_, R>) -> Option<[u8; 20]> {
    let mut records = entry.pax_extensions().ok()??.flatten();
    let record = records.find(|record| record.key() == Ok("SCHILY.xattr.security.capability"))?;
    let mut value: [u8; 20] = *record.value_bytes().first_chunk()?;
    let effective_flag = value[0] & 1;
    value[..4].copy_from_slice(&[effective_flag, 0, 0, 2]);
    Some(value)
}

fn reject<R: Read>(entry: &Entry<'_, R>, reason: &str) -> Result<(), ImageError> {
    let entry = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    Err(ImageError::Rejected { entry, reason: reason.to_owned() })
}

/// A reader that zero-pads the last block of a tar stream, because `umoci insert` omits the padding
/// after the last file.
struct PaddingReader<'a, R> {
    inner: R,
    bytes: u64,
    at_eof: &'a Cell<bool>,
}

impl<R: Read> Read for PaddingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.inner.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            self.at_eof.set(true);
            count = buffer.len().min((self.bytes.wrapping_neg() % BLOCK_BYTES) as usize);
            buffer[..count].fill(0);
        }
        self.bytes += count as u64;
        Ok(count)
    }
}
