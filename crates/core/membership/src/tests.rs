//! Tests of one node. The tests send the messages of its peers. Clusters are tested in the
//! simulator.

mod quorum;

use conduct_model::{Digest, Generation, NodeKey, SortedSet, Span, Time, Voters};

use crate::members::Member;
use crate::membership::{
    AfterWrite, Boot, Effect, Input, Membership, Notice, QuarantineReason, Settings, SyncAttempt,
};
use crate::messages::{
    Body, Claim, DownVote, Header, IndirectAck, MemberRecord, Message, Refusal, ShortKey, State,
    Update, tag,
};
use crate::peers::LinkChange;
use crate::random::Random;
use crate::timing::Timing;
use crate::voters::{Accepted, Ballot, BallotMessage, BallotStep, KnownVoters};

/// When each node of these tests begins.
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

/// The header of a member for which nothing has changed since the start.
fn header(number: u64) -> Header {
    let record = record(number);
    Header {
        claim: record.claim(),
        tag: tag(record.generation),
        epoch: 1,
        members_hash: [0; 4],
        standing: crate::messages::Standing::Written,
        writes: Default::default(),
    }
}

/// A message from the member with this number.
fn message(number: u64, body: Body) -> Input {
    let message = Message { header: header(number), body };
    Input::Message { from: key(number), message }
}

/// The first of these writes is on disk.
fn first_write(effects: Vec<Effect>) -> Input {
    let mut then = effects.into_iter().filter_map(|effect| match effect {
        Effect::Write { then, .. } => then,
        _ => None,
    });
    Input::Written(then.next().expect("one of the effects is a write"))
}

impl Node {
    /// Node 0 of a running cluster, in which all nodes vote.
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

    fn take(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.membership.step(self.now, input, &mut effects);
        effects
    }

    /// Handles a message from the member with this number. Returns the responses to it, and all
    /// notices.
    fn receive(&mut self, number: u64, body: Body) -> (Vec<Body>, Vec<Notice>) {
        let from = key(number);
        let (mut responses, mut notices) = (Vec::new(), Vec::new());
        for effect in self.take(message(number, body)) {
            match effect {
                Effect::Send { to, message, .. } if to == from => responses.push(message.body),
                Effect::Notice(notice) => notices.push(notice),
                _ => {}
            }
        }
        (responses, notices)
    }

    /// Lets time pass while node 1 acks every probe. Returns all other effects.
    fn run(&mut self, span: Span) -> Vec<Effect> {
        let (end, mut others) = (self.now + span, Vec::new());
        while self.now < end {
            self.now += Span::millis(50);
            for effect in self.take(Input::Timer) {
                match effect {
                    Effect::Send { to, message, .. } if to == key(1) => {
                        if let Body::Probe { seq, .. } = message.body {
                            let (contact, updates) = (None, Vec::new());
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
fn a_vote_against_a_lost_member_is_cast_however_many_writes_wait_for_the_disk() {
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
    node.run(Timing::LAN.down_after + Span::millis(200));
    let pre_vote = Body::DownVotes { pre_votes: vec![(lost, 1)], votes: Vec::new() };
    let written = node.take(message(1, pre_vote));
    let sent = node.take(first_write(written));
    let is_vote = |effect: &Effect| {
        matches!(effect, Effect::Send { message, .. }
            if matches!(&message.body, Body::DownVotes { votes, .. } if votes.len() == 1))
    };
    assert!(sent.iter().any(is_vote), "{sent:?}");
}

#[test]
fn a_voter_waits_for_a_restart_as_long_as_it_is_asked_to_and_never_after_its_vote() {
    use crate::RestartAnswer::{Abstains, Down, Waits};
    let (mut node, lost) = (Node::settled(3), ShortKey::of(&key(2)));
    let claim = Claim { state: State::Unreachable, ..record(2).claim() };
    node.receive(1, Body::Gossip(vec![Update::State { member: lost, claim }]));
    let ask = |node: &mut Node, epoch| node.membership.await_restart(node.now, &key(2), epoch);
    let pre_vote = || message(1, Body::DownVotes { pre_votes: vec![(lost, 1)], votes: Vec::new() });
    assert_eq!(ask(&mut node, 2), Abstains);
    for _ in 0..4 {
        assert_eq!(ask(&mut node, 1), Waits);
        node.run(Span::secs(14));
        // With its own pre-vote, this one would make it vote.
        node.take(pre_vote());
    }
    assert_eq!(ask(&mut node, 1), Waits);
    node.run(Span::secs(16));
    let written = node.take(pre_vote());
    assert_eq!(ask(&mut node, 1), Abstains);
    node.take(first_write(written));
    assert_eq!(ask(&mut node, 1), Down);
}

#[test]
fn a_node_that_leaves_quarantine_is_healthy_again_and_notices_failures_as_fast_as_before() {
    let mut node = Node::settled(1);
    node.membership.quarantine(QuarantineReason::ContactLost);
    (0..8).for_each(|_| node.membership.detector.raise_health_score());
    node.run(Span::secs(2));
    assert!(!node.membership.is_quarantined());
    assert_eq!(node.membership.detector.health_score, 0);
}

#[test]
fn a_node_that_waited_for_its_admission_once_may_wait_again() {
    let mut node = Node::settled(3);
    for _ in 0..2 {
        // A quorum declared its generation down, so it joins again with the next one.
        let generation = node.membership.generation().number;
        node.take(message(1, Body::YouAreDown { generation }));
        let written = node.take(message(2, Body::YouAreDown { generation }));
        node.take(first_write(written));
        let own = node.membership.generation();
        let (generation, tag, why) = (own.number, tag(own), Refusal::Lingering);
        let effects = node.take(message(1, Body::Refused { generation, tag, why }));
        let is_refused = |effect: &Effect| matches!(effect, Effect::Refused(_));
        assert!(!effects.iter().any(is_refused), "{effects:?}");

        let current = node.membership.voters().clone();
        let voters = KnownVoters { cluster: 1, current, previous: None };
        node.receive(1, Body::Welcome { voters, join_order: 1 });
        assert!(node.membership.is_member());
        node.now += Span::secs(20);
    }
}

/// Messages of a broken or malicious member, about itself or node 2, with impossible numbers.
fn impossible_messages() -> Vec<(&'static str, Body)> {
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
    let (member, mut claim) = (ShortKey::of(&key(2)), record(2).claim());
    (claim.incarnation, claim.state) = (u32::MAX, State::Unreachable);
    let mut own = record(4);
    own.generation.number = u64::MAX;
    vec![
        ("a generation", full(changed(&|it| it.generation.number = u64::MAX))),
        ("a generation far ahead", full(changed(&|it| it.generation.number = 1 << 30))),
        ("an incarnation", full(changed(&|it| it.incarnation = u32::MAX))),
        ("a place in the order", full(changed(&|it| it.join_order = u32::MAX))),
        ("a claim", Body::Gossip(vec![Update::State { member, claim }])),
        (
            "its own generation",
            Body::Hello { cluster: 1, record: Box::new(own), wants_members: false },
        ),
        ("an epoch", known(voters(u64::MAX), None)),
        ("an epoch before", known(voters(u64::MAX - 1), Some(voters(u64::MAX)))),
        ("an epoch far ahead", known(voters(1 << 40), None)),
        ("a ballot", ballot(u32::MAX, BallotStep::Prepare)),
        ("a promised ballot", ballot(1, BallotStep::Declined(Some(highest)))),
        ("an incarnation of the node itself", Body::YouAreSuspect { incarnation: u32::MAX }),
    ]
}

#[test]
fn a_number_beyond_its_limit_changes_nothing_and_the_notice_names_its_sender() {
    for (what, body) in impossible_messages() {
        let mut node = Node::settled(5);
        let records = |node: &Node| -> Vec<MemberRecord> {
            node.membership.members().map(Member::record).collect()
        };
        let (members, voters) = (records(&node), node.membership.voters().clone());
        let (_, notices) = node.receive(4, body);
        assert_eq!(notices, [Notice::Distrusted(key(4))], "{what}");
        assert_eq!(records(&node), members, "{what}");
        assert_eq!(*node.membership.voters(), voters, "{what}");
    }
}

#[test]
fn a_node_is_admitted_unless_another_node_may_run_with_its_key() {
    use Refusal::{Clone, Lingering, OtherCluster, Superseded};
    let superseded = Superseded { generation: 1 };
    let (here, elsewhere) = (2, 77);
    for (cluster, generation, nonce, address, refusal) in [
        (1, 1, 3 << 48, here, None),
        (1, 2, 9 << 48, here, None),
        (0, 2, 9 << 48, here, None),
        (8, 2, 9 << 48, here, Some(OtherCluster)),
        // Its disk is a copy, and the original still runs.
        (1, 1, 9 << 48, elsewhere, Some(Clone)),
        (1, 2, 9 << 48, elsewhere, Some(Lingering)),
        // Its disk forgot that it had this generation.
        (1, 1, 9 << 48, here, Some(superseded)),
    ] {
        let mut node = Node::settled(5);
        let mut record = record(2);
        record.generation = Generation { number: generation, nonce };
        record.address.set_ip([10, 0, 0, address].into());
        let hello = Body::Hello { cluster, record: Box::new(record), wants_members: true };
        let (responses, _) = node.receive(2, hello);
        let refused = responses.iter().find_map(|response| match response {
            Body::Refused { why, .. } => Some(*why),
            _ => None,
        });
        let is_welcome = |response: &Body| matches!(response, Body::Welcome { .. });
        let welcome = responses.iter().any(is_welcome);
        assert_eq!((refused, welcome), (refusal, refusal.is_none()));
    }
}

#[test]
fn no_sequence_of_inputs_crashes_a_node_or_makes_its_generation_fall() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut node = Node::settled(4);
        let mut own = (1, 0);
        let (mut written, mut pulls) = (Vec::new(), Vec::new());
        for _ in 0..400 {
            node.now += Span::millis(random.next() % 16 * (random.next() % 200));
            let input = match random.next() % 12 {
                0 | 1 => Input::Timer,
                2 => written.pop().map_or(Input::Timer, Input::Written),
                3 => pulls.pop().unwrap_or(Input::Timer),
                4 => any_link(&mut random),
                _ => any_message(&mut random),
            };
            for effect in node.take(input) {
                match effect {
                    Effect::Write { then, .. } => written.extend::<Option<AfterWrite>>(then),
                    Effect::PullState { attempt, from } => {
                        let attempt: SyncAttempt = attempt;
                        pulls.push(Input::StatePulled { attempt, from });
                    }
                    _ => {}
                }
            }
            let member = node.membership.own();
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

/// Mostly small, now and then near a bound.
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
    let (seq, contact) = ((random.next() % 64) as u16, Some((random.next() % 5_000) as u16));
    let (member, other) = (key(random.next() % 7), key(random.next() % 7));
    let (short, generation) = (ShortKey::of(&member), any_number(random));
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
            let why = [Refusal::Superseded { generation }, Refusal::Lingering, Refusal::NoCluster];
            Body::Refused { generation: 1, tag: [0, 1], why: why[(random.next() % 3) as usize] }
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
