//! Tests that agents work without being trusted, and that a compromised agent cannot affect other
//! nodes.

use conduct_model::SpecId;
use conduct_node::{Command, CommandRejection, Reply};
use conduct_sim::{DiskFault, Pause, Request, Sim, SimTime, World, millis, new_spec, secs};

fn add_agents(sim: &mut Sim, count: usize) -> Vec<usize> {
    let agents = (0..count).map(|_| sim.add_agent()).collect();
    sim.until_converged(secs(20));
    sim.run(secs(2));
    agents
}

fn wait_for_routes(sim: &mut Sim, nodes: &[usize], web: SpecId, count: usize, limit: SimTime) {
    sim.until(limit, "all nodes route to the instances", |world| {
        nodes.iter().all(|node| {
            let instances = world.views.of(*node).instances.values();
            instances.filter(|instance| instance.spec == web && instance.is_routed).count() == count
        })
    });
}

/// Simulates an attack by a compromised agent. Returns the ID of a spec that the agent does not
/// run, and the agent's node index.
fn attack(sim: &mut Sim) -> (SpecId, usize) {
    sim.load(new_spec("db").volume("data"));
    let shop = sim.load(new_spec("shop").scale(3));
    let hostile = add_agents(sim, 2)[0];
    for _ in 0..20 {
        sim.attack_from(hostile);
        sim.run(millis(700));
    }
    (shop, hostile)
}

#[test]
fn forged_agent_messages_do_not_affect_other_nodes() {
    let mut sim = Sim::with_seed(7).start();
    let (shop, hostile) = attack(&mut sim);
    assert_eq!(sim.starts(shop).len(), 3);
    for event in ["memberUnreachable", "memberDown", "memberLeft", "stateReset", "disowned"] {
        assert_eq!(sim.events(event), [0; 0], "{event}");
    }
    assert!((0..3).all(|core| sim.events("peerDistrusted").contains(&core)));
    let honest = sim.others(&[hostile]);
    wait_for_routes(&mut sim, &honest, shop, 3, millis(1));

    // The agent's forged volume copy must not block an instance from using the real one.
    let db =
        *sim.history.specs.iter().find(|(_, loaded)| loaded.descriptor.name == "db").unwrap().0;
    for scale in [0, 1] {
        sim.ok(1, db, Request::Scale(scale));
        sim.attack_from(hostile);
        sim.until_ready(db, scale as usize, secs(20));
    }
}

#[test]
fn lost_agent_is_replaced_as_fast_as_any_node() {
    for (cores, agents) in [(1, 4), (3, 3), (3, 50)] {
        let mut sim = Sim::with_seed(11).nodes(cores).start();
        let agents = add_agents(&mut sim, agents);
        let web = sim.load(new_spec("web").scale(4));
        let all = sim.all_nodes();
        wait_for_routes(&mut sim, &all, web, 4, secs(1));

        let (lost, _) = sim.instances_on(&agents, web)[0];
        let others = sim.others(&[lost]);
        let started_at = sim.now;
        sim.power_off(lost);
        wait_for_routes(
            &mut sim,
            &others,
            web,
            3,
            if all.len() > 10 { millis(4_500) } else { secs(3) },
        );
        sim.until_ready(web, 4, secs(10).since(sim.now - started_at));

        sim.power_on(lost);
        sim.until_converged(secs(10));
        sim.ok(0, web, Request::Scale(0));
        wait_for_routes(&mut sim, &all, web, 0, secs(3));
    }
}

#[test]
fn agent_reports_arrive_while_any_voter_is_reachable() {
    let mut sim = Sim::with_seed(3).start();
    let agent = add_agents(&mut sim, 1)[0];
    let web = sim.load(new_spec("web").scale(4));
    for voter in 0..3 {
        let (_, instance) = sim.instances_on(&[agent], web)[0];
        sim.partition(&[agent], &[voter]);
        sim.kill_instance(agent, instance);
        sim.until(secs(2), "no node routes to the instance", |world| {
            (0..3).all(|node| !world.views.of(node).routes_to(instance))
        });

        sim.heal();
        sim.until_ready(web, 4, secs(20));
        sim.run(secs(70));
    }
}

#[test]
fn routes_to_an_agents_exited_instance_are_withdrawn_while_no_voter_can_write() {
    let mut sim = Sim::with_seed(3).start();
    let agent = add_agents(&mut sim, 2)[0];
    let web = sim.load(new_spec("web").scale(5));
    sim.run(secs(2));
    let (_, instance) = sim.instances_on(&[agent], web)[0];
    (0..3).for_each(|voter| sim.set_disk_fault(voter, DiskFault::Broken));
    sim.kill_instance(agent, instance);

    let is_withdrawn = |world: &World| (0..5).all(|node| !world.views.of(node).routes_to(instance));
    sim.until(secs(2), "no node routes to the instance", is_withdrawn);
    for _ in 0..30 {
        sim.run(secs(1));
        assert!(is_withdrawn(&sim), "{}", sim.timeline());
    }
}

#[test]
fn agent_redirects_changes_to_core_node_and_can_leave() {
    let mut sim = Sim::with_seed(5).start();
    let agent = add_agents(&mut sim, 1)[0];
    let web = sim.load(new_spec("web").scale(4).per_node(2));
    let core = conduct_sim::address_of(0).ip();
    let rejected = sim.command(agent, Command::Unload { spec: web });
    assert_eq!(rejected, Reply::Rejected(CommandRejection::NotCore(Some(core))));

    sim.ok(agent, web, Request::Leave);
    sim.until_ready(web, 4, secs(5));
    sim.run(secs(1));
    assert!((0..3).all(|core| sim.events("memberLeft").contains(&core)), "{}", sim.timeline());
}

#[test]
fn even_partition_is_detected_within_3_s_at_p90() {
    let detection_time = |seed| {
        let mut sim = Sim::with_seed(seed).nodes(4).start();
        add_agents(&mut sim, 2);
        sim.run(millis(seed * 70));
        let side = [0, 3, 4, 5];
        let far = [1, 2];
        sim.partition(&side, &far);
        sim.until(secs(10), "all nodes report the other side as unreachable", |world| {
            side.iter()
                .all(|node| far.iter().all(|peer| !world.views.of(*node).is_reachable(*peer)))
        })
    };

    let mut times: Vec<SimTime> = (0..100).map(detection_time).collect();
    times.sort();
    assert!(times[89] <= secs(3) && times[99] <= millis(3_500), "{times:?}");
}

#[test]
fn only_core_node_keeps_its_other_records_if_one_is_corrupt() {
    for seed in 1..=40 {
        let mut sim = Sim::with_seed(seed).nodes(1).start();
        let agent = add_agents(&mut sim, 1)[0];
        for name in ["web", "shop", "mail"] {
            sim.load(new_spec(name));
        }

        sim.corrupt_record(0);
        sim.run(secs(30));
        for node in [0, agent] {
            let view = sim.view(node).expect("the daemon is running");
            assert!(view.specs.len() >= 2, "seed {seed}: {}", sim.timeline());
        }
    }
}

#[test]
fn agents_that_delay_their_acks_do_not_throttle_core_nodes() {
    // Clusters of up to 16 members ignore late acks.
    let mut sim = Sim::with_seed(11).start();
    let agents = add_agents(&mut sim, 15);
    sim.run(secs(20));

    for _ in 0..50 {
        agents.iter().for_each(|agent| sim.pause(*agent, Pause::Daemon));
        sim.run(millis(150));
        agents.iter().for_each(|agent| sim.resume(*agent));
        sim.run(millis(20));

        for core in 0..3 {
            assert_eq!(sim.node(core).expect("the daemon is running").slowdown(), 1, "n{core}");
        }
    }
}
