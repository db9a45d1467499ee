//! Tests for forced recovery: the majority is lost, an operator forces a new voter set, and the
//! lost nodes later come back.

use conduct_model::{SpecId, VolumeId};
use conduct_node::{
    Command, CommandRejection, ForceMajority, LateChanges, LateOutcome, Recovery, Reply,
    VolumeAction,
};
use conduct_sim::{DiskFault, Request, Sim, hours, mins, new_spec, secs};

use super::replication::{in_sync_replica, load_database, volume};

fn force(sim: &mut Sim, survivors: &[usize]) -> Reply {
    let view = |node: usize| sim.view(node).expect("the daemon is running");
    let force = ForceMajority {
        epoch: view(survivors[0]).voters_epoch,
        survivors: survivors.iter().map(|node| view(*node).node).collect(),
    };
    sim.command(survivors[0], Command::ForceMajority(force))
}

/// Invariants that still apply after a forced recovery. All other invariants assume a single quorum
/// and no loss of acknowledged changes, and a forced recovery guarantees neither.
const RULES: &[&str] = &[
    "the events of a node add up to its state",
    "no two generations of nodes have the same uid",
    "every instance runs once and is known to its daemon",
    "no node enters a crash loop",
    "states converge in any merge order",
    "nodes that know the same writes hold the same records",
];

fn start(seed: u64, nodes: usize) -> Sim {
    Sim::with_seed(seed).nodes(nodes).only_rules(RULES).start()
}

fn recover(sim: &mut Sim, survivors: &[usize]) {
    // Give the archives time to replicate to the survivors.
    sim.run(secs(5));
    sim.others(survivors).into_iter().for_each(|node| sim.power_off(node));
    sim.heal();
    sim.run(secs(20));
    assert_eq!(force(sim, survivors), Reply::Done);
    sim.until(secs(5), "the survivors accept changes", |world| {
        survivors.iter().all(|node| !world.views.of(*node).quarantined)
    });
}

/// Returns the changes that a forced recovery missed because only the lost nodes had them, as
/// reported by `node`. Each entry holds the change's description, without the spec ID, and its
/// outcome.
fn late_changes(sim: &Sim, node: usize) -> Vec<(String, LateOutcome)> {
    let view = sim.view(node).expect("the daemon is running");
    let changes = view.objects.iter::<LateChanges>().flat_map(|(_, late)| late.changes);
    let without_id = |description: &str| {
        let (spec, what) = description.split_once(':').expect("a change of a spec");
        format!("{}:{what}", spec.split(' ').next().expect("valid name"))
    };
    let mut changes: Vec<_> =
        changes.map(|change| (without_id(&change.what), change.outcome)).collect();
    changes.sort_by(|one, other| one.0.cmp(&other.0));
    changes.dedup();
    changes
}

fn wait_until_settled(sim: &mut Sim, expected: &[(SpecId, usize)]) {
    sim.until_converged(secs(15));
    sim.run(secs(20));
    for (spec, count) in expected {
        assert_eq!(sim.processes_on(&sim.all_nodes(), *spec), *count, "{}", sim.timeline());
    }
    let voters = |node| sim.view(node).expect("the daemon is running").voters;
    assert!(sim.all_nodes().into_iter().all(|node| voters(node).len() == sim.all_nodes().len()));
}

#[test]
fn node_with_quorum_rejects_forced_recovery() {
    let mut sim = Sim::with_seed(1).start();
    assert_eq!(force(&mut sim, &[0]), Reply::Rejected(CommandRejection::MajorityPresent));
}

#[test]
fn missed_changes_are_merged_and_listed_when_lost_node_returns() {
    for (seed, nodes, survivors) in
        [(0, 3, &[2][..]), (1, 3, &[2]), (2, 5, &[3, 4]), (3, 5, &[4, 2])]
    {
        let mut sim = start(seed, nodes);
        let web = sim.load(new_spec("web").per_node(4));
        let old = sim.load(new_spec("old").scale(0));
        sim.run(secs(5));

        let lost = sim.others(survivors);
        sim.partition(survivors, &lost);
        let mail = sim.load(new_spec("mail"));
        sim.ok(0, web, Request::Scale(3));
        sim.ok(0, old, Request::Unload);

        recover(&mut sim, survivors);
        assert!(!sim.has_spec(survivors[0], mail));
        sim.ok(survivors[0], web, Request::Scale(2));
        sim.until_ready(web, 2, secs(30));

        // Node 1 acknowledged none of the requests to the client.
        sim.power_on(1);
        sim.until_ready(mail, 1, secs(30));
        let mut expected = vec![
            ("mail: load".to_owned(), LateOutcome::Merged),
            ("mail: run 1 instance".to_owned(), LateOutcome::Merged),
            ("web: run 3 instances".to_owned(), LateOutcome::Overridden),
        ];
        sim.run(secs(2));
        assert_eq!(late_changes(&sim, survivors[0]), expected, "seed {seed}");
        assert_eq!(sim.events("lateChanges"), [1]);

        lost.iter().filter(|node| **node != 1).for_each(|node| sim.power_on(*node));
        wait_until_settled(&mut sim, &[(web, 2), (mail, 1)]);
        expected.insert(2, ("spec: unload".to_owned(), LateOutcome::Merged));
        assert_eq!(late_changes(&sim, survivors[0]), expected, "seed {seed}");
    }
}

#[test]
fn lost_voters_step_down_on_first_contact_with_survivor() {
    for seed in 0..6 {
        let mut sim = start(seed, 3);
        let db = sim.load(new_spec("db").exclusive());
        let web = sim.load(new_spec("web").per_node(4));
        recover(&mut sim, &[2]);
        sim.until_ready(db, 1, secs(60));
        sim.until_ready(web, 1, secs(60));
        let recovered = sim.instances_on(&[2], db);
        let uid = sim.view(2).expect("the daemon is running").uid;

        // The partitioned nodes cannot learn of the recovery. Each restart raises their ownership
        // epochs.
        sim.partition(&[0, 1], &[2]);
        for _ in 0..3 {
            [0, 1].into_iter().for_each(|node| sim.power_off(node));
            [0, 1].into_iter().for_each(|node| sim.power_on(node));
            sim.run(secs(35));
        }
        sim.ok(0, web, Request::Scale(2));
        assert_eq!(sim.processes_on(&[0, 1], db), 1, "the lost nodes form a second cluster");

        sim.heal();
        sim.until(secs(3), "both follow the recovered voters", |world| {
            let epoch = |node| world.view(node).expect("the daemon is running").voters_epoch;
            epoch(0) > 1_000 && epoch(1) > 1_000
        });
        wait_until_settled(&mut sim, &[(db, 1), (web, 1)]);
        assert_eq!(sim.instances_on(&[2], db), recovered, "seed {seed}\n{}", sim.timeline());
        assert_eq!(
            sim.view(2).expect("the daemon is running").uid,
            uid,
            "the survivor was never declared down"
        );
        assert_eq!(
            late_changes(&sim, 2),
            [("web: run 2 instances".to_owned(), LateOutcome::Overridden)]
        );
    }
}

#[test]
fn lost_voters_that_reach_a_survivor_start_no_duplicate_instance() {
    for seed in 0..12 {
        let mut sim = start(seed, 3);
        let db = sim.load(new_spec("db").exclusive());
        recover(&mut sim, &[2]);
        sim.until_ready(db, 1, secs(60));
        sim.run(secs(10));
        let starts = sim.starts(db);

        [0, 1].into_iter().for_each(|node| sim.power_on(node));
        wait_until_settled(&mut sim, &[(db, 1)]);
        assert_eq!(sim.starts(db), starts, "seed {seed}\n{}", sim.timeline());
        assert_eq!(late_changes(&sim, 2), []);
    }
}

#[test]
fn recovery_survives_restart_and_late_node_lists_its_changes() {
    // Skip the event stream rule, because pruning a member publishes no event.
    let mut sim = Sim::with_seed(5).only_rules(&RULES[1..]).start();
    let web = sim.load(new_spec("web").per_node(4));
    sim.run(secs(5));
    sim.partition(&[2], &[0, 1]);
    sim.ok(0, web, Request::Scale(3));

    recover(&mut sim, &[2]);
    sim.run(secs(1));
    sim.power_off(2);
    sim.power_on(2);
    let is_long = std::env::var_os("CONDUCT_LONG_TESTS").is_some();
    sim.run(if is_long { hours(26) } else { mins(15) });
    let view = sim.view(2).expect("the daemon is running");
    assert_eq!(view.members.len() == 1, is_long, "lost nodes are pruned after a day");
    assert_eq!(view.objects.count::<Recovery>(), 1);

    [0, 1].into_iter().for_each(|node| sim.power_on(node));
    sim.until_converged(secs(15));
    sim.run(secs(5));
    let late = late_changes(&sim, 2);
    assert!(
        matches!(&late[..], [(description, _)] if description == "web: run 3 instances"),
        "{late:?}"
    );
    assert_ne!(late[0].1, LateOutcome::Merged);
    assert_eq!(sim.desired_scale(2, web), Some(1));
}

#[test]
fn restored_volume_is_not_replaced_by_stale_copy_of_lost_node() {
    let data: VolumeId = "db/data".parse().expect("valid ID");
    let mut sim = start(5, 3);
    let db = sim.load(new_spec("db").volume("data"));
    let survivor = (sim.starts(db)[0] + 1) % 3;
    let lost = sim.others(&[survivor]);
    recover(&mut sim, &[survivor]);
    sim.run(secs(30));
    assert_eq!(sim.starts(db).len(), 1, "the database waits for its volume");

    let restore = VolumeAction::Restore { snapshot: "latest".into(), node: None, size_bytes: None };
    let command = sim.volume_command(survivor, &data, restore);
    sim.command(survivor, command);
    sim.until_ready(db, 1, secs(30));
    let restored = sim.instances_on(&[survivor], db);

    sim.partition(&lost, &[survivor]);
    for _ in 0..3 {
        lost.iter().for_each(|node| sim.power_off(*node));
        lost.iter().for_each(|node| sim.power_on(*node));
        sim.run(secs(35));
    }
    assert_eq!(sim.processes_on(&lost, db), 1, "the lost nodes form a second cluster");

    sim.heal();
    wait_until_settled(&mut sim, &[(db, 1)]);
    assert_eq!(sim.instances_on(&[survivor], db), restored, "{}", sim.timeline());
    let view = sim.view(survivor).expect("the daemon is running");
    assert_eq!(view.volumes[&data].copies.len(), 2, "the older copy is kept for the operator");
}

#[test]
fn stale_replica_is_not_promoted_after_recovery() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    sim.partition(&[db.replica], &[db.primary, db.third]);
    sim.run(secs(20));

    recover(&mut sim, &[db.replica]);
    sim.run(secs(120));
    assert_eq!(sim.starts(db.id), [db.primary]);
    let message = sim.view(db.replica).and_then(|view| view.specs[&db.id].error.clone());
    assert!(
        message.as_ref().is_some_and(|text| text.contains("may lack the latest writes")),
        "{message:?}"
    );

    sim.power_on(db.primary);
    sim.run(secs(60));
    assert_eq!(sim.starts(db.id), [db.primary, db.primary]);
    assert_eq!(in_sync_replica(&sim, db.replica), Some(db.replica), "{}", sim.timeline());
}

#[test]
fn deposed_primary_does_not_overwrite_copy_of_lost_node() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    let newer = volume(&sim, db.third).in_sync_replica().expect("the replica is in sync");
    sim.partition(&[db.primary], &[db.replica, db.third]);
    sim.run(secs(40));
    assert_eq!(sim.starts(db.id), [db.primary, db.replica]);

    recover(&mut sim, &[db.primary]);
    sim.run(secs(30));
    sim.power_on(db.replica);
    sim.run(secs(90));

    let volume = volume(&sim, db.primary);
    assert!(volume.in_sync_replica().is_some_and(|copy| copy != newer), "{}", sim.timeline());
    assert!(volume.copies[&newer].is_complete(), "the newer copy is kept for the operator");
}

#[test]
fn operator_can_promote_replica_on_last_surviving_node() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    let copy = volume(&sim, db.replica).in_sync_replica().expect("the replica is in sync");
    recover(&mut sim, &[db.replica]);
    sim.run(secs(30));
    let data = "db/data".parse().expect("valid ID");
    let command = sim.volume_command(db.replica, &data, VolumeAction::UseCopy(copy.epoch));
    sim.command(db.replica, command);
    sim.run(secs(40));
    assert_eq!(sim.ready_on(&[db.replica], db.id), 1, "{}", sim.timeline());
}

#[test]
fn node_that_cannot_write_its_state_rejects_a_forced_majority() {
    let mut sim = start(1, 3);
    sim.power_off(1);
    sim.power_off(2);
    sim.run(secs(20));
    sim.set_disk_fault(0, DiskFault::Broken);
    assert_eq!(force(&mut sim, &[0]), Reply::Rejected(CommandRejection::DiskFailed));
}
