//! Forged messages from a compromised agent, used to test that other nodes do not trust them.

use conduct_model::{Generation, NodeKey, SortedSet, Voters};

use crate::membership::Membership;
use crate::messages::{
    Body, Claim, DownVote, Header, IndirectAck, JOIN_ORDER_MAX, MemberRecord, Message, Rejection,
    ShortKey, State, SyncState, Update, tag,
};
use crate::voters::{Ballot, BallotMessage, BallotStep, FORCED_EPOCHS, KnownVoters};

impl Membership {
    /// Returns one forged membership message of each kind, addressed to `to`. The messages contain
    /// false data about the receiver, the voters and `victim`. The first message claims that the
    /// sending agent is now a core node.
    pub fn forged_messages(&self, to: NodeKey, victim: NodeKey) -> Vec<Message> {
        let (Some(receiver), Some(target)) = (self.members.get(&to), self.members.get(&victim))
        else {
            return Vec::new();
        };

        let own = self.local_member();
        let known = self.voters.known();
        let epoch = known.current.epoch;
        let cluster = known.cluster;
        let header = Header { epoch, sync_state: SyncState::Committed, ..self.header() };
        let as_voter = |jump| KnownVoters {
            cluster,
            current: Voters { epoch: epoch + jump, keys: SortedSet::from([self.me]) },
            previous: None,
        };

        let later = Generation { number: target.generation.number + 1, nonce: 0 };
        let records = vec![
            MemberRecord { generation: later, state: State::Down, ..target.record() },
            MemberRecord { generation: later, address: own.address(), ..target.record() },
            // A clone of the receiver whose nonce wins the tie-break.
            MemberRecord {
                generation: Generation { nonce: 0, ..receiver.generation },
                ..receiver.record()
            },
        ];

        let member = ShortKey::of(&victim);
        let reporter = ShortKey::of(&self.me);
        let Claim { generation, incarnation, .. } = target.claim();
        let states = [State::Leaving, State::Unreachable, State::Down, State::Left];
        let claims =
            states.map(|state| Update::State { member, claim: target.claim().with(state) });
        let updates: Vec<Update> = claims
            .into_iter()
            .chain([Update::Suspicion { member, generation, incarnation, reporter }])
            .chain(records.iter().map(|record| Update::Full(Box::new(record.clone()))))
            .collect();

        let hello =
            |record| Body::Hello { cluster, record: Box::new(record), wants_members: false };
        let rejected = |reason| Body::Rejected {
            generation: receiver.generation.number,
            tag: tag(receiver.generation),
            reason,
        };
        let ballot = |step| {
            let ballot = Ballot { round: 1 << 29, proposer: self.me };
            Body::Ballot(BallotMessage { epoch: epoch + 1, ballot, step })
        };
        let ack = IndirectAck {
            header: Header { claim: target.claim(), tag: tag(target.generation), ..header },
            contact: Some(0),
            requester_is_down: true,
        };
        let next = Generation { number: own.generation.number + 1, ..own.generation };
        let seq = self.detector.last_seq;

        let bodies = [
            hello(MemberRecord { is_core: true, generation: next, ..own.record() }),
            Body::Probe { seq, wants_probes: true, updates: updates.clone() },
            Body::Ack { seq, contact: Some(0), updates: updates.clone() },
            Body::ProbeRequest { seq, target: member },
            Body::IndirectProbe { seq, requester: member, generation },
            Body::IndirectAck { seq, contact: Some(0), requester_is_down: true },
            Body::IndirectResult { seq, ack: Some(ack) },
            Body::Gossip(updates),
            Body::QuorumLost,
            Body::HelloRequest,
            Body::YouAreDown { generation: receiver.generation.number },
            Body::YouAreSuspect { incarnation: receiver.incarnation },
            Body::YouAreSuspect { incarnation: receiver.incarnation + 999 },
            Body::DuplicateKey,
            Body::DepartureStored { generation: receiver.generation.number },
            Body::MembersRequest(vec![member]),
            Body::Compare(self.members.group_hashes()),
            Body::VotersRequest,
            Body::DownVotes {
                pre_votes: vec![(member, generation)],
                votes: vec![DownVote { member, generation, age: u16::MAX }],
            },
            ballot(BallotStep::Prepare),
            ballot(BallotStep::Accept { voters: as_voter(1).current, is_inherited: true }),
            ballot(BallotStep::Promise(None)),
            ballot(BallotStep::Accepted),
            ballot(BallotStep::Declined(None)),
            hello(MemberRecord { join_order: JOIN_ORDER_MAX, ..own.record() }),
            hello(target.record()),
            Body::Welcome { voters: as_voter(1), join_order: 1 },
            Body::Voters(as_voter(FORCED_EPOCHS)),
            Body::Members { records, send_back: u32::MAX },
            rejected(Rejection::Superseded { generation: receiver.generation.number + 1 }),
            rejected(Rejection::Clone),
        ];

        bodies.into_iter().map(|body| Message { header, body }).collect()
    }
}
