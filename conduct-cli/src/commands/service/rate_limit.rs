//! `conduct service rate-limit`: manages the HTTP rate limits of services.

use conduct_api::{Done, RateLimit, paths};
use conduct_model::AccessRole;
use conduct_model::Rate;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table};

/// Limit the HTTP request rate of a service; excess requests get status 429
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
    /// Limit a service outside a project; in a Compose file, use x-conduct.rate_limit
    Set {
        /// Name of the service
        service: String,
        /// Request rate limit per client IP address, such as 10/s, 600/m or 1000/h
        #[arg(long, value_name = "RATE", required_unless_present = "per_service")]
        per_client: Option<Rate>,
        /// Request rate limit for all clients combined
        #[arg(long, value_name = "RATE")]
        per_service: Option<Rate>,
    },
    /// List rate limits
    #[command(needs = AccessRole::View)]
    List,
    /// Remove the rate limits of a service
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
            let _: Done =
                session.request_checked(client.put(paths::RATE_LIMIT, service, &limit)).await?;

            let limits = [
                per_client.map(|rate| format!("{rate} from each client")),
                per_service.map(|rate| format!("{rate} in total")),
            ];
            let limits = limits.into_iter().flatten().collect::<Vec<_>>().join(" and ");
            session.report_done(
                service,
                format_args!("Each ingress allows {limits} for {service}."),
            )?;
        }
        Action::List => {
            let limits: Vec<RateLimit> = session.request(client.list(paths::RATE_LIMITS)).await?;
            let mut table = Table::new(&["SERVICE", "PER CLIENT", "PER SERVICE"]);
            let text = |rate: Option<Rate>| rate.map_or_else(|| "-".to_owned(), String::from);
            limits.iter().for_each(|limit| {
                table.row([limit.id.clone(), text(limit.per_client), text(limit.per_service)]);
            });
            session.show(&table.text(), &json!(limits))?;
        }
        Action::Remove { service } => {
            let service = &session.service(service).await?;
            session.request(client.delete(paths::RATE_LIMIT, service)).await?;
            session.report_done(service, format_args!("{service} no longer has a rate limit."))?;
        }
    }
    Ok(Exit::Done)
}
