//! What a restore does with each bundle.

use conduct_api::{SavedBundle, SavedState};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// Bundles that the backup does not have stay as they are.
    Restore,
    /// Bundles that the snapshot does not have are unloaded.
    Undo,
}

/// A bundle that changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    /// `None` if it is not loaded.
    pub(super) before: Option<SavedBundle>,
    /// As it should be. Its scale is 0 if it is to be unloaded.
    pub(super) after: SavedBundle,
    pub(super) unloads: bool,
    /// It ran as a job, and does not run again.
    pub(super) skips_job: bool,
}

impl Step {
    pub(super) fn scale_before(&self) -> u32 {
        self.before.as_ref().and_then(|it| it.scale).unwrap_or(0)
    }

    pub(super) fn scale(&self) -> u32 {
        self.after.scale.unwrap_or(0)
    }

    /// Whether it replaces what somebody has asked of the cluster.
    pub(super) fn overwrites(&self) -> bool {
        self.unloads || self.before.as_ref().is_some_and(|it| it.scale.is_some())
    }
}

/// Steps that stop instances come first, because they free room and volumes.
pub(super) fn plan(present: &SavedState, wanted: &SavedState, mode: Mode) -> Vec<Step> {
    let find = |state: &SavedState, id| state.bundles.iter().find(|it| it.id == id).cloned();
    let mut steps = Vec::new();
    for saved in &wanted.bundles {
        let (before, mut after) = (find(present, saved.id), saved.clone());
        let now = before.as_ref();
        let scale_now = now.and_then(|it| it.scale);
        let skips_job = after.is_job && after.scale > Some(0) && after.scale != scale_now;
        if skips_job {
            after.scale = scale_now;
        } else if after.scale.is_none() {
            after.scale = scale_now.map(|_| 0);
        }
        let stays = |id: &_| mode == Mode::Restore && find(present, *id).is_some();
        after.affinity = after.affinity.filter(|id| find(wanted, *id).is_some() || stays(id));
        if after.scale.is_none() || skips_job {
            after.affinity = now.and_then(|it| it.affinity);
        }
        if mode == Mode::Restore {
            // The numbers of claims mean nothing between two clusters.
            after.claim = now.and_then(|it| it.claim).or(after.claim);
        }
        let settings = |it: &SavedBundle| (it.scale, it.affinity, it.claim);
        if now.map(settings) != Some(settings(&after)) {
            steps.push(Step { before, after, unloads: false, skips_job });
        }
    }
    let surplus = present.bundles.iter().filter(|it| find(wanted, it.id).is_none());
    steps.extend(surplus.filter(|_| mode == Mode::Undo).map(|bundle| Step {
        before: Some(bundle.clone()),
        after: SavedBundle { scale: Some(0), affinity: None, ..bundle.clone() },
        unloads: true,
        skips_job: false,
    }));
    steps.sort_by_key(|step| step.scale() >= step.scale_before());
    steps
}

#[cfg(test)]
mod tests {
    use conduct_model::{BundleId, Digest};

    use super::*;

    fn bundle(name: &str, scale: Option<u32>) -> SavedBundle {
        let id = BundleId::plain(Digest::of(name.as_bytes()));
        let bundle = serde_json::json!({"id": id, "name": name, "scale": scale});
        SavedBundle { is_job: name == "job", ..serde_json::from_value(bundle).unwrap() }
    }

    fn steps(present: &[SavedBundle], wanted: &[SavedBundle], mode: Mode) -> Vec<Step> {
        let state =
            |all: &[SavedBundle]| SavedState { bundles: all.to_vec(), ..Default::default() };
        plan(&state(present), &state(wanted), mode)
    }

    #[test]
    fn an_interrupted_restore_continues_without_overwriting_anything() {
        let wanted = [bundle("a", Some(2)), bundle("b", Some(1)), bundle("c", None)];
        let rest = steps(&[bundle("a", Some(2)), bundle("b", None)], &wanted, Mode::Restore);
        let names: Vec<&str> = rest.iter().map(|it| it.after.name.as_str()).collect();
        assert_eq!(names, ["b", "c"]);
        assert!(!rest.iter().any(Step::overwrites));
        assert_eq!(steps(&wanted, &wanted, Mode::Restore), []);
    }

    #[test]
    fn an_undo_stops_bundles_before_it_starts_others() {
        let present = [bundle("old", Some(0)), bundle("idle", Some(1)), bundle("new", Some(2))];
        let wanted = [bundle("old", Some(2)), bundle("idle", None)];
        let undo = steps(&present, &wanted, Mode::Undo);
        let undo: Vec<_> =
            undo.iter().map(|it| (&*it.after.name, it.scale(), it.unloads)).collect();
        assert_eq!(undo, [("idle", 0, false), ("new", 0, true), ("old", 2, false)]);
        assert!(!steps(&present, &wanted, Mode::Restore).iter().any(|it| it.unloads));
    }

    #[test]
    fn a_job_never_runs_again() {
        let wanted = [bundle("job", Some(1))];
        let first = steps(&[], &wanted, Mode::Restore);
        assert!(first[0].skips_job && first[0].after.scale.is_none());
        for scale in [None, Some(0), Some(1)] {
            assert_eq!(steps(&[bundle("job", scale)], &wanted, Mode::Undo), []);
        }
    }

    #[test]
    fn an_affinity_to_a_bundle_that_is_missing_is_dropped() {
        let db = bundle("db", Some(1));
        let wanted = [SavedBundle { affinity: Some(db.id), ..bundle("web", Some(1)) }];
        assert_eq!(steps(&[], &wanted, Mode::Restore)[0].after.affinity, None);
        assert_eq!(steps(&[db], &wanted, Mode::Restore)[0].after.affinity, wanted[0].affinity);
    }
}
