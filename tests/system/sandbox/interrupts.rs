//! Tests for cleanup after interrupted starts and crashed processes.

use std::process::{Child, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use conduct_tests::SandboxHome;

use super::{wait_for_output, wait_until};

fn send(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id() as i32), signal).expect("the signal is sent");
}

fn spawn_sandbox(home: &SandboxHome, args: &str) -> Child {
    let mut command = home.command(&format!("sandbox {args}"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("sandbox starts")
}

#[test]
fn interrupted_start_leaves_nothing_behind() {
    let home = SandboxHome::default();
    for millis in [0, 30, 100, 200, 400, 700] {
        let child = spawn_sandbox(&home, "run");
        // Vary the delay to interrupt different phases of the start.
        std::thread::sleep(Duration::from_millis(millis));
        send(&child, Signal::SIGINT);
        let output = wait_for_output(child);
        if output.code == 0 {
            home.run_ok("sandbox stop");
        }
        home.assert_cleaned_up();
    }
}

#[test]
fn next_command_cleans_up_after_a_killed_start() {
    let home = SandboxHome::default();
    for millis in [100, 300] {
        let mut child = spawn_sandbox(&home, "run --no-wait");
        std::thread::sleep(Duration::from_millis(millis));
        send(&child, Signal::SIGKILL);
        child.wait().expect("the child is reaped");
        home.run_ok("sandbox ps");
        if home.run("sandbox status").code == 0 {
            home.run_ok("sandbox stop");
        }
        home.assert_cleaned_up();
    }
}

#[test]
fn a_sandbox_whose_daemons_died_is_cleaned_up_by_the_next_command() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run -n 2");

    for pid in home.run_ok("sandbox ps -q").stdout.lines() {
        let pid = pid.parse().expect("a number");
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("the signal is sent");
    }
    wait_until("the daemons are gone", || home.processes().is_empty());

    assert!(home.run_ok("sandbox ps").stderr.contains("Cleaned up"));
    home.assert_cleaned_up();
    assert_eq!(home.run("sandbox status").code, 3);
}

#[test]
fn foreground_sandbox_stops_with_its_process() {
    let home = SandboxHome::default();
    let child = spawn_sandbox(&home, "run -n 1 --foreground");
    wait_until("the sandbox is running", || home.run("sandbox status").code == 0);
    send(&child, Signal::SIGINT);
    let output = wait_for_output(child);
    assert_eq!(output.code, 130, "{output:#?}");
    home.assert_cleaned_up();

    let mut child = spawn_sandbox(&home, "run -n 1 --foreground");
    wait_until("the sandbox is running", || home.run("sandbox status").code == 0);
    send(&child, Signal::SIGKILL);
    child.wait().expect("the child is reaped");
    assert!(home.run_ok("sandbox ps").stderr.contains("Cleaned up"));
    home.assert_cleaned_up();

    let child = spawn_sandbox(&home, "run -n 1 --foreground");
    wait_until("the sandbox is running", || home.run("sandbox status").code == 0);
    home.run_ok("sandbox stop");
    let stopped = wait_for_output(child);
    assert_eq!(stopped.code, 0, "{stopped:#?}");
    home.assert_cleaned_up();
}
