//! Tests for node selection and for how the cluster view applies node reports.

use conduct_model::{InstanceId, Resources, SortedMap, SortedSet, Time};

use super::*;
use crate::assignment::{Cause, SlotId, Termination};
use crate::cluster_view::{
    ClosedReason, InstanceReport, InstanceState, NodeStatus, Rejection, ReportedInstance, Resource,
    Revision, Update, Updates,
};
use crate::placement::{NO_NEIGHBORS, NewInstance, place, rejections};

fn new_instance(spec: &TestSpec) -> NewInstance<'_> {
    NewInstance {
        slot: SlotId { spec: spec.id, number: 0 },
        requirements: &spec.requirements,
        is_surging: false,
        affinity: None,
        volume_node: None,
        target: None,
        prefer: None,
        neighbors: &NO_NEIGHBORS,
        avoid: &[],
        rejected_by: &[],
    }
}

fn revision(change: u64) -> Revision {
    Revision { generation: 1, change }
}

fn reported(change: u64) -> Offer {
    let revision = revision(change);
    Offer { revision, ..offer(1024) }
}

fn instance(spec: &TestSpec, change: u64, state: InstanceState) -> ReportedInstance {
    ReportedInstance {
        id: InstanceId::from_u128(1),
        spec: spec.id,
        state,
        revision: revision(change),
        address: None,
        is_outdated: false,
    }
}

#[test]
fn every_filter_rejects_with_its_own_reason() {
    type Change = fn(&mut TestSpec, &mut Offer);
    let insufficient = |resource, needed, free| Rejection::Insufficient { resource, needed, free };
    let missing = [ComponentKind::OciImage].into_iter().collect();
    let table: [(Change, Rejection); 8] = [
        (
            |_, offer| offer.closed = Some(ClosedReason::Draining),
            Rejection::Closed(ClosedReason::Draining),
        ),
        (|_, offer| offer.adopting = true, Rejection::Closed(ClosedReason::Adopting)),
        (
            |spec, _| spec.requirements.kinds = [ComponentKind::OciImage].into_iter().collect(),
            Rejection::Kinds { missing },
        ),
        (
            |spec, _| spec.requirements.placement.roles = ["db".parse().unwrap()].into(),
            Rejection::Roles { needed: ["db".parse().unwrap()].into(), rule: RoleMatching::All },
        ),
        (
            |spec, _| spec.requirements.max_per_node = 0,
            Rejection::MaxPerNode { name: "web".into(), max_per_node: 0 },
        ),
        (|_, offer| offer.free.cpu_millis = 99, insufficient(Resource::Cpu, 100, 99)),
        (|_, offer| offer.free.memory_bytes = 1, insufficient(Resource::Memory, 64 * MIB, 1)),
        (|_, offer| offer.free.disk_bytes = 2, insufficient(Resource::Disk, 64 * MIB, 2)),
    ];

    for (change, rejection) in table {
        let mut web = TestSpec::new("web");
        let mut offer = offer(1024);
        change(&mut web, &mut offer);
        let cluster = cluster(&[("a", offer)]);
        assert_eq!(place(&cluster, &new_instance(&web)), None);
        assert_eq!(rejections(&cluster, &new_instance(&web)), [(node("a"), rejection)]);
    }
}

#[test]
fn unreachable_nodes_are_rejected() {
    let web = TestSpec::new("web");
    let table = [
        (NodeStatus::Unreachable, Rejection::Unreachable),
        (NodeStatus::Restarting, Rejection::Restarting),
        (NodeStatus::Down { since: Time::ZERO }, Rejection::Down),
    ];

    for (status, rejection) in table {
        let mut cluster = cluster(&[("a", offer(1024))]);
        cluster.set_status(Time::ZERO, node("a"), status);
        assert_eq!(rejections(&cluster, &new_instance(&web)), [(node("a"), rejection)]);
    }
}

#[test]
fn roles_match_according_to_the_configured_policy() {
    let roles = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
    let table: [(&[&str], bool, bool); 4] = [
        (&[], true, true),
        (&["web"], true, true),
        (&["web", "db"], false, true),
        (&["db"], false, false),
    ];

    for (needed, all, any) in table {
        let mut web = TestSpec::new("web");
        web.requirements.placement.roles = roles(needed);
        for (rule, fits) in
            [(RoleMatching::Off, true), (RoleMatching::All, all), (RoleMatching::Any, any)]
        {
            let mut cluster = ClusterView::new(rule);
            cluster.apply_report(node("a"), &offer(1024), &[]);
            assert_eq!(place(&cluster, &new_instance(&web)).is_some(), fits, "{needed:?} {rule:?}");
        }
    }
}

#[test]
fn affinity_requires_a_ready_instance_on_the_same_node() {
    let web = TestSpec::new("web");
    let db = TestSpec::new("db");
    let mut cluster = cluster(&[("a", offer(1024)), ("b", offer(1024))]);
    let with_affinity = NewInstance { affinity: Some(db.id), ..new_instance(&web) };
    assert_eq!(place(&cluster, &with_affinity), None);
    cluster.apply_report(node("b"), &reported(1), &[instance(&db, 1, InstanceState::Ready)]);
    assert_eq!(place(&cluster, &with_affinity), Some(node("b")));
}

#[test]
fn previous_node_is_preferred_and_failed_nodes_come_last() {
    let web = TestSpec::new("web");
    let cluster = cluster(&[("a", offer(1 << 20)), ("b", offer(100))]);
    let a = [node("a")];
    let b = node("b");
    let new = new_instance(&web);
    assert_eq!(place(&cluster, &NewInstance { prefer: Some(b), ..new }), Some(b));
    assert_eq!(place(&cluster, &NewInstance { avoid: &a, ..new }), Some(b));
    let rejected_by = [(b, Rejection::Full { instances: 1_024 })];
    let new = NewInstance { avoid: &a, prefer: Some(b), rejected_by: &rejected_by, ..new };
    assert_eq!(place(&cluster, &new), Some(node("a")));
}

#[test]
fn only_nodes_within_ten_percent_of_the_lowest_load_are_chosen() {
    let loaded = |percent: u64| {
        let mut offer = offer(10_000);
        offer.free.memory_bytes = (100 - percent) * 100 * MIB;
        offer
    };
    let cluster = cluster(&[("a", loaded(20)), ("b", loaded(30)), ("c", loaded(31))]);

    let mut chosen: SortedMap<NodeKey, u32> = SortedMap::new();
    for n in 0..100 {
        let spec = TestSpec::new(&format!("bundle {n}"));
        let node = place(&cluster, &new_instance(&spec)).expect("a node has capacity");
        *chosen.entry(node).or_default() += 1;
    }

    assert_eq!(chosen.keys().copied().collect::<SortedSet<_>>(), [node("a"), node("b")].into());
    assert!(chosen.values().all(|count| *count > 30), "{chosen:?}");
}

#[test]
fn reservation_holds_until_reported_or_released() {
    let web = TestSpec::new("web");
    let mut cluster = cluster(&[("a", reported(1))]);
    let needed = Resources { memory_bytes: 1000 * MIB, ..Resources::default() };
    let free = |cluster: &ClusterView| rejections(cluster, &new_instance(&web)).is_empty();

    cluster.reserve(node("a"), InstanceId::from_u128(1), TestSpec::new("other").id, needed);
    assert!(!free(&cluster));
    cluster.release(&node("a"), InstanceId::from_u128(1));
    assert!(free(&cluster));

    cluster.reserve(node("a"), InstanceId::from_u128(1), web.id, Resources::default());
    assert!(!free(&cluster), "a reserved instance counts toward max-per-node");

    let termination = Termination {
        cause: Cause::Killed(9),
        was_ready: true,
        daemon_was_down: false,
        duration: TimeSpan::secs(1),
    };
    cluster.apply_report(
        node("a"),
        &reported(2),
        &[instance(&web, 2, InstanceState::Ended(termination))],
    );
    assert!(free(&cluster), "a terminated instance uses no capacity");
}

fn update(spec: &TestSpec, change: u64, state: InstanceState) -> Updates {
    let report = InstanceReport::Admitted {
        instance: instance(spec, change, state),
        prepared_at: None,
        epoch: 1,
    };
    Updates {
        revision: revision(change),
        free: Resources::default(),
        updates: vec![Update {
            project: project_name("shop"),
            instance: InstanceId::from_u128(1),
            report,
        }],
    }
}

#[test]
fn highest_revision_wins_regardless_of_arrival_order() {
    let web = TestSpec::new("web");
    let state = |cluster: &ClusterView| {
        let instance = cluster.instance(&node("a"), InstanceId::from_u128(1));
        instance.map(|instance| instance.state.clone())
    };

    let mut cluster = cluster(&[("a", reported(1))]);
    cluster.update_instances(node("a"), &update(&web, 3, InstanceState::Ready));
    let old = instance(&web, 2, InstanceState::Starting);
    cluster.apply_report(node("a"), &reported(2), &[old]);
    assert_eq!(state(&cluster), Some(InstanceState::Ready));

    let adopting = Offer { adopting: true, ..reported(4) };
    cluster.apply_report(node("a"), &adopting, &[]);
    assert_eq!(
        state(&cluster),
        Some(InstanceState::Ready),
        "the node is still adopting its instances"
    );
    cluster.apply_report(node("a"), &reported(5), &[]);
    assert_eq!(state(&cluster), None);
    cluster.update_instances(node("a"), &update(&web, 4, InstanceState::Stopping));
    assert_eq!(state(&cluster), None, "a stale update must not resurrect the instance");
    cluster.update_instances(node("a"), &update(&web, 6, InstanceState::Preparing));
    assert_eq!(state(&cluster), Some(InstanceState::Preparing));
}

#[test]
fn flapping_node_is_ineligible_until_its_cooldown_expires() {
    let web = TestSpec::new("web");
    let mut cluster = cluster(&[("a", offer(1024))]);
    let at = Time::from_millis;
    let flap = |cluster: &mut ClusterView, gone: u64, back: u64| {
        cluster.set_status(at(gone), node("a"), NodeStatus::Down { since: at(gone) });
        cluster.set_status(at(back), node("a"), NodeStatus::Reachable);
        place(cluster, &new_instance(&web))
    };

    assert_eq!(
        flap(&mut cluster, 1_000, 5_000),
        Some(node("a")),
        "a single outage is not flapping"
    );
    assert_eq!(flap(&mut cluster, 21_000, 25_000), None);
    assert_eq!(cluster.next_due(), Some(at(35_000)));

    cluster.tick(at(34_999));
    assert_eq!(place(&cluster, &new_instance(&web)), None);
    cluster.tick(at(35_000));
    assert_eq!(place(&cluster, &new_instance(&web)), Some(node("a")));
}

#[test]
fn free_capacity_changes_do_not_count_as_new_offers() {
    let web = TestSpec::new("web");
    let mut cluster = cluster(&[("a", reported(1))]);
    let before = cluster.new_offers();
    let mut less = reported(2);
    less.free.cpu_millis = 1;
    cluster.apply_report(node("a"), &less, &[instance(&web, 2, InstanceState::Ready)]);
    cluster.apply_report(node("a"), &reported(3), &[]);
    cluster.set_status(Time::ZERO, node("a"), NodeStatus::Unreachable);
    assert_eq!(cluster.new_offers(), before);

    cluster.set_status(Time::ZERO, node("a"), NodeStatus::Reachable);
    assert!(cluster.new_offers() > before);
}
