//! Tests for nodes that join, rejoin and leave, and for full cluster restarts.

use conduct_node::{Command, CommandRejection, Reply, Status};
use conduct_sim::{Outcome, Request, Sim, millis, mins, new_spec, secs};

#[test]
fn joining_nodes_form_one_cluster() {
    let mut sim = Sim::with_seed(1).nodes(5).start();
    assert!((0..5).all(|node| sim.views.of(node).voters.keys.len() == 5));
    sim.load(new_spec("web").scale(3));
}

#[test]
fn stale_node_catches_up_before_accepting_changes() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(new_spec("web").scale(2));

    sim.power_off(2);
    sim.run(secs(20));
    sim.ok(0, web, Request::Scale(1));
    sim.run(secs(20));
    let mail = sim.load(new_spec("mail"));
    sim.run(mins(10));

    sim.power_on(2);
    sim.until(secs(10), "no quarantine", |world| !world.views.of(2).quarantined);
    assert_eq!(sim.desired_scale(2, web), Some(1));
    assert!(sim.has_spec(2, mail));
    sim.run(secs(10));
    assert_eq!(sim.ready(web), 1);
}

#[test]
fn powered_off_cluster_recovers_in_any_boot_order() {
    for (seed, order) in [[0, 1, 2], [2, 1, 0], [1, 2, 0]].into_iter().enumerate() {
        let mut sim = Sim::with_seed(seed as u64).start();
        let web = sim.load(new_spec("web").scale(3));
        (0..3).for_each(|node| sim.power_off(node));
        sim.run(mins(1));

        sim.power_on(order[0]);
        sim.run(secs(20));
        assert!(sim.is_quarantined(order[0]), "one of three nodes is not a majority");

        sim.power_on(order[1]);
        sim.until(secs(10), "a majority", |world| {
            order[..2].iter().all(|node| !world.views.of(*node).quarantined)
        });

        sim.power_on(order[2]);
        sim.until_converged(secs(10));
        sim.until_ready(web, 3, secs(30));
    }
}

#[test]
fn cluster_converges_after_repeated_full_restarts() {
    let mut sim = Sim::with_seed(7).nodes(5).start();
    for round in 0..6 {
        (0..5).for_each(|node| _ = sim.kill_daemon(node));
        sim.run(millis(300 + round * 700));
        (0..5).for_each(|node| sim.start_daemon(node));
        sim.run(millis(100 + round * 300));
    }
    sim.until_converged(secs(10));
}

#[test]
fn fifty_nodes_can_join_concurrently() {
    let mut sim = Sim::with_seed(8).start();
    (0..50).for_each(|_| _ = sim.join_via(&[0, 1, 2]));
    sim.until(secs(15), "all nodes have joined", |world| {
        world
            .views
            .iter()
            .all(|(_, view)| !view.quarantined && (0..53).all(|member| view.is_reachable(member)))
    });
    assert!(sim.events("memberUnreachable").is_empty());
}

#[test]
fn leaving_node_hands_over_instances_and_loses_its_vote() {
    let mut sim = Sim::with_seed(5).nodes(5).start();
    let web = sim.load(new_spec("web").scale(3));
    let leave = sim.request(4, web, Request::Leave);
    sim.wait_for(leave);
    sim.run(secs(10));
    assert_eq!(sim.ready_on(&[0, 1, 2, 3], web), 3);
    assert!((0..4).all(|node| sim.views.of(node).voters.keys.len() == 4));
}

#[test]
fn a_departure_survives_a_power_loss_of_all_other_nodes() {
    let mut sim = Sim::with_seed(5).nodes(4).start();
    let web = sim.load(new_spec("web").scale(0));
    sim.request(3, web, Request::Leave);
    sim.until(secs(10), "the node has left", |world| world.machines[3].has_left);
    (0..3).for_each(|node| sim.power_off(node));
    (0..3).for_each(|node| sim.power_on(node));
    sim.run(secs(15));
    assert!((0..3).all(|node| sim.member_status(node, 3).is_none()), "{}", sim.timeline());
}

#[test]
fn a_node_without_a_quorum_does_not_leave() {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(new_spec("web").scale(0));
    sim.partition(&[2], &[0, 1]);
    let leave = sim.request(2, web, Request::Leave);
    let Outcome::Rejected(reason) = sim.wait_for(leave) else { panic!("{}", sim.timeline()) };
    assert!(reason.contains("remains a member"), "{reason}");

    sim.heal();
    sim.run(secs(15));
    assert_eq!(sim.member_status(0, 2), Some(Status::Alive));
    sim.ok(2, web, Request::Leave);
    assert_eq!(sim.member_status(0, 2), None);
}

#[test]
fn archive_survives_when_its_holders_leave_in_turn() {
    let mut sim = Sim::with_seed(6).nodes(5).config(|_, config| config.nr_of_replicas = 2).start();
    let web = sim.load(new_spec("web").scale(0));
    let has_archive = |node: &usize| sim.machines[*node].has_intact_archive(web.archive);
    let holders: Vec<usize> = (0..5).filter(has_archive).collect();
    assert!(holders.len() < 4, "{holders:?}");

    for node in &holders {
        let leave = sim.request(*node, web, Request::Leave);
        sim.wait_for(leave);
    }
    let others = sim.others(&holders).into_iter();
    assert_eq!(
        others.filter(|node| sim.machines[*node].has_intact_archive(web.archive)).count(),
        2
    );
}

#[test]
fn node_with_the_only_reachable_copy_of_a_spec_does_not_leave() {
    let mut sim = Sim::with_seed(6).nodes(5).start();
    let web = sim.load(new_spec("web").scale(0));
    sim.run(secs(5));
    let (holders, others): (Vec<usize>, Vec<usize>) =
        (0..5).partition(|node| sim.machines[*node].has_intact_archive(web.archive));
    others.iter().for_each(|node| sim.report_archives_full(*node));
    sim.run(secs(5));
    holders[1..].iter().for_each(|node| sim.power_off(*node));
    sim.run(secs(30));

    let leave = sim.request(holders[0], web, Request::Leave);
    let outcome = format!("{:?}", sim.wait_for(leave));
    assert!(outcome.contains("no other available core node stores the release web"), "{outcome}");

    holders[1..].iter().for_each(|node| sim.power_on(*node));
    sim.run(secs(30));
    sim.request(holders[0], web, Request::Leave);
    sim.until(secs(90), "the node has left", |world| world.machines[holders[0]].has_left);
}

fn remove(sim: &mut Sim, through: usize, node: usize) -> Reply {
    let node = sim.machines[node].config.key;
    sim.command(through, Command::RemoveNode { node })
}

#[test]
fn removed_node_loses_instances_and_vote_even_after_full_restart() {
    let mut sim = Sim::with_seed(9).nodes(5).start();
    let db = sim.load(new_spec("db").exclusive());
    let removed = sim.starts(db)[0];
    let others = sim.others(&[removed]);
    // This node learns of the removal only after the restart.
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
fn node_needed_for_quorum_cannot_be_removed() {
    let mut sim = Sim::with_seed(10).start();
    assert_eq!(remove(&mut sim, 0, 0), Reply::Rejected(CommandRejection::SelfRemoval));
    assert!(matches!(remove(&mut sim, 0, 1), Reply::Acknowledged { .. }));
    assert!(matches!(
        remove(&mut sim, 0, 2),
        Reply::Rejected(CommandRejection::NeededForQuorum(_))
    ));
}

#[test]
fn wiped_first_node_rejoins_instead_of_bootstrapping() {
    let mut sim = Sim::with_seed(11).start();
    let web = sim.load(new_spec("web"));
    sim.power_off(0);
    sim.run(secs(30));
    sim.wipe_disk(0);
    sim.machines[0].config.seeds.clear();
    sim.machines[0].config.may_bootstrap = false;
    sim.power_on(0);
    sim.until_converged(secs(30));
    assert!(sim.has_spec(0, web));
}
