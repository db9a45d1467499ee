//! `conduct secret`

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::PathBuf;

use conduct_model::{SECRET_BYTES_MAX, SecretId};
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, Table, plain, times};

/// Manage secrets: passwords and keys that only instances can read
///
/// A secret belongs to a project. `conduct apply` sets those of the Compose file; set the external ones
/// here.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct secret set shop/db-password < password.txt")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a secret or change its value
    ///
    /// Reads the value from a prompt or from standard input. A single line loses its line end.
    Set(Set),
    /// List secrets, without their values
    List,
    /// Remove a secret that no running bundle uses
    Remove {
        #[arg(value_name = "PROJECT/NAME")]
        secret: SecretId,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Such as shop/db-password
    #[arg(value_name = "PROJECT/NAME")]
    secret: SecretId,
    /// Read the value from this file, byte for byte
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    // Without this, the error of clap would print the value.
    #[arg(hide = true)]
    value: Vec<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let (text, document) = match &args.action {
        Action::List => return list(session).await,
        Action::Set(set) => {
            let value = read_value(set, session)?;
            let id = set.secret.to_string();
            let stored = session.answer(client.set_secret(&id, value)).await?;
            let text = match stored.used_by.as_slice() {
                [] => format!("Stored {id}.\n"),
                users => format!("Stored {id}. It is used by {}.\n", plain(&users.join(", "))),
            };
            (text, json!(stored))
        }
        Action::Remove { secret } => {
            let id = secret.to_string();
            session.answer(client.remove_secret(&id)).await?;
            (format!("Removed {id}.\n"), json!({"id": id}))
        }
    };
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}

fn read_value(set: &Set, session: &mut Session<'_>) -> Result<Vec<u8>, Failure> {
    let id = &set.secret;
    if set.value.iter().any(|word| word != "-") {
        let message = "a value cannot be an argument, because other users can read arguments";
        let hint = format!("Type it at the prompt or pipe it into: conduct secret set {id}");
        return Err(Failure::new(Exit::Usage, message).hint(hint));
    }
    if let Some(path) = &set.file {
        let value = File::open(path).and_then(read_limited);
        return value.or_fail(Exit::Failed, format_args!("could not read {}", path.display()));
    }
    if io::stdin().is_terminal() {
        return session.output.ask_secret(&format!("Value for {id}: ")).map(String::into_bytes);
    }
    let value = read_limited(io::stdin()).or_fail(Exit::Failed, "could not read the value")?;
    // `echo` and password generators end their line, but the line end is no part of the password.
    let mut lines = str::from_utf8(&value).unwrap_or_default().lines();
    Ok(match (lines.next(), lines.next()) {
        (Some(line), None) => line.into(),
        _ => value,
    })
}

fn read_limited(source: impl Read) -> io::Result<Vec<u8>> {
    let mut value = Vec::new();
    if source.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut value)? > SECRET_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a secret has at most {} KiB",
            SECRET_BYTES_MAX >> 10
        )));
    }
    Ok(value)
}

async fn list(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let secrets = session.answer(client.secrets()).await?;
    let mut table = Table::new(&["NAME", "AGE", "SET BY", "USED BY"]);
    for secret in &secrets {
        let age = times::age(&secret.changed_at.to_string());
        table.row([secret.id.as_str(), &age, &secret.changed_by, &secret.used_by.join(",")]);
    }
    session.show(&table.text(), &json!(secrets))?;
    Ok(Exit::Done)
}
