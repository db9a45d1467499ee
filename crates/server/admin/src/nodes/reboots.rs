//! Routes that reboot one node at a time.
//!
//! A client prepares a reboot, which drains the node, and then repeatedly asks to advance it. No
//! machine therefore reboots after its client has given up. Requests name the boot ID, so a retry
//! never reboots twice. The first voter undrains the node afterward, because the client may have
//! run on that machine.
//!
//! A machine reboots only if a quorum read shows that its [`Reboot`] record is the only one. Quorums
//! overlap, so at least one of two concurrent reboots sees the other.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_api::{Done, RebootPhase, RebootPlan, RebootProgress, RebootRequest, paths};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::clock;
use conduct_base::error::{ApiError, SourceError};
use conduct_base::members::{find, status_name};
use conduct_base::route::Route;
use conduct_model::errors::with_causes;
use conduct_model::runtime::Peer;
use conduct_model::{NodeKey, SortedSet, SpecId, TimeSpan, VolumeId, WallTime};
use conduct_node::{Command, Object, SpecView, Status, View, VolumeView};
use conduct_storage::volumes::replicas::describe_replica;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::nodes::losses::loss_of;
use crate::nodes::machine::{Boot, ReadBoot, RebootMachine};

/// Minimum duration of the drain, in which load balancers notice it and requests finish.
const DRAIN_TIME_MIN: TimeSpan = TimeSpan::secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A reboot in progress, keyed by its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reboot {
    node: NodeKey,
    /// The boot ID before the reboot.
    boot_id: String,
    started_at: WallTime,
    /// Whether the node was drained for this reboot, and must be undrained afterward.
    owns_drain: bool,
}

impl Object for Reboot {
    const KIND: &'static str = "reboot";
}

pub fn routes() -> Vec<Route> {
    let prepare_purpose = "Drains a node for a reboot, and blocks the reboot of other nodes.";
    let advance_purpose = "Reboots a prepared node if that is safe now, and reports the progress. \
        Repeat the request until the phase is `done`. The node is undrained automatically.";
    let routes = [
        Route::get(Role::Admin, paths::REBOOT, plan, "Predicts the impact of rebooting a node.")
            .error(409, "The node cannot be rebooted"),
        Route::put(Role::Admin, paths::REBOOT, prepare, prepare_purpose)
            .error(409, "The cluster is not healthy, or another node is being rebooted"),
        Route::post(Role::Admin, paths::REBOOT, advance, advance_purpose)
            .error(409, "The reboot was canceled or has failed"),
        Route::delete(Role::Admin, paths::REBOOT, cancel, "Cancels a reboot and undoes its drain.")
            .error(409, "No reboot is in progress, or the machine is already shutting down"),
    ];
    routes.into_iter().map(|route| route.error(404, "No such member")).collect()
}

async fn plan(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<RebootPlan>, ApiError> {
    client.check_unscoped()?;
    let view = current_view(&app).await?;
    let node = find(&view, &name)?;
    let host = host_of(&view, node);
    let Some(Boot::Running(boot_id)) = read_boot(&app, &view, node).await? else {
        return Err(unhealthy(&[format!("{host} is not responding or is shutting down")]));
    };

    // Otherwise a brief resync would make the user confirm downtime that is not needed.
    let problems = replication_problems(&view);
    if !problems.is_empty() {
        return Err(unhealthy(&problems));
    }

    let Impact { keeps_quorum, downtime, .. } = assess(&app, &view, node).await?;
    let downtime = downtime.into_iter().collect();
    Ok(Json(RebootPlan { id: node.to_string(), host, boot_id, keeps_quorum, downtime }))
}

async fn prepare(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<RebootRequest>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let done = Json(Done { request_id: client.request.to_string() });
    let view = current_view(&app).await?;
    let node = find(&view, &name)?;
    let host = host_of(&view, node);
    match read_boot(&app, &view, node).await? {
        Some(Boot::Running(boot_id)) if boot_id == request.boot_id => {}
        // Another client has rebooted the node.
        Some(_) => return Ok(done),
        None => return Err(unhealthy(&[format!("{host} is not responding")])),
    }
    check_no_other_reboot(&view, node)?;

    let key = node.to_string();
    let mut problems = reboot_blockers(&view, node);
    let owns_drain = match view.objects.get::<Reboot>(&key) {
        Some(earlier) if earlier.boot_id == request.boot_id => earlier.owns_drain,
        Some(_) => {
            problems.push(format!("{host} is recovering from its last reboot"));
            false
        }
        None => false,
    };
    if !problems.is_empty() {
        return Err(unhealthy(&problems));
    }

    let needs_drain = !view.members[&node].draining && has_peers(&view, node);
    let reboot = Reboot {
        node,
        boot_id: request.boot_id,
        started_at: clock::wall(),
        owns_drain: owns_drain || needs_drain,
    };
    app.change(client, "prepare reboot of", &key, Command::set(&key, &reboot)).await?;

    let view = current_view(&app).await?;
    if let Err(error) = check_no_other_reboot(&view, node) {
        release(&app, &reboot).await?;
        return Err(error);
    }
    if needs_drain {
        app.send(Command::Drain { node, is_forced: false }).await?;
    }
    Ok(done)
}

async fn advance(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(request): Json<RebootRequest>,
) -> Result<Json<RebootProgress>, ApiError> {
    let progress = |phase, pending| Json(RebootProgress { phase, pending });
    client.check_unscoped()?;
    let view = app.view().await?;
    let node = find(&view, &name)?;
    let host = host_of(&view, node);
    let shutting_down = progress(RebootPhase::Rebooting, vec![format!("{host} is shutting down")]);
    let boot_id = match read_boot(&app, &view, node).await? {
        Some(Boot::Running(boot_id)) => boot_id,
        Some(Boot::ShuttingDown) => return Ok(shutting_down),
        None => {
            return Ok(progress(RebootPhase::Rebooting, vec![format!("{host} is not responding")]));
        }
    };

    let view = current_view(&app).await?;
    let reboot = view.objects.get::<Reboot>(&node.to_string());
    let reboot = reboot.filter(|reboot| reboot.boot_id == request.boot_id);
    let mut pending = reboot_blockers(&view, node);
    if boot_id != request.boot_id {
        pending.extend(reboot.map(|_| format!("{host} is not back in service yet")));
        let phase = if pending.is_empty() { RebootPhase::Done } else { RebootPhase::Recovering };
        return Ok(progress(phase, pending));
    }

    let Some(reboot) = reboot else {
        let text = format!("the reboot of {host} was canceled or never prepared");
        return Err(ApiError::conflict(text));
    };
    if has_peers(&view, node) && !is_draining(&view, node) {
        return Err(ApiError::conflict(format!("{host} is no longer drained")));
    }
    // A concurrent attempt withdraws its record, so this is no reason to fail.
    pending.extend(other_reboot(&view, node).map(|other| format!("{other} is being rebooted")));

    let impact = assess(&app, &view, node).await?;
    pending.extend(impact.obstacles(&request));
    let drained_millis = clock::wall().as_millis().saturating_sub(reboot.started_at.as_millis());
    if has_peers(&view, node) && drained_millis < DRAIN_TIME_MIN.as_millis() {
        pending.push(format!("traffic is moving away from {host}"));
    }
    if !pending.is_empty() {
        return Ok(progress(RebootPhase::Draining, pending));
    }

    app.audit().record(client.author, format!("reboot {host} {}", node.short())).await?;
    // If the response is lost, the next request finds out whether the reboot has started.
    if_responding(&host, app.call(node, RebootMachine { boot_id }).await)?;
    Ok(shutting_down)
}

async fn cancel(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    client.check_unscoped()?;
    let view = current_view(&app).await?;
    let node = find(&view, &name)?;
    let host = host_of(&view, node);
    let Some(reboot) = view.objects.get::<Reboot>(&node.to_string()) else {
        return Err(ApiError::conflict(format!("{host} is not being rebooted")));
    };
    if matches!(read_boot(&app, &view, node).await, Ok(Some(Boot::ShuttingDown))) {
        return Err(ApiError::conflict(format!("{host} is already shutting down")));
    }

    let request_id = client.request.to_string();
    app.audit().record(client.author, format!("cancel reboot of {host} {}", node.short())).await?;
    release(&app, &reboot).await?;
    Ok(Json(Done { request_id }))
}

/// Returns rebooted nodes to service, and forgets the reboots of nodes that have left the cluster.
pub(super) async fn finish_reboots(app: App) {
    let mut views = app.node.views();
    let has_work =
        |view: &View| view.objects.iter::<Reboot>().next().is_some() && view.is_first_voter();
    while views.wait_for(|view| has_work(view)).await.is_ok() {
        if let Err(error) = release_finished(&app).await {
            tracing::debug!(error = error.text, "could not finish a reboot, retrying");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn release_finished(app: &App) -> Result<(), ApiError> {
    let view = current_view(app).await?;
    let reboots: Vec<Reboot> = view.objects.iter::<Reboot>().map(|(_, reboot)| reboot).collect();
    for reboot in reboots {
        let node = reboot.node;
        let has_left = view.members.get(&node).is_some_and(|member| member.status == Status::Left);
        if has_left || view.objects.revoked_nodes().contains(&node) {
            app.send(Command::delete::<Reboot>(&node.to_string())).await?;
        } else if let Some(Boot::Running(boot_id)) = read_boot(app, &view, node).await?
            && boot_id != reboot.boot_id
            && !is_reconnecting(&view, node)
        {
            release(app, &reboot).await?;
        }
    }
    Ok(())
}

async fn release(app: &App, reboot: &Reboot) -> Result<(), ApiError> {
    if reboot.owns_drain {
        app.send(Command::Undrain { node: reboot.node }).await?;
    }
    app.send(Command::delete::<Reboot>(&reboot.node.to_string())).await.map(drop)
}

/// Returns a node's current boot, or `None` if the node does not respond.
async fn read_boot(app: &App, view: &View, node: NodeKey) -> Result<Option<Boot>, ApiError> {
    if view.members.get(&node).is_none_or(|member| member.status != Status::Alive) {
        return Ok(None);
    }
    let response = app.call(node, ReadBoot).await;
    if_responding(&host_of(view, node), response)
}

fn if_responding<T>(host: &str, response: Result<T, SourceError>) -> Result<Option<T>, ApiError> {
    match response {
        Ok(value) => Ok(Some(value)),
        Err(SourceError::Failed(error)) => Err(ApiError::conflict(format!(
            "{host} cannot be rebooted: {}\nto reboot it manually, first run: conductd drain --stop",
            with_causes(&*error)
        ))),
        Err(_) => Ok(None),
    }
}

fn unhealthy(problems: &[String]) -> ApiError {
    let text = format!(
        "the cluster is not healthy\n{}\nfor details, run: conduct status",
        problems.join("\n")
    );
    ApiError::new(StatusCode::CONFLICT, "unhealthy", text)
}

/// Returns the address of another node that is being rebooted.
fn other_reboot(view: &View, node: NodeKey) -> Option<String> {
    let (_, other) = view.objects.iter::<Reboot>().find(|(_, reboot)| reboot.node != node)?;
    Some(host_of(view, other.node))
}

fn check_no_other_reboot(view: &View, node: NodeKey) -> Result<(), ApiError> {
    let Some(other) = other_reboot(view, node) else { return Ok(()) };
    Err(ApiError::conflict(format!(
        "{other} is being rebooted, and only one node reboots at a time\n\
         if that reboot was abandoned, run: conduct node reboot {other} --cancel"
    )))
}

fn has_peers(view: &View, node: NodeKey) -> bool {
    view.members.iter().any(|(key, member)| *key != node && member.status != Status::Left)
}

fn is_draining(view: &View, node: NodeKey) -> bool {
    view.members.get(&node).is_some_and(|member| member.draining)
}

fn is_job(spec: &SpecView) -> bool {
    spec.descriptor.as_ref().is_some_and(|descriptor| descriptor.lifecycle.runs_once())
}

fn runs_on(spec: &SpecView, node: NodeKey) -> bool {
    spec.instances.values().any(|instance| instance.node == node)
}

fn replica_node(volume: &VolumeView) -> Option<NodeKey> {
    Some(volume.replica()?.copy?.node)
}

fn own_volumes(spec: &SpecView) -> Vec<VolumeId> {
    let Some(descriptor) = &spec.descriptor else { return Vec::new() };
    let project = &descriptor.project.name;
    let names = descriptor.volumes.local.iter().map(|used| used.name.clone());
    names.map(|name| VolumeId { project: project.clone(), name }).collect()
}

/// Lists what is wrong with the cluster, nodes first. A disk fault on `rebooted` does not count,
/// because a reboot may be the remedy.
pub(super) fn reboot_blockers(view: &View, rebooted: NodeKey) -> Vec<String> {
    let mut problems = Vec::new();
    for (key, member) in &view.members {
        let state = match member.status {
            Status::Alive if !member.ready || member.adopting => "starting",
            Status::Alive if member.has_disk_fault && *key != rebooted => "reporting a disk fault",
            Status::Alive | Status::Left => continue,
            status => status_name(status),
        };
        problems.push(format!("{} is {state}", host_of(view, *key)));
    }

    problems.extend(replication_problems(view));

    for (id, spec) in view.specs.iter().filter(|(_, spec)| !is_job(spec)) {
        let name = spec.display_name();
        let ready = spec.instances.values().filter(|instance| instance.active).count();
        let desired = spec.remaining_scale() as usize;
        if view.rollout_of(*id).is_some_and(|rollout| rollout.new == *id) {
            problems.push(format!("{name} is being deployed"));
        } else if ready < desired {
            problems.push(format!("{name} has {ready} of {desired} instances ready"));
        }
    }
    problems
}

fn replication_problems(view: &View) -> Vec<String> {
    let problems = view.volumes.iter().filter_map(|(id, volume)| {
        let problem = replication_problem(volume)?;
        let cause = describe_replica(view, volume)?.problem.map(|cause| format!(" ({cause})"));
        Some(format!("the volume {id} {problem}{}", cause.unwrap_or_default()))
    });
    problems.collect()
}

fn replication_problem(volume: &VolumeView) -> Option<&'static str> {
    let replica = volume.replica()?;
    if replica.copy.is_none() {
        return volume.decided.as_ref()?.has_had_replica.then_some("has lost its replica");
    }

    let primary = volume.primary().filter(|state| state.device.peer == Peer::InSync);
    let (Some(primary), Some(_)) = (primary, volume.in_sync_replica()) else {
        return Some("has a replica that is not in sync");
    };
    // The roles swap before the new primary is promoted and mounted.
    (replica.switchover.is_some() || !primary.is_serving()).then_some("is failing over")
}

/// Returns whether a replica on `node` has yet to connect to a primary that is up. It connects through
/// the router, so until then the node may be unable to reach instances too.
fn is_reconnecting(view: &View, node: NodeKey) -> bool {
    view.volumes.values().filter(|volume| replica_node(volume) == Some(node)).any(|volume| {
        let host = volume.current().and_then(|copy| view.members.get(&copy.node));
        host.is_some_and(|member| member.status == Status::Alive)
            && volume.primary().is_some_and(|state| state.device.peer == Peer::Disconnected)
    })
}

async fn assess(app: &App, view: &View, node: NodeKey) -> Result<Impact, ApiError> {
    let mut blocked = SortedSet::new();
    let specs = view.specs.iter().filter(|(_, spec)| runs_on(spec, node));
    let ids: Vec<SpecId> = specs.map(|(id, _)| *id).collect();
    for id in ids {
        let diagnosis = app.node.why(id).await?;
        if !has_peers(view, node)
            || diagnosis.is_some_and(|diagnosis| diagnosis.blocked_drains.contains_key(&node))
        {
            blocked.insert(id);
        }
    }
    Ok(Impact::of(view, node, &blocked))
}

/// What rebooting a node would do now.
struct Impact {
    keeps_quorum: bool,
    /// Services that would be down until the node is back.
    downtime: SortedSet<String>,
    /// Descriptions of the instances, jobs and primaries that have yet to leave the node.
    remaining: Vec<String>,
}

impl Impact {
    /// Computes the impact, given the specs whose instances the scheduler cannot move.
    fn of(view: &View, node: NodeKey, blocked: &SortedSet<SpecId>) -> Impact {
        let loss = loss_of(view, node);
        let mut downtime: SortedSet<String> = loss.stopped.into_iter().collect();
        let mut remaining = Vec::new();

        let can_fail_over = |id: &VolumeId| {
            view.volumes.get(id).and_then(replica_node).is_some_and(|to| !is_draining(view, to))
        };
        let created = view.volumes.iter().filter(|(_, volume)| volume.current().is_some());
        let immovable = created.map(|(id, _)| id.clone()).filter(|id| !can_fail_over(id));
        let users = view.specs.iter().map(|(id, spec)| VolumeUser {
            volumes: own_volumes(spec),
            is_stopped: spec.scale() == 0,
            is_blocked: blocked.contains(id) && !is_job(spec),
        });
        let pinned = pinned_volumes(immovable.collect(), &Vec::from_iter(users));

        for (id, spec) in view.specs.iter().filter(|(_, spec)| runs_on(spec, node)) {
            let name = spec.display_name();
            let mut external =
                spec.descriptor.iter().flat_map(|descriptor| descriptor.volumes.external.values());
            let is_pinned = own_volumes(spec).iter().any(|volume| pinned.contains(volume))
                || external.any(|volume| pinned.contains(volume));
            let runs_elsewhere =
                spec.instances.values().any(|instance| instance.active && instance.node != node);
            if is_job(spec) {
                downtime.remove(&name);
                remaining.push(format!("the job {name} has not finished"));
            } else if !blocked.contains(id) && !is_pinned {
                remaining.push(format!("{name} is moving to another node"));
            } else if !runs_elsewhere {
                downtime.insert(name);
            }
        }

        for (id, volume) in &view.volumes {
            let is_local = volume.current().is_some_and(|copy| copy.node == node);
            if volume.decided.as_ref().is_some_and(|decided| decided.operation.is_some()) {
                remaining.push(format!("an operation on the volume {id} has not finished"));
            } else if is_local && can_fail_over(id) && !pinned.contains(id) {
                remaining.push(format!("the volume {id} has not failed over yet"));
            }
        }
        Impact { keeps_quorum: loss.keeps_quorum, downtime, remaining }
    }

    /// Lists why the node must not reboot yet, given what the client has accepted.
    fn obstacles(self, request: &RebootRequest) -> Vec<String> {
        let mut obstacles = self.remaining;
        if !self.keeps_quorum && !request.allow_quorum_loss {
            obstacles.push("the cluster would lose quorum, which was not confirmed".to_owned());
        }
        for name in self.downtime.iter().filter(|name| !request.allow_downtime.contains(name)) {
            obstacles.push(format!("{name} would go down, which was not confirmed"));
        }
        obstacles
    }
}

/// A spec and the volumes of its own project that it mounts.
struct VolumeUser {
    volumes: Vec<VolumeId>,
    is_stopped: bool,
    /// Whether the scheduler cannot move its instances.
    is_blocked: bool,
}

/// Extends `pinned`, the volumes without a usable replica, to all volumes that a drain leaves in
/// place. As in the scheduler, the volumes of a spec fail over together or not at all, and a
/// stopped spec counts only for volumes that no running spec uses.
fn pinned_volumes(mut pinned: SortedSet<VolumeId>, users: &[VolumeUser]) -> SortedSet<VolumeId> {
    let running = users.iter().filter(|user| !user.is_stopped);
    let in_use: SortedSet<&VolumeId> = running.flat_map(|user| &user.volumes).collect();
    loop {
        let known = pinned.len();
        for user in users {
            if user.is_blocked || user.volumes.iter().any(|id| pinned.contains(id)) {
                let held =
                    user.volumes.iter().filter(|id| !user.is_stopped || !in_use.contains(id));
                pinned.extend(held.cloned());
            }
        }
        if pinned.len() == known {
            return pinned;
        }
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::runtime::{Device, ReplicationOrder, ReplicationState, SyncState};
    use conduct_model::{Digest, VolumeEpoch};
    use conduct_node::{CopyState, Location, Volume, VolumeReplica};

    use super::*;

    fn replicated(sync_state: SyncState, peer: Peer, is_mounted: bool) -> VolumeView {
        let location = |number: u8| Location {
            node: NodeKey::from_digest(Digest::from_bytes([number; 32])),
            epoch: VolumeEpoch { number: number.into(), nonce: 0 },
        };
        let state = ReplicationState {
            order: Some(ReplicationOrder {
                is_primary: true,
                sync_state,
                ..ReplicationOrder::RELEASE
            }),
            device: Device { is_primary: true, is_mounted, peer, ..Device::default() },
            ..ReplicationState::default()
        };
        let replica =
            VolumeReplica { copy: Some(location(2)), sync_state, ..VolumeReplica::default() };
        VolumeView {
            decided: Some(Volume {
                current: Some(location(1)),
                replica: Some(replica),
                has_had_replica: true,
                ..Volume::default()
            }),
            copies: [(location(1), CopyState::Replicated(state))].into(),
            assigned: Vec::new(),
        }
    }

    #[test]
    fn a_replicated_volume_blocks_reboots_until_it_is_mounted_and_in_sync() {
        let behind = Some("has a replica that is not in sync");
        for (sync_state, peer, is_mounted, problem) in [
            (SyncState::Current, Peer::InSync, true, None),
            (SyncState::Current, Peer::InSync, false, Some("is failing over")),
            (SyncState::Current, Peer::Disconnected, true, behind),
            (SyncState::Joining, Peer::InSync, true, behind),
        ] {
            assert_eq!(replication_problem(&replicated(sync_state, peer, is_mounted)), problem);
        }
    }

    #[test]
    fn a_missing_replica_blocks_reboots_only_if_the_volume_had_one() {
        let mut volume = replicated(SyncState::Blank, Peer::Disconnected, true);
        volume.decided.as_mut().unwrap().replica = Some(VolumeReplica::default());
        assert_eq!(replication_problem(&volume), Some("has lost its replica"));
        volume.decided.as_mut().unwrap().has_had_replica = false;
        assert_eq!(replication_problem(&volume), None);
    }

    fn ids(names: &str) -> Vec<VolumeId> {
        names.split_whitespace().map(|name| format!("shop/{name}").parse().unwrap()).collect()
    }

    fn user(volumes: &str) -> VolumeUser {
        VolumeUser { volumes: ids(volumes), is_stopped: false, is_blocked: false }
    }

    fn pinned(single_copies: &str, users: &[VolumeUser]) -> Vec<VolumeId> {
        pinned_volumes(ids(single_copies).into_iter().collect(), users).into_iter().collect()
    }

    #[test]
    fn a_pinned_volume_pins_all_volumes_that_services_connect_to_it() {
        let mut users = [user("c d"), user("b c"), user("a b"), user("e")];
        assert_eq!(pinned("", &users), ids(""));
        assert_eq!(pinned("a", &users), ids("a b c d"));
        users[2].is_blocked = true;
        assert_eq!(pinned("", &users), ids("a b c d"));
    }

    #[test]
    fn a_stopped_spec_pins_only_unused_volumes() {
        let users = [VolumeUser { is_stopped: true, ..user("a b c") }, user("b")];
        assert_eq!(pinned("a", &users), ids("a c"));
    }
}
