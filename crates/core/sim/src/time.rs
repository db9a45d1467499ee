//! Virtual time, the queue of events, and random numbers.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::fmt;
use std::ops::{Add, AddAssign, Range, Sub};

/// A moment of the simulation, or the time between two, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Moment(u64);

pub const fn micros(n: u64) -> Moment {
    Moment(n)
}

pub const fn millis(n: u64) -> Moment {
    Moment(n * 1_000)
}

pub const fn secs(n: u64) -> Moment {
    Moment(n * 1_000_000)
}

pub const fn mins(n: u64) -> Moment {
    Moment(n * 60_000_000)
}

pub const fn hours(n: u64) -> Moment {
    Moment(n * 3_600_000_000)
}

impl Moment {
    pub const ZERO: Moment = Moment(0);
    pub const NEVER: Moment = Moment(u64::MAX);

    pub const fn as_micros(self) -> u64 {
        self.0
    }

    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000
    }

    pub const fn as_secs_f64(self) -> f64 {
        self.0 as f64 / 1e6
    }

    /// How long ago `earlier` was; zero if it is yet to come.
    pub const fn since(self, earlier: Moment) -> Moment {
        Moment(self.0.saturating_sub(earlier.0))
    }
}

impl Add for Moment {
    type Output = Moment;
    fn add(self, other: Moment) -> Moment {
        Moment(self.0.saturating_add(other.0))
    }
}

impl AddAssign for Moment {
    fn add_assign(&mut self, other: Moment) {
        *self = *self + other;
    }
}

impl Sub for Moment {
    type Output = Moment;
    fn sub(self, earlier: Moment) -> Moment {
        self.since(earlier)
    }
}

/// Seconds with milliseconds: `12.345`.
impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1_000_000, self.0 / 1_000 % 1_000)
    }
}

/// Events by the moment at which they are due; those of the same moment in the order in which they
/// were planned, so that a run depends only on its seed.
#[derive(Debug)]
pub(crate) struct Schedule<E> {
    queue: BinaryHeap<Due<E>>,
    planned: u64,
}

#[derive(Debug)]
struct Due<E> {
    /// When the event is due, and its number. The heap returns the greatest first.
    order: Reverse<(Moment, u64)>,
    event: E,
}

impl<E> Ord for Due<E> {
    fn cmp(&self, other: &Due<E>) -> Ordering {
        self.order.cmp(&other.order)
    }
}

impl<E> PartialOrd for Due<E> {
    fn partial_cmp(&self, other: &Due<E>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Due<E> {
    fn eq(&self, other: &Due<E>) -> bool {
        self.order == other.order
    }
}

impl<E> Eq for Due<E> {}

impl<E> Default for Schedule<E> {
    fn default() -> Schedule<E> {
        Schedule { queue: BinaryHeap::new(), planned: 0 }
    }
}

impl<E> Schedule<E> {
    pub(crate) fn plan(&mut self, at: Moment, event: E) {
        self.queue.push(Due { order: Reverse((at, self.planned)), event });
        self.planned += 1;
    }

    /// When the next event is due.
    pub(crate) fn next_at(&self) -> Option<Moment> {
        self.queue.peek().map(|due| due.order.0.0)
    }

    pub(crate) fn take_next(&mut self) -> Option<(Moment, E)> {
        self.queue.pop().map(|due| (due.order.0.0, due.event))
    }
}

/// A chance in millionths: 5 % is 50 000.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct PerMillion(pub u32);

impl PerMillion {
    pub const NEVER: PerMillion = PerMillion(0);

    pub const fn percent(n: u32) -> PerMillion {
        PerMillion(n * 10_000)
    }
}

/// A random number generator (xoshiro256++). Each subject (a machine, the network, the plan …) has
/// its own, so that one more number in one place does not change the others.
#[derive(Clone, Debug)]
pub struct Dice([u64; 4]);

impl Dice {
    /// The random numbers of `subject` number `which` in the world with this seed.
    pub fn of(seed: u64, subject: &str, which: u64) -> Dice {
        let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        let mut mixed = subject.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, mix);
        mixed ^= which.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Dice([(); 4].map(|()| split_mix(&mut mixed)))
    }

    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        let Dice([a, b, c, d]) = self;
        let result = a.wrapping_add(*d).rotate_left(23).wrapping_add(*a);
        let shifted = *b << 17;
        *c ^= *a;
        *d ^= *b;
        *b ^= *c;
        *a ^= *d;
        *c ^= shifted;
        *d = d.rotate_left(45);
        result
    }

    /// A number below `end`; zero if there is none.
    pub fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(end)) >> 64) as u64
    }

    pub fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end.saturating_sub(range.start))
    }

    pub fn moment(&mut self, range: &Range<Moment>) -> Moment {
        micros(self.within(range.start.0..range.end.0))
    }

    /// True with this chance. A chance of zero uses no random number.
    pub fn hits(&mut self, chance: PerMillion) -> bool {
        chance.0 != 0 && self.below(1_000_000) < u64::from(chance.0)
    }

    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> Option<&'a T> {
        choices.get(self.below(choices.len() as u64) as usize)
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }
}

fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_event_is_the_earliest_and_of_one_moment_the_first_that_was_planned() {
        let mut schedule = Schedule::default();
        let (mut dice, mut waiting) = (Dice::of(1, "test", 0), Vec::new());
        for round in 0..5_000 {
            let at = millis(round + dice.below(1_000));
            schedule.plan(at, round);
            waiting.push((at, round));
            if dice.below(4) == 0 || round > 4_000 {
                waiting.sort_unstable();
                assert_eq!(schedule.next_at(), Some(waiting[0].0));
                assert_eq!(schedule.take_next(), Some(waiting.remove(0)));
            }
        }
    }

    #[test]
    fn chances_come_out_about_as_often_as_they_say() {
        let mut dice = Dice::of(1, "test", 0);
        let tries = 0..100_000;
        let hits = tries.filter(|_| dice.hits(PerMillion::percent(5))).count();
        assert!((4_700..5_300).contains(&hits), "{hits}");
        assert!((0..1_000).all(|_| (3..9).contains(&dice.within(3..9))));
    }
}
