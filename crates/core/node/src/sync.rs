//! How nodes exchange records: gossip of the latest writes, and about once a second a comparison
//! with a peer. If the states differ, each node pulls the writes that it lacks. See
//! `docs/protocol.md`, "How a change reaches everyone".

use conduct_membership::{Delivery, Member, Status, SyncAttempt};
use conduct_model::{NodeKey, SortedMap, Span, Time, Wall};
use conduct_state::codec::DATAGRAM_BYTES_MAX;
use conduct_state::{
    Comparison, Digest, State, StateError, Summary, Tidy, WriterId, Written, gossip_copies,
};

use crate::event::EventKind;
use crate::messages::{Message, StateNumber};
use crate::shared::Shared;

/// How often gossip is sent, and to how many peers.
const GOSSIP_SPAN: Span = Span::millis(100);
const GOSSIP_PEERS: usize = 3;
/// Where one round reaches all core nodes, gossip is cheap.
const SMALL_CLUSTER_GOSSIP_SPAN: Span = Span::millis(25);

/// Room for gossip in a datagram.
const GOSSIP_BYTES: usize = DATAGRAM_BYTES_MAX - 8;

/// With more writes in the queue than this, gossip goes by stream.
const WRITES_PER_DATAGRAM_MAX: usize = 16;

/// The size of one part of the state.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// At least this long between two comparisons. After that the comparison goes with the next
/// datagram …
const COMPARE_SPAN: Span = Span::millis(900);

/// … or alone after this span.
const COMPARE_WAITS: Span = Span::millis(400);

/// After this many differences in a row, gossip under way is no explanation any more.
const DIFFERENCES_MAX: u32 = 2;

/// Gossip reaches all nodes in less time than this. If none came within it, some was lost.
const QUIET_SPAN: Span = Span::millis(500);

/// A pull without progress ends after this span. The next comparison begins another.
const PULL_SPAN_MAX: Span = Span::secs(10);

/// A pull may have been lost with a connection. After this it is repeated: at once if membership
/// waits for it, else at the next difference.
const PULL_REPEAT_SPAN: Span = Span::secs(1);

/// At most this many pulls are under way, beside those that membership waits for.
const PULLS_MAX: usize = 3;

/// A write that a core node has reaches all others sooner.
const LOST_WRITE_SPAN: Span = Span::secs(3);

/// Larger differences between clocks are reported, and how often for the same peer.
const SKEW_SPAN_MAX: Span = Span::secs(5);
const REPORT_SPAN: Span = Span::secs(60);

pub(crate) struct Sync {
    next_gossip: Time,
    next_compare: Time,
    last_greeting: Time,
    /// The state that this voter has last announced to its agents, and when.
    announced: (Summary, Time),
    /// When it looks again whether its state has changed since.
    announce_at: Time,
    last_change: Time,
    /// The number of core nodes: among more of them each write is sent more often.
    nodes: usize,
    members_changed: bool,
    differences: u32,
    state_number: StateNumber,
    pulls: SortedMap<NodeKey, Pull>,
    /// The peer that is sending a state in several parts. Other peers would send the same records,
    /// so their pulls wait.
    sender: Option<NodeKey>,
    reported: SortedMap<NodeKey, Time>,
    /// For each agent that is ahead of this node.
    unknown_writes: SortedMap<NodeKey, UnknownWrite>,
    tidy: Tidy,
}

/// A write that an agent has and this node has not.
struct UnknownWrite {
    write: (WriterId, u64),
    since: Time,
    /// When the agent last pulled.
    asked: Time,
}

/// A request for the writes that this node lacks.
#[derive(Clone, Copy, Debug)]
struct Pull {
    answered: Time,
    asked: Time,
    /// Membership waits for it.
    attempt: Option<SyncAttempt>,
    /// The pull begins, or is repeated, after the present sender has finished.
    waits: bool,
}

impl Sync {
    pub(crate) fn new(now: Time) -> Sync {
        Sync {
            next_gossip: Time::ZERO,
            next_compare: now + COMPARE_SPAN,
            last_greeting: Time::ZERO,
            announced: (Summary::default(), Time::ZERO),
            announce_at: Time::NEVER,
            last_change: Time::ZERO,
            nodes: 1,
            members_changed: true,
            differences: 0,
            state_number: 0,
            pulls: SortedMap::new(),
            unknown_writes: SortedMap::new(),
            sender: None,
            reported: SortedMap::new(),
            tidy: Tidy::default(),
        }
    }

    /// A record changed here: gossip about the change, or its cause, is under way.
    pub(crate) fn changed(&mut self, now: Time) {
        self.last_change = now;
    }

    pub(crate) fn members_changed(&mut self) {
        self.members_changed = true;
    }

    pub(crate) fn due(&self, state: &State) -> Time {
        let compare = self.announce_at.min(self.next_compare + COMPARE_WAITS);
        match state.gossip_len() {
            0 => compare,
            _ => compare.min(self.next_gossip),
        }
    }

    /// Compares states with a peer if it is time. Returns whether it was.
    pub(crate) fn tick(&mut self, shared: &mut Shared) -> bool {
        let time = shared.now.time;
        let rides = shared.outbox.datagram_peers().next().is_some();
        let wait = if rides { Span::ZERO } else { COMPARE_WAITS };
        if time < self.next_compare + wait {
            return false;
        }
        self.pulls.retain(|_, pull| time.since(pull.answered) < PULL_SPAN_MAX);
        for peer in self.take_repeats(time) {
            self.ask(shared, peer);
        }
        // An agent compares with any core node, but it takes two pulls from this one to see a lost write.
        self.unknown_writes.retain(|_, it| time.since(it.asked) < LOST_WRITE_SPAN);
        for agent in self.unknown_writes.keys() {
            compare(shared, *agent);
        }
        if std::mem::take(&mut self.members_changed) {
            self.nodes = shared.membership.members().filter(|member| member.is_core).count();
        }
        let jitter = Span::millis(shared.random.bits() % 100);
        self.next_compare = time + COMPARE_SPAN + jitter;
        // With a peer that gets a datagram anyway, if there is one.
        let answers = |peer: &NodeKey| {
            shared
                .membership
                .member(peer)
                .is_some_and(|it| it.is_core && it.status() == Status::Alive)
        };
        let peer = shared.outbox.datagram_peers().find(answers);
        let peers = match peer {
            Some(peer) => vec![peer],
            None => shared.membership.gossip_targets(1, |_| true),
        };
        for peer in peers {
            compare(shared, peer);
        }
        true
    }

    /// Sends new writes to a few peers, at most once per [`GOSSIP_SPAN`].
    pub(crate) fn send_gossip(&mut self, shared: &mut Shared) {
        let time = shared.now.time;
        if !shared.config.duty.is_core() {
            // No peer got any of the queue, so this empties it.
            return shared.state.repeat_gossip();
        }
        self.announce_to_agents(shared);
        if shared.state.gossip_len() == 0 || time < self.next_gossip {
            return;
        }
        let is_small = (1..=GOSSIP_PEERS + 1).contains(&self.nodes);
        let span = if is_small { SMALL_CLUSTER_GOSSIP_SPAN } else { GOSSIP_SPAN };
        self.next_gossip = time + span.times(shared.membership.slowdown());
        let copies = gossip_copies(self.nodes);
        let lacks_writes = |peer: &NodeKey| shared.state.has_gossip_for(peer);
        let peers = shared.membership.gossip_targets(GOSSIP_PEERS, lacks_writes);
        if peers.is_empty() && shared.membership.has_gossip_targets() {
            return shared.state.repeat_gossip();
        }
        let mut waiting = &peers[..];
        while !waiting.is_empty() {
            let mut gossip = None;
            if shared.state.gossip_len() <= WRITES_PER_DATAGRAM_MAX {
                let small = shared.state.take_gossip(waiting, GOSSIP_BYTES, copies);
                gossip = small.map(|small| (Delivery::Datagram, small));
            }
            if gossip.is_none() {
                let large = shared.state.take_gossip(waiting, PART_BYTES, copies);
                gossip = large.map(|large| (Delivery::Stream, large));
            }
            let Some((delivery, (delta, receivers))) = gossip else {
                // The writes that the first receiver lacked have left the queue.
                waiting = &waiting[1..];
                continue;
            };
            let (now, later) = waiting.split_at(receivers);
            let message = Message::Gossip(delta);
            for peer in now {
                shared.send(*peer, delivery, &message);
            }
            waiting = later;
        }
    }

    /// Agents get no gossip, because they would not pass it on. They pull when their voter has another
    /// state than they have.
    fn announce_to_agents(&mut self, shared: &mut Shared) {
        let (time, (announced, at)) = (shared.now.time, self.announced);
        self.announce_at = Time::NEVER;
        if shared.membership.connected_agents().next().is_none() {
            return;
        }
        let summary = shared.state.summary();
        if summary == announced {
            return;
        }
        if time < at + GOSSIP_SPAN {
            self.announce_at = at + GOSSIP_SPAN;
            return;
        }
        self.announced = (summary, time);
        for agent in shared.own_agents() {
            compare(shared, agent);
        }
    }

    /// The agent pulls what it lacks. It has nothing that this node would take.
    pub(crate) fn handle_agent_compare(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        (theirs, wall): (Summary, Wall),
    ) {
        self.check_clock(shared, from, wall);
        match shared.state.summary().compare(&theirs) {
            Comparison::Same => self.tidy.is_the_same(from),
            Comparison::Different | Comparison::Diverged => compare(shared, from),
        }
    }

    /// Answers the pull of an agent. Its version vector says nothing about this node's state.
    pub(crate) fn handle_agent_pull(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        (number, theirs): (StateNumber, &Digest),
    ) {
        self.tidy.received(from, theirs);
        if self.has_lost_write(shared, from, theirs) {
            return shared.send(from, Delivery::Stream, &Message::Outdated);
        }
        match shared.state.delta(theirs, PART_BYTES) {
            Ok(delta) => shared.send(from, Delivery::Stream, &Message::Pulled(number, delta)),
            Err(StateError::PeerOutdated) => {
                shared.send(from, Delivery::Stream, &Message::Outdated);
            }
            Err(_) => {}
        }
    }

    /// Whether an agent has a write that the core nodes will never get: its writer has lost its disk before
    /// it told them. Agents pass nothing on, so this one has to begin anew.
    fn has_lost_write(&mut self, shared: &Shared, agent: NodeKey, theirs: &Digest) -> bool {
        let (now, own) = (shared.now.time, shared.state.digest());
        let is_unknown = |(writer, number): &(WriterId, u64)| own.vector().get(*writer) < *number;
        let earlier = self.unknown_writes.remove(&agent).filter(|it| is_unknown(&it.write));
        let Some(write) = theirs.vector().iter().find(is_unknown) else { return false };
        // A core node that is away for a moment may have it.
        let is_away = |it: &Member| matches!(it.status(), Status::Unreachable | Status::Restarting);
        if shared.is_quarantined()
            || shared.membership.members().any(|it| it.is_core && is_away(it))
        {
            return false;
        }
        let (write, since) = earlier.map_or((write, now), |it| (it.write, it.since));
        let is_lost = now.since(since) >= LOST_WRITE_SPAN.times(shared.membership.slowdown());
        if !is_lost {
            self.unknown_writes.insert(agent, UnknownWrite { write, since, asked: now });
        }
        is_lost
    }

    /// The state is empty. Answers to earlier pulls lack what it has dropped, and must not end a quarantine.
    pub(crate) fn state_dropped(&mut self) {
        self.state_number = self.state_number.wrapping_add(1);
        self.pulls.clear();
    }

    /// Of two nodes, the one that is behind reports it. To the other, a slow clock looks like a late message.
    fn check_clock(&mut self, shared: &mut Shared, peer: NodeKey, wall: Wall) {
        let by = Span::millis(wall.as_millis().saturating_sub(shared.now.wall.as_millis()));
        if by > SKEW_SPAN_MAX && self.is_worth_reporting(shared.now.time, peer) {
            shared.publish(EventKind::ClockSkew { peer, by });
        }
    }

    /// A peer is alive again. Messages in both directions may have been lost meanwhile.
    pub(crate) fn peer_returned(&mut self, shared: &mut Shared, peer: NodeKey) {
        self.differences = DIFFERENCES_MAX;
        self.forget_pull(&peer);
        // If many peers return together, a few comparisons are enough.
        let has_rested = shared.now.time.since(self.last_greeting) >= GOSSIP_SPAN;
        if peer != shared.me && has_rested && !shared.is_other_agent(&peer) {
            self.last_greeting = shared.now.time;
            compare(shared, peer);
        }
    }

    /// This node left quarantine.
    pub(crate) fn returned(&mut self, now: Time) {
        self.differences = DIFFERENCES_MAX;
        self.pulls.retain(|_, pull| pull.attempt.is_some());
        self.next_compare = now;
    }

    pub(crate) fn handle_compare(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        (theirs, wall): (Summary, Wall),
    ) {
        self.check_clock(shared, from, wall);
        match shared.state.summary().compare(&theirs) {
            Comparison::Same => {
                self.differences = 0;
                self.tidy.is_the_same(from);
            }
            Comparison::Different => {
                self.differences += 1;
                // Gossip under way may explain the first few differences.
                let slowdown = shared.membership.slowdown();
                let is_quiet =
                    shared.now.time.since(self.last_change) >= QUIET_SPAN.times(slowdown);
                let is_agent = !shared.config.duty.is_core();
                if is_agent || is_quiet || self.differences > DIFFERENCES_MAX * slowdown as u32 {
                    self.pull(shared, from, None);
                }
            }
            Comparison::Diverged => shared.publish(EventKind::Diverged { peer: from }),
        }
    }

    /// Requests the writes that a peer has and this node lacks. `attempt` is set if membership
    /// waits.
    pub(crate) fn pull(
        &mut self,
        shared: &mut Shared,
        peer: NodeKey,
        attempt: Option<SyncAttempt>,
    ) {
        if self.begin_pull(shared.now.time, peer, attempt) {
            self.ask(shared, peer);
        }
    }

    fn ask(&self, shared: &mut Shared, peer: NodeKey) {
        let pull = Message::Pull(self.state_number, shared.state.digest());
        shared.send(peer, Delivery::Stream, &pull);
    }

    /// Answers the pull of a peer.
    pub(crate) fn handle_pull(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        (number, theirs): (StateNumber, &Digest),
    ) -> Result<(), StateError> {
        self.tidy.received(from, theirs);
        let lacks = shared.state.lacks_any_of(theirs)?;
        let answer = match shared.state.delta(theirs, PART_BYTES) {
            Ok(delta) => Message::Pulled(number, delta),
            Err(StateError::PeerOutdated) => Message::Outdated,
            Err(error) => return Err(error),
        };
        shared.send(from, Delivery::Stream, &answer);
        if lacks {
            self.pull(shared, from, None);
        }
        Ok(())
    }

    /// Whether this node has a pull from this peer. Call it before merging the answer.
    pub(crate) fn is_answered(&mut self, now: Time, from: NodeKey, number: StateNumber) -> bool {
        let pull = self.pulls.get_mut(&from).filter(|_| number == self.state_number);
        pull.map(|pull| (pull.answered, pull.asked) = (now, now)).is_some()
    }

    /// The answer of a peer was merged. Returns the attempt that membership waits for, if it is
    /// complete.
    pub(crate) fn merged(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        has_more: bool,
    ) -> Option<SyncAttempt> {
        let time = shared.now.time;
        if has_more {
            if self.goes_on(time, from) {
                self.ask(shared, from);
            }
            return None;
        }
        let waited = self.has_sent_all(time, from);
        for peer in &waited {
            self.ask(shared, *peer);
        }
        match waited.contains(&from) {
            true => None,
            false => self.end_pull(from),
        }
    }

    /// Lets the cluster forget writers without records.
    pub(crate) fn tidy(&mut self, shared: &mut Shared) -> Option<Written> {
        // Waiting for them would let the version vector grow without limit. They resync if they return.
        let absent: Vec<NodeKey> = shared.membership.long_absent_members().collect();
        let members = shared.membership.members();
        let members = members
            .filter(|member| member.status() != Status::Left)
            .map(|member| member.key)
            .filter(|member| !shared.cluster.is_revoked(member) && !absent.contains(member))
            .collect();
        self.tidy.step(shared.now.time, &mut shared.state, &members).ok().flatten()
    }

    /// Begins a pull. Returns whether to send the request now: not if one is under way, other pulls
    /// are enough, or a peer is sending a long state.
    fn begin_pull(&mut self, now: Time, peer: NodeKey, attempt: Option<SyncAttempt>) -> bool {
        let is_enough = match self.pulls.get(&peer) {
            Some(pull) => pull.waits || now.since(pull.asked) < PULL_REPEAT_SPAN,
            None => self.pulls.len() >= PULLS_MAX,
        };
        if attempt.is_none() && is_enough {
            return false;
        }
        let before = self.pulls.get(&peer).and_then(|pull| pull.attempt);
        let waits = self.is_receiving_much(now);
        let pull = Pull { answered: now, asked: now, attempt: attempt.or(before), waits };
        self.pulls.insert(peer, pull);
        !waits
    }

    fn is_receiving_much(&self, now: Time) -> bool {
        let sender = self.sender.and_then(|sender| self.pulls.get(&sender));
        sender.is_some_and(|pull| now.since(pull.answered) < PULL_REPEAT_SPAN)
    }

    /// A peer has more to send. Returns whether to request it: only one peer at a time sends a long
    /// state.
    fn goes_on(&mut self, now: Time, peer: NodeKey) -> bool {
        if self.sender != Some(peer) && self.is_receiving_much(now) {
            if let Some(pull) = self.pulls.get_mut(&peer) {
                pull.waits = true;
            }
            return false;
        }
        self.sender = Some(peer);
        true
    }

    /// A peer has sent its whole state. Returns the peers whose pulls waited. The peer itself may
    /// be among them, because it may have new writes.
    fn has_sent_all(&mut self, now: Time, peer: NodeKey) -> Vec<NodeKey> {
        if self.sender != Some(peer) {
            return Vec::new();
        }
        self.sender = None;
        self.take_waiting(now)
    }

    fn take_waiting(&mut self, now: Time) -> Vec<NodeKey> {
        let waiting = self.pulls.iter_mut().filter(|(_, pull)| pull.waits);
        let ask = |(peer, pull): (&NodeKey, &mut Pull)| {
            (pull.waits, pull.answered, pull.asked) = (false, now, now);
            *peer
        };
        waiting.map(ask).collect()
    }

    /// Peers to ask again, because membership waits and no answer came.
    fn take_repeats(&mut self, now: Time) -> Vec<NodeKey> {
        if self.is_receiving_much(now) {
            return Vec::new();
        }
        let mut peers = self.take_waiting(now);
        for (peer, pull) in &mut self.pulls {
            if pull.attempt.is_some() && now.since(pull.asked) >= PULL_REPEAT_SPAN {
                pull.asked = now;
                peers.push(*peer);
            }
        }
        peers
    }

    /// The pull is complete, unless it has to be repeated. Returns the attempt that membership
    /// waits for.
    fn end_pull(&mut self, peer: NodeKey) -> Option<SyncAttempt> {
        if self.pulls.get(&peer).is_some_and(|pull| pull.waits) {
            return None;
        }
        self.differences = 0;
        self.pulls.remove(&peer).and_then(|pull| pull.attempt)
    }

    /// The answer of this peer may never come. Pulls that membership waits for are repeated.
    pub(crate) fn forget_pull(&mut self, peer: &NodeKey) {
        if self.pulls.get(peer).is_some_and(|pull| pull.attempt.is_none()) {
            self.pulls.remove(peer);
        }
    }

    /// Whether to report a problem with a peer, once in a while.
    pub(crate) fn is_worth_reporting(&mut self, now: Time, peer: NodeKey) -> bool {
        self.reported.retain(|_, reported| now.since(*reported) < REPORT_SPAN);
        let is_new = !self.reported.contains_key(&peer);
        if is_new {
            self.reported.insert(peer, now);
        }
        is_new
    }
}

fn compare(shared: &mut Shared, peer: NodeKey) {
    let compare = Message::Compare { summary: shared.state.summary(), wall: shared.now.wall };
    shared.send(peer, Delivery::Datagram, &compare);
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    const NOW: Time = Time::ZERO;

    fn peer(name: &str) -> NodeKey {
        NodeKey::from_digest(Digest::of(name.as_bytes()))
    }

    #[test]
    fn one_peer_sends_much_and_the_others_are_asked_after_it() {
        let (a, b, c) = (peer("a"), peer("b"), peer("c"));
        let mut sync = Sync::new(NOW);
        let attempt = |n| Some(SyncAttempt(n));
        assert!(sync.begin_pull(NOW, a, None) && sync.begin_pull(NOW, b, attempt(1)));
        assert!(sync.goes_on(NOW, a), "it was the first");
        assert!(!sync.goes_on(NOW, b), "it would send the same");
        assert!(!sync.begin_pull(NOW, c, attempt(1)));
        // The new attempt also needs the writes since the pull began.
        assert!(!sync.begin_pull(NOW, a, attempt(1)));
        assert!(sync.goes_on(NOW, a));

        let mut all = vec![a, b, c];
        all.sort_unstable();
        assert_eq!(sync.has_sent_all(NOW, a), all);
        for peer in all {
            assert!(sync.has_sent_all(NOW, peer).is_empty());
            assert_eq!(sync.end_pull(peer), attempt(1));
        }
    }

    #[test]
    fn a_sender_that_falls_silent_is_replaced() {
        let (a, b) = (peer("a"), peer("b"));
        let mut sync = Sync::new(NOW);
        assert!(sync.begin_pull(NOW, a, None) && sync.goes_on(NOW, a));
        assert!(!sync.begin_pull(NOW, b, Some(SyncAttempt(1))));
        assert!(sync.take_repeats(NOW).is_empty());
        let later = NOW + PULL_REPEAT_SPAN;
        assert_eq!(sync.take_repeats(later), [b]);
        assert!(sync.goes_on(later, b));
    }
}
