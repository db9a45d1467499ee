//! Proxies: which endpoints they lead requests to, and which version of that each has applied.
//!
//! An instance is stopped only when no proxy sends requests to it any more. For this the node is told
//! which version of the routes all proxies have applied.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use conduct_access::claims::{acls_of, domain_rules, name_of_rule, read_acls, running};
use conduct_api::{Acl, Frame, Routes, ServerAddress, Timestamp, paths};
use conduct_base::app::{App, host_of, loaded_at};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::feed::Change;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_base::settings::Settings;
use conduct_io::tasks::spawn_blocking;
use conduct_model::runtime::{ClaimedName, Descriptor, Endpoint};
use conduct_model::{BundleId, SortedMap, SortedSet, Strategy, Transport};
use conduct_net::Sender;
use conduct_node::{Command, View};
use conduct_routing::{EndpointId, ExposedEndpoint, RoutingTable, Share};
use conduct_runtime::other_listener;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::ROUTES,
            list,
            "Lists all endpoints with rules for proxies, their ready instances, and what several \
             bundles claim. `routing` is the version of the list.",
        ),
        Route::get(
            Role::View,
            paths::ROUTE_CHANGES,
            events,
            "Reports `routesChanged` when the list has changed; `data` is its new version.",
        )
        .event_stream(),
        Route::put(
            Role::Deploy,
            paths::PROXY,
            apply,
            "A proxy on this node reports the version of the routes that it has applied. Instances \
             that are not in it any more are stopped after that, or after ten seconds. A proxy \
             reports at least every five seconds; after ten it counts as gone.",
        )
        .error(204, "Accepted")
        .error(400, "Not a valid name for a proxy")
        .error(409, "This node does not know this version: read the routes again")
        .error(429, "There are too many proxies"),
    ]
}

async fn list(app: App, caller: Caller) -> Result<Json<Routes>, ApiError> {
    app.settled.cancelled().await;
    let view = app.view().await?;
    let mut endpoints = exposed_endpoints(&view, false);
    let mut table = RoutingTable::new(&endpoints, &reserved_ports(&view, &app.settings));
    if !caller.sees_all() {
        endpoints.retain(|it| caller.sees(it.id.bundle.as_str()));
        table.clashes.retain(|it| endpoints.iter().any(|own| it.affects(own.id.bundle.as_str())));
    }
    let owners = view.owners();
    let running = view.bundles.values().filter(|it| !it.instances.is_empty());
    let running = running.filter_map(|it| it.descriptor.as_deref());
    let lost = running
        .filter(|it| caller.sees(&it.name))
        .flat_map(|it| owners.conflicts(it).into_iter().map(|(_, sentence)| sentence));
    let lost: SortedSet<String> = lost.collect();
    Ok(Json(Routes {
        routing: app.part::<Proxies>().name_of(view.routing_version),
        endpoints: endpoints.iter().map(render).collect(),
        clashes: table.clashes.iter().map(ToString::to_string).chain(lost).collect(),
    }))
}

fn render(exposed: &ExposedEndpoint) -> conduct_api::ExposedEndpoint {
    let servers = exposed
        .instances
        .iter()
        .map(|address| ServerAddress { host: address.ip(), port: address.port() });
    conduct_api::ExposedEndpoint {
        bundle_id: exposed.bundle_id.clone(),
        bundle_name: exposed.id.bundle.to_string(),
        system: exposed.system.name.to_string(),
        system_version: exposed.system.version.to_string(),
        replica_of: exposed.replica_of.clone(),
        loaded_at: Timestamp(exposed.loaded_at),
        endpoint: exposed.id.endpoint.to_string(),
        acls: exposed.acls.iter().map(|it| Acl::from(it).masked()).collect(),
        servers: servers.collect(),
        is_wanted: exposed.is_wanted,
        rate_limit: exposed.rate_limit.map(|it| conduct_api::RateLimit {
            id: String::new(),
            per_client: it.per_client,
            per_service: it.per_service,
        }),
        share: exposed.share.as_ref().map(|it| conduct_api::Share {
            numbers: it.numbers.as_ref().map(|it| [it.start, it.end]),
            is_sticky: it.is_sticky,
        }),
    }
}

async fn events(app: App, headers: HeaderMap) -> Result<Response, ApiError> {
    let proxies = Arc::clone(app.part::<Proxies>());
    app.feed.follow(&headers, move |change| match change {
        Change::Routing(version) => {
            vec![Frame::event("routesChanged", proxies.name_of(*version))]
        }
        _ => Vec::new(),
    })
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct AppliedQuery {
    /// The version that the proxy has applied
    routing: String,
}

async fn apply(
    app: App,
    caller: Caller,

    Path(proxy): Path<String>,
    Query(applied): Query<AppliedQuery>,
) -> Result<StatusCode, ApiError> {
    caller.check_sees_all()?;
    let newest = app.view().await?.routing_version;
    app.part::<Proxies>().report(&proxy, &applied.routing, newest)?;
    Ok(StatusCode::NO_CONTENT)
}

/// All endpoints that callers outside the cluster can reach, without rules that other systems own.
/// An instance has its host port there, unless it has none or the caller `is_in_network`.
pub(crate) fn exposed_endpoints(view: &View, is_in_network: bool) -> Vec<ExposedEndpoint> {
    view.bundles.keys().flat_map(|it| exposed_endpoints_of(view, *it, is_in_network)).collect()
}

pub(crate) fn exposed_endpoints_of(
    view: &View,
    id: BundleId,
    is_in_network: bool,
) -> Vec<ExposedEndpoint> {
    let Some(descriptor) = view.bundles[&id].descriptor.as_deref() else { return Vec::new() };
    let (owners, mut exposed) = (view.owners(), Vec::new());
    for (name, endpoint) in descriptor.endpoints.iter().filter(|(_, it)| !it.acls.is_empty()) {
        match exposed_endpoint((view, id), descriptor, (name, endpoint), is_in_network) {
            Ok(mut endpoint) => {
                for acl in &mut endpoint.acls {
                    acl.http.retain(|rule| owners.allow(&name_of_rule(rule), descriptor));
                    acl.tcp.retain(|port| owners.allow(&ClaimedName::Port(*port), descriptor));
                }
                exposed.push(endpoint);
            }
            // A node of another version has loaded the bundle.
            Err(error) => tracing::warn!(
                bundle = id.short(),
                endpoint = name,
                "could not expose an endpoint: {error}"
            ),
        }
    }
    exposed
}

fn exposed_endpoint(
    (view, id): (&View, BundleId),
    descriptor: &Descriptor,
    (name, endpoint): (&str, &Endpoint),
    is_in_network: bool,
) -> Result<ExposedEndpoint, Box<dyn std::error::Error>> {
    let instances = view.serving(id).filter_map(|(_, it)| {
        let ports = it.endpoints.get(name)?;
        match it.address.filter(|_| is_in_network || ports.host == 0) {
            Some(address) => Some(SocketAddr::from((address, ports.bind))),
            None => {
                (ports.host > 0).then_some(SocketAddr::new(it.host?.to_canonical(), ports.host))
            }
        }
    });
    Ok(ExposedEndpoint {
        id: EndpointId { bundle: descriptor.name.parse()?, endpoint: name.parse()? },
        bundle_id: id.to_string(),
        system: descriptor.system.clone(),
        replica_of: descriptor.spread.group.clone().filter(|_| descriptor.spread.is_numbered),
        loaded_at: loaded_at(&view.bundles[&id]).unwrap_or_default(),
        acls: read_acls(endpoint)?,
        instances: instances.collect(),
        is_wanted: view.bundles[&id].scale() > 0,
        is_awaited: false,
        share: share(view, id)
            .or_else(|| view.autoscaling(descriptor)?.request_millis.map(|_| Share::default())),
        rate_limit: view.objects.get(&descriptor.name),
    })
}

/// The new release gets the low numbers. So a caller that keeps its number changes the release once.
fn share(view: &View, bundle: BundleId) -> Option<Share> {
    let rollout = view.rollout_of(bundle)?;
    let numbers = view.traffic_percent(bundle).map(|percent| match bundle == rollout.new {
        true => 0..percent,
        false => 100_u8.saturating_sub(percent)..100,
    });
    let is_sticky = numbers.is_some()
        && matches!(rollout.plan.strategy, Strategy::Canary { is_sticky: true, .. });
    Some(Share { numbers, is_sticky })
}

/// Ports of this node, which no bundle gets. Only an ingress opens ports for bundles.
pub(crate) fn reserved_ports(view: &View, settings: &Settings) -> SortedSet<NonZeroU16> {
    ports_of_node(settings, running(view).any(|it| domain_rules(it).next().is_some()))
}

/// The public ports are reserved only while some bundle has a domain.
pub(crate) fn ports_of_node(settings: &Settings, has_domains: bool) -> SortedSet<NonZeroU16> {
    let own = settings.own_ports().into_iter().filter(|_| settings.ingress.is_some());
    let public = settings.public_ports().into_iter().filter(|_| has_domains);
    own.chain(public).filter_map(NonZeroU16::new).collect()
}

/// What a bundle claims and other bundles have, in sentences.
pub fn clashes_of(view: &View, bundle: &Descriptor, settings: &Settings) -> Vec<String> {
    let table = RoutingTable::new(&exposed_endpoints(view, false), &reserved_ports(view, settings));
    let clashes = table.clashes.iter().filter(|clash| clash.affects(&bundle.name));
    clashes
        .map(ToString::to_string)
        .chain(view.owners().conflicts(bundle).into_iter().map(|(_, sentence)| sentence))
        .collect()
}

/// The public ports of a bundle that other programs hold, in sentences.
pub async fn held_ports_of(app: &App, view: &View, bundle: &Descriptor) -> Vec<String> {
    let of_ingress = acls_of(bundle).flat_map(|acl| acl.tcp).map(|it| (Transport::Tcp, it.get()));
    let of_router = bundle.networking.ports.iter().map(|it| (it.transport, it.published));
    let ports: Vec<_> = of_ingress.chain(of_router).collect();
    let mut sentences = Vec::new();
    for (transport, suffix) in [(Transport::Tcp, ""), (Transport::Udp, "/udp")] {
        let ports: Vec<_> = ports.iter().copied().filter(|it| it.0 == transport).collect();
        let nodes = reachable(view, |_, _| !ports.is_empty());
        // Of a node that does not answer, nothing can be said.
        for (node, held) in ask_nodes(nodes, |node| app.call(node, HeldPorts(ports.clone()))).await
        {
            let host = host_of(view, node);
            sentences.extend(held.into_iter().flatten().map(|(port, program)| {
                format!("port {port}{suffix} on {host} is held by {program}; stop that program, or publish another port")
            }));
        }
    }
    sentences
}

/// Asks which of these ports the ingress or the router of a node cannot open, each with the program that holds it.
#[derive(Serialize, Deserialize)]
pub struct HeldPorts(Vec<(Transport, u16)>);

impl PeerRequest for HeldPorts {
    const NAME: &'static str = "heldPorts";
    type Response = Vec<(u16, String)>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        /// Each costs a read of the kernel's table of sockets.
        const PORTS_MAX: usize = 64;
        let ip = app.settings.ingress.as_ref().map(|ingress| ingress.ip);
        // A node without a router has nothing to add.
        let closed = app.runtime.network().closed_ports().await.unwrap_or_default();
        let holder = move |(transport, port)| {
            let closed = closed.iter().find(|(by, at, _)| (*by, at.port()) == (transport, port));
            let of_ingress = ip.filter(|_| transport == Transport::Tcp).map(|ip| (ip, port).into());
            let address = closed.map(|it| it.1).or(of_ingress);
            let listener = address.and_then(|it| other_listener(transport, it));
            let is_own = |it: &String| {
                ["router", "sockets", "ingress"]
                    .iter()
                    .any(|own| it.starts_with(&format!("conduct-{own}")))
            };
            let listener = listener.filter(|it| closed.is_some() || !is_own(it));
            Some((port, listener.or(closed.map(|it| format!("another program ({})", it.2)))?))
        };
        let ports = self.0.into_iter().take(PORTS_MAX);
        Ok(spawn_blocking(move || ports.filter_map(holder).collect()).await?)
    }
}

/// After this time without a report, nobody waits for a proxy any more.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const PROXIES_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;

/// The proxies of this node, and the version of the routes that each has applied.
#[derive(Debug)]
pub(crate) struct Proxies {
    /// Another one after each start of the daemon, so that its versions have other names.
    run: u32,
    reports: watch::Sender<SortedMap<String, Report>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Report {
    version: u64,
    /// `None` for a proxy that is part of the daemon.
    valid_until: Option<Instant>,
}

impl Report {
    fn is_valid(self, now: Instant) -> bool {
        self.valid_until.is_none_or(|until| until > now)
    }
}

impl Default for Proxies {
    fn default() -> Proxies {
        Proxies { run: random_id().as_u128() as u32, reports: watch::Sender::default() }
    }
}

impl Proxies {
    /// The ingress or the router has applied the view with this routing version.
    pub(crate) fn applied_in_daemon(&self, proxy: &str, version: u64) {
        let report = Report { version, valid_until: None };
        let insert = |reports: &mut SortedMap<String, Report>| {
            reports.insert(proxy.to_owned(), report) != Some(report)
        };
        self.reports.send_if_modified(insert);
    }

    /// The name of a version for other proxies.
    fn name_of(&self, version: u64) -> String {
        format!("{:08x}-{version}", self.run)
    }

    /// Another proxy reports what it has applied. `newest` is the present version.
    fn report(&self, proxy: &str, routing: &str, newest: u64) -> Result<(), ApiError> {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if !(1..=NAME_CHARS_MAX).contains(&proxy.len()) || !proxy.chars().all(is_valid) {
            return Err(ApiError::malformed(format!(
                "a proxy is called by 1 to {NAME_CHARS_MAX} letters, digits, dots, dashes and \
                 underscores"
            )));
        }
        let version = routing.rsplit('-').next().and_then(|it| it.parse().ok());
        let version = version.filter(|it| *it <= newest && self.name_of(*it) == routing);
        let Some(version) = version else {
            let routing: String = routing.chars().take(64).collect();
            let text = format!("this node knows no routing {routing:?}: ask for the routes again");
            return Err(ApiError::conflict(text));
        };
        let now = Instant::now();
        let is_accepted = self.reports.send_if_modified(|reports| {
            reports.retain(|_, report| report.is_valid(now));
            let is_accepted = reports.len() < PROXIES_MAX || reports.contains_key(proxy);
            if is_accepted {
                let valid_until = Some(now + SILENCE_MAX);
                let report = Report { version, valid_until };
                reports.insert(proxy.to_owned(), report);
            }
            is_accepted
        });
        let text = format!("{PROXIES_MAX} proxies are here already, which is the most");
        match is_accepted {
            true => Ok(()),
            false => Err(ApiError::too_many("proxies-busy", text)),
        }
    }

    /// Tells the node which version all proxies have applied, as long as there is a node.
    pub(crate) async fn report_to(self: Arc<Self>, node: NodeHandle) {
        let mut reports = self.reports.subscribe();
        let mut views = node.views();
        let mut reported = None;
        loop {
            let newest = views.borrow_and_update().routing_version;
            let (applied, next_end) = {
                let reports = reports.borrow_and_update();
                let now = Instant::now();
                let valid = || reports.values().filter(|report| report.is_valid(now));
                let oldest = valid().map(|report| report.version).min();
                // When all proxies are gone, nobody has to be waited for. When there never was one,
                // nothing is reported.
                let applied = oldest.or((!reports.is_empty()).then_some(newest));
                (applied, valid().filter_map(|it| it.valid_until).min())
            };
            if reported != applied
                && let Some(version) = applied
            {
                reported = applied;
                let command = Command::RoutingApplied { version };
                if node.command(random_id(), command).await.is_err() {
                    return;
                }
            }
            let next_end = async {
                match next_end {
                    Some(time) => sleep_until(time).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = reports.changed() => if changed.is_err() { return },
                changed = views.changed() => if changed.is_err() { return },
                () = next_end => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(result: Result<(), ApiError>) -> &'static str {
        result.map_or_else(|error| error.code, |()| "")
    }

    #[test]
    fn only_versions_of_this_daemon_are_accepted() {
        let proxies = Proxies::default();
        let own = proxies.name_of(7);
        assert_eq!(code(proxies.report("haproxy", &own, 7)), "");
        let other = Proxies { run: proxies.run ^ 1, ..Proxies::default() };
        let (later, other) = (proxies.name_of(8), other.name_of(7));
        for routing in ["", "7", "-7", "x-7", &later, &other] {
            let refused = proxies.report("haproxy", routing, 7);
            assert_eq!(code(refused), "conflict", "{routing}");
        }
    }

    #[test]
    fn proxies_have_valid_names_and_a_limit() {
        let proxies = Proxies::default();
        let routing = proxies.name_of(0);
        let report = |name: &str| code(proxies.report(name, &routing, 0));
        for name in ["", "a/b", "one more", &"x".repeat(65)] {
            assert_eq!(report(name), "malformed");
        }
        for number in 0..PROXIES_MAX {
            assert_eq!(report(&number.to_string()), "");
        }
        assert_eq!((report("more"), report("0")), ("proxies-busy", ""));
    }
}
