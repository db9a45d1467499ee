//! Data and functions that all parts of a node use: the time, the state of the cluster, and
//! effects.

use std::collections::VecDeque;
use std::sync::Arc;

use conduct_membership::{
    Delivery, Effect as MembershipEffect, Input as MembershipInput, Member, Membership, Status,
};
use conduct_model::{BundleId, Digest, InstanceId, NodeKey, Now, RequestId, SystemName};
use conduct_scheduler::{Closed, Scheduler, SchedulerEffect, SchedulerInput, SchedulerMessage};
use conduct_state::{OfNode, Record, RecordKey, State, WriteId};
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
    /// The replicated records.
    pub(crate) state: State,
    /// The content of the records, as types.
    pub(crate) cluster: Cluster,
    pub(crate) crashes: CrashGuard,
    pub(crate) persistence: Persistence,
    pub(crate) outbox: Outbox,
    /// The effects of this step, in order.
    pub(crate) effects: Vec<Effect>,
    /// Executed in order, until none is left, before the step ends.
    pub(crate) work: VecDeque<Work>,
    /// The number of the last event.
    event: u64,
    /// Kept between steps to save allocations.
    membership_effects: Vec<MembershipEffect>,
}

/// Follow-up work of a part, executed after it.
pub(crate) enum Work {
    Membership(MembershipEffect),
    Scheduler(SchedulerEffect),
    /// A quorum has the requested change, on this many disks.
    RequestConfirmed(RequestId, u32),
    /// No quorum confirmed the change in time. This many disks have it.
    RequestTimedOut(RequestId, u32),
    /// A quorum was read for this claim, or has it.
    Claim(RequestId),
}

/// The subject of an event.
#[derive(Clone, Copy, Default)]
pub(crate) struct About {
    pub(crate) request: Option<RequestId>,
    pub(crate) bundle: Option<BundleId>,
    pub(crate) instance: Option<InstanceId>,
}

impl From<BundleId> for About {
    fn from(bundle: BundleId) -> About {
        About { bundle: Some(bundle), ..About::default() }
    }
}

impl From<(BundleId, InstanceId)> for About {
    fn from((bundle, instance): (BundleId, InstanceId)) -> About {
        About { instance: Some(instance), ..About::from(bundle) }
    }
}

impl Shared {
    pub(crate) fn new(
        now: Now,
        config: Config,
        random: Random,
        (membership, mut effects): (Membership, Vec<MembershipEffect>),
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
            work: effects.drain(..).map(Work::Membership).collect(),
            event: 0,
            membership_effects: effects,
        }
    }

    // Effects.

    pub(crate) fn send(&mut self, to: NodeKey, delivery: Delivery, message: &Message) {
        if to != self.me {
            self.outbox.send(to, delivery, message);
        }
    }

    /// Sends a message once everything written so far is on disk.
    pub(crate) fn send_after_writes(&mut self, to: NodeKey, message: Message) {
        let message = Box::new(message);
        self.persistence.after_writes(AfterWrite::Send { to, message });
    }

    pub(crate) fn reply(&mut self, client: ClientHandle, request: RequestId, reply: Reply) {
        self.effects.push(Effect::Reply { client, request, reply });
    }

    pub(crate) fn publish(&mut self, kind: EventKind) {
        self.publish_about(About::default(), kind);
    }

    pub(crate) fn publish_about(&mut self, about: impl Into<About>, kind: EventKind) {
        self.event += 1;
        let About { request, bundle, instance } = about.into();
        self.effects.push(Effect::Publish(Box::new(Event {
            sequence: self.event,
            at: self.now.wall,
            node: self.me,
            request,
            bundle,
            instance,
            kind,
        })));
    }

    pub(crate) fn publish_decision(&mut self, event: conduct_scheduler::DecisionEvent) {
        let conduct_scheduler::DecisionEvent { bundle, instance, decision } = event;
        let about = About { request: None, bundle, instance };
        self.publish_about(about, EventKind::Scheduling(decision));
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
        self.scheduler.step(self.now.time, input, &mut effects);
        self.work.extend(effects.into_iter().map(Work::Scheduler));
    }

    /// To the scheduler of this node, from that of any node.
    pub(crate) fn deliver_to_scheduler(&mut self, from: NodeKey, message: SchedulerMessage) {
        self.step_scheduler(SchedulerInput::Message { from, message });
    }

    /// The message is lost while the system has no owner.
    pub(crate) fn send_to_owner(&mut self, system: &SystemName, message: SchedulerMessage) {
        match self.scheduler.owner(system) {
            Some(owner) if owner == self.me => self.deliver_to_scheduler(owner, message),
            Some(owner) => self.send(owner, Delivery::Stream, &Message::Scheduling(message)),
            None => {}
        }
    }

    // The status of other nodes.

    pub(crate) fn is_quarantined(&self) -> bool {
        self.membership.is_quarantined()
    }

    /// Whether the cluster has no other node, which could replace the instances of this one.
    pub(crate) fn is_only_node(&self) -> bool {
        let mut others = self.membership.members().filter(|it| it.key != self.me);
        self.membership.voters().keys.iter().eq([&self.me])
            && others.all(|it| it.status() == Status::Left)
    }

    /// Whether another node was removed from the cluster. Membership notices that only later.
    pub(crate) fn is_removed(&self, node: &NodeKey) -> bool {
        *node != self.me && self.cluster.is_revoked(node)
    }

    /// Whether the instances of a node get requests.
    pub(crate) fn serves(&self, node: &NodeKey) -> bool {
        let status = self.membership.status(node);
        *node == self.me || matches!(status, Some(Status::Alive | Status::Restarting))
    }

    /// Whether the instances and archives of a node count.
    pub(crate) fn counts(&self, node: &NodeKey) -> bool {
        *node == self.me || self.membership.status(node).is_some_and(is_there)
    }

    /// Whether a node has reported, and neither leaves nor shuts down.
    pub(crate) fn stays(&self, node: &NodeKey) -> bool {
        self.report_of(*node).is_some_and(|it| it.offer.closed != Some(Closed::Emptying))
    }

    /// The voters that answer, this node among them.
    pub(crate) fn answering_voters(&self) -> impl Iterator<Item = &NodeKey> {
        let answers = |voter: &&NodeKey| {
            **voter == self.me || self.membership.status(voter) == Some(Status::Alive)
        };
        self.membership.voters().keys.iter().filter(answers).filter(|it| !self.is_removed(it))
    }

    /// Some tasks are done by one node.
    pub(crate) fn is_first_voter(&self) -> bool {
        self.answering_voters().next() == Some(&self.me)
    }

    /// Core nodes that answer, this one among them.
    pub(crate) fn answering_cores(&self) -> impl Iterator<Item = NodeKey> {
        let answers = |member: &&Member| {
            member.is_core && (member.key == self.me || member.status() == Status::Alive)
        };
        let members = self.membership.members().filter(answers);
        members.map(|member| member.key).filter(|it| !self.is_removed(it))
    }

    // The content of records.

    /// The decoded record that counts for a key, unless it crashed this node before.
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
        match self.crashes.skips(record.payload()) {
            Some(_) => None,
            None => record.read().ok(),
        }
    }

    pub(crate) fn report_of(&self, node: NodeKey) -> Option<Arc<NodeReport>> {
        self.read(&RecordKey::Node(node, OfNode::Report))
    }

    /// Whether this is an own write that is not on disk yet.
    pub(crate) fn is_unstored(&self, write: WriteId) -> bool {
        write.writer == self.state.writer() && write.version > self.state.stored_version()
    }
}

/// Whether the instances of a member count, even if the member does not answer now.
pub(crate) const fn is_there(status: Status) -> bool {
    matches!(status, Status::Alive | Status::Unreachable | Status::Restarting)
}

/// The node's only source of random numbers, from the seed of its driver (splitmix64).
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) const fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(crate) fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// Hashes several numbers.
pub(crate) fn mix(parts: &[u64]) -> u64 {
    parts.iter().fold(0x5bd1_e995, |seed, part| Random::new(seed ^ part.rotate_left(17)).bits())
}

/// Orders nodes, differently for each archive. All nodes get the same order, and the load spreads.
pub(crate) fn preference<const N: usize>(digests: [&Digest; N]) -> u64 {
    let first_bytes = |digest: &Digest| {
        let first = digest.as_bytes().first_chunk().expect("it has 32 bytes");
        u64::from_be_bytes(*first)
    };
    mix(&digests.map(first_bytes))
}
