//! Service names, paths and ports belong to the system that runs them first.
//!
//! Before the first run of a bundle, the node writes a pending [`Claim`], reads a quorum, and grants the
//! claim only if it then knows no rival. Of two nodes that do this at once, at least one sees the claim
//! of the other, so no clock decides. Proxies and the service locator follow [`Owners`].

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

use axum::http::StatusCode;
use conduct_model::{Acl, BundleId, HttpRule};
use conduct_node::{Claim, Command, Descriptor, Endpoint, View};
use conduct_routing::{RequestPattern, shadows};
use tokio::time::{Instant, timeout_at};

use crate::access::{Caller, Role};
use crate::app::App;
use crate::daemon::random_id;
use crate::error::ApiError;

/// A bundle with this service name gets all logs and events, as in ConductR.
pub const LOG_STORE_SERVICE: &str = "elastic-search";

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
    check_shadows(view, &owners, caller, bundle)
}

/// The most specific rule wins, so a new rule needs a scope that covers the systems that it shadows.
fn check_shadows(
    view: &View,
    owners: &Owners<'_>,
    caller: &Caller,
    bundle: &Descriptor,
) -> Result<(), ApiError> {
    let rules = |bundle| acls_of(bundle).flat_map(|acl| acl.http);
    let is_new = |rule: &HttpRule| !owners.0.contains_key(&Name::of_rule(rule));
    let new: Vec<HttpRule> = rules(bundle).filter(is_new).collect();
    for (_, other, _) in claims(view) {
        let system = &other.system.name;
        if *system == bundle.system.name || caller.check_system(system.as_str()).is_ok() {
            continue;
        }
        for theirs in rules(other).filter(|rule| owners.allow(&Name::of_rule(rule), other)) {
            if let Some(own) = new.iter().find(|own| shadows(own, &theirs)) {
                let (own, theirs) = (Name::of_rule(own), Name::of_rule(&theirs));
                let text = format!(
                    "{own} would take requests from {theirs} of the system {system}\nchoose another \
                     one, or let somebody whose token covers both systems load and run the bundle"
                );
                return Err(ApiError::new(StatusCode::CONFLICT, "name-taken", text));
            }
        }
    }
    Ok(())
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
