//! Single-node tests with an instant in-memory disk and handcrafted packets. Multi-node behavior is
//! tested in the simulator.

use std::sync::Arc;

use bytes::Bytes;
use conduct_model::runtime::{Descriptor, Exit, ExitStatus, RuntimeEvent};
use conduct_model::{
    Digest, InstanceId, NodeKey, Now, RequestId, SortedMap, SpecId, Time, VersionedProject,
    WallTime,
};
use conduct_state::codec::{PACKET_FORMAT, append_message, finish_packet, new_packet};
use conduct_state::{
    ClockReading, Draft, NodeRecordKind, Rank, RecordKey, State, WriteId, WriterId, Written,
};
use proptest::collection::vec;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use crate::cluster::{ListedInstance, LoadedSpec};
use crate::hostile::forged_instance;
use crate::messages::Message;
use crate::persistence::{Entry, RequestRecord, to_disk};
use crate::{
    ArchiveEvent, ClientHandle, Command, CommandRejection, Config, Effect, GoneReason, Input,
    LinkEvent, Load, Node, NodeType, Object, Reply, Request, Restored, Settled, SettledMember,
};

mod formats;
mod instances;
mod leases;
mod versions;

struct Driver {
    node: Node,
    millis: u64,
    events: Vec<&'static str>,
    replies: Vec<Reply>,
    disk: SortedMap<Bytes, Bytes>,
}

fn key(n: u8) -> NodeKey {
    NodeKey::from_digest(Digest::of(&[n]))
}

fn config(n: u8) -> Config {
    Config::local(key(n), ([127, 0, 0, n], 9004).into())
}

fn descriptor(name: &str) -> Arc<Descriptor> {
    let project = VersionedProject {
        name: name.parse().expect("a name"),
        version: "1".parse().expect("a version"),
    };
    Arc::new(Descriptor::plain(name, project))
}

impl Driver {
    fn start(restored: Restored) -> Driver {
        Driver::from_node(Node::new(Driver::now(0), config(1), 7, restored))
    }

    fn from_node(node: Node) -> Driver {
        let mut driver = Driver {
            node,
            millis: 0,
            events: Vec::new(),
            replies: Vec::new(),
            disk: SortedMap::new(),
        };
        driver.step(Input::Start);
        driver
    }

    /// Starts a single-node cluster.
    fn single_node() -> Driver {
        Driver::start(Restored::default())
    }

    /// Starts a node as a member of a three-node cluster.
    fn member() -> Driver {
        let members = [1, 2, 3].map(|n| SettledMember {
            key: key(n),
            address: config(n).address,
            node_type: NodeType::Both,
            seed: 7,
        });
        let members = members.to_vec();
        Driver::start(Restored { settled: Some(Settled { members }), ..Restored::default() })
    }

    fn now(millis: u64) -> Now {
        Now {
            time: Time::from_millis(millis),
            wall: WallTime::from_millis(1_790_000_000_000 + millis),
        }
    }

    fn step(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            self.millis += 1;
            let mut effects = Vec::new();
            let now = Driver::now(self.millis);
            self.node.step(now, input, &mut effects);

            for effect in effects {
                match effect {
                    Effect::Persist { n, writes } => {
                        for write in writes {
                            match write.value {
                                Some(value) => self.disk.insert(write.key, value),
                                None => self.disk.remove(&write.key),
                            };
                        }
                        inputs.push(Input::Stored(n));
                    }
                    Effect::Publish(event) => self.events.push(event.kind.name()),
                    Effect::Reply { reply, .. } => self.replies.push(reply),
                    _ => {}
                }
            }
        }
    }

    fn receive(&mut self, from: NodeKey, bytes: Bytes) {
        self.step(Input::Frame { from, is_from_core: true, bytes });
    }

    /// Sends a command and returns the immediate reply, if any.
    fn request(&mut self, id: u128, command: Command) -> Option<Reply> {
        self.replies.clear();
        self.step(Input::Request(Request {
            client: ClientHandle(1),
            id: RequestId::from_u128(id),
            command,
        }));
        self.replies.pop()
    }
}

fn packet(message: &impl Serialize) -> Bytes {
    let mut packet = new_packet();
    append_message(&mut packet, message);
    finish_packet(packet)
}

/// Builds a gossip packet that contains all local writes in `state`.
fn gossip(state: &mut State, last: &Written) -> Bytes {
    let _ = state.mark_stored(last.id.version);
    let delta = state.own_writes(0, 10_000).expect("the state has local writes");
    packet(&Message::Gossip(delta))
}

#[test]
fn requests_evicted_at_startup_are_deleted_from_the_disk() {
    let [expired, recent] = [1, Driver::now(0).wall.as_millis()].map(|at| {
        let record = RequestRecord {
            at: WallTime::from_millis(at),
            description: "drain".to_owned(),
            spec: None,
            write: WriteId::new(WriterId::from_u64(1), at),
            acknowledged: Some(1),
        };
        (Entry::Request(RequestId::from_u128(at.into())).key(), to_disk(&record))
    });
    let restored =
        Restored { records: vec![expired.clone(), recent.clone()], ..Restored::default() };

    let mut driver = Driver {
        node: Node::new(Driver::now(0), config(1), 7, restored),
        disk: [expired.clone(), recent.clone()].into(),
        ..Driver::single_node()
    };
    driver.step(Input::Start);

    assert!(driver.disk.contains_key(&recent.0) && !driver.disk.contains_key(&expired.0));
}

#[test]
fn a_load_retried_after_a_client_upgrade_is_deduplicated() {
    let mut driver = Driver::single_node();
    let spec = SpecId::plain(Digest::of(b"web"));
    driver.step(Input::Archive(ArchiveEvent::Verified { digest: spec.archive, bytes: 100 }));
    let load = |descriptor| {
        Command::Load(Box::new(Load {
            spec,
            descriptor,
            archive_bytes: 100,
            configuration_bytes: 0,
        }))
    };

    let acknowledged = Some(Reply::Acknowledged { durability: 1 });
    assert_eq!(driver.request(5, load(descriptor("web"))), acknowledged);

    // Another version may parse more or fewer fields from the same archive.
    let mut other = Descriptor::clone(&descriptor("web"));
    other.annotations.insert("team".to_owned(), conduct_model::Annotation::Null);
    assert_eq!(driver.request(5, load(Arc::new(other))), acknowledged);
    assert_eq!(driver.node.state().loads(spec).len(), 1);

    let unload = Command::Unload { spec };
    let reused = Some(Reply::Rejected(CommandRejection::RequestIdReused));
    assert_eq!(driver.request(5, unload), reused);
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Token {
    role: String,
}

impl Object for Token {
    const KIND: &'static str = "token";
}

#[test]
fn a_new_object_kind_can_be_set_read_and_deleted_generically() {
    let mut driver = Driver::single_node();
    let acknowledged = Some(Reply::Acknowledged { durability: 1 });
    let token = |role: &str| Token { role: role.to_owned() };

    assert_eq!(driver.request(1, Command::set("ci", &token("deploy"))), acknowledged);
    assert_eq!(driver.request(2, Command::set("ci", &token("view"))), acknowledged);
    let objects = driver.node.view().objects;
    assert_eq!(objects.get("ci"), Some(token("view")));
    assert_eq!(objects.iter::<Token>().collect::<Vec<_>>(), [("ci", token("view"))]);

    let records = driver.node.state().len();
    assert_eq!(driver.request(3, Command::delete::<Token>("ci")), acknowledged);
    assert_eq!(driver.node.view().objects.get::<Token>("ci"), None);
    assert_eq!(driver.node.state().len(), records - 1, "no tombstone remains");
}

#[test]
fn an_unreadable_record_is_kept_and_reported() {
    let mut driver = Driver::member();
    let mut newer_state = State::new(key(2), WriterId::from_u64(99));
    let clock = ClockReading::Own(Driver::now(0).wall);
    let web = SpecId::plain(Digest::of(b"web"));

    let loaded = newer_state.load(clock, web, [0xff_u8; 20]).expect("the state is not full");
    driver.receive(key(2), gossip(&mut newer_state, &loaded));

    assert!(driver.events.contains(&"unreadable"), "{:?}", driver.events);
    assert!(driver.node.state().get(&RecordKey::Spec(web)).is_some(), "the record is kept");
}

#[test]
fn a_record_of_an_unknown_kind_is_kept() {
    let mut driver = Driver::member();
    let mut newer_state = State::new(key(2), WriterId::from_u64(99));
    let rollout = RecordKey::Unknown(b"\xf0rollout"[..].into());
    let draft = Draft::new(rollout.clone(), Rank::Counted(1, 1), "canary".to_owned());
    let written = newer_state.put(draft).expect("the state is not full");

    driver.receive(key(2), gossip(&mut newer_state, &written));
    assert!(driver.node.state().get(&rollout).is_some());
    assert!(!driver.events.contains(&"unreadable"));
}

#[test]
fn unknown_packet_formats_and_messages_are_reported() {
    let mut driver = Driver::member();
    let mut other = packet(&7_u8).to_vec();
    other[0] = PACKET_FORMAT + 1;

    for _ in 0..2 {
        driver.receive(key(2), packet(&(200_u8, "of the future")));
    }
    assert_eq!(driver.events.iter().filter(|name| **name == "unknownMessage").count(), 1);
    assert!(!driver.events.contains(&"unknownVersion"));

    driver.receive(key(2), other.into());
    assert!(driver.events.contains(&"unknownVersion"));
}

#[test]
fn writes_from_non_members_are_ignored() {
    let mut driver = Driver::member();
    let mut forged = State::new(key(9), WriterId::from_u64(99));
    let web = SpecId::plain(Digest::of(b"forged"));
    let clock = ClockReading::Own(Driver::now(0).wall);
    let written = forged.load(clock, web, ()).expect("the state is not full");

    driver.receive(key(9), gossip(&mut forged, &written));
    assert!(driver.node.state().loads(web).is_empty());
}

#[test]
fn announced_exits_expire_unless_they_are_repeated() {
    let mut driver = Driver::member();
    let listed = forged_instance(InstanceId::from_u128(1), SpecId::plain(Digest::of(b"web")));
    let announcement = packet(&Message::Exited(key(2), [(listed.id(), listed.started_at)].into()));
    let page =
        RecordKey::Node(key(2), NodeRecordKind::Instances(ListedInstance::page(listed.id())));
    let mut peer_state = State::new(key(2), WriterId::from_u64(99));
    let written = peer_state.put(Draft::new(page, Rank::Counted(1, 1), vec![listed]));
    driver.receive(key(2), gossip(&mut peer_state, &written.expect("the state is not full")));
    let is_ready = |driver: &Driver| {
        driver.node.shared.cluster.instances_on(&key(2)).any(ListedInstance::is_ready)
    };
    assert!(is_ready(&driver));

    for _ in 0..3 {
        driver.receive(key(2), announcement.clone());
        driver.millis += 6_000;
        driver.step(Input::Stored(0));
        assert!(!is_ready(&driver));
    }

    driver.millis += 6_000;
    driver.step(Input::Stored(0));
    assert!(is_ready(&driver));
}

/// Generates arbitrary packets, some with valid framing so that they get past the initial checks.
fn packets() -> impl Strategy<Value = Vec<u8>> {
    let messages = vec((0..14_u8, vec(any::<u8>(), 0..120)), 0..4).prop_map(|messages| {
        let mut packet = new_packet();
        for message in messages {
            append_message(&mut packet, &message);
        }
        finish_packet(packet).to_vec()
    });
    prop_oneof![vec(any::<u8>(), 0..200), messages]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_crash_a_node(packets in vec((packets(), 2..5_u8), 1..30)) {
        let mut driver = Driver::member();
        for (bytes, from) in packets {
            driver.receive(key(from), bytes.into());
        }
        driver.step(Input::Timer);
    }

    #[test]
    fn unexpected_events_never_crash_a_node(
        picks in vec((0..8_u8, any::<u64>(), 2..5_u8), 1..40),
    ) {
        let mut driver = Driver::member();
        for (pick, bytes, peer) in picks {
            let instance = InstanceId::from_u128(u128::from(bytes % 4));
            let digest = Digest::of(&[bytes as u8 % 4]);
            let exit = Exit::observed(ExitStatus::Unknown, WallTime::default());
            let peer = key(peer);
            driver.step(match pick {
                0 => Input::Stored(bytes),
                1 => Input::Runtime(RuntimeEvent::Prepared { instance }),
                2 => Input::Runtime(RuntimeEvent::Started { instance }),
                3 => Input::Runtime(RuntimeEvent::Ended { instance, exit }),
                4 => Input::Archive(ArchiveEvent::Verified { digest, bytes }),
                5 => Input::Archive(ArchiveEvent::Gone { digest, reason: GoneReason::Lost }),
                6 => Input::Link { peer, event: LinkEvent::Lost },
                _ => Input::Link { peer, event: LinkEvent::PortClosed },
            });
        }
        driver.step(Input::Timer);
    }
}
