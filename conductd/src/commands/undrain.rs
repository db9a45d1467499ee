use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use super::drain::{print_left, timed_out};
use crate::admin::{self, AdminRequest, Outcome};
use crate::process::stdout;
use crate::settings::SettingsArgs;

const TIME_MAX: Duration = Duration::from_secs(30);

/// Give this node instances again after conductd drain
#[derive(clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let state_dir = settings.read()?.state_dir;
    match admin::request(&state_dir, AdminRequest::Undrain, TIME_MAX, print_left)? {
        Outcome::Done => writeln!(stdout(), "This node gets instances again.")?,
        Outcome::TimedOut(left) => return timed_out(left),
    }
    Ok(ExitCode::SUCCESS)
}
