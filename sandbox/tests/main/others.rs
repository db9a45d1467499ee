//! Several sandboxes, and those of a single command.

use crate::world::{World, ran};

#[test]
fn sandboxes_run_side_by_side_and_conduct_speaks_with_the_last() {
    let world = World::new();
    world.must("run -n 1 --name one");
    world.must("run -n 1 --name two");
    let host = |name: &str| {
        let env = world.json(&format!("env --name {name}"));
        env["CONDUCTR_HOST"].as_str().expect("a text").to_owned()
    };
    assert_ne!(host("one"), host("two"));
    assert_eq!(world.must("ps --all -q").stdout.lines().count(), 2);
    let shown = || world.conduct("members --output json").stdout;
    assert!(shown().contains(host("two").trim_end_matches(":9005")), "{}", shown());
    let stopped = world.must("stop --name two");
    assert!(stopped.stderr.contains("conduct uses sandbox one now"), "{stopped:#?}");
    assert!(shown().contains(host("one").trim_end_matches(":9005")), "{}", shown());
    world.must("stop --all");
    world.assert_empty();
}

#[test]
fn the_only_running_sandbox_needs_no_name_and_wrong_options_leave_it_alone() {
    let world = World::new();
    world.must("run -n 1 --name one");
    let daemons = world.must("ps -q").stdout;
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
        let ran = world.sandbox(&format!("run --name one {wrong}"));
        assert_ne!(ran.code, 0, "{wrong}: {ran:#?}");
        assert_eq!(world.must("ps -q").stdout, daemons, "{wrong}: {ran:#?}");
    }
    for words in ["status", "env", "logs", "restart", "stop"] {
        world.must(words);
    }
    world.assert_empty();
}

#[test]
fn a_sandbox_without_a_range_of_its_own_passes_over_what_is_taken() {
    let world = World::new();
    let run = |name: &str| {
        let mut command = world.sandbox_command(&format!("run -n 1 --name {name} --output json"));
        let ran = ran(command.env_remove("CONDUCTR_SANDBOX_ADDR_RANGE").output());
        assert_eq!(ran.code, 0, "{ran:#?}");
        let run: serde_json::Value = serde_json::from_str(&ran.stdout).expect("JSON");
        run["nodes"][0]["ip"].as_str().expect("a text").to_owned()
    };
    let (one, two) = (run("one"), run("two"));
    assert!(one.starts_with("127.0.") && one.ends_with(".1"), "{one}");
    assert!(two.starts_with("127.0.") && two.ends_with(".1"), "{two}");
    assert_ne!(one, two);
}

#[test]
fn exec_gives_a_command_a_cluster_and_its_exit_code_and_leaves_nothing() {
    let world = World::new();
    let exec = |command: &[&str]| {
        let mut sandbox = world.sandbox_command("exec -n 2 --");
        ran(sandbox.args(command).output())
    };
    let members = exec(&["sh", "-c", "conduct members && test -n \"$CONDUCTR_HOST\""]);
    assert_eq!(members.code, 0, "{members:#?}");
    assert_eq!(members.stdout.matches("Up").count(), 2, "{members:#?}");
    assert_eq!(exec(&["sh", "-c", "exit 7"]).code, 7);
    assert_eq!(exec(&["sh", "-c", "kill -TERM $$"]).code, 143);
    assert_eq!(exec(&["no-such-program"]).code, 3);
    world.assert_empty();
    let left = std::fs::read_dir(world.path(".conductr/sandbox")).expect("a folder");
    assert_eq!(left.count(), 0);
}
