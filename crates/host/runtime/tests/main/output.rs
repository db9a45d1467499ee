//! Output of instances.

use std::time::{Duration, Instant};

use conduct_model::runtime::ExitStatus;

use crate::host::Host;
use crate::tools::{alive, eventually};

#[tokio::test]
async fn too_much_output_is_dropped_and_counted_without_blocking_the_instance() {
    let mut host = Host::new().await;
    let bundle = host.bundle("head -c 60000000 /dev/zero | tr '\\0' x; echo; exit 3", "");
    let (instance, ..) = host.start(bundle).await;
    assert_eq!(host.ended(instance).await.status, ExitStatus::Code(3));
    let folder = host.folder.of(instance, "log");
    let kept: u64 = std::fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum();
    assert!(kept < 50 * 1024 * 1024, "{kept} bytes were kept");
    let lines = host.output(instance);
    let is_reported = lines.iter().any(|line| line.contains("were dropped"));
    assert!(is_reported, "{:?}", lines.last());
}

#[tokio::test]
async fn output_is_stored_while_no_daemon_runs() {
    let mut host = Host::new().await;
    // More than a pipe holds, and less than is dropped for coming too fast.
    let script = "until [ -e /tmp/written.go ]; do sleep 0.01; done
        seq 20000; echo after; touch /tmp/written; exec sleep 1000";
    let bundle = host.bundle(script, "");
    let (instance, pid, _) = host.start(bundle).await;
    let mark = host.folder.of(instance, "tmp/written");
    let stopped = host.close();
    std::fs::write(format!("{}.go", mark.display()), "").unwrap();
    let started_at = Instant::now();
    eventually("it writes to its end", || mark.exists()).await;
    assert!(started_at.elapsed() < Duration::from_secs(10), "{:?}", started_at.elapsed());
    assert!(alive(pid));
    let mut host = stopped.open().await;
    // What is in the pipe when it says so is written a moment later.
    eventually("its last line is kept", || {
        host.output(instance).iter().any(|line| line == "after")
    })
    .await;
    host.stop_and_wait(instance).await;
}
