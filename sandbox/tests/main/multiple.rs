//! Tests for concurrent sandboxes and for `sandbox exec`.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::world::{World, capture};

#[test]
fn sandboxes_run_concurrently_and_conduct_uses_the_newest() {
    let world = World::new();
    world.sandbox_ok("run -n 1 --name one");
    world.sandbox_ok("run -n 1 --name two");

    let host = |name: &str| {
        let env = world.json(&format!("env --name {name}"));
        env["CONDUCTR_HOST"].as_str().expect("a string").to_owned()
    };
    assert_ne!(host("one"), host("two"));
    assert_eq!(world.sandbox_ok("ps --all -q").stdout.lines().count(), 2);

    let members = || world.conduct("members --output json").stdout;
    assert!(members().contains(host("two").trim_end_matches(":9005")), "{}", members());
    let stopped = world.sandbox_ok("stop --name two");
    assert!(stopped.stderr.contains("conduct is now using sandbox one"), "{stopped:#?}");
    assert!(members().contains(host("one").trim_end_matches(":9005")), "{}", members());

    world.sandbox_ok("stop --all");
    world.assert_cleaned_up();
}

#[test]
fn only_running_sandbox_is_the_default_and_survives_invalid_options() {
    let world = World::new();
    world.sandbox_ok("run -n 1 --name one");
    let daemons = world.sandbox_ok("ps -q").stdout;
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
        let output = world.sandbox(&format!("run --name one {wrong}"));
        assert_ne!(output.code, 0, "{wrong}: {output:#?}");
        assert_eq!(world.sandbox_ok("ps -q").stdout, daemons, "{wrong}: {output:#?}");
    }

    for args in ["status", "env", "logs", "restart", "stop"] {
        world.sandbox_ok(args);
    }
    world.assert_cleaned_up();
}

#[test]
fn stop_waits_for_a_slow_ingress_worker() {
    let world = World::new();
    world.sandbox_ok("run -n 1");
    let find = |mode: &str| {
        let process = world.processes().into_iter().find(|process| process.contains(mode))?;
        Some(Pid::from_raw(process.split_once(':')?.0.parse().ok()?))
    };
    world.wait_until("the worker runs", || find(" ingress-worker ").is_some());
    let worker = find(" ingress-worker ").expect("the worker runs");
    kill(worker, Signal::SIGSTOP).expect("the worker is suspended");

    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The delay is the injected fault. The worker may have been killed as unresponsive.
            std::thread::sleep(Duration::from_secs(2));
            let _ = kill(worker, Signal::SIGCONT);
        });
        world.sandbox_ok("stop");
        world.assert_cleaned_up();
    });
}

#[test]
fn default_address_range_skips_ranges_in_use() {
    let world = World::new();
    let run = |name: &str| {
        let mut command = world.sandbox_command(&format!("run -n 1 --name {name} --output json"));
        let output = capture(command.env_remove("CONDUCTR_SANDBOX_ADDR_RANGE").output());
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
    let world = World::new();
    let exec = |command: &[&str]| {
        let mut sandbox = world.sandbox_command("exec -n 2 --");
        capture(sandbox.args(command).output())
    };

    let members = exec(&["sh", "-c", "conduct members && test -n \"$CONDUCTR_HOST\""]);
    assert_eq!(members.code, 0, "{members:#?}");
    assert_eq!(members.stdout.matches("Up").count(), 2, "{members:#?}");
    assert_eq!(exec(&["sh", "-c", "exit 7"]).code, 7);
    assert_eq!(exec(&["sh", "-c", "kill -TERM $$"]).code, 143);
    assert_eq!(exec(&["no-such-program"]).code, 3);

    world.assert_cleaned_up();
    let remaining = std::fs::read_dir(world.path(".conductr/sandbox")).expect("a directory");
    assert_eq!(remaining.count(), 0);
}
