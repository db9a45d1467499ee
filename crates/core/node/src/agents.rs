//! Handling of agents, which are untrusted nodes that only run instances. See "Agents" in
//! `docs/internals/protocol.md`.
//!
//! An agent never writes or relays replicated records. It sends its status reports to a voter,
//! which validates them and writes them under the voter's own identity. As a result, no version
//! vector, timestamp or record deletion ever originates from an agent.

use std::mem::take;

use conduct_membership::Input as MembershipInput;
use conduct_model::runtime::Hardware;
use conduct_model::{InstanceId, NodeKey, ProjectName, Resources, SortedSet, SpecId};
use conduct_scheduler::{
    CopyState, InstanceReport, Offer, ReportedInstance, SchedulerMessage, Update,
};
use conduct_state::{Draft, NodeRecordKind, Rank, RecordKey, codec};
use serde::Serialize;

use crate::cluster::{ArchivePage, NodeReport, NodeType, PAGES};
use crate::event::EventKind;
use crate::messages::{Message, Report};
use crate::node::{Node, ReportState};
use crate::shared::{Shared, is_live_status, rendezvous_hash};

/// Maximum encoded size of the status that an agent may report for one instance, not counting
/// endpoints. The scheduler copies this data into its commands to other nodes, so without a limit
/// an agent could inflate those commands.
const INSTANCE_BYTES_MAX: usize = 512;
const ENDPOINT_BYTES_MAX: usize = 16;
const BUILD_BYTES_MAX: usize = 128;

/// Upper bound on the resources that an agent may report, so that cluster-wide sums cannot
/// overflow.
const CAPACITY_MAX: u64 = 1 << 48;

/// Methods that send this node's status to a voter, which writes it to the replicated state. Used
/// by nodes that cannot write it themselves: agents, and core nodes with a failing disk.
impl Node {
    /// Sends this node's changed status reports to a voter, which writes them to the replicated
    /// state on this node's behalf.
    pub(crate) fn send_own_reports(&mut self) {
        if !self.has_generation || !self.has_left_quarantine {
            return;
        }

        if std::mem::replace(&mut self.own_records.report, ReportState::Written)
            != ReportState::Written
        {
            let pages = self.instance_pages();
            let report = Box::new(self.own_report());
            self.own_reports.set_pages(&self.shared, pages, Report::Instances);
            self.own_reports.set(self.shared.membership.generation().number, Report::Node(report));
        }
        if take(&mut self.own_records.archives_changed) | self.archives.take_changed() {
            let pages = ArchivePage::pages(self.archives.digests(), self.archives.is_full());
            self.own_reports.set_pages(&self.shared, pages, Report::Archives);
        }

        self.own_reports.send(&mut self.shared);
    }
}

/// Validation and handling of messages received from agents.
impl Node {
    /// Handles a message from an agent, rejecting the kinds that agents may not send. The matches
    /// are deliberately exhaustive, so that each new message type must be classified here.
    pub(crate) fn handle_agent_message(&mut self, from: NodeKey, message: Message) {
        let is_accepted = self.shared.config.node_type.is_core()
            && self.shared.membership.status(&from).is_some_and(is_live_status);
        match message {
            Message::Membership(message) => {
                self.shared.step_membership(MembershipInput::AgentMessage { from, message });
            }
            _ if !is_accepted => {}
            Message::Report { rank, report } => self.write_peer_report(from, rank, report, false),
            Message::Compare { summary, wall } => {
                self.sync.handle_agent_compare(&mut self.shared, from, summary, wall);
            }
            Message::Pull(number, digest) => {
                self.sync.handle_agent_pull(&mut self.shared, from, number, &digest);
            }
            Message::Scheduling(message) => self.handle_agent_scheduling(from, message),
            // Agents send this when their disk is full. Ignore it, since they hold no archive
            // replicas for the cluster.
            Message::Declined(_) => {}
            Message::Withdrawn(withdrawal) if withdrawal.proxy == from => {
                // Relaying is rate limited, or an agent could make this node flood another.
                if withdrawal.host == self.shared.me
                    || self.relay_limits.admit(self.shared.now.time, from, 0)
                {
                    self.handle_withdrawal(from, withdrawal);
                }
            }
            Message::Withdrawn(_)
            | Message::Gossip(_)
            | Message::PullResponse(..)
            | Message::Announce(_)
            | Message::Fetch(_)
            | Message::FetchResponse(_)
            | Message::Outdated
            | Message::Exited(..)
            | Message::Edit(..)
            | Message::ConfirmRequest(_)
            | Message::ConfirmResponse(_)
            | Message::Copy(_)
            | Message::Lease(..)
            | Message::Read { .. }
            | Message::ReadResponse { .. } => self.report_misbehavior(from),
        }
    }

    fn handle_agent_scheduling(&mut self, from: NodeKey, mut message: SchedulerMessage) {
        let cluster = &self.shared.cluster;
        let runs_project_of = |spec: &SpecId| {
            let assignment = cluster.assignment_of(spec);
            assignment.is_some_and(|assignment| {
                assignment.instances().any(|(_, assigned)| assigned.node == from)
            })
        };

        let is_valid = match &mut message {
            SchedulerMessage::Updates(updates) => {
                updates.free = clamp_resources(updates.free);
                updates.updates.retain(|update| self.is_about_own_instance(from, update));
                true
            }
            SchedulerMessage::Traffic(counts) => {
                counts.iter().all(|(spec, _)| runs_project_of(spec))
            }
            SchedulerMessage::Load(spec, _) => runs_project_of(spec),
            SchedulerMessage::Claims { .. }
            | SchedulerMessage::Votes { .. }
            | SchedulerMessage::Resignations(_)
            | SchedulerMessage::Resigned(_)
            | SchedulerMessage::Orders(_)
            | SchedulerMessage::VolumeOrder(..) => return self.report_misbehavior(from),
        };

        if is_valid && !self.shared.persistence.is_backlog_full() {
            self.shared.deliver_to_scheduler(from, message);
        }
    }

    fn is_about_own_instance(&self, agent: NodeKey, update: &Update) -> bool {
        let assignment = self.shared.cluster.assignments.get(&update.project);
        let found = assignment.and_then(|assignment| assignment.find(update.instance));
        let Some((slot, _)) = found.filter(|(_, assigned)| assigned.node == agent) else {
            return false;
        };

        match &update.report {
            InstanceReport::Admitted { instance, .. } => {
                (instance.id, instance.spec) == (update.instance, slot.spec)
                    && self.is_within_size_limit(instance, instance)
            }
            InstanceReport::Rejected(reason) => codec::encode(reason).len() <= INSTANCE_BYTES_MAX,
            InstanceReport::Unknown | InstanceReport::Orphaned | InstanceReport::Adopting => true,
            // Accepting this would let an agent depose the owner. The owner learns of a real
            // successor from the voters.
            InstanceReport::Superseded(_) => false,
        }
    }

    /// Returns whether the status that an agent reported for `instance` is within the size limit.
    /// `reported` is the value to measure: either `instance` itself or a structure that contains
    /// it.
    fn is_within_size_limit(&self, instance: &ReportedInstance, reported: &impl Serialize) -> bool {
        let endpoints =
            self.shared.cluster.descriptor(&instance.spec).map(|descriptor| &descriptor.endpoints);
        let endpoints = endpoints.into_iter().flatten();
        // Each endpoint is listed twice: with its host port and with its bind port.
        let endpoint_bytes = endpoints.map(|(name, _)| 2 * (name.len() + ENDPOINT_BYTES_MAX));
        codec::encode(reported).len() <= INSTANCE_BYTES_MAX + endpoint_bytes.sum::<usize>()
    }

    /// Writes a status report to the replicated state on behalf of a peer that cannot do so, such
    /// as an agent. Dropping a report is safe because the peer resends it.
    pub(crate) fn write_peer_report(
        &mut self,
        node: NodeKey,
        rank: Rank,
        report: Report,
        is_core: bool,
    ) {
        let Some(member) = self.shared.membership.member(&node) else {
            return;
        };

        let generation = member.generation.number;
        let address = member.address();
        let key = RecordKey::Node(node, report.part());
        let is_new = matches!(rank, Rank::Counted(of, _) if of == generation)
            && self.shared.state.get(&key).is_none_or(|record| record.rank() < rank);
        // A writer's first write must be its own node report.
        let may_write = self
            .is_own_record(&RecordKey::Node(self.shared.me, NodeRecordKind::Report))
            && !self.needs_new_writer
            && !self.shared.persistence.is_backlog_full();
        let is_failing = self.shared.persistence.is_failing();
        let bytes = codec::encode(&report).len();
        if !is_new
            || !(may_write || is_failing)
            || !self.report_limits.admit(self.shared.now.time, node, bytes)
        {
            return;
        }
        if is_failing {
            if let (Report::Instances(_, instances), false) = (&report, is_core) {
                self.announce_agent_exits(node, &key, instances);
            }
            return;
        }

        let draft = match report {
            Report::Instances(page, instances)
                if page < PAGES
                    && (is_core
                        || instances.iter().all(|instance| {
                            self.is_within_size_limit(&instance.scheduled, instance)
                        })) =>
            {
                Draft::new(key, rank, instances)
            }
            Report::Archives(page, archives) if page < PAGES => Draft::new(key, rank, archives),
            Report::Node(report) if is_core => Draft::new(key, rank, *report),
            Report::Node(report) if has_bounded_strings(&report) => {
                let offer = Offer {
                    // Use the observed address. With a spoofed one, the agent could match placement
                    // constraints meant for another node.
                    address: self.link_ips.get(&node).copied(),
                    capacity: clamp_resources(report.offer.capacity),
                    free: clamp_resources(report.offer.free),
                    is_agent: true,
                    nearby: SortedSet::new(),
                    ..report.offer
                };
                Draft::new(
                    key,
                    rank,
                    NodeReport {
                        address,
                        node_type: NodeType::Agent,
                        offer,
                        skipped_specs: SortedSet::new(),
                        ..*report
                    },
                )
            }
            _ => return self.report_misbehavior(node),
        };

        match self.shared.state.put(draft) {
            Ok(written) => self.apply_written(written),
            Err(_) => self.report_misbehavior(node),
        }
    }

    /// Publishes an event that reports an agent as misbehaving. Called when the agent sends a
    /// message that an unmodified daemon would never send. The events are rate limited.
    fn report_misbehavior(&mut self, peer: NodeKey) {
        if self.sync.should_report(self.shared.now.time, peer) {
            self.shared.publish(EventKind::PeerDistrusted { peer });
        }
    }

    /// Revalidates the instances that `node` reports. If an agent reports an instance that is not
    /// assigned to it, the instance is hidden. Call this whenever the node's type or assigned
    /// instances change.
    pub(crate) fn revalidate_instances_of(&mut self, node: NodeKey) {
        let is_agent = self.shared.is_other_agent(&node);
        for change in self.shared.cluster.revalidate_instances(node, is_agent) {
            self.propagate_change(change, true);
        }
    }

    /// Revalidates the instances that agents have reported, after a project's placement or specs
    /// changed. An agent may only report instances that are assigned to it.
    pub(crate) fn revalidate_agent_instances(&mut self, project: &ProjectName) {
        for agent in self.shared.cluster.take_agents_of(project) {
            self.revalidate_instances_of(agent);
        }
        if !self.shared.config.node_type.is_core() {
            self.terminate_drained_instances();
        }
    }
}

impl Shared {
    pub(crate) fn is_other_agent(&self, node: &NodeKey) -> bool {
        *node != self.me && self.membership.member(node).is_some_and(|member| !member.is_core)
    }

    /// Returns whether other nodes would accept this node's report of a local instance. A core node
    /// may report any instance, but an agent may only report instances that the scheduler assigned
    /// to it.
    pub(crate) fn is_visible_to_peers(&self, instance: InstanceId) -> bool {
        let mut assignments = self.cluster.assignments.values();
        self.config.node_type.is_core()
            || assignments.any(|assignment| assignment.find(instance).is_some())
    }

    /// Returns the agents that this voter notifies of new writes to the replicated state. All
    /// voters compute the same agent-to-voter mapping.
    pub(crate) fn agents_to_notify(&self) -> Vec<NodeKey> {
        let is_own = |agent: &NodeKey| {
            let voters = self.reachable_voters();
            voters.min_by_key(|voter| rendezvous_hash([voter.digest(), agent.digest()]))
                == Some(&self.me)
        };
        self.membership.connected_agents().filter(is_own).collect()
    }
}

/// Returns whether all strings in a node's status report are within their length limits. The limits
/// matter because schedulers and clients copy these strings.
fn has_bounded_strings(report: &NodeReport) -> bool {
    let is_short = |state: &CopyState| state.clone().truncated() == *state;
    report.build.len().max(report.offer.platform.len()) <= BUILD_BYTES_MAX
        && report.offer.devices.iter().map(String::len).sum::<usize>()
            <= Hardware::DEVICES_BYTES_MAX
        && report.offer.copies.iter().all(|(_, state)| is_short(state))
}

fn clamp_resources(resources: Resources) -> Resources {
    Resources {
        cpu_millis: resources.cpu_millis.min(CAPACITY_MAX),
        memory_bytes: resources.memory_bytes.min(CAPACITY_MAX),
        disk_bytes: resources.disk_bytes.min(CAPACITY_MAX),
    }
}
