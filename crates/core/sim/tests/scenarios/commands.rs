//! Tests for concurrent commands and for crashes during a command.

use conduct_model::{RequestId, SpecId};
use conduct_node::{Command, CommandRejection, Reply};
use conduct_sim::{Outcome, Request, Sim, micros, millis, mins, new_spec, secs, trace};

fn scales(sim: &Sim, spec: SpecId) -> [Option<u32>; 3] {
    [0, 1, 2].map(|node| sim.desired_scale(node, spec))
}

#[test]
fn resent_request_is_idempotent() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.load(new_spec("web").per_node(3));
    let offset = sim.ok(0, web, Request::Offset(1));
    for node in [0, 1, 2, 1] {
        sim.resend(offset, node);
        sim.run(secs(3));
        assert_eq!(sim.outcome(offset), Outcome::Ok, "n{node} must return the same response");
    }
    assert_eq!(scales(&sim, web), [Some(2); 3]);
}

#[test]
fn unplaceable_spec_loads_and_reports_the_reason() {
    let mut sim = Sim::with_seed(7).start();
    let huge =
        sim.add_spec(new_spec("huge").configure(|builder| builder.needs.memory_bytes = 1 << 40));
    sim.ok(0, huge, Request::Load);
    sim.ok(0, huge, Request::Scale(1));
    sim.until(secs(2), "a reason", |world| world.coverage.hits("unplaced") > 0);
    assert!(sim.starts(huge).is_empty());
}

#[test]
fn concurrent_scale_requests_converge_on_one_winner() {
    for seed in 0..5 {
        let mut sim = Sim::with_seed(seed).start();
        let web = sim.load(new_spec("web").per_node(2));
        let two = sim.request(0, web, Request::Scale(2));
        let five = sim.request(2, web, Request::Scale(5));
        assert_eq!([sim.wait_for(two), sim.wait_for(five)], [Outcome::Ok, Outcome::Ok]);
        sim.run(secs(2));

        let scales = scales(&sim, web);
        assert!(scales == [Some(2); 3] || scales == [Some(5); 3], "{scales:?}");
    }
}

#[test]
fn sequential_commands_apply_in_order_across_nodes() {
    for seed in 0..8 {
        let mut sim = Sim::with_seed(seed).nodes(5).start();
        let web = sim.load(new_spec("web"));
        sim.ok(1, web, Request::Scale(2));
        sim.ok(3, web, Request::Offset(1));
        sim.ok(4, web, Request::Scale(4));
        sim.ok(2, web, Request::Offset(-1));
        sim.run(secs(2));
        assert_eq!(scales(&sim, web), [Some(3); 3], "seed {seed}");
    }
}

#[test]
fn unload_wins_over_concurrent_scale_and_stops_its_instances() {
    for seed in 0..5 {
        let mut sim = Sim::with_seed(seed).start();
        let web = sim.add_spec(new_spec("web"));
        sim.ok(0, web, Request::Load);
        sim.run(secs(3));

        let unload = sim.request(0, web, Request::Unload);
        sim.request(2, web, Request::Scale(2));
        let unloaded = sim.wait_for(unload);
        sim.run(secs(15));

        if unloaded == Outcome::Ok {
            assert_eq!(sim.processes_on(&[0, 1, 2], web), 0);
            assert!((0..3).all(|node| !sim.has_spec(node, web)));
        }
    }
}

#[test]
fn a_scale_request_that_races_an_unload_gets_a_prompt_and_definite_reply() {
    for (unloader, scaler, delay) in
        (0..9).flat_map(|pair| (0..24).map(move |delay| (pair / 3, pair % 3, delay)))
    {
        let mut sim = Sim::with_seed(delay).start();
        let web = sim.load(new_spec("web").scale(0));
        sim.run(secs(1));

        sim.request(unloader, web, Request::Unload);
        sim.run(micros(delay * 250));
        let sent_at = sim.now;
        let scale = delay as u32 % 2;
        let request = sim.request(scaler, web, Request::Scale(scale));
        let outcome = sim.wait_for(request);
        let is_definite = match &outcome {
            Outcome::Rejected(reason) => reason.contains("is not loaded"),
            outcome => *outcome == Outcome::Ok,
        };
        let took = sim.now.since(sent_at);
        assert!(
            is_definite && took < millis(200),
            "n{unloader} n{scaler} {delay}: {outcome:?} after {took}"
        );
        sim.run(secs(5));
    }
}

#[test]
fn load_survives_concurrent_unload() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.add_spec(new_spec("web"));
    sim.ok(0, web, Request::Load);
    sim.run(secs(5));
    let unload = sim.request(0, web, Request::Unload);
    let load = sim.request(2, web, Request::Load);
    assert_eq!([sim.wait_for(unload), sim.wait_for(load)], [Outcome::Ok, Outcome::Ok]);
    sim.run(secs(5));
    assert!((0..3).all(|node| sim.has_spec(node, web)));
}

#[test]
fn an_unloaded_spec_stays_gone_when_the_first_attempt_of_its_load_arrives() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.add_spec(new_spec("web"));
    sim.partition(&[2], &[0, 1]);
    let load = sim.request(2, web, Request::Load);
    sim.run(secs(1));
    assert!(sim.has_spec(2, web));
    sim.resend(load, 0);
    assert_eq!(sim.wait_for(load), Outcome::Ok);
    sim.run(secs(1));
    sim.ok(0, web, Request::Unload);
    sim.run(secs(15));

    let added = sim.events("specAdded");
    sim.heal();
    sim.run(secs(15));
    assert!((0..3).all(|node| !sim.has_spec(node, web)));
    assert_eq!(sim.events("specAdded"), added);

    sim.ok(2, web, Request::Load);
    sim.run(secs(2));
    assert!((0..3).all(|node| sim.has_spec(node, web)));
}

#[test]
fn concurrent_loads_of_one_spec_are_deduplicated() {
    let mut sim = Sim::with_seed(4).start();
    let web = sim.add_spec(new_spec("web"));
    let loads = [0, 1].map(|node| sim.request(node, web, Request::Load));
    assert!(loads.iter().all(|load| sim.wait_for(*load) == Outcome::Ok));
    sim.run(secs(5));
    assert!((0..3).all(|node| sim.views.of(node).specs.len() == 1));
    sim.ok(2, web, Request::Unload);
    sim.run(secs(2));
    assert!((0..3).all(|node| !sim.has_spec(node, web)));
}

#[test]
fn concurrent_offsets_both_apply() {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(new_spec("web").per_node(2));
    let offsets = [0, 2].map(|node| sim.request(node, web, Request::Offset(1)));
    assert!(offsets.iter().all(|offset| sim.wait_for(*offset) == Outcome::Ok));
    sim.run(secs(2));
    assert_eq!(scales(&sim, web), [Some(3); 3]);
}

#[test]
fn offsets_apply_once_whenever_the_owner_fails() {
    for step in 0..30 {
        let mut sim = Sim::with_seed(step).start();
        let web = sim.load(new_spec("web").per_node(8));
        let owner = *sim.events("owning").last().expect("the bundle runs");
        let client = (owner + 1) % 3;
        let offsets = [(); 5].map(|()| sim.request(client, web, Request::Offset(1)));
        sim.run(millis(step));
        sim.power_off(owner);

        assert!(offsets.iter().all(|offset| sim.wait_for(*offset) == Outcome::Ok), "{step}");
        assert_eq!(sim.desired_scale(client, web), Some(6), "{step}");
    }
}

#[test]
fn a_count_survives_more_loads_but_not_an_unload() {
    let mut sim = Sim::with_seed(5).start();
    let job = sim.add_spec(new_spec("job"));
    sim.ok(0, job, Request::Load);
    for node in 0..3 {
        sim.ok(node, job, Request::Drain(node));
    }
    sim.ok(0, job, Request::Scale(2));
    for round in 0..40 {
        sim.ok(round % 3, job, Request::Load);
    }
    sim.run(secs(2));
    assert_eq!(scales(&sim, job), [Some(2); 3]);

    sim.ok(1, job, Request::Unload);
    sim.ok(1, job, Request::Load);
    assert_eq!(sim.desired_scale(1, job), None);
    sim.run(secs(2));
    assert_eq!(scales(&sim, job), [None; 3]);
}

#[test]
fn concurrent_offsets_with_an_affinity_add_up() {
    let mut sim = Sim::with_seed(5).start();
    let db = sim.load(new_spec("db").scale(0));
    let web = sim.load(new_spec("web").scale(0));
    sim.run(secs(1));
    for node in 0..3 {
        let offset = Command::Offset { spec: web, by: 1, affinity: Some(db) };
        sim.send_request_once(node, RequestId::from_u128(node as u128 + 1_000), offset);
    }
    sim.run(secs(2));
    let desired = sim.view(0).unwrap().specs[&web].desired.unwrap();
    assert_eq!((desired.scale, desired.affinity), (3, Some(db)));
}

#[test]
fn a_scale_request_does_not_wait_for_gossip_on_any_node() {
    let mut sim = Sim::with_seed(5).nodes(7).start();
    let web = sim.load(new_spec("web").scale(0));
    for node in 0..7 {
        sim.run(secs(1));
        let request = sim.request(node, web, Request::Scale(0));
        sim.run(millis(25));
        assert_eq!(sim.outcome(request), Outcome::Ok, "n{node}");
    }
}

#[test]
fn a_decrement_at_zero_does_not_cancel_a_later_increment() {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(new_spec("web").scale(0));
    sim.ok(0, web, Request::Offset(-1));
    sim.ok(1, web, Request::Offset(1));
    sim.run(secs(2));
    assert_eq!(scales(&sim, web), [Some(1); 3]);
}

#[test]
fn an_unload_that_arrives_after_a_new_load_and_run_does_not_stop_the_bundle() {
    let mut has_arrived_late = false;
    for step in 0..12 {
        let mut sim = Sim::with_seed(5).start();
        let web = sim.load(new_spec("web").scale(0));
        sim.run(secs(2));
        sim.send_request_once(2, RequestId::from_u128(1), Command::Unload { spec: web });
        sim.run(millis(step));
        sim.partition(&[2], &[0, 1]);
        sim.run(secs(12));
        let is_loaded = |node| sim.view(node).unwrap().specs.contains_key(&web);
        has_arrived_late |= is_loaded(0) && !is_loaded(2);

        sim.ok(0, web, Request::Load);
        sim.ok(0, web, Request::Scale(1));
        sim.heal();
        sim.run(secs(15));
        assert_eq!(scales(&sim, web), [Some(1); 3], "cut after {step} ms");
    }
    assert!(has_arrived_late);
}

#[test]
fn acknowledged_load_survives_node_failure() {
    for step in 0..40 {
        let mut sim = Sim::with_seed(6).start();
        let web =
            sim.add_spec(new_spec("web").behavior(|behavior| behavior.archive_bytes = 100_000));
        let load = sim.request(0, web, Request::Load);
        sim.run(millis(step));
        let was_acknowledged = sim.outcome(load) == Outcome::Ok;
        sim.power_off(0);
        sim.run(secs(12));

        let is_known = |sim: &Sim| (1..3).all(|node| sim.has_spec(node, web));
        assert!(is_known(&sim) || !was_acknowledged, "died after {step} ms");
        if sim.wait_for(load) == Outcome::Ok {
            assert!(is_known(&sim), "died after {step} ms");
        }
    }
}

#[test]
fn repeated_load_and_unload_does_not_grow_state() {
    let mut sim = Sim::with_seed(8).start();
    let web = sim.add_spec(new_spec("web").behavior(|behavior| behavior.archive_bytes = 1_000));
    sim.power_off(2);
    sim.run(secs(12));

    for _ in 0..300 {
        sim.ok(0, web, Request::Load);
        sim.ok(1, web, Request::Unload);
    }
    sim.power_on(2);
    sim.until_converged(secs(10));
    sim.run(mins(1));

    for node in 0..3 {
        assert!(!sim.has_spec(node, web), "n{node}");
        let (records, digest) = sim.state_bytes(node);
        assert!(records < 64 << 10 && digest < 2 << 10, "{records} and {digest} bytes on n{node}");
    }
}

#[test]
fn event_stream_has_no_gaps_across_restarts_and_partitions() {
    let mut sim = Sim::with_seed(10).start();
    let web = sim.load(new_spec("web").scale(2));

    sim.partition(&[0], &[1, 2]);
    sim.run(secs(10));
    sim.kill_daemon(1);
    sim.run(secs(3));
    sim.start_daemon(1);
    sim.heal();
    sim.until_converged(secs(10));
    sim.ok(0, web, Request::Scale(3));
    sim.run(secs(20));

    let report = trace::check(vec![sim.trace.clone()]);
    assert_eq!(report.findings, []);
    assert!(report.events > 50);
}

#[test]
fn single_node_acknowledges_with_one_disk() {
    let mut sim = Sim::with_seed(11).nodes(1).start();
    let web = sim.load(new_spec("web"));
    assert_eq!(sim.ready(web), 1);
}

#[test]
fn unload_succeeds_as_soon_as_last_instance_exits() {
    for node in 0..3 {
        let mut sim = Sim::with_seed(12).start();
        let web = sim.load(new_spec("web").scale(3));
        let unload = sim.command(node, Command::Unload { spec: web });
        assert!(
            matches!(unload, Reply::Rejected(CommandRejection::StillRunning { .. })),
            "{unload:?}"
        );

        sim.ok(node, web, Request::Scale(0));
        sim.until(secs(20), "all instances have exited", |world| {
            let view = world.view(node).expect("the daemon is running");
            let mut instances = view.specs[&web].instances.values();
            instances.all(|instance| !instance.state.uses_capacity())
        });
        sim.ok(node, web, Request::Unload);
    }
}

#[test]
fn request_deduplication_survives_daemon_restart() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.load(new_spec("web"));
    let two = sim.ok(0, web, Request::Scale(2));
    sim.ok(1, web, Request::Scale(1));
    sim.kill_daemon(0);
    sim.start_daemon(0);
    sim.until_converged(secs(15));
    sim.resend(two, 0);
    sim.run(secs(3));
    assert_eq!(scales(&sim, web), [Some(1); 3]);
}

#[test]
fn resent_unload_does_not_undo_later_load() {
    let mut sim = Sim::with_seed(14).start();
    let web = sim.add_spec(new_spec("web"));
    sim.ok(0, web, Request::Load);
    let unload = sim.ok(0, web, Request::Unload);
    sim.ok(1, web, Request::Load);
    sim.run(secs(1));
    sim.resend(unload, 2);
    sim.run(secs(3));
    assert!((0..3).all(|node| sim.has_spec(node, web)));
}

#[test]
fn invalid_change_is_rejected_with_reason() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(new_spec("web"));
    let too_many = Command::Scale { spec: web, scale: 2_000, affinity: None };
    let rejection = CommandRejection::ScaleTooLarge { wanted: 2_000, max: 1_000 };
    assert_eq!(sim.command(0, too_many), Reply::Rejected(rejection));

    let other = sim.add_spec(new_spec("other"));
    let with_affinity = Command::Scale { spec: web, scale: 1, affinity: Some(other) };
    let rejection = CommandRejection::AffinityNotLoaded(other);
    assert_eq!(sim.command(0, with_affinity), Reply::Rejected(rejection));
}

#[test]
fn quorum_read_returns_missed_change() {
    let mut sim = Sim::with_seed(12).nodes(20).start();
    let web = sim.load(new_spec("web"));
    sim.ok(0, web, Request::Scale(2));
    let behind = (0..20).rfind(|node| sim.desired_scale(*node, web) == Some(1));
    let behind = behind.expect("gossip has not reached all nodes yet");
    assert_eq!(sim.command(behind, Command::ReadQuorum), Reply::Done);
    assert_eq!(sim.desired_scale(behind, web), Some(2));

    let others = sim.others(&[behind]);
    sim.partition(&[behind], &others);
    assert_eq!(
        sim.command(behind, Command::ReadQuorum),
        Reply::Rejected(CommandRejection::QuorumTimeout)
    );
}

#[test]
fn unload_removes_an_acknowledged_load_that_its_node_has_not_received() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.load(new_spec("web").scale(0));
    sim.run(secs(2));
    sim.partition(&[2], &[0, 1]);
    sim.ok(0, web, Request::Load);
    sim.heal();
    sim.ok(2, web, Request::Unload);
    sim.run(secs(5));
    assert_eq!([0, 1, 2].map(|node| sim.has_spec(node, web)), [false; 3]);
}

#[test]
fn a_secret_that_is_removed_during_a_key_rotation_stays_removed() {
    let mut sim = Sim::with_seed(7).start();
    for _ in 0..10 {
        sim.rotate_keys();
        sim.run(secs(2));
    }
    sim.end_faults();
    sim.run(secs(35));
    assert!(sim.checks.hits("a key rotation undoes no change to a secret") > 0);
}
