//! The way from the router's namespace to the outside: a veth pair or pasta.
//! [`detect_network_support`] finds out what this machine allows.
//!
//! The kernel removes interfaces and routes together with their namespace. The node gets only one
//! firewall table, which is the same for all daemons.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conduct_model::AddressRange;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use crate::namespace::{as_administrator, ip, nft, run, sysctl, tool};
use crate::plan::Uplink;
use crate::ruleset::has_rules;

/// The node knows the router behind the interface `conductN` as this address plus N.
const OUTSIDE_IPS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);
const INTERFACE_ATTEMPTS_MAX: u16 = 256;

const PASTA_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
const PASTA_GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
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
    tool("ip", "iproute2")?;
    let mut command = tool("nft", "nftables")?;
    command.args(["-f", "-"]);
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
    let chains = nft("list chains ip\nlist chains inet\n")?;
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

/// A route of this machine that leads to addresses of the range, as `ADDRESS/BITS on INTERFACE`.
pub fn colliding_route(range: AddressRange) -> io::Result<Option<String>> {
    /// Wider routes, such as those of a VPN for everything, say nothing about addresses in use.
    const PREFIX_BITS_MIN: u32 = 8;
    let collision = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
        let (network, bits) = (Ipv4Addr::from(number(1)?.to_ne_bytes()), number(7)?.count_ones());
        (bits >= PREFIX_BITS_MIN && range.overlaps(network, bits as u8))
            .then(|| format!("{network}/{bits} on {}", fields[0]))
    };
    Ok(fs::read_to_string("/proc/thread-self/net/route")?.lines().find_map(collision))
}

/// A child of the router that ends with it.
pub(crate) struct Pasta(Child);

impl Pasta {
    /// Pasta has to begin in the node's namespaces, which the router is about to leave. So a shell waits
    /// there for [`Pasta::start`].
    pub(crate) fn prepare() -> io::Result<Pasta> {
        // By default pasta would connect the loopback interfaces of both sides.
        let options = format!(
            "--foreground --quiet --stderr --ipv4-only --config-net --ns-ifname eth0 --mtu 65520 \
             --address {PASTA_IP} --netmask 30 --gateway {PASTA_GATEWAY} --no-dhcp \
             --no-netns-quit --no-map-gw -t none -u none -T none -U none --netns /proc/self/fd/0"
        );
        // Pasta may not look into other processes: it gives up that right, and AppArmor denies it.
        let user = match geteuid().is_root() {
            true => "--runas 0 --netns-only >/dev/null",
            false => "--userns /proc/self/fd/1 1</proc/$PPID/ns/user",
        };
        // The input ends with the router. The kernel could send a signal then, but forgets that request
        // when AppArmor confines pasta.
        let script = format!(
            "read -r go || exit; exec 3<&0; {{ read -r end <&3; kill -KILL 0; }} & \
             exec \"$0\" {options} {user} </proc/$PPID/ns/net 3<&-"
        );
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(script).arg(tool("pasta", "passt")?.get_program());
        command.env_clear().process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map(Pasta)
    }

    pub(crate) fn start(&mut self) -> io::Result<()> {
        self.0.stdin.as_mut().map_or(Ok(()), |shell| shell.write_all(b"\n"))?;
        let started_at = Instant::now();
        while !has_default_route(std::process::id())? {
            if self.has_ended() || started_at.elapsed() > PASTA_START_MAX {
                return Err(io::Error::other("pasta did not start"));
            }
            std::thread::sleep(PASTA_POLL_INTERVAL);
        }
        // Pasta drops segments when its socket is full, and BBR then stalls for seconds.
        ip(&format!("route replace default via {PASTA_GATEWAY} congctl reno\n")).map(drop)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

/// The host side of a veth uplink.
#[derive(Clone)]
pub(crate) struct Veth {
    pub(crate) interface: String,
    /// The set `unrouted`, as input for `nft`. It cannot be computed again once forwarding is on.
    unrouted: String,
}

impl Veth {
    /// Reloads the host's forwarding and NAT rules if they are gone. Call it in the host's network.
    pub(crate) fn restore_rules(&self) -> io::Result<()> {
        if has_rules("forward")? && has_rules("postrouting")? {
            return Ok(());
        }
        nft(&format!("{}{NODE_RULES}", self.unrouted)).map(drop)
    }
}

/// Connects the node's network, in which this thread has to be, with that of this process. Returns the
/// node's interface, and the commands of `ip` for the other end. The kernel gives each name only once,
/// so daemons on one machine need not know each other.
pub(crate) fn add_veth_pair() -> io::Result<(Veth, String)> {
    enable_forwarding()?;
    let unrouted = nft("list set ip conduct unrouted\n")?;
    let pid = std::process::id();
    for number in 1..=INTERFACE_ATTEMPTS_MAX {
        let address = Ipv4Addr::from_bits(OUTSIDE_IPS.to_bits() + u32::from(number));
        let name = format!("conduct{number}");
        match ip(&veth_pair(&name, address, pid)) {
            Err(error) if error.to_string().contains("File exists") => {}
            added => {
                let inside = format!(
                    "address add {address} dev eth0\nlink set eth0 arp off up\nroute add default dev eth0\n"
                );
                return added.map(|_| (Veth { interface: name, unrouted }, inside));
            }
        }
    }
    Err(io::Error::other("found no free name for a network interface"))
}

/// For `ip`: an interface that leads to `eth0` in the network of a process. Both ends have the same
/// hardware address. Then they need no ARP, and this end no IP.
pub(crate) fn veth_pair(name: &str, address: Ipv4Addr, pid: u32) -> String {
    let mac = address.octets().iter().fold("02:43".to_owned(), |mac, it| format!("{mac}:{it:02x}"));
    format!(
        "link add {name} address {mac} arp off up type veth peer name eth0 address {mac} netns {pid}
         route replace {address} dev {name}\n"
    )
}

/// The last router of a machine also removes the table, and the forwarding that only routers needed.
pub(crate) fn remove_veth_pair(name: &str) -> io::Result<()> {
    let links = ip(&format!("link delete {name}\nlink show\n"))?;
    if links.contains(": conduct") {
        return Ok(());
    }
    let was_off = nft("list set ip conduct unrouted\n")?.contains("elements");
    if was_off && ip("link show type bridge\n")?.is_empty() {
        sysctl("net.ipv4.ip_forward", "0")?;
    }
    nft("delete table ip conduct\n").map(drop)
}

/// Lets the node forward the packets of instances, without becoming a router for its neighbours.
fn enable_forwarding() -> io::Result<()> {
    const SWITCH: &str = "/proc/sys/net/ipv4/ip_forward";
    let is_off = |path: &Path| fs::read_to_string(path).is_ok_and(|text| text.trim() == "0");
    let mut rules = NODE_RULES.to_owned();
    if !is_off(SWITCH.as_ref()) {
        return nft(&rules).map(drop);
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
    nft(&rules)?;
    fs::write(SWITCH, "1")
}

/// What the operator of a node has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NetworkMode {
    Auto,
    Own(Uplink),
    Host,
}
