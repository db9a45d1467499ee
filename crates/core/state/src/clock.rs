//! Logical clocks. A version vector contains all known writes; a hybrid logical clock orders two
//! requests that did not know each other.

use std::fmt;
use std::sync::Arc;

use conduct_model::{NodeKey, Span, Wall};
use serde::de::{Error, Unexpected};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// No writer writes so often. A peer that claims more would leave no number for later writes.
pub const VERSION_MAX: u64 = 1 << 48;

/// How far a stamp may be ahead of the clock of a node that is asked to confirm it.
pub const STAMP_AHEAD_MAX: Span = Span::secs(5);

/// Bits of a stamp below the millisecond; they count the stamps within one.
const COUNTER_BITS: u32 = 16;

/// One run of a daemon, as the writer of records. The id is random and new for each run, so no
/// version is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct WriterId(u64);

/// The id of a write: its writer, and the number that the writer gave it, from 1 on. Papers about
/// CRDTs call it a dot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct WriteId {
    pub writer: WriterId,
    #[serde(deserialize_with = "version")]
    pub version: u64,
}

/// For each writer the version up to which all of its writes are known. If a write is known and has
/// no record, the record was removed or replaced.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Vector {
    /// In the order of the writers. Copies share them until one changes.
    entries: Arc<Vec<(WriterId, u64)>>,
    hash: u64,
}

/// Milliseconds since 1970, and a counter within each.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Hlc(#[serde(deserialize_with = "moment")] u64);

/// When and through which node a client made a request. No two requests have the same stamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Stamp {
    pub hlc: Hlc,
    pub node: NodeKey,
}

/// The wall clock that a stamp is made from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reading {
    Own(Wall),
    /// The clock of a peer that refused a stamp of this node because it was too far ahead.
    Peer(Wall),
}

/// The hybrid logical clock of one node. Its last stamp is stored with the write that used it, so
/// a restart under an earlier wall clock repeats none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    pub(crate) last: Hlc,
}

fn version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match u64::deserialize(deserializer)? {
        version @ 1..=VERSION_MAX => Ok(version),
        other => Err(D::Error::invalid_value(
            Unexpected::Unsigned(other),
            &"a version with room for later ones",
        )),
    }
}

fn moment<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match u64::deserialize(deserializer)? {
        moment if moment <= Hlc::LAST.0 => Ok(moment),
        other => Err(D::Error::invalid_value(
            Unexpected::Unsigned(other),
            &"a stamp with room for later ones",
        )),
    }
}

impl WriterId {
    pub const fn from_u64(number: u64) -> WriterId {
        WriterId(number)
    }

    pub const fn as_u64(self) -> u64 {
        self.0
    }
}

impl WriteId {
    pub const fn new(writer: WriterId, version: u64) -> WriteId {
        WriteId { writer, version }
    }
}

/// What one entry adds to the hash of a vector. The sum does not depend on the order of entries.
fn weight(writer: WriterId, version: u64) -> u64 {
    if version == 0 {
        return 0;
    }
    let mut z = writer.0 ^ version.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Vector {
    /// 0 for an unknown writer.
    pub fn get(&self, writer: WriterId) -> u64 {
        self.find(writer).map_or(0, |at| self.entries[at].1)
    }

    pub fn covers(&self, id: WriteId) -> bool {
        id.version <= self.get(id.writer)
    }

    pub fn covers_all(&self, other: &Vector) -> bool {
        let mut entries = other.iter();
        entries.all(|(writer, version)| version <= self.get(writer))
    }

    /// In the order of the writers.
    pub fn iter(&self) -> impl Iterator<Item = (WriterId, u64)> + '_ {
        self.entries.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// 0 removes the writer.
    pub(crate) fn set(&mut self, writer: WriterId, version: u64) {
        let before = self.get(writer);
        if before == version {
            return;
        }
        self.hash = self.hash.wrapping_sub(weight(writer, before));
        self.hash = self.hash.wrapping_add(weight(writer, version));
        match self.find(writer) {
            Ok(at) if version == 0 => {
                Arc::make_mut(&mut self.entries).remove(at);
            }
            Ok(at) => Arc::make_mut(&mut self.entries)[at].1 = version,
            Err(at) => insert_tight(Arc::make_mut(&mut self.entries), at, (writer, version)),
        }
    }

    pub(crate) fn raise(&mut self, writer: WriterId, version: u64) {
        if version > self.get(writer) {
            self.set(writer, version);
        }
    }

    fn find(&self, writer: WriterId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&writer, |entry| entry.0)
    }
}

/// Makes room for one more entry without doubling the capacity: a simulation has the states of
/// thousands of nodes, and unused capacity would be most of its memory.
pub(crate) fn insert_tight<T>(items: &mut Vec<T>, at: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(items.len() / 8 + 4);
    }
    items.insert(at, item);
}

impl FromIterator<(WriterId, u64)> for Vector {
    fn from_iter<I: IntoIterator<Item = (WriterId, u64)>>(entries: I) -> Vector {
        let mut vector = Vector::default();
        for (writer, version) in entries {
            vector.raise(writer, version);
        }
        vector
    }
}

impl Serialize for Vector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Vector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Vector, D::Error> {
        let entries = Vec::<WriteId>::deserialize(deserializer)?;
        // In order, so that reading a long one is linear.
        match entries.is_sorted_by(|one, next| one.writer < next.writer) {
            true => Ok(entries.iter().map(|id| (id.writer, id.version)).collect()),
            false => Err(D::Error::custom("writers out of order")),
        }
    }
}

impl Hlc {
    /// Thousands of years from now. Later stamps are refused, so there is always a stamp after a
    /// known one.
    pub const LAST: Hlc = Hlc(u64::MAX >> 1);

    /// The first stamp of a millisecond.
    pub const fn from_wall(wall: Wall) -> Hlc {
        let (millis, last) = (wall.as_millis(), Hlc::LAST.0 >> COUNTER_BITS);
        Hlc(if millis > last { last } else { millis } << COUNTER_BITS)
    }

    pub const fn as_u64(self) -> u64 {
        self.0
    }

    pub const fn wall(self) -> Wall {
        Wall::from_millis(self.0 >> COUNTER_BITS)
    }

    const fn next(self) -> Hlc {
        match self.0 < Hlc::LAST.0 {
            true => Hlc(self.0 + 1),
            false => Hlc::LAST,
        }
    }

    /// Whether a stamp is too far ahead of a node's clock to be confirmed: it would win against
    /// every honest request until the clocks catch up.
    pub fn is_ahead_of(self, now: Wall) -> bool {
        let latest = now.as_millis().saturating_add(STAMP_AHEAD_MAX.as_millis());
        self.wall().as_millis() > latest
    }
}

impl Clock {
    /// A stamp later than that of the record that it replaces. `salt` differs from call to call,
    /// because with the clock of a peer the counter cannot continue from this node's last stamp.
    pub(crate) fn issue(&mut self, reading: Reading, replaces: Option<Hlc>, salt: u64) -> Hlc {
        let after = replaces.map_or(Hlc(0), Hlc::next);
        self.last = match reading {
            Reading::Own(wall) => Hlc::from_wall(wall).max(self.last.next()).max(after),
            Reading::Peer(wall) => {
                let anew = Hlc(Hlc::from_wall(wall).0 | (salt & ((1 << COUNTER_BITS) - 1)));
                // The replaced record may itself have a stamp that is too far ahead, if its node
                // died before it could make a new one. This node knows that record, so it removes
                // it in any case.
                match after.is_ahead_of(wall) {
                    true => anew,
                    false => anew.max(after),
                }
            }
        };
        self.last
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.writer, self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    const NOON: Wall = Wall::from_millis(43_200_000);
    const ONE: Wall = Wall::from_millis(46_800_000);

    #[test]
    fn a_stamp_is_later_than_the_last_and_than_what_it_replaces() {
        let mut clock = Clock::default();
        let first = clock.issue(Reading::Own(NOON), None, 1);
        assert_eq!(first.wall(), NOON);
        let second = clock.issue(Reading::Own(Wall::from_millis(0)), None, 2);
        assert!(second > first, "the wall clock fell, the stamp did not");
        let third = clock.issue(Reading::Own(NOON), Some(Hlc::from_wall(ONE)), 3);
        assert!(third > Hlc::from_wall(ONE));
    }

    #[test]
    fn a_stamp_more_than_five_seconds_ahead_is_made_anew_by_the_clock_that_refused_it() {
        let five = Wall::from_millis(NOON.as_millis() + 5_000);
        assert!(!Hlc::from_wall(five).is_ahead_of(NOON));
        let mut clock = Clock::default();
        let hasty = clock.issue(Reading::Own(ONE), None, 1);
        assert!(hasty.is_ahead_of(NOON));
        let anew = clock.issue(Reading::Peer(NOON), Some(hasty), 2);
        assert!(!anew.is_ahead_of(NOON));
        assert!(!clock.issue(Reading::Own(NOON), None, 3).is_ahead_of(NOON));
    }

    #[test]
    fn at_the_end_of_time_the_clock_stands_still() {
        let mut clock = Clock::default();
        let never = Wall::from_millis(u64::MAX);
        let last = clock.issue(Reading::Own(never), Some(Hlc::LAST), 1);
        assert_eq!(last, Hlc::LAST);
        assert_eq!(clock.issue(Reading::Own(never), Some(last), 2), Hlc::LAST);
    }

    #[test]
    fn the_hash_of_a_vector_depends_on_what_it_covers_and_not_on_how_that_came_about() {
        let (a, b) = (WriterId(7), WriterId(8));
        let mut one = Vector::from_iter([(a, 3), (b, 1)]);
        let two = Vector::from_iter([(b, 1), (a, 1), (a, 3)]);
        assert_eq!(one.hash(), two.hash());
        assert_eq!(decode(&encode(&one)), Ok(two.clone()));
        one.set(b, 0);
        assert_eq!(one.hash(), Vector::from_iter([(a, 3)]).hash());
        assert!(two.covers_all(&one) && !one.covers_all(&two));
    }

    #[test]
    fn a_number_that_leaves_none_for_later_is_refused() {
        let read = |version| decode::<WriteId>(&encode(&(7u64, version)));
        assert!(read(VERSION_MAX).is_ok());
        assert!(read(VERSION_MAX + 1).is_err() && read(0).is_err());
        assert!(decode::<Hlc>(&encode(&Hlc::LAST.0)).is_ok());
        assert!(decode::<Hlc>(&encode(&(Hlc::LAST.0 + 1))).is_err());
        let vector = |entries: &[(u64, u64)]| decode::<Vector>(&encode(entries));
        assert!(vector(&[(1, 1), (2, VERSION_MAX)]).is_ok());
        assert!(vector(&[(1, 1), (2, VERSION_MAX + 1)]).is_err());
        assert!(vector(&[(2, 1), (1, 1)]).is_err());
    }
}
