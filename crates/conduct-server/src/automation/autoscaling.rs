//! Measures the load of autoscaled services, for the owners of their systems. The ingress counts
//! requests by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::NodeUsage;
use conduct_client::Web;
use conduct_model::BundleId;
use conduct_node::{Autoscaling, BundleView, Command, LoadQuery, LoadSample, View};
use conduct_runtime::Runtime;
use futures_util::future::join_all;
use serde_json::Value;

use crate::base::node::{NodeHandle, random_id};
use crate::base::peers::read_own_usage;

/// An owner decides every 15 s, so it has a recent sample even if one is lost.
const INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIME_MAX: Duration = Duration::from_secs(4);

pub(crate) async fn report_load(node: NodeHandle, runtime: Runtime) {
    let (mut views, web) = (node.views(), Web::default());
    let (mut before, mut problems) = (NodeUsage::default(), BTreeMap::new());
    while views.wait_for(|it| it.objects.count::<Autoscaling>() > 0).await.is_ok() {
        let (view, next) = (views.borrow().clone(), tokio::time::sleep(INTERVAL));
        let usage = read_own_usage(runtime.clone()).await.unwrap_or_else(|error| {
            tracing::warn!("could not measure the CPU use for autoscaling: {error:#}");
            NodeUsage::default()
        });
        let (mut commands, mut queries) = (Vec::new(), Vec::new());
        for (bundle, known, policy) in autoscaled(&view) {
            let sample = cpu_use(known, &before, &usage).filter(|_| policy.cpu_percent.is_some());
            commands.extend(sample.map(|sample| Command::ReportLoad { bundle, sample }));
            queries.extend(policy.query.filter(|_| view.is_first_voter()).map(|it| (bundle, it)));
        }
        let results = join_all(queries.iter().map(|(_, it)| query(&web, it))).await;
        let known = std::mem::take(&mut problems);
        for ((bundle, _), result) in queries.into_iter().zip(results) {
            match result {
                Ok(millis) => {
                    commands
                        .push(Command::ReportLoad { bundle, sample: LoadSample::Query(millis) });
                }
                Err(error) => {
                    let what = format!(
                        "the scale does not fall, because the query for autoscaling fails: {error:#}"
                    );
                    commands.extend(
                        (known.get(&bundle) != Some(&what))
                            .then(|| Command::Note { bundle, what: what.clone() }),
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
    let running = view.bundles.iter().filter(|(_, it)| it.scale() > 0);
    running.filter_map(|(id, it)| Some((*id, it, view.autoscaling(it.descriptor.as_ref()?)?)))
}

/// Of the ready instances that both readings have. The work of a start is no load.
fn cpu_use(bundle: &BundleView, before: &NodeUsage, now: &NodeUsage) -> Option<LoadSample> {
    let cpu_ms = |usage: &NodeUsage, id: &str| {
        Some(usage.instances.iter().find(|it| it.instance == id)?.usage.cpu_ms)
    };
    let ready = bundle.instances.iter().filter(|(_, it)| it.active).map(|(id, _)| id.to_string());
    let used: Vec<u64> =
        ready.filter_map(|id| cpu_ms(now, &id)?.checked_sub(cpu_ms(before, &id)?)).collect();
    let millis = (used.iter().sum::<u64>() * 1_000)
        .checked_div(now.uptime_ms.saturating_sub(before.uptime_ms))?;
    (!used.is_empty()).then_some(LoadSample::Cpu { millis, instances: used.len() as u32 })
}

/// The sum of the results, in thousandths.
async fn query(web: &Web, query: &LoadQuery) -> anyhow::Result<u64> {
    let url = format!("{}/api/v1/query", query.url.trim_end_matches('/'));
    let response = web.post_form(&url, &[("query", &query.text)], QUERY_TIME_MAX).await?;
    let response: Value = serde_json::from_slice(&response).context("the response is no JSON")?;
    let result = &response["data"]["result"];
    let values = match response["data"]["resultType"].as_str() {
        Some("scalar") => vec![&result[1]],
        Some("vector") => {
            result.as_array().into_iter().flatten().map(|it| &it["value"][1]).collect()
        }
        _ => anyhow::bail!("its result is neither a number nor an instant vector"),
    };
    anyhow::ensure!(!values.is_empty(), "it has no result; to count that as 0, add: or vector(0)");
    let sum: Option<f64> = values.iter().map(|it| it.as_str()?.parse::<f64>().ok()).sum();
    Ok((sum
        .filter(|it| it.is_finite() && *it >= 0.0)
        .context("its result is no number from 0 on")?
        * 1e3) as u64)
}
