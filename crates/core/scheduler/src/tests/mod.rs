//! What the parts decide, each with its surroundings in the tester's hand. Whole clusters are played
//! by the simulator.

mod explain;
mod gate;
mod ownership;
mod placement;
mod reconcile;

mod scale;

use std::sync::Arc;

use conduct_model::runtime::ComponentKind;
use conduct_model::{
    BundleId, Digest, NodeKey, Resources, Restart, SortedMap, Span, System, SystemName,
};

use crate::assignment::{Desired, DesiredState, Epoch, Requirements, Version};
use crate::cluster_view::{ClusterView, Offer, RoleMatching};

const MIB: u64 = 1 << 20;

/// A small plain bundle that needs the role `web`.
#[derive(Clone)]
struct Bundle {
    id: BundleId,
    requirements: Requirements,
}

impl Bundle {
    fn new(name: &str) -> Bundle {
        Bundle {
            id: BundleId::plain(Digest::of(name.as_bytes())),
            requirements: Requirements {
                name: name.into(),
                system: System { name: system("shop"), version: system("1") },
                resources: Resources {
                    cpu_millis: 100,
                    memory_bytes: 64 * MIB,
                    disk_bytes: 64 * MIB,
                },
                roles: ["web".parse().unwrap()].into(),
                kinds: [ComponentKind::Universal].into_iter().collect(),
                max_per_node: 1,
                exclusive: false,
                start_timeout: Span::secs(60),
                stop_grace: Span::secs(8),
                restart: Restart::default(),
                constraints: Vec::new(),
                volumes: Vec::new(),
                remote_volumes: Vec::new(),
                keeps_running: false,
                can_overlap: true,
                spread: Default::default(),
            },
        }
    }

    fn desired(&self, scale: u32) -> Desired {
        Desired {
            depends_on: Arc::default(),
            starts_after: Arc::default(),
            requirements: Arc::new(self.requirements.clone()),
            scale,
            affinity: None,
            request: 1,
            secrets: 0,
            burst: Resources::default(),
        }
    }
}

fn desired(bundles: &[(&Bundle, u32)]) -> DesiredState {
    let desired = bundles.iter().map(|(bundle, scale)| (bundle.id, bundle.desired(*scale)));
    desired.collect::<SortedMap<_, _>>()
}

fn system(name: &str) -> SystemName {
    name.parse().unwrap()
}

fn node(name: &str) -> NodeKey {
    NodeKey::from_digest(Digest::of(name.as_bytes()))
}

fn version(sequence: u64) -> Version {
    let (number, owner) = (1, node("owner"));
    let epoch = Epoch { number, owner };
    Version { epoch, sequence }
}

/// Of a node with the role `web` and so much memory.
fn offer(memory_mib: u64) -> Offer {
    let room = Resources { cpu_millis: 4_000, memory_bytes: memory_mib * MIB, disk_bytes: 1 << 40 };
    Offer {
        roles: ["web".parse().unwrap()].into(),
        kinds: [ComponentKind::Universal].into_iter().collect(),
        capacity: room,
        free: room,
        ..Offer::default()
    }
}

fn cluster(nodes: &[(&str, Offer)]) -> ClusterView {
    let mut cluster = ClusterView::new(RoleMatching::All);
    for (name, offer) in nodes {
        cluster.report(node(name), offer, &[]);
    }
    cluster
}
