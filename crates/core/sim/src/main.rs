//! `conduct-sim`: plays seeds, replays failures, checks traces, measures what is promised.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the program that people run"
)]

mod cores;
mod measure;

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::Parser;
use conduct_model::{SortedMap, TraceLine};
use conduct_sim::checkers::{all as all_rules, compare_decisions, missing_coverage};
use conduct_sim::faults::FaultKind;
use conduct_sim::run::{Report, run};
use conduct_sim::{Coverage, Moment, Plan, Recording, Violation, millis, trace};
use mimalloc::MiMalloc;

use crate::cores::{CpuTime, on_all_cores};

/// Nodes allocate with every packet, and this takes half the time for it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Play a cluster in virtual time and check that its rules hold
///
/// A seed is a world: what goes wrong in it, what clients ask, and when. The same seed is always
/// the same run.
#[derive(Parser)]
#[command(name = "conduct-sim", max_term_width = 100)]
struct Args {
    /// The world to play
    #[arg(long, default_value_t = 7)]
    seed: u64,
    /// Play all worlds of a range, such as 1..1001, and print a summary
    #[arg(long, value_name = "FROM..TO", conflicts_with = "seed")]
    seeds: Option<Seeds>,
    /// Play worlds that nobody has seen before for so many minutes, and print a summary
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["seed", "seeds"])]
    soak: Option<u64>,
    /// Number of nodes [default: 5; 3 to 7 in turn for many worlds]
    #[arg(long)]
    nodes: Option<usize>,
    /// Minutes with faults [default: 10; 1 for many worlds]
    #[arg(long)]
    minutes: Option<f64>,
    /// Kinds of faults that exist, such as cut,pause [default: the seed decides]
    #[arg(long, value_delimiter = ',', value_name = "KINDS", value_parser = FaultKind::named)]
    faults: Option<Vec<FaultKind>>,
    /// Numbers of the faults that happen, such as 1,4; none with an empty list
    #[arg(long, value_name = "NUMBERS")]
    only: Option<String>,
    /// Print only the result
    #[arg(long, short)]
    quiet: bool,
    /// Play on after a failure, and count the failures by rule
    #[arg(long)]
    keep_going: bool,
    /// Write the trace of the run to a file, a JSON document on each line
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Check traces of the simulator or of daemons; several files if they are of nodes on one
    /// machine
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with_all = ["seeds", "table"])]
    check: Vec<PathBuf>,
    /// Measure what is promised: all of it, or parts such as detection,traffic
    #[arg(long, value_name = "PARTS", num_args = 0..=1, value_delimiter = ',',
          default_missing_value = "all", conflicts_with = "seeds")]
    table: Option<Vec<String>>,
    /// Number of worlds that each measurement of the table plays
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    samples: u64,
}

/// From the first up to, and without, the last.
#[derive(Clone, Copy, Debug)]
struct Seeds(u64, u64);

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Seeds, String> {
        let range = text.split_once("..");
        let range = range.and_then(|(from, to)| Some(Seeds(from.parse().ok()?, to.parse().ok()?)));
        let range = range.filter(|Seeds(from, to)| from < to);
        range.ok_or_else(|| format!("{text:?} is no range such as 1..1001"))
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let is_well = if !args.check.is_empty() {
        check_traces(&args.check)
    } else if let Some(parts) = &args.table {
        measure::print(parts, args.samples)
    } else if let Some(minutes) = args.soak {
        // Seeds begin where the clock is, so that every soak plays new ones.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let seeds = Seeds(since.as_secs() * 1_000, u64::MAX);
        play_many(&args, seeds, Duration::from_secs(minutes * 60))
    } else if let Some(seeds) = args.seeds {
        play_many(&args, seeds, Duration::MAX)
    } else {
        play_one(&args)
    };
    match is_well {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Args {
    fn plan(&self, seed: u64, nodes: usize, minutes: f64) -> Result<Plan> {
        let lasts = millis((self.minutes.unwrap_or(minutes) * 60_000.0) as u64);
        let plan = Plan::draw(seed, nodes, lasts, self.faults.as_deref());
        let Some(only) = &self.only else {
            return Ok(plan);
        };
        let numbers = only.split(',').map(str::trim).filter(|number| !number.is_empty());
        let numbers: Result<Vec<usize>, _> = numbers.map(str::parse).collect();
        Ok(plan.with_only(numbers.with_context(|| format!("{only:?} is no list of numbers"))?))
    }

    /// The command that plays this plan.
    fn command(&self, plan: &Plan) -> String {
        let minutes = plan.lasts.as_secs_f64() / 60.0;
        let (nodes, seed) = (plan.nodes, plan.seed);
        let mut command = format!("cargo sim -- --nodes {nodes} --seed {seed} --minutes {minutes}");
        if let Some(kinds) = &self.faults {
            let _ = write!(command, " --faults {}", names(kinds));
        }
        if let Some(chosen) = &plan.chosen {
            let numbers: Vec<String> = chosen.iter().map(usize::to_string).collect();
            let _ = write!(command, " --only '{}'", numbers.join(","));
        }
        command
    }
}

fn names(kinds: &[FaultKind]) -> String {
    let names: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
    names.join(",")
}

fn check_traces(files: &[PathBuf]) -> Result<bool> {
    let read = |file: &PathBuf| -> Result<Vec<TraceLine>> {
        let name = file.display();
        let text = fs::read_to_string(file).with_context(|| format!("could not read {name}"))?;
        let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
        let parse = |(number, line)| {
            let number = number + 1;
            serde_json::from_str(line)
                .with_context(|| format!("{name}:{number} is no line of a trace"))
        };
        lines.map(parse).collect()
    };
    let report = trace::check(files.iter().map(read).collect::<Result<_>>()?);
    println!("{report}");
    Ok(report.findings.is_empty())
}

// One world.

fn play_one(args: &Args) -> Result<bool> {
    let plan = args.plan(args.seed, args.nodes.unwrap_or(5), 10.0)?;
    let recording = match args.trace.is_none() && args.quiet {
        true => Recording::Nothing,
        false => Recording::Everything,
    };
    if !args.quiet {
        println!("seed {}, {} nodes, {} s of faults\n\nbundles", plan.seed, plan.nodes, plan.lasts);
        for (descriptor, program) in &plan.bundles {
            let exclusive = if descriptor.exclusive { ", exclusive" } else { "" };
            let (name, system, start) = (&descriptor.name, &descriptor.system, &program.start);
            println!(
                "  {name}  system {system}{exclusive}, start {start:?}, then {:?}",
                program.exits
            );
        }
        println!("\nfaults");
        print_faults(&plan);
        println!("\ntimeline (seconds, node, what)");
    }
    let cpu = CpuTime::start();
    let report = run(&plan, recording, None);
    if let Some(file) = &args.trace {
        let lines: Result<Vec<String>, _> =
            report.trace.iter().map(serde_json::to_string).collect();
        let text = lines.context("a trace line is no JSON")?.join("\n") + "\n";
        fs::write(file, text).with_context(|| format!("could not write {}", file.display()))?;
    }
    report.timeline.iter().for_each(|line| println!("{line}"));
    println!(
        "\n{} nodes, {:.1} min each, {} steps in {:.2} s: {:.0} node-hours per CPU-minute. \
         Fingerprint {:016x}.",
        plan.nodes,
        report.node_time.as_secs_f64() / plan.nodes as f64 / 60.0,
        report.steps,
        cpu.elapsed().as_secs_f64(),
        cpu.node_hours_per_minute(report.node_time),
        report.fingerprint
    );
    let Some(violation) = report.violations.first() else {
        println!("None of {} rules was broken.", all_rules().len());
        return Ok(true);
    };
    explain(args, &plan, violation);
    Ok(false)
}

fn print_faults(plan: &Plan) {
    for (number, fault) in plan.chosen_faults() {
        println!("{number:>4}  {fault}");
    }
}

/// A failure is made smaller by playing its world at most so often again.
const SHRINK_TRIES_MAX: usize = 60;

/// Says what was broken, how to see it again, and with how few faults.
fn explain(args: &Args, plan: &Plan, violation: &Violation) {
    println!("\nBroken at {} s: {}\n  {}", violation.at, violation.rule, violation.what);
    println!("\nSee it again:\n  {}", args.command(plan));
    let small = plan.shrink(SHRINK_TRIES_MAX, |smaller| {
        let again = run(smaller, Recording::Nothing, None);
        again.violations.first().is_some_and(|found| found.rule == violation.rule)
    });
    let count = small.chosen_faults().count();
    if count < plan.chosen_faults().count() {
        println!("\nOf the faults {count} are enough:");
        print_faults(&small);
        println!("  {}", args.command(&small));
    }
    let seconds = plan.lasts.as_millis() / 1_000;
    println!(
        "\nOnce it is fixed, add it to crates/core/sim/seeds.txt:\n  {} {} {seconds} {}",
        plan.seed,
        plan.nodes,
        names(&plan.kinds)
    );
}

// Many worlds.

/// Every twentieth world is played twice and must come to the same.
const TWICE_EVERY: u64 = 20;
const SHOWN_PER_RULE: usize = 5;
/// With at least this many worlds everything must have been reached.
const REACH_ALL: u64 = 1_000;

#[derive(Default)]
struct Summary {
    seeds: u64,
    steps: u64,
    node_time: Duration,
    coverage: Coverage,
    failures: Vec<(Plan, Violation)>,
    /// Of all worlds together, in whatever order they were played.
    fingerprint: u64,
}

fn play_many(args: &Args, Seeds(from, to): Seeds, limit: Duration) -> Result<bool> {
    args.plan(from, 3, 1.0)?;
    let cpu = CpuTime::start();
    let (stop, summary) = (AtomicBool::new(false), Mutex::new(Summary::default()));
    on_all_cores(from, to, |seed| {
        if stop.load(Ordering::Relaxed) || cpu.wall.elapsed() >= limit {
            return false;
        }
        let is_well = play_into(args, seed, &summary);
        stop.fetch_or(!is_well && !args.keep_going, Ordering::Relaxed);
        true
    });
    let summary = summary.into_inner().unwrap_or_else(PoisonError::into_inner);
    // A change that only moves code leaves this number as it is.
    println!("fingerprint {:016x}", summary.fingerprint);
    println!(
        "{} seeds, {} rules, {:.0} node-hours, {} steps in {:.0} s: {:.0} node-hours per CPU-minute, \
         {} failed.",
        summary.seeds,
        all_rules().len(),
        summary.node_time.as_secs_f64() / 3_600.0,
        summary.steps,
        cpu.wall.elapsed().as_secs_f64(),
        cpu.node_hours_per_minute(summary.node_time),
        summary.failures.len()
    );
    if !args.quiet {
        let reached = summary.coverage.0.iter();
        reached.for_each(|(label, times)| println!("  {times:>8}  {label}"));
    }
    if let Some((plan, violation)) = summary.failures.first() {
        match args.keep_going {
            true => count_failures(&summary.failures),
            false => explain(args, plan, violation),
        }
        return Ok(false);
    }
    let missing = missing_coverage(&summary.coverage);
    if summary.seeds < REACH_ALL || args.faults.is_some() || missing.is_empty() {
        return Ok(true);
    }
    println!(
        "\nReached too seldom, so the rules about it prove nothing:\n  {}",
        missing.join("\n  ")
    );
    Ok(false)
}

/// Plays a world and adds it to the summary. False if a rule was broken.
fn play_into(args: &Args, seed: u64, summary: &Mutex<Summary>) -> bool {
    let nodes = args.nodes.unwrap_or(3 + (seed % 5) as usize);
    let Ok(plan) = args.plan(seed, nodes, 1.0) else {
        return false;
    };
    let report = run(&plan, Recording::Nothing, None);
    let mut violation = report.violations.first().cloned();
    if violation.is_none() && seed.is_multiple_of(TWICE_EVERY) {
        violation = compare_runs(&plan, &report);
    }
    let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
    summary.seeds += 1;
    summary.steps += report.steps;
    summary.node_time += report.node_time;
    summary.coverage.add(&report.coverage);
    summary.fingerprint = summary.fingerprint.wrapping_add(report.fingerprint);
    let is_well = violation.is_none();
    summary.failures.extend(violation.map(|violation| (plan, violation)));
    is_well
}

/// Plays the same world again, as it was and with right wall clocks.
fn compare_runs(plan: &Plan, first: &Report) -> Option<Violation> {
    let at = Moment::ZERO;
    let again = run(plan, Recording::Nothing, None).fingerprint;
    if again != first.fingerprint {
        let (rule, first) = ("a seed is always the same run", first.fingerprint);
        let what = format!("the seed ran to {first:016x} and then to {again:016x}");
        return Some(Violation { rule, at, what });
    }
    if !plan.sets_wall_clocks() {
        return None;
    }
    let calm = run(&plan.without_wall_clocks(), Recording::Nothing, None);
    let same = compare_decisions(&calm.decisions, &first.decisions, first.clocks_apart);
    let rule = "no decision depends on wall clocks";
    same.err().map(|what| Violation { rule, at, what })
}

fn count_failures(failures: &[(Plan, Violation)]) {
    let mut rules: SortedMap<&str, Vec<&(Plan, Violation)>> = SortedMap::new();
    for failure in failures {
        rules.entry(failure.1.rule).or_default().push(failure);
    }
    for (rule, broken) in rules {
        println!("\nbroken {} times: {rule}", broken.len());
        for (plan, violation) in broken.iter().take(SHOWN_PER_RULE) {
            let (seed, nodes, at) = (plan.seed, plan.nodes, violation.at);
            println!("  seed {seed} nodes {nodes} at {at}: {}", violation.what);
        }
    }
}
