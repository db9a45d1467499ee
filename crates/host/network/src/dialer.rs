//! Connects to instances from a process that has no right to enter their network: the router makes the
//! sockets for it.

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

use crate::forward::{connect_as, outside_client};
use crate::protocol::{Files, Request};

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A connection to the router of the node with this folder of runs, on which only sockets can be asked for.
pub async fn open_router_link(runs: &Path) -> io::Result<OwnedFd> {
    let call = Files::beside(runs).connect()?;
    call.send(&Request::Sockets, None).await?;
    call.as_fd().try_clone_to_owned()
}

pub struct InstanceDialer {
    range: AddressRange,
    link: Mutex<Option<Channel>>,
}

impl InstanceDialer {
    pub fn new(range: AddressRange) -> InstanceDialer {
        InstanceDialer { range, link: Mutex::default() }
    }

    /// Connects to an instance on any node, at its own address or at that of its node. One with an own
    /// address sees `client` as its caller. `new_link` returns the result of [`open_router_link`]. The
    /// caller limits the time.
    pub async fn dial<F: Future<Output = io::Result<OwnedFd>>>(
        &self,
        (target, client): (SocketAddr, Option<IpAddr>),
        new_link: impl Fn() -> F,
    ) -> io::Result<TcpStream> {
        if !matches!(target.ip(), IpAddr::V4(ip) if self.range.contains(ip)) {
            return TcpStream::connect(target).await;
        }
        let socket = loop {
            let mut link = self.link.lock().await;
            // A link that a caller gives up in the middle is not used again.
            let (is_new, known) = (link.is_none(), link.take());
            let ask = async {
                let call = match known {
                    Some(call) => call,
                    None => Channel::new(new_link().await?)?,
                };
                call.send(&(), None).await?;
                let answer = call.receive::<Result<(), String>>().await?;
                io::Result::Ok((call, answer))
            };
            match ask.await {
                Ok((call, (result, socket))) => {
                    *link = Some(call);
                    result.map_err(io::Error::other)?;
                    break Socket::from(OwnedFd::from(socket.ok_or(io::ErrorKind::InvalidData)?));
                }
                // The router is starting.
                Err(_) if is_new => tokio::time::sleep(RETRY_PAUSE).await,
                Err(_) => {}
            }
        };
        connect_as(socket, target, client.and_then(|it| outside_client(self.range, it))).await
    }
}
