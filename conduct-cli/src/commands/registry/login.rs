//! `conduct registry login`

use std::io::{IsTerminal as _, Read as _};

use conduct_client::registry::{HUB, check_login};
use conduct_client::{ClientError, Credentials, RegistryLogins};
use serde_json::json;

use crate::errors::{Error, transfer_failure};
use crate::session::Session;
use crate::sources::registries::parse_registry;
use crate::{Exit, Failure, OrFail as _, plain};

const PASSWORD_BYTES_MAX: u64 = 64 * 1024;

/// Log in to a registry of images or bundles
///
/// Reads the password or token from stdin or from a prompt, checks it, and stores it where docker login
/// does. After docker login, this command is not needed. The cluster never gets the password.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct registry login registry.example --username me < token.txt"
)]
pub(crate) struct Args {
    /// Registry, as HOST or HOST:PORT
    #[arg(default_value = HUB)]
    registry: String,
    /// User name at the registry
    #[arg(short, long, value_name = "NAME")]
    username: String,
    /// Instructions for docker login pass it; without effect.
    #[arg(long, hide = true)]
    password_stdin: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (registry, user) = (parse_registry(&args.registry)?, plain(&args.username));
    let mut logins = RegistryLogins::read()?;
    let login = Credentials { username: args.username.clone(), password: read_password(session)? };
    check_login(registry, login.clone()).await.map_err(|error| match error {
        ClientError::ImageHidden { .. } => {
            Failure::new(Exit::Refused, format_args!("{registry} refuses this password for {user}"))
        }
        error => transfer_failure(format_args!("log in to {registry}"), error),
    })?;
    logins.store(registry, &login).await?;
    let text = format!("Logged in to {registry} as {user}.\n");
    let document = json!({"id": registry, "username": args.username});
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    if logins.helper(registry).is_none() {
        let path = logins.path().display();
        session.hint(format_args!("The password is stored without encryption in {path}."));
    }
    Ok(Exit::Done)
}

fn read_password(session: &mut Session<'_>) -> Result<String, Failure> {
    let mut text = String::new();
    if std::io::stdin().is_terminal() {
        text = session.output.ask_secret("Password: ")?;
    } else {
        let read = std::io::stdin().take(PASSWORD_BYTES_MAX + 1).read_to_string(&mut text);
        read.or_fail(Exit::Failed, "could not read the password")?;
    }
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() || text.len() as u64 > PASSWORD_BYTES_MAX {
        let message = format!("expected a password of 1 to {PASSWORD_BYTES_MAX} bytes on stdin");
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(password.to_owned())
}
