//! The start gate between the instances of two bundles.

use conduct_model::runtime::Seed;
use conduct_model::{Time, VolumeAccess, VolumeUse};

use super::*;
use crate::assignment::{BundleAssignment, Phase, SlotId, StopReason};
use crate::cluster_view::{Closed, InstanceState, NodeStatus, ReportedInstance, Revision};
use crate::gate::{give_start_gate, seeds};
use crate::slots::Slots;

/// Each is a bundle with one instance, and the node of that instance. The first is the older one.
const NAMES: [&str; 2] = ["first", "second"];
const START_ENDS: Time = Time::from_millis(62_000);

struct Gate {
    slots: Slots,
    cluster: ClusterView,
}

fn slot(name: &str) -> SlotId {
    SlotId { bundle: Bundle::new(name).id, number: 0 }
}

fn address(number: u8) -> Seed {
    Seed { host: [10, 0, 0, number].into(), endpoints: SortedMap::new() }
}

impl Gate {
    fn new(instances: &[(Phase, InstanceState)]) -> Gate {
        let mut slots = Slots::new(Time::ZERO, 1, (system("shop"), version(0).epoch), None);
        let mut cluster = cluster(&[]);
        for ((name, number), (phase, state)) in NAMES.into_iter().zip(1..).zip(instances) {
            let id = slot(name);
            let instance = slots.name_instance(id);
            slots.desired.insert(id.bundle, Bundle::new(name).desired(1));
            slots.place(id, instance, node(name));
            slots.set_phase(id, *phase);
            let reported = ReportedInstance {
                id: instance,
                bundle: id.bundle,
                state: state.clone(),
                revision: Revision::default(),
                address: Some(Arc::new(address(number))),
                is_outdated: false,
            };
            cluster.report(node(name), &offer(1_024), &[reported]);
        }
        Gate { slots, cluster }
    }

    /// The first instance was ordered to start at time zero, and the second one waits.
    fn with_starting(second: InstanceState) -> Gate {
        let mut gate =
            Gate::new(&[(Phase::HoldsGate, InstanceState::Starting), (Phase::Pending, second)]);
        let memory = gate.slots.memory_mut(slot("first"));
        (memory.start_ordered, memory.starting_until) = (Some(Time::ZERO), Some(START_ENDS));
        gate
    }

    fn bundle(&mut self, name: &str) -> &mut BundleAssignment {
        self.slots.change_bundle(slot(name).bundle)
    }

    fn requirements(&mut self, name: &str) -> &mut Requirements {
        Arc::make_mut(&mut self.slots.desired.get_mut(&slot(name).bundle).unwrap().requirements)
    }

    fn add_volume(&mut self, name: &str) {
        self.requirements(name).volumes.push(VolumeUse {
            name: "data".parse().unwrap(),
            size_bytes: None,
            access: VolumeAccess::Exclusive,
            is_mirrored: false,
        });
    }

    /// Gives the gate, and returns the phases of the instances.
    fn give(&mut self, now: Time) -> Vec<Phase> {
        self.slots.now = now;
        give_start_gate(&mut self.slots, &self.cluster);
        let phase = |name| Some(self.slots.assignment.slot(slot(name))?.assigned()?.phase);
        NAMES.into_iter().filter_map(phase).collect()
    }
}

#[test]
fn a_new_release_is_preempted_after_five_seconds_unless_its_start_may_change_data() {
    let is_preempted = |millis, second, change: fn(&mut Gate)| {
        let mut gate = Gate::with_starting(second);
        gate.bundle("second").is_established = true;
        change(&mut gate);
        gate.give(Time::from_millis(millis))[0] == Phase::Stopping(StopReason::Preempted)
    };
    assert!(!is_preempted(4_999, InstanceState::Prepared, |_| {}));
    assert!(is_preempted(5_000, InstanceState::Prepared, |_| {}));
    assert!(!is_preempted(5_000, InstanceState::Preparing, |_| {}));
    let stays = |change: fn(&mut Gate)| !is_preempted(5_000, InstanceState::Prepared, change);
    assert!(stays(|it| it.bundle("first").is_established = true));
    assert!(stays(|it| it.add_volume("first")));
    assert!(stays(|it| it.requirements("first").restart = Restart::Never));
}

#[test]
fn a_new_release_preempts_another_only_if_it_has_volumes_or_the_other_has_failed() {
    let is_preempted = |change: fn(&mut Gate)| {
        let mut gate = Gate::with_starting(InstanceState::Prepared);
        change(&mut gate);
        gate.give(Time::from_millis(5_000))[0] == Phase::Stopping(StopReason::Preempted)
    };
    assert!(!is_preempted(|_| {}));
    assert!(is_preempted(|it| it.add_volume("second")));
    assert!(is_preempted(|it| it.bundle("first").failed_starts = 1));
}

#[test]
fn nothing_starts_on_a_silent_node_while_it_backs_off_or_on_a_drained_node_without_volumes() {
    let gets_gate = |change: &dyn Fn(&mut Gate)| {
        let mut gate = Gate::new(&[(Phase::Pending, InstanceState::Prepared)]);
        change(&mut gate);
        gate.give(Time::ZERO) == [Phase::HoldsGate]
    };
    let (on, bundle) = (node("first"), slot("first").bundle);
    let drain = |gate: &mut Gate| {
        gate.cluster.report(on, &Offer { closed: Some(Closed::Draining), ..offer(1_024) }, &[]);
    };
    assert!(gets_gate(&|_| {}));
    assert!(!gets_gate(&|it| it.cluster.set_status(Time::ZERO, on, NodeStatus::Unreachable)));
    assert!(!gets_gate(&|it| it.slots.crash_loops.start_after(bundle, Time::from_millis(1))));
    assert!(!gets_gate(&drain));
    assert!(gets_gate(&|it| {
        drain(it);
        it.add_volume("first");
    }));
}

#[test]
fn an_overdue_instance_frees_the_gate_at_once_and_is_stopped_if_its_node_answers() {
    let stopping = Phase::Stopping(StopReason::Overdue);
    let just_before = START_ENDS.before(Span::millis(1));
    for (now, status, phases) in [
        (just_before, NodeStatus::Reachable, [Phase::HoldsGate, Phase::Pending]),
        (START_ENDS, NodeStatus::Reachable, [stopping, Phase::HoldsGate]),
        (START_ENDS, NodeStatus::Unreachable, [Phase::Overdue, Phase::HoldsGate]),
    ] {
        let mut gate = Gate::with_starting(InstanceState::Prepared);
        gate.cluster.set_status(Time::ZERO, node("first"), status);
        assert_eq!(gate.give(now), phases, "{status:?} at {now}");
    }
}

#[test]
fn a_release_that_has_been_ready_starts_before_a_new_one_that_has_waited_longer() {
    let waiting = (Phase::Pending, InstanceState::Prepared);
    let mut gate = Gate::new(&[waiting.clone(), waiting]);
    gate.bundle("second").is_established = true;
    assert_eq!(gate.give(Time::ZERO), [Phase::Pending, Phase::HoldsGate]);
}

#[test]
fn a_new_owner_waits_five_seconds_for_the_addresses_of_running_instances() {
    let running = (Phase::Running, InstanceState::Ready);
    let Gate { mut slots, mut cluster } = Gate::new(&[running.clone(), running]);
    let bundle = slot("first").bundle;
    assert_eq!(seeds(&slots, &cluster, bundle), Some(vec![address(1), address(2)]));
    cluster.forget(&node("first"));
    for (millis, expected) in [(4_999, None), (5_000, Some(vec![address(2)]))] {
        slots.now = Time::from_millis(millis);
        assert_eq!(seeds(&slots, &cluster, bundle), expected, "after {millis} ms");
    }
}
