//! Long-running test suites that require root on Debian: `cargo xtask chaos`,
//! `cargo xtask differential` and `cargo xtask test-servers`.

use std::process::Command;

use crate::command::{cargo, prebuilt_binaries, run_on_terminal};
use crate::tools::install_missing;

/// Runs the chaos test, which injects seeded random faults into five real daemons under load.
pub(crate) fn chaos(args: &[String]) -> Result<(), String> {
    install_missing(&[
        ("runc", "runc"),
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("mkfs.ext4", "e2fsprogs"),
        ("restic", "restic"),
        ("docker-registry", "docker-registry"),
        ("python3", "python3"),
    ])?;

    // Make paths absolute, because Cargo runs a test in its package directory.
    let cwd = std::env::current_dir()
        .map_err(|error| format!("could not get the current directory: {error}"))?;
    let mut test = release_test("nemesis")?;
    for (index, arg) in args.iter().enumerate() {
        let is_path =
            index > 0 && ["--other-build", "--record"].contains(&args[index - 1].as_str());
        test.arg(if is_path { cwd.join(arg) } else { arg.into() });
    }

    run_on_terminal(&mut test, "the chaos test failed")
}

/// Compares conduct with Docker Compose.
pub(crate) fn differential(args: &[String]) -> Result<(), String> {
    let mut test = cargo(&["run", "-p", "conduct-tests", "--example", "differential", "--"]);
    run_on_terminal(
        test.args(args).current_dir(".").env("CONDUCT_SKIPS", "fail"),
        "the differential test failed",
    )
}

/// Tests the package on a stock Debian server in QEMU.
pub(crate) fn test_servers(args: &[String]) -> Result<(), String> {
    install_missing(&[
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("qemu-img", "qemu-utils"),
        ("mmdebstrap", "mmdebstrap"),
        ("mkfs.ext4", "e2fsprogs"),
        ("systemctl", "systemd"),
        ("ssh", "openssh-client"),
        ("busybox", "busybox-static"),
        ("docker-registry", "docker-registry"),
        ("python3", "python3"),
        ("openssl", "openssl"),
        ("dpkg-scanpackages", "dpkg-dev"),
        ("ip", "iproute2"),
        ("pebble", "pebble"),
        ("named", "bind9"),
        ("nsupdate", "bind9-dnsutils"),
        ("curl", "curl"),
        ("pg_ctlcluster", "postgresql"),
    ])?;

    // An emulated CPU is too slow for three debug-build daemons.
    run_on_terminal(release_test("server")?.args(args), "the server tests failed")
}

/// Returns the command that runs a test against the prebuilt binaries, or else a release build.
fn release_test(name: &str) -> Result<Command, String> {
    let mut test = cargo(&["test", "-p", "conduct-tests", "--test", name]);
    match prebuilt_binaries()? {
        Some(dir) => test.env("CONDUCT_BINARIES", dir),
        None => test.arg("--release"),
    };
    test.arg("--").env("CONDUCT_SKIPS", "fail");
    Ok(test)
}
