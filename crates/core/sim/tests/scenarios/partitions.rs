//! Cuts of every shape.

use conduct_sim::{Outcome, Request, Sim, World, bundle, hours, millis, mins, secs};

fn are_quarantined(world: &World, nodes: &[usize]) -> bool {
    nodes.iter().all(|node| world.views.of(*node).quarantined)
}

#[test]
fn a_cut_off_minority_stops_its_instances_and_the_majority_replaces_them() {
    let mut sim = Sim::with_seed(7).nodes(5).start();
    let web = sim.load(bundle("web").scale(4).per_node(2));
    sim.cut(&[0, 1], &[2, 3, 4]);
    sim.run(secs(16));
    assert_eq!(sim.processes_on(&[0, 1], web), 0);
    assert_eq!(sim.ready_on(&[2, 3, 4], web), 4);
}

#[test]
fn one_of_three_that_is_cut_off_refuses_changes_and_the_others_go_on() {
    for seed in 0..4 {
        let mut sim = Sim::with_seed(seed).start();
        let web = sim.load(bundle("web").scale(3).per_node(2));
        sim.cut(&[2], &[0, 1]);
        sim.until(secs(4), "its quarantine", |world| are_quarantined(world, &[2]));
        sim.run(secs(4));
        sim.ok(0, web, Request::Scale(2));
        sim.run(secs(52));
        assert_eq!(sim.processes_on(&[2], web), 0);
        sim.heal();
        sim.until_gathered(secs(5));
        sim.run(secs(10));
        assert_eq!(sim.ready(web), 2);
    }
}

#[test]
fn both_nodes_of_a_minority_of_two_know_that_they_are_one() {
    for seed in 0..4 {
        let mut sim = Sim::with_seed(seed).nodes(5).start();
        sim.cut(&[3, 4], &[0, 1, 2]);
        sim.until(secs(4), "both in quarantine", |world| are_quarantined(world, &[3, 4]));
        sim.run(secs(20));
        assert!((0..3).all(|node| !sim.is_quarantined(node)));
        sim.heal();
        sim.until_gathered(secs(5));
    }
}

#[test]
fn of_two_halves_the_one_with_the_lowest_key_goes_on() {
    for (seed, first, second) in [(3, vec![0], vec![1]), (5, vec![0, 3], vec![1, 2])] {
        let mut sim = Sim::with_seed(seed).nodes(first.len() + second.len()).start();
        sim.cut(&first, &second);
        sim.run(secs(6));
        assert!(first.iter().all(|node| !sim.is_quarantined(*node)));
        assert!(are_quarantined(&sim, &second));
        sim.heal();
        sim.until_gathered(secs(5));
    }
}

#[test]
fn three_single_nodes_accept_nothing_and_come_together_by_themselves() {
    let mut sim = Sim::with_seed(4).start();
    let web = sim.load(bundle("web").scale(3));
    let kept = sim.load(bundle("mail").scale(3).kept_in_quarantine());
    let all = [0, 1, 2];
    sim.cut(&all, &all);
    sim.until(secs(4), "all in quarantine", |world| are_quarantined(world, &all));
    let refused = sim.request(1, web, Request::Scale(1));
    sim.run(secs(12));
    assert_ne!(sim.outcome(refused), Outcome::Ok);
    assert_eq!(sim.processes_on(&all, web), 0);
    assert_eq!(sim.processes_on(&all, kept), 3, "as its bundle asks for");
    sim.heal();
    sim.until_gathered(secs(5));
}

#[test]
fn one_of_ten_knows_within_four_seconds_that_it_is_alone() {
    for seed in 0..3 {
        let mut sim = Sim::with_seed(seed).nodes(10).start();
        let others = sim.others(&[9]);
        sim.cut(&[9], &others);
        sim.until(secs(4), "its quarantine", |world| are_quarantined(world, &[9]));
    }
}

#[test]
fn a_node_that_one_other_cannot_reach_is_probed_through_a_third() {
    let mut sim = Sim::with_seed(7).nodes(4).start();
    let web = sim.load(bundle("web").scale(4));
    sim.cut_one_way(&[0], &[1]);
    sim.run(mins(2));
    assert!(sim.events("memberDown").is_empty());
    assert!(sim.events("memberUnreachable").len() <= 2);
    assert_eq!(sim.starts(web).len(), 4);
}

#[test]
fn a_node_that_sends_packets_but_receives_none_soon_gets_no_requests() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.load(bundle("web").scale(3));
    sim.cut_one_way(&[1, 2], &[0]);
    sim.until(secs(8), "both sides agree", |world| {
        let served = |node: usize| {
            let instances = world.views.of(node).instances.values();
            instances.filter(|seen| seen.bundle == web && seen.serves).count()
        };
        are_quarantined(world, &[0]) && served(1) == 2 && served(2) == 2
    });
}

#[test]
fn two_nodes_that_reach_each_other_only_through_a_third_stay_members_and_in_sync() {
    let mut sim = Sim::with_seed(8).start();
    let web = sim.load(bundle("web").scale(3));
    sim.cut(&[1], &[2]);
    sim.run(mins(3));
    assert!(sim.events("memberDown").is_empty());
    sim.ok(1, web, Request::Scale(2));
    sim.run(secs(10));
    assert_eq!(sim.desired_scale(2, web), Some(2));
    assert_eq!(sim.starts(web).len(), 3, "nothing was restarted");
}

#[test]
fn where_every_node_reaches_another_majority_no_node_is_down_and_all_get_changes() {
    let mut sim = Sim::with_seed(9).nodes(5).start();
    (0..5).for_each(|node| sim.cut(&[node], &[(node + 2) % 5]));
    let web = sim.add_bundle(bundle("web"));
    sim.run(secs(10));
    assert!(sim.events("memberDown").is_empty());
    assert!((0..5).all(|node| !sim.is_quarantined(node)));
    sim.ok(0, web, Request::Load);
    sim.run(secs(10));
    assert!((0..5).all(|node| sim.knows(node, web)));
}

#[test]
fn a_node_that_flaps_every_second_moves_at_most_two_instances() {
    let mut sim = Sim::with_seed(10).start();
    let web = sim.load(bundle("web").scale(3).per_node(2));
    for _ in 0..60 {
        sim.cut(&[2], &[0, 1]);
        sim.run(secs(1));
        sim.heal();
        sim.run(secs(1));
    }
    assert!(sim.starts(web).len() <= 5, "{:?}", sim.starts(web));
    sim.until_gathered(secs(15));
}

#[test]
fn a_node_that_flaps_slowly_costs_at_most_a_move_each_time() {
    let mut sim = Sim::with_seed(11).start();
    let web = sim.load(bundle("web").scale(3).per_node(2));
    for _ in 0..10 {
        sim.cut(&[2], &[0, 1]);
        sim.run(secs(10));
        sim.heal();
        sim.run(secs(10));
    }
    assert!(sim.starts(web).len() <= 3 + 10, "{:?}", sim.starts(web));
}

#[test]
fn a_command_that_is_cut_anywhere_on_its_way_happened_once_or_not_at_all() {
    for step in 0..40 {
        let mut sim = Sim::with_seed(12).start();
        let web = sim.load(bundle("web"));
        let offset = sim.request(1, web, Request::Offset(1));
        sim.run(millis(step));
        sim.cut(&[1], &[0, 2]);
        sim.run(secs(6));
        sim.heal();
        sim.until_gathered(secs(10));
        let outcome = sim.wait_for(offset);
        sim.run(secs(15));
        let scale = sim.desired_scale(0, web);
        let allowed: &[u32] = match outcome {
            Outcome::Ok => &[2],
            Outcome::Refused(_) => &[1],
            _ => &[1, 2],
        };
        assert!(scale.is_some_and(|scale| allowed.contains(&scale)), "{scale:?} after {step} ms");
    }
}

#[test]
fn however_members_come_and_go_during_a_cut_there_are_never_two_majorities() {
    // Every cut of up to five nodes, with a node that joins on one side and one that restarts
    // there.
    for nodes in 2..=5 {
        for side in 1..(1_usize << nodes) - 1 {
            let (here, there): (Vec<usize>, Vec<usize>) =
                (0..nodes).partition(|node| side >> node & 1 == 1);
            for (near, far) in [(&here, &there), (&there, &here)] {
                let mut sim = Sim::with_seed((nodes * 100 + side) as u64).nodes(nodes).start();
                let web = sim.load(bundle("web"));
                sim.cut(&here, &there);
                let newcomer = sim.join_by(near);
                sim.cut(&[newcomer], far);
                sim.run(secs(8));
                sim.kill_daemon(near[0]);
                for node in sim.others(&[near[0], newcomer]) {
                    sim.request(node, web, Request::Offset(1));
                }
                sim.run(secs(6));
                sim.start_daemon(near[0]);
                sim.heal();
                sim.run(secs(6));
            }
        }
    }
}

#[test]
fn after_most_nodes_have_lost_power_the_rest_refuse_changes_until_enough_are_back() {
    let mut sim = Sim::with_seed(14).nodes(5).start();
    let web = sim.load(bundle("web").scale(5));
    (2..5).for_each(|node| sim.power_off(node));
    sim.run(secs(5));
    assert!(are_quarantined(&sim, &[0, 1]));
    assert_eq!(sim.ready_on(&[0, 1], web), 2, "they serve until their leases expire");
    (2..5).for_each(|node| sim.power_on(node));
    sim.until_gathered(secs(10));
    sim.until_ready(web, 5, secs(20));
}

#[test]
fn a_node_that_was_cut_off_for_more_than_a_day_brings_nothing_back() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(bundle("web"));
    let mail = sim.load(bundle("mail"));
    sim.cut(&[2], &[0, 1]);
    sim.run(secs(20));
    sim.ok(0, web, Request::Scale(0));
    sim.run(secs(20));
    sim.ok(0, web, Request::Unload);
    sim.suspend_all_for(hours(25));
    sim.run(secs(20));
    sim.heal();
    sim.until_gathered(secs(5));
    sim.run(secs(10));
    assert!((0..3).all(|node| !sim.knows(node, web) && sim.knows(node, mail)));
}

#[test]
fn links_that_clog_and_clear_in_any_order_leave_all_in_agreement() {
    let mut sim = Sim::with_seed(18).nodes(5).start();
    let web = sim.load(bundle("web").scale(3));
    for (from, to) in [(0, 1), (3, 2), (4, 0), (1, 4)] {
        sim.clog(&[from], &[to], true);
        sim.run(millis(700));
    }
    sim.ok(2, web, Request::Scale(2));
    for (from, to) in [(4, 0), (0, 1), (1, 4), (3, 2)] {
        sim.clog(&[from], &[to], false);
        sim.run(millis(900));
    }
    sim.until_gathered(secs(5));
    sim.run(secs(15));
    assert_eq!(sim.ready(web), 2);
}

#[test]
fn a_cut_that_heals_while_leases_expire_costs_no_other_instance() {
    let mut sim = Sim::with_seed(19).start();
    let web = sim.load(bundle("web").scale(3));
    sim.cut(&[2], &[0, 1]);
    sim.run(secs(12) + millis(500));
    sim.heal();
    sim.until_gathered(secs(5));
    sim.run(secs(20));
    assert_eq!((sim.ready(web), sim.processes_on(&[0, 1, 2], web)), (3, 3));
}
