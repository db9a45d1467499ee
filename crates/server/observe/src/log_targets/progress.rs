//! [`Progress`]: what `conduct monitor log-target list` and `/metrics` say about each log target.

use std::sync::{Mutex, MutexGuard, PoisonError};

use conduct_api::Forwarding;
use conduct_base::app::App;
use conduct_base::peer_access::Need;
use conduct_base::peers::PeerRequest;
use conduct_model::SortedMap;
use conduct_net::Sender;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use serde::{Deserialize, Serialize};

type Labels = [(&'static str, String); 1];

/// How far this node is with each target.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    targets: Mutex<SortedMap<String, Forwarding>>,
    up: Family<Labels, Gauge>,
    pending: Family<Labels, Gauge>,
    sent: Family<Labels, Counter>,
    dropped: Family<Labels, Counter>,
}

impl Progress {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("conduct_log_target");
        registry.register("up", "1 if the last delivery has succeeded", self.up.clone());
        registry.register_with_unit(
            "pending",
            "Output that waits on the disk",
            Unit::Bytes,
            self.pending.clone(),
        );
        registry.register("sent", "Records that were delivered", self.sent.clone());
        registry.register("dropped", "Lines that the target will never get", self.dropped.clone());
    }

    fn targets(&self) -> MutexGuard<'_, SortedMap<String, Forwarding>> {
        self.targets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn all(&self) -> SortedMap<String, Forwarding> {
        self.targets().clone()
    }

    /// Each target with whether its last delivery has succeeded, and the lines that this daemon has dropped.
    pub(crate) fn health(&self) -> Vec<(String, bool, u64)> {
        let health = |(name, target): (&String, &Forwarding)| {
            let dropped = self.dropped.get(&[("target", name.clone())])?.get();
            Some((name.clone(), target.problem.is_none(), dropped))
        };
        self.targets().iter().filter_map(health).collect()
    }

    pub(super) fn change(&self, name: &str, change: impl FnOnce(&mut Forwarding)) {
        let (mut targets, labels) = (self.targets(), [("target", name.to_owned())]);
        let target = targets.entry(name.to_owned()).or_default();
        let before = target.clone();
        change(target);
        self.up.get_or_create(&labels).set(target.problem.is_none().into());
        self.pending.get_or_create(&labels).set(target.pending_bytes as i64);
        self.sent.get_or_create(&labels).inc_by(target.sent - before.sent);
        self.dropped.get_or_create(&labels).inc_by(target.dropped.saturating_sub(before.dropped));
        if let Some(problem) = target.problem.as_ref().filter(|_| before.problem.is_none()) {
            tracing::warn!(log_target = name, "could not deliver to a log target: {problem}");
        }
    }

    /// Lines that an earlier daemon has dropped are no new ones.
    pub(super) fn begin(&self, name: &str, dropped: u64) {
        self.targets().entry(name.to_owned()).or_default().dropped = dropped;
    }

    pub(super) fn retain<T>(&self, targets: &SortedMap<String, T>) {
        for (name, _) in self.targets().extract_if(.., |name, _| !targets.contains_key(name)) {
            let labels = [("target", name)];
            [&self.up, &self.pending].iter().for_each(|it| _ = it.remove(&labels));
            [&self.sent, &self.dropped].iter().for_each(|it| _ = it.remove(&labels));
        }
    }
}

/// Asks how far a node is with each log target.
#[derive(Serialize, Deserialize)]
pub struct ReadProgress;

impl PeerRequest for ReadProgress {
    const NAME: &'static str = "forwarding";
    type Response = SortedMap<String, Forwarding>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        Ok(app.part::<Progress>().all())
    }
}
