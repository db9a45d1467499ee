//! `conduct up`: creates or updates a project from a Compose file.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{
    LoadQuery, PreparedRelease, ProjectApply, ProjectRelease, ReleaseState, ServiceAction,
    ServiceApply, paths,
};
use conduct_compose::{Origin, Service, field};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::compose::{
    LoadedProject, Plan, PlanOptions, Step, create_volumes, prepare_volumes, report_bind_mounts,
    warn_about_orphaned_volumes,
};
use crate::errors::Error;
use crate::projects::{addresses, domain_names, release_of};
use crate::retry::{Retries, retry};
use crate::session::Session;
use crate::wait::{Goal, WaitStatus, wait};
use crate::{Exit, Failure, Table, layers, releases, sanitize, upload};

/// How long to wait for the node that stores a new volume to report the volume's snapshot status.
/// This normally takes a second or two.
const SNAPSHOT_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Create or update a project from a Compose file
///
/// Services start in depends_on order, and unchanged services keep running. If a service fails, the
/// whole project is rolled back. The cluster drives the deployment: once the release is uploaded
/// and accepted, this command only shows progress, and Ctrl-C does not cancel it.
///
/// The command returns when the release is serving. The cluster keeps monitoring it, and rolls it
/// back if a changed service keeps crashing or the error rate of a route rises.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct up")]
pub(crate) struct Args {
    /// Return as soon as the cluster has accepted the release
    #[arg(short, long)]
    detach: bool,
    /// Do not roll back the project if the release fails
    #[arg(long)]
    no_rollback: bool,
    /// Only validate the Compose files; requires no cluster or images
    #[arg(long)]
    check: bool,
    /// Only show the changes and their consequences, like conduct diff
    #[arg(long, conflicts_with = "check")]
    dry_run: bool,
    /// Used by nodes: write the archives to the current directory instead of deploying them.
    #[arg(long, hide = true, conflicts_with_all = ["check", "dry_run"])]
    prepare: bool,
    /// Seconds to wait for a service to become ready before it is considered failed
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    wait_timeout: u32,
    /// Also wait until the release has passed monitoring (2 minutes by default); overrides --detach
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    if args.dry_run {
        return Box::pin(super::diff::show(&args.plan, session)).await.map(|_| Exit::Done);
    }
    if args.prepare {
        return Box::pin(prepare(args, session)).await;
    }

    let files = if args.check {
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

    let cluster = session.cluster()?;
    session.output.note(format_args!("Deploying {} to cluster {}", project.name, cluster.name));
    let plan = Plan::new(project, &args.plan, session).await?;
    let timeout = Duration::from_secs(args.wait_timeout.into());

    if is_up_to_date(&plan) {
        for step in &plan.steps {
            session.output.note(format_args!("{}: unchanged", step.service.name));
        }
        super::cluster::warn_if_quarantined(session).await?;

        let readiness = if args.detach && !args.wait {
            Ok(())
        } else {
            wait_for_services(&project.name, timeout, session).await
        };
        if args.wait && readiness.is_ok() {
            releases::wait_for_verdicts(&project.name, plan.current.as_ref(), None, session)
                .await?;
        }
        let exit = print_summary(&project.name, &plan, session).await?;
        return readiness.map(|()| exit);
    }

    warn_about_orphaned_volumes(&project.name, &plan, session).await?;
    for step in plan.steps.iter().filter(|step| !step.is_loaded) {
        let mut retries = Retries::default();
        while let Err(error) = upload::load(
            &step.bundle,
            Some(&step.configuration),
            LoadQuery::default(),
            &step.service.name,
            session,
        )
        .await
        {
            match &error {
                Error::Client(cause) if retries.wait_for_retry(cause).await => {}
                _ => return Err(error),
            }
        }
    }

    for step in plan.steps.iter().filter(|step| step.action == ServiceAction::Replace) {
        layers::unpack(&step.service.name, &step.id, step.service.update.stops_first, session)
            .await?;
    }
    create_volumes(project, session).await?;

    let request = project_request(args, &files, &plan);
    let release: ProjectRelease =
        retry(|| cluster.client.put(paths::PROJECT, &project.name, &request)).await?;

    if args.detach && !args.wait {
        let text = format!("Release {} of {} was accepted.\n", release.number, project.name);
        session.show(if session.output.quiet { "" } else { &text }, &json!(release))?;
        let history = session.command_in(&project.name, "history").await;
        session.hint(format_args!("Check its progress: {history}"));
        return Ok(Exit::Done);
    }

    for name in plan.secrets.keys() {
        session.output.note(format_args!("secret {}/{name}: new value", project.name));
    }
    let number = release.number;
    releases::follow(&project.name, release, session).await?;
    plan.pruned.iter().for_each(|name| session.output.note(format_args!("{name}: removed")));
    if args.wait {
        releases::wait_for_verdicts(&project.name, plan.current.as_ref(), Some(number), session)
            .await?;
    }
    let readiness = wait_for_services(&project.name, timeout, session).await;
    // The release succeeded, so a failure to print the summary must not change the exit status.
    if let Err(error) = print_summary(&project.name, &plan, session).await {
        let error = session.explain(error).message;
        session.output.warning(format_args!(
            "the release succeeded, but its summary is unavailable: {error}"
        ));
    }
    readiness.map(|()| Exit::Done)
}

/// Waits until all of a project's services have their instances. A release can succeed without
/// that, because it is not rolled back for a shortage that it did not cause.
async fn wait_for_services(
    project: &str,
    timeout: Duration,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    let services = session.project(Some(project)).await?.services;
    let bundles = session.bundles().await?;
    for service in
        services.iter().filter(|service| !service.is_job && service.policies.schedule.is_none())
    {
        let bundle = release_of(service, &bundles);
        if bundle.ready_count() + bundle.completed as usize >= bundle.scale() as usize {
            continue;
        }

        let goal = Goal::Ready(bundle.scale());
        let outcome = wait(session, &service.bundle, Some(&bundle), goal, timeout).await?;
        if !matches!(outcome.status, WaitStatus::Reached) {
            let name = sanitize(&service.name);
            let why = session.command_in(project, &format!("why {name}")).await;
            let failure = Failure::unfinished(format_args!("{name} is not ready."));
            return Err(failure.hint(format_args!("Details: {why}")).into());
        }
    }
    Ok(())
}

/// Returns whether the project already matches `plan`, so that a new release would be a no-op.
fn is_up_to_date(plan: &Plan<'_>) -> bool {
    let releases = plan.current.iter().flat_map(|project| &project.releases);
    let last = releases.rev().find(|release| release.state != ReleaseState::RolledBack);
    let is_unchanged = |last: &ProjectRelease, step: &Step<'_>| {
        let is_same = |service: &conduct_api::ReleaseService| {
            service.bundle == step.id
                && (service.replicas == step.service.replicas
                    || step.service.policies.autoscale.is_some()
                    || step.service.policies.pre_start_of.is_some())
        };
        step.action == ServiceAction::Keep && !step.recreates && last.services.iter().any(is_same)
    };

    plan.secrets.is_empty()
        && plan.pruned.is_empty()
        && last.is_some_and(|last| {
            last.state == ReleaseState::Succeeded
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
            .map(|step| (step.service.name.clone(), service_request(step)))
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
        no_rollback: args.no_rollback,
        deadline_ms: Some(u64::from(args.wait_timeout) * 1_000),
        commit: files.commit(),
        env_files: None,
        stop_timeout_seconds: None,
    }
}

/// Prints the release for the node that runs this process to carry out, or `null` if there is
/// nothing to do.
async fn prepare(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let files = args.plan.read_for_cluster(session).await?;
    let plan = Plan::new(&files.project, &args.plan, session).await?;
    let mut uploads = Vec::new();
    for step in plan.steps.iter().filter(|step| !step.is_loaded) {
        let name = &step.service.name;
        uploads.push(upload::stage(&step.bundle, Some(&step.configuration), name, session).await?);
    }

    let request = project_request(args, &files, &plan);
    let volumes = prepare_volumes(&files.project, session).await?;
    let release = (!is_up_to_date(&plan)).then_some(PreparedRelease { request, uploads, volumes });
    session.show("", &json!(release))?;
    Ok(Exit::Done)
}

fn service_request(step: &Step<'_>) -> ServiceApply {
    let service = step.service;
    let update = &step.service.update;
    ServiceApply {
        bundle: step.id.clone(),
        replicas: service.replicas,
        is_stopped: false,
        is_job: service.is_job,
        policies: service.policies.clone(),
        image: match &service.origin {
            Origin::Image(name) => Some(name.clone()),
            Origin::Build(_) => Some(format!("built {}", step.bundle.file_name.digest.short())),
            Origin::LocalBundle(_) | Origin::RemoteBundle(_) => None,
        },
        changes: step.differences.clone(),
        stops_first: update.stops_first,
        recreates: step.recreates,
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

async fn print_summary(
    project: &str,
    plan: &Plan<'_>,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    for name in plan.volume_names() {
        report_possible_loss(&format!("{project}/{name}"), session).await?;
    }
    report_bind_mounts(project, plan.steps.iter().map(|step| step.service), session).await?;

    let client = session.client()?;
    let bundles = session.bundles().await?;
    let applied =
        bundles.iter().filter(|bundle| plan.steps.iter().any(|step| step.id == bundle.bundle_id));
    let domains: Vec<&str> = applied.flat_map(domain_names).collect();
    if !domains.is_empty() {
        super::domain::wait_for_certificates(&domains, session).await?;
    }
    let ingress = session.ingress(&bundles).await?;

    let mut table = Table::new(&["SERVICE", "READY", "ADDRESSES"]);
    let mut unreachable = None;
    let mut documents = Vec::new();
    for step in &plan.steps {
        let bundle =
            bundles.iter().find(|bundle| bundle.bundle_id == step.id).cloned().unwrap_or_default();
        let name = &step.service.name;
        let replicas = if step.service.policies.autoscale.is_some() {
            bundle.scale()
        } else {
            bundle.scale_for(step.service.replicas)
        };
        let addresses = addresses(&bundle, None, &ingress);

        // Only a node knows whether the image defines a health check. Stay silent if the Compose
        // file explicitly disables it.
        let may_lack_check = step.action == ServiceAction::Replace
            && bundle.ready_count() > 0
            && field(&step.service.definition, "healthcheck").is_none();
        let has_ports = !addresses.is_empty() || field(&step.service.definition, "ports").is_some();
        if has_ports || may_lack_check || step.service.has_named_network() {
            let reason = retry(|| client.why(&step.id)).await?;
            if reason.has_closed_port && replicas > 0 {
                unreachable = Some(name);
            }
            for conflict in reason.conflicts.into_iter().chain(reason.networks) {
                session.output.warning(format_args!("{name}: {}", sanitize(&conflict)));
            }
            if may_lack_check && reason.has_check == Some(false) {
                session.output.note(format_args!(
                    "{name}: has no health check, so a broken release can go unnoticed; add \
                     healthcheck.test to the service"
                ));
            }
        }

        let ready = match bundle.completed {
            0 if step.service.policies.pre_start_of.is_some() => "skipped".to_owned(),
            _ if step.service.policies.schedule.is_some() => "scheduled".to_owned(),
            1.. if bundle.ready_count() == 0 => "completed".to_owned(),
            _ => format!("{} of {replicas}", bundle.ready_count()),
        };
        table.row([name, &ready, &addresses.join(" ")]);
        step.service
            .sidecars
            .iter()
            .for_each(|sidecar| table.row([&sidecar.name, &ready, &addresses.join(" ")]));
        documents.push(json!({
            "id": step.id,
            "service": name,
            "action": step.action,
            "scale": replicas,
            "ready": bundle.ready_count(),
            "completed": bundle.completed,
            "addresses": addresses,
        }));
    }

    let text = if session.output.quiet { String::new() } else { table.text() };
    session.show(&text, &json!(documents))?;
    if let Some(name) = unreachable {
        let message =
            format!("{name} is deployed, but one of its ports is in use by another process");
        let hint = "the port opens automatically once it is free";
        return Err(Failure::new(Exit::Failed, message).hint(hint).into());
    }
    Ok(Exit::Done)
}

/// Tells the user how much of a volume's data would be lost with its node, and which nodes still
/// hold unused copies of the volume.
async fn report_possible_loss(id: &str, session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    let started_at = Instant::now();
    let mut volume = client.volume(id).await?;
    while volume.possible_loss.is_none() && started_at.elapsed() < SNAPSHOT_REPORT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }

    let loss = volume.possible_loss.as_deref().unwrap_or("its node has not reported its snapshots");
    let text = sanitize(&format!("volume {id}: {loss}"));
    if volume.is_unprotected || volume.possible_loss.is_none() {
        session.output.warning(text);
    } else {
        session.output.note(text);
    }

    for copy in &volume.other_copies {
        let text = format!("volume {id}: unused copy {} remains on {}", copy.epoch, copy.host);
        session.output.note(sanitize(&text));
    }
    Ok(())
}
