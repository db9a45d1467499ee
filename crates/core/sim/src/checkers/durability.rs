//! An acknowledged change is on the disks of a quorum, and an acknowledged load has its archive on
//! two disks. None of them is lost, and removed or refused changes do not return.
//!
//! Two kinds of bundles are exempt: those whose record crashes its readers, and those whose archive
//! rotted or was lost with its disk on all machines at once.

use conduct_model::{BundleId, NodeKey, SortedMap, SortedSet};
use conduct_node::{ApplyKind, EventKind, Reply, state_on_disk};
use conduct_state::{Pool, State};

use super::rules::Rules;
use crate::disk::Records;
use crate::fact::Fact;
use crate::history::{History, Operation, Outcome, Request};
use crate::machine::Machine;
use crate::time::{Moment, mins, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always(
        "an acknowledged change is on the disks of a quorum",
        AcknowledgedIsDurable::default(),
    );
    rules.always("an unloaded bundle does not come back by itself", NoResurrection::default());
    rules.always("nothing that was acknowledged is lost", HistoryIsKept);
    rules.after_faults(
        "every loaded bundle has enough good copies of its archive",
        |_| mins(1),
        missing_copies,
    );
    rules.after_faults(
        "a request that is sent again has an outcome",
        |_| secs(30),
        unknown_outcome,
    );
}

/// Reads the synced records of each disk: the nodes would have this state after a loss of power.
#[derive(Default)]
struct AcknowledgedIsDurable {
    /// All disks have nearly the same records, and each disk is read with every acknowledgement.
    /// The last reads keep the shared records in memory.
    records: Pool,
    read: SortedMap<NodeKey, State>,
    /// When a release of the project was first unloaded, after an operator had asked to remove it.
    taken_down: SortedMap<BundleId, Moment>,
}

/// All nodes know a load after this, unless something is wrong.
const HEARD_WITHIN: Moment = secs(1);
/// The same on a network that loses packets.
const RESENT_WITHIN: Moment = secs(10);

/// After the last fault all nodes know each other's records within this.
const SYNCED_WITHIN: Moment = secs(10);

impl Checker for AcknowledgedIsDurable {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Published(event) = fact
            && let (EventKind::BundleRemoved, Some(bundle)) = (&event.kind, event.bundle)
            && is_taken_down(&world.history, bundle)
        {
            self.taken_down.entry(bundle).or_insert(world.now);
        }
        let Fact::Answered(id, Reply::Acknowledged { .. }) = fact else {
            return None;
        };
        let asked = world.history.get(*id);
        // The owner's unload is as concurrent as that of a client.
        let is_overtaken = self.taken_down.get(&asked.bundle).is_some_and(|at| *at >= asked.begun);
        if world.is_poison(asked.bundle) || is_overtaken || !is_alone(world, asked) {
            return None;
        }
        // The disk of the answering node counts first. Once there are enough disks, no other is
        // read.
        let (mut disks, mut is_enough) = (Vec::new(), false);
        let others = world.everyone().into_iter().filter(|disk| *disk != node);
        for disk in std::iter::once(node).chain(others) {
            if self.is_on_disk(world, disk, asked) {
                disks.push(disk);
                is_enough = disks.len() >= 2 && is_quorum(world, (node, asked), &disks);
            }
            if is_enough {
                break;
            }
        }
        if !is_enough && !is_quorum(world, (node, asked), &disks) {
            return Some(format!(
                "n{node} acknowledged {asked}, which is on the disks {disks:?} only"
            ));
        }
        let voters = &world.views.newest_voters().keys;
        let mut peers = world.network.sides.now().peers(node);
        let has_second_voter = peers.any(|other| {
            let is_up = other != node && world.machines[other].is_awake();
            let is_voter = voters.contains(&world.machines[other].key());
            is_up && is_voter && !world.views.of(other).quarantined
        });
        if !has_second_voter {
            return None;
        }
        if voters.len() >= 2 && disks.len() < 2 {
            return Some(format!("n{node} acknowledged {asked}, which is on one disk"));
        }
        // An archive that rotted a moment ago was not read since.
        let archive = &asked.bundle.bundle;
        let copies = world.machines.iter().filter(|m| m.archives.contains_key(archive)).count();
        let is_wrong = asked.request == Request::Load && copies < 2;
        is_wrong
            .then(|| format!("n{node} acknowledged {asked}, whose archive is on {copies} disks"))
    }
}

impl AcknowledgedIsDurable {
    /// Whether a node with only this disk would know the request.
    fn is_on_disk(&mut self, world: &World, disk: usize, asked: &Operation) -> bool {
        let machine = &world.machines[disk];
        if machine.generation == 0 {
            return false;
        }
        let state = match lost_meanwhile(machine, asked) {
            Some(records) => state_on_disk(machine.key(), records.iter(), &self.records),
            None => state_on_disk(machine.key(), machine.disk.records(), &self.records),
        };
        let is_loaded = !state.loads(asked.bundle).is_empty();
        let is_there = match asked.request {
            Request::Load => is_loaded,
            Request::Unload => !is_loaded,
            Request::Scale(scale) => {
                let known = state.scale(asked.bundle).map(|known| known.desired);
                is_loaded && known == Some(scale)
            }
            _ => true,
        };
        self.read.insert(machine.key(), state);
        is_there
    }
}

/// Whether an apply has named the release, and a later one removes the project.
fn is_taken_down(history: &History, release: BundleId) -> bool {
    let applies = history.applies.iter().map(|(_, it)| it);
    let mut since = applies.skip_while(|it| it.services.values().all(|it| it.release != release));
    since.any(|it| it.kind == ApplyKind::Down)
}

/// The records that a disk has lost during the request. Its confirmation may have been on its way.
fn lost_meanwhile<'a>(machine: &'a Machine, asked: &Operation) -> Option<&'a Records> {
    let (at, records) = machine.lost_records.as_ref().filter(|_| machine.has_forgotten)?;
    (*at >= asked.begun).then_some(records)
}

/// A node without the newest voters may still count by the previous ones: the new ones count alone only
/// when they have got what those confirmed.
fn is_quorum(world: &World, (node, asked): (usize, &Operation), disks: &[usize]) -> bool {
    let (voters, newest) = (&world.views.of(node).voters, world.views.newest_voters());
    let machines = disks.iter().map(|disk| &world.machines[*disk]);
    let keys: Vec<_> = machines.clone().map(Machine::key).collect();
    let remembered = machines.filter(|it| !it.has_forgotten || lost_meanwhile(it, asked).is_some());
    (voters.epoch + 1 == newest.epoch && voters.is_quorum(&keys))
        || newest.is_quorum(&remembered.map(Machine::key).collect::<Vec<_>>())
        || world.is_quorum(disks.iter().copied())
}

/// Whether no other concurrent request can have changed the same bundle. An unload removes only the
/// loads that its node knows, and a try without an answer may have left one on a node that is cut off.
fn is_alone(world: &World, asked: &Operation) -> bool {
    let is_calm = asked.begun.since(world.disturbed) >= SYNCED_WITHIN;
    world.history.about(asked.bundle).all(|other| {
        let is_unheard = asked.request == Request::Unload
            && other.request == Request::Load
            && (asked.begun.since(other.settled) < HEARD_WITHIN
                || other.may_have_worked && !is_calm);
        other.id == asked.id
            || !other.may_have_effect()
            || (other.is_before(asked) && !is_unheard)
            || (other.request == Request::Load && asked.request != Request::Unload)
    })
}

/// A bundle that was unloaded, and was gone from every node of the majority, returns only with a
/// new load.
#[derive(Default)]
struct NoResurrection {
    /// When a bundle was gone, and the nodes that were awake then. Another node may learn of the
    /// load before the unload; none of these may.
    gone: SortedMap<BundleId, (Moment, SortedSet<usize>)>,
}

impl Checker for NoResurrection {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        let bundle = event.bundle?;
        match event.kind {
            EventKind::BundleRemoved => {
                let awake =
                    || world.everyone().into_iter().filter(|n| world.machines[*n].is_awake());
                let is_voting = |n: &usize| {
                    let view = world.views.of(*n);
                    view.generation != 0 && !view.quarantined
                };
                let mut others = world.views.iter().filter(|(other, _)| *other != node);
                if !others.any(|(_, view)| view.bundles.contains(&bundle))
                    && is_unloaded(&world.history, bundle)
                    && world.is_quorum(awake().filter(is_voting))
                {
                    self.gone.insert(bundle, (world.now, awake().collect()));
                }
                None
            }
            EventKind::BundleAdded { .. } => {
                let (at, witnesses) = self.gone.get(&bundle)?;
                let mut loads = world.history.effective(bundle, Request::Load);
                // A load that was unloaded at once is still on its way to some nodes.
                let is_on_its_way = |load: &Operation| {
                    let is_good = world.good_network_for() >= world.now.since(load.begun);
                    load.settled + if is_good { HEARD_WITHIN } else { RESENT_WITHIN } >= *at
                };
                if loads.any(is_on_its_way) {
                    self.gone.remove(&bundle);
                    return None;
                }
                let is_wrong = witnesses.contains(&node) && !world.views.of(node).quarantined;
                let name = world.bundle_name(bundle);
                is_wrong.then(|| {
                    format!("{name} was unloaded and gone at {at}, and n{node} has it again")
                })
            }
            _ => None,
        }
    }
}

/// Whether every load that may have an effect came before an unload.
fn is_unloaded(history: &History, bundle: BundleId) -> bool {
    history.effective(bundle, Request::Load).all(|load| {
        let mut unloads = history.effective(bundle, Request::Unload);
        unloads.any(|unload| load.settled < unload.begun)
    })
}

/// In the end every node of the core has the state that the history allows: each acknowledged load,
/// no refused request, and a possible scale. Of scales in a row that is the last one, of concurrent
/// ones any, and every offset counts once.
struct HistoryIsKept;

impl Checker for HistoryIsKept {
    fn finish(&mut self, world: &World) -> Option<String> {
        let core = &world.recovery.as_ref()?.core;
        core.iter().find_map(|node| {
            let view = world.view(*node)?;
            world.history.scaled().find_map(|(bundle, _)| {
                let known = view.bundles.get(bundle);
                let scale = known.and_then(|known| known.desired).map(|desired| desired.scale);
                let wrong = contradicts(world, *bundle, known.is_some(), scale)?;
                Some(format!("n{node}: {} {wrong}", world.bundle_name(*bundle)))
            })
        })
    }
}

fn contradicts(
    world: &World,
    bundle: BundleId,
    is_known: bool,
    scale: Option<u32>,
) -> Option<String> {
    let history = &world.history;
    let scales = world.possible_scales(bundle, Moment::ZERO);
    // Offsets may have lost their base.
    let lacks_base = world.may_have_lost_scale(bundle, Moment::ZERO)
        && history.about(bundle).any(|it| matches!(it.request, Request::Offset(_)));
    let is_allowed = |scale: &u32| scales.contains(*scale) || lacks_base && *scale <= scales.most();
    if let Some(scale) = scale.filter(|scale| !is_allowed(scale)) {
        return Some(format!("has the scale {scale}, and the history allows {scales}"));
    }
    let loads = || history.effective(bundle, Request::Load);
    if is_known && loads().next().is_none() {
        return Some("is known, though its load was refused".to_owned());
    }
    let may_be_undone = |load: &Operation| {
        let mut unloads = history.effective(bundle, Request::Unload);
        unloads.any(|unload| unload.settled > load.begun)
    };
    let is_kept = loads().any(|load| load.is_ok() && !may_be_undone(load));
    if !is_kept || world.is_poison(bundle) {
        return None;
    }
    // With a second new disk the last copy of the state may be lost.
    let new_disks: u32 = world.machines.iter().map(|machine| machine.disks - 1).sum();
    let is_safe = new_disks <= 1 && !world.is_lost(bundle);
    let was_unloaded = history.effective(bundle, Request::Unload).next().is_some();
    if !is_known && (is_safe || !was_unloaded) {
        return Some("was acknowledged and is not known".to_owned());
    }
    let is_missing = is_safe && world.good_archives(bundle) == 0;
    is_missing.then(|| "was acknowledged, and no disk has its archive".to_owned())
}

const COPIES: usize = 3;

/// Every loaded bundle has as many good copies as the cluster wants, or as it has disks.
fn missing_copies(world: &World, recovery: &Recovery) -> Option<String> {
    let wanted = COPIES.min(recovery.core.iter().filter(|node| !world.is_agent(**node)).count());
    let bundles = &world.views.of(*recovery.core.first()?).bundles;
    bundles.iter().find_map(|bundle| {
        let machines = world.machines.iter().filter(|m| m.is_awake() && m.config.duty.is_core());
        let copies = machines.filter(|m| m.has_good_archive(bundle.bundle)).count();
        let mut sources = world.machines.iter().filter(|m| m.has_good_archive(bundle.bundle));
        let is_out_of_reach =
            world.good_archives(*bundle) > 0 && sources.all(|m| !m.is_awake() && !m.has_left);
        let is_wrong = copies < wanted
            && !is_out_of_reach
            && !world.is_poison(*bundle)
            && !world.is_lost(*bundle);
        let name = world.bundle_name(*bundle);
        is_wrong.then(|| format!("{name} has {copies} good copies of {wanted}"))
    })
}

/// Every request with an unknown outcome gets a definite one when it is repeated under its request
/// id.
///
/// "Not loaded" is definite unless a load was acknowledged that no unload can have undone, because
/// requests about a bundle end with the bundle. "Still has instances" is definite for an unload: it
/// has no effect on any node that is present, and a node that is away may bring back anything.
fn unknown_outcome(world: &World, recovery: &Recovery) -> Option<String> {
    let history = &world.history;
    let unknown = history.operations.iter().find(|operation| {
        operation.begun < recovery.since
            && operation.settled > recovery.since
            && !world.is_poison(operation.bundle)
            && is_unknown(history, operation)
    })?;
    Some(format!("nobody knows the outcome of {unknown}, asked at {}", unknown.begun))
}

fn is_unknown(history: &History, operation: &Operation) -> bool {
    let may_be_undone = |load: &Operation| {
        let mut unloads = history.effective(operation.bundle, Request::Unload);
        unloads.any(|unload| !unload.is_before(load))
    };
    match operation.outcome {
        Outcome::Unknown => true,
        Outcome::NotLoaded => {
            let mut loads = history.effective(operation.bundle, Request::Load);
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
    fn a_request_about_a_bundle_that_was_unloaded_since_has_an_outcome() {
        let bundle = BundleId::plain(Digest::of(b"web"));
        let mut history = History::default();
        let mut ask = |request, begun, settled, outcome| {
            let id = RequestId::from_u128(u128::from(begun));
            let id = history.begin(secs(begun), bundle, request, id);
            history.get_mut(id).settle(secs(settled), outcome);
            (id, history.clone())
        };
        ask(Request::Unload, 1, 2, Outcome::Ok);
        ask(Request::Load, 3, 4, Outcome::Ok);
        let (run, before) = ask(Request::Scale(0), 5, 40, Outcome::NotLoaded);
        assert!(is_unknown(&before, before.get(run)), "the unload was over before");
        let (_, after) = ask(Request::Unload, 7, 8, Outcome::Ok);
        assert!(!is_unknown(&after, after.get(run)));
    }
}
