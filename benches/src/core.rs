//! Measures placement of instances and exchange of state, without daemons.

use std::hint::black_box;
use std::time::{Duration, Instant};

use conduct_model::{
    BundleId, Digest as Sha, InstanceId, NodeKey, Resources, Restart, Span, Spread, System, Wall,
};
use conduct_scheduler::{
    ClusterView, ComponentKind, InstanceState, Neighbours, NewInstance, Offer, ReportedInstance,
    Requirements, Revision, RoleMatching, SlotId, place,
};
use conduct_state::{
    Delta, Digest, Draft, OfNode, Rank, Reading, RecordKey, State, WriterId, codec,
};

use crate::report;

const NODES: [u32; 3] = [3, 100, 1_000];
/// Instances and bundles for each node.
const PER_NODE: u32 = 10;
const FRAME_BYTES: usize = 256 * 1024;
/// The fastest run counts, because other processes slow down some of them.
const RUNS: usize = 10;

fn fastest<T>(mut prepare: impl FnMut() -> T, mut work: impl FnMut(T)) -> Duration {
    let run = |_| {
        let prepared = prepare();
        let started_at = Instant::now();
        work(prepared);
        started_at.elapsed()
    };
    (0..RUNS).map(run).min().unwrap_or_default()
}

/// Places ten instances on each node, where ten already run.
pub(crate) fn place_instances() {
    let requirements = Requirements {
        name: "web".into(),
        system: System {
            name: "web".parse().expect("a name"),
            version: "1".parse().expect("a name"),
        },
        resources: Resources { cpu_millis: 100, memory_bytes: 256 << 20, disk_bytes: 256 << 20 },
        roles: ["web".parse().expect("a role")].into(),
        kinds: [ComponentKind::Universal].into_iter().collect(),
        max_per_node: PER_NODE,
        exclusive: false,
        start_timeout: Span::secs(60),
        stop_grace: Span::secs(8),
        restart: Restart::default(),
        constraints: Vec::new(),
        volumes: Vec::new(),
        keeps_running: true,
        can_overlap: true,
        spread: Spread::default(),
    };
    let neighbours = Neighbours::default();
    for nodes in NODES {
        let full = cluster(nodes);
        let took = fastest(
            || full.clone(),
            |mut cluster| {
                for number in 0..nodes * PER_NODE {
                    let slot = SlotId { bundle: bundle(1_000 + number / 20), number: number % 20 };
                    let new = NewInstance {
                        slot,
                        requirements: &requirements,
                        affinity: None,
                        volume_node: None,
                        target: None,
                        prefer: None,
                        neighbours: &neighbours,
                        avoid: &[],
                        rejected_by: &[],
                    };
                    let node = place(&cluster, &new).expect("there is room");
                    let instance = InstanceId::from_u128(u128::MAX - u128::from(number));
                    cluster.reserve(node, (instance, slot.bundle), requirements.resources);
                }
                black_box(&cluster);
            },
        );
        let placed = f64::from(nodes * PER_NODE) / took.as_secs_f64();
        report(&format!("placing on {nodes} nodes"), &format!("{placed:.0}/s"), "5,000/s");
    }
}

fn bundle(number: u32) -> BundleId {
    BundleId::plain(Sha::of(format!("bundle {number}").as_bytes()))
}

fn node_key(number: u32) -> NodeKey {
    NodeKey::from_digest(Sha::of(format!("node {number}").as_bytes()))
}

fn cluster(nodes: u32) -> ClusterView {
    let mut cluster = ClusterView::new(RoleMatching::All);
    let revision = Revision { generation: 1, change: 1 };
    for node in 0..nodes {
        let capacity =
            Resources { cpu_millis: 16_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 };
        let offer = Offer {
            revision,
            roles: ["web".parse().expect("a role")].into(),
            kinds: [ComponentKind::Universal].into_iter().collect(),
            capacity,
            free: capacity,
            ..Offer::default()
        };
        let instances = (0..PER_NODE).map(|number| ReportedInstance {
            id: InstanceId::from_u128(u128::from(node) << 64 | u128::from(number)),
            bundle: bundle((node * 7 + number) % 300),
            state: InstanceState::Ready,
            revision,
            address: None,
            is_outdated: false,
        });
        cluster.report(node_key(node), &offer, &instances.collect::<Vec<_>>());
    }
    cluster
}

/// Merges the whole state of a peer, then one change. Also measures the encoding of a digest.
pub(crate) fn exchange_state() {
    for nodes in NODES {
        let full = state_of_cluster(nodes);
        let all = fastest(
            || empty_state(u32::MAX),
            |mut joiner| {
                copy(&full, &mut joiner);
                black_box(joiner.len());
            },
        );
        report(&format!("merging the state of {nodes} nodes"), &format!("{all:.1?}"), "");

        let mut peer = empty_state(u32::MAX - 1);
        copy(&full, &mut peer);
        let (mut receiver, mut version) = (full.clone(), 0);
        let one = fastest(
            || {
                version += 1;
                codec::encode(&write_report(&mut peer, version))
            },
            |change| {
                let change = codec::decode(&change).expect("a valid change");
                let _ = receiver.apply(node_key(u32::MAX - 1), change).expect("a valid change");
            },
        );
        report(&format!("merging one change, {nodes} nodes"), &format!("{one:.1?}"), "");

        let digest = fastest(
            || (),
            |()| {
                let _ = black_box(codec::decode::<Digest>(&codec::encode(&full.digest())));
            },
        );
        report(
            &format!("encoding and decoding a digest, {nodes} nodes"),
            &format!("{digest:.1?}"),
            "",
        );
    }
}

fn empty_state(number: u32) -> State {
    State::new(node_key(number), WriterId::from_u64(u64::from(number)))
}

fn write_report(state: &mut State, version: u64) -> Delta {
    let key = RecordKey::Node(state.node(), OfNode::Report);
    let draft = Draft::new(key, Rank::Counted(1, version), vec![7u8; 120]);
    let written = state.put(draft).expect("a later report");
    let _ = state.stored(written.id.version);
    let after = written.id.version - 1;
    state.own_writes(after, usize::MAX).expect("it is the latest write")
}

/// State with a report and ten bundles of each node.
fn state_of_cluster(nodes: u32) -> State {
    let mut all = empty_state(0);
    for number in 1..=nodes {
        let mut peer = empty_state(number);
        let _ = write_report(&mut peer, 1);
        for loaded in 0..PER_NODE {
            let id = bundle(number * 1_000 + loaded);
            let clock = Reading::Own(Wall::from_millis(u64::from(loaded)));
            let _ = peer.load(clock, id, vec![8u8; 120]).expect("there is room");
            let _ = peer.set_scale(clock, id, 1, ()).expect("it was just loaded");
        }
        let _ = peer.stored(peer.version());
        copy(&peer, &mut all);
    }
    all
}

fn copy(from: &State, to: &mut State) {
    while let Ok(Some(part)) = from.delta(&to.digest(), FRAME_BYTES) {
        let _ = to.apply(from.node(), part).expect("a valid change");
    }
}
