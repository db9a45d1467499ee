//! The audit log: changes, attacks, lost nodes, broken disks, and forgery.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use conduct_tests::audit::{entries, file_with, wait_entry};
use conduct_tests::client::{WITH_LOGIN, conduct, create_token};
use conduct_tests::http::request;
use conduct_tests::{Bundle, Cluster, eventually, holds, run};

#[test]
fn changes_are_recorded_with_their_authors_and_outlive_their_node() {
    let mut cluster = Cluster::with(3, WITH_LOGIN);
    let shop = Bundle::ready(cluster.folder(), "shop", "");
    let anna =
        conduct(&cluster[0], "token create anna --role deploy --scope shop* --scope network:host");
    cluster[0].log_in(anna.ok().trim());
    let id = conduct(&cluster[0], &format!("load -q {}", shop.archive().display()));
    let id = id.ok().trim();
    cluster[0].scale(id, 2);
    let scale = format!("scale shop {} from 0 to 2", &id[..7]);
    let scaled = wait_entry(
        &cluster[1],
        &[
            ("by", "anna"),
            ("from", "127."),
            ("host", &cluster[0].ip().to_string()),
            ("request", "PUT /v2/bundles/"),
            ("change", &scale),
            ("bundleId", id),
            ("result", "done"),
        ],
    );
    let events = conduct(&cluster[1], "events shop -n 100");
    let mut lines = events.ok().lines().filter(|it| it.contains("2 instances, by anna from 127."));
    assert!(lines.any(|it| it.contains(scaled["requestId"].as_str().unwrap())), "{events:?}");
    cluster.run(0, id, 0);
    for command in ["drain", "undrain"] {
        run(&mut cluster[0].conductd(&[command])).ok();
        let change = format!("{command} {}", cluster[0].ip());
        wait_entry(&cluster[1], &[("change", &change), ("from", "local"), ("result", "done")]);
    }
    let fourth = cluster.add_by_token();
    for change in [
        "create token admin",
        "create token anna with the role deploy for shop*",
        "create join token",
        "join with",
    ] {
        wait_entry(&cluster[1], &[("change", change), ("result", "done")]);
    }
    assert!(entries(&cluster[1], "--since 2999-01-01").is_empty());

    // The first node is lost at once after a change that the third has missed.
    cluster[2].kill();
    cluster[0].unload(id);
    cluster[0].kill();
    cluster[1].kill();
    cluster.start_node(2);
    eventually("a node without a quorum warns", || {
        let ran = conduct(&cluster[2], "cluster audit");
        holds(ran.stdout.contains(&scale) && ran.stderr.contains("may be missing"), ran)
    });
    cluster.start_node(1);
    cluster.start_node(fourth);
    for node in [2, fourth] {
        eventually("nodes fetch what they have missed", || {
            holds(file_with(&cluster[node], "unload shop").is_some(), node)
        });
    }
    let by_anna = entries(&cluster[2], "--since 1h --by anna");
    let verbs = by_anna.iter().filter_map(|it| it["change"].as_str()?.split(' ').next());
    let mut verbs: Vec<&str> = verbs.collect();
    verbs.dedup();
    assert_eq!(verbs, ["load", "scale", "unload"]);

    eventually("the node is ready", || cluster[fourth].ready());
    run(&mut cluster[fourth].conductd(&["leave"])).ok();
    wait_entry(&cluster[1], &[("request", "conductd leave")]);

    let file = file_with(&cluster[2], &scale).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    let line = text.lines().position(|line| line.contains("\"anna\"")).unwrap() + 1;
    fs::write(&file, text.replace("\"anna\"", "\"bert\"")).unwrap();
    conduct(&cluster[2], "cluster audit verify")
        .failed(1, &format!("line {line} of audit/changes-"));
    fs::remove_file(file).unwrap();
    assert!(conduct(&cluster[2], "cluster audit verify").ok().contains("is intact"));
    wait_entry(&cluster[2], &[("by", "anna"), ("change", &scale)]);
    println!("{}", conduct(&cluster[2], "cluster audit").ok());
}

#[test]
fn a_change_that_cannot_be_recorded_on_two_disks_is_refused() {
    let (cluster, id) = Cluster::with_app(2);
    for broken in cluster.nodes() {
        let (folder, away) = (broken.folder().join("audit"), broken.folder().join("away"));
        fs::rename(&folder, &away).unwrap();
        let refused = cluster[0].put(&format!("/v2/bundles/{id}?scale=1"));
        refused.check_error(503, "not-recorded", "nothing was changed");
        assert_eq!(cluster[0].bundle(&id).unwrap().get("bundleScale"), None);
        fs::rename(&away, &folder).unwrap();
    }
    cluster[0].scale(&id, 1);
    wait_entry(&cluster[1], &[("change", "scale app"), ("result", "done")]);
}

/// Each attack comes from an address of its own. Prints the status of each response.
const ATTACKER: &str = r#"
import os, socket, sys
node, folder, token = sys.argv[1:]
def send(source, data):
    connection = socket.create_connection((node, 9005), 60, ("127.9.9.%d" % source, 0))
    connection.sendall(data.encode())
    return connection
def head(line, headers, host=node):
    return "%s HTTP/1.1\r\nHost: %s\r\n%s\r\n\r\n" % (line, host, headers)
def status(connection):
    return connection.recv(4096)[9:12].decode() or "closed"
login, revoke = "Authorization: " + token, "DELETE /v2/tokens/admin"
idle = send(9, head("GET /healthz", "A: b"))
print(*map(status, [
    send(1, "GET /v2/bundles HTTP/1.1\r\nHost: loc"),
    send(2, "\x16\x03\x01"),
    send(3, head("PUT /v2/bundles/shop", login + "\r\nContent-Length: 9") + "x"),
    send(4, head(revoke, login, "evil.example")),
    send(5, head(revoke, login + "\r\nOrigin: http://evil.example")),
    send(6, head(revoke, login)),
    send(7, head(revoke + "?token=MARKER", "Authorization: Bearer admin.MARKER")),
]))
while idle.recv(4096): pass
assert {status(send(8, head(revoke, "A: b"))) for _ in range(500)} == {"401"}
if os.getuid() != os.stat(folder).st_uid:
    for name in ["keys", "audit", "archives", "control.sock", "daemon.sock"]:
        assert not any(os.access(folder + "/" + name, mode) for mode in [os.R_OK, os.W_OK]), name
"#;

#[test]
fn attacks_of_an_ordinary_user_fail_and_leave_few_entries_without_secrets() {
    const NOBODY: u32 = 65534;
    let mut cluster = Cluster::with(1, WITH_LOGIN);
    let node = &cluster[0];
    let token = create_token(node, "mallory", "deploy", "");
    let mut attacker = Command::new("python3");
    attacker.args(["-c", ATTACKER, &node.ip().to_string()]).arg(node.folder()).arg(&token);
    if conduct_tests::tools::have_root() {
        attacker.uid(NOBODY).gid(NOBODY).current_dir("/");
    }
    assert_eq!(run(&mut attacker).ok(), "closed closed 408 421 403 403 401\n");
    for (source, by, reason) in [
        (1, "anyone", "the request came too slowly"),
        (2, "anyone", "the request came too slowly"),
        (3, "mallory", "the request came too slowly"),
        (4, "anyone", "this node does not have this name"),
        (5, "anyone", "web pages of others"),
        (6, "mallory", "this needs the role admin"),
        (7, "anyone", "the token is not valid"),
    ] {
        let from = format!("127.9.9.{source}");
        wait_entry(node, &[("from", &from), ("by", by), ("reason", reason), ("result", "refused")]);
    }
    let admin = create_token(node, "ops", "admin", "");
    let headers = [("Content-Type", "application/json"), ("Authorization", &admin)];
    let body = br#"{"name": "MARKER!", "role": "view"}"#;
    let refused = request(node.control(), "POST", "/v2/tokens", &headers, body).unwrap();
    refused.check_error(400, "malformed", "MARKER");
    wait_entry(node, &[("by", "ops"), ("reason", "400")]);

    // The rest of the flood is counted after a minute, or when the daemon stops.
    cluster[0].stop();
    cluster.start_node(0);
    cluster.settle();
    let node = &cluster[0];
    wait_entry(node, &[("from", "127.9.9.8"), ("reason", "490 more")]);
    let count = |from: &str| entries(node, "").iter().filter(|it| it["from"] == from).count();
    assert_eq!((count("127.9.9.8"), count("127.9.9.9")), (11, 0));
    for secret in ["MARKER", token.trim_start_matches("Bearer ")] {
        assert_eq!(file_with(node, secret), None);
        assert!(!node.log().contains(secret));
    }
}
