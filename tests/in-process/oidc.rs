//! Tests of CI login and single sign-on, with a stand-in issuer that signs any claims.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use conduct_tests::audit::wait_entry;
use conduct_tests::client::{WITH_AUTH, conduct, request_head, set_secret};
use conduct_tests::http::{self, Response};
use conduct_tests::{Node, eventually, holds, run};
use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::harness::{Cluster, clock};

const FAR_FUTURE: u64 = 9_000_000_000;
const JSON: &[(&str, &str)] = &[("Content-Type", "application/json")];
const DISCOVERY: &str = "/.well-known/openid-configuration";
const MAIN: &str = "--branch main --scope shop";

#[derive(Default)]
struct Site {
    /// Responses by path. Other paths return 503.
    documents: Value,
    requests: Vec<String>,
}

struct Issuer {
    url: String,
    site: Arc<Mutex<Site>>,
}

impl Issuer {
    /// Starts an issuer that, like GitHub Actions, has no authorization endpoint.
    fn start() -> Issuer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let issuer = Issuer { url: url.clone(), site: Arc::default() };
        issuer.publish(DISCOVERY, json!({"issuer": url, "jwks_uri": format!("{url}/keys")}));
        issuer.publish_key(1);
        let site = Arc::clone(&issuer.site);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                serve(stream.unwrap(), &site).unwrap();
            }
        });
        issuer
    }

    fn publish(&self, path: &str, document: Value) {
        self.site.lock().unwrap().documents[path] = document;
    }

    fn publish_key(&self, id: u8) {
        let public = BASE64.encode(key(id).public_key());
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": public});
        self.publish("/keys", json!({"keys": [key]}));
    }

    fn requests(&self) -> Vec<String> {
        self.site.lock().unwrap().requests.clone()
    }

    fn trust_command(&self, name: &str, options: &str) -> String {
        format!(
            "oidc trust {name} --issuer {} --repository acme/shop --role deploy {options}",
            self.url
        )
    }

    /// Trusts the main branch, and returns GitHub's claims for a push to it.
    fn trust_main(&self, node: &Node) -> Value {
        let audience = conduct(node, &self.trust_command("main", MAIN)).ok().trim().to_owned();
        json!({
            "iss": self.url, "aud": audience, "sub": "repo:Acme/shop:ref:refs/heads/main",
            "iat": 1, "exp": FAR_FUTURE, "repository": "Acme/shop", "actor": "anna",
            "event_name": "push", "ref": "refs/heads/main", "ref_type": "branch",
        })
    }
}

fn serve(stream: TcpStream, site: &Mutex<Site>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    reader.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())])?;

    let mut site = site.lock().unwrap();
    let body = site.documents[head.split([' ', '?']).nth(1).unwrap()].to_string();
    site.requests.push(head);
    let status = if body == "null" { 503 } else { 200 };
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    reader.get_mut().write_all(response.as_bytes())
}

fn key(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap()
}

fn unsigned(algorithm: &str, key_id: u8, claims: &Value) -> String {
    let header = json!({"typ": "JWT", "alg": algorithm, "kid": key_id.to_string()});
    format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()))
}

fn sign(key_id: u8, claims: &Value) -> String {
    let text = unsigned("EdDSA", key_id, claims);
    format!("{text}.{}", BASE64.encode(key(key_id).sign(text.as_bytes())))
}

fn with(claims: &Value, changes: &Value) -> Value {
    let mut claims = claims.clone();
    claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    claims
}

fn post(node: &Node, path: &str, body: &Value) -> Response {
    http::request(node.control(), "POST", path, JSON, body.to_string().as_bytes()).unwrap()
}

fn log_in(node: &Node, id_token: &str) -> Response {
    post(node, "/v2/oidc/ci/login", &json!({"idToken": id_token}))
}

#[track_caller]
fn bearer(login: &Response) -> String {
    assert_eq!(login.status, 200, "{}", login.text());
    format!("Bearer {}", login.json()["credentials"].as_str().unwrap().split('@').next().unwrap())
}

fn get(node: &Node, path: &str, bearer: &str) -> Response {
    http::request(node.control(), "GET", path, &[("Authorization", bearer)], b"").unwrap()
}

fn count_issued(node: &Node) -> usize {
    node.json("/v2/tokens").unwrap().to_string().matches("oidc:").count()
}

#[test]
fn only_a_valid_id_token_of_the_trusted_branch_logs_in() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let issuer = Issuer::start();
    let stranger = Issuer::start();
    let github = issuer.trust_main(node);
    let gitlab = with(
        &github,
        &json!({
            "repository": null, "event_name": null, "actor": null,
            "project_path": "acme/shop", "pipeline_source": "push", "user_login": "ben", "ref": "main",
        }),
    );

    let other_cluster = format!("{}#{}", node.control(), "0".repeat(64));
    for (claims, changes, message) in [
        (&github, json!({"aud": other_cluster}), "audience"),
        (&github, json!({"aud": node.control().to_string()}), "audience"),
        (&github, json!({"aud": [github["aud"], "other"]}), "audience"),
        (&github, json!({"iss": stranger.url}), "no rule trusts the issuer"),
        (&github, json!({"exp": 2}), "expired"),
        (&github, json!({"nbf": FAR_FUTURE}), "not valid yet"),
        (&github, json!({"repository": "acme/shop2"}), "no rule matches"),
        (&github, json!({"ref": "refs/heads/Main"}), "no rule matches"),
        (&github, json!({"ref": "refs/tags/main", "ref_type": "tag"}), "no rule matches"),
        (&github, json!({"event_name": "pull_request"}), "no rule matches"),
        (&github, json!({"event_name": "pull_request_target"}), "no rule matches"),
        (&github, json!({"event_name": "workflow_run"}), "no rule matches"),
        (&gitlab, json!({"ref_type": "tag"}), "no rule matches"),
        (&gitlab, json!({"pipeline_source": "merge_request_event"}), "no rule matches"),
        (&gitlab, json!({"pipeline_source": "parent_pipeline"}), "no rule matches"),
    ] {
        println!("{changes}");
        log_in(node, &sign(1, &with(claims, &changes))).check_error(403, "oidc", message);
    }
    assert!(stranger.requests().is_empty());

    log_in(node, &(unsigned("none", 1, &github) + ".")).check_error(403, "oidc", "asymmetric");
    let text = unsigned("HS256", 1, &github);
    let public = hmac::Key::new(hmac::HMAC_SHA256, key(1).public_key().as_ref());
    let tag = BASE64.encode(hmac::sign(&public, text.as_bytes()));
    log_in(node, &format!("{text}.{tag}")).check_error(403, "oidc", "asymmetric");
    let text = unsigned("EdDSA", 1, &github);
    let forged = BASE64.encode(key(2).sign(text.as_bytes()));
    log_in(node, &format!("{text}.{forged}")).check_error(403, "oidc", "invalid signature");
    assert_eq!(count_issued(node), 0);

    let audience = github["aud"].as_str().unwrap();
    let mut job = node.conduct(&["login", "--ci"]);
    job.env("CONDUCT_CLUSTER", audience).env("CONDUCT_ID_TOKEN", sign(1, &gitlab));
    assert!(run(&mut job).ok().contains("as ben.main."));
    issuer.publish("/job", json!({"value": sign(1, &github)}));
    job.env_remove("CONDUCT_ID_TOKEN")
        .env("ACTIONS_ID_TOKEN_REQUEST_URL", format!("{}/job?api-version=2.0", issuer.url))
        .env("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "runner");
    assert!(run(&mut job).ok().contains("with the deploy role for shop"));
    let query = format!("2.0&audience={}", audience.replace(':', "%3A").replace('#', "%23"));
    assert!(
        issuer
            .requests()
            .iter()
            .any(|head| head.contains(&query) && head.contains("Bearer runner"))
    );
    assert!(wait_entry(node, &[("by", "anna.main.")]).to_string().contains("Acme/shop"));
}

#[test]
fn a_rule_can_require_further_claims() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let issuer = Issuer::start();
    let claims = issuer.trust_main(node);
    let options = format!("{MAIN} --claim environment=production --claim repository_id=42");
    conduct(node, &issuer.trust_command("main", &options)).ok();
    assert!(conduct(node, "oidc list").ok().contains("environment=production"));

    let log_in_with = |more: Value| log_in(node, &sign(1, &with(&claims, &more))).status;
    assert_eq!(log_in_with(json!({"repository_id": "42"})), 403);
    assert_eq!(log_in_with(json!({"repository_id": "43", "environment": "production"})), 403);
    assert_eq!(log_in_with(json!({"repository_id": 42, "environment": "production"})), 200);
}

#[test]
fn a_pull_request_cannot_change_or_read_production() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let issuer = Issuer::start();
    let push = issuer.trust_main(node);
    let trust = issuer.trust_command("previews", "--pull-requests");
    conduct(node, &trust).failed(2, "confined to previews");
    let trust = format!("{trust} --scope preview:shop");
    for scope in ["shop", "dir:/srv", "network:host"] {
        conduct(node, &format!("{trust} --scope {scope}")).failed(2, "confined to previews");
    }
    conduct(node, &trust).ok();
    set_secret(node, "shop/password", "hunter2");

    // The event that closes a merged pull request has the ref of the main branch.
    let token =
        bearer(&log_in(node, &sign(1, &with(&push, &json!({"event_name": "pull_request"})))));
    assert_eq!(get(node, "/v2/access", &token).json()["scopes"], json!(["preview:shop"]));
    assert_eq!(get(node, "/v2/secrets", &token).json(), json!([]));
    assert_eq!(request_head(node, "PUT", "/v2/secrets/shop/password", Some(&token)).status, 403);
}

#[test]
fn issued_tokens_outlive_their_issuer_but_not_their_rule_or_lifetime() {
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let issuer = Issuer::start();
    let push = issuer.trust_main(node);
    let narrow = issuer.trust_command("main", "--branch main --scope blog");
    for change in [narrow.as_str(), "oidc remove main"] {
        let token = bearer(&log_in(node, &sign(1, &push)));
        conduct(node, change).ok();
        assert_eq!(get(node, "/v2/access", &token).status, 401);
    }
    issuer.trust_main(node);

    for unknown in 2..12 {
        log_in(node, &sign(unknown, &push)).check_error(403, "oidc", "invalid signature");
    }
    assert!(issuer.requests().len() <= 4);
    issuer.publish_key(2);
    clock::sleep(Duration::from_secs(10));
    let id_token = sign(2, &push);
    let token = bearer(&log_in(node, &id_token));

    issuer.publish(DISCOVERY, Value::Null);
    for _ in 1..100 {
        bearer(&log_in(node, &id_token));
    }
    log_in(node, &id_token).check_error(429, "oidc", "too many logins");
    assert_eq!(get(node, "/v2/access", &token).status, 200);

    clock::skip(Duration::from_secs(3600));
    assert_eq!(get(node, "/v2/access", &token).status, 401);
    log_in(node, &id_token).check_error(502, "oidc-issuer", "503");
    eventually("expired tokens are deleted", || holds(count_issued(node) == 0, "tokens"));
}

#[test]
fn single_sign_on_needs_its_own_nonce_and_a_verified_email_and_finishes_on_any_node() {
    let cluster = Cluster::with(2, WITH_AUTH);
    let issuer = Issuer::start();
    let url = &issuer.url;
    let discovery = json!({
        "issuer": url, "jwks_uri": format!("{url}/keys"),
        "authorization_endpoint": format!("{url}/login"), "token_endpoint": format!("{url}/token"),
    });
    issuer.publish(DISCOVERY, discovery);
    let enable = |url: &str| {
        let body = json!({"issuer": url, "clientId": "conduct", "clientSecret": "hunter2"});
        cluster[0].request("PUT", "/v2/oidc/sso", JSON, body.to_string().as_bytes()).unwrap()
    };
    enable("http://id.invalid").check_error(400, "malformed", "https");
    assert_eq!(enable(url).status, 200);
    conduct(&cluster[1], "oidc trust anna --email anna@example.com --role logs").ok();

    // A hostile cluster relays the login that a user has started for it.
    let relayed = json!({"redirectUri": format!("http://127.0.0.1:9250/{}", "ab".repeat(32)), "verifier": "v", "code": "c"});
    for path in ["/v2/oidc/sso/start", "/v2/oidc/sso/login"] {
        post(&cluster[0], path, &relayed).check_error(403, "oidc", "another cluster");
    }

    let start = json!({"redirectUri": "https://console.example.com/"});
    let attempt = post(&cluster[0], "/v2/oidc/sso/start", &start).json();
    let nonce =
        attempt["url"].as_str().unwrap().split('&').find_map(|pair| pair.strip_prefix("nonce="));
    let claims = json!({
        "iss": url, "aud": ["conduct"], "sub": "7", "iat": 1, "exp": FAR_FUTURE, "nonce": nonce,
        "email": "anna@example.com", "email_verified": true,
    });
    let login = with(&start, &json!({"verifier": attempt["verifier"], "code": "code"}));
    let finish = |changes: Value| {
        issuer.publish("/token", json!({"id_token": sign(1, &with(&claims, &changes))}));
        post(&cluster[1], "/v2/oidc/sso/login", &login)
    };
    finish(json!({"nonce": "other"})).check_error(403, "oidc", "another login");
    finish(json!({"aud": "other"})).check_error(403, "oidc", "another audience");
    finish(json!({"iss": "https://id.invalid"})).check_error(403, "oidc", "another issuer");
    finish(json!({"email_verified": false})).check_error(403, "oidc", "without a verified email");
    finish(json!({"email_verified": false, "groups": "/sales"})).check_error(403, "oidc", "/sales");
    let token = bearer(&finish(json!({})));
    assert_eq!(get(&cluster[1], "/v2/access", &token).json()["role"], "logs");
}
