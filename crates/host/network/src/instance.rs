//! The own network of an instance, as its programs see it.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use conduct_helper::isolation::create_user_namespace;
use conduct_helper::socket;
use conduct_model::runtime::Ports;
use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Subnet, Transport};
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::{getegid, geteuid};
use serde::{Deserialize, Serialize};

use crate::namespace::{ip, namespace_of, nft, reset_settings, sysctl};
use crate::netlink::{Netlink, attribute};
use crate::plan::Setup;
use crate::protocol::{Files, Request};

pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// No packet for 127.0.0.1 leaves an instance, so this address stands for a node there.
pub(crate) const NODE_AT_LOCALHOST: Ipv4Addr = Ipv4Addr::new(127, 255, 255, 254);

/// The router costs time for each packet, whatever its size. So TCP between the instances of a node has
/// large segments, and the kernel passes many of them as one packet.
const LOCAL_MTU_BYTES: u16 = 9000;
const PACKET_BYTES_MAX: u32 = 256 << 10;
/// For all else. A larger datagram would not be sent in fragments, and would be lost on its way.
const MTU_BYTES: u16 = 1500;
/// So many segments of that size fit into the 64 KiB that the tunnel and network cards take at once.
const SEGMENTS_PER_PACKET_MAX: u16 = 44;
const TCP_TABLE: u8 = 6;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NetworkSpec {
    pub(crate) instance: InstanceId,
    pub(crate) bundle: BundleId,
    pub address: Ipv4Addr,
    pub host_name: String,
    /// By endpoint.
    pub(crate) ports: SortedMap<String, (Transport, Ports)>,
    pub(crate) sysctls: SortedMap<String, String>,
    /// Its programs can bind to these too.
    #[serde(default)]
    pub(crate) fixed_addresses: SortedSet<Ipv4Addr>,
    /// What `host-gateway` means.
    pub node_ip: Ipv4Addr,
    pub(crate) is_node_on_loopback: bool,
    /// The first id of the containers and the number of their ids, if their user namespace owns the
    /// network. Only then do `NET_ADMIN` and `NET_RAW` have an effect.
    pub owner: Option<(u32, u32)>,
    /// It was connected before its start. No name leads to it until the plan has it.
    #[serde(skip)]
    pub is_held: bool,
}

impl NetworkSpec {
    pub fn gateway(&self) -> Ipv4Addr {
        Subnet::of(self.address).gateway()
    }

    /// The router's end of the veth pair.
    pub(crate) fn interface(&self) -> String {
        format!("i{:x}", self.address.to_bits())
    }

    /// In the network of this thread.
    pub fn set_sysctls(&self) -> Result<(), String> {
        let set = self.sysctls.iter().try_for_each(|(name, value)| sysctl(name, value));
        set.map_err(|why| format!("{why}; correct the sysctls of the service"))
    }

    pub(crate) fn host_ports(&self) -> impl Iterator<Item = (Transport, u16, SocketAddr)> {
        let ports = self.ports.values().filter(|(_, it)| it.host != 0);
        ports.map(|(transport, it)| (*transport, it.host, (self.address, it.bind).into()))
    }

    /// Sets up the end of the veth pair in the network of this thread.
    pub(crate) fn configure(&self, setup: &Setup) -> io::Result<()> {
        let (address, range, gateway) = (self.address, setup.range, self.gateway());
        let bits = range.prefix_bits();
        allow_large_packets("eth0")?;
        let fixed = self.fixed_addresses.iter().filter(|it| !range.contains(**it));
        let fixed: String = fixed.map(|it| format!("address add {it}/32 dev lo\n")).collect();
        // The router makes the segments of connections to other nodes smaller. With `lock` it may also split
        // datagrams for the tunnel. `ip` knows protocols by name only where `/etc/protocols` exists.
        ip(&format!(
            "{fixed}address add {address}/{bits} dev eth0 noprefixroute
             link set eth0 gso_max_segs {SEGMENTS_PER_PACKET_MAX} arp off up
             route add {range} dev eth0 mtu lock {MTU_BYTES}
             route add default via {gateway} mtu {MTU_BYTES}
             route add {range} dev eth0 table {TCP_TABLE}
             rule add ipproto {} table {TCP_TABLE}\n",
            libc::IPPROTO_TCP
        ))?;
        if setup.host_ip == Ipv4Addr::LOCALHOST {
            let (first, last) = (setup.host_ports.start(), setup.host_ports.end());
            let own = self.ports.values().map(|(_, it)| format!("th dport {} accept\n", it.bind));
            nft(&format!(
                "table ip conduct {{
                    chain output {{
                        type nat hook output priority -100
                        {}
                        ip daddr 127.0.0.1 tcp dport {first}-{last} dnat to {NODE_AT_LOCALHOST}
                    }}
                    chain sources {{
                        type nat hook postrouting priority 100
                        ip daddr {NODE_AT_LOCALHOST} snat to {address}
                    }}
                }}\n",
                own.collect::<String>()
            ))?;
        }
        Ok(())
    }
}

/// For one end of an instance's veth pair, in the network of this thread. Linux before 6.3 ignores the size
/// of packets, and `ip` before 6.3 has no word for it.
pub(crate) fn allow_large_packets(interface: &str) -> io::Result<()> {
    const GSO_IPV4_MAX_SIZE: u16 = 63;
    let message = [
        // The rest of `struct ifinfomsg`.
        vec![0; 12],
        attribute(libc::IFLA_IFNAME, format!("{interface}\0").as_bytes()),
        attribute(libc::IFLA_MTU, &u32::from(LOCAL_MTU_BYTES).to_ne_bytes()),
        attribute(GSO_IPV4_MAX_SIZE, &PACKET_BYTES_MAX.to_ne_bytes()),
    ];
    let netlink = Netlink::open(libc::NETLINK_ROUTE)?;
    netlink.ask((libc::RTM_SETLINK, 0, [0; 4]), &message.concat(), |_| {})
}

/// Moves this process, a shim, into a new network, so that all its later children are inside. The router
/// connects that network.
pub fn enter_own_network(runs: &Path, spec: &NetworkSpec) -> io::Result<()> {
    let files = Files::beside(runs);
    let is_root = geteuid().is_root();
    if !is_root {
        // Only within its own user namespace may the router add interfaces.
        let router = getsockopt(&socket::connect(&files.socket())?, sockopt::PeerCredentials)?;
        setns(namespace_of(router.pid() as u32, "user")?, CloneFlags::CLONE_NEWUSER)?;
    }
    match spec.owner {
        Some((first, count)) => {
            let (map, network) = (format!("0 {first} {count}"), CloneFlags::CLONE_NEWNET);
            setns(create_user_namespace(&map, network, "net")?, network)?;
        }
        None => unshare(CloneFlags::CLONE_NEWNET)?,
    }
    reset_settings(spec.is_node_on_loopback)?;
    let groups = if is_root { format!("0 {}", i32::MAX) } else { format!("{0} {0}", getegid()) };
    // Fails if the node itself is in a user namespace. Then only ping is missing.
    let _ = sysctl("net.ipv4.ping_group_range", &groups);
    set_up_loopback(spec.is_node_on_loopback)?;
    files.ask_blocking(&Request::Attach(spec.instance))
}

/// Where nodes are on loopback, the other loopback addresses are theirs. `ip` would take as long as the
/// rest of the shim's start.
fn set_up_loopback(is_node_on_loopback: bool) -> io::Result<()> {
    const INDEX: u32 = 1;
    let (netlink, up) = (Netlink::open(libc::NETLINK_ROUTE)?, libc::IFF_UP as u32);
    // The rest of `struct ifinfomsg`: the interface, its flags, and which of them change.
    let link = [INDEX, up, up].map(u32::to_ne_bytes);
    netlink.ask((libc::RTM_SETLINK, 0, [0; 4]), link.as_flattened(), |_| {})?;
    if !is_node_on_loopback {
        return Ok(());
    }
    // `struct rtmsg` of the local route to 127.0.0.0/8.
    let route = [
        vec![libc::RT_TABLE_LOCAL, 0, libc::RT_SCOPE_NOWHERE, libc::RTN_LOCAL, 0, 0, 0, 0],
        attribute(libc::RTA_DST, &[127, 0, 0, 0]),
        attribute(libc::RTA_OIF, &INDEX.to_ne_bytes()),
    ];
    netlink.ask((libc::RTM_DELROUTE, 0, [libc::AF_INET as u8, 8, 0, 0]), &route.concat(), |_| {})
}

/// The user namespace that owns the network of this process.
#[expect(unsafe_code, reason = "nix has no call for the owner of a namespace")]
pub fn network_owner() -> io::Result<OwnedFd> {
    const NS_GET_USERNS: libc::Ioctl = 0xb701;
    let network = File::open("/proc/self/ns/net")?;
    // SAFETY: the call takes only numbers.
    let owner = Errno::result(unsafe { libc::ioctl(network.as_raw_fd(), NS_GET_USERNS) })?;
    // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(owner) })
}

/// A missing file counts as empty.
pub fn read_node_file(path: &str) -> io::Result<String> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}
