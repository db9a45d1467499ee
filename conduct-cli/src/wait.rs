//! Waits for a request to take effect, printing instance state changes as they happen.

use std::time::Duration;

use conduct_api::{Bundle, Diagnosis, Execution, LogQuery};
use conduct_model::SortedMap;
use conduct_model::errors::with_causes;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, format_seconds, pluralize};

/// Interval between updates of the countdown in the status line.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// How long a waiting command ignores an error that the bundle already had before the command's
/// request.
const STALE_ERROR_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a command waits for capacity before it fails, if no node can fit an instance. Capacity
/// may appear shortly, because another instance is about to stop or a node has just joined.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a command waits before it fails because an instance has crashed and no other instance
/// is ready.
const CRASH_REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long a new replica count may take to reach every node. If a node still reports a different
/// count after this time, the CLI assumes that a later request has changed the count again.
const SCALE_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for a failed instance's logs. A node can only serve them once it knows that the
/// instance has exited, and that news can arrive after the failure is reported.
const LOGS_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before the CLI first polls for failing health checks. Polling right away would find
/// nothing, because nodes wait five seconds before they report a failing startup check.
const CHECKS_INITIAL_DELAY: Duration = Duration::from_secs(4);
const CHECKS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between messages about failing health checks. Suppressing duplicates is not
/// enough, because a check's output may differ on every attempt.
const CHECKS_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Number of log lines to show for a failed instance.
const LOG_TAIL_LINES: u32 = 10;

/// The bundle state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Exactly this many instances are ready or have completed, and none are still stopping.
    Ready(u32),
    /// At least one node stores the bundle archive.
    Loaded,
    /// No node stores the bundle archive anymore.
    Removed,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub status: WaitStatus,
    /// The last observed state of the bundle.
    pub bundle: Option<Bundle>,
    pub elapsed: Duration,
}

#[derive(Debug)]
pub(crate) enum WaitStatus {
    Reached,
    Timeout,
    /// The remaining instances cannot be placed on any node, and no others are starting.
    NoCapacity(Box<Diagnosis>),
    /// The bundle's instances failed to start. The cluster keeps retrying.
    Failed,
}

/// Waits until a bundle reaches `goal`, fails or times out. `before` is the bundle's state before
/// the request. Instances and errors that already existed then are not reported.
pub(crate) async fn wait(
    session: &mut Session<'_>,
    id: &str,
    before: Option<&Bundle>,
    mut goal: Goal,
    limit: Duration,
) -> Result<Outcome, Error> {
    let client = session.client()?;
    let mut watch = client.watch().only(id);
    let started_at = Instant::now();
    let mut instances = InstanceTracker::default();
    instances.update(before, Duration::ZERO);
    let mut bundle: Option<Bundle> = None;
    let mut has_stale_error = before.is_some_and(|bundle| bundle.has_error);
    let mut error_since = None;
    let mut conflict_since = None;
    let mut unloaded_since = None;

    let status = loop {
        if let Some(all) =
            watch.next((Instant::now() + REDRAW_INTERVAL).min(started_at + limit)).await?
        {
            bundle = all.into_iter().find(|bundle| bundle.bundle_id == id);
            unloaded_since = bundle.is_none().then(|| unloaded_since.unwrap_or_else(Instant::now));
            if let Goal::Ready(scale) = &mut goal {
                *scale = bundle.as_ref().map_or(*scale, |bundle| bundle.scale_for(*scale));
                let lines = instances.update(bundle.as_ref(), started_at.elapsed());
                lines.iter().for_each(|line| session.output.note(line));
            }
            if goal.is_reached(bundle.as_ref()) {
                break WaitStatus::Reached;
            }
        } else if started_at.elapsed() >= limit {
            break WaitStatus::Timeout;
        }

        if let (Some(before), Some(since), Goal::Ready(1..)) = (before, unloaded_since, &goal)
            && since.elapsed() >= SCALE_PROPAGATION_TIMEOUT
        {
            let message = format!("another request unloaded {}", before.display_name());
            let hint = "Load it again, and repeat this command.";
            return Err(Failure::new(Exit::Rejected, message).hint(hint).into());
        }

        if let Some((scale, bundle)) = goal.conflicting_scale(bundle.as_ref()) {
            let since = *conflict_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= SCALE_PROPAGATION_TIMEOUT {
                let name = bundle.display_name();
                let scale = pluralize(scale as usize, "instance", "instances");
                let message = format!("another request scaled {name} to {scale}");
                let reference = session.reference(bundle).await?;
                let events = session.command(&format!("events {reference}"));
                return Err(Failure::new(Exit::Rejected, message)
                    .hint(format_args!("See who: {events}"))
                    .into());
            }
        } else {
            conflict_since = None;
        }

        let has_error = bundle.as_ref().is_some_and(|bundle| bundle.has_error);
        has_stale_error &= has_error && started_at.elapsed() < STALE_ERROR_TIMEOUT;
        let has_crashed = bundle
            .as_ref()
            .is_some_and(|bundle| bundle.last_failure.is_some() && bundle.ready_count() == 0);
        match goal {
            Goal::Ready(1..) if has_crashed && started_at.elapsed() >= CRASH_REPORT_DELAY => {
                break WaitStatus::Failed;
            }
            Goal::Ready(scale) if scale > 0 && has_error && !has_stale_error => {
                let since = *error_since.get_or_insert_with(Instant::now);
                let reason = client.why(id).await.ok();
                if let Some(status) = judge_error(reason, bundle.as_ref(), scale, since, started_at)
                {
                    break status;
                }
            }
            _ => error_since = None,
        }

        let left = limit.saturating_sub(started_at.elapsed()).as_secs();
        session.output.status(format_args!("{} ({left} s left)", goal.status(bundle.as_ref())));
    };

    Ok(Outcome { status, bundle, elapsed: started_at.elapsed() })
}

/// Decides whether a bundle's error ends the wait for `scale` instances. `reason` is the cluster's
/// diagnosis, if it gave one.
fn judge_error(
    reason: Option<Diagnosis>,
    bundle: Option<&Bundle>,
    scale: u32,
    error_since: Instant,
    started_at: Instant,
) -> Option<WaitStatus> {
    let ready = bundle.map_or(0, Bundle::ready_count) as u32;
    let has_failed = bundle.is_some_and(|bundle| bundle.last_failure.is_some());
    match reason {
        // Without a failure, the error has since cleared, or doesn't prevent instances from starting.
        Some(reason) if reason.unplaceable == 0 => has_failed.then_some(WaitStatus::Failed),
        Some(reason)
            if ready + reason.unplaceable >= scale && error_since.elapsed() >= CAPACITY_TIMEOUT =>
        {
            Some(WaitStatus::NoCapacity(Box::new(reason)))
        }
        // Other servers, such as ConductR, have no `why` endpoint.
        None if started_at.elapsed() >= STALE_ERROR_TIMEOUT => Some(WaitStatus::Failed),
        _ => None,
    }
}

/// Reports failing health checks and placement failures while a command waits for a release.
pub(crate) struct FailingChecks {
    next_poll: Instant,
    reported: Vec<String>,
}

impl FailingChecks {
    pub(crate) fn new() -> FailingChecks {
        FailingChecks { next_poll: Instant::now() + CHECKS_INITIAL_DELAY, reported: Vec::new() }
    }

    /// Prints any new health check or placement failures. Polling is rate limited, so this is safe
    /// to call in a tight loop.
    pub(crate) async fn show(
        &mut self,
        prefix: &str,
        id: &str,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        if Instant::now() < self.next_poll {
            return Ok(());
        }

        let response = session.client()?.why(id).await;
        self.next_poll = Instant::now() + CHECKS_POLL_INTERVAL;
        // The caller's wait loop already reports an unreachable node.
        let Ok(reason) = response else { return Ok(()) };

        let mut problems = reason.failing_checks;
        if reason.unplaceable > 0 {
            let reasons: conduct_model::SortedSet<_> =
                reason.nodes.iter().map(|node| &node.reason).collect();
            problems.extend(
                reasons.into_iter().map(|reason| format!("cannot place an instance: {reason}")),
            );
        }

        for check in problems.iter().filter(|problem| !self.reported.contains(problem)) {
            session.output.note(format_args!("{prefix}{check}"));
            self.next_poll = Instant::now() + CHECKS_REPORT_INTERVAL;
        }
        self.reported = problems;
        Ok(())
    }
}

/// Builds a user-facing error that includes the bundle's last log lines.
pub(crate) async fn failure_with_logs(
    message: &str,
    id: &str,
    session: &mut Session<'_>,
) -> Result<Failure, Error> {
    let query = LogQuery { count: Some(LOG_TAIL_LINES), previous: true, ..LogQuery::default() };
    let started_at = Instant::now();
    let mut lines: Vec<String> = loop {
        match session.client()?.logs(id, &query).await {
            Ok(lines) if lines.is_empty() && started_at.elapsed() < LOGS_TIMEOUT => {
                tokio::time::sleep(LOGS_TIMEOUT / 10).await;
            }
            Ok(lines) => break lines.into_iter().map(|line| line.message).collect(),
            Err(error) => {
                break vec![format!("could not read its output: {}", with_causes(&error))];
            }
        }
    };
    lines.dedup();

    let logs = session.command_for("logs", id).await? + " --previous";
    let failure = Failure::new(Exit::Failed, message).details(lines);
    Ok(failure.hint(format_args!("Full logs: {logs}")))
}

impl Goal {
    fn is_reached(self, bundle: Option<&Bundle>) -> bool {
        match (self, bundle) {
            (Goal::Ready(0), bundle) => {
                bundle.is_none_or(|bundle| bundle.bundle_executions.is_empty())
            }
            (Goal::Ready(scale), Some(bundle)) => {
                let completed = if bundle.has_error { 0 } else { bundle.completed };
                bundle.ready_count() + completed as usize == scale as usize
                    && !bundle.bundle_executions.iter().any(is_stopping)
            }
            (Goal::Loaded, Some(bundle)) => !bundle.bundle_installations.is_empty(),
            (Goal::Removed, bundle) => {
                bundle.is_none_or(|bundle| bundle.bundle_installations.is_empty())
            }
            (Goal::Ready(_) | Goal::Loaded, None) => false,
        }
    }

    fn conflicting_scale(self, bundle: Option<&Bundle>) -> Option<(u32, &Bundle)> {
        let scale = bundle?.bundle_scale.as_ref()?.scale;
        matches!(self, Goal::Ready(wanted) if wanted != scale).then_some((scale, bundle?))
    }

    fn status(self, bundle: Option<&Bundle>) -> String {
        let ready = bundle.map_or(0, Bundle::ready_count);
        let total = bundle.map_or(0, |bundle| bundle.bundle_executions.len());
        match self {
            Goal::Ready(scale) if ready < scale as usize => format!("{ready} of {scale} ready"),
            Goal::Ready(scale) => {
                format!(
                    "waiting for {} to stop",
                    pluralize(total - scale as usize, "instance", "instances")
                )
            }
            Goal::Loaded => "waiting for a node to check the archive".to_owned(),
            Goal::Removed => {
                let nodes = bundle.map_or(0, |bundle| bundle.bundle_installations.len());
                format!("waiting for {} to remove it", pluralize(nodes, "node", "nodes"))
            }
        }
    }
}

fn is_stopping(execution: &Execution) -> bool {
    execution.state == "stopping"
}

/// Tracks a bundle's instances by ID to detect state changes between polls.
#[derive(Debug, Default)]
struct InstanceTracker {
    known: SortedMap<String, TrackedInstance>,
    polled_at: Option<Duration>,
}

#[derive(Debug)]
struct TrackedInstance {
    address: String,
    since: Duration,
    /// Whether the instance has ever been ready. Remains set while it is stopping.
    was_ready: bool,
}

impl InstanceTracker {
    /// Records the bundle's latest state, and returns a message for each instance that became ready
    /// or exited.
    fn update(&mut self, bundle: Option<&Bundle>, now: Duration) -> Vec<String> {
        let mut lines = Vec::new();
        let mut gone = std::mem::take(&mut self.known);
        let polled_at = self.polled_at.replace(now);
        for execution in bundle.map_or(&[][..], |bundle| &bundle.bundle_executions) {
            let id = match execution.instance.as_str() {
                "" => format!("{} {:?}", execution.host, execution.pid),
                id => id.to_owned(),
            };
            let mut instance = gone.remove(&id).unwrap_or_else(|| TrackedInstance {
                address: address(execution),
                // An instance that is ready when first seen started after the previous poll.
                since: if execution.is_started { polled_at.unwrap_or(now) } else { now },
                was_ready: is_stopping(execution),
            });
            if !execution.endpoints.is_empty() {
                // Ports are reported slightly later than the instance itself.
                instance.address = address(execution);
            }
            if execution.is_started && !instance.was_ready {
                instance.was_ready = true;
                if polled_at.is_some() {
                    let took = format_seconds(now.saturating_sub(instance.since));
                    lines.push(format!("  {}  ready after {took}", instance.address));
                }
            }
            self.known.insert(id, instance);
        }

        for TrackedInstance { address, was_ready, .. } in gone.values() {
            let event = if *was_ready {
                "stopped"
            } else if bundle.is_some_and(|bundle| bundle.completed > 0) {
                "exited"
            } else {
                "exited before it was ready,"
            };
            lines.push(format!("  {address}  {event} after {}", format_seconds(now)));
        }
        lines
    }
}

/// Returns an instance's host and first port. The port distinguishes instances on the same host.
fn address(execution: &Execution) -> String {
    let host = &execution.host;
    match execution.endpoints.values().find(|ports| ports.host_port != 0) {
        Some(ports) => format!("{host}:{}", ports.host_port),
        None => host.clone(),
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
    fn goals_require_an_exact_match() {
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
    fn each_instance_change_is_reported_once() {
        let mut instances = InstanceTracker::default();
        let mut update = |executions: &[(&str, bool)], at: u64| {
            instances.update(Some(&bundle(executions, 1)), Duration::from_millis(at)).join("\n")
        };
        assert_eq!(update(&[("a", true), ("b", false)], 400), "");
        assert_eq!(update(&[("a", true), ("b", true)], 1_600), "  b:10000  ready after 1.2 s");
        assert_eq!(update(&[("a", false), ("b", true)], 1_700), "");
        assert_eq!(update(&[("b", true), ("c", false)], 2_000), "  a:10000  stopped after 2.0 s");
        assert_eq!(
            update(&[("b", true)], 2_100),
            "  c:10000  exited before it was ready, after 2.1 s"
        );
    }
}
