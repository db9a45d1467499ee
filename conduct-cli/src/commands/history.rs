//! `conduct history`

use conduct_api::{Project, ProjectRelease, Rollout, RolloutState, ServiceAction, Timestamp};
use serde_json::json;

use crate::errors::Error;
use crate::projects::Chosen;
use crate::rollouts::of_service;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List the last releases of a project or a service: who, when, what, and how each ended
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct history web")]
pub(crate) struct Args {
    /// Service, or another project [default: the whole project]
    service: Option<String>,
    /// Show times in UTC
    #[arg(long)]
    utc: bool,
}

/// What `conduct history` and `conduct rollback` are about.
pub(super) enum Subject {
    Project(Project),
    Service(Project, String),
    /// The name of bundles that belong to no project.
    Other(String),
}

pub(super) async fn subject(
    name: Option<&String>,
    session: &mut Session<'_>,
) -> Result<Subject, Error> {
    let names = name.map_or(&[][..], std::slice::from_ref);
    let bundle = match (session.choose(names).await, name) {
        (Ok(Chosen::Services(project, _)), Some(name)) if session.named_project.is_some() => {
            return Ok(Subject::Service(project, name.clone()));
        }
        (Ok(Chosen::Services(project, _)), _) => return Ok(Subject::Project(project)),
        (Ok(Chosen::Bundle(bundle)), _) => bundle,
        // Rollouts know the name also of releases that are gone, and of several that run.
        (Err(Error::Failure(_)), Some(name)) => return Ok(Subject::Other(name.clone())),
        (Err(error), _) => return Err(error),
    };
    let (system, service) = (&bundle.attributes.system, &bundle.attributes.system_version);
    if bundle.name() == format!("{system}-{service}")
        && let Some(project) = session.client()?.project(system).await?
    {
        return Ok(Subject::Service(project, service.clone()));
    }
    Ok(Subject::Other(bundle.name().to_owned()))
}

/// Those that `conduct deploy`, `conduct restart` or a trigger have started for a service of a project.
pub(super) async fn rollouts_of(
    project: &Project,
    service: &str,
    session: &mut Session<'_>,
) -> Result<Vec<Rollout>, Error> {
    let mut rollouts = session.client()?.rollouts().await?;
    let since = project.releases.first().map(|it| it.started_at);
    rollouts.retain(|it| {
        !it.is_step
            && it.service == format!("{}-{service}", project.name)
            && Some(it.started_at) >= since
    });
    Ok(rollouts)
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let time = |at: &Timestamp| times::clock(&at.to_string(), args.utc);
    let row = |it: &ProjectRelease, what: String| {
        let commit = it.commit.clone().unwrap_or_default();
        [
            it.number.to_string(),
            time(&it.started_at),
            it.by.clone(),
            commit,
            what,
            it.message.clone(),
        ]
    };
    let (table, document) = match subject(args.service.as_ref(), session).await? {
        Subject::Project(project) => {
            let mut table = Table::new(&["RELEASE", "TIME", "BY", "COMMIT", "CHANGES", "RESULT"]);
            project.releases.iter().for_each(|it| table.row(row(it, changes(it))));
            (table, json!(project.releases))
        }
        Subject::Service(project, name) => {
            let mut rows = Vec::new();
            for release in &project.releases {
                let changed = release.services.iter().filter(|it| it.action != ServiceAction::Keep);
                for service in changed.filter(|it| it.name == name) {
                    let image =
                        service.image.clone().unwrap_or_else(|| session.id(&service.bundle));
                    rows.push((release.started_at, row(release, image), json!(release)));
                }
            }
            for it in rollouts_of(&project, &name, session).await? {
                let (id, tag) = (session.id(&it.new), it.tag.clone().unwrap_or_default());
                let is_restart = it.old.as_ref() == Some(&it.new);
                let [id, tag] = [id, tag].map(|it| if is_restart { String::new() } else { it });
                let cells =
                    [id, time(&it.started_at), it.by.clone(), String::new(), tag, result(&it)];
                rows.push((it.started_at, cells, json!(it)));
            }
            rows.sort_by_key(|(at, ..)| *at);
            let mut table = Table::new(&["RELEASE", "TIME", "BY", "COMMIT", "IMAGE", "RESULT"]);
            rows.iter().for_each(|(_, cells, _)| table.row(cells));
            (table, rows.into_iter().map(|(.., document)| document).collect())
        }
        Subject::Other(name) => {
            let rollouts = of_service(&name, session).await?;
            let mut table = Table::new(&["TIME", "BY", "RELEASE", "TAG", "RESULT"]);
            for it in &rollouts {
                let tag = it.tag.clone().unwrap_or_default();
                table.row([
                    time(&it.started_at),
                    it.by.clone(),
                    session.id(&it.new),
                    tag,
                    result(it),
                ]);
            }
            (table, json!(rollouts))
        }
    };
    session.show(&table.text(), &document)?;
    Ok(Exit::Done)
}

fn changes(release: &ProjectRelease) -> String {
    let services = release.services.iter().filter_map(|it| match (it.action, &it.image) {
        (ServiceAction::Keep, _) => None,
        (ServiceAction::Scale, _) => Some(format!("{}={}", it.name, it.replicas)),
        (ServiceAction::Replace, Some(image)) => Some(format!("{} ({image})", it.name)),
        _ => Some(it.name.clone()),
    });
    let all = release.rollback_to.map(|it| format!("back to {it}")).into_iter().chain(services);
    let all = all.chain(release.removed.iter().map(|it| format!("{it} removed")));
    all.chain(release.secrets.iter().map(|it| format!("secret {it}")))
        .collect::<Vec<_>>()
        .join(", ")
}

fn result(rollout: &Rollout) -> String {
    let restart = if rollout.old.as_ref() == Some(&rollout.new) { "restart " } else { "" };
    match rollout.state {
        RolloutState::RolledBack => format!("{restart}rolled back: {}", rollout.message),
        _ => format!("{restart}{}", rollout.message),
    }
}
