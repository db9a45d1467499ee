//! `conduct token`

use conduct_api::{Token, TokenRequest};
use conduct_model::AccessRole;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

const DAY_SECONDS: u64 = 24 * 60 * 60;

/// Manage access tokens: who may use the cluster, and for what
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct token create anna --role deploy --scope 'shop-*'")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a token, and print the login for its owner
    Create(Create),
    /// List all tokens
    List,
    /// Revoke a token: all nodes refuse it from now on
    Remove {
        /// Name of the token
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Person or program that gets the token
    name: String,
    /// view, logs, deploy or admin; each includes those before it
    #[arg(long)]
    role: AccessRole,
    /// Only bundles with such names, as in shop-*; also service:NAME, host:NAME, path:/PREFIX or
    /// port:NUMBER for names that they may take, and dir:/PATH or network:host for host access;
    /// repeatable [default: all bundles]
    #[arg(long = "scope", value_name = "PATTERN")]
    scopes: Vec<String>,
    /// Days until it expires
    #[arg(long, value_name = "DAYS", default_value_t = 90,
          value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match &args.action {
        Action::Create(wanted) => create(wanted, session).await?,
        Action::List => list(session).await?,
        Action::Remove { name } => {
            let client = session.client()?;
            session.answer(client.revoke_token(name)).await?;
            let text = format!("Revoked the token of {}.\n", plain(name));
            session.show(if session.output.quiet { "" } else { &text }, &json!({"id": name}))?;
        }
    }
    Ok(Exit::Done)
}

async fn create(wanted: &Create, session: &mut Session<'_>) -> Result<(), Error> {
    let request = TokenRequest {
        name: wanted.name.clone(),
        role: wanted.role,
        scopes: wanted.scopes.clone(),
        life_seconds: Some(u64::from(wanted.days) * DAY_SECONDS),
    };
    // The secret is shown once, so not by --verbose as well.
    let token = session.client()?.create_token(&request).await?;
    let document = json!({"id": wanted.name, "login": token.login, "expiresAt": token.expires_at});
    session.show(&format!("{}\n", plain(&token.login)), &document)?;
    session.hint(format_args!(
        "Give this login to {} in private; it is not shown again. They paste it into: conduct login",
        plain(&wanted.name)
    ));
    Ok(())
}

async fn list(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let tokens = session.answer(client.tokens()).await?;
    let mut table = Table::new(&["NAME", "ROLE", "SCOPES", "EXPIRES", "CREATED BY"]);
    for token in &tokens {
        let bundles =
            if token.scopes.is_empty() { "all".to_owned() } else { token.scopes.join(",") };
        let expires = times::date(&token.expires_at.to_string());
        table.row([
            token.name.as_str(),
            token.role.as_str(),
            &bundles,
            &expires,
            &token.created_by,
        ]);
    }
    let document = |token: &Token| {
        json!({
            "id": token.name,
            "role": token.role,
            "scopes": token.scopes,
            "createdAt": token.created_at,
            "createdBy": token.created_by,
            "expiresAt": token.expires_at,
        })
    };
    session.show(&table.text(), &tokens.iter().map(document).collect())?;
    Ok(())
}
