//! Peer selection for probes and gossip, connection tracking, and the gossip queue.
//!
//! A node probes the voters and twelve other members. Every pair of nodes has a weight, and a node
//! selects its eleven highest-weighted partners. Both nodes of a pair compute the same weight, so
//! they usually select each other and share a connection. The twelfth member is the next one when
//! sorted by node ID, which ensures that no member is left out. Probing is mutual, so each member
//! is probed by at least twelve others.

use std::collections::VecDeque;

use conduct_model::{NodeKey, SortedMap, SortedSet, Time, TimeSpan, mix};

use crate::members::{MEMBERS_MAX, Member, Members};
use crate::messages::{ShortKey, Update};
use crate::random::Random;
use crate::timing::Timing;

/// Number of members that a node selects to probe regularly, in addition to the voters.
const CHOSEN_PEERS: usize = 12;
/// Maximum number of peers that this node probes at their request, in addition to those that it
/// chose itself.
const CHOSEN_BY_MAX: usize = 24;
/// How long a peer's request to be probed back remains valid.
const CHOSEN_BY_TTL: TimeSpan = TimeSpan::secs(30);
/// Maximum number of suspects queued for a priority probe.
const URGENT_MAX: usize = 64;
/// Maximum number of tracked connections.
const LINKS_MAX: usize = 2 * MEMBERS_MAX;
/// Gossip queue length above which the queue is drained faster. When a peer then sends an update
/// that is already queued here, this node retransmits that update one time fewer.
const LONG_QUEUE_THRESHOLD: usize = 128;
/// Maximum number of queued gossip updates. Enough for one state change, one full member record and
/// three suspicions per member.
const UPDATES_MAX: usize = 6 * MEMBERS_MAX;

/// A member that this node probes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    pub(crate) key: NodeKey,
    pub(crate) is_voter: bool,
    /// Whether this node chose the peer as a regular probe target. If so, the peer is asked to
    /// probe this node in return.
    pub(crate) is_chosen: bool,
    last_probe: Time,
    /// Number of times the peer has been selected as a gossip target.
    gossip_count: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: Vec<Peer>,
    /// Members that regularly probe this node and have asked to be probed in return. Maps each
    /// member to the time of its last request.
    chosen_by: Vec<(NodeKey, Time)>,
    /// Suspect members to probe next, ahead of the regular probe order.
    urgent: VecDeque<NodeKey>,
    probes: u32,
    last_voter_probe: Time,
    /// Whether the membership has changed, so that peers must be reselected before the next probe.
    pub(crate) is_stale: bool,
}

/// Inputs for selecting the next peer to probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeContext<'a> {
    pub(crate) now: Time,
    /// Whether this node is a voter.
    pub(crate) is_voter: bool,
    /// When this node last heard from a quorum of voters.
    pub(crate) contact: Option<Time>,
    pub(crate) timing: &'a Timing,
    pub(crate) members: &'a Members,
}

impl ProbeContext<'_> {
    /// Returns the timestamp that determines when `peer` is probed. The peer with the oldest
    /// timestamp is next.
    ///
    /// This is normally the time of the last probe. A peer that has sent a message since then is
    /// probably alive, so the midpoint between the probe and that message is used instead. Incoming
    /// probes count as messages, so one node of each pair ends up doing most of the probing. A
    /// failed node sends nothing, so all its peers soon probe it.
    ///
    /// If this node has not reached a quorum recently, messages from voters do not postpone probes,
    /// because only probe acks prove that a quorum is reachable.
    fn last_check(&self, peer: &Peer) -> Time {
        let is_fresh = |contact| self.now.since(contact).times(2) < self.timing.contact_window;
        if peer.is_voter && !self.contact.is_some_and(is_fresh) {
            return peer.last_probe;
        }
        let last_message = self.members.get(&peer.key).and_then(Member::last_message);
        last_message.map_or(peer.last_probe, |last| {
            peer.last_probe + TimeSpan::millis(last.since(peer.last_probe).as_millis() / 2)
        })
    }
}

fn weight(one: &NodeKey, other: &NodeKey) -> u64 {
    let number = |key| mix(u64::from_be_bytes(ShortKey::of(key).0));
    mix(number(one).wrapping_add(number(other)))
}

/// Selects the peers that `me` probes in addition to the voters.
fn choose(members: &Members, me: &NodeKey, voters: &SortedSet<NodeKey>) -> Vec<NodeKey> {
    let next = members.next_after(me).map(|member| member.key);
    let next = next.filter(|key| !voters.contains(key));

    // Only core nodes forward gossip, so they prefer each other.
    let is_core = members.get(me).is_some_and(|own| own.is_core);
    let mut candidates: Vec<((bool, u64), NodeKey)> = members
        .iter()
        .filter(|member| member.state.is_live() && member.key != *me)
        .filter(|member| Some(member.key) != next && !voters.contains(&member.key))
        .map(|member| ((is_core && member.is_core, weight(me, &member.key)), member.key))
        .collect();

    let count = CHOSEN_PEERS - usize::from(next.is_some());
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

    /// Reselects the peers that this node probes. Peers that stay selected keep their probe and
    /// gossip history.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        members: &Members,
        me: &NodeKey,
        voters: &SortedSet<NodeKey>,
        probe_interval: TimeSpan,
        random: &mut Random,
    ) {
        self.is_stale = false;
        self.chosen_by.retain(|(_, requested_at)| now.since(*requested_at) < CHOSEN_BY_TTL);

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
        wanted.retain(|(key, ..)| members.is_live(key));

        let cycle = probe_interval.times(wanted.len() as u64);
        let previous = std::mem::take(&mut self.peers);
        let least_gossip = previous.iter().map(|peer| peer.gossip_count).min().unwrap_or_default();
        for (key, is_voter, is_chosen) in wanted {
            let (last_probe, gossip_count) = match previous.iter().find(|peer| peer.key == key) {
                Some(peer) => (peer.last_probe, peer.gossip_count),
                None => (now.before(random.jitter(cycle)), least_gossip),
            };
            self.peers.push(Peer { key, is_voter, is_chosen, last_probe, gossip_count });
        }
    }

    /// Records that a member selected this node as a peer and wants to be probed back.
    pub(crate) fn set_chosen_by(&mut self, key: NodeKey, now: Time) {
        if let Some(known) = self.chosen_by.iter_mut().find(|(other, _)| *other == key) {
            known.1 = now;
        } else if self.chosen_by.len() < CHOSEN_BY_MAX {
            self.chosen_by.push((key, now));
            self.is_stale |= !self.contains(&key);
        }
    }

    /// Called when the member `key` becomes live. If it could be one of this node's probe targets,
    /// marks the target list for recomputation.
    pub(crate) fn consider_member(&mut self, members: &Members, me: &NodeKey, key: &NodeKey) {
        let chosen = self.peers.iter().filter(|peer| peer.is_chosen);
        let lowest = chosen.clone().map(|peer| weight(me, &peer.key)).min();
        self.is_stale |= chosen.count() < CHOSEN_PEERS
            || (members.has_agents() && members.get(key).is_some_and(|member| member.is_core))
            || members.next_after(me).is_some_and(|next| next.key == *key)
            || Some(weight(me, key)) > lowest;
    }

    /// Queues a priority probe of a member that another node suspects. Does nothing unless this
    /// node regularly probes that member.
    pub(crate) fn probe_soon(&mut self, key: NodeKey) {
        let has_capacity = self.urgent.len() < URGENT_MAX;
        if has_capacity && self.contains(&key) && !self.urgent.contains(&key) {
            self.urgent.push_back(key);
        }
    }

    /// Selects the next gossip targets: the peers that have received the least gossip, with ties
    /// broken randomly.
    ///
    /// In a large cluster, every node has the voters as peers, so they would receive far more
    /// gossip than other nodes. They are therefore limited to a third of the targets. In a fully
    /// meshed cluster, all peers are treated equally.
    pub(crate) fn next_for_gossip(
        &mut self,
        count: usize,
        is_eligible: impl Fn(&NodeKey) -> bool,
        random: &mut Random,
    ) -> Vec<NodeKey> {
        let mut candidates: Vec<(u32, u64, usize)> = Vec::with_capacity(self.peers.len());
        for (index, peer) in self.peers.iter().enumerate() {
            if is_eligible(&peer.key) {
                candidates.push((peer.gossip_count, random.next(), index));
            }
        }
        candidates.sort_unstable();

        let others = candidates.iter().filter(|(.., index)| !self.peers[*index].is_voter).count();
        let mut voters_left = if others < CHOSEN_PEERS {
            count
        } else {
            (count / 3).max(count.saturating_sub(others))
        };

        let mut receivers = Vec::with_capacity(count);
        for (.., index) in candidates {
            let peer = &mut self.peers[index];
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
            let is_live = context.members.is_live(&key);
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.key == key && is_live) {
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

    /// Returns whether the next probe should go to a voter or a non-voter, or `None` if either will
    /// do.
    ///
    /// A voter needs regular acks from a quorum to avoid quarantine. If most of its peers are
    /// non-voters, it therefore sends them only every third probe. A non-voter needs only an
    /// occasional ack from one voter. It probes voters no more often than that, because each voter
    /// receives probes from the whole cluster.
    fn probes_voter_next(&self, context: &ProbeContext<'_>) -> Option<bool> {
        let voters = self.peers.iter().filter(|peer| peer.is_voter).count();
        let others = self.peers.len() - voters;
        if voters == 0 || others == 0 {
            return None;
        }
        if context.is_voter {
            return (others > voters).then_some(!self.probes.is_multiple_of(3));
        }

        let now = context.now;
        let timing = context.timing;
        let is_old = |contact| now.since(contact) > timing.contact_refresh_after;
        let needs_refresh = context.contact.is_none_or(is_old);
        let is_due = now.since(self.last_voter_probe) >= timing.voter_probe_interval;
        Some(is_due || (needs_refresh && self.probes.is_multiple_of(2)))
    }
}

/// A connection state change reported by the transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkChange {
    Connected,
    Connecting,
    Lost,
    /// The kernel reports that the peer's port is closed: the host is up, but the daemon is not, so
    /// it may be restarting. The report may be wrong, so it is only used to give the peer more
    /// time, never to declare it failed sooner.
    PortClosed,
}

/// Connection state of each peer, as last reported by the transport.
#[derive(Debug, Default)]
pub(crate) struct Links(SortedMap<NodeKey, Link>);

#[derive(Clone, Copy, Debug)]
struct Link {
    /// Whether this node asked the transport to maintain the connection.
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

    /// Returns whether a connection attempt to `peer` is in progress and started less than
    /// `timeout` ago.
    pub(crate) fn is_connecting_within(
        &self,
        peer: &NodeKey,
        now: Time,
        timeout: TimeSpan,
    ) -> bool {
        self.0.get(peer).is_some_and(
            |link| matches!(link.state, LinkState::Connecting { since } if now.since(since) < timeout),
        )
    }

    /// Sets the peers to stay connected to. Returns the peers to connect to and the peers to
    /// disconnect from.
    pub(crate) fn set_wanted(
        &mut self,
        peers: &SortedSet<NodeKey>,
        now: Time,
    ) -> (Vec<NodeKey>, Vec<NodeKey>) {
        let mut connect = Vec::new();
        let mut disconnect = Vec::new();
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

    pub(crate) fn apply_change(&mut self, peer: NodeKey, change: LinkChange, now: Time) {
        let link = self.0.get(&peer);
        let is_connecting = link.is_some_and(|link| link.state != LinkState::Up);
        match change {
            LinkChange::Connected => self.set_state(peer, LinkState::Up),
            // The transport automatically reconnects to wanted peers.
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

/// Identifies a queued gossip update. The content is looked up at send time, so it is never stale.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Topic {
    State(NodeKey),
    Record(NodeKey),
    Suspicion { member: NodeKey, reporter: NodeKey },
}

/// Queue of updates to gossip or to piggyback on probes and acks. Each update is transmitted a
/// limited number of times, and the least transmitted go first.
#[derive(Debug, Default)]
pub(crate) struct UpdateQueue {
    queue: VecDeque<Topic>,
    /// Number of times each queued update has been transmitted.
    transmits: SortedMap<Topic, u32>,
    /// Number of gossip messages that must still be sent, even if they carry no updates. Every
    /// message header contains this node's state, so even an empty message tells peers that the
    /// state has changed.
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
        if self.transmits.insert(topic, 0).is_none() {
            self.queue.push_front(topic);
        }
        assert!(self.queue.len() <= UPDATES_MAX, "the update queue is bounded by the member limit");
    }

    /// Called when a peer sends a gossip update that this node has also queued. Updates leave the
    /// queue after a limited number of transmissions, and the peer's message counts as one of them,
    /// so the queue drains faster. Does nothing if the queue is short.
    pub(crate) fn count_received(&mut self, topic: Topic) {
        if self.queue.len() > LONG_QUEUE_THRESHOLD
            && let Some(sent) = self.transmits.get_mut(&topic)
        {
            *sent += 1;
        }
    }

    pub(crate) fn add_headers(&mut self, messages: u32) {
        self.headers = self.headers.max(messages);
    }

    /// Takes as many updates as fit in `bytes_max`. An update leaves the queue after
    /// `transmits_max` transmissions, or when `render` returns `None` because it is obsolete.
    pub(crate) fn take(
        &mut self,
        bytes_max: usize,
        transmits_max: u32,
        render: impl Fn(Topic) -> Option<Update>,
    ) -> Vec<Update> {
        self.headers = self.headers.saturating_sub(1);
        let mut remaining_bytes = bytes_max;
        let mut updates = Vec::new();
        let mut requeued = Vec::new();

        while let Some(topic) = self.queue.pop_front() {
            let Some(update) = render(topic) else {
                self.transmits.remove(&topic);
                continue;
            };
            let Some(left) = remaining_bytes.checked_sub(update.bytes_max()) else {
                self.queue.push_front(topic);
                break;
            };

            remaining_bytes = left;
            updates.push(update);
            let sent = self.transmits.entry(topic).or_default();
            *sent += 1;
            if *sent < transmits_max {
                requeued.push(topic);
            } else {
                self.transmits.remove(&topic);
            }
        }

        self.queue.extend(requeued);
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

    /// Returns the peers of node `me` in a cluster whose first `voters` nodes are the voters.
    fn peers(members: &Members, me: usize, voters: usize) -> Peers {
        let voters = (0..voters).map(key).collect();
        let mut peers = Peers::default();
        let interval = Timing::LAN.probe_interval;
        peers.choose(Time::ZERO, members, &key(me), &voters, interval, &mut Random::new(1));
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
    fn every_member_is_probed_by_at_least_twelve_peers() {
        let members = members(200);
        let mut pairs: SortedSet<(NodeKey, NodeKey)> = SortedSet::new();
        for me in (0..200).map(key) {
            let chosen = choose(&members, &me, &SortedSet::new());
            assert_eq!(chosen.len(), CHOSEN_PEERS);
            pairs.extend(chosen.into_iter().flat_map(|other| [(me, other), (other, me)]));
        }

        for me in (0..200).map(key) {
            let probing = pairs.iter().filter(|(one, _)| *one == me).count();
            assert!((CHOSEN_PEERS..=CHOSEN_BY_MAX + CHOSEN_PEERS).contains(&probing));
        }
        assert!(pairs.len() / 200 < 20, "most pairs choose each other");
    }

    #[test]
    fn silent_peer_is_probed_more_often() {
        let mut members = members(9);
        let mut peers = peers(&members, 0, 9);
        let failed = key(4);
        let mut now = Time::from_millis(10_000);
        let mut probes_of_failed = |contact_is_fresh: bool| {
            let mut probes = 0;
            for _ in 0..80 {
                now += Timing::LAN.probe_interval;
                for sender in (1..9).map(key).filter(|key| *key != failed) {
                    members.set_last_message(&sender, now);
                }
                let contact = contact_is_fresh.then_some(now);
                let next = peers.next_to_probe(context(&members, now, true, contact)).unwrap();
                probes += usize::from(next.key == failed);
            }
            probes
        };

        assert!(
            probes_of_failed(true) > 15,
            "the silent peer is probed twice as often as the others"
        );
        assert_eq!(
            probes_of_failed(false),
            10,
            "without recent quorum contact, all voters are probed equally"
        );
    }

    #[test]
    fn non_voter_sends_every_fifth_probe_to_a_voter() {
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
    fn gossip_is_spread_evenly_in_a_small_cluster() {
        let members = members(10);
        let mut peers = peers(&members, 0, 9);
        let mut random = Random::new(1);
        let receivers = (0..9).flat_map(|_| peers.next_for_gossip(1, |_| true, &mut random));
        assert_eq!(receivers.collect::<SortedSet<NodeKey>>().len(), 9);
    }
}
