//! `conduct cluster rotate-keys`

use std::time::{Duration, Instant};

use conduct_api::{KeyStatus, RotationPhase};
use serde_json::json;

use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, Table, plain};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Replace the authority and the key for secrets
///
/// Do this after you have removed a core node. Requests, instances and logins go on; join tokens
/// end. The cluster finishes it by itself, and nodes that are down catch up when they return.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not ask
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let &Args { yes, ref wait } = args;
    let client = session.client()?;
    let mut keys = client.keys().await?;
    if keys.phase == RotationPhase::Done {
        if !yes {
            let mut table = Table::new(&["NODE", "DUTY", "STATE", "KEY"]);
            for node in &keys.nodes {
                let state = if node.is_down { "down" } else { "alive" };
                table.row([node.host.as_str(), node.duty.as_str(), state, &node.key]);
            }
            session.output.note(table.text().trim_end());
        }
        session
            .confirm(yes, "These nodes stay trusted: remove those first that you do not know.")?;
        keys = client.rotate_keys().await?;
    }
    let (begin, number) = (Instant::now(), keys.rotation);
    let is_done = |it: &KeyStatus| it.phase == RotationPhase::Done && it.rotation >= number;
    while !is_done(&keys) && !wait.no_wait {
        let doing = describe_rotation(&keys);
        if begin.elapsed() >= wait.limit() {
            let again = session.command("cluster rotate-keys");
            let failure =
                Failure::unfinished("The cluster goes on with the rotation:").detail(doing);
            return Err(failure.hint(format_args!("To wait for it again: {again}")).into());
        }
        session.output.status(&doing);
        tokio::time::sleep(POLL_INTERVAL).await;
        keys = client.keys().await?;
    }
    let text = match is_done(&keys) {
        true => {
            format!("The cluster has new keys. Its fingerprint is {}.\n", plain(&keys.authority))
        }
        false => "The cluster replaces its keys.\n".to_owned(),
    };
    session.show(if session.output.quiet { "" } else { &text }, &json!(keys))?;
    for node in keys.nodes.iter().filter(|it| it.is_down) {
        session
            .hint(format_args!("{} is down, and catches up when it returns.", plain(&node.host)));
    }
    session.hint("Stored logins follow by themselves. Secrets keep their values: change those that a removed node must not know.");
    Ok(Exit::Done)
}

fn describe_rotation(keys: &KeyStatus) -> String {
    let doing = match keys.phase {
        RotationPhase::Requested => "creating new keys",
        RotationPhase::Distributing => "giving the new keys to the core nodes",
        RotationPhase::Switching => "renewing certificates",
        RotationPhase::Encrypting | RotationPhase::Done => "encrypting secrets",
    };
    let awaited = keys.nodes.iter().filter(|it| it.is_awaited).map(|it| it.host.as_str());
    match awaited.collect::<Vec<_>>().as_slice() {
        [] => doing.to_owned(),
        hosts => plain(&format!("{doing}; waiting for {}", hosts.join(", "))),
    }
}
