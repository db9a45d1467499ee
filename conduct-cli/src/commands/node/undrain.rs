//! `conduct node undrain`

use serde_json::json;

use super::drain::{find_node, node_id};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// End a drain: the node gets instances again
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node undrain 10.0.0.3")]
pub(crate) struct Args {
    /// Address, key or uid of the node
    #[arg(allow_negative_numbers = true)]
    node: String,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let node = find_node(session, &args.node).await?;
    let client = session.client()?;
    session.answer(client.undrain(node_id(&node))).await?;
    let text = format!("{} gets instances again.\n", plain(node.host()));
    let document = json!({"id": node.key, "host": node.host()});
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}
