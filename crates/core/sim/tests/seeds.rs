//! Regression seeds and determinism tests.

use std::process::Command;

use conduct_sim::checkers::compare_decisions;
use conduct_sim::faults::FaultKind;
use conduct_sim::run::{Report, run};
use conduct_sim::{Plan, Recording, mins, secs};

/// Simulation runs that have failed in the past. Each line holds the seed, the node count, the
/// duration of fault injection in seconds, and the fault kinds.
const REGRESSION_SEEDS: &str = include_str!("../seeds.txt");

/// Number of most recent regression seeds to run, unless `CONDUCT_LONG_TESTS` is set.
const RECENT_SEEDS: usize = 50;

fn run_plan(plan: &Plan) -> Report {
    run(plan, Recording::Nothing, None)
}

#[test]
fn regression_seeds_pass() {
    let count =
        if std::env::var_os("CONDUCT_LONG_TESTS").is_some() { usize::MAX } else { RECENT_SEEDS };
    for line in REGRESSION_SEEDS.lines().rev().filter(|line| !line.starts_with('#')).take(count) {
        let [seed, nodes, seconds, kinds] = line.split(' ').collect::<Vec<&str>>()[..] else {
            panic!("expected four fields in {line:?}")
        };
        let [seed, nodes, seconds] = [seed, nodes, seconds].map(|field| field.parse().expect(line));
        let kinds = kinds.split(',').map(|name| FaultKind::from_name(name).expect(line));
        let kinds: Vec<FaultKind> = kinds.collect();
        let plan = Plan::generate(seed, nodes as usize, secs(seconds), Some(&kinds));
        assert_eq!(run_plan(&plan).violations, [], "seed {seed}");
    }
}

/// Runs `seed` in a separate process and returns the fingerprint that it prints.
fn subprocess_fingerprint(seed: u64) -> String {
    let seed = seed.to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_conduct-sim"))
        .args(["--nodes", "5", "--minutes", "1", "--quiet", "--seed", &seed])
        .output()
        .expect("the simulator starts");
    let output = String::from_utf8_lossy(&output.stdout);
    let (_, rest) = output.split_once("Fingerprint ").expect("the output contains a fingerprint");
    rest.chars().take_while(char::is_ascii_hexdigit).collect()
}

#[test]
fn fingerprint_is_stable_across_processes_and_differs_between_seeds() {
    let fingerprints = [7, 12].map(|seed| {
        let plan = Plan::generate(seed, 5, mins(1), None);
        let expected = format!("{:016x}", run_plan(&plan).fingerprint);
        assert_eq!(
            [subprocess_fingerprint(seed), subprocess_fingerprint(seed)],
            [&*expected, &*expected]
        );
        expected
    });
    assert_ne!(fingerprints[0], fingerprints[1]);
}

#[test]
fn recording_does_not_affect_the_run() {
    let plan = Plan::generate(11, 3, mins(1), None);
    let with = run(&plan, Recording::Everything, None);
    let without = run_plan(&plan);
    assert_eq!(with.fingerprint, without.fingerprint);
    assert!(!with.timeline.is_empty() && without.timeline.is_empty());
}

/// Returns a simulation plan for testing that wall clock jumps do not affect decisions. Client
/// requests end before the first jump, because concurrent requests are ordered by wall clock, so a
/// jump could legitimately change their outcome.
pub(crate) fn plan_with_clock_jumps(seed: u64, minutes: u64, others: &[&str]) -> Plan {
    let kinds = [&["clock"], others].concat();
    let kinds = kinds.into_iter().map(|name| FaultKind::from_name(name).expect(name));
    let mut plan = Plan::generate(seed, 3, mins(minutes), Some(&kinds.collect::<Vec<_>>()));
    let jumps = plan.faults.iter().filter(|fault| fault.kind == "clock");
    let first = jumps.map(|fault| fault.at).min().expect("the plan has a clock fault");
    plan.requests.retain(|planned| planned.at + secs(10) < first);
    plan
}

#[test]
fn wall_clock_jumps_do_not_affect_decisions() {
    let plan = plan_with_clock_jumps(5, 2, &["kill"]);
    let jumping = run_plan(&plan);
    assert!(jumping.first_skew_at.is_none() && jumping.decisions.len() > 10);
    let baseline = run_plan(&plan.without_clock_jumps());
    assert_eq!(compare_decisions(&baseline.decisions, &jumping.decisions, None), Ok(()));
}

#[test]
fn volumes_grow_at_the_same_times_with_and_without_clock_jumps() {
    let plan = Plan::generate(283_480, 3, mins(1), None);
    let jumping = run_plan(&plan);
    let baseline = run_plan(&plan.without_clock_jumps());
    let until = jumping.first_skew_at;
    assert_eq!(compare_decisions(&baseline.decisions, &jumping.decisions, until), Ok(()));
}
