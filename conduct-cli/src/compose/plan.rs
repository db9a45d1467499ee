//! Makes the archives of all services and compares them with the cluster, without changing it. Equal
//! files give equal archives, so a service is unchanged if the cluster has its digests.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;

use conduct_bundle::archive::{CONF_NAME, FileContent, Mode, Packing, Stamp, Trailer};
use conduct_hocon::Value;
use conduct_model::{BundleId, Tag};
use serde::Serialize;

use super::build::Builder;
use super::document::Problems;
use super::folder::Entry;
use super::overlay::{Base, IMAGE_COMPONENT, overlay};
use super::project::{FileOptions, Project};
use super::release::{ANNOTATION, Record, Release, in_stop_order, releases};
use super::retry::retry;
use super::service::{FILES, Origin, Service};
use super::yaml::{canonical, entries};
use crate::archive::Archive;
use crate::bndl::ConfOptions;
use crate::errors::Error;
use crate::session::Session;
use crate::sources::{Fetched, Kind, Sources};
use crate::{Exit, Failure, OrFail as _, Output, plain};

#[derive(Debug, clap::Args)]
pub(crate) struct PlanOptions {
    /// Also run the services of this profile [env: COMPOSE_PROFILES]
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// Remove the services that are no longer in the files
    #[arg(long)]
    pub prune: bool,
    /// Program that builds images [default: docker if it runs, else buildah]
    #[arg(long, value_name = "PROGRAM", env = "CONDUCT_BUILDER", hide_env_values = true)]
    builder: Option<Builder>,
    #[command(flatten)]
    pub files: FileOptions,
}

pub(crate) struct Plan<'p> {
    /// As in the project.
    pub stages: Vec<Vec<Step<'p>>>,
    /// The secrets that are new or have another value, by their ids.
    pub secrets: BTreeMap<String, &'p [u8]>,
    /// With `--prune`, the services that have left the files.
    pub pruned: Vec<Release>,
}

/// One service as it should be, and as it is.
pub(crate) struct Step<'p> {
    pub service: &'p Service,
    pub id: String,
    pub record: Record,
    pub(super) bundle: Rc<Archive>,
    pub(super) configuration: Archive,
    /// The desired release, if it is loaded already.
    pub(super) loaded: Option<Release>,
    /// The other releases of the service.
    pub(super) outdated: Vec<Release>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Action {
    Create,
    Replace,
    Scale,
    /// It is unchanged, and its instances have failed.
    Retry,
    Keep,
}

impl Step<'_> {
    pub(crate) fn action(&self) -> Action {
        match &self.loaded {
            _ if self.outdated.iter().any(|it| it.scale() > 0) => Action::Replace,
            None => Action::Create,
            Some(it) if it.replicas() != self.service.replicas => Action::Scale,
            Some(it) if it.is_failing() => Action::Retry,
            Some(_) => Action::Keep,
        }
    }

    /// What changes, a line each.
    pub(crate) fn differences(&self) -> Vec<String> {
        let old = self.outdated.iter().find(|it| it.scale() > 0);
        let mut lines = old.map(|it| it.record.differences(&self.record)).unwrap_or_default();
        let digest = self.bundle.file_name.digest.to_string();
        if let Some(old) = old.map(|it| &it.bundle.bundle_digest).filter(|it| **it != digest) {
            lines.push(format!("digest: {old:.7} → {digest:.7}"));
        }
        let scale = old.or(self.loaded.as_ref()).map_or(0, Release::replicas);
        if scale != self.service.replicas {
            lines.push(format!("replicas: {scale} → {}", self.service.replicas));
        }
        lines.iter().map(|line| plain(line)).collect()
    }
}

impl<'p> Plan<'p> {
    pub(crate) async fn new(
        project: &'p Project,
        options: &PlanOptions,
        session: &mut Session<'_>,
    ) -> Result<Plan<'p>, Error> {
        let services: Vec<&Service> = project.stages.iter().flatten().collect();
        let bundles = session.bundles().await?;
        let mut releases = releases(&project.name, &bundles, session).await?;
        for other in bundles.iter().filter(|it| !releases.iter().any(|own| own.bundle == **it)) {
            if services.iter().any(|it| other.name() == format!("{}-{}", project.name, it.name)) {
                let message =
                    format!("the bundle {} exists and is no part of this project", other.name());
                return Err(Failure::new(Exit::Refused, message)
                    .hint("Unload it, or choose another name: --project NAME")
                    .into());
            }
        }
        check_volumes(&project.name, &services, session).await?;
        let secrets = changed_secrets(&project.name, &services, session).await?;

        let mut fetched: Vec<(&Service, Program)> = Vec::new();
        let mut stages = Vec::new();
        for stage in &project.stages {
            let mut steps = Vec::new();
            for service in stage {
                let same = fetched.iter().find(|(it, _)| {
                    (&it.origin, &it.platform) == (&service.origin, &service.platform)
                });
                let program = match same {
                    Some((_, program)) => program.clone(),
                    None => fetch_program(&project.name, service, options, session).await?,
                };
                let (record, configuration) =
                    configure(&project.name, service, &program, session.output)?;
                let bundle = Rc::clone(&program.archive);
                let id = BundleId {
                    bundle: bundle.file_name.digest,
                    configuration: Some(configuration.file_name.digest),
                }
                .to_string();
                let loaded = releases.extract_if(.., |it| it.bundle.bundle_id == id).next();
                let outdated = releases.extract_if(.., |it| it.service() == service.name).collect();
                steps.push(Step { service, id, record, bundle, configuration, loaded, outdated });
                fetched.push((service, program));
            }
            stages.push(steps);
        }
        releases.retain(|it| !project.declared.contains(it.service()));
        if !options.prune {
            for name in releases.drain(..).map(|it| plain(it.service())).collect::<BTreeSet<_>>() {
                session
                    .output
                    .warning(format_args!("{name} is no longer in the files; --prune removes it"));
            }
        }
        Ok(Plan { stages, secrets, pruned: in_stop_order(releases) })
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = &Step<'p>> {
        self.stages.iter().flatten()
    }

    /// The volumes of the services that should run, without their project.
    pub(crate) fn volume_names(&self) -> BTreeSet<&String> {
        let running = self.steps().filter(|it| it.service.replicas > 0);
        running.flat_map(|it| it.service.volumes.keys()).collect()
    }
}

/// Refuses what would leave a service without its data, before any instance is stopped for it.
async fn check_volumes(
    project: &str,
    services: &[&Service],
    session: &mut Session<'_>,
) -> Result<(), Error> {
    if services.iter().all(|it| it.volumes.is_empty() && it.copies.is_empty()) {
        return Ok(());
    }
    let client = session.client()?;
    let (volumes, agents) = (retry(|| client.volumes()).await?, retry(|| client.agents()).await?);
    let find = |name: &str| {
        let id = format!("{project}/{name}");
        let location = volumes.iter().find(|it| it.id == id).and_then(|it| it.copy.as_ref());
        (plain(&id), location)
    };
    // A stray file in `./data` must not take the volume away from a database.
    for (name, source) in services.iter().flat_map(|it| &it.copies) {
        if find(name).1.is_some() {
            let message = format!(
                "{source} is no longer empty, so a copy of it would replace the volume {name}"
            );
            return Err(Failure::new(Exit::Refused, plain(&message))
                .hint("To keep the data, empty the folder or mount the volume by its name.")
                .hint("To use the copy, add :ro or rename the folder.")
                .into());
        }
    }
    for service in services {
        let is_excluded = |host: &str| {
            agents.iter().filter(|it| it.host() == host).any(|agent| {
                let roles = agent.roles.iter().filter_map(|it| it.parse().ok()).collect();
                let address = host.trim_matches(['[', ']']).parse().ok();
                !service.constraints.iter().all(|it| it.allows(address, &roles))
            })
        };
        for (name, volume) in &service.volumes {
            let (exit, message, hint) = match find(name) {
                (id, None) if volume.is_external => (
                    Exit::NotFound,
                    format!("the external volume {id} does not exist"),
                    format!("Create it: {}", session.command(&format!("volume create {id}"))),
                ),
                (id, Some(at)) if is_excluded(&at.host) => (
                    Exit::Refused,
                    format!(
                        "the volume {id} is on {}, which the constraints of {} exclude",
                        plain(&at.host),
                        service.name
                    ),
                    format!(
                        "Move it first: {}",
                        session.command(&format!("volume move {id} --to NODE"))
                    ),
                ),
                _ => continue,
            };
            return Err(Failure::new(exit, message).hint(hint).into());
        }
    }
    Ok(())
}

/// The node compares the values, so that not even a digest of a secret is stored in the open.
async fn changed_secrets<'p>(
    project: &str,
    services: &[&'p Service],
    session: &mut Session<'_>,
) -> Result<BTreeMap<String, &'p [u8]>, Error> {
    let client = session.client()?;
    let stored = retry(|| client.secrets()).await?;
    let mut changed = BTreeMap::new();
    for (name, value) in services.iter().flat_map(|it| &it.secrets).collect::<BTreeMap<_, _>>() {
        let id = format!("{project}/{name}");
        let exists = stored.iter().any(|it| it.id == id);
        match value {
            Some(value)
                if !exists || !retry(|| client.secret_equals(&id, value.clone())).await? =>
            {
                changed.insert(id, value.as_slice());
            }
            None if !exists => {
                let failure = Failure::new(
                    Exit::NotFound,
                    format_args!("the external secret {id} is not set"),
                );
                return Err(failure
                    .hint(format_args!("Set it: {}", session.command(&format!("secret set {id}"))))
                    .into());
            }
            _ => {}
        }
    }
    Ok(changed)
}

/// The archive that a service runs.
#[derive(Clone)]
struct Program {
    archive: Rc<Archive>,
    /// If it is an image.
    image_tag: Option<String>,
}

async fn fetch_program(
    project: &str,
    service: &Service,
    options: &PlanOptions,
    session: &mut Session<'_>,
) -> Result<Program, Error> {
    let sources = Sources::new(&options.files.sources, session)?;
    let platform = service.platform.as_ref();
    let scratch = tempfile::tempdir().or_fail(Exit::Failed, "could not make a temporary folder")?;
    let fetched = match &service.origin {
        Origin::Image(name) => sources.fetch(name, Kind::Image, platform, session).await?,
        Origin::RemoteBundle(url) => sources.fetch(url, Kind::Bundle, platform, session).await?,
        Origin::LocalBundle(path) => Fetched::file(path, &path.display().to_string()),
        Origin::Build(build) => {
            session.output.note(format_args!("{}: building", service.name));
            let name = format!("{project}-{}", service.name);
            Fetched::file(build.run(&name, options.builder, scratch.path())?, &name)
        }
    };
    let built = matches!(service.origin, Origin::Build(_)).then(|| "latest".to_owned());
    let image_tag = fetched.image.as_ref().map(|it| it.tag.clone()).or(built);
    let mut conf = ConfOptions::default();
    conf.image.platform = platform.cloned();
    if image_tag.is_some() {
        conf.keys.name = Some(IMAGE_COMPONENT.to_owned());
        conf.image.no_default_check = true;
    }
    Ok(Program { archive: Rc::new(Archive::of_bundle(fetched, conf, session.output)?), image_tag })
}

/// Packs the settings and the mounted files of a service.
fn configure(
    project: &str,
    service: &Service,
    program: &Program,
    output: &mut Output,
) -> Result<(Record, Archive), Failure> {
    let failed = format!("could not pack the configuration of {}", service.name);
    let base = program.archive.conf.as_ref().expect("a bundle has a bundle.conf");
    let mut problems = Problems::default();
    let kind = if program.image_tag.is_some() { Base::Image(base) } else { Base::Bundle(base) };
    let mut conf = overlay(project, service, kind, &mut problems);
    problems.report(output)?;
    if let Some(tag) = program
        .image_tag
        .as_deref()
        .filter(|it| it.parse::<Tag>().is_ok() && conf.get("tags").is_none())
    {
        conf.set(&["tags"], Value::list([tag.into()]));
    }
    let record = record(service).or_fail(Exit::Failed, &failed)?;
    conf.set(
        &["annotations", ANNOTATION],
        serde_json::to_string(&record).expect("a record is JSON"),
    );
    // The next apply has to read both texts as one, within the same limits.
    let mut merged = base.clone();
    merged.overlay(conf.clone());
    conduct_hocon::parse_named(CONF_NAME, &merged.to_hocon())
        .or_fail(Exit::Usage, &failed)
        .map_err(|it| it.hint("Move large variables and the content of configs into files."))?;
    let mut packing = pack_files(service, FILES).or_fail(Exit::Failed, &failed)?;
    packing.bytes(CONF_NAME, Mode::FILE, conf.to_hocon()).or_fail(Exit::Failed, &failed)?;
    Ok((record, Archive::of_configuration(&packing, &service.name, output)?))
}

fn record(service: &Service) -> anyhow::Result<Record> {
    let mut definition = service.definition.clone();
    for path in [&["scale"][..], &["profiles"], &["deploy", "replicas"]] {
        definition.remove(path);
    }
    if entries(definition.get("deploy")).next().is_none() {
        definition.remove(&["deploy"]);
    }
    for (name, _) in entries(service.definition.get("depends_on")).filter(|it| it.1.is_null()) {
        definition.set(&["depends_on", name, "condition"], "service_started");
    }
    let mut files = BTreeMap::new();
    for (target, _) in entries(service.component.at("container.mounts")) {
        let name = format!("{FILES}{target}");
        if service.files.contains_key(&name) {
            let written = pack_files(service, &name)?.write_to(&mut io::sink(), Trailer::Append)?;
            files.insert(target.to_owned(), written.digest.to_string());
        }
    }
    Ok(Record {
        definition: canonical(&definition).to_json(),
        declarations: canonical(&service.declarations).to_json(),
        files,
    })
}

fn pack_files(service: &Service, below: &str) -> anyhow::Result<Packing<'static>> {
    let mut packing = Packing::new("configuration", Stamp::EARLIEST)?;
    for (name, entry) in service.files.iter().filter(|(name, _)| Path::new(name).starts_with(below))
    {
        match entry {
            Entry::Folder => packing.folder(name)?,
            Entry::Text(text) => packing.bytes(name, Mode::FILE, text.as_str())?,
            Entry::File(path) => {
                let mode = Mode::of_file(&path.metadata()?);
                packing.file(name, mode, Box::new(FileContent(path.clone())))?;
            }
        }
    }
    Ok(packing)
}
