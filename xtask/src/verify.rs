//! `cargo verify` and the long tests of `cargo xtask soak`: runs the checks and prints a summary.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::LazyLock;
use std::time::Instant;

use crate::command::{
    cargo, filtered, is_installed, lower_priority_of_thread, output, shown, target,
};
use crate::files::failed;
use crate::{simulate, tools};

#[derive(Clone, Copy)]
struct Layer {
    name: &'static str,
    what: &'static str,
    check: fn() -> Result<Counts, String>,
}

const FORMAT: Layer = Layer { name: "format", what: "cargo fmt", check: format };
const BUILD: Layer = Layer { name: "build", what: "programs and tests", check: build };
const TIMED: Layer = Layer { name: "timed", what: "limits of a few seconds", check: timed_tests };
const TESTS: Layer =
    Layer { name: "tests", what: "unit, property, system, guide", check: other_tests };
const LINTS: Layer = Layer { name: "lints", what: "clippy, warnings denied", check: lints };

/// These tests hold the product to a few seconds. The others keep the processors so busy that a container can
/// wait for as long, so these run before them, and fewer at a time.
const TIMED_TESTS: &[&str] = &[
    "access::a_token_works_at_once_on_all_nodes",
    "draining::a_stream_without_end",
    "ingress::new_instances_get_requests_soon",
    "joining::a_token_works_at_any_core_node",
    "keeps_running::a_project_serves_while",
    "node_keys::a_removed_node_is_disconnected",
];

/// These use the processor time that tests leave. The simulator is first, because the others keep Cargo from
/// starting the timed tests where nextest is missing.
const BESIDE_TESTS: &[Layer] = &[
    Layer { name: "sim", what: "simulated clusters", check: || seeds(SEEDS) },
    LINTS,
    Layer { name: "docs", what: "examples in comments", check: docs },
    Layer { name: "deny", what: "licences and sources of dependencies", check: deny },
];

/// The checks of `--quick`.
const QUICK: &[Layer] = &[
    FORMAT,
    LINTS,
    Layer {
        name: "units",
        what: "unit tests",
        check: || run_tests(&["--workspace", "--lib", "--bins"], &[], cores() * 3, Form::Short),
    },
    Layer { name: "sim", what: "a few simulated clusters", check: || seeds("1..51") },
];

/// What `cargo xtask soak` checks after its simulation.
const SOAK: &[Layer] = &[
    Layer { name: "long", what: "all tests in their long form", check: long_tests },
    Layer { name: "alone", what: "long tests that measure times", check: lone_tests },
    Layer { name: "comments", what: "cargo doc, warnings denied", check: comments },
];

/// In their long form these measure times, as `TIMED_TESTS` always do.
const LONG_TIMED_TESTS: &[&str] =
    &["isolation_adds", "upgrades::", "install::", "domains::the_guide_leads_from_a_domain"];

/// The first needs the builds of `cargo xtask test-versions`. The second needs minio.
const NOT_IN_SOAK: &[&str] = &[
    "versions::a_new_feature_waits_for_the_last_upgrade",
    "sources::a_real_s3_server_accepts_the_signature",
];

/// The summary lists so many of the slowest tests.
const SLOWEST: usize = 20;

/// Seeds of the simulated clusters. `cargo xtask soak` uses others.
const SEEDS: &str = "1..151";

/// How long `cargo xtask soak` simulates by default.
const SOAK_MINUTES: u32 = 60;

/// Seed for the cases of property tests.
const PROPERTY_SEED: &str = "7";

#[derive(Default)]
struct Counts {
    passed: u64,
    failed: u64,
    /// Tests that could not run, or not all of their parts.
    skipped: u64,
    /// The summary repeats these lines, because long logs are often cut in the middle.
    notes: Vec<String>,
}

impl Counts {
    fn one(ok: bool) -> Counts {
        Counts { passed: u64::from(ok), failed: u64::from(!ok), ..Counts::default() }
    }
}

struct Checked {
    name: &'static str,
    counts: Counts,
    seconds: u64,
}

fn layers() -> impl Iterator<Item = Layer> {
    [FORMAT, BUILD, TIMED, TESTS].into_iter().chain(BESIDE_TESTS.iter().copied())
}

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    if words.iter().any(|word| word == "--list") {
        layers().for_each(|layer| println!("{:8} {}", layer.name, layer.what));
        return Ok(());
    }
    let (chosen, begun) = (choose(words)?, Instant::now());
    tools::prepare();
    let checked = if chosen.is_empty() { check_all()? } else { chosen.iter().map(check).collect() };
    summarize(&checked, begun)
}

/// Simulates new seeds for some minutes, and then runs the long checks. A failure does not end it.
pub(crate) fn soak(arguments: &[String]) -> Result<(), String> {
    let minutes: u32 = match arguments {
        [] => SOAK_MINUTES,
        [minutes] => {
            minutes.parse().map_err(|_| format!("{minutes:?} is not a number of minutes"))?
        }
        _ => return Err("usage: cargo xtask soak [MINUTES]".to_owned()),
    };
    let begun = Instant::now();
    tools::prepare();
    all_tests()?;
    let simulate = || Ok(Counts::one(simulate::simulator(&["--soak", &minutes.to_string()])?.ok));
    let mut checked = Vec::from_iter((minutes > 0).then(|| timed("sim", "new clusters", simulate)));
    checked.extend(SOAK.iter().map(check));
    summarize(&checked, begun)
}

fn summarize(checked: &[Checked], begun: Instant) -> Result<(), String> {
    println!("\n── summary");
    checked.iter().flat_map(|it| &it.counts.notes).for_each(|note| println!("{note}"));
    for Checked { name, counts: Counts { passed, failed, skipped, .. }, seconds } in checked {
        println!("{name:8} {passed:6} passed {failed:4} failed {skipped:4} skipped {seconds:5} s");
    }
    println!("in all {} s", begun.elapsed().as_secs());
    let sum = |count: fn(&Counts) -> u64| checked.iter().map(|it| count(&it.counts)).sum::<u64>();
    let (failed, skipped) = (sum(|it| it.failed), sum(|it| it.skipped));
    println!("{} passed, {failed} failed, {skipped} skipped", sum(|it| it.passed));
    verdict(failed, skipped, tools::is_root_on_debian())
}

fn verdict(failed: u64, skipped: u64, is_root_on_debian: bool) -> Result<(), String> {
    match (failed, skipped) {
        (1.., _) => Err("some checks failed".to_owned()),
        (0, 1..) if is_root_on_debian => {
            Err("as root on Debian, no test may be skipped".to_owned())
        }
        _ => Ok(()),
    }
}

fn check_all() -> Result<Vec<Checked>, String> {
    let mut checked = vec![check(&FORMAT), check(&BUILD)];
    if checked[1].counts.failed > 0 {
        return Ok(checked);
    }
    all_tests()?;
    std::thread::scope(|scope| {
        let beside = scope.spawn(|| {
            lower_priority_of_thread().map(|()| BESIDE_TESTS.iter().map(check).collect::<Vec<_>>())
        });
        checked.extend([TIMED, TESTS].iter().map(check));
        checked.extend(beside.join().map_err(|_| "a check panicked")??);
        Ok(checked)
    })
}

fn check(layer: &Layer) -> Checked {
    timed(layer.name, layer.what, layer.check)
}

fn timed(name: &'static str, what: &str, check: impl Fn() -> Result<Counts, String>) -> Checked {
    println!("\n── {name} ({what})");
    let begun = Instant::now();
    let counts = check().unwrap_or_else(|why| Counts {
        notes: vec![format!("error in {name}: {why}")],
        ..Counts::one(false)
    });
    Checked { name, counts, seconds: begun.elapsed().as_secs() }
}

fn choose(words: &[String]) -> Result<Vec<Layer>, String> {
    if words == ["--quick"] {
        return Ok(QUICK.to_vec());
    }
    let layer = |word: &String| {
        let names = || layers().map(|layer| layer.name).collect::<Vec<_>>().join(", ");
        let found = layers().find(|layer| layer.name == word);
        found.ok_or_else(|| format!("there is no layer {word:?}; there are {}", names()))
    };
    words.iter().map(layer).collect()
}

fn build() -> Result<Counts, String> {
    let words = ["build", "--quiet", "--workspace", "--bins", "--examples", "--tests"];
    Ok(Counts::one(shown(cargo(&words))?.ok))
}

fn format() -> Result<Counts, String> {
    Ok(Counts::one(shown(cargo(&["fmt", "--all", "--check"]))?.ok))
}

fn lints() -> Result<Counts, String> {
    let words = ["clippy", "--workspace", "--all-targets", "--quiet", "--", "-D", "warnings"];
    Ok(Counts::one(shown(cargo(&words))?.ok))
}

fn timed_tests() -> Result<Counts, String> {
    let counts = run_tests(&all_tests()?, TIMED_TESTS, cores(), Form::Short)?;
    match counts.passed + counts.failed + counts.skipped == TIMED_TESTS.len() as u64 {
        true => Ok(counts),
        false => Err("each line of TIMED_TESTS has to name one test".to_owned()),
    }
}

fn other_tests() -> Result<Counts, String> {
    let skips = TIMED_TESTS.iter().flat_map(|it| ["--skip", it]);
    // Tests with real daemons often wait.
    run_tests(&all_tests()?, &Vec::from_iter(skips), cores() * 3, Form::Short)
}

fn long_tests() -> Result<Counts, String> {
    let others = [TIMED_TESTS, LONG_TIMED_TESTS, NOT_IN_SOAK].concat();
    let skips = others.iter().flat_map(|it| ["--skip", it]);
    // They mostly wait while a fault lasts.
    run_tests(&all_tests()?, &Vec::from_iter(skips), cores() * 2, Form::Long)
}

fn lone_tests() -> Result<Counts, String> {
    run_tests(&all_tests()?, &[TIMED_TESTS, LONG_TIMED_TESTS].concat(), 1, Form::Long)
}

fn comments() -> Result<Counts, String> {
    let mut command = cargo(&["doc", "--workspace", "--no-deps", "--quiet"]);
    // The documentation is for contributors, so links to private items are allowed.
    command.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private-intra-doc-links");
    Ok(Counts::one(shown(command)?.ok))
}

/// Builds the tests once, and returns the options that choose them. With a list of their programs, nextest
/// does not wait for the build folder, which the lints lock for minutes.
fn all_tests() -> Result<Vec<&'static str>, String> {
    static LIST: LazyLock<Result<Option<String>, String>> = LazyLock::new(|| {
        if build()?.failed > 0 {
            return Err("the tests do not build".to_owned());
        }
        if !is_installed("cargo-nextest") {
            return Ok(None);
        }
        let mut list = cargo(&["nextest", "list", "--workspace", "--tests"]);
        list.args(["--list-type", "binaries-only", "--message-format", "json"]);
        let file = target().join("test-programs.json");
        std::fs::write(&file, output(&mut list)?).map_err(failed("write", &file))?;
        Ok(Some(file.display().to_string()))
    });
    Ok(match LIST.as_ref()? {
        Some(file) => vec!["--binaries-metadata", file],
        None => vec!["--workspace", "--tests"],
    })
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

#[derive(Clone, Copy)]
enum Form {
    Short,
    /// With all rounds and new random cases, and with the ignored tests.
    Long,
}

fn run_tests(
    targets: &[&str],
    filters: &[&str],
    threads: usize,
    form: Form,
) -> Result<Counts, String> {
    let skip_file = target().join(format!("skipped-{}", std::process::id()));
    std::fs::write(&skip_file, "").map_err(failed("create", &skip_file))?;
    let runner: &[&str] =
        if is_installed("cargo-nextest") { &["nextest", "run"] } else { &["test"] };
    let mut command = cargo(&[runner, targets, &["--no-fail-fast", "--"], filters].concat());
    command.env("CONDUCT_SKIPPED", &skip_file).env("CONDUCT_PROGRAMS", target().join("debug"));
    command.env("CARGO_TERM_COLOR", "never");
    match form {
        // Every run tests the same cases, so that only changes of the code cause failures.
        Form::Short => command.env("PROPTEST_RNG_SEED", PROPERTY_SEED),
        Form::Long => command
            .arg("--include-ignored")
            .envs([("CONDUCT_LONG_TESTS", "1"), ("NEXTEST_PROFILE", "soak")]),
    };
    let threads = std::env::var("RUST_TEST_THREADS").unwrap_or_else(|_| threads.to_string());
    command.env("RUST_TEST_THREADS", &threads).env("NEXTEST_TEST_THREADS", threads);
    let outcome = filtered(command, |line| !line.trim_start().starts_with("PASS ["))?;

    let skips = std::fs::read_to_string(&skip_file)
        .and_then(|text| std::fs::remove_file(&skip_file).map(|()| text));
    let skips = skips.map_err(failed("read", &skip_file))?;
    let counts = count_tests(&outcome.lines, &skips);
    if counts.passed + counts.failed + counts.skipped == 0 {
        return Err("no test ran".to_owned());
    }
    if !outcome.ok && counts.failed == 0 {
        return Err("the tests did not finish".to_owned());
    }
    Ok(counts)
}

/// Reads the output of the tests, and the lines of `conduct_tests::tools::skip`.
fn count_tests(lines: &[String], skips: &str) -> Counts {
    let mut counts = Counts::default();
    for (passed, failed) in lines.iter().filter_map(|line| result_line(line)) {
        counts.passed += passed;
        counts.failed += failed;
    }
    // Nextest repeats failures at the end.
    let tests = lines.iter().filter_map(|line| test_line(line));
    let tests: BTreeMap<_, _> = tests.map(|test| (test.name, test)).collect();
    let mut tests: Vec<_> = tests.into_values().collect();
    tests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let slowest = tests.iter().take(SLOWEST);
    counts.notes.extend(slowest.map(|it| format!("slow: {:6.1} s  {}", it.seconds, it.name)));
    for test in &tests {
        if test.has_passed {
            counts.passed += 1;
        } else {
            counts.failed += 1;
            counts.notes.push(format!("failed: {}", test.name));
        }
    }
    let skipped: BTreeMap<_, _> = skips.lines().filter_map(|line| line.split_once('\t')).collect();
    counts.notes.extend(skipped.iter().map(|(test, why)| format!("skipped: {test}: {why}")));
    counts.skipped = skipped.len() as u64;
    counts.passed = counts.passed.saturating_sub(counts.skipped);
    counts.notes.extend(panics(lines));
    counts
}

struct EndedTest<'a> {
    name: &'a str,
    has_passed: bool,
    seconds: f64,
}

/// Reads `PASS [   0.012s] (3/40) conduct-tests::system access::a_token_expires` of nextest.
fn test_line(line: &str) -> Option<EndedTest<'_>> {
    let (status, rest) = line.trim_start().split_once(" [")?;
    let (seconds, name) = rest.split_once("s] ")?;
    let is_status = status.chars().all(|it| it.is_ascii_uppercase() || " +-".contains(it));
    Some(EndedTest {
        name: name.split_once(") ").map_or(name, |(_, name)| name),
        has_passed: ["PASS", "LEAK", "SLOW"].contains(&status),
        seconds: seconds.trim().parse().ok().filter(|_| is_status)?,
    })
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
    let examples = cargo(&["test", "--workspace", "--doc", "--quiet"]);
    let examples = filtered(examples, |_| false)?;
    let mut counts =
        Counts { passed: count_tests(&examples.lines, "").passed, ..Counts::default() };
    if !examples.ok {
        counts.failed += 1;
        counts.notes = examples.lines;
    }
    Ok(counts)
}

fn deny() -> Result<Counts, String> {
    if !is_installed("cargo-deny") {
        let notes = vec!["left out: licences and sources; it needs cargo-deny".to_owned()];
        return Ok(Counts { notes, ..Counts::default() });
    }
    let words = ["deny", "check", "bans", "licenses", "sources"];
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
    fn a_skipped_test_is_not_counted_as_passed_and_fails_as_root_on_debian() {
        let lines = [
            "        PASS [   0.012s] (1/3) system a::runs",
            "        SLOW [> 60.000s] (───) system a::fails",
            "        PASS [   0.001s] (2/3) system a::returns_early",
            "     TIMEOUT [  70.000s] (3/3) system a::fails",
            "     Summary [  70.100s] 3 tests run: 2 passed, 1 timed out",
            "     TIMEOUT [  70.000s] (3/3) system a::fails",
        ];
        let skips = "a::returns_early\tit needs root\na::returns_early\tit needs runc\n";
        let counts = count_tests(&lines.map(str::to_owned), skips);
        assert_eq!((counts.passed, counts.failed, counts.skipped), (1, 1, 1));
        assert_eq!(counts.notes[0], "slow:   70.0 s  system a::fails");
        assert!(verdict(0, 1, true).is_err() && verdict(1, 0, false).is_err());
        assert!(verdict(0, 1, false).is_ok() && verdict(0, 0, true).is_ok());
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
