//! Alerts, for clusters without Prometheus.
//!
//! Each node checks its own [`Readings`] against the same conditions as the rules for Prometheus
//! (`conduct-cli`, `monitoring/alerts.yml`). It records its alerts in the replicated state, where
//! `conduct monitor alerts` and notifiers find them. The first voter also checks what concerns the whole cluster.

use std::collections::VecDeque;
use std::time::Duration;

use conduct_access::identity::Keyring;
use conduct_admin::nodes::losses::{Risk, risks};
use conduct_api::{Alert, MirrorStatus, Timestamp, paths};
use conduct_base::app::{App, PerView, host_of, name_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::{ApiError, with_causes};
use conduct_base::first_voter;
use conduct_base::log::dropped_lines;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, reachable};
use conduct_base::route::Route;
use conduct_model::{SortedMap, Wall};
use conduct_net::Sender;
use conduct_node::{Command, Duty, Object, QuarantineReason, Status, View};
use conduct_traffic::domains::routes::{DomainAlert, domain_alerts};
use conduct_traffic::ingress::metrics::RequestMetrics;
use conduct_traffic::services::network::broken_tunnels;
use serde::{Deserialize, Serialize};

use crate::log_targets::progress::Progress;
use crate::metrics::{Metrics, OwnVolume, failing_disks, missing_instances, own_volumes};

const INTERVAL: Duration = Duration::from_secs(5);
const MINUTE: u64 = 60_000;
const DAY_SECONDS: f64 = 86_400.0;

/// The name of the [`AlertLog`] of the first voter. The others have the keys of their nodes.
const CLUSTER: &str = "cluster";

pub fn routes() -> Vec<Route> {
    vec![Route::get(
        Role::View,
        paths::ALERTS,
        list,
        "Lists the alerts that fire now, oldest first.",
    )]
}

/// A node without a quorum cannot record this alert.
pub(crate) fn no_quorum(view: &View) -> Option<Alert> {
    let is_fault =
        |reason| !matches!(reason, QuarantineReason::Joining | QuarantineReason::Leaving);
    let (lost, host) =
        (view.quarantine.as_ref().filter(|it| is_fault(it.reason))?, host_of(view, view.node));
    let message = format!(
        "{host} reaches {} of {} voters and accepts no changes.",
        lost.reached, lost.voters
    );
    Some(Alert { name: "NoQuorum".to_owned(), subject: host, message, since: Timestamp(wall()) })
}

pub(crate) fn firing(view: &View) -> Vec<Alert> {
    // What a lost node has recorded is out of date.
    let is_current = |name: &str| {
        let member = name.parse().ok().and_then(|key| view.members.get(&key));
        name == CLUSTER
            || member.is_some_and(|it| !matches!(it.status, Status::Down | Status::Left))
    };
    let logs = view.objects.iter::<AlertLog>().filter(|(name, _)| is_current(name));
    let recorded = logs.flat_map(|(_, log)| log.0).filter(|(_, ended)| ended.is_none());
    let mut all: Vec<Alert> = recorded.map(|(alert, _)| alert).chain(no_quorum(view)).collect();
    all.sort_by_key(|it| it.since);
    all
}

async fn list(app: App, caller: Caller) -> Result<List<Alert>, ApiError> {
    Ok(List(visible(&*app.view().await?, &caller)))
}

pub(crate) fn visible(view: &View, caller: &Caller) -> Vec<Alert> {
    let mut all = firing(view);
    all.retain(|it| {
        caller.sees(&it.subject) || ["NoQuorum", "NodeDown"].contains(&it.name.as_str())
    });
    all
}

/// Checks the conditions and records their changes, until the daemon stops.
pub(crate) async fn watch(app: App) {
    let metrics = app.part::<Metrics>();
    let (mut checker, known_risks) = (Checker::default(), PerView::default());
    let mut logged_problem = None;
    loop {
        conduct_io::tasks::next_tick(INTERVAL).await;
        let (view, now) = (app.node.latest_view(), wall());
        let is_new_minute = checker.is_new_minute(now);
        if is_new_minute
            && view.volumes.values().any(|it| it.present().is_some_and(|it| it.node == view.node))
        {
            metrics.read_usage(&app).await;
        }
        let (broken_tunnels, tunnel_problem) = match broken_tunnels(&app, &view).await {
            Ok(broken) => (broken, None),
            Err(why) => (Vec::new(), Some(why)),
        };
        if let Some(why) = tunnel_problem.as_ref().filter(|_| tunnel_problem != logged_problem) {
            tracing::error!(why, "the node has no working tunnel to the containers of other nodes");
        }
        logged_problem.clone_from(&tunnel_problem);
        let loss_risks = Vec::clone(&known_risks.get(&view, risks));
        let readings =
            Readings { broken_tunnels, tunnel_problem, loss_risks, ..Readings::of(&app, &view) };
        let [of_cluster, own] = checker.check(&readings, &host_of(&view, view.node), now);
        let logs = [
            (view.node.to_string(), own, true),
            (CLUSTER.to_owned(), of_cluster, view.is_first_voter()),
        ];
        for (name, conditions, _) in
            logs.into_iter().filter(|(.., is_ours)| *is_ours && view.quarantine.is_none())
        {
            let before: AlertLog = view.objects.get(&name).unwrap_or_default();
            // After a restart or a change of the first voter, an alert need not wait again.
            let is_known = |alert: &Alert| {
                before.0.iter().any(|(it, ended)| {
                    ended.is_none() && (&it.name, &it.subject) == (&alert.name, &alert.subject)
                })
            };
            let firing = conditions.into_iter().filter(|(it, is_due)| *is_due || is_known(it));
            let mut log = before.clone();
            log.update(firing.map(|(it, _)| it).collect(), now, is_new_minute);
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

/// An agent cannot change the replicated state, so it asks a voter.
async fn record(app: &App, view: &View, name: &str, log: AlertLog) -> Result<(), String> {
    if view.members.get(&view.node).and_then(|it| it.duty).is_none_or(Duty::is_core) {
        return app.send(Command::set(name, &log)).await.map(drop).map_err(|it| it.text);
    }
    let voter =
        reachable(view, |key, _| view.voters.contains(key)).pop().ok_or("no voter answers")?;
    app.call(voter, log).await.map_err(|it| with_causes(&it))
}

/// A number whose changes count.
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
    /// How long its values are remembered.
    const fn minutes(self) -> u64 {
        match self {
            Trend::Requests | Trend::Errors => 5,
            Trend::Restarts => 10,
            Trend::DroppedLines | Trend::FreeBytes | Trend::Panics | Trend::DroppedDaemonLines => {
                60
            }
        }
    }
}

/// With the subject, and for a service the release that is counted.
type Series = (Trend, String, String);

/// The releases of a service together.
#[derive(Default)]
struct Service {
    desired: u32,
    missing: usize,
    is_crash_loop: bool,
}

/// What this node knows at one moment.
#[derive(Default)]
struct Readings {
    down_members: Vec<String>,
    broken_tunnels: Vec<(String, u16)>,
    /// The hosts whose disk fails or hangs.
    failing_disks: Vec<String>,
    /// Why this node has no tunnel.
    tunnel_problem: Option<String>,
    loss_risks: Vec<(String, Risk)>,
    services: SortedMap<String, Service>,
    volumes: Vec<OwnVolume>,
    failing_log_targets: Vec<String>,
    certificate_end: Wall,
    domains: Vec<DomainAlert>,
    trends: SortedMap<Series, f64>,
}

impl Readings {
    fn of(app: &App, view: &View) -> Readings {
        let down = view.members.iter().filter(|(_, it)| it.status == Status::Down);
        let mut readings = Readings {
            down_members: down.map(|(key, _)| host_of(view, *key)).collect(),
            certificate_end: app.part::<Keyring>().identity().validity().end(),
            failing_disks: failing_disks(view).collect(),
            domains: if view.is_first_voter() { domain_alerts(app, view) } else { Vec::new() },
            ..Readings::default()
        };
        for (id, bundle) in &view.bundles {
            if bundle.scale() > 0 || !bundle.instances.is_empty() {
                let service = readings.services.entry(name_of(bundle).to_owned()).or_default();
                service.desired += bundle.scale();
                service.missing += missing_instances(bundle);
                service.is_crash_loop |= bundle.is_crash_loop;
                let series = (Trend::Restarts, name_of(bundle).to_owned(), id.short());
                readings.trends.insert(series, bundle.restarts as f64);
            }
        }
        own_volumes(app, view, &app.part::<Metrics>().usage())
            .into_iter()
            .for_each(|it| readings.add_volume(it));
        // A counter without a series counts as 0.
        let counts = app.part::<RequestMetrics>().request_counts();
        for it in counts.into_iter().filter(|it| it.requests > 0) {
            for (trend, count) in [(Trend::Requests, it.requests), (Trend::Errors, it.errors)] {
                readings.trends.insert((trend, it.bundle.clone(), it.digest.clone()), count as f64);
            }
        }
        for (target, is_up, dropped) in app.part::<Progress>().health() {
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

    fn add_volume(&mut self, volume: OwnVolume) {
        if let Some(free) = volume.free_bytes {
            self.add(Trend::FreeBytes, &volume.name, free);
        }
        self.volumes.push(volume);
    }

    fn series(&self, trend: Trend) -> impl Iterator<Item = (&Series, f64)> {
        self.trends.iter().filter(move |(it, _)| it.0 == trend).map(|(it, value)| (it, *value))
    }
}

/// Finds the conditions of alerts in readings.
#[derive(Default)]
struct Checker {
    /// The trends, once a minute.
    history: VecDeque<(Wall, SortedMap<Series, f64>)>,
    /// Since when each condition holds, by name and subject.
    pending: SortedMap<(&'static str, String), Wall>,
}

impl Checker {
    fn is_new_minute(&self, now: Wall) -> bool {
        self.history.back().is_none_or(|(at, _)| at.as_millis().abs_diff(now.as_millis()) >= MINUTE)
    }

    /// The oldest value that is remembered, and its age in minutes.
    fn earlier(&self, series: &Series, now: Wall) -> Option<(f64, u64)> {
        self.history.iter().find_map(|(at, values)| Some((*values.get(series)?, minutes(*at, now))))
    }

    /// The increase of a counter for each subject. A counter of this daemon has begun at 0.
    fn increases<'r>(
        &self,
        readings: &'r Readings,
        trend: Trend,
        now: Wall,
    ) -> SortedMap<&'r str, f64> {
        let is_own = trend != Trend::Restarts;
        let mut sums = SortedMap::new();
        for (series, value) in readings.series(trend) {
            let earlier = match self.earlier(series, now) {
                Some((earlier, age)) if !is_own || age + 1 >= trend.minutes() => earlier,
                _ if is_own => 0.0,
                _ => value,
            };
            *sums.entry(series.1.as_str()).or_default() += (value - earlier).max(0.0);
        }
        sums
    }

    /// The conditions that hold for the cluster, and for this node. Each says whether it has held long
    /// enough.
    fn check(&mut self, readings: &Readings, host: &str, now: Wall) -> [Vec<(Alert, bool)>; 2] {
        // With the seconds for which each has to hold.
        let (mut of_cluster, mut own) = (SortedMap::new(), SortedMap::new());

        for member in readings.down_members.iter().map(String::as_str) {
            of_cluster.insert(("NodeDown", member), (30, format!("The node {member} is down.")));
        }
        for member in readings.failing_disks.iter().map(String::as_str) {
            let message = format!("The disk of {member} is full, failing or unresponsive.");
            of_cluster.insert(("DiskFailing", member), (0, message));
        }
        for DomainAlert { name, domain, seconds, message } in &readings.domains {
            of_cluster.insert((*name, domain.as_str()), (*seconds, message.clone()));
        }
        let mut costs: SortedMap<&str, Vec<&str>> = SortedMap::new();
        for (member, risk) in &readings.loss_risks {
            costs.entry(member).or_default().push(risk.cost());
        }
        for (member, costs) in costs {
            let costs = costs.join(" and ");
            let message = format!("The loss of {member} would cost {costs}. See: conduct status");
            of_cluster.insert(("SinglePointOfFailure", member), (600, message));
        }
        let restarts = self.increases(readings, Trend::Restarts, now);
        for (bundle, Service { desired, missing, is_crash_loop }) in &readings.services {
            let (bundle, restarts) =
                (bundle.as_str(), restarts.get(bundle.as_str()).unwrap_or(&0.0));
            if *missing > 0 {
                let message = format!("{bundle} misses {missing} of its instances.");
                of_cluster.insert(("InstancesMissing", bundle), (300, message));
            }
            if *is_crash_loop {
                let message = format!("The starts of {bundle} fail again and again.");
                of_cluster.insert(("CrashLoop", bundle), (0, message));
            } else if *desired > 0 && *restarts >= 3.0 * f64::from(*desired) {
                let message =
                    format!("Instances of {bundle} were restarted {restarts} times in 10 minutes.");
                of_cluster.insert(("CrashLoop", bundle), (0, message));
            }
        }

        for (series, free) in readings.series(Trend::FreeBytes) {
            let Some((earlier, age @ 10..)) = self.earlier(series, now) else { continue };
            let (volume, hours) = (series.1.as_str(), free / (earlier - free) * age as f64 / 60.0);
            if earlier > free && hours < 24.0 {
                let message = format!("The volume {volume} will be full in about {hours:.0} h.");
                own.insert(("VolumeFull", volume), (1_800, message));
            }
        }
        for it in &readings.volumes {
            let volume = it.name.as_str();
            if it.is_full {
                let message = format!("The volume {volume} is nearly full.");
                own.insert(("VolumeFull", volume), (0, message));
            }
            if let Some(mirror) = it.mirror.as_ref().filter(|it| it.status != MirrorStatus::Current)
            {
                let message = format!("The volume {volume} has one copy. Its mirror: {mirror}.");
                own.insert(("VolumeDegraded", volume), (300, message));
            }
            if it.mirror.as_ref().is_some_and(|it| it.differs) {
                let message = format!("The two copies of the volume {volume} differ.");
                own.insert(("CopiesDiffer", volume), (0, message));
            }
            if it.lacks_restic {
                let message =
                    format!("The volume {volume} gets no snapshots: install restic on {host}.");
                own.insert(("ResticMissing", volume), (0, message));
            }
            let Some(interval) = it.snapshot_interval else { continue };
            let (limit, age) = (interval.as_millis() / 500 + 600, it.snapshot_age_seconds);
            if age.is_none_or(|age| age > limit as i64) {
                let message = format!(
                    "The volume {volume} has had no snapshot for more than twice its interval."
                );
                own.insert(("SnapshotTooOld", volume), (age.map_or(limit, |_| 0), message));
            }
        }
        for (member, port) in &readings.broken_tunnels {
            let message = format!(
                "Containers on {host} do not reach {member}. Open UDP port {port} between the nodes."
            );
            own.insert(("TunnelBroken", member), (60, message));
        }
        if let Some(why) = &readings.tunnel_problem {
            let message =
                format!("{host} has no working tunnel to the containers of other nodes: {why}");
            own.insert(("TunnelMissing", host), (60, message));
        }
        let left_millis = readings.certificate_end.as_millis().saturating_sub(now.as_millis());
        let days = left_millis as f64 / 1e3 / DAY_SECONDS;
        if days < 7.0 {
            let message = format!("The certificate of {host} ends in {days:.0} days.");
            own.insert(("CertificateEnds", host), (300, message));
        }

        let errors = self.increases(readings, Trend::Errors, now);
        for (bundle, requests) in self.increases(readings, Trend::Requests, now) {
            let percent = errors.get(bundle).unwrap_or(&0.0) / requests * 100.0;
            if requests >= 20.0 && percent > 5.0 {
                own.insert(
                    ("HighErrorRate", bundle),
                    (
                        60,
                        format!("{percent:.0} % of the requests to {bundle} through {host} fail."),
                    ),
                );
            }
        }
        for target in readings.failing_log_targets.iter().map(String::as_str) {
            own.insert(
                ("LogTargetDown", target),
                (60, format!("{host} cannot deliver to the log target {target}.")),
            );
        }
        for (target, lines) in self.increases(readings, Trend::DroppedLines, now) {
            if lines > 0.0 {
                let message = format!(
                    "{host} has dropped {lines} lines for the log target {target} in the last hour."
                );
                own.insert(("LogLinesDropped", target), (0, message));
            }
        }
        let mut panics = self.increases(readings, Trend::Panics, now);
        panics.retain(|_, count| *count > 0.0);
        if !panics.is_empty() {
            let tasks = panics.into_keys().collect::<Vec<_>>().join(", ");
            let message = format!("Tasks of {host} have panicked in the last hour: {tasks}.");
            own.insert(("TaskPanicked", host), (0, message));
        }
        let dropped = self.increases(readings, Trend::DroppedDaemonLines, now);
        if let Some(lines) = dropped.into_values().find(|lines| *lines > 0.0) {
            let message =
                format!("{host} has dropped {lines} lines of its own log in the last hour.");
            own.insert(("DaemonLogDropped", host), (0, message));
        }

        self.remember(readings, now);
        let before = std::mem::take(&mut self.pending);
        [of_cluster, own].map(|conditions| {
            let alert =
                |((name, subject), (seconds, message)): ((&'static str, &str), (u64, String))| {
                    let key = (name, subject.to_owned());
                    let since = before.get(&key).copied().unwrap_or(now);
                    self.pending.insert(key, since);
                    let alert = Alert {
                        name: name.to_owned(),
                        subject: subject.to_owned(),
                        message,
                        since: Timestamp(since),
                    };
                    (alert, now.as_millis().saturating_sub(since.as_millis()) / 1_000 >= seconds)
                };
            conditions.into_iter().map(alert).collect()
        })
    }

    fn remember(&mut self, readings: &Readings, now: Wall) {
        if !self.is_new_minute(now) {
            return;
        }
        self.history.retain_mut(|(at, values)| {
            values.retain(|(trend, ..), _| minutes(*at, now) <= trend.minutes());
            !values.is_empty()
        });
        self.history.push_back((now, readings.trends.clone()));
    }
}

fn minutes(one: Wall, other: Wall) -> u64 {
    one.as_millis().abs_diff(other.as_millis()) / MINUTE
}

/// Of one [`AlertLog`]. Ended alerts make room for new ones.
const ALERTS_MAX: usize = 100;

/// The alerts that fire, and those that have ended lately.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AlertLog(pub(crate) Vec<(Alert, Option<Wall>)>);

impl Object for AlertLog {
    const KIND: &'static str = "alerts";
}

impl AlertLog {
    pub(crate) fn update(&mut self, firing: Vec<Alert>, now: Wall, renews_messages: bool) {
        let is_same = |a: &Alert, b: &Alert| (&a.name, &a.subject) == (&b.name, &b.subject);
        for (known, ended) in self.0.iter_mut().filter(|(_, ended)| ended.is_none()) {
            match firing.iter().find(|it| is_same(it, known)) {
                Some(alert) if renews_messages => known.message.clone_from(&alert.message),
                Some(_) => {}
                None => *ended = Some(now),
            }
        }
        for alert in firing {
            if self.0.iter().all(|(it, ended)| ended.is_some() || !is_same(it, &alert)) {
                let oldest = self.0.iter().position(|(_, ended)| ended.is_some());
                if let Some(oldest) = oldest.filter(|_| self.0.len() >= ALERTS_MAX) {
                    self.0.remove(oldest);
                }
                self.0.extend((self.0.len() < ALERTS_MAX).then_some((alert, None)));
            }
        }
    }
}

/// Lets a voter record the alerts of the sender, which is an agent.
impl PeerRequest for AlertLog {
    const NAME: &'static str = "recordAlerts";
    type Response = ();

    fn need(&self) -> Need<'_> {
        Need::Room
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        first_voter::change(&app.node, Command::set(&from.key.to_string(), &self)).await
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Span;

    use super::*;

    /// The first and the last minute in which each alert fires, in 90 minutes of these readings.
    fn fired(readings: impl Fn(u64) -> Readings) -> Vec<(String, u64, u64)> {
        let (mut checker, mut fired) = (Checker::default(), SortedMap::new());
        for minute in 0..90 {
            let found = checker
                .check(&readings(minute), "10.0.0.1", Wall::from_millis(minute * MINUTE))
                .concat();
            for (alert, _) in found.into_iter().filter(|(_, is_due)| *is_due) {
                fired
                    .entry(format!("{} {}", alert.name, alert.subject))
                    .or_insert((minute, minute))
                    .1 = minute;
            }
        }
        fired.into_iter().map(|(name, (first, last))| (name, first, last)).collect()
    }

    #[test]
    fn each_condition_fires_in_time_and_ends() {
        let found = fired(|minute| {
            let (is_bad, sum) = ((20..30).contains(&minute), minute.clamp(19, 29) - 19);
            let service = Service { desired: 1, missing: is_bad.into(), is_crash_loop: false };
            let mut readings = Readings {
                down_members: Vec::from_iter(is_bad.then(|| "10.0.0.2".to_owned())),
                loss_risks: Vec::from_iter(
                    (20..40).contains(&minute).then(|| ("b".to_owned(), Risk::Data)),
                ),
                broken_tunnels: Vec::from_iter(is_bad.then(|| ("c".to_owned(), 9003))),
                failing_disks: Vec::from_iter(is_bad.then(|| "d".to_owned())),
                tunnel_problem: is_bad.then(|| "no device".to_owned()),
                services: [("a".to_owned(), service)].into(),
                failing_log_targets: Vec::from_iter(is_bad.then(|| "t".to_owned())),
                certificate_end: Wall::from_millis((7 * 86_400 + 3_600) * 1_000),
                ..Readings::default()
            };
            readings.add(Trend::Restarts, "a", 50 + sum);
            readings.add(Trend::Requests, "a", minute * 100);
            readings.add(Trend::Errors, "a", sum * 50);
            readings.add(Trend::DroppedLines, "t", sum.min(1));
            readings.add(Trend::Panics, "audit", sum.min(1));
            readings.add(Trend::DroppedDaemonLines, "", sum.min(1));
            let volume = |name: &str| OwnVolume { name: name.to_owned(), ..OwnVolume::default() };
            readings.add_volume(OwnVolume { free_bytes: Some(1_000 - minute), ..volume("fast") });
            readings.add_volume(OwnVolume { free_bytes: Some(2_000 - minute), ..volume("slow") });
            readings.add_volume(OwnVolume {
                snapshot_interval: Some(Span::secs(600)),
                lacks_restic: is_bad,
                mirror: is_bad
                    .then(|| conduct_api::VolumeMirror { differs: true, ..Default::default() }),
                ..volume("never")
            });
            readings
        });
        let expected = [
            ("CertificateEnds 10.0.0.1", 66, 89),
            ("CopiesDiffer never", 20, 29),
            ("CrashLoop a", 22, 37),
            ("DaemonLogDropped 10.0.0.1", 20, 80),
            ("DiskFailing d", 20, 29),
            ("HighErrorRate a", 21, 34),
            ("InstancesMissing a", 25, 29),
            ("LogLinesDropped t", 20, 80),
            ("LogTargetDown t", 21, 29),
            ("NodeDown 10.0.0.2", 21, 29),
            ("ResticMissing never", 20, 29),
            ("SinglePointOfFailure b", 30, 39),
            ("SnapshotTooOld never", 30, 89),
            ("TaskPanicked 10.0.0.1", 20, 80),
            ("TunnelBroken c", 21, 29),
            ("TunnelMissing 10.0.0.1", 21, 29),
            ("VolumeDegraded never", 25, 29),
            ("VolumeFull fast", 40, 89),
        ];
        assert_eq!(found, expected.map(|(name, first, last)| (name.to_owned(), first, last)));
    }
}
