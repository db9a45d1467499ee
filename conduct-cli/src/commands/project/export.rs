//! `conduct project export`

use crate::Exit;
use crate::compose::{record_of, usage};
use crate::errors::Error;
use crate::projects::release_of;
use crate::session::{Session, yaml};

/// Print a running project as one Compose file
///
/// The file has the values of all variables and the current numbers of instances. It names secrets and
/// mounted files, but does not contain them.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct project export shop > shop.yaml")]
pub(crate) struct Args {
    /// Name of the project [default: that of compose.yaml]
    name: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (project, bundles) =
        (session.project(args.name.as_deref()).await?, session.bundles().await?);
    let mut records = Vec::new();
    for service in &project.services {
        let release = release_of(service, &bundles);
        let replicas = Some(release.scale()).filter(|_| !release.is_global);
        records.push((service.name.as_str(), record_of(&release, session).await?, replicas));
    }
    let services: Vec<_> =
        records.iter().map(|(name, it, replicas)| (*name, it, *replicas)).collect();
    let file = conduct_compose::export(&project.name, &services).map_err(usage)?;
    session.show(&yaml(&file), &file)?;
    Ok(Exit::Done)
}
