//! `conduct node token`

use conduct_api::{JoinDuty, JoinTokenRequest};
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// Manage join tokens: which machines may become nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node token create --duty agent --nodes 10")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a token for conductd join
    Create {
        /// agent, or core. Tokens for core nodes are made only as root on a core node
        #[arg(long)]
        duty: JoinDuty,
        /// A host name or address for the certificate of an agent, besides its own address; repeatable
        #[arg(long = "name", value_name = "NAME")]
        names: Vec<String>,
        /// How many minutes it is valid, 60 at most
        #[arg(long, value_name = "MINUTES", default_value_t = JoinTokenRequest::MINUTES_MAX)]
        minutes: u8,
        /// How many nodes can join with it
        #[arg(long, value_name = "NUMBER", default_value_t = 1)]
        nodes: u8,
    },
    /// List the tokens that can still be used
    List,
    /// Revoke a token. Nodes that have joined with it stay
    Remove {
        /// Id of the token
        id: String,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        &Action::Create { duty, ref names, minutes, nodes } => {
            let wanted = JoinTokenRequest { duty, nodes, minutes, names: names.clone() };
            let made = session.checked(client.create_join_token(&wanted)).await?;
            session.show(&format!("{}\n", plain(&made.token)), &json!(made))?;
            session.hint("On a new machine, paste it into: sudo conductd join --token-file -");
        }
        Action::List => {
            let tokens = session.answer(client.join_tokens()).await?;
            let mut table = Table::new(&["ID", "DUTY", "NODES LEFT", "EXPIRES", "CREATED BY"]);
            for token in &tokens {
                let expires = times::clock(&token.expires_at.to_string(), false);
                let left = token.nodes_left.to_string();
                table.row([&token.id, token.duty.as_str(), &left, &expires, &token.created_by]);
            }
            session.show(&table.text(), &json!(tokens))?;
        }
        Action::Remove { id } => {
            session.answer(client.revoke_join_token(id)).await?;
            session.done(id, format_args!("Revoked the join token {id}."))?;
        }
    }
    Ok(Exit::Done)
}
