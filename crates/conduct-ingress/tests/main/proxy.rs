//! Both proxies, with the same routes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use conduct_haproxy::config;
use conduct_ingress::{Ingress, Limits, PortSockets, Routing, Settings, Sockets};
use conduct_routing::{ExposedEndpoint, RoutingTable};
pub(crate) use conduct_tests::free_port;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::within;

pub(crate) struct Proxy {
    pub(crate) name: &'static str,
    pub(crate) http: SocketAddr,
    _running: Box<dyn std::any::Any + Send>,
}

/// The ingress of the daemon.
pub(crate) struct Embedded {
    pub(crate) http: SocketAddr,
    pub(crate) https: Option<SocketAddr>,
    pub(crate) status: SocketAddr,
    pub(crate) routing: watch::Sender<Option<Arc<Routing>>>,
    pub(crate) ingress: Ingress,
    running: DropGuard,
}

struct HaProxy {
    child: Child,
    _folder: TempDir,
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Both proxies, or only the embedded one where HAProxy is not wanted.
pub(crate) async fn both_proxies(endpoints: &[ExposedEndpoint]) -> Vec<Proxy> {
    let mut proxies = vec![embedded_proxy(endpoints).await];
    proxies.extend(haproxy(endpoints).await);
    proxies
}

pub(crate) async fn embedded_proxy(endpoints: &[ExposedEndpoint]) -> Proxy {
    let embedded = embedded(endpoints, settings()).await;
    Proxy { name: "embedded", http: embedded.http, _running: Box::new(embedded) }
}

pub(crate) async fn haproxy(endpoints: &[ExposedEndpoint]) -> Option<Proxy> {
    if !conduct_tests::tools::have("haproxy", "haproxy") {
        return None;
    }
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("admin.sock");
    let socket = socket.to_str().unwrap().parse().unwrap();
    let http = free_port();
    let mut settings = config::Settings::new(Ipv4Addr::LOCALHOST.into(), socket);
    settings.http_port = http.port().try_into().unwrap();
    let table = RoutingTable::new(endpoints, &settings.reserved_ports());
    let file = folder.path().join("haproxy.cfg");
    std::fs::write(&file, config::render(&table, &settings)).unwrap();
    let child = Command::new("haproxy")
        .args(["-db", "-f"])
        .arg(&file)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let child = child.expect("HAProxy starts");
    let running = HaProxy { child, _folder: folder };
    within(async {
        while TcpStream::connect(http).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    Some(Proxy { name: "haproxy", http, _running: Box::new(running) })
}

/// The defaults, except that the end of a test waits for nothing.
pub(crate) fn settings() -> Settings {
    let shutdown_time_max = Duration::from_millis(500);
    Settings {
        limits: Limits { shutdown_time_max, ..Limits::default() },
        ..Settings::new(Ipv4Addr::LOCALHOST.into())
    }
}

pub(crate) async fn embedded(endpoints: &[ExposedEndpoint], settings: Settings) -> Embedded {
    let embedded = embedded_without_routes(settings, PortSockets::default()).await;
    embedded.publish(1, endpoints);
    embedded.wait_until_applied(1).await;
    embedded
}

pub(crate) async fn embedded_without_routes(settings: Settings, ports: PortSockets) -> Embedded {
    let sockets = sockets(&settings, ports).await;
    let at = |listener: &TcpListener| listener.local_addr().unwrap();
    let (http, https) = (at(&sockets.http), sockets.https.as_ref().map(at));
    let status = at(&sockets.status);
    let (routing, routing_out) = watch::channel(None);
    let stop = CancellationToken::new();
    let ingress = conduct_ingress::serve(settings, sockets, routing_out, &stop).unwrap();
    Embedded { http, https, status, routing, ingress, running: stop.drop_guard() }
}

pub(crate) async fn sockets(settings: &Settings, ports: PortSockets) -> Sockets {
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let https = match settings.tls.is_empty() {
        false => Some(bind().await),
        true => None,
    };
    Sockets { http: bind().await, https, status: bind().await, ports, dialer: Default::default() }
}

impl Embedded {
    pub(crate) fn publish(&self, version: u64, endpoints: &[ExposedEndpoint]) {
        let table = RoutingTable::new(endpoints, &BTreeSet::new());
        self.routing.send_replace(Some(Arc::new(Routing { version, table, ..Routing::default() })));
    }

    pub(crate) async fn wait_until_applied(&self, version: u64) {
        let mut applied = self.ingress.applied();
        let waited = within(applied.wait_for(|now| *now == version)).await;
        assert!(waited.is_ok(), "the ingress goes on");
    }

    /// Begins the shutdown.
    pub(crate) fn stop(self) -> Ingress {
        drop(self.running);
        self.ingress
    }
}
