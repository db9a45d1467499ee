//! `conduct service autoscale`: manages load-based autoscaling.

use conduct_api::{Autoscaling, AutoscalingPolicy, AutoscalingQuery, Done, paths};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::times::parse_millis;
use crate::{Exit, Table};

/// Scale services automatically based on load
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
    /// Autoscale a service outside a project; in a Compose file, use x-conduct.autoscale
    Set(Set),
    /// List autoscaled services and the reason for their current scale
    #[command(needs = AccessRole::View)]
    List,
    /// Disable autoscaling; the service keeps its current scale
    Remove {
        /// Name of the service
        service: String,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the service
    service: String,
    /// Minimum number of instances
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    min: u32,
    /// Maximum number of instances
    #[arg(long, value_name = "NUMBER")]
    max: u32,
    /// Target CPU utilization, as a percentage of each instance's reservation
    #[arg(long, value_name = "PERCENT")]
    cpu: Option<u32>,
    /// Target ingress requests per second for each instance
    #[arg(long, value_name = "NUMBER")]
    requests: Option<f64>,
    /// PromQL query for the total load of the service, such as a queue length; requires the admin
    /// role
    #[arg(long, value_name = "QUERY", requires_all = ["target", "prometheus"])]
    query: Option<String>,
    /// Target load per instance, as measured by the Prometheus query in --query
    #[arg(long, value_name = "NUMBER", requires = "query")]
    target: Option<f64>,
    /// Prometheus URL, which must be reachable from the nodes
    #[arg(long, value_name = "URL", requires = "query")]
    prometheus: Option<String>,
    /// How long the load must stay low before scaling down [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    cooldown: Option<u64>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set(set) => {
            let Set { service, min, max, cpu, requests, cooldown, .. } = set;
            let service = &session.service(service).await?;
            let query = set.prometheus.clone().zip(set.query.clone()).zip(set.target);
            let query = query.map(|((url, text), target)| AutoscalingQuery { url, text, target });
            let policy = AutoscalingPolicy {
                min: *min,
                max: *max,
                cpu_percent: *cpu,
                requests_per_second: *requests,
                query,
                cooldown_ms: *cooldown,
            };

            let _: Done =
                session.request_checked(client.put(paths::AUTOSCALING, service, &policy)).await?;
            session.report_done(
                service,
                format_args!(
                    "{service} scales from {min} to {max} instances, at {}.",
                    describe_targets(&policy)
                ),
            )?;
            warn_about_capacity(service, *max, session).await?;
        }
        Action::List => {
            let policies: Vec<Autoscaling> =
                session.request(client.list(paths::AUTOSCALINGS)).await?;
            let mut table = Table::new(&["SERVICE", "SCALE", "MIN", "MAX", "TARGET", "REASON"]);
            for Autoscaling { id, policy, scale, message } in &policies {
                table.row([
                    id,
                    &scale.to_string(),
                    &policy.min.to_string(),
                    &policy.max.to_string(),
                    &describe_targets(policy),
                    message,
                ]);
            }
            session.show(&table.text(), &json!(policies))?;
        }
        Action::Remove { service } => {
            let service = &session.service(service).await?;
            session.request(client.delete(paths::AUTOSCALING, service)).await?;
            session.report_done(
                service,
                format_args!("{service} is no longer autoscaled and keeps its current scale."),
            )?;
        }
    }
    Ok(Exit::Done)
}

fn describe_targets(policy: &AutoscalingPolicy) -> String {
    let cpu = policy.cpu_percent.map(|percent| format!("{percent}% CPU"));
    let requests = policy.requests_per_second.map(|rate| format!("{rate} requests/s"));
    let query = policy.query.as_ref().map(|query| format!("{} of the query", query.target));
    [cpu, requests, query].into_iter().flatten().collect::<Vec<_>>().join(" or ")
}

async fn warn_about_capacity(
    service: &str,
    max: u32,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let nodes = session.client()?.agents().await?.len();
    if max as usize > nodes {
        session.hint(format_args!(
            "{service} can reach its maximum only if it allows several instances per node."
        ));
    }
    Ok(())
}
