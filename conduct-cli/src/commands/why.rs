//! `conduct why`: explains why a service is missing instances or not receiving requests.

use conduct_api::{
    Bundle, Diagnosis, Problem, ReleaseService, ServiceAction, ServiceProgress, paths,
};
use serde_json::json;

use crate::bundles::host_sort_key;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, pluralize, sanitize, times};

/// How many of a service's latest events are searched for OOM kills.
const EVENTS_MAX: u32 = 100;

/// Explain why a service is missing instances or not receiving requests
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct why web")]
pub(crate) struct Args {
    /// Service to diagnose
    #[arg(value_name = "SERVICE")]
    service: String,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let current = session.bundle(&args.service).await?;
    let mut pending = find_pending_release(&current, session).await?;
    let queued = pending.take_if(|(_, service)| service.progress == Some(ServiceProgress::Waiting));
    let spec = match &pending {
        Some((_, service)) => session.bundle(&service.spec_id).await?,
        None => current,
    };

    let client = session.client()?;
    let mut reason = session.request(client.why(&spec.bundle_id)).await?;
    reason.nodes.sort_by_key(|node| host_sort_key(&node.host));
    reason.waits.extend(queued.as_ref().map(|(number, _)| {
        format!("queued in release {number}: waiting for the services that deploy before it")
    }));

    let problems = find_problems(&spec, &reason, session).await?;
    let id = session.id(&spec.bundle_id);
    let scale = spec.bundle_scale.as_ref().map_or(0, |desired| desired.scale);
    let scale = pending.as_ref().map_or(scale, |(_, service)| spec.scale_for(service.replicas));
    let scale = match queued {
        Some((_, service)) if scale == 0 => service.replicas,
        _ => scale,
    };
    let nodes = reason.nodes.iter();
    let nodes =
        nodes.map(|node| json!({"node": node.node, "host": node.host, "reason": node.reason}));
    let document = json!({
        "id": reason.spec_id,
        "name": spec.display_name(),
        "scale": scale,
        "ready": spec.ready_count(),
        "missing": reason.missing,
        "overall": reason.overall,
        "waits": reason.waits,
        "failingChecks": reason.failing_checks,
        "archive": reason.archive,
        "nodes": nodes.collect::<Vec<_>>(),
        "conflicts": reason.conflicts,
        "domains": reason.domains,
        "stays": reason.stays,
        "problems": problems,
        "restarts": restarts(&spec),
        "lastFailure": spec.last_failure.as_ref().map(|failure| &failure.reason),
    });

    let name = session.label(&spec.display_name());
    let subject = match pending {
        Some((number, _)) => format!("{name} of release {number}"),
        None if session.named_project.is_some() => name,
        None => format!("{name} {id}"),
    };
    let mut text = render_explanation(&subject, &spec, scale, &reason);
    text.extend(problems.iter().map(|problem| sanitize(problem) + "\n"));
    session.show(&text, &document)?;
    Ok(Exit::Done)
}

/// Describes what is wrong with instances that may well be ready.
async fn find_problems(
    spec: &Bundle,
    reason: &Diagnosis,
    session: &mut Session<'_>,
) -> Result<Vec<String>, Error> {
    let client = session.client()?;
    let (problems, events) = tokio::join!(
        client.list::<Problem>(paths::PROBLEMS),
        client.bundle_events(&spec.bundle_id, EVENTS_MAX)
    );
    let symptoms =
        problems?.into_iter().flat_map(|own| [own.cause].into_iter().chain(own.consequences));
    let own =
        symptoms.filter(|own| own.subject == spec.display_name() && own.name != "InstancesMissing");
    let mut lines = Vec::from_iter(own.map(|symptom| symptom.message));

    let events = match events {
        Err(error) if error.status() == Some(403) => Vec::new(),
        events => events?,
    };
    let kills =
        Vec::from_iter(events.iter().filter(|event| event.event.ends_with(".childOutOfMemory")));
    lines.extend(kills.last().map(|last| {
        let count = pluralize(kills.len(), "child process was", "child processes were");
        let age = times::age(&last.timestamp.to_string());
        format!("{count} OOM-killed, most recently {age} ago on {}.", last.host)
    }));
    if !reason.unresolved.is_empty() {
        let names = Vec::from_iter(reason.unresolved.iter().map(String::as_str));
        lines.push(format!("It has failed to resolve: {}", names.join(", ")));
    }
    Ok(lines)
}

/// If a deployment is replacing this service or will, returns the new release's number and the
/// service's status in that release. `conduct why` then diagnoses the new instances, because the
/// old ones are still serving.
async fn find_pending_release(
    current: &Bundle,
    session: &mut Session<'_>,
) -> Result<Option<(u64, ReleaseService)>, Error> {
    let (Some(name), Some(service)) = (session.named_project.clone(), current.service()) else {
        return Ok(None);
    };
    let Some(last) = session.project(Some(&name)).await?.releases.pop() else { return Ok(None) };
    let is_pending = |entry: &ReleaseService| {
        entry.name == service
            && match entry.progress {
                Some(ServiceProgress::Replacing) => true,
                Some(ServiceProgress::Waiting) => entry.action != ServiceAction::Keep,
                _ => false,
            }
    };
    Ok(last.services.into_iter().find(is_pending).map(|entry| (last.number, entry)))
}

pub(super) fn restarts(spec: &Bundle) -> u64 {
    spec.bundle_scale.as_ref().map_or(0, |desired| desired.nr_of_reschedules)
}

fn render_explanation(subject: &str, spec: &Bundle, scale: u32, reason: &Diagnosis) -> String {
    let mut lines = vec![match scale {
        0 => format!("{subject}  not running: no instances were requested"),
        _ => format!("{subject}  {} of {scale} ready", spec.ready_count()),
    }];

    // Several instances are often waiting for the same reason.
    let mut waits: Vec<String> =
        reason.waits.iter().chain(&reason.archive).map(|reason| sanitize(reason)).collect();
    waits.dedup();
    lines.extend(waits);
    lines.extend(reason.failing_checks.iter().map(|check| sanitize(check)));
    lines.extend(reason.stays.iter().map(|stay| {
        format!(
            "An instance remains on {}, which is drained: {}",
            sanitize(&stay.host),
            sanitize(&stay.reason)
        )
    }));

    let width = reason.nodes.iter().map(|node| node.host.chars().count()).max().unwrap_or(0);
    for node in &reason.nodes {
        lines.push(format!("  {:width$}  {}", sanitize(&node.host), sanitize(&node.reason)));
    }
    lines.extend(
        reason
            .conflicts
            .iter()
            .map(|conflict| format!("The ingress cannot route to it: {}", sanitize(conflict))),
    );
    lines.extend(reason.domains.iter().map(|problem| sanitize(problem)));
    if spec.service().is_some() && restarts(spec) > 0 {
        lines.push(format!("Restarts: {}", restarts(spec)));
        let last = spec.last_failure.iter();
        lines.extend(last.map(|failure| format!("Last failure: {}", sanitize(&failure.reason))));
    }
    lines.join("\n") + "\n"
}
