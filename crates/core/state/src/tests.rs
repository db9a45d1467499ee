//! Tests of a few states through the public interface.

use std::collections::VecDeque;

use conduct_model::{
    BundleId, Digest as Sha, NodeKey, RequestId, SortedMap, SortedSet, Time, Wall,
};
use proptest::prelude::*;

use crate::codec::{decode, encode};
use crate::forget::ROUND_SPAN;
use crate::registers::{LOADS_MAX, OFFSETS_KEPT};
use crate::*;

mod formats;

const FRAME: usize = 256 << 10;
const DATAGRAM: usize = 1_000;

fn key(number: u64) -> NodeKey {
    NodeKey::from_digest(Sha::of(&number.to_be_bytes()))
}

/// As it would be drawn: any number.
fn writer(number: u64) -> WriterId {
    WriterId::from_u64((number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn node(number: u64) -> State {
    State::new(key(number), writer(number))
}

fn nodes<const N: usize>() -> [State; N] {
    std::array::from_fn(|number| node(number as u64))
}

fn bundle(name: u64) -> BundleId {
    BundleId::plain(Sha::of(&name.to_be_bytes()))
}

fn at(secs: u64) -> Reading {
    Reading::Own(Wall::from_millis(secs * 1_000))
}

fn done(state: &mut State, written: Written) -> Applied {
    let _ = state.stored(written.id.version);
    written.applied
}

fn load(state: &mut State, secs: u64, name: u64) {
    let written = state.load(at(secs), bundle(name), name).unwrap();
    let _ = done(state, written);
}

fn unload(state: &mut State, name: u64) {
    let written = state.unload(bundle(name)).unwrap();
    let _ = done(state, written);
}

fn scale(state: &mut State, secs: u64, name: u64, to: u32) {
    let written = state.set_scale(at(secs), bundle(name), to, ()).unwrap();
    let _ = done(state, written);
}

fn offset(state: &mut State, secs: u64, name: u64, request: u128, by: i32) {
    let request = RequestId::from_u128(request);
    let written = state.offset(at(secs), bundle(name), request, by).unwrap();
    let _ = done(state, written.unwrap());
}

fn report(state: &mut State, generation: u64, version: u64) {
    let key = RecordKey::Node(state.node(), OfNode::Report);
    let draft = Draft::new(key, Rank::Counted(generation, version), version);
    let written = state.put(draft).unwrap();
    let _ = done(state, written);
}

fn desired(state: &State, name: u64) -> Option<u32> {
    state.scale(bundle(name)).map(|scale| scale.desired)
}

fn bundles(state: &State) -> SortedSet<BundleId> {
    state.records().filter_map(|r| r.key().bundle()).collect()
}

/// `learner` pulls all writes of `sender`, in messages of `budget` bytes. Returns the changes, and
/// how many bytes were sent.
fn pull_in(budget: usize, learner: &mut State, sender: &State) -> (Applied, usize) {
    let (mut all, mut bytes) = (Applied::default(), 0);
    all.more = true;
    while all.more
        && let Some(delta) = sender.delta(&learner.digest(), budget).unwrap()
    {
        let sent = encode(&delta);
        bytes += sent.len();
        let applied = learner.apply(sender.node(), decode(&sent).unwrap()).unwrap();
        all.changes.extend(applied.changes);
        all.lost.extend(applied.lost);
        all.writes.extend(applied.writes);
        all.writer_forgotten |= applied.writer_forgotten;
        all.more = applied.more;
    }
    (all, bytes)
}

fn pull(learner: &mut State, sender: &State) -> Applied {
    pull_in(FRAME, learner, sender).0
}

/// All states pull from each other.
fn meet(states: &mut [State]) {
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
fn of_two_scales_at_once_the_later_wins_everywhere_and_the_other_is_reported_as_lost() {
    let mut states = nodes::<3>();
    load(&mut states[0], 1, 7);
    meet(&mut states);
    scale(&mut states[0], 10, 7, 2);
    scale(&mut states[1], 11, 7, 5);
    let sender = states[1].clone();
    let lost = pull(&mut states[0], &sender).lost;
    assert_eq!((lost.len(), lost[0].record.amount()), (1, 2));
    assert!(matches!(lost[0].to, LostTo::Race(id) if id.writer == writer(1)));
    meet(&mut states);
    assert!(states.iter().all(|state| desired(state, 7) == Some(5)));

    // A request that knows the other one is the later one, whatever the clock says.
    scale(&mut states[2], 2, 7, 1);
    let sender = states[2].clone();
    assert!(pull(&mut states[0], &sender).lost.is_empty());
    assert_eq!(desired(&states[0], 7), Some(1));
}

#[test]
fn a_value_that_is_set_wins_against_a_later_recoding_of_the_one_before() {
    let name = RecordKey::Object("secret".into(), "shop/db".into());
    let value = |state: &State| *state.get(&name).unwrap().read::<u8>().unwrap();
    let mut states = nodes::<3>();
    let written = states[0].set(at(10), name.clone(), 1_u8).unwrap();
    let _ = done(&mut states[0], written);
    meet(&mut states);
    // The clock of this node is behind.
    let written = states[0].set(at(5), name.clone(), 2_u8).unwrap();
    let _ = done(&mut states[0], written);
    for state in &mut states[1..] {
        let written = state.recode(name.clone(), 101_u8).unwrap().unwrap();
        let _ = done(state, written);
        assert_eq!(value(state), 101);
    }
    meet(&mut states);
    assert!(states.iter().all(|state| value(state) == 2));
}

#[test]
fn an_unload_ends_a_scale_that_it_did_not_know_and_leaves_a_load_that_it_did_not_know() {
    let mut states = nodes::<3>();
    load(&mut states[0], 1, 7);
    load(&mut states[0], 1, 8);
    meet(&mut states);
    unload(&mut states[0], 7);
    unload(&mut states[0], 8);
    scale(&mut states[1], 10, 7, 5);
    load(&mut states[1], 10, 8);
    let sender = states[0].clone();
    let lost = pull(&mut states[1], &sender).lost;
    assert_eq!(lost.iter().map(|l| l.to).collect::<Vec<_>>(), [LostTo::Unload]);
    meet(&mut states);
    for state in &states {
        assert_eq!(state.len(), 1, "nothing is left of what was unloaded");
        assert_eq!(state.loads(bundle(8)).len(), 1);
    }
    // What is loaded anew begins with nothing.
    load(&mut states[0], 11, 7);
    assert_eq!(desired(&states[0], 7), None);
}

#[test]
fn offsets_at_once_all_count_and_each_request_once() {
    let mut states = nodes::<3>();
    load(&mut states[0], 1, 7);
    scale(&mut states[0], 2, 7, 3);
    meet(&mut states);
    offset(&mut states[0], 10, 7, 1, 1);
    offset(&mut states[1], 10, 7, 2, 1);
    // The client of the first request got no answer and tried another node.
    offset(&mut states[2], 11, 7, 1, 1);
    meet(&mut states);
    assert!(states.iter().all(|state| desired(state, 7) == Some(5)));
    let again = states[2].offset(at(12), bundle(7), RequestId::from_u128(1), 1);
    assert!(again.unwrap().is_none());

    // An absolute number ends them, and one that it did not know is reported as lost.
    scale(&mut states[1], 20, 7, 1);
    offset(&mut states[0], 21, 7, 3, 1);
    let sender = states[1].clone();
    let lost = pull(&mut states[0], &sender).lost;
    assert_eq!(lost.iter().map(|l| l.record.amount()).collect::<Vec<_>>(), [1]);
    meet(&mut states);
    assert!(states.iter().all(|state| desired(state, 7) == Some(1)));
    offset(&mut states[0], 22, 7, 4, -3);
    assert_eq!(desired(&states[0], 7), Some(0), "never less than none");
}

#[test]
fn old_offsets_are_added_up_and_young_ones_are_not_since_they_may_be_repeated() {
    let mut states = nodes::<2>();
    load(&mut states[0], 1, 7);
    scale(&mut states[0], 2, 7, 10);
    let count = OFFSETS_KEPT as u32 + 10;
    for request in 0..count {
        offset(&mut states[0], 3, 7, u128::from(request), 1);
    }
    meet(&mut states);
    offset(&mut states[1], 4, 7, 1_000, 1);
    let soon = Wall::from_millis(60_000);
    assert!(states[0].add_up_offsets(soon, bundle(7)).unwrap().is_none());
    let late = Wall::from_millis(3_600_000);
    let sum = states[0].add_up_offsets(late, bundle(7)).unwrap().unwrap();
    let _ = done(&mut states[0], sum);
    meet(&mut states);
    for state in &states {
        assert_eq!(desired(state, 7), Some(10 + count + 1));
        assert!(state.len() < 10, "{} records", state.len());
    }
    unload(&mut states[1], 7);
    assert!(states[1].is_empty());
}

#[test]
fn loading_again_and_again_neither_grows_nor_ends_what_was_requested() {
    let [mut state] = nodes::<1>();
    let refused = state.set_scale(at(1), bundle(7), 1, ()).unwrap_err();
    assert_eq!(refused, StateError::NotLoaded(bundle(7)));
    load(&mut state, 1, 7);
    scale(&mut state, 2, 7, 3);
    for secs in 3..200 {
        load(&mut state, secs, 7);
    }
    assert_eq!(state.loads(bundle(7)).len(), LOADS_MAX);
    assert_eq!(desired(&state, 7), Some(3));
}

#[test]
fn of_counted_records_the_highest_is_read_and_a_lower_one_is_refused() {
    let subject = RecordKey::Node(key(9), OfNode::Report);
    let draft = |epoch, sequence| Draft::new(subject.clone(), Rank::Counted(epoch, sequence), ());
    let mut states = nodes::<3>();
    for (state, (epoch, sequence)) in states.iter_mut().zip([(2, 1), (1, 9), (2, 0)]) {
        let written = state.put(draft(epoch, sequence)).unwrap();
        let _ = done(state, written);
    }
    meet(&mut states);
    for state in &mut states {
        assert_eq!(state.get(&subject).unwrap().rank(), Rank::Counted(2, 1));
        let refused = state.put(draft(2, 1)).unwrap_err();
        assert!(matches!(refused, StateError::Outranked(_)));
    }
    let written = states[1].put(draft(3, 0)).unwrap();
    let _ = done(&mut states[1], written);
    meet(&mut states);
    assert_eq!(states[0].len(), 1, "it took the others out");
}

#[test]
fn others_see_a_write_when_it_is_on_disk_and_never_one_that_the_disk_refused() {
    let (mut state, mut peer) = (node(0), node(1));
    load(&mut state, 1, 1);
    scale(&mut state, 1, 1, 2);
    let _ = pull(&mut peer, &state);
    let summary = state.summary();

    let unloaded = state.unload(bundle(1)).unwrap();
    let loaded = state.load(at(2), bundle(2), 2).unwrap();
    assert_eq!(bundles(&state), [bundle(2)].into(), "the node itself sees both");
    assert_eq!(state.summary(), summary);
    assert!(state.delta(&peer.digest(), FRAME).unwrap().is_none());
    let mut joiner = node(2);
    let _ = pull(&mut joiner, &state);
    assert_eq!(joiner.summary(), summary);

    let mut refused = state.clone();
    let undone = refused.abandon();
    assert_eq!((refused.summary(), desired(&refused, 1)), (summary, Some(2)));
    assert_eq!(undone.changes.len(), 3, "two bundles and a scale");

    let _ = state.stored(unloaded.id.version);
    let _ = pull(&mut peer, &state);
    assert!(peer.is_empty());
    let _ = state.stored(loaded.id.version);
    let _ = pull(&mut peer, &state);
    assert_eq!(bundles(&peer), [bundle(2)].into());
}

#[test]
fn what_builds_on_a_write_that_is_still_on_its_way_waits_for_it() {
    let [mut loader, mut unloader, mut learner] = nodes::<3>();
    load(&mut loader, 1, 1);
    let loaded = loader.own_writes(0, DATAGRAM).unwrap();
    let _ = unloader.apply(key(0), loaded.clone()).unwrap();
    unload(&mut unloader, 1);
    let unloaded = unloader.own_writes(0, DATAGRAM).unwrap();

    let early = learner.apply(key(1), unloaded.clone()).unwrap();
    assert!(early.gap && early.writes.is_empty());
    assert!(!learner.apply(key(0), loaded.clone()).unwrap().gap);
    assert!(learner.is_empty(), "the load came after its removal");
    assert_eq!(learner.summary(), unloader.summary());
    for old in [loaded, unloaded] {
        assert!(learner.apply(key(0), old).unwrap().changes.is_empty());
    }
}

#[test]
fn gossip_ends_after_it_has_reached_all_nodes() {
    let mut states: Vec<State> = (0..30).map(node).collect();
    load(&mut states[0], 1, 1);
    let copies = gossip_copies(states.len());
    let (mut rounds, mut turn) = (0, 7usize);
    while states.iter().any(|state| state.gossip_len() > 0) {
        for from in 0..states.len() {
            turn = turn.wrapping_mul(31).wrapping_add(from);
            let to = turn % states.len();
            let gossip = states[from].take_gossip(&[key(to as u64)], DATAGRAM, copies);
            if let Some((delta, _)) = gossip.filter(|_| to != from) {
                let _ = states[to].apply(key(from as u64), delta).unwrap();
            }
        }
        rounds += 1;
        assert!(rounds < 1_000, "gossip never ends");
    }
    assert!(states.iter().all(|state| bundles(state).len() == 1));
}

#[test]
fn a_write_that_is_too_long_for_a_datagram_waits_for_a_stream() {
    let [mut sender, mut learner] = nodes::<2>();
    let subject = RecordKey::Node(key(0), OfNode::Report);
    let long = Draft::new(subject, Rank::Counted(1, 1), vec![7u8; 2 * DATAGRAM]);
    let written = sender.put(long).unwrap();
    let _ = done(&mut sender, written);
    load(&mut sender, 1, 1);
    let (small, _) = sender.take_gossip(&[key(1)], DATAGRAM, 1).unwrap();
    assert!(encode(&small).len() <= DATAGRAM);
    assert!(learner.apply(key(0), small).unwrap().gap);
    assert_eq!(sender.gossip_len(), 1);
    let (large, _) = sender.take_gossip(&[key(1)], FRAME, 1).unwrap();
    let _ = learner.apply(key(0), large).unwrap();
    assert_eq!(learner.summary(), sender.summary());
}

#[test]
fn a_flipped_bit_never_makes_a_record_that_nobody_wrote() {
    let [mut sender, learner] = nodes::<2>();
    load(&mut sender, 1, 1);
    scale(&mut sender, 2, 1, 3);
    let good = encode(&sender.own_writes(0, DATAGRAM).unwrap());
    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let mut learner = learner.clone();
        if let Ok(delta) = decode(&bytes) {
            let _ = learner.apply(key(0), delta);
        }
        let wrong = |record: &&std::sync::Arc<Record>| !sender.records().any(|r| r == *record);
        assert_eq!(learner.records().find(wrong), None, "bit {bit}");
    }
}

#[test]
fn a_long_transfer_shows_nothing_before_its_end_and_another_node_can_go_on_with_it() {
    let mut states = nodes::<3>();
    for name in 0..600 {
        load(&mut states[0], 1, name);
    }
    let [one, mut two, mut joiner] = states;
    let _ = pull(&mut two, &one);
    for _ in 0..5 {
        let part = one.delta(&joiner.digest(), 5_000).unwrap().unwrap();
        assert!(encode(&part).len() <= 5_000);
        let applied = joiner.apply(key(0), part).unwrap();
        assert!(applied.more && applied.changes.is_empty() && joiner.is_empty());
    }
    let names = bundles(&two);
    let (first, last) = (names.first().unwrap(), names.last().unwrap());
    for gone in [first, last] {
        let written = two.unload(*gone).unwrap();
        let _ = done(&mut two, written);
    }
    let (_, rest) = pull_in(20_000, &mut joiner, &two);
    assert_eq!(joiner.summary(), two.summary());
    let (_, whole) = pull_in(20_000, &mut node(9), &two);
    assert!(rest < whole, "{rest} of {whole} bytes: nothing was sent twice");
}

#[test]
fn a_part_that_got_lost_is_asked_for_again() {
    let [mut sender, mut joiner, mut other] = nodes::<3>();
    for name in 0..600 {
        load(&mut sender, 1, name);
    }
    let mut parts = Vec::new();
    while let Some(part) = sender.delta(&joiner.digest(), 5_000).unwrap() {
        let _ = joiner.apply(key(0), part.clone()).unwrap();
        parts.push(part);
    }
    for part in parts.drain(1..) {
        let _ = other.apply(key(0), part);
        assert!(other.is_empty());
    }
    let _ = pull(&mut other, &sender);
    assert_eq!(other.summary(), sender.summary());
}

#[test]
fn records_of_a_newer_version_are_kept_passed_on_and_end_with_their_bundle() {
    let mut states = nodes::<4>();
    load(&mut states[0], 1, 1);
    let load = states[0].loads(bundle(1))[0].id();
    let unknown = RecordKey::Unknown(b"\xf0rollout"[..].into());
    let mut draft = Draft::new(unknown.clone(), Rank::Counted(3, 1), "of the future".to_owned());
    draft.loads = vec![load];
    let written = states[0].put(draft).unwrap();
    let _ = done(&mut states[0], written);
    for from in 0..3 {
        let sender = states[from].clone();
        let _ = pull(&mut states[from + 1], &sender);
    }
    let (first, last) = (states[0].get(&unknown), states[3].get(&unknown));
    assert_eq!(first.unwrap().as_bytes(), last.unwrap().as_bytes());
    unload(&mut states[2], 1);
    meet(&mut states);
    assert!(states[0].is_empty());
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

fn restored(disk: &Disk) -> Restored {
    State::restore(key(0), writer(1_000), disk, None)
}

/// A node and its disk, which have seen a little of everything.
fn used() -> (State, Disk) {
    let (mut state, mut peer, mut disk) = (node(0), node(1), Disk::new());
    write(&mut disk, state.snapshot());
    load(&mut peer, 1, 1);
    load(&mut peer, 2, 2);
    write(&mut disk, pull(&mut state, &peer).writes);
    for name in [1, 2] {
        let written = state.set_scale(at(5), bundle(name), 2, ()).unwrap();
        write(&mut disk, done(&mut state, written).writes);
    }
    let written = state.unload(bundle(1)).unwrap();
    write(&mut disk, done(&mut state, written).writes);
    (state, disk)
}

#[test]
fn what_was_stored_comes_back_as_it_was() {
    let (state, disk) = used();
    let mut fresh = Disk::new();
    write(&mut fresh, state.snapshot());
    assert_eq!(disk, fresh, "the steps add up to the snapshot");
    let again = restored(&disk);
    assert_eq!(again.damage, []);
    assert_eq!(again.state.snapshot(), state.snapshot());
    assert_eq!(again.state.version(), 0, "each run of a daemon is a writer of its own");
    assert!(restored(&Disk::new()).damage.is_empty());
}

#[test]
fn every_flipped_bit_and_every_missing_entry_of_a_disk_is_found() {
    let (_, disk) = used();
    for (key, value) in &disk {
        let mut missing = disk.clone();
        missing.remove(key);
        // Without the entry of the clock the stamps of the records are enough.
        assert_eq!(restored(&missing).damage.is_empty(), key == b"c", "{key:?}");
        for bit in 0..value.len() * 8 {
            let mut rotten = disk.clone();
            rotten.get_mut(key).unwrap()[bit / 8] ^= 1 << (bit % 8);
            assert!(!restored(&rotten).damage.is_empty(), "bit {bit} of {key:?}");
        }
    }
}

#[test]
fn damage_does_not_spread_as_a_removal_and_a_node_alone_goes_on_with_what_is_left() {
    let (state, mut disk) = used();
    let mut peer = node(5);
    let _ = pull(&mut peer, &state);
    let WriteId { writer, version } = state.records().last().unwrap().id();
    let writer = writer.as_u64().to_be_bytes();
    let rotten = [&b"r"[..], &writer, &version.to_be_bytes()].concat();
    disk.insert(rotten, vec![1, 2, 3]);
    let mut found = restored(&disk);
    assert!(found.state.is_empty() && found.state.writer() != state.writer());
    let before = peer.summary();
    let _ = pull(&mut peer, &found.state);
    assert_eq!(peer.summary(), before);
    let _ = found.state.adopt(found.salvage.take().unwrap());
    assert_eq!(found.state.len(), state.len() - 1);
}

#[test]
fn an_old_copy_of_a_disk_brings_nothing_back_and_its_writes_are_new_ones() {
    let (mut state, disk) = used();
    let mut peer = node(5);
    unload(&mut state, 2);
    load(&mut state, 50, 3);
    let _ = pull(&mut peer, &state);
    let mut old = restored(&disk).state;
    load(&mut old, 51, 4);
    let _ = pull(&mut peer, &old);
    let _ = pull(&mut old, &peer);
    for state in [&old, &peer] {
        assert_eq!(bundles(state), [bundle(3), bundle(4)].into());
    }
}

#[test]
fn a_machine_that_is_reset_while_its_daemon_runs_goes_on_as_another_writer() {
    let (mut state, _) = used();
    let mut peer = node(5);
    let mut old = state.clone();
    unload(&mut state, 2);
    load(&mut state, 50, 3);
    let _ = pull(&mut peer, &state);
    let refused = old.lacks_any_of(&peer.digest()).unwrap_err();
    assert!(matches!(refused, StateError::OwnWriterAhead { .. }));
    let delta = peer.delta(&old.digest(), FRAME).unwrap().unwrap();
    let refused = old.apply(key(5), delta).unwrap_err();
    assert!(matches!(refused, StateError::OwnWriterAhead { .. }));
    let _ = old.renew_writer(writer(77)).unwrap();
    let _ = pull(&mut old, &peer);
    load(&mut old, 51, 4);
    let _ = pull(&mut peer, &old);
    for state in [&old, &peer] {
        assert_eq!(bundles(state), [bundle(3), bundle(4)].into());
    }
}

/// Four nodes, of which the last was removed from the cluster. Nothing of its writer is left at the
/// other three.
fn after_a_removal() -> ([State; 3], State) {
    let mut states = nodes::<4>();
    states.iter_mut().for_each(|state| report(state, 1, 1));
    load(&mut states[3], 1, 1);
    load(&mut states[0], 1, 2);
    meet(&mut states);
    let [mut one, two, three, gone] = states;
    unload(&mut one, 1);
    let removed = one.remove(&RecordKey::Node(gone.node(), OfNode::Report));
    let _ = done(&mut one, removed.unwrap().unwrap());
    let mut states = [one, two, three];
    meet(&mut states);
    (states, gone)
}

/// The first node forgets writers, after all others answered. Returns whether it forgot any.
fn tidy(states: &mut [State; 3], tidy: &mut Tidy, begun: Time) -> bool {
    let members: SortedSet<NodeKey> = states.iter().map(State::node).collect();
    assert!(tidy.step(begun, &mut states[0], &members).unwrap().is_none());
    for state in &states[1..] {
        tidy.received(state.node(), &state.digest());
    }
    let early = tidy.step(begun, &mut states[0], &members).unwrap();
    assert!(early.is_none(), "messages may still be on their way");
    let written = tidy.step(begun + ROUND_SPAN, &mut states[0], &members);
    let written = written.unwrap().map(|written| done(&mut states[0], written));
    meet(states);
    written.is_some()
}

#[test]
fn a_removed_node_is_forgotten_by_everyone_and_cannot_bring_anything_back() {
    let (mut states, mut gone) = after_a_removal();
    assert!(tidy(&mut states, &mut Tidy::default(), Time::ZERO));
    for state in &states {
        assert_eq!(state.vector().get(gone.writer()), 0);
        assert_eq!(bundles(state), [bundle(2)].into());
    }
    // After a second round nobody counts the first one's writers as known any more.
    let mut other = node(8);
    report(&mut other, 1, 1);
    let _ = pull(&mut gone, &other);
    let _ = pull(&mut states[0], &other);
    let removed = states[0].remove(&RecordKey::Node(other.node(), OfNode::Report));
    let _ = done(&mut states[0], removed.unwrap().unwrap());
    meet(&mut states);
    assert!(tidy(&mut states, &mut Tidy::default(), Time::ZERO));

    let member = &mut states[1];
    let refused = gone.delta(&member.digest(), FRAME).unwrap_err();
    assert_eq!(refused, StateError::Outdated);
    let refused = member.delta(&gone.digest(), FRAME).unwrap_err();
    assert_eq!(refused, StateError::PeerOutdated);
    let mut anew = State::new(gone.node(), writer(60));
    let _ = pull(&mut anew, member);
    load(&mut anew, 100, 10);
    let _ = pull(member, &anew);
    assert_eq!(bundles(member), [bundle(2), bundle(10)].into());
}

#[test]
fn nobody_is_forgotten_while_a_member_is_away_or_knows_more() {
    let (mut states, mut gone) = after_a_removal();
    let members: SortedSet<NodeKey> = states.iter().map(State::node).collect();
    let mut alone = Tidy::default();
    for minutes in [0, 60, 6_000] {
        let now = Time::from_millis(minutes * 60_000);
        assert!(alone.step(now, &mut states[0], &members).unwrap().is_none());
        alone.received(states[1].node(), &states[1].digest());
    }
    load(&mut gone, 9, 9);
    let _ = pull(&mut states[2], &gone);
    assert!(!tidy(&mut states, &mut Tidy::default(), Time::ZERO));
    assert!(bundles(&states[0]).contains(&bundle(9)), "its last load was not lost");
}

#[test]
fn a_cluster_whose_nodes_are_replaced_for_ever_does_not_grow() {
    let mut states = nodes::<3>();
    states.iter_mut().for_each(|state| report(state, 1, 1));
    meet(&mut states);
    let mut tidying = Tidy::default();
    for life in 1..60u64 {
        let turn = (life % 3) as usize;
        let _ = states[turn].renew_writer(writer(1_000 + life)).unwrap();
        report(&mut states[turn], 1 + life, 1);
        meet(&mut states);
        let begun = Time::from_millis(life * 10 * ROUND_SPAN.as_millis());
        tidy(&mut states, &mut tidying, begun);
        let entries = states[0].snapshot().len();
        assert!(entries < 20, "{entries} entries on disk");
    }
    assert!(encode(&states[0].digest()).len() < 300);
}

#[test]
fn after_a_hundred_thousand_loads_and_unloads_nothing_is_left_and_nothing_comes_back() {
    let [mut one, mut away] = nodes::<2>();
    for name in 0..20 {
        load(&mut one, 1, name);
        scale(&mut one, 1, name, 1);
    }
    let _ = pull(&mut away, &one);
    for name in 0..20 {
        unload(&mut one, name);
    }
    for cycle in 0..100_000 {
        load(&mut one, cycle, 100 + cycle % 50);
        unload(&mut one, 100 + cycle % 50);
    }
    assert!(one.is_empty() && encode(&one.digest()).len() < 100);
    assert!(one.snapshot().len() < 10);
    let (_, bytes) = pull_in(FRAME, &mut away, &one);
    assert!(bytes < 1_000 && away.is_empty(), "{bytes} bytes");
    assert_eq!(one.summary(), away.summary());
}

/// A few nodes whose disks take their time and whose messages get lost.
struct World {
    nodes: Vec<State>,
    disks: Vec<Disk>,
    /// Writes on their way to each disk, with the own version that they store.
    queues: Vec<VecDeque<(u64, Writes)>>,
    drawn: u64,
    clock: u64,
}

/// An action, its node, another node, and an argument.
type Step = (u8, u8, u8, u8);

impl World {
    fn of(count: u64) -> World {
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
            drawn: 1_000,
            clock: 1_000,
        }
    }

    fn step(&mut self, (what, who, other_node, how): Step) {
        let node = usize::from(who) % self.nodes.len();
        let other = usize::from(other_node) % self.nodes.len();
        let name = bundle(u64::from(other_node % 3));
        self.clock += 1;
        let (clock, state) = (at(self.clock), &mut self.nodes[node]);
        let written = match what % 16 {
            0 | 1 => state.load(clock, name, how).map(Some),
            2 | 3 => state.unload(name).map(Some),
            4 | 5 => state.set_scale(clock, name, u32::from(how % 8), ()).map(Some),
            6 | 7 => {
                let request = RequestId::from_u128(u128::from(how));
                state.offset(clock, name, request, i32::from(how % 5) - 2)
            }
            8 => {
                let object =
                    RecordKey::Object("drain".into(), format!("n{}", other_node % 2).into());
                state.set(clock, object, how).map(Some)
            }
            9..=11 => return self.store(node),
            12 => {
                let writes = state.abandon().writes;
                self.queues[node].retain(|(version, _)| *version == 0);
                return self.queues[node].push_back((0, writes));
            }
            13 => {
                let gossip = state.take_gossip(&[key(other as u64)], 60 + usize::from(how) * 8, 3);
                if let Some((delta, _)) = gossip.filter(|_| !how.is_multiple_of(3) && other != node)
                {
                    self.receive(other, node, &delta);
                }
                return;
            }
            14 => return self.exchange(node, other, 200 + usize::from(how) * 16),
            _ if how % 8 == 0 => {
                self.drawn += 1;
                self.queues[node].clear();
                let me = self.nodes[node].node();
                let restored = State::restore(me, writer(self.drawn), &self.disks[node], None);
                assert_eq!(restored.damage, []);
                self.nodes[node] = restored.state;
                return;
            }
            _ if how % 8 == 1 => {
                self.drawn += 1;
                if let Ok(writes) = state.renew_writer(writer(self.drawn)) {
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
                let writes = self.nodes[node].stored(version).writes;
                return write(&mut self.disks[node], writes);
            }
        }
    }

    fn receive(&mut self, to: usize, from: usize, delta: &Delta) {
        let delta = decode(&encode(delta)).unwrap();
        let applied = self.nodes[to].apply(key(from as u64), delta).unwrap();
        self.queues[to].push_back((0, applied.writes));
    }

    fn exchange(&mut self, from: usize, to: usize, budget: usize) {
        let digest = self.nodes[to].digest();
        let delta = self.nodes[from].delta(&digest, budget).unwrap();
        if let Some(delta) = delta.filter(|_| from != to) {
            self.receive(to, from, &delta);
        }
    }

    fn check(&self) {
        for one in &self.nodes {
            let mut joiner = node(99);
            let _ = pull(&mut joiner, one);
            assert_eq!(joiner.summary(), one.summary(), "a joiner learns something else");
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
    fn whatever_happens_nodes_that_know_the_same_writes_hold_the_same_records(
        script in prop::collection::vec(any::<Step>(), 0..120),
    ) {
        let mut world = World::of(3);
        for step in script {
            world.step(step);
            world.check();
        }
        for node in 0..3 {
            while !world.queues[node].is_empty() {
                world.store(node);
            }
            let mut fresh = Disk::new();
            write(&mut fresh, world.nodes[node].snapshot());
            // A clock that is further than the disk knows does no harm.
            world.disks[node].insert(b"c".to_vec(), fresh[&b"c"[..]].clone());
            prop_assert_eq!(&world.disks[node], &fresh);
        }
        meet(&mut world.nodes);
        for name in 0..3 {
            let first = desired(&world.nodes[0], name);
            prop_assert!(world.nodes.iter().all(|state| desired(state, name) == first));
        }
    }

    #[test]
    fn bytes_of_any_kind_and_honest_ones_that_were_changed_take_no_knowledge_away(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        part in any::<bool>(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let (state, _) = used();
        let mut sender = node(1);
        for name in 0..if part { 12 } else { 3 } {
            load(&mut sender, 1, name);
            scale(&mut sender, 1, name, 1);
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
                let _ = state.apply(key(1), delta);
                prop_assert!(state.vector().covers_all(&known.known));
                let mut disk = Disk::new();
                write(&mut disk, state.snapshot());
                prop_assert_eq!(restored(&disk).damage, []);
            }
            if let Ok(digest) = decode::<Digest>(bytes) {
                let _ = state.lacks_any_of(&digest);
                let _ = state.delta(&digest, 4_096);
            }
        }
    }
}
