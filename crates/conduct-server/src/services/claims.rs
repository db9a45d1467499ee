//! Service names, paths and ports belong to the system that runs them first.
//!
//! Before the first run of a bundle, the node writes a pending [`Claim`], reads a quorum, and grants the
//! claim only if it then knows no rival. Of two nodes that do this at once, at least one sees the claim
//! of the other, so no clock decides. Proxies and the service locator follow [`Owners`].
//!
//! A token with a scope can claim only names that its scope covers, or that it has a [`Grant`] for.
//! Otherwise it could take names before the team comes that they are meant for.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::StatusCode;
use conduct_model::{Acl, BundleId, HttpRule, PathMatch};
use conduct_node::{Claim, Command, Descriptor, Endpoint, View, covers, matches};
use conduct_routing::{RequestPattern, fixed_beginning, shadows};
use tokio::time::{Instant, timeout_at};

use crate::base::app::App;
use crate::base::caller::{Caller, Role};
use crate::base::error::ApiError;
use crate::base::node::random_id;

/// A bundle with this service name gets all logs and events, as in ConductR.
pub(crate) const LOG_STORE_SERVICE: &str = "elastic-search";

/// How long a node waits for another node to grant or withdraw a pending claim.
const RIVAL_TIME_MAX: Duration = Duration::from_secs(3);

/// What only one system can have.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Name {
    Service(String),
    Requests(String),
    Port(NonZeroU16),
}

impl Name {
    /// DNS ignores case, so `DB` must not belong to another system than `db`.
    pub(crate) fn of_service(name: &str) -> Name {
        Name::Service(name.to_ascii_lowercase())
    }

    pub(crate) fn of_rule(rule: &HttpRule) -> Name {
        Name::Requests(RequestPattern(rule).to_string())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Service(name) => write!(f, "the service name {name}"),
            Name::Requests(pattern) => write!(f, "the path {pattern}"),
            Name::Port(port) => write!(f, "the port {port}"),
        }
    }
}

/// A scope that lets a token claim names beside those of its projects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Grant<'a> {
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
    pub(crate) fn parse(scope: &str) -> Option<Grant<'_>> {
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

    pub(crate) fn has_service(&self, name: &str) -> bool {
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

pub(crate) fn read_acls(endpoint: &Endpoint) -> Result<Vec<Acl>, Box<dyn std::error::Error>> {
    let acls: Vec<conduct_api::Acl> = serde_json::from_str(&endpoint.acls)?;
    Ok(acls.iter().map(Acl::try_from).collect::<Result<_, _>>()?)
}

/// Rules that this node cannot read get no requests, so they claim nothing.
pub(crate) fn acls_of(bundle: &Descriptor) -> impl Iterator<Item = Acl> {
    bundle.endpoints.values().filter_map(|endpoint| read_acls(endpoint).ok()).flatten()
}

fn service_names_of(bundle: &Descriptor) -> Vec<Name> {
    let names = bundle.endpoints.values().filter_map(|it| it.service_name.as_deref());
    names.map(Name::of_service).collect()
}

fn names_of(bundle: &Descriptor) -> Vec<Name> {
    let mut names = service_names_of(bundle);
    for acl in acls_of(bundle) {
        names.extend(acl.http.iter().map(Name::of_rule));
        names.extend(acl.tcp.into_iter().map(Name::Port));
    }
    names
}

/// The claims of all loaded bundles.
fn claims(view: &View) -> impl Iterator<Item = (BundleId, &Descriptor, Claim)> {
    view.bundles.iter().filter_map(|(id, bundle)| {
        let descriptor = bundle.descriptor.as_deref().filter(|it| !it.endpoints.is_empty())?;
        Some((*id, descriptor, view.objects.get(&id.to_string())?))
    })
}

/// For each name, the latest bundle that was granted it. The name belongs to the system of that bundle.
pub(crate) struct Owners<'a>(BTreeMap<Name, &'a Descriptor>);

impl<'a> Owners<'a> {
    pub(crate) fn of_all(view: &'a View) -> Owners<'a> {
        Owners::new(view, names_of)
    }

    /// Costs less, because it parses no rules.
    pub(crate) fn of_services(view: &'a View) -> Owners<'a> {
        Owners::new(view, service_names_of)
    }

    fn new(view: &'a View, names: fn(&Descriptor) -> Vec<Name>) -> Owners<'a> {
        let granted = claims(view).filter_map(|(id, it, claim)| Some(((epoch(claim)?, id), it)));
        let mut owners = BTreeMap::new();
        for bundle in granted.collect::<BTreeMap<_, _>>().into_values() {
            owners.extend(names(bundle).into_iter().map(|name| (name, bundle)));
        }
        Owners(owners)
    }

    /// Whether requests for the name may go to this bundle.
    pub(crate) fn allow(&self, name: &Name, bundle: &Descriptor) -> bool {
        self.0.get(name).is_none_or(|owner| owner.system.name == bundle.system.name)
    }

    /// What a bundle declares and other systems own.
    fn conflicts(&self, bundle: &Descriptor) -> Vec<(&'a Descriptor, Name)> {
        let taken = names_of(bundle).into_iter().filter(|name| !self.allow(name, bundle));
        taken.map(|name| (self.0[&name], name)).collect()
    }

    /// The same in sentences.
    pub(crate) fn describe_conflicts(&self, bundle: &Descriptor) -> Vec<String> {
        let sentence = |(owner, name): (&Descriptor, Name)| {
            format!(
                "{name} belongs to the system {}, not to {}",
                owner.system.name, bundle.system.name
            )
        };
        self.conflicts(bundle).into_iter().map(sentence).collect()
    }
}

pub(crate) fn epoch(claim: Claim) -> Option<u64> {
    match claim {
        Claim::Pending => None,
        Claim::Granted { epoch } => Some(epoch),
    }
}

fn name_taken(reason: &str) -> ApiError {
    let text = format!(
        "{reason}\nchoose another one, unload the bundles of that system, or as an administrator \
         add --take-over"
    );
    ApiError::new(StatusCode::CONFLICT, "name-taken", text)
}

/// Refuses a bundle that would take requests away from another system.
pub(crate) fn check(
    view: &View,
    caller: &Caller,
    bundle: &Descriptor,
    takes_over: bool,
) -> Result<(), ApiError> {
    let owners = Owners::of_all(view);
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
    for (owner, _) in owners.conflicts(bundle) {
        if !takes_over {
            return Err(name_taken(&owners.describe_conflicts(bundle).join("\n")));
        }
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
        let owner = |rule: &HttpRule| owners.0.get(&Name::of_rule(rule)).map(|it| &it.system.name);
        let of_system = claims(view).filter(|(_, it, _)| it.system.name == bundle.system.name);
        let of_system = of_system.flat_map(|(_, it, _)| rules_of(it));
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
                "{name} is outside the scope of {}\nan administrator can load and run the bundle once, or \
                 create a token that also has: --scope '{grant}'",
                self.caller.person.name
            );
            Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text))
        };
        for name in names_of(self.bundle).iter().filter(|it| !self.owners.0.contains_key(it)) {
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
        foreign.map_or(Ok(()), |rule| refuse(&Name::of_rule(rule), grant_for(rule)))
    }

    /// The most specific rule wins, so a new rule could take requests from a rule of another system.
    fn check_shadows(&self, view: &View) -> Result<(), ApiError> {
        for (_, other, _) in claims(view).filter(|(_, it, _)| !self.covers(it.system.name.as_str()))
        {
            for theirs in rules_of(other).filter(|it| self.owners.allow(&Name::of_rule(it), other))
            {
                let mut taking = self.new.iter().filter(|own| shadows(own, &theirs));
                if let Some(own) = taking.find(|own| !self.may_shadow(own, &theirs)) {
                    let grant = grant_for(own);
                    let (own, theirs) = (Name::of_rule(own), Name::of_rule(&theirs));
                    let text = format!(
                        "{own} would take requests from {theirs} of the system {}\nchoose another \
                         one, or let somebody whose token covers both systems load and run the bundle, or \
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

/// The first bundle of another system with a pending claim to a free name of this bundle, and the
/// refusal because of it.
fn find_rival(view: &View, bundle: &Descriptor) -> Option<(BundleId, ApiError)> {
    let (owners, names) = (Owners::of_all(view), names_of(bundle));
    let is_contested = |name: &Name| names.contains(name) && !owners.0.contains_key(name);
    claims(view).filter(|(_, it, _)| it.system.name != bundle.system.name).find_map(
        |(id, it, _)| {
            let name = names_of(it).into_iter().find(is_contested)?;
            Some((
                id,
                name_taken(&format!("{name} is being claimed by the system {}", it.system.name)),
            ))
        },
    )
}

/// Gives the names of a bundle to its system, before the bundle runs.
pub(crate) async fn acquire(
    app: &App,
    view: &View,
    caller: &Caller,
    id: BundleId,
    takes_over: bool,
) -> Result<(), ApiError> {
    let loaded = &view.bundles[&id];
    let Some(bundle) = loaded.descriptor.as_deref().filter(|it| !names_of(it).is_empty()) else {
        return Ok(());
    };
    let key = id.to_string();
    let is_granted = |view: &View| view.objects.get(&key).and_then(epoch).is_some();
    if is_granted(view) && !takes_over {
        // A running bundle that has lost one name must still be scaled for its others.
        let is_running = loaded.desired.is_some_and(|desired| desired.scale > 0);
        return if is_running { Ok(()) } else { check(view, caller, bundle, false) };
    }
    // A pending claim must not replace one that another node has granted a moment ago.
    app.send(Command::ReadQuorum).await?;
    let mut view = app.view().await?;
    check(&view, caller, bundle, takes_over)?;
    if !takes_over && !is_granted(&view) {
        app.send(Command::set(&key, &Claim::Pending)).await?;
        app.send(Command::ReadQuorum).await?;
        if let Err(refusal) = wait_for_rivals(app, caller, id, bundle).await {
            app.send(Command::delete::<Claim>(&key)).await?;
            return Err(refusal);
        }
        view = app.view().await?;
    }
    let latest = view.objects.iter().filter_map(|(_, claim)| epoch(claim)).max();
    let granted = Claim::Granted { epoch: latest.unwrap_or(0).saturating_add(1) };
    // The id of the caller's request is for the command that scales.
    let mut caller = caller.clone();
    caller.author.request_id = random_id();
    let action = if takes_over { "take over the names of" } else { "claim the names of" };
    let subject = format!("{} {}", bundle.name, id.short());
    app.change(caller, action, &subject, Command::set(&key, &granted)).await.map(drop)
}

/// Succeeds once no other system claims a name of the bundle. Of two pending claims that know each
/// other, the one with the higher id gives up.
async fn wait_for_rivals(
    app: &App,
    caller: &Caller,
    id: BundleId,
    bundle: &Descriptor,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + RIVAL_TIME_MAX;
    let mut views = app.node.views();
    loop {
        let view = app.view().await?;
        check(&view, caller, bundle, false)?;
        let Some((rival, refusal)) = find_rival(&view, bundle) else {
            return Ok(());
        };
        if rival < id || timeout_at(deadline, views.changed()).await.is_err() {
            return Err(refusal);
        }
    }
}
