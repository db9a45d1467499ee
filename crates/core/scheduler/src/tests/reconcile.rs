//! An owner with its nodes and its quorum in the tester's hand.

use conduct_model::runtime::Seed;
use conduct_model::{InstanceId, SortedSet, Time};

use super::*;
use crate::assignment::{Assignment, Cause, Phase, Termination};
use crate::cluster_view::{
    Action, InstanceReport, InstanceState, NodeStatus, Order, Rejection, ReportedInstance,
    Revision, Update, Updates,
};
use crate::explain::Decision;
use crate::reconcile::{Decisions, Reconciler};

struct Owner {
    now: Time,
    owner: Reconciler,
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
            cluster.report(node(name), &offer(8 << 10), &[]);
        }
        let now = Time::from_millis(100);
        let epoch = Epoch { number: 1, owner: node("owner") };
        let subject = (system("shop"), epoch);
        let mut owner = Owner {
            now,
            owner: Reconciler::new(now, 1, subject, None, DesiredState::new()),
            cluster,
            change: 0,
            proposal: None,
            orders: Vec::new(),
            events: Vec::new(),
            writes: 0,
        };
        owner.look();
        owner.confirm();
        owner
    }

    /// Another node owns the system from now on, with what a quorum knew.
    fn replace(&mut self, desired: DesiredState) {
        let epoch = Epoch { number: 2, owner: node("successor") };
        let known = Arc::new(self.owner.assignment().clone());
        let subject = (system("shop"), epoch);
        self.owner = Reconciler::new(self.now, 1, subject, Some(known), desired);
        self.orders.clear();
        self.look();
        self.confirm();
    }

    fn look(&mut self) {
        self.owner.look_again();
        let Decisions { events, proposal, orders, .. } =
            self.owner.reconcile(self.now, &mut self.cluster);
        self.writes += usize::from(proposal.is_some());
        self.proposal = proposal.or(self.proposal.take());
        self.events.extend(events.into_iter().map(|event| (self.now, event.decision)));
        for (node, orders) in orders {
            self.orders.extend(orders.into_iter().map(|order| (node, order)));
        }
    }

    fn set(&mut self, desired: DesiredState) {
        self.owner.set_desired(self.now, desired);
        self.look();
    }

    /// A quorum has everything that was proposed.
    fn confirm(&mut self) {
        while let Some(proposal) = self.proposal.take() {
            self.owner.handle_confirmed(proposal.version);
            self.look();
        }
    }

    fn pass(&mut self, span: Span) {
        let end = self.now + span;
        while let Some(at) = self.owner.next_due(&self.cluster).filter(|at| *at <= end) {
            self.now = at.max(self.now);
            self.look();
            self.confirm();
        }
        self.now = end;
    }

    /// An instance that is assigned, in this phase.
    fn find(&self, phase: Phase) -> Option<(BundleId, NodeKey, InstanceId)> {
        let mut instances = self.owner.assignment().instances();
        let found = instances.find(|(_, assigned)| assigned.phase == phase);
        found.map(|(id, assigned)| (id.bundle, assigned.node, assigned.instance))
    }

    /// The node of an instance reports it.
    fn report(&mut self, (bundle, on, id): (BundleId, NodeKey, InstanceId), state: InstanceState) {
        self.change += 1;
        let revision = Revision { generation: 1, change: self.change };
        let is_prepared = state == InstanceState::Prepared;
        let (host, endpoints) = ([10, 0, 0, 1].into(), SortedMap::new());
        let report = InstanceReport::Admitted {
            instance: ReportedInstance {
                id,
                bundle,
                state,
                revision,
                address: Some(Arc::new(Seed { host, endpoints })),
                is_outdated: false,
            },
            prepared_at: is_prepared.then_some(self.now),
            epoch: self.owner.assignment().version.epoch.number,
        };
        self.update(on, id, report);
    }

    fn update(&mut self, on: NodeKey, instance: InstanceId, report: InstanceReport) {
        let free = offer(8 << 10).free;
        let revision = Revision { generation: 1, change: self.change };
        let update = Update { system: system("shop"), instance, report };
        let updates = Updates { revision, free, updates: vec![update.clone()] };
        self.cluster.update_instances(on, &updates);
        self.owner.handle_update(self.now, &mut self.cluster, (on, update));
        self.look();
    }

    fn count(&self, is_it: impl Fn(&Action) -> bool) -> usize {
        self.orders.iter().filter(|(_, order)| is_it(&order.action)).count()
    }

    /// How many instances were ordered to start.
    fn starts(&self) -> usize {
        let is_start = |order: &Order| matches!(order.action, Action::Start { .. });
        let starts = self.orders.iter().filter(|(_, order)| is_start(order));
        starts.map(|(_, order)| order.instance).collect::<SortedSet<_>>().len()
    }

    /// Lets the instance that holds the start gate begin, and end like this.
    fn end_next(&mut self, cause: Cause, was_ready: bool) {
        let next = self.find(Phase::HoldsGate).expect("one may start");
        self.report(next, InstanceState::Prepared);
        if was_ready {
            self.report(next, InstanceState::Ready);
        }
        let lasted = Span::secs(1);
        let termination = Termination { cause, was_ready, daemon_away: false, lasted };
        self.report(next, InstanceState::Ended(termination));
        self.confirm();
    }
}

#[test]
fn one_write_of_a_quorum_lies_between_a_changed_scale_and_a_started_process() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    let before = owner.writes;
    owner.set(desired(&[(&web, 1)]));
    assert_eq!(owner.orders.len(), 0, "no quorum has it yet");
    owner.confirm();
    let prepares = |action: &Action| matches!(action, Action::Prepare { .. });
    assert_eq!(owner.count(prepares), 1);
    let next = owner.find(Phase::HoldsGate).expect("it has the start gate in advance");
    owner.report(next, InstanceState::Preparing);
    assert_eq!(owner.starts(), 0);
    owner.report(next, InstanceState::Prepared);
    assert_eq!((owner.starts(), owner.writes - before), (1, 1));
}

#[test]
fn an_instance_that_is_prepared_first_starts_first_and_no_other_before_it_is_ready() {
    let [web, cart] = ["web", "cart"].map(Bundle::new);
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let slow = owner.find(Phase::HoldsGate).expect("one has the start gate");
    let quick = owner.find(Phase::Pending).expect("the other waits");
    owner.report(quick, InstanceState::Prepared);
    assert_eq!(owner.starts(), 0, "no quorum knows that it has the start gate");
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
fn an_owner_without_a_quorum_looks_again_after_a_while_and_not_at_once() {
    let [web, cart] = ["web", "cart"].map(Bundle::new);
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let quick = owner.find(Phase::Pending).expect("the other waits");
    // The start gate passes to it: the order to the other has to wait for a quorum.
    owner.report(quick, InstanceState::Prepared);
    owner.now += Span::secs(2);
    owner.look();
    let next = owner.owner.next_due(&owner.cluster);
    assert!(next.is_some_and(|at| at > owner.now), "{next:?}");
}

#[test]
fn a_new_owner_starts_nothing_else_before_the_node_of_the_starting_instance_obeys_it() {
    let [web, cart] = ["web", "cart"].map(Bundle::new);
    let mut owner = Owner::new();
    let both = desired(&[(&web, 1), (&cart, 1)]);
    owner.set(both.clone());
    owner.confirm();
    let first = owner.find(Phase::HoldsGate).expect("one has the start gate");
    let second = owner.find(Phase::Pending).expect("the other waits");
    owner.report(first, InstanceState::Preparing);
    owner.replace(both);
    owner.report(second, InstanceState::Prepared);
    owner.confirm();
    assert_eq!(owner.starts(), 0, "the last owner may have let the first start");
    owner.report(first, InstanceState::Preparing);
    owner.confirm();
    assert_eq!(owner.starts(), 1);
}

#[test]
fn a_rejected_instance_is_placed_elsewhere_at_once_and_that_is_no_failed_start() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1)]));
    owner.confirm();
    let (_, first, id) = owner.find(Phase::HoldsGate).expect("it is placed");
    let full = Rejection::Full { instances: 1_024 };
    owner.update(first, id, InstanceReport::Rejected(full));
    let (_, second, _) = owner.find(Phase::HoldsGate).expect("it is placed again");
    assert_ne!(first, second);
    assert!(!owner.events.iter().any(|(_, it)| matches!(it, Decision::StartFailed { .. })));
}

#[test]
fn an_instance_that_keeps_failing_restarts_later_and_later_and_on_another_node() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1)]));
    owner.confirm();
    let mut nodes = Vec::new();
    for _ in 0..8 {
        nodes.push(owner.find(Phase::HoldsGate).expect("it may start").1);
        owner.end_next(Cause::Exited(1), true);
        owner.pass(Span::secs(73));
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
fn a_new_owner_waits_for_the_restart_delay_too() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    let wanted = desired(&[(&web, 1)]);
    owner.set(wanted.clone());
    owner.confirm();
    for _ in 0..3 {
        owner.pass(Span::secs(3));
        owner.end_next(Cause::Exited(1), true);
    }
    // The third failure in a row: the delay is 1.6 s to 2.4 s.
    owner.replace(wanted);
    owner.pass(Span::millis(1_500));
    assert_eq!(owner.find(Phase::HoldsGate), None);
    owner.pass(Span::secs(1));
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn after_three_failed_starts_a_bundle_starts_every_five_minutes_or_when_asked_again() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1)]));
    owner.confirm();
    let mut nodes = Vec::new();
    for _ in 0..3 {
        owner.pass(Span::secs(3));
        nodes.push(owner.find(Phase::HoldsGate).expect("it may start").1);
        owner.end_next(Cause::Exited(1), false);
    }
    nodes.dedup();
    assert_eq!(nodes.len(), 3, "each on another node");
    owner.pass(Span::secs(299));
    assert_eq!(owner.find(Phase::HoldsGate), None);
    owner.pass(Span::secs(2));
    owner.end_next(Cause::Exited(1), false);
    assert_eq!(owner.find(Phase::HoldsGate), None);
    let mut again = desired(&[(&web, 1)]);
    again.get_mut(&web.id).unwrap().request = 2;
    owner.set(again);
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn a_completed_instance_runs_again_only_when_the_scale_is_set_again() {
    let web = Bundle::new("web");
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1)]));
    owner.confirm();
    owner.end_next(Cause::Exited(0), true);
    owner.pass(Span::secs(600));
    assert_eq!(owner.find(Phase::HoldsGate), None);
    let mut again = desired(&[(&web, 1)]);
    again.get_mut(&web.id).unwrap().request = 2;
    owner.set(again);
    assert!(owner.find(Phase::HoldsGate).is_some());
}

#[test]
fn an_exclusive_instance_of_a_lost_node_is_replaced_when_its_lease_has_ended() {
    for (exclusive, wait) in [(false, Span::ZERO), (true, Span::secs(16))] {
        let mut web = Bundle::new("web");
        web.requirements.exclusive = exclusive;
        let mut owner = Owner::new();
        owner.set(desired(&[(&web, 1)]));
        owner.confirm();
        let first = owner.find(Phase::HoldsGate).expect("it is placed");
        owner.report(first, InstanceState::Prepared);
        owner.report(first, InstanceState::Ready);
        let since = owner.now;
        owner.cluster.set_status(since, first.1, NodeStatus::Down { since });
        owner.look();
        if exclusive {
            owner.pass(wait.less(Span::millis(1)));
            assert_eq!(owner.find(Phase::HoldsGate), None);
            owner.pass(Span::millis(1));
        }
        assert!(owner.find(Phase::HoldsGate).is_some_and(|(_, node, _)| node != first.1));
    }
}

#[test]
fn an_instance_whose_start_time_is_over_frees_the_start_gate_although_its_node_is_silent() {
    let [web, cart] = ["web", "cart"].map(Bundle::new);
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let silent = owner.find(Phase::HoldsGate).expect("one has the start gate");
    let next = owner.find(Phase::Pending).expect("the other waits");
    owner.report(silent, InstanceState::Prepared);
    owner.cluster.set_status(owner.now, silent.1, NodeStatus::Unreachable);
    owner.report(next, InstanceState::Prepared);
    owner.pass(Action::PREPARED_SPAN_MAX + Span::secs(60));
    assert_eq!(owner.starts(), 1);
    owner.pass(Span::secs(2));
    assert_eq!((owner.starts(), owner.find(Phase::Overdue)), (2, Some(silent)));
}

#[test]
fn bundles_that_fit_nowhere_do_not_fill_the_assignment_beyond_its_limit() {
    let mut owner = Owner::new();
    let mut bundles: Vec<Bundle> = (0..2_000).map(|n| Bundle::new(&format!("b{n}"))).collect();
    for bundle in &mut bundles {
        bundle.requirements.resources.memory_bytes = 1 << 50;
    }
    owner.set(bundles.iter().map(|bundle| (bundle.id, bundle.desired(1))).collect());
    let unplaced = |owner: &Owner| {
        let events = owner.events.iter();
        events.filter(|(_, it)| matches!(it, Decision::Unplaced { .. })).count()
    };
    assert_eq!(owner.owner.assignment().bundles.len(), Assignment::SLOTS_MAX / 2);
    assert_eq!(unplaced(&owner), 2_000, "each is reported");
    owner.look();
    assert_eq!(unplaced(&owner), 2_000, "and reported once");
}

#[test]
fn an_instance_that_is_stopped_while_it_starts_keeps_others_waiting_until_its_node_obeys() {
    let [web, cart] = ["web", "cart"].map(Bundle::new);
    let mut owner = Owner::new();
    let mut wanted = desired(&[(&web, 1), (&cart, 1)]);
    owner.set(wanted.clone());
    owner.confirm();
    let first = owner.find(Phase::HoldsGate).expect("one has the start gate");
    let second = owner.find(Phase::Pending).expect("the other waits");
    owner.report(first, InstanceState::Prepared);
    owner.report(first, InstanceState::Starting);
    owner.report(second, InstanceState::Prepared);
    wanted.get_mut(&first.0).unwrap().scale = 0;
    owner.set(wanted);
    owner.confirm();
    assert_eq!(owner.starts(), 1);
    owner.report(first, InstanceState::Stopping);
    owner.confirm();
    assert_eq!(owner.starts(), 2);
}

#[test]
fn each_version_of_a_system_has_a_start_gate_of_its_own() {
    let [web, mut cart] = ["web", "cart"].map(Bundle::new);
    cart.requirements.system.version = system("2");
    let mut owner = Owner::new();
    owner.set(desired(&[(&web, 1), (&cart, 1)]));
    owner.confirm();
    let instances = owner.owner.assignment().instances();
    assert_eq!(instances.filter(|(_, it)| it.phase == Phase::HoldsGate).count(), 2);
}
