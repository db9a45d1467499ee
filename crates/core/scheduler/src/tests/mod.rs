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

use conduct_model::runtime::ComponentKind;
use conduct_model::{
    BundleId, Digest, NodeKey, Resources, Restart, SortedMap, System, SystemName, TimeSpan,
};

use crate::assignment::{DesiredBundle, DesiredState, Epoch, Requirements, Version};
use crate::cluster_view::{ClusterView, Offer, RoleMatching};

const MIB: u64 = 1 << 20;

/// A small test bundle that requires the `web` role.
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
                service: None,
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
                start_timeout: TimeSpan::secs(60),
                stop_grace: TimeSpan::secs(8),
                restart: Restart::default(),
                constraints: Vec::new(),
                volumes: Vec::new(),
                remote_volumes: Vec::new(),
                external_volumes: [].into(),
                keeps_running: false,
                can_overlap: true,
                hardware: Default::default(),
                is_one_off: false,
                copy_of: None,
                has_anonymous_volumes: false,
                spread: Default::default(),
            },
        }
    }

    fn desired(&self, scale: u32) -> DesiredBundle {
        DesiredBundle {
            depends_on: Arc::default(),
            starts_after: Arc::default(),
            requirements: Arc::new(self.requirements.clone()),
            scale,
            affinity: None,
            request: 1,
            secrets: Vec::new(),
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
