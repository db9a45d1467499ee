//! `cargo xtask bench`, which benchmarks the release binaries.

use std::process::Command;

use crate::command::{cargo, run_streaming, target};
use crate::{dist, files};

/// Helper binaries that the benchmarks need but that are not part of a release.
const HELPERS: [&str; 2] = ["responder", "ready"];

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let bin_dir = dist::compile_for_host()?;
    let mut build = cargo(&["build", "--quiet", "--release", "--bins"]);
    build.args(["-p", "conduct-bench", "-p", "conduct-tests"]);
    if !run_streaming(build)?.ok {
        return Err("could not build the benchmarks".to_owned());
    }

    let release_dir = target().join("release");
    for helper in HELPERS {
        files::copy(&release_dir.join(helper), &bin_dir.join(helper))?;
    }

    let mut benchmarks = Command::new(release_dir.join("figures"));
    benchmarks.args(args).env("CONDUCT_BINARIES", &bin_dir).env("CONDUCT_SKIPS", "fail");
    if run_streaming(benchmarks)?.ok { Ok(()) } else { Err("a benchmark failed".to_owned()) }
}
