//! Checks durability:
//!
//! - An acknowledged change is persisted by a quorum and never lost.
//! - A successfully loaded spec's archive is stored on two disks and never lost.
//! - Deleted or rejected changes never reappear.
//!
//! A spec is exempt if one of its records crashes nodes, or if its archive was corrupted or lost on
//! all machines at once.

use conduct_model::{NodeKey, SortedMap, SortedSet, SpecId};
use conduct_node::{EventKind, ReleaseKind, Reply, Secret, View, state_on_disk};
use conduct_state::{Pool, State};

use super::rules::Rules;
use crate::disk::Records;
use crate::fact::Fact;
use crate::history::{History, Operation, Outcome, Request};
use crate::machine::Machine;
use crate::time::{SimTime, mins, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always(
        "an acknowledged change is on the disks of a quorum",
        AcknowledgedIsDurable::default(),
    );
    rules.always("an unloaded bundle stays unloaded", NoResurrection::default());
    rules.always("nothing that was acknowledged is lost", StateMatchesHistory);
    rules.after_faults(
        "every loaded bundle has enough good copies of its archive",
        |_| mins(1),
        check_archive_copies,
    );
    rules.after_faults("a retried request has an outcome", |_| secs(30), check_outcomes_known);
    rules.after_faults("a key rotation undoes no change to a secret", |_| secs(30), check_secrets);
}

/// Checks that each acknowledged request is reflected in the records synced to disk, so that it
/// would survive a power failure.
#[derive(Default)]
struct AcknowledgedIsDurable {
    /// Pool that deduplicates records read from the simulated disks. The checker rereads the disks
    /// on every acknowledgment and finds mostly the same records each time. A record is dropped
    /// once none of the latest reads uses it.
    records: Pool,
    last_read: SortedMap<NodeKey, State>,
    /// Specs that were unloaded because an operator removed their project, each with the time of
    /// its first unload.
    taken_down: SortedMap<SpecId, SimTime>,
    /// The generation of each daemon that currently reports a failing disk.
    failing_disks: SortedMap<usize, u32>,
    /// When each node last reported a failing disk.
    disk_failed_at: SortedMap<usize, SimTime>,
}

/// Maximum time for a newly loaded spec to become known to all nodes on a healthy network.
const PROPAGATION_TIMEOUT: SimTime = secs(1);
/// Maximum time for a newly loaded spec to become known to all nodes on a lossy network.
const LOSSY_PROPAGATION_TIMEOUT: SimTime = secs(10);

/// Maximum time for all nodes to exchange their records after the last fault.
const SYNC_TIMEOUT: SimTime = secs(10);

impl Checker for AcknowledgedIsDurable {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Published(event) = fact
            && let (EventKind::SpecRemoved, Some(spec)) = (&event.kind, event.spec)
            && is_taken_down(&world.history, spec)
        {
            self.taken_down.entry(spec).or_insert(world.now);
        }
        self.track_failing_disks(world, node, fact);

        let Fact::Responded(id, Reply::Acknowledged { .. }) = fact else {
            return None;
        };
        let operation = world.history.get(*id);
        // An unload by the owner can race with the request, just like an unload by a client.
        let is_superseded =
            self.taken_down.get(&operation.spec).is_some_and(|at| *at >= operation.started_at);
        if world.is_poison(operation.spec) || is_superseded || !is_uncontended(world, operation) {
            return None;
        }

        world.count_check();
        // Start with the responding node's disk, and stop reading once enough disks have the
        // change.
        let mut disks = Vec::new();
        let mut is_enough = false;
        let others = world.all_nodes().into_iter().filter(|disk| *disk != node);
        for disk in std::iter::once(node).chain(others) {
            if self.is_on_disk(world, disk, operation) {
                disks.push(disk);
                is_enough = disks.len() >= 2 && is_quorum(world, node, operation, &disks);
            }
            if is_enough {
                break;
            }
        }
        if !is_enough && !is_quorum(world, node, operation, &disks) {
            return Some(format!(
                "n{node} acknowledged {operation}, which is persisted only on disks {disks:?}"
            ));
        }

        let voters = &world.views.newest_voters().keys;
        let mut peers = world.network.sides.current().peers(node);
        let has_second_voter = peers.any(|other| {
            let is_up = other != node && world.machines[other].is_up();
            let is_voter = voters.contains(&world.machines[other].key());
            let could_write =
                self.disk_failed_at.get(&other).is_none_or(|at| *at < operation.started_at);
            is_up && is_voter && could_write && !world.views.of(other).quarantined
        });
        if !has_second_voter {
            return None;
        }
        if voters.len() >= 2 && disks.len() < 2 {
            return Some(format!(
                "n{node} acknowledged {operation}, which is persisted on only one disk"
            ));
        }

        // Corrupt copies count too, because the node may not have read them since the corruption.
        let archive = &operation.spec.archive;
        let copies =
            world.machines.iter().filter(|machine| machine.archives.contains_key(archive)).count();
        let is_violation = operation.request == Request::Load && copies < 2;
        is_violation.then(|| {
            format!("n{node} acknowledged {operation}, whose archive is on {copies} disks")
        })
    }
}

impl AcknowledgedIsDurable {
    fn track_failing_disks(&mut self, world: &World, node: usize, fact: &Fact<'_>) {
        let generation = |node: usize| world.machines[node].generation;
        self.disk_failed_at.extend(self.failing_disks.keys().map(|node| (*node, world.now)));
        // A restarted daemon does not report that the disk has recovered.
        self.failing_disks.retain(|node, reporter| generation(*node) == *reporter);

        let Fact::Published(event) = fact else { return };
        match event.kind {
            EventKind::DiskFailing => _ = self.failing_disks.insert(node, generation(node)),
            EventKind::DiskRecovered => _ = self.failing_disks.remove(&node),
            _ => {}
        }
    }

    /// Whether the state restored from `disk` alone reflects the operation.
    fn is_on_disk(&mut self, world: &World, disk: usize, operation: &Operation) -> bool {
        let machine = &world.machines[disk];
        if machine.generation == 0 {
            return false;
        }

        let state = match records_lost_during(machine, operation) {
            Some(records) => state_on_disk(machine.key(), records.iter(), &self.records),
            None => state_on_disk(machine.key(), machine.disk.records(), &self.records),
        };
        let is_loaded = !state.loads(operation.spec).is_empty();
        let is_persisted = match operation.request {
            Request::Load => is_loaded,
            Request::Unload => !is_loaded,
            Request::Scale(scale) => world.stored_scale(&state, operation.spec) == Some(scale),
            _ => true,
        };

        self.last_read.insert(machine.key(), state);
        is_persisted
    }
}

/// Whether a deployment included `spec` and a later deployment removes the project.
fn is_taken_down(history: &History, spec: SpecId) -> bool {
    let releases = history.releases.iter().map(|(_, release)| release);
    let mut since = releases
        .skip_while(|release| release.services.values().all(|service| service.spec != spec));
    since.any(|release| release.kind == ReleaseKind::Purge)
}

/// Returns the records that were on a machine's disk if it lost its data during the operation. The
/// checker still counts them as persisted, because the machine may have correctly acknowledged them
/// before the loss.
fn records_lost_during<'a>(machine: &'a Machine, operation: &Operation) -> Option<&'a Records> {
    let (at, records) = machine.lost_records.as_ref()?;
    (machine.has_lost_state && *at >= operation.started_at).then_some(records)
}

/// Returns whether `disks` form a quorum for an operation that `node` acknowledged.
///
/// If `node` missed the latest voter set change, a quorum of the old voters is enough. The write
/// cannot be lost, because the new voters copy all acknowledged writes from the old voters before
/// replacing them.
fn is_quorum(world: &World, node: usize, operation: &Operation, disks: &[usize]) -> bool {
    let voters = &world.views.of(node).voters;
    let newest = world.views.newest_voters();
    let machines = disks.iter().map(|disk| &world.machines[*disk]);
    let keys: Vec<_> = machines.clone().map(Machine::key).collect();
    let intact = machines.filter(|machine| {
        !machine.has_lost_state || records_lost_during(machine, operation).is_some()
    });
    (voters.epoch + 1 == newest.epoch && voters.is_quorum(&keys))
        || newest.is_quorum(&intact.map(Machine::key).collect::<Vec<_>>())
        || world.is_quorum(disks.iter().copied())
}

/// Returns whether this operation is certain not to have raced with another request for the same
/// spec.
///
/// An unload can race even with a load that was sent earlier, because a node can only undo loads
/// that it has heard of. For example, a load that got no response may have succeeded on the other
/// side of a network partition.
fn is_uncontended(world: &World, operation: &Operation) -> bool {
    let is_stable = operation.started_at.since(world.disrupted_at) >= SYNC_TIMEOUT;
    world.history.for_spec(operation.spec).all(|other| {
        let is_unseen_load = operation.request == Request::Unload
            && other.request == Request::Load
            && other.may_have_applied
            && !is_stable;
        other.id == operation.id
            || !other.may_have_effect()
            || (other.is_before(operation) && !is_unseen_load)
            || (other.request == Request::Load && operation.request != Request::Unload)
    })
}

/// Checks that once an unloaded spec is gone from every node in the majority, it reappears only if
/// a client loads it again.
#[derive(Default)]
struct NoResurrection {
    /// For each unloaded spec, when it disappeared and which nodes were up at that time. The spec
    /// must not reappear on those nodes. Nodes that were down are exempt: while catching up, they
    /// can learn of the load before the unload and list the spec briefly.
    gone: SortedMap<SpecId, (SimTime, SortedSet<usize>)>,
}

impl Checker for NoResurrection {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        let spec = event.spec?;

        match event.kind {
            EventKind::SpecRemoved => {
                let up = || world.all_nodes().into_iter().filter(|n| world.machines[*n].is_up());
                let is_voting = |n: &usize| {
                    let view = world.views.of(*n);
                    view.generation != 0 && !view.quarantined
                };
                let mut others = world.views.iter().filter(|(other, _)| *other != node);
                if !others.any(|(_, view)| view.specs.contains(&spec))
                    && is_unloaded(&world.history, spec)
                    && world.is_quorum(up().filter(is_voting))
                {
                    world.count_check();
                    self.gone.insert(spec, (world.now, up().collect()));
                }
                None
            }
            EventKind::SpecAdded { .. } => {
                let (at, witnesses) = self.gone.get(&spec)?;
                let mut loads = world.history.effective(spec, Request::Load);
                // A load that was unloaded immediately may still be propagating to some nodes.
                let is_in_flight = |load: &Operation| {
                    let is_good = world.network_healthy_for() >= world.now.since(load.started_at);
                    load.completed_at
                        + if is_good { PROPAGATION_TIMEOUT } else { LOSSY_PROPAGATION_TIMEOUT }
                        >= *at
                };
                if loads.any(is_in_flight) {
                    self.gone.remove(&spec);
                    return None;
                }

                let is_violation = witnesses.contains(&node) && !world.views.of(node).quarantined;
                let name = world.spec_name(spec);
                is_violation.then(|| {
                    format!("{name} was fully unloaded at {at}, but reappeared on n{node}")
                })
            }
            _ => None,
        }
    }
}

/// Whether every load of `spec` that may have taken effect was followed by an unload.
fn is_unloaded(history: &History, spec: SpecId) -> bool {
    history.effective(spec, Request::Load).all(|load| {
        let mut unloads = history.effective(spec, Request::Unload);
        unloads.any(|unload| load.completed_at < unload.started_at)
    })
}

/// After fault injection stops, checks each recovered node's state against the requests that
/// clients made.
///
/// Every spec whose load was acknowledged must be present, no rejected request may have taken
/// effect, and replica counts must be valid. If scale requests were sequential, the last must win.
/// If they were concurrent, any may win. Each increment or decrement must be applied exactly once.
struct StateMatchesHistory;

impl Checker for StateMatchesHistory {
    fn finish(&mut self, world: &World) -> Option<String> {
        let core = &world.recovery.as_ref()?.healed;
        core.iter().find_map(|node| {
            let view = world.view(*node)?;
            world.history.manually_scaled().find_map(|(spec, _)| {
                let known = view.specs.get(spec);
                let scale = known.and_then(|known| known.desired).map(|desired| desired.scale);
                let violation = find_contradiction(world, *spec, known.is_some(), scale)?;
                Some(format!("n{node}: {} {violation}", world.spec_name(*spec)))
            })
        })
    }
}

fn find_contradiction(
    world: &World,
    spec: SpecId,
    is_known: bool,
    scale: Option<u32>,
) -> Option<String> {
    let history = &world.history;
    let scales = world.possible_scales(spec, SimTime::ZERO);
    // The scale to which the offsets apply may have been lost.
    let lacks_base = world.may_have_lost_scale(spec, SimTime::ZERO)
        && history.for_spec(spec).any(|operation| matches!(operation.request, Request::Offset(_)));
    let is_allowed =
        |scale: &u32| scales.contains(*scale) || lacks_base && *scale <= scales.highest();
    if let Some(scale) = scale.filter(|scale| !is_allowed(scale)) {
        return Some(format!("has scale {scale}, but the history allows {scales}"));
    }

    let loads = || history.effective(spec, Request::Load);
    if is_known && loads().next().is_none() {
        return Some("is loaded although its load was rejected".to_owned());
    }

    let may_be_undone = |load: &Operation| {
        let mut unloads = history.effective(spec, Request::Unload);
        unloads.any(|unload| unload.completed_at > load.started_at)
    };
    let is_kept = loads().any(|load| load.is_ok() && !may_be_undone(load));
    if !is_kept || world.is_poison(spec) {
        return None;
    }

    // A second disk replacement may destroy the last copy of the state.
    let new_disks: u32 = world.machines.iter().map(|machine| machine.disks - 1).sum();
    let is_safe = new_disks <= 1 && !world.is_lost(spec);
    let was_unloaded = history.effective(spec, Request::Unload).next().is_some();
    if !is_known && (is_safe || !was_unloaded) {
        return Some("is missing although its load was acknowledged".to_owned());
    }

    let is_missing = is_safe && world.counted(world.intact_archives(spec) == 0);
    is_missing.then(|| "was acknowledged, but no disk has its archive".to_owned())
}

fn check_secrets(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.secrets.first()?;
    let mut cores = recovery.healed.iter().filter(|node| !world.is_agent(**node));
    cores.find_map(|node| find_undone_change(world, &world.view(*node)?))
}

fn find_undone_change(world: &World, view: &View) -> Option<String> {
    world.history.secrets.iter().find_map(|change| {
        let reply = world.clients.reply_to(change.client)?;
        let found = view.objects.get::<Secret>(&change.name).map(|secret| secret.changed_by);
        let is_undone = matches!(reply, Reply::Acknowledged { .. })
            && world.majority_state_lost_at < Some(change.at)
            && world.counted(found != change.changed_by);
        is_undone.then(|| format!("{} is {found:?}, expected {:?}", change.name, change.changed_by))
    })
}

const COPIES: usize = 3;

/// Checks that every loaded spec has the target number of intact archive copies, or one per core
/// node in a smaller cluster.
fn check_archive_copies(world: &World, recovery: &Recovery) -> Option<String> {
    let wanted = COPIES.min(recovery.healed.iter().filter(|node| !world.is_agent(**node)).count());
    let specs = &world.views.of(*recovery.healed.first()?).specs;
    specs.iter().find_map(|spec| {
        let machines = world
            .machines
            .iter()
            .filter(|machine| machine.is_up() && machine.config.node_type.is_core());
        let copies = machines.filter(|machine| machine.has_intact_archive(spec.archive)).count();
        let mut sources =
            world.machines.iter().filter(|machine| machine.has_intact_archive(spec.archive));
        let is_out_of_reach = world.intact_archives(*spec) > 0
            && sources.all(|machine| !machine.is_up() && !machine.has_left);
        let is_violation = !is_out_of_reach
            && !world.is_poison(*spec)
            && !world.is_lost(*spec)
            && world.counted(copies < wanted);
        let name = world.spec_name(*spec);
        is_violation.then(|| format!("{name} has {copies} of {wanted} intact copies"))
    })
}

/// Checks that a client can learn a request's outcome by retrying with the same request ID.
///
/// Two errors also count as a known outcome:
///
/// - "not loaded", if the spec may have been unloaded since. Unloading deletes the spec's request
///   history, so the original result is gone.
/// - "still has instances", in response to an unload. The unload then had no effect on any
///   reachable node. Its effect on unreachable nodes is unknown.
fn check_outcomes_known(world: &World, recovery: &Recovery) -> Option<String> {
    let history = &world.history;
    let unknown = history.operations.iter().find(|operation| {
        operation.started_at < recovery.since
            && operation.completed_at > recovery.since
            && !world.is_poison(operation.spec)
            && world.counted(is_unknown(history, operation))
    })?;
    Some(format!("the outcome of {unknown}, requested at {}, is still unknown", unknown.started_at))
}

fn is_unknown(history: &History, operation: &Operation) -> bool {
    let may_be_undone = |load: &Operation| {
        let mut unloads = history.effective(operation.spec, Request::Unload);
        unloads.any(|unload| !unload.is_before(load))
    };
    match operation.outcome {
        Outcome::Unknown => true,
        Outcome::NotLoaded => {
            let mut loads = history.effective(operation.spec, Request::Load);
            loads.any(|load| load.is_before(operation) && !may_be_undone(load))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::{Digest, RequestId};

    use super::*;

    #[test]
    fn request_for_since_unloaded_spec_has_definite_outcome() {
        let spec = SpecId::plain(Digest::of(b"web"));
        let mut history = History::default();
        let mut record = |request, started_at, completed_at, outcome| {
            let id = RequestId::from_u128(u128::from(started_at));
            let id = history.begin(secs(started_at), spec, request, id);
            history.get_mut(id).complete(secs(completed_at), outcome);
            (id, history.clone())
        };

        record(Request::Unload, 1, 2, Outcome::Ok);
        record(Request::Load, 3, 4, Outcome::Ok);
        let (run, before) = record(Request::Scale(0), 5, 40, Outcome::NotLoaded);
        assert!(is_unknown(&before, before.get(run)), "the unload completed before the load");
        let (_, after) = record(Request::Unload, 7, 8, Outcome::Ok);
        assert!(!is_unknown(&after, after.get(run)));
    }
}
