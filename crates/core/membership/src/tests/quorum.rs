//! Contact with a quorum, the quorum check, and quarantine. Times are milliseconds since [`START`],
//! and follow from [`Timing::LAN`].

use std::ops::Range;

use super::*;
use crate::membership::Quarantine;
use crate::membership::QuarantineReason::{
    ContactLost, DeclaredDown, NotAdmitted, Paused, QuorumCheckFailed, Starting,
};
use crate::messages::{ContactAge, Standing};

fn known(epoch: u64, numbers: Range<u64>) -> KnownVoters {
    let current = Voters { epoch, keys: numbers.map(key).collect() };
    KnownVoters { cluster: 1, current, previous: None }
}

fn sends(effects: &[Effect], is_wanted: impl Fn(&Body) -> bool) -> bool {
    effects.iter().any(|it| matches!(it, Effect::Send { message, .. } if is_wanted(&message.body)))
}

fn probes(effects: &[Effect]) -> bool {
    sends(effects, |body| matches!(body, Body::Probe { .. }))
}

impl Node {
    /// A settled node without regular probes, so that only quorum checks renew its contact.
    fn quiet(count: u64) -> Node {
        let mut node = Node::settled(count);
        node.membership.timers.probe = Time::NEVER;
        node
    }

    /// A quiet node in a cluster in which all other nodes vote.
    fn without_vote(count: u64) -> Node {
        let mut node = Node::quiet(count);
        node.membership.voters.adopt(known(1, 1..count));
        node
    }

    /// Fires each timer on time. Nobody answers.
    fn run_until(&mut self, millis: u64) -> Vec<Effect> {
        let (end, mut effects) = (START + Span::millis(millis), self.take(Input::Timer));
        while self.now < end {
            self.now = self.membership.wake_at.unwrap().clamp(self.now + Span::millis(1), end);
            effects.extend(self.take(Input::Timer));
        }
        effects
    }

    /// Node 1 says that it has lost its quorum. Returns whether this node begins a quorum check.
    fn suggest_check(&mut self) -> bool {
        probes(&self.take(message(1, Body::QuorumLost)))
    }

    /// Node 1 says that node 2 is unreachable.
    fn lose_node_2(&mut self) {
        let member = ShortKey::of(&key(2));
        let claim = record(2).claim().with(State::Unreachable);
        self.receive(1, Body::Gossip(vec![Update::State { member, claim }]));
    }

    /// A member acks the probe under way. Returns the inputs that complete the pulls which follow.
    fn ack(&mut self, number: u64) -> Vec<Input> {
        self.ack_with(number, header(number), None)
    }

    fn ack_with(&mut self, number: u64, header: Header, contact: ContactAge) -> Vec<Input> {
        let from = key(number);
        let seq = self.membership.detector.probes.iter().find(|it| it.target == from).unwrap().seq;
        let message = Message { header, body: Body::Ack { seq, contact, updates: Vec::new() } };
        let pulled = |effect| match effect {
            Effect::PullState { attempt, from } => Some(Input::StatePulled { attempt, from }),
            _ => None,
        };
        self.take(Input::Message { from, message }).into_iter().filter_map(pulled).collect()
    }

    /// Returns for each pull whether the node is out of quarantine after it.
    fn complete(&mut self, pulls: Vec<Input>) -> Vec<bool> {
        let is_free_after = |pull| {
            self.take(pull);
            !self.membership.is_quarantined()
        };
        pulls.into_iter().map(is_free_after).collect()
    }

    fn reason(&self) -> Option<QuarantineReason> {
        match self.membership.quorum.quarantine {
            Quarantine::Inside { reason, .. } => Some(reason),
            Quarantine::Outside { .. } => None,
        }
    }
}

#[test]
fn a_node_checks_its_quorum_when_its_contact_gets_old_and_goes_into_quarantine_when_it_ends() {
    for mut node in [Node::quiet(3), Node::without_vote(2)] {
        assert!(!probes(&node.run_until(3_399)));
        assert!(probes(&node.run_until(3_400)));
        node.run_until(3_999);
        assert_eq!(node.reason(), None);
        node.run_until(4_000);
        assert_eq!(node.reason(), Some(ContactLost));
    }
}

#[test]
fn only_a_voter_that_has_contact_sends_the_age_of_that_contact() {
    for (mut node, at, contact) in [
        (Node::quiet(3), 3_999, Some(3_999)),
        (Node::quiet(3), 4_000, None),
        (Node::without_vote(3), 100, None),
    ] {
        node.run_until(at);
        let probe = Body::Probe { seq: 7, wants_probes: false, updates: Vec::new() };
        let (responses, _) = node.receive(1, probe);
        let ack = Body::Ack { seq: 7, contact, updates: Vec::new() };
        assert!(responses.contains(&ack), "{at}: {responses:?}");
    }
}

#[test]
fn only_a_node_without_a_vote_has_contact_through_one_voter_and_only_if_that_is_up_to_date() {
    let behind = Header { epoch: 0, ..header(1) };
    let forgotten = Header { standing: Standing::Forgotten, ..header(1) };
    for (mut node, header, age, reason) in [
        (Node::without_vote(4), header(1), 3_399, None),
        (Node::without_vote(4), header(1), 3_400, Some(ContactLost)),
        (Node::without_vote(4), behind, 0, Some(ContactLost)),
        (Node::without_vote(4), forgotten, 0, Some(ContactLost)),
        (Node::quiet(5), header(1), 0, Some(ContactLost)),
    ] {
        node.run_until(3_400);
        node.ack_with(1, header, Some(age));
        node.run_until(4_000);
        assert_eq!(node.reason(), reason, "{header:?}, {age}");
    }
}

#[test]
fn a_quorum_check_fails_after_a_second_without_a_quorum_or_one_voter_for_a_node_without_a_vote() {
    for (mut node, acks, reason) in [
        (Node::quiet(5), 2, None),
        (Node::quiet(5), 1, Some(QuorumCheckFailed)),
        (Node::without_vote(4), 1, None),
        (Node::without_vote(4), 0, Some(QuorumCheckFailed)),
    ] {
        assert!(node.suggest_check());
        for number in 1..=acks {
            node.ack(number);
        }
        node.run_until(999);
        assert_eq!(node.reason(), None);
        node.run_until(1_000);
        assert_eq!(node.reason(), reason, "{acks}");
    }
}

#[test]
fn a_quorum_check_asks_voters_that_answered_to_probe_the_silent_ones() {
    let (mut node, silent) = (Node::quiet(3), ShortKey::of(&key(2)));
    assert!(node.suggest_check());
    node.ack(1);
    let asks = |body: &Body| matches!(body, Body::ProbeRequest { target, .. } if *target == silent);
    assert!(sends(&node.run_until(500), asks));
}

#[test]
fn a_node_outside_quarantine_checks_its_quorum_at_most_every_two_seconds() {
    let mut node = Node::quiet(3);
    assert!(node.suggest_check());
    node.ack(1);
    for (at, checks) in [(1_999, false), (2_000, true)] {
        node.run_until(at);
        assert_eq!(node.suggest_check(), checks, "{at}");
    }
}

#[test]
fn new_voters_end_the_quorum_check_of_a_voter_without_a_result() {
    let mut node = Node::quiet(3);
    assert!(node.suggest_check());
    node.run_until(100);
    node.receive(1, Body::Voters(known(3, 0..3)));
    assert!(!probes(&node.run_until(599)), "the probes of the check are not sent again");
    node.run_until(1_000);
    assert_eq!(node.reason(), None);
}

#[test]
fn a_voter_that_is_removed_during_a_quorum_check_does_not_count_for_it() {
    let mut node = Node::without_vote(4);
    assert!(node.suggest_check());
    node.receive(1, Body::Voters(known(2, 1..3)));
    node.ack(3);
    node.run_until(1_000);
    assert_eq!(node.reason(), Some(QuorumCheckFailed));
}

#[test]
fn a_voter_answers_if_it_acked_the_last_quorum_check_or_is_alive_for_a_node_without_a_vote() {
    let answering = |node: &Node| -> Vec<u64> {
        (0..5).filter(|number| node.membership.voter_answers(&key(*number))).collect()
    };
    let mut node = Node::quiet(5);
    for (at, acks) in [(0, [1, 2]), (2_000, [2, 3])] {
        node.run_until(at);
        assert!(node.suggest_check());
        for number in acks {
            node.ack(number);
        }
        assert_eq!(answering(&node), [0, acks[0], acks[1]]);
    }
    let mut node = Node::without_vote(3);
    node.lose_node_2();
    assert_eq!(answering(&node), [0, 1]);
}

#[test]
fn one_vote_against_a_node_ends_its_generation_once_the_node_has_shown_that_it_has_a_quorum() {
    let mut node = Node::quiet(3);
    node.receive(2, Body::YouAreDown { generation: 1 });
    node.ack(1);
    assert_eq!(node.reason(), None);
    node.run_until(1_000);
    assert_eq!(node.reason(), Some(DeclaredDown));
}

#[test]
fn a_node_in_quarantine_ends_its_generation_only_if_it_needs_voters_that_declared_it_down() {
    for (is_declared_down, reason) in [(false, ContactLost), (true, DeclaredDown)] {
        let mut node = Node::quiet(3);
        node.run_until(4_000);
        if is_declared_down {
            node.receive(2, Body::YouAreDown { generation: 1 });
        }
        node.run_until(5_000);
        assert_eq!(node.reason(), Some(reason));
    }
}

#[test]
fn a_new_generation_keeps_its_reason_for_quarantine_until_it_is_declared_down_or_refused() {
    for (first, second, kept) in [
        (ContactLost, Paused, Paused),
        (Starting, Paused, Starting),
        (DeclaredDown, ContactLost, DeclaredDown),
        (Starting, DeclaredDown, DeclaredDown),
        (DeclaredDown, NotAdmitted, NotAdmitted),
    ] {
        let mut node = Node::quiet(3);
        node.membership.quarantine(first);
        node.membership.quarantine(second);
        assert_eq!(node.reason(), Some(kept), "{first:?}, then {second:?}");
    }
}

#[test]
fn a_node_leaves_quarantine_when_a_quorum_has_answered_and_all_its_state_is_pulled() {
    let mut node = Node::quiet(5);
    node.run_until(4_000);
    assert!(node.ack(1).is_empty());
    let pulls = node.ack(2);
    assert_eq!(node.complete(pulls), [false, true]);
}

#[test]
fn a_pull_counts_for_five_seconds_and_not_after_the_node_has_dropped_its_state() {
    let mut node = Node::quiet(3);
    node.run_until(4_000);
    let late = node.ack(1);
    node.run_until(4_500);
    assert!(!probes(&node.run_until(8_999)));
    assert!(probes(&node.run_until(9_000)));
    let dropped = node.ack(1);
    assert_eq!(node.complete(late), [false]);
    node.take(Input::StateDropped);
    assert_eq!(node.complete(dropped), [false]);
    let pulls = node.ack(1);
    assert_eq!(node.complete(pulls), [true]);
}

#[test]
fn a_voter_that_has_forgotten_leaves_quarantine_by_itself_only_if_the_rest_is_no_quorum() {
    for (standing, leaves) in [(Standing::Written, false), (Standing::Forgotten, true)] {
        let mut node = Node::quiet(3);
        node.run_until(4_000);
        node.membership.set_forgotten(true);
        assert!(node.ack_with(1, Header { standing, ..header(1) }, None).is_empty());
        let pulls = node.ack(2);
        assert_eq!(node.complete(pulls), [false, leaves]);
    }
}

#[test]
fn a_node_in_quarantine_dials_a_seed_only_if_it_is_new_and_does_not_know_all_voters() {
    for (voters, dials) in [(3, false), (5, true)] {
        let mut node = Node::quiet(3);
        node.take(Input::Join(vec![record(9).address]));
        node.run_until(4_000);
        node.membership.voters.adopt(known(1, 0..voters));
        node.membership.set_forgotten(true);
        let effects = node.run_until(5_000);
        assert_eq!(effects.iter().any(|it| matches!(it, Effect::Dial(_))), dials);
    }
}

#[test]
fn time_in_quarantine_does_not_count_against_an_unreachable_member() {
    let is_vote = |body: &Body| matches!(body, Body::DownVotes { .. });
    let mut node = Node::quiet(3);
    node.lose_node_2();
    assert!(!sends(&node.run_until(8_000), is_vote));
    let pulls = node.ack(1);
    assert_eq!(node.complete(pulls), [true]);
    assert!(!sends(&node.run_until(11_400), is_vote));
    node.ack(1);
    assert!(!sends(&node.run_until(12_999), is_vote));
    assert!(sends(&node.run_until(13_100), is_vote));
}

#[test]
fn a_dead_member_is_forgotten_only_after_it_was_removed_and_has_lost_its_vote() {
    for (voters, is_removed, is_listed) in [(3, false, true), (4, true, true), (3, true, false)] {
        let mut node = Node::quiet(4);
        node.membership.voters.adopt(known(1, 0..voters));
        node.membership.apply(key(3), record(3).claim().with(State::Down));
        if is_removed {
            node.membership.set_removed([key(3)].into());
        }

        node.membership.now += Timing::LAN.forget_after;
        node.membership.forget_old_members();
        assert_eq!(node.membership.member(&key(3)).is_some(), is_listed, "{voters}, {is_removed}");
    }
}
