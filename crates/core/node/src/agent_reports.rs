//! How the reports of an agent reach a voter: the agent repeats them, and the voter limits them.
//! A core node reports the same way while its disk fails.

use conduct_membership::Delivery;
use conduct_model::{NodeKey, SortedMap, Span, Time};
use conduct_state::{OfNode, Rank, RecordKey};

use crate::cluster::PAGES;
use crate::messages::{Message, Report};
use crate::shared::{Shared, preference};

/// An agent sends a report to the next voter if its record has not come back within this span.
const REPEAT_SPAN: Span = Span::millis(500);

/// A voter limits what it writes for one agent: each report costs this span, and a millisecond for
/// each [`BYTES_PER_MILLI`]. The agent may be [`BURST_SPAN`] ahead of the time.
const REPORT_SPAN: Span = Span::millis(20);
const BYTES_PER_MILLI: u64 = 256;
const BURST_SPAN: Span = Span::secs(5);

/// The latest reports of this node, if a voter writes them.
#[derive(Debug, Default)]
pub(crate) struct OwnReports {
    latest: SortedMap<OfNode, (Rank, Report)>,
    pub(crate) last_number: u64,
    /// Reports up to this number were sent at least once.
    sent_number: u64,
    /// When the reports without a record are sent again.
    repeat_at: Option<Time>,
    /// How often in a row that was necessary.
    repeats: usize,
}

impl OwnReports {
    pub(crate) fn due(&self) -> Time {
        self.repeat_at.unwrap_or(Time::NEVER)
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

    /// An empty page is reported only in place of an earlier one. Its record stays: a removal by one
    /// voter would not replace what another voter writes at the same time.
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
            // Other nodes can still have a record whose removal is stuck on this node's disk.
            let may_have_record = has_record || shared.config.duty.is_core();
            if is_listed || may_have_record || self.latest.contains_key(&report.part()) {
                self.set(shared.membership.generation().number, report);
            }
        }
    }

    /// Sends new reports, and repeats those whose records have not come back.
    pub(crate) fn send(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        let lacks_record = |(rank, report): &&(Rank, Report)| {
            let record = shared.state.get(&RecordKey::Node(shared.me, report.part()));
            record.is_none_or(|record| record.rank() < *rank)
        };
        let mut open: Vec<_> = self.latest.values().filter(lacks_record).collect();
        if open.is_empty() {
            (self.repeat_at, self.repeats) = (None, 0);
            return;
        }
        if self.due() <= now {
            (self.repeat_at, self.repeats) = (None, self.repeats + 1);
        } else {
            let sent = Rank::Counted(shared.membership.generation().number, self.sent_number);
            open.retain(|(rank, _)| *rank > sent);
        }
        self.repeat_at.get_or_insert(now + REPEAT_SPAN);
        self.sent_number = self.last_number;
        let mut voters: Vec<NodeKey> = shared.answering_voters().copied().collect();
        voters.retain(|voter| *voter != shared.me);
        voters.sort_by_key(|voter| preference([voter.digest(), shared.me.digest()]));
        let Some(voter) = voters.get(self.repeats % voters.len().max(1)) else {
            return;
        };
        // A node that has the report of the node also has the pages.
        open.sort_by_key(|(_, report)| matches!(report, Report::Node(_)));
        for (rank, report) in open {
            let message = Message::Report { rank: *rank, report: report.clone() };
            shared.send(*voter, Delivery::Stream, &message);
        }
    }
}

/// Until when the reports of each agent have used up its share of this node's writes.
#[derive(Debug, Default)]
pub(crate) struct ReportLimits(SortedMap<NodeKey, Time>);

impl ReportLimits {
    pub(crate) fn admit(&mut self, now: Time, agent: NodeKey, bytes: usize) -> bool {
        self.0.retain(|_, until| *until > now);
        let until = self.0.entry(agent).or_insert(now);
        let has_room = *until < now + BURST_SPAN;
        if has_room {
            *until += REPORT_SPAN + Span::millis(bytes as u64 / BYTES_PER_MILLI);
        }
        has_room
    }
}
