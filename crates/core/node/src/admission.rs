//! Validates the rollout requests of bundles, and turns them into replicated records.
//!
//! Callers read from a quorum first, so that validation sees earlier requests. Two conflicting
//! requests can still both pass if they reach different nodes at the same time. The project's owner
//! then fails one of them.

use conduct_membership::Status;
use conduct_model::runtime::Descriptor;
use conduct_model::{RequestId, RolloutPlan, SpecId, Strategy, TimeSpan, WallTime};
use conduct_scheduler::RolloutRequest;

use crate::cluster::RolloutHistoryEntry;
use crate::features::feature_name;
use crate::requests::AdmissionError;
use crate::view::{MemberView, View};

/// Maximum number of unfinished rollouts per project.
const QUEUE_MAX: usize = 8;

/// How long a rolling update watches for errors after it starts the last new instance. Applies to
/// specs that serve ingress traffic. Must exceed the five seconds that the ingress needs to detect
/// a hung instance.
const PUBLIC_MONITOR_MILLIS: u64 = 8_000;

/// The client-supplied parameters of a rollout, except the plan for how instances are replaced.
#[derive(Clone, Debug)]
pub struct RolloutParams {
    pub id: RequestId,
    pub new: SpecId,
    /// The spec to replace. Defaults to the running spec with the same name and compatibility
    /// version.
    pub replace: Option<SpecId>,
    pub scale: Option<u32>,
    pub is_queued: bool,
    /// Whether the client explicitly set how long the rollout monitors the new spec.
    pub has_monitor: bool,
    pub by: String,
    pub at: WallTime,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdmittedRollout {
    /// The request duplicates the existing rollout with this ID.
    Existing(RequestId),
    New(Box<RolloutRequest>),
}

impl View {
    /// Validates a rollout request and builds the record to replicate. The `plan` callback is told
    /// whether old and new instances may run concurrently.
    pub fn admit_rollout(
        &self,
        params: RolloutParams,
        plan: impl FnOnce(bool) -> Result<RolloutPlan, &'static str>,
    ) -> Result<AdmittedRollout, AdmissionError> {
        let new = params.new;
        let descriptor = self.require_descriptor(params.new)?;
        let service = &descriptor.name;
        let project = &descriptor.project.name;
        let rollouts = self.objects.rollouts();
        let unfinished: Vec<_> = rollouts
            .iter()
            .filter(|rollout| rollout.project == *project && rollout.finished.is_none())
            .collect();

        let duplicate = rollouts.iter().find(|rollout| rollout.id == params.id);
        let is_same = |rollout: &&&RolloutHistoryEntry| {
            rollout.request.new == new && rollout.request.old != Some(new)
        };
        if let Some(same) = duplicate.or(unfinished.last().filter(is_same).copied()) {
            return Ok(AdmittedRollout::Existing(same.id));
        }

        if let Some(other) = unfinished.first()
            && (!params.is_queued || unfinished.len() >= QUEUE_MAX)
        {
            let hint =
                if params.is_queued { "the queue is full" } else { "to wait for it, add --queue" };
            return Err(rollout_in_progress_error(other, hint));
        }
        if self.objects.releases(project).0.values().any(|release| release.finished.is_none())
            && !params.is_queued
        {
            return Err(AdmissionError::InProgress(format!(
                "a deployment of project {project} is in progress\nto wait for it, add --queue"
            )));
        }

        let old = params
            .replace
            .map_or_else(|| self.unique_predecessor(descriptor), |spec| Ok(Some(spec)))?;
        if let Some((project, name)) =
            old.into_iter().chain([new]).find_map(|id| self.project_service(id))
        {
            return Err(AdmissionError::Conflict(format!(
                "{name} is a service of {project}, so only a release of that project can change it\n\
                 use conduct up, conduct restart, or conduct deploy IMAGE --replace {project}/{name}"
            )));
        }
        let mut can_overlap = descriptor.lifecycle.can_overlap;
        if let Some(old) = old {
            can_overlap &= self.check_predecessor(old, descriptor)?.lifecycle.can_overlap;
        }

        let is_restart = old == Some(new) && unfinished.is_empty();
        if is_restart && params.replace.is_none() {
            return Err(AdmissionError::Unchanged(format!(
                "{service} {} is already running",
                new.short()
            )));
        }

        let mut plan =
            plan(can_overlap).map_err(|message| AdmissionError::Malformed(message.to_owned()))?;
        if is_restart && (params.scale.is_some() || plan.strategy != Strategy::Rolling) {
            let text = "a restart cannot change the scale, and supports only the rolling strategy";
            return Err(AdmissionError::Malformed(text.to_owned()));
        }

        // Skip the extended monitoring for rollbacks, so that the bad spec is removed quickly.
        let has_served = rollouts
            .iter()
            .any(|rollout| rollout.has_succeeded() && rollout.old_spec() == Some(new));
        if !params.has_monitor && old.is_some_and(|old| old != new) && !has_served {
            extend_monitoring_if_public(descriptor, &mut plan);
        }

        let is_successor = |id: &SpecId| {
            self.require_descriptor(*id).is_ok_and(|candidate| is_compatible(candidate, descriptor))
        };
        let request = RolloutRequest {
            service: service.clone(),
            old,
            new,
            successors: unfinished
                .iter()
                .map(|rollout| rollout.request.new)
                .filter(is_successor)
                .collect(),
            scale: params.scale,
            plan,
            is_queued: params.is_queued,
            number: rollouts
                .iter()
                .map(|rollout| rollout.request.number.saturating_add(1))
                .max()
                .unwrap_or(0),
            by: params.by,
            at: params.at,
            is_step: false,
        };
        Ok(AdmittedRollout::New(Box::new(request)))
    }

    /// Returns the running specs that have the same name and compatibility version as `new`.
    pub fn predecessors<'v>(
        &'v self,
        new: &'v Descriptor,
    ) -> impl Iterator<Item = (SpecId, &'v Descriptor)> {
        let running = self.specs.iter().filter(|(_, spec)| spec.scale() > 0);
        let running = running.filter_map(|(id, spec)| Some((*id, spec.descriptor.as_deref()?)));
        running.filter(|(_, descriptor)| is_compatible(descriptor, new))
    }

    pub(crate) fn require_descriptor(&self, spec: SpecId) -> Result<&Descriptor, AdmissionError> {
        let descriptor = self.specs.get(&spec).and_then(|view| view.descriptor.as_deref());
        descriptor.ok_or_else(|| {
            AdmissionError::Conflict(format!(
                "this node cannot read the record of {}",
                spec.short()
            ))
        })
    }

    fn unique_predecessor(&self, new: &Descriptor) -> Result<Option<SpecId>, AdmissionError> {
        let candidates: Vec<SpecId> = self.predecessors(new).map(|(id, _)| id).collect();
        match candidates[..] {
            [] | [_] => Ok(candidates.first().copied()),
            _ => Err(AdmissionError::Ambiguous(new.name.clone(), candidates)),
        }
    }

    fn check_predecessor(
        &self,
        id: SpecId,
        new: &Descriptor,
    ) -> Result<&Descriptor, AdmissionError> {
        let old = self.require_descriptor(id)?;
        let problem = if self.specs[&id].scale() == 0 {
            format!("is not running\nstart it: conduct run {}", id.short())
        } else if old.name != new.name {
            format!("cannot be replaced by a bundle named {}", new.name)
        } else if old.project.name != new.project.name {
            format!(
                "belongs to the system {}, and the new release to {}\nkeep the system, or run the new release and stop the old one",
                old.project.name, new.project.name
            )
        } else {
            return Ok(old);
        };
        Err(AdmissionError::Conflict(format!("{} {} {problem}", old.name, id.short())))
    }
}

/// Rejects a spec that needs features that some member's `conductd` has not reported as supported.
/// Members that are down are checked too, because they may return, unless they have never reported
/// their features.
pub(crate) fn check_members<'m>(
    spec: &str,
    level: u16,
    mut members: impl Iterator<Item = &'m MemberView>,
) -> Result<(), String> {
    let lacks_feature = |member: &&MemberView| match (member.status, member.feature_level) {
        (Status::Left, _) | (Status::Down, None) => false,
        (_, known) => known.unwrap_or(0) < level,
    };
    let Some(member) = members.find(lacks_feature) else { return Ok(()) };

    let node =
        member.address.map_or_else(|| member.uid.to_string(), |address| address.ip().to_string());
    let problem = match member.feature_level {
        None => "has not reported its version yet\ntry again in a moment".to_owned(),
        Some(_) => format!(
            "is too old for that (version {})\n\
             upgrade it: conduct cluster upgrade {node} --to RELEASE",
            member.build
        ),
    };
    Err(format!(
        "{spec} needs {}, and the node {node} {problem}\n\
         if the node is permanently gone: conduct node remove {node}",
        feature_name(level)
    ))
}

pub(crate) fn rollout_in_progress_error(other: &RolloutHistoryEntry, hint: &str) -> AdmissionError {
    let service = &other.request.service;
    let project = &other.project;
    AdmissionError::InProgress(format!(
        "a rollout of {service} is running in {project}\n{hint}\nsee it: conduct rollout show {service}"
    ))
}

fn is_compatible(one: &Descriptor, other: &Descriptor) -> bool {
    one.name == other.name && one.compatibility_version == other.compatibility_version
}

fn extend_monitoring_if_public(descriptor: &Descriptor, plan: &mut RolloutPlan) {
    if plan.strategy == Strategy::Rolling
        && descriptor.endpoints.values().any(|endpoint| !endpoint.acls.is_empty())
    {
        let remaining = PUBLIC_MONITOR_MILLIS.saturating_sub(plan.min_ready.as_millis());
        plan.monitor = plan.monitor.max(TimeSpan::millis(remaining));
    }
}
