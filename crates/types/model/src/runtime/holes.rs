//! The parts of a volume's disk image that take no disk space. The file system cannot write to them,
//! because they belong to a file that holds no data: the *balloon*.
//!
//! The balloon shrinks only when the device has just grown. A set of holes therefore stays true for
//! as long as the device has the size for which the set was made, however late it arrives.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The most by which a disk image may exceed its file system because of alignment.
pub const PADDING_BYTES_MAX: u64 = 1 << 19;

const SLICE_COUNT: u64 = 512;
const SLICE_BYTES_MIN: u64 = 1 << 20;

/// A set of equally large slices of a device.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Holes {
    device_bytes: u64,
    bitmap: [u64; SLICE_COUNT as usize / 64],
}

impl Holes {
    pub const NONE: Holes = Holes { device_bytes: 0, bitmap: [0; _] };

    /// Returns the slices of a device that lie entirely within `ranges`.
    pub fn within(ranges: impl IntoIterator<Item = Range<u64>>, device_bytes: u64) -> Holes {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, previous| {
            let is_adjacent = next.start <= previous.end;
            if is_adjacent {
                previous.end = previous.end.max(next.end);
            }
            is_adjacent
        });

        let mut holes = Holes { device_bytes, ..Holes::NONE };
        let slice_bytes = holes.slice_bytes();
        for Range { start, end } in ranges {
            for index in start.div_ceil(slice_bytes)..end.min(device_bytes) / slice_bytes {
                holes.bitmap[index as usize / 64] |= 1 << (index % 64);
            }
        }
        holes
    }

    /// Returns the size of the device for which this set was made.
    pub const fn device_bytes(&self) -> u64 {
        self.device_bytes
    }

    /// Returns whether the balloon may give all other blocks back to the file system. The copies have
    /// both allocated those only if the device has grown since this set was made.
    pub const fn allows_deflation(&self, device_bytes: u64) -> bool {
        self.device_bytes + PADDING_BYTES_MAX < device_bytes
    }

    fn slice_bytes(&self) -> u64 {
        self.device_bytes.div_ceil(SLICE_COUNT).next_power_of_two().max(SLICE_BYTES_MIN)
    }

    fn has_slice(&self, index: u64) -> bool {
        index < SLICE_COUNT && self.bitmap[index as usize / 64] & 1 << (index % 64) != 0
    }

    pub fn slices(&self) -> impl Iterator<Item = Range<u64>> {
        let bytes = self.slice_bytes();
        let indexes = (0..SLICE_COUNT).filter(|index| self.has_slice(*index));
        indexes.map(move |index| index * bytes..(index + 1).saturating_mul(bytes))
    }

    pub fn bytes(&self) -> u64 {
        let count: u32 = self.bitmap.iter().map(|word| word.count_ones()).sum();
        self.slice_bytes().saturating_mul(count.into())
    }

    pub fn contains(&self, range: &Range<u64>) -> bool {
        let bytes = self.slice_bytes();
        (range.start / bytes..range.end.div_ceil(bytes)).all(|index| self.has_slice(index))
    }

    pub fn covers(&self, other: &Holes) -> bool {
        self == other || other.slices().all(|slice| self.contains(&slice))
    }

    pub fn intersection(&self, other: &Holes) -> Holes {
        Holes::within(self.slices().filter(|slice| other.contains(slice)), self.device_bytes)
    }

    /// Returns this set without its first slices, which hold at most `bytes`.
    pub fn without(&self, bytes: u64) -> Holes {
        let count = (bytes / self.slice_bytes()).min(SLICE_COUNT);
        Holes::within(self.slices().skip(count as usize), self.device_bytes)
    }

    /// Returns the parts of `range` that are not holes.
    pub fn gaps(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        let mut start = range.start;
        for slice in self.slices() {
            gaps.push(start..slice.start.min(range.end));
            start = start.max(slice.end);
        }
        gaps.push(start..range.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_whole_slices_become_holes_and_the_gaps_are_the_rest() {
        let ranges = [5 * MIB..8 * MIB + 1, 3 * MIB - 1..5 * MIB, 20 * MIB..22 * MIB - 1];
        let holes = Holes::within(ranges, 1024 * MIB);

        assert_eq!(Vec::from_iter(holes.slices()), [4 * MIB..6 * MIB, 6 * MIB..8 * MIB]);
        assert_eq!(holes.gaps(MIB..9 * MIB), [MIB..4 * MIB, 8 * MIB..9 * MIB]);
        assert!(holes.gaps(5 * MIB..7 * MIB).is_empty());
        assert_eq!(holes.without(3 * MIB).bytes(), 2 * MIB);
    }

    #[test]
    fn a_set_for_a_larger_device_never_gains_a_byte() {
        let holes = Holes::within([MIB..7 * MIB, 9 * MIB..10 * MIB], 512 * MIB);
        let coarse = Holes::within(holes.slices(), 513 * MIB);

        assert_eq!((holes.bytes(), coarse.bytes()), (7 * MIB, 4 * MIB));
        assert!(holes.covers(&coarse) && !coarse.covers(&holes));
    }

    #[test]
    fn a_forged_set_causes_no_overflow() {
        let holes = Holes { device_bytes: u64::MAX, bitmap: [u64::MAX; 8] };
        assert_eq!((holes.bytes(), holes.gaps(0..MIB).len()), (u64::MAX, 0));
        assert!(!Holes::NONE.covers(&holes.without(MIB)));
    }
}
