//! Fixtures that start the embedded proxy and HAProxy with the same routes.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conduct_haproxy::config;
use conduct_ingress::{DesiredPorts, Ingress, ListenerKind, NodeRouting, Ports, Routing, Settings};
use conduct_model::SortedSet;
use conduct_routing::{ExposedEndpoint, RoutingTable};
pub(crate) use conduct_tests::free_port;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::client::with_timeout;

pub(crate) struct Proxy {
    pub(crate) name: &'static str,
    pub(crate) http: SocketAddr,
    _guard: Box<dyn std::any::Any + Send>,
}

/// An ingress that runs inside the test process. There is no ingress supervisor, so the test opens
/// the listening sockets itself.
pub(crate) struct TestIngress {
    pub(crate) http: SocketAddr,
    pub(crate) https: SocketAddr,
    pub(crate) status: SocketAddr,
    pub(crate) ingress: Ingress,
    pub(crate) ports: Mutex<Ports>,
}

struct HaProxy {
    child: Child,
    _dir: TempDir,
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the embedded proxy and, if available, HAProxy.
pub(crate) async fn start_proxies(endpoints: &[ExposedEndpoint]) -> Vec<Proxy> {
    let mut proxies = vec![embedded_proxy(endpoints).await];
    proxies.extend(haproxy(endpoints).await);
    proxies
}

pub(crate) async fn embedded_proxy(endpoints: &[ExposedEndpoint]) -> Proxy {
    let embedded = start_ingress(endpoints, settings()).await;
    Proxy { name: "embedded", http: embedded.http, _guard: Box::new(embedded) }
}

pub(crate) async fn haproxy(endpoints: &[ExposedEndpoint]) -> Option<Proxy> {
    if !conduct_tests::tools::have("haproxy", "haproxy") {
        return None;
    }

    let dir = tempfile::tempdir().unwrap();
    let admin = dir.path().join("admin.sock");
    let socket = admin.to_str().unwrap().parse().unwrap();
    let http = free_port();
    let mut settings = config::Settings::new(Ipv4Addr::LOCALHOST.into(), socket);
    settings.http_port = http.port().try_into().unwrap();
    let table = RoutingTable::new(endpoints, &settings.reserved_ports());
    let file = dir.path().join("haproxy.cfg");
    std::fs::write(&file, config::render(&table, &settings)).unwrap();

    let child = Command::new("haproxy")
        .args(["-db", "-f"])
        .arg(&file)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let child = child.expect("failed to start HAProxy");
    let process = HaProxy { child, _dir: dir };

    // HAProxy opens its ports one by one, and responds only once all are open.
    let responds = async || {
        let mut socket = UnixStream::connect(&admin).await?;
        socket.write_all(b"show info\n").await?;
        socket.read_u8().await
    };
    with_timeout(async {
        while responds().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    Some(Proxy { name: "haproxy", http, _guard: Box::new(process) })
}

pub(crate) fn settings() -> Settings {
    Settings { access_log: true, ..Settings::default() }
}

pub(crate) async fn start_ingress(
    endpoints: &[ExposedEndpoint],
    settings: Settings,
) -> TestIngress {
    let embedded = start_ingress_without_routes(settings);
    embedded.publish(1, endpoints);
    embedded.wait_until_applied(1).await;
    embedded
}

pub(crate) fn start_ingress_without_routes(settings: Settings) -> TestIngress {
    let [http, https, status] = [(); 3].map(|()| free_port());
    let settings = Settings { status_port: status.port(), ..settings };
    let ingress =
        Ingress::start(settings, Default::default(), Arc::new(|_| Box::pin(async { None })))
            .unwrap();
    let embedded = TestIngress { http, https, status, ingress, ports: Mutex::default() };
    embedded.listen([]);
    embedded
}

impl TestIngress {
    pub(crate) fn listen(&self, tcp: impl IntoIterator<Item = u16>) {
        let fixed = [
            (self.http, ListenerKind::Http { https_port: self.https.port(), is_public: false }),
            (self.https, ListenerKind::Https { is_public: false }),
            (self.status, ListenerKind::Status),
        ];
        let tcp =
            tcp.into_iter().map(|port| ((Ipv4Addr::LOCALHOST, port).into(), ListenerKind::Tcp));
        let mut ports = self.ports.lock().unwrap();
        ports.reconcile(&DesiredPorts {
            sockets: tcp.chain(fixed).collect(),
            ..DesiredPorts::default()
        });
        self.ingress.set_ports(ports.clone());
    }

    pub(crate) fn publish(&self, version: u64, endpoints: &[ExposedEndpoint]) {
        let table = RoutingTable::new(endpoints, &SortedSet::new());
        let ports: Vec<u16> = table.tcp.keys().map(|port| port.get()).collect();
        let acme_thumbprint = "thumb".to_owned();
        let domains = ["shop.example".to_owned()].into();
        self.ingress.set_routing(Routing {
            version,
            table,
            node: NodeRouting { acme_thumbprint, domains, ..NodeRouting::default() },
            ..Routing::default()
        });
        self.listen(ports);
    }

    pub(crate) async fn wait_until_applied(&self, version: u64) {
        let mut applied = self.ingress.applied_version();
        let result = with_timeout(applied.wait_for(|current| *current == version)).await;
        assert!(result.is_ok(), "the ingress stopped unexpectedly");
    }
}
