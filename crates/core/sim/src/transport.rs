//! Simulates the transport between daemons. Connections can become half-open, and packets can be
//! lost, delayed, duplicated or replayed.

use std::net::SocketAddr;

use bytes::Bytes;
use conduct_node::{Input, LinkEvent};

use crate::bugs::Bug;
use crate::machine::index_at;
use crate::network::{ACK_BYTES, Delivery, EndId, EndState, Packet};
use crate::time::{SimTime, micros, millis, secs};
use crate::world::{Requires, World};

/// Send times of the handshake packets, relative to the start of a connection attempt.
const HELLO_OFFSETS: [SimTime; 3] = [SimTime::ZERO, millis(300), millis(900)];
/// How long a connection attempt waits for a response.
const CONNECT_TIMEOUT: SimTime = secs(2);
/// Initial backoff between connection attempts.
const BACKOFF_MIN: SimTime = millis(100);
const BACKOFF_MAX: SimTime = millis(500);
/// Idle time after which a connection is considered dead.
const IDLE_TIMEOUT: SimTime = secs(20);
/// Idle time after which a persistent connection sends a keepalive.
const KEEPALIVE_INTERVAL: SimTime = secs(8);
/// Initial retransmission timeout for lost stream data.
const RETRANSMIT_TIMEOUT: SimTime = millis(30);
/// Maximum delay before blocked frames are retransmitted after a partition heals.
const RESEND_DELAY_MAX: SimTime = millis(500);
/// Maximum number of frames queued while a connection is opening or partitioned.
const WAITING_FRAMES_MAX: usize = 256;

/// Overhead per packet: IP and UDP headers, a QUIC short header, the authentication tag and a frame
/// header.
const PACKET_OVERHEAD_BYTES: u64 = 28 + 11 + 16 + 3;
const STREAM_PACKET_BYTES: u64 = 1_200;
/// Handshake bytes sent by the connecting side: a padded hello, its certificate and ACKs.
const CONNECT_BYTES: u64 = 1_228 + 1_300 + 3 * ACK_BYTES;
/// Handshake bytes sent by the accepting side: a padded hello with its certificate, a session
/// ticket and ACKs.
const ACCEPT_BYTES: u64 = 1_228 + 1_100 + 250 + 2 * ACK_BYTES;

impl World {
    // Packets.

    /// Sends a datagram or frame from the daemon on `node` to the daemon on `peer`.
    pub(crate) fn send(&mut self, node: usize, peer: usize, delivery: Delivery, bytes: Bytes) {
        if node == peer || peer >= self.machines.len() {
            return;
        }

        self.machines[node].payload_bytes += bytes.len() as u64;
        let end = self.network.connections.end(node, peer);
        let local = &mut self.network.connections[end];
        let EndState::Open(generation) = local.state else {
            if delivery == Delivery::Frame {
                self.send_once_open(end, bytes);
            }
            return;
        };

        let packets = match delivery {
            Delivery::Datagram => 1,
            Delivery::Frame => (bytes.len() as u64).div_ceil(STREAM_PACKET_BYTES).max(1),
        };
        let sent = bytes.len() as u64 + packets * PACKET_OVERHEAD_BYTES;
        self.machines[node].sent_bytes += sent + local.ack_bytes_on_send(self.now);

        let is_stuck = !local.stuck.is_empty() || !self.network.can_deliver(node, peer);
        match delivery {
            Delivery::Datagram => self.send_datagram(end, generation, bytes),
            Delivery::Frame if is_stuck => self.hold_frame(end, bytes),
            Delivery::Frame => self.send_frame(end, generation, bytes),
        }
    }

    fn send_once_open(&mut self, end: EndId, bytes: Bytes) {
        let local = &mut self.network.connections[end];
        if local.outbox.len() < WAITING_FRAMES_MAX {
            local.outbox.push(bytes);
        }
        if local.state == EndState::Closed {
            self.connect(end);
        }
    }

    fn send_datagram(&mut self, end: EndId, to_generation: u32, bytes: Bytes) {
        let packet = self.encrypt(end, to_generation, Delivery::Datagram, bytes);
        if let Some((at, recorded)) = self.network.attacker.tap(self.now, &packet) {
            self.deliver(at, recorded);
        }

        let (node, peer) = self.nodes_of(end);
        if !self.network.can_deliver(node, peer) {
            return;
        }
        let network = &mut self.network;
        let [first, second] = network.conditions.transmit(self.now, &mut network.rng);
        if let Some(at) = second {
            self.deliver(at, packet.clone());
        }
        if let Some(at) = first {
            self.deliver(at, packet);
        }
    }

    fn send_frame(&mut self, end: EndId, to_generation: u32, bytes: Bytes) {
        let transmission = micros(bytes.len() as u64 / 100);
        let packet = self.encrypt(end, to_generation, Delivery::Frame, bytes);
        let network = &mut self.network;
        let arrival = network.conditions.transmit_reliably(
            self.now,
            network.conditions_until,
            RETRANSMIT_TIMEOUT,
            &mut network.rng,
        );
        let local = &mut network.connections[end];
        local.ordered_until = (arrival + transmission).max(local.ordered_until + micros(1));
        let at = local.ordered_until;
        self.deliver(at, packet);
    }

    fn hold_frame(&mut self, end: EndId, bytes: Bytes) {
        let local = &mut self.network.connections[end];
        if local.stuck.len() >= WAITING_FRAMES_MAX {
            return self.coverage.count("frame dropped");
        }
        local.stuck.push_back(bytes);
        if local.stuck.len() == 1 {
            self.network.stuck.push(end);
        }
    }

    /// Schedules the retransmission of blocked frames after links are restored.
    pub(crate) fn resend_stuck(&mut self) {
        for end in std::mem::take(&mut self.network.stuck) {
            let delay = micros(self.network.rng.below(RESEND_DELAY_MAX.as_micros()));
            // Unlike a packet, this timer must survive a pause that overflows the socket buffer.
            let (node, peer) = self.nodes_of(end);
            let requires = Requires::Generation(self.machines[node].generation);
            self.schedule_event(self.now + delay, node, requires, move |world, _| {
                let local = &world.network.connections[end];
                let EndState::Open(generation) = local.state else {
                    return;
                };
                if local.stuck.is_empty() {
                    return;
                }
                if !world.network.can_deliver(node, peer) {
                    return world.network.stuck.push(end);
                }
                for bytes in std::mem::take(&mut world.network.connections[end].stuck) {
                    world.send_frame(end, generation, bytes);
                }
            });
        }
    }

    fn encrypt(
        &mut self,
        end: EndId,
        to_generation: u32,
        delivery: Delivery,
        bytes: Bytes,
    ) -> Packet {
        let local = &mut self.network.connections[end];
        local.number += 1;
        Packet {
            to: end.other(),
            from_generation: self.machines[local.node as usize].generation,
            to_generation,
            number: local.number,
            is_replay: false,
            delivery,
            bytes,
        }
    }

    fn deliver(&mut self, at: SimTime, packet: Packet) {
        let node = self.network.connections[packet.to].node as usize;
        self.schedule_event(at, node, Requires::Daemon, |world, node| world.receive(node, packet));
    }

    fn receive(&mut self, node: usize, packet: Packet) {
        let (_, peer) = self.nodes_of(packet.to);
        if !self.accept_packet(node, &packet) {
            return;
        }
        if packet.is_replay && !self.network.can_deliver(peer, node) {
            self.network.attacker.bridged.insert(peer, self.now);
        }

        let local = &mut self.network.connections[packet.to];
        local.last_packet = self.now;
        self.machines[node].sent_bytes += local.ack_bytes_on_receive(self.now);
        if self.network.can_deliver(node, peer) {
            self.network.connections[packet.to.other()].last_packet = self.now;
        }

        let from = self.machines[peer].key();
        let bytes = packet.bytes;
        let is_from_core = !self.is_agent(peer) || self.bugs.has(Bug::TrustedAgent);
        let input = match packet.delivery {
            Delivery::Datagram => Input::Datagram { from, is_from_core, bytes },
            Delivery::Frame => Input::Frame { from, is_from_core, bytes },
        };
        self.step(node, input);
    }

    /// Returns whether the transport accepts a packet. Rejects duplicates, and packets from before
    /// a restart of either daemon. A replayed packet is not a duplicate if the original never
    /// arrived.
    fn accept_packet(&mut self, node: usize, packet: &Packet) -> bool {
        let generation = self.machines[node].generation;
        let local = &mut self.network.connections[packet.to];
        let is_open = local.state == EndState::Open(packet.from_generation);
        let is_known = is_open && packet.to_generation == generation;
        if is_known && local.accept(packet.number) {
            return true;
        }

        let is_closed =
            local.state == EndState::Closed && self.now.since(local.last_packet) > secs(2);
        let is_stale = packet.to_generation != generation || is_closed;
        if packet.is_replay {
            self.coverage.count("replay rejected");
        } else if is_stale && !is_known {
            // Send a reset, since this daemon has no state for the connection.
            let (node, peer) = self.nodes_of(packet.to);
            if self.network.can_deliver(node, peer) {
                let at = self.now + self.network.conditions.latency;
                self.reset_at(at, packet.to.other(), packet.to_generation);
            }
        }
        false
    }

    // Connections.

    pub(crate) fn keep_connection(&mut self, node: usize, peer: usize) {
        if node != peer && peer < self.machines.len() {
            let end = self.network.connections.end(node, peer);
            self.network.connections[end].is_persistent = true;
            if self.network.connections[end].state == EndState::Closed {
                self.connect(end);
            }
        }
    }

    pub(crate) fn release_connection(&mut self, node: usize, peer: usize) {
        if let Some(end) = self.network.connections.find(node, peer) {
            self.network.connections[end].is_persistent = false;
        }
    }

    pub(crate) fn dial(&mut self, node: usize, address: SocketAddr) {
        let peer = index_at(address).filter(|&peer| peer < self.machines.len() && peer != node);
        let Some(peer) = peer else {
            return self.schedule_input(node, CONNECT_TIMEOUT, Input::DialFailed { address });
        };

        let end = self.network.connections.end(node, peer);
        let local = &mut self.network.connections[end];
        if local.is_open() {
            return self.report_link_event(end, LinkEvent::Connected { address });
        }
        local.dialed = Some(address);
        if local.state == EndState::Closed {
            self.connect(end);
        }
    }

    /// Starts a connection attempt. Persistent connections retry until they succeed.
    fn connect(&mut self, end: EndId) {
        let local = &mut self.network.connections[end];
        local.state = EndState::Connecting(self.now);
        local.attempt += 1;
        let attempt = local.attempt;
        self.report_link_event(end, LinkEvent::Connecting);
        self.schedule_connection_event(end, self.now, move |world| {
            world.send_hello(end, attempt, 0);
        });
    }

    fn send_hello(&mut self, end: EndId, attempt: u32, hello: usize) {
        let local = &self.network.connections[end];
        let EndState::Connecting(since) = local.state else {
            return;
        };
        if local.attempt != attempt {
            return;
        }
        if self.now.since(since) >= CONNECT_TIMEOUT {
            return self.handle_connect_failure(end, since);
        }

        let (node, peer) = self.nodes_of(end);
        let from_generation = self.machines[node].generation;
        self.machines[node].sent_bytes += CONNECT_BYTES;
        if let Some(at) = self.transmit_once(node, peer) {
            self.schedule_connection_event(end.other(), at, move |world| {
                world.respond_to_hello(end, attempt, from_generation);
            });
        }

        let next = HELLO_OFFSETS.get(hello + 1).copied().unwrap_or(CONNECT_TIMEOUT);
        self.schedule_connection_event(end, since + next, move |world| {
            world.send_hello(end, attempt, hello + 1);
        });
    }

    fn handle_connect_failure(&mut self, end: EndId, since: SimTime) {
        let local = &mut self.network.connections[end];
        local.close();
        let is_persistent = local.is_persistent;
        let dialed = local.dialed.take();
        let node = local.node as usize;
        if let Some(address) = dialed {
            self.schedule_input(node, SimTime::ZERO, Input::DialFailed { address });
        }
        if !is_persistent {
            return self.report_link_event(end, LinkEvent::Lost);
        }

        let local = &mut self.network.connections[end];
        local.backoff = (local.backoff + local.backoff).max(BACKOFF_MIN).min(BACKOFF_MAX);
        local.attempt += 1;
        let attempt = local.attempt;
        let retry_at = since.max(self.now) + local.backoff;
        local.state = EndState::Connecting(retry_at);
        self.schedule_connection_event(end, retry_at, move |world| {
            world.send_hello(end, attempt, 0);
        });
    }

    /// Simulates the peer's response to the handshake that `end` started. The response completes
    /// the handshake.
    fn respond_to_hello(&mut self, end: EndId, attempt: u32, from_generation: u32) {
        let (node, peer) = self.nodes_of(end);
        self.machines[peer].sent_bytes += ACCEPT_BYTES;
        let peer_generation = self.machines[peer].generation;
        if self.machines[node].generation != from_generation {
            return;
        }
        let Some(at) = self.transmit_once(peer, node) else {
            return;
        };

        self.schedule_connection_event(end, at, move |world| {
            let local = &world.network.connections[end];
            if local.attempt != attempt || !matches!(local.state, EndState::Connecting(_)) {
                return;
            }
            let from_generation = world.machines[node].generation;
            if world.network.can_deliver(node, peer) {
                let network = &mut world.network;
                let at = network.conditions.transmit_reliably(
                    world.now,
                    network.conditions_until,
                    millis(100),
                    &mut network.rng,
                );
                world.schedule_connection_event(end.other(), at, move |world| {
                    if peer_generation == world.machines[peer].generation {
                        world.open_connection(end.other(), from_generation);
                    }
                });
            }
            world.open_connection(end, peer_generation);
        });
    }

    /// Marks this end of a connection as open and sends the queued frames. `generation` identifies
    /// which run of the peer's daemon is at the other end.
    fn open_connection(&mut self, end: EndId, generation: u32) {
        let (node, peer) = self.nodes_of(end);
        let local = &mut self.network.connections[end];
        let was_open = local.is_open();
        local.dialed = None;
        local.backoff = SimTime::ZERO;
        if !local.open(generation, self.now) {
            return;
        }

        let outbox = std::mem::take(&mut local.outbox);
        let is_check_scheduled = std::mem::replace(&mut local.is_check_scheduled, true);
        if was_open {
            self.report_link_event(end, LinkEvent::Lost);
        }
        let address = self.machines[peer].config.address;
        self.report_link_event(end, LinkEvent::Connected { address });
        for bytes in outbox {
            self.send(node, peer, Delivery::Frame, bytes);
        }

        if !is_check_scheduled {
            self.schedule_connection_event(end, self.now + KEEPALIVE_INTERVAL, move |world| {
                world.check_connection(end);
            });
        }
    }

    /// Closes this end of the connection, notifies the node, and reconnects if the connection is
    /// persistent.
    fn drop_connection(&mut self, end: EndId) {
        let local = &mut self.network.connections[end];
        local.close();
        let is_persistent = local.is_persistent;
        self.report_link_event(end, LinkEvent::Lost);
        if is_persistent {
            self.connect(end);
        }
    }

    /// Sends a keepalive on an idle connection, or drops the connection after the idle timeout.
    fn check_connection(&mut self, end: EndId) {
        let (node, peer) = self.nodes_of(end);
        let local = &mut self.network.connections[end];
        let idle = self.now.since(local.last_packet);
        local.is_check_scheduled = local.is_open() && idle < IDLE_TIMEOUT;
        if !local.is_open() {
            return;
        }
        if idle >= IDLE_TIMEOUT {
            return self.drop_connection(end);
        }

        if idle >= KEEPALIVE_INTERVAL && local.is_persistent {
            self.machines[node].sent_bytes += PACKET_OVERHEAD_BYTES;
            let network = &mut self.network;
            let is_reachable = network.can_deliver(node, peer) && network.can_deliver(peer, node);
            let remote = &network.connections[end.other()];
            if is_reachable && self.machines[peer].is_up() && remote.is_open() {
                self.machines[peer].sent_bytes += ACK_BYTES;
                network.connections[end].last_packet = self.now;
                network.connections[end.other()].last_packet = self.now;
            }
        }

        let last_packet = self.network.connections[end].last_packet;
        let next = if self.now.since(last_packet) < KEEPALIVE_INTERVAL {
            KEEPALIVE_INTERVAL
        } else {
            IDLE_TIMEOUT
        };
        let at = (last_packet + next).max(self.now + secs(1));
        self.schedule_connection_event(end, at, move |world| world.check_connection(end));
    }

    /// Probes the peer's cluster port. The only possible response is "port closed", which means
    /// that the machine is up but its daemon is not running.
    pub(crate) fn probe_port(&mut self, node: usize, peer: usize) {
        let Some(remote) = self.machines.get(peer) else {
            return;
        };
        if !remote.is_powered || remote.daemon.is_some() || node == peer {
            return;
        }

        if let (Some(_), Some(at)) =
            (self.transmit_once(node, peer), self.transmit_once(peer, node))
        {
            let end = self.network.connections.end(node, peer);
            let generation = self.machines[node].generation;
            self.schedule_connection_event(end, at + millis(1), move |world| {
                if generation == world.machines[node].generation {
                    world.report_link_event(end, LinkEvent::PortClosed);
                }
            });
        }
    }

    /// Closes all of a daemon's connections during a graceful exit.
    pub(crate) fn close_connections(&mut self, node: usize) {
        let generation = self.machines[node].generation;
        for end in self.network.connections.ends_of(node) {
            let local = &self.network.connections[end];
            let is_open = local.is_open();
            let peer = local.peer as usize;
            if is_open && let Some(at) = self.transmit_once(node, peer) {
                self.reset_at(at, end.other(), generation);
            }
        }
    }

    /// Schedules a reset of one side of a connection. The reset is skipped if that side has closed
    /// in the meantime, or has reconnected after the peer's daemon restarted.
    fn reset_at(&mut self, at: SimTime, end: EndId, generation: u32) {
        self.schedule_connection_event(end, at, move |world| {
            if world.network.connections[end].state == EndState::Open(generation) {
                world.drop_connection(end);
            }
        });
    }

    /// Returns the arrival time of a packet sent now, or `None` if it is lost or corrupted.
    fn transmit_once(&mut self, from: usize, to: usize) -> Option<SimTime> {
        if !self.network.can_deliver(from, to) {
            return None;
        }
        let network = &mut self.network;
        let [arrival, _] = network.conditions.transmit(self.now, &mut network.rng);
        arrival
    }

    /// Schedules an event at one end of a connection. The event is dropped if that end's daemon is
    /// not running when the event is due.
    fn schedule_connection_event(
        &mut self,
        end: EndId,
        at: SimTime,
        action: impl FnOnce(&mut World) + 'static,
    ) {
        let (node, _) = self.nodes_of(end);
        self.schedule_event(at, node, Requires::Daemon, |world, _| action(world));
    }

    /// Delivers a connection event to the node at `end`.
    fn report_link_event(&mut self, end: EndId, event: LinkEvent) {
        let (node, peer) = self.nodes_of(end);
        let peer = self.machines[peer].key();
        self.schedule_input(node, SimTime::ZERO, Input::Link { peer, event });
    }

    /// Returns the indices of the local and the remote machine of a connection end.
    fn nodes_of(&self, end: EndId) -> (usize, usize) {
        let end = &self.network.connections[end];
        (end.node as usize, end.peer as usize)
    }
}
