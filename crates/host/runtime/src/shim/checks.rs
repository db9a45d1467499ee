//! The shim's side of health checks. [`Checks`] spawns the probers, collects their reports, and
//! writes failure reasons to the instance's log and to a file for [`read_checks`].

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use conduct_api::{FailingCheck, InstanceChecks};
use conduct_helper::channel::Connection;
use conduct_model::InstanceId;
use conduct_model::runtime::Health;

use crate::error::RuntimeError;
use crate::health::{CheckKind, ProbeSpec, Report};
use crate::protocol::{ComponentSpec, ShimSpec};
use crate::run_directory::{RunDir, read_json, write_json};
use crate::shim::children::Spawner;
use crate::shim::clock::boot_millis;
use crate::shim::output::Output;
use crate::usage::instance_usage;

/// An instance that has been idle for this long without opening an optional port is a worker.
const IDLE_MILLIS: u64 = 10_000;
const IDLE_CPU_MILLIS_MAX: u64 = 300;
/// How long a busy instance gets to open an optional port. Less than the start timeout.
const OPTIONAL_PORT_MILLIS_MAX: u64 = 90_000;

/// How long a start check must keep failing before the reason is logged, since early failures are
/// normal.
const START_LOG_DELAY_MILLIS: u64 = 15_000;

/// How long a startup health check must keep failing before the instance's status shows the
/// failure.
const START_REPORT_DELAY_MILLIS: u64 = 5_000;

/// Failing health checks, each with the time at which the check began running, in milliseconds
/// since boot.
type Failures = Vec<(u64, FailingCheck)>;

/// Returns the health check status of `instances`, skipping those that were not started on this
/// node.
pub fn read_checks(
    runs: &Path,
    instances: &[InstanceId],
) -> Result<Vec<InstanceChecks>, RuntimeError> {
    let mut all = Vec::new();
    for &instance in instances {
        let dir = RunDir::for_instance(runs, instance);
        let Some(spec) = read_json::<ShimSpec>(&dir.shim_spec())? else { continue };
        let mut probes = spec
            .components
            .iter()
            .flat_map(|component| &component.probers)
            .map(|prober| &prober.probing);
        let has_check = probes.any(|probe| affects_health(probe) && !probe.only_waits_for_port())
            || spec.components.iter().any(|component| !component.main);

        let mut failures: Failures = read_json(&dir.failing_checks())?.unwrap_or_default();
        failures.retain(|(started_at, check)| {
            !check.is_start || boot_millis() >= started_at + START_REPORT_DELAY_MILLIS
        });
        let failing = failures.into_iter().map(|(_, check)| check).collect();
        let exited_sidecars = read_json(&dir.exited_sidecars())?.unwrap_or_default();
        all.push(InstanceChecks {
            instance,
            has_check,
            failing,
            exited_sidecars,
            unresolved: Vec::new(),
        });
    }
    Ok(all)
}

/// Returns whether a check affects the instance's health. Some checks only decide whether a DNS
/// name such as `db-primary` resolves to the instance. Failing one of those means that the instance
/// has a different role, not that it is unhealthy.
fn affects_health(spec: &ProbeSpec) -> bool {
    !matches!(spec.kind, CheckKind::Name(_))
}

struct Prober {
    component: String,
    spec: ProbeSpec,
    /// Socket to the process that runs this health check, or `None` once that process has exited or
    /// been told to exit.
    connection: Option<Connection>,
    /// When the health check process received its settings and started probing, or `None` while it
    /// is still idle.
    started_at: Option<u64>,
    logged_at: u64,
    report: Option<Report>,
    /// Whether to ignore the next health check failure. Set after the instance was paused, because
    /// the pause may have made a running probe time out.
    ignores_next_failure: bool,
}

#[derive(Default)]
pub(super) struct Checks {
    probers: Vec<Prober>,
    name_probers: Vec<Prober>,
    passed_names: u8,
    saved: Failures,
    /// Time and value of the last CPU time measurement while waiting for an optional port.
    cpu_sample: Option<(u64, u64)>,
}

impl Checks {
    /// Spawns all health check processes up front. They stay idle until needed. Once the
    /// application is running, it could stall the creation of a new process, which would block the
    /// shim.
    pub(super) fn start(spawner: &Spawner<'_>, output: &mut Output) -> io::Result<Checks> {
        let mut all = Vec::new();
        for component in &spawner.spec.components {
            for spec in &component.probers {
                let stream = spawner.start_prober(spec, output)?;
                all.push(Prober {
                    component: component.name.clone(),
                    spec: spec.probing.clone(),
                    connection: Some(Connection::nonblocking(stream)?),
                    started_at: None,
                    logged_at: 0,
                    report: None,
                    ignores_next_failure: false,
                });
            }
        }

        let (probers, name_probers) =
            all.into_iter().partition(|prober| affects_health(&prober.spec));
        Ok(Checks { probers, name_probers, ..Checks::default() })
    }

    /// Returns the sockets to the active health check processes.
    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let active = self
            .probers
            .iter()
            .chain(&self.name_probers)
            .filter(|prober| prober.started_at.is_some());
        active.filter_map(|prober| Some(prober.connection.as_ref()?.as_fd()))
    }

    /// Starts the health checks of type `kind` if needed, and reads their results. Skips the
    /// components in `waiting`, which have not started yet. Returns whether any result arrived.
    pub(super) fn poll(
        &mut self,
        kind: CheckKind,
        waiting: &[ComponentSpec],
        output: &mut Output,
        now: u64,
    ) -> bool {
        if kind == CheckKind::Liveness {
            self.probers.retain(|prober| prober.spec.kind == kind);
        }
        let probers = self.probers.iter_mut().filter(|prober| prober.spec.kind == kind);
        let probers = probers
            .filter(|prober| waiting.iter().all(|component| component.name != prober.component));
        probers.fold(false, |any, prober| prober.poll(output, now) | any)
    }

    /// Starts and polls the health checks that decide which DNS names, such as `db-primary`, route
    /// to this instance. Returns whether that set of names has changed.
    pub(super) fn poll_names(&mut self, output: &mut Output, now: u64) -> bool {
        let before = self.passed_names;
        for prober in &mut self.name_probers {
            let CheckKind::Name(index) = prober.spec.kind else { continue };
            prober.poll(output, now);
            let name = &prober.spec.name;
            let had_passed = before >> index & 1 == 1;
            match &prober.report {
                Some(Report::Passed) if !had_passed => {
                    output.log(&format!("the name {name} now resolves to this instance"));
                }
                Some(Report::Failed(reason)) if had_passed => {
                    let sanitized = reason.replace(char::is_control, " ");
                    output.log(&format!(
                        "the name {name} no longer resolves to this instance: {sanitized}"
                    ));
                }
                _ => continue,
            }
            self.passed_names ^= 1 << index;
        }

        self.passed_names != before
    }

    /// Stops waiting for the ports that only the image declares, once the application has evidently
    /// finished starting without them.
    pub(super) fn skip_optional_ports(&mut self, dir: &RunDir, output: &mut Output, now: u64) {
        let is_pending = |prober: &Prober| prober.spec.is_optional && prober.connection.is_some();
        let prober = self.probers.iter().find(|prober| is_pending(prober));
        let Some(started_at) = prober.and_then(|prober| prober.started_at) else { return };
        let (sampled_at, before) = self.cpu_sample.unwrap_or((started_at, 0));
        if now < sampled_at + IDLE_MILLIS {
            return;
        }

        let used = instance_usage(dir).map_or(before, |(usage, _)| usage.cpu_ms);
        self.cpu_sample = Some((now, used));
        if used <= before + IDLE_CPU_MILLIS_MAX || now >= started_at + OPTIONAL_PORT_MILLIS_MAX {
            output.log(
                "the instance counts as ready, although no port that its image exposes is open",
            );
            self.probers.retain(|prober| !is_pending(prober));
        }
    }

    pub(super) fn passed_names(&self) -> u8 {
        self.passed_names
    }

    /// Returns whether a component has passed its start checks, so that the components that depend
    /// on it can start. TCP checks are ignored: the port may be opened by one of those components,
    /// in which case waiting would deadlock.
    pub(super) fn has_passed(&self, component: &str) -> bool {
        let mut start_checks = self
            .probers
            .iter()
            .filter(|prober| prober.component == component && prober.spec.kind == CheckKind::Start);
        start_checks.all(|prober| {
            prober.spec.only_waits_for_port() || prober.report == Some(Report::Passed)
        })
    }

    pub(super) fn has_started(&self) -> bool {
        let mut starts = self.probers.iter().filter(|prober| prober.spec.kind == CheckKind::Start);
        starts.all(|prober| prober.report == Some(Report::Passed))
    }

    /// Returns the instance's health. As in Docker, it stays healthy and receives requests until a
    /// check has exhausted its retries.
    pub(super) fn health(&self) -> Health {
        let has_failed =
            self.probers.iter().any(|prober| matches!(prober.report, Some(Report::Failed(_))));
        if has_failed { Health::Bad } else { Health::Good }
    }

    /// Writes the list of failing health checks to the instance's run directory, if the list has
    /// changed.
    pub(super) fn save(&mut self, dir: &RunDir, output: &mut Output) {
        let failures: Failures = self.probers.iter().filter_map(Prober::failure).collect();
        if failures != self.saved {
            self.saved = failures;
            if let Err(error) = write_json(&dir.failing_checks(), &self.saved) {
                output.log(&error.with_causes());
            }
        }
    }

    /// Writes the startup health checks that have not passed yet to the instance's log.
    pub(super) fn log_pending(&self, output: &mut Output) {
        let starts = self.probers.iter().filter(|prober| prober.spec.kind == CheckKind::Start);
        starts.filter(|prober| prober.connection.is_some()).for_each(|prober| prober.log(output));
    }

    pub(super) fn ignore_next_failure(&mut self) {
        let all = self.probers.iter_mut().chain(&mut self.name_probers);
        all.for_each(|prober| prober.ignores_next_failure = true);
    }

    pub(super) fn remove_component(&mut self, name: &str) {
        self.probers.retain(|prober| prober.component != name);
    }

    pub(super) fn stop(&mut self) {
        let all = self.probers.iter_mut().chain(&mut self.name_probers);
        all.for_each(|prober| prober.connection = None);
    }
}

impl Prober {
    fn poll(&mut self, output: &mut Output, now: u64) -> bool {
        let Some(connection) = &self.connection else {
            return false;
        };

        let mut reports = Vec::new();
        let is_open = (self.started_at.is_some() || connection.send(&self.spec, None).is_ok())
            && connection.drain(|report: Report, _| reports.push(report));
        if !reports.is_empty() && std::mem::take(&mut self.ignores_next_failure) {
            reports.retain(|report| *report == Report::Passed);
        }

        let since = *self.started_at.get_or_insert(now);
        let is_start = self.spec.kind == CheckKind::Start;
        let is_done = is_start && reports.last() == Some(&Report::Passed);
        if is_done || !is_open {
            self.connection = None;
            reports
                .extend((!is_done).then(|| Report::Failed("the prober process exited".to_owned())));
        }

        let Some(report) = reports.pop() else {
            return false;
        };
        let should_log = match (&self.report, &report) {
            (_, Report::Failing(_)) if is_start => {
                now >= since.max(self.logged_at) + START_LOG_DELAY_MILLIS
            }
            (None, Report::Passed) => false,
            (before, _) => !is_done && before.as_ref() != Some(&report),
        };

        self.report = Some(report);
        if should_log && affects_health(&self.spec) {
            self.logged_at = now;
            self.log(output);
        }
        true
    }

    fn failure(&self) -> Option<(u64, FailingCheck)> {
        let since = self.started_at?;
        let is_start = self.spec.kind == CheckKind::Start;
        let output = match &self.report {
            None if is_start => None,
            None | Some(Report::Passed) => return None,
            Some(Report::Failing(reason) | Report::Failed(reason)) => {
                Some(reason.replace(char::is_control, " "))
            }
        };
        Some((since, FailingCheck { name: self.spec.name.clone(), is_start, output }))
    }

    fn log(&self, output: &mut Output) {
        let state = match &self.report {
            None => "has no result yet".to_owned(),
            Some(Report::Passed) => "passes again".to_owned(),
            Some(Report::Failing(reason)) => format!("does not pass: {reason}"),
            Some(Report::Failed(reason)) => format!("has failed: {reason}"),
        };
        let kind = self.spec.kind.label();
        let state = state.replace(char::is_control, " ");
        output.log(&format!("the {kind} check of {} {state}", self.component));
    }
}
