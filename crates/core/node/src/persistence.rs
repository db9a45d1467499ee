//! A node's on-disk entries, and the effects that are deferred until a write has been fsynced.
//!
//! A node never blocks on its disk. It queues each write and continues. Only effects that other
//! nodes or clients could rely on wait for the write to be persisted, so a slow disk delays nothing
//! else.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use conduct_membership::{AfterWrite as MembershipAfterWrite, DiskKey, DiskRecord};
use conduct_model::runtime::Seed;
use conduct_model::{
    Digest, InstanceId, NodeKey, ProjectName, Replica, RequestId, SortedMap, SortedSet, SpecId,
    Time, TimeSpan, VolumeEpoch, VolumeName, WallTime,
};
use conduct_scheduler::{
    PromisesStored, ReleaseId, ReportedInstance, Requirements, StoredPromises, Version,
};
use conduct_state::{Pool, Record, State, WriteId, WriterId, Writes, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::NodeType;
use crate::driver::{Effect, Write};
use crate::messages::{ConfirmationId, Message};

/// Maximum number of disk writes in flight. Further writes are coalesced into one batch.
const WRITES_MAX: usize = 32;

/// Maximum number of deferred actions, such as outgoing messages, that can queue up while disk
/// writes are failing. Further messages are dropped, and peers retry their requests.
const WAITING_MAX: usize = 4_096;

/// How long soft state may stay unwritten. After a crash, the node routes by state that is this old
/// until it has synced.
const SOFT_STATE_DELAY: TimeSpan = TimeSpan::secs(2);

/// Delay before failed disk writes are retried.
const RETRY_DELAY: TimeSpan = TimeSpan::secs(1);

/// How long a disk write may take before it is considered late. A write can also look late because
/// this process was paused, so the disk is only marked as failing if the write is still pending
/// [`RECHECK_DELAY`] later.
const WRITE_TIMEOUT: TimeSpan = TimeSpan::secs(4);
const RECHECK_DELAY: TimeSpan = TimeSpan::secs(1);

const CRASHES_MAX: usize = 3;
const CRASH_WINDOW: TimeSpan = TimeSpan::secs(60);

/// An effect that is deferred until all earlier writes are persisted.
#[derive(Debug)]
pub(crate) enum AfterWrite {
    /// Refresh the scheduler's list of pending requests for the project, now that the result of a
    /// finished rollout is on disk.
    Requests(ProjectName),
    Send {
        to: NodeKey,
        message: Box<Message>,
    },
    Membership(MembershipAfterWrite),
    Scheduler(PromisesStored),
    Prepare(InstanceId),
    Start {
        instance: InstanceId,
        /// When this node accepted the start command. If the disk write finishes too long after
        /// this time, the instance is not launched, because a replacement may already have been
        /// started.
        ordered_at: Time,
        seeds: Vec<Seed>,
    },
    /// Local writes up to this version are persisted and may be sent to peers.
    OwnRecords(u64),
    /// This node has persisted every write that was acknowledged before the voter set changed.
    /// Contains the epoch of the new voter set.
    Synced(u64),
    /// The voter set that an operator forced is persisted.
    ForcedVoters,
    /// The departing node has sent its final instance reports.
    FinalReports,
    /// A write that is waiting for a quorum has reached the local disk, so this node now counts
    /// toward that quorum.
    Confirm(ConfirmationId),
}

/// Tracks a node's unpersisted writes and the effects that wait for them.
#[derive(Default)]
pub(crate) struct Persistence {
    /// Sequence number of the last disk write that the node has requested.
    last_submitted: u64,
    /// Number of writes persisted before this daemon process started.
    writes_before_start: u64,
    /// Key-value pairs collected for the next disk write. Only the latest value of each key is
    /// kept.
    batch: SortedMap<Bytes, Option<Bytes>>,
    /// When to submit the batch, if it holds only soft state and nothing waits for it.
    postponed_until: Option<Time>,
    waiting: Vec<AfterWrite>,
    in_flight: VecDeque<InFlight>,
    health: Health,
    latency: Latency,
    was_failing: bool,
}

struct InFlight {
    n: u64,
    submitted_at: Time,
    writes: Vec<Write>,
    waiting: Vec<AfterWrite>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Health {
    #[default]
    Good,
    /// A disk write failed. No further writes are submitted until `retry_at`.
    Failing { retry_at: Time },
    /// The failed writes were resubmitted. The first success marks the disk as healthy again.
    Retrying,
}

/// Whether disk writes complete on time. Detects a disk that stalls without returning errors.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Latency {
    #[default]
    Good,
    Late {
        detected_at: Time,
    },
    Stalled,
}

impl Persistence {
    pub(crate) fn set_initial_write_count(&mut self, writes: u64) {
        self.writes_before_start = writes;
    }

    /// Returns the total number of writes to this disk, up to the write with sequence number `n`.
    /// Sequence numbers reset when the daemon restarts, so this adds the writes of earlier runs.
    pub(crate) const fn disk_writes(&self, n: u64) -> u64 {
        self.writes_before_start.saturating_add(n)
    }

    /// Adds a key-value pair to the next batch of disk writes. A value of `None` deletes the key.
    pub(crate) fn write(&mut self, entry: Entry<'_>, value: Option<&impl Serialize>) {
        self.expedite();
        self.batch.insert(entry.key(), value.map(to_disk));
    }

    pub(crate) fn write_records(&mut self, writes: Writes) {
        for (name, value) in writes {
            let key = Entry::Record(&name).key();
            self.batch.insert(key, value.map(Bytes::from));
            self.expedite();
        }
    }

    /// Like [`Persistence::write_records`], for records that peers can send again. They are written
    /// along with the next write, or after [`SOFT_STATE_DELAY`].
    pub(crate) fn write_soft_state(&mut self, now: Time, writes: Writes) {
        let is_first = self.batch.is_empty() && self.waiting.is_empty() && !writes.is_empty();
        let until = if is_first { Some(now + SOFT_STATE_DELAY) } else { self.postponed_until };
        self.write_records(writes);
        self.postponed_until = until;
    }

    /// Makes the next [`Persistence::flush`] submit any postponed soft state.
    pub(crate) fn expedite(&mut self) {
        self.postponed_until = None;
    }

    /// Defers `effect` until all disk writes so far are persisted, including those queued while
    /// handling the current input.
    pub(crate) fn after_writes(&mut self, effect: AfterWrite) {
        self.expedite();
        // Messages can be lost anyway, so dropping one only causes a retry.
        if !matches!(effect, AfterWrite::Send { .. }) || !self.is_backlog_full() {
            self.waiting.push(effect);
        }
    }

    /// Returns whether the queue of actions that wait for disk writes is full, in which case
    /// callers must not add more. It is full if the disk is failing and [`WAITING_MAX`] actions are
    /// queued.
    pub(crate) fn is_backlog_full(&self) -> bool {
        let in_flight = self.in_flight.iter().map(|write| write.waiting.len());
        self.is_failing() && in_flight.sum::<usize>() + self.waiting.len() >= WAITING_MAX
    }

    /// Returns whether disk writes are failing or stalled.
    pub(crate) fn is_failing(&self) -> bool {
        self.health != Health::Good || self.latency == Latency::Stalled
    }

    /// Re-evaluates the disk's health. Called for every input. Returns `Some(is_failing)` if the
    /// health has changed.
    pub(crate) fn check_health(&mut self, now: Time) -> Option<bool> {
        let oldest = self.in_flight.front();
        let is_late = oldest.is_some_and(|write| now.since(write.submitted_at) >= WRITE_TIMEOUT);
        self.latency = match self.latency {
            _ if !is_late => Latency::Good,
            Latency::Good => Latency::Late { detected_at: now },
            Latency::Late { detected_at: seen } if now.since(seen) >= RECHECK_DELAY => {
                Latency::Stalled
            }
            latency => latency,
        };

        let is_failing = self.is_failing();
        let before = std::mem::replace(&mut self.was_failing, is_failing);
        (before != is_failing).then_some(is_failing)
    }

    /// Returns when to next submit or retry a disk write, or check for a stalled disk.
    pub(crate) fn due(&self) -> Time {
        let check = match (self.health, self.latency) {
            (Health::Failing { retry_at }, _) => retry_at,
            (_, Latency::Good) => {
                let oldest = self.in_flight.front();
                oldest.map_or(Time::NEVER, |write| write.submitted_at + WRITE_TIMEOUT)
            }
            (_, Latency::Late { detected_at: seen }) => seen + RECHECK_DELAY,
            (_, Latency::Stalled) => Time::NEVER,
        };
        check.min(self.postponed_until.unwrap_or(Time::NEVER))
    }

    /// Submits the current batch of disk writes. Called after each input. If all writes have
    /// already completed, returns the actions that were waiting for them.
    #[must_use]
    pub(crate) fn flush(&mut self, now: Time, effects: &mut Vec<Effect>) -> Vec<AfterWrite> {
        self.postponed_until.take_if(|until| *until <= now);
        match self.health {
            Health::Failing { retry_at } if now < retry_at => return Vec::new(),
            Health::Failing { .. } => self.health = Health::Retrying,
            Health::Good | Health::Retrying => {}
        }

        if !self.batch.is_empty() {
            if self.in_flight.len() < WRITES_MAX && self.postponed_until.is_none() {
                effects.push(self.submit_batch(now));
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

    fn submit_batch(&mut self, now: Time) -> Effect {
        self.last_submitted += 1;
        self.write(Entry::Writes, Some(&self.disk_writes(self.last_submitted)));
        let batch = std::mem::take(&mut self.batch).into_iter();
        let writes: Vec<Write> = batch.map(|(key, value)| Write { key, value }).collect();
        self.in_flight.push_back(InFlight {
            n: self.last_submitted,
            submitted_at: now,
            writes: writes.clone(),
            waiting: std::mem::take(&mut self.waiting),
        });
        Effect::Persist { n: self.last_submitted, writes }
    }

    /// Marks all writes up to `n` as persisted. Returns the effects that waited for them, in order.
    #[must_use]
    pub(crate) fn mark_stored(&mut self, n: u64) -> Vec<AfterWrite> {
        let mut released = Vec::new();
        while let Some(write) = self.in_flight.pop_front_if(|write| write.n <= n) {
            released.extend(write.waiting);
        }
        // No write was in flight before the retry, so this acknowledgement must be for a retried
        // write.
        if self.health == Health::Retrying {
            self.health = Health::Good;
        }
        released
    }

    /// Marks the writes numbered `n` and above as failed, and requeues them for a retry after
    /// [`RETRY_DELAY`].
    pub(crate) fn mark_failed(&mut self, now: Time, n: u64) {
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
        self.batch = batch;
        self.expedite();
        self.waiting = waiting;
        self.health = Health::Failing { retry_at: now + RETRY_DELAY };
    }
}

/// The typed key of an entry in the node's on-disk store.
#[derive(Clone, Copy)]
pub(crate) enum Entry<'a> {
    /// On-disk key of a part of the replicated state. The replication layer defines the key's
    /// bytes.
    Record(&'a [u8]),
    /// A [`Entry::Record`] of a corrupt state that has been set aside.
    Damaged(&'a [u8]),
    Membership(&'a DiskKey),
    Instance(InstanceId),
    /// On-disk key of a project's fencing token: the version of the newest scheduler command that
    /// this node has accepted. Older commands are rejected.
    AcceptedVersion(&'a ProjectName),
    Promise(&'a ProjectName),
    /// Database key of [`StoredPromises::forgotten`], the highest epoch used in an owner election
    /// for any project that has since been removed.
    ForgottenPromises,
    Request(RequestId),
    Recovery,
    /// Total number of writes to this disk. If the number ever goes down, peers know that the disk
    /// was restored from an older copy.
    Writes,
}

const RECORD: u8 = b's';
const DAMAGED: u8 = b'd';
const MEMBERSHIP: u8 = b'm';
const INSTANCE: u8 = b'x';
const ACCEPTED_VERSION: u8 = b'f';
const PROMISE: u8 = b'p';
const FORGOTTEN_PROMISES: u8 = b'o';
const REQUEST: u8 = b'q';
const RECOVERY: u8 = b'r';
const WRITES: u8 = b'w';

/// Format version that prefixes every on-disk value except replicated records.
const DISK_FORMAT: u8 = 1;

impl Entry<'_> {
    pub(crate) fn key(self) -> Bytes {
        let (kind, name) = match self {
            Entry::Record(name) => (RECORD, name.to_vec()),
            Entry::Damaged(name) => (DAMAGED, name.to_vec()),
            Entry::Membership(key) => (MEMBERSHIP, codec::encode(key)),
            Entry::Instance(instance) => (INSTANCE, instance.as_u128().to_be_bytes().to_vec()),
            Entry::AcceptedVersion(project) => (ACCEPTED_VERSION, codec::encode(project)),
            Entry::Promise(project) => (PROMISE, codec::encode(project)),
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

/// The persisted state of an instance that this node admitted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InstanceRecord {
    pub(crate) project: ProjectName,
    /// Version of the scheduling decision behind the latest command for this instance.
    pub(crate) version: Version,
    pub(crate) requirements: Arc<Requirements>,
    pub(crate) instance: ReportedInstance,
    /// Which copy of each volume the instance uses. Copies are identified by their epoch.
    pub(crate) volumes: SortedMap<VolumeName, VolumeEpoch>,
    /// The instance's container IP address as of its latest launch.
    pub(crate) address: Option<Ipv4Addr>,
    /// The release whose new secret values the instance was started with, if any.
    pub(crate) secrets_release: Option<ReleaseId>,
    pub(crate) replica: Option<Replica>,
    /// When the instance was last launched, if that is known.
    pub(crate) launched_at: Option<WallTime>,
}

/// The persisted record of a change that a client requested through this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct RequestRecord {
    pub(crate) at: WallTime,
    /// Description of the requested change. If a client reuses the request ID for a change with a
    /// different description, it gets an error.
    pub(crate) description: String,
    pub(crate) spec: Option<SpecId>,
    /// ID of the write that the request made to the replicated state. If the client retries, the
    /// node waits for a quorum to persist this write instead of making a new one.
    pub(crate) write: WriteId,
    /// Set once the request has been acknowledged, to the number of nodes that had persisted the
    /// write. Saved to disk so that a restarted daemon still recognizes a retry. Applying the retry
    /// again could overwrite a newer request.
    pub(crate) acknowledged: Option<u32>,
}

/// Recovery work that this node still has to do after a new voter set was forced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum PendingRecovery {
    /// The operator forced the new voter set through this node.
    Forced,
    /// The operator forced a new voter set through another node. `before` is the epoch of this
    /// node's previous voter set. `changes` lists the recent client changes in this node's state,
    /// captured when it learned of the new set.
    Learned { before: u64, changes: Vec<KnownChange> },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KnownChange {
    pub(crate) write: WriteId,
    pub(crate) at: WallTime,
    pub(crate) what: String,
    /// For a scale request, its ID and the load of its spec. `write` is then the assignment.
    pub(crate) scale: Option<(RequestId, WriteId)>,
}

/// The state that earlier runs of the daemon left on disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restored {
    /// All key-value pairs in the node's on-disk store, sorted by key.
    pub records: Vec<(Bytes, Bytes)>,
    /// Whether the on-disk store may have lost writes, because corrupt entries were dropped or the
    /// store was restored from a copy.
    pub is_incomplete: bool,
    /// Recent panics of this node's daemon, if known.
    pub crashes: Vec<Crash>,
    /// A predefined cluster membership that overrides the persisted one. Used by simulations that
    /// start with thousands of nodes.
    pub settled: Option<Settled>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settled {
    /// The members of the simulated cluster, oldest first. The oldest core members are the voters.
    pub members: Vec<SettledMember>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettledMember {
    pub key: NodeKey,
    pub address: SocketAddr,
    pub node_type: NodeType,
    /// The random seed with which the simulated member's [`Node`](crate::Node) is created.
    pub seed: u64,
}

/// Converts a replicated state into on-disk key-value pairs. Used by simulations that start with a
/// running cluster in which all nodes have the same state.
pub fn state_disk_entries(known: &State) -> Vec<(Bytes, Bytes)> {
    let writes = known.common_snapshot().into_iter();
    let entries =
        writes.filter_map(|(name, value)| Some((Entry::Record(&name).key(), Bytes::from(value?))));
    entries.collect()
}

/// Returns the on-disk key of an instance record, for simulations that corrupt disks.
pub fn instance_disk_key(instance: InstanceId) -> Bytes {
    Entry::Instance(instance).key()
}

/// Reconstructs a node's replicated state from its disk entries. Simulations use this to verify
/// what was persisted.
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

/// The decoded contents of the node's on-disk store, grouped by kind.
#[derive(Default)]
pub(crate) struct Entries {
    pub(crate) records: Vec<(Bytes, Bytes)>,
    pub(crate) damaged: Vec<(Bytes, Bytes)>,
    pub(crate) membership: Vec<DiskRecord>,
    pub(crate) instances: Vec<InstanceRecord>,
    /// Instances whose on-disk records this binary cannot decode.
    pub(crate) unreadable_instances: SortedSet<InstanceId>,
    pub(crate) accepted_versions: Vec<(ProjectName, Version)>,
    pub(crate) promises: StoredPromises,
    pub(crate) requests: Vec<(RequestId, RequestRecord)>,
    pub(crate) recovery: Option<PendingRecovery>,
    pub(crate) writes: u64,
    /// Number of entries in the on-disk store that this binary cannot decode.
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
            DAMAGED => self.damaged.push((key.slice(1..), from_disk(&value)?)),
            MEMBERSHIP => self.membership.push(from_disk(&value)?),
            INSTANCE => match from_disk(&value) {
                Some(record) => self.instances.push(record),
                None => {
                    let id = InstanceId::from_u128(u128::from_be_bytes(name.try_into().ok()?));
                    self.unreadable_instances.insert(id);
                    return None;
                }
            },
            ACCEPTED_VERSION => {
                let project = codec::decode(name).ok()?;
                self.accepted_versions.push((project, from_disk(&value)?));
            }
            PROMISE => {
                let project = codec::decode(name).ok()?;
                self.promises.promises.push((project, from_disk(&value)?));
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

// Poison input protection. An input that crashes the node is redelivered after the restart, because
// peers retry. The driver therefore saves the input's fingerprint when a step panics, and the node
// skips any input that has caused three crashes within a minute.

/// A panic in an earlier run of this node's daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Crash {
    /// The input that caused the panic, as returned by
    /// [`Node::current_input`](crate::Node::current_input).
    pub input: Fingerprint,
    pub at: WallTime,
}

/// Hash of an input to the node. If an input crashes the node, the hash lets the node recognize
/// that input the next time it arrives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    pub fn of(bytes: &[u8]) -> Fingerprint {
        let digest = Digest::of(bytes);
        let first = digest.as_bytes().first_chunk().expect("a digest has 32 bytes");
        Fingerprint(u64::from_be_bytes(*first))
    }
}

/// Prevents crash loops. Tracks which input the node is handling, and which inputs must be skipped
/// because they have crashed it repeatedly.
#[derive(Debug, Default)]
pub(crate) struct CrashGuard {
    poisoned: SortedSet<Fingerprint>,
    reported: SortedSet<Fingerprint>,
    message: Option<Bytes>,
    record: Option<Arc<Record>>,
}

impl CrashGuard {
    pub(crate) fn new(crashes: &[Crash]) -> CrashGuard {
        let mut by_input: SortedMap<Fingerprint, Vec<WallTime>> = SortedMap::new();
        for crash in crashes {
            by_input.entry(crash.input).or_default().push(crash.at);
        }
        by_input.retain(|_, times| is_crash_loop(times));
        CrashGuard { poisoned: by_input.into_keys().collect(), ..CrashGuard::default() }
    }

    pub(crate) fn begin_message(&mut self, message: &Bytes) {
        self.message = Some(message.clone());
    }

    pub(crate) fn end_message(&mut self) {
        self.message = None;
    }

    /// Marks `record` as being processed, so that a panic can be attributed to it. May be called
    /// while a message is also marked as being processed.
    pub(crate) fn begin_record(&mut self, record: &Arc<Record>) {
        self.record = Some(Arc::clone(record));
    }

    pub(crate) fn end_record(&mut self) {
        self.record = None;
    }

    /// Returns an input's hash if the input has crashed the node repeatedly and must be skipped. If
    /// the skip list is empty, returns without computing the hash.
    pub(crate) fn find_poison(&self, input: &[u8]) -> Option<Fingerprint> {
        if self.poisoned.is_empty() {
            return None;
        }
        Some(Fingerprint::of(input)).filter(|input| self.poisoned.contains(input))
    }

    /// Returns the hash of the input that the node is processing, so that a panic can be attributed
    /// to that input. If the node is processing one record within a message, the hash covers only
    /// that record.
    pub(crate) fn current_input(&self) -> Option<Fingerprint> {
        match (&self.record, &self.message) {
            (Some(record), _) => Some(Fingerprint::of(record.payload())),
            (None, Some(message)) => Some(Fingerprint::of(message)),
            (None, None) => None,
        }
    }

    /// Records that this node has reported that it skips `input` because of an earlier crash.
    /// Returns true only the first time, so that each input is reported once.
    pub(crate) fn mark_reported(&mut self, input: Fingerprint) -> bool {
        self.reported.insert(input)
    }
}

/// Returns whether [`CRASHES_MAX`] consecutive crashes fall within [`CRASH_WINDOW`]. If the clock
/// was set back between crashes, the interval is unknown and is assumed to be within the window.
fn is_crash_loop(times: &[WallTime]) -> bool {
    times.windows(CRASHES_MAX).any(|crashes| {
        let first = crashes[0].as_millis();
        let last = crashes[CRASHES_MAX - 1].as_millis();
        last.saturating_sub(first) <= CRASH_WINDOW.as_millis()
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

    /// Queues a test disk write, along with an effect tagged `n` that waits for the write to be
    /// persisted.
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

    /// Returns the sequence number and the number of entries of each disk write in `effects`. The
    /// entry that stores the disk's write counter is not counted.
    fn persisted(effects: &mut Vec<Effect>) -> Vec<(u64, usize)> {
        let persist = |effect| match effect {
            Effect::Persist { n, writes } => Some((n, writes.len() - 1)),
            _ => None,
        };
        effects.drain(..).filter_map(persist).collect()
    }

    #[test]
    fn deferred_effects_wait_for_all_earlier_writes() {
        let mut disk = Persistence::default();
        let mut effects = Vec::new();
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        disk.after_writes(AfterWrite::OwnRecords(2));
        assert!(disk.flush(at(1), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(1, 1)]);
        assert_eq!(released(disk.mark_stored(1)), [1, 2]);

        disk.after_writes(AfterWrite::OwnRecords(3));
        assert_eq!(released(disk.flush(at(2), &mut effects)), [3]);
    }

    #[test]
    fn a_failed_write_is_retried_together_with_newer_entries() {
        let mut disk = Persistence::default();
        let mut effects = Vec::new();
        for n in [1, 2] {
            write(&mut disk, n);
            assert!(disk.flush(at(0), &mut effects).is_empty());
        }
        assert_eq!(released(disk.mark_stored(1)), [1]);

        disk.mark_failed(at(5), 2);
        assert_eq!(disk.check_health(at(5)), Some(true));
        disk.write(entry(2), Some(&"new"));
        write(&mut disk, 3);
        assert!(disk.flush(at(6), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(1, 1), (2, 1)]);

        assert_eq!(disk.due(), at(1_005));
        assert!(disk.flush(at(1_005), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(3, 2)]);
        assert_eq!((disk.check_health(at(1_005)), disk.is_failing()), (None, true));
        assert_eq!(released(disk.mark_stored(3)), [2, 3]);
        assert_eq!(disk.check_health(at(1_010)), Some(false));
    }

    #[test]
    fn deferred_messages_are_bounded_while_the_disk_is_failing() {
        let mut disk = Persistence::default();
        let mut effects = Vec::new();
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        disk.mark_failed(at(1), 1);

        for _ in 0..2 * WAITING_MAX {
            let to = NodeKey::from_digest(Digest::of(b"peer"));
            let message = Box::new(Message::Outdated);
            disk.after_writes(AfterWrite::Send { to, message });
            assert!(disk.flush(at(2), &mut effects).is_empty());
        }
        assert!(disk.is_backlog_full());

        assert!(disk.flush(at(2_000), &mut effects).is_empty());
        assert_eq!(disk.mark_stored(2).len(), WAITING_MAX);
        assert!(!disk.is_backlog_full());
    }

    #[test]
    fn in_flight_writes_are_bounded_while_the_disk_is_stalled() {
        let mut disk = Persistence::default();
        let mut effects = Vec::new();
        for _ in 0..WRITES_MAX + 50 {
            write(&mut disk, 1);
            assert!(disk.flush(at(0), &mut effects).is_empty());
        }
        assert_eq!(persisted(&mut effects).len(), WRITES_MAX);

        assert_eq!(released(disk.mark_stored(1)), [1]);
        assert!(disk.flush(at(1), &mut effects).is_empty());
        assert_eq!(persisted(&mut effects), [(WRITES_MAX as u64 + 1, 1)]);
    }

    #[test]
    fn a_stalled_disk_is_marked_as_failing() {
        let mut disk = Persistence::default();
        let mut effects = Vec::new();
        write(&mut disk, 1);
        assert!(disk.flush(at(0), &mut effects).is_empty());
        assert_eq!(disk.due(), at(4_000));
        assert_eq!(disk.check_health(at(3_999)), None);

        // The node itself may have been paused, with the acknowledgement already queued.
        assert_eq!(disk.check_health(at(60_000)), None);
        assert_eq!(disk.due(), at(61_000));
        assert_eq!(disk.check_health(at(61_000)), Some(true));
        assert_eq!(disk.due(), Time::NEVER);

        assert_eq!(released(disk.mark_stored(1)), [1]);
        assert_eq!(disk.check_health(at(70_000)), Some(false));
    }

    fn crashes(input: &[u8], at: &[u64]) -> Vec<Crash> {
        let crash = |at: &u64| Crash {
            input: Fingerprint::of(input),
            at: WallTime::from_millis(*at * 1000),
        };
        at.iter().map(crash).collect()
    }

    #[test]
    fn an_input_is_skipped_after_three_crashes_within_a_minute() {
        let mut history = crashes(b"one", &[100, 130, 160]);
        history.extend(crashes(b"two", &[100, 130]));
        history.extend(crashes(b"three", &[100, 150, 200, 250]));
        history.extend(crashes(b"four", &[4_000, 100, 130]));
        let guard = CrashGuard::new(&history);

        assert!(guard.find_poison(b"one").is_some());
        assert!(guard.find_poison(b"two").is_none());
        assert!(guard.find_poison(b"three").is_none(), "never three in a minute");
        assert!(guard.find_poison(b"four").is_some(), "the clock was set back");
    }
}
