//! `conduct completions`

use clap_complete::Shell;

use super::command_line;
use crate::Exit;
use crate::errors::Error;
use crate::session::Session;

/// Print a script that completes commands and options in a shell
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct completions bash > ~/.local/share/bash-completion/completions/conduct"
)]
pub(crate) struct Args {
    shell: Shell,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command_line(), "conduct", &mut script);
    session.output.print(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Done)
}
