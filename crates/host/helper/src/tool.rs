//! The helper process `tool`: runs a program of the node, such as restic, for the daemon.
//!
//! The program keeps the daemon's user, because it reads and writes files of all users. An instance can
//! swap a folder for a link while the program reads it, so the program gets a root file system in
//! which no link leads to anything of value.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use nix::libc;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::isolation::{Access, confine};

const SPEC_VARIABLE: &str = "CONDUCT_TOOL";

/// What a program needs to start, and to reach a server by its name.
const SYSTEM_PATHS: &[&str] = &[
    "/lib",
    "/lib64",
    "/usr/lib",
    "/usr/lib64",
    "/nix/store",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/etc/nsswitch.conf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// Against a busy process with the usual priority, the program gets a tenth of a processor.
const BACKGROUND_NICE: i32 = 10;
/// The lowest level of the class "best effort". The class "idle" could wait for ever.
const BACKGROUND_IO_PRIORITY: i32 = 2 << 13 | 7;

/// All paths are absolute, and the program sees them under the same names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Tool {
    pub program: PathBuf,
    /// Without this, the program sees the whole node.
    pub is_confined: bool,
    pub readable: Vec<PathBuf>,
    pub writable: Vec<PathBuf>,
    pub working_folder: PathBuf,
}

impl Tool {
    /// A command without variables that leads its own process group, and is killed when the daemon
    /// ends. `daemon` is the daemon's binary.
    pub fn command(&self, daemon: &Path) -> io::Result<tokio::process::Command> {
        let mut command = tokio::process::Command::new(daemon);
        command.arg("tool").env_clear().env(SPEC_VARIABLE, serde_json::to_string(self)?);
        command.process_group(0).kill_on_drop(true);
        Ok(command)
    }

    /// Lets all threads of a running tool give way to others, at the processors and at the disks.
    #[expect(unsafe_code, reason = "nix has neither setpriority nor ioprio_set")]
    pub fn lower_priority(pid: u32) {
        const IOPRIO_WHO_PGRP: i32 = 2;
        // SAFETY: the calls take only numbers. They fail only if the tool has ended.
        unsafe {
            libc::setpriority(libc::PRIO_PGRP, pid, BACKGROUND_NICE);
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PGRP, pid, BACKGROUND_IO_PRIORITY);
        }
    }

    fn exec(self, args: &[OsString]) -> io::Result<std::convert::Infallible> {
        if self.is_confined {
            let system = SYSTEM_PATHS.iter().map(PathBuf::from).filter(|path| path.exists());
            let readable = system.chain([self.program.clone()]).chain(self.readable);
            let paths = readable.map(|path| (path, Access::Read));
            let paths = paths.chain(self.writable.into_iter().map(|path| (path, Access::Write)));
            confine(&paths.collect::<Vec<_>>())?;
        }
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        Err(Command::new(self.program).args(args).current_dir(self.working_folder).exec())
    }
}

#[expect(clippy::print_stderr, reason = "the daemon reads it")]
pub fn tool_main(args: &[OsString]) -> ExitCode {
    let spec = std::env::var(SPEC_VARIABLE).map_err(io::Error::other);
    let Err(why) = spec.and_then(|spec| serde_json::from_str::<Tool>(&spec)?.exec(args));
    eprintln!("could not start: {why}");
    ExitCode::FAILURE
}
