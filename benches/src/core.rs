//! Measures placement of instances and exchange of state, without daemons.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conduct_model::runtime::ComponentKind;
use conduct_model::{
    BundleId, Digest as Sha, NodeKey, Resources, Restart, Roles, SortedMap, Span, Spread, System,
    SystemName, Time, Voters, Wall,
};
use conduct_scheduler::{
    Desired, NodeStatus, Offer, Participation, Requirements, Revision, RoleMatching, Scheduler,
    SchedulerEffect, SchedulerInput, StoredPromises,
};
use conduct_state::{
    Delta, Digest, Draft, OfNode, Rank, Reading, RecordKey, State, WriterId, codec,
};

use crate::report;

const NODES: [u32; 3] = [3, 100, 1_000];
/// Instances and bundles for each node.
const PER_NODE: u32 = 10;
/// Of each service that is placed. There are as many services as nodes.
const REPLICAS: u32 = 20;
const NOW: Time = Time::from_millis(1_000_000);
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

/// A scheduler that is the only voter. Its disk and its quorum answer at once, and nodes do not.
struct Owner {
    scheduler: Scheduler,
    /// The number of instances that each system has on nodes.
    placed: SortedMap<SystemName, usize>,
}

impl Owner {
    fn of_cluster(nodes: u32) -> Owner {
        let me = (node_key(0), 1);
        let scheduler = Scheduler::new(NOW, me, RoleMatching::All, StoredPromises::default());
        let mut owner = Owner { scheduler, placed: SortedMap::new() };
        let voters = Voters { epoch: 1, keys: [me.0].into() };
        owner.step(SchedulerInput::Voters { voters, are_changing: false });
        owner.step(SchedulerInput::Participation(Participation::Full));
        let capacity =
            Resources { cpu_millis: 16_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 };
        for node in (0..nodes).map(node_key) {
            let offer = Offer {
                revision: Revision { generation: 1, change: 1 },
                kinds: [ComponentKind::Universal].into_iter().collect(),
                capacity,
                free: capacity,
                ..Offer::default()
            };
            owner.step(SchedulerInput::Node { node, status: NodeStatus::Reachable });
            owner.step(SchedulerInput::Report { node, offer, instances: Vec::new() });
        }
        owner
    }

    fn step(&mut self, input: SchedulerInput) {
        let (mut inputs, mut effects) = (VecDeque::from([input]), Vec::new());
        while let Some(input) = inputs.pop_front() {
            self.scheduler.step(NOW, input, &mut effects);
            inputs.extend(effects.drain(..).filter_map(|effect| match effect {
                SchedulerEffect::Persist(writes) => Some(SchedulerInput::Stored(writes.then)),
                SchedulerEffect::ReadQuorum { system, version } => {
                    Some(SchedulerInput::QuorumRead { system, version })
                }
                SchedulerEffect::Propose { system, assignment } => {
                    self.placed.insert(system.clone(), assignment.instances().count());
                    Some(SchedulerInput::Confirmed { system, version: assignment.version })
                }
                _ => None,
            }));
        }
    }

    fn run_service(&mut self, number: u32) {
        let name = format!("s{number}");
        let system =
            System { name: name.parse().expect("a name"), version: "1".parse().expect("a name") };
        let requirements = Requirements {
            name: name.into(),
            system: system.clone(),
            resources: Resources {
                cpu_millis: 100,
                memory_bytes: 256 << 20,
                disk_bytes: 256 << 20,
            },
            roles: Roles::new(),
            kinds: [ComponentKind::Universal].into_iter().collect(),
            max_per_node: 1,
            exclusive: false,
            start_timeout: Span::secs(60),
            stop_grace: Span::secs(8),
            restart: Restart::default(),
            constraints: Vec::new(),
            volumes: Vec::new(),
            remote_volumes: Vec::new(),
            keeps_running: true,
            can_overlap: true,
            spread: Spread::default(),
        };
        let desired = Desired {
            requirements: Arc::new(requirements),
            scale: REPLICAS,
            affinity: None,
            request: 1,
            secrets: 0,
            burst: Resources::default(),
            depends_on: Arc::default(),
            starts_after: Arc::default(),
        };
        let desired = [(bundle(number), desired)].into();
        self.step(SchedulerInput::Desired { system: system.name, desired });
    }
}

/// From the request for each service to the decision that gives all its replicas a node.
pub(crate) fn place_instances() {
    for nodes in [100, 1_000, 5_000] {
        let (mut owner, began) = (Owner::of_cluster(nodes), Instant::now());
        (0..nodes).for_each(|number| owner.run_service(number));
        let (took, placed) = (began.elapsed(), owner.placed.values().sum::<usize>() as u32);
        assert_eq!(placed, nodes * REPLICAS, "all instances have a node");
        let rate = format!("{:.0}/s", f64::from(placed) / took.as_secs_f64());
        report(&format!("placing {placed} instances on {nodes} nodes"), &rate, "5,000/s");
    }
}

fn bundle(number: u32) -> BundleId {
    BundleId::plain(Sha::of(format!("bundle {number}").as_bytes()))
}

fn node_key(number: u32) -> NodeKey {
    NodeKey::from_digest(Sha::of(format!("node {number}").as_bytes()))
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
