//! What an apply does about data before any instance starts or stops: it refuses what would leave a
//! service without its files, fills new volumes from folders of the project, and finds the nodes that
//! have the folders and devices that services name.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_api::{Agent, NodePaths, Volume, VolumeAction, VolumeChange};
use conduct_compose::{FirstFiles, Project, Service, TrackedVolume, replaced_volume};
use conduct_model::{SortedMap, SortedSet};

use super::build::write_blob;
use crate::errors::Error;
use crate::layers::{gather, push};
use crate::retry::retry;
use crate::session::{ChosenBy, Session};
use crate::{Exit, Failure, OrFail as _, plain};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The volumes of a project that exist or are being made, by their names.
struct Present(SortedMap<String, Volume>);

impl Present {
    async fn of(project: &str, session: &mut Session<'_>) -> Result<Present, Error> {
        let (client, prefix) = (session.client()?, format!("{project}/"));
        let all = retry(|| client.volumes()).await?.into_iter();
        let all = all.filter(|it| it.copy.is_some() || it.next_copy.is_some());
        Ok(Present(
            all.filter_map(|it| Some((it.id.strip_prefix(&prefix)?.to_owned(), it))).collect(),
        ))
    }

    fn host(&self, name: &str) -> Option<&str> {
        let volume = self.0.get(name)?;
        volume.copy.as_ref().or(volume.next_copy.as_ref()).map(|it| it.host.as_str())
    }
}

fn allows(service: &Service, agent: &Agent) -> bool {
    let roles = agent.roles.iter().filter_map(|it| it.parse().ok()).collect();
    let address = agent.host().trim_matches(['[', ']']).parse().ok();
    service.constraints.iter().all(|it| it.allows(address, &roles))
}

pub(super) async fn check_volumes(
    project: &str,
    services: &[Service],
    session: &mut Session<'_>,
) -> Result<(), Error> {
    if services.iter().all(|it| it.volumes.is_empty() && it.copies.is_empty()) {
        return Ok(());
    }
    let (client, present) = (session.client()?, Present::of(project, session).await?);
    let agents = retry(|| client.agents()).await?;
    let mut noted = SortedSet::new();
    let is_used = |name: &str| services.iter().any(|it| it.volumes.contains_key(name));
    let (mut problems, mut hints, mut exit) = (Vec::new(), SortedSet::new(), Exit::Refused);
    for service in services {
        let label = &service.name;
        for (name, source) in service.copies.iter().filter(|(name, _)| present.host(name).is_some())
        {
            session.output.warning(plain(&format!(
                "{label} gets a copy of {source}, not the files in the volume {project}/{name}"
            )));
        }
        for (name, volume) in &service.volumes {
            let id = format!("{project}/{name}");
            let Some(host) = present.host(name) else {
                let mut unused = present.0.keys().filter(|it| !is_used(it));
                if volume.is_external {
                    problems.push(format!("the external volume {id} does not exist"));
                    hints.insert(format!(
                        "Create it: {}",
                        session.command(&format!("volume create {id}"))
                    ));
                    exit = Exit::NotFound;
                } else if let Some((old, why)) =
                    unused.find_map(|it| Some((it, replaced_volume(name, it)?)))
                {
                    problems.push(format!("{label} would get the new volume {id}, but its data is with {project}/{old}"));
                    let remove = session.command(&format!("volume remove {project}/{old}"));
                    hints.insert(format!("{why}. To begin without that data: {remove}"));
                }
                continue;
            };
            if let Some(first) = volume.first_files.as_ref().filter(|_| noted.insert(name)) {
                let remove = session.command(&format!("volume remove {id}"));
                session.output.note(plain(&format!(
                    "volume {id}: exists, so {} is not sent; to begin again from there: {remove}",
                    first.source
                )));
            }
            if agents.iter().any(|it| it.host() == host && !allows(service, it)) {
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
    let Some((first, others)) = problems.split_first() else { return Ok(()) };
    let failure =
        others.iter().map(|it| plain(it)).fold(Failure::new(exit, plain(first)), Failure::detail);
    Err(hints.iter().map(|it| plain(it)).fold(failure, Failure::hint).into())
}

/// A volume never has fewer copies than its file says, unless the cluster is only a try on one machine.
pub(super) async fn check_mirrors(
    project: &mut Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let mirrored = project.mirrored_volumes();
    let Some(first) = mirrored.first() else { return Ok(()) };
    let client = session.client()?;
    let agents = retry(|| client.agents()).await?;
    let (able, lacking): (Vec<_>, Vec<_>) = agents.iter().partition(|it| it.has_drbd);
    let is_here =
        |it: &Agent| it.host().parse::<std::net::IpAddr>().is_ok_and(|it| it.is_loopback());
    if able.len() >= 2 {
        return Ok(());
    } else if matches!(session.cluster()?.chosen_by, ChosenBy::Sandbox(_))
        || agents.iter().all(is_here)
    {
        for name in &mirrored {
            session.output.warning(plain(&format!(
                "volume {}/{name}: has one copy in this sandbox, and two on servers with DRBD",
                project.name
            )));
        }
        project.drop_mirrors();
        return Ok(());
    }
    let wanted = format!("the volume {}/{first} needs two nodes with DRBD", project.name);
    let hosts = lacking.iter().map(|it| it.host()).collect::<Vec<_>>().join(", ");
    let nodes = retry(|| client.versions()).await?;
    let down = nodes.iter().filter(|node| node.problem.as_deref() == Some("down"));
    let down: Vec<&str> = down.map(|node| node.host.as_str()).collect();
    let failure = match agents.len() {
        0 | 1 if !down.is_empty() => {
            let verb = if down.len() == 1 { "is" } else { "are" };
            let message = format!("{wanted}, and {} {verb} down", down.join(", "));
            Failure::new(Exit::Refused, plain(&message))
                .hint("Start or replace the missing nodes, then try again.")
        }
        0 | 1 => Failure::new(Exit::Refused, plain(&format!("{wanted}, and the cluster has no second node")))
            .hint("Add two nodes, or remove copies: 2."),
        _ => Failure::new(Exit::Refused, plain(&format!("{wanted}, which is missing on {hosts}"))).hint(
            "Install the package drbd-utils there. The daemon must run as root. Details: conductd doctor",
        ),
    };
    Err(failure.into())
}

/// With the hosts that have not answered. Nothing, for a caller who could not load such services anyway.
async fn find_paths(
    services: &[&Service],
    session: &mut Session<'_>,
) -> Result<(Vec<NodePaths>, Option<String>), Error> {
    let wanted = services.iter().flat_map(|it| it.node_paths.keys().map(String::as_str));
    let (client, wanted) = (session.client()?, Vec::from_iter(wanted.collect::<SortedSet<_>>()));
    match wanted.is_empty() {
        true => Ok(Default::default()),
        false => match retry(|| client.find_on_nodes(&wanted)).await {
            Err(error) if error.status() == Some(403) => Ok(Default::default()),
            found => Ok(found?),
        },
    }
}

/// The nodes that have the most of what these services name.
fn best_nodes<'n>(services: &[&Service], nodes: &'n [NodePaths]) -> Vec<&'n str> {
    let is_named = |path: &&String| services.iter().any(|it| it.node_paths.contains_key(*path));
    let count = |node: &NodePaths| node.present.iter().filter(is_named).count();
    let most = nodes.iter().map(count).max();
    nodes.iter().filter(|it| Some(count(it)) == most).map(|it| it.host.as_str()).collect()
}

/// Keeps services without volumes from the nodes that lack their folders or devices.
pub(super) async fn keep_near_paths(
    project: &mut Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (nodes, silent) = find_paths(&Vec::from_iter(&project.services), session).await?;
    for service in project.services.iter_mut().filter(|it| it.replicas > 0 && !nodes.is_empty()) {
        let is_nowhere = |path: &String| nodes.iter().all(|it| !it.present.contains(path));
        if let Some((device, _)) =
            service.node_paths.iter().find(|(it, is_needed)| **is_needed && is_nowhere(it))
        {
            let message = format!(
                "no node that answers has the device {device}, which {} needs",
                service.name
            );
            let hint = match device.starts_with("nvidia.com/") {
                true => {
                    "Run on the nodes with such GPUs: nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml"
                }
                false => "Connect it to a node, or remove it from the service.",
            };
            return Err(Failure::new(Exit::NotFound, plain(&message)).hint(hint).into());
        }
        if service.volumes.is_empty() && !service.is_global() && service.constraints.is_empty() {
            let best = best_nodes(&[service], &nodes);
            let mut others: SortedSet<&str> =
                nodes.iter().map(|it| it.host.as_str()).filter(|it| !best.contains(it)).collect();
            match (&silent, service.node_paths.keys().find(|it| is_nowhere(it))) {
                (Some(hosts), Some(path)) => {
                    session.output.warning(plain(&format!(
                        "{} may get an empty {path}: no answer from {hosts}",
                        service.name
                    )));
                }
                (Some(hosts), None) if !others.is_empty() => others.extend(hosts.split(',')),
                _ => {}
            }
            let rules = match best[..] {
                [only] if !others.is_empty() => vec![format!("node.ip == {only}")],
                _ => others.iter().map(|it| format!("node.ip != {it}")).collect(),
            };
            service.constraints.extend(rules.iter().filter_map(|it| it.parse().ok()));
            if !service.constraints.is_empty() {
                let (name, best) = (&service.name, best.join(", "));
                session.output.note(plain(&format!(
                    "{name}: runs only on {best}, where its folders and devices are"
                )));
            }
        }
    }
    Ok(())
}

/// The services that have to run on one node with `first`, because of their volumes.
fn neighbours<'p>(first: &'p Service, project: &'p Project) -> Vec<&'p Service> {
    let mut group = vec![first];
    loop {
        let joins = |it: &&Service| {
            let shares =
                |own: &&Service| own.volumes.keys().any(|name| it.volumes.contains_key(name));
            group.iter().all(|own| own.name != it.name) && group.iter().any(shares)
        };
        match project.services.iter().find(joins) {
            Some(next) => group.push(next),
            None => return group,
        }
    }
}

/// Creates the volumes that have first files, or belong on a certain node. The cluster creates the others.
pub(crate) async fn create_volumes(
    project: &Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let has_work = |it: &&Service| {
        it.replicas > 0
            && it
                .volumes
                .values()
                .any(|volume| volume.first_files.is_some() || !it.node_paths.is_empty())
    };
    for service in project.services.iter().filter(has_work) {
        let (client, group) = (session.client()?, neighbours(service, project));
        let present = Present::of(&project.name, session).await?;
        let mut names = group.iter().flat_map(|it| it.volumes.keys());
        let mut node = names.find_map(|it| present.host(it)).map(str::to_owned);
        if node.is_none() {
            let (mut agents, (mut nodes, silent)) =
                (retry(|| client.agents()).await?, find_paths(&group, session).await?);
            let mut folders = group
                .iter()
                .flat_map(|it| it.volumes.values())
                .filter_map(|it| it.host_folder.as_ref());
            if let Some(hosts) = silent.filter(|_| nodes.iter().all(|it| it.present.is_empty()))
                && group.iter().all(|it| it.constraints.is_empty())
                && let Some(folder) = folders.next()
            {
                let message = format!("{folder} may be on a node that does not answer: {hosts}");
                let hint = format!(
                    "Apply again when it is back, or choose a node for {} with a constraint.",
                    service.name
                );
                return Err(Failure::new(Exit::Refused, plain(&message)).hint(plain(&hint)).into());
            }
            let all = agents.len();
            agents.retain(|agent| group.iter().all(|it| allows(it, agent)));
            nodes.retain(|node| agents.iter().any(|it| it.host() == node.host));
            let best = best_nodes(&group, &nodes);
            agents.retain(|it| nodes.is_empty() || best.contains(&it.host()));
            node = agents.first().filter(|_| agents.len() < all).map(|it| it.host().to_string());
        }
        for (name, volume) in &service.volumes {
            let id = format!("{}/{name}", project.name);
            if present.host(name).is_none() && (volume.first_files.is_some() || node.is_some()) {
                create(&id, volume, node.clone(), session).await?;
            } else if present.0.get(name).is_none_or(|it| it.copy.is_some()) {
                continue;
            }
            node = Some(await_copy(&id, session).await?);
        }
    }
    Ok(())
}

async fn create(
    id: &str,
    volume: &TrackedVolume,
    node: Option<String>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let (client, label) = (session.client()?, format!("volume {id}"));
    let mut change = VolumeChange {
        node,
        size_bytes: volume.size_bytes,
        ..VolumeChange::new(VolumeAction::Create)
    };
    let Some(first) = &volume.first_files else {
        return Ok(client.change_volume(id, &change).await.map(drop)?);
    };
    let folder = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let path = folder.path().join("files");
    session.output.note(plain(&format!("{label}: filling it from {}", first.source)));
    let mut losses = SortedMap::new();
    let blob = write_blob(&path, false, |out| pack(first, out, &mut losses)).map_err(|error| {
        let failure =
            Failure::new(Exit::Failed, plain(&format!("could not read {}: {error}", first.source)));
        match error.kind() {
            io::ErrorKind::PermissionDenied => failure
                .hint("Files that a container has written often need root: sudo -E conduct apply"),
            io::ErrorKind::InvalidFilename => failure.hint("Rename it, and apply again."),
            _ => failure.hint("Stop the program that writes there, and apply again."),
        }
    })?;
    for (loss, example) in losses {
        session.output.warning(plain(&format!("{label}: {loss}, such as {}", example.display())));
    }
    if !gather(&[blob], None, &label, session).await?.0.is_empty() {
        push(&[(blob, path)], &label, session).await?;
    }
    change.files = Some(blob.digest.to_string());
    client.change_volume(id, &change).await?;
    await_copy(id, session).await?;
    Ok(client.drop_layer(blob.digest).await?)
}

/// Returns the host of the volume.
async fn await_copy(id: &str, session: &mut Session<'_>) -> Result<String, Error> {
    let client = session.client()?;
    loop {
        let volume = retry(|| client.volume(id)).await?;
        match (volume.copy, volume.next_copy) {
            (Some(copy), _) => return Ok(copy.host),
            (None, Some(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            (None, None) => {
                let why = volume.failure.unwrap_or(volume.state);
                return Err(Failure::new(
                    Exit::Failed,
                    plain(&format!("could not create the volume {id}: {why}")),
                )
                .into());
            }
        }
    }
}

/// A tar with owners, modes and times. It follows no link, and leaves out sockets and pipes. `losses` gets a
/// file for each thing that a volume cannot have.
fn pack(
    first: &FirstFiles,
    out: &mut dyn io::Write,
    losses: &mut SortedMap<&str, PathBuf>,
) -> io::Result<()> {
    let (mut tar, mut linked) = (tar::Builder::new(out), SortedMap::new());
    tar.follow_symlinks(false);
    // A node would take a large sparse entry for a decompression bomb.
    tar.sparse(false);
    let top = if first.path.is_dir() { Path::new(".") } else { Path::new(FirstFiles::FILE_NAME) };
    let mut waiting: Vec<(PathBuf, PathBuf)> = vec![(first.path.clone(), top.to_owned())];
    while let Some((path, name)) = waiting.pop() {
        let at =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", name.display()));
        if name.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b".wh.")) {
            return Err(at(io::Error::new(
                io::ErrorKind::InvalidFilename,
                "this name means a deleted file",
            )));
        }
        let before = path.symlink_metadata().map_err(at)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&before);
        if header.uid()?.max(header.gid()?) > u16::MAX.into() {
            losses
                .entry("files of users and groups above 65535 go to nobody")
                .or_insert(path.clone());
        }
        if before.is_file() && header.mode()? & 0o6000 != 0 {
            losses.entry("programs lose setuid and setgid").or_insert(path.clone());
        }
        let first_name = hard_link(&before).map(|it| &*linked.entry(it).or_insert(name.clone()));
        if let Some(first_name) = first_name.filter(|it| **it != name) {
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            tar.append_link(&mut header, &name, first_name).map_err(at)?;
        } else if before.is_dir() || before.is_file() || before.is_symlink() {
            tar.append_path_with_name(&path, &name).map_err(at)?;
        }
        let after = path.symlink_metadata().map_err(at)?;
        if (before.len(), before.modified()?) != (after.len(), after.modified()?) {
            return Err(at(io::Error::other("it has changed meanwhile")));
        }
        if before.is_dir() {
            let names = std::fs::read_dir(&path)
                .and_then(|all| all.map(|it| Ok(it?.file_name())).collect());
            let names: SortedSet<_> = names.map_err(at)?;
            let children = names.iter().rev().map(|it| (path.join(it), name.join(it)));
            waiting.extend(children.filter(|(path, _)| !first.left_out.contains(path)));
        }
    }
    tar.finish()
}

/// What the names of a file that has several have in common.
#[cfg(unix)]
fn hard_link(file: &std::fs::Metadata) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt as _;
    (file.is_file() && file.nlink() > 1).then(|| (file.dev(), file.ino()))
}

#[cfg(not(unix))]
fn hard_link(_: &std::fs::Metadata) -> Option<(u64, u64)> {
    None
}

/// Says which services stay on a node because of its folders.
pub(crate) async fn say_host_folders<'p>(
    project: &str,
    services: impl Iterator<Item = &'p Service>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let folders = |service: &'p Service| {
        service.volumes.iter().filter_map(|(name, it)| Some((name, it.host_folder.as_deref()?)))
    };
    let pinned: Vec<_> = services.filter(|it| folders(it).next().is_some()).collect();
    if pinned.is_empty() {
        return Ok(());
    }
    let present = Present::of(project, session).await?;
    for service in pinned {
        let Some(host) = folders(service).find_map(|(name, _)| present.host(name)) else {
            continue;
        };
        let paths = folders(service).map(|(_, path)| path).collect::<Vec<_>>().join(", ");
        session.output.note(plain(&format!(
            "{}: stays on {host} with the data in {paths}, which has no snapshots",
            service.name
        )));
    }
    Ok(())
}
