//! Tests for disk faults and the durability of state and archives.

use conduct_sim::{DiskFault, Outcome, Request, Sim, address_of, millis, mins, new_spec, secs};

#[test]
fn full_disk_affects_only_commands() {
    let mut sim = Sim::with_seed(1).start();
    let web = sim.load(new_spec("web").scale(3));
    sim.set_disk_fault(0, DiskFault::Full);
    sim.run(secs(20));
    assert!(sim.events("memberUnreachable").is_empty());
    assert_eq!(sim.starts(web).len(), 3);
    sim.set_disk_fault(0, DiskFault::None);
    sim.run(secs(5));
    sim.ok(0, web, Request::Scale(2));
}

#[test]
fn nodes_with_failing_disks_acknowledge_nothing() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(new_spec("web"));
    (0..3).for_each(|node| sim.set_disk_fault(node, DiskFault::Broken));
    let scale = sim.request(0, web, Request::Scale(2));
    sim.run(secs(12));
    assert_ne!(sim.outcome(scale), Outcome::Ok);
    (0..3).for_each(|node| sim.set_disk_fault(node, DiskFault::None));
    sim.run(secs(10));
    sim.ok(1, web, Request::Scale(3));
}

#[test]
fn two_nodes_accept_changes_while_the_disk_of_the_second_is_failing() {
    for is_stalled in [false, true] {
        let mut sim = Sim::with_seed(4).nodes(2).start();
        let web = sim.load(new_spec("web"));
        let first = usize::from(sim.machines[1].config.key < sim.machines[0].config.key);
        let fault =
            if is_stalled { DiskFault::Stalled(sim.now + mins(5)) } else { DiskFault::Full };
        sim.set_disk_fault(1 - first, fault);

        sim.ok(first, web, Request::Scale(0));
        sim.ok(first, web, Request::Scale(1));
        sim.until(secs(30), "an instance on the first node", |world| {
            world.running_of(web).any(|(_, instance)| instance.node == first)
        });
    }
}

#[test]
fn stalled_disk_delays_commands_but_not_heartbeats() {
    let mut sim = Sim::with_seed(6).start();
    let web = sim.load(new_spec("web"));
    let until = sim.now + secs(5);
    (0..3).for_each(|node| sim.set_disk_fault(node, DiskFault::Stalled(until)));
    let scale = sim.request(0, web, Request::Scale(2));
    sim.run(secs(4));
    assert_eq!(sim.outcome(scale), Outcome::Pending, "nothing was synced");
    assert!(sim.events("memberUnreachable").is_empty());
    assert_eq!(sim.wait_for(scale), Outcome::Ok);
}

#[test]
fn node_with_new_disk_rejoins_and_refetches_archives() {
    let mut sim = Sim::with_seed(6).start();
    let web = sim.load(new_spec("web").scale(2));
    sim.run(secs(10));
    sim.kill_daemon(2);
    sim.wipe_disk(2);
    sim.run(secs(3));
    sim.machines[2].config.seeds = vec![address_of(0)];
    sim.start_daemon(2);
    sim.until_converged(secs(20));
    sim.until(mins(1), "three copies", |world| world.intact_archives(web) == 3);
}

#[test]
fn corrupt_archive_is_replaced_and_never_run() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.add_spec(new_spec("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.intact_archives(web) == 3);
    sim.corrupt_archive(0);
    sim.corrupt_archive(1);
    sim.ok(2, web, Request::Scale(3));
    sim.until(mins(1), "three intact copies", |world| world.intact_archives(web) == 3);
    sim.until_ready(web, 3, secs(30));
}

#[test]
fn stale_backup_does_not_resurrect_specs() {
    let mut sim = Sim::with_seed(10).start();
    let web = sim.load(new_spec("web"));
    sim.run(secs(5));
    sim.back_up(2);

    sim.ok(0, web, Request::Scale(0));
    sim.run(secs(15));
    sim.ok(0, web, Request::Unload);
    sim.run(secs(5));

    sim.kill_daemon(2);
    sim.restore_backup(2);
    sim.run(millis(500));
    sim.start_daemon(2);
    sim.until_converged(secs(10));
    sim.run(secs(10));

    assert!((0..3).all(|node| !sim.has_spec(node, web)));
}

#[test]
fn request_falls_back_to_next_voter_when_disk_stalls() {
    let mut sim = Sim::with_seed(11).start();
    let web = sim.load(new_spec("web"));
    let owner = *sim.events("owning").last().expect("the bundle runs");
    for node in sim.others(&[owner]) {
        let until = sim.now + secs(4);
        sim.set_disk_fault(node, DiskFault::Stalled(until));
        let scale = sim.request(owner, web, Request::Scale(1));
        sim.until(secs(3), "an acknowledgment", |world| {
            world.history.get(scale).outcome == Outcome::Ok
        });
        sim.run(secs(5));
    }
}

#[test]
fn instance_stops_only_after_decision_is_durable() {
    let mut sim = Sim::with_seed(12).nodes(1).start();
    let web = sim.load(new_spec("web"));
    let until = sim.now + secs(3);
    sim.set_disk_fault(0, DiskFault::Stalled(until));
    let stop = sim.request(0, web, Request::Scale(0));
    sim.run(millis(2_900));
    assert_eq!(sim.ready(web), 1, "the new scale is not on disk");
    assert_eq!(sim.wait_for(stop), Outcome::Ok);
    sim.until(secs(10), "the instance has exited", |world| world.running_of(web).next().is_none());
}

#[test]
fn archive_is_retained_for_a_minute_after_unload() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.add_spec(new_spec("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.intact_archives(web) == 3);
    sim.ok(1, web, Request::Unload);
    sim.run(secs(55));
    assert_eq!(sim.intact_archives(web), 3);
    sim.run(secs(10));
    assert_eq!(sim.intact_archives(web), 0);
}

#[test]
fn archive_has_three_copies_and_lost_copy_is_replaced() {
    let mut sim = Sim::with_seed(14).nodes(5).start();
    let web = sim.add_spec(new_spec("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.intact_archives(web) == 3);
    sim.run(secs(10));
    assert_eq!(sim.intact_archives(web), 3, "no extra copies are made");

    let has_copy = |node: &usize| sim.machines[*node].has_intact_archive(web.archive);
    let lost = (1..5).find(has_copy).expect("another node has a copy");
    sim.power_off(lost);
    sim.until(mins(1), "another copy", |world| {
        let view = world.view(0).expect("the daemon is running");
        let replicas = &view.specs[&web].installations;
        replicas.len() == 3 && !replicas.contains(&world.machines[lost].config.key)
    });
}

#[test]
fn full_disk_lets_start_complete_and_crashed_instance_move() {
    for (victim, is_ready) in (0..3).flat_map(|node| [(node, false), (node, true)]) {
        let mut sim = Sim::with_seed(15).start();
        let web = sim.load(new_spec("web").scale(0).per_node(3));
        sim.request(0, web, Request::Scale(3));
        sim.until(secs(5), "a start", |world| {
            world.running_of(web).any(|(_, instance)| instance.node == victim)
        });
        if is_ready {
            sim.run(secs(5));
        }

        sim.set_disk_fault(victim, DiskFault::Full);
        if is_ready {
            let id = sim.instances_on(&[victim], web)[0].1;
            sim.kill_instance(victim, id);
        }
        sim.run(secs(10));

        assert_eq!(sim.ready(web), 3, "{}", sim.timeline());
        assert_eq!(sim.processes_on(&[victim], web), usize::from(!is_ready));
        for node in 0..3 {
            let view = sim.view(node).expect("the daemon is running");
            let active = view.specs[&web].instances.values().filter(|instance| instance.active);
            assert_eq!(active.count(), 3, "{}", sim.timeline());
        }
    }
}

#[test]
fn node_stops_routing_to_its_exited_instance_even_if_no_disk_works() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(new_spec("web").scale(3));
    sim.run(secs(5));
    (0..3).for_each(|node| sim.set_disk_fault(node, DiskFault::Broken));
    sim.request(0, web, Request::Scale(3));
    sim.run(secs(10));

    let id = sim.instances_on(&[0], web)[0].1;
    sim.kill_instance(0, id);
    sim.run(secs(2));
    assert!(!sim.views.of(0).routes_to(id), "{}", sim.timeline());
}
