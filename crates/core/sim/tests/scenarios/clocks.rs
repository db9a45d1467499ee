//! Clocks that are wrong.

use conduct_sim::{Request, Sim, bundle, mins, secs};

const HOUR_MILLIS: i64 = 3_600_000;

#[test]
fn a_wall_clock_that_jumps_an_hour_changes_nothing_and_is_reported() {
    for by in [HOUR_MILLIS, -HOUR_MILLIS] {
        let mut sim = Sim::with_seed(1).start();
        let web = sim.load(bundle("web").scale(3));
        sim.set_wall_clock(1, by);
        sim.until(secs(10), "an event about the clock", |world| {
            world.coverage.times("clockSkew") > 0
        });
        sim.run(mins(2));
        assert!(sim.events("memberUnreachable").is_empty());
        assert!((0..3).all(|node| !sim.is_quarantined(node)));
        assert_eq!(sim.starts(web).len(), 3);
    }
}

#[test]
fn messages_that_have_waited_are_not_reported_as_a_wrong_clock() {
    let mut sim = Sim::with_seed(1).start();
    sim.pause_for(1, secs(12));
    sim.run(secs(10));
    assert_eq!(sim.events("clockSkew"), [0; 0]);
}

#[test]
fn the_later_of_two_commands_wins_though_the_earlier_came_through_a_fast_clock() {
    let mut sim = Sim::with_seed(2).start();
    let web = sim.load(bundle("web").scale(1));
    sim.set_wall_clock(1, HOUR_MILLIS);
    sim.request(1, web, Request::Scale(5));
    sim.run(secs(3));
    sim.ok(2, web, Request::Scale(2));
    sim.run(secs(2));
    assert!((0..3).all(|node| sim.desired_scale(node, web) == Some(2)));
}
