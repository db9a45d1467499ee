//! Delivers notifications in their order, each at least once. `conduct-server`, `webhooks.rs`, says
//! which there are.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::{
    Alert, DELIVERY_HEADER, Notification, SIGNATURE_HEADER, TIMESTAMP_HEADER, Timestamp,
};
use conduct_client::Web;
use conduct_node::{Command, Status, View};
use futures_util::future::join_all;
use lettre::message::header::ContentType;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use tokio::time::{sleep, timeout};

use crate::automation::webhooks::{
    Notifier, NotifierSecret, NotifierStatus, WithSecret as _, signature,
};
use crate::base::first_voter::{LOOK_INTERVAL, retry_delay};
use crate::base::node::NodeHandle;
use crate::base::secrets_key::SecretsKey;
use crate::base::{clock, first_voter};
use crate::observe::alerts::no_quorum;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
const MAIL_TIME_MAX: Duration = Duration::from_secs(30);

/// A shorter loss of the quorum is not reported.
const NO_QUORUM_TIME: Duration = Duration::from_secs(30);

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
        let since = Timestamp(clock::wall());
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
                time: Timestamp(clock::wall()),
                text,
                data: serde_json::json!(alert),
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
    let time = (clock::now().wall.as_millis() / 1_000).to_string();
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
