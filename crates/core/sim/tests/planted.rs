//! Each checker must notice the planted bugs that break its rule.

use conduct_model::{BundleId, Span};
use conduct_sim::checkers::compare_decisions;
use conduct_sim::run::run;
use conduct_sim::world::Recovery;
use conduct_sim::{
    Bug, DiskFault, Ending, Moment, Pause, Recording, Request, Sim, bundle, millis, secs,
};

use crate::scenarios::mirrors::{fail_disk_unnoticed, load_database};
use crate::scenarios::policies::{become_due, schedule_job};
use crate::scenarios::projects::prepare;
use crate::seeds::jumping_clocks;

fn assert_caught(bug: Bug, by: &[&str], story: impl Fn(&mut Sim)) {
    assert_caught_after(bug, Moment::ZERO, by, story);
}

/// Plays a scenario with and without a bug, which is planted after some time without faults. With the
/// bug one of these rules must be broken, without it none.
fn assert_caught_after(bug: Bug, calm: Moment, by: &[&str], story: impl Fn(&mut Sim)) {
    let [without, with] = [None, Some(bug)].map(|bug| {
        let mut sim = Sim::with_seed(23).start().allowing_violations();
        sim.run(calm);
        if let Some(bug) = bug {
            sim.plant(bug);
        }
        story(&mut sim);
        sim.finish();
        sim.violations.iter().map(|found| found.rule).collect::<Vec<_>>()
    });
    assert_eq!(without, Vec::<&str>::new(), "without the bug all is well");
    assert!(with.iter().any(|rule| by.contains(rule)), "{bug:?} was noticed by {with:?}");
}

/// The same with one rule alone, where others would notice the bug earlier.
fn assert_caught_by(only: &'static [&'static str; 1], bug: Bug, story: impl Fn(&mut Sim)) {
    for bug in [None, Some(bug)] {
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        bug.inspect(|bug| sim.plant(*bug));
        story(&mut sim);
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
fn an_instance_that_is_started_twice_is_noticed() {
    assert_caught(
        Bug::DoubleInstance,
        &[
            "no more instances run than were asked for",
            "every instance runs once and is known to its daemon",
        ],
        run_two,
    );
}

#[test]
fn an_acknowledgement_without_a_write_is_noticed() {
    assert_caught(Bug::LostWrite, &["an acknowledged change is on the disks of a quorum"], run_two);
}

#[test]
fn a_start_gate_that_lets_two_through_is_noticed() {
    assert_caught(Bug::BrokenGate, &["instances of a system start one at a time"], |sim| {
        sim.run(secs(40));
        let web = load(sim);
        sim.request(0, web, Request::Scale(9));
        sim.run(secs(30));
    });
}

#[test]
fn an_endpoint_that_stays_after_its_instance_is_noticed() {
    // The events no longer lead to the node's view, either.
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
fn a_removal_that_is_forgotten_is_noticed() {
    assert_caught(
        Bug::DroppedRemoval,
        &["an unloaded bundle does not come back by itself"],
        |sim| {
            let web = load(sim);
            sim.request(0, web, Request::Unload);
            sim.run(secs(30));
        },
    );
}

#[test]
fn a_merge_that_depends_on_the_order_is_noticed() {
    assert_caught(Bug::OneSidedMerge, &["states merge to the same in any order"], |sim| {
        let web = sim.add_bundle(bundle("web"));
        for _ in 0..6 {
            sim.cut(&[0], &[1, 2]);
            sim.run(secs(1));
            sim.request(1, web, Request::Load);
            sim.run(secs(2));
            sim.heal();
            sim.run(secs(4));
        }
    });
}

#[test]
fn a_lease_that_does_not_expire_is_noticed() {
    assert_caught(
        Bug::EndlessLease,
        &["without a quorum changes are refused and instances end within 15 s"],
        |sim| {
            run_two(sim);
            (0..3).for_each(|node| sim.pause(node, Pause::Daemon));
            sim.run(secs(20));
        },
    );
}

#[test]
fn a_command_that_is_acknowledged_and_thrown_away_is_noticed() {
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
fn an_event_that_is_missing_is_noticed() {
    assert_caught(Bug::StreamGap, &["the events of a node add up to its state"], |sim| {
        run_two(sim);
        sim.cut(&[0], &[1, 2]);
        sim.run(secs(10));
        sim.heal();
        sim.run(secs(10));
    });
}

#[test]
fn an_instance_that_is_called_ready_before_it_is_is_noticed() {
    assert_caught(Bug::EarlyReady, &["requests go only to instances that are ready"], run_two);
}

#[test]
fn a_healthy_node_that_is_declared_down_is_noticed() {
    assert_caught_after(
        Bug::SecretCut,
        secs(40),
        &["a node that works is not called down"],
        |sim| {
            sim.run(secs(60));
        },
    );
}

#[test]
fn two_of_three_nodes_without_a_quorum_are_noticed() {
    assert_caught_by(&["any two of three core nodes form a quorum"], Bug::SecretCut, |sim| {
        sim.run(secs(20));
    });
}

#[test]
fn an_acknowledgement_on_the_wrong_side_of_a_cut_is_noticed() {
    assert_caught(
        Bug::TwoMajorities,
        &[
            "only one side of a cut accepts changes",
            "without a quorum changes are refused and instances end within 15 s",
        ],
        |sim| {
            let web = load(sim);
            sim.cut(&[2], &[0, 1]);
            sim.run(secs(10));
            sim.request(0, web, Request::Offset(1));
            sim.request(2, web, Request::Offset(1));
            sim.run(secs(10));
        },
    );
}

#[test]
fn a_timeout_that_depends_on_the_wall_clock_is_noticed() {
    let plan = jumping_clocks(5, 1, &[]);
    let calm = plan.without_wall_clocks();
    let compare = |bug| {
        let decide = |plan| run(plan, Recording::Nothing, bug).decisions;
        compare_decisions(&decide(&calm), &decide(&plan), None)
    };
    assert_eq!(compare(None), Ok(()));
    assert!(compare(Some(Bug::WallClockTimeouts)).is_err());
}

fn move_a_volume(sim: &mut Sim) {
    sim.load(bundle("db").volume("data"));
    sim.run(secs(1));
    let action = conduct_node::VolumeAction::Move { node: None, size_bytes: None };
    let command = sim.volume_command(0, &"db/data".parse().expect("an id"), action);
    sim.command(0, command);
    sim.run(secs(10));
}

#[test]
fn a_move_that_misses_the_last_writes_is_noticed() {
    let rules =
        ["no instance starts on an older folder", "the latest write to a volume is on a disk"];
    assert_caught(Bug::SkippedFinalPass, &rules, move_a_volume);
}

#[test]
fn a_node_that_erases_its_copy_after_a_restore_is_noticed() {
    let rules = ["the last copy of written data is erased only by request"];
    assert_caught(Bug::ReplacedCopyErased, &rules, |sim| {
        let db = sim.load(bundle("db").volume("data"));
        let home = sim.starts(db)[0];
        sim.power_off(home);
        sim.run(secs(10));
        let (other, snapshot) = ((home + 1) % 3, "latest".into());
        let action = conduct_node::VolumeAction::Restore { snapshot, node: None, size_bytes: None };
        let command = sim.volume_command(other, &"db/data".parse().expect("an id"), action);
        sim.command(other, command);
        sim.run(secs(30));
        sim.power_on(home);
        sim.run(secs(10));
    });
}

#[test]
fn a_second_writer_is_noticed() {
    assert_caught(Bug::EarlyEnd, &["a volume has one writer"], move_a_volume);
}

#[test]
fn runs_of_a_job_that_overlap_are_noticed() {
    let rules = ["a scheduled job runs once at a time, and once for each time"];
    assert_caught(Bug::EarlyEnd, &rules, |sim| {
        schedule_job(sim, secs(60), 0, |it| it.time_limit = Some(Span::secs(2)));
        become_due(sim, 0, 5);
        become_due(sim, 0, 5);
    });
}

#[test]
fn an_agent_that_is_believed_is_noticed() {
    assert_caught(Bug::TrustedAgent, &["an agent harms only what runs on it"], |sim| {
        let agent = sim.add_agent();
        sim.run(secs(5));
        sim.attack_from(agent);
        sim.run(secs(5));
    });
}

#[test]
fn an_exclusive_instance_that_outlives_its_sigterm_is_noticed() {
    let only = &["exclusive instances never exceed their scale"];
    assert_caught_by(only, Bug::NoKill, |sim| {
        let db = sim.load(bundle("db").exclusive().program(|it| it.stops = None));
        // An earlier scale is no excuse.
        sim.ok(0, db, Request::Scale(2));
        sim.run(secs(2));
        sim.ok(0, db, Request::Scale(1));
        sim.run(secs(12));
        let (node, _) = sim.instances_on(&[0, 1, 2], db)[0];
        let others = sim.others(&[node]);
        sim.cut(&[node], &others);
        sim.run(secs(30));
    });
}

#[test]
fn a_decision_that_is_lost_with_the_disks_of_a_quorum_is_noticed() {
    assert_caught_by(NO_LOST_DECISION, Bug::LostWrite, |sim| {
        sim.load(bundle("web").scale(3).kept_in_quarantine());
        sim.run(secs(1));
        (0..3).for_each(|node| _ = sim.kill_daemon(node));
        (0..3).for_each(|node| sim.start_daemon(node));
        sim.run(secs(10));
    });
}

#[test]
fn a_lost_unload_is_noticed_although_its_load_was_sent_twice() {
    let rule = &["an acknowledged change is on the disks of a quorum"];
    assert_caught_by(rule, Bug::LostCommand, |sim| {
        let web = sim.add_bundle(bundle("web"));
        let load = sim.ok(0, web, Request::Load);
        sim.repeat(load, 1);
        sim.run(secs(20));
        sim.request(0, web, Request::Unload);
        sim.run(secs(1));
    });
}

#[test]
fn a_scale_that_nobody_asked_for_is_noticed_although_most_disks_were_lost() {
    assert_caught_by(&["nothing that was acknowledged is lost"], Bug::WrongScale, |sim| {
        run_two(sim);
        for node in [1, 2] {
            sim.kill_daemon(node);
            sim.wipe_disk(node);
            sim.start_daemon(node);
        }
        sim.run(secs(20));
        sim.recovery = Some(Recovery { since: sim.now, core: vec![0] });
        sim.finish();
    });
}

#[test]
fn an_endpoint_that_stays_on_an_agent_is_noticed_although_a_voter_is_cut_off() {
    let rule = &["requests go only to instances that are ready"];
    assert_caught_by(rule, Bug::StaleEndpoint, |sim| {
        let agent = sim.add_agent();
        sim.until_gathered(secs(20));
        let crash = Some((secs(20)..secs(20) + millis(1), Ending::Code(1)));
        let web = sim.load(bundle("web").scale(0).program(|it| it.exits = crash));
        (0..3).for_each(|core| _ = sim.ok(0, web, Request::Drain(core)));
        sim.ok(0, web, Request::Scale(1));
        sim.until_ready(web, 1, secs(5));
        assert_eq!(sim.starts(web), [agent]);
        sim.run(secs(19));
        sim.cut(&[2], &[0, 1]);
        sim.run(secs(4));
    });
}

const NO_LOST_DECISION: &[&str; 1] = &["a decision that a node has acted on is never lost"];

#[test]
fn a_stop_without_a_decision_is_noticed_although_the_node_once_lost_its_disk() {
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
fn a_stop_without_a_decision_is_noticed_although_the_disk_fails() {
    assert_caught_by(NO_LOST_DECISION, Bug::UnaskedStop, |sim| {
        let web = sim.load(bundle("web").kept_in_quarantine());
        sim.run(secs(1));
        let node = sim.starts(web)[0];
        sim.break_disk(node, DiskFault::Full);
        let other = sim.add_bundle(bundle("other"));
        sim.request(node, other, Request::Load);
        sim.run(secs(10));
        assert_eq!(sim.events("diskFailing"), [node]);
    });
}

#[test]
fn too_many_instances_are_noticed_although_the_scale_is_new() {
    assert_caught_by(&["as many instances run as were asked for"], Bug::WrongScale, |sim| {
        let web = sim.add_bundle(bundle("web"));
        sim.ok(0, web, Request::Load);
        sim.run(secs(60));
        sim.ok(0, web, Request::Scale(2));
        sim.run(secs(4));
        sim.recovery = Some(Recovery { since: Moment::ZERO, core: vec![0, 1, 2] });
        sim.run(secs(1));
    });
}

#[test]
fn an_endpoint_on_a_dead_machine_is_noticed_although_packets_of_another_cross_a_cut() {
    assert_caught_by(
        &["requests go only to instances that are ready"],
        Bug::StaleEndpoint,
        |sim| {
            let agents = [(); 3].map(|()| sim.add_agent());
            sim.until_gathered(secs(20));
            let web = sim.load(bundle("web"));
            sim.run(secs(20));
            let dead = sim.starts(web)[0];
            sim.attack(true);
            for agent in agents.into_iter().filter(|it| *it != dead) {
                let others = sim.others(&[agent]);
                sim.cut(&[agent], &others);
            }
            sim.power_off(dead);
            sim.run(secs(5));
        },
    );
}

#[test]
fn a_rollout_that_stops_too_many_instances_is_noticed() {
    for bug in [None, Some(Bug::EarlyReady)] {
        let only = &["a rollout keeps the minimum of ready instances"];
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        let old = sim.load(bundle("web").scale(3).per_node(10));
        let new = sim.load(bundle("web").scale(0).per_node(10));
        sim.releases.all = vec![old, new];
        sim.run(secs(1));
        bug.inspect(|bug| sim.plant(*bug));
        let view = sim.view(0).expect("the node runs");
        let (command, _) = sim.rollout_command(&view, new, |_| ());
        sim.command(0, command);
        sim.run(secs(60));
        assert_eq!(sim.violations.is_empty(), bug.is_none(), "{bug:?}\n{}", sim.timeline());
    }
}

#[test]
fn an_apply_that_stops_too_many_instances_is_noticed() {
    for bug in [None, Some(Bug::EarlyReady)] {
        let only = &["a rollout keeps the minimum of ready instances"];
        let mut sim = Sim::with_seed(23).only_rules(only).start().allowing_violations();
        for bug in [None, bug] {
            bug.inspect(|bug| sim.plant(*bug));
            let (releases, secret) = prepare(&mut sim, "");
            let ask = sim.apply_ask(&releases, secret);
            sim.apply(0, ask);
            sim.run(secs(40));
        }
        assert_eq!(sim.violations.is_empty(), bug.is_none(), "{bug:?}\n{}", sim.timeline());
    }
}

fn apply_twice(sim: &mut Sim) {
    for broken in ["", "front"] {
        let (releases, secret) = prepare(sim, broken);
        let ask = sim.apply_ask(&releases, secret);
        sim.apply(0, ask);
        sim.run(secs(40));
    }
}

#[test]
fn a_service_that_starts_before_its_dependency_is_noticed() {
    let rule = "a service starts after those that it depends on";
    assert_caught(Bug::NoDependencies, &[rule], apply_twice);
}

#[test]
fn a_project_that_stays_half_applied_is_noticed() {
    let rule = "every apply ends as the new or the old project";
    assert_caught(Bug::NoRollback, &[rule], apply_twice);
}

#[test]
fn a_name_that_is_granted_twice_is_noticed() {
    assert_caught(Bug::ForcedClaim, &["a name is granted to one system"], |sim| {
        sim.claim_twice();
        sim.run(secs(10));
    });
}

#[test]
fn an_address_that_outlives_its_lease_is_noticed() {
    assert_caught_by(&["a floating address has at most one holder"], Bug::LastingAddress, |sim| {
        sim.add_address();
        sim.run(secs(15));
        let holder = sim.address_holders()[0];
        sim.kill_daemon(holder);
        sim.run(secs(10));
    });
}

/// Nothing is left on the node of the primary that would end its instance when the lease does.
fn abandon_primary(sim: &mut Sim) {
    let db = load_database(sim);
    sim.kill_daemon(db.primary);
    for (node, instance) in sim.instances_on(&[db.primary], db.id) {
        sim.kill_supervisor(node, instance);
    }
    sim.cut(&[db.primary], &[db.mirror, db.third]);
    sim.run(secs(60));
}

#[test]
fn a_primary_that_writes_on_without_its_mirror_is_noticed() {
    let rule = &["two primaries never can both acknowledge a write"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);
    let rule = &["only a copy with every acknowledged write acknowledges the next"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);
}

#[test]
fn a_promoted_copy_that_lacks_a_write_is_noticed() {
    let rule = &["a promoted copy has every acknowledged write"];
    assert_caught_by(rule, Bug::NoFencing, abandon_primary);
    assert_caught_by(rule, Bug::UnsyncedMirror, |sim| {
        let db = load_database(sim);
        sim.ok(db.third, db.id, Request::Scale(0));
        sim.ok(db.third, db.id, Request::Drain(db.primary));
        sim.run(secs(10));
        sim.power_off(db.primary);
        sim.power_off(db.mirror);
        sim.power_on(db.primary);
        sim.power_on(db.mirror);
        sim.run(secs(60));
    });
    assert_caught_by(rule, Bug::UnverifiedPrimary, |sim| {
        let db = load_database(sim);
        fail_disk_unnoticed(sim, db.primary);
        (0..3).for_each(|node| sim.power_on(node));
        sim.run(secs(60));
    });
    assert_caught_by(rule, Bug::SkippedResync, |sim| {
        let db = load_database(sim);
        sim.power_off(db.mirror);
        sim.run(secs(20));
        sim.ok(db.third, db.id, Request::Scale(0));
        sim.run(secs(5));
        sim.power_on(db.mirror);
        sim.run(secs(30));
        sim.power_off(db.primary);
        sim.run(secs(60));
    });
}
