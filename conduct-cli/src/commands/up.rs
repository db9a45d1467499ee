//! `conduct up`: creates or updates a project from a Compose file.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{
    Bundle, LAYERS_MISSING, ProjectApply, ProjectChange, ProjectRelease, ReleaseState,
    ReplicaStatus, ServiceAction, ServiceApply, ServiceProgress, Volume, VolumeReplica, paths,
};
use conduct_client::Client;
use conduct_compose::{Origin, Service, anonymous_volumes, field};
use conduct_model::{Restart, SortedMap};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::docker::{DockerProject, warn_about_empty_volumes};
use super::tree::parse_args;
use super::wait::next_exits;
use crate::compose::{
    LoadedProject, Plan, PlanOptions, Step, Watcher, clone_volumes, confirm_deletions,
    create_volumes, report_bind_mounts, service_not_found, warn_about_orphaned_volumes,
};
use crate::errors::Error;
use crate::previews::{self, PreviewOptions};
use crate::projects::{addresses, domain_names, exit_status, spec_of};
use crate::retry::retry;
use crate::session::{Session, WaitOptions};
use crate::wait::{Goal, WaitStatus, wait};
use crate::{Exit, Failure, Table, layers, pluralize, releases, upload};

/// How long to wait for the node that stores a new volume to report the volume's snapshot status.
/// This normally takes a second or two.
const SNAPSHOT_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the replicas of new volumes, so that a finished deployment is protected.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `--detach` waits for the remaining replicas once each service has started one.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_SECONDS: u32 = 300;
/// How long `--detach` waits for started containers, so that it can report an immediate exit.
const READINESS_GRACE: Duration = Duration::from_secs(3);
/// Options that conflict with waiting for a service to exit.
const UNATTENDED: [&str; 5] = ["detach", "wait", "no_wait", "no_start", "watch"];

/// Create or update a project from a Compose file
///
/// Services start in depends_on order, and unchanged services keep running. If a service fails, the
/// whole project is rolled back. The cluster drives the deployment: once the release is uploaded
/// and accepted, this command only shows progress, and Ctrl-C does not cancel it.
///
/// The command returns when the release is serving. The cluster keeps monitoring it, and rolls it
/// back if a changed service keeps crashing or the error rate of a route rises.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(after_help = "Example: conduct up")]
pub(crate) struct Args {
    /// On a first deployment, return once all containers have started, and only warn if they exit or
    /// are not ready. An update is still followed to its end
    #[arg(short, long)]
    detach: bool,
    /// Return as soon as the cluster has accepted the release
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// Create services without starting them
    #[arg(long, conflicts_with = "wait")]
    pub(super) no_start: bool,
    /// Show the logs until a service exits, then stop the services and exit with its status
    #[arg(long, conflicts_with_all = UNATTENDED)]
    abort_on_container_exit: bool,
    /// Like --abort-on-container-exit, but only if a service fails
    #[arg(long, conflicts_with_all = UNATTENDED)]
    abort_on_container_failure: bool,
    /// Like --abort-on-container-exit, but exit with the status of this service
    #[arg(long, value_name = "SERVICE", conflicts_with_all = UNATTENDED)]
    exit_code_from: Option<String>,
    /// Keep redeploying services when their files change, like conduct watch
    #[arg(short, long, conflicts_with_all = ["detach", "no_start", "check", "dry_run"])]
    watch: bool,
    /// Move the project from Docker, on this machine or another: copy its volumes while it still
    /// serves, stop it, copy the changes, and deploy. After a failure, Docker starts again
    #[arg(
        long,
        value_name = "ssh://HOST",
        num_args = 0..=1,
        default_missing_value = "",
        value_parser = parse_docker_host,
        conflicts_with_all = [
            "no_wait", "no_start", "watch", "check", "dry_run", "abort_on_container_exit",
            "abort_on_container_failure", "exit_code_from", "words", "preview",
        ]
    )]
    import_from_docker: Option<String>,
    /// Take and store a snapshot of all volumes first. Without copy-on-write, this can pause services
    #[arg(long)]
    snapshot: bool,
    /// Do not take a snapshot before a release that may migrate data
    #[arg(long, conflicts_with = "snapshot")]
    no_snapshot: bool,
    /// Do not ask before deleting many files from a volume, using a partly initialized volume, or
    /// an import. This does not approve secret commands
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    timeout: releases::StopTimeout,
    /// Do not roll back the project if the release fails
    #[arg(long)]
    no_rollback: bool,
    /// Only validate the Compose files; requires no cluster or images
    #[arg(long)]
    check: bool,
    /// Only show the changes and their consequences, like conduct diff
    #[arg(long, conflicts_with = "check")]
    dry_run: bool,
    /// Seconds to wait for a service to become ready before it is considered failed
    #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECONDS, value_parser = clap::value_parser!(u32).range(1..))]
    wait_timeout: u32,
    /// Also wait until the release has passed monitoring (2 minutes by default). With --detach,
    /// only wait until all services are ready
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    preview: PreviewOptions,
    #[command(flatten)]
    pub(super) plan: PlanOptions,
}

fn parse_docker_host(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.starts_with("ssh://") {
        Ok(text.to_owned())
    } else {
        Err("expected ssh://HOST")
    }
}

impl Args {
    pub(super) fn new(plan: &PlanOptions) -> Args {
        Args { plan: plan.clone(), wait_timeout: WAIT_SECONDS, ..Args::default() }
    }

    fn aborts(&self) -> bool {
        self.abort_on_container_exit
            || self.abort_on_container_failure
            || self.exit_code_from.is_some()
    }

    fn awaits_readiness(&self) -> bool {
        self.wait
            || self.import_from_docker.is_some()
            || !(self.detach || self.no_wait || self.aborts())
    }
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let result = Box::pin(read_and_deploy(args, session)).await;
    if result.is_err()
        && let Err(error) = Box::pin(previews::discard_new(session)).await
    {
        let reason = session.explain(error).message;
        session.output.warning(format_args!("could not remove the empty preview: {reason}"));
    }
    result
}

async fn read_and_deploy(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut args = Box::new(args.clone());
    args.plan.files.preview.clone_from(&args.preview);
    let args = &*args;
    if args.watch {
        return Box::pin(watch(args, true, session)).await;
    }
    if args.dry_run {
        return Box::pin(super::diff::show(&args.plan, session)).await.map(|_| Exit::Done);
    }

    let mut files = if args.check {
        args.plan.read(session).await?
    } else {
        args.plan.read_for_cluster(session).await?
    };
    let project = &files.project;

    if args.check {
        let names: Vec<&str> = project
            .services
            .iter()
            .flat_map(Service::with_sidecars)
            .map(|service| service.name.as_str())
            .collect();
        let text = format!("{} is valid: {}\n", project.name, names.join(", "));
        session.show(&text, &json!({"project": project.name, "services": names}))?;
        return Ok(Exit::Done);
    }

    if args.aborts() {
        // A retry that passes must not hide the failure.
        for service in &mut files.project.services {
            if args.exit_code_from.as_ref().is_none_or(|name| *name == service.name) {
                service.disable_default_restart();
            }
        }
        return Box::pin(deploy_until_exit(args, &files, session)).await;
    }
    if args.no_start {
        if args.plan.clone().clear_recreate() {
            let message = "containers can be recreated only when they start";
            return Err(Failure::new(Exit::Usage, message)
                .hint("Use that option with conduct up.")
                .into());
        }
        skip_running_services(&mut files.project, session).await?;
        if files.project.services.is_empty() && !args.plan.prune {
            return Ok(Exit::Done);
        }
    }
    let exit = match Box::pin(deploy(args, &files, session)).await {
        Err(Error::Client(error)) if error.code() == Some("unknown-spec") => {
            session.output.note("Another command has removed an uploaded service. Starting over.");
            Box::pin(deploy(args, &files, session)).await?
        }
        result => result?,
    };
    Box::pin(previews::report(&files.project, session)).await?;
    Ok(exit)
}

fn uses_interrupted_volume(plan: &Plan<'_>) -> bool {
    let names = plan.steps.iter().flat_map(|step| step.service.volumes.keys());
    let mut volumes = names.filter_map(|name| plan.volumes.0.get(name));
    volumes.any(|volume| volume.is_interrupted && volume.copy.is_some())
}

async fn deploy(
    args: &Args,
    files: &LoadedProject,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let project = &files.project;
    let cluster = session.cluster()?;
    session.output.note(format_args!("Deploying {} to cluster {}", project.name, cluster.name));
    session.output.hides_transfers = args.plan.quiet_pull;
    if let Some(source) = &args.preview.secrets_from {
        Box::pin(previews::copy_secrets(project, source, session)).await?;
    }
    if let Some(source) = &args.preview.data_from {
        let secrets_from = args.preview.secrets_from.as_deref();
        Box::pin(clone_volumes(project, source, secrets_from, session)).await?;
    }
    let mut plan = Plan::new(project, &args.plan, session).await?;
    let awaits_verdict = args.wait && !args.detach;
    if let Err(mismatch) = files.check_env_files(plan.current.as_ref()) {
        session.output.warning(mismatch.message);
    }

    let docker = match &args.import_from_docker {
        Some(host) => {
            Box::pin(DockerProject::find(host, project, &plan, args.yes, session)).await?
        }
        None => None,
    };
    if docker.is_none() && is_up_to_date(&plan, files) {
        for step in &plan.steps {
            session.output.note(format_args!("{}: unchanged", step.service.name));
        }
        super::cluster::warn_if_quarantined(session).await?;

        let readiness = wait_for_services(&project.name, &plan, args, session).await;
        if awaits_verdict && readiness.is_ok() {
            releases::wait_for_verdicts(&project.name, plan.current.as_ref(), None, session)
                .await?;
        }
        let exit = print_summary(&project.name, &plan, session).await?;
        readiness?;
        return wait_for_sizes(&project.name, &plan, args, session).await.map(|()| exit);
    }

    warn_about_orphaned_volumes(&project.name, &plan, session);
    confirm_deletions(&project.name, &plan.deletions, args.yes, session).await?;
    if uses_interrupted_volume(&plan) {
        session.confirm(args.yes, "This deployment uses a volume that may hold partial data.")?;
    }
    match Box::pin(load_and_unpack(&plan, session)).await {
        Err(Error::Client(error)) if error.code() == Some(LAYERS_MISSING) => {
            session.output.note("The cluster has lost an image layer. Transferring it again.");
            // A build exports only the layers that the cluster lacks, so the plan is outdated.
            plan = Plan::new(project, &args.plan, session).await?;
            Box::pin(load_and_unpack(&plan, session)).await?;
        }
        result => result?,
    }

    let number = if let Some(docker) = &docker {
        Box::pin(move_from_docker(docker, args, files, &mut plan, session)).await?
    } else {
        warn_about_empty_volumes(project, &plan, session).await;
        create_volumes(project, session).await?;
        Box::pin(submit(args, files, &plan, session)).await?
    };
    if args.no_wait || args.aborts() {
        return Ok(Exit::Done);
    }
    plan.pruned.iter().for_each(|name| session.output.note(format_args!("{name}: removed")));
    if awaits_verdict {
        releases::wait_for_verdicts(&project.name, plan.current.as_ref(), Some(number), session)
            .await?;
    }
    if args.no_start {
        session.show("", &json!([]))?;
        return Ok(Exit::Done);
    }
    let readiness = wait_for_services(&project.name, &plan, args, session).await;
    // The release succeeded, so a failed request for the summary must not change the exit status.
    let summary = async {
        super::cluster::warn_if_quarantined(session).await?;
        print_summary(&project.name, &plan, session).await
    };
    if let Err(error) = summary.await {
        if matches!(&error, Error::Failure(failure) if failure.exit != Exit::Done) {
            return Err(error);
        }
        let error = session.explain(error).message;
        session.output.warning(format_args!(
            "the release succeeded, but its summary is unavailable: {error}"
        ));
    }
    readiness?;
    wait_for_sizes(&project.name, &plan, args, session).await.map(|()| Exit::Done)
}

/// Requests the release, follows its deployment as far as `args` asks, and returns its number.
async fn submit(
    args: &Args,
    files: &LoadedProject,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<u64, Error> {
    let project = &files.project;
    let client = session.client()?;
    let request = project_request(args, files, plan);
    let release: ProjectRelease =
        retry(|| client.put(paths::PROJECT, &project.name, &request)).await?;

    if args.no_wait {
        let text = format!("Release {} of {} was accepted.\n", release.number, project.name);
        session.report(&text, &json!(release))?;
        let history = session.command_in(&project.name, "history").await;
        session.hint(format_args!("Check its progress: {history}"));
        return Ok(release.number);
    }

    for name in plan.secrets.keys() {
        session.output.note(format_args!("secret {}/{name}: new value", project.name));
    }
    for name in plan.generated_secrets.keys() {
        session.output.note(format_args!("secret {}/{name}: generated", project.name));
    }
    let number = release.number;
    if args.aborts() || release.is_first && !args.awaits_readiness() {
        follow_until_started(&project.name, release, plan, session).await?;
    } else {
        releases::follow(&project.name, release, session).await?;
    }
    Ok(number)
}

/// Imports the volumes and deploys the release. If either fails, Docker serves the project again.
async fn move_from_docker<'p>(
    docker: &DockerProject,
    args: &Args,
    files: &'p LoadedProject,
    plan: &mut Plan<'p>,
    session: &mut Session<'_>,
) -> Result<u64, Error> {
    let project = &files.project;
    let guard = docker.import(session).await?;
    // The plan has the files of mounted directories as they were while Docker still wrote to them.
    if project
        .services
        .iter()
        .flat_map(|service| service.volumes.values())
        .any(|volume| volume.seed.is_some())
    {
        *plan = Plan::new(project, &args.plan, session).await?;
        load_and_unpack(plan, session).await?;
    }
    create_volumes(project, session).await?;
    guard.cut_over()?;

    let mut result = submit(args, files, plan, session).await;
    if result.is_ok() {
        session.hint("Keep Docker from starting the project again: docker compose down");
    } else if let Err(error) = docker.resume(session).await {
        let reason = session.explain(error).message;
        session.output.warning(format_args!("the project stays stopped on Docker: {reason}"));
    } else if let Err(Error::Failure(failure)) = &mut result {
        failure.hints = vec!["Docker serves the project again.".to_owned()];
    }
    result
}

/// Loads the services that the cluster lacks, unpacks the images that replace running ones, and
/// checks those that start anew.
async fn load_and_unpack(plan: &Plan<'_>, session: &mut Session<'_>) -> Result<(), Error> {
    for step in plan.steps.iter().filter(|step| !step.is_loaded) {
        upload::load_with_retries(&step.archive, &step.configuration, &step.service.name, session)
            .await?;
    }

    let starting = plan.steps.iter().filter(|step| match step.action {
        ServiceAction::Create | ServiceAction::Replace => true,
        ServiceAction::Scale | ServiceAction::Retry => step.old_instances.is_empty(),
        ServiceAction::Update | ServiceAction::Keep => false,
    });
    let images =
        starting.map(|step| (&*step.service.name, &*step.id, step.service.update.stops_first));
    layers::unpack(images.collect(), session).await
}

/// Follows a release that cannot be rolled back, until every container has been started. As in
/// Docker, what a container does after that is not an error.
async fn follow_until_started(
    project: &str,
    release: ProjectRelease,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let started = async {
        let mut queued_since = Instant::now();
        loop {
            let state = start_state(project, plan, &client).await;
            let had_started = state == StartState::Started;
            if state != StartState::Queued {
                queued_since = Instant::now();
            }
            sleep(if had_started { READINESS_GRACE } else { POLL_INTERVAL }).await;
            if queued_since.elapsed() >= QUEUE_TIMEOUT
                || had_started && start_state(project, plan, &client).await == StartState::Started
            {
                break state;
            }
        }
    };
    let result = tokio::select! {
        result = Box::pin(releases::follow(project, release, session)) => result.map(drop),
        state = started => {
            if state == StartState::Queued {
                session.output.warning(
                    "some replicas have not started yet: each waits until the previous one is ready",
                );
            }
            Ok(())
        }
    };

    let failure = match result {
        Err(Error::Failure(failure)) if failure.exit == Exit::Failed => failure,
        result => return result,
    };

    // The release can fail while other services are still starting.
    let deadline = Instant::now() + Duration::from_secs(WAIT_SECONDS.into());
    loop {
        match start_state(project, plan, &client).await {
            StartState::Started => break,
            StartState::Starting | StartState::Queued if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
            }
            _ => return Err(failure.into()),
        }
    }
    session.output.warning(failure.to_string().trim_start_matches("error: ").trim_end());
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StartState {
    Blocked,
    Starting,
    /// The remaining replicas wait for a running one to become ready.
    Queued,
    Started,
}

/// Returns the state of the service that is furthest from having started all its containers.
async fn start_state(project: &str, plan: &Plan<'_>, client: &Client) -> StartState {
    // Following the release reports connection errors.
    let Ok(Some(current)) = client.project(project).await else { return StartState::Blocked };
    let Ok(specs) = client.bundles().await else { return StartState::Blocked };

    let requested = plan.steps.iter().filter(|step| step.service.replicas > 0);
    let states = requested.map(|step| {
        // Until the release gets to an unchanged service, its status is that of an earlier run.
        let mut planned = current.releases.last().into_iter().flat_map(|last| &last.services);
        let progress =
            planned.find(|entry| entry.spec_id == step.id).and_then(|entry| entry.progress);
        if (step.recreates || step.reruns || step.action == ServiceAction::Retry)
            && progress == Some(ServiceProgress::Waiting)
        {
            return StartState::Starting;
        }

        let Some(spec) = specs.iter().find(|spec| spec.bundle_id == step.id) else {
            return StartState::Blocked;
        };
        let mut instances = spec.bundle_executions.iter();
        let has_old = instances
            .any(|instance| step.old_instances.iter().any(|old| old.instance == instance.instance));
        if !(has_old && step.recreates) || step.service.is_job {
            start_state_of(spec)
        } else if current
            .services
            .iter()
            .any(|service| service.state == conduct_api::ServiceState::Updating)
        {
            StartState::Starting
        } else {
            StartState::Blocked
        }
    });
    states.min().unwrap_or(StartState::Started)
}

fn start_state_of(spec: &Bundle) -> StartState {
    // An instance is listed while its container is still being created.
    let instances = &spec.bundle_executions;
    let running = instances.iter().filter(|instance| instance.pid.is_some()).count() as u32;
    match &spec.last_failure {
        _ if spec.scale() == 0 => StartState::Blocked,
        None if instances.len() as u32 > running => StartState::Starting,
        Some(failure) if failure.exit_status.is_some() || running >= spec.scale() => {
            StartState::Started
        }
        None if running + spec.completed >= spec.scale() => StartState::Started,
        None if !spec.has_error && running > 0 => StartState::Queued,
        None if !spec.has_error => StartState::Starting,
        _ => StartState::Blocked,
    }
}

/// Deploys the services, shows their logs until one exits, and stops them.
async fn deploy_until_exit(
    args: &Args,
    files: &LoadedProject,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    const INTERRUPTED: u8 = 130;
    const TERMINATED: u8 = 143;

    let project = &files.project;
    let started = project.services.iter().filter(|service| service.replicas > 0);
    let names: Vec<String> = started.map(|service| service.name.clone()).collect();
    let chosen = args.exit_code_from.as_deref();
    if let Some(name) = chosen.filter(|name| names.iter().all(|other| other != name)) {
        return Err(service_not_found(&project.name, name, names.iter().map(String::as_str)).into());
    }
    if names.is_empty() {
        return Err(Failure::new(Exit::Usage, "no service has replicas, so none can exit").into());
    }
    session.options.project = Some(project.name.clone());
    Box::pin(deploy(args, files, session)).await?;

    // A job that other services wait for is expected to exit.
    let is_dependency =
        |name: &str| project.services.iter().any(|service| service.depends_on.contains(name));
    let is_awaited = |name: &str, status: u8| {
        status != 0
            || chosen == Some(name)
            || !args.abort_on_container_failure && !is_dependency(name)
    };
    let client = session.client()?;
    let exits = async {
        let exits = next_exits(&client, &project.name, &names, is_awaited).await?;
        let worst = exits.iter().map(|(_, status)| *status).max().unwrap_or(0);
        let status_of =
            |name: &str| exits.iter().find(|exit| exit.0 == name).map_or(TERMINATED, |exit| exit.1);
        Ok::<_, Error>(chosen.map_or(worst, status_of))
    };
    let words = ["--follow", "--tail=all"].into_iter().chain(names.iter().map(String::as_str));
    let logs = parse_args(&Vec::from_iter(words))?;
    let mut status = Ok(INTERRUPTED);
    let shown = Box::pin(super::logs::show(&logs, async { status = exits.await }, session)).await;

    let stop =
        ProjectChange::Stop { services: names.clone(), stop_timeout_seconds: args.timeout.seconds };
    let wait = WaitOptions { wait_timeout: WAIT_SECONDS, no_wait: false };
    releases::change(&project.name, &stop, &args.timeout.extend(&wait), session).await?;
    shown.and(status).map(Exit::Remote)
}

/// Leaves out the services that `--no-start` would stop.
async fn skip_running_services(
    project: &mut conduct_compose::Project,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let deployed = session.client()?.project(&project.name).await?.unwrap_or_default().services;
    let is_started = |name: &str| {
        deployed
            .iter()
            .any(|old| old.name == name && old.state != conduct_api::ServiceState::Stopped)
    };
    for service in project.services.extract_if(.., |service| is_started(&service.name)) {
        session
            .output
            .note(format_args!("{}: already started; conduct up updates it", service.name));
    }

    if let Some(name) =
        project.services.iter().find_map(|service| service.policies.pre_start_of.as_ref())
    {
        let message = format!("{name} has pre_start steps, which conduct start would skip");
        return Err(Failure::new(Exit::Usage, message).hint("Deploy it: conduct up").into());
    }
    Ok(())
}

/// Redeploys services whenever their files change, until it is interrupted.
pub(super) async fn watch(
    args: &Args,
    deploys_first: bool,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let files = args.plan.read_for_cluster(session).await?;
    let mut watcher = Watcher::new(&files, session.output)?;
    if deploys_first {
        Box::pin(deploy(args, &files, session)).await?;
    }

    let mut args = args.clone();
    args.plan.clear_recreate();
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        session.output.note("Watching for changes. Press Ctrl-C to stop.");
        args.plan.only = tokio::select! {
            changed = watcher.next_change() => changed?,
            _ = &mut interrupted => return Ok(Exit::Done),
        };
        let result = match args.plan.read_for_cluster(session).await {
            Ok(files) => Box::pin(deploy(&args, &files, session)).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let failure = session.explain(error);
            session.output.failure(&failure);
        }
    }
}

/// Waits until the services in `plan` have their instances. A release can succeed without
/// that, because it is not rolled back for a shortage that it did not cause.
async fn wait_for_services(
    project: &str,
    plan: &Plan<'_>,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let mut services = session.project(Some(project)).await?.services;
    services.retain(|service| plan.steps.iter().any(|step| step.service.name == service.name));
    let specs = session.bundles().await?;
    for service in
        services.iter().filter(|service| !service.is_job && service.policies.schedule.is_none())
    {
        let spec = spec_of(service, &specs);
        if spec.ready_count() + spec.completed as usize >= spec.scale() as usize {
            continue;
        }

        if !args.awaits_readiness() {
            let state = exit_status(&spec).map_or_else(
                || "is not ready yet".to_owned(),
                |status| format!("exited with status {status}"),
            );
            session.output.warning(format_args!("{} {state}", service.name));
            continue;
        }

        let timeout = Duration::from_secs(args.wait_timeout.into());
        let goal = Goal::Ready(spec.scale());
        let outcome = wait(session, &service.spec_id, Some(&spec), goal, timeout).await?;
        if !matches!(outcome.status, WaitStatus::Reached) {
            let name = &service.name;
            let why = session.command_in(project, &format!("why {name}")).await;
            let failure = Failure::unfinished(format_args!("{name} is not ready."));
            return Err(failure.hint(format_args!("Details: {why}")).into());
        }
    }
    Ok(())
}

/// Returns whether the project already matches `plan`, so that a new release would be a no-op.
fn is_up_to_date(plan: &Plan<'_>, files: &LoadedProject) -> bool {
    let releases = plan.current.iter().flat_map(|project| &project.releases);
    let last = releases.rev().find(|release| release.state != ReleaseState::RolledBack);
    let is_unchanged = |last: &ProjectRelease, step: &Step<'_>| {
        let is_same = |service: &conduct_api::ReleaseService| {
            service.spec_id == step.id
                && (service.replicas == step.service.replicas
                    || step.service.policies.autoscale.is_some()
                    || step.service.policies.pre_start_of.is_some())
        };
        step.action == ServiceAction::Keep
            && !step.recreates
            && !step.reruns
            && last.services.iter().any(is_same)
    };

    plan.secrets.is_empty()
        && plan.generated_secrets.is_empty()
        && plan.pruned.is_empty()
        && last.is_some_and(|last| {
            last.state == ReleaseState::Succeeded
                && last.env_files == files.env_files
                && plan.steps.iter().all(|step| is_unchanged(last, step))
        })
}

fn project_request(args: &Args, files: &LoadedProject, plan: &Plan<'_>) -> ProjectApply {
    let project = &files.project;
    let secrets = project
        .services
        .iter()
        .flat_map(|service| &service.secrets)
        .filter(|(_, source)| source.is_some());
    let value = |name: &str| plan.secrets.get(name).map(|bytes| BASE64_STANDARD.encode(bytes));
    ProjectApply {
        services: plan
            .steps
            .iter()
            .map(|step| (step.service.name.clone(), service_request(step, args)))
            .collect(),
        keep: (args.plan.prune || !plan.pruned.is_empty()).then(|| {
            let deployed = plan
                .current
                .iter()
                .flat_map(|current| &current.services)
                .map(|service| service.name.as_str());
            let kept = deployed.filter(|name| !plan.pruned.iter().any(|pruned| pruned == name));
            let kept: conduct_model::SortedSet<_> =
                project.non_sidecar_names().chain(kept).collect();
            kept.into_iter().map(str::to_owned).collect()
        }),
        secrets: secrets.map(|(name, _)| (name.clone(), value(name))).collect(),
        generated_secrets: plan.generated_secrets.clone(),
        no_rollback: args.no_rollback || args.aborts(),
        deadline_ms: Some(u64::from(args.wait_timeout) * 1_000),
        commit: files.dir.as_deref().and_then(crate::git::commit),
        env_files: Some(files.env_files.clone()),
        stop_timeout_seconds: args.timeout.seconds,
        snapshot: (args.snapshot || args.no_snapshot).then_some(args.snapshot),
    }
}

fn service_request(step: &Step<'_>, args: &Args) -> ServiceApply {
    let service = step.service;
    let update = &step.service.update;
    ServiceApply {
        spec_id: step.id.clone(),
        replicas: service.replicas,
        is_stopped: args.no_start,
        is_job: service.is_job,
        policies: service.policies.clone(),
        image: match &service.origin {
            Origin::Image(_) | Origin::Build(_) => service
                .image_reference()
                .or_else(|| Some(format!("built {}", step.archive.file_name.digest.short()))),
            Origin::LocalBundle(_) | Origin::RemoteBundle(_) => None,
        },
        changes: step.differences.clone(),
        stops_first: update.stops_first,
        recreates: step.recreates,
        reruns: step.reruns,
        renews_anonymous_volumes: step.renews_volumes,
        parallelism: Some(match update.parallelism {
            0 if service.is_global() => u32::MAX,
            0 => service.replicas.max(1),
            parallelism => parallelism,
        }),
        min_ready_ms: update.delay.as_millis() as u64,
        monitor_ms: update.monitor.map(|period| period.as_millis() as u64),
    }
}

/// Waits until each volume has its declared size. A release succeeds without that, because a volume
/// is resized while its services run.
async fn wait_for_sizes(
    project: &str,
    plan: &Plan<'_>,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let client = session.client()?;
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.into());
    let services = plan.steps.iter().map(|step| step.service);
    let running =
        services.filter(|service| service.replicas > 0 && service.policies.schedule.is_none());
    for (name, declared) in SortedMap::from_iter(running.flat_map(|service| &service.volumes)) {
        let Some(size) = declared.size_bytes else { continue };
        let id = format!("{project}/{name}");
        let mut volume = retry(|| client.volume(&id)).await?;
        while volume.size_bytes < Some(size) && resize_failure(&volume).is_none() {
            if args.no_wait {
                return Ok(());
            } else if Instant::now() > deadline {
                return Err(Failure::new(Exit::Timeout, format!("{id} is not resized yet")).into());
            }
            session.output.status(format_args!("volume {id}: resizing"));
            sleep(POLL_INTERVAL).await;
            volume = retry(|| client.volume(&id)).await?;
        }

        let resize = session.command(&format!("volume resize {id} {size}"));
        if volume.size_bytes > Some(size) {
            let text =
                format!("volume {id}: a deployment never lowers its size. To do so: {resize}");
            session.output.warning(text);
        } else if volume.size_bytes < Some(size)
            && let Some(reason) = resize_failure(&volume)
        {
            let hint = format!("The release is running without the new size. To retry: {resize}");
            return Err(Failure::new(Exit::Failed, reason).hint(hint).into());
        }
    }
    Ok(())
}

/// Returns a volume's last failure, unless its state may hide a resize that is still in progress.
fn resize_failure(volume: &Volume) -> Option<&str> {
    let is_settled = ["ready", "degraded", "full"].contains(&volume.state.as_str());
    if is_settled { volume.failure.as_deref() } else { None }
}

async fn print_summary(
    project: &str,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    report_volumes(project, plan, session).await?;
    report_bind_mounts(project, plan.steps.iter().map(|step| step.service), session).await?;

    let client = session.client()?;
    let specs = session.bundles().await?;
    let applied =
        specs.iter().filter(|spec| plan.steps.iter().any(|step| step.id == spec.bundle_id));
    let domains: Vec<&str> = applied.flat_map(domain_names).collect();
    if !domains.is_empty() {
        super::domain::wait_for_certificates(&domains, session).await?;
    }
    let ingress = session.ingress(&specs).await?;

    let mut table = Table::new(&["SERVICE", "READY", "ADDRESSES"]);
    let mut unreachable = None;
    let mut documents = Vec::new();
    for step in &plan.steps {
        // A later release may have replaced the service meanwhile.
        let versions = crate::projects::specs_of(project, &step.service.name, &specs);
        let spec = versions.max_by_key(|spec| (spec.scale() > 0, spec.bundle_id == step.id));
        let spec = spec.cloned().unwrap_or_default();
        let name = &step.service.name;
        // An autoscaler or another user may have changed the count since the plan was made.
        let replicas = if step.service.is_global() {
            spec.scale_for(step.service.replicas)
        } else {
            spec.scale()
        };
        let addresses = addresses(&spec, None, &ingress);

        if replicas > spec.completed && !step.service.is_job && !step.service.is_global() {
            report_failover_limits(step, session)?;
        }
        if step.keeps_volumes {
            warn_about_moved_instances(step, &spec, session);
        }

        let has_closed_port = report_diagnosis(step, &spec, &addresses, session).await?;
        if has_closed_port && replicas > 0 {
            unreachable = Some(name);
        }

        explain_default_restart(step, &spec, session);

        let ready = describe_readiness(step, &spec, replicas);
        table.row([name, &ready, &addresses.join(" ")]);
        for sidecar in &step.service.sidecars {
            let exited = retry(|| client.why(&step.id)).await?.exited_sidecars;
            let suffix = format!("/{}", sidecar.component_name());
            let state = exited.iter().find(|(key, _)| key.ends_with(&suffix));
            if let Some((_, state)) = state.filter(|(_, state)| *state != "completed") {
                let sidecar = &sidecar.name;
                session.output.warning(format!("{sidecar}: {state}; see conduct logs {sidecar}"));
            }
            table.row([&sidecar.name, state.map_or(&ready, |entry| entry.1), &addresses.join(" ")]);
        }
        documents.push(json!({
            "id": step.id,
            "service": name,
            "action": step.action,
            "scale": replicas,
            "ready": spec.ready_count(),
            "completed": spec.completed,
            "addresses": addresses,
        }));
    }

    session.report(&table.text(), &json!(documents))?;
    if let Some(name) = unreachable {
        let message =
            format!("{name} is deployed, but one of its ports is in use by another process");
        let hint = "the port opens automatically once it is free";
        return Err(Failure::new(Exit::Failed, message).hint(hint).into());
    }
    Ok(Exit::Done)
}

/// Waits until the project's volumes are protected, and reports those that are not.
async fn report_volumes(
    project: &str,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let resync_deadline = Instant::now() + RESYNC_TIMEOUT;
    let mut still_at_risk = Vec::new();
    for name in plan.volume_names() {
        let id = format!("{project}/{name}");
        let volume = wait_for_protection(&id, resync_deadline, session).await?;
        let old_loss = plan.volumes.0.get(name).and_then(|old| old.possible_loss.as_ref());
        if old_loss.is_none() || old_loss != volume.possible_loss.as_ref() {
            report_possible_loss(&volume, session);
        } else if is_at_risk(&volume) {
            still_at_risk.push(id);
        }
        for copy in &volume.other_copies {
            let text = format!("unused copy {} remains on {}", copy.epoch, copy.host);
            session.output.note(format!("volume {}: {text}", volume.id));
        }
    }
    if let Some(first) = still_at_risk.first() {
        let show = session.command(&format!("volume show {first}"));
        let volumes = pluralize(still_at_risk.len(), "volume is", "volumes are");
        session.output.warning(format!("{volumes} not fully protected; see {show}"));
    }
    Ok(())
}

fn explain_default_restart(step: &Step<'_>, spec: &Bundle, session: &mut Session<'_>) {
    let name = &step.service.name;
    let has_policy = ["restart", "deploy.restart_policy"]
        .iter()
        .any(|key| step.service.definition.at(key).is_some());
    if spec.last_failure.is_some()
        && spec.completed == 0
        && step.service.replicas > 0
        && !step.service.is_job
        && !has_policy
    {
        session.output.note(format_args!(
            "{name}: restarted after a failure; set restart: \"no\" for Docker's default"
        ));
    }
}

fn describe_readiness(step: &Step<'_>, spec: &Bundle, replicas: u32) -> String {
    match spec.completed {
        0 if step.service.policies.pre_start_of.is_some() => "skipped".to_owned(),
        _ if step.service.policies.schedule.is_some() => "scheduled".to_owned(),
        1.. if spec.ready_count() == 0 && spec.has_error => "failed".to_owned(),
        1.. if spec.ready_count() == 0 => "completed".to_owned(),
        _ => format!("{} of {replicas}", spec.ready_count()),
    }
}

/// Reports conflicts and a missing health check. Returns whether another process uses a port of the
/// service.
async fn report_diagnosis(
    step: &Step<'_>,
    spec: &Bundle,
    addresses: &[String],
    session: &mut Session<'_>,
) -> Result<bool, Error> {
    // Only a node knows whether the image defines a health check. Stay silent if the Compose file
    // explicitly disables it.
    let may_lack_check = step.action == ServiceAction::Replace
        && spec.ready_count() > 0
        && field(&step.service.definition, "healthcheck").is_none();
    let has_ports = !addresses.is_empty() || field(&step.service.definition, "ports").is_some();
    if !(has_ports || may_lack_check || step.service.has_named_network()) {
        return Ok(false);
    }

    let name = &step.service.name;
    let client = session.client()?;
    let reason = retry(|| client.why(&step.id)).await?;
    for conflict in reason.conflicts.into_iter().chain(reason.networks) {
        session.output.warning(format_args!("{name}: {conflict}"));
    }
    if may_lack_check && reason.has_check == Some(false) {
        session.output.note(format_args!(
            "{name}: has no health check, so a broken release can go unnoticed; add \
             healthcheck.test to the service"
        ));
    }
    Ok(reason.has_closed_port)
}

/// Warns about each instance that has left its anonymous volumes behind on another node.
fn warn_about_moved_instances(step: &Step<'_>, spec: &Bundle, session: &mut Session<'_>) {
    let name = &step.service.name;
    for old in &step.old_instances {
        let mut instances = spec.bundle_executions.iter();
        if let Some(new) = instances.find(|new| new.replica == old.replica && new.node != old.node)
        {
            session.output.warning(format!(
                "{name} moved to {}, but the data in its anonymous volumes is still on {}",
                new.host, old.host
            ));
        }
    }
}

/// Tells the user what a service loses with its node, even if its named volumes are replicated.
fn report_failover_limits(step: &Step<'_>, session: &mut Session<'_>) -> Result<(), Error> {
    let name = &step.service.name;
    let spec = step.configuration.read_spec()?;
    if spec.restart == Restart::Never {
        session.output.note(format_args!(
            "{name}: if its node is lost, it is not replaced, because it has restart: \"no\""
        ));
    }

    let paths = anonymous_volumes(&spec).join(", ");
    if !paths.is_empty() {
        session.output.note(format!(
            "{name}: if its node is lost, it loses the data in {paths}; to keep it, use a named volume"
        ));
    }
    Ok(())
}

/// Returns a volume once its node has reported its snapshots and its replica is in sync, or after a
/// timeout.
async fn wait_for_protection(
    id: &str,
    resync_deadline: Instant,
    session: &mut Session<'_>,
) -> Result<Volume, Error> {
    let client = session.client()?;
    let started_at = Instant::now();
    let mut volume = client.volume(id).await?;
    while volume.possible_loss.is_none() && started_at.elapsed() < SNAPSHOT_REPORT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }

    let is_syncing = |replica: &VolumeReplica| {
        matches!(replica.status, ReplicaStatus::Resyncing | ReplicaStatus::Outdated)
    };
    while let Some(replica) = volume.replica.clone().filter(is_syncing)
        && Instant::now() < resync_deadline
    {
        session.output.status(format_args!("volume {id}: waiting for its replica ({replica})"));
        sleep(POLL_INTERVAL).await;
        volume = retry(|| client.volume(id)).await?;
    }
    Ok(volume)
}

fn is_at_risk(volume: &Volume) -> bool {
    volume.is_unprotected || volume.state == "degraded" || volume.possible_loss.is_none()
}

/// Tells the user how much of a volume's data would be lost with its node.
fn report_possible_loss(volume: &Volume, session: &mut Session<'_>) {
    let loss = volume.possible_loss.as_deref().unwrap_or("its node has not reported its snapshots");
    let text = format!("volume {}: {loss}", volume.id);
    if is_at_risk(volume) {
        session.output.warning(text);
    } else {
        session.output.note(text);
    }
}
