//! Tests for wait reasons and their user-facing descriptions.

use conduct_model::InstanceId;

use super::*;
use crate::assignment::{
    AssignedInstance, Assignment, Cause, Phase, Slot, SlotContent, SpecAssignment, StopReason,
    Termination,
};
use crate::cluster_view::{
    ClosedReason, InstanceState, Rejection, ReportedInstance, Resource, Revision,
};
use crate::explain::{Decision, diagnose};

fn short(node: NodeKey) -> String {
    node.short()
}

fn assigned(on: &str, phase: Phase) -> SlotContent {
    SlotContent::Assigned(AssignedInstance {
        replica: None,
        node: node(on),
        instance: InstanceId::from_u128(1),
        phase,
        since: 1,
        moving: false,
        ejection: None,
        volumes: crate::VolumeFilter::default(),
    })
}

fn put(assignment: &mut Assignment, spec: &TestSpec, content: SlotContent, early_exits: u32) {
    let assigned = assignment.specs.entry(spec.id).or_default();
    assigned.slots.insert(0, Slot { content, early_exits });
}

#[test]
fn every_wait_reason_has_a_description() {
    let on = node("a").short();
    let failed = |failed_starts, last_failure| SpecAssignment {
        failed_starts,
        last_failure,
        ..SpecAssignment::default()
    };
    let exited = Termination {
        cause: Cause::Exited(7),
        was_ready: false,
        daemon_was_down: false,
        duration: TimeSpan::millis(200),
    };
    let empty = || SlotContent::Empty { last_node: node("a"), delay: TimeSpan::ZERO };

    let table: [(Option<_>, Option<_>, String); 8] = [
        (None, None, "not placed yet".into()),
        (Some((assigned("a", Phase::Pending), 0)), None, format!("{on} is preparing it")),
        (
            Some((assigned("a", Phase::Stopping(StopReason::Unhealthy)), 0)),
            None,
            format!("{on} is still stopping another instance"),
        ),
        (Some((empty(), 4)), None, "exited 4 times in a row, restarts after a delay".into()),
        (
            Some((SlotContent::Completed, 0)),
            None,
            "completed, runs again when its scale is set".into(),
        ),
        (
            None,
            Some(SpecAssignment { missing: 1, ..failed(0, None) }),
            "no node can run another instance".into(),
        ),
        (None, Some(failed(3, None)), "crash loop: 3 consecutive starts failed".into()),
        (
            None,
            Some(failed(4, Some(exited.clone()))),
            "crash loop: 4 consecutive starts failed, the last exited with status 7 after 200 ms"
                .into(),
        ),
    ];

    let web = TestSpec::new("web");
    for (slot, failures, sentence) in table {
        let mut assignment = Assignment::empty(version(1));
        assignment.specs.extend(failures.map(|failures| (web.id, failures)));
        if let Some((content, early_exits)) = slot {
            put(&mut assignment, &web, content, early_exits);
        }
        let diagnosis = diagnose(&cluster(&[]), &desired(&[(&web, 1)]), &assignment, web.id);
        assert_eq!(diagnosis.headline(&short), format!("Running 0 of 1: {sentence}"));
    }

    for (restart, last_failure, result) in [
        (Restart::Never, Some(exited.clone()), "failed (exited with status 7 after 200 ms)"),
        (Restart::Never, None, "completed"),
        (Restart::default(), Some(exited), "completed"),
    ] {
        let mut ended = TestSpec::new("ended");
        ended.requirements.lifecycle.restart = restart;
        let mut assignment = Assignment::empty(version(1));
        assignment.specs.insert(ended.id, failed(0, last_failure));
        put(&mut assignment, &ended, SlotContent::Completed, 0);
        let diagnosis = diagnose(&cluster(&[]), &desired(&[(&ended, 1)]), &assignment, ended.id);
        let expected = format!("Running 0 of 1: {result}, runs again when its scale is set");
        assert_eq!(diagnosis.headline(&short), expected);
    }
}

#[test]
fn final_exit_is_described_as_completed_only_for_status_zero() {
    let [completed, failed]: [fn(Termination) -> Decision; 2] =
        [Decision::Completed, Decision::JobFailed];
    for (decision, cause, was_ready, sentence) in [
        (completed, Cause::Exited(0), false, "completed: exited with status 0"),
        (failed, Cause::Exited(7), true, "failed: exited with status 7"),
        (failed, Cause::OutOfMemory, true, "failed: ran out of memory"),
        (failed, Cause::Killed(15), true, "failed: killed by signal 15"),
        (completed, Cause::Killed(15), true, "terminated: killed by signal 15"),
    ] {
        let termination = Termination {
            cause,
            was_ready,
            daemon_was_down: false,
            duration: TimeSpan::millis(200),
        };
        assert_eq!(decision(termination).describe(&short), format!("{sentence} after 200 ms"));
    }
}

#[test]
fn pending_instance_names_the_start_gate_holder() {
    let web = TestSpec::new("web");
    let cart = TestSpec::new("cart");
    let mut assignment = Assignment::empty(version(1));
    put(&mut assignment, &web, assigned("a", Phase::Pending), 0);
    put(&mut assignment, &cart, assigned("b", Phase::HoldsGate), 0);
    let mut cluster = cluster(&[]);
    let starting = ReportedInstance {
        id: InstanceId::from_u128(1),
        spec: cart.id,
        state: InstanceState::Starting,
        revision: Revision { generation: 1, change: 1 },
        address: None,
        is_outdated: false,
    };
    cluster.apply_report(node("b"), &offer(1024), &[starting]);

    let diagnosis = diagnose(&cluster, &desired(&[(&web, 1)]), &assignment, web.id);

    let a = node("a").short();
    let b = node("b").short();
    let cart = cart.id.short();
    let expected = format!("Running 0 of 1: {a} is waiting until {cart} on {b} is ready");
    assert_eq!(diagnosis.headline(&short), expected);
}

#[test]
fn satisfied_scale_has_no_wait_reasons() {
    let web = TestSpec::new("web");
    let mut assignment = Assignment::empty(version(1));
    put(&mut assignment, &web, assigned("a", Phase::Running), 0);
    let desired = desired(&[(&web, 1)]);
    let met = diagnose(&cluster(&[("a", offer(1))]), &desired, &assignment, web.id);
    assert!(met.is_satisfied() && met.waits.is_empty() && met.nodes.is_empty());
    let unloaded = diagnose(&cluster(&[]), &DesiredState::new(), &assignment, web.id);
    assert_eq!(unloaded.headline(&short), "Running 0 of 0");
}

#[test]
fn rejections_include_amounts_and_units() {
    let insufficient = |resource, needed, free| Rejection::Insufficient { resource, needed, free };
    let table = [
        (
            insufficient(Resource::Memory, 512 << 20, 300 << 20),
            "needs 512 MiB of memory, 300 MiB free",
        ),
        (insufficient(Resource::Memory, 3 << 29, 1000), "needs 1.5 GiB of memory, 1000 B free"),
        (insufficient(Resource::Memory, u64::MAX, 0), "needs 16777215 TiB of memory, 0 B free"),
        (insufficient(Resource::Cpu, 1500, 1000), "needs 1.5 CPUs, 1 CPU free"),
        (insufficient(Resource::Disk, 2 << 30, 40 << 10), "needs 2 GiB of disk, 40 KiB free"),
        (
            Rejection::Affinity { name: "db".into() },
            "does not run db, which the affinity rule requires",
        ),
        (
            Rejection::Roles {
                needed: ["db".parse().unwrap(), "web".parse().unwrap()].into(),
                rule: RoleMatching::Any,
            },
            "has none of the roles db, web",
        ),
        (
            Rejection::Kinds {
                missing: [ComponentKind::OciImage, ComponentKind::OciBundle].into_iter().collect(),
            },
            "has no runc",
        ),
        (Rejection::Closed(ClosedReason::Draining), "is being drained"),
        (Rejection::Full { instances: 4096 }, "already runs 4096 instances, the maximum per node"),
    ];

    for (rejection, sentence) in table {
        assert_eq!(rejection.to_string(), sentence);
    }
}
