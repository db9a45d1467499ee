//! Worlds that once failed, and that a seed is always the same run.

use std::process::Command;

use conduct_sim::checkers::compare_decisions;
use conduct_sim::faults::FaultKind;
use conduct_sim::run::{Report, run};
use conduct_sim::{Plan, Recording, mins, secs};

/// A line for each world that once failed: seed, nodes, seconds with faults, kinds of faults.
const ONCE_FAILED: &str = include_str!("../seeds.txt");

/// Only long tests play more than so many worlds from the end of the list.
const LATEST: usize = 50;

fn play(plan: &Plan) -> Report {
    run(plan, Recording::Nothing, None)
}

#[test]
fn no_world_that_once_failed_fails_again() {
    let count = if std::env::var_os("CONDUCT_LONG_TESTS").is_some() { usize::MAX } else { LATEST };
    for line in ONCE_FAILED.lines().rev().filter(|line| !line.starts_with('#')).take(count) {
        let [seed, nodes, seconds, kinds] = line.split(' ').collect::<Vec<&str>>()[..] else {
            panic!("{line:?} has not four words")
        };
        let [seed, nodes, seconds] = [seed, nodes, seconds].map(|it| it.parse().expect(line));
        let kinds = kinds.split(',').map(|name| FaultKind::named(name).expect(line));
        let kinds: Vec<FaultKind> = kinds.collect();
        let plan = Plan::draw(seed, nodes as usize, secs(seconds), Some(&kinds));
        assert_eq!(play(&plan).violations, [], "seed {seed}");
    }
}

/// The fingerprint that another process prints.
fn in_a_process(seed: u64) -> String {
    let seed = seed.to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_conduct-sim"))
        .args(["--nodes", "5", "--minutes", "1", "--quiet", "--seed", &seed])
        .output()
        .expect("the simulator starts");
    let output = String::from_utf8_lossy(&output.stdout);
    let (_, rest) = output.split_once("Fingerprint ").expect("there is a fingerprint");
    rest.chars().take_while(char::is_ascii_hexdigit).collect()
}

#[test]
fn a_seed_is_the_same_run_in_every_process_and_another_seed_is_another_run() {
    let fingerprints = [7, 12].map(|seed| {
        let plan = Plan::draw(seed, 5, mins(1), None);
        let here = format!("{:016x}", play(&plan).fingerprint);
        assert_eq!([in_a_process(seed), in_a_process(seed)], [&*here, &*here]);
        here
    });
    assert_ne!(fingerprints[0], fingerprints[1]);
}

#[test]
fn what_is_recorded_changes_nothing_of_what_happens() {
    let plan = Plan::draw(11, 3, mins(1), None);
    let with = run(&plan, Recording::Everything, None);
    let without = play(&plan);
    assert_eq!(with.fingerprint, without.fingerprint);
    assert!(!with.timeline.is_empty() && without.timeline.is_empty());
}

/// A plan with jumping wall clocks, without what is asked once a clock was set: of commands at the
/// same time clocks decide, of everything else they do not.
pub(crate) fn jumping_clocks(seed: u64, minutes: u64, others: &[&str]) -> Plan {
    let kinds = [&["clock"], others].concat();
    let kinds = kinds.into_iter().map(|name| FaultKind::named(name).expect(name));
    let mut plan = Plan::draw(seed, 3, mins(minutes), Some(&kinds.collect::<Vec<_>>()));
    let jumps = plan.faults.iter().filter(|fault| fault.kind == "clock");
    let first = jumps.map(|fault| fault.at).min().expect("a clock is set");
    plan.requests.retain(|asked| asked.at + secs(10) < first);
    plan
}

#[test]
fn jumping_wall_clocks_change_no_decision() {
    let plan = jumping_clocks(5, 2, &["kill"]);
    let jumping = play(&plan);
    assert!(jumping.clocks_apart.is_none() && jumping.decisions.len() > 10);
    let calm = play(&plan.without_wall_clocks());
    assert_eq!(compare_decisions(&calm.decisions, &jumping.decisions, None), Ok(()));
}
