//! Forged packets from a compromised agent, used to test that other nodes reject them.

use std::sync::Arc;

use bytes::Bytes;
use conduct_model::runtime::VolumeOrder;
use conduct_model::{
    InstanceId, NodeKey, RequestId, Resources, SortedMap, SpecId, TimeSpan, Traffic, VolumeCopy,
    VolumeEpoch, VolumeId, WallTime,
};
use conduct_scheduler::{
    Action, Assignment, CopyState, Epoch, InstanceReport, InstanceState, LoadSample, Order,
    ReportedInstance, Revision, SchedulerMessage, Update, Updates, Version,
};
use conduct_state::codec::{self, append_message, finish_packet, new_packet};
use conduct_state::{
    ClockReading, Draft, NodeRecordKind, Rank, RecordKey, State, WriteId, WriterId,
};

use crate::cluster::{
    AccessToken, ListedInstance, NodeType, Object, ObjectRecord, Revocation, drain_key,
};
use crate::messages::{
    ConfirmCondition, ConfirmRequest, ConfirmResponse, ConfirmResult, ConfirmationId, CopyRequest,
    Message, Report,
};
use crate::node::Node;

/// Name of the replicated objects that a simulated malicious agent forges in tests.
pub const FORGED_NAME: &str = "forged";
pub const FORGED_INSTANCE: InstanceId = InstanceId::from_u128(0xbad);

/// Turns arbitrary test bytes into a packet that passes checksum validation. The start of `bytes`
/// is decoded as a message, and the checksum of the message's state delta is recomputed.
pub fn resealed_packet(bytes: &[u8]) -> Option<Bytes> {
    let (mut message, _) = codec::decode_first::<Message>(bytes).ok()?;
    if let Message::Gossip(delta)
    | Message::FetchResponse(Some(delta))
    | Message::PullResponse(_, Some(delta))
    | Message::ReadResponse { delta: Some(delta), .. }
    | Message::ConfirmRequest(ConfirmRequest { delta: Some(delta), .. }) = &mut message
    {
        delta.reseal();
    }

    let mut packet = new_packet();
    append_message(&mut packet, &message);
    Some(finish_packet(packet))
}

impl Node {
    /// Builds forged packets to send to the node `to`. They include every kind of message and
    /// record, and contain false data about `victim` and all specs. The forged status reports last
    /// only until this agent sends its next real ones.
    pub fn forged_packets(&mut self, to: NodeKey, victim: NodeKey) -> Vec<Bytes> {
        self.own_reports.last_number += 1;
        let number = self.own_reports.last_number;
        let membership = self.shared.membership.forged_messages(to, victim);
        let mut membership = membership.into_iter().map(Message::Membership);
        let messages = self
            .forged_reports(number)
            .into_iter()
            .chain(self.forged_scheduling().into_iter().map(Message::Scheduling))
            .chain(membership.next())
            .chain(self.forged_writes(victim))
            .chain(membership);

        let packet = |message| {
            let mut packet = new_packet();
            append_message(&mut packet, &message);
            finish_packet(packet)
        };
        messages.map(packet).collect()
    }

    /// Forges writes to the replicated state, using each known writer ID and a new one.
    fn forged_writes(&self, victim: NodeKey) -> Vec<Message> {
        let known = &self.shared.state;
        let me = self.shared.me;
        let far_future = WallTime::from_millis(
            self.shared.now.wall.as_millis() + TimeSpan::secs(1 << 30).as_millis(),
        );
        let writers = known.vector().iter().map(|(writer, _)| writer);

        let mut messages = Vec::new();
        for writer in writers.chain([WriterId::from_u64(0xbad)]) {
            let mut state = known.clone_for_node(me, writer);
            self.forge_records(&mut state, victim, ClockReading::Own(far_future));
            let write = WriteId::new(writer, state.version());
            drop(state.mark_stored(write.version));
            let Ok(Some(delta)) = state.delta(&known.digest(), 1 << 19) else { continue };
            let id = ConfirmationId(1);
            let subject = ConfirmCondition::Nothing;
            let result = ConfirmResult::Stored { archives: true };
            messages.extend([
                Message::Gossip(delta.clone()),
                Message::Announce(state.vector().clone()),
                Message::FetchResponse(Some(delta.clone())),
                Message::Compare { summary: state.summary(), wall: far_future },
                Message::Pull(0, state.digest()),
                Message::PullResponse(0, Some(delta.clone())),
                Message::Read { read: 1, known: state.digest() },
                Message::ReadResponse { read: 1, voters: 0, delta: Some(delta.clone()) },
                Message::ConfirmRequest(ConfirmRequest { id, write, delta: Some(delta), subject }),
                Message::ConfirmResponse(ConfirmResponse { id, write, result, voters: 0 }),
            ]);
        }

        for spec in self.shared.cluster.loaded_specs() {
            let archives = vec![(conduct_model::Digest::of(FORGED_NAME.as_bytes()), 1)];
            messages.push(Message::Copy(CopyRequest { spec, archives, from: me }));
            messages.push(Message::Declined(spec));
        }
        let exits = self.shared.cluster.instances_on(&victim);
        let exits = exits.map(|listed| (listed.id(), listed.started_at)).collect();
        messages.extend([Message::Exited(victim, exits), Message::Outdated]);
        messages
    }

    /// Adds forged records to `state`, skipping any writes that it rejects.
    fn forge_records(&self, state: &mut State, victim: NodeKey, clock: ClockReading) {
        let object = |value| ObjectRecord { request: RequestId::from_u128(1), value: Some(value) };
        let token = RecordKey::Object(AccessToken::KIND.into(), FORGED_NAME.into());
        let revocation = RecordKey::Object(Revocation::KIND.into(), victim.to_string().into());
        let report = RecordKey::Node(victim, NodeRecordKind::Report);
        let highest = Rank::Counted(u64::MAX, u64::MAX);

        let _ = state.set(clock, token, object(Vec::new()));
        let _ = state.set(clock, revocation, object(codec::encode(&Revocation {})));
        let _ = state.set(clock, drain_key(victim), object(vec![1]));
        let _ = state.put(Draft::new(report, highest, self.own_report()));

        for (spec, known) in &self.shared.cluster.specs {
            let _ = state.unload(*spec);
            let _ = state.load(clock, *spec, known.loaded.as_ref().clone());
        }
        for (project, assignment) in &self.shared.cluster.assignments {
            let empty = Assignment::empty(self.forged_version(assignment));
            let _ = state.put(Draft::new(RecordKey::Assignment(project.clone()), highest, empty));
        }
    }

    fn forged_version(&self, known: &Assignment) -> Version {
        let epoch = Epoch { number: known.version.epoch.number + 1, owner: self.shared.me };
        Version { epoch, sequence: 1 }
    }

    fn forged_scheduling(&self) -> Vec<SchedulerMessage> {
        let voters = self.shared.membership.voters().epoch;
        let mut messages = Vec::new();
        for (project, assignment) in &self.shared.cluster.assignments {
            let version = self.forged_version(assignment);
            let claim = conduct_scheduler::Claim {
                project: project.clone(),
                epoch: version.epoch,
                known: None,
            };
            let resigned = vec![(project.clone(), assignment.version.epoch)];
            messages.extend([
                SchedulerMessage::Claims { voters, claims: vec![claim] },
                SchedulerMessage::Votes { voters, votes: Vec::new() },
                SchedulerMessage::Resignations(resigned.clone()),
                SchedulerMessage::Resigned(resigned),
            ]);

            for (slot, assigned) in assignment.instances() {
                let project = project.clone();
                let instance = assigned.instance;
                let update = |report| Update { project: project.clone(), instance, report };
                let mut updates = vec![update(InstanceReport::Superseded(version))];
                if assigned.node != self.shared.me {
                    let instance = forged_instance(instance, slot.spec).scheduled;
                    let admitted =
                        InstanceReport::Admitted { instance, prepared_at: None, epoch: 0 };
                    updates.extend([update(admitted), update(InstanceReport::Unknown)]);
                }
                let revision = Revision::default();
                let free = Resources::default();
                let order =
                    Order { project, version, instance, action: Action::Stop { grace: None } };
                messages.extend([
                    SchedulerMessage::Updates(Updates { revision, free, updates }),
                    SchedulerMessage::Orders(vec![order]),
                ]);
            }

            if assignment.instances().all(|(_, assigned)| assigned.node != self.shared.me) {
                let traffic =
                    Traffic { requests: u64::MAX, errors: u64::MAX, ..Traffic::default() };
                for spec in assignment.specs.keys() {
                    let cpu = LoadSample { cpu_millis: u64::MAX, instances: 1 };
                    messages.push(SchedulerMessage::Traffic(vec![(*spec, traffic.clone())]));
                    messages.push(SchedulerMessage::Load(*spec, cpu));
                }
            }

            for (name, volume) in &assignment.volumes {
                let id = VolumeId { project: project.clone(), name: name.clone() };
                let copy =
                    volume.current.map(|location| VolumeCopy { volume: id, epoch: location.epoch });
                let order =
                    |copy| SchedulerMessage::VolumeOrder(version, VolumeOrder::Delete { copy });
                messages.extend(copy.map(order));
            }
        }
        messages
    }

    /// Forges reports claiming that the agent is a core node, runs every spec, and has the newest
    /// copy of every volume.
    fn forged_reports(&self, number: u64) -> Vec<Message> {
        let Node { shared, .. } = self;
        let generation = shared.membership.generation().number;
        let mut report = self.own_report();
        report.node_type = NodeType::Both;

        let mut pages = self.instance_pages();
        for (project, assignment) in &shared.cluster.assignments {
            for (name, volume) in &assignment.volumes {
                if volume.current.is_some_and(|present| present.node != shared.me) {
                    let volume = VolumeId { project: project.clone(), name: name.clone() };
                    let copy =
                        VolumeCopy { volume, epoch: VolumeEpoch { number: 1 << 30, nonce: 0 } };
                    report
                        .offer
                        .copies
                        .set(&copy, Some(CopyState::Complete { is_full: false, used_bytes: 0 }));
                }
            }
            let others = assignment.instances().filter(|(_, assigned)| assigned.node != shared.me);
            for (slot, assigned) in others {
                for id in [assigned.instance, FORGED_INSTANCE] {
                    let page = pages.entry(ListedInstance::page(id)).or_default();
                    page.push(forged_instance(id, slot.spec));
                }
            }
        }

        let pages = pages.into_iter().map(|(page, instances)| Report::Instances(page, instances));
        let reports =
            pages.chain([Report::Instances(u8::MAX, Vec::new()), Report::Node(report.into())]);
        reports
            .map(|report| Message::Report { rank: Rank::Counted(generation, number), report })
            .collect()
    }
}

pub(crate) fn forged_instance(id: InstanceId, spec: SpecId) -> ListedInstance {
    let address =
        conduct_model::runtime::Seed { host: [127, 0, 0, 1].into(), endpoints: SortedMap::new() };
    ListedInstance {
        replica: None,
        scheduled: ReportedInstance {
            id,
            spec,
            state: InstanceState::Ready,
            revision: Revision { generation: u64::MAX, change: u64::MAX },
            address: Some(Arc::new(address)),
            is_outdated: false,
        },
        pid: None,
        started_at: WallTime::from_millis(u64::MAX),
        bind_ports: SortedMap::new(),
        is_check_failing: false,
        passed_names: 0,
        address: None,
    }
}
