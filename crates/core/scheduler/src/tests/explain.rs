//! Each thing that an instance can wait for, and the sentences about it.

use conduct_model::InstanceId;

use super::*;
use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Cause, Content, Phase, Slot, StopReason, Termination,
};
use crate::cluster_view::{Closed, InstanceState, Rejection, ReportedInstance, Resource, Revision};
use crate::explain::{Decision, why};

fn short(node: NodeKey) -> String {
    node.short()
}

fn assigned(on: &str, phase: Phase) -> Content {
    Content::Assigned(Assigned {
        node: node(on),
        instance: InstanceId::from_u128(1),
        phase,
        since: 1,
        moving: false,
    })
}

fn put(assignment: &mut Assignment, bundle: &Bundle, content: Content, quick_ends: u32) {
    let assigned = assignment.bundles.entry(bundle.id).or_default();
    assigned.slots.insert(0, Slot { content, quick_ends });
}

#[test]
fn everything_that_an_instance_waits_for_has_its_sentence() {
    let on = node("a").short();
    let failed = |failed_starts, last_failure| BundleAssignment {
        failed_starts,
        last_failure,
        ..BundleAssignment::default()
    };
    let exited = Termination {
        cause: Cause::Exited(7),
        was_ready: false,
        daemon_away: false,
        lasted: Span::millis(200),
    };
    let empty = || Content::Empty { last_node: node("a"), delay: Span::ZERO };
    let table: [(Option<_>, Option<_>, String); 8] = [
        (None, None, "not placed yet".into()),
        (Some((assigned("a", Phase::Pending), 0)), None, format!("{on} prepares it")),
        (
            Some((assigned("a", Phase::Stopping(StopReason::Unhealthy)), 0)),
            None,
            format!("{on} still stops another instance"),
        ),
        (Some((empty(), 4)), None, "ended 4 times in a row, restarts after a delay".into()),
        (Some((Content::Completed, 0)), None, "completed, runs again when its scale is set".into()),
        (
            None,
            Some(BundleAssignment { missing: 1, ..failed(0, None) }),
            "no node can take another".into(),
        ),
        (None, Some(failed(3, None)), "crash loop: 3 starts in a row failed".into()),
        (
            None,
            Some(failed(4, Some(exited.clone()))),
            "crash loop: 4 starts in a row failed, the last exited with 7 after 200 ms".into(),
        ),
    ];
    let web = Bundle::new("web");
    for (slot, failures, sentence) in table {
        let mut assignment = Assignment::empty(version(1));
        assignment.bundles.extend(failures.map(|failures| (web.id, failures)));
        if let Some((content, quick_ends)) = slot {
            put(&mut assignment, &web, content, quick_ends);
        }
        let why = why(&cluster(&[]), &desired(&[(&web, 1)]), &assignment, web.id);
        assert_eq!(why.headline(&short), format!("Running 0 of 1: {sentence}"));
    }
    for (restart, last_failure, result) in [
        (Restart::Never, Some(exited.clone()), "failed (exited with 7 after 200 ms)"),
        (Restart::Never, None, "completed"),
        (Restart::default(), Some(exited), "completed"),
    ] {
        let mut ended = Bundle::new("ended");
        ended.requirements.restart = restart;
        let mut assignment = Assignment::empty(version(1));
        assignment.bundles.insert(ended.id, failed(0, last_failure));
        put(&mut assignment, &ended, Content::Completed, 0);
        let why = why(&cluster(&[]), &desired(&[(&ended, 1)]), &assignment, ended.id);
        let expected = format!("Running 0 of 1: {result}, runs again when its scale is set");
        assert_eq!(why.headline(&short), expected);
    }
}

#[test]
fn the_event_of_a_last_end_says_completed_only_for_status_zero() {
    for (cause, was_ready, sentence) in [
        (Cause::Exited(0), false, "completed: exited with 0"),
        (Cause::Exited(7), true, "failed: exited with 7"),
        (Cause::OutOfMemory, true, "failed: ran out of memory"),
        (Cause::Killed(15), true, "ended: killed by signal 15"),
    ] {
        let end = Termination { cause, was_ready, daemon_away: false, lasted: Span::millis(200) };
        assert_eq!(Decision::Completed(end).sentence(&short), format!("{sentence} after 200 ms"));
    }
}

#[test]
fn an_instance_that_waits_for_the_start_gate_names_the_one_that_holds_it() {
    let (web, cart) = (Bundle::new("web"), Bundle::new("cart"));
    let mut assignment = Assignment::empty(version(1));
    put(&mut assignment, &web, assigned("a", Phase::Pending), 0);
    put(&mut assignment, &cart, assigned("b", Phase::HoldsGate), 0);
    let mut cluster = cluster(&[]);
    let starting = ReportedInstance {
        id: InstanceId::from_u128(1),
        bundle: cart.id,
        state: InstanceState::Starting,
        revision: Revision { generation: 1, change: 1 },
        address: None,
        is_outdated: false,
    };
    cluster.report(node("b"), &offer(1024), &[starting]);
    let why = why(&cluster, &desired(&[(&web, 1)]), &assignment, web.id);
    let (a, b, cart) = (node("a").short(), node("b").short(), cart.id.short());
    let expected = format!("Running 0 of 1: {a} waits until {cart} on {b} is ready");
    assert_eq!(why.headline(&short), expected);
}

#[test]
fn a_met_scale_needs_no_reason() {
    let web = Bundle::new("web");
    let mut assignment = Assignment::empty(version(1));
    put(&mut assignment, &web, assigned("a", Phase::Running), 0);
    let desired = desired(&[(&web, 1)]);
    let met = why(&cluster(&[("a", offer(1))]), &desired, &assignment, web.id);
    assert!(met.is_met() && met.waits.is_empty() && met.nodes.is_empty());
    let unloaded = why(&cluster(&[]), &DesiredState::new(), &assignment, web.id);
    assert_eq!(unloaded.headline(&short), "Running 0 of 0");
}

#[test]
fn rejections_have_numbers_and_units() {
    let short = |of, needed, free| Rejection::Short { of, needed, free };
    let table = [
        (short(Resource::Memory, 512 << 20, 300 << 20), "needs 512 MiB of memory, 300 MiB free"),
        (short(Resource::Memory, 3 << 29, 1000), "needs 1.5 GiB of memory, 1000 B free"),
        (short(Resource::Memory, u64::MAX, 0), "needs 16777215 TiB of memory, 0 B free"),
        (short(Resource::Cpu, 1500, 1000), "needs 1.5 CPUs, 1 CPU free"),
        (short(Resource::Disk, 2 << 30, 40 << 10), "needs 2 GiB of disk, 40 KiB free"),
        (Rejection::Affinity { name: "db".into() }, "does not run db, beside which it has to run"),
        (
            Rejection::Roles {
                needed: ["db".parse().unwrap(), "web".parse().unwrap()].into(),
                rule: RoleMatching::Any,
            },
            "has none of the roles db, web",
        ),
        (
            Rejection::Kinds {
                lacking: [ComponentKind::OciImage, ComponentKind::OciBundle].into_iter().collect(),
            },
            "has no runc",
        ),
        (Rejection::Closed(Closed::Draining), "is being drained"),
        (
            Rejection::Full { instances: 4096 },
            "already runs 4096 instances, the most that a node may",
        ),
    ];
    for (rejection, sentence) in table {
        assert_eq!(rejection.to_string(), sentence);
    }
}
