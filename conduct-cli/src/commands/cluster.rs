//! `conduct cluster`

use std::time::{Duration, Instant};

use conduct_api::{
    AuditEntry, AuditQuery, AuditResult, KeyStatus, RotationPhase, Survey, SurveyedNode, Voters,
};
use conduct_client::Client;
use serde_json::json;

use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, Table, count, plain, times};

/// As many voters as a cluster has.
const VOTERS_MAX: usize = 9;
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Replace keys, recover from a lost majority, and manage state snapshots
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster recover")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Replace the authority and the key for secrets
    ///
    /// Do this after you have removed a core node. Requests, instances and logins go on; join tokens
    /// end. The cluster finishes it by itself, and nodes that are down catch up when they return.
    RotateKeys {
        /// Do not ask
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Make the core nodes that answer the only voters, after most voters were lost for good
    ///
    /// Shows what these nodes know and what may be missing, and asks first. Never do this while the
    /// other nodes may run behind a broken network: there would be two clusters.
    Recover {
        /// Do not ask
        #[arg(long, conflicts_with = "dry_run")]
        yes: bool,
        /// Only show what the nodes know
        #[arg(long)]
        dry_run: bool,
    },
    /// List the changes that lost nodes brought back after a recovery
    LateChanges,
    /// Take a snapshot of the desired state now, for conduct restore --undo
    Snapshot,
    /// List the state snapshots of a node
    Snapshots,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match args.action {
        Action::RotateKeys { yes, ref wait } => rotate_keys(yes, wait, session).await?,
        Action::Recover { yes, dry_run } => recover(yes, dry_run, session).await?,
        Action::LateChanges => list_late_changes(session).await?,
        Action::Snapshot => {
            let time = session.answer(client.take_state_snapshot()).await?.taken_at;
            session.show(&format!("{time}\n"), &json!({"id": time}))?;
            let undo = session.command(&format!("restore --undo {time}"));
            session.hint(format_args!("To go back to this state: {undo}"));
        }
        Action::Snapshots => {
            let snapshots = session.answer(client.state_snapshots()).await?;
            let mut table = Table::new(&["TIME", "AGE", "TAKEN"]);
            let mut documents = Vec::new();
            for snapshot in snapshots {
                let time = snapshot.taken_at.to_string();
                let why = if snapshot.is_hourly { "hourly" } else { "on request" };
                table.row([&time, &times::age(&time), why]);
                documents.push(json!({"id": time, "isHourly": snapshot.is_hourly}));
            }
            session.show(&table.text(), &json!(documents))?;
        }
    }
    Ok(Exit::Done)
}

async fn rotate_keys(
    yes: bool,
    wait: &WaitOptions,
    session: &mut Session<'_>,
) -> Result<(), Error> {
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
        tokio::time::sleep(RETRY_PAUSE * 3).await;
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
    Ok(())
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

async fn recover(yes: bool, dry_run: bool, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let survey = session.answer(client.survey()).await?;
    session.show(&nodes_table(&survey), &json!(survey))?;
    let survivors = choose_survivors(&survey)?;
    let hosts: Vec<&str> = survivors.iter().map(|it| it.host.as_str()).collect();
    let hosts = plain(&hosts.join(", "));
    if session.is_for_people() {
        session.output.print(&describe_losses(&survey, last_change(&client).await?))?;
    }
    if dry_run {
        return Ok(());
    }
    if !yes {
        session.output.note(
            "Make sure that the other nodes are off. If they run behind a broken network, there will \
             be two clusters.",
        );
        match session.output.ask(&format!("To go on with only {hosts}, type recover: "))? {
            Some(answer) if answer == "recover" => {}
            Some(_) => return Err(Failure::new(Exit::Failed, "nothing was changed").into()),
            None => {
                let failure =
                    Failure::new(Exit::Usage, "nothing was changed without a confirmation");
                return Err(failure.hint(format!("To go on with only {hosts}, add --yes.")).into());
            }
        }
    }
    let voters = survivors.iter().map(|it| it.key.clone()).collect();
    client.force_voters(&Voters { epoch: survey.voters_epoch, voters }).await?;
    let begin = Instant::now();
    while let Err(error) = client.ready().await {
        if begin.elapsed() >= RECOVERY_TIME_MAX {
            let failure = Failure::unfinished("The voters are set, but the node is not ready yet:");
            return Err(failure.detail(session.explain(error).message).into());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    if session.is_for_people() && !session.output.quiet {
        let voters = count(survivors.len(), "voter", "voters");
        session
            .output
            .print(&format!("The cluster accepts changes again, with {voters}: {hosts}\n"))?;
    }
    let late = session.command("cluster late-changes");
    session.hint(format_args!("If lost nodes come back, see what they bring: {late}"));
    Ok(())
}

fn nodes_table(survey: &Survey) -> String {
    let mut table = Table::new(&["NODE", "VOTER", "STATE", "KNOWS"]);
    for node in &survey.nodes {
        let (state, knows) = match &node.knowledge {
            None => ("does not answer", String::new()),
            Some(it) => {
                let knows = [
                    count(it.bundles as usize, "bundle", "bundles"),
                    count(it.instances as usize, "desired instance", "desired instances"),
                    count(it.secrets as usize, "secret", "secrets"),
                ];
                (if it.has_quorum { "has a quorum" } else { "no quorum" }, knows.join(", "))
            }
        };
        table.row([node.host.as_str(), if node.is_voter { "yes" } else { "no" }, state, &knows]);
    }
    table.text()
}

/// The node that was asked comes first, then other voters.
fn choose_survivors(survey: &Survey) -> Result<Vec<&SurveyedNode>, Failure> {
    let refused = |why: String| Failure::new(Exit::Refused, plain(&why));
    let answering = || survey.nodes.iter().filter_map(|it| Some((it, it.knowledge.as_ref()?)));
    if let Some((node, _)) = answering().find(|(_, it)| it.has_quorum) {
        return Err(refused(format!("{} has a quorum, so there is nothing to recover", node.host)));
    }
    if let Some((node, _)) = answering().find(|(_, it)| it.voters_epoch > survey.voters_epoch) {
        return Err(refused(format!("{} knows later voters than this node", node.host))
            .hint("Try again in a few seconds, or ask that node with --host."));
    }
    let mut survivors: Vec<&SurveyedNode> = answering().map(|(node, _)| node).collect();
    let voters = survey.nodes.iter().filter(|it| it.is_voter).count();
    if survivors.iter().filter(|it| it.is_voter).count() * 2 > voters {
        return Err(refused("most voters answer, so there is nothing to recover".to_owned()).hint(
            "They should accept changes in a few seconds. If not, run on each: conductd doctor",
        ));
    }
    if let [_, others @ ..] = &mut survivors[..] {
        others.sort_by_key(|it| !it.is_voter);
    }
    survivors.truncate(VOTERS_MAX);
    Ok(survivors)
}

async fn last_change(client: &Client) -> Result<Option<AuditEntry>, Error> {
    let (mut entries, mut last) = (client.audit(&AuditQuery::default()).await?, None);
    while let Some(entry) = entries.next().await? {
        let is_backup = entry.request.ends_with(conduct_api::paths::BACKUP);
        if entry.result == AuditResult::Done && entry.change.is_some() && !is_backup {
            last = Some(entry);
        }
    }
    Ok(last)
}

fn describe_losses(survey: &Survey, last_change: Option<AuditEntry>) -> String {
    let mut lines = vec![match last_change {
        None => "changes that only the lost nodes had".to_owned(),
        Some(AuditEntry { timestamp, change, by, .. }) => format!(
            "changes after the last known one, {} ago by {by}: {}",
            times::age(&timestamp.to_string()),
            change.unwrap_or_default()
        ),
    }];
    let archives = survey.bundles_without_archive.iter();
    lines.extend(archives.map(|it| format!("the archive of {it}: load it again")));
    let volumes = survey.unreachable_volumes.iter();
    lines.extend(volumes.map(|it| format!("the volume {it}: restore it from a snapshot")));
    lines.iter().fold("May be missing:\n".to_owned(), |text, it| format!("{text}  {}\n", plain(it)))
}

async fn list_late_changes(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let changes = session.answer(client.late_changes()).await?;
    let mut table = Table::new(&["TIME", "FROM", "OUTCOME", "CHANGE"]);
    for it in &changes {
        let time = times::clock(&it.requested_at.to_string(), false);
        table.row([&time, &it.hosts.join(","), &it.outcome, &it.change]);
    }
    let none = "No node has come back with changes that the cluster did not have.\n";
    session
        .show(&if changes.is_empty() { none.to_owned() } else { table.text() }, &json!(changes))?;
    if changes.iter().any(|it| it.may_lack_older) {
        session.output.warning("a node had too many changes to list all; see: conduct audit");
    }
    Ok(())
}

/// Says that the node refuses changes, why, and what helps.
pub(super) async fn warn_of_quarantine(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    // Servers of others have no such route.
    let Some(error) = client.ready().await.err().filter(|it| it.code() == Some("quarantined"))
    else {
        return Ok(());
    };
    session.output.warning(session.explain(error).message);
    let members = client.members().await?;
    let silent = members.members.iter().filter(|it| it.voter && !members.is_reachable(it));
    let mut silent: Vec<&str> = silent.map(|it| it.node.host()).collect();
    silent.sort_unstable();
    if silent.is_empty() {
        session.hint("Try again in a few seconds.");
        return Ok(());
    }
    let (silent, recover) = (plain(&silent.join(", ")), session.command("cluster recover"));
    session.hint("Without a quorum this list may be out of date.");
    session.hint(format_args!("Start these voters again, or repair the network to them: {silent}"));
    session.hint(format_args!("If they are lost for good: {recover}"));
    Ok(())
}
