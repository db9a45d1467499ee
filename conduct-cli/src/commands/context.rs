//! `conduct context`

use conduct_client::{Context, Contexts};
use serde_json::{Value, json};

use crate::errors::Error;
use crate::session::{Session, unknown_context};
use crate::{Exit, Failure, OrFail as _, Table, plain};

/// Choose among the clusters that you are logged in to
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct context use production")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the clusters that you are logged in to
    List,
    /// Use this cluster from now on
    Use { name: String },
    /// Forget the login to a cluster
    Remove { name: String },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match &args.action {
        Action::List => list(session)?,
        Action::Use { name } => {
            let mut contexts = session.contexts()?;
            if !contexts.choose(name) {
                return Err(unknown_context(name).into());
            }
            write(session, &contexts)?;
            say(session, name, "Commands now use")?;
        }
        Action::Remove { name } => {
            remove(session, name)?;
            say(session, name, "Removed the login to")?;
        }
    }
    Ok(Exit::Done)
}

fn list(session: &mut Session<'_>) -> Result<(), Failure> {
    let contexts = session.contexts()?;
    let current = contexts.current().map(|(name, _)| name);
    let mut table = Table::new(&["NAME", "IN USE", "HOST"]);
    for (name, context) in contexts.iter() {
        let is_current = if current == Some(name) { "yes" } else { "no" };
        table.row([name, is_current, context.hosts.first().map_or("", String::as_str)]);
    }
    let document = |(name, context): (&str, &Context)| json!({"id": name, "isCurrent": current == Some(name), "hosts": context.hosts});
    session.show(&table.text(), &contexts.iter().map(document).collect::<Value>())
}

fn say(session: &mut Session<'_>, name: &str, what: &str) -> Result<(), Failure> {
    let text = format!("{what} {}.\n", plain(name));
    session.show(if session.output.quiet { "" } else { &text }, &json!({"id": name}))
}

pub(super) fn remove(session: &Session<'_>, name: &str) -> Result<(), Failure> {
    let mut contexts = session.contexts()?;
    match contexts.remove(name) {
        true => write(session, &contexts),
        false => Err(unknown_context(name)),
    }
}

fn write(session: &Session<'_>, contexts: &Contexts) -> Result<(), Failure> {
    let folder = session.folder();
    contexts
        .write(&folder)
        .or_fail(Exit::Failed, format_args!("could not store the logins in {}", folder.display()))
}
