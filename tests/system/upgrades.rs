//! Upgrades of whole clusters, new versions that do not work, and reloads of settings.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, Load, Node, Ran, child_names, derived, eventually, holds, is_alive, previous,
    program, run, runs_long_tests, stripped, time_limit, within,
};
use serde_json::Value;

use crate::ingress::{check_no_failures, rate, start_load};

/// A busy machine must not make a good version fail.
pub(crate) const PATIENT: &str = "conduct.upgrade.start-timeout=100s";
pub(crate) const ANY: &str = "conduct.upgrade.accept=any";
const INGRESS: &str = "conduct.ingress.enabled=on";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn sh(folder: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(folder)).ok().trim().to_owned()
}

/// Copies a daemon without its symbols, which are most of it. `mark` makes it another build.
pub(crate) fn build(from: &Path, folder: &Path, mark: &str) -> PathBuf {
    let script = format!("cp '{}' {mark}; echo {mark} >> {mark}", stripped(from).display());
    sh(folder, &script);
    folder.join(mark)
}

/// Creates a key with this name. Returns its public part.
fn create_key(folder: &Path, name: &str) -> String {
    let script = format!(
        "openssl genpkey -algorithm ed25519 -out {name}
         openssl pkey -in {name} -pubout -outform DER | tail -c 32 | base64"
    );
    sh(folder, &script)
}

/// Packs and signs the [`build`] `new` of the current daemon as version 9.0.0. Returns the folder
/// of the release.
fn release(folder: &Path, key: &str) -> PathBuf {
    const PACK: &str = r#"
        bin=conduct-9.0.0/bin
        mkdir -p $bin
        cp "$0" $bin/conductd
        echo new | tee $bin/bndl $bin/conduct-added >> $bin/conductd
        tar -I 'gzip -1' -cf "$1" conduct-9.0.0"#;
    let archive = derived(&stripped(&program("conductd")), PACK);
    let script = format!(
        "mkdir v9.0.0
         cd v9.0.0
         cp '{}' conduct-9.0.0-linux-$(uname -m).tar.gz
         sha256sum *.gz > SHA256SUMS
         openssl pkeyutl -sign -rawin -inkey ../{key} -in SHA256SUMS -out SHA256SUMS.sig",
        archive.display()
    );
    sh(folder, &script);
    folder.join("v9.0.0")
}

/// A cluster in which each node has its own copy of the daemon, and these settings of its own.
pub(crate) fn start(daemon: &Path, settings: &[&str], own: &[&[&str]]) -> Cluster {
    let mut cluster = Cluster::with(0, settings);
    let old = build(daemon, cluster.folder(), "old");
    for own in own {
        let number = cluster.add();
        cluster[number].install(&old);
        cluster.start_node_with(number, own);
    }
    cluster.settle();
    cluster
}

fn add_agent(cluster: &mut Cluster) -> usize {
    let (agent, old) = (cluster.add_agent(), cluster.folder().join("old"));
    cluster[agent].install(&old);
    cluster.start_node(agent);
    eventually("the agent is ready", || cluster[agent].ready());
    eventually("the agent is known", || builds(cluster).map(drop));
    agent
}

/// The digests of the running programs, when all nodes are healthy.
fn builds(cluster: &Cluster) -> Result<Vec<String>, String> {
    let ran = run(&mut cluster[0].conduct(&["version", "--all", "--output", "json"]));
    let nodes: Vec<Value> = serde_json::from_str(&ran.stdout).map_err(|_| format!("{ran:?}"))?;
    let is_healthy = nodes.iter().all(|it| it["problem"].is_null());
    holds(is_healthy && nodes.len() == cluster.nodes().len(), &nodes)?;
    Ok(nodes.iter().map(|it| it["running"]["digest"].as_str().unwrap().to_owned()).collect())
}

#[track_caller]
fn check_builds(cluster: &Cluster, expected: &[&String]) {
    let running = eventually("all nodes are healthy", || builds(cluster));
    assert_eq!(running.iter().collect::<Vec<_>>(), expected);
    for (node, expected) in cluster.nodes().iter().zip(expected) {
        assert_eq!(&&digest(&node.program()), expected, "the program on the disk");
    }
}

fn digest(file: &Path) -> String {
    run(Command::new("openssl").args(["sha256", "-r"]).arg(file)).ok()[..64].to_owned()
}

pub(crate) fn upgrade(node: &Node, nodes: &str, to: &Path) -> Ran {
    run(node.conduct(&["cluster", "upgrade", nodes, "--to"]).arg(to))
}

/// Runs the command in the line of stderr that begins with `To go back`.
fn go_back(node: &Node, ran: &Ran) {
    let line = ran.stderr.lines().find(|line| line.starts_with("To go back"));
    let (_, words) = line.unwrap_or_else(|| panic!("{ran:?}")).split_once(": conduct ").unwrap();
    run(&mut node.conduct(&words.split(' ').collect::<Vec<_>>())).ok();
}

#[test]
fn the_previous_release_is_upgraded_under_load_without_a_failed_request_or_a_restart() {
    if !have("openssl", "openssl") {
        return;
    }
    let (previous, files) = (previous::programs(), tempfile::tempdir().unwrap());
    let key = format!("conduct.release-key={}", create_key(files.path(), "key"));
    let release = release(files.path(), "key");
    let mut cluster = start(&previous.join("conductd"), &[INGRESS, PATIENT, &key], &[&[][..]; 3]);
    let id = cluster.load(0, &Bundle::answerer(cluster.folder(), "web", "1.0.0"));
    add_agent(&mut cluster);
    cluster.run(0, &id, 4);
    let companion = cluster[1].program().with_file_name("bndl");
    fs::write(&companion, "old").unwrap();
    let instances = cluster[0].instances(&id).unwrap();
    let old = digest(&cluster[0].program());
    let new = digest(&build(&program("conductd"), files.path(), "new"));
    let rate = if runs_long_tests() { 1_000 } else { rate() };
    let loads = cluster.nodes().iter().map(|node| {
        start_load(node).end();
        Load::start(node.ingress(), "/web", rate / 4)
    });
    let loads: Vec<Load> = loads.collect();

    upgrade(&cluster[0], &cluster[1].ip().to_string(), &release).ok();
    check_builds(&cluster, &[&old, &new, &old, &old]);
    for file in [companion.with_file_name("conduct-added"), companion] {
        assert_eq!(fs::read_to_string(file).unwrap(), "new\n");
    }
    // Each version changes the cluster, and the client of each version talks to the other one.
    for (through, name) in [(0, "by-old"), (1, "by-new")] {
        let other = cluster.load(through, &Bundle::ready(cluster.folder(), name, ""));
        cluster.run(through, &other, 4);
        let mut conduct = Command::new(previous.join("conduct"));
        conduct.env("HOME", files.path()).env("CONDUCTR_HOST", cluster[1].ip().to_string());
        run(conduct.args(["stop", name])).ok();
    }

    let ran = upgrade(&cluster[0], "--all", &release);
    println!("{}{}", ran.ok(), ran.stderr);
    let is_skipped: Vec<bool> = ran.ok().lines().map(|it| it.contains("already runs")).collect();
    assert_eq!(is_skipped, [false, true, false, false], "{ran:?}");
    check_builds(&cluster, &[&new; 4]);
    // The previous release reads the state that the new one has written.
    upgrade(&cluster[0], &cluster[1].ip().to_string(), old[..7].as_ref()).ok();
    check_builds(&cluster, &[&new, &old, &new, &new]);
    loads.into_iter().for_each(|load| drop(check_no_failures(load)));
    cluster[0].wait_instances(&id, &instances);
    assert!(cluster.nodes().iter().all(Node::is_running), "a daemon has another process");
}

#[test]
fn an_upgrade_stops_at_the_first_node_that_fails_and_its_hint_leads_back() {
    if !have("openssl", "openssl") {
        return;
    }
    let own = [&[][..], &["conduct.upgrade.start-timeout=1ms"], &[]];
    let cluster = start(&program("conductd"), &[ANY, PATIENT], &own);
    let file = build(&program("conductd"), cluster.folder(), "new");
    let (old, new) = (digest(&cluster[0].program()), digest(&file));
    let ran = upgrade(&cluster[2], "--all", &file);
    ran.failed(1, &format!("does not work on {}: the new daemon was not healthy", cluster[1].ip()));
    check_builds(&cluster, &[&new, &old, &old]);
    go_back(&cluster[2], &ran);
    check_builds(&cluster, &[&old; 3]);
}

/// A program that passes the checks before an upgrade, and runs this script instead of a daemon.
fn broken(cluster: &Cluster, script: &str) -> PathBuf {
    let (path, real) = (cluster.folder().join("broken"), cluster.folder().join("old"));
    let text = format!(
        "#!/bin/sh\nreal='{}'\n[ \"$1\" = run ] || exec \"$real\" \"$@\"\n{script}\n",
        real.display()
    );
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Sends broken programs to a node under load, which has to be back each time.
fn check_goes_back(nodes: usize, settings: &[&str], cases: &[(&str, &str)]) {
    let settings = [&[ANY, INGRESS], settings].concat();
    let cluster = start(&program("conductd"), &settings, &vec![&[][..]; nodes]);
    let node = &cluster[0];
    let id = cluster.load(0, &Bundle::answerer(cluster.folder(), "web", "1.0.0"));
    cluster.run(0, &id, nodes);
    let (instances, old) = (node.instances(&id).unwrap(), digest(&node.program()));
    let load = start_load(node);
    for (script, reason) in cases {
        let started_at = Instant::now();
        upgrade(node, "--all", &broken(&cluster, script)).failed(1, reason);
        println!("back after {:?}: {reason}", started_at.elapsed());
        assert!(!runs_long_tests() || started_at.elapsed() < Duration::from_secs(30));
        check_builds(&cluster, &vec![&old; nodes]);
    }
    check_no_failures(load);
    assert!(node.is_running(), "the daemon has another process");
    node.wait_instances(&id, &instances);
}

#[test]
fn the_old_version_is_back_when_the_new_one_fails_at_once() {
    if have("openssl", "openssl") {
        let cases = [("exit 78", "ended with exit status: 78"), ("kill -ABRT $$", "SIGABRT")];
        check_goes_back(1, &[PATIENT], &cases);
        if runs_long_tests() {
            check_goes_back(3, &[], &[("exec sleep 1000", "the new daemon hangs")]);
        }
    }
}

#[test]
fn a_slow_new_version_gets_its_time_and_the_way_back_from_its_hang_costs_no_instance() {
    if !have("openssl", "openssl") {
        return;
    }
    let cluster = start(&program("conductd"), &[ANY], &[&[]]);
    let (node, old) = (&cluster[0], digest(&cluster[0].program()));
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "db", "exclusive = true"));
    cluster.run(0, &id, 1);
    let (instances, started_at) = (node.instances(&id).unwrap(), Instant::now());
    let script = "timeout 7 nice -n 19 sh -c 'while :; do :; done'; exec sleep 1000";
    upgrade(node, "--all", &broken(&cluster, script)).failed(1, "was idle for 10s");
    assert!(started_at.elapsed() > Duration::from_secs(16), "time of work has counted as idle");
    check_builds(&cluster, &[&old]);
    node.wait_instances(&id, &instances);
    eventually("the lease keeper is gone", || {
        let names = child_names(node.pid());
        holds(!names.concat().contains("conduct-leases"), names)
    });
}

#[test]
fn a_node_keeps_its_instances_through_a_slow_upgrade_only_while_a_quorum_waits_for_it() {
    let cuts = tempfile::NamedTempFile::new().unwrap();
    let cut_file = format!("conduct.testing.cut-file={}", cuts.path().display());
    let cluster = start(&program("conductd"), &[&cut_file], &[&[][..]; 3]);
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "db", "exclusive = true"));
    cluster.run(0, &id, 1);
    let instance = cluster[0].instances(&id).unwrap().remove(0);
    let number = cluster.number_of(&instance);
    let (node, other) = (&cluster[number], &cluster[(number + 1) % 3]);
    // The trial succeeds, and the start after it takes for ever.
    let mark = cluster.folder().join("starts");
    let script = format!(
        "[ -n \"$CONDUCT_TRIAL\" ] && exec \"$real\" \"$@\"\ntouch '{}'\nexec sleep 1000",
        mark.display()
    );
    fs::rename(broken(&cluster, &script), node.program()).unwrap();
    node.signal("USR2");
    eventually("the trial is over", || holds(mark.exists(), node.log()));

    let away_since = Instant::now();
    within(Duration::from_secs(60), "a lease and the wait for a restart have passed", || {
        assert!(is_alive(instance.pid), "the instance has ended: {}", node.log());
        holds(away_since.elapsed() > Duration::from_secs(17), "")
    });
    let metrics = other.get("/metrics").unwrap().text();
    assert!(metrics.contains("conduct_members{state=\"restarting\"} 1"), "{}", other.log());

    fs::write(&cuts, format!("{}:9004", node.ip())).unwrap();
    within(Duration::from_secs(17), "the lease ends the instance", || {
        holds(!is_alive(instance.pid), "it runs")
    });
}

#[test]
fn a_node_refuses_versions_that_it_was_not_told_to_take_and_a_token_cannot_go_below_its_minimum() {
    let own = [&[][..], &["conduct.upgrade.min-version=0.0.5"]];
    let cluster = start(&program("conductd"), &[ANY, PATIENT], &own);
    let file_of = |version: &str| {
        let path = broken(&cluster, "exit 3");
        let says = format!("#!/bin/sh\n[ \"$1\" = --version ] && exec echo conductd {version}\n");
        fs::write(&path, says + &fs::read_to_string(&path).unwrap()).unwrap();
        path
    };
    let to = |number: usize, version: &str, options: &[&str]| {
        let mut conduct =
            cluster[0].conduct(&["cluster", "upgrade", &cluster[number].ip().to_string()]);
        run(conduct.args(options).arg("--to").arg(file_of(version)))
    };
    let all = ["--allow-downgrade", "--allow-skip", "--force"];
    let tried = "ended with exit status: 3";
    to(0, "0.0.9", &all).failed(5, "conduct.upgrade.min-version");
    to(1, "0.0.4", &all).failed(5, "below 0.0.5");
    to(1, "0.0.9", &["--force"]).failed(5, "add --allow-downgrade");
    to(1, "99.0.0", &["--allow-downgrade"]).failed(5, "add --allow-skip");
    to(1, "0.0.9", &all).failed(1, tried);
    // The operator of the node can install any version, and has to say so too.
    fs::rename(file_of("0.0.4"), cluster[1].program()).unwrap();
    run(&mut cluster[1].conductd(&["upgrade"])).failed(78, "add --allow-downgrade");
    run(cluster[1].conductd(&["upgrade"]).args(&all[..2])).failed(78, tried);
}

#[test]
fn the_old_version_is_back_after_a_crash_or_a_stop_in_the_middle_of_an_upgrade() {
    if !have("openssl", "openssl") {
        return;
    }
    let mut cluster = start(&program("conductd"), &[PATIENT], &[&[]]);
    let (old, new) =
        (digest(&cluster[0].program()), build(&program("conductd"), cluster.folder(), "new"));
    for signal in ["KILL", "TERM"] {
        let node = &mut cluster[0];
        let (copy, lines) = (new.with_extension("copy"), node.log().len());
        fs::hard_link(&new, &copy).and_then(|()| fs::rename(copy, node.program())).unwrap();
        // A caller that says nothing delays the stop of the old daemon.
        let _caller = TcpStream::connect(node.control()).unwrap();
        node.signal("USR2");
        within(time_limit(), "the upgrade has begun", || match signal {
            "KILL" => holds(node.log()[lines..].contains("it has just started"), "no trial"),
            _ => holds(node.log()[lines..].contains("daemon stops"), "no handover"),
        });
        node.signal(signal);
        node.wait_exit();
        eventually("no process is left", || holds(node.processes().is_empty(), node.processes()));
        eventually("the port is free", || {
            TcpListener::bind(node.control()).map_err(|it| it.to_string())
        });
        cluster.start_node(0);
        check_builds(&cluster, &[&old]);
        let history =
            fs::read_to_string(cluster[0].folder().join("programs/history.json")).unwrap();
        assert!(history.contains("stopped during the upgrade"), "{history}");
    }
}

#[test]
fn a_package_whose_daemon_crashes_after_its_start_is_replaced_by_the_old_program() {
    if !have("openssl", "openssl") {
        return;
    }
    let cluster = start(&program("conductd"), &[PATIENT], &[&[]]);
    let (node, old) = (&cluster[0], digest(&cluster[0].program()));
    let socket = node.folder().join("control.sock");
    let script = format!(
        "(until [ -S '{}' ]; do sleep 0.05; done; kill -ABRT $$) &\nexec \"$real\" \"$@\"",
        socket.display()
    );
    fs::rename(broken(&cluster, &script), node.program()).unwrap();
    run(&mut node.conductd(&["upgrade"])).failed(78, "SIGABRT");
    check_builds(&cluster, &[&old]);

    let file = build(&program("conductd"), cluster.folder(), "new");
    let new = digest(&file);
    fs::rename(file, node.program()).unwrap();
    run(&mut node.conduct(&["cluster", "upgrade", "--all"])).ok();
    check_builds(&cluster, &[&new]);
    assert!(node.is_running(), "the daemon has another process");
}

#[test]
fn a_node_runs_nothing_that_its_settings_do_not_accept() {
    if !have("openssl", "openssl") || !have("python3", "python3") {
        return;
    }
    let files = tempfile::tempdir().unwrap();
    let (key, other_key) = (create_key(files.path(), "key"), create_key(files.path(), "other"));
    let release = release(files.path(), "key");
    let [right, wrong] = [&key, &other_key].map(|key| format!("conduct.release-key={key}"));
    let own = [&[right.as_str()][..], &[&wrong], &["conduct.upgrade.accept=none"]];
    let mut cluster = start(&program("conductd"), &[PATIENT], &own);
    let agent = add_agent(&mut cluster);
    let to =
        |number: usize, file: &Path| upgrade(&cluster[0], &cluster[number].ip().to_string(), file);
    let mark = cluster.folder().join("has-run");
    let unsigned = cluster.folder().join("unsigned");
    fs::write(&unsigned, format!("#!/bin/sh\ntouch '{}'\n", mark.display())).unwrap();

    to(0, &unsigned).failed(5, "has no SHA256SUMS and SHA256SUMS.sig");
    to(1, &release).failed(5, "is not a signature of SHA256SUMS by the release key");
    to(2, &release).failed(5, "conduct.upgrade.accept is none");
    to(agent, &release).failed(5, "conduct.release-key");
    upgrade(&cluster[agent], &cluster[0].ip().to_string(), &release).failed(5, "only a core node");
    fs::copy(&unsigned, release.join("added")).unwrap();
    to(0, &release.join("added")).failed(5, "the checksum of the file is not in SHA256SUMS");
    // A client that claims the checksum of the signed archive for other bytes.
    let checksums = fs::read_to_string(release.join("SHA256SUMS")).unwrap();
    let (script, signature) =
        (fs::read_to_string(&unsigned).unwrap(), sh(&release, "base64 -w0 *.sig"));
    let request = serde_json::json!({"source": {"file": {
        "bytes": script.len(), "digest": checksums[..64], "checksums": checksums, "signature": signature,
    }}});
    let path = format!("/v2/members/{}/upgrade", cluster[0].ip());
    let lie = cluster[0].request("POST", &path, &[], format!("{request}\n{script}").as_bytes());
    assert!(lie.unwrap().text().contains("does not have the checksum"));
    assert!(!mark.exists(), "a refused program has run");
    assert_eq!(sh(cluster[0].folder(), "find programs/new -type f"), "", "a refused file is kept");

    let address = (cluster[0].ip(), 8099);
    let mut server = Command::new("python3");
    server.args(["-m", "http.server", "8099", "--bind", &address.0.to_string(), "--directory"]);
    // With this variable, it ends with the node.
    server.arg(files.path()).env("NODE", cluster[0].folder());
    server.stdout(Stdio::null()).stderr(Stdio::null());
    let mut server = server.spawn().unwrap();
    eventually("the server listens", || TcpStream::connect(address).map_err(|it| it.to_string()));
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
    download("9.1.0", &key).failed(5, "SHA256SUMS is of another release");
    assert!(download("9.0.0", &key).ok().contains("healthy after"));
    assert!(download(VERSION, &key).ok().contains("already runs it"));
    server.kill().unwrap();
    server.wait().unwrap();
    let audit = run(&mut cluster[0].conduct(&["cluster", "audit", "--output", "json"]));
    assert!(audit.ok().contains(&format!("to the file {}", &checksums[..64])), "{audit:?}");
}

#[test]
fn a_reload_applies_settings_names_those_that_need_a_restart_and_survives_bad_ones() {
    let mut cluster = Cluster::with(0, &[PATIENT]);
    let (number, file) = (cluster.add(), cluster.folder().join("conduct.conf"));
    fs::write(&file, "conduct.log.format = human").unwrap();
    cluster[number].read_settings_from(&file);
    cluster.start_node(number);
    cluster.settle();
    let node = &cluster[0];
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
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
    let _other_program = TcpListener::bind((node.ip(), 9011)).unwrap();
    reload(&format!("{INGRESS}\nconduct.ingress.port = 9011")).failed(78, ":9011 for the ingress");
    assert!(has_ingress(), "the old settings are back");
    assert!(reload("").ok().contains("changed conduct.ingress.enabled"));
    assert!(!has_ingress());
    node.wait_instances(&id, &instances);
    let log = node.log();
    assert!(log.contains(" INFO ") && !log.contains('\x1b'), "a log file has no colours: {log}");
}
