//! Real endpoints on loopback.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use conduct_io::tls::{CORE_NAME, certified_key, client_config};
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet, Span};
use conduct_net::{
    Admitted, ArchiveBytes, ArchiveSource, Authority, BoxFuture, CertificateRequest, Config,
    Identity, JoinHandler, LinkState, Net, NetError, NetEvent, RequestHandler, join,
};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const TIME_MAX: Duration = Duration::from_secs(10);

/// Has one archive, in memory.
struct Archive(Vec<u8>);

impl ArchiveSource for Archive {
    fn open(
        &self,
        _: conduct_net::Sender,
        archive: Digest,
        offset: u64,
    ) -> BoxFuture<'_, io::Result<Option<ArchiveBytes>>> {
        let rest = self.0.get(offset as usize..).map(<[u8]>::to_vec);
        let rest = rest.filter(|_| archive == Digest::of(&self.0));
        Box::pin(
            async move { Ok(rest.map(|rest| Box::pin(io::Cursor::new(rest)) as ArchiveBytes)) },
        )
    }
}

/// Responds with the sender and the request.
struct Echo;

impl RequestHandler for Echo {
    fn respond(&self, from: conduct_net::Sender, request: Bytes) -> BoxFuture<'_, Bytes> {
        let response = [from.key.short().as_bytes(), b" sent ", &request].concat();
        Box::pin(async move { Bytes::from(response) })
    }
}

struct Node {
    net: Net,
    key: NodeKey,
    address: SocketAddr,
    events: mpsc::Receiver<NetEvent>,
}

fn localhost() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn config(identity: Identity) -> Config {
    Config {
        bind: localhost(),
        identity,
        other_addresses: SortedMap::new(),
        revoked: SortedSet::new(),
        admitted: Admitted::default(),
        archives: Arc::new(Archive(Vec::new())),
        join_handler: None,
        request_handler: Arc::new(Echo),
        packet_runtime: Handle::current(),
    }
}

fn start(authority: &Authority) -> Node {
    start_with(config(authority.create_node().expect("a node")))
}

fn start_with(config: Config) -> Node {
    let key = config.identity.node();
    let (sender, events) = mpsc::channel(1024);
    let net = Net::open(config, sender).expect("the endpoint opens");
    let address = net.address().expect("it has an address");
    Node { net, key, address, events }
}

impl Node {
    fn keep(&self, peer: &Node) {
        self.net.set_address(peer.key, peer.address);
        self.net.keep(peer.key);
    }

    /// Waits for the first event from which `wanted` makes something.
    async fn wait<T>(&mut self, wanted: impl Fn(&NetEvent) -> Option<T>) -> T {
        let found = async {
            loop {
                let event = self.events.recv().await.expect("the endpoint lives");
                if let Some(found) = wanted(&event) {
                    return found;
                }
            }
        };
        timeout(TIME_MAX, found).await.expect("it happens in time")
    }

    async fn wait_link(&mut self, with: NodeKey, is_wanted: impl Fn(&LinkState) -> bool) {
        self.wait(|event| match event {
            NetEvent::Link { peer, state } if *peer == with && is_wanted(state) => Some(()),
            _ => None,
        })
        .await;
    }

    async fn wait_connected(&mut self, with: NodeKey) {
        self.wait_link(with, |state| matches!(state, LinkState::Connected(_))).await;
    }

    async fn wait_frame(&mut self) -> (NodeKey, Bytes) {
        self.wait(|event| match event {
            NetEvent::Frame { from, bytes } => Some((from.key, bytes.clone())),
            _ => None,
        })
        .await
    }

    async fn wait_datagram(&mut self) -> (NodeKey, Bytes) {
        self.wait(|event| match event {
            NetEvent::Datagram { from, bytes } => Some((from.key, bytes.clone())),
            _ => None,
        })
        .await
    }
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIME_MAX, wait).await.expect("it happens in time");
}

#[tokio::test]
async fn datagrams_and_frames_arrive_under_the_name_of_their_sender() {
    let authority = Authority::create().unwrap();
    let (mut one, mut two) = (start(&authority), start(&authority));
    one.keep(&two);
    one.wait_connected(two.key).await;
    one.net.send_datagram(two.key, Bytes::from(vec![7; 1100]));
    assert_eq!(two.wait_datagram().await, (one.key, Bytes::from(vec![7; 1100])));
    // The link serves both directions.
    two.net.send_frame(one.key, Bytes::from_static(b"back"));
    assert_eq!(one.wait_frame().await, (two.key, Bytes::from_static(b"back")));
}

#[tokio::test]
async fn a_frame_connects_to_the_peer_and_frames_keep_their_order() {
    let authority = Authority::create().unwrap();
    let (one, mut two) = (start(&authority), start(&authority));
    one.net.set_address(two.key, two.address);
    for number in 0..200u8 {
        one.net.send_frame(two.key, Bytes::from(vec![number; 1000]));
    }
    for number in 0..200u8 {
        assert_eq!(two.wait_frame().await.1[0], number);
    }
}

#[tokio::test]
async fn an_address_can_be_dialled_without_knowing_which_node_is_there() {
    let authority = Authority::create().unwrap();
    let (mut one, two) = (start(&authority), start(&authority));
    one.net.dial(two.address);
    one.wait_connected(two.key).await;

    let nobody = "127.0.0.1:1".parse().unwrap();
    one.net.dial(nobody);
    let failed = |event: &NetEvent| match event {
        NetEvent::DialFailed { address } => Some(*address),
        _ => None,
    };
    assert_eq!(one.wait(failed).await, nobody);
}

#[tokio::test]
async fn two_nodes_that_connect_to_each_other_at_once_have_one_link() {
    let authority = Authority::create().unwrap();
    let (mut one, mut two) = (start(&authority), start(&authority));
    one.keep(&two);
    two.keep(&one);
    one.wait_connected(two.key).await;
    two.wait_connected(one.key).await;
    one.net.send_frame(two.key, Bytes::from_static(b"a"));
    two.net.send_frame(one.key, Bytes::from_static(b"b"));
    assert_eq!(two.wait_frame().await.1, "a");
    assert_eq!(one.wait_frame().await.1, "b");
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused() {
    let mut one = start(&Authority::create().unwrap());
    let stranger = start(&Authority::create().unwrap());
    stranger.net.set_address(one.key, one.address);
    let refused = stranger.net.request(one.key, Bytes::from_static(b"hello")).await;
    assert!(matches!(refused, Err(NetError::Unreachable { .. })), "{refused:?}");
    assert!(one.events.try_recv().is_err(), "a stranger caused an event");
}

#[tokio::test]
async fn another_node_at_the_address_of_a_peer_is_refused() {
    let authority = Authority::create().unwrap();
    let (one, two) = (start(&authority), start(&authority));
    let expected = authority.create_node().unwrap().node();
    one.net.set_address(expected, two.address);
    let refused = one.net.fetch(expected, Digest::of(b""), 0).await.err();
    assert!(matches!(refused, Some(NetError::WrongNode { actual, .. }) if actual == two.key));
}

#[tokio::test]
async fn unfinished_handshakes_keep_no_node_out() {
    let authority = Authority::create().unwrap();
    let (mut one, two) = (start(&authority), start(&authority));
    // The first packets of many joiners, who never get an answer.
    let collector = UdpSocket::bind(localhost()).await.unwrap();
    let address = collector.local_addr().unwrap();
    let mut joiners = JoinSet::new();
    for _ in 0..100 {
        joiners
            .spawn(async move { join(localhost(), address, Digest::of(b"any"), b"").await.err() });
    }
    let mut packets = SortedMap::new();
    while packets.len() < 100 {
        let mut packet = vec![0; 2048];
        let (length, from) = collector.recv_from(&mut packet).await.unwrap();
        packet.truncate(length);
        packets.insert(from, packet);
    }
    for packet in packets.values() {
        collector.send_to(packet, two.address).await.unwrap();
    }

    one.net.dial(two.address);
    let is_connected = |event: &NetEvent| match event {
        NetEvent::DialFailed { .. } => Some(false),
        NetEvent::Link { state, .. } => Some(matches!(state, LinkState::Connected(_))),
        _ => None,
    };
    assert!(one.wait(is_connected).await);
}

#[tokio::test]
async fn a_peer_that_closes_is_lost_and_connected_again() {
    let authority = Authority::create().unwrap();
    let (mut one, two) = (start(&authority), start(&authority));
    one.keep(&two);
    one.wait_connected(two.key).await;
    two.net.close().await;
    let is = |wanted| move |state: &LinkState| *state == wanted;
    one.wait_link(two.key, is(LinkState::Lost)).await;
    one.wait_link(two.key, is(LinkState::Connecting)).await;
}

#[tokio::test]
async fn the_last_frames_arrive_before_a_node_closes() {
    let authority = Authority::create().unwrap();
    for _ in 0..10 {
        let (one, mut other) = (start(&authority), start(&authority));
        one.keep(&other);
        other.wait_connected(one.key).await;
        let frame = |number: u32| Bytes::from(number.to_be_bytes().repeat(1_000));
        for number in 0..100 {
            one.net.send_frame(other.key, frame(number));
        }
        one.net.close().await;
        for number in 0..100 {
            assert_eq!(other.wait_frame().await, (one.key, frame(number)));
        }
        other.wait_link(one.key, |state| *state == LinkState::Lost).await;
    }
}

#[tokio::test]
async fn an_archive_is_read_from_any_offset() {
    let authority = Authority::create().unwrap();
    let archive: Vec<u8> = (0..3_000_000u32).map(|number| (number / 7) as u8).collect();
    let one = start(&authority);
    let two = start_with(Config {
        archives: Arc::new(Archive(archive.clone())),
        ..config(authority.create_node().unwrap())
    });
    one.net.set_address(two.key, two.address);
    for offset in [0, 1, 2_999_999, 3_000_000] {
        let digest = Digest::of(&archive);
        let mut reader = one.net.fetch(two.key, digest, offset).await.unwrap();
        let mut read = Vec::new();
        while let Some(bytes) = reader.next().await.unwrap() {
            read.extend_from_slice(&bytes);
        }
        assert!(read == archive[offset as usize..], "from offset {offset}");
    }
    let missing = one.net.fetch(two.key, Digest::of(b"another"), 0).await;
    assert!(matches!(missing, Err(NetError::NoArchive)));
}

/// The peer uses no code of `Net`, so it stays as it is when a later version changes both ends.
#[tokio::test]
async fn frames_archives_and_streams_are_read_from_their_golden_bytes() {
    let authority = Authority::create().unwrap();
    let mut node = start_with(Config {
        archives: Arc::new(Archive(b"archive".to_vec())),
        ..config(authority.create_node().unwrap())
    });
    let (peer, address) = (authority.create_node().unwrap(), node.address);
    let tls = |protocol: &str| {
        let key = certified_key(&[peer.certificates_pem(), peer.key_pem()].concat()).unwrap();
        let mut tls = client_config(authority.digest()).unwrap();
        tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        tls.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        Arc::new(tls)
    };
    let endpoint = quinn::Endpoint::client(localhost()).unwrap();
    let connect = |protocol: &str| {
        let quic = Arc::new(QuicClientConfig::try_from(tls(protocol)).unwrap());
        endpoint.connect_with(quinn::ClientConfig::new(quic), address, CORE_NAME).unwrap()
    };
    let exchanges = async {
        connect("conduct-join/1").await.unwrap();

        let connection = connect("conduct-node/1").await.unwrap();
        let mut frames = connection.open_uni().await.unwrap();
        frames.write_all(b"\0\0\0\x05frame").await.unwrap();
        assert_eq!(node.wait_frame().await.1, "frame");

        let connection = connect("conduct-archive/1").await.unwrap();
        for (content, response) in [("archive", "\x01chive"), ("another", "\0")] {
            let (mut send, mut receive) = connection.open_bi().await.unwrap();
            send.write_all(Digest::of(content.as_bytes()).as_bytes()).await.unwrap();
            send.write_all(b"\0\0\0\0\0\0\0\x02").await.unwrap();
            assert_eq!(receive.read_to_end(64).await.unwrap(), response.as_bytes());
        }

        let socket = TcpStream::connect(address).await.unwrap();
        let connector = TlsConnector::from(tls("conduct-stream/1"));
        let mut stream = connector.connect(CORE_NAME.try_into().unwrap(), socket).await.unwrap();
        stream.write_all(b"\0\0\0\x07request").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 0);
        assert_eq!(node.net.accept_stream().await.unwrap().request, "request");
    };
    timeout(TIME_MAX, Box::pin(exchanges)).await.expect("it happens in time");
}

#[tokio::test]
async fn a_request_is_answered_with_or_without_an_open_connection() {
    let authority = Authority::create().unwrap();
    let (mut one, two) = (start(&authority), start(&authority));
    one.net.set_address(two.key, two.address);
    let request = Bytes::from_static(b"this");
    let expected = format!("{} sent this", one.key.short());
    let response = one.net.request(two.key, request.clone()).await;
    assert_eq!(response.unwrap(), expected);
    one.net.keep(two.key);
    one.wait_connected(two.key).await;
    let response = one.net.request(two.key, request.clone()).await;
    assert_eq!(response.unwrap(), expected);
    let nobody = authority.create_node().unwrap().node();
    let response = one.net.request(nobody, request).await;
    assert!(matches!(response, Err(NetError::UnknownAddress(key)) if key == nobody));
}

#[tokio::test]
async fn a_cut_drops_packets_until_it_is_healed() {
    let authority = Authority::create().unwrap();
    let (mut one, mut two) = (start(&authority), start(&authority));
    one.keep(&two);
    one.wait_connected(two.key).await;
    two.wait_connected(one.key).await;
    one.net.cut(SortedSet::from([two.address]));
    one.net.send_datagram(two.key, Bytes::from_static(b"dropped"));
    assert!(!one.net.is_port_closed(two.key).await);
    wait_until(async || one.net.packets_cut() > 0).await;
    one.net.cut(SortedSet::new());
    one.net.send_datagram(two.key, Bytes::from_static(b"received"));
    // QUIC never repeats a datagram.
    assert_eq!(two.wait_datagram().await.1, "received");
}

#[tokio::test]
async fn a_connection_keeps_trying_during_a_long_cut_so_that_it_works_as_soon_as_that_ends() {
    let authority = Authority::create().unwrap();
    let (mut one, mut two) = (start(&authority), start(&authority));
    one.keep(&two);
    one.wait_connected(two.key).await;
    two.wait_connected(one.key).await;
    two.net.cut(SortedSet::from([one.address]));
    // More than QUIC sends without an answer.
    one.net.send_frame(two.key, Bytes::from(vec![7; 100_000]));
    let mut rounds_with_packets = 0;
    for _ in 0..16 {
        let before = two.net.packets_cut();
        one.net.send_datagram(two.key, Bytes::from_static(b"probe"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        rounds_with_packets += u32::from(two.net.packets_cut() > before);
    }
    // QUIC by itself doubles its pauses, and sends in five of these rounds.
    assert!(rounds_with_packets >= 8, "{rounds_with_packets}");
    two.net.cut(SortedSet::new());
    one.net.send_datagram(two.key, Bytes::from_static(b"probe"));
    assert_eq!(two.wait_frame().await.1.len(), 100_000);
}

#[tokio::test]
async fn the_port_of_a_daemon_that_has_ended_is_closed() {
    let authority = Authority::create().unwrap();
    let (one, two) = (start(&authority), start(&authority));
    one.net.set_address(two.key, two.address);
    assert!(!one.net.is_port_closed(two.key).await);
    two.net.close().await;
    let key = two.key;
    drop(two);
    wait_until(async || one.net.is_port_closed(key).await).await;
}

impl JoinHandler for Echo {
    fn respond(&self, _: SocketAddr, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async { request })
    }
}

#[tokio::test]
async fn a_joiner_talks_only_to_a_core_node_of_its_cluster() {
    let authority = Authority::create().unwrap();
    let handling = |identity| Config { join_handler: Some(Arc::new(Echo)), ..config(identity) };
    let core = start_with(handling(authority.create_node().unwrap()));
    let agent = start_with(handling(authority.create_node_named(&[]).unwrap()));
    let ask = |node: &Node, cluster| join(localhost(), node.address, cluster, b"secret");
    assert_eq!(ask(&core, authority.digest()).await.unwrap(), b"secret");
    let refused = ask(&core, Digest::of(b"another cluster")).await;
    assert!(matches!(refused, Err(NetError::OtherCluster { .. })));
    assert!(ask(&agent, authority.digest()).await.is_err());
}

#[tokio::test]
async fn a_certificate_of_an_exposed_or_replaced_authority_counts_only_for_an_admitted_key() {
    let old = Authority::create().unwrap();
    let (own, agent) = (old.create_node().unwrap(), old.create_node_named(&[]).unwrap());
    let (member, known, mut minted) = (start_with(config(own.clone())), start(&old), start(&old));
    let promoted = old.renew(&agent, &own.names()).unwrap();
    let promoted = start_with(config(promoted));
    let is_served = async |client: &Node| {
        client.net.set_address(member.key, member.address);
        let answer = client.net.request(member.key, Bytes::new()).await;
        let stream = client.net.open_stream(member.key, Bytes::new()).await;
        assert_eq!(answer.is_ok(), stream.is_ok());
        answer.is_ok()
    };
    minted.keep(&member);
    minted.wait_connected(member.key).await;
    assert!(is_served(&minted).await);

    let nodes = SortedMap::from([(known.key, true), (agent.node(), false)]);
    member.net.set_admitted(Admitted { nodes: nodes.clone(), is_closed: true });
    minted.wait_link(member.key, |state| *state == LinkState::Lost).await;
    assert!(is_served(&known).await && !is_served(&minted).await && !is_served(&promoted).await);

    let new = old.create_successor().unwrap();
    member.net.use_certificate(&new.renew(&own, &own.names()).unwrap()).unwrap();
    member.net.set_admitted(Admitted { nodes, is_closed: false });
    assert!(is_served(&known).await && is_served(&start(&new)).await);
    assert!(!is_served(&minted).await && !is_served(&promoted).await);
}

async fn wait_for_end(identity: &Identity) {
    let end = Duration::from_millis(identity.validity().end().as_millis());
    while let Some(left) = end.checked_sub(UNIX_EPOCH.elapsed().expect("it is later than 1970")) {
        tokio::time::sleep(left + Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_certificate_that_has_ended_is_replaced_without_closing_connections() {
    let authority = Authority::create().unwrap().with_node_life(Span::secs(3));
    let short = authority.create_node().unwrap();
    let authority = authority.with_node_life(Span::secs(600));
    let (one, mut two) = (start_with(config(short.clone())), start(&authority));
    two.keep(&one);
    two.wait_connected(one.key).await;
    wait_for_end(&short).await;

    let mut late = start(&authority);
    late.net.dial(one.address);
    late.wait(|event| matches!(event, NetEvent::DialFailed { .. }).then_some(())).await;
    let renewed = authority.renew(&short, &short.names()).unwrap();
    one.net.use_certificate(&renewed).unwrap();
    late.net.dial(one.address);
    late.wait_connected(one.key).await;

    // Nothing has happened to the connection that was open before.
    one.net.send_datagram(two.key, Bytes::from_static(b"still here"));
    let next = two.events.recv().await;
    assert!(matches!(next, Some(NetEvent::Datagram { bytes, .. }) if bytes == "still here"));
}

#[tokio::test]
async fn an_error_names_the_port_that_is_taken() {
    let authority = Authority::create().unwrap();
    let one = start(&authority);
    let taken = Config { bind: one.address, ..config(authority.create_node().unwrap()) };
    let error = Net::open(taken, mpsc::channel(1).0).err().unwrap();
    let expected = format!("could not open udp {}", one.address);
    assert_eq!(error.to_string(), expected);
}

#[tokio::test]
async fn a_revoked_node_loses_its_connection_and_gets_no_new_one_in_either_direction() {
    let authority = Authority::create().unwrap();
    let (mut member, mut removed) = (start(&authority), start(&authority));
    removed.keep(&member);
    member.wait_connected(removed.key).await;
    let archive = Digest::of(b"");
    assert!(removed.net.request(member.key, Bytes::new()).await.is_ok());
    assert!(removed.net.fetch(member.key, archive, 0).await.is_ok());

    member.net.set_revoked([removed.key].into());
    member.wait_link(removed.key, |state| *state == LinkState::Lost).await;
    removed.wait(|event| matches!(event, NetEvent::Revoked).then_some(())).await;
    assert!(removed.net.request(member.key, Bytes::new()).await.is_err());
    assert!(removed.net.fetch(member.key, archive, 0).await.is_err());
    let outgoing = member.net.request(removed.key, Bytes::new()).await;
    assert!(matches!(outgoing, Err(NetError::Revoked(_))), "{outgoing:?}");
    assert!(member.events.try_recv().is_err(), "the member has accepted a connection");
}

#[tokio::test]
async fn a_stream_carries_its_request_and_closes_each_direction_by_itself() {
    let authority = Authority::create().unwrap();
    let (a, b) = (start(&authority), start(&authority));
    a.net.set_address(b.key, b.address);
    let mut opened = a.net.open_stream(b.key, "hello".into()).await.unwrap();
    let mut incoming = b.net.accept_stream().await.unwrap();
    assert_eq!((incoming.from.key, &incoming.request[..]), (a.key, &b"hello"[..]));
    for text in ["there", "back"] {
        opened.write_all(text.as_bytes()).await.unwrap();
        opened.shutdown().await.unwrap();
        let mut received = String::new();
        incoming.stream.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, text);
        std::mem::swap(&mut opened, &mut incoming.stream);
    }
}

#[tokio::test]
async fn strangers_and_nodes_that_are_revoked_or_cut_off_have_no_streams() {
    let authority = Authority::create().unwrap();
    let (server, revoked, cut) = (start(&authority), start(&authority), start(&authority));
    let stranger = start(&Authority::create().unwrap());
    let open = async |client: &Node, key| {
        client.net.set_address(key, server.address);
        server.net.set_address(client.key, client.address);
        client.net.open_stream(key, Bytes::new()).await
    };
    assert!(matches!(open(&cut, revoked.key).await, Err(NetError::WrongNode { .. })));
    let streams =
        [open(&revoked, server.key).await.unwrap(), open(&cut, server.key).await.unwrap()];
    server.net.set_revoked(SortedSet::from([revoked.key]));
    server.net.cut(SortedSet::from([cut.address]));
    for _ in &streams {
        let mut incoming = server.net.accept_stream().await.unwrap();
        assert!(timeout(TIME_MAX, incoming.stream.read_u8()).await.unwrap().is_err());
    }
    for client in [&stranger, &revoked, &cut] {
        assert!(open(client, server.key).await.is_err());
    }
}

/// A gateway that lets a node talk to `outside`, and lets in nobody else.
async fn masquerade(inside: SocketAddr, outside: SocketAddr) -> SocketAddr {
    let socket = UdpSocket::bind(localhost()).await.expect("a free port");
    let address = socket.local_addr().expect("it is bound");
    tokio::spawn(async move {
        let mut packet = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut packet).await {
            if let Some((_, to)) =
                [(inside, outside), (outside, inside)].iter().find(|it| it.0 == from)
            {
                socket.send_to(&packet[..length], to).await.expect("it is sent");
            }
        }
    });
    address
}

#[tokio::test]
async fn nodes_without_a_path_talk_through_a_core_node_until_they_have_one() {
    let authority = Authority::create().unwrap();
    let archive: Vec<u8> = (0..300_000u32).map(|number| (number / 7) as u8).collect();
    let core = CertificateRequest::new().unwrap();
    let certificates = authority.sign(core.der(), &[CORE_NAME.to_owned()]).unwrap();
    let (mut relay, mut one) =
        (start_with(config(core.complete(&certificates).unwrap())), start(&authority));
    let mut two = start_with(Config {
        archives: Arc::new(Archive(archive.clone())),
        ..config(authority.create_node().unwrap())
    });
    let silent = UdpSocket::bind(localhost()).await.unwrap();
    for (node, other) in [(&one, &two), (&two, &one)] {
        node.net.set_address(other.key, silent.local_addr().unwrap());
        node.net.set_address(relay.key, masquerade(node.address, relay.address).await);
        node.net.keep(relay.key);
        relay.wait_connected(node.key).await;
    }
    one.net.keep(two.key);
    let gateway = LinkState::Connected(relay.net.address_of(two.key).unwrap());
    one.wait_link(two.key, |it| *it == gateway).await;
    two.wait_connected(one.key).await;
    two.net.send_frame(one.key, "frame".into());
    assert_eq!(one.wait_frame().await, (two.key, "frame".into()));
    let mut reader = one.net.fetch(two.key, Digest::of(&archive), 0).await.unwrap();
    let mut read = Vec::new();
    while let Some(bytes) = reader.next().await.unwrap() {
        read.extend_from_slice(&bytes);
    }
    assert!(read == archive);
    for from in [&one, &relay] {
        let mut opened = from.net.open_stream(two.key, Bytes::new()).await.unwrap();
        opened.write_all(&archive).await.unwrap();
        opened.shutdown().await.unwrap();
        drop(opened);
        let (mut incoming, mut read) = (two.net.accept_stream().await.unwrap(), Vec::new());
        incoming.stream.read_to_end(&mut read).await.unwrap();
        assert!(incoming.from.key == from.key && read == archive);
    }

    one.net.set_address(two.key, two.address);
    let direct = LinkState::Connected(two.address);
    timeout(TIME_MAX * 3, async {
        while !matches!(one.events.recv().await, Some(NetEvent::Link { state, .. }) if state == direct) {}
    })
    .await
    .expect("the direct path is found");
    two.wait_link(one.key, |it| *it == LinkState::Connected(one.address)).await;
    assert_eq!(two.net.other_addresses().borrow().get(&one.key), Some(&one.address));
}
