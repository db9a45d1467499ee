//! Tests for cluster upgrades, rollback of broken versions, and configuration reloads.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, CommandOutput, Load, Node, binary, child_names, derive_file, eventually,
    holds, is_alive, previous, run, runs_long_tests, stripped_copy, test_timeout, within,
};
use serde_json::Value;

use crate::ingress::{check_no_failures, rate, start_load};

/// Setting that gives the daemon more time to start after an upgrade, so that a working version
/// does not fail on a busy machine.
pub(crate) const LONG_TIMEOUT: &str = "conduct.upgrade.start-timeout=100s";
pub(crate) const ACCEPT_ANY: &str = "conduct.upgrade.accept=any";
const INGRESS: &str = "conduct.ingress.enabled=on";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn sh(dir: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(dir)).ok().trim().to_owned()
}

/// Creates a stripped, much smaller copy of the daemon binary at `from`, and names it `mark`. Also
/// appends `mark` to the file, so that each copy has a different digest.
pub(crate) fn build(from: &Path, dir: &Path, mark: &str) -> PathBuf {
    let script = format!("cp '{}' {mark}; echo {mark} >> {mark}", stripped_copy(from).display());
    sh(dir, &script);
    dir.join(mark)
}

/// Generates an Ed25519 signing key in the file `name`, and returns the public key in Base64.
fn create_key(dir: &Path, name: &str) -> String {
    let script = format!(
        "openssl genpkey -algorithm ed25519 -out {name}
         openssl pkey -in {name} -pubout -outform DER | tail -c 32 | base64"
    );
    sh(dir, &script)
}

/// Packages and signs the current daemon as version 9.0.0, and returns the release directory. The
/// packaged binary is identical to the one that [`build`] creates when `mark` is `new`.
fn release(dir: &Path, key: &str) -> PathBuf {
    const PACK: &str = r#"
        bin=conduct-9.0.0/bin
        mkdir -p $bin
        cp "$0" $bin/conductd
        echo new | tee $bin/bndl $bin/conduct-added >> $bin/conductd
        tar -I 'gzip -1' -cf "$1" conduct-9.0.0"#;
    let archive = derive_file(&stripped_copy(&binary("conductd")), PACK);
    let script = format!(
        "mkdir v9.0.0
         cd v9.0.0
         cp '{}' conduct-9.0.0-linux-$(uname -m).tar.gz
         sha256sum *.gz > SHA256SUMS
         openssl pkeyutl -sign -rawin -inkey ../{key} -in SHA256SUMS -out SHA256SUMS.sig",
        archive.display()
    );
    sh(dir, &script);
    dir.join("v9.0.0")
}

/// Starts a cluster with one node per entry of `node_settings`. Each node runs its own copy of
/// `daemon`.
pub(crate) fn start(daemon: &Path, settings: &[&str], node_settings: &[&[&str]]) -> Cluster {
    let mut cluster = Cluster::with(0, settings);
    let old = build(daemon, cluster.dir(), "old");
    for overrides in node_settings {
        let number = cluster.add();
        cluster[number].install(&old);
        cluster.start_node_with(number, overrides);
    }
    cluster.settle();
    cluster
}

fn add_agent(cluster: &mut Cluster) -> usize {
    let agent = cluster.add_agent();
    let old = cluster.dir().join("old");
    cluster[agent].install(&old);
    cluster.start_node(agent);
    eventually("the agent is ready", || cluster[agent].ready());
    eventually("the agent is known", || builds(cluster).map(drop));
    agent
}

/// Returns the digest of the binary that each node is running. Fails unless all nodes are healthy.
fn builds(cluster: &Cluster) -> Result<Vec<String>, String> {
    let output = run(&mut cluster[0].conduct(&["version", "--all", "--output", "json"]));
    let nodes: Vec<Value> =
        serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
    let is_healthy = nodes.iter().all(|node| node["problem"].is_null());
    holds(is_healthy && nodes.len() == cluster.nodes().len(), &nodes)?;
    Ok(nodes.iter().map(|node| node["running"]["digest"].as_str().unwrap().to_owned()).collect())
}

#[track_caller]
fn check_builds(cluster: &Cluster, expected: &[&String]) {
    let running = eventually("all nodes are healthy", || builds(cluster));
    assert_eq!(running.iter().collect::<Vec<_>>(), expected);
    for (node, expected) in cluster.nodes().iter().zip(expected) {
        assert_eq!(&&digest(&node.binary()), expected, "the binary on disk");
    }
}

fn digest(file: &Path) -> String {
    run(Command::new("openssl").args(["sha256", "-r"]).arg(file)).ok()[..64].to_owned()
}

pub(crate) fn upgrade(node: &Node, nodes: &str, to: &Path) -> CommandOutput {
    run(node.conduct(&["cluster", "upgrade", nodes, "--to"]).arg(to))
}

/// Runs the rollback command that a failed upgrade suggested on stderr.
fn roll_back(node: &Node, output: &CommandOutput) {
    let line = output.stderr.lines().find(|line| line.starts_with("To roll back"));
    let (_, words) = line.unwrap_or_else(|| panic!("{output:?}")).split_once(": conduct ").unwrap();
    run(&mut node.conduct(&words.split(' ').collect::<Vec<_>>())).ok();
}

#[test]
fn the_previous_release_is_upgraded_under_load_without_a_failed_request_or_a_restart() {
    if !have("openssl", "openssl") {
        return;
    }

    let previous = previous::binaries();
    let files = tempfile::tempdir().unwrap();
    let key = format!("conduct.release-key={}", create_key(files.path(), "key"));
    let release = release(files.path(), "key");
    let mut cluster =
        start(&previous.join("conductd"), &[INGRESS, LONG_TIMEOUT, &key], &[&[][..]; 3]);
    let id = cluster.load(0, &Bundle::responder(cluster.dir(), "web", "1.0.0"));
    add_agent(&mut cluster);
    cluster.run(0, &id, 4);
    let companion = cluster[1].binary().with_file_name("bndl");
    fs::write(&companion, "old").unwrap();
    let instances = cluster[0].instances(&id).unwrap();
    let old = digest(&cluster[0].binary());
    let new = digest(&build(&binary("conductd"), files.path(), "new"));

    let rate = if runs_long_tests() { 1_000 } else { rate() };
    let loads = cluster.nodes().iter().map(|node| {
        start_load(node).finish();
        Load::start(node.ingress(), "/web", rate / 4)
    });
    let loads: Vec<Load> = loads.collect();

    upgrade(&cluster[0], &cluster[1].ip().to_string(), &release).ok();
    check_builds(&cluster, &[&old, &new, &old, &old]);
    for file in [companion.with_file_name("conduct-added"), companion] {
        assert_eq!(fs::read_to_string(file).unwrap(), "new\n");
    }

    // Make changes through nodes of both versions, and use each version's client with the other's
    // daemon.
    for (via, name) in [(0, "by-old"), (1, "by-new")] {
        let other = cluster.load(via, &Bundle::ready(cluster.dir(), name, ""));
        cluster.run(via, &other, 4);
        let mut conduct = Command::new(previous.join("conduct"));
        conduct.env("HOME", files.path()).env("CONDUCTR_HOST", cluster[1].ip().to_string());
        run(conduct.args(["stop", name])).ok();
    }

    let output = upgrade(&cluster[0], "--all", &release);
    println!("{}{}", output.ok(), output.stderr);
    let is_skipped: Vec<bool> =
        output.ok().lines().map(|line| line.contains("already up to date")).collect();
    assert_eq!(is_skipped, [false, true, false, false], "{output:?}");
    check_builds(&cluster, &[&new; 4]);

    // The previous release reads the state that the new one has written.
    upgrade(&cluster[0], &cluster[1].ip().to_string(), old[..7].as_ref()).ok();
    check_builds(&cluster, &[&new, &old, &new, &new]);
    loads.into_iter().for_each(|load| drop(check_no_failures(load)));
    cluster[0].wait_instances(&id, &instances);
    assert!(cluster.nodes().iter().all(Node::is_running), "a daemon's PID has changed");
}

#[test]
fn upgrade_stops_at_the_first_failed_node_and_its_rollback_hint_works() {
    if !have("openssl", "openssl") {
        return;
    }

    let node_settings = [&[][..], &["conduct.upgrade.start-timeout=1ms"], &[]];
    let cluster = start(&binary("conductd"), &[ACCEPT_ANY, LONG_TIMEOUT], &node_settings);
    let file = build(&binary("conductd"), cluster.dir(), "new");
    let old = digest(&cluster[0].binary());
    let new = digest(&file);

    let output = upgrade(&cluster[2], "--all", &file);
    output.failed(1, &format!("failed on {}: the new daemon was not healthy", cluster[1].ip()));
    check_builds(&cluster, &[&new, &old, &old]);
    roll_back(&cluster[2], &output);
    check_builds(&cluster, &[&old; 3]);
}

/// Creates a fake `conductd` that passes the pre-upgrade checks but runs `script` instead of the
/// daemon.
fn broken_daemon(cluster: &Cluster, script: &str) -> PathBuf {
    let path = cluster.dir().join("broken");
    let real = cluster.dir().join("old");
    let text = format!(
        "#!/bin/sh\nreal='{}'\n[ \"$1\" = run ] || exec \"$real\" \"$@\"\n{script}\n",
        real.display()
    );
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Upgrades a cluster under load to broken binaries, and checks that it rolls back each time. Each
/// case is a script and the expected error.
fn check_rolls_back(nodes: usize, settings: &[&str], cases: &[(&str, &str)]) {
    let settings = [&[ACCEPT_ANY, INGRESS], settings].concat();
    let cluster = start(&binary("conductd"), &settings, &vec![&[][..]; nodes]);
    let node = &cluster[0];
    let id = cluster.load(0, &Bundle::responder(cluster.dir(), "web", "1.0.0"));
    cluster.run(0, &id, nodes);
    let instances = node.instances(&id).unwrap();
    let old = digest(&node.binary());

    let load = start_load(node);
    for (script, reason) in cases {
        let started_at = Instant::now();
        upgrade(node, "--all", &broken_daemon(&cluster, script)).failed(1, reason);
        println!("rolled back after {:?}: {reason}", started_at.elapsed());
        assert!(!runs_long_tests() || started_at.elapsed() < Duration::from_secs(30));
        check_builds(&cluster, &vec![&old; nodes]);
    }

    check_no_failures(load);
    assert!(node.is_running(), "the daemon's PID has changed");
    node.wait_instances(&id, &instances);
}

#[test]
fn upgrade_rolls_back_when_the_new_version_fails_immediately() {
    if have("openssl", "openssl") {
        let cases = [("exit 78", "exited with exit status: 78"), ("kill -ABRT $$", "SIGABRT")];
        check_rolls_back(1, &[LONG_TIMEOUT], &cases);
        if runs_long_tests() {
            check_rolls_back(3, &[], &[("exec sleep 1000", "the new daemon hangs")]);
        }
    }
}

#[test]
fn upgrade_waits_for_a_busy_daemon_and_rolls_back_a_hung_one_without_losing_instances() {
    if !have("openssl", "openssl") {
        return;
    }

    let cluster = start(&binary("conductd"), &[ACCEPT_ANY], &[&[]]);
    let node = &cluster[0];
    let old = digest(&cluster[0].binary());
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "db", "exclusive = true"));
    cluster.run(0, &id, 1);
    let instances = node.instances(&id).unwrap();
    let started_at = Instant::now();

    let script = "timeout 7 nice -n 19 sh -c 'while :; do :; done'; exec sleep 1000";
    upgrade(node, "--all", &broken_daemon(&cluster, script)).failed(1, "was idle for 10s");
    assert!(started_at.elapsed() > Duration::from_secs(16), "busy time was counted as idle");

    check_builds(&cluster, &[&old]);
    node.wait_instances(&id, &instances);
    eventually("the lease keeper is gone", || {
        let names = child_names(node.pid());
        holds(!names.concat().contains("conduct-leases"), names)
    });
}

#[test]
fn a_node_keeps_its_instances_through_a_slow_upgrade_only_while_a_quorum_waits_for_it() {
    let partition_file = tempfile::NamedTempFile::new().unwrap();
    let setting = format!("conduct.testing.partition-file={}", partition_file.path().display());
    let cluster = start(&binary("conductd"), &[&setting], &[&[][..]; 3]);
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "db", "exclusive = true"));
    cluster.run(0, &id, 1);
    let instance = cluster[0].instances(&id).unwrap().remove(0);
    let number = cluster.number_of(&instance);
    let node = &cluster[number];
    let other = &cluster[(number + 1) % 3];

    // The trial run succeeds, but the real start hangs forever.
    let mark = cluster.dir().join("starts");
    let script = format!(
        "[ -n \"$CONDUCT_TRIAL\" ] && exec \"$real\" \"$@\"\ntouch '{}'\nexec sleep 1000",
        mark.display()
    );
    fs::rename(broken_daemon(&cluster, &script), node.binary()).unwrap();
    node.signal("USR2");
    eventually("the trial is over", || holds(mark.exists(), node.log()));

    let down_since = Instant::now();
    within(Duration::from_secs(60), "the lease and the restart grace period have elapsed", || {
        assert!(is_alive(instance.pid), "the instance has exited: {}", node.log());
        holds(down_since.elapsed() > Duration::from_secs(17), "")
    });
    let metrics = other.get("/metrics").unwrap().text();
    assert!(metrics.contains("conduct_members{state=\"restarting\"} 1"), "{}", other.log());

    fs::write(&partition_file, format!("{}:9004", node.ip())).unwrap();
    within(Duration::from_secs(17), "the expired lease stops the instance", || {
        holds(!is_alive(instance.pid), "still running")
    });
}

#[test]
fn downgrades_and_skips_need_flags_and_tokens_cannot_bypass_the_minimum_version() {
    let node_settings = [&[][..], &["conduct.upgrade.min-version=0.0.5"]];
    let cluster = start(&binary("conductd"), &[ACCEPT_ANY, LONG_TIMEOUT], &node_settings);
    let file_of = |version: &str| {
        let path = broken_daemon(&cluster, "exit 3");
        let version_stub =
            format!("#!/bin/sh\n[ \"$1\" = --version ] && exec echo conductd {version}\n");
        fs::write(&path, version_stub + &fs::read_to_string(&path).unwrap()).unwrap();
        path
    };
    let to = |number: usize, version: &str, options: &[&str]| {
        let mut conduct =
            cluster[0].conduct(&["cluster", "upgrade", &cluster[number].ip().to_string()]);
        run(conduct.args(options).arg("--to").arg(file_of(version)))
    };

    let all = ["--allow-downgrade", "--allow-skip", "--force"];
    let tried = "exited with exit status: 3";
    to(0, "0.0.9", &all).failed(5, "conduct.upgrade.min-version");
    to(1, "0.0.4", &all).failed(5, "below 0.0.5");
    to(1, "0.0.9", &["--force"]).failed(5, "add --allow-downgrade");
    to(1, "99.0.0", &["--allow-downgrade"]).failed(5, "add --allow-skip");
    to(1, "0.0.9", &all).failed(1, tried);

    // A local operator can install any version, but also needs the flags.
    fs::rename(file_of("0.0.4"), cluster[1].binary()).unwrap();
    run(&mut cluster[1].conductd(&["upgrade"])).failed(78, "add --allow-downgrade");
    run(cluster[1].conductd(&["upgrade"]).args(&all[..2])).failed(78, tried);
}

#[test]
fn upgrade_interrupted_by_a_crash_or_stop_is_rolled_back() {
    if !have("openssl", "openssl") {
        return;
    }

    let mut cluster = start(&binary("conductd"), &[LONG_TIMEOUT], &[&[]]);
    let old = digest(&cluster[0].binary());
    let new = build(&binary("conductd"), cluster.dir(), "new");
    for signal in ["KILL", "TERM"] {
        let node = &mut cluster[0];
        let copy = new.with_extension("copy");
        let lines = node.log().len();
        fs::hard_link(&new, &copy).and_then(|()| fs::rename(copy, node.binary())).unwrap();

        // An idle client connection delays the shutdown of the old daemon.
        let _client = TcpStream::connect(node.control()).unwrap();
        node.signal("USR2");
        within(test_timeout(), "the upgrade has started", || match signal {
            "KILL" => holds(node.log()[lines..].contains("it has just started"), "no trial"),
            _ => holds(node.log()[lines..].contains("stopping the daemon"), "no handover"),
        });
        node.signal(signal);
        node.wait_exit();
        eventually("no process is left", || holds(node.processes().is_empty(), node.processes()));
        eventually("the port is free", || {
            TcpListener::bind(node.control()).map_err(|error| error.to_string())
        });

        cluster.start_node(0);
        check_builds(&cluster, &[&old]);
        let history = fs::read_to_string(cluster[0].dir().join("programs/history.json")).unwrap();
        assert!(history.contains("stopped during the upgrade"), "{history}");
    }
}

#[test]
fn the_unit_rolls_back_after_a_crash_even_if_the_new_binary_cannot_start() {
    if !have("openssl", "openssl") {
        return;
    }

    let mut cluster = start(&binary("conductd"), &[LONG_TIMEOUT], &[&[]]);
    let old = digest(&cluster[0].binary());
    let unit = run(&mut cluster[0].conductd(&["unit"]));
    let step = unit.ok().lines().find_map(|line| line.strip_prefix("ExecStartPre=-")).unwrap();

    // The trial run kills the upgrade supervisor.
    fs::rename(broken_daemon(&cluster, "kill -KILL $PPID"), cluster[0].binary()).unwrap();
    let node = &mut cluster[0];
    node.signal("USR2");
    node.wait_exit();
    eventually("no process is left", || holds(node.processes().is_empty(), node.processes()));
    eventually("the port is free", || {
        TcpListener::bind(node.control()).map_err(|error| error.to_string())
    });

    sh(cluster.dir(), &step.replace("$$", "$"));
    assert_eq!(digest(&cluster[0].binary()), old);
    cluster.start_node(0);
    check_builds(&cluster, &[&old]);
    assert!(!cluster[0].binary().with_extension("fallback").is_symlink());
}

#[test]
fn package_upgrade_is_rolled_back_if_the_daemon_crashes_after_startup() {
    if !have("openssl", "openssl") {
        return;
    }

    let cluster = start(&binary("conductd"), &[LONG_TIMEOUT], &[&[]]);
    let node = &cluster[0];
    let old = digest(&cluster[0].binary());
    let socket = node.dir().join("control.sock");
    let script = format!(
        "(until [ -S '{}' ]; do sleep 0.05; done; kill -ABRT $$) &\nexec \"$real\" \"$@\"",
        socket.display()
    );
    fs::rename(broken_daemon(&cluster, &script), node.binary()).unwrap();
    run(&mut node.conductd(&["upgrade"])).failed(78, "SIGABRT");
    check_builds(&cluster, &[&old]);

    let file = build(&binary("conductd"), cluster.dir(), "new");
    let new = digest(&file);
    fs::rename(file, node.binary()).unwrap();
    run(&mut node.conduct(&["cluster", "upgrade", "--all"])).ok();
    check_builds(&cluster, &[&new]);
    assert!(node.is_running(), "the daemon's PID has changed");
}

#[test]
fn a_node_runs_nothing_that_its_settings_do_not_accept() {
    if !have("openssl", "openssl") || !have("python3", "python3") {
        return;
    }

    let files = tempfile::tempdir().unwrap();
    let key = create_key(files.path(), "key");
    let other_key = create_key(files.path(), "other");
    let release = release(files.path(), "key");
    let [right, wrong] = [&key, &other_key].map(|key| format!("conduct.release-key={key}"));
    let node_settings = [&[right.as_str()][..], &[&wrong], &["conduct.upgrade.accept=none"]];
    let mut cluster = start(&binary("conductd"), &[LONG_TIMEOUT], &node_settings);
    let agent = add_agent(&mut cluster);
    let to =
        |number: usize, file: &Path| upgrade(&cluster[0], &cluster[number].ip().to_string(), file);
    let mark = cluster.dir().join("has-run");
    let unsigned = cluster.dir().join("unsigned");
    fs::write(&unsigned, format!("#!/bin/sh\ntouch '{}'\n", mark.display())).unwrap();

    to(0, &unsigned).failed(5, "has no SHA256SUMS and SHA256SUMS.sig");
    to(1, &release).failed(5, "is not a signature of SHA256SUMS by the release key");
    to(2, &release).failed(5, "conduct.upgrade.accept is none");
    to(agent, &release).failed(5, "conduct.release-key");
    upgrade(&cluster[agent], &cluster[0].ip().to_string(), &release).failed(5, "only a core node");
    fs::copy(&unsigned, release.join("added")).unwrap();
    to(0, &release.join("added")).failed(5, "the checksum of the file is not in SHA256SUMS");

    // A malicious client sends a different file under the signed archive's checksum.
    let checksums = fs::read_to_string(release.join("SHA256SUMS")).unwrap();
    let script = fs::read_to_string(&unsigned).unwrap();
    let signature = sh(&release, "base64 -w0 *.sig");
    let request = serde_json::json!({"source": {"file": {
        "bytes": script.len(), "digest": checksums[..64], "checksums": checksums, "signature": signature,
    }}});
    let path = format!("/v2/members/{}/upgrade", cluster[0].ip());
    let forged = cluster[0].request("POST", &path, &[], format!("{request}\n{script}").as_bytes());
    assert!(forged.unwrap().text().contains("does not match the checksum"));
    assert!(!mark.exists(), "a rejected binary was executed");
    assert_eq!(sh(cluster[0].dir(), "find programs/new -type f"), "", "a rejected file is kept");

    let address = (cluster[0].ip(), 8099);
    let mut server = Command::new("python3");
    server.args(["-m", "http.server", "8099", "--bind", &address.0.to_string(), "--directory"]);
    // This variable marks the server as a process of the node, so it is killed along with it.
    server.arg(files.path()).env("NODE", cluster[0].dir());
    server.stdout(Stdio::null()).stderr(Stdio::null());
    let mut server = server.spawn().unwrap();
    eventually("the server listens", || {
        TcpStream::connect(address).map_err(|error| error.to_string())
    });
    let download = |version: &str, key: &str| {
        let mut conduct =
            cluster[0].conduct(&["cluster", "upgrade", &address.0.to_string(), "--to", version]);
        conduct.env("CONDUCT_RELEASE_URL", format!("http://{}:8099", address.0));
        run(conduct.env("CONDUCT_RELEASE_KEY", key))
    };

    download("8.0.0", &key).failed(3, "404");
    download("9.0.0", &other_key).failed(5, "could not verify version 9.0.0");
    // A mirror serves an older release under the name of a newer one.
    sh(
        files.path(),
        "cp -r v9.0.0 v9.1.0; cd v9.1.0; mv conduct-9.0.0-* conduct-9.1.0-linux-$(uname -m).tar.gz",
    );
    download("9.1.0", &key).failed(5, "SHA256SUMS belongs to a different release");
    assert!(download("9.0.0", &key).ok().contains("healthy after"));
    assert!(download(VERSION, &key).ok().contains("already up to date"));

    server.kill().unwrap();
    server.wait().unwrap();
    let audit = run(&mut cluster[0].conduct(&["cluster", "audit", "--output", "json"]));
    assert!(audit.ok().contains(&format!("to the file {}", &checksums[..64])), "{audit:?}");
}

#[test]
fn a_reload_applies_settings_names_those_that_need_a_restart_and_survives_bad_ones() {
    let mut cluster = Cluster::with(0, &[LONG_TIMEOUT]);
    let number = cluster.add();
    let file = cluster.dir().join("conduct.conf");
    fs::write(&file, "conduct.log.format = human").unwrap();
    cluster[number].read_settings_from(&file);
    cluster.start_node(number);
    cluster.settle();
    let node = &cluster[0];
    let id = cluster.load(0, &Bundle::ready(cluster.dir(), "app", ""));
    cluster.run(0, &id, 1);
    let instances = node.instances(&id).unwrap();
    let reload = |text: &str| {
        fs::write(&file, format!("conduct.log.format = human\n{text}")).unwrap();
        run(&mut node.conductd(&["reload"]))
    };
    let has_ingress = || TcpStream::connect(node.ingress()).is_ok();

    assert!(reload(INGRESS).ok().contains("changed conduct.ingress.enabled"));
    assert!(has_ingress());
    reload("conduct.locator.port = 9018").failed(78, "conduct.locator.port needs a restart");
    reload("conduct.ingres.port = 1").failed(78, "did you mean conduct.ingress.port?");
    let _port_holder = TcpListener::bind((node.ip(), 9011)).unwrap();
    reload(&format!("{INGRESS}\nconduct.ingress.port = 9011")).failed(78, ":9011 for the ingress");
    assert!(has_ingress(), "the old settings are restored");
    assert!(reload("").ok().contains("changed conduct.ingress.enabled"));
    assert!(!has_ingress());

    node.wait_instances(&id, &instances);
    let log = node.log();
    assert!(log.contains(" INFO ") && !log.contains('\x1b'), "a log file has no colors: {log}");
}
