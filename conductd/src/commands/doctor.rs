//! Each check leaves the machine as it was, and waits for the network for at most a few seconds.

use std::fs;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use conduct_api::{Agent, Members, UniqueAddress, paths};
use conduct_daemon::{
    Keys, KeysError, Settings, check_duty, daemon_pid, find_restic, free_bytes, get_from_daemon,
    isolation_gap, mirror_gap, read_seeds, stdout, wall,
};
use conduct_model::{FileSystemType, SortedSet, Wall};
use conduct_net::Validity;
use conduct_network::{
    NetworkMode, NetworkSupport, Uplink, colliding_route, detect_network_support,
};
use conduct_node::Duty;
use conduct_runtime::{detect_component_support, test_container, test_limits};
use conduct_volumes::test_volume_sizes;
use jiff::Timestamp;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{Uid, geteuid};
use serde::Serialize;

use crate::addresses::missing_address;
use crate::service;
use crate::settings::SettingsArgs;

const GIB: u64 = 1 << 30;
const DISK_BYTES_MIN: u64 = GIB;
/// Enough for the connections of a busy node; each instance takes a handful more.
const OPEN_FILES_MIN: u64 = 4096;
/// A clock with an earlier date was never set.
const MILLIS_2025: u64 = 1_735_689_600_000;
/// Isolation needs `mount_setattr`.
const KERNEL_MIN: (u32, u32) = (5, 12);
/// Each change of the cluster waits for a sync on a quorum.
const SYNC_TIME_MAX: Duration = Duration::from_millis(50);
const SYNCS: usize = 9;
/// Dates in HTTP are whole seconds.
const CLOCK_OFFSET_SECONDS_MAX: i64 = 3;
const ANSWER_TIME_MAX: Duration = Duration::from_millis(2100);
/// A single datagram may get lost.
const DATAGRAMS: u32 = 3;
const PEERS_MAX: usize = 64;

/// Check this machine and these settings for problems
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The format of the result
    #[arg(long, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    Table,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    /// The node works, with something missing.
    Warning,
    /// The node does not start, or does not work.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    subject: &'static str,
    severity: Severity,
    text: String,
}

fn finding(subject: &'static str, severity: Severity, text: impl Into<String>) -> Finding {
    Finding { subject, severity, text: text.into() }
}

fn ok(subject: &'static str, text: impl Into<String>) -> Finding {
    finding(subject, Severity::Ok, text)
}

fn warning(subject: &'static str, text: impl Into<String>) -> Finding {
    finding(subject, Severity::Warning, text)
}

fn error(subject: &'static str, text: impl Into<String>) -> Finding {
    finding(subject, Severity::Error, text)
}

pub(crate) fn run(args: &Args, settings: &SettingsArgs) -> anyhow::Result<ExitCode> {
    let findings = check(&settings.read()?, settings.means_this_machine());
    match args.output {
        Format::Json => writeln!(stdout(), "{}", serde_json::to_string_pretty(&findings)?)?,
        Format::Table => stdout().write_all(table(&findings).as_bytes())?,
    }
    let worst = findings.iter().map(|it| it.severity).max();
    Ok(match worst {
        Some(Severity::Error) => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    })
}

fn table(findings: &[Finding]) -> String {
    let mut text = String::new();
    for it in findings {
        let severity = match it.severity {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Error => "ERROR",
        };
        text.push_str(&format!("{severity:8} {:10} {}\n", it.subject, it.text));
    }
    let count = |severity| findings.iter().filter(|it| it.severity == severity).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    text.push_str(&format!("{errors} errors, {warnings} warnings\n"));
    text
}

/// For a machine that is about to become a node: prints the warnings, and fails on errors.
pub(super) fn check_before_setup(settings: &Settings) -> anyhow::Result<()> {
    let mut findings = check_machine(settings);
    findings.extend(check_ports(settings));
    let of = |severity| findings.iter().filter(move |it| it.severity == severity);
    let errors: String = of(Severity::Error).map(|it| format!("\n  {}", it.text)).collect();
    anyhow::ensure!(errors.is_empty(), "this machine cannot be a node yet:{errors}");
    // Containers do not need Docker, so most nodes have none.
    for it in of(Severity::Warning).filter(|it| !it.text.ends_with("docker is not installed")) {
        writeln!(io::stderr(), "warning: {}: {}", it.subject, it.text)?;
    }
    Ok(())
}

/// What does not depend on keys, a daemon, or other machines.
fn check_machine(settings: &Settings) -> Vec<Finding> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut findings = vec![
        check_kernel(release.trim()),
        check_folder(settings),
        check_disk(settings),
        check_syncs(settings),
        check_clock(),
        check_control_groups(settings),
        check_isolation(settings),
        check_network(settings),
    ];
    findings.extend(check_component_kinds(settings));
    let suspicious = crate::suspicious_settings::find(settings).into_iter();
    findings
        .extend(suspicious.map(|it| warning("settings", format!("{}: {}", it.setting, it.why))));
    findings
}

fn check(settings: &Settings, is_service: bool) -> Vec<Finding> {
    let pid = daemon_pid(&settings.state_dir);
    let running = pid.as_ref().ok().copied().flatten();
    let mut findings = vec![match pid {
        Ok(Some(pid)) => ok("daemon", format!("runs as process {pid}")),
        Ok(None) => ok("daemon", "does not run on this state folder"),
        Err(reason) => error("daemon", reason.to_string()),
    }];
    let is_service = is_service && Keys::of(&settings.state_dir).refuse_existing().is_err();
    findings.extend(is_service.then(service::is_enabled).flatten().map(|it| match it {
        true => ok("service", "starts at boot"),
        false => warning("service", "does not start at boot; run: systemctl enable conductd"),
    }));
    findings.extend(check_keys(settings));
    findings.extend(check_machine(settings));
    findings.extend([
        check_open_files(running),
        check_dns(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default(), 53),
        check_volumes(),
        check_mirrors(settings),
        check_restic(&settings.restic),
    ]);
    if running.is_none() {
        findings.extend(check_ports(settings));
    }
    findings.extend(check_peers(settings));
    findings
}

fn check_keys(settings: &Settings) -> Vec<Finding> {
    let keys = Keys::of(&settings.state_dir);
    let unusable = |reason: anyhow::Error| {
        let reason = reason.to_string();
        let words: Vec<&str> = reason.split_whitespace().collect();
        vec![error("keys", words.join(" "))]
    };
    let own = match keys.identity() {
        Ok(own) => own,
        Err(KeysError::NoNode(_)) => {
            return vec![ok("keys", "none yet; next: conductd init, or conductd join TOKEN")];
        }
        Err(reason) => return unusable(reason.into()),
    };
    if let Err(reason) = check_duty(&own, settings.duty) {
        return unusable(reason);
    }
    let node = own.node().short();
    let found = match own.is_core().then(|| keys.authority()) {
        Some(Err(reason)) => return unusable(reason.into()),
        Some(Ok(_)) => format!("core node {node}, with the authority: others can join through it"),
        None => format!("agent {node}"),
    };
    let validity = match own.authority_validity() {
        Ok(authority) => check_validity(own.validity(), authority, wall()),
        Err(reason) => error("validity", reason.to_string()),
    };
    vec![ok("keys", found), validity]
}

fn check_validity(own: Validity, authority: Validity, now: Wall) -> Finding {
    const SUBJECT: &str = "validity";
    let end = date(own.end());
    if now >= authority.overdue() {
        let end = date(authority.end());
        let text = format!("the cluster's authority expires on {end}: conduct cluster rotate-keys");
        return warning(SUBJECT, text);
    }
    if now >= own.end() {
        let text = format!(
            "the certificate expired on {end} and peers refuse it: start the daemon, which renews \
             it; its log says why if that fails"
        );
        return error(SUBJECT, text);
    }
    if now >= own.overdue() {
        let text = format!(
            "the certificate expires on {end} and was not renewed: the daemon has to run, and on \
             an agent to reach a core node"
        );
        return warning(SUBJECT, text);
    }
    let renewal = date(own.renewal());
    let text = format!("the certificate is valid until {end} and renewed from {renewal} on");
    ok(SUBJECT, text)
}

fn date(wall: Wall) -> String {
    let seconds = i64::try_from(wall.as_millis() / 1000).unwrap_or(i64::MAX);
    let date = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    date.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

fn check_folder(settings: &Settings) -> Finding {
    const SUBJECT: &str = "folder";
    let shown = settings.state_dir.display();
    match fs::metadata(&settings.state_dir) {
        Err(reason) if reason.kind() == ErrorKind::NotFound => {
            ok(SUBJECT, format!("{shown} will be created"))
        }
        Err(reason) => error(SUBJECT, format!("could not read {shown}: {reason}")),
        Ok(found) if !found.is_dir() => error(SUBJECT, format!("{shown} is not a folder")),
        Ok(found) if Uid::from_raw(found.uid()) != geteuid() && !geteuid().is_root() => {
            error(SUBJECT, format!("{shown} belongs to user {}, not to this one", found.uid()))
        }
        Ok(_) => ok(SUBJECT, format!("{shown} exists")),
    }
}

fn check_volumes() -> Finding {
    match test_volume_sizes() {
        Ok(()) => ok("volumes", "a volume with a size gets a file system of its own"),
        Err(why) => warning(
            "volumes",
            format!("sizes are only measured, and an instance that exceeds one is killed: {why}"),
        ),
    }
}

/// Most nodes need no mirrors, so this is no warning.
fn check_mirrors(settings: &Settings) -> Finding {
    match mirror_gap(settings) {
        None => ok("mirrors", "this node can keep a copy of a volume with copies: 2"),
        Some(why) => {
            ok("mirrors", format!("this node keeps no copy of a volume with copies: 2: {why}"))
        }
    }
}

fn check_restic(program: &Path) -> Finding {
    const VERSION_MIN: semver::Version = semver::Version::new(0, 14, 0);
    let program = match find_restic(program) {
        Ok(program) => program,
        Err(why) => return warning("snapshots", format!("volumes on this node get none: {why}")),
    };
    // It prints `restic 0.14.0 compiled with …`.
    let said = std::process::Command::new(&program).arg("version").output().ok();
    let said = said.and_then(|it| String::from_utf8(it.stdout).ok()).unwrap_or_default();
    let program = program.display();
    match said.split(' ').nth(1).and_then(|it| it.parse::<semver::Version>().ok()) {
        Some(version) if version >= VERSION_MIN => {
            ok("snapshots", format!("are taken by {program}"))
        }
        _ => warning("snapshots", format!("{program} is not restic {VERSION_MIN} or newer")),
    }
}

fn check_kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|it| it.parse().ok());
    let (major, minor) = KERNEL_MIN;
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(version) if version >= KERNEL_MIN => ok("kernel", format!("Linux {release}")),
        _ => warning(
            "kernel",
            format!("Linux {release} cannot isolate instances: install {major}.{minor} or newer"),
        ),
    }
}

/// The state folder, or the folder in which it will be created.
fn nearest_folder(settings: &Settings) -> &Path {
    settings.state_dir.ancestors().find(|it| it.exists()).unwrap_or(&settings.state_dir)
}

fn check_syncs(settings: &Settings) -> Finding {
    let measure = || {
        let mut file = tempfile::tempfile_in(nearest_folder(settings))?;
        let mut times = [Duration::ZERO; SYNCS];
        for time in &mut times {
            let begin = Instant::now();
            file.write_all(&[1; 4096]).and_then(|()| file.sync_data())?;
            *time = begin.elapsed();
        }
        times.sort();
        io::Result::Ok(times[SYNCS / 2])
    };
    measure().map_or_else(
        |reason| warning("disk", format!("could not measure its speed: {reason}")),
        judge_sync,
    )
}

fn judge_sync(time: Duration) -> Finding {
    let text = format!("a write is on the disk after {:.1} ms", time.as_secs_f64() * 1000.0);
    match time > SYNC_TIME_MAX {
        true => warning(
            "disk",
            text + ", and each change waits for that: put the state folder on an SSD",
        ),
        false => ok("disk", text),
    }
}

fn check_disk(settings: &Settings) -> Finding {
    match free_bytes(nearest_folder(settings)) {
        Err(reason) => error("disk", reason.to_string()),
        Ok(free) => {
            let text = format!("{:.1} GiB free", free as f64 / GIB as f64);
            match free < DISK_BYTES_MIN {
                true => warning("disk", text + ", which archives soon fill"),
                false => ok("disk", text),
            }
        }
    }
}

fn check_clock() -> Finding {
    match wall().as_millis() < MILLIS_2025 {
        true => error(
            "clock",
            "the date was never set, so certificates are not valid yet: set the clock",
        ),
        false => ok("clock", "the date is set"),
    }
}

/// A running daemon has the limit of its service, and not that of this shell.
fn check_open_files(daemon: Option<u32>) -> Finding {
    let of_daemon = daemon.and_then(|pid| {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        line.split_whitespace().next()?.parse().ok()
    });
    match of_daemon.map_or_else(|| getrlimit(Resource::RLIMIT_NOFILE).map(|it| it.0), Ok) {
        Ok(limit) if limit < OPEN_FILES_MIN => warning(
            "files",
            format!("only {limit} can be open at once; raise it to {OPEN_FILES_MIN}: ulimit -n"),
        ),
        Ok(limit) => ok("files", format!("{limit} can be open at once")),
        Err(reason) => warning("files", format!("could not read the limit: {reason}")),
    }
}

fn check_control_groups(settings: &Settings) -> Finding {
    const SUBJECT: &str = "cgroups";
    if settings.duty == Duty::Core {
        return ok(SUBJECT, "this node runs no instances");
    }
    match test_limits() {
        Ok(()) => ok(SUBJECT, "instances are limited in memory, processors and processes"),
        Err(why) => warning(SUBJECT, why),
    }
}

fn check_isolation(settings: &Settings) -> Finding {
    const SUBJECT: &str = "isolation";
    let policy = &settings.isolation;
    let mut shared = policy.read_only_paths.iter().chain(&policy.writable_paths);
    if let Some(path) = shared.find(|path| !path.exists()) {
        return error(
            SUBJECT,
            format!("{} is shared with instances but does not exist", path.display()),
        );
    }
    match isolation_gap(settings, "/proc/self/exe".as_ref()) {
        Err(why) => error(SUBJECT, why.to_string()),
        Ok(Some(why)) => warning(SUBJECT, why),
        Ok(None) if settings.duty == Duty::Core => ok(SUBJECT, "this node runs no instances"),
        Ok(None) if !policy.exempt.is_empty() => warning(
            SUBJECT,
            format!("these bundles have the daemon's rights: {}", policy.exempt.join(", ")),
        ),
        Ok(None) if geteuid().is_root() => {
            ok(SUBJECT, "instances are isolated, with a user for each system")
        }
        Ok(None) => warning(
            SUBJECT,
            "instances are isolated by user namespaces; a user for each system needs root",
        ),
    }
}

fn check_network(settings: &Settings) -> Finding {
    const SUBJECT: &str = "network";
    let range = settings.network_range;
    match colliding_route(range) {
        _ if settings.network_mode == NetworkMode::Host => {}
        Ok(None) => {}
        Ok(Some(route)) => {
            let text = format!(
                "the addresses of containers, {range}, overlap the route to {route}; give all nodes another conduct.network.range, such as 172.28.0.0/14"
            );
            return error(SUBJECT, text);
        }
        Err(why) => return warning(SUBJECT, format!("could not read the routes: {why}")),
    }
    if let Err(why) = fs::File::options().read(true).write(true).open("/dev/net/tun")
        && settings.network_mode != NetworkMode::Host
        && !settings.ip.is_loopback()
        && !(geteuid().is_root() && Path::new("/sys/module/wireguard").exists())
    {
        let text = format!(
            "containers may not reach other nodes: /dev/net/tun: {why}; provide that device \
             with mode 666; a node with root can run instead: modprobe wireguard"
        );
        return warning(SUBJECT, text);
    }
    if settings.duty == Duty::Core && settings.ingress.is_none() {
        return ok(SUBJECT, "this node runs no instances");
    }
    let own = |outside| ok(SUBJECT, format!("containers have own networks, and reach {outside}"));
    let shared = |why, fate| {
        warning(
            SUBJECT,
            format!(
                "containers use the node's network: {why}. Bundles with hostnames or network = own {fate}"
            ),
        )
    };
    match detect_network_support(settings.network_mode, settings.ip) {
        NetworkSupport::Full(Uplink::Veth) => own("the outside through a veth pair"),
        NetworkSupport::Full(Uplink::Pasta) => own("the outside through pasta"),
        NetworkSupport::Full(Uplink::None) => own("only services"),
        NetworkSupport::NoUplink(why) => shared(why, "reach only services"),
        NetworkSupport::Missing(why) => shared(why, "do not start"),
    }
}

fn check_ports(settings: &Settings) -> Vec<Finding> {
    if let Some(ip) = missing_address(settings) {
        let text =
            format!("this machine does not have the address {ip}; `ip address` lists its own");
        return vec![error("ports", text)];
    }
    let tcp = |purpose, ip, port| {
        let address = SocketAddr::new(ip, port);
        check_port(purpose, address, TcpListener::bind(address).map(drop))
    };
    let cluster = settings.cluster_address();
    let mut findings = vec![
        tcp("control API", settings.control_ip, settings.control_port),
        tcp("status service", settings.local_ip(), settings.status_port),
        tcp("service locator", settings.local_ip(), settings.locator_port),
        tcp("DNS server", settings.dns_address().ip(), settings.dns_port),
        tcp("streams between nodes", cluster.ip(), cluster.port()),
        check_port("cluster", cluster, UdpSocket::bind(cluster).map(drop)),
    ];
    if let Some(ingress) = &settings.ingress {
        findings.extend(ingress.own_ports().map(|(port, _)| tcp("ingress", ingress.ip, port)));
    }
    findings
}

fn check_port(purpose: &str, address: SocketAddr, bound: io::Result<()>) -> Finding {
    match bound {
        Ok(()) => ok("ports", format!("{address} is free for the {purpose}")),
        Err(reason) if reason.kind() == ErrorKind::AddrInUse => error(
            "ports",
            format!(
                "{address} for the {purpose} is in use; `ss -tulpn` shows the program: stop it, or \
                 set another port"
            ),
        ),
        Err(reason) => error("ports", format!("{address} for the {purpose}: {reason}")),
    }
}

/// Asks the name servers of the machine for the servers of the root zone.
fn check_dns(resolv_conf: &str, port: u16) -> Finding {
    const QUERY: &[u8] = &[0xc0, 0xde, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    const EFFECT: &str =
        "instances, log targets and notifiers cannot use names outside the cluster";
    let servers = resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver"));
    let mut servers = servers.filter_map(|it| it.split_whitespace().next()?.parse::<IpAddr>().ok());
    let Some(first) = servers.next() else {
        return warning("dns", format!("/etc/resolv.conf has no nameserver: {EFFECT}"));
    };
    let own = crate::addresses::address_towards(first);
    match own.and_then(|own| exchange(own, SocketAddr::new(first, port), QUERY)) {
        Ok(()) => ok("dns", format!("the name server {first} answers")),
        Err(_) => warning(
            "dns",
            format!("the name server {first} does not answer: {EFFECT}; check /etc/resolv.conf"),
        ),
    }
}

/// The members that the daemon knows, or else those that it would start with.
fn find_peers(settings: &Settings) -> anyhow::Result<SortedSet<SocketAddr>> {
    let folder = &settings.state_dir;
    let Ok(members) = get_from_daemon(folder, paths::MEMBERS) else {
        return Ok(settings.seeds.iter().copied().chain(read_seeds(folder)?).collect());
    };
    let members = serde_json::from_str::<Members>(&members)?.members.into_iter();
    let agents: Vec<Agent> = serde_json::from_str(&get_from_daemon(folder, paths::AGENTS)?)?;
    let all = members.filter(|it| it.verdict != "left").map(|it| it.node.address);
    let all = all.chain(agents.into_iter().map(|it| it.address));
    Ok(all.filter_map(|uri| UniqueAddress::authority(&uri).parse().ok()).collect())
}

fn check_peers(settings: &Settings) -> Vec<Finding> {
    let mut peers = match find_peers(settings) {
        Ok(peers) => peers,
        Err(reason) => return vec![error("peers", format!("{reason:#}"))],
    };
    peers.remove(&settings.cluster_address());
    let check = |peer: SocketAddr| {
        let udp = exchange(settings.ip, peer, &quic_probe());
        let tcp = TcpStream::connect_timeout(&peer, ANSWER_TIME_MAX).map(drop);
        let is_up = udp.is_ok() || tcp.is_ok();
        let control = SocketAddr::new(peer.ip(), settings.control_port);
        let offset = is_up.then(|| clock_offset(control)).flatten();
        [judge_peer(peer, udp, tcp)].into_iter().chain(offset.map(|it| judge_offset(peer, it)))
    };
    let mut findings: Vec<Finding> = std::thread::scope(|scope| {
        let checks = peers.iter().take(PEERS_MAX).map(|peer| scope.spawn(|| check(*peer)));
        let checks: Vec<_> = checks.collect();
        checks.into_iter().flat_map(|it| it.join().expect("a check does not panic")).collect()
    });
    if peers.len() > PEERS_MAX {
        findings.push(ok("peers", format!("{} more were not checked", peers.len() - PEERS_MAX)));
    }
    findings
}

fn judge_peer(peer: SocketAddr, udp: io::Result<()>, tcp: io::Result<()>) -> Finding {
    const SUBJECT: &str = "peers";
    let (ip, port) = (peer.ip(), peer.port());
    let blocked = |protocol| {
        let text = format!("a firewall blocks {protocol} to {peer}: allow port {port} on {ip}");
        error(SUBJECT, text + " for all nodes")
    };
    match (udp, tcp) {
        (Ok(()), Ok(())) => ok(SUBJECT, format!("{peer} answers by UDP and TCP")),
        (Ok(()), Err(_)) => blocked("TCP"),
        (Err(_), Ok(())) => blocked("UDP"),
        (Err(_), Err(reason)) if reason.kind() == ErrorKind::ConnectionRefused => {
            warning(SUBJECT, format!("no daemon runs at {peer}, or a firewall rejects its port"))
        }
        (Err(_), Err(_)) => warning(
            SUBJECT,
            format!(
                "{ip} does not answer: it is off, or a firewall blocks UDP and TCP to port {port}"
            ),
        ),
    }
}

/// A packet with a reserved version of QUIC. Every server responds with the versions that it has
/// (RFC 9000, section 6), so the check needs no keys.
fn quic_probe() -> Vec<u8> {
    let mut packet = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8, 1, 2, 3, 4, 5, 6, 7, 8, 0];
    packet.resize(1200, 0);
    packet
}

/// Succeeds if a datagram gets any response.
fn exchange(own: IpAddr, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
    let socket = UdpSocket::bind((own, 0))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(ANSWER_TIME_MAX / DATAGRAMS))?;
    for _ in 0..DATAGRAMS {
        socket.send(datagram)?;
        match socket.recv(&mut [0; 16]) {
            Err(reason) if reason.kind() == ErrorKind::WouldBlock => {}
            received => return received.map(drop),
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// By how many seconds the clock of a node is ahead, if its control API can be reached.
fn clock_offset(control: SocketAddr) -> Option<i64> {
    const HEAD_BYTES_MAX: u64 = 4096;
    let mut socket = TcpStream::connect_timeout(&control, ANSWER_TIME_MAX).ok()?;
    socket.set_read_timeout(Some(ANSWER_TIME_MAX)).ok()?;
    write!(socket, "GET /healthz HTTP/1.0\r\nhost: {control}\r\n\r\n").ok()?;
    let mut lines = BufReader::new(socket.take(HEAD_BYTES_MAX)).lines().map_while(Result::ok);
    let date = lines.find_map(|line| Some(line.strip_prefix("date: ")?.to_owned()))?;
    let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date).ok()?;
    Some(date.as_second() - (wall().as_millis() / 1000) as i64)
}

fn judge_offset(peer: SocketAddr, seconds: i64) -> Finding {
    let ip = peer.ip();
    if seconds.abs() <= CLOCK_OFFSET_SECONDS_MAX {
        return ok("clock", format!("{ip} has the same time"));
    }
    let (amount, side) = (seconds.abs(), if seconds > 0 { "ahead" } else { "behind" });
    warning("clock", format!("{ip} is {amount} s {side}; on both machines: timedatectl set-ntp on"))
}

fn check_component_kinds(settings: &Settings) -> Vec<Finding> {
    let found = detect_component_support(&settings.runc, &settings.docker);
    let names: Vec<String> = found.kinds.iter().map(ToString::to_string).collect();
    let mut findings = vec![ok("kinds", format!("it can run {}", names.join(", ")))];
    let warnings = found.warnings.into_iter();
    findings.extend(warnings.map(|note| warning("kinds", note)));
    if found.kinds.contains(&FileSystemType::OciImage) && settings.duty != Duty::Core {
        findings.push(check_containers(settings));
    }
    findings
}

fn check_containers(settings: &Settings) -> Finding {
    const SUBJECT: &str = "containers";
    let daemon = Path::new("/proc/self/exe");
    match test_container(daemon, &settings.runc, nearest_folder(settings)) {
        Ok(runtime) => ok(SUBJECT, format!("{} ran a test container", runtime.display())),
        Err(reason) => {
            let text = format!(
                "could not start a test container: {reason}; to use another OCI runtime, set conduct.runc"
            );
            // An operator who accepts a node without namespaces runs only processes on it.
            let lacks_isolation = matches!(isolation_gap(settings, daemon), Ok(Some(_)));
            if lacks_isolation { warning(SUBJECT, text) } else { error(SUBJECT, text) }
        }
    }
}

#[cfg(test)]
mod tests {
    use conduct_net::Authority;

    use super::*;

    #[test]
    fn errors_stand_out_and_are_counted() {
        let findings = [
            ok("clock", "the date is set"),
            warning("files", "only 1024 can be open at once"),
            error("keys", "there are none"),
        ];
        assert_eq!(
            table(&findings),
            "ok       clock      the date is set\n\
             warning  files      only 1024 can be open at once\n\
             ERROR    keys       there are none\n\
             1 errors, 1 warnings\n"
        );
    }

    #[test]
    fn a_firewall_is_told_from_a_node_that_is_off() {
        let peer = SocketAddr::from(([10, 0, 0, 2], 9004));
        let silent = || Err(ErrorKind::TimedOut.into());
        let refused = || Err(ErrorKind::ConnectionRefused.into());
        for (udp, tcp, severity, text) in [
            (Ok(()), Ok(()), Severity::Ok, "answers"),
            (Ok(()), silent(), Severity::Error, "blocks TCP"),
            (refused(), Ok(()), Severity::Error, "blocks UDP"),
            (refused(), refused(), Severity::Warning, "no daemon runs"),
            (silent(), silent(), Severity::Warning, "it is off"),
        ] {
            let found = judge_peer(peer, udp, tcp);
            assert!(found.severity == severity && found.text.contains(text), "{found:?}");
        }
    }

    #[test]
    fn old_kernels_slow_disks_and_wrong_clocks_are_warnings() {
        let peer = SocketAddr::from(([10, 0, 0, 2], 9004));
        for (good, bad) in [
            (check_kernel("6.1.0-18-amd64"), check_kernel("5.4.0")),
            (check_kernel("5.12"), check_kernel("")),
            (judge_sync(SYNC_TIME_MAX), judge_sync(SYNC_TIME_MAX * 2)),
            (judge_offset(peer, -1), judge_offset(peer, -40)),
        ] {
            assert_eq!((good.severity, bad.severity), (Severity::Ok, Severity::Warning), "{bad:?}");
        }
    }

    #[test]
    fn a_name_server_has_to_answer() {
        let conf = "search example\nnameserver 127.0.0.1\n";
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = server.local_addr().unwrap().port();
        assert!(check_dns(conf, port).text.contains("does not answer"));
        assert!(check_dns("", port).text.contains("has no nameserver"));
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, from)) = server.recv_from(&mut query) {
                hickory_proto::op::Message::from_vec(&query[..length]).unwrap();
                server.send_to(&query[..length], from).unwrap();
            }
        });
        assert_eq!(check_dns(conf, port).severity, Severity::Ok);
    }

    #[test]
    fn a_certificate_that_was_not_renewed_is_a_warning_before_it_expires() {
        let node = Authority::create().unwrap().create_node().unwrap();
        let (own, authority) = (node.validity(), node.authority_validity().unwrap());
        let severity = |now| check_validity(own, authority, now).severity;
        assert_eq!(severity(own.renewal()), Severity::Ok);
        assert_eq!(severity(own.overdue()), Severity::Warning);
        assert_eq!(severity(own.end()), Severity::Error);
        assert_eq!(severity(authority.overdue()), Severity::Warning);
        let date = date(Wall::from_millis(1_700_000_000_000));
        assert_eq!(date, "2023-11-14 22:13 UTC");
    }
}
