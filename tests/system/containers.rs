//! Tests for components that run in `runc` or Docker containers, and for nodes without runc or
//! cgroup controllers.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use conduct_tests::client::set_secret;
use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, CommandOutput, binary, eventually, holds, host_pid, http, is_alive, kill,
    process_env_var, run, wait_exited,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};

/// Busybox shell script that reports readiness and exits on SIGTERM.
const SCRIPT: &str = r#"
trap "exit 0" TERM
status=${CONDUCTR_STATUS#http://}
# The node would not respond if the client closed its side, so the input stays open for a second.
{ printf "PUT /bundles/$BUNDLE_ID?isStarted=true HTTP/1.1\r\nHost: $status\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"; busybox sleep 1; } |
    busybox nc ${status%:*} ${status#*:}
busybox find /sys/fs/cgroup > /dev/null && echo "can read its limits"
echo "ready as $(busybox id -u) on $(busybox uname -s)"
while true; do busybox sleep 1 & wait; done
"#;

/// Builds a busybox image, loads it as a bundle, and returns the bundle ID. Returns `None` if a
/// required tool is missing.
fn load_image(cluster: &Cluster) -> Option<String> {
    let tools = [("runc", "runc"), ("umoci", "umoci"), ("busybox", "busybox-static")];
    if !tools.iter().all(|(tool, package)| have(tool, package)) {
        return None;
    }

    let build = "set -e
        umoci init --layout feed
        umoci new --image feed:1
        umoci unpack --rootless --image feed:1 scratch
        mkdir -p scratch/rootfs/bin
        cp \"$(command -v busybox)\" scratch/rootfs/bin/busybox
        ln -s busybox scratch/rootfs/bin/sh
        umoci repack --image feed:1 scratch
        umoci config --image feed:1 --config.env PATH=/bin \
            --config.entrypoint /bin/sh --config.entrypoint -c --config.entrypoint \"$SCRIPT\"
        \"$BNDL\" feed --name feed --memory 64MiB --disk-space 500KiB -o feed.zip \
            --no-default-endpoints --no-default-check";

    let mut shell = Command::new("sh");
    shell.args(["-c", build]).current_dir(cluster.dir());
    run(shell.env("SCRIPT", SCRIPT).env("BNDL", binary("bndl"))).ok();
    Some(load_archive(cluster, "feed.zip"))
}

fn load_archive(cluster: &Cluster, name: &str) -> String {
    let mut conduct = cluster[0].conduct(&["load", "-q"]);
    run(conduct.arg(cluster.dir().join(name))).ok().trim().to_owned()
}

#[test]
fn container_secrets_are_rotated_and_never_written_to_disk() {
    check_secret_rotation(&Cluster::start(1));
}

pub(crate) fn check_secret_rotation(cluster: &Cluster) {
    if load_image(cluster).is_none() {
        return;
    }

    let node = &cluster[0];
    let marker = "planted-in-a-container";
    set_secret(&cluster[0], "feed/key", marker);
    let mut load = node.conduct(&["load", "-q", "--secret", "key,env=KEY,on-change=nothing"]);
    let id = run(load.arg(cluster.dir().join("feed.zip"))).ok().trim().to_owned();
    cluster.run(0, &id, 1);

    let pid = node.instances(&id).unwrap()[0].pid;
    assert_eq!(process_env_var(pid, "KEY").unwrap(), marker);
    let file = format!("/proc/{pid}/root{}/key", process_env_var(pid, "CONDUCT_SECRETS").unwrap());
    assert_eq!(fs::read_to_string(&file).unwrap(), marker);
    let found = run(Command::new("grep").args(["-rlaF", "--devices=skip", marker]).arg(node.dir()));
    assert_eq!(found.stdout, "");

    set_secret(&cluster[0], "feed/key", "new");
    eventually("the file is replaced", || holds(fs::read(&file).unwrap() == b"new", &file));
    let file = fs::metadata(file).unwrap();
    let process = fs::metadata(format!("/proc/{pid}")).unwrap();
    assert_eq!((file.mode() & 0o777, file.uid()), (0o400, process.uid()));
    cluster.run(0, &id, 0);
}

#[test]
fn container_runs_with_any_umask_survives_daemon_restarts_and_leaks_no_process() {
    // Build the shared test artifacts before changing this thread's umask.
    binary("conductd");
    unshare(CloneFlags::CLONE_FS).unwrap();
    umask(Mode::from_bits_truncate(0o077));
    let mut cluster = Cluster::start(1);
    let Some(id) = load_image(&cluster) else {
        return;
    };

    cluster.run(0, &id, 1);
    let before = cluster[0].instances(&id).unwrap();
    eventually("the container's output is in the log", || {
        let lines = cluster[0].json(&format!("/v2/bundles/{id}/logs"))?.to_string();
        let expected = ["can read its limits", "ready as", "on Linux"];
        holds(expected.iter().all(|text| lines.contains(text)), &lines)
    });

    for _ in 0..2 {
        cluster[0].kill();
        cluster.start_node(0);
        cluster[0].wait_instances(&id, &before);
        eventually("the daemon accepts commands", || cluster[0].ready());
    }

    cluster.run(0, &id, 0);
    wait_exited(before[0].pid);
    eventually("only the daemon, the router and its relay are left", || {
        let left = cluster[0].processes();
        let name = |pid| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let mut names: Vec<String> = left.iter().map(name).collect();
        names.sort();
        holds(names == ["conduct-relay\n", "conduct-router\n", "conductd\n"], names)
    });
}

#[test]
fn a_node_runs_containers_only_after_runc_is_installed_and_shows_the_reason() {
    let mut cluster = Cluster::start(1);
    let second = cluster.add();
    let runc = cluster.dir().join("late-runc");
    cluster.start_node_with(second, &[&format!("conduct.runc={}", runc.display())]);
    cluster.settle();
    let log = cluster[second].log();
    assert!(log.contains("late-runc is not installed"), "{log}");

    let Some(id) = load_image(&cluster) else {
        return;
    };
    cluster[0].scale(&id, 2);
    let first = cluster[0].ip().to_string();
    eventually("only the first node runs an instance", || {
        let now = cluster[0].instances(&id)?;
        holds(now.len() == 1 && now[0].is_ready && now[0].host == first, &now)
    });
    eventually("the reason is shown", || {
        let reason = cluster[0].get(&format!("/v2/specs/{id}/why"))?.text();
        holds(reason.contains("has no runc"), &reason)
    });

    let plain = cluster.load(0, &Bundle::ready(cluster.dir(), "plain", ""));
    cluster.run(0, &plain, 2);
    assert_eq!(cluster[0].instances(&id).unwrap().len(), 1);

    symlink(run(Command::new("sh").args(["-c", "command -v runc"])).ok().trim(), runc).unwrap();
    cluster.wait_running(0, &id, 2);
}

/// Moves this thread and its future children into new network and mount namespaces, and runs a
/// shell command there. Without root, marks the test as skipped and returns `false`.
fn isolate(command: &str) -> bool {
    if let Err(error) = unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS) {
        conduct_tests::tools::skip(format!(
            "creating network and mount namespaces requires root ({error})"
        ));
        return false;
    }
    let script = format!("mount --make-rprivate / && ip link set lo up && {command}");
    run(Command::new("sh").args(["-c", &script])).ok();
    true
}

/// A private Docker engine for one test, and a `docker` wrapper script that connects to it.
pub(crate) struct Engine {
    daemon: Child,
    pub(crate) socket: String,
    docker: PathBuf,
}

impl Engine {
    /// Starts `dockerd`. If it cannot run here, marks the test as skipped and returns `None`.
    pub(crate) fn start(dir: &Path) -> Option<Engine> {
        if !have("dockerd", "docker.io") || !have("docker", "docker.io") || !isolate("true") {
            return None;
        }

        fs::create_dir_all(dir).expect("a directory");
        let socket = format!("unix://{}/docker.sock", dir.display());
        let docker = dir.join("docker");
        let binary = run(Command::new("sh").args(["-c", "command -v docker"]));
        let text = format!("#!/bin/sh\nexec {} --host {socket} \"$@\"\n", binary.ok().trim());
        fs::write(&docker, text).expect("a file");
        fs::set_permissions(&docker, fs::Permissions::from_mode(0o755)).expect("chmod succeeds");

        let log = dir.join("log");
        let path = |name: &str| format!("{}/{name}", dir.display());
        let mut dockerd = Command::new("dockerd");
        dockerd
            .args(["--host", &socket])
            .args(["--data-root", &path("data"), "--exec-root", &path("exec")])
            .args(["--pidfile", &path("pid"), "--cgroup-parent", "/conduct"])
            .args(["--storage-driver", "vfs", "--exec-opt", "native.cgroupdriver=cgroupfs"])
            .args(["--iptables=false", "--ip-masq=false", "--ip-forward=false"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("a file"));
        let daemon = dockerd.spawn().expect("dockerd starts");
        let mut engine = Engine { daemon, socket, docker };

        let is_running = eventually("the engine responds or has exited", || {
            if let Ok(Some(_)) = engine.daemon.try_wait() {
                return Ok(false);
            }
            let version = engine.run(&["version"]);
            if version.code == 0 { Ok(true) } else { Err(version.stderr) }
        });
        if !is_running {
            let log = fs::read_to_string(&log).unwrap_or_default();
            let reason = log.lines().last().unwrap_or_default();
            conduct_tests::tools::skip(format!("dockerd does not run on this machine: {reason}"));
        }
        is_running.then_some(engine)
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(Command::new(&self.docker).args(arguments))
    }

    /// Returns the names of all containers, including stopped ones.
    fn containers(&self) -> Vec<String> {
        let listed = self.run(&["ps", "--all", "--format", "{{.Names}}"]);
        listed.ok().lines().map(str::to_owned).collect()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // On SIGTERM, dockerd stops its containers before it exits.
        kill(self.daemon.id(), "TERM");
        let _ = self.daemon.wait();
    }
}

/// `bundle.conf` of a web server in a Docker container. A second component checks its readiness.
const DOCKER_CONF: &str = r#"version = "1"
name = paged
compatibility-version = "1"
system = paged
system-version = "1"
nr-of-cpus = 0.1
memory = 64 MiB
disk-space = 10 MiB
secrets.key {}
stop-grace = 2 s
roles = [web]
components {
  web {
    description = "A page"
    file-system-type = docker
    start-command = []
    endpoints.web { bind-protocol = http, bind-port = 80, service-name = paged }
    volumes.data { path = /data, size = 8 MiB, owner = 7, mode = 0700 }
  }
  web-status {
    description = "Checks the page"
    file-system-type = universal
    start-command = ["check", "docker+$WEB_HOST"]
    endpoints {}
  }
}
"#;

const DOCKERFILE: &str = r#"FROM scratch
COPY busybox /bin/busybox
COPY index.html /page/index.html
ENTRYPOINT ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/page"]
"#;

#[test]
fn a_docker_component_is_built_survives_its_daemon_and_leaves_no_container() {
    if !have("busybox", "busybox-static") {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let Some(engine) = Engine::start(&dir.path().join("engine")) else {
        return;
    };
    // Hide the engine from the daemon until the bundle is waiting for it.
    let late = dir.path().join("late-docker");
    symlink("/bin/false", &late).unwrap();
    let docker = format!("conduct.docker={}", late.display());
    let mut cluster = Cluster::with(1, &[&docker]);

    let bundle = cluster.dir().join("paged");
    let web = bundle.join("web");
    fs::create_dir_all(&web).unwrap();
    fs::write(bundle.join("bundle.conf"), DOCKER_CONF).unwrap();
    fs::write(web.join("Dockerfile"), DOCKERFILE).unwrap();
    fs::write(web.join("index.html"), "from a container").unwrap();
    let copy = "cp \"$(command -v busybox)\" .";
    run(Command::new("sh").args(["-c", copy]).current_dir(&web)).ok();
    let mut bndl = Command::new(binary("bndl"));
    run(bndl.arg(&bundle).arg("-o").arg(cluster.dir().join("paged.zip"))).ok();

    set_secret(&cluster[0], "paged/key", "for docker");
    let id = load_archive(&cluster, "paged.zip");
    cluster[0].scale(&id, 1);
    eventually("the reason is shown", || {
        let reason = cluster[0].get(&format!("/v2/specs/{id}/why"))?.text();
        holds(reason.contains("has no Docker engine"), &reason)
    });

    fs::remove_file(&late).unwrap();
    symlink(&engine.docker, &late).unwrap();
    cluster.wait_running(0, &id, 1);
    let containers = engine.containers();
    assert_eq!(containers.len(), 1, "{containers:?}");
    let show = ": > $CONDUCT_VOLUME_DATA/file && /bin/busybox cat $CONDUCT_SECRETS/key; echo , $BUNDLE_NAME";
    eventually("the container has its volume, secret and variables", || {
        let shown =
            engine.run(&["exec", "-u", "7", &containers[0], "/bin/busybox", "sh", "-c", show]);
        holds(shown.stdout == "for docker, paged\n", &shown)
    });

    let page = eventually("the container responds", || {
        let found = http::request(cluster[0].locator(), "GET", "/services/paged", &[], b"")?;
        let location = found.header("location").ok_or_else(|| found.text())?;
        let address = location.trim_start_matches("http://").trim_end_matches('/');
        let address = address.parse().map_err(|error| format!("{address}: {error}"))?;
        Ok(http::request(address, "GET", "/", &[], b"")?.text())
    });
    assert_eq!(page, "from a container");

    let before = cluster[0].instances(&id).unwrap();
    cluster[0].kill();
    cluster.start_node(0);
    cluster[0].wait_instances(&id, &before);
    assert_eq!(engine.containers(), containers);

    eventually("the daemon accepts commands", || cluster[0].ready());
    cluster.run(0, &id, 0);
    eventually("no container is left", || {
        let left = engine.containers();
        holds(left.is_empty(), &left)
    });
}

/// Shell command that replaces all cgroup mounts with a cgroup v2 hierarchy.
const ONLY_CGROUP2: &str =
    "umount --recursive --lazy /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup";

/// Python application that daemonizes a child process, which prints its PID.
const DAEMONIZING: &str = r#"
import os, subprocess, time, urllib.request
subprocess.run(["sh", "-c", "setsid sh -c 'echo $$; exec sleep 1000' &"])
status = "%s/bundles/%s?isStarted=true" % (os.environ["CONDUCTR_STATUS"], os.environ["BUNDLE_ID"])
urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
time.sleep(1000)
"#;

#[test]
fn without_cgroup_controllers_a_node_warns_and_still_kills_all_processes_of_an_instance() {
    if !isolate(ONLY_CGROUP2) {
        return;
    }

    let available = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap();
    let cluster = Cluster::start(1);
    let log = cluster[0].log();
    for (controller, limit) in [("memory", "memory"), ("cpu", "CPU shares"), ("pids", "processes")]
    {
        let is_available = available.split_whitespace().any(|name| name == controller);
        let is_missing = log.lines().any(|line| {
            line.contains("instance limits are not enforced for") && line.contains(limit)
        });
        assert_ne!(is_available, is_missing, "{controller}: {log}");
    }

    let id = cluster.load(0, &Bundle::python(cluster.dir(), "daemonizing", DAEMONIZING, ""));
    cluster.run(0, &id, 1);
    let pid = cluster[0].instances(&id).unwrap()[0].pid;
    let child: u64 = eventually("the child has started", || {
        Ok(host_pid(pid, cluster[0].output(&id)?.first().ok_or("no output")?).into())
    });
    let groups = fs::read_to_string(format!("/proc/{child}/cgroup")).unwrap();
    assert!(groups.contains("/conduct/") && is_alive(child), "{groups}");

    cluster.run(0, &id, 0);
    wait_exited(pid);
    wait_exited(child);
}
