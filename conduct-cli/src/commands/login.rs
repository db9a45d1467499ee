//! `conduct login`

use std::io::{IsTerminal as _, Read as _};
use std::sync::Arc;

use conduct_api::{Access, Login};
use conduct_client::{Client, Context, Limits};
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, plain};

const LOGIN_BYTES_MAX: u64 = 4096;

/// Log in to a cluster, and use it from now on
///
/// Reads the login that `conductd init` or `conduct token create` has printed, from standard input or from a
/// prompt. It proves who the cluster is, so there is no certificate to confirm.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct login < login.txt")]
pub(crate) struct Args {
    /// Node to ask, as HOST or HOST:PORT [default: the one in the login]
    host: Option<String>,
    /// What to call the cluster [default: the host]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let login = read_login(session)?.parse::<Login>().or_fail(Exit::Usage, "could not log in")?;
    let Login { token, host, authority } = login;
    let host = args.host.clone().or(host).ok_or_else(|| {
        Failure::new(Exit::Usage, "the login names no host").hint("Name one: conduct login HOST")
    })?;
    let mut context = Context { hosts: vec![host.clone()], authority, token };
    let target = context.target(&host).or_fail(Exit::Usage, "could not log in")?;
    let (name, port) = (args.name.clone().unwrap_or_else(|| target.host.clone()), target.port);
    context.hosts = vec![format!("{}:{port}", target.host)];
    let client = Arc::new(Client::new([target], Limits::default()));
    let access = session.answer(client.access()).await?;
    // When this node does not answer, the others are asked.
    let members = session.answer(client.members()).await?;
    let others = members.members.iter().map(|member| format!("{}:{port}", member.node.host()));
    let others: Vec<String> = others.filter(|node| !context.hosts.contains(node)).collect();
    context.hosts.extend(others);

    let mut contexts = session.contexts()?;
    contexts.add(&name, context);
    let folder = session.folder();
    contexts
        .write(&folder)
        .or_fail(Exit::Failed, format_args!("could not store the login in {}", folder.display()))?;
    let text = format!("Logged in to {} as {}.\n", plain(&name), describe(&access));
    let document = json!({
        "id": name,
        "name": access.name,
        "role": access.role,
        "scopes": access.scopes,
    });
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}

fn describe(access: &Access) -> String {
    let bundles = match access.scopes.as_slice() {
        [] => String::new(),
        scopes => format!(" for {}", scopes.join(", ")),
    };
    plain(&format!("{} with the role {}{bundles}", access.name, access.role))
}

fn read_login(session: &mut Session<'_>) -> Result<String, Failure> {
    if std::io::stdin().is_terminal() {
        return session.output.ask_secret("Paste the login: ");
    }
    let mut text = String::new();
    let read = std::io::stdin().take(LOGIN_BYTES_MAX).read_to_string(&mut text);
    read.or_fail(Exit::Failed, "could not read the login")?;
    Ok(text)
}
