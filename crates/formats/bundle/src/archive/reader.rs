//! Reads archives and checks their content.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use conduct_model::{Blob, Digest, SortedSet};
use flate2::bufread::DeflateDecoder;
use sha2::{Digest as _, Sha256};

use crate::archive::error::{ArchiveError, Defect, Limits, Meter, quoted};
use crate::archive::format::{
    DEFLATED, END64_BYTES, Entry, LOCAL_BYTES, TAIL_BYTES, check_end, check_local, find_end,
    local_lens, read_directory, read_end64,
};
use crate::archive::path::{CONF_NAME, LAYERS_NAME, Rule, SCRIPT_NAME};
use crate::archive::trailer::find_trailer_in;

/// An archive with a valid directory. The content of an entry is checked while it is read.
pub struct Archive<R> {
    reader: RefCell<R>,
    entries: Vec<Entry>,
    root: String,
    bytes: u64,
    trailer: Option<Digest>,
    limits: Limits,
}

impl<R: Read + Seek> Archive<R> {
    /// Reads and checks the directory.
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
        let entries = read_directory(&directory, &end, &limits)?;
        let root = find_root(&entries)?;
        let trailer = found.map(|found| found.digest);
        Ok(Archive { reader: RefCell::new(reader), entries, root, bytes, trailer, limits })
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The folder of the bundle or configuration: that of the first `bundle.conf`, else of the
    /// first `runtime-config.sh`, else the only top folder. Empty for the top level. No file with
    /// one of these names is outside of it.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// Size without the trailer.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The digest in the trailer.
    pub fn trailer(&self) -> Option<Digest> {
        self.trailer
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Computes the digest of the archive without its trailer.
    pub fn digest(&self) -> Result<Digest, ArchiveError> {
        let mut reader = self.reader.borrow_mut();
        reader.rewind().map_err(ArchiveError::Read)?;
        let mut content = reader.by_ref().take(self.bytes);
        let mut hasher = Sha256::new();
        let hashed = each_chunk(&mut content, |chunk| {
            hasher.update(chunk);
            Ok(())
        });
        hashed.map_err(ArchiveError::Read)?;
        Ok(Digest::from_bytes(hasher.finalize().into()))
    }

    /// Checks the digest of the archive.
    pub fn verify(&self, expected: Digest) -> Result<(), ArchiveError> {
        let actual = self.digest()?;
        if actual == expected { Ok(()) } else { Err(ArchiveError::Digest { expected, actual }) }
    }

    /// Finds the entry at a path below the root.
    pub fn find(&self, path: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.path.below(&self.root) == Some(path))
    }

    /// The text of `bundle.conf`. `None` in a configuration without one.
    pub fn conf(&self) -> Result<Option<String>, ArchiveError> {
        let Some(entry) = self.find(CONF_NAME) else {
            return Ok(None);
        };
        let bytes = self.read(entry, self.limits.conf_bytes)?;
        let text = String::from_utf8(bytes);
        text.map(Some).map_err(|_| ArchiveError::Archive(Defect::ConfEncoding))
    }

    /// The layers of its images that are not in the archive, each once.
    pub fn layers(&self) -> Result<Vec<Blob>, ArchiveError> {
        const LINE_BYTES_MAX: u64 = 96;
        let is_list = |entry: &&Entry| {
            let path = entry.path.below(self.root()).and_then(|it| it.split_once('/'));
            !entry.is_folder && path.is_some_and(|(_, name)| name == LAYERS_NAME)
        };
        let parse = |line: &str| {
            let (digest, bytes) = line.split_once(' ')?;
            Some(Blob { digest: digest.parse().ok()?, bytes: bytes.parse().ok()? })
        };
        let mut layers = SortedSet::new();
        for entry in self.entries().iter().filter(is_list) {
            let text = self.read(entry, Blob::LAYERS_MAX as u64 * LINE_BYTES_MAX)?;
            for line in String::from_utf8_lossy(&text).lines() {
                let damaged = ArchiveError::Archive(Defect::Damaged("list of layers"));
                layers.insert(parse(line).ok_or(damaged)?);
            }
            if layers.len() > Blob::LAYERS_MAX {
                return Err(ArchiveError::Archive(Defect::Layers(Blob::LAYERS_MAX)));
            }
        }
        Ok(layers.into_iter().collect())
    }

    /// Reads an entry of at most `bytes_max` bytes.
    pub fn read(&self, entry: &Entry, bytes_max: u64) -> Result<Vec<u8>, ArchiveError> {
        if entry.bytes > bytes_max {
            return Err(self.refusal(entry, Rule::Large(bytes_max)));
        }
        let mut reader = self.open_entry(entry)?;
        let mut all = Vec::new();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match reader.next_bytes(&mut buffer)? {
                0 => return Ok(all),
                count => all.extend_from_slice(&buffer[..count]),
            }
        }
    }

    /// Opens an entry. Reading fails if its content does not match the directory.
    pub fn open_entry<'a>(&'a self, entry: &'a Entry) -> Result<EntryReader<'a, R>, ArchiveError> {
        let start = self.content_start(entry)?;
        Ok(EntryReader::new(&self.reader, entry, start, &self.limits))
    }

    /// An entry as content for another archive.
    pub fn content<'a>(&'a self, entry: &'a Entry) -> Box<dyn Content + 'a> {
        Box::new(ArchivedContent::new(self, entry))
    }

    /// Checks the local header of an entry and returns the position of its content.
    fn content_start(&self, entry: &Entry) -> Result<u64, ArchiveError> {
        let mut reader = self.reader.borrow_mut();
        let header = read_at(&mut *reader, entry.offset, LOCAL_BYTES as u64)?;
        let damaged = || ArchiveError::Archive(Defect::Damaged("local header"));
        let lens = local_lens(&header).ok_or_else(damaged)?;
        let names_offset = entry.offset + LOCAL_BYTES as u64;
        let names = read_at(&mut *reader, names_offset, (lens.0 + lens.1) as u64)?;
        let (name, extra) = names.split_at(lens.0);
        check_local(&header, name, extra, entry).map_err(|rule| self.refusal(entry, rule))?;
        let start = names_offset + names.len() as u64;
        match start.checked_add(entry.packed_bytes) {
            Some(end) if end <= entry.bound => Ok(start),
            _ => Err(self.refusal(entry, Rule::Overlap)),
        }
    }

    fn refusal(&self, entry: &Entry, rule: Rule) -> ArchiveError {
        ArchiveError::entry(entry.path.as_str().as_bytes(), rule)
    }
}

/// See [`Archive::root`].
fn find_root(entries: &[Entry]) -> Result<String, ArchiveError> {
    let named = |name: &'static str| {
        entries.iter().filter(move |entry| !entry.is_folder && entry.path.name() == name)
    };
    let mut marks = named(CONF_NAME).chain(named(SCRIPT_NAME));
    if let Some(first) = marks.next() {
        let root = first.path.folder().unwrap_or_default();
        // A person or a program that looks at the other file would see another bundle.
        return match marks.find(|other| other.path.below(root).is_none()) {
            None => Ok(root.to_owned()),
            Some(other) => {
                let rule = Rule::SecondRoot(quoted(first.path.as_str().as_bytes()));
                Err(ArchiveError::entry(other.path.as_str().as_bytes(), rule))
            }
        };
    }
    let is_inside = |entry: &Entry| entry.is_folder || entry.path.folder().is_some();
    let top = |entry: &Entry| entry.path.parts().next().map(str::to_owned);
    Ok(match entries.first().and_then(top) {
        Some(folder)
            if entries
                .iter()
                .all(|entry| is_inside(entry) && top(entry).as_ref() == Some(&folder)) =>
        {
            folder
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
    // The limit of the directory or a 16-bit length bounds `bytes`.
    let mut buffer = Vec::with_capacity(bytes as usize);
    let count = reader.by_ref().take(bytes).read_to_end(&mut buffer).map_err(ArchiveError::Read)?;
    if count as u64 == bytes {
        Ok(buffer)
    } else {
        Err(ArchiveError::Archive(Defect::Damaged("end")))
    }
}

/// A section of a shared reader.
struct Section<'a, R> {
    reader: &'a RefCell<R>,
    position: u64,
    left: u64,
}

impl<R: Read + Seek> Read for Section<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.left.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        let mut reader = self.reader.borrow_mut();
        reader.seek(SeekFrom::Start(self.position))?;
        let count = reader.read(&mut buffer[..wanted])?;
        self.position += count as u64;
        self.left -= count as u64;
        Ok(count)
    }
}

enum Source<'a, R: Read + Seek> {
    Stored(Section<'a, R>),
    Deflated(Box<DeflateDecoder<BufReader<Section<'a, R>>>>),
}

/// Reads the content of an entry and checks its size, checksum and compression ratio.
pub struct EntryReader<'a, R: Read + Seek> {
    entry: &'a Entry,
    limits: &'a Limits,
    source: Source<'a, R>,
    meter: CrcMeter,
    is_done: bool,
}

impl<'a, R: Read + Seek> EntryReader<'a, R> {
    /// `start`: position of the content.
    pub(crate) fn new(
        reader: &'a RefCell<R>,
        entry: &'a Entry,
        start: u64,
        limits: &'a Limits,
    ) -> EntryReader<'a, R> {
        let section = Section { reader, position: start, left: entry.packed_bytes };
        let source = if entry.method == DEFLATED {
            let buffered = BufReader::with_capacity(BUFFER_BYTES, section);
            Source::Deflated(Box::new(DeflateDecoder::new(buffered)))
        } else {
            Source::Stored(section)
        };
        EntryReader { entry, limits, source, meter: CrcMeter::default(), is_done: false }
    }

    /// Reads the next bytes. Returns 0 at the end if the content matches the directory.
    pub(crate) fn next_bytes(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        if self.is_done || buffer.is_empty() {
            return Ok(0);
        }
        let count = match self.read_some(buffer) {
            Ok(count) => count,
            Err(error) => return Err(self.explain(error)),
        };
        self.meter.update(&buffer[..count]);
        self.check(count).map_err(|rule| self.refusal(rule))?;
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

    /// Separates damaged content from I/O errors.
    fn explain(&self, error: io::Error) -> ArchiveError {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
        let is_deflated = matches!(self.source, Source::Deflated(_));
        match error.kind() {
            InvalidInput | InvalidData | UnexpectedEof if is_deflated => {
                self.refusal(Rule::Damaged)
            }
            _ => ArchiveError::Read(error),
        }
    }

    /// The packed and unpacked bytes so far.
    pub(crate) fn meter(&self) -> Meter {
        let packed = match &self.source {
            Source::Stored(_) => self.meter.bytes(),
            Source::Deflated(decoder) => decoder.total_in(),
        };
        Meter { packed, unpacked: self.meter.bytes() }
    }

    fn check(&self, count: usize) -> Result<(), Rule> {
        let Measure { bytes, crc } = self.meter.measure();
        let stated = self.entry.bytes;
        if bytes > stated {
            return Err(Rule::Size { found: "more", stated });
        }
        self.meter().check(self.limits)?;
        if count > 0 {
            return Ok(());
        }
        if bytes < stated {
            return Err(Rule::Size { found: "fewer", stated });
        }
        if self.meter().packed != self.entry.packed_bytes {
            return Err(Rule::Damaged);
        }
        if crc == self.entry.crc { Ok(()) } else { Err(Rule::Checksum) }
    }

    fn refusal(&self, rule: Rule) -> ArchiveError {
        ArchiveError::entry(self.entry.path.as_str().as_bytes(), rule)
    }
}

/// Refusals are [`io::Error`]s that contain the [`ArchiveError`].
impl<R: Read + Seek> Read for EntryReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.next_bytes(buffer).map_err(|error| match error {
            ArchiveError::Read(error) => error,
            refusal => io::Error::other(refusal),
        })
    }
}

/// An entry as content for another archive.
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
            Err(refusal) => Err(io::Error::other(refusal)),
        }
    }

    /// As stated in the directory; checked while the content is copied.
    fn measure(&self) -> Option<Measure> {
        Some(Measure { bytes: self.entry.bytes, crc: self.entry.crc })
    }
}

/// Content that can be read several times. An archive stores size and checksum before the content.
/// So content is read twice, once to measure and once to write, unless its measure is known.
pub trait Content {
    /// Returns a reader at the first byte. At most one is in use at a time.
    fn open(&self) -> io::Result<Box<dyn Read + '_>>;

    /// Size and checksum, if they are known without reading.
    fn measure(&self) -> Option<Measure> {
        None
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Measure {
    pub bytes: u64,
    /// CRC-32.
    pub crc: u32,
}

/// A file that is opened only while it is written, so that any number can be packed.
#[derive(Clone, Debug)]
pub struct FileContent(pub PathBuf);

impl Measure {
    pub fn of(reader: &mut dyn Read) -> io::Result<Measure> {
        let mut meter = CrcMeter::default();
        each_chunk(reader, |chunk| {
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

/// An open file, for example a temporary one that holds a stream.
impl Content for File {
    fn open(&self) -> io::Result<Box<dyn Read + '_>> {
        let mut file = self;
        file.rewind()?;
        Ok(Box::new(file))
    }
}

/// Counts bytes and computes their checksum.
#[derive(Default)]
pub(crate) struct CrcMeter {
    crc: flate2::Crc,
    bytes: u64,
}

impl CrcMeter {
    pub(crate) fn update(&mut self, chunk: &[u8]) {
        self.crc.update(chunk);
        self.bytes += chunk.len() as u64;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn measure(&self) -> Measure {
        Measure { bytes: self.bytes, crc: self.crc.sum() }
    }
}

/// Bytes per read: many, to need few calls, but they still fit into the cache of the processor.
pub(crate) const BUFFER_BYTES: usize = 256 * 1024;

/// Reads to the end and calls `take` for each buffer.
pub(crate) fn each_chunk(
    reader: &mut dyn Read,
    mut take: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => take(&buffer[..count])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Writes to `out`, counts the bytes and computes their digest.
pub(crate) struct Hashing<W> {
    out: W,
    hasher: Sha256,
    bytes: u64,
}

impl<W: Write> Hashing<W> {
    pub(crate) fn new(out: W) -> Hashing<W> {
        Hashing { out, hasher: Sha256::new(), bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the digest and the writer.
    pub(crate) fn finish(self) -> (Digest, W) {
        (Digest::from_bytes(self.hasher.finalize().into()), self.out)
    }
}

impl<W: Write> Write for Hashing<W> {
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
