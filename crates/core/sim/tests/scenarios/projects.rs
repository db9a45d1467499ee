//! Tests that a deployment either completes or rolls back entirely, even if the client or the
//! project's owner node fails.

use conduct_model::runtime::{ClaimedName, ExitStatus};
use conduct_model::{
    RateLimit, Replica, RequestId, Restart, RolloutPlan, SortedMap, SpecId, Strategy, TimeSpan,
    Traffic, VolumeAccess, WallTime,
};
use conduct_node::{
    Command, CommandRejection, DataSource, Definition, DeploymentFailure, DeploymentResult,
    DeploymentStage, FinishedRollout, ProjectChange, ProjectService, Recreate, Release, Reply,
    RolloutAction, RolloutCommand, Secret, SnapshotChoice, SnapshotState, View,
};
use conduct_sim::projects::{PROJECT, SERVICES, operator_edit};
use conduct_sim::{ExitKind, Request, Sim, Start, World, millis, new_spec, secs};

pub(crate) type ServiceSpecs = SortedMap<&'static str, (SpecId, u32)>;

pub(crate) struct PreparedProject {
    pub(crate) specs: ServiceSpecs,
    pub(crate) secret: RequestId,
}

/// Loads new specs of all services and stores a new secret. The service named `broken`, if any,
/// gets a failing spec.
pub(crate) fn prepare(sim: &mut Sim, broken: &str) -> PreparedProject {
    let specs = SERVICES.map(|(name, _)| {
        let replicas = if ["db", "migrate"].contains(&name) { 1 } else { 2 };
        (name, (sim.publish_service(0, name, name == broken), replicas))
    });
    let secret = sim.store_secret(0);
    sim.run(secs(2));
    PreparedProject { specs: specs.into(), secret }
}

fn view(world: &World) -> View {
    let mut views = (0..world.machines.len()).filter_map(|node| world.view(node));
    views.find(|node_view| node_view.quarantine.is_none()).expect("a node has a quorum")
}

pub(crate) fn finish(sim: &mut Sim, id: RequestId) -> DeploymentResult {
    let result = |world: &World| Some(world.release_of(id)?.1.finished?.1);
    sim.until(secs(120), "a result", |world| result(world).is_some());
    let result = result(sim).expect("the deployment has finished");
    sim.run(secs(1));
    result
}

/// Reports the snapshot as the owner's daemon does, once it has been asked for one.
pub(crate) fn report_snapshot(sim: &mut Sim, failure: Option<&str>) {
    let pending = |world: &World| {
        world.all_nodes().into_iter().find_map(|node| {
            let view = world.view(node)?;
            let (project, record, release) = view.pending_snapshots().next()?;
            Some((node, project.clone(), record, view.data_volumes(project, &release)))
        })
    };
    sim.until(secs(30), "a snapshot is due", |world| pending(world).is_some());
    let (node, project, record, volumes) = pending(sim).expect("a snapshot is due");
    let sources = volumes.into_iter().map(|id| (id.name, DataSource::Snapshot("latest".into())));
    let outcome = match failure {
        Some(reason) => Err(reason.to_owned()),
        None => Ok((WallTime::default(), sources.collect())),
    };
    sim.command(node, Command::RecordSnapshot { project, record, outcome });
}

fn deploy(sim: &mut Sim, request: Definition) -> DeploymentResult {
    let id = sim.apply(0, request).expect("the deployment is admitted");
    finish(sim, id)
}

fn apply(sim: &mut Sim, project: &PreparedProject) -> DeploymentResult {
    let request = sim.release_request(&project.specs, project.secret);
    deploy(sim, request)
}

fn running_project(seed: u64) -> (Sim, PreparedProject) {
    let mut sim = Sim::with_seed(seed).start();
    let first = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &first), DeploymentResult::Succeeded);
    (sim, first)
}

#[track_caller]
fn assert_runs(sim: &Sim, project: &PreparedProject) {
    let view = view(sim);
    let scaled = view.specs.iter().filter(|(_, spec)| spec.scale() > 0);
    let scaled: SortedMap<_, _> = scaled.map(|(id, spec)| (*id, spec.scale())).collect();
    assert_eq!(scaled, project.specs.values().copied().collect(), "{}", sim.timeline());
    assert_eq!(view.objects.version::<Secret>("store/password"), Some(project.secret));
    let mut secrets = sim.running().filter_map(|(_, instance)| instance.secret);
    assert!(secrets.all(|version| version == project.secret), "{}", sim.timeline());
}

#[test]
fn a_project_heals_around_a_poison_record_and_deploys_after_the_upgrade() {
    let (mut sim, first) = running_project(3);
    let [front, worker] = ["front", "worker"].map(|name| first.specs[name].0);
    sim.poison("store-worker");
    sim.store_secret(0);
    sim.run(secs(90));
    assert!(!sim.events("poisonSkipped").is_empty());

    let (node, instance) = sim.instances_on(&[0, 1, 2], front)[0];
    sim.kill_instance(node, instance);
    sim.run(secs(10));
    assert_eq!((sim.starts(front).len(), sim.ready(front)), (3, 2), "{}", sim.timeline());

    let request = sim.release_request(&first.specs, first.secret);
    assert_eq!(sim.apply(0, request), None, "a release cannot use the skipped service");

    sim.fix_poison();
    for node in 0..3 {
        sim.kill_daemon(node);
        sim.start_daemon(node);
        sim.run(secs(10));
    }
    assert_runs(&sim, &first);
    assert_eq!(sim.starts(worker).len(), 2, "{}", sim.timeline());

    let second = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &second), DeploymentResult::Succeeded);
    assert_runs(&sim, &second);
}

#[test]
fn a_failed_deployment_does_not_stop_an_instance_whose_daemon_is_restarting() {
    let mut sim = Sim::with_seed(3).start();
    let mut project = prepare(&mut sim, "");
    let old = project.specs["front"].0;
    project.specs = [("front", (old, 1))].into();
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
    project.specs.insert("front", (sim.publish_service(0, "front", true), 1));
    sim.run(secs(2));

    let (node, _) = sim.instances_on(&[0, 1, 2], old)[0];
    let request = sim.release_request(&project.specs, project.secret);
    sim.kill_daemon(node);
    sim.run(secs(3));
    let id = sim.apply((node + 1) % 3, request).expect("the deployment is admitted");
    sim.run(secs(3));
    sim.start_daemon(node);

    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    assert_eq!((sim.starts(old).len(), sim.ready(old)), (1, 1), "{}", sim.timeline());
}

#[test]
fn failed_service_rolls_back_whole_project_without_rerunning_jobs() {
    let (mut sim, first) = running_project(3);
    let mut second = prepare(&mut sim, "front");
    second.specs.remove("worker");

    let result = apply(&mut sim, &second);
    let DeploymentResult::RolledBack(DeploymentFailure::Service { name, .. }) = result else {
        panic!("{result:?}")
    };

    assert_eq!(name, "front");
    assert_runs(&sim, &first);
    assert_eq!(sim.starts(first.specs["migrate"].0).len(), 1);
    assert_eq!(
        sim.starts(first.specs["worker"].0).len(),
        2,
        "old releases may need the worker until the deployment finishes"
    );
    assert_eq!(sim.ready(first.specs["api"].0), 2);
}

#[test]
fn rollback_keeps_the_new_spec_and_fails_if_the_old_one_cannot_start() {
    // The project cannot end up entirely on one release.
    let rules = ["release numbers are unique", "requests go only to instances that are ready"];
    let mut sim = Sim::with_seed(3).only_rules(&rules).start();
    let first = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &first), DeploymentResult::Succeeded);
    let old_api = sim.history.specs.get_mut(&first.specs["api"].0).expect("a spec");
    old_api.behavior.start = Start::Exits(millis(10)..millis(20), ExitStatus::Code(1));

    let second = prepare(&mut sim, "front");
    let result = apply(&mut sim, &second);
    assert!(matches!(result, DeploymentResult::Failed(_)), "{result:?}\n{}", sim.timeline());
    for (project, service) in [(&first, "db"), (&second, "api"), (&first, "front")] {
        let (spec, replicas) = project.specs[service];
        assert_eq!(sim.ready(spec), replicas as usize, "{service}\n{}", sim.timeline());
    }

    let third = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &third), DeploymentResult::Succeeded);
    assert_runs(&sim, &third);
}

fn shared_with(service: &str) -> VolumeAccess {
    VolumeAccess::SharedWith(vec![format!("{PROJECT}-{service}")])
}

fn publish_slow_database(sim: &mut Sim, seconds: u64) -> SpecId {
    let template = sim.publish_service(0, "db", false);
    let descriptor = (*sim.history.specs[&template].descriptor).clone();
    let db = new_spec("store-db").configure(|own| *own = descriptor).volume("data");
    let db = db.configure(|own| own.volumes.local[0].access = shared_with("front"));
    let start = Start::Ready(secs(seconds)..secs(seconds + 1));
    let db = sim.add_spec(db.behavior(|behavior| behavior.start = start));
    sim.ok(0, db, Request::Load);
    db
}

/// Returns a project without a database or a secret, and its next release. That adds a database which
/// takes `seconds` to initialize, and updates `front`.
fn add_slow_database(sim: &mut Sim, seconds: u64, is_front_broken: bool) -> [PreparedProject; 2] {
    let specs = ServiceSpecs::from([("front", (sim.publish_service(0, "front", false), 1))]);
    let first = PreparedProject { specs, secret: sim.store_secret(0) };
    sim.run(secs(2));
    let request = sim.release_request(&first.specs, first.secret);
    let request = Definition { secrets: SortedMap::new(), ..request };
    assert_eq!(deploy(sim, request), DeploymentResult::Succeeded);

    let db = publish_slow_database(sim, seconds);
    let front = sim.publish_service(0, "front", is_front_broken);
    sim.run(secs(2));
    let specs = ServiceSpecs::from([("db", (db, 1)), ("front", (front, 1))]);
    let second = PreparedProject { specs, secret: first.secret };
    [first, second]
}

#[test]
fn a_rollback_stops_a_new_database_only_once_it_has_initialized() {
    let mut sim = Sim::with_seed(3).start();
    let [first, second] = add_slow_database(&mut sim, 40, true);
    let db = second.specs["db"].0;
    let id = start_failing(&mut sim, &second);
    sim.run(secs(20));
    assert_eq!(sim.running_of(db).count(), 1, "{}", sim.timeline());

    let result = finish(&mut sim, id);
    assert!(matches!(result, DeploymentResult::RolledBack(_)), "{}", sim.timeline());
    assert_eq!((sim.running_of(db).count(), sim.ready(first.specs["front"].0)), (0, 1));
    assert_eq!(view(&sim).objects.version::<Secret>("store/password"), None);

    // The volume has been initialized now, so the next rollback has nothing to wait for.
    let request = sim.release_request(&second.specs, second.secret);
    let request = Definition { snapshot: SnapshotChoice::Never, ..request };
    sim.apply(0, request).expect("the deployment is admitted");
    sim.run(secs(20));
    assert_eq!((sim.running_of(db).count(), sim.starts(db).len()), (0, 2), "{}", sim.timeline());
}

/// Deploys a broken project, and returns once it is being rolled back.
fn start_failing(sim: &mut Sim, project: &PreparedProject) -> RequestId {
    let request = sim.release_request(&project.specs, project.secret);
    let request = Definition { snapshot: SnapshotChoice::Never, ..request };
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.run(secs(1));
    sim.until(secs(14), "the rollback starts", |world| {
        view(world).deployments.values().any(conduct_node::Deployment::is_rolling_back)
    });
    id
}

/// Asserts that only a deployment which leaves the database alone is admitted.
#[track_caller]
fn assert_database_is_protected(sim: &mut Sim, project: &PreparedProject) {
    let other_db = sim.publish_service(0, "db", false);
    let other_secret = sim.store_secret(0);
    sim.run(secs(2));

    let unchanged = sim.release_request(&project.specs, project.secret);
    let changes: [&dyn Fn(&mut ProjectService); 3] =
        [&|db| db.spec = other_db, &|db| db.replicas = 0, &|db| db.restart = 1];
    for change in changes {
        let mut request = unchanged.clone();
        change(request.services.get_mut("db").expect("a database"));
        assert_eq!(sim.apply(0, request), None);
    }
    let request = sim.release_request(&project.specs, other_secret);
    assert_eq!(sim.apply(0, request), None);
    assert!(sim.apply(0, unchanged).is_some());
}

#[test]
fn a_database_cannot_be_replaced_while_a_rollback_waits_for_it() {
    let mut sim = Sim::with_seed(3).start();
    let [_, second] = add_slow_database(&mut sim, 90, true);
    start_failing(&mut sim, &second);
    assert_database_is_protected(&mut sim, &second);
}

#[test]
fn a_database_cannot_be_replaced_while_a_deployment_starts_it() {
    let mut sim = Sim::with_seed(3).start();
    let [_, second] = add_slow_database(&mut sim, 90, false);
    let db = second.specs["db"].0;
    let request = sim.release_request(&second.specs, second.secret);
    sim.apply(0, request).expect("the deployment is admitted");

    // The second round checks the deployment that has superseded the first.
    for _ in 0..2 {
        sim.run(secs(3));
        let rollback = ProjectChange::Rollback { service: None, to: None };
        assert_eq!(sim.change_project(0, &rollback), None);
        assert_database_is_protected(&mut sim, &second);
    }
    assert_eq!((sim.running_of(db).count(), sim.starts(db).len()), (1, 1));
}

/// Returns a project whose first deployment has timed out while its database initializes.
fn time_out_first_deployment(sim: &mut Sim) -> PreparedProject {
    let specs = ServiceSpecs::from([("db", (publish_slow_database(sim, 90), 1))]);
    let project = PreparedProject { specs, secret: sim.store_secret(0) };
    sim.run(secs(2));
    assert!(matches!(apply(sim, &project), DeploymentResult::Failed(_)), "{}", sim.timeline());
    project
}

#[test]
fn a_database_cannot_be_replaced_after_a_failed_deployment_but_can_be_stopped() {
    let mut sim = Sim::with_seed(3).start();
    let project = time_out_first_deployment(&mut sim);
    assert_database_is_protected(&mut sim, &project);

    change(&mut sim, &ProjectChange::Stop(vec!["db".to_owned()]));
    assert_eq!(sim.running_of(project.specs["db"].0).count(), 0);
    let corrected = ServiceSpecs::from([("db", (publish_slow_database(&mut sim, 1), 1))]);
    sim.run(secs(2));
    let request = sim.release_request(&corrected, project.secret);
    let request = Definition { snapshot: SnapshotChoice::Never, ..request };
    assert_eq!(deploy(&mut sim, request), DeploymentResult::Succeeded);
}

#[test]
fn another_user_of_the_volume_that_is_ready_does_not_end_the_protection_of_a_database() {
    for access in [VolumeAccess::ReadOnly, shared_with("db")] {
        let mut sim = Sim::with_seed(3).start();
        let mut project = time_out_first_deployment(&mut sim);
        let template = sim.publish_service(0, "front", false);
        let descriptor = (*sim.history.specs[&template].descriptor).clone();
        let backup = new_spec("store-front").configure(|own| *own = descriptor);
        let backup = backup.volume("data").volume("backups");
        let backup = sim.add_spec(backup.configure(|own| own.volumes.local[0].access = access));
        sim.ok(0, backup, Request::Load);
        sim.run(secs(2));

        project.specs.insert("front", (backup, 1));
        let request = sim.release_request(&project.specs, project.secret);
        sim.apply(0, request).expect("the deployment is admitted");
        sim.until_ready(backup, 1, secs(15));
        assert_database_is_protected(&mut sim, &project);
    }
}

#[test]
fn a_database_that_has_initialized_can_be_replaced_while_it_starts_again() {
    let mut sim = Sim::with_seed(3).start();
    let project = time_out_first_deployment(&mut sim);
    let db = project.specs["db"].0;
    sim.until_ready(db, 1, secs(90));
    sim.run(secs(1));
    kill_first(&mut sim, db);

    let other = ServiceSpecs::from([("db", (publish_slow_database(&mut sim, 1), 1))]);
    sim.run(secs(10));
    assert_eq!((sim.running_of(db).count(), sim.ready(db)), (1, 0));
    let project = PreparedProject { specs: other, ..project };
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
}

#[test]
fn a_new_database_keeps_initializing_while_deployments_time_out_and_the_owner_fails() {
    let mut sim = Sim::with_seed(3).start();
    let [first, second] = add_slow_database(&mut sim, 120, false);
    let db = second.specs["db"].0;
    let deploy_for = |sim: &mut Sim, seconds| {
        let request = sim.release_request(&second.specs, second.secret);
        let id = sim.apply(0, request).expect("the deployment is admitted");
        sim.run(secs(seconds));
        id
    };

    for _ in 0..2 {
        deploy_for(&mut sim, 40);
        assert_eq!((sim.running_of(db).count(), sim.ready(first.specs["front"].0)), (1, 1));
        assert_eq!(sim.change_project(0, &scale("front", 2)), None, "this would remove db");

        let owner = *sim.events("owning").last().expect("an owner");
        sim.kill_daemon(owner);
        sim.start_daemon(owner);
        sim.run(secs(15));
    }

    let id = deploy_for(&mut sim, 0);
    assert_eq!(finish(&mut sim, id), DeploymentResult::Succeeded);
    assert_eq!(sim.starts(db).len(), 1, "{}", sim.timeline());
    assert_runs(&sim, &second);
}

#[test]
fn monitoring_of_an_earlier_release_pauses_until_a_new_database_has_initialized() {
    let mut sim = Sim::with_seed(3).start();
    let [first, second] = add_slow_database(&mut sim, 100, true);
    let crashing = sim.publish_service(0, "front", false);
    sim.run(secs(2));
    let mut request = sim.release_request(&[("front", (crashing, 1))].into(), first.secret);
    request.secrets.clear();
    request.services.values_mut().for_each(|service| service.monitor = Release::MONITOR);
    assert_eq!(deploy(&mut sim, request), DeploymentResult::Succeeded);

    let crash_repeatedly = |sim: &mut Sim| {
        for _ in 0..3 {
            sim.run(secs(20));
            kill_first(sim, crashing);
        }
        sim.run(secs(15));
    };
    let id = start_failing(&mut sim, &second);
    crash_repeatedly(&mut sim);
    assert_eq!(sim.running_of(second.specs["db"].0).count(), 1, "{}", sim.timeline());

    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)), "{}", sim.timeline());
    crash_repeatedly(&mut sim);
    assert_eq!(sim.ready(first.specs["front"].0), 1, "{}", sim.timeline());
}

#[test]
fn a_rollback_waits_at_most_an_hour_for_a_new_database() {
    let mut sim = Sim::with_seed(3).start();
    let [_, second] = add_slow_database(&mut sim, 7200, true);
    let db = second.specs["db"].0;
    let request = sim.release_request(&second.specs, second.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.run(secs(3590));
    assert_eq!(sim.running_of(db).count(), 1);

    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)), "{}", sim.timeline());
    assert_eq!((sim.running_of(db).count(), sim.starts(db).len()), (0, 1));
}

#[test]
fn an_abort_stops_a_database_that_is_initializing() {
    let mut sim = Sim::with_seed(3).start();
    let [_, second] = add_slow_database(&mut sim, 90, true);
    let request = sim.release_request(&second.specs, second.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.run(secs(10));

    let record = sim.release_of(id).expect("a release").0.record;
    let abort = RolloutCommand { number: 1, action: RolloutAction::Abort };
    sim.command(0, Command::set(&format!("{PROJECT}/{record}"), &abort));
    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)), "{}", sim.timeline());
    assert_eq!(sim.running_of(second.specs["db"].0).count(), 0);
}

fn kill_first(sim: &mut Sim, spec: SpecId) {
    let (node, instance) = sim.instances_on(&sim.all_nodes(), spec)[0];
    sim.kill_instance(node, instance);
}

#[test]
fn crash_after_service_update_rolls_back_unless_it_recovers() {
    for (crashes, duration, is_new) in [(1, 6, true), (3, 1, true), (3, 6, true), (3, 6, false)] {
        let (mut sim, first) = running_project(9);
        let mut second = prepare(&mut sim, "");
        if !is_new {
            // Keep the database spec, so that only its secret changes.
            second.specs.insert("db", first.specs["db"]);
        }

        let mut request = sim.release_request(&second.specs, second.secret);
        request.services.get_mut("front").expect("a service").plan.monitor = TimeSpan::secs(10);
        let id = sim.apply(0, request).expect("the deployment is admitted");
        let db = second.specs["db"].0;
        sim.until_ready(second.specs["front"].0, 2, secs(60));

        for _ in 0..crashes {
            sim.until_ready(db, 1, secs(10));
            sim.run(secs(duration));
            kill_first(&mut sim, db);
            sim.run(millis(100));
        }

        // Only in this case is the database still crashing after the last service has been updated.
        let fails = (crashes, duration) == (3, 6);
        match finish(&mut sim, id) {
            DeploymentResult::Succeeded if !fails => assert_runs(&sim, &second),
            DeploymentResult::RolledBack(DeploymentFailure::Service { name, .. }) if fails => {
                assert_eq!(name, "db");
                assert_runs(&sim, &first);
            }
            other => panic!("{crashes} crashes after {duration} s: {other:?}\n{}", sim.timeline()),
        }
    }
}

#[test]
fn late_failure_of_service_without_restarts_rolls_back_project() {
    let (mut sim, first) = running_project(12);
    let mut second = prepare(&mut sim, "");
    let job = sim.history.specs[&second.specs["migrate"].0].descriptor.clone();
    let mut worker = (*sim.history.specs[&second.specs["worker"].0].descriptor).clone();
    worker.lifecycle.restart = job.lifecycle.restart;
    worker.on_quarantine = job.on_quarantine;
    let worker = sim.add_spec(new_spec("store-worker").configure(|builder| *builder = worker));
    sim.history.managed.insert("store-worker".to_owned());
    sim.ok(0, worker, Request::Load);
    second.specs.insert("worker", (worker, 1));

    let mut request = sim.release_request(&second.specs, second.secret);
    request.services.get_mut("front").expect("a service").plan.monitor = TimeSpan::secs(10);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.until_ready(worker, 1, secs(60));
    sim.run(secs(3));
    kill_first(&mut sim, worker);

    let result = finish(&mut sim, id);
    assert!(matches!(result, DeploymentResult::RolledBack(_)), "{result:?}\n{}", sim.timeline());
    assert_runs(&sim, &first);
}

/// Returns the secret versions that the running instances of `spec` were started with.
fn secrets_of(world: &World, spec: SpecId) -> Vec<RequestId> {
    world.running_of(spec).filter_map(|(_, instance)| instance.secret).collect()
}

#[test]
fn old_instance_that_restarts_during_a_deployment_gets_its_old_secret() {
    let (mut sim, first) = running_project(10);
    let mut second = prepare(&mut sim, "db");
    let api = first.specs["api"].0;
    second.specs.extend(first.specs.iter().filter(|(name, _)| **name != "db"));
    let request = sim.release_request(&second.specs, second.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.run(millis(500));
    kill_first(&mut sim, api);
    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    assert_runs(&sim, &first);
    assert_eq!(sim.starts(api).len(), 2 + 1, "{}", sim.timeline());
    assert_eq!(secrets_of(&sim, api), [first.secret; 2]);
}

#[test]
fn instances_get_the_secret_of_their_release_without_an_owner_and_during_a_rollback() {
    let (mut sim, first) = running_project(13);
    let mut second = prepare(&mut sim, "front");
    // The database is restarted only because of the secret.
    second.specs.insert("db", first.specs["db"]);
    let [db, job, new_api] = ["db", "migrate", "api"].map(|name| second.specs[name].0);
    let old_api = first.specs["api"].0;
    let request = sim.release_request(&second.specs, second.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.until(secs(20), "the job runs", |world| world.running_of(job).next().is_some());

    let all = sim.all_nodes();
    sim.partition(&all, &all);
    sim.run(secs(10));
    kill_first(&mut sim, db);
    kill_first(&mut sim, old_api);
    sim.run(secs(10));
    assert_eq!(secrets_of(&sim, db), [second.secret]);
    assert_eq!(secrets_of(&sim, old_api), [first.secret; 2]);

    sim.heal();
    sim.until(secs(90), "the database is rolled back", |world| {
        assert!(!secrets_of(world, old_api).contains(&second.secret));
        assert!(!secrets_of(world, new_api).contains(&first.secret));
        secrets_of(world, db) == [first.secret]
    });
    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    assert_runs(&sim, &first);
}

#[test]
fn deployment_is_atomic_whenever_owner_loses_power() {
    for (step, broken) in (0..24).zip(["", "front"].into_iter().cycle()) {
        let (mut sim, first) = running_project(step);
        let second = prepare(&mut sim, broken);
        let request = sim.release_request(&second.specs, second.secret);
        let id = sim.apply(0, request).expect("the deployment is admitted");
        sim.run(millis(100 + step * 450));

        let owner = *sim.events("owning").last().expect("an owner");
        sim.power_off(owner);
        sim.run(secs(10));

        // A job fails if its node is lost, so even a working release may roll back.
        match finish(&mut sim, id) {
            DeploymentResult::Succeeded if broken.is_empty() => assert_runs(&sim, &second),
            DeploymentResult::RolledBack(_) => assert_runs(&sim, &first),
            other => panic!("{other:?}\n{}", sim.timeline()),
        }
    }
}

#[test]
fn deployment_is_atomic_whenever_any_node_loses_power() {
    // The client is gone after its one write. Each round stops the owner or one of the other nodes
    // when the deployment reaches one of the services.
    for round in 0..SERVICES.len() * 6 {
        let broken = ["", "front"][round % 2];
        let (mut sim, first) = running_project(round as u64);
        let second = prepare(&mut sim, broken);
        let request = sim.release_request(&second.specs, second.secret);
        let id = sim.apply(0, request).expect("the deployment is admitted");
        let (step, _) = second.specs[SERVICES[round / 6].0];
        sim.until(secs(60), "the service starts", |world| world.running_of(step).count() > 0);

        let owner = *sim.events("owning").last().expect("an owner");
        sim.power_off((owner + round) % 3);
        sim.run(secs(10));

        // A job fails if its node is lost, so even a working release may roll back.
        match finish(&mut sim, id) {
            DeploymentResult::Succeeded if broken.is_empty() => assert_runs(&sim, &second),
            DeploymentResult::RolledBack(_) => assert_runs(&sim, &first),
            other => panic!("{other:?}\n{}", sim.timeline()),
        }
    }
}

#[test]
fn rollout_queued_behind_first_deployment_can_be_aborted() {
    let mut sim = Sim::with_seed(11).start();
    let first = prepare(&mut sim, "");
    let mut request = sim.release_request(&first.specs, first.secret);
    request.deadline = TimeSpan::secs(100);
    let front = sim.history.specs.get_mut(&first.specs["front"].0).expect("a spec");
    front.behavior.start = Start::Ready(secs(20)..secs(21));
    let other = sim.publish_service(0, "db", false);

    let release = sim.apply(0, request).expect("the deployment is admitted");
    sim.until_ready(first.specs["api"].0, 2, secs(20));

    let known = view(&sim);
    let (command, id) = sim.rollout_command(&known, other, |rollout| rollout.is_queued = true);
    sim.command(0, command);
    let name = format!("{PROJECT}/{id}");
    let action = RolloutAction::Abort;
    sim.command(0, Command::set(&name, &RolloutCommand { number: 1, action }));
    sim.until(secs(3), "the rollout has finished", |world| {
        view(world).objects.get::<FinishedRollout>(&name).is_some()
    });

    assert_eq!(finish(&mut sim, release), DeploymentResult::Succeeded);
    assert_runs(&sim, &first);
}

#[test]
fn superseding_deployment_rolls_back_to_last_successful_release() {
    let (mut sim, first) = running_project(4);
    let second = prepare(&mut sim, "");
    let third = prepare(&mut sim, "front");
    let request = sim.release_request(&second.specs, second.secret);
    let superseded = sim.apply(1, request).expect("the deployment is admitted");
    sim.until_ready(second.specs["api"].0, 1, secs(30));
    assert!(matches!(apply(&mut sim, &third), DeploymentResult::RolledBack(_)));
    assert_eq!(finish(&mut sim, superseded), DeploymentResult::Superseded);
    assert_runs(&sim, &first);
}

#[test]
fn deployment_restarts_only_secret_users_and_resets_manual_scale() {
    let (mut sim, mut project) = running_project(5);
    let front = project.specs["front"].0;
    change(&mut sim, &scale("front", 3));
    sim.until_ready(front, 3, secs(5));
    project.secret = sim.store_secret(0);
    sim.run(secs(1));
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
    assert_runs(&sim, &project);
    let starts =
        ["db", "migrate", "api", "front"].map(|service| sim.starts(project.specs[service].0).len());
    assert_eq!(starts, [2, 1, 4, 3]);
}

#[test]
fn rollback_skips_jobs_and_old_deployments_are_pruned() {
    let (mut sim, first) = running_project(6);
    let mut all = vec![first];
    for _ in 0..10 {
        let next = prepare(&mut sim, "");
        assert_eq!(apply(&mut sim, &next), DeploymentResult::Succeeded);
        all.push(next);
    }

    let name = PROJECT.parse().expect("valid name");
    change(&mut sim, &ProjectChange::Rollback { service: None, to: None });
    let (job, _) = all[9].specs.remove("migrate").expect("a job");
    assert_runs(&sim, &all[9]);
    assert_eq!((view(&sim).services(&name)["migrate"], sim.starts(job).len()), (job, 1));
    let counts = |view: View| {
        [view.objects.count::<Release>(), view.specs.len(), view.objects.count::<Secret>()]
    };
    assert_eq!(counts(view(&sim)), [10, 9 * 5, 9 + 1]);

    sim.change_project(0, &ProjectChange::Purge).expect("the deployment is admitted");
    sim.until(secs(20), "only the secret is left", |world| counts(view(world)) == [0, 0, 1]);
    sim.run(secs(2));
    assert!(view(&sim).deployments.is_empty());
}

#[test]
fn node_failure_during_claim_does_not_block_name() {
    let mut sim = Sim::with_seed(7).start();
    let [first, second] = ["first", "second"].map(|name| {
        let names = vec![ClaimedName::for_service("pay")];
        sim.load(new_spec(name).scale(0).configure(|builder| builder.names = names))
    });
    let claim = |spec| Command::Claim { spec, takes_over: false };
    sim.run(secs(1));

    sim.begin_command(1, claim(first));
    let is_pending = |node_view: View| node_view.objects.count::<conduct_node::PendingClaim>() > 0;
    while !(sim.view(0).is_some_and(is_pending) || sim.view(2).is_some_and(is_pending)) {
        sim.run(conduct_sim::micros(100));
    }
    sim.power_off(1);
    sim.run(secs(10));

    assert!(matches!(sim.command(0, claim(second)), Reply::Acknowledged { .. }));
    assert!(matches!(
        sim.command(2, claim(first)),
        Reply::Rejected(CommandRejection::NameTaken(_))
    ));
}

#[test]
fn failed_first_deployment_keeps_healthy_services_until_down() {
    let mut sim = Sim::with_seed(8).start();
    let first = prepare(&mut sim, "front");
    assert!(matches!(apply(&mut sim, &first), DeploymentResult::Failed(_)));
    assert_eq!(["db", "api", "worker"].map(|name| sim.ready(first.specs[name].0)), [1, 2, 2]);

    sim.change_project(0, &ProjectChange::Purge).expect("the deployment is admitted");
    sim.until(secs(20), "nothing is left", |world| view(world).specs.is_empty());
}

#[test]
fn independent_services_deploy_in_parallel_and_instances_follow_parallelism() {
    let (mut sim, _) = running_project(13);
    let second = prepare(&mut sim, "");
    let [api, worker] = ["api", "worker"].map(|name| second.specs[name].0);
    for spec_id in [api, worker] {
        let spec = sim.history.specs.get_mut(&spec_id).expect("a spec");
        spec.behavior.start = Start::Ready(secs(5)..secs(6));
    }
    let mut request = sim.release_request(&second.specs, second.secret);
    request.services.get_mut("worker").expect("a service").plan.max_surge = 2;

    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.until(secs(30), "the API starts", |world| world.running_of(api).count() > 0);
    sim.run(secs(1));
    assert_eq!(sim.ready(api) + sim.ready(worker), 0);
    assert_eq!([api, worker].map(|spec_id| sim.starts(spec_id).len()), [1, 2]);
    assert_eq!(finish(&mut sim, id), DeploymentResult::Succeeded);
    assert_runs(&sim, &second);
}

#[test]
fn a_failed_first_deployment_starts_the_other_services_and_honors_restart_policies() {
    let mut sim = Sim::with_seed(31).start();
    let fast = || Start::Ready(millis(10)..millis(20));
    let services = [
        ("early", Restart::IfLongRunning, fast(), Some(millis(100))),
        ("late", Restart::IfLongRunning, fast(), Some(secs(5))),
        ("steady", Restart::IfLongRunning, fast(), Some(secs(70))),
        ("limited", Restart::AtMost(2), fast(), Some(secs(2))),
        (
            "done",
            Restart::OnFailure,
            Start::Exits(millis(10)..millis(20), ExitStatus::Code(0)),
            None,
        ),
        ("slow", Restart::OnFailure, Start::Ready(secs(8)..secs(9)), None),
        ("last", Restart::OnFailure, fast(), None),
    ];
    let specs = services.map(|(name, restart, start, uptime)| {
        let mut builder = conduct_sim::descriptor(&format!("{PROJECT}-{name}"), PROJECT);
        builder.project.version = name.parse().unwrap();
        builder.service = Some(conduct_model::ServiceInfo::named(name));
        builder.lifecycle.restart = restart;
        builder.depends_on.extend((name == "last").then(|| "slow".to_owned()));
        sim.history.managed.insert(builder.name.clone());

        let exits = uptime.map(|time| (time..time + millis(1), ExitKind::Code(1)));
        let spec =
            sim.publish(builder, conduct_sim::Behavior { start, exits, ..Default::default() });
        sim.request(0, spec, Request::Load);
        (name, (spec, 1))
    });
    let secret = sim.store_secret(0);
    sim.run(secs(5));

    let result = apply(&mut sim, &PreparedProject { specs: specs.into(), secret });
    assert!(matches!(result, DeploymentResult::Failed(_)), "{result:?}");
    sim.run(secs(90));
    let starts = specs.map(|(_, (spec, _))| sim.starts(spec).len());
    assert_eq!(starts, [1, 1, 2, 3, 1, 1, 1], "{}", sim.timeline());
}

#[test]
fn one_off_job_survives_a_deployment_and_is_stopped_by_down() {
    let (mut sim, first) = running_project(14);
    let job = sim.load(new_spec("shell").project(PROJECT).scale(1).configure(|builder| {
        builder.lifecycle.restart = Restart::Never;
        builder.lifecycle.is_one_off = true;
    }));
    sim.history.managed.insert("shell".to_owned());
    assert_eq!(apply(&mut sim, &first), DeploymentResult::Succeeded);
    assert_eq!(sim.ready(job), 1);

    sim.change_project(0, &ProjectChange::Purge).expect("the deployment is admitted");
    sim.until(secs(20), "nothing runs", |world| world.running().next().is_none());
    sim.run(secs(10));
    assert_eq!(sim.starts(job).len(), 1);
}

#[track_caller]
fn change(sim: &mut Sim, change: &ProjectChange) {
    let id = sim.change_project(0, change).expect("the change is admitted");
    assert_eq!(finish(sim, id), DeploymentResult::Succeeded);
}

fn scale(service: &str, replicas: u32) -> ProjectChange {
    ProjectChange::Scale([(service.to_owned(), replicas)].into())
}

#[test]
fn stop_start_and_restart_follow_dependencies_and_skip_jobs_and_unused_services() {
    let (mut sim, project) = running_project(20);
    let specs = SERVICES.map(|(name, _)| project.specs[name].0);
    let [db, _, api, front, _] = specs;
    change(&mut sim, &scale("worker", 0));
    let id =
        sim.change_project(0, &ProjectChange::Stop(Vec::new())).expect("the change is admitted");
    while sim.running().next().is_some() {
        assert!(sim.running_of(front).count() == 0 || sim.ready(api) == 2);
        assert!(sim.running_of(api).count() == 0 || sim.ready(db) == 1);
        assert!(sim.now < secs(300), "{}", sim.timeline());
        sim.run(millis(1));
    }
    assert_eq!(finish(&mut sim, id), DeploymentResult::Succeeded);

    change(&mut sim, &ProjectChange::Start(Vec::new()));
    assert_eq!(specs.map(|spec| sim.starts(spec).len()), [2, 1, 4, 4, 2]);

    // The second release finishes the restart without repeating it.
    sim.change_project(0, &ProjectChange::Restart(Vec::new())).expect("the change is admitted");
    sim.until(secs(20), "the API restarts", |world| world.running_of(api).count() == 1);
    change(&mut sim, &ProjectChange::Start(vec!["migrate".to_owned(), "worker".to_owned()]));
    assert_eq!(specs.map(|spec| sim.starts(spec).len()), [3, 2, 6, 6, 3]);
}

fn add_api_replica() -> ProjectChange {
    ProjectChange::Run { service: "api".to_owned(), scale: None, offset: 1 }
}

#[test]
fn an_edit_does_not_start_a_spec_that_its_node_has_not_checked() {
    let (mut sim, first) = running_project(23);
    let second = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &second), DeploymentResult::Succeeded);

    let mut edit = Box::new(operator_edit(add_api_replica()));
    edit.checked_specs.push(first.specs["api"].0);
    let reply =
        sim.command(1, Command::Edit { project: PROJECT.parse().expect("valid name"), edit });
    assert_eq!(
        reply,
        Reply::Rejected(CommandRejection::Edit(conduct_node::AdmissionError::Outdated))
    );
}

fn make_slow(sim: &mut Sim, job: SpecId) {
    let exit = (secs(15)..secs(16), ExitKind::Code(0));
    sim.history.specs.get_mut(&job).expect("a spec").behavior.exits = Some(exit);
}

#[test]
fn the_next_run_of_a_job_waits_for_the_lease_of_one_on_a_partitioned_node() {
    let (mut sim, _) = running_project(26);
    let [second, third] = [(); 2].map(|()| prepare(&mut sim, ""));
    let [job, next] = [&second, &third].map(|project| project.specs["migrate"].0);
    make_slow(&mut sim, job);
    let request = sim.release_request(&second.specs, second.secret);
    sim.apply(0, request).expect("the deployment is admitted");
    sim.until(secs(20), "the job runs", |world| world.running_of(job).count() == 1);

    let node = sim.starts(job)[0];
    let others = sim.others(&[node]);
    sim.partition(&[node], &others);
    let request = sim.release_request(&third.specs, third.secret);
    sim.apply(others[0], request).expect("the deployment is admitted");
    sim.until(secs(60), "the next job runs", |world| world.running_of(next).count() == 1);
    assert_eq!(sim.running_of(job).count(), 0, "{}", sim.timeline());
}

#[test]
fn an_abort_stops_a_job_that_is_running_again() {
    // The job ends up stopped, which is neither the old nor the new release.
    let mut sim = Sim::with_seed(24).only_rules(&["release numbers are unique"]).start();
    let project = prepare(&mut sim, "");
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
    let job = project.specs["migrate"].0;
    make_slow(&mut sim, job);
    let id = sim.change_project(0, &ProjectChange::Start(vec!["migrate".to_owned()])).unwrap();
    sim.until(secs(5), "the job runs", |world| world.running_of(job).count() == 1);

    let record = sim.release_of(id).expect("a release").0.record;
    let abort = RolloutCommand { number: 1, action: RolloutAction::Abort };
    sim.command(0, Command::set(&format!("{PROJECT}/{record}"), &abort));
    assert_eq!(finish(&mut sim, id), DeploymentResult::RolledBack(DeploymentFailure::Aborted));
    assert_eq!(sim.running_of(job).count(), 0);
}

#[test]
fn a_rollback_waits_for_a_job_and_a_restart_meanwhile_keeps_the_old_count() {
    let (mut sim, first) = running_project(25);
    let mut second = prepare(&mut sim, "worker");
    second.specs.insert("db", (first.specs["db"].0, 2));
    let job = second.specs["migrate"].0;
    make_slow(&mut sim, job);
    let request = sim.release_request(&second.specs, first.secret);
    sim.apply(0, request).expect("the deployment is admitted");
    sim.run(secs(1));
    let only_job = ProjectChange::Rollback { service: Some("migrate".to_owned()), to: Some(1) };
    assert_eq!(sim.change_project(0, &only_job), None);
    sim.until(secs(20), "the rollback starts", |world| {
        view(world).deployments.values().any(conduct_node::Deployment::is_rolling_back)
    });
    sim.run(secs(5));
    assert_eq!(sim.running_of(job).count(), 1);
    assert_eq!(sim.change_project(0, &ProjectChange::Stop(vec!["migrate".to_owned()])), None);

    change(&mut sim, &ProjectChange::Restart(vec!["db".to_owned()]));
    assert_runs(&sim, &first);
}

#[test]
fn simultaneous_edits_through_all_nodes_take_effect_one_after_another() {
    let (mut sim, project) = running_project(21);
    let add = add_api_replica();
    let ids =
        [0, 1, 2, 0, 1, 2].map(|node| sim.change_project(node, &add).expect("it is admitted"));
    sim.run(secs(20));

    let mut numbers = ids.map(|id| sim.release_of(id).expect("a release").1.number);
    numbers.sort_unstable();
    assert_eq!((numbers, sim.ready(project.specs["api"].0)), ([2, 3, 4, 5, 6, 7], 8));
}

#[test]
fn an_edit_is_applied_once_whenever_its_owner_is_cut_off() {
    for step in 0..40 {
        let (mut sim, project) = running_project(step);
        let owner = *sim.events("owning").last().expect("an owner");
        let others = sim.others(&[owner]);
        let request = RequestId::from_u128(7);
        let mut edit = Box::new(operator_edit(add_api_replica()));
        edit.checked_specs.push(project.specs["api"].0);
        let add =
            || Command::Edit { project: PROJECT.parse().expect("valid name"), edit: edit.clone() };

        sim.send_request_once(others[0], request, add());
        sim.run(conduct_sim::micros(step * 400));
        sim.partition(&[owner], &others);
        sim.run(secs(20));
        sim.send_request_once(others[1], request, add());
        sim.run(secs(10));
        sim.heal();
        sim.run(secs(30));

        let history = view(&sim).objects.releases(&PROJECT.parse().expect("valid name")).0;
        let counts = (history.len(), sim.ready(project.specs["api"].0));
        assert_eq!(counts, (2, 3), "{history:?}\n{}", sim.timeline());
    }
}

#[test]
fn scaling_continues_a_deployment_but_never_revives_a_failed_one() {
    let (mut sim, _) = running_project(22);
    let mut second = prepare(&mut sim, "");
    let request = sim.release_request(&second.specs, second.secret);
    sim.apply(0, request).expect("the deployment is admitted");
    sim.until_ready(second.specs["api"].0, 1, secs(30));
    change(&mut sim, &scale("api", 3));
    second.specs.get_mut("api").expect("a service").1 = 3;
    assert_runs(&sim, &second);

    let third = prepare(&mut sim, "front");
    let request = sim.release_request(&third.specs, third.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.until(secs(60), "the rollback starts", |world| {
        view(world).deployments.values().any(conduct_node::Deployment::is_rolling_back)
    });
    change(&mut sim, &scale("api", 1));
    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    second.specs.get_mut("api").expect("a service").1 = 1;
    assert_runs(&sim, &second);
}

#[test]
fn a_waiting_canary_survives_its_owner_and_its_policies_apply_only_after_promotion() {
    for action in [RolloutAction::Abort, RolloutAction::Promote] {
        let (mut sim, first) = running_project(7);
        let second = prepare(&mut sim, "");
        let mut request = sim.release_request(&second.specs, second.secret);
        let policies = &mut request.services.get_mut("front").unwrap().policies;
        let strategy =
            Strategy::Canary { steps: vec![50], interval: TimeSpan::secs(1), is_sticky: false };
        policies.rollout =
            Some(RolloutPlan { strategy, pause_after: Some(0), ..Default::default() });
        policies.rate_limit = Some(RateLimit::default());
        let id = sim.apply(0, request).expect("the deployment is admitted");

        let canary = second.specs["front"].0;
        let is_waiting =
            |world: &World| view(world).rollout_of(canary).is_some_and(|rollout| rollout.is_paused);
        sim.until(secs(60), "the pause", is_waiting);
        assert_eq!(sim.change_project(0, &ProjectChange::Stop(Vec::new())), None);
        let owner = *sim.events("owning").last().expect("an owner");
        sim.power_off(owner);
        // Longer than the deployment's deadline.
        sim.run(secs(40));
        assert!(is_waiting(&sim), "{}", sim.timeline());
        assert_eq!(view(&sim).traffic_percent(canary), Some(50));
        assert_eq!(view(&sim).objects.rate_limits().count(), 0);

        let command = RolloutCommand { number: 1, action };
        let record = sim.release_of(id).expect("a release").0.record;
        sim.command((owner + 1) % 3, Command::set(&format!("{PROJECT}/{record}"), &command));
        let (result, project, limits) = match action {
            RolloutAction::Promote => (DeploymentResult::Succeeded, &second, 1),
            _ => (DeploymentResult::RolledBack(DeploymentFailure::Aborted), &first, 0),
        };
        assert_eq!(finish(&mut sim, id), result);
        assert_runs(&sim, project);
        assert_eq!(view(&sim).objects.rate_limits().count(), limits);
    }
}

#[test]
fn a_canary_that_exceeds_its_latency_limit_is_rolled_back() {
    let (mut sim, first) = running_project(7);
    let second = prepare(&mut sim, "");
    let mut request = sim.release_request(&second.specs, second.secret);
    let strategy =
        Strategy::Canary { steps: vec![50], interval: TimeSpan::secs(5), is_sticky: false };
    let plan = RolloutPlan { strategy, max_p99: Some(TimeSpan::millis(500)), ..Default::default() };
    request.services.get_mut("front").unwrap().policies.rollout = Some(plan);
    let id = sim.apply(0, request).expect("the deployment is admitted");

    let canary = second.specs["front"].0;
    sim.until_ready(canary, 1, secs(60));
    sim.run(secs(1));
    let latencies = [(Traffic::bucket(TimeSpan::secs(2)), 100)].into();
    let traffic = Traffic { requests: 100, latencies, ..Traffic::default() };
    sim.command(0, Command::Traffic(vec![(canary, traffic)]));

    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    assert_runs(&sim, &first);
}

#[test]
fn a_pre_start_step_gets_the_volume_of_its_service_and_runs_only_for_a_new_version() {
    let mut sim = Sim::with_seed(7).start();
    let secret = sim.store_secret(0);
    let mut load = |name: &str, exit_code: Option<i32>| {
        let full_name = format!("{PROJECT}-{name}");
        sim.history.managed.insert(full_name.clone());
        let builder = new_spec(&full_name).scale(0).volume("data").configure(|builder| {
            builder.project.name = PROJECT.parse().unwrap();
            builder.project.version = name.parse().unwrap();
            builder.service = Some(conduct_model::ServiceInfo::named(name));
            builder.lifecycle.can_overlap = false;
            match exit_code {
                Some(_) => builder.lifecycle.restart = Restart::Never,
                None => builder.depends_on = vec!["migrate".to_owned()],
            }
        });
        let exits = exit_code.map(|code| (millis(500)..secs(1), ExitKind::Code(code)));
        sim.load(builder.behavior(|behavior| behavior.exits = exits))
    };
    let [step, broken_step] = [0, 1].map(|code| load("migrate", Some(code)));
    let [old, new] = [None; 2].map(|code| load("app", code));
    let up = |sim: &mut Sim, step: SpecId, app: SpecId| {
        let mut request =
            sim.release_request(&[("migrate", (step, 1)), ("app", (app, 1))].into(), secret);
        request.services.get_mut("migrate").unwrap().policies.pre_start_of = Some("app".to_owned());
        let id = sim.apply(0, request).expect("the deployment is admitted");
        sim.until(secs(10), "the release is stored", |world| world.release_of(id).is_some());
        let (_, release) = sim.release_of(id).expect("the release is stored");
        if matches!(release.snapshot, SnapshotState::Pending { .. }) {
            report_snapshot(sim, None);
        }
        finish(sim, id)
    };

    for (app, runs) in [(old, 1), (old, 1), (new, 2)] {
        assert_eq!(up(&mut sim, step, app), DeploymentResult::Succeeded);
        assert_eq!((sim.starts(step).len(), sim.starts(app).len()), (runs, 1));
    }
    assert!(matches!(up(&mut sim, broken_step, old), DeploymentResult::RolledBack(_)));
    assert_eq!((sim.starts(broken_step).len(), sim.ready(new)), (1, 1));

    change(&mut sim, &ProjectChange::Rollback { service: None, to: None });
    assert_eq!((sim.starts(step).len(), sim.ready(old)), (2, 1));
}

#[test]
fn a_service_cannot_be_stopped_before_its_new_version_has_run() {
    let (mut sim, first) = running_project(14);
    let second = prepare(&mut sim, "api");
    let request = sim.release_request(&second.specs, second.secret);
    let id = sim.apply(0, request).expect("the deployment is admitted");
    sim.run(millis(500));

    let stop = ProjectChange::Stop(Vec::new());
    assert_eq!(sim.change_project(0, &stop), None);
    assert!(matches!(finish(&mut sim, id), DeploymentResult::RolledBack(_)));
    assert_runs(&sim, &first);
    assert!(sim.change_project(0, &stop).is_some());
}

#[test]
fn stop_after_a_failed_deployment_is_no_rollback_target() {
    for broken in ["", "migrate"] {
        let mut sim = Sim::with_seed(14).start();
        let first = prepare(&mut sim, broken);
        assert_eq!(apply(&mut sim, &first) == DeploymentResult::Succeeded, broken.is_empty());

        change(&mut sim, &ProjectChange::Stop(Vec::new()));

        let rollback = ProjectChange::Rollback { service: None, to: Some(2) };
        assert_eq!(sim.change_project(0, &rollback).is_some(), broken.is_empty());
    }
}

/// Loads a project with one service, which has a volume and ignores SIGTERM.
fn prepare_database(sim: &mut Sim) -> PreparedProject {
    let builder = new_spec("store-db")
        .project(PROJECT)
        .volume("data")
        .behavior(|behavior| behavior.stop_time = None)
        .configure(|descriptor| {
            descriptor.project.version = "db".parse().expect("valid name");
            descriptor.service = Some(conduct_model::ServiceInfo::named("db"));
            descriptor.stop_grace = Some(TimeSpan::secs(20));
        });
    sim.history.managed.insert("store-db".to_owned());
    let db = sim.load(builder.scale(0));
    let project = PreparedProject { specs: [("db", (db, 1))].into(), secret: sim.store_secret(0) };
    sim.run(secs(2));
    project
}

#[test]
fn a_deployment_names_the_volume_whose_node_is_down() {
    let mut sim = Sim::with_seed(41).start();
    let project = prepare_database(&mut sim);
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
    let node = sim.starts(project.specs["db"].0)[0];
    sim.power_off(node);
    sim.run(secs(40));

    let request = sim.release_request(&project.specs, project.secret);
    let id = sim.apply((node + 1) % 3, request).expect("the deployment is admitted");
    let message = DeploymentStage::Ended(finish(&mut sim, id)).describe(&|_| "A".to_owned());
    assert!(message.ends_with("db needs the volume data, whose node A is down"), "{message}");
}

#[test]
fn a_stop_timeout_replaces_the_grace_period_for_one_release() {
    let mut sim = Sim::with_seed(40).start();
    let project = prepare_database(&mut sim);
    for (timeout, expected) in [(Some(1), 1), (Some(40), 40), (None, 20)] {
        assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
        let name = PROJECT.parse().expect("valid name");
        let mut stop = operator_edit(ProjectChange::Stop(Vec::new()));
        stop.stop_timeout = timeout.map(TimeSpan::secs);
        let due = sim.now + secs(expected);
        let id = sim.submit_edit(0, name, stop).expect("the change is admitted");
        finish(&mut sim, id);
        assert!((due..due + secs(8)).contains(&sim.now), "{}", sim.timeline());
    }
}

/// Returns the node and identity of each running instance of a service, ordered by number.
fn replicas(sim: &Sim, project: &PreparedProject, service: &str) -> Vec<(usize, Replica)> {
    let running = sim.running_of(project.specs[service].0);
    let mut all = Vec::from_iter(
        running.map(|(_, instance)| (instance.node, instance.replica.expect("it is a service"))),
    );
    all.sort_by_key(|(_, replica)| replica.number);
    all
}

#[test]
fn crashes_restarts_and_stops_keep_every_container_and_scaling_down_removes_the_last() {
    let (mut sim, project) = running_project(31);
    change(&mut sim, &scale("api", 4));
    let all = |sim: &Sim| ["api", "db"].map(|name| replicas(sim, &project, name));
    let before = all(&sim);
    assert!(before[0].iter().map(|(_, replica)| replica.number).eq(1..=4));

    for name in ["api", "db", "db", "db", "db"] {
        kill_first(&mut sim, project.specs[name].0);
        sim.run(secs(20));
        assert_eq!(all(&sim), before);
    }
    change(&mut sim, &ProjectChange::Restart(Vec::new()));
    assert_eq!(all(&sim), before);
    change(&mut sim, &ProjectChange::Stop(Vec::new()));
    sim.all_nodes().into_iter().for_each(|node| sim.power_off(node));
    sim.all_nodes().into_iter().for_each(|node| sim.power_on(node));
    sim.run(secs(30));
    change(&mut sim, &ProjectChange::Start(Vec::new()));
    assert_eq!(all(&sim), before);

    change(&mut sim, &scale("api", 1));
    change(&mut sim, &scale("api", 2));
    let after = replicas(&sim, &project, "api");
    assert_eq!((after[0], after[1].1.number), (before[0][0], 2));
    assert_ne!(after[1].1.volumes, before[0][1].1.volumes);
}

#[test]
fn anonymous_volumes_survive_updates_and_rollbacks_until_they_are_renewed_or_removed() {
    let (mut sim, mut project) = running_project(32);
    let data = |sim: &Sim, project: &PreparedProject| {
        assert!(replicas(sim, project, "api").iter().map(|(_, own)| own.number).eq(1..=2));
        Vec::from_iter(replicas(sim, project, "db").iter().map(|(node, own)| (*node, own.volumes)))
    };

    for (broken, count) in [("", 2), ("db", 2), ("front", 1)] {
        let before = data(&sim, &project);
        let mut next = prepare(&mut sim, broken);
        next.specs.get_mut("db").unwrap().1 = count;
        let mut request = sim.release_request(&next.specs, next.secret);
        request.services.get_mut("db").unwrap().recreate =
            (!broken.is_empty()).then_some(Recreate { release_number: 0, renews_volumes: true });
        assert_eq!(deploy(&mut sim, request) == DeploymentResult::Succeeded, broken.is_empty());
        if broken.is_empty() {
            project = next;
        }
        let kept = before.len().min(project.specs["db"].1 as usize);
        assert_eq!(data(&sim, &project)[..kept], before[..kept], "{}", sim.timeline());
    }

    for renews_volumes in [false, true] {
        let before = data(&sim, &project);
        let container = replicas(&sim, &project, "db")[0].1.container;
        let mut request = sim.release_request(&project.specs, project.secret);
        for service in request.services.values_mut() {
            service.recreate = Some(Recreate { release_number: 0, renews_volumes });
        }
        assert_eq!(deploy(&mut sim, request), DeploymentResult::Succeeded);
        assert_ne!(replicas(&sim, &project, "db")[0].1.container, container);
        assert_eq!(data(&sim, &project) != before, renews_volumes);
    }

    let before = data(&sim, &project);
    change(&mut sim, &ProjectChange::Down);
    assert_eq!(apply(&mut sim, &project), DeploymentResult::Succeeded);
    assert_ne!(data(&sim, &project)[0].1, before[0].1);
}

#[test]
fn a_replica_with_anonymous_volumes_fails_over_and_its_original_instance_wins_on_return() {
    let (mut sim, project) = running_project(33);
    let [(node, original)] = replicas(&sim, &project, "db")[..] else { panic!("one replica") };
    let db = project.specs["db"].0;
    let others = sim.others(&[node]);

    sim.partition(&[node], &others);
    sim.run(secs(30));
    assert_eq!(sim.ready_on(&others, db), 1);
    sim.heal();
    sim.run(secs(30));
    assert_eq!(replicas(&sim, &project, "db"), [(node, original)]);

    let warnings = sim.events("leftVolumes").len();
    assert!(warnings > 0, "the failover is reported");
    sim.ok(others[0], db, Request::Drain(node));
    sim.run(secs(20));
    assert_eq!(sim.events("leftVolumes").len(), warnings + 1);
    let [(to, moved)] = replicas(&sim, &project, "db")[..] else { panic!("one replica") };
    assert_ne!(to, node);
    assert_eq!((moved.number, moved.volumes), (1, original.volumes), "the old data is retained");
}

#[test]
fn a_project_that_was_created_and_then_started_rolls_back_a_broken_release() {
    let mut sim = Sim::with_seed(34).start();
    let first = prepare(&mut sim, "");
    let mut create = sim.release_request(&first.specs, first.secret);
    create.services.values_mut().for_each(|service| service.is_stopped = true);
    assert_eq!(deploy(&mut sim, create), DeploymentResult::Succeeded);
    change(&mut sim, &ProjectChange::Start(Vec::new()));

    let broken = prepare(&mut sim, "front");

    assert!(matches!(apply(&mut sim, &broken), DeploymentResult::RolledBack(_)));
}
