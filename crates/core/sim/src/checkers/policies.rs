//! Each time of a schedule has at most one run, and runs do not overlap. Autoscaling keeps its limits,
//! and ends at the minimum when the load is gone.

use conduct_model::{InstanceId, SortedMap, Wall};
use conduct_node::{Autoscaling, Schedule};

use super::instances::{can_be_ended, may_wait};
use super::rules::Rules;
use crate::fact::Fact;
use crate::policies::{JOB, SERVICE};
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules
        .always("a scheduled job runs once at a time, and once for each time", RunsOnce::default());
    rules.after_faults("every run of a job ends", |_| secs(60), endless_run);
    rules.after_faults("an idle service is scaled to its minimum", |_| secs(70), wrong_scale);
}

#[derive(Default)]
struct RunsOnce {
    /// By due time and number of the attempt.
    attempts: SortedMap<(Wall, u32), InstanceId>,
}

impl Checker for RunsOnce {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        let job = world.instance(node, *id).filter(|it| it.descriptor.name == JOB)?.bundle;
        let views = || world.everyone().into_iter().filter_map(|node| world.view(node));
        let schedule: Schedule = views().find_map(|it| it.objects.get("job/job"))?;
        let mut others = world.running_of(job).filter(|_| !schedule.may_overlap);
        if let Some((other, _)) = others.find(|(other, it)| other != id && can_be_ended(world, it))
        {
            return Some(format!("{} starts while {} runs", id.short(), other.short()));
        }
        let mut runs = views().flat_map(|it| it.schedules.into_values()).flat_map(|it| it.runs);
        let run = runs.find(|it| it.instance == Some(*id))?;
        let earlier = self.attempts.insert((run.due, run.failed_attempts), *id)?;
        Some(format!("{} repeats the run of {}", id.short(), earlier.short()))
    }
}

/// The rules after the faults hold if all nodes are back, and can take instances.
fn is_whole(world: &World, recovery: &Recovery) -> bool {
    let is_drained = |node| world.history.may_be_drained(node, world.now, Moment::ZERO);
    recovery.core == world.staying() && !world.everyone().into_iter().any(is_drained)
}

fn endless_run(world: &World, recovery: &Recovery) -> Option<String> {
    world.bundle_called(JOB).filter(|job| is_whole(world, recovery) && !world.is_lost(*job))?;
    let view = world.view(recovery.core[0])?;
    let run = view.schedules.values().find_map(|it| it.active().next())?;
    Some(format!("{run:?}"))
}

fn wrong_scale(world: &World, recovery: &Recovery) -> Option<String> {
    let service = world.bundle_called(SERVICE).filter(|_| is_whole(world, recovery))?;
    let view = world.view(recovery.core[0])?;
    let policy: Autoscaling = view.objects.get("auto/auto")?;
    let (scale, running) =
        (view.bundles.get(&service)?.scale(), world.running_of(service).count() as u32);
    let is_right = scale == 0 || scale == policy.min && running == scale;
    (!is_right && !may_wait(world, service, &world.history.bundles[&service]))
        .then(|| format!("{running} run, and the scale is {scale}"))
}
