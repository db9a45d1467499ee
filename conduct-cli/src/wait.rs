//! Waiting for the effect of a request. Each change of an instance is printed when it happens.

use std::time::Duration;

use conduct_api::{Bundle, Execution, LogQuery, Why};
use conduct_model::SortedMap;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, count, plain, seconds};

/// How often the status line counts down.
const REDRAW: Duration = Duration::from_secs(1);

/// An error from before the request may be shown for so long.
const OLD_ERROR: Duration = Duration::from_secs(10);

/// A node may say in a moment that it has room: an instance on it is ending, or it has just joined.
const NO_ROOM_PATIENCE: Duration = Duration::from_secs(2);

/// After this time one failed start is reported, if no instance is ready.
const CRASH_PATIENCE: Duration = Duration::from_secs(2);

/// Nodes learn of a request at different times. Another scale that stays longer is a later request.
const OTHER_SCALE_PATIENCE: Duration = Duration::from_secs(3);

/// A node can hear of a failure before it hears that the instance has ended, and has no output of an
/// ended instance until then.
const OUTPUT_PATIENCE: Duration = Duration::from_secs(2);

/// Nodes report a start check after five seconds.
const CHECKS_FIRST_LOOK: Duration = Duration::from_secs(4);
const CHECKS_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The output of a check may differ in each try.
const CHECKS_PAUSE: Duration = Duration::from_secs(10);

/// Of the output of an instance that failed.
const SHOWN_LINES: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// So many instances are ready or have completed, and no others are left.
    Ready(u32),
    /// A node has the archive.
    Loaded,
    /// No node has the archive.
    Removed,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub end: End,
    /// As it was seen last.
    pub bundle: Option<Bundle>,
    pub took: Duration,
}

#[derive(Debug)]
pub(crate) enum End {
    Reached,
    Timeout,
    /// Instances are missing that no node can take, and no others are on their way.
    NoRoom(Box<Why>),
    /// Its starts failed. The cluster tries again.
    Failed,
}

/// `before` is the bundle before the request: its instances and its error are not shown again.
pub(crate) async fn wait(
    session: &mut Session<'_>,
    id: &str,
    before: Option<&Bundle>,
    mut goal: Goal,
    limit: Duration,
) -> Result<Outcome, Error> {
    let client = session.client()?;
    let mut watch = client.watch().only(id);
    let begin = Instant::now();
    let mut instances = Instances::default();
    instances.update(before, Duration::ZERO);
    let mut bundle: Option<Bundle> = None;
    let mut has_old_error = before.is_some_and(|it| it.has_error);
    let (mut error_since, mut other_since) = (None, None);
    let end = loop {
        if let Some(all) = watch.next((Instant::now() + REDRAW).min(begin + limit)).await? {
            bundle = all.into_iter().find(|bundle| bundle.bundle_id == id);
            if let Goal::Ready(scale) = &mut goal {
                *scale = bundle.as_ref().map_or(*scale, |it| it.scale_for(*scale));
                let lines = instances.update(bundle.as_ref(), begin.elapsed());
                lines.iter().for_each(|line| session.output.note(line));
            }
            if goal.is_reached(bundle.as_ref()) {
                break End::Reached;
            }
        } else if begin.elapsed() >= limit {
            break End::Timeout;
        }
        if let Some((scale, bundle)) = goal.other_scale(bundle.as_ref()) {
            let since = *other_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= OTHER_SCALE_PATIENCE {
                let (name, scale) =
                    (plain(bundle.name()), count(scale as usize, "instance", "instances"));
                let message = format!("another request has set {name} to {scale}");
                let reference = session.reference(bundle).await?;
                let events = session.command(&format!("events {reference}"));
                return Err(Failure::new(Exit::Refused, message)
                    .hint(format_args!("See who: {events}"))
                    .into());
            }
        } else {
            other_since = None;
        }
        let has_error = bundle.as_ref().is_some_and(|it| it.has_error);
        has_old_error &= has_error && begin.elapsed() < OLD_ERROR;
        let has_crashed =
            bundle.as_ref().is_some_and(|it| it.last_failure.is_some() && it.started() == 0);
        match goal {
            Goal::Ready(1..) if has_crashed && begin.elapsed() >= CRASH_PATIENCE => {
                break End::Failed;
            }
            Goal::Ready(scale) if scale > 0 && has_error && !has_old_error => {
                let since = *error_since.get_or_insert_with(Instant::now);
                let ready = bundle.as_ref().map_or(0, Bundle::started) as u32;
                let has_failed = bundle.as_ref().is_some_and(|it| it.last_failure.is_some());
                match client.why(id).await {
                    // Another error has ended meanwhile, or keeps no instance from starting.
                    Ok(why) if why.unplaceable == 0 && !has_failed => {}
                    Ok(why) if why.unplaceable == 0 => break End::Failed,
                    Ok(why)
                        if ready + why.unplaceable >= scale
                            && since.elapsed() >= NO_ROOM_PATIENCE =>
                    {
                        break End::NoRoom(Box::new(why));
                    }
                    // Servers of others cannot say why.
                    Err(_) if begin.elapsed() >= OLD_ERROR => break End::Failed,
                    _ => {}
                }
            }
            _ => error_since = None,
        }
        let left = limit.saturating_sub(begin.elapsed()).as_secs();
        session.output.status(format_args!("{} ({left} s left)", goal.status(bundle.as_ref())));
    };
    Ok(Outcome { end, bundle, took: begin.elapsed() })
}

/// Prints the health checks that fail, and why no node takes an instance, while a command waits for a release.
pub(crate) struct FailingChecks {
    next_look: Instant,
    shown: Vec<String>,
}

impl FailingChecks {
    pub(crate) fn new() -> FailingChecks {
        FailingChecks { next_look: Instant::now() + CHECKS_FIRST_LOOK, shown: Vec::new() }
    }

    /// Asks the cluster only now and then, so it can be called in any loop.
    pub(crate) async fn show(
        &mut self,
        prefix: &str,
        id: &str,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        if Instant::now() < self.next_look {
            return Ok(());
        }
        let answer = session.client()?.why(id).await;
        self.next_look = Instant::now() + CHECKS_LOOK_INTERVAL;
        // The wait itself reports a node that does not answer.
        let Ok(why) = answer else { return Ok(()) };
        let mut problems = why.failing_checks;
        if why.unplaceable > 0 {
            let reasons: conduct_model::SortedSet<_> =
                why.nodes.iter().map(|it| &it.reason).collect();
            problems
                .extend(reasons.into_iter().map(|it| format!("no node takes an instance: {it}")));
        }
        for check in problems.iter().filter(|it| !self.shown.contains(it)) {
            session.output.note(format_args!("{prefix}{}", plain(check)));
            self.next_look = Instant::now() + CHECKS_PAUSE;
        }
        self.shown = problems;
        Ok(())
    }
}

/// A failure with the last lines that the bundle wrote.
pub(crate) async fn with_output(
    message: &str,
    id: &str,
    session: &mut Session<'_>,
) -> Result<Failure, Error> {
    let query = LogQuery { count: Some(SHOWN_LINES), previous: true, ..LogQuery::default() };
    let begin = Instant::now();
    let mut lines: Vec<String> = loop {
        match session.client()?.logs(id, &query).await {
            Ok(lines) if lines.is_empty() && begin.elapsed() < OUTPUT_PATIENCE => {
                tokio::time::sleep(OUTPUT_PATIENCE / 10).await;
            }
            Ok(lines) => break lines.iter().map(|it| plain(&it.message)).collect(),
            Err(error) => break vec![plain(&format!("could not read its output: {error}"))],
        }
    };
    lines.dedup();
    let logs = session.command_for("logs", id).await? + " --previous";
    let failure = lines.iter().fold(Failure::new(Exit::Failed, plain(message)), Failure::detail);
    Ok(failure.hint(format_args!("All output: {logs}")))
}

impl Goal {
    fn is_reached(self, bundle: Option<&Bundle>) -> bool {
        match (self, bundle) {
            (Goal::Ready(0), bundle) => bundle.is_none_or(|it| it.bundle_executions.is_empty()),
            (Goal::Ready(scale), Some(bundle)) => {
                let completed = if bundle.has_error { 0 } else { bundle.completed };
                bundle.started() + completed as usize == scale as usize
                    && !bundle.bundle_executions.iter().any(is_stopping)
            }
            (Goal::Loaded, Some(bundle)) => !bundle.bundle_installations.is_empty(),
            (Goal::Removed, bundle) => bundle.is_none_or(|it| it.bundle_installations.is_empty()),
            (Goal::Ready(_) | Goal::Loaded, None) => false,
        }
    }

    fn other_scale(self, bundle: Option<&Bundle>) -> Option<(u32, &Bundle)> {
        let scale = bundle?.bundle_scale.as_ref()?.scale;
        matches!(self, Goal::Ready(wanted) if wanted != scale).then_some((scale, bundle?))
    }

    fn status(self, bundle: Option<&Bundle>) -> String {
        let ready = bundle.map_or(0, Bundle::started);
        let all = bundle.map_or(0, |it| it.bundle_executions.len());
        match self {
            Goal::Ready(scale) if ready < scale as usize => format!("{ready} of {scale} ready"),
            Goal::Ready(scale) => {
                format!(
                    "waiting for {} to stop",
                    count(all - scale as usize, "instance", "instances")
                )
            }
            Goal::Loaded => "waiting for a node to check the archive".to_owned(),
            Goal::Removed => {
                let nodes = bundle.map_or(0, |it| it.bundle_installations.len());
                format!("waiting for {} to remove it", count(nodes, "node", "nodes"))
            }
        }
    }
}

fn is_stopping(execution: &Execution) -> bool {
    execution.state == "stopping"
}

/// The instances that were seen, by id.
#[derive(Debug, Default)]
struct Instances {
    known: SortedMap<String, Seen>,
    looked_at: Option<Duration>,
}

#[derive(Debug)]
struct Seen {
    address: String,
    since: Duration,
    /// An instance that stops is not ready any more, but has been.
    was_ready: bool,
}

impl Instances {
    /// Takes the next list, and returns a line for each instance that became ready or ended.
    fn update(&mut self, bundle: Option<&Bundle>, now: Duration) -> Vec<String> {
        let mut lines = Vec::new();
        let mut gone = std::mem::take(&mut self.known);
        let looked_at = self.looked_at.replace(now);
        for execution in bundle.map_or(&[][..], |it| &it.bundle_executions) {
            let id = match execution.instance.as_str() {
                "" => format!("{} {:?}", execution.host, execution.pid),
                id => id.to_owned(),
            };
            let mut seen = gone.remove(&id).unwrap_or_else(|| Seen {
                address: address(execution),
                // One that is ready at once came between two looks.
                since: looked_at.filter(|_| execution.is_started).unwrap_or(now),
                was_ready: is_stopping(execution),
            });
            if !execution.endpoints.is_empty() {
                // Its ports are known a moment later than itself.
                seen.address = address(execution);
            }
            if execution.is_started && !seen.was_ready {
                seen.was_ready = true;
                if looked_at.is_some() {
                    let took = seconds(now.saturating_sub(seen.since));
                    lines.push(format!("  {}  ready after {took}", seen.address));
                }
            }
            self.known.insert(id, seen);
        }
        for Seen { address, was_ready, .. } in gone.values() {
            let what = match *was_ready {
                true => "stopped",
                false if bundle.is_some_and(|it| it.completed > 0) => "ended",
                false => "ended before it was ready,",
            };
            lines.push(format!("  {address}  {what} after {}", seconds(now)));
        }
        lines
    }
}

/// The host and the first port, which tells instances on one host apart.
fn address(execution: &Execution) -> String {
    let host = plain(&execution.host);
    match execution.endpoints.values().find(|it| it.host_port != 0) {
        Some(ports) => format!("{host}:{}", ports.host_port),
        None => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn bundle(executions: &[(&str, bool)], installations: usize) -> Bundle {
        let execution = |(host, ready): &(&str, bool)| {
            let endpoints = json!({"web": {"bindPort": 1, "hostPort": 10_000}});
            json!({"host": host, "pid": 1, "isStarted": ready, "endpoints": endpoints})
        };
        let value = json!({
            "bundleId": "0a",
            "bundleScale": {"scale": 2},
            "bundleExecutions": executions.iter().map(execution).collect::<Vec<_>>(),
            "bundleInstallations": vec![json!({}); installations],
        });
        serde_json::from_value(value).expect("a bundle")
    }

    #[test]
    fn a_goal_is_reached_exactly() {
        let two = bundle(&[("a", true), ("b", true)], 1);
        let starting = bundle(&[("a", true), ("b", false)], 0);
        let none = bundle(&[], 0);
        for (goal, seen, is_reached) in [
            (Goal::Ready(2), Some(&two), true),
            (Goal::Ready(1), Some(&two), false),
            (Goal::Ready(2), Some(&starting), false),
            (Goal::Ready(1), None, false),
            (Goal::Ready(0), Some(&starting), false),
            (Goal::Ready(0), Some(&none), true),
            (Goal::Ready(0), None, true),
            (Goal::Loaded, Some(&two), true),
            (Goal::Loaded, Some(&none), false),
            (Goal::Removed, Some(&two), false),
            (Goal::Removed, None, true),
        ] {
            assert_eq!(goal.is_reached(seen), is_reached, "{goal:?} {seen:?}");
        }
    }

    #[test]
    fn each_change_of_an_instance_is_told_once() {
        let mut instances = Instances::default();
        let mut update = |executions: &[(&str, bool)], at: u64| {
            instances.update(Some(&bundle(executions, 1)), Duration::from_millis(at)).join("\n")
        };
        assert_eq!(update(&[("a", true), ("b", false)], 400), "");
        assert_eq!(update(&[("a", true), ("b", true)], 1_600), "  b:10000  ready after 1.2 s");
        assert_eq!(update(&[("a", false), ("b", true)], 1_700), "");
        assert_eq!(update(&[("b", true), ("c", false)], 2_000), "  a:10000  stopped after 2.0 s");
        assert_eq!(
            update(&[("b", true)], 2_100),
            "  c:10000  ended before it was ready, after 2.1 s"
        );
    }
}
