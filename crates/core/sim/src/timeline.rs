//! The records of a run: the timeline for people, the trace for programs, and the decisions that
//! two runs are compared by.

use conduct_model::{BundleId, Happening, TraceLine};
use conduct_node::{self as node, Event, EventKind, Reply};

use crate::fact::{Decision, Fact, Line, Recording};
use crate::history::{ClientKind, OperationId, Request};
use crate::world::World;

/// Wall clocks without a fault differ by less than this.
const CLOCKS_APART_MILLIS: i64 = 100;

impl World {
    pub(crate) fn record(&mut self, node: usize, fact: &Fact<'_>) {
        match fact {
            Fact::Published(event) if is_decision(&event.kind) => self.decisions.push(Decision {
                at: self.now,
                node,
                bundle: event.bundle,
                what: event.kind.name(),
            }),
            Fact::Requested(_) => self.compare_clocks(),
            Fact::WallClockSet(_)
                if self.is_any_request_pending() || self.clients.is_any(ClientKind::Changer) =>
            {
                self.compare_clocks();
            }
            _ => {}
        }
        if self.recording == Recording::Nothing {
            return;
        }
        if let Some(text) = self.describe(node, fact) {
            let is_of_a_node =
                !matches!(fact, Fact::Fault(_) | Fact::Requested(_) | Fact::Settled(_));
            let (at, node) = (self.now, is_of_a_node.then_some(node));
            self.timeline.push(Line { at, node, text });
        }
        if let Some(what) = self.trace_of(node, fact) {
            let (at_ms, node) = (self.now.as_millis(), self.machines[node].key());
            self.trace.push(TraceLine { at_ms, node, what });
        }
    }

    /// A request is under way: checks whether a voter may refuse its stamp.
    pub(crate) fn compare_clocks(&mut self) {
        let skews = || self.machines.iter().map(|machine| machine.clock.wall_skew_millis);
        let apart = skews().max().unwrap_or_default() - skews().min().unwrap_or_default();
        if apart > CLOCKS_APART_MILLIS {
            self.clocks_apart.get_or_insert(self.now);
        }
    }

    /// The text of a fact, if it belongs on the timeline.
    fn describe(&self, node: usize, fact: &Fact<'_>) -> Option<String> {
        Some(match *fact {
            Fact::DaemonStarted => match self.machines[node].generation {
                1 => "the daemon starts".to_owned(),
                generation => format!("the daemon starts, generation {generation}"),
            },
            Fact::DaemonEnded => "the daemon ends".to_owned(),
            Fact::Paused => "pauses".to_owned(),
            Fact::Resumed => "goes on".to_owned(),
            Fact::PowerLost => "loses power".to_owned(),
            Fact::DiskReplaced => "has a new, empty disk".to_owned(),
            Fact::WallClockSet(by) => format!("its wall clock jumps by {} s", by / 1_000),
            Fact::Fault(text) => format!("-- {text}"),
            Fact::Published(event) => self.describe_event(event)?,
            Fact::Requested(id) => format!("a client asks: {}", self.describe_request(id)),
            Fact::Answered(id, reply) => {
                let reply = match reply {
                    Reply::Acknowledged { durability } => {
                        format!("acknowledged, on {durability} disks")
                    }
                    Reply::Done => "done".to_owned(),
                    Reply::Quarantined(why) => format!(
                        "quarantined, {}; reaches {} of {} voters",
                        why.reason, why.reached, why.voters
                    ),
                    Reply::Unknown { durability } => {
                        format!("unknown, on {durability} disks so far")
                    }
                    Reply::Refused(why) => format!("refused, {why}"),
                };
                format!("answers {}: {reply}", self.describe_request(id))
            }
            Fact::Settled(id) => {
                let outcome = &self.history.get(id).outcome;
                format!("outcome of {}: {outcome}", self.describe_request(id))
            }
            Fact::Ended(id, exit) if self.machines[node].daemon.is_none() => {
                format!("instance {} ended without a daemon: {exit}", id.short())
            }
            _ => return None,
        })
    }

    fn describe_request(&self, id: OperationId) -> String {
        let operation = self.history.get(id);
        let name = self.bundle_name(operation.bundle);
        operation.to_string().replace(&operation.bundle.short(), &name)
    }

    /// The text of an event, with the machines by their numbers.
    fn describe_event(&self, event: &Event) -> Option<String> {
        // These events are the same on every node.
        let is_mirror = matches!(
            event.kind,
            EventKind::BundleAdded { .. }
                | EventKind::BundleRemoved
                | EventKind::InstallationAdded { .. }
                | EventKind::InstallationRemoved { .. }
                | EventKind::InstanceAdded { .. }
                | EventKind::InstanceChanged { .. }
                | EventKind::InstanceRemoved { .. }
                | EventKind::Requested { .. }
        );
        if is_mirror {
            return None;
        }
        let mut text = event.kind.to_string();
        for (node, machine) in self.machines.iter().enumerate().take(64) {
            text = text.replace(&machine.key().short(), &format!("n{node}"));
        }
        let bundle = event.bundle.map(|bundle| self.bundle_name(bundle));
        let instance = event.instance.map(|instance| instance.short());
        Some(match (bundle, instance) {
            (Some(bundle), Some(instance)) => format!("{bundle} {instance}: {text}"),
            (Some(bundle), None) => format!("{bundle}: {text}"),
            (None, Some(instance)) => format!("instance {instance}: {text}"),
            (None, None) => text,
        })
    }

    pub fn bundle_name(&self, bundle: BundleId) -> String {
        let known = self.history.bundles.get(&bundle);
        known.map_or_else(|| bundle.short(), |known| known.descriptor.name.clone())
    }

    fn trace_of(&self, node: usize, fact: &Fact<'_>) -> Option<Happening> {
        Some(match *fact {
            Fact::DaemonStarted => Happening::Born,
            Fact::DaemonEnded => Happening::Died,
            Fact::Paused | Fact::Resumed | Fact::PowerLost | Fact::Fault(_) => {
                let text = self.describe(node, fact)?;
                Happening::Disturbed { text }
            }
            Fact::Published(event) => Happening::Published {
                sequence: event.sequence,
                event: event.kind.name().to_owned(),
                bundle: event.bundle,
                text: event.to_string(),
            },
            Fact::Answered(id, reply) => Happening::Answered {
                request: self.history.get(id).request_id,
                answer: reply.into(),
            },
            Fact::Sent(id) => self.trace_request(id),
            Fact::Forked(id) => {
                let instance = self.instance(node, id)?;
                Happening::Forked {
                    instance: id,
                    bundle: instance.bundle,
                    system: instance.descriptor.system.clone(),
                }
            }
            Fact::Ready(instance) => Happening::Healthy { instance },
            Fact::Stopping(instance) => Happening::Stopping { instance },
            Fact::Ended(instance, _) => Happening::Ended { instance },
            _ => return None,
        })
    }

    fn trace_request(&self, id: OperationId) -> Happening {
        let operation = self.history.get(id);
        let bundle = Some(operation.bundle);
        let (command, bundle, amount) = match operation.request {
            Request::Load => ("load", bundle, None),
            Request::Unload => ("unload", bundle, None),
            Request::Scale(scale) => ("scale", bundle, Some(i64::from(scale))),
            Request::Offset(by) => ("offset", bundle, Some(i64::from(by))),
            Request::Drain(_) => ("drain", None, None),
            Request::Undrain(_) => ("undrain", None, None),
            Request::Leave => ("leave", None, None),
        };
        Happening::Asked {
            request: operation.request_id,
            command: command.to_owned(),
            bundle,
            amount,
        }
    }
}

const fn is_decision(kind: &EventKind) -> bool {
    matches!(
        kind,
        EventKind::MemberUnreachable { .. }
            | EventKind::MemberRestarting { .. }
            | EventKind::MemberDown { .. }
            | EventKind::Quarantined { .. }
            | EventKind::Released
            | EventKind::Scheduling(
                node::Decision::Placed { .. }
                    | node::Decision::Stopping(_)
                    | node::Decision::CrashLoop { .. }
            )
            | EventKind::Starting { .. }
            | EventKind::Stopping { .. }
    )
}
