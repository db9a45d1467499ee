//! Nodes that join, return, leave, and start all together.

use conduct_node::{Command, Refusal, Reply};
use conduct_sim::{Request, Sim, bundle, millis, mins, secs};

#[test]
fn nodes_that_join_one_after_the_other_become_one_cluster() {
    let mut sim = Sim::with_seed(1).nodes(5).start();
    assert!((0..5).all(|node| sim.views.of(node).voters.keys.len() == 5));
    sim.load(bundle("web").scale(3));
}

#[test]
fn a_node_that_returns_with_old_state_catches_up_before_it_accepts_changes() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(bundle("web").scale(2));
    sim.power_off(2);
    sim.run(secs(20));
    sim.ok(0, web, Request::Scale(1));
    sim.run(secs(20));
    let mail = sim.load(bundle("mail"));
    sim.run(mins(10));
    sim.power_on(2);
    sim.until(secs(10), "no quarantine", |world| !world.views.of(2).quarantined);
    assert_eq!(sim.desired_scale(2, web), Some(1));
    assert!(sim.knows(2, mail));
    sim.run(secs(10));
    assert_eq!(sim.ready(web), 1);
}

#[test]
fn a_cluster_that_was_switched_off_comes_back_in_any_order() {
    for (seed, order) in [[0, 1, 2], [2, 1, 0], [1, 2, 0]].into_iter().enumerate() {
        let mut sim = Sim::with_seed(seed as u64).start();
        let web = sim.load(bundle("web").scale(3));
        (0..3).for_each(|node| sim.power_off(node));
        sim.run(mins(1));
        sim.power_on(order[0]);
        sim.run(secs(20));
        assert!(sim.is_quarantined(order[0]), "one of three is no majority");
        sim.power_on(order[1]);
        sim.until(secs(10), "a majority", |world| {
            order[..2].iter().all(|node| !world.views.of(*node).quarantined)
        });
        sim.power_on(order[2]);
        sim.until_gathered(secs(10));
        sim.until_ready(web, 3, secs(30));
    }
}

#[test]
fn daemons_that_are_all_restarted_again_and_again_are_one_cluster_in_the_end() {
    let mut sim = Sim::with_seed(7).nodes(5).start();
    for round in 0..6 {
        (0..5).for_each(|node| _ = sim.kill_daemon(node));
        sim.run(millis(300 + round * 700));
        (0..5).for_each(|node| sim.start_daemon(node));
        sim.run(millis(100 + round * 300));
    }
    sim.until_gathered(secs(10));
}

#[test]
fn fifty_nodes_that_join_at_once_are_all_members_soon() {
    let mut sim = Sim::with_seed(8).start();
    (0..50).for_each(|_| _ = sim.join_by(&[0, 1, 2]));
    sim.until(secs(15), "all of them", |world| {
        world
            .views
            .iter()
            .all(|(_, view)| !view.quarantined && (0..53).all(|member| view.is_reachable(member)))
    });
    assert!(sim.events("memberUnreachable").is_empty());
}

#[test]
fn a_node_that_leaves_hands_its_instances_over_and_is_no_longer_a_voter() {
    let mut sim = Sim::with_seed(5).nodes(5).start();
    let web = sim.load(bundle("web").scale(3));
    let leave = sim.request(4, web, Request::Leave);
    sim.wait_for(leave);
    sim.run(secs(10));
    assert_eq!(sim.ready_on(&[0, 1, 2, 3], web), 3);
    assert!((0..4).all(|node| sim.views.of(node).voters.keys.len() == 4));
}

#[test]
fn a_bundle_keeps_its_archive_when_the_nodes_that_have_it_leave_one_after_the_other() {
    let mut sim = Sim::with_seed(6).nodes(5).config(|_, it| it.nr_of_replicas = 2).start();
    let web = sim.load(bundle("web").scale(0));
    let has_it = |node: &usize| sim.machines[*node].has_good_archive(web.bundle);
    let keepers: Vec<usize> = (0..5).filter(has_it).collect();
    assert!(keepers.len() < 4, "{keepers:?}");
    for node in &keepers {
        let leave = sim.request(*node, web, Request::Leave);
        sim.wait_for(leave);
    }
    let others = sim.others(&keepers).into_iter();
    assert_eq!(others.filter(|it| sim.machines[*it].has_good_archive(web.bundle)).count(), 2);
}

fn remove(sim: &mut Sim, through: usize, node: usize) -> Reply {
    let node = sim.machines[node].config.key;
    sim.command(through, Command::RemoveNode { node })
}

#[test]
fn a_removed_node_loses_its_instances_and_its_vote_and_stays_out_after_all_restart() {
    let mut sim = Sim::with_seed(9).nodes(5).start();
    let db = sim.load(bundle("db").exclusive());
    let removed = sim.starts(db)[0];
    let others = sim.others(&[removed]);
    // This one learns of the removal later.
    sim.power_off(others[3]);
    assert!(matches!(remove(&mut sim, others[0], removed), Reply::Acknowledged { .. }));
    sim.run(secs(30));
    assert_eq!((sim.processes_on(&[removed], db), sim.ready_on(&others, db)), (0, 1));

    (0..5).for_each(|node| sim.power_off(node));
    (0..5).for_each(|node| sim.power_on(node));
    sim.run(secs(30));
    assert!(sim.is_quarantined(removed));
    for view in others.iter().map(|node| sim.view(*node).unwrap()) {
        assert_eq!((view.members.len(), view.voters.len(), view.quarantine), (4, 4, None));
    }
}

#[test]
fn a_node_that_the_quorum_needs_is_not_removed() {
    let mut sim = Sim::with_seed(10).start();
    assert_eq!(remove(&mut sim, 0, 0), Reply::Refused(Refusal::RemovesItself));
    assert!(matches!(remove(&mut sim, 0, 1), Reply::Acknowledged { .. }));
    assert!(matches!(remove(&mut sim, 0, 2), Reply::Refused(Refusal::NeededForQuorum(_))));
}

#[test]
fn a_first_node_that_has_only_its_key_left_joins_its_cluster_and_begins_no_other() {
    let mut sim = Sim::with_seed(11).start();
    let web = sim.load(bundle("web"));
    sim.power_off(0);
    sim.run(secs(30));
    sim.wipe_disk(0);
    sim.machines[0].config.seeds.clear();
    sim.machines[0].config.may_bootstrap = false;
    sim.power_on(0);
    sim.until_gathered(secs(30));
    assert!(sim.knows(0, web));
}
