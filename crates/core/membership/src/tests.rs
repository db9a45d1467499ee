//! Single-node tests with scripted peer messages. Whole clusters are tested in the simulator.

mod quorum;

use conduct_model::{Digest, Generation, NodeKey, SortedSet, Time, TimeSpan, Voters};

use crate::members::Member;
use crate::membership::{
    AfterWrite, Boot, Effect, Input, Membership, Notice, QuarantineReason, Settings, SyncAttempt,
};
use crate::messages::{
    Body, Claim, DownVote, Header, IndirectAck, MemberRecord, Message, Rejection, ShortKey, State,
    Update, tag,
};
use crate::peers::LinkChange;
use crate::random::Random;
use crate::timing::Timing;
use crate::voters::{Accepted, Ballot, BallotMessage, BallotStep, FORCED_EPOCHS, KnownVoters};

/// Start time of every test node.
const START: Time = Time::from_millis(10_000);

struct Node {
    membership: Membership,
    now: Time,
}

fn key(number: u64) -> NodeKey {
    NodeKey::from_digest(Digest::of(&number.to_be_bytes()))
}

fn record(number: u64) -> MemberRecord {
    let nonce = (number + 1) << 48;
    MemberRecord {
        zone: 0,
        key: key(number),
        generation: Generation { number: 1, nonce },
        incarnation: 0,
        state: State::Alive,
        join_order: 3,
        address: std::net::SocketAddr::from(([10, 0, 0, number as u8], 9004)),
        is_core: true,
    }
}

/// Returns the message header of member `number` in its initial state.
fn header(number: u64) -> Header {
    let record = record(number);
    Header {
        claim: record.claim(),
        tag: tag(record.generation),
        epoch: 1,
        members_hash: [0; 4],
        sync_state: crate::messages::SyncState::Written,
        writes: Default::default(),
    }
}

/// Returns an input that delivers `body` from member `number`.
fn message(number: u64, body: Body) -> Input {
    let message = Message { header: header(number), body };
    Input::Message { from: key(number), message }
}

/// Finds the first disk write in `effects` that has a follow-up action, and returns the input that
/// reports the write as persisted.
fn first_write(effects: Vec<Effect>) -> Input {
    let mut then = effects.into_iter().filter_map(|effect| match effect {
        Effect::Write { then, .. } => then,
        _ => None,
    });
    Input::Written(then.next().expect("one of the effects is a write"))
}

impl Node {
    /// Creates node 0 of a running cluster of `count` voters.
    fn settled(count: u64) -> Node {
        let mut own = record(0);
        own.generation.nonce = 0;
        let settings = Settings {
            key: own.key,
            address: own.address,
            is_core: true,
            zone: 0,
            timing: Timing::LAN,
            seeds: Vec::new(),
            nonce: 0,
            random_seed: 1,
            update_bytes_max: 600,
        };

        let now = START;
        let members = (0..count).map(|number| Member::from(&record(number)));
        let boot = Boot::Settled(members.collect());
        let membership = Membership::new(&settings, boot, now, &mut Vec::new());
        Node { membership, now }
    }

    fn step(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.membership.step(self.now, input, &mut effects);
        effects
    }

    /// Delivers a message from member `number` to the test node. Returns the node's responses to
    /// that member, and all diagnostic notices.
    fn receive(&mut self, number: u64, body: Body) -> (Vec<Body>, Vec<Notice>) {
        let from = key(number);
        let mut responses = Vec::new();
        let mut notices = Vec::new();
        for effect in self.step(message(number, body)) {
            match effect {
                Effect::Send { to, message, .. } if to == from => responses.push(message.body),
                Effect::Notice(notice) => notices.push(notice),
                _ => {}
            }
        }
        (responses, notices)
    }

    /// Advances the clock while node 1 acks every probe. Returns the effects that the test node's
    /// timers produced, except messages to node 1.
    fn run(&mut self, duration: TimeSpan) -> Vec<Effect> {
        let end = self.now + duration;
        let mut others = Vec::new();
        while self.now < end {
            self.now += TimeSpan::millis(50);
            for effect in self.step(Input::Timer) {
                match effect {
                    Effect::Send { to, message, .. } if to == key(1) => {
                        if let Body::Probe { seq, .. } = message.body {
                            let contact = None;
                            let updates = Vec::new();
                            let body = Body::Ack { seq, contact, updates };
                            self.receive(1, body);
                        }
                    }
                    effect => others.push(effect),
                }
            }
        }
        others
    }
}

#[test]
fn down_vote_is_cast_despite_write_backlog() {
    let mut node = Node::settled(3);
    let ballot = |round| Ballot { round, proposer: key(1) };
    for round in 1..2_000 {
        let step = BallotStep::Prepare;
        node.receive(1, Body::Ballot(BallotMessage { epoch: 2, ballot: ballot(round), step }));
    }

    let lost = ShortKey::of(&key(2));
    let claim = Claim { state: State::Unreachable, ..record(2).claim() };
    let update = Update::State { member: lost, claim };
    node.receive(1, Body::Gossip(vec![update]));
    node.run(Timing::LAN.down_timeout + TimeSpan::millis(200));

    let pre_vote = Body::DownVotes { pre_votes: vec![(lost, 1)], votes: Vec::new() };
    let written = node.step(message(1, pre_vote));
    let sent = node.step(first_write(written));

    let is_vote = |effect: &Effect| {
        matches!(effect, Effect::Send { message, .. }
            if matches!(&message.body, Body::DownVotes { votes, .. } if votes.len() == 1))
    };
    assert!(sent.iter().any(is_vote), "{sent:?}");
}

#[test]
fn voter_extends_restart_grace_period_until_it_has_voted() {
    use crate::RestartResponse::{Abstains, Down, Waits};
    let mut node = Node::settled(3);
    let lost = ShortKey::of(&key(2));
    let claim = Claim { state: State::Unreachable, ..record(2).claim() };
    node.receive(1, Body::Gossip(vec![Update::State { member: lost, claim }]));
    let request_wait =
        |node: &mut Node, epoch| node.membership.await_restart(node.now, &key(2), epoch);
    let pre_vote = || message(1, Body::DownVotes { pre_votes: vec![(lost, 1)], votes: Vec::new() });

    assert_eq!(request_wait(&mut node, 2), Abstains);
    for _ in 0..4 {
        assert_eq!(request_wait(&mut node, 1), Waits);
        node.run(TimeSpan::secs(14));
        // If the node had its own pre-vote, this one would trigger its vote.
        node.step(pre_vote());
    }

    assert_eq!(request_wait(&mut node, 1), Waits);
    node.run(TimeSpan::secs(16));
    let written = node.step(pre_vote());
    assert_eq!(request_wait(&mut node, 1), Abstains);
    node.step(first_write(written));
    assert_eq!(request_wait(&mut node, 1), Down);
}

#[test]
fn leaving_quarantine_resets_health_score() {
    let mut node = Node::settled(1);
    node.membership.quarantine(QuarantineReason::ContactLost);
    (0..8).for_each(|_| node.membership.detector.raise_health_score());
    node.run(TimeSpan::secs(2));
    assert!(!node.membership.is_quarantined());
    assert_eq!(node.membership.detector.health_score, 0);
}

#[test]
fn nodes_that_suspect_each_other_do_not_amplify_their_messages() {
    let mut node = Node::settled(3);
    node.membership.suspect(key(1), key(0));
    let notifications = |node: &mut Node| {
        let responses =
            (0..100).flat_map(|_| node.receive(1, Body::YouAreSuspect { incarnation: 0 }).0);
        responses.filter(|body| matches!(body, Body::YouAreSuspect { .. })).count()
    };
    assert_eq!(notifications(&mut node), 1);

    // The notification may have been lost.
    node.now += Timing::LAN.gossip_interval;
    assert_eq!(notifications(&mut node), 1);
}

#[test]
fn a_forced_voter_set_from_an_agent_is_not_requested_again() {
    let mut node = Node::settled(3);
    let epoch = 1 + FORCED_EPOCHS;
    let mut requests = |body| {
        let message = Message { header: Header { epoch, ..header(7) }, body };
        let effects = node.step(Input::AgentMessage { from: key(7), message });
        effects.iter().any(|effect| {
            matches!(effect, Effect::Send { message, .. } if matches!(message.body, Body::VotersRequest))
        })
    };
    assert!(requests(Body::Gossip(Vec::new())));
    assert!(!requests(Body::Voters(KnownVoters::default())));
}

#[test]
fn linger_timeout_resets_after_admission() {
    let mut node = Node::settled(3);
    for _ in 0..2 {
        // A quorum declares the node down, so it rejoins with a new generation.
        let generation = node.membership.generation().number;
        node.step(message(1, Body::YouAreDown { generation }));
        let written = node.step(message(2, Body::YouAreDown { generation }));
        node.step(first_write(written));

        let own = node.membership.generation();
        let generation = own.number;
        let tag = tag(own);
        let reason = Rejection::Lingering;
        let effects = node.step(message(1, Body::Rejected { generation, tag, reason }));
        let is_rejected = |effect: &Effect| matches!(effect, Effect::Rejected(_));
        assert!(!effects.iter().any(is_rejected), "{effects:?}");

        let current = node.membership.voters().clone();
        let voters = KnownVoters { cluster: 1, current, previous: None };
        node.receive(1, Body::Welcome { voters, join_order: 1 });
        assert!(node.membership.is_member());
        node.now += TimeSpan::secs(20);
    }
}

/// Returns test messages with out-of-range values, each with a label. They simulate a faulty or
/// malicious member that reports on itself or on node 2.
fn invalid_messages() -> Vec<(&'static str, Body)> {
    let voters = |epoch| {
        let keys = (0..5).map(key).collect();
        Voters { epoch, keys }
    };
    let known = |current, previous| Body::Voters(KnownVoters { cluster: 1, current, previous });
    let changed = |change: &dyn Fn(&mut MemberRecord)| {
        let mut record = record(2);
        change(&mut record);
        record
    };
    let full = |record| Body::Gossip(vec![Update::Full(Box::new(record))]);
    let ballot = |round, step| {
        let proposer = key(4);
        let ballot = Ballot { round, proposer };
        Body::Ballot(BallotMessage { epoch: 2, ballot, step })
    };
    let highest = Ballot { round: u32::MAX, proposer: key(4) };
    let member = ShortKey::of(&key(2));
    let mut claim = record(2).claim();
    claim.incarnation = u32::MAX;
    claim.state = State::Unreachable;
    let mut own = record(4);
    own.generation.number = u64::MAX;

    vec![
        ("a generation", full(changed(&|record| record.generation.number = u64::MAX))),
        ("a generation far ahead", full(changed(&|record| record.generation.number = 1 << 30))),
        ("an incarnation", full(changed(&|record| record.incarnation = u32::MAX))),
        ("a join order", full(changed(&|record| record.join_order = u32::MAX))),
        ("a claim", Body::Gossip(vec![Update::State { member, claim }])),
        (
            "the sender's generation",
            Body::Hello { cluster: 1, record: Box::new(own), wants_members: false },
        ),
        ("an epoch", known(voters(u64::MAX), None)),
        ("a previous epoch", known(voters(u64::MAX - 1), Some(voters(u64::MAX)))),
        ("an epoch far ahead", known(voters(1 << 40), None)),
        ("a ballot", ballot(u32::MAX, BallotStep::Prepare)),
        ("a promised ballot", ballot(1, BallotStep::Declined(Some(highest)))),
        ("the receiver's incarnation", Body::YouAreSuspect { incarnation: u32::MAX }),
    ]
}

#[test]
fn out_of_range_value_is_ignored_and_sender_is_reported() {
    for (label, body) in invalid_messages() {
        let mut node = Node::settled(5);
        let records = |node: &Node| -> Vec<MemberRecord> {
            node.membership.members().map(Member::record).collect()
        };
        let members = records(&node);
        let voters = node.membership.voters().clone();

        let (_, notices) = node.receive(4, body);
        assert_eq!(notices, [Notice::Distrusted(key(4))], "{label}");
        assert_eq!(records(&node), members, "{label}");
        assert_eq!(*node.membership.voters(), voters, "{label}");
    }
}

#[test]
fn node_is_admitted_unless_its_key_may_be_in_use() {
    use Rejection::{Clone, Lingering, OtherCluster, Superseded};
    let superseded = Superseded { generation: 1 };
    let here = 2;
    let elsewhere = 77;
    for (cluster, generation, nonce, address, rejection) in [
        (1, 1, 3 << 48, here, None),
        (1, 2, 9 << 48, here, None),
        (0, 2, 9 << 48, here, None),
        (8, 2, 9 << 48, here, Some(OtherCluster)),
        // The disk was cloned from a node that is still running.
        (1, 1, 9 << 48, elsewhere, Some(Clone)),
        (1, 2, 9 << 48, elsewhere, Some(Lingering)),
        // The disk is stale, so the node reuses a generation number.
        (1, 1, 9 << 48, here, Some(superseded)),
    ] {
        let mut node = Node::settled(5);
        let mut record = record(2);
        record.generation = Generation { number: generation, nonce };
        record.address.set_ip([10, 0, 0, address].into());

        let hello = Body::Hello { cluster, record: Box::new(record), wants_members: true };
        let (responses, _) = node.receive(2, hello);

        let rejected = responses.iter().find_map(|response| match response {
            Body::Rejected { reason, .. } => Some(*reason),
            _ => None,
        });
        let is_welcome = |response: &Body| matches!(response, Body::Welcome { .. });
        let welcome = responses.iter().any(is_welcome);
        assert_eq!((rejected, welcome), (rejection, rejection.is_none()));
    }
}

#[test]
fn random_inputs_never_panic_or_decrease_generation() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut node = Node::settled(4);
        let mut own = (1, 0);
        let mut written = Vec::new();
        let mut pulls = Vec::new();
        for _ in 0..400 {
            node.now += TimeSpan::millis(random.next() % 16 * (random.next() % 200));
            let input = match random.next() % 12 {
                0 | 1 => Input::Timer,
                2 => written.pop().map_or(Input::Timer, Input::Written),
                3 => pulls.pop().unwrap_or(Input::Timer),
                4 => any_link(&mut random),
                _ => any_message(&mut random),
            };
            for effect in node.step(input) {
                match effect {
                    Effect::Write { then, .. } => written.extend::<Option<AfterWrite>>(then),
                    Effect::PullState { attempt, from } => {
                        let attempt: SyncAttempt = attempt;
                        pulls.push(Input::StatePulled { attempt, from });
                    }
                    _ => {}
                }
            }

            let member = node.membership.local_member();
            let now = (member.generation.number, member.incarnation);
            assert!(now >= own, "{now:?} after {own:?}");
            own = now;
            assert!(node.membership.members.len() <= 8);
        }
    }
}

fn any_link(random: &mut Random) -> Input {
    use LinkChange::{Connected, Connecting, Lost, PortClosed};
    Input::Link {
        peer: key(random.next() % 7),
        change: [Connected, Connecting, Lost, PortClosed][(random.next() % 4) as usize],
    }
}

/// Returns a random number that is usually small and occasionally near a limit.
fn any_number(random: &mut Random) -> u64 {
    let bounds = [1 << 20, 1 << 30, 1 << 48, u64::from(u32::MAX), u64::MAX];
    match random.next() % 16 {
        0 => bounds[(random.next() % 5) as usize].wrapping_add(random.next() % 5).wrapping_sub(2),
        small => small % 4,
    }
}

fn any_record(random: &mut Random) -> MemberRecord {
    let mut record = record(random.next() % 7);
    record.generation.number = any_number(random);
    record.generation.nonce ^= random.next() % 2;
    record.incarnation = any_number(random) as u32;
    record.join_order = any_number(random) as u32;
    record.state = any_state(random);
    record
}

fn any_state(random: &mut Random) -> State {
    use State::{
        Alive, Down, Joining, Leaving, Left, Remembered, Restarting, Suspect, Unreachable,
    };
    let states =
        [Remembered, Joining, Alive, Leaving, Suspect, Unreachable, Restarting, Down, Left];
    states[(random.next() % 9) as usize]
}

fn any_voters(random: &mut Random) -> Voters {
    let keys: SortedSet<NodeKey> = (0..random.next() % 7).map(key).collect();
    let epoch = any_number(random);
    Voters { epoch, keys }
}

fn any_message(random: &mut Random) -> Input {
    let from = random.next() % 7;
    let mut header = header(from);
    if random.next().is_multiple_of(4) {
        header.claim = any_record(random).claim();
        header.epoch = any_number(random);
    }

    let seq = (random.next() % 64) as u16;
    let contact = Some((random.next() % 5_000) as u16);
    let member = key(random.next() % 7);
    let other = key(random.next() % 7);
    let short = ShortKey::of(&member);
    let generation = any_number(random);
    let incarnation = any_number(random) as u32;
    let updates = vec![
        Update::Full(Box::new(any_record(random))),
        Update::State { member: short, claim: any_record(random).claim() },
        Update::Suspicion {
            member: short,
            generation,
            incarnation,
            reporter: ShortKey::of(&other),
        },
    ];
    let ballot = Ballot {
        round: any_number(random) as u32,
        proposer: [key(from), other][(random.next() % 2) as usize],
    };
    let voters = any_voters(random);
    let known = KnownVoters {
        cluster: 1,
        current: voters.clone(),
        previous: random.next().is_multiple_of(2).then(|| any_voters(random)),
    };
    let requester_is_down = random.next().is_multiple_of(4);

    let body = match random.next() % 20 {
        0 => Body::Probe { seq, wants_probes: true, updates },
        1 | 2 => Body::Ack { seq, contact, updates },
        3 => Body::ProbeRequest { seq, target: short },
        4 => Body::IndirectProbe { seq, requester: short, generation },
        5 => Body::IndirectAck { seq, contact, requester_is_down },
        6 => {
            let ack = Some(IndirectAck { header, contact, requester_is_down });
            Body::IndirectResult { seq, ack }
        }
        7 => Body::Gossip(updates),
        8 => Body::Hello {
            cluster: random.next() % 2,
            record: Box::new(any_record(random)),
            wants_members: true,
        },
        9 => Body::Welcome { voters: known, join_order: incarnation },
        10 => {
            let reasons =
                [Rejection::Superseded { generation }, Rejection::Lingering, Rejection::NoCluster];
            Body::Rejected {
                generation: 1,
                tag: [0, 1],
                reason: reasons[(random.next() % 3) as usize],
            }
        }
        11 => Body::YouAreDown { generation },
        12 => Body::YouAreSuspect { incarnation },
        13 => Body::Compare(vec![[0; 4]; 32]),
        14 => Body::Members { records: vec![any_record(random)], send_back: incarnation },
        15 => Body::Voters(known),
        16 => Body::DownVotes {
            pre_votes: vec![(short, generation)],
            votes: vec![DownVote { member: short, generation, age: seq * 100 }],
        },
        _ => {
            let accepted = Accepted { ballot, voters: voters.clone() };
            let steps = [
                BallotStep::Prepare,
                BallotStep::Promise(Some(accepted)),
                BallotStep::Accept { voters, is_inherited: false },
                BallotStep::Accepted,
                BallotStep::Declined(Some(ballot)),
            ];
            Body::Ballot(BallotMessage {
                epoch: 2,
                ballot,
                step: steps[(random.next() % 5) as usize].clone(),
            })
        }
    };

    Input::Message { from: key(from), message: Message { header, body } }
}
