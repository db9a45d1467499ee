//! The `tool` helper process, which runs a host binary such as restic on behalf of the daemon.
//!
//! The tool runs with the daemon's privileges, because it must access files owned by any user. An
//! instance could abuse this by replacing a directory with a symlink to sensitive host files. The
//! tool therefore runs in a minimal root file system that does not contain such files.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use serde::{Deserialize, Serialize};

use crate::isolation::{Access, confine, create_user_namespace, with_context};
use crate::process::switch_user;

const SPEC_VARIABLE: &str = "CONDUCT_TOOL";

/// Host paths that a sandboxed binary such as restic needs for dynamic linking, name resolution and
/// TLS verification.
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

/// Nice value for external binaries that run in the background. They get about 10% of a CPU when
/// competing with a busy process at default priority.
const BACKGROUND_NICE: i32 = 10;
/// I/O priority for external tools that run in the background: the lowest level of the best-effort
/// class. The idle class is not used, because a busy disk could then starve them indefinitely.
const BACKGROUND_IO_PRIORITY: i32 = 2 << 13 | 7;

/// An external binary and the paths it may access. All paths are absolute and are the same inside
/// the sandbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Tool {
    pub program: PathBuf,
    /// Whether to run the external binary in a sandbox. If false, it can access the entire host
    /// file system.
    pub is_confined: bool,
    pub readable: Vec<PathBuf>,
    pub writable: Vec<PathBuf>,
    pub working_dir: PathBuf,
    /// The first host ID and the number of IDs of a user namespace, in which the binary runs as root.
    pub user_ids: Option<(u32, u32)>,
}

impl Tool {
    /// Builds the command that runs this tool with a cleared environment in its own process group.
    /// The process is killed when the daemon exits. `daemon` is the path of the daemon binary.
    pub fn command(&self, daemon: &Path) -> io::Result<tokio::process::Command> {
        let mut command = tokio::process::Command::new(daemon);
        command.arg("tool").env_clear().env(SPEC_VARIABLE, serde_json::to_string(self)?);
        command.process_group(0).kill_on_drop(true);
        Ok(command)
    }

    /// Lowers the CPU and I/O priority of all threads of a running tool.
    #[expect(unsafe_code, reason = "nix has neither setpriority nor ioprio_set")]
    pub fn lower_priority(pid: u32) {
        const IOPRIO_WHO_PGRP: i32 = 2;
        // SAFETY: the calls take only integer arguments. They fail only if the tool has exited.
        unsafe {
            libc::setpriority(libc::PRIO_PGRP, pid, BACKGROUND_NICE);
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PGRP, pid, BACKGROUND_IO_PRIORITY);
        }
    }

    fn exec(self, args: &[OsString]) -> io::Result<!> {
        let create = |(first, count)| {
            umask(Mode::from_bits_truncate(0o022));
            create_user_namespace(&format!("0 {first} {count}"), CloneFlags::empty(), "user")
        };
        let users = with_context("create a user namespace", self.user_ids.map(create).transpose())?;
        if self.is_confined {
            let system = SYSTEM_PATHS.iter().map(PathBuf::from).filter(|path| path.exists());
            let readable = system.chain([self.program.clone()]).chain(self.readable);
            let paths = readable.map(|path| (path, Access::Read));
            let paths = paths.chain(self.writable.into_iter().map(|path| (path, Access::Write)));
            confine(&paths.collect::<Vec<_>>())?;
        }
        std::env::set_current_dir(self.working_dir)?;
        if let Some(namespace) = users {
            setns(namespace, CloneFlags::CLONE_NEWUSER)?;
            switch_user(0)?;
        }
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        Err(Command::new(self.program).args(args).exec())
    }
}

#[expect(clippy::print_stderr, reason = "the daemon captures stderr")]
pub fn tool_main(args: &[OsString]) -> ExitCode {
    let spec = std::env::var(SPEC_VARIABLE).map_err(io::Error::other);
    let Err(error) = spec.and_then(|spec| serde_json::from_str::<Tool>(&spec)?.exec(args));
    eprintln!("could not start: {error}");
    ExitCode::FAILURE
}
