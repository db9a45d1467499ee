//! Delivers notifications in their order, each at least once. `conduct-http`, `webhooks.rs`, says
//! which there are.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::{DELIVERY_HEADER, Notification, SIGNATURE_HEADER, TIMESTAMP_HEADER};
use conduct_client::Web;
use conduct_http::{
    NodeHandle, Notifier, NotifierSecret, NotifierStatus, WithSecret as _, signature,
};
use conduct_node::Command;
use tokio::time::sleep;

use crate::clock;
use crate::first_voter::{self, LOOK_INTERVAL, retry_delay};
use crate::secrets_key::SecretsKey;

const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

pub(crate) async fn run(node: NodeHandle, key: SecretsKey) {
    first_voter::for_each(node.clone(), |name, notifier| {
        deliver_all(node.clone(), key.clone(), name, notifier)
    })
    .await;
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
