//! Deterministic, platform-independent random numbers and hashing.

use conduct_model::{TimeSpan, mix};

/// A seeded pseudorandom number generator, which keeps decisions reproducible. Suitable for
/// spreading load, but not cryptographically secure.
#[derive(Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(mix(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a random duration shorter than `limit`.
    pub(crate) fn jitter(&mut self, limit: TimeSpan) -> TimeSpan {
        TimeSpan::millis(self.next() % limit.as_millis().max(1))
    }

    /// Reduces `items` to a random sample of at most `count` elements.
    pub(crate) fn sample<T>(&mut self, items: &mut Vec<T>, count: usize) {
        let count = count.min(items.len());
        for index in 0..count {
            let rest = (items.len() - index) as u64;
            items.swap(index, index + (self.next() % rest) as usize);
        }
        items.truncate(count);
    }
}
