//! The servers of this node: its three HTTP ports, and the sockets for administrators.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use axum::middleware::{from_fn_with_state, map_response, map_response_with_state};
use axum::{Extension, Router};
use conduct_access::check::{AccessRules, protect_response};
use conduct_access::identity::Keyring;
use conduct_access::keys::name_authorities;
use conduct_access::sessions::Sessions;
use conduct_admin::nodes::admin::{self, AdminServer};
use conduct_api::SESSION_PROTOCOL;
use conduct_base::app::{App, Shared};
use conduct_base::audit::log::Audit;
use conduct_base::caller::{Author, Connection, Transport};
use conduct_base::error::complete_error;
use conduct_base::node::random_id;
use conduct_base::peer_server::PeerServer;
use conduct_base::settings::Settings;
use conduct_base::setup::Setup;
use conduct_base::sockets::{CONTROL_SOCKET, Sockets, async_listener};
use conduct_io::listener::proxy_protocol::Ends;
use conduct_io::listener::{
    ConnectionError, HttpSettings, Listener, SlowRequest, WhenFull, serve_http,
};
use conduct_io::tasks::supervised;
use conduct_io::tls::{Tls, speaks_tls};
use conduct_observe::metrics::{Metrics, measure};
use futures_util::TryFutureExt as _;
use hyper::body::Incoming;
use nix::unistd::geteuid;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;

use crate::routes::{Port, router};

/// How long callers may take to get their answers when the daemon ends.
const ANSWERS_TIME_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Servers {
    pub(crate) app: App,
    tasks: TaskTracker,
    admin: AdminServer,
}

impl Servers {
    /// Also starts the tasks of the features.
    pub(crate) fn start(
        setup: Setup,
        peer_server: &PeerServer,
        sockets: &Sockets,
    ) -> anyhow::Result<Servers> {
        let admin = admin::serve(&setup.app)?;
        let Shared { settings, stopping, .. } = &setup.app;
        let tls = match settings.control_tls.as_slice() {
            [] => setup.app.part::<Keyring>().tls(),
            // It ends with the daemon, and nobody has to wait for it.
            files => conduct_io::tls::watch(files, &TaskTracker::new(), stopping.clone())?,
        };
        let path = settings.state_dir.join(CONTROL_SOCKET);
        let for_admins =
            admin::listen(&path).with_context(|| format!("could not open {}", path.display()))?;
        let control = async_listener(&sockets.control)?;
        let status = async_listener(&sockets.status)?;
        let locator = async_listener(&sockets.locator)?;

        let (app, tasks) = (setup.finish(peer_server), TaskTracker::new());
        let (node, settled) = (app.node.clone(), app.settled.clone());
        tasks.spawn(async move {
            node.settled().await;
            settled.cancel();
        });
        let api = make_router(&app, Port::Control)
            .layer(map_response_with_state(app.clone(), name_authorities));
        let (audit, stopping) = (app.audit(), &app.stopping);
        tasks.spawn(serve_admins(
            for_admins,
            api.clone(),
            audit.clone(),
            tasks.clone(),
            stopping.clone(),
        ));
        for (socket, tls, router) in [
            (control, Some(tls), api),
            (status, None, make_router(&app, Port::Status)),
            (locator, None, make_router(&app, Port::Locator)),
        ] {
            tasks.spawn(serve_port(
                socket,
                tls,
                router,
                audit.clone(),
                tasks.clone(),
                stopping.clone(),
            ));
        }
        Ok(Servers { app, tasks, admin })
    }

    /// Accepts no more callers, and waits until the others have their answers.
    pub(crate) async fn stop(&self) {
        self.app.stopping.cancel();
        self.tasks.close();
        if timeout(ANSWERS_TIME_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!("some callers got no answer within the {ANSWERS_TIME_MAX:?} of a stop");
        }
    }

    /// After the node has ended: administrators are told how.
    pub(crate) async fn finish(self) {
        self.app.stopping.cancel();
        admin::remove_socket(&self.app.settings.state_dir.join(CONTROL_SOCKET));
        self.admin.finish().await;
    }
}

fn make_router(app: &App, port: Port) -> Router {
    let Settings { control_names, is_anonymous, .. } = &app.settings;
    let mut access = AccessRules::new(control_names.clone(), *is_anonymous, app.node.views());
    access.sessions = (port == Port::Control).then(|| Arc::clone(app.part::<Sessions>()));
    access.range = (port != Port::Control).then_some(app.settings.network_range);
    router(port, access)
        .layer(Extension(app.audit().clone()))
        .layer(map_response(complete_error))
        .layer(map_response(protect_response))
        .layer(from_fn_with_state(Arc::clone(app.part::<Metrics>()), measure))
        .with_state(app.clone())
}

/// Connections to one port.
const CONNECTIONS_MAX: usize = 10_000;
const CONNECTION_SETTINGS: HttpSettings = HttpSettings {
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
    audit: Audit,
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
        let audit = audit.clone();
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
    socket: UnixListener,
    router: Router,
    audit: Audit,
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
            let accepted = socket.accept().await;
            let accepted = accepted.and_then(|(caller, _)| Ok((caller.peer_cred()?.uid(), caller)));
            let (user, caller) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "could not accept an administrator, trying again");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            if user != 0 && user != geteuid().as_raw() {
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
