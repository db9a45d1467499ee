use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use super::drain::{print_left, timed_out};
use crate::admin::{self, AdminRequest, Outcome};
use crate::identity::Keys;
use crate::process::stdout;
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
    /// Leave although this node has the cluster's authority. Copy its key before
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let state_dir = settings.read()?.state_dir;
    let keys = Keys::of(&state_dir);
    if !args.yes && matches!(keys.authority(), Ok(Some(_))) {
        anyhow::bail!(
            "{} has the authority of the cluster: without it no new node can join\n  \
             copy authority.pem and authority.key to a node that stays, then: conductd leave --yes",
            keys.folder().display()
        );
    }
    let time_max = Duration::from_secs(args.wait_timeout.into());
    match admin::request(&state_dir, AdminRequest::Leave, time_max, print_left)? {
        Outcome::TimedOut(left) => timed_out(left),
        Outcome::Done => {
            admin::wait_for_end(&state_dir)?;
            if settings.means_this_machine() {
                service::disable()?;
            }
            let folder = state_dir.display();
            writeln!(stdout(), "This node has left its cluster; {folder} is of no further use.")?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
