//! Which node takes what, and what a cluster believes of its nodes.

use conduct_model::{InstanceId, Resources, SortedMap, SortedSet, Time};

use super::*;
use crate::assignment::{Cause, SlotId, Termination};
use crate::cluster_view::{
    Closed, InstanceReport, InstanceState, NodeStatus, Rejection, ReportedInstance, Resource,
    Revision, Update, Updates,
};
use crate::placement::{NO_NEIGHBOURS, NewInstance, place, rejections};

fn new_instance(bundle: &Bundle) -> NewInstance<'_> {
    NewInstance {
        slot: SlotId { bundle: bundle.id, number: 0 },
        requirements: &bundle.requirements,
        affinity: None,
        volume_node: None,
        target: None,
        prefer: None,
        neighbours: &NO_NEIGHBOURS,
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

fn instance(bundle: &Bundle, change: u64, state: InstanceState) -> ReportedInstance {
    ReportedInstance {
        id: InstanceId::from_u128(1),
        bundle: bundle.id,
        state,
        revision: revision(change),
        address: None,
        is_outdated: false,
    }
}

#[test]
fn every_filter_rejects_with_its_own_reason() {
    type Change = fn(&mut Bundle, &mut Offer);
    let short = |of, needed, free| Rejection::Short { of, needed, free };
    let lacking = [ComponentKind::OciImage].into_iter().collect();
    let table: [(Change, Rejection); 8] = [
        (|_, it| it.closed = Some(Closed::Draining), Rejection::Closed(Closed::Draining)),
        (|_, it| it.adopting = true, Rejection::Closed(Closed::Adopting)),
        (
            |it, _| it.requirements.kinds = [ComponentKind::OciImage].into_iter().collect(),
            Rejection::Kinds { lacking },
        ),
        (
            |it, _| it.requirements.roles = ["db".parse().unwrap()].into(),
            Rejection::Roles { needed: ["db".parse().unwrap()].into(), rule: RoleMatching::All },
        ),
        (
            |it, _| it.requirements.max_per_node = 0,
            Rejection::MaxPerNode { name: "web".into(), max_per_node: 0 },
        ),
        (|_, it| it.free.cpu_millis = 99, short(Resource::Cpu, 100, 99)),
        (|_, it| it.free.memory_bytes = 1, short(Resource::Memory, 64 * MIB, 1)),
        (|_, it| it.free.disk_bytes = 2, short(Resource::Disk, 64 * MIB, 2)),
    ];
    for (change, rejection) in table {
        let (mut web, mut offer) = (Bundle::new("web"), offer(1024));
        change(&mut web, &mut offer);
        let cluster = cluster(&[("a", offer)]);
        assert_eq!(place(&cluster, &new_instance(&web)), None);
        assert_eq!(rejections(&cluster, &new_instance(&web)), [(node("a"), rejection)]);
    }
}

#[test]
fn a_node_that_does_not_answer_gets_nothing() {
    let web = Bundle::new("web");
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
fn roles_match_by_the_rule_that_is_set() {
    let roles = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
    let table: [(&[&str], bool, bool); 4] = [
        (&[], true, true),
        (&["web"], true, true),
        (&["web", "db"], false, true),
        (&["db"], false, false),
    ];
    for (needed, all, any) in table {
        let mut web = Bundle::new("web");
        web.requirements.roles = roles(needed);
        for (rule, fits) in
            [(RoleMatching::Off, true), (RoleMatching::All, all), (RoleMatching::Any, any)]
        {
            let mut cluster = ClusterView::new(rule);
            cluster.report(node("a"), &offer(1024), &[]);
            assert_eq!(place(&cluster, &new_instance(&web)).is_some(), fits, "{needed:?} {rule:?}");
        }
    }
}

#[test]
fn affinity_waits_for_the_other_bundle_and_follows_it() {
    let (web, db) = (Bundle::new("web"), Bundle::new("db"));
    let mut cluster = cluster(&[("a", offer(1024)), ("b", offer(1024))]);
    let beside = NewInstance { affinity: Some(db.id), ..new_instance(&web) };
    assert_eq!(place(&cluster, &beside), None);
    cluster.report(node("b"), &reported(1), &[instance(&db, 1, InstanceState::Ready)]);
    assert_eq!(place(&cluster, &beside), Some(node("b")));
}

#[test]
fn the_last_node_is_preferred_and_nodes_where_it_failed_come_last() {
    let web = Bundle::new("web");
    let cluster = cluster(&[("a", offer(1 << 20)), ("b", offer(100))]);
    let (a, b) = ([node("a")], node("b"));
    let new = new_instance(&web);
    assert_eq!(place(&cluster, &NewInstance { prefer: Some(b), ..new }), Some(b));
    assert_eq!(place(&cluster, &NewInstance { avoid: &a, ..new }), Some(b));
    let rejected_by = [(b, Rejection::Full { instances: 1_024 })];
    let new = NewInstance { avoid: &a, prefer: Some(b), rejected_by: &rejected_by, ..new };
    assert_eq!(place(&cluster, &new), Some(node("a")));
}

#[test]
fn nodes_within_a_tenth_of_the_least_loaded_share_the_instances_and_no_others_get_any() {
    let loaded = |percent: u64| {
        let mut offer = offer(10_000);
        offer.free.memory_bytes = (100 - percent) * 100 * MIB;
        offer
    };
    let cluster = cluster(&[("a", loaded(20)), ("b", loaded(30)), ("c", loaded(31))]);
    let mut chosen: SortedMap<NodeKey, u32> = SortedMap::new();
    for n in 0..100 {
        let bundle = Bundle::new(&format!("bundle {n}"));
        let node = place(&cluster, &new_instance(&bundle)).expect("it fits");
        *chosen.entry(node).or_default() += 1;
    }
    assert_eq!(chosen.keys().copied().collect::<SortedSet<_>>(), [node("a"), node("b")].into());
    assert!(chosen.values().all(|count| *count > 30), "{chosen:?}");
}

#[test]
fn reserved_room_counts_until_the_node_reports_the_instance_or_it_is_released() {
    let web = Bundle::new("web");
    let mut cluster = cluster(&[("a", reported(1))]);
    let needed = Resources { memory_bytes: 1000 * MIB, ..Resources::default() };
    let free = |cluster: &ClusterView| rejections(cluster, &new_instance(&web)).is_empty();
    cluster.reserve(node("a"), (InstanceId::from_u128(1), Bundle::new("other").id), needed);
    assert!(!free(&cluster));
    cluster.release(&node("a"), InstanceId::from_u128(1));
    assert!(free(&cluster));
    cluster.reserve(node("a"), (InstanceId::from_u128(1), web.id), Resources::default());
    assert!(!free(&cluster), "one of its bundle is on its way");
    let termination = Termination {
        cause: Cause::Killed(9),
        was_ready: true,
        daemon_away: false,
        lasted: Span::secs(1),
    };
    cluster.report(
        node("a"),
        &reported(2),
        &[instance(&web, 2, InstanceState::Ended(termination))],
    );
    assert!(free(&cluster), "it has ended");
}

fn update(bundle: &Bundle, change: u64, state: InstanceState) -> Updates {
    let report = InstanceReport::Admitted {
        instance: instance(bundle, change, state),
        prepared_at: None,
        epoch: 1,
    };
    Updates {
        revision: revision(change),
        free: Resources::default(),
        updates: vec![Update {
            system: system("shop"),
            instance: InstanceId::from_u128(1),
            report,
        }],
    }
}

#[test]
fn of_reports_and_updates_the_later_is_believed_in_whichever_order_they_come() {
    let web = Bundle::new("web");
    let state = |cluster: &ClusterView| {
        let instance = cluster.instance(&node("a"), InstanceId::from_u128(1));
        instance.map(|instance| instance.state.clone())
    };
    let mut cluster = cluster(&[("a", reported(1))]);
    cluster.update_instances(node("a"), &update(&web, 3, InstanceState::Ready));
    let old = instance(&web, 2, InstanceState::Starting);
    cluster.report(node("a"), &reported(2), &[old]);
    assert_eq!(state(&cluster), Some(InstanceState::Ready));

    let adopting = Offer { adopting: true, ..reported(4) };
    cluster.report(node("a"), &adopting, &[]);
    assert_eq!(state(&cluster), Some(InstanceState::Ready), "its node is still asking for it");
    cluster.report(node("a"), &reported(5), &[]);
    assert_eq!(state(&cluster), None);
    cluster.update_instances(node("a"), &update(&web, 4, InstanceState::Stopping));
    assert_eq!(state(&cluster), None, "a late update brings nothing back");
    cluster.update_instances(node("a"), &update(&web, 6, InstanceState::Preparing));
    assert_eq!(state(&cluster), Some(InstanceState::Preparing));
}

#[test]
fn a_flapping_node_has_to_stay_before_it_gets_an_instance() {
    let web = Bundle::new("web");
    let mut cluster = cluster(&[("a", offer(1024))]);
    let at = Time::from_millis;
    let goes_and_returns = |cluster: &mut ClusterView, gone: u64, back: u64| {
        cluster.set_status(at(gone), node("a"), NodeStatus::Down { since: at(gone) });
        cluster.set_status(at(back), node("a"), NodeStatus::Reachable);
        place(cluster, &new_instance(&web))
    };
    assert_eq!(goes_and_returns(&mut cluster, 1_000, 5_000), Some(node("a")), "once is no habit");
    assert_eq!(goes_and_returns(&mut cluster, 21_000, 25_000), None);
    assert_eq!(cluster.next_due(), Some(at(35_000)));
    cluster.tick(at(34_999));
    assert_eq!(place(&cluster, &new_instance(&web)), None);
    cluster.tick(at(35_000));
    assert_eq!(place(&cluster, &new_instance(&web)), Some(node("a")));
}

#[test]
fn only_what_a_node_newly_offers_is_a_reason_to_start_again_what_failed() {
    let web = Bundle::new("web");
    let mut cluster = cluster(&[("a", reported(1))]);
    let before = cluster.new_offers();
    let mut less = reported(2);
    less.free.cpu_millis = 1;
    cluster.report(node("a"), &less, &[instance(&web, 2, InstanceState::Ready)]);
    cluster.report(node("a"), &reported(3), &[]);
    cluster.set_status(Time::ZERO, node("a"), NodeStatus::Unreachable);
    assert_eq!(cluster.new_offers(), before);
    cluster.set_status(Time::ZERO, node("a"), NodeStatus::Reachable);
    assert!(cluster.new_offers() > before);
}
