//! Starts a rollout and follows it. The cluster carries it out, so this program may end at any time.

use std::time::Duration;

use conduct_api::{Rollout, RolloutStart, RolloutState, RolloutStrategy};
use conduct_model::Span;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::wait::{FailingChecks, with_output};
use crate::{Exit, Failure, count, plain, seconds};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The node may be restarting, and the next one may not know the rollout yet.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// After the end, the instances that lost need a moment to leave the routes.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(5);

/// An instance may find room in a moment, because another one is ending.
const PROBLEM_TIME_MIN: Duration = Duration::from_secs(2);

const WAIT_SECONDS: u32 = 1800;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct FollowOptions {
    /// Seconds to wait for the end. The rollout goes on afterwards
    #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECONDS)]
    wait_timeout: u32,
    /// Wait until the rollout has ended; this is the default
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Return when the cluster has accepted the rollout
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Rollout")]
pub(crate) struct RolloutOptions {
    /// rolling, blue-green or canary
    #[arg(long, value_name = "NAME", default_value = "rolling", value_parser = strategy)]
    strategy: RolloutStrategy,
    /// Number of instances at the end [default: as before, or 1]
    #[arg(long, value_name = "NUMBER")]
    scale: Option<u32>,
    /// Instances that may run beyond the scale [default: 1; 0 with volumes or ports of the node]
    #[arg(long, value_name = "NUMBER")]
    max_surge: Option<u32>,
    /// Instances that may be missing [default: 0; 1 without a surge]
    #[arg(long, value_name = "NUMBER")]
    max_unavailable: Option<u32>,
    /// Pause when so many instances are replaced; with blue-green, before requests are switched
    #[arg(long, value_name = "NUMBER")]
    pause_after: Option<u32>,
    /// How long a new instance must be ready before the next step [default: 0s]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    min_ready: Option<u64>,
    /// How long the old release stays after the last step [default: 2s; 8s with routes or published
    /// ports; 30s with blue-green]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    monitor: Option<u64>,
    /// Go back after so long without progress [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    deadline: Option<u64>,
    /// Go back if fewer requests succeed, and the old release is better [default: 99]
    #[arg(long, value_name = "PERCENT")]
    min_success: Option<f64>,
    /// Go back if more than 1 % of the requests take longer, and the old release is faster
    #[arg(long, value_name = "TIME", value_parser = millis)]
    max_p99: Option<u64>,
    /// The canary's shares of the requests [default: 5,25,50]
    #[arg(long, value_name = "PERCENT,…", value_delimiter = ',')]
    steps: Vec<u8>,
    /// How long each step of the canary lasts [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    interval: Option<u64>,
    /// Keep each caller with one release during the canary, by a cookie
    #[arg(long)]
    sticky: bool,
    /// Wait for other rollouts of the project, instead of being refused
    #[arg(long)]
    queue: bool,
    #[command(flatten)]
    follow: FollowOptions,
}

fn strategy(text: &str) -> Result<RolloutStrategy, &'static str> {
    serde_json::from_value(json!(text))
        .map_err(|_| "the strategies are rolling, blue-green and canary")
}

pub(crate) fn millis(text: &str) -> Result<u64, &'static str> {
    let has_unit = text.ends_with(char::is_alphabetic) || text == "0";
    let millis = conduct_hocon::Value::string(text).as_duration_ms().ok();
    millis.filter(|_| has_unit).ok_or("give a time with its unit, such as 500ms, 30s or 10m")
}

impl RolloutOptions {
    pub(crate) fn wait_options(&self) -> WaitOptions {
        WaitOptions { wait_timeout: self.follow.wait_timeout, no_wait: self.follow.no_wait }
    }

    pub(crate) fn queued_if(&self, is_queued: bool) -> RolloutOptions {
        RolloutOptions { queue: self.queue || is_queued, ..self.clone() }
    }

    /// Whether an option says how to replace instances.
    pub(crate) fn has_plan(&self) -> bool {
        let counts = [self.scale, self.max_surge, self.max_unavailable, self.pause_after];
        let times = [self.min_ready, self.monitor, self.deadline, self.max_p99, self.interval];
        self.strategy != RolloutStrategy::Rolling
            || counts.iter().any(Option::is_some)
            || times.iter().any(Option::is_some)
            || self.min_success.is_some()
            || !self.steps.is_empty()
            || self.sticky
            || self.queue
    }

    pub(crate) const fn waits(&self) -> bool {
        !self.follow.no_wait
    }

    /// Replaces `old` by `new`, which are ids, and prints the result.
    pub(crate) async fn carry_out(
        &self,
        old: Option<&str>,
        new: &str,
        session: &mut Session<'_>,
    ) -> Result<Exit, Error> {
        let start = RolloutStart {
            bundle: new.to_owned(),
            replace: old.map(str::to_owned),
            scale: self.scale,
            queue: self.queue,
            strategy: self.strategy,
            max_surge: self.max_surge,
            max_unavailable: self.max_unavailable,
            pause_after: self.pause_after,
            min_ready_ms: self.min_ready,
            monitor_ms: self.monitor,
            deadline_ms: self.deadline,
            min_success: self.min_success,
            max_p99_ms: self.max_p99,
            steps: self.steps.clone(),
            interval_ms: self.interval,
            sticky: self.sticky,
        };
        let client = session.client()?;
        let rollout = session.checked(client.start_rollout(&start)).await?;
        if session.is_for_people() {
            let headline = headline(&rollout, session);
            session.output.note(headline);
        }
        self.follow.finish(rollout, self.pause_after.is_some(), session).await
    }
}

pub(crate) fn headline(rollout: &Rollout, session: &Session<'_>) -> String {
    let (service, new) = (session.label(&rollout.service), session.id(&rollout.new));
    match &rollout.old {
        Some(old) if *old == rollout.new && session.named_project.is_some() => {
            format!("{service}  restart")
        }
        Some(old) if *old == rollout.new => format!("{service}  restart of {new}"),
        Some(old) => format!("{service}  {} → {new}", session.id(old)),
        None => format!("{service}  first release {new}"),
    }
}

impl Default for FollowOptions {
    fn default() -> FollowOptions {
        FollowOptions { wait_timeout: WAIT_SECONDS, wait: true, no_wait: false }
    }
}

impl FollowOptions {
    /// Waits for the end of a rollout as the options say, and prints the result.
    pub(crate) async fn finish(
        &self,
        mut rollout: Rollout,
        expects_pause: bool,
        session: &mut Session<'_>,
    ) -> Result<Exit, Error> {
        let begin = Instant::now();
        if !self.no_wait {
            let limit = Duration::from_secs(self.wait_timeout.into());
            rollout = follow(rollout, expects_pause, limit, session).await?;
        }
        let (service, new) = (session.label(&rollout.service), session.id(&rollout.new));
        let ready = count(rollout.new_ready as usize, "instance", "instances");
        let subject = if session.named_project.is_some() {
            service.clone()
        } else {
            format!("{service} {new}")
        };
        let (text, next) = match rollout.state {
            RolloutState::Succeeded => (
                format!("{subject} runs with {ready}, after {}.\n", seconds(begin.elapsed())),
                None,
            ),
            RolloutState::Paused if expects_pause => {
                (format!("The rollout of {service} is paused.\n"), Some(("Go on", "resume")))
            }
            _ if self.no_wait => {
                (format!("The rollout of {service} is accepted.\n"), Some(("Follow it", "show")))
            }
            _ => {
                session.show("", &json!(rollout))?;
                return Err(failure(&rollout, session).await?.into());
            }
        };
        session.show(if session.output.quiet { "" } else { &text }, &json!(rollout))?;
        if let Some((purpose, action)) = next {
            session.hint(format_args!(
                "{purpose}: {}",
                session.command(&format!("rollout {action} {service}"))
            ));
        }
        Ok(Exit::Done)
    }
}

/// Prints each step, until the rollout has ended or `limit` is over.
pub(crate) async fn follow(
    mut rollout: Rollout,
    expects_pause: bool,
    limit: Duration,
    session: &mut Session<'_>,
) -> Result<Rollout, Error> {
    let (client, begin) = (session.client()?, Instant::now());
    let (mut answered_at, mut open_at, mut sound_at) = (begin, begin, begin);
    let (mut last_message, mut last_problem) = (String::new(), None);
    let mut checks = FailingChecks::new();
    loop {
        let has_leaving = rollout.old.as_ref() != Some(&rollout.new)
            && match rollout.state {
                RolloutState::Succeeded => rollout.old_ready > 0,
                RolloutState::RolledBack => rollout.new_ready > 0,
                _ => false,
            };
        let is_over =
            rollout.ended_at.is_some() && (!has_leaving || open_at.elapsed() >= LEAVE_TIME_MAX);
        if is_over
            || begin.elapsed() >= limit
            || (expects_pause && rollout.state == RolloutState::Paused)
        {
            return Ok(rollout);
        }
        if rollout.ended_at.is_none() {
            open_at = Instant::now();
            // Each rollout is queued until its owner has seen it.
            let is_news =
                rollout.state != RolloutState::Queued || begin.elapsed() >= PROBLEM_TIME_MIN;
            if is_news && rollout.message != last_message {
                last_message.clone_from(&rollout.message);
                session.output.note(format_args!("  {}", plain(&rollout.message)));
            }
        }
        match &rollout.problem {
            None => sound_at = Instant::now(),
            Some(problem)
                if sound_at.elapsed() >= PROBLEM_TIME_MIN && rollout.problem != last_problem =>
            {
                let why = session.command(&format!("why {}", session.id(&rollout.new)));
                session.output.warning(format_args!("{}; see: {why}", plain(problem)));
                last_problem.clone_from(&rollout.problem);
            }
            Some(_) => {}
        }
        checks.show("  ", &rollout.new, session).await?;
        session.output.status(format_args!(
            "{} new and {} old instances ready ({})",
            rollout.new_ready,
            rollout.old_ready,
            Span::secs(begin.elapsed().as_secs())
        ));
        sleep(POLL_INTERVAL).await;
        match client.rollout(&rollout.id).await {
            Ok(now) => (rollout, answered_at) = (now, Instant::now()),
            Err(error)
                if answered_at.elapsed() < OUTAGE_MAX
                    && (error.is_connection() || matches!(error.status(), Some(404 | 503))) => {}
            Err(error) => {
                return Err(session.explain(error).hint(goes_on(&rollout, session)).into());
            }
        }
    }
}

fn goes_on(rollout: &Rollout, session: &Session<'_>) -> String {
    format!(
        "The rollout goes on. See it: {}",
        session.command(&format!("rollout show {}", plain(&rollout.service)))
    )
}

/// Why a rollout has not succeeded.
pub(crate) async fn failure(
    rollout: &Rollout,
    session: &mut Session<'_>,
) -> Result<Failure, Error> {
    let (service, message) = (session.label(&rollout.service), plain(&rollout.message));
    match rollout.state {
        RolloutState::RolledBack => {
            let text = format!("the rollout of {service} failed: {message}");
            let failure = match rollout.has_failed {
                true => with_output(&text, &rollout.new, session).await?,
                false => Failure::new(Exit::Failed, text),
            };
            Ok(failure.hint(match rollout.old.as_ref().filter(|_| rollout.old_ready > 0) {
                Some(old) => format!("Rolled back: {service} {} runs.", session.id(old)),
                None => format!("Rolled back: no instance of {service} is ready."),
            }))
        }
        RolloutState::Refused => {
            Ok(Failure::new(Exit::Refused, format_args!("the rollout of {service} was {message}"))
                .hint("To wait for it, add --queue."))
        }
        _ => {
            let failure = Failure::unfinished(format_args!(
                "the rollout of {service} has not ended: {message}"
            ));
            Ok(rollout
                .problem
                .iter()
                .map(|it| plain(it))
                .fold(failure, Failure::detail)
                .hint(goes_on(rollout, session)))
        }
    }
}

/// The rollouts of a service, oldest first. There is at least one.
pub(crate) async fn of_service(
    service: &str,
    session: &mut Session<'_>,
) -> Result<Vec<Rollout>, Error> {
    let (client, service) = (session.client()?, session.qualify(service).await?);
    let mut rollouts = session.answer(client.rollouts()).await?;
    let service = match rollouts.iter().any(|it| it.service == service) {
        true => service,
        false => session.bundle(&service).await?.name().to_owned(),
    };
    rollouts.retain(|it| it.service == service);
    // The steps of applies are listed last, however old they are.
    let is_stale = |it: &Rollout| it.is_step && it.ended_at.is_some();
    let latest = rollouts.iter().filter(|it| !it.is_step).map(|it| it.started_at).max();
    rollouts.retain(|it| !is_stale(it) || Some(it.started_at) > latest);
    if rollouts.is_empty() {
        let failure =
            Failure::new(Exit::NotFound, format_args!("{} has had no rollout", plain(&service)));
        return Err(failure.hint("conduct deploy starts one.").into());
    }
    Ok(rollouts)
}
