//! The ingress: a reverse proxy that gives clients one address for all ready instances.
//!
//! The embedding process supplies the [`Routing`], the [`Ports`] and the certificates. The ingress
//! reports which routing version it has applied, and from then on sends no requests to instances
//! outside that version. It opens no files or ports itself, so it can run unprivileged.
//!
//! - This module accepts connections, within the limits enforced by `clients.rs`.
//! - `connections.rs` reads requests, and `exchange.rs` selects a route and an instance for each.
//! - `proxy.rs` holds the shared state, and sends a request to an instance.
//! - `head.rs` and `body.rs` handle the two parts of an HTTP message.
//! - `forward_auth.rs` lets a service approve or deny requests.
//! - `instances.rs` pools upstream connections.
//! - `outliers.rs` ejects instances that are worse than their replicas.
//! - `verification.rs` checks instances while a daemon is down.
//! - `tcp.rs` proxies the ports of TCP rules.
//! - `traffic.rs` counts HTTP and TCP requests for rollouts, using `tcp_monitor.rs` for TCP.
//! - `activity.rs` slows down periodic work while the ingress is idle.
//! - `memory.rs`, `http2.rs` and `hpack.rs` account for connection memory.
//! - `offload.rs` keeps CPU-heavy jobs off the event loops.

mod activity;
mod body;
mod certificates;
mod client_connection;
mod clients;
mod connections;
mod exchange;
mod forward_auth;
#[doc(hidden)]
pub mod fuzz;
mod head;
mod hpack;
mod http2;
mod instances;
mod memory;
mod metrics;
mod offload;
mod options;
mod outliers;
mod ports;
mod proxy;
mod routes;
mod settings;
mod stream;
mod tcp;
mod tcp_monitor;
mod threads;
mod traces;
mod traffic;
mod verification;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use conduct_io::listener::proxy_protocol::{self, AddressPair};
use conduct_io::listener::{accept, serve_status_page};
use conduct_io::pool::{Pool, PoolLimits};
use conduct_io::tasks::{spawn_once, supervised};
use conduct_model::SortedMap;
use rustls::ServerConfig;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

pub use activity::{Activity, IDLE_INTERVAL_MAX};
pub use instances::Dialer;
pub use metrics::{LATENCY_BUCKETS_MICROS, MetricsDelta, RequestStats};
pub use outliers::InstanceStats;
pub use ports::{DesiredPorts, ListenerKind, Ports};
pub use routes::{NodeRouting, Routing};
pub use settings::{Limits, Settings};
pub use traces::{SpanKind, TraceSpan, Tracer};
pub use traffic::TrafficCounter;
pub use verification::{Backend, HEALTH_QUERY_TIMEOUT, HealthReport, LocalHealth, ProcessId};

use certificates::Certificates;
use client_connection::ClientConnection;
use clients::Clients;
use metrics::AccessLog;
use offload::Offload;
use options::PasswordVerifier;
use proxy::Proxy;
use threads::Threads;

/// How often the ingress looks for connections to evict while it is at its connection limit.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

/// A handle to the running ingress. Dropping it stops accepting connections.
pub struct Ingress {
    server: Arc<Server>,
    routing: watch::Sender<Option<Arc<Routing>>>,
    applied_version: watch::Receiver<u64>,
    ports: watch::Sender<Ports>,
    certificates: Arc<Certificates>,
}

struct Server {
    routing: watch::Receiver<Option<Arc<Routing>>>,
    proxy: Arc<Proxy>,
    tls: Arc<ServerConfig>,
    clients: Arc<Clients>,
    activity: Arc<Activity>,
    connections: TaskTracker,
    closing: CancellationToken,
    local_health: LocalHealth,
    threads: Threads,
}

impl Ingress {
    /// Starts the ingress threads. Routing updates are processed on the current Tokio runtime.
    /// Connections that arrive before the first update wait in the listen backlog.
    pub fn start(
        settings: Settings,
        dialer: Dialer,
        local_health: LocalHealth,
    ) -> io::Result<Ingress> {
        let limits = settings.limits;
        let certificates = Arc::<Certificates>::default();
        let activity = Arc::new(Activity::new(limits.connections_max));
        let threads = Threads::start(&activity)?;
        let (routes_tx, routes) = watch::channel(Arc::default());
        let (routing, routing_rx) = watch::channel(None);
        let (applied_tx, applied) = watch::channel(0);

        let previews_max = limits.connections_max / 10;
        let proxy = Arc::new(Proxy {
            routes,
            traffic: Arc::new(TrafficCounter::new(limits.silence_max)),
            metrics: Arc::default(),
            log: AccessLog::new(threads.count()),
            tracer: Tracer::default(),
            passwords: PasswordVerifier::default(),
            offload: Offload::new(threads.count()),
            queue_permits: Semaphore::new(limits.waiting_max),
            preview_requests: Pool::new(PoolLimits {
                slots: previews_max,
                share: previews_max / 2,
                reserve: 0,
            }),
            settings: settings.clone(),
        });
        let closing = CancellationToken::new();
        let clients = Clients::new(limits);

        let context = routes::UpdateContext {
            settings,
            threads: threads.count(),
            dialer,
            metrics: Arc::clone(&proxy.metrics),
            activity: Arc::clone(&activity),
        };
        let state = (routing_rx, routes_tx, applied_tx, context, closing.clone());
        let apply_updates = supervised("ingress-routes", move || {
            let (routing_rx, routes, applied, context, closing) = state.clone();
            routes::apply_updates(routing_rx, routes, applied, context, closing)
        });
        spawn_once("ingress-routes", apply_updates);

        let server = Arc::new(Server {
            proxy,
            tls: certificates.server_config().map_err(io::Error::other)?,
            clients,
            routing: routing.subscribe(),
            activity,
            connections: TaskTracker::new(),
            closing,
            local_health,
            threads,
        });

        let (ports, ports_rx) = watch::channel(Ports::default());
        server.threads.first().spawn(Arc::clone(&server).watch_ports(ports_rx));
        Ok(Ingress { server, routing, applied_version: applied, ports, certificates })
    }

    pub fn set_routing(&self, routing: Routing) {
        self.routing.send_replace(Some(Arc::new(routing)));
    }

    /// Replaces the listening sockets. Established connections on removed ports stay open.
    pub fn set_ports(&self, ports: Ports) {
        self.ports.send_replace(ports);
    }

    /// Replaces the TLS certificates. Maps each host name or wildcard to a PEM-encoded chain and
    /// private key.
    pub fn set_certificates(&self, certificates: SortedMap<String, String>) {
        self.certificates.replace(certificates);
    }

    /// Returns a watch channel with the version of the routing table that the ingress currently
    /// uses.
    pub fn applied_version(&self) -> watch::Receiver<u64> {
        self.applied_version.clone()
    }

    /// Waits until every event loop has responded to a liveness check.
    pub async fn ping(&self) {
        // Without connections nothing can be stuck, and the threads should stay asleep.
        if self.server.activity.connections() > 0 {
            self.server.threads.ping().await;
        }
    }

    pub fn activity(&self) -> &Activity {
        &self.server.activity
    }

    pub fn traffic(&self) -> &TrafficCounter {
        &self.server.proxy.traffic
    }

    pub fn take_metrics(&self) -> MetricsDelta {
        let instances = self.server.proxy.routes().take_instance_stats();
        MetricsDelta { instances, ..self.server.proxy.metrics.take() }
    }

    pub fn tracer(&self) -> &Tracer {
        &self.server.proxy.tracer
    }

    /// Flushes buffered access log lines to `file`. Returns the number of bytes written.
    pub fn write_access_log(&self, file: &mut impl io::Write) -> io::Result<usize> {
        self.server.proxy.log.write_to(file)
    }

    /// Closes each HTTP connection after its current request. WebSockets and TCP connections stay
    /// open.
    pub fn close_connections(&self) {
        self.server.closing.cancel();
    }

    /// Waits until all client connections have closed. The caller must remove all listening ports
    /// first.
    pub async fn wait_until_drained(&self) {
        self.server.connections.close();
        self.server.connections.wait().await;
    }
}

impl Server {
    async fn watch_ports(self: Arc<Server>, mut ports: watch::Receiver<Ports>) {
        let mut listeners: SortedMap<SocketAddr, (ListenerKind, DropGuard)> = SortedMap::new();
        loop {
            let open = ports.borrow_and_update().open.clone();
            listeners.retain(|address, (kind, _)| {
                open.get(address).is_some_and(|entry| entry.0 == *kind)
            });

            for (address, (kind, socket)) in open {
                if listeners.contains_key(&address) {
                    continue;
                }
                match socket.try_clone().and_then(TcpListener::from_std) {
                    Ok(socket) => {
                        let stop = CancellationToken::new();
                        listeners.insert(address, (kind, stop.clone().drop_guard()));
                        let listen =
                            Arc::clone(&self).listen(socket, kind, ports.clone(), stop.clone());
                        // Track the listener like a connection, so that nothing is accepted after
                        // draining completes.
                        self.connections.spawn(stop.run_until_cancelled_owned(listen));
                    }
                    Err(error) => tracing::error!(%address, %error, "could not listen"),
                }
            }
            if ports.changed().await.is_err() {
                return;
            }
        }
    }

    async fn listen(
        self: Arc<Server>,
        listener: TcpListener,
        kind: ListenerKind,
        ports: watch::Receiver<Ports>,
        stop: CancellationToken,
    ) {
        if kind == ListenerKind::Status {
            let server = Arc::clone(&self);
            let health = move |path| {
                let has_daemon = !server.proxy.routes().routing.is_stale;
                verification::respond(path, Arc::clone(&server.local_health), has_daemon)
            };
            let status = move || self.status(&ports.borrow());
            return serve_status_page(listener, stop, status, health).await;
        }

        // A new port arrives together with its route, but the route takes longer to build.
        let is_latest = |current: &Arc<routes::Routes>| {
            self.routing
                .borrow()
                .as_ref()
                .is_some_and(|latest| Arc::ptr_eq(latest, &current.routing))
        };
        if self.proxy.routes.clone().wait_for(is_latest).await.is_err() {
            return;
        }

        loop {
            let (socket, source) = accept(&listener).await;
            // Acquire the permit after accepting, so that an idle listener does not withhold one
            // from other ports.
            let permit = self.reserve_connection().await;
            let server = Arc::clone(&self);
            let thread = self.threads.least_busy();
            // A socket belongs to the event loop that it was registered with.
            let is_current_thread = std::ptr::eq(&raw const *thread, self.threads.first());
            let socket = if is_current_thread { Ok(socket) } else { Err(socket.into_std()) };

            let load_guard = Arc::clone(&thread);
            let serve = async move {
                let served = async {
                    server
                        .serve(
                            socket.or_else(|std_socket| TcpStream::from_std(std_socket?))?,
                            source,
                            kind,
                        )
                        .await
                };
                if let Err(error) = served.await {
                    tracing::debug!(%error, %source, "connection closed with an error");
                }
                drop((permit, load_guard));
            };
            self.connections.spawn_on(Box::pin(serve), &thread);
        }
    }

    async fn reserve_connection(&self) -> OwnedSemaphorePermit {
        loop {
            if self.activity.is_full() {
                self.clients.free_connections();
            }
            if let Ok(permit) = timeout(EVICTION_INTERVAL, self.activity.add_connection()).await {
                return permit;
            }
        }
    }

    async fn serve(
        &self,
        mut socket: TcpStream,
        source: SocketAddr,
        kind: ListenerKind,
    ) -> io::Result<()> {
        let local = socket.local_addr()?;
        let mut addresses = AddressPair { source, destination: local };
        let Settings { accept_proxy, trusted_proxies, .. } = &self.proxy.settings;
        if settings::is_in(accept_proxy, source.ip()) {
            addresses = Box::pin(proxy_protocol::read(&mut socket)).await?.unwrap_or(addresses);
        }

        let is_proxy = settings::is_in(trusted_proxies, addresses.source.ip());
        let admission = self
            .clients
            .admit(addresses.source.ip(), is_proxy)
            .ok_or(io::ErrorKind::QuotaExceeded)?;
        let closing = self
            .proxy
            .routes()
            .closing
            .get(&local.ip().to_canonical())
            .unwrap_or(&self.closing)
            .child_token();
        let client = ClientConnection::new(addresses, local, kind, Arc::clone(&admission), closing);

        let result = if kind == ListenerKind::Tcp {
            admission.run(Box::pin(tcp::serve(&self.proxy, &client, socket))).await
        } else {
            let proxy = Arc::clone(&self.proxy);
            admission
                .run(Box::pin(connections::serve(proxy, client, socket, Arc::clone(&self.tls))))
                .await
        };
        result.ok_or(io::ErrorKind::QuotaExceeded)?
    }

    /// Returns whether load balancers should use this node, and a JSON status report that lists
    /// routing problems.
    fn status(&self, ports: &Ports) -> (bool, Vec<u8>) {
        let routes = self.proxy.routes();
        let Routing { version, table, is_stale, node, .. } = &*routes.routing;
        let upstreams = || {
            routes
                .http
                .iter()
                .chain(routes.tcp.values())
                .filter(|instances| !instances.is_preview())
        };

        let unreachable = || {
            let service =
                &upstreams().find(|instances| instances.are_all_hosts_down())?.endpoint.service;
            Some(format!("this node cannot reach any host that runs {service}"))
        };
        let outdated = || {
            let failed = upstreams().find(|instances| *is_stale && instances.are_all_failing())?;
            Some(format!(
                "the daemon is unavailable, and the last known instances of {} are failing",
                failed.endpoint.service
            ))
        };
        let problem = if routes.is_configured {
            node.problem.clone().or_else(unreachable).or_else(outdated)
        } else {
            Some("the node is starting".to_owned())
        };

        let failed = ports
            .failed
            .iter()
            .map(|(address, error)| json!({ "port": address.port(), "address": address.ip(), "error": error }));
        let open = table
            .tcp
            .keys()
            .filter(|port| ports.open.keys().any(|address| address.port() == port.get()));
        let status = json!({
            "configured": routes.is_configured,
            "problem": problem,
            "version": version,
            "routes": table.http.len() + table.tcp.len(),
            "instances": table.instances().len(),
            "ports": open.collect::<Vec<_>>(),
            "failedPorts": failed.collect::<Vec<_>>(),
            "conflicts": table.conflicts.iter().map(ToString::to_string).collect::<Vec<_>>(),
        });
        (problem.is_none(), status.to_string().into_bytes())
    }
}
