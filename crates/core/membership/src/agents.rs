//! Trust rules for messages from agents, and delivery of membership changes to agents. See "Agents"
//! in `docs/internals/protocol.md`.
//!
//! An agent may run a modified binary, so it is trusted only about its own state. It does not
//! forward gossip or admit nodes. If it reports that another member may have failed, the receiver
//! only probes that member.

use conduct_model::NodeKey;

use crate::members::Member;
use crate::membership::{Membership, ProbeKind};
use crate::messages::{Body, Delivery, Message, RECORDS_MAX, ShortKey, State, SyncState, Update};

/// Maximum number of concurrent indirect probes on behalf of one agent.
const INDIRECT_PROBES_MAX: usize = 4;
/// Maximum number of concurrent probes that one agent can trigger by reporting members as suspect.
const SUSPICIONS_MAX: usize = 2;
/// When agents report a member as suspect, this node verifies the reports with a probe. This limits
/// how many reporting agents are remembered for one such probe.
const REPORTERS_MAX: usize = 2;

impl Membership {
    pub(crate) fn is_core(&self, key: &NodeKey) -> bool {
        self.members.get(key).is_some_and(|member| member.is_core)
    }

    /// Handles a message from an agent, ignoring anything that agents are not allowed to send. The
    /// match has no wildcard, so each new message type must be classified here.
    pub(crate) fn handle_agent_message(&mut self, from: NodeKey, message: Message) {
        if from == self.me || !self.may_send() || self.is_departing() {
            return;
        }

        let Message { mut header, body } = message;
        if self.handle_recovery_gap(from, header.epoch, &body) {
            return;
        }

        // Only core nodes are trusted to announce a newer voter set or its commit.
        header.epoch = header.epoch.min(self.voters.epoch());
        header.sync_state = SyncState::Written;
        let is_current = |membership: &mut Membership| {
            let is_current =
                membership.is_member() && membership.is_current_generation(from, &header);
            if is_current {
                membership.handle_sender_claim(from, &header);
            }
            is_current
        };

        match body {
            Body::Hello { record, .. } if record.is_core => self.report_invalid(from),
            Body::Hello { cluster, mut record, wants_members } => {
                // An agent that claimed the highest join order would leave none for later core
                // nodes.
                record.join_order = 0;
                self.handle_hello(from, cluster, *record, wants_members);
            }
            Body::HelloRequest => self.send_hello(from),
            Body::VotersRequest => self.send_voters(from),
            Body::Ballot(_) | Body::DownVotes { .. } => self.report_invalid(from),
            // Not reported as invalid: honest agents send some of these as ordinary responses.
            Body::Welcome { .. }
            | Body::Rejected { .. }
            | Body::YouAreDown { .. }
            | Body::YouLostState { .. }
            | Body::DuplicateKey
            | Body::Voters(_)
            | Body::Members { .. }
            | Body::IndirectResult { .. }
            | Body::Departure
            | Body::DepartureStored { .. }
            | Body::QuorumLost => {}
            _ if !is_current(self) => {}
            Body::Probe { seq, wants_probes, updates } => {
                self.handle_agent_updates(from, &updates);
                self.ack_probe(from, seq, wants_probes);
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

    /// Probes a member that an agent suspects of having failed. Agents are untrusted, so the
    /// suspicion counts only if this probe fails too.
    fn check_suspect(&mut self, suspect: ShortKey, agent: NodeKey) {
        let suspect = self.members.find(suspect).filter(|member| member.state.is_live());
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

        if !self.detector.is_probing(&key, ProbeKind::Regular) {
            self.probe(key, ProbeKind::Regular);
        }

        let mut probes = self.detector.probes.iter_mut();
        if let Some(probe) =
            probes.find(|probe| probe.target == key && probe.kind == ProbeKind::Regular)
            && probe.reporters.len() < REPORTERS_MAX
            && !probe.reporters.contains(&agent)
        {
            probe.reporters.push(agent);
        }
    }

    /// Refutes an agent's suspicion that this node has failed, by raising this node's incarnation
    /// number.
    ///
    /// The agent may be malicious. To keep it from exhausting the incarnation numbers, refutations
    /// are rate limited and raise the number by at most one. They also leave the local health score
    /// unchanged, because a worse score would slow down this node's probes.
    fn refute_for_agent(&mut self, agent: NodeKey, suspected: u32) {
        if suspected > self.local_member().incarnation || self.now < self.agents.next_refutation {
            return;
        }

        self.agents.next_refutation = self.now + self.timing.probe_interval;
        let health_score = self.detector.health_score;
        self.refute(Some(agent), suspected);
        self.detector.health_score = health_score;
        // If only the agent knew the new number, it would ignore reports of this node's failure.
        self.gossip();
    }

    /// Tells the voters that this agent's probe of `key` failed. The voters might not notice
    /// otherwise, because they regularly probe only some of the agents.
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

    /// Returns whether to trust a report by the peer `from` that a member is no longer down. True
    /// only if this node is an agent and `from` is the cluster's sole voter.
    ///
    /// A sole voter that loses its disk forgets which members were declared down. It does not trust
    /// agents to remind it, so the agents must adopt its view instead.
    pub(crate) fn may_revoke_verdict(&self, from: Option<NodeKey>) -> bool {
        !self.local_member().is_core
            && from.is_some_and(|from| self.voters().keys.iter().eq([&from]))
    }

    /// Queues a member's state change for the agents. Agents do not forward gossip, so voters
    /// notify each of them directly.
    pub(crate) fn queue_change_for_agents(&mut self, key: NodeKey) {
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

    /// Returns the live agents that are connected to this node.
    pub fn connected_agents(&self) -> impl Iterator<Item = NodeKey> {
        let members = self.members.has_agents().then(|| self.members.iter()).into_iter().flatten();
        let agents = members.filter(|member| !member.is_core && member.state.is_live());
        agents.map(|member| member.key).filter(|key| self.links.is_up(key))
    }
}
