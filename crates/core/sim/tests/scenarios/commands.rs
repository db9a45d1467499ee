//! Concurrent commands, and nodes that crash during a command.

use conduct_model::BundleId;
use conduct_node::{Command, Refusal, Reply};
use conduct_sim::{Outcome, Request, Sim, bundle, millis, mins, secs, trace};

fn scales(sim: &Sim, bundle: BundleId) -> [Option<u32>; 3] {
    [0, 1, 2].map(|node| sim.desired_scale(node, bundle))
}

#[test]
fn a_request_that_is_repeated_has_one_effect() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.load(bundle("web").per_node(3));
    let offset = sim.ok(0, web, Request::Offset(1));
    for node in [0, 1, 2, 1] {
        sim.repeat(offset, node);
        sim.run(secs(3));
        assert_eq!(sim.outcome(offset), Outcome::Ok, "the same answer from n{node}");
    }
    assert_eq!(scales(&sim, web), [Some(2); 3]);
}

#[test]
fn a_bundle_that_fits_nowhere_is_loaded_and_says_why_it_does_not_run() {
    let mut sim = Sim::with_seed(7).start();
    let huge = sim.add_bundle(bundle("huge").describe(|d| d.needs.memory_bytes = 1 << 40));
    sim.ok(0, huge, Request::Load);
    sim.ok(0, huge, Request::Scale(1));
    sim.until(secs(2), "a reason", |world| world.coverage.times("unplaced") > 0);
    assert!(sim.starts(huge).is_empty());
}

#[test]
fn of_two_scales_at_the_same_time_one_wins_everywhere() {
    for seed in 0..5 {
        let mut sim = Sim::with_seed(seed).start();
        let web = sim.load(bundle("web").per_node(2));
        let two = sim.request(0, web, Request::Scale(2));
        let five = sim.request(2, web, Request::Scale(5));
        assert_eq!([sim.wait_for(two), sim.wait_for(five)], [Outcome::Ok, Outcome::Ok]);
        sim.run(secs(2));
        let scales = scales(&sim, web);
        assert!(scales == [Some(2); 3] || scales == [Some(5); 3], "{scales:?}");
        assert!(!sim.events("superseded").is_empty(), "the loser is told");
    }
}

#[test]
fn commands_in_a_row_count_from_the_one_before_through_whichever_node_they_come() {
    for seed in 0..8 {
        let mut sim = Sim::with_seed(seed).nodes(5).start();
        let web = sim.load(bundle("web"));
        sim.ok(1, web, Request::Scale(2));
        sim.ok(3, web, Request::Offset(1));
        sim.ok(4, web, Request::Scale(4));
        sim.ok(2, web, Request::Offset(-1));
        sim.run(secs(2));
        assert_eq!(scales(&sim, web), [Some(3); 3], "seed {seed}");
    }
}

#[test]
fn an_unload_beats_a_run_and_what_had_started_is_stopped() {
    for seed in 0..5 {
        let mut sim = Sim::with_seed(seed).start();
        let web = sim.add_bundle(bundle("web"));
        sim.ok(0, web, Request::Load);
        sim.run(secs(3));
        let unload = sim.request(0, web, Request::Unload);
        sim.request(2, web, Request::Scale(2));
        let unloaded = sim.wait_for(unload);
        sim.run(secs(15));
        if unloaded == Outcome::Ok {
            assert_eq!(sim.processes_on(&[0, 1, 2], web), 0);
            assert!((0..3).all(|node| !sim.knows(node, web)));
        }
    }
}

#[test]
fn a_load_that_an_unload_had_not_seen_stays() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.add_bundle(bundle("web"));
    sim.ok(0, web, Request::Load);
    sim.run(secs(5));
    let unload = sim.request(0, web, Request::Unload);
    let load = sim.request(2, web, Request::Load);
    assert_eq!([sim.wait_for(unload), sim.wait_for(load)], [Outcome::Ok, Outcome::Ok]);
    sim.run(secs(5));
    assert!((0..3).all(|node| sim.knows(node, web)));
}

#[test]
fn two_loads_of_one_bundle_are_one_bundle() {
    let mut sim = Sim::with_seed(4).start();
    let web = sim.add_bundle(bundle("web"));
    let loads = [0, 1].map(|node| sim.request(node, web, Request::Load));
    assert!(loads.iter().all(|load| sim.wait_for(*load) == Outcome::Ok));
    sim.run(secs(5));
    assert!((0..3).all(|node| sim.views.of(node).bundles.len() == 1));
    sim.ok(2, web, Request::Unload);
    sim.run(secs(2));
    assert!((0..3).all(|node| !sim.knows(node, web)));
}

#[test]
fn two_offsets_at_the_same_time_both_count() {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(bundle("web").per_node(2));
    let offsets = [0, 2].map(|node| sim.request(node, web, Request::Offset(1)));
    assert!(offsets.iter().all(|offset| sim.wait_for(*offset) == Outcome::Ok));
    sim.run(secs(2));
    assert_eq!(scales(&sim, web), [Some(3); 3]);
}

#[test]
fn what_a_node_acknowledged_before_it_died_holds() {
    for step in 0..40 {
        let mut sim = Sim::with_seed(6).start();
        let web = sim.add_bundle(bundle("web").program(|p| p.archive_bytes = 100_000));
        let load = sim.request(0, web, Request::Load);
        sim.run(millis(step));
        let was_acknowledged = sim.outcome(load) == Outcome::Ok;
        sim.power_off(0);
        sim.run(secs(12));
        let is_known = |sim: &Sim| (1..3).all(|node| sim.knows(node, web));
        assert!(is_known(&sim) || !was_acknowledged, "died after {step} ms");
        if sim.wait_for(load) == Outcome::Ok {
            assert!(is_known(&sim), "died after {step} ms");
        }
    }
}

#[test]
fn loading_and_unloading_for_long_leaves_nothing_behind() {
    let mut sim = Sim::with_seed(8).start();
    let web = sim.add_bundle(bundle("web").program(|p| p.archive_bytes = 1_000));
    sim.power_off(2);
    sim.run(secs(12));
    for _ in 0..300 {
        sim.ok(0, web, Request::Load);
        sim.ok(1, web, Request::Unload);
    }
    sim.power_on(2);
    sim.until_gathered(secs(10));
    sim.run(mins(1));
    for node in 0..3 {
        assert!(!sim.knows(node, web), "n{node}");
        let (records, digest) = sim.state_bytes(node);
        assert!(records < 64 << 10 && digest < 2 << 10, "{records} and {digest} bytes on n{node}");
    }
}

#[test]
fn events_go_on_without_gaps_through_restarts_and_cuts() {
    let mut sim = Sim::with_seed(10).start();
    let web = sim.load(bundle("web").scale(2));
    sim.cut(&[0], &[1, 2]);
    sim.run(secs(10));
    sim.kill_daemon(1);
    sim.run(secs(3));
    sim.start_daemon(1);
    sim.heal();
    sim.until_gathered(secs(10));
    sim.ok(0, web, Request::Scale(3));
    sim.run(secs(20));
    let report = trace::check(vec![sim.trace.clone()]);
    assert_eq!(report.findings, []);
    assert!(report.events > 50);
}

#[test]
fn a_node_that_is_alone_acknowledges_on_its_one_disk() {
    let mut sim = Sim::with_seed(11).nodes(1).start();
    let web = sim.load(bundle("web"));
    assert_eq!(sim.ready(web), 1);
}

#[test]
fn a_client_that_saw_the_last_instance_end_may_unload_at_once() {
    for node in 0..3 {
        let mut sim = Sim::with_seed(12).start();
        let web = sim.load(bundle("web").scale(3));
        let unload = sim.command(node, Command::Unload { bundle: web });
        assert!(matches!(unload, Reply::Refused(Refusal::StillRunning { .. })), "{unload:?}");
        sim.ok(node, web, Request::Scale(0));
        sim.until(secs(20), "an end of all instances", |world| {
            let view = world.view(node).expect("its daemon runs");
            let mut instances = view.bundles[&web].instances.values();
            instances.all(|it| !it.state.takes_room())
        });
        sim.ok(node, web, Request::Unload);
    }
}

#[test]
fn a_request_is_remembered_when_its_daemon_restarts() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.load(bundle("web"));
    let two = sim.ok(0, web, Request::Scale(2));
    sim.ok(1, web, Request::Scale(1));
    sim.kill_daemon(0);
    sim.start_daemon(0);
    sim.until_gathered(secs(15));
    sim.repeat(two, 0);
    sim.run(secs(3));
    assert_eq!(scales(&sim, web), [Some(1); 3]);
}

#[test]
fn an_unload_that_is_repeated_leaves_a_later_load_alone() {
    let mut sim = Sim::with_seed(14).start();
    let web = sim.add_bundle(bundle("web"));
    sim.ok(0, web, Request::Load);
    let unload = sim.ok(0, web, Request::Unload);
    sim.ok(1, web, Request::Load);
    sim.run(secs(1));
    sim.repeat(unload, 2);
    sim.run(secs(3));
    assert!((0..3).all(|node| sim.knows(node, web)));
}

#[test]
fn a_change_that_cannot_be_made_is_refused_with_the_reason() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(bundle("web"));
    let too_many = Command::Scale { bundle: web, scale: 2_000, affinity: None };
    let refusal = Refusal::ScaleSize { wanted: 2_000, max: 1_000 };
    assert_eq!(sim.command(0, too_many), Reply::Refused(refusal));
    let other = sim.add_bundle(bundle("other"));
    let beside = Command::Scale { bundle: web, scale: 1, affinity: Some(other) };
    let refusal = Refusal::AffinityNotLoaded(other);
    assert_eq!(sim.command(0, beside), Reply::Refused(refusal));
}

#[test]
fn after_a_quorum_read_a_node_knows_a_change_that_it_had_missed() {
    let mut sim = Sim::with_seed(12).nodes(20).start();
    let web = sim.load(bundle("web"));
    sim.ok(0, web, Request::Scale(2));
    let behind = (0..20).rfind(|node| sim.desired_scale(*node, web) == Some(1));
    let behind = behind.expect("gossip has not reached all nodes yet");
    assert_eq!(sim.command(behind, Command::ReadQuorum), Reply::Done);
    assert_eq!(sim.desired_scale(behind, web), Some(2));

    let others = sim.others(&[behind]);
    sim.cut(&[behind], &others);
    assert_eq!(sim.command(behind, Command::ReadQuorum), Reply::Refused(Refusal::QuorumSilent));
}
