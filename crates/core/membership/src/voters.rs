//! Which nodes vote, when each of them last answered, and what this node remembers of ballots.
//!
//! A change of the voters is committed when a quorum of the previous voters has the new ones on disk,
//! and a quorum of the new ones has on disk everything that the previous ones confirmed. Until a node
//! knows that, a quorum needs both, as in a joint configuration of Raft. So any quorum of the previous
//! voters has a member that knows the new ones, and any quorum of the new ones has every change.
//!
//! A voter that has forgotten counts for no quorum. It still belongs to the voters that a quorum is
//! more than half of, until the others have removed it.

use std::collections::VecDeque;

use conduct_model::{NodeKey, SortedMap, SortedSet, Time, Voters};
use serde::{Deserialize, Serialize};

/// More voters make agreement slower and no safer.
pub(crate) const VOTERS_MAX: usize = 9;
/// Failures never shrink the voter set below this size. Of two voters only one is a quorum alone, so
/// its failure would leave the other without a quorum even after the third node has returned.
pub(crate) const VOTERS_MIN: usize = 3;
pub(crate) const EPOCH_MAX: u64 = 1 << 48;
/// No member misses more changes of the voters than this.
pub(crate) const EPOCH_JUMP_MAX: u64 = 1 << 20;
/// Forced voters are at least this many epochs ahead, so that the lost voters do not reach their epoch
/// with ballots of their own.
pub(crate) const FORCED_EPOCHS: u64 = 2_000;
pub(crate) const BALLOT_ROUND_MAX: u32 = 1 << 30;

/// The latest voters that a node knows, as it writes them to disk and sends them to others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KnownVoters {
    /// Random number of the cluster, so that nodes of different clusters never count together. 0
    /// for a node without a cluster.
    pub(crate) cluster: u64,
    pub(crate) current: Voters,
    /// The previous voters, until this node knows that the change is committed.
    pub(crate) previous: Option<Voters>,
}

/// One attempt to change the voters. The highest ballot wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(crate) round: u32,
    pub(crate) proposer: NodeKey,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Accepted {
    pub(crate) ballot: Ballot,
    pub(crate) voters: Voters,
}

/// What an acceptor must remember about the next epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Acceptor {
    pub(crate) epoch: u64,
    /// Lower ballots are declined.
    pub(crate) promised: Ballot,
    pub(crate) accepted: Option<Accepted>,
}

/// A message about the voters of one epoch, by single-decree Paxos.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct BallotMessage {
    pub(crate) epoch: u64,
    pub(crate) ballot: Ballot,
    pub(crate) step: BallotStep,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum BallotStep {
    Prepare,
    /// The promise is on disk. With the proposal that the acceptor accepted before.
    Promise(Option<Accepted>),
    Accept {
        voters: Voters,
        /// Another acceptor has accepted them before, so the proposer has no choice.
        is_inherited: bool,
    },
    /// The accepted proposal is on disk.
    Accepted,
    /// With the higher ballot that the acceptor promised; `None` if it refuses the change itself.
    Declined(Option<Ballot>),
}

/// This node as acceptor and proposer of changes of the voters. The rules are in `ballot.rs`.
#[derive(Debug, Default)]
pub(crate) struct Ballots {
    pub(crate) acceptor: Option<Acceptor>,
    /// Responses to proposers that wait until the acceptor is on disk.
    pub(crate) unsynced_responses: u32,
    /// Messages of this node to itself, as one of the voters.
    pub(crate) own_messages: VecDeque<BallotMessage>,

    pub(crate) proposal: Option<Proposal>,
    /// The voters that this node wants for the next epoch, and since when.
    pub(crate) desired: Option<(Voters, Time)>,
    pub(crate) round: u32,
    /// After a failed proposal the next one does not begin before this time.
    pub(crate) retry_at: Time,
    pub(crate) failures: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Proposal {
    pub(crate) ballot: Ballot,
    pub(crate) voters: Voters,
    pub(crate) until: Time,
    /// The highest ballot of all proposals that came back with promises.
    pub(crate) accepted_before: Option<Ballot>,
    pub(crate) is_inherited: bool,
    pub(crate) is_promised: bool,
    /// Acceptors that promised; once a quorum has promised, acceptors that accepted.
    pub(crate) agreed: SortedSet<NodeKey>,
}

fn is_valid(voters: &Voters) -> bool {
    (1..=VOTERS_MAX).contains(&voters.keys.len()) && (1..=EPOCH_MAX).contains(&voters.epoch)
}

/// Whether `next` may replace `voters`: each epoch adds or removes exactly one.
pub(crate) fn is_next(voters: &Voters, next: &Voters) -> bool {
    let difference = voters.keys.symmetric_difference(&next.keys).count();
    is_valid(next) && next.epoch == voters.epoch + 1 && difference == 1
}

/// Whether a member can be at this epoch while this node is at `own`.
pub(crate) fn is_likely_epoch(epoch: u64, own: u64) -> bool {
    epoch <= EPOCH_MAX && (own == 0 || epoch.saturating_sub(own) <= EPOCH_JUMP_MAX)
}

/// Whether an operator has forced voters between two epochs. A node that has only missed very many
/// ballots is treated in the same way, which does no harm.
pub(crate) fn is_forced_between(earlier: u64, later: u64) -> bool {
    earlier > 0 && later.saturating_sub(earlier) >= FORCED_EPOCHS / 2
}

impl KnownVoters {
    /// Whether a member can have these voters while this node is at `epoch`, 0 for none.
    pub(crate) fn is_valid(&self, epoch: u64) -> bool {
        let previous = self.previous.as_ref();
        self.cluster > 0
            && is_valid(&self.current)
            && is_likely_epoch(self.current.epoch, epoch)
            && previous
                .is_none_or(|previous| is_valid(previous) && is_next(previous, &self.current))
    }
}

impl BallotMessage {
    pub(crate) fn is_valid(&self) -> bool {
        let other = match &self.step {
            BallotStep::Promise(accepted) => accepted.as_ref().map(|accepted| accepted.ballot),
            BallotStep::Declined(promised) => *promised,
            BallotStep::Prepare | BallotStep::Accept { .. } | BallotStep::Accepted => None,
        };
        let is_valid = |ballot: Ballot| ballot.round <= BALLOT_ROUND_MAX;
        is_valid(self.ballot) && other.is_none_or(is_valid)
    }
}

#[derive(Debug, Default)]
pub(crate) struct VoterTable {
    known: KnownVoters,
    /// The current and the previous voters.
    contacts: SortedMap<NodeKey, VoterContact>,
    /// The epoch on this node's own disk, the only one that it reports.
    pub(crate) written_epoch: u64,
    /// The epoch for which this node is synced: it has all that earlier voters confirmed.
    pub(crate) synced_epoch: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct VoterContact {
    /// When the latest request that the voter answered was sent.
    round_trip: Option<Time>,
    /// The highest epoch that the voter reported to have on disk.
    epoch: u64,
    /// The highest epoch for which it reported to be synced.
    synced_epoch: u64,
    has_forgotten: bool,
    /// Its generation, and the writes of its disk, as it has last reported them.
    writes: (u64, u64),
}

impl VoterTable {
    pub(crate) fn known(&self) -> &KnownVoters {
        &self.known
    }

    pub(crate) fn current(&self) -> &Voters {
        &self.known.current
    }

    /// 0 while no voters are known.
    pub(crate) fn epoch(&self) -> u64 {
        self.known.current.epoch
    }

    /// Whether this node belongs to a cluster.
    pub(crate) fn exist(&self) -> bool {
        self.epoch() > 0
    }

    pub(crate) fn contains(&self, key: &NodeKey) -> bool {
        self.known.current.contains(key)
    }

    /// Whether this is one of the current or the previous voters.
    pub(crate) fn counts(&self, key: &NodeKey) -> bool {
        self.contacts.contains_key(key)
    }

    /// The current and the previous voters.
    pub(crate) fn all(&self) -> SortedSet<NodeKey> {
        self.contacts.keys().copied().collect()
    }

    /// Replaces the voters. Earlier round trips no longer count.
    pub(crate) fn adopt(&mut self, known: KnownVoters) {
        let previous = known.previous.iter().flat_map(|voters| &voters.keys);
        let all = known.current.keys.iter().chain(previous);
        let before = |key| self.contacts.get(key).copied().unwrap_or_default();
        let contact = |key| VoterContact { round_trip: None, ..before(key) };
        self.contacts = all.map(|key| (*key, contact(key))).collect();
        self.known = known;
    }

    /// This voter has the voters of `epoch` on disk.
    pub(crate) fn set_written(&mut self, key: &NodeKey, epoch: u64) {
        if let Some(contact) = self.contacts.get_mut(key) {
            contact.epoch = contact.epoch.max(epoch);
        }
    }

    pub(crate) fn set_synced(&mut self, key: &NodeKey, epoch: u64) {
        if let Some(contact) = self.contacts.get_mut(key) {
            contact.synced_epoch = contact.synced_epoch.max(epoch);
        }
    }

    pub(crate) fn has_forgotten(&self, key: &NodeKey) -> bool {
        self.contacts.get(key).is_some_and(|contact| contact.has_forgotten)
    }

    pub(crate) fn set_forgotten(&mut self, key: &NodeKey, has_forgotten: bool) {
        if let Some(contact) = self.contacts.get_mut(key) {
            contact.has_forgotten = has_forgotten;
        }
    }

    /// Notes the writes that the disk of a voter had when its generation began, and has now. Returns
    /// whether the voter runs on an older disk, and does not know that.
    pub(crate) fn has_older_disk(
        &mut self,
        key: &NodeKey,
        (generation, first, latest): (u64, u64, u64),
        knows: bool,
    ) -> bool {
        let Some(contact) = self.contacts.get_mut(key) else { return false };
        let is_older = generation > contact.writes.0 && first < contact.writes.1 && !knows;
        if !is_older {
            contact.writes = contact.writes.max((generation, latest));
        }
        is_older
    }

    pub(crate) fn add_round_trip(&mut self, key: &NodeKey, sent: Time) {
        if let Some(contact) = self.contacts.get_mut(key).filter(|it| !it.has_forgotten) {
            contact.round_trip = contact.round_trip.max(Some(sent));
        }
    }

    pub(crate) fn last_round_trip(&self, key: &NodeKey) -> Option<Time> {
        self.contacts.get(key)?.round_trip
    }

    pub(crate) fn forget_round_trips(&mut self) {
        for contact in self.contacts.values_mut() {
            contact.round_trip = None;
        }
    }

    /// Whether the change of the voters is not committed yet, and enough disks have what it needs.
    pub(crate) fn is_ready_to_commit(&self) -> bool {
        let has = |key: &NodeKey, epoch: fn(&VoterContact) -> u64| {
            self.contacts.get(key).is_some_and(|it| !it.has_forgotten && epoch(it) >= self.epoch())
        };
        self.known.previous.as_ref().is_some_and(|previous| {
            previous.is_quorum_of(|key| has(key, |it| it.epoch))
                && self.current().is_quorum_of(|key| has(key, |it| it.synced_epoch))
        })
    }

    /// Forgets the previous voters.
    pub(crate) fn commit(&mut self) {
        self.known.previous = None;
        let current = &self.known.current;
        self.contacts.retain(|key, _| current.contains(key));
    }

    /// Whether the voters that agree are a quorum: of the current voters, and of the previous ones
    /// until the change is committed.
    pub(crate) fn is_quorum(&self, agrees: impl Fn(&NodeKey) -> bool) -> bool {
        let counts = |key: &NodeKey| agrees(key) && !self.has_forgotten(key);
        let previous = self.known.previous.as_ref();
        self.current().is_quorum_of(counts) && previous.is_none_or(|it| it.is_quorum_of(counts))
    }

    /// The latest time for which a quorum answered what was sent then or later. `me` always
    /// answers.
    pub(crate) fn contact(&self, me: &NodeKey) -> Option<Time> {
        let answered = |key: &NodeKey| match key == me {
            true => Some(Time::NEVER).filter(|_| !self.has_forgotten(me)),
            false => self.last_round_trip(key),
        };
        let latest = |voters: &Voters| latest_quorum(voters.keys.iter().map(answered).collect());
        let current = latest(self.current())?;
        match &self.known.previous {
            None => Some(current),
            Some(previous) => Some(current.min(latest(previous)?)),
        }
    }
}

/// The latest time at or after which a quorum answered. `times` has the last answer of each voter,
/// in the order of keys.
fn latest_quorum(mut times: Vec<Option<Time>>) -> Option<Time> {
    let lowest = *times.first()?;
    let half = times.len() / 2;
    times.sort_unstable_by(|one, other| other.cmp(one));
    // Exactly half are enough if the lowest key is among them.
    match times.len().is_multiple_of(2) && lowest >= times[half - 1] {
        true => times[half - 1],
        false => times[half],
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    fn keys(count: usize) -> Vec<NodeKey> {
        let key = |number: usize| NodeKey::from_digest(Digest::of(&number.to_be_bytes()));
        let keys: SortedSet<NodeKey> = (0..count).map(key).collect();
        keys.into_iter().collect()
    }

    fn voters(epoch: u64, keys: &[NodeKey]) -> Voters {
        let keys = keys.iter().copied().collect();
        Voters { epoch, keys }
    }

    fn known(current: Voters, previous: Option<Voters>) -> KnownVoters {
        KnownVoters { cluster: 1, current, previous }
    }

    /// Two quorums of neighbouring epochs, each counted by both, always share a voter.
    #[test]
    fn a_change_by_one_voter_never_gives_both_sides_of_a_cut_a_quorum() {
        for count in 2..=7 {
            let all = keys(count);
            let new = voters(2, &all);
            for out in 0..count {
                let rest: Vec<NodeKey> =
                    all.iter().filter(|key| **key != all[out]).copied().collect();
                let old = voters(1, &rest);
                for side in 0..1_u32 << count {
                    let quorum = |voters: &Voters, side: u32| {
                        voters.is_quorum_of(|key| side & 1 << all.binary_search(key).unwrap() != 0)
                    };
                    let other = !side & ((1 << count) - 1);
                    let both = quorum(&old, side) && quorum(&new, side);
                    assert!(!(both && (quorum(&old, other) || quorum(&new, other))));
                }
            }
        }
    }

    #[test]
    fn an_epoch_adds_or_removes_exactly_one_voter() {
        let keys = keys(4);
        let before = voters(3, &keys[..3]);
        assert!(is_next(&before, &voters(4, &keys)));
        assert!(is_next(&before, &voters(4, &keys[..2])));
        assert!(!is_next(&before, &voters(4, &[keys[0], keys[1], keys[3]])));
        assert!(!is_next(&before, &voters(5, &keys)));
        assert!(!is_next(&voters(3, &keys[..1]), &voters(4, &[])), "there is always a voter");
    }

    #[test]
    fn voters_are_valid_only_with_a_cluster_and_one_change_after_the_previous_ones() {
        let keys = keys(3);
        let after = |previous| known(voters(2, &keys), Some(voters(1, previous)));
        assert!(after(&keys[..2]).is_valid(1));
        assert!(!after(&keys[..1]).is_valid(1));
        assert!(!KnownVoters { cluster: 0, ..after(&keys[..2]) }.is_valid(1));
    }

    #[test]
    fn forced_voters_are_recognized_even_after_a_thousand_ballots_of_the_lost_ones() {
        let forced = 1 + FORCED_EPOCHS;
        for (own, is_forced) in [(1, true), (1_001, true), (1_002, false)] {
            assert_eq!(is_forced_between(own, forced), is_forced, "{own}");
        }
        assert!(!is_forced_between(0, forced), "a new node has no voters to give up");
    }

    #[test]
    fn contact_is_the_latest_time_at_or_after_which_a_quorum_answered() {
        for count in 1..=6 {
            let keys = keys(count);
            let voters = voters(1, &keys);
            for pattern in 0..4_usize.pow(u32::try_from(count).unwrap()) {
                let time = |place: usize| match pattern >> (2 * place) & 3 {
                    0 => None,
                    at => Some(Time::from_millis(at as u64)),
                };
                let is_quorum_since = |at: u64| {
                    let at = Some(Time::from_millis(at));
                    voters.is_quorum_of(|key| time(keys.binary_search(key).unwrap()) >= at)
                };
                let expected = (1..=3).rev().find(|at| is_quorum_since(*at));
                let found = latest_quorum((0..count).map(time).collect());
                assert_eq!(found, expected.map(Time::from_millis), "{count}: {pattern:b}");
            }
        }
    }

    #[test]
    fn until_a_change_is_committed_a_quorum_needs_the_previous_and_the_new_voters() {
        let keys = keys(4);
        let mut table = VoterTable::default();
        table.adopt(known(voters(2, &keys), Some(voters(1, &keys[..3]))));
        let half = |key: &NodeKey| [keys[0], keys[3]].contains(key);
        assert!(!table.is_quorum(half), "half of the new voters, and one of three previous ones");
        assert!(table.is_quorum(|key| keys[..2].contains(key)));
        keys[..2].iter().for_each(|key| table.set_written(key, 2));
        for key in [&keys[0], &keys[3]] {
            assert!(!table.is_ready_to_commit());
            table.set_synced(key, 2);
        }
        assert!(table.is_ready_to_commit());
        table.commit();
        assert!(table.is_quorum(half));
    }

    #[test]
    fn earlier_round_trips_do_not_count_for_new_voters_or_a_new_generation() {
        let keys = keys(3);
        let mut table = VoterTable::default();
        table.adopt(known(voters(1, &keys), None));
        table.add_round_trip(&keys[1], Time::from_millis(5));
        assert_eq!(table.contact(&keys[0]), Some(Time::from_millis(5)));
        table.adopt(known(voters(2, &keys), None));
        assert_eq!(table.contact(&keys[0]), None);
        table.add_round_trip(&keys[1], Time::from_millis(6));
        table.forget_round_trips();
        assert_eq!(table.contact(&keys[0]), None);
    }

    #[test]
    fn a_voter_that_has_forgotten_counts_for_no_quorum_no_contact_and_no_commit() {
        let keys = keys(3);
        let mut table = VoterTable::default();
        table.adopt(known(voters(2, &keys), Some(voters(1, &keys[..2]))));
        keys[..2].iter().for_each(|key| table.set_synced(key, 2));
        assert!(!table.is_ready_to_commit(), "no previous voter has the new ones on disk");
        table.set_written(&keys[0], 2);
        table.add_round_trip(&keys[1], Time::from_millis(5));
        for has_forgotten in [false, true] {
            table.set_forgotten(&keys[0], has_forgotten);
            assert_eq!(table.is_quorum(|key| keys[..2].contains(key)), !has_forgotten);
            assert_eq!(table.contact(&keys[0]).is_some(), !has_forgotten);
            assert_eq!(table.is_ready_to_commit(), !has_forgotten);
        }
    }

    #[test]
    fn a_disk_is_older_if_a_new_generation_begins_with_fewer_writes_and_does_not_know_it() {
        let keys = keys(1);
        for (writes, knows, is_older) in [
            ((2, 9, 9), false, true),
            ((2, 9, 9), true, false),
            ((2, 10, 10), false, false),
            ((1, 0, 11), false, false),
        ] {
            let mut table = VoterTable::default();
            table.adopt(known(voters(1, &keys), None));
            assert!(!table.has_older_disk(&keys[0], (1, 0, 10), false));
            assert_eq!(table.has_older_disk(&keys[0], writes, knows), is_older, "{writes:?}");
        }
    }
}
