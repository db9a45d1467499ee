//! API routes for backups and state snapshots.
//!
//! A backup exports the cluster's whole desired state at once. A restore is driven by the client,
//! which plans the steps, transfers the archives and restores one item at a time.

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_access::claims;
use conduct_access::secrets::check_secrets_are_set;
use conduct_api::{
    AuditEntry, BackupRequest, BackupResponse, Done, RestoreEffect, RestoreItem, RestoreRequest,
    SavedObject, SavedSecret, SavedSpec, SavedState, StateSnapshot, Timestamp, paths, quoted,
};
use conduct_base::app::{App, no_secrets_key_error};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::{ApiError, SourceError};
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::{Route, read_json};
use conduct_model::errors::with_causes;
use conduct_model::{Digest, SECRET_BYTES_MAX, SecretId, object_kinds};
use conduct_node::{
    AccessToken, Claim, Command, Object, Objects, Release, Secret, View, rollout_name,
};
use conduct_storage::transfers::Transfers;
use conduct_traffic::domains::routes::is_user_provided;
use conduct_traffic::floating_ips::is_node_address;
use conduct_workloads::bundles::routes::{change_bundle, zip};

use crate::backups::saved_state::{is_saved, saved_spec, saved_state, saved_value};
use crate::backups::state_snapshots::StateSnapshots;

/// Body size limit for restore requests. The default limit is too small for a secret of the maximum
/// size.
const BODY_BYTES_MAX: usize = 1 << 20;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Admin, paths::STATE, state, "Returns the desired state, without secrets."),
        Route::post(
            Role::Admin,
            paths::BACKUP,
            backup,
            "Exports the cluster's desired state as a backup, and records the export in the audit \
             log. A node without quorum returns its local state, which may be stale.",
        ),
        Route::get(
            Role::Admin,
            paths::ARCHIVE,
            archive,
            "Downloads a spec's archive or configuration archive. This works even after the spec \
             has been removed, as long as a snapshot of the cluster state still references the \
             archive.",
        )
        .text("application/zip")
        .error(404, "No reachable node has the archive"),
        Route::post(
            Role::Admin,
            paths::RESTORE,
            restore,
            "Restores a single item from a backup or from a snapshot of the cluster state. The \
             request is idempotent. If the item is an access token that already exists, the \
             existing token is kept.",
        )
        .upload()
        .raw_body::<RestoreRequest>("application/json")
        .error(400, "The item is not valid, or of a kind that is never restored"),
        Route::post(
            Role::Admin,
            paths::RESTORE_AUDIT,
            restore_audit,
            "Imports audit log entries from a backup and marks them as restored.",
        )
        .upload(),
        Route::get(
            Role::Admin,
            paths::STATE_SNAPSHOTS,
            list_snapshots,
            "Lists this node's snapshots of the cluster state, oldest first.",
        ),
        Route::post(
            Role::Admin,
            paths::STATE_SNAPSHOTS,
            take_snapshot,
            "Takes a snapshot of the cluster's desired state and stores it on this node.",
        ),
        Route::get(
            Role::Admin,
            paths::STATE_SNAPSHOT,
            read_snapshot,
            "Returns one of this node's snapshots of the cluster state. Only this cluster can \
             decrypt the secrets in the snapshot.",
        )
        .error(404, "This node has no snapshot with this timestamp"),
    ]
}

pub(super) fn without_secrets(mut state: SavedState) -> SavedState {
    state.objects.retain(|object| object.kind != Secret::KIND);
    state
}

async fn state(app: App) -> Result<Json<SavedState>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    Ok(Json(without_secrets(saved_state(&*app.view().await?))))
}

async fn backup(
    app: App,
    client: Client,
    Json(request): Json<BackupRequest>,
) -> Result<Json<BackupResponse>, ApiError> {
    let is_current = app.send(Command::ReadQuorum).await.is_ok();
    let view = app.view().await?;
    let mut state = without_secrets(saved_state(&view));
    let mut subject = "the cluster".to_owned();
    if let Some(name) = &request.spec {
        let (_, id) = app.resolve_spec(&client, name).await?;
        let spec = state.specs.into_iter().find(|spec| spec.id == id);
        let spec = spec.ok_or_else(|| ApiError::conflict("the spec is being uploaded"))?;
        subject = format!("{} {}", spec.name, id.short());
        state.secrets.retain(|name| spec.secrets.contains(name));
        state.volumes.retain(|volume| spec.volumes.contains(&volume.name));
        state.specs = vec![spec];
        state.objects.clear();
    }

    app.audit().record(client.author, format!("back up {subject}")).await?;
    Ok(Json(BackupResponse { state, is_current }))
}

fn secret_id(name: &str) -> Result<SecretId, ApiError> {
    Secret::parse_name(name)
        .map(|(id, _)| id)
        .ok_or_else(|| ApiError::malformed(format!("{} is not a valid secret name", quoted(name))))
}

pub(super) fn decrypt(app: &App, name: &str, secret: Secret) -> Result<SavedSecret, ApiError> {
    let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let value = key.decrypt(&secret_id(name)?, &secret.encrypted).ok_or_else(|| {
        ApiError::conflict(format!(
            "the secret {name} was encrypted with another key: set it again"
        ))
    })?;
    Ok(SavedSecret {
        name: name.to_owned(),
        value: BASE64_STANDARD.encode(value),
        changed_at: Timestamp(secret.changed_at),
        changed_by: secret.changed_by,
    })
}

async fn archive(app: App, Path(digest): Path<String>) -> Result<Response, ApiError> {
    let digest: Digest = digest.parse().map_err(ApiError::malformed)?;
    let view = app.view().await?;
    let opened = app.extension::<Transfers>().open(digest, view.alive_cores()).await;
    let archive = opened.map_err(|error| match error {
        SourceError::Failed(_) => ApiError::unreadable("the archive", &error),
        _ => ApiError::not_found(format!("no reachable node has the archive {}", digest.short())),
    })?;

    Ok(zip(archive))
}

fn from_base64(text: &str) -> Result<Vec<u8>, ApiError> {
    BASE64_STANDARD.decode(text).map_err(|_| ApiError::malformed("a value is not valid Base64"))
}

async fn restore(app: App, client: Client, body: Body) -> Result<Json<RestoreEffect>, ApiError> {
    let RestoreRequest { item, dry_run } = read_json(body, BODY_BYTES_MAX).await?;
    let view = app.view().await?;
    let (effect, command) = match item {
        RestoreItem::Object(object) => plan_object(&app, &view, object)?,
        RestoreItem::Secret(secret) => plan_secret(&app, &view, secret)?,
        RestoreItem::SurplusRelease { name, saved_at: Timestamp(saved_at) } => {
            check_project_is_idle(&view, &name)?;
            let is_surplus = view.objects.get::<Release>(&name).is_some_and(|release| {
                release.at > saved_at || release.finished.is_some_and(|(at, _)| at <= saved_at)
            });
            let effect = if is_surplus { RestoreEffect::Replace } else { RestoreEffect::None };
            (effect, Command::delete::<Release>(&name))
        }
        RestoreItem::Spec(_) if dry_run => return Ok(Json(RestoreEffect::Replace)),
        RestoreItem::Spec(spec) => {
            return restore_spec(&app, client, &spec).await.map(Json);
        }
    };

    if let (RestoreEffect::Add | RestoreEffect::Replace, Command::Set { kind, name, .. }) =
        (effect, &command)
        && !dry_run
    {
        let subject = format!("{kind} {name}");
        app.change(client, "restore", &subject, command).await?;
    }
    Ok(Json(effect))
}

/// Fails while a project is being deployed, which would overwrite what is restored. `name` is that of
/// the project or of one of its releases.
fn check_project_is_idle(view: &View, name: &str) -> Result<(), ApiError> {
    let project = name.split_once('/').map_or(name, |(project, _)| project);
    let project = project.parse().map_err(ApiError::malformed)?;
    if view.objects.releases(&project).0.values().any(|release| release.finished.is_none()) {
        return Err(ApiError::conflict(format!(
            "a release of {project} is in progress\n\
             wait for it, or cancel it: conduct rollout abort --project {project}"
        )));
    }
    Ok(())
}

fn plan_object(
    app: &App,
    view: &View,
    SavedObject { kind, name, value }: SavedObject,
) -> Result<(RestoreEffect, Command), ApiError> {
    const KIND_BYTES_MAX: usize = 64;
    let not_restorable =
        || ApiError::malformed(format!("this {} cannot be restored", quoted(&kind)));
    if !is_saved(&kind) || !(1..=KIND_BYTES_MAX).contains(&kind.len()) {
        return Err(not_restorable());
    }

    let value = from_base64(&value)?;
    if kind == Secret::KIND {
        let secret = Objects::decode(&value).ok_or_else(not_restorable)?;
        return plan_secret(app, view, decrypt(app, &name, secret)?);
    }
    if kind == Release::KIND {
        // The project owner would resume an unfinished deployment, possibly before its volumes are
        // restored.
        if Objects::decode::<Release>(&value).is_none_or(|release| release.finished.is_none()) {
            return Err(not_restorable());
        }
        check_project_is_idle(view, &name)?;
    }

    let mut effect =
        match view.objects.encoded().find(|object| (object.0, object.1) == (&kind, &name)) {
            None => RestoreEffect::Add,
            Some((.., current)) if saved_value(&kind, current) == value => RestoreEffect::None,
            Some(_) => RestoreEffect::Replace,
        };
    // The owner adds the verdict to a restored release, which must not block a repeated restore.
    if kind == Release::KIND
        && let Some(current) = view.objects.get::<Release>(&name)
        && Objects::decode::<Release>(&value) == Some(Release { verdict: None, ..current })
    {
        effect = RestoreEffect::None;
    }
    if kind == AccessToken::KIND {
        let token: AccessToken = Objects::decode(&value).ok_or_else(not_restorable)?;
        if token.expires_at <= wall() {
            effect = RestoreEffect::None;
        } else if effect == RestoreEffect::Replace {
            // The existing token may be the one that this restore is using.
            effect = RestoreEffect::Keep;
        }
    }
    if kind == object_kinds::FLOATING_IP
        && is_node_address(view, name.parse().map_err(|_| not_restorable())?)
    {
        // A new machine now has this address, and must not lose it to another node.
        effect = RestoreEffect::Keep;
    }
    Ok((effect, Command::Set { kind, name, value: Some(value) }))
}

fn plan_secret(
    app: &App,
    view: &View,
    SavedSecret { name, value, changed_at, changed_by }: SavedSecret,
) -> Result<(RestoreEffect, Command), ApiError> {
    let id = secret_id(&name)?;
    let value = from_base64(&value)?;
    if value.len() > SECRET_BYTES_MAX {
        return Err(ApiError::too_large(SECRET_BYTES_MAX as u64));
    }

    let key = app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    let current =
        view.objects.get::<Secret>(&name).map(|secret| key.decrypt(&id, &secret.encrypted));
    let effect = match current {
        None => RestoreEffect::Add,
        // Compare digests, so that timing does not leak how many bytes of a guess are correct.
        Some(Some(current)) if Digest::of(&current) == Digest::of(&value) => RestoreEffect::None,
        // Changing the password or destination would make the cluster's existing snapshots
        // inaccessible.
        Some(_) if id.is_internal() && !is_user_provided(&name) => RestoreEffect::Keep,
        Some(_) => RestoreEffect::Replace,
    };

    let secret =
        Secret { encrypted: key.encrypt(&id, &value), changed_at: changed_at.0, changed_by };
    Ok((effect, Command::set(&name, &secret)))
}

async fn restore_spec(
    app: &App,
    client: Client,
    saved: &SavedSpec,
) -> Result<RestoreEffect, ApiError> {
    let id = saved.id;
    let key = saved.id.to_string();
    let (view, _) = app.resolve_spec(&client, &key).await?;
    let loaded = view.specs.get(&id).ok_or(conduct_node::CommandRejection::NotLoaded(id))?;
    let current = saved_spec(&view, id, loaded);

    let mut effect = RestoreEffect::None;
    if current.claim != saved.claim {
        let command = match saved.claim {
            Some(epoch) => Command::set(&key, &Claim { epoch }),
            None => Command::delete::<Claim>(&key),
        };
        // Use a new request ID, because the client's ID is reserved for the scale command.
        let mut client = client.clone();
        client.author.request_id = random_id();
        let subject = format!("{} {}", current.name, id.short());
        app.change(client, "restore the names of", &subject, command).await?;
        effect = RestoreEffect::Replace;
    }

    // Setting the same scale again retries a service that has failed.
    let has_failed = loaded.error.is_some() && !current.is_job;
    if (current.scale, current.affinity) == (saved.scale, saved.affinity) && !has_failed {
        return Ok(effect);
    }
    let Some(scale) = saved.scale else {
        return Ok(effect);
    };
    if let Some((project, _)) = view.project_service(id) {
        check_project_is_idle(&view, project.as_str())?;
    }
    if scale > 0 {
        check_secrets_are_set(app, id).await?;
        if saved.claim.is_none() {
            let (view, _) = app.resolve_spec(&client, &key).await?;
            claims::acquire(app, &view, &client, id, false).await?;
        }
    }

    // Reverting `conduct down` makes the release before it the current one again.
    if scale > 0
        && let Some((project, _)) = view.project_service(id)
    {
        let mut releases = view.objects.releases(project);
        while let Some((&down, _)) =
            releases.current().filter(|(_, release)| release.kind.is_down())
        {
            app.send(Command::delete::<Release>(&rollout_name(project, down.record))).await?;
            releases.0.remove(&down);
        }
    }

    let command = Command::Scale { spec: id, scale, affinity: saved.affinity };
    _ = change_bundle(app, client, "restore the scale of", id, command).await?;
    Ok(RestoreEffect::Replace)
}

async fn restore_audit(app: App, client: Client, body: Body) -> Result<Json<Done>, ApiError> {
    let mut entries: Vec<AuditEntry> = read_json(body, BODY_BYTES_MAX).await?;
    app.check_quorum(&*app.view().await?)?;
    // The log evicts its oldest entries first, so future-dated entries would outlive genuine ones.
    if entries.iter().any(|entry| entry.timestamp.0 > wall()) {
        return Err(ApiError::malformed(
            "an entry has a timestamp in the future: check the clocks",
        ));
    }

    entries.iter_mut().for_each(|entry| entry.is_restored = true);
    let change = format!("restore {} entries of an audit log", entries.len());
    app.audit().record(client.author, change).await?;
    app.audit().import(entries).await?;
    Ok(Json(Done { request_id: client.request.to_string() }))
}

fn snapshot_error(error: &SourceError) -> ApiError {
    match error {
        SourceError::NotFound => ApiError::not_found("this node has no such state snapshot"),
        _ => ApiError::internal(with_causes(error)),
    }
}

async fn list_snapshots(app: App) -> Result<List<StateSnapshot>, ApiError> {
    app.extension::<StateSnapshots>().list().await.map(List).map_err(|error| snapshot_error(&error))
}

async fn take_snapshot(app: App, client: Client) -> Result<Json<StateSnapshot>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    app.audit().record(client.author, "take a state snapshot".to_owned()).await?;
    let snapshot = app.extension::<StateSnapshots>().take(saved_state(&*app.view().await?)).await;
    snapshot.map(Json).map_err(|error| snapshot_error(&error))
}

async fn read_snapshot(app: App, Path(time): Path<String>) -> Result<Json<SavedState>, ApiError> {
    let time: Timestamp = time.parse().map_err(ApiError::malformed)?;
    app.extension::<StateSnapshots>()
        .read(time)
        .await
        .map(Json)
        .map_err(|error| snapshot_error(&error))
}
