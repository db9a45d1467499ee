//! Checks that a rollout keeps enough instances ready, that a project has only one rollout at a
//! time, and that only one spec is left running afterward.

use conduct_model::{InstanceId, RequestId, SortedMap, SpecId};
use conduct_node::{Decision, EventKind, Rollout, RolloutResult, Stage, StopReason, View};

use super::instances::BACKOFF_MAX;
use super::rules::Rules;
use crate::fact::Fact;
use crate::instance::Instance;
use crate::projects::{PROJECT, project_name};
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
        let descriptor = |spec: &SpecId| &world.history.specs[spec].descriptor;
        match fact {
            Fact::Published(event) => match &event.kind {
                EventKind::Scheduling(Decision::Rollout(rollout)) => {
                    // A rollback finishes even if the old spec cannot be restored.
                    let is_over =
                        matches!(rollout.stage, Stage::Ended(RolloutResult::RolledBack(_)));
                    let minimum = if is_over { 0 } else { rollout.min_available() };
                    self.minimums.insert((node, rollout.service.clone()), minimum);
                    self.lower_minimum(&rollout.service, minimum);
                }
                EventKind::Scheduling(Decision::Stopping(
                    StopReason::ScaledDown | StopReason::Restarted,
                )) => {
                    let spec = event.spec?;
                    let view = world.view(node)?;
                    let service = &descriptor(&spec).name;
                    let project = &descriptor(&spec).project;

                    // A deployment may also scale the service down or remove it.
                    let wanted = match descriptor(&spec).service() {
                        Some(name) if project.name.as_str() == PROJECT => {
                            min_replicas(world, &view, name)
                        }
                        _ => u32::MAX,
                    };
                    self.lower_minimum(service, wanted);

                    // A previous owner may have started the rollout.
                    let known = view
                        .rollouts
                        .get(&project.name)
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
                    descriptor(&instance.spec).name == *service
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
    let known = view.objects.releases(&project_name());
    let last = known.succeeded().next().map(|(id, _)| id.record);
    let has_failed = |id: &RequestId| {
        known
            .0
            .iter()
            .any(|(release_id, release)| release_id.record == *id && release.finished.is_some())
            && last != Some(*id)
    };

    let releases =
        world.history.releases.iter().skip_while(|release| last.is_some_and(|id| release.0 != id));
    let replicas = releases.filter(|release| !has_failed(&release.0)).map(|(_, release)| {
        release.services.get(service).map_or(0, conduct_node::ProjectService::scale)
    });
    replicas.chain(last.is_none().then_some(0)).min().unwrap_or(0)
}

fn scale_of(view: &View, spec: SpecId) -> u32 {
    view.specs.get(&spec).and_then(|spec| spec.desired).map_or(0, |desired| desired.scale)
}

/// Checks that rollouts run one at a time. If they do, each rollout replaces the spec that the
/// previous one deployed. Every spec except the active one is then replaced exactly as often as it
/// is deployed. Two concurrent rollouts would replace the same spec twice.
struct RolloutsAreSerialized;

impl Checker for RolloutsAreSerialized {
    fn finish(&mut self, world: &World) -> Option<String> {
        let view = world.view(*world.recovery.as_ref()?.healed.first()?)?;
        let mut balances: SortedMap<SpecId, i32> =
            world.specs.all.iter().map(|spec| (*spec, 0)).collect();
        for rollout in view.objects.rollouts().iter().filter(|rollout| rollout.has_succeeded()) {
            let Some(balance) = balances.get_mut(&rollout.new_spec()) else { continue };
            world.count_check();
            *balance += 1;
            rollout.old_spec().into_iter().for_each(|old| *balances.entry(old).or_default() -= 1);
        }

        let running = balances.keys().filter(|spec| scale_of(&view, **spec) > 0).count();
        let is_violation =
            |(spec, balance): (&SpecId, &i32)| *balance != i32::from(scale_of(&view, *spec) > 0);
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
        if !world.ticks.is_multiple_of(10) {
            return None;
        }
        let recovery = world.recovery.as_ref()?;
        world.specs.all.first()?;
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

/// Checks that every rollout has a result and that each spec runs exactly its desired number of
/// instances.
fn check_rollouts_complete(world: &World, recovery: &Recovery) -> Option<String> {
    let view = world.view(*recovery.healed.first()?)?;
    let is_fully_healed = recovery.healed == world.remaining_nodes();
    if world.specs.all.iter().any(|spec| world.is_lost(*spec)) {
        return None;
    }
    world.count_check();
    if let Some(open) = view.objects.rollouts().iter().find(|rollout| rollout.finished.is_none()) {
        return Some(format!("{} has no result: {:?}", open.id, view.rollouts.get(&open.project)));
    }

    let is_drained = |node| world.history.may_be_drained(node, world.now, SimTime::ZERO);
    if !is_fully_healed || world.all_nodes().into_iter().any(is_drained) {
        return None;
    }
    world.specs.all.iter().find_map(|spec| {
        let running = world.running_of(*spec).count();
        let scale = scale_of(&view, *spec) as usize;
        let is_backing_off =
            world.failed_at(*spec).is_some_and(|at| world.now.since(at) < BACKOFF_MAX);
        let is_exempt = running < scale && is_backing_off;
        (running != scale && !is_exempt).then(|| {
            format!("{running} instances of {} are running, expected {scale}", spec.short())
        })
    })
}
