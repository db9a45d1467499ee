//! The named leases of one node, as a voter and as a candidate. The tests play the other nodes.

use conduct_membership::{DiskKey, DiskRecord};
use conduct_model::{Span, Voters};
use conduct_state::codec::{decode, encode, messages};

use super::*;
use crate::LeaseWish;
use crate::leases::Leases;
use crate::messages::{LeaseMessage, Round};
use crate::persistence::{Entry, to_disk};
use crate::shared::Shared;

const NAME: &str = "address";
const ROUND: Round = Round { process: 1, number: 5 };

/// The node with `key(1)`. Times are milliseconds since its start.
struct Core {
    leases: Leases,
    shared: Shared,
}

/// A member of a cluster of so many voters, at epoch 1.
fn member_of(voters: u8) -> Shared {
    let members = (1..=voters).map(|n| SettledMember {
        key: key(n),
        address: config(n).address,
        duty: Duty::Both,
        seed: 7,
    });
    let settled = Some(Settled { members: members.collect() });
    Node::new(Driver::now(0), config(1), 7, Restored { settled, ..Restored::default() }).shared
}

/// A node that has these voters on its disk, and is not admitted yet.
fn knowing(current: &Voters, previous: Option<&Voters>) -> Shared {
    // Only membership can name the type: the number of the cluster, and both sets of voters.
    let known = decode(&encode(&(1_u64, current, previous))).unwrap();
    let value = to_disk(&DiskRecord::Voters(known));
    let records = vec![(Entry::Membership(&DiskKey::Voters).key(), value)];
    Node::new(Driver::now(0), config(1), 7, Restored { records, ..Restored::default() }).shared
}

fn voters(epoch: u64, keys: &[NodeKey]) -> Voters {
    Voters { epoch, keys: keys.iter().copied().collect() }
}

impl Core {
    fn start(shared: Shared) -> Core {
        let mut core = Core { leases: Leases::default(), shared };
        core.tick(0);
        core
    }

    fn tick(&mut self, millis: u64) {
        self.shared.now = Driver::now(millis);
        self.leases.tick(&mut self.shared);
    }

    fn wish(&mut self, millis: u64, wish: Option<LeaseWish>) {
        self.tick(millis);
        self.leases.wish(&mut self.shared, NAME, wish);
    }

    /// Takes what the node has sent to others.
    fn sent(&mut self) -> Vec<LeaseMessage> {
        let (mut effects, mut sent) = (Vec::new(), Vec::new());
        self.shared.outbox.flush(&mut effects);
        for effect in effects {
            let Effect::Datagram { bytes, .. } = effect else { panic!("{effect:?}") };
            for message in messages(&bytes).unwrap() {
                let Ok(Message::Lease(_, message)) = decode(&message) else { panic!("no lease") };
                sent.push(message);
            }
        }
        sent
    }

    /// Returns what the node sends. As after a pause, the message comes before any timer.
    fn receive(&mut self, millis: u64, from: NodeKey, message: LeaseMessage) -> Vec<LeaseMessage> {
        self.shared.now = Driver::now(millis);
        self.leases.handle_message(&mut self.shared, from, NAME, message);
        self.sent()
    }

    /// Lets the next timer begin a round. Returns its time too.
    fn next_round(&mut self) -> (u64, Round) {
        self.sent();
        let due = self.leases.due().as_millis();
        self.tick(due);
        let Some(LeaseMessage::Ask { round, .. }) = self.sent().pop() else { panic!("no round") };
        (due, round)
    }

    fn held_until(&self) -> Option<Time> {
        let last = self.shared.effects.iter().rev().find_map(|effect| match effect {
            Effect::Lease { held, .. } => Some(*held),
            _ => None,
        });
        last.flatten().map(|it| it.until)
    }
}

fn ask(round: Round, voters_epoch: u64, is_renewal: bool) -> LeaseMessage {
    LeaseMessage::Ask { round, voters_epoch, is_renewal, wish: LeaseWish::Eager }
}

fn granted(round: Round) -> LeaseMessage {
    LeaseMessage::Granted { round, has_rival: false }
}

fn is_grant(answer: &[LeaseMessage]) -> bool {
    matches!(answer, [LeaseMessage::Granted { .. }])
}

#[test]
fn a_voter_grants_only_renewals_for_seven_seconds_and_nothing_under_other_voters() {
    for (millis, epoch, is_renewal, grants) in [
        (0, 1, true, true),
        (6_999, 1, false, false),
        (7_000, 1, false, true),
        (7_000, 2, true, false),
    ] {
        let mut voter = Core::start(member_of(3));
        let answer = voter.receive(millis, key(2), ask(ROUND, epoch, is_renewal));
        assert_eq!(is_grant(&answer), grants, "{answer:?} at {millis} ms for epoch {epoch}");
    }
}

#[test]
fn a_voter_that_is_not_admitted_grants_nothing() {
    let mut voter = Core::start(knowing(&voters(1, &[1, 2, 3].map(key)), None));
    let answer = voter.receive(7_000, key(2), ask(ROUND, 1, true));
    assert!(matches!(answer[..], [LeaseMessage::Refused { .. }]), "{answer:?}");
}

#[test]
fn only_the_process_with_the_grant_releases_it_and_not_with_an_earlier_round() {
    for (from, round, is_released) in [
        (2, ROUND, true),
        (2, Round { number: 4, ..ROUND }, false),
        (2, Round { process: 2, ..ROUND }, false),
        (3, ROUND, false),
    ] {
        let mut voter = Core::start(member_of(3));
        // The later round has overtaken the earlier one.
        for number in [5, 4] {
            voter.receive(7_000, key(2), ask(Round { number, ..ROUND }, 1, false));
        }
        voter.receive(7_000, key(from), LeaseMessage::Release(round));
        let answer = voter.receive(7_000, key(3), ask(ROUND, 1, false));
        assert_eq!(is_grant(&answer), is_released, "{round:?} of node {from}");
    }
}

#[test]
fn a_refused_candidate_is_a_rival_for_nine_seconds() {
    let mut voter = Core::start(member_of(3));
    voter.receive(0, key(3), ask(ROUND, 1, false));
    for (millis, expected) in [(8_999, true), (9_000, false)] {
        let answer = voter.receive(millis, key(2), ask(ROUND, 1, true));
        let [LeaseMessage::Granted { has_rival, .. }] = answer[..] else { panic!("{answer:?}") };
        assert_eq!(has_rival, expected, "after {millis} ms");
    }
}

#[test]
fn candidates_pause_for_different_times_and_reluctant_ones_two_seconds_longer() {
    let mut candidate = Core::start(member_of(3));
    for (wish, shortest, longest) in
        [(LeaseWish::Eager, 1, 150), (LeaseWish::Reluctant, 2_001, 2_150)]
    {
        let mut pauses = Vec::new();
        for _ in 0..2_000 {
            candidate.wish(0, Some(wish));
            pauses.push(candidate.leases.due().as_millis());
            candidate.wish(0, None);
        }
        assert_eq!((pauses.iter().min(), pauses.iter().max()), (Some(&shortest), Some(&longest)));
    }
}

#[test]
fn a_grant_counts_only_for_its_own_round_and_for_five_seconds_from_the_request() {
    for (is_for_last, delay, holds) in
        [(true, 4_999, true), (true, 5_000, false), (false, 0, false)]
    {
        let mut candidate = Core::start(member_of(3));
        candidate.wish(7_000, Some(LeaseWish::Eager));
        let (_, unanswered) = candidate.next_round();
        candidate.tick(candidate.leases.due().as_millis());
        let (since, last) = candidate.next_round();
        let round = if is_for_last { last } else { unanswered };
        candidate.receive(since + delay, key(2), granted(round));
        let until = holds.then_some(Time::from_millis(since + 5_000));
        assert_eq!(candidate.held_until(), until, "{round:?} after {delay} ms");
    }
}

#[test]
fn a_refused_candidate_asks_again_when_a_quorum_is_free_or_after_a_second_if_a_voter_was_silent() {
    for (case, shared, refusing, wait) in [
        ("one of three voters", member_of(3), 2..=3, 3_000),
        ("one of five voters", member_of(5), 2..=4, 1_000),
        // Its own answer does not stand in for that of the third voter.
        ("no voter", knowing(&voters(1, &[2, 3, 4].map(key)), None), 2..=3, 1_000),
    ] {
        let mut candidate = Core::start(shared);
        candidate.wish(7_000, Some(LeaseWish::Eager));
        let (since, round) = candidate.next_round();
        let refused = LeaseMessage::Refused { round, free_in: Span::secs(3) };
        for voter in refusing {
            candidate.receive(since, key(voter), refused);
        }
        let waited = candidate.next_round().0 - since;
        assert!((wait..=wait + 150).contains(&waited), "{waited} ms as {case}");
    }
}

#[test]
fn a_candidate_needs_the_earlier_voters_until_seven_seconds_after_a_change_is_committed() {
    let mut keys = [2, 3, 4].map(key);
    keys.sort_unstable();
    // Of two voters, the one with the lower key is a quorum.
    let (of_both, of_later) = ([keys[0], keys[2]], [keys[1], keys[2]]);
    for (epoch, millis, granting, holds) in [
        (2, 26_999, of_both, true),
        (2, 26_999, of_later, false),
        (2, 27_000, of_later, true),
        // The candidate has missed voters in between.
        (4, 26_999, of_both, false),
        (4, 27_000, of_later, true),
    ] {
        let mut candidate = Core::start(knowing(&voters(1, &keys[..2]), None));
        let (earlier, later) = (voters(epoch - 1, &keys[..2]), voters(epoch, &keys));
        for (at, previous) in [(10_000, Some(&earlier)), (20_000, None)] {
            candidate.shared.membership = knowing(&later, previous).membership;
            candidate.tick(at);
        }
        candidate.wish(26_500, Some(LeaseWish::Eager));
        let (_, round) = candidate.next_round();
        for voter in granting {
            candidate.receive(millis, voter, granted(round));
        }
        assert_eq!(candidate.held_until().is_some(), holds, "epoch {epoch} at {millis} ms");
    }
}

#[test]
fn the_only_node_holds_a_lease_at_once_and_for_good_until_another_node_joins() {
    let mut candidate = Core::start(member_of(1));
    candidate.wish(0, Some(LeaseWish::Eager));
    candidate.tick(150);
    assert_eq!(candidate.held_until(), Some(Time::NEVER));
    candidate.shared.membership = member_of(3).membership;
    candidate.tick(60_000);
    assert_eq!(candidate.held_until(), Some(Time::from_millis(65_000)));
    candidate.tick(65_000);
    assert_eq!(candidate.held_until(), None);
}
