//! `conduct stats`: shows the resource usage of nodes and instances.

use std::cmp::Reverse;
use std::time::Duration;

use conduct_api::{Bundle, InstanceRequests, NodeUsage, Usage};
use serde::Serialize;
use serde_json::{Value, json};

use crate::bundles::host_sort_key;
use crate::errors::Error;
use crate::listing::{FormatOption, JsonLayout};
use crate::session::{Format, Session};
use crate::{Exit, Table, binary_size, decimal_size};

/// Interval between the two usage samples from which CPU and network rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Show CPU, memory and network usage of nodes and instances
///
/// 100% corresponds to one CPU. RESTARTS is the total for all instances of a service. REQUESTS and
/// ERRORS are totals from the ingresses, and LATENCY is the mean of the last second.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct stats --no-stream")]
pub(crate) struct Args {
    /// Only show instances of services with this name or name prefix [default: the current project,
    /// or all]
    #[arg(value_name = "SERVICE")]
    name: Option<String>,
    /// Print one sample instead of refreshing every second
    #[arg(long)]
    no_stream: bool,
    #[command(flatten)]
    format: FormatOption,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    tokio::select! {
        result = show(args, session) => result,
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
        session.named_project = session.current_project().await?.map(|project| project.name);
    }

    let mut before = client.usage().await?;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let (mut now, mut specs) = tokio::try_join!(client.usage(), client.bundles())?;
        now.sort_by_key(|node| host_sort_key(&node.host));
        if let Some(project) = &session.named_project {
            specs.retain(|spec| {
                spec.attributes.system == *project && (name.is_empty() || spec.name() == name)
            });
        } else if specs.iter().any(|spec| spec.name().starts_with(name)) {
            specs.retain(|spec| spec.name().starts_with(name));
        } else {
            specs = crate::bundles::find(&specs, name).into_iter().cloned().collect();
        }

        let (nodes_text, nodes) = render_nodes(&before, &now);
        let (instances_text, instances) = render_instances(&before, &now, &specs, session);
        let text = format!("{nodes_text}\n{instances_text}");
        let document = json!({"nodes": nodes, "instances": instances});
        match session.format() {
            _ if args.format.is_set() => {
                let rows = Vec::from_iter(instances.iter().map(docker_fields));
                args.format.print(&rows, JsonLayout::Lines, session)?;
            }
            _ if args.no_stream => session.show(&text, &document)?,
            Format::Table => session.output.redraw(&text)?,
            _ => session.show_next(&text, &document)?,
        }
        if args.no_stream {
            return Ok(Exit::Done);
        }
        before = now;
    }
}

/// Converts an instance's usage to the fields of `docker compose stats`.
fn docker_fields(instance: &Value) -> Value {
    let usage = &instance["usage"];
    let size = |key: &str| usage[key].as_u64().map_or_else(|| "-".to_owned(), binary_size);
    json!({
        "ID": instance["id"],
        "Name": instance["name"],
        "CPUPerc": format!("{}%", usage["cpuPercent"].as_u64().unwrap_or(0)),
        "MemUsage": format!("{} / {}", size("memoryBytes"), size("memoryLimitBytes")),
    })
}

fn render_nodes(before: &[NodeUsage], now: &[NodeUsage]) -> (String, Vec<Value>) {
    let mut table =
        Table::new(&["NODE", ">CPUS", ">CPU", ">MEMORY", ">TOTAL", ">NETWORK", ">INSTANCES"]);
    let mut documents = Vec::new();
    for node in now {
        let load = Load::between(before, now, |sample| {
            if sample.host == node.host { sample.machine } else { None }
        });
        let (cpus, instances) = match node.machine {
            Some(_) => (node.cpus.to_string(), node.instances.len().to_string()),
            None => ("-".to_owned(), "no response".to_owned()),
        };
        table.row([node.host.clone(), cpus].into_iter().chain(load.cells()).chain([instances]));
        documents.push(json!({"host": node.host, "cpus": node.cpus, "usage": load}));
    }
    (table.text(), documents)
}

fn render_instances(
    before: &[NodeUsage],
    now: &[NodeUsage],
    specs: &[Bundle],
    session: &Session<'_>,
) -> (String, Vec<Value>) {
    let mut rows = Vec::new();
    for spec in specs {
        for instance in &spec.bundle_executions {
            let load = Load::between(before, now, |node| {
                node.instances
                    .iter()
                    .find(|sample| sample.instance == instance.instance)
                    .map(|sample| sample.usage)
            });
            rows.push((spec, instance, load));
        }
    }
    rows.sort_by_key(|(spec, _, load)| (Reverse(load.cpu_percent), spec.name()));

    let mut table = Table::new(&[
        "NAME",
        "INSTANCE",
        "NODE",
        ">CPU",
        ">MEMORY",
        ">LIMIT",
        ">NETWORK",
        ">REQUESTS",
        ">ERRORS",
        ">LATENCY",
        ">RESTARTS",
    ]);
    let mut documents = Vec::new();
    for (spec, instance, load) in rows {
        let restarts = spec.bundle_scale.as_ref().map_or(0, |desired| desired.nr_of_reschedules);
        let id = &instance.instance;
        let name = spec.display_name();
        let host = &instance.host;
        let names = [session.label(&name), session.instance_id(id), host.clone()];
        let [earlier, total] = [before, now].map(|nodes| {
            let counts = nodes.iter().filter_map(|node| node.requests.get(id).copied());
            counts.fold(InstanceRequests::default(), InstanceRequests::plus)
        });
        let micros = total.latency_micros.saturating_sub(earlier.latency_micros);
        let mean = micros.checked_div(total.requests.saturating_sub(earlier.requests));
        let latency = mean.map_or("-".to_owned(), |micros| format!("{} ms", micros.div_ceil(1000)));
        let counts =
            [total.requests.to_string(), total.errors.to_string(), latency, restarts.to_string()];
        table.row(names.into_iter().chain(load.cells()).chain(counts));
        documents.push(
            json!({"id": id, "name": name, "host": host, "restarts": restarts, "usage": load, "traffic": total}),
        );
    }
    (table.text(), documents)
}

/// Resource usage of a node or instance. A field is `None` if the node cannot measure it.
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
            .map(|nodes| nodes.iter().find_map(|node| Some((node.uptime_ms, select(node)?))));
        let per_second = |counter: fn(Usage) -> Option<u64>| {
            let ((start_ms, before), (end_ms, now)) = before.zip(now)?;
            let delta = counter(now)?.saturating_sub(counter(before)?);
            delta.saturating_mul(1000).checked_div(end_ms.checked_sub(start_ms)?)
        };

        Load {
            cpu_percent: per_second(|usage| Some(usage.cpu_ms)).map(|millis| millis / 10),
            memory_bytes: now.map(|(_, usage)| usage.memory_bytes),
            memory_limit_bytes: now.and_then(|(_, usage)| usage.memory_limit_bytes),
            network_bytes_per_second: per_second(|usage| usage.network_bytes),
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
