//! The ingress: one address for callers, and behind it the instances that are ready now.
//!
//! It follows a `watch` channel of routing tables ([`Routing`]), and reports which version it has
//! applied. From then on no request reaches an instance that is not in that version.
//!
//! A request goes from [`conduct_listener`] to `proxy.rs`, which finds its route and an instance, to
//! `instances.rs`, which keeps the connections to instances. Connections to the ports of tcp rules go
//! through `tcp.rs`. `traffic.rs` counts both for rollouts, with the help of `exchanges.rs`.

mod body;
mod connection;
mod exchanges;
mod headers;
mod instances;
mod metrics;
mod proxy;
mod response;
mod routes;
mod settings;
mod tcp;
mod traces;
mod traffic;

use std::sync::Arc;

use conduct_listener::{Listener, WhenFull, serve_status_page};
use conduct_tasks::supervised;
use conduct_tls::TlsError;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use instances::Dialer;
pub use routes::Routing;
pub use settings::{Limits, Settings};
pub use tcp::PortSockets;
pub use traces::{SpanKind, TraceSpan, Tracer};
pub use traffic::TrafficCounter;

use metrics::Metrics;
pub use metrics::RequestCounts;
use proxy::Proxy;
use routes::Routes;
use tcp::{OpenPorts, TcpPorts};

/// Sockets that listen already.
#[derive(Debug)]
pub struct Sockets {
    pub http: TcpListener,
    pub https: Option<TcpListener>,
    /// For `GET /status`.
    pub status: TcpListener,
    /// For the ports of tcp rules.
    pub ports: PortSockets,
    pub dialer: Dialer,
}

/// The running ingress.
#[derive(Debug)]
pub struct Ingress {
    applied: watch::Receiver<u64>,
    traffic: Arc<TrafficCounter>,
    metrics: Arc<Metrics>,
    tracer: Arc<Tracer>,
    tasks: TaskTracker,
}

impl Ingress {
    /// The version of the routing that is applied.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    pub fn traffic(&self) -> Arc<TrafficCounter> {
        Arc::clone(&self.traffic)
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    pub fn request_counts(&self) -> Vec<RequestCounts> {
        self.metrics.request_counts()
    }

    pub fn tracer(&self) -> Arc<Tracer> {
        Arc::clone(&self.tracer)
    }

    /// Waits until all connections have ended, some seconds after the shutdown began.
    pub async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// What callers of the HTTPS port can choose.
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Serves until the shutdown begins. Callers that come before the first routing wait in the kernel's
/// queue.
pub fn serve(
    settings: Settings,
    sockets: Sockets,
    routing: watch::Receiver<Option<Arc<Routing>>>,
    shutdown: &CancellationToken,
) -> Result<Ingress, TlsError> {
    let tasks = TaskTracker::new();
    let tls = match settings.tls.as_slice() {
        [] => None,
        files => Some(conduct_tls::watch(files, PROTOCOLS, &tasks, shutdown.clone())?),
    };
    let settings = Arc::new(settings);
    let connections = Arc::new(Semaphore::new(settings.limits.connections_max));
    let (routes_in, routes) = watch::channel(Arc::new(Routes::default()));
    let (applied_in, applied) = watch::channel(0);
    let (open_ports_in, open_ports) = watch::channel(OpenPorts::default());

    let (metrics, tracer) = (Arc::new(Metrics::new()), Arc::new(Tracer::default()));

    let state = (routing, routes_in, applied_in, Arc::clone(&metrics), shutdown.clone());
    let (limits, dialer) = (settings.limits, sockets.dialer);
    // Nodes have the same status port. Without one, the refusal of another port is an answer too.
    let status_port = sockets.status.local_addr().map_or(1, |it| it.port());
    tasks.spawn(supervised("ingress-routes", move || {
        let (routing, routes, applied, metrics, shutdown) = state.clone();
        routes::follow(
            routing,
            routes,
            applied,
            (limits, status_port, dialer.clone()),
            metrics,
            shutdown,
        )
    }));
    let status_routes = routes.clone();
    tasks.spawn(serve_status_page(sockets.status, shutdown.clone(), move || {
        status(&status_routes.borrow(), &open_ports.borrow())
    }));
    let traffic = Arc::new(TrafficCounter::new(limits.silence_max));
    let ports = TcpPorts {
        traffic: Arc::clone(&traffic),
        settings: Arc::clone(&settings),
        connections: Arc::clone(&connections),
        routes: routes.clone(),
        sockets: sockets.ports,
        tasks: tasks.clone(),
        shutdown: shutdown.clone(),
    };
    tasks.spawn(supervised("ingress-ports", move || {
        ports.clone().follow_routes(open_ports_in.clone())
    }));

    let proxy = Arc::new(Proxy {
        traffic: Arc::clone(&traffic),
        metrics: Arc::clone(&metrics),
        tracer: Arc::clone(&tracer),
        routes: routes.clone(),
        settings,
        tasks: tasks.clone(),
        shutdown: shutdown.clone(),
    });
    let https = sockets.https.zip(tls).map(|(socket, tls)| (socket, Some(tls)));
    for (socket, tls) in https.into_iter().chain([(sockets.http, None)]) {
        let listener = Listener {
            socket,
            connections: Arc::clone(&connections),
            when_full: WhenFull::Wait,
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
        };
        let (mut routes, proxy) = (routes.clone(), Arc::clone(&proxy));
        tasks.spawn(async move {
            if routes.wait_for(|routes| routes.routing.is_some()).await.is_ok() {
                let serve = |socket, source| {
                    Arc::clone(&proxy).serve_connection(socket, source, tls.clone())
                };
                listener.run(serve).await;
            }
        });
    }
    Ok(Ingress { applied, traffic, metrics, tracer, tasks })
}

/// The status page: whether load balancers should use this node, and what of the routing could not be done.
fn status(routes: &Routes, ports: &OpenPorts) -> (bool, Vec<u8>) {
    let none = Routing::default();
    let Routing { version, table, problem, .. } = routes.routing.as_deref().unwrap_or(&none);
    let cut_off = routes.http.iter().chain(routes.tcp.values()).find(|it| it.are_cut_off());
    let problem = match (&routes.routing, cut_off) {
        (None, _) => Some("the node is starting".to_owned()),
        _ if problem.is_some() => problem.clone(),
        (_, cut_off) => cut_off
            .map(|it| format!("the node reaches no machine that runs {}", it.endpoint.bundle)),
    };
    let failed = ports.failed.iter().map(|(port, error)| json!({ "port": port, "error": error }));
    let status = json!({
        "configured": routes.routing.is_some(),
        "problem": problem,
        "version": version,
        "routes": table.http.len() + table.tcp.len(),
        "instances": table.instances().len(),
        "ports": ports.open,
        "failedPorts": failed.collect::<Vec<_>>(),
        "clashes": table.clashes.iter().map(ToString::to_string).collect::<Vec<_>>(),
    });
    (problem.is_none(), status.to_string().into_bytes())
}
