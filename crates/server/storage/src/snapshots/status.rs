//! Snapshot information that any node can provide without opening the restic repository. For each
//! volume, this is the snapshot policy, the [`SnapshotStatus`], and how much data would be lost if
//! the volume's node failed permanently.

use conduct_api::SnapshotReason;
use conduct_base::app::host_of;
use conduct_model::previews::is_preview;
use conduct_model::{
    NodeKey, SnapshotPolicy, SortedSet, SpecId, TimeSpan, Volume, VolumeCopy, VolumeEpoch,
    VolumeId, WallTime,
};
use conduct_node::{InstanceState, Object, SpecView, Status, View, VolumeView};
use serde::{Deserialize, Serialize};

use crate::snapshots::offsite_status::{OffsiteRecord, OffsiteSettings};

/// Replicated summary of a volume's snapshots, stored under `PROJECT/NAME`. The volume's node keeps
/// it up to date.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Epoch of the on-disk volume copy that this snapshot status was reported for.
    pub(crate) copy: VolumeEpoch,
    /// The newest snapshot, which a restore uses by default.
    pub(crate) newest: Option<NewestSnapshot>,
    /// Error message of the last snapshot attempt, if it failed.
    pub failure: Option<String>,
    pub(crate) is_plain_directory: bool,
    pub lacks_restic: bool,
    /// The error that the last verification found in the snapshots on the nodes.
    pub damage: Option<String>,
    /// Epoch at which the volume was created.
    pub(crate) origin: Option<VolumeEpoch>,
}

impl Object for SnapshotStatus {
    const KIND: &'static str = "snapshot-status";
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewestSnapshot {
    pub id: String,
    pub taken_at: WallTime,
    /// Nodes that store the snapshot, or `None` if it is in an external directory or in S3.
    pub nodes: Option<Vec<NodeKey>>,
    /// Epoch of the volume copy that the snapshot was taken from, if known.
    pub copy: Option<VolumeEpoch>,
    /// Whether an instance was ready when the snapshot was taken.
    pub was_in_use: bool,
}

impl NewestSnapshot {
    /// Whether the snapshot can be restored using only the nodes that match `is_available`.
    pub fn survives(&self, is_available: impl FnMut(&NodeKey) -> bool) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.iter().any(is_available))
    }
}

/// Returns the loaded specs that mount a volume.
pub(crate) fn volume_users<'a>(
    view: &'a View,
    volume: &VolumeId,
) -> impl Iterator<Item = (&'a SpecId, &'a SpecView)> {
    view.specs.iter().map(|(id, spec)| (id, &**spec)).filter(|(_, spec)| {
        let in_project =
            spec.descriptor.as_ref().filter(|descriptor| descriptor.project.name == volume.project);
        in_project.is_some_and(|descriptor| {
            descriptor.volumes.local.iter().any(|used| used.name == volume.name)
        })
    })
}

/// Returns a volume's effective snapshot policy and the spec that it comes from. If several specs
/// mount the volume, prefers one that is running or meant to run, then one that declares a policy,
/// then the most recently loaded.
pub fn snapshot_policy<'a>(
    view: &'a View,
    volume: &VolumeId,
) -> Option<(SpecId, &'a SpecView, SnapshotPolicy)> {
    let declared = |spec: &SpecView| spec.descriptor.as_ref()?.snapshots.get(&volume.name).cloned();
    let loaded_at = |spec: &SpecView| spec.loads.iter().map(|(_, at)| *at).max();
    let users = volume_users(view, volume).map(|(id, spec)| (*id, spec, declared(spec)));
    let (id, spec, declared) = users.max_by_key(|(_, spec, declared)| {
        let is_ready =
            spec.instances.values().any(|instance| instance.state == InstanceState::Ready);
        let is_one_off =
            spec.descriptor.as_ref().is_some_and(|descriptor| descriptor.lifecycle.is_one_off);
        (!is_one_off, is_ready || spec.scale() > 0, declared.is_some(), is_ready, loaded_at(spec))
    })?;
    let mut policy = declared.unwrap_or_default();
    if is_preview(volume.project.as_str()) {
        policy.every = None;
    }
    Some((id, spec, policy))
}

/// Returns the local volumes to capture at one instant with `volume`, sorted and including itself:
/// those that its project's services use together with it, directly or transitively. Empty if the
/// volume is not on this node.
pub(super) fn snapshot_group(
    view: &View,
    volume: &VolumeId,
    reason: SnapshotReason,
) -> Vec<VolumeCopy> {
    let inactive = view.inactive_specs();
    let mut group = SortedSet::new();
    let mut pending = vec![volume.clone()];
    while let Some(id) = pending.pop() {
        let current = view.volumes.get(&id).and_then(VolumeView::current);
        if let Some(current) = current.filter(|copy| copy.node == view.node)
            && group.insert(VolumeCopy { volume: id.clone(), epoch: current.epoch })
        {
            let users = volume_users(view, &id).filter(|(spec, _)| !inactive.contains(*spec));
            let services = users
                .flat_map(|(_, user)| &user.descriptor)
                .filter(|user| !user.lifecycle.is_one_off);
            let names = services.flat_map(|user| &user.volumes.local).map(|used| used.name.clone());
            pending.extend(names.map(|name| VolumeId { project: id.project.clone(), name }));
        }
    }

    let own_interval = snapshot_policy(view, volume).and_then(|(.., policy)| policy.every);
    let joins = |other: &VolumeId| {
        let Some((_, spec, policy)) = snapshot_policy(view, other) else { return false };
        let is_healthy = spec.scale() <= spec.completed
            || spec.instances.values().any(|instance| instance.state == InstanceState::Ready);
        match reason {
            _ if other.name.as_str().starts_with(Volume::HOST_PREFIX) => false,
            SnapshotReason::BeforeRemove => false,
            // Too frequent snapshots, or those of a failing service, would evict the useful ones.
            SnapshotReason::Scheduled => {
                is_healthy && policy.every.is_some() && policy.every <= own_interval
            }
            SnapshotReason::Manual
            | SnapshotReason::BeforeRestore
            | SnapshotReason::BeforeRelease => policy.every.is_some() || own_interval.is_none(),
        }
    };
    group.into_iter().filter(|copy| copy.volume == *volume || joins(&copy.volume)).collect()
}

/// Returns whether a release that may migrate data takes a snapshot of the volume by default. The
/// status of an earlier copy counts, so that a release right after a failover gets its snapshot.
pub fn has_release_snapshots(view: &View, volume: &VolumeId) -> bool {
    let status = view.objects.get::<SnapshotStatus>(&volume.to_string());
    status.is_some_and(|status| !status.is_plain_directory && !status.lacks_restic)
        && snapshot_policy(view, volume).is_some_and(|(.., policy)| policy.every.is_some())
}

/// Returns a volume's snapshot interval. Returns `None` if the volume has no snapshot schedule, or
/// if all specs that use it are scaled to zero.
pub fn interval(view: &View, volume: &VolumeId) -> Option<TimeSpan> {
    snapshot_policy(view, volume).filter(|(_, spec, _)| spec.scale() > 0)?.2.every
}

/// Returns a volume's snapshot status. Returns `None` if the status is outdated because the volume
/// has since switched to another on-disk copy.
pub fn current_status(view: &View, volume: &VolumeId) -> Option<SnapshotStatus> {
    let current = view.volumes.get(volume)?.current()?;
    view.objects
        .get::<SnapshotStatus>(&volume.to_string())
        .filter(|status| status.copy == current.epoch)
}

pub fn newest(view: &View, volume: &VolumeId) -> Option<NewestSnapshot> {
    let status = view.objects.get::<SnapshotStatus>(&volume.to_string())?;
    let is_own = origin(view, volume).is_none_or(|own| status.origin == Some(own));
    if is_own { status.newest } else { None }
}

pub(super) fn origin(view: &View, volume: &VolumeId) -> Option<VolumeEpoch> {
    view.volumes.get(volume)?.decided.as_ref()?.origin
}

pub fn is_reachable(view: &View, node: &NodeKey) -> bool {
    let status = view.members.get(node).map(|member| member.status);
    matches!(status, Some(Status::Alive | Status::Restarting))
}

/// Returns the time of the newest snapshot, if it can be restored without the volume's node.
pub(crate) fn remote_snapshot_time(view: &View, volume: &VolumeId) -> Option<WallTime> {
    let home = view.volumes.get(volume)?.current().map(|copy| copy.node);
    let is_available = |node: &NodeKey| Some(*node) != home && is_reachable(view, node);
    newest(view, volume)
        .filter(|snapshot| snapshot.survives(is_available))
        .map(|snapshot| snapshot.taken_at)
        .or_else(|| offsite_snapshot_time(view, volume))
}

/// Returns the time of the newest snapshot in the off-site backup, unless that is damaged.
pub fn offsite_snapshot_time(view: &View, volume: &VolumeId) -> Option<WallTime> {
    let record = OffsiteRecord::get(view, Some(volume));
    if record.damage.is_none() { record.taken_at } else { None }
}

/// Describes how much data would be lost if the volume's node failed permanently. Also returns
/// whether that is more than the snapshot policy allows.
pub(crate) fn possible_loss(view: &View, volume: &VolumeId) -> Option<(String, bool)> {
    let status = current_status(view, volume)?;
    let home = view.volumes.get(volume)?.current()?.node;
    let host = host_of(view, home);
    let has_snapshot = remote_snapshot_time(view, volume).is_some();
    let replica =
        view.volumes[volume].in_sync_replica().filter(|copy| is_reachable(view, &copy.node));
    let nodes = match replica.map(|copy| host_of(view, copy.node)) {
        Some(other) => {
            format!("it survives the loss of any one node; if {host} and {other} are lost")
        }
        None => format!("if {host} is lost"),
    };
    let lost = if has_snapshot { "all writes since its last snapshot" } else { "all its data" };
    let loss = format!("{nodes}, it loses {lost}");

    let is_used = |id: &SpecId| view.specs[id].scale() > 0 || !view.inactive_specs().contains(id);
    let Some((.., policy)) = snapshot_policy(view, volume).filter(|(id, ..)| is_used(id)) else {
        return Some((format!("{loss}. No snapshots are taken while no service uses it"), false));
    };
    let Some(every) = policy.every else {
        return Some((format!("{loss}. Scheduled snapshots are disabled"), false));
    };

    let mut cores = view.members.iter().filter(|(_, member)| member.counts_as_core());
    let is_alone = !cores.any(|(node, member)| *node != home && member.status != Status::Left);
    let problem = match status.failure {
        _ if status.lacks_restic => {
            format!("No snapshots are taken until restic is installed on {host}")
        }
        Some(reason) => format!("Its last snapshot failed: {reason}"),
        None if is_alone && OffsiteSettings::enabled(view).is_none() => {
            "No other node stores its snapshots: add a node, or use conduct backup enable".into()
        }
        None => {
            let first = if has_snapshot { "" } else { ", and all data until its first snapshot" };
            let text = format!("{nodes}, it loses up to {} of writes", format_interval(every));
            let pause = if status.is_plain_directory {
                ". It is a plain directory, so snapshots pause its services"
            } else {
                ""
            };
            return Some((text + first + pause, false));
        }
    };
    Some((format!("{loss}. {problem}"), true))
}

fn format_interval(span: TimeSpan) -> String {
    const HOUR_MILLIS: u64 = 3_600_000;
    match span.as_millis() {
        millis if millis.is_multiple_of(HOUR_MILLIS) => format!("{} h", millis / HOUR_MILLIS),
        _ => span.to_string(),
    }
}

/// Appends recovery advice to the message `problem` if it reports that one of the spec's volumes is
/// unavailable.
pub fn with_advice(view: &View, spec: &SpecView, problem: String) -> String {
    let descriptor = spec.descriptor.iter();
    let used = descriptor.flat_map(|descriptor| {
        descriptor.volumes.local.iter().map(|used| (&descriptor.project, &used.name))
    });
    let mut used =
        used.map(|(project, name)| VolumeId { project: project.name.clone(), name: name.clone() });
    let named = used.find(|volume| problem.starts_with(&format!("the volume {volume} is ")));
    match named.and_then(|volume| advice(view, &volume, &spec.display_name())) {
        Some(advice) => format!("{problem}. {advice}"),
        None => problem,
    }
}

fn advice(view: &View, id: &VolumeId, service: &str) -> Option<String> {
    let volume = view.volumes.get(id)?;
    let current = volume.decided.as_ref().filter(|record| record.operation.is_none())?.current?;
    let is_node_up = is_reachable(view, &current.node);
    if is_node_up && volume.copies.contains_key(&current) {
        return None;
    }

    // A restore would discard writes that the replica has.
    if let Some(replica) =
        volume.in_sync_replica().filter(|copy| view.members.contains_key(&copy.node))
    {
        if !is_reachable(view, &replica.node) {
            let host = host_of(view, replica.node);
            return Some(format!("Start that node and {host}, which has a current replica"));
        } else if volume.copies.get(&replica).is_some_and(|state| !state.has_disk_fault()) {
            return None;
        }
    }

    let restore = format!("conduct volume restore {id}");
    let mut others = volume.copies.iter();
    let other = others.find(|(at, state)| state.is_complete() && is_reachable(view, &at.node));
    let has_snapshot = newest(view, id)
        .is_some_and(|snapshot| snapshot.survives(|node| is_reachable(view, node)))
        || offsite_snapshot_time(view, id).is_some();
    let remedy = match other {
        _ if has_snapshot => format!("restore its latest snapshot: {restore}"),
        Some((at, _)) => format!("use an earlier copy: {restore} --copy {}", at.epoch),
        None => format!(
            "no reachable node has a snapshot. To start without data: conduct stop {service}, \
             conduct volume remove {id}, conduct start {service}"
        ),
    };

    Some(if is_node_up {
        format!("If its directory is lost, {remedy}")
    } else {
        format!("Start that node. If it is lost, {remedy}")
    })
}
