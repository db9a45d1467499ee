//! Chaos test that injects seeded random faults into seven real daemons under load. Run it with
//! `cargo xtask chaos MINUTES`.
//!
//! Each step injects one fault, or two that overlap. After each step, the cluster must converge and
//! pass all checks. To add a fault, write a function and list it in [`FAULTS`].
#![expect(clippy::print_stdout, reason = "results go to stdout")]
#![expect(clippy::unwrap_used, reason = "test code")]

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

use conduct_model::TraceEvent;
use conduct_tests::history::{self, Access, SAMPLES_MIN, Scale, Violation};
use conduct_tests::measurements::resident_bytes;
use conduct_tests::{images, run};
use nix::sys::signal::{SigHandler, Signal, signal};

use clients::{now, uptime_at_start};
use faults::{FAULTS, Fault, Step};
use network::NODES;
use site::{CONVERGENCE_TIMEOUT, IS_INTERRUPTED, Site, wait};

const USAGE: &str = "usage: cargo xtask chaos MINUTES [--seed N] [--faults a,b] \
    [--other-build DIR] [--record FILE]";

const TRACE_CHECK_INTERVAL: Duration = Duration::from_secs(120);
/// Minimum age of a trace line before it is checked. The delay gives all nodes time to write their
/// earlier lines, so that events are checked in order.
const TRACE_LAG: Duration = Duration::from_secs(1);
/// How much time before and after the first violated guarantee is shown in the timeline of a failed
/// run.
const TIMELINE_WINDOW: Duration = Duration::from_secs(30);
const EVENTS_SHOWN_MAX: usize = 120;
const VIOLATIONS_SHOWN_MAX: usize = 10;
/// The resources that are measured on each daemon after every fault to detect leaks. Each comes
/// with the amount of growth that is tolerated as noise.
const RESOURCES: [(&str, u64); 2] = [("MiB of memory", 8), ("open files", 16)];

struct Options {
    minutes: u64,
    seed: u64,
    faults: Vec<Fault>,
    other_build: Option<PathBuf>,
    record: Option<PathBuf>,
}

fn parse(mut args: impl Iterator<Item = String>) -> Option<Options> {
    let seed = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut options =
        Options { minutes: 0, seed, faults: FAULTS.to_vec(), other_build: None, record: None };
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--seed" => options.seed = args.next()?.parse().ok()?,
            "--faults" => {
                let find = |name: &str| FAULTS.iter().find(|fault| fault.name == name).copied();
                options.faults = args.next()?.split(',').map(find).collect::<Option<_>>()?;
            }
            "--other-build" => options.other_build = Some(args.next()?.into()),
            "--record" => options.record = Some(args.next()?.into()),
            minutes => options.minutes = minutes.parse().ok()?,
        }
    }
    (options.minutes > 0 || options.record.is_some()).then_some(options)
}

fn names(faults: &[Fault]) -> String {
    Vec::from_iter(faults.iter().map(|fault| fault.name)).join(",")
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

    // Runs must not overlap: a node's processes are found by its address, which is the same in
    // every run.
    let lock = File::create(images::cache().join("nemesis.lock")).unwrap();
    lock.try_lock().expect("no other nemesis runs on this machine");
    let mut dir = tempfile::Builder::new().prefix("nemesis").tempdir().unwrap();
    let site = Site::new(dir.path());

    for kind in [Signal::SIGINT, Signal::SIGTERM] {
        #[expect(
            unsafe_code,
            reason = "without a signal handler, an interrupted run leaks containers"
        )]
        // SAFETY: the handler only sets an atomic flag.
        let before = unsafe { signal(kind, SigHandler::Handler(interrupt)) };
        before.unwrap();
    }

    println!("seed {}, logs in {}", options.seed, dir.path().display());
    let step = (now(), "cluster startup".to_owned());
    let mut soak = Soak { options, site, step, violations: Vec::new(), resource_usage: Vec::new() };
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| soak.run())) else {
        return ExitCode::SUCCESS;
    };

    dir.disable_cleanup(true);
    let text = panic.downcast_ref::<String>().map(String::as_str);
    soak.report_failure(
        text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic"),
    );
    ExitCode::FAILURE
}

struct Soak {
    options: Options,
    site: Site,
    /// Start time and name of the chaos test's current step.
    step: (Duration, String),
    violations: Vec<Violation>,
    /// Each daemon's usage of the resources in [`RESOURCES`], sampled at startup and after each
    /// fault.
    resource_usage: Vec<[[u64; NODES]; 2]>,
}

impl Soak {
    fn run(&mut self) {
        let Options { minutes, seed, faults, other_build, record } = &mut self.options;
        let with_clocks = record.is_none() && faults.iter().any(|fault| fault.name == "clock");
        self.site.start(other_build.as_deref(), with_clocks);
        if let Some(file) = record {
            self.step = (now(), "the recording".to_owned());
            return recording::record(&mut self.site, file);
        }

        let mut skipped = String::new();
        faults.retain(|fault| {
            let reason = fault.skip_reason(&self.site);
            skipped.extend(reason.map(|why| format!("skipped {}: {why}\n", fault.name)));
            reason.is_none()
        });
        print!("{skipped}");
        assert!(!faults.is_empty(), "none of the faults can be injected here");

        let seed = *seed;
        let end = now() + Duration::from_secs(*minutes * 60);
        let mut counts = BTreeMap::new();
        let mut overlaps = 0;
        let mut traces_checked_at = now();
        self.measure();
        for number in (0..).take_while(|_| now() < end) {
            let mut step = Step::generate(seed, &self.options.faults, number);
            let faults = step.faults();
            self.step = (now(), format!("step {number}, {}", names(&faults)));
            self.site.note(&self.step.1);
            step.run(&mut self.site);
            self.site.converge();
            for fault in &faults {
                *counts.entry(fault.name).or_insert(0_u32) += 1;
            }
            overlaps += faults.len() - 1;
            self.measure();
            if now() > traces_checked_at + TRACE_CHECK_INTERVAL {
                self.check_traces();
                traces_checked_at = now();
            }
            self.check();
        }

        self.step = (now(), "the final checks".to_owned());
        wait(CONVERGENCE_TIMEOUT, "all requests have finished", || self.site.clients.stop());
        self.site.converge();
        site::pause(TRACE_LAG);
        let traces = self.check_traces();
        self.check_for_leaks();
        self.check();

        println!("\nNo violation in {:.0?} with seed {seed}.\nfaults: {counts:?}", now());
        println!("steps with overlapping faults: {overlaps}");
        println!("{skipped}traces: {traces}");
        self.print_totals();
    }

    fn measure(&mut self) {
        let pids: [u32; NODES] = std::array::from_fn(|node| self.site.nodes[node].pid());
        let files = |pid: u32| fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64;
        self.resource_usage.push([pids.map(|pid| resident_bytes(pid) >> 20), pids.map(files)]);
    }

    /// Checks the client history and the logs, and panics if any violation has been found so far.
    fn check(&mut self) {
        self.violations.extend(history::check(&self.site.clients.history()));
        let mut grep = Command::new("grep");
        grep.args(["-rsI", "-e", "panicked", "-e", "tracing stopped", "--include=*.log"]);
        let found = run(grep.args(["--exclude-dir=images", "."]).current_dir(&self.site.dir));
        self.violations
            .extend(found.stdout.lines().map(|line| (now(), format!("in a log: {line}"))));
        assert!(self.violations.is_empty(), "{} violations", self.violations.len());
    }

    /// Checks the daemon traces for invariant violations and returns a summary line.
    fn check_traces(&mut self) -> String {
        let end = (uptime_at_start() + now() - TRACE_LAG).as_millis() as u64;
        let mut traces = Vec::from_iter((0..NODES).map(|node| self.site.trace(node)));
        assert!(traces.iter().all(|trace| !trace.is_empty()), "a daemon has written no trace");
        traces.push(self.site.marks.clone());
        traces.iter_mut().for_each(|trace| trace.retain(|line| line.at_ms <= end));

        let report = conduct_sim::trace::check(traces);
        let summary = format!("{} lines, {} instance starts", report.lines, report.instances);
        let findings = report.findings.into_iter();
        self.violations.extend(findings.map(|(at_ms, text)| (time_of(at_ms), text)));
        summary
    }

    fn check_for_leaks(&mut self) {
        for (kind, (unit, slack)) in RESOURCES.into_iter().enumerate() {
            let greatest =
                self.resource_usage.iter().map(|sample| sample[kind].into_iter().max().unwrap());
            if let Some((early, late)) = history::growth(&Vec::from_iter(greatest), slack) {
                let text = format!("the largest daemon has grown from {early} to {late} {unit}");
                self.violations.push((now(), text));
            }
        }
    }

    fn print_totals(&self) {
        let history = self.site.clients.history();
        let pages = &history.pages;
        let accesses = &history.accesses;
        let scales = &history.scales;
        let failed = pages.iter().filter(|page| page.outcome.is_err()).count();
        println!(
            "pages: {} succeeded, {failed} failed within allowed windows",
            pages.len() - failed
        );

        let done = accesses.iter().filter(|access| access.outcome.is_ok()).count();
        let writes =
            accesses.iter().filter(|access| matches!(access.outcome, Ok(Access::Write { .. })));
        let writes = writes.count();
        let failed = accesses.len() - done;
        println!("database: {writes} writes, {} reads, {failed} failed", done - writes);
        let changes =
            scales.iter().filter(|change| matches!(change.1, Scale::Acknowledged(_))).count();
        println!("changes: {changes} acknowledged during faults");

        let first = self.resource_usage[0];
        let last = self.resource_usage[self.resource_usage.len() - 1];
        for (kind, (unit, _)) in RESOURCES.into_iter().enumerate() {
            println!("{unit}: {:?} at the start, {:?} at the end", first[kind], last[kind]);
        }
        if self.resource_usage.len() < SAMPLES_MIN {
            println!("Skipped the leak check: it needs {SAMPLES_MIN} faults.");
        }
    }

    /// Prints faults, violations and the events of all nodes as one timeline.
    fn report_failure(&mut self, failure: &str) {
        if self.violations.is_empty() {
            self.violations = history::check(&self.site.clients.history());
        }
        self.violations.sort();
        let focus = self.violations.first().map_or(self.step.0, |violation| violation.0);

        let mut events: Vec<(Duration, String)> = Vec::new();
        for node in 0..self.site.nodes.len() {
            events.extend(self.site.trace(node).into_iter().filter_map(|line| match line.what {
                TraceEvent::Published { text, .. } => {
                    Some((time_of(line.at_ms), format!("    n{}  {text}", node + 1)))
                }
                _ => None,
            }));
        }
        events.retain(|(at, _)| at.abs_diff(focus) < TIMELINE_WINDOW);
        events.sort_by_key(|(at, _)| at.abs_diff(focus));
        events.truncate(EVENTS_SHOWN_MAX);

        let notes = self.site.notes.iter().filter(|(at, _)| *at + TIMELINE_WINDOW > focus);
        let violations = self.violations.iter().take(VIOLATIONS_SHOWN_MAX);
        events.extend(notes.cloned());
        events.extend(violations.map(|(at, text)| (*at, format!("VIOLATION  {text}"))));
        events.sort_by_key(|(at, _)| *at);

        println!("\ntimeline (seconds, event)");
        events.iter().for_each(|(at, text)| println!("{:9.3}  {text}", at.as_secs_f64()));

        let Options { minutes, seed, faults, other_build, record } = &self.options;
        let mut replay_args = format!("{minutes} --seed {seed} --faults {}", names(faults));
        replay_args
            .extend(other_build.iter().map(|path| format!(" --other-build {}", path.display())));
        replay_args.extend(record.iter().map(|path| format!(" --record {}", path.display())));
        println!("\nFailed at {:.3} s in {}: {failure}", now().as_secs_f64(), self.step.1);
        println!("Logs and traces: {}", self.site.dir.display());
        println!("To reproduce: cargo xtask chaos {replay_args}");
    }
}

fn time_of(trace_millis: u64) -> Duration {
    Duration::from_millis(trace_millis).saturating_sub(uptime_at_start())
}
