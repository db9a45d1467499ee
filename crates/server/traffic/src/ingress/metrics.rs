//! The HTTP requests that the ingress has reported to this daemon.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use conduct_ingress::{Counts, LATENCY_BUCKETS_MICROS, NewCounts};
use conduct_model::SortedMap;
use conduct_routing::RoutingTable;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};

/// The series of a release stay so long after its last instance, so that its last errors are scraped.
const UNROUTED_TIME_MAX: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub struct RequestMetrics(Arc<Mutex<Totals>>);

#[derive(Debug, Default)]
struct Totals {
    /// By the id of the bundle.
    releases: SortedMap<String, Release>,
    refused: SortedMap<u16, u64>,
}

#[derive(Debug)]
struct Release {
    bundle: String,
    digest: String,
    counts: Counts,
    unrouted_since: Option<Instant>,
}

/// The HTTP requests for one release since the daemon has started.
#[derive(Debug)]
pub struct RequestCounts {
    pub bundle: String,
    /// The short id of the release.
    pub digest: String,
    pub requests: u64,
    /// Those of them that got a status from 500 on.
    pub errors: u64,
}

impl RequestMetrics {
    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn register(&self, registry: &mut Registry) {
        registry
            .sub_registry_with_prefix("conduct_ingress")
            .register_collector(Box::new(RequestMetrics(Arc::clone(&self.0))));
    }

    pub fn follow(&self, table: &RoutingTable) {
        let (releases, now) = (&mut self.totals().releases, Instant::now());
        releases.retain(|_, it| now - *it.unrouted_since.get_or_insert(now) < UNROUTED_TIME_MAX);
        for (name, id) in table.bundles.values() {
            if let Some(known) = releases.get_mut(id) {
                known.unrouted_since = None;
                continue;
            }
            // The short form, as in all other series.
            let digest = id.split('-').map(|it| format!("{it:.7}")).collect::<Vec<_>>().join("-");
            let (bundle, counts) = (name.to_string(), Counts::default());
            releases.insert(id.clone(), Release { bundle, digest, counts, unrouted_since: None });
        }
    }

    /// A worker cannot add series of its own.
    pub fn add(&self, new: &NewCounts) {
        let mut totals = self.totals();
        for (id, counts) in &new.releases {
            totals.releases.get_mut(id).into_iter().for_each(|it| it.counts.add(counts));
        }
        for (status, count) in new.refused.range(100..600) {
            let total = totals.refused.entry(*status).or_default();
            *total = total.saturating_add(*count);
        }
    }

    pub fn request_counts(&self) -> Vec<RequestCounts> {
        let counts = |Release { bundle, digest, counts, .. }: &Release| RequestCounts {
            bundle: bundle.clone(),
            digest: digest.clone(),
            requests: counts.requests(),
            errors: counts.errors,
        };
        self.totals().releases.values().map(counts).collect()
    }
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Totals { releases, refused } = &*self.totals();
        let series = || {
            releases
                .values()
                .map(|it| ([("bundle", &*it.bundle), ("digest", &*it.digest)], it.counts))
        };
        for (name, help) in [
            ("requests", "HTTP requests for instances."),
            ("errors", "Those of them that got a status from 500 on."),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, counts) in series() {
                let value = if name == "errors" { counts.errors } else { counts.requests() };
                family
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&value, None)?;
            }
        }
        let help = "Time from the head of a request to the head of its response.";
        let mut family = encoder.encode_descriptor(
            "latency",
            help,
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        let ends = LATENCY_BUCKETS_MICROS
            .map(|it| if it == u64::MAX { f64::MAX } else { it as f64 / 1e6 });
        for (labels, counts) in series() {
            let buckets: Vec<_> = ends.into_iter().zip(counts.latencies).collect();
            let seconds = counts.micros as f64 / 1e6;
            family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                seconds,
                counts.requests(),
                &buckets,
                None,
            )?;
        }
        let help = "HTTP requests that the ingress answered without an instance.";
        let mut family = encoder.encode_descriptor("refused", help, None, MetricType::Counter)?;
        for (status, count) in refused {
            family
                .encode_family(&[("status", *status)])?
                .encode_counter::<NoLabelSet, _, u64>(count, None)?;
        }
        Ok(())
    }
}
