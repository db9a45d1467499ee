//! Agents: they work without being believed, and a hostile one harms nothing else.

use conduct_model::BundleId;
use conduct_node::{Command, Refusal, Reply};
use conduct_sim::{Moment, Request, Sim, bundle, millis, secs};

fn add_agents(sim: &mut Sim, count: usize) -> Vec<usize> {
    let agents = (0..count).map(|_| sim.add_agent()).collect();
    sim.until_gathered(secs(20));
    sim.run(secs(2));
    agents
}

fn all_route_to(sim: &mut Sim, nodes: &[usize], web: BundleId, count: usize, limit: Moment) {
    sim.until(limit, "all nodes route to the instances", |world| {
        nodes.iter().all(|node| {
            let instances = world.views.of(*node).instances.values();
            instances.filter(|it| it.bundle == web && it.serves).count() == count
        })
    });
}

/// Returns the bundle that does not run on the hostile agent, and that agent.
fn attack(sim: &mut Sim) -> (BundleId, usize) {
    sim.load(bundle("db").volume("data"));
    let shop = sim.load(bundle("shop").scale(3));
    let hostile = add_agents(sim, 2)[0];
    for _ in 0..20 {
        sim.attack_from(hostile);
        sim.run(millis(700));
    }
    (shop, hostile)
}

#[test]
fn the_lies_of_an_agent_change_nothing_on_other_nodes() {
    let mut sim = Sim::with_seed(7).start();
    let (shop, hostile) = attack(&mut sim);
    assert_eq!(sim.starts(shop).len(), 3);
    for event in ["memberUnreachable", "memberDown", "memberLeft", "stateBegunAnew", "disowned"] {
        assert_eq!(sim.events(event), [0; 0], "{event}");
    }
    assert!((0..3).all(|core| sim.events("peerDistrusted").contains(&core)));
    let honest = sim.others(&[hostile]);
    all_route_to(&mut sim, &honest, shop, 3, millis(1));

    // The copy that the agent has made up keeps no instance from its volume.
    let db = *sim.history.bundles.iter().find(|(_, it)| it.descriptor.name == "db").unwrap().0;
    for scale in [0, 1] {
        sim.ok(1, db, Request::Scale(scale));
        sim.attack_from(hostile);
        sim.until_ready(db, scale as usize, secs(20));
    }
}

#[test]
fn agents_run_instances_and_a_lost_one_is_replaced_as_fast_as_any_node() {
    for (cores, agents) in [(1, 4), (3, 3), (3, 50)] {
        let mut sim = Sim::with_seed(11).nodes(cores).start();
        let agents = add_agents(&mut sim, agents);
        let web = sim.load(bundle("web").scale(4));
        let all = sim.everyone();
        all_route_to(&mut sim, &all, web, 4, secs(1));

        let (lost, _) = sim.instances_on(&agents, web)[0];
        let (others, begun) = (sim.others(&[lost]), sim.now);
        sim.power_off(lost);
        all_route_to(
            &mut sim,
            &others,
            web,
            3,
            if all.len() > 10 { millis(4_500) } else { secs(3) },
        );
        sim.until_ready(web, 4, secs(10).since(sim.now - begun));
        sim.power_on(lost);
        sim.until_gathered(secs(10));
        sim.ok(0, web, Request::Scale(0));
        all_route_to(&mut sim, &all, web, 0, secs(3));
    }
}

#[test]
fn the_reports_of_an_agent_arrive_while_it_reaches_any_voter() {
    let mut sim = Sim::with_seed(3).start();
    let agent = add_agents(&mut sim, 1)[0];
    let web = sim.load(bundle("web").scale(4));
    for voter in 0..3 {
        let (_, instance) = sim.instances_on(&[agent], web)[0];
        sim.cut(&[agent], &[voter]);
        sim.kill_instance(agent, instance);
        sim.until(secs(2), "no node routes to it", |world| {
            (0..3).all(|node| !world.views.of(node).serves(instance))
        });
        sim.heal();
        sim.until_ready(web, 4, secs(20));
        sim.run(secs(70));
    }
}

#[test]
fn an_agent_names_a_core_node_for_changes_and_can_leave() {
    let mut sim = Sim::with_seed(5).start();
    let agent = add_agents(&mut sim, 1)[0];
    let (web, core) =
        (sim.load(bundle("web").scale(4).per_node(2)), conduct_sim::address_of(0).ip());
    let refused = sim.command(agent, Command::Unload { bundle: web });
    assert_eq!(refused, Reply::Refused(Refusal::NoCore(Some(core))));
    sim.ok(agent, web, Request::Leave);
    sim.until_ready(web, 4, secs(5));
    sim.run(secs(1));
    assert!((0..3).all(|core| sim.events("memberLeft").contains(&core)), "{}", sim.timeline());
}

#[test]
fn half_of_the_voters_and_their_agents_notice_a_cut_within_3_s_nine_times_of_ten() {
    let took = |seed| {
        let mut sim = Sim::with_seed(seed).nodes(4).start();
        add_agents(&mut sim, 2);
        sim.run(millis(seed * 70));
        let (side, far) = ([0, 3, 4, 5], [1, 2]);
        sim.cut(&side, &far);
        sim.until(secs(10), "all call the far side unreachable", |world| {
            side.iter().all(|node| far.iter().all(|it| !world.views.of(*node).is_reachable(*it)))
        })
    };
    let mut times: Vec<Moment> = (0..100).map(took).collect();
    times.sort();
    assert!(times[89] <= secs(3) && times[99] <= millis(3_500), "{times:?}");
}
