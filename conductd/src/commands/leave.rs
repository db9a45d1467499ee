use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use conduct_daemon::{AdminRequest, Outcome, Settings, ask_daemon, stdout, wait_for_end};

use super::drain::{print_left, timed_out};
use crate::service;
use crate::settings::SettingsArgs;

/// Leave the cluster for good: move all instances away, then end the daemon
///
/// The state folder cannot be used again. To come back, the machine joins as a new node.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How many seconds to wait. The node leaves even if the command does not wait for it
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait_timeout: u32,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let Settings { state_dir, duty, .. } = settings.read()?;
    let time_max = Duration::from_secs(args.wait_timeout.into());
    match ask_daemon(&state_dir, AdminRequest::Leave, time_max, print_left)? {
        Outcome::TimedOut(left) => timed_out(left),
        Outcome::Done => {
            wait_for_end(&state_dir)?;
            if settings.means_this_machine() {
                service::disable()?;
            }
            let folder = state_dir.display();
            writeln!(stdout(), "This node has left its cluster; {folder} is of no further use.")?;
            if duty.is_core() {
                let advice = "It has the keys of the cluster. Erase it, or replace them";
                writeln!(std::io::stderr(), "{advice}: conduct cluster rotate-keys")?;
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}
