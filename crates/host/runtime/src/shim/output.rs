//! [`Output`] reads what components write, and stores it as log lines, with limits for rate, size
//! and number of files.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use conduct_api::LogStream;
use nix::fcntl::OFlag;
use nix::unistd::pipe2;

use crate::error::RuntimeError;
use crate::logs::{FILE_BYTES_MAX, FILES_MAX, file_name, format_line, last_number};
use crate::shim::clock::boot_millis;

/// Longer lines are split.
const LINE_BYTES_MAX: usize = 16 * 1024;

const CHUNK_BYTES: usize = 64 * 1024;

/// Long-term and burst limit of an instance's output. The rest is read, so that the instance does
/// not block on a full pipe, but dropped and counted.
const BYTES_PER_SECOND_MAX: u64 = 2 * 1024 * 1024;
const BURST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Extra cost of a line, so that many empty lines also count as much output.
const LINE_COST_BYTES: u64 = 64;

/// Lines are collected up to this size before they are written.
const WRITE_BYTES: usize = 64 * 1024;

/// Time after which an incomplete line is written.
const LINE_AGE_MILLIS_MAX: u64 = 500;

struct Pipe {
    source: File,
    stream: LogStream,
    line: Vec<u8>,
    since: u64,
}

pub(super) struct Output {
    folder: PathBuf,
    file: File,
    written: u64,
    /// The number of the last line, written or dropped.
    number: u64,
    /// Lines that are not written yet.
    pending: Vec<u8>,
    pipes: Vec<Pipe>,
    budget: u64,
    filled_at: u64,
    dropped: u64,
    dropped_unreported: u64,
}

impl Output {
    pub(super) fn open(folder: &Path) -> Result<Output, RuntimeError> {
        std::fs::create_dir_all(folder).map_err(RuntimeError::file("create", folder))?;
        let path = folder.join(file_name(0));
        let file = append(&path).map_err(RuntimeError::file("open", &path))?;
        let written = file.metadata().map_or(0, |file| file.len());
        let last = last_number(&file).map_err(RuntimeError::file("read", &path))?;
        Ok(Output {
            number: last.map_or(0, |(number, _)| number),
            folder: folder.to_owned(),
            file,
            written,
            pending: Vec::new(),
            pipes: Vec::new(),
            budget: BURST_BYTES_MAX,
            filled_at: boot_millis(),
            dropped: 0,
            dropped_unreported: 0,
        })
    }

    /// Creates the pipes for standard output and standard error of a component.
    pub(super) fn pipes(&mut self) -> io::Result<(OwnedFd, OwnedFd)> {
        let mut make = |stream| {
            let (source, sink) = pipe2(OFlag::O_CLOEXEC)?;
            let flags = OFlag::O_NONBLOCK;
            nix::fcntl::fcntl(&source, nix::fcntl::FcntlArg::F_SETFL(flags))?;
            let source = File::from(source);
            self.pipes.push(Pipe { source, stream, line: Vec::new(), since: 0 });
            Ok::<OwnedFd, io::Error>(sink)
        };
        Ok((make(LogStream::Stdout)?, make(LogStream::Stderr)?))
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.pipes.iter().map(|pipe| pipe.source.as_fd())
    }

    /// When the next incomplete line must be written.
    pub(super) fn due(&self) -> Option<u64> {
        let open = self.pipes.iter().filter(|pipe| !pipe.line.is_empty());
        open.map(|pipe| pipe.since + LINE_AGE_MILLIS_MAX).min()
    }

    pub(super) fn dropped_bytes(&self) -> u64 {
        self.dropped
    }

    /// Reads one chunk of each component, so that none can starve the others.
    pub(super) fn read_pipes(&mut self, now: u64) {
        self.refill_budget(now);
        let mut pipes = std::mem::take(&mut self.pipes);
        let mut chunk = [0; CHUNK_BYTES];
        pipes.retain_mut(|pipe| match pipe.source.read(&mut chunk) {
            Ok(0) => {
                self.write_line(pipe);
                false
            }
            Ok(read) => {
                self.add(pipe, &chunk[..read], now);
                true
            }
            Err(error) => {
                matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
            }
        });
        for pipe in &mut pipes {
            if !pipe.line.is_empty() && now >= pipe.since + LINE_AGE_MILLIS_MAX {
                self.write_line(pipe);
            }
        }
        self.pipes = pipes;
        self.flush();
    }

    /// Adds a line of our own to the instance's log.
    pub(super) fn log(&mut self, text: &str) {
        self.write(LogStream::Stderr, format!("conduct: {text}\n").as_bytes());
        self.flush();
    }

    /// Reads and writes what is left.
    pub(super) fn finish(&mut self) {
        self.read_pipes(boot_millis());
        for mut pipe in std::mem::take(&mut self.pipes) {
            self.write_line(&mut pipe);
        }
        self.log_dropped();
        self.flush();
    }

    fn refill_budget(&mut self, now: u64) {
        let millis = now.saturating_sub(self.filled_at);
        self.filled_at = now;
        self.budget = (self.budget + millis * BYTES_PER_SECOND_MAX / 1000).min(BURST_BYTES_MAX);
        if self.dropped_unreported > 0 && self.budget == BURST_BYTES_MAX {
            self.log_dropped();
        }
    }

    fn add(&mut self, pipe: &mut Pipe, bytes: &[u8], now: u64) {
        let length = bytes.len() as u64;
        let ends = bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
        let cost = length + ends * LINE_COST_BYTES;
        if cost > self.budget {
            self.dropped += length;
            self.dropped_unreported += length;
            // Readers detect the loss by the missing numbers, even within one line.
            self.number += ends.max(1);
            pipe.line.clear();
            return;
        }
        self.budget -= cost;
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if pipe.line.is_empty() {
                pipe.since = now;
            }
            pipe.line.extend_from_slice(piece);
            while pipe.line.len() > LINE_BYTES_MAX {
                let rest = pipe.line.split_off(LINE_BYTES_MAX);
                self.write_line(pipe);
                pipe.line = rest;
            }
            if pipe.line.ends_with(b"\n") {
                self.write_line(pipe);
            }
        }
    }

    fn write_line(&mut self, pipe: &mut Pipe) {
        let line = std::mem::take(&mut pipe.line);
        if !line.is_empty() {
            self.write(pipe.stream, &line);
        }
    }

    fn write(&mut self, stream: LogStream, text: &[u8]) {
        self.number += 1;
        self.pending.extend(format_line(super::wall_millis(), stream, self.number, text));
        if self.pending.len() >= WRITE_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let length = self.pending.len() as u64;
        if length == 0 {
            return;
        }
        if self.written + length > FILE_BYTES_MAX {
            self.rotate();
        }
        match self.file.write_all(&self.pending) {
            Ok(()) => self.written += length,
            // A full disk must not stop an instance.
            Err(_) => self.dropped += length,
        }
        self.pending.clear();
    }

    fn log_dropped(&mut self) {
        let dropped = std::mem::take(&mut self.dropped_unreported);
        if dropped > 0 {
            let text = format!(
                "conduct: {dropped} bytes of output exceeded the rate limit and were dropped\n"
            );
            self.write(LogStream::Stderr, text.as_bytes());
        }
    }

    fn rotate(&mut self) {
        for number in (0..FILES_MAX - 1).rev() {
            // This overwrites the oldest file. Missing files are fine.
            let _ = std::fs::rename(
                self.folder.join(file_name(number)),
                self.folder.join(file_name(number + 1)),
            );
        }
        if let Ok(file) = append(&self.folder.join(file_name(0))) {
            self.file = file;
            self.written = 0;
        }
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).read(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_are_removed_when_all_files_are_full() {
        let folder = tempfile::tempdir().unwrap();
        let mut output = Output::open(folder.path()).unwrap();
        let line = vec![b'x'; LINE_BYTES_MAX];
        for _ in 0..(u64::from(FILES_MAX) + 2) * FILE_BYTES_MAX / LINE_BYTES_MAX as u64 {
            output.write(LogStream::Stdout, &line);
        }
        output.flush();
        let files = std::fs::read_dir(folder.path()).unwrap();
        let sizes: Vec<u64> = files.map(|it| it.unwrap().metadata().unwrap().len()).collect();
        assert_eq!(sizes.len(), FILES_MAX as usize, "{sizes:?}");
        assert!(sizes.iter().all(|it| (1..=FILE_BYTES_MAX).contains(it)), "{sizes:?}");
        assert_eq!(Output::open(folder.path()).unwrap().number, output.number);
    }
}
