//! `conduct node`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// Remove nodes from the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node remove 10.0.0.3")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Remove a node for good: all nodes refuse its key from now on
    Remove {
        /// Address or key of the node
        node: String,
        /// Remove it although it is not down, or has volumes. Its instances are replaced like those of a lost node
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let Action::Remove { node, yes } = &args.action;
    let (client, name) = (session.client()?, plain(node));
    let done = session.answer(client.remove_node(node, *yes)).await.map_err(|error| {
        let needs_yes = matches!(&error, Error::Client(error) if matches!(error.code(), Some("not-down" | "has-volume")));
        let failure = session.explain(error);
        let drain = session.command(&format!("drain {name} --move-volumes"));
        let remove = session.command(&format!("node remove {name} --yes"));
        match needs_yes {
            true => failure
                .hint(format_args!("Move its instances first: {drain}"))
                .hint(format_args!("Remove it anyway: {remove}")),
            false => failure,
        }
    })?;
    let text = format!("Removed {name}. All nodes refuse its key from now on.\n");
    let document = json!({"id": node, "requestId": done.request_id});
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    // The node is removed, so a lost answer must not fail the command.
    if client.keys().await.map_or(true, |keys| keys.is_exposed) {
        let rotate = session.command("cluster rotate-keys");
        session
            .hint(format_args!("A core node has the keys of the cluster. Replace them: {rotate}"));
    }
    Ok(Exit::Done)
}
