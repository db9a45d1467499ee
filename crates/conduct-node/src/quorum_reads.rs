//! Quorum reads: the node gets the records of a quorum of the voters. Every acknowledged change is on
//! one of them, so the node then knows all changes that were acknowledged before the read began.

use std::collections::{BTreeMap, BTreeSet};

use conduct_membership::Delivery;
use conduct_model::{NodeKey, RequestId, Span, SystemName, Time};
use conduct_scheduler::{SchedulerInput, Version};

use crate::driver::{ClientHandle, Refusal, Reply};
use crate::messages::Message;
use crate::shared::Shared;

/// Voters without a complete answer are asked again after this span.
const REPEAT_SPAN: Span = Span::millis(250);
const READ_SPAN_MAX: Span = Span::secs(5);
const READS_MAX: usize = 1_024;

/// By random numbers, so that no answer to an earlier read counts, not even after a restart.
#[derive(Debug, Default)]
pub(crate) struct QuorumReads(BTreeMap<u64, Read>);

/// Who waits for a read.
#[derive(Debug)]
pub(crate) enum Reader {
    Client(ClientHandle, RequestId),
    /// The owner of a system, for the claim to a quota in this decision.
    Owner(SystemName, Version),
}

#[derive(Debug)]
struct Read {
    reader: Reader,
    answered: BTreeSet<NodeKey>,
    next_try: Time,
    deadline: Time,
}

impl QuorumReads {
    /// Returns the reply, or `None` if it comes later.
    pub(crate) fn begin(&mut self, shared: &mut Shared, reader: Reader) -> Option<Reply> {
        if self.0.len() >= READS_MAX {
            return Some(Reply::Refused(Refusal::Busy { waiting: self.0.len() }));
        }
        let (now, answered) = (shared.now.time, BTreeSet::from([shared.me]));
        let read = Read { reader, answered, next_try: now, deadline: now + READ_SPAN_MAX };
        self.0.insert(shared.random.bits(), read);
        None
    }

    /// This node has all records that the voter had when it answered.
    pub(crate) fn count_answer(&mut self, read: u64, voter: NodeKey) {
        if let Some(read) = self.0.get_mut(&read) {
            read.answered.insert(voter);
        }
    }

    pub(crate) fn due(&self) -> Time {
        self.0.values().map(|read| read.next_try).min().unwrap_or(Time::NEVER)
    }

    /// Asks the voters, and replies to the clients whose reads are over.
    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        self.0.retain(|id, read| {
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
                    Reader::Owner(..) => {}
                }
                return false;
            }
            if now >= read.next_try {
                read.next_try = now + REPEAT_SPAN;
                let message = Message::Read { read: *id, known: shared.state.digest() };
                for voter in &shared.membership.voters().keys - &read.answered {
                    shared.send(voter, Delivery::Stream, &message);
                }
            }
            true
        });
    }
}
