//! Finds other programs, and waits for them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{Mode, fchmod};

/// A file that becomes readable when the process has ended.
#[expect(unsafe_code, reason = "nix has no pidfd_open")]
pub fn end_of(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes only numbers.
    let descriptor = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    // SAFETY: the kernel has just created this descriptor, so nothing else owns or closes it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor as i32) })
}

/// Kills the process after `limit`, and then returns `None`.
pub fn wait(child: &mut std::process::Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    let ended = end_of(child.id()).and_then(|end| wait_readable(&end, limit));
    if ended.as_ref().is_ok_and(|it| *it) {
        return child.wait().map(Some);
    }
    child.kill()?;
    child.wait()?;
    ended.map(|_| None)
}

/// Runs a command, and returns its standard output and error combined. At a limit, the process is killed
/// and the error is `TimedOut` or `FileTooLarge`.
pub fn capture_output(
    mut command: Command,
    timeout: Duration,
    bytes_max: usize,
) -> io::Result<(ExitStatus, Vec<u8>)> {
    let (mut reader, writer) = io::pipe()?;
    let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
    // The command holds the write end of the pipe open.
    drop(command);

    let started_at = Instant::now();
    let time_left = || timeout.saturating_sub(started_at.elapsed());
    let mut read_to_end = || {
        let mut output = Vec::new();
        let mut buffer = [0; 8192];
        while wait_readable(&reader, time_left())? {
            match reader.read(&mut buffer)? {
                0 => return Ok(output),
                count if output.len() + count <= bytes_max => output.extend(&buffer[..count]),
                _ => return Err(io::ErrorKind::FileTooLarge.into()),
            }
        }
        Err(io::Error::from(io::ErrorKind::TimedOut))
    };
    let output = read_to_end();
    let status = wait(&mut child, if output.is_ok() { time_left() } else { Duration::ZERO })?;
    let output = output?;
    Ok((status.ok_or(io::ErrorKind::TimedOut)?, output))
}

/// Lets any user of an instance reopen an inherited pipe, as `/dev/stdout` does. Others have no path to it.
pub fn allow_reopening(pipe: impl AsFd) -> io::Result<()> {
    Ok(fchmod(pipe, Mode::from_bits_truncate(0o666))?)
}

/// Returns false after `limit`.
fn wait_readable(file: &impl AsFd, limit: Duration) -> io::Result<bool> {
    let started_at = Instant::now();
    while let Some(left) = limit.checked_sub(started_at.elapsed()) {
        let left = PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(file.as_fd(), PollFlags::POLLIN)], left) {
            Ok(0) | Err(Errno::EINTR) => {}
            Ok(_) => return Ok(true),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(false)
}

/// Searches a program in `PATH` if it has no folder.
pub fn find_program(program: &Path) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| path.is_file();
    if program.components().count() > 1 {
        return Some(program.to_owned()).filter(is_program);
    }
    let folders = std::env::var_os("PATH").unwrap_or_else(|| PATH_DEFAULT.into());
    std::env::split_paths(OsStr::new(&folders)).map(|folder| folder.join(program)).find(is_program)
}

/// `PATH` if neither the environment nor the image sets it.
pub const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A file without a name that is never on a disk, for variables that can be secrets.
pub fn memory_file(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("conduct", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(content)?;
    file.rewind()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_hangs_or_floods_its_output_is_killed() {
        for (script, timeout_millis, expected) in [
            ("exec sleep 1000", 50, io::ErrorKind::TimedOut),
            ("exec sleep 1000 >&- 2>&-", 50, io::ErrorKind::TimedOut),
            ("exec yes", 100_000, io::ErrorKind::FileTooLarge),
        ] {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            let output = capture_output(command, Duration::from_millis(timeout_millis), 1 << 16);
            assert_eq!(output.unwrap_err().kind(), expected, "{script}");
        }
    }
}
