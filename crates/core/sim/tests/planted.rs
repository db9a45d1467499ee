//! Tests that each checker detects the injected bugs that violate its rule.

use conduct_model::{BundleId, TimeSpan};
use conduct_sim::checkers::compare_decisions;
use conduct_sim::run::run;
use conduct_sim::world::Recovery;
use conduct_sim::{
    Bug, DiskFault, ExitKind, Pause, Plan, Recording, Request, Sim, SimTime, bundle, millis, secs,
};

use crate::scenarios::policies::{report_job_due, schedule_job};
use crate::scenarios::projects::{PreparedProject, prepare};
use crate::scenarios::replication::{fail_disk_undetected, load_database};
use crate::seeds::plan_with_clock_jumps;

fn assert_caught(bug: Bug, rules: &[&str], scenario: impl Fn(&mut Sim)) {
    assert_caught_after(bug, SimTime::ZERO, rules, scenario);
}

/// Runs a scenario with and without `bug`, which is injected after `warmup`. Asserts that the bug
/// violates one of `rules` and that the clean run violates no rule.
fn assert_caught_after(bug: Bug, warmup: SimTime, rules: &[&str], scenario: impl Fn(&mut Sim)) {
    let [without, with] = [None, Some(bug)].map(|bug| {
        let mut sim = Sim::with_seed(23).start().allowing_violations();
        sim.run(warmup);
        if let Some(bug) = bug {
            sim.inject_bug(bug);
        }
        scenario(&mut sim);
        sim.finish();
        sim.violations.iter().map(|found| found.rule).collect::<Vec<_>>()
    });

    assert_eq!(without, Vec::<&str>::new(), "the scenario must pass without the bug");
    assert!(with.iter().any(|rule| rules.contains(rule)), "{bug:?} was detected by {with:?}");
}

/// Asserts that a scenario violates the given invariant when `bug` is injected, and not otherwise.
/// All other invariants are disabled, since they could detect the bug first.
fn assert_caught_by(only: &'static [&'static str; 1], bug: Bug, scenario: impl Fn(&mut Sim)) {
    for bug in [None, Some(bug)] {
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        bug.inspect(|bug| sim.inject_bug(*bug));
        scenario(&mut sim);
        assert_eq!(sim.violations.is_empty(), bug.is_none(), "{bug:?}\n{}", sim.timeline());
    }
}

fn load(sim: &mut Sim) -> BundleId {
    let web = sim.add_bundle(bundle("web").scale(2).per_node(3));
    sim.request(0, web, Request::Load);
    sim.run(secs(5));
    web
}

fn run_two(sim: &mut Sim) {
    let web = sim.add_bundle(bundle("web"));
    sim.request(0, web, Request::Load);
    sim.run(secs(3));
    sim.request(0, web, Request::Scale(2));
    sim.run(secs(60));
}

#[test]
fn detects_duplicate_instance() {
    assert_caught(
        Bug::DoubleInstance,
        &[
            "no more instances run than requested",
            "every instance runs once and is known to its daemon",
        ],
        run_two,
    );
}

#[test]
fn detects_acknowledgment_without_write() {
    assert_caught(Bug::LostWrite, &["an acknowledged change is on the disks of a quorum"], run_two);
}

#[test]
fn detects_bypassed_start_gate() {
    assert_caught(Bug::BrokenGate, &["instances of a system start one at a time"], |sim| {
        sim.run(secs(40));
        let web = load(sim);
        sim.request(0, web, Request::Scale(9));
        sim.run(secs(30));
    });
}

#[test]
fn detects_stale_endpoint() {
    // The bug also makes the event stream diverge from the node's view.
    assert_caught(
        Bug::StaleEndpoint,
        &[
            "requests go only to instances that are ready",
            "the events of a node add up to its state",
        ],
        |sim| {
            sim.run(secs(20));
            let web = load(sim);
            sim.request(0, web, Request::Scale(1));
            sim.run(secs(10));
            sim.request(0, web, Request::Scale(0));
            sim.run(secs(15));
        },
    );
}

#[test]
fn detects_resurrected_bundle() {
    assert_caught(Bug::DroppedRemoval, &["an unloaded bundle stays unloaded"], |sim| {
        let web = load(sim);
        sim.request(0, web, Request::Unload);
        sim.run(secs(30));
    });
}

#[test]
fn detects_order_dependent_merge() {
    assert_caught(Bug::OneSidedMerge, &["states converge in any merge order"], |sim| {
        let web = sim.add_bundle(bundle("web"));
        for _ in 0..6 {
            sim.partition(&[0], &[1, 2]);
            sim.run(secs(1));
            sim.request(1, web, Request::Load);
            sim.run(secs(2));
            sim.heal();
            sim.run(secs(4));
        }
    });
}

#[test]
fn detects_lease_that_never_expires() {
    assert_caught(
        Bug::EndlessLease,
        &["without a quorum changes are rejected and instances stop within 15 s"],
        |sim| {
            run_two(sim);
            (0..3).for_each(|node| sim.pause(node, Pause::Daemon));
            sim.run(secs(20));
        },
    );
}

#[test]
fn detects_dropped_acknowledged_command() {
    assert_caught(
        Bug::LostCommand,
        &[
            "an acknowledged change is on the disks of a quorum",
            "nothing that was acknowledged is lost",
        ],
        run_two,
    );
}

#[test]
fn detects_missing_event() {
    assert_caught(Bug::StreamGap, &["the events of a node add up to its state"], |sim| {
        run_two(sim);
        sim.partition(&[0], &[1, 2]);
        sim.run(secs(10));
        sim.heal();
        sim.run(secs(10));
    });
}

#[test]
fn detects_premature_readiness() {
    assert_caught(Bug::EarlyReady, &["requests go only to instances that are ready"], run_two);
}

#[test]
fn detects_healthy_node_declared_down() {
    assert_caught_after(Bug::SecretCut, secs(40), &["a healthy node is not marked down"], |sim| {
        sim.run(secs(60));
    });
}

#[test]
fn detects_two_of_three_nodes_without_quorum() {
    assert_caught_by(&["any two of three core nodes form a quorum"], Bug::SecretCut, |sim| {
        sim.run(secs(20));
    });
}

#[test]
fn detects_acknowledgment_in_minority_partition() {
    assert_caught(
        Bug::TwoMajorities,
        &[
            "only one side of a partition accepts changes",
            "without a quorum changes are rejected and instances stop within 15 s",
        ],
        |sim| {
            let web = load(sim);
            sim.partition(&[2], &[0, 1]);
            sim.run(secs(10));
            sim.request(0, web, Request::Offset(1));
            sim.request(2, web, Request::Offset(1));
            sim.run(secs(10));
        },
    );
}

#[test]
fn detects_timeout_that_depends_on_wall_clock() {
    let plan = plan_with_clock_jumps(5, 1, &[]);
    let baseline = plan.without_clock_faults();
    let compare = |bug| {
        let decide = |plan| run(plan, Recording::Nothing, bug).decisions;
        compare_decisions(&decide(&baseline), &decide(&plan), None)
    };
    assert_eq!(compare(None), Ok(()));
    assert!(compare(Some(Bug::WallClockTimeouts)).is_err());
}

fn move_volume(sim: &mut Sim) {
    sim.load(bundle("db").volume("data"));
    sim.run(secs(1));
    let action = conduct_node::VolumeAction::Move { node: None, size_bytes: None };
    let command = sim.volume_command(0, &"db/data".parse().expect("valid ID"), action);
    sim.command(0, command);
    sim.run(secs(10));
}

#[test]
fn detects_move_that_misses_last_writes() {
    let rules =
        ["no instance starts on an older directory", "the latest write to a volume is on a disk"];
    assert_caught(Bug::SkippedFinalPass, &rules, move_volume);
}

#[test]
fn detects_copy_deleted_after_restore() {
    let rules = ["the last copy of written data is erased only by request"];
    assert_caught(Bug::ReplacedCopyErased, &rules, |sim| {
        let db = sim.load(bundle("db").volume("data"));
        let home = sim.starts(db)[0];
        sim.power_off(home);
        sim.run(secs(10));

        let other = (home + 1) % 3;
        let snapshot = "latest".into();
        let action = conduct_node::VolumeAction::Restore { snapshot, node: None, size_bytes: None };
        let command = sim.volume_command(other, &"db/data".parse().expect("valid ID"), action);
        sim.command(other, command);
        sim.run(secs(30));

        sim.power_on(home);
        sim.run(secs(10));
    });
}

#[test]
fn detects_second_writer() {
    assert_caught(Bug::EarlyEnd, &["a volume has one writer"], move_volume);
}

#[test]
fn detects_overlapping_job_runs() {
    let rules = ["a scheduled job never overlaps and runs once per scheduled time"];
    assert_caught(Bug::EarlyEnd, &rules, |sim| {
        schedule_job(sim, secs(60), 0, |schedule| {
            schedule.policy.timeout = Some(TimeSpan::secs(2));
        });
        report_job_due(sim, 0, 5);
        report_job_due(sim, 0, 5);
    });
}

#[test]
fn detects_accepted_agent_forgery() {
    assert_caught(Bug::TrustedAgent, &["an agent harms only what runs on it"], |sim| {
        let agent = sim.add_agent();
        sim.run(secs(5));
        sim.attack_from(agent);
        sim.run(secs(5));
    });
}

#[test]
fn detects_exclusive_instance_that_survives_sigterm() {
    let only = &["exclusive instances never exceed their scale"];
    assert_caught_by(only, Bug::NoKill, |sim| {
        let db = sim.load(bundle("db").exclusive().behavior(|behavior| behavior.stop_time = None));
        // An earlier, higher scale must not mask the violation.
        sim.ok(0, db, Request::Scale(2));
        sim.run(secs(2));
        sim.ok(0, db, Request::Scale(1));
        sim.run(secs(12));

        let (node, _) = sim.instances_on(&[0, 1, 2], db)[0];
        let others = sim.others(&[node]);
        sim.partition(&[node], &others);
        sim.run(secs(30));
    });
}

#[test]
fn detects_decision_lost_by_quorum() {
    assert_caught_by(NO_LOST_DECISION, Bug::LostWrite, |sim| {
        sim.load(bundle("web").scale(3).kept_in_quarantine());
        sim.run(secs(1));
        (0..3).for_each(|node| _ = sim.kill_daemon(node));
        (0..3).for_each(|node| sim.start_daemon(node));
        sim.run(secs(10));
    });
}

#[test]
fn detects_lost_unload_after_resent_load() {
    let rule = &["an acknowledged change is on the disks of a quorum"];
    assert_caught_by(rule, Bug::LostCommand, |sim| {
        let web = sim.add_bundle(bundle("web"));
        let load = sim.ok(0, web, Request::Load);
        sim.resend(load, 1);
        sim.run(secs(20));
        sim.request(0, web, Request::Unload);
        sim.run(secs(1));
    });
}

#[test]
fn detects_wrong_scale_despite_majority_disk_loss() {
    assert_caught_by(&["nothing that was acknowledged is lost"], Bug::WrongScale, |sim| {
        run_two(sim);
        for node in [1, 2] {
            sim.kill_daemon(node);
            sim.wipe_disk(node);
            sim.start_daemon(node);
        }
        sim.run(secs(20));
        sim.recovery = Some(Recovery { since: sim.now, healed: vec![0] });
        sim.finish();
    });
}

#[test]
fn detects_stale_agent_endpoint_despite_partitioned_voter() {
    let rule = &["requests go only to instances that are ready"];
    assert_caught_by(rule, Bug::StaleEndpoint, |sim| {
        let agent = sim.add_agent();
        sim.until_converged(secs(20));
        let crash = Some((secs(20)..secs(20) + millis(1), ExitKind::Code(1)));
        let web = sim.load(bundle("web").scale(0).behavior(|behavior| behavior.exits = crash));
        (0..3).for_each(|core| _ = sim.ok(0, web, Request::Drain(core)));
        sim.ok(0, web, Request::Scale(1));
        sim.until_ready(web, 1, secs(5));
        assert_eq!(sim.starts(web), [agent]);

        sim.run(secs(19));
        sim.partition(&[2], &[0, 1]);
        sim.run(secs(4));
    });
}

const NO_LOST_DECISION: &[&str; 1] = &["a decision that a node has acted on is never lost"];

#[test]
fn detects_unordered_stop_despite_earlier_disk_loss() {
    assert_caught_by(NO_LOST_DECISION, Bug::UnaskedStop, |sim| {
        for node in 0..3 {
            sim.kill_daemon(node);
            sim.wipe_disk(node);
            sim.start_daemon(node);
            sim.run(secs(20));
        }
        sim.load(bundle("web").kept_in_quarantine());
        sim.run(secs(11));
    });
}

#[test]
fn detects_unordered_stop_despite_failing_disk() {
    assert_caught_by(NO_LOST_DECISION, Bug::UnaskedStop, |sim| {
        let web = sim.load(bundle("web").kept_in_quarantine());
        sim.run(secs(1));
        let node = sim.starts(web)[0];
        sim.set_disk_fault(node, DiskFault::Full);
        let other = sim.add_bundle(bundle("other"));
        sim.request(node, other, Request::Load);
        sim.run(secs(10));
        assert_eq!(sim.events("diskFailing"), [node]);
    });
}

#[test]
fn detects_surplus_instances_despite_recent_scale_change() {
    assert_caught_by(&["the requested number of instances runs"], Bug::WrongScale, |sim| {
        let web = sim.add_bundle(bundle("web"));
        sim.ok(0, web, Request::Load);
        sim.run(secs(60));
        sim.ok(0, web, Request::Scale(2));
        sim.run(secs(4));
        sim.recovery = Some(Recovery { since: SimTime::ZERO, healed: vec![0, 1, 2] });
        sim.run(secs(1));
    });
}

#[test]
fn detects_endpoint_on_dead_machine_despite_replays_across_partition() {
    assert_caught_by(
        &["requests go only to instances that are ready"],
        Bug::StaleEndpoint,
        |sim| {
            let agents = [(); 3].map(|()| sim.add_agent());
            sim.until_converged(secs(20));
            let web = sim.load(bundle("web"));
            sim.run(secs(20));
            let dead = sim.starts(web)[0];

            sim.set_replay_attack(true);
            for agent in agents.into_iter().filter(|agent| *agent != dead) {
                let others = sim.others(&[agent]);
                sim.partition(&[agent], &others);
            }
            sim.power_off(dead);
            sim.run(secs(5));
        },
    );
}

#[test]
fn detects_rollout_that_stops_too_many_instances() {
    for bug in [None, Some(Bug::EarlyReady)] {
        let only = &["a rollout keeps the minimum of ready instances"];
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        let old = sim.load(bundle("web").scale(3).per_node(10));
        let new = sim.load(bundle("web").scale(0).per_node(10));
        sim.releases.all = vec![old, new];
        sim.run(secs(1));

        bug.inspect(|bug| sim.inject_bug(*bug));
        let view = sim.view(0).expect("the daemon is running");
        let (command, _) = sim.rollout_command(&view, new, |_| ());
        sim.command(0, command);
        sim.run(secs(60));
        assert_eq!(sim.violations.is_empty(), bug.is_none(), "{bug:?}\n{}", sim.timeline());
    }
}

#[test]
fn detects_deployment_that_stops_too_many_instances() {
    for bug in [None, Some(Bug::EarlyReady)] {
        let only = &["a rollout keeps the minimum of ready instances"];
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        for bug in [None, bug] {
            bug.inspect(|bug| sim.inject_bug(*bug));
            let PreparedProject { releases, secret } = prepare(&mut sim, "");
            let request = sim.apply_request(&releases, secret);
            sim.apply(0, request);
            sim.run(secs(40));
        }
        assert_eq!(sim.violations.is_empty(), bug.is_none(), "{bug:?}\n{}", sim.timeline());
    }
}

fn apply_twice(sim: &mut Sim) {
    for broken in ["", "front"] {
        let PreparedProject { releases, secret } = prepare(sim, broken);
        let request = sim.apply_request(&releases, secret);
        sim.apply(0, request);
        sim.run(secs(40));
    }
}

#[test]
fn detects_service_started_before_its_dependency() {
    let rule = "a service starts after its dependencies";
    assert_caught(Bug::NoDependencies, &[rule], apply_twice);
}

#[test]
fn detects_partially_deployed_project() {
    let rule = "every deployment results in the new or the old release";
    assert_caught(Bug::NoRollback, &[rule], apply_twice);
}

#[test]
fn detects_name_granted_twice() {
    assert_caught(Bug::ForcedClaim, &["a name is granted to one system"], |sim| {
        sim.race_claims();
        sim.run(secs(10));
    });
}

#[test]
fn detects_floating_ip_that_outlives_its_lease() {
    assert_caught_by(&["a floating IP has at most one holder"], Bug::LastingAddress, |sim| {
        sim.add_floating_ip();
        sim.run(secs(15));
        let holder = sim.floating_ip_holders()[0];
        sim.kill_daemon(holder);
        sim.run(secs(10));
    });
}

/// Kills the daemon and the instance's supervisor on a volume's primary node, then cuts that node
/// off from the others. With both processes gone, the instance keeps running even after its lease
/// expires.
fn abandon_primary(sim: &mut Sim) {
    let db = load_database(sim);
    sim.kill_daemon(db.primary);
    for (node, instance) in sim.instances_on(&[db.primary], db.id) {
        sim.kill_supervisor(node, instance);
    }
    sim.partition(&[db.primary], &[db.replica, db.third]);
    sim.run(secs(60));
}

#[test]
fn detects_unfenced_primary() {
    let rule = &["two primaries can never both acknowledge a write"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);
    let rule = &["only a copy with every acknowledged write acknowledges the next"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);
}

#[test]
fn detects_promoted_copy_with_missing_write() {
    let rule = &["a promoted copy has every acknowledged write"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);

    assert_caught_by(rule, Bug::UnsyncedReplica, |sim| {
        let db = load_database(sim);
        sim.ok(db.third, db.id, Request::Scale(0));
        sim.run(secs(10));
        sim.power_off(db.replica);
        sim.power_on(db.replica);
        sim.run(secs(30));
        sim.power_off(db.primary);
        sim.run(secs(60));
    });

    assert_caught_by(rule, Bug::UnverifiedPrimary, |sim| {
        let db = load_database(sim);
        fail_disk_undetected(sim, db.primary);
        (0..3).for_each(|node| sim.power_on(node));
        sim.run(secs(60));
    });

    assert_caught_by(rule, Bug::SkippedResync, |sim| {
        let db = load_database(sim);
        sim.power_off(db.replica);
        sim.run(secs(20));
        sim.ok(db.third, db.id, Request::Scale(0));
        sim.run(secs(5));
        sim.power_on(db.replica);
        sim.run(secs(30));
        sim.power_off(db.primary);
        sim.run(secs(60));
    });
}

#[test]
fn detects_missing_replica_in_random_worlds() {
    let kinds = [conduct_sim::faults::FaultKind::from_name("mirror").expect("the kind exists")];
    let mut violations = (0..10).flat_map(|seed| {
        let plan = Plan::generate(seed, 3, secs(30), Some(&kinds));
        run(&plan, Recording::Nothing, Some(Bug::EndlessResync)).violations
    });
    assert!(violations.any(|found| found.rule == "a replicated volume has two in-sync copies"));
}

#[test]
fn detects_missing_failover() {
    let rule = &["two primaries can never both acknowledge a write"];
    for is_stalled in [false, true] {
        let mut sim = Sim::with_seed(23).only_rules(rule).start().allowing_violations();
        let db = load_database(&mut sim);
        sim.stall_replicas(db.replica, is_stalled);
        conduct_sim::checkers::demand_failover(&mut sim, db.primary);
        assert_eq!(sim.violations.len(), usize::from(is_stalled), "{}", sim.timeline());
    }
}
