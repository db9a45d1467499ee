//! The settings of the daemon, as values. `conductd` reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use conduct_client::ReleaseKey;
use conduct_model::{Roles, Span};
use conduct_node::{Duty, Profile, RoleMatching};
use conduct_runtime::{IsolationPolicy, LimitPolicy, NetworkMode};
use conduct_tls::{CORE_NAME, TlsFiles};
use nix::ifaddrs::getifaddrs;

use crate::services::external::ExternalAddress;

/// A node with this role has an ingress, unless its settings say otherwise.
pub const INGRESS_ROLE: &str = "proxy";

/// A reload does not change these. Other nodes, open sockets or running instances depend on them.
pub const NEED_RESTART: [&str; 9] = [
    "conduct.ip",
    "conduct.state-dir",
    "conduct.duty",
    "conduct.cluster.port",
    "conduct.control.ip",
    "conduct.control.port",
    "conduct.status.port",
    "conduct.locator.port",
    "conduct.ingress.ip",
];

#[derive(Debug, Clone)]
pub struct Settings {
    pub ip: IpAddr,
    /// Absolute.
    pub state_dir: PathBuf,
    pub seeds: Vec<SocketAddr>,
    pub duty: Duty,
    pub roles: Roles,
    pub role_matching: RoleMatching,
    pub profile: Profile,
    pub cluster_port: u16,
    pub control_ip: IpAddr,
    pub control_port: u16,
    pub status_port: u16,
    pub locator_port: u16,
    pub dns_ip: Option<IpAddr>,
    pub dns_port: u16,
    pub network_mode: NetworkMode,
    /// Names by which callers may address this node.
    pub control_names: Vec<String>,
    /// Callers of the control API need no token.
    pub is_anonymous: bool,
    /// The certificate of the control API, unless the cluster's authority signs it.
    pub control_tls: Vec<TlsFiles>,
    pub annotations: Vec<String>,
    pub locator_max_age: Duration,
    pub external_services: BTreeMap<String, Vec<ExternalAddress>>,
    pub ingress: Option<IngressSettings>,
    pub capacity: Capacity,
    pub endpoint_ports: RangeInclusive<u16>,
    pub replicas: u32,
    pub archive_bytes_max: u64,
    pub retain: Span,
    pub certificate_life: Span,
    pub start_timeout: Span,
    pub stop_grace: Span,
    pub remote_upgrades: RemoteUpgrades,
    pub release_key: Option<ReleaseKey>,
    pub upgrade_start_timeout: Duration,
    /// `None`: the version that the node ran before.
    pub upgrade_min_version: Option<semver::Version>,
    pub restic: PathBuf,
    pub volume_undo_span: Span,
    pub first_snapshot_span: Span,
    pub runc: PathBuf,
    pub docker: PathBuf,
    pub limits: LimitPolicy,
    pub isolation_mode: IsolationMode,
    pub isolation: IsolationPolicy,
    pub cut_file: Option<PathBuf>,
    pub log_level: &'static str,
    pub log_format: LogFormat,
    pub spool_bytes_max: u64,
    pub statsd_address: Option<SocketAddr>,
}

impl Settings {
    /// Where peers reach this node.
    pub fn cluster_address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.cluster_port)
    }

    /// Where clients reach the control API.
    pub fn control_address(&self) -> SocketAddr {
        let ip = if self.control_ip.is_unspecified() { self.ip } else { self.control_ip };
        SocketAddr::new(ip, self.control_port)
    }

    /// The ports that the daemon listens on, which no bundle gets.
    pub fn own_ports(&self) -> BTreeSet<u16> {
        let ingress = self.ingress.iter();
        let ingress =
            ingress.flat_map(|it| [it.port, it.status_port].into_iter().chain(it.https_port));
        [self.cluster_port, self.control_port, self.status_port, self.locator_port, self.dns_port]
            .into_iter()
            .chain(ingress)
            .chain(self.statsd_address.map(|it| it.port()))
            .filter(|port| *port != 0)
            .collect()
    }

    pub fn dns_address(&self) -> SocketAddr {
        SocketAddr::new(self.dns_ip.unwrap_or(self.local_ip()), self.dns_port)
    }

    /// The address of the status service and the service locator, which have no login.
    pub fn local_ip(&self) -> IpAddr {
        match self.control_ip.is_loopback() {
            true => self.control_ip,
            false => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// The names and addresses by which clients may call the control API.
    pub fn certificate_names(&self) -> Vec<String> {
        let mut ips = BTreeSet::from([self.ip, self.control_address().ip(), self.local_ip()]);
        if self.control_ip.is_unspecified() {
            ips.extend(machine_addresses());
        }
        let ips = ips.iter().map(IpAddr::to_string);
        let core = self.duty.is_core().then(|| CORE_NAME.to_owned());
        ips.chain(["localhost".to_owned()])
            .chain(core)
            .chain(self.control_names.iter().cloned())
            .collect()
    }
}

/// The addresses of all interfaces, without those that are valid on one network only.
fn machine_addresses() -> impl Iterator<Item = IpAddr> {
    let addresses = getifaddrs().into_iter().flatten().filter_map(|it| it.address);
    let ips = addresses.filter_map(|address| {
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    });
    ips.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
}

#[derive(Debug, Clone)]
pub struct IngressSettings {
    pub ip: IpAddr,
    pub port: u16,
    pub status_port: u16,
    /// Only with a certificate.
    pub https_port: Option<u16>,
    pub proxy: conduct_ingress::Settings,
}

/// What instances may use together. `None` is measured on the machine.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub cpu_millis: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Auto,
    Human,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationMode {
    On,
    /// On where the machine allows it.
    Auto,
    Off,
}

/// Which programs a node accepts from `conduct upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteUpgrades {
    Signed,
    Any,
    Off,
}

/// The settings that have different values in two listings of `conductd config`. Those that only one
/// version of the program knows are left out.
pub fn changed_settings(old: &str, new: &str) -> Vec<String> {
    fn values(listing: &str) -> impl Iterator<Item = (&str, &str)> {
        listing.lines().filter_map(|line| line.rsplit_once("  # ")?.0.split_once(" = "))
    }
    let old: BTreeMap<&str, &str> = values(old).collect();
    let changed = values(new).filter(|(path, value)| old.get(path).is_some_and(|it| it != value));
    changed.map(|(path, _)| path.to_owned()).collect()
}
