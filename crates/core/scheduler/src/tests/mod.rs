//! Unit tests that drive the scheduler's components in isolation. The simulator covers whole
//! clusters.

mod explain;
mod gate;
mod ownership;
mod placement;
mod reconcile;
mod replication;
mod scale;

use std::sync::Arc;

use conduct_model::runtime::{ComponentKind, Lifecycle, VolumeUses};
use conduct_model::{
    Digest, NodeKey, PlacementRules, ProjectName, Resources, Restart, SortedMap, SpecId, TimeSpan,
    VersionedProject,
};

use crate::assignment::{DesiredSpec, DesiredState, Epoch, LoadId, Requirements, Version};
use crate::cluster_view::{ClusterView, Offer, RoleMatching};

const MIB: u64 = 1 << 20;

/// A small test spec that requires the `web` role.
#[derive(Clone)]
struct TestSpec {
    id: SpecId,
    requirements: Requirements,
}

impl TestSpec {
    fn new(name: &str) -> TestSpec {
        TestSpec {
            id: SpecId::plain(Digest::of(name.as_bytes())),
            requirements: Requirements {
                name: name.into(),
                service: None,
                project: VersionedProject {
                    name: project_name("shop"),
                    version: project_name("1"),
                },
                resources: Resources {
                    cpu_millis: 100,
                    memory_bytes: 64 * MIB,
                    disk_bytes: 64 * MIB,
                },
                placement: PlacementRules {
                    roles: ["web".parse().unwrap()].into(),
                    ..PlacementRules::default()
                },
                kinds: [ComponentKind::Universal].into_iter().collect(),
                max_per_node: 1,
                exclusive: false,
                start_timeout: TimeSpan::secs(60),
                stop_grace: TimeSpan::secs(8),
                lifecycle: Lifecycle::default(),
                volumes: VolumeUses::default(),
                keeps_running: false,
                hardware: Default::default(),
                has_anonymous_volumes: false,
            },
        }
    }

    fn desired(&self, scale: u32) -> DesiredSpec {
        DesiredSpec {
            depends_on: Arc::default(),
            starts_after: Arc::default(),
            requirements: Arc::new(self.requirements.clone()),
            scale,
            affinity: None,
            loads: vec![LoadId { writer: 1, version: 1 }],
            requested: scale,
            is_surging: false,
            secrets: Vec::new(),
        }
    }
}

fn desired(specs: &[(&TestSpec, u32)]) -> DesiredState {
    let desired = specs.iter().map(|(spec, scale)| (spec.id, spec.desired(*scale)));
    desired.collect::<SortedMap<_, _>>()
}

/// Loads the specs, and sets each count that differs.
fn set_desired(slots: &mut crate::slots::Slots, desired: DesiredState) {
    slots.set_desired(desired.clone());
    for (spec, wanted) in desired {
        if slots.desired[&spec].requested != wanted.scale {
            slots.set_scale(spec, wanted.scale, wanted.affinity);
        }
    }
}

fn project_name(name: &str) -> ProjectName {
    name.parse().unwrap()
}

fn node(name: &str) -> NodeKey {
    NodeKey::from_digest(Digest::of(name.as_bytes()))
}

fn version(sequence: u64) -> Version {
    let number = 1;
    let owner = node("owner");
    let epoch = Epoch { number, owner };
    Version { epoch, sequence }
}

/// Returns the advertised capacity of a test node with the `web` role and the given amount of
/// memory.
fn offer(memory_mib: u64) -> Offer {
    let capacity =
        Resources { cpu_millis: 4_000, memory_bytes: memory_mib * MIB, disk_bytes: 1 << 40 };
    Offer {
        roles: ["web".parse().unwrap()].into(),
        kinds: [ComponentKind::Universal].into_iter().collect(),
        capacity,
        free: capacity,
        ..Offer::default()
    }
}

fn cluster(nodes: &[(&str, Offer)]) -> ClusterView {
    let mut cluster = ClusterView::new(RoleMatching::All);
    for (name, offer) in nodes {
        cluster.apply_report(node(name), offer, &[]);
    }
    cluster
}
