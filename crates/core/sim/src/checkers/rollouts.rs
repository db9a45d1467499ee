//! Checks that a rollout keeps enough instances ready, that a project has only one rollout at a
//! time, and that only one release is left running afterward.

use conduct_model::{BundleId, InstanceId, RequestId, SortedMap};
use conduct_node::{Decision, EventKind, Rollout, RolloutResult, Stage, StopReason, View};

use super::instances::BACKOFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::instance::Instance;
use crate::projects::{PROJECT, system};
use crate::time::{SimTime, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a rollout keeps the minimum of ready instances", KeepsCapacity::default());
    rules
        .always("each rollout replaces the release of the previous rollout", RolloutsAreSerialized);
    rules.always("every rollout finishes with one release", RolloutsComplete::default());
}

/// How long an owner may be unaware that a fault has taken down an instance.
const DETECTION_DELAY: SimTime = secs(40);

#[derive(Default)]
struct KeepsCapacity {
    /// Minimum number of instances that the latest rollout must keep ready, keyed by scheduling
    /// node and service.
    minimums: SortedMap<(usize, String), u32>,
    /// Instances that a rollout has decided to stop. The value is the instance's service, and how
    /// many instances of that service must stay ready when it stops.
    stopped: SortedMap<InstanceId, (String, u32)>,
}

impl KeepsCapacity {
    /// Relaxes the availability check for a service's pending instance stops, so that they require
    /// at most `minimum` ready instances. A later rollout or deployment may have a lower minimum
    /// and stop instances first. The pending stops would then wrongly fail the check.
    fn lower_minimum(&mut self, service: &str, minimum: u32) {
        let stopped = self.stopped.values_mut().filter(|stop| stop.0 == service);
        stopped.for_each(|(_, required)| *required = minimum.min(*required));
    }
}

impl Checker for KeepsCapacity {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let descriptor = |bundle: &BundleId| &world.history.bundles[bundle].descriptor;
        match fact {
            Fact::Published(event) => match &event.kind {
                EventKind::Scheduling(Decision::Rollout(rollout)) => {
                    // A rollback finishes even if the old release cannot be restored.
                    let is_over =
                        matches!(rollout.stage, Stage::Ended(RolloutResult::RolledBack(_)));
                    let minimum = if is_over { 0 } else { rollout.min_available() };
                    self.minimums.insert((node, rollout.service.clone()), minimum);
                    self.lower_minimum(&rollout.service, minimum);
                }
                EventKind::Scheduling(Decision::Stopping(
                    StopReason::ScaledDown | StopReason::Restarted,
                )) => {
                    let bundle = event.bundle?;
                    let view = world.view(node)?;
                    let service = &descriptor(&bundle).name;
                    let system = &descriptor(&bundle).system;

                    // A deployment may also scale the service down or remove it.
                    let name = descriptor(&bundle).service();
                    let name = name.filter(|_| system.name.as_str() == PROJECT);
                    let wanted = name.map_or(u32::MAX, |name| min_replicas(world, &view, name));
                    self.lower_minimum(service, wanted);

                    // A previous owner may have started the rollout.
                    let known = view
                        .rollouts
                        .get(&system.name)
                        .and_then(|all| all.iter().rfind(|rollout| rollout.service == *service));
                    let decided = self.minimums.get(&(node, service.clone())).copied();
                    let minimum = decided.min(known.map(Rollout::min_available))?.min(wanted);

                    // A node stops an instance without an order once it detects that the instance's
                    // record is lost.
                    let id = event.instance?;
                    let mut copies =
                        world.machines.iter().filter_map(|machine| machine.instances.get(&id));
                    let ends_anyway = copies.any(|instance| {
                        instance.stopping_since.is_some()
                            || instance
                                .record_lost_at
                                .is_some_and(|at| world.now.since(at) < secs(1))
                    });
                    if !ends_anyway {
                        self.stopped.insert(id, (service.clone(), minimum));
                    }
                }
                _ => {}
            },
            Fact::Stopping(id) => {
                let (service, minimum) = self.stopped.get(id)?;
                world.instance(node, *id)?.ready_at?;
                let counts = |(other, instance): &(&InstanceId, &Instance)| {
                    let is_stopped = *other == id
                        || instance.stopping_since.is_some() && self.stopped.contains_key(other);
                    let gone = instance.stopping_since.or(instance.exited_at);
                    descriptor(&instance.bundle).name == *service
                        && instance.ready_at.is_some()
                        && !is_stopped
                        && gone.is_none_or(|at| world.now.since(at) < DETECTION_DELAY)
                };
                let ready = world
                    .machines
                    .iter()
                    .flat_map(|machine| &machine.instances)
                    .filter(counts)
                    .count();

                // A node that was unreachable stops its instance long after the decision.
                let is_late = world.now.since(world.machines[node].disrupted_at) < DETECTION_DELAY
                    && world.views.of(node).quarantined;
                return (*minimum > 0 && !is_late && world.counted(ready < *minimum as usize)).then(|| {
                    format!(
                        "only {ready} of {minimum} required instances are ready after stopping {}",
                        id.short()
                    )
                });
            }
            _ => {}
        }
        None
    }
}

/// Returns the lowest replica count requested for `service`. Considers the last successful
/// deployment and all unfinished ones.
fn min_replicas(world: &World, view: &View, service: &str) -> u32 {
    let known = view.objects.applies(&system());
    let last = known.succeeded().next().map(|(id, _)| id.request);
    let has_failed = |id: &RequestId| {
        known.0.iter().any(|(apply_id, apply)| apply_id.request == *id && apply.finished.is_some())
            && last != Some(*id)
    };

    let applies =
        world.history.applies.iter().skip_while(|apply| last.is_some_and(|id| apply.0 != id));
    let replicas = applies.filter(|apply| !has_failed(&apply.0)).map(|(_, apply)| {
        apply.services.get(service).map_or(0, conduct_node::ProjectService::scale)
    });
    replicas.chain(last.is_none().then_some(0)).min().unwrap_or(0)
}

fn scale_of(view: &View, release: BundleId) -> u32 {
    view.bundles.get(&release).and_then(|bundle| bundle.desired).map_or(0, |desired| desired.scale)
}

/// Checks that rollouts run one at a time. If they do, each rollout replaces the release that the
/// previous one deployed. Every release except the active one is then replaced exactly as often as
/// it is deployed. Two concurrent rollouts would replace the same release twice.
struct RolloutsAreSerialized;

impl Checker for RolloutsAreSerialized {
    fn finish(&mut self, world: &World) -> Option<String> {
        let view = world.view(*world.recovery.as_ref()?.healed.first()?)?;
        let mut balances: SortedMap<BundleId, i32> =
            world.releases.all.iter().map(|release| (*release, 0)).collect();
        for rollout in view.objects.rollouts().iter().filter(|rollout| rollout.has_succeeded()) {
            let Some(balance) = balances.get_mut(&rollout.new_release()) else { continue };
            world.count_check();
            *balance += 1;
            rollout
                .old_release()
                .into_iter()
                .for_each(|old| *balances.entry(old).or_default() -= 1);
        }

        let running = balances.keys().filter(|release| scale_of(&view, **release) > 0).count();
        let is_violation = |(release, balance): (&BundleId, &i32)| {
            *balance != i32::from(scale_of(&view, *release) > 0)
        };
        (running > 1 || balances.iter().any(is_violation)).then(|| {
            format!(
                "{running} releases have a nonzero scale; deployed minus replaced: {balances:?}"
            )
        })
    }
}

/// Checks that all rollouts finish in time. The timeout only starts once the faults have ended and
/// no rollout is paused, because a paused rollout blocks those queued behind it.
#[derive(Default)]
struct RolloutsComplete {
    last_paused_at: SimTime,
}

impl Checker for RolloutsComplete {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        let recovery = world.recovery.as_ref().filter(|_| world.ticks.is_multiple_of(10))?;
        world.releases.all.first()?;
        if world
            .view(*recovery.healed.first()?)?
            .rollouts
            .values()
            .flatten()
            .any(|rollout| rollout.is_paused)
        {
            self.last_paused_at = world.now;
        }
        let elapsed = world.now.since(recovery.since.max(self.last_paused_at));
        let violation = (elapsed >= secs(70) + world.profile_delay())
            .then(|| check_rollouts_complete(world, recovery))??;
        Some(format!("{elapsed} s after the last fault or pause: {violation}"))
    }
}

/// Checks that every rollout has a result and that each release runs exactly its desired number of
/// instances.
fn check_rollouts_complete(world: &World, recovery: &Recovery) -> Option<String> {
    let view = world.view(*recovery.healed.first()?)?;
    let is_fully_healed = recovery.healed == world.remaining_nodes();
    if world.releases.all.iter().any(|release| world.is_lost(*release)) {
        return None;
    }
    world.count_check();
    if let Some(open) = view.objects.rollouts().iter().find(|rollout| rollout.finished.is_none()) {
        return Some(format!("{} has no result: {:?}", open.id, view.rollouts.get(&open.system)));
    }

    let is_drained = |node| world.history.may_be_drained(node, world.now, SimTime::ZERO);
    world
        .releases
        .all
        .iter()
        .filter(|_| is_fully_healed && !world.all_nodes().into_iter().any(is_drained))
        .find_map(|release| {
            let running = world.running_of(*release).count();
            let scale = scale_of(&view, *release) as usize;
            let is_backing_off =
                world.failed_at(*release).is_some_and(|at| world.now.since(at) < BACKOFF_MAX);
            let is_exempt = running < scale && is_backing_off;
            (running != scale && !is_exempt).then(|| {
                format!("{running} instances of {} are running, expected {scale}", release.short())
            })
        })
}
