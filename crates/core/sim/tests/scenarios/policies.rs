//! Autoscaling, schedules and rebalancing, also while owners die.

use conduct_model::{BundleId, Restart, Span, Traffic, Wall};
use conduct_node::{Autoscaling, Command, Rebalancing, RunState, Schedule};
use conduct_sim::{Ending, Moment, Request, Sim, World, bundle, millis, secs};

fn autoscaled_service() -> (Sim, BundleId) {
    let mut sim = Sim::with_seed(5).start();
    let web = sim.load(bundle("auto").scale(2).per_node(10));
    sim.history.deployed.insert("auto".to_owned());
    let policy = Autoscaling {
        min: 2,
        max: 8,
        cpu_percent: None,
        request_millis: Some(100_000),
        query: None,
        calm: Span::secs(300),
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
fn the_scale_follows_the_requests_up_at_once_and_down_after_five_minutes() {
    let (mut sim, web) = autoscaled_service();
    send_requests(&mut sim, 1, web, 450, 20);
    assert_eq!((sim.ready(web), sim.desired_scale(2, web)), (5, Some(5)));
    let reason = sim.view(2).and_then(|it| it.bundles[&web].autoscaled).expect("a decision");
    assert!(reason.to_string().starts_with("scaled from 2 to 5: the service got 4"), "{reason}");
    send_requests(&mut sim, 1, web, 250, 290);
    assert_eq!(sim.ready(web), 5);
    send_requests(&mut sim, 1, web, 250, 45);
    // The first calm interval had some seconds of the high load.
    assert_eq!(sim.ready(web), 4);
    send_requests(&mut sim, 1, web, 250, 315);
    assert_eq!(sim.ready(web), 3);
}

#[test]
fn the_scale_survives_its_owner_and_a_stop_wins_against_the_autoscaler() {
    for node in 0..3 {
        let ((mut sim, web), other) = (autoscaled_service(), (node + 1) % 3);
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
fn a_rollout_carries_the_scale_of_the_autoscaler_over() {
    let (mut sim, old) = autoscaled_service();
    send_requests(&mut sim, 1, old, 450, 20);
    let new = sim.load(bundle("auto").scale(0).per_node(10));
    let view = sim.view(0).expect("the node runs");
    let (command, _) = sim.rollout_command(&view, new, |_| ());
    sim.command(0, command);
    sim.run(secs(15));
    assert_eq!([old, new].map(|it| sim.ready(it)), [0, 5]);
}

fn scheduled_job(lasts: Moment, code: i32, change: impl FnOnce(&mut Schedule)) -> (Sim, BundleId) {
    let mut sim = Sim::with_seed(5).start();
    let job = schedule_job(&mut sim, lasts, code, change);
    (sim, job)
}

pub(crate) fn schedule_job(
    sim: &mut Sim,
    lasts: Moment,
    code: i32,
    change: impl FnOnce(&mut Schedule),
) -> BundleId {
    let job = bundle("job").scale(0).exclusive().describe(|it| it.restart = Restart::Never);
    let job =
        sim.load(job.program(|it| it.exits = Some((lasts..lasts + millis(1), Ending::Code(code)))));
    sim.history.deployed.insert("job".to_owned());
    let mut schedule = World::schedule(job);
    change(&mut schedule);
    sim.command(0, Command::set("job/job", &schedule));
    sim.run(secs(2));
    job
}

/// A time that was so many seconds ago is reported each second.
pub(crate) fn become_due(sim: &mut Sim, ago: u64, seconds: u32) {
    let at = Wall::from_millis(sim.true_wall().as_millis() - ago * 1_000);
    for _ in 0..seconds {
        sim.report_due(at);
        sim.run(secs(1));
    }
}

fn states(sim: &Sim) -> Vec<RunState> {
    let view = (0..3).find_map(|node| sim.view(node)).expect("a node runs");
    view.schedules["job/job"].runs.iter().map(|it| it.state.clone()).collect()
}

#[test]
fn a_time_is_skipped_while_a_run_is_active_unless_runs_may_overlap() {
    for (may_overlap, starts) in [(false, 1), (true, 2)] {
        let (mut sim, job) = scheduled_job(secs(5), 0, |it| it.may_overlap = may_overlap);
        become_due(&mut sim, 0, 2);
        become_due(&mut sim, 0, 10);
        let succeeded =
            states(&sim).into_iter().filter(|it| matches!(it, RunState::Succeeded { .. }));
        assert_eq!((sim.starts(job).len(), succeeded.count()), (starts, starts));
        assert_eq!(states(&sim).contains(&RunState::Skipped), !may_overlap);
    }
}

#[test]
fn a_late_time_runs_once_only_if_the_schedule_catches_up() {
    for catches_up in [false, true] {
        let (mut sim, job) = scheduled_job(secs(1), 0, |it| it.catches_up = catches_up);
        become_due(&mut sim, 3_600, 10);
        assert_eq!(sim.starts(job).len(), usize::from(catches_up));
        assert_eq!(states(&sim) == [RunState::Missed], !catches_up);
    }
}

#[test]
fn a_job_that_fails_or_takes_too_long_is_retried_as_often_as_allowed() {
    for (lasts, code) in [(secs(1), 3), (secs(600), 0)] {
        let (mut sim, job) =
            scheduled_job(lasts, code, |it| (it.retries, it.time_limit) = (2, Some(Span::secs(4))));
        become_due(&mut sim, 0, 40);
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
        (0..3).flat_map(|node| [0, 3, 10, 30, 100, 1_000].map(|it| (node, millis(it))))
    {
        let (mut sim, job) = scheduled_job(secs(2), 0, |_| ());
        let at = sim.true_wall();
        sim.report_due(at);
        sim.run(after);
        sim.kill_daemon(node);
        for _ in 0..45 {
            sim.report_due(at);
            sim.run(secs(1));
        }
        // The node of the job may have died just before the start. Nobody can know that.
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
fn rebalancing_fills_a_returned_node_without_a_gap() {
    let mut sim = Sim::with_seed(5).start();
    sim.power_off(2);
    sim.run(secs(10));
    let web = sim.load(bundle("web").scale(6).per_node(6));
    sim.history.deployed.insert("web".to_owned());
    sim.power_on(2);
    sim.until_gathered(secs(20));
    sim.run(secs(2));
    let plan = |sim: &Sim| sim.node(0).expect("it runs").rebalance(conduct_model::Now::default())();
    let moves = plan(&sim).iter().map(|it| (it.instance, it.to)).collect();
    sim.command(0, Command::set("web", &Rebalancing { moves }));
    sim.until(secs(10), "two on each node", |world| {
        assert!(world.ready(web) >= 6);
        (0..3).all(|node| world.running_of(web).filter(|(_, it)| it.node == node).count() == 2)
    });
    sim.run(secs(1));
    assert_eq!(plan(&sim), []);
}
