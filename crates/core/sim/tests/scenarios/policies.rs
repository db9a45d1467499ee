//! Tests for autoscaling and schedules, including owner failures.

use conduct_model::{
    ProjectName, Restart, ServiceInfo, SpecId, TimeSpan, Traffic, WallTime, service_spec_name,
};
use conduct_node::{
    Autoscaling, Command, CronPolicy, DeploymentResult, Policies, ProjectChange, RunState,
};
use conduct_sim::projects::operator_edit;
use conduct_sim::{ExitKind, Sim, SimTime, SpecBuilder, millis, new_spec, secs};

fn service(sim: &mut Sim, project: &str, name: &str) -> SpecBuilder {
    let spec_name = service_spec_name(project, name);
    let builder = new_spec(&spec_name).project(project).scale(0);
    sim.history.managed.insert(spec_name);
    builder.configure(|descriptor| descriptor.service = Some(ServiceInfo::named(name)))
}

/// Deploys `builder` as the only service of its project, and waits until its policies take effect.
fn deploy(sim: &mut Sim, builder: SpecBuilder, replicas: u32, policies: Policies) -> SpecId {
    let builder = sim.load(builder);
    let project = sim.history.specs[&builder].descriptor.project.name.clone();
    let id = sim.deploy_service(0, builder, replicas, policies).expect("the release is admitted");
    sim.until(secs(60), "a successful release", |world| {
        let view = world.view(0).expect("the daemon is running");
        let releases = view.objects.releases(&project);
        releases.0.iter().any(|(_, release)| {
            release.request == id
                && matches!(release.finished, Some((_, DeploymentResult::Succeeded)))
        })
    });
    builder
}

/// Deploys a new version of the service `auto/web`, which scales from 2 to 8 instances.
pub(crate) fn deploy_autoscaled(sim: &mut Sim) -> SpecId {
    let policy = Autoscaling {
        min: 2,
        max: 8,
        cpu_percent: None,
        request_millis: Some(100_000),
        cooldown: TimeSpan::secs(300),
    };
    let web = service(sim, "auto", "web").per_node(10);
    deploy(sim, web, 2, Policies { autoscaling: Some(policy), ..Policies::default() })
}

fn autoscaled_service() -> (Sim, SpecId) {
    let mut sim = Sim::with_seed(5).start();
    let web = deploy_autoscaled(&mut sim);
    (sim, web)
}

fn stop_autoscaled_service(sim: &mut Sim, node: usize) {
    let project: ProjectName = "auto".parse().expect("valid name");
    let edit = Box::new(operator_edit(ProjectChange::Stop(Vec::new())));
    sim.command(node, Command::Edit { project, edit });
}

fn send_requests(sim: &mut Sim, node: usize, web: SpecId, rate: u64, seconds: u32) {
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
    let reason = sim.view(2).and_then(|view| view.specs[&web].autoscaled).expect("a decision");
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
fn a_plain_bundle_with_the_name_of_a_service_is_not_autoscaled() {
    let (mut sim, _) = autoscaled_service();
    stop_autoscaled_service(&mut sim, 0);
    sim.run(secs(30));

    let plain = sim.load(new_spec(&service_spec_name("auto", "web")).project("auto").per_node(10));
    send_requests(&mut sim, 1, plain, 450, 20);
    assert_eq!((sim.ready(plain), sim.desired_scale(2, plain)), (1, Some(1)));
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
        stop_autoscaled_service(&mut sim, other);
        send_requests(&mut sim, other, web, 900, 40);
        assert_eq!(sim.ready(web), 0);
    }
}

#[test]
fn deployment_preserves_autoscaled_scale() {
    let (mut sim, old) = autoscaled_service();
    send_requests(&mut sim, 1, old, 450, 20);
    let new = deploy_autoscaled(&mut sim);
    sim.run(secs(5));
    assert_eq!([old, new].map(|spec| sim.ready(spec)), [0, 5]);
}

fn scheduled_job(
    duration: SimTime,
    code: i32,
    change: impl FnOnce(&mut CronPolicy),
) -> (Sim, SpecId) {
    let mut sim = Sim::with_seed(5).start();
    let job = schedule_job(&mut sim, duration, code, change);
    (sim, job)
}

pub(crate) fn schedule_job(
    sim: &mut Sim,
    duration: SimTime,
    code: i32,
    change: impl FnOnce(&mut CronPolicy),
) -> SpecId {
    let job = service(sim, "job", "report").exclusive();
    let job =
        job.configure(|builder| builder.lifecycle.restart = Restart::Never).behavior(|behavior| {
            behavior.exits = Some((duration..duration + millis(1), ExitKind::Code(code)));
        });
    let mut policy = CronPolicy::default();
    change(&mut policy);
    let job = deploy(sim, job, 0, Policies { schedule: Some(policy), ..Policies::default() });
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
    view.schedules["job/job/report"].runs.iter().map(|run| run.state.clone()).collect()
}

#[test]
fn run_is_skipped_while_another_is_active_unless_overlap_is_allowed() {
    for (may_overlap, starts) in [(false, 1), (true, 2)] {
        let (mut sim, job) = scheduled_job(secs(5), 0, |policy| policy.may_overlap = may_overlap);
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
        let (mut sim, job) = scheduled_job(secs(1), 0, |policy| policy.catches_up = catches_up);
        // A schedule ignores the times before its release.
        sim.run(secs(100));
        report_job_due(&mut sim, 90, 10);
        assert_eq!(sim.starts(job).len(), usize::from(catches_up));
        assert_eq!(states(&sim) == [RunState::Missed], !catches_up);
    }
}

#[test]
fn failed_or_timed_out_job_is_retried_up_to_limit() {
    for (duration, code) in [(secs(1), 3), (secs(600), 0)] {
        let (mut sim, job) = scheduled_job(duration, code, |policy| {
            policy.retries = 2;
            policy.timeout = Some(TimeSpan::secs(4));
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
