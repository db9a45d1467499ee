//! How a service starts, tells its node that it is ready, and ends.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::http::HeaderValue;
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use conduct_bundle_lib::{Environment, log, started_or_exit, termination};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How long requests may go on after SIGTERM. The node sends SIGKILL later.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// An instance of one of the services.
pub struct Service {
    /// The name of the service, of its endpoint in `bundle.conf`, and of its program.
    pub name: &'static str,
    pub environment: Environment,
    /// Where others reach this instance.
    pub address: SocketAddr,
    /// The instances that were ready before this one.
    pub others: Vec<SocketAddr>,
    /// Is cancelled when the service ends. Streams must end with it.
    pub ending: CancellationToken,
    bind: SocketAddr,
}

impl Service {
    /// Reads the environment. Without a node, the service listens on loopback at `port`.
    ///
    /// # Errors
    /// If the variables of the endpoint are invalid.
    pub fn new(name: &'static str, port: u16) -> anyhow::Result<Service> {
        let environment = Environment::of_process();
        log::init(&environment);
        let endpoint = environment.endpoint(name)?;
        let alone = SocketAddr::from(([127, 0, 0, 1], port));
        let others = endpoint.iter().flat_map(|endpoint| &endpoint.others);
        Ok(Service {
            name,
            address: endpoint.as_ref().map_or(alone, |endpoint| endpoint.public),
            others: others.map(|other| other.address).collect(),
            ending: CancellationToken::new(),
            bind: endpoint.as_ref().map_or(alone, |endpoint| endpoint.bind),
            environment,
        })
    }

    /// Serves until SIGTERM, then finishes the requests that are open.
    ///
    /// # Errors
    /// If the address is in use, or the server fails.
    pub async fn run(self, routes: Router) -> anyhow::Result<()> {
        let name = self.name;
        // The first tag of a bundle is its version.
        let version = self.environment.tags().next().unwrap_or("dev");
        // Every response says which instance it came from.
        let served_by = HeaderValue::try_from(format!("{name} {version} {}", self.address))?;
        let add_served_by = move |mut response: Response| {
            let headers = response.headers_mut();
            headers.entry("x-served-by").or_insert(served_by.clone());
            std::future::ready(response)
        };
        let routes = routes
            .route("/health", get(|| std::future::ready("ok")))
            .layer(map_response(add_served_by));

        let termination = termination()?;
        let listener = TcpListener::bind(self.bind)
            .await
            .with_context(|| format!("could not listen at {}", self.bind))?;
        tracing::info!("{name} {version} listens at {}", self.bind);
        let ending = self.ending.clone();
        let server = axum::serve(listener, routes)
            .with_graceful_shutdown(async move { ending.cancelled().await });
        let server = tokio::spawn(server.into_future());

        // From here on the node sends callers, and starts the next instance.
        started_or_exit(&self.environment).await;
        let signal = termination.wait().await;
        tracing::info!("{name} ends: {signal}");
        self.ending.cancel();
        if let Ok(ended) = tokio::time::timeout(DRAIN_TIMEOUT, server).await {
            ended??;
        }
        Ok(())
    }
}
