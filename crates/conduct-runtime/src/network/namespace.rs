//! Creates an own network and its uplink with the programs `ip`, `nft` and `pasta`: [`OwnNetwork`].
//! [`detect_network_support`] finds out what this machine allows.
//!
//! The kernel removes the interfaces, routes and rules of an instance together with its namespace. The
//! node gets only one firewall table, which is the same for all instances and all daemons.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Shutdown};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_model::{Descriptor, Digest};
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, geteuid};

use crate::config::{NetworkMode, RuntimeConfig, Uplink};
use crate::error::RuntimeError;
use crate::expansion::memory_file;
use crate::folder::RunFolder;
use crate::network::spec::{GATEWAY_IP, INSTANCE_IP, NetworkSpec, PREFIX_BITS};
use crate::processes::{INSTANCE_VARIABLE, signal};
use crate::programs::find_program;

/// The node knows the network behind the interface `conductN` as this address plus N.
const OUTSIDE_IPS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);
const INTERFACE_ATTEMPTS_MAX: u16 = 32;

const PASTA_START_MAX: Duration = Duration::from_secs(60);
const PASTA_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// `unrouted` has the interfaces between which the machine did not forward packets before.
const NODE_RULES: &str = r#"
table ip conduct {
    set unrouted { type ifname; }
    chain forward { type filter hook forward priority 0; }
    chain postrouting { type nat hook postrouting priority 100; }
}
flush chain ip conduct forward
flush chain ip conduct postrouting
add rule ip conduct forward iifname @unrouted oifname @unrouted drop
add rule ip conduct forward oifname "conduct*" ct state != { established, related } drop
add rule ip conduct forward iifname "conduct*" tcp flags syn tcp option maxseg size set rt mtu
add rule ip conduct postrouting iifname "conduct*" masquerade
"#;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NetworkSupport {
    Full(Uplink),
    /// Why own networks cannot reach the outside. Only bundles that need an own network get one.
    NoUplink(String),
    /// Why there are no own networks.
    Missing(String),
}

/// Takes some milliseconds, and changes nothing.
pub fn detect_network_support(mode: NetworkMode, host_ip: IpAddr) -> NetworkSupport {
    if mode == NetworkMode::Host {
        return NetworkSupport::Missing("conduct.network.mode is host".to_owned());
    }
    if let Err(why) = test_namespace() {
        return NetworkSupport::Missing(why.to_string());
    }
    if let NetworkMode::Own(uplink) = mode {
        return NetworkSupport::Full(uplink);
    }
    if host_ip.is_ipv6() {
        return NetworkSupport::NoUplink("own networks have only IPv4".to_owned());
    }
    // A node that is only tried out should leave the machine's firewall as it is.
    if host_ip.is_loopback() && test_pasta().is_ok() {
        return NetworkSupport::Full(Uplink::Pasta);
    }
    let Err(veth) = test_veth() else {
        return NetworkSupport::Full(Uplink::Veth);
    };
    match test_pasta() {
        Ok(()) => NetworkSupport::Full(Uplink::Pasta),
        Err(pasta) => NetworkSupport::NoUplink(format!("{veth}, and {pasta}")),
    }
}

fn test_namespace() -> io::Result<()> {
    static HAS_WORKED: AtomicBool = AtomicBool::new(false);
    if HAS_WORKED.load(Ordering::Relaxed) {
        return Ok(());
    }
    ip()?;
    let mut command = nft()?;
    let user = if geteuid().is_root() { CloneFlags::empty() } else { CloneFlags::CLONE_NEWUSER };
    #[expect(unsafe_code, reason = "the namespace is created between fork and exec")]
    // SAFETY: the closure makes one system call.
    unsafe {
        command.pre_exec(move || Ok(unshare(CloneFlags::CLONE_NEWNET | user)?))
    };
    let rules = "table ip t { chain c { type nat hook output priority 0; redirect; }; }\n";
    run(as_administrator(command), rules)
        .map_err(|why| io::Error::other(format!("could not set up a network namespace: {why}")))?;
    HAS_WORKED.store(true, Ordering::Relaxed);
    Ok(())
}

fn test_veth() -> io::Result<()> {
    if !geteuid().is_root() {
        return Err(io::Error::other("a veth pair needs root"));
    }
    // Docker, ufw and firewalld do this. No rule in another table can overrule them.
    let drops = |line: &str| {
        line.contains("firewalld")
            || (line.contains("hook forward") && line.contains("policy drop"))
    };
    // Rules of the old iptables are not in nftables.
    let is_dropped_by_iptables = || {
        let tables = fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
        let iptables =
            tool("iptables-legacy", "iptables").or_else(|_| tool("iptables", "iptables"));
        tables.lines().any(|table| table == "filter")
            && iptables.is_ok_and(|mut command| {
                command.args(["--wait", "5", "--list-rules", "FORWARD"]);
                run(command, "").is_ok_and(|rules| rules.contains("-P FORWARD DROP"))
            })
    };
    // At a boot, firewalld loads its rules some seconds after it has started.
    let has_firewalld = || {
        Path::new("/etc/firewalld").exists()
            && tool("systemctl", "systemd").is_ok_and(|mut command| {
                command.args(["is-active", "firewalld.service"]);
                run(command, "").is_ok()
            })
    };
    let chains = run(nft()?, "list chains ip\nlist chains inet\n")?;
    match chains.lines().any(drops) || is_dropped_by_iptables() || has_firewalld() {
        true => Err(io::Error::other("the firewall drops packets that a veth pair would forward")),
        false => Ok(()),
    }
}

fn test_pasta() -> io::Result<()> {
    tool("pasta", "passt")?;
    let tun = File::options().read(true).write(true).open("/dev/net/tun");
    tun.map_err(|why| io::Error::other(format!("pasta cannot open /dev/net/tun: {why}")))?;
    match has_default_route(std::process::id())? {
        true => Ok(()),
        false => Err(io::Error::other("pasta needs a default route")),
    }
}

fn has_default_route(pid: u32) -> io::Result<bool> {
    let routes = fs::read_to_string(format!("/proc/{pid}/net/route"))?;
    Ok(routes.lines().any(|line| line.split_whitespace().nth(1) == Some("00000000")))
}

/// `None`: the instance uses the node's network.
pub(crate) async fn choose_uplink(
    config: &RuntimeConfig,
    descriptor: &Descriptor,
) -> Result<Option<Uplink>, RuntimeError> {
    if !conduct_bundle::conf::wants_own_network(descriptor) {
        return Ok(None);
    }
    let is_needed = descriptor.network.is_some() || !descriptor.hostnames.is_empty();
    let (mode, host_ip, bundle) = (config.network, config.host_ip, descriptor.name.as_str());
    let support = tokio::task::spawn_blocking(move || detect_network_support(mode, host_ip)).await;
    match support.map_err(|error| RuntimeError::Network(error.into()))? {
        NetworkSupport::Full(uplink) => Ok(Some(uplink)),
        NetworkSupport::Missing(why) if is_needed => {
            Err(RuntimeError::Network(io::Error::other(why)))
        }
        NetworkSupport::NoUplink(why) if is_needed => {
            tracing::warn!(bundle, why, "instance reaches only services of the cluster");
            Ok(Some(Uplink::None))
        }
        NetworkSupport::Missing(why) | NetworkSupport::NoUplink(why) => {
            tracing::warn!(bundle, why, "instance uses the node's network");
            Ok(None)
        }
    }
}

/// The namespaces that a process joins to be in an own network.
pub(crate) struct Namespaces(Vec<File>);

impl Namespaces {
    pub(crate) fn of_process(pid: u32) -> io::Result<Namespaces> {
        // The user namespace comes first: it gives the right to join the other.
        let kinds = (!geteuid().is_root()).then_some("user").into_iter().chain(["net"]);
        let files = kinds.map(|kind| File::open(format!("/proc/{pid}/ns/{kind}")));
        files.collect::<io::Result<_>>().map(Namespaces)
    }

    /// Only for a process with one thread. It allocates nothing, so it can run between fork and exec.
    pub(crate) fn enter(&self) -> io::Result<()> {
        Ok(self.0.iter().try_for_each(|namespace| setns(namespace, CloneFlags::empty()))?)
    }
}

/// The processes that serve an own network. They are children of the caller, and end with this value.
pub(crate) struct OwnNetwork {
    relay: u32,
    /// The relay ends when this connection closes.
    connection: UnixStream,
    pasta: Option<u32>,
}

impl OwnNetwork {
    /// Creates the network and moves this process into it, so that all its later children are inside.
    pub(crate) fn enter(folder: &RunFolder, spec: &NetworkSpec) -> io::Result<OwnNetwork> {
        let (connection, of_relay) = UnixStream::pair()?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("conductd").arg("relay").arg(folder.path()).stdin(OwnedFd::from(of_relay));
        command.stdout(Stdio::null());
        let mut network = OwnNetwork { relay: spawn(command, spec)?, connection, pasta: None };
        let mut line = String::new();
        BufReader::new(&network.connection).read_line(&mut line)?;
        let started: Result<(), String> =
            serde_json::from_str(&line).unwrap_or(Err("the relay ended at once".to_owned()));
        started.map_err(io::Error::other)?;

        let mut outside_ip = None;
        match spec.uplink {
            Uplink::Veth => outside_ip = Some(add_veth_pair(network.relay, spec)?),
            Uplink::Pasta => network.start_pasta(folder, spec)?,
            Uplink::None => {}
        }
        Namespaces::of_process(network.relay)?.enter()?;
        run(as_administrator(ip()?), &spec.interface_commands())?;
        run(as_administrator(nft()?), &spec.firewall_rules(outside_ip))?;
        Ok(network)
    }

    fn start_pasta(&mut self, folder: &RunFolder, spec: &NetworkSpec) -> io::Result<()> {
        // By default pasta would connect the loopback interfaces of both sides.
        let options = format!(
            "--foreground --quiet --stderr --ipv4-only --config-net --ns-ifname eth0 --mtu 65520 \
             --address {INSTANCE_IP} --netmask {PREFIX_BITS} --gateway {GATEWAY_IP} --no-dhcp \
             --no-netns-quit --no-map-gw -t none -u none -T none -U none"
        );
        let mut command = tool("pasta", "passt")?;
        command.args(options.split(' '));
        // Pasta may not look into other processes: it gives up that right, and AppArmor denies it.
        let namespace = |kind| File::open(format!("/proc/{}/ns/{kind}", self.relay));
        command.args(["--netns", "/proc/self/fd/0"]).stdin(namespace("net")?);
        if geteuid().is_root() {
            command.args(["--runas", "0", "--netns-only"]).stdout(Stdio::null());
        } else {
            command.args(["--userns", "/proc/self/fd/1"]).stdout(namespace("user")?);
        }
        // Otherwise pasta would run forever if the shim and the daemon are both killed.
        #[expect(unsafe_code, reason = "the signal is requested between fork and exec")]
        // SAFETY: the closure makes one system call.
        unsafe {
            command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?))
        };
        self.pasta = Some(spawn(command, spec)?);
        let started_at = Instant::now();
        while !has_default_route(self.relay)? {
            if started_at.elapsed() > PASTA_START_MAX {
                let why = format!("pasta did not start within {PASTA_START_MAX:?}");
                return Err(io::Error::other(why));
            }
            if !self.is_served() {
                let log = fs::read_to_string(folder.shim_log())?;
                let why = log.lines().last().unwrap_or("it gave no reason");
                return Err(io::Error::other(format!("pasta did not start: {why}")));
            }
            std::thread::sleep(PASTA_POLL_INTERVAL);
        }
        Ok(())
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.pasta.into_iter().chain([self.relay])
    }

    pub(crate) fn is_served(&self) -> bool {
        self.pids().all(is_running_child)
    }
}

impl Drop for OwnNetwork {
    /// Waits until the relay has delivered the last bytes of the instance.
    fn drop(&mut self) {
        // These calls fail only for processes that have ended already.
        let _ = self.connection.shutdown(Shutdown::Both);
        let _ = waitpid(Pid::from_raw(self.relay as i32), None);
        if let Some(pasta) = self.pasta.filter(|pid| is_running_child(*pid)) {
            signal(pasta, Signal::SIGKILL);
            let _ = waitpid(Pid::from_raw(pasta as i32), None);
        }
    }
}

fn is_running_child(pid: u32) -> bool {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    waitid(Id::Pid(Pid::from_raw(pid as i32)), flags) == Ok(WaitStatus::StillAlive)
}

/// The variable lets the daemon find the process if the shim is killed.
fn spawn(mut command: Command, spec: &NetworkSpec) -> io::Result<u32> {
    command.env_clear().env(INSTANCE_VARIABLE, spec.instance.to_string());
    Ok(command.spawn()?.id())
}

/// Connects the network of a process with that of the node, and returns its address there. The kernel
/// gives each interface name only once, so daemons on one machine need not know each other.
fn add_veth_pair(pid: u32, spec: &NetworkSpec) -> io::Result<Ipv4Addr> {
    enable_forwarding()?;
    let digest = Digest::of(spec.instance.to_string().as_bytes());
    let bytes = digest.as_bytes();
    // Both ends have the same hardware address. Then they need no ARP, and the node's end no IP.
    let mac = bytes[..5].iter().fold("02".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"));
    for attempt in 0..INTERFACE_ATTEMPTS_MAX {
        let number = u16::from_be_bytes([bytes[0], bytes[1]]).wrapping_add(attempt);
        let address = Ipv4Addr::from_bits(OUTSIDE_IPS.to_bits() + u32::from(number));
        let commands = format!(
            "link add conduct{number} address {mac} arp off up type veth \
             peer name eth0 address {mac} netns {pid}
             route replace {address} dev conduct{number}\n"
        );
        match run(ip()?, &commands) {
            Err(error) if error.to_string().contains("File exists") => {}
            added => return added.map(|_| address),
        }
    }
    Err(io::Error::other("found no free name for a network interface"))
}

/// Lets the node forward the packets of instances, without becoming a router for its neighbours.
fn enable_forwarding() -> io::Result<()> {
    const SWITCH: &str = "/proc/sys/net/ipv4/ip_forward";
    let is_off = |path: &Path| fs::read_to_string(path).is_ok_and(|text| text.trim() == "0");
    let mut rules = NODE_RULES.to_owned();
    if !is_off(SWITCH.as_ref()) {
        return run(nft()?, &rules).map(drop);
    }
    for interface in fs::read_dir("/proc/sys/net/ipv4/conf")? {
        let interface = interface?;
        let name = interface.file_name().to_string_lossy().into_owned();
        let is_other = name != "all" && name != "default" && !name.starts_with("conduct");
        // Traffic inside a bridge can pass the same firewall hook.
        let is_bridge = Path::new("/sys/class/net").join(&name).join("bridge").exists();
        if is_other && !is_bridge && is_off(&interface.path().join("forwarding")) {
            rules += &format!("add element ip conduct unrouted {{ {name:?} }}\n");
        }
    }
    run(nft()?, &rules)?;
    fs::write(SWITCH, "1")
}

fn ip() -> io::Result<Command> {
    let mut command = tool("ip", "iproute2")?;
    command.args(["-batch", "-"]);
    Ok(command)
}

fn nft() -> io::Result<Command> {
    let mut command = tool("nft", "nftables")?;
    command.args(["-f", "-"]);
    Ok(command)
}

/// The `PATH` of users often lacks the folders of these programs.
fn tool(name: &str, package: &str) -> io::Result<Command> {
    let mut folders = ["", "/usr/sbin", "/sbin"].into_iter();
    let found = folders.find_map(|folder| find_program(&Path::new(folder).join(name)));
    let missing = || io::Error::other(format!("{name} is not installed (package {package})"));
    found.map(Command::new).ok_or_else(missing)
}

fn run(mut command: Command, input: &str) -> io::Result<String> {
    let output = command.env_clear().stdin(memory_file(input.as_bytes())?).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    let why = why.lines().next().map_or_else(|| output.status.to_string(), str::to_owned);
    Err(io::Error::other(format!("{} failed: {why}", command.get_program().display())))
}

/// Lets a program keep `CAP_NET_ADMIN` of a user namespace, which `exec` takes from all users but root.
#[expect(unsafe_code, reason = "nix has no calls for capabilities")]
fn as_administrator(mut command: Command) -> Command {
    const VERSION_3: u32 = 0x2008_0522;
    const NET_ADMIN: libc::c_ulong = 12;
    const NONE: libc::c_ulong = 0;
    let keep = || {
        let (mut header, bit) = ([VERSION_3, 0], 1u32 << NET_ADMIN);
        // Effective, permitted and inheritable: first the low words, then the high ones.
        let sets = [bit, bit, bit, 0, 0, 0];
        // SAFETY: both arrays have the layout of version 3, and outlive the call.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr())
        })?;
        let raise = libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong;
        // SAFETY: the call takes only numbers.
        Errno::result(unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise, NET_ADMIN, NONE, NONE) })?;
        Ok(())
    };
    if !geteuid().is_root() {
        // SAFETY: the closure makes only system calls.
        unsafe { command.pre_exec(keep) };
    }
    command
}
