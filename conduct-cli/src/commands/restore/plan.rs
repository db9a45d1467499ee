//! Computes the changes that a restore makes to each bundle.

use conduct_api::{SavedObject, SavedSpec, SavedState};
use conduct_model::{object_kinds, split_display_name};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// Restores a backup. Projects and bundles that are not in the backup are left unchanged.
    Restore,
    /// Rolls back to a state snapshot. Bundles that are not in the snapshot are unloaded.
    Undo,
}

/// A planned change to one bundle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    /// Current state of the bundle, or `None` if it is not loaded.
    pub(super) before: Option<SavedSpec>,
    /// State of the bundle after the restore. The instance count is 0 if the bundle will be
    /// unloaded.
    pub(super) after: SavedSpec,
    pub(super) unloads: bool,
    /// Whether the bundle's saved instance count is left out of the restore. This applies to jobs,
    /// because restoring the count would run them again.
    pub(super) skips_job: bool,
}

impl Step {
    /// Returns a step that sets the current instance count again, which retries a failed service.
    pub(super) fn keep(spec: &SavedSpec) -> Step {
        Step { before: Some(spec.clone()), after: spec.clone(), unloads: false, skips_job: false }
    }

    pub(super) fn scale_before(&self) -> u32 {
        self.before.as_ref().and_then(|bundle| bundle.scale).unwrap_or(0)
    }

    pub(super) fn scale(&self) -> u32 {
        self.after.scale.unwrap_or(0)
    }

    /// Returns whether this restore step overwrites existing state: it unloads a bundle, or changes
    /// one whose instance count was set explicitly. A stopped service of a deployed project has no
    /// count, but was stopped on purpose too.
    pub(super) fn overwrites(&self, current: &SavedState) -> bool {
        let is_deployed = |spec: &SavedSpec| {
            split_display_name(&spec.name).is_some_and(|(project, _)| has_project(current, project))
        };
        self.unloads
            || self.before.as_ref().is_some_and(|spec| spec.scale.is_some() || is_deployed(spec))
    }
}

/// Returns the restore steps that turn the `current` cluster state into `desired`. Steps that stop
/// instances come first, because they free up capacity and volumes.
pub(super) fn plan(current: &SavedState, desired: &SavedState, mode: Mode) -> Vec<Step> {
    let find = |state: &SavedState, id| state.specs.iter().find(|bundle| bundle.id == id).cloned();
    let mut steps = Vec::new();
    for saved in &desired.specs {
        let before = find(current, saved.id);
        let mut after = saved.clone();
        let existing = before.as_ref();
        let current_scale = existing.and_then(|bundle| bundle.scale);
        let skips_job = after.is_job && after.scale > Some(0) && after.scale != current_scale;
        if skips_job {
            after.scale = current_scale;
        } else if after.scale.is_none() {
            after.scale = current_scale.map(|_| 0);
        }

        let is_kept = |id: &_| mode == Mode::Restore && find(current, *id).is_some();
        after.affinity = after.affinity.filter(|id| find(desired, *id).is_some() || is_kept(id));
        if after.scale.is_none() || skips_job {
            after.affinity = existing.and_then(|bundle| bundle.affinity);
        }
        if mode == Mode::Restore {
            // Claim numbers are not comparable across clusters.
            after.claim = existing.and_then(|bundle| bundle.claim).or(after.claim);
        }

        let settings = |bundle: &SavedSpec| (bundle.scale, bundle.affinity, bundle.claim);
        if existing.map(settings) != Some(settings(&after)) {
            steps.push(Step { before, after, unloads: false, skips_job });
        }
    }

    let is_replaced = |spec: &&SavedSpec| match split_display_name(&spec.name) {
        Some((project, _)) if has_project(desired, project) => true,
        _ => mode == Mode::Undo,
    };
    let surplus = current.specs.iter().filter(|spec| find(desired, spec.id).is_none());
    steps.extend(surplus.filter(is_replaced).map(|spec| Step {
        before: Some(spec.clone()),
        after: SavedSpec { scale: Some(0), affinity: None, ..spec.clone() },
        unloads: true,
        skips_job: false,
    }));

    steps.sort_by_key(|step| step.scale() >= step.scale_before());
    steps
}

/// Returns the releases to remove, oldest first, so that each restored project has exactly its saved history.
/// Otherwise a later release would still decide the project's policies.
pub(super) fn surplus_releases<'a>(
    current: &'a SavedState,
    desired: &'a SavedState,
    mode: Mode,
) -> impl Iterator<Item = &'a SavedObject> {
    releases(current).rev().filter(move |release| {
        (mode == Mode::Undo || has_project(desired, project_of(&release.name)))
            && releases(desired).all(|saved| saved.name != release.name)
    })
}

/// Returns a release that was added to a restored project between the states `before` and `now`.
pub(super) fn new_release<'a>(
    before: &SavedState,
    now: &'a SavedState,
    desired: &'a SavedState,
    mode: Mode,
) -> Option<&'a SavedObject> {
    surplus_releases(now, desired, mode)
        .find(|release| releases(before).all(|known| known.name != release.name))
}

/// Returns the services that should run and need no step. They may still be failing, for example
/// after an earlier attempt at the same restore.
pub(super) fn unchanged_services<'a>(
    current: &'a SavedState,
    desired: &SavedState,
    steps: &[Step],
) -> impl Iterator<Item = &'a SavedSpec> {
    current.specs.iter().filter(|spec| {
        spec.scale > Some(0)
            && !spec.is_job
            && desired.specs.iter().any(|saved| saved.id == spec.id)
            && steps.iter().all(|step| step.after.id != spec.id)
    })
}

/// Returns the project from the name of a release or a secret.
pub(super) fn project_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(project, _)| project)
}

fn releases(state: &SavedState) -> impl DoubleEndedIterator<Item = &SavedObject> {
    state.objects.iter().filter(|object| object.kind == object_kinds::RELEASE)
}

fn has_project(state: &SavedState, project: &str) -> bool {
    releases(state).any(|release| project_of(&release.name) == project)
}

#[cfg(test)]
mod tests {
    use conduct_model::{Digest, SpecId};

    use super::*;

    fn bundle(name: &str, scale: Option<u32>) -> SavedSpec {
        let id = SpecId::plain(Digest::of(name.as_bytes()));
        let bundle = serde_json::json!({"id": id, "name": name, "scale": scale});
        SavedSpec { is_job: name == "job", ..serde_json::from_value(bundle).unwrap() }
    }

    fn steps(current: &[SavedSpec], desired: &[SavedSpec], mode: Mode) -> Vec<Step> {
        let state = |all: &[SavedSpec]| SavedState { specs: all.to_vec(), ..Default::default() };
        plan(&state(current), &state(desired), mode)
    }

    #[test]
    fn interrupted_restore_resumes_without_overwriting() {
        let desired = [bundle("a", Some(2)), bundle("b", Some(1)), bundle("c", None)];
        let rest = steps(&[bundle("a", Some(2)), bundle("b", None)], &desired, Mode::Restore);
        let names: Vec<&str> = rest.iter().map(|step| step.after.name.as_str()).collect();
        assert_eq!(names, ["b", "c"]);
        assert!(!rest.iter().any(|step| step.overwrites(&SavedState::default())));
        assert_eq!(steps(&desired, &desired, Mode::Restore), []);
    }

    #[test]
    fn undo_stops_bundles_before_starting_others() {
        let current = [bundle("old", Some(0)), bundle("idle", Some(1)), bundle("new", Some(2))];
        let desired = [bundle("old", Some(2)), bundle("idle", None)];
        let undo = steps(&current, &desired, Mode::Undo);
        let undo: Vec<_> =
            undo.iter().map(|step| (&*step.after.name, step.scale(), step.unloads)).collect();
        assert_eq!(undo, [("idle", 0, false), ("new", 0, true), ("old", 2, false)]);
        assert!(!steps(&current, &desired, Mode::Restore).iter().any(|step| step.unloads));
    }

    #[test]
    fn only_a_new_release_of_a_restored_project_conflicts_with_a_restore() {
        let state = |names: &[&str]| {
            let objects = names.iter().map(|name| SavedObject {
                kind: object_kinds::RELEASE.to_owned(),
                name: (*name).to_owned(),
                value: String::new(),
            });
            SavedState { objects: objects.collect(), ..Default::default() }
        };
        let conflicts = |now: &[&str]| {
            new_release(&state(&["shop/b"]), &state(now), &state(&["shop/a"]), Mode::Restore)
                .is_some()
        };

        assert!(!conflicts(&["shop/a", "shop/b", "blog/c"]));
        assert!(conflicts(&["shop/c"]));
    }

    #[test]
    fn jobs_are_never_rerun() {
        let desired = [bundle("job", Some(1))];
        let first = steps(&[], &desired, Mode::Restore);
        assert!(first[0].skips_job && first[0].after.scale.is_none());
        for scale in [None, Some(0), Some(1)] {
            assert_eq!(steps(&[bundle("job", scale)], &desired, Mode::Undo), []);
        }
    }

    #[test]
    fn affinity_to_a_missing_bundle_is_dropped() {
        let db = bundle("db", Some(1));
        let desired = [SavedSpec { affinity: Some(db.id), ..bundle("web", Some(1)) }];
        assert_eq!(steps(&[], &desired, Mode::Restore)[0].after.affinity, None);
        assert_eq!(steps(&[db], &desired, Mode::Restore)[0].after.affinity, desired[0].affinity);
    }
}
