//! Measures the load of autoscaled services. Samples are reported to the project's owner, where
//! `conduct-scheduler` makes the scaling decision. The ingress reports request rates separately.

use std::time::Duration;

use anyhow::Context as _;
use conduct_api::NodeUsage;
use conduct_base::app::App;
use conduct_base::node::random_id;
use conduct_client::WebClient;
use conduct_model::{BundleId, SortedMap};
use conduct_node::{Autoscaling, BundleView, Command, LoadQuery, LoadSample, View};
use futures_util::future::join_all;
use serde_json::Value;

use crate::instances::usage::read_local_usage;

/// How often load is sampled for autoscaling. This is well below the 15 s between scaling
/// decisions, so recent data is available even if a sample is lost.
const INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) async fn report_load(app: App) {
    let node = &app.node;
    let mut views = node.views();
    let web = WebClient::default();
    let mut before = NodeUsage::default();
    let mut problems = SortedMap::new();
    while views.wait_for(|view| view.objects.autoscalers().next().is_some()).await.is_ok() {
        let view = views.borrow().clone();
        let next = tokio::time::sleep(INTERVAL);
        let usage = read_local_usage(&app).await.unwrap_or_else(|error| {
            tracing::warn!("could not measure CPU usage for autoscaling: {error:#}");
            NodeUsage::default()
        });

        let mut commands = Vec::new();
        let mut queries = Vec::new();
        for (bundle, known, policy) in autoscaled(&view) {
            let sample = cpu_usage(known, &before, &usage).filter(|_| policy.cpu_percent.is_some());
            commands.extend(sample.map(|sample| Command::ReportLoad { bundle, sample }));
            queries.extend(
                policy
                    .query
                    .filter(|_| view.is_first_voter())
                    .map(|load_query| (bundle, load_query)),
            );
        }

        let results = join_all(queries.iter().map(|(_, load_query)| query(&web, load_query))).await;
        let known = std::mem::take(&mut problems);
        for ((bundle, _), result) in queries.into_iter().zip(results) {
            match result {
                Ok(millis) => {
                    commands
                        .push(Command::ReportLoad { bundle, sample: LoadSample::Query(millis) });
                }
                Err(error) => {
                    let what = format!(
                        "not scaling down, because the autoscaling query failed: {error:#}"
                    );
                    commands.extend(
                        (known.get(&bundle) != Some(&what))
                            .then(|| Command::Note { bundle, message: what.clone() }),
                    );
                    problems.insert(bundle, what);
                }
            }
        }

        for command in commands {
            if node.command(random_id(), command).await.is_err() {
                return;
            }
        }

        before = usage;
        next.await;
    }
}

fn autoscaled(view: &View) -> impl Iterator<Item = (BundleId, &BundleView, Autoscaling)> {
    let running = view.bundles.iter().filter(|(_, bundle)| bundle.scale() > 0);
    running.filter_map(|(id, bundle)| {
        Some((*id, &**bundle, view.objects.autoscaling(bundle.descriptor.as_ref()?)?))
    })
}

/// Computes the CPU usage of ready instances between two usage samples. An instance must appear in
/// both samples. Starting instances are excluded, because startup work is not load.
fn cpu_usage(bundle: &BundleView, before: &NodeUsage, now: &NodeUsage) -> Option<LoadSample> {
    let cpu_ms = |usage: &NodeUsage, id: &str| {
        Some(usage.instances.iter().find(|entry| entry.instance == id)?.usage.cpu_ms)
    };
    let ready = bundle
        .instances
        .iter()
        .filter(|(_, instance)| instance.active)
        .map(|(id, _)| id.to_string());
    let used: Vec<u64> =
        ready.filter_map(|id| cpu_ms(now, &id)?.checked_sub(cpu_ms(before, &id)?)).collect();
    let millis = (used.iter().sum::<u64>() * 1_000)
        .checked_div(now.uptime_ms.saturating_sub(before.uptime_ms))?;
    (!used.is_empty()).then_some(LoadSample::Cpu { millis, instances: used.len() as u32 })
}

/// Runs a Prometheus instant query and returns the sum of its results, in thousandths.
async fn query(web: &WebClient, query: &LoadQuery) -> anyhow::Result<u64> {
    let url = format!("{}/api/v1/query", query.url.trim_end_matches('/'));
    let response = web.post_form(&url, &[("query", &query.text)], QUERY_TIMEOUT).await?;
    let response: Value =
        serde_json::from_slice(&response).context("the response is not valid JSON")?;

    let result = &response["data"]["result"];
    let values = match response["data"]["resultType"].as_str() {
        Some("scalar") => vec![&result[1]],
        Some("vector") => {
            result.as_array().into_iter().flatten().map(|sample| &sample["value"][1]).collect()
        }
        _ => anyhow::bail!("the result is neither a scalar nor an instant vector"),
    };
    anyhow::ensure!(
        !values.is_empty(),
        "the result is empty; to treat that as 0, add: or vector(0)"
    );

    let sum: Option<f64> = values.iter().map(|value| value.as_str()?.parse::<f64>().ok()).sum();
    Ok((sum
        .filter(|total| total.is_finite() && *total >= 0.0)
        .context("the result is not a non-negative number")?
        * 1e3) as u64)
}
