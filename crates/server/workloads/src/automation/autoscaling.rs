//! The API for autoscaling policies, and their validation.

use axum::Json;
use axum::extract::Path;
use axum::http::{StatusCode, Uri};
use conduct_api as api;
use conduct_api::{AutoscalingPolicy, AutoscalingQuery, Done, paths, quoted};
use conduct_base::app::{App, current_view, find_service, reject_project_service};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::runtime::Descriptor;
use conduct_model::{Restart, SystemName, TimeSpan};
use conduct_node::{Autoscaling, Command, LoadQuery, View};

const INSTANCES_MAX: u32 = 1_000;
const QUERY_BYTES_MAX: usize = 2_000;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::AUTOSCALINGS,
            list_autoscaling,
            "Lists the autoscaled services, and explains why each has its current number of \
             instances.",
        ),
        Route::put(
            Role::Deploy,
            paths::AUTOSCALING,
            set_autoscaling,
            "Sets a service's autoscaling policy. Using a Prometheus query requires the admin role.",
        )
        .error(404, "No bundle has this name"),
        Route::delete(
            Role::Deploy,
            paths::AUTOSCALING,
            remove_autoscaling,
            "Disables autoscaling. The service keeps its current number of instances.",
        )
        .error(404, "The service is not autoscaled"),
    ]
}

async fn list_autoscaling(app: App, client: Client) -> Result<List<api::Autoscaling>, ApiError> {
    let view = app.view().await?;
    let visible =
        view.objects.autoscalers().filter(|(_, name, _)| client.can_see_named(&view, name));
    Ok(List(visible.map(|(system, name, policy)| describe(&view, &system, name, policy)).collect()))
}

fn describe(view: &View, system: &SystemName, name: &str, policy: Autoscaling) -> api::Autoscaling {
    let mut releases = view.bundles.iter().filter(|(_, bundle)| {
        bundle
            .descriptor
            .as_ref()
            .is_some_and(|descriptor| descriptor.name == name && descriptor.system.name == *system)
    });
    let running = releases.find(|(_, bundle)| bundle.scale() > 0);
    let message = match running {
        None => "the service is stopped".to_owned(),
        Some((id, _)) if view.rollout_of(*id).is_some() => {
            "waiting for a rollout to finish".to_owned()
        }
        Some((_, bundle)) => bundle
            .autoscaled
            .map_or_else(|| "unchanged since it was set".to_owned(), |reason| reason.to_string()),
    };

    api::Autoscaling {
        id: view.display_name(name),
        policy: describe_policy(policy),
        scale: running.map_or(0, |(_, bundle)| bundle.scale()),
        message,
    }
}

pub(crate) fn describe_policy(policy: Autoscaling) -> AutoscalingPolicy {
    let Autoscaling { min, max, cpu_percent, request_millis, query, cooldown } = policy;
    let query = query.map(|LoadQuery { url, text, target_millis }| AutoscalingQuery {
        url,
        text,
        target: target_millis as f64 / 1e3,
    });
    AutoscalingPolicy {
        min,
        max,
        cpu_percent,
        requests_per_second: request_millis.map(|millis| millis as f64 / 1e3),
        query,
        cooldown_ms: Some(cooldown.as_millis()),
    }
}

pub(crate) fn check_query_role(client: &Client) -> Result<(), ApiError> {
    if client.principal.role < Role::Admin {
        let text = "an autoscaling query requires the admin role, because a node sends it to the \
                    URL that you specify";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    Ok(())
}

async fn set_autoscaling(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<AutoscalingPolicy>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let descriptor = find_service(&view, &client, &name)?;
    let policies = api::ServicePolicies { autoscale: Some(request.clone()), ..Default::default() };
    let edit = format!("set x-conduct: {}", conduct_compose::policies::to_yaml(&policies));
    reject_project_service(descriptor, &edit)?;
    if request.query.is_some() {
        check_query_role(&client)?;
    }

    let policy = parse_policy(request, descriptor).map_err(ApiError::malformed)?;
    let subject = format!("{name} from {} to {}", policy.min, policy.max);
    let command = Command::set(&format!("{}/{name}", descriptor.system.name), &policy);
    change(&app, client, "autoscale", &subject, command).await
}

pub(crate) fn parse_policy(
    request: AutoscalingPolicy,
    service: &Descriptor,
) -> Result<Autoscaling, &'static str> {
    let AutoscalingPolicy { min, max, cpu_percent, requests_per_second, query, cooldown_ms } =
        request;
    let targets =
        [cpu_percent.map(f64::from), requests_per_second, query.as_ref().map(|query| query.target)];
    let is_plain = |url: &str| {
        let url = url.parse::<Uri>().unwrap_or_default();
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.query().is_none()
            && url.authority().is_some_and(|authority| !authority.as_str().contains('@'))
    };

    let checks = [
        (
            min == 0 || min > max || max > INSTANCES_MAX,
            "min must be at least 1, and max must be between min and 1000",
        ),
        (targets.iter().all(Option::is_none), "specify a target: cpu, requests or query"),
        (
            targets.iter().flatten().any(|target| !(0.001..1e12).contains(target)),
            "a target must be greater than 0",
        ),
        (
            query
                .as_ref()
                .is_some_and(|query| !is_plain(&query.url) || query.url.len() > QUERY_BYTES_MAX),
            "the Prometheus address must be a URL without credentials, such as http://10.0.0.9:9090",
        ),
        (
            query.as_ref().is_some_and(|query| !(1..=QUERY_BYTES_MAX).contains(&query.text.len())),
            "the query must be 1 to 2000 characters long",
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
                && service.endpoints.values().all(|endpoint| endpoint.acls.is_empty()),
            "requests are counted by the ingress, but the service has no ingress route\n\
             scale on cpu or a query instead",
        ),
    ];
    if let Some((_, message)) = checks.iter().find(|(is_invalid, _)| *is_invalid) {
        return Err(message);
    }

    let millis = |number: f64| (number * 1e3).round() as u64;
    Ok(Autoscaling {
        min,
        max,
        cpu_percent,
        request_millis: requests_per_second.map(millis),
        query: query.map(|query| LoadQuery {
            url: query.url,
            text: query.text,
            target_millis: millis(query.target),
        }),
        cooldown: TimeSpan::millis(cooldown_ms.unwrap_or(AutoscalingPolicy::DEFAULT_COOLDOWN_MS)),
    })
}

async fn remove_autoscaling(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let found = view
        .objects
        .by_system::<Autoscaling>()
        .find(|(_, service, _)| *service == name && client.can_see_named(&view, service));
    if let (None, Ok(service)) = (&found, find_service(&view, &client, &name)) {
        reject_project_service(service, "remove x-conduct.autoscale")?;
    }
    let (system, ..) = found
        .ok_or_else(|| ApiError::not_found(format_args!("{} is not autoscaled", quoted(&name))))?;
    client.check_system(system.as_str())?;

    change(
        &app,
        client,
        "disable autoscaling for",
        &name,
        Command::delete::<Autoscaling>(&format!("{system}/{name}")),
    )
    .await
}
