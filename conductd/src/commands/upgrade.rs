use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::process::stdout;
use crate::settings::SettingsArgs;
use crate::state_dir::daemon_pid;

const TIME_MAX: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Replace the running daemon by the program on the disk; instances and callers notice nothing
#[derive(clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let state_dir = settings.read()?.state_dir;
    let folder = state_dir.display();
    let pid = daemon_pid(&state_dir)?
        .with_context(|| format!("no daemon runs on {folder}; start it with: conductd run"))?;
    let before = program_addresses(pid)?;
    kill(Pid::from_raw(pid as i32), Signal::SIGUSR2)
        .with_context(|| format!("could not signal daemon {pid}"))?;
    let deadline = Instant::now() + TIME_MAX;
    while Instant::now() < deadline {
        std::thread::sleep(CHECK_INTERVAL);
        // The new program is ready for the next command once it has locked the folder.
        if program_addresses(pid)? != before && daemon_pid(&state_dir)? == Some(pid) {
            let version = env!("CARGO_PKG_VERSION");
            writeln!(stdout(), "daemon {pid} now runs conductd {version}")?;
            return Ok(ExitCode::SUCCESS);
        }
    }
    anyhow::bail!(
        "daemon {pid} still runs the old program after {} s; see its log",
        TIME_MAX.as_secs()
    )
}

/// Where the kernel has put the program of a process. An exec changes that, and not the process number.
fn program_addresses(pid: u32) -> anyhow::Result<String> {
    let path = format!("/proc/{pid}/stat");
    let stat = std::fs::read_to_string(&path)
        .with_context(|| format!("daemon {pid} has ended (could not read {path}); see its log"))?;
    let after_name = stat.rsplit_once(')').map_or("", |(_, after)| after);
    // startcode, endcode and startstack.
    let addresses: Vec<&str> = after_name.split_whitespace().skip(23).take(3).collect();
    Ok(addresses.join(" "))
}
