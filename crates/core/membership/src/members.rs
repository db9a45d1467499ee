//! The member table and per-member failure state.

use std::net::{IpAddr, SocketAddr};

use conduct_model::{Generation, NodeKey, SortedMap, SortedSet, Time, TimeSpan, mix};

use crate::messages::{Claim, MemberRecord, ShortKey, State};

/// Maximum number of members in a cluster.
pub(crate) const MEMBERS_MAX: usize = 8_192;
/// Number of groups into which the member table is split for comparison between nodes. Each group
/// has its own hash, so that nodes exchange only the groups that differ.
pub(crate) const GROUPS: usize = 32;

#[derive(Clone, Debug)]
pub struct Member {
    pub key: NodeKey,
    pub generation: Generation,
    /// When this node last received a message from the member, or `Time::NEVER` if it has received
    /// none.
    last_message: Time,
    ip: IpAddr,
    port: u16,
    pub is_core: bool,
    pub(crate) zone: u16,
    pub(crate) state: State,
    /// The member's status as last reported to the rest of the node.
    pub(crate) status: Status,
    pub(crate) incarnation: u32,
    pub(crate) join_order: u32,
}

/// A member's status for the purposes of scheduling and routing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Status {
    /// The member is healthy. Its instances count as running and receive traffic.
    Alive,
    /// The member is not responding. Its instances still count as running, but receive no traffic.
    Unreachable,
    /// The member's host is up, but its daemon is not. The member's instances still count as
    /// running, and receive traffic as long as they respond.
    Restarting,
    /// A quorum declared the member down. Its instances no longer count as running.
    Down,
    /// The member left the cluster. Its instances no longer count as running.
    Left,
}

impl Member {
    /// Creates a member that is already alive, for simulations that start with a running cluster.
    pub fn settled(
        key: NodeKey,
        generation: Generation,
        address: SocketAddr,
        is_core: bool,
    ) -> Member {
        Member::from(&MemberRecord {
            key,
            generation,
            incarnation: 0,
            state: State::Alive,
            join_order: 0,
            address,
            is_core,
            zone: 0,
        })
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    pub fn status(&self) -> Status {
        self.status
    }

    /// Returns whether the member has synced the cluster state. Until then it neither starts
    /// instances nor votes.
    pub fn is_synced(&self) -> bool {
        self.state != State::Joining
    }

    pub(crate) fn last_message(&self) -> Option<Time> {
        (self.last_message != Time::NEVER).then_some(self.last_message)
    }

    /// Returns whether this node received a message from the member within the last `window`.
    pub(crate) fn was_active_within(&self, now: Time, window: TimeSpan) -> bool {
        self.last_message().is_some_and(|last| now.since(last) < window)
    }

    pub(crate) fn claim(&self) -> Claim {
        Claim {
            generation: self.generation.number,
            incarnation: self.incarnation,
            state: self.state,
        }
    }

    pub(crate) fn record(&self) -> MemberRecord {
        MemberRecord {
            key: self.key,
            generation: self.generation,
            incarnation: self.incarnation,
            state: self.state,
            join_order: self.join_order,
            address: self.address(),
            is_core: self.is_core,
            zone: self.zone,
        }
    }

    /// Returns this member's contribution to the hash that nodes use to compare their member
    /// tables.
    ///
    /// A member contributes 0 if it is down, has left or is known only from disk. A node can
    /// therefore prune such members without causing a mismatch. Suspect members are hashed as
    /// alive, because a suspicion is too short-lived for nodes to agree on it.
    fn hash(&self) -> u32 {
        let state = match self.state {
            State::Remembered | State::Down | State::Left => return 0,
            State::Suspect => State::Alive,
            state => state,
        };
        let ip = match self.ip {
            IpAddr::V4(ip) => u128::from(u32::from(ip)),
            IpAddr::V6(ip) => u128::from(ip),
        };

        let parts = [
            self.generation.number,
            self.generation.nonce,
            u64::from(self.incarnation) << 8 | state as u64,
            (ip >> 64) as u64,
            ip as u64,
            u64::from(self.port) << 1 | u64::from(self.is_core),
        ];
        let key = u64::from_be_bytes(ShortKey::of(&self.key).0);
        (parts.iter().fold(key, |hash, part| mix(hash ^ part)) >> 32) as u32
    }
}

impl From<&MemberRecord> for Member {
    fn from(record: &MemberRecord) -> Member {
        // A suspicion requires a reporter, and records do not carry one.
        let state = match record.state {
            State::Suspect => State::Alive,
            state => state,
        };
        Member {
            key: record.key,
            generation: record.generation,
            last_message: Time::NEVER,
            ip: record.address.ip().to_canonical(),
            port: record.address.port(),
            is_core: record.is_core,
            zone: record.zone,
            state,
            status: Status::from(state),
            incarnation: record.incarnation,
            join_order: record.join_order,
        }
    }
}

impl From<State> for Status {
    fn from(state: State) -> Status {
        match state {
            State::Joining | State::Alive | State::Leaving | State::Suspect => Status::Alive,
            State::Remembered | State::Unreachable => Status::Unreachable,
            State::Restarting => Status::Restarting,
            State::Down => Status::Down,
            State::Left => Status::Left,
        }
    }
}

/// The table of all cluster members, including this node.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Members sorted by key.
    sorted: Vec<Member>,
    live_count: usize,
    agent_count: usize,
    hashes: [u32; GROUPS],
}

fn group(key: &NodeKey) -> usize {
    usize::from(key.digest().as_bytes()[0]) * GROUPS / 256
}

impl Members {
    pub(crate) fn new(mut members: Vec<Member>) -> Members {
        members.sort_unstable_by_key(|member| member.key);
        members.shrink_to_fit();
        let mut table = Members::default();
        for member in &members {
            table.live_count += usize::from(member.state.is_live());
            table.agent_count += usize::from(!member.is_core);
            table.hashes[group(&member.key)] ^= member.hash();
        }
        table.sorted = members;
        table
    }

    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }

    /// Returns the number of live members, including suspects.
    pub(crate) fn live_count(&self) -> usize {
        self.live_count
    }

    pub(crate) fn has_agents(&self) -> bool {
        self.agent_count > 0
    }

    /// Iterates over the members in key order.
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Member> {
        self.sorted.iter()
    }

    fn position(&self, key: &NodeKey) -> Result<usize, usize> {
        self.sorted.binary_search_by(|member| member.key.cmp(key))
    }

    pub(crate) fn get(&self, key: &NodeKey) -> Option<&Member> {
        self.position(key).ok().map(|index| &self.sorted[index])
    }

    pub(crate) fn is_live(&self, key: &NodeKey) -> bool {
        self.get(key).is_some_and(|member| member.state.is_live())
    }

    pub(crate) fn find(&self, short: ShortKey) -> Option<&Member> {
        let index = self.sorted.partition_point(|member| ShortKey::of(&member.key) < short);
        self.sorted.get(index).filter(|member| ShortKey::of(&member.key) == short)
    }

    /// Returns the next live member after `key` in key order, wrapping around at the end.
    pub(crate) fn next_after(&self, key: &NodeKey) -> Option<&Member> {
        let index = self.sorted.partition_point(|member| member.key <= *key);
        let (before, after) = self.sorted.split_at(index);
        let mut others = after.iter().chain(before);
        others.find(|member| member.state.is_live() && member.key != *key)
    }

    /// Inserts a new member. Panics if the table is full or already contains the key.
    pub(crate) fn insert(&mut self, member: Member) {
        assert!(self.len() < MEMBERS_MAX, "the member table is full");
        self.agent_count += usize::from(!member.is_core);
        self.live_count += usize::from(member.state.is_live());
        self.hashes[group(&member.key)] ^= member.hash();
        let index = self.position(&member.key).expect_err("the member is not in the table yet");
        self.sorted.insert(index, member);
    }

    pub(crate) fn remove(&mut self, key: &NodeKey) {
        if let Ok(index) = self.position(key) {
            let member = self.sorted.remove(index);
            self.live_count -= usize::from(member.state.is_live());
            self.agent_count -= usize::from(!member.is_core);
            self.hashes[group(key)] ^= member.hash();
        }
    }

    /// Modifies a member in place, keeping the table's hashes and counts up to date.
    pub(crate) fn update(&mut self, key: &NodeKey, change: impl FnOnce(&mut Member)) {
        if let Ok(index) = self.position(key) {
            let member = &mut self.sorted[index];
            let hash = member.hash();
            let was_live = member.state.is_live();
            self.agent_count -= usize::from(!member.is_core);
            change(member);
            self.agent_count += usize::from(!member.is_core);
            self.hashes[group(key)] ^= hash ^ member.hash();
            self.live_count += usize::from(member.state.is_live());
            self.live_count -= usize::from(was_live);
        }
    }

    /// Records that a message from the member arrived at `now`.
    pub(crate) fn set_last_message(&mut self, key: &NodeKey, now: Time) {
        if let Ok(index) = self.position(key) {
            self.sorted[index].last_message = now;
        }
    }

    /// Returns a hash of all members and their states, used to detect diverging member tables.
    pub(crate) fn hash(&self) -> [u8; 4] {
        self.hashes.iter().fold(0, |all, hash| all ^ hash).to_be_bytes()
    }

    pub(crate) fn group_hashes(&self) -> Vec<[u8; 4]> {
        self.hashes.iter().map(|hash| hash.to_be_bytes()).collect()
    }

    /// Returns the records of all members in `groups`, a bit set of hash groups.
    pub(crate) fn records_in(&self, groups: u32) -> Vec<MemberRecord> {
        self.iter()
            .filter(|member| groups & 1 << group(&member.key) != 0)
            .filter(|member| member.state != State::Remembered)
            .map(Member::record)
            .collect()
    }
}

/// Failure detection state of one member that is failing or has failed recently. Most members have
/// none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures {
    pub(crate) suspicion: Option<Suspicion>,
    /// The incarnation at which the member was last told that it is suspect, and when.
    pub(crate) last_notification: Option<(u32, Time)>,
    /// Details of the member's absence. Set while the member is unreachable, restarting or down, or
    /// after it has left.
    pub(crate) missing: Option<Missing>,
    /// Voters that have sent a pre-vote, a non-binding signal that they would declare the member
    /// down. Maps each voter to the time of its latest pre-vote.
    pub(crate) pre_votes: SortedMap<NodeKey, Time>,
    /// Other voters that have voted to declare the member's current generation down.
    pub(crate) votes: SortedSet<NodeKey>,
    pub(crate) own_vote: OwnVote,
    /// The voters that have reported this member as declared down by a quorum. These reports only
    /// apply to the current run (generation) of the member's daemon.
    pub(crate) reported_down_by: SortedSet<NodeKey>,
    pub(crate) flaps: Option<Flaps>,
    /// How many times the member has announced that it is alive after this node suspected it. Reset
    /// when the member acks a probe. Detects members that can gossip but never respond to probes.
    pub(crate) refutations_without_ack: u8,
    /// How often this member has wrongly reported others as suspect: the start of the current time
    /// window, and the count within that window.
    pub(crate) false_suspicions: Option<(Time, u32)>,
}

/// Tracks a member that is suspect after a failed probe. The member is marked unreachable unless it
/// proves in time that it is alive.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspicion {
    /// The member's state before it became suspect.
    pub(crate) previous_state: State,
    pub(crate) started_at: Time,
    /// When the suspect member will be marked unreachable. The deadline only applies if this node's
    /// own probe of the member has failed too.
    pub(crate) deadline: Time,
    /// The first few members that reported a failed probe of the suspect.
    pub(crate) reporters: Vec<NodeKey>,
    pub(crate) own_probe_failed: bool,
    pub(crate) last_probe_sent: bool,
    /// When this node first postponed marking the suspect as unreachable, because the suspect was
    /// still sending messages.
    pub(crate) extended_at: Option<Time>,
    /// Set if another member has reported this member as failed, and the report is not verified
    /// yet. Holds the reporting member, and the last time that this node asked a voter to verify
    /// the report.
    pub(crate) unconfirmed: Option<(NodeKey, Time)>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Missing {
    pub(crate) since: Time,
    /// When the member's port was found closed, which means that its host is up but its daemon is
    /// not.
    pub(crate) port_closed: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum OwnVote {
    #[default]
    None,
    /// This node's vote to declare the member down is being persisted and has not been sent yet.
    Writing,
    /// This node has voted to declare the member down and can no longer withdraw the vote. Holds
    /// the time at which the vote was persisted.
    Cast(Time),
}

/// Counts how often a member has recently failed and recovered, to detect flapping.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flaps {
    pub(crate) since: Time,
    pub(crate) count: u8,
    /// When the flapping member will be reported as alive again, unless it fails a probe first.
    pub(crate) alive_at: Option<Time>,
}

impl Failures {
    /// Returns whether the failure detector must keep checking this member periodically, for
    /// example because the member is suspect or flapping.
    pub(crate) fn needs_review(&self) -> bool {
        self.suspicion.is_some()
            || self.missing.is_some()
            || matches!(self.own_vote, OwnVote::Cast(_))
            || self.flaps.is_some_and(|flaps| flaps.alive_at.is_some())
    }

    /// Returns whether a member's failure detection state is no longer relevant and can be pruned.
    pub(crate) fn is_obsolete(&self, now: Time, flap_window: TimeSpan) -> bool {
        let is_old = |since: Time| now.since(since) >= flap_window;
        !self.needs_review()
            && self.own_vote == OwnVote::None
            && self.votes.is_empty()
            && self.refutations_without_ack == 0
            && self.reported_down_by.is_empty()
            && self.flaps.is_none_or(|flaps| is_old(flaps.since))
            && self.false_suspicions.is_none_or(|(since, _)| is_old(since))
    }

    /// Clears the votes to declare a member down. Called once the member is down or has left.
    pub(crate) fn clear_votes(&mut self) {
        self.pre_votes.clear();
        self.votes.clear();
        self.own_vote = OwnVote::None;
        self.reported_down_by.clear();
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    fn member(name: &str) -> Member {
        let key = NodeKey::from_digest(Digest::of(name.as_bytes()));
        let generation = Generation { number: 1, nonce: 9 };
        Member::settled(key, generation, "127.0.0.1:9004".parse().unwrap(), true)
    }

    #[test]
    fn member_fits_in_96_bytes() {
        // Simulations with thousands of nodes hold millions of `Member` values.
        assert!(size_of::<Member>() <= 96, "{}", size_of::<Member>());
    }

    #[test]
    fn table_hash_is_independent_of_history() {
        let mut one = Members::new(["a", "b", "c"].map(member).into());
        let mut two = Members::default();
        for name in ["c", "x", "a", "b"] {
            two.insert(member(name));
        }
        assert_ne!(one.hash(), two.hash());

        let [a, x] = ["a", "x"].map(|name| member(name).key);
        two.update(&x, |member| member.state = State::Down);
        assert_eq!(one.hash(), two.hash(), "members that are down are not compared");
        two.remove(&x);
        assert_eq!(one.hash(), two.hash(), "pruning a down member does not change the hash");

        one.update(&a, |member| member.state = State::Suspect);
        assert_eq!(one.hash(), two.hash(), "suspicions are not compared either");
        one.update(&a, |member| member.incarnation = 1);
        assert_ne!(one.hash(), two.hash());
        assert_eq!((one.live_count(), two.live_count()), (3, 3));
    }

    #[test]
    fn next_after_wraps_around_and_skips_missing_members() {
        let mut members = Members::new(["a", "b", "c"].map(member).into());
        let keys: Vec<NodeKey> = members.iter().map(|member| member.key).collect();
        let next = |members: &Members, key| members.next_after(key).map(|member| member.key);
        assert_eq!(next(&members, &keys[2]), Some(keys[0]));

        members.update(&keys[0], |member| member.state = State::Unreachable);
        assert_eq!(next(&members, &keys[2]), Some(keys[1]));
    }
}
