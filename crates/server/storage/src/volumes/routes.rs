//! Volumes. A change is a request to the owner of the volume's system, which decides about it in
//! `conduct-scheduler`, `volumes.rs`.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_api as api;
use conduct_api::{
    MirrorStatus, Timestamp, VolumeChange, VolumeLocation, VolumeUser, paths, quoted,
};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::members::{find, is_gone};
use conduct_base::openapi::List;
use conduct_base::peer_access::{FIRST_FILES, Need};
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_base::route::Route;
use conduct_model::{Volume, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{
    Command, Location, OperationKind, RemovedVolume, View, VolumeAction, VolumeFailure,
    VolumeRequest, VolumeView,
};
use serde::{Deserialize, Serialize};

use crate::images::rights::Rights;
use crate::images::staged::Staged;
use crate::snapshots::status::{possible_loss, snapshot_elsewhere};
use crate::volumes::mirrors::{describe_mirror, is_failing_over, location};

/// Enough for the election of an owner, also after the last one has died.
const DECISION_TIME_MAX: Duration = Duration::from_secs(8);

const SNAPSHOT_BYTES_MAX: usize = 100;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::VOLUMES, list, "Lists volumes."),
        Route::get(Role::View, paths::VOLUME, get, "Describes a volume.")
            .error(404, "There is no such volume"),
        Route::post(
            Role::Deploy,
            paths::VOLUME,
            change,
            "Creates, moves, restores or removes a volume, or cancels that. The response comes when \
             the work has begun. It has ended when `nextCopy` is gone, and has succeeded if that is \
             now `copy`.",
        )
        .error(404, "There is no such volume or node")
        .error(409, "The volume cannot be changed in this way now")
        .error(504, "No node has decided in time"),
    ]
}

async fn list(app: App, caller: Caller) -> Result<List<api::Volume>, ApiError> {
    Ok(List(visible_volumes(&*app.view().await?, &caller)))
}

pub fn visible_volumes(view: &View, caller: &Caller) -> Vec<api::Volume> {
    let allowed = view.volumes.keys().filter(|id| caller.check_system(id.system.as_str()).is_ok());
    allowed.map(|id| describe(view, id)).collect()
}

async fn get(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<api::Volume>, ApiError> {
    let (id, view) = (allowed_id(&caller, &name)?, app.view().await?);
    view.volumes.get(&id).ok_or_else(|| unknown(&id))?;
    Ok(Json(describe(&view, &id)))
}

async fn change(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(change): Json<VolumeChange>,
) -> Result<Json<api::Volume>, ApiError> {
    let id = allowed_id(&caller, &name)?;
    app.send(Command::ReadQuorum).await?;
    let view = app.view().await?;
    host_access::check_volume(&view, &caller, &id)?;
    let (verb, mut action) = action(&view, &change)?;
    if id.name.as_str().starts_with(Volume::HOST_PREFIX)
        && matches!(action, VolumeAction::Move { .. } | VolumeAction::Restore { .. })
    {
        return Err(ApiError::conflict(format!(
            "{id} stands for a folder of its node, whose files the cluster does not move\nstop the \
             service, copy the folder to another node and delete it here, remove this volume, and apply"
        )));
    }
    if let (Some(files), &VolumeAction::Create { node, size_bytes }) = (&change.files, &action) {
        let digest = files.parse().map_err(ApiError::malformed)?;
        if app.part::<Staged>().find(&Rights::of(&view, &caller), digest).is_none() {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                api::LAYERS_MISSING,
                "this node lacks the first files",
            ));
        }
        let present = view.volumes.get(&id).and_then(|it| it.decided.as_ref());
        if present.is_some_and(|it| it.present.is_some() && it.request != Some(caller.request)) {
            return Err(ApiError::conflict(format!(
                "{id} exists already, and is filled only once"
            )));
        }
        action = VolumeAction::Restore {
            snapshot: format!("{FIRST_FILES}{digest}").into(),
            node,
            size_bytes,
        };
    }
    let may_be_new = matches!(
        action,
        VolumeAction::Create { .. } | VolumeAction::Restore { .. } | VolumeAction::AwaitRestore
    );
    let is_removal = matches!(action, VolumeAction::Remove | VolumeAction::Abandon);
    if !may_be_new && !view.volumes.contains_key(&id) {
        return Err(unknown(&id));
    }
    let decided = |view: &View| view.volumes.get(&id).and_then(|it| it.decided.clone());
    let (request, based_on) = (caller.request, decided(&view).map(|it| it.revision));
    if decided(&view).is_none_or(|it| it.request != Some(request)) {
        let command = Command::set(&name, &VolumeRequest { based_on, action });
        app.change(caller, verb, &name, command).await?;
    }
    let mut views = app.node.views();
    let is_handled = |view: &View| {
        let volume = decided(view);
        volume.as_ref().is_some_and(|it| it.request == Some(request))
            || volume.map(|it| it.revision) != based_on
            || based_on.is_none() && !may_be_new && !view.volumes.contains_key(&id)
    };
    let handled = tokio::time::timeout(DECISION_TIME_MAX, views.wait_for(|it| is_handled(it)));
    let is_late = !matches!(handled.await, Ok(Ok(_)));
    // A request that stayed could surprise its operator hours later.
    let view = app.view().await?;
    if view.objects.version::<VolumeRequest>(&name) == Some(request) {
        app.send(Command::delete::<VolumeRequest>(&name)).await?;
    }
    match decided(&view) {
        _ if is_late && !is_handled(&view) => Err(ApiError::new(
            StatusCode::GATEWAY_TIMEOUT,
            "undecided",
            format!(
                "no node has decided about {id} in time, or its system has too many volumes\nsee \
                 whether it has changed: conduct volume show {id}"
            ),
        )),
        Some(volume) if volume.request != Some(request) => {
            Err(ApiError::conflict(format!("{id} was changed at the same time\ntry again")))
        }
        decided => {
            // The work can begin and fail before this response. That is no refusal.
            let code = match decided.and_then(|it| it.failure) {
                Some(VolumeFailure::Node(..)) => "volume-failed",
                _ => "volume-unchanged",
            };
            let volume = describe(&view, &id);
            match volume.failure.as_ref().filter(|_| change.action != api::VolumeAction::Cancel) {
                Some(why) => Err(ApiError::new(StatusCode::CONFLICT, code, why)),
                None => {
                    if is_removal {
                        app.send(Command::set(&name, &RemovedVolume { at: wall() })).await?;
                    }
                    Ok(Json(volume))
                }
            }
        }
    }
}

/// With the words for the audit log.
fn action(view: &View, change: &VolumeChange) -> Result<(&'static str, VolumeAction), ApiError> {
    use api::VolumeAction as A;
    let node = change.node.as_deref().map(|name| find(view, name)).transpose()?;
    let copy = change.copy.as_deref().map(str::parse).transpose().map_err(ApiError::malformed)?;
    let size_bytes =
        change.size_bytes.map(VolumeChange::check_size).transpose().map_err(ApiError::malformed)?;
    let is_id = |text: &&str| {
        (1..=SNAPSHOT_BYTES_MAX).contains(&text.len())
            && text.bytes().all(|it| it.is_ascii_hexdigit())
    };
    Ok(match (change.action, change.snapshot.as_deref(), copy) {
        (A::Create, None, None) => ("create volume", VolumeAction::Create { node, size_bytes }),
        (A::Move, None, None) => ("move volume", VolumeAction::Move { node, size_bytes }),
        (A::Restore, Some(snapshot), None) if is_id(&snapshot) => (
            "restore volume",
            VolumeAction::Restore { snapshot: snapshot.into(), node, size_bytes },
        ),
        (A::Restore, None, Some(copy)) => {
            ("use another copy of volume", VolumeAction::UseCopy(copy))
        }
        (A::Restore, ..) => {
            return Err(ApiError::malformed("restore needs either the id of a snapshot or a copy"));
        }
        (A::Remove, None, None) => ("remove volume", VolumeAction::Remove),
        (A::Abandon, None, None) => ("abandon volume", VolumeAction::Abandon),
        (A::Remove, None, Some(copy)) => {
            ("remove a copy of volume", VolumeAction::DeleteCopy(copy))
        }
        (A::AwaitRestore, None, None) => {
            ("await the restore of volume", VolumeAction::AwaitRestore)
        }
        (A::Cancel, None, None) => ("cancel the change of volume", VolumeAction::Cancel),
        _ => return Err(ApiError::malformed("this action takes no snapshot and no copy")),
    })
}

pub fn allowed_id(caller: &Caller, name: &str) -> Result<VolumeId, ApiError> {
    let wrong =
        |why| ApiError::malformed(format!("{} is no name for a volume: {why}", quoted(name)));
    let id: VolumeId = name.parse().map_err(wrong)?;
    caller.check_system(id.system.as_str())?;
    Ok(id)
}

pub(crate) fn unknown(id: &VolumeId) -> ApiError {
    let text = format!("there is no volume {id}\nsee all: conduct volume list");
    ApiError::new(StatusCode::NOT_FOUND, "unknown-volume", text)
}

fn describe(view: &View, id: &VolumeId) -> api::Volume {
    let removed = VolumeView::default();
    let volume = view.volumes.get(id).unwrap_or(&removed);
    let decided = volume.decided.clone().unwrap_or_default();
    let (location, mirror) = (|at| location(view, at), describe_mirror(view, volume));
    let (second, switch) = volume.mirror().map(|it| (it.copy, it.switch)).unwrap_or_default();
    let next = decided.operation.as_ref().map(|it| it.target);
    let is_down = |at: &Location| view.members.get(&at.node).is_none_or(is_gone);
    // Then no node deletes an obsolete copy, which may be the last one.
    let is_lost =
        decided.present.is_some_and(|at| is_down(&at) || !volume.copies.contains_key(&at));
    let others = volume.copies.iter().filter(|(at, state)| {
        let is_used = [decided.present, next].contains(&Some(**at)) || second == Some(**at);
        state.is_complete() && !is_used && (is_lost || !decided.obsolete.contains(&at.epoch))
    });
    let other_copies: Vec<_> = others.map(|(at, _)| location(*at)).collect();
    let state = match (decided.operation.as_ref().map(|it| &it.kind), decided.present) {
        (Some(OperationKind::Create), _) => "creating",
        (Some(OperationKind::Move), _) => "moving",
        (Some(OperationKind::Restore { .. } | OperationKind::UseCopy), _) => "restoring",
        (None, None) if volume.decided.is_none() && !other_copies.is_empty() => "not created",
        (None, None) if decided.is_removed() => "removed",
        (None, None) => "not created",
        (None, Some(_)) if is_failing_over(view, volume) => "failing over",
        (None, Some(at)) if is_down(&at) => "node down",
        (None, Some(at)) if !volume.copies.contains_key(&at) => "missing",
        (None, Some(_)) if switch.is_some() => "moving",
        (None, Some(_)) if volume.mirror().is_some_and(|it| it.next_size_bytes.is_some()) => {
            "growing"
        }
        (None, Some(_)) if volume.is_full() => "full",
        (None, Some(_)) if mirror.as_ref().is_some_and(|it| it.status != MirrorStatus::Current) => {
            "degraded"
        }
        (None, Some(_)) => "ready",
    };
    let users = view.bundles.iter().filter_map(|(bundle_id, bundle)| {
        let descriptor = bundle.descriptor.as_ref().filter(|it| it.system.name == id.system)?;
        descriptor.volumes.iter().find(|it| it.name == id.name)?;
        let ready =
            bundle.instances.iter().filter(|(id, it)| it.active && volume.assigned.contains(id));
        Some(VolumeUser {
            bundle_id: bundle_id.to_string(),
            name: descriptor.name.clone(),
            scale: bundle.desired.map_or(0, |it| it.scale),
            ready: ready.count() as u32,
        })
    });
    let (possible_loss, is_unprotected) = possible_loss(view, id).unzip();
    api::Volume {
        id: id.to_string(),
        state: state.to_owned(),
        copy: decided.present.map(location),
        size_bytes: decided.size_bytes,
        mirror,
        next_copy: next.map(location).or_else(|| {
            let to = switch?.to;
            let epoch = second.filter(|it| it.node == to).map(|it| it.epoch.to_string());
            let (node, host) = (to.to_string(), host_of(view, to));
            Some(VolumeLocation { node, host, epoch: epoch.unwrap_or_default() })
        }),
        is_switching: decided.operation.as_ref().is_some_and(|it| it.is_final)
            || switch.is_some_and(|it| it.is_final),
        failure: decided.failure.as_ref().map(|it| it.sentence(id, &|node| host_of(view, node))),
        users: users.collect(),
        other_copies,
        snapshot_at: snapshot_elsewhere(view, id).map(Timestamp),
        possible_loss,
        is_unprotected: is_unprotected == Some(true),
    }
}

/// Copies a volume of the sender to the receiver, as this copy.
/// Asks a node to store the copy of a volume that follows.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReceiveVolume(pub VolumeCopy);

impl StreamRequest for ReceiveVolume {
    const NAME: &'static str = "volume";

    fn need(&self) -> Need<'_> {
        Need::Move(&self.0)
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        app.runtime.volumes().receive(self.0, Box::new(stream)).await;
        Ok(())
    }
}
