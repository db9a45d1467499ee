//! The lifecycle and the limits of a helper process.
//!
//! A helper [reports](report) the result of its startup on standard output. The router and the ingress
//! outlive the daemon: each [locks its directory](lock_directory), listens on a socket there, and exits
//! when [`stop`] removes that socket.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use conduct_io::tasks::spawn_once;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, chdir, setgroups, setresgid, setresuid, setsid};
use serde::Serialize;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::channel::{Channel, encode};
use crate::socket::SocketKind;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size of the startup result that a helper process sends to the daemon. The limit is high
/// because an error can quote an entire command line.
const REPORT_BYTES_MAX: usize = 16 << 20;
/// OOM score adjustment for helpers that all instances depend on, so that the kernel kills
/// instances first.
const CRITICAL_OOM_SCORE: i32 = -900;

pub enum Startup {
    Ready,
    Failed(String),
    /// The helper process crashed or timed out before reporting its startup result. Its log may say
    /// why.
    NoResponse,
}

/// Spawns a helper process. The returned channel receives the messages that the helper sends with
/// [`report`].
pub fn spawn(mut command: Command) -> io::Result<(Child, Channel)> {
    let (reports, output) = Channel::pair(SocketKind::Stream)?;
    // If systemd's `NOTIFY_SOCKET` is set, runc waits for each container to report readiness.
    let child = command.env_remove("NOTIFY_SOCKET").stdout(output).spawn()?;
    Ok((child, reports.with_limit(REPORT_BYTES_MAX)))
}

/// Spawns a helper and waits for it to report its startup result. A background task called `name`
/// reaps the process.
pub async fn start(name: &'static str, command: Command) -> io::Result<Startup> {
    let (mut child, reports) = spawn(command)?;
    let report = timeout(START_TIMEOUT, reports.receive::<Result<(), String>>()).await;
    if report.is_err() {
        child.start_kill()?;
    }
    spawn_once(name, async move { _ = child.wait().await });

    let Ok(Ok((result, _))) = report else { return Ok(Startup::NoResponse) };
    Ok(result.map_or_else(Startup::Failed, |()| Startup::Ready))
}

/// Stops the helper that listens on `socket`, if any. Blocks until it has exited.
pub fn stop(socket: &Path) -> io::Result<()> {
    match fs::remove_file(socket) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }

    let directory = File::open(socket.with_file_name("."))?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while directory.try_lock().is_err() {
        if Instant::now() > deadline {
            let socket = socket.display();
            return Err(io::Error::other(format!(
                "the helper listening on {socket} did not exit within {STOP_TIMEOUT:?}"
            )));
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

/// Sends a message to the daemon that spawned this process. It is dropped if that daemon has exited.
pub fn report(message: &impl Serialize) {
    let mut output = io::stdout();
    let _ = encode(message).and_then(|line| output.write_all(&line)).and_then(|()| output.flush());
}

/// Locks the directory that contains `socket` for the lifetime of this process. Blocks until any
/// previous helper has exited.
pub fn lock_directory(socket: &Path) -> io::Result<()> {
    let directory = File::open(socket.with_file_name("."))?;
    directory.lock()?;
    // The lock must last until the kernel has closed all ports of this process.
    std::mem::forget(directory);
    Ok(())
}

/// Detaches from the daemon by starting a new session and changing the working directory to `/`.
pub fn detach() -> io::Result<()> {
    setsid()?;
    Ok(chdir("/")?)
}

/// Sets this process's name and raises its open file limit. When running as root, also protects the
/// process from the OOM killer.
pub fn mark_critical(name: &CStr) -> io::Result<()> {
    nix::sys::prctl::set_name(name)?;
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let _ = set_oom_score(CRITICAL_OOM_SCORE);
    Ok(())
}

/// Sets this process's `oom_score_adj`. Lowering it requires root.
pub fn set_oom_score(score: i32) -> io::Result<()> {
    fs::write("/proc/self/oom_score_adj", score.to_string())
}

/// Permanently limits the heap and private mappings of this process.
pub fn set_memory_limit(bytes_max: u64) -> io::Result<()> {
    let limit = getrlimit(Resource::RLIMIT_DATA)?.1.min(bytes_max);
    Ok(setrlimit(Resource::RLIMIT_DATA, limit, limit)?)
}

/// Switches to the user and group `id` if this process runs as root, and prevents other processes
/// of the same user from reading its memory.
pub fn drop_root(id: u32) -> nix::Result<()> {
    if Uid::effective().is_root() {
        switch_user(id)?;
    }
    nix::sys::prctl::set_dumpable(false)
}

/// Permanently switches from root to the user and group `id`.
pub fn switch_user(id: u32) -> nix::Result<()> {
    let user = Uid::from_raw(id);
    let group = Gid::from_raw(id);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)
}
