//! `conduct top`

use std::cmp::Reverse;
use std::time::Duration;

use conduct_api::{Bundle, NodeUsage, Usage};
use serde::Serialize;
use serde_json::{Value, json};

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Table, binary_size, decimal_size};

/// Between the two readings that give a rate.
const INTERVAL: Duration = Duration::from_secs(1);

/// Show the CPU, memory and network that nodes and instances use
///
/// 100% is one processor. RESTARTS counts for all instances of a service together.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct top --watch")]
pub(crate) struct Args {
    /// Only instances of this service, or of those whose name begins so [default: of the project of this folder, or all]
    #[arg(value_name = "SERVICE")]
    name: Option<String>,
    /// Show new numbers every second, until Ctrl-C
    #[arg(short, long)]
    watch: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    tokio::select! {
        shown = show(args, session) => shown,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
    }
}

async fn show(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let name = &match &args.name {
        Some(name) => session.qualify(name).await?,
        None => String::new(),
    };
    if args.name.is_none() {
        session.named_project = session.present_project().await?.map(|it| it.name);
    }
    let mut before = client.usage().await?;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (mut now, mut bundles) = tokio::try_join!(client.usage(), client.bundles())?;
        now.sort_by_key(|node| by_address(&node.host));
        if let Some(project) = &session.named_project {
            bundles.retain(|it| {
                it.attributes.system == *project && (name.is_empty() || it.name() == name)
            });
        } else if bundles.iter().any(|it| it.name().starts_with(name)) {
            bundles.retain(|it| it.name().starts_with(name));
        } else {
            bundles = crate::bundles::find(&bundles, name).into_iter().cloned().collect();
        }
        let (nodes_text, nodes) = nodes(&before, &now);
        let (instances_text, instances) = instances(&before, &now, &bundles, session);
        let text = format!("{nodes_text}\n{instances_text}");
        let document = json!({"nodes": nodes, "instances": instances});
        match session.format() {
            _ if !args.watch => return Ok(session.show(&text, &document).map(|()| Exit::Done)?),
            Format::Table => session.output.redraw(&text)?,
            _ => session.show_next(&text, &document)?,
        }
        before = now;
    }
}

fn nodes(before: &[NodeUsage], now: &[NodeUsage]) -> (String, Vec<Value>) {
    let mut table =
        Table::new(&["NODE", ">CPUS", ">CPU", ">MEMORY", ">TOTAL", ">NETWORK", ">INSTANCES"]);
    let mut documents = Vec::new();
    for node in now {
        let load = Load::between(before, now, |it| it.machine.filter(|_| it.host == node.host));
        let (cpus, instances) = match node.machine {
            Some(_) => (node.cpus.to_string(), node.instances.len().to_string()),
            None => ("-".to_owned(), "no answer".to_owned()),
        };
        table.row([node.host.clone(), cpus].into_iter().chain(load.cells()).chain([instances]));
        documents.push(json!({"host": node.host, "cpus": node.cpus, "usage": load}));
    }
    (table.text(), documents)
}

fn instances(
    before: &[NodeUsage],
    now: &[NodeUsage],
    bundles: &[Bundle],
    session: &Session<'_>,
) -> (String, Vec<Value>) {
    let mut rows = Vec::new();
    for bundle in bundles {
        for instance in &bundle.bundle_executions {
            let load = Load::between(before, now, |node| {
                node.instances.iter().find(|it| it.instance == instance.instance).map(|it| it.usage)
            });
            rows.push((bundle, instance, load));
        }
    }
    rows.sort_by_key(|(bundle, _, load)| (Reverse(load.cpu_percent), bundle.name()));
    let mut table = Table::new(&[
        "NAME",
        "INSTANCE",
        "NODE",
        ">CPU",
        ">MEMORY",
        ">LIMIT",
        ">NETWORK",
        ">RESTARTS",
    ]);
    let mut documents = Vec::new();
    for (bundle, instance, load) in rows {
        let restarts = bundle.bundle_scale.as_ref().map_or(0, |it| it.nr_of_reschedules);
        let (id, name, host) = (&instance.instance, bundle.name(), &instance.host);
        let names = [session.label(name), id.chars().take(7).collect(), host.clone()];
        table.row(names.into_iter().chain(load.cells()).chain([restarts.to_string()]));
        documents.push(
            json!({"id": id, "name": name, "host": host, "restarts": restarts, "usage": load}),
        );
    }
    (table.text(), documents)
}

/// `None` where a node cannot measure it.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Load {
    cpu_percent: Option<u64>,
    memory_bytes: Option<u64>,
    memory_limit_bytes: Option<u64>,
    network_bytes_per_second: Option<u64>,
}

impl Load {
    fn between(
        before: &[NodeUsage],
        now: &[NodeUsage],
        select: impl Fn(&NodeUsage) -> Option<Usage>,
    ) -> Load {
        let [before, now] = [before, now]
            .map(|nodes| nodes.iter().find_map(|it| Some((it.uptime_ms, select(it)?))));
        let per_second = |counter: fn(Usage) -> Option<u64>| {
            let ((began, before), (ended, now)) = before.zip(now)?;
            let growth = counter(now)?.saturating_sub(counter(before)?);
            growth.saturating_mul(1000).checked_div(ended.checked_sub(began)?)
        };
        Load {
            cpu_percent: per_second(|it| Some(it.cpu_ms)).map(|millis| millis / 10),
            memory_bytes: now.map(|(_, it)| it.memory_bytes),
            memory_limit_bytes: now.and_then(|(_, it)| it.memory_limit_bytes),
            network_bytes_per_second: per_second(|it| it.network_bytes),
        }
    }

    fn cells(&self) -> [String; 4] {
        let rate = |bytes| format!("{}/s", decimal_size(bytes));
        let cells = [
            self.cpu_percent.map(|percent| format!("{percent}%")),
            self.memory_bytes.map(binary_size),
            self.memory_limit_bytes.map(binary_size),
            self.network_bytes_per_second.map(rate),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}
