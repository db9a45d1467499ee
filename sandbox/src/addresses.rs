//! Loopback addresses that nobody uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::UnixListener;
use std::str::FromStr;
use std::{fmt, io};

use conduct_client::terminal::{Exit, Failure};

use crate::record::{
    CLUSTER_PORT, CONTROL_PORT, INGRESS_HTTPS_PORT, INGRESS_STATUS_PORT, LOCATOR_PORT, STATUS_PORT,
};

/// 127.0.10.0/24 and those after it are tried when no range is given.
const THIRD_PARTS: std::ops::RangeInclusive<u8> = 10..=250;

/// So many addresses of a given range may be in use.
const IN_USE_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Range {
    first: IpAddr,
    prefix: u8,
}

impl Range {
    /// Its first addresses that a host can have.
    fn hosts(self, count: usize) -> Vec<IpAddr> {
        let width = if self.first.is_ipv4() { 32 } else { 128 };
        let bits = width - u32::from(self.prefix);
        let size = 1_u128.checked_shl(bits).unwrap_or(u128::MAX);
        // The first address of a larger range is its name, and the last one means all of it.
        let (from, to) = if bits > 1 { (1, size - 1) } else { (0, size) };
        let at = |offset: u128| -> IpAddr {
            match self.first {
                IpAddr::V4(first) => Ipv4Addr::from(u32::from(first) + offset as u32).into(),
                IpAddr::V6(first) => Ipv6Addr::from(u128::from(first) + offset).into(),
            }
        };
        (from..to).take(count).map(at).collect()
    }

    fn is_loopback(self) -> bool {
        match self.first {
            IpAddr::V4(first) => first.is_loopback() && self.prefix >= 8,
            IpAddr::V6(first) => first.is_loopback() && self.prefix == 128,
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Range, String> {
        let malformed = || "a range is written 127.0.10.0/24".to_owned();
        let (address, prefix) = text.split_once('/').map_or((text, None), |(a, p)| (a, Some(p)));
        let first: IpAddr = address.parse().map_err(|_| malformed())?;
        let (width, value) = match first {
            IpAddr::V4(first) => (32, u128::from(u32::from(first))),
            IpAddr::V6(first) => (128, u128::from(first)),
        };
        let prefix: u8 = prefix.map_or(Ok(width), str::parse).map_err(|_| malformed())?;
        let bits = width.checked_sub(prefix).ok_or_else(malformed)?;
        let mask = 1_u128.checked_shl(bits.into()).map_or(u128::MAX, |size| size - 1);
        if value & mask != 0 {
            return Err(format!("{address} is not the first address of a range of /{prefix}"));
        }
        Ok(Range { first, prefix })
    }
}

/// Addresses that no other sandbox takes while this exists. When it is dropped, the nodes have bound
/// their ports.
#[derive(Debug)]
pub(crate) struct Claim {
    pub addresses: Vec<IpAddr>,
    /// The kernel lets only one process have this name.
    _name: UnixListener,
}

/// Checks what does not depend on other programs. Returns addresses that the nodes could get.
pub(crate) fn check(
    range: Option<Range>,
    count: usize,
    ingress_port: Option<u16>,
) -> Result<Vec<IpAddr>, Failure> {
    let own = [
        CLUSTER_PORT,
        CONTROL_PORT,
        STATUS_PORT,
        LOCATOR_PORT,
        INGRESS_STATUS_PORT,
        INGRESS_HTTPS_PORT,
    ];
    if let Some(port) = ingress_port.filter(|port| own.contains(port)) {
        let message = format!("the nodes need port {port} themselves");
        return Err(Failure::new(Exit::Usage, message).hint("Use another --bundle-http-port."));
    }
    let range = range.unwrap_or(Range { first: Ipv4Addr::new(127, 0, 10, 0).into(), prefix: 24 });
    if !range.is_loopback() {
        return Err(Failure::new(Exit::Usage, format_args!("{range} is not a loopback range"))
            .detail("other machines could reach the nodes, which have no login")
            .hint("Use a range such as 127.0.10.0/24"));
    }
    let addresses = range.hosts(count);
    if addresses.len() < count {
        let message = format!("{range} has {} addresses for {count} nodes", addresses.len());
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(addresses)
}

/// After [`check`], claims addresses of `range`, or of the first range where all are free. `taken` are those of other
/// sandboxes, whose nodes may be down.
pub(crate) fn claim(
    range: Option<Range>,
    count: usize,
    ingress_port: Option<u16>,
    taken: &[IpAddr],
) -> Result<Claim, Failure> {
    let mut ports = vec![CONTROL_PORT, STATUS_PORT, LOCATOR_PORT];
    ports.extend(
        ingress_port.iter().flat_map(|port| [*port, INGRESS_STATUS_PORT, INGRESS_HTTPS_PORT]),
    );
    let mut problem = None;
    let mut free = |addresses: Vec<IpAddr>| -> Vec<IpAddr> {
        let is_free = |address: &IpAddr| match obstacle(*address, &ports, taken) {
            Some(why) => {
                problem.get_or_insert(why);
                false
            }
            None => true,
        };
        addresses.into_iter().filter(is_free).take(count).collect()
    };
    let message = match range {
        None => {
            for third in THIRD_PARTS {
                let range = Range { first: Ipv4Addr::new(127, 0, third, 0).into(), prefix: 24 };
                let Some(name) = claim_name(range) else {
                    continue;
                };
                let addresses = free(range.hosts(count));
                if addresses.len() == count {
                    return Ok(Claim { addresses, _name: name });
                }
            }
            format!("no range of loopback addresses has {count} free ones")
        }
        Some(range) => {
            let Some(name) = claim_name(range) else {
                return Err(Failure::new(
                    Exit::Refused,
                    format_args!("another sandbox is starting in {range}"),
                ));
            };
            let all = range.hosts(count + IN_USE_MAX);
            let addresses = free(all);
            if addresses.len() == count {
                return Ok(Claim { addresses, _name: name });
            }
            format!("{range} has {} free addresses for {count} nodes", addresses.len())
        }
    };
    let failure = Failure::new(Exit::Failed, message);
    Err(problem.into_iter().fold(failure, Failure::detail))
}

fn claim_name(range: Range) -> Option<UnixListener> {
    let name = format!("conduct-sandbox/{range}");
    let name = std::os::unix::net::SocketAddr::from_abstract_name(name).ok()?;
    UnixListener::bind_addr(&name).ok()
}

/// Why a node cannot use this address.
fn obstacle(address: IpAddr, ports: &[u16], taken: &[IpAddr]) -> Option<String> {
    if taken.contains(&address) {
        return Some(format!("{address} belongs to another sandbox"));
    }
    let tcp = ports.iter().map(|port| (*port, TcpListener::bind((address, *port)).map(drop)));
    let udp =
        std::iter::once_with(|| (CLUSTER_PORT, UdpSocket::bind((address, CLUSTER_PORT)).map(drop)));
    tcp.chain(udp).find_map(|(port, bound)| {
        let place = SocketAddr::new(address, port);
        let error = bound.err()?;
        Some(match error.kind() {
            io::ErrorKind::AddrInUse => format!("{place} is in use (see: ss -ltnup)"),
            io::ErrorKind::AddrNotAvailable => format!("this machine has no address {address}"),
            _ => format!("could not open {place}: {error}"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> Range {
        text.parse().expect(text)
    }

    #[test]
    fn hosts_are_taken_in_order_without_both_ends() {
        let hosts = |text: &str, count: usize| {
            range(text).hosts(count).iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(hosts("127.0.10.0/24", 2), "127.0.10.1 127.0.10.2");
        assert_eq!(hosts("127.0.10.4/30", 9), "127.0.10.5 127.0.10.6");
        assert_eq!(hosts("127.0.10.7", 9), "127.0.10.7");
        assert_eq!(hosts("::/0", 1), "::1");
        for text in
            ["", "x", "127.0.10.1/24", "127.0.10.0/33", "127.0.0/8", "127.0.10.0/", "::1/64"]
        {
            assert!(text.parse::<Range>().is_err(), "{text:?}");
        }
    }

    // What is bound here is real, so each test has a range of its own.

    #[test]
    fn a_claimed_range_is_refused_to_others() {
        let range = Some(range("127.0.251.0/28"));
        let first = claim(range, 3, Some(9000), &[]).expect("free");
        assert_eq!(claim(range, 3, Some(9000), &[]).expect_err("claimed").exit, Exit::Refused);
        drop(first);
        claim(range, 3, Some(9000), &[]).expect("free again");
    }

    #[test]
    fn addresses_in_use_are_left_out() {
        let range = Some(range("127.0.252.0/29"));
        let _used = TcpListener::bind(("127.0.252.2", CONTROL_PORT)).expect("free");
        let taken: Vec<IpAddr> = vec!["127.0.252.3".parse().expect("an address")];
        let claimed = claim(range, 2, None, &taken).expect("enough are free");
        assert_eq!(
            claimed.addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>(),
            ["127.0.252.1", "127.0.252.4"]
        );
        drop(claimed);
        let failure = claim(range, 5, None, &taken).expect_err("four are free");
        assert!(failure.details[0].contains("127.0.252.2:9005 is in use"), "{failure}");
        assert_eq!(check(range, 7, None).expect_err("six are there").exit, Exit::Usage);
        let others = "192.168.10.0/24".parse().ok();
        assert_eq!(check(others, 3, None).expect_err("others could reach it").exit, Exit::Usage);
    }
}
