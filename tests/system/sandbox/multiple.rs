//! Tests for concurrent sandboxes and for `sandbox exec`.

use std::process::Command;
use std::time::Duration;

use conduct_tests::tools::{have, have_root};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use conduct_tests::{SandboxHome, run_process};

use super::{load_script, wait_until};

#[test]
fn sandboxes_run_concurrently_and_conduct_uses_the_newest() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run -n 1 --name one");
    home.run_ok("sandbox run -n 1 --name two");

    let host = |name: &str| {
        let env = home.json(&format!("sandbox env --name {name}"));
        env["CONDUCTR_HOST"].as_str().expect("a string").to_owned()
    };
    assert_ne!(host("one"), host("two"));
    assert_eq!(home.run_ok("sandbox ps --all -q").stdout.lines().count(), 2);

    let members = || home.run("conduct members --output json").stdout;
    assert!(members().contains(host("two").trim_end_matches(":9005")), "{}", members());
    let stopped = home.run_ok("sandbox stop --name two");
    assert!(stopped.stderr.contains("conduct is now using sandbox one"), "{stopped:#?}");
    assert!(members().contains(host("one").trim_end_matches(":9005")), "{}", members());

    home.run_ok("sandbox stop --all");
    home.assert_cleaned_up();
}

#[test]
fn only_running_sandbox_is_the_default_and_survives_invalid_options() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run -n 1 --name one");
    let daemons = home.run_ok("sandbox ps -q").stdout;
    assert_eq!(daemons.lines().count(), 1);

    for wrong in [
        "--arg -Dconduct.no-such-setting=1",
        "--env CONDUCT_PROFILE=moon",
        "-n 1:2 --arg-agent --nonsense",
        "--addr-range 10.0.0.0/24",
        "-n 5 --addr-range 127.0.10.0/30",
        "--bundle-http-port 9005",
        "--feature nonsense",
    ] {
        let output = home.run(&format!("sandbox run --name one {wrong}"));
        assert_ne!(output.code, 0, "{wrong}: {output:#?}");
        assert_eq!(home.run_ok("sandbox ps -q").stdout, daemons, "{wrong}: {output:#?}");
    }

    for args in ["status", "env", "logs", "restart", "stop"] {
        home.run_ok(&format!("sandbox {args}"));
    }
    home.assert_cleaned_up();
}

#[test]
fn stop_waits_for_a_slow_ingress_worker() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run -n 1");
    let find = |mode: &str| {
        let process = home.processes().into_iter().find(|process| process.contains(mode))?;
        Some(Pid::from_raw(process.split_once(':')?.0.parse().ok()?))
    };
    wait_until("the worker runs", || find(" ingress-worker ").is_some());
    let worker = find(" ingress-worker ").expect("the worker runs");
    kill(worker, Signal::SIGSTOP).expect("the worker is suspended");

    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The delay is the injected fault. The worker may have been killed as unresponsive.
            std::thread::sleep(Duration::from_secs(2));
            let _ = kill(worker, Signal::SIGCONT);
        });
        home.run_ok("sandbox stop");
        home.assert_cleaned_up();
    });
}

#[test]
fn default_address_range_skips_ranges_in_use() {
    let home = SandboxHome::default();
    let run = |name: &str| {
        let mut command = home.command(&format!("sandbox run -n 1 --name {name} --output json"));
        let output = run_process(command.env_remove("CONDUCTR_SANDBOX_ADDR_RANGE"));
        assert_eq!(output.code, 0, "{output:#?}");
        let run: serde_json::Value = serde_json::from_str(&output.stdout).expect("JSON");
        run["nodes"][0]["ip"].as_str().expect("a string").to_owned()
    };

    let one = run("one");
    let two = run("two");
    assert!(one.starts_with("127.0.") && one.ends_with(".1"), "{one}");
    assert!(two.starts_with("127.0.") && two.ends_with(".1"), "{two}");
    assert_ne!(one, two);
}

#[test]
fn exec_provides_a_cluster_forwards_the_exit_status_and_cleans_up() {
    let home = SandboxHome::default();
    let exec = |command: &[&str]| {
        let mut sandbox = home.command("sandbox exec -n 2 --");
        run_process(sandbox.args(command))
    };

    let members = exec(&["sh", "-c", "conduct members && test -n \"$CONDUCTR_HOST\""]);
    assert_eq!(members.code, 0, "{members:#?}");
    assert_eq!(members.stdout.matches("Up").count(), 2, "{members:#?}");
    assert_eq!(exec(&["sh", "-c", "exit 7"]).code, 7);
    assert_eq!(exec(&["sh", "-c", "kill -TERM $$"]).code, 143);
    assert_eq!(exec(&["no-such-program"]).code, 3);

    home.assert_cleaned_up();
    let remaining = std::fs::read_dir(home.path().join(".conductr/sandbox")).expect("a directory");
    assert_eq!(remaining.count(), 0);
}

#[test]
fn sandboxes_with_the_same_addresses_in_two_network_namespaces_do_not_interfere() {
    if !have_root() || !have("ip", "iproute2") || !have("nsenter", "util-linux") {
        return;
    }

    let first = SandboxHome::default();
    let start = format!("sandbox run -n 1 --netns --addr-range {}", first.ip(1));
    first.run_ok(&start);
    load_script(&first, "app", "exec sleep 1000\n");
    first.run_ok("conduct run app --no-wait");
    let instances = || {
        let processes = first.processes().into_iter();
        processes.filter(|process| process.contains("sleep 1000")).collect::<Vec<_>>()
    };
    wait_until("the instance runs", || instances().len() == 1);
    let before = instances();

    let second = SandboxHome::default();
    let run_second = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        run_process(Command::new("ip").args(["link", "set", "lo", "up"])).ok();
        second.run_ok(&start);
        second.run_ok("sandbox stop");
    };
    std::thread::scope(|scope| scope.spawn(run_second).join().unwrap());

    assert_eq!(instances(), before);
    first.run_ok("sandbox kill 1");
    first.run_ok("sandbox revive");
}
