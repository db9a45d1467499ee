//! The context shared by all of a node's subsystems: the current time, the cluster state and the
//! effect queues.

use std::collections::VecDeque;
use std::sync::Arc;

use conduct_membership::{
    Delivery, Effect as MembershipEffect, Input as MembershipInput, Member, Membership, Status,
};
use conduct_model::{Digest, InstanceId, NodeKey, Now, ProjectName, RequestId, SpecId};
use conduct_scheduler::{
    ClosedReason, Scheduler, SchedulerEffect, SchedulerInput, SchedulerMessage,
};
use conduct_state::{NodeRecordKind, Record, RecordKey, State, WriteId};
use serde::de::DeserializeOwned;

use crate::cluster::{Cluster, NodeReport};
use crate::driver::{ClientHandle, Config, Effect, Reply};
use crate::event::{Event, EventKind};
use crate::messages::{Message, Outbox};
use crate::persistence::{AfterWrite, CrashGuard, Persistence};

pub(crate) struct Shared {
    pub(crate) me: NodeKey,
    pub(crate) config: Config,
    pub(crate) now: Now,
    pub(crate) random: Random,
    pub(crate) membership: Membership,
    pub(crate) scheduler: Scheduler,
    /// This node's copy of the replicated cluster state, as undecoded records.
    pub(crate) state: State,
    /// The decoded and indexed contents of the replicated records.
    pub(crate) cluster: Cluster,
    pub(crate) crashes: CrashGuard,
    pub(crate) persistence: Persistence,
    pub(crate) outbox: Outbox,
    /// The effects produced while handling the current input, in order.
    pub(crate) effects: Vec<Effect>,
    /// Queue of follow-up work. All of it runs, in order, before the node finishes handling the
    /// current input.
    pub(crate) work: VecDeque<Work>,
    /// Sequence number of the last published event.
    event_sequence: u64,
    /// Scratch buffer for membership effects, reused between steps to avoid allocations.
    membership_effects: Vec<MembershipEffect>,
}

/// Follow-up work that a subsystem queues to run before the node finishes handling the current
/// input.
pub(crate) enum Work {
    Membership(MembershipEffect),
    Scheduler(SchedulerEffect),
    /// A quorum confirmed the request. Contains the number of disks that hold the change.
    RequestConfirmed(RequestId, u32),
    /// The request timed out before a quorum acknowledged it. Contains the number of nodes that
    /// have persisted the change.
    RequestTimedOut(RequestId, u32),
    /// Resume the given request to reserve names or a subnet. The quorum read or write that it was
    /// waiting for has completed.
    Claim(RequestId),
    /// The quorum read for an edit has completed.
    Edit(RequestId),
    /// The quorum read that precedes an unload has completed.
    Unload(ClientHandle, RequestId, SpecId),
    /// Remove the spec if its only loads are late attempts that an unload has missed.
    UnloadAgain(SpecId),
}

/// The request, spec and instance that an event refers to.
#[derive(Clone, Copy, Default)]
pub(crate) struct EventSubject {
    pub(crate) request: Option<RequestId>,
    pub(crate) spec: Option<SpecId>,
    pub(crate) instance: Option<InstanceId>,
}

impl From<SpecId> for EventSubject {
    fn from(spec: SpecId) -> EventSubject {
        EventSubject { spec: Some(spec), ..EventSubject::default() }
    }
}

impl From<(SpecId, InstanceId)> for EventSubject {
    fn from(ids: (SpecId, InstanceId)) -> EventSubject {
        let (spec, instance) = ids;
        EventSubject { instance: Some(instance), ..EventSubject::from(spec) }
    }
}

impl Shared {
    pub(crate) fn new(
        now: Now,
        config: Config,
        random: Random,
        membership: Membership,
        scheduler: Scheduler,
        state: State,
        crashes: CrashGuard,
    ) -> Shared {
        Shared {
            me: config.key,
            now,
            random,
            membership,
            scheduler,
            state,
            cluster: Cluster::new(config.start_timeout, config.stop_grace, config.feature_level),
            config,
            crashes,
            persistence: Persistence::default(),
            outbox: Outbox::default(),
            effects: Vec::new(),
            work: VecDeque::new(),
            event_sequence: 0,
            membership_effects: Vec::new(),
        }
    }

    // Effects.

    pub(crate) fn send(&mut self, to: NodeKey, delivery: Delivery, message: &Message) {
        if to != self.me {
            self.outbox.send(to, delivery, message);
        }
    }

    /// Sends a message once all writes so far are persisted.
    pub(crate) fn send_after_writes(&mut self, to: NodeKey, message: Message) {
        let message = Box::new(message);
        self.persistence.after_writes(AfterWrite::Send { to, message });
    }

    pub(crate) fn reply(&mut self, client: ClientHandle, request: RequestId, reply: Reply) {
        self.effects.push(Effect::Reply { client, request, reply });
    }

    pub(crate) fn publish(&mut self, kind: EventKind) {
        self.publish_about(EventSubject::default(), kind);
    }

    pub(crate) fn publish_about(&mut self, subject: impl Into<EventSubject>, kind: EventKind) {
        self.event_sequence += 1;
        let EventSubject { request, spec, instance } = subject.into();
        self.effects.push(Effect::Publish(Box::new(Event {
            sequence: self.event_sequence,
            at: self.now.wall,
            node: self.me,
            request,
            spec,
            instance,
            kind,
        })));
    }

    pub(crate) fn publish_decision(&mut self, event: conduct_scheduler::DecisionEvent) {
        let conduct_scheduler::DecisionEvent { spec, instance, decision } = event;
        let subject = EventSubject { request: None, spec, instance };
        self.publish_about(subject, EventKind::Scheduling(decision));
    }

    // Membership and scheduler.

    pub(crate) fn step_membership(&mut self, input: MembershipInput) {
        let mut effects = std::mem::take(&mut self.membership_effects);
        self.membership.step(self.now.time, input, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                // Most effects are messages, and need no further work.
                MembershipEffect::Send { to, delivery, message } => {
                    self.send(to, delivery, &Message::Membership(message));
                }
                effect => self.work.push_back(Work::Membership(effect)),
            }
        }
        self.membership_effects = effects;
    }

    pub(crate) fn step_scheduler(&mut self, input: SchedulerInput) {
        let mut effects = Vec::new();
        self.scheduler.set_overload_factor(self.membership.overload_factor());
        self.scheduler.step(self.now.time, input, &mut effects);
        self.work.extend(effects.into_iter().map(Work::Scheduler));
    }

    /// Delivers a scheduling message from any node to the local scheduler.
    pub(crate) fn deliver_to_scheduler(&mut self, from: NodeKey, message: SchedulerMessage) {
        self.step_scheduler(SchedulerInput::Message { from, message });
    }

    /// Sends a message to the node that makes scheduling decisions for a project. The message is
    /// dropped if the project has no such owner.
    pub(crate) fn send_to_owner(&mut self, project: &ProjectName, message: SchedulerMessage) {
        match self.scheduler.owner(project) {
            Some(owner) if owner == self.me => self.deliver_to_scheduler(owner, message),
            Some(owner) => self.send(owner, Delivery::Stream, &Message::Scheduling(message)),
            None => {}
        }
    }

    // The status of other nodes.

    pub(crate) fn is_quarantined(&self) -> bool {
        self.membership.is_quarantined()
    }

    /// Returns whether this is a single-node cluster, in which no other node could replace the
    /// local instances.
    pub(crate) fn is_only_node(&self) -> bool {
        let mut others = self.membership.members().filter(|member| member.key != self.me);
        self.membership.voters().keys.iter().eq([&self.me])
            && others.all(|member| member.status() == Status::Left)
    }

    /// Returns whether `node` is a peer that was removed from the cluster by revoking its key. The
    /// membership layer may still list such a node as alive for a while.
    pub(crate) fn is_removed(&self, node: &NodeKey) -> bool {
        *node != self.me && self.cluster.is_revoked(node)
    }

    /// Returns whether traffic may be routed to a node's instances.
    pub(crate) fn is_routable(&self, node: &NodeKey) -> bool {
        let status = self.membership.status(node);
        *node == self.me || matches!(status, Some(Status::Alive | Status::Restarting))
    }

    /// Returns whether a node is a cluster member that has neither left nor been declared down. The
    /// instances and archives on such a node are assumed to still exist.
    pub(crate) fn is_live(&self, node: &NodeKey) -> bool {
        *node == self.me || self.membership.status(node).is_some_and(is_live_status)
    }

    /// Returns whether a node has published its status report and is neither leaving the cluster
    /// nor shutting down.
    pub(crate) fn is_staying(&self, node: &NodeKey) -> bool {
        self.report_of(*node)
            .is_some_and(|report| report.offer.closed != Some(ClosedReason::Emptying))
    }

    /// Returns the reachable voters, including this node if it is a voter.
    pub(crate) fn reachable_voters(&self) -> impl Iterator<Item = &NodeKey> {
        let is_reachable = |voter: &&NodeKey| {
            **voter == self.me || self.membership.status(voter) == Some(Status::Alive)
        };
        self.membership
            .voters()
            .keys
            .iter()
            .filter(is_reachable)
            .filter(|voter| !self.is_removed(voter))
    }

    /// Returns whether this node comes first when the reachable voters are sorted by node ID. That
    /// voter runs the cluster-wide singleton tasks.
    pub(crate) fn is_first_voter(&self) -> bool {
        self.reachable_voters().next() == Some(&self.me)
    }

    /// Returns the reachable core nodes, including this node if it is one.
    pub(crate) fn reachable_cores(&self) -> impl Iterator<Item = NodeKey> {
        let is_reachable = |member: &&Member| {
            member.is_core && (member.key == self.me || member.status() == Status::Alive)
        };
        let members = self.membership.members().filter(is_reachable);
        members.map(|member| member.key).filter(|node| !self.is_removed(node))
    }

    // Record decoding.

    /// Decodes the replicated record in effect for `key`. Returns `None` if the record is missing
    /// or unreadable, or has repeatedly crashed this node.
    pub(crate) fn read<T>(&self, key: &RecordKey) -> Option<Arc<T>>
    where
        T: DeserializeOwned + Send + Sync + 'static,
    {
        self.payload(self.state.get(key)?)
    }

    pub(crate) fn payload<T>(&self, record: &Record) -> Option<Arc<T>>
    where
        T: DeserializeOwned + Send + Sync + 'static,
    {
        match self.crashes.find_poison(record.payload()) {
            Some(_) => None,
            None => record.read().ok(),
        }
    }

    pub(crate) fn report_of(&self, node: NodeKey) -> Option<Arc<NodeReport>> {
        self.read(&RecordKey::Node(node, NodeRecordKind::Report))
    }

    /// Returns whether `write` is a local write that has not been persisted yet.
    pub(crate) fn is_unpersisted(&self, write: WriteId) -> bool {
        write.writer == self.state.writer() && write.version > self.state.stored_version()
    }
}

/// Returns whether a member with this status is presumed to be running its instances, even if it is
/// currently unreachable.
pub(crate) const fn is_live_status(status: Status) -> bool {
    matches!(status, Status::Alive | Status::Unreachable | Status::Restarting)
}

/// A SplitMix64 generator, seeded by the daemon or the simulator. This is the node's only source of
/// randomness.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) const fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(crate) const fn next_u64(&mut self) -> u64 {
        let number = conduct_model::mix(self.0);
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        number
    }
}

/// Combines several integers into one non-cryptographic hash.
pub(crate) fn mix(parts: &[u64]) -> u64 {
    parts.iter().fold(0x5bd1_e995, |seed, part| Random::new(seed ^ part.rotate_left(17)).next_u64())
}

/// Computes a rendezvous hashing score for a combination of digests, such as a node key and an
/// archive digest. Sorting by the score gives the same order on every node and spreads the load.
pub(crate) fn rendezvous_hash<const N: usize>(digests: [&Digest; N]) -> u64 {
    let first_bytes = |digest: &Digest| {
        let first = digest.as_bytes().first_chunk().expect("a digest has 32 bytes");
        u64::from_be_bytes(*first)
    };
    mix(&digests.map(first_bytes))
}
