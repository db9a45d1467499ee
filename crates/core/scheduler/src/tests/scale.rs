//! Tests for planning which instances to start, stop and move.

use conduct_model::{InstanceId, SortedSet, Time};

use super::*;
use crate::assignment::{
    AssignedInstance, Assignment, Phase, Slot, SlotContent, SlotId, SpecAssignment, StopReason,
};
use crate::cluster_view::{
    ClosedReason, InstanceState, NodeStatus, Rejection, ReportedInstance, Revision,
};
use crate::controllers::replicas::{Plan, plan};
use crate::slots::Slots;

struct Case {
    desired: DesiredState,
    assignment: Assignment,
}

impl Case {
    fn new(specs: &[(&TestSpec, u32)]) -> Case {
        Case { desired: desired(specs), assignment: Assignment::empty(version(0)) }
    }

    fn plan(&self, cluster: &mut ClusterView) -> Plan {
        let known = Some(Arc::new(self.assignment.clone()));
        let mut slots = Slots::new(Time::ZERO, 1, project_name("shop"), version(0).epoch, known);
        slots.desired.clone_from(&self.desired);
        plan(cluster, &slots)
    }

    fn assign(&mut self, spec: &TestSpec, number: u32, on: &str, phase: Phase) -> SlotId {
        let id = SlotId { spec: spec.id, number };
        let content = SlotContent::Assigned(AssignedInstance {
            replica: None,
            node: node(on),
            instance: InstanceId::from_u128(u128::from(number) + 1),
            phase,
            since: u64::from(number),
            moving: false,
            ejection: None,
            volumes: crate::VolumeFilter::default(),
        });
        self.spec(spec).slots.insert(number, Slot { content, early_exits: 0 });
        id
    }

    fn spec(&mut self, spec: &TestSpec) -> &mut SpecAssignment {
        self.assignment.specs.entry(spec.id).or_default()
    }

    fn set_moving(&mut self, spec: &TestSpec, number: u32) {
        if let Some(Slot { content: SlotContent::Assigned(assigned), .. }) =
            self.spec(spec).slots.get_mut(&number)
        {
            assigned.moving = true;
        }
    }
}

fn three_nodes() -> ClusterView {
    cluster(&[("a", offer(1024)), ("b", offer(1024)), ("c", offer(1024))])
}

fn draining() -> Offer {
    Offer { closed: Some(ClosedReason::Draining), ..offer(1024) }
}

fn nodes_of(plan: &Plan) -> SortedSet<NodeKey> {
    plan.starts.iter().map(|(.., node)| *node).collect()
}

#[test]
fn instances_spread_across_nodes_and_the_shortage_lists_reasons() {
    let mut web = TestSpec::new("web");
    web.requirements.resources.memory_bytes = 512 * MIB;
    let nodes = [("a", offer(1024)), ("b", offer(300)), ("c", offer(1024))];

    let plan = Case::new(&[(&web, 4)]).plan(&mut cluster(&nodes));
    assert_eq!(nodes_of(&plan), [node("a"), node("c")].into());
    let shortage = &plan.shortages[&web.id];
    let reasons = shortage.rejections.iter().map(|(node, reason)| (*node, reason.to_string()));
    let reasons: SortedMap<NodeKey, String> = reasons.collect();
    assert_eq!(shortage.missing, 2);
    assert_eq!(reasons[&node("a")], "already runs web (max-per-node = 1)");
    assert_eq!(reasons[&node("b")], "needs 512 MiB of memory, 300 MiB free");
}

#[test]
fn specs_are_placed_round_robin_with_failing_ones_last() {
    let [web, cart, mail] = ["web", "cart", "mail"].map(TestSpec::new);
    let mut case = Case::new(&[(&web, 2), (&cart, 2), (&mail, 2)]);
    case.spec(&mail).failed_starts = 1;
    let plan = case.plan(&mut three_nodes());
    let order: Vec<u32> = plan.starts.iter().map(|(slot, ..)| slot.number).collect();
    // A failing spec starts only one instance at a time.
    assert_eq!(order, [0, 0, 1, 1, 0]);
    assert_eq!(plan.starts[4].0.spec, mail.id);
}

#[test]
fn plan_is_independent_of_node_report_order() {
    let web = TestSpec::new("web");
    let case = Case::new(&[(&web, 3)]);
    let mut nodes = vec![("a", offer(1024)), ("b", offer(900)), ("c", offer(2048))];
    let plan = case.plan(&mut cluster(&nodes));
    nodes.reverse();
    assert_eq!(case.plan(&mut cluster(&nodes)), plan);
}

#[test]
fn scale_down_stops_pending_instances_first_then_the_newest() {
    let web = TestSpec::new("web");
    let mut case = Case::new(&[(&web, 1)]);
    case.assign(&web, 0, "a", Phase::Running);
    let newest = case.assign(&web, 2, "b", Phase::Running);
    let pending = case.assign(&web, 1, "c", Phase::Pending);
    let reason = StopReason::ScaledDown;
    assert_eq!(case.plan(&mut three_nodes()).stops, [(pending, reason), (newest, reason)]);
}

#[test]
fn scale_down_keeps_the_only_ready_instance_while_its_daemon_is_restarting() {
    let web = TestSpec::new("web");
    let mut case = Case::new(&[(&web, 1)]);
    let unready = case.assign(&web, 0, "a", Phase::Running);
    case.assign(&web, 1, "b", Phase::Running);
    let ready = ReportedInstance {
        id: InstanceId::from_u128(2),
        spec: web.id,
        state: InstanceState::Ready,
        revision: Revision::default(),
        address: None,
        is_outdated: false,
    };
    let mut cluster = three_nodes();
    cluster.apply_report(node("b"), &offer(1024), &[ready]);
    cluster.set_status(Time::ZERO, node("b"), NodeStatus::Restarting);
    assert_eq!(case.plan(&mut cluster).stops, [(unready, StopReason::ScaledDown)]);
}

#[test]
fn slot_is_not_reused_while_its_instance_is_stopping() {
    let web = TestSpec::new("web");
    let mut case = Case::new(&[(&web, 2)]);
    case.assign(&web, 0, "a", Phase::Running);
    case.assign(&web, 1, "b", Phase::Stopping(StopReason::ScaledDown));
    assert_eq!(case.plan(&mut three_nodes()), Plan::default());
}

#[test]
fn completed_instance_is_not_replaced() {
    let web = TestSpec::new("web");
    let mut case = Case::new(&[(&web, 1)]);
    case.spec(&web).slots.insert(0, Slot { content: SlotContent::Completed, early_exits: 0 });
    assert_eq!(case.plan(&mut three_nodes()), Plan::default());
}

#[test]
fn draining_node_keeps_its_instance_until_the_replacement_is_ready() {
    let web = TestSpec::new("web");
    let mut case = Case::new(&[(&web, 1)]);
    let id = case.assign(&web, 0, "a", Phase::Running);
    let mut cluster = cluster(&[("a", draining()), ("b", offer(1024))]);
    let plan = case.plan(&mut cluster);
    assert_eq!(plan.moves, [(id, true)]);
    assert_eq!((nodes_of(&plan), plan.stops.len()), ([node("b")].into(), 0));

    case.set_moving(&web, 0);
    case.assign(&web, 1, "b", Phase::Running);
    assert_eq!(case.plan(&mut cluster).stops, [(id, StopReason::Moved)]);
}

#[test]
fn canceled_drain_keeps_the_instance_unless_its_replacement_is_starting() {
    let web = TestSpec::new("web");
    for (successor, stays) in [(Phase::Pending, true), (Phase::HoldsGate, false)] {
        let mut case = Case::new(&[(&web, 1)]);
        let first = case.assign(&web, 0, "a", Phase::Running);
        let second = case.assign(&web, 1, "b", successor);
        case.set_moving(&web, 0);

        let plan = case.plan(&mut three_nodes());
        let expected = if stays {
            (vec![(first, false)], vec![(second, StopReason::ScaledDown)])
        } else {
            (vec![], vec![])
        };
        assert_eq!((plan.moves, plan.stops), expected);
    }
}

#[test]
fn unplaceable_instance_stays_on_a_draining_node_unless_forced() {
    use ClosedReason::{Draining, Emptying};
    let cases = [
        (false, 1, Draining, false),
        (true, 1, Draining, false),
        (true, 1024, Draining, true),
        (false, 1, Emptying, true),
        (true, 1, Emptying, true),
    ];

    for (exclusive, memory_mib, closed, is_stopped) in cases {
        let mut web = TestSpec::new("web");
        web.requirements.exclusive = exclusive;
        let mut case = Case::new(&[(&web, 1)]);
        let id = case.assign(&web, 0, "a", Phase::Running);
        let closed = Offer { closed: Some(closed), ..offer(1024) };
        let plan = case.plan(&mut cluster(&[("a", closed), ("b", offer(memory_mib))]));
        let stops = Vec::from_iter(is_stopped.then_some((id, StopReason::Moved)));
        assert_eq!((plan.stops, plan.starts), (stops, vec![]));
    }
}

#[test]
fn slot_count_is_capped_by_the_assignment_size_limit() {
    let mut web = TestSpec::new("web");
    web.requirements.max_per_node = u32::MAX;
    web.requirements.resources = Resources::default();
    let plan = Case::new(&[(&web, u32::MAX)]).plan(&mut three_nodes());
    // The spec's own entry counts as two slots.
    let limit = Assignment::SLOTS_MAX - 2;
    let shortage = &plan.shortages[&web.id];
    assert_eq!((plan.starts.len(), shortage.missing), (limit, u32::MAX - limit as u32));
    assert!(shortage.rejections.iter().all(|(_, reason)| *reason == Rejection::ProjectFull));
}
