//! `sandbox logs`: the logs of all daemons as one.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use conduct_client::terminal::{Exit, Failure, OrFail as _, plain};
use serde_json::json;

use crate::place::Folder;
use crate::record::Record;
use crate::session::{Ended, Format, Session};

/// Print the logs of the daemons; for the output of bundles see conduct logs
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox logs 2 --follow")]
pub(crate) struct Args {
    /// Nodes by number or address [default: all]
    nodes: Vec<String>,
    /// Go on with new lines, until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Only the newest lines
    #[arg(short, long, value_name = "LINES")]
    lines: Option<usize>,
}

pub(crate) async fn logs(args: &Args, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let Some((folder, record)) = session.place.record()? else {
        let failure = Failure::new(
            Exit::NotFound,
            format_args!("sandbox {} was never started", session.place.name),
        );
        return Err(failure.hint(format_args!("Start it: {}", session.command("run"))));
    };
    let mut logs = Logs::new(&folder, &record, &args.nodes)?;
    let lines = logs.new_lines()?;
    let from = args.lines.map_or(0, |count| lines.len().saturating_sub(count));
    logs.print(&lines[from..], session)?;
    if !args.follow {
        return Ok(Ended::Done);
    }
    loop {
        tokio::select! {
            signal = session.interrupts.next() => return Ok(Ended::Signal(signal)),
            () = tokio::time::sleep(Logs::POLL) => logs.print_new(session)?,
        }
    }
}

/// The logs of some nodes, which grow.
pub(crate) struct Logs(Vec<Log>);

struct Log {
    node: usize,
    path: PathBuf,
    /// The file that was read, by its inode, and how far.
    read: (u64, u64),
    /// A line whose end is not written yet.
    rest: Vec<u8>,
    last_time: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    /// Lines without a time belong to the one before them.
    time: String,
    node: usize,
    text: String,
}

impl Logs {
    pub(crate) const POLL: Duration = Duration::from_millis(250);

    pub(crate) fn new(folder: &Folder, record: &Record, names: &[String]) -> Result<Logs, Failure> {
        let nodes = match names {
            [] => (0..record.nodes.len()).collect(),
            names => record.find(names)?,
        };
        let log = |at: usize| {
            let node = record.nodes[at].number;
            Log {
                node,
                path: folder.log(node),
                read: (0, 0),
                rest: Vec::new(),
                last_time: String::new(),
            }
        };
        Ok(Logs(nodes.into_iter().map(log).collect()))
    }

    /// The complete lines since the last call, in the order of time.
    fn new_lines(&mut self) -> Result<Vec<Line>, Failure> {
        let mut lines = Vec::new();
        for log in &mut self.0 {
            let new = log.new_lines();
            lines.extend(
                new.or_fail(Exit::Failed, format_args!("could not read {}", log.path.display()))?,
            );
        }
        // Lines of one log stay in their order.
        lines.sort_by(|a, b| a.time.cmp(&b.time));
        Ok(lines)
    }

    pub(crate) fn print_new(&mut self, session: &mut Session<'_>) -> Result<(), Failure> {
        let lines = self.new_lines()?;
        self.print(&lines, session)
    }

    fn print(&self, lines: &[Line], session: &mut Session<'_>) -> Result<(), Failure> {
        let is_single = self.0.len() == 1;
        let line = |Line { node, text, .. }: &Line| match session.format {
            Format::Json => format!("{}\n", json!({ "node": node, "line": text })),
            Format::Table if is_single => format!("{text}\n"),
            Format::Table => format!("{node:>2}  {text}\n"),
        };
        session.output.print(&lines.iter().map(line).collect::<String>())
    }
}

impl Log {
    fn new_lines(&mut self) -> io::Result<Vec<Line>> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened?,
        };
        let found = file.metadata()?;
        let (inode, end) = self.read;
        if inode != found.ino() || end > found.len() {
            // It was rotated or begun anew.
            self.read = (found.ino(), 0);
            self.rest.clear();
        }
        file.seek(SeekFrom::Start(self.read.1))?;
        self.read.1 += file.read_to_end(&mut self.rest)? as u64;
        let end = self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete: Vec<u8> = self.rest.drain(..end).collect();
        let mut lines = Vec::new();
        for text in String::from_utf8_lossy(&complete).lines() {
            let first = text.split(' ').next().unwrap_or_default();
            // As in 2030-01-07T09:00:00.123456Z
            if first.len() > 19
                && first.starts_with(|c: char| c.is_ascii_digit())
                && first.as_bytes()[10] == b'T'
            {
                self.last_time = first.to_owned();
            }
            lines.push(Line { time: self.last_time.clone(), node: self.node, text: plain(text) });
        }
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::record::tests::{node, running};

    #[test]
    fn complete_lines_are_read_once_and_in_the_order_of_time() {
        let home = tempfile::tempdir().expect("a folder");
        let folder = Folder::new(home.path());
        let record = running(vec![node(1, None), node(2, None)]);
        let mut logs = Logs::new(&folder, &record, &[]).expect("there are two");
        let mut new = || {
            let lines = logs.new_lines().expect("readable");
            lines
                .iter()
                .map(|line| {
                    format!("{}{}", line.node, line.text.split(' ').next_back().unwrap_or_default())
                })
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(new(), "");
        let time = |millis: u32| format!("2030-01-07T09:00:00.{millis}000Z");
        fs::write(folder.log(1), format!("{} a\n  more\n{} c\nha", time(100), time(300)))
            .expect("written");
        fs::write(folder.log(2), format!("{} b\n", time(200))).expect("written");
        assert_eq!(new(), "1a 1more 2b 1c");
        fs::write(folder.log(1), format!("{} a\n  more\n{} c\nhalf\n", time(100), time(300)))
            .expect("written");
        assert_eq!(new(), "1half");
        fs::write(folder.log(1), "new\n").expect("begun anew");
        fs::write(folder.path().join("other"), "rotated\n").expect("written");
        fs::rename(folder.path().join("other"), folder.log(2)).expect("rotated");
        assert_eq!(new(), "2rotated 1new");
    }
}
