//! `cargo sim` and `cargo soak`.

use std::process::Command;

use crate::command::{Outcome, cargo, is_installed, root, shown, target};

const SOAK_MINUTES: u32 = 60;

pub(crate) fn sim(words: &[String]) -> Result<(), String> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = simulator(&words)?;
    if outcome.ok { Ok(()) } else { Err("the simulation failed".to_owned()) }
}

pub(crate) fn soak(words: &[String]) -> Result<(), String> {
    let minutes = match words.first() {
        Some(word) if word == "--server" => return soak_server(&words[1..]),
        Some(word) if word == "--fuzz" => return crate::fuzz::run(&words[1..]),
        Some(word) if word == "--real" => return soak_real(&words[1..]),
        Some(word) if word == "--versions" => return crate::versions::soak(&words[1..]),
        None => SOAK_MINUTES,
        Some(word) => word.parse().map_err(|_| format!("{word:?} is not a number of minutes"))?,
    };
    crate::verify::soak(minutes)
}

/// Five real daemons under load, while a seeded nemesis causes faults.
fn soak_real(words: &[String]) -> Result<(), String> {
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
    let mut test = cargo(&["test", "--workspace", "--test", "nemesis"]);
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

/// Each entry is a program and its Debian package.
fn install_missing(needed: &[(&str, &str)]) -> Result<(), String> {
    let missing = needed.iter().filter(|(program, _)| !is_installed(program));
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if missing.is_empty() { Ok(()) } else { crate::tools::install(&missing) }
}

/// Tests the package on a stock Debian server in QEMU.
fn soak_server(words: &[String]) -> Result<(), String> {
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
    let mut test = cargo(&["test", "--release", "--workspace", "--test", "server", "--"]);
    match test.args(words).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("the tests on a server failed".to_owned()),
        Err(error) => Err(format!("could not start cargo: {error}")),
    }
}

pub(crate) fn simulator(words: &[&str]) -> Result<Outcome, String> {
    // An optimized simulator is seven times as fast, but its build takes minutes.
    let is_long = |word: &&str| word.starts_with("--soak") || word.starts_with("--table");
    let is_long = words.iter().any(is_long);
    // With `--test`, dependencies have the same features as for tests, and are not built again.
    let mut build = vec!["build", "--quiet", "--workspace"];
    build.extend(["--bin", "conduct-sim", "--test", "system"]);
    if is_long {
        build = vec!["build", "--quiet", "--release", "--package", "conduct-sim"];
    }
    if !shown(cargo(&build))?.ok {
        return Err("could not build the simulator".to_owned());
    }
    let folder = if is_long { "release" } else { "debug" };
    let program = target().join(folder).join("conduct-sim");
    let mut command = Command::new(program);
    command.args(words).current_dir(root());
    shown(command)
}
