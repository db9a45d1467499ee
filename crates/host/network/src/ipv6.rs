//! Outbound IPv6 for instances. The relay proxies this traffic by connecting to each target from
//! the host network namespace. Kernel forwarding is not used, because enabling it makes the host
//! ignore IPv6 router advertisements.
//!
//! This module sets up the addresses and rules that divert the traffic to `relay::ipv6`.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::sync::Arc;

use conduct_io::tasks::spawn_blocking;
use conduct_model::Transport;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use crate::instance::NetworkSpec;
use crate::namespace::{
    HostThread, bind_transparent, ip, new_socket, nft, run_in_namespace, sysctl,
};
use crate::netlink::{Netlink, attribute};

/// Prefix of instance IPv6 addresses. Each address is this prefix followed by the instance's IPv4
/// address. It is a unique local (ULA) prefix, so the default address selection rules make
/// applications prefer IPv4.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd63, 0x6f6e, 0x6475, 0, 0, 0, 0, 0);
const GLOBAL: Ipv6Addr = Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0);
/// IPv6 ranges that instances may connect to: global and unique local addresses. Each is an address
/// and a prefix length.
const EGRESS_RANGES: [(Ipv6Addr, u32); 2] =
    [(GLOBAL, 3), (Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7)];
/// IPv6 ranges that instances may not connect to: other instances, Teredo, 6to4, and the metadata
/// services of AWS, Google, Akamai, Scaleway and Alibaba.
const BLOCKED_RANGES: [(Ipv6Addr, u32); 8] = [
    (PREFIX, 48),
    (Ipv6Addr::new(0x2001, 0, 0, 0, 0, 0, 0, 0), 32),
    (Ipv6Addr::new(0x2002, 0, 0, 0, 0, 0, 0, 0), 16),
    (Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42), 128),
    (Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200), 128),
];
/// IPv4 addresses of cloud metadata services. IPv6 addresses that end in one of them are blocked
/// too, because NAT64 makes an IPv4 address reachable under an arbitrary IPv6 prefix.
const METADATA: [[u8; 4]; 4] =
    [[169, 254, 169, 254], [168, 63, 129, 16], [100, 100, 100, 200], [192, 0, 0, 192]];

/// Per-instance rate limit for new TCP connections and UDP flows, in nftables syntax.
const FLOW_RATE_MAX: &str = "2000/second burst 500 packets";
/// Size of the socket buffer that receives the first packet of each new flow. All instances share
/// this buffer. The kernel may cap its size.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const LOG_GROUP: u8 = 6;
/// Number of bytes captured from a SYN: the IPv6 header, the ports and the TCP sequence number.
pub(crate) const HEAD_BYTES: usize = 48;

/// Constants from `linux/netfilter/nfnetlink_log.h`: the config message, its command attribute and
/// the bind command.
const CONFIGURE: u16 = 4 << 8 | 1;
const COMMAND: u16 = 1;
const BIND: u8 = 1;

/// Returns whether an instance gets IPv6, which requires that the node has IPv6 connectivity.
pub(crate) async fn is_available(spec: &NetworkSpec, host: &HostThread) -> bool {
    let is_disabled =
        spec.sysctls.iter().any(|(name, value)| name.ends_with(".disable_ipv6") && value == "1");
    let source = host.run(|| source_address_for(SocketAddrV6::new(GLOBAL, 1, 0, 0))).await;
    !is_disabled && source.is_ok_and(is_external)
}

/// Assigns an IPv6 address and a default route to an instance. Requires [`divert_traffic`].
pub(crate) async fn connect(spec: &NetworkSpec, namespace: Arc<File>) -> io::Result<()> {
    let name = spec.interface();
    let address = address_of(spec.address);
    let enable = |name: &str, commands: &str| {
        // The interface gets no link-local address.
        sysctl(&format!("net.ipv6.conf.{name}.addr_gen_mode"), "1")?;
        sysctl(&format!("net.ipv6.conf.{name}.disable_ipv6"), "0")?;
        ip(commands).map(drop)
    };
    let connect = move || {
        enable(&name, &format!("route replace {address} dev {name}\n"))?;
        let commands =
            format!("address add {address} dev eth0 nodad\nroute add ::/0 via fe80::1 dev eth0\n");
        run_in_namespace(&namespace, || enable("eth0", &commands))
    };
    spawn_blocking(connect).await?
}

/// Loads the router's IPv6 rules, and returns the sockets with which the relay serves the traffic.
pub(crate) fn divert_traffic(gateway: Ipv4Addr) -> io::Result<[Socket; 3]> {
    let icmp_socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    let log = Netlink::open(libc::NETLINK_NETFILTER)?;
    log.request(CONFIGURE, 0, [0, 0, 0, LOG_GROUP], &attribute(COMMAND, &[BIND]), |_| {})?;
    let datagrams = bind_transparent(Transport::Udp, (Ipv6Addr::LOCALHOST, 0).into())?;
    setsockopt(&datagrams, sockopt::Ipv6OrigDstAddr, &true)?;
    for socket in [&log.0, &datagrams] {
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        socket.set_nonblocking(true)?;
    }

    let listener = datagrams.local_addr()?.as_socket().ok_or(ErrorKind::InvalidData)?;
    nft(&format!(
        "table ip6 conduct
        delete table ip6 conduct
        table ip6 conduct {{
            set calls {{ type ipv6_addr; size 4096; flags dynamic, timeout; timeout 1m; }}
            chain prerouting {{
                type filter hook prerouting priority -150; policy drop
                ip6 saddr != {PREFIX}/96 drop
                ip6 daddr {PREFIX}/96 drop
                fib saddr . iif oif missing drop
                tcp flags & (syn | ack) != syn accept
                meta l4proto udp socket transparent 1 tproxy to {listener} accept
                update @calls {{ ip6 saddr limit rate over {FLOW_RATE_MAX} }} drop
                ip6 nexthdr tcp log group {LOG_GROUP} snaplen {HEAD_BYTES} queue-threshold 1 drop
                meta l4proto udp tproxy to {listener} accept
            }}
        }}\n"
    ))?;

    let gateway = address_of(gateway);
    ip(&format!("address replace {gateway} dev lo\nroute replace local ::/0 dev lo table main\n"))?;
    Ok([log.0, datagrams, icmp_socket])
}

fn address_of(ip: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(ip.to_bits()))
}

pub(crate) fn ipv4_of(ip: Ipv6Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(ip.to_bits() as u32)
}

pub(crate) fn is_external(ip: Ipv6Addr) -> bool {
    let contains =
        |(first, bits): &(Ipv6Addr, u32)| (first.to_bits() ^ ip.to_bits()).leading_zeros() >= *bits;
    EGRESS_RANGES.iter().any(contains)
        && !BLOCKED_RANGES.iter().any(contains)
        && !METADATA.contains(&ipv4_of(ip).octets())
}

/// Returns the source address that the node would use to reach `target`. For a local target,
/// this is the target's own address. Must be called from the host network namespace.
pub(crate) fn source_address_for(target: SocketAddrV6) -> io::Result<Ipv6Addr> {
    let socket = new_socket(Transport::Udp, target.into())?;
    socket.connect(&target.into())?;
    Ok(*socket.local_addr()?.as_socket_ipv6().ok_or(ErrorKind::InvalidData)?.ip())
}
