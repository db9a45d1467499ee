//! System tools that the tests depend on. Missing tools are installed automatically when running as
//! root on Debian.

use std::process::{Command, Stdio};

use crate::command::{is_installed, output, root, run_on_terminal};

/// An external tool, its package, and what the tests use it for.
struct Tool {
    binary: &'static str,
    package: &'static str,
    purpose: &'static str,
}

/// The tools of `cargo verify`. None of them is a network service.
const BASIC_TOOLS: &[Tool] = &[
    Tool { binary: "git", package: "git", purpose: "commits in releases, and upgrades" },
    Tool { binary: "mount", package: "mount", purpose: "volumes and small disks" },
    Tool { binary: "pgrep", package: "procps", purpose: "finding and signaling processes" },
    // This package has no binary.
    Tool {
        binary: "/var/lib/dpkg/info/python3-venv.list",
        package: "python3-venv",
        purpose: "the original ConductR client",
    },
    Tool { binary: "busybox", package: "busybox-static", purpose: "generated test images" },
    Tool { binary: "mkfs.ext4", package: "e2fsprogs", purpose: "size-limited volumes" },
    Tool { binary: "runc", package: "runc", purpose: "containers" },
    Tool { binary: "tini-static", package: "tini", purpose: "containers with init" },
    Tool {
        binary: "strace",
        package: "strace",
        purpose: "crash injection during starts and stops",
    },
    Tool { binary: "ip", package: "iproute2", purpose: "network partitions" },
    Tool { binary: "nft", package: "nftables", purpose: "container networks" },
    Tool { binary: "prlimit", package: "util-linux", purpose: "file descriptor exhaustion" },
    Tool { binary: "curl", package: "curl", purpose: "the README and the shell sample" },
    Tool { binary: "python3", package: "python3", purpose: "the Python sample, test images" },
    Tool { binary: "script", package: "bsdutils", purpose: "terminal output" },
    Tool { binary: "nsenter", package: "util-linux", purpose: "nodes in network namespaces" },
];

/// The further tools of `cargo verify --full`.
const FULL_TOOLS: &[Tool] = &[
    Tool { binary: "openssl", package: "openssl", purpose: "the baseline for hashing speed" },
    Tool { binary: "patchelf", package: "patchelf", purpose: "the OCI runtimes of Debian 13" },
    Tool { binary: "pasta", package: "passt", purpose: "rootless container networks" },
    Tool { binary: "dnsmasq", package: "dnsmasq-base", purpose: "UDP between instances" },
    Tool { binary: "wait-for-it", package: "wait-for-it", purpose: "ports that are still closed" },
    Tool { binary: "dig", package: "bind9-dnsutils", purpose: "DNS tests" },
    Tool { binary: "pebble", package: "pebble", purpose: "ACME certificates" },
    Tool { binary: "named", package: "bind9", purpose: "ACME certificates" },
    Tool { binary: "lego", package: "lego", purpose: "DNS-01 challenges through a provider" },
    Tool { binary: "jq", package: "jq", purpose: "the hooks for cloud providers" },
    Tool { binary: "dockerd", package: "docker.io", purpose: "components on a real Docker Engine" },
    Tool { binary: "prometheus", package: "prometheus", purpose: "metrics and alerts" },
    Tool { binary: "rsyslogd", package: "rsyslog-gnutls", purpose: "syslog over TLS" },
    Tool { binary: "dpkg-deb", package: "dpkg", purpose: "release packages" },
    Tool { binary: "rpmbuild", package: "rpm", purpose: "release packages" },
    Tool { binary: "mandoc", package: "mandoc", purpose: "man pages" },
    Tool { binary: "age-keygen", package: "age", purpose: "secrets encrypted with sops" },
    Tool { binary: "restic", package: "restic", purpose: "volume snapshots" },
    Tool { binary: "mmdebstrap", package: "mmdebstrap", purpose: "fresh servers with systemd" },
    Tool { binary: "ssh", package: "openssh-client", purpose: "fresh servers with systemd" },
    Tool { binary: "umoci", package: "umoci", purpose: "images in OCI layout" },
    Tool { binary: "buildah", package: "buildah", purpose: "build in Compose files" },
    Tool {
        binary: "/usr/lib/podman/netavark",
        package: "netavark",
        purpose: "build in Compose files",
    },
    Tool { binary: "skopeo", package: "skopeo", purpose: "images as docker archives" },
    Tool {
        binary: "npm",
        package: "npm",
        purpose: "console type checks, accessibility and scale tests",
    },
    Tool { binary: "chromium", package: "chromium", purpose: "browser tests" },
    Tool { binary: "chromedriver", package: "chromium-driver", purpose: "browser tests" },
    Tool {
        binary: "haproxy",
        package: "haproxy",
        purpose: "HAProxy configuration checks and the shared proxy tests",
    },
    Tool { binary: "zsh", package: "zsh", purpose: "completions" },
    Tool { binary: "fish", package: "fish", purpose: "completions" },
    Tool {
        binary: "docker-registry",
        package: "docker-registry",
        purpose: "images from a registry",
    },
];

/// Tools from conda-forge, for which Debian has no package.
const CONDA_TOOLS: &[Tool] = &[
    Tool { binary: "weed", package: "seaweedfs=4.18", purpose: "S3 backups" },
    Tool { binary: "gitea", package: "gitea=1.25", purpose: "pull requests and single sign-on" },
    Tool {
        binary: "oauth2-proxy",
        package: "oauth2-proxy=7.15",
        purpose: "forward authentication",
    },
    Tool { binary: "actionlint", package: "actionlint=1.7", purpose: "generated CI workflows" },
    Tool { binary: "sops", package: "go-sops=3.13", purpose: "secrets from commands" },
];

/// Installs the missing tools of `cargo verify` if possible, and names those that are still missing.
pub(crate) fn prepare_basic() {
    prepare(BASIC_TOOLS.iter());
}

/// Like [`prepare_basic`], for the tools of all tests.
pub(crate) fn prepare_full() {
    prepare(BASIC_TOOLS.iter().chain(FULL_TOOLS));
    for Tool { binary, package, purpose } in CONDA_TOOLS {
        if !is_installed(binary)
            && let Err(error) = install_from_conda(binary, package)
        {
            println!(
                "tools: {binary} is missing (conda-forge package {package}), for {purpose}: {error}"
            );
        }
    }
}

fn prepare<'t>(tools: impl Iterator<Item = &'t Tool> + Clone) {
    let needed: Vec<_> = tools.clone().map(|tool| (tool.binary, tool.package)).collect();
    if let Err(error) = install_missing(&needed) {
        println!("tools: {error}");
    }
    for Tool { binary, package, purpose } in tools.filter(|tool| !is_installed(tool.binary)) {
        println!("tools: {binary} is missing (Debian package {package}), for {purpose}");
    }
}

/// Installs a conda-forge package in its own environment, and links its binary into the `PATH`.
fn install_from_conda(binary: &str, package: &str) -> Result<(), String> {
    if !is_root() {
        return Err("cannot install packages without root".to_owned());
    }
    if !is_installed("micromamba") {
        return Err("micromamba is not installed".to_owned());
    }

    println!("tools: installing {package} with micromamba");
    let prefix = format!("/usr/local/lib/conda-{binary}");
    let create = ["create", "-qy", "-p", &prefix, "-c", "conda-forge", package];
    output(Command::new("micromamba").args(create))?;
    output(Command::new("ln").args(["-sf", &format!("{prefix}/bin/{binary}"), "/usr/local/bin"]))
        .map(drop)
}

/// Installs the tools in `needed` that are missing. Each entry is a binary name and its Debian
/// package.
pub(crate) fn install_missing(needed: &[(&str, &str)]) -> Result<(), String> {
    let missing = needed.iter().filter(|(binary, _)| !is_installed(binary));
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if missing.is_empty() { Ok(()) } else { install(&missing) }
}

fn install(packages: &[&str]) -> Result<(), String> {
    if !is_installed("apt-get") {
        return Err("apt-get is not installed".to_owned());
    }
    if !is_root() {
        return Err(format!(
            "cannot install packages without root; run as root: apt-get install {}",
            packages.join(" ")
        ));
    }

    println!("tools: installing {} with apt-get", packages.join(", "));
    let mut script = Command::new(root().join("xtask/install-packages.sh"));
    run_on_terminal(script.args(packages).stdin(Stdio::null()), "apt-get failed")
}

fn is_root() -> bool {
    Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout.trim_ascii() == b"0")
}
