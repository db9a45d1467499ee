//! IPv6 from instances to the outside. A machine that forwards IPv6 ignores router advertisements, so no
//! packet is forwarded: the router calls each target from the node's network, and copies the data.
//!
//! The first packet of a TCP connection goes only to the kernel's packet log, which the router reads. When
//! the target has accepted, the router connects to the waiting socket from the target's address. TCP
//! calls that a simultaneous open. So an instance never gets a connection that its target has refused.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use conduct_io::tasks::spawn_blocking;
use conduct_model::{SortedMap, Transport};
use nix::libc;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, setsockopt, sockopt};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::timeout;

use crate::directory::Directory;
use crate::forward::{
    CONNECT_TIME_MAX, CONNECTIONS_PER_CALLER_MAX, Forwarder, KEEP_ALIVE_TIME, UDP_BYTES_MAX,
    UDP_IDLE_MAX, connect_as,
};
use crate::instance::NetworkSpec;
use crate::namespace::{ip, nft, sysctl, within};
use crate::netlink::{HEADER_BYTES, Netlink, attribute, find};

/// An address is this plus the IPv4 address. It is a unique local one, so programs prefer IPv4.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd63, 0x6f6e, 0x6475, 0, 0, 0, 0, 0);
const GLOBAL: Ipv6Addr = Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0);
/// Global and unique local addresses, with the bits of their prefixes.
const OUTSIDE: [(Ipv6Addr, u32); 2] =
    [(GLOBAL, 3), (Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7)];
/// Instances, Teredo, 6to4, and the metadata services of AWS, Google, Akamai, Scaleway and Alibaba.
const NEVER_OUTSIDE: [(Ipv6Addr, u32); 8] = [
    (PREFIX, 48),
    (Ipv6Addr::new(0x2001, 0, 0, 0, 0, 0, 0, 0), 32),
    (Ipv6Addr::new(0x2002, 0, 0, 0, 0, 0, 0, 0), 16),
    (Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 0), 64),
    (Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42), 128),
    (Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200), 128),
];
/// NAT64 can have any prefix, so no target may end with the address of a metadata service.
const METADATA: [[u8; 4]; 4] =
    [[169, 254, 169, 254], [168, 63, 129, 16], [100, 100, 100, 200], [192, 0, 0, 192]];

/// For the new connections and flows of one instance.
const CALL_RATE_MAX: &str = "2000/second burst 500 packets";
/// The first packets of all instances wait in one buffer. The kernel may allow less.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Datagrams that wait for the sockets of their flow. More are lost.
const WAITING_DATAGRAMS_MAX: usize = 32;
const LOG_GROUP: u8 = 6;
/// The header of IPv6, the ports, and the sequence number of TCP.
const HEAD_BYTES: usize = 48;

/// Of `linux/netfilter/nfnetlink_log.h`: a message, its attribute and command, and an attribute of a packet.
const CONFIGURE: u16 = 4 << 8 | 1;
const COMMAND: u16 = 1;
const BIND: u8 = 1;
const PAYLOAD: u16 = 9;

pub(crate) struct Ipv6 {
    directory: watch::Receiver<Arc<Directory>>,
    forwarder: Arc<Forwarder>,
    /// Sends ICMP errors. A router that has not needed IPv6 yet has none, and no rules for it.
    errors: OnceCell<Socket>,
}

/// A connection or a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Call {
    transport: Transport,
    source: SocketAddrV6,
    target: SocketAddrV6,
}

impl Ipv6 {
    pub(crate) fn new(
        directory: watch::Receiver<Arc<Directory>>,
        forwarder: Arc<Forwarder>,
    ) -> Arc<Ipv6> {
        Arc::new(Ipv6 { directory, forwarder, errors: OnceCell::new() })
    }

    /// Gives an instance its address and its route, if the node reaches the outside over IPv6.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        spec: &NetworkSpec,
        inside: Arc<File>,
    ) -> io::Result<()> {
        let is_off = spec.sysctls.iter().any(|(it, to)| it.ends_with(".disable_ipv6") && to == "1");
        let own = self.source_towards(SocketAddrV6::new(GLOBAL, 1, 0, 0)).await;
        if is_off || !own.is_ok_and(is_outside) {
            return Ok(());
        }
        self.errors.get_or_try_init(async || self.start()).await?;
        let (name, address) = (spec.interface(), address_of(spec.address));
        let enable = |name: &str, commands: &str| {
            // The interface gets no link-local address.
            sysctl(&format!("net.ipv6.conf.{name}.addr_gen_mode"), "1")?;
            sysctl(&format!("net.ipv6.conf.{name}.disable_ipv6"), "0")?;
            ip(commands).map(drop)
        };
        let connect = move || {
            enable(&name, &format!("route replace {address} dev {name}\n"))?;
            let commands = format!(
                "address add {address} dev eth0 nodad\nroute add ::/0 via fe80::1 dev eth0\n"
            );
            within(&inside, || enable("eth0", &commands))
        };
        spawn_blocking(connect).await?
    }

    fn start(self: &Arc<Self>) -> io::Result<Socket> {
        let errors = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
        let log = Netlink::open(libc::NETLINK_NETFILTER)?;
        log.ask((CONFIGURE, 0, [0, 0, 0, LOG_GROUP]), &attribute(COMMAND, &[BIND]), |_| {})?;
        let datagrams = socket_at(SocketAddrV6::new(Ipv6Addr::LOCALHOST, 0, 0, 0), Type::DGRAM)?;
        setsockopt(&datagrams, sockopt::Ipv6OrigDstAddr, &true)?;
        let [log, datagrams] = [log.0, datagrams].map(|socket| {
            socket.set_recv_buffer_size(WAITING_BYTES_MAX)?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket.into())
        });
        let (log, datagrams) = (log?, datagrams?);
        let listener = datagrams.local_addr()?;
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
                    update @calls {{ ip6 saddr limit rate over {CALL_RATE_MAX} }} drop
                    ip6 nexthdr tcp log group {LOG_GROUP} snaplen {HEAD_BYTES} queue-threshold 1 drop
                    meta l4proto udp tproxy to {listener} accept
                }}
            }}\n"
        ))?;
        let gateway = address_of(self.directory.borrow().setup.subnet.gateway());
        ip(&format!(
            "address replace {gateway} dev lo\nroute replace local ::/0 dev lo table main\n"
        ))?;
        tokio::spawn(Arc::clone(self).take_calls(log, datagrams));
        Ok(errors)
    }

    async fn take_calls(self: Arc<Self>, log: UdpSocket, datagrams: UdpSocket) {
        // By instance, the oldest first.
        let mut all = SortedMap::<_, VecDeque<(Call, mpsc::Sender<Vec<u8>>)>>::new();
        let mut buffer = vec![0; UDP_BYTES_MAX];
        loop {
            let received = tokio::select! {
                it = receive(&log) => it.ok().and_then(|it| read_logged(&it)),
                it = datagrams.async_io(Interest::READABLE, || read_datagram(&datagrams, &mut buffer)) => it.ok(),
            };
            // The buffer was full. The senders try again.
            let Some((call, bytes)) = received else { continue };
            let caller = (ipv4_of(*call.source.ip()), call.transport);
            if !all.contains_key(&caller) {
                all.retain(|(ip, _), _| self.directory.borrow().attached(*ip).is_some());
            }
            let open = all.entry(caller).or_default();
            open.retain(|(_, it)| !it.is_closed());
            if let Some((_, waiting)) = open.iter().find(|(it, _)| *it == call) {
                let _ = waiting.try_send(bytes);
                continue;
            }
            if open.len() >= CONNECTIONS_PER_CALLER_MAX {
                if call.transport == Transport::Tcp {
                    self.refuse(call, &bytes);
                    continue;
                }
                open.pop_front();
            }
            let (waiting, more) = mpsc::channel(WAITING_DATAGRAMS_MAX);
            open.push_back((call, waiting));
            tokio::spawn(Arc::clone(&self).serve(call, bytes, more));
        }
    }

    /// `first` is a datagram, or the sequence number of TCP. The call counts until `more` is dropped.
    async fn serve(self: Arc<Self>, call: Call, first: Vec<u8>, mut more: mpsc::Receiver<Vec<u8>>) {
        let served = async {
            if !self.is_allowed(call).await? {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            match call.transport {
                Transport::Tcp => self.copy_stream(call).await,
                Transport::Udp => self.copy_datagrams(call, &first, &mut more).await,
            }
        };
        // A silent target stays silent for its caller.
        if served.await.is_err_and(|it| it.kind() != ErrorKind::TimedOut) {
            self.refuse(call, &first);
        }
    }

    async fn is_allowed(&self, Call { transport, source, target }: Call) -> io::Result<bool> {
        let (directory, ip) = (Arc::clone(&self.directory.borrow()), *target.ip());
        let (plan, release) = (&directory.plan, directory.release_at(ipv4_of(*source.ip())));
        if !release.is_some_and(|it| it.has_outside) || !is_outside(ip) {
            return Ok(false);
        }
        let is_node = plan.node_ipv6s.contains(&ip)
            || plan.node_ips.iter().chain(&plan.machine_ips).any(|it| *it == ipv4_of(ip))
            || self.source_towards(target).await? == ip;
        Ok(!is_node || plan.public_ports.contains(&(transport, target.port())))
    }

    /// The address from which the node would call. For an address of the machine, it is that address.
    async fn source_towards(&self, target: SocketAddrV6) -> io::Result<Ipv6Addr> {
        let socket = self.forwarder.socket(true, target.into(), Type::DGRAM).await?;
        socket.connect(&target.into())?;
        Ok(*socket.local_addr()?.as_socket_ipv6().ok_or(ErrorKind::InvalidData)?.ip())
    }

    async fn copy_stream(&self, Call { source, target, .. }: Call) -> io::Result<()> {
        let connect = async {
            let outside = self.forwarder.connect_outside(target.into()).await?;
            let inside = connect_as(socket_at(target, Type::STREAM)?, source.into(), None).await?;
            io::Result::Ok([inside, outside])
        };
        let ends = timeout(CONNECT_TIME_MAX, connect).await??;
        let keep_alive = TcpKeepalive::new().with_time(KEEP_ALIVE_TIME);
        ends.iter().try_for_each(|it| SockRef::from(it).set_tcp_keepalive(&keep_alive))?;
        self.forwarder.join(&ends[0], &ends[1]).await
    }

    async fn copy_datagrams(
        &self,
        Call { source, target, .. }: Call,
        first: &[u8],
        more: &mut mpsc::Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        let connect = |socket: Socket, to: SocketAddrV6| {
            socket.connect(&to.into())?;
            UdpSocket::from_std(socket.into())
        };
        let outside =
            connect(self.forwarder.socket(true, target.into(), Type::DGRAM).await?, target)?;
        let inside = connect(socket_at(target, Type::DGRAM)?, source)?;
        outside.send(first).await?;
        loop {
            let next = async {
                tokio::select! {
                    it = more.recv() => (&outside, it.ok_or(ErrorKind::TimedOut.into())),
                    it = receive(&inside) => (&outside, it),
                    it = receive(&outside) => (&inside, it),
                }
            };
            let (to, datagram) = timeout(UDP_IDLE_MAX, next).await?;
            to.send(&datagram?).await?;
        }
    }

    /// Sends "port unreachable" with the head of the packet. Only TCP looks at the bytes after the ports.
    fn refuse(&self, Call { transport, source, target }: Call, first: &[u8]) {
        let protocol = if transport == Transport::Tcp { Protocol::TCP } else { Protocol::UDP };
        let message = [
            &[1, 4, 0, 0, 0, 0, 0, 0][..],
            &[0x60, 0, 0, 0, 0, 8, i32::from(protocol) as u8, 64],
            &source.ip().octets(),
            &target.ip().octets(),
            &source.port().to_be_bytes(),
            &target.port().to_be_bytes(),
            first.first_chunk().unwrap_or(&[0; 4]),
        ];
        let to = SocketAddr::from((*source.ip(), 0)).into();
        // Without this answer the caller tries again.
        let _ = self.errors.get().map(|it| it.send_to(&message.concat(), &to));
    }
}

fn address_of(ip: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(ip.to_bits()))
}

fn ipv4_of(ip: Ipv6Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(ip.to_bits() as u32)
}

fn is_outside(ip: Ipv6Addr) -> bool {
    let contains =
        |(first, bits): &(Ipv6Addr, u32)| (first.to_bits() ^ ip.to_bits()).leading_zeros() >= *bits;
    OUTSIDE.iter().any(contains)
        && !NEVER_OUTSIDE.iter().any(contains)
        && !METADATA.contains(&ipv4_of(ip).octets())
}

/// A socket in the router's network with an address that the router does not have.
fn socket_at(address: SocketAddrV6, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, kind.nonblocking(), None)?;
    socket.set_ip_transparent_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// A socket that waits holds no buffer.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    socket.peek(&mut [0]).await?;
    let mut datagram = Vec::with_capacity(UDP_BYTES_MAX);
    socket.recv_buf(&mut datagram).await?;
    Ok(datagram)
}

/// A new connection with its sequence number.
fn read_logged(message: &[u8]) -> Option<(Call, Vec<u8>)> {
    let head = find(message.get(HEADER_BYTES..)?, &[PAYLOAD])?.get(..HEAD_BYTES)?;
    let end = |ip: usize, port: usize| {
        let port = u16::from_be_bytes(*head[port..].first_chunk()?);
        Some(SocketAddrV6::new(Ipv6Addr::from(*head[ip..].first_chunk::<16>()?), port, 0, 0))
    };
    let call = Call { transport: Transport::Tcp, source: end(8, 40)?, target: end(24, 42)? };
    Some((call, head[44..].to_vec()))
}

fn read_datagram(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(Call, Vec<u8>)> {
    let (mut parts, mut space) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(libc::sockaddr_in6));
    let message = recvmsg::<SockaddrIn6>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut space),
        MsgFlags::empty(),
    )?;
    let (Some(source), Some(ControlMessageOwned::Ipv6OrigDstAddr(target)), length) =
        (message.address, message.cmsgs()?.next(), message.bytes)
    else {
        return Err(ErrorKind::InvalidData.into());
    };
    let [source, target] =
        [source, target.into()].map(|it| SocketAddrV6::new(it.ip(), it.port(), 0, 0));
    Ok((Call { transport: Transport::Udp, source, target }, buffer[..length].to_vec()))
}
