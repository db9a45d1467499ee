//! Instances that are paused for a snapshot.

use std::time::Duration;

use conduct_model::runtime::{ExitStatus, RuntimeEvent};

use crate::host::Host;
use crate::tools::eventually;

const FOR_EVER: Duration = Duration::from_secs(3600);

fn is_stopped(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs").contains("State:\tT")
}

#[tokio::test]
async fn a_pause_ends_with_its_daemon_at_its_limit_or_with_a_stop_and_fails_no_health_check() {
    let mut host = Host::new().await;
    let bundle = host.bundle(
        "trap 'exit 7' TERM; while :; do echo tick; sleep 0.1; done",
        r#"components.shop.health { start.type = none, liveness {
           type = command, command = [sleep, "0.3"], interval = 10ms, timeout = 3s, retries = 1 } }"#,
    );
    let (instance, pid, _) = host.start(bundle).await;
    host.wait(|event| matches!(event, RuntimeEvent::Health { .. }).then_some(())).await;

    let pause = host.runtime.pause(instance, FOR_EVER).await.unwrap();
    assert!(is_stopped(pid));
    // The kernel does the same to the connection of a killed daemon.
    drop(pause);
    eventually("the instance continues", || !is_stopped(pid)).await;

    let _forgotten = host.runtime.pause(instance, Duration::from_secs(4)).await.unwrap();
    let ticks = host.output(instance).len();
    eventually("the instance continues", || host.output(instance).len() > ticks + 5).await;
    assert!(host.output(instance).iter().all(|it| it == "tick"), "{:?}", host.output(instance));

    let _interrupted = host.runtime.pause(instance, FOR_EVER).await.unwrap();
    assert_eq!(host.stop_and_wait(instance).await.status, ExitStatus::Code(7));
}
