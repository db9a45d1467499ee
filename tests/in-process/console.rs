//! Sessions of the web console.

use conduct_tests::client::{WITH_LOGIN, create_token};
use conduct_tests::http::{self, Events};
use conduct_tests::{eventually, holds};

use crate::harness::Cluster;

#[test]
fn a_session_needs_its_cookie_and_its_key_and_ends_with_the_logout_or_the_token() {
    let mut cluster = Cluster::with(1, WITH_LOGIN);
    let (address, token) = (cluster[0].control(), create_token(&cluster[0], "ada", "view", ""));
    let ask = |method, path, headers: &[(&str, &str)]| {
        http::request(address, method, path, headers, b"").unwrap()
    };
    let key = ("Conduct-Console", "a key of sixteen bytes");
    let begin = || {
        let response = ask("POST", "/v2/login", &[("Authorization", &token), key]);
        let cookie = response.header("set-cookie").unwrap().to_owned();
        assert!(cookie.contains("Max-Age=43200; HttpOnly; SameSite=Strict"), "{cookie}");
        cookie.split(';').next().unwrap().to_owned()
    };
    let cookie = begin();
    let session = [("Cookie", cookie.as_str()), key];
    assert_eq!(ask("GET", "/v2/access", &session).json()["name"], "ada");
    // This is what a bundle on the same machine learns, and what a forged request carries.
    assert_eq!(ask("GET", "/v2/access", &session[..1]).status, 401);
    assert_eq!(ask("GET", "/v2/access", &session[1..]).status, 401);
    assert_eq!(
        ask("GET", "/v2/access", &[session[0], key, ("Origin", "http://example.com:9005")]).status,
        403
    );
    assert_eq!(ask("GET", "/v2/tokens", &session).status, 403);
    // A WebSocket offers the key as a protocol. The same rules hold for it.
    let terminal = |headers: &[(&str, &str)]| {
        let response = ask("GET", "/v2/bundles/shop/session", headers);
        response.header("conduct-error").unwrap().to_owned()
    };
    let offered = format!("conduct-session, conduct-console.{}", key.1);
    let offered = ("Sec-WebSocket-Protocol", offered.as_str());
    assert_eq!(terminal(&[session[0], offered]), "role");
    assert_eq!(terminal(&[offered]), "token");
    assert_eq!(terminal(&[session[0], offered, ("Origin", "http://example.com:9005")]), "origin");
    assert_eq!(ask("POST", "/v2/login", &session).status, 400, "a session cannot renew itself");
    let page = ask("GET", "/", &[("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")]);
    let policy = page.header("content-security-policy").unwrap();
    assert!(
        page.status == 200 && policy.starts_with("default-src 'none'; script-src 'self';"),
        "{policy}"
    );
    assert!(!policy.contains("unsafe") && !policy.contains('*'), "{policy}");

    cluster[0].stop();
    cluster.start_node(0);
    cluster.settle();
    let mut stream = Events::open(address, "/v2/overview", &session).unwrap();
    eventually("the state comes", || holds(stream.next_event().unwrap().name == "overview", ""));
    ask("DELETE", "/v2/login", &session);
    eventually("the stream ends", || holds(stream.next_of_any_kind().is_err(), ""));
    assert_eq!(ask("GET", "/v2/access", &session).status, 401);

    let cookie = begin();
    assert_eq!(cluster[0].delete("/v2/tokens/ada").status, 200);
    eventually("the session ends", || {
        holds(ask("GET", "/v2/access", &[("Cookie", &cookie), key]).status == 401, "")
    });
}
