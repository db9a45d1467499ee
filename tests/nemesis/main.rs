//! Five real daemons under load, while a seeded nemesis causes faults: `cargo xtask chaos MINUTES`.
//!
//! One fault follows the other. After each, the cluster has to converge and pass all checks.
//! A new fault is a function and its line in [`FAULTS`].
#![expect(clippy::print_stdout, reason = "the program prints its results")]
#![expect(clippy::unwrap_used, reason = "all of it is a test")]

mod clients;
mod faults;
mod network;
mod recording;
mod site;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use conduct_model::Happening;
use conduct_tests::figures::resident_bytes;
use conduct_tests::history::{self, Access, SAMPLES_MIN, Scale, Violation};
use conduct_tests::{images, run};
use nix::sys::signal::{SigHandler, Signal, signal};

use clients::{begin_since_boot, now};
use faults::{FAULTS, Fault, Step};
use network::NODES;
use site::{CONVERGENCE_TIME_MAX, IS_INTERRUPTED, Site, wait};

const USAGE: &str = "usage: cargo xtask chaos MINUTES [--seed N] [--faults a,b] \
    [--other-build DIR] [--record FILE]";

const TRACE_CHECK_INTERVAL: Duration = Duration::from_secs(120);
/// Younger lines are not checked yet: another node may still have to write one that came before.
const TRACE_LAG: Duration = Duration::from_secs(1);
/// The timeline of a failure shows so much before and after its first violation.
const TIMELINE_TIME: Duration = Duration::from_secs(30);
const EVENTS_SHOWN_MAX: usize = 120;
const VIOLATIONS_SHOWN_MAX: usize = 10;
/// What is measured of each daemon after each fault, and how much of its growth is noise.
const COSTS: [(&str, u64); 2] = [("MiB of memory", 8), ("open files", 16)];

struct Options {
    minutes: u64,
    seed: u64,
    faults: Vec<Fault>,
    other_build: Option<PathBuf>,
    record: Option<PathBuf>,
}

fn parse(mut words: impl Iterator<Item = String>) -> Option<Options> {
    let seed = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut options =
        Options { minutes: 0, seed, faults: FAULTS.to_vec(), other_build: None, record: None };
    while let Some(word) = words.next() {
        match word.as_str() {
            "--seed" => options.seed = words.next()?.parse().ok()?,
            "--faults" => {
                let find = |name: &str| FAULTS.iter().find(|it| it.name == name).copied();
                options.faults = words.next()?.split(',').map(find).collect::<Option<_>>()?;
            }
            "--other-build" => options.other_build = Some(words.next()?.into()),
            "--record" => options.record = Some(words.next()?.into()),
            minutes => options.minutes = minutes.parse().ok()?,
        }
    }
    (options.minutes > 0 || options.record.is_some()).then_some(options)
}

fn names(faults: &[Fault]) -> String {
    Vec::from_iter(faults.iter().map(|it| it.name)).join(",")
}

extern "C" fn interrupt(_: i32) {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
}

fn main() -> ExitCode {
    let Some(options) = parse(std::env::args().skip(1)) else {
        println!("{USAGE}\nfaults: {}", names(FAULTS));
        return ExitCode::FAILURE;
    };
    if !images::available() {
        return ExitCode::FAILURE;
    }
    // Control groups are named by the addresses of nodes, which are the same in each run.
    let lock = File::create(images::cache().join("nemesis.lock")).unwrap();
    lock.try_lock().expect("no other nemesis runs on this machine");
    let mut folder = tempfile::Builder::new().prefix("nemesis").tempdir().unwrap();
    let site = Site::new(folder.path());
    for kind in [Signal::SIGINT, Signal::SIGTERM] {
        #[expect(unsafe_code, reason = "containers would outlive a run that a signal ends")]
        // SAFETY: the handler only sets an atomic flag.
        let before = unsafe { signal(kind, SigHandler::Handler(interrupt)) };
        before.unwrap();
    }
    println!("seed {}, logs in {}", options.seed, folder.path().display());
    let step = (now(), "the start of the cluster".to_owned());
    let mut soak = Soak { options, site, step, violations: Vec::new(), costs: Vec::new() };
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| soak.play())) else {
        return ExitCode::SUCCESS;
    };
    folder.disable_cleanup(true);
    let text = panic.downcast_ref::<String>().map(String::as_str);
    soak.explain(text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic"));
    ExitCode::FAILURE
}

struct Soak {
    options: Options,
    site: Site,
    /// When the current step has begun, and its name.
    step: (Duration, String),
    violations: Vec<Violation>,
    /// The [`COSTS`] of each daemon, at the start and after each fault.
    costs: Vec<[[u64; NODES]; 2]>,
}

impl Soak {
    fn play(&mut self) {
        let Options { minutes, seed, faults, other_build, record } = &mut self.options;
        let with_clocks = record.is_none() && faults.iter().any(|it| it.name == "clock");
        self.site.start(other_build.as_deref(), with_clocks);
        if let Some(file) = record {
            self.step = (now(), "the recording".to_owned());
            return recording::record(&mut self.site, file);
        }
        let mut left_out = String::new();
        faults.retain(|fault| {
            let why = fault.obstacle(&self.site);
            left_out.extend(why.map(|why| format!("left out: {}, because {why}\n", fault.name)));
            why.is_none()
        });
        print!("{left_out}");
        assert!(!faults.is_empty(), "none of the faults can be caused here");
        let (seed, end) = (*seed, now() + Duration::from_secs(*minutes * 60));
        let (mut counts, mut traces_checked_at) = (BTreeMap::new(), now());
        self.measure();
        for number in (0..).take_while(|_| now() < end) {
            let mut step = Step::draw(seed, &self.options.faults, number);
            self.step = (now(), format!("step {number}, {}", step.fault.name));
            self.site.note(&self.step.1);
            step.play(&mut self.site);
            self.site.converge();
            *counts.entry(step.fault.name).or_insert(0_u32) += 1;
            self.measure();
            if now() > traces_checked_at + TRACE_CHECK_INTERVAL {
                self.check_traces();
                traces_checked_at = now();
            }
            self.check();
        }
        self.step = (now(), "the last checks".to_owned());
        wait(CONVERGENCE_TIME_MAX, "the last requests have ended", || self.site.clients.stop());
        self.site.converge();
        site::pause(TRACE_LAG);
        let traces = self.check_traces();
        self.check_costs();
        self.check();
        println!("\nNo violation in {:.0?} with seed {seed}.\nfaults: {counts:?}", now());
        println!("{left_out}traces: {traces}");
        self.print_totals();
    }

    fn measure(&mut self) {
        let pids: [u32; NODES] = std::array::from_fn(|node| self.site.nodes[node].pid());
        let files = |pid: u32| fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64;
        self.costs.push([pids.map(|pid| resident_bytes(pid) >> 20), pids.map(files)]);
    }

    /// Ends the run if this or an earlier check has found a violation.
    fn check(&mut self) {
        self.violations.extend(history::check(&self.site.clients.history()));
        let mut grep = Command::new("grep");
        grep.args(["-rsI", "-e", "panicked", "-e", "trace ended", "--include=*.log"]);
        let found = run(grep.args(["--exclude-dir=images", "."]).current_dir(&self.site.folder));
        self.violations.extend(found.stdout.lines().map(|it| (now(), format!("in a log: {it}"))));
        assert!(self.violations.is_empty(), "{} violations", self.violations.len());
    }

    /// Returns a summary.
    fn check_traces(&mut self) -> String {
        let end = (begin_since_boot() + now() - TRACE_LAG).as_millis() as u64;
        let mut traces = Vec::from_iter((0..NODES).map(|node| self.site.trace(node)));
        assert!(traces.iter().all(|it| !it.is_empty()), "a daemon has written no trace");
        traces.push(self.site.marks.clone());
        traces.iter_mut().for_each(|trace| trace.retain(|line| line.at_ms <= end));
        let report = conduct_sim::trace::check(traces);
        let summary = format!("{} lines, {} starts of instances", report.lines, report.instances);
        let findings = report.findings.into_iter();
        self.violations.extend(findings.map(|(at_ms, text)| (time_of(at_ms), text)));
        summary
    }

    fn check_costs(&mut self) {
        for (kind, (unit, slack)) in COSTS.into_iter().enumerate() {
            let greatest = self.costs.iter().map(|it| it[kind].into_iter().max().unwrap());
            if let Some((early, late)) = history::growth(&Vec::from_iter(greatest), slack) {
                let text = format!("the largest daemon has grown from {early} to {late} {unit}");
                self.violations.push((now(), text));
            }
        }
    }

    fn print_totals(&self) {
        let history = self.site.clients.history();
        let (pages, accesses, scales) = (&history.pages, &history.accesses, &history.scales);
        let failed = pages.iter().filter(|it| it.outcome.is_err()).count();
        println!("pages: {} answered, {failed} failed where that is allowed", pages.len() - failed);
        let done = accesses.iter().filter(|it| it.outcome.is_ok()).count();
        let writes = accesses.iter().filter(|it| matches!(it.outcome, Ok(Access::Wrote { .. })));
        let (writes, failed) = (writes.count(), accesses.len() - done);
        println!("database: {writes} writes, {} reads, {failed} failed", done - writes);
        let changes = scales.iter().filter(|it| matches!(it.1, Scale::Acknowledged(_))).count();
        println!("changes: {changes} acknowledged during faults");
        let (first, last) = (self.costs[0], self.costs[self.costs.len() - 1]);
        for (kind, (unit, _)) in COSTS.into_iter().enumerate() {
            println!("{unit}: {:?} at the start, {:?} at the end", first[kind], last[kind]);
        }
        if self.costs.len() < SAMPLES_MIN {
            println!("Their growth was not judged: that takes {SAMPLES_MIN} faults.");
        }
    }

    /// Prints faults, violations and the events of all nodes as one timeline.
    fn explain(&mut self, failure: &str) {
        if self.violations.is_empty() {
            self.violations = history::check(&self.site.clients.history());
        }
        self.violations.sort();
        let focus = self.violations.first().map_or(self.step.0, |it| it.0);
        let mut events: Vec<(Duration, String)> = Vec::new();
        for node in 0..self.site.nodes.len() {
            events.extend(self.site.trace(node).into_iter().filter_map(|line| match line.what {
                Happening::Published { text, .. } => {
                    Some((time_of(line.at_ms), format!("    n{}  {text}", node + 1)))
                }
                _ => None,
            }));
        }
        events.retain(|(at, _)| at.abs_diff(focus) < TIMELINE_TIME);
        events.sort_by_key(|(at, _)| at.abs_diff(focus));
        events.truncate(EVENTS_SHOWN_MAX);
        let notes = self.site.notes.iter().filter(|(at, _)| *at + TIMELINE_TIME > focus);
        let violations = self.violations.iter().take(VIOLATIONS_SHOWN_MAX);
        events.extend(notes.cloned());
        events.extend(violations.map(|(at, text)| (*at, format!("VIOLATION  {text}"))));
        events.sort_by_key(|(at, _)| *at);
        println!("\ntimeline (seconds, what)");
        events.iter().for_each(|(at, text)| println!("{:9.3}  {text}", at.as_secs_f64()));
        let Options { minutes, seed, faults, other_build, record } = &self.options;
        let mut again = format!("{minutes} --seed {seed} --faults {}", names(faults));
        again.extend(other_build.iter().map(|it| format!(" --other-build {}", it.display())));
        again.extend(record.iter().map(|it| format!(" --record {}", it.display())));
        println!("\nFailed at {:.3} s in {}: {failure}", now().as_secs_f64(), self.step.1);
        println!("Logs and traces: {}", self.site.folder.display());
        println!("The same faults again: cargo xtask chaos {again}");
    }
}

fn time_of(trace_millis: u64) -> Duration {
    Duration::from_millis(trace_millis).saturating_sub(begin_since_boot())
}
