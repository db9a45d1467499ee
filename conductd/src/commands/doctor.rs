//! Each check changes nothing and takes less than a second.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;
use std::time::Duration;

use conduct_model::Wall;
use conduct_net::Validity;
use conduct_node::Duty;
use conduct_runtime::{
    NetworkSupport, Uplink, detect_component_support, detect_network_support, test_volume_sizes,
};
use jiff::Timestamp;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{Uid, geteuid};
use serde::Serialize;

use crate::clock;
use crate::identity::{Keys, KeysError};
use crate::joining::read_seeds;
use crate::process::stdout;
use crate::runtime::isolation_gap;
use crate::settings::Settings;
use crate::settings::SettingsArgs;
use crate::snapshots::find_restic;
use crate::state_dir::{daemon_pid, free_bytes};

const GIB: u64 = 1 << 30;
const DISK_BYTES_MIN: u64 = GIB;
/// Enough for the connections of a busy node; each instance takes a handful more.
const OPEN_FILES_MIN: u64 = 4096;
/// A clock with an earlier date was never set.
const MILLIS_2025: u64 = 1_735_689_600_000;
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(300);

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
    let findings = check(&settings.read()?);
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

fn check(settings: &Settings) -> Vec<Finding> {
    let pid = daemon_pid(&settings.state_dir);
    let is_running = matches!(pid, Ok(Some(_)));
    let mut findings = vec![match pid {
        Ok(Some(pid)) => ok("daemon", format!("runs as process {pid}")),
        Ok(None) => ok("daemon", "does not run on this state folder"),
        Err(reason) => error("daemon", reason.to_string()),
    }];
    findings.extend(check_keys(settings));
    findings.extend([
        check_folder(settings),
        check_disk(settings),
        check_clock(),
        check_open_files(),
        check_control_groups(),
        check_isolation(settings),
        check_network(settings),
        check_volumes(),
        match find_restic(&settings.restic) {
            Ok(program) => ok("snapshots", format!("are taken by {}", program.display())),
            Err(why) => warning("snapshots", why.to_string()),
        },
    ]);
    if !is_running {
        findings.extend(check_ports(settings));
    }
    findings.extend(check_seeds(settings));
    findings.extend(check_component_kinds(settings));
    findings
}

fn check_keys(settings: &Settings) -> Vec<Finding> {
    let keys = Keys::of(&settings.state_dir);
    let unusable = |reason: KeysError| {
        let reason = reason.to_string();
        let words: Vec<&str> = reason.split_whitespace().collect();
        vec![error("keys", words.join(" "))]
    };
    let (own, authority) = match (keys.identity(), keys.authority()) {
        (Err(reason), _) | (_, Err(reason)) => return unusable(reason),
        (Ok(own), Ok(authority)) => (own, authority),
    };
    let node = own.node().short();
    let found = match authority {
        Some(_) => format!("node {node}, with the cluster's authority: others can join through it"),
        None => format!("node {node}, without the cluster's authority"),
    };
    let validity = match own.authority_validity() {
        Ok(authority) => check_validity(own.validity(), authority, clock::wall()),
        Err(reason) => error("validity", reason.to_string()),
    };
    vec![ok("keys", found), validity]
}

fn check_validity(own: Validity, authority: Validity, now: Wall) -> Finding {
    const SUBJECT: &str = "validity";
    let end = date(own.end());
    if now >= authority.overdue() {
        let end = date(authority.end());
        let text = format!("the cluster's authority expires on {end}: plan a new cluster");
        return warning(SUBJECT, text);
    }
    if now >= own.end() {
        let text = format!(
            "the certificate expired on {end} and peers refuse it: make a token on a member with \
             conductd token, and join again with it"
        );
        return error(SUBJECT, text);
    }
    if now >= own.overdue() {
        let text = format!(
            "the certificate expires on {end} and was not renewed: this node has to reach one with \
             the cluster's authority before"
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

fn check_disk(settings: &Settings) -> Finding {
    let mut existing = settings.state_dir.ancestors().filter(|it| it.exists());
    let folder = existing.next().unwrap_or(&settings.state_dir);
    match free_bytes(folder) {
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
    match clock::wall().as_millis() < MILLIS_2025 {
        true => error(
            "clock",
            "the date was never set, so certificates are not valid yet: set the clock",
        ),
        false => ok("clock", "the date is set"),
    }
}

fn check_open_files() -> Finding {
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((limit, _)) if limit < OPEN_FILES_MIN => warning(
            "files",
            format!("only {limit} can be open at once; raise it to {OPEN_FILES_MIN}: ulimit -n"),
        ),
        Ok((limit, _)) => ok("files", format!("{limit} can be open at once")),
        Err(reason) => warning("files", format!("could not read the limit: {reason}")),
    }
}

fn check_control_groups() -> Finding {
    const SUBJECT: &str = "cgroups";
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let has = |kind: &str| {
        let mut kinds = mounts.lines().map(|line| line.split_whitespace().nth(2));
        kinds.any(|it| it == Some(kind))
    };
    let found = match (has("cgroup2"), has("cgroup")) {
        (true, true) => "versions 1 and 2 are mounted",
        (true, false) => "version 2 is mounted",
        (false, true) => "version 1 is mounted",
        (false, false) => {
            let text = "none is mounted: limits are not enforced, and processes that instances \
                        start are recognized only by their environment";
            return warning(SUBJECT, text);
        }
    };
    if geteuid().is_root() {
        return ok(SUBJECT, found);
    }
    let text = format!("{found}; without root, limits work only where a group is delegated");
    warning(SUBJECT, text)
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
    if settings.duty == Duty::Core {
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
    let tcp = |purpose, ip, port| {
        let address = SocketAddr::new(ip, port);
        check_port(purpose, address, TcpListener::bind(address).map(drop))
    };
    let cluster = settings.cluster_address();
    vec![
        tcp("control API", settings.control_ip, settings.control_port),
        tcp("status service", settings.local_ip(), settings.status_port),
        tcp("service locator", settings.local_ip(), settings.locator_port),
        tcp("DNS server", settings.dns_address().ip(), settings.dns_port),
        tcp("streams between nodes", cluster.ip(), cluster.port()),
        check_port("cluster", cluster, UdpSocket::bind(cluster).map(drop)),
    ]
}

fn check_port(purpose: &str, address: SocketAddr, bound: std::io::Result<()>) -> Finding {
    match bound {
        Ok(()) => ok("ports", format!("{address} is free for the {purpose}")),
        Err(reason) => error("ports", format!("{address} for the {purpose}: {reason}")),
    }
}

fn check_seeds(settings: &Settings) -> Vec<Finding> {
    let mut seeds = settings.seeds.clone();
    if seeds.is_empty() {
        match read_seeds(&settings.state_dir) {
            Ok(stored) => seeds = stored,
            Err(reason) => return vec![error("seeds", reason.to_string())],
        }
    }
    let own = settings.cluster_address();
    seeds.retain(|seed| *seed != own);
    let check = |seed| match probe(own, seed) {
        Ok(()) => ok("seeds", format!("{seed} does not refuse packets")),
        Err(reason) if reason.kind() == ErrorKind::ConnectionRefused => {
            warning("seeds", format!("no daemon runs at {seed}"))
        }
        Err(reason) => warning("seeds", format!("{seed}: {reason}")),
    };
    seeds.into_iter().map(check).collect()
}

/// Sends a byte that daemons ignore. A host without a daemon refuses it.
fn probe(own: SocketAddr, seed: SocketAddr) -> std::io::Result<()> {
    let socket = UdpSocket::bind((own.ip(), 0))?;
    socket.connect(seed)?;
    socket.set_read_timeout(Some(REFUSAL_TIME_MAX))?;
    socket.send(&[0])?;
    match socket.recv(&mut [0; 16]) {
        Err(reason) if matches!(reason.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            Ok(())
        }
        received => received.map(drop),
    }
}

fn check_component_kinds(settings: &Settings) -> Vec<Finding> {
    let found = detect_component_support(&settings.runc, &settings.docker);
    let names: Vec<String> = found.kinds.iter().map(ToString::to_string).collect();
    let mut findings = vec![ok("kinds", format!("it can run {}", names.join(", ")))];
    let warnings = found.warnings.into_iter();
    findings.extend(warnings.map(|note| warning("kinds", note)));
    findings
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
    fn a_seed_without_a_daemon_is_told_from_a_silent_one() {
        let own = SocketAddr::from(([127, 0, 0, 1], 0));
        let silent = UdpSocket::bind(own).unwrap();
        let address = silent.local_addr().unwrap();
        assert!(probe(own, address).is_ok());
        drop(silent);
        let refusal = probe(own, address).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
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
