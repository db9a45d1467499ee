//! The routing table: all routes, in the order in which they are tried.

use std::cmp::Reverse;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::ops::Range;

use conduct_model::{
    Acl, BundleName, EndpointName, HostPattern, HttpRule, Method, PathMatch, RateLimit, SortedMap,
    SortedSet, System, SystemName, Wall,
};
use serde::{Deserialize, Serialize};

/// An endpoint of a loaded bundle that callers outside of the cluster can reach.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExposedEndpoint {
    pub id: EndpointId,
    /// Tells releases of one bundle apart.
    pub bundle_id: String,
    pub system: System,
    /// The service of which the bundle is a numbered replica. Its replicas share their ports.
    pub replica_of: Option<String>,
    pub loaded_at: Wall,
    pub acls: Vec<Acl>,
    /// Where its ready instances listen.
    pub instances: Vec<SocketAddr>,
    /// The bundle should have instances. Then its requests stay its own while none is ready.
    pub is_wanted: bool,
    /// Its last instance is being replaced. Callers wait for the next one, also at its ports.
    pub is_awaited: bool,
    /// While its requests are counted, for a rollout or for autoscaling.
    pub share: Option<Share>,
    pub rate_limit: Option<RateLimit>,
}

/// Which requests a release gets during a rollout.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Share {
    /// Each request has a number from 0 to 99, and the release gets those with these numbers. `None`:
    /// all instances get equal shares.
    pub numbers: Option<Range<u8>>,
    /// A caller keeps its number in a cookie, and so stays with one release.
    pub is_sticky: bool,
}

impl Share {
    pub const COOKIE: &str = "conduct-canary";
    pub const COOKIE_ATTRIBUTES: &str = "Path=/; HttpOnly; SameSite=Lax";
}

/// Names an endpoint of a bundle in all its releases.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct EndpointId {
    pub bundle: BundleName,
    pub endpoint: EndpointName,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RoutingTable {
    /// The first route that matches a request is taken.
    pub http: Vec<HttpRoute>,
    pub tcp: SortedMap<NonZeroU16, TcpRoute>,
    pub clashes: Vec<Clash>,
    /// Those that have ready instances, or should have.
    pub endpoints: SortedSet<EndpointId>,
    /// Those without a ready instance whose callers wait for the next one.
    pub awaited: SortedSet<EndpointId>,
    /// The instances whose requests proxies count, with the ids of their bundles.
    pub releases: SortedMap<SocketAddr, (String, Share)>,
    /// The name and the id of the bundle of each instance, for metrics.
    pub bundles: SortedMap<SocketAddr, (BundleName, String)>,
    /// Each is for all HTTP routes of a bundle together.
    pub rate_limits: SortedMap<BundleName, RateLimit>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HttpRoute {
    pub rule: HttpRule,
    pub project: SystemName,
    pub endpoint: EndpointId,
    /// Without any, a proxy answers with 503.
    pub instances: SortedSet<SocketAddr>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TcpRoute {
    pub endpoint: EndpointId,
    /// At least one, unless the endpoint is awaited.
    pub instances: SortedSet<SocketAddr>,
}

/// Something that a bundle declares and does not get.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Clash {
    /// Bundles with different names share a system and an endpoint name, so the two cannot be told
    /// apart. None of them is exposed.
    Identity {
        system: System,
        endpoint: EndpointName,
        bundles: SortedSet<BundleName>,
    },
    Requests {
        rule: HttpRule,
        kept_by: EndpointId,
        refused: EndpointId,
    },
    Port {
        port: NonZeroU16,
        kept_by: EndpointId,
        refused: EndpointId,
    },
    /// The port belongs to the proxy itself.
    ReservedPort {
        port: NonZeroU16,
        refused: EndpointId,
    },
}

impl HttpRoute {
    fn new(rule: &HttpRule, exposed: &ExposedEndpoint) -> HttpRoute {
        HttpRoute {
            rule: rule.clone(),
            project: exposed.system.name.clone(),
            endpoint: exposed.id.clone(),
            instances: SortedSet::new(),
        }
    }
}

impl RoutingTable {
    /// Of two bundles that claim the same, the one that was loaded first keeps it. The order of the
    /// endpoints makes no difference. `reserved_ports` belong to the proxy itself.
    pub fn new<'a>(
        endpoints: impl IntoIterator<Item = &'a ExposedEndpoint>,
        reserved_ports: &SortedSet<NonZeroU16>,
    ) -> RoutingTable {
        let mut table = RoutingTable::default();
        let mut http: SortedMap<Precedence, HttpRoute> = SortedMap::new();
        let routed = table.by_seniority(endpoints);
        let replicas = Replicas::among(&routed);
        let (running, unready): (Vec<_>, Vec<_>) =
            routed.into_iter().partition(|it| !it.instances.is_empty());
        for exposed in running {
            table.endpoints.insert(exposed.id.clone());
            table.rate_limits.extend(exposed.rate_limit.map(|it| (exposed.id.bundle.clone(), it)));
            let bundle =
                |at: &SocketAddr| (*at, (exposed.id.bundle.clone(), exposed.bundle_id.clone()));
            table.bundles.extend(exposed.instances.iter().map(bundle));
            if let Some(share) = &exposed.share {
                let release = |at: &SocketAddr| (*at, (exposed.bundle_id.clone(), share.clone()));
                table.releases.extend(exposed.instances.iter().map(release));
            }
            for rule in exposed.acls.iter().flat_map(|acl| &acl.http) {
                table.add_rule(&mut http, exposed, rule);
            }
            for port in exposed.acls.iter().flat_map(|acl| &acl.tcp) {
                table.add_port((exposed, &replicas), *port, reserved_ports.contains(port));
            }
        }
        // The rules of a release that is starting take no requests away from one that runs.
        let unready: Vec<_> =
            unready.into_iter().filter(|it| !table.endpoints.contains(&it.id)).collect();
        for exposed in unready {
            table.endpoints.insert(exposed.id.clone());
            for rule in exposed.acls.iter().flat_map(|acl| &acl.http) {
                http.entry(Precedence::of(rule)).or_insert_with(|| HttpRoute::new(rule, exposed));
            }
            if exposed.is_awaited {
                table.awaited.insert(exposed.id.clone());
                for port in exposed.acls.iter().flat_map(|acl| &acl.tcp) {
                    table.add_port((exposed, &replicas), *port, reserved_ports.contains(port));
                }
            }
        }
        table.http = http.into_values().collect();
        table
    }

    /// For a proxy that cannot check logins and addresses: these routes answer with 503.
    pub fn without_protected_instances(mut self) -> RoutingTable {
        let protected = self.http.iter_mut().filter(|it| it.rule.options().is_protected());
        protected.for_each(|it| it.instances.clear());
        self
    }

    /// Every instance that a route leads to.
    pub fn instances(&self) -> SortedSet<SocketAddr> {
        let http = self.http.iter().flat_map(|route| &route.instances);
        let tcp = self.tcp.values().flat_map(|route| &route.instances);
        http.chain(tcp).copied().collect()
    }

    /// Splits the instances of a route by the numbers of their requests. Empty if all get equal shares,
    /// such as for a route that only one release of a canary has.
    pub fn split(&self, instances: &SortedSet<SocketAddr>) -> Vec<(Range<u8>, Vec<SocketAddr>)> {
        let mut parts: SortedMap<(u8, u8), Vec<SocketAddr>> = SortedMap::new();
        for address in instances {
            match self.releases.get(address).and_then(|(_, share)| share.numbers.clone()) {
                Some(numbers) => {
                    parts.entry((numbers.start, numbers.end)).or_default().push(*address);
                }
                None => return Vec::new(),
            }
        }
        let is_split = parts.len() > 1;
        parts
            .into_iter()
            .filter(|_| is_split)
            .map(|((start, end), part)| (start..end, part))
            .collect()
    }

    /// Whether callers of a route stay with one release.
    pub fn is_sticky(&self, instances: &SortedSet<SocketAddr>) -> bool {
        instances.iter().filter_map(|it| self.releases.get(it)).any(|(_, share)| share.is_sticky)
    }

    /// The endpoints that can have routes, those of the bundle that was loaded first at the front.
    fn by_seniority<'a>(
        &mut self,
        endpoints: impl IntoIterator<Item = &'a ExposedEndpoint>,
    ) -> Vec<&'a ExposedEndpoint> {
        let mut first_loaded_at: SortedMap<&BundleName, Wall> = SortedMap::new();
        let mut bundles: SortedMap<(&System, &EndpointName), SortedSet<&BundleName>> =
            SortedMap::new();
        let mut routed = Vec::new();
        for exposed in endpoints {
            let EndpointId { bundle, endpoint } = &exposed.id;
            let loaded_at = first_loaded_at.entry(bundle).or_insert(exposed.loaded_at);
            *loaded_at = exposed.loaded_at.min(*loaded_at);
            // A bundle that does not run takes nothing away from others.
            if !exposed.instances.is_empty() {
                bundles.entry((&exposed.system, endpoint)).or_default().insert(bundle);
            }
            if exposed.is_wanted || !exposed.instances.is_empty() {
                routed.push(exposed);
            }
        }
        bundles.retain(|_, bundles| bundles.len() > 1);
        routed.retain(|exposed| !bundles.contains_key(&(&exposed.system, &exposed.id.endpoint)));
        routed.sort_by_cached_key(|exposed| {
            let ExposedEndpoint { id, loaded_at, bundle_id, .. } = *exposed;
            (first_loaded_at[&id.bundle], id, *loaded_at, bundle_id)
        });
        self.clashes = bundles
            .into_iter()
            .map(|((system, endpoint), bundles)| Clash::Identity {
                system: system.clone(),
                endpoint: endpoint.clone(),
                bundles: bundles.into_iter().cloned().collect(),
            })
            .collect();
        routed
    }

    fn add_rule(
        &mut self,
        routes: &mut SortedMap<Precedence, HttpRoute>,
        exposed: &ExposedEndpoint,
        rule: &HttpRule,
    ) {
        let route =
            routes.entry(Precedence::of(rule)).or_insert_with(|| HttpRoute::new(rule, exposed));
        if route.endpoint != exposed.id {
            self.add_clash(Clash::Requests {
                rule: route.rule.clone(),
                kept_by: route.endpoint.clone(),
                refused: exposed.id.clone(),
            });
        } else if route.rule.rewrite() == rule.rewrite()
            && route.rule.options().can_serve_for(rule.options())
        {
            route.instances.extend(&exposed.instances);
        }
        // A newer release with another rewrite, protocol or protection gets requests once the older one has gone. Until then
        // all requests are answered alike.
    }

    fn add_port(
        &mut self,
        (exposed, replicas): (&ExposedEndpoint, &Replicas<'_>),
        port: NonZeroU16,
        is_reserved: bool,
    ) {
        if is_reserved {
            return self.add_clash(Clash::ReservedPort { port, refused: exposed.id.clone() });
        }
        let route = self.tcp.entry(port).or_insert_with(|| TcpRoute {
            endpoint: exposed.id.clone(),
            instances: SortedSet::new(),
        });
        if replicas.are_one(&route.endpoint, &exposed.id) {
            route.instances.extend(&exposed.instances);
        } else {
            let kept_by = route.endpoint.clone();
            self.add_clash(Clash::Port { port, kept_by, refused: exposed.id.clone() });
        }
    }

    /// Several releases of a bundle have the same clash once.
    fn add_clash(&mut self, clash: Clash) {
        if !self.clashes.contains(&clash) {
            self.clashes.push(clash);
        }
    }
}

/// The endpoints of numbered replicas, each with its system and its service. They share no HTTP rule, because
/// logins and cookies belong to one endpoint.
struct Replicas<'a>(SortedMap<&'a EndpointId, (&'a SystemName, &'a str)>);

impl<'a> Replicas<'a> {
    fn among(endpoints: &[&'a ExposedEndpoint]) -> Replicas<'a> {
        let entry =
            |it: &&'a ExposedEndpoint| Some((&it.id, (&it.system.name, it.replica_of.as_deref()?)));
        Replicas(endpoints.iter().filter_map(entry).collect())
    }

    /// Whether both are the same endpoint of one service.
    fn are_one(&self, one: &EndpointId, other: &EndpointId) -> bool {
        one == other
            || one.endpoint == other.endpoint
                && self.0.get(one).is_some_and(|it| Some(it) == self.0.get(other))
    }
}

/// Sorts rules by the requests that they match, the most specific first. Two rules with equal
/// precedence match the same requests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    /// One host, then hosts with the same ending, the longest ending first, then all hosts.
    host: (bool, bool, Reverse<usize>, Option<HostPattern>),
    path: PathPrecedence,
    /// One method, then all methods.
    method: (bool, Option<Method>),
}

/// Whole paths, then expressions, the most groups first, then prefixes, the deepest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PathPrecedence {
    Exact(String),
    Regex(Reverse<usize>, Reverse<usize>, String),
    Prefix(Reverse<usize>, Reverse<usize>, String),
}

impl Precedence {
    pub fn of(rule: &HttpRule) -> Precedence {
        let (host, method) = (rule.host(), rule.method());
        let ending = host.and_then(HostPattern::suffix);
        Precedence {
            host: (
                host.is_none(),
                ending.is_some(),
                Reverse(ending.map_or(0, str::len)),
                host.cloned(),
            ),
            path: match rule.matcher() {
                PathMatch::Exact(path) => PathPrecedence::Exact(path.to_string()),
                PathMatch::Regex(regex) => {
                    let text = regex.to_string();
                    PathPrecedence::Regex(Reverse(regex.groups()), Reverse(text.len()), text)
                }
                PathMatch::Prefix(path) => {
                    let text = path.to_string();
                    let depth = text.split('/').filter(|segment| !segment.is_empty()).count();
                    PathPrecedence::Prefix(Reverse(depth), Reverse(text.len()), text)
                }
            },
            method: (method.is_none(), method.cloned()),
        }
    }
}

/// Whether `rule` may get requests that would go to `other` without it.
pub fn shadows(rule: &HttpRule, other: &HttpRule) -> bool {
    let hosts = rule.host().zip(other.host());
    let share_host = hosts.is_none_or(|(own, other)| other.matches(&own.to_string()));
    let share_method = rule.method().zip(other.method()).is_none_or(|(own, other)| own == other);
    let includes = |outer: &PathMatch, inner: &PathMatch| match outer {
        PathMatch::Exact(path) => path.as_str() == fixed_beginning(inner),
        _ => fixed_beginning(inner).starts_with(fixed_beginning(outer)),
    };
    let share_path =
        includes(rule.matcher(), other.matcher()) || includes(other.matcher(), rule.matcher());
    let comes_first = Precedence::of(rule) < Precedence::of(other);
    share_host && share_method && share_path && comes_first
}

/// A text that all matching paths begin with.
pub fn fixed_beginning(matcher: &PathMatch) -> &str {
    let regex = match matcher {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => return path.as_str(),
        PathMatch::Regex(regex) => regex.as_str(),
    };
    let anchored = regex.strip_prefix('^').filter(|rest| !rest.contains('|')).unwrap_or_default();
    let rest =
        anchored.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "/-_".contains(c));
    // The character before a repetition may be missing.
    let optional = usize::from(rest.starts_with(['?', '*', '+', '{']));
    &anchored[..(anchored.len() - rest.len()).saturating_sub(optional)]
}

impl Clash {
    /// Whether it takes something away from this bundle.
    pub fn affects(&self, bundle: &str) -> bool {
        match self {
            Clash::Identity { bundles, .. } => bundles.contains(bundle),
            Clash::Requests { refused, .. }
            | Clash::Port { refused, .. }
            | Clash::ReservedPort { refused, .. } => refused.bundle.as_str() == bundle,
        }
    }
}

impl fmt::Display for EndpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bundle, self.endpoint)
    }
}

impl fmt::Display for Clash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Clash::Identity { system, endpoint, bundles } => {
                let names: Vec<&str> = bundles.iter().map(BundleName::as_str).collect();
                write!(
                    f,
                    "the bundles {} have the same system {} {} and endpoint {endpoint}, so none of \
                     them is exposed; give each bundle its own system",
                    names.join(" and "),
                    system.name,
                    system.version,
                )
            }
            Clash::Requests { rule, kept_by, refused } => {
                let requests = RequestPattern(rule);
                write!(
                    f,
                    "{requests} goes to {kept_by}, which was loaded first, and not to {refused}"
                )
            }
            Clash::Port { port, kept_by, refused } => write!(
                f,
                "port {port} goes to {kept_by}, which was loaded first, and not to {refused}"
            ),
            Clash::ReservedPort { port, refused } => {
                write!(f, "port {port} is used by the proxy itself and does not go to {refused}")
            }
        }
    }
}

/// Shows which requests a rule matches, for example `GET shop.example.com/orders…`.
#[derive(Clone, Copy, Debug)]
pub struct RequestPattern<'a>(pub &'a HttpRule);

impl fmt::Display for RequestPattern<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestPattern(rule) = self;
        if let Some(method) = rule.method() {
            write!(f, "{method} ")?;
        }
        if let Some(host) = rule.host() {
            write!(f, "{host}")?;
        }
        match rule.matcher() {
            PathMatch::Exact(path) => write!(f, "{path}"),
            PathMatch::Prefix(path) => write!(f, "{path}…"),
            PathMatch::Regex(regex) => write!(f, "~{regex}"),
        }
    }
}
