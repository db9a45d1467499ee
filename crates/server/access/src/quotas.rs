//! API routes for managing quotas, and early rejection of requests that would exceed a quota. The
//! node that schedules each project does the actual enforcement; see `controllers/quotas.rs` in
//! `conduct-scheduler`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_api as api;
use conduct_api::{Cpus, Done, QuotaAmounts, paths, quoted};
use conduct_base::app::{App, current_view};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role, is_pattern};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::previews::is_preview;
use conduct_model::runtime::Descriptor;
use conduct_model::{Resources, ServiceSpec, SystemName, VolumeAccess};
use conduct_node::{Amounts, Command, Measure, Quota, View, competes, covers};

/// Maximum number of quotas. Bounded because every scheduling decision scans all of them.
const QUOTAS_MAX: usize = 1_024;

/// Maximum number of secrets across all projects of a scoped token, unless a quota overrides it.
const SECRETS_PER_SCOPE_MAX: u32 = 512;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::QUOTAS, list, "Lists quotas and their current usage."),
        Route::put(
            Role::Admin,
            paths::QUOTA,
            set,
            "Sets a project's resource quota. If the name is a pattern such as `shop-*`, all \
             matching projects share one quota. Running instances are not stopped, even if they \
             exceed the new quota.",
        )
        .error(400, "The pattern is invalid, or no limit is given"),
        Route::delete(Role::Admin, paths::QUOTA, remove, "Removes a quota.")
            .error(404, "There is no such quota"),
    ]
}

/// Lists quotas. A scoped token sees only the quotas that apply to its projects.
async fn list(app: App, client: Client) -> Result<List<api::Quota>, ApiError> {
    let view = app.view().await?;
    let visible = view.objects.iter().filter(|(pattern, _)| {
        client.check_system(pattern).is_ok()
            || client.patterns().any(|scope| covers(pattern, scope))
    });
    Ok(List(visible.map(|(pattern, quota)| describe(&view, pattern, &quota)).collect()))
}

fn describe(view: &View, pattern: &str, quota: &Quota) -> api::Quota {
    let amounts = |amount_of: &dyn Fn(Measure) -> Option<u64>| QuotaAmounts {
        instances: amount_of(Measure::Instances),
        cpus: amount_of(Measure::Cpus).map(|millis| Cpus { millis }),
        memory_bytes: amount_of(Measure::Memory),
        disk_bytes: amount_of(Measure::Disk),
        volumes: amount_of(Measure::Volumes),
        secrets: amount_of(Measure::Secrets),
    };

    let used = view.quota_usage(pattern);
    api::Quota {
        id: pattern.to_owned(),
        limits: amounts(&|measure| quota.limits.get(&measure).copied()),
        used: amounts(&|measure| {
            Some(used.get(measure)).filter(|amount| *amount < Amounts::UNLIMITED_BYTES)
        }),
    }
}

async fn set(
    app: App,
    client: Client,
    Path(pattern): Path<String>,
    Json(request): Json<QuotaAmounts>,
) -> Result<Json<api::Quota>, ApiError> {
    if !is_pattern(&pattern) {
        let pattern = quoted(&pattern);
        return Err(ApiError::malformed(format!(
            "{pattern} is not a valid project pattern: write shop or shop-*"
        )));
    }

    let limits = [
        (Measure::Instances, request.instances),
        (Measure::Cpus, request.cpus.map(|cpus| cpus.millis)),
        (Measure::Memory, request.memory_bytes),
        (Measure::Disk, request.disk_bytes),
        (Measure::Volumes, request.volumes),
        (Measure::Secrets, request.secrets),
    ];
    let quota = Quota {
        limits: limits.into_iter().filter_map(|(measure, limit)| Some((measure, limit?))).collect(),
    };
    if quota.limits.is_empty() {
        return Err(ApiError::malformed("specify at least one limit, or remove the quota"));
    }

    let objects = &app.view().await?.objects;
    if objects.version::<Quota>(&pattern).is_none() && objects.count::<Quota>() >= QUOTAS_MAX {
        return Err(ApiError::conflict(format!("a cluster can have at most {QUOTAS_MAX} quotas")));
    }

    let limits: Vec<_> =
        quota.limits.iter().map(|(measure, limit)| measure.describe(*limit)).collect();
    let subject = format!("{pattern} to {}", limits.join(", "));
    app.change(client, "set quota", &subject, Command::set(&pattern, &quota)).await?;
    Ok(Json(describe(&*app.view().await?, &pattern, &quota)))
}

async fn remove(
    app: App,
    client: Client,
    Path(pattern): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if current_view(&app).await?.objects.version::<Quota>(&pattern).is_none() {
        let text = format!("there is no quota {}\nsee all: conduct quota list", quoted(&pattern));
        return Err(ApiError::not_found(text));
    }
    change(&app, client, "remove quota", &pattern, Command::delete::<Quota>(&pattern)).await
}

/// Returns how much memory and disk space an instance may use beyond what it reserves. The disk
/// space includes the size limits of its per-node volumes.
pub fn burst(conf: &ServiceSpec) -> Resources {
    let per_node =
        conf.volumes().into_values().filter(|volume| volume.access == VolumeAccess::PerNode);
    let disk_limit = conf.disk_limit_bytes.unwrap_or(conf.resources.disk_bytes);
    let limits = Resources {
        cpu_millis: 0,
        memory_bytes: conf
            .memory_limit_bytes
            .unwrap_or(0)
            .max(conduct_bundle::conf::MEMORY_LIMIT_BYTES_MIN),
        disk_bytes: per_node
            .filter_map(|volume| volume.size_bytes)
            .fold(disk_limit, u64::saturating_add),
    };
    limits.saturating_sub(&conf.resources)
}

pub fn over_quota(reason: impl std::fmt::Display, hint: &str) -> ApiError {
    let text = format!("{reason}\n{hint}");
    ApiError::new(StatusCode::CONFLICT, "quota", text)
}

pub const USAGE_HINT: &str = "see what is in use: conduct quota list";

/// Fails if `additional` resources, on top of those already requested, would exceed a quota.
pub fn check(
    view: &View,
    bundle: &Descriptor,
    additional: Amounts,
    hint: Option<&str>,
) -> Result<(), ApiError> {
    match view
        .quota_excess(&bundle.system.name, additional.plus(view.additional_volume_usage(bundle)))
    {
        Some(excess) => Err(over_quota(excess, hint.unwrap_or(USAGE_HINT))),
        None => Ok(()),
    }
}

/// Returns whether the number of secrets in a project is limited, either by a quota or because the
/// client uses a scoped token. Ignores the cluster-wide maximum.
pub(crate) fn has_secret_limit(view: &View, client: &Client, system: &SystemName) -> bool {
    !client.is_unscoped() || secret_limits(view, system).next().is_some()
}

fn secret_limits(view: &View, system: &SystemName) -> impl Iterator<Item = (String, u64)> {
    let quotas =
        view.objects.iter::<Quota>().filter(|(pattern, _)| covers(pattern, system.as_str()));
    quotas
        .filter_map(|(name, quota)| Some((name.to_owned(), *quota.limits.get(&Measure::Secrets)?)))
}

/// Fails if the existing secrets plus `additional` new ones exceed a limit.
pub(crate) fn check_secrets(
    view: &View,
    client: &Client,
    system: &SystemName,
    additional: u32,
) -> Result<(), ApiError> {
    let mut limits = secret_limits(view, system).peekable();
    if limits.peek().is_none()
        && !client.is_unscoped()
        && view.count_secrets(|project| shares_limit(client, system, project)) + additional
            > SECRETS_PER_SCOPE_MAX
    {
        let name = &client.principal.name;
        return Err(over_quota(
            format_args!(
                "the projects of {name} have {SECRETS_PER_SCOPE_MAX} secrets, the maximum \
                 without a quota"
            ),
            "remove unused ones, or ask an administrator: conduct quota set PROJECT --secrets COUNT",
        ));
    }

    let is_over = |(pattern, limit): &(String, u64)| {
        u64::from(
            view.count_secrets(|project| competes(pattern, system.as_str(), project)) + additional,
        ) > *limit
    };
    limits.find(is_over).map_or(Ok(()), |(pattern, limit)| {
        let excess = conduct_node::Excess { pattern, measure: Measure::Secrets, limit, needed: 1 };
        Err(over_quota(excess, USAGE_HINT))
    })
}

/// Returns whether the secrets of `other` count toward a scoped token's limits for `project`.
/// Previews are counted separately, so that they cannot block a deployment of their parent.
pub(crate) fn shares_limit(client: &Client, project: &SystemName, other: &str) -> bool {
    client.check_system(other).is_ok() && is_preview(other) == is_preview(project.as_str())
}
