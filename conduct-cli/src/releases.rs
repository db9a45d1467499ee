//! Submits a project release and reports its progress. The cluster performs the deployment, so the
//! CLI can safely exit at any time.

use std::time::Duration;

use conduct_api::{
    AwaitedJob, MonitoringState, Project, ProjectChange, ProjectRelease, ProjectService,
    ReleaseKind, ReleaseService, ReleaseState, ServiceAction, ServiceProgress, ServiceState, paths,
};
use conduct_model::SortedMap;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::wait::{FailingChecks, failure_with_logs};
use crate::{Exit, Failure, format_seconds, pluralize};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const VERDICT_POLL_INTERVAL: Duration = Duration::from_millis(500);
const QUORUM_INTERVAL: Duration = Duration::from_secs(2);

/// How long to tolerate errors while polling a release's progress. The node may be restarting, and
/// the node that the CLI fails over to may not know the release yet.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// How long to follow a rollback that waits for a new database, which can take an hour.
const INITIALIZATION_TIMEOUT: Duration = Duration::from_secs(20);

/// The exit status that a shell reports for a process terminated by SIGINT.
const INTERRUPTED: Exit = Exit::Remote(130);

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct StopTimeout {
    /// Seconds that an instance has to exit before it is killed [default: stop_grace_period]
    #[arg(short = 't', long = "timeout", value_name = "SECONDS")]
    pub seconds: Option<u16>,
}

impl StopTimeout {
    pub(crate) fn reject_for_bundle(self) -> Result<(), Failure> {
        if self.seconds.is_some() {
            return Err(Failure::new(
                Exit::Usage,
                "--timeout applies only to the services of a project",
            )
            .hint("Set stop-grace in bundle.conf."));
        }
        Ok(())
    }

    /// Extends a wait by this timeout.
    pub(crate) fn extend(self, wait: &WaitOptions) -> WaitOptions {
        let wait_timeout = wait.wait_timeout.saturating_add(self.seconds.unwrap_or(0).into());
        WaitOptions { wait_timeout, no_wait: wait.no_wait }
    }
}

/// The progress already printed for a service, tracked to avoid repeating it.
struct ReportedProgress {
    since: Instant,
    is_restart: bool,
    progress: ServiceProgress,
    message: Option<String>,
    checks: FailingChecks,
}

/// Changes services of the project `name` in one release, and prints their new state.
pub(crate) async fn change(
    name: &str,
    change: &ProjectChange,
    wait: &WaitOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let (project, id) =
        match client.post::<ProjectRelease>(paths::PROJECT_CHANGES, name, change).await {
            Err(error) if error.code() == Some("unchanged") => {
                session.output.note("Nothing to change.");
                (client.project(name).await?, None)
            }
            Err(error) => return Err(error.into()),
            Ok(release) if wait.no_wait => {
                let text = format!("Release {} of {name} was accepted.\n", release.number);
                session.report(&text, &json!(release))?;
                return Ok(Exit::Done);
            }
            Ok(release) => {
                let id = release.id.clone();
                (follow_within(name, release, wait, session).await?, Some(id))
            }
        };

    let is_selected = |name: &String| match change {
        ProjectChange::Deploy { service, .. } => service == name,
        ProjectChange::Scale { replicas } => replicas.contains_key(name),
        ProjectChange::Stop { services, .. }
        | ProjectChange::Start { services }
        | ProjectChange::Restart { services, .. } => services.is_empty() || services.contains(name),
    };
    let project = project.unwrap_or_default();
    let lines =
        project.services.iter().filter(|service| is_selected(&service.name)).map(|service| {
            let name = &service.name;
            match service.state {
                ServiceState::Running => {
                    format!("{name}: {} of {} ready\n", service.ready, service.scale)
                }
                state => format!("{name}: {state}\n"),
            }
        });
    let text: String = lines.collect();
    let release = project.releases.iter().find(|release| Some(&release.id) == id.as_ref());
    session.report(&text, &json!(release))?;
    Ok(Exit::Done)
}

/// Like [`follow`], but gives up after `--wait-timeout`.
pub(crate) async fn follow_within(
    name: &str,
    release: ProjectRelease,
    wait: &WaitOptions,
    session: &mut Session<'_>,
) -> Result<Option<Project>, Error> {
    let number = release.number;
    if let Ok(result) = timeout(wait.limit(), follow(name, release, session)).await {
        return result;
    }
    let history = session.command_in(name, "history").await;
    let failure = Failure::unfinished(format_args!("release {number} has not finished"));
    Err(failure.hint(format_args!("It remains in effect. Check its status: {history}")).into())
}

/// Returns the release that has taken over the remaining work of a superseded one.
fn find_successor<'p>(
    project: &'p Project,
    release: &ProjectRelease,
) -> Option<&'p ProjectRelease> {
    let next = project.releases.iter().find(|next| next.number > release.number)?;
    let is_continued = |service: &ReleaseService| {
        !matches!(service.action, ServiceAction::Create | ServiceAction::Replace)
            || next.services.iter().any(|other| {
                other.spec_id == service.spec_id && (other.replicas > 0 || service.replicas == 0)
            })
    };
    let replaces_project =
        next.kind.is_down() || matches!(next.kind, ReleaseKind::Up | ReleaseKind::Rollback);
    (release.state == ReleaseState::Superseded
        && !replaces_project
        && release.services.iter().all(is_continued))
    .then_some(next)
}

/// Prints a release's deployment progress until it finishes, and fails if the deployment does not
/// succeed. Returns the project, or `None` if the project was removed.
pub(crate) async fn follow(
    name: &str,
    release: ProjectRelease,
    session: &mut Session<'_>,
) -> Result<Option<Project>, Error> {
    let history = session.command_in(name, "history").await;
    let continue_hint =
        format!("Release {} continues in the cluster. Check its status: {history}", release.number);
    let result = tokio::select! {
        result = watch(name, release, session) => result,
        _ = tokio::signal::ctrl_c() => return Err(Failure::new(INTERRUPTED, "interrupted").hint(continue_hint).into()),
    };
    let (project, release) = result.map_err(|error| session.explain(error).hint(continue_hint))?;

    let reason = release.failure.as_deref().unwrap_or_default();
    let failure = match (release.state, &release.failed_spec_id) {
        (ReleaseState::Succeeded, _) => return Ok(project),
        (ReleaseState::Deploying, _) => {
            let promote = session.command_in(name, "rollout promote").await;
            let abort = session.command_in(name, "rollout abort").await;
            let failure = Failure::unfinished(format_args!(
                "release {} is waiting for promotion",
                release.number
            ));
            return Err(failure
                .hint(format!("Continue: {promote}"))
                .hint(format!("Roll back: {abort}"))
                .into());
        }
        (ReleaseState::Superseded, _) => {
            let later = project
                .iter()
                .flat_map(|project| project.releases.last())
                .find(|latest| latest.id != release.id);
            let by = later.map_or_default(|later| format!(" by {}", later.by));
            if project.is_none() || later.is_some_and(|later| later.kind.is_down()) {
                let text = format!("{name} was taken down{by} during release {}", release.number);
                return Err(Failure::new(Exit::Rejected, text).into());
            }
            let text = format!("a later release{by} has superseded release {}", release.number);
            return Err(Failure::new(Exit::Rejected, text)
                .hint(format_args!("For details: {history}"))
                .into());
        }
        (_, Some(spec)) => failure_with_logs(reason, spec, session).await?,
        (_, None) => Failure::new(Exit::Failed, reason),
    };

    if let Some(database) = find_initializing(&release) {
        let abort = session.command_in(name, "rollout abort").await;
        let failure = failure
            .hint(format_args!(
                "{name} is rolling back. {database} stops only once it is ready, because it may \
                 still be initializing its volume."
            ))
            .hint(format_args!("To keep it, deploy it unchanged. To stop it now: {abort}"));
        return Err(failure.into());
    }

    let earlier = project
        .iter()
        .flat_map(|project| &project.releases)
        .filter(|other| other.number < release.number);
    let previous = earlier
        .filter(|release| release.state == ReleaseState::Succeeded)
        .map(|release| release.number)
        .max();
    let hint = match (release.state, previous) {
        (ReleaseState::RolledBack, Some(number)) => {
            let services = project.as_ref().map_or(&[][..], |project| &project.services);
            describe_rollback(name, number, services)
        }
        (ReleaseState::RolledBack, None) => "Rolled back.".to_owned(),
        (ReleaseState::Failed, None) => {
            format!(
                "{name} has no earlier release to roll back to. Its healthy services keep running."
            )
        }
        _ => format!(
            "{name} may be running a mix of releases. See what is running: {}",
            session.command_in(name, "ps").await
        ),
    };
    let mut failure = failure.hint(hint);
    if release.snapshot.is_some() && release.restores.is_none() {
        let command = session.command_in(name, "rollback --with-data").await;
        failure =
            failure.hint(format_args!("Its changes to the data remain. To undo them: {command}"));
    }
    Err(failure.into())
}

/// Returns the name of a new database that the release's rollback is waiting for.
fn find_initializing(release: &ProjectRelease) -> Option<&str> {
    let service = release.services.iter().find(|service| {
        release.state == ReleaseState::RollingBack
            && service.progress == Some(ServiceProgress::Starting)
    });
    Some(&service?.name)
}

/// Describes a finished rollback. It restores the release `number`, whose services can fail too.
fn describe_rollback(name: &str, number: u64, services: &[ProjectService]) -> String {
    let is_down = |service: &&ProjectService| {
        let is_wanted = matches!(service.state, ServiceState::Starting | ServiceState::Failing);
        is_wanted && !service.is_job && service.ready == 0
    };
    let down = Vec::from_iter(services.iter().filter(is_down).map(|service| service.name.as_str()));
    if down.is_empty() {
        format!("Rolled back: {name} is running release {number}.")
    } else {
        format!("Rolled back to release {number}, but no instance of {} is ready.", down.join(", "))
    }
}

/// Waits until monitoring has finished, and fails unless it has passed. This covers the release
/// `own` and those that were being monitored `before` it, because it includes their changes.
pub(crate) async fn wait_for_verdicts(
    name: &str,
    before: Option<&Project>,
    own: Option<u64>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let is_monitored =
        |release: &&ProjectRelease| release.monitoring == Some(MonitoringState::Running);
    let earlier = before.into_iter().flat_map(|project| &project.releases);
    let earlier = earlier.filter(|release| is_monitored(release) || release.ended_at.is_none());
    let numbers: Vec<u64> = earlier.map(|release| release.number).chain(own).collect();
    let Some(&last) = numbers.last() else { return Ok(()) };

    session.output.note(format_args!("Monitoring release {last} of {name}"));
    let history = session.command_in(name, "history").await;
    let client = session.client()?;
    let started_at = Instant::now();
    let mut responded_at = started_at;
    loop {
        sleep(VERDICT_POLL_INTERVAL).await;
        // A node without quorum would report the release as monitored forever.
        let response = async {
            client.ready().await?;
            client.project(name).await
        };
        let mut releases = match response.await {
            Ok(project) => project.map_or_default(|project| project.releases),
            Err(_) if responded_at.elapsed() < OUTAGE_MAX => continue,
            Err(error) => return Err(error.into()),
        };
        responded_at = Instant::now();
        // A failure is irrelevant if the latest release was deployed after its rollback began.
        let older = releases.iter().filter(|release| release.number < last);
        let reverted: Vec<u64> = older.filter_map(|release| release.reverts).collect();
        releases.retain(|release| {
            numbers.contains(&release.number) && !reverted.contains(&release.number)
        });

        let failed =
            releases.iter().find(|release| release.monitoring == Some(MonitoringState::Failed));
        if let Some(failed) = failed {
            if failed.state == ReleaseState::RollingBack {
                session.output.status("rolling back".to_owned());
                continue;
            }
            let reason = format!("release {} {}", failed.number, failed.message);
            let failure = match &failed.failed_spec_id {
                Some(spec) => failure_with_logs(&reason, spec, session).await?,
                None => Failure::new(Exit::Failed, reason),
            };
            return Err(failure.hint(format_args!("For details: {history}")).into());
        }

        let newest = releases.iter().find(|release| release.number == last);
        if newest.is_none_or(|release| release.monitoring == Some(MonitoringState::Cancelled)) {
            let text = format!(
                "a later release or an outage has interrupted the monitoring of release {last}"
            );
            return Err(Failure::new(Exit::Rejected, text)
                .hint(format_args!("For details: {history}"))
                .into());
        }
        if !releases.iter().any(|release| is_monitored(&release) || release.ended_at.is_none()) {
            return Ok(());
        }
        session.output.status(format!("monitoring for {}", format_seconds(started_at.elapsed())));
    }
}

/// Prints a release's progress until it has finished, awaits promotion, or its rollback has waited
/// for a new database for some time.
pub(crate) async fn watch(
    name: &str,
    mut release: ProjectRelease,
    session: &mut Session<'_>,
) -> Result<(Option<Project>, ProjectRelease), Error> {
    let client = session.client()?;
    let mut responded_at = Instant::now();
    let mut shown = SortedMap::new();
    let mut state = ReleaseState::Deploying;
    let mut checked_at = Instant::now();
    let mut has_quorum = true;
    let mut before = ProjectRelease::default();
    let mut initializing_since = None;
    loop {
        // A node without quorum still responds, but with stale data. The readiness check makes the
        // client fail over to another node.
        if checked_at.elapsed() >= QUORUM_INTERVAL {
            let quarantine_error =
                client.ready().await.err().filter(|error| error.code() == Some("quarantined"));
            let had_quorum = std::mem::replace(&mut has_quorum, quarantine_error.is_none());
            if had_quorum && let Some(error) = quarantine_error {
                let reason = session.explain(error).message;
                session
                    .output
                    .warning(format_args!("{reason}; the release may still be in progress"));
            }
            checked_at = Instant::now();
        }

        let project = match client.project(name).await {
            Ok(None) if release.kind.is_down() => {
                return Ok((None, ProjectRelease { state: ReleaseState::Succeeded, ..release }));
            }
            Ok(Some(project)) if was_deployed_after_purge(&project, &release) => {
                return Ok((None, ProjectRelease { state: ReleaseState::Succeeded, ..release }));
            }
            Ok(project) => project,
            Err(error) if responded_at.elapsed() < OUTAGE_MAX && error.is_connection() => None,
            Err(error) => return Err(error.into()),
        };
        match project
            .iter()
            .flat_map(|project| &project.releases)
            .find(|candidate| candidate.id == release.id)
        {
            Some(latest) => {
                release = latest.clone();
                responded_at = Instant::now();
            }
            None if responded_at.elapsed() < OUTAGE_MAX => {}
            None => {
                return Err(
                    Failure::new(Exit::Timeout, "the release is unknown to the node").into()
                );
            }
        }

        while let Some(next) =
            project.as_ref().and_then(|project| find_successor(project, &release))
        {
            let by = &next.by;
            session
                .output
                .note(format_args!("Continuing as release {}, with a change by {by}", next.number));
            release = next.clone();
        }

        for service in &release.services {
            print_progress(service, release.ended_at.is_some(), &mut shown, session).await?;
        }
        if std::mem::replace(&mut state, release.state) != state
            && state == ReleaseState::RollingBack
        {
            session.output.note(&release.message);
        }

        report_wait(name, &before, &release, session).await?;
        before = release.clone();

        initializing_since =
            find_initializing(&release).map(|_| initializing_since.unwrap_or_else(Instant::now));
        let waits_for_removal =
            release.kind == ReleaseKind::Purge && state == ReleaseState::Succeeded;
        if release.ended_at.is_some() && project.is_some() && !waits_for_removal
            || release.awaits_promotion()
            || initializing_since.is_some_and(|since| since.elapsed() >= INITIALIZATION_TIMEOUT)
        {
            return Ok((project, release));
        }

        let done = release
            .services
            .iter()
            .filter(|service| service.progress == Some(ServiceProgress::Done));
        session.output.status(match state {
            ReleaseState::RollingBack => "rolling back".to_owned(),
            _ if release.kind.is_down() => "stopping".to_owned(),
            _ => format!("{} of {} services done", done.count(), release.services.len()),
        });
        sleep(POLL_INTERVAL).await;
    }
}

/// Says what a release has started or stopped waiting for, since it was in the state `before`.
async fn report_wait(
    project: &str,
    before: &ProjectRelease,
    release: &ProjectRelease,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    if before.waits_for != release.waits_for {
        if let Some(job) = &before.waits_for
            && let specs = session.bundles().await?
            && specs.iter().any(|spec| spec.bundle_id == job.spec_id && spec.last_failure.is_some())
        {
            let logs = session.command_in(project, &format!("logs {}", job.service)).await;
            let AwaitedJob { service, release, .. } = job;
            session
                .output
                .warning(format_args!("{service} of release {release} has failed; see {logs}"));
        }
        if let Some(job) = &release.waits_for {
            let abort = session.command_in(project, "rollout abort").await;
            session.output.note(format_args!("Release {} is {job}", release.number));
            session.hint(format_args!("To stop the job and roll back: {abort}"));
        }
    }
    if let Some(step) = &release.data_step
        && release.waits_for.is_none()
        && (release.data_step != before.data_step || before.waits_for.is_some())
    {
        session.output.note(format_args!("Release {} is {step}", release.number));
    }
    Ok(())
}

/// Returns whether `purge` has succeeded, although the project exists because of a later release.
fn was_deployed_after_purge(project: &Project, purge: &ProjectRelease) -> bool {
    let releases = &project.releases;
    purge.kind == ReleaseKind::Purge
        && match releases.iter().position(|release| release.id == purge.id) {
            Some(index) => {
                releases[index].state == ReleaseState::Succeeded && index + 1 < releases.len()
            }
            None => releases.first().is_some_and(|first| first.started_at >= purge.started_at),
        }
}

/// Prints a service's progress since the last poll, including steps that finished between polls.
async fn print_progress(
    service: &ReleaseService,
    has_finished: bool,
    shown: &mut SortedMap<String, ReportedProgress>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let name = &service.name;
    let action = service.action;
    let Some(progress) = service.progress.filter(|progress| *progress != ServiceProgress::Waiting)
    else {
        return Ok(());
    };
    // A rollback restores a job's definition without running it.
    if service.is_job && service.replicas == 0 {
        return Ok(());
    }

    let shown = shown.entry(service.name.clone()).or_insert_with(|| {
        let is_restart = matches!(action, ServiceAction::Keep | ServiceAction::Update)
            && (service.is_restarted || progress == ServiceProgress::Replacing);
        announce(service, is_restart, session);
        let since = Instant::now();
        let checks = FailingChecks::new();
        ReportedProgress {
            since,
            is_restart,
            progress: ServiceProgress::Waiting,
            message: None,
            checks,
        }
    });

    // A release waits for instances to exit only at its end.
    if action == ServiceAction::Scale && service.replicas == 0 && !has_finished {
        return Ok(());
    }

    let has_changed = std::mem::replace(&mut shown.progress, progress) != progress;
    if progress != ServiceProgress::Done {
        if let Some(message) = &service.message
            && shown.message != service.message
        {
            session.output.note(format_args!("  {message}"));
            shown.message = Some(message.clone());
        }
        return shown.checks.show(&format!("{name}: "), &service.spec_id, session).await;
    }

    let state = if service.replicas == 0 {
        "stopped"
    } else if service.is_job {
        "completed"
    } else {
        "ready"
    };
    if has_changed {
        session.output.note(match action {
            ServiceAction::Keep if !shown.is_restart => format!("{name}: unchanged"),
            _ if service.is_scheduled => format!("{name}: scheduled"),
            ServiceAction::Create if service.replicas == 0 => format!("{name}: created"),
            ServiceAction::Update if !shown.is_restart => format!("{name}: updated"),
            _ => format!("{name}: {state} after {}", format_seconds(shown.since.elapsed())),
        });
    }
    Ok(())
}

/// Says what the release starts to do to a service.
fn announce(service: &ReleaseService, is_restart: bool, session: &mut Session<'_>) {
    let activity = match service.action {
        _ if service.is_scheduled => return,
        _ if is_restart => "restarting".to_owned(),
        ServiceAction::Create if service.replicas == 0 => return,
        ServiceAction::Keep | ServiceAction::Update => return,
        ServiceAction::Scale if service.replicas == 0 => "stopping".to_owned(),
        ServiceAction::Replace => "replacing".to_owned(),
        _ => format!("requested {}", pluralize(service.replicas as usize, "instance", "instances")),
    };
    session.output.note(format_args!("{}: {activity}", service.name));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_names_the_services_that_did_not_recover() {
        let services = [
            ("web", ServiceState::Running, 1),
            ("admin", ServiceState::Stopped, 0),
            ("db", ServiceState::Failing, 0),
        ]
        .map(|(name, state, ready)| ProjectService {
            name: name.into(),
            state,
            ready,
            ..ProjectService::default()
        });

        assert!(describe_rollback("shop", 2, &services[..2]).ends_with("is running release 2."));
        assert!(describe_rollback("shop", 2, &services).ends_with("no instance of db is ready."));
    }
}
