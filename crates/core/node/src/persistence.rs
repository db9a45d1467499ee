//! What a node keeps on its disk, and effects that wait until a write has been synced to it.
//!
//! A node never waits for its disk. A step that writes something goes on, and effects that others
//! could rely on wait here until the write is on disk. So a slow disk delays only these effects.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use conduct_membership::{AfterWrite as MembershipAfterWrite, DiskKey, DiskRecord};
use conduct_model::runtime::Seed;
use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, RequestId, SortedMap, SortedSet, Span, SystemName, Time,
    VolumeEpoch, VolumeName, Wall,
};
use conduct_scheduler::{PromisesStored, ReportedInstance, Requirements, StoredPromises, Version};
use conduct_state::{Pool, Record, State, WriteId, WriterId, Writes, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::Duty;
use crate::driver::{Effect, Write};
use crate::messages::{ConfirmationId, Message};

/// At most this many writes are under way to the disk. Further ones are joined to one write.
const WRITES_MAX: usize = 32;

/// At most this many effects wait for a failing disk. Further messages are dropped: their receivers
/// ask again.
const WAITING_MAX: usize = 4_096;

/// After a failure the writes are tried again after this span.
const RETRY_SPAN: Span = Span::secs(1);

/// A disk without an answer for this long is checked once more after [`LOOK_AGAIN_SPAN`], and then
/// counts as failing. It is checked twice, because after a pause of the node itself every answer is
/// late.
const LATE_SPAN: Span = Span::secs(4);
const LOOK_AGAIN_SPAN: Span = Span::secs(1);

const CRASHES_MAX: usize = 3;
const CRASHES_SPAN: Span = Span::secs(60);

/// An effect that waits until all earlier writes are on disk.
#[derive(Debug)]
pub(crate) enum AfterWrite {
    /// The result of a rollout of this system is on disk.
    Requests(SystemName),
    Send {
        to: NodeKey,
        message: Box<Message>,
    },
    Membership(MembershipAfterWrite),
    Scheduler(PromisesStored),
    Prepare(InstanceId),
    Start {
        instance: InstanceId,
        /// If the write takes too long, the instance is not started.
        ordered: Time,
        seeds: Vec<Seed>,
    },
    /// Own records up to this version may be sent to other nodes.
    OwnRecords(u64),
    /// This node has everything that the voters before this epoch have confirmed.
    Synced(u64),
    /// A node that departs has sent the ends of its instances.
    LastReports,
    /// This node's disk counts for the confirmation.
    Confirm(ConfirmationId),
}

/// The writes of one node that are not on disk yet.
pub(crate) struct Persistence {
    /// The number of the last write that the driver got.
    last: u64,
    /// How many writes the disk had when the daemon started.
    earlier: u64,
    /// Entries of the next write; a later value of a key replaces an earlier one.
    batch: SortedMap<Bytes, Option<Bytes>>,
    waiting: Vec<AfterWrite>,
    in_flight: VecDeque<InFlight>,
    health: Health,
    pace: Pace,
    was_failing: bool,
}

struct InFlight {
    n: u64,
    since: Time,
    writes: Vec<Write>,
    waiting: Vec<AfterWrite>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Good,
    /// The driver gets no write until then.
    Failing {
        retry_at: Time,
    },
    /// The driver got all writes again; the first one that reaches the disk ends the failure.
    Retrying,
}

/// The speed of a disk that reports no failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Good,
    Late { seen: Time },
    Stalled,
}

impl Default for Persistence {
    fn default() -> Persistence {
        Persistence {
            earlier: 0,
            last: 0,
            batch: SortedMap::new(),
            waiting: Vec::new(),
            in_flight: VecDeque::new(),
            health: Health::Good,
            pace: Pace::Good,
            was_failing: false,
        }
    }
}

impl Persistence {
    pub(crate) fn continue_after(&mut self, writes: u64) {
        self.earlier = writes;
    }

    /// How many writes the disk has had once it has write `n` of this daemon.
    pub(crate) const fn disk_writes(&self, n: u64) -> u64 {
        self.earlier.saturating_add(n)
    }

    /// Writes an entry with everything else of this step; `None` removes it.
    pub(crate) fn write(&mut self, entry: Entry<'_>, value: Option<&impl Serialize>) {
        self.batch.insert(entry.key(), value.map(to_disk));
    }

    pub(crate) fn write_records(&mut self, writes: Writes) {
        for (name, value) in writes {
            let key = Entry::Record(&name).key();
            self.batch.insert(key, value.map(Bytes::from));
        }
    }

    /// Executes `then` once all writes so far, this step's included, are on disk.
    pub(crate) fn after_writes(&mut self, then: AfterWrite) {
        // A message may get lost anyway: its receiver asks again.
        if !matches!(then, AfterWrite::Send { .. }) || !self.is_full() {
            self.waiting.push(then);
        }
    }

    /// Whether the disk fails and [`WAITING_MAX`] effects wait for it: no action may begin whose
    /// effects would have to wait, too.
    pub(crate) fn is_full(&self) -> bool {
        let in_flight = self.in_flight.iter().map(|write| write.waiting.len());
        self.is_failing() && in_flight.sum::<usize>() + self.waiting.len() >= WAITING_MAX
    }

    /// Whether writes fail, or take too long.
    pub(crate) fn is_failing(&self) -> bool {
        self.health != Health::Good || self.pace == Pace::Stalled
    }

    /// Called in every step. Returns whether the disk fails, if that has changed.
    pub(crate) fn check(&mut self, now: Time) -> Option<bool> {
        let oldest = self.in_flight.front();
        let is_late = oldest.is_some_and(|write| now.since(write.since) >= LATE_SPAN);
        self.pace = match self.pace {
            _ if !is_late => Pace::Good,
            Pace::Good => Pace::Late { seen: now },
            Pace::Late { seen } if now.since(seen) >= LOOK_AGAIN_SPAN => Pace::Stalled,
            pace => pace,
        };
        let is_failing = self.is_failing();
        let before = std::mem::replace(&mut self.was_failing, is_failing);
        (before != is_failing).then_some(is_failing)
    }

    /// The time of the next check, if no step comes before.
    pub(crate) fn due(&self) -> Time {
        match (self.health, self.pace) {
            (Health::Failing { retry_at }, _) => retry_at,
            (_, Pace::Good) => {
                let oldest = self.in_flight.front();
                oldest.map_or(Time::NEVER, |write| write.since + LATE_SPAN)
            }
            (_, Pace::Late { seen }) => seen + LOOK_AGAIN_SPAN,
            (_, Pace::Stalled) => Time::NEVER,
        }
    }

    /// At the end of a step: gives the driver the writes. Returns the effects that need no write.
    #[must_use]
    pub(crate) fn flush(&mut self, now: Time, effects: &mut Vec<Effect>) -> Vec<AfterWrite> {
        match self.health {
            Health::Failing { retry_at } if now < retry_at => return Vec::new(),
            Health::Failing { .. } => self.health = Health::Retrying,
            Health::Good | Health::Retrying => {}
        }
        if !self.batch.is_empty() {
            if self.in_flight.len() < WRITES_MAX {
                effects.push(self.hand_over(now));
            }
            return Vec::new();
        }
        match self.in_flight.back_mut() {
            None => std::mem::take(&mut self.waiting),
            Some(last) => {
                last.waiting.append(&mut self.waiting);
                Vec::new()
            }
        }
    }

    fn hand_over(&mut self, since: Time) -> Effect {
        self.last += 1;
        self.write(Entry::Writes, Some(&self.disk_writes(self.last)));
        let batch = std::mem::take(&mut self.batch).into_iter();
        let writes: Vec<Write> = batch.map(|(key, value)| Write { key, value }).collect();
        self.in_flight.push_back(InFlight {
            n: self.last,
            since,
            writes: writes.clone(),
            waiting: std::mem::take(&mut self.waiting),
        });
        Effect::Persist { n: self.last, writes }
    }

    /// Everything up to `n` is on disk. Returns the effects that waited for it, in order.
    #[must_use]
    pub(crate) fn stored(&mut self, n: u64) -> Vec<AfterWrite> {
        let mut released = Vec::new();
        while let Some(write) = self.in_flight.pop_front_if(|write| write.n <= n) {
            released.extend(write.waiting);
        }
        // Before the retry no write was under way, so this answer belongs to a new one.
        if self.health == Health::Retrying {
            self.health = Health::Good;
        }
        released
    }

    /// The writes from `n` on may not be on disk: all of them are written again, a little later.
    pub(crate) fn failed(&mut self, now: Time, n: u64) {
        let Some(first) = self.in_flight.iter().position(|write| write.n >= n) else {
            return;
        };
        let mut batch = SortedMap::new();
        let mut waiting = Vec::new();
        for write in self.in_flight.drain(first..) {
            let writes = write.writes.into_iter();
            batch.extend(writes.map(|write| (write.key, write.value)));
            waiting.extend(write.waiting);
        }
        batch.append(&mut self.batch);
        waiting.append(&mut self.waiting);
        (self.batch, self.waiting) = (batch, waiting);
        self.health = Health::Failing { retry_at: now + RETRY_SPAN };
    }
}

/// The subject of an entry on the disk.
#[derive(Clone, Copy)]
pub(crate) enum Entry<'a> {
    /// The state has its own keys for its entries.
    Record(&'a [u8]),
    Membership(&'a DiskKey),
    Instance(InstanceId),
    /// The latest decision that this node obeyed.
    Obeyed(&'a SystemName),
    Promise(&'a SystemName),
    /// See [`StoredPromises::forgotten`].
    ForgottenPromises,
    Request(RequestId),
    Recovery,
    /// How many writes the disk has had. Peers notice by it when the disk is an older one.
    Writes,
}

const RECORD: u8 = b's';
const MEMBERSHIP: u8 = b'm';
const INSTANCE: u8 = b'x';
const OBEYED: u8 = b'f';
const PROMISE: u8 = b'p';
const FORGOTTEN_PROMISES: u8 = b'o';
const REQUEST: u8 = b'q';
const RECOVERY: u8 = b'r';
const WRITES: u8 = b'w';

/// The format of the values of all entries except records.
const DISK_FORMAT: u8 = 1;

impl Entry<'_> {
    pub(crate) fn key(self) -> Bytes {
        let (kind, name) = match self {
            Entry::Record(name) => (RECORD, name.to_vec()),
            Entry::Membership(key) => (MEMBERSHIP, codec::encode(key)),
            Entry::Instance(instance) => (INSTANCE, instance.as_u128().to_be_bytes().to_vec()),
            Entry::Obeyed(system) => (OBEYED, codec::encode(system)),
            Entry::Promise(system) => (PROMISE, codec::encode(system)),
            Entry::Writes => (WRITES, Vec::new()),
            Entry::Recovery => (RECOVERY, Vec::new()),
            Entry::ForgottenPromises => (FORGOTTEN_PROMISES, Vec::new()),
            Entry::Request(request) => (REQUEST, request.as_u128().to_be_bytes().to_vec()),
        };
        [&[kind][..], &name].concat().into()
    }
}

pub(crate) fn to_disk(value: &impl Serialize) -> Bytes {
    let mut bytes = vec![DISK_FORMAT];
    bytes.extend(codec::encode(value));
    bytes.into()
}

fn from_disk<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (format, value) = bytes.split_first()?;
    match *format {
        DISK_FORMAT => codec::decode_any_version(value).ok(),
        _ => None,
    }
}

/// An instance that this node admitted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InstanceRecord {
    pub(crate) system: SystemName,
    /// The latest decision with an order for it.
    pub(crate) version: Version,
    pub(crate) requirements: Arc<Requirements>,
    pub(crate) instance: ReportedInstance,
    /// The copies that it uses.
    pub(crate) volumes: SortedMap<VolumeName, VolumeEpoch>,
    /// Its own address, from its latest launch.
    pub(crate) address: Option<Ipv4Addr>,
}

/// A change that a client requested through this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RequestRecord {
    pub(crate) at: Wall,
    /// A description. The same id with another description is a mistake of the client.
    pub(crate) what: String,
    pub(crate) bundle: Option<BundleId>,
    /// The write of the request. A client that repeats the request gets its answer when this write
    /// is confirmed.
    pub(crate) write: WriteId,
    /// How many disks had it when it was acknowledged. Without this, a request that is repeated
    /// after a restart could replace a later one.
    pub(crate) acknowledged: Option<u32>,
}

/// What this node still has to write because voters were forced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum PendingRecovery {
    /// It forced them itself.
    Forced,
    /// It learned of them when it knew the voters of the epoch `before`, and these changes.
    Learned { before: u64, changes: Vec<KnownChange> },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KnownChange {
    pub(crate) write: WriteId,
    pub(crate) at: Wall,
    pub(crate) what: String,
}

/// The content of the disk, from earlier runs of the daemon.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restored {
    /// Every key and value, in the order of the keys.
    pub records: Vec<(Bytes, Bytes)>,
    /// The store has dropped damaged entries, or is a copy. So it may lack writes that it once had.
    pub is_incomplete: bool,
    /// The recent crashes, if known.
    pub crashes: Vec<Crash>,
    /// A cluster that the node is a member of, whatever is on the disk: for simulations that begin
    /// with thousands of nodes.
    pub settled: Option<Settled>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settled {
    /// The oldest first; the voters are the first core members among them.
    pub members: Vec<SettledMember>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettledMember {
    pub key: NodeKey,
    pub address: SocketAddr,
    pub duty: Duty,
    /// The seed that its [`Node`](crate::Node) is made with.
    pub seed: u64,
}

/// The disk entries of a state that all nodes know: for simulations that begin with a running
/// cluster.
pub fn entries_of(known: &State) -> Vec<(Bytes, Bytes)> {
    let writes = known.common_snapshot().into_iter();
    let entries =
        writes.filter_map(|(name, value)| Some((Entry::Record(&name).key(), Bytes::from(value?))));
    entries.collect()
}

/// The key of an instance's record on the disk: for simulations that damage disks.
pub fn key_of(instance: InstanceId) -> Bytes {
    Entry::Instance(instance).key()
}

/// The state of a node with these entries on its disk: simulations use it to check disks.
pub fn state_on_disk<'a>(
    me: NodeKey,
    entries: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
    pool: &Pool,
) -> State {
    let records = entries.filter_map(|(key, value)| Some((record_name(key)?, value)));
    State::restore(me, WriterId::from_u64(0), records, Some(pool.clone())).state
}

fn record_name(key: &Bytes) -> Option<Bytes> {
    (key.first() == Some(&RECORD)).then(|| key.slice(1..))
}

/// The entries of a disk, by their subjects.
#[derive(Default)]
pub(crate) struct Entries {
    pub(crate) records: Vec<(Bytes, Bytes)>,
    pub(crate) membership: Vec<DiskRecord>,
    pub(crate) instances: Vec<InstanceRecord>,
    /// Instances whose records this version cannot read.
    pub(crate) unreadable_instances: SortedSet<InstanceId>,
    pub(crate) obeyed: Vec<(SystemName, Version)>,
    pub(crate) promises: StoredPromises,
    pub(crate) requests: Vec<(RequestId, RequestRecord)>,
    pub(crate) recovery: Option<PendingRecovery>,
    pub(crate) writes: u64,
    /// How many entries this version cannot read.
    pub(crate) unknown: u32,
}

impl Entries {
    pub(crate) fn read(entries: Vec<(Bytes, Bytes)>) -> Entries {
        let mut read = Entries::default();
        for (key, value) in entries {
            if read.add(&key, value).is_none() {
                read.unknown += 1;
            }
        }
        read
    }

    fn add(&mut self, key: &Bytes, value: Bytes) -> Option<()> {
        let (kind, name) = key.split_first()?;
        match *kind {
            RECORD => self.records.push((record_name(key)?, value)),
            MEMBERSHIP => self.membership.push(from_disk(&value)?),
            INSTANCE => match from_disk(&value) {
                Some(record) => self.instances.push(record),
                None => {
                    let id = InstanceId::from_u128(u128::from_be_bytes(name.try_into().ok()?));
                    self.unreadable_instances.insert(id);
                    return None;
                }
            },
            OBEYED => {
                let system = codec::decode(name).ok()?;
                self.obeyed.push((system, from_disk(&value)?));
            }
            PROMISE => {
                let system = codec::decode(name).ok()?;
                self.promises.promises.push((system, from_disk(&value)?));
            }
            WRITES => self.writes = from_disk(&value)?,
            RECOVERY => self.recovery = Some(from_disk(&value)?),
            FORGOTTEN_PROMISES => self.promises.forgotten = from_disk(&value)?,
            REQUEST => {
                let id = RequestId::from_u128(u128::from_be_bytes(name.try_into().ok()?));
                self.requests.push((id, from_disk(&value)?));
            }
            _ => return None,
        }
        Some(())
    }
}

// Inputs that crashed this node. They come again after the restart, because peers repeat unanswered
// messages. So the driver stores the input of a step that panicked. After the third crash on one
// input within a minute the node skips that input.

/// A panic of an earlier process of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Crash {
    /// The result of [`Node::current_input`](crate::Node::current_input).
    pub handling: Fingerprint,
    pub at: Wall,
}

/// The hash of an input, to recognise the input when it comes again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    pub fn of(bytes: &[u8]) -> Fingerprint {
        let digest = Digest::of(bytes);
        let first = digest.as_bytes().first_chunk().expect("it has 32 bytes");
        Fingerprint(u64::from_be_bytes(*first))
    }
}

/// The inputs that this node skips, and the one that it is handling now.
#[derive(Debug, Default)]
pub(crate) struct CrashGuard {
    skipped: SortedSet<Fingerprint>,
    reported: SortedSet<Fingerprint>,
    message: Option<Bytes>,
    record: Option<Arc<Record>>,
}

impl CrashGuard {
    pub(crate) fn new(crashes: &[Crash]) -> CrashGuard {
        let mut by_input: SortedMap<Fingerprint, Vec<Wall>> = SortedMap::new();
        for crash in crashes {
            by_input.entry(crash.handling).or_default().push(crash.at);
        }
        by_input.retain(|_, times| is_too_often(times));
        CrashGuard { skipped: by_input.into_keys().collect(), ..CrashGuard::default() }
    }

    pub(crate) fn begin_message(&mut self, message: &Bytes) {
        self.message = Some(message.clone());
    }

    pub(crate) fn end_message(&mut self) {
        self.message = None;
    }

    /// Begins to handle a record, perhaps because of a message.
    pub(crate) fn begin_record(&mut self, record: &Arc<Record>) {
        self.record = Some(Arc::clone(record));
    }

    pub(crate) fn end_record(&mut self) {
        self.record = None;
    }

    /// The fingerprint of an input that must be skipped. Nothing is computed while there is none.
    pub(crate) fn skips(&self, input: &[u8]) -> Option<Fingerprint> {
        if self.skipped.is_empty() {
            return None;
        }
        Some(Fingerprint::of(input)).filter(|input| self.skipped.contains(input))
    }

    /// The input that is being handled: a record rather than its message.
    pub(crate) fn current_input(&self) -> Option<Fingerprint> {
        match (&self.record, &self.message) {
            (Some(record), _) => Some(Fingerprint::of(record.payload())),
            (None, Some(message)) => Some(Fingerprint::of(message)),
            (None, None) => None,
        }
    }

    /// Whether a skipped input was not reported yet.
    pub(crate) fn report(&mut self, input: Fingerprint) -> bool {
        self.reported.insert(input)
    }
}

/// Whether these crashes, in their order, are too many. If the clock was set back meanwhile, the
/// time between them is unknown, and they count as close.
fn is_too_often(times: &[Wall]) -> bool {
    times.windows(CRASHES_MAX).any(|crashes| {
        let (first, last) = (crashes[0].as_millis(), crashes[CRASHES_MAX - 1].as_millis());
        last.saturating_sub(first) <= CRASHES_SPAN.as_millis()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    fn entry(n: u128) -> Entry<'static> {
        Entry::Request(RequestId::from_u128(n))
    }

    /// Writes an entry, and lets an effect wait for it that is recognised by `n`.
    fn write(disk: &mut Persistence, n: u64) {
        disk.write(entry(n.into()), Some(&n));
        disk.after_writes(AfterWrite::OwnRecords(n));
    }

    fn released(effects: Vec<AfterWrite>) -> Vec<u64> {
        let n = |effect| match effect {
            AfterWrite::OwnRecords(n) => n,
            other => panic!("{other:?}"),
        };
        effects.into_iter().map(n).collect()
    }

    /// Number and size of the writes that were handed over, without the entry that counts them.
    fn persisted(effects: &mut Vec<Effect>) -> Vec<(u64, usize)> {
        let persist = |effect| match effect {
            Effect::Persist { n, writes } => Some((n, writes.len() - 1)),
            _ => None,
        };
        effects.drain(..).filter_map(persist).collect()
    }

    #[test]
    fn an_effect_waits_for_everything_written_before_it() {
        let (mut disk, mut effects) = (Persistence::default(), Vec::new());
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        disk.after_writes(AfterWrite::OwnRecords(2));
        assert!(disk.flush(at(1), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(1, 1)]);
        assert_eq!(released(disk.stored(1)), [1, 2]);
        disk.after_writes(AfterWrite::OwnRecords(3));
        assert_eq!(released(disk.flush(at(2), &mut effects)), [3]);
    }

    #[test]
    fn a_failed_write_is_made_again_with_what_came_since() {
        let (mut disk, mut effects) = (Persistence::default(), Vec::new());
        for n in [1, 2] {
            write(&mut disk, n);
            assert!(disk.flush(at(0), &mut effects).is_empty());
        }
        assert_eq!(released(disk.stored(1)), [1]);
        disk.failed(at(5), 2);
        assert_eq!(disk.check(at(5)), Some(true));
        disk.write(entry(2), Some(&"new"));
        write(&mut disk, 3);
        assert!(disk.flush(at(6), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(1, 1), (2, 1)]);
        assert_eq!(disk.due(), at(1_005));
        assert!(disk.flush(at(1_005), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(3, 2)]);
        assert_eq!((disk.check(at(1_005)), disk.is_failing()), (None, true));
        assert_eq!(released(disk.stored(3)), [2, 3]);
        assert_eq!(disk.check(at(1_010)), Some(false));
    }

    #[test]
    fn a_limited_number_of_messages_waits_for_a_disk_that_fails() {
        let (mut disk, mut effects) = (Persistence::default(), Vec::new());
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        disk.failed(at(1), 1);
        for _ in 0..2 * WAITING_MAX {
            let to = NodeKey::from_digest(Digest::of(b"peer"));
            let message = Box::new(Message::Outdated);
            disk.after_writes(AfterWrite::Send { to, message });
            assert!(disk.flush(at(2), &mut effects).is_empty());
        }
        assert!(disk.is_full());
        assert!(disk.flush(at(2_000), &mut effects).is_empty());
        assert_eq!(disk.stored(2).len(), WAITING_MAX);
        assert!(!disk.is_full());
    }

    #[test]
    fn a_disk_that_stalls_gets_a_limited_number_of_writes() {
        let (mut disk, mut effects) = (Persistence::default(), Vec::new());
        for _ in 0..WRITES_MAX + 50 {
            write(&mut disk, 1);
            assert!(disk.flush(at(0), &mut effects).is_empty());
        }
        assert_eq!(persisted(&mut effects).len(), WRITES_MAX);
        assert_eq!(released(disk.stored(1)), [1]);
        assert!(disk.flush(at(1), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(WRITES_MAX as u64 + 1, 1)]);
    }

    #[test]
    fn a_disk_that_says_nothing_for_long_counts_as_one_that_fails() {
        let (mut disk, mut effects) = (Persistence::default(), Vec::new());
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        assert_eq!(disk.due(), at(4_000));
        assert_eq!(disk.check(at(3_999)), None);
        // Perhaps it was this node that stood still: the answer may be there already.
        assert_eq!(disk.check(at(60_000)), None);
        assert_eq!(disk.due(), at(61_000));
        assert_eq!(disk.check(at(61_000)), Some(true));
        assert_eq!(disk.due(), Time::NEVER);
        assert_eq!(released(disk.stored(1)), [1]);
        assert_eq!(disk.check(at(70_000)), Some(false));
    }

    fn crashes(input: &[u8], at: &[u64]) -> Vec<Crash> {
        let crash = |at: &u64| Crash {
            handling: Fingerprint::of(input),
            at: Wall::from_millis(*at * 1000),
        };
        at.iter().map(crash).collect()
    }

    #[test]
    fn an_input_is_skipped_after_three_crashes_within_a_minute() {
        let mut notes = crashes(b"one", &[100, 130, 160]);
        notes.extend(crashes(b"two", &[100, 130]));
        notes.extend(crashes(b"three", &[100, 150, 200, 250]));
        notes.extend(crashes(b"four", &[4_000, 100, 130]));
        let guard = CrashGuard::new(&notes);
        assert!(guard.skips(b"one").is_some());
        assert!(guard.skips(b"two").is_none());
        assert!(guard.skips(b"three").is_none(), "never three in a minute");
        assert!(guard.skips(b"four").is_some(), "its clock was set back");
    }
}
