//! The log files of instances.
//!
//! Each instance has `output.log` and a few older files. A line is `1700000000123 o17 text`:
//! milliseconds since 1970, `o` for standard output or `e` for standard error, the number of the line,
//! and the text. Lines that were dropped have numbers too, so a reader can count them. A `+` after
//! the number marks a text that did not end with a newline.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use conduct_api::{
    LogLevel, LogLine, LogPage, LogPart, LogPattern, LogPosition, LogPositions, LogRequest,
    LogStream, Timestamp,
};
use conduct_model::{BundleId, InstanceId, Wall};

use crate::error::RuntimeError;
use crate::folder::{Record, RunFolder, read_json};
use crate::protocol::ExitRecord;

/// The newest file and those before it, and the size of each.
pub(crate) const FILES_MAX: u32 = 5;
pub(crate) const FILE_BYTES_MAX: u64 = 10 * 1024 * 1024;

/// What is read at once. Lines are shorter.
const BLOCK_BYTES: u64 = 64 * 1024;
/// New lines in one page. As JSON they are up to ten times as long.
const PAGE_BYTES_MAX: u64 = 256 * 1024;
/// The newest lines of one node as JSON. A response between nodes has at most 4 MiB.
const NEWEST_BYTES_MAX: usize = 3 * 1024 * 1024;
/// A reader that is further behind continues with the newest lines.
const UNREAD_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Reads what the instances of a bundle wrote, also those that have ended, as long as their folders
/// are kept in `runs`.
pub fn read_logs(runs: &Path, request: &LogRequest) -> Result<LogPage, RuntimeError> {
    let nothing = LogPositions::new();
    let known = match &request.part {
        LogPart::Newest(_) => &nothing,
        LogPart::After(positions) => positions,
    };
    let mut page = LogPage::default();
    let mut budget = PAGE_BYTES_MAX;
    let pattern = request.grep.as_deref().map(str::parse).transpose();
    let pattern =
        pattern.map_err(|why: String| RuntimeError::file("search", runs)(io::Error::other(why)))?;
    for (instance, folder) in RunFolder::all(runs)? {
        let is_selected = request.instance.is_none_or(|selected| selected == instance)
            && (known.contains_key(&instance) || bundle_of(&folder)? == Some(request.bundle));
        if !is_selected || request.except.contains(&instance) {
            continue;
        }
        let path = folder.logs();
        let mut read = || {
            let log = Log::open(&path, instance, request, pattern.as_ref())?;
            let end = match request.part {
                LogPart::Newest(count) => log.newest(count, &mut page)?,
                LogPart::After(_) => log.after(known.get(&instance), &mut budget, &mut page)?,
            };
            Ok(log.position(end))
        };
        let position = read().map_err(RuntimeError::file("read", &path))?;
        page.positions.extend(position.map(|position| (instance, position)));
        page.lines.sort_by_key(|line| line.timestamp);
        if let LogPart::Newest(count) = request.part {
            keep_newest(&mut page, count);
        } else if let Ok(Some(exit)) = read_json::<ExitRecord>(&folder.exit()) {
            // An unreadable record already counts as a failure of the instance.
            page.dropped_bytes += exit.output_dropped_bytes;
        }
    }
    Ok(page)
}

fn keep_newest(page: &mut LogPage, count: usize) {
    let wanted = count.min(page.lines.len());
    let mut bytes = 0;
    let fitting = page.lines.iter().rev().take(wanted).take_while(|line| {
        bytes += json_bytes(line);
        bytes <= NEWEST_BYTES_MAX
    });
    let fitting = fitting.count();
    page.has_gap |= fitting < wanted;
    page.lines.drain(..page.lines.len() - fitting);
}

/// At least the size of a line as JSON.
fn json_bytes(line: &LogLine) -> usize {
    const FIELDS_BYTES: usize = 180;
    let escaped = line.message.bytes().map(|byte| match byte {
        ..b' ' => 6,
        b'"' | b'\\' => 2,
        _ => 1,
    });
    FIELDS_BYTES + escaped.sum::<usize>()
}

pub(crate) fn bundle_of(folder: &RunFolder) -> Result<Option<BundleId>, RuntimeError> {
    let record = match Record::read(folder)? {
        None => read_json(&folder.path().join("done.json"))?,
        record => record,
    };
    Ok(record.map(|record| record.bundle))
}

/// The log of an instance: its files, read as if they were one.
struct Log<'a> {
    /// Oldest first.
    files: Vec<LogFile>,
    bytes: u64,
    instance: InstanceId,
    request: &'a LogRequest,
    pattern: Option<&'a LogPattern>,
}

struct LogFile {
    file: File,
    /// The number of the first line. Unlike the name of the file, this does not change.
    first: u64,
    /// Where the file begins in the log.
    start: u64,
    bytes: u64,
}

impl Log<'_> {
    fn open<'a>(
        folder: &Path,
        instance: InstanceId,
        request: &'a LogRequest,
        pattern: Option<&'a LogPattern>,
    ) -> io::Result<Log<'a>> {
        let mut files: Vec<LogFile> = Vec::new();
        for number in 0..FILES_MAX {
            let file = match File::open(folder.join(file_name(number))) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };
            let Some(first) = first_number(&file)? else { continue };
            // A file that is renamed meanwhile is found twice.
            if files.iter().all(|other| other.first != first) {
                files.push(LogFile { first, start: 0, bytes: file.metadata()?.len(), file });
            }
        }
        files.reverse();
        let mut bytes = 0;
        for file in &mut files {
            file.start = bytes;
            bytes += file.bytes;
        }
        Ok(Log { files, bytes, instance, request, pattern })
    }

    fn position(&self, at: u64) -> Option<LogPosition> {
        let file = self.files.iter().rfind(|file| file.start <= at)?;
        Some(LogPosition { file: file.first, offset: at - file.start })
    }

    /// Adds the newest lines to the page. Returns where the last one ends.
    fn newest(&self, count: usize, page: &mut LogPage) -> io::Result<u64> {
        let mut newest: Vec<LogLine> = Vec::new();
        let mut last_end = None;
        let (mut end, mut bytes) = (self.bytes, 0);
        while end > 0 && newest.len() < count && bytes <= NEWEST_BYTES_MAX {
            let block = self.read(end.saturating_sub(BLOCK_BYTES), end)?;
            last_end.get_or_insert(block.end);
            let mut lines = self.selected(&block.text);
            bytes += lines.iter().map(json_bytes).sum::<usize>();
            lines.append(&mut newest);
            newest = lines;
            let first = block.text.split(|byte| *byte == b'\n').find_map(parse_line);
            if first.is_some_and(|it| self.is_too_old(it.at)) {
                break;
            }
            end = block.start;
        }
        page.lines.append(&mut newest);
        Ok(last_end.unwrap_or(0))
    }

    /// Adds the lines after a position to the page. Returns where to continue.
    fn after(
        &self,
        position: Option<&LogPosition>,
        budget: &mut u64,
        page: &mut LogPage,
    ) -> io::Result<u64> {
        let start = match position {
            None => Some(0),
            Some(position) => {
                let file = self.files.iter().find(|file| file.first == position.file);
                file.map(|file| file.start + position.offset)
            }
        };
        let start = start.filter(|start| self.bytes.saturating_sub(*start) <= UNREAD_BYTES_MAX);
        page.has_gap |= start.is_none();
        let start = start.unwrap_or(self.bytes.saturating_sub(BLOCK_BYTES));
        if start >= self.bytes {
            return Ok(start);
        }
        if *budget == 0 {
            page.has_more = true;
            return Ok(start);
        }
        let end = self.bytes.min(start + BLOCK_BYTES.max(*budget));
        let block = self.read(start, end)?;
        *budget = budget.saturating_sub(end - start);
        page.lines.append(&mut self.selected(&block.text));
        if end == self.bytes {
            return Ok(block.end);
        }
        page.has_more = true;
        // Something that is no line may fill the whole block.
        Ok(if block.end > start { block.end } else { end })
    }

    /// The complete lines in a part of the log.
    fn read(&self, start: u64, end: u64) -> io::Result<Block> {
        // A line begins at `start` when another one ends before it.
        let from = start.saturating_sub(1);
        let mut text = Vec::new();
        for file in &self.files {
            let range = from.max(file.start)..end.min(file.start + file.bytes);
            if !range.is_empty() {
                let filled = text.len();
                text.resize(filled + (range.end - range.start) as usize, 0);
                file.file.read_exact_at(&mut text[filled..], range.start - file.start)?;
            }
        }
        let is_end = |byte: &u8| *byte == b'\n';
        let last = text.iter().rposition(is_end).map_or(0, |at| at + 1);
        text.truncate(last);
        let first = match start {
            0 => 0,
            _ => text.iter().position(is_end).map_or(0, |at| at + 1),
        };
        text.drain(..first);
        Ok(Block { start: from + first as u64, end: from + last as u64, text })
    }

    fn selected(&self, text: &[u8]) -> Vec<LogLine> {
        let lines = text.split(|byte| *byte == b'\n').filter_map(parse_line);
        let lines = lines.filter(|line| {
            !self.is_too_old(line.at)
                && self.request.stream.is_none_or(|it| it == line.stream)
                && self.pattern.is_none_or(|it| it.matches(line.text))
        });
        let is_followed = matches!(self.request.part, LogPart::After(_));
        let lines = lines.map(|line| LogLine {
            timestamp: Timestamp(line.at),
            host: String::new(),
            message: String::from_utf8_lossy(line.text).into_owned(),
            stream: line.stream,
            instance: self.instance.to_string(),
            sequence: line.number,
            raw: if is_followed && (line.ending != b"\n" || str::from_utf8(line.text).is_err()) {
                [line.text, line.ending].concat()
            } else {
                Vec::new()
            },
        });
        let level = self.request.level;
        lines
            .filter(|line| level.is_none_or(|it| LogLevel::of(&line.message, line.stream) >= it))
            .collect()
    }

    fn is_too_old(&self, at: Wall) -> bool {
        self.request.since.is_some_and(|since| Timestamp(at) < since)
    }
}

struct Block {
    /// Where the text begins and ends in the log.
    start: u64,
    end: u64,
    text: Vec<u8>,
}

pub(crate) fn file_name(number: u32) -> String {
    match number {
        0 => "output.log".to_owned(),
        _ => format!("output.log.{number}"),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Line<'a> {
    pub(crate) at: Wall,
    pub(crate) stream: LogStream,
    pub(crate) number: u64,
    pub(crate) text: &'a [u8],
    /// The line terminator that followed the text, if any.
    ending: &'static [u8],
}

/// `text` includes its newline, if it has one.
pub(crate) fn format_line(at_millis: u64, stream: LogStream, number: u64, text: &[u8]) -> Vec<u8> {
    let mark = match stream {
        LogStream::Stdout => 'o',
        LogStream::Stderr => 'e',
    };
    let partial = if text.ends_with(b"\n") { "" } else { "+" };
    let mut line = format!("{at_millis} {mark}{number}{partial} ").into_bytes();
    line.extend_from_slice(text.strip_suffix(b"\n").unwrap_or(text));
    line.push(b'\n');
    line
}

/// Returns `None` for a line that was cut off by a full disk.
pub(crate) fn parse_line(line: &[u8]) -> Option<Line<'_>> {
    let read = |digits| str::from_utf8(digits).ok()?.parse().ok();
    let mut parts = line.splitn(3, |byte| *byte == b' ');
    let at = Wall::from_millis(read(parts.next()?)?);
    let label = parts.next()?;
    let (stream, number) = match label.strip_suffix(b"+").unwrap_or(label) {
        [b'o', digits @ ..] => (LogStream::Stdout, read(digits)?),
        [b'e', digits @ ..] => (LogStream::Stderr, read(digits)?),
        _ => return None,
    };
    let text = parts.next()?;
    let ending: &[u8] = match (text.ends_with(b"\r"), label.ends_with(b"+")) {
        (false, false) => b"\n",
        (true, false) => b"\r\n",
        (false, true) => b"",
        (true, true) => b"\r",
    };
    Some(Line { at, stream, number, text: text.strip_suffix(b"\r").unwrap_or(text), ending })
}

/// The number of the first line of a file.
pub(crate) fn first_number(file: &File) -> io::Result<Option<u64>> {
    let mut head = [0; 48];
    let read = file.read_at(&mut head, 0)?;
    Ok(parse_line(&head[..read]).map(|it| it.number))
}

/// The number of the last complete line of a file, and where that line ends.
pub(crate) fn last_number(file: &File) -> io::Result<Option<(u64, u64)>> {
    let start = file.metadata()?.len().saturating_sub(BLOCK_BYTES);
    let mut tail = vec![0; BLOCK_BYTES as usize];
    let read = file.read_at(&mut tail, start)?;
    let Some(end) = tail[..read].iter().rposition(|byte| *byte == b'\n') else { return Ok(None) };
    let last = tail[..end].rsplit(|byte| *byte == b'\n').find_map(parse_line);
    Ok(last.map(|it| (it.number, start + end as u64 + 1)))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An instance that has written lines, each with its number as time and text.
    pub(crate) struct Writer {
        pub(crate) runs: tempfile::TempDir,
        bundle: BundleId,
    }

    const INSTANCE: InstanceId = InstanceId::from_u128(5);

    impl Writer {
        pub(crate) fn new() -> Writer {
            let runs = tempfile::tempdir().unwrap();
            let bundle =
                BundleId { bundle: conduct_model::Digest::of(b"bundle"), configuration: None };
            let folder = RunFolder::for_instance(runs.path(), INSTANCE);
            std::fs::create_dir_all(folder.logs()).unwrap();
            let record = Record {
                instance: INSTANCE,
                bundle,
                boot: String::new(),
                stage: crate::folder::Stage::Prepared,
            };
            record.write(&folder).unwrap();
            Writer { runs, bundle }
        }

        fn path(&self, number: u32) -> std::path::PathBuf {
            RunFolder::for_instance(self.runs.path(), INSTANCE).logs().join(file_name(number))
        }

        pub(crate) fn write(&self, lines: std::ops::Range<u64>) {
            self.write_texts(lines.map(|at| (at, at.to_string())));
        }

        pub(crate) fn write_texts(&self, lines: impl Iterator<Item = (u64, String)>) {
            let line = |(at, text): (u64, String)| {
                format_line(at, LogStream::Stdout, at, (text + "\n").as_bytes())
            };
            let text: Vec<u8> = lines.flat_map(line).collect();
            let mut file = File::options().create(true).append(true).open(self.path(0)).unwrap();
            io::Write::write_all(&mut file, &text).unwrap();
        }

        pub(crate) fn rotate(&self) {
            for number in (0..FILES_MAX - 1).rev() {
                let _ = std::fs::rename(self.path(number), self.path(number + 1));
            }
        }

        fn read(&self, part: LogPart, since: Option<u64>) -> (Vec<u64>, LogPage) {
            let request = LogRequest {
                bundle: self.bundle,
                instance: None,
                except: Vec::new(),
                since: since.map(|since| Timestamp(Wall::from_millis(since))),
                stream: None,
                grep: None,
                level: None,
                part,
            };
            let page = read_logs(self.runs.path(), &request).unwrap();
            let lines = page.lines.iter().map(|line| line.message.parse().unwrap());
            (lines.collect(), page)
        }
    }

    #[test]
    fn the_id_of_an_instance_does_not_open_the_log_of_another_bundle() {
        let writer = Writer::new();
        writer.write(1..3);
        for (bundle, lines) in
            [(writer.bundle, 2), (BundleId::plain(conduct_model::Digest::of(b"other")), 0)]
        {
            let request = LogRequest {
                bundle,
                instance: Some(INSTANCE),
                except: Vec::new(),
                since: None,
                stream: None,
                grep: None,
                level: None,
                part: LogPart::Newest(9),
            };
            assert_eq!(read_logs(writer.runs.path(), &request).unwrap().lines.len(), lines);
        }
    }

    #[test]
    fn lines_are_read_as_they_were_written() {
        for (text, ending) in [("", "\n"), ("plain", ""), ("1 o 2 e", "\r\n"), ("  spaces  ", "\r")]
        {
            let line = format_line(17, LogStream::Stderr, 4, [text, ending].concat().as_bytes());
            let read = parse_line(line.strip_suffix(b"\n").unwrap());
            let expected = Line {
                at: Wall::from_millis(17),
                stream: LogStream::Stderr,
                number: 4,
                text: text.as_bytes(),
                ending: ending.as_bytes(),
            };
            assert_eq!(read, Some(expected));
        }
        assert_eq!(parse_line(b"17 x4 text"), None);
        assert_eq!(parse_line(b"half a li"), None);
    }

    #[test]
    fn the_newest_lines_come_from_as_many_files_as_needed() {
        let writer = Writer::new();
        writer.write(1..20_000);
        writer.rotate();
        writer.write(20_000..20_005);
        let newest = |count| writer.read(LogPart::Newest(count), None).0;
        assert_eq!(newest(3), [20_002, 20_003, 20_004]);
        assert_eq!(newest(7), (19_998..20_005).collect::<Vec<_>>());
        assert_eq!(newest(15_000), (5_005..20_005).collect::<Vec<_>>());
        let (lines, page) = writer.read(LogPart::Newest(100_000), None);
        assert!(page.has_gap && lines.len() > 15_000 && lines.last() == Some(&20_004));
        assert!(serde_json::to_vec(&page.lines).unwrap().len() <= NEWEST_BYTES_MAX);
        let since = writer.read(LogPart::Newest(100_000), Some(19_000)).0;
        assert_eq!(since, (19_000..20_005).collect::<Vec<_>>());
    }

    #[test]
    fn a_reader_gets_every_line_once_although_files_are_renamed() {
        let writer = Writer::new();
        writer.write(1..10);
        let (_, mut page) = writer.read(LogPart::Newest(1), None);
        let mut next = 10;
        for count in [0, 3, 0, 50_000, 1] {
            writer.write(next..next + count);
            writer.rotate();
            writer.write(next + count..next + count + 2);
            let mut lines = Vec::new();
            loop {
                let read;
                (read, page) = writer.read(LogPart::After(page.positions), None);
                lines.extend(read);
                if !page.has_more {
                    break;
                }
            }
            assert_eq!(lines, (next..next + count + 2).collect::<Vec<_>>());
            assert!(!page.has_gap);
            next += count + 2;
        }
    }

    #[test]
    fn half_a_line_is_read_when_it_is_complete() {
        let writer = Writer::new();
        writer.write(1..3);
        let append = |text: &[u8]| {
            let mut file = File::options().append(true).open(writer.path(0)).unwrap();
            io::Write::write_all(&mut file, text).unwrap();
        };
        append(b"3 o3 ");
        let (lines, page) = writer.read(LogPart::Newest(10), None);
        assert_eq!(lines, [1, 2]);
        let (lines, page) = writer.read(LogPart::After(page.positions), None);
        assert!(lines.is_empty());
        append(b"3\n");
        assert_eq!(writer.read(LogPart::After(page.positions), None).0, [3]);
    }

    #[test]
    fn a_reader_that_is_far_behind_continues_with_the_newest_lines() {
        let writer = Writer::new();
        writer.write(1..2);
        let (_, page) = writer.read(LogPart::Newest(1), None);
        writer.write(2..400_000);
        let (lines, page) = writer.read(LogPart::After(page.positions), None);
        assert!(page.has_gap && !page.has_more);
        assert_eq!(lines.last(), Some(&399_999));
        let newest = 400_000..400_000 + u64::from(FILES_MAX);
        for line in newest.clone() {
            writer.rotate();
            writer.write(line..line + 1);
        }
        let (lines, page) = writer.read(LogPart::After(page.positions), None);
        assert!(page.has_gap);
        assert_eq!(lines, newest.collect::<Vec<_>>());
    }

    #[test]
    fn a_follower_learns_of_output_that_was_dropped_after_the_last_line() {
        let writer = Writer::new();
        writer.write(1..3);
        let exit = r#"{"status":{"Code":0},"out_of_memory":false,"at_millis":3,"by_lease":false,"output_dropped_bytes":70}"#;
        std::fs::write(RunFolder::for_instance(writer.runs.path(), INSTANCE).exit(), exit).unwrap();

        let (lines, page) = writer.read(LogPart::After(LogPositions::new()), None);
        assert_eq!(lines, [1, 2]);
        assert_eq!(page.dropped_bytes, 70);
    }
}
