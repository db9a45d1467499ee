//! The keys of a Compose file that mean the same as under Docker, in running containers.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use conduct_tests::{Cluster, Ran, eventually, holds, images, run};

const BASE: &str = "
x-idle: &idle {image: busybox, command: sleep 9999, stop_signal: KILL}
";

const DATA: &str = "
include: [parts/more.yaml]
services:
  writer:
    <<: *idle
    volumes: [./data:/data, './notes.db:/notes.db', '~/cache:/cache', named:/named, /lent, './conf:/conf:ro']
  reader:
    <<: *idle
    volumes: ['./data/inner:/inner:ro', 'named:/named:ro', {type: volume, source: named, target: /part, volume: {subpath: a/b}}]
  borrower: {<<: *idle, volumes_from: ['writer:ro']}
  backup: {<<: *idle, volumes: ['./store:/backup:ro']}
  nested: {<<: *idle, volumes: ['./store:/app:ro', './link/db:/app/db']}
  private: {<<: *idle, volumes: [/own], scale: 3}
  keeper: {<<: *idle, volumes: ['${NODE}/new/folder:/kept']}
volumes: {named: }
";

const KERNEL: &str = r#"
services:
  tuned:
    <<: *idle
    group_add: [4242]
    pids_limit: 77
    sysctls: {kernel.shmmax: 123456, net.core.somaxconn: 99}
    devices: ['/dev/zero:/dev/nothing']
    security_opt: ['seccomp:unconfined']
    volumes: ['${NODE}:/node']
    networks: {default: {ipv4_address: 172.20.0.2}}
    post_start: [{command: touch /node/started}]
    pre_stop: [{command: [sh, -c, 'echo $$WORD > /node/stopped'], environment: [WORD=bye]}]
  watcher: {<<: *idle, pid: host, ipc: host, volumes: ['/:/host:ro,rslave'], deploy: {mode: global}}
  alone: {<<: *idle, network_mode: none}
  listener: {<<: *idle, command: 'nc -ll -p 80 -e echo fixed', networks: {default: {ipv4_address: 172.20.0.3}}}
  waiting:
    <<: *idle
    healthcheck: {test: 'nc later 80 < /dev/null | grep -q later'}
  later: {<<: *idle, command: 'nc -ll -p 80 -e echo later', depends_on: [waiting]}
"#;

#[test]
fn folders_devices_namespaces_and_hooks_work_as_under_docker() {
    if !images::available() {
        return;
    }
    let (cluster, registry) = (Cluster::start(2), images::registry());
    let of_node = tempfile::tempdir().unwrap();
    let conduct = |project: &str, words: &[&str]| {
        let mut command = cluster[0].conduct(words);
        command.current_dir(cluster.folder().join(project)).env("NODE", of_node.path());
        run(command.envs([registry.variable()]))
    };
    let write = |name: &str, text: &str| {
        let path = cluster.folder().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            data(
                &|words| conduct("data", words),
                &|name, text| write(&format!("data/{name}"), text),
                of_node.path(),
                &cluster,
            );
        });
        write("kernel/compose.yaml", &format!("{BASE}{KERNEL}"));
        kernel(&|words| conduct("kernel", words), of_node.path(), &cluster);
    });
}

type Conduct<'a> = &'a dyn Fn(&[&str]) -> Ran;

fn shell(conduct: Conduct<'_>, service: &str, line: &str) -> Ran {
    conduct(&["exec", "-T", service, "--", "sh", "-ec", line])
}

fn data(
    conduct: Conduct<'_>,
    write: &dyn Fn(&str, &str) -> std::path::PathBuf,
    of_node: &Path,
    cluster: &Cluster,
) {
    let sh = |service, line| shell(conduct, service, line);
    write("compose.yaml", &format!("{BASE}{DATA}"));
    let included = "included: {image: busybox, command: sleep 9999, stop_signal: KILL, volumes: ['./$NAME:/file:ro']}";
    write("parts/more.yaml", &format!("services: {{{included}}}"));
    write("parts/.env", "NAME=file");
    write("parts/file", "included\n");
    write("conf/setting", "one\n");
    for path in [write("data/inner/rows", "old\n"), write("notes.db", "note\n")] {
        chown(path, Some(70), Some(70)).unwrap();
    }
    let file = write("store/db/file", "first\n");
    fs::hard_link(&file, file.with_file_name("same")).unwrap();
    std::os::unix::fs::symlink("store", cluster.folder().join("data/link")).unwrap();
    let applied = conduct(&["apply"]);
    applied.ok();
    assert!(applied.stderr.contains("keeper: stays on "), "{applied:?}");
    assert_eq!(sh("included", "cat /file").ok(), "included\n");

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
        .find(|it| it["attributes"]["bundleName"] == "data-private");
    let instances = cluster[0].instances(bundle.unwrap()["bundleId"].as_str().unwrap()).unwrap();
    let has_file = |pid| Path::new(&format!("/proc/{pid}/root/own/x")).exists();
    assert_eq!((instances.len(), instances.iter().filter(|it| has_file(it.pid)).count()), (3, 1));

    sh("keeper", "echo kept > /kept/file").ok();
    assert_eq!(of_node.join("new/folder/file").metadata().unwrap().uid(), 0);
    conduct(&["apply", "--folders-as-volumes"]).failed(5, "Leave out --folders-as-volumes");

    write("data/inner/rows", "stale\n");
    write("conf/setting", "two\n");
    conduct(&["apply", "writer"]).ok();
    assert_eq!(
        sh("writer", "cat /conf/setting /data/inner/rows /notes.db").ok(),
        "two\nold\nnew\nnote\nmore\n"
    );
}

fn kernel(conduct: Conduct<'_>, of_node: &Path, cluster: &Cluster) {
    let sh = |service, line: &str| shell(conduct, service, line);
    conduct(&["apply"]).ok();
    let line = "id -G; cat /proc/sys/kernel/shmmax /proc/sys/net/core/somaxconn; head -c 3 /dev/nothing | wc -c
        grep Seccomp: /proc/1/status; nc 172.20.0.3 80 < /dev/null";
    assert_eq!(sh("tuned", line).ok(), "0 4242\n123456\n99\n3\nSeccomp:\t0\nfixed\n");
    sh("alone", "nc -w 1 listener 80 < /dev/null").failed(1, "listener");
    assert!(of_node.join("started").exists() && !of_node.join("stopped").exists());

    let (daemon, marker) = (cluster[0].pid(), of_node.join("started"));
    let line = format!("cat /proc/{daemon}/comm; test -e /host{}", marker.display());
    assert_eq!(sh("watcher", &line).ok(), "conductd\n");
    // Here, the other node's folder is an ordinary one.
    let folders =
        cluster.nodes().iter().map(|it| format!("ls /host{} | head -1", it.folder().display()));
    assert_eq!(sh("watcher", &folders.collect::<Vec<_>>().join("; ")).ok().lines().count(), 1);

    conduct(&["down"]).ok();
    eventually("the hook has run", || {
        let word = fs::read_to_string(of_node.join("stopped")).unwrap_or_default();
        holds(word == "bye\n", word)
    });
}
