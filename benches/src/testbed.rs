//! Starts any orchestrator, and judges it from outside, by the process table.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::thread::sleep;
use std::time::{Duration, Instant};

use conduct_model::{SortedMap, SortedSet};
use conduct_tests::{all_programs, holds, is_alive, kill, run, unmount_below, within};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{MEBIBYTE, say, size};

/// An instance is `busybox sleep SECONDS`. No other process on the machine has this number.
pub(crate) static SECONDS: LazyLock<String> =
    LazyLock::new(|| (1_000_000 + std::process::id()).to_string());

/// The work that follows a start ends within this time.
pub(crate) const REST: Duration = Duration::from_secs(4);
pub(crate) const IDLE_SPAN: Duration = Duration::from_secs(20);
const START_TIME_MAX: Duration = Duration::from_secs(900);
const END_TIME_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Each poll looks at so many of the newest processes, and at so many others in turn.
const POLLED_PROCESSES: usize = 16;
/// After so many polls, a list of all processes finds those that the polls have missed.
const POLLS_PER_LIST: usize = 32;
/// The unit of processor time in `/proc/PID/stat`.
const TICK_MILLIS: u64 = 10;
const ANY_CHILD: Pid = Pid::from_raw(-1);

/// A folder, and all processes that start while it exists. Both are removed at the end.
pub(crate) struct Testbed {
    folder: TempDir,
    /// A shell can leave children to this program, such as a `tee` for its output.
    inherited: SortedSet<u32>,
}

#[derive(Clone, Copy)]
pub(crate) struct Cost {
    pub core_percent: f64,
    /// PSS: processes that share a page each count their part of it.
    pub mebibytes: f64,
}

pub(crate) struct Idle {
    /// All processes but the instances.
    pub total: Cost,
    pub daemons: Vec<Cost>,
}

struct Process {
    pid: u32,
    /// The processor time of its children that have ended.
    children_time: Duration,
}

impl Testbed {
    pub(crate) fn new() -> Testbed {
        // Daemons and shims leave their parents. This keeps them among our descendants.
        set_child_subreaper(true).expect("Linux has subreapers");
        let folder = tempfile::tempdir().expect("a folder");
        // Instances run as other users.
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).expect("it is ours");
        let mut testbed = Testbed { folder, inherited: SortedSet::new() };
        testbed.inherited = testbed.processes().iter().map(|it| it.pid).collect();
        testbed
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        let file = self.folder().join(name);
        fs::create_dir_all(file.parent().expect("it is in the folder")).expect("a folder");
        fs::write(file, text).expect("a file");
    }

    /// Spaces separate the words of `line`. It runs in the folder, with our programs on its `PATH`.
    pub(crate) fn command(&self, line: &str) -> Command {
        let ours = std::path::absolute(all_programs()).expect("a folder");
        let path = format!("{}:{}", ours.display(), std::env::var("PATH").unwrap_or_default());
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().expect("a program"));
        command.args(words).current_dir(self.folder()).env_clear();
        command.env("HOME", self.folder()).env("PATH", path);
        command
    }

    /// Returns the output of a command that must succeed.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        run(&mut self.command(line)).ok().trim().to_owned()
    }

    #[track_caller]
    pub(crate) fn shell(&self, script: &str) {
        run(self.command("sh -ec").arg(script)).ok();
    }

    /// Starts a server whose output goes to the file `log`. Returns its pid.
    pub(crate) fn spawn(&self, line: &str, log: &str) -> u32 {
        let log = File::create(self.folder().join(log)).expect("a file");
        let mut command = self.command(line);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a file")).stderr(log);
        command.spawn().map_or_else(|error| panic!("{line}: {error}"), |child| child.id())
    }

    /// Runs a command that waits for the end of other processes. Those have become our children, so
    /// they are reaped meanwhile. The error is its output.
    pub(crate) fn run_reaping(&self, line: &str) -> Result<(), String> {
        let pid = Pid::from_raw(self.spawn(line, "command.log") as i32);
        loop {
            match waitpid(ANY_CHILD, None).map_err(|errno| errno.to_string())? {
                status if status.pid() != Some(pid) => {}
                WaitStatus::Exited(_, 0) => return Ok(()),
                _ => return Err(self.read("command.log")),
            }
        }
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder().join(name)).expect("a file")
    }

    fn processes(&self) -> Vec<Process> {
        let mut children = SortedMap::<u32, Vec<Process>>::new();
        for pid in pids().filter(|pid| !self.inherited.contains(pid)) {
            if let Some((parent, process)) = read_process(pid) {
                children.entry(parent).or_default().push(process);
            }
        }
        let mut found = Vec::new();
        let mut pending = children.remove(&std::process::id()).unwrap_or_default();
        while let Some(process) = pending.pop() {
            pending.extend(children.remove(&process.pid).unwrap_or_default());
            found.push(process);
        }
        found
    }

    /// The time from the call of `cause` until `count` more instances exist.
    ///
    /// The polls share the processors with the product, so each reads only a few names.
    pub(crate) fn time_starts(&self, count: usize, cause: impl FnOnce() + Send) -> Duration {
        let mut last_pid = newest_pid();
        let mut known: SortedSet<u32> = pids().collect();
        let own = self.processes().into_iter().map(|it| it.pid).filter(|pid| !is_instance(*pid));
        let mut candidates: Vec<Candidate> = own.filter_map(Candidate::open).collect();
        candidates.sort_by_key(|it| it.pid);
        known.extend(candidates.iter().map(|it| it.pid));
        std::thread::scope(|scope| {
            let began = Instant::now();
            let mut cause = Some(scope.spawn(cause));
            let (mut found, mut poll) = (0, 0);
            while found < count {
                assert!(began.elapsed() < START_TIME_MAX, "{found} of {count} instances started");
                if let Some(ended) = cause.take_if(|it| it.is_finished()) {
                    ended.join().expect("the request succeeds");
                }
                sleep(POLL_INTERVAL);
                poll += 1;

                // The kernel gives out a pid before it shows the process, so recent ones are tried
                // again. Most of them are threads, which have no clock of a process.
                let newest = newest_pid();
                let first = last_pid.min(newest.saturating_sub(POLLED_PROCESSES as u32)) + 1;
                last_pid = newest;
                let recent: Vec<u32> = match poll % POLLS_PER_LIST {
                    0 => pids().collect(),
                    _ => (first..=newest).filter(|pid| has_clock(*pid)).collect(),
                };
                let new = recent.into_iter().filter(|pid| known.insert(*pid));
                candidates.extend(new.filter_map(Candidate::open));

                let (total, mut place) = (candidates.len(), 0);
                let turns = total.div_ceil(POLLED_PROCESSES);
                candidates.retain_mut(|it| {
                    place += 1;
                    let is_new = place + POLLED_PROCESSES > total;
                    if !(is_new || it.is_runc || place % turns == poll % turns) {
                        return true;
                    }
                    let has_started = it.has_started();
                    found += usize::from(has_started == Some(true));
                    has_started == Some(false)
                });
            }
            began.elapsed()
        })
    }

    /// What the product costs while it only keeps `instances` running. `daemons` are also measured
    /// one by one.
    pub(crate) fn idle(&self, instances: usize, daemons: &[u32]) -> Idle {
        let sample = || {
            let (began, mut own) = (Instant::now(), self.processes());
            let all = own.len();
            own.retain(|it| !is_instance(it.pid));
            assert_eq!(all - own.len(), instances, "the instances among the product's processes");
            let total: Duration = own.iter().map(|it| own_time(it.pid) + it.children_time).sum();
            let each: Vec<Duration> = daemons.iter().map(|pid| own_time(*pid)).collect();
            (began, own, total, each)
        };
        sleep(REST);
        let (began, _, total_before, each_before) = sample();
        sleep(IDLE_SPAN);
        let (ended, own, total, each) = sample();
        assert!(daemons.iter().all(|pid| is_alive(u64::from(*pid))), "a daemon has ended");
        let cost = |used: Duration, mebibytes: f64| Cost {
            core_percent: used.div_duration_f64(ended - began) * 100.0,
            mebibytes,
        };
        let memory: f64 = own.iter().map(|it| pss_mebibytes(it.pid)).sum();
        let daemon = |at: usize| cost(each[at] - each_before[at], pss_mebibytes(daemons[at]));
        let idle = Idle {
            total: cost(total.saturating_sub(total_before), memory),
            daemons: (0..daemons.len()).map(daemon).collect(),
        };
        let hold = size("CONDUCT_HOLD", 0);
        if hold > 0 {
            say(&format!("It stays for {hold} s, with HOME={}", self.folder().display()));
            sleep(Duration::from_secs(hold as u64));
        }
        idle
    }

    /// Waits a while until no process has this argument. It does not panic, so `drop` can call it.
    pub(crate) fn wait_until_none_has(&self, argument: &str) {
        let began = Instant::now();
        let has_it = |it: &Process| command_line(it.pid).split('\0').any(|word| word == argument);
        while self.processes().iter().any(has_it) && began.elapsed() < END_TIME_MAX {
            sleep(Duration::from_millis(100));
        }
    }

    pub(crate) fn kill_all(&self) {
        let began = Instant::now();
        loop {
            let left = self.processes();
            if left.is_empty() {
                return;
            }
            if began.elapsed() > END_TIME_MAX {
                return say(&format!("warning: {} processes do not end", left.len()));
            }
            left.iter().for_each(|it| kill(it.pid, "KILL"));
            sleep(Duration::from_millis(20));
            let reap = || waitpid(ANY_CHILD, Some(WaitPidFlag::WNOHANG));
            while reap().is_ok_and(|status| status != WaitStatus::StillAlive) {}
        }
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        self.kill_all();
        unmount_below(self.folder());
        set_child_subreaper(false).expect("it has worked before");
    }
}

/// A process that can still become an instance, by `exec`.
struct Candidate {
    pid: u32,
    name: File,
    /// `runc init` can wait for a long time before it runs the program.
    is_runc: bool,
}

impl Candidate {
    fn open(pid: u32) -> Option<Candidate> {
        let name = File::open(format!("/proc/{pid}/comm")).ok()?;
        Some(Candidate { pid, name, is_runc: false })
    }

    /// `None` if the process has ended.
    fn has_started(&mut self) -> Option<bool> {
        let mut name = [0; 16];
        self.name.read_at(&mut name, 0).ok()?;
        self.is_runc = name.starts_with(b"runc");
        let is_busybox = name.starts_with(b"busybox") || name.starts_with(b"sleep");
        Some(is_busybox && is_instance(self.pid))
    }
}

pub(crate) fn instances() -> Vec<u32> {
    pids().filter(|pid| is_instance(*pid)).collect()
}

/// For thousands of instances. It is less exact than [`Testbed::time_starts`], and opens few files.
pub(crate) fn wait_instances(count: usize) {
    within(START_TIME_MAX, "all instances exist", || {
        let began = Instant::now();
        let found = instances().len();
        if found < count {
            // The search takes at most a tenth of a core.
            sleep(began.elapsed() * 9);
        }
        holds(found >= count, format!("{found} of {count}"))
    });
}

fn is_instance(pid: u32) -> bool {
    let line = command_line(pid);
    let rest = line.split_once('\0').and_then(|(_, rest)| rest.strip_prefix("sleep\0"));
    rest.and_then(|it| it.strip_suffix('\0')) == Some(SECONDS.as_str())
}

fn command_line(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").expect("/proc is mounted");
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
}

fn newest_pid() -> u32 {
    let load = fs::read_to_string("/proc/loadavg").expect("/proc is mounted");
    load.trim_end().rsplit(' ').next().and_then(|it| it.parse().ok()).expect("a pid")
}

/// A process with the pid of its parent.
fn read_process(pid: u32) -> Option<(u32, Process)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // `ppid`, `cutime` and `cstime`, counted from the third field, `state`.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').take(15).collect();
    let ticks = |at: usize| fields.get(at)?.parse::<u64>().ok();
    let children_time = Duration::from_millis((ticks(13)? + ticks(14)?) * TICK_MILLIS);
    Some((fields[1].parse().ok()?, Process { pid, children_time }))
}

fn has_clock(pid: u32) -> bool {
    clock_getcpuclockid(Pid::from_raw(pid as i32)).is_ok()
}

/// Exact to nanoseconds, and with the threads that have ended. Zero if the process is gone.
fn own_time(pid: u32) -> Duration {
    let time = clock_getcpuclockid(Pid::from_raw(pid as i32)).and_then(clock_gettime);
    time.map_or(Duration::ZERO, Duration::from)
}

fn pss_mebibytes(pid: u32) -> f64 {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let field = text.lines().find_map(|line| line.strip_prefix("Pss:")?.strip_suffix("kB"));
    field.map_or(0.0, |it| it.trim().parse::<f64>().expect("a number") * 1024.0 / MEBIBYTE)
}
