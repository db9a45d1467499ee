//! Aggregates the HTTP request metrics reported by the ingress and exports them to Prometheus.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conduct_api::InstanceRequests;
use conduct_ingress::{InstanceStats, LATENCY_BUCKETS_MICROS, MetricsDelta, RequestStats};
use conduct_io::tasks::lock;
use conduct_model::{InstanceId, SortedMap};
use conduct_node::View;
use conduct_routing::RoutingTable;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};

/// How long a spec's metric series are kept after its last instance is removed, so that Prometheus
/// still scrapes its final errors.
const UNROUTED_SERIES_TTL: Duration = Duration::from_secs(10 * 60);
const UNKNOWN_SPECS_MAX: usize = 4096;
const SPEC_ID_BYTES_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct RequestMetrics(Arc<Mutex<Totals>>);

#[derive(Debug, Default)]
struct Totals {
    /// HTTP request totals for each spec, keyed by spec ID.
    specs: SortedMap<String, SpecMetrics>,
    /// Totals of specs that have no route yet. After an upgrade or restart, the ingress reports its
    /// backlog before the daemon has computed any routes.
    unknown: SortedMap<String, RequestStats>,
    rejected: SortedMap<u16, u64>,
    /// The totals of the instances that have a route.
    instances: SortedMap<InstanceId, InstanceRequests>,
}

impl Totals {
    fn add_spec(&mut self, id: &str, service: String, digest: String) {
        let counts = self.unknown.remove(id).unwrap_or_default();
        self.specs
            .insert(id.to_owned(), SpecMetrics { service, digest, counts, unrouted_since: None });
    }
}

#[derive(Debug)]
struct SpecMetrics {
    service: String,
    digest: String,
    counts: RequestStats,
    unrouted_since: Option<Instant>,
}

/// HTTP request totals of one spec since the daemon started.
#[derive(Debug)]
pub struct RequestCounts {
    pub service: String,
    /// Short ID of the spec.
    pub digest: String,
    pub requests: u64,
    /// Number of responses with status 500 or higher.
    pub errors: u64,
}

impl RequestMetrics {
    pub fn register(&self, registry: &mut Registry) {
        registry
            .sub_registry_with_prefix("conduct_ingress")
            .register_collector(Box::new(RequestMetrics(Arc::clone(&self.0))));
    }

    pub fn sync_specs(&self, view: &View, table: &RoutingTable) {
        let mut totals = lock(&self.0);
        let now = Instant::now();
        totals
            .specs
            .retain(|_, spec| now - *spec.unrouted_since.get_or_insert(now) < UNROUTED_SERIES_TTL);
        for (name, id) in table.services.values() {
            if let Some(spec) = totals.specs.get_mut(id) {
                spec.unrouted_since = None;
                continue;
            }
            // Use the short digest, for consistency with other series.
            let digest =
                id.split('-').map(|part| format!("{part:.7}")).collect::<Vec<_>>().join("-");
            let loaded = view.specs_by_display_id(id).find_map(|id| view.display_name_of(id));
            let service = loaded.unwrap_or_else(|| name.to_string());
            totals.add_spec(id, service, digest);
        }
    }

    pub(super) fn sync_instances(&self, routed: impl Iterator<Item = InstanceId>) {
        let instances = &mut lock(&self.0).instances;
        let totals = |id| (id, instances.get(&id).copied().unwrap_or_default());
        *instances = routed.map(totals).collect();
    }

    /// Returns the totals of each instance that has had a request, keyed by its ID.
    pub fn instance_requests(&self) -> SortedMap<String, InstanceRequests> {
        let totals = lock(&self.0);
        let used = totals.instances.iter().filter(|(_, counts)| counts.requests > 0);
        used.map(|(id, counts)| (id.to_string(), *counts)).collect()
    }

    /// Adds the request metrics reported by an ingress worker to the totals. Unknown specs and
    /// invalid status codes are not exported, so a worker cannot create arbitrary metric series.
    pub fn add(&self, delta: &MetricsDelta) {
        let mut totals = lock(&self.0);
        for (id, counts) in &delta.specs {
            if let Some(spec) = totals.specs.get_mut(id) {
                spec.counts.add(counts);
            } else if totals.unknown.len() < UNKNOWN_SPECS_MAX && id.len() <= SPEC_ID_BYTES_MAX {
                totals.unknown.entry(id.clone()).or_default().add(counts);
            }
        }
        for (id, InstanceStats { requests, errors, micros, .. }) in delta.instances.iter().copied()
        {
            if let Some(total) = totals.instances.get_mut(&id) {
                *total = total.plus(InstanceRequests { requests, errors, latency_micros: micros });
            }
        }
        for (status, count) in delta.rejected.range(100..600) {
            let total = totals.rejected.entry(*status).or_default();
            *total = total.saturating_add(*count);
        }
    }

    pub fn request_counts(&self) -> Vec<RequestCounts> {
        let counts = |SpecMetrics { service, digest, counts, .. }: &SpecMetrics| RequestCounts {
            service: service.clone(),
            digest: digest.clone(),
            requests: counts.requests(),
            errors: counts.errors,
        };
        lock(&self.0).specs.values().map(counts).collect()
    }
}

impl Collector for RequestMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Totals { specs, rejected, .. } = &*lock(&self.0);
        let series = || {
            specs
                .values()
                .map(|spec| ([("service", &*spec.service), ("digest", &*spec.digest)], spec.counts))
        };

        for (name, help) in [
            ("requests", "HTTP requests forwarded to instances."),
            ("errors", "Forwarded HTTP requests that resulted in status 500 or higher."),
        ] {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, counts) in series() {
                let value = if name == "errors" { counts.errors } else { counts.requests() };
                family
                    .encode_family(&labels)?
                    .encode_counter::<NoLabelSet, _, u64>(&value, None)?;
            }
        }

        let help = "Time from receiving the request headers to sending the response headers.";
        let mut family = encoder.encode_descriptor(
            "latency",
            help,
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        let bounds = LATENCY_BUCKETS_MICROS
            .map(|micros| if micros == u64::MAX { f64::MAX } else { micros as f64 / 1e6 });
        for (labels, counts) in series() {
            let buckets: Vec<_> = bounds.into_iter().zip(counts.latencies).collect();
            let seconds = counts.micros as f64 / 1e6;
            family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                seconds,
                counts.requests(),
                &buckets,
                None,
            )?;
        }

        let help = "HTTP requests that the ingress handled without contacting an instance.";
        let mut family = encoder.encode_descriptor("rejected", help, None, MetricType::Counter)?;
        for (status, count) in rejected {
            family
                .encode_family(&[("status", *status)])?
                .encode_counter::<NoLabelSet, _, u64>(count, None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_that_arrive_before_the_routes_are_kept() {
        let metrics = RequestMetrics::default();
        let counts = RequestStats { errors: 3, ..RequestStats::default() };
        metrics.add(&MetricsDelta {
            specs: [("a".to_owned(), counts)].into(),
            ..MetricsDelta::default()
        });
        assert!(metrics.request_counts().is_empty());

        lock(&metrics.0).add_spec("a", "shop/web".to_owned(), "a".to_owned());
        assert_eq!(metrics.request_counts()[0].errors, 3);
    }
}
