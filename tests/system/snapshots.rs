//! Tests for volume snapshots, using a real restic binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conduct_model::Digest;
use conduct_tests::backups::{SECRET, has_secret};
use conduct_tests::client::{conduct, create_token, set_secret};
use conduct_tests::s3::S3Server;
use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, CommandOutput, Node, eventually, holds, images, kill, run, runs_long_tests,
    test_timeout, within,
};
use serde_json::Value;

/// Python application that writes a counter to the files `first`, `mapped` and `last`, in that
/// order. At any instant, `first` ≥ `mapped` ≥ `last` ≥ `first` - 1. `mapped` is written through
/// mmap, so its timestamps do not change.
const COUNTER: &str = r#"
import mmap, os, time, urllib.request

os.chdir(os.environ["CONDUCT_VOLUME_DATA"])
first, mapped, last = (os.open(it, os.O_RDWR | os.O_CREAT) for it in ["first", "mapped", "last"])
count = int(os.read(last, 8) or 0)
print("begins at", count, flush=True)
os.ftruncate(mapped, 8)
memory = mmap.mmap(mapped, 8)
status = "%s/bundles/%s?isStarted=true" % (os.environ["CONDUCTR_STATUS"], os.environ["BUNDLE_ID"])
urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
while True:
    count += 1
    os.pwrite(first, b"%8d" % count, 0)
    memory[:] = b"%8d" % count
    os.pwrite(last, b"%8d" % count, 0)
    time.sleep(0.002)
"#;

/// Builds a bundle of the [`COUNTER`] test application with snapshot hooks. The `before` hook fails
/// while the volume contains a file named `broken`.
fn counter(cluster: &Cluster, more: &str) -> Bundle {
    let volume = format!(
        r#"components.web.volumes.data.snapshots {{
          before = [sh, "-c", "cd $CONDUCT_VOLUME_DATA; ! cat broken >&2 && touch before"]
          after = [sh, "-c", "echo >> $CONDUCT_VOLUME_DATA/after"]
          {more}
        }}"#
    );
    Bundle::python(cluster.dir(), "shop", COUNTER, &volume)
}

fn volume(node: &Node, words: &[&str]) -> CommandOutput {
    run(node.conduct(&["volume"]).args(words))
}

#[track_caller]
fn json(node: &Node, words: &[&str]) -> Value {
    serde_json::from_str(volume(node, &[words, &["--output", "json"]].concat()).ok()).unwrap()
}

#[track_caller]
fn list_snapshots(node: &Node, name: &str, field: &str) -> Vec<String> {
    let list = json(node, &["snapshots", name]);
    list.as_array()
        .unwrap()
        .iter()
        .map(|snapshot| snapshot[field].as_str().unwrap().to_owned())
        .collect()
}

fn only_entry(dir: &Path) -> PathBuf {
    let entries: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(entries.len(), 1, "{entries:?}");
    entries[0].clone()
}

fn metric(node: &Node, name: &str) -> Result<u64, String> {
    let text = node.get("/metrics")?.text();
    let start = format!("{name}{{volume=\"shop/data\"}} ");
    text.lines()
        .find_map(|line| line.strip_prefix(&start)?.parse().ok())
        .ok_or(format!("no {name}"))
}

/// Probes the sandbox of a running `restic backup` on `node`. Returns the sensitive paths that
/// restic can see, and the HTTP status of an unauthenticated request to its repository.
fn probe_running_backup(node: &Node) -> Result<(Vec<String>, String), String> {
    let backup = node.processes().into_iter().find_map(|pid| {
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        words.contains("restic\0backup\0").then_some(())?;
        let paths = ["/etc/passwd".as_ref(), "/proc".as_ref(), &*node.dir().join("keys")];
        let paths = paths.map(|path: &Path| format!("/proc/{pid}/root{}", path.display()));
        let visible = paths.into_iter().filter(|path| Path::new(path).exists()).collect();
        let variables = fs::read_to_string(format!("/proc/{pid}/environ")).ok()?;
        let url = variables
            .split('\0')
            .find_map(|variable| variable.strip_prefix("RESTIC_REPOSITORY="))?;
        let address = url.split_once('@')?.1.trim_end_matches('/').parse().ok()?;
        Some((
            visible,
            conduct_tests::http::request(address, "GET", "/config", &[], b"")
                .ok()?
                .status
                .to_string(),
        ))
    });
    backup.ok_or_else(|| "restic does not run".to_owned())
}

#[test]
fn a_snapshot_is_consistent_readable_by_restic_and_outlives_the_node_of_its_volume() {
    if !have("restic", "restic") {
        return;
    }

    let mut cluster = Cluster::start(3);
    let id = cluster.load(0, &counter(&cluster, ""));
    cluster.run(0, &id, 1);
    let instance = cluster[0].instances(&id).unwrap().remove(0);
    let home = cluster.number_of(&instance);
    let others: Vec<usize> = (0..3).filter(|index| *index != home).collect();
    let node = &cluster[others[0]];

    let taken = std::thread::scope(|scope| {
        let taking = scope.spawn(|| json(node, &["snapshot", "shop/data"]));
        let (visible, status) = within(test_timeout(), "restic reads the volume", || {
            probe_running_backup(&cluster[home])
        });
        assert_eq!((visible, status.as_str()), (Vec::new(), "401"));
        taking.join().unwrap()
    });
    let hosts: Vec<String> = others.iter().map(|index| cluster[*index].ip().to_string()).collect();
    assert_eq!(taken["storedOn"], serde_json::json!(hosts));
    assert!(taken["pausedMs"].is_u64(), "{taken}");
    assert_eq!(node.instances(&id).unwrap(), [instance]);

    let password = conduct(node, "backup key").ok().trim().to_owned();
    let volume_password = Digest::of(format!("shop/data\n{password}\n").as_bytes()).to_string();
    let restic = |node: usize, words: &[&str]| {
        let repository = only_entry(&cluster[node].dir().join("snapshots/shop/data"));
        let mut restic = Command::new("restic");
        restic.env("RESTIC_PASSWORD", &volume_password).env("RESTIC_REPOSITORY", repository);
        run(restic.args(["--no-cache", "--no-lock"]).args(words).current_dir(cluster.dir()));
        let read = |name| fs::read_to_string(cluster.dir().join("out/data").join(name));
        assert!(read("before").is_ok() && read("after").is_err());
        ["first", "mapped", "last"].map(|name| read(name).unwrap().trim().parse::<u64>().unwrap())
    };
    let [first, mapped, last] = restic(others[0], &["restore", "latest", "--target", "out"]);
    assert!(first >= mapped && mapped >= last && last + 1 >= first, "{first} {mapped} {last}");

    let blog = create_token(node, "blog", "deploy", r#", "scopes": ["blog"]"#);
    let shop = create_token(node, "shop", "deploy", r#", "scopes": ["shop"]"#);
    for (token, method, path) in [
        (&blog, "GET", "/v2/snapshots/shop/data"),
        (&blog, "POST", "/v2/snapshots/shop/data"),
        (&blog, "GET", "/v2/recovery-key"),
        (&shop, "GET", "/v2/recovery-key"),
        (&shop, "GET", "/v2/offsite-backup"),
    ] {
        let headers = [("Authorization", token.as_str())];
        let response = conduct_tests::http::request(node.control(), method, path, &headers, b"");
        assert_eq!(response.unwrap().status, 403, "{method} {path}");
    }

    assert_eq!(node.json("/v2/secrets").unwrap(), serde_json::json!([]));
    let thief = Bundle::ready(cluster.dir(), "_cluster", "secrets.snapshot-password.env = STOLEN");
    run(&mut node.conduct(&["run", &node.load(&thief)])).failed(5, "_cluster/snapshot-password");

    let audit = run(&mut node.conduct(&["cluster", "audit"])).ok().to_owned();
    assert!(audit.contains("snapshot volume shop/data") && audit.contains("read the recovery key"));
    assert!(cluster.nodes().iter().all(|node| !node.log().contains(&password)));

    // The first replica was read above. Now only the second is left.
    fs::remove_dir_all(node.dir().join("snapshots")).unwrap();
    cluster[home].kill();
    cluster[home].processes().into_iter().for_each(|pid| kill(pid, "KILL"));
    let node = &cluster[others[0]];
    eventually("the node is down", || {
        let volume = node.json("/v2/volumes/shop/data")?;
        holds(volume["state"] == "node down", volume)
    });

    volume(node, &["restore", "shop/data", "--snapshot", "ff00ff00"]).failed(3, "no snapshot");
    let lost = cluster[home].ip().to_string();
    volume(node, &["recover", &node.ip().to_string()]).failed(3, "no volume is waiting");
    volume(node, &["recover", &lost]).failed(2, "shop/data is restored from a snapshot, and loses");
    assert!(volume(node, &["recover", &lost, "--yes"]).ok().contains("Recovered shop/data"));
    let begins = format!("begins at {last}");
    eventually("the counter resumes from the snapshot", || {
        node.output(&id).and_then(|lines| holds(lines.contains(&begins), lines))
    });
}

#[test]
fn volumes_of_a_service_are_captured_and_restored_at_one_instant() {
    if !have("restic", "restic") {
        return;
    }

    let cluster = Cluster::with(1, &["conduct.snapshots.first-after=1s"]);
    let node = &cluster[0];
    let script =
        COUNTER.replace(r#""last"]"#, r#"os.environ["CONDUCT_VOLUME_LOG"] + "/last"]"#).replace(
            r#""begins at", count"#,
            r#""resumed", count > 0, int(os.read(first, 8) or 0) - count in (0, 1)"#,
        );
    let volumes = "components.web.volumes { data.snapshots.pause = 1m, log {} }";
    let id = cluster.load(0, &Bundle::python(cluster.dir(), "shop", &script, volumes));
    cluster.run(0, &id, 1);
    wait_for_output(node, "volume snapshots shop/log", "scheduled");
    assert_eq!(json(node, &["snapshot", "shop/log"])["otherVolumes"][0], "shop/data");
    let times = list_snapshots(node, "shop/data", "takenAt");
    assert_eq!((times.len(), times), (2, list_snapshots(node, "shop/log", "takenAt")));

    volume(node, &["restore", "shop/data", "shop/log", "--no-snapshot", "--yes"]).ok();
    eventually("the counter restarts once, with matching volumes", || {
        let mut lines = node.output(&id)?;
        lines.retain(|line| line.starts_with("resumed"));
        holds(lines == ["resumed False True", "resumed True True"], lines)
    });
}

#[test]
fn a_volume_is_cloned_while_in_use_and_renamed_once_stopped() {
    if !have("restic", "restic") {
        return;
    }

    let mut cluster = Cluster::with(1, &["conduct.snapshots.first-after=1h"]);
    let id = cluster.load(0, &counter(&cluster, ""));
    cluster.run(0, &id, 1);
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    let node = &cluster[0];
    let count = |node: &Node, name: &str| {
        let dir = only_entry(&node.dir().join("volumes").join(name));
        fs::read_to_string(dir.join("data/last")).unwrap().trim().parse::<u64>().unwrap()
    };

    for scope in ["shop", "staging"] {
        let token = create_token(node, scope, "deploy", &format!(r#", "scopes": ["{scope}"]"#));
        let headers = [("Authorization", token.as_str()), ("Content-Type", "application/json")];
        let body = br#"{"action": "create", "source": "shop/data", "snapshot": "ab"}"#;
        let path = "/v2/volumes/staging/data";
        let response = conduct_tests::http::request(node.control(), "POST", path, &headers, body);
        assert_eq!(response.unwrap().status, 403, "{scope}");
    }

    let host = cluster[agent].ip().to_string();
    eventually("the agent has joined and has a clone", || {
        let cloned = volume(node, &["clone", "shop/data", "staging/data", "--node", &host]);
        holds(cloned.code == 0, cloned)
    });
    assert!(count(&cluster[agent], "staging/data") > 0);
    volume(node, &["rename", "shop/data", "staging/data"]).failed(5, "already exists");
    volume(node, &["rename", "shop/data", "shop/new"]).failed(5, "uses the volume");

    cluster.run(0, &id, 0);
    let last = count(node, "shop/data");
    let json_type = [("Content-Type", "application/json")];
    let locked =
        node.request("POST", "/v2/volumes/shop/data", &json_type, br#"{"action": "lock"}"#);
    assert_eq!(locked.unwrap().status, 200);
    assert!(volume(node, &["list"]).ok().contains("locked"));
    volume(node, &["cancel", "shop/data"]).ok();
    volume(node, &["rename", "shop/data", "shop/new"]).ok();
    assert_eq!(count(node, "shop/new"), last);
    eventually("the old volume is gone", || {
        let names = volume(node, &["list", "-q"]).stdout;
        holds(names == "shop/new\nstaging/data\n", names)
    });
}

#[test]
fn a_snapshot_that_needs_a_long_pause_resumes_the_service_and_raises_an_alert() {
    if !have("restic", "restic") {
        return;
    }

    // This restic hangs in the pass during which instances are paused.
    let dir = tempfile::tempdir().unwrap();
    let restic = dir.path().join("restic");
    let script = r#"#!/bin/sh
        for arg; do case $arg in --exclude-file=*) cat "${arg#*=}"; exec sleep 600;; esac; done
        exec restic "$@""#;
    fs::write(&restic, script).unwrap();
    run(Command::new("chmod").arg("+x").arg(&restic)).ok();
    let cluster =
        Cluster::with(1, &[&format!("conduct.restic={restic:?}"), "conduct.isolation.mode=off"]);
    let node = &cluster[0];
    cluster.run(0, &cluster.load(0, &counter(&cluster, "every = 1s")), 1);

    wait_for_output(node, "volume show shop/data", "within a pause of 2 s");
    wait_for_output(node, "monitor alerts", "SnapshotPauseExceeded");
    let data = only_entry(&node.dir().join("volumes/shop/data")).join("data");
    fs::remove_file(data.join("before")).unwrap();
    let count = || fs::read_to_string(data.join("last")).unwrap().trim().parse::<u64>().unwrap();
    let resumed_at = count();
    eventually("the service runs for several intervals", || holds(count() > resumed_at + 3000, ()));
    assert!(!data.join("before").exists(), "the snapshot was retried");
}

#[test]
fn an_s3_backup_follows_the_snapshots_of_an_agent_and_restores_a_new_cluster() {
    if !have("restic", "restic") || !S3Server::is_available() {
        return;
    }

    let server = S3Server::start();
    let with_s3 = |node: &Node, line: &str| {
        run(node.conduct(&Vec::from_iter(line.split(' '))).envs(server.env()))
    };
    let mut cluster = Cluster::start(1);
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    let host = cluster[agent].ip().to_string();
    eventually("the agent has a volume", || {
        let created = volume(&cluster[0], &["create", "shop/data", "--node", &host]);
        holds(created.code == 0, created)
    });

    conduct(&cluster[0], "backup status").failed(1, "disabled");
    let enable = "backup enable s3://bucket/shop";
    let enabled = with_s3(&cluster[0], enable);
    let key = conduct(&cluster[0], "backup key").ok().to_owned();
    assert!(
        enabled.ok().contains(&key) && enabled.stdout.matches(" ok").count() == 2,
        "{enabled:?}"
    );

    assert!(!format!("{}{}", enabled.stdout, enabled.stderr).contains(S3Server::SECRET));

    // Everything from here on reaches the destination only through the schedule.
    set_secret(&cluster[0], "shop/password", SECRET);
    assert_eq!(cluster[0].put(&format!("/v2/domain-agents/{host}")).status, 200);
    // No node has this interface, so none takes the address.
    let json_type = [("Content-Type", "application/json")];
    let floating = cluster[0].request(
        "PUT",
        "/v2/floating-ips/192.0.2.9",
        &json_type,
        br#"{"interface": "absent0"}"#,
    );
    assert_eq!(floating.unwrap().status, 200);

    let id = cluster.load(0, &counter(&cluster, "every = 1s, keep = 1, pause = off"));
    cluster.run(0, &id, 1);
    let events = |cluster: &Cluster, text: &str| {
        let events =
            cluster[0].json(&format!("/v2/bundles/{id}/events?count=100")).unwrap_or_default();
        events.to_string().matches(text).count()
    };
    eventually("two snapshots were taken", || holds(events(&cluster, "took a snapshot") >= 2, ()));

    let data = only_entry(&cluster[agent].dir().join("volumes/shop/data")).join("data");
    fs::write(data.join("broken"), "the dump is too large").unwrap();
    let reason = "the before command (sh) failed: exited with status 1: the dump is too large";
    eventually("an event reports the reason", || holds(events(&cluster, reason) > 0, ()));
    assert!(metric(&cluster[agent], "conduct_snapshot_failures_total").unwrap() > 0);
    let runs_of_after = fs::read(data.join("after")).unwrap().len();
    // A snapshot that is taken before the instance is ready runs neither hook.
    let without_hooks = events(&cluster, "the before command did not run");
    assert!(runs_of_after + without_hooks > events(&cluster, "took a snapshot"));
    eventually("the agent has reported the failure", || {
        let volume = cluster[0].json("/v2/volumes/shop/data")?;
        let names_failure =
            volume["possibleLoss"].as_str().is_some_and(|loss| loss.contains(reason));
        holds(names_failure && volume["snapshotAt"].is_string(), volume)
    });
    eventually("the last snapshot is off-site", || {
        let backup = cluster[0].json("/v2/offsite-backup")?;
        let newest = &cluster[0].json("/v2/volumes/shop/data")?["snapshotAt"];
        holds(backup["items"][1]["takenAt"] == *newest, backup)
    });
    let listed = conduct(&cluster[0], "volume snapshots shop/data");
    assert_eq!(listed.ok().matches(&format!("{},", cluster[0].ip())).count(), 1, "{listed:?}");

    cluster[agent].kill();
    cluster.start_node(agent);
    eventually("the age is known again", || {
        metric(&cluster[agent], "conduct_snapshot_age_seconds")
    });
    eventually("the schedule resumes", || {
        holds(metric(&cluster[agent], "conduct_snapshot_failures_total")? > 0, ())
    });

    conduct(&cluster[0], "backup now").failed(1, reason);

    // The agent reads the off-site copy through a core node.
    fs::remove_dir_all(cluster[0].dir().join("snapshots")).unwrap();
    volume(&cluster[0], &["restore", "shop/data", "--yes", "--no-snapshot", "--node", &host]).ok();

    let mut grep = Command::new("grep");
    grep.args(["-rlF", "-D", "skip", "-e", key.trim(), "-e", S3Server::SECRET]).arg(cluster.dir());
    assert_eq!(run(&mut grep).stdout, "");
    drop(cluster);

    let new = Cluster::start(1);
    let objects = server.list();
    with_s3(&new[0], enable).failed(1, "has a different recovery key");
    let key_file = new.dir().join("key.txt");
    fs::write(&key_file, key).unwrap();
    let restore = format!("restore s3://bucket/shop --recovery-key-file {}", key_file.display());
    with_s3(&new[0], &restore).ok();

    eventually("the counter resumes from the backup", || {
        let lines = new[0].output(&id)?;
        holds(
            lines.first().is_some_and(|line| line.starts_with("begins") && line != "begins at 0"),
            lines,
        )
    });
    assert!(has_secret(&new[0], "shop/password", SECRET));
    let state = new[0].json("/v2/state").unwrap().to_string();
    assert!(state.contains("192.0.2.9") && state.contains("domain-agent"), "{state}");

    // Even with the key, the new cluster leaves the old backup untouched.
    with_s3(&new[0], enable).failed(1, "belongs to another cluster");
    eventually("the new cluster takes snapshots", || {
        holds(events(&new, "took a snapshot") > 0, ())
    });
    assert_eq!(server.list(), objects);
    assert!(new[0].get("/metrics").unwrap().text().contains("conduct_backup_stale{"));
}

/// SQL loop that transfers money between random accounts. Each transaction keeps the total balance
/// at 0.
const TRANSFERS: &str = "DO $$ BEGIN LOOP
    UPDATE accounts SET money = money + 1 WHERE id = (SELECT 1 + (random() * 19999)::int);
    UPDATE accounts SET money = money - 1 WHERE id = (SELECT 1 + (random() * 19999)::int);
    COMMIT; PERFORM pg_sleep(0.005);
END LOOP; END $$";

#[test]
fn postgresql_starts_from_a_snapshot_taken_under_writes_and_a_removed_volume_expires() {
    if !images::available() || !have("runc", "runc") || !have("restic", "restic") {
        return;
    }

    let settings = ["conduct.start-timeout=300s", "conduct.snapshots.first-after=1h"];
    let mut cluster = Cluster::with(1, &settings);
    let node = &cluster[0];
    let mut load =
        node.conduct(&["load", "-q", "--name", "db", "--env", "POSTGRES_PASSWORD=secret"]);
    load.args(["--volume", "data=/var/lib/postgresql/data"]).arg(images::layout("postgres"));
    let id = run(&mut load).ok().trim().to_owned();
    cluster.run(0, &id, 1);
    let psql = |sql: &str| {
        node.conduct(&[
            "exec",
            "db",
            "--",
            "psql",
            "-U",
            "postgres",
            "-h",
            "127.0.0.1",
            "-Atc",
            sql,
        ])
    };
    let query = |sql: &str| {
        eventually("PostgreSQL responds", || {
            let output = run(&mut psql(sql));
            holds(output.code == 0, &output).map(|()| output.stdout.trim().to_owned())
        })
    };

    query(
        "CREATE TABLE accounts AS SELECT generate_series(1, 20000) id, 0 money; CREATE INDEX ON accounts (id)",
    );
    let mut writer = psql(TRANSFERS)
        .stdin(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let changed =
        || query("SELECT count(*) FROM accounts WHERE money != 0").parse::<u32>().unwrap();
    let before = eventually("transfers run", || {
        Some(changed()).filter(|count| *count > 10).ok_or(String::new())
    });

    std::thread::scope(|scope| {
        let taking = scope.spawn(|| volume(node, &["snapshot", "db/data"]));
        // Checkpoints rewrite the table files and let PostgreSQL discard older WAL.
        while !taking.is_finished() {
            query("CHECKPOINT; SELECT pg_sleep(0.3)");
        }
        assert!(taking.join().unwrap().ok().contains("Instances were paused for"));
    });

    query("DELETE FROM accounts WHERE id % 2 = 0");
    volume(node, &["restore", "db/data"]).failed(2, "will be lost");
    volume(node, &["restore", "db/data", "--yes"]).ok();
    writer.wait().unwrap();
    assert_eq!(query("SELECT count(*), sum(money) FROM accounts"), "20000|0");
    assert!(changed() >= before);

    cluster.run(0, &id, 0);
    volume(node, &["remove", "db/data", "--yes"]).ok();
    assert_eq!(
        list_snapshots(node, "db/data", "reason"),
        ["manual", "before-restore", "before-remove"]
    );

    volume(node, &["create", "db/data"]).ok();
    assert!(node.json("/v2/volumes/db/data").unwrap()["snapshotAt"].is_null());
    volume(node, &["restore", "db/data", "--yes"]).failed(3, "are of a removed volume");
    volume(node, &["remove", "db/data", "--yes"]).ok();

    cluster[0].kill();
    cluster.start_node_with(0, &["conduct.snapshots.keep-for-undo=1s"]);
    eventually("the snapshots are gone", || {
        let mut find = Command::new("find");
        find.args(["-type", "f"]).current_dir(cluster[0].dir().join("snapshots/db/data"));
        let files = run(&mut find).stdout;
        holds(files.is_empty(), files)
    });
}

const SHOP: &str = r#"
name: shop
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1", start_period: 5m, start_interval: 1s}
volumes:
  data:
"#;

/// Reruns a `conduct` command until its stdout contains `text`, and returns that stdout.
#[track_caller]
fn wait_for_output(node: &Node, line: &str, text: &str) -> String {
    eventually(&format!("conduct {line} prints: {text}"), || {
        let stdout = run(&mut node.conduct(&Vec::from_iter(line.split(' ')))).stdout;
        holds(stdout.contains(text), &stdout).map(|()| stdout)
    })
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn postgresql_from_a_plain_compose_file_is_restored_after_node_loss() {
    if !images::available() || !have("runc", "runc") || !have("restic", "restic") {
        return;
    }

    // The health check also delays the first snapshot until the database is initialized.
    let sooner: &[&str] =
        if runs_long_tests() { &[] } else { &["conduct.snapshots.first-after=10s"] };
    let registry = images::registry();
    let mut cluster = Cluster::with(3, sooner);
    let file = cluster.dir().join("compose.yaml");
    fs::write(&file, SHOP).unwrap();
    let applied = run(cluster[0].conduct(&["up"]).arg(&file).envs([registry.mirror_env()]));
    applied.ok();
    assert!(applied.stderr.contains("it loses up to 1 h of writes"), "{applied:?}");

    let sql = |node: &Node, sql: &str| {
        let mut psql =
            node.conduct(&["exec", "shop-db", "--", "psql", "-U", "postgres", "-Atc", sql]);
        run(&mut psql).ok().trim().to_owned()
    };
    let identity = "SELECT system_identifier FROM pg_control_system()";
    let database = sql(&cluster[0], identity);
    if runs_long_tests() {
        sql(&cluster[0], "CREATE TABLE orders AS SELECT 'tea' item");
    }

    let host = json(&cluster[0], &["show", "shop/data"])["copy"]["host"].clone();
    let home = (0..3).find(|index| host == cluster[*index].ip().to_string()).unwrap();
    let other = (home + 1) % 3;
    within(Duration::from_secs(180), "the volume has a snapshot", || {
        let volume = cluster[other].json("/v2/volumes/shop/data")?;
        holds(volume["snapshotAt"].is_string(), volume)
    });
    let status =
        wait_for_output(&cluster[other], "status", "shop/data loses the writes since its snapshot");
    assert!(status.contains("shop/db stops") && status.matches(" kept ").count() == 3, "{status}");
    assert!(!cluster[other].get("/metrics").unwrap().text().contains("conduct_member_loss_risk{"));

    cluster[home].kill_all();
    let node = &cluster[other];
    wait_for_output(node, "why shop/db", "conduct volume restore shop/data");
    volume(node, &["restore", "shop/data", "--yes"]).ok();
    assert_eq!(sql(node, identity), database);
    if runs_long_tests() {
        assert_eq!(sql(node, "SELECT item FROM orders"), "tea");
    }
}

#[test]
fn volume_gets_its_first_snapshot_even_if_instances_keep_crashing() {
    if !have("restic", "restic") {
        return;
    }
    let cluster = Cluster::with(1, &["conduct.snapshots.first-after=10s"]);
    let script = COUNTER.replace("while True:", "time.sleep(4)\nexit(1)\nwhile True:");
    let volume = "components.web.volumes.data {}";
    let id = cluster.load(0, &Bundle::python(cluster.dir(), "shop", &script, volume));
    cluster[0].scale(&id, 1);
    wait_for_output(&cluster[0], "volume snapshots shop/data", "scheduled");
}

#[test]
fn snapshots_follow_cluster_growth_and_moves_and_risks_are_reported() {
    if !have("restic", "restic") {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let restic = dir.path().join("restic");
    let settings = [&format!("conduct.restic={restic:?}"), "conduct.snapshots.first-after=1s"];
    let mut cluster = Cluster::with(1, &settings);
    let bundle = Bundle::ready(cluster.dir(), "shop", "components.ready.volumes.data {}");
    cluster.run(0, &cluster.load(0, &bundle), 1);

    wait_for_output(&cluster[0], "volume show shop/data", "until restic is installed");
    let doctor = run(&mut cluster[0].conductd(&["doctor"])).stdout;
    assert!(doctor.contains("unavailable for volumes on this node"), "{doctor}");
    wait_for_output(&cluster[0], "monitor alerts", "ResticMissing");

    let installed = run(Command::new("sh").args(["-c", "command -v restic"]));
    std::os::unix::fs::symlink(installed.ok().trim(), &restic).unwrap();
    wait_for_output(&cluster[0], "volume snapshots shop/data", "scheduled");
    wait_for_output(&cluster[0], "volume show shop/data", "No other node stores its snapshots");
    wait_for_output(&cluster[0], "status", "shop/data loses all its data");
    assert!(!cluster[0].get("/metrics").unwrap().text().contains("conduct_member_loss_risk{"));

    let second = cluster.add();
    cluster.start_node_with(second, &["conduct.snapshots.first-after=1h"]);
    cluster.settle();
    let is_saved = "shop/data loses the writes since its snapshot";
    wait_for_output(&cluster[0], "status", is_saved);
    let losses = cluster[0].json("/v2/node-losses").unwrap();
    let needed =
        losses.as_array().unwrap().iter().find(|loss| loss["keepsQuorum"] == false).unwrap();
    let needed = needed["host"].as_str().unwrap();
    wait_for_output(
        &cluster[0],
        "status",
        &format!("Only {needed} can keep the quorum on its own"),
    );
    let risk = format!(r#"conduct_member_loss_risk{{member="{needed}",risk="quorum"}} 1"#);
    assert!(cluster[0].get("/metrics").unwrap().text().contains(&risk));

    // The volume moves to the only node that has its snapshots.
    let replica = cluster[0].dir().join("snapshots");
    fs::remove_dir_all(&replica).unwrap();
    volume(&cluster[0], &["move", "shop/data", "--to", &cluster[second].ip().to_string()]).ok();
    let both = format!("{},{}", cluster[0].ip(), cluster[second].ip());
    wait_for_output(&cluster[0], "volume snapshots shop/data", &both);
    wait_for_output(&cluster[0], "status", is_saved);
    assert_eq!(list_snapshots(&cluster[0], "shop/data", "reason"), ["scheduled"]);
}
