//! `conduct service rate-limit`

use conduct_api::{Done, RateLimit, paths};
use conduct_model::AccessRole;
use conduct_model::Rate;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table};

/// Limit the HTTP requests to a service; the ingress answers further ones with 429
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct service rate-limit set shop --per-client 10/s --per-service 1000/s"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Set the limits of a service; the ingress of each node counts by itself
    Set {
        /// Name of the service
        service: String,
        /// For each IP address, such as 10/s, 600/m or 1000/h
        #[arg(long, value_name = "RATE", required_unless_present = "per_service")]
        per_client: Option<Rate>,
        /// For all callers together
        #[arg(long, value_name = "RATE")]
        per_service: Option<Rate>,
    },
    /// List the limits
    #[command(needs = AccessRole::View)]
    List,
    /// Remove the limits of a service
    Remove {
        /// Name of the service
        service: String,
    },
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set { service, per_client, per_service } => {
            let service = &session.service(service).await?;
            let limit =
                RateLimit { id: String::new(), per_client: *per_client, per_service: *per_service };
            let _: Done = session.checked(client.put(paths::RATE_LIMIT, service, &limit)).await?;
            let limits = [
                per_client.map(|it| format!("{it} from each client")),
                per_service.map(|it| format!("{it} in all")),
            ];
            let limits = limits.into_iter().flatten().collect::<Vec<_>>().join(" and ");
            session
                .done(service, format_args!("Each ingress lets {limits} through to {service}."))?;
        }
        Action::List => {
            let all: Vec<RateLimit> = session.answer(client.list(paths::RATE_LIMITS)).await?;
            let mut table = Table::new(&["SERVICE", "PER CLIENT", "PER SERVICE"]);
            let text = |rate: Option<Rate>| rate.map_or_else(|| "-".to_owned(), String::from);
            all.iter().for_each(|it| {
                table.row([it.id.clone(), text(it.per_client), text(it.per_service)]);
            });
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { service } => {
            let service = &session.service(service).await?;
            session.answer(client.delete(paths::RATE_LIMIT, service)).await?;
            session.done(service, format_args!("{service} has no rate limit any more."))?;
        }
    }
    Ok(Exit::Done)
}
