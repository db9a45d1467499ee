//! [`Checks`]: the shim's side of health checks. It starts the probers, collects their reports, and
//! writes the reasons of failures to the instance's log, and to a file for [`read_checks`].

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use conduct_api::{FailingCheck, InstanceChecks};
use conduct_helper::channel::Connection;
use conduct_model::InstanceId;
use conduct_model::runtime::Health;

use crate::error::RuntimeError;
use crate::folder::{RunFolder, read_json, write_json};
use crate::health::{CheckKind, Probing, Report};
use crate::protocol::{ComponentSpec, ShimSpec};
use crate::shim::children::Starter;
use crate::shim::clock::boot_millis;
use crate::shim::output::Output;

/// A start check fails at first. Its reason is logged when this takes long.
const START_LOG_MILLIS: u64 = 15_000;

/// People who ask are told of it sooner.
const START_SHOW_MILLIS: u64 = 5_000;

/// Each with the time when its prober began, in milliseconds since boot.
type Failures = Vec<(u64, FailingCheck)>;

/// The checks of those of these instances that have been started on this node.
pub fn read_checks(
    runs: &Path,
    instances: &[InstanceId],
) -> Result<Vec<InstanceChecks>, RuntimeError> {
    let mut all = Vec::new();
    for &instance in instances {
        let folder = RunFolder::for_instance(runs, instance);
        let Some(spec) = read_json::<ShimSpec>(&folder.shim_spec())? else { continue };
        let mut probings = spec.components.iter().flat_map(|it| &it.probers).map(|it| &it.probing);
        let has_check = probings.any(|it| is_about_health(it) && !it.only_waits_for_port())
            || spec.components.iter().any(|it| !it.main);
        let mut failures: Failures = read_json(&folder.failing_checks())?.unwrap_or_default();
        failures.retain(|(began, it)| !it.is_start || boot_millis() >= began + START_SHOW_MILLIS);
        let failing = failures.into_iter().map(|(_, it)| it).collect();
        all.push(InstanceChecks { instance, has_check, failing });
    }
    Ok(all)
}

/// An instance that fails the check of a name is well. It only has another role.
fn is_about_health(probing: &Probing) -> bool {
    !matches!(probing.kind, CheckKind::Name(_))
}

struct Prober {
    component: String,
    probing: Probing,
    /// `None`: the prober has ended, or was told to.
    connection: Option<Connection>,
    /// When it got its settings. `None` while it waits.
    since: Option<u64>,
    logged_at: u64,
    report: Option<Report>,
    /// The try that is under way was paused with the instance, so it may have run out of time.
    is_excused: bool,
}

#[derive(Default)]
pub(super) struct Checks {
    probers: Vec<Prober>,
    of_names: Vec<Prober>,
    passed_names: u8,
    saved: Failures,
}

impl Checks {
    /// Starts all probers, which wait until they are needed. Later, the processes of the instance
    /// could delay a new process, and with it the shim.
    pub(super) fn start(starter: &Starter<'_>, output: &mut Output) -> io::Result<Checks> {
        let mut all = Vec::new();
        for component in &starter.spec.components {
            for spec in &component.probers {
                let stream = starter.start_prober(spec, output)?;
                all.push(Prober {
                    component: component.name.clone(),
                    probing: spec.probing.clone(),
                    connection: Some(Connection::nonblocking(stream)?),
                    since: None,
                    logged_at: 0,
                    report: None,
                    is_excused: false,
                });
            }
        }
        let (probers, of_names) = all.into_iter().partition(|it| is_about_health(&it.probing));
        Ok(Checks { probers, of_names, passed_names: 0, saved: Vec::new() })
    }

    /// The sockets of the probers at work.
    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let working =
            self.probers.iter().chain(&self.of_names).filter(|prober| prober.since.is_some());
        working.filter_map(|prober| Some(prober.connection.as_ref()?.as_fd()))
    }

    /// Lets the checks of this kind work, and reads their reports. Returns whether there was one.
    /// The `waiting` components do not run yet.
    pub(super) fn run(
        &mut self,
        kind: CheckKind,
        waiting: &[ComponentSpec],
        output: &mut Output,
        now: u64,
    ) -> bool {
        if kind == CheckKind::Liveness {
            self.probers.retain(|prober| prober.probing.kind == kind);
        }
        let probers = self.probers.iter_mut().filter(|prober| prober.probing.kind == kind);
        let probers = probers.filter(|prober| waiting.iter().all(|it| it.name != prober.component));
        probers.fold(false, |any, prober| prober.run(output, now) | any)
    }

    /// The same for the checks of names. Returns whether the passed ones have changed.
    pub(super) fn run_names(&mut self, output: &mut Output, now: u64) -> bool {
        let before = self.passed_names;
        for prober in &mut self.of_names {
            let CheckKind::Name(place) = prober.probing.kind else { continue };
            prober.run(output, now);
            let (name, had_passed) = (&prober.probing.name, before >> place & 1 == 1);
            match &prober.report {
                Some(Report::Passed) if !had_passed => {
                    output.log(&format!("the name {name} leads to this instance"));
                }
                Some(Report::Failed(why)) if had_passed => {
                    let why = why.replace(char::is_control, " ");
                    output.log(&format!("the name {name} leads here no more: {why}"));
                }
                _ => continue,
            }
            self.passed_names ^= 1 << place;
        }
        self.passed_names != before
    }

    pub(super) fn passed_names(&self) -> u8 {
        self.passed_names
    }

    /// Whether a component has passed its start check. One for a port does not count, because a
    /// component that waits may be the one to open that port.
    pub(super) fn has_passed(&self, component: &str) -> bool {
        let mut own = self
            .probers
            .iter()
            .filter(|it| it.component == component && it.probing.kind == CheckKind::Start);
        own.all(|it| it.probing.only_waits_for_port() || it.report == Some(Report::Passed))
    }

    pub(super) fn has_started(&self) -> bool {
        let mut starts =
            self.probers.iter().filter(|prober| prober.probing.kind == CheckKind::Start);
        starts.all(|prober| prober.report == Some(Report::Passed))
    }

    /// As in Docker, an instance is healthy and gets requests until a check has used its retries.
    pub(super) fn health(&self) -> Health {
        let has_failed = self.probers.iter().any(|it| matches!(it.report, Some(Report::Failed(_))));
        if has_failed { Health::Bad } else { Health::Good }
    }

    /// Writes the checks that do not pass, if they have changed.
    pub(super) fn save(&mut self, folder: &RunFolder, output: &mut Output) {
        let failures: Failures = self.probers.iter().filter_map(Prober::failure).collect();
        if failures != self.saved {
            self.saved = failures;
            if let Err(why) = write_json(&folder.failing_checks(), &self.saved) {
                output.log(&why.with_causes());
            }
        }
    }

    /// Logs what the start still waits for.
    pub(super) fn log_waiting(&self, output: &mut Output) {
        let starts = self.probers.iter().filter(|prober| prober.probing.kind == CheckKind::Start);
        starts.filter(|it| it.connection.is_some()).for_each(|prober| prober.log(output));
    }

    pub(super) fn excuse_next_failure(&mut self) {
        let all = self.probers.iter_mut().chain(&mut self.of_names);
        all.for_each(|prober| prober.is_excused = true);
    }

    pub(super) fn end(&mut self) {
        let all = self.probers.iter_mut().chain(&mut self.of_names);
        all.for_each(|prober| prober.connection = None);
    }
}

impl Prober {
    fn run(&mut self, output: &mut Output, now: u64) -> bool {
        let Some(connection) = &self.connection else {
            return false;
        };
        let mut reports = Vec::new();
        let is_open = (self.since.is_some() || connection.send(&self.probing, None).is_ok())
            && connection.drain(|report: Report, _| reports.push(report));
        if !reports.is_empty() && std::mem::take(&mut self.is_excused) {
            reports.retain(|report| *report == Report::Passed);
        }
        let since = *self.since.get_or_insert(now);
        let is_start = self.probing.kind == CheckKind::Start;
        let is_done = is_start && reports.last() == Some(&Report::Passed);
        if is_done || !is_open {
            self.connection = None;
            reports.extend((!is_done).then(|| Report::Failed("its process has ended".to_owned())));
        }
        let Some(report) = reports.pop() else {
            return false;
        };
        let is_worth_logging = match (&self.report, &report) {
            (_, Report::Failing(_)) if is_start => {
                now >= since.max(self.logged_at) + START_LOG_MILLIS
            }
            (None, Report::Passed) => false,
            (before, _) => !is_done && before.as_ref() != Some(&report),
        };
        self.report = Some(report);
        if is_worth_logging && is_about_health(&self.probing) {
            self.logged_at = now;
            self.log(output);
        }
        true
    }

    fn failure(&self) -> Option<(u64, FailingCheck)> {
        let (since, is_start) = (self.since?, self.probing.kind == CheckKind::Start);
        let output = match &self.report {
            None if is_start => None,
            None | Some(Report::Passed) => return None,
            Some(Report::Failing(why) | Report::Failed(why)) => {
                Some(why.replace(char::is_control, " "))
            }
        };
        Some((since, FailingCheck { name: self.probing.name.clone(), is_start, output }))
    }

    fn log(&self, output: &mut Output) {
        let state = match &self.report {
            None => "has no result yet".to_owned(),
            Some(Report::Passed) => "passes again".to_owned(),
            Some(Report::Failing(why)) => format!("does not pass: {why}"),
            Some(Report::Failed(why)) => format!("has failed: {why}"),
        };
        let (kind, state) = (self.probing.kind.word(), state.replace(char::is_control, " "));
        output.log(&format!("the {kind} check of {} {state}", self.component));
    }
}
