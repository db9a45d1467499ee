//! Both proxies, with the same routes.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use conduct_haproxy::config;
use conduct_ingress::{Ingress, Ports, Purpose, Routing, Settings, WantedPorts};
use conduct_model::SortedSet;
use conduct_routing::{ExposedEndpoint, RoutingTable};
pub(crate) use conduct_tests::free_port;
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::client::within;

pub(crate) struct Proxy {
    pub(crate) name: &'static str,
    pub(crate) http: SocketAddr,
    _running: Box<dyn std::any::Any + Send>,
}

/// The ingress, with the sockets that its keeper would open.
pub(crate) struct Embedded {
    pub(crate) http: SocketAddr,
    pub(crate) https: SocketAddr,
    pub(crate) status: SocketAddr,
    pub(crate) ingress: Ingress,
    pub(crate) ports: Mutex<Ports>,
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

pub(crate) fn settings() -> Settings {
    Settings { access_log: true, ..Settings::default() }
}

pub(crate) async fn embedded(endpoints: &[ExposedEndpoint], settings: Settings) -> Embedded {
    let embedded = embedded_without_routes(settings);
    embedded.publish(1, endpoints);
    embedded.wait_until_applied(1).await;
    embedded
}

pub(crate) fn embedded_without_routes(settings: Settings) -> Embedded {
    let [http, https, status] = [(); 3].map(|()| free_port());
    let settings = Settings { status_port: status.port(), ..settings };
    let ingress = Ingress::start(settings, Default::default()).unwrap();
    let embedded = Embedded { http, https, status, ingress, ports: Mutex::default() };
    embedded.listen([]);
    embedded
}

impl Embedded {
    pub(crate) fn listen(&self, tcp: impl IntoIterator<Item = u16>) {
        let own = [
            (self.http, Purpose::Http { https_port: self.https.port(), is_public: false }),
            (self.https, Purpose::Https { is_public: false }),
            (self.status, Purpose::Status),
        ];
        let tcp = tcp.into_iter().map(|port| ((Ipv4Addr::LOCALHOST, port).into(), Purpose::Tcp));
        let mut ports = self.ports.lock().unwrap();
        ports.follow(&WantedPorts { sockets: tcp.chain(own).collect(), ..WantedPorts::default() });
        self.ingress.set_ports(ports.clone());
    }

    pub(crate) fn publish(&self, version: u64, endpoints: &[ExposedEndpoint]) {
        let table = RoutingTable::new(endpoints, &SortedSet::new());
        let ports: Vec<u16> = table.tcp.keys().map(|it| it.get()).collect();
        let (acme_thumbprint, domains) = ("thumb".to_owned(), ["shop.example".to_owned()].into());
        self.ingress.set_routing(Routing {
            version,
            table,
            acme_thumbprint,
            domains,
            ..Routing::default()
        });
        self.listen(ports);
    }

    pub(crate) async fn wait_until_applied(&self, version: u64) {
        let mut applied = self.ingress.applied();
        let waited = within(applied.wait_for(|now| *now == version)).await;
        assert!(waited.is_ok(), "the ingress goes on");
    }
}
