//! Makes the archives of all services and compares them with the cluster, without changing it. Equal
//! files give equal archives, so a service is unchanged if the cluster has its digests.

use std::fs::File;
use std::io;
use std::path::Path;
use std::rc::Rc;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use conduct_api::{Bundle, ServiceAction, paths};
use conduct_bundle::archive::{CONF_NAME, FileContent, Limits, Mode, Packing, Stamp};
use conduct_bundle::{archive as zip, conf};
use conduct_compose::{
    ANNOTATION, Base, Entry, IMAGE_COMPONENT, Origin, Problems, Project, PullPolicy, Record,
    SIDECARS_ANNOTATION, Service, add_sidecar_image, overlay,
};
use conduct_hocon::Value;
use conduct_image::Platform;
use conduct_model::{BundleId, SortedMap, SortedSet, Tag};

use super::build::{Builder, Workshop};
use super::files::{FileOptions, Files, platform_of, report, usage};
use super::volumes::{check_mirrors, check_volumes, keep_near_paths};
use crate::archive::{Archive, open};
use crate::bndl::ConfOptions;
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::sources::registries::parse_name;
use crate::sources::{Fetched, Kind, SourceOptions, Sources};
use crate::upload::download;
use crate::{Exit, Failure, OrFail as _, Output, plain};

#[derive(Debug, clap::Args)]
pub(crate) struct PlanOptions {
    /// Only these services, and those that they depend on. The first word may be a Compose file, a
    /// folder or a URL instead
    #[arg(value_name = "SERVICE")]
    words: Vec<String>,
    /// Leave out the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Remove the services that are no longer in the files
    #[arg(long, alias = "remove-orphans")]
    pub prune: bool,
    /// Program that builds images [default: docker if it runs, else buildah]
    #[arg(long, value_name = "PROGRAM", env = "CONDUCT_BUILDER", hide_env_values = true)]
    builder: Option<Builder>,
    /// When to ask registries what a tag means now, in place of pull_policy [default: always]
    #[arg(long, value_name = "POLICY", value_parser = pull_policy())]
    pull: Option<PullPolicy>,
    /// Images are always built.
    #[arg(long = "build", hide = true)]
    _build: bool,
    #[command(flatten)]
    files: FileOptions,
}

fn pull_policy() -> impl TypedValueParser<Value = PullPolicy> {
    PossibleValuesParser::new(["always", "missing", "never"]).try_map(|it| it.parse())
}

impl PlanOptions {
    /// The same, with the constraints that the folders and devices of the nodes ask for.
    pub(crate) async fn read_for_cluster(&self, session: &mut Session<'_>) -> Result<Files, Error> {
        let mut files = self.read(session).await?;
        keep_near_paths(&mut files.project, session).await?;
        check_mirrors(&mut files.project, session).await?;
        Ok(files)
    }

    pub(crate) async fn read(&self, session: &mut Session<'_>) -> Result<Files, Error> {
        let (options, named) = self.files.with_words(&self.words);
        let mut files = options.read(named, session).await?;
        if !named.is_empty() {
            files.project.keep_only(named, !self.no_deps);
        }
        Ok(files)
    }
}

pub(crate) struct Plan<'p> {
    /// In the order of the project.
    pub steps: Vec<Step<'p>>,
    /// The secrets that are new or have another value, by their names.
    pub secrets: SortedMap<&'p str, &'p [u8]>,
    /// The numbered replicas above the scale. With `--prune`, all services that have left the files.
    pub pruned: Vec<String>,
    /// As the cluster has it.
    pub present: Option<conduct_api::Project>,
}

/// One service as it should be, and as it is.
pub(crate) struct Step<'p> {
    pub service: &'p Service,
    pub id: String,
    pub action: ServiceAction,
    /// What changes, a line each.
    pub differences: Vec<String>,
    pub is_loaded: bool,
    pub bundle: Rc<Archive>,
    pub configuration: Archive,
}

/// Names a setting with which a service can take over its node.
fn root_access(bundle: &Archive, configuration: &Archive) -> Option<String> {
    /// Root runs files from these directories, or takes commands through them.
    const SYSTEM_DIRECTORIES: &[&str] = &[
        "/bin",
        "/boot",
        "/etc/conduct",
        "/etc/cron.d",
        "/etc/ssh",
        "/etc/sudoers.d",
        "/etc/systemd",
        "/lib",
        "/root/.ssh",
        "/run/dbus",
        "/run/systemd",
        "/sbin",
        "/usr/bin",
        "/usr/lib",
        "/usr/local/bin",
        "/usr/sbin",
        "/var/run/dbus",
        "/var/spool/cron",
    ];
    let descriptor =
        conf::read(bundle.text.as_deref()?, configuration.text.as_deref()).descriptor?;
    let mut components = descriptor.components.values();
    if let Some(component) =
        components.find(|component| conf::needs_node_users(&descriptor, component, true))
    {
        return conf::extra_privilege(&component.container);
    }

    let is_system = |path: &Path| {
        SYSTEM_DIRECTORIES
            .iter()
            .any(|system| path.starts_with(system) || Path::new(system).starts_with(path))
    };
    let mount = conf::bind_mounts(&descriptor)
        .find(|mount| !mount.read_only && is_system(Path::new(&mount.path)))?;
    Some(format!("the writable bind mount {}", mount.path))
}

impl<'p> Plan<'p> {
    pub(crate) async fn new(
        project: &'p Project,
        options: &PlanOptions,
        session: &mut Session<'_>,
    ) -> Result<Plan<'p>, Error> {
        let (client, bundles) = (session.client()?, session.bundles().await?);
        let present = retry(|| client.project(&project.name)).await?;
        let running = present.iter().flat_map(|it| &it.services);
        check_names(project, &bundles)?;
        check_volumes(&project.name, &project.services, session).await?;
        let secrets = changed_secrets(&project.name, &project.services, session).await?;

        let old_of = |service: &Service| {
            let old = running.clone().find(|it| it.name == service.name)?;
            bundles.iter().find(|it| it.bundle_id == old.bundle)
        };
        let sources = Sources::new(&options.files.sources, session)?;
        let tools = Tools {
            project: &project.name,
            sources: &sources,
            builder: options.builder,
            pull: options.pull,
        };
        tools.look_up(project, session).await?;
        let (mut fetched, mut steps) = (Vec::<(&Service, Program)>::new(), Vec::new());
        for service in &project.services {
            let (first, old) = (fetched.len(), old_of(service));
            for part in service.parts() {
                let key = |it: &'p Service| (&it.origin, &it.platform, it.pull_policy);
                let program = match fetched.iter().find(|(it, _)| key(it) == key(part)) {
                    Some((_, program)) => program.clone(),
                    None => {
                        tools
                            .fetch(part, old.filter(|_| service.sidecars.is_empty()), session)
                            .await?
                    }
                };
                fetched.push((part, program));
            }
            let program = with_sidecars(&fetched[first].1, &fetched[first + 1..], session.output)?;
            let (record, configuration) =
                configure(&project.name, service, &program, session.output)?;
            let bundle = Rc::clone(&program.archive);
            if let Some(cause) = root_access(&bundle, &configuration) {
                session.output.warning(plain(&format!(
                    "{} gets root access to its node through {cause}; on a core node, that includes the cluster's keys",
                    service.name
                )));
            }
            let digest = bundle.file_name.digest;
            let id =
                BundleId { bundle: digest, configuration: Some(configuration.file_name.digest) };
            let id = id.to_string();
            let replicas =
                old.map_or(0, |it| if it.is_global { it.scale().min(1) } else { it.scale() });
            let mut differences = Vec::new();
            let action = match old {
                Some(old) if old.bundle_id != id && replicas > 0 => {
                    differences = record_of(old, session).await?.differences(&record);
                    if old.bundle_digest != digest.to_string() {
                        differences.push(format!(
                            "digest: {:.7} → {}",
                            old.bundle_digest,
                            digest.short()
                        ));
                    }
                    ServiceAction::Replace
                }
                Some(old) if old.bundle_id == id && replicas != service.replicas => {
                    ServiceAction::Scale
                }
                Some(old) if old.bundle_id == id && is_failing(old) => ServiceAction::Retry,
                Some(old) if old.bundle_id == id => ServiceAction::Keep,
                _ => ServiceAction::Create,
            };
            if replicas != service.replicas {
                differences.push(format!("replicas: {replicas} → {}", service.replicas));
            }
            let differences = differences.iter().map(|line| plain(line)).collect();
            // A stopped release can have lost a layer.
            let is_loaded =
                bundles.iter().any(|it| it.bundle_id == id && !it.bundle_installations.is_empty());
            steps.push(Step { service, id, action, differences, is_loaded, bundle, configuration });
        }
        let gone = running.rev().filter(|it| project.with_instances().all(|name| name != it.name));
        let mut pruned: Vec<String> = gone.map(|it| plain(&it.name)).collect();
        for name in pruned.extract_if(.., |it| !options.prune && !project.is_numbered(it)) {
            session.output.warning(match project.declared.contains(&name) {
                true => format!("{name} is now a sidecar; --prune removes its old instances"),
                false => format!("{name} is no longer in the files; --prune removes it"),
            });
        }
        Ok(Plan { steps, secrets, pruned, present })
    }

    /// The volumes with files of the services that should run, without their project.
    pub(crate) fn volume_names(&self) -> SortedSet<&String> {
        let running = self.steps.iter().filter(|it| it.service.replicas > 0);
        let all = running.flat_map(|it| &it.service.volumes);
        all.filter(|(_, it)| it.host_folder.is_none()).map(|(name, _)| name).collect()
    }
}

/// The archive and the configuration of one service.
pub(crate) async fn pack_service(
    project: &str,
    service: &Service,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<(Rc<Archive>, Archive), Error> {
    let builder = crate::session::variable("CONDUCT_BUILDER");
    let builder = builder.and_then(|it| clap::ValueEnum::from_str(&it, false).ok());
    let sources = &Sources::new(sources, session)?;
    let program =
        Tools { project, sources, builder, pull: None }.fetch(service, None, session).await?;
    let (_, configuration) = configure(project, service, &program, session.output)?;
    Ok((program.archive, configuration))
}

/// The part of the Compose file that a release was made from. It is empty for one from elsewhere.
pub(crate) async fn record_of(bundle: &Bundle, session: &mut Session<'_>) -> Result<Record, Error> {
    let (client, failed) =
        (session.client()?, format!("could not read the settings of {}", plain(bundle.name())));
    let source = retry(|| client.bundle_conf(&bundle.bundle_id)).await?;
    let conf = conduct_hocon::parse(&source).or_fail(Exit::Failed, &failed)?;
    let text = conf.get("annotations").and_then(|it| it.get(ANNOTATION)?.as_str().ok());
    Ok(serde_json::from_str(text.unwrap_or("{}")).or_fail(Exit::Failed, &failed)?)
}

fn is_failing(bundle: &Bundle) -> bool {
    let has_no_result = bundle.scale() > 0 && bundle.started() == 0 && bundle.completed == 0;
    bundle.last_failure.is_some() && (bundle.has_error || has_no_result)
}

/// The service `b-c` of the project `a` and the service `c` of `a-b` would have one name.
fn check_names(project: &Project, bundles: &[Bundle]) -> Result<(), Failure> {
    for service in &project.services {
        let name = format!("{}-{}", project.name, service.name);
        let is_foreign = |it: &Bundle| {
            (&it.attributes.system, &it.attributes.system_version) != (&project.name, &service.name)
        };
        if let Some(other) = bundles.iter().find(|it| it.name() == name && is_foreign(it)) {
            let message = format!(
                "{name} exists and is no part of this project, but of {}",
                plain(&other.attributes.system)
            );
            return Err(Failure::new(Exit::Refused, message)
                .hint("Rename the service, or the project: --project NAME"));
        }
    }
    Ok(())
}

/// The node compares the values, so that not even a digest of a secret is stored in the open.
pub(crate) async fn changed_secrets<'p>(
    project: &str,
    services: &'p [Service],
    session: &mut Session<'_>,
) -> Result<SortedMap<&'p str, &'p [u8]>, Error> {
    let client = session.client()?;
    let stored = retry(|| client.secrets()).await?;
    let mut changed = SortedMap::new();
    for (name, value) in services.iter().flat_map(|it| &it.secrets).collect::<SortedMap<_, _>>() {
        let id = format!("{project}/{name}");
        let exists = stored.iter().any(|it| it.id == id);
        match value {
            Some(value)
                if !exists || !retry(|| client.secret_equals(&id, value.clone())).await? =>
            {
                changed.insert(name.as_str(), value.as_slice());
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

/// Makes the archives of the services of a project.
struct Tools<'a> {
    project: &'a str,
    sources: &'a Sources,
    builder: Option<Builder>,
    pull: Option<PullPolicy>,
}

impl Tools<'_> {
    fn policy(&self, service: &Service) -> PullPolicy {
        self.pull.unwrap_or(service.pull_policy)
    }

    async fn look_up(&self, project: &Project, session: &mut Session<'_>) -> Result<(), Error> {
        let mut images = Vec::new();
        for service in project.services.iter().flat_map(Service::parts) {
            if let (Origin::Image(name), PullPolicy::Always) =
                (&service.origin, self.policy(service))
            {
                images.push((name.as_str(), platform_of(service).map_err(usage)?));
            }
        }
        self.sources.look_up(&images, session).await
    }

    /// `old` is the release that the service has.
    async fn fetch(
        &self,
        service: &Service,
        old: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Program, Error> {
        let platform = platform_of(service).map_err(usage)?;
        let platform = platform.as_ref();
        let (fetched, image_tag) = match &service.origin {
            Origin::Image(name) => {
                return self.fetch_image(service, (name, platform), old, session).await;
            }
            Origin::RemoteBundle(url) => {
                let fetched = self.sources.fetch(url, Kind::Bundle, platform, session).await?;
                let tag = fetched.image.as_ref().map(|it| it.tag.clone());
                (fetched, tag)
            }
            Origin::LocalBundle(path) => (Fetched::file(path, &path.display().to_string()), None),
            Origin::Build(build) => {
                session.output.note(format_args!("{}: building", service.name));
                let name = format!("{}-{}", self.project, service.name);
                let workshop = Workshop::new(&service.name, self.sources, self.builder)?;
                (
                    workshop.build((&name, build), platform, session).await?,
                    Some("latest".to_owned()),
                )
            }
        };
        Ok(Program::of(fetched, image_tag, platform, session.output)?)
    }

    /// From its registry, from the old release, or from the builder of this machine.
    async fn fetch_image(
        &self,
        service: &Service,
        (name, platform): (&String, Option<&Platform>),
        old: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Program, Error> {
        let (label, policy, tag) = (&service.name, self.policy(service), parse_name(name)?.tag);
        let mut failure = Failure::new(
            Exit::NotFound,
            format!("neither the cluster nor this machine has the image {name}"),
        )
        .hint("It is not pulled, because pull_policy or --pull says never.");
        // As with Docker, `latest` always counts as missing.
        if policy == PullPolicy::Missing
            && tag != "latest"
            && let Some(program) = Program::of_release(old, (name, &tag), session).await?
        {
            return Ok(program);
        }
        if policy != PullPolicy::Never {
            match self.sources.fetch(name, Kind::Image, platform, session).await {
                Ok(fetched) => {
                    let tag = fetched.image.as_ref().map(|it| it.tag.clone());
                    return Ok(Program::of(fetched, tag, platform, session.output)?);
                }
                Err(Error::Failure(why)) if self.pull != Some(PullPolicy::Always) => failure = why,
                Err(error) => return Err(error),
            }
        }
        // A registry that does not answer may have a newer image than this machine.
        let is_unknown = failure.exit == Exit::NotFound;
        let workshop =
            || Workshop::new(label, self.sources, self.builder).ok().filter(|it| it.has(name));
        if let Some(workshop) = is_unknown.then(workshop).flatten() {
            session.output.note(format_args!("{label}: taking the image {name} from this machine"));
            let fetched = workshop.take(name, std::slice::from_ref(name), session).await?;
            return Ok(Program::of(fetched, Some(tag), platform, session.output)?);
        }
        let program = Program::of_release(old, (name, &tag), session).await?;
        if program.is_some() && policy != PullPolicy::Never {
            session
                .output
                .warning(format_args!("{label} keeps the image that it has: {}", failure.message));
        }
        Ok(program.ok_or(failure)?)
    }
}

impl Program {
    fn of(
        fetched: Fetched,
        image_tag: Option<String>,
        platform: Option<&Platform>,
        output: &mut Output,
    ) -> Result<Program, Failure> {
        let mut conf = ConfOptions::default();
        conf.image.platform = platform.cloned();
        if image_tag.is_some() {
            conf.keys.name = Some(IMAGE_COMPONENT.to_owned());
            conf.image.no_default_check = true;
        }
        Ok(Program { archive: Rc::new(Archive::of_bundle(fetched, conf, output)?), image_tag })
    }

    /// The image of a release, if it was made from the same name.
    async fn of_release(
        release: Option<&Bundle>,
        (name, tag): (&str, &str),
        session: &mut Session<'_>,
    ) -> Result<Option<Program>, Error> {
        let is_plain = |it: &&Bundle| !it.attributes.annotations.contains_key(SIDECARS_ANNOTATION);
        let Some(release) = release.filter(is_plain) else { return Ok(None) };
        if record_of(release, session).await?.image() != Some(name) {
            return Ok(None);
        }
        let archive = open(download(release, paths::BUNDLE_ARCHIVE, session).await?, None)?;
        Ok(Some(Program { archive: Rc::new(archive), image_tag: Some(tag.to_owned()) }))
    }
}

/// One archive with the images of a service and of its sidecars.
fn with_sidecars(
    host: &Program,
    sidecars: &[(&Service, Program)],
    output: &mut Output,
) -> Result<Program, Failure> {
    const FAILED: &str = "could not pack the images of services that share a network";
    if sidecars.is_empty() {
        return Ok(host.clone());
    }
    let open = |it: &Program| {
        let file = File::open(&it.archive.path).or_fail(Exit::Failed, FAILED)?;
        let conf = it.archive.conf.clone().expect("a bundle has a bundle.conf");
        zip::Archive::open(file, Limits::default())
            .or_fail(Exit::Failed, FAILED)
            .map(|it| (it, conf))
    };
    let (main, mut conf) = open(host)?;
    let images = sidecars.iter().map(|(_, it)| open(it)).collect::<Result<Vec<_>, _>>()?;
    let mut packing =
        Packing::new(IMAGE_COMPONENT, Stamp::EARLIEST).or_fail(Exit::Failed, FAILED)?;
    packing.archive(&main).or_fail(Exit::Failed, FAILED)?;
    for ((sidecar, _), (archive, image)) in sidecars.iter().zip(&images) {
        add_sidecar_image(&mut conf, sidecar, image);
        for entry in archive.entries().iter().filter(|it| !it.is_folder) {
            let path = entry.path.below(archive.root());
            if let Some((IMAGE_COMPONENT, path)) = path.and_then(|it| it.split_once('/')) {
                let path = format!("{}/{path}", sidecar.component_name());
                packing
                    .file(&path, entry.mode, archive.content(entry))
                    .or_fail(Exit::Failed, FAILED)?;
            }
        }
    }
    packing.bytes(CONF_NAME, Mode::FILE, conf.to_hocon()).or_fail(Exit::Failed, FAILED)?;
    let mut archive = Archive::of_packing(&packing, IMAGE_COMPONENT, output)?;
    let programs = std::iter::once(host).chain(sidecars.iter().map(|(_, it)| it));
    archive.layers = programs.flat_map(|it| it.archive.layers.clone()).collect();
    Ok(Program { archive: Rc::new(archive), image_tag: host.image_tag.clone() })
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
    report(problems, output)?;
    if let Some(tag) = program
        .image_tag
        .as_deref()
        .filter(|it| it.parse::<Tag>().is_ok() && conf.get("tags").is_none())
    {
        conf.set(&["tags"], Value::list([tag.into()]));
    }
    let record = Record::new(service, digests_of_mounts(service).or_fail(Exit::Failed, &failed)?);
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
    let mut packing = pack_files(service, "").or_fail(Exit::Failed, &failed)?;
    packing.bytes(CONF_NAME, Mode::FILE, conf.to_hocon()).or_fail(Exit::Failed, &failed)?;
    Ok((record, Archive::of_configuration(&packing, &service.name, output)?))
}

/// A digest of the mounted files, by the target of the mount.
fn digests_of_mounts(service: &Service) -> anyhow::Result<SortedMap<String, String>> {
    let mut digests = SortedMap::new();
    for part in service.parts() {
        let of =
            if part.name == service.name { String::new() } else { format!(" in {}", part.name) };
        for (target, path) in part.copied_mounts() {
            let written = pack_files(part, &path)?.write_to(&mut io::sink())?;
            digests.insert(format!("{target}{of}"), written.digest.to_string());
        }
    }
    Ok(digests)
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
