//! The ingress: one address for callers, and behind it the instances that are ready now.
//!
//! It gets its [`Routing`], its [`Ports`] and its certificates from outside, and reports which version of
//! the routing it has applied. From then on no request reaches an instance that is not in that version.
//! It opens no file and no port itself, so it can run without any privilege.
//!
//! A connection is accepted here, within the limits of `clients.rs`. `connections.rs` reads its requests,
//! and `proxy.rs` finds the route and an instance of each. `head.rs` and `content.rs` are the two parts of
//! a message. `instances.rs` keeps the connections to instances. Connections to the ports of tcp rules go
//! through `tcp.rs`. `traffic.rs` counts both for rollouts, with the help of `exchanges.rs`.
//! `activity.rs` lets periodic work rest while nobody calls. `memory.rs`, `http2.rs` and `hpack.rs` account for the
//! memory of connections, and `offload.rs` keeps CPU-heavy jobs away from the event loops.

mod activity;
mod caller;
mod certificates;
mod clients;
mod connections;
mod content;
mod exchanges;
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
mod ports;
mod proxy;
mod routes;
mod settings;
mod stream;
mod tcp;
mod threads;
mod traces;
mod traffic;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conduct_io::listener::proxy_protocol::{self, Ends};
use conduct_io::listener::{accept, serve_status_page};
use conduct_io::tasks::{spawn_once, supervised};
use conduct_model::SortedMap;
use rustls::ServerConfig;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

pub use activity::{Activity, REST_MAX};
pub use instances::Dialer;
pub use metrics::{Counts, LATENCY_BUCKETS_MICROS, NewCounts};
pub use ports::{Ports, Purpose, WantedPorts};
pub use routes::Routing;
pub use settings::{Limits, Settings};
pub use traces::{SpanKind, TraceSpan, Tracer};
pub use traffic::TrafficCounter;

use caller::Caller;
use certificates::Certificates;
use clients::Clients;
use metrics::AccessLog;
use offload::Offload;
use options::Logins;
use proxy::Proxy;
use threads::Threads;

/// How often the ingress looks for connections to evict while it is at its connection limit.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

/// The running ingress. When it is dropped, it accepts no more connections.
pub struct Ingress {
    server: Arc<Server>,
    routing: watch::Sender<Option<Arc<Routing>>>,
    applied: watch::Receiver<u64>,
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
    is_unattended: AtomicBool,
    threads: Threads,
}

impl Ingress {
    /// New routes are prepared on the runtime of the caller. Callers that come before the first routing
    /// wait in the kernel's queue.
    pub fn start(settings: Settings, dialer: Dialer) -> io::Result<Ingress> {
        let (limits, certificates) = (settings.limits, Arc::<Certificates>::default());
        let activity = Arc::new(Activity::new(limits.connections_max));
        let threads = Threads::start(&activity)?;
        let (new_routes, routes) = watch::channel(Arc::default());
        let ((routing, routings), (new_applied, applied)) =
            (watch::channel(None), watch::channel(0));
        let proxy = Arc::new(Proxy {
            routes,
            traffic: Arc::new(TrafficCounter::new(limits.silence_max)),
            metrics: Arc::default(),
            log: AccessLog::new(threads.count()),
            tracer: Tracer::default(),
            logins: Logins::default(),
            offload: Offload::new(threads.count()),
            waiting: Semaphore::new(limits.waiting_max),
            settings: settings.clone(),
        });
        let closing = CancellationToken::new();
        let clients = Clients::new(limits, settings.trust_forwarded);
        let state = (routings, new_routes, new_applied, (settings, threads.count(), dialer));
        let state = (state, (Arc::clone(&proxy.metrics), Arc::clone(&activity)), closing.clone());
        let follow = supervised("ingress-routes", move || {
            let ((routings, routes, applied, setup), shared, closing) = state.clone();
            routes::follow(routings, routes, applied, setup, shared, closing)
        });
        spawn_once("ingress-routes", follow);
        let server = Arc::new(Server {
            proxy,
            tls: certificates.server_config().map_err(io::Error::other)?,
            clients,
            routing: routing.subscribe(),
            activity,
            connections: TaskTracker::new(),
            closing,
            is_unattended: AtomicBool::new(false),
            threads,
        });
        let (ports, new_ports) = watch::channel(Ports::default());
        server.threads.first().spawn(Arc::clone(&server).follow_ports(new_ports));
        Ok(Ingress { server, routing, applied, ports, certificates })
    }

    pub fn set_routing(&self, routing: Routing) {
        self.routing.send_replace(Some(Arc::new(routing)));
    }

    /// Connections to a port that is not among them go on.
    pub fn set_ports(&self, ports: Ports) {
        self.ports.send_replace(ports);
    }

    /// By name or wildcard: a chain and its key, as PEM.
    pub fn set_certificates(&self, certificates: SortedMap<String, String>) {
        self.certificates.replace(certificates);
    }

    /// No new routing comes. So other nodes serve better as soon as all instances of a route fail.
    pub fn set_unattended(&self, is_unattended: bool) {
        self.server.is_unattended.store(is_unattended, Ordering::Relaxed);
    }

    /// The version of the routing that is applied.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Returns when every event loop has shown that it is responsive.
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

    pub fn take_counts(&self) -> NewCounts {
        self.server.proxy.metrics.take()
    }

    pub fn tracer(&self) -> &Tracer {
        &self.server.proxy.tracer
    }

    /// Writes the lines since the last call. Returns their size.
    pub fn write_access_log(&self, file: &mut impl io::Write) -> io::Result<usize> {
        self.server.proxy.log.write_to(file)
    }

    /// Each connection of HTTP ends after its present request. Web sockets and tcp connections go on.
    pub fn close_connections(&self) {
        self.server.closing.cancel();
    }

    /// Waits until there is no connection. Call it when there is no port any more.
    pub async fn ended(&self) {
        self.server.connections.close();
        self.server.connections.wait().await;
    }
}

impl Server {
    async fn follow_ports(self: Arc<Server>, mut ports: watch::Receiver<Ports>) {
        let mut listening: SortedMap<SocketAddr, (Purpose, DropGuard)> = SortedMap::new();
        loop {
            let open = ports.borrow_and_update().open.clone();
            listening.retain(|address, (purpose, _)| {
                open.get(address).is_some_and(|it| it.0 == *purpose)
            });
            for (address, (purpose, socket)) in open {
                if listening.contains_key(&address) {
                    continue;
                }
                match socket.try_clone().and_then(TcpListener::from_std) {
                    Ok(socket) => {
                        let stop = CancellationToken::new();
                        listening.insert(address, (purpose, stop.clone().drop_guard()));
                        let listen =
                            Arc::clone(&self).listen(socket, purpose, ports.clone(), stop.clone());
                        // It counts as a connection, so that none is accepted after the last one has ended.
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
        purpose: Purpose,
        ports: watch::Receiver<Ports>,
        stop: CancellationToken,
    ) {
        if purpose == Purpose::Status {
            return serve_status_page(listener, stop, move || self.status(&ports.borrow())).await;
        }
        // A new port comes with its route, which takes longer to prepare.
        let is_latest = |it: &Arc<routes::Routes>| {
            self.routing.borrow().as_ref().is_some_and(|latest| Arc::ptr_eq(latest, &it.routing))
        };
        if self.proxy.routes.clone().wait_for(is_latest).await.is_err() {
            return;
        }
        loop {
            let (socket, source) = accept(&listener).await;
            // A permit that is taken before would be missing at the other ports.
            let place = self.reserve_connection().await;
            let (server, thread) = (Arc::clone(&self), self.threads.least_busy());
            // A socket belongs to the event loop that it was registered with.
            let is_here = std::ptr::eq(&raw const *thread, self.threads.first());
            let socket = if is_here { Ok(socket) } else { Err(socket.into_std()) };
            let busy = Arc::clone(&thread);
            let serve = async move {
                let served = async {
                    server
                        .serve(socket.or_else(|it| TcpStream::from_std(it?))?, source, purpose)
                        .await
                };
                if let Err(error) = served.await {
                    tracing::debug!(%error, %source, "connection ended early");
                }
                drop((place, busy));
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
        purpose: Purpose,
    ) -> io::Result<()> {
        let local = socket.local_addr()?;
        let mut ends = Ends { source, destination: local };
        if self.proxy.settings.accept_proxy {
            ends = Box::pin(proxy_protocol::read(&mut socket)).await?.unwrap_or(ends);
        }
        let admitted = self.clients.admit(ends.source.ip()).ok_or(io::ErrorKind::QuotaExceeded)?;
        let closing = self
            .proxy
            .routes()
            .closing
            .get(&local.ip().to_canonical())
            .unwrap_or(&self.closing)
            .child_token();
        let caller = Caller::new(ends, (local, purpose), Arc::clone(&admitted), closing);
        let served = if purpose == Purpose::Tcp {
            admitted.run(Box::pin(tcp::serve(&self.proxy, &caller, socket))).await
        } else {
            let proxy = Arc::clone(&self.proxy);
            admitted
                .run(Box::pin(connections::serve(proxy, caller, socket, Arc::clone(&self.tls))))
                .await
        };
        served.ok_or(io::ErrorKind::QuotaExceeded)?
    }

    /// Whether load balancers should use this node, and what of the routing could not be done.
    fn status(&self, ports: &Ports) -> (bool, Vec<u8>) {
        let routes = self.proxy.routes();
        let Routing { version, table, problem, .. } = &*routes.routing;
        let all = || routes.http.iter().chain(routes.tcp.values());
        let cut_off = || {
            let service = &all().find(|it| it.are_cut_off())?.endpoint.bundle;
            Some(format!("the node reaches no machine that runs {service}"))
        };
        let outdated = || {
            let failed =
                all().find(|it| self.is_unattended.load(Ordering::Relaxed) && it.have_failed())?;
            Some(format!(
                "the daemon is away, and the last known instances of {} fail",
                failed.endpoint.bundle
            ))
        };
        let problem = match routes.is_configured {
            true => problem.clone().or_else(cut_off).or_else(outdated),
            false => Some("the node is starting".to_owned()),
        };
        let failed = ports
            .failed
            .iter()
            .map(|(at, error)| json!({ "port": at.port(), "address": at.ip(), "error": error }));
        let open =
            table.tcp.keys().filter(|port| ports.open.keys().any(|it| it.port() == port.get()));
        let status = json!({
            "configured": routes.is_configured,
            "problem": problem,
            "version": version,
            "routes": table.http.len() + table.tcp.len(),
            "instances": table.instances().len(),
            "ports": open.collect::<Vec<_>>(),
            "failedPorts": failed.collect::<Vec<_>>(),
            "clashes": table.clashes.iter().map(ToString::to_string).collect::<Vec<_>>(),
        });
        (problem.is_none(), status.to_string().into_bytes())
    }
}
