//! Plans a deployment by packing every service and comparing it with the cluster, without modifying
//! the cluster. Archives are reproducible, so a service is unchanged if its digests match.

use std::fs::File;
use std::mem::take;
use std::path::Path;
use std::rc::Rc;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use conduct_api::{Bundle, ServiceAction, paths};
use conduct_bndl::ConfOptions;
use conduct_bundle::archive::{ArchiveBuilder, Limits, ZipTime};
use conduct_bundle::{archive as zip, conf};
use conduct_client::cli::registries::parse_name;
use conduct_client::env_var;
use conduct_compose::{
    Base, Build, IMAGE_COMPONENT, Origin, Problems, Project, PromotedImage, PullPolicy, Record,
    SecretSource, Service, build_spec, set_environment, with_image,
};
use conduct_image::Platform;
use conduct_model::{
    DeployedService, Digest, ReplicaCount, ServiceSpec, SortedMap, SortedSet, SpecId,
    TargetService, plan,
};

use super::build::{Builder, BuilderOption, ImageBuilder, image_name, local_tag};
use super::deletions::{Deletion, confirm_deletions, find_deletions};
use super::files::{
    FileOptions, LoadedProject, is_enabled, platform_of, report_problems, usage_error,
};
use super::mounts::pack_mounts;
use super::promotion::{ImageSource, extract_image, promote_images};
use super::secrets::{CommandPolicy, run_secret_commands, secrets_to_generate};
use super::volumes::{
    ExistingVolumes, check_anonymous_volumes, check_replication, check_volumes,
    constrain_to_host_paths, create_volumes, find_external_volumes,
};
use crate::archive::{Archive, decode_spec, open};
use crate::errors::Error;
use crate::retry::retry;
use crate::session::Session;
use crate::sources::{FetchedSource, Kind, SourceOptions, Sources};
use crate::upload::{download, download_from};
use crate::{Exit, Failure, OrFail as _, Output, sanitize};

#[derive(Debug, Clone, Default, clap::Args)]
pub struct PlanOptions {
    /// Limit to these services and their dependencies. The first argument can also be a Compose
    /// file, directory or URL
    #[arg(value_name = "SERVICE")]
    words: Vec<String>,
    /// Do not include the dependencies of the specified services
    #[arg(long)]
    no_deps: bool,
    /// Remove services that are no longer defined in the Compose files
    #[arg(long, alias = "remove-orphans")]
    pub prune: bool,
    #[command(flatten)]
    builder: BuilderOption,
    /// Use the images from conduct build, a registry or the current release instead of building
    #[arg(long, conflicts_with = "_build")]
    no_build: bool,
    /// Use exactly the images that the same services run in this project, without building or
    /// contacting a registry. For another cluster, use CONTEXT/PROJECT
    #[arg(long, value_name = "PROJECT", conflicts_with_all = ["_build", "pull", "no_recreate"])]
    images_from: Option<String>,
    /// Whether to run the commands that the Compose files read secrets from. With skip, those
    /// secrets keep their stored values
    #[arg(
        long,
        value_name = "POLICY",
        value_enum,
        default_value = "ask",
        env = "CONDUCT_SECRET_COMMANDS",
        hide_env_values = true
    )]
    secret_commands: CommandPolicy,
    /// Keep the deployed version of services that already exist
    #[arg(long)]
    no_recreate: bool,
    /// Do not show the progress of image transfers
    #[arg(long)]
    pub quiet_pull: bool,
    /// Accepted for Docker Compose compatibility. Build output is shown only on failure.
    #[arg(long = "quiet-build", hide = true)]
    _quiet_build: bool,

    /// Replace containers even if they are unchanged, which resets their writable layer
    #[arg(long, conflicts_with = "no_recreate")]
    force_recreate: bool,
    /// Like --force-recreate, but also reset anonymous volumes
    #[arg(short = 'V', long, conflicts_with = "no_recreate")]
    renew_anon_volumes: bool,
    /// Also replace the containers of the specified services' dependencies
    #[arg(long, conflicts_with = "no_recreate")]
    always_recreate_deps: bool,
    /// Override the number of instances in the Compose file
    #[arg(long, value_name = "SERVICE=NUMBER", value_parser = parse_scale)]
    scale: Vec<(String, u32)>,
    /// If not empty, only these services are deployed and waited for.
    #[arg(skip)]
    pub only: Vec<String>,
    /// When to resolve image tags against their registries; overrides pull_policy [default: always]
    #[arg(long, value_name = "POLICY", value_parser = pull_policy())]
    pull: Option<PullPolicy>,
    /// Accepted for Docker Compose compatibility. Images are always built.
    #[arg(long = "build", hide = true)]
    _build: bool,
    #[command(flatten)]
    pub files: FileOptions,
}

fn parse_scale(text: &str) -> Result<(String, u32), &'static str> {
    let pair = text
        .split_once('=')
        .and_then(|(name, number)| Some((name.to_owned(), number.parse().ok()?)));
    pair.ok_or("expected SERVICE=NUMBER")
}

fn pull_policy() -> impl TypedValueParser<Value = PullPolicy> {
    PossibleValuesParser::new(["always", "missing", "never"]).try_map(|policy| policy.parse())
}

impl PlanOptions {
    /// Clears the options that replace unchanged containers, and returns whether any was set.
    pub fn clear_recreate(&mut self) -> bool {
        take(&mut self.force_recreate)
            | take(&mut self.renew_anon_volumes)
            | take(&mut self.always_recreate_deps)
    }

    /// Reads the project and adapts it to the cluster: adds placement constraints for bind mounts
    /// and devices, and checks that volumes can be replicated.
    pub async fn read_for_cluster(
        &self,
        session: &mut Session<'_>,
    ) -> Result<LoadedProject, Error> {
        let mut files = self.read(session).await?;
        find_external_volumes(&mut files.project, session).await?;
        constrain_to_host_paths(&mut files.project, session).await?;
        check_replication(&mut files.project, session).await?;
        if let Some(source) = self.image_source(session)? {
            Box::pin(promote_images(&mut files.project, &source, session)).await?;
        }
        Box::pin(run_secret_commands(&mut files, self.secret_commands, session.output)).await?;
        Ok(files)
    }

    fn image_source(&self, session: &mut Session<'_>) -> Result<Option<ImageSource>, Failure> {
        self.images_from.as_ref().map(|reference| ImageSource::new(reference, session)).transpose()
    }

    pub async fn read(&self, session: &mut Session<'_>) -> Result<LoadedProject, Error> {
        let (mut options, named) = self.files.split_file_arg(&self.words, &session.options);
        options.replicas.clone_from(&self.scale);
        let mut files = options.read(named, session).await?;
        if !named.is_empty() {
            files.project.retain_services(named, !self.no_deps);
        }
        if !self.only.is_empty() {
            files.project.retain_services(&self.only, false);
        }
        Ok(files)
    }
}

/// The changes needed to bring the cluster in line with a project's Compose files.
pub struct Plan<'p> {
    /// The planned change for each service, in the order in which the project lists its services.
    pub steps: Vec<Step<'p>>,
    /// Values of new and changed secrets, keyed by name.
    pub secrets: SortedMap<&'p str, &'p [u8]>,
    /// Lengths of the secrets that the cluster has yet to generate, keyed by name.
    pub generated_secrets: SortedMap<String, u16>,
    /// Services that the deployment removes. These are numbered replicas, such as `db-2`, that
    /// exceed the requested replica count. With `--prune`, they also include services that are no
    /// longer in the Compose files.
    pub pruned: Vec<String>,
    /// The project's current state in the cluster, if it is deployed.
    pub current: Option<conduct_api::Project>,
    /// The project's volumes before the deployment.
    pub volumes: ExistingVolumes,
    pub deletions: Vec<Deletion>,
}

/// The planned change for one service.
pub struct Step<'p> {
    pub service: &'p Service,
    pub id: String,
    pub action: ServiceAction,
    /// Human-readable differences from the deployed service, one per line.
    pub differences: Vec<String>,
    pub is_loaded: bool,
    /// Whether the user asked to replace the existing containers.
    pub recreates: bool,
    /// Whether the service is unchanged and has completed. As in Docker, `up` runs it again.
    pub reruns: bool,
    pub renews_volumes: bool,
    /// Whether the new instances should get the anonymous volumes of the old ones.
    pub keeps_volumes: bool,
    /// The instances that ran before the deployment.
    pub old_instances: Vec<conduct_api::Execution>,
    pub archive: Rc<Archive>,
    pub configuration: Archive,
}

/// Describes a setting that gives the service root access to its node, if there is one.
fn find_root_access(descriptor: &ServiceSpec) -> Option<String> {
    /// Host directories from which root executes files or accepts commands. Mounting one can give a
    /// service root access to its node.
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
    let mut components = descriptor.components.values();
    if let Some(component) =
        components.find(|component| conf::needs_host_user_namespace(descriptor, component, true))
    {
        return conf::extra_privilege(&component.container);
    }

    let is_system = |path: &Path| {
        SYSTEM_DIRECTORIES
            .iter()
            .any(|system| path.starts_with(system) || Path::new(system).starts_with(path))
    };
    let mount = conf::bind_mounts(descriptor)
        .find(|mount| !mount.read_only && is_system(Path::new(&mount.path)))?;
    Some(format!("the writable bind mount {}", mount.path))
}

impl<'p> Plan<'p> {
    pub async fn new(
        project: &'p Project,
        options: &PlanOptions,
        session: &mut Session<'_>,
    ) -> Result<Plan<'p>, Error> {
        let client = session.client()?;
        let specs = session.bundles().await?;
        let current = retry(|| client.project(&project.name)).await?;
        let running = current.iter().flat_map(|project| &project.services);
        let volumes = ExistingVolumes::fetch(&project.name, session).await?;
        check_volumes(&project.name, &project.services, &volumes, session).await?;
        let mut secrets = changed_secrets(&project.name, &project.services, session).await?;
        if options.no_recreate && !secrets.is_empty() {
            for service in running.clone() {
                for secret in &fetch_spec(&service.spec_id, session).await?.secrets {
                    secrets.retain(|name, _| *name != secret.id.name.as_str());
                }
            }
        }

        let deployed_spec = |service: &Service| {
            let old = running.clone().find(|deployed| deployed.name == service.name)?;
            specs.iter().find(|spec| spec.bundle_id == old.spec_id)
        };
        let sources = Sources::new(&options.files.sources, session)?;
        let fetcher = ArtifactFetcher {
            project: &project.name,
            sources: &sources,
            builder: options.builder.choice,
            no_build: options.no_build,
            pull: options.pull,
            images_from: options.image_source(session)?,
        };
        fetcher.resolve_images(project, session).await?;

        let mut fetched = Vec::<(&Service, Artifact)>::new();
        let (_, named) = options.files.split_file_arg(&options.words, &session.options);
        let selected = (!named.is_empty()).then(|| project.select_services(named));
        let mut steps = Vec::new();
        for service in &project.services {
            let first = fetched.len();
            let old = deployed_spec(service);
            for part in service.with_sidecars() {
                let key = |service: &'p Service| {
                    (&service.origin, &service.promoted, &service.platform, service.pull_policy)
                };
                let artifact = match fetched.iter().find(|(other, _)| key(other) == key(part)) {
                    Some((_, artifact)) => artifact.clone(),
                    None => {
                        let old = if service.sidecars.is_empty() { old } else { None };
                        fetcher.fetch(part, old, session).await?
                    }
                };
                fetched.push((part, artifact));
            }

            let artifact = with_sidecars(&fetched[first].1, &fetched[first + 1..], session.output)?;
            let (record, configuration) =
                pack_configuration(&project.name, service, &artifact, session.output)?;
            let archive = Rc::clone(&artifact.archive);
            let spec = configuration.read_spec()?;
            check_anonymous_volumes(&project.name, service, &spec, &volumes, session)?;
            if let Some(cause) = find_root_access(&spec) {
                session.output.warning(format!(
                    "{} gets root access to its node through {cause}; on a core node, that includes the cluster's keys",
                    service.name
                ));
            }

            let digest = archive.file_name.digest;
            let id =
                SpecId { archive: digest, configuration: Some(configuration.file_name.digest) };
            let id = match old {
                Some(old) if options.no_recreate => old.bundle_id.clone(),
                _ => id.to_string(),
            };
            let deployed = running.clone().find(|deployed| deployed.name == service.name);
            let (action, mut differences) = plan_service(service, &id, deployed, old);
            if let (ServiceAction::Replace, Some(old)) = (action, old) {
                let mut lines = fetch_record(old, session).await?.differences(&record);
                if old.bundle_digest != digest.to_string() {
                    lines.push(format!("digest: {:.7} → {}", old.bundle_digest, digest.short()));
                }
                differences.splice(..0, lines);
            }
            let differences = differences.iter().map(|line| sanitize(line)).collect();

            // A stopped spec may have lost a layer, so also require an installation.
            let is_loaded = specs
                .iter()
                .any(|loaded| loaded.bundle_id == id && !loaded.bundle_installations.is_empty());
            let is_selected = selected.as_ref().is_none_or(|all| all.contains(&service.name));
            let recreates = old.is_some()
                && if is_selected {
                    options.force_recreate || options.renew_anon_volumes
                } else {
                    options.always_recreate_deps
                };
            if recreates
                && service.is_job
                && old.is_some_and(|old| old.bundle_id == id && !old.bundle_executions.is_empty())
            {
                session.output.warning(format_args!(
                    "{} is a running job, so it is not recreated; stop it first",
                    service.name
                ));
            }
            let renews_volumes =
                options.renew_anon_volumes && (recreates || action == ServiceAction::Replace);
            steps.push(Step {
                service,
                id,
                action,
                differences,
                is_loaded,
                recreates,
                reruns: action == ServiceAction::Keep
                    && service.replicas > 0
                    && service.policies.pre_start_of.is_none()
                    && old.is_some_and(|old| old.completed >= old.scale().max(1)),
                renews_volumes,
                keeps_volumes: !renews_volumes
                    && deployed.is_some_and(|old| old.has_anonymous_volumes),
                old_instances: old.map_or_else(Vec::new, |old| old.bundle_executions.clone()),
                archive,
                configuration,
            });
        }

        let orphans = running
            .rev()
            .filter(|service| project.non_sidecar_names().all(|name| name != service.name));
        let mut pruned: Vec<String> = orphans.map(|service| service.name.clone()).collect();
        let is_generated = |name: &str| {
            let deployed = current
                .iter()
                .flat_map(|project| &project.services)
                .find(|service| service.name == name);
            let parent = deployed.and_then(|service| service.policies.pre_start_of.as_ref());
            project.services.iter().any(|service| Some(&service.name) == parent)
                || project.is_numbered(
                    deployed.and_then(|service| service.replica_of.as_deref()).unwrap_or(name),
                )
        };
        let prunes = options.prune || is_enabled(&project.variables, "COMPOSE_REMOVE_ORPHANS");
        let orphans = pruned.extract_if(.., |name| !prunes && !is_generated(name));
        for name in orphans {
            if is_enabled(&project.variables, "COMPOSE_IGNORE_ORPHANS") {
                continue;
            }
            session.output.warning(if project.declared.contains(&name) {
                format!("{name} is now a sidecar; --prune removes its old instances")
            } else {
                format!("{name} is no longer in the Compose files; --prune removes it")
            });
        }
        let generated_secrets = secrets_to_generate(project, session).await?;
        let changed = steps.iter().filter(|step| {
            step.recreates || matches!(step.action, ServiceAction::Create | ServiceAction::Replace)
        });
        let changed = changed.map(|step| step.service).collect();
        let deletions = find_deletions(changed, &volumes, session).await?;
        Ok(Plan { steps, secrets, generated_secrets, pruned, current, volumes, deletions })
    }

    /// Returns the names, without the project prefix, of the volumes used by services that have at
    /// least one replica. Bind mounts are excluded.
    pub fn volume_names(&self) -> SortedSet<&String> {
        let running = self.steps.iter().filter(|step| step.service.will_run());
        let all = running.flat_map(|step| &step.service.volumes);
        all.filter(|(_, volume)| volume.host_dir.is_none()).map(|(name, _)| name).collect()
    }
}

/// Packs the only service of `project` for a one-off job, and creates the volumes and secrets that
/// the cluster lacks.
pub async fn prepare_one_off(
    project: &mut Project,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<(Rc<Archive>, Archive), Error> {
    find_external_volumes(project, session).await?;
    constrain_to_host_paths(project, session).await?;
    check_replication(project, session).await?;
    let volumes = ExistingVolumes::fetch(&project.name, session).await?;
    check_volumes(&project.name, &project.services, &volumes, session).await?;
    let deletions = find_deletions(Vec::from_iter(&project.services), &volumes, session).await?;
    confirm_deletions(&project.name, &deletions, false, session).await?;
    let archives = pack_service(&project.name, &project.services[0], sources, session).await?;

    let client = session.client()?;
    for (name, value) in changed_secrets(&project.name, &project.services, session).await? {
        let id = format!("{}/{name}", project.name);
        // Updating a secret here would restart the instances that use it, with no rollback.
        if client.secrets().await?.iter().any(|secret| secret.id == id) {
            let text = format!("the cluster does not have this value of the secret {name} yet");
            return Err(Failure::new(Exit::Rejected, text)
                .hint(format_args!("Deploy it: {}", session.command("up")))
                .hint(format_args!("Or set it: {}", session.command(&format!("secret set {id}"))))
                .into());
        }
        client.set_secret(&id, value.to_vec()).await?;
    }
    for (name, length) in secrets_to_generate(project, session).await? {
        client.generate_secret(&format!("{}/{name}", project.name), length).await?;
    }
    create_volumes(project, session).await?;
    Ok(archives)
}

/// Packs a single service, returning its archive and its configuration archive.
pub(crate) async fn pack_service(
    project: &str,
    service: &Service,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<(Rc<Archive>, Archive), Error> {
    let builder = env_var("CONDUCT_BUILDER");
    let builder = builder.and_then(|name| clap::ValueEnum::from_str(&name, false).ok());
    let sources = &Sources::new(sources, session)?;
    let fetcher = ArtifactFetcher {
        project,
        sources,
        builder,
        pull: None,
        no_build: false,
        images_from: None,
    };
    let artifact = fetcher.fetch(service, None, session).await?;
    let (_, configuration) = pack_configuration(project, service, &artifact, session.output)?;
    Ok((artifact.archive, configuration))
}

/// Transfers the current layers of a service's image from its registry to the cluster.
pub async fn pull_image(
    service: &Service,
    name: &str,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let platform = platform_of(service).map_err(usage_error)?;
    let fetched = sources.fetch(name, Kind::Image, platform.as_ref(), session).await?;
    let artifact =
        Artifact::new(fetched, Some(&parse_name(name)?.tag), platform.as_ref(), session.output)?;
    for layers in &artifact.archive.layers {
        layers.ensure_on_node(&service.name, session).await?;
    }
    Ok(())
}

/// Packs a deployed service with another image or bundle, or with the variables in `options`.
/// Returns its archive and its configuration archive.
pub async fn derive_service(
    old: &Bundle,
    source: Option<&str>,
    options: &ConfOptions,
    sources: &Sources,
    session: &mut Session<'_>,
) -> Result<(Rc<Archive>, Archive), Error> {
    let hint = format!("Change the Compose file, and run: {}", session.command("up"));
    let reject = |reason: String| {
        Failure::new(Exit::Rejected, format!("could not deploy {}: {reason}", old.display_name()))
            .hint(&hint)
    };
    if (ConfOptions { env: Vec::new(), ..options.clone() }).requires_configuration() {
        return Err(
            reject("only its image and --env can be changed with this command".to_owned()).into()
        );
    }

    let configuration = open(download(old, paths::SPEC_CONFIGURATION, session).await?, None)?;
    let mut spec = configuration.read_spec()?;
    let archive = match source {
        None => Rc::new(open(download(old, paths::SPEC_ARCHIVE, session).await?, None)?),
        Some(source) => {
            let recorded =
                Record::of(&spec).map_err(reject)?.platform().and_then(|name| name.parse().ok());
            let platform = options.image.platform.clone().or(recorded);
            let fetched = sources.fetch(source, Kind::Bundle, platform.as_ref(), session).await?;
            let tag = fetched.image.as_ref().map(|image| image.tag.clone());
            let artifact =
                Artifact::new(fetched, tag.as_deref(), platform.as_ref(), session.output)?;
            // Another name for the same content is no reason to restart the service.
            if artifact.archive.file_name.digest.to_string() != old.bundle_digest {
                let reference = source.trim_start_matches("docker://");
                spec = with_image(&spec, &artifact.base, reference).map_err(reject)?;
            }
            artifact.archive
        }
    };
    set_environment(&mut spec, &options.env).map_err(reject)?;
    Ok((archive, configuration.with_spec(&spec, session.output)?))
}

/// Fetches the Compose definition that a deployed service was built from.
pub async fn fetch_record(deployed: &Bundle, session: &mut Session<'_>) -> Result<Record, Error> {
    let spec = fetch_spec(&deployed.bundle_id, session).await?;
    Ok(Record::of(&spec).map_err(|reason| Failure::new(Exit::Failed, reason))?)
}

/// Returns what deploying the spec `id` does to a service, and how its count and policies differ.
fn plan_service(
    service: &Service,
    id: &str,
    deployed: Option<&conduct_api::ProjectService>,
    spec: Option<&Bundle>,
) -> (ServiceAction, Vec<String>) {
    let policies = &service.policies;
    let is_automatic = policies.autoscale.is_some() || spec.is_some_and(|spec| spec.is_global);
    // A `pre_start` step that a rollback skipped waits for the next version of its service.
    let is_skipped = policies.pre_start_of.is_some()
        && deployed.is_some_and(|old| old.spec_id == id && old.replicas == 0);
    let replicas = if is_skipped { 0 } else { service.replicas };
    let count = ReplicaCount::new(replicas, is_automatic, policies.schedule.is_some());

    let mut differences = deployed.map_or_default(|old| policy_differences(old, service));
    let target = TargetService { spec: id, count, has_new_policies: !differences.is_empty() };
    let scale = deployed.map_or(0, |old| old.scale);
    if !count.allows(scale) {
        differences.insert(0, format!("replicas: {scale} → {replicas}"));
    }

    let deployed = deployed.map(|old| DeployedService {
        spec: old.spec_id.as_str(),
        scale,
        has_failed: old.has_failed,
    });
    (plan(deployed, &target).into(), differences)
}

fn policy_differences(deployed: &conduct_api::ProjectService, service: &Service) -> Vec<String> {
    let mut lines = conduct_compose::policies::differences(&deployed.policies, &service.policies);
    if service.policies.schedule.is_some() && deployed.state == conduct_api::ServiceState::Stopped {
        lines.push("state: stopped → scheduled".to_owned());
    }
    lines
}

pub(super) async fn fetch_spec(id: &str, session: &mut Session<'_>) -> Result<ServiceSpec, Error> {
    let client = session.client()?;
    Ok(decode_spec(&retry(|| client.spec_text(id)).await?)?)
}

/// Returns the secrets that are new or changed. The values are sent to a node for comparison, so
/// that the cluster never has to store an unencrypted digest of a secret.
async fn changed_secrets<'p>(
    project: &str,
    services: &'p [Service],
    session: &mut Session<'_>,
) -> Result<SortedMap<&'p str, &'p [u8]>, Error> {
    let client = session.client()?;
    let stored = retry(|| client.secrets()).await?;

    let mut changed = SortedMap::new();
    for (name, value) in
        services.iter().flat_map(|service| &service.secrets).collect::<SortedMap<_, _>>()
    {
        let id = format!("{project}/{name}");
        let exists = stored.iter().any(|secret| secret.id == id);
        let source = services.iter().find_map(|service| service.secret_sources.get(name));
        match value {
            Some(value)
                if !exists || !retry(|| client.secret_equals(&id, value.clone())).await? =>
            {
                changed.insert(name.as_str(), value.as_slice());
            }
            None if !exists && !matches!(source, Some(SecretSource::Generated(_))) => {
                // A secret can be set only in a preview that exists.
                session.new_preview = None;
                let kind = if source.is_some() { "secret" } else { "external secret" };
                let failure =
                    Failure::new(Exit::NotFound, format_args!("the {kind} {id} is not set"));
                return Err(failure
                    .hint(format_args!("Set it: {}", session.command(&format!("secret set {id}"))))
                    .into());
            }
            _ => {}
        }
    }
    Ok(changed)
}

/// The packed image or bundle that a service runs.
#[derive(Clone)]
struct Artifact {
    archive: Rc<Archive>,
    base: Base,
}

/// Pulls or builds the images and bundles that a project's services run.
struct ArtifactFetcher<'a> {
    project: &'a str,
    sources: &'a Sources,
    builder: Option<Builder>,
    pull: Option<PullPolicy>,
    no_build: bool,
    images_from: Option<ImageSource>,
}

impl ArtifactFetcher<'_> {
    fn policy(&self, service: &Service) -> PullPolicy {
        self.pull.unwrap_or(service.pull_policy)
    }

    async fn resolve_images(
        &self,
        project: &Project,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        let mut images = Vec::new();
        for service in project.services.iter().flat_map(Service::with_sidecars) {
            if let (Origin::Image(name), PullPolicy::Always) =
                (&service.origin, self.policy(service))
                && service.promoted.is_none()
            {
                images.push((name.as_str(), platform_of(service).map_err(usage_error)?));
            }
        }
        self.sources.prefetch(&images, session).await
    }

    /// Pulls or builds the image or bundle that `service` runs. `old` is the service's currently
    /// deployed spec, whose image may be reused.
    async fn fetch(
        &self,
        service: &Service,
        old: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Artifact, Error> {
        if let (Some(image), Some(source)) = (&service.promoted, &self.images_from) {
            return Box::pin(Artifact::from_promoted(service, image, source, session)).await;
        }

        let platform = platform_of(service).map_err(usage_error)?;
        let platform = platform.as_ref();
        let (fetched, image_tag) = match &service.origin {
            Origin::Image(name) => {
                return self.fetch_image(service, name, platform, old, session).await;
            }
            Origin::RemoteBundle(url) => {
                let fetched = self.sources.fetch(url, Kind::Bundle, platform, session).await?;
                let tag = fetched.image.as_ref().map(|image| image.tag.clone());
                (fetched, tag)
            }
            Origin::LocalBundle(path) => {
                (FetchedSource::file(path, &path.display().to_string()), None)
            }
            Origin::Build(_) if self.no_build => {
                return self.find_built(service, platform, old, session).await;
            }
            Origin::Build(build) => {
                (self.build(service, build, session).await?, Some("latest".to_owned()))
            }
        };
        Ok(Artifact::new(fetched, image_tag.as_deref(), platform, session.output)?)
    }

    async fn build(
        &self,
        service: &Service,
        build: &Build,
        session: &mut Session<'_>,
    ) -> Result<FetchedSource, Error> {
        session.output.note(format_args!("{}: building", service.name));
        let builder = ImageBuilder::new(&service.name, self.sources, self.builder)?;
        let mut tags = Vec::new();
        for platform in builder.platforms(service, session).await? {
            let tag = local_tag(self.project, service, &platform);
            builder.build(build, &tag, &platform)?;
            if tags.is_empty() || platform == Platform::host() {
                builder.name_image(&tag, service)?;
            }
            tags.push(tag);
        }
        builder.export_images(&service.name, &tags, session).await
    }

    /// Finds the image of a service with a `build` section without building it.
    async fn find_built(
        &self,
        service: &Service,
        platform: Option<&Platform>,
        old: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Artifact, Error> {
        let label = &service.name;
        let image = image_name(service).map(str::to_owned);
        if (image.is_none() || self.pull != Some(PullPolicy::Always))
            && let Ok(builder) = ImageBuilder::new(label, self.sources, self.builder)
        {
            let platforms = builder.platforms(service, session).await?;
            let tags: Vec<String> = platforms
                .iter()
                .map(|platform| local_tag(self.project, service, platform))
                .collect();
            // The last build may have been for another `image` than the current one.
            if tags.iter().all(|tag| builder.has_image(tag))
                && image
                    .as_ref()
                    .is_none_or(|image| tags.iter().any(|tag| builder.is_same_image(tag, image)))
            {
                session
                    .output
                    .note(format_args!("{label}: using the last image built on this machine"));
                let fetched = builder.export_images(label, &tags, session).await?;
                return Ok(Artifact::new(fetched, Some("latest"), platform, session.output)?);
            }
        }
        if let Some(name) = &image {
            return self.fetch_image(service, name, platform, old, session).await;
        }

        let old = old.ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format!("the image of {label} has not been built for the nodes"),
            )
            .hint("Remove --no-build.")
        })?;
        session.output.note(format_args!("{label}: keeping its current image"));
        let archive = open(download(old, paths::SPEC_ARCHIVE, session).await?, None)?;
        Ok(Artifact::from_archive(archive, Some("latest"))?)
    }

    /// Fetches an image from its registry, the deployed spec or the local builder, according to
    /// the pull policy.
    async fn fetch_image(
        &self,
        service: &Service,
        name: &String,
        platform: Option<&Platform>,
        old: Option<&Bundle>,
        session: &mut Session<'_>,
    ) -> Result<Artifact, Error> {
        let label = &service.name;
        let policy = self.policy(service);
        let tag = parse_name(name)?.tag;
        let mut failure = Failure::new(
            Exit::NotFound,
            format!("neither the cluster nor this machine has the image {name}"),
        )
        .hint("It was not pulled because pull_policy or --pull is set to never.");

        // As with Docker, `latest` always counts as missing.
        if policy == PullPolicy::Missing
            && tag != "latest"
            && let Some(artifact) = Artifact::from_deployed_spec(old, name, &tag, session).await?
        {
            return Ok(artifact);
        }

        if policy != PullPolicy::Never {
            match self.sources.fetch(name, Kind::Image, platform, session).await {
                Ok(fetched) => {
                    let tag = fetched.image.as_ref().map(|image| image.tag.clone());
                    return Ok(Artifact::new(fetched, tag.as_deref(), platform, session.output)?);
                }
                Err(Error::Failure(cause)) if self.pull != Some(PullPolicy::Always) => {
                    failure = cause;
                }
                Err(error) => return Err(error),
            }
        }

        // Don't use a local image when the registry is merely unreachable, since it may be stale.
        let is_unknown = failure.exit == Exit::NotFound;
        let find_builder = || {
            ImageBuilder::new(label, self.sources, self.builder)
                .ok()
                .filter(|builder| builder.has_image(name))
        };
        if let Some(builder) = is_unknown.then(find_builder).flatten() {
            session.output.note(format_args!("{label}: using the local image {name}"));
            let fetched = builder.export_images(name, std::slice::from_ref(name), session).await?;
            return Ok(Artifact::new(fetched, Some(&tag), platform, session.output)?);
        }

        let artifact = Artifact::from_deployed_spec(old, name, &tag, session).await?;
        if let Some(artifact) = &artifact
            && policy != PullPolicy::Never
            && !artifact.is_latest_push(name, session).await?
        {
            session
                .output
                .warning(format_args!("{label} keeps its current image: {}", failure.message));
        }
        Ok(artifact.ok_or(failure)?)
    }
}

impl Artifact {
    fn new(
        fetched: FetchedSource,
        image_tag: Option<&str>,
        platform: Option<&Platform>,
        output: &mut Output,
    ) -> Result<Artifact, Failure> {
        let mut conf = ConfOptions::default();
        conf.image.platform = platform.cloned();
        if image_tag.is_some() {
            conf.keys.name = Some(IMAGE_COMPONENT.to_owned());
            conf.image.no_default_check = true;
        }
        Artifact::from_archive(Archive::from_bundle(fetched, conf, output)?, image_tag)
    }

    fn from_archive(archive: Archive, image_tag: Option<&str>) -> Result<Artifact, Failure> {
        let conf = archive.conf.as_ref().expect("a bundle has a bundle.conf");
        let base =
            Base::read(conf, image_tag).map_err(|reason| Failure::new(Exit::Usage, reason))?;
        Ok(Artifact { archive: Rc::new(archive), base })
    }

    /// Returns whether this image is the one that was last pushed to the cluster as `name`. The
    /// cluster knows its digests even if the node that received it is lost.
    async fn is_latest_push(&self, name: &str, session: &mut Session<'_>) -> Result<bool, Error> {
        const CONTEXT: &str = "could not read the deployed image";
        let images = session.client()?.images().await?.unwrap_or_default();
        let Some(parts) = images.parts.get(&parse_name(name)?.to_string()) else {
            return Ok(false);
        };

        let file = File::open(&self.archive.path).or_fail(Exit::Failed, CONTEXT)?;
        let files = zip::Archive::open(file, Limits::default()).or_fail(Exit::Failed, CONTEXT)?;
        let mut blobs =
            files.entries().iter().filter_map(|entry| entry.path.name().parse::<Digest>().ok());
        Ok(blobs.all(|digest| parts.contains(&digest)))
    }

    /// Downloads the image or bundle that `--images-from` has selected for `service`.
    async fn from_promoted(
        service: &Service,
        image: &PromotedImage,
        source: &ImageSource,
        session: &mut Session<'_>,
    ) -> Result<Artifact, Error> {
        let spec = Bundle { bundle_id: image.bundle.clone(), ..Bundle::default() };
        let fetched = download_from(&source.client, &spec, paths::SPEC_ARCHIVE, session).await?;
        let archive = open(fetched, None)?.with_origin(source.layer_origin());
        let is_image = archive.file_name.label == IMAGE_COMPONENT;
        if !is_image && matches!(service.origin, Origin::Image(_) | Origin::Build(_)) {
            let message =
                format!("{} needs an image, but runs a bundle in the other project", service.name);
            return Err(Failure::new(Exit::Rejected, message)
                .hint("Deploy these files to that project first.")
                .into());
        }

        let tag = match &image.reference {
            Some(reference) => parse_name(reference)?.tag,
            None => "latest".to_owned(),
        };
        let Some(component) = &image.component else {
            return Ok(Artifact::from_archive(archive, is_image.then_some(tag.as_str()))?);
        };
        let fetched = extract_image(&archive, component, &tag, source.layer_origin())
            .or_fail(Exit::Failed, format_args!("could not read the image of {}", service.name))?;
        Ok(Artifact::new(fetched, Some(&tag), None, session.output)?)
    }

    /// Downloads a deployed spec's image archive from the cluster, if the spec was created
    /// from the requested image name.
    async fn from_deployed_spec(
        spec: Option<&Bundle>,
        name: &str,
        tag: &str,
        session: &mut Session<'_>,
    ) -> Result<Option<Artifact>, Error> {
        let runs_only_image = |spec: &&Bundle| {
            spec.service.as_ref().is_some_and(|service| {
                service.sidecars.is_empty() && service.image.as_deref() == Some(name)
            })
        };
        let Some(spec) = spec.filter(runs_only_image) else { return Ok(None) };
        let archive = open(download(spec, paths::SPEC_ARCHIVE, session).await?, None)?;
        Ok(Some(Artifact::from_archive(archive, Some(tag))?))
    }
}

/// Combines the images of a service and its sidecars into one archive.
fn with_sidecars(
    host: &Artifact,
    sidecars: &[(&Service, Artifact)],
    output: &mut Output,
) -> Result<Artifact, Failure> {
    const CONTEXT: &str = "could not pack the images of services that share a network";
    if sidecars.is_empty() {
        return Ok(host.clone());
    }

    let open = |artifact: &Artifact| {
        let file = File::open(&artifact.archive.path).or_fail(Exit::Failed, CONTEXT)?;
        zip::Archive::open(file, Limits::default()).or_fail(Exit::Failed, CONTEXT)
    };
    let main = open(host)?;
    let mut base = host.base.clone();
    let images =
        sidecars.iter().map(|(_, artifact)| open(artifact)).collect::<Result<Vec<_>, _>>()?;

    let mut packing =
        ArchiveBuilder::new(IMAGE_COMPONENT, ZipTime::EARLIEST).or_fail(Exit::Failed, CONTEXT)?;
    packing.add_archive(&main).or_fail(Exit::Failed, CONTEXT)?;
    for ((sidecar, image), archive) in sidecars.iter().zip(&images) {
        base.add_sidecar(sidecar, image.base.clone()).map_err(usage_error)?;
        for entry in archive.entries().iter().filter(|entry| !entry.is_dir) {
            let path = entry.path.relative_to(archive.root());
            if let Some((IMAGE_COMPONENT, path)) = path.and_then(|path| path.split_once('/')) {
                let path = format!("{}/{path}", sidecar.component_name());
                packing
                    .add_file(&path, entry.mode, archive.content(entry))
                    .or_fail(Exit::Failed, CONTEXT)?;
            }
        }
    }

    let mut archive = Archive::from_packing(&packing, IMAGE_COMPONENT, output)?;
    let artifacts = std::iter::once(host).chain(sidecars.iter().map(|(_, artifact)| artifact));
    archive.layers = artifacts.flat_map(|artifact| artifact.archive.layers.clone()).collect();
    Ok(Artifact { archive: Rc::new(archive), base })
}

/// Packs a service's settings and mounted files into a configuration archive.
fn pack_configuration(
    project: &str,
    service: &Service,
    artifact: &Artifact,
    output: &mut Output,
) -> Result<(Record, Archive), Failure> {
    let context = format!("could not pack the configuration of {}", service.name);
    let mut problems = Problems::default();
    let mut spec = build_spec(project, service, &artifact.base, &mut problems);
    report_problems(problems, output)?;

    let (files, digests) = pack_mounts(service, output).or_fail(Exit::Failed, &context)?;
    let record = Record::new(service, digests);
    record.store_in(&mut spec);
    Ok((record, Archive::from_spec(&spec, files, output)?))
}
