//! `cargo verify`: runs all checks in order and prints a summary.

use std::num::NonZero;
use std::time::Instant;

use crate::command::{cargo, is_installed, shown};
use crate::{simulate, tools};

#[derive(Clone, Copy)]
struct Layer {
    name: &'static str,
    what: &'static str,
    check: fn() -> Result<Counts, String>,
}

const LAYERS: &[Layer] = &[
    Layer { name: "format", what: "cargo fmt", check: format },
    Layer { name: "lints", what: "clippy, warnings denied", check: lints },
    Layer {
        name: "tests",
        what: "unit, property, archive, image, guide",
        check: || run_tests(&[]),
    },
    Layer { name: "sim", what: "simulated clusters", check: || seeds(SEEDS) },
    Layer { name: "docs", what: "cargo doc, warnings denied", check: docs },
    Layer { name: "deny", what: "licences and sources of dependencies", check: deny },
];

/// The checks of `--quick`.
const QUICK: &[Layer] = &[
    LAYERS[0],
    LAYERS[1],
    Layer { name: "units", what: "unit tests", check: || run_tests(&["--lib", "--bins"]) },
    Layer { name: "sim", what: "a few simulated clusters", check: || seeds("1..51") },
];

/// Seeds of the simulated clusters. `cargo soak` uses others.
const SEEDS: &str = "1..505";

/// Seed for the cases of property tests.
const PROPERTY_SEED: &str = "7";

#[derive(Default)]
struct Counts {
    passed: u64,
    failed: u64,
    left_out: Vec<String>,
    /// Why tests failed. The summary repeats it, because long logs are often cut in the middle.
    panics: Vec<String>,
}

impl Counts {
    fn one(ok: bool) -> Counts {
        Counts { passed: u64::from(ok), failed: u64::from(!ok), ..Counts::default() }
    }
}

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    if words.iter().any(|word| word == "--list") {
        for layer in LAYERS {
            println!("{:8} {}", layer.name, layer.what);
        }
        return Ok(());
    }
    let chosen = choose(words)?;
    let without = tools::prepare();

    let mut summary = Vec::new();
    let mut total = Counts { left_out: without, ..Counts::default() };
    for layer in chosen {
        println!("\n── {} ({})", layer.name, layer.what);
        let begun = Instant::now();
        let counts = (layer.check)().unwrap_or_else(|why| {
            eprintln!("error: {why}");
            Counts::one(false)
        });
        let seconds = begun.elapsed().as_secs();
        let Counts { passed, failed, left_out, panics } = counts;
        summary
            .push(format!("{:8} {passed:6} passed  {failed:4} failed  {seconds:5} s", layer.name));
        total.passed += passed;
        total.failed += failed;
        total.left_out.extend(left_out);
        total.panics.extend(panics);
    }
    report(&summary, &total);
    if total.failed == 0 { Ok(()) } else { Err("some checks failed".to_owned()) }
}

fn choose(words: &[String]) -> Result<Vec<&'static Layer>, String> {
    if words == ["--quick"] {
        return Ok(QUICK.iter().collect());
    }
    if words.is_empty() {
        return Ok(LAYERS.iter().collect());
    }
    let layer = |word: &String| {
        let names = || LAYERS.iter().map(|layer| layer.name).collect::<Vec<_>>().join(", ");
        let found = LAYERS.iter().find(|layer| layer.name == word);
        found.ok_or_else(|| format!("there is no layer {word:?}; there are {}", names()))
    };
    words.iter().map(layer).collect()
}

fn report(summary: &[String], total: &Counts) {
    println!("\n── summary");
    for panic in &total.panics {
        println!("{panic}");
    }
    for line in summary {
        println!("{line}");
    }
    for gap in &total.left_out {
        println!("left out: {gap}");
    }
    println!("{} passed, {} failed", total.passed, total.failed);
}

fn format() -> Result<Counts, String> {
    Ok(Counts::one(shown(cargo(&["fmt", "--all", "--check"]))?.ok))
}

fn lints() -> Result<Counts, String> {
    let words = ["clippy", "--workspace", "--all-targets", "--quiet", "--", "-D", "warnings"];
    Ok(Counts::one(shown(cargo(&words))?.ok))
}

fn run_tests(targets: &[&str]) -> Result<Counts, String> {
    let words = ["test", "--workspace", "--no-fail-fast"];
    let mut command = cargo(&[&words, targets].concat());
    command.env("CONDUCT_WITHOUT_TOOLS", tools::absent());
    // Every run tests the same cases, so that only changes of the code cause failures. `cargo test`
    // uses new ones.
    command.env("PROPTEST_RNG_SEED", PROPERTY_SEED);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        // Tests with real daemons mostly wait.
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        command.env("RUST_TEST_THREADS", (cores * 3).to_string());
    }
    let outcome = shown(command)?;
    let mut counts = Counts { panics: panics(&outcome.lines), ..Counts::default() };
    for line in &outcome.lines {
        if let Some((passed, failed)) = result_line(line) {
            counts.passed += passed;
            counts.failed += failed;
        }
    }
    if counts.passed == 0 {
        return Err("no test ran".to_owned());
    }
    if !outcome.ok && counts.failed == 0 {
        return Err("the tests did not finish".to_owned());
    }
    Ok(counts)
}

/// The place and the beginning of the message of each panic.
fn panics(lines: &[String]) -> Vec<String> {
    const LINES_MAX: usize = 4;
    const CHARS_MAX: usize = 900;
    let places = lines.iter().enumerate().filter(|(_, line)| line.contains(" panicked at "));
    let message = |(at, _)| {
        let lines: &[String] = &lines[at..];
        let lines = lines.iter().take_while(|line| !line.contains("backtrace")).take(LINES_MAX);
        lines.map(|line| line.chars().take(CHARS_MAX).collect())
    };
    places.flat_map(message).collect()
}

/// Reads `test result: ok. 12 passed; 0 failed; …`.
fn result_line(line: &str) -> Option<(u64, u64)> {
    let counts = line.strip_prefix("test result: ")?.split_once(". ")?.1;
    let mut numbers = counts.split("; ").map(|part| part.split(' ').next()?.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn seeds(range: &str) -> Result<Counts, String> {
    let words = ["--seeds", range, "--keep-going", "--quiet"];
    let outcome = simulate::simulator(&words)?;
    let counted = outcome.lines.iter().find_map(|line| seeds_line(line));
    let (played, failed) = counted.ok_or("the simulator did not say how many seeds it played")?;
    Ok(Counts {
        passed: played - failed,
        // The simulator also fails if a rule was never tested.
        failed: if outcome.ok { failed } else { failed.max(1) },
        ..Counts::default()
    })
}

/// Reads `1000 seeds, 32 rules, …, 0 failed.`
fn seeds_line(line: &str) -> Option<(u64, u64)> {
    let played = line.split_once(" seeds, ")?.0.parse().ok()?;
    let failed = line.strip_suffix(" failed.")?.rsplit(' ').next()?;
    Some((played, failed.parse().ok()?))
}

fn docs() -> Result<Counts, String> {
    let mut command = cargo(&["doc", "--workspace", "--no-deps", "--quiet"]);
    // The documentation is for contributors, so links to private items are allowed.
    command.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private-intra-doc-links");
    Ok(Counts::one(shown(command)?.ok))
}

fn deny() -> Result<Counts, String> {
    if !is_installed("cargo-deny") {
        let left_out = vec!["licences and sources: needs cargo-deny (cargo install)".to_owned()];
        return Ok(Counts { left_out, ..Counts::default() });
    }
    let words = ["deny", "--offline", "check", "bans", "licenses", "sources"];
    Ok(Counts::one(shown(cargo(&words))?.ok))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_line_gives_its_counts() {
        let line = "test result: FAILED. 12 passed; 3 failed; 0 ignored; 0 measured";
        assert_eq!(result_line(line), Some((12, 3)));
        assert_eq!(result_line("running 12 tests"), None);
    }

    #[test]
    fn a_line_of_the_simulator_gives_its_counts() {
        let line = "1000 seeds, 32 rules, 148 node-hours, 16196445 steps in 87 s: 121 node-hours per \
                    CPU-minute, 10 failed.";
        assert_eq!(seeds_line(line), Some((1_000, 10)));
        assert_eq!(seeds_line("s04_semilattice: 2 times"), None);
    }

    #[test]
    fn an_unknown_layer_is_refused_with_those_there_are() {
        let why = choose(&["tets".to_owned()]).err().unwrap_or_default();
        assert!(why.contains("\"tets\"") && why.contains("tests, sim"), "{why}");
    }
}
