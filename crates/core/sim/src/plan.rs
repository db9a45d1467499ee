//! The plan of a world: its bundles, the requests of clients, and the faults. The seed decides all
//! of it before the start. So a plan can be printed, and played again with a part of its faults.

use conduct_model::runtime::{Descriptor, ExitStatus};
use conduct_model::{BundleId, OnQuarantine, Span, System, VolumeAccess, VolumeUse};
use conduct_node::{Duty, Profile};

use crate::faults::{Fault, FaultKind, KINDS};
use crate::history::{Request, descriptor};
use crate::instance::{Ending, Program, Start};
use crate::time::{Dice, Moment, PerMillion, millis, secs};
use crate::world::{Needs, World};

#[derive(Clone)]
pub struct Plan {
    pub seed: u64,
    pub nodes: usize,
    /// How long the time with faults is.
    pub lasts: Moment,
    /// The kinds of faults that exist in this world.
    pub kinds: Vec<FaultKind>,
    pub bundles: Vec<(Descriptor, Program)>,
    pub requests: Vec<PlannedRequest>,
    /// In the order of their beginning.
    pub faults: Vec<Fault>,
    /// The numbers of the faults that happen; `None` is all.
    pub chosen: Option<Vec<usize>>,
    /// The cluster has a floating address.
    pub has_address: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PlannedRequest {
    pub at: Moment,
    pub node: usize,
    /// The number of the bundle in the plan.
    pub bundle: usize,
    pub request: Request,
}

/// Stores check all their archives this often.
const SCRUB_EVERY: Moment = secs(20);

impl Plan {
    /// The plan of this seed. With `kinds`, only these faults exist.
    pub fn draw(seed: u64, nodes: usize, lasts: Moment, kinds: Option<&[FaultKind]>) -> Plan {
        let kinds = kinds.map_or_else(|| draw_kinds(seed), <[FaultKind]>::to_vec);
        let faults = draw_faults(seed, &kinds, nodes, lasts);
        let (bundles, requests) = draw_workload(seed, nodes, lasts, &kinds);
        Plan {
            seed,
            nodes,
            lasts,
            kinds,
            bundles,
            requests,
            faults,
            chosen: None,
            has_address: false,
        }
    }

    /// The faults that happen, with their numbers.
    pub fn chosen_faults(&self) -> impl Iterator<Item = (usize, &Fault)> {
        let is_chosen = |n: &usize| self.chosen.as_ref().is_none_or(|chosen| chosen.contains(n));
        self.faults.iter().enumerate().filter(move |(n, _)| is_chosen(n))
    }

    #[must_use]
    pub fn with_only(&self, chosen: Vec<usize>) -> Plan {
        Plan { chosen: Some(chosen), ..self.clone() }
    }

    pub fn sets_wall_clocks(&self) -> bool {
        self.chosen_faults().any(|(_, fault)| fault.kind == "clock")
    }

    #[must_use]
    pub fn without_wall_clocks(&self) -> Plan {
        let others = self.chosen_faults().filter(|(_, fault)| fault.kind != "clock");
        self.with_only(others.map(|(n, _)| n).collect())
    }

    /// The smallest set of faults for which `fails` returns true, found by leaving out smaller and
    /// smaller parts. Calls `fails` at most `tries` times.
    #[must_use]
    pub fn shrink(&self, tries: usize, mut fails: impl FnMut(&Plan) -> bool) -> Plan {
        let mut needed: Vec<usize> = self.chosen_faults().map(|(n, _)| n).collect();
        let mut part = needed.len().div_ceil(2).max(1);
        let (mut begin, mut tried) = (0, 0);
        while tried < tries && begin < needed.len() {
            let mut fewer = needed.clone();
            fewer.drain(begin..(begin + part).min(needed.len()));
            tried += 1;
            if fails(&self.with_only(fewer.clone())) {
                (needed, begin) = (fewer, 0);
                part = part.min(needed.len().max(1));
            } else {
                begin += part;
                if begin >= needed.len() && part > 1 {
                    (part, begin) = (part.div_ceil(2), 0);
                }
            }
        }
        self.with_only(needed)
    }
}

impl World {
    /// Gives the machines the settings of a plan, before their first start.
    pub(crate) fn set_up(&mut self, plan: &Plan) {
        let has = |name| plan.kinds.iter().any(|kind| kind.name == name);
        self.profile = if has("wan") { Profile::Wan } else { Profile::Lan };
        for (node, machine) in self.machines.iter_mut().enumerate() {
            machine.config.profile = self.profile;
            if has("duties") && node >= plan.nodes - plan.nodes / 3 {
                machine.config.duty = Duty::Agent;
            }
        }
    }

    /// Plans all events of a plan, counted from now.
    pub(crate) fn follow(&mut self, plan: &Plan) {
        let begun = self.now;
        let publish = |(descriptor, program): &(Descriptor, Program)| {
            self.publish(descriptor.clone(), program.clone())
        };
        let bundles: Vec<BundleId> = plan.bundles.iter().map(publish).collect();
        for (_, fault) in plan.chosen_faults() {
            let (at, fault) = (begun + fault.at, fault.clone());
            self.fault_event_at(at, move |world| world.begin_fault(fault, at));
        }
        for asked in &plan.requests {
            let PlannedRequest { node, request, .. } = *asked;
            let bundle = bundles[asked.bundle];
            self.fault_event_at(begun + asked.at, move |world| {
                world.request(node % world.machines.len(), bundle, request);
            });
        }
        self.plan_scrub();
    }

    fn plan_scrub(&mut self) {
        self.plan(self.now + SCRUB_EVERY, 0, Needs::Nothing, |world, _| {
            world.scrub_archives();
            world.plan_scrub();
        });
    }
}

// Each kind of fault has its own random numbers, and where kinds compete the lowest number wins. So
// a new kind replaces some faults and changes no other, and none at all if the kinds are given.

/// Few kinds of faults in most worlds, all in some.
fn draw_kinds(seed: u64) -> Vec<FaultKind> {
    let mut dice = Dice::of(seed, "kinds", 0);
    let mut kinds = KINDS.to_vec();
    kinds.sort_by_key(|kind| Dice::of(seed, kind.name, 0).bits());
    kinds.truncate(match dice.below(10) {
        0 => kinds.len(),
        1..=3 => dice.within(3..8) as usize,
        _ => dice.within(1..4) as usize,
    });
    kinds
}

fn draw_faults(seed: u64, kinds: &[FaultKind], nodes: usize, lasts: Moment) -> Vec<Fault> {
    let mut dice = Dice::of(seed, "faults", 0);
    let mut faults = Vec::new();
    // One every 8 to 25 s. The first 5 s have no faults, so that the cluster has some work first.
    let every = dice.within(8..25);
    let mut at = secs(5) + millis(dice.below(8_000));
    let mut number = 1;
    while at + secs(2) < lasts {
        let competing = kinds.iter().map(|kind| {
            let mut dice = Dice::of(seed, kind.name, number);
            (dice.bits(), kind, dice)
        });
        if let Some((_, kind, mut dice)) = competing.min_by_key(|(drawn, ..)| *drawn) {
            faults.push(kind.draw(&mut dice, nodes, at, lasts.since(at)));
        }
        at += millis(dice.within(every * 500..every * 1_500));
        number += 1;
    }
    let has_weather = kinds.iter().any(|kind| kind.name == "weather");
    let mut dice = Dice::of(seed, "lasting weather", 0);
    if has_weather && dice.hits(PerMillion::percent(30)) {
        faults.insert(0, FaultKind::draw_lasting_weather(&mut dice, lasts));
    }
    for kind in kinds {
        if let Some(number) = ["volume", "rollout", "policy", "agent", "project", "claim"]
            .iter()
            .position(|it| *it == kind.name)
        {
            let mut dice = Dice::of(seed, "operator", number as u64);
            faults.insert(0, kind.draw_lasting_operator(&mut dice, lasts));
        }
    }
    faults
}

type Workload = (Vec<(Descriptor, Program)>, Vec<PlannedRequest>);

/// The requests of clients: load, run, scale, stop and unload, sometimes at the same time and
/// through different nodes.
fn draw_workload(seed: u64, nodes: usize, lasts: Moment, kinds: &[FaultKind]) -> Workload {
    let mut dice = Dice::of(seed, "workload", 0);
    let count = dice.within(1..5) as usize;
    let mut bundles: Vec<_> = (0..count).map(|number| draw_bundle(&mut dice, number)).collect();
    let has = |name| kinds.iter().any(|kind| kind.name == name);
    if has("volume") || has("mirror") {
        add_volumes(&mut Dice::of(seed, "volumes", 0), &mut bundles);
    }
    if has("mirror") {
        add_mirrors(&mut Dice::of(seed, "mirrors", 0), &mut bundles);
    }
    // As the services of Compose files.
    let mut kinds = Dice::of(seed, "services", 0);
    for (descriptor, _) in bundles.iter_mut().filter(|(it, _)| !it.exclusive) {
        if kinds.hits(PerMillion::percent(40)) {
            (descriptor.on_quarantine, descriptor.max_per_node) = (OnQuarantine::Keep, 4);
        }
    }
    let mut requests = Vec::new();
    let mut ask = |at, node, bundle, request| {
        requests.push(PlannedRequest { at, node, bundle, request });
    };
    for bundle in 0..count {
        let at = millis(dice.below(4_000));
        let node = dice.below(nodes as u64) as usize;
        ask(at, node, bundle, Request::Load);
        let scale = Request::Scale(dice.within(1..4) as u32);
        ask(at + secs(1), node, bundle, scale);
    }
    let mut next = secs(6);
    while next < lasts {
        let bundle = dice.below(count as u64) as usize;
        let node = dice.below(nodes as u64) as usize;
        // Sometimes a second client makes another request at the same time.
        let clients = if dice.hits(PerMillion::percent(25)) { 2 } else { 1 };
        for client in 0..clients {
            let request = match dice.below(12) {
                0 => Request::Load,
                1 => Request::Unload,
                2 | 3 => Request::Offset(if dice.below(2) == 0 { 1 } else { -1 }),
                4 | 5 => Request::Scale(0),
                _ => Request::Scale(dice.within(1..5) as u32),
            };
            let at = next + millis(dice.below(20));
            ask(at, (node + client) % nodes, bundle, request);
            if request == Request::Unload {
                // A bundle with instances cannot be unloaded, so it is stopped first. Later it is
                // loaded again.
                ask(at.since(secs(5)), node, bundle, Request::Scale(0));
                let again = at + millis(dice.below(8_000));
                ask(again, node, bundle, Request::Load);
            }
        }
        next += millis(dice.within(2_000..15_000));
    }
    requests.sort_by_key(|asked| asked.at);
    (bundles, requests)
}

const NAMES: [&str; 4] = ["web", "shop", "mail", "poison"];

fn draw_bundle(dice: &mut Dice, number: usize) -> (Descriptor, Program) {
    let name = NAMES[number];
    // Half of the bundles share a system, and so its start gate.
    let is_shared = dice.hits(PerMillion::percent(50));
    let mut descriptor = descriptor(name, if is_shared { "common" } else { name });
    descriptor.exclusive = dice.hits(PerMillion::percent(15));
    if !descriptor.exclusive && dice.hits(PerMillion::percent(10)) {
        descriptor.on_quarantine = OnQuarantine::Keep;
    }
    descriptor.max_per_node = 1 + dice.below(2) as u32;
    if dice.hits(PerMillion::percent(50)) {
        descriptor.start_timeout = Some(Span::secs(dice.within(5..20)));
    }
    let mut program =
        Program { archive_bytes: dice.within(1 << 10..8 << 20), ..Program::default() };
    if dice.hits(PerMillion::percent(20)) {
        program.stops = None;
    }
    program.is_checked = dice.hits(PerMillion::percent(30));
    let later = |ending| Some((secs(3)..secs(40), ending));
    match dice.below(12) {
        0 => program.start_failures = PerMillion::percent(30),
        1 => program.start = Start::NeverReady,
        2 => program.start = Start::Exits(millis(10)..millis(900), ExitStatus::Code(0)),
        3 => program.start = Start::Fails,
        4 => program.exits = later(Ending::Code(1)),
        5 => program.exits = later(Ending::OutOfMemory),
        6 => program.exits = later(Ending::Code(0)),
        _ => {}
    }
    (descriptor, program)
}

/// The first two bundles compete for volumes, sometimes as two versions of their system.
fn add_volumes(dice: &mut Dice, bundles: &mut [(Descriptor, Program)]) {
    let system = bundles[0].0.system.name.clone();
    let first_name = bundles[0].0.name.clone();
    for (descriptor, _) in bundles.iter_mut().take(2) {
        let version = if dice.below(2) == 0 { "1" } else { "2" };
        descriptor.system =
            System { name: system.clone(), version: version.parse().expect("a name") };
        (descriptor.on_quarantine, descriptor.can_overlap) = (OnQuarantine::Stop, false);
        for name in &["data", "wal"][..1 + dice.below(2) as usize] {
            let name = name.parse().expect("a name");
            // Drawn from a copy, so that recorded seeds keep their faults.
            let access = match (dice.hits(PerMillion::percent(25)), dice.clone().below(4)) {
                (true, _) => VolumeAccess::Shared,
                (false, 0) => VolumeAccess::SharedWith(Vec::new()),
                (false, 1) => VolumeAccess::SharedWith(vec![first_name.clone()]),
                (false, _) => VolumeAccess::Exclusive,
            };
            let (size_bytes, is_mirrored) = (None, false);
            descriptor.volumes.push(VolumeUse { name, size_bytes, access, is_mirrored });
        }
    }
}

/// Sometimes the second bundle wants one copy, so the volumes change back and forth.
fn add_mirrors(dice: &mut Dice, bundles: &mut [(Descriptor, Program)]) {
    let count = if dice.hits(PerMillion::percent(25)) { 1 } else { 2 };
    for volume in bundles.iter_mut().take(count).flat_map(|(it, _)| &mut it.volumes) {
        (volume.is_mirrored, volume.size_bytes) = (true, Some(4 << 20));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::mins;

    fn faults(plan: &Plan) -> Vec<String> {
        plan.faults.iter().map(Fault::to_string).collect()
    }

    #[test]
    fn a_plan_is_a_function_of_its_seed_and_has_only_the_chosen_kinds() {
        let plan = |seed| Plan::draw(seed, 5, mins(2), None);
        assert_eq!(faults(&plan(7)), faults(&plan(7)));
        assert_eq!(plan(7).requests, plan(7).requests);
        assert!((1..20).any(|seed| faults(&plan(seed)) != faults(&plan(7))));

        let pause = FaultKind::named("pause").expect("pause is a kind");
        let plan = Plan::draw(3, 5, mins(10), Some(&[pause]));
        assert!(!plan.faults.is_empty());
        assert!(plan.faults.iter().all(|fault| fault.kind == "pause"));
    }

    #[test]
    fn one_more_kind_takes_the_place_of_some_faults_and_changes_no_other() {
        let kinds = ["cut", "kill", "disk"].map(|name| FaultKind::named(name).expect(name));
        let plan = |kinds| Plan::draw(5, 5, mins(10), Some(kinds)).faults;
        let (before, after) = (plan(&kinds[..2]), plan(&kinds));
        assert_eq!(before.len(), after.len());
        let is_kept = |(old, new): &(&Fault, &Fault)| old.to_string() == new.to_string();
        let (kept, replaced): (Vec<_>, Vec<_>) = before.iter().zip(&after).partition(is_kept);
        assert!(!kept.is_empty() && !replaced.is_empty());
        assert!(replaced.iter().all(|(_, new)| new.kind == "disk"));
    }

    #[test]
    fn two_faults_that_fail_only_together_are_found_among_many() {
        let plan = Plan::draw(11, 5, mins(10), None);
        assert!(plan.faults.len() > 8);
        let (one, other) = (2, plan.faults.len() - 1);
        let small = plan.shrink(200, |plan| {
            let chosen: Vec<usize> = plan.chosen_faults().map(|(n, _)| n).collect();
            chosen.contains(&one) && chosen.contains(&other)
        });
        assert_eq!(small.chosen, Some(vec![one, other]));
        assert_eq!(plan.shrink(200, |_| true).chosen, Some(vec![]));
    }
}
