//! `conduct service autoscale`

use conduct_api::{Autoscaling, AutoscalingPolicy, AutoscalingQuery, Done, paths};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::rollouts::millis;
use crate::session::Session;
use crate::{Exit, Table};

/// Let the number of instances follow the load
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct service autoscale set shop --min 2 --max 10 --requests 100"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Set the limits and targets of a service
    Set(Set),
    /// List the autoscaled services, and why each has its scale
    #[command(needs = AccessRole::View)]
    List,
    /// End autoscaling; the service keeps its scale
    Remove {
        /// Name of the service
        service: String,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the service
    service: String,
    /// Fewest instances
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    min: u32,
    /// Most instances
    #[arg(long, value_name = "NUMBER")]
    max: u32,
    /// Target: use of the CPUs that an instance reserves
    #[arg(long, value_name = "PERCENT")]
    cpu: Option<u32>,
    /// Target: requests a second through the ingress, for each instance
    #[arg(long, value_name = "NUMBER")]
    requests: Option<f64>,
    /// PromQL for the load of the whole service, such as the length of a queue; needs the role admin
    #[arg(long, value_name = "QUERY", requires_all = ["target", "prometheus"])]
    query: Option<String>,
    /// Target: how much of the query's result each instance handles
    #[arg(long, value_name = "NUMBER", requires = "query")]
    target: Option<f64>,
    /// Address of Prometheus, as the nodes reach it
    #[arg(long, value_name = "URL", requires = "query")]
    prometheus: Option<String>,
    /// Remove instances after the load has been lower for so long [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = millis)]
    calm: Option<u64>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set(set) => {
            let Set { service, min, max, cpu, requests, calm, .. } = set;
            let service = &session.service(service).await?;
            let query = set.prometheus.clone().zip(set.query.clone()).zip(set.target);
            let query = query.map(|((url, text), target)| AutoscalingQuery { url, text, target });
            let policy = AutoscalingPolicy {
                min: *min,
                max: *max,
                cpu_percent: *cpu,
                requests_per_second: *requests,
                query,
                calm_ms: *calm,
            };
            let _: Done = session.checked(client.put(paths::AUTOSCALING, service, &policy)).await?;
            session.done(
                service,
                format_args!(
                    "{service} scales from {min} to {max} instances, at {}.",
                    targets(&policy)
                ),
            )?;
            warn_of_room(service, *max, session).await?;
        }
        Action::List => {
            let all: Vec<Autoscaling> = session.answer(client.list(paths::AUTOSCALINGS)).await?;
            let mut table = Table::new(&["SERVICE", "SCALE", "MIN", "MAX", "TARGET", "WHY"]);
            for Autoscaling { id, policy, scale, message } in &all {
                table.row([
                    id,
                    &scale.to_string(),
                    &policy.min.to_string(),
                    &policy.max.to_string(),
                    &targets(policy),
                    message,
                ]);
            }
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { service } => {
            let service = &session.service(service).await?;
            session.answer(client.delete(paths::AUTOSCALING, service)).await?;
            session.done(
                service,
                format_args!("{service} is not autoscaled any more, and keeps its scale."),
            )?;
        }
    }
    Ok(Exit::Done)
}

fn targets(policy: &AutoscalingPolicy) -> String {
    let cpu = policy.cpu_percent.map(|it| format!("{it} % CPU"));
    let requests = policy.requests_per_second.map(|it| format!("{it} requests/s"));
    let query = policy.query.as_ref().map(|it| format!("{} of the query", it.target));
    [cpu, requests, query].into_iter().flatten().collect::<Vec<_>>().join(" or ")
}

async fn warn_of_room(service: &str, max: u32, session: &mut Session<'_>) -> Result<(), Error> {
    let nodes = session.client()?.agents().await?.len();
    if max as usize > nodes {
        session.hint(format_args!(
            "For more than one instance on a node, {service} needs max-per-node in its bundle.conf."
        ));
    }
    Ok(())
}
