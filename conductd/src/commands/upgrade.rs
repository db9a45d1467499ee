use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use conduct_api::{AllowedVersions, Upgrade, UpgradeState};
use conduct_daemon::{ALIVE, ProgramFolder, answers, as_owner, daemon_pid, stdout};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::settings::SettingsArgs;

/// For the checks and the stops of an upgrade, without its starts.
const TIME_MAX: Duration = Duration::from_secs(300);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Let the running daemon use the program and the settings on the disk; instances and callers notice
/// nothing
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also if the program has a version below the running one
    #[arg(long)]
    allow_downgrade: bool,
    /// Also if the program is more than one minor version away
    #[arg(long)]
    allow_skip: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let settings = settings.read()?;
    let state_dir = &settings.state_dir;
    let folder = state_dir.display();
    let pid = daemon_pid(state_dir)?
        .with_context(|| format!("no daemon runs on {folder}; start it with: conductd run"))?;
    let before = ProgramFolder::of(state_dir).history()?.last;
    anyhow::ensure!(
        before.as_ref().is_none_or(|it| it.state != UpgradeState::Running),
        "another upgrade is running; try again in a moment"
    );
    let allowed = AllowedVersions { downgrade: args.allow_downgrade, skip: args.allow_skip };
    as_owner(state_dir, || ProgramFolder::of(state_dir).put_allowed(allowed))?;
    kill(Pid::from_raw(pid as i32), Signal::SIGUSR2)
        .with_context(|| format!("could not signal daemon {pid}"))?;
    let time_max = TIME_MAX + 3 * settings.upgrade_start_timeout;
    let upgrade = wait(state_dir, pid, before.map_or(0, |it| it.number), time_max)?;
    if upgrade.state == UpgradeState::Failed {
        anyhow::bail!(
            "{}\n  daemon {pid} goes on with the program and the settings that it had",
            upgrade.reason
        );
    }
    let mut out = stdout();
    writeln!(out, "daemon {pid} now runs conductd {}", upgrade.to.version)?;
    for setting in upgrade.settings {
        writeln!(out, "changed {setting}")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until an upgrade after the one with `number` has ended, and the daemon answers again.
fn wait(state_dir: &Path, pid: u32, number: u64, time_max: Duration) -> anyhow::Result<Upgrade> {
    let deadline = Instant::now() + time_max;
    while Instant::now() < deadline {
        std::thread::sleep(CHECK_INTERVAL);
        kill(Pid::from_raw(pid as i32), None)
            .with_context(|| format!("daemon {pid} has ended; see its log"))?;
        let last = ProgramFolder::of(state_dir).history()?.last;
        let ended = last.filter(|it| it.number > number && it.state != UpgradeState::Running);
        if let Some(upgrade) = ended.filter(|_| answers(state_dir, ALIVE)) {
            return Ok(upgrade);
        }
    }
    anyhow::bail!("daemon {pid} has not upgraded within {} s; see its log", time_max.as_secs())
}
