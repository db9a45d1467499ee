//! A runc that is old, slow, or fails.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conduct_model::runtime::{Adopted, RuntimeOrder};
use conduct_model::{FileSystemType, Span};
use conduct_runtime::detect_component_support;
use conduct_tests::runs_long_tests;

use crate::containers::image;
use crate::host::{Host, Setup, sigkill};
use crate::stopping::boot_time;
use crate::tools::{eventually, have_containers, until};

/// A program in place of runc.
fn script(folder: &Path, text: &str) -> PathBuf {
    let path = folder.join("runc");
    std::fs::write(&path, format!("#!/bin/bash\n{text}\n")).expect("write");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("its mode");
    path
}

/// Runs `what` instead of one of runc's commands.
fn instead_of(folder: &Path, command: &str, what: &str) -> PathBuf {
    let text = format!(
        r#"for word; do if [ "$word" = {command} ]; then {what}; fi; done; exec runc "$@""#
    );
    script(folder, &text)
}

async fn host_with(runc: PathBuf) -> Host {
    let setup = Setup { runc, ..Setup::default() };
    Host::with(setup).await
}

#[tokio::test]
async fn a_slow_creation_lasts_while_the_lease_is_renewed_and_ends_with_a_stop() {
    if !have_containers() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (entered, go) = (folder.path().join("entered"), folder.path().join("go"));
    let what =
        format!("touch {}; until [ -e {} ]; do sleep 0.1; done", entered.display(), go.display());
    let mut host = host_with(instead_of(folder.path(), "create", &what)).await;
    let bundle = image(&host, "exec sleep 1000", "");
    let nearly_over = || Some(boot_time().before(Span::secs(11)));

    let stopped = host.order_start(bundle, None, Vec::new());
    eventually("runc runs", || entered.exists()).await;
    host.stop(stopped, Span::ZERO);
    let why = host.failed(stopped).await;
    assert!(why.contains("it was stopped while its container was created"), "{why}");

    let expired = host.order_start(bundle, nearly_over(), Vec::new());
    let why = host.failed(expired).await;
    assert!(why.contains("its lease ran out while its container was created"), "{why}");

    let renewed = host.order_start(bundle, nearly_over(), Vec::new());
    let until = Instant::now() + Duration::from_secs(if runs_long_tests() { 60 } else { 3 });
    let renew = || host.runtime.order(RuntimeOrder::Lease { stamp: boot_time() });
    while Instant::now() < until {
        renew();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    std::fs::write(go, "").unwrap();
    host.launched(renewed).await;
    assert!(!host.kill_and_wait(renewed).await.by_lease);
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn an_error_of_runc_fails_the_start_with_its_message() {
    if !have_containers() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let log = r#"log() { while [ "$1" != --log ]; do shift; done
                 echo '{"level":"error","msg":"the moon is full"}' >> "$2"; }
                 log "$@"; exit 1"#;
    let runc = instead_of(folder.path(), "create", log);
    let mut host = host_with(runc).await;
    let bundle = image(&host, "exit 0", "");
    let why = host.start_error(bundle).await;
    assert!(why.contains("runc create failed: the moon is full"), "{why}");
    host.wait_until_nothing_is_left().await;
}

#[tokio::test]
async fn a_created_container_that_does_not_start_is_deleted() {
    if !have_containers() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let runc = instead_of(folder.path(), "start", "exit 1");
    let mut host = host_with(runc).await;
    let bundle = image(&host, "exit 0", "");
    let instance = host.order_start(bundle, None, Vec::new());
    let why = host.failed(instance).await;
    assert!(why.contains("runc start failed"), "{why}");
    host.wait_until_nothing_is_left().await;
    assert_eq!(host.folder.container_count(instance), 0);
}

#[tokio::test]
async fn a_created_container_is_removed_if_shim_and_daemon_die_before_its_start() {
    if !have_containers() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mark = folder.path().join("made");
    let what = format!("touch {}; exec sleep 1000", mark.display());
    let runc = instead_of(folder.path(), "start", &what);
    let host = host_with(runc).await;
    let bundle = image(&host, "exec sleep 1000", "");
    let instance = host.order_start(bundle, None, Vec::new());
    eventually("the container is made", || mark.exists()).await;
    assert_eq!(host.folder.container_count(instance), 1);
    let stopped = host.close();
    let shim = std::fs::read_to_string(stopped.folder.of(instance, "shim.process")).unwrap();
    sigkill(shim.parse().unwrap());
    let host = stopped.open().await;
    assert!(matches!(host.adopted[&instance], Adopted::Ended(_)));
    host.wait_until_nothing_is_left().await;
    assert_eq!(host.folder.container_count(instance), 0);
}

#[test]
fn only_recent_responding_versions_of_runc_are_used_and_vulnerable_ones_reported() {
    let folder = tempfile::tempdir().unwrap();
    let docker = Path::new("/nowhere/docker");
    let of = |text: &str| {
        let runc = script(folder.path(), text);
        // Another thread that forks at this moment may still have the file open for writing.
        until("it can be run", || {
            std::process::Command::new(&runc)
                .arg("--version")
                .spawn()
                .map(|mut child| {
                    let _ = child.kill();
                    let _ = child.wait();
                })
                .is_ok()
        });
        detect_component_support(&runc, docker)
    };
    let containers = FileSystemType::OciImage;
    for (text, told) in [
        ("echo runc version 1.0.3", "at least 1.1.0 is required"),
        ("echo crun version 0.17", "at least 1.8.0 is required"),
        ("echo other version 1.8", "is neither runc nor crun"),
        ("exit 3", "runc --version failed"),
    ] {
        let found = of(text);
        assert!(!found.kinds.contains(&containers), "{text}: {found:?}");
        assert!(found.warnings[0].contains(told), "{text}: {found:?}");
    }
    let found = of("exec sleep 1000");
    assert!(found.kinds.contains(&containers), "{found:?}");
    assert!(found.warnings[0].contains("took longer than 5 s"), "{found:?}");
    let found = of("echo runc version 1.3.0");
    assert!(found.kinds.contains(&containers), "{found:?}");
    assert!(
        found.warnings[0].contains("CVE-2025-31133, CVE-2025-52565, CVE-2025-52881"),
        "{found:?}"
    );
    let found = of("echo runc version 1.4.0");
    assert!(found.kinds.contains(&containers));
    assert!(found.warnings.iter().all(|it| !it.contains("runc")), "{found:?}");
}
