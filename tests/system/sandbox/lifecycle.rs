//! Tests for the sandbox lifecycle: start, restart and stop.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use conduct_tests::SandboxHome;

use super::{load_script, wait_until};

#[test]
fn default_sandbox_starts_three_nodes_and_stops_cleanly() {
    let home = SandboxHome::default();
    let run = home.run_ok("sandbox run");
    let lines: Vec<&str> = run.stdout.lines().collect();
    assert_eq!(lines.len(), 4, "{run:#?}");
    assert!(lines[0].contains("ADDRESS") && lines[0].contains("CONTROL API"), "{run:#?}");
    for (node, line) in (1..=3).zip(&lines[1..]) {
        assert!(line.contains(&home.ip(node).to_string()), "{run:#?}");
    }
    assert!(run.stderr.contains("3 nodes ready after"), "{run:#?}");
    assert!(run.stderr.contains("conduct up"), "{run:#?}");

    let members = home.run("conduct members");
    assert_eq!(members.code, 0, "{members:#?}");
    assert_eq!(members.stdout.matches("Up").count(), 3, "{members:#?}");

    let processes = home.run_ok("sandbox ps");
    assert!(processes.stdout.starts_with("PID "), "{processes:#?}");
    assert_eq!(home.run_ok("sandbox ps -q").stdout.lines().count(), 3);
    let mode = fs::metadata(home.sandbox_dir("default"))
        .expect("the directory exists")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);

    home.run_ok("sandbox stop");
    home.assert_cleaned_up();
    let again = home.run_ok("sandbox stop");
    assert_eq!((again.stdout.as_str(), again.stderr.as_str()), ("", ""));
    assert_eq!(home.run_ok("sandbox ps -q").stdout, "");
    assert!(home.run_ok("sandbox logs").stdout.contains("node"), "logs are kept after a stop");
}

#[test]
fn instances_and_shims_stop_with_the_sandbox() {
    let home = SandboxHome::default();
    // The script ignores SIGTERM and spawns a child in a new session.
    let script = "trap '' TERM\nsetsid sh -c \"trap '' TERM; exec sleep 1000\" &\n\
                  curl -fsS -X PUT \"$CONDUCTR_STATUS/bundles/$BUNDLE_ID?isStarted=true\" || exit 1\n\
                  while :; do sleep 1000; done\n";

    home.run_ok("sandbox run -n 2");
    load_script(&home, "stubborn", script);
    let run = home.run("conduct run stubborn --scale 2");
    assert_eq!(run.code, 0, "{run:#?}");

    let sleeping = |home: &SandboxHome| {
        let all = home.processes();
        all.iter().filter(|process| process.contains("sleep 1000")).count()
    };
    wait_until("both instances run", || sleeping(&home) == 4);

    home.run_ok("sandbox stop");
    home.assert_cleaned_up();
}

#[test]
fn run_replaces_a_running_sandbox_and_discards_its_state() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run -n 1");
    let first = home.run_ok("sandbox ps -q").stdout;
    load_script(&home, "shop", "sleep 1000\n");

    let second = home.run_ok("sandbox run 2.1.4 -n 2 -i image -f monitoring");
    assert!(second.stderr.contains("Ignored the version and the image"), "{second:#?}");
    assert!(second.stderr.contains("Feature monitoring"), "{second:#?}");
    let pids = home.run_ok("sandbox ps -q").stdout;
    assert_eq!(pids.lines().count(), 2);
    assert!(pids.lines().all(|pid| pid != first.trim()));
    let info = home.run("conduct info --output json");
    assert_eq!(info.stdout.trim(), "[]", "{info:#?}");

    let restarted = home.run_ok("sandbox restart");
    assert!(restarted.stderr.contains("2 nodes ready"), "{restarted:#?}");
    home.run_ok("sandbox stop --purge");
    home.assert_cleaned_up();
    assert!(!home.sandbox_dir("default").exists());
}

#[test]
fn nodes_get_the_requested_types_and_roles() {
    let home = SandboxHome::default();
    let run = home.json("sandbox run -n 1:2 -r big fast -r small");
    assert_eq!(run["nodes"][0]["type"], "core+agent");
    assert_eq!(run["nodes"][1]["type"], "agent");
    assert_eq!(run["nodes"][1]["roles"][0], "small");
    assert!(run["tookMs"].is_u64(), "{run}");

    let agents = home.run("conduct agents");
    assert!(
        agents.stdout.contains("big,fast") || agents.stdout.contains("big, fast"),
        "{agents:#?}"
    );
    assert_eq!(home.run_ok("sandbox ps -q --core").stdout.lines().count(), 1);
    assert_eq!(home.run_ok("sandbox ps -q --agent").stdout.lines().count(), 2);
}

#[test]
fn failed_start_reports_the_reason_and_cleans_up() {
    let home = SandboxHome::default();
    let run = home.run("sandbox run --arg -Dconduct.no-such-setting=1");
    assert_eq!(run.code, 1, "{run:#?}");
    assert!(run.stderr.contains("no-such-setting"), "{run:#?}");
    home.assert_cleaned_up();

    let listener = std::net::TcpListener::bind((home.ip(1), 9005)).expect("free");
    let run = home.run(&format!("sandbox run -n 1 --addr-range {}", home.ip(1)));
    assert_eq!(run.code, 1, "{run:#?}");
    let port = format!("{}:9005 is in use", home.ip(1));
    assert!(run.stderr.contains(&port), "{run:#?}");
    drop(listener);

    for (args, code) in [("run -n 0", 2), ("run -f nonsense", 1), ("restart", 1), ("status", 3)] {
        let fresh = SandboxHome::default();
        let output = fresh.run(&format!("sandbox {args}"));
        assert_eq!(output.code, code, "{args}: {output:#?}");
    }
}
