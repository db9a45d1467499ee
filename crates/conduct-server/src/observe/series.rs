//! The text format of Prometheus: writes series, and reads them again for alerts.

use std::fmt::Write as _;

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The text of `/metrics`.
#[derive(Debug, Default)]
pub(crate) struct Page(pub(crate) String);

impl Page {
    /// Tools such as `promtool` do not read OpenMetrics, which has units, an end, and other names for
    /// the families of counters.
    pub(crate) fn from_open_metrics(text: &str) -> Page {
        let mut page = Page(String::with_capacity(text.len()));
        let mut help = "";
        for line in text.lines() {
            match *line.splitn(4, ' ').collect::<Vec<_>>() {
                ["#", "HELP", _, text] => help = text,
                ["#", "TYPE", name, "counter"] => {
                    page.begin(&format!("{name}_total"), "counter", help);
                }
                ["#", "TYPE", name, kind] => page.begin(name, kind, help),
                ["#", ..] => {}
                _ => page.0.extend([line, "\n"]),
            }
        }
        page
    }

    pub(crate) fn begin(&mut self, name: &str, kind: &str, help: &str) {
        writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}")
            .expect("a String accepts every text");
    }

    pub(crate) fn sample(&mut self, name: &str, labels: &str, value: f64) {
        let (open, close) = if labels.is_empty() { ("", "") } else { ("{", "}") };
        writeln!(self.0, "{name}{open}{labels}{close} {value}")
            .expect("a String accepts every text");
    }

    /// Adds a gauge, or a counter if the name says so.
    pub(crate) fn add<L: AsRef<str>>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (L, f64)>,
    ) {
        self.begin(name, if name.ends_with("_total") { "counter" } else { "gauge" }, help);
        series.into_iter().for_each(|(labels, value)| self.sample(name, labels.as_ref(), value));
    }

    /// The labels and the value of each series with this name.
    pub(crate) fn series(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        let starts = memchr::memmem::Finder::new(&format!("\n{name}"))
            .find_iter(self.0.as_bytes())
            .collect::<Vec<_>>();
        let length = name.len();
        starts.into_iter().filter_map(move |start| {
            let (labels, value) = self.0[start + 1 + length..].lines().next()?.rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, value.parse().ok()?))
        })
    }
}

pub(crate) fn labels(pairs: &[(&str, &str)]) -> String {
    let pair = |(name, value): &(&str, &str)| {
        format!(
            "{name}=\"{}\"",
            value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
        )
    };
    pairs.iter().map(pair).collect::<Vec<_>>().join(",")
}

/// The value of the first label, which names the subject of a series.
pub(crate) fn subject(labels: &str) -> &str {
    labels.split('"').nth(1).unwrap_or_default()
}
