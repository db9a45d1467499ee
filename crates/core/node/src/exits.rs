//! Route withdrawal for a node with a failing disk. Such a node asks a voter to replicate its status.
//! If no voter does, or the node could not even join, it tells each peer directly which of its
//! instances have exited. Peers stop routing to them, and persist nothing. A voter with a failing disk
//! does the same for the agents that report to it.

use std::sync::Arc;

use conduct_membership::{Delivery, Status};
use conduct_model::{NodeKey, SortedSet, TimeSpan};
use conduct_scheduler::{Cause, InstanceState};
use conduct_state::{NodeRecordKind, RecordKey};

use crate::cluster::{InstancePage, ListedInstance, PAGES};
use crate::messages::{Exits, Message};
use crate::node::Node;
use crate::withdrawals::ExitAnnouncer;

/// Announcements are not acknowledged, so they are repeated.
const RESEND_INTERVAL: TimeSpan = TimeSpan::secs(1);

/// How long an announcement stays in effect unless it is repeated. The sender may have been a clone
/// of the node, and the original never publishes a correction.
const ANNOUNCEMENT_TTL: TimeSpan = TimeSpan::secs(10);

impl Node {
    pub(crate) fn announce_exits(&mut self) {
        let now = self.shared.now.time;
        let exits = self.unreported_exits();
        let announcer = &mut self.exit_announcer;
        if exits != announcer.exits {
            let send_at = (!exits.is_empty()).then_some(now);
            *announcer = ExitAnnouncer { exits, send_at };
        }
        if announcer.due() > now {
            return;
        }

        announcer.send_at = Some(now + RESEND_INTERVAL);
        let exits = announcer.exits.clone();
        self.broadcast_exits(self.shared.me, exits);
    }

    /// Announces the instances that are ready according to the replicated page `key` of an agent, but
    /// have stopped according to its newer report. The agent repeats that report until it is replicated.
    pub(crate) fn announce_agent_exits(
        &mut self,
        agent: NodeKey,
        key: &RecordKey,
        reported: &InstancePage,
    ) {
        let Some(replicated) = self.shared.read::<InstancePage>(key) else { return };
        let key = |listed: &ListedInstance| (listed.id(), listed.started_at);
        let running = reported.iter().filter(|listed| {
            !matches!(listed.scheduled.state, InstanceState::Stopping | InstanceState::Ended(_))
        });
        let running = Exits::from_iter(running.map(key));

        let ready = replicated.iter().filter(|listed| listed.is_ready()).map(key);
        let exits = Exits::from_iter(ready.filter(|instance| !running.contains(instance)));
        if !exits.is_empty() {
            self.handle_exits(agent, &exits);
            self.broadcast_exits(agent, exits);
        }
    }

    fn broadcast_exits(&mut self, host: NodeKey, exits: Exits) {
        let message = Message::Exited(host, exits);
        let members = self.shared.membership.members().map(|member| member.key);
        let peers = members
            .filter(|peer| ![self.shared.me, host].contains(peer) && self.shared.is_live(peer));
        for peer in peers.collect::<Vec<_>>() {
            self.announce_address(peer);
            self.shared.send(peer, Delivery::Stream, &message);
        }
    }

    fn unreported_exits(&self) -> Exits {
        let cannot_report = self.shared.config.node_type.is_core()
            && self.shared.persistence.is_failing()
            && (!self.has_left_quarantine || self.own_reports.is_overdue());
        if !cannot_report {
            return Exits::new();
        }

        // Exclude lost instances: a clone of this node reports all of the original's as lost.
        let exited = self.instances.list().filter(|listed| {
            matches!(&listed.scheduled.state, InstanceState::Ended(end) if end.cause != Cause::Lost)
        });
        exited.map(|listed| (listed.id(), listed.started_at)).collect()
    }

    /// Stops routing to instances of `host`, until the next version of its instance list arrives or
    /// the announcement expires.
    pub(crate) fn handle_exits(&mut self, host: NodeKey, exits: &Exits) {
        self.exits_expire_at.insert(host, self.shared.now.time + ANNOUNCEMENT_TTL);

        let is_stale = |listed: &ListedInstance| {
            listed.is_ready() && exits.contains(&(listed.id(), listed.started_at))
        };
        let stale = self.shared.cluster.instances_on(&host).filter(|listed| is_stale(listed));
        let pages: SortedSet<u8> = stale.map(|listed| ListedInstance::page(listed.id())).collect();

        for page in pages {
            let current = self.shared.cluster.instances_on_page(&host, page);
            let patched = current.map(|listed| ListedInstance {
                is_check_failing: listed.is_check_failing || is_stale(listed),
                ..listed.clone()
            });
            let patched = Arc::new(patched.collect());
            self.revision += 1;
            let change = self.shared.cluster.set_instances(host, page, Some(patched));
            self.propagate_change(change, true);
        }
    }

    /// Restores the replicated instance lists of nodes that have stopped announcing exits.
    pub(crate) fn expire_exits(&mut self) {
        let now = self.shared.now.time;
        let expired = self.exits_expire_at.iter().filter(|(_, at)| **at <= now);
        for node in expired.map(|(node, _)| *node).collect::<Vec<_>>() {
            // An unresponsive daemon cannot repeat its announcement, which is still true.
            if matches!(
                self.shared.membership.status(&node),
                Some(Status::Unreachable | Status::Restarting)
            ) {
                self.exits_expire_at.insert(node, now + ANNOUNCEMENT_TTL);
                continue;
            }

            self.exits_expire_at.remove(&node);
            for page in 0..PAGES {
                let key = RecordKey::Node(node, NodeRecordKind::Instances(page));
                let Some(record) = self.shared.state.get(&key).cloned() else { continue };
                self.revision += 1;
                let change = self.decode_record(&key, Some(&record), false);
                self.propagate_change(change, true);
                self.shared.crashes.end_record();
            }
        }
    }
}
