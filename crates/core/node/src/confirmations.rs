//! Quorum confirmation of writes, and deduplication of the client requests that caused them.
//!
//! See "Write acknowledgment" in `docs/internals/protocol.md` for an example.
//!
//! The node contacts just enough voters for a quorum, starting with those most likely to respond
//! quickly. If one times out, the node tries the next. Late responses still count.

use std::cmp::Reverse;

use conduct_membership::{Delivery, Status};
use conduct_model::{
    Digest, NodeKey, ProjectName, RequestId, SortedMap, SortedSet, Time, TimeSpan, WallTime,
};
use conduct_scheduler::{LoadId, SchedulerInput, Version};
use conduct_state::{RecordKey, WriteId, WriterId};

use crate::archives::Archives;
use crate::driver::ClientHandle;
use crate::messages::{
    ConfirmCondition, ConfirmRequest, ConfirmResponse, ConfirmResult, ConfirmationId, Message,
};
use crate::persistence::{AfterWrite, Entry, Persistence, RequestRecord};
use crate::shared::{Shared, Work};
use crate::sync::DELTA_BYTES_MAX;

/// How long to wait for a quorum before replying that a command's outcome is unknown. Loading a
/// spec gets extra time, because its archives have to be copied to a second node.
const CONFIRM_TIMEOUT: TimeSpan = TimeSpan::secs(10);

/// Minimum expected transfer rate between nodes. Loading a spec includes copying its archives to a
/// second node, so the timeout is extended by the time that takes at this rate.
const ARCHIVE_BYTES_PER_S_MIN: u64 = 512 * 1024;

/// Maximum extra time allowed for copying archives to a second node when a spec is loaded. Limited
/// because clients time out after a minute.
const TRANSFER_TIMEOUT_MAX: TimeSpan = TimeSpan::secs(45);

/// Number of recent writes to resend to a lagging voter if this node does not know how many the
/// voter is missing.
const ASSUMED_MISSING_WRITES: u64 = 4;

/// How long to wait for a voter's response before trying another voter.
const VOTER_TIMEOUT: TimeSpan = TimeSpan::secs(2);

/// Maximum number of attempts to bring a lagging voter up to date while a write waits for a quorum.
/// Each attempt sends the voter earlier writes that it has missed.
const CATCH_UP_ROUNDS_MAX: u32 = 64;

/// Maximum number of times that a client's write is retried after a concurrent write has overridden
/// it.
const REISSUES_MAX: u32 = 3;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// The write being confirmed is a change that a client requested.
    Request(RequestId),
    /// The write is a tentative reservation for the given request. It reserves either a subnet or a
    /// spec's service names, paths and ports.
    Claim(RequestId),
    /// The write is a project's assignment.
    Assignment { project: ProjectName, version: Version },
}

/// The current voter set and its quorum rule.
struct VoterSet<'a> {
    /// The local node's key.
    me: NodeKey,
    /// The other voters, ordered by expected response time.
    others: &'a [NodeKey],
    /// Number of voters that are not down, including this node if it is a voter.
    not_down: u32,
    /// Returns whether the given nodes form a quorum.
    is_quorum: &'a dyn Fn(&SortedSet<NodeKey>) -> bool,
}

#[derive(Default)]
pub(crate) struct Confirmations {
    last_id: u64,
    pending: SortedMap<ConfirmationId, Confirmation>,
    /// The latest local write that was sent to each voter over its current connection.
    sent_versions: SortedMap<NodeKey, u64>,
}

/// Tracks one write until a quorum has persisted it.
pub(crate) struct Confirmation {
    pub(crate) write: WriteId,
    pub(crate) purpose: Purpose,
    /// The archives that the write depends on, with their digests and sizes. The write is only
    /// acknowledged once each archive is stored on two nodes.
    pub(crate) archives: Vec<(Digest, u64)>,
    /// When to stop waiting for a quorum to confirm the write.
    pub(crate) deadline: Time,
    /// Voters that have persisted the write.
    confirmed: SortedSet<NodeKey>,
    /// Voters that have persisted the write and also store the spec archives that it references.
    archive_holders: SortedSet<NodeKey>,
    /// Voters that cannot store the spec archives that the write references.
    archive_failures: SortedSet<NodeKey>,
    /// Voters that responded to the latest request with a disk failure.
    disk_failures: SortedSet<NodeKey>,
    /// When each voter was last asked to confirm the write.
    requested_at: SortedMap<NodeKey, Time>,
    /// Number of times that a voter responded that it is missing earlier writes.
    catch_up_rounds: u32,
    /// Number of times that the write was retried because a concurrent request had superseded it.
    reissues: u32,
    /// When the next unanswered request to a voter times out. The write is then sent to another
    /// voter.
    due: Time,
}

/// A voter's reason for not confirming a write.
pub(crate) enum Objection {
    /// The write's timestamp is too far ahead of the voter's clock. Carries the voter's current
    /// time.
    Ahead(ConfirmationId, WallTime),
    /// The write was superseded by a request that this node had not seen.
    Superseded(WriteId),
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Progress {
    /// A quorum has persisted the write. Contains the number of disks that hold it.
    Confirmed(u32),
    /// These voters must be asked to confirm the write.
    SendTo(Vec<NodeKey>),
}

impl Confirmations {
    pub(crate) fn handle_connection_lost(&mut self, node: &NodeKey) {
        self.sent_versions.remove(node);
    }

    /// Forgets which of this node's writes were sent to each voter. Needed, for example, when
    /// the node gets a new writer ID, because its writes are then numbered from 1 again.
    pub(crate) fn reset_sent_versions(&mut self) {
        self.sent_versions.clear();
    }

    /// Starts collecting a quorum of confirmations for one of this node's writes. The write does
    /// not have to be persisted locally yet.
    pub(crate) fn begin(
        &mut self,
        now: Time,
        write: WriteId,
        purpose: Purpose,
        archives: Vec<(Digest, u64)>,
    ) -> ConfirmationId {
        let bytes = archives.iter().map(|(_, bytes)| *bytes).sum::<u64>();
        let transfer_time = TimeSpan::millis(bytes.saturating_mul(1_000) / ARCHIVE_BYTES_PER_S_MIN);
        let deadline = now + CONFIRM_TIMEOUT + transfer_time.min(TRANSFER_TIMEOUT_MAX);

        self.last_id += 1;
        let id = ConfirmationId(self.last_id);
        let confirmation = Confirmation {
            write,
            purpose,
            archives,
            deadline,
            confirmed: SortedSet::new(),
            archive_holders: SortedSet::new(),
            archive_failures: SortedSet::new(),
            disk_failures: SortedSet::new(),
            requested_at: SortedMap::new(),
            catch_up_rounds: 0,
            reissues: 0,
            due: deadline,
        };
        self.pending.insert(id, confirmation);
        id
    }

    pub(crate) fn get(&self, id: ConfirmationId) -> Option<&Confirmation> {
        self.pending.get(&id)
    }

    pub(crate) fn remove(&mut self, id: ConfirmationId) -> Option<Confirmation> {
        self.pending.remove(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConfirmationId, &Confirmation)> {
        self.pending.iter().map(|(id, confirmation)| (*id, confirmation))
    }

    /// Starts waiting for a quorum again after a record was rewritten. Acknowledgments of the
    /// previous write are discarded.
    pub(crate) fn restart(&mut self, id: ConfirmationId, write: WriteId) {
        if let Some(confirmation) = self.pending.get_mut(&id) {
            confirmation.write = write;
            confirmation.due = confirmation.deadline;
            confirmation.confirmed.clear();
            confirmation.requested_at.clear();
        }
    }

    /// Returns whether to retry a client's change that lost a write conflict. After
    /// [`REISSUES_MAX`] retries the node gives up, and the change with the later timestamp wins.
    pub(crate) fn may_reissue(&self, id: ConfirmationId) -> bool {
        self.pending.get(&id).is_some_and(|confirmation| confirmation.reissues < REISSUES_MAX)
    }

    /// Restarts the wait for a quorum, this time for `write`, and increments the retry count.
    /// Called when a change is written again because a conflicting write overrode it.
    pub(crate) fn reissue(&mut self, id: ConfirmationId, write: WriteId) {
        self.restart(id, write);
        if let Some(confirmation) = self.pending.get_mut(&id) {
            confirmation.reissues += 1;
        }
    }

    /// Returns the next timeout among the writes that await a quorum. This is either a timeout for
    /// one voter's response or a write's overall deadline.
    pub(crate) fn due(&self) -> Time {
        let deadlines = self.pending.values().map(|confirmation| confirmation.due);
        deadlines.min().unwrap_or(Time::NEVER)
    }

    /// Counts this node toward a write's quorum if the write is already on the local disk, and
    /// continues collecting acknowledgments.
    pub(crate) fn check_local_disk(
        &mut self,
        shared: &mut Shared,
        archives: &Archives,
        id: ConfirmationId,
        write: WriteId,
    ) {
        if write.writer != shared.state.writer() {
            // A record from another node may be part of a disk write that is still in flight.
            shared.persistence.after_writes(AfterWrite::Confirm(id));
        } else if write.version <= shared.state.stored_version() {
            self.count_local_disk(shared, archives, id);
        }
        self.advance(shared, archives, id);
    }

    /// Continues quorum confirmation for the writes that have reached the local disk. A write is
    /// sent to the voters only after it is persisted locally.
    pub(crate) fn handle_local_writes_stored(&mut self, shared: &mut Shared, archives: &Archives) {
        let writer = shared.state.writer();
        let is_stored = |confirmation: &Confirmation| {
            confirmation.write.writer == writer && !shared.is_unpersisted(confirmation.write)
        };
        let stored = self.pending.iter().filter(|(_, confirmation)| is_stored(confirmation));
        for id in stored.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.handle_stored(shared, archives, id);
        }
    }

    /// Advances a write's quorum confirmation after the write has been persisted locally.
    pub(crate) fn handle_stored(
        &mut self,
        shared: &mut Shared,
        archives: &Archives,
        id: ConfirmationId,
    ) {
        self.count_local_disk(shared, archives, id);
        self.advance(shared, archives, id);
    }

    /// Counts this node toward a write's quorum once the write is on the local disk. A scheduling
    /// decision is not counted if this node has since voted in a newer owner election, because the
    /// decision then comes from an outdated owner.
    fn count_local_disk(&mut self, shared: &Shared, archives: &Archives, id: ConfirmationId) {
        let Some(confirmation) = self.pending.get_mut(&id) else {
            return;
        };
        if let Purpose::Assignment { project, version } = &confirmation.purpose
            && !shared.scheduler.may_confirm(project, version.epoch)
        {
            return;
        }
        let has_archives = confirmation.archives.iter().all(|(digest, _)| archives.has(digest));
        confirmation.record_ack(shared.me, has_archives);
    }

    /// Discards the peers' acknowledgments of pending writes, so that they are requested again.
    /// Called when the voter set changes, because a voter that was removed and re-added may no
    /// longer have a write that it acknowledged.
    pub(crate) fn reset_responses(&mut self, me: &NodeKey) {
        for confirmation in self.pending.values_mut() {
            confirmation.confirmed.retain(|voter| voter == me);
            confirmation.archive_holders.retain(|voter| voter == me);
            confirmation.requested_at.clear();
        }
    }

    /// Re-evaluates all writes that await a quorum, after a membership change or a timeout. Stops
    /// waiting for those that are past their deadline.
    pub(crate) fn advance_all(&mut self, shared: &mut Shared, archives: &Archives) {
        let pending = self.pending.iter().map(|(id, confirmation)| (*id, confirmation.deadline));
        for (id, deadline) in pending.collect::<Vec<_>>() {
            if deadline > shared.now.time {
                self.advance(shared, archives, id);
            } else if let Some(expired) = self.pending.remove(&id)
                && let Purpose::Request(request) = expired.purpose
            {
                // Only clients need to be notified. An owner retries its proposal automatically.
                shared
                    .work
                    .push_back(Work::RequestTimedOut(request, expired.confirmed.len() as u32));
            }
        }
    }

    /// Marks a write as confirmed if a quorum has persisted it. Otherwise, sends it to more voters
    /// if needed to reach a quorum.
    fn advance(&mut self, shared: &mut Shared, archives: &Archives, id: ConfirmationId) {
        let pending = self.pending.get(&id);
        // A write must be persisted locally before it is sent to voters.
        let Some(confirmation) =
            pending.filter(|confirmation| !shared.is_unpersisted(confirmation.write))
        else {
            return;
        };

        let others = rank_voters(shared, archives, id, &confirmation.archives);
        let membership = &shared.membership;
        let is_quorum =
            |nodes: &SortedSet<NodeKey>| membership.is_quorum(|voter| nodes.contains(voter));
        let is_not_down = |voter: &&NodeKey| {
            let status = membership.status(voter);
            **voter == shared.me || !matches!(status, Some(Status::Down | Status::Left) | None)
        };
        let voters = membership.voters().keys.iter();
        let voter_set = VoterSet {
            me: shared.me,
            others: &others,
            not_down: voters.filter(is_not_down).count() as u32,
            is_quorum: &is_quorum,
        };

        match self.progress(shared.now.time, id, &voter_set) {
            None => {}
            Some(Progress::SendTo(voters)) => {
                for voter in voters {
                    self.send_request(shared, id, voter, None);
                }
            }
            Some(Progress::Confirmed(disks)) => {
                match self.remove(id).map(|confirmation| confirmation.purpose) {
                    None => {}
                    Some(Purpose::Request(id)) => {
                        shared.work.push_back(Work::RequestConfirmed(id, disks));
                    }
                    Some(Purpose::Claim(id)) => shared.work.push_back(Work::Claim(id)),
                    Some(Purpose::Assignment { project, version }) => {
                        shared.step_scheduler(SchedulerInput::Confirmed { project, version });
                    }
                }
            }
        }
    }

    /// Decides the next step for a write that awaits quorum confirmation. Returns `None` if the
    /// write is no longer waiting.
    fn progress(
        &mut self,
        now: Time,
        id: ConfirmationId,
        voter_set: &VoterSet<'_>,
    ) -> Option<Progress> {
        let confirmation = self.pending.get_mut(&id)?;
        if confirmation.is_durable(
            &confirmation.confirmed,
            &confirmation.archive_holders,
            voter_set,
        ) {
            return Some(Progress::Confirmed(confirmation.confirmed.len() as u32));
        }
        let voters = confirmation.next_voters(now, voter_set);
        confirmation.due = confirmation.next_due(now);
        Some(Progress::SendTo(voters))
    }

    /// Asks a voter to persist and acknowledge a write. Also sends any earlier writes that the
    /// voter is missing. These are determined from the voter's version vector in `voter_digest`, or
    /// estimated if there is none.
    fn send_request(
        &mut self,
        shared: &mut Shared,
        id: ConfirmationId,
        to: NodeKey,
        voter_digest: Option<&conduct_state::Digest>,
    ) {
        let Some(confirmation) = self.pending.get(&id) else {
            return;
        };

        let write = confirmation.write;
        let subject = match &confirmation.purpose {
            Purpose::Assignment { project, version } => {
                let loads = required_loads(shared, project);
                ConfirmCondition::Assignment(project.clone(), version.epoch, loads)
            }
            Purpose::Claim(_) => ConfirmCondition::Nothing,
            Purpose::Request(_) if !confirmation.archives.is_empty() => {
                ConfirmCondition::Archives(confirmation.archives.clone())
            }
            Purpose::Request(_) => match shared.state.record(write) {
                Some(record) if !matches!(record.key(), RecordKey::Spec(_)) => {
                    ConfirmCondition::Request
                }
                _ => ConfirmCondition::Nothing,
            },
        };

        let delta = match voter_digest {
            Some(digest) => shared.state.delta(digest, DELTA_BYTES_MAX).ok().flatten(),
            None => {
                let guess = write.version.saturating_sub(ASSUMED_MISSING_WRITES);
                let known =
                    self.sent_versions.insert(to, shared.state.stored_version()).unwrap_or(guess);
                shared.state.own_writes(known.min(write.version - 1), DELTA_BYTES_MAX)
            }
        };

        let confirm = Message::ConfirmRequest(ConfirmRequest { id, write, delta, subject });
        shared.send(to, Delivery::Stream, &confirm);
    }

    /// Handles a voter's response after it was asked to persist a write. If the voter declined and
    /// the caller must act on that, returns the reason.
    pub(crate) fn handle_response(
        &mut self,
        shared: &mut Shared,
        archives: &Archives,
        from: NodeKey,
        response: ConfirmResponse,
    ) -> Option<Objection> {
        let ConfirmResponse { id, write, result, voters } = response;
        let is_current = voters <= shared.membership.voters().epoch;
        let confirmation = self
            .pending
            .get_mut(&id)
            .filter(|confirmation| confirmation.write == write && is_current)?;

        match result {
            ConfirmResult::Stored { archives } => confirmation.record_ack(from, archives),
            ConfirmResult::NoArchive => _ = confirmation.archive_failures.insert(from),
            ConfirmResult::DiskFailed => _ = confirmation.disk_failures.insert(from),
            ConfirmResult::Behind(digest) => {
                confirmation.catch_up_rounds += 1;
                confirmation.requested_at.insert(from, shared.now.time);
                if confirmation.catch_up_rounds <= CATCH_UP_ROUNDS_MAX {
                    self.send_request(shared, id, from, Some(&digest));
                }
                return None;
            }
            ConfirmResult::Ahead(clock) => return Some(Objection::Ahead(id, clock)),
            ConfirmResult::Outvoted(epoch) => {
                if let Some(Purpose::Assignment { project, .. }) =
                    self.remove(id).map(|removed| removed.purpose)
                {
                    shared.step_scheduler(SchedulerInput::Rejected { project, epoch });
                }
                return None;
            }
            ConfirmResult::Superseded if confirmation.reissues < REISSUES_MAX => {
                return Some(Objection::Superseded(write));
            }
            ConfirmResult::Superseded => confirmation.record_ack(from, false),
        }

        self.advance(shared, archives, id);
        None
    }
}

impl Confirmation {
    /// Records that a voter has persisted the write, and whether the voter also stores the spec
    /// archives that the write references.
    fn record_ack(&mut self, voter: NodeKey, has_archives: bool) {
        self.confirmed.insert(voter);
        if has_archives {
            self.archive_holders.insert(voter);
        }
    }

    fn is_durable(
        &self,
        confirmed: &SortedSet<NodeKey>,
        archive_holders: &SortedSet<NodeKey>,
        voter_set: &VoterSet<'_>,
    ) -> bool {
        // A voter that cannot write counts as down.
        let failing = self.disk_failures.difference(confirmed).count() as u32;
        let disks = voter_set.not_down.saturating_sub(failing).clamp(1, 2);
        let has_archives = self.archives.is_empty() || archive_holders.len() as u32 >= disks;
        has_archives && confirmed.len() as u32 >= disks && (voter_set.is_quorum)(confirmed)
    }

    /// Selects additional voters to send a write to. Picks just enough to make the write durable,
    /// assuming that all outstanding requests succeed.
    fn next_voters(&mut self, now: Time, voter_set: &VoterSet<'_>) -> Vec<NodeKey> {
        // Drop nodes that are no longer voters.
        self.requested_at.retain(|voter, _| voter_set.others.contains(voter));

        let is_in_flight = |at: &Time| now.since(*at) < VOTER_TIMEOUT;
        // A disk may recover at any time, so its voter is retried like one that did not respond.
        self.disk_failures.retain(|voter| self.requested_at.get(voter).is_some_and(is_in_flight));
        let pending =
            self.requested_at.iter().filter(|(_, at)| is_in_flight(at)).map(|(node, _)| *node);
        let pending = pending.filter(|node| !self.disk_failures.contains(node));
        let mut expected: SortedSet<NodeKey> =
            self.confirmed.iter().copied().chain(pending).collect();
        expected.insert(voter_set.me);
        let expected_holders = |expected: &SortedSet<NodeKey>| {
            expected.difference(&self.archive_failures).copied().collect()
        };

        let mut selected = Vec::new();
        // Try voters that have not been contacted first, then retry unresponsive ones.
        for is_retry in [false, true] {
            for voter in voter_set.others.iter().filter(|v| !self.disk_failures.contains(v)) {
                if self.is_durable(&expected, &expected_holders(&expected), voter_set) {
                    self.requested_at.extend(selected.iter().map(|voter| (*voter, now)));
                    return selected;
                }
                if self.requested_at.contains_key(voter) == is_retry && expected.insert(*voter) {
                    selected.push(*voter);
                }
            }
        }

        self.requested_at.extend(selected.iter().map(|voter| (*voter, now)));
        selected
    }

    /// Returns when the next outstanding voter request times out, or the overall deadline if that
    /// is earlier.
    fn next_due(&self, now: Time) -> Time {
        let outstanding =
            self.requested_at.iter().filter(|(voter, _)| !self.confirmed.contains(voter));
        let timeouts = outstanding.map(|(_, at)| *at + VOTER_TIMEOUT).filter(|due| *due > now);
        timeouts.chain([self.deadline]).min().unwrap_or(self.deadline)
    }
}

/// Returns the other voters, starting with those most likely to respond quickly. Equally ranked
/// voters take turns from one write to the next, to spread the load.
fn rank_voters(
    shared: &Shared,
    archives: &Archives,
    id: ConfirmationId,
    needed: &[(Digest, u64)],
) -> Vec<NodeKey> {
    let rank = |voter: &NodeKey| match shared.membership.status(voter) {
        _ if shared.is_removed(voter) || shared.membership.abstains(voter) => 2,
        Some(Status::Alive) => 0,
        Some(Status::Unreachable | Status::Restarting) => 1,
        Some(Status::Down | Status::Left) | None => 2,
    };

    let mut voters = shared.membership.other_voters();
    let offset = id.0 as usize % voters.len().max(1);
    voters.rotate_left(offset);
    voters.sort_by_key(|voter| (rank(voter), !archives.are_available_on(shared, voter, needed)));
    voters
}

/// How long a request ID is retained to deduplicate retries.
const REQUEST_TTL: TimeSpan = TimeSpan::secs(24 * 3600);

/// Maximum number of requests retained for deduplication. The oldest are evicted first.
const REQUESTS_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) record: RequestRecord,
    pub(crate) stage: Stage,
}

#[derive(Debug)]
pub(crate) enum Stage {
    /// A quorum has yet to acknowledge the write. Holds the clients that are waiting for the reply.
    Confirming(Vec<ClientHandle>),
    /// A quorum has not acknowledged the write, and the node has stopped trying because of a
    /// timeout or a daemon restart.
    Unconfirmed,
    /// A quorum has confirmed the write. Contains the number of disks that hold it.
    Confirmed(u32),
}

/// The change requests that this node handled in the last 24 hours, retained to deduplicate
/// retries.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    requests: SortedMap<RequestId, Request>,
    by_age: SortedSet<(WallTime, RequestId)>,
}

impl Requests {
    /// Loads the persisted requests, and deletes those that are evicted from the disk.
    pub(crate) fn restore(
        mut records: Vec<(RequestId, RequestRecord)>,
        disk: &mut Persistence,
    ) -> Requests {
        records.sort_by_key(|(id, record)| (record.at, *id));
        let mut requests = Requests::default();
        for (id, record) in records {
            let stage = record.acknowledged.map_or(Stage::Unconfirmed, Stage::Confirmed);
            for evicted in requests.insert(id, record, stage) {
                disk.write(Entry::Request(evicted), None::<&RequestRecord>);
            }
        }
        requests
    }

    pub(crate) fn get(&mut self, id: &RequestId) -> Option<&mut Request> {
        self.requests.get_mut(id)
    }

    pub(crate) fn contains(&self, id: &RequestId) -> bool {
        self.requests.contains_key(id)
    }

    /// Remembers a client request in order to deduplicate retries. Returns the IDs of the older
    /// requests that were evicted by age or by the size limit.
    #[must_use]
    pub(crate) fn insert(
        &mut self,
        id: RequestId,
        record: RequestRecord,
        stage: Stage,
    ) -> Vec<RequestId> {
        self.remove(&id);
        let at = record.at;
        self.by_age.insert((at, id));
        self.requests.insert(id, Request { record, stage });
        self.evict_expired(at)
    }

    /// Removes a request that had no effect, so that a retry executes it again.
    pub(crate) fn remove(&mut self, id: &RequestId) {
        if let Some(request) = self.requests.remove(id) {
            self.by_age.remove(&(request.record.at, *id));
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &RequestRecord> {
        self.requests.values().map(|request| &request.record)
    }

    /// Returns the request that produced `write`.
    pub(crate) fn find_by_write(&self, write: WriteId) -> Option<RequestId> {
        let mut requests = self.requests.iter();
        let found = requests.find(|(_, request)| request.record.write == write);
        found.map(|(id, _)| *id)
    }

    fn evict_expired(&mut self, now: WallTime) -> Vec<RequestId> {
        let mut evicted = Vec::new();
        while let Some(&(at, id)) = self.by_age.first() {
            let age = now.as_millis().saturating_sub(at.as_millis());
            let is_old = age > REQUEST_TTL.as_millis() || self.requests.len() > REQUESTS_MAX;
            let has_waiters = matches!(
                self.requests.get(&id).map(|request| &request.stage),
                Some(Stage::Confirming(clients)) if !clients.is_empty()
            );
            if !is_old || has_waiters {
                break;
            }

            self.by_age.pop_first();
            self.requests.remove(&id);
            evicted.push(id);
        }
        evicted
    }
}

pub(crate) const fn write_of(load: LoadId) -> WriteId {
    WriteId { writer: WriterId::from_u64(load.writer), version: load.version }
}

/// Returns the writes without which the counts in a project's assignment would not apply. A writer's
/// latest one implies its others.
fn required_loads(shared: &Shared, project: &ProjectName) -> Vec<WriteId> {
    let specs =
        shared.cluster.assignments.get(project).into_iter().flat_map(|own| own.specs.values());
    let mut loads = Vec::from_iter(
        specs.filter_map(|entry| entry.scale).flat_map(|scale| scale.loads.map(write_of)),
    );
    loads.retain(|load| shared.state.record(*load).is_some());
    loads.sort_by_key(|load| (load.writer, Reverse(load.version)));
    loads.dedup_by_key(|load| load.writer);
    loads
}

#[cfg(test)]
mod tests {
    use conduct_state::WriterId;

    use super::*;

    fn key(n: u8) -> NodeKey {
        NodeKey::from_digest(Digest::from_bytes([n; 32]))
    }

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    /// Builds a voter set in which node 0 is the local node.
    fn voter_set<'a>(
        others: &'a [NodeKey],
        not_down: u32,
        is_quorum: &'a dyn Fn(&SortedSet<NodeKey>) -> bool,
    ) -> VoterSet<'a> {
        VoterSet { me: key(0), others, not_down, is_quorum }
    }

    fn begin(confirms: &mut Confirmations, archives: Vec<(Digest, u64)>) -> ConfirmationId {
        let write = WriteId::new(WriterId::from_u64(1), 1);
        let purpose = Purpose::Request(RequestId::from_u128(1));
        confirms.begin(at(0), write, purpose, archives)
    }

    #[test]
    fn only_a_quorum_is_contacted_and_unresponsive_voters_are_replaced() {
        let others = [key(1), key(2), key(3), key(4)];
        let quorum = |nodes: &SortedSet<NodeKey>| nodes.len() >= 3;
        let voters = voter_set(&others, 5, &quorum);
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, Vec::new());
        let progress = |confirms: &mut Confirmations, now| confirms.progress(at(now), id, &voters);

        assert_eq!(progress(&mut confirms, 0), Some(Progress::SendTo(vec![key(1), key(2)])));

        confirms.pending.get_mut(&id).unwrap().record_ack(key(0), false);
        confirms.pending.get_mut(&id).unwrap().record_ack(key(1), false);
        assert_eq!(progress(&mut confirms, 1_999), Some(Progress::SendTo(vec![])));
        assert_eq!(progress(&mut confirms, 2_000), Some(Progress::SendTo(vec![key(3)])));
        assert_eq!(progress(&mut confirms, 4_000), Some(Progress::SendTo(vec![key(4)])));
        assert_eq!(progress(&mut confirms, 6_000), Some(Progress::SendTo(vec![key(2)])));

        confirms.pending.get_mut(&id).unwrap().record_ack(key(3), false);
        assert_eq!(progress(&mut confirms, 6_001), Some(Progress::Confirmed(3)));
    }

    #[test]
    fn a_voter_whose_disk_failed_is_asked_again() {
        let others = [key(1)];
        let both = |nodes: &SortedSet<NodeKey>| nodes.len() == 2;
        let voters = voter_set(&others, 2, &both);
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, Vec::new());
        assert_eq!(confirms.progress(at(0), id, &voters), Some(Progress::SendTo(vec![key(1)])));

        confirms.pending.get_mut(&id).unwrap().disk_failures.insert(key(1));
        assert_eq!(confirms.progress(at(1), id, &voters), Some(Progress::SendTo(vec![])));
        assert_eq!(confirms.due(), at(2_000));
        assert_eq!(confirms.progress(at(2_000), id, &voters), Some(Progress::SendTo(vec![key(1)])));
    }

    #[test]
    fn one_disk_suffices_only_if_all_other_voters_are_down() {
        let others = [key(1)];
        let tie = |nodes: &SortedSet<NodeKey>| nodes.contains(&key(0));
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, Vec::new());
        confirms.pending.get_mut(&id).unwrap().record_ack(key(0), false);

        let both = voter_set(&others, 2, &tie);
        assert_eq!(confirms.progress(at(0), id, &both), Some(Progress::SendTo(vec![key(1)])));

        let alone = voter_set(&[], 1, &tie);
        assert_eq!(confirms.progress(at(1), id, &alone), Some(Progress::Confirmed(1)));
    }

    #[test]
    fn a_load_waits_for_its_archive_on_two_disks() {
        let others = [key(1), key(2)];
        let quorum = |nodes: &SortedSet<NodeKey>| nodes.len() >= 2;
        let voters = voter_set(&others, 3, &quorum);
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, vec![(Digest::of(b"archive"), 7)]);

        confirms.pending.get_mut(&id).unwrap().record_ack(key(0), true);
        assert_eq!(confirms.progress(at(0), id, &voters), Some(Progress::SendTo(vec![key(1)])));

        confirms.pending.get_mut(&id).unwrap().record_ack(key(1), false);
        assert_eq!(confirms.progress(at(1), id, &voters), Some(Progress::SendTo(vec![])));

        confirms.pending.get_mut(&id).unwrap().record_ack(key(1), true);
        assert_eq!(confirms.progress(at(2), id, &voters), Some(Progress::Confirmed(2)));
    }

    fn insert(requests: &mut Requests, id: u128, at: u64) -> Vec<RequestId> {
        let record = RequestRecord {
            at: WallTime::from_millis(at),
            description: "drain".to_owned(),
            spec: None,
            write: WriteId::new(WriterId::from_u64(1), at),
            acknowledged: None,
        };
        requests.insert(RequestId::from_u128(id), record, Stage::Unconfirmed)
    }

    #[test]
    fn requests_are_retained_for_a_day() {
        let mut requests = Requests::default();
        let day = REQUEST_TTL.as_millis();
        assert!(insert(&mut requests, 1, 1_000).is_empty());
        assert!(insert(&mut requests, 2, 1_000 + day).is_empty());
        let evicted = insert(&mut requests, 3, 1_001 + day);
        assert_eq!(evicted, [RequestId::from_u128(1)]);
    }

    #[test]
    fn the_oldest_request_is_evicted_at_the_limit() {
        let mut requests = Requests::default();
        for n in 0..REQUESTS_MAX as u64 {
            assert!(insert(&mut requests, n.into(), n).is_empty());
        }
        let evicted = insert(&mut requests, 1 << 100, REQUESTS_MAX as u64);
        assert_eq!(evicted, [RequestId::from_u128(0)]);
    }
}
