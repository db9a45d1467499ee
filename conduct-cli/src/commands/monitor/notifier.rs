//! `conduct monitor notifier`

use std::time::Duration;

use conduct_api::{Notifier, NotifierRequest, Webhook, paths};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, Table, plain};

const GREETING_TIME_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Report alerts, rollouts and failed jobs by mail or to a webhook, such as that of Slack
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct monitor notifier set team https://hooks.slack.com/services/T0/B0/XXXX"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add or replace a notifier, and send it a greeting
    Set {
        /// Name of the notifier
        name: String,
        /// URL of a webhook, or smtps://USER:PASSWORD@HOST; - reads it from stdin
        url: String,
        /// Sender of the mails
        #[arg(long, value_name = "ADDRESS", requires = "to")]
        from: Option<String>,
        /// Recipient of the mails; repeatable
        #[arg(long, value_name = "ADDRESS", requires = "from")]
        to: Vec<String>,
    },
    /// List the notifiers, and whether their deliveries succeed
    List,
    /// Remove a notifier
    Remove {
        /// Name of the notifier
        name: String,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set { name, url, from, to } => {
            set(
                name,
                &NotifierRequest { url: read_url(url)?, from: from.clone(), to: to.clone() },
                session,
            )
            .await?;
        }
        Action::List => {
            let all: Vec<Notifier> = session.answer(client.list(paths::NOTIFIERS)).await?;
            let mut table = Table::new(&["NAME", "TARGET", "PENDING", "PROBLEM"]);
            all.iter().for_each(|it| {
                table.row([
                    &it.id,
                    &it.target,
                    &it.pending.to_string(),
                    it.problem.as_deref().unwrap_or("-"),
                ]);
            });
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { name } => {
            session.answer(client.delete(paths::NOTIFIER, name)).await?;
            session.done(name, format_args!("Removed the notifier {name}."))?;
        }
    }
    Ok(Exit::Done)
}

/// A URL with a password should not stand in the history of a shell.
pub(super) fn read_url(argument: &str) -> Result<String, Failure> {
    let mut line = String::new();
    if argument == "-" {
        std::io::stdin()
            .read_line(&mut line)
            .or_fail(Exit::Failed, "could not read the URL from stdin")?;
    }
    Ok(if argument == "-" { line.trim() } else { argument }.to_owned())
}

async fn set(
    name: &str,
    request: &NotifierRequest,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let hook: Webhook = session.checked(client.put(paths::NOTIFIER, name, request)).await?;
    let mut text = format!("{} notifies {}.\n", plain(name), plain(&hook.url));
    if request.to.is_empty() {
        text += &format!("Secret of the signatures  {}\n", plain(&hook.secret));
    }
    session.show(
        &if session.output.quiet { format!("{}\n", plain(&hook.secret)) } else { text },
        &json!(hook),
    )?;
    let begin = Instant::now();
    let problem = loop {
        let all: Vec<Notifier> = client.list(paths::NOTIFIERS).await?;
        match all.into_iter().find(|it| it.id == name) {
            Some(Notifier { pending: 0, .. }) => return Ok(()),
            Some(Notifier { problem: Some(problem), .. }) => break plain(&problem),
            _ if begin.elapsed() >= GREETING_TIME_MAX => break "no answer yet".to_owned(),
            _ => sleep(POLL_INTERVAL).await,
        }
    };
    let failure = Failure::unfinished(format_args!("the greeting has not arrived: {problem}"));
    Err(failure
        .hint(format_args!(
            "The cluster tries again. See it: {}",
            session.command("monitor notifier list")
        ))
        .into())
}
