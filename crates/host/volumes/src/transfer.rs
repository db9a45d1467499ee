//! Incrementally syncs a directory tree to another node with [`send_tree`] and [`receive_tree`].
//!
//! The first pass runs while the application is still writing. The sender records what it has sent,
//! so later passes only read changed files and only send their changed blocks. The receiver never
//! reads file contents, and there are no round trips.
//!
//! The application may be malicious, and the daemon runs as root. Both sides therefore only access
//! a file by a single name relative to an open directory, as `/proc/self/fd/<directory>/<name>`,
//! and never follow symlinks.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use conduct_model::Digest;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, FallocateFlags, fallocate, readlinkat};
use nix::libc;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek, mkfifo, syncfs};

use crate::disk::remove_tree;
use crate::handle::Handle;
use crate::ids::OwnerMap;
use crate::wire::{Attributes, MESSAGE_BYTES_MAX, Message, Wire, protocol_error};
use crate::xattrs::{self, Xattr};

const BLOCK_BYTES: u64 = 256 << 10;

/// Maximum directory nesting depth. Each level holds an open file descriptor.
const DEPTH_MAX: usize = 100;

/// Maximum memory that a volume transfer may use for file names. This covers the listings of all
/// open directories and the paths of hard-linked files.
const NAMES_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;
/// Approximate memory overhead of each file name or sent file that a volume transfer keeps track
/// of.
const ENTRY_BYTES: usize = 96;

/// Memory limit for the list of files that a volume transfer has sent, which lets the next pass
/// send only changes. Enough for a terabyte of data or a million files. Files that do not fit in
/// the list are resent in full.
const MEMORY_BYTES_MAX: usize = 128 << 20;

/// Safety margin for coarse file timestamps. Two writes in quick succession can get the same ctime.
/// So if a file was modified less than this long before a transfer pass, an unchanged ctime does
/// not prove that its content is unchanged.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

type Hash = [u8; 16];

fn hash(bytes: &[u8]) -> Hash {
    *Digest::of(bytes).as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// The files that the receiving node has after one pass of an incremental volume transfer, keyed by
/// the hash of their path.
#[derive(Default)]
pub(crate) struct SentFiles(HashMap<Hash, SentFile>);

struct SentFile {
    /// The file's inode and ctime when it was sent, used to detect later changes. `None` if the
    /// file could change without affecting them.
    version: Option<Version>,
    /// Offset and hash of each block of the file as it was last sent, sorted by offset. Used to
    /// resend only changed blocks.
    blocks: Vec<(u64, Hash)>,
}

/// Inode and ctime of a file, for change detection. The kernel updates the ctime on any change of
/// content, owner, mode or name, and applications cannot forge it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    ctime: (i64, i64),
}

/// Runs one pass of an incremental transfer of the directory `root`. `previous` lists the data
/// already sent, which is skipped if unchanged. Returns the updated list, or an empty one after the
/// final pass.
///
/// The receiver only gets an exact copy if `root` is not modified during the pass.
pub(crate) fn send_tree(
    wire: &mut Wire,
    root: &Path,
    previous: SentFiles,
    is_final: bool,
) -> io::Result<SentFiles> {
    let root = Handle::open(root)?;
    let mut settled_before = None;
    // A write through mmap only updates the ctime if the page was clean. Pages on tmpfs are never
    // written back, and a sync does not reach all layers of an overlay.
    if !is_final
        && ![TMPFS_MAGIC, OVERLAYFS_SUPER_MAGIC].contains(&fstatfs(&root)?.filesystem_type())
    {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        settled_before = Some(now.saturating_sub(CLOCK_MARGIN).as_secs() as i64);
        wire.while_busy(|| Ok(syncfs(root.read()?)?))?;
    }

    let mut sender = Sender {
        wire,
        previous,
        sent: SentFiles::default(),
        memory_left_bytes: if is_final { 0 } else { MEMORY_BYTES_MAX },
        settled_before,
        hard_links: HashMap::new(),
        names_bytes: 0,
        buffer: vec![0; BLOCK_BYTES as usize],
    };
    sender.send_dir(&root, Path::new(""))?;
    sender.wire.send_now(&Message::Busy)?;
    Ok(sender.sent)
}

struct Sender<'w> {
    wire: &'w mut Wire,
    previous: SentFiles,
    sent: SentFiles,
    memory_left_bytes: usize,
    /// Cutoff for trusting a file's ctime, in Unix seconds. If the ctime is older, any further
    /// write will change it. A more recently modified file could change again and keep its ctime,
    /// so the next pass must read it again.
    settled_before: Option<i64>,
    /// First path seen for each hard-linked file, keyed by inode.
    hard_links: HashMap<u64, PathBuf>,
    names_bytes: usize,
    buffer: Vec<u8>,
}

impl Sender<'_> {
    /// Sends a directory and its contents. `path` is relative to the root of the tree.
    fn send_dir(&mut self, dir: &Handle, path: &Path) -> io::Result<()> {
        if path.iter().count() > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "it has more than {DEPTH_MAX} levels of directories"
            )));
        }

        let mut entries = Vec::new();
        let mut listed_bytes = 0;
        // A directory that was deleted concurrently appears empty.
        for entry in dir.entries().map_err(read_error(path))? {
            let name = entry.map_err(read_error(path))?.file_name();
            listed_bytes += self.account_for_name(&name)?;
            entries.push(name);
        }
        entries.sort_unstable();
        entries.dedup();

        let name = path.file_name().map(OsStr::to_owned);
        self.wire.send(&Message::Enter { name, entries: entries.clone() })?;
        for name in entries {
            self.wire.keep_alive()?;
            self.send_entry(dir, path.join(&name), name)?;
        }
        self.names_bytes -= listed_bytes;
        self.send_xattrs(dir, path)?;
        self.wire.send(&Message::Leave(attributes(&dir.metadata()?)))
    }

    fn send_xattrs(&mut self, entry: &Handle, path: &Path) -> io::Result<()> {
        let xattrs = xattrs::read(&entry.path()).map_err(read_error(path))?;
        if xattrs.is_empty() { Ok(()) } else { self.wire.send(&Message::Xattrs(xattrs)) }
    }

    fn account_for_name(&mut self, name: &OsStr) -> io::Result<usize> {
        let bytes = name.len() + ENTRY_BYTES;
        self.names_bytes += bytes;
        if self.names_bytes <= NAMES_BYTES_MAX {
            Ok(bytes)
        } else {
            Err(io::Error::other("it has too many hard links, or too many files in one directory"))
        }
    }

    fn send_entry(&mut self, dir: &Handle, path: PathBuf, name: OsString) -> io::Result<()> {
        let entry = match dir.at(&name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.wire.send(&Message::Gone { name });
            }
            entry => entry.map_err(read_error(&path))?,
        };

        let metadata = entry.metadata()?;
        let kind = metadata.file_type();
        let attributes = attributes(&metadata);
        if kind.is_dir() {
            self.send_dir(&entry, &path)
        } else if kind.is_symlink() {
            self.wire.send(&Message::Symlink { name, to: readlinkat(&entry, "")?, attributes })
        } else if kind.is_fifo() {
            self.send_xattrs(&entry, &path)?;
            self.wire.send(&Message::Fifo { name, attributes })
        } else if !kind.is_file() {
            self.wire.send(&Message::Gone { name })
        } else if let Some(first) = self.hard_links.get(&metadata.ino()) {
            self.wire.send(&Message::HardLink { name, to: first.into() })
        } else {
            self.send_file(&entry, &metadata, &path, name)?;
            if metadata.nlink() > 1 {
                self.account_for_name(path.as_os_str())?;
                self.hard_links.insert(metadata.ino(), path);
            }
            Ok(())
        }
    }

    /// Sends a regular file unless it is unchanged since the previous transfer pass. `metadata`
    /// must be read before the file's content, so that the next pass detects any concurrent write.
    fn send_file(
        &mut self,
        entry: &Handle,
        metadata: &Metadata,
        path: &Path,
        name: OsString,
    ) -> io::Result<()> {
        let key = hash(path.as_os_str().as_bytes());
        let version =
            Version { inode: metadata.ino(), ctime: (metadata.ctime(), metadata.ctime_nsec()) };
        let sent = match self.previous.0.remove(&key) {
            Some(known) if known.version == Some(version) => known,
            known => {
                let file = entry.read().map_err(read_error(path))?;
                self.wire.send(&Message::File { name, is_known: known.is_some() })?;
                let blocks = self.send_blocks(&file, metadata.len(), known.as_ref())?;
                self.send_xattrs(entry, path)?;
                let end =
                    Message::FileEnd { length: metadata.len(), attributes: attributes(metadata) };
                self.wire.send(&end)?;
                let is_settled = self.settled_before.is_some_and(|time| metadata.ctime() < time);
                SentFile { version: is_settled.then_some(version), blocks }
            }
        };

        let bytes = ENTRY_BYTES + size_of_val(sent.blocks.as_slice());
        if let Some(left) = self.memory_left_bytes.checked_sub(bytes) {
            self.memory_left_bytes = left;
            self.sent.0.insert(key, sent);
        }
        Ok(())
    }

    fn blocks_max(&self) -> usize {
        self.memory_left_bytes.saturating_sub(ENTRY_BYTES) / size_of::<(u64, Hash)>()
    }

    /// Sends the changed blocks in the first `length` bytes of a file, preserving holes. Returns
    /// the block hashes for the next pass.
    fn send_blocks(
        &mut self,
        file: &File,
        length: u64,
        known: Option<&SentFile>,
    ) -> io::Result<Vec<(u64, Hash)>> {
        let seek = |from: u64, whence| match lseek(file, from as i64, whence) {
            Err(Errno::ENXIO) => Ok(length),
            found => found.map(|offset| length.min(offset as u64)),
        };

        let mut blocks = Vec::new();
        let mut offset = 0;
        let mut data_end = 0;
        while offset < length {
            self.wire.keep_alive()?;
            if offset == data_end {
                let start = seek(offset, Whence::SeekData)?;
                if start > offset && known.is_some() {
                    self.wire.send(&Message::Hole { offset, length: start - offset })?;
                }
                // Advance by at least one byte, in case the application has just punched a hole
                // here.
                offset = start;
                data_end = seek(start, Whence::SeekHole)?.max(start + 1);
                continue;
            }

            let end = data_end.min((offset / BLOCK_BYTES + 1) * BLOCK_BYTES);
            let block = &mut self.buffer[..(end - offset) as usize];
            match file.read_exact_at(block, offset) {
                // The application has truncated the file.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                read => read?,
            }

            let id = (offset, hash(block));
            if known.is_none_or(|known| known.blocks.binary_search(&id).is_err()) {
                self.wire.send(&Message::Data { offset, length: block.len() as u32 })?;
                self.wire.send_bytes(block)?;
            }
            if blocks.len() < self.blocks_max() {
                blocks.push(id);
            }
            offset = end;
        }

        blocks.shrink_to_fit();
        Ok(blocks)
    }
}

fn attributes(file: &Metadata) -> Attributes {
    Attributes {
        user: file.uid(),
        group: file.gid(),
        mode: file.mode() & 0o7777,
        accessed: (file.atime(), file.atime_nsec()),
        modified: (file.mtime(), file.mtime_nsec()),
    }
}

fn read_error(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("could not read ./{}: {error}", path.display()))
}

/// Receives one pass of an incremental transfer from [`send_tree`] and writes it to the directory
/// `root`. Nothing else may modify the directory concurrently.
pub(crate) fn receive_tree(wire: &mut Wire, root: &Path, owners: &OwnerMap) -> io::Result<()> {
    let Message::Enter { name: None, entries } = wire.receive()? else {
        return Err(protocol_error());
    };
    let root = open_writable(root, Metadata::is_dir)?;
    let buffer = vec![0; BLOCK_BYTES as usize];
    let mut receiver = Receiver { wire, root: &root, owners, buffer, xattrs: Vec::new() };
    receiver.receive_dir(&root, entries, 0)
}

struct Receiver<'a> {
    wire: &'a mut Wire,
    root: &'a Handle,
    owners: &'a OwnerMap,
    buffer: Vec<u8>,
    /// The extended attributes of the entry that is completed next.
    xattrs: Vec<Xattr>,
}

impl Receiver<'_> {
    fn receive_dir(
        &mut self,
        dir: &Handle,
        entries: Vec<OsString>,
        depth: usize,
    ) -> io::Result<()> {
        // Delete stale entries first, so that a nearly full volume has space for renamed files.
        for entry in dir.entries()? {
            let entry = entry?;
            if entries.binary_search(&entry.file_name()).is_err() {
                remove(&entry.path())?;
            }
        }
        drop(entries);

        let path = |name: &OsStr| {
            if Path::new(name).file_name() == Some(name) {
                Ok(dir.path().join(name))
            } else {
                Err(protocol_error())
            }
        };
        let cleared = |name: &OsStr| path(name).and_then(|path| remove(&path).map(|()| path));

        loop {
            match self.wire.receive()? {
                Message::Enter { name: Some(name), entries } if depth < DEPTH_MAX => {
                    if !path(&name)?.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                        fs::create_dir(cleared(&name)?)?;
                    }
                    let inner = open_writable(&path(&name)?, Metadata::is_dir)?;
                    self.receive_dir(&inner, entries, depth + 1)?;
                }
                Message::Leave(attributes) => {
                    return self.set_attributes(&dir.path().join("."), &attributes, true);
                }
                Message::File { name, is_known } => {
                    let file = if is_known {
                        open_writable(&path(&name)?, Metadata::is_file)?.write()
                    } else {
                        File::create_new(cleared(&name)?)
                    };
                    let attributes = self.receive_file(&file?)?;
                    self.set_attributes(&path(&name)?, &attributes, true)?;
                }
                Message::HardLink { name, to } => self.link(Path::new(&to), &cleared(&name)?)?,
                Message::Symlink { name, to, attributes } => {
                    symlink(to, cleared(&name)?)?;
                    self.set_attributes(&path(&name)?, &attributes, false)?;
                }
                Message::Fifo { name, attributes } => {
                    mkfifo(&cleared(&name)?, Mode::S_IRUSR)?;
                    self.set_attributes(&path(&name)?, &attributes, true)?;
                }
                Message::Gone { name } => remove(&path(&name)?)?,
                Message::Xattrs(xattrs) => self.xattrs = xattrs,
                _ => return Err(protocol_error()),
            }
        }
    }

    fn receive_file(&mut self, file: &File) -> io::Result<Attributes> {
        loop {
            match self.wire.receive()? {
                Message::Data { offset, length } => {
                    let block =
                        self.buffer.get_mut(..length as usize).ok_or_else(protocol_error)?;
                    self.wire.receive_bytes(block)?;
                    file.write_all_at(block, offset)?;
                }
                Message::Hole { offset, length } => {
                    let punch =
                        FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
                    fallocate(file, punch, offset as i64, length as i64)?;
                }
                Message::FileEnd { length, attributes } => {
                    return file.set_len(length).map(|()| attributes);
                }
                Message::Xattrs(xattrs) => self.xattrs = xattrs,
                _ => return Err(protocol_error()),
            }
        }
    }

    fn link(&self, first: &Path, new: &Path) -> io::Result<()> {
        let (dir, name) = first.parent().zip(first.file_name()).ok_or_else(protocol_error)?;
        let dir = self.root.at(Path::new(".").join(dir))?;
        fs::hard_link(dir.path().join(name), new)
    }

    /// Sets the owner, timestamps, extended attributes and mode of `path`. `has_mode` must be false
    /// for symlinks, because setting the last two would follow them.
    fn set_attributes(
        &mut self,
        path: &Path,
        attributes: &Attributes,
        has_mode: bool,
    ) -> io::Result<()> {
        lchown(path, self.owners.map(attributes.user), self.owners.map(attributes.group))?;
        let [accessed, modified] =
            [attributes.accessed, attributes.modified].map(|time| TimeSpec::new(time.0, time.1));
        utimensat(AT_FDCWD, path, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?;
        if has_mode {
            xattrs::replace(path, std::mem::take(&mut self.xattrs), |id| self.owners.map(id))?;
            Handle::open(path)?.set_mode(attributes.mode)
        } else {
            Ok(())
        }
    }
}

/// Opens a file or directory of the expected type and makes it writable. Otherwise a rootless
/// daemon could not update read-only files that it received in an earlier transfer pass.
fn open_writable(path: &Path, is_expected: fn(&Metadata) -> bool) -> io::Result<Handle> {
    let entry = Handle::open(path)?;
    if !is_expected(&entry.metadata()?) {
        return Err(protocol_error());
    }
    entry.set_mode(0o700)?;
    Ok(entry)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::EISDIR) => remove_tree(path),
        removed => removed,
    }
}
