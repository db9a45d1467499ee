//! What members believe of an agent, and how agents learn of other members. See "Agents" in
//! `docs/protocol.md`.
//!
//! An agent may run a changed program. So it is believed only about itself, passes nothing on, and
//! admits nobody. Its suspicions only make a node probe the suspect.

use conduct_model::NodeKey;

use crate::members::Member;
use crate::membership::{Membership, Purpose};
use crate::messages::{Body, Delivery, Message, RECORDS_MAX, ShortKey, Standing, State, Update};

/// A node makes at most this many indirect probes for one agent at one moment.
const INDIRECT_PROBES_MAX: usize = 4;
/// A node makes at most this many probes at one moment because of the suspicions of one agent.
const SUSPICIONS_MAX: usize = 2;
/// A probe remembers at most this many agents that suspect its target.
const REPORTERS_MAX: usize = 2;

impl Membership {
    pub(crate) fn is_core(&self, key: &NodeKey) -> bool {
        self.members.get(key).is_some_and(|member| member.is_core)
    }

    /// Handles the part of a message that an agent may send. The match has no wildcard, so that a
    /// new message needs a decision here.
    pub(crate) fn handle_agent_message(&mut self, from: NodeKey, message: Message) {
        if from == self.me || !self.may_send() {
            return;
        }
        let Message { mut header, body } = message;
        if self.bridge_recovery(from, header.epoch) {
            return;
        }
        // Only core nodes tell that there are later voters, or that those are committed.
        header.epoch = header.epoch.min(self.voters.epoch());
        header.standing = Standing::Written;
        let is_current = |it: &mut Membership| {
            let is_current = it.is_member() && it.is_current_generation(from, &header);
            if is_current {
                it.handle_claim_of_sender(from, &header);
            }
            is_current
        };
        match body {
            Body::Hello { record, .. } if record.is_core => self.report_invalid(from),
            Body::Hello { cluster, mut record, wants_members } => {
                // With the last place, it would leave none for the core nodes that join later.
                record.join_order = 0;
                self.handle_hello(from, cluster, *record, wants_members);
            }
            Body::HelloRequest => self.send_hello(from),
            Body::VotersRequest => self.send_voters(from),
            Body::Ballot(_) | Body::DownVotes { .. } => self.report_invalid(from),
            // An honest agent sends some of these, because it answers as every node does.
            Body::Welcome { .. }
            | Body::Refused { .. }
            | Body::YouAreDown { .. }
            | Body::YouForgot { .. }
            | Body::KeyUsedTwice
            | Body::Voters(_)
            | Body::Members { .. }
            | Body::IndirectResult { .. }
            | Body::QuorumLost => {}
            _ if !is_current(self) => {}
            Body::Probe { seq, wants_probes, updates } => {
                self.handle_agent_updates(from, &updates);
                self.answer_probe(from, seq, wants_probes);
            }
            Body::Ack { seq, updates, .. } => {
                self.handle_agent_updates(from, &updates);
                self.handle_ack(from, seq, header.epoch, None);
            }
            Body::Gossip(updates) => self.handle_agent_updates(from, &updates),
            Body::YouAreSuspect { incarnation } => self.refute_for_agent(from, incarnation),
            Body::ProbeRequest { seq, target } => {
                let probes = self.detector.indirect_probes.iter();
                if probes.filter(|probe| probe.requester == from).count() < INDIRECT_PROBES_MAX {
                    self.handle_probe_request(from, seq, target);
                }
            }
            body @ (Body::IndirectProbe { .. }
            | Body::IndirectAck { .. }
            | Body::MembersRequest(_)
            | Body::Compare(_)) => self.handle_member_message(from, header, body),
        }
    }

    fn handle_agent_updates(&mut self, from: NodeKey, updates: &[Update]) {
        for update in updates {
            match *update {
                Update::State { member, claim } if member == ShortKey::of(&from) => {
                    self.handle_claim(Some(from), from, claim);
                }
                Update::Suspicion { member, .. } => self.check_suspect(member, from),
                Update::State { .. } | Update::Full(_) => {}
            }
        }
    }

    /// Probes a member that an agent suspects. The agent counts as a reporter only once that probe
    /// has failed.
    fn check_suspect(&mut self, suspect: ShortKey, agent: NodeKey) {
        let suspect = self.members.find(suspect).filter(|member| member.state.is_present());
        let Some(key) = suspect.map(|member| member.key).filter(|key| *key != self.me) else {
            return;
        };
        if self.is_own_suspect(&key) {
            return self.suspect(key, agent);
        }
        let probes = self.detector.probes.iter();
        if probes.filter(|probe| probe.reporters.contains(&agent)).count() >= SUSPICIONS_MAX {
            return;
        }
        if !self.detector.is_probing(&key, Purpose::Regular) {
            self.probe(key, Purpose::Regular);
        }
        let mut probes = self.detector.probes.iter_mut();
        if let Some(probe) = probes.find(|it| it.target == key && it.purpose == Purpose::Regular)
            && probe.reporters.len() < REPORTERS_MAX
            && !probe.reporters.contains(&agent)
        {
            probe.reporters.push(agent);
        }
    }

    /// The agent counts this node as alive again only with a higher incarnation. It gets one step at
    /// a time, and seldom, so it cannot use up the numbers or slow down this node's probes.
    fn refute_for_agent(&mut self, agent: NodeKey, suspected: u32) {
        if suspected > self.own().incarnation || self.now < self.agents.next_refutation {
            return;
        }
        self.agents.next_refutation = self.now + self.timing.probe_every;
        let health_score = self.detector.health_score;
        self.refute(Some(agent), suspected);
        self.detector.health_score = health_score;
    }

    /// This agent's own probe of a member failed. The voters probe only some of the agents by
    /// themselves.
    pub(crate) fn report_suspect_to_voters(&mut self, key: NodeKey) {
        let Some(claim) = self.members.get(&key).map(Member::claim) else {
            return;
        };
        let update = Update::Suspicion {
            member: ShortKey::of(&key),
            generation: claim.generation,
            incarnation: claim.incarnation,
            reporter: ShortKey::of(&self.me),
        };
        for voter in self.other_voters().into_iter().filter(|voter| *voter != key) {
            self.send(voter, Delivery::Datagram, Body::Gossip(vec![update.clone()]));
        }
    }

    /// An agent lets the only voter take a verdict back. That voter may have lost its disk, and nobody
    /// believes the agent that still knows the verdict.
    pub(crate) fn is_told_by_only_voter(&self, from: Option<NodeKey>) -> bool {
        !self.own().is_core && from.is_some_and(|from| self.voters().keys.iter().eq([&from]))
    }

    /// The state of a member changed. No agent passes that on, so the voters send it to all of them.
    pub(crate) fn note_change_for_agents(&mut self, key: NodeKey) {
        if self.is_voter() && self.members.has_agents() {
            self.agents.changed.insert(key);
        }
    }

    pub(crate) fn send_changes_to_agents(&mut self) {
        let changed = std::mem::take(&mut self.agents.changed);
        let members = changed.iter().filter_map(|key| self.members.get(key));
        let members = members.filter(|member| member.state != State::Remembered);
        let records: Vec<_> = members.map(Member::record).collect();
        for records in records.chunks(RECORDS_MAX) {
            for agent in self.connected_agents().collect::<Vec<_>>() {
                let body = Body::Members { records: records.to_vec(), send_back: 0 };
                self.send(agent, Delivery::Stream, body);
            }
        }
    }

    /// The agents that are present, and have a connection to this node.
    pub fn connected_agents(&self) -> impl Iterator<Item = NodeKey> {
        let members = self.members.has_agents().then(|| self.members.iter()).into_iter().flatten();
        let agents = members.filter(|member| !member.is_core && member.state.is_present());
        agents.map(|member| member.key).filter(|key| self.links.is_up(key))
    }
}
