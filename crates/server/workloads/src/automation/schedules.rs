//! Jobs on a schedule. This file knows cron expressions and time zones. The owner of the system starts
//! the runs: `conduct-scheduler`, `schedules.rs`.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_access::secrets::check_secrets_are_set;
use conduct_api as api;
use conduct_api::{
    Done, JobRun, JobRunState, ScheduleAction, ScheduleChange, SchedulePolicy, Timestamp, paths,
    quoted,
};
use conduct_base::app::{App, current_view};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{BundleId, Restart, SortedSet, Span, SystemName, Wall};
use conduct_node::{Command, Run, RunState, Schedule, View};
use croner::Cron;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

const RETRIES_MAX: u32 = 100;
const CRON_BYTES_MAX: usize = 200;

/// An owner handles a request within this time, unless it has just died.
const OBEY_TIME_MAX: Duration = Duration::from_secs(8);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::SCHEDULES, list, "Lists the schedules with their last runs."),
        Route::put(
            Role::Deploy,
            paths::SCHEDULE,
            set,
            "Creates or replaces a schedule. Its earlier jobs are unloaded.",
        ),
        Route::post(
            Role::Deploy,
            paths::SCHEDULE,
            act,
            "Runs the job now, stops its runs, or pauses or resumes the schedule.",
        )
        .error(404, "There is no such schedule"),
        Route::delete(
            Role::Deploy,
            paths::SCHEDULE,
            remove,
            "Removes a schedule, and unloads its jobs.",
        )
        .error(404, "There is no such schedule")
        .error(409, "A run has not ended"),
    ]
}

/// The times of a schedule.
pub struct Times {
    cron: Cron,
    zone: TimeZone,
}

impl Times {
    fn of(Schedule { cron, time_zone, .. }: &Schedule) -> Result<Times, String> {
        Times::parse(cron, time_zone)
    }

    pub fn parse(cron: &str, time_zone: &str) -> Result<Times, String> {
        let zone = match time_zone {
            "UTC" => TimeZone::UTC,
            name => TimeZone::get(name).map_err(|_| {
                format!("this node knows no time zone {}\nwrite it like Europe/Berlin, and install the package tzdata on all core nodes", quoted(name))
            })?,
        };
        let parsed = if cron.len() > CRON_BYTES_MAX {
            Err("it is too long".to_owned())
        } else {
            cron.parse::<Cron>().map_err(|it| it.to_string())
        };
        let cron = parsed.map_err(|why| {
            format!("{} is no cron expression: {why}\nwrite minute, hour, day, month and weekday, such as '30 3 * * MON-FRI'", quoted(cron))
        })?;
        Ok(Times { cron, zone })
    }

    fn local(&self, time: Wall) -> Option<ZonedDateTime> {
        let seconds = i64::try_from(time.as_millis() / 1_000).ok()?;
        Some(jiff::Timestamp::from_second(seconds).ok()?.to_zoned_datetime(self.zone.clone()))
    }

    pub fn latest(&self, now: Wall) -> Option<Wall> {
        to_wall(&self.cron.find_previous_occurrence(&self.local(now)?, true).ok()?)
    }

    /// The latest time. Before it comes the last one that is too late to run, so that an outage shows in
    /// the history even if the cluster is back just in time for the next run.
    fn due(&self, now: Wall, catches_up: bool) -> impl Iterator<Item = Wall> {
        let too_late = now.as_millis().saturating_sub(Schedule::LATE_SPAN.as_millis() + 1);
        let missed = self.latest(Wall::from_millis(too_late)).filter(|_| !catches_up);
        missed.into_iter().chain(self.latest(now))
    }

    pub fn next(&self, now: Wall) -> Option<Wall> {
        to_wall(&self.cron.find_next_occurrence(&self.local(now)?, false).ok()?)
    }
}

fn to_wall(time: &ZonedDateTime) -> Option<Wall> {
    u64::try_from(time.timestamp().as_millisecond()).ok().map(Wall::from_millis)
}

/// Tells the node each second which times have come and are not handled yet. So a new owner learns of
/// them too.
pub(crate) async fn report_due_times(node: NodeHandle) {
    let (mut views, mut unreadable) = (node.views(), SortedSet::new());
    while views
        .wait_for(|it| it.voters.contains(&it.node) && it.objects.count::<Schedule>() > 0)
        .await
        .is_ok()
    {
        let view = views.borrow().clone();
        for (system, name, schedule) in view.objects.by_system::<Schedule>() {
            let times = Times::of(&schedule).inspect_err(|why| {
                if unreadable.insert(name.to_owned()) {
                    tracing::error!(schedule = name, "could not follow a schedule: {why}");
                }
            });
            let handled = view
                .schedules
                .get(&key(&system, name))
                .map_or(schedule.since, |it| it.last_due.max(schedule.since));
            let Some(times) = times.ok().filter(|_| !schedule.is_paused) else { continue };
            for at in times.due(wall(), schedule.catches_up).filter(|at| *at > handled) {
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

fn find(view: &View, caller: &Caller, name: &str) -> Result<(SystemName, Schedule), ApiError> {
    let found = view.objects.by_system().find(|(_, it, _)| *it == name && caller.sees(it));
    let (system, _, schedule) = found.ok_or_else(|| {
        ApiError::not_found(format_args!(
            "there is no schedule {}\nsee all: conduct schedule list",
            quoted(name)
        ))
    })?;
    caller.check_system(system.as_str())?;
    Ok((system, schedule))
}

fn runs<'v>(view: &'v View, key: &str) -> &'v [Run] {
    view.schedules.get(key).map_or(&[], |it| &it.runs)
}

pub fn describe_run(run: &Run) -> JobRun {
    JobRun {
        number: run.number,
        due_at: Timestamp(run.due),
        job: run.job.to_string(),
        instance: run.instance.map(|it| it.to_string()),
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
    let times = Times::of(&schedule).ok().filter(|_| !schedule.is_paused);
    api::Schedule {
        id: name.to_owned(),
        is_paused: schedule.is_paused,
        next_at: times.and_then(|it| it.next(wall())).map(Timestamp),
        runs: runs(view, &key(system, name)).iter().map(describe_run).collect(),
        policy: SchedulePolicy {
            job: schedule.job.to_string(),
            cron: schedule.cron,
            time_zone: Some(schedule.time_zone),
            allow_overlap: schedule.may_overlap,
            catch_up: schedule.catches_up,
            retries: schedule.retries,
            time_limit_ms: schedule.time_limit.map(Span::as_millis),
        },
    }
}

async fn list(app: App, caller: Caller) -> Result<List<api::Schedule>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.by_system().filter(|(_, name, _)| caller.sees(name));
    Ok(List(seen.map(|(system, name, it)| describe(&view, &system, name, it)).collect()))
}

async fn set(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(asked): Json<SchedulePolicy>,
) -> Result<Json<api::Schedule>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let (view, job) = app.bundle(&caller, &asked.job).await?;
    let descriptor = view.bundles[&job]
        .descriptor
        .as_deref()
        .filter(|it| it.restart == Restart::Never && it.name == name);
    let descriptor = descriptor.ok_or_else(|| {
        ApiError::malformed("a job has the name of its schedule, and the setting restart = never")
    })?;
    let system = &descriptor.system.name;
    caller.check_system(system.as_str())?;
    let before = view.objects.get::<Schedule>(&key(system, &name));
    let schedule = Schedule {
        job,
        cron: asked.cron,
        time_zone: asked.time_zone.unwrap_or_else(|| "UTC".to_owned()),
        since: wall(),
        is_paused: before.as_ref().is_some_and(|it| it.is_paused),
        may_overlap: asked.allow_overlap,
        catches_up: asked.catch_up,
        retries: asked.retries,
        time_limit: asked.time_limit_ms.filter(|it| *it > 0).map(Span::millis),
        triggered_at: before.as_ref().map(|it| it.triggered_at).unwrap_or_default(),
        cancelled_at: before.as_ref().map(|it| it.cancelled_at).unwrap_or_default(),
    };
    if Times::of(&schedule).map_err(ApiError::malformed)?.next(wall()).is_none() {
        return Err(ApiError::malformed(format_args!(
            "{} names no time in the future",
            quoted(&schedule.cron)
        )));
    }
    if schedule.retries > RETRIES_MAX {
        return Err(ApiError::malformed(format_args!("a run has at most {RETRIES_MAX} retries")));
    }
    let all: Vec<_> = view.objects.by_system::<Schedule>().collect();
    if let Some((other, ..)) = all.iter().find(|(of, it, _)| *it == name && of != system) {
        return Err(ApiError::conflict(format_args!(
            "the schedule {name} belongs to {other}\nremove it first: conduct schedule remove {name}"
        )));
    }
    if before.is_none() && all.iter().filter(|(of, ..)| of == system).count() >= Schedule::COUNT_MAX
    {
        return Err(ApiError::conflict(format_args!(
            "a project has at most {} schedules",
            Schedule::COUNT_MAX
        )));
    }
    check_secrets_are_set(&app, job).await?;
    conduct_access::claims::acquire(&app, &view, &caller, job, false).await?;
    let subject = format!("{name} {} at {}", job.short(), schedule.cron);
    app.change(caller, "schedule", &subject, Command::set(&key(system, &name), &schedule)).await?;
    unload_jobs(&app, system, &name, Some(job)).await?;
    Ok(Json(describe(&view, system, &name, schedule)))
}

/// Unloads the jobs of a schedule, except for `kept` and those that run.
async fn unload_jobs(
    app: &App,
    system: &SystemName,
    name: &str,
    kept: Option<BundleId>,
) -> Result<(), ApiError> {
    for (id, bundle) in &app.view().await?.bundles {
        let is_job = bundle.descriptor.as_ref().is_some_and(|it| {
            it.restart == Restart::Never && it.name == name && it.system.name == *system
        });
        if is_job && Some(*id) != kept && bundle.scale() == 0 && bundle.instances.is_empty() {
            app.send(Command::Unload { bundle: *id }).await?;
        }
    }
    Ok(())
}

async fn act(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(ScheduleChange { action }): Json<ScheduleChange>,
) -> Result<Json<api::Schedule>, ApiError> {
    let view = current_view(&app).await?;
    let (system, mut schedule) = find(&view, &caller, &name)?;
    let key = key(&system, &name);
    // The clocks of other nodes may be ahead.
    let earlier = runs(&view, &key)
        .iter()
        .map(|it| it.due)
        .chain([schedule.triggered_at, schedule.cancelled_at]);
    let at = earlier
        .map(|it| Wall::from_millis(it.as_millis().saturating_add(1)))
        .fold(wall(), Wall::max);
    let verb = match action {
        ScheduleAction::Run => {
            schedule.triggered_at = at;
            "run the schedule"
        }
        ScheduleAction::Stop => {
            schedule.cancelled_at = at;
            "stop the runs of"
        }
        ScheduleAction::Pause => {
            schedule.is_paused = true;
            "pause the schedule"
        }
        ScheduleAction::Resume => {
            if std::mem::take(&mut schedule.is_paused) {
                schedule.since = wall();
            }
            "resume the schedule"
        }
    };
    app.change(caller, verb, &name, Command::set(&key, &schedule)).await?;
    let is_obeyed = |view: &View| {
        view.schedules.get(&key).map(|it| it.last_trigger).unwrap_or_default()
            >= schedule.triggered_at
            && !runs(view, &key).iter().any(|it| it.is_active() && it.due <= schedule.cancelled_at)
    };
    // The request is stored in any case. Waiting only lets the response show its effect.
    let mut views = app.node.views();
    drop(tokio::time::timeout(OBEY_TIME_MAX, views.wait_for(|it| is_obeyed(it))).await);
    Ok(Json(describe(&*app.view().await?, &system, &name, schedule)))
}

async fn remove(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let (system, _) = find(&view, &caller, &name)?;
    let key = key(&system, &name);
    if let Some(run) = runs(&view, &key).iter().find(|it| it.is_active()) {
        return Err(ApiError::conflict(format_args!(
            "run {} of {name} has not ended\nstop it first: conduct schedule pause {name} && conduct schedule stop {name}",
            run.number
        )));
    }
    let done =
        change(&app, caller, "remove the schedule", &name, Command::delete::<Schedule>(&key))
            .await?;
    unload_jobs(&app, &system, &name, None).await?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_time_is_reported_before_the_one_that_is_due() {
        let times = Times { cron: "@hourly".parse().unwrap(), zone: TimeZone::UTC };
        let at = |time| format!("2027-01-04T{time}Z").parse::<Timestamp>().unwrap().0;
        let due = |catches_up| times.due(at("11:00:30"), catches_up).collect::<Vec<_>>();
        assert_eq!(due(false), [at("10:00:00"), at("11:00:00")]);
        assert_eq!(due(true), [at("11:00:00")]);
    }

    #[test]
    fn a_daily_time_comes_once_on_the_days_when_clocks_change() {
        let times = Times {
            cron: "30 2 * * *".parse().unwrap(),
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        };
        for day in ["2027-03-28", "2027-10-31"] {
            let midnight =
                format!("{day}T00:00:00+02:00").parse::<Timestamp>().unwrap().0.as_millis();
            let minutes = (0..20 * 60).map(|it| Wall::from_millis(midnight + it * 60_000));
            let due: SortedSet<Wall> = minutes.filter_map(|it| times.latest(it)).collect();
            assert_eq!(due.iter().filter(|it| it.as_millis() > midnight).count(), 1, "{day}");
        }
    }
}
