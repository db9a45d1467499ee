//! Captures the output of components. [`Output`] writes it to rotated log files, subject to a rate
//! limit.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use conduct_api::LogStream;
use conduct_helper::socket;
use conduct_model::SortedMap;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::pipe2;

use crate::error::RuntimeError;
use crate::logs::{FILE_BYTES_MAX, format_line, last_number};
use crate::run_directory::{LOG_FILES_MAX, log_file_name};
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
    /// The component that writes to the pipe. Empty for helper processes.
    component: String,
    /// Whether the start of the current line was dropped, so that its rest must be dropped too.
    is_dropping: bool,
    /// Keeps a terminal readable while the container has closed it, as init systems do.
    slave: Option<OwnedFd>,
}

impl Pipe {
    fn new(source: File, stream: LogStream, component: &str) -> io::Result<Pipe> {
        fcntl(&source, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let component = component.to_owned();
        Ok(Pipe {
            source,
            stream,
            line: Vec::new(),
            line_started_at: 0,
            component,
            is_dropping: false,
            slave: None,
        })
    }
}

/// The socket over which the OCI runtime sends the master of a container's terminal.
struct Console {
    listener: UnixListener,
    connection: Option<OwnedFd>,
}

impl Console {
    fn receive(&mut self) -> io::Result<File> {
        if self.connection.is_none() {
            let (connection, _) = self.listener.accept()?;
            connection.set_nonblocking(true)?;
            self.connection = Some(connection.into());
        }
        let (_, master) = socket::receive(self.fd(), &mut [0; 256])?;
        master.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.connection.as_ref().map_or(self.listener.as_fd(), AsFd::as_fd)
    }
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
    consoles: SortedMap<String, Console>,
    /// The stdin pipe or terminal of each component that has one. Closing it would signal EOF.
    pub(super) inputs: SortedMap<String, File>,
    /// The component whose output is left unread, because it belongs to an attached client.
    pub(super) attached: Option<String>,
    budget: u64,
    refilled_at: u64,
    dropped_unreported: u64,
}

impl Output {
    pub(super) fn open(dir: &Path, total_bytes: Option<u64>) -> Result<Output, RuntimeError> {
        std::fs::create_dir_all(dir).map_err(RuntimeError::file("create", dir))?;
        let path = dir.join(log_file_name(0));
        let file = append(&path).map_err(RuntimeError::file("open", &path))?;
        let written = file.metadata().map_or(0, |file| file.len());
        let last = last_number(&file).map_err(RuntimeError::file("read", &path))?;

        Ok(Output {
            number: last.map_or(0, |(number, _)| number),
            dir: dir.to_owned(),
            file,
            written,
            file_bytes_max: (total_bytes.unwrap_or(u64::MAX) / u64::from(LOG_FILES_MAX))
                .clamp(FILE_BYTES_MIN, FILE_BYTES_MAX),
            pending: Vec::new(),
            pipes: Vec::new(),
            consoles: SortedMap::new(),
            inputs: SortedMap::new(),
            attached: None,
            budget: BURST_BYTES_MAX,
            refilled_at: boot_millis(),
            dropped_unreported: 0,
        })
    }

    /// Creates the pipes for standard output and standard error of a component.
    pub(super) fn pipes(&mut self, component: &str) -> io::Result<(OwnedFd, OwnedFd)> {
        let mut make = |stream| {
            let (source, sink) = pipe2(OFlag::O_CLOEXEC)?;
            self.pipes.push(Pipe::new(source.into(), stream, component)?);
            Ok::<OwnedFd, io::Error>(sink)
        };
        Ok((make(LogStream::Stdout)?, make(LogStream::Stderr)?))
    }

    /// Listens at `path` for the terminal of a container.
    pub(super) fn expect_terminal(&mut self, component: &str, path: &Path) -> io::Result<()> {
        let listener = socket::listen(path, socket::SocketKind::Stream)?;
        self.consoles.insert(component.to_owned(), Console { listener, connection: None });
        Ok(())
    }

    fn receive_terminals(&mut self) {
        for (component, mut console) in std::mem::take(&mut self.consoles) {
            let received = console.receive().and_then(|master| {
                self.inputs.insert(component.clone(), master.try_clone()?);
                // A restarted sidecar gets a new terminal.
                self.pipes.retain(|pipe| pipe.slave.is_none() || pipe.component != component);
                let slave = open_slave(&master);
                Ok(Pipe { slave, ..Pipe::new(master, LogStream::Stdout, &component)? })
            });
            match received {
                Ok(pipe) => self.pipes.push(pipe),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.consoles.insert(component, console);
                }
                Err(error) => self.log(&format!("could not open the terminal: {error}")),
            }
        }
    }

    /// Gives up the input of the attached component, and its stdout and stderr in this order.
    pub(super) fn take_attached(&mut self) -> Option<(Option<File>, Vec<File>)> {
        let component = self.attached.take()?;
        self.receive_terminals();
        let pipes: Vec<_> = self.pipes.extract_if(.., |pipe| pipe.component == component).collect();
        Some((
            self.inputs.remove(&component),
            pipes.into_iter().take(2).map(|pipe| pipe.source).collect(),
        ))
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let logged =
            self.pipes.iter().filter(|pipe| self.attached.as_ref() != Some(&pipe.component));
        logged.map(|pipe| pipe.source.as_fd()).chain(self.consoles.values().map(Console::fd))
    }

    /// Returns when the oldest buffered line that still lacks a newline must be written to the log
    /// anyway.
    pub(super) fn next_flush_at(&self) -> Option<u64> {
        let open = self.pipes.iter().filter(|pipe| !pipe.line.is_empty());
        open.map(|pipe| pipe.line_started_at + LINE_AGE_MILLIS_MAX).min()
    }

    /// Reads one chunk from each stdout and stderr pipe, so that one noisy component cannot starve
    /// the others.
    pub(super) fn read_pipes(&mut self, now: u64) {
        self.refill_budget(now);
        self.receive_terminals();
        let is_logged = |pipe: &mut Pipe| self.attached.as_ref() != Some(&pipe.component);
        let mut pipes: Vec<_> = self.pipes.extract_if(.., is_logged).collect();
        let mut chunk = Vec::new();
        pipes.retain_mut(|pipe| {
            // A terminal returns at most 4 KiB per read, and fails instead of signaling EOF.
            chunk.clear();
            let read = (&pipe.source).take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
            self.add(pipe, &chunk, now);
            let is_open = read.map_or_else(
                |error| error.kind() == io::ErrorKind::WouldBlock,
                |count| count == CHUNK_BYTES,
            );
            if !is_open {
                self.write_line(pipe);
            }
            is_open
        });

        for pipe in &mut pipes {
            if !pipe.line.is_empty() && now >= pipe.line_started_at + LINE_AGE_MILLIS_MAX {
                self.write_line(pipe);
            }
        }
        self.pipes.append(&mut pipes);
        self.flush();
    }

    /// Writes a message from the shim to the instance's log.
    pub(super) fn log(&mut self, text: &str) {
        self.write(LogStream::Stderr, "", format!("conduct: {text}\n").as_bytes());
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
            self.dropped_unreported += length;
            // Readers detect the loss from the gap in sequence numbers, even if only part of a line
            // was dropped.
            self.number += newlines.max(1);
            pipe.line.clear();
            pipe.is_dropping = !bytes.ends_with(b"\n");
            return;
        }

        self.budget -= cost;
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if pipe.is_dropping {
                pipe.is_dropping = !piece.ends_with(b"\n");
                self.number += u64::from(!pipe.is_dropping);
                self.dropped_unreported += piece.len() as u64;
                continue;
            }
            if pipe.line.is_empty() {
                pipe.line_started_at = now;
            }
            pipe.line.extend_from_slice(piece);
            while pipe.line.len() > LINE_BYTES_MAX {
                let is_char_start = |at: &usize| pipe.line[*at] & 0xc0 != 0x80;
                let end = (LINE_BYTES_MAX - 3..=LINE_BYTES_MAX).rfind(is_char_start);
                let rest = pipe.line.split_off(end.unwrap_or(LINE_BYTES_MAX));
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
            self.write(pipe.stream, &pipe.component, &line);
        }
    }

    fn write(&mut self, stream: LogStream, component: &str, text: &[u8]) {
        self.number += 1;
        self.pending.extend(format_line(
            super::wall_millis(),
            stream,
            self.number,
            component,
            text,
        ));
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
        // A full disk must not stop an instance. Readers see the gap in the sequence numbers.
        if self.file.write_all(&self.pending).is_ok() {
            self.written += length;
        }
        self.pending.clear();
    }

    fn log_dropped(&mut self) {
        let dropped = std::mem::take(&mut self.dropped_unreported);
        if dropped > 0 {
            let text = format!(
                "conduct: {dropped} bytes of output exceeded the rate limit and were dropped\n"
            );
            self.write(LogStream::Stderr, "", text.as_bytes());
        }
    }

    fn rotate(&mut self) {
        for number in (0..LOG_FILES_MAX - 1).rev() {
            // This overwrites the oldest file. Missing files are fine.
            let _ = std::fs::rename(
                self.dir.join(log_file_name(number)),
                self.dir.join(log_file_name(number + 1)),
            );
        }
        if let Ok(file) = append(&self.dir.join(log_file_name(0))) {
            self.file = file;
            self.written = 0;
        }
    }
}

/// Opens the other end of a terminal. A rootless node may lack the permission.
#[expect(unsafe_code, reason = "a path in the container cannot be trusted, so this takes an ioctl")]
fn open_slave(master: &File) -> Option<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    // SAFETY: this `ioctl` takes no pointers, and returns a new descriptor.
    unsafe {
        let slave = nix::libc::ioctl(master.as_raw_fd(), nix::libc::TIOCGPTPEER, flags.bits());
        (slave >= 0).then(|| OwnedFd::from_raw_fd(slave))
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).read(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_limit_drops_only_whole_lines() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = Output::open(dir.path(), None).unwrap();
        output.pipes("app").unwrap();
        let mut pipe = output.pipes.remove(0);
        for (budget, text) in [(0, "first\nsec"), (1000, "ond\nthird\n")] {
            output.budget = budget;
            output.add(&mut pipe, text.as_bytes(), 0);
        }
        let log = String::from_utf8(output.pending).unwrap();
        assert_eq!(log.split_once(' ').unwrap().1, "o3@app third\n");
    }

    #[test]
    fn the_oldest_lines_are_removed_when_all_files_are_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = Output::open(dir.path(), None).unwrap();
        let line = vec![b'x'; LINE_BYTES_MAX];
        for _ in 0..(u64::from(LOG_FILES_MAX) + 2) * FILE_BYTES_MAX / LINE_BYTES_MAX as u64 {
            output.write(LogStream::Stdout, "", &line);
        }
        output.flush();

        let files = std::fs::read_dir(dir.path()).unwrap();
        let sizes: Vec<u64> = files.map(|entry| entry.unwrap().metadata().unwrap().len()).collect();
        assert_eq!(sizes.len(), LOG_FILES_MAX as usize, "{sizes:?}");
        assert!(sizes.iter().all(|size| (1..=FILE_BYTES_MAX).contains(size)), "{sizes:?}");
        assert_eq!(Output::open(dir.path(), None).unwrap().number, output.number);
    }
}
