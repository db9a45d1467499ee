//! Clients send requests, wait for answers, and try another node under the same request id. Other
//! clients are instances, which report that they are ready, and proxies.

use std::sync::Arc;

use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Digest, InstanceId};
use conduct_node::{ClientHandle, Command, Event, EventKind, Input, Load, Node, Refusal, Reply};

use crate::bugs::Bug;
use crate::fact::Fact;
use crate::history::{Bundle, ClientKind, OperationId, Outcome, Request};
use crate::instance::Program;
use crate::machine::Archive;
use crate::time::{Moment, millis, secs};
use crate::world::{Needs, World};

/// From a client to a node.
const TO_NODE: Moment = millis(1);
/// A client without an answer tries another node after this.
const ANSWER_TIMEOUT: Moment = secs(15);
const LEAVE_TIMEOUT: Moment = secs(60);
const TRIES_MAX: usize = 8;
/// A proxy applies a change after this.
const PROXY_DELAY: Moment = millis(80);

impl World {
    /// Makes a bundle known to clients, so that they can load it.
    pub fn publish(&mut self, descriptor: Descriptor, program: Program) -> BundleId {
        let number = self.history.bundles.len();
        let text = format!("{} {number} {}", self.seed, descriptor.name);
        let id = BundleId::plain(Digest::of(text.as_bytes()));
        let descriptor = Arc::new(descriptor);
        let bundle = Bundle { descriptor, program };
        self.history.bundles.insert(id, bundle);
        id
    }

    /// A client sends a request to a node, and repeats it until it knows the outcome.
    pub fn request(&mut self, node: usize, bundle: BundleId, request: Request) -> OperationId {
        let id = self.clients.draw_request_id();
        let operation = self.history.begin(self.now, bundle, request, id);
        self.fact(0, &Fact::Requested(operation));
        self.send_request(operation, node);
        operation
    }

    /// A client sends the same request again, under the same id.
    pub fn repeat(&mut self, operation: OperationId, node: usize) {
        self.history.get_mut(operation).may_have_worked = true;
        self.history.get_mut(operation).reopen();
        self.send_request(operation, node);
    }

    /// Clients repeat all requests with an unknown outcome.
    pub(crate) fn repeat_unknown(&mut self, node: usize) {
        let is_unknown = |outcome: &Outcome| {
            use Outcome::{NotLoaded, StillRunning, Unknown};
            matches!(outcome, Unknown | NotLoaded | StillRunning)
        };
        let operations = self.history.operations.iter();
        // A request to leave means the node that gets it.
        let unknown =
            operations.filter(|it| is_unknown(&it.outcome) && it.request != Request::Leave);
        for operation in unknown.map(|operation| operation.id).collect::<Vec<_>>() {
            self.history.get_mut(operation).retries = 0;
            self.history.get_mut(operation).reopen();
            self.send_request(operation, node);
        }
    }

    fn send_request(&mut self, id: OperationId, node: usize) {
        if self.machines[node].daemon.is_none() {
            return self.try_another(id, node);
        }
        let operation = self.history.get_mut(id);
        let (bundle, request) = (operation.bundle, operation.request);
        let archives = &self.machines[node].archives;
        if request == Request::Load && !archives.contains_key(&bundle.bundle) {
            if operation.uploads >= TRIES_MAX {
                return self.give_up(id);
            }
            operation.uploads += 1;
            // The load is sent when the archive has arrived. If it does not arrive, the load fails
            // and the client tries again.
            let at = self.upload(node, bundle.bundle);
            return self.client_event_at(at, move |world| world.send_request(id, node));
        }
        operation.tries.push((node, self.now));
        let request_id = operation.request_id;
        let client = self.clients.wait(node, ClientKind::Operator(id));
        self.fact(node, &Fact::Sent(id));
        let is_lost = match request {
            Request::Scale(_) | Request::Unload => self.bugs.has(Bug::LostCommand),
            Request::Offset(_) => self.bugs.has(Bug::TwoMajorities),
            _ => false,
        };
        if is_lost {
            return self.replied(node, client, &Reply::Acknowledged { durability: 3 });
        }
        let command = self.command(bundle, request);
        let asked = conduct_node::Request { client, id: request_id, command };
        self.input_in(node, TO_NODE, Input::Request(asked));
        let timeout = match request {
            Request::Leave => LEAVE_TIMEOUT,
            _ => ANSWER_TIMEOUT,
        };
        self.client_event_at(self.now + timeout, move |world| {
            if world.clients.take(client).is_some() {
                world.history.get_mut(id).may_have_worked = true;
                world.try_another(id, node);
            }
        });
    }

    fn command(&self, bundle: BundleId, request: Request) -> Command {
        let key = |node: usize| self.machines[node].key();
        match request {
            Request::Load => Command::Load(Box::new(Load {
                bundle,
                descriptor: Arc::clone(&self.history.bundles[&bundle].descriptor),
                bundle_bytes: self.history.archive_bytes(bundle.bundle),
                configuration_bytes: 0,
            })),
            Request::Unload => Command::Unload { bundle },
            Request::Scale(scale) => {
                let scale = scale + u32::from(self.bugs.has(Bug::WrongScale));
                Command::Scale { bundle, scale, affinity: None }
            }
            Request::Offset(by) => Command::Offset { bundle, by },
            Request::Drain(node) => Command::Drain { node: key(node), is_forced: false },
            Request::Undrain(node) => Command::Undrain { node: key(node) },
            Request::Leave => Command::Leave,
        }
    }

    /// A node has answered a client.
    pub(crate) fn replied(&mut self, node: usize, client: ClientHandle, reply: &Reply) {
        match self.clients.take(client) {
            Some((_, ClientKind::Operator(operation))) => {
                self.handle_operator_reply(operation, node, reply);
            }
            Some((_, ClientKind::Instance(instance, tries))) => match reply {
                Reply::Done | Reply::Acknowledged { .. } => {
                    self.call_answered(node, instance, true);
                }
                Reply::Refused(_) => self.call_answered(node, instance, false),
                Reply::Quarantined(_) | Reply::Unknown { .. } => {
                    self.call_again(node, instance, tries);
                }
            },
            Some((_, ClientKind::Driver)) => self.clients.keep_reply(client, reply.clone()),
            Some((_, ClientKind::Proxy | ClientKind::Changer)) | None => {}
        }
    }

    fn handle_operator_reply(&mut self, id: OperationId, node: usize, reply: &Reply) {
        let may_have_worked = self.history.get(id).may_have_worked;
        self.fact(node, &Fact::Answered(id, reply));
        self.coverage.count(match reply {
            Reply::Acknowledged { .. } => "acknowledged",
            Reply::Done => "done",
            Reply::Quarantined(_) => "quarantined",
            Reply::Unknown { .. } => "unknown",
            Reply::Refused(_) => "refused",
        });
        let outcome = match reply {
            Reply::Acknowledged { .. } | Reply::Done => Outcome::Ok,
            Reply::Unknown { .. } => {
                self.history.get_mut(id).may_have_worked = true;
                return self.try_another(id, node);
            }
            Reply::Quarantined(_)
            | Reply::Refused(
                Refusal::Busy { .. }
                | Refusal::NoCore(_)
                | Refusal::NodeTooOld(_)
                | Refusal::DiskFailed
                | Refusal::ArchiveMissing(_)
                | Refusal::NoRoomForArchive(_),
            ) => return self.try_another(id, node),
            Reply::Refused(why) if !may_have_worked => Outcome::Refused(why.to_string()),
            // An earlier try may have had its effect before this one was refused.
            Reply::Refused(Refusal::NotLoaded(_)) => Outcome::NotLoaded,
            Reply::Refused(Refusal::StillRunning { .. }) => Outcome::StillRunning,
            Reply::Refused(_) => Outcome::Unknown,
        };
        self.settle(id, outcome);
    }

    fn settle(&mut self, operation: OperationId, outcome: Outcome) {
        self.history.get_mut(operation).settle(self.now, outcome);
        self.fact(0, &Fact::Settled(operation));
    }

    /// The client asks another node, under the same request id.
    fn try_another(&mut self, id: OperationId, node: usize) {
        let operation = self.history.get_mut(id);
        operation.retries += 1;
        if operation.retries >= TRIES_MAX || operation.request == Request::Leave {
            return self.give_up(id);
        }
        let nodes = self.machines.len() as u64;
        let dice = &mut self.clients.dice;
        let next = (node as u64 + 1 + dice.below(nodes.max(2) - 1)) % nodes;
        let pause = millis(200 + dice.below(800));
        self.client_event_at(self.now + pause, move |world| {
            world.send_request(id, next as usize);
        });
    }

    fn give_up(&mut self, id: OperationId) {
        let outcome = match self.history.get(id).may_have_worked {
            true => Outcome::Unknown,
            false => Outcome::Refused("no node took it".to_owned()),
        };
        self.settle(id, outcome);
    }

    /// All clients that wait for an answer of this node have lost the connection.
    pub(crate) fn break_client_connections(&mut self, node: usize) {
        for kind in self.clients.take_all_at(node) {
            match kind {
                ClientKind::Operator(id) => {
                    self.history.get_mut(id).may_have_worked = true;
                    self.try_another(id, node);
                }
                ClientKind::Instance(instance, tries) => self.call_again(node, instance, tries),
                ClientKind::Proxy | ClientKind::Changer | ClientKind::Driver => {}
            }
        }
    }

    // Instances and proxies.

    /// An instance reports to its node that it is ready.
    pub(crate) fn call_node(&mut self, node: usize, instance: InstanceId, tries: u8) {
        let command = Command::SignalStarted { instance };
        self.send_command(node, TO_NODE, ClientKind::Instance(instance, tries), command);
    }

    /// Sends a command whose outcome is not part of the history.
    pub(crate) fn send_command(
        &mut self,
        node: usize,
        delay: Moment,
        kind: ClientKind,
        command: Command,
    ) -> ClientHandle {
        let client = self.clients.wait(node, kind);
        let id = self.clients.draw_request_id();
        let request = conduct_node::Request { client, id, command };
        self.input_in(node, delay, Input::Request(request));
        client
    }

    /// A daemon tells its node what it has measured.
    pub(crate) fn send_report(&mut self, node: usize, command: Command) {
        if self.machines[node].daemon.is_some() {
            self.send_command(node, Moment::ZERO, ClientKind::Proxy, command);
        }
    }

    /// An operator changes a volume, a rollout or a policy.
    pub(crate) fn send_change(&mut self, node: usize, command: Command) {
        self.disturb(node);
        self.compare_clocks();
        self.send_command(node, Moment::ZERO, ClientKind::Changer, command);
    }

    /// Clients that follow the events of a node get one.
    pub(crate) fn notify_clients(&mut self, node: usize, event: &Event) {
        match (&event.kind, event.bundle) {
            (EventKind::BundleRemoved, Some(bundle))
                if self.bugs.strikes_once(Bug::DroppedRemoval) =>
            {
                let archive =
                    Archive { bytes: self.history.archive_bytes(bundle.bundle), is_damaged: false };
                self.machines[node].archives.insert(bundle.bundle, archive);
                let load = self.command(bundle, Request::Load);
                self.send_command(node, secs(6), ClientKind::Proxy, load);
            }
            (EventKind::InstanceChanged { .. } | EventKind::InstanceRemoved { .. }, _) => {
                self.client_event_at(self.now + PROXY_DELAY, move |world| {
                    if world.machines[node].is_awake()
                        && let Some(version) = world.node(node).map(Node::routing_version)
                    {
                        let applied = Command::RoutingApplied { version };
                        world.send_command(node, TO_NODE, ClientKind::Proxy, applied);
                    }
                });
            }
            _ => {}
        }
    }

    fn client_event_at(&mut self, at: Moment, act: impl FnOnce(&mut World) + 'static) {
        self.plan(at, 0, Needs::Nothing, |world, _| {
            act(world);
        });
    }
}
