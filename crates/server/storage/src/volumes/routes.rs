//! API routes for volumes. Each change is submitted as a request to the node that owns the volume's
//! project. That node's decision logic is in `volumes.rs` of `conduct-scheduler`.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_access::oidc::granted_access;
use conduct_access::quotas;
use conduct_api as api;
use conduct_api::{
    ReplicaStatus, Timestamp, VolumeChange, VolumeLocation, VolumeUser, paths, quoted,
};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::members::{find, is_down};
use conduct_base::openapi::List;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_base::previews::{DATA_SCOPE, check_active};
use conduct_base::route::Route;
use conduct_model::previews::{is_preview, is_temporary};
use conduct_model::{Digest, RequestId, SortedSet, SpecId, Volume, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{
    Command, CopyState, Initialization, OperationKind, QuotaRequest, RemovedVolume, SingleCopy,
    Status, View, VolumeAction, VolumeFailure, VolumeRequest, VolumeView, covers,
};
use serde::{Deserialize, Serialize};

use crate::images::access::LayerAccess;
use crate::images::staged::StagingArea;
use crate::snapshots::status::{
    has_release_snapshots, possible_loss, remote_snapshot_time, volume_users,
};
use crate::volumes::replicas::{
    describe_replica, explain_single_copy, find_recovery, is_failing_over, is_suspended, location,
};

/// How long to wait for the project's owner node to decide on a volume change. Long enough to elect
/// a new owner if the previous one has died.
const DECISION_TIMEOUT: Duration = Duration::from_secs(8);

const SNAPSHOT_ID_BYTES_MAX: usize = 100;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::VOLUMES, list, "Lists volumes."),
        Route::get(Role::View, paths::VOLUME, get, "Describes a volume.")
            .error(404, "There is no such volume"),
        Route::post(
            Role::Deploy,
            paths::VOLUME,
            change,
            "Creates, moves, restores or removes a volume, or cancels such an operation. Responds \
             once the operation has started, so poll the volume for the result. While a new copy \
             of the volume is being created, `nextCopy` gives its location. That field disappears \
             when the operation finishes. On success, the same location appears in `copy`.",
        )
        .error(404, "There is no such volume or node")
        .error(409, "The volume's current state does not allow this change")
        .error(504, "Timed out waiting for the cluster to process the request"),
    ]
}

async fn list(app: App, client: Client) -> Result<List<api::Volume>, ApiError> {
    Ok(List(visible_volumes(&*app.view().await?, &client)))
}

pub fn visible_volumes(view: &View, client: &Client) -> Vec<api::Volume> {
    let allowed =
        view.volumes.keys().filter(|id| client.check_project(id.project.as_str()).is_ok());
    allowed.map(|id| describe(view, id)).collect()
}

async fn get(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<api::Volume>, ApiError> {
    let id = allowed_id(&client, &name)?;
    let view = app.view().await?;
    view.volumes.get(&id).ok_or_else(|| unknown_volume(&id))?;
    Ok(Json(describe(&view, &id)))
}

pub async fn change(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(change): Json<VolumeChange>,
) -> Result<Json<api::Volume>, ApiError> {
    let id = allowed_id(&client, &name)?;
    let view = current_view(&app).await?;
    host_access::check_volume(&view, &client, &id)?;
    if !matches!(change.action, api::VolumeAction::Remove | api::VolumeAction::Cancel) {
        check_active(&view, id.project.as_str())?;
    }

    let (verb, mut action) = parse_action(&view, &client, &id, &change)?;
    check_bind_mount(&id, &action)?;
    if let (Some(files), &VolumeAction::Create { node, size_bytes }) = (&change.files, &action) {
        let digest = check_initial_files(&app, &view, &client, &id, files)?;
        action = VolumeAction::Restore {
            snapshot: format!("{}{digest}", Volume::INITIAL_FILES_PREFIX).into(),
            node,
            size_bytes,
        };
    }

    let may_be_new = matches!(
        action,
        VolumeAction::Create { .. } | VolumeAction::Restore { .. } | VolumeAction::AwaitRestore
    );
    let is_removal = matches!(action, VolumeAction::Remove | VolumeAction::Abandon);
    if is_removal || action == VolumeAction::Lock {
        check_unshared(&view, &id, true)?;
    } else if matches!(change.action, api::VolumeAction::Restore | api::VolumeAction::Replace) {
        check_unshared(&view, &id, false)?;
    }
    if !may_be_new && !view.volumes.contains_key(&id) {
        return Err(unknown_volume(&id));
    }

    let _admission = match action {
        VolumeAction::Create { size_bytes, .. }
        | VolumeAction::Restore { size_bytes, .. }
        | VolumeAction::Move { size_bytes: size_bytes @ Some(_), .. } => {
            quotas::admit(&app, &id.project, QuotaRequest::Volume(&id, size_bytes)).await?
        }
        VolumeAction::UseCopy(_) => {
            quotas::admit(&app, &id.project, QuotaRequest::Volume(&id, None)).await?
        }
        _ => None,
    };

    let request = client.request;
    let before = view.volumes.get(&id).and_then(|volume| volume.decided.as_ref());
    let based_on = before.map(|record| record.revision);
    if before.is_none_or(|record| record.request != Some(request)) {
        let command = Command::set(&name, &VolumeRequest { based_on, action });
        let mut subject = name.clone();
        subject.extend(change.others.iter().map(|other| format!(", {other}")));
        subject.extend(change.source.iter().map(|source| format!(" from {source}")));
        app.change(client, verb, &subject, command).await?;
    }

    let pending = PendingChange { id: &id, request, based_on, may_be_new };
    let mut views = app.node.views();
    let handled = views.wait_for(|view| pending.is_handled(view));
    let timed_out = !matches!(tokio::time::timeout(DECISION_TIMEOUT, handled).await, Ok(Ok(_)));

    // Delete the request, so that it cannot take effect unexpectedly hours later.
    let view = app.view().await?;
    if view.objects.version::<VolumeRequest>(&name) == Some(request) {
        app.send(Command::delete::<VolumeRequest>(&name)).await?;
    }

    match pending.outcome(&view, timed_out) {
        Outcome::Undecided => Err(ApiError::new(
            StatusCode::GATEWAY_TIMEOUT,
            "undecided",
            format!(
                "timed out waiting for a decision on {id}, or its project has too many \
                 volumes\ncheck whether it has changed: conduct volume show {id}"
            ),
        )),
        Outcome::Superseded => {
            Err(ApiError::conflict(format!("{id} was changed concurrently\ntry again")))
        }
        Outcome::Failed { code, reason } if change.action != api::VolumeAction::Cancel => {
            Err(ApiError::new(StatusCode::CONFLICT, code, reason))
        }
        Outcome::Failed { .. } | Outcome::Accepted => {
            if is_removal && !is_temporary(id.project.as_str()) {
                app.send(Command::set(&name, &RemovedVolume { at: wall() })).await?;
            }
            Ok(Json(describe(&view, &id)))
        }
    }
}

/// A change that was submitted to the project's owner.
struct PendingChange<'a> {
    id: &'a VolumeId,
    request: RequestId,
    /// Revision of the volume before the change.
    based_on: Option<u64>,
    may_be_new: bool,
}

/// What became of a [`PendingChange`].
enum Outcome {
    Undecided,
    /// Another request has changed the volume.
    Superseded,
    Failed {
        code: &'static str,
        reason: String,
    },
    Accepted,
}

impl PendingChange<'_> {
    fn is_handled(&self, view: &View) -> bool {
        let volume = view.volumes.get(self.id);
        let decided = volume.and_then(|volume| volume.decided.as_ref());
        decided.is_some_and(|record| record.request == Some(self.request))
            || decided.map(|record| record.revision) != self.based_on
            || self.based_on.is_none() && !self.may_be_new && volume.is_none()
    }

    fn outcome(&self, view: &View, timed_out: bool) -> Outcome {
        if timed_out && !self.is_handled(view) {
            return Outcome::Undecided;
        }

        let decided = view.volumes.get(self.id).and_then(|volume| volume.decided.as_ref());
        let Some(record) = decided else { return Outcome::Accepted };
        match &record.failure {
            _ if record.request != Some(self.request) => Outcome::Superseded,
            None => Outcome::Accepted,
            Some(failure) => Outcome::Failed {
                // The operation can start and fail before the response is sent, which is not a
                // rejection.
                code: match failure {
                    VolumeFailure::Node(..) => "volume-failed",
                    _ => "volume-unchanged",
                },
                reason: failure.describe(self.id, &|node| host_of(view, node)),
            },
        }
    }
}

/// Rejects actions that would have to move the files of a bind mount.
fn check_bind_mount(id: &VolumeId, action: &VolumeAction) -> Result<(), ApiError> {
    if id.name.as_str().starts_with(Volume::HOST_PREFIX)
        && matches!(
            action,
            VolumeAction::Move { .. }
                | VolumeAction::Restore { .. }
                | VolumeAction::RestoreTogether { .. }
        )
    {
        return Err(ApiError::conflict(format!(
            "{id} is a bind mount, whose files the cluster does not move\n\
             stop the service, copy the directory to another node and delete the original, \
             remove this volume, and run conduct up"
        )));
    }
    Ok(())
}

/// Checks that a new volume can be populated from the uploaded `files`, and returns their digest.
fn check_initial_files(
    app: &App,
    view: &View,
    client: &Client,
    id: &VolumeId,
    files: &str,
) -> Result<Digest, ApiError> {
    let digest = files.parse().map_err(ApiError::malformed)?;
    if app.extension::<StagingArea>().find(&LayerAccess::of(view, client), digest).is_none() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            api::LAYERS_MISSING,
            "the volume's initial contents have not been uploaded to this node",
        ));
    }
    let existing = view.volumes.get(id).and_then(|volume| volume.decided.as_ref());
    if existing
        .is_some_and(|record| record.current.is_some() && record.request != Some(client.request))
    {
        return Err(ApiError::conflict(format!(
            "{id} already exists, and can only be populated when it is created"
        )));
    }
    Ok(digest)
}

/// Validates a request to change a volume. Returns the action to perform and its description for
/// the audit log.
fn parse_action(
    view: &View,
    client: &Client,
    id: &VolumeId,
    change: &VolumeChange,
) -> Result<(&'static str, VolumeAction), ApiError> {
    use api::VolumeAction as A;
    let node = change.node.as_deref().map(|name| find(view, name)).transpose()?;
    let copy = change.copy.as_deref().map(str::parse).transpose().map_err(ApiError::malformed)?;
    let size_bytes =
        change.size_bytes.map(VolumeChange::check_size).transpose().map_err(ApiError::malformed)?;
    let is_id = |text: &&str| {
        (1..=SNAPSHOT_ID_BYTES_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    };

    let has_others = !change.others.is_empty();
    let source =
        change.source.as_deref().map(|name| allowed_source(view, client, name, id)).transpose()?;
    if let Some(source) = source {
        let is_plain =
            change.action == A::Create && copy.is_none() && change.files.is_none() && !has_others;
        let snapshot = match change.snapshot.as_deref() {
            Some(snapshot) if is_plain && is_id(&snapshot) => snapshot,
            _ => {
                return Err(ApiError::malformed(
                    "source needs the action create and a snapshot ID",
                ));
            }
        };
        let snapshot = Volume::clone_snapshot(&source, snapshot).into();
        return Ok(("clone volume", VolumeAction::Restore { snapshot, node, size_bytes }));
    }

    Ok(match (change.action, change.snapshot.as_deref(), copy) {
        (A::Restore, Some(time), None) if has_others && size_bytes.is_none() => {
            let snapshot =
                time.parse::<Timestamp>().map_err(ApiError::malformed)?.to_string().into();
            let mut others = SortedSet::new();
            for name in &change.others {
                let other = allowed_data(view, client, name)?;
                if other.project != id.project {
                    return Err(ApiError::malformed(
                        "only volumes of one project can be restored together",
                    ));
                }
                view.volumes
                    .get(&other)
                    .and_then(VolumeView::current)
                    .ok_or_else(|| unknown_volume(&other))?;
                check_unshared(view, &other, false)?;
                others.insert(other.name);
            }
            let others = others.into_iter().collect();
            ("restore volumes", VolumeAction::RestoreTogether { snapshot, others, node })
        }
        _ if has_others => {
            return Err(ApiError::malformed(
                "others needs the action restore, a snapshot time and no size",
            ));
        }
        (A::Import | A::Replace, ..) if is_preview(id.project.as_str()) => {
            return Err(ApiError::conflict("data cannot be imported into a preview"));
        }
        (A::Import | A::Replace, None, None) => {
            let is_new = change.action == A::Import;
            let snapshot = if is_new { Volume::IMPORT } else { Volume::REPLACING_IMPORT }.into();
            ("import into volume", VolumeAction::Restore { snapshot, node, size_bytes })
        }
        (A::Lock, None, None) => ("lock volume", VolumeAction::Lock),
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
            return Err(ApiError::malformed("restore needs either a snapshot ID or a copy"));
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
        _ => return Err(ApiError::malformed("this action does not accept a snapshot or a copy")),
    })
}

pub fn allowed_id(client: &Client, name: &str) -> Result<VolumeId, ApiError> {
    let invalid_name = |error| {
        ApiError::malformed(format!("{} is not a valid volume name: {error}", quoted(name)))
    };
    let id: VolumeId = name.parse().map_err(invalid_name)?;
    client.check_project(id.project.as_str())?;
    Ok(id)
}

/// Parses the name of a further volume whose data a request reads or replaces.
pub(crate) fn allowed_data(view: &View, client: &Client, name: &str) -> Result<VolumeId, ApiError> {
    let id = allowed_id(client, name)?;
    host_access::check_volume(view, client, &id)?;
    if id.name.as_str().starts_with(Volume::HOST_PREFIX) {
        return Err(ApiError::conflict(format!(
            "{id} is a bind mount, whose files the cluster does not copy"
        )));
    }
    Ok(id)
}

/// Parses the name of the volume to clone to `target`.
fn allowed_source(
    view: &View,
    client: &Client,
    name: &str,
    target: &VolumeId,
) -> Result<VolumeId, ApiError> {
    match granted_id(client, name) {
        Some(granted) if is_preview(target.project.as_str()) => Ok(granted),
        _ => allowed_data(view, client, name),
    }
}

/// Parses the name of a volume that a `data:` scope lets the client copy into previews.
pub(crate) fn granted_id(client: &Client, name: &str) -> Option<VolumeId> {
    name.parse::<VolumeId>().ok().filter(|id| {
        client.has_grant(DATA_SCOPE, id.project.as_str())
            && !id.name.as_str().starts_with(Volume::HOST_PREFIX)
    })
}

/// Checks that a client may restore a volume as part of a rollback.
pub async fn check_replaceable(
    app: &App,
    view: &View,
    client: &Client,
    id: &VolumeId,
) -> Result<(), ApiError> {
    host_access::check_volume(view, client, id)?;
    check_unshared(view, id, false)?;
    quotas::admit(app, &id.project, QuotaRequest::Volume(id, None)).await.map(drop)
}

fn check_unshared(view: &View, id: &VolumeId, includes_stopped: bool) -> Result<(), ApiError> {
    let Some(project) = external_users(view, id, includes_stopped).into_iter().next() else {
        return Ok(());
    };
    let verb = if includes_stopped { "remove" } else { "stop" };
    Err(ApiError::conflict(format!(
        "the project {project} also uses the volume {id}\n{verb} its services first"
    )))
}

pub(crate) fn unknown_volume(id: &VolumeId) -> ApiError {
    let text = format!("there is no volume {id}\nsee all: conduct volume list");
    ApiError::new(StatusCode::NOT_FOUND, "unknown-volume", text)
}

/// Returns the other projects that mount a volume.
fn external_users(view: &View, id: &VolumeId, includes_stopped: bool) -> SortedSet<String> {
    let users = view.specs.iter().filter_map(|(spec_id, spec)| {
        let descriptor = spec.descriptor.as_ref()?;
        descriptor.volumes.external.values().find(|used| *used == id)?;
        let is_active = spec.scale() > 0
            || spec.instances.values().any(|instance| instance.active)
            || includes_stopped && !view.inactive_specs().contains(spec_id);
        is_active.then(|| descriptor.project.name.to_string())
    });
    users.collect()
}

/// Returns whether a spec is a version of a service that is kept only for rollbacks.
fn is_past_spec(view: &View, id: SpecId) -> bool {
    view.specs[&id].scale() == 0
        && view
            .project_service(id)
            .is_some_and(|(project, name)| view.services(project).get(name) != Some(&id))
}

/// Returns whether no current service of a volume's project mounts it.
pub fn is_orphan(view: &View, id: &VolumeId) -> bool {
    volume_users(view, id).all(|(user, _)| is_past_spec(view, *user))
}

/// The condition of a volume, as shown to users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumeStatus {
    Creating,
    Moving,
    Restoring,
    NotCreated,
    Removed,
    NotRestored,
    FailingOver,
    NodeDown,
    Unreachable,
    Missing,
    Suspended,
    Unverified,
    Growing,
    Locked,
    Full,
    Degraded,
    Ready,
}

impl VolumeStatus {
    pub fn of(view: &View, volume: &VolumeView) -> VolumeStatus {
        let decided = volume.decided.clone().unwrap_or_default();
        match (decided.operation.as_ref().map(|operation| &operation.kind), decided.current) {
            (Some(OperationKind::Create), _) => VolumeStatus::Creating,
            (Some(OperationKind::Move), _) => VolumeStatus::Moving,
            (Some(OperationKind::Restore { .. } | OperationKind::UseCopy), _) => {
                VolumeStatus::Restoring
            }
            (None, None)
                if volume.decided.is_none()
                    && volume.copies.values().any(CopyState::is_complete) =>
            {
                VolumeStatus::NotCreated
            }
            (None, None) if decided.is_removed() => VolumeStatus::Removed,
            (None, None) if decided.awaits_restore => VolumeStatus::NotRestored,
            (None, None) => VolumeStatus::NotCreated,
            (None, Some(_)) if is_failing_over(view, volume) => VolumeStatus::FailingOver,
            (None, Some(at)) if is_down(view, at.node) => VolumeStatus::NodeDown,
            (None, Some(at)) if view.members[&at.node].status == Status::Unreachable => {
                VolumeStatus::Unreachable
            }
            (None, Some(at)) if !volume.copies.contains_key(&at) => VolumeStatus::Missing,
            (None, Some(at)) if volume.copies[&at].is_unverified() => VolumeStatus::Unverified,
            (None, Some(_)) if is_suspended(view, volume) => VolumeStatus::Suspended,
            (None, Some(_))
                if volume.replica().is_some_and(|config| config.switchover.is_some()) =>
            {
                VolumeStatus::Moving
            }
            (None, Some(_))
                if volume.replica().is_some_and(|config| config.next_size_bytes.is_some()) =>
            {
                VolumeStatus::Growing
            }
            (None, Some(_)) if decided.is_locked => VolumeStatus::Locked,
            (None, Some(_)) if volume.is_full() => VolumeStatus::Full,
            (None, Some(_))
                if describe_replica(view, volume)
                    .is_some_and(|replica| replica.status != ReplicaStatus::Current) =>
            {
                VolumeStatus::Degraded
            }
            (None, Some(_)) => VolumeStatus::Ready,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            VolumeStatus::Creating => "creating",
            VolumeStatus::Moving => "moving",
            VolumeStatus::Restoring => "restoring",
            VolumeStatus::NotCreated => "not created",
            VolumeStatus::Removed => "removed",
            VolumeStatus::NotRestored => "not restored",
            VolumeStatus::FailingOver => "failing over",
            VolumeStatus::NodeDown => "node down",
            VolumeStatus::Unreachable => "unreachable",
            VolumeStatus::Missing => "missing",
            VolumeStatus::Suspended => "suspended",
            VolumeStatus::Unverified => "unverified",
            VolumeStatus::Growing => "growing",
            VolumeStatus::Locked => "locked",
            VolumeStatus::Full => "full",
            VolumeStatus::Degraded => "degraded",
            VolumeStatus::Ready => "ready",
        }
    }
}

pub fn describe(view: &View, id: &VolumeId) -> api::Volume {
    let removed = VolumeView::default();
    let volume = view.volumes.get(id).unwrap_or(&removed);
    let decided = volume.decided.clone().unwrap_or_default();
    let location = |at| location(view, at);
    let replica = describe_replica(view, volume);
    let (replica_copy, failover) =
        volume.replica().map_or_default(|config| (config.copy, config.switchover));
    let next = decided.operation.as_ref().map(|operation| operation.target);

    let users = volume_users(view, id).map(|(spec_id, spec)| {
        let ready = spec
            .instances
            .iter()
            .filter(|(id, instance)| instance.active && volume.assigned.contains(id));
        VolumeUser {
            spec_id: spec_id.to_string(),
            name: spec.display_name(),
            scale: spec.desired.map_or(0, |desired| desired.scale),
            ready: ready.count() as u32,
            is_spare: is_past_spec(view, *spec_id),
        }
    });

    let (possible_loss, is_unprotected) = possible_loss(view, id).unzip();
    let failover_problem = explain_single_copy(view, id);
    let possible_loss = possible_loss.map(|loss| match &failover_problem {
        Some(reason) => format!("{loss}. {reason}"),
        None => loss,
    });
    api::Volume {
        id: id.to_string(),
        state: VolumeStatus::of(view, volume).name().to_owned(),
        copy: decided.current.map(location),
        size_bytes: decided.size_bytes,
        replica,
        next_copy: next.map(location).or_else(|| {
            let to = failover?.to;
            let epoch =
                replica_copy.filter(|copy| copy.node == to).map(|copy| copy.epoch.to_string());
            let node = to.to_string();
            let host = host_of(view, to);
            Some(VolumeLocation { node, host, epoch: epoch.unwrap_or_default() })
        }),
        is_switching: decided.operation.as_ref().is_some_and(|operation| operation.is_final)
            || failover.is_some_and(|failover| failover.is_final),
        is_locked: decided.is_locked,
        failover_problem,
        lacks_nodes: decided.single_copy == Some(SingleCopy::TooFewNodes),
        recovery: if next.is_none() { find_recovery(view, volume) } else { None },
        failure: decided
            .failure
            .as_ref()
            .map(|failure| failure.describe(id, &|node| host_of(view, node))),
        users: users.collect(),
        other_copies: other_copies(view, volume),
        snapshot_at: remote_snapshot_time(view, id).map(Timestamp),
        possible_loss,
        is_unprotected: is_unprotected == Some(true),
        has_release_snapshots: has_release_snapshots(view, id),
        is_imported: decided.is_imported,
        is_interrupted: decided.initialization == Initialization::Interrupted,
        is_named: view.specs.values().flat_map(|spec| &spec.descriptor).any(|user| {
            user.project.name == id.project && user.named_volumes.contains(&id.name)
                || user.volumes.external.get(&id.name) == Some(id)
        }),
        has_scoped_access: has_scoped_access(view, id),
        shared_with: external_users(view, id, true).into_iter().collect(),
    }
}

/// Returns the complete copies of a volume that are neither in use nor about to be deleted.
fn other_copies(view: &View, volume: &VolumeView) -> Vec<VolumeLocation> {
    let decided = volume.decided.clone().unwrap_or_default();
    let next = decided.operation.as_ref().map(|operation| operation.target);
    let used = [decided.current, next, volume.replica().and_then(|config| config.copy)];

    // While the current copy is lost, obsolete copies are not deleted, because one may be the last.
    let is_lost = decided
        .current
        .is_some_and(|at| is_down(view, at.node) || !volume.copies.contains_key(&at));
    let others = volume.copies.iter().filter(|(at, state)| {
        state.is_complete()
            && !used.contains(&Some(**at))
            && (is_lost || !decided.obsolete.contains(&at.epoch))
    });
    others.map(|(at, _)| location(view, *at)).collect()
}

/// Returns whether a client with a scoped token can, or could, reach a volume's data.
fn has_scoped_access(view: &View, id: &VolumeId) -> bool {
    let has_token = granted_access(view).iter().any(|token| {
        token.role > Role::View
            && token.scopes.iter().any(|scope| covers(scope, id.project.as_str()))
    });
    // A team's services keep running after its token is gone.
    let mut services = view.specs.values().flat_map(|spec| &spec.descriptor);
    has_token || services.any(|user| user.is_scoped && user.project.name == id.project)
}

/// Stream request that transfers a volume's data. The receiving node stores the data as the given
/// volume copy.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReceiveVolume(pub VolumeCopy);

impl StreamRequest for ReceiveVolume {
    const NAME: &'static str = "volume";

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::Move(&self.0)
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        app.runtime.volumes().receive(self.0, Box::new(stream)).await;
        Ok(())
    }
}
