//! Snapshots of volumes: taking and listing them, their destination, and their password.

use anyhow::Context as _;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use conduct_api::{
    Done, SnapshotDestination, SnapshotEvent, SnapshotList, SnapshotPassword, SnapshotQuery,
    SnapshotReason, paths,
};
use conduct_base::app::{App, host_of, no_key};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::route::{JSON_LINES, Route};
use conduct_model::{Digest, SecretId};
use conduct_node::{Command, Secret, VolumeView};
use tokio_util::io::ReaderStream;

use crate::snapshots::store::Snapshots;
use crate::snapshots::take::TakeSnapshot;
use crate::volumes::routes::{allowed_id, unknown};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::SNAPSHOTS,
            list,
            "Lists the snapshots of a volume, also if the volume or its node is gone.",
        )
        .error(502, "A repository could not be read"),
        Route::post(
            Role::Deploy,
            paths::SNAPSHOTS,
            take,
            "Takes a snapshot of a volume, and reports its progress, one event a line. The snapshot \
             goes on if the caller hangs up.",
        )
        .json_lines::<SnapshotEvent>()
        .error(404, "There is no such volume")
        .error(502, "The node of the volume does not answer"),
        Route::get(
            Role::Admin,
            paths::SNAPSHOT_DESTINATION,
            destination,
            "Says where new snapshots are kept, without the secret key.",
        ),
        Route::put(
            Role::Admin,
            paths::SNAPSHOT_DESTINATION,
            set_destination,
            "Sets where new snapshots of all volumes are kept.",
        )
        .error(400, "The path or the URL is not valid"),
        Route::get(
            Role::Admin,
            paths::SNAPSHOT_PASSWORD,
            password,
            "Returns the password from which those of all snapshots are made. The audit log records that.",
        ),
        Route::put(
            Role::Admin,
            paths::SNAPSHOT_PASSWORD,
            set_password,
            "Sets the password, for example to that of a lost cluster.",
        )
        .error(409, "The cluster has another password"),
    ]
}

async fn list(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<SnapshotList>, ApiError> {
    let volume = allowed_id(&caller, &name)?;
    app.secrets_key.as_ref().ok_or_else(no_key)?;
    app.part::<Snapshots>().list_snapshots(&volume).await.map(Json).map_err(|why| {
        let text = format!("could not list the snapshots of {volume}: {why:#}");
        ApiError::new(StatusCode::BAD_GATEWAY, "failed", text)
    })
}

async fn take(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(SnapshotQuery { reason }): Query<SnapshotQuery>,
) -> Result<Response, ApiError> {
    let volume = allowed_id(&caller, &name)?;
    if reason == SnapshotReason::Scheduled {
        return Err(ApiError::malformed("only a schedule has the reason scheduled"));
    }
    let view = app.view().await?;
    let present =
        view.volumes.get(&volume).and_then(VolumeView::present).ok_or_else(|| unknown(&volume))?;
    let slot = app.feed.reserve_stream()?;
    app.audit().record(caller.author, format!("snapshot volume {volume}")).await?;
    let request = TakeSnapshot { volume: volume.clone(), reason };
    let lines =
        app.open(present.node, request).await.context("it does not answer").map_err(|why| {
            let text = format!(
                "could not reach {}, which has {volume}: {why:#}",
                host_of(&view, present.node)
            );
            ApiError::new(StatusCode::BAD_GATEWAY, "silent", text)
        })?;
    let lines = futures_util::StreamExt::inspect(ReaderStream::new(lines), move |_| {
        // The slot is taken as long as the stream exists.
        let _ = &slot;
    });
    Ok(([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response())
}

async fn destination(app: App) -> Result<Json<SnapshotDestination>, ApiError> {
    let stored = read_secret(&app, &SecretId::snapshot_destination()).await?;
    let stored = stored.map(|it| serde_json::from_slice(&it)).transpose();
    let mut destination = stored
        .map_err(|_| ApiError::internal("the destination is not readable"))?
        .unwrap_or_default();
    if let SnapshotDestination::S3 { secret_access_key, .. } = &mut destination {
        secret_access_key.clear();
    }
    Ok(Json(destination))
}

async fn set_destination(
    app: App,
    caller: Caller,
    Json(destination): Json<SnapshotDestination>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    check_destination(&destination).map_err(ApiError::malformed)?;
    let value = serde_json::to_vec(&destination).expect("texts are JSON");
    let command = set_secret(&app, &caller, &SecretId::snapshot_destination(), &value)?;
    let place = destination.location().unwrap_or_else(|| "nodes".to_owned());
    change(&app, caller, "set snapshot destination", &place, command).await
}

fn check_destination(destination: &SnapshotDestination) -> Result<(), &'static str> {
    match destination {
        SnapshotDestination::Nodes => Ok(()),
        SnapshotDestination::Folder { path } => {
            let is_valid = path.starts_with('/') && !path.contains(char::is_control);
            is_valid.then_some(()).ok_or("the path of the folder must begin with /")
        }
        SnapshotDestination::S3 { url, access_key_id, secret_access_key, .. } => {
            // A password in the URL would get into the audit log.
            let is_valid = url.parse::<Uri>().is_ok_and(|it| {
                matches!(it.scheme_str(), Some("http" | "https")) && it.path().len() > 1
            });
            if !is_valid || url.contains(['@', '?', '#']) {
                return Err(
                    "the URL must look like https://HOST/BUCKET or https://HOST/BUCKET/PREFIX",
                );
            }
            let has_keys = !access_key_id.is_empty() && !secret_access_key.is_empty();
            has_keys.then_some(()).ok_or("S3 needs an access key and its secret")
        }
    }
}

async fn password(app: App, caller: Caller) -> Result<Json<SnapshotPassword>, ApiError> {
    caller.check_sees_all()?;
    app.secrets_key.as_ref().ok_or_else(no_key)?;
    app.audit().record(caller.author, "read snapshot password".to_owned()).await?;
    let password = app.part::<Snapshots>().cluster_password(true).await;
    let password = password.map_err(|why| {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", format!("{why:#}"))
    })?;
    Ok(Json(SnapshotPassword { password, force: false }))
}

async fn set_password(
    app: App,
    caller: Caller,
    Json(SnapshotPassword { password, force }): Json<SnapshotPassword>,
) -> Result<Json<Done>, ApiError> {
    caller.check_sees_all()?;
    if password.is_empty() || password.contains(char::is_control) {
        return Err(ApiError::malformed("a password is one line that is not empty"));
    }
    let id = SecretId::snapshot_password();
    app.send(Command::ReadQuorum).await?;
    let present = read_secret(&app, &id).await?;
    if !force && present.is_some_and(|it| Digest::of(&it) != Digest::of(password.as_bytes())) {
        return Err(ApiError::conflict(
            "the cluster has another password, and snapshots that were taken with it would become \
             unreadable\nsave it first: conduct volume password\nthen repeat this with --force",
        ));
    }
    let command = set_secret(&app, &caller, &id, password.as_bytes())?;
    change(&app, caller, "set", "snapshot password", command).await
}

async fn read_secret(app: &App, id: &SecretId) -> Result<Option<Vec<u8>>, ApiError> {
    let key = app.secrets_key.as_ref().ok_or_else(no_key)?;
    let secret = app.view().await?.objects.get::<Secret>(&id.to_string());
    Ok(secret.and_then(|secret| key.decrypt(id, &secret.encrypted)))
}

fn set_secret(
    app: &App,
    caller: &Caller,
    id: &SecretId,
    value: &[u8],
) -> Result<Command, ApiError> {
    let encrypted = app.secrets_key.as_ref().ok_or_else(no_key)?.encrypt(id, value);
    let secret = Secret { encrypted, changed_at: wall(), changed_by: caller.person.name.clone() };
    Ok(Command::set(&id.to_string(), &secret))
}
