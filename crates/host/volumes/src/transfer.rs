//! Makes a folder on another node equal to one of this node: [`send_tree`] and [`receive_tree`].
//!
//! A first pass runs while a program changes the folder. The sender remembers what it has sent, so
//! that a later pass reads only files that have changed, and sends only their changed blocks. The
//! receiver reads nothing, and there are no round trips.
//!
//! The program may be hostile, and the daemon is root. So both sides reach a file only by one name
//! below an open folder, and never follow a link. They write that as `/proc/self/fd/<folder>/<name>`.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{
    FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use conduct_model::Digest;
use nix::errno::Errno;
use nix::fcntl::{
    AT_FDCWD, FallocateFlags, OFlag, OpenHow, ResolveFlag, fallocate, openat2, readlinkat,
};
use nix::libc;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek, mkfifo, syncfs};

use crate::disk::remove_tree;
use crate::ids::OwnerMap;
use crate::wire::{Attributes, MESSAGE_BYTES_MAX, Message, Wire, unexpected};

const BLOCK_BYTES: u64 = 256 << 10;

/// Each level keeps a folder open.
const DEPTH_MAX: usize = 100;

/// For the names of all open folders, and the paths of files with several names.
const NAMES_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;
/// About what a name or a remembered file needs beside its own bytes.
const ENTRY_BYTES: usize = 96;

/// Enough for a terabyte, or a million files. What is not remembered is sent whole again.
const MEMORY_BYTES_MAX: usize = 128 << 20;

/// File systems note times in ticks. A file that changed so shortly before a pass can change again
/// without getting another time.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

type Hash = [u8; 16];

fn hash(bytes: &[u8]) -> Hash {
    *Digest::of(bytes).as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// The files that the receiver has after a pass, by the hash of their path.
#[derive(Default)]
pub(crate) struct SentFiles(HashMap<Hash, SentFile>);

struct SentFile {
    /// `None` if a later change might not show in it.
    version: Option<Version>,
    /// Offset and hash of each piece of data, in order.
    blocks: Vec<(u64, Hash)>,
}

/// The kernel sets the time at each change of content, owner, mode or name. No program can set it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    changed: (i64, i64),
}

/// Sends the folder `top`. `before` is what the receiver has. The last pass is exact if nothing
/// changes the folder meanwhile, and returns nothing to remember.
pub(crate) fn send_tree(
    wire: &mut Wire,
    top: &Path,
    before: SentFiles,
    is_final: bool,
) -> io::Result<SentFiles> {
    let top = File::open(top)?;
    let mut settled_before = None;
    // A write to a mapped file sets its time only if the page was written to a disk before. That
    // never happens in memory, and a sync does not reach all layers of an overlay.
    if !is_final
        && ![TMPFS_MAGIC, OVERLAYFS_SUPER_MAGIC].contains(&fstatfs(&top)?.filesystem_type())
    {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        settled_before = Some(now.saturating_sub(CLOCK_MARGIN).as_secs() as i64);
        wire.while_busy(|| Ok(syncfs(&top)?))?;
    }
    let mut sender = Sender {
        wire,
        before,
        sent: SentFiles::default(),
        memory_left_bytes: if is_final { 0 } else { MEMORY_BYTES_MAX },
        settled_before,
        first_names: HashMap::new(),
        names_bytes: 0,
        buffer: vec![0; BLOCK_BYTES as usize],
    };
    sender.send_folder(&top, Path::new(""))?;
    sender.wire.send_now(&Message::Busy)?;
    Ok(sender.sent)
}

struct Sender<'w> {
    wire: &'w mut Wire,
    before: SentFiles,
    sent: SentFiles,
    memory_left_bytes: usize,
    /// In seconds since 1970. A file that was last changed before gets a new version at its next change.
    settled_before: Option<i64>,
    /// Paths of files with several names, by inode.
    first_names: HashMap<u64, PathBuf>,
    names_bytes: usize,
    buffer: Vec<u8>,
}

impl Sender<'_> {
    /// `path` begins at the top folder.
    fn send_folder(&mut self, folder: &File, path: &Path) -> io::Result<()> {
        if path.iter().count() > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "it has more than {DEPTH_MAX} levels of folders"
            )));
        }
        let (mut entries, mut listed_bytes) = (Vec::new(), 0);
        // The list of a folder that was deleted meanwhile is empty.
        for entry in fs::read_dir(path_of(folder)).map_err(at(path))? {
            let name = entry.map_err(at(path))?.file_name();
            listed_bytes += self.keep_name(&name)?;
            entries.push(name);
        }
        entries.sort_unstable();
        entries.dedup();
        let name = path.file_name().map(OsStr::to_owned);
        self.wire.send(&Message::Enter { name, entries: entries.clone() })?;
        for name in entries {
            self.wire.keep_alive()?;
            self.send_entry(folder, path.join(&name), name)?;
        }
        self.names_bytes -= listed_bytes;
        self.wire.send(&Message::Leave(attributes(&folder.metadata()?)))
    }

    fn keep_name(&mut self, name: &OsStr) -> io::Result<usize> {
        let bytes = name.len() + ENTRY_BYTES;
        self.names_bytes += bytes;
        match self.names_bytes <= NAMES_BYTES_MAX {
            true => Ok(bytes),
            false => Err(io::Error::other("it has too many files in one folder, or hard links")),
        }
    }

    fn send_entry(&mut self, folder: &File, path: PathBuf, name: OsString) -> io::Result<()> {
        let entry = match open_entry(&path_of(folder).join(&name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.wire.send(&Message::Gone { name });
            }
            entry => entry.map_err(at(&path))?,
        };
        let found = entry.metadata()?;
        let (kind, attributes) = (found.file_type(), attributes(&found));
        if kind.is_dir() {
            self.send_folder(&entry, &path)
        } else if kind.is_symlink() {
            self.wire.send(&Message::Symlink { name, to: readlinkat(&entry, "")?, attributes })
        } else if kind.is_fifo() {
            self.wire.send(&Message::Fifo { name, attributes })
        } else if !kind.is_file() {
            self.wire.send(&Message::Gone { name })
        } else if let Some(first) = self.first_names.get(&found.ino()) {
            self.wire.send(&Message::HardLink { name, to: first.into() })
        } else {
            self.send_file(&entry, &found, &path, name)?;
            if found.nlink() > 1 {
                self.keep_name(path.as_os_str())?;
                self.first_names.insert(found.ino(), path);
            }
            Ok(())
        }
    }

    /// `found` is from before the first read, so a change during the reads gives another version.
    fn send_file(
        &mut self,
        entry: &File,
        found: &Metadata,
        path: &Path,
        name: OsString,
    ) -> io::Result<()> {
        let key = hash(path.as_os_str().as_bytes());
        let version = Version { inode: found.ino(), changed: (found.ctime(), found.ctime_nsec()) };
        let sent = match self.before.0.remove(&key) {
            Some(known) if known.version == Some(version) => known,
            known => {
                let file = File::open(path_of(entry)).map_err(at(path))?;
                self.wire.send(&Message::File { name, is_known: known.is_some() })?;
                let blocks = self.send_blocks(&file, found.len(), known.as_ref())?;
                let end = Message::FileEnd { length: found.len(), attributes: attributes(found) };
                self.wire.send(&end)?;
                let is_settled = self.settled_before.is_some_and(|time| found.ctime() < time);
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

    /// Each byte below `length` is sent, is known to be equal, or becomes a hole.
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
        let (mut blocks, mut offset, mut data_end) = (Vec::new(), 0, 0);
        while offset < length {
            self.wire.keep_alive()?;
            if offset == data_end {
                let start = seek(offset, Whence::SeekData)?;
                if start > offset && known.is_some() {
                    self.wire.send(&Message::Hole { offset, length: start - offset })?;
                }
                // At least one byte, in case the program has just made a hole there.
                (offset, data_end) = (start, seek(start, Whence::SeekHole)?.max(start + 1));
                continue;
            }
            let end = data_end.min((offset / BLOCK_BYTES + 1) * BLOCK_BYTES);
            let block = &mut self.buffer[..(end - offset) as usize];
            match file.read_exact_at(block, offset) {
                // The program has shortened the file.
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

/// Opens a link as itself, and a device or FIFO without any effect.
fn open_entry(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(nix::fcntl::open(path, flags, Mode::empty())?.into())
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("could not read ./{}: {error}", path.display()))
}

/// Changes the folder `top`, which nothing else changes, as [`send_tree`] says.
pub(crate) fn receive_tree(wire: &mut Wire, top: &Path, owners: &OwnerMap) -> io::Result<()> {
    let Message::Enter { name: None, entries } = wire.receive()? else {
        return Err(unexpected());
    };
    let top = open_writable(top, Metadata::is_dir)?;
    let mut receiver = Receiver { wire, top: &top, owners, buffer: vec![0; BLOCK_BYTES as usize] };
    receiver.receive_folder(&top, entries, 0)
}

struct Receiver<'a> {
    wire: &'a mut Wire,
    top: &'a File,
    owners: &'a OwnerMap,
    buffer: Vec<u8>,
}

impl Receiver<'_> {
    fn receive_folder(
        &mut self,
        folder: &File,
        entries: Vec<OsString>,
        depth: usize,
    ) -> io::Result<()> {
        // First, so that a volume which is nearly full has room for files that were renamed.
        for entry in fs::read_dir(path_of(folder))? {
            let entry = entry?;
            if entries.binary_search(&entry.file_name()).is_err() {
                remove(&entry.path())?;
            }
        }
        drop(entries);
        let path = |name: &OsStr| match Path::new(name).file_name() == Some(name) {
            true => Ok(path_of(folder).join(name)),
            false => Err(unexpected()),
        };
        let cleared = |name: &OsStr| path(name).and_then(|path| remove(&path).map(|()| path));
        loop {
            match self.wire.receive()? {
                Message::Enter { name: Some(name), entries } if depth < DEPTH_MAX => {
                    if !path(&name)?.symlink_metadata().is_ok_and(|it| it.is_dir()) {
                        fs::create_dir(cleared(&name)?)?;
                    }
                    let inner = open_writable(&path(&name)?, Metadata::is_dir)?;
                    self.receive_folder(&inner, entries, depth + 1)?;
                }
                Message::Leave(attributes) => {
                    return self.set_attributes(&path_of(folder).join("."), &attributes, true);
                }
                Message::File { name, is_known } => {
                    let mut options = File::options();
                    let options = options.write(true).mode(0o600);
                    let file = match is_known {
                        true => {
                            options.open(path_of(&open_writable(&path(&name)?, Metadata::is_file)?))
                        }
                        false => options.create_new(true).open(cleared(&name)?),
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
                _ => return Err(unexpected()),
            }
        }
    }

    fn receive_file(&mut self, file: &File) -> io::Result<Attributes> {
        loop {
            match self.wire.receive()? {
                Message::Data { offset, length } => {
                    let block = self.buffer.get_mut(..length as usize).ok_or_else(unexpected)?;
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
                _ => return Err(unexpected()),
            }
        }
    }

    fn link(&self, first: &Path, new: &Path) -> io::Result<()> {
        let (folder, name) = first.parent().zip(first.file_name()).ok_or_else(unexpected)?;
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let folder = File::from(openat2(self.top, &Path::new(".").join(folder), how)?);
        fs::hard_link(path_of(&folder).join(name), new)
    }

    /// Only links have no mode, and setting one would follow them.
    fn set_attributes(&self, path: &Path, wanted: &Attributes, has_mode: bool) -> io::Result<()> {
        lchown(path, self.owners.map(wanted.user), self.owners.map(wanted.group))?;
        let [accessed, modified] =
            [wanted.accessed, wanted.modified].map(|it| TimeSpec::new(it.0, it.1));
        utimensat(AT_FDCWD, path, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?;
        match has_mode {
            true => fs::set_permissions(path, Permissions::from_mode(wanted.mode)),
            false => Ok(()),
        }
    }
}

/// A daemon without root cannot change what an earlier pass has made read-only.
fn open_writable(path: &Path, is_expected: fn(&Metadata) -> bool) -> io::Result<File> {
    let entry = open_entry(path)?;
    if !is_expected(&entry.metadata()?) {
        return Err(unexpected());
    }
    fs::set_permissions(path_of(&entry), Permissions::from_mode(0o700))?;
    Ok(entry)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::EISDIR) => remove_tree(path),
        removed => removed,
    }
}
