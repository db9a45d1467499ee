//! The records of a zip file: how they are encoded, decoded and checked.
//!
//! ```text
//! local header · name · extra · content     for each entry
//! …
//! directory header · name · extra           for each entry
//! [zip64 end record · zip64 locator]        where a number does not fit
//! end record                                22 bytes and a comment
//! ```

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::archive::error::{ArchiveError, Defect, Limits, Meter};
use crate::archive::path::{EntryPath, Named, Rule, check_names};

pub(crate) const LOCAL_SIGNATURE: u32 = 0x0403_4b50;
pub(crate) const CENTRAL_SIGNATURE: u32 = 0x0201_4b50;
pub(crate) const END_SIGNATURE: u32 = 0x0605_4b50;
pub(crate) const END64_SIGNATURE: u32 = 0x0606_4b50;
pub(crate) const LOCATOR64_SIGNATURE: u32 = 0x0706_4b50;

pub(crate) const LOCAL_BYTES: usize = 30;
pub(crate) const END_BYTES: usize = 22;
pub(crate) const END64_BYTES: usize = 56;
pub(crate) const LOCATOR64_BYTES: usize = 20;
pub(crate) const COMMENT_BYTES_MAX: usize = 0xffff;

/// A 32-bit field with this value refers to the zip64 record.
pub(crate) const IN_ZIP64: u32 = u32::MAX;
/// The same for 16-bit fields.
pub(crate) const IN_ZIP64_SHORT: u16 = u16::MAX;

pub(crate) const STORED: u16 = 0;
pub(crate) const DEFLATED: u16 = 8;

/// Bit 0: encrypted; bit 6: strong encryption; bit 13: encrypted directory.
pub(crate) const FLAG_ENCRYPTED: u16 = 1 | 1 << 6 | 1 << 13;
/// Size and checksum follow the content; the local header contains zeros.
pub(crate) const FLAG_DESCRIPTOR: u16 = 1 << 3;
const FLAG_UTF8: u16 = 1 << 11;

const EXTRA_ZIP64: u16 = 1;
const NEEDS_FOLDERS: u16 = 20;
const NEEDS_ZIP64: u16 = 45;
const HOST_UNIX: u16 = 3 << 8;
const DOS_FOLDER: u32 = 0x10;
const UNIX_FOLDER: u32 = 0o040_000;
const UNIX_FILE: u32 = 0o100_000;

/// An entry that is written.
pub(crate) struct Record<'a> {
    /// Folders end with a slash.
    pub(crate) name: &'a str,
    pub(crate) mode: Mode,
    pub(crate) stamp: Stamp,
    pub(crate) crc: u32,
    pub(crate) bytes: u64,
    /// Position of its local header.
    pub(crate) offset: u64,
}

impl Record<'_> {
    fn is_folder(&self) -> bool {
        self.name.ends_with('/')
    }

    fn size_is_long(&self) -> bool {
        self.bytes >= u64::from(IN_ZIP64)
    }

    fn short_size(&self) -> u32 {
        if self.size_is_long() { IN_ZIP64 } else { self.bytes as u32 }
    }

    /// Appends the part that both headers share, from the version to the length of the extra field.
    fn common(&self, needs: u16, extra_len: usize, out: &mut Vec<u8>) {
        let (time, date) = self.stamp.to_dos();
        for half in [needs, FLAG_UTF8, STORED, time, date] {
            out.extend(half.to_le_bytes());
        }
        for word in [self.crc, self.short_size(), self.short_size()] {
            out.extend(word.to_le_bytes());
        }
        out.extend((self.name.len() as u16).to_le_bytes());
        out.extend((extra_len as u16).to_le_bytes());
    }

    pub(crate) fn local(&self) -> Vec<u8> {
        let mut extra = Vec::new();
        if self.size_is_long() {
            extra_zip64(&[self.bytes, self.bytes], &mut extra);
        }
        let needs = if extra.is_empty() { NEEDS_FOLDERS } else { NEEDS_ZIP64 };
        let mut out = Vec::with_capacity(LOCAL_BYTES + self.name.len() + extra.len());
        out.extend(LOCAL_SIGNATURE.to_le_bytes());
        self.common(needs, extra.len(), &mut out);
        out.extend(self.name.as_bytes());
        out.extend(extra);
        out
    }

    /// Appends the entry's record in the directory.
    pub(crate) fn central(&self, out: &mut Vec<u8>) {
        let mut long = Vec::new();
        if self.size_is_long() {
            long.extend([self.bytes, self.bytes]);
        }
        let offset_is_long = self.offset >= u64::from(IN_ZIP64);
        if offset_is_long {
            long.push(self.offset);
        }
        let mut extra = Vec::new();
        if !long.is_empty() {
            extra_zip64(&long, &mut extra);
        }
        let needs = if extra.is_empty() { NEEDS_FOLDERS } else { NEEDS_ZIP64 };
        out.extend(CENTRAL_SIGNATURE.to_le_bytes());
        out.extend((HOST_UNIX | NEEDS_ZIP64).to_le_bytes());
        self.common(needs, extra.len(), out);
        // No comment, first disk, no internal attributes.
        out.extend([0; 6]);
        out.extend(self.attributes().to_le_bytes());
        let offset = if offset_is_long { IN_ZIP64 } else { self.offset as u32 };
        out.extend(offset.to_le_bytes());
        out.extend(self.name.as_bytes());
        out.extend(extra);
    }

    fn attributes(&self) -> u32 {
        if self.is_folder() {
            (UNIX_FOLDER | self.mode.bits()) << 16 | DOS_FOLDER
        } else {
            (UNIX_FILE | self.mode.bits()) << 16
        }
    }
}

fn extra_zip64(numbers: &[u64], out: &mut Vec<u8>) {
    out.extend(EXTRA_ZIP64.to_le_bytes());
    out.extend((numbers.len() as u16 * 8).to_le_bytes());
    for number in numbers {
        out.extend(number.to_le_bytes());
    }
}

/// The end record, which locates the directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct End {
    pub(crate) entries: u64,
    pub(crate) directory_bytes: u64,
    pub(crate) directory_offset: u64,
}

impl End {
    /// The end record, preceded by the zip64 records if a number needs them.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(END64_BYTES + LOCATOR64_BYTES + END_BYTES);
        let is_long = self.entries >= u64::from(IN_ZIP64_SHORT)
            || self.directory_bytes >= u64::from(IN_ZIP64)
            || self.directory_offset >= u64::from(IN_ZIP64);
        if is_long {
            self.encode64(&mut out);
        }
        let entries = self.entries.min(u64::from(IN_ZIP64_SHORT)) as u16;
        out.extend(END_SIGNATURE.to_le_bytes());
        out.extend([0; 4]);
        out.extend(entries.to_le_bytes());
        out.extend(entries.to_le_bytes());
        for word in [self.directory_bytes, self.directory_offset] {
            out.extend((word.min(u64::from(IN_ZIP64)) as u32).to_le_bytes());
        }
        out.extend([0; 2]);
        out
    }

    fn encode64(&self, out: &mut Vec<u8>) {
        out.extend(END64_SIGNATURE.to_le_bytes());
        out.extend((END64_BYTES as u64 - 12).to_le_bytes());
        out.extend((HOST_UNIX | NEEDS_ZIP64).to_le_bytes());
        out.extend(NEEDS_ZIP64.to_le_bytes());
        out.extend([0; 8]);
        for word in [self.entries, self.entries, self.directory_bytes, self.directory_offset] {
            out.extend(word.to_le_bytes());
        }
        out.extend(LOCATOR64_SIGNATURE.to_le_bytes());
        out.extend([0; 4]);
        out.extend((self.directory_offset + self.directory_bytes).to_le_bytes());
        out.extend(1u32.to_le_bytes());
    }
}

/// Reads numbers from bytes. `None` after the end.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (front, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(front)
    }

    pub(crate) fn skip(&mut self, count: usize) -> Option<()> {
        self.take(count).map(|_| ())
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.take(2)?.try_into().ok().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take(4)?.try_into().ok().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take(8)?.try_into().ok().map(u64::from_le_bytes)
    }
}

/// The zip64 numbers in an extra field.
pub(crate) fn find_zip64(extra: &[u8]) -> Option<Fields<'_>> {
    let mut fields = Fields(extra);
    loop {
        let (kind, len) = (fields.u16()?, fields.u16()?);
        let content = fields.take(usize::from(len))?;
        if kind == EXTRA_ZIP64 {
            return Some(Fields(content));
        }
    }
}

/// A time as zip files store it: in steps of two seconds, from 1980 to 2107, without a time zone.
/// It is always UTC here, so that equal input gives equal bytes everywhere.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Stamp {
    unix_secs: i64,
}

/// The nine permission bits of a Unix mode. Archives keep no others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Mode(u16);

impl Stamp {
    /// 2 January 1980, the default. One day after the earliest time of the format, so that no time
    /// zone shifts it to 1979.
    pub const EARLIEST: Stamp = Stamp { unix_secs: 315_619_200 };
    const LATEST: Stamp = Stamp { unix_secs: 4_354_819_198 };

    /// The nearest time that the format can store.
    pub fn from_unix_secs(secs: i64) -> Stamp {
        Stamp { unix_secs: secs.clamp(Stamp::EARLIEST.unix_secs, Stamp::LATEST.unix_secs) & !1 }
    }

    /// Seconds since 1970.
    pub const fn unix_secs(self) -> i64 {
        self.unix_secs
    }

    /// The time and date fields of a zip header.
    pub(crate) fn to_dos(self) -> (u16, u16) {
        let at = Timestamp::from_second(self.unix_secs).expect("a year from 1980 to 2107");
        let at = TimeZone::UTC.to_datetime(at);
        let time =
            ((at.hour() as u16) << 11) | ((at.minute() as u16) << 5) | (at.second() as u16 / 2);
        let date = ((at.year() as u16 - 1980) << 9) | ((at.month() as u16) << 5) | at.day() as u16;
        (time, date)
    }

    /// Fields without a valid time give the earliest one.
    pub(crate) fn from_dos(time: u16, date: u16) -> Stamp {
        let part = |bits: u16, mask: u16| (bits & mask) as i8;
        let at = DateTime::new(
            1980 + (date >> 9) as i16,
            part(date >> 5, 15),
            part(date, 31),
            part(time >> 11, 31),
            part(time >> 5, 63),
            part(time, 31) * 2,
            0,
        );
        let at = at.and_then(|at| TimeZone::UTC.to_timestamp(at));
        Stamp::from_unix_secs(at.map_or(0, Timestamp::as_second))
    }
}

impl Mode {
    /// Everybody can read, the owner can write.
    pub const FILE: Mode = Mode(0o644);
    /// For programs and folders: everybody can read and execute, the owner can write.
    pub const PROGRAM: Mode = Mode(0o755);

    /// Drops setuid and other special bits.
    pub const fn from_unix(mode: u32) -> Mode {
        Mode((mode & 0o777) as u16)
    }

    pub const fn bits(self) -> u32 {
        self.0 as u32
    }

    /// [`Mode::PROGRAM`] if anybody can execute the file, otherwise [`Mode::FILE`]. The other bits
    /// depend on the umask of the user who created the file, and must not change a digest.
    #[must_use]
    pub const fn plain(self) -> Mode {
        if self.0 & 0o111 == 0 { Mode::FILE } else { Mode::PROGRAM }
    }
}

/// A file or folder, as the directory of the archive describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub path: EntryPath,
    pub is_folder: bool,
    /// Default permissions if the archive has none.
    pub mode: Mode,
    /// Time of its last change.
    pub stamp: Stamp,
    /// Stated size, which is checked while reading.
    pub bytes: u64,
    /// Size in the archive.
    pub packed_bytes: u64,
    pub(crate) crc: u32,
    pub(crate) method: u16,
    /// Position of its local header.
    pub(crate) offset: u64,
    /// Position of the next entry, or of the directory.
    pub(crate) bound: u64,
}

/// Reads all entries of the directory and checks their names, positions and stated sizes.
pub(crate) fn read_directory(
    directory: &[u8],
    end: &End,
    limits: &Limits,
) -> Result<Vec<Entry>, ArchiveError> {
    let damaged = || ArchiveError::Archive(Defect::Damaged("directory"));
    let mut fields = Fields(directory);
    let mut entries = Vec::with_capacity(usize::try_from(end.entries).map_err(|_| damaged())?);
    for _ in 0..end.entries {
        let header = Header::read(&mut fields).ok_or_else(damaged)?;
        let entry = header.check().map_err(|rule| ArchiveError::entry(header.name, rule))?;
        entries.push(entry);
    }
    if !fields.0.is_empty() {
        return Err(damaged());
    }
    let named = entries.iter().map(|entry| Named { path: &entry.path, is_folder: entry.is_folder });
    let count = check_names(named)
        .map_err(|(path, rule)| ArchiveError::entry(path.as_str().as_bytes(), rule))?;
    if count > limits.entries {
        return Err(ArchiveError::Archive(Defect::Entries(limits.entries)));
    }
    check_overlap(&mut entries, end.directory_offset)?;
    let mut stated = Meter::default();
    for entry in &entries {
        check_stated_sizes(entry, &mut stated, limits)
            .map_err(|rule| ArchiveError::entry(entry.path.as_str().as_bytes(), rule))?;
    }
    Ok(entries)
}

/// A record of the directory.
struct Header<'a> {
    name: &'a [u8],
    flags: u16,
    method: u16,
    dos_time: u16,
    dos_date: u16,
    crc: u32,
    packed_bytes: u64,
    bytes: u64,
    disk: u16,
    attributes: u32,
    offset: u64,
}

impl<'a> Header<'a> {
    fn read(fields: &mut Fields<'a>) -> Option<Header<'a>> {
        if fields.u32()? != CENTRAL_SIGNATURE {
            return None;
        }
        fields.skip(4)?;
        let (flags, method) = (fields.u16()?, fields.u16()?);
        let (dos_time, dos_date) = (fields.u16()?, fields.u16()?);
        let (crc, packed, size) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let (name_len, extra_len, comment_len) = (fields.u16()?, fields.u16()?, fields.u16()?);
        let disk = fields.u16()?;
        fields.skip(2)?;
        let (attributes, offset) = (fields.u32()?, fields.u32()?);
        let name = fields.take(name_len.into())?;
        let extra = fields.take(extra_len.into())?;
        fields.skip(comment_len.into())?;

        let mut long = find_zip64(extra);
        let mut full = |short: u32| match short {
            IN_ZIP64 => long.as_mut().and_then(Fields::u64),
            short => Some(short.into()),
        };
        // The zip64 record contains only the numbers that did not fit, in this order.
        let (bytes, packed_bytes, offset) = (full(size)?, full(packed)?, full(offset)?);
        Some(Header {
            name,
            flags,
            method,
            dos_time,
            dos_date,
            crc,
            packed_bytes,
            bytes,
            disk,
            attributes,
            offset,
        })
    }

    fn check(&self) -> Result<Entry, Rule> {
        let (name, has_slash) = match self.name {
            [name @ .., b'/'] => (name, true),
            name => (name, false),
        };
        let path = EntryPath::from_bytes(name)?;
        let unix = self.attributes >> 16;
        let is_folder = has_slash || is_folder(unix)?;
        if is_folder && (self.bytes, self.packed_bytes) != (0, 0) && self.bytes != 0 {
            return Err(Rule::FolderContent);
        }
        if self.flags & FLAG_ENCRYPTED != 0 {
            return Err(Rule::Encrypted);
        }
        if self.disk != 0 {
            return Err(Rule::Disagree("disk"));
        }
        match self.method {
            STORED if self.bytes != self.packed_bytes => return Err(Rule::Disagree("size")),
            STORED | DEFLATED => {}
            other => return Err(Rule::Method(other)),
        }
        let mode = match (unix, is_folder) {
            // Written on a system without modes.
            (0, true) => Mode::PROGRAM,
            (0, false) => Mode::FILE,
            (unix, _) => Mode::from_unix(unix),
        };
        Ok(Entry {
            path,
            is_folder,
            mode,
            stamp: Stamp::from_dos(self.dos_time, self.dos_date),
            bytes: self.bytes,
            packed_bytes: self.packed_bytes,
            crc: self.crc,
            method: self.method,
            offset: self.offset,
            bound: 0,
        })
    }
}

/// Reads the file type of a Unix mode. Links are refused, because their targets depend on the
/// machine that unpacks them.
fn is_folder(unix_mode: u32) -> Result<bool, Rule> {
    match unix_mode & 0o170_000 {
        0 | 0o100_000 => Ok(false),
        0o040_000 => Ok(true),
        0o120_000 => Err(Rule::Link),
        0o020_000 => Err(Rule::Special("character device")),
        0o060_000 => Err(Rule::Special("block device")),
        0o010_000 => Err(Rule::Special("FIFO")),
        0o140_000 => Err(Rule::Special("socket")),
        _ => Err(Rule::Special("file of unknown type")),
    }
}

/// Checks the stated sizes. Wrong ones are detected while reading.
fn check_stated_sizes(entry: &Entry, all: &mut Meter, limits: &Limits) -> Result<(), Rule> {
    let depth = entry.path.parts().count();
    if depth > limits.depth {
        return Err(Rule::Deep { depth, max: limits.depth });
    }
    let own = Meter { packed: entry.packed_bytes, unpacked: entry.bytes };
    own.check(limits)?;
    all.packed = all.packed.saturating_add(own.packed);
    all.unpacked = all.unpacked.saturating_add(own.unpacked);
    all.check(limits)
}

/// Refuses entries that overlap: a few kilobytes that thousands of entries share would unpack to
/// terabytes. Sets the `bound` of each entry.
fn check_overlap(entries: &mut [Entry], directory_offset: u64) -> Result<(), ArchiveError> {
    let mut by_offset: Vec<usize> = (0..entries.len()).collect();
    by_offset.sort_unstable_by_key(|index| (entries[*index].offset, *index));
    let mut bound = directory_offset;
    for index in by_offset.into_iter().rev() {
        let entry = &mut entries[index];
        let header = (LOCAL_BYTES + entry.path.as_str().len()) as u64;
        let end =
            entry.offset.checked_add(header).and_then(|at| at.checked_add(entry.packed_bytes));
        if end.is_none_or(|end| end > bound) {
            return Err(ArchiveError::entry(entry.path.as_str().as_bytes(), Rule::Overlap));
        }
        entry.bound = bound;
        bound = entry.offset;
    }
    Ok(())
}

/// The end record lies within this number of bytes from the end.
pub(crate) const TAIL_BYTES: u64 =
    (COMMENT_BYTES_MAX + END_BYTES + LOCATOR64_BYTES + END64_BYTES) as u64;

/// The end record that [`find_end`] found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FoundEnd {
    pub(crate) end: End,
    /// Position of the zip64 end record.
    pub(crate) end64_offset: Option<u64>,
    /// Start of the end records, where the directory must end.
    pub(crate) records_offset: u64,
}

/// Finds the end record in `tail`, the last bytes of an archive of `len` bytes.
pub(crate) fn find_end(tail: &[u8], len: u64) -> Result<FoundEnd, Defect> {
    let mut candidates =
        (0..tail.len().saturating_sub(END_BYTES - 1)).filter(|at| ends_at(tail, *at));
    let at = candidates.next().ok_or(Defect::NoZip)?;
    if candidates.next().is_some() {
        return Err(Defect::Ambiguous);
    }
    let tail_offset = len - tail.len() as u64;
    let (end, disks) = read_end(&tail[at..]).ok_or(Defect::NoZip)?;
    if disks != [0, 0] && disks != [IN_ZIP64_SHORT; 2] {
        return Err(Defect::Disks);
    }
    let locator = at.checked_sub(LOCATOR64_BYTES).and_then(|start| read_locator(&tail[start..at]));
    let end64_offset = locator.transpose()?;
    let needs_zip64 = end.entries == u64::from(IN_ZIP64_SHORT)
        || end.directory_bytes == u64::from(IN_ZIP64)
        || end.directory_offset == u64::from(IN_ZIP64);
    if needs_zip64 && end64_offset.is_none() && end.entries != u64::from(IN_ZIP64_SHORT) {
        return Err(Defect::Damaged("end record"));
    }
    let records_offset = end64_offset.unwrap_or(tail_offset + at as u64);
    Ok(FoundEnd { end, end64_offset, records_offset })
}

/// Whether an end record starts here whose comment reaches exactly to the end of the archive.
fn ends_at(tail: &[u8], at: usize) -> bool {
    let mut fields = Fields(&tail[at..]);
    fields.u32() == Some(END_SIGNATURE)
        && fields.skip(16).is_some()
        && fields.u16().map(usize::from) == Some(tail.len() - at - END_BYTES)
}

fn read_end(bytes: &[u8]) -> Option<(End, [u16; 2])> {
    let mut fields = Fields(bytes);
    fields.skip(4)?;
    let disks = [fields.u16()?, fields.u16()?];
    let (here, entries) = (fields.u16()?, fields.u16()?);
    let (directory_bytes, directory_offset) = (fields.u32()?, fields.u32()?);
    let end = End {
        entries: entries.into(),
        directory_bytes: directory_bytes.into(),
        directory_offset: directory_offset.into(),
    };
    (here == entries).then_some((end, disks))
}

fn read_locator(bytes: &[u8]) -> Option<Result<u64, Defect>> {
    let mut fields = Fields(bytes);
    if fields.u32()? != LOCATOR64_SIGNATURE {
        return None;
    }
    let (disk, offset, disks) = (fields.u32()?, fields.u64()?, fields.u32()?);
    // Some tools write 0 for one disk.
    Some(if disk == 0 && disks <= 1 { Ok(offset) } else { Err(Defect::Disks) })
}

/// Reads the zip64 end record. It must agree with the numbers of the short one.
pub(crate) fn read_end64(bytes: &[u8], short: End) -> Result<End, Defect> {
    let damaged = Defect::Damaged("zip64 end record");
    let read = || {
        let mut fields = Fields(bytes);
        let (signature, size) = (fields.u32()?, fields.u64()?);
        fields.skip(4)?;
        let disks = [fields.u32()?, fields.u32()?];
        let (here, entries) = (fields.u64()?, fields.u64()?);
        let end = End { entries, directory_bytes: fields.u64()?, directory_offset: fields.u64()? };
        let is_whole = signature == END64_SIGNATURE && size == END64_BYTES as u64 - 12;
        (is_whole && here == entries && disks == [0, 0]).then_some(end)
    };
    let end: End = read().ok_or(damaged.clone())?;
    let agree = |long: u64, short: u64, unset: u64| short == unset || short == long;
    let agrees = agree(end.entries, short.entries, IN_ZIP64_SHORT.into())
        && agree(end.directory_bytes, short.directory_bytes, IN_ZIP64.into())
        && agree(end.directory_offset, short.directory_offset, IN_ZIP64.into());
    if agrees { Ok(end) } else { Err(damaged) }
}

/// The directory must be small enough and end where the end records start.
pub(crate) fn check_end(end: &End, records_offset: u64, limits: &Limits) -> Result<(), Defect> {
    if end.entries > limits.entries {
        return Err(Defect::Entries(limits.entries));
    }
    if end.directory_bytes > limits.directory_bytes {
        let (bytes, max) = (end.directory_bytes, limits.directory_bytes);
        return Err(Defect::Directory { bytes, max });
    }
    match end.directory_offset.checked_add(end.directory_bytes) {
        Some(after) if after == records_offset => Ok(()),
        _ => Err(Defect::Damaged("end record")),
    }
}

/// Lengths of the name and of the extra field that follow a local header.
pub(crate) fn local_lens(header: &[u8]) -> Option<(usize, usize)> {
    let mut fields = Fields(header);
    if fields.u32()? != LOCAL_SIGNATURE {
        return None;
    }
    fields.skip(22)?;
    Some((fields.u16()?.into(), fields.u16()?.into()))
}

/// Compares a local header, its name and its extra field with the directory.
pub(crate) fn check_local(
    header: &[u8],
    name: &[u8],
    extra: &[u8],
    entry: &Entry,
) -> Result<(), Rule> {
    let same_name = name == entry.path.as_str().as_bytes()
        || (entry.is_folder && name.strip_suffix(b"/") == Some(entry.path.as_str().as_bytes()));
    if !same_name {
        return Err(Rule::Disagree("name"));
    }
    let read = || {
        let mut fields = Fields(header);
        fields.skip(6)?;
        let (flags, method) = (fields.u16()?, fields.u16()?);
        fields.skip(4)?;
        Some((flags, method, fields.u32()?, fields.u32()?, fields.u32()?))
    };
    let (flags, method, crc, packed, bytes) = read().ok_or(Rule::Damaged)?;
    if method != entry.method {
        return Err(Rule::Disagree("compression method"));
    }
    if flags & FLAG_ENCRYPTED != 0 {
        return Err(Rule::Encrypted);
    }
    if flags & FLAG_DESCRIPTOR != 0 {
        return Ok(());
    }
    let mut long = find_zip64(extra);
    let mut full = |short: u32| match short {
        IN_ZIP64 => long.as_mut().and_then(Fields::u64),
        short => Some(short.into()),
    };
    let (bytes, packed) = (full(bytes), full(packed));
    if (bytes, packed) != (Some(entry.bytes), Some(entry.packed_bytes)) {
        return Err(Rule::Disagree("size"));
    }
    if crc == entry.crc { Ok(()) } else { Err(Rule::Disagree("checksum")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::format::Record;

    #[test]
    fn times_before_1980_and_after_2107_become_the_nearest_valid_time() {
        assert_eq!(Stamp::from_unix_secs(0), Stamp::EARLIEST);
        assert_eq!(Stamp::from_unix_secs(i64::MIN), Stamp::EARLIEST);
        assert_eq!(Stamp::EARLIEST.to_dos(), (0, 1 << 5 | 2));
        let (time, date) = Stamp::from_unix_secs(i64::MAX).to_dos();
        assert_eq!((time, date), (23 << 11 | 59 << 5 | 29, 127 << 9 | 12 << 5 | 31));
    }

    #[test]
    fn a_time_is_stored_with_a_precision_of_two_seconds() {
        for secs in [315_619_200, 951_782_399, 951_868_800, 1_795_262_501, 4_107_542_399] {
            let stamp = Stamp::from_unix_secs(secs);
            let (time, date) = stamp.to_dos();
            assert_eq!(Stamp::from_dos(time, date), stamp);
            assert_eq!(stamp.unix_secs(), secs & !1);
        }
        // 21 November 2026, 08:15:02 UTC.
        let (time, date) = Stamp::from_unix_secs(1_795_248_902).to_dos();
        assert_eq!((date >> 9, date >> 5 & 15, date & 31), (46, 11, 21));
        assert_eq!((time >> 11, time >> 5 & 63, (time & 31) * 2), (8, 15, 2));
    }

    #[test]
    fn a_mode_keeps_only_permission_bits() {
        assert_eq!(Mode::from_unix(0o104_755).bits(), 0o755);
        assert_eq!(Mode::from_unix(0o640).plain(), Mode::FILE);
        assert_eq!(Mode::from_unix(0o710).plain(), Mode::PROGRAM);
    }

    #[test]
    fn entries_above_4_gib_are_written_and_read() {
        let limits = Limits { total_bytes: u64::MAX, ..Limits::default() };
        let sizes = [(3, 0), (5 << 30, 100), (0xffff_ffff, 6 << 30), (7, 11 << 30)];
        let mut directory = Vec::new();
        for (index, (bytes, offset)) in sizes.into_iter().enumerate() {
            let name = &format!("a/{index}");
            let (mode, stamp) = (Mode::FILE, Stamp::EARLIEST);
            Record { name, mode, stamp, crc: 1, bytes, offset }.central(&mut directory);
        }
        let end =
            End { entries: 4, directory_bytes: directory.len() as u64, directory_offset: 12 << 30 };
        let entries = read_directory(&directory, &end, &limits).unwrap();
        let read: Vec<_> = entries.iter().map(|entry| (entry.bytes, entry.offset)).collect();
        assert_eq!(read, sizes);
        assert_eq!(entries[1].bound, 6 << 30);
        assert!(read_directory(&directory, &end, &Limits::default()).is_err());
    }

    /// The end record of such an archive, as written and read again.
    fn found(end: End) -> (FoundEnd, End) {
        let records = end.encode();
        let len = end.directory_offset + end.directory_bytes + records.len() as u64;
        let found = find_end(&records, len).unwrap();
        let long = match found.end64_offset {
            None => found.end,
            Some(_) => read_end64(&records[..END64_BYTES], found.end).unwrap(),
        };
        (found, long)
    }

    #[test]
    fn numbers_that_need_zip64_records_are_written_and_read() {
        for (entries, directory_bytes, directory_offset, is_long) in [
            (0, 0, 0, false),
            (65_534, 0xffff_fffe, 0xffff_fffe, false),
            (65_535, 100, 100, true),
            (1, 0xffff_ffff, 100, true),
            (1, 100, 7 << 32, true),
        ] {
            let end = End { entries, directory_bytes, directory_offset };
            let (found, long) = found(end);
            assert_eq!(long, end);
            assert_eq!(found.end64_offset.is_some(), is_long);
            assert_eq!(found.records_offset, directory_offset + directory_bytes);
        }
    }

    #[test]
    fn end_records_that_disagree_are_refused() {
        let end = End { entries: 70_000, directory_bytes: 100, directory_offset: 9 << 32 };
        let mut records = end.encode();
        let (_, long) = found(end);
        // The size of the directory in the short record.
        let at = records.len() - 10;
        records[at] = 101;
        let short = find_end(&records, records.len() as u64).unwrap().end;
        let refused = read_end64(&records[..END64_BYTES], short).unwrap_err();
        assert_eq!(refused, Defect::Damaged("zip64 end record"));
        assert_eq!(long, end);
    }
}
