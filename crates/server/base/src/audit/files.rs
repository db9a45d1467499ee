//! The audit log on the disk of one node: files of JSON lines in `audit/`.
//!
//! A file has one writer, which is one run of one daemon, and only grows. So of two copies of a file
//! the shorter one is the beginning of the longer one, and replication is copying the missing bytes.
//!
//! Each line ends in the digest of itself and of the digest before it, so an altered or removed line
//! is noticed. A change has two lines in one file: one before it is made, and one with its result.
//!
//! Everything here blocks.

use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use conduct_api::{AuditEntry, AuditQuery, AuditResult, Timestamp};
use conduct_model::{Digest, NodeKey, SortedMap, Span, Wall};
use serde::{Deserialize, Serialize};

use crate::node::random_id;
use crate::state_dir::{DiskError, Reserve, create_folder, open_file, sync_folder};

const MEBIBYTE: u64 = 1024 * 1024;
const DAY: Span = Span::secs(24 * 60 * 60);

const RETENTION: Span = DAY.times(90);
const LOG_BYTES_MAX: u64 = 1024 * MEBIBYTE;
/// The part of the log that is for refusals. They never take the room of changes.
const REFUSALS_BYTES_MAX: u64 = 64 * MEBIBYTE;
/// The part for the entries of callers beyond their daily share.
const SURPLUS_BYTES_MAX: u64 = 128 * MEBIBYTE;
/// A smaller file counts as so large. That limits the number of files, whose list nodes exchange.
const FILE_COST_BYTES_MIN: u64 = 64 * 1024;

/// A writer begins another file at either limit.
const FILE_BYTES_MAX: u64 = MEBIBYTE;
const FILE_SPAN_MAX: Span = DAY;

/// Fits into a request between nodes, even if every byte has to be escaped.
const CHUNK_BYTES_MAX: usize = 48 * 1024;
/// Of each text in an entry, so that a line fits into a chunk.
const TEXT_BYTES_MAX: usize = 2560;

const DIGEST_FIELD: &str = ",\"digest\":\"";
const LINE_END: &str = "\"}\n";
const SUFFIX_BYTES: usize = DIGEST_FIELD.len() + 64 + LINE_END.len();

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    Changes,
    Refusals,
    Surplus,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::Changes, Kind::Refusals, Kind::Surplus];

    const fn name(self) -> &'static str {
        match self {
            Kind::Changes => "changes",
            Kind::Refusals => "refusals",
            Kind::Surplus => "surplus",
        }
    }

    const fn bytes_max(self) -> u64 {
        match self {
            Kind::Changes => LOG_BYTES_MAX - REFUSALS_BYTES_MAX - SURPLUS_BYTES_MAX,
            Kind::Refusals => REFUSALS_BYTES_MAX,
            Kind::Surplus => SURPLUS_BYTES_MAX,
        }
    }
}

/// Older files sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct FileName {
    begun: Wall,
    kind: Kind,
    pub writer: NodeKey,
    /// A clock can show the same time twice.
    random: u32,
}

impl FileName {
    fn parse(text: &str) -> Option<FileName> {
        let parts: Vec<&str> = text.strip_suffix(".jsonl")?.split('-').collect();
        let [kind, begun, writer, random] = parts[..] else {
            return None;
        };
        Some(FileName {
            begun: Wall::from_millis(begun.parse().ok()?),
            kind: Kind::ALL.into_iter().find(|it| it.name() == kind)?,
            writer: writer.parse().ok()?,
            random: u32::from_str_radix(random, 16).ok()?,
        })
    }

    /// All entries of the file are older.
    fn end(self) -> Wall {
        Wall::from_millis(self.begun.as_millis().saturating_add(FILE_SPAN_MAX.as_millis()))
    }

    /// The digest before the first line.
    fn digest(self) -> Digest {
        Digest::of(self.to_string().as_bytes())
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FileName { begun, kind, writer, random } = self;
        write!(f, "{}-{}-{writer}-{random:08x}.jsonl", kind.name(), begun.as_millis())
    }
}

impl From<FileName> for String {
    fn from(name: FileName) -> String {
        name.to_string()
    }
}

impl TryFrom<String> for FileName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<FileName, &'static str> {
        FileName::parse(&text).ok_or("not the name of a file of the audit log")
    }
}

/// The end of the last complete line of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tail {
    pub bytes: u64,
    /// `None` if the line is damaged.
    digest: Option<Digest>,
}

pub type Listing = SortedMap<FileName, Tail>;

/// Whether the files of an agent may grow. Beyond its share they would push out those of other nodes.
pub(crate) fn has_room_for_agent(listing: &Listing, file: FileName) -> bool {
    const SHARES: u64 = 8;
    let own = listing.iter().filter(|(it, _)| (it.writer, it.kind) == (file.writer, file.kind));
    let bytes: u64 = own.map(|(_, tail)| tail.bytes.max(FILE_COST_BYTES_MIN)).sum();
    bytes < file.kind.bytes_max() / SHARES
}

/// Where a line is.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    pub file: FileName,
    pub start: u64,
    pub end: u64,
}

/// Complete lines of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chunk {
    pub(crate) file: FileName,
    offset: u64,
    lines: String,
}

#[derive(Serialize, Deserialize)]
struct Line {
    /// Where the first line of the entry begins. A later line with the same offset replaces it.
    offset: u64,
    entry: AuditEntry,
}

fn chained(before: Digest, content: &[u8]) -> Digest {
    Digest::of(&[before.as_bytes(), content].concat())
}

/// The bytes before the digest at the end, and the digest.
fn split_digest(line: &[u8]) -> Option<(&[u8], Digest)> {
    let (content, suffix) = line.split_at(line.len().checked_sub(SUFFIX_BYTES)?);
    let digest = str::from_utf8(suffix).ok()?.strip_prefix(DIGEST_FIELD)?.strip_suffix(LINE_END)?;
    Some((content, digest.parse().ok()?))
}

/// Without what a crash has left of a last line.
fn complete_lines(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)]
}

/// `None` for each line that does not match its digest.
fn parse_lines(mut before: Digest, bytes: &[u8]) -> impl Iterator<Item = Option<Line>> {
    bytes.split_inclusive(|byte| *byte == b'\n').map(move |line| {
        let (content, digest) = split_digest(line)?;
        let is_intact = chained(std::mem::replace(&mut before, digest), content) == digest;
        serde_json::from_slice(line).ok().filter(|_| is_intact)
    })
}

fn clip(entry: &mut AuditEntry) {
    let AuditEntry { by, from, host, request, request_id, change, bundle_id, reason, .. } = entry;
    let optional = [change, bundle_id, reason].into_iter().flatten();
    for text in optional.chain([by, from, host, request, request_id]) {
        *text = text.replace(char::is_control, " ");
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            text.push('…');
        }
    }
}

/// The files that are kept: of each kind the newest that fit, unless they are too old.
fn retained(files: &Listing, now: Wall) -> Listing {
    let oldest = Wall::from_millis(now.as_millis().saturating_sub(RETENTION.as_millis()));
    let mut used = SortedMap::<Kind, u64>::new();
    let kept = files.iter().rev().filter(|(name, tail)| {
        let used = used.entry(name.kind).or_default();
        *used = used.saturating_add(tail.bytes.max(FILE_COST_BYTES_MIN));
        *used <= name.kind.bytes_max() && name.end() > oldest
    });
    kept.map(|(name, tail)| (*name, *tail)).collect()
}

/// The files of which `other` has more than `own`, without those that would be removed at once.
pub(crate) fn missing(own: &Listing, other: &Listing, now: Wall) -> Listing {
    let is_longer =
        |name: &FileName, tail: &Tail| tail.bytes > own.get(name).map_or(0, |it| it.bytes);
    let mut all = own.clone();
    all.extend(other.iter().filter(|(name, tail)| is_longer(name, tail)));
    let mut wanted = retained(&all, now);
    wanted.retain(|name, tail| is_longer(name, tail));
    wanted
}

pub struct AuditFiles {
    folder: PathBuf,
    own: NodeKey,
    reserve: Reserve,
    /// The files that get new entries, and their lengths. Every write holds this lock.
    current: Mutex<SortedMap<Kind, (FileName, u64)>>,
}

impl AuditFiles {
    pub fn open(folder: PathBuf, own: NodeKey, reserve: Reserve) -> Result<AuditFiles, DiskError> {
        create_folder(&folder)?;
        sync_folder(folder.parent().unwrap_or(&folder))?;
        Ok(AuditFiles { folder, own, reserve, current: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, SortedMap<Kind, (FileName, u64)>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, name: FileName) -> PathBuf {
        self.folder.join(name.to_string())
    }

    /// Adds an entry of this node. It survives a power failure only after [`sync`](Self::sync).
    pub fn append(&self, kind: Kind, entry: AuditEntry) -> anyhow::Result<Position> {
        self.append_to(&mut self.lock(), kind, entry)
    }

    /// Adds entries of a backup, in files of their own. Returns the end of each file, which is synced.
    pub fn import(&self, entries: Vec<AuditEntry>) -> anyhow::Result<Vec<Position>> {
        let (mut current, mut ends) = (SortedMap::new(), SortedMap::new());
        for entry in entries {
            let kind = if entry.change.is_some() { Kind::Changes } else { Kind::Refusals };
            let _writing = self.lock();
            let position = self.append_to(&mut current, kind, entry)?;
            ends.insert(position.file, position);
        }
        ends.into_values().map(|end| self.sync(end.file).map(|()| end)).collect()
    }

    fn append_to(
        &self,
        current: &mut SortedMap<Kind, (FileName, u64)>,
        kind: Kind,
        entry: AuditEntry,
    ) -> anyhow::Result<Position> {
        let at = entry.timestamp.0;
        let (file, start) = match current.get(&kind) {
            // Continuing a file that somebody has cut would contradict its copies.
            Some(&(file, bytes))
                if (file.begun..file.end()).contains(&at)
                    && bytes < FILE_BYTES_MAX
                    && self.tail(file).is_ok_and(|it| it.bytes == bytes && it.digest.is_some()) =>
            {
                (file, bytes)
            }
            _ => {
                let random = random_id().as_u128() as u32;
                (FileName { begun: at, kind, writer: self.own, random }, 0)
            }
        };
        // Failing writes use the same file again.
        current.insert(kind, (file, start));
        let position = self.write_line(file, Line { offset: start, entry })?;
        current.insert(kind, (file, position.end));
        Ok(position)
    }

    /// Adds a line that readers get in place of the one at `first`.
    pub(crate) fn amend(&self, first: Position, entry: AuditEntry) -> anyhow::Result<Position> {
        let mut current = self.lock();
        let file = first.file;
        anyhow::ensure!(self.tail(file)?.bytes >= first.end, "{file} was cut or removed");
        let position = self.write_line(file, Line { offset: first.start, entry })?;
        if current.get(&file.kind) == Some(&(file, position.start)) {
            current.insert(file.kind, (file, position.end));
        }
        Ok(position)
    }

    fn write_line(&self, file: FileName, mut line: Line) -> anyhow::Result<Position> {
        clip(&mut line.entry);
        let Tail { bytes: start, digest } = self.tail(file)?;
        let before = digest.with_context(|| format!("the last line of {file} is damaged"))?;
        let json = serde_json::to_string(&line).expect("an entry is JSON");
        let content = json.strip_suffix('}').expect("a line is an object");
        let digest = chained(before, content.as_bytes());
        let text = format!("{content}{DIGEST_FIELD}{digest}{LINE_END}");
        self.write(file, start, text.as_bytes())?;
        Ok(Position { file, start, end: start + text.len() as u64 })
    }

    fn write(&self, name: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let path = self.path(name);
        let write = || {
            let file = open_file(&path)?;
            if offset == 0 {
                sync_folder(&self.folder)?;
            }
            file.write_all_at(bytes, offset).map_err(DiskError::at("write", &path))
        };
        match write() {
            // Operators must still be able to stop and unload what fills the disk.
            Err(DiskError::Full(_)) if name.kind != Kind::Refusals => {
                self.reserve.release();
                write()
            }
            written => written,
        }
    }

    pub fn sync(&self, name: FileName) -> anyhow::Result<()> {
        let path = self.path(name);
        let synced = File::open(&path).and_then(|file| file.sync_data());
        Ok(synced.map_err(DiskError::at("sync", &path))?)
    }

    /// The complete lines of a file; none if it has been removed.
    fn contents(&self, name: FileName) -> Result<Vec<u8>, DiskError> {
        let path = self.path(name);
        let mut bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(DiskError::at("read", &path))?,
        };
        bytes.truncate(complete_lines(&bytes).len());
        Ok(bytes)
    }

    pub fn tail(&self, name: FileName) -> anyhow::Result<Tail> {
        let from_last_bytes = || {
            let file = File::open(self.path(name)).ok()?;
            let bytes = file.metadata().ok()?.len();
            let mut suffix = [0; SUFFIX_BYTES];
            file.read_exact_at(&mut suffix, bytes.checked_sub(SUFFIX_BYTES as u64)?).ok()?;
            Some(Tail { bytes, digest: Some(split_digest(&suffix)?.1) })
        };
        match from_last_bytes() {
            Some(tail) => Ok(tail),
            // The file is missing, unreadable, or ends within a line.
            None => Ok(tail_of(name, &self.contents(name)?)),
        }
    }

    /// Oldest first.
    fn names(&self) -> Result<Vec<FileName>, DiskError> {
        let failed = DiskError::at("list", &self.folder);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.folder).map_err(&failed)? {
            names.extend(entry.map_err(&failed)?.file_name().to_str().and_then(FileName::parse));
        }
        names.sort_unstable();
        Ok(names)
    }

    pub fn list(&self) -> anyhow::Result<Listing> {
        self.names()?.into_iter().map(|name| Ok((name, self.tail(name)?))).collect()
    }

    pub(crate) fn remove_oldest(&self, now: Wall) -> anyhow::Result<()> {
        let all = self.list()?;
        let kept = retained(&all, now);
        let _writing = self.lock();
        for name in all.keys().filter(|name| !kept.contains_key(name)) {
            let path = self.path(*name);
            fs::remove_file(&path).map_err(DiskError::at("remove", &path))?;
        }
        Ok(())
    }

    /// At least one line, from `offset` on.
    pub(crate) fn read_chunk(&self, file: FileName, offset: u64) -> anyhow::Result<Chunk> {
        let path = self.path(file);
        let mut bytes = vec![0; CHUNK_BYTES_MAX];
        let read = File::open(&path).and_then(|file| file.read_at(&mut bytes, offset));
        let lines = complete_lines(&bytes[..read.map_err(DiskError::at("read", &path))?]);
        anyhow::ensure!(!lines.is_empty(), "{file} has no line at byte {offset}");
        Ok(Chunk { file, offset, lines: String::from_utf8_lossy(lines).into_owned() })
    }

    /// Extends the copy of a file by what is new in the chunk. Returns how many bytes of the file are
    /// synced here; fewer than the offset of the chunk if lines before it are missing.
    pub(crate) fn store_chunk(&self, chunk: &Chunk) -> anyhow::Result<u64> {
        let Chunk { file, offset, lines } = chunk;
        let writing = self.lock();
        let Tail { bytes, digest } = self.tail(*file)?;
        let known = bytes.checked_sub(*offset);
        let new = known.and_then(|it| lines.as_bytes().get(it as usize..)).unwrap_or_default();
        if !new.is_empty() {
            let continues = digest.is_some_and(|it| parse_lines(it, new).all(|it| it.is_some()));
            anyhow::ensure!(
                continues,
                "the copies of {file} differ; see: conduct cluster audit verify"
            );
            self.write(*file, bytes, new)?;
        }
        drop(writing);
        let bytes = bytes + new.len() as u64;
        if bytes > 0 {
            self.sync(*file)?;
        }
        Ok(bytes)
    }

    /// Finds altered lines, and files that contradict the copies on these hosts: somebody who alters
    /// a line can also compute new digests, but only on the disks that they control.
    pub fn verify(&self, others: &[(String, Listing)]) -> anyhow::Result<Vec<String>> {
        let mut problems = Vec::new();
        for name in self.names()? {
            let bytes = self.contents(name)?;
            if let Some(at) = parse_lines(name.digest(), &bytes).position(|line| line.is_none()) {
                problems.push(damage(name, at));
                continue;
            }
            for (host, listing) in others {
                let Some(other) = listing.get(&name) else { continue };
                let common = bytes.get(..other.bytes as usize);
                if common.is_none_or(|common| tail_of(name, common) != *other) {
                    problems.push(format!("audit/{name} differs from its copy on {host}"));
                }
            }
        }
        Ok(problems)
    }

    pub fn read(self: &Arc<Self>, query: AuditQuery) -> anyhow::Result<Reader> {
        let mut unread = VecDeque::from(self.names()?);
        unread.retain(|name| query.since.is_none_or(|since| name.end() > since.0));
        Ok(Reader { files: Arc::clone(self), query, unread, pending: SortedMap::new() })
    }
}

fn tail_of(name: FileName, lines: &[u8]) -> Tail {
    let digest = match lines {
        [] => Some(name.digest()),
        lines => split_digest(lines).map(|(_, digest)| digest),
    };
    Tail { bytes: lines.len() as u64, digest }
}

fn damage(name: FileName, index: usize) -> String {
    format!("line {} of audit/{name} was altered, or lines before it were removed", index + 1)
}

/// Merges the files of all writers, oldest entry first. Only files that overlap in time are in memory
/// together.
pub struct Reader {
    files: Arc<AuditFiles>,
    query: AuditQuery,
    unread: VecDeque<FileName>,
    /// By time, file and offset. The note that a file is damaged has no offset.
    pending: SortedMap<(Wall, FileName, Option<u64>), AuditEntry>,
}

impl Reader {
    /// Reads one more file. Returns the entries that no unread file can precede; `None` at the end.
    pub(crate) fn next_entries(&mut self) -> anyhow::Result<Option<Vec<AuditEntry>>> {
        let Some(name) = self.unread.pop_front() else {
            return Ok(None);
        };
        let AuditQuery { since, by } = &self.query;
        let bytes = self.files.contents(name)?;
        for (index, line) in parse_lines(name.digest(), &bytes).enumerate() {
            let Some(Line { offset, entry }) = line else {
                self.pending.entry((name.begun, name, None)).or_insert_with(|| AuditEntry {
                    timestamp: Timestamp(name.begun),
                    result: AuditResult::Damaged,
                    reason: Some(damage(name, index)),
                    ..AuditEntry::default()
                });
                continue;
            };
            if Some(entry.timestamp) >= *since && by.as_ref().is_none_or(|by| *by == entry.by) {
                self.pending.insert((entry.timestamp.0, name, Some(offset)), entry);
            }
        }
        let later = match self.unread.front() {
            Some(next) => self.pending.split_off(&(next.begun, *next, None)),
            None => SortedMap::new(),
        };
        Ok(Some(std::mem::replace(&mut self.pending, later).into_values().collect()))
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::state_dir::StateDir;

    fn key() -> NodeKey {
        NodeKey::from_digest(Digest::of(b"node"))
    }

    fn disk() -> (Arc<AuditFiles>, TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(&StateDir::lock(folder.path()).unwrap());
        (Arc::new(AuditFiles::open(folder.path().join("audit"), key(), reserve).unwrap()), folder)
    }

    fn hour(number: u64) -> Wall {
        Wall::from_millis(number * 60 * 60 * 1000)
    }

    fn entry(at: u64, by: &str) -> AuditEntry {
        AuditEntry { timestamp: Timestamp(hour(at)), by: by.to_owned(), ..AuditEntry::default() }
    }

    fn shown(files: &Arc<AuditFiles>, query: AuditQuery) -> Vec<String> {
        let mut reader = files.read(query).unwrap();
        let entries = std::iter::from_fn(|| reader.next_entries().unwrap()).flatten();
        entries.map(|it| format!("{} {}", it.by, it.result.as_str())).collect()
    }

    #[test]
    fn entries_of_all_files_are_read_in_the_order_of_time_with_their_results() {
        let (files, _folder) = disk();
        let first = files.append(Kind::Changes, entry(1, "a")).unwrap();
        files.append(Kind::Refusals, entry(2, "b")).unwrap();
        files.append(Kind::Changes, entry(3, "c")).unwrap();
        files.append(Kind::Changes, entry(30, "d")).unwrap();
        files.amend(first, AuditEntry { result: AuditResult::Done, ..entry(1, "a") }).unwrap();
        let all = ["a done", "b unknown", "c unknown", "d unknown"];
        assert_eq!(shown(&files, AuditQuery::default()), all);
        assert_eq!(
            shown(&files, AuditQuery { since: Some(Timestamp(hour(3))), by: None }),
            all[2..]
        );
    }

    #[test]
    fn entries_are_kept_for_90_days() {
        let (files, _folder) = disk();
        for (at, by) in [(0, "a"), (23, "b"), (24, "c")] {
            files.append(Kind::Changes, entry(at, by)).unwrap();
        }
        files.remove_oldest(hour(90 * 24 + 23)).unwrap();
        assert_eq!(shown(&files, AuditQuery::default()).len(), 3);
        files.remove_oldest(hour(91 * 24)).unwrap();
        assert_eq!(shown(&files, AuditQuery::default()), ["c unknown"]);
    }

    #[test]
    fn a_full_log_loses_its_oldest_files_for_good_and_floods_push_out_no_changes() {
        let file = |at| {
            let kind = match at {
                ..1000 => Kind::Changes,
                1000..3000 => Kind::Surplus,
                _ => Kind::Refusals,
            };
            let name = FileName { begun: Wall::from_millis(at), kind, writer: key(), random: 0 };
            (name, Tail { bytes: MEBIBYTE, digest: None })
        };
        let all: Listing = (0..5000).map(file).collect();
        let kept = retained(&all, hour(1));
        let expected = (168..1000).chain(3000 - 128..3000).chain(5000 - 64..5000);
        assert_eq!(kept, expected.map(file).collect());
        assert_eq!(missing(&kept, &all, hour(1)), Listing::new());
        assert_eq!(missing(&Listing::new(), &all, hour(1)), kept);
    }

    #[test]
    fn a_copy_that_a_crash_has_cut_anywhere_is_completed() {
        let ((files, _one), (copy, _other)) = (disk(), disk());
        files.append(Kind::Changes, entry(1, "a")).unwrap();
        let Position { file, start, end } = files.append(Kind::Changes, entry(2, "b")).unwrap();
        assert_eq!(copy.store_chunk(&files.read_chunk(file, start).unwrap()).unwrap(), 0);
        let whole = files.read_chunk(file, 0).unwrap();
        for length in [0, 1, start - 1, start, start + 1, end - 1, end] {
            fs::write(copy.path(file), &whole.lines[..length as usize]).unwrap();
            assert_eq!(copy.verify(&[]).unwrap(), [""; 0]);
            assert_eq!(copy.store_chunk(&whole).unwrap(), end);
            assert_eq!(fs::read_to_string(copy.path(file)).unwrap(), whole.lines);
        }
    }

    #[test]
    fn an_entry_with_endless_texts_can_be_copied() {
        let (files, _folder) = disk();
        let text = Some("\"\u{1}é".repeat(100_000));
        let request = "\\".repeat(100_000);
        let long = AuditEntry { request, change: text.clone(), reason: text, ..entry(1, "a") };
        let Position { file, end, .. } = files.append(Kind::Changes, long).unwrap();
        assert_eq!(files.read_chunk(file, 0).unwrap().lines.len() as u64, end);
    }

    #[test]
    fn altered_removed_and_rewritten_lines_are_found() {
        let ((files, _one), (copy, _other)) = (disk(), disk());
        let [Position { file, .. }, ..] =
            ["anna", "bert", "carl"].map(|by| files.append(Kind::Changes, entry(1, by)).unwrap());
        let others = [("10.0.0.2".to_owned(), files.list().unwrap())];
        assert_eq!(files.verify(&others).unwrap(), [""; 0]);
        let text = fs::read_to_string(files.path(file)).unwrap();
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        for forged in [text.replace("bert", "anna"), [lines[0], lines[2]].concat()] {
            fs::write(files.path(file), forged).unwrap();
            assert!(files.verify(&[]).unwrap()[0].starts_with("line 2 of audit/changes-"));
            assert_eq!(shown(&files, AuditQuery::default())[0], " damaged");
            copy.store_chunk(&files.read_chunk(file, 0).unwrap()).unwrap_err();
        }
        fs::write(files.path(file), lines[0]).unwrap();
        for offset in 1..4 {
            files.write_line(file, Line { offset, entry: entry(1, "anna") }).unwrap();
        }
        assert!(files.verify(&others).unwrap()[0].ends_with("differs from its copy on 10.0.0.2"));
    }
}
