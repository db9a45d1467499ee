//! `conduct rollback`: rolls a project or service back to an earlier release.

use conduct_api::{Project, ProjectRelease, ProjectRollback, RolloutState, ServiceAction, paths};
use serde_json::json;

use super::history::{Subject, resolve_subject};
use crate::compose::report_deletions;
use crate::errors::Error;
use crate::rollouts::{RolloutOptions, service_rollouts};
use crate::session::Session;
use crate::{Exit, Failure, releases, sanitize};

/// Roll back a project or service to its previous release and settings
///
/// Rolling back a project also restores its previous secrets and any removed services. Jobs, such
/// as migrations, are not rerun. A rollback creates a new release, so a second rollback undoes the
/// first. Releases that only scaled, stopped or restarted are skipped, and replica counts set with
/// conduct scale are kept.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollback web")]
pub(crate) struct Args {
    /// Service name, or the name of another project [default: the current project]
    service: Option<String>,
    /// Release to roll back to, as listed by `conduct history`
    #[arg(long, value_name = "RELEASE")]
    to: Option<String>,
    /// Show what the rollback would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (project, service) = match resolve_subject(args.service.as_ref(), session).await? {
        Subject::Standalone(name) => return roll_back_with_rollout(&name, args, session).await,
        Subject::Project(project) => (project, None),
        Subject::Service(project, name) => (project, Some(name)),
    };
    let to = args.to.as_deref().map(str::parse).transpose().map_err(|_| {
        Failure::new(Exit::Usage, "--to requires a release number")
            .hint(format_args!("List the releases: {}", session.command("history")))
    })?;
    let wait = args.rollout.for_release()?;

    let client = session.client()?;
    let subject = service.as_ref().unwrap_or(&project.name).clone();
    let request = ProjectRollback { service, to, dry_run: args.dry_run };
    let release: ProjectRelease =
        client.post(paths::PROJECT_ROLLBACK, &project.name, &request).await?;

    let to = release.rollback_to.unwrap_or_default();
    let mut text = "is rolling back to";
    let has_new_secrets =
        project.releases.iter().any(|release| release.number > to && !release.secrets.is_empty());
    if request.service.is_some() && has_new_secrets {
        let command = session.command(&format!("rollback --to {to}"));
        session.output.warning(format_args!(
            "secrets keep their new values; to restore them, roll back the whole project: {command}"
        ));
    }

    let mut document = json!(release);
    if args.dry_run {
        let text = format!("{subject} would be rolled back to release {to}.\n");
        session.show(&(text + &describe_plan(&project, &request, &release)), &document)?;
        return Ok(Exit::Done);
    }
    if !wait.no_wait {
        let id = release.id.clone();
        let updated = releases::follow_within(&project.name, release, &wait, session).await?;
        document = json!(
            updated.iter().flat_map(|project| &project.releases).find(|release| release.id == id)
        );
        text = "was rolled back to";
        if let Err(error) = report_deletions(&project.name, session).await {
            let reason = session.explain(error).message;
            session.output.warning(format_args!("could not check for deleted files: {reason}"));
        }
    }
    let text = format!("{subject} {text} release {to}.\n");
    session.report(&text, &document)?;
    Ok(Exit::Done)
}

/// Lists what a rollback changes, in the format of `conduct diff`.
fn describe_plan(
    project: &Project,
    request: &ProjectRollback,
    rollback: &ProjectRelease,
) -> String {
    let mut text = String::new();
    for service in &rollback.services {
        let action = match service.action {
            ServiceAction::Keep if !service.is_restarted => continue,
            ServiceAction::Keep => "restart".to_owned(),
            action => action.to_string(),
        };
        text += &format!("{action} service {}\n", service.name);

        let old = project.services.iter().find(|old| old.name == service.name);
        let image = old.and_then(|old| old.image.as_ref()).zip(service.image.as_ref());
        if let Some((from, to)) = image.filter(|(from, to)| from != to) {
            text += &format!("  image: {} → {}\n", sanitize(from), sanitize(to));
        }
        let scale = old.map_or(0, |old| old.scale);
        if service.is_job && service.replicas == 0 {
            text += "  → does not run again\n";
        } else if scale != service.replicas
            && old.is_none_or(|old| old.policies.autoscale.is_none())
        {
            text += &format!("  replicas: {scale} → {}\n", service.replicas);
        }
    }
    text.extend(rollback.removed.iter().map(|name| format!("remove service {name}\n")));
    // The rollback of one service completes the changes of secrets that are in progress.
    let verb = if request.service.is_some() { "set" } else { "restore" };
    text.extend(rollback.secrets.iter().map(|name| format!("{verb} secret {name}\n")));
    text
}

async fn roll_back_with_rollout(
    name: &str,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let history = service_rollouts(name, session).await?;
    let mut specs = session.bundles().await?;
    let service = &history[0].service;
    if history.iter().any(|rollout| rollout.ended_at.is_none()) {
        let abort = session.command(&format!("rollout abort {service}"));
        let failure =
            Failure::new(Exit::Rejected, format_args!("a rollout of {service} is running"));
        return Err(failure.hint(format_args!("Abort it to roll back: {abort}")).into());
    }

    specs.retain(|spec| spec.display_name() == history[0].service);
    let is_running = |id: &str| specs.iter().any(|spec| spec.bundle_id == id && spec.scale() > 0);
    let changes = || {
        history.iter().rev().filter(|rollout| {
            rollout.state == RolloutState::Succeeded && rollout.old.as_ref() != Some(&rollout.new)
        })
    };
    let last = changes().find(|rollout| is_running(&rollout.new)).or_else(|| changes().next());
    let target = match (&args.to, last.and_then(|rollout| rollout.old.as_ref())) {
        (Some(reference), _) => session.find_unique(&specs, reference)?.bundle_id,
        (None, Some(old)) if specs.iter().any(|spec| spec.bundle_id == *old) => old.clone(),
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

    if args.dry_run {
        let text = format!("{service} would be rolled back to {}.\n", session.id(&target));
        session.show(&text, &json!({"service": service, "new": target}))?;
        return Ok(Exit::Done);
    }

    let current =
        last.map(|rollout| rollout.new.as_str()).filter(|id| is_running(id) && *id != target);
    args.rollout.roll_out(current, &target, session).await
}
