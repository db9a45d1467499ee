//! `conduct network`

use conduct_api::{Done, SharedNetwork, paths};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain};

/// Create, list and remove networks that several projects share
///
/// A Compose file joins such a network with `external: true`. The networks of one project need no command.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct network create proxy --allow shop blog")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a shared network, or replace its settings and its list of projects
    Create {
        /// Name of the network
        name: String,
        /// Projects that may join the network
        #[arg(long, value_name = "PROJECT", required = true, num_args = 1.., value_delimiter = ',')]
        allow: Vec<String>,
        /// The network does not lead to the outside
        #[arg(long)]
        internal: bool,
    },
    /// List the shared networks with their projects and running services
    #[command(needs = AccessRole::View)]
    List,
    /// Remove a shared network that no running service uses
    Remove {
        /// Name of the network
        name: String,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Create { name, allow, internal } => {
            let network = SharedNetwork {
                projects: allow.clone(),
                is_internal: *internal,
                ..SharedNetwork::default()
            };
            let _: Done = session.checked(client.put(paths::NETWORK, name, &network)).await?;
            session.done(name, format_args!("The network {name} allows {}.", allow.join(", ")))?;
        }
        Action::List => {
            let all: Vec<SharedNetwork> = session.answer(client.list(paths::NETWORKS)).await?;
            let mut table = Table::new(&["NETWORK", "INTERNAL", "PROJECTS", "SERVICES"]);
            for it in &all {
                let internal = if it.is_internal { "yes" } else { "no" };
                let (projects, services) = (it.projects.join(", "), it.services.join(", "));
                table.row([it.id.as_str(), internal, &projects, &services].map(plain));
            }
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { name } => {
            session.answer(client.delete(paths::NETWORK, name)).await?;
            session.done(name, format_args!("Removed the network {name}."))?;
        }
    }
    Ok(Exit::Done)
}
