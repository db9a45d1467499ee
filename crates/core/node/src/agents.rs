//! Agents: nodes that only run instances, and that nobody trusts. See "Agents" in
//! `docs/protocol.md`.
//!
//! An agent writes no record and passes none on. It sends its reports to a voter, which checks them
//! and writes them as its own. So no version vector, stamp or removal ever comes from an agent.

use std::mem::take;

use conduct_membership::Input as MembershipInput;
use conduct_model::{BundleId, InstanceId, NodeKey, Resources, SystemName};
use conduct_scheduler::{
    CopyState, InstanceReport, LoadSample, Offer, ReportedInstance, SchedulerMessage, Update,
};
use conduct_state::{Draft, OfNode, Rank, RecordKey, codec};
use serde::Serialize;

use crate::cluster::{ArchivePage, Duty, NodeReport, PAGES};
use crate::event::EventKind;
use crate::messages::{Message, Report};
use crate::node::{Node, ReportIs};
use crate::shared::{Shared, is_there, preference};

/// For what a node reports of an instance, beside the endpoints of its bundle. Owners copy that into
/// the orders of other nodes.
const INSTANCE_BYTES_MAX: usize = 512;
const ENDPOINT_BYTES_MAX: usize = 16;
const BUILD_BYTES_MAX: usize = 128;

/// The sum for all nodes of a cluster cannot overflow.
const CAPACITY_MAX: u64 = 1 << 48;

/// On an agent, and on a core node whose disk fails.
impl Node {
    /// Sends what has changed to a voter, instead of writing records.
    pub(crate) fn send_own_reports(&mut self) {
        if !self.has_generation || !self.was_released {
            return;
        }
        if std::mem::replace(&mut self.own_records.report, ReportIs::Written) != ReportIs::Written {
            let (pages, report) = (self.instance_pages(), Box::new(self.own_report()));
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

/// On the nodes that get messages of an agent.
impl Node {
    /// Handles what an agent may send. The matches have no wildcard, so that a new message needs a
    /// decision here.
    pub(crate) fn handle_agent_message(&mut self, from: NodeKey, message: Message) {
        let is_heard = self.shared.config.duty.is_core()
            && self.shared.membership.status(&from).is_some_and(is_there);
        match message {
            Message::Membership(message) => {
                self.shared.step_membership(MembershipInput::AgentMessage { from, message });
            }
            _ if !is_heard => {}
            Message::Report { rank, report } => self.write_peer_report(from, rank, report, false),
            Message::Compare { summary, wall } => {
                self.sync.handle_agent_compare(&mut self.shared, from, (summary, wall));
            }
            Message::Pull(number, digest) => {
                self.sync.handle_agent_pull(&mut self.shared, from, (number, &digest));
            }
            Message::Scheduling(message) => self.handle_agent_scheduling(from, message),
            // An agent sends this when its disk is full, but keeps no copies for the cluster.
            Message::Declined(_) => {}
            Message::Gossip(_)
            | Message::Pulled(..)
            | Message::Outdated
            | Message::ConfirmRequest(_)
            | Message::ConfirmAnswer(_)
            | Message::Copy(_)
            | Message::Lease(..)
            | Message::Read { .. }
            | Message::ReadAnswer { .. } => self.distrust(from),
        }
    }

    fn handle_agent_scheduling(&mut self, from: NodeKey, mut message: SchedulerMessage) {
        let cluster = &self.shared.cluster;
        let runs_system_of = |bundle: &BundleId| {
            let assignment = cluster.assignment_of(bundle);
            assignment.is_some_and(|it| it.instances().any(|(_, assigned)| assigned.node == from))
        };
        let is_believed = match &mut message {
            SchedulerMessage::Updates(updates) => {
                updates.free = limited(updates.free);
                updates.updates.retain(|update| self.is_about_own_instance(from, update));
                true
            }
            SchedulerMessage::Traffic(counts) => counts.iter().all(|(it, _)| runs_system_of(it)),
            SchedulerMessage::Load(bundle, LoadSample::Cpu { .. }) => runs_system_of(bundle),
            SchedulerMessage::Load(_, LoadSample::Query(_))
            | SchedulerMessage::Claims { .. }
            | SchedulerMessage::Votes { .. }
            | SchedulerMessage::Releases(_)
            | SchedulerMessage::Released(_)
            | SchedulerMessage::Orders(_)
            | SchedulerMessage::VolumeOrder(..) => return self.distrust(from),
        };
        if is_believed && !self.shared.persistence.is_full() {
            self.shared.deliver_to_scheduler(from, message);
        }
    }

    fn is_about_own_instance(&self, agent: NodeKey, update: &Update) -> bool {
        let assignment = self.shared.cluster.assignments.get(&update.system);
        let found = assignment.and_then(|it| it.find(update.instance));
        let Some((slot, _)) = found.filter(|(_, assigned)| assigned.node == agent) else {
            return false;
        };
        match &update.report {
            InstanceReport::Admitted { instance, .. } => {
                (instance.id, instance.bundle) == (update.instance, slot.bundle)
                    && self.has_usual_size(instance, instance)
            }
            InstanceReport::Rejected(why) => codec::encode(why).len() <= INSTANCE_BYTES_MAX,
            InstanceReport::Unknown | InstanceReport::Orphaned | InstanceReport::Adopting => true,
            // The owner would give up its system. It learns of a real successor from the voters.
            InstanceReport::Superseded(_) => false,
        }
    }

    /// `reported` is the instance, or a value that contains it.
    fn has_usual_size(&self, instance: &ReportedInstance, reported: &impl Serialize) -> bool {
        let endpoints = self.shared.cluster.descriptor(&instance.bundle).map(|it| &it.endpoints);
        let endpoints = endpoints.into_iter().flatten();
        // An endpoint is listed with the port for other hosts, and with the port that it binds.
        let endpoint_bytes = endpoints.map(|(name, _)| 2 * (name.len() + ENDPOINT_BYTES_MAX));
        codec::encode(reported).len() <= INSTANCE_BYTES_MAX + endpoint_bytes.sum::<usize>()
    }

    /// Writes a record for a node that cannot do so itself. The node repeats a report that is not written.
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
        let (generation, address) = (member.generation.number, member.address());
        let key = RecordKey::Node(node, report.part());
        let is_new = matches!(rank, Rank::Counted(of, _) if of == generation)
            && self.shared.state.get(&key).is_none_or(|record| record.rank() < rank);
        // The first write of each writer is the report of its own node.
        let may_write = self.is_own_record(&RecordKey::Node(self.shared.me, OfNode::Report))
            && !self.needs_new_writer
            && !self.shared.persistence.is_failing()
            && !self.shared.persistence.is_full();
        let bytes = codec::encode(&report).len();
        if !is_new || !may_write || !self.report_limits.admit(self.shared.now.time, node, bytes) {
            return;
        }
        let draft = match report {
            Report::Instances(page, instances)
                if page < PAGES
                    && (is_core
                        || instances.iter().all(|it| self.has_usual_size(&it.scheduled, it))) =>
            {
                Draft::new(key, rank, instances)
            }
            Report::Archives(page, archives) if page < PAGES => Draft::new(key, rank, archives),
            Report::Node(report) if is_core => Draft::new(key, rank, *report),
            Report::Node(report) if is_plausible(&report) => {
                let offer = Offer {
                    // With the address of another node, it would meet the constraints for that node.
                    address: self.link_ips.get(&node).copied(),
                    capacity: limited(report.offer.capacity),
                    free: limited(report.offer.free),
                    is_agent: true,
                    ..report.offer
                };
                Draft::new(key, rank, NodeReport { address, duty: Duty::Agent, offer, ..*report })
            }
            _ => return self.distrust(node),
        };
        match self.shared.state.put(draft) {
            Ok(written) => self.apply_written(written),
            Err(_) => self.distrust(node),
        }
    }

    /// Tells operators that an agent sent what its own program never sends.
    fn distrust(&mut self, peer: NodeKey) {
        if self.sync.is_worth_reporting(self.shared.now.time, peer) {
            self.shared.publish(EventKind::PeerDistrusted { peer });
        }
    }

    /// Shows those instances of an agent that are assigned to it, and no others. Call it when the
    /// assignments of the agent change, or what is known of its duty.
    pub(crate) fn review_instances_of(&mut self, node: NodeKey) {
        let is_agent = self.shared.is_other_agent(&node);
        for change in self.shared.cluster.review_instances(node, is_agent) {
            self.follow(change, true);
        }
    }

    /// The assignment or a bundle of a system changed.
    pub(crate) fn review_instances_of_agents(&mut self, system: &SystemName) {
        for agent in self.shared.cluster.take_agents_of(system) {
            self.review_instances_of(agent);
        }
        if !self.shared.config.duty.is_core() {
            self.end_withdrawn_instances();
        }
    }
}

impl Shared {
    pub(crate) fn is_other_agent(&self, node: &NodeKey) -> bool {
        *node != self.me && self.membership.member(node).is_some_and(|member| !member.is_core)
    }

    /// Whether other nodes may know an instance of this node.
    pub(crate) fn is_shown_to_others(&self, instance: InstanceId) -> bool {
        let mut assignments = self.cluster.assignments.values();
        self.config.duty.is_core() || assignments.any(|it| it.find(instance).is_some())
    }

    /// The agents that this node informs of new writes. All voters choose the same one for an agent.
    pub(crate) fn own_agents(&self) -> Vec<NodeKey> {
        let is_own = |agent: &NodeKey| {
            let voters = self.answering_voters();
            voters.min_by_key(|it| preference([it.digest(), agent.digest()])) == Some(&self.me)
        };
        self.membership.connected_agents().filter(is_own).collect()
    }
}

/// Whether the texts that owners and clients copy have the size that nodes give them.
fn is_plausible(report: &NodeReport) -> bool {
    let is_short = |state: &CopyState| state.clone().shortened() == *state;
    report.build.len().max(report.platform.len()) <= BUILD_BYTES_MAX
        && report.offer.copies.iter().all(|(_, it)| is_short(it))
}

fn limited(resources: Resources) -> Resources {
    Resources {
        cpu_millis: resources.cpu_millis.min(CAPACITY_MAX),
        memory_bytes: resources.memory_bytes.min(CAPACITY_MAX),
        disk_bytes: resources.disk_bytes.min(CAPACITY_MAX),
    }
}
