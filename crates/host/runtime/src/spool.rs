//! [`Spool`]: the output of instances that one log target has not got yet.
//!
//! Its folder has a hard link to each log file, so a file stays when the instance rotates it away or is
//! cleaned up, and nothing is copied. `cursors.json` says how far each instance was sent.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use conduct_api::LogStream;
use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Wall};
use serde::{Deserialize, Serialize};

use crate::folder::RunFolder;
use crate::logs::{FILES_MAX, Line, bundle_of, file_name, first_number, last_number, parse_line};

const CURSORS: &str = "cursors.json";

/// What is read of one instance for one batch. Lines are shorter.
const BLOCK_BYTES: usize = 256 * 1024;
const BATCH_BYTES: usize = 512 * 1024;
const BATCH_RECORDS_MAX: usize = 2_000;

/// A longer stack trace becomes several records.
const RECORD_BYTES_MAX: usize = 48 * 1024;
/// A stack trace is complete when no line has followed for this time.
const TRACE_PAUSE_MILLIS: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub struct SpoolSettings {
    /// Older lines are skipped.
    pub since: Wall,
    /// Whether the lines of a stack trace become one record.
    pub joins_lines: bool,
    /// Beyond so much unsent output, the oldest files are dropped.
    pub bytes_max: u64,
}

#[derive(Debug)]
pub struct Spool {
    runs: PathBuf,
    folder: PathBuf,
    settings: SpoolSettings,
    state: State,
    /// As it is on the disk.
    saved: State,
    /// The links of each instance, by the numbers of their first lines.
    files: SortedMap<InstanceId, SortedSet<u64>>,
    /// The inode of each `output.log` that was handled.
    seen: SortedMap<InstanceId, u64>,
    /// The next batch begins after this instance, so that none starves the others.
    last_read: Option<InstanceId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct State {
    instances: SortedMap<InstanceId, (BundleId, String, Cursor)>,
    dropped: u64,
    /// The part of `dropped` that no record has told yet.
    untold: u64,
    event_position: u64,
}

/// Later cursors are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
struct Cursor {
    file: u64,
    offset: u64,
    /// The number of the last line before it.
    number: u64,
}

/// The next output to send.
#[derive(Debug, Default)]
pub struct SpoolBatch {
    pub instances: Vec<SpooledOutput>,
    /// Lines that were dropped because the spool was full, or because the target refused them.
    pub untold: u64,
    /// More output is waiting.
    pub has_more: bool,
    cursors: Vec<(InstanceId, Cursor)>,
    /// The sum of [`SpooledRecord::dropped`].
    gaps: u64,
}

#[derive(Debug)]
pub struct SpooledOutput {
    pub instance: InstanceId,
    pub bundle: BundleId,
    pub name: String,
    pub records: Vec<SpooledRecord>,
}

#[derive(Debug)]
pub struct SpooledRecord {
    pub at: Wall,
    pub stream: LogStream,
    /// Of its first line.
    pub number: u64,
    /// The lines that are missing before it.
    pub dropped: u64,
    pub text: String,
}

impl Spool {
    /// Forgets the instances of bundles that are not wanted any more.
    pub fn open(
        runs: &Path,
        folder: &Path,
        settings: SpoolSettings,
        is_wanted: impl Fn(&str) -> bool,
    ) -> io::Result<Spool> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        // A power failure can damage the file. Then everything is sent again.
        let saved = if_found(fs::read(folder.join(CURSORS)))?;
        let saved: State =
            saved.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
        let mut state = saved.clone();
        state.instances.retain(|_, (_, name, _)| is_wanted(name));
        let mut files: SortedMap<InstanceId, SortedSet<u64>> = SortedMap::new();
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            let link = path.file_name().and_then(|name| {
                let (instance, first) = name.to_str()?.split_once('.')?;
                Some((instance.parse().ok()?, first.parse().ok()?))
            });
            match link.filter(|(instance, _)| state.instances.contains_key(instance)) {
                Some((instance, first)) => _ = files.entry(instance).or_default().insert(first),
                None if path.ends_with(CURSORS) => {}
                None => fs::remove_file(path)?,
            }
        }
        let (runs, folder, seen) = (runs.to_owned(), folder.to_owned(), SortedMap::new());
        Ok(Spool { runs, folder, settings, state, saved, files, seen, last_read: None })
    }

    /// The lines that the target will never get.
    pub fn dropped(&self) -> u64 {
        self.state.dropped
    }

    /// How far the target has got the events of this node.
    pub fn event_position(&self) -> u64 {
        self.state.event_position
    }

    /// Links new log files, and removes the links that were sent or exceed the limit. `name_of` returns
    /// the name of a bundle that the target wants. Returns the number of bytes that wait.
    pub fn collect(&mut self, name_of: impl Fn(BundleId) -> Option<String>) -> io::Result<u64> {
        let folders: SortedMap<_, _> =
            RunFolder::all(&self.runs).map_err(io::Error::other)?.into_iter().collect();
        self.seen.retain(|instance, _| folders.contains_key(instance));
        for (instance, folder) in &folders {
            let newest = if_found(fs::metadata(folder.logs().join(file_name(0))))?;
            let Some(inode) = newest.filter(|it| it.len() > 0).map(|it| it.ino()) else { continue };
            if self.seen.get(instance) == Some(&inode) {
                continue;
            }
            if !self.state.instances.contains_key(instance) {
                // The folder is being written or removed.
                let Ok(Some(bundle)) = bundle_of(folder) else { continue };
                let new =
                    name_of(bundle).map(|name| (*instance, (bundle, name, Cursor::default())));
                self.state.instances.extend(new);
            }
            if let Some(&(.., cursor)) = self.state.instances.get(instance) {
                // Rotation moves files to higher numbers, so this order misses none.
                (0..FILES_MAX).try_for_each(|it| {
                    self.link(*instance, &folder.logs().join(file_name(it)), cursor)
                })?;
            }
            self.seen.insert(*instance, inode);
        }
        let pending = self.trim(|instance| folders.contains_key(instance))?;
        self.save()?;
        Ok(pending)
    }

    fn link(&mut self, instance: InstanceId, file: &Path, cursor: Cursor) -> io::Result<()> {
        // Only the link is sure to stay the same file.
        let new = self.folder.join("new");
        if_found(fs::remove_file(&new))?;
        if if_found(fs::hard_link(file, &new))?.is_none() {
            return Ok(());
        }
        let is_known = |first: &u64| self.files.get(&instance).is_some_and(|it| it.contains(first));
        match first_number(&File::open(&new)?)?.filter(|it| *it >= cursor.file && !is_known(it)) {
            Some(first) => fs::rename(new, self.path(instance, first))
                .map(|()| _ = self.files.entry(instance).or_default().insert(first)),
            None => fs::remove_file(new),
        }
    }

    fn trim(&mut self, has_folder: impl Fn(&InstanceId) -> bool) -> io::Result<u64> {
        let (mut unsent, mut finished) = (Vec::new(), Vec::new());
        for (instance, (.., cursor)) in &self.state.instances {
            let (files, before) = (self.files.entry(*instance).or_default(), unsent.len());
            for first in files.clone() {
                let path = link_path(&self.folder, *instance, first);
                let file = if_found(fs::metadata(&path))?.filter(|_| first >= cursor.file);
                let Some(file) = file else {
                    if_found(fs::remove_file(path))?;
                    files.remove(&first);
                    continue;
                };
                let bytes =
                    file.len().saturating_sub(if first == cursor.file { cursor.offset } else { 0 });
                unsent.extend((bytes > 0).then_some((file.modified()?, *instance, first, bytes)));
            }
            finished.extend((unsent.len() == before && !has_folder(instance)).then_some(*instance));
        }
        for instance in finished {
            for first in self.files.remove(&instance).unwrap_or_default() {
                fs::remove_file(self.path(instance, first))?;
            }
            self.state.instances.remove(&instance);
        }
        let mut pending: u64 = unsent.iter().map(|(.., bytes)| bytes).sum();
        unsent.sort_unstable();
        for (_, instance, first, bytes) in unsent {
            if pending <= self.settings.bytes_max {
                break;
            }
            pending -= bytes;
            let (number, offset) =
                last_number(&File::open(self.path(instance, first))?)?.unwrap_or((0, bytes));
            let Some((.., cursor)) = self.state.instances.get_mut(&instance) else { continue };
            let dropped = number.saturating_sub(cursor.number);
            *cursor =
                Cursor { file: first, offset, number: number.max(cursor.number) }.max(*cursor);
            self.count_dropped(dropped);
        }
        Ok(pending)
    }

    /// The next record that arrives tells of these lines.
    pub fn count_dropped(&mut self, lines: u64) {
        self.state.dropped += lines;
        self.state.untold += lines;
    }

    /// Returns the same output again until [`Spool::confirm`] is called.
    pub fn read(&self, now: Wall) -> io::Result<SpoolBatch> {
        let mut batch = SpoolBatch { untold: self.state.untold, ..SpoolBatch::default() };
        let (mut count, mut bytes, mut block) = (0, 0, Vec::new());
        let (earlier, later): (Vec<_>, Vec<_>) =
            self.state.instances.iter().partition(|(it, _)| Some(**it) <= self.last_read);
        for (&instance, (bundle, name, before)) in later.into_iter().chain(earlier) {
            if count >= BATCH_RECORDS_MAX || bytes >= BATCH_BYTES {
                batch.has_more = true;
                break;
            }
            let mut cursor = *before;
            let has_more = self.read_block(instance, &mut cursor, &mut block)?;
            let (records, is_all) =
                self.records(&block, &mut cursor, BATCH_RECORDS_MAX - count, (now, has_more));
            (count, bytes) = (count + records.len(), bytes + block.len());
            batch.has_more |= (has_more || !is_all) && cursor != *before;
            batch.gaps += records.iter().map(|it| it.dropped).sum::<u64>();
            batch.cursors.extend((cursor != *before).then_some((instance, cursor)));
            if !records.is_empty() {
                batch.instances.push(SpooledOutput {
                    instance,
                    bundle: *bundle,
                    name: name.clone(),
                    records,
                });
            }
        }
        Ok(batch)
    }

    /// Reads complete lines, and moves the cursor to their beginning. Returns whether more follow.
    fn read_block(
        &self,
        instance: InstanceId,
        cursor: &mut Cursor,
        block: &mut Vec<u8>,
    ) -> io::Result<bool> {
        block.clear();
        let Some(files) = self.files.get(&instance) else { return Ok(false) };
        for &first in files.range(cursor.file..) {
            if first != cursor.file {
                (cursor.file, cursor.offset) = (first, 0);
            }
            let path = self.path(instance, first);
            let unread = fs::metadata(&path)?.len().saturating_sub(cursor.offset);
            if unread == 0 {
                continue;
            }
            block.resize(BLOCK_BYTES.min(unread as usize), 0);
            File::open(path)?.read_exact_at(block, cursor.offset)?;
            let is_growing = files.last() == Some(&first) && self.seen.contains_key(&instance);
            match block.iter().rposition(|byte| *byte == b'\n') {
                Some(end) => block.truncate(end + 1),
                None if is_growing && block.len() < BLOCK_BYTES => block.clear(),
                // A full disk or a power failure has left something that is no line.
                None => {}
            }
            return Ok(unread > BLOCK_BYTES as u64 || files.last() != Some(&first));
        }
        Ok(false)
    }

    /// Moves the cursor behind the records. Also returns whether they are all of the block.
    fn records(
        &self,
        block: &[u8],
        cursor: &mut Cursor,
        count_max: usize,
        (now, has_more): (Wall, bool),
    ) -> (Vec<SpooledRecord>, bool) {
        let (mut records, mut before_last) = (Vec::<SpooledRecord>::new(), *cursor);
        for bytes in block.split_inclusive(|byte| *byte == b'\n') {
            let line = bytes.strip_suffix(b"\n").and_then(parse_line);
            if let Some(line) = line.filter(|it| it.at >= self.settings.since) {
                let dropped = line.number.saturating_sub(cursor.number.saturating_add(1));
                let (text, is_full) =
                    (String::from_utf8_lossy(line.text), records.len() >= count_max);
                match records.last_mut() {
                    Some(last)
                        if self.settings.joins_lines && dropped == 0 && continues(last, &line) =>
                    {
                        last.text.extend(["\n", &text]);
                    }
                    _ if is_full => return (records, false),
                    _ => {
                        let Line { at, stream, number, .. } = line;
                        records.push(SpooledRecord {
                            at,
                            stream,
                            number,
                            dropped,
                            text: text.into_owned(),
                        });
                        before_last = *cursor;
                    }
                }
            }
            cursor.number = line.map_or(cursor.number, |it| it.number);
            cursor.offset += bytes.len() as u64;
        }
        let may_continue = match has_more {
            true => records.len() > 1,
            false => records
                .last()
                .is_some_and(|it| now.as_millis().abs_diff(it.at.as_millis()) < TRACE_PAUSE_MILLIS),
        };
        if self.settings.joins_lines && may_continue {
            records.pop();
            *cursor = before_last;
        }
        (records, true)
    }

    /// The target has the batch, and the events up to a position.
    pub fn confirm(&mut self, batch: &SpoolBatch, event_position: u64) -> io::Result<()> {
        for (instance, sent) in &batch.cursors {
            if let Some((.., cursor)) = self.state.instances.get_mut(instance) {
                *cursor = *sent.max(cursor);
            }
            self.last_read = Some(*instance);
        }
        self.state.dropped += batch.gaps;
        self.state.untold -= batch.untold.min(self.state.untold);
        self.state.event_position = event_position;
        self.save()
    }

    fn save(&mut self) -> io::Result<()> {
        if self.saved != self.state {
            let new = self.folder.join("cursors.new");
            fs::write(&new, serde_json::to_vec(&self.state)?)?;
            fs::rename(new, self.folder.join(CURSORS))?;
            self.saved = self.state.clone();
        }
        Ok(())
    }

    fn path(&self, instance: InstanceId, first: u64) -> PathBuf {
        link_path(&self.folder, instance, first)
    }
}

fn link_path(folder: &Path, instance: InstanceId, first: u64) -> PathBuf {
    folder.join(format!("{instance}.{first}"))
}

/// Whether a line belongs to the stack trace before it, as Java, Node.js, .NET and Python write them.
fn continues(record: &SpooledRecord, line: &Line<'_>) -> bool {
    let is_python_error = || {
        record.text.starts_with("Traceback (")
            && record.text.rsplit('\n').next().is_some_and(|it| it.starts_with(' '))
    };
    let begins_part =
        [" ", "\t", "Caused by:"].iter().any(|it| line.text.starts_with(it.as_bytes()));
    line.stream == record.stream
        && record.text.len() + line.text.len() < RECORD_BYTES_MAX
        && (begins_part || is_python_error())
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::tests::Writer;

    const ALL: SpoolSettings =
        SpoolSettings { since: Wall::from_millis(0), joins_lines: false, bytes_max: u64::MAX };

    fn open(writer: &Writer, settings: SpoolSettings) -> Spool {
        let runs = writer.runs.path();
        Spool::open(runs, &runs.join("spool"), settings, |_| true).unwrap()
    }

    fn collect(spool: &mut Spool) -> u64 {
        spool.collect(|_| Some("shop".to_owned())).unwrap()
    }

    /// All records, and the number of dropped lines that they tell.
    fn send(spool: &mut Spool, now: u64) -> (Vec<SpooledRecord>, u64) {
        let (mut records, mut told) = (Vec::new(), 0);
        collect(spool);
        loop {
            let batch = spool.read(Wall::from_millis(now)).unwrap();
            spool.confirm(&batch, 0).unwrap();
            told += batch.untold + batch.gaps;
            records.extend(batch.instances.into_iter().flat_map(|it| it.records));
            if !batch.has_more {
                return (records, told);
            }
        }
    }

    fn numbers(records: &[SpooledRecord]) -> Vec<u64> {
        records.iter().map(|it| it.number).collect()
    }

    #[test]
    fn lines_outlive_rotation_cleanup_and_a_restart() {
        let writer = Writer::new();
        let mut spool = open(&writer, SpoolSettings { since: Wall::from_millis(3), ..ALL });
        writer.write(1..10);
        assert_eq!(numbers(&send(&mut spool, 0).0), (3..10).collect::<Vec<_>>());
        for round in 0..8 {
            writer.write(10 + round * 3_000..10 + (round + 1) * 3_000);
            collect(&mut spool);
            writer.rotate();
        }
        drop(spool.read(Wall::default()).unwrap());
        RunFolder::all(writer.runs.path()).unwrap()[0].1.remove().unwrap();
        let mut spool = open(&writer, ALL);
        let (records, dropped) = send(&mut spool, 0);
        assert_eq!((numbers(&records), dropped), ((10..24_010).collect(), 0));
        assert_eq!(collect(&mut spool), 0);
        assert_eq!(fs::read_dir(&spool.folder).unwrap().count(), 1);
    }

    #[test]
    fn each_line_is_sent_or_counted() {
        let writer = Writer::new();
        let mut spool = open(&writer, SpoolSettings { bytes_max: 5_000, ..ALL });
        for round in 0..10 {
            // The last line of each file was over the rate limit.
            writer.write(1 + round * 100..100 + round * 100);
            assert!(collect(&mut spool) <= 5_000);
            writer.rotate();
        }
        assert!(spool.dropped() > 600);
        let (records, told) = send(&mut spool, 0);
        assert_eq!((records.len() as u64 + told, spool.dropped()), (999, told));
        assert_eq!(numbers(&records).last(), Some(&999));
    }

    #[test]
    fn a_stack_trace_becomes_one_record_when_it_is_complete() {
        let writer = Writer::new();
        let mut spool = open(&writer, SpoolSettings { joins_lines: true, ..ALL });
        let java = "java.lang.Error: a\n\tat A.b(A.java:1)\nCaused by: c\n\t... 1 more";
        let python = "Traceback (most recent call last):\n  File \"a.py\", line 1\nKeyError: 1";
        let text = format!("{python}\nplain\n{java}");
        let mut lines = (1..).zip(text.lines().map(str::to_owned));
        let mut texts =
            |now| send(&mut spool, now).0.into_iter().map(|it| it.text).collect::<Vec<_>>();
        writer.write_texts(lines.by_ref().take(6));
        assert_eq!(texts(10), [python, "plain"]);
        writer.write_texts(lines);
        assert_eq!(texts(2_000), [java]);
    }
}
