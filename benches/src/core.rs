//! In-process benchmarks of instance placement and state synchronization.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conduct_model::runtime::{ComponentKind, Lifecycle, VolumeUses};
use conduct_model::{
    Digest as Sha, NodeKey, PlacementRules, ProjectName, Resources, SortedMap, SpecId, Time,
    TimeSpan, VersionedProject, Voters, WallTime,
};
use conduct_scheduler::{
    AppliedScale, DesiredSpec, LoadId, NodeStatus, Offer, Participation, Requirements, Revision,
    RoleMatching, ScaleChange, Scheduler, SchedulerEffect, SchedulerInput, StoredPromises,
};
use conduct_state::{
    ClockReading, Delta, Digest, Draft, NodeRecordKind, Rank, RecordKey, State, WriterId, codec,
};

use crate::report;

const NODES: [u32; 3] = [3, 100, 1_000];
/// Number of bundles that each node loads.
const BUNDLES_PER_NODE: u32 = 10;
/// Replicas per service in the placement benchmark, which has as many services as nodes.
const REPLICAS: u32 = 20;
const NOW: Time = Time::from_millis(1_000_000);
const FRAME_BYTES: usize = 256 * 1024;
/// Number of runs. The fastest is reported, to filter out noise from other processes.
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

/// Benchmark harness for a scheduler whose node is the cluster's only voter. Disk writes and quorum
/// requests complete immediately, and the other nodes never respond.
struct Owner {
    scheduler: Scheduler,
    /// Number of placed instances per project.
    placed: SortedMap<ProjectName, usize>,
}

impl Owner {
    fn with_nodes(nodes: u32) -> Owner {
        let me = node_key(0);
        let scheduler = Scheduler::new(NOW, me, 1, RoleMatching::All, StoredPromises::default());
        let mut owner = Owner { scheduler, placed: SortedMap::new() };
        let voters = Voters { epoch: 1, keys: [me].into() };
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
        let mut inputs = VecDeque::from([input]);
        let mut effects = Vec::new();
        while let Some(input) = inputs.pop_front() {
            self.scheduler.step(NOW, input, &mut effects);
            inputs.extend(effects.drain(..).filter_map(|effect| match effect {
                SchedulerEffect::Persist(writes) => Some(SchedulerInput::Stored(writes.then)),
                SchedulerEffect::ReadQuorum { project, version } => {
                    Some(SchedulerInput::QuorumRead { project, version })
                }
                SchedulerEffect::Propose { project, assignment } => {
                    self.placed.insert(project.clone(), assignment.instances().count());
                    Some(SchedulerInput::Confirmed { project, version: assignment.version })
                }
                _ => None,
            }));
        }
    }

    fn run_service(&mut self, number: u32) {
        let name = format!("s{number}");
        let project = VersionedProject {
            name: name.parse().expect("a name"),
            version: "1".parse().expect("a name"),
        };
        let requirements = Requirements {
            name: name.into(),
            service: None,
            project: project.clone(),
            resources: Resources {
                cpu_millis: 100,
                memory_bytes: 256 << 20,
                disk_bytes: 256 << 20,
            },
            placement: PlacementRules::default(),
            kinds: [ComponentKind::Universal].into_iter().collect(),
            max_per_node: 1,
            exclusive: false,
            start_timeout: TimeSpan::secs(60),
            stop_grace: TimeSpan::secs(8),
            lifecycle: Lifecycle::default(),
            volumes: VolumeUses::default(),
            keeps_running: true,
            hardware: Default::default(),
            has_anonymous_volumes: false,
        };

        let desired = DesiredSpec {
            requirements: Arc::new(requirements),
            loads: vec![LoadId { writer: 1, version: number as u64 }],
            requested: 0,
            scale: 0,
            affinity: None,
            is_surging: false,
            secrets: Vec::new(),
            depends_on: Arc::default(),
            starts_after: Arc::default(),
        };
        let desired = [(bundle(number), desired)].into();
        self.step(SchedulerInput::Desired { project: project.name.clone(), desired });
        self.step(SchedulerInput::Scale {
            project: project.name,
            spec: bundle(number),
            count: REPLICAS,
            affinity: None,
            applied: AppliedScale {
                request: conduct_model::RequestId::from_u128(number as u128),
                at: WallTime::default(),
                spec: 0,
                affinity: None,
                change: ScaleChange::To(REPLICAS),
            },
        });
    }
}

/// Measures placement throughput, from each service's scale request until all its replicas are
/// assigned to nodes.
pub(crate) fn place_instances() {
    for nodes in [100, 1_000, 5_000] {
        let mut owner = Owner::with_nodes(nodes);
        let started_at = Instant::now();
        (0..nodes).for_each(|number| owner.run_service(number));
        let took = started_at.elapsed();
        let placed = owner.placed.values().sum::<usize>() as u32;
        assert_eq!(placed, nodes * REPLICAS, "all instances are placed");
        let rate = format!("{:.0}/s", f64::from(placed) / took.as_secs_f64());
        report(&format!("placing {placed} instances on {nodes} nodes"), &rate, "5,000/s");
    }
}

fn bundle(number: u32) -> SpecId {
    SpecId::plain(Sha::of(format!("bundle {number}").as_bytes()))
}

fn node_key(number: u32) -> NodeKey {
    NodeKey::from_digest(Sha::of(format!("node {number}").as_bytes()))
}

/// Measures state replication: merging a peer's full state, merging a single change, and encoding
/// and decoding a state digest.
pub(crate) fn exchange_state() {
    for nodes in NODES {
        let full = cluster_state(nodes);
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
        let mut receiver = full.clone();
        let mut version = 0;
        let one = fastest(
            || {
                version += 1;
                codec::encode(&write_report(&mut peer, version))
            },
            |change| {
                let change = codec::decode(&change).expect("a valid change");
                let _ = receiver.apply(change).expect("a valid change");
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
    let key = RecordKey::Node(state.node(), NodeRecordKind::Report);
    let draft = Draft::new(key, Rank::Counted(1, version), vec![7u8; 120]);
    let written = state.put(draft).expect("the report is newer");
    let _ = state.mark_stored(written.id.version);
    let after = written.id.version - 1;
    state.own_writes(after, usize::MAX).expect("it is the latest write")
}

/// Builds a cluster state in which each node has published its node report and loaded ten bundles.
fn cluster_state(nodes: u32) -> State {
    let mut all = empty_state(0);
    for number in 1..=nodes {
        let mut peer = empty_state(number);
        let _ = write_report(&mut peer, 1);
        for loaded in 0..BUNDLES_PER_NODE {
            let id = bundle(number * 1_000 + loaded);
            let clock = ClockReading::Own(WallTime::from_millis(u64::from(loaded)));
            let _ = peer.load(clock, id, vec![8u8; 120]).expect("the state has capacity");
        }
        let _ = peer.mark_stored(peer.version());
        copy(&peer, &mut all);
    }
    all
}

fn copy(from: &State, to: &mut State) {
    while let Ok(Some(part)) = from.delta(&to.digest(), FRAME_BYTES) {
        let _ = to.apply(part).expect("a valid change");
    }
}
