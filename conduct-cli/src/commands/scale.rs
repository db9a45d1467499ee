//! `conduct scale`

use super::run::follow_scale;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, plain};

/// Change the number of instances of services, and wait until they are ready
///
/// The next apply returns to the numbers of the Compose file.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct scale web=3 worker=5")]
pub(crate) struct Args {
    /// A service with its number of instances. For one service, a space can stand for the =
    #[arg(value_name = "SERVICE=NUMBER", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let words = match &args.words[..] {
        [name, number] if !name.contains('=') && !number.contains('=') => {
            vec![format!("{name}={number}")]
        }
        words => words.to_vec(),
    };
    // A mistake in the last word changes nothing.
    let mut wanted = Vec::new();
    for word in &words {
        let pair =
            word.split_once('=').and_then(|(name, number)| Some((name, number.parse().ok()?)));
        let (name, number) = pair.ok_or_else(|| {
            Failure::new(Exit::Usage, format_args!("{} is not SERVICE=NUMBER", plain(word)))
                .hint("Example: conduct scale web=3")
        })?;
        wanted.push((session.bundle(name).await?, number));
    }
    // All requests come first, so that none is lost if the wait for another one fails.
    let (client, mut requests) = (session.client()?, Vec::new());
    for (bundle, number) in &wanted {
        let affinity = bundle.bundle_scale.as_ref().and_then(|it| it.affinity.as_deref());
        let request = client.scale(&bundle.bundle_id, *number, affinity, false);
        requests.push(session.answer(request).await?);
    }
    for ((bundle, number), accepted) in wanted.iter().zip(&requests) {
        follow_scale(session, bundle, *number, accepted, &args.wait).await?;
    }
    Ok(Exit::Done)
}
