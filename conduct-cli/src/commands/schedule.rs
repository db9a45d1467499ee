//! `conduct schedule`

use std::time::Duration;

use conduct_api::{JobRunState, Schedule, ScheduleAction, ScheduleChange, SchedulePolicy, paths};
use conduct_model::AccessRole;
use conduct_model::BundleName;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::job::{self, JobSettings};
use crate::rollouts::millis;
use crate::session::Session;
use crate::sources::SourceOptions;
use crate::wait::with_output;
use crate::{Exit, Failure, Table, plain, times};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run jobs at fixed times, as cron does
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct schedule set report '30 3 * * *' shop:1.4 --system shop -- make-report"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create or replace a schedule
    Set(Box<Set>),
    /// List the schedules with their next and last runs
    #[command(needs = AccessRole::View)]
    List(Shown),
    /// List the last 10 runs of a schedule
    #[command(needs = AccessRole::View)]
    History {
        #[command(flatten)]
        named: Named,
        #[command(flatten)]
        shown: Shown,
    },
    /// Run the job of a schedule now, and wait for its end
    Run {
        #[command(flatten)]
        named: Named,
        /// Return when the run has begun
        #[arg(long)]
        no_wait: bool,
    },
    /// Stop the runs that have not ended
    Stop(Named),
    /// Start no runs until the schedule is resumed
    Pause(Named),
    /// Start runs again
    Resume(Named),
    /// Remove a schedule with its job and its history
    Remove(Named),
}

#[derive(Debug, clap::Args)]
struct Named {
    /// Name of the schedule
    name: String,
}

#[derive(Debug, clap::Args)]
struct Shown {
    /// Show times in UTC
    #[arg(long)]
    utc: bool,
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the schedule and of its job
    name: BundleName,
    /// Minute, hour, day, month and weekday, or a word such as @daily; seconds may come first
    cron: String,
    /// Image or bundle file, as for conduct load
    source: String,
    /// Time zone of the cron expression, such as Europe/Berlin
    #[arg(long, value_name = "NAME", default_value = "UTC")]
    time_zone: String,
    /// Start a run although earlier ones have not ended, up to 4 at a time
    #[arg(long)]
    allow_overlap: bool,
    /// After an outage, run once if a time was missed
    #[arg(long)]
    catch_up: bool,
    /// Further attempts after a failure
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    retries: u32,
    /// Stop an attempt after so long, such as 30m
    #[arg(long, value_name = "TIME", value_parser = millis)]
    time_limit: Option<u64>,
    #[command(flatten)]
    job: JobSettings,
    #[command(flatten)]
    sources: SourceOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match &args.action {
        Action::Set(wanted) => set(wanted, session).await?,
        Action::List(Shown { utc }) => list(*utc, session).await?,
        Action::History { named, shown } => history(&named.name, shown.utc, session).await?,
        Action::Run { named, no_wait } => run_now(&named.name, *no_wait, session).await?,
        Action::Stop(Named { name }) => {
            let is_stopping = change(name, ScheduleAction::Stop, session)
                .await?
                .runs
                .iter()
                .any(|it| it.state == JobRunState::Active);
            session.done(
                name,
                format_args!(
                    "The runs of {name} {}.",
                    if is_stopping { "are stopping" } else { "have ended" }
                ),
            )?;
        }
        Action::Pause(Named { name }) => {
            change(name, ScheduleAction::Pause, session).await?;
            session.done(name, format_args!("{name} is paused."))?;
        }
        Action::Resume(Named { name }) => {
            let schedule = change(name, ScheduleAction::Resume, session).await?;
            session.done(name, format_args!("{name} runs next at {}.", next(&schedule, false)))?;
        }
        Action::Remove(Named { name }) => {
            let client = session.client()?;
            session.answer(client.delete(paths::SCHEDULE, name)).await?;
            session.done(name, format_args!("Removed the schedule {name}."))?;
        }
    }
    Ok(Exit::Done)
}

async fn set(wanted: &Set, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, name) = (session.client()?, wanted.name.as_str());
    let loaded = session.bundles().await?;
    let job = job::load(&wanted.source, Some(name), &wanted.job, &wanted.sources, session).await?;
    let policy = SchedulePolicy {
        job: job.clone(),
        cron: wanted.cron.clone(),
        time_zone: Some(wanted.time_zone.clone()),
        allow_overlap: wanted.allow_overlap,
        catch_up: wanted.catch_up,
        retries: wanted.retries,
        time_limit_ms: wanted.time_limit,
    };
    let schedule = session.checked(client.put(paths::SCHEDULE, name, &policy)).await;
    if schedule.is_err()
        && !loaded.iter().any(|it| it.bundle_id == job)
        && let Err(error) = client.unload(&job).await
    {
        session
            .output
            .warning(format_args!("could not unload the job {}: {error}", session.id(&job)));
    }
    let schedule: Schedule = schedule?;
    match schedule.is_paused {
        true => session.done(name, format_args!("{name} is changed, and stays paused."))?,
        false => {
            session.done(name, format_args!("{name} runs next at {}.", next(&schedule, false)))?;
        }
    }
    session.hint(format_args!("Try it now: {}", session.command(&format!("schedule run {name}"))));
    Ok(())
}

async fn change(
    name: &str,
    action: ScheduleAction,
    session: &mut Session<'_>,
) -> Result<Schedule, Error> {
    let client = session.client()?;
    session.answer(client.post(paths::SCHEDULE, name, &ScheduleChange { action })).await
}

fn next(schedule: &Schedule, utc: bool) -> String {
    match schedule.next_at {
        Some(at) => times::full(&at.to_string(), utc),
        None => if schedule.is_paused { "paused" } else { "never" }.to_owned(),
    }
}

async fn list(utc: bool, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let all: Vec<Schedule> = session.answer(client.list(paths::SCHEDULES)).await?;
    let mut table = Table::new(&["NAME", "CRON", "ZONE", "NEXT", "LAST RUN"]);
    for it in &all {
        let last = it.runs.last().map_or("-", |it| &it.message);
        table.row([
            &it.id,
            &it.policy.cron,
            it.policy.time_zone.as_deref().unwrap_or_default(),
            &next(it, utc),
            last,
        ]);
    }
    Ok(session.show(&table.text(), &json!(all))?)
}

async fn find(name: &str, session: &mut Session<'_>) -> Result<Schedule, Error> {
    let all: Vec<Schedule> = session.client()?.list(paths::SCHEDULES).await?;
    all.into_iter().find(|it| it.id == name).ok_or_else(|| {
        let failure =
            Failure::new(Exit::NotFound, format_args!("there is no schedule {}", plain(name)));
        failure.hint(format_args!("See all: {}", session.command("schedule list"))).into()
    })
}

async fn history(name: &str, utc: bool, session: &mut Session<'_>) -> Result<(), Error> {
    let runs = find(name, session).await?.runs;
    let mut table = Table::new(&["RUN", "DUE", "JOB", "RESULT"]);
    for run in &runs {
        table.row([
            run.number.to_string(),
            times::clock(&run.due_at.to_string(), utc),
            session.id(&run.job),
            run.message.clone(),
        ]);
    }
    Ok(session.show(&table.text(), &json!(runs))?)
}

async fn run_now(name: &str, no_wait: bool, session: &mut Session<'_>) -> Result<(), Error> {
    let last = find(name, session).await?.runs.last().map_or(0, |it| it.number);
    let runs = change(name, ScheduleAction::Run, session).await?.runs;
    let see = format!("See it: {}", session.command(&format!("schedule history {}", plain(name))));
    let Some(mut run) = runs.into_iter().rfind(|it| it.number > last) else {
        return Err(Failure::unfinished("the run is requested, and has not begun yet")
            .hint(see)
            .into());
    };
    while run.state == JobRunState::Active && !no_wait {
        session.output.status(format_args!("run {} {}", run.number, plain(&run.message)));
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = find(name, session).await?.runs.into_iter().find(|it| it.number == run.number);
        run = now.ok_or_else(|| {
            Failure::unfinished("later runs have pushed this one out of the history").hint(&see)
        })?;
    }
    let text = plain(&format!("{} of {name} {}", run.number, run.message));
    let is_fine = matches!(run.state, JobRunState::Active | JobRunState::Succeeded);
    session.show(
        &if is_fine && !session.output.quiet { format!("Run {text}.\n") } else { String::new() },
        &json!(run),
    )?;
    match run.state {
        _ if is_fine => Ok(()),
        JobRunState::Failed => {
            Err(with_output(&format!("run {text}"), &run.job, session).await?.into())
        }
        _ => Err(Failure::new(Exit::Refused, format_args!("run {text}")).into()),
    }
}
