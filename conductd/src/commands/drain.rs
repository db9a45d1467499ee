use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use conduct_daemon::{AdminRequest, Outcome, ask_daemon, stdout, wait_for_end};

use crate::settings::SettingsArgs;

/// Accepted, and not reached in time.
const EXIT_TIMED_OUT: u8 = 4;

/// Move the instances of this node to other nodes, and wait until none is left
///
/// Each instance is replaced before it ends, one after the other. The node stays a member, and gets
/// instances again after: conductd undrain
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How many seconds to wait. Instances that are left then are still being moved
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait_timeout: u32,
    /// Stop the daemon when no instance is left. The other nodes expect it back
    #[arg(long)]
    stop: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let state_dir = settings.read()?.state_dir;
    let request = match args.stop {
        true => AdminRequest::Shutdown,
        false => AdminRequest::Drain,
    };
    let time_max = Duration::from_secs(args.wait_timeout.into());
    if let Outcome::TimedOut(left) = ask_daemon(&state_dir, request, time_max, print_left)? {
        return timed_out(left);
    }
    if args.stop {
        wait_for_end(&state_dir)?;
        writeln!(stdout(), "The daemon has stopped; its node is expected back.")?;
    } else {
        writeln!(stdout(), "This node has no instances and gets none.")?;
        writeln!(std::io::stderr(), "Give it instances again with: conductd undrain")?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn print_left(count: usize) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stderr(), "  {} left", instances(count))?)
}

pub(super) fn timed_out(left: usize) -> anyhow::Result<ExitCode> {
    writeln!(
        std::io::stderr(),
        "error: time is up with {} left\n  \
         they stay while no other node has room or their volumes are here; see: conduct why BUNDLE",
        instances(left)
    )?;
    Ok(ExitCode::from(EXIT_TIMED_OUT))
}

fn instances(count: usize) -> String {
    match count {
        1 => "1 instance".to_owned(),
        count => format!("{count} instances"),
    }
}
