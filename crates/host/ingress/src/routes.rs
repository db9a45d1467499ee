//! The routing that is applied, and the report that it is.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conduct_io::tasks::spawn_once;
use conduct_model::{BundleName, RateLimit, RouteOptions, SortedMap, SortedSet, SystemName};
use conduct_routing::{EndpointId, Limiter, Router, RoutingTable};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::activity::Activity;
use crate::instances::{Dialer, Instance, Instances, Promptness};
use crate::metrics::{Meter, Metrics};
use crate::settings::Settings;

/// Between two looks at whether removed instances have answered their last requests.
const DRAIN_CHECK: Duration = Duration::from_millis(5);
/// Between two looks for connections that were unused for too long, and for silent instances.
const UNUSED_CHECK: Duration = Duration::from_millis(500);

/// Where requests go from now on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Routing {
    pub version: u64,
    pub table: RoutingTable,
    /// Why load balancers should use other nodes. Requests are served all the same.
    pub problem: Option<String>,
    /// Of the cluster's account with its authority. With it, any node answers any challenge of ACME.
    pub acme_thumbprint: String,
    /// The hosts whose challenges it answers. A host can be here before it has a route.
    pub domains: SortedSet<String>,
    /// At other addresses, a public port serves only domains.
    pub own_ips: SortedSet<IpAddr>,
    /// Each floating address, with whether it moves to another node now.
    pub floating: SortedMap<IpAddr, bool>,
    /// The share of new traces that is recorded, if a log target wants traces.
    pub trace_percent: Option<u8>,
}

/// A routing with connections to its instances.
#[derive(Default)]
pub(crate) struct Routes {
    /// Until the first routing has come, nothing is served.
    pub(crate) is_configured: bool,
    pub(crate) routing: Arc<Routing>,
    /// For each floating address: its connections end after their present request.
    pub(crate) closing: SortedMap<IpAddr, CancellationToken>,
    pub(crate) router: Router,
    /// In the order of [`RoutingTable::http`].
    pub(crate) http: Vec<Instances>,
    pub(crate) tcp: SortedMap<NonZeroU16, Instances>,
    pub(crate) limits: SortedMap<BundleName, Arc<ServiceLimit>>,
    pub(crate) meters: SortedMap<SocketAddr, Arc<Meter>>,
    /// It outlives the instances of an endpoint.
    promptness: SortedMap<EndpointId, Arc<Promptness>>,
}

/// It keeps its counts while routes change, as long as the limit is the same.
#[derive(Debug)]
pub(crate) struct ServiceLimit {
    limit: RateLimit,
    since: Instant,
    limiter: Mutex<Limiter>,
}

impl ServiceLimit {
    /// Counts a request, or says how long the client has to wait.
    pub(crate) fn admit(&self, client: IpAddr) -> Result<(), Duration> {
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.admit(self.since.elapsed(), &self.limit, client)
    }
}

/// Applies each new routing, as long as one can come.
pub(crate) async fn follow(
    mut routing: watch::Receiver<Option<Arc<Routing>>>,
    routes: watch::Sender<Arc<Routes>>,
    applied: watch::Sender<u64>,
    (settings, threads, dialer): (Settings, usize, Dialer),
    (metrics, activity): (Arc<Metrics>, Arc<Activity>),
    shutdown: CancellationToken,
) {
    let Settings { limits, status_port, .. } = settings;
    let mut instances: SortedMap<SocketAddr, Arc<Instance>> = SortedMap::new();
    // Instances that left the routing, and until when their last requests are waited for.
    let mut draining: Vec<(Arc<Instance>, Instant)> = Vec::new();
    let mut version = 0;
    routing.mark_changed();
    let mut next_look = pin!(activity.pause(UNUSED_CHECK));
    loop {
        tokio::select! {
            changed = routing.changed() => {
                if changed.is_err() {
                    return;
                }
                let Some(new) = routing.borrow_and_update().clone() else {
                    continue;
                };
                version = new.version;
                let wanted = new.table.instances();
                for address in &wanted {
                    let new = || Arc::new(Instance::new(*address, dialer.clone(), threads));
                    instances.entry(*address).or_insert_with(new);
                }
                let next = Routes::new(&new, &instances, &routes.borrow(), (&metrics, &shutdown));
                routes.send_replace(Arc::new(next));
                let until = Instant::now() + limits.drain_time_max;
                instances.retain(|address, instance| {
                    let stays = wanted.contains(address);
                    if !stays {
                        instance.remove();
                        if instance.has_requests() {
                            let probe = Arc::clone(instance).probe_removed(status_port);
                            spawn_once("ingress-probe", probe);
                        }
                        draining.push((Arc::clone(instance), until));
                    }
                    stays
                });
            }
            () = tokio::time::sleep(DRAIN_CHECK), if !draining.is_empty() => {}
            _ = &mut next_look => {
                next_look.set(activity.pause(UNUSED_CHECK));
                for instance in instances.values() {
                    instance.close_unused(limits.unused_time_max);
                    instance.probe_if_silent(status_port);
                }
            }
        }
        let now = Instant::now();
        draining.retain(|(instance, until)| instance.has_requests() && *until > now);
        if draining.is_empty() && *applied.borrow() != version {
            applied.send_replace(version);
        }
    }
}

impl Routes {
    /// The id of an instance's bundle, if its requests are counted.
    pub(crate) fn release_at(&self, instance: SocketAddr) -> Option<&str> {
        Some(&self.routing.table.releases.get(&instance)?.0)
    }

    pub(crate) fn options(&self, route: usize) -> &RouteOptions {
        self.routing.table.http[route].rule.options()
    }

    pub(crate) fn project(&self, route: usize) -> &SystemName {
        &self.routing.table.http[route].project
    }

    fn new(
        routing: &Arc<Routing>,
        instances: &SortedMap<SocketAddr, Arc<Instance>>,
        before: &Routes,
        (metrics, shutdown): (&Metrics, &CancellationToken),
    ) -> Routes {
        let known = |id: &EndpointId| before.promptness.get(id).cloned().unwrap_or_default();
        let promptness: SortedMap<EndpointId, Arc<Promptness>> =
            routing.table.endpoints.iter().map(|id| (id.clone(), known(id))).collect();
        let behind = |endpoint: &EndpointId, addresses: &SortedSet<SocketAddr>| {
            let of = |addresses: Vec<SocketAddr>| {
                let known = addresses.iter().filter_map(|address| instances.get(address));
                Instances::new(endpoint.clone(), known.cloned().collect())
            };
            let mut all = of(addresses.iter().copied().collect());
            let releases = routing.table.split(addresses).into_iter();
            all.releases = releases.map(|(numbers, part)| (numbers, of(part))).collect();
            all.promptness = promptness.get(endpoint).cloned().unwrap_or_default();
            all.is_sticky = routing.table.is_sticky(addresses);
            all.is_awaited = addresses.is_empty() && routing.table.awaited.contains(endpoint);
            all
        };
        let RoutingTable { http, tcp, .. } = &routing.table;
        let closing = routing.floating.iter().map(|(ip, is_leaving)| {
            let known = before.closing.get(ip).filter(|it| *is_leaving || !it.is_cancelled());
            let token = known.cloned().unwrap_or_else(|| shutdown.child_token());
            if *is_leaving {
                token.cancel();
            }
            (*ip, token)
        });
        let http = http.iter().map(|route| behind(&route.endpoint, &route.instances));
        let tcp =
            tcp.iter().map(|(port, route)| (*port, behind(&route.endpoint, &route.instances)));
        let limits = routing.table.rate_limits.iter().map(|(service, &limit)| {
            let new = || {
                Arc::new(ServiceLimit { limit, since: Instant::now(), limiter: Mutex::default() })
            };
            (
                service.clone(),
                before
                    .limits
                    .get(service)
                    .filter(|it| it.limit == limit)
                    .map_or_else(new, Arc::clone),
            )
        });
        Routes {
            limits: limits.collect(),
            meters: metrics.meters(&routing.table),
            router: Router::new(&routing.table),
            http: http.collect(),
            tcp: tcp.collect(),
            is_configured: true,
            routing: Arc::clone(routing),
            closing: closing.collect(),
            promptness,
        }
    }
}
