//! WireGuard between nodes, behind the interface `wg0`: the kernel's where it exists, else in user space.

mod kernel;
mod offload;
mod user;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use nix::sys::socket::{getsockopt, sockopt};

pub(crate) use user::forbid_fragments;

use kernel::KernelTunnel;
use user::UserTunnel;

use crate::links::Link;
use crate::namespace::Outside;
use crate::plan::{Peer, Setup};

/// The headers of IPv4, UDP and WireGuard.
const OVERHEAD_BYTES: i32 = 60;

pub(crate) struct Tunnel {
    engine: Engine,
    peers: Vec<Peer>,
}

enum Engine {
    Kernel(KernelTunnel),
    User(Arc<UserTunnel>),
}

impl Tunnel {
    pub(crate) async fn open(
        setup: &Setup,
        key: [u8; 32],
        outside: &Outside,
    ) -> io::Result<Tunnel> {
        let address = SocketAddr::new(setup.host_ip, setup.tunnel_port);
        let open = move || {
            let socket = UdpSocket::bind(address).map_err(|why| {
                io::Error::other(format!(
                    "could not open UDP {address}: {why}; stop the program that has it, or change conduct.network.port"
                ))
            })?;
            // The kernel listens at all addresses, so it cannot serve several nodes on one machine.
            let is_alone = || {
                drop(socket);
                !address.ip().is_loopback() && UdpSocket::bind(("0.0.0.0", address.port())).is_ok()
            };
            match is_alone() && KernelTunnel::create_interface().is_ok() {
                true => Ok(None),
                false => UdpSocket::bind(address).map(Some),
            }
        };
        let engine = match outside.run(open).await? {
            None => Engine::Kernel(KernelTunnel::open(key, setup.tunnel_port)?),
            Some(socket) => Engine::User(UserTunnel::open(setup.range, key, socket)?),
        };
        Ok(Tunnel { engine, peers: Vec::new() })
    }

    /// Call it at each tick. The keys of all nodes but `peers` are forgotten at once.
    pub(crate) fn follow(&mut self, peers: &[Peer], links: &[Link]) -> io::Result<()> {
        self.peers.retain(|it| peers.contains(it));
        if self.peers.len() < peers.len() {
            let (cores, agents): (Vec<_>, Vec<_>) = peers.iter().partition(|it| it.is_core);
            for peer in cores.into_iter().chain(agents) {
                // An agent must not lock out a core node, or a connected one, by reporting its key.
                if self.peers.iter().all(|it| it.public_key != peer.public_key) {
                    self.peers.push(peer.clone());
                }
            }
        }
        match &mut self.engine {
            Engine::Kernel(tunnel) => return tunnel.follow(&self.peers, links),
            Engine::User(tunnel) => tunnel.follow(&self.peers, links),
        }
        Ok(())
    }
}

/// The largest packet that fits into the path to a peer, as far as the kernel knows it. The kernel's
/// WireGuard would send a larger one in fragments. Call it in the node's network.
pub(crate) fn known_mtu_bytes(endpoint: SocketAddr) -> io::Result<u16> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.connect(endpoint)?;
    Ok((getsockopt(&socket, sockopt::IpMtu)? - OVERHEAD_BYTES).try_into().unwrap_or(u16::MAX))
}
