//! Connects to instances from an unprivileged process that cannot enter the container network. The
//! router creates the sockets on its behalf.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;

use conduct_helper::channel::Channel;
use conduct_model::AddressRange;
use socket2::Socket;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::protocol::{Request, RouterFiles};
use crate::tcp::{connect_as, external_client_ip};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Opens a restricted control connection to the node's router process. The connection can only
/// request sockets inside the container network.
pub async fn open_router_link(runs: &Path) -> io::Result<OwnedFd> {
    let channel = RouterFiles::beside(runs).connect()?;
    channel.send(&Request::Sockets, None).await?;
    channel.as_fd().try_clone_to_owned()
}

pub struct InstanceDialer {
    range: AddressRange,
    link: Mutex<Option<Channel>>,
}

impl InstanceDialer {
    pub fn new(range: AddressRange) -> InstanceDialer {
        InstanceDialer { range, link: Mutex::default() }
    }

    /// Connects to an instance on any node. `target` is either its container address or its node's
    /// address. There is no timeout, so the caller must add one.
    ///
    /// An instance on the container network sees `client` as the source address. Reaching it
    /// requires a connection to the router process, which `new_link` must open with
    /// [`open_router_link`].
    pub async fn dial<F: Future<Output = io::Result<OwnedFd>>>(
        &self,
        target: SocketAddr,
        client: Option<IpAddr>,
        new_link: impl Fn() -> F,
    ) -> io::Result<TcpStream> {
        if !matches!(target.ip(), IpAddr::V4(ip) if self.range.contains(ip)) {
            return TcpStream::connect(target).await;
        }

        let socket = loop {
            let mut link = self.link.lock().await;
            // Take the link out, so that it is not reused if this future is canceled mid-request.
            let is_new = link.is_none();
            let cached = link.take();
            let request = async {
                let channel = match cached {
                    Some(channel) => channel,
                    None => Channel::new(new_link().await?)?,
                };
                channel.send(&(), None).await?;
                let response = channel.receive::<Result<(), String>>().await?;
                io::Result::Ok((channel, response))
            };

            match request.await {
                Ok((channel, (result, socket))) => {
                    *link = Some(channel);
                    result.map_err(io::Error::other)?;
                    break Socket::from(OwnedFd::from(socket.ok_or(io::ErrorKind::InvalidData)?));
                }
                // The router is starting.
                Err(_) if is_new => tokio::time::sleep(RETRY_DELAY).await,
                Err(_) => {}
            }
        };

        connect_as(socket, target, client.and_then(|ip| external_client_ip(self.range, ip))).await
    }
}
