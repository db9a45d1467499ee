//! `conduct down`

use conduct_compose::Project;
use conduct_model::VolumeId;
use serde_json::json;

use super::volume;
use crate::compose::FileOptions;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::{Cluster, Session};
use crate::{Exit, Failure, plain, releases};

/// Stop and remove a project, with its history
///
/// Volumes and secrets stay, and the next apply uses them again. If the project has services that the
/// Compose file lacks, it asks for confirmation first.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct down --project shop")]
pub(crate) struct Args {
    /// Compose file, its folder, or a URL [default: compose.yaml]
    file: Option<String>,
    #[command(flatten)]
    files: FileOptions,
    /// Also delete the named volumes of the Compose file, except external and per-node ones, each after a last snapshot
    #[arg(long)]
    volumes: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (files, services) = args.files.with_words(args.file.as_slice());
    if let Some(name) = services.first() {
        let failure = Failure::new(Exit::Usage, "conduct down removes a whole project");
        let stop = session.command(&format!("stop {}", plain(name)));
        return Err(failure.hint(format_args!("Stop one service: {stop}")).into());
    }
    let (project, declared, doomed) = if args.volumes {
        let project = files.read(&[], session).await?.project;
        let doomed = own_volumes(&project, session).await?;
        (project.name, Some(project.declared.into_iter().collect()), doomed)
    } else {
        let (project, declared) = files.outline(session).await?;
        (project, declared, Vec::new())
    };
    let Cluster { name: cluster, client, .. } = session.cluster()?;
    let present = retry(|| client.project(&project)).await?;

    // An unrelated directory can have the same name as the project.
    let undeclared: Vec<String> = present
        .iter()
        .flat_map(|project| &project.services)
        .filter(|service| declared.as_ref().is_some_and(|names| !names.contains(&service.name)))
        .map(|service| plain(&service.name))
        .collect();
    let mut losses = Vec::new();
    if !undeclared.is_empty() {
        losses.push(format!(
            "That includes services that are not in the Compose file: {}.",
            undeclared.join(", ")
        ));
    }
    if !doomed.is_empty() {
        let names = doomed.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        losses.push(format!("All files of these volumes are deleted: {names}."));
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
    if let Some(present) = &present {
        let release = retry(|| client.remove_project(&project)).await?;
        releases::follow(&project, release, session).await?;
        for service in present.services.iter().rev() {
            session.output.note(format_args!("{}: removed", plain(&service.name)));
            documents.push(json!({"id": service.bundle, "service": service.name}));
        }
    }
    for volume in doomed {
        let said = volume::remove_confirmed(session, volume).await?;
        session.output.note(said);
    }
    let prefix = format!("{project}/");
    for volume in retry(|| client.volumes()).await?.iter().filter(|it| it.id.starts_with(&prefix)) {
        if let Some(copy) = &volume.copy {
            session.output.note(plain(&format!("volume {}: stays on {}", volume.id, copy.host)));
        }
    }
    let text = match present {
        _ if session.output.quiet => String::new(),
        None => format!("The cluster has no project {project}.\n"),
        Some(_) => format!("{project} is down.\n"),
    };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}

/// Those that exist. Only the files say which are external.
async fn own_volumes(project: &Project, session: &mut Session<'_>) -> Result<Vec<VolumeId>, Error> {
    let client = session.client()?;
    let used = || project.services.iter().flat_map(|it| &it.volumes);
    let all = retry(|| client.volumes()).await?.into_iter().filter(|it| it.copy.is_some());
    let is_own = |id: &VolumeId| {
        let name = project.of_first_replica(id.name.as_str());
        let mut uses = used().filter(|(it, _)| **it == name).peekable();
        id.system.as_str() == project.name
            && uses.peek().is_some()
            && uses.all(|it| !it.1.is_external && it.1.host_folder.is_none())
    };
    let mut own = Vec::new();
    for (id, volume) in all.filter_map(|it| Some((it.id.parse().ok().filter(is_own)?, it))) {
        volume::check_deletable(&volume, session)?;
        own.push(id);
    }
    Ok(own)
}
