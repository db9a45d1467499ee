//! `cargo sim`: builds and runs the simulator.

use std::process::Command;

use crate::command::{Outcome, cargo, root, shown, target};

pub(crate) fn sim(words: &[String]) -> Result<(), String> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = simulator(&words)?;
    if outcome.ok { Ok(()) } else { Err("the simulation failed".to_owned()) }
}

pub(crate) fn simulator(words: &[&str]) -> Result<Outcome, String> {
    // An optimized simulator is seven times as fast, but its build takes minutes.
    let is_long = |word: &&str| word.starts_with("--soak") || word.starts_with("--table");
    let is_long = words.iter().any(is_long);
    let mut build = vec!["build", "--quiet", "--workspace", "--bin", "conduct-sim"];
    if is_long {
        build = vec!["build", "--quiet", "--release", "--package", "conduct-sim"];
    }
    if !shown(cargo(&build))?.ok {
        return Err("could not build the simulator".to_owned());
    }
    let folder = if is_long { "release" } else { "debug" };
    let program = target().join(folder).join("conduct-sim");
    let mut command = Command::new(program);
    command.args(words).current_dir(root());
    shown(command)
}
