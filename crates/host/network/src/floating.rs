//! A floating address on an interface of this machine. It has a lifetime, so the kernel removes it when
//! nobody renews it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd as _;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrLike as _, SockaddrStorage, sendto};
use socket2::{Domain, Protocol, Socket, Type};

use crate::netlink::{Netlink, attribute};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FloatingIp {
    ip: IpAddr,
    interface: String,
    index: u32,
}

fn bits(address: &SockaddrStorage) -> Option<(bool, u128)> {
    let v4 = address.as_sockaddr_in().map(|it| (true, u128::from(it.ip().to_bits())));
    v4.or_else(|| Some((false, address.as_sockaddr_in6()?.ip().to_bits())))
}

impl FloatingIp {
    /// Without an `interface`, it is the one in whose network the address is, or else that of `node_ip`.
    pub fn find(ip: IpAddr, interface: Option<&str>, node_ip: IpAddr) -> io::Result<FloatingIp> {
        let number = |ip| match ip {
            IpAddr::V4(ip) => (true, u128::from(ip.to_bits())),
            IpAddr::V6(ip) => (false, ip.to_bits()),
        };
        let parts = |it: InterfaceAddress| {
            Some((bits(&it.address?)?, bits(&it.netmask?)?.1, it.interface_name))
        };
        let all: Vec<_> = getifaddrs()?.filter_map(parts).collect();
        let (wanted, alone) = (number(ip), if ip.is_ipv4() { u32::MAX.into() } else { u128::MAX });
        if let Some((.., name)) = all.iter().find(|(own, mask, _)| *own == wanted && *mask != alone)
        {
            return Err(io::Error::other(format!(
                "the machine has {ip} on {name} for good; remove it there"
            )));
        }
        let near =
            all.iter().find(|(own, mask, _)| own.0 == wanted.0 && own.1 & mask == wanted.1 & mask);
        let found = near.or_else(|| all.iter().find(|(own, ..)| *own == number(node_ip)));
        let missing =
            || io::Error::other("no interface leads to its network; name one with --interface");
        let interface = interface.or(found.map(|it| it.2.as_str())).ok_or_else(missing)?.to_owned();
        let index = if_nametoindex(interface.as_str())
            .map_err(|_| io::Error::other(format!("the machine has no interface {interface}")))?;
        Ok(FloatingIp { ip, interface, index })
    }

    /// Adds or renews it. Without a lifetime it stays.
    pub fn hold(&self, seconds: Option<u32>) -> io::Result<()> {
        let valid = seconds.unwrap_or(u32::MAX);
        // The machine must not choose it for its own connections.
        let preferred = if self.ip.is_ipv4() { valid } else { 0 };
        let lifetimes = [preferred, valid, 0, 0].map(u32::to_ne_bytes);
        let lifetimes = attribute(libc::IFA_CACHEINFO, lifetimes.as_flattened());
        self.change((libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_REPLACE), &lifetimes)
    }

    pub fn remove(&self) -> io::Result<()> {
        match self.change((libc::RTM_DELADDR, 0), &[]) {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Ok(()),
            removed => removed,
        }
    }

    fn change(&self, (kind, flags): (u16, i32), more: &[u8]) -> io::Result<()> {
        const NO_DUPLICATE_CHECK: u8 = 2;
        let (header, octets) = match self.ip {
            IpAddr::V4(ip) => ([libc::AF_INET as u8, 32, 0, 0], ip.octets().to_vec()),
            IpAddr::V6(ip) => {
                ([libc::AF_INET6 as u8, 128, NO_DUPLICATE_CHECK, 0], ip.octets().to_vec())
            }
        };
        let [local, address] =
            [libc::IFA_LOCAL, libc::IFA_ADDRESS].map(|it| attribute(it, &octets));
        let rest = [&self.index.to_ne_bytes()[..], &local, &address, more].concat();
        Netlink::open(libc::NETLINK_ROUTE)?.ask((kind, flags, header), &rest, |_| {})
    }

    /// Tells the neighbours, who would go on sending to the last holder.
    pub fn announce(&self) -> io::Result<()> {
        let link = getifaddrs()?.filter(|it| it.interface_name == self.interface);
        let link =
            link.filter_map(|it| it.address?.as_link_addr().copied()).find(|it| it.halen() == 6);
        // A tunnel has no neighbours.
        let Some(own) = link.and_then(|it| it.addr()) else { return Ok(()) };
        match self.ip {
            IpAddr::V4(ip) => {
                let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
                // Some devices take only a request for an announcement, and others only a reply.
                for operation in [1, 2] {
                    let target = if operation == 1 { [0; 6] } else { own };
                    let packet = [
                        &[0, 1, 8, 0, 6, 4, 0, operation][..],
                        &own,
                        &ip.octets(),
                        &target,
                        &ip.octets(),
                    ];
                    sendto(
                        socket.as_raw_fd(),
                        &packet.concat(),
                        &self.broadcast()?,
                        MsgFlags::MSG_DONTWAIT,
                    )?;
                }
                Ok(())
            }
            IpAddr::V6(ip) => {
                const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
                // A neighbour advertisement that overrides, with the address of the link.
                let packet =
                    [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &ip.octets(), &[2, 1], &own].concat();
                let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
                socket.set_multicast_hops_v6(255)?;
                socket.set_multicast_loop_v6(false)?;
                socket.bind(&SocketAddrV6::new(ip, 0, 0, self.index).into())?;
                socket
                    .send_to(&packet, &SocketAddrV6::new(ALL_NODES, 0, 0, self.index).into())
                    .map(drop)
            }
        }
    }

    #[expect(unsafe_code, reason = "nix cannot make the address of a link from its parts")]
    fn broadcast(&self) -> io::Result<LinkAddr> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ARP as u16).to_be(),
            sll_ifindex: self.index as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [255; 8],
        };
        // SAFETY: the pointer leads to a whole address of this family, which is copied.
        let address = unsafe {
            LinkAddr::from_raw((&raw const address).cast(), Some(size_of_val(&address) as _))
        };
        address.ok_or_else(|| ErrorKind::InvalidInput.into())
    }
}
