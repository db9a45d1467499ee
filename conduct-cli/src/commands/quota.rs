//! `conduct quota`

use conduct_api::{Cpus, Quota, QuotaAmounts, paths};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, binary_size, plain};

/// Limit the instances, processors, memory, disk, volumes and secrets of projects
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct quota set 'shop-*' --instances 20 --cpus 8 --memory 16GiB"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Set limits; those that you leave out stay as they are, and nothing that runs is stopped
    Set {
        /// Name of a project, or a pattern such as 'shop-*' for all its projects together
        project: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// List the quotas with what is in use
    #[command(needs = AccessRole::View)]
    List,
    /// Remove all limits of a quota
    Remove {
        /// Name or pattern of the quota
        project: String,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
struct Limits {
    /// Instances, also those of jobs and rollouts
    #[arg(long, value_name = "COUNT")]
    instances: Option<u64>,
    /// Processors that instances reserve, such as 2.5
    #[arg(long, value_name = "NUMBER", value_parser = cpus)]
    cpus: Option<Cpus>,
    /// Sum of the memory limits of instances, such as 16GiB
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    memory: Option<u64>,
    /// Sum of the disk limits of instances and the sizes of volumes
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    disk: Option<u64>,
    /// Volumes
    #[arg(long, value_name = "COUNT")]
    volumes: Option<u64>,
    /// Secrets
    #[arg(long, value_name = "COUNT")]
    secrets: Option<u64>,
}

fn cpus(text: &str) -> Result<Cpus, &'static str> {
    serde_json::from_str(text).map_err(|_| "a number of processors is written 4 or 0.5")
}

fn bytes(text: &str) -> Result<u64, String> {
    crate::bndl::size(text)?.as_bytes().map_err(|error| error.to_string())
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set { project, limits } => {
            let all: Vec<Quota> = session.answer(client.list(paths::QUOTAS)).await?;
            let before = all.iter().find(|it| it.id == *project).map(|it| it.limits);
            let before = before.unwrap_or_default();
            let limits = QuotaAmounts {
                instances: limits.instances.or(before.instances),
                cpus: limits.cpus.or(before.cpus),
                memory_bytes: limits.memory.or(before.memory_bytes),
                disk_bytes: limits.disk.or(before.disk_bytes),
                volumes: limits.volumes.or(before.volumes),
                secrets: limits.secrets.or(before.secrets),
            };
            let quota: Quota = session.checked(client.put(paths::QUOTA, project, &limits)).await?;
            session.show(&table(std::slice::from_ref(&quota)), &json!(quota))?;
        }
        Action::List => {
            let all: Vec<Quota> = session.answer(client.list(paths::QUOTAS)).await?;
            session.show(&table(&all), &json!(all))?;
        }
        Action::Remove { project } => {
            session.answer(client.delete(paths::QUOTA, project)).await?;
            session.done(project, format_args!("Removed the quota {project}."))?;
        }
    }
    Ok(Exit::Done)
}

/// Each cell has the use, and behind it the limit if there is one.
fn table(all: &[Quota]) -> String {
    let texts = |it: &QuotaAmounts| {
        [
            it.instances.map(|it| it.to_string()),
            it.cpus.map(|it| it.to_string()),
            it.memory_bytes.map(binary_size),
            it.disk_bytes.map(binary_size),
            it.volumes.map(|it| it.to_string()),
            it.secrets.map(|it| it.to_string()),
        ]
    };
    let mut table =
        Table::new(&["PROJECTS", "INSTANCES", "CPUS", "MEMORY", "DISK", "VOLUMES", "SECRETS"]);
    for quota in all {
        let cells =
            texts(&quota.used).into_iter().zip(texts(&quota.limits)).map(|(used, limit)| {
                let used = used.unwrap_or_else(|| "unlimited".to_owned());
                limit.map_or_else(|| used.clone(), |limit| format!("{used} of {limit}"))
            });
        table.row([plain(&quota.id)].into_iter().chain(cells));
    }
    table.text()
}
