//! What people are told of the second copy of a volume.

use conduct_api::{MirrorStatus, VolumeLocation, VolumeMirror};
use conduct_node::runtime::{Peer, Standing};
use conduct_node::{CopyState, Location, View, VolumeView};

use crate::base::app::host_of;
use crate::nodes::members::is_gone;

pub(crate) fn location(view: &View, at: Location) -> VolumeLocation {
    VolumeLocation {
        node: at.node.to_string(),
        host: host_of(view, at.node),
        epoch: at.epoch.to_string(),
    }
}

/// `None` if the volume has one copy by its settings.
pub(crate) fn describe_mirror(view: &View, volume: &VolumeView) -> Option<VolumeMirror> {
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
        Some((at.node, state.problem.clone()?))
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
