//! What people are told of the second copy of a volume.

use conduct_api::{MirrorStatus, VolumeLocation, VolumeMirror};
use conduct_base::app::host_of;
use conduct_base::members::is_gone;
use conduct_model::runtime::{Peer, Standing};
use conduct_node::{CopyState, Location, View, VolumeView};

pub(crate) fn location(view: &View, at: Location) -> VolumeLocation {
    VolumeLocation {
        node: at.node.to_string(),
        host: host_of(view, at.node),
        epoch: at.epoch.to_string(),
    }
}

/// Whether the replica is about to become the primary, or is being promoted.
pub(crate) fn is_failing_over(view: &View, volume: &VolumeView) -> bool {
    let is_healthy = |copy: Location| {
        view.members.get(&copy.node).is_some_and(|member| !is_gone(member))
            && volume
                .copies
                .get(&copy)
                .is_some_and(|state| state.is_whole() && !state.has_disk_fault())
    };
    let (Some(primary), Some(replica)) = (volume.present(), volume.current_mirror()) else {
        return false;
    };
    if is_healthy(primary) {
        !is_healthy(replica) && volume.primary().is_some_and(|state| !state.device.is_primary)
    } else {
        is_healthy(replica)
    }
}

/// `None` if the volume has one copy by its settings.
pub fn describe_mirror(view: &View, volume: &VolumeView) -> Option<VolumeMirror> {
    let mirror = volume.mirror()?;
    let is_up = |at: &Location| view.members.get(&at.node).is_some_and(|it| !is_gone(it));
    let primary = volume.primary().filter(|_| volume.present().is_some_and(|it| is_up(&it)));
    let peer = primary.map(|it| it.device.peer).unwrap_or_default();
    let (status, percent) = match (mirror.copy, mirror.standing, peer) {
        (None, ..) => (MirrorStatus::Missing, None),
        (Some(at), ..) if !is_up(&at) => (MirrorStatus::NodeDown, None),
        (_, Standing::Current, _) => (MirrorStatus::Current, None),
        (_, Standing::Blank, _) => (MirrorStatus::Rebuilding, Some(0)),
        (.., Peer::Copying { percent }) => (MirrorStatus::Rebuilding, Some(percent.min(100))),
        (.., Peer::InSync) => (MirrorStatus::Rebuilding, Some(100)),
        (.., Peer::Apart) => (MirrorStatus::Outdated, None),
    };
    let reported = [volume.present(), mirror.copy].into_iter().flatten().find_map(|at| {
        let state = volume.copies.get(&at).and_then(CopyState::mirrored)?;
        let why = if state.device.has_newer_data && mirror.copy == Some(at) {
            "it has writes that the primary lacks, so it is not overwritten".into()
        } else if state.device.has_disk_fault() {
            "its disk fails or hangs".into()
        } else {
            state.problem.clone()?
        };
        Some((at.node, why))
    });
    let problem = reported.or(mirror.failure.clone().filter(|_| mirror.copy.is_none()));
    Some(VolumeMirror {
        copy: mirror.copy.map(|it| location(view, it)),
        status,
        percent,
        differs: primary.is_some_and(|it| it.device.differs),
        problem: problem.map(|(node, why)| format!("on {}: {why}", host_of(view, node))),
    })
}
