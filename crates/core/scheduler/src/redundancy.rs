//! Decides whether a volume that does not declare `copies` gets a replica.
//!
//! Enabling replication remounts the volume, so it happens only while no instance uses it. These
//! rules never remove a replica, and they ignore load and reachability: a node that is down or
//! full during a deployment gets its replica later.

use conduct_model::runtime::ComponentKind;
use conduct_model::{CopyCount, NodeKey, VolumeName};

use crate::assignment::{Assignment, DesiredState, SingleCopy};
use crate::cluster_view::{ClusterView, Node};
use crate::placement::{NewInstance, is_suitable};
use crate::volume_access::{bundles_using, declared_copies, instances_using, volume_group};

/// Returns why a volume on `node` cannot get a replica by default. If it has one already, returns
/// why that does not let all its services fail over.
pub(crate) fn single_copy_reason(
    cluster: &ClusterView,
    desired: &DesiredState,
    assignment: &Assignment,
    name: &VolumeName,
    node: NodeKey,
) -> Option<SingleCopy> {
    let volume = |name: &VolumeName| assignment.volumes.get(name);
    let is_replicated = |name: &VolumeName| volume(name).is_some_and(|own| own.replica.is_some());
    let group = volume_group(desired, name);
    let users = Vec::from_iter(group.iter().flat_map(|name| bundles_using(desired, name)));
    let can_run_users = |peer: &Node| {
        users
            .iter()
            .all(|(bundle, user)| is_suitable(cluster, peer, &NewInstance::first(*bundle, user)))
    };
    let external = users.iter().flat_map(|(_, user)| user.requirements.external_volumes.keys());

    if let Some(replica) = volume(name).and_then(|own| own.replica.as_ref()) {
        let single = group.iter().filter(|other| volume(other).is_some() && !is_replicated(other));
        if let Some(other) = single.chain(external).next() {
            return Some(SingleCopy::Pinned(other.clone()));
        }
        let peer = cluster.node(&replica.copy?.node)?;
        return (peer.has_reported && !can_run_users(peer)).then_some(SingleCopy::Constrained);
    }

    let permanent_reason = |name: &VolumeName| {
        if declared_copies(desired, name) == Some(CopyCount::One) {
            return Some(SingleCopy::Declared);
        }
        volume(name)?.single_copy.clone().filter(|reason| matches!(reason, SingleCopy::Failed(_)))
    };
    if let Some(reason) = permanent_reason(name) {
        return Some(reason);
    }

    let has_affinity = users.iter().any(|(_, user)| user.affinity.is_some());
    let mut pins = group.iter().filter(|other| permanent_reason(other).is_some()).chain(external);
    let is_in_use = |name: &VolumeName| {
        !is_replicated(name) && instances_using(desired, assignment, name).next().is_some()
    };

    if users.iter().any(|(_, user)| user.requirements.spread.is_numbered) {
        Some(SingleCopy::Numbered)
    } else if !cluster.offers(&node, ComponentKind::Replica) {
        Some(SingleCopy::NoDrbd)
    } else if !cluster.replicates_by_default(&node) {
        Some(SingleCopy::TooFewNodes)
    } else if let Some(other) = pins.next() {
        Some(SingleCopy::Pinned(other.clone()))
    } else if has_affinity || !cluster.nearby_peers(&node).any(can_run_users) {
        Some(SingleCopy::Constrained)
    } else {
        group.iter().any(is_in_use).then_some(SingleCopy::InUse)
    }
}
