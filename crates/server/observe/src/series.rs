//! Writes the text format of Prometheus.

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
