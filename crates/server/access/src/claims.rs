//! Which service names, paths and ports a caller may claim. They belong to the system that runs them
//! first: `conduct-node`, `claims.rs`.
//!
//! A token with a scope can claim only names that its scope covers, or that it has a [`Grant`] for.
//! Otherwise it could take names before the team comes that they are meant for.

use std::ops::RangeInclusive;

use axum::http::StatusCode;
use conduct_base::app::{App, current_view};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::node::random_id;
use conduct_model::runtime::{ClaimedName as Name, Descriptor, Endpoint};
use conduct_model::{Acl, BundleId, HostPattern, HttpRule, PathMatch, SortedMap, SortedSet};
use conduct_node::{BundleView, Claim, Command, Owners, Refusal, View, covers, matches};
use conduct_routing::{RequestPattern, fixed_beginning, shadows};

/// A bundle with this service name gets all logs and events, as in ConductR.
pub const LOG_STORE_SERVICE: &str = "elastic-search";

pub fn name_of_rule(rule: &HttpRule) -> Name {
    Name::Requests(RequestPattern(rule).to_string())
}

/// A scope that lets a token claim names beside those of its projects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Grant<'a> {
    /// `service:pay`, also with stars.
    Service(&'a str),
    /// `host:*.shop.example.com`, with all paths.
    Host(&'a str),
    /// `path:/api/shop`: paths with this beginning, in rules without a host.
    Path(&'a str),
    /// `port:8080` or `port:8000-8099`
    Ports(RangeInclusive<u16>),
}

impl Grant<'_> {
    pub fn parse(scope: &str) -> Option<Grant<'_>> {
        const BYTES_MAX: usize = 255;
        let (kind, value) = scope.split_once(':')?;
        let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_~*/".contains(c);
        match kind {
            _ if !(1..=BYTES_MAX).contains(&value.len()) || !value.chars().all(is_valid) => None,
            "service" => Some(Grant::Service(value)),
            "host" => Some(Grant::Host(value)),
            "path" if value.starts_with('/') && !value.contains('*') => Some(Grant::Path(value)),
            "port" => {
                let (first, last) = value.split_once('-').unwrap_or((value, value));
                let ports = first.parse().ok()?..=last.parse().ok()?;
                (!ports.is_empty()).then_some(Grant::Ports(ports))
            }
            _ => None,
        }
    }

    pub fn has_service(&self, name: &str) -> bool {
        matches!(self, Grant::Service(it) if matches_any_case(it, name))
    }

    fn has_rule(&self, rule: &HttpRule) -> bool {
        match (self, rule.host()) {
            (Grant::Host(pattern), Some(host)) => matches_any_case(pattern, &host.to_string()),
            (Grant::Path(path), None) => {
                *path == "/" || fixed_beginning(rule.matcher()).starts_with(path)
            }
            _ => false,
        }
    }
}

fn matches_any_case(pattern: &str, name: &str) -> bool {
    matches(&pattern.to_ascii_lowercase(), &name.to_ascii_lowercase())
}

pub fn read_acls(endpoint: &Endpoint) -> Result<Vec<Acl>, Box<dyn std::error::Error>> {
    let acls: Vec<conduct_api::Acl> = serde_json::from_str(&endpoint.acls)?;
    Ok(acls.iter().map(Acl::try_from).collect::<Result<_, _>>()?)
}

/// Rules that this node cannot read get no requests, so they claim nothing.
pub fn acls_of(bundle: &Descriptor) -> impl Iterator<Item = Acl> {
    bundle.endpoints.values().filter_map(|endpoint| read_acls(endpoint).ok()).flatten()
}

pub fn names_of(bundle: &Descriptor) -> Vec<Name> {
    let services = bundle.endpoints.values().filter_map(|it| it.service_name.as_deref());
    let mut names: Vec<Name> = services.map(Name::of_service).collect();
    for acl in acls_of(bundle) {
        names.extend(acl.http.iter().map(name_of_rule));
        names.extend(acl.tcp.into_iter().map(Name::Port));
    }
    names
}

/// The rules of a bundle whose hosts get certificates.
pub fn domain_rules(bundle: &Descriptor) -> impl Iterator<Item = HttpRule> {
    // Most bundles have none, and this runs for each view.
    let endpoints = bundle.endpoints.values().filter(|it| it.acls.contains(r#""https""#));
    let acls = endpoints.filter_map(|it| read_acls(it).ok()).flatten();
    acls.flat_map(|it| it.http).filter(|it| it.domain().is_some())
}

/// The bundles that run or should.
pub fn running(view: &View) -> impl Iterator<Item = &Descriptor> {
    view.bundles.values().filter_map(|it| if_running(it))
}

fn if_running(bundle: &BundleView) -> Option<&Descriptor> {
    bundle.descriptor.as_deref().filter(|_| bundle.scale() > 0 || !bundle.instances.is_empty())
}

/// The [`wanted_domains`] of one bundle.
pub fn domains_of(view: &View, id: BundleId) -> Vec<HostPattern> {
    let rules = if_running(&view.bundles[&id]).into_iter().flat_map(domain_rules);
    rules.filter_map(|it| it.domain().cloned()).collect()
}

/// The domains that need a certificate, each with the names of its bundles.
pub fn wanted_domains(view: &View) -> SortedMap<HostPattern, SortedSet<&str>> {
    let mut domains: SortedMap<_, SortedSet<_>> = SortedMap::new();
    for bundle in running(view) {
        for host in domain_rules(bundle).filter_map(|it| it.domain().cloned()) {
            domains.entry(host).or_default().insert(bundle.name.as_str());
        }
    }
    domains
}

/// The bundles that have claimed their names.
fn claimed(view: &View) -> impl Iterator<Item = &Descriptor> {
    let claimed = view
        .bundles
        .iter()
        .filter(|(id, _)| view.objects.version::<Claim>(&id.to_string()).is_some());
    claimed.filter_map(|(_, it)| it.descriptor.as_deref())
}

/// Refuses a bundle that would take requests away from another system.
pub fn check(
    view: &View,
    caller: &Caller,
    bundle: &Descriptor,
    takes_over: bool,
) -> Result<(), ApiError> {
    let owners = view.owners();
    let person = &caller.person;
    if takes_over && person.role < Role::Admin {
        let (name, role) = (&person.name, person.role);
        let text = format!("taking over needs the role admin, and {name} has the role {role}");
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    let mut services = bundle.endpoints.values().filter_map(|it| it.service_name.as_ref());
    if !caller.sees_all() && services.any(|it| it.eq_ignore_ascii_case(LOG_STORE_SERVICE)) {
        let text = format!(
            "the service {LOG_STORE_SERVICE} gets the logs of all bundles, so it needs a token without a scope"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text));
    }
    let (others, sentences): (Vec<_>, Vec<_>) = owners.conflicts(bundle).into_iter().unzip();
    if !others.is_empty() && !takes_over {
        return Err(Refusal::NameTaken(sentences.join("\n")).into());
    }
    for owner in others {
        caller.check_system(owner.system.name.as_str())?;
    }
    if caller.sees_all() {
        return Ok(());
    }
    let scope = Scope::new(view, &owners, caller, bundle);
    scope.check_shadows(view)?;
    scope.check_names()
}

/// What a caller with a scope may claim for a bundle.
struct Scope<'a> {
    caller: &'a Caller,
    bundle: &'a Descriptor,
    owners: &'a Owners<'a>,
    grants: Vec<Grant<'a>>,
    /// The rules that the system of the bundle owns, and those of the bundle that nobody owns.
    owned: Vec<HttpRule>,
    new: Vec<HttpRule>,
}

fn rules_of(bundle: &Descriptor) -> impl Iterator<Item = HttpRule> {
    acls_of(bundle).flat_map(|acl| acl.http)
}

/// The first segment of all paths that a rule matches, or its beginning if the rule is a prefix.
fn first_segment(rule: &HttpRule) -> Option<&str> {
    let path = fixed_beginning(rule.matcher()).strip_prefix('/')?;
    match (path.split_once('/'), rule.matcher()) {
        (Some((segment, _)), _) => Some(segment),
        // `^/shop` would come before the prefix `/shopping`.
        (None, PathMatch::Regex(_)) => None,
        (None, _) => Some(path),
    }
    .filter(|it| !it.is_empty())
}

impl<'a> Scope<'a> {
    fn new(
        view: &View,
        owners: &'a Owners<'a>,
        caller: &'a Caller,
        bundle: &'a Descriptor,
    ) -> Scope<'a> {
        let owner = |rule: &HttpRule| owners.of(&name_of_rule(rule)).map(|it| &it.system.name);
        let of_system = claimed(view).filter(|it| it.system.name == bundle.system.name);
        let of_system = of_system.flat_map(rules_of);
        Scope {
            caller,
            bundle,
            owners,
            grants: caller.person.scopes.iter().filter_map(|it| Grant::parse(it)).collect(),
            owned: of_system.filter(|it| owner(it) == Some(&bundle.system.name)).collect(),
            new: rules_of(bundle).filter(|it| owner(it).is_none()).collect(),
        }
    }

    fn covers(&self, name: &str) -> bool {
        self.caller.check_system(name).is_ok()
    }

    /// The ports of an image get service names such as `shop-tcp-80`, which belong to `shop`.
    fn has_service(&self, name: &str) -> bool {
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let stem = stem.strip_suffix("-tcp-").or(stem.strip_suffix("-udp-")).unwrap_or(name);
        let mut patterns = self.caller.patterns().map(str::to_ascii_lowercase);
        patterns.any(|it| covers(&it, name) || covers(&it, stem))
            || self.grants.iter().any(|it| it.has_service(name))
    }

    /// The owned prefixes that match all requests of a rule. The prefix for all hosts and paths only gets
    /// the requests that are left, so it gives no right to any of them.
    fn prefixes_of(&self, rule: &HttpRule) -> impl Iterator<Item = &HttpRule> {
        self.owned.iter().filter(move |it| {
            let PathMatch::Prefix(path) = it.matcher() else { return false };
            it.host() == rule.host()
                && (it.host().is_some() || path.as_str() != "/")
                && it.method().is_none_or(|it| Some(it) == rule.method())
                && fixed_beginning(rule.matcher()).starts_with(path.as_str())
        })
    }

    /// Refuses free names that are not meant for the caller.
    fn check_names(&self) -> Result<(), ApiError> {
        let refuse = |name: &Name, grant: String| {
            let text = format!(
                "{name} is outside the scope of {}\nan administrator can deploy it once, or \
                 create a token that also has: --scope '{grant}'",
                self.caller.person.name
            );
            Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text))
        };
        for name in self.bundle.names.iter().filter(|it| self.owners.of(it).is_none()) {
            match name {
                Name::Service(service) if !self.has_service(service) => {
                    return refuse(name, format!("service:{service}"));
                }
                Name::Port(port)
                    if !self
                        .grants
                        .iter()
                        .any(|it| matches!(it, Grant::Ports(it) if it.contains(&port.get()))) =>
                {
                    return refuse(name, format!("port:{port}"));
                }
                _ => {}
            }
        }
        let foreign = self.new.iter().find(|rule| {
            let is_named =
                rule.host().is_none() && first_segment(rule).is_some_and(|it| self.covers(it));
            !is_named
                && !self.grants.iter().any(|it| it.has_rule(rule))
                && self.prefixes_of(rule).next().is_none()
        });
        foreign.map_or(Ok(()), |rule| refuse(&name_of_rule(rule), grant_for(rule)))
    }

    /// The most specific rule wins, so a new rule could take requests from a rule of another system.
    fn check_shadows(&self, view: &View) -> Result<(), ApiError> {
        for other in claimed(view).filter(|it| !self.covers(it.system.name.as_str())) {
            for theirs in rules_of(other).filter(|it| self.owners.allow(&name_of_rule(it), other)) {
                let mut taking = self.new.iter().filter(|own| shadows(own, &theirs));
                if let Some(own) = taking.find(|own| !self.may_shadow(own, &theirs)) {
                    let grant = grant_for(own);
                    let (own, theirs) = (name_of_rule(own), name_of_rule(&theirs));
                    let text = format!(
                        "{own} would take requests from {theirs} of {}\nchoose another \
                         one, or let somebody whose token covers both projects deploy it, or \
                         ask for a token that also has: --scope '{grant}'",
                        other.system.name
                    );
                    return Err(ApiError::new(StatusCode::CONFLICT, "name-taken", text));
                }
            }
        }
        Ok(())
    }

    /// Whether an administrator has given these requests to the caller, or the other rule gets them only
    /// by accident, as the prefix `/shop` gets those for `/shopping`.
    fn may_shadow(&self, own: &HttpRule, theirs: &HttpRule) -> bool {
        let is_accident = own.host().is_none()
            && first_segment(own).zip(first_segment(theirs)).is_some_and(|(own, theirs)| {
                own != theirs && self.covers(own) && !self.covers(theirs)
            });
        is_accident
            || self.grants.iter().any(|it| it.has_rule(own) && !it.has_rule(theirs))
            || self.prefixes_of(own).any(|prefix| shadows(prefix, theirs))
    }
}

/// The scope that a rule needs.
fn grant_for(rule: &HttpRule) -> String {
    match (rule.host(), fixed_beginning(rule.matcher())) {
        (Some(host), _) => format!("host:{host}"),
        (None, "") => "path:/".to_owned(),
        (None, path) => format!("path:{path}"),
    }
}

/// Checks that the caller may start a bundle, and gives its names to its system.
pub async fn acquire(
    app: &App,
    view: &View,
    caller: &Caller,
    id: BundleId,
    takes_over: bool,
) -> Result<(), ApiError> {
    let loaded = &view.bundles[&id];
    // Since it was loaded, a privileged service may have begun to use its secrets or volumes.
    if let Some(service) = loaded.descriptor.as_deref().filter(|service| !service.is_trusted) {
        host_access::check_service(view, caller, service)?;
    }
    let Some(bundle) = loaded.descriptor.as_deref().filter(|it| !it.names.is_empty()) else {
        return Ok(());
    };
    if view.objects.version::<Claim>(&id.to_string()).is_some() && !takes_over {
        // A running bundle that has lost one name must still be scaled for its others.
        return if loaded.scale() > 0 { Ok(()) } else { check(view, caller, bundle, false) };
    }
    check(&*current_view(app).await?, caller, bundle, takes_over)?;
    // The id of the caller's request is for the command that scales.
    let mut caller = caller.clone();
    caller.author.request_id = random_id();
    let action = if takes_over { "take over the names of" } else { "claim the names of" };
    let subject = format!("{} {}", bundle.name, id.short());
    app.change(caller, action, &subject, Command::Claim { bundle: id, takes_over }).await.map(drop)
}
