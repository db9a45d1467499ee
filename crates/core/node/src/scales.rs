//! Replica counts. They are part of a project's assignment, so only its owner changes them.
//!
//! A deployment sets the counts of its services. ConductR's `run` and `stop`, one-off jobs and restores
//! set the count of one spec directly, with a [`ScaleRequest`].

use conduct_model::{ProjectName, RequestId, SpecId};
use conduct_scheduler::{
    AppliedScale, Assignment, LoadId, Scale, ScaleChange, SchedulerInput, spec_hash,
};
use conduct_state::{RecordKey, State};

use crate::cluster::SCALE_MAX;
use crate::confirmations::write_of;
use crate::driver::CommandRejection;
use crate::node::Node;
use crate::requests::ScaleRequest;

/// Returns the records that keep a spec loaded, oldest first.
pub(crate) fn loads_of(state: &State, spec: SpecId) -> Vec<LoadId> {
    let mut loads = Vec::from_iter(state.loads(spec).iter().map(|load| (load.rank(), load.id())));
    loads.sort();
    let ids = loads.into_iter().map(|(_, id)| id);
    ids.map(|id| LoadId { writer: id.writer.as_u64(), version: id.version }).collect()
}

/// Returns the count that `state` holds for a spec of `project`, if one was set.
pub fn stored_scale(state: &State, project: &ProjectName, spec: SpecId) -> Option<u32> {
    let assignment =
        state.get(&RecordKey::Assignment(project.clone()))?.read::<Assignment>().ok()?;
    Some(assignment.requested(spec, &loads_of(state, spec))?.count)
}

impl Node {
    pub(crate) fn requested_scale(&self, spec: SpecId) -> Option<Scale> {
        let assignment = self.shared.cluster.assignment_of(&spec)?;
        assignment.requested(spec, &loads_of(&self.shared.state, spec))
    }

    /// Applies a request on the project's owner, unless an earlier attempt already has.
    pub(crate) fn apply_scale(
        &mut self,
        project: &ProjectName,
        request: RequestId,
        ScaleRequest { spec, change, affinity }: ScaleRequest,
    ) -> Result<(), CommandRejection> {
        let shared = &mut self.shared;
        let Some(assignment) = shared.scheduler.assignment(project) else {
            return Err(CommandRejection::NoOwner(project.clone()));
        };
        let applied = AppliedScale {
            request,
            at: shared.now.wall,
            spec: spec_hash(spec),
            affinity: affinity.map(spec_hash),
            change,
        };
        match assignment.applied_scales.iter().find(|earlier| earlier.request == request) {
            Some(earlier) if *earlier == (AppliedScale { at: earlier.at, ..applied }) => {
                return Ok(());
            }
            Some(_) => return Err(CommandRejection::RequestIdReused),
            None => {}
        }

        if shared.cluster.descriptor(&spec).is_none_or(|own| own.project.name != *project) {
            return Err(CommandRejection::NotLoaded(spec));
        }
        if let Some(other) = affinity.filter(|other| !shared.cluster.specs.contains_key(other)) {
            return Err(CommandRejection::AffinityNotLoaded(other));
        }

        let current = assignment.requested(spec, &loads_of(&shared.state, spec));
        let (count, affinity) = match change {
            ScaleChange::To(count) => (count, affinity),
            ScaleChange::By(by) => {
                let autoscaled = assignment.autoscaled(spec).map(|decision| decision.scale);
                let count = current.map_or(0, |scale| autoscaled.unwrap_or(scale.count));
                (count.saturating_add_signed(by), affinity.or_else(|| current?.affinity))
            }
        };
        if count > SCALE_MAX {
            return Err(CommandRejection::ScaleTooLarge { wanted: count, max: SCALE_MAX });
        }
        if count > 0 && !assignment.has_space_for(spec) {
            let what = format!("instances in {project}");
            return Err(CommandRejection::Full { what, max: Assignment::SLOTS_MAX });
        }

        let project = project.clone();
        shared.step_scheduler(SchedulerInput::Scale { project, spec, count, affinity, applied });
        Ok(())
    }

    /// Drops the counts of an owned project whose specs have been unloaded. A load that this node has
    /// merely not received yet keeps its count.
    pub(crate) fn forget_unloaded_scales(&mut self, project: &ProjectName) {
        let state = &self.shared.state;
        let is_removed = |load: &LoadId| {
            let write = write_of(*load);
            state.covers(write) && state.record(write).is_none()
        };
        let specs =
            self.shared.scheduler.assignment(project).into_iter().flat_map(|own| &own.specs);
        let loads = specs.filter_map(|(spec, entry)| Some((*spec, entry.scale?.loads)));
        for (spec, loads) in Vec::from_iter(loads.filter(|(_, loads)| loads.iter().all(is_removed)))
        {
            self.shared.step_scheduler(SchedulerInput::Unloaded {
                project: project.clone(),
                spec,
                loads,
            });
        }
    }
}
