//! `conduct load-license`: scripts for ConductR call it on their way.

use crate::Exit;
use crate::errors::Error;
use crate::session::Session;

/// Do nothing: there are no licences
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    ignored: Vec<String>,
}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    session.output.note("Nothing to do: there are no licences.");
    Ok(Exit::Done)
}
