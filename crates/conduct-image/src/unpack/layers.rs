//! Unpacks the layers of an image over each other.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::rc::Rc;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, UtimensatFlags, fchmod, futimens, utimensat};
use nix::sys::time::{TimeSpec, TimeValLike as _};
use nix::unistd::{Gid, Uid, fchown, fchownat, linkat, symlinkat};
use tar::{Entry, EntryType};

use crate::streams::{Allowance, HeaderLimit};
use crate::unpack::root::{
    EntryName, Folder, IdRange, Keep, Root, Written, remove, remove_content, split_path,
};
use crate::{ImageError, Layer, decode};

/// Limits for unpacking an image. They count real content, not the sizes that headers claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Total size of all files.
    pub bytes_max: u64,
    /// Entries of all layers together.
    pub entries_max: u64,
    /// Parts of a path.
    pub depth_max: usize,
    /// Unpacked bytes for each byte of a layer. Applies above [`Limits::RATIO_FROM_BYTES`].
    pub ratio_max: u64,
}

impl Limits {
    /// Smaller layers can have any ratio, because honest images contain files of zeros.
    pub const RATIO_FROM_BYTES: u64 = 256 << 20;
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { bytes_max: 16 << 30, entries_max: 1_000_000, depth_max: 128, ratio_max: 200 }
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
    let mut budget = Budget { limits, entries: 0, bytes: 0 };
    let mut root = Root::open(rootfs, ids, limits.depth_max)?;
    for layer in layers {
        unpack_layer(layer, &mut root, ids, &mut budget)?;
    }
    root.set_folder_attributes()
}

const BUFFER_BYTES: usize = 64 << 10;

fn unpack_layer(
    layer: &Layer,
    root: &mut Root,
    ids: IdRange,
    budget: &mut Budget,
) -> Result<(), ImageError> {
    let (mut blob, bytes_read) = Counted::new(layer.open()?);
    let mut unpacker = Unpacker { root, ids, budget, written: Written::default(), layer };
    let unpacked = unpacker.unpack(&mut blob, bytes_read);
    match unpacked {
        // A damaged blob also causes errors of the decoder. Report the damage instead.
        Ok(()) | Err(ImageError::Read { .. }) => {
            blob.inner.finish().map_err(ImageError::read(layer.name()))?;
            unpacked
        }
        refused => refused,
    }
}

/// Unpacks one layer.
struct Unpacker<'a> {
    root: &'a mut Root,
    ids: IdRange,
    budget: &'a mut Budget,
    written: Written,
    layer: &'a Layer,
}

/// Where an entry belongs: its open folder and its name in there.
struct Target {
    folder: Folder,
    name: OsString,
    path: Vec<OsString>,
}

impl Unpacker<'_> {
    fn unpack(&mut self, blob: impl Read, bytes_read: Rc<Cell<u64>>) -> Result<(), ImageError> {
        let layer = self.layer;
        let read = || ImageError::read(layer.name());
        let limits = self.budget.limits;
        let tar = RatioLimit { inner: decode(blob).map_err(read())?, bytes: 0, bytes_read, limits };
        let (guard, allowance) = HeaderLimit::new(tar);
        let mut archive = tar::Archive::new(guard);
        for entry in archive.entries().map_err(read())? {
            let mut entry = entry.map_err(read())?;
            self.budget.count_entry()?;
            self.unpack_entry(&mut entry, &allowance)?;
            // The rest of this entry's content does not count as headers of the next entry.
            allowance.content();
            io::copy(&mut entry, &mut io::sink()).map_err(read())?;
            allowance.headers_only();
        }
        Ok(())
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
        let path = split_path(&entry.path_bytes(), self.budget.limits.depth_max)?;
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
        self.written.insert(&target.folder, &target.name);
        Ok(())
    }

    fn unpack_root<R: Read>(&mut self, entry: &Entry<'_, R>) -> Result<(), ImageError> {
        if entry.header().entry_type() != EntryType::Directory {
            return refuse(entry, "it names the root, but is not a folder");
        }
        let (mode, modified) = self.mode_and_time(entry)?;
        self.root.remember_attributes(Vec::new(), mode, modified);
        Ok(())
    }

    /// Removes a name that lower layers have in a folder, or all of their names.
    fn hide(&mut self, above: &[OsString], name: Option<&OsStr>) -> Result<(), ImageError> {
        let Some(folder) = self.root.folder(above)? else {
            return Ok(());
        };
        let removed = match name {
            Some(name) => remove(&folder, name, &mut self.written, Keep::Written),
            None => remove_content(&folder, &mut self.written, Keep::Written),
        };
        removed.map(drop).map_err(self.root.failed(above))
    }

    fn unpack_folder<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        // A folder merges with an existing folder and replaces anything else.
        if target.folder.inner(&target.name).is_err() {
            self.remove_existing(target)?;
            self.root.create_in(&target.folder, &target.name, 0o700).map_err(
                |errno| match errno {
                    Errno::ELOOP => refusal(entry, "it lies too deep behind links"),
                    errno => self.root.failed(&target.path)(errno),
                },
            )?;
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
            .map_err(self.root.failed(&target.path))?;
        self.change_owner(entry, target)?;
        let (_, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::seconds(modified);
        let (folder, name) = (&target.folder.fd, target.name.as_os_str());
        utimensat(folder, name, &time, &time, UtimensatFlags::NoFollowSymlink)
            .map_err(self.root.failed(&target.path))
    }

    fn unpack_hard_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        let link = entry.link_name_bytes().unwrap_or_default();
        let path = split_path(&link, self.budget.limits.depth_max)?;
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
            Err(errno) => Err(self.root.failed(&target.path)(errno)),
        }
    }

    fn unpack_file<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        target: &Target,
    ) -> Result<(), ImageError> {
        self.remove_existing(target)?;
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let created = openat(&target.folder.fd, target.name.as_os_str(), flags, Mode::S_IRUSR);
        let mut file = File::from(created.map_err(self.root.failed(&target.path))?);
        self.copy_content(entry, &mut file, target)?;
        let (mode, modified) = self.mode_and_time(entry)?;
        let time = TimeSpec::seconds(modified);
        self.owner(entry)?
            .map_or(Ok(()), |(user, group)| fchown(&file, Some(user), Some(group)))
            // No setuid, setgid and sticky bits.
            .and_then(|()| fchmod(&file, Mode::from_bits_truncate(mode & 0o777)))
            .and_then(|()| futimens(&file, &time, &time))
            .map_err(self.root.failed(&target.path))
    }

    fn copy_content<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        file: &mut File,
        target: &Target,
    ) -> Result<(), ImageError> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = entry.read(&mut buffer).map_err(ImageError::read(self.layer.name()))?;
            if count == 0 {
                return Ok(());
            }
            self.budget.count_bytes(count as u64)?;
            let path = || self.root.host_path(&target.path);
            file.write_all(&buffer[..count]).map_err(|source| ImageError::write(path())(source))?;
        }
    }

    /// Removes what an entry replaces.
    fn remove_existing(&mut self, target: &Target) -> Result<(), ImageError> {
        remove(&target.folder, &target.name, &mut self.written, Keep::Nothing)
            .map(drop)
            .map_err(self.root.failed(&target.path))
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
            .map_err(self.root.failed(&target.path))
    }

    /// The owner on the host. `None`: the files belong to the user who unpacks them.
    fn owner<R: Read>(&self, entry: &Entry<'_, R>) -> Result<Option<(Uid, Gid)>, ImageError> {
        if self.ids.count == 1 {
            return Ok(None);
        }
        let header = entry.header();
        let read = || ImageError::read(self.layer.name());
        let user = host_id(self.ids, header.uid().map_err(read())?)?;
        let group = host_id(self.ids, header.gid().map_err(read())?)?;
        Ok(Some((Uid::from_raw(user), Gid::from_raw(group))))
    }

    fn mode_and_time<R: Read>(&self, entry: &Entry<'_, R>) -> Result<(u32, i64), ImageError> {
        let header = entry.header();
        let read = || ImageError::read(self.layer.name());
        let modified = header.mtime().map_err(read())?;
        Ok((header.mode().map_err(read())? & 0o7777, i64::try_from(modified).unwrap_or(i64::MAX)))
    }
}

fn host_id(ids: IdRange, id: u64) -> Result<u32, ImageError> {
    let offset = u32::try_from(id).ok().filter(|offset| *offset < ids.count);
    offset.and_then(|offset| ids.first.checked_add(offset)).ok_or_else(|| ImageError::Unsupported {
        what: format!("user or group {id}"),
        why: format!("containers have {} ids here", ids.count),
    })
}

fn refuse<R: Read>(entry: &Entry<'_, R>, why: &str) -> Result<(), ImageError> {
    Err(refusal(entry, why))
}

fn refusal<R: Read>(entry: &Entry<'_, R>, why: &str) -> ImageError {
    let entry = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    ImageError::Refused { entry, why: why.to_owned() }
}

/// Counts the unpacked entries and bytes and compares them with the limits.
struct Budget {
    limits: Limits,
    entries: u64,
    bytes: u64,
}

impl Budget {
    fn count_entry(&mut self) -> Result<(), ImageError> {
        self.entries += 1;
        if self.entries > self.limits.entries_max {
            let max = format!("{} entries", self.limits.entries_max);
            return Err(ImageError::TooLarge { what: "the image".to_owned(), max });
        }
        Ok(())
    }

    fn count_bytes(&mut self, bytes: u64) -> Result<(), ImageError> {
        self.bytes += bytes;
        if self.bytes > self.limits.bytes_max {
            let max = format!("{} bytes", self.limits.bytes_max);
            return Err(ImageError::TooLarge { what: "the unpacked image".to_owned(), max });
        }
        Ok(())
    }
}

/// Counts the bytes that are read through it.
struct Counted<R> {
    inner: R,
    count: Rc<Cell<u64>>,
}

impl<R> Counted<R> {
    fn new(inner: R) -> (Counted<R>, Rc<Cell<u64>>) {
        let count = Rc::new(Cell::new(0));
        (Counted { inner, count: count.clone() }, count)
    }
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.count.set(self.count.get() + count as u64);
        Ok(count)
    }
}

/// Stops a decompression bomb anywhere in the tar: in a file, between entries or after the last one.
struct RatioLimit<R> {
    inner: R,
    /// Decompressed so far.
    bytes: u64,
    /// Compressed bytes that were read for them.
    bytes_read: Rc<Cell<u64>>,
    limits: Limits,
}

impl<R: Read> Read for RatioLimit<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes += count as u64;
        let max = self.bytes_read.get().saturating_mul(self.limits.ratio_max);
        if self.bytes > max.max(Limits::RATIO_FROM_BYTES) {
            return Err(ImageError::TooLarge {
                what: "an unpacked layer".to_owned(),
                max: format!("{} times its compressed size", self.limits.ratio_max),
            }
            .into());
        }
        Ok(count)
    }
}
