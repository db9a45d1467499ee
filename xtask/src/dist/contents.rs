//! Says what is in a release: its dependencies (SBOM) and its changes (release notes).

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use super::compile::Platform;
use crate::command::{cargo, output, root};
use crate::files;

pub(super) fn git(words: &[&str]) -> Result<String, String> {
    Ok(output(Command::new("git").args(words).current_dir(root()))?.trim_end().to_owned())
}

/// The subjects of the commits since the previous release.
pub(super) fn release_notes(version: &str) -> Result<String, String> {
    let tags = ["-c", "versionsort.suffix=-", "tag", "--merged", "HEAD", "--sort=-version:refname"];
    let tags = git(&[&tags[..], &["--list", "v[0-9]*"]].concat())?;
    let (heading, range) = match previous_release(&tags, version) {
        Some(tag) => (format!("Changes since {tag}:"), format!("{tag}..HEAD")),
        None => ("This is the first release. Its changes:".to_owned(), "HEAD".to_owned()),
    };
    let changes = git(&["log", "--no-merges", "--reverse", "--format=- %s", &range])?;
    let commit = git(&["rev-parse", "HEAD"])?;
    Ok(format!("# conduct {version}\n\nBuilt from commit {commit}.\n\n{heading}\n\n{changes}\n"))
}

/// `tags` has the newest first. Users of a final version have not seen its candidates.
fn previous_release<'a>(tags: &'a str, version: &str) -> Option<&'a str> {
    tags.lines().find(|tag| tag[1..] != *version && (version.contains('-') || !tag.contains('-')))
}

/// The crates in the programs of a platform, in the format CycloneDX.
pub(super) fn sbom(platform: Platform, version: &str, date: &str) -> Result<String, String> {
    let mut tree = cargo(&["tree", "--locked", "--edges", "normal,no-proc-macro"]);
    tree.args(["--target", platform.target, "--prefix", "none", "--format", "{p}|{l}|"]);
    let tree = output(tree.args(platform.crates()))?;
    let components = components(&tree, &files::read(&root().join("Cargo.lock"))?).join(",\n");
    Ok(format!(
        r#"{{"bomFormat":"CycloneDX","specVersion":"1.5","version":1,
"metadata":{{"timestamp":"{date}","component":{{"type":"application","name":"conduct","version":"{version}"}}}},
"components":[
{components}
]}}
"#
    ))
}

/// Crates of the workspace have no checksum in the lock file, and are left out.
fn components(tree: &str, lock: &str) -> Vec<String> {
    let checksums: BTreeMap<(&str, &str), &str> = (lock.split("[[package]]"))
        .filter_map(|package| {
            let field =
                |name| package.lines().find_map(|it| it.strip_prefix(name)?.split('"').nth(1));
            Some(((field("name =")?, field("version =")?), field("checksum =")?))
        })
        .collect();
    let components = tree.lines().filter_map(|line| {
        let mut fields = line.split('|');
        let (name, version) = fields.next()?.split_once(" v")?;
        let checksum = checksums.get(&(name, version))?;
        // Old crates write MIT/Apache-2.0.
        let license = fields.next()?.replace(" / ", "/").replace('/', " OR ");
        let purl = format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"));
        Some(format!(
            r#"{{"type":"library","name":"{name}","version":"{version}","purl":"{purl}","licenses":[{{"expression":{license:?}}}],"hashes":[{{"alg":"SHA-256","content":"{checksum}"}}]}}"#
        ))
    });
    components.collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notes_of_a_final_version_include_its_candidates() {
        let tags = "v1.1.0\nv1.1.0-rc.1\nv1.0.0";
        assert_eq!(previous_release(tags, "1.1.0"), Some("v1.0.0"));
        assert_eq!(previous_release("v1.1.0-rc.1\nv1.0.0", "1.1.0-rc.2"), Some("v1.1.0-rc.1"));
        assert_eq!(previous_release("v1.0.0", "1.0.0"), None);
    }

    #[test]
    fn a_crate_is_listed_once_with_its_checksum_and_license() {
        let tree = "own v0.1.0 (/src)|MIT|\nfnv v1.0.7|Apache-2.0 / MIT|\nfnv v1.0.7|Apache-2.0 / MIT| (*)";
        let lock = "[[package]]\nname = \"fnv\"\nversion = \"1.0.7\"\nchecksum = \"3f9e\"\n";
        let [fnv] = &components(tree, lock)[..] else { panic!("not one component") };
        assert!(fnv.contains(r#""Apache-2.0 OR MIT""#) && fnv.contains(r#""3f9e""#), "{fnv}");
    }
}
