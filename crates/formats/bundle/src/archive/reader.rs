//! Reading and validation of archives.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use conduct_model::{Blob, Digest, SortedSet};
use flate2::bufread::DeflateDecoder;
use sha2::{Digest as _, Sha256};

use crate::archive::error::{ArchiveError, ByteCounts, Defect, Limits, quote_name};
use crate::archive::format::{
    DEFLATED, END64_BYTES, Entry, LOCAL_BYTES, TAIL_BYTES, check_end, check_local, find_end,
    local_lens, read_central_directory, read_end64,
};
use crate::archive::path::{CONF_NAME, EntryError, LAYERS_NAME, SCRIPT_NAME, SPEC_NAME};
use crate::archive::trailer::find_trailer_in;

/// An open zip archive whose central directory has been validated. Entry contents are verified as
/// they are read.
pub struct Archive<R> {
    reader: RefCell<R>,
    entries: Vec<Entry>,
    root: String,
    bytes: u64,
    trailer: Option<Digest>,
    limits: Limits,
}

impl<R: Read + Seek> Archive<R> {
    /// Opens an archive and validates its central directory.
    pub fn open(mut reader: R, limits: Limits) -> Result<Archive<R>, ArchiveError> {
        let len = reader.seek(SeekFrom::End(0)).map_err(ArchiveError::Read)?;
        let found = find_trailer_in(&mut reader).map_err(ArchiveError::Read)?;
        let bytes = len - found.map_or(0, |found| found.bytes);

        let tail = read_at(&mut reader, bytes.saturating_sub(TAIL_BYTES), bytes.min(TAIL_BYTES))?;
        let found_end = find_end(&tail, bytes).map_err(ArchiveError::Archive)?;
        let mut end = found_end.end;
        if let Some(offset) = found_end.end64_offset {
            let record = read_at(&mut reader, offset, END64_BYTES as u64)?;
            end = read_end64(&record, end).map_err(ArchiveError::Archive)?;
        }
        check_end(&end, found_end.records_offset, &limits).map_err(ArchiveError::Archive)?;

        let directory = read_at(&mut reader, end.directory_offset, end.directory_bytes)?;
        let entries = read_central_directory(&directory, &end, &limits)?;
        let root = find_root(&entries)?;
        let trailer = found.map(|found| found.digest);
        Ok(Archive { reader: RefCell::new(reader), entries, root, bytes, trailer, limits })
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the root directory of the bundle or configuration, or an empty string for the top
    /// level.
    ///
    /// The root is the parent of the first `bundle.conf`, falling back to the parent of the first
    /// `runtime-config.sh`, then to the sole top-level directory. All files with either name are
    /// guaranteed to be under the root.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// Returns the archive size, excluding the digest trailer that follows the zip data.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the digest that is appended to the zip data as a trailer, if the archive has one.
    pub fn trailer(&self) -> Option<Digest> {
        self.trailer
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Computes the digest of the archive's zip data, excluding any appended digest trailer.
    pub fn digest(&self) -> Result<Digest, ArchiveError> {
        let mut reader = self.reader.borrow_mut();
        reader.rewind().map_err(ArchiveError::Read)?;
        let mut content = reader.by_ref().take(self.bytes);
        let mut hasher = Sha256::new();
        let hashed = for_each_chunk(&mut content, |chunk| {
            hasher.update(chunk);
            Ok(())
        });
        hashed.map_err(ArchiveError::Read)?;
        Ok(Digest::from_bytes(hasher.finalize().into()))
    }

    /// Verifies that the archive's digest matches `expected`.
    pub fn verify(&self, expected: Digest) -> Result<(), ArchiveError> {
        let actual = self.digest()?;
        if actual == expected { Ok(()) } else { Err(ArchiveError::Digest { expected, actual }) }
    }

    /// Looks up an entry by its path relative to the bundle root.
    pub fn find(&self, path: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.path.relative_to(&self.root) == Some(path))
    }

    /// Reads `bundle.conf`. Returns `None` if it is absent, which is valid for a configuration
    /// archive.
    pub fn conf(&self) -> Result<Option<String>, ArchiveError> {
        self.read_text(CONF_NAME, self.limits.conf_bytes)
    }

    /// Reads the encoded spec, which only the configuration archive of a service has.
    pub fn spec(&self) -> Result<Option<String>, ArchiveError> {
        self.read_text(SPEC_NAME, crate::spec::BYTES_MAX as u64)
    }

    fn read_text(&self, name: &str, bytes_max: u64) -> Result<Option<String>, ArchiveError> {
        let Some(entry) = self.find(name) else {
            return Ok(None);
        };
        let bytes = self.read(entry, bytes_max)?;
        let text = String::from_utf8(bytes);
        text.map(Some).map_err(|_| ArchiveError::Archive(Defect::ConfEncoding))
    }

    /// Returns the deduplicated image layers that the archive references but does not contain.
    pub fn layers(&self) -> Result<Vec<Blob>, ArchiveError> {
        const LINE_BYTES_MAX: u64 = 96;
        let is_list = |entry: &&Entry| {
            let path = entry.path.relative_to(self.root()).and_then(|path| path.split_once('/'));
            !entry.is_dir && path.is_some_and(|(_, name)| name == LAYERS_NAME)
        };
        let parse = |line: &str| {
            let (digest, bytes) = line.split_once(' ')?;
            Some(Blob { digest: digest.parse().ok()?, bytes: bytes.parse().ok()? })
        };

        let mut layers = SortedSet::new();
        for entry in self.entries().iter().filter(is_list) {
            let text = self.read(entry, Blob::LAYERS_MAX as u64 * LINE_BYTES_MAX)?;
            for line in String::from_utf8_lossy(&text).lines() {
                let corrupt = ArchiveError::Archive(Defect::Corrupt("layer list"));
                layers.insert(parse(line).ok_or(corrupt)?);
            }
            if layers.len() > Blob::LAYERS_MAX {
                return Err(ArchiveError::Archive(Defect::TooManyLayers(Blob::LAYERS_MAX)));
            }
        }
        Ok(layers.into_iter().collect())
    }

    /// Reads an entry into memory. Fails if it is larger than `bytes_max`.
    pub fn read(&self, entry: &Entry, bytes_max: u64) -> Result<Vec<u8>, ArchiveError> {
        if entry.bytes > bytes_max {
            return Err(self.entry_error(entry, EntryError::TooLarge(bytes_max)));
        }

        let mut reader = self.open_entry(entry)?;
        let mut content = Vec::new();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match reader.read_chunk(&mut buffer)? {
                0 => return Ok(content),
                count => content.extend_from_slice(&buffer[..count]),
            }
        }
    }

    /// Opens a zip entry for streaming. Reads fail if the content does not match the size or
    /// checksum in the central directory.
    pub fn open_entry<'a>(&'a self, entry: &'a Entry) -> Result<EntryReader<'a, R>, ArchiveError> {
        let start = self.content_start(entry)?;
        Ok(EntryReader::new(&self.reader, entry, start, &self.limits))
    }

    /// Wraps an entry so that it can be copied into another archive.
    pub fn content<'a>(&'a self, entry: &'a Entry) -> Box<dyn Content + 'a> {
        Box::new(ArchivedContent::new(self, entry))
    }

    /// Validates an entry's local header and returns the byte offset of its content.
    fn content_start(&self, entry: &Entry) -> Result<u64, ArchiveError> {
        let mut reader = self.reader.borrow_mut();
        let header = read_at(&mut *reader, entry.offset, LOCAL_BYTES as u64)?;
        let corrupt = || ArchiveError::Archive(Defect::Corrupt("local header"));
        let lens = local_lens(&header).ok_or_else(corrupt)?;

        let names_offset = entry.offset + LOCAL_BYTES as u64;
        let names = read_at(&mut *reader, names_offset, (lens.0 + lens.1) as u64)?;
        let (name, extra) = names.split_at(lens.0);
        check_local(&header, name, extra, entry).map_err(|rule| self.entry_error(entry, rule))?;

        let start = names_offset + names.len() as u64;
        match start.checked_add(entry.packed_bytes) {
            Some(end) if end <= entry.end_offset_max => Ok(start),
            _ => Err(self.entry_error(entry, EntryError::Overlap)),
        }
    }

    fn entry_error(&self, entry: &Entry, rule: EntryError) -> ArchiveError {
        ArchiveError::entry(entry.path.as_str().as_bytes(), rule)
    }
}

/// Determines the bundle's root directory within the archive, which is normally the one that
/// contains `bundle.conf`. See [`Archive::root`] for the rules.
fn find_root(entries: &[Entry]) -> Result<String, ArchiveError> {
    let named = |name: &'static str| {
        entries.iter().filter(move |entry| !entry.is_dir && entry.path.name() == name)
    };
    let mut markers = named(SPEC_NAME).chain(named(CONF_NAME)).chain(named(SCRIPT_NAME));
    if let Some(first) = markers.next() {
        let root = first.path.parent().unwrap_or_default();
        // With a second root, a reviewer or another tool could see a different bundle than we do.
        return match markers.find(|other| other.path.relative_to(root).is_none()) {
            None => Ok(root.to_owned()),
            Some(other) => {
                let rule = EntryError::AmbiguousRoot(quote_name(first.path.as_str().as_bytes()));
                Err(ArchiveError::entry(other.path.as_str().as_bytes(), rule))
            }
        };
    }

    let is_inside = |entry: &Entry| entry.is_dir || entry.path.parent().is_some();
    let top = |entry: &Entry| entry.path.parts().next().map(str::to_owned);
    Ok(match entries.first().and_then(top) {
        Some(dir)
            if entries
                .iter()
                .all(|entry| is_inside(entry) && top(entry).as_ref() == Some(&dir)) =>
        {
            dir
        }
        _ => String::new(),
    })
}

fn read_at(
    reader: &mut (impl Read + Seek),
    offset: u64,
    bytes: u64,
) -> Result<Vec<u8>, ArchiveError> {
    reader.seek(SeekFrom::Start(offset)).map_err(ArchiveError::Read)?;
    // `bytes` is bounded by the central directory limit or by 16-bit length fields.
    let mut buffer = Vec::with_capacity(bytes as usize);
    let count = reader.by_ref().take(bytes).read_to_end(&mut buffer).map_err(ArchiveError::Read)?;
    if count as u64 == bytes {
        Ok(buffer)
    } else {
        Err(ArchiveError::Archive(Defect::Corrupt("end")))
    }
}

/// A reader over a byte range of a shared underlying reader.
struct Section<'a, R> {
    reader: &'a RefCell<R>,
    position: u64,
    remaining: u64,
}

impl<R: Read + Seek> Read for Section<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        let mut reader = self.reader.borrow_mut();
        reader.seek(SeekFrom::Start(self.position))?;
        let count = reader.read(&mut buffer[..wanted])?;
        self.position += count as u64;
        self.remaining -= count as u64;
        Ok(count)
    }
}

enum Source<'a, R: Read + Seek> {
    Stored(Section<'a, R>),
    Deflated(Box<DeflateDecoder<BufReader<Section<'a, R>>>>),
}

/// A streaming reader for one zip entry. Verifies the entry's size, checksum and compression ratio.
pub struct EntryReader<'a, R: Read + Seek> {
    entry: &'a Entry,
    limits: &'a Limits,
    source: Source<'a, R>,
    meter: CrcCounter,
    is_done: bool,
}

impl<'a, R: Read + Seek> EntryReader<'a, R> {
    /// Creates a reader for an entry whose content begins at byte offset `start`.
    pub(crate) fn new(
        reader: &'a RefCell<R>,
        entry: &'a Entry,
        start: u64,
        limits: &'a Limits,
    ) -> EntryReader<'a, R> {
        let section = Section { reader, position: start, remaining: entry.packed_bytes };
        let source = if entry.method == DEFLATED {
            let buffered = BufReader::with_capacity(BUFFER_BYTES, section);
            Source::Deflated(Box::new(DeflateDecoder::new(buffered)))
        } else {
            Source::Stored(section)
        };
        EntryReader { entry, limits, source, meter: CrcCounter::default(), is_done: false }
    }

    /// Reads the next chunk into `buffer`. Returns 0 at the end of the entry, once its size and
    /// checksum have been verified.
    pub(crate) fn read_chunk(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        if self.is_done || buffer.is_empty() {
            return Ok(0);
        }

        let count = match self.read_some(buffer) {
            Ok(count) => count,
            Err(error) => return Err(self.classify_error(error)),
        };
        self.meter.update(&buffer[..count]);
        self.check(count).map_err(|rule| self.entry_error(rule))?;
        self.is_done = count == 0;
        Ok(count)
    }

    fn read_some(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = match &mut self.source {
                Source::Stored(section) => section.read(buffer),
                Source::Deflated(decoder) => decoder.read(buffer),
            };
            match read {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    /// Classifies a read error as either corrupt compressed data or an I/O failure.
    fn classify_error(&self, error: io::Error) -> ArchiveError {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
        let is_deflated = matches!(self.source, Source::Deflated(_));
        match error.kind() {
            InvalidInput | InvalidData | UnexpectedEof if is_deflated => {
                self.entry_error(EntryError::Corrupt)
            }
            _ => ArchiveError::Read(error),
        }
    }

    /// Returns the number of compressed and uncompressed bytes read so far.
    pub(crate) fn byte_counts(&self) -> ByteCounts {
        let packed = match &self.source {
            Source::Stored(_) => self.meter.bytes(),
            Source::Deflated(decoder) => decoder.total_in(),
        };
        ByteCounts { packed, unpacked: self.meter.bytes() }
    }

    fn check(&self, count: usize) -> Result<(), EntryError> {
        let ContentInfo { bytes, crc } = self.meter.measure();
        let stated = self.entry.bytes;
        if bytes > stated {
            return Err(EntryError::Size { found: "more", stated });
        }
        self.byte_counts().check(self.limits)?;
        if count > 0 {
            return Ok(());
        }

        if bytes < stated {
            return Err(EntryError::Size { found: "fewer", stated });
        }
        if self.byte_counts().packed != self.entry.packed_bytes {
            return Err(EntryError::Corrupt);
        }
        if crc == self.entry.crc { Ok(()) } else { Err(EntryError::Checksum) }
    }

    fn entry_error(&self, rule: EntryError) -> ArchiveError {
        ArchiveError::entry(self.entry.path.as_str().as_bytes(), rule)
    }
}

/// Reads a zip entry's content. Validation failures are returned as an [`io::Error`] that wraps the
/// [`ArchiveError`].
impl<R: Read + Seek> Read for EntryReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_chunk(buffer).map_err(|error| match error {
            ArchiveError::Read(error) => error,
            other => io::Error::other(other),
        })
    }
}

/// A [`Content`] source that copies an entry from an existing archive.
pub(crate) struct ArchivedContent<'a, R> {
    archive: &'a Archive<R>,
    entry: &'a Entry,
}

impl<'a, R> ArchivedContent<'a, R> {
    pub(crate) fn new(archive: &'a Archive<R>, entry: &'a Entry) -> ArchivedContent<'a, R> {
        ArchivedContent { archive, entry }
    }
}

impl<R: Read + Seek> Content for ArchivedContent<'_, R> {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        match self.archive.open_entry(self.entry) {
            Ok(reader) => Ok(Box::new(reader)),
            Err(ArchiveError::Read(error)) => Err(error),
            Err(other) => Err(io::Error::other(other)),
        }
    }

    /// Returns the entry's size and checksum from the source archive's central directory. Both are
    /// verified while the content is copied.
    fn measure(&self) -> Option<ContentInfo> {
        Some(ContentInfo { bytes: self.entry.bytes, crc: self.entry.crc })
    }
}

/// A re-readable source of file content for an archive.
///
/// A zip header stores the size and checksum ahead of the data. Unless they are known up front, the
/// content is read twice: once to compute them and once to write it.
pub trait Content {
    /// Returns a reader positioned at the start of the content. Only one reader is used at a time.
    fn open(&self) -> io::Result<Box<dyn Read + '_>>;

    /// Returns the size and checksum if they are known without reading the content.
    fn measure(&self) -> Option<ContentInfo> {
        None
    }
}

/// The size and checksum of an archive entry's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContentInfo {
    pub bytes: u64,
    /// CRC-32 checksum of the uncompressed content.
    pub crc: u32,
}

/// A file that is opened lazily, so that packing many files does not exhaust file descriptors.
#[derive(Clone, Debug)]
pub struct FileContent(pub PathBuf);

impl ContentInfo {
    pub fn from_reader(reader: &mut dyn Read) -> io::Result<ContentInfo> {
        let mut meter = CrcCounter::default();
        for_each_chunk(reader, |chunk| {
            meter.update(chunk);
            Ok(())
        })?;
        Ok(meter.measure())
    }
}

impl Content for Vec<u8> {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.as_slice()))
    }
}

impl Content for FileContent {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(File::open(&self.0)?))
    }
}

/// Allows packing an already open file, such as a temporary file spooled from a stream.
impl Content for File {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        let mut file = self;
        file.rewind()?;
        Ok(Box::new(file))
    }
}

/// A running byte count and CRC-32 checksum.
#[derive(Default)]
pub(crate) struct CrcCounter {
    crc: flate2::Crc,
    bytes: u64,
}

impl CrcCounter {
    pub(crate) fn update(&mut self, chunk: &[u8]) {
        self.crc.update(chunk);
        self.bytes += chunk.len() as u64;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn measure(&self) -> ContentInfo {
        ContentInfo { bytes: self.bytes, crc: self.crc.sum() }
    }
}

/// Read buffer size: large enough to amortize system calls, and small enough to fit in the CPU
/// cache.
pub(crate) const BUFFER_BYTES: usize = 256 * 1024;

/// Reads to EOF, calling `consume` on each chunk.
pub(crate) fn for_each_chunk(
    reader: &mut dyn Read,
    mut consume: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => consume(&buffer[..count])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// A writer that counts and hashes the bytes passing through it.
pub(crate) struct HashingWriter<W> {
    out: W,
    hasher: Sha256,
    bytes: u64,
}

impl<W: Write> HashingWriter<W> {
    pub(crate) fn new(out: W) -> HashingWriter<W> {
        HashingWriter { out, hasher: Sha256::new(), bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the digest of everything written, along with the inner writer.
    pub(crate) fn finish(self) -> (Digest, W) {
        (Digest::from_bytes(self.hasher.finalize().into()), self.out)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
