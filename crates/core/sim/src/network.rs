//! The simulated network: link quality, partitions and connection state.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};

use bytes::Bytes;
use conduct_model::SortedMap;

use crate::time::{PerMillion, SimRng, SimTime, micros, millis, secs};

/// Latency and error rates of a network link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Conditions {
    pub latency: SimTime,
    /// Maximum random delay added to the latency.
    pub jitter: SimTime,
    pub loss: PerMillion,
    pub duplicates: PerMillion,
    /// Probability that a packet is delayed by up to `reorder_by`, so that later packets overtake
    /// it.
    pub reorders: PerMillion,
    pub reorder_by: SimTime,
    /// Probability that a packet is corrupted. Corrupt packets fail decryption and count as lost.
    pub corrupts: PerMillion,
}

/// Maximum backoff before a lost packet is retransmitted.
const RETRANSMIT_BACKOFF_MAX: SimTime = secs(1);

impl Conditions {
    /// Conditions on a healthy switched LAN.
    pub const LAN: Conditions = Conditions {
        latency: micros(150),
        jitter: micros(250),
        loss: PerMillion::NEVER,
        duplicates: PerMillion::NEVER,
        reorders: PerMillion::NEVER,
        reorder_by: SimTime::ZERO,
        corrupts: PerMillion::NEVER,
    };

    pub const fn with_loss(loss: PerMillion) -> Conditions {
        Conditions { loss, ..Conditions::LAN }
    }

    /// Returns the arrival times of a packet sent at `now`: none if it is lost, and two if it is
    /// duplicated.
    pub(crate) fn transmit(&self, now: SimTime, rng: &mut SimRng) -> [Option<SimTime>; 2] {
        let first = self.transmit_once(now, rng);
        let is_duplicated = rng.chance(self.duplicates);
        [first, is_duplicated.then(|| self.transmit_once(now, rng)).flatten()]
    }

    /// Returns when data arrives, assuming that lost packets are retransmitted. No packet is lost
    /// after `until`.
    ///
    /// The exponential backoff is capped to match a real QUIC connection. There, every
    /// acknowledgment resets the backoff, and membership probes cause one about every second.
    pub(crate) fn transmit_reliably(
        &self,
        now: SimTime,
        until: SimTime,
        retry: SimTime,
        rng: &mut SimRng,
    ) -> SimTime {
        let mut sent = now;
        let mut backoff = retry;
        while sent < until && (rng.chance(self.loss) || rng.chance(self.corrupts)) {
            sent += backoff;
            backoff = (backoff + backoff).min(RETRANSMIT_BACKOFF_MAX);
        }
        sent + self.sample_latency(rng)
    }

    fn transmit_once(&self, now: SimTime, rng: &mut SimRng) -> Option<SimTime> {
        if rng.chance(self.loss) {
            return None;
        }
        let mut at = now + self.sample_latency(rng);
        if rng.chance(self.reorders) {
            at += micros(rng.below(self.reorder_by.as_micros() + 1));
        }
        (!rng.chance(self.corrupts)).then_some(at)
    }

    fn sample_latency(&self, rng: &mut SimRng) -> SimTime {
        self.latency + micros(rng.below(self.jitter.as_micros() + 1))
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rates = [
            (self.loss, "lost"),
            (self.duplicates, "duplicated"),
            (self.reorders, "reordered"),
            (self.corrupts, "corrupted"),
        ];

        let nonzero = rates.iter().filter(|(chance, _)| chance.0 != 0);
        let mut texts: Vec<String> = nonzero
            .map(|(chance, label)| format!("{}% {label}", f64::from(chance.0) / 10_000.0))
            .collect();
        if self.latency > Conditions::LAN.latency {
            let latest = self.latency + self.jitter;
            texts.push(format!("{} to {latest} s latency", self.latency));
        }
        f.write_str(&texts.join(", "))
    }
}

/// A set of directed links between machines.
#[derive(Clone, Debug)]
pub struct LinkSet {
    nodes: usize,
    links: Vec<bool>,
    count: usize,
}

impl LinkSet {
    pub(crate) fn new(nodes: usize) -> LinkSet {
        LinkSet { nodes, links: vec![false; nodes * nodes], count: 0 }
    }

    /// Returns a copy of the set of network links, resized for one more machine.
    fn with_extra_node(&self) -> LinkSet {
        let mut grown = LinkSet::new(self.nodes + 1);
        for from in 0..self.nodes {
            (0..self.nodes).for_each(|to| grown.set(from, to, self.contains(from, to)));
        }
        grown
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn contains(&self, from: usize, to: usize) -> bool {
        self.count != 0 && self.links[from * self.nodes + to]
    }

    /// Adds or removes the links from every machine in `from` to every machine in `to`.
    pub(crate) fn set_all(&mut self, from: &[usize], to: &[usize], is_included: bool) {
        for from in from {
            to.iter().for_each(|to| self.set(*from, *to, is_included));
        }
    }

    /// Adds or removes a link. Links from a machine to itself are ignored.
    fn set(&mut self, from: usize, to: usize, is_included: bool) {
        let link = &mut self.links[from * self.nodes + to];
        if from != to && *link != is_included {
            *link = is_included;
            self.count = if is_included { self.count + 1 } else { self.count - 1 };
        }
    }
}

/// The connected components of the network, that is, the sides of a partition. A machine without a
/// running daemon belongs to none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Connectivity(Vec<Option<u16>>);

impl Connectivity {
    /// Returns the connectivity of a network without partitions, in which all running machines can
    /// reach each other.
    pub(crate) fn fully_connected(up: &[bool]) -> Connectivity {
        Connectivity(up.iter().map(|up| up.then_some(0)).collect())
    }

    pub(crate) fn new(up: &[bool], are_linked: impl Fn(usize, usize) -> bool) -> Connectivity {
        let mut sides = vec![None; up.len()];
        let mut next = 0;
        for first in 0..up.len() {
            if !up[first] || sides[first].is_some() {
                continue;
            }

            sides[first] = Some(next);
            let mut reached = vec![first];
            while let Some(node) = reached.pop() {
                for other in 0..up.len() {
                    if up[other] && sides[other].is_none() && are_linked(node, other) {
                        sides[other] = Some(next);
                        reached.push(other);
                    }
                }
            }
            next += 1;
        }
        Connectivity(sides)
    }

    pub fn are_connected(&self, one: usize, other: usize) -> bool {
        self.side(one).is_some() && self.side(one) == self.side(other)
    }

    /// Returns all machines on the same side of the partition as `node`, including `node`.
    pub fn peers(&self, node: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.0.len()).filter(move |&other| self.are_connected(node, other))
    }

    fn side(&self, node: usize) -> Option<u16> {
        self.0.get(node).copied().flatten()
    }
}

/// History of network connectivity since the start of the simulation.
#[derive(Clone, Debug, Default)]
pub struct ConnectivityLog {
    log: Vec<(SimTime, Connectivity)>,
    /// Number of connectivity changes so far.
    pub changes: usize,
}

impl ConnectivityLog {
    pub(crate) fn record(&mut self, now: SimTime, sides: Connectivity) {
        match self.log.last_mut() {
            Some((_, last)) if *last == sides => return,
            // Coalesce simultaneous changes, so that starting thousands of nodes at once adds a
            // single entry.
            Some((at, last)) if *at == now => *last = sides,
            _ => self.log.push((now, sides)),
        }
        self.changes += 1;
    }

    pub fn current(&self) -> &Connectivity {
        let (_, sides) = self.log.last().expect("connectivity is recorded at startup");
        sides
    }

    pub fn unchanged_since(&self) -> SimTime {
        self.log.last().map_or(SimTime::ZERO, |(at, _)| *at)
    }

    /// Whether the two machines have been continuously connected since `since`.
    pub fn were_connected(&self, one: usize, other: usize, since: SimTime) -> bool {
        self.states_since(since).all(|sides| sides.are_connected(one, other))
    }

    /// Returns how many times the two machines have reconnected since `since`.
    pub fn reconnections(&self, one: usize, other: usize, since: SimTime) -> usize {
        let connected = self.states_since(since).map(|sides| sides.are_connected(one, other));
        let connected: Vec<bool> = connected.collect();
        connected.windows(2).filter(|pair| pair[0] && !pair[1]).count()
    }

    /// Returns every connectivity state in effect since `since`, newest first.
    fn states_since(&self, since: SimTime) -> impl Iterator<Item = &Connectivity> + '_ {
        let later = self.log.partition_point(|(at, _)| *at <= since);
        let first = later.saturating_sub(1);
        self.log[first..].iter().rev().map(|(_, sides)| sides)
    }
}

/// Current state of the simulated network, and its connectivity history.
#[derive(Debug)]
pub struct Network {
    pub blocked: LinkSet,
    /// Links on which traffic is stalled rather than dropped.
    pub clogged: LinkSet,
    pub conditions: Conditions,
    /// When the fault that caused the current conditions ends.
    pub(crate) conditions_until: SimTime,
    /// Whether the network delivers any packets. Disabled while a large cluster is being set up.
    pub(crate) is_enabled: bool,
    /// Whether machine 0 is partitioned without the invariant checkers knowing. Only set as a
    /// deliberately injected bug, to test that the checkers report a violation.
    pub(crate) has_hidden_partition: bool,
    pub(crate) connections: Connections,
    /// Connection endpoints that have frames to retransmit once a network partition heals.
    pub(crate) stuck: Vec<EndId>,
    pub(crate) attacker: Attacker,
    pub(crate) rng: SimRng,
    pub sides: ConnectivityLog,
    /// Connectivity history in which stalled links count as down.
    pub flows: ConnectivityLog,
    /// Connectivity history of the core nodes only. Agents are excluded because they never relay
    /// messages between core nodes.
    pub cores: ConnectivityLog,
}

impl Network {
    pub(crate) fn new(seed: u64, nodes: usize) -> Network {
        Network {
            blocked: LinkSet::new(nodes),
            clogged: LinkSet::new(nodes),
            conditions: Conditions::LAN,
            conditions_until: SimTime::NEVER,
            is_enabled: true,
            has_hidden_partition: false,
            connections: Connections::default(),
            stuck: Vec::new(),
            attacker: Attacker::new(seed),
            rng: SimRng::new(seed, "network", 0),
            sides: ConnectivityLog::default(),
            flows: ConnectivityLog::default(),
            cores: ConnectivityLog::default(),
        }
    }

    /// Makes room for one more machine in the simulated network's link tables.
    pub(crate) fn grow(&mut self) {
        self.blocked = self.blocked.with_extra_node();
        self.clogged = self.clogged.with_extra_node();
    }

    /// Whether packets can currently travel from `from` to `to`.
    pub(crate) fn can_deliver(&self, from: usize, to: usize) -> bool {
        let is_blocked = self.blocked.contains(from, to) || self.clogged.contains(from, to);
        let is_isolated = self.has_hidden_partition && (from == 0 || to == 0);
        self.is_enabled && !is_blocked && !is_isolated
    }

    /// Whether the two machines have a direct link in both directions, even if it is stalled.
    pub fn are_linked(&self, one: usize, other: usize) -> bool {
        !self.blocked.contains(one, other) && !self.blocked.contains(other, one)
    }

    pub(crate) fn record_connectivity(&mut self, now: SimTime, up: &[bool], cores_up: &[bool]) {
        let [sides, cores] = [up, cores_up].map(|up| {
            if self.blocked.is_empty() {
                Connectivity::fully_connected(up)
            } else {
                Connectivity::new(up, |one, other| self.are_linked(one, other))
            }
        });
        let is_clogged = |one, other| self.clogged.contains(one, other);
        let flows = if self.clogged.is_empty() {
            sides.clone()
        } else {
            Connectivity::new(up, |one, other| {
                self.are_linked(one, other) && !is_clogged(one, other) && !is_clogged(other, one)
            })
        };

        self.sides.record(now, sides);
        self.flows.record(now, flows);
        self.cores.record(now, cores);
    }
}

/// Delivery mode of a message between daemons.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// An unreliable, standalone packet.
    Datagram,
    /// The message is a frame in a reliable, ordered stream.
    Frame,
}

/// An encrypted packet in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) to: EndId,
    /// Generation of the sending daemon. A packet is dropped unless both the sender's and the
    /// receiver's generation are as expected. This models the real transport, where a restarted
    /// daemon cannot decrypt the traffic of its previous run.
    pub(crate) from_generation: u32,
    pub(crate) to_generation: u32,
    pub(crate) number: u64,
    /// Whether the packet is a replay by the attacker.
    pub(crate) is_replay: bool,
    pub(crate) delivery: Delivery,
    pub(crate) bytes: Bytes,
}

/// An on-path attacker that has no keys, but records packets and replays them later.
#[derive(Debug)]
pub(crate) struct Attacker {
    pub(crate) is_active: bool,
    /// For each node, when the attacker last replayed one of its packets across a network
    /// partition. Such a packet makes the node look alive, which delays failure detection.
    pub(crate) bridged: SortedMap<usize, SimTime>,
    rng: SimRng,
    recorded: Vec<Packet>,
}

const RECORDED_PACKETS_MAX: usize = 64;

impl Attacker {
    fn new(seed: u64) -> Attacker {
        Attacker {
            is_active: false,
            bridged: SortedMap::new(),
            rng: SimRng::new(seed, "attacker", 0),
            recorded: Vec::new(),
        }
    }

    /// Lets the attacker observe a packet. Occasionally returns a recorded packet to replay, along
    /// with its delivery time.
    pub(crate) fn tap(&mut self, now: SimTime, packet: &Packet) -> Option<(SimTime, Packet)> {
        let rng = &mut self.rng;
        if !self.is_active || !rng.chance(PerMillion::percent(2)) {
            return None;
        }

        if self.recorded.len() == RECORDED_PACKETS_MAX {
            self.recorded.swap_remove(rng.below(RECORDED_PACKETS_MAX as u64) as usize);
        }
        self.recorded.push(Packet { is_replay: true, ..packet.clone() });

        let delay = match rng.below(3) {
            0 => millis(rng.below(50)),
            1 => secs(1),
            _ => secs(rng.in_range(2..60)),
        };
        Some((now + delay, rng.pick(&self.recorded)?.clone()))
    }
}

/// Identifies one end of a connection. The IDs of the two ends differ only in the lowest bit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EndId(u32);

impl EndId {
    pub(crate) const fn other(self) -> EndId {
        EndId(self.0 ^ 1)
    }
}

/// One daemon's state for a connection. The two ends can disagree on whether the connection is
/// open.
#[derive(Debug, Default)]
pub(crate) struct ConnectionEnd {
    pub(crate) node: u32,
    pub(crate) peer: u32,
    /// Whether the node requested a persistent connection.
    pub(crate) is_persistent: bool,
    pub(crate) state: EndState,
    /// Frames queued until the connection opens.
    pub(crate) outbox: Vec<Bytes>,
    /// Frames blocked by a partition, to be retransmitted when it heals.
    pub(crate) stuck: VecDeque<Bytes>,
    /// Sequence number of the last packet sent.
    pub(crate) number: u64,
    /// Arrival time of the last in-flight frame. Later frames arrive after it to preserve stream
    /// order.
    pub(crate) ordered_until: SimTime,
    /// Time at which the last packet from the peer arrived.
    pub(crate) last_packet: SimTime,
    /// Whether a keepalive check is scheduled for this end of the connection.
    pub(crate) is_check_scheduled: bool,
    /// Connection attempt counter, used to ignore responses to earlier attempts.
    pub(crate) attempt: u32,
    /// Backoff after the last failed connection attempt.
    pub(crate) backoff: SimTime,
    /// Address that the node has dialed. Set only until the node learns the peer's node key.
    pub(crate) dialed: Option<SocketAddr>,
    /// Highest packet number received from the peer.
    highest: u64,
    /// Replay window: a bitmap of which of the 64 packets up to `highest` have arrived.
    window: u64,
    /// Number of received packets that have not been acknowledged yet.
    unacknowledged: u8,
    unacknowledged_since: SimTime,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum EndState {
    #[default]
    Closed,
    /// The connection is being established. Holds the time at which the attempt started.
    Connecting(SimTime),
    /// The connection is established with the given generation of the peer's daemon.
    Open(u32),
}

/// Size of an ACK-only packet, including all headers.
pub(crate) const ACK_BYTES: u64 = 28 + 11 + 16 + 6;
/// Size of an ACK that is piggybacked on an outgoing packet.
const ACK_EXTRA_BYTES: u64 = 6;
const ACK_DELAY_MAX: SimTime = millis(25);
const UNACKNOWLEDGED_PACKETS_MAX: u8 = 2;

impl ConnectionEnd {
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.state, EndState::Open(_))
    }

    /// Discards the connection state after the daemon exits.
    pub(crate) fn reset(&mut self) {
        *self = ConnectionEnd {
            node: self.node,
            peer: self.peer,
            attempt: self.attempt + 1,
            is_check_scheduled: self.is_check_scheduled,
            ..ConnectionEnd::default()
        };
    }

    pub(crate) fn close(&mut self) {
        self.state = EndState::Closed;
        self.outbox.clear();
        self.stuck.clear();
        self.attempt += 1;
    }

    /// Marks the connection as open. `generation` identifies the current run of the peer's daemon.
    /// Returns false if already connected to that run.
    pub(crate) fn open(&mut self, generation: u32, now: SimTime) -> bool {
        self.last_packet = now;
        if self.state == EndState::Open(generation) {
            return false;
        }
        self.state = EndState::Open(generation);
        self.highest = 0;
        self.window = 0;
        self.ordered_until = now;
        self.stuck.clear();
        true
    }

    /// Records a received packet number. Returns false if it is a duplicate or older than the
    /// replay window.
    pub(crate) fn accept(&mut self, number: u64) -> bool {
        if number > self.highest {
            let step = (number - self.highest) as u32;
            self.window = self.window.checked_shl(step).unwrap_or(0) | 1;
            self.highest = number;
            return true;
        }

        let bit = 1_u64.checked_shl((self.highest - number).min(64) as u32);
        let is_new = bit.is_some_and(|bit| self.window & bit == 0);
        self.window |= bit.unwrap_or(0);
        is_new
    }

    /// Records a received packet. Returns the total size in bytes of the ACK-only packets that are
    /// now due, for traffic accounting.
    pub(crate) fn ack_bytes_on_receive(&mut self, now: SimTime) -> u64 {
        let late = self.late_ack_bytes(now);
        if self.unacknowledged == 0 {
            self.unacknowledged_since = now;
        }
        self.unacknowledged += 1;
        if self.unacknowledged < UNACKNOWLEDGED_PACKETS_MAX {
            return late;
        }
        self.unacknowledged = 0;
        late + ACK_BYTES
    }

    /// Flushes pending ACKs with an outgoing packet and returns their size in bytes.
    pub(crate) fn ack_bytes_on_send(&mut self, now: SimTime) -> u64 {
        let late = self.late_ack_bytes(now);
        match std::mem::take(&mut self.unacknowledged) {
            0 => late,
            _ => late + ACK_EXTRA_BYTES,
        }
    }

    /// Simulates a delayed ACK. Returns the size of an ACK-only packet if the ACK delay has
    /// expired, or 0 otherwise.
    fn late_ack_bytes(&mut self, now: SimTime) -> u64 {
        let is_late = now.since(self.unacknowledged_since) > ACK_DELAY_MAX;
        if self.unacknowledged == 0 || !is_late {
            return 0;
        }
        self.unacknowledged = 0;
        ACK_BYTES
    }
}

/// All connections created during the simulation, including closed ones.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// Each machine's local ends of its connections, keyed by peer.
    by_peer: Vec<SortedMap<usize, EndId>>,
    ends: Vec<ConnectionEnd>,
}

impl Connections {
    pub(crate) fn find(&self, node: usize, peer: usize) -> Option<EndId> {
        self.by_peer.get(node)?.get(&peer).copied()
    }

    /// Returns the local end of the connection from `node` to `peer`, creating the connection if
    /// needed.
    pub(crate) fn end(&mut self, node: usize, peer: usize) -> EndId {
        if let Some(end) = self.find(node, peer) {
            return end;
        }

        let needed = node.max(peer) + 1;
        if self.by_peer.len() < needed {
            self.by_peer.resize_with(needed, SortedMap::new);
        }
        for (node, peer) in [(node, peer), (peer, node)] {
            self.by_peer[node].insert(peer, EndId(self.ends.len() as u32));
            self.ends.push(ConnectionEnd {
                node: node as u32,
                peer: peer as u32,
                ..ConnectionEnd::default()
            });
        }
        self.by_peer[node][&peer]
    }

    pub(crate) fn ends_of(&self, node: usize) -> Vec<EndId> {
        let ends = self.by_peer.get(node).into_iter().flatten();
        ends.map(|(_, end)| *end).collect()
    }
}

impl Index<EndId> for Connections {
    type Output = ConnectionEnd;
    fn index(&self, end: EndId) -> &ConnectionEnd {
        &self.ends[end.0 as usize]
    }
}

impl IndexMut<EndId> for Connections {
    fn index_mut(&mut self, end: EndId) -> &mut ConnectionEnd {
        &mut self.ends[end.0 as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_without_direct_link_are_connected_through_a_third() {
        let mut blocked = LinkSet::new(3);
        blocked.set(1, 2, true);
        blocked.set(1, 1, true);
        let blocked = blocked.with_extra_node();
        let up = [true, true, true, false];
        let sides = |blocked: &LinkSet| {
            Connectivity::new(&up, |a, b| !blocked.contains(a, b) && !blocked.contains(b, a))
        };
        assert!(sides(&blocked).are_connected(1, 2) && !sides(&blocked).are_connected(0, 3));
        assert_eq!(sides(&blocked).peers(1).collect::<Vec<_>>(), [0, 1, 2]);

        let mut more = blocked.clone();
        more.set(0, 2, true);
        let mut log = ConnectivityLog::default();
        for (at, blocked) in [(0, &blocked), (10, &more), (20, &blocked)] {
            log.record(secs(at), sides(blocked));
        }

        assert!(!log.were_connected(1, 2, secs(12)) && log.were_connected(1, 2, secs(20)));
        assert_eq!((log.reconnections(1, 2, secs(5)), log.reconnections(1, 2, secs(21))), (1, 0));
    }

    #[test]
    fn stream_retransmission_delay_is_bounded() {
        let mut rng = SimRng::new(1, "test", 0);
        let bad = Conditions::with_loss(PerMillion::percent(50));
        let mut arrive = |until| bad.transmit_reliably(SimTime::ZERO, until, millis(30), &mut rng);
        assert!((0..1_000).all(|_| arrive(millis(50)) < millis(100)));
        let arrivals: Vec<SimTime> = (0..10_000).map(|_| arrive(SimTime::NEVER)).collect();
        let late = arrivals.iter().filter(|at| **at > millis(30)).count();
        assert!((4_500..5_500).contains(&late), "{late}");
        assert!(arrivals.iter().all(|at| *at < secs(15)));
    }

    #[test]
    fn packet_numbers_are_accepted_once_in_any_order() {
        let mut end = ConnectionEnd::default();
        for number in [3, 1, 2, 70, 69, 200, 140] {
            assert!(end.accept(number) && !end.accept(number), "{number}");
        }
        assert!(!end.accept(4), "older than the window");
    }

    #[test]
    fn acks_are_piggybacked_or_cost_a_packet() {
        let mut end = ConnectionEnd::default();
        assert_eq!(end.ack_bytes_on_receive(millis(0)), 0);
        assert_eq!(end.ack_bytes_on_send(millis(1)), ACK_EXTRA_BYTES);
        assert_eq!(end.ack_bytes_on_send(millis(2)), 0);
        assert_eq!(end.ack_bytes_on_receive(millis(10)), 0);
        assert_eq!(end.ack_bytes_on_send(millis(100)), ACK_BYTES);
        assert_eq!(end.ack_bytes_on_receive(millis(101)), 0);
        assert_eq!(end.ack_bytes_on_receive(millis(102)), ACK_BYTES);
    }
}
