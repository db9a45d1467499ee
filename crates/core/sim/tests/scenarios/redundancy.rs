//! Tests volumes that declare neither a size nor a number of copies.

use conduct_model::runtime::{ComponentKind, Descriptor, ExitStatus};
use conduct_model::{CopyCount, Restart, ServiceInfo, SortedSet, SpecId, TimeSpan, VolumeAccess};
use conduct_node::{Command, Reply, SingleCopy, VolumeAction, VolumeFailure};
use conduct_sim::{
    Behavior, ExitKind, Pause, Request, Sim, SpecBuilder, Start, address_of, millis, new_spec, secs,
};

use super::replication::{Database, data, in_sync_replica, send_volume_action, volume};

const GROWN_BYTES: u64 = 64 << 20;

/// Starts three nodes, of which the first `nearby` are close to each other.
fn cluster(nearby: usize) -> Sim {
    let mut sim = Sim::with_seed(5).build_stopped();
    set_nearby(&mut sim, nearby);
    sim.form_cluster();
    sim.run(secs(2));
    sim
}

fn set_nearby(sim: &mut Sim, count: usize) {
    let keys = SortedSet::from_iter((0..count).map(|node| sim.machines[node].key()));
    for machine in &mut sim.machines[..count] {
        machine.config.nearby = keys.clone();
    }
}

fn service(name: &str) -> SpecBuilder {
    new_spec(name).project("db").volume("data").kept_in_quarantine()
}

fn shared(name: &str) -> SpecBuilder {
    service(name).configure(|builder| builder.volumes.local[0].access = VolumeAccess::Shared)
}

/// Makes the spec a Compose service, which has its own start gate.
fn as_compose_service(builder: SpecBuilder) -> SpecBuilder {
    builder.configure(|builder| {
        builder.service = Some(ServiceInfo::named(&builder.name));
        builder.project.version =
            builder.name.parse().expect("simulated services have simple names");
    })
}

fn behavior(sim: &mut Sim, id: SpecId) -> &mut Behavior {
    &mut sim.history.specs.get_mut(&id).expect("the spec is registered").behavior
}

fn deploy(builder: SpecBuilder) -> (Sim, Database) {
    let mut sim = cluster(3);
    let id = sim.load(builder);
    sim.run(secs(10));
    let primary = sim.starts(id)[0];
    let replica = in_sync_replica(&sim, primary).expect("the volume is replicated");
    (sim, Database { id, primary, replica, third: 3 - primary - replica })
}

fn reason(sim: &Sim, node: usize) -> Option<SingleCopy> {
    volume(sim, node).decided?.single_copy
}

fn capacity(sim: &Sim, node: usize) -> u64 {
    volume(sim, node).primary().expect("the primary has reported").device.size_bytes
}

#[test]
fn services_that_share_a_volume_fail_over_together() {
    let (mut sim, web) = deploy(shared("web").scale(3).per_node(3));
    let worker = sim.load(shared("worker").volume("cache"));
    let guest = sim.load(shared("guest").project("other").configure(|builder| {
        builder.volumes.external.insert(builder.volumes.local[0].name.clone(), data());
        builder.volumes.remote = std::mem::take(&mut builder.volumes.local);
    }));
    sim.run(secs(10));
    assert_eq!((sim.starts(web.id).len(), reason(&sim, 0)), (3, None));

    sim.power_off(web.primary);
    sim.run(secs(45));

    let ready = [web.id, worker, guest].map(|id| sim.ready_on(&[web.replica], id));
    assert_eq!(ready, [3, 1, 1], "{}", sim.timeline());
}

#[test]
fn anonymous_volumes_do_not_keep_a_service_from_following_its_named_volume() {
    let info = ServiceInfo { keeps_anonymous_volumes: true, ..ServiceInfo::named("db") };
    let (mut sim, db) = deploy(service("db").configure(|builder| builder.service = Some(info)));

    sim.power_off(db.primary);
    sim.run(secs(20));

    assert_eq!(sim.ready_on(&[db.replica], db.id), 1, "{}", sim.timeline());
    assert!(!sim.events("leftVolumes").is_empty());
}

#[test]
fn a_service_that_cannot_start_without_its_database_returns_right_after_it() {
    let (mut sim, db) = deploy(shared("db"));
    let web = sim.load(as_compose_service(shared("web")));
    sim.run(secs(5));
    behavior(&mut sim, db.id).start = Start::Ready(secs(20)..secs(21));
    behavior(&mut sim, web).start = Start::Fails;

    sim.power_off(db.primary);
    sim.run(secs(20));
    assert!(!sim.events("crashLoop").is_empty(), "{}", sim.timeline());
    behavior(&mut sim, web).start = Start::Ready(millis(10)..millis(20));

    sim.until_ready(db.id, 1, secs(20));
    sim.until_ready(web, 1, secs(3));
}

#[test]
fn a_service_that_uses_up_its_restarts_during_a_failover_returns() {
    let (mut sim, db) = deploy(shared("db"));
    let web = shared("web").configure(|builder| builder.lifecycle.restart = Restart::AtMost(2));
    let web = sim.load(as_compose_service(web));
    sim.run(secs(2));
    behavior(&mut sim, db.id).start = Start::Ready(secs(20)..secs(21));
    behavior(&mut sim, web).start = Start::Exits(millis(10)..millis(20), ExitStatus::Code(1));

    sim.power_off(db.primary);
    sim.run(secs(20));
    assert_eq!(sim.starts(web).len(), 4, "{}", sim.timeline());
    behavior(&mut sim, web).start = Start::Ready(millis(10)..millis(20));

    sim.until_ready(db.id, 1, secs(20));
    sim.until_ready(web, 1, secs(3));
}

#[test]
fn only_a_worker_that_exits_during_a_failover_is_restarted_after_it() {
    let (mut sim, db) = deploy(service("db"));
    let elsewhere = format!("node.ip != {}", address_of(db.primary).ip());
    let [task, worker] = [("task", 65), ("worker", 125)].map(|(name, seconds)| {
        let builder = as_compose_service(new_spec(name).project("db").kept_in_quarantine())
            .configure(|builder| builder.placement.constraints.push(elsewhere.parse().unwrap()))
            .behavior(|own| {
                own.exits = Some((secs(seconds)..secs(seconds + 1), ExitKind::Code(0)));
            });
        sim.load(builder)
    });
    behavior(&mut sim, db.id).start = Start::Ready(secs(10)..secs(11));

    sim.run(secs(120));
    sim.power_off(db.primary);
    sim.run(secs(30));

    assert_eq!([task, worker].map(|id| sim.starts(id).len()), [1, 2], "{}", sim.timeline());
}

#[test]
fn crash_recovery_after_a_failover_may_exceed_the_start_timeout() {
    let (mut sim, db) = deploy(as_compose_service(service("db").start_timeout(TimeSpan::secs(5))));
    behavior(&mut sim, db.id).start = Start::Ready(secs(30)..secs(31));

    sim.power_off(db.primary);

    sim.until_ready(db.id, 1, secs(45));
    assert_eq!(sim.starts(db.id), [db.primary, db.replica]);
}

#[test]
fn the_first_start_on_a_volume_may_exceed_the_start_timeout() {
    let mut sim = cluster(3);
    let db = as_compose_service(service("db").start_timeout(TimeSpan::secs(5)));
    let id = sim.load(db.behavior(|behavior| behavior.start = Start::Ready(secs(30)..secs(31))));

    sim.until_ready(id, 1, secs(45));
    assert_eq!(sim.starts(id).len(), 1, "{}", sim.timeline());
}

#[test]
fn a_later_service_that_cannot_run_next_to_the_replica_is_reported() {
    let (mut sim, db) = deploy(shared("db"));
    sim.power_off(db.replica);
    sim.machines[db.replica].config.capacity.memory_bytes /= 4;
    sim.power_on(db.replica);
    sim.run(secs(30));
    assert_eq!((in_sync_replica(&sim, 0), reason(&sim, 0)), (Some(db.replica), None));

    let memory_bytes = sim.machines[db.replica].config.capacity.memory_bytes * 2;
    sim.load(shared("worker").configure(|builder| builder.needs.memory_bytes = memory_bytes));

    assert_eq!(reason(&sim, db.primary), Some(SingleCopy::Constrained));
}

#[test]
fn a_volume_that_keeps_one_copy_records_why() {
    let check = |nearby, change: fn(&mut Descriptor), expected| {
        let mut sim = cluster(nearby);
        sim.load(service("db").volume("wal").configure(change));
        sim.run(secs(5));
        assert_eq!((volume(&sim, 0).replica(), reason(&sim, 0)), (None, Some(expected)));
    };

    check(2, |_| (), SingleCopy::TooFewNodes);
    check(3, |builder| builder.placement.spread.is_numbered = true, SingleCopy::Numbered);
    check(3, |builder| builder.volumes.local[0].copies = CopyCount::One, SingleCopy::Declared);
    let pinned = SingleCopy::Pinned("wal".parse().unwrap());
    check(3, |builder| builder.volumes.local[1].copies = CopyCount::One, pinned);
}

#[test]
fn a_service_that_only_one_node_can_run_gets_one_copy() {
    let mut sim = Sim::with_seed(5).build_stopped();
    set_nearby(&mut sim, 3);
    sim.machines[1].config.kinds.insert(ComponentKind::OciBundle);
    sim.form_cluster();

    sim.load(service("db").configure(|builder| builder.kinds.extend([ComponentKind::OciBundle])));

    assert_eq!(reason(&sim, 1), Some(SingleCopy::Constrained));
}

#[test]
fn a_volume_in_use_gets_its_replica_at_the_next_start() {
    let mut sim = cluster(0);
    let db = sim.load(service("db"));
    set_nearby(&mut sim, 3);
    for node in sim.others(&sim.starts(db)) {
        sim.power_off(node);
        sim.power_on(node);
        sim.run(secs(30));
    }
    assert_eq!((sim.starts(db).len(), reason(&sim, 0)), (1, Some(SingleCopy::InUse)));

    sim.ok(0, db, Request::Scale(0));
    sim.load(service("db"));
    sim.run(secs(10));
    assert!(in_sync_replica(&sim, 0).is_some(), "{}", sim.timeline());
}

#[test]
fn a_deployment_does_not_wait_for_an_unavailable_node_or_give_up_its_replica() {
    let mut sim = cluster(3);
    let db = sim.load(service("db").scale(0));
    sim.ok(0, db, Request::Drain(1));
    sim.power_off(2);
    sim.run(secs(20));
    sim.ok(0, db, Request::Scale(1));
    sim.until_ready(db, 1, secs(10));

    sim.power_on(2);
    sim.run(secs(30));
    assert_eq!((in_sync_replica(&sim, 0), sim.starts(db).len()), (Some(2), 1));

    let copy = volume(&sim, 0).in_sync_replica();
    sim.power_off(2);
    sim.run(secs(20));
    sim.ok(0, db, Request::Scale(0));
    sim.load(service("db"));
    assert_eq!(volume(&sim, 0).replica().unwrap().copy, copy);
}

#[test]
fn a_service_starts_with_one_copy_if_its_node_cannot_set_up_replication() {
    let mut sim = cluster(3);
    sim.volumes.setup_error = Some("no module");

    let db = sim.load(service("db"));
    sim.run(secs(60));

    assert_eq!(reason(&sim, 0), Some(SingleCopy::Failed("no module".into())));
    assert_eq!(sim.starts(db).len(), 1);
}

#[test]
fn a_volume_grows_even_if_either_node_fails_at_any_step() {
    for (delay, is_primary) in (0..8).flat_map(|step| [(step * 100, true), (step * 100, false)]) {
        let (mut sim, db) = deploy(service("db"));
        let failed = if is_primary { db.primary } else { db.replica };
        sim.volumes.wanted_bytes = GROWN_BYTES;
        sim.run(millis(delay));
        sim.power_off(failed);
        sim.run(secs(40));
        assert_eq!((capacity(&sim, db.third), sim.ready(db.id)), (GROWN_BYTES, 1), "{delay}");

        sim.power_on(failed);
        sim.run(secs(30));
        assert_eq!(in_sync_replica(&sim, db.third), Some(failed), "{}", sim.timeline());
        assert_eq!(volume(&sim, db.third).decided.unwrap().size_bytes, None);
    }
}

#[test]
fn a_replica_that_cannot_grow_is_replaced() {
    for is_disk_full in [true, false] {
        let (mut sim, db) = deploy(service("db"));
        if is_disk_full {
            sim.volumes.full_disks.insert(db.replica);
        } else {
            sim.pause(db.replica, Pause::Daemon);
        }
        sim.volumes.wanted_bytes = GROWN_BYTES;
        sim.run(secs(70));
        assert_eq!(in_sync_replica(&sim, db.third), Some(db.third), "{}", sim.timeline());
        assert_eq!((capacity(&sim, db.primary), sim.starts(db.id).len()), (GROWN_BYTES, 1));
    }
}

#[test]
fn growth_waits_for_space_on_the_replica_if_no_other_node_fits() {
    let (mut sim, db) = deploy(service("db"));
    sim.volumes.full_disks.extend([db.replica, db.third]);
    sim.volumes.wanted_bytes = GROWN_BYTES;
    sim.run(secs(120));
    assert!(capacity(&sim, db.primary) < GROWN_BYTES);
    assert_eq!(in_sync_replica(&sim, 0), Some(db.replica));

    sim.volumes.full_disks.remove(&db.replica);
    sim.run(secs(2));
    assert_eq!((capacity(&sim, db.primary), sim.starts(db.id).len()), (GROWN_BYTES, 1));
}

#[test]
fn a_shutdown_does_not_wait_for_a_frozen_instance() {
    let mut sim = Sim::with_seed(5).only_rules(&["a volume has one writer"]).start();
    let builder = service("db").replicated().behavior(|behavior| behavior.stop_time = None);
    let db = sim.load(builder.configure(|builder| builder.stop_grace = Some(TimeSpan::secs(300))));
    let primary = sim.starts(db)[0];
    sim.others(&[primary]).into_iter().for_each(|node| sim.power_off(node));
    sim.run(secs(10));

    let started_at = sim.now;
    assert_eq!(sim.command(primary, Command::Shutdown), Reply::Done);
    assert!(sim.now.since(started_at) < secs(5));
}

#[test]
fn placement_follows_the_measured_free_disk_space() {
    let mut sim = cluster(3);
    (0..3).for_each(|node| sim.report_free_disk(node, 1 << 20));
    sim.run(secs(1));
    let web = sim.load(new_spec("web").scale(0));
    sim.ok(0, web, Request::Scale(1));
    sim.run(secs(10));
    assert_eq!(sim.ready(web), 0);

    sim.report_free_disk(2, 1 << 30);
    sim.until_ready(web, 1, secs(10));
    assert_eq!(sim.starts(web), [2]);
}

#[test]
fn a_limit_stops_growth_and_cannot_be_below_the_current_size() {
    let (mut sim, db) = deploy(service("db"));
    let node = Some(sim.machines[db.primary].key());
    let mut resize = |bytes| {
        send_volume_action(&mut sim, 0, VolumeAction::Move { node, size_bytes: Some(bytes) });
        sim.run(secs(5));
        volume(&sim, 0).decided.unwrap()
    };
    assert!(matches!(resize(1 << 20).failure, Some(VolumeFailure::CannotShrink(_))));
    assert_eq!(resize(8 << 20).size_bytes, Some(8 << 20));

    sim.volumes.wanted_bytes = GROWN_BYTES;
    sim.run(secs(5));
    assert_eq!(capacity(&sim, 0), 8 << 20);
}

#[test]
fn a_replica_that_nobody_asked_for_leaves_its_capacity_to_services_that_need_it() {
    let memory_bytes = cluster(3).machines[0].config.capacity.memory_bytes / 3 * 2;
    let large = |builder: SpecBuilder| {
        builder.configure(|builder| builder.needs.memory_bytes = memory_bytes)
    };
    let (mut sim, db) = deploy(large(service("db")));

    let [first, second] = ["first", "second"].map(|name| sim.load(large(new_spec(name))));

    assert_eq!([sim.starts(first), sim.starts(second)], [[db.third], [db.replica]]);
}
