//! The snapshot that precedes a release, and the rollback that restores it.
//!
//! An edit asks for the snapshot, and the deployment waits for it. The daemon of the project's owner
//! finds the request with [`View::pending_snapshots`], takes the snapshot and reports the result.

use conduct_model::errors::shorten;
use conduct_model::previews::is_preview;
use conduct_model::{
    DataUse, ProjectName, RequestId, ServiceChange, SortedMap, SortedSet, VolumeId, VolumeName,
    WallTime, may_migrate_data,
};
use conduct_scheduler::{
    DataSnapshot, DataSource, DeploymentResult, DeploymentStage, Release, ReleaseKind,
    SnapshotState,
};

use crate::cluster::{ReleaseHistory, rollout_name};
use crate::driver::SnapshotOutcome;
use crate::edits::Draft;
use crate::node::Node;
use crate::requests::{AdmissionError, ProjectChange, SnapshotChoice};
use crate::view::View;

const REASON_BYTES_MAX: usize = 400;

impl View {
    /// Returns the releases that wait for this node to take their snapshot, with their record IDs.
    pub fn pending_snapshots(&self) -> impl Iterator<Item = (&ProjectName, RequestId, Release)> {
        self.deployments.iter().filter_map(|(project, deployment)| {
            let is_due = deployment.stage == DeploymentStage::Applying
                && self.project_owners.get(project) == Some(&self.node)
                && self.assignments.get(project)?.awaited_job().is_none();
            let record = is_due.then_some(deployment.release.record)?;
            let release = self.objects.get::<Release>(&rollout_name(project, record))?;
            matches!(release.snapshot, SnapshotState::Pending { .. })
                .then_some((project, record, release))
        })
    }

    /// Returns the existing volumes that a project's current services or those of `release` mount,
    /// except for bind mounts.
    pub fn data_volumes(&self, project: &ProjectName, release: &Release) -> SortedSet<VolumeId> {
        let new = release.services.values().map(|service| service.spec);
        let specs = self.services(project).into_values().chain(new);
        let descriptors = specs.filter_map(|spec| self.require_descriptor(spec).ok());
        descriptors
            .flat_map(|descriptor| &descriptor.volumes.local)
            .filter(|used| !used.name.as_str().starts_with(conduct_model::Volume::HOST_PREFIX))
            .map(|used| VolumeId { project: project.clone(), name: used.name.clone() })
            .filter(|id| self.volumes.get(id).is_some_and(|volume| volume.current().is_some()))
            .collect()
    }
}

impl ReleaseHistory {
    /// Describes data that belongs to the last release that has succeeded.
    pub(crate) fn describe_data(
        &self,
        at: WallTime,
        volumes: SortedMap<VolumeName, DataSource>,
    ) -> SnapshotState {
        match self.definitions().next() {
            Some((id, _)) if !volumes.is_empty() => {
                SnapshotState::Taken(DataSnapshot { release: id.number, at, volumes })
            }
            _ => SnapshotState::None,
        }
    }
}

impl Draft<'_> {
    /// Decides whether the release waits for a snapshot. One that a superseded release has taken is
    /// kept, because it precedes the changes of both.
    pub(crate) fn plan_snapshot(&mut self, change: &ProjectChange) {
        let choice = match (change, self.release.kind) {
            _ if matches!(self.release.snapshot, SnapshotState::Taken(_)) => return,
            (ProjectChange::Up(definition), _) => definition.snapshot,
            (_, ReleaseKind::Deploy) => SnapshotChoice::Auto,
            (_, ReleaseKind::Start | ReleaseKind::Restart) if self.unfinished().is_none() => {
                SnapshotChoice::Auto
            }
            _ => return,
        };

        let is_inherited = self.release.snapshot == SnapshotState::Pending { is_required: true };
        let is_required = choice == SnapshotChoice::Always || is_inherited;
        let is_needed = choice != SnapshotChoice::Never
            && !is_preview(self.project.as_str())
            && self.history.definitions().next().is_some()
            && !self.view.data_volumes(self.project, &self.release).is_empty()
            && (is_required || self.may_migrate_data());
        self.release.snapshot =
            if is_needed { SnapshotState::Pending { is_required } } else { SnapshotState::None };
    }

    fn may_migrate_data(&self) -> bool {
        let services = self.release.services.iter().filter_map(|(name, service)| {
            let descriptor = self.view.require_descriptor(service.spec).ok()?;
            let is_new = matches!(service.change, ServiceChange::Create | ServiceChange::Replace);
            let is_rerun = service.restart > 0
                || matches!(service.change, ServiceChange::Retry | ServiceChange::Scale);
            Some(DataUse {
                service: name,
                runs_new_code: service.scale() > 0 && (is_new || service.is_job && is_rerun),
                is_job: service.is_job,
                has_volume: !descriptor.volumes.local.is_empty(),
                depends_on: descriptor.depends_on.iter().map(String::as_str).collect(),
            })
        });
        may_migrate_data(&Vec::from_iter(services))
    }

    /// Without a release number, a repeated request finishes the last one instead of undoing it.
    pub(crate) fn roll_back_with_data(
        &mut self,
        before: Option<u64>,
    ) -> Result<(), AdmissionError> {
        let project = self.project;
        let history = self.view.objects.releases(project);
        let source = history.0.values().rfind(|release| match before {
            Some(number) => release.number == number,
            None => release.is_monitored || matches!(release.snapshot, SnapshotState::Taken(_)),
        });
        let Some(source) = source else {
            let text = format!("{project} has no such release\nsee its releases: conduct history");
            return Err(AdmissionError::Conflict(text));
        };

        let last = history.0.values().rfind(|release| release.changes_definition);
        let is_current = last.is_some_and(|last| last.number == source.number);
        let has_failed = matches!(source.finished, Some((_, DeploymentResult::Failed(_))));
        let repeated = if before.is_none() { source.restores.as_ref() } else { None };
        let is_restored = last.is_some_and(|last| {
            matches!(last.finished, Some((_, DeploymentResult::Succeeded)))
                && last.restores.as_ref().is_some_and(|(number, _)| *number == source.number)
        });
        let unchanged = |number| {
            let text = format!("the data from before release {number} has already been restored");
            Err(AdmissionError::Unchanged(text))
        };
        let mut restore = |number, snapshot: &DataSnapshot| {
            self.roll_back(None, Some(snapshot.release))?;
            self.release.restores = Some((number, snapshot.clone()));
            Ok(())
        };

        match (repeated, &source.snapshot) {
            (Some((number, snapshot)), _) if !is_current => restore(*number, snapshot),
            // The volumes have switched, but the services did not start.
            (Some((_, snapshot)), _) if has_failed => self.roll_back(None, Some(snapshot.release)),
            (Some((number, _)), _) => unchanged(*number),
            (None, _) if is_restored => unchanged(source.number),
            (None, SnapshotState::Taken(snapshot)) => restore(source.number, snapshot),
            _ => Err(AdmissionError::Conflict(format!(
                "there is no snapshot from before release {}\n\
                 choose a release that has one in conduct history, and add: --before RELEASE",
                source.number
            ))),
        }
    }
}

impl Node {
    /// Records the snapshot that a release waits for. Only the project's owner writes releases.
    pub(crate) fn record_snapshot(
        &mut self,
        project: &ProjectName,
        record: RequestId,
        outcome: SnapshotOutcome,
    ) {
        let name = rollout_name(project, record);
        let objects = &self.shared.cluster.objects;
        if let Some(release) = objects.get::<Release>(&name)
            && release.finished.is_none()
            && matches!(release.snapshot, SnapshotState::Pending { .. })
            && self.shared.scheduler.owns(project)
        {
            let snapshot = match outcome {
                Ok((at, volumes)) => objects.releases(project).describe_data(at, volumes),
                Err(reason) => SnapshotState::Failed(shorten(&reason, REASON_BYTES_MAX).into()),
            };
            self.set_object_unconfirmed(record, &name, &Release { snapshot, ..release });
        }
    }
}
