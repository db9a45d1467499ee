//! Load from the program `wrk`.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use conduct_tests::run;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) per_second: f64,
    pub(crate) p99_millis: f64,
    pub(crate) failed: u64,
}

/// Sends requests on all connections as fast as responses arrive. `wrk` runs on the second core.
pub(crate) fn run_wrk(to: SocketAddr, path: &str, connections: u32, span: Duration) -> Load {
    let url = format!("http://{to}{path}");
    let mut wrk = Command::new("taskset");
    wrk.args(["-c", crate::LOAD_CORE, "wrk", "-t1", "--latency"])
        .arg(format!("-c{connections}"))
        .arg(format!("-d{}s", span.as_secs()))
        .arg(url);
    let ran = run(&mut wrk);
    parse(ran.ok()).unwrap_or_else(|| panic!("unexpected output of wrk: {ran:?}"))
}

fn value<'a>(output: &'a str, label: &str) -> Option<&'a str> {
    let line = output.lines().find_map(|line| line.trim().strip_prefix(label));
    line.map(str::trim)
}

fn parse(output: &str) -> Option<Load> {
    let failed =
        value(output, "Non-2xx or 3xx responses:").map_or(Some(0), |it| it.parse().ok())?;
    let broken = value(output, "Socket errors:").map_or(0, |errors| {
        let counts = errors.split(|c: char| !c.is_ascii_digit());
        counts.filter_map(|count| count.parse::<u64>().ok()).sum()
    });
    Some(Load {
        per_second: value(output, "Requests/sec:")?.parse().ok()?,
        p99_millis: millis(value(output, "99%")?)?,
        failed: failed + broken,
    })
}

fn millis(text: &str) -> Option<f64> {
    let units = [("us", 0.001), ("ms", 1.0), ("s", 1_000.0)];
    let (number, factor) =
        units.iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)))?;
    Some(number.parse::<f64>().ok()? * factor)
}
