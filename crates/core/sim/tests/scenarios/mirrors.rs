//! A mirrored volume survives the loss of any node. The rules watch that no acknowledged write is lost.

use conduct_model::{BundleId, Restart, VolumeId};
use conduct_node::{Reply, VolumeAction, VolumeFailure, VolumeView};
use conduct_sim::{BundleSpec, DiskFault, Moment, Pause, Request, Sim, bundle, millis, secs};

const SEEDS: std::ops::Range<u64> = 0..8;

pub(crate) struct Database {
    pub(crate) id: BundleId,
    pub(crate) primary: usize,
    pub(crate) mirror: usize,
    pub(crate) third: usize,
}

pub(crate) fn data() -> VolumeId {
    "db/data".parse().expect("an id")
}

pub(crate) fn load_database(sim: &mut Sim) -> Database {
    let id = sim.load(bundle("db").volume("data").mirrored());
    sim.run(secs(5));
    let primary = sim.starts(id)[0];
    let mirror = current_mirror(sim, primary).expect("no instance starts on one copy");
    Database { id, primary, mirror, third: 3 - primary - mirror }
}

fn database(seed: u64) -> (Sim, Database) {
    let mut sim = Sim::with_seed(seed).start();
    let database = load_database(&mut sim);
    (sim, database)
}

pub(crate) fn volume(sim: &Sim, node: usize) -> VolumeView {
    sim.view(node).and_then(|mut view| view.volumes.remove(&data())).unwrap_or_default()
}

pub(crate) fn current_mirror(sim: &Sim, asked: usize) -> Option<usize> {
    let copy = volume(sim, asked).current_mirror()?;
    sim.machines.iter().position(|it| it.key() == copy.node)
}

pub(crate) fn ask(sim: &mut Sim, node: usize, action: VolumeAction) {
    let command = sim.volume_command(node, &data(), action);
    assert!(matches!(sim.command(node, command), Reply::Acknowledged { .. }));
}

/// The longest time without an acknowledged write, while so much time passes.
fn longest_pause(sim: &mut Sim, long: Moment) -> Moment {
    let (end, mut longest) = (sim.now + long, Moment::ZERO);
    while sim.now < end {
        sim.run(millis(100));
        longest = longest.max(sim.now.since(sim.volumes.written_at[&data()]));
    }
    longest
}

#[test]
fn writes_go_on_within_30_s_after_the_primary_is_off_cut_off_or_frozen() {
    let faults: [fn(&mut Sim, &Database); 3] = [
        |sim, db| sim.power_off(db.primary),
        |sim, db| sim.cut(&[db.primary], &[db.mirror, db.third]),
        |sim, db| sim.pause(db.primary, Pause::Machine),
    ];
    for (seed, fault) in SEEDS.flat_map(|seed| faults.map(|it| (seed, it))) {
        let (mut sim, db) = database(seed);
        fault(&mut sim, &db);
        let pause = longest_pause(&mut sim, secs(40));
        assert!(pause < secs(30), "{pause:?}\n{}", sim.timeline());
        assert_eq!(sim.starts(db.id), [db.primary, db.mirror]);
        sim.heal();
        sim.resume(db.primary);
        sim.power_on(db.primary);
        assert!(longest_pause(&mut sim, secs(40)) < secs(1));
        assert_eq!(current_mirror(&sim, db.third), Some(db.primary), "{}", sim.timeline());
        assert_eq!(sim.primaries(), [db.mirror]);
    }
}

#[test]
fn writes_go_on_within_10_s_after_the_mirror_is_off_or_out_of_reach() {
    // The last is also a cut between two nodes, whose daemons then talk through the third.
    let faults: [fn(&mut Sim, &Database); 3] = [
        |sim, db| sim.power_off(db.mirror),
        |sim, db| sim.cut(&[db.mirror], &[db.primary, db.third]),
        |sim, db| sim.split_copies(db.primary, db.mirror, true),
    ];
    for (seed, fault) in SEEDS.flat_map(|seed| faults.map(|it| (seed, it))) {
        let (mut sim, db) = database(seed);
        fault(&mut sim, &db);
        let pause = longest_pause(&mut sim, secs(30));
        assert!(pause < secs(10), "{pause:?}\n{}", sim.timeline());
        assert_eq!(current_mirror(&sim, db.third), None);
        sim.heal();
        sim.split_copies(db.primary, db.mirror, false);
        sim.power_on(db.mirror);
        assert!(longest_pause(&mut sim, secs(40)) < secs(1));
        assert_eq!(current_mirror(&sim, db.third), Some(db.mirror), "{}", sim.timeline());
        assert_eq!(sim.starts(db.id), [db.primary]);
    }
}

#[test]
fn a_drain_or_a_move_pauses_writes_for_less_than_5_s() {
    for seed in SEEDS {
        let (mut sim, db) = database(seed);
        ask(&mut sim, 0, VolumeAction::Move { node: None, size_bytes: None });
        assert!(longest_pause(&mut sim, secs(15)) < secs(5), "{}", sim.timeline());
        let node = Some(sim.machines[db.third].key());
        ask(&mut sim, 0, VolumeAction::Move { node, size_bytes: None });
        assert!(longest_pause(&mut sim, secs(20)) < secs(5), "{}", sim.timeline());
        sim.ok(0, db.id, Request::Drain(db.third));
        assert!(longest_pause(&mut sim, secs(15)) < secs(5), "{}", sim.timeline());
        assert_eq!(sim.starts(db.id), [db.primary, db.mirror, db.third, db.mirror]);
        assert!(sim.machines[db.primary].volumes.folders.is_empty());
    }
}

#[test]
fn a_switch_waits_until_the_mirror_has_what_was_not_synced_also_if_the_link_breaks() {
    for is_split in [false, true] {
        let (mut sim, db) = database(5);
        sim.volumes.flushed_at = sim.now + secs(60);
        sim.ok(0, db.id, Request::Drain(db.primary));
        sim.run(secs(20));
        sim.split_copies(db.primary, db.mirror, is_split);
        sim.run(secs(35));
        assert_eq!(sim.primaries(), [db.primary], "{}", sim.timeline());
        assert_eq!(current_mirror(&sim, db.third), (!is_split).then_some(db.mirror));
        sim.split_copies(db.primary, db.mirror, false);
        sim.run(secs(20));
        assert_eq!(sim.ready_on(&[db.mirror], db.id), 1, "{}", sim.timeline());
    }
}

#[test]
fn copies_on_two_drained_nodes_keep_their_places() {
    let (mut sim, db) = database(5);
    for request in [Request::Scale(0), Request::Drain(db.mirror), Request::Drain(db.primary)] {
        sim.ok(0, db.id, request);
        sim.run(secs(1));
    }
    for _ in 0..20 {
        sim.run(millis(700));
        assert_eq!(sim.primaries(), [db.primary]);
    }
}

fn sharing(name: &str) -> BundleSpec {
    let shared = |it: &mut conduct_model::runtime::Descriptor| {
        it.volumes[0].access = conduct_model::VolumeAccess::Shared;
    };
    bundle(name).system("db").volume("data").mirrored().describe(shared)
}

#[test]
fn a_drain_stops_no_database_while_a_job_uses_its_volume() {
    let mut sim = Sim::with_seed(5).start();
    let db = sim.load(sharing("db"));
    let job = sim.load(sharing("backup").describe(|it| it.restart = Restart::Never));
    let primary = sim.starts(db)[0];
    sim.ok(0, db, Request::Drain(primary));
    sim.run(secs(30));
    assert_eq!(sim.ready_on(&[primary], db), 1, "{}", sim.timeline());
    sim.ok(0, job, Request::Scale(0));
    sim.run(secs(10));
    assert_eq!(sim.ready_on(&sim.others(&[primary]), db), 1, "{}", sim.timeline());
}

#[test]
fn services_that_share_a_volume_restart_once_when_it_loses_its_mirror() {
    let mut sim = Sim::with_seed(5).start();
    let plain = |name| sharing(name).describe(|it| it.volumes[0].is_mirrored = false);
    let mirrored = sim.load(sharing("db"));
    let quick = sim.load(plain("quick"));
    sim.load(plain("slow").program(|it| it.stops = Some(secs(4)..secs(5))));
    sim.ok(0, mirrored, Request::Scale(0));
    sim.run(secs(30));
    assert_eq!((sim.starts(quick).len(), sim.ready(quick)), (2, 1), "{}", sim.timeline());
    assert_eq!(volume(&sim, 0).mirror(), None);
}

#[test]
fn the_mirrors_of_a_service_move_to_a_node_that_can_keep_all_of_them() {
    let (mut sim, db) = database(5);
    sim.power_off(db.mirror);
    sim.machines[db.mirror].config.capacity.disk_bytes = 64 << 20;
    sim.power_on(db.mirror);
    sim.run(secs(30));
    assert_eq!(current_mirror(&sim, db.third), Some(db.mirror));
    sim.ok(db.third, db.id, Request::Scale(0));
    let next = bundle("db").volume("data").volume("more").mirrored();
    let next = sim.add_bundle(next.describe(|it| it.volumes[1].size_bytes = Some(128 << 20)));
    sim.ok(db.third, next, Request::Load);
    sim.ok(db.third, next, Request::Scale(1));
    sim.run(secs(40));
    assert_eq!(
        (sim.ready(next), current_mirror(&sim, db.third)),
        (1, Some(db.third)),
        "{}",
        sim.timeline()
    );
}

#[test]
fn a_database_goes_back_from_a_mirror_whose_node_has_filled_up() {
    let mut sim = Sim::with_seed(5).start();
    let memory_bytes = sim.machines[0].config.capacity.memory_bytes / 3 * 2;
    let large = |name| bundle(name).describe(|it| it.needs.memory_bytes = memory_bytes);
    let db = sim.load(large("db").volume("data").mirrored());
    let primary = sim.starts(db)[0];
    sim.load(large("web").scale(2));
    sim.power_off(primary);
    sim.run(secs(60));
    assert_eq!(sim.ready(db), 0);
    sim.power_on(primary);
    sim.until_ready(db, 1, secs(60));
}

#[test]
fn a_size_that_no_second_node_has_room_for_keeps_no_mirror_from_being_rebuilt() {
    let (mut sim, db) = database(5);
    let copy = volume(&sim, 0).current_mirror().expect("it is current");
    sim.power_off(db.mirror);
    sim.run(secs(20));
    sim.ok(db.third, db.id, Request::Drain(db.third));
    ask(&mut sim, db.third, VolumeAction::DeleteCopy(copy.epoch));
    sim.run(secs(2));
    let (node, size_bytes) = (Some(sim.machines[db.primary].key()), Some(8 << 20));
    ask(&mut sim, db.third, VolumeAction::Move { node, size_bytes });
    sim.run(secs(5));
    let decided = volume(&sim, db.third).decided.expect("it exists");
    assert!(matches!(decided.failure, Some(VolumeFailure::NoNode(_))), "{decided:?}");
    assert_eq!(decided.mirror.and_then(|it| it.next_size_bytes), None);
}

#[test]
fn after_a_power_failure_the_two_nodes_with_copies_are_enough() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let (mut sim, db) = database(5);
        (0..3).for_each(|node| sim.power_off(node));
        for (count, node) in order.into_iter().enumerate() {
            sim.run(secs(20));
            sim.power_on(node);
            if [db.primary, db.mirror].iter().all(|node| order[..=count].contains(node)) {
                sim.until_ready(db.id, 1, secs(45));
            }
        }
        sim.run(secs(30));
        assert!(current_mirror(&sim, 0).is_some(), "{order:?}\n{}", sim.timeline());
    }
}

/// A disk fails, and writes continue on the other one. All nodes lose power before any daemon notices.
pub(crate) fn fail_disk_unnoticed(sim: &mut Sim, node: usize) {
    (0..3).for_each(|node| sim.pause(node, Pause::Daemon));
    sim.fail_replicas(node);
    assert!(longest_pause(sim, secs(2)) < secs(1), "DRBD holds no writes when a disk fails");
    (0..3).for_each(|node| sim.power_off(node));
}

#[test]
fn a_rebooted_copy_waits_for_the_one_that_outlived_its_disk() {
    for (seed, is_primary) in SEEDS.flat_map(|seed| [(seed, true), (seed, false)]) {
        let (mut sim, db) = database(seed);
        let (older, newer) =
            if is_primary { (db.primary, db.mirror) } else { (db.mirror, db.primary) };
        fail_disk_unnoticed(&mut sim, older);
        sim.power_on(older);
        sim.power_on(db.third);
        sim.run(secs(60));
        assert!(sim.primaries().is_empty(), "{}", sim.timeline());

        sim.power_on(newer);
        sim.run(secs(45));
        assert_eq!(sim.ready_on(&[newer], db.id), 1, "{}", sim.timeline());
        assert_eq!(current_mirror(&sim, db.third), Some(older));
    }
}

#[test]
fn two_volumes_of_a_service_survive_reboots_in_any_order() {
    for seed in 0..18 {
        let mut sim = Sim::with_seed(seed).start();
        let db = sim.load(bundle("db").volume("data").volume("log").mirrored());
        sim.run(secs(5));
        let first = seed as usize % 3;
        if seed % 2 == 0 {
            fail_disk_unnoticed(&mut sim, seed as usize / 6);
        }
        (0..3).for_each(|node| sim.power_off(node));
        for node in first..first + 3 {
            sim.power_on(node % 3);
            sim.run(millis(300 * seed));
        }
        sim.until_ready(db, 1, secs(60));
    }
}

#[test]
fn an_operator_can_use_a_rebooted_copy_whose_peer_is_lost() {
    for is_primary in [true, false] {
        let (mut sim, db) = database(5);
        let copies = volume(&sim, 0);
        let (node, copy) = if is_primary {
            (db.primary, copies.present())
        } else {
            (db.mirror, copies.current_mirror())
        };
        let epoch = copy.expect("it has two copies").epoch;
        (0..3).for_each(|node| sim.power_off(node));
        sim.power_on(node);
        sim.power_on(db.third);
        sim.run(secs(60));
        let error = sim.view(db.third).and_then(|view| view.bundles[&db.id].error.clone());
        let advice = format!("permanently lost: conduct volume restore db/data --copy {epoch}");
        assert!(error.as_ref().is_some_and(|text| text.ends_with(&advice)), "{error:?}");

        ask(&mut sim, db.third, VolumeAction::UseCopy(epoch));
        sim.run(secs(40));
        assert_eq!(sim.ready_on(&[node], db.id), 1, "{}", sim.timeline());
        assert_eq!(current_mirror(&sim, db.third), Some(db.third));
    }
}

#[test]
fn a_node_whose_only_disk_fails_or_hangs_reports_that_and_its_volume_fails_over() {
    for (seed, hangs) in SEEDS.flat_map(|seed| [(seed, true), (seed, false)]) {
        let (mut sim, db) = database(seed);
        if hangs {
            let until = sim.now + secs(3_600);
            sim.break_disk(db.primary, DiskFault::Stalled(until));
            sim.stall_replicas(db.primary, true);
        } else {
            sim.break_disk(db.primary, DiskFault::Broken);
            sim.fail_replicas(db.primary);
        }
        assert!(longest_pause(&mut sim, secs(30)) < secs(15), "{}", sim.timeline());
        let view = sim.view(db.third).expect("it runs");
        assert!(view.members[&sim.machines[db.primary].key()].has_disk_fault);
        let listed = view.bundles[&db.id].instances.values().map(|instance| instance.node);
        assert_eq!(Vec::from_iter(listed), [sim.machines[db.mirror].key()], "{}", sim.timeline());
        assert!(!sim.view(db.primary).expect("it runs").is_first_voter());

        sim.break_disk(db.primary, DiskFault::None);
        sim.stall_replicas(db.primary, false);
        assert!(longest_pause(&mut sim, secs(30)) < secs(1));
        assert!(current_mirror(&sim, db.third).is_some(), "{}", sim.timeline());
        let view = sim.view(db.third).expect("it runs");
        assert!(view.members.values().all(|member| !member.has_disk_fault));
    }
}

#[test]
fn an_outdated_copy_takes_over_only_by_the_word_of_an_operator() {
    // The other rules assume that nobody gives up writes.
    let rules = &["two primaries never can both acknowledge a write"];
    let mut sim = Sim::with_seed(5).only_rules(rules).start();
    let db = load_database(&mut sim);
    let copy = volume(&sim, 0).current_mirror().expect("it is current");
    sim.power_off(db.mirror);
    sim.run(secs(20));
    sim.power_off(db.primary);
    sim.power_on(db.mirror);
    sim.run(secs(120));
    assert_eq!(sim.starts(db.id), [db.primary]);
    let said = sim.view(db.third).and_then(|it| it.bundles[&db.id].error.clone());
    let advice = format!("conduct volume restore db/data --copy {}", copy.epoch);
    assert!(said.as_ref().is_some_and(|it| it.contains(&advice)), "{said:?}");
    ask(&mut sim, db.third, VolumeAction::UseCopy(copy.epoch));
    sim.run(secs(40));
    assert_eq!(sim.ready_on(&[db.mirror], db.id), 1, "{}", sim.timeline());
    assert_eq!(current_mirror(&sim, db.third), Some(db.third));
}

#[test]
fn a_second_fault_during_a_rebuild_waits_for_the_primary() {
    let (mut sim, db) = database(5);
    sim.power_off(db.mirror);
    let is_copying = |it: &conduct_sim::World| !it.machines[db.third].volumes.folders.is_empty();
    assert!(sim.until(secs(700), "a new copy", is_copying) > secs(600));
    sim.power_off(db.primary);
    sim.power_on(db.mirror);
    sim.run(secs(90));
    assert_eq!(sim.starts(db.id), [db.primary]);
    sim.power_on(db.primary);
    sim.run(secs(60));
    assert_eq!(sim.ready_on(&[db.primary], db.id), 1);
    assert_eq!(current_mirror(&sim, db.third), Some(db.third), "{}", sim.timeline());
    assert!(sim.machines[db.mirror].volumes.folders.is_empty());
}

#[test]
fn a_copy_on_a_failed_or_replaced_disk_is_built_again() {
    for is_wiped in [false, true] {
        let (mut sim, db) = database(5);
        if is_wiped {
            sim.power_off(db.primary);
            sim.wipe_disk(db.primary);
            sim.power_on(db.primary);
        } else {
            sim.fail_replicas(db.primary);
        }
        assert!(longest_pause(&mut sim, secs(90)) < secs(30), "{}", sim.timeline());
        assert_eq!(sim.primaries(), [db.mirror]);
        assert!(current_mirror(&sim, db.mirror).is_some(), "{}", sim.timeline());
    }
}

#[test]
fn an_agent_gets_no_copy_of_a_volume_on_a_core_node() {
    let mut sim = Sim::with_seed(5).start();
    let db = load_database(&mut sim);
    let agent = sim.add_agent();
    sim.until_gathered(secs(20));
    sim.ok(0, db.id, Request::Drain(db.third));
    sim.power_off(db.mirror);
    sim.run(secs(700));
    assert!(sim.machines[agent].volumes.folders.is_empty(), "{}", sim.timeline());
    sim.ok(db.third, db.id, Request::Undrain(db.third));
    sim.run(secs(30));
    assert_eq!(current_mirror(&sim, db.third), Some(db.third));
}

#[test]
fn a_volume_gets_a_mirror_and_loses_it_by_its_bundle() {
    let mut sim = Sim::with_seed(5).start();
    let sized =
        |it: &mut conduct_model::runtime::Descriptor| it.volumes[0].size_bytes = Some(1 << 20);
    let plain = sim.load(bundle("db").volume("data").describe(sized));
    let mirrored = sim.load(bundle("db").volume("data").mirrored().scale(0));
    for (from, to, copies) in [(plain, mirrored, 2), (mirrored, plain, 1)] {
        sim.ok(0, from, Request::Scale(0));
        sim.ok(0, to, Request::Scale(1));
        sim.run(secs(20));
        assert_eq!((sim.ready(to), volume(&sim, 0).copies.len()), (1, copies));
        assert_eq!(current_mirror(&sim, 0).is_some(), copies == 2);
    }
    assert!(sim.machines.iter().all(|it| it.volumes.replicas.is_empty()));
}

#[test]
fn a_mirrored_volume_grows_without_a_pause_and_does_not_shrink() {
    let (mut sim, db) = database(5);
    let decided = |sim: &Sim| volume(sim, 0).decided.expect("it exists");
    let size = decided(&sim).size_bytes.expect("it has a size");
    let node = Some(sim.machines[db.primary].key());
    for size_bytes in [Some(size * 2), Some(size)] {
        ask(&mut sim, 0, VolumeAction::Move { node, size_bytes });
        assert!(longest_pause(&mut sim, secs(5)) < secs(1));
        assert_eq!(decided(&sim).size_bytes, Some(size * 2));
    }
    assert_eq!(decided(&sim).failure, Some(VolumeFailure::Shrinks));
}
