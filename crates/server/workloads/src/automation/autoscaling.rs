//! Autoscaling: the policies of services, and the measurement of their load for the owners of their
//! systems, where `conduct-scheduler` decides. The ingress counts requests by itself.

use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use axum::http::{StatusCode, Uri};
use conduct_api as api;
use conduct_api::{AutoscalingPolicy, AutoscalingQuery, Done, NodeUsage, paths, quoted};
use conduct_base::app::{App, current_view, find_service};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_client::Web;
use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Restart, SortedMap, Span, SystemName};
use conduct_node::{Autoscaling, BundleView, Command, LoadQuery, LoadSample, View};
use futures_util::future::join_all;
use serde_json::Value;

use crate::instances::usage::read_own_usage;

const CALM: Span = Span::secs(300);
const INSTANCES_MAX: u32 = 1_000;
const QUERY_BYTES_MAX: usize = 2_000;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::AUTOSCALINGS,
            list_autoscaling,
            "Lists the autoscaled services, with the reasons for their scales.",
        ),
        Route::put(
            Role::Deploy,
            paths::AUTOSCALING,
            set_autoscaling,
            "Lets the scale of a service follow its load. A query needs the role admin.",
        )
        .error(404, "No bundle has this name"),
        Route::delete(
            Role::Deploy,
            paths::AUTOSCALING,
            remove_autoscaling,
            "Ends autoscaling. The service keeps its scale.",
        )
        .error(404, "The service is not autoscaled"),
    ]
}

async fn list_autoscaling(app: App, caller: Caller) -> Result<List<api::Autoscaling>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.by_system().filter(|(_, name, _)| caller.sees(name));
    Ok(List(seen.map(|(system, name, policy)| describe(&view, &system, name, policy)).collect()))
}

fn describe(view: &View, system: &SystemName, name: &str, policy: Autoscaling) -> api::Autoscaling {
    let mut releases = view.bundles.iter().filter(|(_, it)| {
        it.descriptor.as_ref().is_some_and(|it| it.name == name && it.system.name == *system)
    });
    let running = releases.find(|(_, it)| it.scale() > 0);
    let message = match running {
        None => "the service is stopped".to_owned(),
        Some((id, _)) if view.rollout_of(*id).is_some() => {
            "waits for the end of a rollout".to_owned()
        }
        Some((_, it)) => it
            .autoscaled
            .map_or_else(|| "unchanged since it was set".to_owned(), |it| it.to_string()),
    };
    let Autoscaling { min, max, cpu_percent, request_millis, query, calm } = policy;
    let query = query.map(|LoadQuery { url, text, target_millis }| AutoscalingQuery {
        url,
        text,
        target: target_millis as f64 / 1e3,
    });
    api::Autoscaling {
        id: name.to_owned(),
        policy: AutoscalingPolicy {
            min,
            max,
            cpu_percent,
            requests_per_second: request_millis.map(|it| it as f64 / 1e3),
            query,
            calm_ms: Some(calm.as_millis()),
        },
        scale: running.map_or(0, |(_, it)| it.scale()),
        message,
    }
}

async fn set_autoscaling(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(asked): Json<AutoscalingPolicy>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let descriptor = find_service(&view, &caller, &name)?;
    if asked.query.is_some() && caller.person.role < Role::Admin {
        let text =
            "a query needs the role admin, because a node sends it to the address that you name";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    let policy = autoscaling(asked, descriptor).map_err(ApiError::malformed)?;
    let subject = format!("{name} from {} to {}", policy.min, policy.max);
    let command = Command::set(&format!("{}/{name}", descriptor.system.name), &policy);
    change(&app, caller, "autoscale", &subject, command).await
}

fn autoscaling(
    asked: AutoscalingPolicy,
    service: &Descriptor,
) -> Result<Autoscaling, &'static str> {
    let AutoscalingPolicy { min, max, cpu_percent, requests_per_second, query, calm_ms } = asked;
    let targets =
        [cpu_percent.map(f64::from), requests_per_second, query.as_ref().map(|it| it.target)];
    let is_plain = |url: &str| {
        let url = url.parse::<Uri>().unwrap_or_default();
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.query().is_none()
            && url.authority().is_some_and(|it| !it.as_str().contains('@'))
    };
    let mistakes = [
        (
            min == 0 || min > max || max > INSTANCES_MAX,
            "min is at least 1, and max is from min to 1000",
        ),
        (targets.iter().all(Option::is_none), "name a target: --cpu, --requests or --query"),
        (
            targets.iter().flatten().any(|it| !(0.001..1e12).contains(it)),
            "a target is a number above 0",
        ),
        (
            query.as_ref().is_some_and(|it| !is_plain(&it.url)),
            "the address of Prometheus is a URL without a password, such as http://10.0.0.9:9090",
        ),
        (
            query.as_ref().is_some_and(|it| !(1..=QUERY_BYTES_MAX).contains(&it.text.len())),
            "a query has 1 to 2000 characters",
        ),
        (service.restart == Restart::Never, "a job cannot be autoscaled"),
        (
            service.spread.is_global,
            "a global service has one instance on each node, and cannot be autoscaled",
        ),
        (
            service.single_writer_volume().is_some(),
            "a service with a volume has one instance, and cannot be autoscaled",
        ),
        (
            requests_per_second.is_some()
                && service.endpoints.values().all(|it| it.acls.is_empty()),
            "the ingress counts the requests, and the service has no path there\nscale it by --cpu or --query",
        ),
    ];
    if let Some((_, mistake)) = mistakes.iter().find(|(is_made, _)| *is_made) {
        return Err(mistake);
    }
    let millis = |number: f64| (number * 1e3).round() as u64;
    Ok(Autoscaling {
        min,
        max,
        cpu_percent,
        request_millis: requests_per_second.map(millis),
        query: query.map(|it| LoadQuery {
            url: it.url,
            text: it.text,
            target_millis: millis(it.target),
        }),
        calm: calm_ms.map_or(CALM, Span::millis),
    })
}

async fn remove_autoscaling(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let found =
        view.objects.by_system::<Autoscaling>().find(|(_, it, _)| *it == name && caller.sees(it));
    let (system, ..) = found
        .ok_or_else(|| ApiError::not_found(format_args!("{} is not autoscaled", quoted(&name))))?;
    caller.check_system(system.as_str())?;
    change(
        &app,
        caller,
        "end the autoscaling of",
        &name,
        Command::delete::<Autoscaling>(&format!("{system}/{name}")),
    )
    .await
}

/// An owner decides every 15 s, so it has a recent sample even if one is lost.
const INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIME_MAX: Duration = Duration::from_secs(4);

pub(crate) async fn report_load(app: App) {
    let node = &app.node;
    let (mut views, web) = (node.views(), Web::default());
    let (mut before, mut problems) = (NodeUsage::default(), SortedMap::new());
    while views.wait_for(|it| it.objects.count::<Autoscaling>() > 0).await.is_ok() {
        let (view, next) = (views.borrow().clone(), tokio::time::sleep(INTERVAL));
        let usage = read_own_usage(&app).await.unwrap_or_else(|error| {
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
    running.filter_map(|(id, it)| Some((*id, &**it, view.autoscaling(it.descriptor.as_ref()?)?)))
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
