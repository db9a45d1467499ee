//! Named leases: at most one core node holds each, such as that of a floating address. See "Named leases"
//! in `docs/protocol.md`.
//!
//! A candidate asks all voters. Each voter grants a name to one process at a time, for [`GRANT_SPAN`]. With
//! the grants of a quorum, the candidate holds the lease for the shorter [`HOLD_SPAN`] from when it asked.
//! Nothing is on disk. Instead, a voter that has started grants nothing but renewals until all earlier
//! leases have run out. For as long after a change of the voters, a candidate needs a quorum of the earlier ones too.

use conduct_membership::{Delivery, Status};
use conduct_model::{NodeKey, SortedMap, SortedSet, Span, Time, Voters};

use crate::driver::{Effect, HeldLease, LeaseWish};
use crate::messages::{LeaseMessage, Message, Round};
use crate::shared::Shared;

const HOLD_SPAN: Span = Span::secs(5);
/// Two seconds longer: the kernel removes an expired address up to a second late, and clocks drift.
const GRANT_SPAN: Span = Span::secs(7);
const RENEWAL_SPAN: Span = Span::secs(1);
/// How long a round waits for a quorum.
const ROUND_SPAN: Span = Span::millis(900);
/// Candidates that have asked at the same moment try again at different times.
const JITTER_MILLIS_MAX: u64 = 150;
/// The head start of eager candidates.
const RELUCTANCE_SPAN: Span = Span::secs(2);
/// A refused candidate asks again within this time, if it is still there.
const WAITING_SPAN: Span = Span::secs(9);

#[derive(Default)]
pub(crate) struct Leases {
    /// The latest round of this process.
    round: Option<Round>,
    candidacies: SortedMap<String, Candidacy>,
    grants: SortedMap<String, Grant>,
    /// From then on, no lease is left that an earlier process of this voter has granted.
    settled_at: Option<Time>,
    voters: Option<Voters>,
    /// Voters whose leases may last until these times. `None` for those that this process has missed.
    earlier_voters: Vec<(Option<Voters>, Time)>,
}

struct Candidacy {
    wish: LeaseWish,
    held: Option<HeldLease>,
    asking: Option<Asking>,
    /// When the round ends, or the next one begins.
    due: Time,
}

struct Asking {
    round: Round,
    since: Time,
    voters_epoch: u64,
    is_renewal: bool,
    granted: SortedSet<NodeKey>,
    /// With the time at which each voter expects to be free.
    refused: SortedMap<NodeKey, Time>,
    has_rival: bool,
}

#[derive(Default)]
struct Grant {
    to: Option<(NodeKey, Round)>,
    until: Time,
    /// Refused candidates, and when they asked.
    waiting: SortedMap<NodeKey, (Time, LeaseWish)>,
}

impl Leases {
    pub(crate) fn due(&self) -> Time {
        let dues = self.candidacies.values();
        let dues = dues.map(|it| it.held.map_or(it.due, |held| held.until.min(it.due)));
        dues.min().unwrap_or(Time::NEVER)
    }

    /// Without a wish, a lease is given up at once.
    pub(crate) fn wish(&mut self, shared: &mut Shared, name: &str, wish: Option<LeaseWish>) {
        match (wish, self.candidacies.get_mut(name)) {
            (Some(wish), Some(candidacy)) => candidacy.wish = wish,
            (Some(wish), None) => {
                let due = shared.now.time + pause(shared, wish);
                let candidacy = Candidacy { wish, held: None, asking: None, due };
                self.candidacies.insert(name.to_owned(), candidacy);
            }
            (None, Some(candidacy)) => {
                candidacy.hold(shared, name, None);
                self.candidacies.remove(name);
                self.release(shared, name);
            }
            (None, None) => {}
        }
    }

    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        self.follow_voters(shared);
        let mut due = Vec::new();
        for (name, candidacy) in &mut self.candidacies {
            match candidacy.held {
                Some(held) if held.until == Time::NEVER && !shared.is_only_node() => {
                    // The second node is known long before it can vote.
                    candidacy.hold(
                        shared,
                        name,
                        Some(HeldLease { until: now + HOLD_SPAN, ..held }),
                    );
                    candidacy.due = now;
                }
                Some(held) if held.until <= now => candidacy.hold(shared, name, None),
                _ => {}
            }
            due.extend((candidacy.due <= now).then(|| name.clone()));
        }
        for name in due {
            match self.candidacies.get(&name).is_some_and(|it| it.asking.is_some()) {
                true => self.end_failed_round(shared, &name),
                false => self.ask(shared, &name),
            }
        }
    }

    fn follow_voters(&mut self, shared: &Shared) {
        let (now, voters) = (shared.now.time, shared.membership.voters());
        self.settled_at.get_or_insert(now + GRANT_SPAN);
        if self.voters.as_ref().is_none_or(|it| it.epoch != voters.epoch) {
            let before =
                self.voters.replace(voters.clone()).filter(|it| it.epoch + 1 == voters.epoch);
            self.earlier_voters.push((before, Time::NEVER));
        }
        // Until the change is committed, the earlier voters may go on granting.
        if !self.earlier_voters.is_empty() && !shared.membership.are_voters_changing() {
            self.earlier_voters.retain_mut(|(_, until)| {
                *until = (now + GRANT_SPAN).min(*until);
                now < *until
            });
        }
    }

    fn ask(&mut self, shared: &mut Shared, name: &str) {
        let Some(candidacy) = self.candidacies.get_mut(name) else { return };
        let last = self.round.unwrap_or_else(|| Round { process: shared.random.bits(), number: 0 });
        let round = *self.round.insert(Round { number: last.number + 1, ..last });
        let (voters_epoch, is_renewal) =
            (shared.membership.voters().epoch, candidacy.held.is_some());
        candidacy.due = shared.now.time + ROUND_SPAN;
        candidacy.asking = Some(Asking {
            round,
            since: shared.now.time,
            voters_epoch,
            is_renewal,
            granted: SortedSet::new(),
            refused: SortedMap::new(),
            has_rival: false,
        });
        let ask = LeaseMessage::Ask { round, voters_epoch, is_renewal, wish: candidacy.wish };
        self.send_to_voters(shared, name, ask);
    }

    fn end_failed_round(&mut self, shared: &mut Shared, name: &str) {
        let Some(candidacy) = self.candidacies.get_mut(name) else { return };
        let Some(asking) = candidacy.asking.take() else { return };
        let now = shared.now.time;
        if candidacy.held.is_some() {
            candidacy.due = now + pause(shared, LeaseWish::Eager);
            return;
        }
        // As soon as a quorum may be free.
        let is_enough = |at: &&Time| {
            shared.membership.is_quorum(|voter| {
                !is_down(shared, voter) && asking.refused.get(voter).is_none_or(|free| free <= *at)
            })
        };
        let free_at = asking.refused.values().filter(is_enough).min().copied().unwrap_or(now);
        let has_answered =
            |voter: &NodeKey| asking.granted.contains(voter) || asking.refused.contains_key(voter);
        let may_be_silent = !shared.membership.other_voters().iter().all(has_answered);
        let free_at = if may_be_silent { free_at.min(now + RENEWAL_SPAN) } else { free_at };
        candidacy.due = free_at.max(now) + pause(shared, candidacy.wish);
        self.release(shared, name);
    }

    fn release(&mut self, shared: &mut Shared, name: &str) {
        if let Some(round) = self.round {
            self.send_to_voters(shared, name, LeaseMessage::Release(round));
        }
    }

    fn send_to_voters(&mut self, shared: &mut Shared, name: &str, message: LeaseMessage) {
        for voter in shared.membership.other_voters().into_iter().chain([shared.me]) {
            self.send(shared, voter, name, message);
        }
    }

    fn send(&mut self, shared: &mut Shared, to: NodeKey, name: &str, message: LeaseMessage) {
        match to == shared.me {
            true => self.handle_message(shared, to, name, message),
            false => shared.send(to, Delivery::Datagram, &Message::Lease(name.to_owned(), message)),
        }
    }

    pub(crate) fn handle_message(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        name: &str,
        message: LeaseMessage,
    ) {
        let now = shared.now.time;
        match message {
            LeaseMessage::Ask { round, voters_epoch, is_renewal, wish } => {
                let settled_at = *self.settled_at.get_or_insert(now + GRANT_SPAN);
                let mut free_at = if is_renewal || is_alone(shared) { now } else { settled_at };
                if voters_epoch != shared.membership.voters().epoch
                    || shared.membership.abstains(&shared.me)
                {
                    free_at = now + Span::millis(JITTER_MILLIS_MAX);
                }
                self.grants.retain(|_, it| it.forget_old(now));
                let grant = self.grants.entry(name.to_owned()).or_default();
                let answer = grant.answer(now, (from, round, wish), free_at);
                self.send(shared, from, name, answer);
            }
            LeaseMessage::Release(round) => {
                let is_meant = |(node, granted): (NodeKey, Round)| {
                    node == from
                        && granted.process == round.process
                        && granted.number <= round.number
                };
                if self.grants.get(name).is_some_and(|it| it.to.is_some_and(is_meant)) {
                    for node in self.grants.remove(name).unwrap_or_default().waiting.into_keys() {
                        self.send(shared, node, name, LeaseMessage::Free);
                    }
                }
            }
            LeaseMessage::Free => {
                if let Some(candidacy) = self.candidacies.get_mut(name) {
                    match &mut candidacy.asking {
                        Some(asking) => _ = asking.refused.entry(from).and_modify(|it| *it = now),
                        None => {
                            candidacy.due = candidacy.due.min(now + pause(shared, candidacy.wish));
                        }
                    }
                }
            }
            LeaseMessage::Granted { round, has_rival } => self.count(shared, name, round, |it| {
                it.granted.insert(from);
                it.has_rival |= has_rival;
            }),
            LeaseMessage::Refused { round, free_in } => self.count(shared, name, round, |it| {
                it.refused.insert(from, now + free_in.min(GRANT_SPAN));
            }),
        }
    }

    fn count(
        &mut self,
        shared: &mut Shared,
        name: &str,
        round: Round,
        add: impl FnOnce(&mut Asking),
    ) {
        self.follow_voters(shared);
        let Some(candidacy) = self.candidacies.get_mut(name) else { return };
        let Some(asking) = candidacy.asking.as_mut().filter(|it| it.round == round) else { return };
        add(asking);
        // Voters have made an exception for a renewal, so the lease must not have had a gap.
        let has_lapsed =
            asking.is_renewal && candidacy.held.is_none_or(|it| it.until <= shared.now.time);
        let is_valid = !has_lapsed
            && asking.voters_epoch == shared.membership.voters().epoch
            && shared.now.time < asking.since + HOLD_SPAN;
        let agrees = |(voters, _): &(Option<Voters>, Time)| {
            voters.as_ref().is_some_and(|it| it.is_quorum(&asking.granted))
        };
        let is_free_of_earlier =
            asking.is_renewal || is_alone(shared) || self.earlier_voters.iter().all(agrees);
        // Two candidates that waited for a dead voter would keep their own grants and block each other.
        let may_grant =
            |voter: &NodeKey| !asking.refused.contains_key(voter) && !is_down(shared, voter);
        if !is_valid || !shared.membership.is_quorum(may_grant) {
            self.end_failed_round(shared, name);
        } else if shared.membership.is_quorum(|it| asking.granted.contains(it))
            && is_free_of_earlier
        {
            let (until, due) = match shared.is_only_node() {
                true => (Time::NEVER, Time::NEVER),
                false => (asking.since + HOLD_SPAN, asking.since + RENEWAL_SPAN),
            };
            let held = HeldLease { until, has_rival: asking.has_rival };
            (candidacy.asking, candidacy.due) = (None, due);
            candidacy.hold(shared, name, Some(held));
        }
    }
}

impl Candidacy {
    fn hold(&mut self, shared: &mut Shared, name: &str, held: Option<HeldLease>) {
        if std::mem::replace(&mut self.held, held) != held {
            shared.effects.push(Effect::Lease { name: name.to_owned(), held });
        }
    }
}

impl Grant {
    /// Returns whether anything is left.
    fn forget_old(&mut self, now: Time) -> bool {
        self.to = self.to.filter(|_| now < self.until);
        self.waiting.retain(|_, (at, _)| now.since(*at) < WAITING_SPAN);
        self.to.is_some() || !self.waiting.is_empty()
    }

    fn answer(
        &mut self,
        now: Time,
        (from, round, wish): (NodeKey, Round, LeaseWish),
        free_at: Time,
    ) -> LeaseMessage {
        // A new process of the same node waits too: the address of the old one may still be there.
        let own = self.to.filter(|(node, it)| *node == from && it.process == round.process);
        let free_at =
            if own.is_none() && self.to.is_some() { free_at.max(self.until) } else { free_at };
        if free_at > now {
            self.waiting.insert(from, (now, wish));
            return LeaseMessage::Refused { round, free_in: free_at.since(now) };
        }
        // Messages can overtake each other.
        let number = own.map_or(round.number, |(_, it)| it.number.max(round.number));
        (self.to, self.until) = (Some((from, Round { number, ..round })), now + GRANT_SPAN);
        self.waiting.remove(&from);
        let has_rival = self.waiting.values().any(|(_, wish)| *wish == LeaseWish::Eager);
        LeaseMessage::Granted { round, has_rival }
    }
}

fn is_down(shared: &Shared, voter: &NodeKey) -> bool {
    shared.membership.status(voter) == Some(Status::Down)
}

/// Without another member, nobody else can have a lease.
fn is_alone(shared: &Shared) -> bool {
    shared.is_only_node() && shared.membership.members().count() <= 1
}

fn pause(shared: &mut Shared, wish: LeaseWish) -> Span {
    let jitter = Span::millis(1 + shared.random.bits() % JITTER_MILLIS_MAX);
    if wish == LeaseWish::Eager { jitter } else { jitter + RELUCTANCE_SPAN }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    /// For how long a voter refuses a process of a node at this time. `None` if it grants.
    fn ask(grant: &mut Grant, now: Time, (node, process): (u8, u64)) -> Option<Span> {
        let (from, round) =
            (NodeKey::from_digest(Digest::of(&[node])), Round { process, number: 1 });
        grant.forget_old(now);
        match grant.answer(now, (from, round, LeaseWish::Eager), now) {
            LeaseMessage::Refused { free_in, .. } => Some(free_in),
            _ => None,
        }
    }

    #[test]
    fn a_grant_keeps_other_nodes_and_other_processes_away_until_it_expires() {
        let end = Time::ZERO + GRANT_SPAN;
        let (moment, holder) = (Span::millis(1), (1, 1));
        for (now, candidate, refused_for) in [
            (end.before(moment), holder, None),
            (end.before(moment), (1, 2), Some(moment)),
            (end.before(moment), (2, 1), Some(moment)),
            (end, (2, 1), None),
        ] {
            let mut grant = Grant::default();
            assert_eq!(ask(&mut grant, Time::ZERO, holder), None);
            assert!(grant.forget_old(now) == (now < end), "a voter keeps exactly the live grants");
            assert_eq!(ask(&mut grant, now, candidate), refused_for, "{candidate:?} at {now}");
        }
    }
}
