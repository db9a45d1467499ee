//! The peers that this node probes and gossips with, the connections to them, and the updates to
//! send.
//!
//! A node probes the voters and twelve other members. Eleven of them have the highest weight with
//! this node: the weight of a pair is the same from both ends, so most pairs choose each other and
//! share a connection. The twelfth is the next by key, so that every member is chosen. A member
//! that chose this node is probed back, so each member is probed by at least twelve others.

use std::collections::VecDeque;

use conduct_model::{NodeKey, SortedMap, SortedSet, Span, Time};

use crate::members::{MEMBERS_MAX, Member, Members};
use crate::messages::{ShortKey, Update};
use crate::random::{Random, mix};
use crate::timing::Timing;

/// A node chooses this many peers beside the voters.
const CHOSEN: usize = 12;
/// At most this many peers are probed because they chose this node.
const CHOSEN_BY_MAX: usize = 24;
/// A peer that chose this node is probed back for this span after its last request.
const CHOSEN_BY_WITHIN: Span = Span::secs(30);
/// At most this many suspects wait for a probe of this node.
const URGENT_MAX: usize = 64;
/// At most this many connections are remembered.
const LINKS_MAX: usize = 2 * MEMBERS_MAX;
/// While more updates wait, an update that another member sent counts as sent by this node.
const MANY_UPDATES: usize = 128;
/// At most this many updates wait: a state and a record for each member, and three suspicions.
const UPDATES_MAX: usize = 6 * MEMBERS_MAX;

/// A member that this node probes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    pub(crate) key: NodeKey,
    pub(crate) is_voter: bool,
    /// This node chose the peer, and asks it to probe back.
    pub(crate) is_chosen: bool,
    last_probe: Time,
    /// How often the peer got gossip.
    gossip_count: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: Vec<Peer>,
    /// Members that chose this node, and when they last asked to be probed.
    chosen_by: Vec<(NodeKey, Time)>,
    /// Suspects that are probed next.
    urgent: VecDeque<NodeKey>,
    probes: u32,
    last_voter_probe: Time,
    /// Members came, went or changed: choose again before the next probe.
    pub(crate) is_stale: bool,
}

/// What the choice of the next peer to probe depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeContext<'a> {
    pub(crate) now: Time,
    /// Whether this node votes.
    pub(crate) is_voter: bool,
    /// This node's last contact with a quorum.
    pub(crate) contact: Option<Time>,
    pub(crate) timing: &'a Timing,
    pub(crate) members: &'a Members,
}

impl ProbeContext<'_> {
    /// The peer with the earliest time is probed next.
    ///
    /// A peer that sent a message since its last probe is less likely to be gone, so half of the
    /// time between probe and message is added. So of two nodes that probe each other one sends
    /// most of the probes, and a peer that fails is soon probed by all its peers. Only acks of
    /// voters prove contact with a quorum, though: when the contact gets old, messages of voters do
    /// not delay their probes.
    fn last_check(&self, peer: &Peer) -> Time {
        let is_fresh = |contact| self.now.since(contact).times(2) < self.timing.contact_window;
        if peer.is_voter && !self.contact.is_some_and(is_fresh) {
            return peer.last_probe;
        }
        let last_message = self.members.get(&peer.key).and_then(Member::last_message);
        last_message.map_or(peer.last_probe, |last| {
            peer.last_probe + Span::millis(last.since(peer.last_probe).as_millis() / 2)
        })
    }
}

fn weight(one: &NodeKey, other: &NodeKey) -> u64 {
    let number = |key| mix(u64::from_be_bytes(ShortKey::of(key).0));
    mix(number(one).wrapping_add(number(other)))
}

/// The members that `me` chooses beside the voters.
fn choose(members: &Members, me: &NodeKey, voters: &SortedSet<NodeKey>) -> Vec<NodeKey> {
    let next = members.next_after(me).map(|member| member.key);
    let next = next.filter(|key| !voters.contains(key));
    // Only core nodes pass updates on, so they choose each other first.
    let is_core = members.get(me).is_some_and(|own| own.is_core);
    let mut candidates: Vec<((bool, u64), NodeKey)> = members
        .iter()
        .filter(|member| member.state.is_present() && member.key != *me)
        .filter(|member| Some(member.key) != next && !voters.contains(&member.key))
        .map(|member| ((is_core && member.is_core, weight(me, &member.key)), member.key))
        .collect();
    let count = CHOSEN - usize::from(next.is_some());
    if candidates.len() > count {
        candidates.select_nth_unstable_by(count, |one, other| other.cmp(one));
        candidates.truncate(count);
    }
    candidates.sort_unstable_by(|one, other| other.cmp(one));
    candidates.into_iter().map(|(_, key)| key).chain(next).collect()
}

impl Peers {
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Peer> {
        self.peers.iter()
    }

    pub(crate) fn contains(&self, key: &NodeKey) -> bool {
        self.peers.iter().any(|peer| peer.key == *key)
    }

    /// Chooses all peers again.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        members: &Members,
        me: &NodeKey,
        voters: &SortedSet<NodeKey>,
        probe_every: Span,
        random: &mut Random,
    ) {
        self.is_stale = false;
        self.chosen_by.retain(|(_, asked)| now.since(*asked) < CHOSEN_BY_WITHIN);
        let others = voters.iter().filter(|key| *key != me);
        let mut wanted: Vec<(NodeKey, bool, bool)> =
            others.map(|key| (*key, true, false)).collect();
        let chosen = choose(members, me, voters).into_iter();
        wanted.extend(chosen.map(|key| (key, false, true)));
        for (key, _) in &self.chosen_by {
            if !wanted.iter().any(|(other, ..)| other == key) {
                wanted.push((*key, false, false));
            }
        }
        wanted.retain(|(key, ..)| members.is_present(key));
        let cycle = probe_every.times(wanted.len() as u64);
        let before = std::mem::take(&mut self.peers);
        let least_gossip = before.iter().map(|peer| peer.gossip_count).min().unwrap_or_default();
        for (key, is_voter, is_chosen) in wanted {
            let (last_probe, gossip_count) = match before.iter().find(|peer| peer.key == key) {
                Some(peer) => (peer.last_probe, peer.gossip_count),
                None => (now.before(random.span(cycle)), least_gossip),
            };
            self.peers.push(Peer { key, is_voter, is_chosen, last_probe, gossip_count });
        }
    }

    /// A member chose this node, and asks to be probed back.
    pub(crate) fn set_chosen_by(&mut self, key: NodeKey, now: Time) {
        if let Some(known) = self.chosen_by.iter_mut().find(|(other, _)| *other == key) {
            known.1 = now;
        } else if self.chosen_by.len() < CHOSEN_BY_MAX {
            self.chosen_by.push((key, now));
            self.is_stale |= !self.contains(&key);
        }
    }

    /// A member appeared: this node may have to choose it.
    pub(crate) fn consider(&mut self, members: &Members, me: &NodeKey, key: &NodeKey) {
        let chosen = self.peers.iter().filter(|peer| peer.is_chosen);
        let lowest = chosen.clone().map(|peer| weight(me, &peer.key)).min();
        self.is_stale |= chosen.count() < CHOSEN
            || (members.has_agents() && members.get(key).is_some_and(|member| member.is_core))
            || members.next_after(me).is_some_and(|next| next.key == *key)
            || Some(weight(me, key)) > lowest;
    }

    /// Another member suspects this one: it is probed next, if it is a peer.
    pub(crate) fn probe_soon(&mut self, key: NodeKey) {
        let has_room = self.urgent.len() < URGENT_MAX;
        if has_room && self.contains(&key) && !self.urgent.contains(&key) {
            self.urgent.push_back(key);
        }
    }

    /// The peers that get the next gossip: those that got least, in random order where equal.
    ///
    /// In a large cluster every node has the voters as peers and few of the others, so at most a
    /// third of the receivers are voters. Where all nodes are peers of each other, all are treated
    /// alike.
    pub(crate) fn next_for_gossip(
        &mut self,
        count: usize,
        is_fit: impl Fn(&NodeKey) -> bool,
        random: &mut Random,
    ) -> Vec<NodeKey> {
        let mut fit: Vec<(u32, u64, usize)> = Vec::with_capacity(self.peers.len());
        for (at, peer) in self.peers.iter().enumerate() {
            if is_fit(&peer.key) {
                fit.push((peer.gossip_count, random.next(), at));
            }
        }
        fit.sort_unstable();
        let others = fit.iter().filter(|(.., at)| !self.peers[*at].is_voter).count();
        let mut voters_left = match others < CHOSEN {
            true => count,
            false => (count / 3).max(count.saturating_sub(others)),
        };
        let mut receivers = Vec::with_capacity(count);
        for (.., at) in fit {
            let peer = &mut self.peers[at];
            if receivers.len() == count || (peer.is_voter && voters_left == 0) {
                continue;
            }
            voters_left -= usize::from(peer.is_voter);
            peer.gossip_count = peer.gossip_count.wrapping_add(1);
            receivers.push(peer.key);
        }
        receivers
    }

    pub(crate) fn next_to_probe(&mut self, context: ProbeContext<'_>) -> Option<Peer> {
        self.probes = self.probes.wrapping_add(1);
        while let Some(key) = self.urgent.pop_front() {
            let is_present = context.members.is_present(&key);
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.key == key && is_present) {
                peer.last_probe = context.now;
                return Some(*peer);
            }
        }
        let voter = self.probes_voter_next(&context);
        let candidates = self.peers.iter_mut();
        let candidates = candidates.filter(|peer| voter.is_none_or(|voter| peer.is_voter == voter));
        let peer = candidates.min_by_key(|peer| context.last_check(peer))?;
        peer.last_probe = context.now;
        if peer.is_voter {
            self.last_voter_probe = context.now;
        }
        Some(*peer)
    }

    /// Whether the next peer is a voter or not; `None` if that does not matter.
    ///
    /// A voter needs acks of a quorum within the contact window. So where the other peers outnumber
    /// the voters, they get only one probe of three. A node without a vote needs an ack of one
    /// voter from time to time. It sends voters no more probes than that, because in a large
    /// cluster each voter gets the probes of all nodes.
    fn probes_voter_next(&self, context: &ProbeContext<'_>) -> Option<bool> {
        let voters = self.peers.iter().filter(|peer| peer.is_voter).count();
        let others = self.peers.len() - voters;
        if voters == 0 || others == 0 {
            return None;
        }
        if context.is_voter {
            return (others > voters).then_some(!self.probes.is_multiple_of(3));
        }
        let (now, timing) = (context.now, context.timing);
        let is_old = |contact| now.since(contact) > timing.contact_refresh_after;
        let needs_refresh = context.contact.is_none_or(is_old);
        let is_due = now.since(self.last_voter_probe) >= timing.voter_probe_every;
        Some(is_due || (needs_refresh && self.probes.is_multiple_of(2)))
    }
}

/// A change of a connection, reported by the transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkChange {
    Connected,
    Connecting,
    Lost,
    /// The kernel reports that the peer's port is closed: the host runs, the daemon does not. The
    /// report can be wrong, so it makes waits longer, never shorter.
    PortClosed,
}

/// The connections, as far as the transport has reported them.
#[derive(Debug, Default)]
pub(crate) struct Links(SortedMap<NodeKey, Link>);

#[derive(Clone, Copy, Debug)]
struct Link {
    /// This node requested the connection.
    is_wanted: bool,
    state: LinkState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkState {
    Up,
    Connecting { since: Time },
}

impl Links {
    pub(crate) fn is_up(&self, peer: &NodeKey) -> bool {
        self.0.get(peer).is_some_and(|link| link.state == LinkState::Up)
    }

    /// Whether the connection has been in the making for less than `span`.
    pub(crate) fn is_connecting_within(&self, peer: &NodeKey, now: Time, span: Span) -> bool {
        self.0.get(peer).is_some_and(
            |link| matches!(link.state, LinkState::Connecting { since } if now.since(since) < span),
        )
    }

    /// From now on connections to exactly these peers are wanted. Returns the peers to connect to,
    /// and those to disconnect from.
    pub(crate) fn want(
        &mut self,
        peers: &SortedSet<NodeKey>,
        now: Time,
    ) -> (Vec<NodeKey>, Vec<NodeKey>) {
        let (mut connect, mut disconnect) = (Vec::new(), Vec::new());
        let state = LinkState::Connecting { since: now };
        for peer in peers {
            let link = self.0.entry(*peer).or_insert(Link { is_wanted: false, state });
            if !std::mem::replace(&mut link.is_wanted, true) {
                connect.push(*peer);
            }
        }
        for (peer, link) in &mut self.0 {
            if link.is_wanted && !peers.contains(peer) {
                link.is_wanted = false;
                disconnect.push(*peer);
            }
        }
        (connect, disconnect)
    }

    pub(crate) fn change(&mut self, peer: NodeKey, change: LinkChange, now: Time) {
        let link = self.0.get(&peer);
        let is_connecting = link.is_some_and(|link| link.state != LinkState::Up);
        match change {
            LinkChange::Connected => self.set_state(peer, LinkState::Up),
            // The transport reconnects by itself to peers that are wanted.
            LinkChange::Lost if !link.is_some_and(|link| link.is_wanted) => {
                self.0.remove(&peer);
            }
            LinkChange::Connecting | LinkChange::Lost if !is_connecting => {
                self.set_state(peer, LinkState::Connecting { since: now });
            }
            LinkChange::Connecting | LinkChange::Lost | LinkChange::PortClosed => {}
        }
    }

    fn set_state(&mut self, peer: NodeKey, state: LinkState) {
        if let Some(link) = self.0.get_mut(&peer) {
            link.state = state;
        } else if self.0.len() < LINKS_MAX {
            self.0.insert(peer, Link { is_wanted: false, state });
        }
    }
}

/// The subject of an update. Its content is read when it is sent, so it is never out of date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Topic {
    State(NodeKey),
    Record(NodeKey),
    Suspicion { member: NodeKey, reporter: NodeKey },
}

/// Updates to send, with probes and acks or as gossip. Each is sent a limited number of times, and
/// those that were sent least come first.
#[derive(Debug, Default)]
pub(crate) struct UpdateQueue {
    queue: VecDeque<Topic>,
    /// How often each update in the queue was sent.
    sent: SortedMap<Topic, u32>,
    /// This many messages are sent even without updates, because their headers have changed.
    headers: u32,
}

impl UpdateQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.headers == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn add(&mut self, topic: Topic) {
        if self.sent.insert(topic, 0).is_none() {
            self.queue.push_front(topic);
        }
        assert!(self.queue.len() <= UPDATES_MAX, "members are bounded, and so are updates");
    }

    /// Another member sent the same update.
    pub(crate) fn count_received(&mut self, topic: Topic) {
        if self.queue.len() > MANY_UPDATES
            && let Some(sent) = self.sent.get_mut(&topic)
        {
            *sent += 1;
        }
    }

    pub(crate) fn add_headers(&mut self, messages: u32) {
        self.headers = self.headers.max(messages);
    }

    /// Takes the updates that fit into `bytes_max`. An update leaves the queue after it was sent
    /// `times`, or when `render` returns `None` because it is obsolete.
    pub(crate) fn take(
        &mut self,
        bytes_max: usize,
        times: u32,
        render: impl Fn(Topic) -> Option<Update>,
    ) -> Vec<Update> {
        self.headers = self.headers.saturating_sub(1);
        let mut room = bytes_max;
        let mut updates = Vec::new();
        let mut again = Vec::new();
        while let Some(topic) = self.queue.pop_front() {
            let Some(update) = render(topic) else {
                self.sent.remove(&topic);
                continue;
            };
            let Some(left) = room.checked_sub(update.bytes_max()) else {
                self.queue.push_front(topic);
                break;
            };
            room = left;
            updates.push(update);
            let sent = self.sent.entry(topic).or_default();
            *sent += 1;
            if *sent < times {
                again.push(topic);
            } else {
                self.sent.remove(&topic);
            }
        }
        self.queue.extend(again);
        updates
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::{Digest, Generation};

    use super::*;

    fn key(number: usize) -> NodeKey {
        NodeKey::from_digest(Digest::of(&number.to_be_bytes()))
    }

    fn members(count: usize) -> Members {
        let address = "127.0.0.1:9004".parse().unwrap();
        let generation = Generation { number: 1, nonce: 1 };
        let member = |number| Member::settled(key(number), generation, address, true);
        Members::new((0..count).map(member).collect())
    }

    /// The peers of node `me` where the first `voters` nodes vote.
    fn peers(members: &Members, me: usize, voters: usize) -> Peers {
        let voters = (0..voters).map(key).collect();
        let mut peers = Peers::default();
        let every = Timing::LAN.probe_every;
        peers.choose(Time::ZERO, members, &key(me), &voters, every, &mut Random::new(1));
        peers
    }

    fn context(
        members: &Members,
        now: Time,
        is_voter: bool,
        contact: Option<Time>,
    ) -> ProbeContext<'_> {
        ProbeContext { now, is_voter, contact, timing: &Timing::LAN, members }
    }

    #[test]
    fn every_member_is_probed_by_at_least_twelve() {
        let members = members(200);
        let mut pairs: SortedSet<(NodeKey, NodeKey)> = SortedSet::new();
        for me in (0..200).map(key) {
            let chosen = choose(&members, &me, &SortedSet::new());
            assert_eq!(chosen.len(), CHOSEN);
            pairs.extend(chosen.into_iter().flat_map(|other| [(me, other), (other, me)]));
        }
        for me in (0..200).map(key) {
            let probing = pairs.iter().filter(|(one, _)| *one == me).count();
            assert!((CHOSEN..=CHOSEN_BY_MAX + CHOSEN).contains(&probing));
        }
        assert!(pairs.len() / 200 < 20, "most pairs choose each other");
    }

    #[test]
    fn a_peer_that_sends_nothing_is_probed_more_often() {
        let mut members = members(9);
        let mut peers = peers(&members, 0, 9);
        let failed = key(4);
        let mut now = Time::from_millis(10_000);
        let mut probes_of_failed = |contact_is_fresh: bool| {
            let mut probes = 0;
            for _ in 0..80 {
                now += Timing::LAN.probe_every;
                for sender in (1..9).map(key).filter(|key| *key != failed) {
                    members.set_last_message(&sender, now);
                }
                let contact = contact_is_fresh.then_some(now);
                let next = peers.next_to_probe(context(&members, now, true, contact)).unwrap();
                probes += usize::from(next.key == failed);
            }
            probes
        };
        assert!(probes_of_failed(true) > 15, "two probes for each one of another peer");
        assert_eq!(
            probes_of_failed(false),
            10,
            "without fresh contact acks of all voters are needed"
        );
    }

    #[test]
    fn every_fifth_probe_of_a_node_without_a_vote_goes_to_a_voter() {
        let members = members(60);
        let mut peers = peers(&members, 30, 9);
        let times = (0..200).map(|period| Time::from_millis(10_000 + 300 * period));
        let probed = times.filter(|now| {
            let context = context(&members, *now, false, Some(*now));
            peers.next_to_probe(context).unwrap().is_voter
        });
        assert_eq!(probed.count(), 40);
    }

    #[test]
    fn where_one_node_does_not_vote_all_get_the_same_gossip() {
        let members = members(10);
        let (mut peers, mut random) = (peers(&members, 0, 9), Random::new(1));
        let receivers = (0..9).flat_map(|_| peers.next_for_gossip(1, |_| true, &mut random));
        assert_eq!(receivers.collect::<SortedSet<NodeKey>>().len(), 9);
    }
}
