//! Paused daemons and machines.

use conduct_sim::{Pause, Request, Sim, bundle, hours, millis, mins, secs};

#[test]
fn a_daemon_that_pauses_for_a_second_now_and_then_stays_reachable() {
    let mut sim = Sim::with_seed(1).nodes(5).start();
    for _ in 0..20 {
        sim.pause_for(3, millis(900));
        sim.run(secs(15));
    }
    assert!(sim.events("memberUnreachable").is_empty());
}

#[test]
fn a_daemon_that_pauses_for_three_seconds_costs_no_start_and_no_stop() {
    let mut sim = Sim::with_seed(2).start();
    let web = sim.load(bundle("web").scale(3));
    sim.pause_for(2, secs(3));
    sim.until_gathered(secs(2));
    sim.run(mins(1));
    assert_eq!((sim.starts(web).len(), sim.ready(web)), (3, 3));
}

#[test]
fn a_daemon_that_goes_on_after_half_a_minute_accepts_nothing_before_it_has_caught_up() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(bundle("web").scale(3).per_node(2));
    sim.pause(2, Pause::Daemon);
    sim.run(secs(16));
    assert_eq!(sim.processes_on(&[2], web), 0, "its leases have expired");
    sim.until_ready(web, 3, secs(6));
    sim.run(secs(8));
    sim.resume(2);
    sim.run(millis(20));
    assert!(sim.is_quarantined(2));
    sim.until_gathered(secs(5));
    sim.run(secs(10));
    assert_eq!(sim.ready(web), 3);
}

#[test]
fn a_daemon_that_goes_on_after_five_minutes_brings_nothing_back_that_was_unloaded() {
    let mut sim = Sim::with_seed(4).start();
    let web = sim.load(bundle("web").scale(2));
    sim.pause(2, Pause::Daemon);
    sim.run(secs(20));
    sim.ok(0, web, Request::Scale(0));
    sim.run(secs(15));
    sim.ok(0, web, Request::Unload);
    sim.run(mins(4));
    sim.resume(2);
    sim.until_gathered(secs(5));
    sim.run(secs(5));
    assert!((0..3).all(|node| !sim.knows(node, web)));
}

#[test]
fn a_night_of_sleep_changes_nothing() {
    for (nodes, long) in [(5, mins(1)), (3, hours(8))] {
        let mut sim = Sim::with_seed(9).nodes(nodes).start();
        let web = sim.load(bundle("web").scale(2));
        sim.suspend_all_for(long);
        sim.until_gathered(secs(10));
        assert!(sim.events("memberDown").is_empty());
        sim.until_ready(web, 2, secs(30));
    }
}
