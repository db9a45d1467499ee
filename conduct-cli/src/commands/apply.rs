//! `conduct apply`

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use conduct_api::{
    LoadQuery, ProjectApply, ProjectRelease, ReleaseState, ServiceAction, ServiceApply, paths,
};
use conduct_compose::{Origin, Service, field};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::compose::{Plan, PlanOptions, Step, create_volumes, say_host_folders};
use crate::errors::Error;
use crate::projects::{addresses, domain_names};
use crate::retry::{Retries, retry};
use crate::session::Session;
use crate::wait::{End, Goal, wait};
use crate::{Exit, Failure, Table, layers, plain, releases, upload};

/// The node of a new volume reports its snapshots within a second or two.
const REPORT_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MONITOR_DEFAULT: Duration = Duration::from_secs(2);

/// Run the project of a Compose file, or bring it up to date
///
/// Services start in the order of depends_on, and unchanged ones keep running. If one fails, the whole
/// project goes back to what it was. The cluster does all that by itself: this command uploads what is
/// missing and then only watches, so Ctrl-C changes nothing.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct apply")]
pub(crate) struct Args {
    /// Return as soon as the cluster has accepted the release
    #[arg(short, long)]
    detach: bool,
    /// Leave the other services as they are if one fails
    #[arg(long)]
    no_rollback: bool,
    /// Only check the files; needs no cluster and no images
    #[arg(long)]
    check: bool,
    /// Seconds after which a service that is not ready has failed
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    wait_timeout: u32,
    /// Waiting is the default.
    #[arg(long = "wait", hide = true, conflicts_with = "detach")]
    _wait: bool,
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let files = match args.check {
        true => args.plan.read(session).await?,
        false => args.plan.read_for_cluster(session).await?,
    };
    let project = &files.project;
    if args.check {
        let names: Vec<&str> =
            project.services.iter().flat_map(Service::parts).map(|it| it.name.as_str()).collect();
        let text = format!("{} is valid: {}\n", project.name, names.join(", "));
        session.show(&text, &json!({"project": project.name, "services": names}))?;
        return Ok(Exit::Done);
    }
    let cluster = session.cluster()?;
    session.output.note(format_args!("Applying {} to cluster {}", project.name, cluster.name));
    let plan = Plan::new(project, &args.plan, session).await?;
    if is_applied(&plan) {
        for step in &plan.steps {
            session.output.note(format_args!("{}: unchanged", step.service.name));
        }
        super::cluster::warn_of_quarantine(session).await?;
        let limit = Duration::from_secs(args.wait_timeout.into());
        let unready = if args.detach { None } else { first_unready(&plan, limit, session).await? };
        let done = summary(&project.name, &plan, session).await?;
        let Some(name) = unready else { return Ok(done) };
        let why = session.command_in(&project.name, &format!("why {name}")).await;
        let failure = Failure::unfinished(format_args!("{name} is not ready."));
        return Err(failure.hint(format_args!("Details: {why}")).into());
    }
    for step in plan.steps.iter().filter(|it| !it.is_loaded) {
        let (archives, mut retries) =
            ((&*step.bundle, Some(&step.configuration)), Retries::default());
        while let Err(error) =
            upload::load(archives, LoadQuery::default(), &step.service.name, session).await
        {
            match &error {
                Error::Client(cause) if retries.waits_after(cause).await => {}
                _ => return Err(error),
            }
        }
    }
    for step in plan.steps.iter().filter(|it| it.action == ServiceAction::Replace) {
        layers::unpack((&step.service.name, &step.id), step.service.update.stops_first, session)
            .await?;
    }
    create_volumes(project, session).await?;
    let secrets = project.services.iter().flat_map(|it| &it.secrets).filter(|(_, it)| it.is_some());
    let value = |name: &str| plan.secrets.get(name).map(|it| BASE64_STANDARD.encode(it));
    let request = ProjectApply {
        services: plan.steps.iter().map(|it| (it.service.name.clone(), service(it))).collect(),
        keep: (args.plan.prune || !plan.pruned.is_empty()).then(|| {
            let present =
                plan.present.iter().flat_map(|it| &it.services).map(|it| it.name.as_str());
            let kept = present.filter(|name| !plan.pruned.iter().any(|it| it == name));
            let kept: conduct_model::SortedSet<_> = project.with_instances().chain(kept).collect();
            kept.into_iter().map(str::to_owned).collect()
        }),
        secrets: secrets.map(|(name, _)| (name.clone(), value(name))).collect(),
        no_rollback: args.no_rollback,
        deadline_ms: Some(u64::from(args.wait_timeout) * 1_000),
        commit: files.commit(),
    };
    let release: ProjectRelease =
        retry(|| cluster.client.put(paths::PROJECT, &project.name, &request)).await?;
    if args.detach {
        let text = format!("Release {} of {} is accepted.\n", release.number, project.name);
        session.show(if session.output.quiet { "" } else { &text }, &json!(release))?;
        let history = session.command_in(&project.name, "history").await;
        session.hint(format_args!("See it: {history}"));
        return Ok(Exit::Done);
    }
    for name in plan.secrets.keys() {
        session.output.note(format_args!("secret {}/{name}: new value", project.name));
    }
    releases::follow(&project.name, release, session).await?;
    plan.pruned.iter().for_each(|name| session.output.note(format_args!("{name}: removed")));
    // A script must not take the release for a failure.
    if let Err(error) = summary(&project.name, &plan, session).await {
        let error = session.explain(error).message;
        session.output.warning(format_args!(
            "the release has succeeded, but its summary is missing: {error}"
        ));
    }
    Ok(Exit::Done)
}

/// Waits for unchanged services, and names the first that stays without all its instances.
async fn first_unready(
    plan: &Plan<'_>,
    limit: Duration,
    session: &mut Session<'_>,
) -> Result<Option<String>, Error> {
    let bundles = session.bundles().await?;
    for step in plan.steps.iter().filter(|it| !it.service.is_job) {
        let Some(bundle) = bundles.iter().find(|it| it.bundle_id == step.id) else { continue };
        if bundle.started() + (bundle.completed as usize) < bundle.scale() as usize {
            let goal = Goal::Ready(bundle.scale());
            let outcome = wait(session, &step.id, Some(bundle), goal, limit).await?;
            if !matches!(outcome.end, End::Reached) {
                return Ok(Some(step.service.name.clone()));
            }
        }
    }
    Ok(None)
}

/// Whether another release would change nothing.
fn is_applied(plan: &Plan<'_>) -> bool {
    let releases = plan.present.iter().flat_map(|it| &it.releases);
    let last = releases.rev().find(|it| it.state != ReleaseState::RolledBack);
    let has = |last: &ProjectRelease, step: &Step<'_>| {
        let is_same = |it: &conduct_api::ReleaseService| {
            (&it.bundle, it.replicas) == (&step.id, step.service.replicas)
        };
        step.action == ServiceAction::Keep && last.services.iter().any(is_same)
    };
    plan.secrets.is_empty()
        && plan.pruned.is_empty()
        && last.is_some_and(|last| {
            last.state == ReleaseState::Succeeded && plan.steps.iter().all(|it| has(last, it))
        })
}

fn service(step: &Step<'_>) -> ServiceApply {
    let (service, update) = (step.service, &step.service.update);
    ServiceApply {
        bundle: step.id.clone(),
        replicas: service.replicas,
        is_job: service.is_job,
        image: match &service.origin {
            Origin::Image(name) => Some(name.clone()),
            Origin::Build(_) => Some(format!("built {}", step.bundle.file_name.digest.short())),
            Origin::LocalBundle(_) | Origin::RemoteBundle(_) => None,
        },
        changes: step.differences.clone(),
        stops_first: update.stops_first,
        parallelism: Some(match update.parallelism {
            0 if service.is_global() => u32::MAX,
            0 => service.replicas.max(1),
            some => some,
        }),
        min_ready_ms: update.monitor.unwrap_or(MONITOR_DEFAULT).max(update.delay).as_millis()
            as u64,
        // Otherwise the cluster watches a public service for longer than the file asks for.
        monitor_ms: update.monitor.map(|_| MONITOR_DEFAULT.as_millis() as u64),
    }
}

async fn summary(project: &str, plan: &Plan<'_>, session: &mut Session<'_>) -> Result<Exit, Error> {
    for name in plan.volume_names() {
        say_possible_loss(&format!("{project}/{name}"), session).await?;
    }
    say_host_folders(project, plan.steps.iter().map(|it| it.service), session).await?;
    let (client, bundles) = (session.client()?, session.bundles().await?);
    let applied = bundles.iter().filter(|it| plan.steps.iter().any(|step| step.id == it.bundle_id));
    let domains: Vec<&str> = applied.flat_map(domain_names).collect();
    if !domains.is_empty() {
        super::domain::await_certificates(&domains, session).await?;
    }
    let ingress = session.ingress(&bundles).await?;
    let mut table = Table::new(&["SERVICE", "READY", "ADDRESSES"]);
    let mut documents = Vec::new();
    for step in &plan.steps {
        let bundle = bundles.iter().find(|it| it.bundle_id == step.id).cloned().unwrap_or_default();
        let (name, replicas) = (&step.service.name, bundle.scale_for(step.service.replicas));
        let addresses = addresses(&bundle, None, &ingress);
        // Only a node knows whether the image brings a check. A file that switches it off has chosen so.
        let may_lack_check = step.action == ServiceAction::Replace
            && bundle.started() > 0
            && field(&step.service.definition, "healthcheck").is_none();
        let has_ports = !addresses.is_empty() || field(&step.service.definition, "ports").is_some();
        if has_ports || may_lack_check {
            let why = retry(|| client.why(&step.id)).await?;
            for clash in why.clashes {
                session.output.warning(format_args!("{name}: {}", plain(&clash)));
            }
            if may_lack_check && why.has_check == Some(false) {
                session.output.note(format_args!(
                    "{name}: has no health check, so a broken release can go unnoticed; add \
                     healthcheck.test to the service"
                ));
            }
        }
        let ready = match bundle.completed {
            1.. if bundle.started() == 0 => "completed".to_owned(),
            _ => format!("{} of {replicas}", bundle.started()),
        };
        table.row([name, &ready, &addresses.join(" ")]);
        step.service
            .sidecars
            .iter()
            .for_each(|it| table.row([&it.name, &ready, &addresses.join(" ")]));
        documents.push(json!({
            "id": step.id,
            "service": name,
            "action": step.action,
            "scale": replicas,
            "ready": bundle.started(),
            "completed": bundle.completed,
            "addresses": addresses,
        }));
    }
    let text = if session.output.quiet { String::new() } else { table.text() };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}

/// Says how much a volume could lose, and which copies of it no instance uses.
async fn say_possible_loss(id: &str, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, begin) = (session.client()?, Instant::now());
    let mut volume = client.volume(id).await?;
    while volume.possible_loss.is_none() && begin.elapsed() < REPORT_TIME_MAX {
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    let loss = volume.possible_loss.as_deref().unwrap_or("its node has not reported its snapshots");
    let text = plain(&format!("volume {id}: {loss}"));
    match volume.is_unprotected || volume.possible_loss.is_none() {
        true => session.output.warning(text),
        false => session.output.note(text),
    }
    for copy in &volume.other_copies {
        let text = format!("volume {id}: the unused copy {} stays on {}", copy.epoch, copy.host);
        session.output.note(plain(&text));
    }
    Ok(())
}
