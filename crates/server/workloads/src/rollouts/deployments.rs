//! The deployment API of ConductR, for its client. A *batch* is one upload, and has a rollout for each
//! release that it replaces. Their ids count up from the id of the batch.

use std::io::Read;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{OriginalUri, Path};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use conduct_api::{Frame, LoadQuery, Rollout, RolloutStart, RolloutState};
use conduct_base::app::App;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::Change;
use conduct_base::node::random_id;
use conduct_base::route::{Route, query_values};
use conduct_io::tasks::spawn_blocking;
use conduct_model::{BundleId, Digest, RequestId};
use conduct_node::{Decision, EventKind};
use conduct_storage::transfers::{Transfers, Upload};
use serde_json::{Value, json};

use crate::bundles::multipart::Form;
use crate::bundles::routes::open_archive;
use crate::bundles::uploads::{self, Archives};
use crate::rollouts;

pub fn routes() -> Vec<Route> {
    const JSON: &str = "application/json";
    vec![
        Route::post(
            Role::Deploy,
            "/v2/deployments",
            post,
            "For the client of ConductR: loads the parts `bundle` and `configuration`, and starts a \
             rollout for each running compatible release that has all tags of the query `tag`. Without a \
             configuration, each keeps its own. `value` of the response names the batch.",
        )
        .upload()
        .text(JSON)
        .error(409, "A configuration was sent, and several releases run"),
        Route::get(Role::View, "/v2/deployments/batches/{rollout}", batch, "Lists the releases that a batch replaces.").text(JSON),
        Route::get(Role::View, "/v2/deployments/batches/{rollout}/deployments", progress, "Describes the rollouts of a batch.").text(JSON),
        Route::get(Role::View, "/v2/deployments/events", events, "Reports `deploymentChanged` when any rollout has changed.").event_stream(),
    ]
}

async fn post(
    app: App,
    caller: Caller,
    OriginalUri(uri): OriginalUri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut form = Form::new(&headers, body, app.settings.archive_bytes_max)?;
    let tags: Vec<String> = query_values(uri.query(), "tag").collect();
    let deployed = deploy(&app, &caller, &tags, &mut form).await;
    if deployed.is_err() {
        form.linger(&headers);
    }
    deployed.map(|()| Json(json!({"value": caller.request.to_string()})).into_response())
}

async fn deploy(
    app: &App,
    caller: &Caller,
    tags: &[String],
    form: &mut Form,
) -> Result<(), ApiError> {
    let _slot = uploads::reserve(app)?;
    app.check_quorum(&*app.view().await?)?;
    form.check_length()?;
    let archives = uploads::receive_archives(app, form).await?;
    let unpacker = app.runtime.unpacker();
    let read = spawn_blocking(move || archives.descriptor(&unpacker).map(|it| (it, archives)));
    let (new, archives) = read.await.map_err(ApiError::internal)??;
    caller.check_bundle(&new.name)?;
    let view = app.view().await?;
    let targets =
        view.predecessors(&new).filter(|(_, it)| tags.iter().all(|tag| it.tags.contains(tag)));
    let mut olds: Vec<Option<BundleId>> = targets.map(|(id, _)| Some(id)).collect();
    match olds.len() {
        0 if !tags.is_empty() => {
            return Err(ApiError::not_found(format!(
                "no running release of {} has these tags",
                new.name
            )));
        }
        0 => olds.push(None),
        2.. if archives.configuration.is_some() => {
            let text = format!(
                "several releases of {} run, so the configuration is ambiguous\nchoose one with --target-tag",
                new.name
            );
            return Err(ApiError::new(StatusCode::CONFLICT, "ambiguous-bundle", text));
        }
        _ => {}
    }
    let (mut received, mut loaded) = (Some(archives), None);
    for (number, old) in (0..).zip(olds) {
        let mut archives = match (received.take(), loaded) {
            (None, Some(first @ BundleId { bundle, .. })) => {
                Archives { bundle: copy(app, first, bundle).await?, configuration: None }
            }
            (archives, _) => archives.expect("the first release has been loaded"),
        };
        if let Some((old, digest)) = old
            .zip(old.and_then(|it| it.configuration))
            .filter(|_| archives.configuration.is_none())
        {
            archives.configuration = Some(copy(app, old, digest).await?);
        }
        let (_, id) =
            uploads::store(app, with_id(caller, random_id()), LoadQuery::default(), archives, None)
                .await?;
        loaded = Some(id);
        let replace = old.map(|it| it.to_string());
        let start = RolloutStart {
            bundle: id.to_string(),
            replace,
            queue: true,
            ..RolloutStart::default()
        };
        let wanted = member(caller.request, number);
        if rollouts::start(app, with_id(caller, wanted), &start).await? != wanted {
            return Err(ApiError::conflict(format!(
                "this release of {} is being deployed already",
                new.name
            )));
        }
    }
    Ok(())
}

fn with_id(caller: &Caller, id: RequestId) -> Caller {
    let mut caller = caller.clone();
    (caller.request, caller.author.request_id) = (id, id);
    caller
}

const fn member(batch: RequestId, number: u128) -> RequestId {
    RequestId::from_u128(batch.as_u128().wrapping_add(number))
}

/// An archive of a loaded bundle as if it had been uploaded to this node.
async fn copy(app: &App, bundle: BundleId, digest: Digest) -> Result<Upload, ApiError> {
    let archive = open_archive(app, &*app.view().await?, bundle, digest).await?;
    let store = Arc::clone(app.part::<Transfers>());
    let copy = move || {
        let (mut upload, mut file) = (store.begin(digest)?, archive.file.take(archive.bytes));
        let mut piece = vec![0; 256 * 1024];
        loop {
            match file.read(&mut piece).map_err(ApiError::internal)? {
                0 => return Ok(upload),
                bytes => upload.write(&piece[..bytes])?,
            }
        }
    };
    spawn_blocking(copy).await.map_err(ApiError::internal)?
}

async fn rollouts_of(app: &App, caller: &Caller, batch: &str) -> Result<Vec<Rollout>, ApiError> {
    let view = app.view().await?;
    let first = rollouts::find(&view, caller, batch)?.id;
    let all = (0..)
        .map_while(|number| rollouts::find(&view, caller, &member(first, number).to_string()).ok());
    Ok(all.map(|it| rollouts::describe(&view, &it)).collect())
}

async fn batch(app: App, caller: Caller, Path(id): Path<String>) -> Result<Response, ApiError> {
    let olds = rollouts_of(&app, &caller, &id).await?.into_iter().filter_map(|it| it.old);
    let olds: Vec<Value> = olds.map(|id| json!({"targetBundleId": id})).collect();
    let kind =
        if olds.is_empty() { "scheduleSimpleDeployment" } else { "scheduleLockStepDeployments" };
    let event =
        json!({"eventType": kind, "deploymentBatchSequence": 0, "scheduledDeployments": olds});
    Ok(Json([event]).into_response())
}

/// The client shows only the latest event of each deployment, so there is only that one.
async fn progress(app: App, caller: Caller, Path(id): Path<String>) -> Result<Response, ApiError> {
    let deployment = |rollout: Rollout| {
        let kind = match rollout.state {
            RolloutState::Queued => "deploymentScheduled",
            RolloutState::Succeeded => "deploymentSuccess",
            RolloutState::RolledBack | RolloutState::Refused => "deploymentFailure",
            _ if rollout.old.is_none() => "deploySimple",
            _ => "deployLockStep",
        };
        let mut event = json!({
            "eventType": kind,
            "deploymentSequence": 0,
            "timestamp": rollout.ended_at.unwrap_or(rollout.started_at),
            "bundleOld": {"scale": rollout.old_ready},
            "bundleNew": {"scale": rollout.new_ready},
        });
        if let Some(old) = rollout.old {
            event["deploymentTarget"] = json!({"bundleId": old});
        }
        if kind == "deploymentFailure" {
            event["failure"] = json!(rollout.message);
        }
        json!({"events": [event]})
    };
    let rollouts = rollouts_of(&app, &caller, &id).await?.into_iter();
    Ok(Json(rollouts.map(deployment).collect::<Value>()).into_response())
}

async fn events(app: App, headers: HeaderMap) -> Result<Response, ApiError> {
    app.feed.follow(&headers, |change| match change {
        Change::Event(event)
            if matches!(
                event.kind,
                EventKind::Scheduling(Decision::Rollout(_)) | EventKind::InstanceChanged { .. }
            ) =>
        {
            vec![Frame::event("deploymentChanged", "")]
        }
        _ => Vec::new(),
    })
}
