//! Proxies raw TCP connections from ingress ports to instances.

use std::io;
use std::num::NonZeroU16;
use std::sync::Arc;

use conduct_io::listener::proxy_protocol;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::client_connection::ClientConnection;
use crate::instances::{InFlightRequest, InstanceStream, RetryState};
use crate::memory::Charge;
use crate::proxy::Proxy;
use crate::stream::{Connection, tunnel};
use crate::tcp_monitor::{MonitoredStream, Target};

/// Estimated memory usage of a connection's task and its two sockets.
const CONNECTION_BYTES: usize = 5 * 1024;

pub(crate) async fn serve(
    proxy: &Proxy,
    client: &ClientConnection,
    socket: TcpStream,
) -> io::Result<()> {
    let _charge = Charge::new(CONNECTION_BYTES);
    let port = NonZeroU16::new(socket.local_addr()?.port()).ok_or(io::ErrorKind::InvalidInput)?;
    let (mut stream, target) = connect(proxy, client, port).await?;
    if proxy.settings.send_proxy.contains(&port) {
        stream.write_all(&proxy_protocol::write(client.addresses)).await?;
    }
    if proxy.settings.access_log {
        proxy.log.add(&[&client.ip_text, "TCP"], &[port.get().into()], &target.instance.name);
    }

    let instance = Connection::new(Box::new(MonitoredStream::new(stream, target)));
    tunnel(Connection::new(Box::new(socket)), instance, proxy.settings.limits.tunnel_idle_max).await
}

/// Connects to an instance, retrying on another one if the attempt fails.
async fn connect(
    proxy: &Proxy,
    client: &ClientConnection,
    port: NonZeroU16,
) -> io::Result<(InstanceStream, Target)> {
    let mut retries = RetryState::default();
    let started_at = Instant::now();
    let mut _resume_permit = None;
    let mut last_error = io::Error::from(io::ErrorKind::NotConnected);
    loop {
        let routes = proxy.routes();
        let Some(instances) = routes.tcp.get(&port) else { return Err(last_error) };
        if instances.is_awaited {
            _resume_permit = proxy
                .wait_for_instance(instances, started_at)
                .await
                .ok_or(io::ErrorKind::TimedOut)?;
            continue;
        }

        let Some(instance) = instances.choose_for_attempt(instances.next_bucket(), &retries) else {
            return Err(last_error);
        };
        let target = Target {
            _request: InFlightRequest::new(&instance),
            instance,
            route: Arc::clone(&instances.route),
            responsiveness: Arc::clone(&instances.responsiveness),
            traffic: Arc::clone(&proxy.traffic),
            routes: proxy.routes.clone(),
        };
        match target
            .instance
            .connect(proxy.settings.limits.connect_time_max, Some(client.addresses.source.ip()))
            .await
        {
            Ok(stream) => {
                target.instance.record_success();
                return Ok((stream, target));
            }
            Err(error) => last_error = error,
        }

        if last_error.kind() == io::ErrorKind::ConnectionRefused
            && let Some(attempt) = target.start_attempt(Instant::now())
        {
            attempt.record_no_response(true);
        }
        retries.add_failure(target.instance);
    }
}
