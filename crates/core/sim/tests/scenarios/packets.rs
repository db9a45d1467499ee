//! Packets that are lost, doubled, late, changed, or sent by an attacker.

use conduct_sim::{Conditions, PerMillion, Request, Sim, bundle, millis, mins, secs};

#[test]
fn with_5_percent_packet_loss_no_node_is_declared_down() {
    let mut sim = Sim::with_seed(1).nodes(5).start();
    sim.set_conditions(Conditions::losing(PerMillion::percent(5)));
    sim.run(mins(30));
    assert!(sim.events("memberDown").is_empty());
    assert!(sim.events("memberUnreachable").len() <= 1);
}

#[test]
fn with_20_percent_packet_loss_only_dead_nodes_are_declared_down() {
    let mut sim = Sim::with_seed(2).nodes(5).start();
    sim.set_conditions(Conditions::losing(PerMillion::percent(20)));
    sim.run(mins(10));
    assert!(sim.events("memberDown").is_empty());
    sim.power_off(4);
    sim.until(secs(4), "four who call it unreachable", |world| {
        (0..4).all(|node| !world.views.of(node).is_reachable(4))
    });
}

#[test]
fn with_every_second_packet_lost_nothing_breaks_for_good() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(bundle("web").scale(2));
    sim.set_conditions(Conditions::losing(PerMillion::percent(50)));
    sim.run(mins(2));
    sim.heal();
    sim.until_gathered(secs(10));
    sim.until_ready(web, 2, secs(30));
}

#[test]
fn with_a_latency_of_fifty_milliseconds_no_node_is_declared_down() {
    let mut sim = Sim::with_seed(4).start();
    sim.set_conditions(Conditions { latency: millis(15), jitter: millis(20), ..Conditions::LAN });
    sim.run(mins(10));
    assert!(sim.events("memberDown").is_empty());
}

#[test]
fn a_large_cluster_with_full_queues_suspects_nobody_and_notices_a_dead_node_soon_afterwards() {
    let mut sim = Sim::with_seed(6).nodes(20).start();
    for jitter in [50, 100, 200, 400, 600] {
        sim.set_conditions(Conditions { jitter: millis(jitter), ..Conditions::LAN });
        sim.run(secs(4));
    }
    sim.run(secs(20));
    assert_eq!(sim.events("peerDistrusted"), [0; 0]);
    assert_eq!(sim.events("memberUnreachable"), [0; 0]);
    sim.set_conditions(Conditions::LAN);
    sim.run(secs(20));
    sim.power_off(19);
    sim.until(secs(4), "all call it unreachable", |world| {
        (0..19).all(|node| !world.views.of(node).is_reachable(19))
    });
}

#[test]
fn lost_packets_slow_a_large_cluster_down_only_a_little() {
    let mut sim = Sim::with_seed(7).nodes(20).start();
    sim.set_conditions(Conditions::losing(PerMillion::percent(10)));
    sim.run(mins(1));
    let slowdowns = Vec::from_iter((0..20).map(|it| sim.node(it).unwrap().slowdown()));
    assert!(slowdowns.iter().sum::<u32>() <= 4 * 20, "{slowdowns:?}");
}

#[test]
fn doubled_and_reordered_packets_change_nothing_in_the_end() {
    let messy = Conditions {
        duplicates: PerMillion::percent(50),
        reorders: PerMillion::percent(50),
        reorder_by: secs(2),
        ..Conditions::LAN
    };
    let [clean, messy] = [Conditions::LAN, messy].map(|conditions| {
        let mut sim = Sim::with_seed(5).start();
        sim.set_conditions(conditions);
        let web = sim.load(bundle("web").scale(2));
        sim.ok(1, web, Request::Offset(1));
        sim.ok(2, web, Request::Scale(1));
        sim.ok(0, web, Request::Offset(1));
        sim.run(secs(20));
        (sim.desired_scale(0, web), sim.views.of(0).instances.len())
    });
    assert_eq!(clean, messy);
}

#[test]
fn packets_that_are_sent_again_later_or_after_a_restart_change_nothing() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.load(bundle("web").scale(2));
    sim.attack(true);
    for node in 0..3 {
        sim.run(mins(1));
        sim.kill_daemon(node);
        sim.run(secs(2));
        sim.start_daemon(node);
        sim.run(secs(10));
    }
    let refused = sim.coverage.times("replay refused");
    assert!(refused > 10, "{refused} packets were refused");
    sim.attack(false);
    sim.until_gathered(secs(5));
    assert_eq!(sim.ready(web), 2);
}
