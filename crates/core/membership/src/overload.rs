//! Detection of CPU and network overload.
//!
//! Under overload, probe acks arrive late and nodes suspect each other of having failed. That
//! causes more gossip, probes and connections, which add to the load. Without throttling, this
//! feedback loop keeps the cluster from recovering. See "Overload" in `docs/internals/protocol.md`.

use conduct_model::{NodeKey, TimeSpan};

use crate::timing::Timing;

const SLOWDOWN_MAX: u64 = 24;
/// Controls how strongly late probe acks slow down gossip. An average delay of one full
/// [`Timing::ack_timeout`] adds this much to the slowdown factor.
const ACK_STEPS: u64 = 7;
const TIMER_STEPS: u64 = 25;
/// Average timer lag, in steps, from which a node counts as starved of CPU.
const STARVED_STEPS_MIN: u64 = 8;
/// Cap on a single delay sample in the overload detector, in steps. A step is the amount of delay
/// that adds one to the gossip slowdown factor.
const DELAY_STEPS_MAX: u64 = 70;
/// Limits how fast the baseline latency rises: by one `STEP` per this many acks. Only latency above
/// the baseline counts as overload, so a higher value means that a lasting slowdown takes longer to
/// be accepted as normal.
const ACKS_PER_BASELINE_STEP: u64 = 300;
/// Smoothing divisor for samples above the moving average. Smaller than `FALL_DIVISOR`, so the
/// average rises faster than it falls.
const RISE_DIVISOR: u64 = 4;
const FALL_DIVISOR: u64 = 16;
/// The amount of delay that adds one to the gossip slowdown factor. Delays are stored as
/// fixed-point numbers, in thousandths of this step.
const STEP: u64 = 1000;

/// Number of samples for which an unusually high delay is remembered. A single outlier does not
/// indicate overload, so it is clamped. It counts in full only if a different peer or timer also
/// produced an outlier within this window.
const OUTLIER_WINDOW: u8 = 8;

/// Estimates overload from ack latency and timer lag.
#[derive(Debug, Default)]
pub(crate) struct OverloadDetector {
    acks: Average,
    /// The normal, long-term latency of probe acks, caused by distant peers and packet loss. Only
    /// latency above this baseline counts as overload.
    baseline: u64,
    timers: Average,
}

/// A moving average that clamps outliers, so that a single pause or one slow or malicious peer
/// barely affects it.
#[derive(Debug, Default)]
struct Average {
    value: u64,
    /// The most recent outlier among the delay samples: which peer it came from, and how many
    /// samples ago.
    outlier: Option<(Option<NodeKey>, u8)>,
}

impl Average {
    fn add(&mut self, mut sample: u64, peer: Option<NodeKey>) {
        let threshold = 2 * self.value + 2 * STEP;
        let last = self.outlier.take().filter(|(_, age)| *age < OUTLIER_WINDOW);
        self.outlier = last.map(|(peer, age)| (peer, age + 1));
        if sample > threshold {
            self.outlier = Some((peer, 0));
            let is_confirmed = last.is_some_and(|(other, _)| peer.is_none() || other != peer);
            if !is_confirmed {
                sample = threshold;
            }
        }

        let divisor = if sample > self.value { RISE_DIVISOR } else { FALL_DIVISOR };
        self.value = (self.value * (divisor - 1) + sample) / divisor;
    }
}

fn delay_in_steps(delay: TimeSpan, steps_per_timeout: u64, timing: &Timing) -> u64 {
    (delay.as_millis() * steps_per_timeout * STEP / timing.ack_timeout.as_millis())
        .min(DELAY_STEPS_MAX * STEP)
}

impl OverloadDetector {
    pub(crate) fn add_ack(&mut self, from: NodeKey, latency: TimeSpan, timing: &Timing) {
        self.add_ack_delay(from, delay_in_steps(latency, ACK_STEPS, timing));
    }

    /// Adds an ack that can only lower the estimate, because an agent may delay it on purpose.
    /// Without these acks, a node whose peers are all agents would keep its last estimate forever.
    pub(crate) fn add_agent_ack(&mut self, from: NodeKey, latency: TimeSpan, timing: &Timing) {
        self.add_ack_delay(from, delay_in_steps(latency, ACK_STEPS, timing).min(self.acks.value));
    }

    fn add_ack_delay(&mut self, from: NodeKey, delay: u64) {
        self.acks.add(delay, Some(from));
        self.baseline = self.acks.value.min(self.baseline + STEP / ACKS_PER_BASELINE_STEP);
    }

    pub(crate) fn add_timer(&mut self, lag: TimeSpan, timing: &Timing) {
        self.timers.add(delay_in_steps(lag, TIMER_STEPS, timing), None);
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.timers.value >= STARVED_STEPS_MIN * STEP
    }

    pub(crate) fn slowdown(&self) -> u64 {
        SLOWDOWN_MAX.min(1 + self.timers.value.max(self.acks.value - self.baseline) / STEP)
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    /// Feeds the overload detector one ack from each of 20 peers per round. Returns the highest
    /// slowdown factor in the last round.
    fn add_rounds(detector: &mut OverloadDetector, rounds: u32, millis: fn(u8) -> u64) -> u64 {
        let round = |_| {
            let ack = |peer: u8| {
                let from = NodeKey::from_digest(Digest::of(&[peer]));
                detector.add_ack(from, TimeSpan::millis(millis(peer)), &Timing::LAN);
                detector.slowdown()
            };
            (0..20).map(ack).max().unwrap()
        };
        *Vec::from_iter((0..rounds).map(round)).last().unwrap()
    }

    #[test]
    fn late_acks_or_timers_raise_slowdown_until_they_recover() {
        let mut detector = OverloadDetector::default();
        assert_eq!(add_rounds(&mut detector, 5, |_| 2), 1);
        assert_eq!(add_rounds(&mut detector, 1, |_| 1_000), SLOWDOWN_MAX);
        assert_eq!(add_rounds(&mut detector, 5, |_| 2), 1);

        detector.add_timer(TimeSpan::millis(280), &Timing::LAN);
        assert_eq!(detector.slowdown(), 1, "a single pause is not overload");
        detector.add_timer(TimeSpan::millis(40), &Timing::LAN);
        assert_eq!(detector.slowdown(), 3);
    }

    #[test]
    fn one_slow_peer_or_constant_latency_is_not_overload() {
        let one_slow = |peer| if peer == 0 { 2_000 } else { 0 };
        let mut detector = OverloadDetector::default();
        assert_eq!([(); 10].map(|()| add_rounds(&mut detector, 1, one_slow)), [1; 10]);

        let mut detector = OverloadDetector::default();
        assert_eq!(add_rounds(&mut detector, 2, |_| 50), 4);
        assert_eq!(add_rounds(&mut detector, 50, |_| 50), 1);
    }
}
