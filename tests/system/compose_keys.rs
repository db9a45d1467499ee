//! Runs containers to test that the keys of a Compose file behave as they do in Docker.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use conduct_tests::differential::{Case, RECORDING, run_all};
use conduct_tests::{Cluster, CommandOutput, eventually, holds, images, root, run};

#[test]
fn differential_cases_match_their_docker_recordings() {
    if !images::available() {
        return;
    }

    let cluster = Cluster::start(2);
    let registry = images::registry();
    let mut conduct = cluster[0].conduct(&[]);
    conduct.envs([registry.mirror_env()]);
    let mut cases = Case::find(&root().join("tests/differential"));
    cases.iter_mut().for_each(|case| case.keeps_volumes = true);
    assert!(!cases.is_empty());

    let failures = run_all(&cases, 8, |case| {
        let expected = fs::read_to_string(case.dir.join(RECORDING))
            .map_err(|error| format!("{error}; run cargo xtask differential --record"))?;
        case.check(&conduct, &expected)
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

const BASE: &str = "
x-idle: &idle {image: busybox, command: sleep 9999, stop_signal: KILL}
";

const DATA: &str = "
services:
  writer:
    <<: *idle
    volumes: [./data:/data, './notes.db:/notes.db', '~/cache:/cache', named:/named, /lent, './conf:/conf:ro',
      {type: bind, source: ./app.ini, target: /app.ini, x-conduct: {persistent: true}}]
  reader:
    <<: *idle
    volumes: ['./data/inner:/inner:ro', 'named:/named:ro', {type: volume, source: named, target: /part, volume: {subpath: a/b}}]
  borrower: {<<: *idle, volumes_from: ['writer:ro']}
  backup: {<<: *idle, volumes: ['./store:/backup:ro']}
  nested: {<<: *idle, volumes: ['./store:/app:ro', './link/db:/app/db']}
  private: {<<: *idle, volumes: [/own], scale: 3}
  keeper: {<<: *idle, volumes: ['${NODE}/new/directory:/kept']}
volumes: {named: }
";

const KERNEL: &str = r#"
services:
  tuned:
    <<: *idle
    pids_limit: 77
    devices: ['/dev/zero:/dev/nothing']
    security_opt: ['seccomp:unconfined']
    volumes: ['${NODE}:/node']
    networks: {default: {ipv4_address: 172.20.0.2}}
    post_start: [{command: touch /node/started}]
    pre_stop: [{command: [sh, -c, 'echo $$WORD > /node/stopped'], environment: [WORD=bye]}]
  watcher: {<<: *idle, pid: host, ipc: host, volumes: ['/:/host:ro,rslave'], deploy: {mode: global}}
  listener: {<<: *idle, command: 'nc -ll -p 80 -e echo fixed', networks: {default: {ipv4_address: 172.20.0.3}}}
  waiting:
    <<: *idle
    healthcheck: {test: 'nc later 80 < /dev/null | grep -q later'}
  later: {<<: *idle, command: 'nc -ll -p 80 -e echo later', depends_on: [waiting]}
"#;

#[test]
fn mounts_devices_namespaces_and_hooks_work_as_in_docker() {
    if !images::available() {
        return;
    }

    let cluster = Cluster::start(2);
    let registry = images::registry();
    // Two projects on one node may not write to overlapping host paths.
    let host_root = tempfile::tempdir().unwrap();
    let host_dir = |project: &str| host_root.path().join(project);
    let conduct = |project: &str, words: &[&str]| {
        let mut command = cluster[0].conduct(words);
        command.current_dir(cluster.dir().join(project)).env("NODE", host_dir(project));
        run(command.envs([registry.mirror_env()]))
    };
    let write = |name: &str, text: &str| {
        let path = cluster.dir().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    };

    std::thread::scope(|scope| {
        scope.spawn(|| {
            check_mounts(
                &|words| conduct("data", words),
                &|name, text| write(&format!("data/{name}"), text),
                &host_dir("data"),
                &cluster,
            );
        });
        write("kernel/compose.yaml", &format!("{BASE}{KERNEL}"));
        check_kernel_settings(&|words| conduct("kernel", words), &host_dir("kernel"), &cluster);
    });
}

type Conduct<'a> = &'a dyn Fn(&[&str]) -> CommandOutput;

fn shell(conduct: Conduct<'_>, service: &str, line: &str) -> CommandOutput {
    conduct(&["exec", "-T", service, "--", "sh", "-ec", line])
}

fn check_mounts(
    conduct: Conduct<'_>,
    write: &dyn Fn(&str, &str) -> std::path::PathBuf,
    host_dir: &Path,
    cluster: &Cluster,
) {
    let sh = |service, line| shell(conduct, service, line);
    write("compose.yaml", &format!("{BASE}{DATA}"));
    write("app.ini", "local\n");
    write("conf/setting", "one\n");
    for path in [write("data/inner/rows", "old\n"), write("notes.db", "note\n")] {
        chown(path, Some(70), Some(70)).unwrap();
    }
    let file = write("store/db/file", "first\n");
    fs::hard_link(&file, file.with_file_name("same")).unwrap();
    std::os::unix::fs::symlink("store", cluster.dir().join("data/link")).unwrap();

    let applied = conduct(&["up"]);
    applied.ok();
    assert!(applied.stderr.contains("keeper: stays on "), "{applied:?}");

    sh(
        "writer",
        "echo new >> /data/inner/rows; echo more >> /notes.db; touch /cache/x /named/x /lent/x",
    )
    .ok();
    assert_eq!(
        sh("reader", "cat /inner/rows; touch /part/y; ls /named/x /named/a/b/y").ok(),
        "old\nnew\n/named/a/b/y\n/named/x\n"
    );
    assert_eq!(
        sh("borrower", "ls /lent; stat -c %u /notes.db /data/inner/rows").ok(),
        "x\n70\n70\n"
    );
    for (service, line) in
        [("reader", "touch /named/y"), ("reader", "touch /inner/y"), ("borrower", "touch /lent/y")]
    {
        sh(service, line).failed(1, "Read-only");
    }

    sh("nested", "echo second >> /app/db/file").ok();
    assert_eq!(sh("backup", "cat /backup/db/same").ok(), "first\nsecond\n");

    sh("private", "touch /own/x").ok();
    let bundles = cluster[0].json("/v2/bundles").unwrap();
    let bundle = bundles
        .as_array()
        .unwrap()
        .iter()
        .find(|bundle| bundle["attributes"]["bundleName"] == "data-private");
    let instances = cluster[0].instances(bundle.unwrap()["bundleId"].as_str().unwrap()).unwrap();
    let has_file = |pid| Path::new(&format!("/proc/{pid}/root/own/x")).exists();
    assert_eq!(
        (instances.len(), instances.iter().filter(|instance| has_file(instance.pid)).count()),
        (3, 1)
    );

    sh("keeper", "echo kept > /kept/file").ok();
    assert_eq!(host_dir.join("new/directory/file").metadata().unwrap().uid(), 0);
    conduct(&["up", "--binds-as-volumes"]).failed(5, "Omit --binds-as-volumes");

    write("data/inner/rows", "stale\n");
    write("conf/setting", "two\n");
    sh("writer", "echo own > /app.ini").ok();
    write("data/added", "added\n");
    let updated = conduct(&["up", "writer"]);
    updated.ok();
    assert!(updated.stderr.contains("also changed them: ./data/inner/rows\n"), "{updated:?}");
    assert_eq!(sh("borrower", "cat /data/added /app.ini").ok(), "added\nown\n");
    assert_eq!(
        sh("writer", "cat /conf/setting /data/inner/rows /notes.db").ok(),
        "two\nold\nnew\nnote\nmore\n"
    );

    let job = conduct(&["run", "--no-deps", "writer", "cat", "/data/inner/rows"]);
    assert_eq!(job.ok(), "old\nnew\n");
    assert!(job.stderr.contains("also changed them: ./data/inner/rows\n"), "{job:?}");
}

fn check_kernel_settings(conduct: Conduct<'_>, host_dir: &Path, cluster: &Cluster) {
    let sh = |service, line: &str| shell(conduct, service, line);
    conduct(&["up"]).ok();
    let line = "head -c 3 /dev/nothing | wc -c
        grep Seccomp: /proc/1/status; nc 172.20.0.3 80 < /dev/null";
    assert_eq!(sh("tuned", line).ok(), "3\nSeccomp:\t0\nfixed\n");
    assert!(host_dir.join("started").exists() && !host_dir.join("stopped").exists());

    let daemon = cluster[0].pid();
    let marker = host_dir.join("started");
    let line = format!("cat /proc/{daemon}/comm; test -e /host{}", marker.display());
    assert_eq!(sh("watcher", &line).ok(), "conductd\n");
    // Only the state directory of the container's own node is masked. The other node shares this
    // machine, so its directory is visible.
    let dirs =
        cluster.nodes().iter().map(|node| format!("ls /host{} | head -1", node.dir().display()));
    assert_eq!(sh("watcher", &dirs.collect::<Vec<_>>().join("; ")).ok().lines().count(), 1);

    conduct(&["down"]).ok();
    eventually("the hook has run", || {
        let word = fs::read_to_string(host_dir.join("stopped")).unwrap_or_default();
        holds(word == "bye\n", word)
    });
}
