//! Tests for the reconciler, with simulated node reports and quorum confirmations.

use conduct_model::runtime::Seed;
use conduct_model::{InstanceId, RequestId, SortedSet, Time};

use super::*;
use crate::assignment::{Assignment, Cause, Phase, Slot, SlotContent, Termination};
use crate::cluster_view::{
    Action, InstanceReport, InstanceState, NodeStatus, Order, Rejection, ReportedInstance,
    Revision, Update, Updates,
};
use crate::explain::Decision;
use crate::reconcile::{Decisions, Reconciler};
use crate::slots::Slots;

#[derive(Clone, Copy, Debug, PartialEq)]
struct PlacedInstance {
    spec: SpecId,
    node: NodeKey,
    id: InstanceId,
}

struct Owner {
    now: Time,
    reconciler: Reconciler,
    cluster: ClusterView,
    change: u64,
    proposal: Option<Arc<Assignment>>,
    orders: Vec<(NodeKey, Order)>,
    events: Vec<(Time, Decision)>,
    writes: usize,
}

impl Owner {
    fn new() -> Owner {
        let mut cluster = cluster(&[]);
        for name in ["a", "b", "c"] {
            cluster.apply_report(node(name), &offer(8 << 10), &[]);
        }
        let now = Time::from_millis(100);
        let epoch = Epoch { number: 1, owner: node("owner") };
        let mut owner = Owner {
            now,
            reconciler: Reconciler::new(
                Slots::new(now, 1, project_name("shop"), epoch, None),
                DesiredState::new(),
            ),
            cluster,
            change: 0,
            proposal: None,
            orders: Vec::new(),
            events: Vec::new(),
            writes: 0,
        };

        owner.reconcile();
        owner.confirm();
        owner
    }

    /// Simulates another node taking over as the project's owner, starting from the current
    /// assignment.
    fn change_owner(&mut self, desired: DesiredState) {
        let epoch = Epoch { number: 2, owner: node("successor") };
        let known = Arc::new(self.reconciler.assignment().clone());
        self.reconciler = Reconciler::new(
            Slots::new(self.now, 1, project_name("shop"), epoch, Some(known)),
            desired,
        );
        self.orders.clear();
        self.reconcile();
        self.confirm();
    }

    fn reconcile(&mut self) {
        self.reconciler.request_replan();
        let Decisions { events, proposal, orders, .. } =
            self.reconciler.reconcile(self.now, &mut self.cluster);
        self.writes += usize::from(proposal.is_some());
        self.proposal = proposal.or(self.proposal.take());
        self.events.extend(events.into_iter().map(|event| (self.now, event.decision)));
        for (node, orders) in orders {
            self.orders.extend(orders.into_iter().map(|order| (node, order)));
        }
    }

    fn set_desired(&mut self, desired: DesiredState) {
        set_desired(self.reconciler.slots_mut(self.now), desired);
        self.reconcile();
    }

    /// Confirms all proposed assignments, as a quorum would.
    fn confirm(&mut self) {
        while let Some(proposal) = self.proposal.take() {
            self.reconciler.handle_confirmed(proposal.version);
            self.reconcile();
        }
    }

    fn advance(&mut self, duration: TimeSpan) {
        let end = self.now + duration;
        while let Some(at) = self.reconciler.next_due(&self.cluster).filter(|at| *at <= end) {
            self.now = at.max(self.now);
            self.reconcile();
            self.confirm();
        }
        self.now = end;
    }

    /// Finds an assigned instance in the given phase.
    fn find(&self, phase: Phase) -> Option<PlacedInstance> {
        let mut instances = self.reconciler.assignment().instances();
        let found = instances.find(|(_, assigned)| assigned.phase == phase);
        found.map(|(id, assigned)| PlacedInstance {
            spec: id.spec,
            node: assigned.node,
            id: assigned.instance,
        })
    }

    /// Simulates a node reporting the state of an instance.
    fn report(&mut self, placed: PlacedInstance, state: InstanceState) {
        let PlacedInstance { spec, node: on, id } = placed;
        self.change += 1;
        let revision = Revision { generation: 1, change: self.change };
        let is_prepared = state == InstanceState::Prepared;
        let host = [10, 0, 0, 1].into();
        let endpoints = SortedMap::new();
        let report = InstanceReport::Admitted {
            instance: ReportedInstance {
                id,
                spec,
                state,
                revision,
                address: Some(Arc::new(Seed { host, endpoints })),
                is_outdated: false,
            },
            prepared_at: is_prepared.then_some(self.now),
            epoch: self.reconciler.assignment().version.epoch.number,
        };

        self.update(on, id, report);
    }

    fn update(&mut self, on: NodeKey, instance: InstanceId, report: InstanceReport) {
        let free = offer(8 << 10).free;
        let revision = Revision { generation: 1, change: self.change };
        let update = Update { project: project_name("shop"), instance, report };
        let updates = Updates { revision, free, updates: vec![update.clone()] };
        self.cluster.update_instances(on, &updates);
        self.reconciler.handle_update(self.now, &mut self.cluster, on, update);
        self.reconcile();
    }

    fn count(&self, predicate: impl Fn(&Action) -> bool) -> usize {
        self.orders.iter().filter(|(_, order)| predicate(&order.action)).count()
    }

    /// Returns the number of distinct instances that received a start order.
    fn starts(&self) -> usize {
        let is_start = |order: &Order| matches!(order.action, Action::Start { .. });
        let starts = self.orders.iter().filter(|(_, order)| is_start(order));
        starts.map(|(_, order)| order.instance).collect::<SortedSet<_>>().len()
    }

    /// Starts the instance that holds the start gate, then terminates it with `cause`.
    fn terminate_next(&mut self, cause: Cause, was_ready: bool) {
        let next = self.find(Phase::HoldsGate).expect("an instance holds the start gate");
        self.report(next, InstanceState::Prepared);
        if was_ready {
            self.report(next, InstanceState::Ready);
        }
        let duration = TimeSpan::secs(1);
        let termination = Termination { cause, was_ready, daemon_was_down: false, duration };
        self.report(next, InstanceState::Ended(termination));
        self.confirm();
    }
}

#[test]
fn starting_an_instance_takes_one_quorum_write() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    let before = owner.writes;

    owner.set_desired(desired(&[(&web, 1)]));
    assert_eq!(owner.orders.len(), 0, "the proposal is not confirmed yet");
    owner.confirm();
    let prepares = |action: &Action| matches!(action, Action::Prepare { .. });
    assert_eq!(owner.count(prepares), 1);

    let next = owner.find(Phase::HoldsGate).expect("the start gate is granted in advance");
    owner.report(next, InstanceState::Preparing);
    assert_eq!(owner.starts(), 0);
    owner.report(next, InstanceState::Prepared);
    assert_eq!((owner.starts(), owner.writes - before), (1, 1));
}

#[test]
fn first_prepared_instance_starts_and_blocks_others_until_ready() {
    let [web, cart] = ["web", "cart"].map(TestSpec::new);
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let slow = owner.find(Phase::HoldsGate).expect("an instance holds the start gate");
    let quick = owner.find(Phase::Pending).expect("the other instance is pending");

    owner.report(quick, InstanceState::Prepared);
    assert_eq!(owner.starts(), 0, "the start gate handover is not confirmed yet");
    owner.confirm();
    assert_eq!(owner.starts(), 1);

    owner.report(slow, InstanceState::Prepared);
    owner.confirm();
    assert_eq!(owner.starts(), 1);

    owner.report(quick, InstanceState::Ready);
    owner.confirm();
    assert_eq!(owner.starts(), 2);
}

#[test]
fn preparations_are_limited_unless_an_instance_waits_for_another_spec() {
    let [mut web, mut cart] = ["web", "cart"].map(TestSpec::new);
    web.requirements.max_per_node = 20;
    cart.requirements.max_per_node = 20;
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 40)]));
    owner.confirm();
    let prepares = |action: &Action| matches!(action, Action::Prepare { .. });
    assert_eq!(owner.count(prepares), 1 + 16, "the gate holder does not count");

    owner.set_desired(desired(&[(&web, 40), (&cart, 10)]));
    owner.confirm();
    assert_eq!(owner.count(prepares), 1 + 16 + 1);
}

#[test]
fn owner_without_quorum_does_not_busy_loop() {
    let [web, cart] = ["web", "cart"].map(TestSpec::new);
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let quick = owner.find(Phase::Pending).expect("the other instance is pending");

    // The start gate passes to this instance, so the order for the other one must wait for a
    // quorum.
    owner.report(quick, InstanceState::Prepared);
    owner.now += TimeSpan::secs(2);
    owner.reconcile();

    let next = owner.reconciler.next_due(&owner.cluster);
    assert!(next.is_some_and(|at| at > owner.now), "{next:?}");
}

#[test]
fn new_owner_keeps_the_gate_closed_until_the_holders_node_accepts_its_epoch() {
    let [web, cart] = ["web", "cart"].map(TestSpec::new);
    let mut owner = Owner::new();
    let both = desired(&[(&web, 1), (&cart, 1)]);
    owner.set_desired(both.clone());
    owner.confirm();
    let first = owner.find(Phase::HoldsGate).expect("an instance holds the start gate");
    let second = owner.find(Phase::Pending).expect("the other instance is pending");
    owner.report(first, InstanceState::Preparing);

    owner.change_owner(both);
    owner.report(second, InstanceState::Prepared);
    owner.confirm();
    assert_eq!(owner.starts(), 0, "the previous owner may have started the first instance");

    owner.report(first, InstanceState::Preparing);
    owner.confirm();
    assert_eq!(owner.starts(), 1);
}

#[test]
fn rejected_instance_is_placed_elsewhere_without_counting_as_a_failed_start() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1)]));
    owner.confirm();
    let PlacedInstance { node: first, id, .. } =
        owner.find(Phase::HoldsGate).expect("the instance is placed");

    let full = Rejection::Full { instances: 1_024 };
    owner.update(first, id, InstanceReport::Rejected(full));
    let PlacedInstance { node: second, .. } =
        owner.find(Phase::HoldsGate).expect("the instance is placed again");
    assert_ne!(first, second);
    assert!(
        !owner.events.iter().any(|(_, decision)| matches!(decision, Decision::StartFailed { .. }))
    );
}

#[test]
fn failing_instance_backs_off_exponentially_and_changes_node() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1)]));
    owner.confirm();

    let mut nodes = Vec::new();
    for _ in 0..8 {
        nodes.push(owner.find(Phase::HoldsGate).expect("an instance holds the start gate").node);
        owner.terminate_next(Cause::Exited(1), true);
        owner.advance(TimeSpan::secs(73));
    }

    let delays = owner.events.iter().filter_map(|(_, event)| match event {
        Decision::Failed { restarts_in, .. } => Some(restarts_in.as_millis()),
        _ => None,
    });
    let delays: Vec<u64> = delays.collect();
    for (delay, secs) in delays.iter().zip([0, 1, 2, 4, 8, 16, 32, 60]) {
        assert!((secs * 800..=secs * 1_200).contains(delay), "{delays:?}");
    }
    assert_eq!((nodes[0], nodes[1]), (nodes[1], nodes[2]));
    assert!(nodes[3..].iter().any(|node| *node != nodes[0]));
}

#[test]
fn new_owner_honors_the_restart_delay() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    let wanted = desired(&[(&web, 1)]);
    owner.set_desired(wanted.clone());
    owner.confirm();
    for _ in 0..3 {
        owner.advance(TimeSpan::secs(3));
        owner.terminate_next(Cause::Exited(1), true);
    }

    // After the third consecutive failure, the delay is 1.6 s to 2.4 s.
    owner.change_owner(wanted);
    owner.advance(TimeSpan::millis(1_500));
    assert_eq!(owner.find(Phase::HoldsGate), None);
    owner.advance(TimeSpan::secs(1));
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn crash_loop_is_retried_every_five_minutes_or_on_a_new_scale_request() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1)]));
    owner.confirm();

    let mut nodes = Vec::new();
    for _ in 0..3 {
        owner.advance(TimeSpan::secs(3));
        nodes.push(owner.find(Phase::HoldsGate).expect("an instance holds the start gate").node);
        owner.terminate_next(Cause::Exited(1), false);
    }
    nodes.dedup();
    assert_eq!(nodes.len(), 3, "each attempt uses a different node");

    owner.advance(TimeSpan::secs(299));
    assert_eq!(owner.find(Phase::HoldsGate), None);
    owner.advance(TimeSpan::secs(2));
    owner.terminate_next(Cause::Exited(1), false);
    assert_eq!(owner.find(Phase::HoldsGate), None);

    owner.reconciler.slots_mut(owner.now).set_scale(web.id, 1, None);
    owner.reconcile();
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn completed_instance_reruns_only_on_a_new_scale_request() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1)]));
    owner.confirm();
    owner.terminate_next(Cause::Exited(0), true);
    owner.advance(TimeSpan::secs(600));
    assert_eq!(owner.find(Phase::HoldsGate), None);

    owner.reconciler.slots_mut(owner.now).set_scale(web.id, 1, None);
    owner.reconcile();
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn new_secret_resets_failed_starts_but_reruns_no_completed_instance() {
    let web = TestSpec::new("web");
    let with_secret = |number: u128| {
        let mut state = desired(&[(&web, 2)]);
        let secret = ("key".parse().unwrap(), Some(RequestId::from_u128(number)));
        state.get_mut(&web.id).unwrap().secrets = vec![secret];
        state
    };
    let mut slots = Slots::new(Time::ZERO, 1, project_name("shop"), version(0).epoch, None);
    set_desired(&mut slots, with_secret(1));
    let entry = slots.spec_mut(web.id);
    entry.slots.insert(0, Slot { content: SlotContent::Completed, early_exits: 0 });
    entry.failed_starts = 1;

    set_desired(&mut slots, with_secret(2));
    let entry = &slots.assignment.specs[&web.id];
    assert_eq!((entry.failed_starts, entry.slots.len()), (0, 1));
}

#[test]
fn exclusive_instance_on_a_lost_node_is_replaced_after_lease_expiry() {
    for (exclusive, wait) in [(false, TimeSpan::ZERO), (true, TimeSpan::secs(16))] {
        let mut web = TestSpec::new("web");
        web.requirements.exclusive = exclusive;
        let mut owner = Owner::new();
        owner.set_desired(desired(&[(&web, 1)]));
        owner.confirm();
        let first = owner.find(Phase::HoldsGate).expect("the instance is placed");
        owner.report(first, InstanceState::Prepared);
        owner.report(first, InstanceState::Ready);

        let since = owner.now;
        owner.cluster.set_status(since, first.node, NodeStatus::Down { since });
        owner.reconcile();
        if exclusive {
            owner.advance(wait.saturating_sub(TimeSpan::millis(1)));
            assert_eq!(owner.find(Phase::HoldsGate), None);
            owner.advance(TimeSpan::millis(1));
        }
        assert!(owner.find(Phase::HoldsGate).is_some_and(|placed| placed.node != first.node));
    }
}

#[test]
fn start_timeout_releases_the_gate_even_if_the_node_is_unreachable() {
    let [web, cart] = ["web", "cart"].map(TestSpec::new);
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let silent = owner.find(Phase::HoldsGate).expect("an instance holds the start gate");
    let next = owner.find(Phase::Pending).expect("the other instance is pending");

    owner.report(silent, InstanceState::Prepared);
    owner.cluster.set_status(owner.now, silent.node, NodeStatus::Unreachable);
    owner.report(next, InstanceState::Prepared);
    owner.advance(Action::PREPARED_AGE_MAX + TimeSpan::secs(60));
    assert_eq!(owner.starts(), 1);

    owner.advance(TimeSpan::secs(2));
    assert_eq!((owner.starts(), owner.find(Phase::Overdue)), (2, Some(silent)));
}

#[test]
fn unplaceable_specs_do_not_overflow_the_assignment() {
    let mut owner = Owner::new();
    let mut specs: Vec<TestSpec> = (0..600).map(|n| TestSpec::new(&format!("b{n}"))).collect();
    for spec in &mut specs {
        spec.requirements.resources.memory_bytes = 1 << 50;
    }

    let slots = owner.reconciler.slots_mut(owner.now);
    slots.set_desired(specs.iter().map(|spec| (spec.id, spec.desired(0))).collect());
    for spec in &specs {
        if slots.assignment.has_space_for(spec.id) {
            slots.set_scale(spec.id, 1, None);
        }
    }
    owner.reconcile();
    let unplaced = |owner: &Owner| {
        let events = owner.events.iter();
        events.filter(|(_, decision)| matches!(decision, Decision::Unplaced { .. })).count()
    };

    let accepted = owner.reconciler.assignment().specs.len();
    assert_eq!(accepted, Assignment::SLOTS_MAX / 2 - 1);
    assert_eq!(unplaced(&owner), accepted, "every spec is reported");
    owner.reconcile();
    assert_eq!(unplaced(&owner), accepted, "no spec is reported twice");
}

#[test]
fn a_new_owner_keeps_the_count_of_a_spec_whose_load_has_not_arrived() {
    let web = TestSpec::new("web");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 2)]));
    owner.confirm();

    owner.change_owner(DesiredState::new());
    owner.advance(TimeSpan::secs(60));
    let slots = owner.reconciler.slots_mut(owner.now);
    slots.set_desired(desired(&[(&web, 0)]));
    assert_eq!(slots.desired[&web.id].scale, 2);
}

#[test]
fn instance_stopped_during_startup_blocks_the_gate_until_its_node_complies() {
    let [web, cart] = ["web", "cart"].map(TestSpec::new);
    let mut owner = Owner::new();
    let mut wanted = desired(&[(&web, 1), (&cart, 1)]);
    owner.set_desired(wanted.clone());
    owner.confirm();
    let first = owner.find(Phase::HoldsGate).expect("an instance holds the start gate");
    let second = owner.find(Phase::Pending).expect("the other instance is pending");
    owner.report(first, InstanceState::Prepared);
    owner.report(first, InstanceState::Starting);
    owner.report(second, InstanceState::Prepared);

    wanted.get_mut(&first.spec).unwrap().scale = 0;
    owner.set_desired(wanted);
    owner.confirm();
    assert_eq!(owner.starts(), 1);

    owner.report(first, InstanceState::Stopping);
    owner.confirm();
    assert_eq!(owner.starts(), 2);
}

#[test]
fn each_project_version_has_its_own_start_gate() {
    let [web, mut cart] = ["web", "cart"].map(TestSpec::new);
    cart.requirements.project.version = project_name("2");
    let mut owner = Owner::new();
    owner.set_desired(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let instances = owner.reconciler.assignment().instances();
    assert_eq!(instances.filter(|(_, assigned)| assigned.phase == Phase::HoldsGate).count(), 2);
}
