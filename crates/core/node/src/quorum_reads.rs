//! Quorum reads: the node gets the records of a quorum of the voters. Every acknowledged change is on
//! one of them, so the node then knows all changes that were acknowledged before the read began.

use conduct_membership::Delivery;
use conduct_model::{NodeKey, RequestId, SortedMap, SortedSet, Span, SystemName, Time};
use conduct_scheduler::{SchedulerInput, Version};

use crate::driver::{ClientHandle, Refusal, Reply};
use crate::messages::Message;
use crate::persistence::AfterWrite;
use crate::shared::{Shared, Work};

/// Voters without a complete answer are asked again after this span.
const REPEAT_SPAN: Span = Span::millis(250);
/// The same while the voters change: nobody is elected meanwhile.
const VOTERS_REPEAT_SPAN: Span = Span::millis(50);
const READ_SPAN_MAX: Span = Span::secs(5);
const READS_MAX: usize = 1_024;

/// By random numbers, so that no answer to an earlier read counts, not even after a restart.
#[derive(Debug, Default)]
pub(crate) struct QuorumReads {
    reads: SortedMap<u64, Read>,
    /// The epoch of the last [`Reader::Voter`] that has not failed.
    synced_epoch: Option<u64>,
}

/// Who waits for a read.
#[derive(Debug)]
pub(crate) enum Reader {
    Client(ClientHandle, RequestId),
    /// The owner of a system, for the claim to a quota in this decision.
    Owner(SystemName, Version),
    Claim(RequestId),
    /// This node, before the change to the voters of this epoch can be committed.
    Voter(u64),
}

#[derive(Debug)]
struct Read {
    reader: Reader,
    answered: SortedSet<NodeKey>,
    next_try: Time,
    deadline: Time,
}

impl QuorumReads {
    /// Returns the reply, or `None` if it comes later.
    pub(crate) fn begin(&mut self, shared: &mut Shared, reader: Reader) -> Option<Reply> {
        if self.reads.len() >= READS_MAX {
            return Some(Reply::Refused(Refusal::Busy { waiting: self.reads.len() }));
        }
        let (now, answered) = (shared.now.time, SortedSet::from([shared.me]));
        let read = Read { reader, answered, next_try: now, deadline: now + READ_SPAN_MAX };
        self.reads.insert(shared.random.bits(), read);
        None
    }

    /// This node has all records that the voter had when it answered, with the voters of `epoch` on its
    /// disk. Before it had the new voters, it could still confirm a write for the previous ones alone.
    pub(crate) fn count_answer(
        &mut self,
        shared: &Shared,
        read: u64,
        (voter, epoch): (NodeKey, u64),
    ) {
        if let Some(read) = self.reads.get_mut(&read)
            && epoch <= shared.membership.voters().epoch
            && !matches!(read.reader, Reader::Voter(needed) if epoch < needed)
        {
            read.answered.insert(voter);
        }
    }

    /// Other voters count from now on.
    pub(crate) fn forget_answers(&mut self, me: &NodeKey) {
        self.reads.values_mut().for_each(|read| read.answered.retain(|voter| voter == me));
    }

    pub(crate) fn due(&self) -> Time {
        self.reads.values().map(|read| read.next_try).min().unwrap_or(Time::NEVER)
    }

    /// Asks the voters, and replies to the clients whose reads are over.
    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        let (now, unsynced) = (shared.now.time, shared.membership.unsynced_epoch());
        if let Some(epoch) = unsynced.filter(|_| unsynced != self.synced_epoch)
            && self.begin(shared, Reader::Voter(epoch)).is_none()
        {
            self.synced_epoch = unsynced;
        }
        self.reads.retain(|id, read| {
            if let Reader::Voter(epoch) = read.reader
                && (unsynced != Some(epoch) || now >= read.deadline)
            {
                self.synced_epoch.take_if(|it| *it == epoch);
                return false;
            }
            let is_done = shared.membership.is_quorum(|voter| read.answered.contains(voter));
            if is_done || now >= read.deadline {
                let reply =
                    if is_done { Reply::Done } else { Reply::Refused(Refusal::QuorumSilent) };
                match &read.reader {
                    Reader::Client(client, request) => shared.reply(*client, *request, reply),
                    Reader::Owner(system, version) if is_done => {
                        let (system, version) = (system.clone(), *version);
                        shared.step_scheduler(SchedulerInput::QuorumRead { system, version });
                    }
                    Reader::Claim(id) if is_done => shared.work.push_back(Work::Claim(*id)),
                    Reader::Owner(..) | Reader::Claim(_) => {}
                    Reader::Voter(epoch) => {
                        shared.persistence.after_writes(AfterWrite::Synced(*epoch));
                    }
                }
                return false;
            }
            if now >= read.next_try {
                // A voter that is gone is not asked often for long.
                let is_urgent = matches!(read.reader, Reader::Voter(_))
                    && now + READ_SPAN_MAX < read.deadline + REPEAT_SPAN;
                read.next_try = now + if is_urgent { VOTERS_REPEAT_SPAN } else { REPEAT_SPAN };
                let message = Message::Read { read: *id, known: shared.state.digest() };
                for voter in shared
                    .membership
                    .other_voters()
                    .into_iter()
                    .filter(|it| !read.answered.contains(it))
                {
                    shared.send(voter, Delivery::Stream, &message);
                }
            }
            true
        });
    }
}
