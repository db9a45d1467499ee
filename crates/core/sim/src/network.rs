//! The network: links and their quality, which machines can reach each other, and connections.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};

use bytes::Bytes;
use conduct_model::SortedMap;

use crate::time::{Dice, Moment, PerMillion, micros, millis, secs};

/// What a link does to the packets that it carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Conditions {
    pub latency: Moment,
    /// Random addition to the latency, at most.
    pub jitter: Moment,
    pub loss: PerMillion,
    pub duplicates: PerMillion,
    /// Packets that are held back for up to `reorder_by`, so that later ones overtake them.
    pub reorders: PerMillion,
    pub reorder_by: Moment,
    /// Packets that arrive damaged: they cannot be decrypted, and count as lost.
    pub corrupts: PerMillion,
}

/// The longest pause before a lost packet is sent again.
const RESEND_PAUSE_MAX: Moment = secs(1);

impl Conditions {
    /// A switched local network on a good day.
    pub const LAN: Conditions = Conditions {
        latency: micros(150),
        jitter: micros(250),
        loss: PerMillion::NEVER,
        duplicates: PerMillion::NEVER,
        reorders: PerMillion::NEVER,
        reorder_by: Moment::ZERO,
        corrupts: PerMillion::NEVER,
    };

    pub const fn losing(loss: PerMillion) -> Conditions {
        Conditions { loss, ..Conditions::LAN }
    }

    /// A packet that is sent now arrives never, once, or twice.
    pub(crate) fn carry(&self, now: Moment, dice: &mut Dice) -> [Option<Moment>; 2] {
        let first = self.carry_once(now, dice);
        let is_doubled = dice.hits(self.duplicates);
        [first, is_doubled.then(|| self.carry_once(now, dice)).flatten()]
    }

    /// When data arrives that is sent again each time it is lost. The pause between two tries
    /// doubles up to a limit: as in QUIC, any acknowledgement resets it, and the probes bring one
    /// about every second.
    pub(crate) fn carry_surely(&self, now: Moment, retry: Moment, dice: &mut Dice) -> Moment {
        let (mut sent, mut pause) = (now, retry);
        while dice.hits(self.loss) || dice.hits(self.corrupts) {
            sent += pause;
            pause = (pause + pause).min(RESEND_PAUSE_MAX);
        }
        sent + self.transit(dice)
    }

    fn carry_once(&self, now: Moment, dice: &mut Dice) -> Option<Moment> {
        if dice.hits(self.loss) {
            return None;
        }
        let mut at = now + self.transit(dice);
        if dice.hits(self.reorders) {
            at += micros(dice.below(self.reorder_by.as_micros() + 1));
        }
        (!dice.hits(self.corrupts)).then_some(at)
    }

    fn transit(&self, dice: &mut Dice) -> Moment {
        self.latency + micros(dice.below(self.jitter.as_micros() + 1))
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chances = [
            (self.loss, "lost"),
            (self.duplicates, "doubled"),
            (self.reorders, "reordered"),
            (self.corrupts, "damaged"),
        ];
        let happening = chances.iter().filter(|(chance, _)| chance.0 != 0);
        let mut texts: Vec<String> = happening
            .map(|(chance, what)| format!("{} % {what}", f64::from(chance.0) / 10_000.0))
            .collect();
        if self.latency > Conditions::LAN.latency {
            let latest = self.latency + self.jitter;
            texts.push(format!("{} to {latest} s late", self.latency));
        }
        f.write_str(&texts.join(", "))
    }
}

/// Some of the links between machines. Each direction is a link of its own.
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

    /// The same links, and one more machine.
    fn grown(&self) -> LinkSet {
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

    /// Adds or removes the links from each of the first machines to each of the second.
    pub(crate) fn set_all(&mut self, from: &[usize], to: &[usize], is_in: bool) {
        for from in from {
            to.iter().for_each(|to| self.set(*from, *to, is_in));
        }
    }

    /// Adds or removes a link. There is none from a machine to itself.
    fn set(&mut self, from: usize, to: usize, is_in: bool) {
        let link = &mut self.links[from * self.nodes + to];
        if from != to && *link != is_in {
            *link = is_in;
            self.count = if is_in { self.count + 1 } else { self.count - 1 };
        }
    }
}

/// Which machines can reach each other, directly or through others. A machine without a running
/// daemon is on no side.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sides(Vec<Option<u16>>);

impl Sides {
    /// One side with all running machines.
    pub(crate) fn whole(up: &[bool]) -> Sides {
        Sides(up.iter().map(|up| up.then_some(0)).collect())
    }

    pub(crate) fn new(up: &[bool], are_linked: impl Fn(usize, usize) -> bool) -> Sides {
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
        Sides(sides)
    }

    pub fn are_joined(&self, one: usize, other: usize) -> bool {
        self.side(one).is_some() && self.side(one) == self.side(other)
    }

    /// All machines on the side of `node`, itself included.
    pub fn peers(&self, node: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.0.len()).filter(move |&other| self.are_joined(node, other))
    }

    fn side(&self, node: usize) -> Option<u16> {
        self.0.get(node).copied().flatten()
    }
}

/// The sides at all times since the start.
#[derive(Clone, Debug, Default)]
pub struct SideLog {
    log: Vec<(Moment, Sides)>,
    /// How often the sides have changed.
    pub changes: usize,
}

impl SideLog {
    pub(crate) fn note(&mut self, now: Moment, sides: Sides) {
        match self.log.last_mut() {
            Some((_, last)) if *last == sides => return,
            // A change without time in between does not count: thousands of starts at once leave
            // one entry.
            Some((at, last)) if *at == now => *last = sides,
            _ => self.log.push((now, sides)),
        }
        self.changes += 1;
    }

    pub fn now(&self) -> &Sides {
        let (_, sides) = self.log.last().expect("the sides are noted from the start");
        sides
    }

    pub fn unchanged_since(&self) -> Moment {
        self.log.last().map_or(Moment::ZERO, |(at, _)| *at)
    }

    /// Whether the two could talk at all times since `since`.
    pub fn were_joined(&self, one: usize, other: usize, since: Moment) -> bool {
        self.spans(since).all(|sides| sides.are_joined(one, other))
    }

    /// How often the two were joined again since `since`.
    pub fn reunions(&self, one: usize, other: usize, since: Moment) -> usize {
        let joined = self.spans(since).map(|sides| sides.are_joined(one, other));
        let joined: Vec<bool> = joined.collect();
        joined.windows(2).filter(|pair| pair[0] && !pair[1]).count()
    }

    /// All sides since `since`, newest first.
    fn spans(&self, since: Moment) -> impl Iterator<Item = &Sides> + '_ {
        let later = self.log.partition_point(|(at, _)| *at <= since);
        let first = later.saturating_sub(1);
        self.log[first..].iter().rev().map(|(_, sides)| sides)
    }
}

/// The present network, and the sides at all times.
#[derive(Debug)]
pub struct Network {
    pub cut: LinkSet,
    /// Links whose packets wait.
    pub clogged: LinkSet,
    pub conditions: Conditions,
    /// Whether the machines are connected at all.
    pub(crate) is_wired: bool,
    /// One machine cannot be reached, although none of its links is cut: a planted bug, for tests.
    pub(crate) is_secretly_cut: bool,
    pub(crate) connections: Connections,
    /// Ends at which frames wait for a cut to heal.
    pub(crate) stuck: Vec<EndId>,
    pub(crate) attacker: Attacker,
    pub(crate) dice: Dice,
    pub sides: SideLog,
    /// The sides without links whose packets wait.
    pub flows: SideLog,
    /// The sides of the core nodes alone. No message of theirs goes through an agent.
    pub cores: SideLog,
}

impl Network {
    pub(crate) fn new(seed: u64, nodes: usize) -> Network {
        Network {
            cut: LinkSet::new(nodes),
            clogged: LinkSet::new(nodes),
            conditions: Conditions::LAN,
            is_wired: true,
            is_secretly_cut: false,
            connections: Connections::default(),
            stuck: Vec::new(),
            attacker: Attacker::new(seed),
            dice: Dice::of(seed, "network", 0),
            sides: SideLog::default(),
            flows: SideLog::default(),
            cores: SideLog::default(),
        }
    }

    /// One more machine.
    pub(crate) fn grow(&mut self) {
        self.cut = self.cut.grown();
        self.clogged = self.clogged.grown();
    }

    /// Whether packets get from one machine to the other now.
    pub(crate) fn passes(&self, from: usize, to: usize) -> bool {
        let is_blocked = self.cut.contains(from, to) || self.clogged.contains(from, to);
        let is_secretly_cut = self.is_secretly_cut && (from == 0 || to == 0);
        self.is_wired && !is_blocked && !is_secretly_cut
    }

    /// Whether packets get from each of the two machines to the other, sooner or later.
    pub fn are_linked(&self, one: usize, other: usize) -> bool {
        !self.cut.contains(one, other) && !self.cut.contains(other, one)
    }

    pub(crate) fn note_sides(&mut self, now: Moment, up: &[bool], cores_up: &[bool]) {
        let [sides, cores] = [up, cores_up].map(|up| match self.cut.is_empty() {
            true => Sides::whole(up),
            false => Sides::new(up, |one, other| self.are_linked(one, other)),
        });
        let waits = |one, other| self.clogged.contains(one, other);
        let flows = match self.clogged.is_empty() {
            true => sides.clone(),
            false => Sides::new(up, |one, other| {
                self.are_linked(one, other) && !waits(one, other) && !waits(other, one)
            }),
        };
        self.sides.note(now, sides);
        self.flows.note(now, flows);
        self.cores.note(now, cores);
    }
}

/// The two ways to send data between daemons.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// A packet of its own, which may get lost.
    Datagram,
    /// Part of a stream.
    Frame,
}

/// An encrypted packet on its way.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) to: EndId,
    /// The generations of both daemons: a restarted daemon cannot read what was sent to the one
    /// before.
    pub(crate) from_generation: u32,
    pub(crate) to_generation: u32,
    pub(crate) number: u64,
    /// An attacker has recorded the packet, and sends it again.
    pub(crate) is_replay: bool,
    pub(crate) class: Class,
    pub(crate) bytes: Bytes,
}

/// An attacker on the network without a key, who records packets and sends them again later.
#[derive(Debug)]
pub(crate) struct Attacker {
    pub(crate) is_active: bool,
    /// When it last carried a packet of each sender across a cut, which the receiver had not got before.
    pub(crate) bridged: SortedMap<usize, Moment>,
    dice: Dice,
    recorded: Vec<Packet>,
}

const RECORDED_PACKETS_MAX: usize = 64;

impl Attacker {
    fn new(seed: u64) -> Attacker {
        Attacker {
            is_active: false,
            bridged: SortedMap::new(),
            dice: Dice::of(seed, "attacker", 0),
            recorded: Vec::new(),
        }
    }

    /// Sees a packet. Sometimes returns a recorded one to send, and when.
    pub(crate) fn tap(&mut self, now: Moment, packet: &Packet) -> Option<(Moment, Packet)> {
        let dice = &mut self.dice;
        if !self.is_active || !dice.hits(PerMillion::percent(2)) {
            return None;
        }
        if self.recorded.len() == RECORDED_PACKETS_MAX {
            self.recorded.swap_remove(dice.below(RECORDED_PACKETS_MAX as u64) as usize);
        }
        self.recorded.push(Packet { is_replay: true, ..packet.clone() });
        let delay = match dice.below(3) {
            0 => millis(dice.below(50)),
            1 => secs(1),
            _ => secs(dice.within(2..60)),
        };
        Some((now + delay, dice.pick(&self.recorded)?.clone()))
    }
}

/// One end of the connection between two machines. The other end has the number beside it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EndId(u32);

impl EndId {
    pub(crate) const fn other(self) -> EndId {
        EndId(self.0 ^ 1)
    }
}

/// The state of a connection on one daemon. Each end decides alone whether the connection is open.
#[derive(Debug, Default)]
pub(crate) struct End {
    pub(crate) node: u32,
    pub(crate) peer: u32,
    /// The node requested a permanent connection.
    pub(crate) keep: bool,
    pub(crate) state: EndState,
    /// Frames that wait for the connection to open.
    pub(crate) outbox: Vec<Bytes>,
    /// Frames that were sent into a cut, and are sent again until it heals.
    pub(crate) stuck: VecDeque<Bytes>,
    /// The number of the last packet sent.
    pub(crate) number: u64,
    /// When the last frame under way arrives; later frames arrive later.
    pub(crate) ordered_until: Moment,
    /// When the last packet of the peer arrived.
    pub(crate) last_packet: Moment,
    /// Whether a check of this end is planned.
    pub(crate) is_checked: bool,
    /// Counts the attempts to connect, to recognise a late answer.
    pub(crate) attempt: u32,
    /// The pause after the last attempt that failed.
    pub(crate) pause: Moment,
    /// The node dialled this address, and waits for the key of the peer.
    pub(crate) dialled: Option<SocketAddr>,
    /// The highest packet number of the peer, and which of the 64 up to it have arrived.
    highest: u64,
    taken: u64,
    /// Packets of the peer without an acknowledgement, and when the first of them came.
    unacknowledged: u8,
    unacknowledged_since: Moment,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum EndState {
    #[default]
    Closed,
    /// An attempt began at this moment.
    Connecting(Moment),
    /// Open to this generation of the peer's daemon.
    Open(u32),
}

/// The size of a packet with only an acknowledgement, with all headers.
pub(crate) const ACK_BYTES: u64 = 28 + 11 + 16 + 6;
/// An acknowledgement in a packet that goes to the peer anyway.
const ACK_EXTRA_BYTES: u64 = 6;
const ACK_DELAY_MAX: Moment = millis(25);
const UNACKNOWLEDGED_PACKETS_MAX: u8 = 2;

impl End {
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.state, EndState::Open(_))
    }

    /// The daemon has ended, and its transport with it.
    pub(crate) fn forget(&mut self) {
        *self = End {
            node: self.node,
            peer: self.peer,
            attempt: self.attempt + 1,
            is_checked: self.is_checked,
            ..End::default()
        };
    }

    pub(crate) fn close(&mut self) {
        self.state = EndState::Closed;
        self.outbox.clear();
        self.stuck.clear();
        self.attempt += 1;
    }

    /// Opens the connection to this generation of the peer. True if it was not open to it before.
    pub(crate) fn open(&mut self, generation: u32, now: Moment) -> bool {
        self.last_packet = now;
        if self.state == EndState::Open(generation) {
            return false;
        }
        self.state = EndState::Open(generation);
        (self.highest, self.taken) = (0, 0);
        self.ordered_until = now;
        self.stuck.clear();
        true
    }

    /// Accepts the packet with this number, unless it came before or is too old to know.
    pub(crate) fn take(&mut self, number: u64) -> bool {
        if number > self.highest {
            let step = (number - self.highest) as u32;
            self.taken = self.taken.checked_shl(step).unwrap_or(0) | 1;
            self.highest = number;
            return true;
        }
        let bit = 1_u64.checked_shl((self.highest - number).min(64) as u32);
        let is_new = bit.is_some_and(|bit| self.taken & bit == 0);
        self.taken |= bit.unwrap_or(0);
        is_new
    }

    /// Counts a packet that must be acknowledged. Returns the bytes for acknowledgements so far.
    pub(crate) fn bytes_to_receive(&mut self, now: Moment) -> u64 {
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

    /// The bytes that acknowledgements cost when a packet is sent now.
    pub(crate) fn bytes_to_send(&mut self, now: Moment) -> u64 {
        let late = self.late_ack_bytes(now);
        match std::mem::take(&mut self.unacknowledged) {
            0 => late,
            _ => late + ACK_EXTRA_BYTES,
        }
    }

    /// An acknowledgement that waited too long was sent in a packet of its own.
    fn late_ack_bytes(&mut self, now: Moment) -> u64 {
        let is_late = now.since(self.unacknowledged_since) > ACK_DELAY_MAX;
        if self.unacknowledged == 0 || !is_late {
            return 0;
        }
        self.unacknowledged = 0;
        ACK_BYTES
    }
}

/// All connections that were ever made.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// Per machine, its end of the connection to each peer.
    by_peer: Vec<SortedMap<usize, EndId>>,
    ends: Vec<End>,
}

impl Connections {
    pub(crate) fn find(&self, node: usize, peer: usize) -> Option<EndId> {
        self.by_peer.get(node)?.get(&peer).copied()
    }

    /// The end at `node` of the connection to `peer`.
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
            self.ends.push(End { node: node as u32, peer: peer as u32, ..End::default() });
        }
        self.by_peer[node][&peer]
    }

    pub(crate) fn ends_of(&self, node: usize) -> Vec<EndId> {
        let ends = self.by_peer.get(node).into_iter().flatten();
        ends.map(|(_, end)| *end).collect()
    }
}

impl Index<EndId> for Connections {
    type Output = End;
    fn index(&self, end: EndId) -> &End {
        &self.ends[end.0 as usize]
    }
}

impl IndexMut<EndId> for Connections {
    fn index_mut(&mut self, end: EndId) -> &mut End {
        &mut self.ends[end.0 as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_machines_without_a_link_are_joined_by_a_third() {
        let mut cut = LinkSet::new(3);
        cut.set(1, 2, true);
        cut.set(1, 1, true);
        let cut = cut.grown();
        let up = [true, true, true, false];
        let sides =
            |cut: &LinkSet| Sides::new(&up, |a, b| !cut.contains(a, b) && !cut.contains(b, a));
        assert!(sides(&cut).are_joined(1, 2) && !sides(&cut).are_joined(0, 3));
        assert_eq!(sides(&cut).peers(1).collect::<Vec<_>>(), [0, 1, 2]);

        let mut more = cut.clone();
        more.set(0, 2, true);
        let mut log = SideLog::default();
        for (at, cut) in [(0, &cut), (10, &more), (20, &cut)] {
            log.note(secs(at), sides(cut));
        }
        assert!(!log.were_joined(1, 2, secs(12)) && log.were_joined(1, 2, secs(20)));
        assert_eq!((log.reunions(1, 2, secs(5)), log.reunions(1, 2, secs(21))), (1, 0));
    }

    #[test]
    fn a_lost_packet_of_a_stream_arrives_late_but_never_very_late() {
        let mut dice = Dice::of(1, "test", 0);
        let bad = Conditions::losing(PerMillion::percent(50));
        let mut arrive = || bad.carry_surely(Moment::ZERO, millis(30), &mut dice);
        let arrivals: Vec<Moment> = (0..10_000).map(|_| arrive()).collect();
        let late = arrivals.iter().filter(|at| **at > millis(30)).count();
        assert!((4_500..5_500).contains(&late), "{late}");
        assert!(arrivals.iter().all(|at| *at < secs(15)));
    }

    #[test]
    fn a_packet_number_is_taken_once_in_any_order() {
        let mut end = End::default();
        for number in [3, 1, 2, 70, 69, 200, 140] {
            assert!(end.take(number) && !end.take(number), "{number}");
        }
        assert!(!end.take(4), "older than the window");
    }

    #[test]
    fn an_acknowledgement_is_cheap_in_an_answer_and_costs_a_packet_otherwise() {
        let mut end = End::default();
        assert_eq!(end.bytes_to_receive(millis(0)), 0);
        assert_eq!(end.bytes_to_send(millis(1)), ACK_EXTRA_BYTES);
        assert_eq!(end.bytes_to_send(millis(2)), 0);
        assert_eq!(end.bytes_to_receive(millis(10)), 0);
        assert_eq!(end.bytes_to_send(millis(100)), ACK_BYTES);
        assert_eq!(end.bytes_to_receive(millis(101)), 0);
        assert_eq!(end.bytes_to_receive(millis(102)), ACK_BYTES);
    }
}
