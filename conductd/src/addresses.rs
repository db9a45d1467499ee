//! The addresses of this machine: which one a new node gets, and the wait for one that comes late.

use std::io::{ErrorKind, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::Context;
use conduct_daemon::{Settings, notify_service_manager};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

/// Shorter than the 90 s that systemd gives a start.
const WAIT_TIME_MAX: Duration = Duration::from_secs(80);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interfaces whose names begin so lead to containers or virtual machines on this machine.
const LOCAL_INTERFACES: &[&str] =
    &["br-", "cni", "conduct", "docker", "lxcbr", "lxdbr", "podman", "veth", "virbr"];

/// Addresses for documentation. The kernel has only the default route to them.
const FAR_AWAY: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidate {
    ip: IpAddr,
    interface: String,
}

/// The address from which this machine reaches `peer`. No packet is sent.
pub(crate) fn address_towards(peer: IpAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = match peer {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(SocketAddr::new(peer, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// The address for the first node of a cluster. Among several, a person chooses if there is one.
pub(crate) fn choose_address() -> anyhow::Result<IpAddr> {
    let interfaces = getifaddrs().context("could not list the addresses of this machine")?;
    let all = interfaces.filter(|it| it.flags.contains(InterfaceFlags::IFF_UP)).filter_map(|it| {
        let address = it.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        let ip = v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?;
        Some(Candidate { ip, interface: it.interface_name })
    });
    let routed: Vec<IpAddr> = FAR_AWAY.iter().filter_map(|it| address_towards(*it).ok()).collect();
    let mut err = std::io::stderr();
    match plausible(all.collect(), &routed).as_slice() {
        [] => anyhow::bail!(
            "this machine has no address that other machines can reach\n  \
             connect it to a network, or name an address with --address IP"
        ),
        [only] => Ok(only.ip),
        several if std::io::stdin().is_terminal() && err.is_terminal() => ask(several),
        [first, others @ ..] => {
            let others: Vec<String> = others.iter().map(|it| it.ip.to_string()).collect();
            writeln!(
                err,
                "warning: this node gets the address {}, not {}; --address IP chooses another",
                first.ip,
                others.join(" or ")
            )?;
            Ok(first.ip)
        }
    }
}

/// The addresses that other machines may reach, those with a default route first. IPv6 counts only
/// on a machine without IPv4.
fn plausible(mut all: Vec<Candidate>, routed: &[IpAddr]) -> Vec<Candidate> {
    all.retain(|it| {
        let is_link_local = match it.ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let is_local = LOCAL_INTERFACES.iter().any(|name| it.interface.starts_with(name));
        !it.ip.is_loopback() && !is_link_local && (!is_local || routed.contains(&it.ip))
    });
    if all.iter().any(|it| it.ip.is_ipv4()) {
        all.retain(|it| it.ip.is_ipv4());
    }
    all.sort_by_key(|it| !routed.contains(&it.ip));
    all
}

fn ask(candidates: &[Candidate]) -> anyhow::Result<IpAddr> {
    let mut err = std::io::stderr();
    writeln!(err, "At which address do the other machines reach this one?")?;
    for (number, it) in (1..).zip(candidates) {
        writeln!(err, "  {number}  {}  {}", it.ip, it.interface)?;
    }
    write!(err, "Number [1]: ")?;
    let mut answer = String::new();
    anyhow::ensure!(std::io::stdin().read_line(&mut answer)? > 0, "no address was chosen");
    let answer = Some(answer.trim()).filter(|it| !it.is_empty()).unwrap_or("1");
    let mut numbered = (1_u32..).zip(candidates);
    let chosen = numbered.find(|(number, it)| {
        answer == number.to_string() || answer.parse::<IpAddr>().is_ok_and(|ip| ip == it.ip)
    });
    let chosen = chosen.with_context(|| format!("{answer:?} is not in the list"))?;
    Ok(chosen.1.ip)
}

/// An address in the settings that this machine does not have now.
pub(crate) fn missing_address(settings: &Settings) -> Option<IpAddr> {
    let ingress = settings.ingress.as_ref().map(|it| it.ip);
    let mut needed = [settings.ip, settings.control_ip].into_iter().chain(ingress);
    needed.find(|ip| {
        UdpSocket::bind((*ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    })
}

/// At boot, the daemon may start before DHCP has answered. Returns whether the addresses have come.
pub(crate) fn wait_for_addresses(settings: &Settings) -> bool {
    let Some(address) = missing_address(settings) else {
        return true;
    };
    tracing::warn!(%address, "this machine does not have the address of the settings, waiting for it");
    notify_service_manager(&format!("STATUS=Waiting until this machine has the address {address}"));
    let deadline = Instant::now() + WAIT_TIME_MAX;
    while let Some(address) = missing_address(settings) {
        if Instant::now() > deadline {
            tracing::error!(%address, "the address has not come within {WAIT_TIME_MAX:?}; check the network and conduct.ip");
            return false;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    notify_service_manager("STATUS=");
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(all: &[(&str, &str)], routed: &str) -> Vec<String> {
        let all = all.iter().map(|(interface, ip)| Candidate {
            ip: ip.parse().unwrap(),
            interface: (*interface).to_owned(),
        });
        let found = plausible(all.collect(), &[routed.parse().unwrap()]);
        found.iter().map(|it| it.ip.to_string()).collect()
    }

    #[test]
    fn only_addresses_that_others_can_reach_are_offered_and_the_default_route_comes_first() {
        let all = [
            ("lo", "127.0.0.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fe80::1"),
            ("eth0", "169.254.3.4"),
            ("eth0", "2001:db8::7"),
            ("eth1", "10.0.0.7"),
            ("eth0", "203.0.113.7"),
        ];
        assert_eq!(chosen(&all, "203.0.113.7"), ["203.0.113.7", "10.0.0.7"]);
        assert_eq!(chosen(&all[..5], "2001:db8::7"), ["2001:db8::7"]);
        assert_eq!(chosen(&[("br-lan", "10.0.0.7")], "10.0.0.7"), ["10.0.0.7"]);
        assert!(chosen(&all[..4], "10.0.0.7").is_empty());
    }
}
