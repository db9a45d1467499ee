//! `cargo xtask test-versions`: different builds run in one cluster, up and back.

use std::path::Path;
use std::process::Command;

use crate::command::{cargo, output, root, shown, target};
use crate::files::create_folder;

/// The oldest commit with which the present sources have to work.
const PINNED_COMMIT: &str = "820fa20f721c90888849f41dee2234b36502d1d0";

/// Makes a later version of the present sources.
const PATCH: &str = "tests/next-version.patch";

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    let minutes = match words {
        [word] => {
            word.parse::<u32>().map_err(|_| format!("{word:?} is not a number of minutes"))?
        }
        _ => return Err("usage: cargo xtask test-versions MINUTES".to_owned()),
    };
    // Git and the tests run in other folders.
    let work = root().join(target()).join("versions");
    create_folder(&work)?;
    let pinned = build(&git(&work, &["rev-parse", &format!("{PINNED_COMMIT}^{{tree}}")])?, &work)?;
    let next = build(&patched_tree(&work)?, &work)?;

    let mut test = cargo(&["test", "-p", "conduct-tests", "--test", "system", "--", "versions::"]);
    test.arg("--ignored").env("CONDUCT_PINNED_BUILD", &pinned).env("CONDUCT_NEXT_BUILD", &next);
    require(test, "the pinned and the next build do not work together")?;
    let half = minutes.div_ceil(2).to_string();
    for other in [pinned, next] {
        let chaos = cargo(&["xtask", "chaos", &half, "--other-build", &other]);
        require(chaos, &format!("the present build and {other} failed under faults"))?;
    }
    Ok(())
}

/// The files of the checkout, also those that are not committed, with the patch.
fn patched_tree(work: &Path) -> Result<String, String> {
    git(work, &["read-tree", "HEAD"])?;
    git(work, &["add", "--all"])?;
    git(work, &["apply", "--cached", PATCH])?;
    git(work, &["write-tree"])
}

/// With an index of its own, so that the one of the checkout stays as it is.
fn git(work: &Path, words: &[&str]) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(words).current_dir(root()).env("GIT_INDEX_FILE", work.join("patched-index"));
    Ok(output(&mut git)?.trim().to_owned())
}

/// Returns the folder with the programs, which is kept.
fn build(tree: &str, work: &Path) -> Result<String, String> {
    let programs = work.join(tree);
    if !programs.exists() {
        println!("building {}", programs.display());
        let mut script = Command::new("sh");
        script.args(["tests/build-version.sh", tree]).args([work, &programs]).current_dir(root());
        require(script, &format!("could not build the tree {tree}"))?;
    }
    Ok(programs.display().to_string())
}

fn require(command: Command, failure: &str) -> Result<(), String> {
    if shown(command)?.ok { Ok(()) } else { Err(failure.to_owned()) }
}
