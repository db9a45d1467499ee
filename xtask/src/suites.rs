//! The long suites that need root on Debian: `cargo xtask chaos` and `cargo xtask test-servers`.

use crate::command::cargo;
use crate::tools::install_missing;

/// Five real daemons under load, while a seeded nemesis causes faults.
pub(crate) fn chaos(words: &[String]) -> Result<(), String> {
    install_missing(&[
        ("runc", "runc"),
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("mkfs.ext4", "e2fsprogs"),
        ("restic", "restic"),
        ("docker-registry", "docker-registry"),
        ("python3", "python3"),
    ])?;
    // Cargo runs a test in the folder of its package.
    let here = std::env::current_dir().map_err(|error| format!("no current folder: {error}"))?;
    let mut test = cargo(&["test", "-p", "conduct-tests", "--test", "nemesis"]);
    match std::env::var_os("CONDUCT_PROGRAMS") {
        Some(folder) => test.env("CONDUCT_PROGRAMS", here.join(folder)),
        None => test.arg("--release"),
    };
    test.arg("--");
    for (at, word) in words.iter().enumerate() {
        let is_path = at > 0 && ["--other-build", "--record"].contains(&words[at - 1].as_str());
        test.arg(if is_path { here.join(word) } else { word.into() });
    }
    match test.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("the run with real daemons failed".to_owned()),
        Err(error) => Err(format!("could not start cargo: {error}")),
    }
}

/// Tests the package on a stock Debian server in QEMU.
pub(crate) fn test_servers(words: &[String]) -> Result<(), String> {
    install_missing(&[
        ("qemu-system-x86_64", "qemu-system-x86"),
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
        ("psql", "postgresql-client"),
    ])?;
    // An emulated processor is too slow for three daemons that are not optimized.
    let mut test = cargo(&["test", "--release", "-p", "conduct-tests", "--test", "server", "--"]);
    match test.args(words).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("the tests on a server failed".to_owned()),
        Err(error) => Err(format!("could not start cargo: {error}")),
    }
}
