//! The options of routes.

use std::convert::Infallible;
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use conduct_routing::ExposedEndpoint;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::sign::SingleCertAndKey;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::client::{ask, connect, get, raw, within};
use crate::instance::Instance;
use crate::proxy::{Embedded, embedded, free_port, settings};
use crate::samples::endpoint;
use crate::tls::{certificate, get_securely};

fn with_options(rules: &[(&str, Value)], instances: &[SocketAddr]) -> ExposedEndpoint {
    let mut shop = endpoint("shop", &rules.iter().map(|it| it.0).collect::<Vec<_>>(), instances);
    for (rule, (_, options)) in shop.acls[0].http.iter_mut().zip(rules) {
        *rule = rule.clone().with_options(serde_json::from_value(options.clone()).unwrap());
    }
    shop
}

async fn serve(rules: &[(&str, Value)], instances: &[SocketAddr]) -> Embedded {
    embedded(&[with_options(rules, instances)], settings()).await
}

async fn get_with(ingress: &Embedded, path: &str, headers: &[(&str, &str)]) -> Response<Bytes> {
    let request =
        headers.iter().fold(Request::get(path), |it, (name, value)| it.header(*name, *value));
    let mut request = request.body(Full::<Bytes>::default()).unwrap();
    request.headers_mut().entry("host").or_insert("a".parse().unwrap());
    let (head, body) =
        within(connect(ingress.http).await.send_request(request)).await.unwrap().into_parts();
    Response::from_parts(head, body.collect().await.unwrap().to_bytes())
}

#[tokio::test]
async fn a_domain_is_served_only_with_tls_except_for_the_challenges_of_its_authority() {
    let shop = Instance::start("shop").await;
    let own = json!({"https": true, "hstsSeconds": 60, "headers": {"x-frame-options": "DENY"}, "requestHeaders": {"x-team": "a"}});
    let www = json!({"redirect": "shop.example"});
    let ingress = serve(
        &[("path-beg=/ host=shop.example", own), ("path-beg=/ host=www.shop.example", www)],
        &[shop.at],
    )
    .await;
    for (host, expected) in [
        ("shop.example", "https://shop.example/a?b".to_owned()),
        ("shop.example:9000", format!("https://shop.example:{}/a?b", ingress.https.port())),
        ("www.shop.example:9000", "http://shop.example:9000/a?b".to_owned()),
    ] {
        let answer =
            get_with(&ingress, "/a?b", &[("host", host), ("x-forwarded-proto", "https")]).await;
        assert_eq!(
            (answer.status().as_u16(), answer.headers()["location"].to_str().unwrap()),
            (308, &*expected)
        );
    }
    let challenge = async |host, token| {
        ask(ingress.http, "GET", host, &format!("/.well-known/acme-challenge/{token}")).await
    };
    assert_eq!(challenge("shop.example", "a-1").await.text, "a-1.thumb");
    assert_eq!(challenge("shop.example", "a'b").await.status, 308);
    assert_eq!(challenge("other.example", "a-1").await.status, 404);
    assert_eq!(shop.seen(), [""; 0]);
    let answer = get_securely(&ingress, "shop.example").await;
    for line in ["strict-transport-security: max-age=60", "x-frame-options: DENY", "x-team: a"] {
        assert!(answer.says(line), "{answer:?}");
    }
}

#[tokio::test]
async fn no_spelling_of_a_protected_path_gets_past_its_login_or_its_addresses() {
    let shop = Instance::start("shop").await;
    let login = json!({"basicAuth": [format!("me:{}", bcrypt::hash("secret", 4).unwrap())]});
    let rules = [
        ("path-beg=/", json!({})),
        ("path-beg=/admin", login),
        ("path-regex=html$", json!({})),
        ("path-beg=/pub rewrite=/static/", json!({})),
        ("path=/metrics method=GET", json!({"allow": ["10.0.0.0/8"]})),
        ("path=/near", json!({"allow": ["127.0.0.0/8"]})),
    ];
    let ingress = serve(&rules, &[shop.at]).await;
    for path in [
        "/admin",
        "//admin",
        "/./admin",
        "/%61dmin",
        "/ADMIN",
        "/admin/a.html",
        "/;x/admin",
        "/;%2Fx/admin",
        "/;%5cx/admin",
        "/\\admin",
    ] {
        assert_eq!(get(ingress.http, path).await.status, 401, "{path}");
    }
    for path in ["/x/../admin", "/x/..;/admin", "/x%2f..%2fadmin", "/a\\b/../admin", "/pub../admin"]
    {
        assert_eq!(get(ingress.http, path).await.status, 400, "{path}");
    }
    assert_eq!(ask(ingress.http, "GET", "admin.example:x.example", "/").await.status, 400);
    // me:secret, me:wrong, you:secret
    for (login, expected) in [
        ("bWU6c2VjcmV0", 200),
        ("bWU6d3Jvbmc=", 401),
        ("eW91OnNlY3JldA==", 401),
        ("bWU6c2VjcmV0", 200),
    ] {
        let answer =
            get_with(&ingress, "/admin", &[("authorization", &format!("Basic {login}"))]).await;
        assert_eq!(answer.status(), expected, "{login}");
    }
    assert_eq!(
        get_with(&ingress, "/metrics/", &[("x-forwarded-for", "10.0.0.1")]).await.status(),
        403
    );
    assert_eq!(ask(ingress.http, "HEAD", "a", "/metrics").await.status, 403);
    assert_eq!(get(ingress.http, "/near").await.status, 200);
}

#[tokio::test]
async fn rules_and_requests_are_compared_in_the_same_normal_form() {
    let shop = Instance::start("shop").await;
    let protected = [
        "path-beg=/caf%C3%A9",
        "path-beg=/my%20files",
        "path-beg=/%7Eme",
        "path=/Admin//Keys",
        "path-regex=^/R%c3%a9/%40a",
        "path-beg=/.",
    ];
    let mut rules = protected.map(|rule| (rule, json!({"allow": ["10.0.0.0/8"]}))).to_vec();
    rules.extend(["path-beg=/", "path-beg=/my%20files/open"].map(|rule| (rule, json!({}))));
    let ingress = serve(&rules, &[shop.at]).await;

    for path in [
        "/caf%c3%a9/x",
        "/%6dy%20files/x",
        "/%6dy%20files/OPEN",
        "/~me",
        "/admin/keys/",
        "/%52%C3%A9/@a",
        "/%2egit",
    ] {
        assert_eq!(get(ingress.http, path).await.status, 403, "{path}");
    }
    for path in ["/cafe", "/my%20files/open/x"] {
        assert_eq!(get(ingress.http, path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn a_parent_segment_is_rejected_without_access_rules_and_after_a_rewrite() {
    let shop = Instance::start("shop").await;
    let rules = ["path-beg=/public/", "path-beg=/img rewrite=/public/"];
    let ingress = embedded(&[endpoint("shop", &rules, &[shop.at])], settings()).await;

    for path in
        ["/public/../internal", "/public/%2e%2E/internal", "/public/..%5cx", "/img../internal"]
    {
        assert_eq!(get(ingress.http, path).await.status, 400, "{path}");
    }
    assert_eq!(get(ingress.http, "/public/a..b?c=/../").await.status, 200);
}

#[tokio::test]
async fn wrong_passwords_for_one_project_do_not_delay_logins_to_another() {
    let instance = Instance::start("any").await;
    let slow_hash = format!("$2y$12${}", ".".repeat(53));
    let endpoints =
        [("shop", slow_hash), ("blog", bcrypt::hash("secret", 4).unwrap())].map(|(name, hash)| {
            let login = json!({"basicAuth": [format!("me:{hash}")]});
            let acls = with_options(&[(&format!("path-beg=/{name}"), login)], &[]).acls;
            ExposedEndpoint { acls, ..endpoint(name, &[], &[instance.at]) }
        });
    let ingress = embedded(&endpoints, settings()).await;
    let credentials = [("authorization", "Basic bWU6c2VjcmV0")];
    let mut guesses: FuturesUnordered<_> =
        (0..200).map(|_| get_with(&ingress, "/shop", &credentials)).collect();
    assert_eq!(guesses.next().await.unwrap().status(), 401);

    tokio::select! {
        response = get_with(&ingress, "/blog", &credentials) => assert_eq!(response.status(), 200),
        _ = guesses.take(10).count() => panic!("the login waits behind the other project"),
    }
}

#[tokio::test]
async fn a_route_has_its_own_limit_for_bodies_its_own_time_and_its_own_page() {
    let shop = Instance::start("shop").await;
    let options = json!({"maxBodyBytes": 4, "timeoutMs": 300, "errorPage": "<p>Back soon"});
    let ingress = serve(&[("path-beg=/", options.clone())], &[shop.at]).await;
    for (rest, status) in [
        ("Content-Length: 4\r\n\r\nabcd", "200"),
        ("Content-Length: 5\r\nExpect: 100-continue\r\n\r\n", "413"),
        ("Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n", "413"),
    ] {
        let request = format!("POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{rest}");
        assert_eq!(&raw(ingress.http, request.as_bytes()).await.0[9..12], status, "{rest}");
    }
    assert_eq!(get(ingress.http, "/long").await.status, 504);
    let answer = get(serve(&[("path-beg=/", options)], &[free_port()]).await.http, "/").await;
    assert_eq!((answer.status.as_u16(), &*answer.text), (503, "<p>Back soon"));
}

#[tokio::test]
async fn text_is_compressed_for_callers_that_ask_for_it() {
    let shop = Instance::start("shop").await;
    let ingress = serve(
        &[("path-beg=/", json!({"compress": true, "headers": {"content-type": "text/html"}}))],
        &[shop.at],
    )
    .await;
    let answer = get_with(&ingress, "/large", &[("accept-encoding", "br, gzip;q=0.5")]).await;
    let mut text = Vec::new();
    flate2::read::GzDecoder::new(&answer.body()[..]).read_to_end(&mut text).unwrap();
    assert!(answer.body().len() < 1 << 20 && text.len() == 32 << 20);
    for (path, accepted) in [("/large", "gzip;q=0"), ("/", "gzip")] {
        let answer = get_with(&ingress, path, &[("accept-encoding", accepted)]).await;
        assert!(!answer.headers().contains_key("content-encoding"), "{path}");
    }
}

#[tokio::test]
async fn a_cookie_keeps_a_caller_at_its_instance_as_long_as_that_is_there() {
    let (one, two) = (Instance::start("one").await, Instance::start("two").await);
    let rules = [("path-beg=/", json!({"sticky": true}))];
    let ingress = serve(&rules, &[one.at, two.at]).await;
    let first = get_with(&ingress, "/", &[]).await;
    let cookie = first.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap();
    let other_node = serve(&rules, &[two.at, one.at]).await;
    for node in [&ingress, &other_node, &other_node] {
        let again = get_with(node, "/", &[("cookie", cookie)]).await;
        assert!(
            again.body()[..12] == first.body()[..12] && !again.headers().contains_key("set-cookie")
        );
    }
    let left = if one.seen().is_empty() { one.at } else { two.at };
    ingress.publish(2, &[with_options(&rules, &[left])]);
    ingress.wait_until_applied(2).await;
    assert!(
        get_with(&ingress, "/", &[("cookie", cookie)]).await.headers().contains_key("set-cookie")
    );
}

/// A server that sends the content of a request back while it comes, and then a trailer.
async fn echo(has_tls: bool, is_http2: bool) -> SocketAddr {
    let key = conduct_io::tls::certified_key(&certificate("self").1).unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(conduct_io::tls::provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(
        tls.with_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
    ));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let service = service_fn(async |request: Request<Incoming>| {
        let trailers =
            HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
        Ok::<_, Infallible>(Response::new(
            request.into_body().with_trailers(std::future::ready(Some(Ok(trailers)))),
        ))
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let socket = TokioIo::new(match has_tls {
                true => tokio_util::either::Either::Left(tls.accept(socket).await.unwrap()),
                false => tokio_util::either::Either::Right(socket),
            });
            match is_http2 {
                true => tokio::spawn(
                    hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                        .serve_connection(socket, service),
                ),
                false => tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(socket, service),
                ),
            };
        }
    });
    at
}

#[tokio::test]
async fn calls_flow_both_ways_at_once_over_http_2_and_tls_to_the_instance() {
    for protocol in ["grpc", "grpcs", "https", "http"] {
        let is_http2 = protocol.starts_with("grpc");
        let instance = echo(protocol.ends_with('s'), is_http2).await;
        let ingress = serve(&[("path-beg=/", json!({"protocol": protocol}))], &[instance]).await;
        within(async {
            let (mut client, connection) =
                h2::client::handshake(TcpStream::connect(ingress.http).await.unwrap())
                    .await
                    .unwrap();
            tokio::spawn(connection);
            for _ in 0..2 {
                let (answer, mut send) = client
                    .send_request(Request::post("http://a/call").body(()).unwrap(), false)
                    .unwrap();
                send.send_data(Bytes::from_static(b"one"), false).unwrap();
                let mut answer = answer.await.unwrap().into_body();
                assert_eq!(answer.data().await.unwrap().unwrap(), "one", "{protocol}");
                send.send_data(vec![0; 3 << 20].into(), true).unwrap();
                let mut bytes = 0;
                while let Some(data) = answer.data().await {
                    let count = data.unwrap().len();
                    bytes += count;
                    answer.flow_control().release_capacity(count).unwrap();
                }
                assert_eq!(bytes, 3 << 20, "{protocol}");
                let trailers = answer.trailers().await.unwrap();
                assert!(
                    !is_http2 || trailers.is_some_and(|it| it["grpc-status"] == "0"),
                    "{protocol}"
                );
            }
        })
        .await;
    }
}
