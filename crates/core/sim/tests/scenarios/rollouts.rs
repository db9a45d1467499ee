//! Rollouts replace releases without a gap, go back by themselves, and survive their owners.

use conduct_model::runtime::ExitStatus;
use conduct_model::{BundleId, RequestId, Span, Strategy, SystemName, Traffic};
use conduct_node::{
    Command, EndedRollout, RolloutFailure, RolloutRequest, RolloutResult, rollout_name,
};
use conduct_sim::{Moment, Pause, Request, Sim, Start, World, bundle, millis, secs};

fn system() -> SystemName {
    "web".parse().expect("a name")
}

/// A release that runs, and one that is loaded.
fn releases(scale: u32, start: Start) -> (Sim, BundleId, BundleId) {
    let mut sim = Sim::with_seed(5).start();
    let old = sim.load(bundle("web").scale(scale).per_node(10));
    let new = sim.load(bundle("web").scale(0).per_node(10).program(|it| it.start = start));
    sim.run(secs(1));
    (sim, old, new)
}

fn ready_after(time: u64) -> Start {
    Start::Ready(millis(time)..millis(time + 1))
}

fn deploy(sim: &mut Sim, new: BundleId, change: impl FnOnce(&mut RolloutRequest)) -> RequestId {
    let view = sim.view(0).expect("the node runs");
    let (command, id) = sim.rollout_command(&view, new, change);
    sim.command(0, command);
    id
}

fn result(world: &World, id: RequestId) -> Option<RolloutResult> {
    let view = (0..3).find_map(|node| world.view(node))?;
    Some(view.objects.get::<EndedRollout>(&rollout_name(&system(), id))?.result)
}

/// Runs until the rollout has ended. At least `minimum` instances of `releases` are ready meanwhile.
fn finish(
    sim: &mut Sim,
    id: RequestId,
    releases: &[BundleId],
    minimum: usize,
    limit: Moment,
) -> RolloutResult {
    sim.until(limit, "a result", |world| {
        assert!(releases.iter().map(|it| world.ready(*it)).sum::<usize>() >= minimum);
        result(world, id).is_some()
    });
    result(sim, id).expect("it has ended")
}

#[test]
fn ten_instances_are_replaced_in_five_seconds_without_a_gap() {
    let (mut sim, old, new) = releases(10, ready_after(200));
    let id = deploy(&mut sim, new, |_| ());
    assert_eq!(finish(&mut sim, id, &[old, new], 10, secs(5)), RolloutResult::Succeeded);
    sim.run(secs(3));
    assert_eq!(
        [old, new].map(|it| (sim.ready(it), sim.desired_scale(1, it))),
        [(0, Some(0)), (10, Some(10))]
    );
}

#[test]
fn an_owner_that_wakes_after_the_deadline_does_not_report_a_rollback() {
    let (mut sim, old, new) = releases(3, ready_after(2_000));
    let id = deploy(&mut sim, new, |it| it.plan.deadline = Span::secs(20));
    sim.run(secs(1));
    let owner = *sim.events("owning").last().expect("an owner");
    sim.pause(owner, Pause::Daemon);
    sim.run(secs(40));
    sim.resume(owner);
    sim.run(secs(10));
    assert_eq!(sim.events("rolloutFailed"), [0; 0]);
    assert_eq!((result(&sim, id), sim.ready(old)), (Some(RolloutResult::Succeeded), 0));
}

#[test]
fn a_restart_replaces_every_instance_without_a_gap_even_if_all_nodes_have_one() {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(bundle("web").scale(3));
    sim.run(secs(1));
    let before = sim.instances_on(&[0, 1, 2], web);
    let id = deploy(&mut sim, web, |_| ());
    assert_eq!(finish(&mut sim, id, &[web], 3, secs(15)), RolloutResult::Succeeded);
    sim.run(secs(10));
    let after = sim.instances_on(&[0, 1, 2], web);
    assert!(after.iter().all(|it| !before.contains(it)));
    assert_eq!(after.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn a_release_that_crashes_or_hangs_changes_nothing() {
    for start in [Start::Exits(millis(50)..millis(60), ExitStatus::Code(1)), Start::NeverReady] {
        let limit = if start == Start::NeverReady { secs(32) } else { secs(2) };
        let (mut sim, old, new) = releases(3, start);
        let id = deploy(&mut sim, new, |it| it.plan.deadline = Span::secs(30));
        assert!(matches!(finish(&mut sim, id, &[old], 3, limit), RolloutResult::RolledBack(_)));
        assert_eq!((sim.starts(old).len(), sim.running_of(new).count()), (3, 0));
    }
}

#[test]
fn a_killed_instance_does_not_wait_for_a_release_that_never_gets_ready() {
    let (mut sim, old, new) = releases(3, Start::NeverReady);
    sim.ok(0, new, Request::Scale(1));
    sim.run(secs(10));
    let (node, instance) = sim.instances_on(&[0, 1, 2], old)[0];
    sim.kill_instance(node, instance);
    sim.until_ready(old, 2, secs(1));
    sim.until_ready(old, 3, secs(3));
}

#[test]
fn a_canary_that_answers_with_errors_loses_its_requests_at_once() {
    let (mut sim, old, new) = releases(3, ready_after(200));
    let canary =
        Strategy::Canary { steps: vec![5, 50], interval: Span::secs(60), is_sticky: false };
    let id = deploy(&mut sim, new, |it| it.plan.strategy = canary);
    sim.run(secs(5));
    let view = sim.view(1).expect("the node runs");
    assert_eq!([old, new].map(|it| view.traffic_percent(it)), [Some(95), Some(5)]);
    let traffic = Traffic { requests: 20, errors: 20, ..Traffic::default() };
    sim.command(2, Command::Traffic(vec![(new, traffic)]));
    let result = finish(&mut sim, id, &[old], 3, secs(5));
    assert!(
        matches!(result, RolloutResult::RolledBack(RolloutFailure::Errors { .. })),
        "{result:?}"
    );
}

#[test]
fn a_second_rollout_is_refused_unless_it_is_queued() {
    let (mut sim, old, new) = releases(3, ready_after(200));
    let first = deploy(&mut sim, new, |_| ());
    let refused = deploy(&mut sim, new, |_| ());
    let third = sim.load(bundle("web").scale(0).per_node(10));
    let queued = deploy(&mut sim, third, |it| it.is_queued = true);
    assert_eq!(finish(&mut sim, queued, &[old, new, third], 3, secs(20)), RolloutResult::Succeeded);
    assert_eq!(result(&sim, refused), Some(RolloutResult::Refused { running: first }));
    sim.run(secs(3));
    assert_eq!([old, new, third].map(|it| sim.ready(it)), [0, 0, 3]);
}

#[test]
fn a_rollout_goes_on_when_any_node_dies_at_any_moment() {
    for (node, after) in (0..3).flat_map(|node| (0..8).map(move |step| (node, millis(step * 400))))
    {
        let (mut sim, _, new) = releases(3, ready_after(200));
        let id = deploy(&mut sim, new, |_| ());
        sim.run(after);
        sim.power_off(node);
        assert_eq!(
            finish(&mut sim, id, &[], 0, secs(15)),
            RolloutResult::Succeeded,
            "n{node} {after}"
        );
        sim.until_ready(new, 3, secs(10));
    }
}

#[test]
fn a_canary_that_waits_for_longer_than_the_deadline_survives_a_short_cut() {
    let (mut sim, old, new) = releases(3, ready_after(200));
    let id = deploy(&mut sim, new, |it| {
        it.plan.strategy =
            Strategy::Canary { steps: vec![5], interval: Span::secs(60), is_sticky: false };
        it.plan.deadline = Span::secs(20);
    });
    sim.run(secs(38));
    let (node, others) = (sim.starts(new)[0], sim.others(&sim.starts(new)));
    sim.cut(&[node], &others);
    sim.run(secs(3));
    sim.heal();
    assert_eq!(finish(&mut sim, id, &[old, new], 2, secs(100)), RolloutResult::Succeeded);
}

#[test]
fn a_first_release_has_succeeded_only_when_all_its_instances_are_ready() {
    let (mut sim, _, new) = releases(0, ready_after(3_000));
    let id = deploy(&mut sim, new, |it| it.scale = Some(3));
    assert_eq!(finish(&mut sim, id, &[], 0, secs(15)), RolloutResult::Succeeded);
    assert_eq!(sim.ready(new), 3);
}

#[test]
fn a_canary_survives_errors_that_the_old_release_has_too() {
    let (mut sim, old, new) = releases(3, ready_after(200));
    let canary = Strategy::Canary { steps: vec![50], interval: Span::secs(10), is_sticky: false };
    let id = deploy(&mut sim, new, |it| it.plan.strategy = canary);
    sim.run(secs(5));
    let traffic = Traffic { requests: 40, errors: 20, ..Traffic::default() };
    sim.command(2, Command::Traffic(vec![(new, traffic.clone()), (old, traffic)]));
    assert_eq!(finish(&mut sim, id, &[old, new], 3, secs(20)), RolloutResult::Succeeded);
}
