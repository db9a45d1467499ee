//! Features that a release may only use once every node supports them. See "Versions" in
//! `docs/internals/protocol.md`.
//!
//! Features are numbered from 1 by their position in [`FEATURES`]. A binary's *feature level* is
//! the number of features in its list. A release's feature level is the highest number among the
//! features that it uses.
//!
//! `check_members` in `admission.rs` rejects a release until all members have reported that they
//! support the release's level.

use conduct_model::runtime::Descriptor;

pub(crate) struct Feature {
    /// The feature's name in error messages. Must complete the sentence "The release needs …".
    pub(crate) name: &'static str,
    is_used: fn(&Descriptor) -> bool,
}

/// All version-gated features. The list is append-only: never reorder or remove entries.
pub(crate) const FEATURES: &[Feature] = &[
    Feature { name: "replicated volumes", is_used: Descriptor::has_replicated_volume },
    Feature { name: "numbered replicas", is_used: |release| release.spread.is_numbered },
    Feature { name: "checked names", is_used: |release| !release.checked_names.is_empty() },
    Feature { name: "forward authentication", is_used: has_forward_auth },
];

/// The feature level that this binary supports.
pub(crate) const FEATURE_LEVEL: u16 = FEATURES.len() as u16;

/// Returns the feature level that a release requires, or 0 if every version can run it.
pub(crate) fn required_level(release: &Descriptor) -> u16 {
    FEATURES.iter().rposition(|feature| (feature.is_used)(release)).map_or(0, |row| row as u16 + 1)
}

fn has_forward_auth(release: &Descriptor) -> bool {
    release.endpoints.values().any(|endpoint| endpoint.acls.contains(r#""forwardAuth":"#))
}

/// Returns the name of the feature that was introduced at `level`.
pub(crate) fn feature_name(level: u16) -> &'static str {
    let feature = level.checked_sub(1).and_then(|row| FEATURES.get(usize::from(row)));
    feature.map_or("a feature of a newer version", |feature| feature.name)
}
