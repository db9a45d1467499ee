//! The WireGuard tunnel between nodes, exposed as interface `wg0`. Uses the kernel implementation
//! if available, and falls back to userspace.

mod kernel;
mod offload;
mod user;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use nix::sys::socket::{getsockopt, sockopt};

pub(crate) use user::disable_fragmentation;

use kernel::KernelTunnel;
use user::UserTunnel;

use crate::links::Link;
use crate::namespace::HostThread;
use crate::plan::{Peer, Setup};

/// Combined size of the IPv4, UDP and WireGuard headers.
const OVERHEAD_BYTES: i32 = 60;

pub(crate) struct Tunnel {
    engine: Engine,
    peers: Vec<Peer>,
}

enum Engine {
    Kernel(Box<KernelTunnel>),
    User(Arc<UserTunnel>),
}

impl Tunnel {
    pub(crate) async fn open(
        setup: &Setup,
        key: [u8; 32],
        host: &HostThread,
    ) -> io::Result<Tunnel> {
        let address = SocketAddr::new(setup.host_ip, setup.tunnel_port);
        let open = move || {
            let socket = UdpSocket::bind(address).map_err(|error| {
                io::Error::other(format!(
                    "could not open UDP {address}: {error}; stop the process that is using \
                     it, or change conduct.network.port"
                ))
            })?;
            // Kernel WireGuard binds all addresses, so it cannot serve several nodes on one
            // machine.
            let can_bind_wildcard = || {
                drop(socket);
                !address.ip().is_loopback() && UdpSocket::bind(("0.0.0.0", address.port())).is_ok()
            };
            if can_bind_wildcard() && KernelTunnel::create_interface().is_ok() {
                Ok(None)
            } else {
                UdpSocket::bind(address).map(Some)
            }
        };

        let engine = match host.run(open).await? {
            None => Engine::Kernel(Box::new(KernelTunnel::open(key, setup.tunnel_port)?)),
            Some(socket) => Engine::User(UserTunnel::open(setup.range, key, socket)?),
        };
        Ok(Tunnel { engine, peers: Vec::new() })
    }

    /// Updates the WireGuard tunnel's peers and relays. Must be called on every iteration of the
    /// router's probe loop. The public keys of nodes that are not in `peers` are removed
    /// immediately.
    pub(crate) fn sync_peers(&mut self, peers: &[Peer], links: &[Link]) -> io::Result<()> {
        self.peers.retain(|peer| peers.contains(peer));
        if self.peers.len() < peers.len() {
            let (cores, agents): (Vec<_>, Vec<_>) = peers.iter().partition(|peer| peer.is_core);
            for peer in cores.into_iter().chain(agents) {
                // An agent must not be able to lock out a core node or an existing peer by
                // advertising the same key.
                if self.peers.iter().all(|known| known.public_key != peer.public_key) {
                    self.peers.push(peer.clone());
                }
            }
        }

        match &mut self.engine {
            Engine::Kernel(tunnel) => return tunnel.sync_peers(&self.peers, links),
            Engine::User(tunnel) => tunnel.sync_peers(&self.peers, links),
        }
        Ok(())
    }
}

/// Returns the tunnel MTU toward `endpoint` according to the kernel's cached path MTU. Kernel
/// WireGuard would fragment larger packets. Must be called from the host network namespace.
pub(crate) fn known_mtu_bytes(endpoint: SocketAddr) -> io::Result<u16> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.connect(endpoint)?;
    Ok((getsockopt(&socket, sockopt::IpMtu)? - OVERHEAD_BYTES).try_into().unwrap_or(u16::MAX))
}
