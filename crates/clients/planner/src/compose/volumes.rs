//! Prepares storage for a deployment, before any instance starts or stops.
//!
//! This rejects changes that would separate a service from its data, and fills new volumes with
//! initial content from the project's directories. It also finds the nodes that have the required
//! bind mount sources and devices.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use conduct_api::{Agent, NodePaths, PreviewSource, Volume, VolumeAction, VolumeChange};
use conduct_compose::{
    Project, SecretSource, Service, TrackedVolume, VolumeSeed, volume_replacement_hint,
};
use conduct_model::errors::with_causes;
use conduct_model::previews::is_preview;
use conduct_model::{Digest, FileIndex, ServiceSpec, SortedMap, SortedSet, SyncRecord, VolumeId};

use super::build::write_blob;
use super::mounts::{Scan, synced_digest};
use crate::errors::Error;
use crate::layers::{gather_layers, push};
use crate::previews::find_snapshots;
use crate::retry::retry;
use crate::session::{SelectedBy, Session};
use crate::{Exit, Failure, temporary, times};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A project's existing volumes, including those still being created, keyed by name.
pub struct ExistingVolumes(pub SortedMap<String, Volume>);

impl ExistingVolumes {
    pub(super) async fn fetch(
        project: &str,
        session: &mut Session<'_>,
    ) -> Result<ExistingVolumes, Error> {
        let client = session.client()?;
        let prefix = format!("{project}/");
        let volumes = retry(|| client.volumes()).await?.into_iter();
        let volumes = volumes.filter(|volume| volume.copy.is_some() || volume.next_copy.is_some());
        Ok(ExistingVolumes(
            volumes
                .filter_map(|volume| Some((volume.id.strip_prefix(&prefix)?.to_owned(), volume)))
                .collect(),
        ))
    }

    fn host(&self, name: &str) -> Option<&str> {
        let volume = self.0.get(name)?;
        volume.copy.as_ref().or(volume.next_copy.as_ref()).map(|copy| copy.host.as_str())
    }
}

fn can_run_on(service: &Service, agent: &Agent) -> bool {
    let roles = agent.roles.iter().filter_map(|role| role.parse().ok()).collect();
    let address = agent.host().trim_matches(['[', ']']).parse().ok();
    service.constraints.iter().all(|constraint| constraint.allows(address, &roles))
}

/// Resolves the volumes that have a `name` or are `external`, and that exist only in another
/// project.
pub(super) async fn find_external_volumes(
    project: &mut Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let used = project.services.iter().flat_map(|service| &service.volumes);
    let wanted: SortedMap<_, _> = used
        .filter(|(_, volume)| volume.is_named)
        .map(|(name, volume)| (name.clone(), volume.is_external))
        .collect();
    if wanted.is_empty() || is_preview(&project.name) {
        return Ok(());
    }

    let client = session.client()?;
    let all = retry(|| client.volumes()).await?;
    for (name, is_external) in wanted {
        let own = format!("{}/{name}", project.name);
        if all.iter().any(|volume| volume.id == own && volume.state != "removed") {
            continue;
        }

        let is_current = |volume: &Volume| volume.shared_with.contains(&project.name);
        let mut found = Vec::from_iter(all.iter().filter_map(|volume| {
            let id: VolumeId = volume.id.parse().ok()?;
            let has_plain_name =
                is_current(volume) || volume.is_named || is_external && volume.users.is_empty();
            let is_match = name == format!("{}_{}", id.project, id.name)
                || has_plain_name && name == id.name.as_str();
            (is_match && id.project.as_str() != project.name && !is_preview(id.project.as_str()))
                .then_some((id, volume, volume.copy.as_ref()?))
        }));
        if found.iter().any(|(_, volume, _)| is_current(volume)) {
            found.retain(|(_, volume, _)| is_current(volume));
        } else if !is_external {
            // Otherwise, a team could obtain this project's data by creating the name first.
            for (id, ..) in found.extract_if(.., |(_, volume, _)| volume.has_scoped_access) {
                session.output.warning(format_args!(
                    "volume {name}: not shared with {id}, which scoped tokens can access; to \
                     share it, set external: true and name: {}_{}",
                    id.project, id.name
                ));
            }
        }

        match &found[..] {
            [] => {}
            [(id, _, copy)] => {
                if is_external {
                    session.output.note(format_args!("volume {name}: using {id}"));
                } else {
                    session.output.warning(format_args!(
                        "volume {name}: using {id}, which another project created; set \
                         external: true if that is intended"
                    ));
                }
                for service in &mut project.services {
                    service.use_external_volume(&name, id, &copy.host);
                }
            }
            [(one, ..), (other, ..), ..] => {
                let message = format!("the volume {name} could be {one} or {other}");
                let hint = format!("Choose one, as in name: {}_{}", one.project, one.name);
                return Err(Failure::new(Exit::NotFound, message).hint(hint).into());
            }
        }
    }
    Ok(())
}

/// Returns the deployed service or sidecar whose anonymous volume `volumes_from` would name `volume`.
async fn find_anonymous_owner(
    project: &str,
    volume: &str,
    session: &mut Session<'_>,
) -> Result<Option<String>, Error> {
    let client = session.client()?;
    let deployed = retry(|| client.project(project)).await?;
    Ok(deployed
        .into_iter()
        .flat_map(|project| project.services)
        .filter(|service| service.has_anonymous_volumes)
        .flat_map(|service| service.sidecars.into_keys().chain([service.name]))
        .find(|owner| volume.starts_with(&format!("{owner}."))))
}

/// Fails if the data of an anonymous volume is still in the named volume that `volumes_from` created.
pub(super) fn check_anonymous_volumes(
    project: &str,
    service: &Service,
    spec: &ServiceSpec,
    existing: &ExistingVolumes,
    session: &Session<'_>,
) -> Result<(), Error> {
    let names = service.anonymous_volume_names(spec);
    let Some(name) = names.iter().find(|name| existing.host(name).is_some()) else { return Ok(()) };

    let message = format!(
        "without volumes_from, {} would not get its data, which is in {project}/{name}",
        service.name
    );
    let remove = session.command(&format!("volume remove {project}/{name}"));
    let hint = format!("Mount {name} as a named volume. To start without that data: {remove}");
    Err(Failure::new(Exit::Rejected, message).hint(hint).into())
}

/// Returns whether a service runs Redis or Valkey without an append-only file. A configuration file
/// may enable that, and a service that sets `appendonly` to either value has decided.
fn is_redis_without_aof(definition: &serde_json::Value) -> bool {
    let image = definition["image"].as_str().unwrap_or_default();
    let image = image.trim_start_matches("docker.io/").trim_start_matches("library/");
    let command = format!("{} {}", definition["entrypoint"], definition["command"]);
    matches!(image.split([':', '@']).next(), Some("redis" | "valkey/valkey"))
        && !["appendonly", ".conf", "redis-cli", "valkey-cli"]
            .iter()
            .any(|word| command.contains(word))
}

pub(super) async fn check_volumes(
    project: &str,
    services: &[Service],
    existing: &ExistingVolumes,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let agents = retry(|| client.agents()).await?;
    let is_used = |name: &str| services.iter().any(|service| service.volumes.contains_key(name));
    let mut problems = Vec::new();
    let mut hints = SortedSet::new();
    let mut exit = Exit::Rejected;

    for service in services {
        let label = &service.name;
        if !service.volumes.is_empty() && is_redis_without_aof(&service.definition.to_json()) {
            session.output.warning(format!(
                "{label} saves its data only every few minutes, so a crash or failover loses the \
                 latest writes; add --appendonly yes to its command"
            ));
        }
        for (name, source) in
            service.copied_sources.iter().filter(|(name, _)| existing.host(name).is_some())
        {
            session.output.warning(format!(
                "{label} gets a copy of {source}, not the files in the volume {project}/{name}"
            ));
        }
        for (name, volume) in &service.volumes {
            let id = format!("{project}/{name}");
            if existing.host(name).is_some() && existing.0[name].is_interrupted {
                let remove = session.command(&format!("volume remove {id}"));
                session.output.warning(format!(
                    "the first start on the volume {id} was interrupted, so {label} may find partial \
                     data; to start over, stop the services that use it and run: {remove}"
                ));
            }
            let Some(host) = existing.host(name) else {
                let mut unused = existing.0.keys().filter(|name| !is_used(name));
                if volume.is_external {
                    problems.push(format!("the external volume {id} does not exist"));
                    hints.insert(format!(
                        "Create it: {}",
                        session.command(&format!("volume create {id}"))
                    ));
                    exit = Exit::NotFound;
                } else if let Some(owner) = find_anonymous_owner(project, name, session).await? {
                    problems.push(format!(
                        "volumes_from would replace an anonymous volume of {owner} with the new, \
                         empty volume {id}"
                    ));
                    let create = session.command(&format!("volume create {id}"));
                    hints.insert(format!(
                        "Save its data with conduct cp, then continue with: {create}"
                    ));
                } else if let Some((old, reason)) = unused.find_map(|candidate| {
                    Some((candidate, volume_replacement_hint(name, candidate)?))
                }) {
                    problems.push(format!(
                        "{label} would get the new volume {id}, but its data is in {project}/{old}"
                    ));
                    let remove = session.command(&format!("volume remove {project}/{old}"));
                    hints.insert(format!("{reason}. To start without that data: {remove}"));
                }
                continue;
            };

            if agents.iter().any(|agent| agent.host() == host && !can_run_on(service, agent)) {
                problems.push(format!(
                    "the volume {id} is on {host}, which the constraints of {label} exclude"
                ));
                hints.insert(format!(
                    "Move it first: {}",
                    session.command(&format!("volume move {id} --to NODE"))
                ));
            }
        }
    }

    problems.dedup();
    let Some((first, others)) = problems.split_first() else { return Ok(()) };
    let failure = Failure::new(exit, first).details(others);
    Err(hints.iter().fold(failure, Failure::hint).into())
}

/// Checks that enough nodes have DRBD for the project's replicated volumes. On a single-machine
/// test cluster, disables replication with a warning instead of failing.
pub(super) async fn check_replication(
    project: &mut Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let replicated = project.replicated_volumes();
    if replicated.is_empty() {
        return Ok(());
    }

    let client = session.client()?;
    let agents = retry(|| client.agents()).await?;
    let (with_drbd, without_drbd): (Vec<_>, Vec<_>) =
        agents.iter().partition(|agent| agent.has_drbd);
    let is_local =
        |agent: &Agent| agent.host().parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if with_drbd.len() < 2
        && (matches!(session.cluster()?.selected_by, SelectedBy::Sandbox(_))
            || agents.iter().all(is_local))
    {
        for name in &replicated {
            session.output.warning(format!(
                "volume {}/{name}: has one copy in this sandbox, and two on servers with DRBD",
                project.name
            ));
        }
        project.disable_volume_replication();
        return Ok(());
    }

    // A volume that has a replica stays deployable while one of its nodes is down.
    let existing = ExistingVolumes::fetch(&project.name, session).await?;
    let mut new = replicated
        .iter()
        .filter(|name| existing.0.get(*name).is_none_or(|volume| volume.replica.is_none()));
    if with_drbd.len() >= 2 {
        return new
            .try_for_each(|name| check_replica_nodes(project, name, existing.host(name), &agents));
    }
    let Some(first) = new.next() else { return Ok(()) };

    let requirement = format!("the volume {}/{first} needs two nodes with DRBD", project.name);
    let hosts = without_drbd.iter().map(|agent| agent.host()).collect::<Vec<_>>().join(", ");
    let nodes = retry(|| client.versions()).await?;
    let down = nodes.iter().filter(|node| node.problem.as_deref() == Some("down"));
    let down: Vec<&str> = down.map(|node| node.host.as_str()).collect();

    let failure = match agents.len() {
        0 | 1 if !down.is_empty() => {
            let verb = if down.len() == 1 { "is" } else { "are" };
            let message = format!("{requirement}, and {} {verb} down", down.join(", "));
            Failure::new(Exit::Rejected, message)
                .hint("Start or replace the missing nodes, then try again.")
        }
        0 | 1 => Failure::new(Exit::Rejected, format!("{requirement}, and the cluster has no second node"))
            .hint("Add two nodes, or remove copies: 2."),
        _ => Failure::new(Exit::Rejected, format!("{requirement}, which is missing on {hosts}")).hint(
            "Install drbd-utils on those nodes. The daemon must run as root. Details: conductd doctor",
        ),
    };
    Err(failure.into())
}

/// Checks that two nodes with DRBD can run the services of a volume, including the `host` that
/// already stores it.
fn check_replica_nodes(
    project: &Project,
    name: &str,
    host: Option<&str>,
    agents: &[Agent],
) -> Result<(), Error> {
    let users = project.services.iter().filter(|service| service.volumes.contains_key(name));
    let is_eligible =
        |agent: &&Agent| agent.has_drbd && users.clone().all(|service| can_run_on(service, agent));
    let lacks_drbd =
        |host: &&str| agents.iter().any(|agent| agent.host() == *host && !agent.has_drbd);

    let (reason, hint) = if let Some(host) = host.filter(lacks_drbd) {
        (
            format!("its node {host} has no DRBD"),
            "Move the volume, or run conductd doctor on that node.",
        )
    } else if agents.iter().filter(is_eligible).count() < 2 {
        (
            "its services' constraints allow fewer than two running nodes with DRBD".to_owned(),
            "Relax the constraints, or remove copies: 2.",
        )
    } else {
        return Ok(());
    };
    let message = format!("the volume {}/{name} cannot have two copies: {reason}", project.name);
    Err(Failure::new(Exit::Rejected, message).hint(hint).into())
}

/// Asks each node which of the services' bind mount sources and devices it has. Also returns the
/// hosts that did not respond.
///
/// If the user lacks permission for this query, the result is empty. Nothing is lost, since that
/// user may not deploy services with such mounts anyway.
async fn find_paths(
    services: &[&Service],
    session: &mut Session<'_>,
) -> Result<(Vec<NodePaths>, Option<String>), Error> {
    let paths = services.iter().flat_map(|service| service.node_paths.keys().map(String::as_str));
    let client = session.client()?;
    let paths = Vec::from_iter(paths.collect::<SortedSet<_>>());
    if paths.is_empty() {
        Ok(Default::default())
    } else {
        match retry(|| client.find_on_nodes(&paths)).await {
            Err(error) if error.status() == Some(403) => Ok(Default::default()),
            found => Ok(found?),
        }
    }
}

/// Returns the nodes that have the most of the bind mount sources and devices that `services` need.
fn best_nodes<'n>(services: &[&Service], nodes: &'n [NodePaths]) -> Vec<&'n str> {
    let is_used =
        |path: &&String| services.iter().any(|service| service.node_paths.contains_key(*path));
    let count = |node: &NodePaths| node.present.iter().filter(is_used).count();
    let most = nodes.iter().map(count).max();
    nodes.iter().filter(|node| Some(count(node)) == most).map(|node| node.host.as_str()).collect()
}

/// Adds placement constraints so that each service runs on nodes where its bind-mounted paths
/// exist. Skips services that are global, already have constraints, or write to a host directory.
///
/// The scheduler matches devices. One that no node has is rejected here, before anything is stopped.
pub(super) async fn constrain_to_host_paths(
    project: &mut Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (nodes, unresponsive) = find_paths(&Vec::from_iter(&project.services), session).await?;
    if nodes.is_empty() {
        return Ok(());
    }

    let existing = ExistingVolumes::fetch(&project.name, session).await?;
    let mut constraints = SortedMap::new();
    for service in project.services.iter().filter(|service| service.will_run()) {
        let is_missing_everywhere =
            |path: &String| nodes.iter().all(|node| !node.present.contains(path));
        if let Some((device, _)) = service
            .node_paths
            .iter()
            .find(|(path, is_needed)| **is_needed && is_missing_everywhere(path))
        {
            let message =
                format!("no reachable node has the device {device}, which {} needs", service.name);
            let hint = if device.starts_with("nvidia.com/") {
                "Run on the nodes with such GPUs: nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml"
            } else {
                "Connect it to a node, or remove it from the service."
            };
            return Err(Failure::new(Exit::NotFound, message).hint(hint).into());
        }

        let group = colocated_services(service, project);
        let is_placed = |member: &&Service| {
            member.is_global()
                || !member.constraints.is_empty()
                || member.external_host.is_some()
                || member.volumes.values().any(|volume| volume.host_dir.is_some())
        };
        if !service.node_paths.is_empty() && !group.iter().any(is_placed) {
            let mut nodes = nodes.clone();
            nodes.retain(|node| {
                service
                    .node_paths
                    .iter()
                    .all(|(path, is_device)| !is_device || node.present.contains(path))
            });
            let best = best_nodes(&group, &nodes);
            let mut volumes = group.iter().flat_map(|member| member.volumes.keys());
            if let Some(host) = volumes.find_map(|name| existing.host(name))
                && !best.contains(&host)
            {
                session.output.warning(format!(
                    "{} may get empty bind mounts: its volume is on {host}, where they were not found",
                    service.name
                ));
                continue;
            }

            let mut others: SortedSet<&str> = nodes
                .iter()
                .map(|node| node.host.as_str())
                .filter(|host| !best.contains(host))
                .collect();
            match (
                &unresponsive,
                service.node_paths.keys().find(|path| is_missing_everywhere(path)),
            ) {
                (Some(hosts), Some(path)) => {
                    session.output.warning(format!(
                        "{} may get an empty {path}: no response from {hosts}",
                        service.name
                    ));
                }
                (Some(hosts), None) if !others.is_empty() => others.extend(hosts.split(',')),
                _ => {}
            }

            let rules = match best[..] {
                [only] if !others.is_empty() => vec![format!("node.ip == {only}")],
                _ => others.iter().map(|host| format!("node.ip != {host}")).collect(),
            };
            if !rules.is_empty() {
                constraints.insert(service.name.clone(), rules);
                let name = &service.name;
                let best = best.join(", ");
                session
                    .output
                    .note(format!("{name}: runs only on {best}, where its directories are"));
            }
        }
    }

    for service in &mut project.services {
        let rules = constraints.remove(&service.name).unwrap_or_default();
        service.constraints.extend(rules.iter().filter_map(|rule| rule.parse().ok()));
    }
    Ok(())
}

/// Returns `first` and all services that must be colocated with it because they share volumes,
/// directly or transitively.
fn colocated_services<'p>(first: &'p Service, project: &'p Project) -> Vec<&'p Service> {
    let mut group = vec![first];
    loop {
        let joins = |candidate: &&Service| {
            let shares = |member: &&Service| {
                member.volumes.keys().any(|name| candidate.volumes.contains_key(name))
            };
            group.iter().all(|member| member.name != candidate.name) && group.iter().any(shares)
        };
        match project.services.iter().find(joins) {
            Some(next) => group.push(next),
            None => return group,
        }
    }
}

/// Fails if a volume still awaits its restore, because creating it would start a service without its data.
async fn check_restored(project: &Project, session: &mut Session<'_>) -> Result<(), Error> {
    let services = project.services.iter().filter(|service| service.will_run());
    let names = services.flat_map(|service| service.volumes.keys());
    let ids: SortedSet<String> = names.map(|name| format!("{}/{name}", project.name)).collect();
    if ids.is_empty() {
        return Ok(());
    }

    let client = session.client()?;
    let volumes = retry(|| client.volumes()).await?;
    let awaiting =
        volumes.iter().find(|volume| volume.state == "not restored" && ids.contains(&volume.id));
    let Some(Volume { id, .. }) = awaiting else { return Ok(()) };

    let restore = session.command(&format!("volume restore {id}"));
    let create = session.command(&format!("volume create {id}"));
    Err(Failure::new(Exit::Rejected, format_args!("the volume {id} is not restored yet"))
        .hint(format_args!("Repeat the import that was interrupted, or restore it: {restore}"))
        .hint(format_args!("Or start with an empty volume: {create}"))
        .into())
}

struct NewVolume {
    name: String,
    change: VolumeChange,
    /// An earlier new volume that must be on the same node.
    beside: Option<String>,
}

/// Returns the volumes to create because they have seed data or must be placed on a specific node,
/// and uploads that data. The cluster creates all other volumes on demand.
async fn prepare_volumes(
    project: &Project,
    session: &mut Session<'_>,
) -> Result<Vec<NewVolume>, Error> {
    check_restored(project, session).await?;

    let mut planned: Vec<NewVolume> = Vec::new();
    let has_work = |service: &&Service| {
        service.will_run()
            && service
                .volumes
                .values()
                .any(|volume| volume.seed.is_some() || !service.node_paths.is_empty())
    };
    for service in project.services.iter().filter(has_work) {
        let client = session.client()?;
        let group = colocated_services(service, project);
        let existing = ExistingVolumes::fetch(&project.name, session).await?;
        let mut names = group.iter().flat_map(|member| member.volumes.keys());
        let mut node = names
            .find_map(|name| existing.host(name))
            .map(str::to_owned)
            .or_else(|| group.iter().find_map(|member| member.external_host.clone()));
        if node.is_none() {
            let mut agents = retry(|| client.agents()).await?;
            let (mut nodes, unresponsive) = find_paths(&group, session).await?;
            let mut dirs = group
                .iter()
                .flat_map(|member| member.volumes.values())
                .filter_map(|volume| volume.host_dir.as_ref());
            if let Some(hosts) = unresponsive
                && nodes.iter().all(|node| node.present.is_empty())
                && group.iter().all(|member| member.constraints.is_empty())
                && let Some(dir) = dirs.next()
            {
                let message = format!("{dir} may be on a node that is not responding: {hosts}");
                let hint = format!(
                    "Try again when the node is back, or choose a node for {} with a constraint.",
                    service.name
                );
                return Err(Failure::new(Exit::Rejected, message).hint(hint).into());
            }

            let agent_count = agents.len();
            agents.retain(|agent| group.iter().all(|member| can_run_on(member, agent)));
            nodes.retain(|node| agents.iter().any(|agent| agent.host() == node.host));
            let best = best_nodes(&group, &nodes);
            agents.retain(|agent| nodes.is_empty() || best.contains(&agent.host()));
            node = match agents.first() {
                Some(agent) if agents.len() < agent_count => Some(agent.host().to_string()),
                _ => None,
            };
        }

        for (name, volume) in &service.volumes {
            let id = format!("{}/{name}", project.name);
            let is_in_group =
                |name: &&String| group.iter().any(|member| member.volumes.contains_key(*name));
            let beside = planned.iter().map(|other| &other.name).find(is_in_group).cloned();
            if existing.host(name).is_some() {
                wait_for_volume(&id, session).await?;
            } else if (volume.seed.is_some() || node.is_some() || beside.is_some())
                && planned.iter().all(|other| other.name != *name)
            {
                let change = prepare_volume(&id, volume, node.clone(), session).await?;
                planned.push(NewVolume { name: name.clone(), change, beside });
            }
        }
    }
    Ok(planned)
}

/// Reads all seed data before it creates a volume. A volume is seeded only once, so a retry after a
/// read error would otherwise combine old data in one volume with new data in another.
pub async fn create_volumes(project: &Project, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let mut hosts: SortedMap<String, String> = SortedMap::new();
    let mut seeds = SortedSet::new();
    for NewVolume { name, mut change, beside } in prepare_volumes(project, session).await? {
        let id = format!("{}/{name}", project.name);
        change.node = beside.and_then(|other| hosts.get(&other).cloned()).or(change.node);
        client.change_volume(&id, &change).await?;
        hosts.insert(name, wait_for_volume(&id, session).await?);
        seeds.extend(change.files.and_then(|digest| digest.parse::<Digest>().ok()));
    }

    for digest in seeds {
        client.drop_layer(digest).await?;
    }
    Ok(())
}

/// Creates the missing volumes of a preview from the snapshots of the project `source`, in parallel.
pub async fn clone_volumes(
    project: &Project,
    source: &str,
    secrets_from: Option<&str>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let mut existing = ExistingVolumes::fetch(&project.name, session).await?;
    let mut missing: SortedMap<String, &Service> = SortedMap::new();
    for service in &project.services {
        let names = service.volumes.keys().filter(|name| existing.host(name).is_none());
        missing.extend(names.map(|name| (name.clone(), service)));
    }
    let request =
        PreviewSource { project: source.to_owned(), names: missing.keys().cloned().collect() };

    let volumes = find_snapshots(&project.name, &request, session).await?;
    let has_generated_secrets = project.services.iter().any(|service| {
        service.secret_sources.values().any(|origin| matches!(origin, SecretSource::Generated(_)))
    });
    if has_generated_secrets && !volumes.is_empty() && secrets_from != Some(source) {
        session.output.warning(format_args!(
            "the copied data may need the generated secrets of {source}, such as a database \
             password; if so, remove the preview and deploy it with --secrets-from {source}"
        ));
    }

    for volume in volumes {
        let Some(service) = missing.remove(&volume.name) else { continue };
        let id = format!("{}/{}", project.name, volume.name);
        let age = times::age(&volume.snapshot_at.unwrap_or_default().to_string());
        session
            .output
            .note(format_args!("volume {id}: copying the data of {source} from {age} ago"));

        let group = colocated_services(service, project);
        let mut names = group.iter().flat_map(|member| member.volumes.keys());
        let beside = names.find_map(|name| existing.host(name)).map(str::to_owned);
        // The source's node satisfies the constraints. Without any, previews spread over the cluster.
        let is_constrained = group.iter().any(|member| !member.constraints.is_empty());
        let change = VolumeChange {
            source: Some(format!("{source}/{}", volume.name)),
            snapshot: volume.snapshot,
            node: if is_constrained { beside.or(volume.host) } else { beside },
            size_bytes: volume.size_bytes.max(service.volumes[&volume.name].size_bytes),
            ..VolumeChange::new(VolumeAction::Create)
        };
        existing.0.insert(volume.name, client.change_volume(&id, &change).await?);
    }

    for name in missing.keys() {
        session.output.warning(format_args!(
            "volume {name}: not copied, because {source} has no such volume"
        ));
    }
    for volume in existing.0.values() {
        wait_for_volume(&volume.id, session).await?;
    }
    Ok(())
}

async fn prepare_volume(
    id: &str,
    volume: &TrackedVolume,
    node: Option<String>,
    session: &mut Session<'_>,
) -> Result<VolumeChange, Error> {
    let label = format!("volume {id}");
    let mut change = VolumeChange {
        node,
        size_bytes: volume.size_bytes,
        ..VolumeChange::new(VolumeAction::Create)
    };
    let Some(seed) = &volume.seed else {
        return Ok(change);
    };

    let dir = temporary::directory()?;
    let path = dir.path().join("files");
    session.output.note(format!("{label}: seeding from {}", seed.source));
    let mut losses = SortedMap::new();
    let blob = write_blob(&path, false, |out| pack(seed, out, &mut losses)).map_err(|error| {
        let failure =
            Failure::new(Exit::Failed, format!("could not read {}: {error}", seed.source));
        match error.kind() {
            io::ErrorKind::PermissionDenied => failure.hint(
                "Files written by a container are often readable only by root: sudo -E conduct up",
            ),
            io::ErrorKind::InvalidFilename => failure.hint("Rename it and try again."),
            _ => failure.hint("Stop the process that is writing to it and try again."),
        }
    })?;
    for (loss, example) in losses {
        session.output.warning(format!("{label}: {loss}, such as {}", example.display()));
    }

    if !gather_layers(&[blob], None, &label, session).await?.0.is_empty() {
        push(&[(blob, path)], &label, session).await?;
    }

    change.files = Some(blob.digest.to_string());
    Ok(change)
}

/// Waits until the volume has been created, and returns the host that stores it.
async fn wait_for_volume(id: &str, session: &mut Session<'_>) -> Result<String, Error> {
    let client = session.client()?;
    loop {
        let volume = retry(|| client.volume(id)).await?;
        match (volume.copy, volume.next_copy) {
            (Some(copy), _) => return Ok(copy.host),
            (None, Some(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            (None, None) => {
                let reason = volume.failure.unwrap_or(volume.state);
                return Err(Failure::new(
                    Exit::Failed,
                    format!("could not create the volume {id}: {reason}"),
                )
                .into());
            }
        }
    }
}

/// Writes a volume's initial contents as a tar archive, preserving owners, modes and timestamps.
/// Symlinks are not followed, and sockets and pipes are skipped. For each file attribute that
/// volumes cannot preserve, one affected path is added to `losses`.
fn pack(
    seed: &VolumeSeed,
    out: &mut dyn io::Write,
    losses: &mut SortedMap<&str, PathBuf>,
) -> io::Result<()> {
    let mut tar = tar::Builder::new(out);
    let mut linked = SortedMap::new();
    tar.follow_symlinks(false);
    // The node would treat a large sparse entry as a decompression bomb.
    tar.sparse(false);

    // The record lets the first sync tell these files from those that a service has changed.
    let mut base = Scan::of(&seed.path, &seed.excluded, true).map_err(io::Error::other)?.index;
    base.0.retain(|_, entry| entry.kind != conduct_model::FileKind::Untracked);
    let record = serde_json::to_vec(&SyncRecord { base, ..SyncRecord::default() })?;
    let mut header = tar::Header::new_gnu();
    header.set_size(record.len() as u64);
    header.set_mode(0o600);
    tar.append_data(&mut header, SyncRecord::FILE_NAME, &*record)?;

    let mut stack: Vec<(PathBuf, PathBuf)> = vec![(seed.path.clone(), FileIndex::ROOT.into())];
    while let Some((path, name)) = stack.pop() {
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        if name.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".wh.")) {
            return Err(with_path(io::Error::new(
                io::ErrorKind::InvalidFilename,
                "this name is reserved for whiteout files",
            )));
        }

        let before = path.symlink_metadata().map_err(with_path)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&before);
        if header.uid()?.max(header.gid()?) > u16::MAX.into() {
            losses
                .entry("files with a UID or GID above 65535 will be owned by nobody")
                .or_insert(path.clone());
        }
        if before.is_file() && header.mode()? & 0o6000 != 0 {
            losses.entry("setuid and setgid bits have no effect").or_insert(path.clone());
        }

        let first_name =
            hard_link(&before).map(|inode| &*linked.entry(inode).or_insert(name.clone()));
        if let Some(first_name) = first_name.filter(|target| **target != name) {
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            tar.append_link(&mut header, &name, first_name).map_err(with_path)?;
        } else if before.is_dir() || before.is_file() || before.is_symlink() {
            tar.append_path_with_name(&path, &name).map_err(with_path)?;
        }

        let after = path.symlink_metadata().map_err(with_path)?;
        if (before.len(), before.modified()?) != (after.len(), after.modified()?) {
            return Err(with_path(io::Error::other("it changed while being read")));
        }

        if before.is_dir() {
            let names = std::fs::read_dir(&path)
                .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
            let names: SortedSet<_> = names.map_err(with_path)?;
            let children = names.iter().rev().map(|child| (path.join(child), name.join(child)));
            stack.extend(children.filter(|(path, _)| !seed.excluded.contains(path)));
        }
    }
    tar.finish()
}

/// Returns the device and inode numbers of a file that has multiple hard links.
#[cfg(unix)]
fn hard_link(file: &std::fs::Metadata) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt as _;
    (file.is_file() && file.nlink() > 1).then(|| (file.dev(), file.ino()))
}

#[cfg(not(unix))]
fn hard_link(_: &std::fs::Metadata) -> Option<(u64, u64)> {
    None
}

/// Warns about local changes that did not reach their volume.
pub async fn report_conflicts(
    project: &str,
    services: &[&Service],
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let running = services.iter().filter(|service| service.will_run());
    let sources: SortedMap<_, _> = running
        .flat_map(|service| &service.volumes)
        .filter_map(|(name, volume)| Some((name, &volume.seed.as_ref()?.source)))
        .collect();
    for (name, source) in sources {
        let files =
            services.iter().find_map(|service| service.files.get(&format!("volumes/{name}")));
        match client.volume_sync(&format!("{project}/{name}")).await {
            Ok(sync) if sync.digest.is_some() && sync.digest != files.and_then(synced_digest) => {
                session.output.warning(format!(
                    "the services see another version of {source}; if conduct run or a failed \
                     job left it there, restart one of them"
                ));
            }
            Ok(sync) if sync.conflicts.is_empty() => {}
            Ok(sync) => {
                let paths =
                    sync.conflicts.iter().map(|path| path.replacen(FileIndex::ROOT, source, 1));
                session.output.warning(format!(
                    "not updated, because a service has also changed them: {}",
                    Vec::from_iter(paths).join(", ")
                ));
                session.hint("To keep one version, copy it in either direction with conduct cp.");
            }
            Err(error) => session.output.warning(format!(
                "could not check whether {source} is up to date: {}",
                with_causes(&error)
            )),
        }
    }
    Ok(())
}

/// Reports conflicting files, and which services are pinned to a node by their bind mounts.
pub async fn report_bind_mounts<'p>(
    project: &str,
    services: impl Iterator<Item = &'p Service>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let services = Vec::from_iter(services);
    report_conflicts(project, &services, session).await?;

    let dirs = |service: &'p Service| {
        service
            .volumes
            .iter()
            .filter_map(|(name, volume)| Some((name, volume.host_dir.as_deref()?)))
    };
    let pinned: Vec<_> =
        services.into_iter().filter(|service| dirs(service).next().is_some()).collect();
    if pinned.is_empty() {
        return Ok(());
    }

    let existing = ExistingVolumes::fetch(project, session).await?;
    for service in pinned {
        let Some(host) = dirs(service).find_map(|(name, _)| existing.host(name)) else {
            continue;
        };
        let paths = dirs(service).map(|(_, path)| path).collect::<Vec<_>>().join(", ");
        session.output.note(format!(
            "{}: stays on {host} with the data in {paths}, which has no snapshots",
            service.name
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_redis_server_that_has_not_chosen_its_persistence_gets_a_warning() {
        let warns = |image: &str, command: serde_json::Value| {
            is_redis_without_aof(&serde_json::json!({"image": image, "command": command}))
        };
        assert!(
            warns("redis:7", ().into()) && warns("docker.io/valkey/valkey", "--save 1 1".into())
        );
        assert!(!warns("redis", ["--appendonly", "yes"].into()));
        assert!(!warns("redis", "redis-server /etc/redis.conf".into()));
        assert!(!warns("rediscommander/redis-commander", ().into()));
    }
}
