//! Describes the state of a volume's replica for API responses.

use conduct_api::{ReplicaStatus, VolumeLocation, VolumeReplica};
use conduct_base::app::host_of;
use conduct_base::members::is_down;
use conduct_model::Volume;
use conduct_model::runtime::{Peer, SyncState};
use conduct_node::{CopyState, Location, SingleCopy, View, VolumeView};

pub(crate) fn location(view: &View, at: Location) -> VolumeLocation {
    VolumeLocation {
        node: at.node.to_string(),
        host: host_of(view, at.node),
        epoch: at.epoch.to_string(),
    }
}

/// Whether the replica is about to become the primary, or is being promoted and mounted.
pub(crate) fn is_failing_over(view: &View, volume: &VolumeView) -> bool {
    let is_healthy = |copy: Location| {
        !is_down(view, copy.node)
            && volume
                .copies
                .get(&copy)
                .is_some_and(|state| state.is_intact() && !state.has_disk_fault())
    };

    if !volume.current().is_some_and(is_healthy) {
        return volume.in_sync_replica().is_some_and(is_healthy);
    }

    volume.decided.as_ref().is_some_and(|decided| decided.has_had_replica)
        && volume.replica().and_then(|replica| replica.copy).is_some_and(|copy| !is_healthy(copy))
        && volume.primary().is_some_and(|state| !state.device.is_mounted && state.problem.is_none())
}

/// Returns the status of a volume's replica, or `None` if the volume is not replicated.
pub fn describe_replica(view: &View, volume: &VolumeView) -> Option<VolumeReplica> {
    let replica = volume.replica()?;
    let is_up = |at: &Location| !is_down(view, at.node);
    let primary = volume.primary().filter(|_| volume.current().is_some_and(|copy| is_up(&copy)));
    let peer = primary.map(|state| state.device.peer).unwrap_or_default();
    let (status, percent) = match (replica.copy, replica.sync_state, peer) {
        (None, ..) => (ReplicaStatus::Missing, None),
        (Some(at), ..) if !is_up(&at) => (ReplicaStatus::NodeDown, None),
        (_, SyncState::Current, _) => (ReplicaStatus::Current, None),
        (_, SyncState::Blank, _) => (ReplicaStatus::Resyncing, Some(0)),
        (.., Peer::Resyncing { percent }) => (ReplicaStatus::Resyncing, Some(percent.min(100))),
        (.., Peer::InSync) => (ReplicaStatus::Resyncing, Some(100)),
        (.., Peer::Disconnected) => (ReplicaStatus::Outdated, None),
    };

    let reported = [volume.current(), replica.copy].into_iter().flatten().find_map(|at| {
        let state = volume.copies.get(&at).and_then(CopyState::replica_state)?;
        let reason = if state.device.has_newer_data && replica.copy == Some(at) {
            "it has writes that the primary lacks, so it is not overwritten".into()
        } else if state.device.has_disk_fault() {
            "its disk is failing or hung".into()
        } else {
            state.problem.clone().or_else(|| state.growth_problem.clone())?
        };
        Some((at.node, reason))
    });
    let problem = reported.or(replica.failure.clone().filter(|_| replica.copy.is_none()));

    Some(VolumeReplica {
        copy: replica.copy.map(|copy| location(view, copy)),
        status,
        percent,
        differs: primary.is_some_and(|state| state.device.differs),
        problem: problem.map(|(node, reason)| format!("on {}: {reason}", host_of(view, node))),
    })
}

/// Explains why a volume's services cannot fail over.
pub(crate) fn explain_single_copy(view: &View, volume: &VolumeView) -> Option<String> {
    let replica = describe_replica(view, volume);
    if let Some(replica) =
        replica.as_ref().filter(|replica| replica.status != ReplicaStatus::Current)
    {
        return Some(format!("Its replica is not ready: {replica}"));
    }

    let reason = match volume.decided.as_ref()?.single_copy.as_ref()? {
        SingleCopy::Declared => "it is configured with one copy".to_owned(),
        SingleCopy::Numbered => "numbered replicas keep one copy each".to_owned(),
        SingleCopy::NoDrbd => "its node has no DRBD (see conductd doctor)".to_owned(),
        SingleCopy::TooFewNodes => {
            "that needs three core nodes with DRBD, at most 5 ms apart".to_owned()
        }
        SingleCopy::Pinned(other) if other.as_str().starts_with(Volume::HOST_PREFIX) => {
            format!("it is used together with the bind mount {other}")
        }
        SingleCopy::Pinned(other) => {
            format!("it is used together with {other}, which cannot follow it")
        }
        SingleCopy::Constrained if replica.is_some() => {
            "its replica's node does not meet their requirements".to_owned()
        }
        SingleCopy::Constrained => "no other nearby node can run its services".to_owned(),
        SingleCopy::InUse => "it gets its replica when you stop and start its services".to_owned(),
        SingleCopy::Failed(reason) => format!("could not set up replication: {reason}"),
    };
    let verdict = if replica.is_some() { "Not all its services fail over" } else { "No failover" };
    Some(format!("{verdict}: {reason}"))
}

/// Returns why one of the nodes of a replicated volume cannot grow its copy.
pub fn growth_problem(view: &View, volume: &VolumeView) -> Option<String> {
    [volume.current(), volume.replica()?.copy].into_iter().flatten().find_map(|at| {
        let reason = volume.copies.get(&at)?.replica_state()?.growth_problem.as_ref()?;
        Some(format!("on {}: {reason}", host_of(view, at.node)))
    })
}
