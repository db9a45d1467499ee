//! Counts HTTP requests for `/metrics`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use conduct_routing::RoutingTable;
use hyper::StatusCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

/// Seconds.
const BUCKETS: [f64; 11] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The series of a release stay so long after its last instance, so that its last errors are scraped.
const UNROUTED_TIME_MAX: Duration = Duration::from_secs(10 * 60);

type Labels = [(&'static str, String); 2];

#[derive(Debug)]
pub(crate) struct Metrics {
    requests: Family<Labels, Counter>,
    errors: Family<Labels, Counter>,
    latency: Family<Labels, Histogram, fn() -> Histogram>,
    refused: Family<[(&'static str, u16); 1], Counter>,
    /// Since when each release has no instance.
    unrouted: Mutex<BTreeMap<Labels, Option<Instant>>>,
}

/// The series of one release.
#[derive(Debug)]
pub(crate) struct Meter {
    requests: Counter,
    errors: Counter,
    latency: Histogram,
}

/// The HTTP requests for one release since the ingress has started.
#[derive(Debug)]
pub struct RequestCounts {
    pub bundle: String,
    /// The short id of the release.
    pub digest: String,
    pub requests: u64,
    /// Those of them that got a status from 500 on.
    pub errors: u64,
}

impl Metrics {
    pub(crate) fn new() -> Metrics {
        Metrics {
            requests: Family::default(),
            errors: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            refused: Family::default(),
            unrouted: Mutex::default(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("conduct_ingress");
        registry.register("requests", "HTTP requests for instances", self.requests.clone());
        let help = "Those of them that got a status from 500 on";
        registry.register("errors", help, self.errors.clone());
        let help = "Time from the head of a request to the head of its response";
        registry.register_with_unit("latency", help, Unit::Seconds, self.latency.clone());
        let help = "HTTP requests that the ingress answered without an instance";
        registry.register("refused", help, self.refused.clone());
    }

    /// The meter of each instance in a new table.
    pub(crate) fn meters(&self, table: &RoutingTable) -> BTreeMap<SocketAddr, Arc<Meter>> {
        let mut unrouted = self.unrouted.lock().unwrap_or_else(PoisonError::into_inner);
        unrouted.values_mut().for_each(|since| _ = since.get_or_insert_with(Instant::now));
        let mut meters = BTreeMap::new();
        for (address, (name, id)) in &table.bundles {
            // The short form, as in all other series.
            let digest = id.split('-').map(|it| format!("{it:.7}")).collect::<Vec<_>>().join("-");
            let labels = [("bundle", name.to_string()), ("digest", digest)];
            let meter = Meter {
                requests: self.requests.get_or_create_owned(&labels),
                errors: self.errors.get_or_create_owned(&labels),
                latency: self.latency.get_or_create_owned(&labels),
            };
            meters.insert(*address, Arc::new(meter));
            unrouted.insert(labels, None);
        }
        for (labels, _) in unrouted
            .extract_if(.., |_, since| since.is_some_and(|it| it.elapsed() > UNROUTED_TIME_MAX))
        {
            self.requests.remove(&labels);
            self.errors.remove(&labels);
            self.latency.remove(&labels);
        }
        meters
    }

    pub(crate) fn request_counts(&self) -> Vec<RequestCounts> {
        let releases = self.unrouted.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = |labels: &Labels| {
            let [(_, bundle), (_, digest)] = labels.clone();
            let requests = self.requests.get(labels)?.get();
            Some(RequestCounts { bundle, digest, requests, errors: self.errors.get(labels)?.get() })
        };
        releases.keys().filter_map(counts).collect()
    }

    /// `meter` is that of the last instance that was tried.
    pub(crate) fn count(&self, meter: Option<&Meter>, status: StatusCode, took: Duration) {
        match meter {
            Some(meter) => {
                meter.requests.inc();
                meter.errors.inc_by(status.is_server_error().into());
                meter.latency.observe(took.as_secs_f64());
            }
            None => _ = self.refused.get_or_create(&[("status", status.as_u16())]).inc(),
        }
    }
}
