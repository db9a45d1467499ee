//! The majority is lost, an operator forces new voters, and the lost nodes come back after all.

use conduct_model::{BundleId, VolumeId};
use conduct_node::{
    Command, ForceMajority, LateChanges, LateOutcome, Recovery, Refusal, Reply, VolumeAction,
};
use conduct_sim::{Request, Sim, bundle, hours, mins, secs};

use super::mirrors::{current_mirror, load_database, volume};

fn force(sim: &mut Sim, survivors: &[usize]) -> Reply {
    let view = |node: usize| sim.view(node).expect("the daemon runs");
    let force = ForceMajority {
        epoch: view(survivors[0]).voters_epoch,
        survivors: survivors.iter().map(|node| view(*node).node).collect(),
    };
    sim.command(survivors[0], Command::ForceMajority(force))
}

/// The other rules assume that no two quorums exist and that no acknowledged change is missing. A recovery
/// gives up both.
const RULES: &[&str] = &[
    "the events of a node add up to its state",
    "no two generations of nodes have the same uid",
    "every instance runs once and is known to its daemon",
    "no node crashes again and again for one cause",
    "states merge to the same in any order",
    "nodes that know the same writes hold the same records",
];

fn start(seed: u64, nodes: usize) -> Sim {
    Sim::with_seed(seed).nodes(nodes).only_rules(RULES).start()
}

fn recover(sim: &mut Sim, survivors: &[usize]) {
    // Until then the survivors may lack archives.
    sim.run(secs(5));
    sim.others(survivors).into_iter().for_each(|node| sim.power_off(node));
    sim.heal();
    sim.run(secs(20));
    assert_eq!(force(sim, survivors), Reply::Done);
    sim.until(secs(5), "the survivors accept changes", |world| {
        survivors.iter().all(|node| !world.views.of(*node).quarantined)
    });
}

/// What was asked for, without the bundle's id, and its outcome.
fn late_changes(sim: &Sim, node: usize) -> Vec<(String, LateOutcome)> {
    let view = sim.view(node).expect("the daemon runs");
    let changes = view.objects.iter::<LateChanges>().flat_map(|(_, it)| it.changes);
    let without_id = |what: &str| {
        let (bundle, what) = what.split_once(':').expect("a change of a bundle");
        format!("{}:{what}", bundle.split(' ').next().expect("a name"))
    };
    let mut changes: Vec<_> = changes.map(|it| (without_id(&it.what), it.outcome)).collect();
    changes.sort_by(|one, other| one.0.cmp(&other.0));
    changes.dedup();
    changes
}

fn wait_until_settled(sim: &mut Sim, expected: &[(BundleId, usize)]) {
    sim.until_gathered(secs(15));
    sim.run(secs(20));
    for (bundle, count) in expected {
        assert_eq!(sim.processes_on(&sim.everyone(), *bundle), *count, "{}", sim.timeline());
    }
    let voters = |node| sim.view(node).expect("the daemon runs").voters;
    assert!(sim.everyone().into_iter().all(|node| voters(node).len() == sim.everyone().len()));
}

#[test]
fn a_node_with_a_quorum_refuses_to_force_voters() {
    let mut sim = Sim::with_seed(1).start();
    assert_eq!(force(&mut sim, &[0]), Reply::Refused(Refusal::MajorityPresent));
}

#[test]
fn changes_that_the_survivors_missed_are_merged_and_listed_when_a_lost_node_returns() {
    for (seed, nodes, survivors) in
        [(0, 3, &[2][..]), (1, 3, &[2]), (2, 5, &[3, 4]), (3, 5, &[4, 2])]
    {
        let mut sim = start(seed, nodes);
        let web = sim.load(bundle("web").per_node(4));
        let old = sim.load(bundle("old").scale(0));
        sim.run(secs(5));
        let lost = sim.others(survivors);
        sim.cut(survivors, &lost);
        let mail = sim.load(bundle("mail"));
        sim.ok(0, web, Request::Scale(3));
        sim.ok(0, old, Request::Unload);
        recover(&mut sim, survivors);
        assert!(!sim.knows(survivors[0], mail));
        sim.ok(survivors[0], web, Request::Scale(2));
        sim.until_ready(web, 2, secs(30));

        // This node has acknowledged none of the requests.
        sim.power_on(1);
        sim.until_ready(mail, 1, secs(30));
        let mut expected = vec![
            ("mail: load".to_owned(), LateOutcome::Merged),
            ("mail: scale to 1".to_owned(), LateOutcome::Merged),
            ("web: scale to 3".to_owned(), LateOutcome::Overridden),
        ];
        sim.run(secs(2));
        assert_eq!(late_changes(&sim, survivors[0]), expected, "seed {seed}");
        assert_eq!(sim.events("lateChanges"), [1]);

        lost.iter().filter(|node| **node != 1).for_each(|node| sim.power_on(*node));
        wait_until_settled(&mut sim, &[(web, 2), (mail, 1)]);
        expected.insert(0, ("bundle: unload".to_owned(), LateOutcome::Merged));
        assert_eq!(late_changes(&sim, survivors[0]), expected, "seed {seed}");
    }
}

#[test]
fn lost_voters_that_first_see_only_each_other_step_down_at_the_first_contact() {
    for seed in 0..6 {
        let mut sim = start(seed, 3);
        let db = sim.load(bundle("db").exclusive());
        let web = sim.load(bundle("web").per_node(4));
        recover(&mut sim, &[2]);
        sim.until_ready(db, 1, secs(60));
        sim.until_ready(web, 1, secs(60));
        let recovered = sim.instances_on(&[2], db);
        let uid = sim.view(2).expect("the daemon runs").uid;

        // Nothing can tell these two of the recovery. With each restart their owners get higher epochs.
        sim.cut(&[0, 1], &[2]);
        for _ in 0..3 {
            [0, 1].into_iter().for_each(|node| sim.power_off(node));
            [0, 1].into_iter().for_each(|node| sim.power_on(node));
            sim.run(secs(35));
        }
        sim.ok(0, web, Request::Scale(2));
        assert_eq!(sim.processes_on(&[0, 1], db), 1, "they are a second cluster");

        sim.heal();
        sim.until(secs(3), "both follow the recovered voters", |world| {
            let epoch = |node| world.view(node).expect("the daemon runs").voters_epoch;
            epoch(0) > 1_000 && epoch(1) > 1_000
        });
        wait_until_settled(&mut sim, &[(db, 1), (web, 2)]);
        assert_eq!(sim.instances_on(&[2], db), recovered, "seed {seed}\n{}", sim.timeline());
        assert_eq!(sim.view(2).expect("the daemon runs").uid, uid, "it was never declared down");
        assert_eq!(late_changes(&sim, 2), [("web: scale to 2".to_owned(), LateOutcome::Merged)]);
    }
}

#[test]
fn lost_voters_that_return_together_and_reach_a_survivor_start_no_second_instance() {
    for seed in 0..12 {
        let mut sim = start(seed, 3);
        let db = sim.load(bundle("db").exclusive());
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
fn a_recovery_survives_a_restart_and_a_node_that_returns_late_lists_what_it_had() {
    // No event says that a member is forgotten.
    let mut sim = Sim::with_seed(5).only_rules(&RULES[1..]).start();
    let web = sim.load(bundle("web").per_node(4));
    sim.run(secs(5));
    sim.cut(&[2], &[0, 1]);
    sim.ok(0, web, Request::Scale(3));
    recover(&mut sim, &[2]);
    sim.run(secs(1));
    sim.power_off(2);
    sim.power_on(2);
    let is_long = std::env::var_os("CONDUCT_LONG_TESTS").is_some();
    sim.run(if is_long { hours(26) } else { mins(15) });
    let view = sim.view(2).expect("the daemon runs");
    assert_eq!(view.members.len() == 1, is_long, "lost nodes are forgotten after a day");
    assert_eq!(view.objects.count::<Recovery>(), 1);
    [0, 1].into_iter().for_each(|node| sim.power_on(node));
    sim.until_gathered(secs(15));
    sim.run(secs(5));
    let late = late_changes(&sim, 2);
    assert!(matches!(&late[..], [(what, _)] if what == "web: scale to 3"), "{late:?}");
    let scale = if late[0].1 == LateOutcome::Dropped { 1 } else { 3 };
    assert_eq!(sim.desired_scale(2, web), Some(scale));
}

#[test]
fn a_volume_that_the_survivors_have_restored_is_not_replaced_by_the_older_one_of_a_lost_node() {
    let data: VolumeId = "db/data".parse().expect("an id");
    let mut sim = start(5, 3);
    let db = sim.load(bundle("db").volume("data"));
    let survivor = (sim.starts(db)[0] + 1) % 3;
    let lost = sim.others(&[survivor]);
    recover(&mut sim, &[survivor]);
    sim.run(secs(30));
    assert_eq!(sim.starts(db).len(), 1, "it waits for its volume");
    let restore = VolumeAction::Restore { snapshot: "latest".into(), node: None, size_bytes: None };
    let command = sim.volume_command(survivor, &data, restore);
    sim.command(survivor, command);
    sim.until_ready(db, 1, secs(30));
    let restored = sim.instances_on(&[survivor], db);

    sim.cut(&lost, &[survivor]);
    for _ in 0..3 {
        lost.iter().for_each(|node| sim.power_off(*node));
        lost.iter().for_each(|node| sim.power_on(*node));
        sim.run(secs(35));
    }
    assert_eq!(sim.processes_on(&lost, db), 1, "they are a second cluster");
    sim.heal();
    wait_until_settled(&mut sim, &[(db, 1)]);
    assert_eq!(sim.instances_on(&[survivor], db), restored, "{}", sim.timeline());
    let view = sim.view(survivor).expect("the daemon runs");
    assert_eq!(view.volumes[&data].copies.len(), 2, "the older copy stays for the operator");
}

#[test]
fn a_mirror_that_missed_the_last_decisions_takes_over_from_no_lost_node() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    sim.cut(&[db.mirror], &[db.primary, db.third]);
    sim.run(secs(20));
    recover(&mut sim, &[db.mirror]);
    sim.run(secs(120));
    assert_eq!(sim.starts(db.id), [db.primary]);
    let said = sim.view(db.mirror).and_then(|it| it.bundles[&db.id].error.clone());
    assert!(said.as_ref().is_some_and(|it| it.contains("may lack the latest writes")), "{said:?}");
    sim.power_on(db.primary);
    sim.run(secs(60));
    assert_eq!(sim.starts(db.id), [db.primary, db.primary]);
    assert_eq!(current_mirror(&sim, db.mirror), Some(db.mirror), "{}", sim.timeline());
}

#[test]
fn a_primary_that_missed_its_replacement_overwrites_no_copy_of_a_lost_node() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    let newer = volume(&sim, db.third).current_mirror().expect("it is current");
    sim.cut(&[db.primary], &[db.mirror, db.third]);
    sim.run(secs(40));
    assert_eq!(sim.starts(db.id), [db.primary, db.mirror]);
    recover(&mut sim, &[db.primary]);
    sim.run(secs(30));
    sim.power_on(db.mirror);
    sim.run(secs(90));
    let volume = volume(&sim, db.primary);
    assert!(volume.current_mirror().is_some_and(|it| it != newer), "{}", sim.timeline());
    assert!(volume.copies[&newer].is_complete(), "it stays for the operator");
}

#[test]
fn the_last_node_runs_a_database_on_its_mirror_by_the_word_of_an_operator() {
    let mut sim = start(5, 3);
    let db = load_database(&mut sim);
    let copy = volume(&sim, db.mirror).current_mirror().expect("it is current");
    recover(&mut sim, &[db.mirror]);
    sim.run(secs(30));
    let data = "db/data".parse().expect("an id");
    let command = sim.volume_command(db.mirror, &data, VolumeAction::UseCopy(copy.epoch));
    sim.command(db.mirror, command);
    sim.run(secs(40));
    assert_eq!(sim.ready_on(&[db.mirror], db.id), 1, "{}", sim.timeline());
}
