//! `conduct rollback`

use conduct_api::{ProjectRelease, ProjectRollback, RolloutState, paths};
use serde_json::json;

use super::history::{Subject, rollouts_of, subject};
use crate::errors::Error;
use crate::rollouts::{RolloutOptions, of_service};
use crate::session::Session;
use crate::{Exit, Failure, plain, releases};

/// Fewer digits are the number of a release of a project.
const ID_CHARS_MIN: usize = 7;

/// Go back to the previous release of a project or a service, with the settings that it had
///
/// A project also gets its earlier secrets and its removed services back. Jobs, such as migrations, do not
/// run again. A rollback is a release too, so a second one returns to what runs now.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollback web")]
pub(crate) struct Args {
    /// Service, or another project [default: the whole project]
    service: Option<String>,
    /// Another release that `conduct history` lists
    #[arg(long, value_name = "RELEASE")]
    to: Option<String>,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let to = args.to.as_ref().filter(|it| it.len() < ID_CHARS_MIN).and_then(|it| it.parse().ok());
    let (project, service) = match subject(args.service.as_ref(), session).await? {
        Subject::Other(name) => return by_rollout(&name, args, session).await,
        Subject::Project(_) if args.to.is_some() && to.is_none() => {
            let failure = Failure::new(Exit::Usage, "--to needs the number of a release");
            return Err(failure
                .hint(format_args!("See them: {}", session.command("history")))
                .into());
        }
        Subject::Project(project) => (project, None),
        Subject::Service(project, name) => {
            let runs = project.services.iter().find(|it| it.name == name).map(|it| &it.bundle);
            let applied = project.releases.last().map(|it| it.started_at);
            let is_deployed = rollouts_of(&project, &name, session).await?.iter().any(|it| {
                Some(&it.new) == runs && it.old.as_ref() != runs && Some(it.started_at) > applied
            });
            if to.is_none() && (is_deployed || args.to.is_some()) {
                return by_rollout(&format!("{}-{name}", project.name), args, session).await;
            }
            (project, Some(name))
        }
    };
    if args.rollout.has_plan() {
        let failure = Failure::new(
            Exit::Usage,
            "a project goes back as its Compose file says, without options for a rollout",
        );
        return Err(failure
            .hint("Leave them out. The file has them under deploy.update_config.")
            .into());
    }
    let (client, subject) = (session.client()?, plain(service.as_ref().unwrap_or(&project.name)));
    let request = ProjectRollback { service, to };
    let release: ProjectRelease =
        client.post(paths::PROJECT_ROLLBACK, &project.name, &request).await?;
    let (to, mut text) = (release.rollback_to.unwrap_or_default(), "goes back to");
    let has_new_secrets =
        project.releases.iter().any(|it| it.number > to && !it.secrets.is_empty());
    if request.service.is_some() && has_new_secrets {
        let whole = session.command(&format!("rollback --to {to}"));
        session.output.warning(format_args!(
            "secrets keep their new values; they go back with the whole project: {whole}"
        ));
    }
    let mut document = json!(release);
    if args.rollout.waits() {
        let (id, now) =
            (release.id.clone(), releases::follow(&project.name, release, session).await?);
        document = json!(now.iter().flat_map(|it| &it.releases).find(|it| it.id == id));
        text = "is back at";
    }
    let text = format!("{subject} {text} release {to}.\n");
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}

async fn by_rollout(name: &str, args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (history, mut all) = (of_service(name, session).await?, session.bundles().await?);
    let service = plain(&history[0].service);
    if history.iter().any(|it| it.ended_at.is_none()) {
        let abort = session.command(&format!("rollout abort {service}"));
        let failure =
            Failure::new(Exit::Refused, format_args!("a rollout of {service} is running"));
        return Err(failure.hint(format_args!("Make it go back: {abort}")).into());
    }
    all.retain(|it| it.name() == history[0].service);
    let runs = |id: &str| all.iter().any(|it| it.bundle_id == id && it.scale() > 0);
    let changes = || {
        history
            .iter()
            .rev()
            .filter(|it| it.state == RolloutState::Succeeded && it.old.as_ref() != Some(&it.new))
    };
    let last = changes().find(|it| runs(&it.new)).or_else(|| changes().next());
    let target = match (&args.to, last.and_then(|it| it.old.as_ref())) {
        (Some(named), _) => session.one_of(&all, named)?.bundle_id,
        (None, Some(old)) if all.iter().any(|it| it.bundle_id == *old) => old.clone(),
        (None, _) => {
            let failure = Failure::new(
                Exit::NotFound,
                format_args!("no previous release of {service} is loaded"),
            );
            return Err(failure
                .hint(format_args!(
                    "See all releases: {}",
                    session.command(&format!("history {service}"))
                ))
                .into());
        }
    };
    let present = last.map(|it| it.new.as_str()).filter(|it| runs(it) && *it != target);
    args.rollout.carry_out(present, &target, session).await
}
