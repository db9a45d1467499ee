//! Fuzz targets for the peer protocol: packets, messages and replicated state deltas.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use conduct_model::runtime::Descriptor;
use conduct_model::{
    Digest, NodeKey, Now, RequestId, SortedMap, SpecId, Time, VersionedProject, WallTime,
};
use conduct_node::{
    AccessToken, ArchiveEvent, ClientHandle, Command, Config, Effect, Input, LeasePriority, Load,
    Node, NodeType, Request, Restored, Settled, SettledMember, hostile,
};
use conduct_state::codec::{self, FRAME_BYTES_MAX};
use conduct_state::{ClockReading, Delta, RecordKey, State, WriterId};

use crate::support::{Seeds, Target};

pub(crate) const TARGETS: &[Target] = &[
    Target { name: "packet", run: packet, seeds: packet_seeds },
    Target { name: "messages", run: messages, seeds: message_seeds },
    Target { name: "state-delta", run: state_delta, seeds: delta_seeds },
];

/// Node numbers of the test cluster. The first node receives the fuzz input.
const NODES: [u8; 4] = [1, 2, 3, AGENT];
const AGENT: u8 = 4;
/// Separator between the items of a fuzz input. Length prefixes are not used, because every byte
/// that the fuzzer inserts would invalidate them.
const SEPARATOR: &[u8] = b"\xf7|\xf7";
const ITEMS_MAX: usize = 32;
const TICK_MILLIS: u64 = 100;
/// Number of simulated clock ticks for which the test cluster runs to generate the fuzzer's seed
/// inputs.
const TICKS: u64 = 80;
const TICK_STEPS_MAX: usize = 10_000;
const ARCHIVE_BYTES: u64 = 100;

fn items(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(bytes);
    let items = std::iter::from_fn(move || {
        let bytes = rest?;
        let end = bytes.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
        rest = end.map(|end| &bytes[end + SEPARATOR.len()..]);
        Some(&bytes[..end.unwrap_or(bytes.len())])
    });
    items.take(ITEMS_MAX)
}

fn key(number: u8) -> NodeKey {
    NodeKey::from_digest(Digest::of(&[number]))
}

fn web() -> SpecId {
    SpecId::plain(Digest::of(b"web"))
}

fn now(tick: u64) -> Now {
    let millis = tick * TICK_MILLIS;
    Now { time: Time::from_millis(millis), wall: WallTime::from_millis(1_790_000_000_000 + millis) }
}

fn config(number: u8) -> Config {
    let node_type = if number == AGENT { NodeType::Agent } else { NodeType::Both };
    Config { node_type, ..Config::local(key(number), ([127, 0, 0, number], 9004).into()) }
}

/// Creates a node that is already a member of a running cluster and stores the archive of the test
/// bundle [`web`].
fn member(number: u8) -> Node {
    let members = NODES.map(|number| {
        let Config { key, address, node_type, .. } = config(number);
        SettledMember { key, address, node_type, seed: number.into() }
    });
    let settled = Some(Settled { members: members.to_vec() });
    let restored = Restored { settled, ..Restored::default() };
    let mut node = Node::new(now(0), config(number), number.into(), restored);
    step(&mut node, 0, Input::Start);
    let archives = vec![(web().archive, ARCHIVE_BYTES)];
    step(&mut node, 0, Input::Archive(ArchiveEvent::Inventory { archives }));
    node
}

/// Feeds `input` to the node and returns the packets it sends. Disk writes complete immediately.
fn step(node: &mut Node, tick: u64, input: Input) -> Vec<(NodeKey, Bytes)> {
    let mut inputs = VecDeque::from([input]);
    let mut sent = Vec::new();
    while let Some(input) = inputs.pop_front() {
        let mut effects = Vec::new();
        node.step(now(tick), input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Persist { n, .. } => inputs.push_back(Input::Stored(n)),
                Effect::Datagram { to, bytes } | Effect::Frame { to, bytes } => {
                    assert!(codec::messages(&bytes).is_ok(), "a node sent a malformed packet");
                    sent.push((to, bytes));
                }
                _ => {}
            }
        }
    }
    sent
}

fn frame(sender: u8, bytes: Bytes) -> Input {
    Input::Frame { from: key(sender), is_from_core: sender != AGENT, bytes }
}

/// Records the packets that the first node receives, with their senders: regular traffic while the
/// cluster loads and scales a bundle, then forged packets from malicious members.
fn conversation() -> Vec<(u8, Bytes)> {
    let system = VersionedProject { name: "web".parse().unwrap(), version: "1".parse().unwrap() };
    let descriptor = Arc::new(Descriptor::plain("web", system));
    let load =
        Load { spec: web(), descriptor, archive_bytes: ARCHIVE_BYTES, configuration_bytes: 0 };
    let mut commands = SortedMap::<u64, Command>::from([
        (10, Command::Load(Box::new(load))),
        (20, Command::Scale { spec: web(), scale: 4, affinity: None }),
        (
            30,
            Command::RequestLease {
                name: "address".to_owned(),
                priority: Some(LeasePriority::Normal),
            },
        ),
        (40, Command::ReadQuorum),
        (50, Command::Drain { node: key(3), is_forced: false }),
    ]);

    let mut nodes = NODES.map(member);
    let mut received = Vec::new();
    for tick in 1..=TICKS {
        let mut inputs = VecDeque::from(NODES.map(|number| (number, Input::Timer)));
        if let Some(command) = commands.remove(&tick) {
            let client = ClientHandle(1);
            let id = RequestId::from_u128(tick.into());
            inputs.push_back((2, Input::Request(Request { client, id, command })));
        }
        for _ in 0..TICK_STEPS_MAX {
            let Some((number, input)) = inputs.pop_front() else { break };
            for (to, bytes) in step(&mut nodes[usize::from(number - 1)], tick, input) {
                let to = NODES
                    .into_iter()
                    .find(|node| key(*node) == to)
                    .expect("the recipient is a member");
                received.extend((to == 1).then(|| (number, bytes.clone())));
                inputs.push_back((to, frame(number, bytes)));
            }
        }
    }

    for number in [2, AGENT] {
        let forged = nodes[usize::from(number - 1)].forged_packets(key(1), key(3));
        received.extend(forged.into_iter().map(|bytes| (number, bytes)));
    }
    received
}

fn packet(bytes: &[u8]) {
    let messages = codec::messages(&Bytes::copy_from_slice(bytes)).unwrap_or_default();
    assert!(messages.iter().map(Bytes::len).sum::<usize>() <= FRAME_BYTES_MAX.max(bytes.len()));
}

fn packet_seeds() -> Seeds {
    let mut large = codec::new_packet();
    codec::append_message(&mut large, &"compressed ".repeat(2_000));
    let packets =
        conversation().into_iter().map(|(_, packet)| packet).chain([codec::finish_packet(large)]);
    packets.map(|packet| packet.to_vec()).collect()
}

/// Fuzzes a node's message handling. Each input item is a sender's node number followed by one
/// message. The simulated clock advances by one tick per item.
fn messages(bytes: &[u8]) {
    let mut node = member(1);
    let mut has_heard_core = false;
    for (tick, item) in (1..).zip(items(bytes)) {
        let Some((&sender, message)) = item.split_first() else { continue };
        let Some(packet) = hostile::resealed_packet(message) else { continue };
        has_heard_core |= sender != AGENT;
        step(&mut node, tick, frame(sender, packet));
        step(&mut node, tick, Input::Timer);
    }
    let tokens = node.view().objects.count::<AccessToken>();
    assert!(has_heard_core || tokens == 0, "an agent has created an access token");
}

fn message_seeds() -> Seeds {
    let mut all: Seeds = Vec::new();
    for (sender, packet) in conversation() {
        let messages = codec::messages(&packet).expect("nodes send valid packets");
        all.extend(messages.iter().map(|message| [&[sender][..], &message[..]].concat()));
    }
    let sequences: Seeds = all.chunks(ITEMS_MAX / 2).map(|chunk| chunk.join(SEPARATOR)).collect();
    [all, sequences].concat()
}

fn state(number: u8) -> State {
    State::new(key(number), WriterId::from_u64(number.into()))
}

/// Fuzzes state synchronization by decoding each input item both as a state delta and as a peer's
/// state digest.
fn state_delta(bytes: &[u8]) {
    let mut own = state(1);
    for item in items(bytes) {
        if let Ok((mut delta, _)) = codec::decode_first::<Delta>(item) {
            delta.reseal();
            let _ = own.apply(delta);
        }
        if let Ok((digest, _)) = codec::decode_first::<conduct_state::Digest>(item) {
            let _ = (own.is_behind(&digest), own.delta(&digest, FRAME_BYTES_MAX / 2));
        }
    }

    let disk = own.snapshot().into_iter().filter_map(|(key, value)| Some((key, value?)));
    let restored = State::restore(key(1), own.writer(), disk.collect::<SortedMap<_, _>>(), None);
    assert!(
        restored.damage.is_empty(),
        "a peer corrupted the persisted state: {:?}",
        restored.damage
    );
}

fn delta_seeds() -> Seeds {
    let mut peer = state(2);
    let clock = ClockReading::Own(now(0).wall);
    let _ = peer.load(clock, web(), ()).expect("the state has capacity");
    let object = RecordKey::Object("drain".into(), "node-1".into());
    for value in [1, 2] {
        let _ = peer.set(clock, object.clone(), value).expect("the state has capacity");
    }
    let _ = peer.mark_stored(peer.version());
    let events = codec::encode(&peer.own_writes(0, FRAME_BYTES_MAX).expect("the peer has writes"));

    // A restored state has no recent events, so it sends its records.
    let disk = peer.snapshot().into_iter().filter_map(|(key, value)| Some((key, value?)));
    let next_writer = WriterId::from_u64(20);
    let restored = State::restore(key(2), next_writer, disk.collect::<SortedMap<_, _>>(), None);
    let whole = restored.state.delta(&state(1).digest(), FRAME_BYTES_MAX / 2);
    let whole =
        codec::encode(&whole.expect("the digest is current").expect("the state has records"));
    let digest = codec::encode(&peer.digest());
    vec![[events.clone(), digest, whole.clone()].join(SEPARATOR), events, whole]
}
