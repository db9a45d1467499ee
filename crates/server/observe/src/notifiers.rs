//! Notifiers report alerts, rollouts and failed jobs. The first voter delivers the notifications in their
//! order, each at least once.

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
use conduct_base::app::{App, current_view, no_key};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::first_voter::{self, LOOK_INTERVAL, retry_delay};
use conduct_base::node::NodeHandle;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_base::secrets_key::SecretsKey;
use conduct_client::Web;
use conduct_model::{Digest, SortedSet, Span, Wall};
use conduct_node::{Apply, Command, Object, RunState, Schedule, Status, View};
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

use crate::alerts::{AlertLog, no_quorum};

const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
const MAIL_TIME_MAX: Duration = Duration::from_secs(30);

/// A shorter loss of the quorum is not reported.
const NO_QUORUM_TIME: Duration = Duration::from_secs(30);

const NOTIFIERS_MAX: usize = 16;

/// Older notifications are not sent any more, nor more than the newest so many.
const NOTIFICATION_AGE_MAX: Span = Span::secs(24 * 60 * 60);
const NOTIFICATIONS_MAX: usize = 1_000;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::Admin, paths::NOTIFIERS, list_notifiers, "Lists the notifiers."),
        Route::put(
            Role::Admin,
            paths::NOTIFIER,
            set_notifier,
            "Sends notifications to a URL from now on, beginning with a greeting.",
        ),
        Route::delete(Role::Admin, paths::NOTIFIER, remove_notifier, "Removes a notifier.")
            .error(404, "There is no such notifier"),
    ]
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notifier {
    target: String,
    since: Wall,
}

/// The URLs of chat services are passwords.
#[derive(Serialize, Deserialize)]
pub struct NotifierSecret {
    pub(crate) url: String,
    pub(crate) signing: String,
    /// The sender of mail.
    pub from: Option<String>,
    /// Empty for a webhook.
    pub to: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NotifierStatus {
    /// Those of [`Notifier::notifications`] that have arrived.
    pub(crate) delivered: SortedSet<String>,
    pub(crate) problem: Option<String>,
}

impl Object for Notifier {
    const KIND: &'static str = "notifier";
}

impl WithSecret for Notifier {
    type Secret = NotifierSecret;
}

impl Object for NotifierStatus {
    const KIND: &'static str = "notifier-status";
}

impl Notifier {
    /// What it should have delivered, oldest first. They follow from the replicated state, so any node
    /// can take over.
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
        let greeting = "This cluster sends its notifications here from now on.".to_owned();
        add(
            &self.since.as_millis().to_string(),
            "notifierAdded",
            Timestamp(self.since),
            greeting,
            Value::Null,
        );
        for kept in view.objects.rollouts() {
            let rollout = rollouts::describe(view, &kept);
            let api::Rollout { id, service, by, message, started_at, .. } = &rollout;
            let release = rollout.tag.clone().unwrap_or_else(|| kept.release().short());
            add(
                id,
                "rolloutStarted",
                *started_at,
                format!("{by} deploys {service} {release}."),
                json!(rollout),
            );
            let (event, text) = match rollout.state {
                RolloutState::Succeeded => ("rolloutSucceeded", "has succeeded".to_owned()),
                RolloutState::RolledBack => {
                    ("rolloutRolledBack", format!("was rolled back: {message}"))
                }
                RolloutState::Refused => ("rolloutRefused", format!("was {message}")),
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
                format!("The rollout of {service} {release} {text}."),
                json!(rollout),
            );
        }
        for (project, id, apply) in view.objects.by_system::<Apply>() {
            let Ok(request) = id.parse() else { continue };
            let release = describe_release(view, &project, request, &apply);
            let api::ProjectRelease { number, by, message, started_at, .. } = &release;
            let text = format!("{by} applies release {number} of {project}.");
            add(id, "applyStarted", *started_at, text, json!(release));
            let event = match release.state {
                ReleaseState::Succeeded => "applySucceeded",
                ReleaseState::RolledBack => "applyRolledBack",
                ReleaseState::Failed => "applyFailed",
                ReleaseState::Applying | ReleaseState::RollingBack | ReleaseState::Superseded => {
                    continue;
                }
            };
            let time = release.ended_at.unwrap_or(*started_at).max(*started_at);
            add(
                id,
                event,
                time,
                format!("Release {number} of {project} {message}."),
                json!(release),
            );
        }
        for (key, runs) in &view.schedules {
            let name = key.rsplit('/').next().unwrap_or(key);
            for run in &runs.runs {
                let lasted = match run.state {
                    RunState::Failed { lasted, .. } => lasted,
                    RunState::TimedOut => view
                        .objects
                        .get::<Schedule>(key)
                        .and_then(|it| it.time_limit)
                        .unwrap_or_default(),
                    RunState::Missed => Span::ZERO,
                    RunState::Active
                    | RunState::Succeeded { .. }
                    | RunState::Cancelled
                    | RunState::Skipped => continue,
                };
                let due = run.due.as_millis();
                let ended = Timestamp(Wall::from_millis(due.saturating_add(lasted.as_millis())));
                let text = format!("Run {} of {name} {run}.", run.number);
                add(
                    &format!("{name}/{due}"),
                    "jobFailed",
                    ended,
                    text,
                    json!(schedules::describe_run(run)),
                );
            }
        }
        for (source, AlertLog(alerts)) in view.objects.iter() {
            for (alert, ended) in alerts {
                // Subjects can have characters that a header cannot.
                let id = format!(
                    "{source:.7}/{}/{}",
                    Digest::of(format!("{} {}", alert.name, alert.subject).as_bytes()).short(),
                    alert.since.0.as_millis()
                );
                add(
                    &id,
                    "alertFiring",
                    alert.since,
                    format!("{}: {}", alert.name, alert.message),
                    json!(alert),
                );
                if let Some(ended) = ended {
                    add(
                        &id,
                        "alertResolved",
                        Timestamp(ended),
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
        all.retain(|it| it.time.0.as_millis() >= oldest);
        all.sort_by_key(|it| it.time);
        all.split_off(all.len().saturating_sub(NOTIFICATIONS_MAX))
    }
}

async fn list_notifiers(app: App) -> Result<List<api::Notifier>, ApiError> {
    let view = app.view().await?;
    let describe = |(name, notifier): (&str, Notifier)| {
        let NotifierStatus { delivered, problem } = view.objects.get(name).unwrap_or_default();
        let pending =
            notifier.notifications(&view).iter().filter(|it| !delivered.contains(&it.id)).count()
                as u32;
        api::Notifier { id: name.to_owned(), target: notifier.target, pending, problem }
    };
    Ok(List(view.objects.iter().map(describe).collect()))
}

async fn set_notifier(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(NotifierRequest { url, from, to }): Json<NotifierRequest>,
) -> Result<Json<Webhook>, ApiError> {
    check_name(&name)?;
    let target = origin(&url, &["https", "http", "smtps", "smtp"]).ok_or_else(|| {
        ApiError::malformed("the URL begins with https://, http://, smtps:// or smtp://")
    })?;
    let is_mail = target.starts_with("smtp");
    if from.is_some() != is_mail
        || to.is_empty() == is_mail
        || from.iter().chain(&to).any(|it| !it.contains('@'))
    {
        return Err(ApiError::malformed(
            "mail needs the addresses --from and --to, and a webhook has none",
        ));
    }
    let view = current_view(&app).await?;
    if view.objects.version::<Notifier>(&name).is_none()
        && view.objects.count::<Notifier>() >= NOTIFIERS_MAX
    {
        return Err(ApiError::conflict(format_args!(
            "a cluster has at most {NOTIFIERS_MAX} notifiers"
        )));
    }
    let known = Notifier::secret(&view, app.secrets_key.as_ref().ok_or_else(no_key)?, &name);
    let signing = known.map_or_else(new_secret, |it| it.signing);
    store_secret::<Notifier>(
        &app,
        &caller,
        &name,
        &NotifierSecret { url, signing: signing.clone(), from, to },
    )
    .await?;
    app.send(Command::delete::<NotifierStatus>(&name)).await?;
    let notifier = Notifier { target: target.clone(), since: wall() };
    app.change(
        caller,
        "set the notifier",
        &format!("{name} to {target}"),
        Command::set(&name, &notifier),
    )
    .await?;
    Ok(Json(Webhook { id: name, url: target, secret: signing }))
}

async fn remove_notifier(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let done = remove::<Notifier>(&app, caller, "remove the notifier", &name).await?;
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

/// Without a quorum there is no first voter, and nothing can be recorded. So the first voter that is left
/// sends this alert from its memory.
async fn report_lost_quorum(node: NodeHandle, key: SecretsKey) -> Option<()> {
    let (mut views, web) = (node.views(), Web::default());
    let is_first = |view: &View| {
        let answers = |key: &&_| {
            **key == view.node || view.members.get(key).is_some_and(|it| it.status == Status::Alive)
        };
        view.voters.iter().find(answers) == Some(&view.node)
    };
    loop {
        views.wait_for(|it| no_quorum(it).is_some()).await.map(drop).ok()?;
        let since = Timestamp(wall());
        if timeout(NO_QUORUM_TIME, views.wait_for(|it| it.quarantine.is_none())).await.is_ok() {
            continue;
        }
        let view = Arc::clone(&views.borrow());
        let Some(alert) =
            no_quorum(&view).filter(|_| is_first(&view)).map(|it| Alert { since, ..it })
        else {
            continue;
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
                .filter_map(|(name, _)| Notifier::secret(&view, &key, name));
            let secrets: Vec<_> = secrets.collect();
            join_all(secrets.iter().map(|secret| deliver_patiently(&web, secret, &notification)))
                .await;
        };
        notify("alertFiring", format!("{}: {}", alert.name, alert.message)).await;
        views.wait_for(|it| it.quarantine.is_none()).await.map(drop).ok()?;
        notify("alertResolved", format!("Resolved: {} {}.", alert.name, alert.subject)).await;
    }
}

/// Tries for about five minutes.
async fn deliver_patiently(web: &Web, secret: &NotifierSecret, notification: &Notification) {
    for failures in 1..=10 {
        let Err(error) = deliver(web, secret, notification).await else { return };
        tracing::warn!(event = notification.event, "could not deliver a notification: {error:#}");
        sleep(retry_delay(failures)).await;
    }
}

async fn deliver_all(node: NodeHandle, key: SecretsKey, name: String, notifier: Notifier) {
    let (mut views, web, mut failures) = (node.views(), Web::default(), 0);
    let mut status: NotifierStatus = views.borrow().objects.get(&name).unwrap_or_default();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let (all, before) = (notifier.notifications(&view), status.clone());
        let Some(next) = all.iter().find(|it| !status.delivered.contains(&it.id)) else {
            sleep(LOOK_INTERVAL).await;
            match views.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        let secret =
            Notifier::secret(&view, &key, &name).context("its URL is not known; add it again");
        match async { deliver(&web, &secret?, next).await }.await {
            Ok(()) => {
                status.delivered.insert(next.id.clone());
                status.delivered.retain(|id| all.iter().any(|it| it.id == *id));
                (status.problem, failures) = (None, 0);
            }
            Err(error) => {
                tracing::warn!(
                    notifier = name,
                    event = next.event,
                    "could not deliver a notification: {error:#}"
                );
                (status.problem, failures) = (Some(format!("{error:#}")), failures + 1);
            }
        }
        if status != before
            && let Err(error) = first_voter::change(&node, Command::set(&name, &status)).await
        {
            tracing::warn!(notifier = name, "a notification may be sent again: {error:#}");
        }
        if failures > 0 {
            sleep(retry_delay(failures)).await;
        }
    }
}

async fn deliver(
    web: &Web,
    secret: &NotifierSecret,
    notification: &Notification,
) -> anyhow::Result<()> {
    if let Some(from) = &secret.from {
        return timeout(MAIL_TIME_MAX, send_mail(secret, from, notification))
            .await
            .with_context(|| format!("the mail server did not answer within {MAIL_TIME_MAX:?}"))?;
    }
    // Slack reads these three as markup, with which a text could alert a whole channel.
    let text = notification.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let body = serde_json::to_vec(&Notification { text, ..notification.clone() })?;
    let time = (wall().as_millis() / 1_000).to_string();
    let signed = signature(&secret.signing, &time, &body);
    let headers = [
        ("content-type", "application/json"),
        (DELIVERY_HEADER, &notification.id),
        (TIMESTAMP_HEADER, &time),
        (SIGNATURE_HEADER, &signed),
    ];
    Ok(web.post(&secret.url, &headers, body, ANSWER_TIME_MAX).await.map(drop)?)
}

async fn send_mail(
    secret: &NotifierSecret,
    from: &str,
    notification: &Notification,
) -> anyhow::Result<()> {
    let Notification { text, time, data, .. } = notification;
    let address = |text: &str| text.parse().with_context(|| format!("{text} is no mail address"));
    let mut mail = Message::builder().from(address(from)?).header(ContentType::TEXT_PLAIN);
    for to in &secret.to {
        mail = mail.to(address(to)?);
    }
    let details = if data.is_null() { String::new() } else { format!("\n{data:#}\n") };
    let subject = format!("[conduct] {:.120}", text.lines().next().unwrap_or_default());
    let mail = mail.subject(subject).body(format!("{text}\n\n{time}\n{details}"))?;
    // A password must not travel in clear text.
    let needs_starttls = secret.url.starts_with("smtp:") && secret.url.contains('@');
    let url = match secret.url.split('?').next().filter(|_| needs_starttls) {
        Some(url) => format!("{url}?tls=required"),
        None => secret.url.clone(),
    };
    let transport = AsyncSmtpTransport::<Tokio1Executor>::from_url(&url)?.build::<Tokio1Executor>();
    Ok(transport.send(mail).await.map(drop)?)
}
