//! Serves the three ports of a node, and its socket for administrators.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::middleware::{from_fn_with_state, map_response, map_response_with_state};
use axum::{Extension, Router};
use conduct_api::SESSION_PROTOCOL;
use conduct_listener::proxy_protocol::Ends;
use conduct_listener::{
    ConnectionError, HttpSettings, Listener, SlowRequest, WhenFull, serve_http,
};
use conduct_tasks::supervised;
use conduct_tls::{Tls, speaks_tls};
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixListener};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;

use crate::access::check::{AccessRules, Connection, Transport, protect_response};
use crate::access::sessions::Sessions;
use crate::automation::schedules::report_due_times;
use crate::base::app::{App, COMPOSE_RUNS_MAX, PerView, Shared, UPLOADS_MAX};
use crate::base::error::complete_error;
use crate::base::feed;
use crate::base::feed::Feed;
use crate::base::node::{AuditLog, Author, Services, Settings, random_id};
use crate::console::overview::OverviewSlots;
use crate::instances::usage::record_usage;
use crate::nodes::keys::name_authorities;
use crate::nodes::members::agent_changes;
use crate::observe::alerts;
use crate::observe::metrics::{Metrics, count_events, measure};
use crate::routes::{Port, router};
use crate::services::locator::{Locator, host_changes};
use crate::services::proxies::Proxies;

/// Sockets that already listen.
#[derive(Debug)]
pub(crate) struct Listeners {
    pub(crate) control: TcpListener,
    /// For HTTPS on the port of the control API, which also speaks plain HTTP.
    pub(crate) tls: Tls,
    pub(crate) admin: AdminSocket,
    pub(crate) status: TcpListener,
    pub(crate) locator: TcpListener,
    pub(crate) statsd: Option<UdpSocket>,
}

/// A socket for the control API, whose callers need no token.
#[derive(Debug)]
pub(crate) struct AdminSocket {
    pub(crate) listener: UnixListener,
    /// The user of the daemon. Besides root, nobody else is served.
    pub(crate) user: u32,
}

pub(crate) struct Server {
    app: App,
    metrics: Arc<Metrics>,
    proxies: Arc<Proxies>,
    tasks: TaskTracker,
}

impl Server {
    /// The text of `/metrics`, or why there is none.
    pub(crate) async fn metrics(&self) -> String {
        self.metrics.scrape(&self.app).await.unwrap_or_else(|error| error.text)
    }

    /// The ingress of this node leads requests as the view with this routing version says. Instances
    /// are stopped only when all proxies have left them out.
    pub(crate) fn ingress_applied(&self, version: u64) {
        self.proxies.ingress_applied(version);
    }

    /// Waits until all connections are closed, which takes some seconds after the shutdown.
    pub(crate) async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Serves until `shutdown` is cancelled.
pub(crate) fn serve(
    services: Services,
    settings: Settings,
    listeners: Listeners,
    shutdown: &CancellationToken,
) -> Server {
    let (node, audit) = (services.node, services.audit);
    let metrics = Arc::new(Metrics::new(services.registry));
    let proxies = Arc::new(Proxies::default());
    let locator = Arc::new(Locator::new(settings.external.clone()));
    let feed = Arc::new(Feed::new(shutdown.clone()));
    let app = Arc::new(Shared {
        node: node.clone(),
        audit: Arc::clone(&audit),
        secrets_key: services.secrets_key,
        keys: services.keys,
        state_snapshots: services.state_snapshots,
        uploads: services.uploads,
        archives: services.archives,
        instances: services.instances,
        snapshots: services.snapshots,
        programs: services.programs,
        journal: services.journal,
        events: Arc::clone(&services.events),
        history: services.history,
        compose: services.compose,
        sessions: Arc::new(Sessions::load(settings.sessions_file.clone())),
        signals: services.signals,
        settled: CancellationToken::new(),
        feed: Arc::clone(&feed),
        upload_slots: Semaphore::new(UPLOADS_MAX),
        compose_slots: Arc::new(Semaphore::new(COMPOSE_RUNS_MAX)),
        bundle_list: PerView::default(),
        settings,
    });

    let tasks = TaskTracker::new();
    let state = (feed, services.events, node.clone(), Arc::clone(&audit));
    tasks.spawn(supervised("event-feed", move || {
        let (feed, events, node, audit) = state.clone();
        feed::fill(
            feed,
            events,
            node,
            audit,
            vec![agent_changes(), host_changes(), crate::observe::events::error_changes()],
        )
    }));
    let until_shutdown = |task: BoxFuture<'static, ()>| {
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(task));
    };
    // The first subscription is older than the first event.
    let (it, from, mut first) = (Arc::clone(&metrics), node.clone(), Some(node.events()));
    let count =
        move || count_events(Arc::clone(&it), first.take().unwrap_or_else(|| from.events()));
    until_shutdown(supervised("event-counts", count).boxed());
    let (it, to) = (Arc::clone(&proxies), node.clone());
    until_shutdown(supervised("proxies", move || Arc::clone(&it).report_to(to.clone())).boxed());
    let it = node.clone();
    until_shutdown(supervised("schedules", move || report_due_times(it.clone())).boxed());
    let it = Arc::clone(&app);
    until_shutdown(supervised("usage-history", move || record_usage(Arc::clone(&it))).boxed());
    let (for_metrics, own_metrics) = (Arc::clone(&app), Arc::clone(&metrics));
    until_shutdown(Box::pin(async move {
        let (app, metrics) = (&for_metrics, &own_metrics);
        let statsd = listeners
            .statsd
            .as_ref()
            .map(|socket| supervised("statsd", || metrics.statsd.receive(socket)));
        let alerts = supervised("alerts", || alerts::watch(Arc::clone(app), Arc::clone(metrics)));
        let usage = supervised("usage", || metrics.follow_scrapes(app));
        tokio::join!(usage, alerts, OptionFuture::from(statsd));
    }));
    let settled = app.settled.clone();
    tasks.spawn(async move {
        node.settled().await;
        settled.cancel();
    });

    let make_router = |port| {
        let Settings { names, is_anonymous, .. } = &app.settings;
        let mut access = AccessRules::new(names.clone(), *is_anonymous, app.node.views());
        access.sessions = (port == Port::Control).then(|| Arc::clone(&app.sessions));
        router(port, access)
            .layer(Extension(Arc::clone(&audit)))
            .layer(Extension(Arc::clone(&proxies)))
            .layer(Extension(Arc::clone(&locator)))
            .layer(Extension(Arc::clone(&metrics)))
            .layer(Extension(Arc::new(OverviewSlots::default())))
            .layer(map_response(complete_error))
            .layer(map_response(protect_response))
            .layer(from_fn_with_state(Arc::clone(&metrics), measure))
            .with_state(Arc::clone(&app))
    };
    let control = make_router(Port::Control)
        .layer(map_response_with_state(Arc::clone(&app), name_authorities));
    let admins = serve_admins(
        listeners.admin,
        control.clone(),
        Arc::clone(&audit),
        tasks.clone(),
        shutdown.clone(),
    );
    tasks.spawn(admins);
    for (socket, tls, router) in [
        (listeners.control, Some(listeners.tls), control),
        (listeners.status, None, make_router(Port::Status)),
        (listeners.locator, None, make_router(Port::Locator)),
    ] {
        let audit = Arc::clone(&audit);
        tasks.spawn(serve_port(socket, tls, router, audit, tasks.clone(), shutdown.clone()));
    }
    Server { app, metrics, proxies, tasks }
}

/// Connections to one port.
const CONNECTIONS_MAX: usize = 10_000;
const CONNECTION_SETTINGS: HttpSettings = HttpSettings {
    is_proxy: false,
    session_protocol: None,
    head_bytes_max: 16 * 1024,
    headers_max: 64,
    head_time_max: Duration::from_secs(10),
    stall_time_max: Duration::from_secs(14),
    shutdown_time_max: Duration::from_secs(5),
};
const CONTROL_SETTINGS: HttpSettings =
    HttpSettings { session_protocol: Some(SESSION_PROTOCOL), ..CONNECTION_SETTINGS };

/// Until a caller has said whether it speaks TLS, and until both have agreed on a key.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// Answers the requests to one port until the shutdown begins.
async fn serve_port(
    socket: TcpListener,
    tls: Option<Tls>,
    router: Router,
    audit: Arc<dyn AuditLog>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
) {
    let listener = Listener {
        socket,
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        when_full: WhenFull::Refuse,
        tasks,
        shutdown: shutdown.clone(),
    };
    let serve = |socket: TcpStream, source| {
        let (router, tls, shutdown) = (router.clone(), tls.clone(), shutdown.clone());
        async move {
            let ends = Ends { source, destination: socket.local_addr()? };
            let Some(tls) = tls else {
                let connection = Connection { ends, transport: Transport::Plain };
                return answer(socket, &CONNECTION_SETTINGS, connection, router, shutdown).await;
            };
            // When the daemon stops, a caller that has said nothing yet gets the time for one request.
            let first = shutdown.run_until_cancelled(speaks_tls(&socket));
            if let Some(Ok(true)) = timeout(HANDSHAKE_TIME_MAX, first).await? {
                let socket = timeout(HANDSHAKE_TIME_MAX, tls.acceptor().accept(socket)).await;
                let socket = socket.map_err(|_| SlowRequest)??;
                let connection = Connection { ends, transport: Transport::Tls };
                return answer(socket, &CONTROL_SETTINGS, connection, router, shutdown).await;
            }
            let connection = Connection { ends, transport: Transport::Plain };
            answer(socket, &CONTROL_SETTINGS, connection, router, shutdown).await
        }
    };
    let serve_and_record = |socket, source: SocketAddr| {
        let audit = Arc::clone(&audit);
        serve(socket, source).inspect_err(move |error: &ConnectionError| {
            if error.is::<SlowRequest>() {
                let from = source.ip().to_canonical();
                let author = Author::anyone(from, "incomplete request", random_id());
                audit.record_refusal(author, "slow", error.to_string());
            }
        })
    };
    listener.run(serve_and_record).await;
}

/// Connections of administrators of this machine.
const ADMIN_CONNECTIONS_MAX: usize = 100;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers administrators of this machine until the shutdown begins.
async fn serve_admins(
    socket: AdminSocket,
    router: Router,
    audit: Arc<dyn AuditLog>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
) {
    // Such a connection has no addresses.
    let here = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let ends = Ends { source: here, destination: here };
    let connections = Arc::new(Semaphore::new(ADMIN_CONNECTIONS_MAX));
    let accept_all = || async {
        loop {
            let permit = Arc::clone(&connections).acquire_owned().await;
            let permit = permit.expect("the semaphore of connections is never closed");
            let accepted = socket.listener.accept().await;
            let accepted = accepted.and_then(|(caller, _)| Ok((caller.peer_cred()?.uid(), caller)));
            let (user, caller) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept an administrator, trying again");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            if user != 0 && user != socket.user {
                let author = Author::local(user, "connection to the socket", random_id());
                let reason = "the socket is only for root and the user of the daemon";
                audit.record_refusal(author, "socket", reason.to_owned());
                continue;
            }
            let connection = Connection { ends, transport: Transport::Socket { user } };
            let answered =
                answer(caller, &CONTROL_SETTINGS, connection, router.clone(), shutdown.clone());
            tasks.spawn(async move {
                if let Err(error) = answered.await {
                    tracing::debug!(error, user, "connection ended early");
                }
                drop(permit);
            });
        }
    };
    shutdown.run_until_cancelled(supervised("control-socket", accept_all)).await;
}

/// Answers the requests of one connection.
async fn answer<S>(
    socket: S,
    settings: &'static HttpSettings,
    connection: Connection,
    router: Router,
    shutdown: CancellationToken,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let handler = |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(connection);
        let response = router.clone().call(request.map(Body::new));
        async move { response.await.unwrap_or_else(|never| match never {}) }
    };
    serve_http(socket, settings, shutdown, handler).await
}
