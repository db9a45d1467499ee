//! Tests of the isolation and the expiry of previews.

use std::fs;
use std::time::Duration;

use conduct_tests::client::{TestUser, WITH_AUTH, conduct, set_secret};
use conduct_tests::{Bundle, Node, eventually, holds, within};
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::clock::skip;

const SHOP: &str = "
name: shop
services:
  db: {image: 'IMAGE', command: [idle], volumes: ['data:/data'], secrets: [key], ports: ['25432:5432']}
  report: {image: 'IMAGE', command: [idle], x-conduct: {schedule: '0 0 1 1 *'}}
  web:
    image: 'IMAGE'
    command: [idle]
    expose: [80]
    deploy: {replicas: 2}
    environment: {URL: '${CONDUCT_PREVIEW_URL:-}'}
    x-conduct: {domains: [api.example.lan, shop.example.lan]}
volumes: {data: }
secrets: {key: {external: true}}
";

/// Deploys production, and returns the command that did so.
fn deploy_shop(cluster: &Cluster) -> String {
    let file = cluster.dir().join("compose.yaml");
    fs::write(&file, SHOP.replace("IMAGE", &cluster.push_image("public"))).unwrap();
    set_secret(&cluster[0], "shop/key", "production");
    let up = format!("up -f {}", file.display());
    conduct(&cluster[0], &up).ok();
    up
}

fn list(node: &Node, collection: &str) -> Vec<Value> {
    node.json(&format!("/v2/{collection}")).unwrap().as_array().unwrap().clone()
}

#[test]
fn a_pull_request_token_deploys_a_preview_but_cannot_read_or_change_production() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let up = deploy_shop(&cluster);
    let production = || node.json("/v2/projects/shop").unwrap()["services"].clone();
    let before = production();
    let pull = TestUser::scoped(node, "pull", &["preview:shop", "public"]);
    let trusted =
        TestUser::scoped(node, "trusted", &["preview:shop", "public", "secrets:shop", "data:shop"]);

    let preview = format!("{up} --preview pr-1");
    pull.conduct(&format!("{preview} --secrets-from shop")).failed(5, "--scope secrets:shop");
    pull.conduct(&format!("{preview} --data-from shop")).failed(5, "--scope data:shop");
    eventually("the failed deployments leave no preview", || {
        let previews = list(node, "previews");
        holds(previews.is_empty(), &previews)
    });
    pull.conduct(&preview).failed(3, "shop~pr-1/key is not set");
    assert_eq!(list(node, "previews")[0]["isRemoving"], false);
    let deployed = trusted.conduct(&format!("{preview} --secrets-from shop"));
    assert!(deployed.ok().contains("https://api.pr-1.preview.shop.example.lan"), "{deployed:?}");
    assert!(!deployed.stdout.contains("25432"), "{deployed:?}");
    for line in ["project list", "project export shop~pr-1"] {
        let shown = pull.conduct(line);
        assert!(shown.ok().contains("https://pr-1.preview.shop.example.lan"), "{shown:?}");
    }
    pull.conduct("-p shop~pr-1 scale web=2").failed(5, "more than one replica");
    assert_eq!(list(node, "schedules").len(), 1);

    let clone = r#"{"action": "create", "source": "shop/data", "snapshot": "ab"}"#;
    assert_eq!(pull.request(node, "POST", "/v2/volumes/shop~pr-1/copy", clone).status, 403);
    assert_eq!(pull.request(node, "POST", "/v2/snapshots/shop/data?reason=manual", "").status, 403);
    for (method, path, body, status) in [
        ("POST", "secrets/shop~pr-1/key", "production", 200),
        ("GET", "projects/shop", "", 403),
        ("PUT", "projects/shop", "{}", 403),
        ("DELETE", "projects/shop", "", 403),
        ("DELETE", "previews/shop", "", 400),
        ("GET", "bundles/shop-web/logs", "", 404),
        ("GET", "bundles/shop-web/archive", "", 404),
        ("POST", "secrets/shop/key", "production", 403),
        ("POST", "volumes/shop/data", r#"{"action": "remove"}"#, 403),
        ("POST", "volumes/public/copy", clone, 403),
        ("PUT", "previews/bank~pr-1", "{}", 403),
        ("PUT", "previews/shop~pr-2", r#"{"ttlMs": 9999999999}"#, 400),
        // These would never expire.
        ("PUT", "secrets/shop~pr-2/key", "value", 404),
        ("POST", "volumes/shop~pr-2/data", r#"{"action": "create"}"#, 404),
        ("POST", "snapshots/shop~pr-1/data?reason=manual", "", 409),
    ] {
        let response = trusted.request(node, method, &format!("/v2/{path}"), body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
    }
    let foreign =
        pull.request(node, "PUT", "/v2/previews/shop~www", r#"{"parentDomain": "bank.lan"}"#);
    assert!(foreign.json()["domain"].as_str().unwrap().ends_with(".example.lan"));

    for project in ["shop", "absent"] {
        pull.conduct(&format!("down -p {project}"))
            .failed(5, &format!("not the project {project}"));
    }
    assert!(pull.conduct("down -p shop --preview pr-1").ok().contains("was removed"));
    assert!(pull.conduct("down -p shop --preview pr-1").ok().contains("no preview"));
    assert_eq!(list(node, "volumes").len(), 1);
    assert_eq!(production(), before);
}

#[test]
fn the_cluster_rejects_a_preview_that_the_client_has_not_isolated() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let admin = TestUser::admin(node);
    let file = cluster.dir().join("compose.yaml");
    let image = cluster.push_image("public");
    let up = |keys: &str| {
        fs::write(
            &file,
            format!("services: {{web: {{image: '{image}', command: [idle], {keys}}}}}"),
        )
        .unwrap();
        admin.conduct(&format!("up -p shop --preview pr-1 -f {}", file.display()))
    };
    for keys in ["ports: ['28080:80']", "expose: [80], x-conduct: {routes: [{path-beg: /}]}"] {
        let deployed = up(keys);
        assert!(deployed.ok().contains("https://pr-1.preview.shop.internal"), "{deployed:?}");
    }

    for (keys, reason) in [
        ("service-name: pay", "the service name pay"),
        ("acls: [{tcp: {requests: [28080]}}]", "the port 28080"),
        ("acls: [{http: {requests: [{path-beg: /}]}}]", "which is outside"),
        (
            "acls: [{http: {requests: [{host: xpr-1.preview.shop.internal, path-beg: /}]}}]",
            "which is outside",
        ),
    ] {
        let protocol = if keys.contains("tcp") { "tcp" } else { "http" };
        let endpoint = format!("web: {{bind-protocol: {protocol}, bind-port: 80, {keys}}}");
        up(&format!("x-conduct: {{component: {{endpoints: {{{endpoint}}}}}}}")).failed(5, reason);
    }
    let plain = Bundle::ready(cluster.dir(), "plain", r#"system = "shop~pr-1""#);
    admin.load(&plain).failed(5, "standalone bundles");

    let project = node.json("/v2/projects/shop~pr-1").unwrap();
    let path = format!("/v2/bundles/{}", project["services"][0]["bundle"].as_str().unwrap());
    let mut spec = admin.request(node, "GET", &path, "").json();
    spec["networking"]["networks"] = json!({"shared": "External"});
    let form = format!(
        "--x\r\nContent-Disposition: form-data; name=\"serviceSpec\"\r\n\r\n{spec}\r\n--x--\r\n"
    );
    let headers = [("Content-Type", "multipart/form-data; boundary=x")];
    let response = node.request("POST", "/v2/bundles", &headers, form.as_bytes()).unwrap();
    response.check_error(403, "preview", "external networks");
}

#[test]
fn fifty_expired_previews_leave_nothing_even_if_a_node_fails() {
    let mut cluster = Cluster::start(3);
    let up = deploy_shop(&cluster);
    let send = |node: &Node, method: &str, path: &str, body: &str| {
        let headers = [("Content-Type", "application/json")];
        node.request(method, &format!("/v2/{path}"), &headers, body.as_bytes()).unwrap().status
    };
    // A backup lists the certificates among its secrets.
    let certificates = |node: &Node| {
        node.json("/v2/state").unwrap()["secrets"].to_string().matches("/tls-").count()
    };

    let node = &cluster[0];
    for number in 0..50 {
        let project = format!("shop~pr-{number}");
        assert_eq!(send(node, "PUT", &format!("previews/{project}"), r#"{"ttlMs": 600000}"#), 200);
        set_secret(node, &format!("{project}/key"), "value");
        assert_eq!(
            send(node, "POST", &format!("volumes/{project}/data"), r#"{"action": "create"}"#),
            200
        );
    }
    for number in 0..3 {
        conduct(node, &format!("{up} --preview pr-{number}")).ok();
    }
    conduct(node, &format!("{up} --preview extra")).failed(5, "at most 50 previews");
    conduct(node, &format!("{up} --preview pr-0 --ttl 3d")).ok();
    assert_eq!(certificates(node), 8);
    assert!(!node.get("/v2/state").unwrap().text().contains("shop~"));

    skip(Duration::from_secs(12 * 60));
    within(Duration::from_secs(120), "the removal starts", || {
        let previews = list(node, "previews");
        holds(
            previews.len() < 50 || previews.iter().any(|preview| preview["isRemoving"] == true),
            (),
        )
    });
    for number in 0..3 {
        cluster[number].kill();
        cluster.start_node(number);
        cluster.settle();
    }

    let node = &cluster[0];
    within(Duration::from_secs(120), "only the renewed preview is left", || {
        let previews = list(node, "previews");
        holds(previews.len() == 1 && previews[0]["name"] == "pr-0", &previews)
    });
    node.json("/v2/volumes/shop~pr-0/data").unwrap();
    conduct(node, "down -p shop --preview pr-0").ok();
    for collection in ["bundles", "domains", "projects", "routes", "secrets", "state", "volumes"] {
        eventually("only production is left", || {
            let text = node.get(&format!("/v2/{collection}"))?.text();
            holds(
                text.contains("shop") && !text.contains("shop~") && !text.contains(".preview."),
                &text,
            )
        });
    }
    assert_eq!(certificates(node), 2);
}

#[test]
fn the_url_of_a_preview_has_the_scheme_of_its_main_domain() {
    let cluster = Cluster::start(1);
    let up = deploy_shop(&cluster);
    let preview = || conduct(&cluster[0], &format!("{up} --preview pr-1 --secrets-from shop"));
    assert!(preview().stderr.contains("Preview URL: https://pr-1.preview.shop.example.lan"));

    let path = cluster.dir().join("compose.yaml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(path, text.replace(" shop.example.lan]", " {host: shop.example.lan, https: false}]"))
        .unwrap();
    let plain = preview();
    assert!(plain.stderr.contains("Preview URL: http://pr-1.preview.shop"), "{plain:?}");
    let exported = conduct(&cluster[0], "project export shop~pr-1");
    assert!(exported.ok().contains("http://pr-1.preview.shop"), "{exported:?}");
}
