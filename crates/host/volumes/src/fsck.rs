//! Checks a volume's file system before it is mounted, as a boot does. The kernel alone would replay
//! an interrupted resize incompletely, and never clears the error mark that then prevents growth.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conduct_helper::isolation::{run_unprivileged, with_context};
use conduct_helper::subprocess::capture_output;
use nix::libc;
use nix::sys::stat::{Mode, SFlag, mknod};

use crate::command::find_system_binary;

/// A file system with an error mark is checked completely, which can take this long.
const TIMEOUT: Duration = Duration::from_hours(2);
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const QUOTED_WORDS_MAX: usize = 60;

/// The bit in the exit status of `e2fsck` for errors that it has not corrected. Lower bits report
/// repairs, and higher ones a failure to check.
const UNCORRECTED: i32 = 4;

/// The name under which `e2fsck` finds the device.
const DEVICE: &str = "/proc/self/fd/0";

/// Replays the journal and makes all repairs that are safe without an operator.
pub(crate) fn check_file_system(device: &Path) -> io::Result<()> {
    // Another mount namespace can keep the file system mounted. Mounting it again is then safe.
    match File::options().read(true).custom_flags(libc::O_EXCL).open(device) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => return Ok(()),
        opened => drop(opened?),
    }

    // A replica's blocks come from its peer, which could exploit a bug in `e2fsck`.
    let input = open_for_any_user(device)?;
    let mut command = Command::new(find_system_binary("e2fsck").ok_or(ErrorKind::NotFound)?);
    run_unprivileged(command.args(["-p", DEVICE]).stdin(input.try_clone()?));
    let result = capture_output(command, TIMEOUT, OUTPUT_BYTES_MAX);
    // A surviving child process must not open the volume that gets this device number next.
    input.set_permissions(Permissions::from_mode(0o000))?;
    let (status, output) = with_context("run e2fsck", result)?;

    let output = String::from_utf8_lossy(&output).replace(&format!("{DEVICE}:"), "");
    let words = Vec::from_iter(output.split_whitespace());
    let output = words[words.len().saturating_sub(QUOTED_WORDS_MAX)..].join(" ");
    match status.code() {
        Some(0) => Ok(()),
        Some(..UNCORRECTED) => {
            tracing::info!(device = %device.display(), output, "repaired a volume's file system");
            Ok(())
        }
        Some(code) if code & UNCORRECTED != 0 => Err(io::Error::other(format!(
            "its file system is damaged; restore a snapshot, or repair it with e2fsck: {output}"
        ))),
        _ => Err(io::Error::other(format!("could not check its file system: {output}"))),
    }
}

/// Opens a device through a file without a name, so that whoever inherits it can open it again.
fn open_for_any_user(device: &Path) -> io::Result<File> {
    let private = Permissions::from_mode(0o700);
    let dir =
        tempfile::Builder::new().prefix(".conduct").permissions(private).tempdir_in("/dev")?;
    let file = dir.path().join("device");
    mknod(&file, SFlag::S_IFBLK, Mode::empty(), device.metadata()?.rdev())?;
    fs::set_permissions(&file, Permissions::from_mode(0o666))?;
    File::open(file)
}
