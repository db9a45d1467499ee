//! UDP and TCP transport for DNS servers. Parsing and resolving queries is left to the caller.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listener::accept::{Listener, OverflowPolicy};
use crate::tasks::{spawn_once, supervised};

pub const DATAGRAM_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent UDP queries. Further queries wait in the socket's receive buffer.
const QUERIES_MAX: usize = 256;
const CONNECTIONS_MAX: usize = 512;
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Serves DNS over UDP and TCP until the future is dropped. `handler` returns the response, or
/// `None` if its input is not a valid query.
pub async fn serve<F>(
    udp: UdpSocket,
    tcp: TcpListener,
    handler: impl Fn(Vec<u8>, Transport, IpAddr) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Option<Vec<u8>>> + Send + 'static,
{
    let listener = Listener {
        socket: tcp,
        connections_max: CONNECTIONS_MAX,
        overflow_policy: OverflowPolicy::Close,
        tasks: TaskTracker::new(),
        shutdown: CancellationToken::new(),
    };

    let connections = listener.run(|mut socket, client| {
        let handler = handler.clone();
        async move {
            loop {
                let query = timeout(IDLE_TIMEOUT, read_message(&mut socket)).await??;
                let response =
                    handler(query, Transport::Tcp, client.ip()).await.ok_or("not a DNS query")?;
                timeout(IDLE_TIMEOUT, write_message(&mut socket, &response)).await??;
            }
        }
    });

    let udp = Arc::new(udp);
    let queries = Arc::new(Semaphore::new(QUERIES_MAX));
    let datagrams = || async {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        while let Ok(permit) = Arc::clone(&queries).acquire_owned().await {
            let Ok((length, client)) = udp.recv_from(&mut buffer).await else { continue };
            let udp = Arc::clone(&udp);
            let response = handler(buffer[..length].to_vec(), Transport::Udp, client.ip());
            spawn_once("dns-query", async move {
                if let Some(response) = response.await
                    && let Err(error) = udp.send_to(&response, client).await
                {
                    tracing::debug!(%error, %client, "DNS response not sent");
                }
                drop(permit);
            });
        }
    };

    tokio::join!(connections, supervised("dns", datagrams));
}

pub async fn read_message(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; socket.read_u16().await?.into()];
    socket.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write_message(socket: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    socket.write_all(&[&length.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_client_cannot_take_all_connections() {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = tcp.local_addr().unwrap();
        let query_from = async |client: &str| {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind(client.parse().unwrap())?;
            let mut socket = socket.connect(server).await?;
            write_message(&mut socket, b"now").await?;
            read_message(&mut socket).await?;
            // A pending query keeps the connection from timing out.
            write_message(&mut socket, b"never").await
        };
        spawn_once(
            "dns",
            serve(udp, tcp, |query: Vec<u8>, _, _| async move {
                if query == b"now" { Some(query) } else { std::future::pending().await }
            }),
        );

        for _ in 0..CONNECTIONS_MAX / 2 {
            query_from("127.0.0.1:0").await.unwrap();
        }
        query_from("127.0.0.1:0").await.unwrap_err();
        query_from("127.0.0.2:0").await.unwrap();
    }
}
