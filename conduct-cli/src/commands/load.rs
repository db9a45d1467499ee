//! `conduct load`

use std::time::Instant;

use conduct_api::Bundle;
use serde_json::json;

use crate::bndl::ConfOptions;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::sources::{SourceOptions, Sources};
use crate::wait::{End, Goal, wait};
use crate::{Exit, Failure, count, decimal_size, plain, seconds, upload};

/// Load a bundle into the cluster, and wait until a node has checked it
///
/// BUNDLE is a file, a folder, an http(s) or s3 URL, an image or bundle in a registry such as
/// nginx:1.27, or - for stdin. What is no bundle yet is packed, as bndl does it. Options for keys of
/// bundle.conf make a configuration: the bundle stays as it is.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct load shop.zip --env DATABASE_URL=postgres://db/shop")]
pub(crate) struct Args {
    /// Bundle to load; without it stdin is read
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    bundle: Option<String>,
    /// Configuration to load with it: a file, a folder, a URL or a name in a registry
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

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let begin = Instant::now();
    session.cluster()?;
    let sources = Sources::new(&args.sources, session)?;
    let bundle =
        upload::bundle(args.bundle.as_deref().unwrap_or("-"), &args.conf, &sources, session)
            .await?;
    let configuration = upload::configuration(
        args.configuration.as_deref(),
        &args.conf,
        &bundle,
        &sources,
        session,
    )
    .await?;
    let (accepted, bytes) =
        upload::send(&bundle, configuration.as_ref(), args.take_over, session).await?;
    sources.remove_old(&bundle.file_name);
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
        format!("{name}{tag}  {id}  {}  {state}  {}", decimal_size(bytes), seconds(took))
    };
    let document = json!({
        "id": accepted.bundle_id,
        "name": bundle.file_name.label,
        "requestId": accepted.request_id,
        "durability": accepted.durability,
        "isReached": loaded.as_ref().map(|_| true),
        "copies": loaded.as_ref().map(|it| it.bundle_installations.len()),
        "uploadedBytes": bytes,
        "tookMs": took.as_millis() as u64,
    });
    session.show(&(text + "\n"), &document)?;
    let option = if args.take_over { " --take-over" } else { "" };
    let run = session.command(&format!("run {id}{option}"));
    session.hint(format_args!("Run it with: {run}"));
    if let Some(loaded) =
        loaded.filter(|it| it.scale() == 0 && session.is_for_people() && !session.output.quiet)
        && session
            .client()?
            .bundles()
            .await?
            .iter()
            .any(|it| it.name() == loaded.name() && it.scale() > 0)
    {
        session.hint(format_args!(
            "Or replace the running release: {}",
            session.command(&format!("deploy {id}"))
        ));
    }
    Ok(Exit::Done)
}
