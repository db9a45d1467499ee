//! Voters and candidates, with every message and write in the tester's hand.

use std::collections::VecDeque;

use conduct_model::{SortedSet, SystemName, Time, Voters};

use super::*;
use crate::assignment::Assignment;
use crate::ownership::{
    Answer, Claim, ElectionEffect, Elections, Participation, Promise, PromiseWrites,
    PromisesStored, SchedulerMessage, StoredPromises, Vote,
};

/// A few voters, and the network between them.
struct Voting {
    now: Time,
    voters: Voters,
    nodes: SortedMap<NodeKey, Elections>,
    disks: SortedMap<NodeKey, SortedMap<SystemName, Promise>>,
    forgotten: SortedMap<NodeKey, u64>,
    /// Who owns what, as the effects say.
    owners: SortedSet<(NodeKey, SystemName)>,
    won: Vec<(NodeKey, Epoch)>,
    /// What each new owner began with.
    assignments: Vec<Option<Arc<Assignment>>>,
    messages: usize,
}

fn key(n: u8) -> NodeKey {
    NodeKey::from_digest(Digest::of(&[n]))
}

fn shop() -> SystemName {
    system("shop")
}

fn written(epoch: Epoch, sequence: u64) -> Arc<Assignment> {
    Arc::new(Assignment::empty(Version { epoch, sequence }))
}

impl Voting {
    fn new(count: u8) -> Voting {
        let keys: SortedSet<NodeKey> = (0..count).map(key).collect();
        let mut voting = Voting {
            now: Time::ZERO,
            voters: Voters { epoch: 1, keys: keys.clone() },
            nodes: SortedMap::new(),
            disks: SortedMap::new(),
            forgotten: SortedMap::new(),
            owners: SortedSet::new(),
            won: Vec::new(),
            assignments: Vec::new(),
            messages: 0,
        };
        for node in keys {
            voting.start(node);
        }
        voting
    }

    /// The voters in the order in which hashing lets them try.
    fn ranked(count: u8) -> Vec<NodeKey> {
        let mut voting = Voting::new(count);
        let mut ranked = Vec::new();
        voting.want();
        while ranked.len() < count as usize {
            voting.pass(Span::secs(10));
            let owner = voting.owner().expect("somebody owns it");
            ranked.push(owner);
            voting.act(owner, |it, now| it.set_wanted(now, &shop(), (true, true)));
        }
        ranked
    }

    /// Starts a node with what is on its disk.
    fn start(&mut self, node: NodeKey) {
        let promises = self.disks.entry(node).or_default().clone().into_iter().collect();
        let forgotten = self.forgotten.get(&node).copied().unwrap_or_default();
        let elections = Elections::new(self.now, node, StoredPromises { promises, forgotten });
        self.nodes.insert(node, elections);
        let voters = self.voters.clone();
        self.act(node, |it, now| it.set_voters(now, voters, false));
        self.act(node, |it, now| it.set_participation(now, Participation::Full));
    }

    fn crash(&mut self, node: NodeKey) {
        self.nodes.remove(&node);
        self.owners.retain(|(owner, _)| *owner != node);
    }

    fn want(&mut self) {
        for node in self.up() {
            self.act(node, |it, now| it.set_wanted(now, &shop(), (true, false)));
        }
    }

    fn up(&self) -> Vec<NodeKey> {
        self.nodes.keys().copied().collect()
    }

    /// One node does something, and everything that follows happens at once.
    fn act(
        &mut self,
        node: NodeKey,
        act: impl FnOnce(&mut Elections, Time) -> Vec<ElectionEffect>,
    ) {
        let effects = self.nodes.get_mut(&node).map(|elections| act(elections, self.now));
        self.carry_out(node, effects.unwrap_or_default());
    }

    fn carry_out(&mut self, node: NodeKey, effects: Vec<ElectionEffect>) {
        for effect in effects {
            match effect {
                ElectionEffect::Send { to, message } => {
                    self.messages += 1;
                    self.act(to, |it, now| it.receive(now, node, message));
                }
                ElectionEffect::Persist(PromiseWrites { promises, forgotten, then }) => {
                    self.forgotten.extend(forgotten.map(|number| (node, number)));
                    self.write(node, promises, then);
                }
                ElectionEffect::Won { system, epoch, assignment } => {
                    self.owners.insert((node, system.clone()));
                    self.won.push((node, epoch));
                    self.assignments.push(assignment);
                    // An owner writes its first decision at once, and everybody learns of it.
                    for node in self.up() {
                        let assignment = written(epoch, 1);
                        self.act(node, |it, now| it.handle_assignment(now, &system, assignment));
                    }
                }
                ElectionEffect::Lost { system } => {
                    self.owners.remove(&(node, system));
                }
            }
        }
    }

    fn write(
        &mut self,
        node: NodeKey,
        promises: Vec<(SystemName, Option<Promise>)>,
        then: PromisesStored,
    ) {
        let disk = self.disks.entry(node).or_default();
        for (system, promise) in promises {
            match promise {
                Some(promise) => disk.insert(system, promise),
                None => disk.remove(&system),
            };
        }
        self.act(node, |it, now| it.stored(now, then));
    }

    /// Time passes; those that are up hear from each other.
    fn pass(&mut self, span: Span) {
        let end = self.now + span;
        while self.now < end {
            self.now += Span::millis(100);
            for node in self.up() {
                for other in self.up().into_iter().filter(|other| *other != node) {
                    let now = self.now;
                    self.nodes.get_mut(&node).expect("it is up").message_received(now, other);
                }
            }
            for node in self.up() {
                self.act(node, Elections::tick);
            }
        }
    }

    /// The others notice whether a node answers.
    fn set_reachable(&mut self, node: NodeKey, answers: bool) {
        for other in self.up().into_iter().filter(|other| *other != node) {
            self.act(other, |it, now| it.set_reachable(now, node, answers));
        }
    }

    /// The only owner of the shop.
    fn owner(&self) -> Option<NodeKey> {
        let mut owners = self.owners.iter().filter(|(_, system)| *system == shop());
        let owner = owners.next().map(|(node, _)| *node);
        assert_eq!(owners.next(), None, "two own it");
        owner
    }
}

#[test]
fn a_silent_owner_is_replaced_after_three_seconds_and_not_before() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    voting.want();
    voting.pass(Span::secs(5));
    assert_eq!(voting.owner(), Some(order[0]));
    voting.crash(order[0]);
    voting.set_reachable(order[0], false);
    voting.pass(Span::millis(2_900));
    assert_eq!(voting.owner(), None);
    voting.pass(Span::millis(400));
    assert!(voting.owner().is_some_and(|owner| owner != order[0]));
    assert_eq!(voting.won.last().map(|(_, epoch)| epoch.number), Some(2));
}

#[test]
fn an_owner_that_answers_is_replaced_by_nobody_and_takes_its_systems_back_after_a_restart() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    voting.crash(order[0]);
    voting.set_reachable(order[0], false);
    voting.want();
    voting.pass(Span::secs(5));
    assert_eq!(voting.owner(), Some(order[1]));
    voting.start(order[0]);
    voting.set_reachable(order[0], true);
    voting.want();
    voting.pass(Span::secs(10));
    assert_eq!(voting.owner(), Some(order[1]), "hashing alone moves nothing");
    let decided = written(voting.won[0].1, 1);
    voting.crash(order[1]);
    voting.start(order[1]);
    voting.act(order[1], |it, now| it.handle_assignment(now, &shop(), decided));
    voting.want();
    assert_eq!(voting.owner(), Some(order[1]));
}

#[test]
fn a_new_owner_begins_with_the_latest_assignment_that_a_quorum_knew() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    voting.want();
    let epoch = voting.won[0].1;
    for (node, sequence) in [(order[1], 2), (order[2], 3)] {
        voting.act(node, |it, now| it.handle_assignment(now, &shop(), written(epoch, sequence)));
    }
    voting.pass(Span::secs(5));
    voting.crash(order[0]);
    voting.set_reachable(order[0], false);
    voting.pass(Span::secs(4));
    assert!(voting.owner().is_some_and(|owner| owner != order[0]));
    assert_eq!(voting.assignments.last(), Some(&Some(written(epoch, 3))));
    // And nothing of the earlier epoch is confirmed any more, not even after a restart.
    voting.crash(order[2]);
    voting.start(order[2]);
    assert!(!voting.nodes[&order[1]].may_confirm(&shop(), epoch));
    assert!(!voting.nodes[&order[2]].may_confirm(&shop(), epoch));
}

#[test]
fn a_promise_is_told_only_when_it_is_on_disk() {
    let mut voter = Elections::new(Time::ZERO, key(0), StoredPromises::default());
    let voters = Voters { epoch: 1, keys: [key(0), key(1)].into() };
    voter.set_voters(Time::ZERO, voters, false);
    let epoch = Epoch { number: 1, owner: key(1) };
    let claims = vec![Claim { system: shop(), epoch, known: None }];
    let message = SchedulerMessage::Claims { voters: 1, claims };
    let mut effects = voter.receive(Time::ZERO, key(1), message);
    let Some(ElectionEffect::Persist(PromiseWrites { promises, then, .. })) = effects.pop() else {
        panic!("a promise is written first");
    };
    assert_eq!(promises, [(shop(), Some(Promise { epoch, released: false }))]);
    assert!(effects.is_empty());
    let effects = voter.stored(Time::ZERO, then);
    let is_vote = |effect: &ElectionEffect| {
        matches!(effect, ElectionEffect::Send { message: SchedulerMessage::Votes { .. }, .. })
    };
    assert!(effects.len() == 1 && effects.iter().all(is_vote));
}

#[test]
fn an_assignment_ends_the_message_of_its_vote() {
    let mut voter = Elections::new(Time::ZERO, key(0), StoredPromises::default());
    voter.set_voters(Time::ZERO, Voters { epoch: 1, keys: [key(0), key(1)].into() }, false);
    let epoch = |number| Epoch { number, owner: key(1) };
    let systems = ["a", "b", "c", "d"].map(|it| it.parse::<SystemName>().unwrap());
    for system in &systems[1..3] {
        voter.handle_assignment(Time::ZERO, system, written(epoch(1), 1));
    }
    let claims = systems.map(|system| Claim { system, epoch: epoch(2), known: None }).to_vec();
    let message = SchedulerMessage::Claims { voters: 1, claims };
    let Some(ElectionEffect::Persist(writes)) = voter.receive(Time::ZERO, key(1), message).pop()
    else {
        panic!("promises are written first");
    };
    let has_assignment = |it: &Vote| matches!(it.answer, Answer::Promised { latest: Some(_) });
    let mut sent = Vec::new();
    for effect in voter.stored(Time::ZERO, writes.then) {
        if let ElectionEffect::Send { message: SchedulerMessage::Votes { votes, .. }, .. } = effect
        {
            sent.push(Vec::from_iter(votes.iter().map(has_assignment)));
        }
    }
    assert_eq!(sent, [vec![false, true], vec![true], vec![false]]);
}

#[test]
fn a_node_that_leaves_or_cannot_read_a_record_lets_another_own_the_system() {
    let order = Voting::ranked(3);
    for leaves in [true, false] {
        let mut voting = Voting::new(3);
        voting.want();
        voting.pass(Span::secs(5));
        voting.act(order[0], |it, now| match leaves {
            true => it.set_participation(now, Participation::Retired),
            false => it.set_wanted(now, &shop(), (true, true)),
        });
        assert_eq!(voting.owner(), None);
        voting.pass(Span::secs(3));
        assert_eq!(voting.owner(), Some(order[1]));
    }
}

#[test]
fn a_voter_that_is_added_after_an_owner_has_left_keeps_nobody_away() {
    let added = Voting::ranked(3)[2];
    let mut voting = Voting::new(3);
    let all = voting.voters.keys.clone();
    voting.crash(added);
    voting.voters.keys.remove(&added);
    voting.voters.epoch = 2;
    for node in voting.up() {
        let voters = voting.voters.clone();
        voting.act(node, |it, now| it.set_voters(now, voters, false));
    }
    voting.want();
    let left = voting.owner().expect("somebody owns it");
    voting.act(left, |it, now| it.set_participation(now, Participation::Retired));
    // What was decided reaches the new voter; that it was given up was said before it could vote.
    voting.voters = Voters { epoch: 3, keys: all };
    voting.start(added);
    let decided = written(voting.won[0].1, 1);
    voting.act(added, |it, now| it.handle_assignment(now, &shop(), decided));
    for node in voting.up() {
        let voters = voting.voters.clone();
        voting.act(node, |it, now| it.set_voters(now, voters, false));
    }
    voting.want();
    voting.pass(Span::secs(6));
    assert!(voting.owner().is_some_and(|owner| owner != left));
}

#[test]
fn a_quarantined_owner_decides_nothing_and_gives_nothing_up() {
    let mut voting = Voting::new(3);
    voting.want();
    let owner = voting.owner().expect("somebody owns it");
    voting.act(owner, |it, now| it.set_participation(now, Participation::Suspended));
    voting.pass(Span::secs(1));
    assert_eq!(voting.owner(), None);
    voting.act(owner, |it, now| it.set_participation(now, Participation::Full));
    assert_eq!(voting.owner(), Some(owner));
}

#[test]
fn without_a_quorum_nobody_owns_a_system_and_with_one_somebody_does() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    for node in &order[1..] {
        voting.crash(*node);
        voting.set_reachable(*node, false);
    }
    voting.want();
    voting.pass(Span::secs(30));
    assert_eq!(voting.owner(), None);
    voting.start(order[2]);
    voting.set_reachable(order[2], true);
    voting.want();
    voting.pass(Span::secs(10));
    assert!(voting.owner().is_some());
}

/// The candidate gave up, and its release was lost: nobody may wait for it for ever.
#[test]
fn a_promise_of_which_nothing_came_is_doubted_after_six_seconds() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    let epoch = Epoch { number: 1, owner: order[1] };
    for node in [order[0], order[2]] {
        let claims = vec![Claim { system: shop(), epoch, known: None }];
        let message = SchedulerMessage::Claims { voters: 1, claims };
        voting.act(node, |it, now| it.receive(now, order[1], message));
        voting.act(node, |it, now| it.set_wanted(now, &shop(), (true, false)));
    }
    voting.pass(Span::millis(5_800));
    assert_eq!(voting.owner(), None);
    voting.pass(Span::secs(5));
    assert_eq!(voting.owner(), Some(order[0]));
}

#[test]
fn a_forgotten_system_leaves_only_a_number_above_which_it_begins_anew() {
    let mut voting = Voting::new(3);
    voting.want();
    voting.pass(Span::secs(1));
    let (away, before) = voting.won[0];
    voting.crash(away);
    voting.set_reachable(away, false);
    for node in voting.up() {
        voting.act(node, |it, now| it.set_wanted(now, &shop(), (false, false)));
        voting.act(node, |it, _| it.forget(&shop()));
    }
    voting.pass(Span::secs(5));
    for node in voting.up() {
        assert!(voting.disks[&node].is_empty());
        voting.crash(node);
        voting.start(node);
        voting.act(node, |it, now| it.set_reachable(now, away, false));
    }
    voting.want();
    voting.pass(Span::secs(10));
    assert!(voting.won.last().is_some_and(|(_, epoch)| epoch.number > before.number));
}

#[test]
fn claims_of_one_change_of_membership_go_out_together_and_everyone_gets_back_what_it_owned() {
    for apart in [Span::ZERO, Span::millis(300), Span::secs(1)] {
        let mut voting = Voting::new(3);
        let suspend = |voting: &mut Voting| {
            for node in voting.up() {
                voting.act(node, |it, now| it.set_participation(now, Participation::Suspended));
            }
        };
        let resume = |voting: &mut Voting, apart: Span| {
            for node in voting.up() {
                voting.act(node, |it, now| it.set_participation(now, Participation::Full));
                voting.pass(apart);
            }
            voting.pass(Span::secs(20));
        };
        suspend(&mut voting);
        for n in 0..500 {
            for node in voting.up() {
                let system = system(&format!("system-{n}"));
                voting.act(node, |it, now| it.set_wanted(now, &system, (true, false)));
            }
        }
        resume(&mut voting, apart);
        assert_eq!(voting.owners.len(), 500);
        assert!(voting.messages < 100, "{} messages", voting.messages);
        let before = voting.owners.clone();
        suspend(&mut voting);
        assert!(voting.owners.is_empty());
        voting.pass(Span::secs(10));
        resume(&mut voting, apart);
        assert_eq!(voting.owners, before, "{apart} apart");
    }
}

#[test]
fn a_node_claims_and_releases_only_in_its_own_name() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    voting.want();
    let epoch = Epoch { number: 9, owner: order[1] };
    let claims = vec![Claim { system: shop(), epoch, known: None }];
    let message = SchedulerMessage::Claims { voters: 1, claims };
    voting.act(order[0], |it, now| it.receive(now, order[2], message));
    let release = SchedulerMessage::Releases(vec![(shop(), voting.won[0].1)]);
    voting.act(order[1], |it, now| it.receive(now, order[2], release));
    assert_eq!(voting.nodes[&order[1]].owner(&shop()), Some(order[0]));
    assert_eq!(voting.owner(), Some(order[0]));
}

#[test]
fn numbers_that_one_voter_made_up_keep_nobody_from_owning() {
    let order = Voting::ranked(3);
    for number in [Epoch::JUMP_MAX, Epoch::JUMP_MAX + 1, Epoch::NUMBER_MAX, u64::MAX] {
        let mut voting = Voting::new(3);
        let epoch = Epoch { number, owner: order[1] };
        for _ in 0..3 {
            let claims = vec![Claim { system: shop(), epoch, known: None }];
            let message = SchedulerMessage::Claims { voters: 1, claims };
            voting.act(order[2], |it, now| it.receive(now, order[1], message));
        }
        voting.crash(order[1]);
        voting.set_reachable(order[1], false);
        voting.want();
        let highest = Epoch { number: u64::MAX, owner: order[1] };
        let answer = Answer::Refused { highest, wait: Span::millis(u64::MAX) };
        let claimed = Epoch { number: 1, owner: order[0] };
        let votes = vec![Vote { system: shop(), epoch: claimed, answer }];
        let message = SchedulerMessage::Votes { voters: 1, votes };
        voting.act(order[0], |it, now| it.receive(now, order[1], message));
        voting.pass(Span::secs(60));
        assert!(voting.owner().is_some(), "{number}");
    }
}

#[test]
fn an_assignment_from_the_future_makes_its_promise_worthless() {
    let order = Voting::ranked(3);
    let mut voting = Voting::new(3);
    voting.crash(order[1]);
    voting.crash(order[2]);
    voting.want();
    let claimed = Epoch { number: 1, owner: order[0] };
    let future = Epoch { number: u64::MAX, owner: order[1] };
    for latest in [written(future, 1), written(claimed, u64::MAX)] {
        let answer = Answer::Promised { latest: Some(latest) };
        let votes = vec![Vote { system: shop(), epoch: claimed, answer }];
        let message = SchedulerMessage::Votes { voters: 1, votes };
        voting.act(order[0], |it, now| it.receive(now, order[1], message));
    }
    assert_eq!(voting.owner(), None);
}

#[test]
fn a_voter_confirms_no_epoch_below_its_promise_or_below_the_assignment_that_it_knows() {
    let epoch = |number| Epoch { number, owner: key(1) };
    let confirms = |it: &Elections| [1, 2, 3].map(|number| it.may_confirm(&shop(), epoch(number)));
    let promises = vec![(shop(), Promise { epoch: epoch(2), released: false })];
    let promised = Elections::new(Time::ZERO, key(0), StoredPromises { promises, forgotten: 0 });
    assert_eq!(confirms(&promised), [false, true, true]);
    let mut new = Elections::new(Time::ZERO, key(0), StoredPromises::default());
    assert_eq!(confirms(&new), [true; 3]);
    new.handle_assignment(Time::ZERO, &shop(), written(epoch(2), 1));
    assert_eq!(confirms(&new), [false, true, true]);
}

/// Nodes of different versions run together. With different orders they would all claim at once.
#[test]
fn each_system_falls_to_the_same_voter_in_every_version() {
    let mut voting = Voting::new(5);
    let owners = ["shop", "blog", "mail", "wiki", "chat", "search"].map(|name| {
        for node in voting.up() {
            voting.act(node, |it, now| it.set_wanted(now, &system(name), (true, false)));
        }
        (0..5).find(|n| voting.owners.contains(&(key(*n), system(name))))
    });
    assert_eq!(owners, [3, 3, 1, 2, 4, 0].map(Some));
}

// In the order of their keys. Hashing lets `ME` try for the shop after `A` and `B`.
const A: NodeKey = key_of(0x10);
const ME: NodeKey = key_of(0x20);
const B: NodeKey = key_of(0x30);
const C: NodeKey = key_of(0x40);

const fn key_of(byte: u8) -> NodeKey {
    NodeKey::from_digest(Digest::from_bytes([byte; 32]))
}

fn epoch_of(number: u64, owner: NodeKey) -> Epoch {
    Epoch { number, owner }
}

fn name_of(node: NodeKey) -> &'static str {
    let others = [(A, "a"), (B, "b"), (C, "c")];
    others.into_iter().find(|(other, _)| *other == node).map_or("me", |(_, name)| name)
}

/// Epoch 2 of `A` is `2a`.
fn label(epoch: Epoch) -> String {
    format!("{}{}", epoch.number, name_of(epoch.owner))
}

fn describe(message: &SchedulerMessage) -> Vec<String> {
    let vote = |vote: &Vote| match &vote.answer {
        Answer::Promised { latest: None } => format!("promise {}", label(vote.epoch)),
        Answer::Promised { latest: Some(latest) } => {
            format!("promise {} with decision {}", label(vote.epoch), latest.version.sequence)
        }
        Answer::Refused { highest, wait } => {
            format!("refuse {} ({}, {} ms)", label(vote.epoch), label(*highest), wait.as_millis())
        }
    };
    match message {
        SchedulerMessage::Claims { claims, .. } => {
            claims.iter().map(|it| format!("claim {}", label(it.epoch))).collect()
        }
        SchedulerMessage::Votes { votes, .. } => votes.iter().map(vote).collect(),
        SchedulerMessage::Releases(epochs) => {
            epochs.iter().map(|(_, it)| format!("release {}", label(*it))).collect()
        }
        SchedulerMessage::Released(epochs) => {
            epochs.iter().map(|(_, it)| format!("acknowledge {}", label(*it))).collect()
        }
        other => panic!("no election sends {other:?}"),
    }
}

fn to_both(message: &str) -> String {
    format!("{message} to a, {message} to b")
}

/// One voter and one system. The tester plays the voters `A` and `B`, and each step returns the
/// effects in words.
struct Voter {
    now: Time,
    system: SystemName,
    elections: Elections,
    /// Writes that begin now never end.
    is_disk_stuck: bool,
}

type Step = fn(&mut Voter) -> String;

impl Voter {
    fn suspended(me: NodeKey, system: SystemName, stored: StoredPromises) -> Voter {
        let elections = Elections::new(Time::ZERO, me, stored);
        let mut voter = Voter { now: Time::ZERO, system, elections, is_disk_stuck: false };
        voter.set_voters(1, &[A, me, B], false);
        voter
    }

    /// It has nothing to decide.
    fn idle() -> Voter {
        let mut voter = Voter::suspended(ME, shop(), StoredPromises::default());
        voter.participate(Participation::Full);
        voter
    }

    /// It decided under epoch 1, and claims epoch 2.
    fn candidate_for(me: NodeKey, system: SystemName) -> Voter {
        let mut voter = Voter::suspended(me, system, StoredPromises::default());
        voter.hold(epoch_of(1, me), 1);
        voter.want(true, false);
        assert_eq!(voter.participate(Participation::Full), to_both("claim 2me"));
        voter
    }

    fn candidate() -> Voter {
        Voter::candidate_for(ME, shop())
    }

    /// It has won epoch 2.
    fn owner() -> Voter {
        let mut voter = Voter::candidate();
        assert_eq!(voter.promised_by(A, None), "write 2me, win 2me");
        voter.hold(epoch_of(2, ME), 1);
        voter
    }

    fn act(
        &mut self,
        act: impl FnOnce(&mut Elections, Time, &SystemName) -> Vec<ElectionEffect>,
    ) -> String {
        let mut effects = VecDeque::from(act(&mut self.elections, self.now, &self.system));
        let mut words: Vec<String> = Vec::new();
        while let Some(effect) = effects.pop_front() {
            match effect {
                ElectionEffect::Send { to, message } => {
                    let to = name_of(to);
                    words.extend(describe(&message).iter().map(|it| format!("{it} to {to}")));
                }
                ElectionEffect::Persist(PromiseWrites { promises, forgotten, then }) => {
                    words.extend(promises.into_iter().map(|(_, promise)| match promise {
                        Some(it) if it.released => format!("write {} released", label(it.epoch)),
                        Some(it) => format!("write {}", label(it.epoch)),
                        None => "erase".to_owned(),
                    }));
                    words.extend(forgotten.map(|number| format!("write {number} forgotten")));
                    if !self.is_disk_stuck {
                        effects.extend(self.elections.stored(self.now, then));
                    }
                }
                ElectionEffect::Won { epoch, .. } => words.push(format!("win {}", label(epoch))),
                ElectionEffect::Lost { .. } => words.push("lose".to_owned()),
            }
        }
        words.join(", ")
    }

    fn tick_at(&mut self, millis: u64) -> String {
        self.now = Time::from_millis(millis);
        self.act(|it, now, _| it.tick(now))
    }

    fn set_voters(&mut self, epoch: u64, keys: &[NodeKey], are_changing: bool) -> String {
        let voters = Voters { epoch, keys: keys.iter().copied().collect() };
        self.act(|it, now, _| it.set_voters(now, voters, are_changing))
    }

    fn participate(&mut self, participation: Participation) -> String {
        self.act(|it, now, _| it.set_participation(now, participation))
    }

    fn want(&mut self, wanted: bool, barred: bool) -> String {
        self.act(|it, now, system| it.set_wanted(now, system, (wanted, barred)))
    }

    fn hold(&mut self, epoch: Epoch, sequence: u64) -> String {
        self.act(|it, now, system| it.handle_assignment(now, system, written(epoch, sequence)))
    }

    fn see(&mut self, epoch: Epoch) -> String {
        self.act(|it, now, system| it.handle_epoch(now, system, epoch))
    }

    fn forget(&mut self) -> String {
        self.act(|it, _, system| it.forget(system))
    }

    fn receive(&mut self, from: NodeKey, message: SchedulerMessage) -> String {
        self.elections.message_received(self.now, from);
        self.act(|it, now, _| it.receive(now, from, message))
    }

    fn receive_claim(&mut self, from: NodeKey, epoch: Epoch, known: Option<Version>) -> String {
        let claims = vec![Claim { system: self.system.clone(), epoch, known }];
        self.receive(from, SchedulerMessage::Claims { voters: 1, claims })
    }

    fn claimed_by(&mut self, from: NodeKey, number: u64) -> String {
        self.receive_claim(from, epoch_of(number, from), None)
    }

    fn receive_vote(&mut self, from: NodeKey, epoch: Epoch, answer: Answer) -> String {
        let votes = vec![Vote { system: self.system.clone(), epoch, answer }];
        self.receive(from, SchedulerMessage::Votes { voters: 1, votes })
    }

    /// Answers the claim of [`Voter::candidate`].
    fn promised_by(&mut self, from: NodeKey, latest: Option<Arc<Assignment>>) -> String {
        self.receive_vote(from, epoch_of(2, ME), Answer::Promised { latest })
    }

    /// Answers the claim of [`Voter::candidate`].
    fn refused_by(&mut self, from: NodeKey, highest: Epoch) -> String {
        self.receive_vote(from, epoch_of(2, ME), Answer::Refused { highest, wait: Span::ZERO })
    }

    fn released_by(&mut self, from: NodeKey, number: u64) -> String {
        let releases = vec![(self.system.clone(), epoch_of(number, from))];
        self.receive(from, SchedulerMessage::Releases(releases))
    }

    fn acknowledged_by(&mut self, from: NodeKey, number: u64) -> String {
        let released = vec![(self.system.clone(), epoch_of(number, ME))];
        self.receive(from, SchedulerMessage::Released(released))
    }
}

#[test]
fn a_restarted_voter_waits_for_its_turn_unless_it_still_has_its_own_promise() {
    let restart = |released| {
        let promises = vec![(shop(), Promise { epoch: epoch_of(1, ME), released })];
        let mut voter = Voter::suspended(ME, shop(), StoredPromises { promises, forgotten: 0 });
        voter.want(true, false);
        [voter.participate(Participation::Full), voter.tick_at(3_999), voter.tick_at(4_000)]
    };
    let claims = to_both("claim 2me");
    assert_eq!(restart(true), ["", "", claims.as_str()]);
    assert_eq!(restart(false)[0], claims);
}

#[test]
fn a_candidate_asks_again_each_second_and_gives_up_after_five() {
    let mut voter = Voter::candidate();
    for millis in [1_000, 2_000, 3_000, 4_000] {
        assert_eq!(voter.elections.next_due(), Some(Time::from_millis(millis)));
        assert_eq!(voter.tick_at(millis), to_both("claim 2me"));
    }
    assert_eq!(voter.tick_at(5_000), to_both("release 2me"));
}

#[test]
fn a_claim_outlasts_old_news_and_the_refusal_of_a_minority() {
    let steps: [Step; 5] = [
        |it| it.set_voters(1, &[A, ME, B], false),
        |it| it.set_voters(0, &[A, ME, C], false),
        |it| it.see(epoch_of(1, A)),
        |it| it.see(epoch_of(2, ME)),
        |it| it.refused_by(A, epoch_of(2, ME)),
    ];
    for (row, step) in steps.into_iter().enumerate() {
        let mut voter = Voter::candidate();
        assert_eq!(step(&mut voter), "", "row {row}");
        assert_eq!(voter.promised_by(B, None), "write 2me, win 2me", "row {row}");
    }
}

#[test]
fn a_claim_ends_with_a_later_epoch_with_another_owner_or_when_no_quorum_is_left() {
    let steps: [Step; 3] = [
        |it| it.see(epoch_of(3, A)),
        |it| it.refused_by(A, epoch_of(1, B)),
        |it| [A, B].map(|from| it.refused_by(from, epoch_of(2, ME))).concat(),
    ];
    for (row, step) in steps.into_iter().enumerate() {
        let mut voter = Voter::candidate();
        assert_eq!(step(&mut voter), to_both("release 2me"), "row {row}");
        assert_eq!(voter.promised_by(B, None), "", "row {row}");
    }
}

#[test]
fn pauses_between_claims_last_300_to_1000_ms_and_differ_by_node_system_and_claim() {
    let mut pauses = SortedSet::new();
    // Even keys with the same bit everywhere must not make the pauses alike.
    for (byte, name) in [(0x00, "shop"), (0x00, "blog"), (0xff, "shop"), (0xff, "blog")] {
        let me = key_of(byte);
        let mut voter = Voter::candidate_for(me, system(name));
        for number in 2..6 {
            let answer = Answer::Refused { highest: epoch_of(1, me), wait: Span::ZERO };
            voter.receive_vote(A, epoch_of(number, me), answer);
            let due = voter.elections.next_due().expect("it claims again");
            pauses.insert(due.since(voter.now).as_millis());
            assert_eq!(voter.tick_at(due.as_millis()), to_both(&format!("claim {}me", number + 1)));
        }
    }
    assert_eq!(pauses.len(), 16);
    assert!(pauses.iter().all(|millis| (300..1_000).contains(millis)), "{pauses:?}");
}

#[test]
fn nobody_is_elected_while_the_voters_change() {
    let mut voter = Voter::candidate();
    assert_eq!(voter.set_voters(2, &[A, ME, B], true), to_both("release 2me"));
    assert_eq!(voter.claimed_by(B, 3), "refuse 3b (1me, 3000 ms) to b");
    assert_eq!(voter.set_voters(2, &[A, ME, B], false), to_both("claim 3me"));
}

#[test]
fn a_promise_counts_with_an_assignment_up_to_the_claimed_epoch() {
    let wins = "write 2me, win 2me";
    for (number, owner, expected) in [(1, ME, wins), (2, ME, wins), (2, B, "")] {
        let latest = written(epoch_of(number, owner), 2);
        assert_eq!(Voter::candidate().promised_by(A, Some(latest)), expected);
    }
}

#[test]
fn a_candidate_that_has_promised_itself_yields_only_to_a_higher_claim() {
    let mut voter = Voter::candidate();
    voter.is_disk_stuck = true;
    assert_eq!(voter.promised_by(A, None), "write 2me");
    voter.is_disk_stuck = false;
    assert_eq!(voter.claimed_by(A, 2), "refuse 2a (2me, 0 ms) to a");
    let releases = to_both("release 2me");
    let expected =
        format!("write 2me released, write 3b, {releases}, promise 3b with decision 1 to b");
    assert_eq!(voter.claimed_by(B, 3), expected);
}

#[test]
fn a_node_that_cannot_use_a_system_ends_its_claim_and_yields_its_earlier_epoch_to_another() {
    let steps: [Step; 3] = [
        |it| it.want(false, false),
        |it| it.want(true, true),
        |it| it.participate(Participation::Suspended),
    ];
    for (row, step) in steps.into_iter().enumerate() {
        let mut voter = Voter::candidate();
        assert_eq!(step(&mut voter), to_both("release 2me"), "row {row}");
        let expected =
            format!("write 3b, {}, promise 3b with decision 1 to b", to_both("release 1me"));
        assert_eq!(voter.claimed_by(B, 3), expected, "row {row}");
    }
}

#[test]
fn a_node_with_nothing_to_decide_releases_its_epoch_when_its_quarantine_ends() {
    let mut voter = Voter::suspended(ME, shop(), StoredPromises::default());
    assert_eq!(voter.hold(epoch_of(1, ME), 1), "");
    assert_eq!(voter.participate(Participation::Full), to_both("release 1me"));
}

#[test]
fn an_owner_stops_deciding_at_a_later_epoch_and_claims_above_it_if_nothing_comes_of_that() {
    let mut voter = Voter::owner();
    assert_eq!(voter.see(epoch_of(1, A)), "");
    assert_eq!(voter.see(epoch_of(3, B)), "lose");
    assert_eq!(voter.tick_at(3_000), to_both("claim 4me"));
}

#[test]
fn an_owner_that_cannot_go_on_with_its_epoch_claims_the_next_at_once() {
    let effects = Voter::owner().act(Elections::claim_again);
    assert_eq!(effects, format!("lose, {}", to_both("claim 3me")));
}

#[test]
fn a_release_is_repeated_every_two_seconds_until_each_voter_has_acknowledged_it() {
    let mut voter = Voter::owner();
    let expected = format!("lose, write 2me released, {}", to_both("release 2me"));
    assert_eq!(voter.want(false, false), expected);
    voter.acknowledged_by(A, 2);
    voter.acknowledged_by(B, 1);
    assert_eq!(voter.tick_at(1_999), "");
    assert_eq!(voter.tick_at(2_000), "release 2me to b");
    assert_eq!(voter.acknowledged_by(B, 2), "", "the promise stays on disk");
    assert_eq!(voter.tick_at(10_000), "");
    assert_eq!(voter.set_voters(2, &[A, ME, B, C], false), "release 2me to c");
    assert_eq!(Voter::owner().set_voters(2, &[A, ME, B, C], false), "", "it released nothing");
}

#[test]
fn an_owner_forgets_a_system_only_when_the_voters_have_acknowledged_its_release() {
    let mut voter = Voter::owner();
    assert_eq!(voter.forget(), "");
    voter.want(false, false);
    assert_eq!(voter.acknowledged_by(A, 2), "");
    assert_eq!(voter.acknowledged_by(B, 2), "erase, write 2 forgotten");
}

#[test]
fn the_highest_number_covers_forgotten_systems_the_floor_and_all_epochs() {
    let stored = StoredPromises { promises: Vec::new(), forgotten: 5 };
    let mut voter = Voter::suspended(ME, shop(), stored);
    voter.hold(epoch_of(5, A), 1);
    assert_eq!(voter.forget(), "", "this number is on disk already");
    assert_eq!(voter.elections.highest_number(), 5);
    voter.act(|it, now, _| it.set_floor(now, 7));
    assert_eq!(voter.elections.highest_number(), 7);
    voter.hold(epoch_of(9, A), 1);
    assert_eq!(voter.elections.highest_number(), 9);
    // Half of all numbers are left for later owners.
    voter.act(|it, now, _| it.set_floor(now, u64::MAX));
    assert_eq!(voter.elections.highest_number(), Epoch::NUMBER_MAX / 2);
}

#[test]
fn a_voter_promises_a_number_to_one_node_and_refuses_others_for_six_seconds_from_the_first_claim() {
    let mut voter = Voter::idle();
    for millis in [10_000, 13_000] {
        voter.tick_at(millis);
        assert_eq!(voter.claimed_by(A, 2), "write 2a, promise 2a to a");
    }
    assert_eq!(voter.elections.next_due(), None, "a voter with nothing to decide sets no timer");
    assert_eq!(voter.claimed_by(B, 2), "refuse 2b (2a, 0 ms) to b");
    voter.tick_at(15_999);
    voter.elections.message_received(voter.now, A);
    assert_eq!(voter.claimed_by(B, 3), "refuse 3b (2a, 3000 ms) to b");
    voter.tick_at(16_000);
    assert_eq!(voter.claimed_by(B, 3), "write 3b, promise 3b to b");
}

#[test]
fn only_a_voter_answers_claims_and_only_those_of_another_node_up_to_the_last_number() {
    let mut voter = Voter::idle();
    assert_eq!(voter.receive_claim(B, epoch_of(1, A), None), "");
    assert_eq!(voter.claimed_by(ME, 1), "");
    assert_eq!(voter.claimed_by(A, Epoch::NUMBER_MAX + 1), "");
    assert_eq!(voter.elections.highest_epoch(&shop()), None);
    let last = Epoch::NUMBER_MAX;
    voter.hold(epoch_of(last - 1, A), 1);
    let expected = format!("write {last}a, promise {last}a with decision 1 to a");
    assert_eq!(voter.claimed_by(A, last), expected);
    voter.set_voters(2, &[A, B, C], false);
    assert_eq!(voter.claimed_by(A, last), "");
}

#[test]
fn a_promise_brings_the_latest_sound_assignment_unless_the_candidate_has_it() {
    let mut voter = Voter::idle();
    let epoch = epoch_of(1, A);
    for sequence in [3, 2, u64::MAX] {
        voter.hold(epoch, sequence);
    }
    for (sequence, latest) in [(2, " with decision 3"), (3, ""), (4, "")] {
        let effects = voter.receive_claim(A, epoch_of(2, A), Some(Version { epoch, sequence }));
        assert_eq!(effects, format!("write 2a, promise 2a{latest} to a"));
    }
}

#[test]
fn a_voter_writes_the_release_of_its_promise_and_remembers_the_latest_sixteen_others() {
    let mut voter = Voter::idle();
    voter.claimed_by(A, 1);
    assert_eq!(voter.released_by(A, 1), "write 1a released, acknowledge 1a to a");
    voter.hold(epoch_of(2, A), 1);
    for number in 2..18 {
        assert_eq!(voter.released_by(A, number), format!("acknowledge {number}a to a"));
        assert_eq!(voter.elections.owner(&shop()), None);
    }
    voter.released_by(A, 18);
    assert_eq!(voter.elections.owner(&shop()), Some(A));
}
