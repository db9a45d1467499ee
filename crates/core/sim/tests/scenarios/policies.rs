//! Tests for autoscaling, schedules and rebalancing, including owner failures.

use conduct_model::{BundleId, Restart, TimeSpan, Traffic, WallTime};
use conduct_node::{Autoscaling, Command, Rebalancing, RunState, Schedule};
use conduct_sim::{ExitKind, Request, Sim, SimTime, World, bundle, millis, secs};

fn autoscaled_service() -> (Sim, BundleId) {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(bundle("auto").scale(2).per_node(10));
    sim.history.managed.insert("auto".to_owned());
    let policy = Autoscaling {
        min: 2,
        max: 8,
        cpu_percent: None,
        request_millis: Some(100_000),
        query: None,
        cooldown: TimeSpan::secs(300),
    };
    sim.command(0, Command::set("auto/auto", &policy));
    (sim, web)
}

fn send_requests(sim: &mut Sim, node: usize, web: BundleId, rate: u64, seconds: u32) {
    for _ in 0..seconds {
        sim.command(
            node,
            Command::Traffic(vec![(web, Traffic { requests: rate, ..Traffic::default() })]),
        );
        sim.run(secs(1));
    }
}

#[test]
fn autoscaler_scales_up_immediately_and_down_after_five_minutes() {
    let (mut sim, web) = autoscaled_service();
    send_requests(&mut sim, 1, web, 450, 20);
    assert_eq!((sim.ready(web), sim.desired_scale(2, web)), (5, Some(5)));
    let reason = sim.view(2).and_then(|view| view.bundles[&web].autoscaled).expect("a decision");
    assert!(
        reason.to_string().starts_with("scaled from 2 to 5: the service received 4"),
        "{reason}"
    );

    send_requests(&mut sim, 1, web, 250, 290);
    assert_eq!(sim.ready(web), 5);
    send_requests(&mut sim, 1, web, 250, 45);
    // The first cooldown window still included a few seconds of high load.
    assert_eq!(sim.ready(web), 4);

    send_requests(&mut sim, 1, web, 250, 315);
    assert_eq!(sim.ready(web), 3);
}

#[test]
fn scale_survives_owner_failure_and_stop_overrides_autoscaler() {
    for node in 0..3 {
        let (mut sim, web) = autoscaled_service();
        let other = (node + 1) % 3;
        send_requests(&mut sim, other, web, 450, 20);
        sim.power_off(node);
        send_requests(&mut sim, other, web, 450, 15);
        assert_eq!(sim.ready(web), 5);
        sim.ok(other, web, Request::Scale(0));
        send_requests(&mut sim, other, web, 900, 40);
        assert_eq!(sim.ready(web), 0);
    }
}

#[test]
fn rollout_preserves_autoscaled_scale() {
    let (mut sim, old) = autoscaled_service();
    send_requests(&mut sim, 1, old, 450, 20);
    let new = sim.load(bundle("auto").scale(0).per_node(10));
    let view = sim.view(0).expect("the daemon is running");
    let (command, _) = sim.rollout_command(&view, new, |_| ());
    sim.command(0, command);
    sim.run(secs(15));
    assert_eq!([old, new].map(|release| sim.ready(release)), [0, 5]);
}

fn scheduled_job(
    duration: SimTime,
    code: i32,
    change: impl FnOnce(&mut Schedule),
) -> (Sim, BundleId) {
    let mut sim = Sim::with_seed(5).start();
    let job = schedule_job(&mut sim, duration, code, change);
    (sim, job)
}

pub(crate) fn schedule_job(
    sim: &mut Sim,
    duration: SimTime,
    code: i32,
    change: impl FnOnce(&mut Schedule),
) -> BundleId {
    let job = bundle("job").scale(0).exclusive().configure(|spec| spec.restart = Restart::Never);
    let job = sim.load(job.behavior(|behavior| {
        behavior.exits = Some((duration..duration + millis(1), ExitKind::Code(code)));
    }));
    sim.history.managed.insert("job".to_owned());
    let mut schedule = World::default_schedule(job);
    change(&mut schedule);
    sim.command(0, Command::set("job/job", &schedule));
    sim.run(secs(2));
    job
}

/// Reports that the scheduled job became due `ago` seconds before this call. Repeats the report
/// once per second for `seconds`.
pub(crate) fn report_job_due(sim: &mut Sim, ago: u64, seconds: u32) {
    let at = WallTime::from_millis(sim.true_wall_time().as_millis() - ago * 1_000);
    for _ in 0..seconds {
        sim.report_due(at);
        sim.run(secs(1));
    }
}

fn states(sim: &Sim) -> Vec<RunState> {
    let view = (0..3).find_map(|node| sim.view(node)).expect("at least one node is running");
    view.schedules["job/job"].runs.iter().map(|run| run.state.clone()).collect()
}

#[test]
fn run_is_skipped_while_another_is_active_unless_overlap_is_allowed() {
    for (may_overlap, starts) in [(false, 1), (true, 2)] {
        let (mut sim, job) =
            scheduled_job(secs(5), 0, |schedule| schedule.policy.may_overlap = may_overlap);
        report_job_due(&mut sim, 0, 2);
        report_job_due(&mut sim, 0, 10);
        let succeeded =
            states(&sim).into_iter().filter(|state| matches!(state, RunState::Succeeded { .. }));
        assert_eq!((sim.starts(job).len(), succeeded.count()), (starts, starts));
        assert_eq!(states(&sim).contains(&RunState::Skipped), !may_overlap);
    }
}

#[test]
fn missed_run_executes_only_if_schedule_catches_up() {
    for catches_up in [false, true] {
        let (mut sim, job) =
            scheduled_job(secs(1), 0, |schedule| schedule.policy.catches_up = catches_up);
        report_job_due(&mut sim, 3_600, 10);
        assert_eq!(sim.starts(job).len(), usize::from(catches_up));
        assert_eq!(states(&sim) == [RunState::Missed], !catches_up);
    }
}

#[test]
fn failed_or_timed_out_job_is_retried_up_to_limit() {
    for (duration, code) in [(secs(1), 3), (secs(600), 0)] {
        let (mut sim, job) = scheduled_job(duration, code, |schedule| {
            schedule.policy.retries = 2;
            schedule.policy.timeout = Some(TimeSpan::secs(4));
        });
        report_job_due(&mut sim, 0, 40);
        assert_eq!((sim.starts(job).len(), sim.running_of(job).count()), (3, 0));
        assert!(matches!(
            (&states(&sim)[..], code),
            ([RunState::Failed { .. }], 3) | ([RunState::TimedOut], 0)
        ));
    }
}

#[test]
fn a_job_starts_once_when_any_node_dies_at_any_moment() {
    for (node, after) in
        (0..3).flat_map(|node| [0, 3, 10, 30, 100, 1_000].map(|delay| (node, millis(delay))))
    {
        let (mut sim, job) = scheduled_job(secs(2), 0, |_| ());
        let at = sim.true_wall_time();
        sim.report_due(at);
        sim.run(after);

        sim.kill_daemon(node);
        for _ in 0..45 {
            sim.report_due(at);
            sim.run(secs(1));
        }

        // The job's node may have died just before the start, in which case the cluster cannot tell
        // whether the job ran.
        assert!(
            sim.starts(job).len() == 1 || matches!(states(&sim)[..], [RunState::Failed { .. }]),
            "n{node} {after}"
        );
        assert!(
            sim.starts(job).len() <= 1 && !states(&sim).contains(&RunState::Active),
            "n{node} {after}"
        );
    }
}

#[test]
fn rebalancing_fills_rejoined_node_without_losing_capacity() {
    let mut sim = Sim::with_seed(5).start();
    sim.power_off(2);
    sim.run(secs(10));
    let web = sim.load(bundle("web").scale(6).per_node(6));
    sim.history.managed.insert("web".to_owned());
    sim.power_on(2);
    sim.until_converged(secs(20));
    sim.run(secs(2));

    let plan = |sim: &Sim| {
        sim.node(0).expect("the daemon is running").rebalance(conduct_model::Now::default())()
    };
    let moves = plan(&sim).iter().map(|planned| (planned.instance, planned.to)).collect();
    sim.command(0, Command::set("web", &Rebalancing { moves }));
    sim.until(secs(10), "two instances on each node", |world| {
        assert!(world.ready(web) >= 6);
        (0..3).all(|node| {
            world.running_of(web).filter(|(_, instance)| instance.node == node).count() == 2
        })
    });

    sim.run(secs(1));
    assert_eq!(plan(&sim), []);
}
