//! Replication tests that drive several nodes' copies of the replicated state through the public
//! API.

use std::collections::VecDeque;

use conduct_model::{Digest as Sha, NodeKey, SortedMap, SortedSet, SpecId, Time, WallTime};
use proptest::prelude::*;

use crate::codec::{decode, encode};
use crate::registers::LOADS_MAX;
use crate::writer_gc::ROUND_DURATION_MIN;
use crate::*;

mod formats;

const FRAME: usize = 256 << 10;
const DATAGRAM: usize = 1_000;

fn key(number: u64) -> NodeKey {
    NodeKey::from_digest(Sha::of(&number.to_be_bytes()))
}

/// Returns a deterministic writer ID that looks random.
fn writer(number: u64) -> WriterId {
    WriterId::from_u64((number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn node(number: u64) -> State {
    State::new(key(number), writer(number))
}

fn nodes<const N: usize>() -> [State; N] {
    std::array::from_fn(|number| node(number as u64))
}

fn spec_id(name: u64) -> SpecId {
    SpecId::plain(Sha::of(&name.to_be_bytes()))
}

fn at(secs: u64) -> ClockReading {
    ClockReading::Own(WallTime::from_millis(secs * 1_000))
}

fn persist(state: &mut State, written: Written) -> Applied {
    let _ = state.mark_stored(written.id.version);
    written.applied
}

fn load(state: &mut State, secs: u64, name: u64) {
    let written = state.load(at(secs), spec_id(name), name).unwrap();
    let _ = persist(state, written);
}

fn unload(state: &mut State, name: u64) {
    let written = state.unload(spec_id(name)).unwrap();
    let _ = persist(state, written);
}

fn object_key(name: u64) -> RecordKey {
    RecordKey::Object("drain".into(), name.to_string().into())
}

fn set(state: &mut State, secs: u64, name: u64, value: u32) {
    let written = state.set(at(secs), object_key(name), value).unwrap();
    let _ = persist(state, written);
}

fn remove(state: &mut State, name: u64) {
    let written = state.remove(&object_key(name)).unwrap().unwrap();
    let _ = persist(state, written);
}

fn report(state: &mut State, generation: u64, version: u64) {
    let key = RecordKey::Node(state.node(), NodeRecordKind::Report);
    let draft = Draft::new(key, Rank::Counted(generation, version), version);
    let written = state.put(draft).unwrap();
    let _ = persist(state, written);
}

fn value(state: &State, name: u64) -> Option<u32> {
    state.get(&object_key(name)).map(|record| *record.read().unwrap())
}

fn spec_ids(state: &State) -> SortedSet<SpecId> {
    let specs = state.records().filter_map(|record| match record.key() {
        RecordKey::Spec(spec) => Some(*spec),
        _ => None,
    });
    specs.collect()
}

/// Pulls all writes from `sender` into `receiver`, in messages of `budget` bytes. Returns the
/// changes and the number of bytes sent.
fn pull_with_budget(budget: usize, receiver: &mut State, sender: &State) -> (Applied, usize) {
    let mut all = Applied::default();
    let mut bytes = 0;
    all.has_more = true;
    while all.has_more
        && let Some(delta) = sender.delta(&receiver.digest(), budget).unwrap()
    {
        let sent = encode(&delta);
        bytes += sent.len();
        let applied = receiver.apply(decode(&sent).unwrap()).unwrap();
        all.changes.extend(applied.changes);
        all.lost.extend(applied.lost);
        all.writes.extend(applied.writes);
        all.is_writer_pruned |= applied.is_writer_pruned;
        all.has_more = applied.has_more;
    }
    (all, bytes)
}

fn pull(receiver: &mut State, sender: &State) -> Applied {
    pull_with_budget(FRAME, receiver, sender).0
}

/// Syncs every pair of states and asserts that they converge.
fn sync_all(states: &mut [State]) {
    for _ in 0..2 {
        for one in 0..states.len() {
            for other in (0..states.len()).filter(|other| *other != one) {
                let sender = states[other].clone();
                let _ = pull(&mut states[one], &sender);
            }
        }
    }
    let first = states[0].summary();
    assert!(states.iter().all(|state| state.summary() == first));
}

#[test]
fn later_concurrent_write_wins_and_loser_is_reported() {
    let mut states = nodes::<3>();
    set(&mut states[0], 10, 7, 2);
    set(&mut states[1], 11, 7, 5);
    let sender = states[1].clone();
    let lost = pull(&mut states[0], &sender).lost;
    assert_eq!((lost.len(), *lost[0].record.read::<u32>().unwrap()), (1, 2));
    assert_eq!(lost[0].winner.writer, writer(1));
    assert!(!states[0].is_in_effect(&lost[0].record));
    sync_all(&mut states);
    assert!(states.iter().all(|state| value(state, 7) == Some(5)));

    // A causally later request wins regardless of the wall clock.
    set(&mut states[2], 2, 7, 1);
    let sender = states[2].clone();
    assert!(pull(&mut states[0], &sender).lost.is_empty());
    assert_eq!(value(&states[0], 7), Some(1));
}

#[test]
fn update_wins_over_concurrent_reencoding() {
    let mut states = nodes::<3>();
    set(&mut states[0], 10, 7, 1);
    sync_all(&mut states);

    // This node's clock is behind.
    set(&mut states[0], 5, 7, 2);
    for state in &mut states[1..] {
        let written = state.reencode(object_key(7), 101_u32).unwrap().unwrap();
        let _ = persist(state, written);
        assert_eq!(value(state, 7), Some(101));
    }

    sync_all(&mut states);
    assert!(states.iter().all(|state| value(state, 7) == Some(2)));
}

#[test]
fn load_wins_over_concurrent_unload() {
    let mut states = nodes::<3>();
    load(&mut states[0], 1, 7);
    load(&mut states[0], 1, 8);
    sync_all(&mut states);

    unload(&mut states[0], 7);
    unload(&mut states[0], 8);
    load(&mut states[1], 10, 8);

    sync_all(&mut states);
    for state in &mut states {
        assert_eq!(state.len(), 1, "unloading must leave no records behind");
        assert_eq!(state.loads(spec_id(8)).len(), 1);
        assert_eq!(state.unload(spec_id(7)).unwrap_err(), StateError::NotLoaded(spec_id(7)));
    }
}

#[test]
fn repeated_loads_are_bounded_and_keep_the_oldest_and_newest() {
    let [mut state] = nodes::<1>();
    for secs in 1..=101 {
        load(&mut state, secs, 7);
    }

    let versions = Vec::from_iter(state.loads(spec_id(7)).iter().map(|load| load.id().version));
    assert_eq!(versions.len(), LOADS_MAX);
    assert_eq!(versions[0], 1);
    assert!(versions.ends_with(&Vec::from_iter(92..=101)), "{versions:?}");
}

#[test]
fn highest_counter_rank_wins_and_lower_is_rejected() {
    let subject = RecordKey::Node(key(9), NodeRecordKind::Report);
    let draft = |epoch, sequence| Draft::new(subject.clone(), Rank::Counted(epoch, sequence), ());
    let mut states = nodes::<3>();
    for (state, (epoch, sequence)) in states.iter_mut().zip([(2, 1), (1, 9), (2, 0)]) {
        let written = state.put(draft(epoch, sequence)).unwrap();
        let _ = persist(state, written);
    }

    sync_all(&mut states);
    for state in &mut states {
        assert_eq!(state.get(&subject).unwrap().rank(), Rank::Counted(2, 1));
        let rejected = state.put(draft(2, 1)).unwrap_err();
        assert!(matches!(rejected, StateError::Outranked(_)));
    }

    let written = states[1].put(draft(3, 0)).unwrap();
    let _ = persist(&mut states[1], written);
    sync_all(&mut states);
    assert_eq!(states[0].len(), 1, "the write must replace the other records");
}

#[test]
fn peers_only_see_persisted_writes() {
    let mut state = node(0);
    let mut peer = node(1);
    load(&mut state, 1, 1);
    set(&mut state, 1, 1, 2);
    let _ = pull(&mut peer, &state);
    let summary = state.summary();

    let _ = state.remove(&object_key(1)).unwrap();
    let unloaded = state.unload(spec_id(1)).unwrap();
    let loaded = state.load(at(2), spec_id(2), 2).unwrap();
    assert_eq!(spec_ids(&state), [spec_id(2)].into(), "the node sees its own writes");
    assert_eq!(state.summary(), summary);
    assert!(state.delta(&peer.digest(), FRAME).unwrap().is_none());
    let mut joiner = node(2);
    let _ = pull(&mut joiner, &state);
    assert_eq!(joiner.summary(), summary);

    let mut rolled_back = state.clone();
    let undone = rolled_back.roll_back_pending();
    assert_eq!((rolled_back.summary(), value(&rolled_back, 1)), (summary, Some(2)));
    assert_eq!(undone.changes.len(), 3, "two specs and an object");

    let _ = state.mark_stored(unloaded.id.version);
    let _ = pull(&mut peer, &state);
    assert!(peer.is_empty());
    let _ = state.mark_stored(loaded.id.version);
    let _ = pull(&mut peer, &state);
    assert_eq!(spec_ids(&peer), [spec_id(2)].into());
}

#[test]
fn out_of_order_write_waits_for_its_dependency() {
    let [mut loader, mut unloader, mut receiver] = nodes::<3>();
    load(&mut loader, 1, 1);
    let loaded = loader.own_writes(0, DATAGRAM).unwrap();
    let _ = unloader.apply(loaded.clone()).unwrap();
    unload(&mut unloader, 1);
    let unloaded = unloader.own_writes(0, DATAGRAM).unwrap();

    let early = receiver.apply(unloaded.clone()).unwrap();
    assert!(early.has_gap && early.writes.is_empty());
    assert!(!receiver.apply(loaded.clone()).unwrap().has_gap);
    assert!(receiver.is_empty(), "a load that arrives after its removal must not survive");
    assert_eq!(receiver.summary(), unloader.summary());
    for old in [loaded, unloaded] {
        assert!(receiver.apply(old).unwrap().changes.is_empty());
    }
}

#[test]
fn gossip_announces_only_the_latest_write_and_then_stops() {
    let [mut sender, mut receiver] = nodes::<2>();
    load(&mut sender, 1, 1);
    set(&mut sender, 2, 1, 3);

    let latest = sender.vector().clone();
    assert!([(); 2].iter().all(|()| sender.take_gossip(2) == latest));
    assert!(!sender.has_gossip());

    let first = latest.iter().map(|(writer, _)| (writer, 1)).collect();
    let _ = receiver.apply(sender.writes_from(&first, FRAME).unwrap()).unwrap();
    assert_eq!(receiver.summary(), sender.summary());
    assert_eq!(receiver.take_gossip(2), latest);
}

#[test]
fn bit_flip_never_produces_corrupt_record() {
    let [mut sender, receiver] = nodes::<2>();
    load(&mut sender, 1, 1);
    set(&mut sender, 2, 1, 3);
    let good = encode(&sender.own_writes(0, DATAGRAM).unwrap());

    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let mut receiver = receiver.clone();
        if let Ok(delta) = decode(&bytes) {
            let _ = receiver.apply(delta);
        }
        let wrong = |record: &&std::sync::Arc<Record>| !sender.records().any(|r| r == *record);
        assert_eq!(receiver.records().find(wrong), None, "bit {bit}");
    }
}

#[test]
fn state_transfer_is_atomic_and_resumable_from_another_node() {
    let mut states = nodes::<3>();
    for name in 0..600 {
        load(&mut states[0], 1, name);
    }
    let [one, mut two, mut joiner] = states;
    let _ = pull(&mut two, &one);

    for _ in 0..5 {
        let part = one.delta(&joiner.digest(), 5_000).unwrap().unwrap();
        assert!(encode(&part).len() <= 5_000);
        let applied = joiner.apply(part).unwrap();
        assert!(applied.has_more && applied.changes.is_empty() && joiner.is_empty());
    }

    let names = spec_ids(&two);
    let first = names.first().unwrap();
    let last = names.last().unwrap();
    for gone in [first, last] {
        let written = two.unload(*gone).unwrap();
        let _ = persist(&mut two, written);
    }

    let (_, rest) = pull_with_budget(20_000, &mut joiner, &two);
    assert_eq!(joiner.summary(), two.summary());
    let (_, whole) = pull_with_budget(20_000, &mut node(9), &two);
    assert!(rest < whole, "{rest} of {whole} bytes: a resumed transfer must not start over");
}

#[test]
fn lost_part_is_requested_again() {
    let [mut sender, mut joiner, mut other] = nodes::<3>();
    for name in 0..600 {
        load(&mut sender, 1, name);
    }
    let mut parts = Vec::new();
    while let Some(part) = sender.delta(&joiner.digest(), 5_000).unwrap() {
        let _ = joiner.apply(part.clone()).unwrap();
        parts.push(part);
    }

    for part in parts.drain(1..) {
        let _ = other.apply(part);
        assert!(other.is_empty());
    }

    let _ = pull(&mut other, &sender);
    assert_eq!(other.summary(), sender.summary());
}

#[test]
fn unknown_records_are_forwarded_unchanged() {
    let mut states = nodes::<4>();
    let unknown = RecordKey::Unknown(b"\xf0rollout"[..].into());
    let draft = Draft::new(unknown.clone(), Rank::Counted(3, 1), "of the future".to_owned());
    let written = states[0].put(draft).unwrap();
    let _ = persist(&mut states[0], written);

    for from in 0..3 {
        let sender = states[from].clone();
        let _ = pull(&mut states[from + 1], &sender);
    }
    let first = states[0].get(&unknown);
    let last = states[3].get(&unknown);
    assert_eq!(first.unwrap().as_bytes(), last.unwrap().as_bytes());
}

type Disk = SortedMap<Vec<u8>, Vec<u8>>;

fn write(disk: &mut Disk, writes: Writes) {
    for (key, value) in writes {
        match value {
            Some(value) => disk.insert(key, value),
            None => disk.remove(&key),
        };
    }
}

fn restore(disk: &Disk) -> Restored {
    State::restore(key(0), writer(1_000), disk, None)
}

/// Returns a replicated state and its disk after a mix of loads, object writes and an unload.
fn populated_state() -> (State, Disk) {
    let mut state = node(0);
    let mut peer = node(1);
    let mut disk = Disk::new();
    write(&mut disk, state.snapshot());
    load(&mut peer, 1, 1);
    load(&mut peer, 2, 2);
    write(&mut disk, pull(&mut state, &peer).writes);
    for name in [1, 2] {
        let written = state.set(at(5), object_key(name), 2_u32).unwrap();
        write(&mut disk, persist(&mut state, written).writes);
    }
    let written = state.unload(spec_id(1)).unwrap();
    write(&mut disk, persist(&mut state, written).writes);
    (state, disk)
}

#[test]
fn state_round_trips_through_disk() {
    let (state, disk) = populated_state();
    let mut fresh = Disk::new();
    write(&mut fresh, state.snapshot());
    assert_eq!(disk, fresh, "incremental writes must equal the snapshot");
    let again = restore(&disk);
    assert_eq!(again.damage, []);
    assert_eq!(again.state.snapshot(), state.snapshot());
    assert_eq!(again.state.version(), 0, "each daemon run must use a new writer");
    assert!(restore(&Disk::new()).damage.is_empty());
}

#[test]
fn every_bit_flip_and_missing_entry_is_detected() {
    let (_, disk) = populated_state();
    for (key, value) in &disk {
        let mut missing = disk.clone();
        missing.remove(key);
        // A missing clock entry is recovered from the record timestamps.
        assert_eq!(restore(&missing).damage.is_empty(), key == b"c", "{key:?}");
        for bit in 0..value.len() * 8 {
            let mut corrupt = disk.clone();
            corrupt.get_mut(key).unwrap()[bit / 8] ^= 1 << (bit % 8);
            assert!(!restore(&corrupt).damage.is_empty(), "bit {bit} of {key:?}");
        }
    }
}

#[test]
fn corruption_does_not_propagate_and_single_node_salvages_the_rest() {
    let (state, mut disk) = populated_state();
    let mut peer = node(5);
    let _ = pull(&mut peer, &state);
    let WriteId { writer, version } = state.records().last().unwrap().id();
    let writer = writer.as_u64().to_be_bytes();
    let corrupt_key = [&b"r"[..], &writer, &version.to_be_bytes()].concat();
    disk.insert(corrupt_key, vec![1, 2, 3]);

    let mut found = restore(&disk);
    assert!(found.state.is_empty() && found.state.writer() != state.writer());
    let before = peer.summary();
    let _ = pull(&mut peer, &found.state);
    assert_eq!(peer.summary(), before);

    let _ = found.state.adopt(found.salvage.take().unwrap());
    assert_eq!(found.state.len(), state.len() - 1);
}

#[test]
fn stale_disk_does_not_resurrect_records_or_reuse_write_ids() {
    let (mut state, disk) = populated_state();
    let mut peer = node(5);
    unload(&mut state, 2);
    load(&mut state, 50, 3);
    let _ = pull(&mut peer, &state);

    let mut old = restore(&disk).state;
    load(&mut old, 51, 4);
    let _ = pull(&mut peer, &old);
    let _ = pull(&mut old, &peer);
    for state in [&old, &peer] {
        assert_eq!(spec_ids(state), [spec_id(3), spec_id(4)].into());
    }
}

#[test]
fn reverted_machine_continues_with_new_writer() {
    let (mut state, _) = populated_state();
    let mut peer = node(5);
    let mut old = state.clone();
    unload(&mut state, 2);
    load(&mut state, 50, 3);
    let _ = pull(&mut peer, &state);

    let rejected = old.is_behind(&peer.digest()).unwrap_err();
    assert!(matches!(rejected, StateError::OwnWriterAhead { .. }));
    let delta = peer.delta(&old.digest(), FRAME).unwrap().unwrap();
    let rejected = old.apply(delta).unwrap_err();
    assert!(matches!(rejected, StateError::OwnWriterAhead { .. }));

    let _ = old.renew_writer(writer(77)).unwrap();
    let _ = pull(&mut old, &peer);
    load(&mut old, 51, 4);
    let _ = pull(&mut peer, &old);
    for state in [&old, &peer] {
        assert_eq!(spec_ids(state), [spec_id(3), spec_id(4)].into());
    }
}

/// Returns three members and a fourth node that was removed from the cluster. The members hold no
/// records written by the removed node.
fn cluster_with_removed_node() -> ([State; 3], State) {
    let mut states = nodes::<4>();
    states.iter_mut().for_each(|state| report(state, 1, 1));
    load(&mut states[3], 1, 1);
    load(&mut states[0], 1, 2);
    sync_all(&mut states);

    let [mut one, two, three, removed_node] = states;
    unload(&mut one, 1);
    let removed = one.remove(&RecordKey::Node(removed_node.node(), NodeRecordKind::Report));
    let _ = persist(&mut one, removed.unwrap().unwrap());
    let mut states = [one, two, three];
    sync_all(&mut states);
    (states, removed_node)
}

/// Runs one garbage collection round on the first node to prune unused writer IDs. Returns whether
/// any were pruned.
fn run_gc(states: &mut [State; 3], tidy: &mut WriterGc, started_at: Time) -> bool {
    let members: SortedSet<NodeKey> = states.iter().map(State::node).collect();
    assert!(tidy.step(started_at, &mut states[0], &members).unwrap().is_none());
    for state in &states[1..] {
        tidy.handle_digest(state.node(), &state.digest());
    }
    let early = tidy.step(started_at, &mut states[0], &members).unwrap();
    assert!(early.is_none(), "messages may still be in flight");
    let written = tidy.step(started_at + ROUND_DURATION_MIN, &mut states[0], &members);
    let written = written.unwrap().map(|written| persist(&mut states[0], written));
    sync_all(states);
    written.is_some()
}

#[test]
fn removed_node_is_pruned_and_cannot_resurrect_records() {
    let (mut states, mut removed_node) = cluster_with_removed_node();
    assert!(run_gc(&mut states, &mut WriterGc::default(), Time::ZERO));
    for state in &states {
        assert_eq!(state.vector().get(removed_node.writer()), 0);
        assert_eq!(spec_ids(state), [spec_id(2)].into());
    }
    // After a second round, the writers pruned in the first no longer count as known.
    let mut other = node(8);
    report(&mut other, 1, 1);
    let _ = pull(&mut removed_node, &other);
    let _ = pull(&mut states[0], &other);
    let removed = states[0].remove(&RecordKey::Node(other.node(), NodeRecordKind::Report));
    let _ = persist(&mut states[0], removed.unwrap().unwrap());
    sync_all(&mut states);
    assert!(run_gc(&mut states, &mut WriterGc::default(), Time::ZERO));

    let member = &mut states[1];
    let rejected = removed_node.delta(&member.digest(), FRAME).unwrap_err();
    assert_eq!(rejected, StateError::Outdated);
    let rejected = member.delta(&removed_node.digest(), FRAME).unwrap_err();
    assert_eq!(rejected, StateError::PeerOutdated);

    let mut rejoined = State::new(removed_node.node(), writer(60));
    let _ = pull(&mut rejoined, member);
    load(&mut rejoined, 100, 10);
    let _ = pull(member, &rejoined);
    assert_eq!(spec_ids(member), [spec_id(2), spec_id(10)].into());
}

#[test]
fn no_writer_is_pruned_while_a_member_is_offline_or_ahead() {
    let (mut states, mut removed_node) = cluster_with_removed_node();
    let members: SortedSet<NodeKey> = states.iter().map(State::node).collect();
    let mut gc = WriterGc::default();
    for minutes in [0, 60, 6_000] {
        let now = Time::from_millis(minutes * 60_000);
        assert!(gc.step(now, &mut states[0], &members).unwrap().is_none());
        gc.handle_digest(states[1].node(), &states[1].digest());
    }

    load(&mut removed_node, 9, 9);
    let _ = pull(&mut states[2], &removed_node);
    assert!(!run_gc(&mut states, &mut WriterGc::default(), Time::ZERO));
    assert!(
        spec_ids(&states[0]).contains(&spec_id(9)),
        "the removed node's last load must survive"
    );
}

#[test]
fn state_stays_bounded_as_nodes_are_replaced() {
    let mut states = nodes::<3>();
    states.iter_mut().for_each(|state| report(state, 1, 1));
    sync_all(&mut states);

    let mut gc = WriterGc::default();
    for run in 1..60u64 {
        let turn = (run % 3) as usize;
        let _ = states[turn].renew_writer(writer(1_000 + run)).unwrap();
        report(&mut states[turn], 1 + run, 1);
        sync_all(&mut states);
        let started_at = Time::from_millis(run * 10 * ROUND_DURATION_MIN.as_millis());
        run_gc(&mut states, &mut gc, started_at);
        let entries = states[0].snapshot().len();
        assert!(entries < 20, "{entries} entries on disk");
    }
    assert!(encode(&states[0].digest()).len() < 300);
}

#[test]
fn load_unload_cycles_leave_no_tombstones() {
    let [mut one, mut offline] = nodes::<2>();
    for name in 0..20 {
        load(&mut one, 1, name);
        set(&mut one, 1, name, 1);
    }
    let _ = pull(&mut offline, &one);

    for name in 0..20 {
        unload(&mut one, name);
        remove(&mut one, name);
    }
    for cycle in 0..100_000 {
        load(&mut one, cycle, 100 + cycle % 50);
        unload(&mut one, 100 + cycle % 50);
    }

    assert!(one.is_empty() && encode(&one.digest()).len() < 100);
    assert!(one.snapshot().len() < 10);
    let (_, bytes) = pull_with_budget(FRAME, &mut offline, &one);
    assert!(bytes < 1_000 && offline.is_empty(), "{bytes} bytes");
    assert_eq!(one.summary(), offline.summary());
}

/// A small simulated cluster with slow disks and a lossy network.
struct World {
    nodes: Vec<State>,
    disks: Vec<Disk>,
    /// Queued write batches for each simulated disk. Each batch is paired with the version number
    /// of the newest local write in it.
    queues: Vec<VecDeque<(u64, Writes)>>,
    last_writer: u64,
    clock: u64,
}

/// One step of a generated test script: action, node, peer and argument.
type Step = (u8, u8, u8, u8);

impl World {
    fn new(count: u64) -> World {
        let nodes: Vec<State> = (0..count).map(node).collect();
        let disk = |state: &State| {
            let mut disk = Disk::new();
            write(&mut disk, state.snapshot());
            disk
        };
        World {
            disks: nodes.iter().map(disk).collect(),
            queues: nodes.iter().map(|_| VecDeque::new()).collect(),
            nodes,
            last_writer: 1_000,
            clock: 1_000,
        }
    }

    fn step(&mut self, action: u8, actor: u8, other_node: u8, argument: u8) {
        let node = usize::from(actor) % self.nodes.len();
        let other = usize::from(other_node) % self.nodes.len();
        let name = spec_id(u64::from(other_node % 3));
        let object = object_key(u64::from(other_node % 3));
        self.clock += 1;
        let clock = at(self.clock);
        let state = &mut self.nodes[node];

        let written = match action % 16 {
            0 | 1 => state.load(clock, name, argument).map(Some),
            2 | 3 => state.unload(name).map(Some),
            4 | 5 => state.set(clock, object, u32::from(argument)).map(Some),
            6 => state.remove(&object),
            7 => state.reencode(object, u32::from(argument)),
            8 => {
                let Some(winner) = state.get(&object).map(|record| record.id()) else { return };
                let is_lost = |record: &Record| *record.key() == object && record.id() != winner;
                let Some(lost) = state.records().find(|record| is_lost(record)) else { return };
                state.withdraw(lost.id(), winner)
            }
            9..=11 => return self.store(node),
            12 => {
                let writes = state.roll_back_pending().writes;
                self.queues[node].retain(|(version, _)| *version == 0);
                return self.queues[node].push_back((0, writes));
            }
            13 => {
                let latest = state.take_gossip(3);
                let first = latest.iter().map(|(writer, version)| {
                    (writer, version.saturating_sub(u64::from(argument % 4)).max(1))
                });
                let gossip = state.writes_from(&first.collect(), 60 + usize::from(argument) * 8);
                if let Some(delta) = gossip
                    && !argument.is_multiple_of(3)
                    && other != node
                {
                    self.receive(other, &delta);
                }
                return;
            }
            14 => return self.exchange(node, other, 200 + usize::from(argument) * 16),
            _ if argument.is_multiple_of(8) => {
                self.last_writer += 1;
                self.queues[node].clear();
                let me = self.nodes[node].node();
                let restored =
                    State::restore(me, writer(self.last_writer), &self.disks[node], None);
                assert_eq!(restored.damage, []);
                self.nodes[node] = restored.state;
                return;
            }
            _ if argument % 8 == 1 => {
                self.last_writer += 1;
                if let Ok(writes) = state.renew_writer(writer(self.last_writer)) {
                    self.queues[node].push_back((0, writes));
                }
                return;
            }
            _ => return self.exchange(node, other, 200),
        };

        if let Ok(Some(Written { id, applied })) = written {
            self.queues[node].push_back((id.version, applied.writes));
        }
    }

    fn store(&mut self, node: usize) {
        while let Some((version, writes)) = self.queues[node].pop_front() {
            write(&mut self.disks[node], writes);
            if version > 0 {
                let writes = self.nodes[node].mark_stored(version).writes;
                return write(&mut self.disks[node], writes);
            }
        }
    }

    fn receive(&mut self, to: usize, delta: &Delta) {
        let delta = decode(&encode(delta)).unwrap();
        let applied = self.nodes[to].apply(delta).unwrap();
        self.queues[to].push_back((0, applied.writes));
    }

    fn exchange(&mut self, from: usize, to: usize, budget: usize) {
        let digest = self.nodes[to].digest();
        let delta = self.nodes[from].delta(&digest, budget).unwrap();
        if let Some(delta) = delta
            && from != to
        {
            self.receive(to, &delta);
        }
    }

    fn check(&self) {
        for one in &self.nodes {
            let mut joiner = node(99);
            let _ = pull(&mut joiner, one);
            assert_eq!(
                joiner.summary(),
                one.summary(),
                "a joining node received a different state"
            );
            for other in &self.nodes {
                let comparison = one.summary().compare(&other.summary());
                assert_ne!(comparison, Comparison::Diverged);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn nodes_that_know_the_same_writes_hold_the_same_records(
        script in prop::collection::vec(any::<Step>(), 0..120),
    ) {
        let mut world = World::new(3);
        for (action, actor, other_node, argument) in script {
            world.step(action, actor, other_node, argument);
            world.check();
        }
        for node in 0..3 {
            while !world.queues[node].is_empty() {
                world.store(node);
            }
            let mut fresh = Disk::new();
            write(&mut fresh, world.nodes[node].snapshot());
            // The in-memory clock may safely be ahead of the persisted one.
            world.disks[node].insert(b"c".to_vec(), fresh[&b"c"[..]].clone());
            prop_assert_eq!(&world.disks[node], &fresh);
        }
        sync_all(&mut world.nodes);
        for name in 0..3 {
            let first = value(&world.nodes[0], name);
            prop_assert!(world.nodes.iter().all(|state| value(state, name) == first));
        }
    }

    #[test]
    fn arbitrary_and_mutated_messages_never_lose_known_writes(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        part in any::<bool>(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let (state, _) = populated_state();
        let mut sender = node(1);
        for name in 0..if part { 12 } else { 3 } {
            load(&mut sender, 1, name);
            set(&mut sender, 1, name, 1);
        }
        let mut changed = encode(&sender.delta(&state.digest(), FRAME).unwrap());
        for (at, value) in flips {
            let at = at.index(changed.len());
            changed[at] = value;
        }
        for bytes in [&bytes[..], &changed[1..]] {
            let mut state = state.clone();
            if let Ok(delta) = decode::<Delta>(bytes) {
                let known = state.digest();
                let _ = state.apply(delta);
                prop_assert!(state.vector().covers_all(&known.known));
                let mut disk = Disk::new();
                write(&mut disk, state.snapshot());
                prop_assert_eq!(restore(&disk).damage, []);
            }
            if let Ok(digest) = decode::<Digest>(bytes) {
                let _ = state.is_behind(&digest);
                let _ = state.delta(&digest, 4_096);
            }
        }
    }
}
