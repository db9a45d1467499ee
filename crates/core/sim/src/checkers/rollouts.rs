//! A rollout keeps the capacity of its service, never runs beside another one of its system, and ends
//! with one release.

use conduct_model::{BundleId, InstanceId, RequestId, SortedMap};
use conduct_node::{Decision, EventKind, Rollout, RolloutResult, Stage, StopReason, View};

use super::instances::BACK_OFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::instance::Instance;
use crate::projects::{PROJECT, system};
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a rollout keeps the minimum of ready instances", KeepsCapacity::default());
    rules.always("each rollout replaces the release of the one before", OneAtATime);
    rules.always("every rollout ends with one release", Ends::default());
}

/// Faults take instances too. An owner may not know that for so long.
const UNNOTICED: Moment = secs(40);

#[derive(Default)]
struct KeepsCapacity {
    /// By service, of the rollout that each node has last decided about as an owner.
    minimums: SortedMap<(usize, String), u32>,
    /// The instances that rollouts stop, with their service and its minimum at that decision.
    stopped: SortedMap<InstanceId, (String, u32)>,
}

impl KeepsCapacity {
    /// The stops of a later rollout or apply may overtake those that were decided before.
    fn lower(&mut self, service: &str, minimum: u32) {
        let stopped = self.stopped.values_mut().filter(|it| it.0 == service);
        stopped.for_each(|(_, it)| *it = minimum.min(*it));
    }
}

impl Checker for KeepsCapacity {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let descriptor = |bundle: &BundleId| &world.history.bundles[bundle].descriptor;
        match fact {
            Fact::Published(event) => match &event.kind {
                EventKind::Scheduling(Decision::Rollout(rollout)) => {
                    // It also ends if the old release cannot come back.
                    let is_over =
                        matches!(rollout.stage, Stage::Ended(RolloutResult::RolledBack(_)));
                    let minimum = if is_over { 0 } else { rollout.minimum() };
                    self.minimums.insert((node, rollout.service.clone()), minimum);
                    self.lower(&rollout.service, minimum);
                }
                EventKind::Scheduling(Decision::Stopping(
                    StopReason::ScaledDown | StopReason::Restarted,
                )) => {
                    let (bundle, view) = (event.bundle?, world.view(node)?);
                    let (service, system) =
                        (&descriptor(&bundle).name, &descriptor(&bundle).system);
                    // An apply may also want fewer replicas, or remove the service.
                    let name = descriptor(&bundle).service();
                    let name = name.filter(|_| system.name.as_str() == PROJECT);
                    let wanted = name.map_or(u32::MAX, |it| least_replicas(world, &view, it));
                    self.lower(service, wanted);
                    // Another owner may have begun the rollout.
                    let known = view.rollouts.get(&system.name).filter(|it| it.service == *service);
                    let decided = self.minimums.get(&(node, service.clone())).copied();
                    let minimum = decided.min(known.map(Rollout::minimum))?.min(wanted);
                    // A node ends an instance by itself when it finds that the record is lost.
                    let id = event.instance?;
                    let mut copies = world.machines.iter().filter_map(|it| it.instances.get(&id));
                    let ends_anyway = copies.any(|it| {
                        it.stopping.is_some()
                            || it.lost_record.is_some_and(|at| world.now.since(at) < secs(1))
                    });
                    if !ends_anyway {
                        self.stopped.insert(id, (service.clone(), minimum));
                    }
                }
                _ => {}
            },
            Fact::Stopping(id) => {
                let (service, minimum) = self.stopped.get(id)?;
                world.instance(node, *id)?.ready?;
                let counts = |(other, it): &(&InstanceId, &Instance)| {
                    let is_stopped =
                        *other == id || it.stopping.is_some() && self.stopped.contains_key(other);
                    let gone = it.stopping.or(it.ended);
                    descriptor(&it.bundle).name == *service
                        && it.ready.is_some()
                        && !is_stopped
                        && gone.is_none_or(|at| world.now.since(at) < UNNOTICED)
                };
                let ready =
                    world.machines.iter().flat_map(|it| &it.instances).filter(counts).count();
                // A node that was away stops its instance long after the decision.
                let is_late = world.now.since(world.machines[node].disturbed) < UNNOTICED
                    && world.views.of(node).quarantined;
                return (ready < *minimum as usize && !is_late).then(|| {
                    format!("{ready} of {minimum} are ready after the stop of {}", id.short())
                });
            }
            _ => {}
        }
        None
    }
}

/// The fewest replicas that a service of the project may have to have now: by an apply that has not
/// ended, or by the last that succeeded.
fn least_replicas(world: &World, view: &View, service: &str) -> u32 {
    let known = view.objects.applies(&system());
    let last = known.succeeded().next().map(|(id, _)| id.request);
    let has_failed = |id: &RequestId| {
        known.0.iter().any(|(it, apply)| it.request == *id && apply.ended.is_some())
            && last != Some(*id)
    };
    let applies = world.history.applies.iter().skip_while(|it| last.is_some_and(|id| it.0 != id));
    let replicas = applies
        .filter(|it| !has_failed(&it.0))
        .map(|(_, it)| it.services.get(service).map_or(0, |it| it.replicas));
    replicas.chain(last.is_none().then_some(0)).min().unwrap_or(0)
}

fn scale_of(view: &View, release: BundleId) -> u32 {
    view.bundles.get(&release).and_then(|it| it.desired).map_or(0, |it| it.scale)
}

/// Two rollouts at once would both replace the same release. So each release was replaced as often as
/// it was deployed, except for the one that has a scale.
struct OneAtATime;

impl Checker for OneAtATime {
    fn finish(&mut self, world: &World) -> Option<String> {
        let view = world.view(*world.recovery.as_ref()?.core.first()?)?;
        let mut balances: SortedMap<BundleId, i32> =
            world.releases.all.iter().map(|it| (*it, 0)).collect();
        for rollout in view.objects.rollouts().iter().filter(|it| it.has_succeeded()) {
            let Some(balance) = balances.get_mut(&rollout.release()) else { continue };
            *balance += 1;
            rollout.replaced().into_iter().for_each(|old| *balances.entry(old).or_default() -= 1);
        }
        let running = balances.keys().filter(|it| scale_of(&view, **it) > 0).count();
        let is_wrong = |(release, balance): (&BundleId, &i32)| {
            *balance != i32::from(scale_of(&view, *release) > 0)
        };
        (running > 1 || balances.iter().any(is_wrong)).then(|| {
            format!("{running} releases have a scale; deployed minus replaced: {balances:?}")
        })
    }
}

/// The time counts from the last fault, or from the end of a pause: other rollouts wait behind a
/// paused one.
#[derive(Default)]
struct Ends {
    paused: Moment,
}

impl Checker for Ends {
    fn look(&mut self, world: &World) -> Option<String> {
        let recovery = world.recovery.as_ref().filter(|_| world.looks.is_multiple_of(10))?;
        world.releases.all.first()?;
        if world.view(*recovery.core.first()?)?.rollouts.values().any(|it| it.is_paused) {
            self.paused = world.now;
        }
        let long = world.now.since(recovery.since.max(self.paused));
        let wrong =
            (long >= secs(70) + world.profile_delay()).then(|| unfinished(world, recovery))??;
        Some(format!("{long} s after the last fault or pause: {wrong}"))
    }
}

/// Every request has a result. Then exactly the instances of the release with a scale run.
fn unfinished(world: &World, recovery: &Recovery) -> Option<String> {
    let view = world.view(*recovery.core.first()?)?;
    let is_whole = recovery.core == world.staying();
    if world.releases.all.iter().any(|it| world.is_lost(*it)) {
        return None;
    }
    if let Some(open) = view.objects.rollouts().iter().find(|it| it.ended.is_none()) {
        return Some(format!("{} has no result: {:?}", open.id, view.rollouts.get(&open.system)));
    }
    let is_drained = |node| world.history.may_be_drained(node, world.now, Moment::ZERO);
    world
        .releases
        .all
        .iter()
        .filter(|_| is_whole && !world.everyone().into_iter().any(is_drained))
        .find_map(|release| {
            let (running, scale) =
                (world.running_of(*release).count(), scale_of(&view, *release) as usize);
            let is_backing_off =
                world.failed_at(*release).is_some_and(|at| world.now.since(at) < BACK_OFF_MAX);
            let is_excused = running < scale && is_backing_off;
            (running != scale && !is_excused)
                .then(|| format!("{running} of {} run, not {scale}", release.short()))
        })
}
