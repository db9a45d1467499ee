//! Notices that the machines or the network of a large cluster are overloaded.
//!
//! Late acks cause suspicions, and these cause gossip, more probes and more connections. Without a
//! brake, a cluster that is overloaded once stays so. See "Overload" in `docs/protocol.md`.

use conduct_model::Span;

use crate::timing::Timing;

const SLOWDOWN_MAX: u64 = 24;
/// Each such part of [`Timing::ack_within`] that acks have waited adds one to the slowdown.
const STEPS_PER_ACK_TIMEOUT: u64 = 7;
/// The average rises faster than it falls, by these parts of the difference.
const RISE_PARTS: u64 = 4;
const FALL_PARTS: u64 = 16;

/// A moving average of how long acks have waited in queues.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    micros: u64,
}

fn step_micros(timing: &Timing) -> u64 {
    timing.ack_within.as_millis() * 1000 / STEPS_PER_ACK_TIMEOUT
}

impl Backlog {
    pub(crate) fn add(&mut self, waited: Span, timing: &Timing) {
        let step = step_micros(timing);
        // One slow or hostile peer among many must not slow this node down.
        let limit = (2 * self.micros + 4 * step).min(2 * SLOWDOWN_MAX * step);
        let waited = (waited.as_millis() * 1000).min(limit);
        let parts = if waited > self.micros { RISE_PARTS } else { FALL_PARTS };
        self.micros = (self.micros * (parts - 1) + waited) / parts;
    }

    pub(crate) fn slowdown(&self, timing: &Timing) -> u64 {
        SLOWDOWN_MAX.min(1 + self.micros / step_micros(timing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The highest slowdown during these waits.
    fn add(backlog: &mut Backlog, millis: impl Iterator<Item = u64>) -> u64 {
        let slowdowns = millis.map(|it| {
            backlog.add(Span::millis(it), &Timing::LAN);
            backlog.slowdown(&Timing::LAN)
        });
        slowdowns.max().unwrap()
    }

    #[test]
    fn late_acks_of_all_peers_slow_a_node_down_until_they_are_in_time_again() {
        let mut backlog = Backlog::default();
        assert_eq!(add(&mut backlog, [2; 100].into_iter()), 1);
        assert_eq!(add(&mut backlog, [1_000; 12].into_iter()), SLOWDOWN_MAX);
        add(&mut backlog, [0; 70].into_iter());
        assert_eq!(backlog.slowdown(&Timing::LAN), 1);
    }

    #[test]
    fn one_slow_peer_of_twenty_hardly_counts() {
        let waits = (0..1_000).map(|turn| if turn % 20 == 0 { 2_000 } else { 0 });
        assert_eq!(add(&mut Backlog::default(), waits), 2);
    }
}
