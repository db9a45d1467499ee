//! Access tokens, roles and scopes.

use std::time::Duration;

use conduct_tests::client::{WITH_LOGIN, ask, create_token};
use conduct_tests::http::{Connection, Events};
use conduct_tests::{Bundle, Node, eventually, holds, run, within};

use crate::harness::Cluster;
use crate::harness::clock::Stopwatch;

/// All nodes refuse a revoked token within this time.
const REVOCATION_MAX: Duration = Duration::from_secs(5);

#[test]
fn every_route_refuses_callers_without_its_role() {
    const ROLES: [&str; 4] = ["view", "logs", "deploy", "admin"];
    let cluster = Cluster::with(1, WITH_LOGIN);
    let node = &cluster[0];
    let tokens = ROLES.map(|role| create_token(node, &format!("with-{role}"), role, ""));
    let description = node.json("/v2/openapi.json").unwrap();
    let paths = description["paths"].as_object().unwrap();
    let mut checked = 0;
    for (path, operations) in paths {
        // No request finds what it names, so none has an effect.
        let parts = path.split('/');
        let parts = parts.map(|part| if part.starts_with('{') { "nothing" } else { part });
        let path = parts.collect::<Vec<_>>().join("/");
        for (method, operation) in operations.as_object().unwrap() {
            let needed = operation["x-role"].as_str().unwrap_or_default();
            let needed = ROLES.iter().position(|role| *role == needed).unwrap_or_else(|| {
                assert_eq!(needed, "anyone", "{method} {path} has no role");
                ROLES.len()
            });
            let tag = operation["tags"][0].as_str().unwrap();
            if ["Status service", "Service locator"].contains(&tag) {
                assert_eq!(needed, ROLES.len(), "instances have no token: {method} {path}");
                continue;
            }
            let method = method.to_ascii_uppercase();
            let refusal = |authorization| {
                let head = ask(node, &method, &path, authorization);
                let code = head.header("conduct-error").unwrap_or_default();
                ["token", "role"].contains(&code).then(|| (head.status, code.to_owned()))
            };
            let without_token = (needed < ROLES.len()).then(|| (401, "token".to_owned()));
            assert_eq!(refusal(None), without_token, "{method} {path} without a token");
            for (role, token) in tokens.iter().enumerate().filter(|_| needed < ROLES.len()) {
                let expected = (role < needed).then(|| (403, "role".to_owned()));
                assert_eq!(refusal(Some(token)), expected, "{method} {path} as {}", ROLES[role]);
            }
            checked += 1;
        }
    }
    assert!(checked > 30, "only {checked} routes were checked");
}

#[test]
fn a_token_that_was_revoked_during_a_split_is_refused_when_the_split_has_healed() {
    let mut cluster = Cluster::with(2, WITH_LOGIN);
    let cut = cluster.folder().join("cut");
    let third = cluster.add();
    cluster.start_node_with(third, &[&format!("conduct.testing.cut-file={}", cut.display())]);
    cluster.settle();
    let revoked = create_token(&cluster[third], "ci", "admin", "");
    let expiring = create_token(&cluster[third], "short", "view", ", \"lifeSeconds\": 3");
    let status = |node: &Node, token: &str| ask(node, "GET", "/v2/members", Some(token)).status;
    std::fs::write(&cut, format!("{}:9004\n{}:9004\n", cluster[0].ip(), cluster[1].ip())).unwrap();
    // Changes that the others send in vain must not hold up what they send later.
    for number in 0..20 {
        create_token(&cluster[number % 2], &format!("other-{number}"), "view", "");
    }
    within(Duration::from_secs(3) + REVOCATION_MAX, "a token expires without a quorum", || {
        holds(status(&cluster[third], &expiring) == 401, "it is accepted")
    });
    assert_eq!(cluster[0].delete("/v2/tokens/ci").status, 200);
    let refused = ask(&cluster[third], "DELETE", "/v2/tokens/admin", Some(&revoked));
    assert_eq!(refused.header("conduct-error"), Some("quarantined"));
    eventually("the others declare the node down", || {
        let member = cluster[0].json(&format!("/v2/members/{}", cluster[third].ip()))?;
        holds(member["status"] == "Down", member)
    });

    std::fs::remove_file(cut).unwrap();
    let healed_at = Stopwatch::start();
    let is_refused = || cluster.nodes().iter().all(|node| status(node, &revoked) == 401);
    within(REVOCATION_MAX, "all nodes refuse the token", || holds(is_refused(), "not all"));
    println!("refused {:?} after the split", healed_at.elapsed());
    cluster.settle();
    assert!(is_refused(), "the token came back");
}

#[test]
fn a_request_that_outlasts_its_token_changes_nothing() {
    let cluster = Cluster::with(1, WITH_LOGIN);
    let token = create_token(&cluster[0], "anna", "admin", "");
    let body = br#"{"name": "spare", "role": "admin"}"#;
    let headers = [
        ("Authorization", token.as_str()),
        ("Content-Type", "application/json"),
        ("Content-Length", &body.len().to_string()),
        ("Expect", "100-continue"),
    ];
    let mut connection = Connection::open(cluster[0].control()).unwrap();
    connection.request("POST", "/v2/tokens", &headers, b"").unwrap();
    assert_eq!(connection.head().unwrap().status, 100);
    assert_eq!(cluster[0].delete("/v2/tokens/anna").status, 200);
    connection.send(body).unwrap();
    connection.response().unwrap().check_error(401, "token", "revoked");
}

#[test]
fn a_scope_hides_and_protects_the_bundles_of_others() {
    let mut cluster = Cluster::with(1, WITH_LOGIN);
    let bundles = ["shop-web", "billing"].map(|name| Bundle::ready(cluster.folder(), name, ""));
    let load = |node: &Node, bundle: &Bundle| {
        let archive = bundle.archive().to_str().unwrap();
        run(&mut node.conduct(&["load", "-q", archive]))
    };
    bundles.iter().for_each(|bundle| {
        load(&cluster[0], bundle).ok();
    });
    let admin = cluster[0].login().unwrap().to_owned();
    let words = [
        "token",
        "create",
        "anna",
        "--role",
        "deploy",
        "--scope",
        "shop-*",
        "--scope",
        "network:host",
    ];
    let anna = run(&mut cluster[0].conduct(&words));
    create_token(&cluster[0], "billing-ci", "view", "");
    // An administrator with a scope could create a token without one.
    let words = ["token", "create", "bert", "--role", "admin", "--scope", "shop-*"];
    run(&mut cluster[0].conduct(&words)).failed(1, "has no scope");
    let viewer = create_token(&cluster[0], "viewer", "view", ", \"scopes\": [\"shop-*\"]");
    let headers = [("Authorization", viewer.as_str())];
    let mut stream = Events::open(cluster[0].control(), "/v2/events/stream", &headers).unwrap();
    let billing = cluster[0].put("/v2/bundles/billing?scale=0").json()["bundleId"].to_string();
    cluster[0].log_in(anna.ok().trim());

    let conduct = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        run(&mut cluster[0].conduct(&words))
    };
    let info = conduct("info");
    assert!(info.ok().contains("shop-web") && !info.stdout.contains("billing"), "{info:?}");
    conduct("run shop-web").ok();
    conduct("run billing").failed(3, "no service matches billing");
    load(&cluster[0], &bundles[1]).failed(5, "anna may use only services called shop-*");
    let in_system = |name, line| load(&cluster[0], &Bundle::ready(cluster.folder(), name, line));
    in_system("shop-spy", "system = billing").failed(5, "not the project billing");
    in_system("shop-cart", "system = shop").ok();
    for path in ["/v2/bundles/billing?scale=1", "/v2/bundles/billing"] {
        assert_eq!(cluster[0].put(path).status, 404, "{path}");
    }
    assert_eq!(cluster[0].get("/v2/bundles/billing/logs").unwrap().status, 404);
    let events = cluster[0].get("/v2/events?count=100").unwrap().text();
    assert!(events.contains("shop-web") && !events.contains("billing"), "{events}");
    let streamed = std::iter::repeat_with(|| stream.next_event().unwrap().data);
    let streamed: String = streamed.take_while(|data| !data.contains("by anna")).collect();
    assert!(!streamed.contains(&billing) && !events.contains(&billing), "{streamed} {events}");
    cluster[0].get("/metrics").unwrap().check_error(403, "scope", "what concerns all services");
    conduct("token create wider --role deploy").failed(5, "this needs the role admin");
    conduct("node drain nobody").failed(3, "no node matches");
    conduct("token list").failed(5, "this needs the role admin, and anna has the role deploy");

    cluster[0].log_in(&admin);
    assert_eq!(cluster[0].bundles().unwrap().len(), 3);
}
