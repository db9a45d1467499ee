//! Networks that several projects share, what a bundle may ask of the network, and the check of the
//! paths between nodes.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_access::claims::{Grant, domain_rules, running};
use conduct_api as api;
use conduct_api::{Done, NetworkCheck, NetworkFailure, paths, quoted};
use conduct_base::app::{App, current_view, host_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, SourceError, with_causes};
use conduct_base::openapi::List;
use conduct_base::peers::reachable;
use conduct_base::route::Route;
use conduct_base::settings::Settings;
use conduct_bundle::conf::check_network_name;
use conduct_model::runtime::{ClaimedName, Descriptor};
use conduct_model::{
    NetworkKind, Networking, NodeKey, PortScope, SortedSet, SystemName, Transport,
};
use conduct_node::{Command, SharedNetwork, Status, View};
use futures_util::future::join_all;

use crate::services::network::Links;

const NETWORKS_MAX: usize = 256;
/// Of one network.
const PROJECTS_MAX: usize = 256;
/// A node needs up to 4 seconds to try all its paths.
const CHECK_TIME_MAX: Duration = Duration::from_secs(8);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::NETWORKS, list, "Lists the networks that projects share."),
        Route::put(
            Role::Admin,
            paths::NETWORK,
            set,
            "Creates a network that the listed projects may join as an external one, or replaces \
             its settings.",
        )
        .error(400, "A name is not valid, or there is no project"),
        Route::delete(Role::Admin, paths::NETWORK, remove, "Removes a shared network.")
            .error(404, "There is no such network")
            .error(409, "A running service uses the network"),
        Route::get(
            Role::View,
            paths::NETWORK_CHECK,
            check,
            "Lets each node test the paths from its containers to all other nodes. It takes some \
             seconds.",
        ),
    ]
}

/// The names of the running services in a shared network.
fn users(view: &View, network: &str, is_shown: impl Fn(&Descriptor) -> bool) -> Vec<String> {
    let users = running(view).filter(|it| {
        it.networking.networks.get(network) == Some(&NetworkKind::External) && is_shown(it)
    });
    users.map(|it| it.name.clone()).collect::<SortedSet<_>>().into_iter().collect()
}

/// A caller with a scope sees only its own projects, and only the networks that allow one of them.
async fn list(app: App, caller: Caller) -> Result<List<api::SharedNetwork>, ApiError> {
    let view = app.view().await?;
    let sees = |project: &str| caller.check_system(project).is_ok();
    let all = view.objects.iter::<SharedNetwork>().map(|(name, network)| api::SharedNetwork {
        id: name.to_owned(),
        projects: network.projects.into_iter().filter(|it| sees(it)).collect(),
        is_internal: network.is_internal,
        services: users(&view, name, |it| sees(it.system.name.as_str())),
    });
    Ok(List(all.filter(|it| !it.projects.is_empty()).collect()))
}

async fn set(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(asked): Json<api::SharedNetwork>,
) -> Result<Json<Done>, ApiError> {
    check_network_name(&name).map_err(ApiError::malformed)?;
    let projects: SortedSet<String> = asked.projects.into_iter().collect();
    if !(1..=PROJECTS_MAX).contains(&projects.len()) {
        return Err(ApiError::malformed(format!("a network needs 1 to {PROJECTS_MAX} projects")));
    }
    if let Some(wrong) = projects.iter().find(|it| it.parse::<SystemName>().is_err()) {
        return Err(ApiError::malformed(format!("{} is not the name of a project", quoted(wrong))));
    }
    let view = app.view().await?;
    if view.objects.version::<SharedNetwork>(&name).is_none()
        && view.objects.count::<SharedNetwork>() >= NETWORKS_MAX
    {
        let text = format!("a cluster has at most {NETWORKS_MAX} shared networks");
        return Err(ApiError::conflict(text));
    }
    let network =
        SharedNetwork { projects: projects.into_iter().collect(), is_internal: asked.is_internal };
    let kind = if network.is_internal { " as internal" } else { "" };
    let subject = format!("{name}{kind} for {}", network.projects.join(", "));
    change(&app, caller, "set network", &subject, Command::set(&name, &network)).await
}

async fn remove(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    if view.objects.version::<SharedNetwork>(&name).is_none() {
        let text = format!("there is no network {}\nsee all: conduct network list", quoted(&name));
        return Err(ApiError::not_found(text));
    }
    let users = users(&view, &name, |_| true);
    if !users.is_empty() {
        return Err(ApiError::conflict(format!(
            "the network {name} is in use by {}\nstop these services, or take the network out of \
             their Compose files",
            users.join(", ")
        )));
    }
    change(&app, caller, "remove network", &name, Command::delete::<SharedNetwork>(&name)).await
}

async fn check(app: App) -> Result<Json<NetworkCheck>, ApiError> {
    let view = app.view().await?;
    let (app, asked) = (&app, reachable(&view, |_, _| true));
    let members = view.members.iter().filter(|(_, it)| it.status != Status::Left);
    let mut nodes: Vec<NodeKey> = members.map(|(node, _)| *node).collect();
    nodes.sort_by_key(|node| view.members[node].address);
    let answers = join_all(nodes.into_iter().map(|node| {
        let is_asked = asked.contains(&node);
        async move {
            if !is_asked {
                return (node, Err(SourceError::Silent(node)));
            }
            let answer = tokio::time::timeout(CHECK_TIME_MAX, app.call(node, Links)).await;
            (node, answer.unwrap_or(Err(SourceError::Silent(node))))
        }
    }));
    let mut result = NetworkCheck::default();
    for (node, answer) in answers.await {
        let message = match answer {
            Ok(links) => {
                result.links.extend(links);
                continue;
            }
            Err(SourceError::Failed(error)) => with_causes(&*error),
            Err(_) => "it does not answer".to_owned(),
        };
        result.failures.push(NetworkFailure { node: host_of(&view, node), message });
    }
    Ok(Json(result))
}

/// Rejects published ports with which a team could take the place of a node's own services.
pub fn check_team(caller: &Caller, networking: &Networking) -> Result<(), ApiError> {
    let forbidden = networking.ports.iter().find_map(|it| {
        let port = format!("port {}/{}", it.published, it.transport);
        match it.scope {
            PortScope::Loopback => Some(format!("{port} on 127.0.0.1")),
            _ => {
                let mut grants = caller.person.scopes.iter().filter_map(|it| Grant::parse(it));
                let is_granted = grants.any(
                    |grant| matches!(grant, Grant::Ports(ports) if ports.contains(&it.published)),
                );
                (!is_granted).then(|| format!("{port}, without --scope 'port:{}',", it.published))
            }
        }
    });
    forbidden.map_or(Ok(()), |what| {
        let text = format!(
            "{what} needs a token without a scope, and {} has a scope\nremove it, or let an \
             administrator deploy the service",
            caller.person.name
        );
        Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text))
    })
}

/// Refuses external networks that the bundle may not join, and ports that are taken.
pub fn check_bundle(view: &View, settings: &Settings, bundle: &Descriptor) -> Result<(), ApiError> {
    let networks = bundle.networking.networks.iter();
    for (name, _) in networks.filter(|(_, kind)| **kind == NetworkKind::External) {
        check_external(view, name, bundle.system.name.as_str())?;
    }
    let taken = |(transport, port): (Transport, u16), owner: &str| {
        let text = format!("port {port}/{transport} belongs to {owner}\npublish another port");
        Err(ApiError::new(StatusCode::CONFLICT, "name-taken", text))
    };
    check_public_ports(view, &settings.public_ports(), bundle)?;
    let (direct, own_ports): (SortedSet<_>, _) =
        (direct_ports(bundle).collect(), settings.own_ports());
    if let Some(port) = direct.iter().find(|(_, port)| own_ports.contains(port)) {
        return taken(*port, "conductd");
    }
    // Claims decide between two ports of the ingress.
    let all: SortedSet<_> = direct_ports(bundle).chain(ingress_ports(bundle)).collect();
    for other in running(view).filter(|it| it.system.name != bundle.system.name) {
        let shared = direct_ports(other).find(|it| all.contains(it));
        if let Some(port) = shared.or_else(|| ingress_ports(other).find(|it| direct.contains(it))) {
            return taken(port, &format!("the project {}", other.system.name));
        }
    }
    Ok(())
}

/// Either the domains of all projects have the ports for browsers, or the proxy of one project.
fn check_public_ports(
    view: &View,
    ports: &SortedSet<u16>,
    bundle: &Descriptor,
) -> Result<(), ApiError> {
    let domain = |bundle| domain_rules(bundle).next()?.domain().cloned();
    let port = |bundle| machine_ports(bundle).find(|it| ports.contains(it));
    let others = || running(view).filter(|it| it.system.name != bundle.system.name);
    let publisher = domain(bundle)
        .and_then(|own| others().find_map(|it| Some((&it.system.name, port(it)?, own.clone()))));
    let text = if let Some((project, port, domain)) = publisher {
        format!(
            "the domain {domain} needs port {port}, which the project {project} publishes\n\
             give that project x-conduct.domains in the place of this port, and apply it first"
        )
    } else if let Some((port, domain)) =
        port(bundle).and_then(|it| Some((it, others().find_map(domain)?)))
    {
        format!(
            "port {port} serves the domains of the cluster, such as {domain}\n\
             give the service x-conduct.domains in the place of this port, or publish another port"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(StatusCode::CONFLICT, "name-taken", text))
}

/// The TCP ports that a bundle needs on machines, whoever opens them.
pub(crate) fn machine_ports(bundle: &Descriptor) -> impl Iterator<Item = u16> {
    let published =
        direct_ports(bundle).chain(ingress_ports(bundle)).filter(|it| it.0 == Transport::Tcp);
    let bound =
        bundle.endpoints.values().filter(|it| !bundle.has_own_network && it.protocol != "udp");
    published.map(|(_, port)| port).chain(bound.map(|it| it.bind_port))
}

fn direct_ports(bundle: &Descriptor) -> impl Iterator<Item = (Transport, u16)> {
    bundle.networking.ports.iter().map(|it| (it.transport, it.published))
}

fn ingress_ports(bundle: &Descriptor) -> impl Iterator<Item = (Transport, u16)> {
    bundle.names.iter().filter_map(|name| match name {
        ClaimedName::Port(port) => Some((Transport::Tcp, port.get())),
        _ => None,
    })
}

fn check_external(view: &View, name: &str, project: &str) -> Result<(), ApiError> {
    let text = match view.objects.get::<SharedNetwork>(name) {
        Some(network) if network.projects.iter().any(|it| it == project) => return Ok(()),
        // The command replaces all settings. The caller may not be allowed to see the other projects.
        Some(network) => format!(
            "the network {name} does not allow the project {project}\nan administrator can add it \
             to those of conduct network list: conduct network create {name}{} --allow {project} \
             OTHERS...",
            if network.is_internal { " --internal" } else { "" }
        ),
        None => format!(
            "the external network {name} does not exist\nan administrator can create it: conduct \
             network create {name} --allow {project}"
        ),
    };
    Err(ApiError::new(StatusCode::FORBIDDEN, "network", text))
}
