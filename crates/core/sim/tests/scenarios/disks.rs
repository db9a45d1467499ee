//! Disks and what is on them.

use conduct_sim::{DiskFault, Outcome, Request, Sim, address_of, bundle, millis, mins, secs};

#[test]
fn a_full_disk_refuses_commands_and_nothing_else() {
    let mut sim = Sim::with_seed(1).start();
    let web = sim.load(bundle("web").scale(3));
    sim.break_disk(0, DiskFault::Full);
    sim.run(secs(20));
    assert!(sim.events("memberUnreachable").is_empty());
    assert_eq!(sim.starts(web).len(), 3);
    sim.break_disk(0, DiskFault::None);
    sim.run(secs(5));
    sim.ok(0, web, Request::Scale(2));
}

#[test]
fn nodes_whose_disks_fail_acknowledge_nothing() {
    let mut sim = Sim::with_seed(3).start();
    let web = sim.load(bundle("web"));
    (0..3).for_each(|node| sim.break_disk(node, DiskFault::Broken));
    let scale = sim.request(0, web, Request::Scale(2));
    sim.run(secs(12));
    assert_ne!(sim.outcome(scale), Outcome::Ok);
    (0..3).for_each(|node| sim.break_disk(node, DiskFault::None));
    sim.run(secs(10));
    sim.ok(1, web, Request::Scale(3));
}

#[test]
fn a_disk_that_stalls_delays_commands_and_no_heartbeats() {
    let mut sim = Sim::with_seed(6).start();
    let web = sim.load(bundle("web"));
    let until = sim.now + secs(5);
    (0..3).for_each(|node| sim.break_disk(node, DiskFault::Stalled(until)));
    let scale = sim.request(0, web, Request::Scale(2));
    sim.run(secs(4));
    assert_eq!(sim.outcome(scale), Outcome::Pending, "nothing was synced");
    assert!(sim.events("memberUnreachable").is_empty());
    assert_eq!(sim.wait_for(scale), Outcome::Ok);
}

#[test]
fn a_node_with_a_new_disk_comes_back_and_gets_its_archives_again() {
    let mut sim = Sim::with_seed(6).start();
    let web = sim.load(bundle("web").scale(2));
    sim.run(secs(10));
    sim.kill_daemon(2);
    sim.wipe_disk(2);
    sim.run(secs(3));
    sim.machines[2].config.seeds = vec![address_of(0)];
    sim.start_daemon(2);
    sim.until_gathered(secs(20));
    sim.until(mins(1), "three copies", |world| world.good_archives(web) == 3);
}

#[test]
fn a_damaged_archive_is_never_run_and_is_replaced_by_a_good_one() {
    let mut sim = Sim::with_seed(7).start();
    let web = sim.add_bundle(bundle("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.good_archives(web) == 3);
    sim.rot_archive(0);
    sim.rot_archive(1);
    sim.ok(2, web, Request::Scale(3));
    sim.until(mins(1), "three good copies", |world| world.good_archives(web) == 3);
    sim.until_ready(web, 3, secs(30));
}

#[test]
fn an_old_copy_of_the_state_brings_nothing_back() {
    let mut sim = Sim::with_seed(10).start();
    let web = sim.load(bundle("web"));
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
    sim.until_gathered(secs(10));
    sim.run(secs(10));
    assert!((0..3).all(|node| !sim.knows(node, web)));
}

#[test]
fn a_voter_whose_disk_stalls_is_replaced_by_the_next() {
    let mut sim = Sim::with_seed(11).start();
    let web = sim.load(bundle("web"));
    for node in [1, 2] {
        let until = sim.now + secs(4);
        sim.break_disk(node, DiskFault::Stalled(until));
        let scale = sim.request(0, web, Request::Scale(1));
        sim.until(secs(3), "an acknowledgement", |world| {
            world.history.get(scale).outcome == Outcome::Ok
        });
        sim.run(secs(5));
    }
}

#[test]
fn no_instance_ends_because_of_a_decision_that_a_crash_could_undo() {
    let mut sim = Sim::with_seed(12).nodes(1).start();
    let web = sim.load(bundle("web"));
    let until = sim.now + secs(3);
    sim.break_disk(0, DiskFault::Stalled(until));
    let stop = sim.request(0, web, Request::Scale(0));
    sim.run(millis(2_900));
    assert_eq!(sim.ready(web), 1, "the new scale is not on disk");
    assert_eq!(sim.wait_for(stop), Outcome::Ok);
    sim.until(secs(10), "an end", |world| world.running_of(web).next().is_none());
}

#[test]
fn an_archive_stays_for_a_minute_after_its_bundle_was_unloaded() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.add_bundle(bundle("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.good_archives(web) == 3);
    sim.ok(1, web, Request::Unload);
    sim.run(secs(55));
    assert_eq!(sim.good_archives(web), 3);
    sim.run(secs(10));
    assert_eq!(sim.good_archives(web), 0);
}

#[test]
fn of_five_nodes_three_have_an_archive_and_a_lost_copy_is_replaced() {
    let mut sim = Sim::with_seed(14).nodes(5).start();
    let web = sim.add_bundle(bundle("web"));
    sim.ok(0, web, Request::Load);
    sim.until(mins(1), "three copies", |world| world.good_archives(web) == 3);
    sim.run(secs(10));
    assert_eq!(sim.good_archives(web), 3, "and no more");
    let has_copy = |node: &usize| sim.machines[*node].has_good_archive(web.bundle);
    let lost = (1..5).find(has_copy).expect("another node has one");
    sim.power_off(lost);
    sim.until(mins(1), "another copy", |world| {
        let view = world.view(0).expect("its daemon runs");
        let replicas = &view.bundles[&web].installations;
        replicas.len() == 3 && !replicas.contains(&world.machines[lost].config.key)
    });
}

#[test]
fn on_a_node_with_a_full_disk_a_start_completes_and_a_crash_is_replaced_elsewhere() {
    for (victim, is_ready) in (0..3).flat_map(|node| [(node, false), (node, true)]) {
        let mut sim = Sim::with_seed(15).start();
        let web = sim.load(bundle("web").scale(0).per_node(3));
        sim.request(0, web, Request::Scale(3));
        sim.until(secs(5), "a start", |world| {
            world.running_of(web).any(|(_, it)| it.node == victim)
        });
        if is_ready {
            sim.run(secs(5));
        }
        sim.break_disk(victim, DiskFault::Full);
        if is_ready {
            let id = sim.instances_on(&[victim], web)[0].1;
            sim.kill_instance(victim, id);
        }
        sim.run(secs(10));
        assert_eq!(sim.ready(web), 3, "{}", sim.timeline());
        assert_eq!(sim.processes_on(&[victim], web), usize::from(!is_ready));
        for node in 0..3 {
            let view = sim.view(node).expect("its daemon runs");
            let active = view.bundles[&web].instances.values().filter(|instance| instance.active);
            assert_eq!(active.count(), 3, "{}", sim.timeline());
        }
    }
}
