//! Events that every instance of a service has.
//!
//! Events are only ever added, so two sets are merged by union. It does not matter in which order
//! events arrive, or how often. They are in memory only: they survive as long as one instance does.
//! A real service would keep them in a database.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use conduct_bundle_lib::Locator;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use tokio::time::{sleep, timeout};

use crate::call::{Client, read_json};
use crate::{Error, Service};

const PATH: &str = "/replica";
const SYNC_EVERY: Duration = Duration::from_secs(1);
const SEND_TIMEOUT: Duration = Duration::from_millis(500);
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const EVENTS_MAX: usize = 50_000;
/// Events that a slow listener may miss before its stream ends.
const UNREAD_MAX: usize = 1_024;

/// Something that happened. Events are ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Event<T> {
    /// Milliseconds since 1970.
    pub at: u64,
    /// Random: tells events of the same millisecond apart.
    pub id: u32,
    pub what: T,
}

/// The events, and the other instances that have them. Clones share the same events.
pub struct Replica<T> {
    events: Arc<RwLock<BTreeSet<Event<T>>>>,
    others: Arc<RwLock<Vec<SocketAddr>>>,
    added: broadcast::Sender<Event<T>>,
    client: Client,
}

impl<T> Clone for Replica<T> {
    fn clone(&self) -> Replica<T> {
        Replica {
            events: Arc::clone(&self.events),
            others: Arc::clone(&self.others),
            added: self.added.clone(),
            client: self.client.clone(),
        }
    }
}

impl<T: Clone + Ord + Serialize + DeserializeOwned + Send + Sync + 'static> Replica<T> {
    /// Gets all events from the instances that are there. A service must do this before it says
    /// that it is ready, or it would answer as if nothing had happened.
    ///
    /// # Errors
    /// If there are other instances and none of them answers.
    pub async fn join(service: &Service) -> anyhow::Result<Replica<T>> {
        let replica = Replica {
            events: Arc::default(),
            others: Arc::new(RwLock::new(service.others.clone())),
            added: broadcast::Sender::new(UNREAD_MAX),
            client: Client::new(),
        };
        let joined = async {
            while !replica.fetch_from_others().await {
                sleep(SEND_TIMEOUT).await;
            }
        };
        let others = &service.others;
        timeout(JOIN_TIMEOUT, joined)
            .await
            .with_context(|| format!("none of the other instances answers: {others:?}"))?;
        let (name, me) = (service.name, service.address);
        let locator = Locator::new(&service.environment);
        tokio::spawn(replica.clone().keep_in_sync(locator, name, me));
        Ok(replica)
    }

    /// What the other instances call.
    pub fn routes(&self) -> Router {
        let list = async |State(replica): State<Replica<T>>| {
            Json(replica.read(|events| events.iter().cloned().collect::<Vec<_>>()))
        };
        let merge = async |State(replica): State<Replica<T>>, Json(events): Json<Vec<_>>| {
            replica.merge(events);
            StatusCode::NO_CONTENT
        };
        let routes = get(list).post(merge);
        Router::new().route(PATH, routes).with_state(self.clone())
    }

    /// Adds an event here and at the other instances, so that killing one of them loses nothing.
    ///
    /// # Errors
    /// If there are too many events.
    pub async fn add(&self, what: T) -> Result<Event<T>, Error> {
        if self.read(BTreeSet::len) >= EVENTS_MAX {
            let message = format!("this demonstration keeps at most {EVENTS_MAX} events");
            return Err(Error(StatusCode::INSUFFICIENT_STORAGE, message));
        }
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = since_1970.map_or(0, |since| since.as_millis() as u64);
        // A new event comes after all known ones, also within the same millisecond.
        let latest = self.read(|events| events.last().map_or(0, |event| event.at));
        let event = Event { at: now.max(latest.saturating_add(1)), id: rand::random(), what };
        self.merge(vec![event.clone()]);
        let body = serde_json::to_vec(&[&event]).unwrap_or_default();
        let sent = self.others().into_iter().map(|other| {
            let request = Request::post(format!("http://{other}{PATH}"))
                .header("content-type", "application/json")
                .body(body.clone().into());
            async move { timeout(SEND_TIMEOUT, self.client.send(request?)).await? }
        });
        for error in join_all(sent).await.into_iter().filter_map(Result::err) {
            // The next comparison brings it there.
            tracing::debug!("an instance did not take an event: {error:#}");
        }
        Ok(event)
    }

    pub fn read<R>(&self, read: impl FnOnce(&BTreeSet<Event<T>>) -> R) -> R {
        read(&self.events.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Every event from now on, wherever it was added.
    pub fn listen(&self) -> broadcast::Receiver<Event<T>> {
        self.added.subscribe()
    }

    fn merge(&self, events: Vec<Event<T>>) {
        let mut known = self.events.write().unwrap_or_else(PoisonError::into_inner);
        for event in events {
            if known.insert(event.clone()) {
                // An error says that nobody listens.
                let _ = self.added.send(event);
            }
        }
    }

    fn others(&self) -> Vec<SocketAddr> {
        let others = self.others.read().unwrap_or_else(PoisonError::into_inner);
        others.clone()
    }

    /// Finds instances that started later, and events that were missed while the network was split.
    async fn keep_in_sync(self, locator: Locator, name: &'static str, me: SocketAddr) {
        loop {
            sleep(SYNC_EVERY).await;
            // Without a node there is no list, and the others stay the same.
            if let Ok(hosts) = locator.hosts(name).await
                && !hosts.is_empty()
            {
                let address = |host: &conduct_bundle_lib::Host| {
                    let ip = host.ipv4_host.as_ref().or(host.ipv6_host.as_ref())?;
                    Some(SocketAddr::new(ip.parse().ok()?, host.port))
                };
                let others = hosts.iter().filter_map(address).filter(|it| *it != me);
                *self.others.write().unwrap_or_else(PoisonError::into_inner) = others.collect();
            }
            self.fetch_from_others().await;
        }
    }

    /// Answers whether there are no others, or at least one of them answered.
    async fn fetch_from_others(&self) -> bool {
        let others = self.others();
        let fetched = others.iter().map(async |other| {
            let request =
                Request::get(format!("http://{other}{PATH}")).body(axum::body::Body::empty());
            let response = timeout(JOIN_TIMEOUT, self.client.send(request?)).await??;
            self.merge(read_json(response).await?);
            anyhow::Ok(())
        });
        let fetched = join_all(fetched).await;
        others.is_empty() || fetched.iter().any(Result::is_ok)
    }
}
