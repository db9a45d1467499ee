//! Tests for stopping instances and reporting their exits.

use conduct_model::runtime::{Adopted, ExitStatus, RuntimeEvent, RuntimeOrder, StopStage};
use conduct_model::{Time, TimeSpan};

use crate::host::{Host, sigkill};
use crate::tools::{eventually, host_pid, is_alive};

#[tokio::test]
async fn an_exit_is_reported_with_its_status() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exit 7", "");
    let (instance, ..) = host.start(bundle).await;
    let exit = host.wait_for_exit(instance).await;
    assert_eq!((exit.status, exit.while_away, exit.by_lease), (ExitStatus::Code(7), false, false));
}

#[tokio::test]
async fn a_requested_stop_is_distinguished_from_a_normal_exit() {
    let mut host = Host::new().await;
    let (finished, ..) = host.start(host.bundle("exit 0", "")).await;
    assert!(!host.wait_for_exit(finished).await.by_request);

    let (stopped, ..) = host.start(host.bundle("exec sleep 1000", "")).await;
    assert!(host.kill_and_wait(stopped).await.by_request);
}

#[tokio::test]
async fn an_external_kill_is_reported_with_its_signal() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exec sleep 1000", "");
    let (instance, pid, _) = host.start(bundle).await;
    sigkill(pid);
    assert_eq!(host.wait_for_exit(instance).await.status, ExitStatus::Signal(9));
}

#[tokio::test]
async fn an_instance_that_ignores_sigterm_is_killed_with_its_children_after_the_grace_period() {
    let mut host = Host::new().await;
    let bundle = host.bundle(
        "trap '' TERM; setsid sleep 1000 & echo $!; (trap '' TERM; sleep 1000) & echo $!
         while true; do sleep 1000; done",
        "",
    );
    let (instance, pid, _) = host.start(bundle).await;
    let children: Vec<u32> = host
        .wait_for_lines(instance, 2)
        .await
        .iter()
        .map(|(_, inner)| host_pid(pid, inner))
        .collect();

    host.stop(instance, TimeSpan::millis(300));
    let stop_stage = |event: &RuntimeEvent| match event {
        RuntimeEvent::Stopping { stage, .. } => Some(*stage),
        _ => None,
    };
    assert_eq!(host.wait(stop_stage).await, StopStage::Terminating);
    assert_eq!(host.wait(stop_stage).await, StopStage::Killing);
    assert_eq!(host.wait_for_exit(instance).await.status, ExitStatus::Signal(9));
    for pid in children.into_iter().chain([pid]) {
        assert!(!is_alive(pid), "{pid} is still running");
    }
}

pub(crate) fn boot_time() -> Time {
    let uptime = std::fs::read_to_string("/proc/uptime").expect("failed to read /proc/uptime");
    let seconds: f64 =
        uptime.split(' ').next().and_then(|text| text.parse().ok()).expect("invalid uptime");
    Time::from_millis((seconds * 1000.0) as u64)
}

#[tokio::test]
async fn an_instance_stops_when_its_lease_expires_and_runs_while_it_is_renewed() {
    let mut host = Host::new().await;
    let bundle = host.bundle("exec sleep 1000", "");
    let instance =
        host.order_start(bundle, Some(boot_time().before(TimeSpan::secs(9))), Vec::new());
    let (pid, _) = host.wait_for_launch(instance).await;
    let stamp = boot_time().before(TimeSpan::secs(7));
    host.runtime.order(RuntimeOrder::Lease { stamp });

    // The shim stops the instance without a daemon.
    let stopped = host.close();
    eventually("the lease expires", || !is_alive(pid)).await;
    assert!(boot_time() >= stamp + TimeSpan::secs(12), "the renewal must extend the lease");

    let mut host = stopped.open().await;
    let exit = match host.adopted[&instance] {
        Adopted::Ended(exit) => exit,
        // The shim had not exited yet when the instance was adopted.
        _ => host.wait_for_exit(instance).await,
    };
    assert!(exit.by_lease && exit.status == ExitStatus::Signal(15), "{exit:?}");
}

#[tokio::test]
async fn processes_that_left_their_session_are_stopped_with_the_instance() {
    let mut host = Host::new().await;
    let escape = "(setsid bash -c '(setsid sleep 1000 & echo $! ) & exec sleep 1000' & echo $!)
                  exec sleep 1000";
    let bundle = host.bundle(escape, "");
    let (instance, pid, _) = host.start(bundle).await;
    let escaped: Vec<u32> = host
        .wait_for_lines(instance, 2)
        .await
        .iter()
        .map(|(_, inner)| host_pid(pid, inner))
        .collect();
    host.stop_and_wait(instance).await;
    assert!(!escaped.into_iter().any(is_alive));
}
