//! One daemon, and the instances that it shows.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

use crate::backend::{self, EmbeddedDaemon};
use crate::http::{self, Response};
use crate::programs::{program, run};
use crate::{Bundle, eventually, holds, time_limit, within};

/// Lines of a daemon's log that a failing test prints.
const LOG_LINES_SHOWN: usize = 40;

/// A daemon, running or not. When it is dropped, it and all its instances are killed.
#[derive(Debug)]
pub struct Node {
    ip: Ipv4Addr,
    folder: PathBuf,
    settings: Vec<String>,
    is_traced: bool,
    namespace: Option<String>,
    /// Another user for the daemon, and a copy of the program that this user can reach.
    user: Option<(u32, PathBuf)>,
    /// A copy of the program, which an upgrade may replace.
    installed: Option<PathBuf>,
    config: Option<PathBuf>,
    variables: Vec<(&'static str, PathBuf)>,
    login: Option<String>,
    daemon: Option<Child>,
    /// Replaces `daemon` if a backend is installed.
    embedded: Option<Box<dyn EmbeddedDaemon>>,
}

/// An instance, as a node shows it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Instance {
    pub host: String,
    pub pid: u64,
    pub is_ready: bool,
}

impl Node {
    /// A node without keys that is not running. Settings are written like `conduct.roles=[web]`. Nobody
    /// needs a login, unless they say `conduct.control.anonymous=off`.
    pub fn new(ip: Ipv4Addr, folder: &Path, settings: &[String]) -> Node {
        let mut all = vec![
            format!("conduct.ip={ip}"),
            format!("conduct.state-dir={}", folder.display()),
            "conduct.control.anonymous=on".to_owned(),
            // A veth pair would change the firewall of this machine.
            "conduct.network.mode=internal".to_owned(),
            // To stay small, `Bundle::ready` does not contain its program.
            format!("conduct.isolation.read-only-paths=[{:?}]", program("ready")),
        ];
        all.extend_from_slice(settings);
        Node {
            ip,
            folder: folder.to_owned(),
            settings: all,
            is_traced: false,
            namespace: None,
            user: None,
            installed: None,
            config: None,
            variables: Vec::new(),
            login: None,
            daemon: None,
            embedded: backend::create_daemon(),
        }
    }

    /// Runs the daemon in this network namespace from its next start on.
    pub fn enter(&mut self, namespace: &str) {
        self.namespace = Some(namespace.to_owned());
    }

    /// Runs `conductd` as this user from now on.
    pub fn run_as(&mut self, user: u32) {
        let copy = self.folder.with_extension("conductd");
        link_or_copy(&program("conductd"), &copy);
        self.user = Some((user, copy));
    }

    /// Gives the node its own copy of this `conductd`, from the next start on.
    pub fn install(&mut self, daemon: &Path) {
        let folder = self.folder.with_extension("bin");
        fs::create_dir_all(&folder).expect("a folder");
        link_or_copy(daemon, &folder.join("conductd"));
        self.installed = Some(folder.join("conductd"));
    }

    /// The path of its `conductd`.
    pub fn program(&self) -> PathBuf {
        self.installed.clone().unwrap_or_else(|| program("conductd"))
    }

    /// Reads further settings from this file, from the next start on.
    pub fn read_settings_from(&mut self, file: &Path) {
        self.config = Some(file.to_owned());
    }

    /// Gives `conductd` this environment variable, from the next start on.
    pub fn set_variable(&mut self, name: &'static str, value: &Path) {
        self.variables.push((name, value.to_owned()));
    }

    /// Writes a trace from the next start on.
    pub fn trace(&mut self) {
        self.is_traced = true;
    }

    pub fn trace_file(&self) -> PathBuf {
        self.folder.with_extension("trace")
    }

    pub fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// The state folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Address of the control API.
    pub fn control(&self) -> SocketAddr {
        let chosen = self.settings.iter().find_map(|it| it.strip_prefix("conduct.control.ip="));
        (chosen.and_then(|it| it.parse().ok()).unwrap_or(IpAddr::V4(self.ip)), 9005).into()
    }

    /// Address of the service locator.
    pub fn locator(&self) -> SocketAddr {
        (IpAddr::V4(self.ip), 9008).into()
    }

    /// Address of the ingress, or of HAProxy.
    pub fn ingress(&self) -> SocketAddr {
        (IpAddr::V4(self.ip), 9000).into()
    }

    /// `conductd` with the settings of this node.
    pub fn conductd(&self, arguments: &[&str]) -> Command {
        let mut command = match (&self.namespace, &self.user) {
            (Some(namespace), _) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]);
                command.arg(self.program());
                command
            }
            (None, Some((user, copy))) => {
                let mut command = Command::new(copy);
                command.uid(*user).gid(*user).current_dir("/");
                command
            }
            (None, None) => Command::new(self.program()),
        };
        command.args(arguments);
        for setting in &self.settings {
            command.arg(format!("-D{setting}"));
        }
        command
            .envs(self.variables.clone())
            .env_remove("CONDUCT_CONFIG")
            .envs(self.config.iter().map(|it| ("CONDUCT_CONFIG", it)));
        command
    }

    /// `conduct` for this node, with its own home folder.
    pub fn conduct(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program("conduct"));
        let home = self.folder.join("home");
        fs::create_dir_all(&home).expect("a folder");
        command
            .args(arguments)
            .current_dir(&home)
            .env("HOME", &home)
            .env("CONDUCTR_HOST", self.control().ip().to_string())
            .env("LC_ALL", "C")
            .env_remove("NO_COLOR");
        if let Some(login) = &self.login {
            command.env("CONDUCT_TOKEN", login);
        }
        command
    }

    /// Uses this login for all requests of the test from now on.
    pub fn log_in(&mut self, login: &str) {
        self.login = Some(login.to_owned());
    }

    pub fn login(&self) -> Option<&str> {
        self.login.as_deref()
    }

    /// Sends a request to the control API, with the login if there is one.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response, String> {
        let authorization = self.login().map(authorization);
        let mut all = headers.to_vec();
        all.extend(authorization.iter().map(|value| ("Authorization", value.as_str())));
        http::request(self.control(), method, path, &all, body)
    }

    /// Creates keys: those of a new cluster, or of the cluster whose authority is in this folder. Returns
    /// the login of the first administrator, if there is one.
    pub fn init(&self, authority: Option<&Path>) -> Option<String> {
        let mut command = self.conductd(&["init"]);
        if let Some(folder) = authority {
            command.arg("--authority").arg(folder);
        }
        let made = run(&mut command);
        let login = made.ok().lines().find_map(|line| line.strip_prefix("login "));
        login.map(|login| login.trim().to_owned())
    }

    /// Starts the daemon with additional settings.
    pub fn start(&mut self, settings: &[String]) {
        assert!(self.daemon.is_none(), "{} is running already", self.ip);
        let log = File::options().create(true).append(true).open(self.log_file());
        let log = log.expect("a log file");
        if let Some(embedded) = &mut self.embedded {
            return embedded.start(&[&self.settings, settings].concat(), log);
        }
        let mut command = self.conductd(&["run"]);
        if self.is_traced {
            command.arg("--trace").arg(self.trace_file());
        }
        for setting in settings {
            command.arg(format!("-D{setting}"));
        }
        let started = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.daemon = Some(started.expect("conductd starts"));
    }

    pub fn pid(&self) -> u32 {
        self.daemon.as_ref().expect("the daemon runs").id()
    }

    /// Kills the daemon. Its instances keep running.
    pub fn kill(&mut self) {
        if let Some(embedded) = &mut self.embedded {
            embedded.kill();
        }
        if let Some(mut daemon) = self.daemon.take() {
            daemon.kill().expect("a child of this process");
            daemon.wait().expect("a child of this process");
        }
    }

    /// Kills the daemon, the shims and the instances.
    pub fn kill_all(&mut self) {
        self.kill();
        if let Some(embedded) = &mut self.embedded {
            return embedded.kill_instances();
        }
        // A killed shim or instance can still start a process.
        eventually("all processes of the node have ended", || {
            let left = self.processes();
            left.iter().for_each(|pid| kill(*pid, "KILL"));
            holds(left.is_empty(), left)
        });
    }

    /// Sends the daemon a signal, such as `TERM` or `STOP`.
    pub fn signal(&self, name: &str) {
        match &self.embedded {
            Some(embedded) => embedded.signal(name),
            None => kill(self.pid(), name),
        }
    }

    /// Waits until the daemon has ended. Returns its exit code, or -1 after a signal.
    pub fn wait_exit(&mut self) -> i32 {
        if let Some(embedded) = &mut self.embedded {
            embedded.wait_stopped();
            return 0;
        }
        let mut daemon = self.daemon.take().expect("the daemon runs");
        let status = within(time_limit(), "the daemon ends", || match daemon.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("it is running".to_owned()),
            Err(error) => Err(error.to_string()),
        });
        status.code().unwrap_or(-1)
    }

    /// Stops the daemon with SIGTERM. Its instances keep running.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal("TERM");
        assert_eq!(self.wait_exit(), 0, "{}", self.log());
    }

    /// Sends a `GET` to the control API.
    pub fn get(&self, path: &str) -> Result<Response, String> {
        self.request("GET", path, &[], b"")
    }

    /// Sends a `PUT` without a body to the control API.
    #[track_caller]
    pub fn put(&self, path: &str) -> Response {
        let response = self.request("PUT", path, &[], b"");
        response.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Sends a `DELETE` to the control API.
    #[track_caller]
    pub fn delete(&self, path: &str) -> Response {
        let response = self.request("DELETE", path, &[], b"");
        response.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Sends a `GET` to the control API, which must return 200 and JSON.
    pub fn json(&self, path: &str) -> Result<Value, String> {
        let response = self.get(path)?;
        match response.status {
            200 => serde_json::from_slice(&response.body).map_err(|error| error.to_string()),
            status => Err(format!("{status}: {}", response.text())),
        }
    }

    /// Whether the node accepts commands: it has a quorum and current data.
    pub fn ready(&self) -> Result<(), String> {
        let response = self.get("/readyz")?;
        holds(response.status == 200, response.text())
    }

    /// Loads a bundle. Returns its id.
    #[track_caller]
    pub fn load(&self, bundle: &Bundle) -> String {
        let response =
            accepted(|| bundle.load(self.control()).unwrap_or_else(|error| panic!("{error}")));
        response.json()["bundleId"].as_str().expect("an id").to_owned()
    }

    /// Requests a number of instances. Does not wait for them.
    #[track_caller]
    pub fn scale(&self, id: &str, scale: usize) {
        accepted(|| self.put(&format!("/v2/bundles/{id}?scale={scale}")));
    }

    /// Unloads a bundle.
    #[track_caller]
    pub fn unload(&self, id: &str) {
        accepted(|| self.delete(&format!("/v2/bundles/{id}")));
    }

    /// The ids of all loaded bundles.
    pub fn bundles(&self) -> Result<Vec<String>, String> {
        let list = self.json("/v2/bundles")?;
        let ids = list.as_array().into_iter().flatten();
        Ok(ids.filter_map(|it| Some(it["bundleId"].as_str()?.to_owned())).collect())
    }

    /// A loaded bundle, as the control API shows it.
    pub fn bundle(&self, id: &str) -> Result<Value, String> {
        let list = self.json("/v2/bundles")?;
        let mut all = list.as_array().into_iter().flatten();
        let found = all.find(|it| it["bundleId"] == id).cloned();
        found.ok_or_else(|| format!("{id} is not in {list}"))
    }

    /// The instances of a bundle, sorted by host.
    pub fn instances(&self, id: &str) -> Result<Vec<Instance>, String> {
        let bundle = self.bundle(id)?;
        let instances = bundle["bundleExecutions"].as_array().into_iter().flatten();
        let mut found: Vec<Instance> = instances
            .map(|it| Instance {
                host: it["host"].as_str().unwrap_or_default().to_owned(),
                pid: it["pid"].as_u64().unwrap_or_default(),
                is_ready: it["isStarted"] == true,
            })
            .collect();
        found.sort();
        Ok(found)
    }

    /// Waits until the node shows exactly these instances of a bundle.
    #[track_caller]
    pub fn wait_instances(&self, id: &str, expected: &[Instance]) {
        within(time_limit(), "the same instances run as before", || {
            let found = self.instances(id)?;
            holds(found == expected, format!("{found:?}, expected {expected:?}"))
        });
    }

    /// Names and descriptions of a bundle's latest events.
    pub fn events(&self, id: &str) -> Result<Vec<String>, String> {
        let list = self.json(&format!("/v2/bundles/{id}/events?count=100"))?;
        let line = |it: &Value| {
            let (event, text) = (it["event"].as_str(), it["description"].as_str());
            format!("{} {}", event.unwrap_or_default(), text.unwrap_or_default())
        };
        Ok(list.as_array().into_iter().flatten().map(line).collect())
    }

    /// The latest lines that the instances of a bundle wrote.
    pub fn output(&self, id: &str) -> Result<Vec<String>, String> {
        let list = self.json(&format!("/v2/bundles/{id}/logs?count=100"))?;
        let lines = list.as_array().into_iter().flatten();
        Ok(lines.filter_map(|line| Some(line["message"].as_str()?.to_owned())).collect())
    }

    /// The log of the daemon.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.folder.with_extension("log")
    }

    /// Whether the daemon runs. Something else may have ended it.
    pub fn is_running(&self) -> bool {
        is_alive(self.pid().into())
    }

    /// All processes of this node: the daemon, shims and instances.
    pub fn processes(&self) -> Vec<u32> {
        let folder = self.folder.to_string_lossy().into_owned();
        let entries = fs::read_dir("/proc").expect("/proc is mounted");
        let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let own = std::process::id();
        // Containers do not know the folder. Their control groups contain the node's address.
        // Without root they have no groups, but a variable.
        let variable = format!("BUNDLE_HOST_IP={}\0", self.ip);
        let group = format!("/conduct/{}-9004/", self.ip);
        pids.filter(|pid: &u32| {
            *pid != own && (mentions(*pid, &[&folder, &variable]) || is_in_group(*pid, &group))
        })
        .collect()
    }
}

/// The value of the header `Authorization` for a login.
fn authorization(login: &str) -> String {
    let token = login.split('@').next().unwrap_or_default();
    format!("Bearer {token}")
}

/// Whether a process has one of the texts in its arguments or environment.
fn mentions(pid: u32, texts: &[&str]) -> bool {
    ["cmdline", "environ"].iter().any(|file| {
        let content = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        texts.iter().any(|text| content.windows(text.len()).any(|part| part == text.as_bytes()))
    })
}

fn is_in_group(pid: u32, group: &str) -> bool {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    groups.lines().any(|line| line.contains(group))
}

/// Repeats a command while the node refuses changes: after a pause on a busy machine, a daemon has to
/// catch up first.
#[track_caller]
fn accepted(mut send: impl FnMut() -> Response) -> Response {
    let response = eventually("the node accepts changes", || {
        let response = send();
        if response.status == 503 { Err(response.text()) } else { Ok(response) }
    });
    assert_eq!(response.status, 200, "{}", response.text());
    response
}

/// Sends a signal, such as `KILL`, to a process. Does nothing if it has ended.
pub fn kill(pid: impl Into<u64>, signal: &str) {
    let pid = i32::try_from(pid.into()).expect("a process id");
    let signal: Signal = format!("SIG{signal}").parse().expect("the name of a signal");
    let _ = nix::sys::signal::kill(Pid::from_raw(pid), signal);
}

/// A variable with which a process was started.
pub fn variable_of(pid: u64, name: &str) -> Option<String> {
    let all = fs::read_to_string(format!("/proc/{pid}/environ")).ok()?;
    all.split('\0').find_map(|it| Some(it.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// The id on this machine of the process that the isolated process `neighbour` knows as `inner`.
#[track_caller]
pub fn host_pid(neighbour: impl Into<u64>, inner: &str) -> u32 {
    let namespace = |pid: u64| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let wanted = namespace(neighbour.into()).expect("the neighbour runs");
    let has_id = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.lines().any(|it| it.starts_with("NSpid:") && it.rsplit('\t').next() == Some(inner))
    };
    let entries = fs::read_dir("/proc").expect("/proc is mounted");
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let mut inside = pids.filter(|pid| namespace((*pid).into()).as_ref() == Some(&wanted));
    inside.find(has_id).expect("the process runs")
}

/// Whether a process runs. Zombies do not count.
pub fn is_alive(pid: u64) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

/// The names of the children of a process, whichever of its threads has started them.
pub fn child_names(parent: u32) -> Vec<String> {
    let entries = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let stats = entries.filter_map(|entry| fs::read_to_string(entry.path().join("stat")).ok());
    let name = |stat: String| {
        let (name, rest) = stat.split_once(" (")?.1.rsplit_once(") ")?;
        (rest.split(' ').nth(1)?.parse() == Ok(parent)).then(|| name.to_owned())
    };
    stats.filter_map(name).collect()
}

/// Waits until a process has ended.
#[track_caller]
pub fn wait_ended(pid: u64) {
    within(time_limit(), &format!("process {pid} has ended"), || {
        holds(!is_alive(pid), "it is running")
    });
}

impl Drop for Node {
    #[expect(clippy::print_stderr, reason = "part of the output of a failing test")]
    fn drop(&mut self) {
        self.embedded = None;
        if let Some(mut daemon) = self.daemon.take() {
            // Errors mean that it has ended already.
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        // A killed shim or instance can still start a process, so this looks again.
        for _ in 0..50 {
            let left = self.processes();
            if left.is_empty() {
                break;
            }
            left.into_iter().for_each(|pid| kill(pid, "KILL"));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        remove_groups(&format!("{}-9004", self.ip));
        unmount_below(&self.folder.join("volumes"));
        // Killed shims leave the secrets of their instances in memory. Most instances have none.
        for run in fs::read_dir(self.folder.join("runs")).into_iter().flatten().flatten() {
            let _ = fs::read_link(run.path().join("secrets")).and_then(fs::remove_dir_all);
        }
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("the log of {}:\n{}", self.ip, last.join("\n"));
        }
    }
}

/// Unmounts the file systems of volumes, which outlive their daemon.
pub fn unmount_below(folder: &Path) {
    let mounts = fs::read_to_string("/proc/thread-self/mounts").unwrap_or_default();
    let paths = mounts.lines().filter_map(|line| line.split(' ').nth(1).map(Path::new));
    for path in paths.filter(|path| path.starts_with(folder)) {
        // Fails only if the daemon has unmounted it meanwhile.
        let _ = nix::mount::umount2(path, nix::mount::MntFlags::MNT_DETACH);
    }
}

/// Removes the control groups of a killed daemon.
fn remove_groups(name: &str) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let trees = mounts.lines().filter_map(|line| {
        let mut parts = line.split(' ').skip(1);
        let (path, kind) = (parts.next()?, parts.next()?);
        kind.starts_with("cgroup").then(|| Path::new(path))
    });
    trees.for_each(|tree| remove_group(&tree.join("conduct").join(name)));
}

fn remove_group(group: &Path) {
    let Ok(below) = fs::read_dir(group) else {
        return;
    };
    for entry in below.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_group(&entry.path());
        }
    }
    // Fails while the kernel still counts the group as busy. An empty group does no harm.
    let _ = fs::remove_dir(group);
}

/// The temporary folder can be on another file system than the programs.
fn link_or_copy(from: &Path, to: &Path) {
    if fs::hard_link(from, to).is_err() {
        run(Command::new("cp").args([from, to])).ok();
    }
}
