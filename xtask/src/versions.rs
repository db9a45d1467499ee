//! `cargo xtask test-versions`, which tests upgrades and downgrades in a mixed-version cluster.

use std::path::Path;
use std::process::Command;

use crate::command::{cargo, output, root, run_streaming, target};
use crate::files::create_dir;

/// The oldest commit that the current sources must interoperate with.
const PINNED_COMMIT: &str = "a2df69b2b055cb06ff8095e5c801c3e7e5e33dc5";

/// Patch that turns the current sources into a simulated future version.
const PATCH: &str = "tests/next-version.patch";

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let minutes = match args {
        [arg] => arg.parse::<u32>().map_err(|_| format!("{arg:?} is not a number of minutes"))?,
        _ => return Err("usage: cargo xtask test-versions MINUTES".to_owned()),
    };

    // Use an absolute path, because Git and the tests run in other directories.
    let work = root().join(target()).join("versions");
    create_dir(&work)?;
    let pinned = build(&git(&work, &["rev-parse", &format!("{PINNED_COMMIT}^{{tree}}")])?, &work)?;
    let next = build(&patched_tree(&work)?, &work)?;

    let mut test = cargo(&["test", "-p", "conduct-tests", "--test", "system", "--", "versions::"]);
    test.env("CONDUCT_SKIPS", "fail");
    test.arg("--ignored").env("CONDUCT_PINNED_BUILD", &pinned).env("CONDUCT_NEXT_BUILD", &next);
    run_or_fail(test, "the pinned and the next build do not work together")?;

    let half = minutes.div_ceil(2).to_string();
    for other in [pinned, next] {
        let chaos = cargo(&["xtask", "chaos", &half, "--other-build", &other]);
        run_or_fail(chaos, &format!("the current build and {other} failed under faults"))?;
    }
    Ok(())
}

/// Creates a Git tree from the working copy, including uncommitted files, with [`PATCH`] applied.
/// Returns the tree's hash.
fn patched_tree(work: &Path) -> Result<String, String> {
    git(work, &["read-tree", "HEAD"])?;
    git(work, &["add", "--all"])?;
    git(work, &["apply", "--cached", PATCH])?;
    git(work, &["write-tree"])
}

/// Runs Git with a separate index file, leaving the checkout's index untouched.
fn git(work: &Path, args: &[&str]) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(args).current_dir(root()).env("GIT_INDEX_FILE", work.join("patched-index"));
    Ok(output(&mut git)?.trim().to_owned())
}

/// Builds a Git tree and returns the directory of its binaries. Builds are cached by tree hash.
fn build(tree: &str, work: &Path) -> Result<String, String> {
    let bin_dir = work.join(tree);
    if !bin_dir.exists() {
        println!("building {}", bin_dir.display());
        let mut script = Command::new("sh");
        script.args(["tests/build-version.sh", tree]).args([work, &bin_dir]).current_dir(root());
        run_or_fail(script, &format!("could not build the tree {tree}"))?;
    }
    Ok(bin_dir.display().to_string())
}

fn run_or_fail(command: Command, failure: &str) -> Result<(), String> {
    if run_streaming(command)?.ok { Ok(()) } else { Err(failure.to_owned()) }
}
