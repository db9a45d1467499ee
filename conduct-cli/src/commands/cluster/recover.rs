//! `conduct cluster recover`

use std::time::{Duration, Instant};

use conduct_api::{AuditEntry, AuditQuery, AuditResult, Survey, SurveyedNode, Voters};
use conduct_client::Client;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, count, plain, times};

/// As many voters as a cluster has.
const VOTERS_MAX: usize = 9;
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Make the core nodes that answer the only voters, after most voters were lost for good
///
/// Shows what these nodes know and what may be missing, and asks first. Never do this while the
/// other nodes may run behind a broken network: there would be two clusters.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not ask
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    /// Only show what the nodes know
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let &Args { yes, dry_run } = args;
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
        return Ok(Exit::Done);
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
    Ok(Exit::Done)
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
        ).hint("A voter that has lost its state does not count. Stop its daemon, then recover on another node."));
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
