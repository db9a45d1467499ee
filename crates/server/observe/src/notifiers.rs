//! Sends webhook and email notifications about alerts, rollouts and failed jobs. They are delivered
//! in order and at least once. Only the first reachable node in the voter list sends them.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Json;
use axum::extract::Path;
use conduct_access::with_secret::{WithSecret, check_name, origin, remove, store_secret};
use conduct_api as api;
use conduct_api::{
    Alert, DELIVERY_HEADER, Done, Notification, NotifierRequest, ReleaseState, RolloutState,
    SIGNATURE_HEADER, TIMESTAMP_HEADER, Timestamp, Webhook, paths,
};
use conduct_base::app::{App, current_view, no_secrets_key_error};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::first_voter::{self, RECONCILE_INTERVAL, retry_delay};
use conduct_base::node::NodeHandle;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_base::secrets_key::SecretsKey;
use conduct_client::WebClient;
use conduct_model::errors::shorten;
use conduct_model::previews::is_test_project;
use conduct_model::{Digest, SortedSet, TimeSpan, WallTime, object_kinds};
use conduct_node::{Command, Object, Release, RunState, Status, View};
use conduct_workloads::automation::schedules;
use conduct_workloads::automation::webhooks::{new_secret, signature};
use conduct_workloads::projects::describe::describe_release;
use conduct_workloads::rollouts;
use futures_util::future::join_all;
use lettre::message::header::ContentType;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::alerts::{AlertLog, current_problems, no_quorum_alert};

const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const MAIL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long quorum must be lost before a notification is sent.
const NO_QUORUM_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of consequences that the text of a notification lists.
const CONSEQUENCES_MAX: usize = 20;

const NOTIFIERS_MAX: usize = 16;
const HEARTBEAT_MILLIS: u64 = 60_000;
const TEMPLATE_BYTES_MAX: usize = 4096;
/// Discord, the strictest of the common chat services, rejects messages over 2,000 characters.
const TEMPLATE_TEXT_BYTES_MAX: usize = 1_800;

/// Age after which an undelivered notification is discarded.
const NOTIFICATION_AGE_MAX: TimeSpan = TimeSpan::secs(24 * 60 * 60);
/// Maximum number of notifications considered for delivery. The oldest are discarded first.
const NOTIFICATIONS_MAX: usize = 1_000;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Admin, paths::NOTIFIERS, list_notifiers, "Lists the notifiers."),
        Route::put(
            Role::Admin,
            paths::NOTIFIER,
            set_notifier,
            "Creates or replaces a notifier, and sends an initial test notification to its URL.",
        ),
        Route::delete(Role::Admin, paths::NOTIFIER, remove_notifier, "Removes a notifier.")
            .error(404, "The notifier does not exist"),
    ]
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notifier {
    target: String,
    since: WallTime,
    is_heartbeat: bool,
}

/// The encrypted part of a notifier's settings. This includes the URL, because chat webhook URLs
/// contain credentials.
#[derive(Serialize, Deserialize)]
pub struct NotifierSecret {
    pub(crate) url: String,
    pub(crate) signing: String,
    /// Email sender address. `None` for a webhook.
    pub from: Option<String>,
    /// Email recipients. Empty for a webhook.
    pub to: Vec<String>,
    pub(crate) body: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NotifierStatus {
    /// IDs of the [`Notifier::notifications`] that have been delivered.
    pub(crate) delivered: SortedSet<String>,
    pub(crate) problem: Option<String>,
}

impl Object for Notifier {
    const KIND: &'static str = object_kinds::NOTIFIER;
}

impl WithSecret for Notifier {
    type Secret = NotifierSecret;
}

impl Object for NotifierStatus {
    const KIND: &'static str = "notifier-status";
}

impl Notifier {
    /// Returns all notifications due for this notifier, delivered or not, oldest first. They are
    /// derived from the replicated state, so any node can resume delivery.
    pub(crate) fn notifications(&self, view: &View) -> Vec<Notification> {
        let mut all = Vec::new();
        let mut add = |subject: &str, event: &str, time: Timestamp, text: String, data: Value| {
            all.push(Notification {
                id: format!("{subject}/{event}"),
                event: event.to_owned(),
                time,
                text,
                data,
            });
        };

        // Recording each delivery needs a quorum, so the heartbeats stop without one.
        if self.is_heartbeat {
            let number =
                wall().as_millis().saturating_sub(self.since.as_millis()) / HEARTBEAT_MILLIS;
            let text = "The cluster is running.".to_owned();
            let time = WallTime::from_millis(self.since.as_millis() + number * HEARTBEAT_MILLIS);
            add(&time.as_millis().to_string(), "heartbeat", Timestamp(time), text, Value::Null);
            return all;
        }

        let greeting = "This cluster will now send its notifications here.".to_owned();
        add(
            &self.since.as_millis().to_string(),
            "notifierAdded",
            Timestamp(self.since),
            greeting,
            Value::Null,
        );

        for record in view.objects.rollouts() {
            let rollout = rollouts::describe(view, &record);
            let api::Rollout { id, service, by, message, started_at, .. } = &rollout;
            let described = rollout.tag.clone().unwrap_or_else(|| record.new_spec().short());
            add(
                id,
                "rolloutStarted",
                *started_at,
                format!("{by} is deploying {service} {described}."),
                json!(rollout),
            );
            let (event, text) = match rollout.state {
                RolloutState::Succeeded => ("rolloutSucceeded", "has succeeded".to_owned()),
                RolloutState::RolledBack => {
                    ("rolloutRolledBack", format!("was rolled back: {message}"))
                }
                RolloutState::Rejected => ("rolloutRejected", format!("was {message}")),
                RolloutState::Paused => ("rolloutPaused", format!("is {message}")),
                RolloutState::Queued | RolloutState::Running | RolloutState::RollingBack => {
                    continue;
                }
            };
            let time = rollout.ended_at.unwrap_or(*started_at).max(*started_at);
            add(
                id,
                event,
                time,
                format!("The rollout of {service} {described} {text}."),
                json!(rollout),
            );
        }

        for (project, id, release) in view.objects.by_project::<Release>() {
            let Ok(request) = id.parse() else { continue };
            // A cluster test deploys a broken release on purpose.
            if is_test_project(project.as_str()) {
                continue;
            }
            let described = describe_release(view, &project, request, &release);
            let api::ProjectRelease { number, by, message, started_at, .. } = &described;
            let text = format!("{by} is deploying release {number} of {project}.");
            add(id, "releaseStarted", *started_at, text, json!(described));
            let event = match described.state {
                ReleaseState::Succeeded => "releaseSucceeded",
                ReleaseState::RolledBack => "releaseRolledBack",
                ReleaseState::Failed => "releaseFailed",
                ReleaseState::Deploying | ReleaseState::RollingBack | ReleaseState::Superseded => {
                    continue;
                }
            };
            let failed = if described.failure.is_some() { release.verdict.as_ref() } else { None };
            let time = failed
                .map(|(at, _)| Timestamp(*at))
                .or(described.ended_at)
                .unwrap_or(*started_at)
                .max(*started_at);
            add(
                id,
                event,
                time,
                format!("Release {number} of {project} {message}."),
                json!(described),
            );
        }

        for (key, runs) in &view.schedules {
            let name = key.split_once('/').map_or(key.as_str(), |(_, name)| name);
            for run in &runs.runs {
                let duration = match run.state {
                    RunState::Failed { duration: lasted, .. } => lasted,
                    RunState::TimedOut => view
                        .objects
                        .schedules()
                        .find(|(_, other, _)| *other == name)
                        .and_then(|(.., schedule)| schedule.policy.timeout)
                        .unwrap_or_default(),
                    RunState::Missed => TimeSpan::ZERO,
                    RunState::Active
                    | RunState::Succeeded { .. }
                    | RunState::Cancelled
                    | RunState::Skipped => continue,
                };
                let due = run.due.as_millis();
                let finished_at =
                    Timestamp(WallTime::from_millis(due.saturating_add(duration.as_millis())));
                let text = format!("Run {} of {name} {run}.", run.number);
                add(
                    &format!("{name}/{due}"),
                    "jobFailed",
                    finished_at,
                    text,
                    json!(schedules::describe_run(run)),
                );
            }
        }

        let problems = LazyCell::new(|| current_problems(view, None));
        for (source, AlertLog(alerts)) in view.objects.iter() {
            for (alert, resolved_at) in alerts {
                // Hash the subject, because it may contain characters that are invalid in an HTTP
                // header.
                let id = format!(
                    "{source:.7}/{}/{}",
                    Digest::of(format!("{} {}", alert.name, alert.subject).as_bytes()).short(),
                    alert.since.0.as_millis()
                );
                let current: &[api::Problem] =
                    if resolved_at.is_none() { problems.as_slice() } else { &[] };
                add(&id, "alertFiring", alert.since, firing_text(&alert, current), json!(alert));
                if let Some(time) = resolved_at {
                    add(
                        &id,
                        "alertResolved",
                        Timestamp(time),
                        format!("Resolved: {} {}.", alert.name, alert.subject),
                        json!(alert),
                    );
                }
            }
        }

        let oldest = wall()
            .as_millis()
            .saturating_sub(NOTIFICATION_AGE_MAX.as_millis())
            .max(self.since.as_millis());
        all.retain(|notification| notification.time.0.as_millis() >= oldest);
        all.sort_by_key(|notification| notification.time);
        all.split_off(all.len().saturating_sub(NOTIFICATIONS_MAX))
    }
}

/// Describes an alert, with one more line for each of its consequences.
fn firing_text(alert: &Alert, problems: &[api::Problem]) -> String {
    let mut lines = vec![format!("{}: {}", alert.name, alert.message)];
    if let Some(problem) = problems.iter().find(|problem| problem.cause.matches(alert)) {
        let listed = problem.consequences.iter().take(CONSEQUENCES_MAX);
        lines.extend(listed.map(|symptom| format!("- {}", symptom.message)));
        if problem.consequences.len() > CONSEQUENCES_MAX {
            lines.push("For the full list, run: conduct status".to_owned());
        }
    }
    lines.join("\n")
}

async fn list_notifiers(app: App) -> Result<List<api::Notifier>, ApiError> {
    let view = app.view().await?;
    let describe = |(name, notifier): (&str, Notifier)| {
        let NotifierStatus { delivered, problem } = view.objects.get(name).unwrap_or_default();
        let pending = notifier
            .notifications(&view)
            .iter()
            .filter(|notification| !delivered.contains(&notification.id))
            .count() as u32;
        api::Notifier { id: name.to_owned(), target: notifier.target, pending, problem }
    };
    Ok(List(view.objects.iter().map(describe).collect()))
}

async fn set_notifier(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(NotifierRequest { url, from, to, body, heartbeat }): Json<NotifierRequest>,
) -> Result<Json<Webhook>, ApiError> {
    check_name(&name)?;
    let target = origin(&url, &["https", "http", "smtps", "smtp"]).ok_or_else(|| {
        ApiError::malformed("the URL must start with https://, http://, smtps:// or smtp://")
    })?;
    let is_mail = target.starts_with("smtp");
    if from.is_some() != is_mail
        || to.is_empty() == is_mail
        || from.iter().chain(&to).any(|address| !address.contains('@'))
    {
        return Err(ApiError::malformed(
            "--from and --to are required for email and not allowed for a webhook",
        ));
    }

    if is_mail && (body.is_some() || heartbeat) {
        return Err(ApiError::malformed("--body and --heartbeat need a webhook"));
    }
    body.as_deref().map(check_template).transpose().map_err(ApiError::malformed)?;

    let view = current_view(&app).await?;
    if view.objects.version::<Notifier>(&name).is_none()
        && view.objects.count::<Notifier>() >= NOTIFIERS_MAX
    {
        return Err(ApiError::conflict(format_args!(
            "a cluster can have at most {NOTIFIERS_MAX} notifiers"
        )));
    }

    let known =
        Notifier::secret(&view, app.secrets_key.as_ref().ok_or_else(no_secrets_key_error)?, &name);
    let signing = known.map_or_else(new_secret, |secret| secret.signing);
    store_secret::<Notifier>(
        &app,
        &client,
        &name,
        &NotifierSecret { url, signing: signing.clone(), from, to, body },
    )
    .await?;

    app.send(Command::delete::<NotifierStatus>(&name)).await?;
    let notifier = Notifier { target: target.clone(), since: wall(), is_heartbeat: heartbeat };
    app.change(
        client,
        "set the notifier",
        &format!("{name} to {target}"),
        Command::set(&name, &notifier),
    )
    .await?;

    Ok(Json(Webhook { id: name, url: target, secret: signing }))
}

async fn remove_notifier(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let done = remove::<Notifier>(&app, client, "remove the notifier", &name).await?;
    app.send(Command::delete::<NotifierStatus>(&name)).await?;
    Ok(done)
}

pub(crate) async fn run(node: NodeHandle, key: SecretsKey) {
    let lost_quorum = report_lost_quorum(node.clone(), key.clone());
    let notifiers = first_voter::for_each(node.clone(), move |name, notifier| {
        deliver_all(node.clone(), key.clone(), name, notifier)
    });
    tokio::join!(lost_quorum, notifiers);
}

/// Sends `NoQuorum` notifications. They cannot use the regular delivery path, which writes its
/// progress to the replicated state and so needs a quorum. Instead, the first reachable voter sends
/// them directly and tracks them only in memory.
async fn report_lost_quorum(node: NodeHandle, key: SecretsKey) -> Option<()> {
    let mut views = node.views();
    let web = WebClient::default();
    let is_first = |view: &View| {
        let is_reachable = |key: &&_| {
            **key == view.node
                || view.members.get(key).is_some_and(|member| member.status == Status::Alive)
        };
        view.voters.iter().find(is_reachable) == Some(&view.node)
    };

    loop {
        views.wait_for(|view| no_quorum_alert(view).is_some()).await.map(drop).ok()?;
        let since = Timestamp(wall());
        let released = timeout(NO_QUORUM_DELAY, views.wait_for(|view| view.quarantine.is_none()));
        if let Ok(released) = released.await {
            // An error means that the node has exited while it was quarantined.
            released.map(drop).ok()?;
            continue;
        }

        let view = Arc::clone(&views.borrow());
        let alert = match no_quorum_alert(&view) {
            Some(current) if is_first(&view) => Alert { since, ..current },
            _ => continue,
        };

        let notify = async |event: &str, text: String| {
            let id = format!("{}/{}/{event}", view.node.short(), since.0.as_millis());
            let notification = Notification {
                id,
                event: event.to_owned(),
                time: Timestamp(wall()),
                text,
                data: json!(alert),
            };
            let secrets = view
                .objects
                .iter::<Notifier>()
                .filter(|(_, notifier)| !notifier.is_heartbeat)
                .filter_map(|(name, _)| Notifier::secret(&view, &key, name));
            let secrets: Vec<_> = secrets.collect();
            join_all(
                secrets.iter().map(|secret| deliver_with_retries(&web, secret, &notification)),
            )
            .await;
        };

        notify("alertFiring", firing_text(&alert, &current_problems(&view, None))).await;
        views.wait_for(|latest| latest.quarantine.is_none()).await.map(drop).ok()?;
        notify("alertResolved", format!("Resolved: {} {}.", alert.name, alert.subject)).await;
    }
}

/// Delivers a notification, retrying with backoff for about five minutes.
async fn deliver_with_retries(
    web: &WebClient,
    secret: &NotifierSecret,
    notification: &Notification,
) {
    for failures in 1..=10 {
        let Err(error) = deliver(web, secret, notification).await else { return };
        tracing::warn!(event = notification.event, "could not deliver a notification: {error:#}");
        sleep(retry_delay(failures)).await;
    }
}

async fn deliver_all(node: NodeHandle, key: SecretsKey, name: String, notifier: Notifier) {
    let mut views = node.views();
    let web = WebClient::default();
    let mut failures = 0;
    let mut status: NotifierStatus = views.borrow().objects.get(&name).unwrap_or_default();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let all = notifier.notifications(&view);
        let before = status.clone();
        let Some(next) =
            all.iter().find(|notification| !status.delivered.contains(&notification.id))
        else {
            sleep(RECONCILE_INTERVAL).await;
            let age = wall().as_millis().saturating_sub(notifier.since.as_millis());
            let next_heartbeat = Duration::from_millis(HEARTBEAT_MILLIS - age % HEARTBEAT_MILLIS);
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = sleep(next_heartbeat), if notifier.is_heartbeat => {}
            }
            continue;
        };

        let secret = Notifier::secret(&view, &key, &name)
            .context("the notifier's URL is unavailable; add the notifier again");
        match async { deliver(&web, &secret?, next).await }.await {
            Ok(()) => {
                status.delivered.insert(next.id.clone());
                status.delivered.retain(|id| all.iter().any(|notification| notification.id == *id));
                status.problem = None;
                failures = 0;
            }
            Err(error) => {
                tracing::warn!(
                    notifier = name,
                    event = next.event,
                    "could not deliver a notification: {error:#}"
                );
                status.problem = Some(format!("{error:#}"));
                failures += 1;
            }
        }

        if status != before
            && let Err(error) = first_voter::commit(&node, Command::set(&name, &status)).await
        {
            tracing::warn!(notifier = name, "a notification may be sent again: {error:#}");
        }
        if failures > 0 {
            sleep(retry_delay(failures)).await;
        }
    }
}

async fn deliver(
    web: &WebClient,
    secret: &NotifierSecret,
    notification: &Notification,
) -> anyhow::Result<()> {
    if let Some(from) = &secret.from {
        return timeout(MAIL_TIMEOUT, send_mail(secret, from, notification))
            .await
            .with_context(|| format!("the mail server did not respond within {MAIL_TIMEOUT:?}"))?;
    }

    let (content_type, body) = if let Some(template) = &secret.body {
        let content_type =
            if is_json(template) { "application/json" } else { "text/plain; charset=utf-8" };
        (
            content_type,
            fill_template(template, notification).map_err(anyhow::Error::msg)?.into_bytes(),
        )
    } else {
        // Escape Slack's control characters, or a message could mention a whole channel.
        let text =
            notification.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        ("application/json", serde_json::to_vec(&Notification { text, ..notification.clone() })?)
    };
    let time = (wall().as_millis() / 1_000).to_string();
    let signed = signature(&secret.signing, &time, &body);
    let headers = [
        ("content-type", content_type),
        (DELIVERY_HEADER, &notification.id),
        (TIMESTAMP_HEADER, &time),
        (SIGNATURE_HEADER, &signed),
    ];

    Ok(web.post(&secret.url, &headers, body, WEBHOOK_TIMEOUT).await.map(drop)?)
}

fn is_json(template: &str) -> bool {
    let template = template.trim_start();
    let template = template.strip_prefix('[').unwrap_or(template);
    template.trim_start().strip_prefix('{').is_some_and(|rest| !rest.starts_with('{'))
}

fn fill_template(template: &str, notification: &Notification) -> Result<String, String> {
    let mut parts = template.split("{{");
    let mut body = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once("}}").unwrap_or((part, ""));
        let value = match name.trim() {
            "text" => break_mentions(shorten(&notification.text, TEMPLATE_TEXT_BYTES_MAX)),
            "event" => notification.event.clone(),
            "time" => notification.time.to_string(),
            "id" => notification.id.clone(),
            _ => {
                return Err(
                    "the body's placeholders must be {{text}}, {{event}}, {{time}} or {{id}}"
                        .to_owned(),
                );
            }
        };
        let quoted = json!(value).to_string();
        body += if is_json(template) { &quoted[1..quoted.len() - 1] } else { &value };
        body += rest;
    }
    Ok(body)
}

/// Inserts a zero-width space into what chat services treat as a mention, because a notification
/// can quote a workload's output.
fn break_mentions(text: String) -> String {
    let mentions = ["<!", "<@", "<users/", "@all", "@channel", "@everyone", "@here", "@room"];
    mentions.iter().fold(text, |text, mention| {
        let (first, rest) = mention.split_at(1);
        text.replace(mention, &format!("{first}\u{200b}{rest}"))
    })
}

fn check_template(template: &str) -> Result<(), String> {
    if !(1..=TEMPLATE_BYTES_MAX).contains(&template.len()) {
        return Err(format!("the body must have 1 to {TEMPLATE_BYTES_MAX} bytes"));
    }
    let (id, event, text, data) = Default::default();
    let body =
        fill_template(template, &Notification { id, event, time: Timestamp(wall()), text, data })?;
    match serde_json::from_str::<Value>(&body) {
        Err(error) if is_json(template) => {
            Err(format!("the body is not valid JSON ({error}); put placeholders inside quotes"))
        }
        _ => Ok(()),
    }
}

async fn send_mail(
    secret: &NotifierSecret,
    from: &str,
    notification: &Notification,
) -> anyhow::Result<()> {
    let Notification { text, time, data, .. } = notification;
    let address =
        |text: &str| text.parse().with_context(|| format!("{text} is not a valid email address"));
    let mut mail = Message::builder().from(address(from)?).header(ContentType::TEXT_PLAIN);
    for to in &secret.to {
        mail = mail.to(address(to)?);
    }
    let details = if data.is_null() { String::new() } else { format!("\n{data:#}\n") };
    let subject = format!("[conduct] {:.120}", text.lines().next().unwrap_or_default());
    let mail = mail.subject(subject).body(format!("{text}\n\n{time}\n{details}"))?;

    // Never send credentials in plaintext.
    let needs_starttls = secret.url.starts_with("smtp:") && secret.url.contains('@');
    let url = match secret.url.split('?').next() {
        Some(url) if needs_starttls => format!("{url}?tls=required"),
        _ => secret.url.clone(),
    };
    let transport = AsyncSmtpTransport::<Tokio1Executor>::from_url(&url)?.build::<Tokio1Executor>();
    Ok(transport.send(mail).await.map(drop)?)
}
