//! Quotas hold on every way to more instances. The requests here go to the core, past the checks of the API.

use conduct_model::{BundleId, Resources, Span, Traffic, VolumeId};
use conduct_node::{Autoscaling, Command, Measure, Quota, VolumeAction, VolumeFailure};
use conduct_sim::{Moment, Request, Sim, World, bundle, millis, secs};

use super::policies::{become_due, schedule_job};

fn set_quota(sim: &mut Sim, pattern: &str, measure: Measure, limit: u64) {
    sim.command(0, Command::set(pattern, &Quota { limits: [(measure, limit)].into() }));
    sim.run(secs(1));
}

/// A bundle in a system of its own, which may get fewer instances than its scale.
fn load(sim: &mut Sim, name: &str) -> BundleId {
    sim.history.deployed.insert(name.to_owned());
    let id = sim.load(bundle(name).scale(0).per_node(10));
    sim.run(millis(200));
    id
}

fn processes(world: &World, bundles: &[BundleId]) -> usize {
    bundles.iter().map(|it| world.running_of(*it).count()).sum()
}

/// The bundles never have more processes than `most` during this time.
fn run_within(sim: &mut Sim, long: Moment, bundles: &[BundleId], most: usize) {
    let end = sim.now + long;
    let has_more = sim.run_until_fact(end, |world| processes(world, bundles) > most);
    assert!(!has_more, "more than {most} instances\n{}", sim.timeline());
    sim.run(millis(1));
}

fn problem(sim: &Sim, bundle: BundleId) -> String {
    sim.view(0).and_then(|view| view.bundles[&bundle].error.clone()).unwrap_or_default()
}

#[test]
fn projects_that_ask_at_once_share_one_quota_whichever_node_dies() {
    for (seed, after) in (0..).zip([0, 1, 2, 3, 5, 10, 20, 50, 200, 5_000]) {
        let mut sim = Sim::with_seed(seed).start();
        set_quota(&mut sim, "shop-*", Measure::Instances, 5);
        let shops = ["shop", "shop-a", "shop-b", "shop-c"].map(|name| load(&mut sim, name));
        let other = load(&mut sim, "shopping");
        sim.ok(0, other, Request::Scale(4));
        for (number, id) in shops.into_iter().enumerate() {
            let request = if number % 2 == 0 { Request::Scale(4) } else { Request::Offset(4) };
            sim.request(number % 3, id, request);
        }
        run_within(&mut sim, millis(after), &shops, 5);
        let node = seed as usize % 3;
        sim.kill_daemon(node);
        run_within(&mut sim, secs(1), &shops, 5);
        sim.start_daemon(node);
        run_within(&mut sim, secs(30), &shops, 5);
        assert_eq!((processes(&sim, &shops), sim.ready(other)), (5, 4), "seed {seed}");

        // What one project gives back goes to those that wait.
        let first = shops.into_iter().max_by_key(|it| sim.ready(*it)).expect("a bundle");
        for id in shops {
            sim.request(0, id, Request::Scale(if id == first { 0 } else { 4 }));
        }
        run_within(&mut sim, secs(15), &shops, 5);
        assert_eq!((sim.ready(first), processes(&sim, &shops)), (0, 5), "seed {seed}");
    }
}

#[test]
fn a_lowered_quota_stops_nothing_and_lost_instances_are_replaced() {
    for node in 1..3 {
        let mut sim = Sim::with_seed(5).start();
        let web = load(&mut sim, "web");
        sim.ok(0, web, Request::Scale(4));
        sim.until_ready(web, 4, secs(5));
        set_quota(&mut sim, "web", Measure::Instances, 1);
        sim.ok(0, web, Request::Scale(6));
        run_within(&mut sim, secs(10), &[web], 4);
        assert_eq!((sim.ready(web), sim.starts(web).len()), (4, 4));
        let said = problem(&sim, web);
        assert!(said.contains("the quota web allows 1 instance"), "{said}");

        sim.ok(0, web, Request::Drain(3 - node));
        sim.run(secs(15));
        assert_eq!((sim.ready_on(&[0, node], web), processes(&sim, &[web])), (4, 4));
        sim.power_off(node);
        run_within(&mut sim, secs(30), &[web], 4);
        assert_eq!(sim.ready_on(&[0], web), 4);

        sim.command(0, Command::delete::<Quota>("web"));
        sim.until_ready(web, 6, secs(5));
    }
}

#[test]
fn an_instance_counts_with_its_limit_of_memory() {
    let mut sim = Sim::with_seed(5).start();
    set_quota(&mut sim, "web", Measure::Memory, 1_000 << 20);
    sim.history.deployed.insert("web".to_owned());
    let web = sim.load(bundle("web").scale(0).per_node(10).describe(|it| {
        it.needs.memory_bytes = 10 << 20;
        it.burst = Resources { memory_bytes: 390 << 20, ..Resources::default() };
    }));
    sim.ok(0, web, Request::Scale(5));
    run_within(&mut sim, secs(10), &[web], 2);
    assert_eq!(sim.ready(web), 2);
}

#[test]
fn the_autoscaler_gets_no_more_than_the_quota() {
    let mut sim = Sim::with_seed(5).start();
    set_quota(&mut sim, "auto", Measure::Instances, 3);
    let web = load(&mut sim, "auto");
    sim.ok(0, web, Request::Scale(2));
    let policy = Autoscaling {
        min: 2,
        max: 8,
        cpu_percent: None,
        request_millis: Some(100_000),
        query: None,
        calm: Span::secs(300),
    };
    sim.command(0, Command::set("auto/auto", &policy));
    for _ in 0..25 {
        let traffic = Traffic { requests: 700, ..Traffic::default() };
        sim.command(1, Command::Traffic(vec![(web, traffic)]));
        run_within(&mut sim, secs(1), &[web], 3);
    }
    assert!(sim.ready(web) == 3 && sim.desired_scale(0, web) > Some(3));
}

#[test]
fn a_rollout_has_a_surge_only_within_the_quota() {
    for (limit, max_surge, replaces) in [(4, 3, true), (3, 0, true), (3, 3, false)] {
        let mut sim = Sim::with_seed(5).start();
        set_quota(&mut sim, "web", Measure::Instances, limit);
        let [old, new] = [(); 2].map(|()| load(&mut sim, "web"));
        sim.ok(0, old, Request::Scale(3));
        sim.until_ready(old, 3, secs(5));
        sim.run(secs(1));
        let view = sim.view(0).expect("the node runs");
        let (command, _) = sim.rollout_command(&view, new, |it| {
            (it.plan.max_surge, it.plan.max_unavailable) = (max_surge, u32::from(max_surge == 0));
            it.plan.deadline = Span::secs(30);
        });
        sim.command(0, command);
        run_within(&mut sim, secs(60), &[old, new], limit as usize);
        let expected = if replaces { [0, 3] } else { [3, 0] };
        assert_eq!([old, new].map(|it| sim.ready(it)), expected, "{}", sim.timeline());
    }
}

#[test]
fn a_scheduled_job_waits_for_room() {
    let mut sim = Sim::with_seed(5).start();
    set_quota(&mut sim, "job-*", Measure::Instances, 1);
    let web = load(&mut sim, "job-web");
    sim.ok(0, web, Request::Scale(1));
    let job = schedule_job(&mut sim, secs(1), 0, |_| ());
    become_due(&mut sim, 0, 5);
    assert!(sim.starts(job).is_empty());
    sim.request(0, web, Request::Scale(0));
    run_within(&mut sim, secs(15), &[web, job], 1);
    assert_eq!(sim.starts(job).len(), 1);
}

#[test]
fn neither_bundles_nor_operators_create_more_volumes() {
    let mut sim = Sim::with_seed(5).start();
    set_quota(&mut sim, "db-*", Measure::Volumes, 1);
    let both = ["db-a", "db-b"].map(|name| {
        sim.history.deployed.insert(name.to_owned());
        sim.load(bundle(name).scale(0).volume("data"))
    });
    sim.run(secs(1));
    for (node, id) in both.into_iter().enumerate() {
        sim.request(node, id, Request::Scale(1));
    }
    run_within(&mut sim, secs(10), &both, 1);
    let waiting = both.into_iter().find(|it| sim.ready(*it) == 0).expect("a bundle waits");
    let said = problem(&sim, waiting);
    assert!(said.contains("the quota db-* allows 1 volume"), "{said}\n{}", sim.timeline());

    let more: VolumeId = "db-c/more".parse().expect("an id");
    let create = VolumeAction::Create { node: None, size_bytes: None };
    let command = sim.volume_command(0, &more, create);
    sim.command(0, command);
    sim.run(secs(5));
    let view = sim.view(0).expect("the node runs");
    let failure = view.volumes[&more].decided.as_ref().and_then(|it| it.failure.as_ref());
    assert!(matches!(failure, Some(VolumeFailure::Quota(_))), "{failure:?}");
    assert_eq!((view.quota_use("db-*").get(Measure::Volumes), processes(&sim, &both)), (1, 1));
}
