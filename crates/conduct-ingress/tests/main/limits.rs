//! One address cannot use up the ingress.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use conduct_ingress::{Ports, Purpose, WantedPorts};
use hyper::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::client::{get, head, within};
use crate::instance::Instance;
use crate::proxy::{embedded, free_port, settings};
use crate::samples::endpoint;

async fn connect_as_attacker(to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::new(127, 0, 0, 9), 0).into()).unwrap();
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
