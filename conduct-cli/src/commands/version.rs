//! `conduct version`

use serde_json::json;

use super::cluster::upgrade::{build, name};
use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain};

/// Of the control API.
const API_VERSIONS: [&str; 2] = ["1", "2"];

/// Print the version of this program, and the versions of the control API that it supports
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct version --all")]
pub(crate) struct Args {
    /// List the versions of all nodes instead; needs the role view
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    if args.all {
        return list(session).await;
    }
    let version = env!("CARGO_PKG_VERSION");
    let versions = API_VERSIONS.join(", ");
    let text = format!("{version}\nSupported API version(s): {versions}\n");
    session.show(&text, &json!({"version": version, "apiVersions": API_VERSIONS}))?;
    Ok(Exit::Done)
}

async fn list(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut nodes = session.answer(client.versions()).await?;
    nodes.sort_by_key(|it| by_address(&it.host));
    let mut table = Table::new(&["NODE", "KIND", "VERSION", "BUILD", "PREVIOUS", "STATE"]);
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    for node in &nodes {
        table.row([
            plain(&node.host),
            (if node.is_core { "core" } else { "agent" }).to_owned(),
            or_dash(plain(&node.running.version)),
            or_dash(build(&node.running)),
            or_dash(node.previous.as_ref().map(name).unwrap_or_default()),
            plain(node.problem.as_deref().unwrap_or("healthy")),
        ]);
    }
    session.show(&table.text(), &json!(nodes))?;
    Ok(Exit::Done)
}
