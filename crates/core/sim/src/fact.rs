//! Results of a run: facts for the checkers, the coverage, and the fingerprint.

use std::fmt;

use bytes::Bytes;
use conduct_model::runtime::Exit;
use conduct_model::{BundleId, InstanceId, SortedMap};
use conduct_node::{Effect, Event, LinkOrder, Reply};

use crate::history::OperationId;
use crate::time::Moment;

/// An event on a node, for the checkers at the moment when it happens.
#[derive(Clone, Copy, Debug)]
pub enum Fact<'a> {
    DaemonStarted,
    DaemonEnded,
    Paused,
    Resumed,
    PowerLost,
    DiskReplaced,
    /// By this many milliseconds.
    WallClockSet(i64),
    /// A fault of the plan began or ended; the node does not matter.
    Fault(&'a str),
    Published(&'a Event),
    /// A client makes a request; the node does not matter.
    Requested(OperationId),
    /// A client sends a request to the node, for the first time or again.
    Sent(OperationId),
    Answered(OperationId, &'a Reply),
    /// A client knows the outcome; the node does not matter.
    Settled(OperationId),
    /// The node orders a start. The instance gets the addresses of this many others of its system.
    StartOrdered(InstanceId, BundleId, usize),
    Forked(InstanceId),
    Ready(InstanceId),
    /// SIGTERM was sent.
    Stopping(InstanceId),
    Ended(InstanceId, Exit),
}

/// Whether facts are recorded: as a timeline for people, and as a trace for programs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Recording {
    /// The fastest.
    #[default]
    Nothing,
    Everything,
}

/// A line of the timeline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    pub at: Moment,
    pub node: Option<usize>,
    pub text: String,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node.map_or_else(String::new, |node| format!("n{node}"));
        write!(f, "{:>10}  {node:<5}{}", self.at.to_string(), self.text)
    }
}

/// A decision of a node. It must not depend on the wall clock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    pub at: Moment,
    pub node: usize,
    pub bundle: Option<BundleId>,
    pub what: &'static str,
}

/// A rule that was broken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    pub rule: &'static str,
    pub at: Moment,
    pub what: String,
}

/// How often each situation occurred that should occur now and then.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage(pub SortedMap<&'static str, u64>);

impl Coverage {
    pub(crate) fn count(&mut self, label: &'static str) {
        *self.0.entry(label).or_default() += 1;
    }

    pub fn times(&self, label: &str) -> u64 {
        self.0.get(label).copied().unwrap_or(0)
    }

    pub fn add(&mut self, other: &Coverage) {
        for (label, times) in &other.0 {
            *self.0.entry(label).or_default() += times;
        }
    }

    pub(crate) fn count_fact(&mut self, fact: &Fact<'_>) {
        self.count(match fact {
            Fact::Published(event) => event.kind.name(),
            Fact::DaemonStarted => "daemon started",
            Fact::DaemonEnded => "daemon ended",
            Fact::Paused => "paused",
            Fact::PowerLost => "power lost",
            Fact::DiskReplaced => "disk replaced",
            Fact::WallClockSet(_) => "wall clock set",
            _ => return,
        });
    }
}

/// One number for a whole run, from all its events and effects. Two runs that differ anywhere have
/// different numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fingerprint(pub u64);

impl Default for Fingerprint {
    fn default() -> Fingerprint {
        Fingerprint(0x9e37_79b9_7f4a_7c15)
    }
}

impl Fingerprint {
    pub(crate) fn mix(&mut self, value: u64) {
        self.fold(self.0 ^ value, 0xd6e8_feb8_6659_fd93);
    }

    pub(crate) fn effect(&mut self, node: usize, effect: &Effect) {
        self.mix(node as u64);
        match effect {
            Effect::Datagram { bytes, .. } => self.bytes(1, bytes),
            Effect::Frame { bytes, .. } => self.bytes(2, bytes),
            Effect::Link(order) => self.mix(
                3 << 32
                    ^ match order {
                        LinkOrder::Address { .. } => 1,
                        LinkOrder::Keep { .. } => 2,
                        LinkOrder::Release { .. } => 3,
                        LinkOrder::Dial { .. } => 4,
                        LinkOrder::AskKernel { .. } => 5,
                    },
            ),
            Effect::Persist { n, writes } => {
                self.mix(4 << 32 ^ *n);
                for write in writes {
                    self.bytes(4, &write.key);
                    self.bytes(4, write.value.as_ref().unwrap_or(&Bytes::new()));
                }
            }
            Effect::Runtime(_) => self.mix(5 << 32),
            Effect::Archive(_) => self.mix(6 << 32),
            Effect::Publish(event) => self.mix(7 << 32 ^ event.sequence),
            Effect::Reply { client, .. } => self.mix(8 << 32 ^ client.0),
            Effect::Arm(time) => self.mix(9 << 32 ^ time.as_millis()),
            Effect::End(_) => self.mix(10 << 32),
            Effect::Lease { held, .. } => self.mix(11 << 32 ^ u64::from(held.is_some())),
        }
    }

    /// Mixes sixteen bytes with one multiplication: packets are most of the data.
    fn bytes(&mut self, kind: u64, bytes: &Bytes) {
        self.mix(kind << 32 ^ bytes.len() as u64);
        let chunks = bytes.chunks_exact(16);
        let mut last = [0; 16];
        last[..chunks.remainder().len()].copy_from_slice(chunks.remainder());
        for chunk in chunks.chain([&last[..]]) {
            let mut pair = [0; 16];
            pair.copy_from_slice(chunk);
            let pair = u128::from_le_bytes(pair);
            let (one, other) = (pair as u64, (pair >> 64) as u64);
            self.fold(one ^ self.0, other ^ 0xd6e8_feb8_6659_fd93);
        }
    }

    fn fold(&mut self, one: u64, other: u64) {
        let folded = u128::from(one) * u128::from(other);
        self.0 = (folded as u64) ^ ((folded >> 64) as u64) ^ self.0.rotate_left(23);
    }
}
