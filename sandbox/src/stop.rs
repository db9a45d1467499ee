//! `sandbox stop`, and the end of sandboxes that crashed.

use std::time::Instant;

use conduct_client::terminal::{Failure, Output, seconds};
use serde_json::json;

use crate::daemon;
use crate::place::{Folder, Place, has_pointer, point_to};
use crate::record::{Phase, Record};
use crate::session::{Ended, Session};

/// Stop a sandbox with all its daemons and instances; its folder stays, for the logs
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox stop")]
pub(crate) struct Args {
    /// Stop all sandboxes
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// Remove the folder, too
    #[arg(long)]
    purge: bool,
}

pub(crate) async fn stop(args: &Args, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let folders: Vec<Folder> = match args.all {
        true => session.place.all()?.into_iter().map(|(folder, _)| folder).collect(),
        false => vec![session.place.folder()?],
    };
    let mut stopped = Vec::new();
    for folder in folders.iter().filter(|folder| folder.has_record()) {
        let lock = folder.lock(session.output)?;
        if let Some(mut record) = folder.read()?.filter(|record| record.phase != Phase::Stopped) {
            let begin = Instant::now();
            daemon::stop_all(folder, &mut record, &lock).await?;
            let took = seconds(begin.elapsed());
            session.output.note(format_args!("Stopped sandbox {} after {took}.", record.name));
            stopped.push(record.name);
        }
        if args.purge {
            folder.remove()?;
        }
    }
    if !stopped.is_empty() && !has_pointer() {
        // `conduct` talks to the newest of those that still run.
        let mut all = session.place.all()?;
        all.retain(|(_, record)| record.phase == Phase::Running && !record.is_temporary);
        if let Some((folder, record)) = all.last() {
            point_to(folder, record)?;
            session.output.note(format_args!("conduct uses sandbox {} now.", record.name));
        }
    }
    session.show("", &json!({ "stopped": stopped }))?;
    Ok(Ended::Done)
}

/// Ends what is left of sandboxes that crashed.
pub(crate) async fn clean_up(place: &Place, output: &mut Output) -> Result<(), Failure> {
    let mut folders: Vec<Folder> = place.all()?.into_iter().map(|(folder, _)| folder).collect();
    let own = place.folder()?;
    if !folders.contains(&own) {
        folders.push(own);
    }
    for folder in folders.iter().filter(|folder| folder.has_record()) {
        if let Err(failure) = clean_up_one(folder, output).await {
            // Commands for other sandboxes go on.
            output.warning(format_args!("could not clean up {}", folder.path().display()));
            output.failure(&failure);
        }
    }
    Ok(())
}

async fn clean_up_one(folder: &Folder, output: &mut Output) -> Result<(), Failure> {
    let Some(lock) = folder.lock_after_crash()? else {
        return Ok(());
    };
    let Some(mut record) = folder.read()?.filter(Record::has_crashed) else {
        return Ok(());
    };
    daemon::stop_all(folder, &mut record, &lock).await?;
    if record.is_temporary {
        folder.remove()?;
    }
    output.note(format_args!("Cleaned up sandbox {}, which had crashed.", record.name));
    Ok(())
}
