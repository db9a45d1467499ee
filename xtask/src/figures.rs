//! `cargo figures`: measures programs that are compiled like those of a release.

use crate::command::{cargo, root, shown};
use std::process::Command;

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    let built = shown(cargo(&["build", "--quiet", "--profile", "dist", "--workspace", "--bins"]))?;
    if !built.ok {
        return Err("could not build the programs".to_owned());
    }
    let programs = root().join("target/dist");
    let mut figures = Command::new(programs.join("figures"));
    figures.args(words).env("CONDUCT_PROGRAMS", &programs);
    match shown(figures)?.ok {
        true => Ok(()),
        false => Err("a measurement failed".to_owned()),
    }
}
