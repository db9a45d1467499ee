//! `conduct down`: stops and removes a project.

use conduct_compose::Project;
use conduct_model::VolumeId;
use serde_json::json;

use super::volume;
use crate::compose::FileOptions;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::{Cluster, Session};
use crate::{Exit, Failure, releases, sanitize};

/// Stop and remove the services of a project
///
/// Volumes, secrets and the release history are kept, so conduct rollback restores the project.
/// Prompts for confirmation if the project has services that are not in the Compose file.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct down --project shop")]
pub(crate) struct Args {
    /// Compose file, directory or URL [default: compose.yaml]
    file: Option<String>,
    #[command(flatten)]
    files: FileOptions,
    /// Also delete the Compose file's named volumes after a final snapshot. External and per-node
    /// volumes are kept. Implies --purge
    #[arg(long)]
    volumes: bool,
    /// Also delete the release history, with its images and old secret values
    #[arg(long)]
    purge: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (files, services) = args.files.split_file_arg(args.file.as_slice());
    if let Some(name) = services.first() {
        let failure = Failure::new(Exit::Usage, "conduct down removes a whole project");
        let stop = session.command(&format!("stop {}", sanitize(name)));
        return Err(failure.hint(format_args!("Stop one service: {stop}")).into());
    }

    let (project, declared, to_delete) = if args.volumes {
        let project = files.read(&[], session).await?.project;
        let to_delete = find_owned_volumes(&project, session).await?;
        (project.name, Some(project.declared.into_iter().collect()), to_delete)
    } else {
        let (project, declared) = files.outline(session).await?;
        (project, declared, Vec::new())
    };
    let Cluster { name: cluster, client, .. } = session.cluster()?;
    let deployed = retry(|| client.project(&project)).await?;

    // An unrelated directory can have the same name as the project.
    let undeclared: Vec<String> = deployed
        .iter()
        .flat_map(|project| &project.services)
        .filter(|service| declared.as_ref().is_some_and(|names| !names.contains(&service.name)))
        .map(|service| sanitize(&service.name))
        .collect();
    let mut losses = Vec::new();
    if !undeclared.is_empty() {
        losses.push(format!(
            "That includes services that are not in the Compose file: {}.",
            undeclared.join(", ")
        ));
    }
    if !to_delete.is_empty() {
        let names = to_delete.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        losses.push(format!("All data in these volumes will be deleted: {names}."));
    }
    if !losses.is_empty() {
        let losses = losses.join(" ");
        session.confirm(
            args.yes,
            &format!("This removes {project} from cluster {cluster}. {losses}"),
        )?;
    }

    session.output.note(format_args!("Removing {project} from cluster {cluster}"));
    let mut documents = Vec::new();
    if let Some(current) = &deployed {
        let release = retry(|| client.remove_project(&project, args.purge || args.volumes)).await?;
        releases::follow(&project, release, session).await?;
        for service in current.services.iter().rev() {
            session.output.note(format_args!("{}: removed", sanitize(&service.name)));
            documents.push(json!({"id": service.bundle, "service": service.name}));
        }
    }

    for volume in to_delete {
        let message = volume::remove_confirmed(session, volume).await?;
        session.output.note(message);
    }

    let prefix = format!("{project}/");
    for volume in
        retry(|| client.volumes()).await?.iter().filter(|volume| volume.id.starts_with(&prefix))
    {
        if let Some(copy) = &volume.copy {
            session.output.note(sanitize(&format!("volume {}: kept on {}", volume.id, copy.host)));
        }
    }

    let text = match deployed {
        _ if session.output.quiet => String::new(),
        None => format!("The cluster has no project {project}.\n"),
        Some(_) => format!("{project} is down.\n"),
    };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}

/// Returns the existing volumes that `--volumes` deletes. Requires the parsed project, because only
/// the Compose files say which volumes are external.
async fn find_owned_volumes(
    project: &Project,
    session: &mut Session<'_>,
) -> Result<Vec<VolumeId>, Error> {
    let client = session.client()?;
    let used = || project.services.iter().flat_map(|service| &service.volumes);
    let all = retry(|| client.volumes()).await?.into_iter().filter(|volume| volume.copy.is_some());
    let is_owned = |id: &VolumeId| {
        let name = project.first_replica_volume(id.name.as_str());
        let mut uses = used().filter(|(volume_name, _)| **volume_name == name).peekable();
        id.system.as_str() == project.name
            && uses.peek().is_some()
            && uses.all(|entry| !entry.1.is_external && entry.1.host_dir.is_none())
    };

    let mut owned = Vec::new();
    for (id, volume) in
        all.filter_map(|volume| Some((volume.id.parse().ok().filter(is_owned)?, volume)))
    {
        volume::check_deletable(&volume, session)?;
        owned.push(id);
    }
    Ok(owned)
}
