//! Programs of the system that tests need. On Debian, missing ones are installed.

use std::process::Command;

use crate::command::{is_installed, shown};

/// A program, its Debian package, and which tests need it.
struct Tool {
    program: &'static str,
    package: &'static str,
    serves: &'static str,
}

const TOOLS: &[Tool] = &[
    Tool { program: "git", package: "git", serves: "upgrades from the previous release" },
    Tool { program: "mount", package: "mount", serves: "volumes and small disks" },
    Tool { program: "pgrep", package: "procps", serves: "finding and signaling processes" },
    // This package has no binary.
    Tool {
        program: "/var/lib/dpkg/info/python3-venv.list",
        package: "python3-venv",
        serves: "the original ConductR client",
    },
    Tool { program: "openssl", package: "openssl", serves: "the measure for hashing speed" },
    Tool { program: "busybox", package: "busybox-static", serves: "images made on the spot" },
    Tool { program: "mkfs.ext4", package: "e2fsprogs", serves: "volumes with a size" },
    Tool { program: "runc", package: "runc", serves: "containers" },
    Tool { program: "patchelf", package: "patchelf", serves: "the OCI runtimes of Debian 13" },
    Tool { program: "tini-static", package: "tini", serves: "containers with init" },
    Tool {
        program: "strace",
        package: "strace",
        serves: "crashes at every step of starts and stops",
    },
    Tool { program: "ip", package: "iproute2", serves: "networks that split" },
    Tool { program: "nft", package: "nftables", serves: "own networks of instances" },
    Tool { program: "pasta", package: "passt", serves: "own networks without root" },
    Tool { program: "dnsmasq", package: "dnsmasq-base", serves: "UDP between instances" },
    Tool { program: "wait-for-it", package: "wait-for-it", serves: "ports that are still closed" },
    Tool { program: "dig", package: "bind9-dnsutils", serves: "tests of DNS" },
    Tool { program: "pebble", package: "pebble", serves: "certificates from an authority" },
    Tool { program: "named", package: "bind9", serves: "certificates from an authority" },
    Tool { program: "lego", package: "lego", serves: "certificates through a provider of DNS" },
    Tool { program: "prlimit", package: "util-linux", serves: "daemons that run out of files" },
    Tool {
        program: "dockerd",
        package: "docker.io",
        serves: "components of type docker on a real engine",
    },
    Tool {
        program: "prometheus",
        package: "prometheus",
        serves: "metrics, alerts, autoscaling by a query",
    },
    Tool { program: "rsyslogd", package: "rsyslog-gnutls", serves: "logs by syslog, with TLS" },
    Tool { program: "dpkg-deb", package: "dpkg", serves: "the packages of a release" },
    Tool { program: "rpmbuild", package: "rpm", serves: "the packages of a release" },
    Tool { program: "mandoc", package: "mandoc", serves: "man pages" },
    Tool { program: "age", package: "age", serves: "backups that open without conduct" },
    Tool { program: "unzip", package: "unzip", serves: "backups that open without conduct" },
    Tool { program: "restic", package: "restic", serves: "snapshots of volumes" },
    Tool { program: "mmdebstrap", package: "mmdebstrap", serves: "fresh servers with systemd" },
    Tool { program: "ssh", package: "openssh-client", serves: "fresh servers with systemd" },
    Tool { program: "umoci", package: "umoci", serves: "images in OCI layout" },
    Tool { program: "buildah", package: "buildah", serves: "build in Compose files" },
    Tool {
        program: "/usr/lib/podman/netavark",
        package: "netavark",
        serves: "build in Compose files",
    },
    Tool { program: "skopeo", package: "skopeo", serves: "images as docker archives" },
    Tool {
        program: "curl",
        package: "curl",
        serves: "the sample in shell, the recipes for scripts",
    },
    Tool { program: "python3", package: "python3", serves: "the sample in Python, test images" },
    Tool {
        program: "npm",
        package: "npm",
        serves: "the console: its types, its accessibility, a large cluster",
    },
    Tool { program: "chromium", package: "chromium", serves: "pages in a browser" },
    Tool { program: "chromedriver", package: "chromium-driver", serves: "pages in a browser" },
    Tool {
        program: "haproxy",
        package: "haproxy",
        serves: "the other proxy: its configurations and the tests that both proxies share",
    },
    Tool { program: "zsh", package: "zsh", serves: "completions" },
    Tool { program: "fish", package: "fish", serves: "completions" },
    Tool { program: "script", package: "bsdutils", serves: "output on a terminal" },
    Tool { program: "nsenter", package: "util-linux", serves: "nodes with networks of their own" },
    Tool {
        program: "docker-registry",
        package: "docker-registry",
        serves: "images from a registry",
    },
];

/// Installs missing programs if possible, and names those that are still missing.
pub(crate) fn prepare() {
    let packages: Vec<&str> = missing().iter().map(|tool| tool.package).collect();
    if packages.is_empty() {
        return println!("tools: all {} are installed", TOOLS.len());
    }
    match install(&packages) {
        Ok(()) => println!("tools: installed {}", packages.join(", ")),
        Err(why) => println!("tools: {why}"),
    }
    for Tool { program, package, serves } in missing() {
        println!("tools: {program} is missing (Debian package {package}), for {serves}");
    }
}

/// Whether every test must be able to run.
pub(crate) fn is_root_on_debian() -> bool {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    is_root() && release.lines().any(|line| line == "ID=debian")
}

fn missing() -> Vec<&'static Tool> {
    TOOLS.iter().filter(|tool| !is_installed(tool.program)).collect()
}

/// Each entry is a program and its Debian package.
pub(crate) fn install_missing(needed: &[(&str, &str)]) -> Result<(), String> {
    let missing = needed.iter().filter(|(program, _)| !is_installed(program));
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if missing.is_empty() { Ok(()) } else { install(&missing) }
}

pub(crate) fn install(packages: &[&str]) -> Result<(), String> {
    if !is_installed("apt-get") {
        return Err("apt-get is not installed".to_owned());
    }
    if !is_root() {
        return Err(format!(
            "not root, so nothing is installed; as root: apt-get install {}",
            packages.join(" ")
        ));
    }
    println!("tools: installing {} with apt-get", packages.join(", "));
    let apt = |words: &[&str]| {
        let mut command = Command::new("apt-get");
        command.args(words).env("DEBIAN_FRONTEND", "noninteractive");
        shown(command).and_then(|outcome| {
            if outcome.ok { Ok(()) } else { Err(format!("apt-get {} failed", words.join(" "))) }
        })
    };
    apt(&["-qq", "update"])?;
    apt(&[&["-qq", "-y", "--no-install-recommends", "install"], packages].concat())
}

fn is_root() -> bool {
    Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout.trim_ascii() == b"0")
}
