//! `conduct load`: [`fetch`] finds the file that an argument names, [`archive`] makes an archive of it,
//! and this file sends it to the cluster.

mod archive;
mod fetch;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use conduct_api::Bundle;
use conduct_client::{ApiVersion, ByteCounter, ClientError, Part, Upload};
use serde_json::json;

use crate::bndl::ConfOptions;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::wait::{End, Goal, wait};
use crate::{Exit, Failure, Progress, count, decimal_size, plain, seconds};
use archive::Archive;
use fetch::Cache;

const REDRAW: Duration = Duration::from_millis(100);

/// Load a bundle into the cluster, and wait until a node has checked it
///
/// BUNDLE is a file, a folder, an http(s) URL, an image of a registry such as nginx:1.27, or - for
/// stdin. What is no bundle yet is packed, as bndl does it. Options for keys of bundle.conf make a
/// configuration: the bundle stays as it is.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct load shop.zip --env DATABASE_URL=postgres://db/shop")]
pub(crate) struct Args {
    /// Bundle to load; without it stdin is read
    bundle: Option<String>,
    /// Configuration to load with it: a file, a folder or an http(s) URL
    configuration: Option<String>,
    /// Load it although other systems own its service names, paths or ports; needs the role admin
    #[arg(long)]
    take_over: bool,
    #[command(flatten)]
    wait: WaitOptions,
    #[command(flatten)]
    sources: SourceOptions,
    #[command(flatten)]
    conf: ConfOptions,
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Downloads")]
struct SourceOptions {
    /// Use earlier downloads only [env: CONDUCTR_OFFLINE_MODE]
    #[arg(long)]
    offline: bool,
    /// Folder for downloaded bundles [env: CONDUCTR_BUNDLE_RESOLVE_CACHE_DIR]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    bundle_resolve_cache_dir: Option<PathBuf>,
    /// Folder for downloaded configurations [env: CONDUCTR_CONFIGURATION_RESOLVE_CACHE_DIR]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    configuration_resolve_cache_dir: Option<PathBuf>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let begin = Instant::now();
    let cluster = session.cluster()?;
    let cache = Cache::new(&args.sources, &session.folder())?;
    let bundle = archive::bundle(args, &cache, session).await?;
    let configuration = archive::configuration(args, &bundle, &cache, session).await?;
    let parts = parts(&bundle, configuration.as_ref(), cluster.api);
    let upload = Upload { parts, take_over: args.take_over };
    let sent = {
        let counter = ByteCounter::default();
        let sending = cluster.client.load(&upload, &counter);
        let progress = session.output.progress("uploading", Some(upload.bytes()));
        with_progress(sending, &counter, progress).await
    };
    let accepted = session.answer(std::future::ready(sent)).await.map_err(|error| {
        let has_no_room = matches!(&error, Error::Client(error) if error.status() == Some(403)
            && !matches!(error.code(), Some("role" | "scope")));
        let failure = session.explain(error);
        match has_no_room {
            true => failure.hint(format_args!("Free disk space: {}", session.command("agents"))),
            false => failure,
        }
    })?;
    cache.remove_old(&bundle.file_name);
    let id = session.id(&accepted.bundle_id);
    let loaded: Option<Bundle> = match args.wait.no_wait {
        true => None,
        false => {
            let limit = args.wait.limit();
            let outcome = wait(session, &accepted.bundle_id, None, Goal::Loaded, limit).await?;
            if !matches!(outcome.end, End::Reached) {
                let message = format!("no node has checked {id} after {}", seconds(outcome.took));
                let failure = Failure::unfinished(message);
                let info = session.command("info");
                return Err(failure
                    .hint(format_args!("The request stays in force. See: {info}"))
                    .into());
            }
            outcome.bundle
        }
    };
    let (name, took) = (plain(&bundle.file_name.label), begin.elapsed());
    let text = if session.output.quiet {
        plain(&accepted.bundle_id)
    } else {
        let tag = loaded.as_ref().and_then(Bundle::tag);
        let tag = tag.map(|tag| format!(" {}", plain(tag))).unwrap_or_default();
        let state = match &loaded {
            Some(bundle) => {
                format!("on {}", count(bundle.bundle_installations.len(), "node", "nodes"))
            }
            None => "accepted".to_owned(),
        };
        format!("{name}{tag}  {id}  {}  {state}  {}", decimal_size(upload.bytes()), seconds(took))
    };
    let document = json!({
        "id": accepted.bundle_id,
        "name": bundle.file_name.label,
        "requestId": accepted.request_id,
        "durability": accepted.durability,
        "isReached": loaded.as_ref().map(|_| true),
        "copies": loaded.as_ref().map(|it| it.bundle_installations.len()),
        "uploadedBytes": upload.bytes(),
        "tookMs": took.as_millis() as u64,
    });
    session.show(&(text + "\n"), &document)?;
    let option = if args.take_over { " --take-over" } else { "" };
    let run = session.command(&format!("run {id}{option}"));
    session.hint(format_args!("Run it with: {run}"));
    Ok(Exit::Done)
}

/// Servers insist on this order.
fn parts(bundle: &Archive, configuration: Option<&Archive>, api: ApiVersion) -> Vec<Part> {
    let mut parts = Vec::new();
    match api {
        ApiVersion::One => {
            let fields = bundle.fields(configuration).into_iter();
            parts.extend(fields.map(|(name, text)| Part::Field { name, text }));
        }
        ApiVersion::Two => {
            let overlay = configuration.and_then(|it| it.text.clone());
            for (name, text) in
                [("bundleConf", bundle.text.clone()), ("bundleConfOverlay", overlay)]
            {
                let file_name = "bundle.conf".to_owned();
                parts.extend(text.map(|text| Part::Text { name, file_name, text }));
            }
        }
    }
    for (name, archive) in [("bundle", Some(bundle)), ("configuration", configuration)] {
        parts.extend(archive.map(|it| Part::File {
            name,
            file_name: it.file_name.to_string(),
            path: it.path.clone(),
            bytes: it.bytes,
        }));
    }
    parts
}

/// Shows how many bytes were sent or fetched so far.
async fn with_progress<T>(
    work: impl Future<Output = Result<T, ClientError>>,
    counter: &ByteCounter,
    mut progress: Progress<'_>,
) -> Result<T, ClientError> {
    let mut work = Box::pin(work);
    let mut shown = 0;
    loop {
        let done = tokio::time::timeout(REDRAW, &mut work).await;
        let now = counter.bytes();
        progress.add(now.saturating_sub(shown));
        shown = shown.max(now);
        if let Ok(done) = done {
            return done;
        }
    }
}
