//! Notices that the machines or the network of a large cluster are overloaded.
//!
//! Late acks cause suspicions, and these cause gossip, more probes and more connections. Without a
//! brake, a cluster that is overloaded once stays so. See "Overload" in `docs/protocol.md`.

use conduct_model::{NodeKey, Span};

use crate::timing::Timing;

const SLOWDOWN_MAX: u64 = 24;
/// A step is [`Timing::ack_within`] divided by these. Each step of delay adds one to the slowdown.
const ACK_STEPS: u64 = 7;
const TIMER_STEPS: u64 = 25;
/// A delay counts as this many steps at most.
const DELAY_STEPS_MAX: u64 = 70;
/// After so many acks, one step of a lasting delay counts as distance.
const ACKS_PER_STEP_OF_DISTANCE: u64 = 300;
/// An average rises faster than it falls, by these parts of the difference.
const RISE_PARTS: u64 = 4;
const FALL_PARTS: u64 = 16;
/// Delays are kept in thousandths of a step.
const STEP: u64 = 1000;

/// An outlier counts in full only if one of so many samples before it was one too, of another peer or timer.
const CONFIRMED_WITHIN: u8 = 8;

/// How late acks and timers come.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    acks: Average,
    /// The part of `acks` that has lasted. Far peers and lost packets are no overload.
    distance: u64,
    timers: Average,
}

/// A moving average that one pause, or one slow or hostile peer, hardly moves.
#[derive(Debug, Default)]
struct Average {
    value: u64,
    /// The peer of the last outlier, and the number of samples since.
    outlier: Option<(Option<NodeKey>, u8)>,
}

impl Average {
    fn add(&mut self, mut sample: u64, peer: Option<NodeKey>) {
        let usual = 2 * self.value + 2 * STEP;
        let last = self.outlier.take().filter(|(_, age)| *age < CONFIRMED_WITHIN);
        self.outlier = last.map(|(peer, age)| (peer, age + 1));
        if sample > usual {
            self.outlier = Some((peer, 0));
            let is_confirmed = last.is_some_and(|(other, _)| peer.is_none() || other != peer);
            if !is_confirmed {
                sample = usual;
            }
        }
        let parts = if sample > self.value { RISE_PARTS } else { FALL_PARTS };
        self.value = (self.value * (parts - 1) + sample) / parts;
    }
}

fn steps(delay: Span, parts: u64, timing: &Timing) -> u64 {
    (delay.as_millis() * parts * STEP / timing.ack_within.as_millis()).min(DELAY_STEPS_MAX * STEP)
}

impl Backlog {
    pub(crate) fn add_ack(&mut self, from: NodeKey, took: Span, timing: &Timing) {
        self.acks.add(steps(took, ACK_STEPS, timing), Some(from));
        self.distance = self.acks.value.min(self.distance + STEP / ACKS_PER_STEP_OF_DISTANCE);
    }

    pub(crate) fn add_timer(&mut self, late: Span, timing: &Timing) {
        self.timers.add(steps(late, TIMER_STEPS, timing), None);
    }

    pub(crate) fn slowdown(&self) -> u64 {
        SLOWDOWN_MAX.min(1 + self.timers.value.max(self.acks.value - self.distance) / STEP)
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    /// Twenty peers answer in turn. Returns the highest slowdown during the last round.
    fn add_rounds(backlog: &mut Backlog, rounds: u32, millis: fn(u8) -> u64) -> u64 {
        let round = |_| {
            let ack = |peer: u8| {
                let from = NodeKey::from_digest(Digest::of(&[peer]));
                backlog.add_ack(from, Span::millis(millis(peer)), &Timing::LAN);
                backlog.slowdown()
            };
            (0..20).map(ack).max().unwrap()
        };
        *Vec::from_iter((0..rounds).map(round)).last().unwrap()
    }

    #[test]
    fn late_acks_or_timers_slow_a_node_down_until_they_are_in_time_again() {
        let mut backlog = Backlog::default();
        assert_eq!(add_rounds(&mut backlog, 5, |_| 2), 1);
        assert_eq!(add_rounds(&mut backlog, 1, |_| 1_000), SLOWDOWN_MAX);
        assert_eq!(add_rounds(&mut backlog, 5, |_| 2), 1);
        backlog.add_timer(Span::millis(280), &Timing::LAN);
        assert_eq!(backlog.slowdown(), 1, "one pause is no overload");
        backlog.add_timer(Span::millis(40), &Timing::LAN);
        assert_eq!(backlog.slowdown(), 3);
    }

    #[test]
    fn one_slow_peer_and_a_lasting_distance_do_not_count() {
        let one_slow = |peer| if peer == 0 { 2_000 } else { 0 };
        let mut backlog = Backlog::default();
        assert_eq!([(); 10].map(|()| add_rounds(&mut backlog, 1, one_slow)), [1; 10]);
        let mut backlog = Backlog::default();
        assert_eq!(add_rounds(&mut backlog, 2, |_| 50), 4);
        assert_eq!(add_rounds(&mut backlog, 50, |_| 50), 1);
    }
}
