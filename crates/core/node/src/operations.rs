//! The edits that change some services of a deployed project: `deploy`, `scale`, `stop`, `start` and
//! `restart`.

use conduct_model::{ServiceChange, SortedMap, SpecId};
use conduct_scheduler::{Progress, ProjectService, ReleaseKind};

use crate::edits::{Draft, is_global};
use crate::requests::AdmissionError;
use crate::view::SpecView;

/// What an operation does to one service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Nothing,
    Scale(u32),
    Stop,
    Start,
    /// Restarts the containers, or runs them again if they have exited.
    Restart,
}

/// What a service is doing, as far as `stop`, `start` and `restart` are concerned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Stopped,
    /// The service has replicas, but its deployment has not started them.
    Pending,
    Running,
    Crashed,
    Completed,
}

fn activity(service: &ProjectService, spec: &SpecView) -> Activity {
    // A restore leaves a completed job with a scale of 0.
    let has_run = spec.scale() > 0 || service.is_job && service.is_kept;
    let is_ready = spec.instances.values().any(|instance| instance.active);
    if service.is_stopped {
        Activity::Stopped
    } else if service.policies.schedule.is_some() {
        Activity::Running
    } else if !has_run {
        Activity::Pending
    } else if spec.remaining_scale() == 0 {
        Activity::Completed
    } else if spec.error.is_some() && !is_ready {
        Activity::Crashed
    } else {
        Activity::Running
    }
}

impl Draft<'_> {
    pub(crate) fn deploy(
        &mut self,
        name: &str,
        spec: SpecId,
        replaces: Option<SpecId>,
    ) -> Result<(), AdmissionError> {
        let mut service = self.service(name)?.clone();
        let is_at_rest = self
            .view
            .objects
            .releases(self.project)
            .0
            .values()
            .all(|release| release.finished.is_some());
        if replaces.is_some_and(|old| old != service.spec || service.is_stopped || !is_at_rest) {
            let text = "another deployment started in the meantime".to_owned();
            return Err(AdmissionError::Conflict(text));
        }

        if spec != service.spec {
            let mut services = self.release.services.values();
            if services.any(|step| step.policies.pre_start_of.as_deref() == Some(name)) {
                return Err(AdmissionError::Conflict(format!(
                    "{name} has pre_start steps, which would not run with the new version\n\
                     change the Compose file, and run: conduct up"
                )));
            }
            let info = self.view.require_descriptor(spec)?.service.as_ref();
            service.image = info.and_then(|info| info.image.clone());
            service.changes.clear();
            if spec.archive == service.spec.archive {
                service.changes.push("settings: changed".to_owned());
            }
            service.spec = spec;
        } else if service.is_kept {
            return Err(self.unchanged_error());
        }

        self.set_kind(ReleaseKind::Deploy);
        self.release.rolls_back = true;
        self.set_service(name, service)
    }

    pub(crate) fn scale(&mut self, counts: &SortedMap<String, u32>) -> Result<(), AdmissionError> {
        let names = Vec::from_iter(counts.keys().cloned());
        self.operate(ReleaseKind::Scale, &names, |name, _, _| {
            counts.get(name).map_or(Operation::Nothing, |count| Operation::Scale(*count))
        })
    }

    pub(crate) fn run(
        &mut self,
        name: &str,
        scale: Option<u32>,
        offset: i32,
    ) -> Result<(), AdmissionError> {
        let service = self.service(name)?;
        let runs_one = service.is_job || is_global(&self.view.specs[&service.spec]);
        match scale.unwrap_or(service.scale()).saturating_add_signed(offset) {
            0 => self.stop(&[name.to_owned()]),
            1 if runs_one => self.start(ReleaseKind::Start, &[name.to_owned()]),
            count => self.scale(&[(name.to_owned(), count)].into()),
        }
    }

    pub(crate) fn stop(&mut self, names: &[String]) -> Result<(), AdmissionError> {
        // During a rollback, the draft has an earlier version of the job that is running.
        let jobs =
            self.view.assignments.get(self.project).into_iter().flat_map(|own| own.running_jobs());
        for (spec, job) in jobs {
            if let Some((_, name)) = self.view.project_service(spec)
                && (names.is_empty() || names.iter().any(|other| other == name))
                && self.release.services.get(name).is_none_or(|drafted| drafted.spec != spec)
            {
                return Err(AdmissionError::InProgress(format!(
                    "{name} of release {} is still running\nwait for it, or stop it: conduct rollout abort",
                    job.release
                )));
            }
        }

        self.operate(ReleaseKind::Stop, names, |_, _, activity| match activity {
            // Stopping a completed job would make the next start rerun it.
            Activity::Stopped | Activity::Completed => Operation::Nothing,
            Activity::Pending | Activity::Running | Activity::Crashed => Operation::Stop,
        })
    }

    /// `kind` is `Start` or `Restart`.
    pub(crate) fn start(
        &mut self,
        kind: ReleaseKind,
        names: &[String],
    ) -> Result<(), AdmissionError> {
        let is_named = !names.is_empty();
        self.operate(kind, names, |_, service, activity| {
            let restarts = kind == ReleaseKind::Restart && !service.is_job;
            let is_scheduled = service.policies.schedule.is_some();
            match activity {
                _ if service.replicas == 0 && is_named && !is_scheduled => Operation::Scale(1),
                Activity::Stopped => Operation::Start,
                _ if service.replicas == 0 => Operation::Nothing,
                Activity::Pending => Operation::Start,
                Activity::Completed | Activity::Crashed if is_named => Operation::Restart,
                Activity::Running | Activity::Crashed if restarts => Operation::Restart,
                Activity::Running | Activity::Crashed | Activity::Completed => Operation::Nothing,
            }
        })
    }

    fn check_is_up(&self) -> Result<(), AdmissionError> {
        if self.base.is_none() {
            let text = format!("{} is down\ndeploy it: conduct up", self.project);
            return Err(AdmissionError::Conflict(text));
        }
        Ok(())
    }

    fn service(&self, name: &str) -> Result<&ProjectService, AdmissionError> {
        let project = self.project;
        self.check_is_up()?;
        let service = self.release.services.get(name).ok_or_else(|| {
            AdmissionError::Conflict(format!(
                "{project} has no service {name}\nadd it to the Compose file, and run: conduct up"
            ))
        })?;
        self.view.require_descriptor(service.spec)?;
        Ok(service)
    }

    fn unchanged_error(&self) -> AdmissionError {
        AdmissionError::Unchanged(format!("{} is already in that state", self.project))
    }

    /// Applies an operation to each of `names`, or to all services if it is empty.
    fn operate(
        &mut self,
        kind: ReleaseKind,
        names: &[String],
        decide: impl Fn(&str, &ProjectService, Activity) -> Operation,
    ) -> Result<(), AdmissionError> {
        self.check_is_up()?;
        self.set_kind(kind);
        let names = match names {
            [] => self.release.services.keys().cloned().collect(),
            names => names.to_vec(),
        };

        let mut has_work = false;
        for name in names {
            let mut service = self.service(&name)?.clone();
            let operation =
                decide(&name, &service, activity(&service, &self.view.specs[&service.spec]));
            // Unfinished work is requested again, so that the client waits for it.
            if operation == Operation::Nothing && service.is_kept {
                continue;
            }
            if let (ReleaseKind::Scale, Operation::Scale(count)) = (kind, operation) {
                self.check_scalable(&name, &service, count)?;
            }

            self.apply(operation, &mut service);
            self.check_unfinished_update(&name, &service)?;
            self.check_pre_start(&name, &service)?;
            self.release.services.insert(name, service);
            has_work = true;
        }
        if has_work { Ok(()) } else { Err(self.unchanged_error()) }
    }

    fn apply(&self, operation: Operation, service: &mut ProjectService) {
        service.is_kept = false;
        match operation {
            Operation::Nothing => return,
            Operation::Restart => {
                service.restart = self.release.number;
                return;
            }
            Operation::Scale(count) => service.scale_manually(count),
            Operation::Stop | Operation::Start => {}
        }

        service.is_stopped = operation == Operation::Stop;
        if service.change == ServiceChange::Keep {
            service.change = ServiceChange::Scale;
        }
    }

    /// Rejects an operation that would stop a service while it is being updated. A canary would take
    /// all traffic, or a version that has never run would become the target of starts and rollbacks.
    fn check_unfinished_update(
        &self,
        name: &str,
        service: &ProjectService,
    ) -> Result<(), AdmissionError> {
        let Some(before) = self.unfinished().and_then(|base| base.services.get(name)) else {
            return Ok(());
        };
        let is_stopped = service.scale() == 0 && before.scale() > 0;
        if service.is_staged && (is_stopped || self.release.kind == ReleaseKind::Restart) {
            return Err(AdmissionError::InProgress(format!(
                "a canary or blue-green deployment of {name} is in progress\n\
                 finish it first: conduct rollout promote, or conduct rollout abort"
            )));
        }
        if is_stopped && let Some(parent) = &service.policies.pre_start_of {
            return Err(AdmissionError::Conflict(format!(
                "the pre_start steps of {parent} have not finished\n\
                 cancel the deployment: conduct rollout abort"
            )));
        }

        // A first deployment has nothing to roll back to, so it can be stopped at any time.
        let state = self.view.deployments.get(self.project).filter(|state| state.has_served);
        let is_updating = state.is_some_and(|state| {
            state.specs.get(&service.spec).is_none_or(|planned| planned.progress != Progress::Done)
        });
        if is_stopped
            && is_updating
            && matches!(before.change, ServiceChange::Create | ServiceChange::Replace)
        {
            return Err(AdmissionError::InProgress(format!(
                "a new version of {name} is being deployed\n\
                 wait for it, or cancel the deployment: conduct rollout abort"
            )));
        }
        Ok(())
    }

    /// Rejects an operation that would start a service whose `pre_start` steps have failed.
    fn check_pre_start(&self, name: &str, service: &ProjectService) -> Result<(), AdmissionError> {
        let mut services = self.release.services.values();
        let has_steps = services.any(|step| step.policies.pre_start_of.as_deref() == Some(name));
        let proven = self.history.definitions().next().and_then(|(_, old)| old.services.get(name));
        if has_steps
            && self.unfinished().is_none()
            && service.scale() > 0
            && proven.is_none_or(|proven| proven.spec != service.spec)
            && self.view.specs[&service.spec].scale() == 0
        {
            return Err(AdmissionError::Conflict(format!(
                "{name} has pre_start steps, and its deployment has failed\nretry it: conduct up"
            )));
        }
        Ok(())
    }

    fn check_scalable(
        &self,
        name: &str,
        service: &ProjectService,
        replicas: u32,
    ) -> Result<(), AdmissionError> {
        let descriptor = self.view.require_descriptor(service.spec)?;
        let problem = if descriptor.placement.spread.is_global {
            format!(
                "{name} is a global service, with one instance on each node\nuse conduct stop or conduct start"
            )
        } else if service.is_job || service.policies.schedule.is_some() {
            let command = if service.is_job { "run" } else { "schedule run" };
            let id = descriptor.display_name();
            format!("{name} is a job, so it cannot be scaled\nrun it: conduct {command} {id}")
        } else if service.policies.autoscaling.is_some() && replicas > 0 {
            format!("{name} is autoscaled\nchange x-conduct.autoscale, and run: conduct up")
        } else if descriptor.placement.spread.is_numbered && replicas > 1 {
            format!("{name} is a numbered replica\nchange deploy.replicas, and run: conduct up")
        } else if replicas > 1
            && let Some(volume) = descriptor.single_writer_volume()
        {
            format!(
                "{replicas} instances of {name} would write to the volume {volume}\n\
                 if the application allows that, add x-conduct: {{shared: true}} to the top-level \
                 volume, or to a bind mount in the long syntax"
            )
        } else {
            return Ok(());
        };
        Err(AdmissionError::Conflict(problem))
    }
}
