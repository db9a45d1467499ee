//! Quorum reads, in which a node pulls records from a quorum of voters. Any two quorums intersect,
//! so the node then has every change that was acknowledged before the read started.

use conduct_membership::Delivery;
use conduct_model::{
    NodeKey, ProjectName, RequestId, SortedMap, SortedSet, SpecId, Time, TimeSpan,
};
use conduct_scheduler::{SchedulerInput, Version};

use crate::driver::{ClientHandle, CommandRejection, Reply};
use crate::messages::Message;
use crate::persistence::AfterWrite;
use crate::shared::{Shared, Work};

/// Retry interval for voters that have not sent a complete response.
const RETRY_INTERVAL: TimeSpan = TimeSpan::millis(250);
/// Retry interval for quorum reads during a voter set change. It is short because the change waits
/// for these reads, and no project can elect an owner node in the meantime.
const VOTER_CHANGE_RETRY_INTERVAL: TimeSpan = TimeSpan::millis(50);
const READ_TIMEOUT: TimeSpan = TimeSpan::secs(5);
const READS_MAX: usize = 1_024;

/// The quorum reads in progress. Read IDs are random, so that a late response to an earlier read is
/// never mistaken for a current one, even after a restart.
#[derive(Debug, Default)]
pub(crate) struct QuorumReads {
    reads: SortedMap<u64, Read>,
    /// Epoch of the latest voter set change for which this node has started a catch-up read
    /// ([`Reader::Voter`]). Stays set after the read completes.
    synced_epoch: Option<u64>,
}

/// The initiator of a quorum read, which is notified on completion.
#[derive(Debug)]
pub(crate) enum Reader {
    Client(ClientHandle, RequestId),
    /// A project's owner node needs to know all specs that were requested. Holds the project and
    /// the version of its assignment that the read follows.
    Owner(ProjectName, Version),
    Claim(RequestId),
    /// The owner needs the specs and secrets that an edit refers to.
    Edit(RequestId),
    /// An unload removes only the loads that its node knows.
    Unload(ClientHandle, RequestId, SpecId),
    /// This voter is catching up on all writes, which it must do before a change to the voter set
    /// can commit. Holds the epoch of the new voter set.
    Voter(u64),
}

#[derive(Debug)]
struct Read {
    reader: Reader,
    responded: SortedSet<NodeKey>,
    retry_at: Time,
    deadline: Time,
}

impl QuorumReads {
    /// Starts a quorum read. Returns a rejection if too many reads are in progress, and `None`
    /// otherwise.
    pub(crate) fn begin(&mut self, shared: &mut Shared, reader: Reader) -> Option<Reply> {
        if self.reads.len() >= READS_MAX {
            return Some(Reply::Rejected(CommandRejection::Busy { waiting: self.reads.len() }));
        }
        let now = shared.now.time;
        let responded = SortedSet::from([shared.me]);
        let read = Read { reader, responded, retry_at: now, deadline: now + READ_TIMEOUT };
        self.reads.insert(shared.random.next_u64(), read);
        None
    }

    /// Counts a voter's response toward a quorum read. Call this after merging all of the voter's
    /// records. `epoch` identifies the voter set that the voter had persisted.
    ///
    /// If this node is catching up after a voter set change, it ignores voters that have not
    /// persisted the new set yet. Such a voter could go on to acknowledge writes that only reach
    /// the old voters, and the read would miss those writes.
    pub(crate) fn record_response(
        &mut self,
        shared: &Shared,
        read: u64,
        voter: NodeKey,
        epoch: u64,
    ) {
        if let Some(read) = self.reads.get_mut(&read)
            && epoch <= shared.membership.voters().epoch
            && !matches!(read.reader, Reader::Voter(needed) if epoch < needed)
        {
            read.responded.insert(voter);
        }
    }

    /// Discards the peer responses collected by all pending quorum reads. Called when the voter set
    /// changes, so that each read collects a new quorum.
    pub(crate) fn reset_responses(&mut self, me: &NodeKey) {
        self.reads.values_mut().for_each(|read| read.responded.retain(|voter| voter == me));
    }

    pub(crate) fn due(&self) -> Time {
        self.reads.values().map(|read| read.retry_at).min().unwrap_or(Time::NEVER)
    }

    /// Advances all pending quorum reads. Sends any due requests, and finishes the reads that have
    /// reached a quorum or timed out.
    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        let unsynced = shared.membership.unsynced_epoch();
        if let Some(epoch) = unsynced
            && unsynced != self.synced_epoch
            && self.begin(shared, Reader::Voter(epoch)).is_none()
        {
            self.synced_epoch = unsynced;
        }

        self.reads.retain(|id, read| {
            if let Reader::Voter(epoch) = read.reader
                && (unsynced != Some(epoch) || now >= read.deadline)
            {
                self.synced_epoch.take_if(|synced| *synced == epoch);
                return false;
            }

            let is_done = shared.membership.is_quorum(|voter| read.responded.contains(voter));
            if is_done || now >= read.deadline {
                let reply = if is_done {
                    Reply::Done
                } else {
                    Reply::Rejected(CommandRejection::QuorumTimeout)
                };
                match &read.reader {
                    Reader::Unload(client, request, spec) if is_done => {
                        shared.work.push_back(Work::Unload(*client, *request, *spec));
                    }
                    Reader::Client(client, request) | Reader::Unload(client, request, _) => {
                        shared.reply(*client, *request, reply);
                    }
                    Reader::Owner(project, version) if is_done => {
                        let project = project.clone();
                        let version = *version;
                        shared.step_scheduler(SchedulerInput::QuorumRead { project, version });
                    }
                    Reader::Claim(id) if is_done => shared.work.push_back(Work::Claim(*id)),
                    Reader::Edit(id) if is_done => shared.work.push_back(Work::Edit(*id)),
                    Reader::Owner(..) | Reader::Claim(_) | Reader::Edit(_) => {}
                    Reader::Voter(epoch) => {
                        shared.persistence.after_writes(AfterWrite::Synced(*epoch));
                    }
                }
                return false;
            }

            if now >= read.retry_at {
                // Only retry quickly at first, to avoid flooding a voter that is down.
                let is_urgent = matches!(read.reader, Reader::Voter(_))
                    && now + READ_TIMEOUT < read.deadline + RETRY_INTERVAL;
                let interval = if is_urgent { VOTER_CHANGE_RETRY_INTERVAL } else { RETRY_INTERVAL };
                read.retry_at = now + interval.times(shared.membership.overload_factor());
                let message = Message::Read { read: *id, known: shared.state.digest() };
                for voter in shared
                    .membership
                    .other_voters()
                    .into_iter()
                    .filter(|voter| !read.responded.contains(voter))
                {
                    shared.send(voter, Delivery::Stream, &message);
                }
            }
            true
        });
    }
}
