//! One address cannot use up the ingress.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use conduct_ingress::{Ports, Purpose, WantedPorts};
use hyper::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::client::{PATIENCE, get, head, within};
use crate::instance::Instance;
use crate::proxy::{embedded, free_port, settings};
use crate::samples::endpoint;

async fn connect_as_attacker(to: SocketAddr) -> TcpStream {
    connect_from(9, to).await
}

async fn connect_from(host: u8, to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

#[tokio::test]
async fn an_address_loses_its_surplus_of_connections_and_of_slow_requests_and_others_are_served() {
    let shop = Instance::start("shop").await;
    for (beginning, kept) in [
        ("", 6),
        ("GET / HTTP/1.1\r\n", 2),
        ("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n1", 2),
    ] {
        let mut settings = settings();
        let limits = &mut settings.limits;
        (limits.connections_max, limits.per_address_max, limits.slow_per_address_max) = (8, 6, 2);
        (limits.slow_time, limits.head_time_max) =
            (Duration::from_millis(100), Duration::from_secs(600));
        let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings).await;
        let mut open = JoinSet::new();
        for _ in 0..20 {
            let mut socket = connect_as_attacker(ingress.http).await;
            // It may be cut off at any moment.
            let _ = socket.write_all(beginning.as_bytes()).await;
            open.spawn(async move { drop(socket.read_u8().await) });
        }
        while open.len() > kept {
            within(open.join_next()).await;
        }
        assert_eq!(get(ingress.http, "/").await.status, 200);
        assert!(open.try_join_next().is_none(), "{beginning:?}");
    }
}

#[tokio::test]
async fn a_flood_of_requests_that_are_reset_ends_its_connection() {
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings()).await;
    let (mut client, connection) =
        h2::client::handshake(connect_as_attacker(ingress.http).await).await.unwrap();
    let connection = tokio::spawn(connection);
    for sent in 0.. {
        assert!(sent < 2000, "the connection is still open");
        let request = Request::get("http://a/long").body(()).unwrap();
        let Ok(ready) = client.ready().await else { break };
        client = ready;
        let Ok((_, mut stream)) = client.send_request(request, true) else { break };
        tokio::time::sleep(Duration::from_millis(1)).await;
        stream.send_reset(h2::Reason::CANCEL);
    }
    let ended = within(connection).await.unwrap().unwrap_err();
    assert!(ended.is_io() || ended.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM), "{ended}");
    assert!(shop.seen().len() < 600);
}

#[tokio::test]
async fn a_public_port_serves_only_domains_at_an_address_that_is_not_the_nodes_own() {
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings()).await;
    let (at, mut ports) = (free_port(), Ports::default());
    let sockets = [(at, Purpose::Http { https_port: 443, is_public: true })].into();
    ports.follow(&WantedPorts { sockets, ..WantedPorts::default() });
    ingress.ingress.set_ports(ports);
    assert_eq!(get(at, "/").await.status, 404);
}

#[tokio::test]
async fn a_caller_of_an_address_that_moves_is_neither_accepted_nor_refused() {
    // New kernels let only root filter a TCP socket.
    if !conduct_tests::tools::have_root() {
        return;
    }
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings()).await;
    let (at, mut ports) = (free_port(), Ports::default());
    let sockets = [(at, Purpose::Http { https_port: 443, is_public: false })].into();
    let other = "2001:db8::1".parse().unwrap();
    let mut wanted = WantedPorts { sockets, leaving: [other].into(), ..WantedPorts::default() };
    ports.follow(&wanted);
    ingress.ingress.set_ports(ports.clone());
    let mut earlier = within(TcpStream::connect(at)).await.unwrap();
    wanted.leaving.insert(at.ip());
    ports.follow(&wanted);
    let mut later = Box::pin(get(at, "/"));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut later).await.is_err());
    earlier.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    assert!(within(head(&mut earlier)).await.starts_with("HTTP/1.1 200"));
    wanted.leaving.clear();
    ports.follow(&wanted);
    assert_eq!(later.await.status, 200);
}

async fn open_websocket(host: u8, to: SocketAddr) -> TcpStream {
    let mut socket = connect_from(host, to).await;
    let request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    socket.write_all(request).await.unwrap();
    assert!(within(head(&mut socket)).await.starts_with("HTTP/1.1 101"));
    socket
}

async fn assert_echoes(websocket: &mut TcpStream) {
    websocket.write_u8(b'a').await.unwrap();
    assert_eq!(within(websocket.read_u8()).await.unwrap(), b'A');
}

#[tokio::test]
async fn two_addresses_cannot_hold_all_connections() {
    let shop = Instance::start("shop").await;
    let mut settings = settings();
    settings.limits.connections_max = 41;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings).await;
    let mut held = Vec::new();
    for host in [8, 9].repeat(20) {
        held.push(open_websocket(host, ingress.http).await);
    }
    let mut bystander = open_websocket(2, ingress.http).await;

    assert_eq!(get(ingress.http, "/").await.status, 200);
    assert_echoes(&mut bystander).await;
}

#[tokio::test]
async fn an_expensive_expression_matches_short_paths_and_rejects_only_its_own_long_ones() {
    let instance = Instance::start("any").await;
    let endpoints = [
        endpoint(
            "shop",
            &["path-regex=^/shop/(.*)(?:(.)(.?)(.?)){1200}$", "path-regex=^/shop/a"],
            &[instance.at],
        ),
        endpoint("blog", &["path-regex=^/blog/(.*)"], &[instance.at]),
    ];
    let ingress = embedded(&endpoints, settings()).await;

    let long = "a".repeat(30_000);
    assert_eq!(get(ingress.http, &format!("/shop/{long}")).await.status, 414);
    assert_eq!(get(ingress.http, &format!("/blog/{long}")).await.status, 200);
    assert_eq!(get(ingress.http, "/shop/a").await.status, 200);
}

fn http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload]
        .concat()
}

#[tokio::test]
async fn clients_that_hoard_memory_are_evicted_and_the_websockets_of_a_load_balancer_are_not() {
    const ATTACKERS: u8 = 40;
    let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &http2_frame(4, 0, 0, &[])].concat();
    let post = |flags| http2_frame(1, flags, 1, b"\x83\x86\x01\x01a\x04\x05/wait");
    let body = http2_frame(0, 0, 1, &[0; 16_000]).repeat(3);
    // The probes below become the payload of this frame.
    let unfinished = |kind| http2_frame(kind, 0, 1, &[0; 2000])[..9].to_vec();
    let attacks = [
        ("partial head", format!("GET / HTTP/1.1\r\na: {}", "a".repeat(30_000)).into_bytes()),
        ("unread response", b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n".to_vec()),
        ("partial header block", [preface.clone(), post(0), unfinished(9)].concat()),
        ("unread request body", [preface, post(4), body, unfinished(0)].concat()),
    ];
    let shop = Instance::start("shop").await;
    let mut awaited = endpoint("wait", &["path-beg=/wait"], &[]);
    (awaited.is_wanted, awaited.is_awaited) = (true, true);
    let endpoints = [endpoint("shop", &["path-beg=/"], &[shop.at]), awaited];

    for (name, attack) in &attacks {
        // One address reaches its own limit before the total one.
        for (addresses, budget_mib) in [(1, 4), (ATTACKERS, 2)] {
            let mut settings = settings();
            settings.limits.memory_bytes_max = budget_mib << 20;
            settings.limits.head_time_max = Duration::from_secs(600);
            let ingress = embedded(&endpoints, settings).await;
            let mut websockets = Vec::new();
            for _ in 0..50 {
                websockets.push(open_websocket(2, ingress.http).await);
            }

            let mut attackers = Vec::new();
            for number in 0..ATTACKERS {
                let mut socket = connect_from(10 + number % addresses, ingress.http).await;
                socket.write_all(attack).await.unwrap();
                attackers.push(socket);
            }
            // Reading would relieve the ingress, so a write detects the closed connection.
            let is_closed = |socket: &&TcpStream| socket.try_write(b"a").is_err();
            let evictions = async {
                while attackers.iter().filter(is_closed).count() < 5 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            let evicted = tokio::time::timeout(PATIENCE, evictions).await;
            assert!(evicted.is_ok(), "{name} from {addresses} addresses");

            assert_eq!(get(ingress.http, "/").await.status, 200, "{name}");
            for websocket in &mut websockets {
                assert_echoes(websocket).await;
            }
        }
    }
}
