//! Tests for instance starts, failures and exits.

use conduct_model::runtime::{ExitStatus, Health};
use conduct_model::{Restart, SortedSet, TimeSpan};
use conduct_sim::{ExitKind, Outcome, Request, Sim, Start, millis, mins, new_spec, secs};

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn completed_instance_is_not_restarted() {
    let mut sim = Sim::with_seed(4).start();
    let exits = Some((secs(2)..secs(3), ExitKind::Code(0)));
    let report = sim.add_spec(new_spec("report").behavior(|behavior| behavior.exits = exits));
    sim.ok(0, report, Request::Load);
    sim.ok(0, report, Request::Scale(1));
    sim.run(mins(2));
    assert_eq!(sim.starts(report).len(), 1);
    assert_eq!(sim.desired_scale(1, report), Some(1));
}

#[test]
fn failed_instance_restarts_immediately_then_backs_off() {
    let mut sim = Sim::with_seed(5).start();
    let exits = Some((millis(300)..millis(400), ExitKind::Code(1)));
    let web = sim.add_spec(new_spec("web").behavior(|behavior| behavior.exits = exits));
    sim.ok(0, web, Request::Load);
    sim.ok(0, web, Request::Scale(1));

    sim.until(secs(5), "the first exit", |world| world.failed_at(web).is_some());
    let elapsed =
        sim.until(secs(2), "a second start", |world| world.running_of(web).next().is_some());
    assert!(elapsed <= millis(600), "{elapsed}");

    sim.run(mins(2));
    let starts = sim.starts(web).len();
    assert!((4..15).contains(&starts), "{starts} starts within two minutes");
}

#[test]
fn exit_before_ready_is_attempted_three_times_without_blocking_others() {
    let mut sim = Sim::with_seed(6).start();
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(0));
    let shop = sim
        .add_spec(new_spec("shop").project("common").behavior(|behavior| behavior.start = start));
    sim.ok(0, shop, Request::Load);
    sim.ok(0, shop, Request::Scale(1));
    sim.run(mins(1));
    assert_eq!(sim.starts(shop).len(), 3);
    assert!(!sim.events("crashLoop").is_empty());
    assert!(sim.view(2).is_some_and(|view| view.specs[&shop].error.is_some()));

    let mail = sim.load(new_spec("mail").project("common"));
    assert_eq!(sim.ready(mail), 1);
    sim.run(mins(6));
    assert!(sim.starts(shop).len() > 3, "the start is retried every five minutes");
}

#[test]
fn stop_clears_spec_error_whichever_node_is_lost() {
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(1));
    for lost in ALL {
        let mut sim = Sim::with_seed(6).start();
        let crashing =
            sim.load(new_spec("shop").behavior(|behavior| behavior.start = start.clone()));
        let unplaceable = sim.load(
            new_spec("mail").scale(0).configure(|builder| builder.needs.memory_bytes = 1 << 46),
        );
        sim.ok(0, unplaceable, Request::Scale(1));
        let witness = sim.others(&[lost])[0];
        let specs = [crashing, unplaceable];
        let errors =
            |sim: &Sim| specs.map(|id| sim.view(witness).unwrap().specs[&id].error.is_some());
        sim.run(secs(10));
        assert_eq!(errors(&sim), [true; 2]);

        sim.power_off(lost);
        for spec in specs {
            sim.ok(witness, spec, Request::Scale(0));
        }
        sim.run(secs(30));
        assert_eq!(errors(&sim), [false; 2], "without n{lost}");
    }
}

#[test]
fn failed_start_is_retried_on_other_nodes_at_most_three_times_per_minute() {
    let mut sim = Sim::with_seed(7).start();
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(1));
    let shop = sim.add_spec(new_spec("shop").behavior(|behavior| behavior.start = start));
    sim.ok(0, shop, Request::Load);
    sim.ok(0, shop, Request::Scale(2));

    let mut last = 0;
    for _ in 0..4 {
        sim.run(mins(1));
        let starts = sim.starts(shop).len();
        assert!(starts - last <= 3, "{starts} after {last}");
        last = starts;
    }

    let tried: SortedSet<usize> = sim.starts(shop).into_iter().collect();
    assert!(tried.len() > 1, "all attempts ran on {tried:?}");
}

#[test]
fn start_timeout_stops_instance_and_releases_start_gate() {
    let mut sim = Sim::with_seed(8).start();
    let hangs = new_spec("shop").project("common").start_timeout(TimeSpan::secs(10));
    let shop = sim.add_spec(hangs.behavior(|behavior| behavior.start = Start::NeverReady));
    let mail = sim.add_spec(new_spec("mail").project("common"));
    sim.ok(0, shop, Request::Load);
    sim.ok(0, mail, Request::Load);

    sim.ok(0, shop, Request::Scale(1));
    sim.until(secs(5), "a start", |world| world.running_of(shop).next().is_some());
    sim.ok(0, mail, Request::Scale(1));
    let stopped = sim.until(secs(12), "a stop", |world| {
        world.running_of(shop).all(|(_, instance)| instance.stopping_since.is_some())
    });
    assert!(stopped >= secs(9), "{stopped}");
    sim.until(secs(12), "the next instance starts", |world| {
        world.running_of(mail).next().is_some()
    });
}

#[test]
fn unhealthy_instances_are_not_all_replaced_at_once() {
    let mut sim = Sim::with_seed(19).start();
    let web = sim.load(new_spec("web").scale(2));
    for (node, instance) in sim.instances_on(&ALL, web) {
        sim.report_health(node, instance, Health::Bad);
    }
    for _ in 0..100 {
        sim.run(millis(100));
        assert!(sim.processes_on(&ALL, web) > 0, "all were stopped at once");
    }
    sim.until_ready(web, 2, secs(20));
}

#[test]
fn quickly_restarted_daemon_adopts_its_instances() {
    let mut sim = Sim::with_seed(1).start();
    let web = sim.load(new_spec("web").scale(3));
    for _ in 0..5 {
        sim.kill_daemon(1);
        sim.run(secs(4));
        sim.start_daemon(1);
        sim.run(secs(12));
    }
    assert_eq!((sim.starts(web).len(), sim.ready(web)), (3, 3));
}

#[test]
fn readiness_survives_a_daemon_that_is_killed_right_after_it() {
    for (seed, delay) in (0..6).flat_map(|seed| (0..5).map(move |delay| (seed, millis(delay)))) {
        let mut sim = Sim::with_seed(seed).start();
        let spec = new_spec("web").behavior(|behavior| behavior.has_health_check = seed % 2 == 0);
        let web = sim.load(spec.scale(0));
        sim.ok(0, web, Request::Scale(1));
        sim.until(secs(10), "the signal", |world| {
            world.running_of(web).any(|(_, instance)| instance.ready_at.is_some())
        });
        sim.run(delay);

        let before = sim.instances_on(&ALL, web);
        let [(node, _)] = before[..] else { panic!("{before:?}") };
        sim.kill_daemon(node);
        sim.start_daemon(node);
        sim.run(secs(90));
        assert_eq!(sim.instances_on(&ALL, web), before, "seed {seed}, killed after {delay}");
    }
}

#[test]
fn long_daemon_outage_replaces_instances_without_surplus() {
    let mut sim = Sim::with_seed(2).start();
    let web = sim.load(new_spec("web").scale(3).per_node(2));

    sim.kill_daemon(1);
    sim.run(secs(10));
    assert_eq!(sim.processes_on(&[1], web), 1, "the instance keeps running under its lease");
    sim.until(secs(20), "the replacement", |world| {
        let elsewhere = world.running_of(web).filter(|(_, instance)| instance.node != 1);
        elsewhere.filter(|(_, instance)| instance.ready_at.is_some()).count() == 3
    });

    sim.run(mins(2));
    sim.start_daemon(1);
    sim.run(secs(15));
    assert_eq!((sim.ready(web), sim.processes_on(&ALL, web)), (3, 3));
}

#[test]
fn poison_record_is_skipped_without_side_effects() {
    let mut sim = Sim::with_seed(12).start();
    let web = sim.load(new_spec("web").scale(3));

    sim.poison("poison");
    let poison = sim.add_spec(new_spec("poison"));
    let load = sim.request(0, poison, Request::Load);
    sim.run(mins(1));

    assert_ne!(sim.outcome(load), Outcome::Pending);
    assert!(!sim.events("poisonSkipped").is_empty());
    assert_eq!(sim.starts(web).len(), 3, "the crashes must not expire any lease");
    sim.until_converged(secs(10));
    sim.load(new_spec("mail").scale(2));
}

#[test]
fn instances_restart_after_reboot() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.load(new_spec("web").scale(3));
    sim.power_off(2);
    sim.run(secs(2));
    sim.power_on(2);
    sim.until_ready(web, 3, secs(20));
    sim.run(millis(500));
    assert_eq!(sim.starts(web).len(), 4);
}

#[test]
fn drain_starts_replacements_before_stopping_instances() {
    let mut sim = Sim::with_seed(14).start();
    let web = sim.load(new_spec("web").scale(2));
    let node = sim.instances_on(&ALL, web)[0].0;
    sim.request((node + 1) % 3, web, Request::Drain(node));
    for _ in 0..200 {
        sim.run(millis(100));
        assert!(sim.ready(web) >= 2, "an instance stopped before its replacement was ready");
    }
    assert_eq!(sim.processes_on(&[node], web), 0);
}

#[test]
fn node_restarted_during_partition_tracks_local_exits() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(new_spec("web").scale(3));
    sim.run(secs(1));
    sim.kill_daemon(2);
    sim.partition(&[2], &[0, 1]);
    sim.start_daemon(2);
    sim.run(secs(1));

    let (_, instance) = sim.instances_on(&[2], web)[0];
    let is_active = |sim: &Sim| {
        let view = sim.view(2).expect("the daemon is running");
        let shown = view.specs[&web].instances.get(&instance);
        shown.map(|instance| instance.active)
    };
    assert_eq!(is_active(&sim), Some(true), "the node still routes to its own instance");

    sim.kill_instance(2, instance);
    sim.run(millis(500));
    assert!(sim.is_quarantined(2));
    assert_eq!(is_active(&sim), None);
}

#[test]
fn secret_rotation_restarts_instances_in_place_one_at_a_time() {
    let mut sim = Sim::with_seed(31).nodes(5).start();
    let web = sim.load(new_spec("web").scale(3));
    let everywhere = sim.all_nodes();
    let before = sim.instances_on(&everywhere, web);

    sim.change_secrets();
    for _ in 0..1_500 {
        sim.run(millis(20));
        assert!(sim.ready(web) >= 2, "{}", sim.timeline());
    }

    let after = sim.instances_on(&everywhere, web);
    let nodes = |all: &[(usize, _)]| all.iter().map(|(node, _)| *node).collect::<SortedSet<_>>();
    assert_eq!(nodes(&after), nodes(&before));
    assert!(after.iter().all(|instance| !before.contains(instance)));
    assert_eq!(sim.starts(web).len(), 6);
}

#[test]
fn job_runs_once_per_scale_request_regardless_of_exit_status() {
    for status in [0, 3] {
        let mut sim = Sim::with_seed(21).start();
        let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(status));
        let job = new_spec("job").configure(|builder| builder.lifecycle.restart = Restart::Never);
        let job = sim.add_spec(job.behavior(|behavior| behavior.start = start));
        sim.ok(0, job, Request::Load);
        for runs in 1..=2 {
            sim.ok(0, job, Request::Scale(1));
            sim.run(mins(1));
            assert_eq!(sim.starts(job).len(), runs);
            let view = sim.view(2).unwrap().specs[&job].clone();
            assert_eq!((view.completed, view.error.is_some()), (1, status != 0));
        }
    }
}

/// Injects each kind of fault on each node, at times ranging from before a test job starts to after
/// it exits. The job must neither run twice nor hang.
#[test]
fn node_faults_never_make_job_run_twice_or_hang() {
    for seed in 0..120 {
        let mut sim = Sim::with_seed(seed).start();
        let exits = Some((millis(200)..secs(20), ExitKind::Code(0)));
        let job = new_spec("job").configure(|builder| builder.lifecycle.restart = Restart::Never);
        let job = sim.add_spec(job.behavior(|behavior| behavior.exits = exits));
        sim.ok(0, job, Request::Load);
        sim.ok(0, job, Request::Scale(1));
        sim.run(millis((seed / 12).pow(3) * 3));

        let [node, others @ ..] = [0, 1, 2].map(|offset| (seed as usize + offset) % 3);
        match seed % 4 {
            0 => sim.power_off(node),
            1 => assert!(sim.kill_daemon(node)),
            2 => sim.partition(&[node], &others),
            _ => sim.pause_for(node, secs(20)),
        }
        sim.run(secs(40));
        sim.heal();
        sim.run(mins(2));

        assert!(sim.starts(job).len() <= 1, "seed {seed}\n{}", sim.timeline());
        assert_eq!(sim.view(others[0]).unwrap().specs[&job].completed, 1, "seed {seed}");
    }
}

#[test]
fn restart_always_restarts_after_success_within_constraints() {
    let mut sim = Sim::with_seed(22).start();
    let exits = Some((secs(2)..secs(3), ExitKind::Code(0)));
    let only = format!("address == {}", sim.machines[1].config.address.ip());
    let web = new_spec("web").behavior(|behavior| behavior.exits = exits).configure(|builder| {
        builder.lifecycle.restart = Restart::Always;
        builder.placement.constraints = vec![only.parse().unwrap()];
    });
    let web = sim.add_spec(web);

    sim.ok(0, web, Request::Load);
    sim.ok(0, web, Request::Scale(1));
    sim.run(mins(1));

    let starts = sim.starts(web);
    assert!(starts.len() > 4 && starts.iter().all(|node| *node == 1), "{starts:?}");
}

#[test]
fn a_poison_record_puts_only_its_own_spec_on_hold() {
    let mut sim = Sim::with_seed(12).start();
    let [web, poison] = ["web", "poison"].map(|name| sim.load(new_spec(name).project("shop")));
    sim.poison("poison");
    sim.request(0, web, Request::Scale(1));
    sim.run(mins(3));
    assert!(!sim.events("poisonSkipped").is_empty());
    assert_eq!(sim.intact_archives(poison), 3);

    sim.ok(0, web, Request::Scale(3));
    sim.until_ready(web, 3, secs(10));

    let scale = sim.request(0, poison, Request::Scale(2));
    assert!(matches!(sim.wait_for(scale), Outcome::Rejected(_)), "{}", sim.timeline());
    assert_eq!((sim.starts(poison).len(), sim.ready_on(&ALL, poison)), (1, 1));

    sim.ok(0, poison, Request::Unload);
    sim.run(secs(15));
    assert_eq!(sim.processes_on(&ALL, poison), 0, "{}", sim.timeline());
    assert_eq!(sim.ready_on(&ALL, web), 3);
}

#[test]
fn an_instance_that_never_started_does_not_wait_for_a_lease() {
    for seed in 0..4 {
        let mut sim = Sim::with_seed(seed).start();
        let single = sim.load(new_spec("single").exclusive());
        let preferred = sim.starts(single)[0];
        sim.ok(0, single, Request::Scale(0));
        sim.run(secs(10));

        sim.power_off(preferred);
        sim.request((preferred + 1) % 3, single, Request::Scale(1));
        sim.until_ready(single, 1, secs(12));
    }
}
