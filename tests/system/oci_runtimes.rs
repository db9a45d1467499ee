//! Tests the same Compose project on each supported OCI runtime.
//!
//! All other container tests use the `runc` in `PATH`. `docs/internals/testing.md` explains how to run them
//! with another runtime.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_model::Digest;
use conduct_tests::tools::have;
use conduct_tests::{Cluster, CommandOutput, Node, images, root, run};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};

use crate::containers::check_secret_rotation;

#[test]
fn a_project_runs_on_the_installed_runc() {
    if images::available() && have("runc", "runc") {
        check_runtime(Path::new("runc"));
    }
}

#[test]
fn a_project_runs_on_the_runc_of_debian_13() {
    if let Some(runc) = debian_13_binary("runc") {
        check_runtime(&runc);
    }
}

#[test]
fn a_project_runs_on_the_crun_of_debian_13() {
    if let Some(crun) = debian_13_binary("crun") {
        hide_hybrid_cgroups();
        check_runtime(&crun);
    }
}

#[test]
fn crun_writes_no_secret_to_disk() {
    if let Some(crun) = debian_13_binary("crun") {
        hide_hybrid_cgroups();
        check_secret_rotation(&Cluster::with(1, &[&format!("conduct.runc={}", crun.display())]));
    }
}

#[test]
fn doctor_fails_if_the_runtime_cannot_start_a_container() {
    let cluster = Cluster::start(1);
    let runtime = cluster.dir().join("broken-runc");
    fs::write(&runtime, "#!/bin/sh\n[ $1 = --version ] && echo runc version 1.4.1").unwrap();
    fs::set_permissions(&runtime, fs::Permissions::from_mode(0o755)).unwrap();

    let doctor = run(cluster[0].conductd(&["doctor"]).env("CONDUCT_RUNC", &runtime));

    assert_eq!(doctor.code, 1, "{doctor:?}");
    assert!(doctor.stdout.contains("could not start a test container"), "{doctor:?}");
}

#[test]
fn up_and_exec_wait_for_containers_that_are_slow_to_create() {
    if !images::available() || !have("runc", "runc") {
        return;
    }
    // The first container takes longer than the head start of a dependency and its dependent.
    let script = r#"#!/bin/sh
        case "$*" in
            --version) exec echo runc version 1.4.1;;
            *" create "*) mkdir "$0.first" && sleep 4; sleep 4;;
        esac
        exec runc "$@""#;
    let dir = tempfile::tempdir().unwrap();
    let runtime = dir.path().join("slow-runc");
    fs::write(&runtime, script).unwrap();
    fs::set_permissions(&runtime, fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = Cluster::with(1, &[&format!("conduct.runc={}", runtime.display())]);
    let node = &cluster[0];
    let registry = images::registry();
    let project = "
        x-idle: &idle {image: IMAGE, command: sleep 9999, stop_signal: KILL, volumes: ['data:/data']}
        services:
          db: {<<: *idle, post_start: [{command: sh -c 'echo db >> /data/order'}]}
          app: {<<: *idle, post_start: [{command: sh -c 'echo app >> /data/order'}], depends_on: [db]}
          peer: {<<: *idle, pid: 'service:app'}
        volumes: {data: {}}";
    fs::create_dir_all(node.dir().join("home")).unwrap();
    let project = project.replace("IMAGE", &registry.image("busybox"));
    fs::write(node.dir().join("home/compose.yaml"), project).unwrap();

    conduct(node, &["up", "-d"]).ok();

    assert_eq!(conduct(node, &["exec", "db", "cat", "/data/order"]).ok(), "db\napp\n");
    conduct(node, &["exec", "peer", "true"]).ok();
}

fn check_runtime(runtime: &Path) {
    let cluster = Cluster::with(1, &[&format!("conduct.runc={}", runtime.display())]);
    let node = &cluster[0];
    let registry = images::registry();
    let targets = mount_targets();
    let host_directory = cluster.dir().join("shared");
    let project = compose_file(&registry.image("busybox"), &targets, &host_directory);
    fs::create_dir_all(node.dir().join("home")).unwrap();
    fs::write(node.dir().join("home/compose.yaml"), project.to_string()).unwrap();
    conduct(node, &["up", "--wait-timeout", "120"]).ok();

    // Recreating the container discards whatever was written outside of a mount.
    for_each_target(node, &targets, r#"echo "$target" >> "$target/marker""#);
    conduct(node, &["up", "--force-recreate"]).ok();
    // The runtime must also accept a writable layer that already has the mount points.
    conduct(node, &["restart", "app"]).ok();
    let markers = for_each_target(node, &targets, r#"cat "$target/marker""#);
    assert_eq!(Vec::from_iter(markers.lines()), targets);

    conduct(node, &["exec", "app", "--", "touch", "/read-only/file"]).failed(1, "Read-only");
    conduct(node, &["exec", "-u", "1000", "app", "--", "sh", "-c", ": > /dev/stdout"]).ok();

    check_joined_namespaces(node, &registry.image("busybox"));

    let doctor = run(&mut node.conductd(&["doctor"]));
    assert!(doctor.ok().contains("ran a test container"), "{doctor:?}");
}

/// Runs a sidecar with a seccomp profile that joins the namespaces of its service and restarts once.
pub(crate) fn check_joined_namespaces(node: &Node, image: &str) {
    let script =
        "test -e /tried || { touch /tried; exit 1; }; mkdir /denied || cp /proc/1/comm /dev/shm";
    let project = json!({ "name": "pair", "services": {
        "app": {
            "image": image,
            "command": "sleep 9999",
            "stop_signal": "KILL",
            "healthcheck": { "test": "grep sleep /dev/shm/comm" },
        },
        "peer": {
            "image": image,
            "command": ["sh", "-c", script],
            "ipc": "service:app",
            "pid": "service:app",
            "security_opt": ["seccomp:profile.json"],
        },
    }});
    let rule = json!({ "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO" });
    let profile = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule] });

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("compose.yaml"), project.to_string()).unwrap();
    fs::write(dir.path().join("profile.json"), profile.to_string()).unwrap();
    run(node.conduct(&["up"]).current_dir(&dir)).ok();
}

/// Generates container mount points, many of them nested, from directory names that also exist on
/// the host.
fn mount_targets() -> Vec<String> {
    const NAMES: [&str; 10] =
        ["mnt", "media", "srv", "opt", "tmp", "var", "data", "rootfs", "my files", "größe"];
    let mut targets = BTreeSet::from(["/data", "/mnt", "/mnt/data"].map(str::to_owned));
    for seed in 0..40 {
        let random = *Digest::of(&[seed]).as_bytes();
        let depth = 1 + usize::from(random[0] % 3);
        let names = random[1..=depth].iter().map(|byte| NAMES[usize::from(*byte) % NAMES.len()]);
        targets.insert(names.flat_map(|name| ["/", name]).collect());
    }
    targets.into_iter().collect()
}

/// Builds a Compose file with a mount at each path in `targets`, alternating between named volumes,
/// volume subpaths and bind mounts.
fn compose_file(image: &str, targets: &[String], host_directory: &Path) -> Value {
    let mut volumes = json!({ "parts": {} });
    let mut mounts = vec![json!(format!("{}:/read-only:ro", host_directory.display()))];
    for (index, target) in targets.iter().enumerate() {
        let name = format!("v{index}");
        let mut mount = match index % 3 {
            0 => {
                volumes[&name] = json!({});
                json!({ "type": "volume", "source": name })
            }
            1 => json!({ "type": "volume", "source": "parts", "volume": { "subpath": name } }),
            _ => {
                let source = host_directory.join(name);
                fs::create_dir_all(&source).unwrap();
                json!({ "type": "bind", "source": source })
            }
        };
        mount["target"] = json!(target);
        mounts.push(mount);
    }

    let service = json!({
        "image": image,
        "command": "sleep 9999",
        "stop_signal": "KILL",
        "healthcheck": { "test": "true", "interval": "1s" },
        "deploy": { "update_config": { "monitor": "0s" } },
        "volumes": mounts,
    });
    json!({ "name": "shop", "services": { "app": service }, "volumes": volumes })
}

fn conduct(node: &Node, arguments: &[&str]) -> CommandOutput {
    run(&mut node.conduct(arguments))
}

fn for_each_target(node: &Node, targets: &[String], command: &str) -> String {
    let script = format!("for target; do {command}; done");
    let mut exec = node.conduct(&["exec", "app", "--", "sh", "-ec", &script, "sh"]);
    run(exec.args(targets)).ok().to_owned()
}

/// Returns the path of the Debian 13 build of the runtime `name`, or `None` if the test must be
/// skipped. The download is cached per machine.
fn debian_13_binary(name: &str) -> Option<PathBuf> {
    if !images::available() || !have("mmdebstrap", "mmdebstrap") || !have("patchelf", "patchelf") {
        return None;
    }

    let recipe = root().join("tests/runtimes/build.sh");
    let key = Digest::of(&fs::read(&recipe).unwrap()).short();
    let directory = images::cache().join(format!("runtimes-{key}"));
    let lock = File::create(directory.with_extension("lock")).unwrap();
    lock.lock().unwrap();

    let complete = directory.join("complete");
    if !complete.exists() {
        run(Command::new("rm").arg("-rf").arg(&directory)).ok();
        run(Command::new("sh").arg(recipe).arg(&directory)).ok();
        fs::write(complete, "").unwrap();
    }
    Some(directory.join("usr/bin").join(name))
}

/// Hides the cgroup v2 mount from this thread and its children if the machine also uses cgroup v1.
/// crun does not support such hybrid setups.
fn hide_hybrid_cgroups() {
    const NONE: Option<&str> = None;
    let unified = Path::new("/sys/fs/cgroup/unified");
    if unified.join("cgroup.controllers").exists() {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).unwrap();
        umount2(unified, MntFlags::MNT_DETACH).unwrap();
    }
}
