//! What all nodes know about the snapshots of a volume without reading a repository: its policy, its
//! [`SnapshotStatus`], and how much the loss of its node would cost.

use conduct_base::app::{host_of, name_of};
use conduct_model::{BundleId, NodeKey, SnapshotPolicy, Span, VolumeEpoch, VolumeId, Wall};
use conduct_node::{BundleView, InstanceState, Object, Status, View};
use serde::{Deserialize, Serialize};

/// The node of a volume keeps this current. Its name is `SYSTEM/NAME`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// The copy whose node has written this.
    pub(crate) copy: VolumeEpoch,
    /// The one that a restore takes by default.
    pub(crate) newest: Option<NewestSnapshot>,
    /// Why the last snapshot has failed.
    pub(crate) failure: Option<String>,
    pub lacks_restic: bool,
    /// New snapshots go to a folder or to S3.
    pub(crate) has_destination: bool,
}

impl Object for SnapshotStatus {
    const KIND: &'static str = "snapshot-status";
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewestSnapshot {
    pub id: String,
    pub taken_at: Wall,
    /// The nodes that keep it. `None` if it is in a folder or in S3.
    pub nodes: Option<Vec<NodeKey>>,
    /// The copy that it was taken from, if that is known.
    pub copy: Option<VolumeEpoch>,
    /// An instance was ready when it was taken.
    pub was_in_use: bool,
}

impl NewestSnapshot {
    /// Whether it can be restored if only these nodes are left.
    pub fn survives(&self, is_left: impl FnMut(&NodeKey) -> bool) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.iter().any(is_left))
    }
}

/// The loaded bundles that mount a volume.
pub(crate) fn volume_users<'a>(
    view: &'a View,
    volume: &VolumeId,
) -> impl Iterator<Item = (&'a BundleId, &'a BundleView)> {
    view.bundles.iter().map(|(id, it)| (id, &**it)).filter(|(_, bundle)| {
        let of_system = bundle.descriptor.as_ref().filter(|it| it.system.name == volume.system);
        of_system.is_some_and(|it| it.volumes.iter().any(|used| used.name == volume.name))
    })
}

/// Of the bundles that use the volume, one that runs or should run decides, or else the one loaded last.
/// Among equals, one with a policy goes first.
pub(crate) fn snapshot_policy<'a>(
    view: &'a View,
    volume: &VolumeId,
) -> Option<(BundleId, &'a BundleView, SnapshotPolicy)> {
    let declared =
        |bundle: &BundleView| bundle.descriptor.as_ref()?.snapshots.get(&volume.name).cloned();
    let loaded_at = |bundle: &BundleView| bundle.loads.iter().map(|(_, at)| *at).max();
    let users = volume_users(view, volume).map(|(id, bundle)| (*id, bundle, declared(bundle)));
    let (id, bundle, declared) = users.max_by_key(|(_, bundle, declared)| {
        let is_ready = bundle.instances.values().any(|it| it.state == InstanceState::Ready);
        (is_ready || bundle.scale() > 0, declared.is_some(), is_ready, loaded_at(bundle))
    })?;
    Some((id, bundle, declared.unwrap_or_default()))
}

/// The time between two snapshots, while a bundle should run with the volume.
pub fn interval(view: &View, volume: &VolumeId) -> Option<Span> {
    snapshot_policy(view, volume).filter(|(_, bundle, _)| bundle.scale() > 0)?.2.every
}

/// What the node of the present copy has reported.
pub fn present_status(view: &View, volume: &VolumeId) -> Option<SnapshotStatus> {
    let present = view.volumes.get(volume)?.present()?;
    view.objects.get::<SnapshotStatus>(&volume.to_string()).filter(|it| it.copy == present.epoch)
}

pub fn newest(view: &View, volume: &VolumeId) -> Option<NewestSnapshot> {
    view.objects.get::<SnapshotStatus>(&volume.to_string())?.newest
}

pub fn answers(view: &View, node: &NodeKey) -> bool {
    let status = view.members.get(node).map(|it| it.status);
    matches!(status, Some(Status::Alive | Status::Restarting))
}

/// The time of the newest snapshot, if it can be restored without the node of the volume.
pub(crate) fn snapshot_elsewhere(view: &View, volume: &VolumeId) -> Option<Wall> {
    let home = view.volumes.get(volume)?.present().map(|it| it.node);
    let is_left = |node: &NodeKey| Some(*node) != home && answers(view, node);
    newest(view, volume).filter(|it| it.survives(is_left)).map(|it| it.taken_at)
}

/// How much the loss of the volume's node would cost, and whether that is more than its policy says.
pub(crate) fn possible_loss(view: &View, volume: &VolumeId) -> Option<(String, bool)> {
    let (status, home) = (present_status(view, volume)?, view.volumes.get(volume)?.present()?.node);
    let (host, has_snapshot) = (host_of(view, home), snapshot_elsewhere(view, volume).is_some());
    let mirror = view.volumes[volume].current_mirror().filter(|it| answers(view, &it.node));
    let nodes = match mirror.map(|it| host_of(view, it.node)) {
        Some(other) => {
            format!("it survives the loss of any one node; if {host} and {other} are lost")
        }
        None => format!("if {host} is lost"),
    };
    let lost = if has_snapshot { "all writes since its last snapshot" } else { "all its data" };
    let loss = format!("{nodes}, it loses {lost}");
    let Some((.., policy)) = snapshot_policy(view, volume) else {
        return Some((format!("{loss}. It gets no snapshots while no service uses it"), false));
    };
    let Some(every) = policy.every else {
        return Some((format!("{loss}. Its scheduled snapshots are off"), false));
    };
    let mut cores = view.members.iter().filter(|(_, it)| it.counts_as_core());
    let is_alone = !cores.any(|(node, it)| *node != home && it.status != Status::Left);
    let problem = match status.failure {
        _ if status.lacks_restic => {
            format!("It gets no snapshots until restic is installed on {host}")
        }
        Some(why) => format!("Its last snapshot has failed: {why}"),
        None if is_alone && !status.has_destination => {
            "No other node keeps its snapshots: add a node, or use conduct volume destination"
                .into()
        }
        None => {
            let first = if has_snapshot { "" } else { ", and all data until its first snapshot" };
            let text = format!("{nodes}, it loses up to {} of writes", in_hours(every));
            return Some((text + first, false));
        }
    };
    Some((format!("{loss}. {problem}"), true))
}

fn in_hours(span: Span) -> String {
    const HOUR_MILLIS: u64 = 3_600_000;
    match span.as_millis() {
        millis if millis.is_multiple_of(HOUR_MILLIS) => format!("{} h", millis / HOUR_MILLIS),
        _ => span.to_string(),
    }
}

/// Adds what a person can do now, if `problem` is about a volume of the bundle whose copy is out of reach.
pub fn with_advice(view: &View, bundle: &BundleView, problem: String) -> String {
    let descriptor = bundle.descriptor.iter();
    let used = descriptor.flat_map(|it| it.volumes.iter().map(|used| (&it.system, &used.name)));
    let mut used =
        used.map(|(system, name)| VolumeId { system: system.name.clone(), name: name.clone() });
    let named = used.find(|it| problem.starts_with(&format!("the volume {it} is ")));
    match named.and_then(|it| advice(view, &it, name_of(bundle))) {
        Some(advice) => format!("{problem}. {advice}"),
        None => problem,
    }
}

fn advice(view: &View, id: &VolumeId, service: &str) -> Option<String> {
    let volume = view.volumes.get(id)?;
    let present = volume.decided.as_ref().filter(|it| it.operation.is_none())?.present?;
    let is_there = answers(view, &present.node);
    if is_there && volume.copies.contains_key(&present) {
        return None;
    }
    // A restore would discard writes that the replica has.
    if let Some(replica) =
        volume.current_mirror().filter(|copy| view.members.contains_key(&copy.node))
    {
        if !answers(view, &replica.node) {
            let host = host_of(view, replica.node);
            return Some(format!("Start that node and {host}, which has a current replica"));
        } else if volume.copies.get(&replica).is_some_and(|state| !state.has_disk_fault()) {
            return None;
        }
    }
    let restore = format!("conduct volume restore {id}");
    let mut others = volume.copies.iter();
    let other = others.find(|(at, state)| state.is_complete() && answers(view, &at.node));
    let has_snapshot = newest(view, id).is_some_and(|it| it.survives(|node| answers(view, node)));
    let way = match other {
        _ if has_snapshot => format!("restore its latest snapshot: {restore}"),
        Some((at, _)) => format!("use an earlier copy: {restore} --copy {}", at.epoch),
        None => format!(
            "no node that answers has a snapshot. To begin without data: conduct stop {service}, \
             conduct volume remove {id}, conduct run {service}"
        ),
    };
    Some(match is_there {
        true => format!("If its folder is lost, {way}"),
        false => format!("Start that node. If it is lost, {way}"),
    })
}
