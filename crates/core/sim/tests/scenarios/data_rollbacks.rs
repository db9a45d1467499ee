//! Tests that a rollback with data switches code and all volumes together, whatever fails.

use conduct_model::{RequestId, SpecId};
use conduct_node::{DeploymentResult, ProjectChange, SnapshotState};
use conduct_sim::projects::PROJECT;
use conduct_sim::{Request, Sim, World, millis, new_spec, secs};

use super::projects::{ServiceSpecs, finish, report_snapshot};

/// Starts to deploy new versions of two services, each with its own volume.
fn start_release(sim: &mut Sim, secret: RequestId) -> (RequestId, Vec<SpecId>) {
    let specs = ServiceSpecs::from(["db", "worker"].map(|name| {
        let full_name = format!("{PROJECT}-{name}");
        let builder = new_spec(&full_name).project(PROJECT).volume(name).configure(|descriptor| {
            descriptor.project.version = name.parse().expect("a valid version");
            descriptor.service = Some(conduct_model::ServiceInfo::named(name));
            descriptor.lifecycle.can_overlap = false;
            descriptor.depends_on.extend((name == "worker").then(|| "db".to_owned()));
        });
        sim.history.managed.insert(full_name);
        let spec = sim.add_spec(builder.kept_in_quarantine());
        sim.ok(0, spec, Request::Load);
        (name, (spec, 1))
    }));
    sim.run(secs(2));
    let request = sim.release_request(&specs, secret);
    (
        sim.apply(0, request).expect("the deployment is admitted"),
        specs.values().map(|(spec, _)| *spec).collect(),
    )
}

/// Returns a project whose second release waits for its snapshot, and the specs of both releases.
fn waiting_project(seed: u64) -> (Sim, RequestId, [Vec<SpecId>; 2]) {
    let mut sim = Sim::with_seed(seed).start();
    let secret = sim.store_secret(0);
    let (first, old) = start_release(&mut sim, secret);
    assert_eq!(finish(&mut sim, first), DeploymentResult::Succeeded);
    let (second, new) = start_release(&mut sim, secret);
    sim.run(secs(5));
    assert!(new.iter().all(|spec| sim.starts(*spec).is_empty()), "{}", sim.timeline());
    (sim, second, [old, new])
}

#[test]
fn a_release_whose_snapshot_fails_changes_nothing() {
    let (mut sim, release, [old, new]) = waiting_project(1);
    report_snapshot(&mut sim, Some("the disk is full"));
    assert!(matches!(finish(&mut sim, release), DeploymentResult::RolledBack(_)));
    assert!(old.iter().all(|spec| sim.starts(*spec).len() == 1 && sim.ready(*spec) == 1));
    assert!(new.iter().all(|spec| sim.starts(*spec).is_empty()));
}

#[test]
fn no_version_sees_the_data_of_another_if_a_daemon_dies_during_a_rollback() {
    for seed in 0..30 {
        let (mut sim, release, [old, new]) = waiting_project(seed);
        report_snapshot(&mut sim, None);
        assert_eq!(finish(&mut sim, release), DeploymentResult::Succeeded);
        let is_unmixed = |world: &World| {
            let epochs = world.running().flat_map(|(_, instance)| {
                let expected = if new.contains(&instance.spec) { 1 } else { 2 };
                instance.volumes.iter().map(move |copy| (copy.epoch.number.min(2), expected))
            });
            let epochs = Vec::from_iter(epochs);
            epochs.iter().all(|(found, expected)| found == expected && *found == epochs[0].0)
        };

        let change = ProjectChange::RollbackWithData { before: None };
        let mut rollback = sim.change_project(0, &change).unwrap();
        sim.until(secs(5), "the release exists", |world| world.release_of(rollback).is_some());
        sim.run(millis(seed / 3 * 60));
        let victim = seed as usize % 3;
        sim.kill_daemon(victim);
        sim.run(secs(seed % 4 * 3));
        sim.start_daemon(victim);
        for _ in 0..2 {
            sim.until(secs(120), "a result", |world| {
                assert!(is_unmixed(world), "seed {seed}");
                world.release_of(rollback).is_some_and(|(_, release)| release.finished.is_some())
            });
            sim.run(secs(10));
            rollback = sim.change_project(0, &change).unwrap_or(rollback);
        }

        assert_eq!(finish(&mut sim, rollback), DeploymentResult::Succeeded, "seed {seed}");
        assert!(is_unmixed(&sim) && old.iter().all(|spec| sim.ready(*spec) == 1), "seed {seed}");
        let undo = sim.release_of(rollback).unwrap().1.snapshot;
        assert!(matches!(undo, SnapshotState::Taken(data) if data.volumes.len() == 2));
    }
}
