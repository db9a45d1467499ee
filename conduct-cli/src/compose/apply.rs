//! Carries out a plan. It can be interrupted at any point: the next plan starts from what the cluster
//! has then.

use std::time::Duration;

use conduct_api::{Bundle, RolloutStart, RolloutState};
use conduct_client::{ByteCounter, Upload};
use tokio::time::{Instant, sleep, sleep_until};

use super::plan::{Action, Plan, Step};
use super::release::Release;
use super::retry::retry;
use super::yaml::field;
use crate::archive::parts;
use crate::errors::Error;
use crate::rollouts;
use crate::session::Session;
use crate::sources::with_progress;
use crate::wait::{FailingChecks, with_output};
use crate::{Failure, count, plain, seconds};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node may have room in a moment, because an instance on it is ending.
const NO_ROOM_TIME_MAX: Duration = Duration::from_secs(15);
/// A program without a check is ready as soon as it runs. Most wrong settings end it within this time.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The cluster restarts such a program for ever. After so many restarts, waiting for it ends.
const RESTARTS_MAX: u64 = 5;
const MONITOR_DEFAULT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Applier {
    /// Seconds to wait for each service
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait_timeout: u32,
}

#[derive(Clone, Copy)]
enum Goal {
    /// So many instances are ready or have done their work. Failed ones may be replaced meanwhile.
    Ready(u32),
    Completed(u32),
    Stopped,
}

impl Applier {
    pub(crate) async fn apply(
        self,
        plan: &Plan<'_>,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        let cluster = session.cluster()?;
        // The cluster checks rights and conflicts when it loads. Nothing that runs has changed by then.
        for step in plan.steps().filter(|it| it.loaded.is_none()) {
            let parts = parts(&step.bundle, Some(&step.configuration), cluster.api);
            let (upload, counter) = (Upload { parts, ..Upload::default() }, ByteCounter::default());
            let progress = session
                .output
                .progress(format!("{}: uploading", step.service.name), Some(upload.bytes()));
            with_progress(retry(|| cluster.client.load(&upload, &counter)), &counter, progress)
                .await?;
        }
        for (id, value) in &plan.secrets {
            retry(|| cluster.client.set_secret(id, value.to_vec())).await?;
            session.output.note(format_args!("secret {id}: stored"));
        }
        // A renamed service must free its volumes and ports first.
        for release in &plan.pruned {
            self.remove(release, session).await?;
            if !release.bundle.is_spare {
                session.output.note(format_args!("{}: removed", plain(release.service())));
            }
        }
        for stage in &plan.stages {
            let begin = Instant::now();
            // Services may need each other without saying so, so all start before any is awaited.
            for step in
                stage.iter().filter(|it| !matches!(it.action(), Action::Keep | Action::Replace))
            {
                for release in &step.outdated {
                    self.stop(release, session).await?;
                }
                let instances = match step.service.is_global() {
                    true => "one instance on each node".to_owned(),
                    false => count(step.service.replicas as usize, "instance", "instances"),
                };
                session.output.note(format_args!("{}: requested {instances}", step.service.name));
                scale(&step.id, step.service.replicas, session).await?;
            }
            // For the same reason, a replacement may be what a failing service waits for.
            let (replaced, others): (Vec<_>, Vec<_>) =
                stage.iter().partition(|it| it.action() == Action::Replace);
            for step in replaced.into_iter().chain(others) {
                self.finish(step, begin, session).await?;
            }
        }
        let settled = Instant::now() + SETTLE_TIME;
        for step in plan.steps().filter(|it| it.action() != Action::Keep) {
            sleep_until(settled).await;
            self.wait(&step.service.name, &step.id, Goal::Ready(step.service.replicas), session)
                .await?;
        }
        // Until here, an old release may be the only one that works. The cluster removes those of rollouts
        // when they leave the history.
        let history = retry(|| cluster.client.rollouts()).await?;
        let is_kept =
            |id: &String| history.iter().any(|it| it.new == *id || it.old.as_ref() == Some(id));
        for release in
            plan.steps().flat_map(|it| &it.outdated).filter(|it| !is_kept(&it.bundle.bundle_id))
        {
            self.unload(release, session).await?;
        }
        Ok(())
    }

    async fn finish(
        self,
        step: &Step<'_>,
        begin: Instant,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        let (name, replicas, action) = (&step.service.name, step.service.replicas, step.action());
        if action == Action::Replace {
            session.output.note(format_args!("{name}: replacing"));
            self.replace(step, session).await?;
        }
        let (goal, state) = match step.service.is_job {
            _ if replicas == 0 => (Goal::Stopped, "stopped"),
            true => (Goal::Completed(replicas), "completed"),
            false => (Goal::Ready(replicas), "ready"),
        };
        self.wait(name, &step.id, goal, session).await?;
        session.output.note(match action {
            Action::Keep => format!("{name}: unchanged"),
            _ => format!("{name}: {state} after {}", seconds(begin.elapsed())),
        });
        Ok(())
    }

    /// Moves a service from its old release to the new one by a rollout.
    async fn replace(self, step: &Step<'_>, session: &mut Session<'_>) -> Result<(), Error> {
        let (service, update) = (step.service, &step.service.update);
        let replicas = service.replicas;
        // Going back would run an old job again, and helps nobody if no old instance works.
        let old = step.outdated.first().filter(|it| !service.is_job && it.bundle.started() > 0);
        for release in step.outdated.iter().skip(usize::from(old.is_some())) {
            self.stop(release, session).await?;
        }
        let Some(old) = old else {
            return scale(&step.id, replicas, session).await;
        };
        if replicas == 0 {
            return self.stop(old, session).await;
        }
        let replicas = if service.is_global() { old.scale().max(1) } else { replicas };
        let batch = Some(if update.parallelism > 0 { update.parallelism } else { replicas });
        let overlaps = !update.stops_first && old.can_overlap && can_overlap(step);
        let min_ready = update.monitor.unwrap_or(MONITOR_DEFAULT).max(update.delay);
        let start = RolloutStart {
            bundle: step.id.clone(),
            replace: Some(old.bundle.bundle_id.clone()),
            scale: Some(replicas),
            max_surge: if overlaps { batch } else { Some(0) },
            max_unavailable: batch.filter(|_| !overlaps),
            min_ready_ms: Some(min_ready.as_millis() as u64),
            // Otherwise the cluster watches a public service for longer than the file asks for.
            monitor_ms: update.monitor.map(|_| MONITOR_DEFAULT.as_millis() as u64),
            deadline_ms: Some((self.limit() + min_ready).as_millis() as u64),
            ..RolloutStart::default()
        };
        let client = session.client()?;
        let rollout = session.answer(retry(|| client.start_rollout(&start))).await?;
        // The deadline ends it.
        let rollout = rollouts::follow(rollout, true, Duration::MAX, session).await?;
        match rollout.state {
            RolloutState::Succeeded => advise_check(step, session).await,
            _ => Err(rollouts::failure(&rollout, session).await?.into()),
        }
    }

    async fn stop(self, release: &Release, session: &mut Session<'_>) -> Result<(), Error> {
        let id = &release.bundle.bundle_id;
        if release.scale() > 0 {
            scale(id, 0, session).await?;
        }
        self.wait(&plain(release.service()), id, Goal::Stopped, session).await
    }

    pub(crate) async fn remove(
        self,
        release: &Release,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        self.stop(release, session).await?;
        self.unload(release, session).await
    }

    async fn unload(self, release: &Release, session: &mut Session<'_>) -> Result<(), Error> {
        let (client, begin) = (session.client()?, Instant::now());
        loop {
            match retry(|| client.unload(&release.bundle.bundle_id)).await {
                // An instance that was assigned just before the stop is not listed yet.
                Err(error)
                    if error.code() == Some("still-running") && begin.elapsed() < self.limit() =>
                {
                    sleep(CHECK_INTERVAL).await;
                }
                // An attempt that was not confirmed has taken effect.
                Err(error) if error.status() == Some(404) => return Ok(()),
                result => return Ok(result.map(drop)?),
            }
        }
    }

    fn limit(self) -> Duration {
        Duration::from_secs(self.wait_timeout.into())
    }

    async fn wait(
        self,
        name: &str,
        id: &str,
        goal: Goal,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        let client = session.client()?;
        let (mut watch, begin) = (client.watch(), Instant::now());
        let (mut latest, mut reached_at, mut sound_at) = (None::<Bundle>, None, begin);
        let (mut first_restarts, mut checks) = (None, FailingChecks::new());
        loop {
            if let Some(all) = watch.next(Instant::now() + CHECK_INTERVAL).await? {
                latest = Some(all.into_iter().find(|it| it.bundle_id == id).unwrap_or_default());
            }
            let mut state = "the node does not list its bundles".to_owned();
            if let Some(bundle) = &latest {
                let restarts = bundle.bundle_scale.as_ref().map_or(0, |it| it.nr_of_reschedules);
                let keeps_failing =
                    restarts >= *first_restarts.get_or_insert(restarts) + RESTARTS_MAX;
                let failure = bundle.last_failure.as_ref().filter(|_| match goal {
                    Goal::Ready(_) | Goal::Completed(_) => bundle.has_error || keeps_failing,
                    Goal::Stopped => false,
                });
                if let Some(failure) = failure {
                    return Err(with_output(&format!("{name} {}", failure.reason), id, session)
                        .await?
                        .into());
                }
                let is_reached;
                (is_reached, state) = goal.check(bundle);
                reached_at = is_reached.then(|| reached_at.unwrap_or_else(Instant::now));
                if !bundle.has_error || matches!(goal, Goal::Stopped) {
                    sound_at = Instant::now();
                }
            }
            let has_failed = latest.as_ref().is_some_and(|it| it.last_failure.is_some());
            match (reached_at, goal) {
                (Some(at), Goal::Ready(_)) if has_failed && at.elapsed() < SETTLE_TIME => {}
                (Some(_), _) => return Ok(()),
                _ if begin.elapsed() >= self.limit() || sound_at.elapsed() >= NO_ROOM_TIME_MAX => {
                    let why = client.why(id).await?;
                    let nodes = why
                        .nodes
                        .iter()
                        .filter(|_| why.unplaceable > 0)
                        .map(|it| format!("{}  {}", it.host, it.reason));
                    let waits = why.waits.into_iter().filter(|_| why.unplaceable == 0);
                    let reasons =
                        why.overall.into_iter().chain(waits).chain(nodes).map(|it| plain(&it));
                    let failure = Failure::unfinished(format_args!(
                        "{name}: {state} after {}",
                        seconds(begin.elapsed())
                    ));
                    let logs = session.command(&format!("logs {}", session.id(id)));
                    return Err(reasons
                        .fold(failure, Failure::detail)
                        .hint(format_args!("See its output: {logs}"))
                        .into());
                }
                _ => {}
            }
            checks.show(&format!("{name}: "), id, session).await?;
            session.output.status(format_args!("{name}: {state}"));
        }
    }
}

impl Goal {
    /// Whether the bundle is as it should be now, and its state in words.
    fn check(self, bundle: &Bundle) -> (bool, String) {
        let (completed, ready) = (bundle.completed, bundle.started() as u32 + bundle.completed);
        let all = bundle.bundle_executions.len() as u32 + bundle.preparing;
        match self {
            Goal::Ready(requested) => {
                let wanted = bundle.scale_for(requested);
                (ready == wanted, format!("{ready} of {wanted} ready"))
            }
            Goal::Completed(wanted) => {
                (completed >= wanted, format!("{completed} of {wanted} completed"))
            }
            Goal::Stopped => (all == 0, format!("{all} still stopping")),
        }
    }
}

/// Only a node knows whether the image brings a check. A file that switches it off has chosen so.
async fn advise_check(step: &Step<'_>, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    if field(&step.service.definition, "healthcheck").is_none()
        && retry(|| client.why(&step.id)).await?.has_check == Some(false)
    {
        session.output.note(format_args!(
            "{}: has no health check, so a broken release can go unnoticed; add healthcheck.test to \
             the service",
            step.service.name
        ));
    }
    Ok(())
}

fn can_overlap(step: &Step<'_>) -> bool {
    let conf = conduct_bundle::conf::read(
        step.bundle.text.as_deref().unwrap_or_default(),
        step.configuration.text.as_deref(),
    );
    conf.descriptor.is_some_and(|it| it.can_overlap())
}

async fn scale(id: &str, instances: u32, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let request = || async {
        match client.scale(id, instances, None, false).await {
            // It is stored, and callers wait for its effect. A second request would run a job again.
            Err(error) if error.status() == Some(504) && instances > 0 => Ok(None),
            answer => answer.map(Some),
        }
    };
    session.answer(retry(request)).await.map(drop)
}
