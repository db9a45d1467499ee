//! Delivers an agent's status reports to a voter, which writes them to the replicated state on the
//! agent's behalf. The agent retries failed deliveries, and the voter applies a rate limit. A core
//! node with a failing disk cannot write its own reports, so it sends them the same way.

use conduct_membership::Delivery;
use conduct_model::{NodeKey, SortedMap, Time, TimeSpan};
use conduct_state::{NodeRecordKind, Rank, RecordKey};

use crate::cluster::PAGES;
use crate::messages::{Message, Report};
use crate::shared::{Shared, rendezvous_hash};

/// How long an agent waits for its status report to appear in the replicated state before it
/// resends the report to the next voter.
const RETRY_INTERVAL: TimeSpan = TimeSpan::millis(500);

/// Sets the rate limit for an agent's status reports. Each report uses up this much of the agent's
/// time budget, plus one millisecond per [`BYTES_PER_MILLI`] bytes. The budget refills in real
/// time, up to [`BURST_ALLOWANCE`].
const REPORT_COST: TimeSpan = TimeSpan::millis(20);
const BYTES_PER_MILLI: u64 = 256;
const BURST_ALLOWANCE: TimeSpan = TimeSpan::secs(5);

/// This node's latest status reports. They are sent to a voter, which writes them to the replicated
/// state. This node keeps a copy in case it has to resend them.
#[derive(Debug, Default)]
pub(crate) struct OwnReports {
    latest: SortedMap<NodeRecordKind, (Rank, Report)>,
    pub(crate) last_number: u64,
    /// Highest sequence number among the status reports that have been sent at least once.
    sent_number: u64,
    /// When to resend this node's status reports if they still have not appeared in the replicated
    /// state.
    retry_at: Option<Time>,
    /// Number of consecutive retries.
    retries: usize,
}

impl OwnReports {
    pub(crate) fn due(&self) -> Time {
        self.retry_at.unwrap_or(Time::NEVER)
    }

    /// Returns whether a voter has failed to replicate a report in time.
    pub(crate) const fn is_overdue(&self) -> bool {
        self.retries > 0
    }

    pub(crate) fn set(&mut self, generation: u64, report: Report) {
        let is_same = |(rank, latest): &(Rank, Report)| {
            *latest == report && matches!(rank, Rank::Counted(of, _) if *of == generation)
        };
        if !self.latest.get(&report.part()).is_some_and(is_same) {
            self.last_number += 1;
            let rank = Rank::Counted(generation, self.last_number);
            self.latest.insert(report.part(), (rank, report));
        }
    }

    /// Updates this node's list of instances or archives. The list is split into pages, and each
    /// page is a separate status report.
    ///
    /// An empty page is only reported if it may have had entries before, in order to clear them.
    /// Voters then store an empty record. Deleting the record would not be enough, because the old
    /// entries would survive if another voter wrote them concurrently.
    pub(crate) fn set_pages<T: Default>(
        &mut self,
        shared: &Shared,
        mut pages: SortedMap<u8, T>,
        report: fn(u8, T) -> Report,
    ) {
        for page in 0..PAGES {
            let is_listed = pages.contains_key(&page);
            let report = report(page, pages.remove(&page).unwrap_or_default());
            let has_record = shared.state.get(&RecordKey::Node(shared.me, report.part())).is_some();
            // Peers may still have a record whose removal is stuck on this node's failing disk.
            let may_have_record = has_record || shared.config.node_type.is_core();
            if is_listed || may_have_record || self.latest.contains_key(&report.part()) {
                self.set(shared.membership.generation().number, report);
            }
        }
    }

    /// Sends this node's new status reports to a voter, and resends those that have not appeared in
    /// the replicated state.
    pub(crate) fn send(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        let lacks_record = |(rank, report): &&(Rank, Report)| {
            let record = shared.state.get(&RecordKey::Node(shared.me, report.part()));
            record.is_none_or(|record| record.rank() < *rank)
        };
        let mut pending: Vec<_> = self.latest.values().filter(lacks_record).collect();
        if pending.is_empty() {
            self.retry_at = None;
            self.retries = 0;
            return;
        }

        if self.due() <= now {
            self.retry_at = None;
            self.retries += 1;
        } else {
            let sent = Rank::Counted(shared.membership.generation().number, self.sent_number);
            pending.retain(|(rank, _)| *rank > sent);
        }
        self.retry_at
            .get_or_insert(now + RETRY_INTERVAL.times(shared.membership.overload_factor()));
        self.sent_number = self.last_number;

        let mut voters: Vec<NodeKey> = shared.reachable_voters().copied().collect();
        voters.retain(|voter| *voter != shared.me);
        voters.sort_by_key(|voter| rendezvous_hash([voter.digest(), shared.me.digest()]));
        let Some(voter) = voters.get(self.retries % voters.len().max(1)) else {
            return;
        };

        // Send the node report last, so that any peer that has it also has the pages.
        pending.sort_by_key(|(_, report)| matches!(report, Report::Node(_)));
        for (rank, report) in pending {
            let message = Message::Report { rank: *rank, report: report.clone() };
            shared.send(*voter, Delivery::Stream, &message);
        }
    }
}

/// Limits how fast each agent can submit messages for this node to replicate or relay. Works like a
/// token bucket, and stores the time at which each agent's bucket is full again.
#[derive(Debug, Default)]
pub(crate) struct AgentRateLimiter(SortedMap<NodeKey, Time>);

impl AgentRateLimiter {
    pub(crate) fn admit(&mut self, now: Time, agent: NodeKey, bytes: usize) -> bool {
        self.0.retain(|_, until| *until > now);
        let until = self.0.entry(agent).or_insert(now);
        let has_budget = *until < now + BURST_ALLOWANCE;
        if has_budget {
            *until += REPORT_COST + TimeSpan::millis(bytes as u64 / BYTES_PER_MILLI);
        }
        has_budget
    }
}
