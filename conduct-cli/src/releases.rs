//! Follows a release of a project. The cluster carries it out, so this program may end at any time.

use std::time::Duration;

use conduct_api::{
    Project, ProjectRelease, ReleaseService, ReleaseState, ServiceAction, ServiceProgress,
};
use conduct_model::SortedMap;
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::session::Session;
use crate::wait::{FailingChecks, with_output};
use crate::{Exit, Failure, count, plain, seconds};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUORUM_INTERVAL: Duration = Duration::from_secs(2);

/// The node may be restarting, and the next one may not know the release yet.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// As a shell reports a program that SIGINT has ended.
const INTERRUPTED: Exit = Exit::Remote(130);

/// What was printed of one service.
struct Shown {
    since: Instant,
    is_restart: bool,
    progress: ServiceProgress,
    message: Option<String>,
    checks: FailingChecks,
}

/// Prints each step, and fails unless the release succeeds. Returns the project, unless it is gone.
pub(crate) async fn follow(
    name: &str,
    release: ProjectRelease,
    session: &mut Session<'_>,
) -> Result<Option<Project>, Error> {
    let history = session.command_in(name, "history").await;
    let goes_on = format!("The cluster goes on with release {}. See it: {history}", release.number);
    let followed = tokio::select! {
        followed = watch(name, release, session) => followed,
        _ = tokio::signal::ctrl_c() => return Err(Failure::new(INTERRUPTED, "interrupted").hint(goes_on).into()),
    };
    let (project, release) = followed.map_err(|error| session.explain(error).hint(goes_on))?;
    let why = plain(release.failure.as_deref().unwrap_or_default());
    let failure = match (release.state, &release.failed_bundle) {
        (ReleaseState::Succeeded, _) => return Ok(project),
        (ReleaseState::Superseded, _) => {
            let later =
                project.iter().flat_map(|it| it.releases.last()).find(|it| it.id != release.id);
            let by = later.map(|it| format!(" by {}", plain(&it.by))).unwrap_or_default();
            if project.is_none() || later.is_some_and(|it| it.is_down) {
                let text = format!("{name} was taken down{by} during release {}", release.number);
                return Err(Failure::new(Exit::Refused, text).into());
            }
            let text =
                format!("a later release{by} has taken over from release {}", release.number);
            return Err(Failure::new(Exit::Refused, text)
                .hint(format_args!("See it: {history}"))
                .into());
        }
        (_, Some(bundle)) => with_output(&why, bundle, session).await?,
        (_, None) => Failure::new(Exit::Failed, why),
    };
    let earlier =
        project.iter().flat_map(|it| &it.releases).filter(|it| it.number < release.number);
    let before = earlier.filter(|it| it.state == ReleaseState::Succeeded).map(|it| it.number).max();
    let hint = match (release.state, before) {
        (ReleaseState::RolledBack, Some(number)) => {
            format!("Rolled back: {name} runs release {number}.")
        }
        (ReleaseState::RolledBack, None) => {
            format!("Rolled back: nothing of {name} runs. Its volumes stay.")
        }
        _ => format!(
            "{name} has not gone back. See what runs: {}",
            session.command_in(name, "ps").await
        ),
    };
    Err(failure.hint(plain(&hint)).into())
}

async fn watch(
    name: &str,
    mut release: ProjectRelease,
    session: &mut Session<'_>,
) -> Result<(Option<Project>, ProjectRelease), Error> {
    let (client, mut answered_at) = (session.client()?, Instant::now());
    let (mut shown, mut state) = (SortedMap::new(), ReleaseState::Applying);
    let (mut checked_at, mut has_quorum) = (Instant::now(), true);
    loop {
        // A node without a quorum still answers, with old news. This call leads on to another one.
        if checked_at.elapsed() >= QUORUM_INTERVAL {
            let cut_off = client.ready().await.err().filter(|it| it.code() == Some("quarantined"));
            let had_quorum = std::mem::replace(&mut has_quorum, cut_off.is_none());
            if let Some(error) = cut_off.filter(|_| had_quorum) {
                let why = session.explain(error).message;
                session.output.warning(format_args!("{why}; the release may go on unseen"));
            }
            checked_at = Instant::now();
        }
        let project = match client.project(name).await {
            Ok(None) if release.is_down => {
                return Ok((None, ProjectRelease { state: ReleaseState::Succeeded, ..release }));
            }
            Ok(project) => project,
            Err(error) if answered_at.elapsed() < OUTAGE_MAX && error.is_connection() => None,
            Err(error) => return Err(error.into()),
        };
        match project.iter().flat_map(|it| &it.releases).find(|it| it.id == release.id) {
            Some(now) => (release, answered_at) = (now.clone(), Instant::now()),
            None if answered_at.elapsed() < OUTAGE_MAX => {}
            None => {
                return Err(
                    Failure::new(Exit::Timeout, "the node does not know the release").into()
                );
            }
        }
        for service in &release.services {
            show(service, &mut shown, session).await?;
        }
        if std::mem::replace(&mut state, release.state) != state
            && state == ReleaseState::RollingBack
        {
            session.output.note(plain(&release.message));
        }
        let waits_for_removal = release.is_down && state == ReleaseState::Succeeded;
        if release.ended_at.is_some() && project.is_some() && !waits_for_removal {
            return Ok((project, release));
        }
        let done = release.services.iter().filter(|it| it.progress == Some(ServiceProgress::Done));
        session.output.status(match state {
            ReleaseState::RollingBack => "going back".to_owned(),
            _ if release.is_down => "stopping".to_owned(),
            _ => format!("{} of {} services done", done.count(), release.services.len()),
        });
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints what is new of a service, also the steps that were too short to be seen.
async fn show(
    service: &ReleaseService,
    shown: &mut SortedMap<String, Shown>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (name, action) = (plain(&service.name), service.action);
    let Some(progress) = service.progress.filter(|it| *it != ServiceProgress::Waiting) else {
        return Ok(());
    };
    let shown = shown.entry(service.name.clone()).or_insert_with(|| {
        let is_restart = action == ServiceAction::Keep && progress == ServiceProgress::Replacing;
        let instances = count(service.replicas as usize, "instance", "instances");
        match action {
            ServiceAction::Keep if is_restart => {
                session.output.note(format_args!("{name}: restarting"));
            }
            ServiceAction::Keep => {}
            ServiceAction::Replace => session.output.note(format_args!("{name}: replacing")),
            _ => session.output.note(format_args!("{name}: requested {instances}")),
        }
        let (since, checks) = (Instant::now(), FailingChecks::new());
        Shown { since, is_restart, progress: ServiceProgress::Waiting, message: None, checks }
    });
    let is_news = std::mem::replace(&mut shown.progress, progress) != progress;
    if progress != ServiceProgress::Done {
        if let Some(message) = service.message.as_ref().filter(|_| shown.message != service.message)
        {
            session.output.note(format_args!("  {}", plain(message)));
            shown.message = Some(message.clone());
        }
        return shown.checks.show(&format!("{name}: "), &service.bundle, session).await;
    }
    let state = match () {
        () if service.replicas == 0 => "stopped",
        () if service.is_job => "completed",
        () => "ready",
    };
    if is_news {
        session.output.note(match action {
            ServiceAction::Keep if !shown.is_restart => format!("{name}: unchanged"),
            _ => format!("{name}: {state} after {}", seconds(shown.since.elapsed())),
        });
    }
    Ok(())
}
