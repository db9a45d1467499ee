//! The member table, and the failures of members.

use std::net::{IpAddr, SocketAddr};

use conduct_model::{Generation, NodeKey, SortedMap, SortedSet, Span, Time};

use crate::messages::{Claim, MemberRecord, ShortKey, State};
use crate::random::mix;

/// A cluster has at most this many members.
pub(crate) const MEMBERS_MAX: usize = 8_192;
/// Members are hashed in this many groups, to find where two tables differ.
pub(crate) const GROUPS: usize = 32;

#[derive(Clone, Debug)]
pub struct Member {
    pub key: NodeKey,
    pub generation: Generation,
    /// When this node last received a message from the member; `Time::NEVER` before the first.
    last_message: Time,
    ip: IpAddr,
    port: u16,
    pub is_core: bool,
    pub(crate) zone: u16,
    pub(crate) state: State,
    /// The status in the last effect about the member.
    pub(crate) status: Status,
    pub(crate) incarnation: u32,
    pub(crate) join_order: u32,
}

/// What the state of a member means for its instances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Status {
    /// Its instances count, and get requests.
    Alive,
    /// Its instances count, and get no requests.
    Unreachable,
    /// Its host answers, its daemon does not. Its instances count, and get requests while they
    /// answer.
    Restarting,
    /// Its instances do not count.
    Down,
    /// Its instances do not count.
    Left,
}

impl Member {
    /// A member of a running cluster, for simulations that begin with one.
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

    /// Whether the member has the state of the cluster. Without it the member starts nothing and
    /// does not vote.
    pub fn is_synced(&self) -> bool {
        self.state != State::Joining
    }

    pub(crate) fn last_message(&self) -> Option<Time> {
        (self.last_message != Time::NEVER).then_some(self.last_message)
    }

    /// Whether this node received a message from the member within this span.
    pub(crate) fn was_active_within(&self, now: Time, span: Span) -> bool {
        self.last_message().is_some_and(|last| now.since(last) < span)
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

    /// What this member adds to the hash of the table. A member that is down, left, or only known
    /// from disk adds nothing, so forgetting it changes no hash. Suspicions are too short to be
    /// compared.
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
        // A suspicion needs a reporter, which a record does not name.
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

/// All members, this node among them.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// In the order of their keys.
    sorted: Vec<Member>,
    present: usize,
    agents: usize,
    hashes: [u32; GROUPS],
}

fn group(key: &NodeKey) -> usize {
    usize::from(key.digest().as_bytes()[0]) * GROUPS / 256
}

impl Members {
    pub(crate) fn new(mut members: Vec<Member>) -> Members {
        members.sort_unstable_by_key(|member| member.key);
        members.shrink_to_fit();
        let mut all = Members::default();
        for member in &members {
            all.present += usize::from(member.state.is_present());
            all.agents += usize::from(!member.is_core);
            all.hashes[group(&member.key)] ^= member.hash();
        }
        all.sorted = members;
        all
    }

    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }

    /// How many members are present.
    pub(crate) fn present(&self) -> usize {
        self.present
    }

    pub(crate) fn has_agents(&self) -> bool {
        self.agents > 0
    }

    /// In the order of their keys.
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Member> {
        self.sorted.iter()
    }

    fn position(&self, key: &NodeKey) -> Result<usize, usize> {
        self.sorted.binary_search_by(|member| member.key.cmp(key))
    }

    pub(crate) fn get(&self, key: &NodeKey) -> Option<&Member> {
        self.position(key).ok().map(|at| &self.sorted[at])
    }

    pub(crate) fn is_present(&self, key: &NodeKey) -> bool {
        self.get(key).is_some_and(|member| member.state.is_present())
    }

    pub(crate) fn find(&self, short: ShortKey) -> Option<&Member> {
        let at = self.sorted.partition_point(|member| ShortKey::of(&member.key) < short);
        self.sorted.get(at).filter(|member| ShortKey::of(&member.key) == short)
    }

    /// The next present member after `key` in the order of keys. The first follows the last.
    pub(crate) fn next_after(&self, key: &NodeKey) -> Option<&Member> {
        let at = self.sorted.partition_point(|member| member.key <= *key);
        let (before, after) = self.sorted.split_at(at);
        let mut others = after.iter().chain(before);
        others.find(|member| member.state.is_present() && member.key != *key)
    }

    /// Adds a member that is not there yet.
    pub(crate) fn insert(&mut self, member: Member) {
        assert!(self.len() < MEMBERS_MAX, "there is room for the member");
        self.agents += usize::from(!member.is_core);
        self.present += usize::from(member.state.is_present());
        self.hashes[group(&member.key)] ^= member.hash();
        let at = self.position(&member.key).expect_err("the member is not in the table yet");
        self.sorted.insert(at, member);
    }

    pub(crate) fn remove(&mut self, key: &NodeKey) {
        if let Ok(at) = self.position(key) {
            let member = self.sorted.remove(at);
            self.present -= usize::from(member.state.is_present());
            self.agents -= usize::from(!member.is_core);
            self.hashes[group(key)] ^= member.hash();
        }
    }

    /// Changes a member, and updates the hashes.
    pub(crate) fn change(&mut self, key: &NodeKey, change: impl FnOnce(&mut Member)) {
        if let Ok(at) = self.position(key) {
            let member = &mut self.sorted[at];
            let (hash, present) = (member.hash(), member.state.is_present());
            self.agents -= usize::from(!member.is_core);
            change(member);
            self.agents += usize::from(!member.is_core);
            self.hashes[group(key)] ^= hash ^ member.hash();
            self.present += usize::from(member.state.is_present());
            self.present -= usize::from(present);
        }
    }

    /// This node received a message from the member.
    pub(crate) fn set_last_message(&mut self, key: &NodeKey, now: Time) {
        if let Ok(at) = self.position(key) {
            self.sorted[at].last_message = now;
        }
    }

    /// Equal on two nodes only if they have the same members in the same states.
    pub(crate) fn hash(&self) -> [u8; 4] {
        self.hashes.iter().fold(0, |all, hash| all ^ hash).to_be_bytes()
    }

    pub(crate) fn group_hashes(&self) -> Vec<[u8; 4]> {
        self.hashes.iter().map(|hash| hash.to_be_bytes()).collect()
    }

    /// The records of all members in a bit set of groups.
    pub(crate) fn records_in(&self, groups: u32) -> Vec<MemberRecord> {
        self.iter()
            .filter(|member| groups & 1 << group(&member.key) != 0)
            .filter(|member| member.state != State::Remembered)
            .map(Member::record)
            .collect()
    }
}

/// The failures of a member, present and recent. Most members have none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures {
    pub(crate) suspicion: Option<Suspicion>,
    /// Set while the member is unreachable, restarting, down or left.
    pub(crate) missing: Option<Missing>,
    /// Voters that would vote the member down, and when they last said so.
    pub(crate) pre_votes: SortedMap<NodeKey, Time>,
    /// Other voters that voted this generation down.
    pub(crate) votes: SortedSet<NodeKey>,
    pub(crate) own_vote: OwnVote,
    /// Voters that report that a quorum declared this generation down.
    pub(crate) reported_down_by: SortedSet<NodeKey>,
    pub(crate) flaps: Option<Flaps>,
    /// How many suspicions of this node it has refuted since it last answered a probe.
    pub(crate) mute_refutations: u8,
    /// How many members this member suspected that then refuted, and since when they are counted.
    pub(crate) false_suspicions: Option<(Time, u32)>,
}

/// A probe of the member failed. The member becomes unreachable unless it refutes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspicion {
    /// The state before.
    pub(crate) before: State,
    pub(crate) began: Time,
    /// When the member becomes unreachable, if this node's own probe failed.
    pub(crate) ends: Time,
    /// The first members whose probes failed.
    pub(crate) reporters: Vec<NodeKey>,
    pub(crate) own_probe_failed: bool,
    pub(crate) last_probe_sent: bool,
    /// Since when the end is put off, because the member is still active.
    pub(crate) put_off: Option<Time>,
    /// The first member that reported the suspect as unreachable, down or left, and when a voter
    /// was last asked to confirm it.
    pub(crate) unconfirmed: Option<(NodeKey, Time)>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Missing {
    pub(crate) since: Time,
    /// When its port was found closed: its host runs, its daemon does not.
    pub(crate) port_closed: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum OwnVote {
    #[default]
    None,
    /// Not on disk yet, so not sent to anybody.
    Writing,
    /// On disk since then. It is final.
    Cast(Time),
}

/// How often a member returned within the flap window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flaps {
    pub(crate) since: Time,
    pub(crate) count: u8,
    /// When the member is alive again, if no probe of it fails until then.
    pub(crate) alive_at: Option<Time>,
}

impl Failures {
    /// Whether the member needs regular reviews.
    pub(crate) fn is_open(&self) -> bool {
        self.suspicion.is_some()
            || self.missing.is_some()
            || matches!(self.own_vote, OwnVote::Cast(_))
            || self.flaps.is_some_and(|flaps| flaps.alive_at.is_some())
    }

    /// Whether nothing in it is needed any more.
    pub(crate) fn is_obsolete(&self, now: Time, flap_window: Span) -> bool {
        let is_old = |since: Time| now.since(since) >= flap_window;
        !self.is_open()
            && self.own_vote == OwnVote::None
            && self.votes.is_empty()
            && self.mute_refutations == 0
            && self.reported_down_by.is_empty()
            && self.flaps.is_none_or(|flaps| is_old(flaps.since))
            && self.false_suspicions.is_none_or(|(since, _)| is_old(since))
    }

    /// The generation that was voted about is over.
    pub(crate) fn forget_votes(&mut self) {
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
    fn a_member_takes_less_than_a_hundred_bytes() {
        // Simulations of thousands of nodes hold millions of them.
        assert!(size_of::<Member>() <= 96, "{}", size_of::<Member>());
    }

    #[test]
    fn tables_with_equal_members_have_equal_hashes_whatever_happened_before() {
        let mut one = Members::new(["a", "b", "c"].map(member).into());
        let mut two = Members::default();
        for name in ["c", "x", "a", "b"] {
            two.insert(member(name));
        }
        assert_ne!(one.hash(), two.hash());
        let [a, x] = ["a", "x"].map(|name| member(name).key);
        two.change(&x, |member| member.state = State::Down);
        assert_eq!(one.hash(), two.hash(), "members that are down are not compared");
        two.remove(&x);
        assert_eq!(one.hash(), two.hash(), "so forgetting them changes no hash");
        one.change(&a, |member| member.state = State::Suspect);
        assert_eq!(one.hash(), two.hash(), "suspicions are not compared either");
        one.change(&a, |member| member.incarnation = 1);
        assert_ne!(one.hash(), two.hash());
        assert_eq!((one.present(), two.present()), (3, 3));
    }

    #[test]
    fn the_next_member_goes_round_and_skips_the_missing() {
        let mut members = Members::new(["a", "b", "c"].map(member).into());
        let keys: Vec<NodeKey> = members.iter().map(|member| member.key).collect();
        let next = |members: &Members, key| members.next_after(key).map(|member| member.key);
        assert_eq!(next(&members, &keys[2]), Some(keys[0]));
        members.change(&keys[0], |member| member.state = State::Unreachable);
        assert_eq!(next(&members, &keys[2]), Some(keys[1]));
    }
}
