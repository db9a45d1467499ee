//! Secrets: values that instances get, and that no route returns.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use conduct_api::{Done, SecretInfo, Timestamp, paths, quoted};
use conduct_model::{BundleId, Digest, SecretId};
use conduct_node::{Command, Secret, View};

use crate::access::check::{Caller, Role};
use crate::access::quotas;
use crate::automation::policies::current_view;
use crate::base::app::{App, name_of, schedule_of};
use crate::base::clock::wall;
use crate::base::error::ApiError;
use crate::base::route::Route;
use crate::nodes::members::change;

/// Every node has all secrets in memory, encrypted.
const SECRETS_MAX: usize = 4_096;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Deploy, paths::SECRETS, list, "Lists secrets, without their values.")
            .json_list::<SecretInfo>(),
        Route::put(
            Role::Deploy,
            paths::SECRET,
            set,
            "Sets a secret to the bytes of the body, at most 64 KiB. Running instances get the new \
             value as their bundles say.",
        )
        .json::<SecretInfo>()
        .error(400, "The name is not valid, or the body is empty")
        .error(409, "The cluster has too many secrets, or a quota has no room"),
        Route::post(
            Role::Deploy,
            paths::SECRET,
            compare,
            "Compares a secret with the bytes of the body, and changes nothing.",
        )
        .json::<SecretInfo>()
        .error(409, "The secret has another value, or none"),
        Route::delete(Role::Deploy, paths::SECRET, remove, "Removes a secret.")
            .json::<Done>()
            .error(404, "There is no secret with this name")
            .error(409, "A running bundle uses the secret"),
    ]
}

async fn list(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<SecretInfo>>, ApiError> {
    let view = app.view().await?;
    let secrets = view.objects.iter::<Secret>().filter_map(|(name, secret)| {
        Some(describe(&view, &allowed_id(&caller, name).ok()?, secret))
    });
    Ok(Json(secrets.collect()))
}

async fn set(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    if value.is_empty() {
        return Err(ApiError::malformed(format!("the value for {id} is empty")));
    }
    let mut view = app.view().await?;
    let is_limited = quotas::limits_secrets(&view, &caller, &id.system);
    if is_limited {
        view = current_view(&app).await?;
    }
    let is_counted = is_limited && !exists(&view, &id);
    if is_counted {
        quotas::check_secrets(&view, &caller, &id.system, 1)?;
    }
    if !exists(&view, &id) && view.objects.count::<Secret>() >= SECRETS_MAX {
        let text = format!("a cluster has at most {SECRETS_MAX} secrets: remove unused ones");
        return Err(ApiError::conflict(text));
    }
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let secret = Secret {
        encrypted: key.encrypt(&id, &value),
        changed_at: wall(),
        changed_by: caller.person.name.clone(),
    };
    let command = Command::set(&name, &secret);
    if is_counted {
        // A caller that hangs up must not keep the secret out of the count.
        let added = conduct_tasks::spawn_once(
            "secret",
            add_counted(App::clone(&app), caller, id.clone(), command),
        );
        added.await.map_err(ApiError::internal)??;
    } else {
        app.change(caller, "set secret", &name, command).await?;
    }
    // A repeated request has no second effect, even if it has another value.
    let stored = app.view().await?.objects.get::<Secret>(&name);
    match stored.filter(|it| key.decrypt(&id, &it.encrypted).is_some_and(|it| it == value)) {
        Some(stored) => Ok(Json(describe(&view, &id, stored))),
        None => Err(ApiError::conflict(format!(
            "{id} has another value: the id of this request was used before, or somebody changed \
             the secret at the same time\nset it again with a new request"
        ))),
    }
}

/// Adds a secret, and takes it back if it is one too many. Of requests at the same time, through any
/// nodes, the later one sees the earlier one.
async fn add_counted(
    app: App,
    mut caller: Caller,
    id: SecretId,
    set: Command,
) -> Result<(), ApiError> {
    let name = id.to_string();
    app.change(caller.clone(), "set secret", &name, set).await?;
    let counted = quotas::check_secrets(&*current_view(&app).await?, &caller, &id.system, 0);
    if counted.is_err() {
        caller.author.request_id = crate::base::node::random_id();
        app.change(caller, "take back secret", &name, Command::delete::<Secret>(&name)).await?;
    }
    counted
}

/// The caller could also run a bundle that prints the secret, so the answer gives away nothing more.
async fn compare(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    value: Bytes,
) -> Result<Json<SecretInfo>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let view = app.view().await?;
    // With digests, the time does not tell how many bytes of a guess are right.
    let is_equal = |secret: &Secret| {
        key.decrypt(&id, &secret.encrypted).is_some_and(|it| Digest::of(&it) == Digest::of(&value))
    };
    match view.objects.get::<Secret>(&name).filter(is_equal) {
        Some(secret) => {
            app.audit
                .record_use(caller.author, format!("confirm the value of the secret {id}"))
                .await;
            Ok(Json(describe(&view, &id, secret)))
        }
        None => Err(ApiError::new(
            StatusCode::CONFLICT,
            "other-value",
            format!("{id} does not have this value"),
        )),
    }
}

pub(crate) fn no_key() -> ApiError {
    let text = "this node has no key for secrets: use a core node";
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "no-key", text)
}

async fn remove(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    let view = app.view().await?;
    if !exists(&view, &id) {
        let text = format!("there is no secret {id}\nsee all: conduct secret list");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown-secret", text));
    }
    if let Some((bundle, name)) = users(&view, &id).next() {
        let is_ambiguous = view.bundles.values().filter(|it| name_of(it) == name).count() > 1;
        let reference = if is_ambiguous { bundle.short() } else { name.to_owned() };
        let text = format!("{name} uses the secret {id}\nstop it first: conduct stop {reference}");
        return Err(ApiError::conflict(text));
    }
    change(&app, caller, "remove secret", &name, Command::delete::<Secret>(&name)).await
}

/// Refuses to start a bundle while one of its secrets has no value.
pub(crate) async fn check_secrets_are_set(app: &App, bundle: BundleId) -> Result<(), ApiError> {
    /// A secret that was set through another node arrives within this time.
    const GOSSIP_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(1);
    let missing = |view: &View| {
        let descriptor = view.bundles.get(&bundle)?.descriptor.as_ref()?;
        let id = descriptor.secrets.iter().map(|it| &it.id).find(|id| !exists(view, id))?;
        Some(format!(
            "{} needs the secret {id}, which is not set\nset it: conduct secret set {id}",
            descriptor.name
        ))
    };
    let Some(text) = missing(&*app.view().await?) else {
        return Ok(());
    };
    let mut views = app.node.views();
    let arrived = views.wait_for(|it| it.bundles.contains_key(&bundle) && missing(it).is_none());
    match tokio::time::timeout(GOSSIP_TIME_MAX, arrived).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ApiError::conflict(text)),
    }
}

fn allowed_id(caller: &Caller, name: &str) -> Result<SecretId, ApiError> {
    let wrong =
        |why| ApiError::malformed(format!("{} is no name for a secret: {why}", quoted(name)));
    let id: SecretId = name.parse().map_err(wrong)?;
    if id.is_of_cluster() {
        return Err(ApiError::malformed(format!(
            "the secrets of {} belong to the cluster",
            id.system
        )));
    }
    caller.check_system(id.system.as_str())?;
    Ok(id)
}

fn exists(view: &View, id: &SecretId) -> bool {
    !id.is_of_cluster() && view.objects.version::<Secret>(&id.to_string()).is_some()
}

/// The names of the bundles that should run and use a secret.
fn users<'v>(view: &'v View, id: &'v SecretId) -> impl Iterator<Item = (BundleId, &'v str)> {
    let running =
        view.bundles.iter().filter(|(id, it)| it.scale() > 0 || schedule_of(view, **id).is_some());
    let descriptors = running.filter_map(|(key, it)| Some((*key, it.descriptor.as_deref()?)));
    let users = descriptors.filter(move |(_, it)| it.secrets.iter().any(|secret| secret.id == *id));
    users.map(|(bundle, descriptor)| (bundle, descriptor.name.as_str()))
}

fn describe(view: &View, id: &SecretId, secret: Secret) -> SecretInfo {
    SecretInfo {
        id: id.to_string(),
        changed_at: Timestamp(secret.changed_at),
        changed_by: secret.changed_by,
        used_by: BTreeSet::from_iter(users(view, id).map(|(_, name)| name.to_owned()))
            .into_iter()
            .collect(),
    }
}
