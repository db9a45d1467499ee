//! `conduct rollback`: rolls a project or service back to an earlier release.

use conduct_api::{
    Project, ProjectRelease, ProjectRollback, ReleaseSnapshot, RolloutState, ServiceAction, paths,
};
use serde_json::json;

use super::history::{Subject, resolve_subject};
use crate::compose::report_deletions;
use crate::errors::Error;
use crate::rollouts::{RolloutOptions, service_rollouts};
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, releases, sanitize, times};

/// Roll back a project or service to its previous release and settings
///
/// Rolling back a project also restores its previous secrets and any removed services. Jobs, such
/// as migrations, are not rerun. A rollback creates a new release, so a second rollback undoes the
/// first. Releases that only scaled, stopped or restarted are skipped, and replica counts set with
/// conduct scale are kept.
///
/// With --with-data, the volumes also return to the snapshot from before the last deployment. The
/// replaced data is kept, so that this can be undone too.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollback web")]
pub(crate) struct Args {
    /// Service name, or the name of another project [default: the current project]
    service: Option<String>,
    /// Release to roll back to, as listed by `conduct history`
    #[arg(long, value_name = "RELEASE")]
    to: Option<String>,
    /// Also restore the volumes, which discards the writes since the snapshot
    #[arg(long)]
    with_data: bool,
    /// Restore the code and data from before this release [default: the last deployment]
    #[arg(long, value_name = "RELEASE", requires = "with_data", conflicts_with = "to")]
    before: Option<u64>,
    /// Do not prompt for confirmation
    #[arg(long, short, requires = "with_data")]
    yes: bool,
    /// Show what the rollback would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (project, service) = match resolve_subject(args.service.as_ref(), session).await? {
        Subject::Standalone(_) | Subject::Service(..) if args.with_data => {
            let failure = Failure::new(Exit::Usage, "--with-data rolls back a whole project");
            return Err(failure.hint("To restore one volume: conduct volume restore").into());
        }
        Subject::Standalone(name) => return roll_back_with_rollout(&name, args, session).await,
        Subject::Project(project) => (project, None),
        Subject::Service(project, name) => (project, Some(name)),
    };
    let to = args.to.as_deref().map(str::parse).transpose().map_err(|_| {
        Failure::new(Exit::Usage, "--to requires a release number")
            .hint(format_args!("List the releases: {}", session.command("history")))
    })?;
    let wait = args.rollout.for_release()?;
    if args.with_data {
        return Box::pin(roll_back_with_data(&project, to, args, &wait, session)).await;
    }

    let client = session.client()?;
    let subject = service.as_ref().unwrap_or(&project.name).clone();
    let request =
        ProjectRollback { service, to, dry_run: args.dry_run, ..ProjectRollback::default() };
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

async fn roll_back_with_data(
    project: &Project,
    to: Option<u64>,
    args: &Args,
    wait: &WaitOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let name = &project.name;
    let last = project.releases.last();
    let release = match last.filter(|last| last.restores.is_some() && last.ended_at.is_none()) {
        Some(release)
            if !args.dry_run
                && to.is_none()
                && args.before.is_none_or(|before| {
                    release.restores.iter().any(|own| own.before == before)
                }) =>
        {
            session
                .output
                .note(format_args!("Release {} is already rolling back the data.", release.number));
            release.clone()
        }
        _ => match request_with_data(project, to, args, session).await {
            Ok(Some(release)) => release,
            Ok(None) => return Ok(Exit::Done),
            Err(Error::Client(error)) if error.code() == Some("unchanged") => {
                let reason = session.explain(Error::Client(error)).message;
                session.report(&format!("Nothing to do: {reason}.\n"), &json!(null))?;
                return Ok(Exit::Done);
            }
            Err(error) => return Err(error),
        },
    };

    let number = release.number;
    let to = release.rollback_to.unwrap_or_default();
    if wait.no_wait {
        session.report(&format!("{name} is rolling back to release {to}.\n"), &json!(release))?;
        return Ok(Exit::Done);
    }
    // A restore takes as long as its data needs, so only the services have a timeout.
    let releases = releases::follow(name, release, session).await?.unwrap_or_default().releases;
    let release = releases.iter().find(|release| release.number == number);
    session.report(
        &format!("{name} was rolled back to release {to}, with its data.\n"),
        &json!(release),
    )?;
    if release.is_some_and(|release| release.snapshot.is_some()) {
        let undo =
            session.command_in(name, &format!("rollback --with-data --before {number}")).await;
        let list = session.command_in(name, "volume list").await;
        session
            .hint(format_args!("The replaced data is kept; see {list}\nTo return to it: {undo}"));
    }
    Ok(Exit::Done)
}

/// Shows what a rollback with data loses, and requests it once the user has confirmed. Returns
/// `None` for a dry run.
async fn request_with_data(
    project: &Project,
    to: Option<u64>,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<Option<ProjectRelease>, Error> {
    let name = &project.name;
    let snapshots = project.releases.iter().filter_map(|release| release.snapshot.as_ref());
    let first_after = |to| snapshots.clone().find(|snapshot| snapshot.release == to);
    let before = to.map(|to| {
        first_after(to).map(|snapshot| snapshot.before).ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format_args!("there is no snapshot of the data of release {to}"),
            )
        })
    });
    let before = before.transpose()?.or(args.before);

    let client = session.client()?;
    let mut request =
        ProjectRollback { with_data: true, before, dry_run: true, ..ProjectRollback::default() };
    let plan: ProjectRelease = client.post(paths::PROJECT_ROLLBACK, name, &request).await?;
    let mut loss =
        format!("{name} will return to release {}.", plan.rollback_to.unwrap_or_default());
    if let Some(ReleaseSnapshot { before, release, taken_at, volumes }) = &plan.restores {
        let time = taken_at.to_string();
        loss += &format!(
            " Its services will restart, and all writes to {} since {} ({} ago, before release {before}) will be lost.",
            volumes.join(", "),
            times::clock(&time, false),
            times::age(&time)
        );
        let first = first_after(*release).map_or(*before, |first| first.before);
        if first < *before && args.before.is_none() {
            session.output.warning(format_args!(
                "release {first} may have changed the data before this snapshot; to undo that too, add --before {first}"
            ));
        }
        for volume in client.volumes().await? {
            if let Some(own) = volume.id.strip_prefix(&format!("{name}/"))
                && !volumes.iter().any(|restored| restored == own)
                && volume.users.iter().any(|user| !user.is_spare)
            {
                session.output.warning(format_args!(
                    "the volume {own} is not in the snapshot, and keeps its data"
                ));
            }
        }
        request.before = Some(*before);
    }

    if args.dry_run {
        session
            .show(&format!("{loss}\n{}", describe_plan(project, &request, &plan)), &json!(plan))?;
        return Ok(None);
    }
    session.confirm(args.yes || plan.restores.is_none(), &loss)?;
    if args.yes {
        session.output.note(&loss);
    }
    request.dry_run = false;
    Ok(Some(client.post(paths::PROJECT_ROLLBACK, name, &request).await?))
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
