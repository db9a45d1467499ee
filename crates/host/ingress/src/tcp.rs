//! Connections to the ports of tcp rules.

use std::io;
use std::num::NonZeroU16;
use std::sync::Arc;

use conduct_io::listener::proxy_protocol;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::caller::Caller;
use crate::exchanges::{Exchanges, Target};
use crate::instances::{InstanceStream, RequestUnderWay, Tries};
use crate::memory::Charge;
use crate::proxy::Proxy;
use crate::stream::{Connection, tunnel};

/// The task and the two sockets of a connection.
const CONNECTION_BYTES: usize = 5 * 1024;

pub(crate) async fn serve(proxy: &Proxy, caller: &Caller, socket: TcpStream) -> io::Result<()> {
    let _charge = Charge::new(CONNECTION_BYTES);
    let port = NonZeroU16::new(socket.local_addr()?.port()).ok_or(io::ErrorKind::InvalidInput)?;
    let (mut stream, target) = connect(proxy, caller, port).await?;
    if proxy.settings.send_proxy.contains(&port) {
        stream.write_all(&proxy_protocol::write(caller.ends)).await?;
    }
    if proxy.settings.access_log {
        proxy.log.add(&[&caller.ip_text, "TCP"], &[port.get().into()], &target.instance.name);
    }
    let instance = Connection::new(Box::new(Exchanges::new(stream, target)));
    tunnel(Connection::new(Box::new(socket)), instance, proxy.settings.limits.tunnel_idle_max).await
}

/// Connects to an instance, or to another one if the first refuses.
async fn connect(
    proxy: &Proxy,
    caller: &Caller,
    port: NonZeroU16,
) -> io::Result<(InstanceStream, Target)> {
    let (mut tries, begun, mut _turn) = (Tries::default(), Instant::now(), None);
    let mut last_error = io::Error::from(io::ErrorKind::NotConnected);
    loop {
        let routes = proxy.routes();
        let Some(all) = routes.tcp.get(&port) else { return Err(last_error) };
        if all.is_awaited {
            _turn = proxy.wait_for(all, begun).await.ok_or(io::ErrorKind::TimedOut)?;
            continue;
        }
        let Some(instance) = all.choose_for(all.next_number(), &tries) else {
            return Err(last_error);
        };
        let target = Target {
            _request: RequestUnderWay::new(&instance),
            instance,
            promptness: Arc::clone(&all.promptness),
            traffic: Arc::clone(&proxy.traffic),
            routes: proxy.routes.clone(),
        };
        match target
            .instance
            .connect(proxy.settings.limits.connect_time_max, Some(caller.ends.source.ip()))
            .await
        {
            Ok(stream) => {
                target.instance.note_answer();
                return Ok((stream, target));
            }
            Err(error) => last_error = error,
        }
        if last_error.kind() == io::ErrorKind::ConnectionRefused
            && let Some(attempt) = target.begin(Instant::now())
        {
            attempt.count_end(true);
        }
        tries.add_failure(target.instance);
    }
}
