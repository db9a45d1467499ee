//! Settings that are valid, and probably not what the operator wants. `conductd doctor` and the log of
//! a starting daemon report them. Values that cannot work at all are refused in `settings.rs`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_daemon::{RemoteUpgrades, Settings};
use conduct_model::Span;
use conduct_network::NetworkMode;
use conduct_node::RoleMatching;
use conduct_runtime::MemoryLimit;

const MIB: u64 = 1 << 20;
const HOUR: Span = Span::secs(3600);
const DAY: Span = Span::secs(24 * 3600);

/// A reboot or a regular job of the system empties these folders.
const TEMPORARY_FOLDERS: [&str; 4] = ["/tmp", "/var/tmp", "/run", "/dev/shm"];
/// Who can write in these folders can become root.
const SYSTEM_FOLDERS: [&str; 7] = ["/etc", "/usr", "/bin", "/sbin", "/lib", "/boot", "/root"];
/// They have the sockets and devices that control the machine.
const CONTROL_FOLDERS: [&str; 5] = ["/run", "/var/run", "/proc", "/dev", "/sys"];

#[derive(Debug)]
pub(crate) struct Suspicion {
    pub(crate) setting: &'static str,
    /// What is wrong, what follows from it, and what to do.
    pub(crate) why: String,
}

#[derive(Default)]
struct Suspicions(Vec<Suspicion>);

pub(crate) fn find(settings: &Settings) -> Vec<Suspicion> {
    let mut found = Suspicions::default();
    found.check_data(settings);
    found.check_addresses(settings);
    found.check_ports(settings);
    found.check_times(settings);
    found.check_resources(settings);
    found.check_protection(settings);
    found.0
}

impl Suspicions {
    fn add_if(&mut self, is_suspicious: bool, setting: &'static str, why: impl Into<String>) {
        self.0.extend(is_suspicious.then(|| Suspicion { setting, why: why.into() }));
    }

    fn check_data(&mut self, settings: &Settings) {
        self.add_if(
            !settings.ip.is_loopback() && is_below(&settings.state_dir, &TEMPORARY_FOLDERS),
            "conduct.state-dir",
            "the system empties this folder, with keys and volumes; use /var/lib/conduct",
        );
        self.add_if(
            settings.replicas == 1,
            "conduct.archives.replicas",
            "with one copy, the loss of one node loses bundles; use 3, also on a single node",
        );
        self.add_if(
            settings.archive_bytes_max < 10 * MIB,
            "conduct.archives.max-size",
            "below 10 MiB, most bundles and images are refused; raise it",
        );
        self.add_if(
            settings.spool_bytes_max < MIB,
            "conduct.limits.log-target",
            "below 1 MiB, a short outage of a log target loses lines; raise it",
        );
        self.add_if(
            settings.log_level == "trace",
            "conduct.log.level",
            "trace slows the daemon and fills the log; use info",
        );
    }

    fn check_addresses(&mut self, settings: &Settings) {
        self.add_if(
            settings.ip.is_loopback() && settings.seeds.iter().any(|it| !it.ip().is_loopback()),
            "conduct.ip",
            "the seeds are on other machines, which cannot reach a loopback address; use the \
             address of this machine in their network",
        );
        self.add_if(
            !settings.ip.is_loopback() && settings.seeds.iter().any(|it| it.ip().is_loopback()),
            "conduct.seeds",
            "no other node is at a loopback address; use the conduct.ip of a member",
        );
        self.add_if(
            !settings.control_tls.is_empty() && settings.control_names.is_empty(),
            "conduct.control.names",
            "requests for the name in conduct.control.tls.certificate are refused; add that name",
        );
        self.add_if(
            is_public(settings.dns_address().ip()),
            "conduct.dns.ip",
            "the DNS server has no login and may be reachable from the internet; use a private address",
        );
        self.add_if(
            settings.statsd_address.is_some_and(|it| is_public(it.ip())),
            "conduct.statsd",
            "StatsD has no login and may be reachable from the internet; use a private address",
        );
        let Some(ingress) = &settings.ingress else { return };
        for (is_on, setting) in [
            (ingress.proxy.trust_forwarded, "conduct.ingress.trust-forwarded"),
            (ingress.proxy.accept_proxy, "conduct.ingress.accept-proxy"),
        ] {
            self.add_if(
                is_on && (is_public(ingress.ip) || ingress.public_ip.is_some_and(is_public)),
                setting,
                "callers that bypass your proxy can forge their address; give conduct.ingress.ip and \
                 conduct.ingress.public-ip a private address",
            );
        }
    }

    fn check_ports(&mut self, settings: &Settings) {
        let mut ports = vec![
            ("conduct.cluster.port", settings.ip, settings.cluster_port),
            ("conduct.network.port", settings.ip, settings.tunnel_port),
            ("conduct.control.port", settings.control_ip, settings.control_port),
            ("conduct.status.port", settings.local_ip(), settings.status_port),
            ("conduct.locator.port", settings.local_ip(), settings.locator_port),
            ("conduct.dns.port", settings.dns_address().ip(), settings.dns_port),
        ];
        if let Some(it) = &settings.ingress {
            ports.push(("conduct.ingress.port", it.ip, it.port));
            ports.push(("conduct.ingress.status-port", it.ip, it.proxy.status_port));
            ports.push(("conduct.ingress.https-port", it.ip, it.https_port));
        }
        let range = &settings.endpoint_ports;
        for (index, &(setting, ip, port)) in ports.iter().enumerate() {
            for &(other, other_ip, other_port) in &ports[..index] {
                let overlaps = ip == other_ip || ip.is_unspecified() || other_ip.is_unspecified();
                let why = format!("{other} is {port} too; change one of them");
                self.add_if(overlaps && port == other_port, setting, why);
            }
        }
        self.add_if(
            *range.start() < 1024,
            "conduct.endpoints.first-port",
            "instances cannot listen on ports below 1024; raise it",
        );
        self.add_if(
            range.len() < 10,
            "conduct.endpoints.last-port",
            "each endpoint of an instance needs a port, and there are fewer than 10; raise it",
        );
    }

    fn check_times(&mut self, settings: &Settings) {
        self.add_if(
            settings.stop_grace < Span::secs(1),
            "conduct.stop-grace",
            "instances are killed before they can finish requests or save data; use 10 s",
        );
        self.add_if(
            settings.start_timeout < Span::secs(5),
            "conduct.start-timeout",
            "below 5 s, healthy instances are killed while they start; use 60 s",
        );
        for (span, setting) in [
            (settings.stop_grace, "conduct.stop-grace"),
            (settings.start_timeout, "conduct.start-timeout"),
        ] {
            let why = "each instance that hangs delays its rollout by over an hour; set a long time \
                       only in the bundles that need it";
            self.add_if(span > HOUR, setting, why);
        }
        self.add_if(
            settings.upgrade_start_timeout < Duration::from_secs(10),
            "conduct.upgrade.start-timeout",
            "below 10 s, a busy node rolls good upgrades back; use 2 m",
        );
        self.add_if(
            settings.certificate_life < DAY,
            "conduct.certificates.life",
            "a node that is off for some hours has an expired certificate; use 30 days",
        );
        self.add_if(
            settings.certificate_life > Span::secs(366 * 24 * 3600),
            "conduct.certificates.life",
            "clients trust a removed node for over a year; use 30 days",
        );
        self.add_if(
            settings.locator_max_age > Duration::from_secs(600),
            "conduct.locator.max-age",
            "callers use the addresses of ended instances for over 10 minutes; use 60 s",
        );
        self.add_if(
            settings.retain > Span::secs(7 * 24 * 3600),
            "conduct.archives.retain",
            "the archives of unloaded bundles fill the disk for over a week; lower it",
        );
        self.add_if(
            settings.volume_undo_span < HOUR,
            "conduct.snapshots.keep-for-undo",
            "a volume that is removed by mistake is lost within an hour; use 7 d",
        );
        self.add_if(
            settings.first_snapshot_span < Span::secs(10),
            "conduct.snapshots.first-after",
            "the first snapshot can have a database that is only half set up; use 60 s",
        );
    }

    fn check_resources(&mut self, settings: &Settings) {
        let (capacity, limits) = (settings.capacity, settings.limits);
        for (given, least, setting) in [
            (capacity.cpu_millis, 100, "conduct.capacity.cpus"),
            (capacity.memory_bytes, 32 * MIB, "conduct.capacity.memory"),
            (capacity.disk_bytes, 10 * MIB, "conduct.capacity.disk"),
        ] {
            let why = "hardly any instance fits; check the unit, or use conduct.duty = core for a \
                       node without instances";
            self.add_if(given.is_some_and(|it| it < least), setting, why);
        }
        self.add_if(
            capacity.memory_bytes.zip(machine_memory_bytes()).is_some_and(|(it, all)| it > all),
            "conduct.capacity.memory",
            "the machine has less, so the kernel kills instances on a full node; use auto",
        );
        self.add_if(
            settings.role_matching != RoleMatching::Off && settings.roles.is_empty(),
            "conduct.roles",
            "conduct.match-roles is on, so no bundle with a role runs here; add roles",
        );
        self.add_if(
            limits.processes < 64,
            "conduct.limits.processes",
            "threads count too, so Java and most databases fail below 64; use 1024",
        );
    }

    fn check_protection(&mut self, settings: &Settings) {
        self.add_if(
            settings.is_anonymous,
            "conduct.control.anonymous",
            "every user and instance on this machine controls the cluster; use it only in a sandbox",
        );
        self.add_if(
            settings.remote_upgrades == RemoteUpgrades::Any,
            "conduct.upgrade.accept",
            "each administrator can run any program as the user of the daemon; use signed",
        );
        self.add_if(
            settings.network_mode == NetworkMode::Host,
            "conduct.network.mode",
            "containers share the network of the node and reach its local ports; use auto",
        );
        self.add_if(
            settings.limits.memory == MemoryLimit::None,
            "conduct.limits.memory",
            "one instance can take the memory of all others and of the daemon; use as-asked",
        );
        self.add_if(
            !settings.limits.is_disk_limited,
            "conduct.limits.disk",
            "one instance can fill the disk of the node; use as-asked",
        );
        self.add_if(
            settings.cut_file.is_some(),
            "conduct.testing.cut-file",
            "the node drops the packets of the peers in this file; use it only in a sandbox",
        );
        let isolation = &settings.isolation;
        self.check_shared("conduct.isolation.read-only-paths", &isolation.read_only_paths, &[]);
        let writable = &isolation.writable_paths;
        self.check_shared("conduct.isolation.writable-paths", writable, &SYSTEM_FOLDERS);
    }

    fn check_shared(&mut self, setting: &'static str, paths: &[PathBuf], dangerous: &[&str]) {
        for path in paths {
            let shown = path.display();
            self.add_if(!path.exists(), setting, format!("{shown} does not exist; create it"));
            self.add_if(
                is_below(path, dangerous) || is_below(path, &CONTROL_FOLDERS),
                setting,
                format!("every instance gets {shown}, and may control the node with it; remove it"),
            );
        }
    }
}

fn is_below(path: &Path, folders: &[&str]) -> bool {
    folders.iter().any(|folder| path.starts_with(folder))
}

/// `0.0.0.0` includes the public addresses of the machine.
fn is_public(ip: IpAddr) -> bool {
    !match ip {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

fn machine_memory_bytes() -> Option<u64> {
    Some(nix::sys::sysinfo::sysinfo().ok()?.ram_total())
}

#[cfg(test)]
mod tests {
    use conduct_model::SortedSet;

    use super::*;
    use crate::settings::{self, Sources};

    /// The first setting of each line is reported, and no other.
    const SUSPICIOUS: &str = r#"
        ip=127.0.0.1 seeds=["10.0.0.2:9004"]
        seeds=["127.0.0.1:9004"] ip=10.0.0.1
        state-dir=/tmp/conduct ip=10.0.0.1
        roles=[] match-roles=all
        control.port=9004
        control.names=[] control.tls.certificate=a.pem
        control.anonymous=on
        status.port=9005 control.ip=0.0.0.0
        locator.port=9007
        locator.max-age=1h
        dns.ip=0.0.0.0
        dns.port=9008
        statsd="203.0.113.1:8125"
        network.mode=host
        network.port=9004
        ingress.port=9005 ingress.enabled=on
        ingress.status-port=9000 ingress.enabled=on
        ingress.https-port=9000 ingress.enabled=on
        ingress.accept-proxy=on ingress.enabled=on ingress.ip=203.0.113.1
        ingress.trust-forwarded=on ingress.enabled=on ingress.ip=0.0.0.0
        capacity.cpus=0
        capacity.memory=4096
        capacity.memory=1000TiB
        capacity.disk=100
        endpoints.first-port=80 endpoints.last-port=999
        endpoints.last-port=10001
        archives.replicas=1
        archives.max-size=100
        archives.retain=30d
        certificates.life=1h
        certificates.life=3650d
        start-timeout=60
        start-timeout=1d
        stop-grace=0s
        stop-grace=1d
        upgrade.accept=any
        upgrade.start-timeout=1s
        snapshots.keep-for-undo=0s
        snapshots.first-after=0s
        limits.memory=none
        limits.processes=16
        limits.disk=none
        limits.log-target=256
        isolation.read-only-paths=[/run]
        isolation.read-only-paths=[/nowhere]
        isolation.writable-paths=[/etc]
        testing.cut-file=cuts
        log.level=trace"#;

    /// These have no suspicious value of their own, or `conductd doctor` tries them on the machine.
    const NEVER_SUSPICIOUS: &str = "duty zone match-roles profile cluster.port control.ip control.tls.certificate \
        network.range \
        control.tls.key annotations ingress.enabled ingress.ip ingress.public-ip ingress.public-port \
        ingress.max-memory ingress.max-connections \
        ingress.public-https-port ingress.send-proxy ingress.access-log release-key runc docker restic \
        hooks-dir isolation.host-access \
        isolation.mode isolation.exempt locator.external upgrade.min-version log.format";

    fn reported(line: &str) -> Vec<&'static str> {
        let overrides = line.split_whitespace().map(|it| format!("conduct.{it}")).collect();
        let settings = Sources { overrides, ..Sources::default() }.read().unwrap().settings();
        find(&settings.unwrap()).iter().map(|it| &it.setting["conduct.".len()..]).collect()
    }

    #[test]
    fn each_setting_is_checked_or_known_to_need_no_check() {
        let mut known: SortedSet<&str> = NEVER_SUSPICIOUS.split_whitespace().collect();
        for line in SUSPICIOUS.trim().lines() {
            let setting = line.trim().split_once('=').unwrap().0;
            assert_eq!(reported(line), [setting], "{line}");
            known.insert(setting);
        }
        let all: SortedSet<&str> = settings::all().map(|it| &it.path["conduct.".len()..]).collect();
        let open: Vec<_> = all.symmetric_difference(&known).collect();
        assert!(open.is_empty(), "add a check, or change NEVER_SUSPICIOUS: {open:?}");
    }

    #[test]
    fn the_defaults_and_a_usual_server_are_not_suspicious() {
        let server = "ip=10.0.0.1 control.ip=0.0.0.0 roles=[web,proxy] ingress.port=80 \
                      dns.ip=10.0.0.1 ingress.trust-forwarded=on isolation.read-only-paths=[/usr]";
        for line in ["", "ip=203.0.113.1", server] {
            assert_eq!(reported(line), [""; 0], "{line}");
        }
    }
}
