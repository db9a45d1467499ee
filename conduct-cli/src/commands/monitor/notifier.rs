//! `conduct monitor notifier`: manages email and webhook notifications.

use std::time::Duration;

use conduct_api::{Notifier, NotifierRequest, Webhook, paths};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, Table};

const TEST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Report alerts, rollouts and failed jobs by email or webhook, for example to Slack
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
    /// Add or replace a notifier, and send a test message
    Set {
        /// Name of the notifier
        name: String,
        /// Webhook URL or smtps://USER:PASSWORD@HOST; use - to read it from stdin
        url: String,
        /// Sender email address
        #[arg(long, value_name = "ADDRESS", requires = "to")]
        from: Option<String>,
        /// Recipient email address; repeatable
        #[arg(long, value_name = "ADDRESS", requires = "from")]
        to: Vec<String>,
        /// JSON or text to send instead of the default body, with the placeholders {{text}},
        /// {{event}}, {{time}} and {{id}}
        #[arg(long, value_name = "TEMPLATE", conflicts_with = "to")]
        body: Option<String>,
        /// Send only a request every minute, so that an external monitor notices a total outage
        #[arg(long, conflicts_with = "to")]
        heartbeat: bool,
    },
    /// List notifiers and their delivery status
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
        Action::Set { name, url, from, to, body, heartbeat } => {
            set(
                name,
                &NotifierRequest {
                    url: read_url(url)?,
                    from: from.clone(),
                    to: to.clone(),
                    body: body.clone(),
                    heartbeat: *heartbeat,
                },
                session,
            )
            .await?;
        }
        Action::List => {
            let notifiers: Vec<Notifier> = session.request(client.list(paths::NOTIFIERS)).await?;
            let mut table = Table::new(&["NAME", "TARGET", "PENDING", "PROBLEM"]);
            notifiers.iter().for_each(|notifier| {
                table.row([
                    &notifier.id,
                    &notifier.target,
                    &notifier.pending.to_string(),
                    notifier.problem.as_deref().unwrap_or("-"),
                ]);
            });
            session.show(&table.text(), &json!(notifiers))?;
        }
        Action::Remove { name } => {
            session.request(client.delete(paths::NOTIFIER, name)).await?;
            session.report_done(name, format_args!("Removed the notifier {name}."))?;
        }
    }
    Ok(Exit::Done)
}

/// Returns `argument`, or reads the URL from stdin if it is `-`. This keeps passwords out of the
/// shell history.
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
    let hook: Webhook = session.request_checked(client.put(paths::NOTIFIER, name, request)).await?;
    let mut text = format!("{name} notifies {}.\n", hook.url);
    if request.to.is_empty() {
        text += &format!("Signing secret  {}\n", hook.secret);
    }
    session.show(
        &if session.output.quiet { format!("{}\n", hook.secret) } else { text },
        &json!(hook),
    )?;

    let started_at = Instant::now();
    let problem = loop {
        let notifiers: Vec<Notifier> = client.list(paths::NOTIFIERS).await?;
        match notifiers.into_iter().find(|notifier| notifier.id == name) {
            Some(Notifier { pending: 0, .. }) => return Ok(()),
            Some(Notifier { problem: Some(problem), .. }) => break problem,
            _ if started_at.elapsed() >= TEST_MESSAGE_TIMEOUT => {
                break "no response yet".to_owned();
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    };

    let failure =
        Failure::unfinished(format_args!("the test message was not delivered: {problem}"));
    Err(failure
        .hint(format_args!(
            "The cluster will retry. Check the status: {}",
            session.command("monitor notifier list")
        ))
        .into())
}
