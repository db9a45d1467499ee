//! Ports of tcp rules: open as long as there are instances behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use conduct_listener::{ConnectionError, Listener, WhenFull, bind, proxy_protocol};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::connection::{identify_caller, tunnel};
use crate::exchanges::{Exchanges, Target};
use crate::instances::{InstanceStream, RequestUnderWay, Tries};
use crate::routes::Routes;
use crate::settings::Settings;
use crate::traffic::TrafficCounter;

/// Pause before a port that could not be opened is tried again. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(crate) struct OpenPorts {
    pub(crate) open: BTreeSet<NonZeroU16>,
    /// Why the others could not be opened.
    pub(crate) failed: BTreeMap<NonZeroU16, String>,
}

/// The listening sockets of tcp ports. They stay open while a new version of the program replaces
/// this one: it gets them from whoever keeps a clone.
#[derive(Clone, Debug, Default)]
pub struct PortSockets(Arc<Mutex<BTreeMap<NonZeroU16, std::net::TcpListener>>>);

impl PortSockets {
    /// Adds a socket that listens already.
    pub fn put(&self, port: NonZeroU16, socket: std::net::TcpListener) {
        self.lock().insert(port, socket);
    }

    pub fn each<E>(
        &self,
        mut visit: impl FnMut(NonZeroU16, &std::net::TcpListener) -> Result<(), E>,
    ) -> Result<(), E> {
        self.lock().iter().try_for_each(|(port, socket)| visit(*port, socket))
    }

    fn open(&self, address: SocketAddr, port: NonZeroU16) -> io::Result<TcpListener> {
        let mut sockets = self.lock();
        let has_address =
            |socket: &std::net::TcpListener| socket.local_addr().is_ok_and(|at| at == address);
        if !sockets.get(&port).is_some_and(has_address) {
            sockets.remove(&port);
            sockets.insert(port, bind(address)?);
        }
        TcpListener::from_std(sockets[&port].try_clone()?)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NonZeroU16, std::net::TcpListener>> {
        // Every change leaves the map complete, so a panic elsewhere does no harm.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
pub(crate) struct TcpPorts {
    pub(crate) settings: Arc<Settings>,
    pub(crate) connections: Arc<Semaphore>,
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    pub(crate) traffic: Arc<TrafficCounter>,
    pub(crate) sockets: PortSockets,
    pub(crate) tasks: TaskTracker,
    pub(crate) shutdown: CancellationToken,
}

impl TcpPorts {
    /// Opens and closes ports as the routes demand, until the shutdown begins.
    pub(crate) async fn follow_routes(mut self, state: watch::Sender<OpenPorts>) {
        if self.routes.wait_for(|routes| routes.routing.is_some()).await.is_err() {
            return;
        }
        let mut open: BTreeMap<NonZeroU16, DropGuard> = BTreeMap::new();
        let mut pause = RETRY_PAUSE;
        loop {
            let wanted: BTreeSet<NonZeroU16> =
                self.routes.borrow_and_update().tcp.keys().copied().collect();
            open.retain(|port, _| wanted.contains(port));
            self.sockets.lock().retain(|port, _| wanted.contains(port));
            let mut failed = BTreeMap::new();
            for port in &wanted {
                if open.contains_key(port) {
                    continue;
                }
                match self.open_port(*port) {
                    Ok(close) => {
                        open.insert(*port, close.drop_guard());
                    }
                    Err(error) => {
                        tracing::warn!(%error, %port, "could not open a port for a bundle");
                        failed.insert(*port, error.to_string());
                    }
                }
            }
            let has_failed = !failed.is_empty();
            state.send_replace(OpenPorts { open: open.keys().copied().collect(), failed });
            tokio::select! {
                changed = self.routes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    pause = RETRY_PAUSE;
                }
                () = sleep(pause), if has_failed => pause = (pause * 2).min(RETRY_PAUSE_MAX),
                () = self.shutdown.cancelled() => return,
            }
        }
    }

    /// Accepts connections to a port until the returned token is cancelled.
    fn open_port(&self, port: NonZeroU16) -> io::Result<CancellationToken> {
        let address = SocketAddr::new(self.settings.bind_host, port.get());
        let close = self.shutdown.child_token();
        let listener = Listener {
            socket: self.sockets.open(address, port)?,
            connections: Arc::clone(&self.connections),
            when_full: WhenFull::Wait,
            tasks: self.tasks.clone(),
            shutdown: close.clone(),
        };
        let ports = self.clone();
        let serve = move |socket, source| ports.clone().serve_connection(port, socket, source);
        self.tasks.spawn(listener.run(serve));
        Ok(close)
    }

    async fn serve_connection(
        self,
        port: NonZeroU16,
        mut socket: TcpStream,
        source: SocketAddr,
    ) -> Result<(), ConnectionError> {
        let caller = identify_caller(&mut socket, source, &self.settings).await?;
        let (mut stream, target) = self.connect(port, caller.source.ip()).await?;
        if self.settings.send_proxy.contains(&port) {
            stream.write_all(&proxy_protocol::write(caller)).await?;
        }
        if self.settings.access_log {
            let instance = target.instance.address;
            tracing::info!(target: "access", caller = %caller.source, %port, %instance);
        }
        tunnel(socket, Exchanges::new(stream, target), &self.settings.limits, &self.shutdown)
            .await?;
        Ok(())
    }

    /// Connects to an instance, or to another one if the first refuses.
    async fn connect(
        &self,
        port: NonZeroU16,
        client: IpAddr,
    ) -> io::Result<(InstanceStream, Target)> {
        let mut tries = Tries::default();
        let mut last_error = io::Error::from(io::ErrorKind::NotConnected);
        loop {
            let target = self.routes.borrow().tcp.get(&port).and_then(|all| {
                let instance = all.choose_for(all.next_number(), &tries)?;
                Some(Target {
                    _request: RequestUnderWay::new(&instance),
                    instance,
                    promptness: Arc::clone(&all.promptness),
                    traffic: Arc::clone(&self.traffic),
                    routes: self.routes.clone(),
                })
            });
            let Some(target) = target else { return Err(last_error) };
            match target.instance.connect(self.settings.limits.connect_time_max, Some(client)).await
            {
                Ok(stream) => return Ok((stream, target)),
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
}
