//! Tests for spreading a service's instances across nodes and zones.

use conduct_model::{Restart, RolloutPlan, SpecId};
use conduct_node::Config;
use conduct_sim::{Request, Sim, SpecBuilder, Start, World, new_spec, secs};

fn service(name: &str, scale: u32) -> SpecBuilder {
    new_spec(name).project("shop").scale(scale).per_node(100).kept_in_quarantine()
}

/// Returns the number of running instances of `spec` on each node.
fn counts(world: &World, spec: SpecId) -> Vec<usize> {
    let count = |node| world.running_of(spec).filter(|(_, instance)| instance.node == node).count();
    world.all_nodes().into_iter().map(count).collect()
}

fn wait_for_counts(sim: &mut Sim, spec: SpecId, expected: &[usize], seconds: u64) {
    sim.until(secs(seconds), &format!("{expected:?} instances"), |world| {
        counts(world, spec) == expected && world.ready(spec) == expected.iter().sum::<usize>()
    });
}

fn add_role(config: &mut Config, role: &str) {
    config.roles.insert(role.parse().expect("valid role"));
}

#[test]
fn replicas_stay_spread_across_100_starts_and_100_rollouts() {
    // Unequal node load must not affect spreading.
    let mut sim = Sim::with_seed(1)
        .config(|node, config| config.capacity.cpu_millis = 500 << (4 * node))
        .start();
    for round in 0..100 {
        let web = sim.load(service(&format!("web{round}"), 3));
        assert_eq!(counts(&sim, web), [1, 1, 1]);
        sim.ok(0, web, Request::Scale(0));
        wait_for_counts(&mut sim, web, &[0, 0, 0], 5);
        sim.run(secs(1));
        sim.ok(0, web, Request::Unload);
    }

    let specs = [sim.load(service("app", 3)), sim.load(service("app", 0))];
    for round in 1..=100 {
        let new = specs[round % 2];
        let old = specs[1 - round % 2];
        let view = sim.view(0).expect("the daemon is running");
        let (max_surge, max_unavailable) = [(1, 0), (0, 1), (3, 0)][round % 3];
        let (command, _) = sim.rollout_command(&view, new, |request| {
            request.plan = RolloutPlan { max_surge, max_unavailable, ..RolloutPlan::default() };
        });
        sim.command(0, command);
        sim.until(secs(60), "the end of the rollout", |world| {
            let scale = world.node(0).and_then(|node| world.stored_scale(node.state(), old));
            scale == Some(0) && world.running_of(old).next().is_none()
        });
        assert_eq!(counts(&sim, new), [1, 1, 1], "{round}");
    }
}

#[test]
fn replicas_spread_over_zones_without_sharing_nodes() {
    let zones = |node, config: &mut Config| {
        add_role(config, ["zone.a", "zone.b", "zone.c"][[0, 0, 0, 0, 1, 2][node]]);
    };
    let mut sim = Sim::with_seed(2).nodes(6).config(zones).start();
    let web = sim.load(service("web", 3));
    assert_eq!(counts(&sim, web)[4..], [1, 1]);

    sim.ok(0, web, Request::Scale(6));
    wait_for_counts(&mut sim, web, &[1; 6], 10);
    sim.ok(0, web, Request::Scale(3));
    sim.run(secs(2));
    assert_eq!((sim.ready(web), &counts(&sim, web)[4..]), (3, &[1, 1][..]));
}

#[test]
fn spread_label_takes_precedence_over_zone() {
    let labels =
        |node, config: &mut Config| add_role(config, if node == 3 { "rack.x" } else { "rack.y" });
    for seed in 0..4 {
        let mut sim = Sim::with_seed(seed).nodes(4).config(labels).start();
        let web = sim.load(
            service("web", 2)
                .configure(|builder| builder.placement.spread.labels = vec!["rack".into()]),
        );
        assert_eq!(counts(&sim, web)[3], 1);
    }
}

#[test]
fn replicas_rebalance_to_stable_rejoined_node_without_losing_capacity() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(service("web", 6));
    sim.power_off(2);
    wait_for_counts(&mut sim, web, &[3, 3, 0], 20);

    sim.power_on(2);
    sim.run(secs(28));
    assert_eq!(counts(&sim, web), [3, 3, 0]);
    sim.until(secs(20), "even counts", |world| {
        assert!((6..=7).contains(&world.ready(web)));
        counts(world, web) == [2, 2, 2]
    });

    let starts = sim.starts(web).len();
    sim.run(secs(60));
    assert_eq!(sim.starts(web).len(), starts);
}

#[test]
fn replica_returns_to_node_where_it_crashed_with_increasing_backoff() {
    let mut sim = Sim::with_seed(3).start();
    let [first, second] = ["web", "api"].map(|name| sim.load(service(name, 3)));
    sim.run(secs(30));
    // Each service has its own backoff.
    for (web, backoff) in [(first, 30), (first, 60), (second, 30)] {
        while let [(node, instance)] = sim.instances_on(&[2], web)[..] {
            sim.kill_instance(node, instance);
            sim.until_ready(web, 3, secs(10));
        }
        sim.run(secs(backoff));
        assert_eq!(counts(&sim, web)[2], 0);
        wait_for_counts(&mut sim, web, &[1, 1, 1], 10);
    }
}

#[test]
fn replica_keeps_running_if_its_replacement_fails_to_start() {
    let mut sim = Sim::with_seed(4).nodes(2).start();
    let web = sim.load(service("web", 3));
    let before = sim.instances_on(&[0, 1], web);
    sim.history.specs.get_mut(&web).expect("the spec is registered").behavior.start = Start::Fails;
    sim.join_via(&[0]);
    sim.run(secs(120));
    assert_eq!((sim.instances_on(&[0, 1, 2], web), sim.events("startFailed").len()), (before, 1));
    sim.history.specs.get_mut(&web).expect("the spec is registered").behavior = Default::default();
    wait_for_counts(&mut sim, web, &[1, 1, 1], 300);
}

#[test]
fn anti_affinity_places_volumes_on_different_nodes() {
    for seed in 0..8 {
        let mut sim = Sim::with_seed(seed).start();
        let members = ["a", "b", "c"].map(|name| {
            let member = service(name, 0).volume(name).configure(|builder| match name {
                "c" => builder.placement.spread.apart_from = vec!["a".into(), "b".into()],
                _ => builder.placement.spread.group = Some("etcd".into()),
            });
            sim.load(member)
        });

        members.iter().for_each(|member| _ = sim.request(0, *member, Request::Scale(1)));
        members.iter().for_each(|member| _ = sim.until_ready(*member, 1, secs(10)));
        let mut nodes = members.map(|member| sim.starts(member)[0]);
        nodes.sort_unstable();
        assert_eq!(nodes, [0, 1, 2], "seed {seed}");
    }
}

#[test]
fn a_global_service_has_one_instance_on_every_node_that_can_run_it() {
    let mut sim = Sim::with_seed(5)
        .nodes(4)
        .config(|node, config| config.kinds.retain(|_| node != 3))
        .start();
    let agent = sim.add_spec(
        service("agent", 1).configure(|builder| builder.placement.spread.is_global = true),
    );
    sim.history.managed.insert("agent".to_owned());
    sim.ok(0, agent, Request::Load);
    sim.ok(0, agent, Request::Scale(1));
    wait_for_counts(&mut sim, agent, &[1, 1, 1, 0], 10);

    sim.join_via(&[0]);
    wait_for_counts(&mut sim, agent, &[1, 1, 1, 0, 1], 10);

    sim.ok(0, agent, Request::Drain(1));
    wait_for_counts(&mut sim, agent, &[1, 0, 1, 0, 1], 10);

    sim.power_off(2);
    sim.run(secs(15));
    assert_eq!(sim.view(0).expect("the daemon is running").specs[&agent].scale(), 2);

    sim.power_on(2);
    sim.ok(0, agent, Request::Undrain(1));
    wait_for_counts(&mut sim, agent, &[1, 1, 1, 0, 1], 10);

    sim.ok(0, agent, Request::Scale(0));
    wait_for_counts(&mut sim, agent, &[0; 5], 10);
}

#[test]
fn a_global_service_without_restarts_loses_only_the_instance_of_a_lost_node() {
    let mut sim = Sim::with_seed(5).start();
    let agent = sim.load(service("agent", 3).configure(|builder| {
        builder.placement.spread.is_global = true;
        builder.lifecycle.restart = Restart::Never;
    }));
    sim.history.managed.insert("agent".to_owned());
    sim.power_off(2);
    sim.run(secs(30));
    assert_eq!(counts(&sim, agent), [1, 1, 0]);
    sim.power_on(2);
    sim.run(secs(30));
    assert_eq!((counts(&sim, agent), sim.starts(agent).len()), (vec![1, 1, 0], 3));
}

#[test]
fn a_service_runs_only_on_nodes_with_its_device_and_platform_including_later_ones() {
    let hardware = |node, config: &mut Config| {
        config.platform = if node == 0 { "linux/arm64" } else { "linux/amd64" }.to_owned();
        config.devices.extend((node != 1).then(|| "/dev/dri".to_owned()));
    };
    let mut sim = Sim::with_seed(7).config(hardware).start();
    let video = sim.load(service("video", 2).configure(|builder| {
        builder.hardware.devices = ["/dev/dri".to_owned()].into();
        builder.hardware.platforms = Some(["linux/amd64".to_owned()].into());
    }));
    assert_eq!(counts(&sim, video), [0, 0, 2]);

    let node = sim.add_machine();
    hardware(node, &mut sim.machines[node].config);
    sim.machines[node].config.seeds = vec![conduct_sim::address_of(0)];
    sim.start_daemon(node);
    wait_for_counts(&mut sim, video, &[0, 0, 1, 1], 60);
}

#[test]
fn voters_are_spread_over_zones() {
    let zones =
        |node, config: &mut Config| add_role(config, if node < 9 { "zone.a" } else { "zone.b" });
    let mut sim = Sim::with_seed(6).nodes(9).config(zones).start();
    for _ in 0..3 {
        let node = sim.add_machine();
        zones(node, &mut sim.machines[node].config);
        sim.machines[node].config.seeds = vec![conduct_sim::address_of(0)];
        sim.start_daemon(node);
    }

    sim.until(secs(20), "voters in the second zone", |world| {
        let voters = world.views.newest_voters();
        voters.keys.len() == 9 && (9..12).all(|node| voters.contains(&world.machines[node].key()))
    });

    let epoch = sim.views.newest_voters().epoch;
    sim.run(secs(10));
    assert_eq!(sim.views.newest_voters().epoch, epoch);
}

#[test]
fn global_service_rollout_completes_despite_node_failure() {
    let mut sim = Sim::with_seed(9).start();
    let global = |scale| {
        service("app", scale).configure(|builder| builder.placement.spread.is_global = true)
    };
    let old = sim.load(global(3));
    let new = sim.load(global(0));
    let view = sim.view(0).expect("the daemon is running");
    let (command, _) = sim.rollout_command(&view, new, |_| {});
    sim.command(0, command);
    sim.power_off(2);
    wait_for_counts(&mut sim, new, &[1, 1, 0], 30);
    wait_for_counts(&mut sim, old, &[0, 0, 0], 30);
    sim.power_on(2);
    wait_for_counts(&mut sim, new, &[1, 1, 1], 30);
}
