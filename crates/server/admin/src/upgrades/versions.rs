//! Which versions a node changes to. Only neighbouring versions are tested together, and an older
//! release has a valid signature also when it has a known hole.

use anyhow::{Context, ensure};
use conduct_api::AllowedVersions;
use semver::Version;

pub(super) fn parse(version: &str) -> anyhow::Result<Version> {
    let parsed = Version::parse(version).with_context(|| format!("{version:?} is no version"))?;
    Ok(Version { build: semver::BuildMetadata::EMPTY, ..parsed })
}

/// The request cannot lower `minimum`.
pub(super) fn check_change(
    from: &Version,
    to: &Version,
    minimum: Option<&Version>,
    allowed: AllowedVersions,
) -> anyhow::Result<()> {
    if let Some(minimum) = minimum.filter(|it| to < *it && to != from) {
        anyhow::bail!(
            "{to} is below {minimum}, the lowest version that this node accepts\n\
             change conduct.upgrade.min-version in the settings on the node"
        );
    }
    ensure!(
        to >= from || allowed.downgrade,
        "{to} is older than the running {from}\nto go back, add --allow-downgrade"
    );
    let (low, high) = (from.min(to), from.max(to));
    let is_neighbour = match high.major - low.major {
        0 => high.minor - low.minor <= 1,
        1 => high.minor == 0,
        _ => false,
    };
    ensure!(
        is_neighbour || allowed.skip,
        "from {from} to {to} skips a version\ngo one minor version at a time, or add --allow-skip"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_takes_the_next_version_and_others_only_when_it_is_told() {
        let (from, minimum) = (parse("1.4.2").unwrap(), parse("1.2.1").unwrap());
        for (to, downgrade, skip, refusal) in [
            ("1.4.2+other", false, false, ""),
            ("1.4.9", false, false, ""),
            ("1.5.3", false, false, ""),
            ("2.0.1", false, false, ""),
            ("1.6.0", true, false, "skips"),
            ("2.1.0", false, false, "skips"),
            ("3.0.0", false, false, "skips"),
            ("3.0.0", false, true, ""),
            ("1.4.1", false, true, "older"),
            ("1.4.2-rc.1", false, false, "older"),
            ("1.3.0", true, false, ""),
            ("1.2.1", true, false, "skips"),
            ("1.2.1", true, true, ""),
            ("1.2.0", true, true, "min-version"),
        ] {
            let allowed = AllowedVersions { downgrade, skip };
            match check_change(&from, &parse(to).unwrap(), Some(&minimum), allowed) {
                Ok(()) => assert_eq!(refusal, "", "{to}"),
                Err(error) => {
                    assert!(!refusal.is_empty() && error.to_string().contains(refusal), "{error}");
                }
            }
        }
    }
}
