//! Differential testing: runs Compose projects under Docker Compose and conduct, and compares what
//! the containers observe. `docs/internals/testing.md` describes the format of a case.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::{run_process, test_timeout};

/// The file in a case's directory that holds its result under Docker.
pub const RECORDING: &str = "docker.txt";
const SCRIPT: &str = "test.sh";
const COMPOSE_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
/// How long containers run before they are observed, if there is no expected result to wait for.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Shell functions for the scripts of cases.
const PRELUDE: &str = r#"
umask 022
retry() {
    retry_deadline=$(($(date +%s) + 60))
    until retry_output=$("$@"); do
        [ $(date +%s) -lt $retry_deadline ] || { echo "timed out: $*" >&2; return 1; }
        sleep 0.3
    done
    [ -z "$retry_output" ] || printf '%s\n' "$retry_output"
}"#;

/// Prints what a container observes. The arguments list paths, hostnames and the service's keys.
const PROBE: &str = r#"
echo user $(id -u):$(id -g) groups $(id -G | xargs -n 1 | sort -nu)
echo directory "$(pwd)"
xargs -0 -n 1 echo env < /proc/1/environ | grep -Ev '^env( (HOSTNAME|SHLVL|PWD|_)?(=|$)|$)'
IFS='
'
for path in $1; do
    [ -w "$path" ] && touch -c "$path" && access=writable || access=read-only
    [ -d "$path" ] && content=$(ls -A "$path") || content=$(md5sum < "$path" | cut -c -32)
    echo mount "$path" $(stat -L -c '%a %u:%g' "$path") $access $content
done
for name in $2; do
    case $(timeout 3 ping -c 1 $name 2>&1) in
        *"bytes from"*) echo reaches $name ;;
        *"permission denied"*) echo resolves $name ;;
        *) echo does not reach $name ;;
    esac &
done
wait
for key in $3; do
    case $key in
        hostname) echo hostname $(hostname) ;;
        ulimits) echo open files $(ulimit -Sn) $(ulimit -Hn) ;;
    esac
done"#;

#[derive(Debug)]
pub struct Case {
    pub dir: PathBuf,
    /// Whether to leave the volumes behind, which saves the time for their final snapshots.
    pub keeps_volumes: bool,
    project: String,
}

impl Case {
    /// Finds the directories with a Compose file in or below `dir`. Cases cannot be nested.
    pub fn find(dir: &Path) -> Vec<Case> {
        let dir = dir.canonicalize().expect("the directory of cases exists");
        if COMPOSE_FILES.iter().any(|name| dir.join(name).exists()) {
            let name = dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            let project = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
            return vec![Case { dir, keeps_volumes: false, project }];
        }

        let entries = fs::read_dir(dir).expect("a directory");
        let paths: BTreeSet<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
        let dirs = paths.iter().filter(|path| path.is_dir() && !path.is_symlink());
        dirs.flat_map(|path| Case::find(path)).collect()
    }

    /// Runs the case twice and returns its result. Omits observations that differ between the
    /// runs, such as log lines with a timestamp.
    pub fn record(&self, docker: &Command) -> Result<String, String> {
        let first = self.run(docker, None)?;
        let second = self.run(docker, None)?;
        if first.is_empty() || (self.has_script() && first != second) {
            return Err(format!("the result is empty or varies:\n{first}--\n{second}"));
        }
        let is_stable = |line: &&str| second.split_inclusive('\n').any(|other| other == *line);
        Ok(first.split_inclusive('\n').filter(is_stable).collect())
    }

    /// Runs the case, and fails with the differences from Docker's result.
    pub fn check(&self, conduct: &Command, expected: &str) -> Result<(), String> {
        self.compare(expected, &self.run(conduct, Some(expected))?)
    }

    fn has_script(&self) -> bool {
        self.dir.join(SCRIPT).exists()
    }

    fn compare(&self, expected: &str, found: &str) -> Result<(), String> {
        let missing = lines_not_in(expected, found);
        // A recording lacks the observations that vary, and conduct adds variables of its own.
        if expected == found || (missing.is_empty() && !self.has_script()) {
            return Ok(());
        }
        Err(format!("only Docker:\n{missing}only conduct:\n{}", lines_not_in(found, expected)))
    }

    fn run(&self, tool: &Command, expected: Option<&str>) -> Result<String, String> {
        let parent = tempfile::tempdir().expect("a directory");
        let project = Project { tool, name: &self.project, dir: parent.path().join(&self.project) };
        fs::create_dir(&project.dir).expect("a directory");
        // File modes must not depend on the umask of the checkout.
        let copy = r#"cp -RP "$1"/. . && chmod -R u=rwX,go=rX . && rm -f "$2""#;
        project.shell(copy, &[&self.dir.to_string_lossy(), RECORDING])?;

        let result = if self.has_script() {
            project.shell(&format!("{PRELUDE}\n. ./{SCRIPT}"), &[])
        } else {
            self.start_and_observe(&project, expected)
        };
        let options = if self.keeps_volumes { &[][..] } else { &["--volumes"] };
        let removed = project.shell(r#"$COMPOSE down --remove-orphans "$@""#, options);
        result.and_then(|result| removed.map(|_| result))
    }

    fn start_and_observe(
        &self,
        project: &Project<'_>,
        expected: Option<&str>,
    ) -> Result<String, String> {
        project.compose(&["up", "-d"])?;
        let Some(expected) = expected else {
            thread::sleep(SETTLE_TIME);
            return project.observe();
        };

        let deadline = Instant::now() + test_timeout() / 2;
        loop {
            let found = project.observe();
            let is_same = found.as_ref().is_ok_and(|found| self.compare(expected, found).is_ok());
            if is_same || Instant::now() > deadline {
                return found;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn lines_not_in(text: &str, other: &str) -> String {
    let mut unmatched: Vec<&str> = other.split('\n').collect();
    let mut lines = String::new();
    for (index, line) in text.split_terminator('\n').enumerate() {
        match unmatched.iter().position(|other| *other == line) {
            Some(position) => drop(unmatched.drain(..=position)),
            None => lines += &format!("{:4} {line:?}\n", index + 1),
        }
    }
    lines
}

/// Tests `jobs` cases at a time, and returns a report for each failure.
pub fn run_all(
    cases: &[Case],
    jobs: usize,
    test: impl Fn(&Case) -> Result<(), String> + Sync,
) -> Vec<String> {
    // Cases with the same project name run one after the other.
    let mut projects = BTreeMap::<_, Vec<_>>::new();
    for case in cases {
        projects.entry(&case.project).or_default().push(case);
    }

    let queue = Mutex::new(projects.into_values());
    let work = || {
        std::iter::from_fn(|| queue.lock().expect("a lock").next())
            .flatten()
            .filter_map(|case| Some(format!("{}: {}", case.dir.display(), test(case).err()?)))
            .collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no case panics")).collect()
    })
}

/// A temporary copy of a case.
struct Project<'a> {
    /// `docker-compose` or `conduct`, with the variables that select its engine or cluster.
    tool: &'a Command,
    name: &'a str,
    dir: PathBuf,
}

impl Project<'_> {
    /// Runs a script in the project's directory, and returns its stdout.
    fn shell(&self, script: &str, args: &[&str]) -> Result<String, String> {
        // A background process of the script could keep a pipe open indefinitely.
        let paths = ["stdout", "stderr"].map(|stream| self.dir.with_extension(stream));
        let [stdout, stderr] = paths.each_ref().map(|path| File::create(path).expect("a file"));
        let seconds = (2 * test_timeout()).as_secs().to_string();
        let status = run_process(
            Command::new("timeout")
                .args(["--verbose", "--kill-after=5", &seconds, "sh", "-ec", script, "sh"])
                .args(args)
                .current_dir(&self.dir)
                .envs(self.tool.get_envs().filter_map(|(name, value)| Some((name, value?))))
                .env("COMPOSE_PROJECT_NAME", self.name)
                .env("COMPOSE", self.tool.get_program())
                .stdout(stdout)
                .stderr(stderr),
        )
        .code;

        let [stdout, stderr] = paths
            .map(|path| String::from_utf8_lossy(&fs::read(path).expect("a file")).into_owned());
        if status == 0 {
            Ok(stdout)
        } else {
            Err(format!("exit status {status}\n{stdout}{stderr}"))
        }
    }

    fn compose(&self, args: &[&str]) -> Result<String, String> {
        self.shell(r#"exec "$COMPOSE" "$@""#, args)
    }

    /// Runs a command that prints a sequence of JSON objects.
    fn query(&self, args: &[&str]) -> Result<Vec<Value>, String> {
        let text = self.compose(&[args, &["--format=json"]].concat())?;
        serde_json::Deserializer::from_str(&text)
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(|error| format!("{args:?} printed invalid JSON: {error}"))
    }

    /// Returns the states of each service's containers.
    fn states(&self) -> Result<BTreeMap<String, Vec<String>>, String> {
        let mut states = BTreeMap::<_, Vec<_>>::new();
        for row in self.query(&["ps", "--all"])? {
            let state = match text(&row["State"]) {
                "exited" if row["ExitCode"] == 0 => "completed",
                "exited" => "failed",
                other => other,
            };
            states.entry(text(&row["Service"]).to_owned()).or_default().push(state.to_owned());
        }
        states.values_mut().for_each(|states| states.sort());
        Ok(states)
    }

    /// Returns the observations of all services as sorted lines.
    fn observe(&self) -> Result<String, String> {
        let config = self.query(&["config"])?.pop().unwrap_or_default();
        let services = &config["services"];
        let states = self.states()?;
        let mut lines = BTreeSet::new();
        let mut running = Vec::new();
        let mut hostnames = BTreeSet::new();
        for (name, states) in states.iter().filter(|(name, _)| services.get(name).is_some()) {
            lines.insert(format!("{name}: state {}\n", states.join(" ")));
            let log = self.shell(r#"$COMPOSE logs --no-log-prefix "$1" 2>&1"#, &[name])?;
            lines.extend(log.lines().map(|line| format!("{name}: log {line}\n")));
            if states.iter().any(|state| state == "running") {
                let service = &services[name];
                let networks = fields(&service["networks"]);
                hostnames
                    .extend(networks.flat_map(|(_, network)| items(&network["aliases"])).map(text));
                hostnames.extend([
                    name,
                    text(&service["container_name"]),
                    text(&service["hostname"]),
                ]);
                running.push((name, service));
            }
        }

        for (name, service) in running {
            let links = items(&service["links"]).filter_map(|link| text(link).rsplit(':').next());
            let peers = Vec::from_iter(links.chain(hostnames.iter().copied())).join("\n");
            let keys = Vec::from_iter(fields(service).map(|(key, _)| key.as_str())).join("\n");
            let paths = mounted_paths(service).join("\n");
            let seen = self
                .compose(&["exec", "-T", name, "sh", "-c", PROBE, "sh", &paths, &peers, &keys])?;
            lines.extend(seen.lines().map(|line| format!("{name}: {line}\n")));
        }
        Ok(lines.into_iter().collect())
    }
}

fn mounted_paths(service: &Value) -> Vec<String> {
    let tmpfs = items(&service["tmpfs"]).filter_map(|mount| text(mount).split(':').next());
    let mut paths: Vec<String> = tmpfs.map(str::to_owned).collect();
    for (key, base) in [("volumes", "/"), ("configs", "/"), ("secrets", "/run/secrets")] {
        for mount in items(&service[key]) {
            let target = text(mount.get("target").unwrap_or(&mount["source"]));
            paths.push(Path::new(base).join(target).display().to_string());
        }
    }
    paths
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
