//! The sockets at which the ingress listens. Whoever has the right to open them does that with [`Ports`],
//! and hands them to the ingress.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use conduct_model::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockFilter, SockRef, Socket, TcpKeepalive, Type};

/// Callers that the kernel lets wait, also while the ingress starts again.
const BACKLOG_CONNECTIONS: i32 = 4096;
/// What the kernel buffers for a caller that does not read, besides what is in flight.
const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// Silence after which the kernel checks that a caller still exists.
const KEEP_ALIVE_TIME: std::time::Duration = std::time::Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Purpose {
    /// `https_port` is where domains are redirected to. A public port may be open at addresses of the
    /// machine that are meant for nothing but domains.
    Http {
        https_port: u16,
        is_public: bool,
    },
    Https {
        is_public: bool,
    },
    /// `GET /status`
    Status,
    /// The port of a tcp rule.
    Tcp,
}

/// Where the ingress should listen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WantedPorts {
    pub sockets: SortedMap<SocketAddr, Purpose>,
    /// Floating addresses that the machine may not have now.
    pub floating: SortedSet<IpAddr>,
    /// Those of them that move to another node in a moment. A caller's first packet is dropped, so that
    /// it sends the next one there.
    pub leaving: SortedSet<IpAddr>,
}

#[derive(Clone, Debug, Default)]
pub struct Ports {
    pub open: SortedMap<SocketAddr, (Purpose, Arc<TcpListener>)>,
    /// Why the others could not be opened.
    pub failed: SortedMap<SocketAddr, String>,
}

impl Ports {
    /// Opens what is missing, also what has failed before, and closes the rest.
    pub fn follow(&mut self, wanted: &WantedPorts) {
        self.open.retain(|address, _| wanted.sockets.contains_key(address));
        self.failed.clear();
        for (address, purpose) in &wanted.sockets {
            let socket = match self.open.remove(address) {
                Some((_, socket)) => Ok(socket),
                None => listen(*address, wanted.floating.contains(&address.ip())).map(Arc::new),
            };
            match socket {
                Ok(socket) => {
                    if let Err(error) = drop_first_packets(&socket, &wanted.leaving) {
                        tracing::warn!(%address, %error, "could not hold back callers of an address that moves");
                    }
                    self.open.insert(*address, (*purpose, socket));
                }
                Err(error) => _ = self.failed.insert(*address, error.to_string()),
            }
        }
    }
}

/// Connections inherit the options of this socket.
fn listen(address: SocketAddr, is_floating: bool) -> io::Result<TcpListener> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into(), false);
        }
        socket => socket?,
    };
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_TIME))?;
    // This option counts for both families.
    socket.set_freebind_v4(is_floating)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG_CONNECTIONS)?;
    Ok(socket.into())
}

/// Lets the kernel drop each SYN for one of these addresses.
fn drop_first_packets(socket: &TcpListener, addresses: &SortedSet<IpAddr>) -> io::Result<()> {
    const SYN: u32 = 0x02;
    const FLAGS_OFFSET: u32 = 13;
    /// `SKF_NET_OFF`: where the header of IP begins.
    const IP: u32 = -0x10_0000_i32 as u32;
    let (load_byte, load_word, skip_if_equal, skip_if_set, answer) = (0x30, 0x20, 0x15, 0x45, 0x06);
    if addresses.is_empty() {
        // Fails if there is no filter.
        return SockRef::from(socket).detach_filter().or(Ok(()));
    }
    let [drop, keep] = [0, u32::MAX].map(|bytes| move || SockFilter::new(answer, 0, 0, bytes));
    let mut program = vec![
        SockFilter::new(load_byte, 0, 0, FLAGS_OFFSET),
        SockFilter::new(skip_if_set, 1, 0, SYN),
        keep(),
    ];
    for address in addresses {
        let (offset, octets) = match address {
            IpAddr::V4(ip) => (16, ip.octets().to_vec()),
            IpAddr::V6(ip) => (24, ip.octets().to_vec()),
        };
        let (words, _) = octets.as_chunks::<4>();
        for (index, word) in words.iter().enumerate() {
            let rest = (words.len() - index) as u8 * 2 - 1;
            program.push(SockFilter::new(load_word, 0, 0, IP + offset + 4 * index as u32));
            program.push(SockFilter::new(skip_if_equal, 0, rest, u32::from_be_bytes(*word)));
        }
        program.push(drop());
    }
    program.push(keep());
    SockRef::from(socket).attach_filter(&program)
}
