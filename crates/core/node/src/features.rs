//! What releases may use only when all nodes know it. See "Versions" in `docs/protocol.md`.
//!
//! The *feature level* of a program is the number of rows that it knows of [`FEATURES`]. That of a
//! release is the number of the last row that it uses.
//!
//! `check_members` in `admission.rs` refuses a release until all members have reported its level.

use conduct_model::runtime::Descriptor;

pub(crate) struct Feature {
    /// It completes the sentence "The release needs …".
    pub(crate) name: &'static str,
    is_used: fn(&Descriptor) -> bool,
}

/// New rows go to the end. No row is ever moved or removed.
pub(crate) const FEATURES: &[Feature] = &[
    Feature { name: "mirrored volumes", is_used: Descriptor::is_mirrored },
    Feature { name: "numbered replicas", is_used: |it| it.spread.is_numbered },
    Feature { name: "checked names", is_used: |it| !it.checked_names.is_empty() },
];

/// That of this program.
pub(crate) const FEATURE_LEVEL: u16 = FEATURES.len() as u16;

/// 0 if every version can run the release.
pub(crate) fn needed_level(release: &Descriptor) -> u16 {
    FEATURES.iter().rposition(|it| (it.is_used)(release)).map_or(0, |row| row as u16 + 1)
}

/// The feature that a level adds to the one before it.
pub(crate) fn feature_name(level: u16) -> &'static str {
    let feature = level.checked_sub(1).and_then(|row| FEATURES.get(usize::from(row)));
    feature.map_or("a feature of a newer version", |it| it.name)
}
