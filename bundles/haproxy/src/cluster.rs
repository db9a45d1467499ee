//! Follows the routes of the cluster, and reports to the node which of them HAProxy has applied.

use std::net::SocketAddr;
use std::time::Duration;

use conduct_api::{RequestCount, Routes, TrafficReport};
use conduct_client::{Client, ClientError};
use conduct_haproxy::changes::ServerName;
use conduct_haproxy::config::server_name;
use conduct_model::{Acl, RateLimit, SortedMap, System};
use conduct_routing::{EndpointId, ExposedEndpoint, Share};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::process::AdminSocket;

/// Pause before the node is asked again after a failure. It doubles each time.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The node forgets a proxy that is silent for twice as long.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(500);

/// What bundles expose.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Exposed {
    /// The node's name for this state of the routes.
    pub(crate) routing: String,
    pub(crate) endpoints: Vec<ExposedEndpoint>,
}

/// Publishes every state of the routes. The last one stays while the node does not answer.
pub(crate) async fn follow_routes(client: Client, exposed: watch::Sender<Option<Exposed>>) {
    let mut pause = RETRY_PAUSE;
    loop {
        match follow_until_end(&client, &exposed).await {
            Ok(()) => pause = RETRY_PAUSE,
            Err(error) => tracing::warn!("could not follow the routes of the cluster: {error}"),
        }
        sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

async fn follow_until_end(
    client: &Client,
    exposed: &watch::Sender<Option<Exposed>>,
) -> Result<(), ClientError> {
    // Opened before the first look, so that no change between both is missed.
    let mut changes = client.route_changes().await?;
    loop {
        let new = Some(Exposed::from(client.routes().await?));
        exposed.send_if_modified(|known| {
            let is_changed = *known != new;
            *known = new;
            is_changed
        });
        if changes.next().await?.is_none() {
            return Ok(());
        }
    }
}

/// Reports the applied state again and again. The node waits for it before it stops an instance.
pub(crate) async fn report_applied(
    client: Client,
    proxy: String,
    mut applied: watch::Receiver<Option<String>>,
) {
    loop {
        let routing = applied.borrow_and_update().clone();
        if let Some(routing) = routing
            && let Err(error) = client.routes_applied(&proxy, &routing).await
        {
            // A restarted node uses other names, and publishes them in a moment.
            tracing::debug!("could not report the applied routes: {error}");
        }
        if let Ok(Err(_)) = timeout(REPORT_INTERVAL, applied.changed()).await {
            return;
        }
    }
}

/// Reports how the releases of rollouts answer, from the statistics of HAProxy.
pub(crate) async fn report_traffic(
    client: Client,
    socket: AdminSocket,
    exposed: watch::Receiver<Option<Exposed>>,
) {
    let mut before: Option<SortedMap<ServerName, RequestCount>> = None;
    loop {
        sleep(TRAFFIC_INTERVAL).await;
        let mut bundles = SortedMap::new();
        for endpoint in
            exposed.borrow().iter().flat_map(|it| &it.endpoints).filter(|it| it.share.is_some())
        {
            bundles.extend(
                endpoint.instances.iter().map(|it| (server_name(*it), endpoint.bundle_id.clone())),
            );
        }
        let totals = match bundles.is_empty() {
            true => None,
            // The applier reports a process that does not answer.
            false => socket.traffic().await.ok(),
        };
        let mut reports: SortedMap<String, RequestCount> = SortedMap::new();
        for (server, total) in totals.iter().flatten() {
            let Some((bundle, before)) = bundles.get(&server.name).zip(before.as_ref()) else {
                continue;
            };
            // A reload sets all counters to 0.
            let known = before
                .get(server)
                .filter(|it| it.requests <= total.requests)
                .copied()
                .unwrap_or_default();
            let report = reports.entry(bundle.clone()).or_default();
            report.requests += total.requests - known.requests;
            report.errors += total.errors.saturating_sub(known.errors);
        }
        before = totals;
        reports.retain(|_, it| it.requests > 0);
        if !reports.is_empty()
            && let Err(error) = client.report_traffic(&TrafficReport(reports)).await
        {
            tracing::warn!("could not report the requests to releases: {error}");
        }
    }
}

impl From<Routes> for Exposed {
    /// Leaves out endpoints that only a newer version understands.
    fn from(routes: Routes) -> Exposed {
        let read = |endpoint: conduct_api::ExposedEndpoint| match exposed_endpoint(&endpoint) {
            Ok(exposed) => Some(exposed),
            Err(error) => {
                let conduct_api::ExposedEndpoint { bundle_id, endpoint, .. } = endpoint;
                tracing::warn!(bundle_id, endpoint, "could not expose an endpoint: {error:#}");
                None
            }
        };
        let endpoints = routes.endpoints.into_iter().filter_map(read).collect();
        Exposed { routing: routes.routing, endpoints }
    }
}

fn exposed_endpoint(endpoint: &conduct_api::ExposedEndpoint) -> anyhow::Result<ExposedEndpoint> {
    let instances = endpoint.servers.iter();
    Ok(ExposedEndpoint {
        id: EndpointId {
            bundle: endpoint.bundle_name.parse()?,
            endpoint: endpoint.endpoint.parse()?,
        },
        bundle_id: endpoint.bundle_id.clone(),
        system: System {
            name: endpoint.system.parse()?,
            version: endpoint.system_version.parse()?,
        },
        replica_of: endpoint.replica_of.clone(),
        loaded_at: endpoint.loaded_at.0,
        acls: endpoint.acls.iter().map(Acl::try_from).collect::<Result<_, _>>()?,
        instances: instances.map(|server| SocketAddr::new(server.host, server.port)).collect(),
        is_wanted: endpoint.is_wanted,
        is_awaited: false,
        rate_limit: endpoint
            .rate_limit
            .as_ref()
            .map(|it| RateLimit { per_client: it.per_client, per_service: it.per_service }),
        share: endpoint.share.map(|it| Share {
            numbers: it.numbers.map(|[start, end]| start..end),
            is_sticky: it.is_sticky,
        }),
    })
}
