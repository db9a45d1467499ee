//! Starts, failures and ends of instances.

use conduct_model::runtime::{ExitStatus, Health};
use conduct_model::{Restart, SortedSet, Span};
use conduct_sim::{Ending, Outcome, Request, Sim, Start, bundle, millis, mins, secs};

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn an_instance_that_completes_is_left_alone() {
    let mut sim = Sim::with_seed(4).start();
    let exits = Some((secs(2)..secs(3), Ending::Code(0)));
    let report = sim.add_bundle(bundle("report").program(|p| p.exits = exits));
    sim.ok(0, report, Request::Load);
    sim.ok(0, report, Request::Scale(1));
    sim.run(mins(2));
    assert_eq!(sim.starts(report).len(), 1);
    assert_eq!(sim.desired_scale(1, report), Some(1));
}

#[test]
fn an_instance_that_fails_is_replaced_at_once_and_then_less_and_less_often() {
    let mut sim = Sim::with_seed(5).start();
    let exits = Some((millis(300)..millis(400), Ending::Code(1)));
    let web = sim.add_bundle(bundle("web").program(|p| p.exits = exits));
    sim.ok(0, web, Request::Load);
    sim.ok(0, web, Request::Scale(1));
    sim.until(secs(5), "a first end", |world| world.failed_at(web).is_some());
    let took = sim.until(secs(2), "a second start", |world| world.running_of(web).next().is_some());
    assert!(took <= millis(600), "{took}");
    sim.run(mins(2));
    let starts = sim.starts(web).len();
    assert!((4..15).contains(&starts), "{starts} starts within two minutes");
}

#[test]
fn an_instance_that_ends_before_it_is_ready_is_tried_three_times_and_blocks_no_other() {
    let mut sim = Sim::with_seed(6).start();
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(0));
    let shop = sim.add_bundle(bundle("shop").system("common").program(|p| p.start = start));
    sim.ok(0, shop, Request::Load);
    sim.ok(0, shop, Request::Scale(1));
    sim.run(mins(1));
    assert_eq!(sim.starts(shop).len(), 3);
    assert!(!sim.events("crashLoop").is_empty());
    assert!(sim.view(2).is_some_and(|view| view.bundles[&shop].error.is_some()));

    let mail = sim.load(bundle("mail").system("common"));
    assert_eq!(sim.ready(mail), 1);
    sim.run(mins(6));
    assert!(sim.starts(shop).len() > 3, "it is tried again every five minutes");
}

#[test]
fn a_stop_ends_the_error_of_a_bundle_without_instances_whichever_node_is_lost() {
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(1));
    for lost in ALL {
        let mut sim = Sim::with_seed(6).start();
        let crashing = sim.load(bundle("shop").program(|it| it.start = start.clone()));
        let homeless =
            sim.load(bundle("mail").scale(0).describe(|it| it.needs.memory_bytes = 1 << 46));
        sim.ok(0, homeless, Request::Scale(1));
        let (witness, bundles) = (sim.others(&[lost])[0], [crashing, homeless]);
        let errors =
            |sim: &Sim| bundles.map(|it| sim.view(witness).unwrap().bundles[&it].error.is_some());
        sim.run(secs(10));
        assert_eq!(errors(&sim), [true; 2]);
        sim.power_off(lost);
        for bundle in bundles {
            sim.ok(witness, bundle, Request::Scale(0));
        }
        sim.run(secs(30));
        assert_eq!(errors(&sim), [false; 2], "without n{lost}");
    }
}

#[test]
fn a_start_that_fails_is_tried_on_other_nodes_and_at_most_three_times_a_minute() {
    let mut sim = Sim::with_seed(7).start();
    let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(1));
    let shop = sim.add_bundle(bundle("shop").program(|p| p.start = start));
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
    assert!(tried.len() > 1, "all tries on {tried:?}");
}

#[test]
fn an_instance_that_never_becomes_ready_is_stopped_in_time_and_the_next_of_its_system_starts() {
    let mut sim = Sim::with_seed(8).start();
    let hangs = bundle("shop").system("common").start_timeout(Span::secs(10));
    let shop = sim.add_bundle(hangs.program(|p| p.start = Start::NeverReady));
    let mail = sim.add_bundle(bundle("mail").system("common"));
    sim.ok(0, shop, Request::Load);
    sim.ok(0, mail, Request::Load);
    sim.ok(0, shop, Request::Scale(1));
    sim.until(secs(5), "a start", |world| world.running_of(shop).next().is_some());
    sim.ok(0, mail, Request::Scale(1));
    let stopped = sim.until(secs(12), "a stop", |world| {
        world.running_of(shop).all(|(_, instance)| instance.stopping.is_some())
    });
    assert!(stopped >= secs(9), "{stopped}");
    sim.until(secs(12), "the next", |world| world.running_of(mail).next().is_some());
}

#[test]
fn of_instances_whose_health_check_fails_one_stays_while_the_others_are_replaced() {
    let mut sim = Sim::with_seed(19).start();
    let web = sim.load(bundle("web").scale(2));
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
fn a_daemon_that_is_back_soon_finds_its_instances_as_it_left_them() {
    let mut sim = Sim::with_seed(1).start();
    let web = sim.load(bundle("web").scale(3));
    for _ in 0..5 {
        sim.kill_daemon(1);
        sim.run(secs(4));
        sim.start_daemon(1);
        sim.run(secs(12));
    }
    assert_eq!((sim.starts(web).len(), sim.ready(web)), (3, 3));
}

#[test]
fn a_daemon_that_stays_away_is_replaced_and_has_no_surplus_when_it_is_back() {
    let mut sim = Sim::with_seed(2).start();
    let web = sim.load(bundle("web").scale(3).per_node(2));
    sim.kill_daemon(1);
    sim.run(secs(10));
    assert_eq!(sim.processes_on(&[1], web), 1, "its instance goes on under its lease");
    sim.until(secs(20), "the replacement", |world| {
        let elsewhere = world.running_of(web).filter(|(_, instance)| instance.node != 1);
        elsewhere.filter(|(_, instance)| instance.ready.is_some()).count() == 3
    });
    sim.run(mins(2));
    sim.start_daemon(1);
    sim.run(secs(15));
    assert_eq!((sim.ready(web), sim.processes_on(&ALL, web)), (3, 3));
}

#[test]
fn a_record_that_crashes_its_readers_is_skipped_and_nothing_else_suffers() {
    let mut sim = Sim::with_seed(12).start();
    let web = sim.load(bundle("web").scale(3));
    sim.poison("poison");
    let poison = sim.add_bundle(bundle("poison"));
    let load = sim.request(0, poison, Request::Load);
    sim.run(mins(1));
    assert_ne!(sim.outcome(load), Outcome::Pending);
    assert!(!sim.events("poisonSkipped").is_empty());
    assert_eq!(sim.starts(web).len(), 3, "no lease expired because of it");
    sim.until_gathered(secs(10));
    sim.load(bundle("mail").scale(2));
}

#[test]
fn after_a_reboot_lost_instances_are_started_again() {
    let mut sim = Sim::with_seed(13).start();
    let web = sim.load(bundle("web").scale(3));
    sim.power_off(2);
    sim.run(secs(2));
    sim.power_on(2);
    sim.until_ready(web, 3, secs(20));
    sim.run(millis(500));
    assert_eq!(sim.starts(web).len(), 4);
}

#[test]
fn a_node_that_is_drained_hands_its_instances_over_before_it_stops_them() {
    let mut sim = Sim::with_seed(14).start();
    let web = sim.load(bundle("web").scale(2));
    let node = sim.instances_on(&ALL, web)[0].0;
    sim.request((node + 1) % 3, web, Request::Drain(node));
    for _ in 0..200 {
        sim.run(millis(100));
        assert!(sim.ready(web) >= 2, "the replacement was not ready before");
    }
    assert_eq!(sim.processes_on(&[node], web), 0);
}

#[test]
fn a_node_that_restarts_while_it_is_cut_off_knows_what_ended_on_it() {
    let mut sim = Sim::with_seed(15).start();
    let web = sim.load(bundle("web").scale(3));
    sim.run(secs(1));
    sim.kill_daemon(2);
    sim.cut(&[2], &[0, 1]);
    sim.start_daemon(2);
    sim.run(secs(1));
    let (_, instance) = sim.instances_on(&[2], web)[0];
    let is_active = |sim: &Sim| {
        let view = sim.view(2).expect("its daemon runs");
        let shown = view.bundles[&web].instances.get(&instance);
        shown.map(|instance| instance.active)
    };
    assert_eq!(is_active(&sim), Some(true), "its node still sends it requests");
    sim.kill_instance(2, instance);
    sim.run(millis(500));
    assert!(sim.is_quarantined(2));
    assert_eq!(is_active(&sim), None);
}

#[test]
fn instances_with_an_old_secret_restart_one_at_a_time_on_their_nodes() {
    let mut sim = Sim::with_seed(31).nodes(5).start();
    let web = sim.load(bundle("web").scale(3));
    let everywhere = sim.everyone();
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
fn a_job_runs_once_whatever_its_status_and_again_when_its_scale_is_set() {
    for status in [0, 3] {
        let mut sim = Sim::with_seed(21).start();
        let start = Start::Exits(millis(50)..millis(100), ExitStatus::Code(status));
        let job = bundle("job").describe(|it| it.restart = Restart::Never);
        let job = sim.add_bundle(job.program(|p| p.start = start));
        sim.ok(0, job, Request::Load);
        for runs in 1..=2 {
            sim.ok(0, job, Request::Scale(1));
            sim.run(mins(1));
            assert_eq!(sim.starts(job).len(), runs);
            let view = sim.view(2).unwrap().bundles[&job].clone();
            assert_eq!((view.completed, view.error.is_some()), (1, status != 0));
        }
    }
}

/// Each fault hits each node at moments from before the start of the job until after its end.
#[test]
fn no_fault_of_a_node_makes_a_job_run_twice_or_wait_for_ever() {
    for seed in 0..120 {
        let mut sim = Sim::with_seed(seed).start();
        let exits = Some((millis(200)..secs(20), Ending::Code(0)));
        let job = bundle("job").describe(|it| it.restart = Restart::Never);
        let job = sim.add_bundle(job.program(|p| p.exits = exits));
        sim.ok(0, job, Request::Load);
        sim.ok(0, job, Request::Scale(1));
        sim.run(millis((seed / 12).pow(3) * 3));
        let [node, others @ ..] = [0, 1, 2].map(|offset| (seed as usize + offset) % 3);
        match seed % 4 {
            0 => sim.power_off(node),
            1 => assert!(sim.kill_daemon(node)),
            2 => sim.cut(&[node], &others),
            _ => sim.pause_for(node, secs(20)),
        }
        sim.run(secs(40));
        sim.heal();
        sim.run(mins(2));
        assert!(sim.starts(job).len() <= 1, "seed {seed}\n{}", sim.timeline());
        assert_eq!(sim.view(others[0]).unwrap().bundles[&job].completed, 1, "seed {seed}");
    }
}

#[test]
fn an_instance_with_restart_always_returns_after_status_0_but_only_where_constraints_allow() {
    let mut sim = Sim::with_seed(22).start();
    let exits = Some((secs(2)..secs(3), Ending::Code(0)));
    let only = format!("address == {}", sim.machines[1].config.address.ip());
    let web = bundle("web").program(|p| p.exits = exits).describe(|it| {
        (it.restart, it.constraints) = (Restart::Always, vec![only.parse().unwrap()]);
    });
    let web = sim.add_bundle(web);
    sim.ok(0, web, Request::Load);
    sim.ok(0, web, Request::Scale(1));
    sim.run(mins(1));
    let starts = sim.starts(web);
    assert!(starts.len() > 4 && starts.iter().all(|node| *node == 1), "{starts:?}");
}
