//! `cargo xtask fuzz`: builds `tests/fuzz` with counters for coverage, and runs its targets.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, filtered, output, root, shown, target};
use crate::files::{self, Scratch};

/// The stable compiler has these options. The parsers are safe Rust, so they need no sanitizer.
const COVERAGE: [&str; 5] = [
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

/// An input that needs more time or memory is a finding.
const INPUT_SECONDS_MAX: u32 = 25;
const MEMORY_MIB_MAX: u32 = 2048;
const INPUT_BYTES_MAX: u32 = 16 << 10;

const TARGET_VARIABLE: &str = "CONDUCT_FUZZ_TARGET";

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    let seconds = words.first().and_then(|it| it.parse::<NonZeroU32>().ok());
    let seconds = seconds.ok_or("usage: cargo xtask fuzz SECONDS [TARGET…]")?;
    let folder = target().join("fuzz");
    let program = build(&folder)?;
    let listed = output(Command::new(&program).env_remove(TARGET_VARIABLE))?;
    let known: Vec<&str> = listed.lines().collect();
    let named: Vec<&str> = words[1..].iter().map(String::as_str).collect();
    if let Some(name) = named.iter().find(|it| !known.contains(it)) {
        return Err(format!("there is no target {name}; there are {}", known.join(", ")));
    }
    println!("{:<20}{:>12}{:>10}  result", "target", "runs", "coverage");
    let mut failed = Vec::new();
    for name in if named.is_empty() { known } else { named } {
        if !fuzz(&program, &folder, name, seconds)? {
            failed.push(name);
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("these targets failed: {}", failed.join(", "))),
    }
}

fn build(folder: &Path) -> Result<PathBuf, String> {
    files::copy(&root().join("Cargo.lock"), &root().join("tests/fuzz/Cargo.lock"))?;
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]).current_dir(root()))?;
    let mut build = cargo(&["build", "--manifest-path", "tests/fuzz/Cargo.toml"]);
    // With a target, build scripts and macros get no counters. They could not be linked.
    build.args(["--target", host.trim(), "--target-dir"]).arg(folder);
    build.env("RUSTFLAGS", COVERAGE.join(" ")).env_remove("CARGO_ENCODED_RUSTFLAGS");
    if std::env::var_os("CONDUCT_FUZZ_FEATURES").is_some_and(|it| it == "none") {
        build.arg("--no-default-features");
    }
    match shown(build)?.ok {
        true => Ok(folder.join(host.trim()).join("debug/conduct-fuzz")),
        false => Err("could not build tests/fuzz".to_owned()),
    }
}

/// Runs one target and prints its line. Returns whether it found nothing.
fn fuzz(program: &Path, folder: &Path, name: &str, seconds: NonZeroU32) -> Result<bool, String> {
    // The corpus stays, so the next run goes on from there.
    let (corpus, findings) = (folder.join("corpus").join(name), folder.join("findings"));
    files::create_folder(&corpus)?;
    files::create_folder(&findings)?;
    let scratch = Scratch::inside(folder)?;
    let mut command = Command::new(program);
    command.env(TARGET_VARIABLE, name).env("CONDUCT_FUZZ_SEEDS", &corpus).env("TMPDIR", &scratch.0);
    command.arg(&corpus).args([
        format!("-max_total_time={seconds}"),
        format!("-timeout={INPUT_SECONDS_MAX}"),
        format!("-rss_limit_mb={MEMORY_MIB_MAX}"),
        format!("-max_len={INPUT_BYTES_MAX}"),
        format!("-artifact_prefix={}/{name}-", findings.display()),
        "-print_final_stats=1".to_owned(),
    ]);
    let outcome = filtered(command, |_| false)?;
    let lines = &outcome.lines;
    let number = |label| after(lines, label).and_then(|it| it.split_whitespace().next());
    let [runs, coverage] =
        ["number_of_executed_units:", " cov:"].map(|label| number(label).unwrap_or("-"));
    let result = if outcome.ok { "ok" } else { "FAILED" };
    println!("{name:<20}{runs:>12}{coverage:>10}  {result}");
    if !outcome.ok {
        let log = findings.join(format!("{name}.log"));
        files::write(&log, &lines.join("\n"))?;
        let is_cause = |it: &&String| it.contains("panicked at") || it.contains("ERROR: libFuzzer");
        for line in lines.iter().skip_while(|it| !is_cause(it)).take(2) {
            println!("  {line}");
        }
        println!("  all output: {}", log.display());
        // After a stack overflow, libFuzzer cannot save the input.
        match after(lines, "Test unit written to ") {
            Some(input) => {
                println!("  repeat it: {TARGET_VARIABLE}={name} {} {input}", program.display());
            }
            None => println!("  no input was saved; try again: cargo xtask fuzz {seconds} {name}"),
        }
    }
    Ok(outcome.ok)
}

/// The rest of the last line with this label.
fn after<'l>(lines: &'l [String], label: &str) -> Option<&'l str> {
    lines.iter().rev().find_map(|line| Some(line.split_once(label)?.1))
}
