//! The service locator: leads callers to an instance of a service.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::OriginalUri;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use conduct_access::claims::Grant;
use conduct_api::{Frame, ServiceHost, quoted};
use conduct_base::app::{App, PerView};
use conduct_base::caller::{ANYONE, Author, Caller, Role};
use conduct_base::error::{ApiError, plain};
use conduct_base::feed::{Change, FindChanges, compare_bundles, json_frame};
use conduct_base::node::random_id;
use conduct_base::openapi::List;
use conduct_base::route::{Route, query_values};
use conduct_base::settings::ExternalAddress;
use conduct_model::runtime::{ClaimedName, Endpoint};
use conduct_model::{BundleId, SortedMap, SortedSet};
use conduct_node::{AccessToken, BundleView, Status, View, covers};
use conduct_routing::{Candidate, balance};
use conduct_runtime::connection_owner;
use futures_util::future::{BoxFuture, FutureExt as _, Shared, join_all};
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;

use crate::services::external::{host_at, resolve_external};

/// Clients write these paths in several ways, so one handler parses and answers them all.
pub fn routes() -> Vec<Route> {
    vec![
        Route::any(
            ANYONE,
            "/services/{service}/{*rest}",
            answer,
            "Redirects to an instance of the service. The name of the service is dropped from the \
             path; the rest, the query, the method and the body stay.",
        )
        .error(307, "`Location` is the instance. `Cache-Control` says how long it may be cached")
        .error(404, "No instance of the service is ready"),
        Route::get(
            ANYONE,
            "/v2/service-hosts/{service}",
            answer,
            "Lists the ready instances of a service. Without `/v2` as texts `\"ip:port\"`.",
        )
        .may_return::<List<ServiceHost>>(),
        Route::get(
            ANYONE,
            "/v2/service-hosts/{service}/events",
            answer,
            "Reports `running` and `stopped` for instances of a service; `data` is the same as in \
             the list.",
        )
        .raw_query::<HostEvents>()
        .event_stream(),
        Route::get(
            ANYONE,
            "/v2/service-hosts/{service}/{host}",
            answer,
            "Returns the ready instance of a service on one host. Without `/v2` as text \
             `\"ip:port\"`.",
        )
        .may_return::<Json<ServiceHost>>()
        .error(404, "No instance of the service is ready on this host"),
    ]
}

#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "it only describes the query, in which the name may be repeated")]
struct HostEvents {
    /// Only `running` or only `stopped`
    event: Option<Vec<String>>,
}

/// What a request to the locator asks for.
///
/// The address that instances get ends in `/services`. Some clients append only the name of a
/// service, some a whole path, and some cut the address first. All of them are understood, so
/// no service can be called `services`, `service-hosts`, `v1` or `v2`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup<'a> {
    /// A redirect. The rest of the path is empty or begins with a slash.
    Locate(String, &'a str),
    List(Version, String),
    OnHost(Version, String, String),
    Events(Version, String),
}

/// How an instance is written: as `"ip:port"` or as an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Version {
    One,
    Two,
}

impl Lookup<'_> {
    pub fn parse(path: &str) -> Option<Lookup<'_>> {
        let path = without_exported_path(path);
        let (first, rest) = split_segment(path)?;
        let locate = |path| {
            let (service, rest) = split_segment(path)?;
            Some(Lookup::Locate(decoded(service), rest))
        };
        let (version, rest) = match (first, split_segment(rest)) {
            ("services", _) => return locate(rest),
            ("service-hosts", _) => (Version::One, rest),
            ("v1", Some(("service-hosts", rest))) => (Version::One, rest),
            ("v2", Some(("service-hosts", rest))) => (Version::Two, rest),
            ("v1" | "v2", _) => return None,
            _ => return locate(path),
        };
        let (service, rest) = split_segment(rest)?;
        let service = decoded(service);
        let Some((host, rest)) = split_segment(rest) else {
            return Some(Lookup::List(version, service));
        };
        match host {
            _ if split_segment(rest).is_some() => None,
            "events" => Some(Lookup::Events(version, service)),
            host => Some(Lookup::OnHost(version, service, decoded(host))),
        }
    }
}

/// Drops a first `/services` when a whole path follows it.
fn without_exported_path(path: &str) -> &str {
    let Some(("services", rest)) = split_segment(path) else {
        return path;
    };
    let is_path = match split_segment(rest) {
        Some(("services" | "service-hosts", _)) => true,
        Some(("v1" | "v2", rest)) => matches!(split_segment(rest), Some(("service-hosts", _))),
        _ => false,
    };
    if is_path { rest } else { path }
}

/// The first segment, and the rest, which is empty or begins with a slash.
fn split_segment(path: &str) -> Option<(&str, &str)> {
    let path = path.trim_start_matches('/');
    let end = path.find('/').unwrap_or(path.len());
    (end > 0).then(|| path.split_at(end))
}

fn decoded(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

pub async fn answer(
    app: App,

    caller: Caller,
    method: Method,
    OriginalUri(uri): OriginalUri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let lookup = Lookup::parse(uri.path());
    let is_read = matches!(lookup, Some(Lookup::Locate(..))) || method.is_safe();
    let Some(lookup) = lookup.filter(|_| is_read) else {
        let text = "ask for /services/<name> or GET /v2/service-hosts/<name>";
        return Err(ApiError::not_found(text));
    };
    app.settled.cancelled().await;
    let (locator, view) = (app.part::<Locator>(), app.node.latest_view());
    match lookup {
        Lookup::Locate(service, rest) => {
            let remote = caller.connection.source.ip();
            let host = locator.locate(&view, &service, remote).await;
            let absent = || format!("no instance of the service {} is ready", quoted(&service));
            let host = host.ok_or_else(|| ApiError::not_found(absent()))?;
            Ok(redirect(&host, rest, &uri, app.settings.locator_max_age))
        }
        Lookup::List(version, service) => {
            let hosts = hosts_for(&app, &caller, locator, &view, &service).await?;
            Ok(match version {
                Version::One => {
                    let hosts: Vec<String> = hosts.iter().map(ServiceHost::authority).collect();
                    Json(hosts).into_response()
                }
                Version::Two => Json(hosts).into_response(),
            })
        }
        Lookup::OnHost(version, service, wanted) => {
            let hosts = hosts_for(&app, &caller, locator, &view, &service).await?;
            let host = hosts.iter().find(|it| {
                let mut names = [&it.ipv4_host, &it.ipv6_host, &it.host_name].into_iter();
                names.any(|name| name.as_ref() == Some(&wanted))
            });
            let text = "no instance of this service is ready on this host";
            let host = host.ok_or_else(|| ApiError::not_found(text))?;
            Ok(match version {
                Version::One => Json(host.authority()).into_response(),
                Version::Two => Json(host).into_response(),
            })
        }
        Lookup::Events(version, service) => {
            let wanted: SortedSet<String> = query_values(uri.query(), "event").collect();
            app.feed.follow(&headers, move |change| {
                let (event, host) = match change {
                    Change::HostAdded(of, host) if *of == service => ("running", host),
                    Change::HostRemoved(of, host) if *of == service => ("stopped", host),
                    _ => return Vec::new(),
                };
                match version {
                    _ if !wanted.is_empty() && !wanted.contains(event) => Vec::new(),
                    Version::One => vec![Frame::event(event, host.authority())],
                    Version::Two => vec![json_frame(event, host)],
                }
            })
        }
    }
}

/// The hosts of a service. The passwords of external ones are only for instances on this node, as the
/// kernel proves it, and not for those of a team that was not given the service.
async fn hosts_for(
    app: &App,
    caller: &Caller,
    locator: &Locator,
    view: &Arc<View>,
    service: &str,
) -> Result<Vec<ServiceHost>, ApiError> {
    let mut hosts = locator.hosts(view, service).await;
    if hosts.iter().all(|it| it.user_info.is_none()) {
        return Ok(hosts);
    }
    // An instance can ask as soon as it has started.
    let view = app.view().await?;
    let tokens = view.objects.iter::<AccessToken>().map(|(_, it)| it);
    // The token of a trigger only stands for the administrator who has set the trigger.
    let teams = tokens.filter(|it| it.role == Role::Deploy && it.created_by != Author::TRIGGER);
    let excluded = teams.map(|it| it.scopes).filter(|scopes| {
        !scopes.iter().filter_map(|it| Grant::parse(it)).any(|it| it.has_service(service))
    });
    let excluded: Vec<String> = excluded.flatten().collect();
    let entitled = view.bundles.values().filter(|bundle| {
        bundle.descriptor.as_ref().is_some_and(|bundle| {
            !excluded
                .iter()
                .any(|it| covers(it, bundle.system.name.as_str()) || covers(it, &bundle.name))
        })
    });
    let here = entitled.flat_map(|it| &it.instances).filter(|(_, it)| it.node == view.node);
    let here: Vec<_> = here.map(|(id, _)| *id).collect();
    let (runs, ends) = (app.runtime.runs().to_owned(), caller.connection);
    let sender = move || connection_owner(&runs, ends.source, ends.destination, &here);
    let sender = conduct_io::tasks::spawn_blocking(sender).await;
    if sender.map_err(ApiError::internal)?.is_none() {
        hosts.iter_mut().for_each(|it| (it.authorization, it.user_info) = (None, None));
    }
    Ok(hosts)
}

fn redirect(host: &ServiceHost, rest: &str, uri: &Uri, max_age: Duration) -> Response {
    let query = uri.query().map(|query| format!("?{query}"));
    let location = host.location(&format!("{rest}{}", query.unwrap_or_default()));
    let headers = [
        (header::LOCATION, location.clone()),
        (header::CACHE_CONTROL, format!("private=\"Location\", max-age={}", max_age.as_secs())),
    ];
    let text = format!("The service is at {location}\n");
    (headers, plain(StatusCode::TEMPORARY_REDIRECT, text)).into_response()
}

/// A path of the control API that old clients ask for.
pub fn license_routes() -> Vec<Route> {
    vec![
        Route::any(
            ANYONE,
            "/v2/license",
            license,
            "Old clients ask for a licence and continue when there is none.",
        )
        .error(404, "There are no licences"),
    ]
}

async fn license() -> ApiError {
    ApiError::not_found("there are no licences here, and none is needed")
}

/// The ready instances of all services.
#[derive(Debug)]
struct Instances(SortedMap<String, Vec<Instance>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Instance {
    host: ServiceHost,
    address: SocketAddr,
    is_here: bool,
    /// The daemon of its node does not run or has just started, so its end may not be reported.
    needs_probe: bool,
}

impl Instances {
    fn of(view: &View) -> Instances {
        let mut services: SortedMap<String, Vec<Instance>> = SortedMap::new();
        for (service, instances) in view.bundles.keys().flat_map(|it| services_of(view, *it)) {
            services.entry(service.to_owned()).or_default().extend(instances);
        }
        for instances in services.values_mut() {
            instances.sort_unstable();
            instances.dedup_by(|a, b| a.host == b.host);
        }
        Instances(services)
    }
}

/// The service names that a bundle owns, each with its ready instances.
fn services_of(view: &View, id: BundleId) -> impl Iterator<Item = (&str, Vec<Instance>)> {
    let descriptor = view.bundles[&id].descriptor.as_deref();
    let endpoints = descriptor.into_iter().flat_map(|it| &it.endpoints);
    endpoints.filter_map(move |(name, endpoint)| {
        let service = endpoint.service_name.as_deref().filter(|it| !it.is_empty())?;
        let instances = view.serving(id).filter_map(|(_, it)| {
            let ip = it.host?.to_canonical();
            let port = it.endpoints.get(name)?.host;
            let node = view.members.get(&it.node);
            Some(Instance {
                host: host_at(&endpoint.protocol, ip, port),
                address: SocketAddr::new(ip, port),
                needs_probe: endpoint.protocol != "udp"
                    && node.is_some_and(|it| it.status == Status::Restarting || it.adopting),
                is_here: it.node == view.node,
            })
        });
        let is_owner = view.owners().allow(&ClaimedName::of_service(service), descriptor?);
        is_owner.then(|| (service, instances.collect()))
    })
}

/// The endpoints behind a service name in any case, each with its bundle and its own name.
pub fn service_endpoints<'v>(
    view: &'v View,
    service: &str,
) -> Vec<(&'v BundleView, &'v str, &'v Endpoint)> {
    let owners = view.owners();
    let mut found = Vec::new();
    let declarers = view.declarers(&ClaimedName::of_service(service));
    let serving = declarers.filter(|it| view.traffic_percent(*it) != Some(0));
    for bundle in serving.filter_map(|it| view.bundles.get(&it).map(Arc::as_ref)) {
        let Some(descriptor) = bundle.descriptor.as_deref() else { continue };
        for (name, endpoint) in &descriptor.endpoints {
            if endpoint.service_name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(service))
                && owners.allow(&ClaimedName::of_service(service), descriptor)
            {
                found.push((bundle, name.as_str(), endpoint));
            }
        }
    }
    found
}

/// Finds instances that have become ready or have stopped.
pub fn host_changes() -> FindChanges {
    let hosts = |view: &View, id| {
        let hosts = services_of(view, id).flat_map(|(service, instances)| {
            instances.into_iter().map(move |it| (service.to_owned(), it.host))
        });
        hosts.collect()
    };
    compare_bundles(
        hosts,
        |(service, host)| Change::HostAdded(service, host),
        |(service, host)| Change::HostRemoved(service, host),
    )
}

/// How long a lookup counts as load of its instance.
const LOOKUP_SPAN: Duration = Duration::from_secs(10);
/// How long a probe may take, and how long its result is used.
const PROBE_SPAN: Duration = Duration::from_millis(500);

/// A map that is emptied regularly.
#[derive(Debug)]
struct Recent<T>(Mutex<(Instant, SortedMap<SocketAddr, T>)>);

impl<T> Default for Recent<T> {
    fn default() -> Recent<T> {
        Recent(Mutex::new((Instant::now(), SortedMap::new())))
    }
}

impl<T> Recent<T> {
    fn with<R>(
        &self,
        age_max: Duration,
        work: impl FnOnce(&mut SortedMap<SocketAddr, T>) -> R,
    ) -> R {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.0.elapsed() > age_max {
            *recent = (Instant::now(), SortedMap::new());
        }
        work(&mut recent.1)
    }
}

/// Finds the ready instances of services.
#[derive(Debug, Default)]
pub struct Locator {
    instances: PerView<Instances>,
    external: SortedMap<String, Vec<ExternalAddress>>,
    turn: AtomicUsize,
    lookups: Recent<usize>,
    /// Whether an address refuses connections.
    probes: Recent<Shared<BoxFuture<'static, bool>>>,
}

impl Locator {
    /// `external` has services outside the cluster. They are used while no instance is ready.
    pub fn new(external: SortedMap<String, Vec<ExternalAddress>>) -> Locator {
        Locator { external, ..Locator::default() }
    }

    /// The ready instances of a service name in any case, beginning with a random one. `None`
    /// if no loaded bundle has the name.
    pub async fn addresses(&self, view: &Arc<View>, service: &str) -> Option<Vec<SocketAddr>> {
        let all = self.instances(view);
        let mut found: Option<Vec<SocketAddr>> = None;
        for name in all.0.keys().filter(|it| it.eq_ignore_ascii_case(service)) {
            let alive = self.alive(&all, name).await;
            found.get_or_insert_default().extend(alive.iter().map(|it| it.address));
        }
        let mut found = found?;
        let first = random_id().as_u128() as usize % found.len().max(1);
        found.rotate_left(first);
        Some(found)
    }

    fn instances(&self, view: &Arc<View>) -> Arc<Instances> {
        self.instances.get(view, Instances::of)
    }

    async fn alive<'i>(&self, all: &'i Instances, service: &str) -> Vec<&'i Instance> {
        let ready = all.0.get(service).map_or(&[][..], Vec::as_slice);
        let doubtful: Vec<SocketAddr> =
            ready.iter().filter(|it| it.needs_probe).map(|it| it.address).collect();
        let probe = |address| self.probe(address).map(move |is_dead| is_dead.then_some(address));
        let dead = join_all(doubtful.into_iter().map(probe)).await;
        ready.iter().filter(|it| !dead.contains(&Some(it.address))).collect()
    }

    fn probe(&self, address: SocketAddr) -> Shared<BoxFuture<'static, bool>> {
        let refuses = async move {
            let connected = tokio::time::timeout(PROBE_SPAN, TcpStream::connect(address)).await;
            matches!(connected, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused)
        };
        self.probes.with(PROBE_SPAN, |probes| {
            probes.entry(address).or_insert_with(|| refuses.boxed().shared()).clone()
        })
    }

    fn choose(&self, instances: &[&Instance], caller: IpAddr, turn: usize) -> Option<ServiceHost> {
        self.lookups.with(LOOKUP_SPAN, |lookups| {
            // A new instance begins level with the others, or it would get all lookups for a while.
            let known = instances.iter().filter_map(|it| lookups.get(&it.address));
            let level = known.min().copied().unwrap_or(0);
            let candidate = |it: &&Instance| Candidate {
                // On loopback each node has its own address, but its callers do not have the same.
                is_near: it.address.ip() == caller || (caller.is_loopback() && it.is_here),
                load: *lookups.entry(it.address).or_insert(level),
            };
            let chosen =
                instances[balance(&instances.iter().map(candidate).collect::<Vec<_>>(), turn)?];
            *lookups.entry(chosen.address).or_default() += 1;
            Some(chosen.host.clone())
        })
    }

    async fn locate(&self, view: &Arc<View>, service: &str, caller: IpAddr) -> Option<ServiceHost> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let all = self.instances(view);
        if let Some(host) =
            self.choose(&self.alive(&all, service).await, caller.to_canonical(), turn)
        {
            return Some(host);
        }
        let external = self.external_hosts(service).await;
        external.get(turn % external.len().max(1)).cloned()
    }

    async fn hosts(&self, view: &Arc<View>, service: &str) -> Vec<ServiceHost> {
        let instances = self.instances(view);
        let hosts: Vec<ServiceHost> =
            self.alive(&instances, service).await.iter().map(|it| it.host.clone()).collect();
        match hosts.is_empty() {
            true => self.external_hosts(service).await,
            false => hosts,
        }
    }

    async fn external_hosts(&self, service: &str) -> Vec<ServiceHost> {
        let mut hosts = Vec::new();
        for address in self.external.get(service).into_iter().flatten() {
            hosts.extend(resolve_external(address).await);
        }
        hosts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_found_in_all_ways_to_write_its_path() {
        let locate = |service: &str, rest| Some(Lookup::Locate(service.to_owned(), rest));
        for path in [
            "/services/customers/123",
            "/customers/123",
            "/services/services/customers/123",
            "/services//customers/123",
            "//customers/123",
        ] {
            assert_eq!(Lookup::parse(path), locate("customers", "/123"), "{path}");
        }
        assert_eq!(Lookup::parse("/services/jms"), locate("jms", ""));
        assert_eq!(Lookup::parse("/jms/"), locate("jms", "/"));
        assert_eq!(Lookup::parse("/a%7Eb"), locate("a~b", ""));
        assert_eq!(Lookup::parse("/services/v2"), locate("v2", ""));
    }

    #[test]
    fn instances_are_listed_in_both_versions() {
        for (prefix, version) in [
            ("", Version::One),
            ("/v1", Version::One),
            ("/services/v1", Version::One),
            ("/v2", Version::Two),
            ("/services/v2", Version::Two),
        ] {
            let web = || "web".to_owned();
            let on_host = Lookup::OnHost(version, web(), "10.0.0.7".to_owned());
            for (rest, expected) in [
                ("web", Some(Lookup::List(version, web()))),
                ("web/", Some(Lookup::List(version, web()))),
                ("web/events", Some(Lookup::Events(version, web()))),
                ("web/10.0.0.7", Some(on_host)),
                ("web/10.0.0.7/x", None),
            ] {
                let path = format!("{prefix}/service-hosts/{rest}");
                assert_eq!(Lookup::parse(&path), expected, "{path}");
            }
        }
    }

    #[test]
    fn a_path_without_a_service_is_refused() {
        for path in ["", "/", "//", "/services", "/services/", "/v2", "/v2/x", "/service-hosts"] {
            assert_eq!(Lookup::parse(path), None, "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn the_rest_of_a_path_cannot_change_the_host(path in "[ -~]{0,40}") {
            if let Some(Lookup::Locate(_, rest)) = Lookup::parse(&path) {
                proptest::prop_assert!(rest.is_empty() || rest.starts_with('/'));
            }
        }
    }
}
