//! Connections of callers: whom they are from, and how they are joined with those to instances.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conduct_listener::proxy_protocol::{self, Ends};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::io::{InspectReader, InspectWriter};
use tokio_util::sync::CancellationToken;

use crate::settings::{Limits, Settings};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) ends: Ends,
    pub(crate) is_secure: bool,
}

/// The ends of a connection, or those that a load balancer in front reports.
pub(crate) async fn identify_caller(
    socket: &mut TcpStream,
    source: SocketAddr,
    settings: &Settings,
) -> io::Result<Ends> {
    let own = Ends { source, destination: socket.local_addr()? };
    if !settings.accept_proxy {
        return Ok(own);
    }
    Ok(proxy_protocol::read(socket).await?.unwrap_or(own))
}

/// Copies bytes in both directions until both sides have ended, or nothing came for too long.
pub(crate) async fn tunnel(
    caller: impl AsyncRead + AsyncWrite + Unpin,
    mut instance: impl AsyncRead + AsyncWrite + Unpin,
    limits: &Limits,
    shutdown: &CancellationToken,
) -> io::Result<()> {
    let started = Instant::now();
    let last_bytes_ms = AtomicU64::new(0);
    let note_bytes = |_: &[u8]| {
        last_bytes_ms.store(started.elapsed().as_millis() as u64, Ordering::Relaxed);
    };
    let mut caller = InspectWriter::new(InspectReader::new(caller, note_bytes), note_bytes);
    let idle = async {
        loop {
            let last = Duration::from_millis(last_bytes_ms.load(Ordering::Relaxed));
            let end = started + last + limits.tunnel_idle_max;
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    };
    let stop = async {
        shutdown.cancelled().await;
        sleep(limits.shutdown_time_max).await;
    };
    tokio::select! {
        copied = copy_bidirectional(&mut caller, &mut instance) => copied.map(drop),
        () = idle => Err(io::ErrorKind::TimedOut.into()),
        () = stop => Err(io::ErrorKind::Interrupted.into()),
    }
}
