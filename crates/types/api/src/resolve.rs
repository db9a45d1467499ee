//! Finds the bundle that a person names: by id, name, `name:tag`, or the beginning of an id or name.

use conduct_model::BundleId;

use crate::values::quoted;

#[derive(Clone, Copy, Debug)]
pub struct Named<'a> {
    pub id: BundleId,
    pub name: &'a str,
    pub tags: &'a [String],
    /// As [`Bundle::is_spare`](crate::Bundle::is_spare).
    pub is_spare: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unresolved {
    #[error("no bundle was found for {}", quoted(reference))]
    Unknown { reference: String },
    #[error("{} is ambiguous, it could be any of {}", quoted(reference), listed(candidates))]
    Ambiguous { reference: String, candidates: Vec<BundleId> },
}

/// The fewest hex digits that name a bundle.
const ID_CHARS_MIN: usize = 7;
/// No id and no name is longer.
const REFERENCE_CHARS_MAX: usize = 512;
const CANDIDATES_SHOWN_MAX: usize = 20;

/// Finds the one bundle that `reference` means. The ways to name a bundle are tried one after the
/// other, so that a complete name is never ambiguous with a longer one.
pub fn resolve<'a>(
    reference: &str,
    bundles: impl Iterator<Item = Named<'a>>,
) -> Result<BundleId, Unresolved> {
    // Writing out thousands of ids takes milliseconds. Their first bytes rule most of them out.
    let first_byte = reference.get(..2).and_then(|it| u8::from_str_radix(it, 16).ok());
    let may_be_meant = |it: &Named<'a>| {
        Some(it.id.bundle.as_bytes()[0]) == first_byte
            || it.name.starts_with(reference)
            || reference.starts_with(it.name)
    };
    let bundles: Vec<Named<'a>> = match reference.len() {
        1..=REFERENCE_CHARS_MAX => bundles.filter(may_be_meant).collect(),
        _ => Vec::new(),
    };
    let ways: [fn(&Named<'_>, &str) -> bool; 5] =
        [has_id, has_name, has_short_id, has_id_prefix, has_name_prefix];
    for is_named in ways {
        let named = || bundles.iter().filter(|it| is_named(it, reference));
        let has_other = named().any(|it| !it.is_spare);
        let named = named().filter(|it| !(it.is_spare && has_other));
        let mut found: Vec<BundleId> = named.map(|it| it.id).collect();
        found.sort_unstable();
        match found.as_slice() {
            [] => {}
            [one] => return Ok(*one),
            _ => {
                return Err(Unresolved::Ambiguous {
                    reference: reference.to_owned(),
                    candidates: found,
                });
            }
        }
    }
    Err(Unresolved::Unknown { reference: reference.to_owned() })
}

/// The id as clients know it, or both digests in full.
fn has_id(bundle: &Named<'_>, reference: &str) -> bool {
    let is_same = |id: String| id.eq_ignore_ascii_case(reference);
    is_same(bundle.id.to_string()) || is_same(bundle.id.full())
}

fn has_name(bundle: &Named<'_>, reference: &str) -> bool {
    let has_tag = |tag: &str| bundle.tags.iter().any(|it| it == tag);
    let tagged = reference.split_once(':');
    reference == bundle.name
        || tagged.is_some_and(|(name, tag)| name == bundle.name && has_tag(tag))
}

/// The id as commands print it. That of a plain bundle also begins the ids of its configurations.
fn has_short_id(bundle: &Named<'_>, reference: &str) -> bool {
    bundle.id.short().eq_ignore_ascii_case(reference)
}

/// With a dash, the reference has a prefix of both halves of the id.
fn has_id_prefix(bundle: &Named<'_>, reference: &str) -> bool {
    let first = reference.split('-').next().unwrap_or(reference);
    first.len() >= ID_CHARS_MIN && bundle.id.answers_to(reference)
}

fn has_name_prefix(bundle: &Named<'_>, reference: &str) -> bool {
    bundle.name.starts_with(reference)
}

fn listed(candidates: &[BundleId]) -> String {
    let shown = candidates.iter().take(CANDIDATES_SHOWN_MAX);
    let shown: Vec<String> = shown.map(BundleId::to_string).collect();
    match candidates.len() - shown.len() {
        0 => shown.join(","),
        more => format!("{} and {more} more", shown.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conduct_model::Digest;

    fn id(text: &str) -> BundleId {
        BundleId::plain(Digest::of(text.as_bytes()))
    }

    fn configured() -> BundleId {
        BundleId::configured(Digest::of(b"shop"), Digest::of(b"prod"))
    }

    fn find(reference: &str) -> Result<BundleId, Unresolved> {
        let (first, second) = (["1.0".to_owned()], ["2.0".to_owned()]);
        let bundle = |id, name, tags| Named { id, name, tags, is_spare: false };
        let bundles = [
            bundle(id("shop"), "shop", &first[..]),
            bundle(configured(), "shop", &second),
            bundle(id("shopping"), "shopping", &[]),
            bundle(id("visualizer"), "visualizer", &[]),
            bundle(id("a"), "a", &[]),
        ];
        resolve(reference, bundles.into_iter())
    }

    #[test]
    fn each_way_to_name_a_bundle_finds_it() {
        let visualizer = id("visualizer");
        for (reference, found) in [
            (visualizer.to_string(), visualizer),
            (visualizer.full(), visualizer),
            (visualizer.to_string().to_uppercase(), visualizer),
            (visualizer.short(), visualizer),
            (configured().short(), configured()),
            (configured().to_string(), configured()),
            ("visualizer".to_owned(), visualizer),
            ("visual".to_owned(), visualizer),
            ("a".to_owned(), id("a")),
            ("shop:1.0".to_owned(), id("shop")),
            ("shop:2.0".to_owned(), configured()),
            ("shoppi".to_owned(), id("shopping")),
            // The id of `shop` is also the first half of another one.
            (id("shop").to_string(), id("shop")),
            (id("shop").short(), id("shop")),
        ] {
            assert_eq!(find(&reference), Ok(found), "{reference}");
        }
    }

    #[test]
    fn an_ambiguous_name_lists_the_candidates() {
        let text = find("shop").unwrap_err().to_string();
        assert!(text.starts_with("'shop' is ambiguous"), "{text}");
        for id in [id("shop"), configured()] {
            assert!(text.contains(&id.to_string()), "{text}");
        }
    }

    #[test]
    fn an_unknown_name_is_quoted_without_control_characters() {
        let six = &id("visualizer").to_string()[..6];
        let long = "x".repeat(1_000_000);
        for reference in ["", "b", "shop:3.0", six, &long, "../shop", "a\u{1b}[31m\n"] {
            let text = find(reference).unwrap_err().to_string();
            assert!(text.starts_with("no bundle was found for '"), "{text}");
            assert!(text.len() < 1000 && !text.chars().any(char::is_control));
        }
    }
}
