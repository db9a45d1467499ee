//! `conduct address`

use std::net::IpAddr;
use std::time::Duration;

use conduct_api::{Done, FloatingAddress, paths};
use conduct_model::AccessRole;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::{Exit, Failure, Table, plain};

/// Nodes that have just started give no lease for some seconds.
const HOLDER_WAIT_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Keep an IP address at a node that works
///
/// One core node with an ingress holds a floating address and announces it. When that node is drained or
/// lost, another one takes it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct address add 10.0.0.100")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add a floating address, or replace its interface and its hook
    Add {
        /// A free address in the network of the nodes, or the floating address of your provider
        address: IpAddr,
        /// Interface that gets it [default: the one in whose network it is]
        #[arg(long, value_name = "NAME")]
        interface: Option<String>,
        /// Executable in /etc/conduct/hooks that moves it at your provider; a new holder runs it with: ADDRESS NODE_IP
        #[arg(long, value_name = "NAME")]
        hook: Option<String>,
    },
    /// List the floating addresses, and the node that holds each
    #[command(needs = AccessRole::View)]
    List,
    /// Remove a floating address
    Remove {
        /// The IP address
        address: IpAddr,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Add { address, interface, hook } => {
            let (id, interface, hook) =
                (address.to_canonical().to_string(), interface.clone(), hook.clone());
            let wanted = FloatingAddress { interface, hook, ..FloatingAddress::default() };
            let _: Done = session.checked(client.put(paths::ADDRESS, &id, &wanted)).await?;
            await_holder(&id, session).await?;
        }
        Action::List => {
            let all: Vec<FloatingAddress> = session.answer(client.list(paths::ADDRESSES)).await?;
            let mut table = Table::new(&["ADDRESS", "HOLDER", "INTERFACE", "HOOK"]);
            for it in &all {
                let [interface, hook] =
                    [&it.interface, &it.hook].map(|it| it.as_deref().unwrap_or_default());
                table.row(
                    [&it.id, it.holder.as_deref().unwrap_or("none"), interface, hook].map(plain),
                );
            }
            session.show(&table.text(), &json!(all))?;
            all.iter().for_each(|it| warn(it, session));
        }
        Action::Remove { address } => {
            let id = address.to_string();
            session.answer(client.delete(paths::ADDRESS, &id)).await?;
            session.done(&id, format_args!("Removed the address {id}."))?;
        }
    }
    Ok(Exit::Done)
}

fn warn(address: &FloatingAddress, session: &mut Session<'_>) {
    for problem in &address.problems {
        session.output.warning(plain(&format!("{}: {problem}", address.id)));
    }
}

async fn await_holder(id: &str, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, deadline) = (session.client()?, Instant::now() + HOLDER_WAIT_MAX);
    let address = loop {
        let all: Vec<FloatingAddress> = retry(|| client.list(paths::ADDRESSES)).await?;
        let address = all.into_iter().find(|it| it.id == id).unwrap_or_default();
        if address.holder.is_some() || Instant::now() >= deadline {
            break address;
        }
        session.output.status(format_args!("{id}: waiting for a holder"));
        sleep(POLL_INTERVAL).await;
    };
    warn(&address, session);
    let remove = session.command(&format!("address remove {id}"));
    let nobody = Failure::new(Exit::Failed, format_args!("{id} is added, but no node holds it"))
        .hint(format_args!("The nodes keep trying. To end that: {remove}"));
    Ok(session.done(id, format_args!("{} holds {id}.", address.holder.ok_or(nobody)?))?)
}
