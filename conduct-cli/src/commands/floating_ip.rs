//! `conduct floating-ip`: manages IP addresses that fail over between nodes.

use std::net::IpAddr;
use std::time::Duration;

use conduct_api::{Done, FloatingIpInfo, paths};
use conduct_model::AccessRole;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::{Exit, Failure, Table};

/// How long to wait for a node to acquire a floating IP. Acquiring one requires a lease, and nodes
/// grant no leases for several seconds after startup.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Manage floating IPs
///
/// A floating IP is held and announced by one core node that runs an ingress. If that node is
/// drained or lost, the IP fails over to another node.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct floating-ip add 10.0.0.100")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add a floating IP, or change the network interface and hook of an existing one
    Add {
        /// Unused IP address in the nodes' subnet, or a floating IP from your hosting provider
        address: IpAddr,
        /// Network interface to assign the IP to [default: the one whose subnet contains the IP]
        #[arg(long, value_name = "NAME")]
        interface: Option<String>,
        /// Executable in /etc/conduct/hooks that reassigns the IP at your provider; a node that
        /// acquires the IP runs it with the arguments: present ADDRESS NODE_IP
        #[arg(long, value_name = "NAME")]
        hook: Option<String>,
    },
    /// List floating IPs and the nodes that hold them
    #[command(needs = AccessRole::View)]
    List,
    /// Remove a floating IP
    Remove {
        /// Floating IP to remove
        address: IpAddr,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Add { address, interface, hook } => {
            let id = address.to_canonical().to_string();
            let interface = interface.clone();
            let hook = hook.clone();
            let request = FloatingIpInfo { interface, hook, ..FloatingIpInfo::default() };
            let _: Done =
                session.request_checked(client.put(paths::FLOATING_IP, &id, &request)).await?;
            wait_for_holder(&id, session).await?;
        }
        Action::List => {
            let addresses: Vec<FloatingIpInfo> =
                session.request(client.list(paths::FLOATING_IPS)).await?;
            let mut table = Table::new(&["ADDRESS", "HOLDER", "INTERFACE", "HOOK"]);
            for address in &addresses {
                let [interface, hook] = [&address.interface, &address.hook]
                    .map(|value| value.as_deref().unwrap_or_default());
                table.row([
                    address.id.as_str(),
                    address.holder.as_deref().unwrap_or("none"),
                    interface,
                    hook,
                ]);
            }
            session.show(&table.text(), &json!(addresses))?;
            addresses.iter().for_each(|address| warn_about_problems(address, session));
        }
        Action::Remove { address } => {
            let id = address.to_string();
            session.request(client.delete(paths::FLOATING_IP, &id)).await?;
            session.report_done(&id, format_args!("Removed floating IP {id}."))?;
        }
    }
    Ok(Exit::Done)
}

fn warn_about_problems(address: &FloatingIpInfo, session: &mut Session<'_>) {
    for problem in &address.problems {
        session.output.warning(format!("{}: {problem}", address.id));
    }
}

async fn wait_for_holder(id: &str, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let deadline = Instant::now() + HOLDER_TIMEOUT;
    let address = loop {
        let addresses: Vec<FloatingIpInfo> = retry(|| client.list(paths::FLOATING_IPS)).await?;
        let address = addresses.into_iter().find(|address| address.id == id).unwrap_or_default();
        if address.holder.is_some() || Instant::now() >= deadline {
            break address;
        }
        session.output.status(format_args!("{id}: waiting for a node to acquire it"));
        sleep(POLL_INTERVAL).await;
    };

    warn_about_problems(&address, session);
    let remove = session.command(&format!("floating-ip remove {id}"));
    let no_holder =
        Failure::new(Exit::Failed, format_args!("{id} was added, but no node holds it"))
            .hint(format_args!("The nodes will keep retrying. To remove it: {remove}"));
    Ok(session.report_done(id, format_args!("{} holds {id}.", address.holder.ok_or(no_holder)?))?)
}
