//! Captures the output of components. [`Output`] writes it to rotated log files, subject to a rate
//! limit.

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

/// Maximum length of a log line. Longer lines are split.
const LINE_BYTES_MAX: usize = 16 * 1024;

const CHUNK_BYTES: usize = 64 * 1024;

/// Sustained rate limit of an instance's output. Excess output is still read, so that the instance
/// never blocks on a full pipe, but is dropped and counted.
const BYTES_PER_SECOND_MAX: u64 = 2 * 1024 * 1024;
const BURST_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Overhead added to each log line's size for rate limiting, so that a flood of empty lines is
/// limited too.
const LINE_COST_BYTES: u64 = 64;

/// Minimum size at which a log file is rotated, which bounds the rate of rotations.
const FILE_BYTES_MIN: u64 = 2048;

/// Size at which buffered log lines are flushed to the file.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;

/// How long a line without a newline is buffered before it is written anyway.
const LINE_AGE_MILLIS_MAX: u64 = 500;

struct Pipe {
    source: File,
    stream: LogStream,
    line: Vec<u8>,
    line_started_at: u64,
}

pub(super) struct Output {
    dir: PathBuf,
    file: File,
    written: u64,
    file_bytes_max: u64,
    /// Sequence number of the most recent log line. Dropped lines are numbered too.
    number: u64,
    /// Formatted log lines that have not been written to the log file yet.
    pending: Vec<u8>,
    pipes: Vec<Pipe>,
    budget: u64,
    refilled_at: u64,
    dropped: u64,
    dropped_unreported: u64,
}

impl Output {
    pub(super) fn open(dir: &Path, total_bytes: Option<u64>) -> Result<Output, RuntimeError> {
        std::fs::create_dir_all(dir).map_err(RuntimeError::file("create", dir))?;
        let path = dir.join(file_name(0));
        let file = append(&path).map_err(RuntimeError::file("open", &path))?;
        let written = file.metadata().map_or(0, |file| file.len());
        let last = last_number(&file).map_err(RuntimeError::file("read", &path))?;

        Ok(Output {
            number: last.map_or(0, |(number, _)| number),
            dir: dir.to_owned(),
            file,
            written,
            file_bytes_max: (total_bytes.unwrap_or(u64::MAX) / u64::from(FILES_MAX))
                .clamp(FILE_BYTES_MIN, FILE_BYTES_MAX),
            pending: Vec::new(),
            pipes: Vec::new(),
            budget: BURST_BYTES_MAX,
            refilled_at: boot_millis(),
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
            self.pipes.push(Pipe { source, stream, line: Vec::new(), line_started_at: 0 });
            Ok::<OwnedFd, io::Error>(sink)
        };
        Ok((make(LogStream::Stdout)?, make(LogStream::Stderr)?))
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.pipes.iter().map(|pipe| pipe.source.as_fd())
    }

    /// Returns when the oldest buffered line that still lacks a newline must be written to the log
    /// anyway.
    pub(super) fn next_flush_at(&self) -> Option<u64> {
        let open = self.pipes.iter().filter(|pipe| !pipe.line.is_empty());
        open.map(|pipe| pipe.line_started_at + LINE_AGE_MILLIS_MAX).min()
    }

    pub(super) fn dropped_bytes(&self) -> u64 {
        self.dropped
    }

    /// Reads one chunk from each stdout and stderr pipe, so that one noisy component cannot starve
    /// the others.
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
            if !pipe.line.is_empty() && now >= pipe.line_started_at + LINE_AGE_MILLIS_MAX {
                self.write_line(pipe);
            }
        }
        self.pipes = pipes;
        self.flush();
    }

    /// Writes a message from the shim to the instance's log.
    pub(super) fn log(&mut self, text: &str) {
        self.write(LogStream::Stderr, format!("conduct: {text}\n").as_bytes());
        self.flush();
    }

    /// Reads the remaining output and flushes everything to the log.
    pub(super) fn finish(&mut self) {
        self.read_pipes(boot_millis());
        for mut pipe in std::mem::take(&mut self.pipes) {
            self.write_line(&mut pipe);
        }
        self.log_dropped();
        self.flush();
    }

    fn refill_budget(&mut self, now: u64) {
        let millis = now.saturating_sub(self.refilled_at);
        self.refilled_at = now;
        self.budget = (self.budget + millis * BYTES_PER_SECOND_MAX / 1000).min(BURST_BYTES_MAX);
        if self.dropped_unreported > 0 && self.budget == BURST_BYTES_MAX {
            self.log_dropped();
        }
    }

    fn add(&mut self, pipe: &mut Pipe, bytes: &[u8], now: u64) {
        let length = bytes.len() as u64;
        let newlines = bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
        let cost = length + newlines * LINE_COST_BYTES;
        if cost > self.budget {
            self.dropped += length;
            self.dropped_unreported += length;
            // Readers detect the loss from the gap in sequence numbers, even if only part of a line
            // was dropped.
            self.number += newlines.max(1);
            pipe.line.clear();
            return;
        }

        self.budget -= cost;
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if pipe.line.is_empty() {
                pipe.line_started_at = now;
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
        if self.pending.len() >= FLUSH_THRESHOLD_BYTES.min(self.file_bytes_max as usize / 8) {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let length = self.pending.len() as u64;
        if length == 0 {
            return;
        }

        if self.written + length > self.file_bytes_max {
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
                self.dir.join(file_name(number)),
                self.dir.join(file_name(number + 1)),
            );
        }
        if let Ok(file) = append(&self.dir.join(file_name(0))) {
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
        let dir = tempfile::tempdir().unwrap();
        let mut output = Output::open(dir.path(), None).unwrap();
        let line = vec![b'x'; LINE_BYTES_MAX];
        for _ in 0..(u64::from(FILES_MAX) + 2) * FILE_BYTES_MAX / LINE_BYTES_MAX as u64 {
            output.write(LogStream::Stdout, &line);
        }
        output.flush();

        let files = std::fs::read_dir(dir.path()).unwrap();
        let sizes: Vec<u64> = files.map(|entry| entry.unwrap().metadata().unwrap().len()).collect();
        assert_eq!(sizes.len(), FILES_MAX as usize, "{sizes:?}");
        assert!(sizes.iter().all(|size| (1..=FILE_BYTES_MAX).contains(size)), "{sizes:?}");
        assert_eq!(Output::open(dir.path(), None).unwrap().number, output.number);
    }
}
