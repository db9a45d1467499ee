//! Tests with an outdated, slow or failing runc.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use conduct_model::runtime::{Adopted, RuntimeOrder};
use conduct_model::{FileSystemType, TimeSpan};
use conduct_runtime::detect_component_support;
use conduct_tests::runs_long_tests;
use nix::mount::{MsFlags, mount, umount};

use crate::containers::script_image_bundle;
use crate::host::{Host, Setup, sigkill};
use crate::stopping::boot_time;
use crate::tools::{eventually, have_containers, have_root, wait_until};

/// Writes a shell script that stands in for runc.
fn fake_runc(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("runc");
    std::fs::write(&path, format!("#!/bin/bash\n{text}\n")).expect("failed to write the script");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))
        .expect("failed to make the script executable");
    path
}

/// Writes a runc wrapper that intercepts one subcommand with the shell code in `hook`.
fn intercept(dir: &Path, command: &str, hook: &str) -> PathBuf {
    let text = format!(
        r#"for word; do if [ "$word" = {command} ]; then {hook}; fi; done; exec runc "$@""#
    );
    fake_runc(dir, &text)
}

async fn host_with(runc: PathBuf) -> Host {
    let setup = Setup { runc, ..Setup::default() };
    Host::with(setup).await
}

#[tokio::test]
async fn a_slow_creation_continues_while_the_lease_is_renewed_and_is_aborted_by_a_stop() {
    if !have_containers() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let entered = dir.path().join("entered");
    let go = dir.path().join("go");
    let hook =
        format!("touch {}; until [ -e {} ]; do sleep 0.1; done", entered.display(), go.display());
    let mut host = host_with(intercept(dir.path(), "create", &hook)).await;
    let bundle = script_image_bundle(&host, "exec sleep 1000", "");
    let nearly_expired = || Some(boot_time().before(TimeSpan::secs(11)));

    let stopped = host.order_start(bundle, None, Vec::new());
    eventually("runc runs", || entered.exists()).await;
    host.stop(stopped, TimeSpan::ZERO);
    let error = host.wait_for_failure(stopped).await;
    assert!(error.contains("it was stopped while its container was being created"), "{error}");

    let expired = host.order_start(bundle, nearly_expired(), Vec::new());
    let lease_error = host.wait_for_failure(expired).await;
    assert!(
        lease_error.contains("its lease expired while its container was being created"),
        "{lease_error}"
    );

    let renewed = host.order_start(bundle, nearly_expired(), Vec::new());
    let until = Instant::now() + Duration::from_secs(if runs_long_tests() { 60 } else { 3 });
    let renew = || host.runtime.order(RuntimeOrder::Lease { stamp: boot_time() });
    while Instant::now() < until {
        renew();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    std::fs::write(go, "").unwrap();
    host.wait_for_launch(renewed).await;
    assert!(!host.kill_and_wait(renewed).await.by_lease);
    host.wait_for_cleanup().await;
}

#[tokio::test]
async fn a_runc_error_fails_the_start_with_its_message() {
    if !have_containers() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let log = r#"log() { while [ "$1" != --log ]; do shift; done
                 echo '{"level":"error","msg":"the moon is full"}' >> "$2"; }
                 log "$@"; exit 1"#;
    let runc = intercept(dir.path(), "create", log);
    let mut host = host_with(runc).await;
    let bundle = script_image_bundle(&host, "exit 0", "");

    let error = host.start_error(bundle).await;
    assert!(error.contains("runc create failed: the moon is full"), "{error}");
    host.wait_for_cleanup().await;
}

#[tokio::test]
async fn a_created_container_that_does_not_start_is_deleted() {
    if !have_containers() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let runc = intercept(dir.path(), "start", "exit 1");
    let mut host = host_with(runc).await;
    let bundle = script_image_bundle(&host, "exit 0", "");

    let instance = host.order_start(bundle, None, Vec::new());
    let error = host.wait_for_failure(instance).await;
    assert!(error.contains("runc start failed"), "{error}");
    host.wait_for_cleanup().await;
    assert_eq!(host.dir.container_count(instance), 0);
}

#[tokio::test]
async fn a_created_container_is_removed_if_shim_and_daemon_die_before_its_start() {
    if !have_containers() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("made");
    let hook = format!("touch {}; exec sleep 1000", marker.display());
    let runc = intercept(dir.path(), "start", &hook);
    let host = host_with(runc).await;
    let bundle = script_image_bundle(&host, "exec sleep 1000", "");
    let instance = host.order_start(bundle, None, Vec::new());
    eventually("the container is created", || marker.exists()).await;
    assert_eq!(host.dir.container_count(instance), 1);

    let stopped = host.close();
    let shim =
        std::fs::read_to_string(stopped.dir.instance_path(instance, "shim.process")).unwrap();
    sigkill(shim.parse().unwrap());

    let host = stopped.open().await;
    assert!(matches!(host.adopted[&instance], Adopted::Ended(_)));
    host.wait_for_cleanup().await;
    assert_eq!(host.dir.container_count(instance), 0);
}

#[test]
fn outdated_runc_versions_are_rejected_and_vulnerable_ones_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let docker = Path::new("/nowhere/docker");
    let detect = |text: &str| {
        let runc = fake_runc(dir.path(), text);
        // Another thread that forks at this moment may still have the file open for writing.
        wait_until("the script is executable", || {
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
    for (text, expected) in [
        ("echo runc version 1.0.3", "at least 1.1.0 is required"),
        ("echo runc version 1.1.5", "lets containers escape"),
        ("echo crun version 0.17", "at least 1.8.0 is required"),
        ("echo other version 1.8", "is neither runc nor crun"),
        ("exit 3", "runc --version failed"),
    ] {
        let found = detect(text);
        assert!(!found.kinds.contains(&containers), "{text}: {found:?}");
        assert!(found.warnings[0].contains(expected), "{text}: {found:?}");
    }

    let found = detect("exec sleep 1000");
    assert!(found.kinds.contains(&containers), "{found:?}");
    assert!(found.warnings[0].contains("took longer than 5 s"), "{found:?}");

    let found = detect("echo runc version 1.3.0");
    assert!(found.kinds.contains(&containers), "{found:?}");
    assert!(
        found.warnings[0].contains("CVE-2025-31133, CVE-2025-52565, CVE-2025-52881"),
        "{found:?}"
    );

    let found = detect("echo runc version 1.4.0");
    assert!(found.kinds.contains(&containers));
    assert!(found.warnings.iter().all(|warning| !warning.contains("runc")), "{found:?}");
}

#[tokio::test]
async fn a_mount_that_a_killed_runc_leaves_behind_is_removed_with_the_container() {
    if !have_containers() || !have_root() {
        return;
    }

    let mut host = Host::new().await;
    let bundle = script_image_bundle(&host, "exec sleep 1000", "");
    let (instance, ..) = host.start(bundle).await;
    let mut states = std::fs::read_dir(host.dir.instance_path(instance, "runc")).unwrap();
    let leftover = states.next().unwrap().unwrap().path().join("runc.aB3xYz");
    std::fs::write(&leftover, "").unwrap();
    let none = None::<&str>;
    mount(Some("/bin/sh"), &leftover, none, MsFlags::MS_BIND, none).unwrap();

    host.kill_and_wait(instance).await;
    assert!(umount(&leftover).is_err(), "the file is still mounted");
    assert_eq!(host.dir.container_count(instance), 0);
}
