//! Quotas: administrators set them here, and requests that cannot fit are refused at once. The owners of
//! systems enforce them: `conduct-scheduler`, `controllers/quotas.rs`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_api as api;
use conduct_api::{Cpus, Done, QuotaAmounts, paths, quoted};
use conduct_base::app::{App, current_view};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role, is_pattern};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::runtime::Descriptor;
use conduct_model::{Descriptor as Conf, Resources, SystemName, VolumeAccess};
use conduct_node::{Amounts, Command, Measure, Quota, View, covers};

/// Owners look at all of them for each decision.
const QUOTAS_MAX: usize = 1_024;

/// Of all projects of a token with a scope together, unless a quota says otherwise.
const SECRETS_PER_SCOPE_MAX: u32 = 512;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::QUOTAS, list, "Lists the quotas, and what is in use."),
        Route::put(
            Role::Admin,
            paths::QUOTA,
            set,
            "Sets the limits for a project, or for all projects together that match a pattern such \
             as `shop-*`. Nothing that runs is stopped.",
        )
        .error(400, "The pattern is not valid, or there is no limit"),
        Route::delete(Role::Admin, paths::QUOTA, remove, "Removes a quota.")
            .error(404, "There is no such quota"),
    ]
}

/// A caller with a scope sees the quotas that limit its projects.
async fn list(app: App, caller: Caller) -> Result<List<api::Quota>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.iter().filter(|(pattern, _)| {
        caller.check_system(pattern).is_ok() || caller.patterns().any(|it| covers(pattern, it))
    });
    Ok(List(seen.map(|(pattern, quota)| describe(&view, pattern, &quota)).collect()))
}

fn describe(view: &View, pattern: &str, quota: &Quota) -> api::Quota {
    let amounts = |of: &dyn Fn(Measure) -> Option<u64>| QuotaAmounts {
        instances: of(Measure::Instances),
        cpus: of(Measure::Cpus).map(|millis| Cpus { millis }),
        memory_bytes: of(Measure::Memory),
        disk_bytes: of(Measure::Disk),
        volumes: of(Measure::Volumes),
        secrets: of(Measure::Secrets),
    };
    let used = view.quota_use(pattern);
    api::Quota {
        id: pattern.to_owned(),
        limits: amounts(&|it| quota.limits.get(&it).copied()),
        used: amounts(&|it| Some(used.get(it)).filter(|it| *it < Amounts::UNLIMITED_BYTES)),
    }
}

async fn set(
    app: App,
    caller: Caller,
    Path(pattern): Path<String>,
    Json(asked): Json<QuotaAmounts>,
) -> Result<Json<api::Quota>, ApiError> {
    if !is_pattern(&pattern) {
        let pattern = quoted(&pattern);
        return Err(ApiError::malformed(format!("{pattern} is no project: write shop or shop-*")));
    }
    let limits = [
        (Measure::Instances, asked.instances),
        (Measure::Cpus, asked.cpus.map(|it| it.millis)),
        (Measure::Memory, asked.memory_bytes),
        (Measure::Disk, asked.disk_bytes),
        (Measure::Volumes, asked.volumes),
        (Measure::Secrets, asked.secrets),
    ];
    let quota =
        Quota { limits: limits.into_iter().filter_map(|(of, it)| Some((of, it?))).collect() };
    if quota.limits.is_empty() {
        return Err(ApiError::malformed("name at least one limit, or remove the quota"));
    }
    let objects = &app.view().await?.objects;
    if objects.version::<Quota>(&pattern).is_none() && objects.count::<Quota>() >= QUOTAS_MAX {
        return Err(ApiError::conflict(format!("a cluster has at most {QUOTAS_MAX} quotas")));
    }
    let limits: Vec<_> = quota.limits.iter().map(|(of, limit)| of.describe(*limit)).collect();
    let subject = format!("{pattern} to {}", limits.join(", "));
    app.change(caller, "set quota", &subject, Command::set(&pattern, &quota)).await?;
    Ok(Json(describe(&*app.view().await?, &pattern, &quota)))
}

async fn remove(
    app: App,
    caller: Caller,
    Path(pattern): Path<String>,
) -> Result<Json<Done>, ApiError> {
    if current_view(&app).await?.objects.version::<Quota>(&pattern).is_none() {
        let text = format!("there is no quota {}\nsee all: conduct quota list", quoted(&pattern));
        return Err(ApiError::not_found(text));
    }
    change(&app, caller, "remove quota", &pattern, Command::delete::<Quota>(&pattern)).await
}

/// What an instance may use beyond its reservation, with the volumes that each node has for itself.
pub fn burst(conf: &Conf) -> Resources {
    let per_node = conf.volumes().into_values().filter(|it| it.access == VolumeAccess::PerNode);
    let disk_limit = conf.disk_limit_bytes.unwrap_or(conf.resources.disk_bytes);
    let most = Resources {
        cpu_millis: 0,
        memory_bytes: conf
            .memory_limit_bytes
            .unwrap_or(0)
            .max(conduct_bundle::conf::MEMORY_LIMIT_BYTES_MIN),
        disk_bytes: per_node.filter_map(|it| it.size_bytes).fold(disk_limit, u64::saturating_add),
    };
    most.minus(&conf.resources)
}

pub fn over_quota(reason: impl std::fmt::Display, advice: &str) -> ApiError {
    let text = format!("{reason}\n{advice}");
    ApiError::new(StatusCode::CONFLICT, "quota", text)
}

pub const ADVICE: &str = "see what is in use: conduct quota list";

/// Refuses instances that need `more` than those that are requested already.
pub fn check(
    view: &View,
    bundle: &Descriptor,
    more: Amounts,
    advice: Option<&str>,
) -> Result<(), ApiError> {
    match view.quota_excess(&bundle.system.name, more.plus(view.missing_volumes(bundle))) {
        Some(excess) => Err(over_quota(excess, advice.unwrap_or(ADVICE))),
        None => Ok(()),
    }
}

/// Whether anything but the size of the cluster limits the secrets that a caller sets for a system.
pub(crate) fn limits_secrets(view: &View, caller: &Caller, system: &SystemName) -> bool {
    !caller.sees_all() || secret_limits(view, system).next().is_some()
}

fn secret_limits(view: &View, system: &SystemName) -> impl Iterator<Item = (String, u64)> {
    let quotas = view.objects.iter::<Quota>().filter(|(it, _)| covers(it, system.as_str()));
    quotas.filter_map(|(name, it)| Some((name.to_owned(), *it.limits.get(&Measure::Secrets)?)))
}

/// Refuses if the secrets in the view and `more` exceed a limit.
pub(crate) fn check_secrets(
    view: &View,
    caller: &Caller,
    system: &SystemName,
    more: u32,
) -> Result<(), ApiError> {
    let mut limits = secret_limits(view, system).peekable();
    if limits.peek().is_none()
        && !caller.sees_all()
        && view.count_secrets(|it| caller.check_system(it).is_ok()) + more > SECRETS_PER_SCOPE_MAX
    {
        let name = &caller.person.name;
        return Err(over_quota(
            format_args!(
                "the projects of {name} have {SECRETS_PER_SCOPE_MAX} secrets, which is the most without a quota"
            ),
            "remove unused ones, or ask an administrator: conduct quota set PROJECT --secrets COUNT",
        ));
    }
    let is_over = |(pattern, limit): &(String, u64)| {
        u64::from(view.count_secrets(|it| covers(pattern, it)) + more) > *limit
    };
    limits.find(is_over).map_or(Ok(()), |(pattern, limit)| {
        let excess = conduct_node::Excess { pattern, measure: Measure::Secrets, limit, needed: 1 };
        Err(over_quota(excess, ADVICE))
    })
}
