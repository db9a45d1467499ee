//! Alerts, for clusters without Prometheus.
//!
//! Each node checks its own `/metrics` against the same conditions as the rules for Prometheus
//! (`conduct-cli`, `monitoring/alerts.yml`). It records its alerts in the replicated state, where
//! `conduct alerts` and notifiers find them. The first voter also checks what concerns the whole cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use conduct_api::{Alert, Timestamp, paths};
use conduct_model::Wall;
use conduct_net::Sender;
use conduct_node::{Command, Duty, Object, QuarantineReason, Status, View};
use serde::{Deserialize, Serialize};

use crate::base::app::{App, host_of};
use crate::base::caller::{Caller, Role};
use crate::base::clock::wall;
use crate::base::error::{ApiError, with_causes};
use crate::base::first_voter;
use crate::base::openapi::List;
use crate::base::peer_access::Need;
use crate::base::peers::{PeerRequest, reachable};
use crate::base::route::Route;
use crate::nodes::losses::Risk;
use crate::observe::metrics::Metrics;
use crate::observe::series::{Page, subject};

const INTERVAL: Duration = Duration::from_secs(5);
const MINUTE: u64 = 60_000;
const DAY_SECONDS: f64 = 86_400.0;

/// The name of the [`AlertLog`] of the first voter. The others have the keys of their nodes.
const CLUSTER: &str = "cluster";

/// The series whose changes count, and for how many minutes each is remembered.
const REMEMBERED: [(&str, u64); 7] = [
    ("conduct_bundle_restarts_total", 10),
    ("conduct_ingress_requests_total", 5),
    ("conduct_ingress_errors_total", 5),
    ("conduct_log_target_dropped_total", 60),
    ("conduct_volume_free_bytes", 60),
    ("conduct_task_panics_total", 60),
    ("conduct_daemon_log_dropped_total", 60),
];

pub(crate) fn routes() -> Vec<Route> {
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

async fn list(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<List<Alert>, ApiError> {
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
    let mut checker = Checker::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (view, now) = (Arc::clone(&app.node.views().borrow()), wall());
        let is_new_minute = checker.is_new_minute(now);
        if is_new_minute
            && view.volumes.values().any(|it| it.present().is_some_and(|it| it.node == view.node))
        {
            metrics.read_usage(&app).await;
        }
        let Ok(page) = metrics.page(&app, &view) else { continue };
        let [of_cluster, own] = checker.check(&page, &host_of(&view, view.node), now);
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

type Key = (&'static str, String);

/// Finds the conditions of alerts in pages of metrics.
#[derive(Default)]
struct Checker {
    /// The series of [`REMEMBERED`], once a minute, by name and labels.
    history: VecDeque<(Wall, BTreeMap<Key, f64>)>,
    /// Since when each condition holds, by name and subject.
    pending: BTreeMap<Key, Wall>,
}

impl Checker {
    fn is_new_minute(&self, now: Wall) -> bool {
        self.history.back().is_none_or(|(at, _)| at.as_millis().abs_diff(now.as_millis()) >= MINUTE)
    }

    /// The oldest value that is remembered, and its age in minutes.
    fn earlier(&self, name: &'static str, labels: &str, now: Wall) -> Option<(f64, u64)> {
        let key = (name, labels.to_owned());
        self.history.iter().find_map(|(at, values)| Some((*values.get(&key)?, minutes(*at, now))))
    }

    /// The increase of a counter for each subject. A counter of this daemon has begun at 0.
    fn increases<'p>(
        &self,
        page: &'p Page,
        name: &'static str,
        now: Wall,
        is_own: bool,
    ) -> BTreeMap<&'p str, f64> {
        let span = REMEMBERED.iter().find(|(it, _)| *it == name).map_or(0, |(_, span)| *span);
        let mut sums = BTreeMap::new();
        for (labels, value) in page.series(name) {
            let earlier = match self.earlier(name, labels, now) {
                Some((earlier, age)) if !is_own || age + 1 >= span => earlier,
                _ if is_own => 0.0,
                _ => value,
            };
            *sums.entry(subject(labels)).or_default() += (value - earlier).max(0.0);
        }
        sums
    }

    /// The conditions that hold for the cluster, and for this node. Each says whether it has held long
    /// enough.
    fn check(&mut self, page: &Page, host: &str, now: Wall) -> [Vec<(Alert, bool)>; 2] {
        let values = |name| {
            let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
            page.series(name)
                .for_each(|(labels, value)| *sums.entry(subject(labels)).or_default() += value);
            sums
        };
        let set = |name| values(name).into_iter().filter(|(_, value)| *value > 0.0);
        // With the seconds for which each has to hold.
        let (mut of_cluster, mut own) = (BTreeMap::new(), BTreeMap::new());

        for (member, _) in set("conduct_member_down") {
            of_cluster.insert(("NodeDown", member), (30, format!("The node {member} is down.")));
        }
        let mut costs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (labels, _) in page.series("conduct_member_loss_risk") {
            let risk = Risk::ALL.into_iter().find(|it| labels.contains(it.label()));
            costs.entry(subject(labels)).or_default().extend(risk.map(Risk::cost));
        }
        for (member, costs) in costs {
            let costs = costs.join(" and ");
            let message = format!("The loss of {member} would cost {costs}. See: conduct status");
            of_cluster.insert(("SinglePointOfFailure", member), (600, message));
        }
        for (bundle, missing) in set("conduct_bundle_missing_instances") {
            let message = format!("{bundle} misses {missing} of its instances.");
            of_cluster.insert(("InstancesMissing", bundle), (300, message));
        }
        let desired = values("conduct_bundle_desired_instances");
        for (bundle, restarts) in self.increases(page, "conduct_bundle_restarts_total", now, false)
        {
            if desired.get(bundle).is_some_and(|it| *it > 0.0 && restarts >= 3.0 * it) {
                let message =
                    format!("Instances of {bundle} were restarted {restarts} times in 10 minutes.");
                of_cluster.insert(("CrashLoop", bundle), (0, message));
            }
        }
        for (bundle, _) in set("conduct_bundle_crash_loop") {
            of_cluster.insert(
                ("CrashLoop", bundle),
                (0, format!("The starts of {bundle} fail again and again.")),
            );
        }

        for (labels, free) in page.series("conduct_volume_free_bytes") {
            let Some((earlier, age @ 10..)) =
                self.earlier("conduct_volume_free_bytes", labels, now)
            else {
                continue;
            };
            let (volume, hours) = (subject(labels), free / (earlier - free) * age as f64 / 60.0);
            if earlier > free && hours < 24.0 {
                own.insert(
                    ("VolumeFull", volume),
                    (1_800, format!("The volume {volume} will be full in about {hours:.0} h.")),
                );
            }
        }
        for (volume, _) in set("conduct_volume_full") {
            own.insert(("VolumeFull", volume), (0, format!("The volume {volume} is nearly full.")));
        }
        for (volume, _) in set("conduct_snapshot_restic_missing") {
            let message =
                format!("The volume {volume} gets no snapshots: install restic on {host}.");
            own.insert(("ResticMissing", volume), (0, message));
        }
        let ages = values("conduct_snapshot_age_seconds");
        for (volume, interval) in values("conduct_snapshot_interval_seconds") {
            let limit = 2.0 * interval + 600.0;
            let message = format!(
                "The volume {volume} has had no snapshot for more than twice its interval."
            );
            match ages.get(volume) {
                Some(age) if *age <= limit => {}
                age => {
                    _ = own.insert(
                        ("SnapshotTooOld", volume),
                        (age.map_or(limit as u64, |_| 0), message),
                    );
                }
            }
        }
        for (_, end) in set("conduct_certificate_end_seconds") {
            let days = (end - now.as_millis() as f64 / 1e3) / DAY_SECONDS;
            if days < 7.0 {
                own.insert(
                    ("CertificateEnds", host),
                    (300, format!("The certificate of {host} ends in {:.0} days.", days.max(0.0))),
                );
            }
        }
        let errors = self.increases(page, "conduct_ingress_errors_total", now, true);
        for (bundle, requests) in self.increases(page, "conduct_ingress_requests_total", now, true)
        {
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
        for (target, _) in values("conduct_log_target_up").into_iter().filter(|(_, it)| *it == 0.0)
        {
            own.insert(
                ("LogTargetDown", target),
                (60, format!("{host} cannot deliver to the log target {target}.")),
            );
        }
        for (target, lines) in self.increases(page, "conduct_log_target_dropped_total", now, true) {
            if lines > 0.0 {
                let message = format!(
                    "{host} has dropped {lines} lines for the log target {target} in the last hour."
                );
                own.insert(("LogLinesDropped", target), (0, message));
            }
        }
        let mut panics = self.increases(page, "conduct_task_panics_total", now, true);
        panics.retain(|_, count| *count > 0.0);
        if !panics.is_empty() {
            let tasks = panics.into_keys().collect::<Vec<_>>().join(", ");
            let message = format!("Tasks of {host} have panicked in the last hour: {tasks}.");
            own.insert(("TaskPanicked", host), (0, message));
        }
        let dropped = self.increases(page, "conduct_daemon_log_dropped_total", now, true);
        if let Some(lines) = dropped.into_values().find(|lines| *lines > 0.0) {
            let message =
                format!("{host} has dropped {lines} lines of its own log in the last hour.");
            own.insert(("DaemonLogDropped", host), (0, message));
        }

        self.remember(page, now);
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

    fn remember(&mut self, page: &Page, now: Wall) {
        if !self.is_new_minute(now) {
            return;
        }
        self.history.retain_mut(|(at, values)| {
            values.retain(|(name, _), _| {
                REMEMBERED.iter().any(|(it, span)| it == name && minutes(*at, now) <= *span)
            });
            !values.is_empty()
        });
        let series = REMEMBERED.iter().flat_map(|(name, _)| {
            page.series(name).map(|(labels, value)| ((*name, labels.to_owned()), value))
        });
        self.history.push_back((now, series.collect()));
    }
}

fn minutes(one: Wall, other: Wall) -> u64 {
    one.as_millis().abs_diff(other.as_millis()) / MINUTE
}

/// Of one [`AlertLog`]. Ended alerts make room for new ones.
const ALERTS_MAX: usize = 100;

/// The alerts that fire, and those that have ended lately.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AlertLog(pub(crate) Vec<(Alert, Option<Wall>)>);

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
    use super::*;

    /// The first and the last minute in which each alert fires, in 90 minutes of these series.
    fn fired(series: impl Fn(u64) -> String) -> Vec<(String, u64, u64)> {
        let (mut checker, mut fired) = (Checker::default(), BTreeMap::new());
        for minute in 0..90 {
            let page = Page(format!("\n{}", series(minute)));
            let found =
                checker.check(&page, "10.0.0.1", Wall::from_millis(minute * MINUTE)).concat();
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
            let (bad, sum) = (u64::from((20..30).contains(&minute)), minute.clamp(19, 29) - 19);
            [
                format!("conduct_member_down{{member=\"10.0.0.2\"}} {bad}"),
                match minute {
                    20..40 => "conduct_member_loss_risk{member=\"b\",risk=\"data\"} 1".to_owned(),
                    _ => String::new(),
                },
                format!("conduct_snapshot_restic_missing{{volume=\"never\"}} {bad}"),
                format!("conduct_bundle_missing_instances{{bundle=\"a\"}} {bad}"),
                "conduct_bundle_desired_instances{bundle=\"a\"} 1".to_owned(),
                format!("conduct_bundle_restarts_total{{bundle=\"a\"}} {}", 50 + sum),
                format!("conduct_ingress_requests_total{{bundle=\"a\"}} {}", minute * 100),
                format!("conduct_ingress_errors_total{{bundle=\"a\"}} {}", sum * 50),
                format!("conduct_log_target_up{{target=\"t\"}} {}", 1 - bad),
                format!("conduct_log_target_dropped_total{{target=\"t\"}} {}", sum.min(1)),
                format!("conduct_task_panics_total{{task=\"audit\"}} {}", sum.min(1)),
                format!("conduct_daemon_log_dropped_total {}", sum.min(1)),
                format!("conduct_volume_free_bytes{{volume=\"fast\"}} {}", 1_000 - minute),
                format!("conduct_volume_free_bytes{{volume=\"slow\"}} {}", 2_000 - minute),
                "conduct_snapshot_interval_seconds{volume=\"never\"} 600".to_owned(),
                format!("conduct_certificate_end_seconds {}", 7 * 86_400 + 3_600),
            ]
            .join("\n")
        });
        let expected = [
            ("CertificateEnds 10.0.0.1", 66, 89),
            ("CrashLoop a", 22, 37),
            ("DaemonLogDropped 10.0.0.1", 20, 80),
            ("HighErrorRate a", 21, 34),
            ("InstancesMissing a", 25, 29),
            ("LogLinesDropped t", 20, 80),
            ("LogTargetDown t", 21, 29),
            ("NodeDown 10.0.0.2", 21, 29),
            ("ResticMissing never", 20, 29),
            ("SinglePointOfFailure b", 30, 39),
            ("SnapshotTooOld never", 30, 89),
            ("TaskPanicked 10.0.0.1", 20, 80),
            ("VolumeFull fast", 40, 89),
        ];
        assert_eq!(found, expected.map(|(name, first, last)| (name.to_owned(), first, last)));
    }
}
