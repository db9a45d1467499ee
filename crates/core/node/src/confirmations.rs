//! Writes that wait until a quorum of the voters has them on disk, and the requests behind them.
//!
//! `docs/protocol.md`, "When a command is acknowledged", shows an example.
//!
//! The node asks just enough voters, those first that answer fast. If one does not answer in time,
//! the node asks the next one. A late answer still counts.

use conduct_membership::{Delivery, Status};
use conduct_model::{
    Digest, NodeKey, RequestId, SortedMap, SortedSet, Span, SystemName, Time, Wall,
};
use conduct_scheduler::{SchedulerInput, Version};
use conduct_state::{OfBundle, RecordKey, WriteId};

use crate::archives::Archives;
use crate::driver::ClientHandle;
use crate::messages::{Answer, ConfirmAnswer, ConfirmRequest, ConfirmationId, Message, Subject};
use crate::persistence::{AfterWrite, RequestRecord};
use crate::shared::{Shared, Work};
use crate::sync::PART_BYTES;

/// A command that no quorum confirmed within this time is answered *unknown*: it may still take
/// effect. A load may take longer, because its archive has to reach a second disk.
const CONFIRM_SPAN_MAX: Span = Span::secs(10);

/// A load does not wait for an archive that arrives more slowly than this at a second disk.
const ARCHIVE_BYTES_PER_S_MIN: u64 = 512 * 1024;

/// A load gets at most this much more time: clients wait a minute for an answer.
const COPYING_SPAN_MAX: Span = Span::secs(45);

/// A voter probably lacks this many of this node's latest writes.
const GUESSED_WRITES: u64 = 4;

/// If a voter has not answered after this span, the node asks another one.
const REPLACE_SPAN: Span = Span::secs(2);

/// A voter that lacks earlier writes gets more of them, at most this many times in all.
const REPEATS_MAX: u32 = 64;

/// A request that a concurrent one replaced is made again at most this many times.
const RENEWALS_MAX: u32 = 3;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// A client waits.
    Request(RequestId),
    /// The pending claim of this request.
    Claim(RequestId),
    /// The owner of a system waits.
    Assignment { system: SystemName, version: Version },
}

/// The present voters.
struct Electorate<'a> {
    /// This node.
    me: NodeKey,
    /// The other voters; the one that probably answers first comes first.
    others: &'a [NodeKey],
    /// How many voters are not down, this node included if it votes.
    not_down: u32,
    /// Whether these nodes are a quorum.
    is_quorum: &'a dyn Fn(&SortedSet<NodeKey>) -> bool,
}

#[derive(Default)]
pub(crate) struct Confirmations {
    last: u64,
    open: SortedMap<ConfirmationId, Confirmation>,
    /// The number of this node's writes that each voter is known to have, on the present
    /// connection.
    known: SortedMap<NodeKey, u64>,
}

/// One write that waits for the disks of a quorum.
pub(crate) struct Confirmation {
    pub(crate) write: WriteId,
    pub(crate) purpose: Purpose,
    /// The archives that must be on two of the disks, with their sizes.
    pub(crate) archives: Vec<(Digest, u64)>,
    /// When the node gives up.
    pub(crate) deadline: Time,
    /// Voters that have it on disk.
    confirmed: SortedSet<NodeKey>,
    /// Those of them that have the archives too.
    holding: SortedSet<NodeKey>,
    /// Voters that cannot get the archives.
    unable: SortedSet<NodeKey>,
    /// Voters whose disk fails.
    refused: SortedSet<NodeKey>,
    /// Voters that were asked, and when.
    asked: SortedMap<NodeKey, Time>,
    /// How often voters answered that they lack earlier writes.
    repeats: u32,
    /// How often the write was made again after a concurrent request replaced it.
    renewals: u32,
    /// When the node asks another voter in place of one that does not answer.
    due: Time,
}

/// Why a voter does not confirm a write.
pub(crate) enum Objection {
    /// The stamp is too far ahead of the voter's clock, which shows this time.
    Ahead(ConfirmationId, Wall),
    /// A request that this node did not know replaced it.
    Overtaken(WriteId),
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Progress {
    /// A quorum has it, on this many disks.
    Confirmed(u32),
    /// The node has to ask these voters now.
    Ask(Vec<NodeKey>),
}

impl Confirmations {
    pub(crate) fn connection_lost(&mut self, node: &NodeKey) {
        self.known.remove(node);
    }

    /// This node has a new writer.
    pub(crate) fn forget_known(&mut self) {
        self.known.clear();
    }

    /// Begins to confirm an own write, which need not even be on the own disk yet.
    pub(crate) fn begin(
        &mut self,
        now: Time,
        write: WriteId,
        purpose: Purpose,
        archives: Vec<(Digest, u64)>,
    ) -> ConfirmationId {
        let bytes = archives.iter().map(|(_, bytes)| *bytes).sum::<u64>();
        let copying = Span::millis(bytes.saturating_mul(1_000) / ARCHIVE_BYTES_PER_S_MIN);
        let deadline = now + CONFIRM_SPAN_MAX + copying.min(COPYING_SPAN_MAX);
        self.last += 1;
        let id = ConfirmationId(self.last);
        let confirmation = Confirmation {
            write,
            purpose,
            archives,
            deadline,
            confirmed: SortedSet::new(),
            holding: SortedSet::new(),
            unable: SortedSet::new(),
            refused: SortedSet::new(),
            asked: SortedMap::new(),
            repeats: 0,
            renewals: 0,
            due: deadline,
        };
        self.open.insert(id, confirmation);
        id
    }

    pub(crate) fn get(&self, id: ConfirmationId) -> Option<&Confirmation> {
        self.open.get(&id)
    }

    pub(crate) fn end(&mut self, id: ConfirmationId) -> Option<Confirmation> {
        self.open.remove(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConfirmationId, &Confirmation)> {
        self.open.iter().map(|(id, it)| (*id, it))
    }

    /// The write was made again: answers about the previous one no longer count.
    pub(crate) fn restart(&mut self, id: ConfirmationId, write: WriteId) {
        if let Some(confirmation) = self.open.get_mut(&id) {
            (confirmation.write, confirmation.due) = (write, confirmation.deadline);
            confirmation.confirmed.clear();
            confirmation.asked.clear();
        }
    }

    /// Whether a request that a concurrent one replaced may be made again. After some times the
    /// later stamp wins.
    pub(crate) fn may_renew(&self, id: ConfirmationId) -> bool {
        self.open.get(&id).is_some_and(|it| it.renewals < RENEWALS_MAX)
    }

    /// The write was made again, and knows the request that had replaced it.
    pub(crate) fn renew(&mut self, id: ConfirmationId, write: WriteId) {
        self.restart(id, write);
        if let Some(confirmation) = self.open.get_mut(&id) {
            confirmation.renewals += 1;
        }
    }

    /// When the next confirmation needs attention even without an answer.
    pub(crate) fn due(&self) -> Time {
        let dues = self.open.values().map(|it| it.due);
        dues.min().unwrap_or(Time::NEVER)
    }

    /// Confirms a write that may be on this node's own disk already.
    pub(crate) fn check_own_disk(
        &mut self,
        shared: &mut Shared,
        archives: &Archives,
        id: ConfirmationId,
        write: WriteId,
    ) {
        if write.writer != shared.state.writer() {
            // A record of another node may be in a write that is still under way to the disk.
            shared.persistence.after_writes(AfterWrite::Confirm(id));
        } else if write.version <= shared.state.stored_version() {
            self.count_own_disk(shared, archives, id);
        }
        self.advance(shared, archives, id);
    }

    /// Own writes are on disk: this node counts for them.
    pub(crate) fn own_writes_stored(&mut self, shared: &mut Shared, archives: &Archives) {
        let writer = shared.state.writer();
        let is_stored =
            |it: &Confirmation| it.write.writer == writer && !shared.is_unstored(it.write);
        let stored = self.open.iter().filter(|(_, it)| is_stored(it));
        for id in stored.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stored(shared, archives, id);
        }
    }

    /// The write is on this node's disk.
    pub(crate) fn stored(&mut self, shared: &mut Shared, archives: &Archives, id: ConfirmationId) {
        self.count_own_disk(shared, archives, id);
        self.advance(shared, archives, id);
    }

    /// Counts this node's disk, unless it promised a later epoch to another owner.
    fn count_own_disk(&mut self, shared: &Shared, archives: &Archives, id: ConfirmationId) {
        let Some(confirmation) = self.open.get_mut(&id) else {
            return;
        };
        if let Purpose::Assignment { system, version } = &confirmation.purpose
            && !shared.scheduler.may_confirm(system, version.epoch)
        {
            return;
        }
        let has_archives = confirmation.archives.iter().all(|(digest, _)| archives.has(digest));
        confirmation.count(shared.me, has_archives);
    }

    /// The voters have changed, and all of them are asked again: one that was removed and added may have
    /// forgotten its answer.
    pub(crate) fn forget_answers(&mut self, me: &NodeKey) {
        for confirmation in self.open.values_mut() {
            confirmation.confirmed.retain(|voter| voter == me);
            confirmation.holding.retain(|voter| voter == me);
            confirmation.asked.clear();
        }
    }

    /// Checks all confirmations: voters may have joined, left or not answered.
    pub(crate) fn advance_all(&mut self, shared: &mut Shared, archives: &Archives) {
        let open = self.open.iter().map(|(id, it)| (*id, it.deadline));
        for (id, deadline) in open.collect::<Vec<_>>() {
            if deadline > shared.now.time {
                self.advance(shared, archives, id);
            } else if let Some(over) = self.open.remove(&id)
                && let Purpose::Request(request) = over.purpose
            {
                // An owner proposes its decision again by itself.
                shared.work.push_back(Work::RequestTimedOut(request, over.confirmed.len() as u32));
            }
        }
    }

    /// Does the next thing for a confirmation.
    fn advance(&mut self, shared: &mut Shared, archives: &Archives, id: ConfirmationId) {
        let open = self.open.get(&id);
        // A write is sent to voters only after it is on this node's own disk.
        let Some(confirmation) = open.filter(|it| !shared.is_unstored(it.write)) else {
            return;
        };
        let others = voters_to_ask(shared, archives, id, &confirmation.archives);
        let membership = &shared.membership;
        let is_quorum =
            |nodes: &SortedSet<NodeKey>| membership.is_quorum(|voter| nodes.contains(voter));
        let is_not_down = |voter: &&NodeKey| {
            let status = membership.status(voter);
            **voter == shared.me || !matches!(status, Some(Status::Down | Status::Left) | None)
        };
        let voters = membership.voters().keys.iter();
        let electorate = Electorate {
            me: shared.me,
            others: &others,
            not_down: voters.filter(is_not_down).count() as u32,
            is_quorum: &is_quorum,
        };
        match self.progress(shared.now.time, id, &electorate) {
            None => {}
            Some(Progress::Ask(voters)) => {
                for voter in voters {
                    self.ask_voter(shared, id, voter, None);
                }
            }
            Some(Progress::Confirmed(disks)) => match self.end(id).map(|it| it.purpose) {
                None => {}
                Some(Purpose::Request(id)) => {
                    shared.work.push_back(Work::RequestConfirmed(id, disks));
                }
                Some(Purpose::Claim(id)) => shared.work.push_back(Work::Claim(id)),
                Some(Purpose::Assignment { system, version }) => {
                    shared.step_scheduler(SchedulerInput::Confirmed { system, version });
                }
            },
        }
    }

    /// The next step of a confirmation; `None` when it is over.
    fn progress(
        &mut self,
        now: Time,
        id: ConfirmationId,
        electorate: &Electorate<'_>,
    ) -> Option<Progress> {
        let confirmation = self.open.get_mut(&id)?;
        if confirmation.is_enough(&confirmation.confirmed, &confirmation.holding, electorate) {
            return Some(Progress::Confirmed(confirmation.confirmed.len() as u32));
        }
        let voters = confirmation.next_voters(now, electorate);
        confirmation.due = confirmation.next_due(now);
        Some(Progress::Ask(voters))
    }

    /// Asks a voter, and sends the earlier writes that it lacks: as it reported, or as this node
    /// assumes.
    fn ask_voter(
        &mut self,
        shared: &mut Shared,
        id: ConfirmationId,
        to: NodeKey,
        has: Option<&conduct_state::Digest>,
    ) {
        let Some(confirmation) = self.open.get(&id) else {
            return;
        };
        let write = confirmation.write;
        let subject = match &confirmation.purpose {
            Purpose::Assignment { system, version } => {
                Subject::Assignment(system.clone(), version.epoch)
            }
            Purpose::Claim(_) => Subject::Nothing,
            Purpose::Request(_) if !confirmation.archives.is_empty() => {
                Subject::Archives(confirmation.archives.clone())
            }
            Purpose::Request(_) => match shared.state.record(write) {
                Some(record) if !matches!(record.key(), RecordKey::Bundle(_, OfBundle::Load)) => {
                    let bundle = record.key().bundle();
                    Subject::Request(bundle.map(|bundle| (bundle, record.loads().to_vec())))
                }
                _ => Subject::Nothing,
            },
        };
        let delta = match has {
            Some(digest) => shared.state.delta(digest, PART_BYTES).ok().flatten(),
            None => {
                let guess = write.version.saturating_sub(GUESSED_WRITES);
                let known = self.known.get(&to).copied().unwrap_or(guess);
                shared.state.own_writes(known.min(write.version - 1), PART_BYTES)
            }
        };
        let confirm = Message::ConfirmRequest(ConfirmRequest { id, write, delta, subject });
        shared.send(to, Delivery::Stream, &confirm);
    }

    /// Handles the answer of a voter. Returns an objection that this node can solve.
    pub(crate) fn handle_answer(
        &mut self,
        shared: &mut Shared,
        archives: &Archives,
        from: NodeKey,
        confirmed: ConfirmAnswer,
    ) -> Option<Objection> {
        let ConfirmAnswer { id, write, answer, voters } = confirmed;
        let is_current = voters <= shared.membership.voters().epoch;
        let confirmation = self.open.get_mut(&id).filter(|it| it.write == write && is_current)?;
        match answer {
            Answer::Stored { archives } => {
                confirmation.count(from, archives);
                if write.writer == shared.state.writer() {
                    let known = self.known.entry(from).or_default();
                    *known = (*known).max(write.version);
                }
            }
            Answer::NoArchive => _ = confirmation.unable.insert(from),
            Answer::DiskFailed => _ = confirmation.refused.insert(from),
            Answer::Behind(digest) => {
                confirmation.repeats += 1;
                confirmation.asked.insert(from, shared.now.time);
                if confirmation.repeats <= REPEATS_MAX {
                    self.ask_voter(shared, id, from, Some(&digest));
                }
                return None;
            }
            Answer::Ahead(clock) => return Some(Objection::Ahead(id, clock)),
            Answer::Outvoted(epoch) => {
                if let Some(Purpose::Assignment { system, .. }) = self.end(id).map(|it| it.purpose)
                {
                    shared.step_scheduler(SchedulerInput::Refused { system, epoch });
                }
                return None;
            }
            Answer::Overtaken if confirmation.renewals < RENEWALS_MAX => {
                return Some(Objection::Overtaken(write));
            }
            Answer::Overtaken => confirmation.count(from, false),
        }
        self.advance(shared, archives, id);
        None
    }
}

impl Confirmation {
    /// A voter has the write on disk, with or without the archives.
    fn count(&mut self, voter: NodeKey, has_archives: bool) {
        self.confirmed.insert(voter);
        if has_archives {
            self.holding.insert(voter);
        }
    }

    fn is_enough(
        &self,
        confirmed: &SortedSet<NodeKey>,
        holding: &SortedSet<NodeKey>,
        electorate: &Electorate<'_>,
    ) -> bool {
        let disks = electorate.not_down.min(2);
        let held = self.archives.is_empty() || holding.len() as u32 >= disks;
        held && confirmed.len() as u32 >= disks && (electorate.is_quorum)(confirmed)
    }

    /// Chooses voters to ask, until those that have the write and those that may still answer in
    /// time are enough.
    fn next_voters(&mut self, now: Time, electorate: &Electorate<'_>) -> Vec<NodeKey> {
        // Nodes that are no voters any more do not count.
        self.asked.retain(|voter, _| electorate.others.contains(voter));
        let waits = |at: &Time| now.since(*at) < REPLACE_SPAN;
        let pending = self.asked.iter().filter(|(_, at)| waits(at)).map(|(node, _)| *node);
        let pending = pending.filter(|node| !self.refused.contains(node));
        let mut hoped: SortedSet<NodeKey> = self.confirmed.iter().copied().chain(pending).collect();
        hoped.insert(electorate.me);
        let able = |hoped: &SortedSet<NodeKey>| hoped.difference(&self.unable).copied().collect();
        let mut asked = Vec::new();
        // First voters that were never asked, then those that did not answer.
        for again in [false, true] {
            for voter in electorate.others.iter().filter(|v| !self.refused.contains(v)) {
                if self.is_enough(&hoped, &able(&hoped), electorate) {
                    self.asked.extend(asked.iter().map(|voter| (*voter, now)));
                    return asked;
                }
                if self.asked.contains_key(voter) == again && hoped.insert(*voter) {
                    asked.push(*voter);
                }
            }
        }
        self.asked.extend(asked.iter().map(|voter| (*voter, now)));
        asked
    }

    /// When the next voter is late.
    fn next_due(&self, now: Time) -> Time {
        let answered =
            |voter: &NodeKey| self.confirmed.contains(voter) || self.refused.contains(voter);
        let unanswered = self.asked.iter().filter(|(voter, _)| !answered(voter));
        let dues = unanswered.map(|(_, at)| *at + REPLACE_SPAN).filter(|due| *due > now);
        dues.chain([self.deadline]).min().unwrap_or(self.deadline)
    }
}

/// The other voters, those first that answer fast. The order differs between confirmations.
fn voters_to_ask(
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
    let turn = id.0 as usize % voters.len().max(1);
    voters.rotate_left(turn);
    voters.sort_by_key(|voter| (rank(voter), !archives.has_node(shared, voter, needed)));
    voters
}

/// How long a request is remembered: a repeated request has no second effect.
const REMEMBERED_SPAN: Span = Span::secs(24 * 3600);

/// The oldest go first.
const REQUESTS_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) record: RequestRecord,
    pub(crate) stage: Stage,
}

#[derive(Debug)]
pub(crate) enum Stage {
    /// These clients wait until a quorum has it on disk.
    Confirming(Vec<ClientHandle>),
    /// No confirmation is under way: the last one timed out, or the daemon restarted.
    Open,
    /// This many disks have it.
    Confirmed(u32),
}

/// The changes that clients requested through this node within a day.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    requests: SortedMap<RequestId, Request>,
    by_age: SortedSet<(Wall, RequestId)>,
}

impl Requests {
    pub(crate) fn restore(mut records: Vec<(RequestId, RequestRecord)>) -> Requests {
        records.sort_by_key(|(id, record)| (record.at, *id));
        let mut requests = Requests::default();
        for (id, record) in records {
            // Requests that are forgotten here are deleted from the disk with the next one.
            let stage = record.acknowledged.map_or(Stage::Open, Stage::Confirmed);
            let _ = requests.insert(id, record, stage);
        }
        requests
    }

    pub(crate) fn get(&mut self, id: &RequestId) -> Option<&mut Request> {
        self.requests.get_mut(id)
    }

    pub(crate) fn contains(&self, id: &RequestId) -> bool {
        self.requests.contains_key(id)
    }

    /// Returns the requests that are forgotten to make room.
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
        self.forget_old(at)
    }

    /// Forgets a request that had no effect: it may be made again.
    pub(crate) fn remove(&mut self, id: &RequestId) {
        if let Some(request) = self.requests.remove(id) {
            self.by_age.remove(&(request.record.at, *id));
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &RequestRecord> {
        self.requests.values().map(|it| &it.record)
    }

    /// The request that led to a write.
    pub(crate) fn of_write(&self, write: WriteId) -> Option<RequestId> {
        let mut requests = self.requests.iter();
        let led = requests.find(|(_, request)| request.record.write == write);
        led.map(|(id, _)| *id)
    }

    fn forget_old(&mut self, now: Wall) -> Vec<RequestId> {
        let mut forgotten = Vec::new();
        while let Some(&(at, id)) = self.by_age.first() {
            let age = now.as_millis().saturating_sub(at.as_millis());
            let is_old = age > REMEMBERED_SPAN.as_millis() || self.requests.len() > REQUESTS_MAX;
            let is_waited_for = matches!(
                self.requests.get(&id).map(|request| &request.stage),
                Some(Stage::Confirming(clients)) if !clients.is_empty()
            );
            if !is_old || is_waited_for {
                break;
            }
            self.by_age.pop_first();
            self.requests.remove(&id);
            forgotten.push(id);
        }
        forgotten
    }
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

    /// Node 0 asks `others`; `count` voters in all, of which `not_down` are not down.
    fn electorate<'a>(
        others: &'a [NodeKey],
        not_down: u32,
        is_quorum: &'a dyn Fn(&SortedSet<NodeKey>) -> bool,
    ) -> Electorate<'a> {
        Electorate { me: key(0), others, not_down, is_quorum }
    }

    fn begin(confirms: &mut Confirmations, archives: Vec<(Digest, u64)>) -> ConfirmationId {
        let write = WriteId::new(WriterId::from_u64(1), 1);
        let purpose = Purpose::Request(RequestId::from_u128(1));
        confirms.begin(at(0), write, purpose, archives)
    }

    #[test]
    fn just_enough_voters_are_asked_and_a_silent_one_is_replaced() {
        let others = [key(1), key(2), key(3), key(4)];
        let quorum = |nodes: &SortedSet<NodeKey>| nodes.len() >= 3;
        let voters = electorate(&others, 5, &quorum);
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, Vec::new());
        let asked = |confirms: &mut Confirmations, now| confirms.progress(at(now), id, &voters);
        assert_eq!(asked(&mut confirms, 0), Some(Progress::Ask(vec![key(1), key(2)])));
        confirms.open.get_mut(&id).unwrap().count(key(0), false);
        confirms.open.get_mut(&id).unwrap().count(key(1), false);
        assert_eq!(asked(&mut confirms, 1_999), Some(Progress::Ask(vec![])));
        assert_eq!(asked(&mut confirms, 2_000), Some(Progress::Ask(vec![key(3)])));
        assert_eq!(asked(&mut confirms, 4_000), Some(Progress::Ask(vec![key(4)])));
        assert_eq!(asked(&mut confirms, 6_000), Some(Progress::Ask(vec![key(2)])));
        confirms.open.get_mut(&id).unwrap().count(key(3), false);
        assert_eq!(asked(&mut confirms, 6_001), Some(Progress::Confirmed(3)));
    }

    #[test]
    fn one_disk_is_enough_only_while_no_second_voter_stands() {
        let others = [key(1)];
        let tie = |nodes: &SortedSet<NodeKey>| nodes.contains(&key(0));
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, Vec::new());
        confirms.open.get_mut(&id).unwrap().count(key(0), false);
        let both = electorate(&others, 2, &tie);
        assert_eq!(confirms.progress(at(0), id, &both), Some(Progress::Ask(vec![key(1)])));
        let alone = electorate(&[], 1, &tie);
        assert_eq!(confirms.progress(at(1), id, &alone), Some(Progress::Confirmed(1)));
    }

    #[test]
    fn a_load_waits_for_its_archive_on_two_disks() {
        let others = [key(1), key(2)];
        let quorum = |nodes: &SortedSet<NodeKey>| nodes.len() >= 2;
        let voters = electorate(&others, 3, &quorum);
        let mut confirms = Confirmations::default();
        let id = begin(&mut confirms, vec![(Digest::of(b"archive"), 7)]);
        confirms.open.get_mut(&id).unwrap().count(key(0), true);
        assert_eq!(confirms.progress(at(0), id, &voters), Some(Progress::Ask(vec![key(1)])));
        confirms.open.get_mut(&id).unwrap().count(key(1), false);
        assert_eq!(confirms.progress(at(1), id, &voters), Some(Progress::Ask(vec![])));
        confirms.open.get_mut(&id).unwrap().count(key(1), true);
        assert_eq!(confirms.progress(at(2), id, &voters), Some(Progress::Confirmed(2)));
    }

    fn insert(requests: &mut Requests, id: u128, at: u64) -> Vec<RequestId> {
        let record = RequestRecord {
            at: Wall::from_millis(at),
            what: "drain".to_owned(),
            bundle: None,
            write: WriteId::new(WriterId::from_u64(1), at),
            acknowledged: None,
        };
        requests.insert(RequestId::from_u128(id), record, Stage::Open)
    }

    #[test]
    fn a_request_is_remembered_for_a_day() {
        let mut requests = Requests::default();
        let day = REMEMBERED_SPAN.as_millis();
        assert!(insert(&mut requests, 1, 1_000).is_empty());
        assert!(insert(&mut requests, 2, 1_000 + day).is_empty());
        let forgotten = insert(&mut requests, 3, 1_001 + day);
        assert_eq!(forgotten, [RequestId::from_u128(1)]);
    }

    #[test]
    fn the_oldest_request_is_forgotten_when_there_are_too_many() {
        let mut requests = Requests::default();
        for n in 0..REQUESTS_MAX as u64 {
            assert!(insert(&mut requests, n.into(), n).is_empty());
        }
        let forgotten = insert(&mut requests, 1 << 100, REQUESTS_MAX as u64);
        assert_eq!(forgotten, [RequestId::from_u128(0)]);
    }
}
