//! An apply goes on without its client and its owner, and ends as the new or the old project.

use conduct_model::runtime::ClaimedName;
use conduct_model::{BundleId, RequestId, SortedMap, Span, Wall};
use conduct_node::{
    Apply, ApplyAsk, ApplyFailure, ApplyResult, Command, EndedRollout, Refusal, Reply,
    RolloutAction, RolloutCommand, Secret, View,
};
use conduct_sim::projects::{PROJECT, SERVICES};
use conduct_sim::{Request, Sim, Start, World, bundle, millis, secs};

pub(crate) type Releases = SortedMap<&'static str, (BundleId, u32)>;

/// New releases of all services, with a new secret.
pub(crate) fn prepare(sim: &mut Sim, broken: &str) -> (Releases, RequestId) {
    let releases = SERVICES.map(|(name, _)| {
        let replicas = if ["db", "migrate"].contains(&name) { 1 } else { 2 };
        (name, (sim.publish_service(0, name, name == broken), replicas))
    });
    let secret = sim.keep_secret(0);
    sim.run(secs(2));
    (releases.into(), secret)
}

fn view(world: &World) -> View {
    let mut views = (0..world.machines.len()).filter_map(|node| world.view(node));
    views.find(|it| it.quarantine.is_none()).expect("a node has a quorum")
}

fn finish(sim: &mut Sim, id: RequestId) -> ApplyResult {
    let result = |world: &World| {
        let mut views = (0..world.machines.len()).filter_map(|node| world.view(node));
        views.find_map(|it| Some(it.objects.get::<Apply>(&format!("{PROJECT}/{id}"))?.ended?.1))
    };
    sim.until(secs(120), "a result", |world| result(world).is_some());
    let result = result(sim).expect("it has ended");
    sim.run(secs(1));
    result
}

fn carry_out(sim: &mut Sim, ask: ApplyAsk) -> ApplyResult {
    let id = sim.apply(0, ask).expect("it is admitted");
    finish(sim, id)
}

fn apply(sim: &mut Sim, (releases, secret): &(Releases, RequestId)) -> ApplyResult {
    let ask = sim.apply_ask(releases, *secret);
    carry_out(sim, ask)
}

fn running_project(seed: u64) -> (Sim, (Releases, RequestId)) {
    let mut sim = Sim::with_seed(seed).start();
    let first = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &first), ApplyResult::Succeeded);
    (sim, first)
}

#[track_caller]
fn assert_runs(sim: &Sim, (releases, secret): &(Releases, RequestId)) {
    let view = view(sim);
    let scaled = view.bundles.iter().filter(|(_, it)| it.scale() > 0);
    let scaled: SortedMap<_, _> = scaled.map(|(id, it)| (*id, it.scale())).collect();
    assert_eq!(scaled, releases.values().copied().collect(), "{}", sim.timeline());
    assert_eq!(view.objects.version::<Secret>("store/password"), Some(*secret));
}

#[test]
fn a_failed_service_takes_back_the_others_the_secret_and_a_removal_and_no_job_runs_again() {
    let (mut sim, first) = running_project(3);
    let mut second = prepare(&mut sim, "front");
    second.0.remove("worker");
    let result = apply(&mut sim, &second);
    let ApplyResult::RolledBack(ApplyFailure::Service { name, .. }) = result else {
        panic!("{result:?}")
    };
    assert_eq!(name, "front");
    assert_runs(&sim, &first);
    assert_eq!(sim.starts(first.0["migrate"].0).len(), 1);
    assert_eq!(sim.starts(first.0["worker"].0).len(), 2, "old releases may call it until the end");
    assert_eq!(sim.ready(first.0["api"].0), 2);
}

fn kill_first(sim: &mut Sim, release: BundleId) {
    let (node, instance) = sim.instances_on(&sim.everyone(), release)[0];
    sim.kill_instance(node, instance);
}

#[test]
fn a_release_that_crashes_after_its_turn_takes_the_project_back_unless_it_recovers() {
    for (crashes, lasts, is_new) in [(1, 6, true), (3, 1, true), (3, 6, true), (3, 6, false)] {
        let (mut sim, first) = running_project(9);
        let mut second = prepare(&mut sim, "");
        if !is_new {
            // Only its secret changes.
            second.0.insert("db", first.0["db"]);
        }
        let mut ask = sim.apply_ask(&second.0, second.1);
        ask.services.get_mut("front").expect("a service").0.plan.monitor = Span::secs(10);
        let (id, db) = (sim.apply(0, ask).expect("it is admitted"), second.0["db"].0);
        sim.until_ready(second.0["front"].0, 2, secs(60));
        for _ in 0..crashes {
            sim.until_ready(db, 1, secs(10));
            sim.run(secs(lasts));
            kill_first(&mut sim, db);
            sim.run(millis(100));
        }
        // Only this one still crashes when the last service has had its turn.
        let fails = (crashes, lasts) == (3, 6);
        match finish(&mut sim, id) {
            ApplyResult::Succeeded if !fails => assert_runs(&sim, &second),
            ApplyResult::RolledBack(ApplyFailure::Service { name, .. }) if fails => {
                assert_eq!(name, "db");
                assert_runs(&sim, &first);
            }
            other => panic!("{crashes} crashes after {lasts} s: {other:?}\n{}", sim.timeline()),
        }
    }
}

#[test]
fn a_service_that_is_never_restarted_takes_the_project_back_if_it_fails_after_its_turn() {
    let (mut sim, first) = running_project(12);
    let mut second = prepare(&mut sim, "");
    let job = sim.history.bundles[&second.0["migrate"].0].descriptor.clone();
    let mut worker = (*sim.history.bundles[&second.0["worker"].0].descriptor).clone();
    (worker.restart, worker.on_quarantine) = (job.restart, job.on_quarantine);
    let worker = sim.add_bundle(bundle("store-worker").describe(|it| *it = worker));
    sim.history.deployed.insert("store-worker".to_owned());
    sim.ok(0, worker, Request::Load);
    second.0.insert("worker", (worker, 1));
    let mut ask = sim.apply_ask(&second.0, second.1);
    ask.services.get_mut("front").expect("a service").0.plan.monitor = Span::secs(10);
    let id = sim.apply(0, ask).expect("it is admitted");
    sim.until_ready(worker, 1, secs(60));
    sim.run(secs(3));
    kill_first(&mut sim, worker);
    let result = finish(&mut sim, id);
    assert!(matches!(result, ApplyResult::RolledBack(_)), "{result:?}\n{}", sim.timeline());
    assert_runs(&sim, &first);
}

#[test]
fn going_back_replaces_an_old_instance_that_has_started_with_the_new_secret() {
    let (mut sim, first) = running_project(10);
    let (mut second, api) = (prepare(&mut sim, "db"), first.0["api"].0);
    second.0.extend(first.0.iter().filter(|(name, _)| **name != "db"));
    let ask = sim.apply_ask(&second.0, second.1);
    let id = sim.apply(0, ask).expect("it is admitted");
    sim.run(millis(500));
    kill_first(&mut sim, api);
    assert!(matches!(finish(&mut sim, id), ApplyResult::RolledBack(_)));
    assert_runs(&sim, &first);
    assert_eq!(sim.starts(api).len(), 2 + 1 + 2, "{}", sim.timeline());
}

#[test]
fn an_apply_ends_whole_whenever_its_owner_loses_power() {
    for (step, broken) in (0..24).zip(["", "front"].into_iter().cycle()) {
        let (mut sim, first) = running_project(step);
        let second = prepare(&mut sim, broken);
        let ask = sim.apply_ask(&second.0, second.1);
        let id = sim.apply(0, ask).expect("it is admitted");
        sim.run(millis(100 + step * 450));
        let owner = *sim.events("owning").last().expect("an owner");
        sim.power_off(owner);
        sim.run(secs(10));
        // A job whose node is lost has failed.
        match finish(&mut sim, id) {
            ApplyResult::Succeeded if broken.is_empty() => assert_runs(&sim, &second),
            ApplyResult::RolledBack(_) => assert_runs(&sim, &first),
            other => panic!("{other:?}\n{}", sim.timeline()),
        }
    }
}

#[test]
fn a_rollout_that_waits_for_the_first_apply_can_be_aborted() {
    let mut sim = Sim::with_seed(11).start();
    let first = prepare(&mut sim, "");
    let mut ask = sim.apply_ask(&first.0, first.1);
    ask.deadline = Span::secs(100);
    let front = sim.history.bundles.get_mut(&first.0["front"].0).expect("a release");
    front.program.start = Start::Ready(secs(20)..secs(21));
    let other = sim.publish_service(0, "db", false);
    let apply = sim.apply(0, ask).expect("it is admitted");
    sim.until_ready(first.0["api"].0, 2, secs(20));
    let known = view(&sim);
    let (command, id) = sim.rollout_command(&known, other, |it| it.is_queued = true);
    sim.command(0, command);
    let (name, action) = (format!("{PROJECT}/{id}"), RolloutAction::Abort);
    sim.command(0, Command::set(&name, &RolloutCommand { number: 1, action }));
    sim.until(secs(3), "it has ended", |it| view(it).objects.get::<EndedRollout>(&name).is_some());
    assert_eq!(finish(&mut sim, apply), ApplyResult::Succeeded);
    assert_runs(&sim, &first);
}

#[test]
fn a_second_apply_takes_over_and_goes_back_to_where_the_first_began() {
    let (mut sim, first) = running_project(4);
    let (second, third) = (prepare(&mut sim, ""), prepare(&mut sim, "front"));
    let ask = sim.apply_ask(&second.0, second.1);
    let overtaken = sim.apply(1, ask).expect("it is admitted");
    sim.until_ready(second.0["api"].0, 1, secs(30));
    assert!(matches!(apply(&mut sim, &third), ApplyResult::RolledBack(_)));
    assert_eq!(finish(&mut sim, overtaken), ApplyResult::Superseded);
    assert_runs(&sim, &first);
}

#[test]
fn a_new_secret_restarts_only_its_users_and_a_scale_of_a_client_lasts_until_the_next_apply() {
    let (mut sim, mut project) = running_project(5);
    let front = project.0["front"].0;
    sim.ok(1, front, Request::Offset(1));
    sim.until_ready(front, 3, secs(5));
    project.1 = sim.keep_secret(0);
    sim.run(secs(1));
    assert_eq!(apply(&mut sim, &project), ApplyResult::Succeeded);
    assert_runs(&sim, &project);
    let starts = ["db", "migrate", "api", "front"].map(|it| sim.starts(project.0[it].0).len());
    assert_eq!(starts, [2, 1, 4, 3]);
}

#[test]
fn a_rollback_runs_no_job_and_old_applies_leave_with_their_releases_and_secrets() {
    let (mut sim, first) = running_project(6);
    let mut all = vec![first];
    for _ in 0..10 {
        let next = prepare(&mut sim, "");
        assert_eq!(apply(&mut sim, &next), ApplyResult::Succeeded);
        all.push(next);
    }
    let (name, author) = (PROJECT.parse().expect("a name"), (String::new(), Wall::default()));
    let ask = view(&sim).rollback_ask(&name, (None, None), author).expect("an earlier release");
    assert_eq!(carry_out(&mut sim, ask), ApplyResult::Succeeded);
    let (job, _) = all[9].0.remove("migrate").expect("a job");
    assert_runs(&sim, &all[9]);
    assert_eq!((view(&sim).services(&name)["migrate"], sim.starts(job).len()), (job, 1));
    let counts = |view: View| {
        [view.objects.count::<Apply>(), view.bundles.len(), view.objects.count::<Secret>()]
    };
    assert_eq!(counts(view(&sim)), [10, 9 * 5, 9 + 1]);

    let down = sim.apply_ask(&Releases::new(), all[0].1);
    sim.apply(0, down).expect("it is admitted");
    sim.until(secs(20), "only the secret is left", |world| counts(view(world)) == [0, 0, 1]);
    sim.run(secs(2));
    assert!(view(&sim).projects.is_empty());
}

#[test]
fn a_node_that_dies_during_its_claim_blocks_no_name() {
    let mut sim = Sim::with_seed(7).start();
    let [first, second] = ["first", "second"].map(|name| {
        let names = vec![ClaimedName::of_service("pay")];
        sim.load(bundle(name).scale(0).describe(|it| it.names = names))
    });
    let claim = |bundle| Command::Claim { bundle, takes_over: false };
    sim.run(secs(1));
    sim.begin_command(1, claim(first));
    let is_pending = |it: View| it.objects.count::<conduct_node::PendingClaim>() > 0;
    while !(sim.view(0).is_some_and(is_pending) || sim.view(2).is_some_and(is_pending)) {
        sim.run(conduct_sim::micros(100));
    }
    sim.power_off(1);
    sim.run(secs(10));
    assert!(matches!(sim.command(0, claim(second)), Reply::Acknowledged { .. }));
    assert!(matches!(sim.command(2, claim(first)), Reply::Refused(Refusal::NameTaken(_))));
}

#[test]
fn down_stops_what_was_started_by_hand_after_a_first_apply_has_gone_back() {
    let mut sim = Sim::with_seed(8).start();
    let first = prepare(&mut sim, "front");
    assert!(matches!(apply(&mut sim, &first), ApplyResult::RolledBack(_)));
    let worker = first.0["worker"].0;
    sim.ok(0, worker, Request::Scale(1));
    sim.until_ready(worker, 1, secs(10));
    let down = sim.apply_ask(&Releases::new(), first.1);
    sim.apply(0, down).expect("it is admitted");
    sim.until(secs(20), "nothing is left", |world| view(world).bundles.is_empty());
}
