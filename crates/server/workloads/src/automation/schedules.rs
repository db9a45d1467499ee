//! The API for scheduled jobs, and the evaluation of cron expressions and time zones. Runs are
//! started by the project's owner; see `schedules.rs` in `conduct-scheduler`.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_access::secrets::check_secrets_are_set;
use conduct_api as api;
use conduct_api::{
    Done, JobRun, JobRunState, ScheduleAction, ScheduleChange, SchedulePolicy, Timestamp, paths,
    quoted,
};
use conduct_base::app::{App, current_view, reject_project_service};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{BundleId, Restart, SortedSet, SystemName, TimeSpan, WallTime};
use conduct_node::{
    BundleView, Command, CronPolicy, Run, RunState, Schedule, ScheduleControl, View,
};
use croner::Cron;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

const RETRIES_MAX: u32 = 100;
const CRON_BYTES_MAX: usize = 200;

/// How long to wait for the project's owner node to carry out an action on a job schedule. This
/// timeout is only reached if that node has just failed.
const ACTION_TIMEOUT: Duration = Duration::from_secs(8);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::SCHEDULES,
            list,
            "Lists the schedules with their recent runs.",
        ),
        Route::put(
            Role::Deploy,
            paths::SCHEDULE,
            set,
            "Creates or replaces a job's schedule. Earlier versions of the job are removed from \
             the cluster, unless they are still running.",
        ),
        Route::post(
            Role::Deploy,
            paths::SCHEDULE,
            perform_action,
            "Performs an action on a scheduled job: run it now, stop any runs in progress, or \
             pause or resume its schedule.",
        )
        .error(404, "The schedule does not exist"),
        Route::delete(
            Role::Deploy,
            paths::SCHEDULE,
            remove,
            "Removes a schedule. The job's bundles are also removed, unless they are still \
             running.",
        )
        .error(404, "The schedule does not exist")
        .error(409, "A run is still in progress"),
    ]
}

/// A parsed cron expression and the time zone in which it is evaluated.
pub struct CronSchedule {
    cron: Cron,
    zone: TimeZone,
}

impl CronSchedule {
    fn from_schedule(schedule: &Schedule) -> Result<CronSchedule, String> {
        CronSchedule::parse(&schedule.policy.cron, &schedule.policy.time_zone)
    }

    pub fn parse(cron: &str, time_zone: &str) -> Result<CronSchedule, String> {
        let zone = match time_zone {
            "UTC" => TimeZone::UTC,
            name => TimeZone::get(name).map_err(|_| {
                format!(
                    "unknown time zone {}\n\
                     use a name such as Europe/Berlin, and install the tzdata package on all \
                     core nodes",
                    quoted(name)
                )
            })?,
        };

        let parsed = if cron.len() > CRON_BYTES_MAX {
            Err("it is too long".to_owned())
        } else {
            cron.parse::<Cron>().map_err(|error| error.to_string())
        };
        let cron = parsed.map_err(|reason| {
            format!(
                "{} is not a valid cron expression: {reason}\n\
                 specify minute, hour, day, month and weekday, such as '30 3 * * MON-FRI'",
                quoted(cron)
            )
        })?;
        Ok(CronSchedule { cron, zone })
    }

    fn local(&self, time: WallTime) -> Option<ZonedDateTime> {
        let seconds = i64::try_from(time.as_millis() / 1_000).ok()?;
        Some(jiff::Timestamp::from_second(seconds).ok()?.to_zoned_datetime(self.zone.clone()))
    }

    pub fn latest(&self, now: WallTime) -> Option<WallTime> {
        to_wall(&self.cron.find_previous_occurrence(&self.local(now)?, true).ok()?)
    }

    /// Yields the most recent time at which the cron schedule was due.
    ///
    /// Unless `catches_up` is set, first yields the latest due time for which it is too late to
    /// start a run. If that run was missed during an outage, it then appears in the job history
    /// even if the next run is on time.
    fn due(&self, now: WallTime, catches_up: bool) -> impl Iterator<Item = WallTime> {
        let too_late = now.as_millis().saturating_sub(Schedule::LATENESS_MAX.as_millis() + 1);
        let missed = self.latest(WallTime::from_millis(too_late)).filter(|_| !catches_up);
        missed.into_iter().chain(self.latest(now))
    }

    pub fn next(&self, now: WallTime) -> Option<WallTime> {
        to_wall(&self.cron.find_next_occurrence(&self.local(now)?, false).ok()?)
    }
}

fn to_wall(time: &ZonedDateTime) -> Option<WallTime> {
    u64::try_from(time.timestamp().as_millisecond()).ok().map(WallTime::from_millis)
}

/// Tells the node's state machine which scheduled job runs are due and not yet handled. The report
/// is repeated every second, so that it is not lost when another node takes over the project.
pub(crate) async fn report_due_times(node: NodeHandle) {
    let mut views = node.views();
    let mut unreadable = SortedSet::new();
    while views
        .wait_for(|view| {
            view.voters.contains(&view.node) && view.objects.schedules().next().is_some()
        })
        .await
        .is_ok()
    {
        let view = views.borrow().clone();
        for (system, name, schedule) in view.objects.schedules() {
            let times = CronSchedule::from_schedule(&schedule).inspect_err(|reason| {
                if unreadable.insert(name.to_owned()) {
                    tracing::error!(schedule = name, "could not evaluate a schedule: {reason}");
                }
            });

            let handled = view
                .schedules
                .get(&key(&system, name))
                .map_or(schedule.control.since, |state| state.last_due.max(schedule.control.since));
            let Some(times) = times.ok().filter(|_| !schedule.control.is_paused) else { continue };
            for at in times.due(wall(), schedule.policy.catches_up).filter(|at| *at > handled) {
                let due = Command::ReportDue { system: system.clone(), name: name.to_owned(), at };
                if node.command(random_id(), due).await.is_err() {
                    return;
                }
            }
        }

        tokio::time::sleep(Duration::from_millis(1_000 - wall().as_millis() % 1_000)).await;
    }
}

fn key(system: &SystemName, name: &str) -> String {
    format!("{system}/{name}")
}

fn find(view: &View, client: &Client, name: &str) -> Result<(SystemName, Schedule), ApiError> {
    let found = view
        .objects
        .schedules()
        .find(|(_, candidate, _)| *candidate == name && client.can_see_named(view, candidate));
    let (system, _, schedule) = found.ok_or_else(|| {
        ApiError::not_found(format_args!(
            "there is no schedule {}\nlist all schedules: conduct schedule list",
            quoted(name)
        ))
    })?;
    client.check_system(system.as_str())?;
    Ok((system, schedule))
}

fn runs<'v>(view: &'v View, key: &str) -> &'v [Run] {
    view.schedules.get(key).map_or(&[], |state| &state.runs)
}

pub fn describe_run(run: &Run) -> JobRun {
    JobRun {
        number: run.number,
        due_at: Timestamp(run.due),
        job: run.job.to_string(),
        instance: run.instance.map(|instance| instance.to_string()),
        failed_attempts: run.failed_attempts,
        state: match run.state {
            RunState::Active => JobRunState::Active,
            RunState::Succeeded { .. } => JobRunState::Succeeded,
            RunState::Failed { .. } | RunState::TimedOut => JobRunState::Failed,
            RunState::Cancelled => JobRunState::Stopped,
            RunState::Skipped => JobRunState::Skipped,
            RunState::Missed => JobRunState::Missed,
        },
        message: run.to_string(),
    }
}

fn describe(view: &View, system: &SystemName, name: &str, schedule: Schedule) -> api::Schedule {
    let times = CronSchedule::from_schedule(&schedule).ok().filter(|_| !schedule.control.is_paused);
    api::Schedule {
        id: name.to_owned(),
        is_paused: schedule.control.is_paused,
        next_at: times.and_then(|cron| cron.next(wall())).map(Timestamp),
        runs: runs(view, &key(system, name)).iter().map(describe_run).collect(),
        policy: SchedulePolicy {
            job: schedule.job.to_string(),
            ..describe_policy(schedule.policy)
        },
    }
}

pub(crate) fn describe_policy(policy: CronPolicy) -> SchedulePolicy {
    SchedulePolicy {
        job: String::new(),
        cron: policy.cron,
        time_zone: Some(policy.time_zone),
        allow_overlap: policy.may_overlap,
        catch_up: policy.catches_up,
        retries: policy.retries,
        timeout_ms: policy.timeout.map(TimeSpan::as_millis),
    }
}

pub(crate) fn parse_policy(request: SchedulePolicy) -> Result<CronPolicy, String> {
    let time_zone = request.time_zone.unwrap_or_else(|| "UTC".to_owned());
    if CronSchedule::parse(&request.cron, &time_zone)?.next(wall()).is_none() {
        return Err(format!("{} has no future occurrence", quoted(&request.cron)));
    }
    if request.retries > RETRIES_MAX {
        return Err(format!("a run can have at most {RETRIES_MAX} retries"));
    }

    Ok(CronPolicy {
        cron: request.cron,
        time_zone,
        may_overlap: request.allow_overlap,
        catches_up: request.catch_up,
        retries: request.retries,
        timeout: request.timeout_ms.filter(|millis| *millis > 0).map(TimeSpan::millis),
    })
}

async fn list(app: App, client: Client) -> Result<List<api::Schedule>, ApiError> {
    let view = app.view().await?;
    let visible = view.objects.schedules().filter(|(_, name, _)| client.can_see_named(&view, name));
    Ok(List(
        visible.map(|(system, name, schedule)| describe(&view, &system, name, schedule)).collect(),
    ))
}

async fn set(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<SchedulePolicy>,
) -> Result<Json<api::Schedule>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let (view, job) = app.bundle(&client, &request.job).await?;
    let descriptor = view.bundles[&job].descriptor.as_deref();
    let edit = format!("set x-conduct: {{schedule: {:?}}}", request.cron);
    descriptor.map_or(Ok(()), |descriptor| reject_project_service(descriptor, &edit))?;
    let descriptor = descriptor
        .filter(|candidate| candidate.restart == Restart::Never && candidate.name == name);
    let descriptor = descriptor.ok_or_else(|| {
        ApiError::malformed(
            "the job must have the same name as its schedule and set restart = never",
        )
    })?;
    let system = &descriptor.system.name;
    client.check_system(system.as_str())?;

    let before = view.objects.get::<Schedule>(&key(system, &name));
    let control = before.as_ref().map(|previous| previous.control).unwrap_or_default();
    let schedule = Schedule {
        job,
        policy: parse_policy(request).map_err(ApiError::malformed)?,
        control: ScheduleControl { since: wall(), ..control },
    };

    let all: Vec<_> = view.objects.schedules().collect();
    if let Some((other, ..)) =
        all.iter().find(|(project, other_name, _)| *other_name == name && project != system)
    {
        return Err(ApiError::conflict(format_args!(
            "the schedule {name} belongs to {other}\nremove it first: conduct schedule remove {name}"
        )));
    }
    if before.is_none()
        && all.iter().filter(|(project, ..)| project == system).count() >= Schedule::COUNT_MAX
    {
        return Err(ApiError::conflict(format_args!(
            "a project can have at most {} schedules",
            Schedule::COUNT_MAX
        )));
    }

    check_secrets_are_set(&app, job).await?;
    conduct_access::claims::acquire(&app, &view, &client, job, false).await?;
    let subject = format!("{name} {} at {}", job.short(), schedule.policy.cron);
    app.change(client, "schedule", &subject, Command::set(&key(system, &name), &schedule)).await?;
    unload_jobs(&app, system, &name, Some(job)).await?;
    Ok(Json(describe(&view, system, &name, schedule)))
}

fn is_job_of(bundle: &BundleView, system: &SystemName, name: &str) -> bool {
    bundle.descriptor.as_ref().is_some_and(|descriptor| {
        descriptor.restart == Restart::Never
            && descriptor.name == name
            && descriptor.system.name == *system
    })
}

fn has_instances(bundle: &BundleView) -> bool {
    !bundle.instances.is_empty() || !bundle.assigned.is_empty()
}

/// Unloads a schedule's job bundles, except for `keep` and those that are still running.
async fn unload_jobs(
    app: &App,
    system: &SystemName,
    name: &str,
    keep: Option<BundleId>,
) -> Result<(), ApiError> {
    for (id, bundle) in &app.view().await?.bundles {
        // A run that waits for an instance survives an update of its schedule, but not the removal.
        let is_needed = keep.is_some_and(|keep| keep == *id || bundle.scale() > bundle.completed);
        if is_job_of(bundle, system, name) && !is_needed && !has_instances(bundle) {
            app.send(Command::Unload { bundle: *id }).await?;
        }
    }
    Ok(())
}

async fn perform_action(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(ScheduleChange { action }): Json<ScheduleChange>,
) -> Result<Json<api::Schedule>, ApiError> {
    let view = current_view(&app).await?;
    let (system, mut schedule) = find(&view, &client, &name)?;
    let key = key(&system, &name);
    if schedule.control == ScheduleControl::STOPPED {
        return Err(ApiError::conflict(format_args!(
            "{name} is stopped\nstart it: conduct start {name}"
        )));
    }

    // Pick a timestamp after all existing ones, because other nodes' clocks may be ahead.
    let earlier = runs(&view, &key)
        .iter()
        .map(|run| run.due)
        .chain([schedule.control.triggered_at, schedule.control.cancelled_at]);
    let at = earlier
        .map(|time| WallTime::from_millis(time.as_millis().saturating_add(1)))
        .fold(wall(), WallTime::max);

    let verb = match action {
        ScheduleAction::Run => {
            schedule.control.triggered_at = at;
            "run the schedule"
        }
        ScheduleAction::Stop => {
            schedule.control.cancelled_at = at;
            "stop the runs of"
        }
        ScheduleAction::Pause => {
            schedule.control.is_paused = true;
            "pause the schedule"
        }
        ScheduleAction::Resume => {
            if std::mem::take(&mut schedule.control.is_paused) {
                schedule.control.since = wall();
            }
            "resume the schedule"
        }
    };
    let command = match view.objects.version::<Schedule>(&key) {
        Some(_) => Command::set(&key, &schedule),
        None => Command::set(&name, &schedule.control),
    };
    app.change(client, verb, &name, command).await?;

    let has_taken_effect = |view: &View| {
        view.schedules.get(&key).map(|state| state.last_trigger).unwrap_or_default()
            >= schedule.control.triggered_at
            && !runs(view, &key)
                .iter()
                .any(|run| run.is_active() && run.due <= schedule.control.cancelled_at)
    };
    // The request is already persisted. Waiting only lets the response reflect its effect.
    let mut views = app.node.views();
    drop(
        tokio::time::timeout(ACTION_TIMEOUT, views.wait_for(|latest| has_taken_effect(latest)))
            .await,
    );
    Ok(Json(describe(&*app.view().await?, &system, &name, schedule)))
}

async fn remove(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let (system, schedule) = find(&view, &client, &name)?;
    if let Some(job) = view.bundles.get(&schedule.job).and_then(|job| job.descriptor.as_deref()) {
        reject_project_service(job, "remove x-conduct.schedule")?;
    }
    let key = key(&system, &name);
    if let Some(run) = runs(&view, &key).iter().find(|run| run.is_active()) {
        return Err(ApiError::conflict(format_args!(
            "run {} of {name} is still in progress\n\
             stop it first: conduct schedule pause {name} && conduct schedule stop {name}",
            run.number
        )));
    }

    let done =
        change(&app, client, "remove the schedule", &name, Command::delete::<Schedule>(&key))
            .await?;

    // The last run's instance may still be listed, or another run may have started since the check.
    // A job that outlasts the wait stays loaded.
    let is_busy = |bundle: &BundleView| is_job_of(bundle, &system, &name) && has_instances(bundle);
    let mut views = app.node.views();
    let idle = views.wait_for(|latest| !latest.bundles.values().any(|bundle| is_busy(bundle)));
    drop(tokio::time::timeout(ACTION_TIMEOUT, idle).await);
    unload_jobs(&app, &system, &name, None).await?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_time_is_reported_before_the_one_that_is_due() {
        let times = CronSchedule { cron: "@hourly".parse().unwrap(), zone: TimeZone::UTC };
        let at = |time| format!("2027-01-04T{time}Z").parse::<Timestamp>().unwrap().0;
        let due = |catches_up| times.due(at("11:00:30"), catches_up).collect::<Vec<_>>();
        assert_eq!(due(false), [at("10:00:00"), at("11:00:00")]);
        assert_eq!(due(true), [at("11:00:00")]);
    }

    #[test]
    fn a_daily_schedule_fires_once_on_dst_transition_days() {
        let times = CronSchedule {
            cron: "30 2 * * *".parse().unwrap(),
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        };
        for day in ["2027-03-28", "2027-10-31"] {
            let midnight =
                format!("{day}T00:00:00+02:00").parse::<Timestamp>().unwrap().0.as_millis();
            let minutes =
                (0..20 * 60).map(|minute| WallTime::from_millis(midnight + minute * 60_000));
            let due: SortedSet<WallTime> = minutes.filter_map(|time| times.latest(time)).collect();
            assert_eq!(due.iter().filter(|time| time.as_millis() > midnight).count(), 1, "{day}");
        }
    }
}
