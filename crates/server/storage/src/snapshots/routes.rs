//! API routes for taking and listing volume snapshots.

use anyhow::Context as _;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conduct_api::{SnapshotEvent, SnapshotList, SnapshotQuery, SnapshotReason, paths};
use conduct_base::app::{App, host_of, no_secrets_key_error};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::route::{JSON_LINES, Route};
use conduct_model::previews::is_preview;
use conduct_node::VolumeView;
use tokio_util::io::ReaderStream;

use crate::snapshots::status::newest;
use crate::snapshots::store::Snapshots;
use crate::snapshots::take::TakeSnapshot;
use crate::volumes::routes::{allowed_id, granted_id, unknown_volume};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::SNAPSHOTS,
            list,
            "Lists the snapshots of a volume, even if the volume or its node no longer exists.",
        )
        .error(502, "A repository could not be read"),
        Route::post(
            Role::Deploy,
            paths::SNAPSHOTS,
            take,
            "Takes a snapshot of a volume and streams its progress, one event per line. The \
             snapshot continues if the client disconnects.",
        )
        .json_lines::<SnapshotEvent>()
        .error(404, "There is no such volume")
        .error(502, "The volume's node did not respond"),
    ]
}

async fn list(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<SnapshotList>, ApiError> {
    let volume = allowed_id(&client, &name)?;
    app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?;
    app.extension::<Snapshots>().list_snapshots(&volume).await.map(Json).map_err(|error| {
        let text = format!("could not list the snapshots of {volume}: {error:#}");
        ApiError::new(StatusCode::BAD_GATEWAY, "failed", text)
    })
}

async fn take(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(SnapshotQuery { reason }): Query<SnapshotQuery>,
) -> Result<Response, ApiError> {
    let view = app.view().await?;
    // A pull request may take only the first snapshot. More would pause production at will.
    let granted = granted_id(&client, &name)
        .filter(|id| reason == SnapshotReason::Manual && newest(&view, id).is_none());
    let volume = granted.map_or_else(|| allowed_id(&client, &name), Ok)?;
    if is_preview(volume.project.as_str()) {
        return Err(ApiError::conflict(format!(
            "{volume} belongs to a preview, which has no snapshots"
        )));
    }
    if matches!(reason, SnapshotReason::Scheduled | SnapshotReason::BeforeRelease) {
        return Err(ApiError::malformed(format!(
            "the reason {} is reserved for the cluster",
            reason.as_str()
        )));
    }

    let current = view
        .volumes
        .get(&volume)
        .and_then(VolumeView::current)
        .ok_or_else(|| unknown_volume(&volume))?;
    let slot = app.feed.reserve_stream(&client)?;
    app.audit().record(client.author, format!("snapshot volume {volume}")).await?;

    let request = TakeSnapshot { volume: volume.clone(), reason };
    let lines = app.open(current.node, request).await.context("no response").map_err(|error| {
        let text = format!(
            "could not reach {}, which has {volume}: {error:#}",
            host_of(&view, current.node)
        );
        ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", text)
    })?;

    let lines = futures_util::StreamExt::inspect(ReaderStream::new(lines), move |_| {
        // Hold the slot for the lifetime of the stream.
        let _ = &slot;
    });
    Ok(([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response())
}
