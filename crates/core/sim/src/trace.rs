//! Checks traces without any other knowledge of the cluster.
//!
//! The simulator, a test cluster and a live one (`conductd run --trace FILE`) write the same lines,
//! so a problem in a trace is always a problem of the cluster.

use std::collections::VecDeque;
use std::fmt;

use conduct_model::{
    Answer, Happening, InstanceId, NodeKey, RequestId, SortedMap, System, TraceLine,
};

/// The number of traced events, and the problems.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    pub lines: usize,
    pub nodes: usize,
    pub acknowledged: usize,
    pub instances: usize,
    pub events: usize,
    /// Each problem, with its time in milliseconds.
    pub findings: Vec<(u64, String)>,
}

/// Within this time after a disturbance two instances of a system may start at once, one on each
/// side of a cut.
const DISTURBED_MILLIS: u64 = 60_000;

/// Checks the traces of one cluster, each of which is in order.
pub fn check(traces: Vec<Vec<TraceLine>>) -> Report {
    let mut cluster = Cluster::default();
    for line in merge(traces) {
        cluster.report.lines += 1;
        if let Some(wrong) = cluster.read(&line) {
            cluster.report.findings.push((line.at_ms, wrong));
        }
    }
    cluster.report.nodes = cluster.nodes.len();
    cluster.report
}

/// The lines of all traces by their time. In the same millisecond a start comes last, because the
/// end of another instance made it possible.
fn merge(traces: Vec<Vec<TraceLine>>) -> Vec<TraceLine> {
    let mut traces: Vec<VecDeque<TraceLine>> = traces.into_iter().map(VecDeque::from).collect();
    let next = || {
        let left = traces.iter_mut().filter(|trace| !trace.is_empty());
        let first = left.min_by_key(|trace| {
            (trace[0].at_ms, matches!(trace[0].what, Happening::Forked { .. }))
        });
        first?.pop_front()
    };
    std::iter::from_fn(next).collect()
}

#[derive(Debug, Default)]
struct Cluster {
    report: Report,
    nodes: SortedMap<NodeKey, Node>,
    answers: SortedMap<RequestId, Answer>,
    instances: SortedMap<InstanceId, Instance>,
    disturbed: Option<u64>,
}

#[derive(Debug, Default)]
struct Node {
    last_event: Option<u64>,
    is_quarantined: bool,
}

#[derive(Debug)]
struct Instance {
    node: NodeKey,
    system: System,
    is_starting: bool,
    has_ended: bool,
}

impl Cluster {
    /// Reads a line. Returns its problem, if there is one.
    fn read(&mut self, line: &TraceLine) -> Option<String> {
        let node = self.nodes.entry(line.node).or_default();
        match &line.what {
            Happening::Born => {
                let (last_event, is_quarantined) = (None, true);
                *node = Node { last_event, is_quarantined };
                self.disturbed = Some(line.at_ms);
            }
            Happening::Died | Happening::Disturbed { .. } => self.disturbed = Some(line.at_ms),
            Happening::Asked { .. } => {}
            Happening::Answered { request, answer } => {
                return self.answered(line.node, *request, *answer);
            }
            Happening::Forked { instance, system, .. } => {
                return self.forked(line, *instance, system);
            }
            Happening::Healthy { instance } => return self.changed(*instance, "is ready", false),
            Happening::Stopping { instance } => {
                if let Some(known) = self.instances.get_mut(instance) {
                    known.is_starting = false;
                }
            }
            Happening::Ended { instance } => return self.changed(*instance, "ends", true),
            Happening::Published { sequence, event, .. } => {
                self.report.events += 1;
                match &**event {
                    "quarantined" => node.is_quarantined = true,
                    "released" => node.is_quarantined = false,
                    _ => {}
                }
                let last = node.last_event.replace(*sequence)?;
                let is_wrong = *sequence != last + 1;
                let node = line.node.short();
                return is_wrong
                    .then(|| format!("{node} published event {sequence} after event {last}"));
            }
        }
        None
    }

    fn answered(&mut self, node: NodeKey, request: RequestId, answer: Answer) -> Option<String> {
        let is_acknowledged = answer == Answer::Acknowledged;
        let was_acknowledged = self.answers.get(&request) == Some(&Answer::Acknowledged);
        if !was_acknowledged {
            self.answers.insert(request, answer);
        }
        self.report.acknowledged += usize::from(is_acknowledged);
        if is_acknowledged && self.nodes.get(&node).is_some_and(|node| node.is_quarantined) {
            return Some(format!("{} acknowledged {request} in quarantine", node.short()));
        }
        let is_wrong = was_acknowledged && answer == Answer::Refused;
        is_wrong.then(|| format!("{request} was acknowledged, and is refused when asked again"))
    }

    fn forked(&mut self, line: &TraceLine, id: InstanceId, system: &System) -> Option<String> {
        self.report.instances += 1;
        let calm = self.disturbed.is_none_or(|at| line.at_ms.saturating_sub(at) > DISTURBED_MILLIS);
        let other = self.instances.iter().find(|(_, other)| {
            other.is_starting && other.system == *system && (calm || other.node == line.node)
        });
        let wrong = other.map(|(other, _)| {
            let (id, other) = (id.short(), other.short());
            format!("{id} is forked while {other} of {system} is starting")
        });
        let instance = Instance {
            node: line.node,
            system: system.clone(),
            is_starting: true,
            has_ended: false,
        };
        let earlier = self.instances.insert(id, instance);
        // A node without a quorum restarts its instances under their names.
        let is_alone = self.nodes.get(&line.node).is_some_and(|node| node.is_quarantined);
        let earlier = earlier.filter(|it| !(it.has_ended && it.node == line.node && is_alone));
        wrong.or_else(|| earlier.map(|_| format!("{} is forked a second time", id.short())))
    }

    fn changed(&mut self, id: InstanceId, what: &str, ends: bool) -> Option<String> {
        let Some(known) = self.instances.get_mut(&id) else {
            return Some(format!("{} {what} and was never forked", id.short()));
        };
        known.is_starting = false;
        let had_ended = known.has_ended;
        known.has_ended |= ends;
        had_ended.then(|| format!("{} {what} after its end", id.short()))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} lines of {} nodes: {} commands acknowledged, {} instances forked, {} events",
            self.lines, self.nodes, self.acknowledged, self.instances, self.events
        )?;
        for (at, what) in &self.findings {
            writeln!(f, "at {at} ms: {what}")?;
        }
        match self.findings.len() {
            0 => write!(f, "Nothing is wrong."),
            1 => write!(f, "1 thing is wrong."),
            many => write!(f, "{many} things are wrong."),
        }
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::{BundleId, Digest};

    use super::*;

    fn line(node: &str, at_ms: u64, what: Happening) -> TraceLine {
        let node = NodeKey::from_digest(Digest::of(node.as_bytes()));
        TraceLine { at_ms, node, what }
    }

    fn forked(n: u128) -> Happening {
        let name = |text: &str| text.parse().expect("a word is a name");
        Happening::Forked {
            instance: InstanceId::from_u128(n),
            bundle: BundleId::plain(Digest::of(b"web")),
            system: System { name: name("web"), version: name("1") },
        }
    }

    fn published(sequence: u64) -> Happening {
        Happening::Published {
            sequence,
            event: "released".to_owned(),
            bundle: None,
            text: String::new(),
        }
    }

    #[test]
    fn two_starts_at_once_a_missing_event_and_a_late_refusal_are_found() {
        let request = RequestId::from_u128(7);
        let answered = |answer| Happening::Answered { request, answer };
        let report = check(vec![vec![
            line("a", 0, published(1)),
            line("a", 1, forked(1)),
            line("a", 2, forked(2)),
            line("a", 3, published(3)),
            line("a", 4, answered(Answer::Acknowledged)),
            line("a", 5, answered(Answer::Refused)),
        ]]);
        let found: Vec<u64> = report.findings.iter().map(|(at, _)| *at).collect();
        assert_eq!(found, [2, 3, 5], "{report}");
    }

    #[test]
    fn traces_of_several_nodes_are_merged_by_time_and_a_start_comes_last() {
        let instance = InstanceId::from_u128(1);
        let one = vec![line("a", 1, forked(1)), line("a", 7, forked(2))];
        let other = vec![line("b", 2, published(1)), line("b", 7, Happening::Healthy { instance })];
        assert_eq!(check(vec![one, other]).findings, []);
    }
}
