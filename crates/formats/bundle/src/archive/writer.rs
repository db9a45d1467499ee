//! Collects files and writes them as an archive.

use std::fs::{self, Metadata};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use conduct_model::{Digest, SortedMap};

use crate::archive::error::{ArchiveError, Defect, Limits, quoted};
use crate::archive::format::{End, Mode, Record, Stamp};
use crate::archive::path::{CONF_NAME, EntryPath, Named, Rule, check_names};
use crate::archive::reader::{
    Archive, Content, CrcMeter, FileContent, Hashing, Measure, each_chunk,
};
use crate::archive::trailer::trailer_text;

/// Files and folders for an archive.
///
/// The same content always gives the same bytes. Entries are sorted by name (`bundle.conf` of the
/// top first, since readers take the first one), uncompressed, and share one time. Time zone, umask
/// and the order of calls have no effect. Adding a path again replaces the earlier file.
///
/// [`Packing::write_to`] can be called repeatedly, for example once into [`std::io::sink`] to
/// compute the digest.
pub struct Packing<'a> {
    folder: Option<EntryPath>,
    stamp: Stamp,
    items: SortedMap<EntryPath, Item<'a>>,
}

/// A file or folder of a [`Packing`].
pub struct Item<'a> {
    pub mode: Mode,
    /// `None` for a folder.
    pub content: Option<Box<dyn Content + 'a>>,
}

impl<'a> Packing<'a> {
    /// Creates an empty packing. Everything is added below the top folder `folder`, or at the top
    /// level if it is empty.
    pub fn new(folder: &str, stamp: Stamp) -> Result<Packing<'a>, ArchiveError> {
        let folder = if folder.is_empty() { None } else { Some(entry_path(folder)?) };
        Ok(Packing { folder, stamp, items: SortedMap::new() })
    }

    /// Adds a file with these bytes.
    pub fn bytes(
        &mut self,
        path: &str,
        mode: Mode,
        bytes: impl Into<Vec<u8>>,
    ) -> Result<(), ArchiveError> {
        self.file(path, mode, Box::new(bytes.into()))
    }

    /// Adds a file. `path` is relative to the top folder.
    pub fn file(
        &mut self,
        path: &str,
        mode: Mode,
        content: Box<dyn Content + 'a>,
    ) -> Result<(), ArchiveError> {
        let path = self.placed(path)?;
        self.items.insert(path, Item { mode, content: Some(content) });
        Ok(())
    }

    /// Adds a folder. Only empty folders become entries.
    pub fn folder(&mut self, path: &str) -> Result<(), ArchiveError> {
        let path = self.placed(path)?;
        self.items.insert(path, Item { mode: Mode::PROGRAM, content: None });
        Ok(())
    }

    /// Adds everything below the root of another archive, with its modes.
    pub fn archive<R: Read + Seek>(&mut self, archive: &'a Archive<R>) -> Result<(), ArchiveError> {
        for entry in archive.entries() {
            match entry.path.below(archive.root()) {
                None => {}
                Some(path) if entry.is_folder => self.folder(path)?,
                Some(path) => self.file(path, entry.mode, archive.content(entry))?,
            }
        }
        Ok(())
    }

    /// Removes a file or folder. Returns whether it existed.
    pub fn remove(&mut self, path: &str) -> bool {
        self.placed(path).is_ok_and(|path| self.items.remove(&path).is_some())
    }

    pub fn contains(&self, path: &str) -> bool {
        self.placed(path).is_ok_and(|path| self.items.contains_key(&path))
    }

    /// All entries in their order, with full paths. For formats other than zip.
    pub fn items(&self) -> impl Iterator<Item = (&EntryPath, &Item<'a>)> {
        let conf = self.placed(CONF_NAME).ok();
        let conf = conf.and_then(|path| self.items.get_key_value(&path));
        let first = conf.map(|(path, _)| path);
        let others = self.items.iter().filter(move |(path, _)| Some(*path) != first);
        conf.into_iter().chain(others.filter(|(path, item)| !self.is_implied(path, item)))
    }

    /// The time of all entries.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Writes the archive and its trailer. Refuses names and numbers of entries that could not be
    /// unpacked. `out` can be a pipe.
    pub fn write_to(&self, out: &mut dyn Write) -> Result<Written, ArchiveError> {
        let named =
            self.items().map(|(path, item)| Named { path, is_folder: item.content.is_none() });
        let count = check_names(named)
            .map_err(|(path, rule)| ArchiveError::entry(path.as_str().as_bytes(), rule))?;
        let entries_max = Limits::default().entries;
        if count > entries_max {
            return Err(ArchiveError::Archive(Defect::Entries(entries_max)));
        }
        let mut writer = ArchiveWriter::new(out, self.stamp);
        for (path, item) in self.items() {
            match &item.content {
                None => writer.folder(path.as_str(), item.mode)?,
                Some(content) => writer.file(path.as_str(), item.mode, content.as_ref())?,
            }
        }
        writer.finish()
    }

    fn placed(&self, path: &str) -> Result<EntryPath, ArchiveError> {
        match &self.folder {
            None => entry_path(path),
            // Both parts are checked first: appended to a folder, an empty or absolute path would
            // look valid.
            Some(folder) => entry_path(path).and_then(|_| entry_path(&format!("{folder}/{path}"))),
        }
    }

    fn is_implied(&self, path: &EntryPath, item: &Item<'_>) -> bool {
        // With the slash, since other names can sort between a folder and its content.
        let inside = format!("{path}/");
        let range = (std::ops::Bound::Excluded(inside.as_str()), std::ops::Bound::Unbounded);
        item.content.is_none()
            && self
                .items
                .range::<str, _>(range)
                .next()
                .is_some_and(|(next, _)| next.as_str().starts_with(&inside))
    }
}

fn entry_path(path: &str) -> Result<EntryPath, ArchiveError> {
    path.parse().map_err(|rule: Rule| ArchiveError::entry(path.as_bytes(), rule))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// Identifies the bundle.
    pub digest: Digest,
    /// Length without the trailer.
    pub bytes: u64,
}

/// Writes an archive without seeking and computes its digest. Keeps only the directory in memory.
/// The caller ensures the order and uniqueness of names.
pub(crate) struct ArchiveWriter<W: Write> {
    out: Hashing<W>,
    directory: Vec<u8>,
    entries: u64,
    stamp: Stamp,
}

impl<W: Write> ArchiveWriter<W> {
    pub(crate) fn new(out: W, stamp: Stamp) -> ArchiveWriter<W> {
        ArchiveWriter { out: Hashing::new(out), directory: Vec::new(), entries: 0, stamp }
    }

    /// Writes an entry for an empty folder.
    pub(crate) fn folder(&mut self, path: &str, mode: Mode) -> Result<(), ArchiveError> {
        let nothing = Measure { bytes: 0, crc: 0 };
        self.header(&format!("{path}/"), mode, nothing).map_err(ArchiveError::Write)
    }

    pub(crate) fn file(
        &mut self,
        path: &str,
        mode: Mode,
        content: &dyn Content,
    ) -> Result<(), ArchiveError> {
        let unreadable = ArchiveError::file("read", path);
        let measure = match content.measure() {
            Some(measure) => measure,
            None => match content.open().and_then(|mut reader| Measure::of(&mut reader)) {
                Ok(measure) => measure,
                Err(error) => return Err(unreadable(error)),
            },
        };
        self.header(path, mode, measure).map_err(ArchiveError::Write)?;
        let mut reader = content.open().map_err(unreadable)?;
        self.content(path, &mut reader, measure)
    }

    fn header(&mut self, name: &str, mode: Mode, measure: Measure) -> io::Result<()> {
        let Measure { bytes, crc } = measure;
        let offset = self.out.bytes();
        let record = Record { name, mode, stamp: self.stamp, crc, bytes, offset };
        self.out.write_all(&record.local())?;
        record.central(&mut self.directory);
        self.entries += 1;
        Ok(())
    }

    /// Copies the content. Fails if it differs from the size and checksum in the header, because a
    /// program is still writing to the file: everybody would refuse the archive.
    fn content(
        &mut self,
        path: &str,
        reader: &mut dyn Read,
        measure: Measure,
    ) -> Result<(), ArchiveError> {
        let mut meter = CrcMeter::default();
        let mut write_error = None;
        let copied = each_chunk(reader, |chunk| {
            meter.update(chunk);
            if meter.bytes() > measure.bytes {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.out.write_all(chunk).map_err(|error| {
                write_error = Some(error);
                io::ErrorKind::Other.into()
            })
        });
        if let Some(error) = write_error {
            return Err(ArchiveError::Write(error));
        }
        if meter.bytes() > measure.bytes || (copied.is_ok() && meter.measure() != measure) {
            return Err(ArchiveError::Changed { entry: quoted(path.as_bytes()) });
        }
        copied.map_err(ArchiveError::file("read", path))
    }

    /// Writes the directory and the trailer, and flushes.
    pub(crate) fn finish(mut self) -> Result<Written, ArchiveError> {
        let end = End {
            entries: self.entries,
            directory_bytes: self.directory.len() as u64,
            directory_offset: self.out.bytes(),
        };
        self.out.write_all(&self.directory).map_err(ArchiveError::Write)?;
        self.out.write_all(&end.encode()).map_err(ArchiveError::Write)?;
        let bytes = self.out.bytes();
        let (digest, mut out) = self.out.finish();
        out.write_all(trailer_text(digest).as_bytes()).map_err(ArchiveError::Write)?;
        out.flush().map_err(ArchiveError::Write)?;
        Ok(Written { digest, bytes })
    }
}

impl Packing<'_> {
    /// Adds all files and empty folders below `folder`. Links are followed. Of a mode only the
    /// permission to execute is kept, because the rest depends on the umask.
    pub fn tree(&mut self, folder: &Path) -> Result<(), ArchiveError> {
        let top = canonical(folder)?;
        Walk { packing: self, count: 0, above: vec![top] }.folder(folder, "")
    }
}

struct Walk<'p, 'a> {
    packing: &'p mut Packing<'a>,
    count: u64,
    /// The current folder and its parents, to detect links that lead back to them.
    above: Vec<PathBuf>,
}

impl Walk<'_, '_> {
    fn folder(&mut self, folder: &Path, place: &str) -> Result<(), ArchiveError> {
        let unreadable = || ArchiveError::file("read", folder);
        let mut names = Vec::new();
        for entry in fs::read_dir(folder).map_err(unreadable())? {
            names.push(entry.map_err(unreadable())?.file_name());
        }
        // So that of several errors always the same one is reported.
        names.sort();
        if names.is_empty() && !place.is_empty() {
            self.packing.folder(place)?;
        }
        for name in names {
            let path = folder.join(&name);
            let Some(name) = name.to_str() else {
                let bytes = name.to_string_lossy();
                return Err(ArchiveError::entry(bytes.as_bytes(), Rule::NameEncoding));
            };
            let place = if place.is_empty() { name.to_owned() } else { format!("{place}/{name}") };
            self.entry(&path, &place)?;
        }
        Ok(())
    }

    fn entry(&mut self, path: &Path, place: &str) -> Result<(), ArchiveError> {
        self.count += 1;
        let entries_max = Limits::default().entries;
        if self.count > entries_max {
            return Err(ArchiveError::Archive(Defect::Entries(entries_max)));
        }
        let metadata = fs::metadata(path).map_err(ArchiveError::file("read", path))?;
        if metadata.is_file() {
            let mode = Mode::of_file(&metadata);
            return self.packing.file(place, mode, Box::new(FileContent(path.to_owned())));
        }
        if !metadata.is_dir() {
            return Err(ArchiveError::entry(place.as_bytes(), Rule::Special("special file")));
        }
        let real = canonical(path)?;
        if self.above.contains(&real) {
            return Err(ArchiveError::entry(place.as_bytes(), Rule::Loop));
        }
        self.above.push(real);
        self.folder(path, place)?;
        self.above.pop();
        Ok(())
    }
}

fn canonical(path: &Path) -> Result<PathBuf, ArchiveError> {
    fs::canonicalize(path).map_err(ArchiveError::file("read", path))
}

impl Mode {
    /// The mode that a file of this machine gets in an archive.
    #[cfg(unix)]
    pub fn of_file(metadata: &Metadata) -> Mode {
        use std::os::unix::fs::PermissionsExt;
        Mode::from_unix(metadata.permissions().mode()).plain()
    }

    /// Windows does not know which files are programs, so all may run, as with Docker.
    #[cfg(not(unix))]
    pub fn of_file(_: &Metadata) -> Mode {
        Mode::PROGRAM
    }
}
