//! Tests for the restrictions on isolated processes, and for the overhead of isolation.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_api::{ExecOptions, SessionAction, SessionRequest};
use conduct_model::runtime::{ExitStatus, RuntimeEvent};
use conduct_runtime::IsolationPolicy;

use crate::host::{Host, Setup, example_binary, next_instance};
use crate::tools::{have, have_cgroups};

async fn host_with(isolation: IsolationPolicy) -> Host {
    Host::with(Setup { isolation, ..Setup::default() }).await
}

/// Runs a script in which every command must succeed.
async fn run_script(host: &mut Host, script: &str, extra_conf: &str) -> Vec<String> {
    let bundle = host.bundle(&format!("set -e\n{script}"), extra_conf);
    let (instance, ..) = host.start(bundle).await;
    let status = host.wait_for_exit(instance).await.status;
    assert_eq!(status, ExitStatus::Code(0), "{:#?}", host.output(instance));
    host.output(instance)
}

#[tokio::test]
async fn a_process_has_no_privileges_no_core_dumps_and_its_own_namespaces() {
    let mut host = Host::new().await;
    let script = "grep -E '^(CapPrm|CapBnd|NoNewPrivs|Seccomp):' /proc/self/status
        ulimit -Hc; echo /proc/[0-9]*; readlink /proc/self/ns/ipc";
    let output = run_script(&mut host, script, "").await;

    let expected = [
        "CapPrm:\t0000000000000000",
        "CapBnd:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "0",
        "/proc/2",
    ];
    assert_eq!(output[..6], expected);
    assert_ne!(std::fs::read_link("/proc/self/ns/ipc").unwrap().to_str().unwrap(), output[6]);
}

#[tokio::test]
async fn each_instance_has_its_own_writable_directories_and_each_project_its_own_user() {
    let mut host = Host::new().await;
    let script =
        "mkdir /tmp/mine /dev/shm/mine ~/mine mine; whoami > /dev/null; id -u > /dev/stdout";
    let first = run_script(&mut host, script, "").await;
    assert_eq!(run_script(&mut host, script, "name = cart").await, first);
    if nix::unistd::geteuid().is_root() {
        assert_ne!(run_script(&mut host, script, "system = other").await, first);
    }
}

#[tokio::test]
async fn the_operator_decides_which_other_directories_an_instance_reads_and_writes() {
    let dir = tempfile::tempdir().unwrap();
    let [read, write, _] = ["read", "write", "other"].map(|name| {
        let path = dir.path().join(name);
        std::fs::create_dir(&path).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o777)).unwrap();
        path
    });
    let read_only_paths = vec![read.clone()];
    let writable_paths = vec![write.clone()];
    let mut host =
        host_with(IsolationPolicy { read_only_paths, writable_paths, ..Default::default() }).await;

    let script = format!("cd {:?}; echo *; ! touch read/new write/new 2> /dev/null", dir.path());
    assert_eq!(run_script(&mut host, &script, "").await, ["read write"]);
    assert!(write.join("new").exists() && !read.join("new").exists());
}

#[tokio::test]
async fn a_bundle_named_after_an_exempt_bundle_id_is_still_isolated() {
    let id = Host::new().await.bundle("set -e\necho $$", "").to_string();
    let mut host =
        host_with(IsolationPolicy { exempt: vec![id.clone()], ..Default::default() }).await;
    assert_ne!(run_script(&mut host, "echo $$", "").await, ["2"]);
    assert_eq!(run_script(&mut host, "echo $$", &format!("name = {id:?}")).await, ["2"]);
}

#[tokio::test]
async fn a_name_makes_a_bundle_exempt_only_if_an_administrator_has_loaded_it() {
    let exempt = vec!["shop".to_owned()];
    let mut host = host_with(IsolationPolicy { exempt, ..Default::default() }).await;
    assert_ne!(run_script(&mut host, "echo $$", "").await, ["2"]);
    host.setup.admission = |descriptor| descriptor.is_trusted = false;
    assert_eq!(run_script(&mut host, "echo $$", "").await, ["2"]);
}

/// Measures how long an already unpacked instance takes from the start command until it is running.
async fn measure_start(host: &mut Host) -> Duration {
    let instance = next_instance();
    let [prepare, start] =
        host.orders(instance, host.bundle("exec sleep 1000", ""), None, Vec::new());
    host.runtime.order(prepare);
    host.wait(|event| matches!(event, RuntimeEvent::Prepared { .. }).then_some(())).await;

    let started_at = Instant::now();
    host.runtime.order(start);
    host.wait_for_launch(instance).await;
    let elapsed = started_at.elapsed();
    host.kill_and_wait(instance).await;
    elapsed
}

#[tokio::test]
#[ignore = "timing-sensitive; cargo xtask soak runs it in isolation"]
async fn isolation_adds_at_most_twenty_milliseconds_to_a_start() {
    const OVERHEAD_MAX: Duration = Duration::from_millis(20);
    let mut isolated = Host::new().await;
    let mut plain = host_with(IsolationPolicy { is_disabled: true, ..Default::default() }).await;

    // Take the fastest of several starts to filter out noise from other load.
    let mut with = Duration::MAX;
    let mut without = Duration::MAX;
    for round in 0..200 {
        with = with.min(measure_start(&mut isolated).await);
        without = without.min(measure_start(&mut plain).await);
        if round >= 10 && with <= without + OVERHEAD_MAX {
            break;
        }
    }

    println!("a start takes {with:?} with isolation and {without:?} without");
    assert!(with <= without + OVERHEAD_MAX, "{with:?} with isolation, {without:?} without");
}

#[tokio::test]
async fn a_command_that_makes_its_instance_exit_at_once_is_still_reaped() {
    if !have("strace", "strace") || !have_cgroups() {
        return;
    }

    let mut host = Host::new().await;
    let bundle = host.bundle("echo started; exec sleep 1000", "");
    let (instance, ..) = host.start(bundle).await;
    host.wait_for_lines(instance, 1).await;

    // The process that has spawned the command never gets to report its PID.
    let command = ["sh", "-c", "kill -KILL 2; exec sleep 1000"].map(str::to_owned).to_vec();
    let action = SessionAction::Exec { command, terminal: None, options: ExecOptions::default() };
    let request = SessionRequest { instance, component: None, action, is_admin: false };
    let session = Command::new("strace")
        .args(["-f", "-qq", "-o", "/dev/null", "-e", "inject=sendto:error=EINTR:when=1..60000"])
        .arg(example_binary("helper"))
        .arg("enter")
        .arg(host.dir.instance_path(instance, "log").parent().unwrap())
        .env("CONDUCT_SESSION", serde_json::to_string(&request).unwrap())
        .output()
        .unwrap();

    assert_eq!(String::from_utf8_lossy(&session.stderr), "");
    host.wait_for_exit(instance).await;
}
