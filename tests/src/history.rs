//! Checks what the clients of a cluster under faults have seen: `cargo xtask chaos`.
//!
//! The database keeps one list, as in [`crate::databases`]. The web service answers with the number
//! of its release. Times count from the start of the run, and nodes from 0.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// A request waits up to 3 s for a node that falls silent. A fourth is for a busy machine.
pub const ANSWER_TIME_MAX: Duration = Duration::from_secs(4);

/// Fewer samples cannot tell a leak from caches that are still filling.
pub const SAMPLES_MIN: usize = 48;

/// One request of a client. A failed write may have taken effect or not.
#[derive(Clone, Debug)]
pub struct Call<T> {
    pub node: usize,
    pub sent: Duration,
    pub ended: Duration,
    pub outcome: Result<T, String>,
}

/// A response of the database. Positions start at 1.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    Wrote { value: u64, position: u64 },
    Read { length: u64 },
}

/// A change of the desired scale of one service, or what all nodes show after a fault has healed.
#[derive(Clone, Copy, Debug)]
pub enum Scale {
    Acknowledged(u64),
    Unknown(u64),
    Shown(u64),
}

#[derive(Default, Debug)]
pub struct History {
    pub pages: Vec<Call<u64>>,
    /// In these times nothing is promised of the pages through this node.
    pub excuses: Vec<(usize, Range<Duration>)>,
    /// From each of these times on, no older release runs. In order.
    pub releases: Vec<(Duration, u64)>,
    pub accesses: Vec<Call<Access>>,
    /// When a client last asked for the whole list, and the response.
    pub stored: (Duration, Vec<u64>),
    /// Processes of different instances of the database that were alive at the same moment.
    pub concurrent_processes: Vec<(Duration, Vec<u32>)>,
    /// In order.
    pub scales: Vec<(Duration, Scale)>,
}

/// When a promise was broken, and how.
pub type Violation = (Duration, String);

/// All broken promises, in order.
pub fn check(history: &History) -> Vec<Violation> {
    let concurrent = history.concurrent_processes.iter();
    let concurrent = concurrent.map(|(at, pids)| (*at, format!("two writers: processes {pids:?}")));
    let mut all = Vec::from_iter(concurrent);
    all.extend(history.pages.iter().filter_map(|call| check_page(history, call)));
    all.extend(check_database(history));
    all.extend(check_scales(&history.scales));
    all.sort();
    all
}

fn check_page(history: &History, call: &Call<u64>) -> Option<Violation> {
    let took = call.ended - call.sent;
    let oldest = history.releases.iter().rfind(|(at, _)| *at < call.sent).map_or(0, |it| it.1);
    let wrong = match &call.outcome {
        Err(why) => format!("failed after {took:.1?}: {why}"),
        Ok(release) if *release < oldest => format!("has release {release}, not {oldest}"),
        Ok(_) if took > ANSWER_TIME_MAX => format!("took {took:.1?}"),
        Ok(_) => return None,
    };
    let is_excused = history.excuses.iter().any(|(node, during)| {
        *node == call.node && call.sent <= during.end && call.ended >= during.start
    });
    (!is_excused).then(|| (call.sent, format!("a page through n{} {wrong}", call.node + 1)))
}

/// The list only grows. So each response shows at least what was shown before its request.
fn check_database(history: &History) -> Vec<Violation> {
    let calls = history.accesses.iter();
    let mut calls = Vec::from_iter(calls.filter_map(|it| Some((it, *it.outcome.as_ref().ok()?))));
    calls.sort_by_key(|(call, _)| call.ended);
    let (read_at, stored) = &history.stored;
    // The greatest length that the first 0, 1, 2 … responses have shown.
    let mut lengths = vec![0];
    let (mut values, mut found) = (BTreeMap::new(), Vec::new());
    for &(call, access) in &calls {
        let known = lengths[calls.partition_point(|(earlier, _)| earlier.ended < call.sent)];
        let mut report =
            |text: String| found.push((call.ended, format!("{text}, through n{}", call.node + 1)));
        let length = match access {
            Access::Read { length } => {
                if length < known {
                    report(format!("stale read: {length} entries after {known}"));
                }
                length
            }
            Access::Wrote { value, position } => {
                if values.insert(position, value).is_some() || position <= known {
                    report(format!("two writers or a lost write: position {position} again"));
                }
                let kept = stored.get((position as usize).wrapping_sub(1));
                if call.ended < *read_at && kept != Some(&value) {
                    report(format!("lost write: position {position} has {kept:?}, not {value}"));
                }
                position
            }
        };
        lengths.push(length.max(lengths[lengths.len() - 1]));
    }
    found
}

/// The last acknowledged change holds, unless one without an answer has taken effect after it.
fn check_scales(scales: &[(Duration, Scale)]) -> Vec<Violation> {
    let (mut certain, mut possible, mut found) = (None, BTreeSet::new(), Vec::new());
    for &(at, scale) in scales {
        match scale {
            Scale::Acknowledged(value) => certain = Some(value),
            Scale::Unknown(value) => _ = possible.insert(value),
            Scale::Shown(value) => {
                if let Some(lost) = certain.filter(|it| *it != value && !possible.contains(&value))
                {
                    found.push((at, format!("lost change: the scale is {value}, not {lost}")));
                }
                certain = Some(value);
                possible.clear();
            }
        }
    }
    found
}

/// The medians of the second and the last quarter of the samples, if they have grown by more than a
/// quarter and `slack`. In the first quarter, caches fill.
pub fn growth(samples: &[u64], slack: u64) -> Option<(u64, u64)> {
    if samples.len() < SAMPLES_MIN {
        return None;
    }
    let quarter = samples.len() / 4;
    let [early, late] = [quarter, samples.len() - quarter].map(|first| {
        let mut part = samples[first..first + quarter].to_vec();
        part.sort_unstable();
        part[quarter / 2]
    });
    (late > early + early / 4 + slack).then_some((early, late))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn call<T>(node: usize, seconds: Range<u64>, outcome: Result<T, &str>) -> Call<T> {
        let outcome = outcome.map_err(str::to_owned);
        Call { node, sent: at(seconds.start), ended: at(seconds.end), outcome }
    }

    fn wrote(seconds: Range<u64>, value: u64, position: u64) -> Call<Access> {
        call(0, seconds, Ok(Access::Wrote { value, position }))
    }

    fn read(seconds: Range<u64>, length: u64) -> Call<Access> {
        call(1, seconds, Ok(Access::Read { length }))
    }

    /// Requests overlap, fail and get no answer, but all as promised.
    fn good() -> History {
        let scales = [Scale::Shown(1), Scale::Unknown(2), Scale::Acknowledged(3), Scale::Shown(2)];
        History {
            pages: vec![call(0, 1..2, Ok(1)), call(0, 9..11, Err("reset")), call(1, 29..31, Ok(1))],
            excuses: vec![(0, at(10)..at(14))],
            releases: vec![(at(0), 1), (at(30), 2)],
            accesses: vec![
                wrote(1..4, 70, 1),
                wrote(2..3, 71, 2),
                read(2..5, 0),
                call(0, 6..7, Err("reset")),
                read(8..9, 3),
                wrote(19..22, 73, 4),
            ],
            stored: (at(20), vec![70, 71, 72]),
            concurrent_processes: Vec::new(),
            scales: scales.map(|it| (at(1), it)).into(),
        }
    }

    #[track_caller]
    fn assert_found(expected: &str, plant: impl FnOnce(&mut History)) {
        let mut history = good();
        assert!(check(&history).is_empty(), "{:?}", check(&history));
        plant(&mut history);
        let found = check(&history);
        assert!(matches!(&found[..], [(_, text)] if text.contains(expected)), "{found:?}");
    }

    #[test]
    fn lost_writes_stale_reads_and_second_writers_are_found() {
        assert_found("lost write: position 2 has None", |it| it.stored.1.truncate(1));
        assert_found("lost write: position 1 has Some(9)", |it| it.stored.1[0] = 9);
        assert_found("stale read: 1 entries after 2", |it| it.accesses.push(read(6..7, 1)));
        assert_found("stale read: 2 entries after 3", |it| it.accesses.push(read(10..11, 2)));
        assert_found("position 4 again", |it| it.accesses.push(wrote(20..21, 74, 4)));
        assert_found("position 3 again", |it| it.accesses.push(wrote(23..24, 74, 3)));
        assert_found("two writers", |it| it.concurrent_processes.push((at(5), vec![8, 9])));
    }

    #[test]
    fn an_excuse_holds_only_for_its_node_and_its_time() {
        assert_found("n2 failed", |it| it.pages.push(call(1, 11..12, Err("reset"))));
        assert_found("n1 failed", |it| it.pages.push(call(0, 15..16, Err("reset"))));
        assert_found("n1 failed", |it| it.pages.push(call(0, 8..9, Err("reset"))));
        assert_found("took 5.0s", |it| it.pages.push(call(0, 20..25, Ok(1))));
        assert_found("has release 1, not 2", |it| it.pages.push(call(0, 31..32, Ok(1))));
    }

    #[test]
    fn a_lost_change_is_found_also_if_it_goes_back_later() {
        assert_found("the scale is 1, not 3", |it| it.scales[3].1 = Scale::Shown(1));
        assert_found("the scale is 3, not 2", |it| it.scales.push((at(2), Scale::Shown(3))));
    }

    #[test]
    fn a_leak_is_growth_but_a_warm_up_or_a_peak_is_not() {
        let leak = Vec::from_iter(100..200);
        assert_eq!(growth(&leak, 5), Some((137, 187)));
        let mut flat = Vec::from_iter((0..100_u64).map(|it| (it * 10).min(200)));
        flat[99] = 900;
        assert_eq!(growth(&flat, 5), None);
    }
}
