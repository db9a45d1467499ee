use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use conduct_daemon::{AdminRequest, Outcome, ask_daemon, stdout};

use super::drain::{print_left, timed_out};
use crate::settings::SettingsArgs;

const TIME_MAX: Duration = Duration::from_secs(30);

/// Give this node instances again after conductd drain
#[derive(clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let state_dir = settings.read()?.state_dir;
    match ask_daemon(&state_dir, AdminRequest::Undrain, TIME_MAX, print_left)? {
        Outcome::Done => writeln!(stdout(), "This node gets instances again.")?,
        Outcome::TimedOut(left) => return timed_out(left),
    }
    Ok(ExitCode::SUCCESS)
}
