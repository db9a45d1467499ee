//! Tests of the replicated event history.

use conduct_tests::client::{conduct, json};
use conduct_tests::http::Events;
use conduct_tests::receiver::Receiver;
use conduct_tests::{Bundle, Node, eventually, holds};
use serde_json::Value;

use crate::harness::Cluster;

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("not a list: {value}"))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

#[test]
fn events_survive_restarts_and_the_loss_of_their_node() {
    let mut cluster = Cluster::start(3);
    let mut stream =
        Events::open(cluster[0].control(), "/v2/events/stream", &[]).expect("a stream");
    let first = cluster.load(0, &Bundle::web(cluster.dir(), "one"));
    let last = stream.next_event().expect("an event").id;
    let second = cluster.load(2, &Bundle::web(cluster.dir(), "two"));

    let wait_for_load = |node: &Node| {
        let mut stream =
            Events::open(node.control(), "/v2/events/stream", &[("Last-Event-ID", &last)])
                .expect("a stream");
        while !stream.next_event().expect("an event").data.contains("requested: load two") {}
    };
    cluster.nodes()[..2].iter().for_each(wait_for_load);

    let ids = |node: &Node, bundle: &str| -> Vec<String> {
        let events = json(node, &format!("events {bundle} -n 100"));
        list(&events)
            .iter()
            .filter(|event| event["event"] == "conductr.requests.requested")
            .map(|event| text(&event["id"]).to_owned())
            .collect()
    };
    let before = [ids(&cluster[0], &first), ids(&cluster[0], &second)];
    assert_eq!(before.each_ref().map(Vec::len), [1, 1]);

    cluster[2].kill();
    cluster[1].stop();
    cluster[0].stop();
    cluster.start_node(0);
    eventually("the node is back", || cluster[0].get("/healthz"));
    assert_eq!([ids(&cluster[0], &first), ids(&cluster[0], &second)], before);
    wait_for_load(&cluster[0]);
    assert_eq!(json(&cluster[0], "monitor alerts")[0]["name"], "NoQuorum");
}

#[test]
fn events_show_the_requests_of_users_but_not_internal_records() {
    let cluster = Cluster::start(1);
    let receiver = Receiver::start();
    conduct(&cluster[0], &format!("monitor notifier set team {}", receiver.url("/chat"))).ok();

    let events = eventually("the request is an event", || {
        let events = conduct(&cluster[0], "events --all -n 100").ok().to_owned();
        holds(events.contains("requested: set notifier team"), &events).map(|()| events.clone())
    });
    assert!(!events.contains("notifier-status"), "{events}");
}

#[test]
fn the_documented_notifier_recipes_send_what_each_service_expects() {
    let cluster = Cluster::start(1);
    let receiver = Receiver::start();
    let url = receiver.url("/chat");
    let set = |body: &str| {
        let args = ["monitor", "notifier", "set", "team", &url, "--body", body];
        conduct_tests::run(&mut cluster[0].conduct(&args))
    };
    set(r#"{"text": {{text}}}"#).failed(2, "put placeholders inside quotes");
    set("{{message}}").failed(2, "placeholders must be");

    let page = std::fs::read_to_string(conduct_tests::root().join("docs/operations/monitoring.md"));
    let page = page.unwrap();
    let recipes = [
        ("Discord", "/content"),
        ("Google Chat", "/text"),
        ("Microsoft Teams", "/attachments/0/content/body/0/text"),
        ("Telegram", "/text"),
        ("ntfy", ""),
    ];
    for (service, pointer) in recipes {
        let row = page.lines().find(|line| line.starts_with(&format!("| {service} |"))).unwrap();
        set(row.rsplit('`').nth(1).unwrap()).ok();
        let request = receiver.accepted().pop().unwrap();
        let greeting = "This cluster will now send its notifications here.";
        if pointer.is_empty() {
            assert!(request.header("content-type").starts_with("text/plain"));
            assert_eq!(request.body, greeting.as_bytes());
        } else {
            assert_eq!(request.json().pointer(pointer).unwrap(), greeting, "{service}");
        }
    }
}

#[test]
fn a_heartbeat_repeats_and_carries_no_other_notification() {
    let cluster = Cluster::start(1);
    let receiver = Receiver::start();
    let url = receiver.url("/ping");
    conduct(&cluster[0], &format!("monitor notifier set outside {url} --heartbeat")).ok();
    let requests = eventually("a second heartbeat arrives", || {
        let requests = receiver.accepted();
        holds(requests.len() > 1, requests.len()).map(|()| requests)
    });
    assert!(requests.iter().all(|request| request.json()["event"] == "heartbeat"));
}
