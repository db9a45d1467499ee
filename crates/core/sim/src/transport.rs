//! The transport between daemons. Connections open, and may break on one side only. Packets may be
//! lost, late, doubled or replayed.

use std::net::SocketAddr;

use bytes::Bytes;
use conduct_node::{Input, LinkEvent};

use crate::bugs::Bug;
use crate::machine::index_at;
use crate::network::{ACK_BYTES, Class, EndId, EndState, Packet};
use crate::time::{Moment, micros, millis, secs};
use crate::world::{Needs, World};

/// The first packets of an attempt to connect, counted from its beginning.
const HELLOS: [Moment; 3] = [Moment::ZERO, millis(300), millis(900)];
/// An attempt without an answer fails after this.
const CONNECT_TIMEOUT: Moment = secs(2);
/// The pause between two attempts: at first, and at most.
const RETRY_FIRST: Moment = millis(100);
const RETRY_LAST: Moment = millis(500);
/// A connection without any packet for this long is dead.
const IDLE_TIMEOUT: Moment = secs(20);
/// A permanent connection without any packet for this long is probed.
const KEEP_ALIVE: Moment = secs(8);
/// Lost data of a stream is sent again after this, at first.
const RESEND_FIRST: Moment = millis(30);
/// After a cut heals, frames that were stuck in it are sent again within this.
const RESEND_WITHIN: Moment = millis(500);
/// At most this many frames wait for a connection, or for a cut to heal.
const WAITING_FRAMES_MAX: usize = 256;

/// IP and UDP headers, a short QUIC header, the authentication tag and a frame header.
const PACKET_OVERHEAD_BYTES: u64 = 28 + 11 + 16 + 3;
const STREAM_PACKET_BYTES: u64 = 1_200;
/// Bytes of the handshake for the connecting side: a padded hello, its certificate,
/// acknowledgements.
const CONNECT_BYTES: u64 = 1_228 + 1_300 + 3 * ACK_BYTES;
/// Bytes for the other side: a padded hello with its certificate, a ticket, acknowledgements.
const ACCEPT_BYTES: u64 = 1_228 + 1_100 + 250 + 2 * ACK_BYTES;

impl World {
    // Packets.

    /// Sends data from a daemon to another machine's.
    pub(crate) fn send(&mut self, node: usize, peer: usize, class: Class, bytes: Bytes) {
        if node == peer || peer >= self.machines.len() {
            return;
        }
        let end = self.network.connections.end(node, peer);
        let here = &mut self.network.connections[end];
        let EndState::Open(generation) = here.state else {
            if class == Class::Frame {
                self.send_once_open(end, bytes);
            }
            return;
        };
        let packets = match class {
            Class::Datagram => 1,
            Class::Frame => (bytes.len() as u64).div_ceil(STREAM_PACKET_BYTES).max(1),
        };
        let sent = bytes.len() as u64 + packets * PACKET_OVERHEAD_BYTES;
        self.machines[node].sent_bytes += sent + here.bytes_to_send(self.now);
        let is_stuck = !here.stuck.is_empty() || !self.network.passes(node, peer);
        match class {
            Class::Datagram => self.send_datagram(end, generation, bytes),
            Class::Frame if is_stuck => self.hold_frame(end, bytes),
            Class::Frame => self.send_frame(end, generation, bytes),
        }
    }

    fn send_once_open(&mut self, end: EndId, bytes: Bytes) {
        let here = &mut self.network.connections[end];
        if here.outbox.len() < WAITING_FRAMES_MAX {
            here.outbox.push(bytes);
        }
        if here.state == EndState::Closed {
            self.connect(end);
        }
    }

    fn send_datagram(&mut self, end: EndId, to_generation: u32, bytes: Bytes) {
        let packet = self.encrypt(end, to_generation, Class::Datagram, bytes);
        if let Some((at, recorded)) = self.network.attacker.tap(self.now, &packet) {
            self.deliver(at, recorded);
        }
        let (node, peer) = self.nodes_of(end);
        if !self.network.passes(node, peer) {
            return;
        }
        let network = &mut self.network;
        let [first, second] = network.conditions.carry(self.now, &mut network.dice);
        if let Some(at) = second {
            self.deliver(at, packet.clone());
        }
        if let Some(at) = first {
            self.deliver(at, packet);
        }
    }

    fn send_frame(&mut self, end: EndId, to_generation: u32, bytes: Bytes) {
        let transmission = micros(bytes.len() as u64 / 100);
        let packet = self.encrypt(end, to_generation, Class::Frame, bytes);
        let network = &mut self.network;
        let conditions = network.conditions;
        let crossed = conditions.carry_surely(self.now, RESEND_FIRST, &mut network.dice);
        let here = &mut network.connections[end];
        here.ordered_until = (crossed + transmission).max(here.ordered_until + micros(1));
        let at = here.ordered_until;
        self.deliver(at, packet);
    }

    fn hold_frame(&mut self, end: EndId, bytes: Bytes) {
        let here = &mut self.network.connections[end];
        if here.stuck.len() >= WAITING_FRAMES_MAX {
            return self.coverage.count("frame dropped");
        }
        here.stuck.push_back(bytes);
        if here.stuck.len() == 1 {
            self.network.stuck.push(end);
        }
    }

    /// Sends stuck frames again, some time after links were mended.
    pub(crate) fn resend_stuck(&mut self) {
        for end in std::mem::take(&mut self.network.stuck) {
            let delay = micros(self.network.dice.below(RESEND_WITHIN.as_micros()));
            self.at_end(end, self.now + delay, move |world| {
                let (node, peer) = world.nodes_of(end);
                let here = &world.network.connections[end];
                let EndState::Open(generation) = here.state else {
                    return;
                };
                if here.stuck.is_empty() {
                    return;
                }
                if !world.network.passes(node, peer) {
                    return world.network.stuck.push(end);
                }
                for bytes in std::mem::take(&mut world.network.connections[end].stuck) {
                    world.send_frame(end, generation, bytes);
                }
            });
        }
    }

    fn encrypt(&mut self, end: EndId, to_generation: u32, class: Class, bytes: Bytes) -> Packet {
        let here = &mut self.network.connections[end];
        here.number += 1;
        Packet {
            to: end.other(),
            from_generation: self.machines[here.node as usize].generation,
            to_generation,
            number: here.number,
            is_replay: false,
            class,
            bytes,
        }
    }

    fn deliver(&mut self, at: Moment, packet: Packet) {
        let node = self.network.connections[packet.to].node as usize;
        self.plan(at, node, Needs::Daemon, |world, node| world.receive(node, packet));
    }

    fn receive(&mut self, node: usize, packet: Packet) {
        let (_, peer) = self.nodes_of(packet.to);
        if !self.can_read(node, &packet) {
            return;
        }
        if packet.is_replay && !self.network.passes(peer, node) {
            self.network.attacker.bridged.insert(peer, self.now);
        }
        let here = &mut self.network.connections[packet.to];
        here.last_packet = self.now;
        self.machines[node].sent_bytes += here.bytes_to_receive(self.now);
        if self.network.passes(node, peer) {
            self.network.connections[packet.to.other()].last_packet = self.now;
        }
        let (from, bytes) = (self.machines[peer].key(), packet.bytes);
        let is_from_core = !self.is_agent(peer) || self.bugs.has(Bug::TrustedAgent);
        let input = match packet.class {
            Class::Datagram => Input::Datagram { from, is_from_core, bytes },
            Class::Frame => Input::Frame { from, is_from_core, bytes },
        };
        self.step(node, input);
    }

    /// Whether the transport can read a packet: both daemons are the right ones, and the packet did
    /// not arrive before. A replayed packet that did not arrive before counts as the original.
    fn can_read(&mut self, node: usize, packet: &Packet) -> bool {
        let generation = self.machines[node].generation;
        let here = &mut self.network.connections[packet.to];
        let is_open = here.state == EndState::Open(packet.from_generation);
        let is_known = is_open && packet.to_generation == generation;
        if is_known && here.take(packet.number) {
            return true;
        }
        let is_closed =
            here.state == EndState::Closed && self.now.since(here.last_packet) > secs(2);
        let is_stale = packet.to_generation != generation || is_closed;
        if packet.is_replay {
            self.coverage.count("replay refused");
        } else if is_stale && !is_known {
            // Informs the sender that this daemon does not know the connection.
            let (node, peer) = self.nodes_of(packet.to);
            if self.network.passes(node, peer) {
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
            self.network.connections[end].keep = true;
            if self.network.connections[end].state == EndState::Closed {
                self.connect(end);
            }
        }
    }

    pub(crate) fn release_connection(&mut self, node: usize, peer: usize) {
        if let Some(end) = self.network.connections.find(node, peer) {
            self.network.connections[end].keep = false;
        }
    }

    pub(crate) fn dial(&mut self, node: usize, address: SocketAddr) {
        let peer = index_at(address).filter(|&peer| peer < self.machines.len() && peer != node);
        let Some(peer) = peer else {
            return self.input_in(node, CONNECT_TIMEOUT, Input::DialFailed { address });
        };
        let end = self.network.connections.end(node, peer);
        let here = &mut self.network.connections[end];
        if here.is_open() {
            return self.report(end, LinkEvent::Connected { address });
        }
        here.dialled = Some(address);
        if here.state == EndState::Closed {
            self.connect(end);
        }
    }

    /// Begins to connect, again and again if the node wants to keep the connection.
    fn connect(&mut self, end: EndId) {
        let here = &mut self.network.connections[end];
        here.state = EndState::Connecting(self.now);
        here.attempt += 1;
        let attempt = here.attempt;
        self.report(end, LinkEvent::Connecting);
        self.at_end(end, self.now, move |world| world.say_hello(end, attempt, 0));
    }

    fn say_hello(&mut self, end: EndId, attempt: u32, hello: usize) {
        let here = &self.network.connections[end];
        let EndState::Connecting(since) = here.state else {
            return;
        };
        if here.attempt != attempt {
            return;
        }
        if self.now.since(since) >= CONNECT_TIMEOUT {
            return self.connect_failed(end, since);
        }
        let (node, peer) = self.nodes_of(end);
        let from_generation = self.machines[node].generation;
        self.machines[node].sent_bytes += CONNECT_BYTES;
        if let Some(at) = self.carry_once(node, peer) {
            self.at_end(end.other(), at, move |world| {
                world.answer(end, attempt, from_generation);
            });
        }
        let next = HELLOS.get(hello + 1).copied().unwrap_or(CONNECT_TIMEOUT);
        self.at_end(end, since + next, move |world| {
            world.say_hello(end, attempt, hello + 1);
        });
    }

    fn connect_failed(&mut self, end: EndId, since: Moment) {
        let here = &mut self.network.connections[end];
        here.close();
        let (keep, dialled, node) = (here.keep, here.dialled.take(), here.node as usize);
        if let Some(address) = dialled {
            self.input_in(node, Moment::ZERO, Input::DialFailed { address });
        }
        if !keep {
            return self.report(end, LinkEvent::Lost);
        }
        let here = &mut self.network.connections[end];
        here.pause = (here.pause + here.pause).max(RETRY_FIRST).min(RETRY_LAST);
        here.attempt += 1;
        let (attempt, again) = (here.attempt, since.max(self.now) + here.pause);
        here.state = EndState::Connecting(again);
        self.at_end(end, again, move |world| world.say_hello(end, attempt, 0));
    }

    /// The peer answers the hello that came from `end`.
    fn answer(&mut self, end: EndId, attempt: u32, from_generation: u32) {
        let (node, peer) = self.nodes_of(end);
        self.machines[peer].sent_bytes += ACCEPT_BYTES;
        let answerer = self.machines[peer].generation;
        if self.machines[node].generation != from_generation {
            return;
        }
        let Some(at) = self.carry_once(peer, node) else {
            return;
        };
        self.at_end(end, at, move |world| {
            let here = &world.network.connections[end];
            if here.attempt != attempt || !matches!(here.state, EndState::Connecting(_)) {
                return;
            }
            let from_generation = world.machines[node].generation;
            if world.network.passes(node, peer) {
                let network = &mut world.network;
                let conditions = network.conditions;
                let at = conditions.carry_surely(world.now, millis(100), &mut network.dice);
                world.at_end(end.other(), at, move |world| {
                    if answerer == world.machines[peer].generation {
                        world.open(end.other(), from_generation);
                    }
                });
            }
            world.open(end, answerer);
        });
    }

    /// The connection is open at this end, to that generation of the peer.
    fn open(&mut self, end: EndId, generation: u32) {
        let (node, peer) = self.nodes_of(end);
        let here = &mut self.network.connections[end];
        let was_open = here.is_open();
        here.dialled = None;
        here.pause = Moment::ZERO;
        if !here.open(generation, self.now) {
            return;
        }
        let outbox = std::mem::take(&mut here.outbox);
        let is_checked = std::mem::replace(&mut here.is_checked, true);
        if was_open {
            self.report(end, LinkEvent::Lost);
        }
        let address = self.machines[peer].config.address;
        self.report(end, LinkEvent::Connected { address });
        for bytes in outbox {
            self.send(node, peer, Class::Frame, bytes);
        }
        if !is_checked {
            self.at_end(end, self.now + KEEP_ALIVE, move |world| {
                world.check_connection(end);
            });
        }
    }

    /// The connection is gone at this end.
    fn lose(&mut self, end: EndId) {
        let here = &mut self.network.connections[end];
        here.close();
        let keep = here.keep;
        self.report(end, LinkEvent::Lost);
        if keep {
            self.connect(end);
        }
    }

    /// Probes the peer if no packet came for some time.
    fn check_connection(&mut self, end: EndId) {
        let (node, peer) = self.nodes_of(end);
        let here = &mut self.network.connections[end];
        let idle = self.now.since(here.last_packet);
        here.is_checked = here.is_open() && idle < IDLE_TIMEOUT;
        if !here.is_open() {
            return;
        }
        if idle >= IDLE_TIMEOUT {
            return self.lose(end);
        }
        if idle >= KEEP_ALIVE && here.keep {
            self.machines[node].sent_bytes += PACKET_OVERHEAD_BYTES;
            let network = &mut self.network;
            let passes = network.passes(node, peer) && network.passes(peer, node);
            let there = &network.connections[end.other()];
            if passes && self.machines[peer].is_awake() && there.is_open() {
                self.machines[peer].sent_bytes += ACK_BYTES;
                network.connections[end].last_packet = self.now;
                network.connections[end.other()].last_packet = self.now;
            }
        }
        let last_packet = self.network.connections[end].last_packet;
        let next = match self.now.since(last_packet) < KEEP_ALIVE {
            true => KEEP_ALIVE,
            false => IDLE_TIMEOUT,
        };
        let at = (last_packet + next).max(self.now + secs(1));
        self.at_end(end, at, move |world| world.check_connection(end));
    }

    /// Asks the kernel of the peer's machine whether a daemon runs there. The kernel answers only
    /// if there is none.
    pub(crate) fn ask_kernel(&mut self, node: usize, peer: usize) {
        let Some(there) = self.machines.get(peer) else {
            return;
        };
        if !there.is_powered || there.daemon.is_some() || node == peer {
            return;
        }
        if let (Some(_), Some(at)) = (self.carry_once(node, peer), self.carry_once(peer, node)) {
            let end = self.network.connections.end(node, peer);
            let asker = self.machines[node].generation;
            self.at_end(end, at + millis(1), move |world| {
                if asker == world.machines[node].generation {
                    world.report(end, LinkEvent::PortClosed);
                }
            });
        }
    }

    /// The daemon closes its connections before it ends.
    pub(crate) fn close_connections(&mut self, node: usize) {
        let generation = self.machines[node].generation;
        for end in self.network.connections.ends_of(node) {
            let here = &self.network.connections[end];
            let (is_open, peer) = (here.is_open(), here.peer as usize);
            if is_open && let Some(at) = self.carry_once(node, peer) {
                self.reset_at(at, end.other(), generation);
            }
        }
    }

    /// Informs this end that the peer's daemon of that generation does not know the connection.
    fn reset_at(&mut self, at: Moment, end: EndId, generation: u32) {
        self.at_end(end, at, move |world| {
            if world.network.connections[end].state == EndState::Open(generation) {
                world.lose(end);
            }
        });
    }

    /// When a packet that is sent now arrives undamaged, if it does.
    fn carry_once(&mut self, from: usize, to: usize) -> Option<Moment> {
        if !self.network.passes(from, to) {
            return None;
        }
        let network = &mut self.network;
        let [arrival, _] = network.conditions.carry(self.now, &mut network.dice);
        arrival
    }

    /// Plans an event at one end of a connection, if a daemon runs there then.
    fn at_end(&mut self, end: EndId, at: Moment, act: impl FnOnce(&mut World) + 'static) {
        let (node, _) = self.nodes_of(end);
        self.plan(at, node, Needs::Daemon, |world, _| act(world));
    }

    /// Gives the node an event of its connection.
    fn report(&mut self, end: EndId, event: LinkEvent) {
        let (node, peer) = self.nodes_of(end);
        let peer = self.machines[peer].key();
        self.input_in(node, Moment::ZERO, Input::Link { peer, event });
    }

    /// The machine at this end, and the one at the other.
    fn nodes_of(&self, end: EndId) -> (usize, usize) {
        let end = &self.network.connections[end];
        (end.node as usize, end.peer as usize)
    }
}
