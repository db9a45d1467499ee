//! Random numbers and hashes that are the same on every machine.

use conduct_model::Span;

/// Spreads a number over all 64 bits (the finalizer of splitmix64).
pub(crate) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Random numbers from a seed: the same seed and inputs give the same decisions. Good enough to
/// spread load, never used for secrets.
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

    /// A span shorter than `limit`.
    pub(crate) fn span(&mut self, limit: Span) -> Span {
        Span::millis(self.next() % limit.as_millis().max(1))
    }

    /// Keeps up to `count` random elements.
    pub(crate) fn draw<T>(&mut self, from: &mut Vec<T>, count: usize) {
        let count = count.min(from.len());
        for place in 0..count {
            let rest = (from.len() - place) as u64;
            from.swap(place, place + (self.next() % rest) as usize);
        }
        from.truncate(count);
    }
}
