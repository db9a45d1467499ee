//! When certificates are ordered. Only the core node that holds the lease for them does.

use std::sync::Arc;
use std::time::Duration;

use conduct_access::claims::domains_of;
use conduct_api::{AcmeSettings, CertificateSource as Source};
use conduct_base::app::App;
use conduct_base::clock::wall;
use conduct_base::first_voter::{LOOK_INTERVAL, change};
use conduct_base::per_bundle::PerBundle;
use conduct_io::tasks::spawn_once;
use conduct_model::{HostPattern, RequestId, SortedMap, SortedSet, Wall};
use conduct_node::{Command, LeaseWish, Object, Secret, View};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::domains::acme::{
    Client, Setback, directory, pending_id, rotation, settings_id, settings_of,
};
use crate::domains::check::choose_proof;
use crate::domains::store::{Certificate, Stored, delete_secret, stored};

const LEASE: &str = "certificates";
const ORDERS_MAX: usize = 4;
const CHECKS_MAX: usize = 32;
/// A new route or a new account needs this long to reach all ingresses. A check that fails before is not reported.
const SPREAD_TIME: Duration = Duration::from_secs(1);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Clocks can be set.
const SLEEP_MAX: Duration = Duration::from_secs(60);
const MINUTE: Duration = Duration::from_secs(60);

/// Why a domain has no new certificate. Its name is the domain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrderProblem {
    pub(super) text: String,
    /// Orders that have failed in a row.
    failures: u32,
    pub(super) retry_at: Option<Wall>,
    /// Other settings are worth a new try at once.
    settings: Option<RequestId>,
}

impl Object for OrderProblem {
    const KIND: &'static str = "certificate-order";
}

fn settings_version(view: &View) -> Option<RequestId> {
    view.objects.version::<Secret>(&settings_id().to_string())
}

pub(super) fn problem_of(view: &View, name: &HostPattern) -> Option<OrderProblem> {
    view.objects
        .get::<OrderProblem>(name.as_str())
        .filter(|it| it.settings == settings_version(view))
}

pub(super) fn needs_acme(stored: &Stored, name: &HostPattern) -> bool {
    !name.is_private() && stored.served(name).is_none_or(|it| it.source != Source::Own)
}

fn due_at(view: &View, stored: &Stored, settings: &AcmeSettings, name: &HostPattern) -> Wall {
    let present = stored.get(name, Source::Acme).filter(|it| {
        it.directory.as_deref() == Some(directory(settings)) && it.rotation == rotation(view)
    });
    present
        .map(Certificate::renew_at)
        .max(problem_of(view, name).and_then(|it| it.retry_at))
        .unwrap_or_default()
}

/// The pause after so many failures in a row. Let's Encrypt allows five failed proofs an hour. An authority with
/// short certificates is asked more often, so that several tries fit into their last third.
fn back_off(setback: Setback, failures: u32, life: Option<Duration>) -> Duration {
    let life = life.unwrap_or(Duration::MAX);
    let (first, longest) = match setback {
        Setback::RateLimited(wait) => {
            return wait.unwrap_or(60 * MINUTE).clamp(Duration::from_secs(1), 7 * 24 * 60 * MINUTE);
        }
        Setback::Unreachable => (Duration::from_secs(2), 10 * MINUTE),
        Setback::Refused => (2 * MINUTE, 6 * 60 * MINUTE),
    };
    let pause = first.min(life / 60) * (1 << failures.saturating_sub(1).min(16));
    pause.min(longest).min(life / 12).max(Duration::from_secs(1))
}

struct Limits {
    orders: Semaphore,
    checks: Semaphore,
    /// Two orders must not both create the account.
    account: Mutex<()>,
}

pub(super) async fn order_due(app: App) {
    let limits = Arc::new(Limits {
        orders: Semaphore::new(ORDERS_MAX),
        checks: Semaphore::new(CHECKS_MAX),
        account: Mutex::new(()),
    });
    let (mut views, mut leases, mut wish) = (app.node.views(), app.node.leases(), None);
    let mut attempts: SortedMap<(HostPattern, Option<RequestId>), AbortOnDropHandle<()>> =
        SortedMap::new();
    let mut domains = PerBundle::new(domains_of);
    loop {
        let (view, now) = (Arc::clone(&views.borrow_and_update()), wall());
        domains.follow(&view);
        let certificates = stored(&app, &view);
        let names: SortedSet<_> =
            domains.iter().filter(|it| needs_acme(&certificates, it)).collect();
        let is_wanted = !names.is_empty() || view.objects.count::<OrderProblem>() > 0;
        let next_wish = is_wanted.then_some(LeaseWish::Eager);
        if std::mem::replace(&mut wish, next_wish) != next_wish {
            app.node.wish_lease(LEASE, next_wish).await;
        }
        let is_holder = leases.borrow_and_update().contains_key(LEASE);
        let (mut before, mut pause) = (std::mem::take(&mut attempts), SLEEP_MAX);
        if is_holder {
            let settings = Arc::new(settings_of(&app, &view));
            for &name in &names {
                let (key, due_at) = (
                    (name.clone(), settings_version(&view)),
                    due_at(&view, &certificates, &settings, name),
                );
                let running = before.remove(&key).filter(|it| !it.is_finished());
                let start = || {
                    attempt(app.clone(), (name.clone(), Arc::clone(&settings)), Arc::clone(&limits))
                };
                match running.or_else(|| {
                    (due_at <= now)
                        .then(|| AbortOnDropHandle::new(spawn_once("certificate-order", start())))
                }) {
                    Some(task) => _ = attempts.insert(key, task),
                    None => {
                        pause =
                            pause.min(Duration::from_millis(due_at.as_millis() - now.as_millis()));
                    }
                }
            }
            let unwanted =
                view.objects.iter::<OrderProblem>().filter_map(|(name, _)| name.parse().ok());
            for name in unwanted.filter(|it| !names.contains(it)).collect::<Vec<HostPattern>>() {
                if let Err(error) = forget(&app, &name).await {
                    tracing::debug!(domain = %name, "could not forget an order: {error:#}");
                }
            }
        }
        drop(before);
        sleep(LOOK_INTERVAL / 2).await;
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            Ok(_) = leases.wait_for(|it| it.contains_key(LEASE) != is_holder) => {}
            () = sleep(if attempts.is_empty() { pause } else { pause.min(SPREAD_TIME) }) => {}
        }
    }
}

async fn forget(app: &App, name: &HostPattern) -> anyhow::Result<()> {
    delete_secret(app, &pending_id(name)).await?;
    change(&app.node, Command::delete::<OrderProblem>(name.as_str())).await
}

/// Waits until the name leads here, and makes one order.
async fn attempt(
    app: App,
    (name, settings): (HostPattern, Arc<AcmeSettings>),
    limits: Arc<Limits>,
) {
    let attempt = async {
        let (mut begun, mut account) = (Instant::now(), None);
        loop {
            let (turn, view) = (limits.checks.acquire().await, app.node.view().await?);
            let proof = choose_proof(&app, &view, &settings, &name).await;
            drop(turn);
            let proof = match proof {
                Ok(proof) => proof,
                Err(why) => {
                    if begun.elapsed() >= SPREAD_TIME {
                        let failures = problem_of(&view, &name).map_or(0, |it| it.failures);
                        record(&app, &name, (why, failures, None)).await?;
                    }
                    sleep((begun.elapsed() / 10).clamp(SPREAD_TIME / 3, CHECK_PAUSE_MAX)).await;
                    continue;
                }
            };
            let _turn = limits.orders.acquire().await;
            // The node that held the lease before may have got the certificate.
            change(&app.node, Command::ReadQuorum).await?;
            let view = app.node.view().await?;
            let certificates = stored(&app, &view);
            if due_at(&view, &certificates, &settings, &name) > wall() {
                return anyhow::Ok(());
            }
            let client = Client::new(&app, &settings)?;
            let ordered = async {
                let (known, is_new) = match account.take() {
                    Some(known) => (known, false),
                    None => {
                        let _only = limits.account.lock().await;
                        let (account, is_new) = client.account().await?;
                        if is_new {
                            sleep(SPREAD_TIME / 2).await;
                        }
                        (account, is_new)
                    }
                };
                match is_new {
                    true => account = Some(known),
                    false => return client.order(&known, &name, proof).await.map(Some),
                }
                Ok(None)
            };
            match ordered.await {
                // The check has to see the thumbprint of the new account.
                Ok(None) => begun = Instant::now(),
                Ok(Some(certificate)) => {
                    tracing::info!(domain = %name, issuer = certificate.issuer, "certificate received");
                    let has_problem = app
                        .node
                        .view()
                        .await?
                        .objects
                        .version::<OrderProblem>(name.as_str())
                        .is_some();
                    return if has_problem { forget(&app, &name).await } else { Ok(()) };
                }
                Err(error) => {
                    let (setback, failures) = (
                        client.setback(&error),
                        problem_of(&view, &name).map_or(0, |it| it.failures) + 1,
                    );
                    let pause = back_off(
                        setback,
                        failures,
                        certificates.get(&name, Source::Acme).map(Certificate::life),
                    );
                    let retry_at = Wall::from_millis(wall().as_millis() + pause.as_millis() as u64);
                    let text =
                        format!("the order from {} has failed: {error:#}", directory(&settings));
                    return record(&app, &name, (text, failures, Some(retry_at))).await;
                }
            }
        }
    };
    if let Err(error) = attempt.await {
        tracing::warn!(domain = %name, "could not order a certificate: {error:#}");
    }
    // The view that the next attempt begins with must have the result of this one.
    sleep(SPREAD_TIME).await;
}

async fn record(
    app: &App,
    name: &HostPattern,
    (text, failures, retry_at): (String, u32, Option<Wall>),
) -> anyhow::Result<()> {
    let view = app.node.view().await?;
    let problem = OrderProblem {
        text: format!("{text:.2000}"),
        failures,
        retry_at,
        settings: settings_version(&view),
    };
    if view.objects.get(name.as_str()).as_ref() == Some(&problem) {
        return Ok(());
    }
    tracing::warn!(domain = %name, why = problem.text, "no new certificate");
    change(&app.node, Command::set(name.as_str(), &problem)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many orders are made within a time, if all fail.
    fn tries(setback: Setback, life: Option<Duration>, within: Duration) -> usize {
        let pauses = (1..).map(|failures| back_off(setback, failures, life));
        let times =
            pauses.scan(Duration::ZERO, |at, pause| Some(std::mem::replace(at, *at + pause)));
        times.take_while(|at| *at < within).count()
    }

    #[test]
    fn failed_orders_stay_within_the_limits_of_lets_encrypt_and_go_on_until_the_end() {
        let (hour, quarter) = (60 * MINUTE, 90 * 24 * 60 * MINUTE);
        assert_eq!([None, Some(quarter)].map(|life| tries(Setback::Refused, life, hour)), [5, 5]);
        assert!(tries(Setback::Refused, Some(quarter), quarter / 3) > 100);
        assert!(tries(Setback::Refused, Some(2 * MINUTE), 2 * MINUTE / 3) >= 5);
        assert_eq!(back_off(Setback::RateLimited(Some(3 * hour)), 1, Some(2 * MINUTE)), 3 * hour);
    }
}
