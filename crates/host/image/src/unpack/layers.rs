//! Unpacks the layers of an image.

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
use tar::{Entry, EntryType};

use crate::streams::{Allowance, HeaderLimit};
use crate::unpack::root::{
    EntryName, Folder, IdRange, Keep, Root, Written, remove, remove_content, split_path,
    write_error,
};
use crate::unpack::stack::make_opaque;
use crate::{ImageError, Layer, decode};

/// Limits for unpacking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Unpacking fails when the disk has less room than this.
    pub free_bytes_min: u64,
    /// Entries of one layer. Their names are kept in memory.
    pub entries_max: u64,
    /// Parts of a path.
    pub depth_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { free_bytes_min: 0, entries_max: 4_000_000, depth_max: 128 }
    }
}

/// Unpacks `layers`, lowest first, into the folder `rootfs`. After an error the folder holds a part
/// of the image.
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
    root.set_folder_attributes()
}

/// Unpacks one layer into a folder of its own. What it hides is marked as overlayfs expects it.
pub fn unpack_for_overlay(
    layer: &Layer,
    folder: &Path,
    ids: IdRange,
    limits: Limits,
) -> Result<(), ImageError> {
    let mut root = Root::open(folder, ids, limits.depth_max)?;
    LayerWriter { whiteouts: Some(Vec::new()), ..LayerWriter::new(layer, &mut root, ids, limits)? }
        .run()?;
    root.set_folder_attributes()
}

const BUFFER_BYTES: usize = 128 << 10;
const BLOCK_BYTES: u64 = 512;

/// The free space is looked at each time that so much was written.
const ROOM_CHECK_BYTES: u64 = 8 << 20;

/// The disk space that is counted for each entry and directory, in addition to its content.
const INODE_BYTES: u64 = 4096;

/// A layer may expand to this size, plus [`EXPANSION_RATIO_MAX`] times its own.
const EXPANSION_BASE_BYTES: u64 = 1 << 30;

/// Slightly more than gzip can achieve. zstd, sparse files and implied directories have no such bound.
const EXPANSION_RATIO_MAX: u64 = 1100;

/// Content of entries that are no files. Honest layers have next to none.
const SKIPPED_BYTES_MAX: u64 = 64 << 20;

/// The owner of files whose id no container has, as the kernel shows such ids.
const NOBODY: u32 = 65_534;

/// A folder, and the name in it that is hidden. `None`: all its names.
type Whiteout = (Vec<OsString>, Option<OsString>);

/// Unpacks one layer.
struct LayerWriter<'a> {
    root: &'a mut Root,
    ids: IdRange,
    limits: Limits,
    written: Written,
    layer: &'a Layer,
    /// They are marked at the end, because they hide nothing of their own layer. `None`: they remove
    /// what lower layers have put into the same root.
    whiteouts: Option<Vec<Whiteout>>,
    unchecked_bytes: u64,
    expanded_bytes: u64,
    expanded_bytes_max: u64,
    buffer: Vec<u8>,
}

/// Where an entry belongs: its open folder and its name in there.
struct Target {
    folder: Folder,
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
            written: Written::default(),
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
        if !matches!(unpacked, Err(ImageError::NoRoom)) {
            // A damaged blob also causes other errors. Report the damage instead.
            blob.finish().map_err(ImageError::read(self.layer.name()))?;
        }
        unpacked?;
        self.whiteouts.take().into_iter().flatten().try_for_each(|it| self.mark(&it))
    }

    fn unpack(&mut self, blob: impl Read) -> Result<(), ImageError> {
        let layer = self.layer;
        let read = || ImageError::read(layer.name());
        let has_ended = Cell::new(false);
        let tar = Padded { inner: decode(blob).map_err(read())?, bytes: 0, has_ended: &has_ended };
        let (guard, allowance) = HeaderLimit::new(tar);
        let mut archive = tar::Archive::new(guard);
        let mut may_skip = SKIPPED_BYTES_MAX;
        let too_large = |max: String| ImageError::TooLarge { what: "a layer".to_owned(), max };
        for (count, entry) in (1..).zip(archive.entries().map_err(read())?) {
            let mut entry = entry.map_err(read())?;
            if count > self.limits.entries_max {
                return Err(too_large(format!("{} entries", self.limits.entries_max)));
            }
            self.unpack_entry(&mut entry, &allowance)?;
            self.count_inodes()?;
            // The rest of this entry's content does not count as headers of the next entry.
            allowance.content();
            let skipped = io::copy(&mut (&mut entry).take(may_skip + 1), &mut io::sink());
            may_skip = may_skip
                .checked_sub(skipped.map_err(read())?)
                .ok_or_else(|| too_large(format!("{SKIPPED_BYTES_MAX} bytes outside of files")))?;
            allowance.headers_only();
            if has_ended.get() {
                return refuse(&entry, "the layer ends in the middle of it");
            }
        }
        Ok(())
    }

    /// Counts an entry and the directories that were created for it.
    fn count_inodes(&mut self) -> Result<(), ImageError> {
        let bytes = self.root.take_new_directories().max(1) * INODE_BYTES;
        self.count_expansion(bytes)?;
        self.count_written(bytes)
    }

    fn count_expansion(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.expanded_bytes = self.expanded_bytes.saturating_add(bytes);
        if self.expanded_bytes > self.expanded_bytes_max {
            return Err(ImageError::Bomb { mebibytes: self.expanded_bytes_max >> 20 });
        }
        Ok(())
    }

    fn count_written(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= ROOM_CHECK_BYTES {
            self.unchecked_bytes = 0;
            if self.root.free_bytes()? < self.limits.free_bytes_min {
                return Err(ImageError::NoRoom);
            }
        }
        Ok(())
    }

    fn mark(&mut self, (above, name): &Whiteout) -> Result<(), ImageError> {
        let folder = self.root.create_folder(above)?;
        let marked = match name.as_deref() {
            None => make_opaque(&folder.fd),
            Some(name) => match mknodat(&folder.fd, name, SFlag::S_IFCHR, Mode::empty(), 0) {
                // A file hides what is below it anyway.
                Err(Errno::EEXIST) => folder.inner(name).map_or(Ok(()), |it| make_opaque(it.fd)),
                created => created,
            },
        };
        marked.map_err(write_error(above))?;
        self.count_inodes()
    }

    fn unpack_entry<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        allowance: &Allowance,
    ) -> Result<(), ImageError> {
        let kind = entry.header().entry_type();
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let path = split_path(&entry.path_bytes(), self.limits.depth_max)?;
        let Some((name, above)) = path.split_last() else {
            return self.unpack_root(entry);
        };
        match EntryName::parse(name) {
            EntryName::Plain => {}
            EntryName::Internal => return Ok(()),
            EntryName::Invalid => return refuse(entry, "it hides a name that no folder can have"),
            EntryName::Whiteout(hidden) => return self.hide(above, Some(hidden)),
            EntryName::OpaqueFolder => return self.hide(above, None),
        }
        let folder = match kind {
            EntryType::Regular
            | EntryType::Continuous
            | EntryType::GNUSparse
            | EntryType::Directory
            | EntryType::Symlink
            | EntryType::Link => self.root.create_folder(above)?,
            // The runtime creates the few devices that a container needs.
            _ => return Ok(()),
        };
        let target = Target { folder, name: name.clone(), path };
        match kind {
            EntryType::Directory => self.unpack_folder(entry, &target)?,
            EntryType::Symlink => self.unpack_link(entry, &target)?,
            EntryType::Link => self.unpack_hard_link(entry, &target)?,
            _ => {
                allowance.content();
                self.unpack_file(entry, &target)?;
            }
        }
        // Only whiteouts that are applied at once need these names.
        if self.whiteouts.is_none() {
            self.written.insert(&target.folder, &target.name);
        }
        Ok(())
    }

    fn unpack_root<R: Read>(&mut self, entry: &Entry<'_, R>) -> Result<(), ImageError> {
        if entry.header().entry_type() != EntryType::Directory {
            return refuse(entry, "it names the root, but is not a folder");
        }
        // As with Docker, a layer does not decide who may enter the root of a container.
        if self.whiteouts.is_none() {
            let folder = self.root.create_folder(&[])?;
            self.change_owner(entry, &Target { folder, name: ".".into(), path: Vec::new() })?;
            let (mode, modified) = self.mode_and_time(entry)?;
            self.root.remember_attributes(Vec::new(), mode, modified);
        }
        Ok(())
    }

    /// Removes a name that lower layers have in a folder, or all of their names.
    fn hide(&mut self, above: &[OsString], name: Option<&OsStr>) -> Result<(), ImageError> {
        if let Some(whiteouts) = &mut self.whiteouts {
            whiteouts.push((above.to_vec(), name.map(OsStr::to_owned)));
            return Ok(());
        }
        let Some(folder) = self.root.folder(above)? else {
            return Ok(());
        };
        let removed = match name {
            Some(name) => remove(&folder, name, &mut self.written, Keep::Written),
            None => remove_content(&folder, &mut self.written, Keep::Written),
        };
        removed.map(drop).map_err(write_error(above))
    }

    fn unpack_folder<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        // A folder merges with an existing folder and replaces anything else.
        if target.folder.inner(&target.name).is_err() {
            self.remove_existing(target)?;
            self.root.create_folder(&target.path)?;
        }
        self.change_owner(entry, target)?;
        let (mode, modified) = self.mode_and_time(entry)?;
        self.root.remember_attributes(target.path.clone(), mode, modified);
        Ok(())
    }

    fn unpack_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let link = entry.link_name_bytes().unwrap_or_default();
        if link.is_empty() || link.contains(&0) {
            return refuse(entry, "it is a link without a valid target");
        }
        self.remove_existing(target)?;
        symlinkat(&*link, &target.folder.fd, target.name.as_os_str())
            .map_err(write_error(&target.path))?;
        self.change_owner(entry, target)?;
        let (_, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::new(modified, 0);
        let (folder, name) = (&target.folder.fd, target.name.as_os_str());
        utimensat(folder, name, &time, &time, UtimensatFlags::NoFollowSymlink)
            .map_err(write_error(&target.path))
    }

    fn unpack_hard_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let link = entry.link_name_bytes().unwrap_or_default();
        let path = split_path(&link, self.limits.depth_max)?;
        let Some((name, above)) = path.split_last() else {
            return refuse(entry, "it is a hard link to the root");
        };
        let Some(folder) = self.root.folder(above)? else {
            return refuse(entry, "it is a hard link to a missing file");
        };
        if (folder.inode, name) == (target.folder.inode, &target.name) {
            return Ok(());
        }
        self.remove_existing(target)?;
        let (old, new) = (name.as_os_str(), target.name.as_os_str());
        match linkat(&folder.fd, old, &target.folder.fd, new, AtFlags::empty()) {
            Ok(()) => Ok(()),
            Err(Errno::ENOENT | Errno::EPERM) => {
                refuse(entry, "it is a hard link, but its target is missing or not a file")
            }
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
        let created = openat(&target.folder.fd, target.name.as_os_str(), flags, Mode::S_IRUSR);
        let mut file = File::from(created.map_err(write_error(&target.path))?);
        self.copy_content(entry, &mut file, target)?;
        let (mode, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::new(modified, 0);
        self.owner(entry)?
            .map_or(Ok(()), |(user, group)| fchown(&file, Some(user), Some(group)))
            // No setuid, setgid and sticky bits.
            .and_then(|()| fchmod(&file, Mode::from_bits_truncate(mode & 0o777)))
            .and_then(|()| futimens(&file, &time, &time))
            .map_err(write_error(&target.path))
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

    /// Removes what an entry replaces.
    fn remove_existing(&mut self, target: &Target) -> Result<(), ImageError> {
        remove(&target.folder, &target.name, &mut self.written, Keep::Nothing)
            .map(drop)
            .map_err(write_error(&target.path))
    }

    /// Changes the owner of a folder or link.
    fn change_owner<R: Read>(
        &self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let Some((user, group)) = self.owner(entry)? else {
            return Ok(());
        };
        let (folder, name) = (&target.folder.fd, target.name.as_os_str());
        fchownat(folder, name, Some(user), Some(group), AtFlags::AT_SYMLINK_NOFOLLOW)
            .map_err(write_error(&target.path))
    }

    /// The owner on the host. `None`: the files belong to the user who unpacks them.
    fn owner<R: Read>(&self, entry: &Entry<'_, R>) -> Result<Option<(Uid, Gid)>, ImageError> {
        if self.ids.count == 1 {
            return Ok(None);
        }
        let (header, IdRange { first, count }) = (entry.header(), self.ids);
        let on_host = |id: u64| match u32::try_from(id) {
            Ok(id) if id < count => first + id,
            _ => first + NOBODY.min(count - 1),
        };
        let user = on_host(self.number(&header.as_old().uid, header.uid())?);
        let group = on_host(self.number(&header.as_old().gid, header.gid())?);
        Ok(Some((Uid::from_raw(user), Gid::from_raw(group))))
    }

    fn mode_and_time<R: Read>(&self, entry: &Entry<'_, R>) -> Result<(u32, i64), ImageError> {
        let header = entry.header();
        let modified = self.number(&header.as_old().mtime, header.mtime())?;
        let mode = self.number(&header.as_old().mode, header.mode())?;
        Ok((mode & 0o7777, i64::try_from(modified).unwrap_or(i64::MAX)))
    }

    /// Some tools leave a field of a header blank, which means 0.
    fn number<T: Default>(&self, field: &[u8], parsed: io::Result<T>) -> Result<T, ImageError> {
        match field.iter().all(|byte| matches!(byte, 0 | b' ')) {
            true => Ok(T::default()),
            false => parsed.map_err(ImageError::read(self.layer.name())),
        }
    }
}

fn refuse<R: Read>(entry: &Entry<'_, R>, why: &str) -> Result<(), ImageError> {
    let entry = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    Err(ImageError::Refused { entry, why: why.to_owned() })
}

/// Fills the last block of a tar. `umoci insert` writes none of it behind the last file.
struct Padded<'a, R> {
    inner: R,
    bytes: u64,
    has_ended: &'a Cell<bool>,
}

impl<R: Read> Read for Padded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.inner.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            self.has_ended.set(true);
            count = buffer.len().min((self.bytes.wrapping_neg() % BLOCK_BYTES) as usize);
            buffer[..count].fill(0);
        }
        self.bytes += count as u64;
        Ok(count)
    }
}
