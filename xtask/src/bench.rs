//! `cargo xtask bench`: measures the programs of a release.

use std::process::Command;

use crate::command::{cargo, shown, target};
use crate::{dist, files};

/// Measurements need them, and a release does not have them.
const HELPERS: [&str; 2] = ["answerer", "ready"];

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    let programs = dist::compile_for_this_machine()?;
    let mut build = cargo(&["build", "--quiet", "--release", "--bins"]);
    build.args(["-p", "conduct-figures", "-p", "conduct-tests"]);
    if !shown(build)?.ok {
        return Err("could not build the measurements".to_owned());
    }
    let built = target().join("release");
    for helper in HELPERS {
        files::copy(&built.join(helper), &programs.join(helper))?;
    }
    let mut figures = Command::new(built.join("figures"));
    figures.args(words).env("CONDUCT_PROGRAMS", &programs);
    match shown(figures)?.ok {
        true => Ok(()),
        false => Err("a measurement failed".to_owned()),
    }
}
