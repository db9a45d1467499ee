//! Simulated clients. Operators send requests and retry them on other nodes under the same request
//! ID, instances report readiness, and proxies confirm routing changes.

use std::sync::Arc;

use conduct_model::runtime::Descriptor;
use conduct_model::{Digest, InstanceId, RequestId, SpecId};
use conduct_node::{
    ClientHandle, Command, CommandRejection, Event, EventKind, Input, Load, Node, Reply,
};

use crate::bugs::Bug;
use crate::fact::Fact;
use crate::history::{ClientKind, OperationId, Outcome, Request, SimulatedSpec};
use crate::instance::Behavior;
use crate::machine::Archive;
use crate::time::{SimTime, millis, secs};
use crate::world::{Requires, World};

/// Network latency from a client to a node.
const CLIENT_LATENCY: SimTime = millis(1);
/// How long a client waits for a response before it retries on another node.
const RESPONSE_TIMEOUT: SimTime = secs(15);
const LEAVE_TIMEOUT: SimTime = secs(60);
const ATTEMPTS_MAX: usize = 8;
/// Time a proxy takes to apply a routing change.
const PROXY_DELAY: SimTime = millis(80);

impl World {
    /// Registers a spec so that clients can load it, and returns its ID.
    pub fn publish(&mut self, descriptor: Descriptor, behavior: Behavior) -> SpecId {
        let number = self.history.specs.len();
        let text = format!("{} {number} {}", self.seed, descriptor.name);
        let id = SpecId::plain(Digest::of(text.as_bytes()));
        let descriptor = Arc::new(descriptor);
        let spec = SimulatedSpec { descriptor, behavior };
        self.history.specs.insert(id, spec);
        id
    }

    /// Sends a client request to `node`, retrying until the outcome is known or the attempts are
    /// exhausted.
    pub fn request(&mut self, node: usize, spec: SpecId, request: Request) -> OperationId {
        let id = self.clients.random_request_id();
        let operation = self.history.begin(self.now, spec, request, id);
        self.emit(0, &Fact::Requested(operation));
        self.send_request(operation, node);
        operation
    }

    /// Resends an earlier request to `node` under the same request ID.
    pub fn resend(&mut self, operation: OperationId, node: usize) {
        self.history.get_mut(operation).may_have_applied = true;
        self.history.get_mut(operation).reopen();
        self.send_request(operation, node);
    }

    /// Resends all requests with an unknown outcome to `node`.
    pub(crate) fn resend_unknown(&mut self, node: usize) {
        let is_unknown = |outcome: &Outcome| {
            use Outcome::{NotLoaded, StillRunning, Unknown};
            matches!(outcome, Unknown | NotLoaded | StillRunning)
        };
        let operations = self.history.operations.iter();
        // A leave request applies to the node that receives it, so it cannot be resent elsewhere.
        let unknown = operations.filter(|operation| {
            is_unknown(&operation.outcome) && operation.request != Request::Leave
        });

        for operation in unknown.map(|operation| operation.id).collect::<Vec<_>>() {
            self.history.get_mut(operation).retries = 0;
            self.history.get_mut(operation).reopen();
            self.send_request(operation, node);
        }
    }

    fn send_request(&mut self, id: OperationId, node: usize) {
        if self.machines[node].daemon.is_none() {
            return self.retry_on_other_node(id, node);
        }

        let operation = self.history.get_mut(id);
        let spec = operation.spec;
        let request = operation.request;
        let archives = &self.machines[node].archives;
        if request == Request::Load && !archives.contains_key(&spec.archive) {
            if operation.uploads >= ATTEMPTS_MAX {
                return self.give_up(id);
            }
            operation.uploads += 1;
            // Send the load once the upload completes. If the upload fails, the client retries it.
            let at = self.upload(node, spec.archive);
            return self.schedule_client_event(at, move |world| world.send_request(id, node));
        }

        operation.attempts.push((node, self.now));
        let request_id = operation.request_id;
        let client = self.clients.wait(node, ClientKind::Operator(id));
        self.emit(node, &Fact::Sent(id));

        let is_lost = match request {
            Request::Scale(_) | Request::Unload => self.bugs.has(Bug::LostCommand),
            Request::Offset(_) => self.bugs.has(Bug::TwoMajorities),
            _ => false,
        };
        if is_lost {
            return self.handle_reply(node, client, &Reply::Acknowledged { durability: 3 });
        }

        let command = self.command(spec, request);
        let message = conduct_node::Request { client, id: request_id, command };
        self.schedule_input(node, CLIENT_LATENCY, Input::Request(message));

        let timeout = match request {
            Request::Leave => LEAVE_TIMEOUT,
            _ => RESPONSE_TIMEOUT,
        };
        self.schedule_client_event(self.now + timeout, move |world| {
            if world.clients.take(client).is_some() {
                world.history.get_mut(id).may_have_applied = true;
                world.retry_on_other_node(id, node);
            }
        });
    }

    fn command(&self, spec: SpecId, request: Request) -> Command {
        let key = |node: usize| self.machines[node].key();
        match request {
            Request::Load => Command::Load(Box::new(Load {
                spec,
                descriptor: Arc::clone(&self.history.specs[&spec].descriptor),
                archive_bytes: self.history.archive_bytes(spec.archive),
                configuration_bytes: 0,
            })),
            Request::Unload => Command::Unload { spec },
            Request::Scale(scale) => {
                let scale = scale + u32::from(self.bugs.has(Bug::WrongScale));
                Command::Scale { spec, scale, affinity: None }
            }
            Request::Offset(by) => Command::Offset { spec, by, affinity: None },
            Request::Drain(node) => Command::Drain { node: key(node), is_forced: false },
            Request::Undrain(node) => Command::Undrain { node: key(node) },
            Request::Leave => Command::Leave,
        }
    }

    /// Delivers a node's reply to the waiting client.
    pub(crate) fn handle_reply(&mut self, node: usize, client: ClientHandle, reply: &Reply) {
        match self.clients.take(client) {
            Some((_, ClientKind::Operator(operation))) => {
                self.handle_operator_reply(operation, node, reply);
            }
            Some((_, ClientKind::Instance(instance, attempts))) => match reply {
                Reply::Done | Reply::Acknowledged { .. } => {
                    self.handle_ready_response(node, instance, true);
                }
                Reply::Rejected(_) => self.handle_ready_response(node, instance, false),
                Reply::Quarantined(_) | Reply::OnHold(_) | Reply::Unknown { .. } => {
                    self.retry_ready_signal(node, instance, attempts);
                }
            },
            Some((_, ClientKind::Scenario)) => self.clients.store_reply(client, reply.clone()),
            Some((_, ClientKind::Proxy | ClientKind::OneShot)) | None => {}
        }
    }

    fn handle_operator_reply(&mut self, id: OperationId, node: usize, reply: &Reply) {
        let may_have_applied = self.history.get(id).may_have_applied;
        self.emit(node, &Fact::Responded(id, reply));
        self.coverage.count(match reply {
            Reply::Acknowledged { .. } => "acknowledged",
            Reply::Done => "done",
            Reply::OnHold(_) => "on hold",
            Reply::Quarantined(_) => "quarantined",
            Reply::Unknown { .. } => "unknown",
            Reply::Rejected(_) => "rejected",
        });

        let outcome = match reply {
            _ if self.bugs.has(Bug::NoOutcome) => Outcome::Unknown,
            Reply::Acknowledged { .. } | Reply::Done => Outcome::Ok,
            Reply::OnHold(_) => {
                assert!(self.poison.is_some(), "only a poison record makes a project unreadable");
                Outcome::OnHold
            }
            Reply::Unknown { .. } => {
                self.history.get_mut(id).may_have_applied = true;
                return self.retry_on_other_node(id, node);
            }
            Reply::Quarantined(_)
            | Reply::Rejected(
                CommandRejection::Busy { .. }
                | CommandRejection::QuorumTimeout
                | CommandRejection::NoOwner(_)
                | CommandRejection::NotCore(_)
                | CommandRejection::NodeTooOld(_)
                | CommandRejection::DiskFailed
                | CommandRejection::ArchiveMissing(_)
                | CommandRejection::NoSpaceForArchive(_),
            ) => return self.retry_on_other_node(id, node),
            Reply::Rejected(reason) if !may_have_applied => Outcome::Rejected(reason.to_string()),
            // An earlier attempt may have taken effect before this one was rejected.
            Reply::Rejected(CommandRejection::NotLoaded(_)) => Outcome::NotLoaded,
            Reply::Rejected(CommandRejection::StillRunning { .. }) => Outcome::StillRunning,
            Reply::Rejected(_) => Outcome::Unknown,
        };
        self.complete_operation(id, outcome);
    }

    fn complete_operation(&mut self, operation: OperationId, outcome: Outcome) {
        self.history.get_mut(operation).complete(self.now, outcome);
        self.emit(0, &Fact::Completed(operation));
    }

    /// Retries the request on another node after a random delay, under the same request ID.
    fn retry_on_other_node(&mut self, id: OperationId, node: usize) {
        let operation = self.history.get_mut(id);
        operation.retries += 1;
        if operation.retries >= ATTEMPTS_MAX || operation.request == Request::Leave {
            return self.give_up(id);
        }

        let nodes = self.machines.len() as u64;
        let rng = &mut self.clients.rng;
        let drawn = (node as u64 + 1 + rng.below(nodes.max(2) - 1)) % nodes;
        // Chance alone could send every attempt to the same two unusable nodes.
        let is_untried = |next: &u64| {
            operation.retries >= ATTEMPTS_MAX / 2
                && operation.attempts.iter().all(|(tried, _)| *tried as u64 != *next)
        };
        let next = (drawn..nodes).chain(0..drawn).find(is_untried).unwrap_or(drawn);
        let backoff = millis(200 + rng.below(800));
        self.schedule_client_event(self.now + backoff, move |world| {
            world.send_request(id, next as usize);
        });
    }

    fn give_up(&mut self, id: OperationId) {
        let outcome = if self.history.get(id).may_have_applied {
            Outcome::Unknown
        } else {
            Outcome::Rejected("no node accepted the request".to_owned())
        };
        self.complete_operation(id, outcome);
    }

    /// Drops the connections of all clients that are waiting for a response from `node`.
    pub(crate) fn break_client_connections(&mut self, node: usize) {
        for kind in self.clients.take_all_at(node) {
            match kind {
                ClientKind::Operator(id) => {
                    self.history.get_mut(id).may_have_applied = true;
                    self.retry_on_other_node(id, node);
                }
                ClientKind::Instance(instance, attempts) => {
                    self.retry_ready_signal(node, instance, attempts);
                }
                ClientKind::Proxy | ClientKind::OneShot | ClientKind::Scenario => {}
            }
        }
    }

    // Instances and proxies.

    /// Sends an instance's readiness signal to its node.
    pub(crate) fn send_ready_signal(&mut self, node: usize, instance: InstanceId, attempts: u8) {
        let command = Command::SignalStarted { instance };
        self.send_command(node, CLIENT_LATENCY, ClientKind::Instance(instance, attempts), command);
    }

    /// Sends a command without recording it in the request history.
    pub(crate) fn send_command(
        &mut self,
        node: usize,
        delay: SimTime,
        kind: ClientKind,
        command: Command,
    ) -> ClientHandle {
        let client = self.clients.wait(node, kind);
        let id = self.clients.random_request_id();
        let request = conduct_node::Request { client, id, command };
        self.schedule_input(node, delay, Input::Request(request));
        client
    }

    /// Like [`World::send_change`], but with the given request ID.
    pub fn send_request_once(&mut self, node: usize, id: RequestId, command: Command) {
        self.record_disruption(node);
        self.record_clock_skew();
        let client = self.clients.wait(node, ClientKind::OneShot);
        let request = conduct_node::Request { client, id, command };
        self.schedule_input(node, SimTime::ZERO, Input::Request(request));
    }

    /// Sends a local report, such as a measurement, from the simulated daemon to its node state
    /// machine.
    pub fn send_report(&mut self, node: usize, command: Command) {
        if self.machines[node].daemon.is_some() {
            self.send_command(node, SimTime::ZERO, ClientKind::Proxy, command);
        }
    }

    /// Sends an operator's change to a volume, rollout or project, without retries.
    pub(crate) fn send_change(&mut self, node: usize, command: Command) {
        self.record_disruption(node);
        self.record_clock_skew();
        self.send_command(node, SimTime::ZERO, ClientKind::OneShot, command);
    }

    /// Delivers an event to the clients that subscribe to the node's event stream.
    pub(crate) fn notify_clients(&mut self, node: usize, event: &Event) {
        match (&event.kind, event.spec) {
            (EventKind::SpecRemoved, Some(spec)) if self.bugs.trigger_once(Bug::DroppedRemoval) => {
                let archive =
                    Archive { bytes: self.history.archive_bytes(spec.archive), is_corrupt: false };
                self.machines[node].archives.insert(spec.archive, archive);
                let load = self.command(spec, Request::Load);
                self.send_command(node, secs(6), ClientKind::Proxy, load);
            }
            (EventKind::InstanceChanged { .. } | EventKind::InstanceRemoved { .. }, _) => {
                self.schedule_client_event(self.now + PROXY_DELAY, move |world| {
                    if world.machines[node].is_up()
                        && let Some(version) = world.node(node).map(Node::routing_version)
                    {
                        let applied = Command::RoutingApplied { version };
                        world.send_command(node, CLIENT_LATENCY, ClientKind::Proxy, applied);
                    }
                });
            }
            _ => {}
        }
    }

    fn schedule_client_event(&mut self, at: SimTime, action: impl FnOnce(&mut World) + 'static) {
        self.schedule_event(at, 0, Requires::Nothing, |world, _| {
            action(world);
        });
    }
}
