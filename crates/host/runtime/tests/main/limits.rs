//! Tests for memory and process limits.

use conduct_model::runtime::{ExitStatus, RuntimeEvent};
use conduct_runtime::{LimitPolicy, MemoryLimit};

use crate::containers::script_image_bundle;
use crate::host::{Host, Setup};
use crate::tools::{have, have_cgroups, have_containers, is_alive, parent_of};

/// Shell command that consumes about 400 MB of memory, because `tail` buffers a line that has no
/// newline.
const MEMORY_HOG: &str = "head -c 400000000 /dev/zero | tail";

fn status_field(pid: u32, name: &str) -> String {
    let status =
        std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process has exited");
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.expect("missing status field").trim().to_owned()
}

#[tokio::test]
async fn an_out_of_memory_kill_is_reported_with_limit_and_peak() {
    if !have_cgroups() || !have("python3", "python3") {
        return;
    }

    let mut host = Host::new().await;
    // The main process itself exceeds the limit.
    let script = "exec python3 -c 'x = bytearray(400_000_000); import time; time.sleep(1000)'";
    let bundle = host.bundle(script, "");

    let (instance, ..) = host.start(bundle).await;
    let exit = host.wait_for_exit(instance).await;
    assert_eq!((exit.status, exit.out_of_memory), (ExitStatus::Signal(9), true));

    let output = host.output(instance);
    let reports_oom = |line: &String| {
        line.contains("ran out of memory") && line.contains("its limit is 64 MiB, it used 6")
    };
    assert!(output.iter().any(reports_oom), "{output:?}");
}

#[tokio::test]
async fn termination_by_a_real_time_signal_is_reported() {
    let mut host = Host::new().await;
    let bundle = host.bundle("kill -40 $$", "");
    let (instance, ..) = host.start(bundle).await;
    assert_eq!(host.wait_for_exit(instance).await.status, ExitStatus::Signal(40));
}

#[tokio::test]
async fn other_kills_are_not_reported_as_out_of_memory() {
    let mut host = Host::new().await;
    let bundle = host.bundle("kill -9 $$", "");
    let (instance, ..) = host.start(bundle).await;
    let exit = host.wait_for_exit(instance).await;
    assert_eq!((exit.status, exit.out_of_memory), (ExitStatus::Signal(9), false));
}

#[tokio::test]
async fn an_instance_survives_an_out_of_memory_kill_of_a_child() {
    if !have_cgroups() {
        return;
    }

    let mut host = Host::new().await;
    let bundle = host.bundle(&format!("({MEMORY_HOG}); echo survived; exec sleep 1000"), "");
    let (instance, pid, _) = host.start(bundle).await;

    let child_oom = |event: &RuntimeEvent| match event {
        RuntimeEvent::ChildOutOfMemory { instance: id } => Some(*id),
        _ => None,
    };
    assert_eq!(host.wait(child_oom).await, instance);
    assert!(is_alive(pid));
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn an_out_of_memory_kill_in_a_container_is_reported() {
    if !have_cgroups() || !have_containers() {
        return;
    }
    let mut host = Host::new().await;
    let bundle = script_image_bundle(&host, "exec tail /dev/zero", "");
    let (instance, ..) = host.start(bundle).await;
    let exit = host.wait_for_exit(instance).await;
    assert_eq!((exit.status, exit.out_of_memory), (ExitStatus::Signal(9), true));
}

#[tokio::test]
async fn without_a_memory_limit_an_instance_may_use_more_than_it_requested() {
    if !have("python3", "python3") {
        return;
    }

    let limits = LimitPolicy { memory: MemoryLimit::None, ..LimitPolicy::default() };
    let mut host = Host::with(Setup { limits, ..Setup::default() }).await;
    let script = "exec python3 -c 'x = bytearray(100_000_000); print(len(x))'";
    let bundle = host.bundle(script, "");
    let (instance, ..) = host.start(bundle).await;
    assert_eq!(host.wait_for_exit(instance).await.status, ExitStatus::Code(0));
}

#[tokio::test]
async fn a_fork_bomb_stops_at_the_process_limit() {
    if !have_cgroups() || !have("python3", "python3") {
        return;
    }

    let limits = LimitPolicy { processes: 64, ..LimitPolicy::default() };
    let mut host = Host::with(Setup { limits, ..Setup::default() }).await;
    let bomb = "exec python3 -c '
import os, time
children = 0
try:
    for _ in range(500):
        if os.fork() == 0: time.sleep(1000)
        children += 1
except OSError as error: print(error.strerror, flush=True)
print(children, flush=True)
time.sleep(1000)'";
    let bundle = host.bundle(bomb, "");

    let (instance, ..) = host.start(bundle).await;
    let lines = host.wait_for_lines(instance, 2).await;
    assert_eq!(lines[0].1, "Resource temporarily unavailable");
    let children: u32 = lines[1].1.parse().unwrap();
    assert!((32..64).contains(&children), "{children}");
    host.stop_and_wait(instance).await;
    host.wait_for_cleanup().await;
}

#[tokio::test]
async fn the_kernel_kills_instances_before_shims_when_memory_runs_out() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exec sleep 1000", "");
    let (instance, pid, _) = host.start(bundle).await;

    let score = |pid: u32| -> i32 {
        let text = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
        text.trim().parse().unwrap()
    };
    assert_eq!(score(pid), 300);
    assert!(score(parent_of(pid)) < 300);

    // Inside a container, even root often lacks the capability to lower the score.
    let lowered = std::process::Command::new("bash")
        .args(["-c", "echo -800 > /proc/self/oom_score_adj"])
        .stderr(std::process::Stdio::null())
        .status();
    if lowered.unwrap().success() {
        assert_eq!(score(parent_of(pid)), -800);
    }
    host.stop_and_wait(instance).await;
}

#[tokio::test]
async fn a_shim_needs_at_most_4_mib_and_one_thread() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exec sleep 1000", "");
    let (instance, pid, _) = host.start(bundle).await;
    let shim = parent_of(pid);
    let anonymous = status_field(shim, "RssAnon:");
    let kib: u64 = anonymous.trim_end_matches(" kB").parse().unwrap();
    assert!(kib <= 4096, "{kib} KiB");
    assert_eq!(status_field(shim, "Threads:"), "1");
    host.stop_and_wait(instance).await;
}
