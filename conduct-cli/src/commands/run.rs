//! `conduct run`: start a bundle, or change its number of instances.

use conduct_api::{Accepted, Bundle, EventLine, LogQuery, LogStream, Why};
use conduct_client::ApiVersion;
use conduct_model::SortedSet;
use serde_json::json;

use crate::bundles::{by_address, instances};
use crate::errors::Error;
use crate::job::{self, JobOptions};
use crate::session::{Session, WaitOptions};
use crate::wait::{End, Goal, Outcome, wait};
use crate::{Exit, Failure, plain, seconds};

/// Of the output of an instance that failed.
const SHOWN_LINES: usize = 5;
const EVENTS_MAX: u32 = 100;

/// Run a job with --once; or start what conduct load has loaded
///
/// A job of a service has the image, variables, secrets and mounted files of that service, as the Compose
/// file in this folder has them; without a file, as the cluster runs it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct run --once web -- ./manage.py migrate")]
pub(crate) struct Args {
    /// With --once a service, or an image or file as for conduct load; else the name or id of what was loaded
    #[arg(value_name = "SERVICE")]
    bundle: String,
    #[command(flatten)]
    options: StartOptions,
    #[command(flatten)]
    job: JobOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct StartOptions {
    /// Number of instances [default: 1]
    #[arg(long, value_name = "NUMBER")]
    pub scale: Option<u32>,
    /// Use only nodes where this service runs
    #[arg(long, value_name = "SERVICE")]
    affinity: Option<String>,
    /// Take its service names, paths and ports from others; needs the role admin
    #[arg(long)]
    take_over: bool,
    #[command(flatten)]
    pub wait: WaitOptions,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, hide = true)]
    utc: bool,
}

impl StartOptions {
    pub(super) fn check(&self, session: &mut Session<'_>) -> Result<(), Error> {
        if self.affinity.is_some() && session.cluster()?.api == ApiVersion::One {
            return Err(
                Failure::new(Exit::Usage, "--affinity needs version 2 of the control API").into()
            );
        }
        Ok(())
    }
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    if args.job.is_job() {
        return job::run(&args.bundle, &args.job, &args.options.wait, session).await;
    }
    args.options.check(session)?;
    let bundle = session.bundle(&args.bundle).await?;
    // With Docker Compose these words run a job. Here they would scale the service to one instance.
    if session.named_project.is_some() && args.options.scale.is_none() {
        let name = plain(&args.bundle);
        return Err(Failure::new(
            Exit::Usage,
            format_args!("{name} is a service; say what to do with it"),
        )
        .hint(format_args!(
            "Run a job: {} -- COMMAND",
            session.command(&format!("run --once {name}"))
        ))
        .hint(format_args!("Start it: {}", session.command(&format!("start {name}"))))
        .into());
    }
    start(&bundle, &args.options, session).await
}

pub(super) async fn start(
    bundle: &Bundle,
    options: &StartOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let affinity = match &options.affinity {
        Some(reference) => Some(session.bundle(reference).await?.bundle_id),
        None => None,
    };
    let instances = options.scale.unwrap_or(1);
    scale(session, bundle, instances, affinity.as_deref(), options.take_over, &options.wait).await
}

/// Changes the number of instances; 0 stops the bundle.
pub(crate) async fn scale(
    session: &mut Session<'_>,
    before: &Bundle,
    scale: u32,
    affinity: Option<&str>,
    take_over: bool,
    options: &WaitOptions,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let accepted =
        session.answer(client.scale(&before.bundle_id, scale, affinity, take_over)).await?;
    follow_scale(session, before, scale, &accepted, options).await
}

/// Waits for the effect of a scale that the cluster has accepted, and prints it.
pub(super) async fn follow_scale(
    session: &mut Session<'_>,
    before: &Bundle,
    scale: u32,
    accepted: &Accepted,
    options: &WaitOptions,
) -> Result<Exit, Error> {
    let (name, id) = (session.label(before.name()), session.id(&before.bundle_id));
    let previous = before.bundle_scale.as_ref().map_or(0, |it| it.scale);
    let is_service = session.named_project.is_some();
    let subject = if is_service { name.clone() } else { format!("{name} {id}") };
    let headline = match before.is_global && scale > 0 {
        true => format!("{subject}  one instance on each node"),
        false => format!("{subject}  {previous} → {scale} instances"),
    };
    if options.no_wait {
        let text =
            if session.output.quiet { String::new() } else { format!("{headline} requested\n") };
        session.show(&text, &document(accepted, before.name(), scale, None))?;
        return Ok(Exit::Done);
    }
    if session.is_for_people() {
        session.output.note(headline);
    }
    let outcome =
        wait(session, &before.bundle_id, Some(before), Goal::Ready(scale), options.limit()).await?;
    let scale = outcome.bundle.as_ref().map_or(scale, |it| it.scale_for(scale));
    let ready = outcome.bundle.as_ref().map_or(0, Bundle::started);
    let url = outcome.bundle.as_ref().and_then(|it| url(session, it));
    let text = match outcome.end {
        End::Reached if session.output.quiet => String::new(),
        End::Reached if scale == 0 => format!("Stopped {name}.\n"),
        End::Reached if ready < scale as usize => {
            format!("{} of {scale} completed\n", scale as usize - ready)
        }
        End::Reached => match url {
            Some(url) => format!("{ready} of {scale} ready at {url}\n"),
            None => format!("{ready} of {scale} ready\n"),
        },
        _ => String::new(),
    };
    session.show(&text, &document(accepted, before.name(), scale, Some(&outcome)))?;
    if let Some(bundle) = &outcome.bundle {
        super::acls::warn_of_ports(session, bundle).await?;
    }
    let reference = match outcome.end {
        _ if is_service => name.clone(),
        End::Reached | End::Failed => id,
        End::NoRoom(_) | End::Timeout => session.reference(before).await?,
    };
    let details = session.command(&format!("why {reference}"));
    // Who wants errors only has not seen the name.
    let subject = match session.output.quiet {
        true => format!("{name}: "),
        false => String::new(),
    };
    let missed = |what: String| Failure::unfinished(format!("{subject}{what}"));
    let failure = match outcome.end {
        End::Reached => return Ok(Exit::Done),
        End::Failed => {
            failed_start(session, outcome.bundle.as_ref().unwrap_or(before), accepted).await?
        }
        // No node is to blame, but a volume or a quota.
        End::NoRoom(why) if why.nodes.is_empty() && !why.waits.is_empty() => {
            let text = format!("{ready} of {scale} ready. {} cannot start:", why.unplaceable);
            let details = why.waits.last().into_iter().flat_map(|it| it.split(". ")).map(plain);
            details.fold(missed(text), Failure::detail).hint("The request stays in force.")
        }
        End::NoRoom(why) => {
            let text =
                format!("{ready} of {scale} ready. No node has room for {} more:", why.unplaceable);
            let hint = format!("They start when a node has room. Details: {details}");
            obstacles(&why).into_iter().fold(missed(text), Failure::detail).hint(hint)
        }
        End::Timeout => {
            let took = seconds(outcome.took);
            let left = outcome.bundle.as_ref().map_or(0, |it| it.bundle_executions.len());
            let text = match scale {
                0 => format!("{left} of {previous} still running after {took}"),
                _ => format!("{ready} of {scale} ready after {took}"),
            };
            missed(text).hint(format!("The request stays in force. Details: {details}"))
        }
    };
    Err(failure.into())
}

/// Why each node takes no more instances.
pub(super) fn obstacles(why: &Why) -> Vec<String> {
    let mut nodes: Vec<&_> = why.nodes.iter().collect();
    nodes.sort_by_key(|it| by_address(&it.host));
    let width = nodes.iter().map(|it| it.host.chars().count()).max().unwrap_or(0);
    let line = |host: &str, reason: &str| format!("{:width$}  {}", plain(host), plain(reason));
    nodes.iter().map(|it| line(&it.host, &it.reason)).collect()
}

/// Where requests from outside reach the bundle, if that is known.
fn url(session: &mut Session<'_>, bundle: &Bundle) -> Option<String> {
    let ingress = session.cluster().ok()?.ingress?;
    let acls = bundle.bundle_config.endpoints.values().flat_map(|it| it.acls.iter().flatten());
    let mut requests = acls.flat_map(|acl| &acl.http).flat_map(|http| &http.requests);
    let path = requests
        .find_map(|it| it.path_beg.as_ref().or(it.path.as_ref()).filter(|_| !it.options.https))?;
    Some(plain(&format!("{ingress}{path}")))
}

/// How the last instance failed, how many nodes tried, and the end of its output.
async fn failed_start(
    session: &mut Session<'_>,
    bundle: &Bundle,
    accepted: &Accepted,
) -> Result<Failure, Error> {
    let (client, id) = (session.client()?, &accepted.bundle_id);
    let name = session.label(bundle.name());
    let events = client.bundle_events(id, EVENTS_MAX).await.unwrap_or_default();
    let message = match bundle.last_failure.as_ref().filter(|_| bundle.completed > 0) {
        Some(of_job) => format!("{name} {}", plain(&of_job.reason)),
        None => start_failure(&name, &events, &accepted.request_id),
    };
    let failure = Failure::new(Exit::Failed, message);
    let query = LogQuery { count: Some(SHOWN_LINES as u32), previous: true, ..LogQuery::default() };
    let mut lines = client.logs(id, &query).await.unwrap_or_default();
    // Each try wrote the same.
    lines.dedup_by(|line, before| line.message == before.message);
    let failure = lines.iter().fold(failure, |failure, line| {
        let stream = match line.stream {
            LogStream::Stdout => "stdout",
            LogStream::Stderr => "stderr",
        };
        failure.detail(format_args!("{stream}  {}", plain(&line.message)))
    });
    let failure = match lines.iter().rev().find_map(|line| missing_variable(&line.message)) {
        Some(variable) if session.named_project.is_some() => {
            failure.hint(format_args!("Set {variable} in the environment of the service."))
        }
        Some(variable) => {
            failure.hint(format_args!("Fix it with: conduct load FILE --env {variable}=…"))
        }
        None => failure,
    };
    let logs = format!("logs {} --previous", session.reference(bundle).await?);
    Ok(failure.hint(format_args!("All output: {}", session.command(&logs))))
}

/// What the events since the request tell about failed starts: `shop exited with 1 after 359 ms, on 3
/// nodes`.
fn start_failure(name: &str, events: &[EventLine], request: &str) -> String {
    let since = events.iter().rposition(|it| it.request_id.as_deref() == Some(request));
    let events = &events[since.unwrap_or(0)..];
    let is = |event: &EventLine, name: &str| event.event.ends_with(name);
    let failures: Vec<&EventLine> = events.iter().filter(|it| is(it, ".startFailed")).collect();
    let Some(last) = failures.last() else {
        return format!("{name} did not start");
    };
    // `try 3 failed: exited with 1 after 359 ms bundle=…`
    let sentence = last.description.split(" bundle=").next().unwrap_or_default();
    let cause = plain(sentence.split_once(": ").map_or(sentence, |(_, cause)| cause));
    // Only the node that launches an instance tells of it under its own name.
    let hosts: SortedSet<_> =
        events.iter().filter(|it| is(it, ".launched")).map(|it| it.host.as_str()).collect();
    let place = match hosts.len() {
        0 => String::new(),
        1 => format!(", on {}", plain(hosts.first().expect("there is one"))),
        nodes => format!(", on {nodes} nodes"),
    };
    format!("{name} {cause}{place}")
}

/// The variable that a message such as `DATABASE_URL is not set` complains about.
fn missing_variable(message: &str) -> Option<&str> {
    let is_complaint = ["not set", "unset", "missing", "required", "not defined", "undefined"];
    let is_variable = |word: &&str| {
        let is_part = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        word.contains('_')
            && word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.chars().all(is_part)
    };
    let mut words = message.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.find(is_variable).filter(|_| is_complaint.iter().any(|it| message.contains(it)))
}

/// The result for programs, of `stop` as well.
fn document(
    accepted: &Accepted,
    name: &str,
    scale: u32,
    outcome: Option<&Outcome>,
) -> serde_json::Value {
    let bundle = outcome.and_then(|it| it.bundle.as_ref());
    json!({
        "id": accepted.bundle_id,
        "name": name,
        "requestId": accepted.request_id,
        "durability": accepted.durability,
        "scale": scale,
        "isReached": outcome.map(|it| matches!(it.end, End::Reached)),
        "ready": outcome.map(|_| bundle.map_or(0, Bundle::started)),
        "tookMs": outcome.map(|it| it.took.as_millis() as u64),
        "instances": bundle.map(instances).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_start_is_told_with_its_cause_its_time_and_its_nodes() {
        let event = |name: &str, host: &str, description: &str| -> EventLine {
            let value = json!({
                "timestamp": "2030-01-07T09:00:00Z",
                "event": format!("conductr.executor.{name}"),
                "description": description,
                "host": host,
                "requestId": (name == "requested").then_some("r"),
            });
            serde_json::from_value(value).expect("an event")
        };
        let failed = "try 3 failed: exited with 1 after 359 ms bundle=77ab01c instance=1";
        let events = [
            event("launched", "c", "an earlier one"),
            event("requested", "a", "asked to run it"),
            event("launched", "a", "launched"),
            event("launched", "b", "launched"),
            event("startFailed", "a", failed),
        ];
        let message = "shop exited with 1 after 359 ms, on 2 nodes";
        assert_eq!(start_failure("shop", &events, "r"), message);
        assert_eq!(start_failure("shop", &[], "r"), "shop did not start");
    }

    #[test]
    fn a_missing_variable_is_found_in_what_an_instance_wrote() {
        assert_eq!(missing_variable("panic: DATABASE_URL is not set"), Some("DATABASE_URL"));
        assert_eq!(missing_variable("KeyError: 'DB_HOST' is required"), Some("DB_HOST"));
        assert_eq!(missing_variable("listening, PID_FILE written"), None);
    }
}
