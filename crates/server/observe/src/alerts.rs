//! Built-in alerting for clusters without Prometheus.
//!
//! Each node evaluates its own [`Readings`] against the same conditions as the Prometheus rules
//! (`monitoring/alerts.yml` in `conduct-cli`). Alerts are stored in the replicated state, where
//! `conduct monitor alerts` and notifiers read them. The first voter also evaluates the
//! cluster-wide conditions.

use std::collections::VecDeque;
use std::time::Duration;

use conduct_access::identity::Keyring;
use conduct_admin::backups::offsite::{BackupProblems, backup_problems};
use conduct_admin::nodes::losses::{Risk, risks};
use conduct_api::{Alert, Problem, ReplicaStatus, Timestamp, paths};
use conduct_base::app::{App, PerView, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::first_voter;
use conduct_base::log::dropped_lines;
use conduct_base::openapi::List;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{PeerRequest, reachable};
use conduct_base::route::Route;
use conduct_model::errors::with_causes;
use conduct_model::{SortedMap, TimeSpan, WallTime};
use conduct_net::Sender;
use conduct_node::{Command, NodeType, Object, QuarantineReason, Status, View};
use conduct_traffic::domains::routes::{DomainAlert, domain_alerts};
use conduct_traffic::ingress::metrics::RequestMetrics;
use conduct_traffic::services::network::broken_tunnels;
use serde::{Deserialize, Serialize};

use crate::log_targets::progress::Progress;
use crate::metrics::{LocalVolume, Metrics, failing_disks, local_volumes, missing_instances};
use crate::problems::{ejections, find_problems};

const INTERVAL: Duration = Duration::from_secs(5);
const MINUTE: u64 = 60_000;
const DAY_SECONDS: f64 = 86_400.0;

/// Name of the replicated object that holds the cluster-wide [`AlertLog`], which the first
/// reachable voter maintains. Per-node alert logs use the node's ID as their name instead.
const CLUSTER: &str = "cluster";

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::ALERTS,
            list,
            "Lists the currently firing alerts, oldest first.",
        ),
        Route::get(
            Role::View,
            paths::PROBLEMS,
            list_problems,
            "Lists what is wrong now, grouped by root cause. Works without a quorum.",
        ),
    ]
}

/// Returns the `NoQuorum` alert if this node has lost quorum. The alert is computed on demand
/// instead of stored, because a node without quorum cannot write to the replicated state.
pub(crate) fn no_quorum_alert(view: &View) -> Option<Alert> {
    let is_fault = |reason| {
        !matches!(
            reason,
            QuarantineReason::Joining | QuarantineReason::Leaving | QuarantineReason::Left
        )
    };
    let quarantine = view.quarantine.as_ref().filter(|quarantine| is_fault(quarantine.reason))?;
    let host = host_of(view, view.node);
    let message = format!(
        "{host} can reach only {} of {} voters and is rejecting changes.",
        quarantine.reachable, quarantine.voters
    );
    Some(Alert { name: "NoQuorum".to_owned(), subject: host, message, since: Timestamp(wall()) })
}

pub(crate) fn firing(view: &View) -> Vec<Alert> {
    // Alerts recorded by a node that is down or has left are stale.
    let is_current = |name: &str| {
        let member = name.parse().ok().and_then(|key| view.members.get(&key));
        name == CLUSTER
            || member.is_some_and(|member| !matches!(member.status, Status::Down | Status::Left))
    };

    let logs = view.objects.iter::<AlertLog>().filter(|(name, _)| is_current(name));
    let recorded = logs.flat_map(|(_, log)| log.0).filter(|(_, resolved_at)| resolved_at.is_none());
    let mut all: Vec<Alert> =
        recorded.map(|(alert, _)| alert).chain(no_quorum_alert(view)).collect();
    all.sort_by_key(|alert| alert.since);
    all
}

async fn list(app: App, client: Client) -> Result<List<Alert>, ApiError> {
    let mut all = firing(&*app.view().await?);
    all.retain(|alert| {
        client.can_see(&alert.subject) || ["NoQuorum", "NodeDown"].contains(&alert.name.as_str())
    });
    Ok(List(all))
}

async fn list_problems(app: App, client: Client) -> Result<List<Problem>, ApiError> {
    Ok(List(current_problems(&*app.view().await?, Some(&client))))
}

pub(crate) fn current_problems(view: &View, client: Option<&Client>) -> Vec<Problem> {
    find_problems(view, &firing(view), client, wall())
}

/// Periodically evaluates the alert conditions and records changes until the daemon stops.
pub(crate) async fn watch(app: App) {
    let metrics = app.extension::<Metrics>();
    let mut evaluator = Evaluator::default();
    let known_risks = PerView::default();
    let mut logged_problem: Option<String> = None;

    loop {
        conduct_io::tasks::next_tick(INTERVAL).await;
        let view = app.node.latest_view();
        let now = wall();
        let is_new_minute = evaluator.is_new_minute(now);
        if is_new_minute
            && view
                .volumes
                .values()
                .any(|volume| volume.current().is_some_and(|copy| copy.node == view.node))
        {
            metrics.read_usage(&app).await;
        }

        let (broken_tunnels, tunnel_problem) = match broken_tunnels(&app, &view).await {
            Ok(broken) => (broken, None),
            Err(reason) => (Vec::new(), Some(reason)),
        };
        if tunnel_problem != logged_problem
            && let Some(reason) = &tunnel_problem
        {
            tracing::error!(reason, "no working tunnel to containers on other nodes");
        }
        logged_problem.clone_from(&tunnel_problem);

        let loss_risks = Vec::clone(&known_risks.get(&view, risks));
        let readings = Readings {
            broken_tunnels,
            tunnel_problem,
            loss_risks,
            ..Readings::collect(&app, &view)
        };
        let mut conditions = evaluator.evaluate(&readings, &host_of(&view, view.node), now);
        if !readings.down_members.is_empty() {
            evaluator.inhibit(&view, &readings, &mut conditions, now);
        }

        let logs = [
            (view.node.to_string(), Scope::Node, true),
            (CLUSTER.to_owned(), Scope::Cluster, view.is_first_voter()),
        ];
        for (name, scope, _) in
            logs.into_iter().filter(|(.., is_ours)| *is_ours && view.quarantine.is_none())
        {
            let before: AlertLog = view.objects.get(&name).unwrap_or_default();
            // An alert that is already firing skips its pending period after a restart or a change
            // of first voter.
            let is_known = |alert: &Alert| {
                before.0.iter().any(|(known, resolved_at)| {
                    resolved_at.is_none()
                        && (&known.name, &known.subject) == (&alert.name, &alert.subject)
                })
            };

            let firing: Vec<Alert> = conditions
                .iter()
                .filter(|condition| condition.scope == scope)
                .filter(|condition| condition.is_due || is_known(&condition.alert))
                .map(|condition| condition.alert.clone())
                .collect();
            let mut log = before.clone();
            log.update(firing, now, is_new_minute);
            if log != before
                && let Err(error) = record(&app, &view, &name, log).await
            {
                tracing::warn!(error, "could not record an alert");
            }
        }

        let is_gone = |name: &str| name.parse().is_ok_and(|key| !view.members.contains_key(&key));
        let gone = view
            .objects
            .iter::<AlertLog>()
            .filter(|(name, _)| view.is_first_voter() && is_gone(name));
        for change in gone.map(|(name, _)| Command::delete::<AlertLog>(name)).collect::<Vec<_>>() {
            if let Err(error) = app.send(change).await {
                tracing::warn!(
                    error = error.text,
                    "could not remove the alerts of a former member"
                );
            }
        }
    }
}

/// Writes an alert log to the replicated state. Agents cannot write it directly and forward the log
/// to a voter.
async fn record(app: &App, view: &View, name: &str, log: AlertLog) -> Result<(), String> {
    if view
        .members
        .get(&view.node)
        .and_then(|member| member.node_type)
        .is_none_or(NodeType::is_core)
    {
        return app.send(Command::set(name, &log)).await.map(drop).map_err(|error| error.text);
    }
    let voter =
        reachable(view, |key, _| view.voters.contains(key)).pop().ok_or("no voter is reachable")?;
    app.call(voter, log).await.map_err(|error| with_causes(&error))
}

/// A metric whose change over time is used in an alert condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trend {
    Restarts,
    Requests,
    Errors,
    DroppedLines,
    FreeBytes,
    Panics,
    DroppedDaemonLines,
}

impl Trend {
    /// Returns the length of the metric's evaluation window in minutes.
    const fn window_minutes(self) -> u64 {
        match self {
            Trend::Requests | Trend::Errors => 5,
            Trend::Restarts => 10,
            Trend::DroppedLines | Trend::FreeBytes | Trend::Panics | Trend::DroppedDaemonLines => {
                60
            }
        }
    }
}

/// Key of a time series: the metric, the name of the affected resource and, for services, the
/// spec.
type Series = (Trend, String, String);

/// Instance counts and crash loop state of a service, aggregated over its specs.
#[derive(Default)]
struct Service {
    desired: u32,
    missing: usize,
    is_crash_loop: bool,
}

/// A snapshot of the inputs to the alert conditions, as seen by this node.
#[derive(Default)]
struct Readings {
    down_members: Vec<String>,
    broken_tunnels: Vec<(String, u16)>,
    /// Hosts whose disk is failing or unresponsive.
    failing_disks: Vec<String>,
    /// The reason why this node has no working WireGuard tunnel, if any.
    tunnel_problem: Option<String>,
    loss_risks: Vec<(String, Risk)>,
    services: SortedMap<String, Service>,
    ejections: SortedMap<String, String>,
    volumes: Vec<LocalVolume>,
    failing_log_targets: Vec<String>,
    certificate_expires_at: WallTime,
    domains: Vec<DomainAlert>,
    backups: BackupProblems,
    trends: SortedMap<Series, f64>,
    /// The restart counters of the specs that were loaded in the last minute.
    new_specs: Vec<Series>,
}

impl Readings {
    fn collect(app: &App, view: &View) -> Readings {
        let down = view.members.iter().filter(|(_, member)| member.status == Status::Down);
        let mut readings = Readings {
            down_members: down.map(|(key, _)| host_of(view, *key)).collect(),
            certificate_expires_at: app.extension::<Keyring>().identity().validity().expires_at(),
            failing_disks: failing_disks(view).collect(),
            ejections: ejections(view),
            backups: if view.is_first_voter() {
                backup_problems(view)
            } else {
                BackupProblems::default()
            },
            domains: if view.is_first_voter() { domain_alerts(app, view) } else { Vec::new() },
            ..Readings::default()
        };

        for (id, spec) in &view.specs {
            if spec.scale() > 0 || !spec.instances.is_empty() {
                let service = readings.services.entry(spec.display_name()).or_default();
                service.desired += spec.scale();
                service.missing += missing_instances(spec);
                service.is_crash_loop |= spec.is_crash_loop;
                let series = (Trend::Restarts, spec.display_name(), id.short());
                if spec.loads.iter().all(|(_, at)| minutes_between(*at, wall()) == 0) {
                    readings.new_specs.push(series.clone());
                }
                readings.trends.insert(series, spec.restarts as f64);
            }
        }

        local_volumes(app, view, &app.extension::<Metrics>().usage())
            .into_iter()
            .for_each(|volume| readings.add_volume(volume));

        // Zero counters can be skipped, because a missing series is treated as 0.
        let counts = app.extension::<RequestMetrics>().request_counts();
        for counter in counts.into_iter().filter(|counter| counter.requests > 0) {
            for (trend, count) in
                [(Trend::Requests, counter.requests), (Trend::Errors, counter.errors)]
            {
                readings
                    .trends
                    .insert((trend, counter.service.clone(), counter.digest.clone()), count as f64);
            }
        }

        for (target, is_up, dropped) in app.extension::<Progress>().health() {
            readings.add(Trend::DroppedLines, &target, dropped);
            readings.failing_log_targets.extend((!is_up).then_some(target));
        }
        for (task, count) in conduct_io::tasks::panics() {
            readings.add(Trend::Panics, task, count);
        }
        readings.add(Trend::DroppedDaemonLines, "", dropped_lines());

        readings
    }

    fn add(&mut self, trend: Trend, subject: &str, value: u64) {
        self.trends.insert((trend, subject.to_owned(), String::new()), value as f64);
    }

    fn add_volume(&mut self, volume: LocalVolume) {
        if let Some(free) = volume.free_bytes {
            self.add(Trend::FreeBytes, &volume.name, free);
        }
        self.volumes.push(volume);
    }

    fn missing(&self, service: &str) -> usize {
        self.services.get(service).map_or(0, |state| state.missing)
    }

    fn series(&self, trend: Trend) -> impl Iterator<Item = (&Series, f64)> {
        self.trends
            .iter()
            .filter(move |(series, _)| series.0 == trend)
            .map(|(series, value)| (series, *value))
    }
}

/// Share of failed requests above which `HighErrorRate` fires.
const ERROR_PERCENT_MAX: f64 = 5.0;

/// Which node records an alert.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// The first voter, for the whole cluster.
    Cluster,
    /// Each node, for itself.
    Node,
}

struct Rule {
    name: &'static str,
    scope: Scope,
    /// How long the condition must be true before the alert fires.
    pending: TimeSpan,
    check: Check,
}

type Check = fn(&Facts<'_>) -> Vec<Finding>;

impl Rule {
    const fn new(name: &'static str, scope: Scope, pending_seconds: u64, check: Check) -> Rule {
        Rule { name, scope, pending: TimeSpan::secs(pending_seconds), check }
    }
}

/// If several rules with the same name find the same subject, the last one wins.
const RULES: &[Rule] = &[
    Rule::new("NodeDown", Scope::Cluster, 30, down_nodes),
    Rule::new("DiskFailing", Scope::Cluster, 0, bad_disks),
    Rule::new("BackupStale", Scope::Cluster, 1_800, stale_backups),
    Rule::new("BackupDamaged", Scope::Cluster, 0, damaged_backups),
    Rule::new("SinglePointOfFailure", Scope::Cluster, 600, critical_nodes),
    Rule::new("InstancesMissing", Scope::Cluster, 300, incomplete_services),
    Rule::new("CrashLoop", Scope::Cluster, 0, crashing_services),
    Rule::new("InstanceEjected", Scope::Cluster, 15, ejected_instances),
    Rule::new("VolumeFull", Scope::Node, 1_800, filling_volumes),
    Rule::new("VolumeFull", Scope::Node, 30, volumes_that_cannot_grow),
    Rule::new("VolumeFull", Scope::Node, 0, full_volumes),
    Rule::new("VolumeMissing", Scope::Node, 60, missing_volumes),
    Rule::new("VolumeDegraded", Scope::Node, 300, degraded_volumes),
    Rule::new("ReplicaMismatch", Scope::Node, 0, differing_replicas),
    Rule::new("SnapshotPauseExceeded", Scope::Node, 0, long_pauses),
    Rule::new("ResticMissing", Scope::Node, 0, missing_restic),
    Rule::new("SnapshotTooOld", Scope::Node, 0, old_snapshots),
    Rule::new("TunnelBroken", Scope::Node, 60, unreachable_peers),
    Rule::new("TunnelMissing", Scope::Node, 60, missing_tunnel),
    Rule::new("CertificateExpiring", Scope::Node, 300, expiring_certificate),
    Rule::new("HighErrorRate", Scope::Node, 60, failing_requests),
    Rule::new("LogTargetDown", Scope::Node, 60, down_log_targets),
    Rule::new("LogLinesDropped", Scope::Node, 0, dropped_target_lines),
    Rule::new("TaskPanicked", Scope::Node, 0, panicked_tasks),
    Rule::new("DaemonLogDropped", Scope::Node, 0, dropped_daemon_lines),
];

/// A subject for which a rule's condition is true.
struct Finding {
    subject: String,
    message: String,
    /// Replaces the rule's pending period.
    pending: Option<TimeSpan>,
}

impl Finding {
    fn new(subject: &str, message: String) -> Finding {
        Finding { subject: subject.to_owned(), message, pending: None }
    }
}

/// Everything that a rule can check.
struct Facts<'a> {
    readings: &'a Readings,
    evaluator: &'a Evaluator,
    host: &'a str,
    now: WallTime,
}

impl Facts<'_> {
    fn increases(&self, trend: Trend) -> SortedMap<&str, f64> {
        self.evaluator.increases(self.readings, trend, self.now)
    }

    /// Finds the local volumes for which `check` returns a message. It also gets the volume's name.
    fn check_volumes(&self, check: impl Fn(&str, &LocalVolume) -> Option<String>) -> Vec<Finding> {
        let volumes = self.readings.volumes.iter();
        volumes
            .filter_map(|state| Some(Finding::new(&state.name, check(&state.name, state)?)))
            .collect()
    }
}

fn down_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    let members = facts.readings.down_members.iter();
    members.map(|member| Finding::new(member, format!("The node {member} is down."))).collect()
}

fn bad_disks(facts: &Facts<'_>) -> Vec<Finding> {
    let describe = |member: &String| {
        Finding::new(member, format!("The disk of {member} is full, failing or unresponsive."))
    };
    facts.readings.failing_disks.iter().map(describe).collect()
}

fn stale_backups(facts: &Facts<'_>) -> Vec<Finding> {
    let stale = facts.readings.backups.stale.iter();
    stale.map(|(item, message)| Finding::new(item, message.clone())).collect()
}

fn damaged_backups(facts: &Facts<'_>) -> Vec<Finding> {
    let damaged = facts.readings.backups.damaged.iter();
    damaged.map(|(item, message)| Finding::new(item, message.clone())).collect()
}

fn critical_nodes(facts: &Facts<'_>) -> Vec<Finding> {
    let mut costs: SortedMap<&str, Vec<&str>> = SortedMap::new();
    for (member, risk) in &facts.readings.loss_risks {
        costs.entry(member).or_default().push(risk.cost());
    }

    let mut findings = Vec::new();
    for (member, costs) in costs {
        let costs = costs.join(" and ");
        let message = format!("The loss of {member} would cost {costs}. See: conduct status");
        findings.push(Finding::new(member, message));
    }
    findings
}

fn incomplete_services(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (service, Service { missing, .. }) in &facts.readings.services {
        if *missing > 0 {
            let message = format!("{service} is missing {missing} of its instances.");
            findings.push(Finding::new(service, message));
        }
    }
    findings
}

fn crashing_services(facts: &Facts<'_>) -> Vec<Finding> {
    let restarts = facts.increases(Trend::Restarts);
    let mut findings = Vec::new();
    for (service, Service { desired, is_crash_loop, .. }) in &facts.readings.services {
        let restarts = restarts.get(service.as_str()).unwrap_or(&0.0);
        if *is_crash_loop {
            findings.push(Finding::new(service, format!("{service} repeatedly fails to start.")));
        } else if *desired > 0 && *restarts >= 3.0 * f64::from(*desired) {
            let message =
                format!("Instances of {service} were restarted {restarts} times in 10 minutes.");
            findings.push(Finding::new(service, message));
        }
    }
    findings
}

fn ejected_instances(facts: &Facts<'_>) -> Vec<Finding> {
    let services = facts.readings.ejections.iter();
    services.map(|(service, message)| Finding::new(service, message.clone())).collect()
}

fn filling_volumes(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (series, free) in facts.readings.series(Trend::FreeBytes) {
        let Some((earlier, age @ 10..)) = facts.evaluator.oldest_sample(series, facts.now) else {
            continue;
        };
        let volume = series.1.as_str();
        let hours = free / (earlier - free) * age as f64 / 60.0;
        if earlier > free && hours < 24.0 {
            let message = format!("The volume {volume} will be full in about {hours:.0} h.");
            findings.push(Finding::new(volume, message));
        }
    }
    findings
}

fn volumes_that_cannot_grow(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        let problem = state.growth_problem.as_ref()?;
        Some(format!("The volume {volume} cannot grow {problem}."))
    })
}

fn full_volumes(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        state.is_full.then(|| format!("The volume {volume} is nearly full."))
    })
}

fn missing_volumes(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        state.is_missing.then(|| format!("The volume {volume} is missing on {}.", facts.host))
    })
}

fn degraded_volumes(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        let replica = state.replica.as_ref()?;
        (replica.status != ReplicaStatus::Current)
            .then(|| format!("The volume {volume} has only one current copy. Replica: {replica}."))
    })
}

fn differing_replicas(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        let replica = state.replica.as_ref()?;
        replica.differs.then(|| format!("The two copies of the volume {volume} differ."))
    })
}

fn long_pauses(facts: &Facts<'_>) -> Vec<Finding> {
    facts.check_volumes(|volume, state| {
        state.exceeds_pause.then(|| {
            format!(
                "Snapshots of the volume {volume} fail: without copy-on-write, they would pause \
                 its services for too long. Raise its snapshots.pause, or run conductd doctor on \
                 {}.{}",
                facts.host,
                last_snapshot_error(state)
            )
        })
    })
}

fn missing_restic(facts: &Facts<'_>) -> Vec<Finding> {
    let host = facts.host;
    facts.check_volumes(|volume, state| {
        state.lacks_restic.then(|| {
            format!("Cannot take snapshots of the volume {volume}: install restic on {host}.")
        })
    })
}

fn old_snapshots(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for state in &facts.readings.volumes {
        let Some(interval) = state.snapshot_interval else { continue };
        let limit_seconds = interval.as_millis() / 500 + 600;
        let pending = match state.snapshot_age_seconds {
            Some(age) if age <= limit_seconds as i64 => continue,
            Some(_) => None,
            // A new volume gets the same time for its first snapshot.
            None => Some(TimeSpan::secs(limit_seconds)),
        };
        let message = format!(
            "The volume {} has had no snapshot for more than twice its interval.{}",
            state.name,
            last_snapshot_error(state)
        );
        findings.push(Finding { pending, ..Finding::new(&state.name, message) });
    }
    findings
}

fn last_snapshot_error(state: &LocalVolume) -> String {
    state.snapshot_failure.as_ref().map_or_default(|error| format!(" Last error: {error}"))
}

fn unreachable_peers(facts: &Facts<'_>) -> Vec<Finding> {
    let host = facts.host;
    let mut findings = Vec::new();
    for (member, port) in &facts.readings.broken_tunnels {
        let message = format!(
            "Containers on {host} cannot reach {member} directly. Open UDP port {port} between \
             the nodes."
        );
        findings.push(Finding::new(member, message));
    }
    findings
}

fn missing_tunnel(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(reason) = &facts.readings.tunnel_problem else { return Vec::new() };
    let host = facts.host;
    let message = format!("{host} has no working tunnel to containers on other nodes: {reason}");
    vec![Finding::new(host, message)]
}

fn expiring_certificate(facts: &Facts<'_>) -> Vec<Finding> {
    let expires_at = facts.readings.certificate_expires_at;
    let left_millis = expires_at.as_millis().saturating_sub(facts.now.as_millis());
    let days = left_millis as f64 / 1e3 / DAY_SECONDS;
    if days >= 7.0 {
        return Vec::new();
    }

    let host = facts.host;
    vec![Finding::new(host, format!("The node certificate of {host} expires in {days:.0} days."))]
}

fn failing_requests(facts: &Facts<'_>) -> Vec<Finding> {
    let host = facts.host;
    let errors = facts.increases(Trend::Errors);
    let mut findings = Vec::new();
    for (service, requests) in facts.increases(Trend::Requests) {
        let percent = errors.get(service).unwrap_or(&0.0) / requests * 100.0;
        if requests >= 20.0 && percent > ERROR_PERCENT_MAX {
            let message =
                format!("{percent:.0}% of requests to {service} through {host} are failing.");
            findings.push(Finding::new(service, message));
        }
    }
    findings
}

fn down_log_targets(facts: &Facts<'_>) -> Vec<Finding> {
    let host = facts.host;
    let describe = |target: &String| {
        Finding::new(target, format!("{host} cannot deliver to the log target {target}."))
    };
    facts.readings.failing_log_targets.iter().map(describe).collect()
}

fn dropped_target_lines(facts: &Facts<'_>) -> Vec<Finding> {
    let host = facts.host;
    let mut findings = Vec::new();
    for (target, lines) in facts.increases(Trend::DroppedLines) {
        if lines > 0.0 {
            let message = format!(
                "{host} has dropped {lines} lines for the log target {target} in the last hour."
            );
            findings.push(Finding::new(target, message));
        }
    }
    findings
}

fn panicked_tasks(facts: &Facts<'_>) -> Vec<Finding> {
    let mut panics = facts.increases(Trend::Panics);
    panics.retain(|_, count| *count > 0.0);
    if panics.is_empty() {
        return Vec::new();
    }

    let host = facts.host;
    let tasks = panics.into_keys().collect::<Vec<_>>().join(", ");
    vec![Finding::new(host, format!("Tasks on {host} have panicked in the last hour: {tasks}."))]
}

fn dropped_daemon_lines(facts: &Facts<'_>) -> Vec<Finding> {
    let dropped = facts.increases(Trend::DroppedDaemonLines);
    let Some(lines) = dropped.into_values().find(|lines| *lines > 0.0) else { return Vec::new() };
    let host = facts.host;
    let message = format!("{host} has dropped {lines} lines of its own log in the last hour.");
    vec![Finding::new(host, message)]
}

/// An alert whose condition is currently true.
struct Condition {
    scope: Scope,
    alert: Alert,
    /// Whether the condition has been true long enough to fire.
    is_due: bool,
}

/// Evaluates alert conditions against successive [`Readings`].
#[derive(Default)]
struct Evaluator {
    /// Past metric values, sampled once per minute.
    history: VecDeque<(WallTime, SortedMap<Series, f64>)>,
    /// The time at which each active condition became true, keyed by alert name and subject.
    pending: SortedMap<(&'static str, String), WallTime>,
    /// For each dead node, the services that its notification listed, and how many of their
    /// instances have been missing ever since. Not replicated: a restart can cause a redundant alert.
    announced: SortedMap<String, SortedMap<String, usize>>,
}

impl Evaluator {
    fn is_new_minute(&self, now: WallTime) -> bool {
        self.history.back().is_none_or(|(at, _)| at.as_millis().abs_diff(now.as_millis()) >= MINUTE)
    }

    /// Returns the oldest retained sample of a series and its age in minutes.
    fn oldest_sample(&self, series: &Series, now: WallTime) -> Option<(f64, u64)> {
        self.history
            .iter()
            .find_map(|(at, values)| Some((*values.get(series)?, minutes_between(*at, now))))
    }

    /// Returns how much each resource's counter increased during the alert's time window. If this
    /// process keeps the counter and its samples do not reach back that far, the increase is measured
    /// from 0.
    fn increases<'r>(
        &self,
        readings: &'r Readings,
        trend: Trend,
        now: WallTime,
    ) -> SortedMap<&'r str, f64> {
        let is_local = trend != Trend::Restarts;
        let mut sums = SortedMap::new();
        for (series, value) in readings.series(trend) {
            let earlier = match self.oldest_sample(series, now) {
                Some((earlier, age)) if !is_local || age + 1 >= trend.window_minutes() => earlier,
                _ if is_local => 0.0,
                _ => value,
            };
            *sums.entry(series.1.as_str()).or_default() += (value - earlier).max(0.0);
        }
        sums
    }

    /// Returns the alert conditions that are currently true.
    fn evaluate(&mut self, readings: &Readings, host: &str, now: WallTime) -> Vec<Condition> {
        let facts = Facts { readings, evaluator: self, host, now };
        let mut found = SortedMap::new();
        for rule in RULES {
            for Finding { subject, message, pending } in (rule.check)(&facts) {
                let pending = pending.unwrap_or(rule.pending);
                found.insert((rule.scope, rule.name, subject), (pending, message));
            }
        }
        // The rules for certificates are next to the code that renews them.
        for DomainAlert { name, domain, seconds, message } in &readings.domains {
            let pending = TimeSpan::secs(*seconds);
            found.insert((Scope::Cluster, *name, domain.clone()), (pending, message.clone()));
        }

        self.record_sample(readings, now);
        let before = std::mem::take(&mut self.pending);
        let mut conditions = Vec::new();
        for ((scope, name, subject), (pending, message)) in found {
            let key = (name, subject.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            self.pending.insert(key, since);

            let is_due = now.as_millis().saturating_sub(since.as_millis()) >= pending.as_millis();
            let alert = Alert { name: name.to_owned(), subject, message, since: Timestamp(since) };
            conditions.push(Condition { scope, alert, is_due });
        }
        conditions
    }

    /// Keeps the consequences of a dead node from firing, because its own alert covers them.
    fn inhibit(
        &mut self,
        view: &View,
        readings: &Readings,
        conditions: &mut [Condition],
        now: WallTime,
    ) {
        let recorded = firing(view);
        self.update_announced(view, readings, &recorded);
        let mut alerts = recorded.clone();
        alerts.extend(conditions.iter().map(|condition| condition.alert.clone()));

        for Problem { cause, mut consequences } in find_problems(view, &alerts, None, now) {
            if cause.name != "NodeDown" || !readings.down_members.contains(&cause.subject) {
                continue;
            }
            let down_at =
                self.pending.get(&("NodeDown", cause.subject.clone())).copied().unwrap_or(now);
            consequences.retain(|other| {
                if other.name == "InstancesMissing" {
                    let announced = self.announced.get(&cause.subject);
                    let missing = announced.and_then(|services| services.get(&other.subject));
                    missing.is_some_and(|missing| readings.missing(&other.subject) <= *missing)
                } else {
                    !self.outlasts_failover(readings, &other.name, &other.subject, down_at)
                }
            });
            let is_covered = |name: &str, subject: &str| {
                name != "NodeDown"
                    && consequences
                        .iter()
                        .any(|other| other.name == name && other.subject == subject)
            };
            for Condition { alert, is_due, .. } in &mut *conditions {
                *is_due &= !is_covered(&alert.name, &alert.subject);
            }
            // Restart the pending periods, so that services can recover when the node returns. A
            // node that flaps too briefly to raise its own alert must not postpone others forever.
            if recorded.iter().any(|alert| cause.matches(alert)) {
                self.pending.retain(|(name, subject), _| !is_covered(name, subject));
            }
        }
    }

    /// Tracks the outages that each `NodeDown` alert covers. Once it has fired, they can only shrink.
    fn update_announced(&mut self, view: &View, readings: &Readings, recorded: &[Alert]) {
        self.announced.retain(|host, _| readings.down_members.contains(host));
        for (service, missing) in self.announced.values_mut().flatten() {
            *missing = readings.missing(service).min(*missing);
        }

        for Problem { cause, consequences } in current_problems(view, None) {
            if cause.name == "NodeDown" && !recorded.iter().any(|alert| cause.matches(alert)) {
                let services = consequences
                    .iter()
                    .filter(|symptom| symptom.name == "InstancesMissing")
                    .map(|symptom| (symptom.subject.clone(), readings.missing(&symptom.subject)));
                self.announced.insert(cause.subject, services.collect());
            }
        }
    }

    /// Returns whether a service kept failing after the first minute of a node's failure.
    fn outlasts_failover(
        &self,
        readings: &Readings,
        alert: &str,
        service: &str,
        down_at: WallTime,
    ) -> bool {
        let settled_at = WallTime::from_millis(down_at.as_millis() + MINUTE);
        let increase = |trend: Trend| -> f64 {
            let own = readings.series(trend).filter(|(series, _)| series.1 == service);
            own.filter_map(|(series, value)| {
                let mut samples = self.history.iter().filter(|(at, _)| *at >= settled_at);
                samples.find_map(|(_, values)| values.get(series)).map(|earlier| value - *earlier)
            })
            .sum()
        };
        match alert {
            "HighErrorRate" => {
                increase(Trend::Errors) * 100.0 > increase(Trend::Requests) * ERROR_PERCENT_MAX
            }
            "CrashLoop" => {
                increase(Trend::Restarts) > 0.0
                    || readings.services.get(service).is_some_and(|state| state.is_crash_loop)
            }
            _ => false,
        }
    }

    fn record_sample(&mut self, readings: &Readings, now: WallTime) {
        // A restart counter gets its first sample immediately, so that early crashes count.
        let baselines: Vec<(Series, f64)> = readings
            .series(Trend::Restarts)
            .filter(|(series, _)| self.oldest_sample(series, now).is_none())
            .map(|(series, value)| {
                (series.clone(), if readings.new_specs.contains(series) { 0.0 } else { value })
            })
            .collect();

        if self.is_new_minute(now) {
            self.history.retain_mut(|(at, values)| {
                values.retain(|(trend, ..), _| minutes_between(*at, now) <= trend.window_minutes());
                !values.is_empty()
            });
            self.history.push_back((now, readings.trends.clone()));
        }
        if let Some((_, latest)) = self.history.back_mut() {
            latest.extend(baselines);
        }
    }
}

fn minutes_between(one: WallTime, other: WallTime) -> u64 {
    one.as_millis().abs_diff(other.as_millis()) / MINUTE
}

/// Maximum number of alerts in an [`AlertLog`]. Resolved alerts are evicted in favor of new ones.
const ALERTS_MAX: usize = 100;

/// Firing and recently resolved alerts, each with its resolution time if it has one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AlertLog(pub(crate) Vec<(Alert, Option<WallTime>)>);

impl Object for AlertLog {
    const KIND: &'static str = "alerts";
}

impl AlertLog {
    pub(crate) fn update(&mut self, firing: Vec<Alert>, now: WallTime, refresh_messages: bool) {
        let is_same = |a: &Alert, b: &Alert| (&a.name, &a.subject) == (&b.name, &b.subject);
        for (known, resolved_at) in self.0.iter_mut().filter(|(_, ended)| ended.is_none()) {
            match firing.iter().find(|alert| is_same(alert, known)) {
                Some(alert) if refresh_messages => known.message.clone_from(&alert.message),
                Some(_) => {}
                None => *resolved_at = Some(now),
            }
        }

        for alert in firing {
            if self
                .0
                .iter()
                .all(|(known, resolved_at)| resolved_at.is_some() || !is_same(known, &alert))
            {
                let oldest = self.0.iter().position(|(_, resolved_at)| resolved_at.is_some());
                if self.0.len() >= ALERTS_MAX
                    && let Some(oldest) = oldest
                {
                    self.0.remove(oldest);
                }
                self.0.extend((self.0.len() < ALERTS_MAX).then_some((alert, None)));
            }
        }
    }
}

/// Asks a voter to record an agent's alerts on its behalf.
impl PeerRequest for AlertLog {
    const NAME: &'static str = "recordAlerts";
    type Response = ();

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::MemberWrite
    }

    async fn handle(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        first_voter::commit(&app.node, Command::set(&from.key.to_string(), &self)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 90 minutes of readings and returns the first and last minute in which each alert
    /// fired.
    fn firing_periods(readings: impl Fn(u64) -> Readings) -> Vec<(String, u64, u64)> {
        let mut evaluator = Evaluator::default();
        let mut fired = SortedMap::new();
        for minute in 0..90 {
            let now = WallTime::from_millis(minute * MINUTE);
            let found = evaluator.evaluate(&readings(minute), "10.0.0.1", now);
            for Condition { alert, .. } in found.into_iter().filter(|condition| condition.is_due) {
                fired
                    .entry(format!("{} {}", alert.name, alert.subject))
                    .or_insert((minute, minute))
                    .1 = minute;
            }
        }
        fired.into_iter().map(|(name, (first, last))| (name, first, last)).collect()
    }

    #[test]
    fn a_dead_node_explains_a_burst_of_failures_but_not_a_continuing_outage() {
        let mut evaluator = Evaluator::default();
        for minute in 0..15_u64 {
            let mut readings = Readings::default();
            for (service, failures) in [("burst", minute.min(1)), ("outage", minute)] {
                readings.add(Trend::Requests, service, minute * 100);
                readings.add(Trend::Errors, service, failures * 50);
                readings.add(Trend::Restarts, service, failures * 3);
            }
            evaluator.record_sample(&readings, WallTime::from_millis(minute * MINUTE));

            for alert in ["HighErrorRate", "CrashLoop"] {
                let found = ["burst", "outage"].map(|service| {
                    evaluator.outlasts_failover(&readings, alert, service, WallTime::default())
                });
                assert_eq!(found, [false, minute >= 2], "{alert} in minute {minute}");
            }
        }
    }

    #[test]
    fn each_alert_fires_and_resolves_on_time() {
        let found = firing_periods(|minute| {
            let is_bad = (20..30).contains(&minute);
            let sum = minute.clamp(19, 29) - 19;
            let service = Service { desired: 1, missing: is_bad.into(), is_crash_loop: false };
            let mut readings = Readings {
                down_members: Vec::from_iter(is_bad.then(|| "10.0.0.2".to_owned())),
                loss_risks: Vec::from_iter(
                    (20..40).contains(&minute).then(|| ("b".to_owned(), Risk::Data)),
                ),
                broken_tunnels: Vec::from_iter(is_bad.then(|| ("c".to_owned(), 9003))),
                failing_disks: Vec::from_iter(is_bad.then(|| "d".to_owned())),
                backups: BackupProblems {
                    stale: Vec::from_iter(
                        (20..60).contains(&minute).then(|| ("e".to_owned(), String::new())),
                    ),
                    damaged: Vec::from_iter(is_bad.then(|| ("e".to_owned(), String::new()))),
                },
                tunnel_problem: is_bad.then(|| "no device".to_owned()),
                services: [("a".to_owned(), service)].into(),
                failing_log_targets: Vec::from_iter(is_bad.then(|| "t".to_owned())),
                certificate_expires_at: WallTime::from_millis((7 * 86_400 + 3_600) * 1_000),
                ..Readings::default()
            };

            readings.add(Trend::Restarts, "a", 50 + sum);
            readings.add(Trend::Requests, "a", minute * 100);
            readings.add(Trend::Errors, "a", sum * 50);
            readings.add(Trend::DroppedLines, "t", sum.min(1));
            readings.add(Trend::Panics, "audit", sum.min(1));
            readings.add(Trend::DroppedDaemonLines, "", sum.min(1));

            let volume =
                |name: &str| LocalVolume { name: name.to_owned(), ..LocalVolume::default() };
            readings.add_volume(LocalVolume { free_bytes: Some(1_000 - minute), ..volume("fast") });
            readings.add_volume(LocalVolume { free_bytes: Some(2_000 - minute), ..volume("slow") });
            readings.add_volume(LocalVolume {
                snapshot_interval: Some(TimeSpan::secs(600)),
                lacks_restic: is_bad,
                exceeds_pause: is_bad,
                is_missing: is_bad,
                growth_problem: is_bad.then(String::new),
                replica: is_bad
                    .then(|| conduct_api::VolumeReplica { differs: true, ..Default::default() }),
                ..volume("never")
            });
            readings
        });

        let expected = [
            ("BackupDamaged e", 20, 29),
            ("BackupStale e", 50, 59),
            ("CertificateExpiring 10.0.0.1", 66, 89),
            ("CrashLoop a", 22, 37),
            ("DaemonLogDropped 10.0.0.1", 20, 80),
            ("DiskFailing d", 20, 29),
            ("HighErrorRate a", 21, 34),
            ("InstancesMissing a", 25, 29),
            ("LogLinesDropped t", 20, 80),
            ("LogTargetDown t", 21, 29),
            ("NodeDown 10.0.0.2", 21, 29),
            ("ReplicaMismatch never", 20, 29),
            ("ResticMissing never", 20, 29),
            ("SinglePointOfFailure b", 30, 39),
            ("SnapshotPauseExceeded never", 20, 29),
            ("SnapshotTooOld never", 30, 89),
            ("TaskPanicked 10.0.0.1", 20, 80),
            ("TunnelBroken c", 21, 29),
            ("TunnelMissing 10.0.0.1", 21, 29),
            ("VolumeDegraded never", 25, 29),
            ("VolumeFull fast", 40, 89),
            ("VolumeFull never", 21, 29),
            ("VolumeMissing never", 21, 29),
        ];
        assert_eq!(found, expected.map(|(name, first, last)| (name.to_owned(), first, last)));
    }
}
