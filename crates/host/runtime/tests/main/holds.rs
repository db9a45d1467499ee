//! Instances that are set up before their turn at the start gate.

use conduct_model::runtime::{ExitStatus, RuntimeEvent, RuntimeOrder};
use conduct_model::{BundleId, InstanceId, Span};

use crate::containers::image;
use crate::host::{Host, next_instance, sigkill};
use crate::tools::{eventually, have_containers, parent_of};

/// A process, and a container where this machine runs them.
fn bundles(host: &Host) -> Vec<BundleId> {
    let container = have_containers().then(|| image(host, "echo ran", ""));
    [host.bundle("echo ran", "")].into_iter().chain(container).collect()
}

/// Returns the order that starts the instance.
async fn hold(host: &mut Host, bundle: BundleId) -> (InstanceId, RuntimeOrder) {
    let instance = next_instance();
    let [prepare, start] = host.orders(instance, bundle, None, Vec::new());
    host.runtime.order(prepare);
    host.wait(|it| (*it == RuntimeEvent::Prepared { instance }).then_some(())).await;
    assert!(!host.folder.processes().is_empty(), "its shim waits");
    (instance, start)
}

fn signal_all(host: &Host, signal: &str) {
    let pids = host.folder.processes().into_iter().map(|it| it.to_string());
    std::process::Command::new("kill").arg(signal).args(pids).status().expect("kill is there");
}

#[tokio::test]
async fn an_instance_whose_held_shim_is_killed_leaves_nothing_and_starts_anew() {
    let mut host = Host::new().await;
    for bundle in bundles(&host) {
        let (held, start) = hold(&mut host, bundle).await;
        let own = std::process::id();
        let shim = host.folder.processes().into_iter().find(|it| parent_of(*it) == own);
        sigkill(shim.unwrap());
        eventually("all its processes end", || host.folder.processes().is_empty()).await;
        host.runtime.order(start);
        assert_eq!(host.ended(held).await.status, ExitStatus::Code(0));
        assert_eq!(host.output(held), ["ran"]);
        eventually("its shim ends", || host.folder.processes().is_empty()).await;
    }
}

#[tokio::test]
async fn a_held_instance_runs_its_program_only_after_the_start() {
    let mut host = Host::new().await;
    for bundle in bundles(&host) {
        let (held, start) = hold(&mut host, bundle).await;
        signal_all(&host, "-CONT");
        // A whole start takes longer than the held program would need to write.
        assert_eq!(host.run(bundle).await, ["ran"]);
        assert!(host.output(held).is_empty());
        host.runtime.order(start);
        assert_eq!(host.ended(held).await.status, ExitStatus::Code(0));
        assert_eq!(host.output(held), ["ran"]);
    }
}

#[tokio::test]
async fn a_held_instance_that_is_stopped_or_loses_its_daemon_leaves_nothing_and_never_runs() {
    let mut host = Host::new().await;
    for bundle in bundles(&host) {
        let (stopped, _) = hold(&mut host, bundle).await;
        host.stop(stopped, Span::secs(8));
        host.ended(stopped).await;
        eventually("the shim ends", || host.folder.processes().is_empty()).await;
        assert!(host.output(stopped).is_empty());

        // The tasks of this daemon end with their thread, as they would with their process.
        let closed = host.close();
        let daemon = std::thread::spawn(move || {
            let tasks = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tasks.block_on(async {
                let mut host = closed.open().await;
                (hold(&mut host, bundle).await.0, host.close())
            })
        });
        let (lost, closed) = daemon.join().unwrap();
        eventually("the shim ends", || closed.folder.processes().is_empty()).await;
        host = closed.open().await;
        assert!(host.output(lost).is_empty());
    }
}
