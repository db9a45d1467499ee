//! `conduct version`

use serde_json::json;

use crate::Exit;
use crate::errors::Error;
use crate::session::Session;

/// Of the control API.
const API_VERSIONS: [&str; 2] = ["1", "2"];

/// Print the version of this program, and the versions of the control API that it supports
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct version")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let version = env!("CARGO_PKG_VERSION");
    let versions = API_VERSIONS.join(", ");
    let text = format!("{version}\nSupported API version(s): {versions}\n");
    session.show(&text, &json!({"version": version, "apiVersions": API_VERSIONS}))?;
    Ok(Exit::Done)
}
