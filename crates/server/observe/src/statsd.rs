//! Receives StatsD and DogStatsD, and shows it in `/metrics` as `statsd_NAME`.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use conduct_model::SortedMap;
use tokio::net::UdpSocket;

use crate::series::{Page, labels};

/// Samples of further series are ignored.
const SERIES_MAX: usize = 2_000;
const SERIES_BYTES_MAX: usize = 512;
/// A series ends when it has had no sample for this time.
const IDLE_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// Seconds.
const BUCKETS: [f64; 9] = [0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Counter,
    Gauge,
    /// In milliseconds.
    Timer,
    /// Without a unit, so buckets cannot be guessed.
    Summary,
}

#[derive(Debug)]
struct Series {
    sum: f64,
    count: f64,
    buckets: [f64; BUCKETS.len()],
    changed: Instant,
}

#[derive(Debug, Default)]
struct Received {
    /// By name, and by labels.
    families: SortedMap<String, (Kind, SortedMap<String, Series>)>,
    series: usize,
    ignored: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Statsd(Mutex<Received>);

impl Statsd {
    pub(crate) async fn receive(&self, socket: &UdpSocket) {
        let mut datagram = vec![0; u16::MAX.into()];
        loop {
            match socket.recv(&mut datagram).await {
                Ok(length) => self.add(&String::from_utf8_lossy(&datagram[..length])),
                Err(error) => return tracing::error!(%error, "could not receive StatsD"),
            }
        }
    }

    fn add(&self, lines: &str) {
        let mut received = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for line in lines.lines() {
            received.ignored += u64::from(received.add(line).is_none());
        }
    }

    pub(crate) fn write(&self, page: &mut Page) {
        let mut received = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        received.families.retain(|_, (_, series)| {
            series.retain(|_, it| it.changed.elapsed() < IDLE_TIME_MAX);
            !series.is_empty()
        });
        received.series = received.families.values().map(|(_, it)| it.len()).sum();
        let help = "Lines of StatsD that were malformed, of an unknown type, or beyond the limit of series.";
        page.add("conduct_statsd_ignored_total", help, [("", received.ignored as f64)]);
        for (name, (kind, series)) in &received.families {
            let help = "Received by StatsD.";
            if let Kind::Counter | Kind::Gauge = kind {
                page.add(name, help, series.iter().map(|(labels, it)| (labels, it.sum)));
                continue;
            }
            page.begin(name, if *kind == Kind::Timer { "histogram" } else { "summary" }, help);
            for (labels, it) in series {
                let buckets = BUCKETS.map(|it| it.to_string()).into_iter().zip(it.buckets);
                for (bound, count) in
                    buckets.chain([("+Inf".to_owned(), it.count)]).filter(|_| *kind == Kind::Timer)
                {
                    let labels = format!("{labels},le=\"{bound}\"");
                    page.sample(&format!("{name}_bucket"), labels.trim_start_matches(','), count);
                }
                page.sample(&format!("{name}_sum"), labels, it.sum);
                page.sample(&format!("{name}_count"), labels, it.count);
            }
        }
    }
}

impl Received {
    /// Reads `NAME:VALUE|TYPE|@RATE|#TAG:VALUE,…`.
    fn add(&mut self, line: &str) -> Option<()> {
        let mut parts = line.split('|');
        let (name, number) = parts.next()?.split_once(':')?;
        let value = number.parse::<f64>().ok().filter(|it| it.is_finite())?;
        let (kind, ending) = match parts.next()? {
            "c" if value >= 0.0 => (Kind::Counter, "_total"),
            "g" => (Kind::Gauge, ""),
            "ms" => (Kind::Timer, "_seconds"),
            "h" | "d" => (Kind::Summary, ""),
            _ => return None,
        };
        let (mut weight, mut tags) = (1.0, SortedMap::new());
        for part in parts {
            if let Some(rate) = part.strip_prefix('@') {
                weight = 1.0 / rate.parse::<f64>().ok().filter(|it| (1e-9..=1.0).contains(it))?;
            }
            let pairs = part.strip_prefix('#').into_iter().flat_map(|it| it.split(','));
            tags.extend(
                pairs.filter_map(|it| it.split_once(':')).map(|(name, value)| (word(name), value)),
            );
        }
        tags.retain(|name, _| {
            name.starts_with(char::is_alphabetic) && !["le", "quantile"].contains(&name.as_str())
        });
        let labels =
            labels(&tags.iter().map(|(name, value)| (name.as_str(), *value)).collect::<Vec<_>>());
        let mut name = format!("statsd_{}", word(name));
        // These endings belong to other types. One clash would make Prometheus refuse the whole page.
        if ending.is_empty()
            && ["_total", "_sum", "_count", "_bucket"].iter().any(|it| name.ends_with(it))
        {
            name += "_value";
        }
        let name = format!("{}{ending}", name.strip_suffix(ending).unwrap_or(&name));
        let known = self.families.get(&name);
        let is_new = known.is_none_or(|(_, it)| !it.contains_key(&labels));
        if known.is_some_and(|(it, _)| *it != kind)
            || is_new && (self.series >= SERIES_MAX || name.len() + labels.len() > SERIES_BYTES_MAX)
        {
            return None;
        }
        self.series += usize::from(is_new);
        let (_, family) = self.families.entry(name).or_insert((kind, SortedMap::new()));
        let changed = Instant::now();
        let series = family.entry(labels).or_insert(Series {
            sum: 0.0,
            count: 0.0,
            buckets: [0.0; _],
            changed,
        });
        let value = if kind == Kind::Timer { value / 1e3 } else { value };
        series.sum = match kind {
            Kind::Gauge if number.starts_with(['+', '-']) => series.sum + value,
            Kind::Gauge => value,
            _ => series.sum + value * weight,
        };
        (series.count, series.changed) = (series.count + weight, changed);
        series
            .buckets
            .iter_mut()
            .zip(BUCKETS)
            .filter(|(_, bound)| value <= *bound)
            .for_each(|(it, _)| *it += weight);
        Some(())
    }
}

fn word(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

/// The cluster does not need this server, so a port in use must not fail an upgrade.
pub(crate) fn open_statsd(address: SocketAddr) -> Option<UdpSocket> {
    let socket =
        std::net::UdpSocket::bind(address).and_then(|it| it.set_nonblocking(true).and(Ok(it)));
    let socket = socket.and_then(UdpSocket::from_std);
    socket.inspect_err(|error| tracing::error!(%address, %error, "could not listen for StatsD; change conduct.statsd")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(lines: &str) -> Page {
        let (statsd, mut page) = (Statsd::default(), Page::default());
        statsd.add(lines);
        statsd.write(&mut page);
        page
    }

    /// The labels and the value of each series with this name.
    fn series<'p>(page: &'p Page, name: &str) -> Vec<(&'p str, f64)> {
        let samples = page.0.lines().filter_map(|it| it.strip_prefix(name)?.rsplit_once(' '));
        let samples = samples.filter(|(labels, _)| labels.is_empty() || labels.starts_with('{'));
        samples.map(|(labels, value)| (labels, value.parse().unwrap())).collect()
    }

    #[test]
    fn each_type_becomes_its_kind_of_series() {
        let page = page(
            "a.b:1|c|@0.5|#x:\"y\",le:1\na.b:3|c|#x:\"y\"\nq:5|g\nq:-2|g\nt:30|ms\nt.seconds.sum:1|g\nq:1|h\nnonsense\nn:NaN|g",
        );
        let values = |name| series(&page, name);
        assert_eq!(values("statsd_a_b_total"), [(r#"{x="\"y\""}"#, 5.0)]);
        assert_eq!(values("statsd_q"), [("", 3.0)]);
        assert_eq!(values("statsd_t_seconds_sum"), [("", 0.03)]);
        assert_eq!(
            values("statsd_t_seconds_bucket")[2..4],
            [(r#"{le="0.025"}"#, 0.0), (r#"{le="0.1"}"#, 1.0)]
        );
        assert_eq!(values("conduct_statsd_ignored_total"), [("", 3.0)]);
    }

    #[test]
    fn the_number_of_series_is_limited() {
        let page = page(&(0..3_000).map(|it| format!("a:1|c|#id:{it}\n")).collect::<String>());
        assert_eq!(series(&page, "statsd_a_total").len(), SERIES_MAX);
    }
}
