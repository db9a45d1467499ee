//! Applies routing table updates to the ingress. An update is reported as applied once the
//! instances that it removes have finished their in-flight requests.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{
    FieldName, ForwardAuth, InstanceId, ProjectName, RateLimit, RouteOptions, SortedMap, SortedSet,
    SpecName, service_spec_name,
};
use conduct_routing::{EndpointId, Limiter, RequestPattern, RouteMatch, Router, RoutingTable};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::activity::Activity;
use crate::instances::{Dialer, Instance, Instances, Responsiveness};
use crate::metrics::{Meter, Metrics};
use crate::outliers::{InstanceStats, Peers, review};
use crate::settings::Settings;
use crate::verification::{Backend, ProcessId};

/// How often to check whether removed instances have finished their in-flight requests.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often to close expired idle connections and probe unresponsive instances.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

/// A versioned routing configuration for the ingress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Routing {
    pub version: u64,
    pub table: RoutingTable,
    pub backends: SortedMap<SocketAddr, Backend>,
    /// Whether the daemon that computed the routes has exited. The ingress then verifies all
    /// instances itself. It cannot learn about replacements, so its status page reports this node
    /// as unhealthy as soon as all known instances of a route are failing.
    pub is_stale: bool,
    pub node: NodeRouting,
}

/// The part of the routing configuration that does not depend on instances.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRouting {
    /// The reason why load balancers should avoid this node, if any. Requests are still served.
    pub problem: Option<String>,
    /// Thumbprint of the cluster's ACME account key, which lets any node respond to any HTTP-01
    /// challenge.
    pub acme_thumbprint: String,
    /// Host names whose ACME challenges the ingress serves. A host can be listed before it has a
    /// route.
    pub domains: SortedSet<String>,
    /// IP addresses on which the public HTTP and HTTPS ports serve all routes. On the host's other
    /// addresses, these ports serve only the configured HTTPS domains.
    pub own_ips: SortedSet<IpAddr>,
    /// Maps each floating IP to whether it is currently moving to another node.
    pub floating: SortedMap<IpAddr, bool>,
    /// Percentage of new request traces to sample, or `None` if no destination for traces is
    /// configured.
    pub trace_percent: Option<u8>,
}

/// The ingress's [`Routing`] configuration together with its runtime state: connection pools, rate
/// limiters and request metrics.
#[derive(Default)]
pub(crate) struct Routes {
    /// Whether the first routing update has arrived. No requests are served until then.
    pub(crate) is_configured: bool,
    pub(crate) routing: Arc<Routing>,
    /// A cancellation token for each floating IP. Canceling it closes the client connections to
    /// that IP after their current request.
    pub(crate) closing: SortedMap<IpAddr, CancellationToken>,
    pub(crate) router: Router,
    pub(crate) auth: AuthIndex,
    /// Instances of each HTTP route, in the order of [`RoutingTable::http`].
    pub(crate) http: Vec<Instances>,
    pub(crate) tcp: SortedMap<NonZeroU16, Instances>,
    pub(crate) rate_limiters: SortedMap<SpecName, Arc<ServiceRateLimiter>>,
    pub(crate) meters: SortedMap<SocketAddr, Arc<Meter>>,
    /// Tracks whether each service endpoint usually responds quickly. This history is kept when the
    /// endpoint's instances are replaced.
    responsiveness: SortedMap<EndpointId, Arc<Responsiveness>>,
    instances: SortedMap<SocketAddr, Arc<Instance>>,
}

/// Rate limiter of a service. Its state survives routing updates as long as the limit is unchanged.
#[derive(Debug)]
pub(crate) struct ServiceRateLimiter {
    limit: RateLimit,
    since: Instant,
    limiter: Mutex<Limiter>,
}

impl ServiceRateLimiter {
    /// Checks a request against the rate limit. If the limit is exceeded, returns how long the
    /// client must wait before retrying.
    pub(crate) fn admit(&self, client: IpAddr) -> Result<(), Duration> {
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.admit(self.since.elapsed(), &self.limit, client)
    }
}

#[derive(Clone)]
pub(crate) struct UpdateContext {
    pub(crate) settings: Settings,
    pub(crate) threads: usize,
    pub(crate) dialer: Dialer,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) activity: Arc<Activity>,
}

/// Applies routing updates until the channel closes.
pub(crate) async fn apply_updates(
    mut routing: watch::Receiver<Option<Arc<Routing>>>,
    routes: watch::Sender<Arc<Routes>>,
    applied: watch::Sender<u64>,
    context: UpdateContext,
    shutdown: CancellationToken,
) {
    let UpdateContext { settings, threads, dialer, metrics, activity } = context;
    let Settings { limits, status_port, .. } = settings;
    let mut instances: SortedMap<SocketAddr, Arc<Instance>> = SortedMap::new();
    // Removed instances, each with its drain deadline.
    let mut draining: Vec<(Arc<Instance>, Instant)> = Vec::new();
    let mut groups = Vec::new();
    let mut version = 0;
    routing.mark_changed();
    let mut maintenance = pin!(activity.tick(MAINTENANCE_INTERVAL));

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
                let desired = new.table.instances();
                for address in &desired {
                    let create = || Arc::new(Instance::new(*address, dialer.clone(), threads));
                    let instance = instances.entry(*address).or_insert_with(create);
                    let backend = new.backends.get(address).copied();
                    let unsupervised = backend.filter(|backend| new.is_stale || !backend.has_daemon);
                    instance.require_verification(unsupervised, status_port);
                    if routes.borrow().instance_id(address) != backend.map(|own| own.process.instance) {
                        instance.score.reset();
                    }
                }
                groups = group_peers(&new.table, &instances);
                let next = Routes::new(&new, &instances, &routes.borrow(), &metrics, &shutdown);
                routes.send_replace(Arc::new(next));
                let deadline = Instant::now() + limits.drain_time_max;
                instances.retain(|address, instance| {
                    let is_desired = desired.contains(address);
                    if !is_desired {
                        instance.remove();
                        if instance.has_requests() {
                            let probe = Arc::clone(instance).probe_removed(instance.host_address(&settings));
                            spawn_once("ingress-probe", probe);
                        }
                        draining.push((Arc::clone(instance), deadline));
                    }
                    is_desired
                });
            }
            () = tokio::time::sleep(DRAIN_POLL_INTERVAL), if !draining.is_empty() => {}
            _ = &mut maintenance => {
                maintenance.set(activity.tick(MAINTENANCE_INTERVAL));
                groups.iter().for_each(|peers| review(peers));
                for instance in instances.values() {
                    instance.close_idle_connections(limits.unused_time_max);
                    instance.probe_if_silent(instance.host_address(&settings));
                }
            }
        }

        let now = Instant::now();
        draining.retain(|(instance, deadline)| instance.has_requests() && *deadline > now);
        if draining.is_empty() && *applied.borrow() != version {
            applied.send_replace(version);
        }
    }
}

impl Routes {
    /// Returns the spec ID under which an instance's requests are counted, or `None` if they are
    /// not counted. Requests to a plain bundle are counted only for rollouts and autoscaling.
    pub(crate) fn spec_at(&self, instance: SocketAddr) -> Option<&str> {
        Some(&self.routing.table.specs.get(&instance)?.0)
    }

    pub(crate) fn options(&self, route: usize) -> &RouteOptions {
        self.routing.table.http[route].rule.options()
    }

    pub(crate) fn project(&self, route: usize) -> &ProjectName {
        &self.routing.table.http[route].project
    }

    /// Returns the address of each instance of a route, and the process behind it if that is known.
    pub(crate) fn processes(&self, route: usize) -> Vec<(SocketAddr, Option<ProcessId>)> {
        let Routing { table, backends, .. } = &*self.routing;
        let addresses = table.http[route].instances.iter();
        addresses
            .map(|address| (*address, backends.get(address).map(|backend| backend.process)))
            .collect()
    }

    /// Returns whether a request matches the same rule as in `old`, with no additional protection.
    pub(crate) fn has_same_rules(
        &self,
        new_match: &RouteMatch,
        old: &Routes,
        old_match: &RouteMatch,
    ) -> bool {
        let is_same = |new_route: usize, old_route: usize| {
            let now = &self.routing.table.http[new_route];
            let before = &old.routing.table.http[old_route];
            now.endpoint == before.endpoint && now.rule == before.rule
        };
        let was_checked =
            |route: &usize| old_match.protected.iter().any(|checked| is_same(*route, *checked));
        let service = &self.http[new_match.route].endpoint.service;

        is_same(new_match.route, old_match.route)
            && new_match.protected.iter().all(was_checked)
            && self.auth.identity_headers(service) == old.auth.identity_headers(service)
    }

    fn new(
        routing: &Arc<Routing>,
        instances: &SortedMap<SocketAddr, Arc<Instance>>,
        previous: &Routes,
        metrics: &Metrics,
        shutdown: &CancellationToken,
    ) -> Routes {
        let previous_score =
            |id: &EndpointId| previous.responsiveness.get(id).cloned().unwrap_or_default();
        let responsiveness: SortedMap<EndpointId, Arc<Responsiveness>> =
            routing.table.endpoints.iter().map(|id| (id.clone(), previous_score(id))).collect();

        let build_upstream = |route: String,
                              endpoint: &EndpointId,
                              addresses: &SortedSet<SocketAddr>| {
            let build_group = |addresses: Vec<SocketAddr>| {
                let known = addresses.iter().filter_map(|address| instances.get(address));
                Instances::new(endpoint.clone(), known.cloned().collect())
            };
            let mut upstream = build_group(addresses.iter().copied().collect());
            let specs = routing.table.split(addresses).into_iter();
            upstream.specs = specs.map(|(buckets, part)| (buckets, build_group(part))).collect();
            upstream.responsiveness = responsiveness.get(endpoint).cloned().unwrap_or_default();
            upstream.route = route.into();
            upstream.is_sticky = routing.table.is_sticky(addresses);
            upstream.is_awaited = addresses.is_empty() && routing.table.awaited.contains(endpoint);
            upstream
        };

        let RoutingTable { http, tcp, .. } = &routing.table;
        let closing = routing.node.floating.iter().map(|(ip, is_leaving)| {
            let known =
                previous.closing.get(ip).filter(|token| *is_leaving || !token.is_cancelled());
            let token = known.cloned().unwrap_or_else(|| shutdown.child_token());
            if *is_leaving {
                token.cancel();
            }
            (*ip, token)
        });

        let http = http.iter().map(|route| {
            build_upstream(
                RequestPattern(&route.rule).to_string(),
                &route.endpoint,
                &route.instances,
            )
        });
        let tcp = tcp.iter().map(|(port, route)| {
            (*port, build_upstream(format!("port {port}"), &route.endpoint, &route.instances))
        });
        let rate_limiters = routing.table.rate_limits.iter().map(|(service, &limit)| {
            let new = || {
                Arc::new(ServiceRateLimiter {
                    limit,
                    since: Instant::now(),
                    limiter: Mutex::default(),
                })
            };
            (
                service.clone(),
                previous
                    .rate_limiters
                    .get(service)
                    .filter(|limiter| limiter.limit == limit)
                    .map_or_else(new, Arc::clone),
            )
        });

        Routes {
            rate_limiters: rate_limiters.collect(),
            meters: metrics.meters(&routing.table),
            router: Router::new(&routing.table),
            auth: AuthIndex::new(&routing.table),
            http: http.collect(),
            tcp: tcp.collect(),
            is_configured: true,
            routing: Arc::clone(routing),
            closing: closing.collect(),
            responsiveness,
            instances: instances.clone(),
        }
    }

    fn instance_id(&self, address: &SocketAddr) -> Option<InstanceId> {
        Some(self.routing.backends.get(address)?.process.instance)
    }

    pub(crate) fn take_instance_stats(&self) -> Vec<(InstanceId, InstanceStats)> {
        let stats = self.instances.iter().filter_map(|(address, instance)| {
            let stats = instance.score.take_stats();
            (stats != InstanceStats::default()).then_some((self.instance_id(address)?, stats))
        });
        stats.collect()
    }
}

/// Tells each instance which others it is compared with, and returns these groups.
fn group_peers(
    table: &RoutingTable,
    instances: &SortedMap<SocketAddr, Arc<Instance>>,
) -> Vec<Peers> {
    let http = table.http.iter().map(|route| (&route.endpoint, &route.instances));
    let tcp = table.tcp.values().map(|route| (&route.endpoint, &route.instances));
    let mut groups: SortedMap<_, SortedSet<&SocketAddr>> = SortedMap::new();
    for (endpoint, addresses) in http.chain(tcp) {
        for address in addresses {
            groups.entry((endpoint, table.services.get(address))).or_default().insert(address);
        }
    }

    let share = |addresses: SortedSet<&SocketAddr>| {
        let members = Vec::from_iter(addresses.into_iter().filter_map(|own| instances.get(own)));
        let peers: Peers = members.iter().map(|member| Arc::clone(&member.score)).collect();
        members.iter().for_each(|member| *lock(&member.peers) = Arc::clone(&peers));
        review(&peers);
        (peers.len() > 1).then_some(peers)
    };
    groups.into_values().filter_map(share).collect()
}

/// Headers that their receiver verifies, so clients may send them even if they are in `copy_headers`.
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "cookie"];

/// The parts of a routing table that forward authentication needs.
#[derive(Default)]
pub(crate) struct AuthIndex {
    /// The routes of each authentication service, keyed by project and spec name.
    services: SortedMap<(ProjectName, String), Vec<usize>>,
    identity_headers: SortedMap<SpecName, SortedSet<FieldName>>,
}

impl AuthIndex {
    fn new(table: &RoutingTable) -> AuthIndex {
        let mut index = AuthIndex::default();
        for route in &table.http {
            let Some(auth) = &route.rule.options().forward_auth else { continue };
            index.services.insert(service_key(&route.project, auth), Vec::new());
            let names = auth
                .copy_headers
                .iter()
                .filter(|name| !CREDENTIAL_HEADERS.contains(&name.as_str()));
            index
                .identity_headers
                .entry(route.endpoint.service.clone())
                .or_default()
                .extend(names.cloned());
        }

        if !index.services.is_empty() {
            for (position, route) in table.http.iter().enumerate() {
                let key = (route.project.clone(), route.endpoint.service.to_string());
                if let Some(routes) = index.services.get_mut(&key) {
                    routes.push(position);
                }
            }
        }
        index
    }

    pub(crate) fn service_routes(
        &self,
        project: &ProjectName,
        auth: &ForwardAuth,
    ) -> Option<&[usize]> {
        self.services.get(&service_key(project, auth)).map(Vec::as_slice)
    }

    /// Returns the headers that `bundle` trusts to identify the user. Clients must not set them on
    /// any of its routes, because the application cannot tell which route a request took.
    pub(crate) fn identity_headers(&self, service: &SpecName) -> Option<&SortedSet<FieldName>> {
        self.identity_headers.get(service)
    }
}

fn service_key(project: &ProjectName, auth: &ForwardAuth) -> (ProjectName, String) {
    (project.clone(), service_spec_name(project.as_str(), &auth.service))
}
